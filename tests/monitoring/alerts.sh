#!/usr/bin/env bash
# Debian's Prometheus scrapes a local cluster with the printed configuration and the shipped rules, both unmodified. Scraping must
# continue across a root rotation and certificate renewals, and alerts must fire for a full disk, dead nodes and a lost quorum.
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/../applications/lib.sh"
rules=$(realpath "$(dirname "$0")/../../examples/prometheus/alerts.yml")
exporter=$BULKHEAD_DEV_SUBNET.200:9743
prometheus=$BULKHEAD_DEV_SUBNET.200:9090
token=$work/metrics.token

# Prints the value of a PromQL expression that has one result: value EXPRESSION
value() { curl -fsS "http://$prometheus/api/v1/query" --data-urlencode "query=$1" | jq -er '.data.result[0].value[1]'; }
# Prints the firing alerts, each as NAME or NAME/OBJECT. The name of a condition is its code.
firing() {
    curl -fsS "http://$prometheus/api/v1/alerts" |
        jq -r '.data.alerts[] | select(.state == "firing").labels | [.code // .alertname, .node // .name // empty] | join("/")' | sort | xargs
}
fires() { local alerts && alerts=$(firing) && echo "$alerts" && [[ " $alerts " == *" $1 "* ]]; }
# Waits until Prometheus has scraped this many daemons successfully, starting from now: expect_scrapes COUNT
expect_scrapes() { eventually "$1 daemons are scraped" prints "$1" value "count(timestamp(up) > $(date +%s) and up == 1)"; }
fetch() {
    curl -fsS --noproxy '*' --cacert "$token.crt" --connect-to "::$exporter" -H "Authorization: Bearer $(<"$token")" \
        "https://bulkhead-exporter$1"
}

# The cluster's file system is small enough to fill.
disk=$work/disk
mkdir "$disk"
mount -t tmpfs -o size=768m,mode=711 tmpfs "$disk"
BULKHEAD_DEV_DIR=$disk/cluster
remove_disk() {
    local status=$?
    set +e
    [ $status = 0 ] || tail -n 20 "$work"/{exporter,prometheus}.log >&2
    bulkhead dev down >/dev/null 2>&1
    umount --lazy "$disk"
    (exit $status)
    clean_up
}
trap remove_disk EXIT

step "starting a cluster, the exporter and Prometheus"
bulkhead dev up --managers 3 --workers 2 >"$work/up.log" 2>&1 || fail "the cluster did not start: $(cat "$work/up.log")"
bulkhead image pack "$(command -v bulkhead-probe)" -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve >/dev/null
bulkhead service create --name web --replicas 2 --publish 18080:80 web:1 >/dev/null
eventually "the service responds" curl -fsS "http://$BULKHEAD_DEV_SUBNET.4:18080/health"
bulkhead user create prometheus --role metrics >"$work/login.token"
{
    bulkhead metrics config --exporter "$exporter" --bearer-token-file "$token"
    printf 'global: {evaluation_interval: 5s}\nrule_files: ["%s"]\n' "$rules"
} >"$work/prometheus.yml"
XDG_CONFIG_HOME=$work/exporter bulkhead metrics serve --listen "$exporter" --bearer-token-file "$token" \
    --login-token-file "$work/login.token" 2>"$work/exporter.log" &
eventually "the exporter lists the daemons" fetch /targets
promtool check config "$work/prometheus.yml"
mkdir "$work/assets"
bulkhead metrics runbooks >"$work/assets/runbooks.html"
prometheus --config.file "$work/prometheus.yml" --storage.tsdb.path "$work/tsdb" --web.listen-address "$prometheus" \
    --web.external-url "http://$prometheus" --web.user-assets "$work/assets" 2>"$work/prometheus.log" &
expect_scrapes 5
prints 2 value 'max(bulkhead_service_replicas_running{service="web"})' || fail "Prometheus does not see the replicas"

step "checking every daemon's metrics with promtool"
for path in $(fetch /targets | jq -r '.[].labels.__metrics_path__'); do
    fetch "$path" | promtool check metrics || fail "promtool rejects $path"
done

step "rotating the root CA"
bulkhead cluster update --cert-expiry 5m >/dev/null
bulkhead ca rotate >/dev/null
expect_scrapes 5
prints "" firing || fail "an alert fires for a healthy cluster"
latest_expiry=$(($(date +%s) + 300))

step "filling the disk"
read -r size available < <(df --output=size,avail -B1 "$disk" | tail -n 1)
fallocate --length $((available - size * 8 / 100)) "$disk/ballast"
eventually "the alert for a manager's disk fires" fires BulkheadDiskAlmostFull/manager-1
eventually "the alert for a worker's disk fires" fires BulkheadDiskAlmostFull/worker-1
rm "$disk/ballast"
eventually "the alerts are resolved" prints "" firing

step "waiting until every node has renewed its certificate"
eventually "the certificates are renewed" value "min(bulkhead_node_certificate_expiry_timestamp_seconds) > $latest_expiry"
expect_scrapes 5
step "$(value 'sum(count_over_time(up[1h]) - sum_over_time(up[1h]))') of $(value 'sum(count_over_time(up[1h]))') scrapes have failed so far"

step "killing a manager and a worker"
bulkhead cluster update --cert-expiry 1h >/dev/null
bulkhead dev kill manager-1 worker-2 >/dev/null
eventually "their alerts fire" prints "ManagerUnreachable/manager-1 NodeDown/worker-2" firing
for link in $(curl -fsS "http://$prometheus/api/v1/alerts" | jq -r '.data.alerts[].annotations.runbook_url'); do
    curl -fsS "$link" | grep "id=\"${link#*#}\"" || fail "$link is not a runbook"
done
expect_scrapes 3

step "killing a second manager"
bulkhead dev kill manager-2 >/dev/null
eventually "the alert for the quorum fires" fires BulkheadQuorumLost
prints 5 value 'count(up)' || fail "service discovery has lost targets"

step "restarting the nodes"
bulkhead dev start manager-1 manager-2 worker-2 >/dev/null
expect_scrapes 5
crowded='bulkhead_condition{code="ServiceOnOneNode", name="web"}'
eventually "both replicas are reported on one node" value "max(max_over_time(${crowded}[10m]))"
eventually "the replicas spread out by themselves" value "absent($crowded)"
eventually "the alerts are resolved" prints "" firing
