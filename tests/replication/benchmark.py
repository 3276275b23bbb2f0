"""Compares pgbench on each kind of volume with PostgreSQL's own synchronous replication, in alternating rounds."""

import os
import re
from statistics import median
from typing import Any, NamedTuple

import cluster
import database
from database import Ledger
from harness import eventually, run, step

ROUNDS = int(os.environ.get("ROUNDS", 5))
ROUND_SECONDS = 5
PORTS = {"directory": 6001, "sized": 6002, "replicated": 6003, "synchronous": 6004}
# No checkpoint or vacuum of one server may run during the round of another.
SETTINGS = "-c max_wal_size=48MB -c checkpoint_timeout=1h -c autovacuum=off"
PRIMARY, SECONDARY, SPARE = cluster.GUESTS


class Round(NamedTuple):
    transactions_per_second: float
    flushes_per_transaction: float


def stack() -> dict[str, Any]:
    services = {name: database.service(name, port) | {"command": f"postgres {SETTINGS}"} for name, port in PORTS.items()}
    services["synchronous"]["command"] += " -c synchronous_standby_names=* -c wal_keep_size=32MB"
    copy = f"until pg_basebackup -h {PRIMARY.address} -p {PORTS['synchronous']} -c fast -R -D /data/standby; do :; done"
    services["standby"] = database.service("standby", 6005) | {"command": ["dash", "-c", f"{copy}; exec postgres -D /data/standby {SETTINGS}"]}
    for name, service in services.items():
        constraint = {"replicated": f"!= {SPARE}", "standby": f"== {SECONDARY}"}.get(name, f"== {PRIMARY}")
        service["network_mode"] = "host"
        service["deploy"] = {"placement": {"constraints": [f"node.hostname {constraint}"]}}
    sized = {"sized": {"x-size": "128m"}, "replicated": {"x-size": "128m", "x-replicas": 2}}
    return {"services": services, "volumes": {name: sized.get(name, {}) for name in services}}


def measure(port: int, clients: int) -> Round:
    def flushes() -> int:
        return int(PRIMARY.run("cat /sys/block/vda/stat").split()[15])

    before = flushes()
    output = database.run_client(PRIMARY, f"pgbench -n -M prepared -b simple-update -c {clients} -T {ROUND_SECONDS}", port)
    transactions, rate = map(float, re.findall(r"(?:actually processed:|tps =) ([\d.]+)", output))
    return Round(rate, (flushes() - before) / transactions)


def pgbench(_ledger: Ledger) -> None:
    run("bulkhead grant create host-network --stack bench")
    cluster.deploy("bench", stack())
    if cluster.await_pair("bench_replicated").primary != PRIMARY:
        run(f"bulkhead volume move bench_replicated {PRIMARY}")
    standbys = "SELECT pid FROM pg_stat_replication WHERE sync_state = 'sync' AND application_name = 'walreceiver'"
    eventually("the standby is synchronous", lambda: database.select(PRIMARY, standbys, PORTS["synchronous"]))
    for port in PORTS.values():
        eventually("the server is ready", lambda: database.select(PRIMARY, "SELECT 1", port))
        database.run_client(PRIMARY, "pgbench --initialize --init-steps dtGvp", port)
        database.run_client(PRIMARY, "psql -c CHECKPOINT", port)
        measure(port, 1)
    cluster.await_pair("bench_replicated")
    record = cluster.inspect_volume("bench_replicated")["replication"]
    for clients in 1, 4:
        rounds = [{name: measure(port, clients) for name, port in PORTS.items()} for _ in range(ROUNDS)]
        for name in PORTS:
            rates, flushes = zip(*(results[name] for results in rounds))
            step(f"{name}, {clients} clients: {median(rates):.0f} tps ({min(rates):.0f} to {max(rates):.0f}), {median(flushes):.1f} flushes each")
    assert cluster.inspect_volume("bench_replicated")["replication"] == record, "the volume did not stay in sync"
    cluster.remove("bench")
