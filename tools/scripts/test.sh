#!/usr/bin/env bash
# Builds and runs every test: `make test`. It uses `cargo test` and no other runner, since a fresh toolchain has none.
#
# The end-to-end tests spend much of their time waiting, so the unit tests are compiled concurrently at the lowest priority and
# run afterwards, on their own. Every command selects the whole workspace: with fewer crates, the dependencies would get different
# features and be recompiled.
set -euo pipefail
cd "$(dirname "$0")/../.."

# Incremental compilation only slows down a full build.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
# Two tests per CPU, because `TestResourceReservation` in tests/src/isolation.rs allows two clusters per CPU.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((2 * $(nproc)))}

cargo build --locked --workspace --bins --examples --test '*'
# The e2e binary is run directly, because cargo would block on the concurrent build.
e2e=$(cargo test --locked --workspace --test e2e --no-run --message-format json |
    sed -n 's/.*"executable":"\([^"]*\/e2e-[^"]*\)".*/\1/p')

others=(cargo test --locked --workspace --exclude bulkhead-tests)
# If this build fails, the `cargo test` below rebuilds and reports the error.
nice -n 19 "${others[@]}" --no-run >/dev/null 2>&1 &
build=$!
log=$(mktemp)
trap 'rm -f "$log"' EXIT
failed=0
(cd tests && "$e2e") 2>&1 | tee "$log" || failed=1
wait "$build" || true
"${others[@]}" --no-fail-fast 2>&1 | tee -a "$log" || failed=1
# The guest runs last, so that its emulated CPU does not compete with the other tests.
bash tests/guest/kernel.sh 6.1 --quick || failed=1

# The output has thousands of lines, so its end repeats what failed.
if grep -q '^failures:' "$log"; then
    printf '\nFailed tests:\n'
    sed -n '/^failures:/,/^test result:/p' "$log" | grep -A 4 --no-group-separator ' panicked at ' | cut -c 1-300 || true
    grep '^test .* FAILED$' "$log" || true
fi
[ "$(id -u)" = 0 ] || echo "The tests that need root were skipped, although they are listed as passed. Run: sudo make test" >&2
exit "$failed"
