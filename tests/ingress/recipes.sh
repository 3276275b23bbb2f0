#!/usr/bin/env bash
# The three ways to reach a live server in docs/how-to/serve-an-https-site.md survive one power cut, with that page's configurations.
# shellcheck source=tests/ingress/lib.sh
. "$(dirname "$0")/lib.sh"
readonly BALANCER=192.0.2.50 FLOATING=192.0.2.100
readonly MAX_OUTAGE_SECONDS=10
# Prints the code block of the guide that begins with a path: configuration PATH
configuration() { sed -n "\|^# $1\$|,/^\`\`\`/p" "$ingress/../../docs/how-to/serve-an-https-site.md" | sed '$d'; }
floating_address_holders() {
    local server
    for server in "${!host_init[@]}"; do [ -z "$(ip -n "$server" address show to $FLOATING)" ] || echo "$server"; done
}
has_one_holder_except() { [[ $(floating_address_holders) =~ ^server-.$ && ${BASH_REMATCH[0]} != "$1" ]]; }
start_servers
use_authority

step "starting HAProxy and keepalived"
ip netns add balancer
ip link add balancer master lan up type veth peer name eth0 netns balancer
ip -n balancer -batch - <<<"address add $BALANCER/24 dev eth0"$'\nlink set eth0 up'
configuration /etc/haproxy/haproxy.cfg >"$work/haproxy.cfg"
ip netns exec balancer haproxy -db -f "$work/haproxy.cfg" >"$work/hosts/haproxy.log" 2>&1 &
for server in "${SERVERS[@]}"; do
    configuration /etc/keepalived/keepalived.conf | sed "s/192.0.2.11/$(addresses "$server")/" >"$work/$server.conf"
    on_host "$server" keepalived --dont-fork --log-console --no-syslog --vrrp -f "$work/$server.conf" >"$work/hosts/$server-keepalived.log" 2>&1 &
    disown
done
eventually "one server has the floating address" has_one_holder_except none

step "validating a name through each"
point_dns $SHOP $BALANCER
point_dns blog.example.com $FLOATING
REPLICAS=3 deploy shop '!= none'
REPLICAS=1 deploy blog '!= none'
await_site $SHOP $BALANCER $FLOATING
await_site blog.example.com $BALANCER $FLOATING
expect 2 orders_created

step "draining the server with the floating address"
drained=$(floating_address_holders)
quietly bulkhead node drain "$drained"
eventually "the address has moved" has_one_holder_except "$drained"
eventually "HAProxy avoids the server" mentions "$drained is DOWN.*503" cat "$work/hosts/haproxy.log"
quietly bulkhead node activate "$drained"
eventually "HAProxy uses the server again" mentions "$drained is UP" cat "$work/hosts/haproxy.log"

victim=$(floating_address_holders)
step "powering off $victim, which has the floating address and the first DNS record"
# shellcheck disable=SC2046 # two names
point_dns $SHOP "$victim" $(servers_except "$victim")
request_by_name() { curl -fsS --connect-timeout 6 --max-time 20 --cacert "$work/root.crt" -o /dev/null -w "$1" https://$SHOP/; }
expect "$(addresses "$victim")" request_by_name '%{remote_ip}'
start_load 1 $BALANCER $FLOATING
cut_at=$EPOCHREALTIME
power_off "$victim"
request_by_name 'DNS records: %{remote_ip} has responded after %{time_total} s\n'
eventually "HAProxy avoids the server" mentions "$victim is DOWN" cat "$work/hosts/haproxy.log"
eventually "the server is down" mentions "$victim" bulkhead node ls --filter state=down
stop_load_after_outage "$cut_at" $MAX_OUTAGE_SECONDS
failed_requests | jq -rs "group_by(.address)[] | last | \"\(.address): the last failure after \((.time - $cut_at) * 10 | ceil / 10) s\""
