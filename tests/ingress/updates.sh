#!/usr/bin/env bash
# $UPDATES rolling updates fail no request. Each takes the last replica from one server, which then stops ending TLS for the site.
# shellcheck source=tests/ingress/lib.sh
. "$(dirname "$0")/lib.sh"
start_servers
use_authority
point_dns $SHOP "${SERVERS[@]}"
deploy shop '!= server-1'
await_site $SHOP "${SERVERS[@]}"

start_load 20 "${SERVERS[@]}"
orders=(start-first stop-first)
for version in $(seq "${UPDATES:-20}"); do
    order=${orders[version % 2]}
    read -ra holders < <(running shop_web node)
    vacated=${holders[version / 2 % 2]}
    step "update $version: $order, away from $vacated; $(failed_requests | wc -l) requests have failed"
    VERSION=$version ORDER=$order deploy shop "!= $vacated"
    expect "shop$version" seen name "$vacated" $SHOP/info
done
stop_load_without_failures
expect 1 orders_created
