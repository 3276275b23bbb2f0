#!/usr/bin/env bash
# Every built-in scenario of `chaos run` passes ten times in a row, while another process keeps one CPU busy. Each run has a new
# cluster. Several instances of this script can run at the same time.
#
#   SCENARIOS  names from `bulkhead chaos run --help`; the default is all of them
#   ROUNDS     the number of runs of each scenario
#   BUSY       0 leaves out the busy process
#   REPORTS    the directory that keeps the report and the logs of each failed run
#
#   SCENARIOS=lose-leader ROUNDS=1 BULKHEAD_BIN=DIRECTORY bash tests/scenarios/scenarios.sh
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/../applications/lib.sh"

here=$(realpath "$(dirname "$0")")
reports=$(realpath -m "${REPORTS:-$here/../../target/scenarios}")
claim_addresses

# One line for each scenario: its name, what it tests, and its driver.
built_in=$(bulkhead chaos run --help | awk '
    /^Scenarios that test your stack/ { subject = "stack"; next }
    /^Scenarios that test Bulkhead/ { subject = "cluster"; next }
    !NF { subject = "" }
    subject && /^  [a-z]/ { print $1, subject, subject == "cluster" ? "netns" : /needs root/ ? "compose" : "loopback" }')
for subject in stack cluster; do
    grep -q " $subject " <<<"$built_in" || fail "the help lists no scenario for a $subject"
done
scenarios=${SCENARIOS:-$(cut -d ' ' -f 1 <<<"$built_in")}
for scenario in ${scenarios//,/ }; do
    grep -q "^$scenario " <<<"$built_in" || fail "unknown scenario '$scenario'"
done

# test_cluster SCENARIO DRIVER DIRECTORY
test_cluster() {
    bulkhead chaos run --driver "$2" --state "$work/state" --report "$3/report" "$1"
}

# test_stack SCENARIO DRIVER DIRECTORY
test_stack() {
    local subnet=$BULKHEAD_DEV_SUBNET status=0 node
    [ "$2" != compose ] || subnet=10.${subnet#127.}
    bulkhead dev up --driver "$2" --managers 3 --workers 2 --subnet "$subnet" &&
        bulkhead image pack "$(command -v bulkhead-probe)" -t web:1 &&
        bulkhead chaos run -c "$here/stack.yml" --stack survivor --probe "http://localhost:$PORT/health" \
            --state "$work/state" --report "$3/report.html" "$1" || status=$?
    if [ "$status" != 0 ]; then
        for node in manager-{1..3} worker-{1,2}; do bulkhead dev logs "$node" >"$3/$node.log" 2>&1; done
    fi
    bulkhead dev down || return
    return "$status"
}

# The loop ends with this script, even if the script is killed.
[ "${BUSY:-1}" = 0 ] || { sh -c "while kill -0 $$; do :; done" 2>/dev/null & }

failures=0
for round in $(seq "${ROUNDS:-10}"); do
    for scenario in ${scenarios//,/ }; do
        read -r _ subject driver < <(grep "^$scenario " <<<"$built_in")
        mkdir -p "$reports"
        directory=$(mktemp -d "$reports/$scenario.$round.XXXX")
        started=$SECONDS status=0
        "test_$subject" "$scenario" "$driver" "$directory" >"$directory/output.log" 2>&1 || status=$?
        if [ "$status" = 0 ]; then
            step "$scenario, round $round: passed after $((SECONDS - started)) s"
            rm -rf "$directory"
        else
            step "$scenario, round $round: FAILED with exit code $status after $((SECONDS - started)) s; see $directory"
            failures=$((failures + 1))
        fi
    done
done
[ "$failures" = 0 ] || fail "$failures runs did not pass"
