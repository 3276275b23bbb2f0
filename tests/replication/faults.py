"""Random faults. An episode injects some that overlap, repairs them, interrupts the resynchronization, and runs the checks."""

import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable

import checks
import cluster
import database
from cluster import GUESTS, MANAGERS, Pair, Partition
from database import Ledger
from guest import Guest
from harness import eventually, step

Repair = Callable[[], object]
# A fault takes the affected node and its peer. It returns None if it has found nothing to break.
Fault = Callable[[Guest, Guest], Repair | None]


def power_cut(guest: Guest, _peer: Guest) -> Repair:
    guest.power_off()
    return guest.power_on


def power_cut_of_both(guest: Guest, peer: Guest) -> Repair:
    peer.machine.send(signal.SIGSTOP)
    repairs = power_cut(guest, peer), power_cut(peer, guest)
    return lambda: [repair() for repair in repairs]


def partition_from_peer(guest: Guest, peer: Guest) -> Repair:
    return Partition(guest, [peer]).heal


def partition_from_managers(guest: Guest, _peer: Guest) -> Repair:
    return Partition(guest, [*MANAGERS]).heal


def partition_from_all(guest: Guest, _peer: Guest) -> Repair:
    return Partition(guest, [*MANAGERS, *GUESTS]).heal


def disk_error(guest: Guest, _peer: Guest) -> Repair:
    def repair() -> None:
        guest.disk_error.unlink(missing_ok=True)
        guest.disk_server.send(signal.SIGCONT)
        # After an error in its journal, the host's file system needs a reboot.
        if guest.machine.is_started and guest.run("dd if=/dev/zero of=/var/lib/test count=1 conv=fsync 2>/dev/null || echo read-only"):
            guest.power_off()
            guest.power_on()

    guest.disk_error.touch()
    return repair


def disk_hang(guest: Guest, _peer: Guest) -> Repair:
    guest.disk_server.send(signal.SIGSTOP)
    return lambda: guest.disk_server.send(signal.SIGCONT)


def memory_pressure(guest: Guest, _peer: Guest) -> Repair:
    """Takes all but 24 MiB of the available memory, and runs a process that allocates the rest until it is killed, repeatedly."""

    def repair() -> None:
        if guest.machine.is_started:
            guest.run("rm -f /tmp/ballast")

    guest.run("""
        [ -e /tmp/ballast ] || fallocate -l $(awk '/MemAvailable/ { print ($2 - 24576) * 1024 }' /proc/meminfo) /tmp/ballast
        exec >/dev/null 2>&1
        while [ -e /tmp/ballast ]; do
            (echo 1000 >/proc/self/oom_score_adj; exec dd if=/dev/zero of=/dev/null bs=200M count=1) || sleep 3
        done &""")
    return repair


def leader_change(_guest: Guest, _peer: Guest) -> Repair | None:
    if not all(manager.is_started for manager in MANAGERS):
        return None
    leader = cluster.leader()
    leader.kill()
    return leader.power_on


def quorum_loss(_guest: Guest, _peer: Guest) -> Repair:
    for manager in MANAGERS[:2]:
        manager.kill()
    return lambda: [manager.power_on() for manager in MANAGERS[:2]]


def crash(guest: Guest, pgrep_arguments: str) -> Repair | None:
    was_running = guest.run(f"if kill -KILL $(pgrep {pgrep_arguments}) 2>/dev/null; then echo killed; fi")
    return (lambda: None) if was_running else None


def tunnel_crash(guest: Guest, _peer: Guest) -> Repair | None:
    return crash(guest, "-f replication-tunnel")


def worker_crash(guest: Guest, _peer: Guest) -> Repair | None:
    return crash(guest, "-f '^[^ ]*bulkhead-worker'")


def launcher_crash(guest: Guest, _peer: Guest) -> Repair | None:
    return crash(guest, "-P 1 -f '^bulkhead-launcher --data'")


WEIGHTS: dict[Fault, int] = {
    power_cut: 5,
    power_cut_of_both: 1,
    partition_from_peer: 2,
    partition_from_managers: 2,
    partition_from_all: 3,
    disk_error: 2,
    disk_hang: 2,
    memory_pressure: 2,
    leader_change: 3,
    quorum_loss: 1,
    tunnel_crash: 2,
    worker_crash: 1,
    launcher_crash: 1,
}
# The faults of a primary after which its secondary must take over.
FATAL_FAULTS: list[Fault] = [power_cut, power_cut, partition_from_all, disk_error, disk_hang]


class Campaign:
    def __init__(self, seed: int):
        self.random = random.Random(seed)
        self.injected: Counter[str] = Counter()
        self.during_resynchronization = 0
        self.repairs: list[Repair] = []

    def run_episode(self, pair: Pair) -> None:
        nodes = [pair.primary, pair.secondary]
        if self.random.random() < 0.5:
            # Most random faults end too early for a failover, or prevent it. Here, they hit the new primary as it starts.
            self.start(self.random.choice(FATAL_FAULTS), *nodes)
            eventually(f"{pair.secondary} takes over", lambda: "ro:Primary" in pair.secondary.run("cat /proc/drbd"))
            time.sleep(self.random.uniform(0, 6))
            self.inject(nodes, self.random.randint(1, 5))
        else:
            self.inject(nodes, self.random.randint(2, 6))
        while self.random.random() < 0.6:
            eventually("the volume resynchronizes or is in sync", lambda: resynchronizing_soon() or cluster.pair_of(database.VOLUME), 0)
            if not (nodes := resynchronizing()):
                return
            self.inject(nodes, self.random.randint(1, 5))

    def inject(self, nodes: list[Guest], count: int) -> None:
        """Injects up to `count` faults that overlap, and repairs all faults in a random order."""
        for fault in self.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=count):
            guest, peer = self.random.sample(nodes, 2)
            if not guest.machine.is_started:
                guest, peer = peer, guest
            self.start(fault, guest, peer)
            time.sleep(self.random.uniform(0, 4))
        # Some faults end before anything notices them, and others outlast a failover.
        time.sleep(self.random.uniform(0, 2 * cluster.NODE_TIMEOUT_SECONDS))
        step("repairing")
        self.random.shuffle(self.repairs)
        while self.repairs:
            self.repairs.pop()()

    def start(self, fault: Fault, guest: Guest, peer: Guest) -> None:
        is_resynchronizing = bool(resynchronizing())
        if guest.machine.is_started and (repair := fault(guest, peer)):
            self.repairs.append(repair)
            self.injected[fault.__name__] += 1
            self.during_resynchronization += is_resynchronizing
            step(f"fault {self.injected.total()}: {fault.__name__}({guest}){' during a resynchronization' * is_resynchronizing}")


def resynchronizing() -> list[Guest]:
    """Returns the source and the target of a running resynchronization, or nothing."""
    nodes = [guest for guest in GUESTS if guest.is_resynchronizing()]
    return nodes if len(nodes) == 2 else []


def resynchronizing_soon() -> bool:
    """Watches for two seconds, closely enough to see a short resynchronization."""
    for _ in range(40):
        if resynchronizing():
            return True
        time.sleep(0.05)
    return False


def faults(ledger: Ledger) -> None:
    seed, count = int(os.environ.get("SEED", random.randrange(1 << 32))), int(os.environ.get("FAULTS", 200))
    step(f"SEED={seed}")
    campaign, episodes, known = Campaign(seed), 0, len(ledger.commits)
    pair = checks.check_all(ledger)
    while campaign.injected.total() < count:
        campaign.run_episode(pair)
        pair = checks.check_all(ledger)
        episodes += 1
        if episodes % 10 == 0:
            checks.check_database(ledger)
        step(f"episode {episodes} passed: {len(ledger.commits)} commits, primary {pair.primary}, secondary {pair.secondary}")
    checks.check_database(ledger)
    commits = ledger.commits[known:]
    failovers = sum(first.guest != second.guest for first, second in zip(commits, commits[1:]))
    step(f"{campaign.injected.total()} faults, {campaign.during_resynchronization} during a resynchronization: {dict(campaign.injected)}")
    step(f"{len(commits)} commits, {failovers} failovers")
