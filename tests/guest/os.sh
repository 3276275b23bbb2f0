#!/usr/bin/env bash
# Builds the OS image from Debian's packages, and runs the tests that boot it. Run it as root.
# Usage: BULKHEAD_BIN=DIRECTORY tests/guest/os.sh
set -euo pipefail
. "$(dirname "$0")/lib.sh"

BULKHEAD_BIN=$(realpath "${BULKHEAD_BIN:?name the directory of the binaries}")
export BULKHEAD_BIN
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

bash "$repository/tests/guest/secure-boot.sh"
# That test has downloaded the packages.
"$BULKHEAD_BIN/bulkhead" os init "$work" --name test --packages "$GUEST_CACHE/os-packages"
"$BULKHEAD_BIN/bulkhead" os build "$work/os.yml"
bash "$repository/tests/guest/os-boot.sh" "$work/test-image"
bash "$repository/tests/guest/groups.sh" "$work/test-image"
