#!/usr/bin/env bash
# Checks one monitoring feature of the cluster that `bulkhead` connects to. The tests of the Compose cluster and of the packages share it.
# Usage: check.sh stats SERVICE
#        check.sh exporter SERVICE ADDRESS BEARER-TOKEN-FILE
#        check.sh metrics_addresses SERVICE MANAGER-ADDRESS WORKER-ADDRESS
#        check.sh support_bundle
#        check.sh dashboard SERVICE
# SERVICE has a memory limit of 256 MiB and has served a request on a published port. Some running task uses a named volume.
# The script needs only Bash, curl and basic tools, so that it also runs in a guest.
set -euo pipefail

# Every wait gives up after this many seconds. The limit only ends a test that hangs.
readonly TIMEOUT=120 MEMORY_LIMIT=$((256 << 20))
work=$(mktemp -d)
dashboard=
trap '[ -z "$dashboard" ] || kill "$dashboard"; rm -rf "$work"' EXIT

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# Repeats a command until it succeeds. A command that calls `fail` is repeated too: eventually COMMAND...
eventually() {
    local deadline=$((SECONDS + TIMEOUT))
    until ("$@") 2>"$work/error"; do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting for $1: $(cat "$work/error")"
        sleep 2
    done
}

# Checks that each extended regular expression matches a line of a file: expect FILE PATTERN...
expect() {
    local pattern
    for pattern in "${@:2}"; do grep -Eq -- "$pattern" "$1" || fail "${1#"$work"/} does not match: $pattern"; done
}

# Downloads a URL to a file: fetch FILE URL [CURL-OPTION...]
fetch() { curl -fsS --noproxy '*' --max-time 30 -o "$@" || fail "the request for ${1#"$work"/} failed"; }

# Checks the HTTP status of a request without credentials: expect_status STATUS URL [CURL-OPTION...]
expect_status() {
    local status
    status=$(curl -sS --noproxy '*' --max-time 30 -o /dev/null -w '%{http_code}' "${@:2}")
    [ "$status" = "$1" ] || fail "the status is $status, not $1"
}

# Prints the names of the nodes that have a role: nodes manager|worker
nodes() { bulkhead node ls --format '{{.Name}} {{.Roles}}' | sed -n "s/ .*$1.*//p" | grep . || fail "the cluster has no $1"; }

expect_manager_metrics() {
    expect "$1" '^bulkhead_manager_has_quorum 1' '^bulkhead_raft_applied_index [1-9]' '^process_resident_memory_bytes [1-9]' \
        '^bulkhead_manager_disk_capacity_bytes [1-9]' "^bulkhead_service_replicas_running\{service=\"$service\"\} [1-9]"
}

expect_worker_metrics() {
    expect "$1" '^bulkhead_worker_session_connected 1' '^bulkhead_node_memory_used_bytes [1-9]' '^process_resident_memory_bytes [1-9]' \
        "^bulkhead_task_memory_bytes\{service=\"$service\".*\} [1-9]" "^bulkhead_task_cpu_seconds_total\{service=\"$service\".*\} [0.]*[1-9]" \
        '^bulkhead_worker_proxy_up 1' '^bulkhead_proxy_process_resident_memory_bytes [1-9]'
}

# Checks the metrics that only some of the workers report.
expect_traffic_and_volume_metrics() {
    cat "$@" >"$work/workers"
    expect "$work/workers" "^bulkhead_proxy_connections_total\{.*destination=\"$service\"\} [1-9]" '^bulkhead_volume_used_bytes\{'
}

stats_show_every_task() {
    local task
    bulkhead stats "$service" --format jsonl >"$work/stats" || fail "stats failed"
    for task in "$@"; do
        grep -F "$task" "$work/stats" >"$work/task" || fail "stats omits the task $task"
        expect "$work/task" '"memory_bytes":[1-9]' '"pids":[1-9]' "\"limit_memory_bytes\":${MEMORY_LIMIT}[,}]"
    done
}

check_stats() {
    local service=$1 tasks workers name
    tasks=$(bulkhead service ps "$service" --filter state=running -q | grep .)
    # shellcheck disable=SC2086 # one argument per task
    eventually stats_show_every_task $tasks
    bulkhead stats "$service"
    bulkhead stats --nodes --format jsonl >"$work/hosts"
    workers=$(nodes worker)
    for name in $workers; do
        grep -F "\"$name\"" "$work/hosts" >"$work/host" || fail "stats omits the node $name"
        expect "$work/host" '"memory_bytes":[1-9]' '"disk_used_bytes":[1-9]'
    done
    echo "ok: stats shows the usage of every task and worker"
}

# Scrapes the daemons of a role through the exporter: scrape_daemons ROLE NAMES
scrape_daemons() {
    local name
    for name in $2; do
        expect "$work/targets" "\"/metrics/$1/$name\""
        fetch "$work/$1-$name" "$url/metrics/$1/$name" -H "@$work/authorization" "${tls[@]}"
        "expect_$1_metrics" "$work/$1-$name"
    done
}

scrape_exporter() {
    fetch "$work/targets" "$url/targets" -H "@$work/authorization" "${tls[@]}"
    scrape_daemons manager "$managers"
    scrape_daemons worker "$workers"
    expect_traffic_and_volume_metrics "$work"/worker-*
}

check_exporter() {
    local service=$1 url=https://bulkhead-exporter managers workers
    local tls=(--cacert "$3.crt" --connect-to "::$2")
    managers=$(nodes manager)
    workers=$(nodes worker)
    eventually test -s "$3"
    [ -s "$3.crt" ] || bulkhead metrics config --bearer-token-file "$3" >/dev/null
    printf 'Authorization: Bearer %s\n' "$(cat "$3")" >"$work/authorization"
    eventually scrape_exporter
    expect_status 401 "$url/targets" "${tls[@]}"
    echo "ok: the exporter serves the metrics of every manager, worker and proxy, and only with TLS and the bearer token"
}

scrape_addresses() {
    fetch "$work/manager" "http://$1/metrics"
    expect_manager_metrics "$work/manager"
    fetch "$work/worker" "http://$2/metrics"
    expect_worker_metrics "$work/worker"
    expect_traffic_and_volume_metrics "$work/worker"
}

check_metrics_addresses() {
    local service=$1
    eventually scrape_addresses "$2" "$3"
    echo "ok: the manager and the worker serve their metrics on --metrics-address"
}

# Checks that a daemon's section of a log in the bundle has a log line: expect_log DIRECTORY DAEMON
expect_log() {
    awk -v title="==> $2 <==" '/^==> / { selected = $0 == title } selected' "$work/$1/daemons.log" | grep ' INFO ' >/dev/null ||
        fail "$1/daemons.log has no log of the $2"
}

check_support_bundle() {
    local managers workers name
    managers=$(nodes manager)
    workers=$(nodes worker)
    bulkhead debug bundle -o "$work/bundle.tar.gz" >/dev/null
    tar -xzf "$work/bundle.tar.gz" --strip-components 1 -C "$work"
    cmp -s /dev/null "$work/missing.txt" || fail "the bundle is incomplete: $(cat "$work/missing.txt")"
    expect "$work/events.jsonl" .
    for name in $managers; do
        expect "$work/managers/$name/status.json" .
        expect "$work/managers/$name/metrics.txt" '^bulkhead_raft_term '
        expect_log "managers/$name" manager
    done
    for name in $workers; do
        expect "$work/objects/nodes.jsonl" "\"$name\""
        expect "$work/workers/$name/metrics.txt" '^bulkhead_worker_session_connected 1'
        expect_log "workers/$name" worker
        # A proxy logs nothing while all is well.
        expect "$work/workers/$name/daemons.log" '^==> proxy <==$'
    done
    echo "ok: the support bundle is complete, and has the log of every manager and worker"
}

# Checks that a page of the dashboard matches patterns: expect_page PATH PATTERN...
expect_page() {
    fetch "$work/page" "$base/$1" --cookie "$work/cookies"
    expect "$work/page" "${@:2}"
}

check_dashboard() {
    local service=$1 link base
    bulkhead ui --no-open --quiet </dev/null >"$work/link" &
    dashboard=$!
    eventually expect "$work/link" '/login\?token='
    link=$(cat "$work/link")
    base=${link%/login\?*}
    expect_status 403 "$base/"
    fetch "$work/page" "$link" --cookie-jar "$work/cookies"
    eventually expect_page "" 'The cluster is healthy\.' 'all ready' 'Memory: now [1-9]'
    eventually expect_page "services/$service" "<title>$service" '[1-9][0-9]* of [1-9][0-9]* running' 'Memory: now [1-9]'
    echo "ok: after a login, the dashboard shows a healthy cluster, and the service with its usage"
}

declare -F "check_${1:-}" >/dev/null || { sed -n '3,8s/^# //p' "$0" >&2 && exit 2; }
"check_$1" "${@:2}"
