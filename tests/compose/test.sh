#!/usr/bin/env bash
# End-to-end test of the Compose cluster: starts it, runs a service with a secret, monitors it, kills the leader,
# disconnects a worker, restarts the cluster, follows the chaos tutorial, and checks for leaked resources.
#   BULKHEAD_BIN    directory of the binaries
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
fail() { printf 'compose-test: %s\n' "$*" >&2; exit 1; }
needs() { command -v "$1" >/dev/null || fail "$1 not found; on Debian, install it with: apt-get install -y $2"; }
needs docker docker.io
needs curl curl
needs nft nftables
needs redis-cli redis-tools
needs busybox busybox-static
docker version >/dev/null 2>&1 || fail "docker is not responding: start it with: systemctl start docker"
[ "$(id -u)" = 0 ] || fail "this test inspects the containers' processes and volumes, so it needs root: sudo make test-full ONLY=compose"

BULKHEAD_BIN=$(realpath "${BULKHEAD_BIN:-target/release}")
PATH=$BULKHEAD_BIN:$PATH
export BULKHEAD_BIN BULKHEAD_DEV_SUBNET=10.80.$(($$ % 256))
unset BULKHEAD_CONTEXT BULKHEAD_SOCKET
managers=(manager-1 manager-2 manager-3)
workers=(worker-1 worker-2)
work=$(mktemp -d)
export XDG_CONFIG_HOME=$work/config BULKHEAD_DEV_DIR=$work/dev
if docker compose version >/dev/null 2>&1; then COMPOSE="docker compose"; else COMPOSE=docker-compose; fi
# Runs Compose as a user would, in the cluster's directory.
run_compose() { (cd "$BULKHEAD_DEV_DIR" && $COMPOSE "$@"); }
declare -A id
exporter=

say() { printf '\n== %s\n' "$*"; }
ok() { printf 'ok: %s\n' "$*"; }
now() { printf '%s' "${EPOCHREALTIME/[.,]/}"; } # microseconds
since() { local took=$((($(now) - $1) / 10000)); printf '%d.%02d s' $((took / 100)) $((took % 100)); }
# Retries a command until it succeeds. Fails after $1 seconds.
within() {
    local end=$((SECONDS + $1)); shift
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$end" ] || fail "timed out waiting for: $*"
        sleep 0.2
    done
}
compose() { run_compose "$@" 2>>"$work/compose.log" || fail "$COMPOSE $*: $(tail -n 3 "$work/compose.log")"; }
# Uses a manager's local socket, which shows that manager's view.
local_cli() { docker exec -i "${id[$1]}" bulkhead "${@:2}"; }
healthy() { # services
    local ids=() service
    for service in "$@"; do ids+=("${id[$service]}"); done
    [ "$(docker inspect -f '{{.State.Health.Status}}' "${ids[@]}" | sort -u)" = healthy ]
}
container() { docker ps -aq --no-trunc --filter "label=com.docker.compose.project=$project" --filter "label=com.docker.compose.service=$1"; }
address() { docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "${id[$1]}"; }
pid_of() { docker inspect -f '{{.State.Pid}}' "${id[$1]}"; }
status() { sed -n "s/^$2:[[:space:]]*//p" "/proc/$1/status"; }
leftovers() {
    docker ps -aq --filter "label=com.docker.compose.project=$project"
    docker network ls -q --filter "label=com.docker.compose.project=$project"
    docker volume ls -q --filter "label=com.docker.compose.project=$project"
    docker image ls -q "localhost/$project"
    for container in "${id[@]}"; do find /sys/fs/cgroup -type d -path "*$container*"; done
}
cleanup() {
    local code=$?
    trap - EXIT
    [ -z "$exporter" ] || kill "$exporter" 2>/dev/null || true
    if [ "$code" != 0 ]; then run_compose logs --no-color --tail 15 >&2 2>/dev/null || true; fi
    bulkhead dev down >/dev/null 2>&1 || true
    rm -rf "$work"
    exit "$code"
}
trap cleanup EXIT

say "Three managers and two workers come up with one command"
started=$(now)
bulkhead dev up --driver compose
project=$(sed -n 's/^COMPOSE_PROJECT_NAME=//p' "$BULKHEAD_DEV_DIR/.env")
for service in "${managers[@]}" "${workers[@]}" init load-balancer; do id[$service]=$(container "$service"); done
healthy "${managers[@]}" "${workers[@]}" || fail "'up' returned before all nodes were healthy"
ok "all five nodes are healthy $(since "$started") after 'up', with $COMPOSE"
[ "$(docker wait "${id[init]}")" = 0 ] || fail "the one-shot 'init' failed"
[ "$(bulkhead node ls -q | sort)" = "$(local_cli manager-1 node ls -q | sort)" ] || fail "the host's context shows another cluster"
ok "the host's context is selected"

say "A service with a secret responds on both workers"
value=$(head -c 24 /dev/urandom | od -An -v -tx1 | tr -d ' \n')
bulkhead image pack "$BULKHEAD_BIN/bulkhead-probe" -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve
printf %s "$value" | bulkhead secret create db-password -
bulkhead service create --name web --replicas 4 --limit-memory 256M --secret db-password --publish 80:80 --publish 18089:80 web:1
bulkhead service ps web
for worker in "${workers[@]}"; do
    within 10 curl -sf --max-time 2 "http://$(address "$worker")/health"
    got=$(curl -s --max-time 5 "http://$(address "$worker")/secret/db-password")
    [ "$got" = "$value" ] || fail "the task on $worker has the wrong secret value"
    ok "$worker: $(curl -s --max-time 5 "http://$(address "$worker")/")"
done
on_localhost() { curl -sf --max-time 5 http://localhost:18089/health; }
within 10 on_localhost
ok "its published port answers on localhost"
limit=$(cat $(find /sys/fs/cgroup -path "*${id[worker-1]}*/bulkhead-*/*/*" \( -name memory.limit_in_bytes -o -name memory.max \)) | sort -u)
[ "$limit" = 268435456 ] || fail "the tasks' memory limit is '$limit', not 256 MiB"
ok "the memory limit of the tasks is enforced"
task_users() { # prints the host UIDs of a worker's tasks
    local supervisor
    for supervisor in $(pgrep -P "$(pid_of "$1")" -f ^bulkhead-supervisor); do status "$(pgrep -P "$supervisor")" Uid | cut -f1; done
}
users=$(for worker in "${workers[@]}"; do task_users "$worker"; done | sort -u)
[ "$(awk '$1 >= 1879048192' <<<"$users" | wc -l)" = 4 ] || fail "the four tasks do not have four distinct UIDs in the task ID range: $users"
ok "each task has its own UID on the host"

say "A task uses a volume, and exec runs a command in the task"
bulkhead service create --name keeper --init --volume kept:/kept web:1
bulkhead exec keeper -- /bin/bulkhead-probe keep /kept first
bulkhead service update --force keeper
kept=$(bulkhead exec keeper -- /bin/bulkhead-probe keep /kept second)
grep -q 'first second' <<<"$kept" || fail "the new task does not see the data of the previous task: $kept"
ok "exec wrote to the volume, and the data outlived the task"
interfaces=$(bulkhead exec keeper -- /bin/bulkhead-probe cat /proc/net/dev)
[[ $interfaces == *eth0:* ]] || fail "the task has no eth0: $interfaces"
ok "the task has eth0"

say "The host monitors the cluster"
check() { bash "$here/../../tests/monitoring/check.sh" "$@"; }
check stats web
bulkhead user create prometheus --role metrics >"$work/login.token"
XDG_CONFIG_HOME=$work/exporter bulkhead metrics serve --listen 127.0.0.1:18090 --login-token-file "$work/login.token" \
    --bearer-token-file "$work/metrics.token" &
exporter=$!
check exporter web 127.0.0.1:18090 "$work/metrics.token"
kill "$exporter"
wait "$exporter" || fail "the exporter did not exit cleanly"
exporter=
check support_bundle
check dashboard web
bulkhead service rm --yes keeper

say "The leader is killed"
running() { local_cli "$1" service ps web --filter state=running -q | sort; }
leader=
for manager in "${managers[@]}"; do
    if local_cli manager-1 node ls --filter "name=$manager" | grep -q ' leader '; then leader=$manager; fi
done
[ -n "$leader" ] || fail "no leader is known"
others=("${managers[@]/$leader}"); others=(${others[@]})
before=$(running "${others[0]}")
[ "$(wc -w <<<"$before")" = 4 ] || fail "not all of the 4 replicas run"
[ "$(bulkhead dev status --filter leader=true -q)" = "$leader" ] || fail "'dev status' shows another leader"
compose kill "$leader"
killed=$(now)
printf x | local_cli "${others[0]}" secret create written-after - >/dev/null
ok "a write succeeded $(since "$killed") after the kill of $leader"
[ "$(running "${others[0]}")" = "$before" ] || fail "a task was replaced although only a manager died"
ok "no task was replaced"
bulkhead node ls >/dev/null
on_localhost >/dev/null || fail "the published port does not answer without $leader"
ok "the host's context and the published port work without $leader"
[ "$(bulkhead dev status --filter state=killed -q)" = "$leader" ] || fail "'dev status' does not show the killed node"
[ -n "$(bulkhead dev logs -n 5 "$leader")" ] || fail "'dev logs' prints nothing"
bulkhead dev start "$leader"
within 30 healthy "${managers[@]}"
local_cli "$leader" secret ls | grep -q written-after || fail "$leader rejoined without the write that it missed"
ok "$leader rejoined"

say "A worker loses its network"
on() { [ "$(local_cli manager-1 service ps web --filter state=running --filter "node=$1" -q | wc -l)" = "$2" ]; }
ready() { local_cli manager-1 node ls --filter "name=$1" | grep -q ' ready '; }
groups() { find /sys/fs/cgroup -path "*${id[$1]}*" -path '*/bulkhead-*/*' -type d | grep .; }
none() { ! groups "$1"; }
groups worker-1 >/dev/null || fail "no task cgroups found on worker-1"
lost=$(now)
docker network disconnect "${project}_default" "${id[worker-1]}"
within 60 on worker-2 4
ok "its replicas run on the other worker after $(since "$lost")"
within 10 on_localhost
ok "the published port answers on localhost without it"
docker network connect "${project}_default" "${id[worker-1]}"
back=$(now)
within 30 ready worker-1
within 30 healthy worker-1
ok "it is ready again $(since "$back") after reconnecting"
within 30 none worker-1
ok "it stopped its stale tasks"

say "Process privileges"
must() { [ "$2" = "$3" ] || fail "$1 is '$2', not '$3'"; }
nothing=0000000000000000
for service in "${managers[@]}" "${workers[@]}"; do
    pid=$(pid_of "$service")
    must "$service: no_new_privs" "$(status "$pid" NoNewPrivs)" 1
    awk '$5 == "/" { print $6 }' "/proc/$pid/mountinfo" | grep -qw ro || fail "$service: its root filesystem is writable"
    must "$service: privileged" "$(docker inspect -f '{{.HostConfig.Privileged}}' "${id[$service]}")" false
    must "$service: bind mounts" "$(docker inspect -f '{{range .Mounts}}{{if eq .Type "bind"}}{{.Source}}{{end}}{{end}}' "${id[$service]}")" ""
done
for manager in "${managers[@]}"; do
    pid=$(pid_of "$manager")
    must "$manager: user" "$(status "$pid" Uid | cut -f1)" 1879047936
    for set in CapInh CapPrm CapEff CapBnd CapAmb; do must "$manager: $set" "$(status "$pid" $set)" $nothing; done
    must "$manager: seccomp" "$(status "$pid" Seccomp)" 2
done
ok "managers: non-root user, no capabilities in any set, seccomp filter, read-only root filesystem"
for worker in "${workers[@]}"; do
    launcher=$(pid_of "$worker")
    must "$worker: the launcher's capabilities" "$(status "$launcher" CapBnd)" 00000000002810c2 # SYS_ADMIN, NET_ADMIN, SYS_PTRACE, SETUID, SETGID, DAC_OVERRIDE
    agent=$(pgrep -P "$launcher" -x bulkhead-worker)
    must "$worker: the worker's user" "$(status "$agent" Uid | cut -f1)" 1879047936
    for set in CapInh CapPrm CapEff CapAmb; do must "$worker: the worker's $set" "$(status "$agent" $set)" $nothing; done
    must "$worker: the worker's seccomp" "$(status "$agent" Seccomp)" 2
    must "$worker: the managers' token" "$(docker inspect -f '{{range .Mounts}}{{.Name}} {{end}}' "${id[$worker]}" | grep -c manager || true)" 0
done
ok "workers: the launcher has six capabilities, the worker none"
seen=$(curl -s --max-time 5 "http://$(address worker-2)/inspect")
for set in CapInh CapPrm CapEff CapBnd CapAmb; do grep -q "\"$set\":\"$nothing\"" <<<"$seen" || fail "a task has capabilities: $seen"; done
if grep -Eq 'docker|/data/' <<<"$seen"; then fail "node paths are visible in a task: $seen"; fi
ok "tasks: no capabilities in any set, no container paths visible"

say "The secret is in no log and on no disk"
hex() { od -An -v -tx1 | tr -d ' \n'; }
forms() { # prints the secret raw, in hex, and in base64 at all three alignments, without the ends that depend on adjacent bytes
    printf '%s\n' "$value"
    printf %s "$value" | hex; echo
    printf %s "$value" | hex | tr a-f A-F; echo
    for skip in 0 1 2; do printf %s "${value:$skip}" | head -c 45 | base64 -w 0; echo; done
}
forms >"$work/forms"
while read -r form; do
    grep -qFaf "$work/forms" <<<"before${form}after" || fail "the search would not find the value as $form"
done <"$work/forms"
printf %s "xy$value" | base64 -w 0 | grep -qFaf "$work/forms" || fail "the search would not find the value inside of base64"
for service in "${!id[@]}"; do
    if docker logs "${id[$service]}" 2>&1 | grep -qFaf "$work/forms"; then fail "the secret is in the log of $service"; fi
done
volumes=$(docker volume ls -q --filter "label=com.docker.compose.project=$project")
[ "$(wc -w <<<"$volumes")" = 9 ] || fail "expected nine volumes, found: $volumes"
files=0
for volume in $volumes; do
    directory=$(docker volume inspect -f '{{.Mountpoint}}' "$volume")
    files=$((files + $(find "$directory" -type f | wc -l)))
    if found=$(grep -rlFaf "$work/forms" "$directory"); then fail "the secret is in: $found"; fi
done
[ "$files" -gt 20 ] || fail "only $files files were searched"
ok "$files files of 9 volumes and all logs were searched"

say "The cluster is stopped and restarted"
stopped=$(now)
compose stop
ok "stopped after $(since "$stopped")"
for service in "${managers[@]}" "${workers[@]}" load-balancer; do
    must "$service: exit code" "$(docker inspect -f '{{.State.ExitCode}}' "${id[$service]}")" 0
done
ok "all daemons exited cleanly"
started=$(now)
compose up -d
within 120 healthy "${managers[@]}" "${workers[@]}"
ok "all five nodes are healthy $(since "$started") after 'up'"
all() { [ "$(running manager-1 | wc -l)" = 4 ]; }
within 60 all
within 10 on_localhost
bulkhead secret ls -q >/dev/null
ok "its service runs again $(since "$started") after 'up'"
[ "$(docker wait "${id[init]}")" = 0 ] || fail "the one-shot 'init' failed the second time"

say "Network faults are injected through the host's context"
bulkhead service rm --yes web
cat >"$work/stack.yml" <<'END'
services:
  web: {image: "web:1", ports: ["18089:80"]}
END
cat >"$work/network.yml" <<'END'
name: network
length: 30s
faults:
  - {at: 1s, fault: latency, for: 10s}
  - {at: 14s, fault: isolate, target: leader, for: 5s}
  - {at: 24s, fault: rotate-root}
END
# Half of the requests cross the slow network to the only replica, so the run must miss this threshold, and no other.
code=0
bulkhead chaos run -c "$work/stack.yml" --stack net --probe http://localhost:18089/health --max-latency 250ms \
    --min-success-rate 50% --report "$work/network.html" "$work/network.yml" | tee "$work/network.log" || code=$?
must "the exit code" "$code" 1
must "the failed criteria" "$(sed -n 's/^failed: \([^:]*\):.*/\1/p' "$work/network.log")" "latency (p99)"
bulkhead stack rm --yes net
ok "the requests were delayed, and the stack recovered"

say "The chaos tutorial finds the weakness, and passes after the fix"
# The tutorial's blocks run verbatim, in a copy of the example. A comment `# exits with N` states a block's exit code.
cp -r "$here/../../examples/voting" "$work/voting"
awk -v prefix="$work/block-" '
    /^```/ { file = "" }
    file { print > file }
    /^# needs: the Compose cluster/ { file = sprintf("%s%02d", prefix, ++count) }
' "$here/../../docs/tutorials/chaos-test.md"
for block in "$work"/block-*; do
    expected=$(sed -n 's/^# exits with //p' "$block") code=0
    (cd "$work/voting" && bash -euo pipefail "$block") | tee -a "$work/tutorial.log" || code=$?
    must "the exit code of '$(cat "$block")'" "$code" "${expected:-0}"
done
for line in "advice: queue has one replica" "advice: db has one replica and its volume is on the killed node" \
    "FAILED: voting in failover" "PASSED: voting in failover"; do
    grep -q "^$line" "$work/tutorial.log" || fail "the tutorial did not print: $line"
done
ok "the first run failed with advice, and the second passed"

say "No resources are leaked"
bulkhead dev down
[ -z "$(bulkhead context ls -q)" ] || fail "the context was not removed"
[ -z "$(leftovers)" ] || fail "leaked resources: $(leftovers)"
ok "no container, network, volume, image or cgroup remains"

say "One command partitions a temporary Compose cluster during a root CA rotation"
docker_objects() { docker ps -aq; docker network ls -q; docker volume ls -q; docker image ls -q; }
before=$(docker_objects | sort)
bulkhead chaos run --driver compose --report "$work/report" rotation-under-partition
[ -s "$work/report/report.md" ] || fail "there is no report"
must "Docker's objects" "$(docker_objects | sort)" "$before"
ok "the run passed, and removed its cluster"
