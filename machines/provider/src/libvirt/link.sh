#!/bin/sh
# Creates the devices that link.rs describes.
set -eu
tap=$1 gate=$2 port=$3 port_mac=$4 bridge=$5 mark=$6

# Classic BPF, because not every kernel has tc's matches for marks, or its action `drop`.
# An instruction is an opcode, the jumps if true and if false, and an operand.
LOAD_WORD=32 JUMP_IF_EQUAL=21 RETURN=6 SKF_AD_MARK=4294963220 TC_ACT_OK=0 TC_ACT_SHOT=2
drop_unmarked="4,$LOAD_WORD 0 0 $SKF_AD_MARK,$JUMP_IF_EQUAL 0 1 $mark,$RETURN 0 0 $TC_ACT_OK,$RETURN 0 0 $TC_ACT_SHOT"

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
filter add dev $gate egress protocol all bpf direct-action bytecode "$drop_unmarked"
END
ip link set "$port" master "$bridge" up
ip link set "$gate" up
ip link set "$relay" up
ip link set "$tap" mtu "$mtu" up
