#!/usr/bin/env bash
# Prometheus scrapes a local cluster with the printed configuration and the shipped rules, both unmodified. Scraping must
# continue across a root rotation and certificate renewals, and alerts must fire for a full disk, dead nodes and a lost quorum.
# shellcheck source=tests/monitoring/lib.sh
. "$(dirname "$0")/lib.sh"
export BULKHEAD_DEV_SUBNET=127.79.0

step "starting a cluster, the exporter and Prometheus"
bulkhead dev up --managers 3 --workers 2 >"$work/up.log" 2>&1 || fail "the cluster did not start: $(cat "$work/up.log")"
bulkhead image pack "$(command -v bulkhead-probe)" -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve >/dev/null
bulkhead service create --name web --replicas 2 --publish 18080:80 web:1 >/dev/null
eventually "the service responds" curl -fsS "http://$BULKHEAD_DEV_SUBNET.4:18080/health"
start_monitoring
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
leave_available 8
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
