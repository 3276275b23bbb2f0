#!/usr/bin/env bash
# Runs templates.py, with the same arguments, against an empty cluster. Its network namespace has no route to a registry.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --net bash "$0" "$@"
ip link set lo up

PATH=$(realpath "${BULKHEAD_BIN:?set it to the directory of the binaries}"):$PATH
work=$(mktemp -d)
chmod 711 "$work"
export BULKHEAD_DEV_DIR=$work/cluster XDG_CONFIG_HOME=$work/config
unset BULKHEAD_CONTEXT BULKHEAD_SOCKET
trap 'bulkhead dev down && rm -rf "$work"' EXIT
bulkhead dev up --managers 1 --workers 1
/usr/bin/python3 -B "$(dirname "$0")/templates.py" "$@"
