#!/bin/bash
# test-tuf.sh SUITE: runs the TUF conformance suite in the directory SUITE against bulkhead-trust. It then tests a real
# cluster with python-tuf. BULKHEAD_BIN is the directory of the binaries.
set -euo pipefail
suite=${1:-}
[ -d "$suite/tuf_conformance" ] || {
    echo "test-tuf: clone https://github.com/theupdateframework/tuf-conformance, and pass its directory as TUF_SUITE" >&2
    exit 2
}
environment=$(realpath -m "${CARGO_TARGET_DIR:-target}/tuf-conformance")
python3 -m venv "$environment"
"$environment/bin/pip" install --quiet "$suite"

BULKHEAD_TUF_CLIENT=$(realpath "$BULKHEAD_BIN/bulkhead-tuf-client") \
    "$environment/bin/pytest" "$suite/tuf_conformance" --entrypoint "$PWD/tests/tuf-client/client" -p no:cacheprovider -q
PYTHON=$environment/bin/python bash tests/tuf-client/interop.sh
