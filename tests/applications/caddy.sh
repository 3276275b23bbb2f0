#!/usr/bin/env bash
# Deploys examples/https. Caddy obtains certificates for both sites from Pebble, the ACME test server of Let's Encrypt.
#
# The test runs in its own network namespace, so that it can publish ports 80 and 443. Pebble runs on the cluster's host, so
# Caddy needs a host port grant to reach it.
if [ -z "${IN_NETWORK_NAMESPACE:-}" ]; then
    # The packages are downloaded first, because the namespace has no route.
    # shellcheck source=tests/applications/lib.sh
    . "$(dirname "$0")/lib.sh"
    cached_layer caddy >/dev/null
    pebble_layer=$(cached_layer pebble)
    tar -xf "$pebble_layer" -C "$work" ./usr/bin/pebble ./usr/bin/pebble-challtestsrv
    PATH=$work/usr/bin:$PATH IN_NETWORK_NAMESPACE=1 unshare --net bash "$0"
    trap - EXIT
    exec rm -rf "$work"
fi
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/lib.sh"
example=$(realpath "$(dirname "$0")/../../examples/https")
host=192.0.2.1 worker_1=$BULKHEAD_DEV_SUBNET.2 worker_2=$BULKHEAD_DEV_SUBNET.3
ip link set lo up
ip address add $host/32 dev lo

step "starting Pebble"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble -addext "subjectAltName=IP:$host" \
    -keyout "$work/pebble.key" -out "$work/pebble.crt" 2>/dev/null
jq -n --arg host $host --arg work "$work" '{pebble: {listenAddress: "\($host):14000", managementListenAddress: "\($host):15000",
    certificate: "\($work)/pebble.crt", privateKey: "\($work)/pebble.key", httpPort: 80, tlsPort: 443}}' >"$work/pebble.json"
# The DNS server resolves every name to worker-1.
pebble-challtestsrv -defaultIPv4 "$worker_1" -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 '' >"$work/dns.log" 2>&1 &
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config "$work/pebble.json" -dnsserver 127.0.0.1:8053 >"$work/pebble.log" 2>&1 &
eventually "Pebble serves its root certificate" curl -fsS --cacert "$work/pebble.crt" -o "$work/root.crt" https://$host:15000/roots/0

step "deploying the example"
start_cluster
bulkhead image pack "$(command -v bulkhead-probe)" -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve >/dev/null
# The image has the command and the directories of the official image, and trusts Pebble's server certificate.
files=$(image_files caddy)
install -D -m 644 "$work/pebble.crt" "$files/etc/ssl/certs/ca-certificates.crt"
mkdir "$files/data" "$files/config"
load_image caddy '{"Cmd": ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"],
    "Env": ["PATH=/usr/bin", "XDG_CONFIG_HOME=/config", "XDG_DATA_HOME=/data"]}' caddy
bulkhead grant create host-port 14000 --stack https >/dev/null
CADDY_IMAGE=caddy:1 ACME_SERVER=$host:14000 ACME_PATH=/dir SHOP_HOST=shop.example.com BLOG_HOST=blog.example.com \
    bulkhead stack deploy -c "$example/docker-compose.yml" https

# Requests a path from a site, and verifies its certificate: get SITE WORKER PATH
get() { curl -fsS --max-time 10 --cacert "$work/root.crt" --resolve "$1:443:$2" "https://$1$3"; }
serial_number() { openssl s_client -connect "$worker_1:443" -servername shop.example.com </dev/null 2>/dev/null | openssl x509 -noout -serial; }

step "checking both sites on both workers"
for site in shop.example.com blog.example.com; do
    for worker in "$worker_1" "$worker_2"; do
        eventually "$site has a certificate on $worker" prints ok get $site "$worker" /health
    done
done
prints https://shop.example.com/ curl -sS -o /dev/null -w '%{redirect_url}' --resolve "shop.example.com:80:$worker_2" http://shop.example.com/ ||
    fail "HTTP is not redirected to HTTPS"
prints "no such name" get shop.example.com "$worker_1" /call/blog:80/health || fail "the shop can reach the blog"

step "checking that the certificate survives a restart"
before=$(serial_number)
bulkhead service update --force https_caddy
eventually "the shop responds again" prints ok get shop.example.com "$worker_1" /health
prints "$before" serial_number || fail "Caddy requested a new certificate"
