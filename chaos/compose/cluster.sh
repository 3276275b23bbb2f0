#!/usr/bin/env bash
# Usage: chaos/compose/cluster.sh up|down
#   up    builds the image, starts the Compose cluster, and selects the context `compose` for the host's `bulkhead`
#   down  removes the cluster, its data and the context
# Variables:
#   BULKHEAD_BIN              directory of the binaries (default: target/release)
#   BULKHEAD_COMPOSE_SUBNET   first three octets of the cluster's network (default: 10.78.0)
#   BULKHEAD_COMPOSE_PROJECT  name of the Compose project (default: bulkhead)
#   COMPOSE                   `docker compose` or `docker-compose` (default: the first that is installed)
#   HEALTHY_WITHIN            seconds to wait for the nodes (default: 120)
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
fail() { printf 'compose cluster: %s\n' "$*" >&2; exit 1; }
# shellcheck source=chaos/compose/lib.sh
. "$here/lib.sh"

readonly CONTEXT=compose NODES=5
export BULKHEAD_BIN=${BULKHEAD_BIN:-$here/../../target/release} BULKHEAD_COMPOSE_SUBNET=${BULKHEAD_COMPOSE_SUBNET:-10.78.0}
unset BULKHEAD_CONTEXT BULKHEAD_CREDENTIAL BULKHEAD_SOCKET
project_filter=label=com.docker.compose.project=${BULKHEAD_COMPOSE_PROJECT:-bulkhead}

bulkhead() { "$BULKHEAD_BIN/bulkhead" "$@"; }
# Runs `bulkhead` on the first manager's socket.
on_manager() { run_compose exec -T manager-1 bulkhead "$@"; }
# Prints the context's managers, or nothing if the context does not exist.
context_managers() { bulkhead context ls --filter "name=$CONTEXT" --format '{{.Managers}}'; }
# A context with the same name may hold the only key of another cluster, and must not be removed then.
is_own_context() { [[ $(context_managers) == *"$BULKHEAD_COMPOSE_SUBNET.20"[123]:7443* ]]; }

wait_until_healthy() {
    local deadline=$((SECONDS + ${HEALTHY_WITHIN:-120}))
    until [ "$(docker ps -q --filter "$project_filter" --filter health=healthy | wc -l)" = $NODES ]; do
        [ "$SECONDS" -lt "$deadline" ] || fail "not all nodes are healthy; see: $COMPOSE -f $here/docker-compose.yml logs"
        sleep 0.5
    done
}

# The host logs in as its own administrator. Its key is created on the host, and the login token passes through a pipe.
select_context() {
    if ! is_own_context || ! bulkhead --context $CONTEXT node ls >/dev/null 2>&1; then
        # The context belongs to an earlier cluster, or its user was removed.
        if is_own_context; then bulkhead context rm --yes $CONTEXT >/dev/null; fi
        on_manager user create "host-$(date +%s)" --role admin --token-ttl 5m --quiet |
            bulkhead --context $CONTEXT login - --progress none >/dev/null
    fi
    bulkhead context use $CONTEXT >/dev/null
}

case ${1:-} in
up)
    bash "$here/build.sh"
    [ -z "$(context_managers)" ] || is_own_context ||
        fail "the context '$CONTEXT' belongs to another cluster; remove it with: bulkhead context rm $CONTEXT"
    run_compose up -d || fail "Compose failed; if the network's subnet is in use, set BULKHEAD_COMPOSE_SUBNET, like 10.90.0"
    wait_until_healthy
    select_context
    bulkhead node ls
    echo "The context '$CONTEXT' is selected, and published ports answer on localhost."
    ;;
down)
    run_compose down --volumes --remove-orphans
    if is_own_context; then bulkhead context rm --yes $CONTEXT >/dev/null; fi
    ;;
*)
    sed -n '2,10s/^# //p' "$0" >&2
    exit 2
    ;;
esac
