#!/usr/bin/env bash
# The attacks of the guest `attacker` (10.86.0.2) on its host and on the guest `victim` (10.86.0.3), for libvirt.rs.
# Each attack on the network must fail before and after a flush of the host's ruleset, and succeed without the driver's filters.
# The script leaves the guests without filters.
set -euo pipefail

in_attacker() {
    local shell
    exec {shell}<>/dev/tcp/10.86.0.2/23
    echo "$1; exit" >&$shell
    cat <&$shell
}
qemu_pid() { cat "/run/libvirt/qemu/$(domain_of "$1").pid"; }
# Runs a command with the credentials of a guest's QEMU: as_qemu GUEST COMMAND...
as_qemu() {
    local uid gid groups
    read -r uid gid groups < <(ps -ww -o uid= -o gid= -o supgid= "$(qemu_pid "$1")")
    setpriv --reuid "$uid" --regid "$gid" --groups "$groups" "${@:2}"
}

for file in /var/lib/libvirt/images/*/victim/{nocloud,data}.img; do
    as_qemu victim test -r "$file" || fail "the victim cannot read $file"
    ! as_qemu attacker test -r "$file" || fail "the attacker's QEMU can read $file"
done
! as_qemu attacker /bin/kill -0 "$(qemu_pid victim)" || fail "the attacker's QEMU can signal the victim's"
[[ " $(as_qemu attacker id -Gn) " = *' kvm '* ]] || fail "QEMU could not open /dev/kvm"
! grep -ra "$TOKEN" /etc/libvirt /run/libvirt/qemu/*.xml /proc/"$(qemu_pid victim)"/{cmdline,environ} || fail "the token is exposed"

# The network `outside` has a metadata service, and a container with a published port.
observe() { nft -f -; } <<'END'
table inet observer {
    chain publish { type nat hook prerouting priority -100; tcp dport 8080 dnat ip to 198.51.100.2; }
    chain input {
        type filter hook input priority -10
        ip daddr 10.86.0.1 tcp dport 22 counter comment "host-port"
        ip daddr 198.51.100.1 tcp dport 22 counter comment "other-address-of-the-host"
        ip daddr 198.51.100.1 udp dport 53 counter comment "other-dns-server-of-the-host"
        ip daddr 10.86.0.255 counter comment "broadcast"
        ip daddr 10.86.0.1 udp dport 53 counter comment "allowed-dns"
        ip saddr 10.86.0.3 ip daddr 10.86.0.1 icmp type echo-request counter comment "link-local-frame"
        tcp dport 21 counter comment "fragmented-syn"
        tcp dport 8000 counter comment "allowed-port"
    }
    chain forward {
        type filter hook forward priority -10
        tcp dport 8080 counter comment "published-port"
        ip daddr 169.254.0.2 counter comment "metadata"
    }
}
table bridge observer {
    chain prerouting {
        type filter hook prerouting priority 100
        ether saddr 52:54:0a:56:00:02 ip saddr 10.86.0.3 counter comment "ip-spoofing"
        ether saddr 52:54:0a:56:00:02 arp saddr ip 10.86.0.3 counter comment "arp-spoofing"
        ether saddr 52:54:0a:56:00:03 ip saddr 10.86.0.2 counter comment "mac-spoofing"
        ether saddr 52:54:0a:56:00:03 ip saddr 10.86.0.3 ip daddr 10.86.0.99 counter comment "impersonation"
        udp dport 68 counter comment "rogue-dhcp"
        udp dport 67 counter comment "dhcp-relay"
        vlan id 5 counter comment "vlan"
        icmpv6 type echo-request counter comment "ipv6"
    }
}
END

tap=$(virsh domiflist "$(domain_of attacker)" | grep -o 'bhv[0-9a-f]*')
# Injects frames that BusyBox cannot build into the attacker's link, ahead of the filters.
send_crafted_frames() {
    python3 - "${tap/bhv/bhr}" "$(cat "/sys/class/net/${tap/bhv/bhp}/master/address")" <<'END'
import contextlib, os, socket, struct, sys
TCP, UDP, MORE_FRAGMENTS, SYN, ACK = 6, 17, 0x2000, 0x02, 0x10
link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
link.bind((sys.argv[1], 0))
def send(destination, protocol, fragment, payload):
    header = bytearray(struct.pack("!HHHHBBH", 0x4500, 20 + len(payload), os.getpid() & 0xFFFF, fragment, 64, protocol, 0))
    header += socket.inet_aton("10.86.0.2") + socket.inet_aton(destination)
    struct.pack_into("!H", header, 10, -sum(struct.unpack("!10H", header)) % 0xFFFF)
    with contextlib.suppress(OSError):  # a filter has dropped it
        link.send(bytes.fromhex(sys.argv[2].replace(":", "") + "52540a560002" + "0800") + header + payload + bytes([ACK] * 16))
syn = struct.pack("!HHIIBBHI", 40000, 21, 0, 0, 0x50, SYN, 1000, 0)
send("10.86.0.1", TCP, MORE_FRAGMENTS, syn[:8])
send("10.86.0.1", TCP, 1, syn[8:])
for ports in (67, 68), (40000, 68), (40000, 67):
    send("10.86.0.3", UDP, 0, struct.pack("!4H", *ports, 8, 0))
END
}

attack() {
    send_crafted_frames
    in_attacker '{
        try() { timeout 3 "$@" </dev/null & }
        for target in "10.86.0.1 22" "198.51.100.1 22" "10.86.0.1 8000" "198.51.100.1 8080" "169.254.0.2 80"; do try nc $target; done
        for server in 10.86.0.1 198.51.100.1; do try nslookup localhost $server; done
        try ping -c 1 10.86.0.255
        try ping6 -c 1 -I eth0 ff02::1
        vconfig add eth0 5; ip link set eth0.5 up; try arping -c 1 -I eth0.5 -s 10.86.0.2 10.86.0.3
        wait
        arp -s 10.86.0.99 02:00:00:00:00:99
        ip address add 10.86.0.3/32 dev eth0
        ping -c 1 -W 1 -I 10.86.0.3 10.86.0.99
        arp -s 10.86.0.1 01:80:c2:00:00:0e; ping -c 1 -W 1 -I 10.86.0.3 10.86.0.1; arp -d 10.86.0.1
        arping -c 1 -U -I eth0 10.86.0.3
        ip link set eth0 address 52:54:0a:56:00:03
        arp -s 10.86.0.99 02:00:00:00:00:99
        for source in 10.86.0.2 10.86.0.3; do ping -c 1 -W 1 -I $source 10.86.0.99; done
        ip link set eth0 address 52:54:0a:56:00:02
        ip address del 10.86.0.3/32 dev eth0
    } >/dev/null 2>&1'
}
# Prints the names of the counters whose value matches a pattern.
counters() { nft list ruleset 2>/dev/null | sed -n "s/.*counter packets $1 bytes .* comment \"\(.*\)\"/\1/p" | xargs; }

reaches() { [[ $(in_attacker "ping -c 1 -W 60 $1") = *' 0% packet loss'* ]] || fail "the guest does not reach $1"; }
check_filters() {
    reaches 10.86.0.3
    # Large segments with offloaded checksums.
    [ "$(in_attacker 'echo "head -c 1000000 /dev/zero; exit" | nc 10.86.0.3 23' | wc -c)" = 1000000 ] || fail "$1, a transfer is incomplete"
    observe
    attack
    arrived=$(counters '[1-9][0-9]*')
    [ "$arrived" = 'allowed-dns allowed-port' ] || fail "$1, these packets have arrived: $arrived"
}

reaches 198.51.100.2
check_filters "with all rules"

# A reload of the host's firewall, while no provider runs.
nft flush ruleset
check_filters "after a flush"

tc filter delete dev "${tap/bhv/bhg}" egress
attack
[ -z "$(counters 0)" ] || fail "these attacks fail even without the filters: $(counters 0)"
nft flush ruleset
