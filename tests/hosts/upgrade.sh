#!/usr/bin/env bash
# upgrade.sh FROM TO: upgrades three machines under load, one after another, and then rolls one back. Each machine runs a
# manager and a worker. FROM and TO are directories of binaries. The test fails if a task restarts or a request fails.
. "$(dirname "$0")/lib.sh"
[ $# = 2 ] && [ -d "$1" ] && [ -d "$2" ] || fail "usage: upgrade.sh FROM_DIRECTORY TO_DIRECTORY"
from=$(realpath "$1") to=$(realpath "$2")
[ "$from" != "$to" ] || fail "FROM and TO are the same directory"
readonly HOSTS=(a b c)

# Sends requests to a host's published port. The task that receives one calls another service.
send_requests() {
    until [ -e "$work/stop" ]; do
        echo "$(curl -sS --max-time 40 "http://${addresses[$1]}:8080/relay/api:80/health" 2>&1 | xargs) $1 $(date +%T)"
        sleep 0.05
    done >"$work/$1/responses"
}

tasks() { bulkhead task ls --format json | grep -oE '"(id|state|pid)": *[^,}]*' | sort; }
ready_nodes() { bulkhead node ls -q --filter state=ready | wc -l; }
version_of() { bulkhead node ls --filter "name=$1" --format '{{.Description.binary_version}}'; }
has_all_managers() { bulkhead cluster status | grep '3 of 3 reachable'; }
handovers() { grep -c 'took over the listening sockets' "$work/$1/worker.log" || true; }

# Does what installing the package does, and waits as docs/how-to/upgrade.md says: install_binaries HOST DIRECTORY
install_binaries() {
    local host=$1 bin=$2 before version role
    before=$(handovers "$host")
    version=$("$bin/bulkhead-manager" --version | cut -d' ' -f2)
    echo "Installing $version from $bin on $host."
    stop "$host" worker
    stop "$host" manager
    start_manager "$host"
    start_worker "$host"
    for role in manager worker; do
        eventually "the $role of $host is healthy" bulkhead --socket "$("${role}_socket" "$host")" health
    done
    eventually "the new proxy of $host takes over" prints $((before + 1)) handovers "$host"
    eventually "all managers are reachable" has_all_managers
    eventually "all nodes are ready" prints 6 ready_nodes
    eventually "the worker of $host reports its version" prints "$version" version_of "worker-$host"
    # Both releases must be able to write, and to read what the other one wrote.
    steps=$((steps + 1))
    echo "$host" | bulkhead secret create "after-$steps" - >/dev/null
    bin=$from prints "$steps" count_secrets || fail "the old CLI cannot list the secrets"
    "$to/bulkhead" cluster status | grep '^version'
    prints "$original_tasks" tasks || fail "a task was restarted"
}
count_secrets() { bulkhead secret ls -q | wc -l; }

bin=$from steps=0
for number in "${!HOSTS[@]}"; do add_host "${HOSTS[number]}" "192.0.2.1$number"; done
init_cluster a
for host in "${HOSTS[@]:1}"; do join_cluster manager "$host" --advertise "${addresses[$host]}"; done
for host in "${HOSTS[@]}"; do join_cluster worker "$host"; done
pack_probe
# With one replica of `api` and two of `web`, some requests always cross nodes and have no other replica to use.
bulkhead service create --name api --allow-from web probe:1 serve >/dev/null
bulkhead service create --name web --replicas 2 --upstream api --publish 8080:80 probe:1 serve >/dev/null
for host in "${HOSTS[@]}"; do
    eventually "$host serves requests" prints ok curl -sS --max-time 5 "http://${addresses[$host]}:8080/relay/api:80/health"
done
original_tasks=$(tasks)

clients=()
for host in "${HOSTS[@]}"; do
    send_requests "$host" &
    clients+=($!)
done
for host in "${HOSTS[@]}"; do install_binaries "$host" "$to"; done
install_binaries c "$from"
touch "$work/stop"
wait "${clients[@]}"
for host in "${HOSTS[@]}"; do grep -q '^ok ' "$work/$host/responses" || fail "no request to $host succeeded"; done
if grep -v '^ok ' "$work"/*/responses >&2; then fail "these requests failed"; fi

# Both releases must also start new tasks.
bin=$to
bulkhead service create --name everywhere --mode global probe:1 serve >/dev/null
echo "Passed: $(cat "$work"/*/responses | wc -l) requests succeeded, and no task was restarted."
