#!/usr/bin/env bash
# Builds and runs the tests of `make test`. It prints one line for each suite, the output of the failed tests, and the totals.
# target/test-results has the log of each suite, and results.tsv with the result of each test (see test-results.awk).
#
# It uses Rust's own test harness, since a fresh toolchain has no other runner. The end-to-end tests spend much of their time
# waiting, so the unit tests are compiled concurrently at the lowest priority and run afterwards, on their own. Every command
# selects the whole workspace: with fewer crates, the dependencies would get different features and be recompiled.
set -euo pipefail
cd "$(dirname "$0")/../.."

# Incremental compilation only slows down a full build.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
# Two tests per CPU, because `TestResourceReservation` in tests/src/isolation.rs allows two clusters per CPU.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((2 * $(nproc)))}
# The launcher's tests need not build the binaries that they start.
export BULKHEAD_TEST_PREBUILT=1
# This limit only stops a suite that hangs, so that its log is reported.
SUITE_TIMEOUT=40m

directory=$(realpath -m "${CARGO_TARGET_DIR:-target}/test-results")
results=$directory/results.tsv
rm -rf "$directory"
mkdir -p "$directory"
: >"$results"

# Prints the totals of the results on stdin.
totals() { awk -F '\t' '{ n[$1]++ } END { printf "%d passed, %d failed, %d skipped", n["passed"], n["failed"], n["skipped"] }'; }
log_of() { echo "$directory/${1//[\/ ]/-}.log"; }

# Runs a command that prints the output of Rust's test harness, and records its results: run SUITE DIRECTORY COMMAND...
run() {
    local suite=$1 started=$SECONDS status=0 rows
    (cd "$2" && timeout --foreground "$SUITE_TIMEOUT" "${@:3}") </dev/null >"$(log_of "$suite")" 2>&1 || status=$?
    rows=$(LC_ALL=C awk -v suite="$suite" -v status="$status" -f tools/scripts/test-results.awk "$(log_of "$suite")")
    [ -n "$rows" ] || return 0
    echo "$rows" >>"$results"
    printf '%-50s %s (%d s)\n' "$suite" "$(totals <<<"$rows")" $((SECONDS - started))
}

# Builds test binaries, and prints the crate's directory and the path of each: test_binaries CARGO-ARGUMENT...
test_binaries() {
    bash tools/scripts/cargo-quiet.sh test --locked --workspace --no-run --message-format json-render-diagnostics "$@" |
        sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"profile":{[^}]*"test":true}.*"executable":"\([^"]*\)".*|\1\t\2|p' | sort
}

# Runs the test binaries that a file of `test_binaries` lists.
run_binaries() {
    local crate binary name
    while IFS=$'\t' read -r crate binary; do
        name=$(basename "${binary%-*}")
        run "${crate#"$(pwd -P)"/} $name" "$crate" "$binary" --color never
    done <"$1"
}

# Records the failure of a step that has no tests of its own: fail_step SUITE REASON
fail_step() { printf 'failed\t%s\t(the suite)\t%s\n' "$1" "$2" >>"$results"; }

finish() {
    local suite log
    while read -r suite; do
        log=$(log_of "$suite")
        printf '\n== %s failed; its log is %s\n' "$suite" "$log"
        if grep -aq '^failures:' "$log"; then
            # A failed cluster test prints the logs of its nodes after the message of its panic.
            awk '/^---- .* ----\r?$/ { print; left = 0 } / panicked at / { left = 25 } left-- > 0' "$log"
        else
            tail -n 25 "$log"
        fi | cut -c 1-300
    done < <(awk -F '\t' '$1 == "failed" && !seen[$2]++ { print $2 }' "$results")
    echo
    awk -F '\t' '$1 == "skipped" { print $4 }' "$results" | sort | uniq -c | sed 's/^ *\([0-9]*\) /\1 skipped: /'
    awk -F '\t' '$1 == "failed" { print "failed: " $2 ": " $3 ($4 ? ": " $4 : "") }' "$results"
    totals <"$results"
    echo
    if grep -q '^failed' "$results"; then exit 1; fi
    exit 0
}

echo "Building the binaries and the end-to-end tests. The first build takes several minutes."
if ! { bash tools/scripts/cargo-quiet.sh build --locked --workspace --bins --examples --test '*' &&
    test_binaries --test e2e >"$directory/e2e.binaries"; } 2>&1 | tee "$(log_of build)"; then
    fail_step build "does not compile"
    finish
fi

(renice -n 19 -p "$BASHPID" >/dev/null && test_binaries --exclude bulkhead-tests) >"$directory/unit.binaries" 2>"$(log_of build)" &
build=$!
echo "Running the tests. Each suite's log is in $directory."
run_binaries "$directory/e2e.binaries"
if wait "$build"; then run_binaries "$directory/unit.binaries"; else fail_step build "the unit tests do not compile"; fi
run "examples in doc comments" . cargo test --locked --workspace --doc --no-fail-fast -- --color never

# The guest runs last, so that its emulated CPU does not compete with the other tests.
if [ "$(id -u)" = 0 ] && [ "$(uname -m)" = x86_64 ]; then
    run "guest with Linux 6.1" . bash tests/guest/kernel.sh 6.1 --quick
elif [ "${CI:-}" = true ]; then
    echo "the guest needs root on an amd64 host" >"$(log_of guest)"
    fail_step guest "CI=true allows no skipping"
else
    printf 'skipped\tguest\t(the suite)\tneeds root on an amd64 host\n' >>"$results"
fi
finish
