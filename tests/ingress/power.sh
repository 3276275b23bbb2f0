#!/usr/bin/env bash
# Each server loses power in turn, and with it one of the site's two replicas. One of them is the leader at that time.
# shellcheck source=tests/ingress/lib.sh
. "$(dirname "$0")/lib.sh"
readonly MAX_OUTAGE_SECONDS=5
# A request that takes longer counts as failed.
readonly REQUEST_TIMEOUT_SECONDS=1
start_servers
use_authority
point_dns $SHOP "${SERVERS[@]}"
for name in webhook heartbeat; do echo https://$OUTSIDE/record/$name >"$work/$name.url"; done
quietly bulkhead cluster update --webhook-file "$work/webhook.url" --heartbeat-file "$work/heartbeat.url" --webhook-ca "$work/authority-ca.crt"
# The command has sent a test request.
rm "$work/heartbeat"

# Succeeds if the webhook was told that a condition of a server has begun or ended: has_heard begin|end SERVER
has_heard() { jq -es --arg server "$2" "any(.[].events[]; .event == \"$1\" and .code == \"NodeDown\" and .name == \$server)" "$work/webhook"; }
count_replicas_except() { running shop_web node | tr ' ' '\n' | grep -cvx "$1"; }

for victim in "${SERVERS[@]}"; do
    mapfile -t survivors < <(servers_except "$victim")
    # One survivor forwards connections to the victim, and the other one requests.
    REPLICAS=0 deploy shop "!= ${survivors[0]}"
    deploy shop "!= ${survivors[0]}"
    expect 1 count_replicas_except "$victim"
    await_site $SHOP "${SERVERS[@]}"
    start_load $REQUEST_TIMEOUT_SECONDS "${survivors[@]}"
    step "powering off $victim; the leader is $(leader)"
    cut_at=$EPOCHREALTIME
    power_off "$victim"
    eventually "the replica was replaced" prints 2 count_replicas_except "$victim"
    stop_load_after_outage "$cut_at" $MAX_OUTAGE_SECONDS
    eventually "the webhook has heard of the failure" has_heard begin "$victim"
    power_on "$victim"
    await_servers
done
for server in "${SERVERS[@]}"; do eventually "the webhook has heard that $server is back" has_heard end "$server"; done
eventually "a heartbeat has arrived" test -s "$work/heartbeat"

step "losing the quorum"
await_site $SHOP "${SERVERS[@]}"
start_load 20 "${SERVERS[@]}"
for server in server-1 server-2; do kill -KILL "$(pgrep --ns "${host_init[$server]}" --nslist pid -f '^bulkhead-manager')"; done
fails_with 'leader\|quorum' bulkhead service scale shop_web=3
# The outage must outlast the workers' sessions, and the time after which a node is down.
sleep 15
stop_load_without_failures
expect 1 orders_created
expect 1 certificates_issued
