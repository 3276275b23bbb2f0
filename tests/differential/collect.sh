#!/bin/sh
# Runs the probes under Docker and under Bulkhead, and writes their reports to DIRECTORY/{docker,bulkhead}/VARIANT.
#
# Usage: collect.sh IMAGE_ARCHIVE DIRECTORY
#
# It also runs in the guest, so it needs only BusyBox, `docker` and `bulkhead`.
set -eu
archive=$1 reports=$2
IMAGE=bulkhead-differential:1
VARIANTS="glibc-root glibc-user musl-root musl-user options"
# This limit only ends a test that hangs.
TIMEOUT_SECONDS=1800

work=$(mktemp -d)
chmod 711 "$work"
network=bulkhead-differential-$$
export BULKHEAD_DEV_DIR="$work/cluster" BULKHEAD_DEV_SUBNET="${BULKHEAD_DEV_SUBNET:-127.79.0}" XDG_CONFIG_HOME="$work/config"
unset BULKHEAD_CONTEXT BULKHEAD_SOCKET
# Without CAP_SYS_RESOURCE, Docker cannot start a container with a limit above its own.
if (ulimit -l unlimited) 2>/dev/null; then export MEMLOCK=-1; else export MEMLOCK=32768; fi

clean_up() {
    set +e
    docker ps -aq --filter "network=$network" | xargs -r docker rm -f
    docker network rm "$network"
    docker rmi "$IMAGE"
    [ ! -d "$BULKHEAD_DEV_DIR" ] || bulkhead dev down
    rm -rf "$work"
}
trap 'clean_up >/dev/null' EXIT
trap 'exit 130' INT TERM

# Saves the output of a command once it is a complete report: save FILE COMMAND...
save() {
    file=$reports/$1 deadline=$(($(date +%s) + TIMEOUT_SECONDS))
    shift
    until "$@" >"$file" && grep -q '^probe = complete' "$file"; do
        [ "$(date +%s)" -lt "$deadline" ] || { echo "the report $file is incomplete" >&2; exit 1; }
        sleep 3
    done
    echo "collected $file"
}

# Starts a container whose DNS queries do not leave it: container NAME ARGUMENT...
container() {
    name=$1
    shift
    docker run -d --name "$network-$name" --network "$network" --network-alias "$name" --dns 127.0.0.1 "$@" >/dev/null
}

probe() {
    variant=$1
    shift
    container "$variant" --hostname probe --memory 256m --pids-limit 200 --cpus 0.9 "$@"
    save "docker/$variant" docker logs "$network-$variant"
}

task_log() { bulkhead service logs "differential_$1" | sed 's/^[^|]*| //'; }

mkdir -p "$reports/docker" "$reports/bulkhead"
docker load -q -i "$archive"
docker network create "$network" >/dev/null
container peer "$IMAGE" probe-musl serve
probe glibc-root "$IMAGE" probe-glibc
probe glibc-user --user app "$IMAGE" probe-glibc
probe musl-root "$IMAGE" probe-musl
probe musl-user --user app --interactive "$IMAGE" probe-musl
probe options --tty --tmpfs /tmp --shm-size 32m \
    --ulimit "memlock=$MEMLOCK" --ulimit nofile=1000:2000 --ulimit rss=1000000 --ulimit stack=4194304 \
    --sysctl fs.mqueue.msg_max=20 --sysctl kernel.shmmax=100000000 --sysctl net.ipv4.tcp_keepalive_time=60 "$IMAGE" probe-glibc

bulkhead dev up --managers 1 --workers 1
bulkhead image load "$archive"
bulkhead stack deploy --wait-timeout "${TIMEOUT_SECONDS}s" -c "$(dirname "$0")/stack.yml" differential
for variant in $VARIANTS; do save "bulkhead/$variant" task_log "$variant"; done
