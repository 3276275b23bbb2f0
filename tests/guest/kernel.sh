#!/usr/bin/env bash
# Runs the launcher's integration tests in a QEMU guest with a Debian kernel, cgroup v2, an ext4 disk and no network device.
#
# Usage: kernel.sh 6.1|6.12 [--quick | 'SUITE [FILTER...]'...]
#
# SUITE is the name of a file in worker/launcher/tests, or `floods` for the attacks on the proxy of a small cluster.
# The default is every suite. `make test` uses --quick.
# The guest's console log is target/guest/kernel-VERSION.log.
set -euo pipefail
# shellcheck source=tests/guest/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$repository"

# The CPU is emulated, so --quick selects the tests that depend most on the kernel version and on cgroup v2.
QUICK_TESTS=(
    "kernel"
    "allocatable shared_cgroup_limits fills_a_tmpfs"
    "sandbox task_starts_with_exactly dangerous_system_calls secrets_are_read_only memory_and_pids task_connects_only"
    "exec exec_stops_on_disconnect"
    "volumes new_volume_is_initialized"
    "usage task_counters_agree"
    "start three_linux_capabilities"
    "restart task_survives_launcher_crash"
)
# This limit only stops a guest that hangs. It is far above the duration on a busy host.
GUEST_TIMEOUT_SECONDS=3600
# The tests and the launcher run these tools. BusyBox either lacks them or lacks their options.
HOST_TOOLS=(bindfs dash e2fsck mke2fs mount newgidmap newuidmap prlimit resize2fs setpriv umount unshare)

fail() { printf 'kernel.sh: %s\n' "$*" >&2; exit 1; }

version=${1:?usage: kernel.sh 6.1|6.12 [--quick | \'SUITE [FILTER...]\'...]}
shift
[ "$(id -u)" = 0 ] && [ "$(uname -m)" = x86_64 ] || fail "the tests on Linux $version need root on an amd64 host"
for tool in qemu-system-x86_64 cpio depmod xz strip "${HOST_TOOLS[@]}"; do
    command -v "$tool" >/dev/null || fail "$tool is not installed: run 'bash tools/scripts/setup.sh guest'"
done

selection=("$@")
[ "${1:-}" != --quick ] || selection=("${QUICK_TESTS[@]}")
[ $# != 0 ] || mapfile -t selection < <(basename -s .rs worker/launcher/tests/*.rs floods)
launcher_tests=()
for line in "${selection[@]}"; do [ "$line" = floods ] || launcher_tests+=("$line"); done

fetch_kernel "$version"
umask 022
work=$(mktemp -d "$GUEST_CACHE/run.XXXXXX")
trap 'rm -rf "$work"' EXIT
root=$work/root
log=$GUEST_CACHE/kernel-$version.log

create_initramfs_tree "$root"
add_launcher_tests "$root" "${launcher_tests[@]}"
machine_size=(-smp 1 -m 1024)
if [ ${#launcher_tests[@]} != ${#selection[@]} ]; then
    # The attacker needs its own CPU, and the kernel's limit for TCP buffers follows the memory.
    machine_size=(-smp 2 -m 3072)
    # The test target gives the dependencies the features that they have in `make test`, so that both share one build.
    messages=$(cargo build --locked --workspace --bins --test e2e --message-format json-render-diagnostics)
    for name in bulkhead bulkhead-{launcher,manager,probe,proxy,sim,worker}; do
        install -D -s "$(sed -n "s|.*\"executable\":\"\([^\"]*/$name\)\".*|\1|p" <<<"$messages")" "$root/opt/bulkhead/$name"
    done
    install tests/guest/floods "$root/suites/floods"
    printf '%s\n' "${selection[@]}" >"$root/selection"
fi
mkdir -p "$root$repository/worker/launcher"
install -D tests/as-non-root.sh "$root$repository/tests/as-non-root.sh"
for tool in "${HOST_TOOLS[@]}"; do
    path=$(command -v "$tool")
    cp --remove-destination --preserve=mode "$path" "$root/bin/$tool"
    for library in $(ldd "$path" | grep -o '/[^ ]*'); do install -D "$library" "$root$library"; done
done
ln -sf dash "$root/bin/sh"
echo 'root:x:0:0::/:/bin/sh' >"$root/etc/passwd"
chmod 1777 "$root/tmp"
install tests/guest/kernel-init "$root/init"
mke2fs -q -t ext4 -O ^has_journal -d "$root" "$work/disk" 8G >/dev/null

create_initramfs_tree "$work/initramfs" virtio_pci virtio_blk virtio_rng overlay veth fuse loop dm_snapshot xts ecb cts sha512_generic
install tests/guest/kernel-init "$work/initramfs/init"
pack_initramfs "$work/initramfs" "$work/initrd"

boot_guest "$work" "$log" "${machine_size[@]}" ||
    { cat "$log"; fail "QEMU failed, or the guest did not power off within $GUEST_TIMEOUT_SECONDS seconds"; }

# Only the guest's last message counts as success, so a kernel panic or an early exit fails the run.
if ! grep -aq '^guest: all tests passed' "$log"; then
    cat "$log"
    fail "the tests failed on Linux $kernel_release; the log is $log"
fi
grep -aE '^(guest: |running |test )| blocked: ' "$log"
