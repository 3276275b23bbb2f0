#!/usr/bin/env bash
# Builds the images of the other scripts from Debian's packages, and checks reproducibility and size. Run it as root.
# OUTPUT/signed has a signature for Secure Boot and a health port. OUTPUT/containers has DRBD, `onboot` steps and a service.
# Usage: BULKHEAD_BIN=DIRECTORY tests/guest/os-build.sh OUTPUT
# Needs: ovmf osslsigncode openssl
set -euo pipefail
. "$(dirname "$0")/lib.sh"

# Debian's ovmf package ships this public test key, and a variable store that trusts it.
readonly TEST_KEY=/usr/share/ovmf/PkKek-1-snakeoil
# This detects unintended growth. Only release binaries fit; with them, the disk has 51.4 MB.
readonly MAX_DISK_BYTES=53000000
output=${1:?usage: BULKHEAD_BIN=DIRECTORY $0 OUTPUT}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"

fail() { echo "FAIL: $1" >&2; exit 1; }
bulkhead() { "$work/first/bin/bulkhead" "$@"; }
part() { echo "{source: $1, sha256: $(sha256sum <"$work/first/$1" | cut -d ' ' -f 1)}"; }

packages=$GUEST_CACHE/os-packages-$(cksum <"$repository/cli/src/commands/os/template.rs" | cut -d ' ' -f 1)
mkdir -p "$work/first/bin"
install "${BULKHEAD_BIN:?name the directory of the binaries}"/bulkhead{,-init,-manager,-launcher,-worker,-proxy} "$work/first/bin/"
[ -d "$packages" ] || bulkhead os init "$work/download" --packages "$packages"
cp -r "$packages" "$work/first/packages"
cp "$TEST_KEY.pem" "$work/first/db.pem"
openssl pkey -in "$TEST_KEY.key" -passin pass:snakeoil -out "$work/first/db.key"
bulkhead os init "$work/first" --name test --packages "$work/first/packages" --replication
mv "$work/first/os.yml" "$work/first/containers.yml"
bulkhead os init "$work/first" --name test --packages "$work/first/packages"
cat >>"$work/first/os.yml" <<EOF
daemons:
  health_port: 7445
trust:
  secure_boot:
    key: db.key
    certificate: $(part db.pem)
EOF
cp -r "$work/first" "$work/second"
chown -R 65534:65534 "$work/second"

bulkhead os build "$work/first/os.yml" -o "$output/signed"
(cd "$work/second" && umask 077 && TZ=Asia/Tokyo LC_ALL=C.UTF-8 HOME=$PWD TMPDIR=$PWD \
    setpriv --reuid 65534 --regid 65534 --clear-groups bin/bulkhead os build)
diff -r "$output/signed" "$work/second/test-image" || fail "the two builds differ"
echo "ok: another user builds the same files in another directory"

size=$(stat -c %s "$output/signed/disk.img")
[ "$size" -le $MAX_DISK_BYTES ] || fail "disk.img has $size bytes, and the limit is $MAX_DISK_BYTES"
echo "ok: disk.img has $size bytes"

bulkhead image pack "$BULKHEAD_BIN/bulkhead-probe" -t probe:1 -o "$work/first/probe.tar" >/dev/null
cat >>"$work/first/containers.yml" <<EOF
onboot:
  - name: count-boots
    image: $(part probe.tar)
    command: [/bin/bulkhead-probe, keep, /state, boot]
    mounts: [{source: /var/lib/bulkhead/state, target: /state, writable: true}]
    timeout: 10m
services:
  - name: agent
    image: $(part probe.tar)
    command: [/bin/bulkhead-probe, serve, --port, "8000"]
    host_network: true
EOF
bulkhead os build "$work/first/containers.yml" -o "$output/containers"
