#!/usr/bin/env bash
# Independent clients use the site through server-1, which ends TLS, and through server-2, which forwards their connections.
readonly EXTRA_PACKAGES=(python3-grpcio)
# shellcheck source=tests/ingress/lib.sh
. "$(dirname "$0")/lib.sh"
start_servers
use_authority
export REPLICAS=1
for stack in shop rpc sick; do point_dns $stack.example.com server-2; done
HEALTH_PORT=1 deploy sick '== server-1' --detach
PROGRAM=rpc PROTOCOL=h2c deploy rpc '== server-1'
deploy shop '== server-1'
await_site $SHOP "${SERVERS[@]}"

step "requesting a site without a healthy replica"
for server in "${SERVERS[@]}"; do
    eventually "$server has the site" certificate "$server" sick.example.com
    expect 503 status_code "$server" sick.example.com/
done
quietly bulkhead stack rm -y sick

# The upload is far larger than the buffers of a connection.
head -c 128M /dev/urandom >"$work/upload"
digest=$(openssl sha256 -r "$work/upload" | cut -c 1-64)

# Each event must arrive before the next one is published: check_events SERVER CURL_FLAG
check_events() {
    local events event line
    exec {events}< <(request "$1" $SHOP/events "$2" --no-buffer && echo complete)
    for event in one two; do
        expect ok request "$1" $SHOP/publish -d $event
        read -r -u "$events" line && read -r -u "$events" && [ "$line" = "data: $event" ] || fail "the event '$event' has not arrived"
    done
    expect ok request "$1" $SHOP/publish -d ''
    expect complete cat <&"$events"
    exec {events}<&-
}

for server in server-1 server-2; do
    address=$(addresses $server)
    step "$server: server names, the redirect and gRPC"
    mentions 'SSL alert number' openssl s_client -connect "$address:443" -servername unknown.example.com </dev/null
    mentions 'SSL alert number' openssl s_client -connect "$address:443" -noservername </dev/null
    expect "308 https://$SHOP/a?b" curl -sS -o /dev/null -w '%{http_code} %{redirect_url}' --connect-to "::$address:" "http://$SHOP/a?b"
    eventually "$server has the site" certificate $server rpc.example.com
    $PYTHON "$tools/call_rpc.py" "$work/root.crt" rpc.example.com "$address"

    for version in 1.1 2; do
        step "$server, HTTP/$version: headers, server-sent events and uploads"
        expect $version request $server $SHOP/ --http$version -o /dev/null -w '%{http_version}'
        expect 'GET /a//b%2Fc?d HTTP/1.1' seen request $server "$SHOP/a//b%2Fc?d" --http$version
        expect $OUTSIDE seen client $server $SHOP/info --http$version -H 'X-Forwarded-For: 192.0.2.99'
        expect https seen scheme $server $SHOP/info --http$version
        expect 421 status_code $server $SHOP/ --http$version -H 'Host: rpc.example.com'
        check_events $server --http$version
        # The first upload has a length, and the second is chunked.
        [ $server = server-1 ] && source=$work/upload || source=-
        expect "$digest" request $server $SHOP/digest --http$version --max-time 300 -X POST -T "$source" <"$work/upload"
    done
done

step "running testssl.sh"
# It cannot decide these two checks: it sends no server name for the first, and does not wait for the ticket in the second.
handshake() { printf 'GET / HTTP/1.0\r\nHost: %s\r\n\r\n' $SHOP | timeout 20 openssl s_client -ign_eof -connect $SHOP:443 "$@"; }
mentions 'Secure Renegotiation IS supported' handshake -tls1_2
mentions '^New, TLSv1.3' handshake -sess_out "$work/session"
mentions '^Reused, TLSv1.3' handshake -sess_in "$work/session"
# An exit code below 50 counts the checks that were inconclusive.
testssl --quiet --color 0 --warnings off --nodns min --add-ca "$work/root.crt" --jsonfile "$work/testssl.json" \
    --protocols --standard --pfs --server-defaults --server-preference --headers --vulnerable $SHOP >"$work/testssl.log" 2>&1 ||
    [ $? -lt 50 ] || fail "testssl.sh: $(cat "$work/testssl.log")"
findings() { jq -r ".[] | select($1) | \"\(.severity) \(.id): \(.finding)\"" "$work/testssl.json"; }
findings '.severity == "LOW" or .severity == "WARN"'
# These show that the scan has reached the site, and has run to its last check.
mentions '^OK' findings '.id == "cert_chain_of_trust"'
mentions '^OK' findings '.id == "RC4"'
expect '' findings '.severity | IN("OK", "INFO", "LOW", "WARN") | not'
expect 3 orders_created
