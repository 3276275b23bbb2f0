# shellcheck shell=bash
# Three times, the primary hangs, is replaced, crashes, and returns as a replica. No write is lost, and no server is counted twice.
sentinel_field() { client redis-cli -h "$1" -p 26379 sentinel master main | sed -n "/^$2\$/{n;p}"; }
primary() { client redis-cli -h "$(sentinel_field sentinel1 ip)" "$@"; }
count_replicas() { primary info replication | grep -c state=online; }
has_failed_over() { local address; address=$(sentinel_field sentinel1 ip) && [ "$address" != "$1" ]; }

primary_service() {
    local service
    for service in redis{1..3}; do
        if matches '^master$' client redis-cli -h "$service" role >/dev/null; then echo "$service"; fi
    done
}

is_settled() {
    local sentinel
    prints 2 count_replicas || return
    for sentinel in sentinel{1..3}; do
        prints 2 sentinel_field "$sentinel" num-slaves && prints 2 sentinel_field "$sentinel" num-other-sentinels || return
    done
}

eventually "the sentinels know all servers" is_settled
for round in 1 2 3; do
    prints "$round" primary incr rounds
    for service in redis{1..3}; do
        eventually "$service has write $round" prints "$round" client redis-cli -h "$service" get rounds
    done
    service=$(primary_service)
    address=$(sentinel_field sentinel1 ip)
    inside "$service" pkill -STOP redis-server
    eventually "failover $round is complete" has_failed_over "$address"
    # The command can end with its container.
    inside "$service" pkill -KILL redis-server || true
    eventually "$service is a replica after failover $round" is_settled
done
prints 4 primary incr rounds
