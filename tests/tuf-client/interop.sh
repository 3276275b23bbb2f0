#!/bin/bash
# python-tuf reads the export of a real cluster, and signs an image that the cluster then runs. `make test-full ONLY=tuf` runs this script.
# PYTHON is an interpreter that has python-tuf.
# shellcheck source=../applications/lib.sh
. "$(dirname "$0")/../applications/lib.sh"
python_tuf() { "$PYTHON" "$(dirname "$0")/python_tuf.py" "$@"; }
export BULKHEAD_PASSPHRASE="only for this test"

start_cluster
bulkhead trust init --yes --level images
python_tuf public-key >"$work/python.pub"
bulkhead trust signer add --yes --role cluster "$work/python.pub"
# From here on, only python-tuf can sign.
rm -r "$XDG_CONFIG_HOME/bulkhead/signing-keys"
bulkhead image pack "$(command -v bulkhead-probe)" -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve -o "$work/web.tar"
bulkhead image load "$work/web.tar"
read -r digest size < <(tar -xOf "$work/web.tar" index.json | jq -r '.manifests[0] | "\(.digest) \(.size)"')
repository=images/docker.io/library+web
path=$repository/@$digest

step "the image is denied before it is signed"
bulkhead trust export "$work/before"
prints unsigned python_tuf verify "$work/before" "$path"
! bulkhead service create --yes --name web web:1 || fail "the cluster accepted an unsigned image"

step "the cluster accepts a role that python-tuf has signed"
python_tuf sign "$work/before" cluster "$digest" "$size" "$path" "$repository/1" >"$work/cluster.json"
bulkhead trust import --role cluster "$work/cluster.json"
bulkhead service create --name web web:1

step "python-tuf verifies the new export"
bulkhead trust export "$work/after"
prints "$digest" python_tuf verify "$work/after" "$path"
