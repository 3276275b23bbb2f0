#!/usr/bin/env bash
# Runs one cluster for $MINUTES minutes (90), and checks that the resources of its daemons level off.
#
# Each round deploys, rotates or backs up under load, injects a fault, and then takes a sample. A failed step does not end the run.
# Only manager-3 and worker-2 are ever killed, because a restart would hide a leak. $REPORTS receives the samples and the logs.
# shellcheck source=tests/isolated.sh
. "$(dirname "$0")/../isolated.sh"
suite=$(realpath "$(dirname "$0")")
reports=$(realpath -m "${REPORTS:?set it to a directory for the results}")

readonly ROUND_SECONDS=60
# The lengths of these lists have no common divisor, so that each operation meets each fault.
readonly OPERATIONS=(rotate_root_ca back_up_volume rotate_keys back_up_cluster deploy_broken_release)
readonly FAULTS=(kill_manager kill_worker partition_leader kill_agent partition_worker kill_task drain_worker)
readonly NODES=(manager-1 manager-2 manager-3 worker-1 worker-2)
readonly SURVIVORS=(manager-1 manager-2 worker-1)
# The audit log and its archive grow until they have this many records. The Raft log and the event history are shorter.
readonly RETAINED_WRITES=32000
# The event history keeps the objects of the last 16,384 changes. It grows until those of the rounds have replaced the much smaller
# secrets that filled it, which must happen in the first third of the run, even if a round takes two minutes.
readonly WRITES_PER_ROUND=1200
readonly WRITERS=20
# Workers keep the files of this many terminated tasks for each replica and each backup job.
readonly TASK_HISTORY=5
# Releases repeat, because nodes cache layers for an hour, and the manifests of 256 images. That growth would hide a leak.
readonly RELEASES=8
readonly REPOSITORY_ADDRESS=10.87.0.254:8000
export REPOSITORIES=rest:http://$REPOSITORY_ADDRESS RESTIC_PASSWORD=sesame POLL_SECONDS=2 WAIT_TIMEOUT=${WAIT_TIMEOUT:-180}

step() { echo "soak [$(date +%T), $SECONDS s]: $*"; }
address_of() { jq -r ".nodes[] | select(.name == \"$1\") | .address" "$BULKHEAD_DEV_DIR/cluster.json"; }
request() { curl -fsS --max-time 60 --cacert "$work/ca.pem" --connect-to "shop.internal::$(address_of worker-1):" "$@"; }

# Runs a step, and records its failure. Bash would ignore `set -e` inside a command whose status is tested.
attempt() {
    local status
    step "$*" >>"$reports/steps.log"
    set +e
    (set -e; "$@") </dev/null >"$work/step.log" 2>&1
    status=$?
    set -e
    cat "$work/step.log" >>"$reports/steps.log"
    [ $status = 0 ] || { step "FAILED in round $round: $*"; tail -n 12 "$work/step.log"; } | tee -a "$reports/failures.log"
}

# Runs a command while clients reach db through web. No request may fail.
under_load() {
    local url clients=()
    : >"$work/responses"
    touch "$work/load"
    trap 'rm -f "$work/load"; wait' EXIT
    for url in "${urls[@]}"; do
        while [ -e "$work/load" ]; do request --rate 5/s "$url#[1-10]" || sleep 0.2; done >>"$work/responses" 2>&1 &
        clients+=($!)
    done
    "$@"
    rm "$work/load"
    wait "${clients[@]}"
    cat "$work/responses" >>"$reports/responses.log"
    prints ok sort -u "$work/responses"
}

# Moves the tag NAME:latest to the image of this round's release: build_image NAME
build_image() {
    echo "$1 $((round % RELEASES))" >"$work/release"
    tar -C "$work" --mtime @0 -cf "$work/release.tar" release
    TAG=latest write_image "$work/image.tar" "$1" '{"Env": ["PATH=/bin"]}' "$work/base.tar" "$work/release.tar"
    bulkhead image load "$work/image.tar"
}

deploy_shop() { bulkhead stack deploy --yes --wait-timeout "${WAIT_TIMEOUT}s" -c "$suite/stack.yml" shop; }

deploy_release() {
    build_image web
    deploy_shop
    bulkhead image prune --yes
}

deploy_broken_release() { PROGRAM=false fails_with shop_web deploy_shop; }

# Each preview has new names, which the daemons must forget.
deploy_preview() {
    local stack=preview$round
    bulkhead stack deploy --yes --wait-timeout "${WAIT_TIMEOUT}s" -c "$suite/preview.yml" "$stack"
    prints ok bulkhead exec "${stack}_web" -- wget -qO- http://web/append
    bulkhead service logs "${stack}_web" | grep /append
    bulkhead stack rm --yes "$stack"
    bulkhead volume rm --yes "${stack}_data"
}

# Creates and removes secrets through the Docker API, which needs no process for each write: churn_secrets PREFIX COUNT
churn_secrets() {
    seq -f "$1-%g" "$2" | awk -v common="unix-socket $work/api.sock\nfail\nmax-time 60\noutput /dev/null" '{
        if (NR > 1) print "next"
        print common "\nurl http://localhost/secrets/create\njson {\"Name\":\"" $0 "\",\"Data\":\"c29haw==\"}\nnext"
        print common "\nurl http://localhost/secrets/" $0 "\nrequest DELETE"
    }' | curl -sS --fail-early --config -
}

# write_state WRITES
write_state() {
    local writer writers=()
    for writer in $(seq $WRITERS); do
        churn_secrets "round$round-$writer" $(($1 / WRITERS / 2)) &
        writers+=($!)
    done
    for writer in "${writers[@]}"; do wait "$writer"; done
}

write_volume() {
    bulkhead exec shop_db -- sh -c "echo $round >>/data/rounds && sync /data/rounds"
    echo "$round" >>"$work/acknowledged"
    has_acknowledged_writes bulkhead exec shop_db -- cat /data/rounds
}

# Fails unless a command prints every line that `write_volume` has written.
has_acknowledged_writes() {
    "$@" >"$work/stored"
    ! grep -vxFf "$work/stored" "$work/acknowledged" || fail "the writes of these rounds are lost"
}

rotate_root_ca() { bulkhead ca rotate --yes; }

rotate_keys() {
    bulkhead cluster key-ring rotate
    printf %s "$round" | bulkhead secret rotate key -
    eventually "web has the new secret" prints "$round" request https://shop.internal/secret/key
}

back_up_volume() {
    bulkhead backup create --volume shop_data
    has_acknowledged_writes restic --repo "$REPOSITORIES/volume" --no-cache --no-lock --quiet dump latest /data/rounds
}

back_up_cluster() {
    bulkhead backup create --cluster
    bulkhead backup verify --repository "$REPOSITORIES/cluster" --credentials "$work/backup.env" --recovery-key "$work/recovery.key"
}

# crash NODE SECONDS
crash() {
    bulkhead dev kill "$1"
    sleep "$2"
    bulkhead dev start "$1"
}

# partition NODE SECONDS
partition() {
    ip -n "$(network_name)-$1" link set eth0 down
    sleep "$2"
    ip -n "$(network_name)-$1" link set eth0 up
}

kill_manager() { crash manager-3 10; }
kill_worker() { crash worker-2 20; }
kill_agent() { bulkhead dev kill --agent-only worker-2; }
partition_leader() { partition "$(bulkhead dev status --format json | jq -r '.[] | select(.leader) | .name')" 20; }
partition_worker() { partition worker-1 20; }

kill_task() {
    local pid
    pid=$(bulkhead task ls --service shop_db --format json | jq -e '.[] | select(.state == "running") | .pid')
    kill -KILL "$pid"
}

drain_worker() {
    trap 'bulkhead node activate worker-2' EXIT
    bulkhead node drain worker-2
}

is_healthy() {
    bulkhead dev status --format json | jq -e 'all(.state == "ready")' &&
        bulkhead node ls --format json | jq -e 'all(.state == "ready")' &&
        bulkhead service ps shop_web --format json | jq -e 'map(select(.state == "running")) | length == 2' &&
        request --fail-early "${urls[@]/%/#[1-4]}"
}

# Terminates a task of each service whose history the rounds alone would not fill in the first third of the run.
extend_task_histories() {
    bulkhead backup create --volume shop_data
    bulkhead backup create --cluster
    kill_task
    eventually "db has restarted" is_healthy
}

# Prints lines of the form SUBJECT RESOURCE VALUE.
measure() {
    local node name pid
    for node in "${NODES[@]}"; do
        # A file can disappear while it is counted.
        { find "$BULKHEAD_DEV_DIR/$node/data" -xdev -printf '%k\n' || true; } |
            awk -v node="$node" '{ sum += $1 } END { print node, "disk_kib", sum; print node, "files", NR }'
    done
    while read -r name pid; do
        [ -d "/proc/$pid" ] || { echo "$name exited 1" && continue; }
        # The kernel evicts the pages of a binary as it likes, so they do not count.
        awk -v name="$name" '/^(RssAnon|RssShmem|VmSwap):/ { sum += $2 } /^Threads:/ { print name, "threads", $2 }
            END { print name, "memory_kib", sum }' "/proc/$pid/status"
        echo "$name descriptors $(find "/proc/$pid/fd" -mindepth 1 | wc -l)"
    done <"$work/daemons"
}

take_sample() { measure | sed "s/^/$((SECONDS - started)) /" >>"$reports/samples.txt"; }

set_up() {
    local node name
    MANAGERS=3 start_cluster --driver netns --subnet 10.87.0
    urls=({https://shop.internal,"http://$(address_of worker-2):8080"}/relay/db:80/health)
    rclone serve restic --quiet --addr $REPOSITORY_ADDRESS "$work/repositories" &
    bulkhead api docker --listen "$work/api.sock" --allow-changes >"$reports/api.log" 2>&1 &

    install -D -t "$work/base/bin" "$(command -v busybox)" "$(command -v bulkhead-probe)"
    for name in sh cat sync wget true false; do ln -s busybox "$work/base/bin/$name"; done
    tar -C "$work/base" -cf "$work/base.tar" .
    quietly build_image db
    quietly build_image web

    echo "RESTIC_PASSWORD=$RESTIC_PASSWORD" >"$work/backup.env"
    quietly bulkhead secret create backup "$work/backup.env"
    quietly bulkhead secret create key - <<<0
    quietly bulkhead --socket "$BULKHEAD_DEV_DIR/manager-1/data/manager.sock" backup key create -o "$work/recovery.key"
    quietly bulkhead backup schedule --repository "$REPOSITORIES/cluster" --secret backup --schedule '0 0 29 2 *' --keep 1h
    quietly deploy_shop
    bulkhead ingress ca >"$work/ca.pem"
    eventually "the cluster is healthy" is_healthy
    for node in "${SURVIVORS[@]}"; do
        bulkhead dev status --format json |
            jq -er --arg node "$node" '.[] | select(.name == $node) | .processes | unique_by(.name)[] | "\($node)/\(.name) \(.pid)"'
    done >"$work/daemons"
}

mkdir -p "$reports"
rm -f "$reports"/{*.log,samples.txt}
round=0
set_up
started=$SECONDS
step "filling the workers' histories"
for _ in $(seq $TASK_HISTORY); do attempt extend_task_histories; done
step "filling the managers' histories"
attempt write_state $RETAINED_WRITES
while ((SECONDS - started < ${MINUTES:-90} * 60)); do
    operation=${OPERATIONS[round % ${#OPERATIONS[@]}]} fault=${FAULTS[round % ${#FAULTS[@]}]} next=$((SECONDS + ROUND_SECONDS))
    step "round $((++round)): $operation, $fault"
    attempt write_state $WRITES_PER_ROUND
    attempt write_volume
    attempt deploy_preview
    attempt under_load deploy_release
    attempt under_load "$operation"
    attempt "$fault"
    attempt eventually "the cluster has recovered" is_healthy
    sleep $((next > SECONDS ? next - SECONDS : 0))
    attempt take_sample
done
attempt write_volume
attempt take_sample

for node in "${NODES[@]}"; do cp "$BULKHEAD_DEV_DIR/$node/log" "$reports/$node.log"; done
step "$round rounds, $(wc -l <"$reports/responses.log") requests"
python3 "$suite/verdict.py" "$reports/samples.txt" || fail "the daemons' resources have not leveled off"
! grep 'panicked at' "$reports"/{manager,worker}-*.log || fail "a daemon has panicked"
[ ! -e "$reports/failures.log" ] || fail "steps have failed; see $reports/failures.log"
