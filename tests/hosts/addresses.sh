#!/usr/bin/env bash
# Tests a worker behind 1:1 NAT, and published ports on hosts with and without IPv6. BULKHEAD_BIN: directory of the binaries.
. "$(dirname "$0")/lib.sh"

# The hosts `m` and `a` are in a private network, and have the public addresses 192.0.2.110 and 192.0.2.111.
add_bridge cloud 198.51.100.1
echo 1 >/proc/sys/net/ipv4/ip_forward
echo 0 2>/dev/null >/proc/sys/net/bridge/bridge-nf-call-iptables || true
ip addr add 192.0.2.110/24 dev lan
ip addr add 192.0.2.111/24 dev lan
ip addr add 2001:db8::1/64 dev cloud nodad
nft -f - <<'RULES'
table ip provider {
    chain in { type nat hook prerouting priority -100; ip daddr 192.0.2.110 dnat to 198.51.100.10; ip daddr 192.0.2.111 dnat to 198.51.100.11; }
    chain own { type nat hook output priority -100; ip daddr 192.0.2.110 dnat to 198.51.100.10; }
    chain out { type nat hook postrouting priority 100; iifname "cloud" oifname "cloud" masquerade; }
    chain private { type filter hook forward priority 0; iifname "lan" ct state new ct status & dnat == 0 drop; }
}
RULES
add_host m 198.51.100.10 cloud
add_host a 198.51.100.11 cloud
add_host b 192.0.2.12
on a ip addr add 2001:db8::11/64 dev eth0 nodad
on b sh -c 'echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6'

init_cluster m 192.0.2.110
join_cluster worker a --advertise 192.0.2.111
join_cluster worker b
pack_probe
bulkhead service create --name api --constraint node.name==worker-a --publish 80:80 --publish 80:80/udp probe:1 serve --dual-stack >/dev/null

get() { curl -sS --max-time 5 "http://$1"; }
address_of() { bulkhead node ls --filter "name=$1" --format '{{.Address}}'; }
eventually "an IPv4 client keeps its address" prints 198.51.100.1 get 198.51.100.11/caller
eventually "an IPv6 client keeps its address" prints 2001:db8::1 get '[2001:db8::11]/caller'
eventually "the host without IPv6 forwards to the worker behind NAT" prints 192.0.2.1 get 192.0.2.12/caller
exec 3<>/dev/udp/2001:db8::11/80
echo_udp() { printf ping >&3 && timeout 2 head -c 4 <&3; }
eventually "UDP works over IPv6" prints ping echo_udp

# The worker remembers the address from its join, and the flag overrides it.
stop a worker
start_worker a --advertise 192.0.2.12
is_rejected() { bulkhead cluster status | grep 'advertised address 192.0.2.12 belongs to another node'; }
eventually "the address of another worker is rejected" is_rejected
stop a worker
start_worker a
eventually "the worker is listed at its public address again" prints 192.0.2.111 address_of worker-a
