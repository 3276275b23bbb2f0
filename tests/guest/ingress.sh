#!/usr/bin/env bash
# Serves an HTTPS site on a packaged server, also while the worker's unit restarts.
# The phase `ingress` of hosts.sh runs it in a guest. It needs curl and a static /bin/busybox.
# shellcheck source=tests/guest/checks.sh
. "$(dirname "$0")/checks.sh"

request() { curl -fsS --noproxy '*' --max-time 120 --cacert ca.pem --connect-to ::127.0.0.1: "$@"; }

# deploy VERSION
deploy() {
    echo "$1" >site/index.html
    bulkhead stack deploy --wait-timeout 10m shop
}

mkdir site
cat >compose.yaml <<END
services:
  web:
    image: busybox:1
    command: [httpd, -f, -p, "8000", -h, /site]
    stop_grace_period: 1s
    volumes: ["./site:/site:ro"]
    x-ingress: ["shop.internal:8000"]
END
bulkhead image pack /bin/busybox -t busybox:1
deploy one
bulkhead ingress ca >ca.pem
expect "the site responds when its deployment ends" one request https://shop.internal/
expect "port 80 redirects to the site" one request --location http://shop.internal/

until [ -e restarted ]; do
    request https://shop.internal/ || true
    sleep 0.2
done >responses 2>&1 &
systemctl stop bulkhead-worker
request https://shop.internal/ >waiting 2>&1 &
systemctl start bulkhead-worker
# Only the new worker can confirm the route, and it must reach a manager first.
timeout 600 sh -c 'until bulkhead service update --ingress-add blog.internal:8000 shop_web; do sleep 1; done'
touch restarted
wait
expect "no request fails while the worker's unit restarts" one sort -u responses waiting
expect "the restarted worker serves a new site" one request https://blog.internal/

deploy two
expect "an update reaches the site" two request https://shop.internal/
