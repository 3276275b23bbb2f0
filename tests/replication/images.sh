#!/usr/bin/env bash
# Builds the guests' kernel and read-only root disk, and the image of PostgreSQL.
#
# Usage: images.sh DIRECTORY
#
# Run it again to give a running cluster new binaries. Each node takes them at its next boot.
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/../applications/lib.sh"
# shellcheck source=tests/guest/lib.sh
. "$applications/../guest/lib.sh"
trap 'rm -rf "$work"' EXIT
umask 022

readonly suite=$repository/tests/replication output=$1
readonly POSTGRES=/usr/lib/postgresql/15

# Copies the libraries of a program from one tree to another: copy_libraries FROM PROGRAM TO
copy_libraries() {
    local library
    for library in $(chroot "$1" ldd "$2" | grep -o '/[^ ]*'); do
        mkdir -p "$3${library%/*}"
        chroot "$1" cat "$library" | install /dev/stdin "$3$library"
    done
}

# Debian's own build of User-mode Linux lacks fscrypt, parts of nftables and the detector of hung tasks.
build_uml_kernel() {
    local source=$GUEST_CACHE/uml-build kernel
    # shellcheck disable=SC2046 # one argument per option
    printf 'CONFIG_%s=y\n' $(grep -v '^#' "$suite/uml.options") >"$work/options"
    kernel=$GUEST_CACHE/uml-$(sha256sum <"$work/options" | cut -c 1-16)
    if [ ! -e "$kernel" ]; then
        unpack_package linux-source-6.12 "$GUEST_CACHE/linux-source-6.12"
        # A build that has failed or was interrupted continues with its objects.
        if [ ! -d "$source" ]; then
            mkdir -p "$source.partial"
            tar -C "$source.partial" --strip-components 1 -xf "$GUEST_CACHE/linux-source-6.12/usr/src/linux-source-6.12.tar.xz"
            mv "$source.partial" "$source"
        fi
        quietly make -C "$source" ARCH=um KCONFIG_ALLCONFIG="$work/options" allnoconfig
        ! grep -vxFf "$source/.config" "$work/options" || fail "the kernel's configuration lacks these options"
        quietly make -C "$source" ARCH=um -j "$(nproc)" linux
        mv "$source/linux" "$kernel"
        rm -rf "$source"
    fi
    install "$kernel" "$output/linux"
}

# fetch_qemu_kernel VERSION
fetch_qemu_kernel() {
    fetch_kernel "$1"
    create_initramfs_tree "$work/initramfs" virtio_{pci,blk,net,rng,console} overlay veth nf_tables \
        loop dm_snapshot drbd xts ecb cts sha512_generic
    install "$suite/guest-init" "$work/initramfs/init"
    pack_initramfs "$work/initramfs" "$output/initrd"
    install "$vmlinuz" "$output/vmlinuz"
}

build_root_disk() {
    local root=$work/guest drbd=$GUEST_CACHE/drbd-utils path
    create_initramfs_tree "$root"
    unpack_package drbd-utils "$drbd"
    mkdir -p "$root"/{etc/bulkhead,lib/drbd,usr,var/lib}
    for path in sbin usr/bin usr/sbin; do ln -s /bin "$root/$path"; done
    ln -s /lib "$root/usr/lib"
    ln -s /run "$root/var/run"
    ln -s /run/lock "$root/var/lock"
    ln -s /proc/mounts "$root/etc/mtab"
    for path in $(command -v dash e2fsck filefrag getent mke2fs pgrep resize2fs restic) "$drbd/sbin/drbdmeta"; do
        cp --remove-destination "$path" "$root/bin/"
        copy_libraries / "$path" "$root"
    done
    install "$drbd/lib/drbd/drbdsetup-84" "$root/lib/drbd/"
    cp /etc/mke2fs.conf "$root/etc/"
    install -s "$BULKHEAD_BIN"/bulkhead{,-launcher,-proxy,-worker} "$root/bin/"
    install -D -t "$output/bin" "$BULKHEAD_BIN"/bulkhead{,-manager}
    printf '%s::/:/bin/sh\n' root:x:0:0 user:x:1000:1000 >"$root/etc/passwd"
    printf '%s\n' network replication >"$root/etc/bulkhead/allowlist"
    install "$suite/guest-init" "$root/init"
    mke2fs -q -t ext4 -O ^has_journal -d "$root" "$work/root.disk" 1G >/dev/null
    mv "$work/root.disk" "$output"
}

# The image has only Debian's server and pg_basebackup, and a small database that a new volume starts with.
# The complete packages stay in DIRECTORY/postgres, for the clients.
build_postgres() {
    local packages=$output/postgres layer files program statement
    layer=$(WITHOUT_PACKAGES="libllvm14 libz3-4 locales libc-l10n perl perl-modules-5.36 libperl5.36" cached_layer postgresql-15)
    mkdir "$packages"
    tar -C "$packages" -xf "$layer"
    mknod -m 666 "$packages/dev/null" c 1 3
    mkdir -m 1777 "$packages/dev/shm"
    add_user postgres postgres 999 /data
    files=$(image_files postgres)
    cp -a "$files/." "$packages"
    local as_postgres=(env -i "$(command -v chroot)" --userspec 999:999 "$packages")
    quietly "${as_postgres[@]}" $POSTGRES/bin/initdb --no-sync --auth trust --data-checksums --wal-segsize 1 /data/db
    printf 'host %s all all trust\n' all replication >"$packages/data/db/pg_hba.conf"
    cp "$suite/postgresql.conf" "$packages/data/db/"
    for statement in 'CREATE EXTENSION amcheck' 'UPDATE pg_database SET datistemplate = false' 'DROP DATABASE template'{0,1}; do
        echo "$statement"
    done | quietly "${as_postgres[@]}" $POSTGRES/bin/postgres --single -F -c exit_on_error=on -D /data/db postgres
    quietly "${as_postgres[@]}" $POSTGRES/bin/pg_resetwal /data/db

    (cd "$packages" && cp -a --parents data .$POSTGRES/lib/amcheck.so usr/share/{postgresql/15/timezonesets,zoneinfo/Etc} "$files")
    for program in $POSTGRES/{bin/postgres,bin/pg_basebackup,lib/libpqwalreceiver.so} /bin/dash; do
        install -D "$packages$program" "$files$program"
        copy_libraries "$packages" "$program" "$files"
    done
    tar -C "$files" --numeric-owner -cf "$work/layer.tar" .
    write_image "$output/postgres.tar" postgres \
        '{"Cmd": ["postgres"], "User": "999:999", "StopSignal": "SIGINT", "Env": ["PATH=/bin:'$POSTGRES'/bin", "PGDATA=/data/db"]}' "$work/layer.tar"
}

mkdir -p "$output"
[ -e "$output/postgres.tar" ] || build_postgres
if [ -n "${QEMU_KERNEL:-}" ]; then fetch_qemu_kernel "$QEMU_KERNEL"; else build_uml_kernel; fi
build_root_disk
