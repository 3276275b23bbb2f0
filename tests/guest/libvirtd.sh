# shellcheck shell=bash
# Runs libvirt's system daemon for a script that has sourced isolated.sh. The daemon's files and the guests' accounts exist only in
# the script's mount namespace.
export LIBVIRT_DEFAULT_URI=qemu:///system

# Replaces a directory with an empty one that has the same owner and mode.
hide_directory() {
    mkdir -p "$1" "$work/host$1"
    chown --reference "$1" "$work/host$1"
    chmod --reference "$1" "$work/host$1"
    mount --bind "$work/host$1" "$1"
}

# libvirt detects KVM with root's access, but a guest runs as a member of the group kvm. A container has no udev, which would give
# that group the device. Without the device, the guests are emulated. A mount on it would fail when libvirt creates a guest's /dev.
hide_inaccessible_kvm() {
    local devices=$work/host/dev directory
    [ -e /dev/kvm ] && ! setpriv --reuid nobody --regid kvm --clear-groups test -w /dev/kvm || return 0
    mount --mkdir -t tmpfs -o mode=755 tmpfs "$devices"
    cp -a --one-file-system /dev/. "$devices"
    rm "$devices/kvm"
    for directory in pts shm; do mount --bind "/dev/$directory" "$devices/$directory"; done
    umount --lazy /dev
    mount --move "$devices" /dev
}

set_up_libvirt() {
    local directory lock
    # Two scripts would give their guests the same user IDs, and userdel fails while any process of the host has the ID.
    exec {lock}</etc/libvirt
    flock --verbose "$lock"
    mkdir "$work/host"
    cp -a /etc "$work/host/etc"
    mount --bind "$work/host/etc" /etc
    rm -rf /etc/libvirt/{qemu,storage,hooks}/*
    # This also hides the host's systemd and D-Bus.
    mount -t tmpfs -o mode=755 tmpfs /run
    # libvirt looks for its bridges in /sys. Without the cgroup mounts, it leaves the host's cgroups alone.
    umount --lazy /sys
    mount -t sysfs sysfs /sys
    for directory in /var/lib/libvirt/{qemu,images,dnsmasq,swtpm} /var/lib/swtpm-localca /var/cache/libvirt /var/log/{libvirt/qemu,swtpm}; do
        hide_directory "$directory"
    done
    hide_inaccessible_kvm
    # Docker sets this policy.
    iptables --policy FORWARD DROP
    virtlogd --daemon
    start_libvirtd
}

start_libvirtd() {
    libvirtd --daemon
    eventually "libvirtd responds" virsh version
}

# Kills the processes of those pid files that exist, and waits for them: kill_daemons FILE...
kill_daemons() {
    local file pid
    for file; do
        pid=$(cat "$file" 2>/dev/null) && kill -KILL "$pid" 2>/dev/null || continue
        rm -f "$file"
        eventually "process $pid exits" test ! -e "/proc/$pid/exe"
    done
}

kill_libvirtd_and_guests() { kill_daemons /run/libvirtd.pid /run/libvirt/{qemu,qemu/swtpm,network}/*bulkhead*.pid; }

clean_up_with_libvirt() {
    local status=$?
    set +e
    # Without the private /run, the pid files would be those of the host.
    if [ -d "$work/host/var" ]; then
        [ $status = 0 ] || tail -v -n 60 /var/log/libvirt/qemu/*.console >&2
        kill_libvirtd_and_guests
        kill_daemons /run/virtlogd.pid
    fi
    # `clean_up` exits with the status of the command before it.
    (exit $status)
    clean_up
}

# Prints the name of a machine's domain: domain_of MACHINE
domain_of() { virsh list --all --name | grep -x "bulkhead-[0-9a-f]*-$1"; }

# Prints everything that the driver has created on the host.
driver_traces() {
    virsh --quiet list --all --name
    virsh --quiet net-list --all --name
    find /etc/libvirt /var/lib/libvirt /var/log/{libvirt,swtpm} -name '*bulkhead*' -o -path '/var/lib/libvirt/swtpm/*'
    { nft list tables && cat /etc/passwd /etc/group; } | grep -E 'bulkhead-(vm-)?[0-9a-f]{12}' || true
    ip -brief link | grep '^bh' || true
    pgrep --list-name 'qemu|swtpm' --ns $$ --nslist net || true
}
