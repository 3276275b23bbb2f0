#!/bin/sh
# Moves the votes from every replica of the queue to the database. A vote leaves the queue only after the database has it.
redis() { timeout 2 redis-cli -e -h "$@"; }

trap exit TERM
while sleep 1; do
    for queue in $(nslookup -type=a tasks.queue | awk '/^Name:/ { found = 1 } found && /^Address/ { print $2 }'); do
        # shellcheck disable=SC2086 # one argument for each vote
        votes=$(redis "$queue" SRANDMEMBER pending 500) && [ -n "$votes" ] &&
            redis db SADD votes $votes >/dev/null && redis "$queue" SREM pending $votes >/dev/null
    done
done
