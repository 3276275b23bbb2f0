#!/usr/bin/env bash
# Runs the launcher's attack tests inside the OS image, against the image's own launcher. Run it as root.
#
# The guest boots the image's kernel, command line and initramfs, and the image's init sets up and hardens the machine. A second
# archive adds the tests, and puts os-sandbox-runner where init expects the launcher.
#
# Usage: tests/guest/os-sandbox.sh IMAGE-DIRECTORY
# Needs: qemu-system-x86 binutils busybox-static cpio jq
set -euo pipefail
image=$(realpath "${1:?usage: $0 IMAGE-DIRECTORY}")
. "$(dirname "$0")/lib.sh"
cd "$repository"

# Each entry is a file in worker/launcher/tests and its filters. The image does not allow rootless launchers.
SELECTION=(
    "sandbox --skip with_a_rootless_launcher"
    "exec exec_has_same_sandbox exec_joins_the_task_network"
    "layers hostile_archives decompression_bomb tampered_layer"
    "volumes image_symlink_cannot_redirect bind_mount_requires chown_in_a_bind_mount task_gets_host_devices"
    "usage --skip with_a_rootless_launcher"
    "kernel root_user_cannot_modify"
    "allocatable memory_hog fills_a_tmpfs fork_bomb"
)
# This limit only stops a guest that hangs.
readonly GUEST_TIMEOUT_SECONDS=3600
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
log=$work/console.log

fail() { cat "$log"; echo "FAIL: $1" >&2; exit 1; }

add_launcher_tests "$root" "${SELECTION[@]}"
launcher=$(find "$root" -type f -name bulkhead-launcher)
tar -xzOf "$image/rootfs.tar.gz" usr/bin/bulkhead-launcher >"$launcher"
install -D tests/guest/os-sandbox-runner "$root/usr/bin/bulkhead-launcher"
install -D "$(command -v busybox)" "$root/tools/busybox"
for name in $("$root/tools/busybox" --list); do [ -e "$root/tools/$name" ] || ln -s busybox "$root/tools/$name"; done
pack_initramfs "$root" "$work/tests.cpio"
cat "$image/initramfs" "$work/tests.cpio" >"$work/initramfs"

# No daemon reads the token.
echo '{"name": "tests", "role": "worker", "enrollment": {"join_token": "unused"}, "network": {"address": "192.0.2.11/24"}}' \
    >"$work/config.json"
truncate -s 8G "$work/data.img"
timeout --foreground $GUEST_TIMEOUT_SECONDS qemu-system-x86_64 -nodefaults -display none -no-reboot -machine q35 -accel tcg -m 1024 \
    -cpu qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt -device virtio-rng-pci -serial "file:$log" \
    -kernel "$image/kernel" -initrd "$work/initramfs" -append "$(jq -r .boot.cmdline "$image/image.json")" \
    -fw_cfg "name=opt/bulkhead/config,file=$work/config.json" -drive "file=$work/data.img,format=raw,if=virtio,cache=unsafe" \
    -netdev user,id=net,restrict=on -device virtio-net-pci,netdev=net,romfile= </dev/null ||
    fail "QEMU failed, or the guest did not power off within $GUEST_TIMEOUT_SECONDS seconds"

grep -aq 'init: running the image' "$log" && ! grep -aq 'init: check failed' "$log" || fail "init has not hardened the machine"
grep -aq '^guest: all tests passed' "$log" || fail "the attack tests failed inside the image"
grep -aE '^(guest: |test )' "$log"
echo "ok: the attack tests pass inside the image"
