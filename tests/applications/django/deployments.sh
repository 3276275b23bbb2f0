#!/usr/bin/env bash
# Deploys a Django application on PostgreSQL many times under load. No request may fail, no acknowledged write may be lost, and the
# exit code and `stack history` must agree with the responses and the database. `make test-full ONLY=deployments` runs it.
#
# DEPLOYMENTS is their number (50), and SEED selects their schedule (1). SCHEDULE replaces that with a list of KIND:FAULT, such as
# "good:leader crash:cli". REPORTS is a directory that receives the logs.
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/../lib.sh"
export LC_ALL=C

# The schedule uses up each list before it repeats an entry, so 13 deployments have every kind and every fault.
readonly KINDS=(good good good good rollback bad-migration bad-migration crash second-crashes unhealthy no-command missing-image)
# What is killed with SIGKILL at a random moment. `leader-at-exit` waits until the migration completes, or until a task fails.
readonly FAULTS=(none none leader leader leader-at-exit cli leader+cli)
# The faults fall within a deployment's usual duration, in milliseconds. That of the other kinds is 10 s.
declare -rA DURATIONS=([bad-migration]=1500 [crash]=4000 [no-command]=500 [missing-image]=200)
readonly ORDERS=(start-first stop-first)
# The CLI prints its changes once they are committed.
readonly COMMITTED='^~ '
# The number of responses that show which version serves.
readonly SAMPLE=24

# Moves a random entry of the array DECK to `card`, and first refills an empty one: draw DECK ENTRY...
draw() {
    local -n deck=$1
    [ ${#deck[@]} -gt 0 ] || deck=("${@:2}")
    local index=$((RANDOM % ${#deck[@]}))
    card=${deck[index]}
    deck=("${deck[@]:0:index}" "${deck[@]:index+1}")
}

# Sets `schedule`.
make_schedule() {
    # shellcheck disable=SC2034 # `draw` uses the decks
    local kinds=() faults=() count=${DEPLOYMENTS:-50} card kind
    read -ra schedule <<<"${SCHEDULE:-}"
    [ ${#schedule[@]} = 0 ] || return 0
    while [ ${#schedule[@]} -lt "$count" ]; do
        draw kinds "${KINDS[@]}"
        kind=$card
        draw faults "${FAULTS[@]}"
        # A rollback needs a deployment to undo.
        [ "$kind" != rollback ] || schedule+=(good:leader)
        schedule+=("$kind:$card")
    done
    schedule=("${schedule[@]:0:count}")
}

# Builds the image of a version, which adds a field and its migration, and sets IMAGE: release VERSION KIND
release() {
    local version=$1 kind=$2 app migration previous extra='' path=/usr/bin
    export IMAGE=shop:$version
    case $kind in
        rollback) return ;;
        missing-image) IMAGE=$BULKHEAD_DEV_SUBNET.250:5000/$IMAGE; return ;;
        bad-migration) extra=", migrations.RunSQL('DROP TABLE flaw_$version')" ;;
        no-command) path=/nonexistent ;;
    esac
    app=$(image_files shop)/app
    previous=$(basename -s .py "$app"/orders/migrations/0*.py | tail -n 1)
    migration=$app/orders/migrations/$(printf %04d "$version")_note.py
    printf 'VERSION = %d\nKIND = "%s"\n' "$version" "$kind" >"$app/shop/release.py"
    echo "    note_$version = models.TextField(null=True)" >>"$app/orders/models.py"
    cat >"$migration" <<END
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orders", "$previous")]
    operations = [migrations.AddField("order", "note_$version", models.TextField(null=True))$extra]
END
    TAG=$version load_image shop "$(jq -n --arg path "PATH=$path" '{Cmd: ["gunicorn"], WorkingDir: "/app", User: "nobody",
        Env: [$path, "DJANGO_SETTINGS_MODULE=shop.settings"]}')" python3-django python3-psycopg2 gunicorn curl
    # The next version withdraws a migration that cannot be applied.
    if [ "$kind" = bad-migration ] || [ "$kind" = no-command ]; then
        rm "$migration"
        sed -i '$d' "$app/orders/models.py"
    fi
}

sql() { bulkhead exec shop_db -- psql -U postgres -h 127.0.0.1 -d 'password=example' -qAt -c "$1"; }
is_migrated() { prints "$2" sql "SELECT count(*) FROM information_schema.columns WHERE column_name = 'note_$1'"; }
latest_revision() { bulkhead stack history shop --format json | jq -r '.[0] | "\(.revision) \(.result)"'; }
has_result() { latest_revision | grep -v in_progress; }
now_ms() { echo $((${EPOCHREALTIME/./} / 1000)); }
sleep_ms() { sleep "$(($1 / 1000)).$(printf %03d $(($1 % 1000)))"; }

# Waits until the CLI has printed a pattern, or has exited: await_output PATTERN
await_output() { until grep -Eq "$1" "$output" || ! kill -0 "$cli" 2>/dev/null; do sleep 0.01; done; }

# Kills a node once a command has returned, and starts it again after DOWNTIME milliseconds: kill_node NODE DOWNTIME COMMAND...
kill_node() {
    "${@:3}"
    bulkhead dev kill "$1" >/dev/null
    sleep_ms "$2"
    bulkhead dev start "$1" >/dev/null
}
managers_are_ready() {
    bulkhead dev status --format json | jq -e 'map(select(.role == "manager")) | all(.state == "ready") and any(.leader)'
}

# Prints a column of the responses to the requests that have started since a time: responses TIME COLUMN
responses() { awk -v since="$1" -v column="$2" '$1 > since && $2 == "ok" { print $column }' "$requests"; }
versions_since() { responses "$1" 5 | sort -nu | xargs; }
has_sample() { [ "$(responses "$1" 5 | wc -l)" -ge $SAMPLE ] || grep -q ' failed ' "$requests"; }
both_replicas_respond() { [ "$(responses "$1" 7 | sort -u | wc -l)" -ge 2 ]; }
# Succeeds if only this version responds from now on, or from TIME: serves VERSION [TIME]
serves() {
    local since=${2:-$EPOCHREALTIME}
    eventually "the application responds" has_sample "$since"
    prints "$1" versions_since "$since"
}

check_requests() {
    ! grep ' failed ' "$requests" >&2 || fail "requests have failed"
    ! awk '$2 == "ok" && $5 > $6' "$requests" | grep . >&2 || fail "code that is newer than the schema has responded"
}

check_writes() {
    awk '$2 == "ok" && $3 == "POST" { print $4 }' "$requests" | sort >"$work/acknowledged"
    sql 'SELECT token FROM orders_order' | sort >"$work/stored"
    ! comm -23 "$work/acknowledged" "$work/stored" | grep . >&2 || fail "acknowledged writes are not in the database"
}

# Checks that the output of a failed command has the cause, and the last log lines if there are any: check_cause VERSION KIND
check_cause() {
    local patterns pattern
    case $2 in
        bad-migration) patterns=('shop_migrate.*exit code 1' "flaw_$1") ;;
        crash | second-crashes) patterns=('shop_web.*exit code 1' "flaw_$1") ;;
        unhealthy) patterns=('shop_web.*health' "flaw_$1") ;;
        no-command) patterns=('shop_migrate.*python3') ;;
        missing-image) patterns=("$IMAGE") ;;
    esac
    for pattern in "${patterns[@]}"; do
        sed -n '/^last log lines\|^error/,$p' "$output" | grep -q "$pattern" || fail "the error lacks '$pattern'"
    done
}

# Runs the command of a deployment and its fault. Sets `status`, which is "killed" or the exit code, and `ended`: run KIND FAULT
run() {
    local kind=$1 fault=$2 command=(bulkhead stack deploy -c "$applications/django/compose.yaml" shop) started killer='' cli
    local leader task_exit=': (failed|rejected)'
    local span=${DURATIONS[$kind]:-10000} downtime=$((RANDOM % 4000)) is_early=$((RANDOM % 5 == 0))
    local leader_delay=$((span * (RANDOM % 100) / 100)) cli_delay=$((span * (RANDOM % 100) / 200))
    [ "$kind" != rollback ] || command=(bulkhead stack rollback -y shop)
    [ "$kind" != good ] || task_exit=': complete'
    leader=$(bulkhead dev status --format json | jq -r '.[] | select(.leader) | .name')
    started=$(now_ms)
    : >"$output"
    "${command[@]}" >"$output" 2>&1 &
    cli=$!
    if [ "$fault" = leader-at-exit ]; then
        step "  killing the leader when a task exits, for $downtime ms"
        kill_node "$leader" $downtime await_output "$task_exit" &
        killer=$!
    elif [[ $fault == leader* ]]; then
        step "  killing the leader after $leader_delay ms, for $downtime ms"
        kill_node "$leader" $downtime sleep_ms $leader_delay &
        killer=$!
    fi
    if [[ $fault == *cli* ]]; then
        if [ $is_early = 1 ]; then
            cli_delay=$((cli_delay % 300))
            step "  killing the CLI after $cli_delay ms"
        else
            step "  killing the CLI $cli_delay ms after its commit"
            await_output "$COMMITTED"
        fi
        sleep_ms $cli_delay
        kill -KILL $cli 2>/dev/null || true
    fi
    status=0
    wait $cli 2>/dev/null || status=$?
    ended=$EPOCHREALTIME
    [ $status != 137 ] || status=killed
    step "  exit code: $status, after $(($(now_ms) - started)) ms"
    [ -z "$killer" ] || wait "$killer" || fail "the leader was not killed and restarted"
    eventually "the managers are ready" managers_are_ready
}

# Carries out one deployment and checks it. Updates `serving`, `undone` and `revision`: deploy VERSION KIND FAULT
deploy() {
    local version=$1 kind=$2 fault=$3 began=$EPOCHREALTIME wanted=$1 expected=rolled_back status ended latest number result
    case $kind in
        good) expected=succeeded ;;
        rollback) expected=succeeded wanted=$undone ;;
        missing-image) expected=none ;;
    esac
    run "$kind" "$fault"
    if [ "$status" = killed ]; then
        # The request of the killed CLI may still be on its way.
        sleep 3
        eventually "the deployment has ended without its CLI" has_result
        ended=$EPOCHREALTIME
    fi
    latest=$(latest_revision)
    read -r number result <<<"$latest"
    [ "$number" != "$revision" ] || result=none
    step "  revision: $result"
    if [ "$status" = killed ] && [ "$result" = none ] && ! grep -q "$COMMITTED" "$output"; then expected=none; fi
    [ "$result" = "$expected" ] || fail "the result in the history is '$result', not '$expected'"
    [ "$result" = none ] || { undone=$serving revision=$((revision + 1)); }
    [ "$number" = "$revision" ] || fail "the history ends with revision $number, not $revision"

    if [ "$result" = succeeded ]; then
        [[ $status == 0 || $status == killed ]] || fail "the deployment has succeeded, but its exit code is $status"
        serving=$wanted
        is_migrated "$serving" 1 || fail "the migration is not applied"
    elif [ "$status" = killed ]; then
        eventually "version $serving serves again" serves "$serving"
        ended=$EPOCHREALTIME
    else
        [ "$status" != 0 ] || fail "the deployment has failed, but its exit code is 0"
        check_cause "$version" "$kind"
    fi
    serves "$serving" "$ended" || fail "a version other than $serving has responded after the deployment"
    if [ "$result" != succeeded ] && [ "$kind" != second-crashes ]; then
        serves "$serving" "$began" || fail "the broken version has responded"
    fi
    [ "$kind" != bad-migration ] || is_migrated "$version" 0 || fail "a part of the failed migration is applied"
    check_requests
    eventually "both replicas respond" both_replicas_respond "$ended"
}

save_reports() {
    local status=$? node
    set +e
    [ $status = 0 ] || cat "$output" >&2
    if [ -n "${REPORTS:-}" ]; then
        mkdir -p "$REPORTS"
        cp "$work"/logs/* "$REPORTS"
        for node in manager-{1..3} worker-{1,2}; do bulkhead dev logs "$node" >"$REPORTS/$node.log" 2>&1; done
    fi
    (exit $status)
    clean_up
}

RANDOM=${SEED:-1}
make_schedule
step "seed ${SEED:-1}: ${schedule[*]}"
mkdir "$work/logs"
requests=$work/logs/requests.txt output=$work/logs/deployment-1.txt
trap save_reports EXIT

step "building the images"
claim_addresses
MANAGERS=3 start_cluster
# shellcheck source=tests/applications/images/postgres.sh
. "$applications/images/postgres.sh"
cp -r "$applications/django/shop" "$(image_files shop)/app"
chmod -R a+rX "$(image_files shop)"
release 1 good

step "deploying version 1"
export UPDATE_ORDER=start-first
run good none
[ "$status" = 0 ] || fail "the first deployment has failed"
# shellcheck disable=SC2034 # `draw` uses the deck
version=1 serving=1 revision=1 orders=()
python3 "$applications/django/load.py" "$BULKHEAD_DEV_SUBNET".{4,5}":$PORT" >>"$requests" &
load=$!

for entry in "${schedule[@]}"; do
    draw orders "${ORDERS[@]}"
    version=$((version + 1)) UPDATE_ORDER=$card
    output=$work/logs/deployment-$version.txt
    step "version $version at $(date -u +%T): $entry, $UPDATE_ORDER"
    release $version "${entry%:*}"
    deploy $version "${entry%:*}" "${entry#*:}"
done

kill $load
check_requests
check_writes
step "${#schedule[@]} deployments, $(wc -l <"$requests") requests, $(wc -l <"$work/acknowledged") writes"
