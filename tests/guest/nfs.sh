#!/usr/bin/env bash
# Tests NFS volumes and bind mounts of NFS against the kernel's NFS server. The server, a manager and two workers run in one
# QEMU guest that has no network device.
#
# Usage: nfs.sh BINARY_DIRECTORY [6.1|6.12]
#
# The guest's console log is target/guest/nfs.log.
set -euo pipefail
# shellcheck source=tests/guest/lib.sh
. "$(dirname "$0")/lib.sh"

# This limit only stops a guest that hangs.
GUEST_TIMEOUT_SECONDS=3600
SERVER_PACKAGES=(nfs-kernel-server rpcbind libtirpc3 libtirpc-common libwrap0 libnsl2 netbase)

fail() { printf 'nfs.sh: %s\n' "$*" >&2; exit 1; }

binaries=${1:?usage: nfs.sh BINARY_DIRECTORY [6.1|6.12]}
[ "$(id -u)" = 0 ] && [ "$(uname -m)" = x86_64 ] || fail "the test needs root on an amd64 host"
fetch_kernel "${2:-6.1}"
umask 022
work=$(mktemp -d "$GUEST_CACHE/run.XXXXXX")
trap 'rm -rf "$work"' EXIT
root=$work/root
log=$GUEST_CACHE/nfs.log

create_initramfs_tree "$root"
packages=$work/packages
for package in "${SERVER_PACKAGES[@]}"; do
    unpack_package "$package" "$GUEST_CACHE/$package"
    mkdir -p "$packages"
    cp -a "$GUEST_CACHE/$package/." "$packages"
done
for path in "$packages"/usr/sbin/{exportfs,rpc.mountd} "$packages/sbin/rpcbind" $(command -v dash getent mke2fs); do
    cp --remove-destination "$path" "$root/bin/"
    for library in $(LD_LIBRARY_PATH=$packages/lib/x86_64-linux-gnu:$packages/usr/lib/x86_64-linux-gnu ldd "$path" | grep -o '/[^ ]*'); do
        install -D "$library" "$root${library#"$packages"}"
    done
done
ln -sf dash "$root/bin/sh"
cp "$packages"/etc/{netconfig,protocols,rpc,services} "$root/etc/"
for name in bulkhead bulkhead-{launcher,manager,proxy,worker}; do install -s "$binaries/$name" "$root/bin/"; done
chmod 1777 "$root/tmp"
install "$repository/tests/guest/nfs-init" "$root/init"
mke2fs -q -t ext4 -O ^has_journal -d "$root" "$work/disk" 16G >/dev/null

create_initramfs_tree "$work/initramfs" virtio_pci virtio_blk virtio_rng overlay veth loop xts ecb cts sha512_generic nfsd nfsv3 nfsv4
install "$repository/tests/guest/nfs-init" "$work/initramfs/init"
pack_initramfs "$work/initramfs" "$work/initrd"

# With -icount, the guest's clock advances by 1 ns for each instruction, so its timeouts do not depend on the host's speed or load.
timeout --foreground "$GUEST_TIMEOUT_SECONDS" qemu-system-x86_64 -nodefaults -display none -no-reboot -nic none \
    -machine q35 -accel tcg -cpu qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt -icount shift=0 -m 2048 \
    -kernel "$vmlinuz" -initrd "$work/initrd" -serial "file:$log" -device virtio-rng-pci \
    -drive "file=$work/disk,format=raw,if=virtio,cache=unsafe" \
    -append "console=ttyS0 loglevel=3 panic=-1 no_timer_check nowatchdog mitigations=off cryptomgr.notests" </dev/null ||
    { cat "$log"; fail "QEMU failed, or the guest did not power off within $GUEST_TIMEOUT_SECONDS seconds"; }

# Only the guest's last message counts as success, so a kernel panic or an early exit fails the run.
grep -aq '^guest: all tests passed' "$log" || { cat "$log"; fail "the tests failed on Linux $kernel_release; the log is $log"; }
grep -a '^guest: ' "$log"
