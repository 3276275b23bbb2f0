#!/usr/bin/env bash
# `chaos run --explore` finds each planted flaw for at least 9 of 10 seeds, and never reports the corrected application.
#
#   FLAWS          the versions of the application; `none` is the corrected one, which needs about 4m for all single faults
#   EXPLORE_SEEDS  the number of seeds for each version
#   FIRST_SEED     the first of these seeds, to divide them among several instances of this script
#   EXPLORE_TIME   the duration of each search
#   SCENARIOS      built-in scenarios that must not expose the flaws; may be empty
#   REPORTS        the directory that keeps the report and the output of each search with an unexpected result
#
# One flaw with one seed takes about two minutes:
#   FLAWS=no-timeout EXPLORE_SEEDS=1 SCENARIOS= BULKHEAD_BIN=DIRECTORY bash tests/explore/explore.sh
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/../applications/lib.sh"

here=$(realpath "$(dirname "$0")")
flaws=${FLAWS:-no-timeout,no-reconnect,early-ack,none}
seeds=${EXPLORE_SEEDS:-10}
first_seed=${FIRST_SEED:-1}
reports=$(realpath -m "${REPORTS:-$here/../../target/explore}")
scenarios=${SCENARIOS-lose-worker}
declare -A CRITERIA=(["no-timeout"]="Hung requests" ["no-reconnect"]=Recovery ["early-ack"]=Check)
claim_addresses
runs=0

# Tests one version under a new stack name, and sets `status` to the exit code: chaos_run FLAW ARGUMENT...
chaos_run() {
    runs=$((runs + 1)) status=0
    rm -f "$work"/report.*
    FLAW=$1 bulkhead chaos run -c "$here/stack.yml" --stack "ledger$runs" --report "$work/report.html" --state "$work/state" \
        --probe "{url: 'http://localhost:$PORT/', method: POST}" --check "sh '$here/check.sh'" "${@:2}" 2>&1 |
        tee "$work/report.log" || status=$?
    # Only a search removes its stack.
    [ -z "$(bulkhead service ls -q)" ] || bulkhead stack rm --yes "ledger$runs"
}

# Succeeds if the last run has failed in the way that the flaw causes: exposed FLAW
exposed() {
    [ "$status" = 1 ] &&
        jq -e --arg name "${CRITERIA[$1]}" 'any(.criteria[]; .name == $name and (.is_met | not))' "$work/report.json" >/dev/null
}

# Keeps the files of the last run: keep_report NAME
keep_report() {
    local directory
    mkdir -p "$reports"
    directory=$(mktemp -d "$reports/$1.XXXX")
    cp "$work"/report.* "$directory"
    step "unexpected result; see $directory"
}

start_cluster
bulkhead image pack "$(command -v bulkhead-probe)" -t ledger:1

for flaw in ${flaws//,/ }; do
    found=0
    for seed in $(seq "$first_seed" $((first_seed + seeds - 1))); do
        started=$SECONDS
        chaos_run "$flaw" --explore "${EXPLORE_TIME:-10m}" --seed "$seed" --max-recovery 20s
        step "$flaw, seed $seed: exit code $status after $((SECONDS - started)) s"
        if [ "$flaw" = none ]; then
            [ "$status" = 0 ] || { keep_report "$flaw.$seed"; fail "the corrected application did not pass with seed $seed"; }
        elif exposed "$flaw"; then
            found=$((found + 1))
            cp "$work/report.scenario.yml" "$work/$flaw.yml"
            [ "$(grep -c 'fault:' "$work/$flaw.yml")" = 1 ] || fail "one fault is enough for $flaw: $(cat "$work/$flaw.yml")"
        else
            keep_report "$flaw.$seed"
        fi
    done
    [ "$flaw" != none ] || continue
    [ $((found * 10)) -ge $((seeds * 9)) ] || fail "only $found of $seeds seeds found $flaw"

    step "the scenario file exposes $flaw, and the corrected application passes it"
    chaos_run "$flaw" "$work/$flaw.yml"
    exposed "$flaw" || fail "the scenario file does not reproduce $flaw"
    chaos_run none "$work/$flaw.yml"
    [ "$status" = 0 ] || fail "the corrected application fails the scenario of $flaw"

    for scenario in ${scenarios//,/ }; do
        step "$scenario does not expose $flaw"
        # Every version is down while its only node is.
        chaos_run "$flaw" --min-success-rate 0% "$scenario"
        [ "$status" = 0 ] || fail "$flaw does not pass $scenario"
    done
done
