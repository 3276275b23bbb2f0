#!/usr/bin/env bash
# upgrade.sh FROM TO: upgrades three machines under load, one after another, rolls one back and upgrades it again, and
# raises the feature version. Each machine runs a manager and a worker. FROM and TO are directories of binaries. The test
# fails if a task restarts, or if a request fails or reaches the wrong service.
. "$(dirname "$0")/lib.sh"
[ $# = 2 ] && [ -d "$1" ] && [ -d "$2" ] || fail "usage: upgrade.sh FROM_DIRECTORY TO_DIRECTORY"
from=$(realpath "$1") to=$(realpath "$2")
[ "$from" != "$to" ] || fail "FROM and TO are the same directory"
readonly HOSTS=(a b c)
# The highest feature version of the binaries in TO.
readonly FEATURE_VERSION=2

# Sends requests to a host's published port. The task that receives one calls another service.
send_requests() {
    until [ -e "$work/stop" ]; do
        echo "$(curl -sS --max-time 40 "http://${addresses[$1]}:8080/relay/api:80/health" 2>&1 | xargs) $1 $(date +%T)"
        sleep 0.05
    done >"$work/$1/responses"
}

# Makes the task of `client` send a request, and prints the response: from_client PATH
from_client() { curl -sS --max-time 40 "http://${addresses[a]}:8081/$1" 2>&1 | xargs; }

# Prints the IPv4 address to which `client` resolves a name. The probe prints its IPv6 counterpart.
resolve() {
    [[ $(from_client "ask/$1") =~ ^fd62:756c:6b68::([0-9a-f]+):([0-9a-f]+)$ ]] || return 1
    local high=$((16#${BASH_REMATCH[1]})) low=$((16#${BASH_REMATCH[2]}))
    echo "$((high >> 8)).$((high & 255)).$((low >> 8)).$((low & 255))"
}
has_leased_address() { [[ $(resolve "$1") =~ ^10\.(6[4-9]|7[01])\. ]]; }

# Makes `client` use the addresses that it resolved before the upgrade, and checks who responds. It finds the names of
# the services in the /etc/hosts that the old release wrote.
use_cached_addresses() {
    local service target response
    until [ -e "$work/stop" ]; do
        for service in db cache; do
            for target in "$service" "${cached[$service]}" "${cached[$service-1]}"; do
                response=$(from_client "call/$target:80/") || true
                [ "$response" != "hello from $service-1" ] || response=ok
                echo "$response $service at $target $(date +%T)"
            done
        done
        sleep 0.1
    done >"$work/cached/responses"
}

# Checks that the services have allocated addresses, that their slots have kept theirs, and that a new service cannot take a
# cached address. Release 0.1 gives the alias a308094 the address of the name db.
check_addresses() {
    local service
    for service in db cache; do
        eventually "$service has an allocated address" has_leased_address $service
        eventually "$service responds there" prints "hello from $service-1" from_client "call/$(resolve $service):80/"
        prints "${cached[$service-1]}" resolve $service-1 || fail "the slot of $service has another address"
    done
    bulkhead service create --name intruder --network front,alias=a308094 probe:1 serve >/dev/null
    eventually "the alias reaches its service" prints "hello from intruder-1" from_client call/a308094:80/
    prints "hello from db-1" from_client "call/${cached[db]}:80/" || fail "the alias has taken the cached address of db"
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
    check_writes "$host"
}

# Checks that both releases can write and can read what the other one wrote, and that no task was restarted.
check_writes() {
    steps=$((steps + 1))
    echo "$1" | bulkhead secret create "after-$steps" - >/dev/null
    bin=$from prints "$steps" count_secrets || fail "the old CLI cannot list the secrets"
    "$to/bulkhead" cluster status | grep '^version'
    prints "$original_tasks" tasks || fail "a task was restarted"
}
count_secrets() { bulkhead "$@" secret ls -q | wc -l; }

feature_version() { "$from/bulkhead" cluster status --format json | grep -oE '"feature_version": *[0-9]+' | grep -oE '[0-9]+'; }
raise() { "$to/bulkhead" cluster update --feature-version $FEATURE_VERSION; }
status_has() { "$to/bulkhead" status >"$work/status" || true; grep -e "$1" "$work/status"; }

# Deploys a stack with a pull policy, which only feature version 2 stores, and prints its export and the notes on it.
export_pull_policy() {
    echo 'services: {idle: {image: "probe:1", pull_policy: never, deploy: {replicas: 0}}}' >"$work/gated.yml"
    "$to/bulkhead" stack deploy -c "$work/gated.yml" gated >/dev/null
    "$to/bulkhead" stack export gated 2>&1
}

# Raises the feature version. Host c must run the old release.
raise_feature_version() {
    local output
    if raise; then fail "the feature version was raised although c runs the old release"; fi
    prints "$old_feature_version" feature_version || fail "the denied raise changed the feature version"
    output=$(export_pull_policy)
    [[ $output == *"--feature-version $FEATURE_VERSION"* && $output != *"pull_policy: never"* ]] ||
        fail "the pull policy was stored too early, or the export does not name the command: $output"
    install_binaries c "$to"
    eventually "the status advises to raise the feature version" status_has "--feature-version $FEATURE_VERSION"
    raise >/dev/null
    eventually "the feature version is raised" prints $FEATURE_VERSION feature_version
    output=$(export_pull_policy)
    [[ $output == *"pull_policy: never"* ]] || fail "the pull policy was not stored: $output"
    "$to/bulkhead" service update --priority 7 api >/dev/null
    check_writes c
}

# Starts the old release on c after the raise. It must say why it cannot run, and leave its data usable.
check_late_rollback() {
    stop c worker
    stop c manager
    spawn c manager setpriv --reuid $MANAGER_UID --clear-groups timeout 60 "$from/bulkhead-manager" --data "$work/c/manager"
    if wait "${pids[c/manager]}"; then fail "the old manager exited successfully"; fi
    tail -n 5 "$work/c/manager.log" | grep -E 'needs feature version|newer release' || fail "the old manager did not exit with the reason"
    bin=$from start_worker c
    eventually "the old worker is told the reason" grep 'uses feature version' "$work/c/worker.log"
    eventually "the status names the old worker" status_has "worker-c does not support"
    stop c worker
    start_manager c
    start_worker c
    eventually "all managers are reachable" has_all_managers
    eventually "all nodes are ready" prints 6 ready_nodes
    eventually "the manager of c has its data" prints "$steps" count_secrets --socket "$(manager_socket c)"
    if grep 'lost its Raft data' "$work/c/manager.log"; then fail "the old manager damaged its store"; fi
}

bin=$from steps=0
for number in "${!HOSTS[@]}"; do add_host "${HOSTS[number]}" "192.0.2.1$number"; done
init_cluster a
for host in "${HOSTS[@]:1}"; do join_cluster manager "$host" --advertise "${addresses[$host]}"; done
for host in "${HOSTS[@]}"; do join_cluster worker "$host"; done
pack_probe
# With one replica of `api` and two of `web`, some requests always cross nodes and have no other replica to use.
bulkhead service create --name api --priority 5 --allow-from web probe:1 serve >/dev/null
bulkhead service create --name web --replicas 2 --upstream api --publish 8080:80 probe:1 serve >/dev/null
bulkhead network create front >/dev/null
for service in db cache; do bulkhead service create --name $service --network front probe:1 serve >/dev/null; done
bulkhead service create --name client --network front --publish 8081:80 probe:1 serve >/dev/null
# The addresses of the services and of their slots, as the old release resolves them.
declare -A cached
for name in db db-1 cache cache-1; do
    eventually "the client reaches $name" prints "hello from ${name%-1}-1" from_client "call/$name:80/"
    cached[$name]=$(resolve $name) || fail "the client cannot resolve $name"
done
for host in "${HOSTS[@]}"; do
    eventually "$host serves requests" prints ok curl -sS --max-time 5 "http://${addresses[$host]}:8080/relay/api:80/health"
done
original_tasks=$(tasks)
old_feature_version=$(feature_version)

mkdir "$work/cached"
use_cached_addresses &
clients=($!)
for host in "${HOSTS[@]}"; do
    send_requests "$host" &
    clients+=($!)
done
for host in "${HOSTS[@]}"; do install_binaries "$host" "$to"; done
install_binaries c "$from"
# Both releases must also start new tasks.
bin=$to
bulkhead service create --name everywhere --mode global probe:1 serve >/dev/null
original_tasks=$(tasks)
[ "$old_feature_version" = $FEATURE_VERSION ] || raise_feature_version
check_addresses
touch "$work/stop"
wait "${clients[@]}"
for host in "${HOSTS[@]}" cached; do grep -q '^ok ' "$work/$host/responses" || fail "no request to $host succeeded"; done
if grep -v '^ok ' "$work"/*/responses >&2; then fail "these requests failed"; fi

# A task that replaces one of the old release has the same address.
bulkhead service restart db >/dev/null
for target in "${cached[db]}" "${cached[db-1]}"; do
    eventually "the new task of db responds at $target" prints "hello from db-1" from_client "call/$target:80/"
done

[ "$old_feature_version" = $FEATURE_VERSION ] || check_late_rollback
echo "Passed: $(cat "$work"/*/responses | wc -l) requests succeeded, and the upgrade restarted no task."
