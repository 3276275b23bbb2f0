#!/usr/bin/env bash
# Builds a signed OS image twice from Debian's packages, and boots its disk in OVMF with Secure Boot. Run it as root.
# Usage: BULKHEAD_BIN=DIRECTORY tests/guest/secure-boot.sh
# Needs: qemu-system-x86 ovmf sbsigntool osslsigncode mtools openssl binutils
set -euo pipefail
. "$(dirname "$0")/lib.sh"

# Debian's ovmf package ships this public test key, and a variable store that trusts it.
readonly TEST_KEY=/usr/share/ovmf/PkKek-1-snakeoil
readonly PARTITION_OFFSET=32768
# An emulated guest on a busy host is slow.
readonly TIMEOUT=${TIMEOUT:-600}
work=$(mktemp -d)
guest_pid=
trap '[ -z "$guest_pid" ] || kill "$guest_pid" 2>/dev/null; rm -rf "$work"' EXIT
chmod 755 "$work"

fail() { echo "FAIL: $1" >&2; exit 1; }

# Boots a disk until the console shows the expected text. Fails if it shows the other text: boot DISK EXPECTED OTHER
boot() {
    local deadline=$((SECONDS + TIMEOUT)) console=$work/console.log
    : >"$console"
    cp /usr/share/OVMF/OVMF_VARS_4M.snakeoil.fd "$work/vars.fd"
    qemu-system-x86_64 -nodefaults -display none -no-reboot -machine q35,smm=on -accel tcg -m 512 -serial "file:$console" \
        -global driver=cfi.pflash01,property=secure,value=on -device virtio-rng-pci \
        -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.secboot.fd \
        -drive "if=pflash,format=raw,file=$work/vars.fd" \
        -drive "if=none,id=boot,format=raw,readonly=on,file=$1" -device virtio-blk-pci,drive=boot,bootindex=0 &
    guest_pid=$!
    while ! grep -aq -e "$2" -e "$3" "$console" && kill -0 "$guest_pid" 2>/dev/null && [ "$SECONDS" -lt "$deadline" ]; do
        sleep 1
    done
    kill "$guest_pid" 2>/dev/null || true
    wait "$guest_pid" || true
    guest_pid=
    if ! grep -aq "$2" "$console" || grep -aq "$3" "$console"; then
        fail "expected '$2' and not '$3' on the console: $(tail -n 30 "$console" | cat -v)"
    fi
}

packages=$GUEST_CACHE/os-packages
if [ ! -d "$packages" ]; then
    bash "$repository/examples/os/download-packages.sh" "$work/download"
    mkdir -p "$GUEST_CACHE"
    mv "$work/download" "$packages"
fi
mkdir -p "$work/first/bin"
for name in bulkhead bulkhead-{init,manager,launcher,worker,proxy}; do
    install -s "${BULKHEAD_BIN:?name the directory of the binaries}/$name" "$work/first/bin/"
done
cp -r "$packages" "$work/first/packages"
cp "$TEST_KEY.pem" "$work/first/db.pem"
openssl pkey -in "$TEST_KEY.key" -passin pass:snakeoil -out "$work/first/db.key"
"$work/first/bin/bulkhead" os init "$work/first" --name test --packages "$work/first/packages"
cat >>"$work/first/os.yml" <<EOF
trust:
  secure_boot:
    key: db.key
    certificate: {source: db.pem, sha256: $(sha256sum <"$TEST_KEY.pem" | cut -d ' ' -f 1)}
EOF
cp -r "$work/first" "$work/second"
chown -R 65534:65534 "$work/second"

"$work/first/bin/bulkhead" os build "$work/first/os.yml"
(cd "$work/second" && umask 077 && TZ=Asia/Tokyo LC_ALL=C.UTF-8 HOME=$PWD TMPDIR=$PWD \
    setpriv --reuid 65534 --regid 65534 --clear-groups bin/bulkhead os build)
diff -r "$work"/{first,second}/test-image || fail "the two builds differ"
disk=$work/first/test-image/disk.img
echo "ok: another user builds the same files in another directory; disk.img has $(stat -c %s "$disk") bytes"

mcopy -i "$disk@@$PARTITION_OFFSET" ::EFI/BOOT/BOOTX64.EFI "$work/boot.efi"
sbverify --cert "$TEST_KEY.pem" "$work/boot.efi" || fail "sbverify rejects the signature"
echo "ok: sbverify accepts the signature"

boot "$disk" 'init: ' 'Access Denied'
echo "ok: the firmware boots the signed disk, and the kernel starts /init"

# Nothing reads the owner of the initramfs's last entry, so only the signature can reveal a change to it.
offset=$(LC_ALL=C grep -aob 'TRAILER!!!' "$disk" | tail -n 1 | cut -d : -f 1)
printf 1 | dd of="$disk" bs=1 seek=$((offset - 81)) conv=notrunc status=none
if "$work/first/bin/bulkhead" os inspect "$work/first/test-image" >/dev/null 2>&1; then
    fail "os inspect accepts a modified disk"
fi
boot "$disk" 'Access Denied' 'init: '
echo "ok: os inspect and the firmware reject the disk with one flipped bit in the initramfs"
