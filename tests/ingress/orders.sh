#!/usr/bin/env bash
# Each name gets one certificate, despite wrong DNS records, a blocked port, and a leader that loses power during the order.
# shellcheck source=tests/ingress/lib.sh
. "$(dirname "$0")/lib.sh"
last_failure() { bulkhead ingress inspect blog.example.com --format json | jq -r '.[] | "\(.addresses[]): \(.error)"'; }
start_servers

step "deploying without an authority"
STACK=shop CONSTRAINT='== server-1' fails_with BH-E0066 bulkhead stack deploy -c "$ingress/stack.yml" shop
mentions 'cluster update --acme' cat "$work/command.log"
use_authority

step "validating through a server without a replica"
point_dns $SHOP server-3
deploy shop '!= server-3'
await_site $SHOP "${SERVERS[@]}"
expect 1 orders_created
expect 1 certificates_issued

step "deploying a name without a DNS record"
export REPLICAS=1
deploy blog '== server-1'
eventually "the missing record is reported" has_condition SiteNameUnresolved blog.example.com
expect 1 orders_created

step "pointing it at another machine"
point_dns blog.example.com $OUTSIDE
$PYTHON -m http.server --bind $OUTSIDE --directory "$ingress/app" 80 >/dev/null 2>&1 &
eventually "that machine responds" curl -fsS http://$OUTSIDE/
quietly bulkhead ingress retry blog.example.com
eventually "the authority's error is reported" mentions 'returned 404' bulkhead status
mentions "^$OUTSIDE: .*returned 404" last_failure

step "correcting the record, and blocking port 80"
block output 80
point_dns blog.example.com server-2
quietly bulkhead ingress retry blog.example.com
eventually "the authority's error is reported" mentions 'connection refused' bulkhead status
mentions "^$(addresses server-2): .*connection refused" last_failure
expect true has_condition SiteValidationFailed blog.example.com

step "opening the port"
unblock
quietly bulkhead ingress retry blog.example.com
await_site blog.example.com "${SERVERS[@]}"
expect 2 certificates_issued

# Deploys a site, and cuts the leader's power after Pebble has processed one of its requests: interrupt_order STACK PATH
interrupt_order() {
    local victim survivors orders certificates
    victim=$(leader) orders=$(orders_created) certificates=$(certificates_issued)
    mapfile -t survivors < <(servers_except "$victim")
    step "powering off the leader, $victim, while it waits for the response to $2"
    point_dns "$1.example.com" "${survivors[0]}"
    printf %s "$2" >"$work/hold"
    deploy "$1" "== ${survivors[1]}" --detach
    eventually "the leader has sent the request" rm "$work/held"
    power_off "$victim"
    await_site "$1.example.com" "${survivors[@]}"
    power_on "$victim"
    await_servers
    await_site "$1.example.com" "$victim"
    expect $((orders + 1)) orders_created
    expect $((certificates + 1)) certificates_issued
}
interrupt_order wiki /chalZ/
interrupt_order docs /finalize-order/

step "removing a stack, and deploying it again"
serial=$(serial_number server-1 $SHOP)
quietly bulkhead stack rm -y shop
deploy shop '== server-3'
await_site $SHOP "${SERVERS[@]}"
expect "$serial" serial_number server-1 $SHOP
expect 4 certificates_issued
expect 1 accounts_created
