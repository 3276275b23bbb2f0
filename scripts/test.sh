#!/usr/bin/env bash
# Builds and runs every test: `make test`. It uses `cargo test` and no other runner, since a fresh toolchain has none.
#
# The end-to-end tests wait for a good part of their time, so the unit tests are compiled meanwhile, at the lowest priority. They
# run afterwards, by themselves. Every command names the whole workspace: with fewer crates, the packages would have other
# features and be compiled again.
set -euo pipefail
cd "$(dirname "$0")/.."

# Data for incremental builds only slows a build of everything.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
# Two tests for each processor, as `Place` in tests/src/place.rs allows two clusters for each.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((2 * $(nproc)))}

cargo build --locked --workspace --bins --examples --test '*'
# Started without cargo, which would wait for the build beside it.
e2e=$(cargo test --locked --workspace --test e2e --no-run --message-format json |
    sed -n 's/.*"executable":"\([^"]*\/e2e-[^"]*\)".*/\1/p')

others=(cargo test --locked --workspace --exclude bulkhead-tests)
# If this build fails, the last command builds again and says why.
nice -n 19 "${others[@]}" --no-run >/dev/null 2>&1 &
failed=0
(cd tests && "$e2e") || failed=1
wait
"${others[@]}" --no-fail-fast || failed=1
# The guest runs last, so that its emulated CPU does not compete with the other tests.
bash tests/guest/kernel.sh 6.1 --quick || failed=1
exit "$failed"
