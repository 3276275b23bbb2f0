#!/usr/bin/env bash
# Runs one image under Docker and under Bulkhead, and fails if docs/reference/sandbox.md does not explain each difference.
#
# Usage: test.sh host|6.1
#
# A kernel version runs both in a QEMU guest. BULKHEAD_BIN is the directory of the binaries. The reports stay in
# $REPORTS/host or $REPORTS/VERSION, and `compare.py DIRECTORY` compares them again.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
# shellcheck source=tests/guest/lib.sh
. "$here/../guest/lib.sh"
machine=${1:?usage: test.sh host|6.1}
PATH=$(realpath "${BULKHEAD_BIN:?set it to the directory of the binaries}"):$PATH
reports=${REPORTS:-$repository/target/test-full/differential}/$machine
# This limit only stops a guest that hangs.
GUEST_TIMEOUT_SECONDS=7200

umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Prints a C array with the names of a header's constants. The first name of a number wins: name_table ARRAY HEADER PATTERN
name_table() {
    echo "static const char *const $1[1024] = {"
    cc -E -dD -include "$2" - </dev/null | sed -nE "s/^#define $3 ([0-9]{1,3})\$/[\\2] = \"\\1\",/p" | awk '!seen[$1]++'
    echo "};"
}

# Copies the shared libraries of binaries into a tree: add_libraries DIRECTORY BINARY...
add_libraries() {
    local library
    for library in $(ldd "${@:2}" 2>/dev/null | grep -oP '/\S+(?= \()' | sort -u); do install -D "$library" "$1$library"; done
}

build_image() {
    local root=$work/image flags=(-Wall -Wextra -I "$work" "$here/probe.c")
    {
        name_table CALL_NAMES asm/unistd.h '__NR_(\w+)'
        name_table ERRNO_NAMES errno.h '(E\w+)'
        name_table FAMILY_NAMES sys/socket.h 'PF_(\w+)'
        name_table NETLINK_NAMES linux/netlink.h 'NETLINK_(\w+)'
        name_table CAPABILITY_NAMES linux/capability.h 'CAP_(\w+)'
    } >"$work/names.h"
    mkdir -p "$root"/{etc,root,run/lock,usr/{,local/}{bin,sbin,lib}}
    ln -s usr/{bin,sbin,lib} "$root"
    install -d -m 1777 "$root/tmp" "$root/var/tmp"
    install -d -o 1000 -g 1000 "$root/home/app"
    printf 'root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n' >"$root/etc/passwd"
    printf 'root:x:0:\nstaff:x:50:app\napp:x:1000:\n' >"$root/etc/group"
    echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
    cc "${flags[@]}" -o "$root/bin/probe-glibc"
    musl-gcc -static "${flags[@]}" -o "$root/bin/probe-musl"
    add_libraries "$root" "$root/bin/probe-glibc"
    tar -C "$root" -c . | docker import - bulkhead-differential:1 >/dev/null
    docker save -o "$work/image.tar" bulkhead-differential:1
    docker rmi bulkhead-differential:1 >/dev/null
}

# Boots BusyBox with the host's Docker binaries, and copies the reports from the guest's disk.
collect_in_guest() {
    local root=$work/root tool
    fetch_kernel "$machine"
    create_initramfs_tree "$root"
    for tool in containerd containerd-shim-runc-v2 docker dockerd docker-proxy iptables mke2fs runc bulkhead bulkhead-{launcher,manager,proxy,worker}; do
        cp --remove-destination "$(command -v "$tool")" "$root/bin/$tool"
        add_libraries "$root" "$root/bin/$tool"
    done
    cp -r --parents /usr/lib/*/xtables "$root"
    add_libraries "$root" /usr/lib/*/xtables/*.so
    cp -a "$kernel_dir/lib/modules" "$root/lib/"
    ln -s bin "$root/sbin"
    echo 'root:x:0:0::/:/bin/sh' >"$root/etc/passwd"
    touch "$root"/etc/{group,resolv.conf}
    chmod 1777 "$root/tmp"
    install -D -t "$root/test" "$here"/{collect.sh,stack.yml} "$work/image.tar"
    install "$here/guest-init" "$root/init"
    mke2fs -q -t ext4 -O ^has_journal -d "$root" "$work/disk" 16G >/dev/null
    create_initramfs_tree "$work/initramfs" virtio_pci virtio_blk virtio_rng overlay loop
    install "$here/guest-init" "$work/initramfs/init"
    pack_initramfs "$work/initramfs" "$work/initrd"

    # The guest's clock counts instructions, so that a busy host does not make the daemons time out.
    boot_guest "$work" "$reports/console.log" -smp 1 -m 3072 -icount shift=1
    debugfs -R "rdump /reports/docker /reports/bulkhead $reports" "$work/disk"
    grep -aq '^guest: collected' "$reports/console.log" || { cat "$reports/console.log"; exit 1; }
}

rm -rf "$reports"
mkdir -p "$reports"
build_image
if [ "$machine" = host ]; then sh "$here/collect.sh" "$work/image.tar" "$reports"; else collect_in_guest; fi
python3 "$here/compare.py" "$reports"
