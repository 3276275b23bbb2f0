#!/usr/bin/env bash
# Runs the suite `replication` in namespaces without a route out. README.md describes it.
#
# Usage: run.sh [PHASE...]
set -euo pipefail
suite=$(realpath "$(dirname "$0")")

if [ $$ != 1 ]; then
    REPORTS=$(realpath -m "${REPORTS:?set it to a directory for the logs}")
    WORK=$(mktemp -d)
    export REPORTS WORK
    trap 'rm -rf "$WORK"' EXIT
    chmod 711 "$WORK"
    mkdir -p "$REPORTS"
    rm -f "$REPORTS"/*.log
    bash "$suite/images.sh" "$WORK/images"
    # Every process ends with the PID namespace.
    unshare --net --pid --mount-proc --kill-child bash "$0" "$@"
    exit
fi

mkdir "$WORK/state"
mount -t tmpfs -o mode=711 tmpfs "$WORK/state"
status=0
/usr/bin/python3 -B "$suite/main.py" "$@" || status=$?
if [ -n "${KEEP:-}" ]; then
    echo "The cluster keeps running, with WORK=$WORK REPORTS=$REPORTS"
    sleep infinity
fi
exit $status
