"""The life of a replicated volume. Each scenario between `create` and `remove` starts and ends with a volume that is in sync."""

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from signal import SIGCONT, SIGSTOP

import cluster
import database
from checks import check_all, check_commits, check_database, different_blocks, read_block
from cluster import GUESTS, MANAGERS, WORKER_FLAGS, Partition, await_pair
from database import SERVICE, VOLUME, Ledger
from guest import BLOCK_BYTES, DATA_DIRECTORY, USES_QEMU, Guest
from harness import STATE, WAIT_SECONDS, Daemon, Unavailable, eventually, run, step

FAILOVER_LIMIT_SECONDS = cluster.NODE_TIMEOUT_SECONDS + 15
REPOSITORY_SERVER = "192.0.2.1:8000"
CREDENTIALS = STATE / "backup.env"
YEARLY = "0 3 1 7 *"


def create(ledger: Ledger) -> None:
    cluster.deploy("shop", database.stack())
    assert cluster.pair_of(VOLUME), "the deployment has ended before the volume was in sync"
    check_all(ledger)


def controls(ledger: Ledger) -> None:
    """Shows that a power cut loses unflushed writes, and that the comparison notices a different block."""
    pair = await_pair(VOLUME)
    write = f"dd if=/dev/urandom of=/var/lib/control bs={BLOCK_BYTES} count=1 oflag=direct"
    # A daemon could flush the disk.
    pair.spare.run(f"kill -STOP $(pgrep ^bulkhead); head -c {2 * BLOCK_BYTES} /dev/zero >/var/lib/control; sync")
    flushed, unflushed = pair.spare.blocks_of_file("/var/lib/control")
    pair.spare.run(f"{write} conv=notrunc,fsync; {write} conv=notrunc seek=1")
    pair.spare.power_off()
    with open(pair.spare.disk, "rb") as disk:
        assert any(read_block(disk.fileno(), flushed)), "a flushed write is lost"
        assert not any(read_block(disk.fileno(), unflushed)), "an unflushed write has survived"
    pair.spare.power_on()

    blocks = pair.secondary.blocks_of(pair.volume_id)
    index = len(blocks) - 100
    with open(pair.secondary.disk, "r+b") as copy:
        intact = read_block(copy.fileno(), blocks[index])
        os.pwrite(copy.fileno(), os.urandom(BLOCK_BYTES), blocks[index] * BLOCK_BYTES)
        assert different_blocks(pair) == [index]
        os.pwrite(copy.fileno(), intact, blocks[index] * BLOCK_BYTES)
    check_all(ledger)


def failover(ledger: Ledger) -> None:
    """Cuts the power of each node in turn. The first failover is to a node that has never run the image."""
    delays = []
    for _ in range(2):
        cluster.await_workers()
        pair = await_pair(VOLUME)
        eventually("the secondary has the image", lambda: pair.secondary.run(f"find {DATA_DIRECTORY} -name pg_basebackup"))
        pair.secondary.run("sync")
        pair.primary.power_off()
        cut_at = time.monotonic()
        step(f"{pair.primary} is off")
        outage = ledger.await_commit(pair.secondary).acknowledged_at - cut_at
        eventually("the volume has a condition", lambda: cluster.conditions(VOLUME))
        pair.primary.power_on()
        recovery = database.last_recovery_seconds()
        delays.append(outage - recovery)
        step(f"{pair.secondary} committed after {outage:.1f} s, of which PostgreSQL's recovery took {recovery:.1f} s")
        check_all(ledger)
        eventually("the condition ends", lambda: not cluster.conditions(VOLUME))
    # An emulated CPU needs longer than the limit to start any task.
    assert USES_QEMU or max(delays) <= FAILOVER_LIMIT_SECONDS, f"the failovers took {delays} s, and the limit is {FAILOVER_LIMIT_SECONDS} s"


def isolate(ledger: Ledger) -> None:
    """The old primary keeps running, and its client keeps waiting for a commit."""
    pair = await_pair(VOLUME)
    partition = Partition(pair.primary, [*MANAGERS, *GUESTS])
    ledger.await_commit(pair.secondary)
    partition.heal()
    check_all(ledger)


def reboot_without_link(ledger: Ledger) -> None:
    """The primary serves again after a power cut, although only the managers reach the secondary."""
    pair = await_pair(VOLUME)
    partition = Partition(pair.primary, [*GUESTS])
    ledger.await_commit(pair.primary)
    # In such a session, the record does not tell whether the secondary has received anything.
    eventually("the copies try to connect again", lambda: "cs:WFConnection" in pair.primary.run("cat /proc/drbd"))
    pair.primary.power_off()
    pair.primary.power_on()
    ledger.await_commit(pair.primary)
    check_commits(ledger)
    partition.heal()
    check_all(ledger)


def no_quorum(ledger: Ledger) -> None:
    """Commits continue without any manager, even if the tunnels crash or hang."""
    pair = check_all(ledger)
    for manager in MANAGERS:
        manager.kill()
    time.sleep(cluster.NODE_TIMEOUT_SECONDS)
    for guest, signal in (pair.primary, "KILL"), (pair.secondary, "KILL"), (pair.secondary, "STOP"):
        guest.run(f"kill -{signal} $(pgrep -f replication-tunnel)")
        ledger.await_commit(pair.primary)
    for manager in MANAGERS:
        manager.power_on()
    check_all(ledger)


def freeze_during_fsync(ledger: Ledger) -> None:
    """An fsync that the primary's disk completes while the volume is frozen returns. DRBD would lose a flush at that moment."""
    pair = check_all(ledger)
    file = pair.primary.run("echo /proc/$(pgrep -o postgres)/root/data/db/PG_VERSION")
    fsync = f"dd if=/dev/null of={file} conv=notrunc,fsync"
    # The file is then clean, so that its next fsync writes nothing.
    pair.primary.run(f"rm -f /tmp/returned; {fsync}")
    # Without managers, the volume stays frozen.
    for manager in MANAGERS:
        manager.kill()
    pair.primary.disk_server.send(SIGSTOP)
    pair.primary.run(f"({fsync} && touch /tmp/returned) >/dev/null 2>&1 &")
    partition = Partition(pair.primary, [pair.secondary])
    eventually("the volume is frozen", lambda: " C s" in pair.primary.run("cat /proc/drbd"))
    pair.primary.disk_server.send(SIGCONT)
    eventually("the disk has completed all requests", lambda: " lo:0 " in pair.primary.run("cat /proc/drbd"))
    for manager in MANAGERS:
        manager.power_on()
    eventually("the fsync has returned", lambda: pair.primary.run("ls /tmp/returned"))
    partition.heal()
    check_all(ledger)


def guard(ledger: Ledger) -> None:
    """A local user cannot connect to DRBD after the daemons have died, which also removes all nftables rules."""
    guest = await_pair(VOLUME).secondary
    guest.run("touch /run/no-launcher; kill -KILL $(pgrep ^bulkhead) || true")
    eventually("the daemons have exited", lambda: not guest.run("pgrep --runstates R,S,D ^bulkhead || true"))
    address = eventually("DRBD listens", lambda: guest.run("netstat -ltn | grep -o '127[.0-9]*:290'")).replace(":", " ")
    connect = "start-stop-daemon -S -n none -c {0}:{0} -a /bin/nc -- -w 5 {1} -e /bin/echo 2>&1 && echo connected || true"
    denied = guest.run(connect.format(1000, address))
    assert "unreachable" in denied, f"a user got: {denied}"
    eventually("root connects, as a control", lambda: guest.run(connect.format(0, address)) == "connected")
    guest.run("rm /run/no-launcher")
    check_all(ledger)


def without_device_mapper(ledger: Ledger) -> None:
    """Such a node takes no copy, because a growth would punch holes into both files."""
    guest = await_pair(VOLUME).spare
    restart = "kill -KILL $(pgrep ^bulkhead) || true"

    def try_volume() -> str:
        # A request that arrives before the restarted worker's report is accepted, and waits.
        create = f"timeout 20 bulkhead volume create --yes probe --size 16m --replicas 2 --node {guest}"
        return run(f"({create} || true; bulkhead volume rm --yes probe || true) 2>&1")

    guest.run(f"mv /dev/mapper/control /dev/mapper/hidden; {restart}")
    eventually("the node names what it lacks", lambda: "modprobe dm_snapshot" in try_volume())
    guest.run(f"mv /dev/mapper/hidden /dev/mapper/control; {restart}")
    eventually("the node takes a volume again", lambda: "is in sync" in try_volume())
    check_all(ledger)


def replace(ledger: Ledger) -> None:
    """The third node replaces a secondary that stays down."""
    pair = await_pair(VOLUME)
    pair.secondary.power_off()
    assert check_all(ledger).secondary == pair.spare
    pair.secondary.power_on()
    await_deletion(pair.volume_id, pair.secondary)


def slow_link(ledger: Ledger) -> None:
    """Commits continue while a new secondary is filled at 3 Mbit/s. DRBD alone blocks them until it has copied 16 MiB."""
    pair = await_pair(VOLUME)

    def remaining_kib() -> int:
        return int(pair.primary.run("cat /proc/drbd").split("oos:")[1].split()[0])

    run(f"tc qdisc add dev {pair.spare} root tbf rate 3mbit burst 16k latency 100ms")
    run(f"bulkhead node drain {pair.secondary} --detach")
    eventually("the resynchronization starts", pair.spare.is_resynchronizing, 0.1)
    remaining, known = [remaining_kib()], len(ledger.commits)
    while remaining[-1] > 0:
        ledger.await_commit(pair.primary)
        remaining.append(eventually("the resynchronization advances", lambda: {remaining_kib()} - {remaining[-1]}).pop())
        assert 0 < remaining[-2] - remaining[-1] < 8 << 10, f"the remaining KiB after each commit were {remaining}"
    during = ledger.commits[known:]
    step(f"{len(during)} commits, of which the slowest took {max(commit.acknowledged_at - commit.sent_at for commit in during):.1f} s")
    run(f"tc qdisc delete dev {pair.spare} root; bulkhead node activate {pair.secondary}")
    check_all(ledger)


def move(ledger: Ledger) -> None:
    pair = await_pair(VOLUME)
    for destination in pair.secondary, pair.spare:
        run(f"bulkhead volume move {VOLUME} {destination}")
        assert check_all(ledger).primary == destination


def drain(ledger: Ledger) -> None:
    pair = await_pair(VOLUME)
    run(f"bulkhead node drain {pair.primary}")
    drained = cluster.pair_of(VOLUME)
    assert drained and drained.spare == pair.primary, f"the drain has ended with {drained}"
    await_deletion(pair.volume_id, pair.primary)
    run(f"bulkhead node activate {pair.primary}")
    check_all(ledger)


def replicas(ledger: Ledger) -> None:
    """Goes from two copies to one, and back. The first attempt to go back fails, and the database returns by itself."""
    pair = await_pair(VOLUME)
    cluster.deploy("shop", database.stack(replicas=1))
    await_deletion(pair.volume_id, pair.secondary)
    eventually("the primary has left DRBD", lambda: "ds:" not in pair.primary.run("cat /proc/drbd"))
    check_commits(ledger)

    tool = "/lib/drbd/drbdsetup-84"
    pair.primary.run(f"mount --bind /dev/null {tool}")
    try:
        cluster.deploy("shop", database.stack())
    except Unavailable as error:
        assert "could not replicate it" in str(error), error
    else:
        raise AssertionError("the deployment has succeeded without DRBD")
    check_commits(ledger)
    assert not cluster.inspect_volume(VOLUME).get("replication"), "the volume still has a record"
    eventually("the volume has a condition", lambda: cluster.conditions(VOLUME))
    pair.primary.run(f"umount {tool}")
    create(ledger)


def accept_data_loss(ledger: Ledger) -> None:
    """Promotes a stale copy. This is also the control for the checks of the commits, which must notice the loss."""
    pair = await_pair(VOLUME)
    shared = ledger.await_commit()
    partition = Partition(pair.primary, [*GUESTS])
    for _ in range(5):
        unreplicated = ledger.await_commit(pair.primary)
    pair.primary.power_off()
    partition.heal()
    time.sleep(FAILOVER_LIMIT_SECONDS)
    assert cluster.inspect_volume(VOLUME)["replication"]["primary"] == pair.primary.name, "a stale copy was promoted"
    assert cluster.conditions(VOLUME), "the outage has no condition"
    run(f"bulkhead volume move {VOLUME} {pair.secondary} --accept-data-loss --yes")
    lost = ledger.lost()
    assert unreplicated in lost and lost[0].position > shared.position, f"the lost commits are {lost}"
    eventually("the check notices the second history", ledger.forked)
    step(f"the checks have found {len(lost)} lost commits")
    ledger.forget(lost)
    pair.primary.power_on()
    check_all(ledger)


def export(ledger: Ledger) -> None:
    """Exports the volume while it is in use, and imports the archive."""
    saved = ledger.await_commit()
    run(f"bulkhead volume export {VOLUME} >{STATE}/volume.tar")
    with rolled_back(ledger, saved):
        run(f"bulkhead volume import {VOLUME} --replace <{STATE}/volume.tar")


def backup(ledger: Ledger) -> None:
    """Backs the volume up while it is in use, and restores the snapshot."""
    with backed_up(ledger) as saved, rolled_back(ledger, saved):
        run(f"bulkhead backup restore --volume {VOLUME} --yes")


def disaster(ledger: Ledger) -> None:
    """Destroys all nodes, and recovers from the repositories and the recovery key. The volume then survives its primary again."""
    repository = f"--repository rest:http://{REPOSITORY_SERVER}/cluster"
    with backed_up(ledger) as saved:
        key = recovery_key()
        run(f"""
            bulkhead secret create repository {CREDENTIALS}
            bulkhead backup schedule {repository} --secret repository --schedule '{YEARLY}'
            bulkhead backup create --cluster""")
        unsaved = ledger.await_commit()
        step("destroying all nodes")
        cluster.reinstall()
        restore = f"bulkhead backup restore --all-lost {repository} --credentials {CREDENTIALS} --recovery-key {key} {MANAGERS[0].flags} --yes"
        with subprocess.Popen(["timeout", str(2 * WAIT_SECONDS), *restore.split()], stderr=subprocess.PIPE, text=True) as command:
            assert command.stderr
            for line in command.stderr:
                step(line.strip())
                if "join the other servers now" in line:
                    cluster.join_managers()
                    for guest in GUESTS:
                        cluster.join_worker(guest, f"--for-node {guest}")
        assert command.returncode == 0, f"the recovery has exited with {command.returncode}"
    pair = cluster.pair_of(VOLUME)
    assert pair, "the recovery has ended before the volume was in sync"
    run("bulkhead backup schedule --remove --yes")
    check_rollback(ledger, saved, unsaved)
    pair.primary.power_off()
    ledger.await_commit(pair.secondary)
    pair.primary.power_on()
    check_all(ledger)


def grow(ledger: Ledger) -> None:
    run(f"bulkhead volume resize {VOLUME} 80m")
    pair = check_all(ledger)
    assert len(pair.secondary.blocks_of(pair.volume_id)) * BLOCK_BYTES >= 80 << 20
    pair.primary.power_off()
    ledger.await_commit(pair.secondary)
    pair.primary.power_on()
    blocks, block_bytes = map(int, pair.secondary.run("stat -f -c '%b %S' /proc/$(pgrep -o postgres)/cwd/").split())
    assert blocks * block_bytes > 64 << 20, "the file system has not grown"
    check_all(ledger)


def restore_cluster(ledger: Ledger) -> None:
    """Restores the managers from a backup whose primary has the older data by now."""
    pair, first = await_pair(VOLUME), MANAGERS[0]
    key = recovery_key()
    run(f"bulkhead backup create -o {STATE}/cluster.backup")
    pair.primary.power_off()
    ledger.await_commit(pair.secondary)
    for manager in MANAGERS:
        manager.kill()
    for manager in MANAGERS:
        manager.install()
    pair.primary.power_on()
    run(f"bulkhead backup restore {STATE}/cluster.backup --recovery-key {key} {first.flags} --context restored")
    run("bulkhead context use restored")
    cluster.load_image()
    # A worker that has restarted since it lost its managers must be told about the new one.
    eventually("the worker responds", lambda: pair.primary.run(f"bulkhead node update {pair.primary} --manager {first.address}:7443 {WORKER_FLAGS}"))
    check_all(ledger)


def remove(_ledger: Ledger) -> None:
    pair = await_pair(VOLUME)
    cluster.remove("shop")
    for guest in GUESTS:
        await_deletion(pair.volume_id, guest)
        leftovers = "grep ds: /proc/drbd || losetup -a | grep . || pgrep -f replication-tunnel || true"
        eventually(f"{guest} has no device and no tunnel", lambda: not guest.run(leftovers))


def await_deletion(volume_id: str, guest: Guest) -> None:
    eventually(f"{guest} has deleted its copy", lambda: not guest.files_of(volume_id))


def recovery_key() -> Path:
    """Returns the cluster's recovery key, which the first call creates."""
    path = STATE / "recovery.key"
    if not path.exists():
        run(f"bulkhead --socket {MANAGERS[0].socket} backup key create -o {path}")
    return path


@contextmanager
def backed_up(ledger: Ledger) -> Iterator[database.Commit]:
    """Serves the repositories, backs the volume up, and yields a commit that the snapshot must have."""
    server = Daemon("repository")
    server.start(f"rclone serve restic --addr {REPOSITORY_SERVER} {STATE}/repository")
    CREDENTIALS.write_text("RESTIC_PASSWORD=example\n")
    stack = database.stack() | {"secrets": {"backup": {"file": CREDENTIALS.name}}}
    stack["volumes"]["data"]["x-backup"] = {"repository": f"rest:http://{REPOSITORY_SERVER}/db", "secret": "backup", "schedule": YEARLY}
    cluster.deploy("shop", stack)
    saved = ledger.await_commit()
    run(f"bulkhead backup create --volume {VOLUME}")
    yield saved
    server.kill()


@contextmanager
def rolled_back(ledger: Ledger, saved: database.Commit) -> Iterator[None]:
    """Stops the database while the caller replaces the volume's content, which must have all commits up to `saved`."""
    unsaved = ledger.await_commit()
    run(f"bulkhead service scale {SERVICE}=0")
    yield
    run(f"bulkhead service scale {SERVICE}=1")
    check_rollback(ledger, saved, unsaved)


def check_rollback(ledger: Ledger, saved: database.Commit, unsaved: database.Commit) -> None:
    lost = ledger.lost()
    assert unsaved in lost and lost[0].position > saved.position, f"saved {saved}, but the lost commits start with {lost[:1]}"
    ledger.forget(lost)
    check_all(ledger)
    check_database(ledger)
