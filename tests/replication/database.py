"""PostgreSQL as a stack, and the clients that record its commits."""

import re
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import psycopg2

import cluster
from guest import Guest
from harness import IMAGES, Unavailable, eventually, run

PORT = 5432
SERVICE = "shop_db"
VOLUME = "shop_data"
COMMIT_INTERVAL_SECONDS = 0.2
SCHEMA = "CREATE TABLE IF NOT EXISTS ledger (position int PRIMARY KEY, token text NOT NULL)"
# Each commit takes the next position, so two servers that continue one history return the same positions.
APPEND = "INSERT INTO ledger SELECT coalesce(max(position), 0) + 1, '{token}' FROM ledger RETURNING position"


def service(volume: str, port: int) -> dict[str, Any]:
    """Returns the definition of a server."""
    return {
        "image": "postgres:1",
        "volumes": [f"{volume}:/data"],
        # User-mode Linux 6.12 does not save the AVX registers for a signal handler.
        "environment": {"PGPORT": port, "GLIBC_TUNABLES": "glibc.cpu.hwcaps=-AVX,-AVX2,-AVX512F,-AVX512VL,-AVX_Fast_Unaligned_Load"},
    }


def stack(replicas: int = 2) -> dict[str, Any]:
    # The port is open only on the server's own node, so a client knows which node responds.
    server = service("data", PORT) | {"ports": [{"target": PORT, "published": PORT, "mode": "host"}]}
    return {"services": {"db": server}, "volumes": {"data": {"x-size": "48m", "x-replicas": replicas}}}


@contextmanager
def connect(guest: Guest, port: int = PORT) -> Iterator[Any]:
    """Yields a cursor. A query waits for as long as the guest responds to TCP, even if its volume is frozen."""
    options = "user=postgres sslmode=disable gssencmode=disable keepalives_idle=2 keepalives_interval=2 tcp_user_timeout=15000"
    try:
        with closing(psycopg2.connect(options, host=guest.address, port=port, connect_timeout=20)) as connection:
            connection.autocommit = True
            yield connection.cursor()
    except psycopg2.Error as error:
        raise Unavailable(f"PostgreSQL on {guest}: {error}") from error


def select(guest: Guest, statement: str, port: int = PORT) -> list[Any]:
    with connect(guest, port) as cursor:
        cursor.execute(statement)
        return cursor.fetchall()


def run_client(guest: Guest, command: str, port: int = PORT) -> str:
    """Runs one of PostgreSQL's programs on the host."""
    return run(f"PGUSER=postgres chroot {IMAGES}/postgres /usr/lib/postgresql/15/bin/{command} -h {guest.address} -p {port}")


def last_recovery_seconds() -> float:
    """Returns the time from the first log line of the running server until it accepted connections."""
    log = run(f"bulkhead service logs {SERVICE} --tail 1000 2>&1 || true")
    started, ready = (max(map(float, re.findall(rf"([\d.]+) LOG: +{text}", log))) for text in ("starting Postgre", "database system is ready"))
    return ready - started


@dataclass(frozen=True)
class Commit:
    """An acknowledged transaction. The times are from `time.monotonic`."""

    position: int
    token: str
    guest: Guest
    sent_at: float
    acknowledged_at: float


class Ledger:
    """Tries to commit on every guest all the time, whichever is the primary, and records what is acknowledged."""

    def __init__(self) -> None:
        self.commits: list[Commit] = []
        for guest in cluster.GUESTS:
            threading.Thread(target=self._write, args=[guest], daemon=True).start()

    def _write(self, guest: Guest) -> None:
        while True:
            with suppress(Unavailable), connect(guest) as cursor:
                cursor.execute(SCHEMA)
                while True:
                    token, sent_at = uuid.uuid4().hex, time.monotonic()
                    cursor.execute(APPEND.format(token=token))
                    self.commits.append(Commit(cursor.fetchone()[0], token, guest, sent_at, time.monotonic()))
                    time.sleep(COMMIT_INTERVAL_SECONDS)
            time.sleep(0.5)

    def await_commit(self, guest: Guest | None = None) -> Commit:
        """Returns the first commit that is sent from now on, to `guest` or to any guest."""
        now, known = time.monotonic(), len(self.commits)
        return eventually(
            f"{guest or 'a node'} acknowledges a commit",
            lambda: next((commit for commit in self.commits[known:] if commit.sent_at > now and guest in (None, commit.guest)), None),
            0.1,
        )

    def lost(self) -> list[Commit]:
        """Returns the acknowledged commits that the database does not have."""
        commits = self.commits.copy()
        rows = dict(eventually("the ledger is readable", lambda: select(self.await_commit().guest, "TABLE ledger")))
        return [commit for commit in commits if rows.get(commit.position) != commit.token]

    def forked(self) -> list[Commit]:
        """Returns the commits whose server did not know an earlier one, as happens when two primaries acknowledge."""
        commits = sorted(self.commits, key=lambda commit: commit.position)
        return [
            first
            for first, second in zip(commits, commits[1:])
            if first.position == second.position or second.acknowledged_at < first.sent_at
        ]

    def forget(self, commits: list[Commit]) -> None:
        """Accepts a loss that a scenario has caused on purpose."""
        for commit in commits:
            self.commits.remove(commit)
