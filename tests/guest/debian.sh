# shellcheck shell=bash
# Debian guests with systemd, named server1 to server3. Source lib.sh first.
# The guests share a network namespace that has no route to other networks. Its host side has the address 192.0.2.1.

NETNS=${NETNS:-bulkhead-hosts}
SUBNET=192.0.2
# A test can set these variables before it sources this file.
: "${GUEST_RELEASE:=bookworm}" "${GUEST_KERNEL:=6.1}" "${GUEST_QEMU_OPTIONS:=-m 1536}"
# The package recommends the TPM libraries, and the guests cannot download them.
: "${GUEST_EXTRAS:=uidmap,busybox-static,redis-tools,libtss2-esys-3.0.2-0,libtss2-mu0,libtss2-rc0,tpm2-tools}"
GUEST_PACKAGES=systemd,systemd-sysv,udev,dbus,dbus-user-session,libpam-systemd,apparmor,kmod,iproute2,procps,curl
GUEST_PACKAGES+=,ca-certificates,e2fsprogs,restic,drbd-utils,openssh-server,passwd,sudo,$GUEST_EXTRAS
# Every wait gives up after this many seconds. The limit only ends a test that hangs.
WAIT_TIMEOUT=${WAIT_TIMEOUT:-600}
debian_root=$GUEST_CACHE/$GUEST_RELEASE-$(cksum <<<"$GUEST_PACKAGES" | cut -d ' ' -f 1)
state=$GUEST_CACHE/${NETNS#bulkhead-}

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

pass() { echo "ok: $*"; }

# Repeats a command until it succeeds: wait_for DESCRIPTION COMMAND...
wait_for() {
    local deadline=$((SECONDS + WAIT_TIMEOUT))
    until "${@:2}" >"$state/wait.log" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting until $1: $(cat "$state/wait.log")"
        sleep 3
    done
}

in_network() { ip netns exec "$NETNS" "$@"; }

guest_address() { echo "$SUBNET.1${1#server}"; }

# Runs a command in a guest: on [USER@]GUEST COMMAND...
on() { in_network "$state/bin/ssh" "$@"; }

# Runs a script in a guest, as a user with sudo rights: run_as_admin GUEST SCRIPT
run_as_admin() { on -n "admin@$1" "bash --norc -euo pipefail -c ${2@Q}"; }

# A test can redefine this to change the guests' files: prepare_guest_root DIRECTORY
prepare_guest_root() { :; }

# Builds the disk image, the initramfs and an `ssh` wrapper that knows the guests.
build_guest_image() {
    local root=$state/root number
    fetch_kernel "$GUEST_KERNEL"
    if [ ! -d "$debian_root" ]; then
        rm -rf "$debian_root.partial"
        mmdebstrap --quiet --variant=apt --include="$GUEST_PACKAGES" "$GUEST_RELEASE" "$debian_root.partial"
        mv "$debian_root.partial" "$debian_root"
    fi
    rm -rf "$state"
    mkdir -p "$state/bin"
    cp -a "$debian_root" "$root"
    mkdir -p "$root/lib/modules"
    cp -a "$kernel_dir/lib/modules/$kernel_release" "$root/lib/modules/"

    chroot "$root" useradd --create-home --shell /bin/bash --password '*' admin
    echo 'admin ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/admin"
    ssh-keygen -q -t ed25519 -N '' -C guest -f "$state/key"
    install -m 644 "$state/key.pub" "$root/etc/ssh/authorized_keys"
    echo 'AuthorizedKeysFile /etc/ssh/authorized_keys' >"$root/etc/ssh/sshd_config.d/test.conf"
    echo '/dev/vda / ext4 defaults 0 0' >"$root/etc/fstab"
    printf '127.0.0.1 localhost\n127.0.1.1 server1 server2 server3\n' >"$root/etc/hosts"
    # The kernel command line gives each guest its host name and machine ID.
    rm -f "$root"/etc/{hostname,resolv.conf} "$root/var/lib/dbus/machine-id"
    : >"$root/etc/machine-id"
    for number in 1 2 3; do
        printf '[Match]\nMACAddress=52:54:00:00:00:1%s\n[Network]\nAddress=%s/24\nGateway=%s\nLinkLocalAddressing=no\n' \
            "$number" "$(guest_address "server$number")" "$SUBNET.1" >"$root/etc/systemd/network/server$number.network"
        printf 'Host server%s\n    HostName %s\n' "$number" "$(guest_address "server$number")" >>"$state/ssh_config"
    done
    chroot "$root" systemctl -q enable systemd-networkd
    # These units cost emulated CPU time and do not affect Bulkhead.
    chroot "$root" systemctl -q mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer \
        e2scrub_reap.service fstrim.timer getty.target ldconfig.service systemd-journal-catalog-update.service \
        apparmor.service systemd-pstore.service sys-kernel-{debug,tracing,config}.mount dev-hugepages.mount modprobe@.service
    prepare_guest_root "$root"
    mke2fs -q -t ext4 -E lazy_itable_init=0,lazy_journal_init=0 -d "$root" "$state/base.img" 4G >/dev/null
    rm -rf "$root"

    create_initramfs_tree "$state/initramfs" virtio_pci virtio_blk virtio_net virtio-rng
    install -m 755 /dev/stdin "$state/initramfs/init" <<'END'
#!/bin/sh
mount -t devtmpfs dev /dev
for module in $(cat /modules/order); do insmod "/modules/$module"; done
mount -t ext4 -o ro /dev/vda /new && exec switch_root /new /sbin/init
END
    pack_initramfs "$state/initramfs" "$state/initrd"

    # A shared connection saves a key exchange and a login for each command.
    cat >>"$state/ssh_config" <<END
Host *
    User root
    IdentityFile $state/key
    BatchMode yes
    LogLevel error
    StrictHostKeyChecking no
    UserKnownHostsFile /dev/null
    KexAlgorithms curve25519-sha256
    ConnectTimeout 60
    ServerAliveInterval 15
    ControlMaster auto
    ControlPath /run/$NETNS-%r@%n
    ControlPersist 10m
END
    printf '#!/bin/sh\nexec %s -F "%s" "$@"\n' "$(command -v ssh)" "$state/ssh_config" >"$state/bin/ssh"
    chmod +x "$state/bin/ssh"
}

create_network() {
    local number
    ip netns add "$NETNS"
    ip -n "$NETNS" link set lo up
    ip -n "$NETNS" link add br0 up type bridge
    ip -n "$NETNS" address add "$SUBNET.1/24" dev br0
    for number in 1 2 3; do
        ip -n "$NETNS" tuntap add "server$number" mode tap
        ip -n "$NETNS" link set "server$number" master br0 up
    done
}

# Starts a guest in the background. Its console goes to $state/GUEST.log: power_on GUEST [TPM]
# The guest gets the emulated TPM with that name. A new name is a new TPM.
power_on() {
    local guest=$1 number=${1#server} socket=/run/$NETNS-$1.tpm tpm=()
    fetch_kernel "$GUEST_KERNEL"
    if [ -n "${2:-}" ]; then
        mkdir -p "$state/tpm-$2"
        # It exits together with QEMU.
        swtpm socket --tpm2 --daemon --terminate --tpmstate "dir=$state/tpm-$2" --ctrl "type=unixio,path=$socket" \
            --pid "file=$state/$guest.tpm.pid"
        tpm=(-chardev "socket,id=swtpm,path=$socket" -tpmdev "emulator,id=tpm,chardev=swtpm" -device "tpm-tis,tpmdev=tpm")
    fi
    [ -e "$state/$guest.img" ] || cp --sparse=always "$state/base.img" "$state/$guest.img"
    # shellcheck disable=SC2086 # a list of options
    in_network qemu-system-x86_64 -nodefaults -display none -daemonize -pidfile "$state/$guest.pid" \
        -machine q35 -accel tcg -cpu qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt -smp 1 $GUEST_QEMU_OPTIONS \
        -chardev "file,id=console,path=$state/$guest.log,append=on" -serial chardev:console \
        -netdev "${GUEST_NETDEV:-tap,ifname=$guest,script=no,downscript=no},id=net" \
        -device "virtio-net-pci,netdev=net,romfile=,mac=52:54:00:00:00:1$number" -device virtio-rng-pci "${tpm[@]}" \
        -drive "file=$state/$guest.img,format=raw,if=virtio,cache=unsafe" -kernel "$vmlinuz" -initrd "$state/initrd" \
        -append "console=ttyS0 quiet mitigations=off cryptomgr.notests systemd.hostname=$guest systemd.machine_id=$(printf %032d "$number")"
}

close_ssh_connections() {
    local user
    for user in root admin; do on -O exit "$user@$1" 2>/dev/null || true; done
}

# Cuts a guest's power. The guest loses everything that it has not written to its disk: power_off GUEST
power_off() {
    [ -e "$state/$1.pid" ] || return 0
    close_ssh_connections "$1"
    # QEMU deletes the file when it exits. A file without a lock is stale, and its process ID may be in use again.
    pkill --logpidfile --pidfile "$state/$1.pid" 2>/dev/null || rm -f "$state/$1.pid" "$state/$1.tpm.pid"
    wait_for "$1 is powered off" test ! -e "$state/$1.pid"
    wait_for "the TPM of $1 is powered off" test ! -e "$state/$1.tpm.pid"
}

stop_guests() {
    local guest
    for guest in server1 server2 server3; do power_off "$guest"; done
    # A failed phase may have left a server in the namespace.
    [ ! -e "/run/netns/$NETNS" ] || ip netns pids "$NETNS" | xargs -r kill || true
    [ ! -e "/run/netns/$NETNS" ] || ip netns delete "$NETNS"
}

phase_stop() { stop_guests; }

# Sets $deb and $tarball, and calls the function of each phase: run_phases SUITE PACKAGE-DIRECTORY [PHASE...]
# Without phases, it runs those of $PHASES and stops the guests.
run_phases() {
    local phase started
    [ $# -gt 1 ] || fail "usage: $0 PACKAGE-DIRECTORY [PHASE...]; the phases are: ${PHASES[*]} stop"
    [ "$(id -u)" = 0 ] || fail "the guests' network needs root; run: sudo make test-full ONLY=$1"
    # The directory can still have the files of an earlier version. The checksums list only the current ones.
    deb=$(realpath "$2")/$(grep -o 'bulkhead_.*_amd64.deb' "$2/SHA256SUMS")
    tarball=$(realpath "$2")/$(grep -o 'bulkhead-.*-linux-amd64.tar.gz' "$2/SHA256SUMS")
    shift 2
    # Deleting the file `load` ends a request loop.
    if [ $# = 0 ]; then
        set -- "${PHASES[@]}"
        trap 'rm -f "$state/load"; phase_stop' EXIT
    else
        trap 'rm -f "$state/load"' EXIT
    fi
    for phase in "$@"; do
        declare -F "phase_$phase" >/dev/null || fail "there is no phase '$phase'; the phases are: ${PHASES[*]} stop"
    done
    for phase in "$@"; do
        echo "== $phase"
        started=$SECONDS
        "phase_$phase"
        echo "== $phase passed in $((SECONDS - started)) s"
    done
}
