"""Runs the phases that the arguments name. run.sh starts it in the suite's namespaces."""

import os
import sys

import cluster
import scenarios
from benchmark import pgbench
from database import Ledger
from faults import faults
from guest import USES_QEMU
from harness import IMAGES, STATE, step
from signing import signing

PHASES = [
    scenarios.create,
    scenarios.controls,
    scenarios.failover,
    scenarios.isolate,
    scenarios.reboot_without_link,
    scenarios.no_quorum,
    scenarios.freeze_during_fsync,
    scenarios.guard,
    scenarios.without_device_mapper,
    scenarios.replace,
    scenarios.move,
    scenarios.drain,
    scenarios.slow_link,
    scenarios.replicas,
    scenarios.accept_data_loss,
    faults,
    scenarios.export,
    scenarios.backup,
    scenarios.disaster,
    scenarios.grow,
    scenarios.restore_cluster,
    scenarios.remove,
    pgbench,
    signing,
]
# QEMU is about ten times slower.
QEMU_PHASES = [scenarios.create, scenarios.failover, scenarios.backup]


def main() -> None:
    phases = {phase.__name__: phase for phase in PHASES}
    names = sys.argv[1:] or [phase.__name__ for phase in (QEMU_PHASES if USES_QEMU else PHASES)]
    if unknown := set(names) - set(phases):
        sys.exit(f"unknown phases: {' '.join(unknown)}; the phases are: {' '.join(phases)}")
    for name in list(os.environ):
        if name.startswith(("BULKHEAD_", "PG")) or name.lower().endswith("_proxy"):
            del os.environ[name]
    os.environ.update(PATH=f"{IMAGES}/bin:/usr/sbin:/usr/bin:/sbin:/bin", XDG_CONFIG_HOME=str(STATE / "config"), LC_ALL="C")
    if not cluster.MANAGERS[0].data.exists():
        cluster.start()
    ledger = Ledger()
    for name in names:
        step(f"phase {name}")
        phases[name](ledger)
    step("passed")


if __name__ == "__main__":
    main()
