#!/bin/sh
# Creates the devices that link.rs describes.
set -eu
tap=$1 gate=$2 port=$3 port_mac=$4 bridge=$5

# A program of one classic BPF instruction.
RETURN=6 TC_ACT_SHOT=2
drop_all="1,$RETURN 0 0 $TC_ACT_SHOT"

# A bridge adopts the lowest MTU of its ports.
mtu=$(cat "/sys/class/net/$bridge/mtu")
# Any user could open a tap device that has no owner.
ip tuntap add dev "$tap" mode tap user 0 vnet_hdr
ip link add "$gate" mtu "$mtu" type veth peer name "$port" mtu "$mtu" address "$port_mac"
# A redirected frame skips the nftables hook of its first device, so it enters the gate through another one.
relay=bhr${gate#bhg}
ip link add "$relay" link "$gate" type macvlan mode private
tc -batch - <<END
qdisc add dev $tap clsact
qdisc add dev $gate clsact
filter add dev $tap ingress protocol all u32 match u32 0 0 action mirred egress redirect dev $relay
filter add dev $gate ingress protocol all u32 match u32 0 0 action mirred egress redirect dev $tap
filter add dev $gate egress protocol all pref 2 bpf direct-action bytecode "$drop_all"
END
ip link set "$port" master "$bridge" up
ip link set "$gate" up
ip link set "$relay" up
ip link set "$tap" mtu "$mtu" up
