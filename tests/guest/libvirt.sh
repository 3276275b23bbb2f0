#!/usr/bin/env bash
# Runs the tests of the libvirt driver against libvirt's system daemon. Run it as root.
# Usage: BULKHEAD_BIN=DIRECTORY tests/guest/libvirt.sh TEST-COMMAND...
# Needs: tools/scripts/setup.sh libvirt
set -euo pipefail
. "$(dirname "$0")/lib.sh"

export GUEST_PARTS=$GUEST_CACHE/libvirt-parts
if [ ! -d "$GUEST_PARTS" ]; then
    mkdir -p "$GUEST_PARTS.partial"
    (
        cd "$GUEST_PARTS.partial"
        apt-get -qq -o APT::Sandbox::User=root download systemd-boot-efi \
            "$(apt-cache depends linux-image-6.12-cloud-amd64 | awk '/Depends: linux-image/ {print $2}')"
        mv linux-image*.deb kernel.deb
        mv systemd-boot-efi*.deb stub.deb
        # Debian's ovmf package ships this public test key, and a variable store that trusts it.
        openssl pkey -in /usr/share/ovmf/PkKek-1-snakeoil.key -passin pass:snakeoil -out db.key
    )
    mv "$GUEST_PARTS.partial" "$GUEST_PARTS"
fi

. "$(dirname "$0")/../isolated.sh"
. "$(dirname "$0")/libvirtd.sh"
trap clean_up_with_libvirt EXIT
set_up_libvirt

# Loses all that a power cut of the host loses, and starts libvirt again.
reboot_host() {
    kill_libvirtd_and_guests
    rm -r /run/libvirt/{qemu,network}
    # libvirt itself leaks the sockets of each run that a power cut has ended. They are no trace of the driver.
    rm -r /var/lib/libvirt/qemu/{,channel/target/}domain-*
    nft flush ruleset
    ip -brief link | grep -o '^bh[nvg][0-9a-f]*' | xargs -n 1 ip link delete
    start_libvirtd
}

# A network behind the host, without a route to the guests.
ip netns add outside
ip link add uplink up type veth peer eth0 netns outside
ip -n outside link set eth0 up
for network in 198.51.100 169.254.0; do
    ip address add $network.1/24 dev uplink
    ip -n outside address add $network.2/24 dev eth0
done

export -f fail eventually start_libvirtd kill_daemons kill_libvirtd_and_guests reboot_host domain_of driver_traces
"$@"
