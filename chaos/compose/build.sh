#!/usr/bin/env bash
# Builds the image for the Compose cluster. BULKHEAD_BIN: directory of the binaries. BULKHEAD_IMAGE: image name.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
bin=$(cd "${BULKHEAD_BIN:-target/release}" && pwd)
image=${BULKHEAD_IMAGE:-localhost/bulkhead}
fail() { printf 'compose-image: %s\n' "$*" >&2; exit 1; }

command -v docker >/dev/null || fail "docker not found; on Debian, install it with: apt-get install -y docker.io"
docker version >/dev/null 2>&1 || fail "docker is not responding: start it (systemctl start docker), and run as root or as a member of the docker group"

binaries=(bulkhead bulkhead-manager bulkhead-worker bulkhead-proxy bulkhead-launcher bulkhead-probe bulkhead-chaos)
for binary in "${binaries[@]}"; do
    [ -x "$bin/$binary" ] || fail "$binary is not in $bin: run 'make' first"
done

empty=$(mktemp -d)
trap 'rmdir "$empty/empty" "$empty"' EXIT
mkdir -m 700 "$empty/empty"
# The build context is piped in, so that it contains only these files and nothing else from their directories.
tar -c -C "$here" Dockerfile -C "$empty" empty -C "$bin" "${binaries[@]}" | docker build --quiet --tag "$image" - >/dev/null
# A dynamically linked binary would fail to start here.
version=$(docker run --rm --network none --read-only --cap-drop ALL "$image" bulkhead version) || fail "the binaries do not run in the image"
printf '%s: %s\n' "$image" "$version"
