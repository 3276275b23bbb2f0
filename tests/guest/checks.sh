# shellcheck shell=bash
# Shared by the scripts that hosts.sh runs in a guest. Each works in a temporary directory.
set -euo pipefail

work=$(mktemp -d)
trap 'jobs -pr | xargs -r kill || true; rm -rf "$work"' EXIT
cd "$work"

# Compares the output of a command with a text: expect DESCRIPTION TEXT COMMAND...
expect() {
    local output
    output=$("${@:3}") || output+=" (exit code $?)"
    [ "$output" = "$2" ] || { echo "FAILED: $1: got '$output' instead of '$2'" >&2 && exit 1; }
    echo "ok: $1"
}
