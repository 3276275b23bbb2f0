#!/usr/bin/env bash
# Runs the named phases in order, or all of them: BULKHEAD_BIN=DIRECTORY run.sh [PHASE...]
set -euo pipefail

# run PARALLELISM PHASE...
run() { printf '%s\n' "${@:2}" | xargs -P "$1" -I PHASE bash "$(dirname "$0")/PHASE.sh"; }

if [ $# != 0 ]; then
    run 1 "$@"
else
    run 2 updates protocols renewals keys orders
    # These measure outages, so they must not compete for the CPUs.
    run 1 power recipes
fi
