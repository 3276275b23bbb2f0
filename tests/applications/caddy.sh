#!/usr/bin/env bash
# Deploys examples/https, in which Caddy rewrites paths and checks a password behind a route.
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/lib.sh"
example=$(realpath "$(dirname "$0")/../../examples/https")

step "deploying the example"
start_cluster
bulkhead image pack "$(command -v bulkhead-probe)" -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve >/dev/null
# The image has the directories of the official image.
mkdir "$(image_files caddy)"/{data,config}
load_image caddy '{"Env": ["PATH=/usr/bin", "XDG_CONFIG_HOME=/config", "XDG_DATA_HOME=/data"]}' caddy
tar -xf "$(cached_layer caddy)" -C "$work" ./usr/bin/caddy
CADDY_IMAGE=caddy:1 PASSWORD_HASH=$("$work/usr/bin/caddy" hash-password --plaintext correct-horse) \
    bulkhead stack deploy -c "$example/docker-compose.yml" https
bulkhead ingress ca >"$work/ca.pem"

# get WORKER PATH [CURL FLAG...]
get() { curl -sS --max-time 60 --noproxy '*' --cacert "$work/ca.pem" --resolve "shop.localhost:443:$1" "https://shop.localhost$2" "${@:3}"; }

for worker in "$BULKHEAD_DEV_SUBNET".{2,3}; do
    step "checking the site on $worker"
    eventually "the shop responds" prints ok get "$worker" /health
    prints 401 get "$worker" /admin/health -u admin:wrong -w '%{http_code}' || fail "a wrong password is accepted"
    prints ok get "$worker" /admin/health -u admin:correct-horse || fail "the password or the rewrite does not work"
    prints "no such name" get "$worker" /call/admin:80/health || fail "the shop can bypass the password"
done
