"""What must hold whenever all faults have ended."""

import os
import re
import time

import cluster
import database
from cluster import Pair
from database import Ledger
from guest import BLOCK_BYTES
from harness import REPORTS, eventually

FATAL_MESSAGES = re.compile(r"blocked for more than|Kernel panic|kernel BUG|BUG: |Oops: |panicked at|Split-Brain detected")


def check_all(ledger: Ledger) -> Pair:
    """Waits until the volume is in sync without help, and checks the commits, the copies and the nodes."""
    cluster.await_pair(database.VOLUME)
    check_commits(ledger)
    pair = eventually("the copies can be compared", check_copies)
    for guest in cluster.GUESTS:
        if guest.machine.is_started:
            # This blocks if any file system is still frozen.
            guest.run("sync")
    check_logs()
    return pair


def check_commits(ledger: Ledger) -> None:
    lost, forked = ledger.lost(), ledger.forked()
    assert not lost, f"{len(lost)} acknowledged commits are lost, starting with {lost[0]}"
    assert not forked, f"two primaries have acknowledged commits, starting with {forked[0]}"


def check_copies() -> Pair | None:
    """Compares the copies. Returns None if the record has changed in the meantime."""
    epoch = cluster.inspect_volume(database.VOLUME)["replication"]["epoch"]
    pair = cluster.await_pair(database.VOLUME)
    different = different_blocks(pair)
    if different and cluster.inspect_volume(database.VOLUME)["replication"]["epoch"] != epoch:
        return None
    assert not different, f"{len(different)} blocks differ between the copies of {pair}, starting with {different[:10]}"
    return pair


def different_blocks(pair: Pair) -> list[int]:
    """Compares what the two disks have flushed. A block that is being written must be equal in one of several reads."""
    ours, theirs = pair.primary.blocks_of(pair.volume_id), pair.secondary.blocks_of(pair.volume_id)
    assert len(ours) == len(theirs) > 0, f"the copies have {len(ours)} and {len(theirs)} blocks"
    different = list(range(len(ours)))
    with open(pair.primary.disk, "rb") as primary, open(pair.secondary.disk, "rb") as secondary:
        for _ in range(50):
            different = [
                index for index in different if read_block(primary.fileno(), ours[index]) != read_block(secondary.fileno(), theirs[index])
            ]
            if not different:
                break
            time.sleep(0.1)
    return different


def read_block(descriptor: int, number: int) -> bytes:
    return os.pread(descriptor, BLOCK_BYTES, number * BLOCK_BYTES)


def check_database(ledger: Ledger) -> None:
    """Checks every table and index, including the catalogs. Reading a page also verifies its checksum."""
    database.run_client(ledger.await_commit().guest, "pg_amcheck --heapallindexed --parent-check")


def check_logs() -> None:
    for path in REPORTS.glob("*[0-9].log"):
        match = FATAL_MESSAGES.search(path.read_text(errors="replace"))
        assert not match, f"{path} has the message '{match[0]}'"
