#!/usr/bin/env bash
# Causes a real fault for each alert that alerts.sh does not cover, and checks which object the alert names. Most rules wait for
# 10 minutes, so the faults last together. The only change to the rules is that BulkheadDiskFilling does not wait for an hour.
# shellcheck source=tests/monitoring/lib.sh
. "$(dirname "$0")/lib.sh"
sed 's/for: 1h/for: 5m/' "$rules" >"$work/alerts.yml"
rules=$work/alerts.yml
subnet=10.87.0
POLL_SECONDS=3

# Each alert with its labels.
declare -A expected=(
    [BulkheadApiErrors]='node="manager-3"'
    [BulkheadCondition]='code="ServiceCrashLooping", name="crashing"'
    [BulkheadDiskFilling]='node="worker-1"'
    [BulkheadFrequentElections]=''
    [BulkheadManagerHasNoLeader]='node="manager-3"'
    [BulkheadOutOfMemory]='node="worker-1", service="hog"'
    [BulkheadProxyDown]='node="worker-2"'
    [BulkheadRequestsDenied]='caller="user"'
    [BulkheadRouteErrors]='node="worker-1", service="web"'
    [BulkheadScrapeFailing]='node="worker-3"'
    [BulkheadServiceErrors]='node="worker-1", destination="api"'
    [BulkheadSlowFsync]='node="manager-2"'
    [BulkheadTrafficDenied]='source="web", destination="api"'
)
diff <(sed -n 's/.*- alert: //p' "$rules" | sort) <(printf '%s\n' "${!expected[@]}" Bulkhead{DiskAlmostFull,QuorumLost,Unreachable} | sort) ||
    fail "each alert needs a fault"

# Prints the process id of a daemon: pid_of NODE manager|launcher|proxy
pid_of() { bulkhead dev status --filter "name=$1" --format json | jq -e ".[].processes[] | select(.name == \"bulkhead-$2\").pid"; }
leader() { bulkhead cluster status --format json | jq -er '.leader | select(length > 0)'; }
has_other_leader() { local name && name=$(leader) && [ "$name" != "$1" ]; }
# Repeats a command in the background until the script ends.
repeat() { while sleep 4; do "$@" || true; done >/dev/null 2>&1 & }
create() { quietly bulkhead service create --constraint node.labels.tasks==yes --name "$@"; }
request() { curl -fsSk --max-time 10 --connect-to "::$subnet.4:" "${@/#/https://web.internal}"; }
hang_proxy() { kill -STOP "$(pid_of worker-2 proxy)"; }
change_state() { bulkhead node update --label-add "time=$SECONDS" worker-1; }

step "starting a cluster, the exporter and Prometheus"
quietly bulkhead dev up --driver netns --subnet $subnet --managers 3 --workers 3
start_monitoring
quietly bulkhead image pack "$(command -v bulkhead-probe)" -t probe:1 --entrypoint /bin/bulkhead-probe
quietly bulkhead node update --label-add tasks=yes worker-1
create api --allow-from web probe:1 serve
create web --upstream api --ingress web.internal:80 probe:1 serve
echo '[{"permission": {"method": "GET", "resource": "/(health|append)", "port": 80}, "allow": ["web"]}]' >"$work/policy.json"
quietly bulkhead policy set api "$work/policy.json"
eventually "the site responds" request /relay/api:80/health
expect_scrapes 6
value 'absent(ALERTS{alertstate="firing"})' >/dev/null || fail "alerts fire for a healthy cluster: $(firing)"

step "sending requests that fail or are denied"
# The first request fails because the service has no volume. The rules for denials need more than one in 10 s.
repeat request /relay/api:80/{append,forbidden,forbidden,forbidden}
quietly env "XDG_CONFIG_HOME=$work/viewer" bulkhead login "$(bulkhead user create vera --role viewer)"
for _ in 1 2 3; do repeat env "XDG_CONFIG_HOME=$work/viewer" bulkhead user create intruder --role admin; done

step "pausing five leaders"
for _ in {1..5}; do
    name=$(leader)
    pid=$(pid_of "$name" manager)
    kill -STOP "$pid"
    eventually "another manager leads" has_other_leader "$name"
    kill -CONT "$pid"
    sleep 2
done

step "cutting off manager-3, and slowing the disk of manager-2"
for peer in 1 2; do ip -n "$(network_name)-manager-3" route add blackhole "$subnet.$peer"; done
eventually "another manager leads" has_other_leader manager-3
repeat bulkhead --socket "$(find "$BULKHEAD_DEV_DIR/manager-3" -name manager.sock)" service ls
strace -qq -f -o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_exit=300ms -p "$(pid_of manager-2 manager)" &
repeat change_state

step "breaking two services, the proxy of worker-2 and the launcher of worker-3, and filling the disk"
eventually "worker-1 has been scraped for 90 s" value 'sum_over_time(up{node="worker-1"}[90s]) >= 6'
create hog --detach --restart-condition none --limit-memory 16m probe:1 hog-memory
create crashing --detach probe:1 exit 1
repeat hang_proxy
kill -STOP "$(pid_of worker-3 launcher)"
leave_available 25

for alert in "${!expected[@]}"; do
    WAIT_TIMEOUT=900 eventually "$alert fires" value "last_over_time(ALERTS{alertname=\"$alert\", alertstate=\"firing\", ${expected[$alert]}}[1h])"
    step "$alert has fired"
done
step "firing: $(firing)"

step "killing the exporter"
kill "$exporter_pid"
eventually "its alert fires" fires BulkheadUnreachable
