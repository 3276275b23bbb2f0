#!/usr/bin/env bash
# Deploys examples/prometheus with the commands of docs/how-to/monitor-a-cluster.md. A task cannot connect to the loopback
# addresses of the default driver, so each node has its own network namespace.
# shellcheck source=tests/isolated.sh
. "$(dirname "$0")/../isolated.sh"

# Loads the Prometheus on the PATH and its libraries as the image prometheus:1, which runs as `nobody` like the official one.
load_prometheus() {
    local image=$work/image
    install -D "$(command -v prometheus)" "$image/root/usr/bin/prometheus"
    # shellcheck disable=SC2046 # one argument per library
    cp --parents --dereference -t "$image/root" $(ldd "$image/root/usr/bin/prometheus" | grep -o '/[^ ]*')
    install -d -o 65534 -g 65534 "$image/root/prometheus"
    tar -C "$image/root" --numeric-owner -cf "$image/layer.tar" .
    jq -n --arg architecture "$(dpkg --print-architecture)" --arg layer "sha256:$(sha256sum <"$image/layer.tar" | cut -c 1-64)" \
        '{$architecture, os: "linux", config: {User: "65534", Entrypoint: ["/usr/bin/prometheus"]},
          rootfs: {type: "layers", diff_ids: [$layer]}}' >"$image/config.json"
    echo '[{"Config": "config.json", "RepoTags": ["prometheus:1"], "Layers": ["layer.tar"]}]' >"$image/manifest.json"
    tar -C "$image" -cf "$image.tar" manifest.json config.json layer.tar
    bulkhead image load "$image.tar" >/dev/null
}
on_worker() { ip netns exec "$(network_name)-worker-1" "$@"; }
api() { on_worker curl -fsS "http://127.0.0.1:9090/api/v1/$1" | jq -er "$2"; }
scraped_since() { api "query?query=timestamp(up)>$1+and+up==1" '[.data.result[].metric.instance] | sort | join(" ")'; }

bulkhead dev up --driver netns --subnet 10.87.0 --managers 1 --workers 1 >/dev/null
load_prometheus
# Without its symbols, a debug build is much smaller.
strip -o "$work/bulkhead" "$BULKHEAD_BIN/bulkhead"

bulkhead image pack "$work/bulkhead" -t bulkhead:1 >/dev/null
bulkhead grant create host-port 7443 --service monitoring_exporter >/dev/null
LOGIN_TOKEN=$(bulkhead user create prometheus --role metrics)
bulkhead metrics config --bearer-token-file "$work/metrics.token" >/dev/null
BEARER_TOKEN=$(cat "$work/metrics.token")
CERTIFICATE=$(cat "$work/metrics.token.crt")
RUNBOOKS=$(bulkhead metrics runbooks)
export LOGIN_TOKEN BEARER_TOKEN CERTIFICATE RUNBOOKS MANAGER_NETWORK=10.87.0.0/24 PROMETHEUS_IMAGE=prometheus:1
bulkhead stack deploy -c "$(dirname "$0")/../../examples/prometheus/docker-compose.yml" monitoring

eventually "Prometheus scrapes both nodes" prints "manager/manager-1 worker/worker-1" scraped_since 0
eventually "Prometheus evaluates the rules" prints ok api rules '[.data.groups[].rules[].health] | unique | join(" ")'
on_worker curl -fsS http://127.0.0.1:9090/user/runbooks.html | grep 'id="bulkheadquorumlost"' || fail "Prometheus does not serve the runbooks"

# The login token is used up, so the new task needs the credential in the volume.
bulkhead service restart monitoring_exporter
eventually "scraping continues" prints "manager/manager-1 worker/worker-1" scraped_since "$(date +%s)"
