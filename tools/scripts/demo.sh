#!/usr/bin/env bash
# The demo: a local cluster runs a Compose application, contains a backdoor, loses two nodes and rotates its root CA under load.
# BULKHEAD_BIN is the directory of the binaries. KEEP=1 leaves the cluster running. It fails if a step does not do what it claims.
set -euo pipefail

bin=$(cd "${BULKHEAD_BIN:-target/release}" && pwd)
subnet=${DEMO_SUBNET:-127.77.0}
fail() { printf 'demo: %s\n' "$*" >&2; exit 1; }
command -v curl >/dev/null || fail "curl is missing: apt-get install -y curl"

work=$(mktemp -d "${TMPDIR:-/tmp}/bulkhead-demo.XXXXXX")
chmod 711 "$work" # every node's user must be able to traverse it
cd "$work"
export PATH="$bin:$PATH" XDG_CONFIG_HOME="$work/config" BULKHEAD_DEV_DIR="$work/dev"
unset BULKHEAD_CONTEXT BULKHEAD_SOCKET BULKHEAD_CREDENTIAL BULKHEAD_SIGNING_KEY BULKHEAD_DEV_FAST_FAILOVER
site=https://shop.localhost
[ "$(id -u)" = 0 ] || [ "$(cat /proc/sys/net/ipv4/ip_unprivileged_port_start)" -le 443 ] || site=$site:8443

say() { printf '\n== %s\n' "$*"; }
# Runs a command, and hides its progress unless it fails.
quietly() { "$@" 2>"$work/stderr" || { cat "$work/stderr" >&2; fail "failed: $*"; }; }
# Prints a command, and runs it. `run` hides its result, and `show` prints it.
show() { printf '$ %s\n' "${*/#"$bin/"/}"; quietly "$@"; }
run() { printf '$ %s\n' "${*/#"$bin/"/}"; quietly "$@" >/dev/null; }
# Sends a request to the site through a worker, and verifies the certificate: request WORKER_NUMBER PATH [CURL FLAG...]
request() { curl -s --max-time 10 --noproxy '*' --cacert ca.pem --connect-to "::$subnet.$((3 + $1)):" "$site$2" "${@:3}"; }
# Prints a request to the site and its response, which must match a pattern: expect PATH PATTERN COMMENT
expect() {
    local response
    printf '$ curl %-50s # %s\n' "$site$1" "$3"
    response=$(request 1 "$1") || fail "the request failed"
    echo "$response"
    # shellcheck disable=SC2053 # a pattern
    [[ $response == $2 ]] || fail "the response does not match: $2"
}
# Retries a command until it succeeds. Fails after a minute.
await() {
    local end=$((SECONDS + 60))
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$end" ] || fail "timed out waiting for: $*"
        sleep 0.2
    done
}

# Sends requests, without retries, to the two workers that stay up. Each adds its result to the file `requests`.
send_requests() {
    local count=0
    while [ ! -e stop ]; do
        if request $((1 + count++ % 2)) "$load_path" --fail >/dev/null; then echo ok; else echo failed; fi
        sleep 0.02
    done >>requests
}
start_requests() { rm -f stop requests; send_requests & client=$!; await grep -q ok requests; }
# Sets `sent` and `failed`.
stop_requests() {
    : >stop
    wait "$client"
    client=
    sent=$(wc -l <requests) failed=$(grep -c failed requests || true)
}

cleanup() {
    local code=$?
    trap - EXIT
    [ -z "${client:-}" ] || stop_requests
    if [ "${KEEP:-0}" = 1 ] && [ $code = 0 ]; then
        printf '\nThe cluster is still running. To use it:\n'
        printf '  export PATH=%q:$PATH XDG_CONFIG_HOME=%q BULKHEAD_DEV_DIR=%q\n' "$bin" "$XDG_CONFIG_HOME" "$BULKHEAD_DEV_DIR"
        printf '  bulkhead %s\n' 'status' 'stack ps shop' 'service logs shop_web'
        printf '  curl --cacert %q %s/\n' "$work/ca.pem" "$site"
        # In its own session, so that it outlives this script and does not read from the terminal.
        setsid bulkhead ui --no-open </dev/null >"$work/dashboard-link" 2>"$work/dashboard.log" &
        printf 'To stop it and its dashboard: kill %d; bulkhead dev down; rm -r %q\n' $! "$work"
        await grep -q login "$work/dashboard-link"
        printf "This link opens the dashboard. It works once, within 10 minutes; 'bulkhead ui' starts another dashboard.\n"
        cat "$work/dashboard-link"
        exit 0
    fi
    if [ $code != 0 ] && [ -d "$work/dev" ]; then
        for node in $(bulkhead dev status -q); do
            printf '\n-- last lines of %s\n' "$node" >&2
            bulkhead dev logs -n 12 "$node" >&2 || true
        done
    fi
    if [ -d "$work/dev" ] && ! bulkhead --progress none dev down && [ $code = 0 ]; then code=1; fi
    rm -rf "$work"
    [ $code != 0 ] || printf "\nThe cluster has been removed. 'make demo KEEP=1' keeps it, and starts its dashboard.\n"
    exit $code
}
trap cleanup EXIT

say "A cluster forms: every node gets a certificate, and the managers replicate the state with Raft"
run bulkhead dev up --managers 3 --workers 3 --subnet "$subnet"
show bulkhead node ls

say "A Compose application serves HTTPS, and each service receives only its own secret"
cat >docker-compose.yml <<'END'
services:
  web: {image: "app:1", restart: always, deploy: {replicas: 3}, networks: [front], secrets: [motto], x-ingress: ["shop.localhost:80"]}
  api: {image: "app:1", restart: always, deploy: {replicas: 3}, networks: [front, back]}
  db: {image: "app:1", restart: always, networks: [back], secrets: [db-password]}
networks: {front: {}, back: {}}
secrets: {motto: {environment: MOTTO}, db-password: {environment: DB_PASSWORD}}
END
load_path=/relay/api:80/health
has_mesh=true
if bulkhead node inspect worker-1 | grep 'tasks cannot connect to services' >/dev/null; then
    echo "(Traffic between services needs kernel features that this host lacks, so this run has only one service.)"
    sed -i -e '/^  api:/d; /^  db:/d; /^networks:/d' -e 's/networks: \[front\]/network_mode: none/' docker-compose.yml
    load_path=/health
    has_mesh=false
    printf 'correct horse battery staple' | run bulkhead secret create db-password -
fi
show cat docker-compose.yml
run bulkhead image pack "$bin/bulkhead-probe" -t app:1 --entrypoint /bin/bulkhead-probe --entrypoint serve
MOTTO='least privilege' DB_PASSWORD='correct horse battery staple' run bulkhead stack deploy -c docker-compose.yml shop
show bulkhead stack services shop
quietly bulkhead ingress ca >ca.pem
for worker in 1 2; do await request $worker "$load_path" --fail; done
expect /secret/motto 'least privilege' "web reads its secret"
! $has_mesh || expect /call/api:80/health ok "web calls api over mTLS"

say "A backdoor in web would read any secret and call any host, but it gets only what web has"
expect /secret/db-password 'No such file*' "the database's password"
expect "/call/$subnet.1:7443/" '*refused*' "a manager's port on the same host"
if $has_mesh; then
    expect /call/db:80/health 'no such name' "the database"
    is_denial_recorded() { bulkhead traffic 2>&1 | grep 'denied: shop_web -> db'; }
    await is_denial_recorded
    show bulkhead traffic
fi

say "The leader and a worker lose power while requests arrive. After 15 s, the worker's tasks start elsewhere"
start_requests
killed=$(quietly bulkhead dev kill leader worker-3 | xargs)
printf '$ bulkhead dev kill leader worker-3\n%s\n' "$killed"
running_on() { bulkhead service ps shop_web --filter state=running --filter "node=$1" -q | wc -l; }
have_tasks_moved() { [ $(($(running_on worker-1) + $(running_on worker-2))) = 3 ]; }
await have_tasks_moved
stop_requests
failover="$failed of $sent"
# Only the request that a task of the worker was serving at that moment may be lost.
[ "$failed" -le 1 ] || fail "$failover requests failed"
show bulkhead service ps shop_web --filter state=running

say "The root CA rotates under load. The two dead nodes miss the rotation, and still rejoin by themselves"
tasks() { bulkhead service ps shop_web --filter state=running -q | sort; }
before=$(tasks)
start_requests
show bulkhead ca rotate
# shellcheck disable=SC2086 # two names
run bulkhead dev start $killed
have_nodes_rejoined() { [ "$(bulkhead node ls --filter state=ready -q | wc -l)" = 6 ]; }
await have_nodes_rejoined
stop_requests
[ "$failed" = 0 ] || fail "$failed of $sent requests failed"
[ "$(tasks)" = "$before" ] || fail "the rotation restarted a task"
show bulkhead node ls

say "Failed requests"
echo "while the leader and a worker died: $failover"
echo "while the root CA rotated:          $failed of $sent"
