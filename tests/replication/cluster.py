"""Three managers on the host, three workers in guests, and the network between them."""

import json
import os
from dataclasses import dataclass
from typing import Any

from guest import DATA_DIRECTORY, USES_QEMU, Guest
from harness import IMAGES, STATE, WAIT_SECONDS, Daemon, eventually, run, step

NODE_TIMEOUT_SECONDS = int(os.environ.get("NODE_TIMEOUT", 30 if USES_QEMU else 8))
WORKER_FLAGS = f"--socket {DATA_DIRECTORY}/worker/worker.sock"


class Manager(Daemon):
    def __init__(self, number: int):
        super().__init__(f"manager{number}")
        self.address = f"192.0.2.1{number}"
        self.data = STATE / self.name
        self.socket = self.data / "manager.sock"
        self.flags = f"--socket {self.socket} --name {self.name} --listen {self.address}:7443 --advertise {self.address}:7443"

    def power_on(self) -> None:
        if not self.is_started:
            self.start(f"setpriv --reuid 65534 --clear-groups bulkhead-manager --data {self.data}")

    def install(self) -> None:
        """Starts the manager with an empty data directory."""
        run(f"rm -rf {self.data}; install -d -m 700 -o 65534 {self.data}")
        self.power_on()
        eventually(f"{self.name} listens", self.socket.exists, 0.1)


MANAGERS = [Manager(number) for number in (1, 2, 3)]
GUESTS = [Guest(number) for number in (1, 2, 3)]


def start() -> None:
    step("starting the cluster")
    run("ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward")
    # The guests do not run as root. Only this mount namespace gets the device.
    run(f"mknod -m 666 {STATE}/tun c 10 200; mount --bind {STATE}/tun /dev/net/tun")
    for guest in GUESTS:
        guest.create()
        guest.install()
    for manager in MANAGERS:
        run(f"ip address add {manager.address} dev lo")
        manager.install()
    run(f"bulkhead init {MANAGERS[0].flags} --node-timeout {NODE_TIMEOUT_SECONDS}s")
    join_managers()
    load_image()
    for guest in GUESTS:
        join_worker(guest)
    await_workers()


def reinstall() -> None:
    """Gives all nodes empty disks, and deletes the CLI's contexts."""
    for manager in MANAGERS:
        manager.kill()
    for guest in GUESTS:
        guest.power_off()
    run(f"rm -r {STATE}/config")
    for node in *MANAGERS, *GUESTS:
        node.install()


def join_managers() -> None:
    for manager in MANAGERS[1:]:
        token = run("bulkhead cluster join-token create --role manager -q")
        run(f"bulkhead join {manager.flags} --token-file - {MANAGERS[0].address}:7443", token)


def join_worker(guest: Guest, token_flags: str = "") -> None:
    token = run(f"bulkhead cluster join-token create --role worker -q {token_flags}")
    join = f"echo {token} | bulkhead join {WORKER_FLAGS} --token-file - {MANAGERS[0].address}:7443"
    eventually(f"{guest} has joined", lambda: guest.run(join))


def load_image() -> None:
    run(f"bulkhead image load {IMAGES}/postgres.tar")


def query(command: str) -> Any:
    return json.loads(run(f"bulkhead {command} --format json"))


def conditions(name: str) -> set[str]:
    """Returns the codes of an object's conditions."""
    return {condition["code"] for condition in query("cluster status")["conditions"] if condition["name"] == name}


def leader() -> Manager:
    (name,) = eventually("there is a leader", lambda: [node["name"] for node in query("node ls") if node.get("leader")])
    return next(manager for manager in MANAGERS if manager.name == name)


def await_workers() -> None:
    names = {guest.name for guest in GUESTS}
    eventually("the workers are ready", lambda: names <= {node["name"] for node in query("node ls") if node["state"] == "ready"})


def deploy(name: str, stack: dict[str, Any]) -> None:
    path = STATE / f"{name}.yml"
    path.write_text(json.dumps(stack))
    run(f"bulkhead stack deploy -c {path} {name} --yes --wait-timeout {WAIT_SECONDS}s")


def remove(stack: str) -> None:
    volumes = [volume["name"] for volume in query("volume ls") if volume["stack"] == stack]
    run(f"bulkhead stack rm {stack} --yes; bulkhead volume rm --yes {' '.join(volumes)}")


class Partition:
    """Drops all packets between a guest and other nodes. The clients still reach the guest."""

    def __init__(self, guest: Guest, others: list[Guest | Manager]):
        self.table = f"partition{id(self)}"
        addresses = "{" + ", ".join(other.address for other in others) + "}"
        run("nft -f -", f"""table ip {self.table} {{
            chain sent {{ type filter hook prerouting priority 0; ip saddr {guest.address} ip daddr {addresses} drop; }}
            chain received {{ type filter hook postrouting priority 0; ip saddr {addresses} ip daddr {guest.address} drop; }}
        }}""")

    def heal(self) -> None:
        run(f"nft delete table ip {self.table}")


@dataclass(frozen=True)
class Pair:
    """The nodes of a volume that is in sync."""

    volume_id: str
    primary: Guest
    secondary: Guest

    @property
    def spare(self) -> Guest:
        return next(guest for guest in GUESTS if guest not in (self.primary, self.secondary))


def inspect_volume(name: str) -> dict[str, Any]:
    (volume,) = query(f"volume inspect {name}")
    return volume


def pair_of(name: str) -> Pair | None:
    """Returns the volume's nodes if both its record and their kernels say that it is in sync."""
    volume = inspect_volume(name)
    record = volume.get("replication")
    if not record or record["state"] != "in-sync":
        return None
    guests = {guest.name: guest for guest in GUESTS}
    pair = Pair(volume["id"], guests[record["primary"]], guests[record["secondary"]])
    for guest, roles in (pair.primary, "Primary/Secondary"), (pair.secondary, "Secondary/Primary"):
        if not guest.machine.is_started or f"cs:Connected ro:{roles} ds:UpToDate/UpToDate C r" not in guest.run("cat /proc/drbd"):
            return None
    return pair


def await_pair(name: str) -> Pair:
    return eventually(f"{name} is in sync", lambda: pair_of(name))
