#!/usr/bin/env bash
# Renewals and route changes fail no request, close no connection and replace no task. An overdue renewal is reported.
readonly LIFETIME_SECONDS=60
# shellcheck source=tests/ingress/lib.sh
. "$(dirname "$0")/lib.sh"
start_servers
use_authority
point_dns $SHOP server-3
REPLICAS=1 deploy shop '== server-1'
await_site $SHOP "${SERVERS[@]}"
tasks=$(running shop_web id)

step "loading the site in Chromium"
mkdir -p "$work/home/.pki/nssdb"
certutil -d "sql:$work/home/.pki/nssdb" -A -n pebble -t C,, -i "$work/root.crt"
HOME=$work/home $PYTHON "$tools/browser.py" https://$SHOP/ >"$work/browser.log" 2>&1 &
browser=$!
eventually "the page has opened its WebSocket" mentions '^connected' cat "$work/browser.log"
start_load 20 "${SERVERS[@]}"
serial=$(serial_number server-1 $SHOP)

step "changing routes"
for number in 1 2 3; do
    # Nothing listens on port 1, which needs this failure action, and a command that does not wait.
    quietly bulkhead service update shop_web --detach --update-failure-action continue \
        --ingress-add "$SHOP/old:1" --ingress-add "shop-$number.internal:8080"
    eventually "the path has its own route" prints 502 status_code "server-$number" $SHOP/old/page
    expect 200 status_code "server-$number" $SHOP/older
    eventually "the new name works" prints 200 status_code "server-$number" "shop-$number.internal/" --insecure
    quietly bulkhead service update shop_web --ingress-rm "$SHOP/old" --ingress-rm "shop-$number.internal"
    eventually "the route is gone" prints 200 status_code "server-$number" $SHOP/old/page
done

step "waiting for a renewal"
eventually "the certificate was renewed" has_other_certificate server-1 $SHOP "$serial"

step "taking the authority down until the next renewal is overdue"
block input 443
serial=$(serial_number server-1 $SHOP) certificates=$(certificates_issued)
eventually "the renewal is overdue" has_condition SiteRenewalOverdue $SHOP
unblock
quietly bulkhead ingress retry $SHOP
eventually "the certificate was renewed" has_other_certificate server-1 $SHOP "$serial"
eventually "the condition has ended" lacks_condition SiteRenewalOverdue $SHOP
expect $((certificates + 1)) certificates_issued

stop_load_without_failures
expect 0 count_reconnections
expect "$tasks" running shop_web id
kill $browser
wait $browser || fail "Chromium: $(cat "$work/browser.log")"
step "  $(tail -n 1 "$work/browser.log")"
