"""Runs the providers with the vendors' real CLIs: `aws` against moto, and `hcloud` against an imitation. Start it with test.sh."""

import base64
import hashlib
import io
import json
import logging
import os
import shutil
import subprocess
import tempfile
import threading
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import parse_qsl

from werkzeug.serving import make_server

from hetzner_api import HetznerApi

PROVIDERS = Path(__file__).resolve().parents[2] / "machines/provider/clouds"
USER_DATA = '{"join_token": "SECRET"}\n'
DEBIAN = {"descriptor": {"debian": {}}, "disk_digest": None}


class ProviderRules:
    """The tests that both providers must pass."""

    def start(self, command, app):
        self.command, self.cluster, self.requests, self.is_down = PROVIDERS / command, uuid.uuid4().hex, [], False
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.environment = {**os.environ, "PATH": f"{self.directory}:{os.environ['PATH']}"}

        def record(environ, respond):
            body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            self.requests.append(body)
            if self.is_down:
                respond("403 Forbidden", [])
                return [b"<Response><Errors><Error><Code>403</Code></Error></Errors></Response>"]
            return app({**environ, "wsgi.input": io.BytesIO(body)}, respond)

        server = make_server("127.0.0.1", 0, record)
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        self.url = f"http://127.0.0.1:{server.port}"
        self.record_arguments("jq")

    def install(self, name, script):
        (self.directory / name).write_text(f"#!/bin/bash\n{script}\n")
        (self.directory / name).chmod(0o755)

    def record_arguments(self, name, flags=""):
        self.install(name, f'{{ echo "$@"; export; }} >>{self.directory}/arguments\nexec {shutil.which(name)} {flags} "$@"')

    def tearDown(self):
        for secret in ["SECRET", base64.b64encode(USER_DATA.encode()).decode()]:
            self.assertNotIn(secret, (self.directory / "arguments").read_text())

    def execute(self, *command, text=""):
        result = subprocess.run(command, input=text, env=self.environment, cwd=self.directory, capture_output=True, text=True)
        self.assertNotIn("SECRET", result.stdout + result.stderr)
        if result.returncode:
            raise ChildProcessError(result.stdout + result.stderr)
        return result.stdout

    def call(self, verb, **fields):
        request = {"version": 1, "cluster": self.cluster, "provider": "cloud", "state_directory": str(self.directory)}
        return json.loads(self.execute(self.command, verb, text=json.dumps({**request, "settings": self.settings, **fields})))

    def create(self, name="w_1", **fields):
        labels = {"bulkhead-cluster": self.cluster, "bulkhead-provider": "cloud", "bulkhead-epoch": "1", "bulkhead-name": name}
        return self.call("create", **{"name": name, "labels": labels, "image": DEBIAN, "user_data": USER_DATA, **fields})

    def fails(self, pattern):
        return self.assertRaisesRegex(ChildProcessError, pattern)

    def write_disk(self):
        disk = os.urandom(600 << 10)
        (self.directory / "disk.img").write_bytes(disk)
        return disk, {"descriptor": {}, "directory": ".", "disk_digest": f"sha256:{hashlib.sha256(disk).hexdigest()}"}

    def test_conformance(self):
        (self.directory / "os.yml").write_text(f"name: stock\ndebian: {{url: '{self.url}/b.deb', sha256: {'a' * 64}}}")
        (self.directory / "cluster.yml").write_text(json.dumps({
            "name": "test",
            "providers": {"cloud": {"type": "exec", "command": str(self.command), "settings": self.settings, "list_lag": "0s"}},
            "groups": {"servers": {"role": "both", "size": 3, "image": "stock-image"}},
        }))
        self.execute("bulkhead", "os", "build")
        print(self.execute("bulkhead-provider", "check"))

    def test_request_beyond_the_section_creates_nothing(self):
        self.requests.clear()
        allowed = self.settings["types"][0]
        for value in ["ccx63", "", allowed[:-1], f"{allowed} --count 9", f"{allowed}\n", "'$(id)", "file:///etc/passwd"]:
            with self.fails("not in settings.types"):
                self.create(group_settings={"type": value})
        with self.fails("unknown group setting"):
            self.create(group_settings={"debian_image": "ami-1"})
        for change, message in [({"typo": 1}, "unknown key"), ({"max_machines": "a[$(id)]"}, "must match")]:
            with self.fails(message):
                self.create(settings={**self.settings, **change})
        self.assertEqual(self.requests, [])
        with self.fails("needs an image"):
            self.create(image=None)

    def test_list_is_one_request_and_fails_with_the_api(self):
        self.create()
        self.requests.clear()
        [machine] = self.call("list")["machines"]
        self.assertEqual((machine["address"][:5], len(self.requests)), ("10.0.", 1))
        self.is_down = True
        for verb in ["list", "destroy"]:
            with self.fails("403"):
                self.call(verb, name="w_1")


class Hetzner(ProviderRules, unittest.TestCase):
    def setUp(self):
        self.api = HetznerApi()
        self.servers = self.api.objects["servers"]
        self.start("bulkhead-hetzner", self.api.app)
        self.record_arguments("hcloud")
        self.environment.update(HCLOUD_ENDPOINT=self.url, HCLOUD_TOKEN="test", HCLOUD_DEBUG="1")
        self.settings = {"location": "fsn1", "network": "private", "ssh_key": "admin", "types": ["cx23"], "firewalls": ["web"]}

    def test_server_is_behind_a_closed_firewall_from_its_creation(self):
        self.create()
        request, closed = self.servers[0]["request"], self.api.objects["firewalls"][1]
        self.assertEqual(request["firewalls"], [{"firewall": closed["id"]}, {"firewall": 1}])
        self.assertEqual((closed["rules"], request["networks"], request["ssh_keys"], request["user_data"]), ([], [2], [3], USER_DATA))
        closed["rules"] = [{"direction": "in", "protocol": "tcp", "port": "22"}]
        with self.fails("must have no rules"):
            self.create("w2")

    def test_lagging_list_causes_no_duplicate_and_no_machine_beyond_the_limit(self):
        self.api.is_lagging, self.settings["max_machines"] = True, 2
        self.create()
        with self.fails("uniqueness_error"):
            self.create()
        with ThreadPoolExecutor() as pool:
            calls = [pool.submit(self.create, name) for name in "abc"]
        self.assertEqual(sum("max_machines" in str(call.exception()) for call in calls), 2)
        self.assertEqual(len(self.servers), 2)

    def test_turnover_is_limited(self):
        self.settings["max_machines"] = 1
        for _ in range(3):
            self.create()
            self.call("destroy", name="w_1")
        with self.fails("within an hour"):
            self.create()

    def test_token_of_another_project_does_not_make_machines_vanish(self):
        self.create()
        self.environment["HCLOUD_TOKEN"] = "other"
        with self.fails("not found"):
            self.call("list")

    def test_stopped_server_starts_only_with_its_own_user_data(self):
        self.create()
        self.servers[0]["status"] = "off"
        with self.fails("cannot replace the user data"):
            self.create(user_data="new")
        self.create()
        self.assertEqual([server["status"] for server in self.servers], ["running"])

    def interrupt_upload(self, signal):
        self.write_disk()
        self.install("ssh", f"kill -{signal} $PPID")
        with self.fails("Server"):
            self.execute(self.command, "upload", ".", "cx23", "fsn1")

    def test_interrupted_upload_deletes_its_locked_server(self):
        self.api.locked_deletions = 1
        self.interrupt_upload("TERM")
        self.assertEqual((self.servers, len(self.api.objects["ssh_keys"])), ([], 1))

    def test_provider_deletes_only_the_old_server_of_a_killed_upload(self):
        self.create()
        for _ in range(2):
            self.interrupt_upload("KILL")
        [machine, old, recent], keys = self.servers, self.api.objects["ssh_keys"]
        for item in [machine, old, *keys[:2]]:
            item["created"] = "2020-01-01T00:00:00+00:00"
        os.utime(self.directory / "uploads-checked", (0, 0))
        self.call("list")
        self.assertEqual((self.servers, [key["name"] for key in keys]), ([machine, recent], ["admin", recent["name"]]))

    def test_upload_takes_a_snapshot_only_of_an_intact_disk(self):
        disk, image = self.write_disk()
        (self.directory / "sda").write_bytes(b"x" * (1 << 20))
        device = self.execute("losetup", "--find", "--show", "sda").strip()
        self.addCleanup(self.execute, "losetup", "--detach", device)
        number = os.stat(device).st_rdev
        # The rescue system is a mount namespace whose only device is the loop device.
        prepare = f"mount -t tmpfs none /dev && mknod /dev/sda b {os.major(number)} {os.minor(number)}"
        rescue = f"""unshare --mount sh -c '{prepare} && sh -c "$0"' "${{@: -1}}" """
        self.install("ssh", f"tr a b | {rescue}")
        with self.fails("differs"):
            self.execute(self.command, "upload", ".", "cx23", "fsn1")
        with self.fails("bulkhead-hetzner upload"):
            self.create(image=image)
        self.install("ssh", rescue)
        for _ in range(2):
            self.execute(self.command, "upload", ".", "cx23", "fsn1")
        self.assertTrue(Path(device).read_bytes() == disk.ljust(1 << 20, b"\0"))
        self.assertEqual((self.servers, len(self.api.objects["ssh_keys"])), ([], 1))
        [_, snapshot] = self.api.objects["images"]
        self.create(image=image)
        self.assertEqual(self.servers[0]["request"]["image"], snapshot["id"])


class Aws(ProviderRules, unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        os.environ.update(MOTO_EC2_LOAD_DEFAULT_AMIS="false", AWS_DEFAULT_REGION="eu-west-1")
        (Path.home() / ".aws").mkdir()
        (Path.home() / ".aws/credentials").write_text("[default]\naws_access_key_id=test\naws_secret_access_key=test\n")

    def setUp(self):
        # moto reads its variables when it is imported.
        import boto3
        from moto.server import DomainDispatcherApplication, create_backend_app

        self.start("bulkhead-aws", DomainDispatcherApplication(create_backend_app))
        self.record_arguments("aws", f"--endpoint-url {self.url}")
        self.ec2, self.ebs = (boto3.client(service, endpoint_url=self.url) for service in ["ec2", "ebs"])
        vpc = self.ec2.create_vpc(CidrBlock="10.0.0.0/16")["Vpc"]["VpcId"]
        subnet = self.ec2.create_subnet(VpcId=vpc, CidrBlock="10.0.1.0/24")["Subnet"]["SubnetId"]
        debian = self.ec2.register_image(Name=self.cluster)["ImageId"]
        self.settings = {"region": "eu-west-1", "subnet": subnet, "types": ["t3.small"], "debian_image": debian}

    def sent(self, action):
        return [dict(parse_qsl(body.decode())) for body in self.requests if body.startswith(f"Action={action}&".encode())]

    def test_instance_is_private_and_gets_new_user_data_after_a_stop(self):
        machine = self.create()
        [request] = self.sent("RunInstances")
        expected = {
            "MaxCount": "1",
            "MetadataOptions.HttpTokens": "required",
            "MetadataOptions.HttpPutResponseHopLimit": "1",
            "NetworkInterface.1.AssociatePublicIpAddress": "false",
            "BlockDeviceMapping.1.Ebs.Encrypted": "true",
            "BlockDeviceMapping.1.Ebs.DeleteOnTermination": "true",
        }
        self.assertEqual({key: request[key] for key in expected}, expected)
        [group] = self.ec2.describe_security_groups(GroupIds=[request["NetworkInterface.1.SecurityGroupId.1"]])["SecurityGroups"]
        [rule] = group["IpPermissions"]
        self.assertEqual((rule["FromPort"], rule["ToPort"], rule["IpRanges"]), (7441, 7444, [{"CidrIp": "10.0.0.0/16"}]))
        self.assertEqual(base64.b64decode(request["UserData"]).decode(), USER_DATA)
        self.call("stop", name="w_1")
        self.create(user_data="new SECRET")
        [change], [start] = self.sent("ModifyInstanceAttribute"), self.sent("StartInstances")
        self.assertEqual((base64.b64decode(change["Value"]), start["InstanceId.1"]), (b"new SECRET", machine["id"]))

    def test_request_repeats_its_client_token_until_the_machine_is_destroyed(self):
        # Without the tag, listings lack the instance. moto ignores client tokens, so it creates a duplicate.
        tag = {"Resources": [self.create()["id"]], "Tags": [{"Key": "bulkhead-cluster", "Value": self.cluster}]}
        self.ec2.delete_tags(**tag)
        self.create()
        self.ec2.create_tags(**tag)
        self.call("destroy", name="w_1")
        self.create()
        first, repeated, successor = self.sent("RunInstances")
        self.assertEqual(first, repeated)
        self.assertNotEqual(first["ClientToken"], successor["ClientToken"])

    def test_instance_boots_the_uploaded_disk(self):
        disk, image = self.write_disk()
        with self.fails("bulkhead-aws upload"):
            self.call("validate", image=image)
        for _ in range(2):
            self.execute(self.command, "upload", ".")
        [registration] = self.sent("RegisterImage")[1:]
        snapshot, stored = registration["BlockDeviceMapping.1.Ebs.SnapshotId"], b""
        for block in self.ebs.list_snapshot_blocks(SnapshotId=snapshot)["Blocks"]:
            block = self.ebs.get_snapshot_block(SnapshotId=snapshot, BlockIndex=int(block["BlockIndex"]), BlockToken="any")
            data = block["BlockData"].read()
            self.assertEqual(base64.b64decode(block["Checksum"]), hashlib.sha256(data).digest())
            stored += data
        self.assertTrue(stored == disk.ljust(1 << 20, b"\0"))
        self.create(image=image)
        self.assertEqual(self.sent("DescribeImages")[-1]["Owner.1"], "self")
        [booted] = self.ec2.describe_images(ImageIds=[self.sent("RunInstances")[0]["ImageId"]])["Images"]
        self.assertEqual(booted["Name"], registration["Name"])


if __name__ == "__main__":
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    unittest.main()
