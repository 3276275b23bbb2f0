#!/usr/bin/env bash
# fuzz.sh SECONDS: runs coverage-guided fuzzing on each parser of untrusted input for SECONDS. TARGETS=token,csr selects targets.
# Findings are saved in target/fuzz/findings. The inputs with the best coverage are kept in target/fuzz/corpus for the next run.
set -euo pipefail

seconds=$1
cd "$(dirname "$0")/../.."
directory=${CARGO_TARGET_DIR:-target}/fuzz
host=$(rustc -vV | sed -n 's/^host: //p')
# The flags that `cargo fuzz build --sanitizer none` sets; they work on stable Rust. Linking is dynamic, as libFuzzer's runtime is.
passes="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters"
passes="$passes -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares --cfg fuzzing"
RUSTFLAGS="$passes -L native=${LIBSECCOMP_LIB_PATH:-/usr/lib/$(gcc -print-multiarch)}" CARGO_PROFILE_DEV_OPT_LEVEL=1 \
    CARGO_PROFILE_DEV_DEBUG=line-tables-only CARGO_PROFILE_DEV_INCREMENTAL=false \
    cargo build --locked -p bulkhead-fuzz --features libfuzzer --target "$host" --target-dir "$directory"
binary=$directory/$host/debug/bulkhead-fuzz
mkdir -p "$directory/findings"
names=${TARGETS:-$("$binary" --names)}
failed=()
for name in ${names//,/ }; do
    corpus=$directory/corpus/$name
    mkdir -p "$corpus"
    FUZZ_TARGET=$name "$binary" --seeds "$corpus"
    if ! FUZZ_TARGET=$name "$binary" "$corpus" -max_total_time="$seconds" -timeout=5 -rss_limit_mb=1024 -max_len=65536 \
        -artifact_prefix="$directory/findings/$name-" -print_final_stats=1 >"$directory/$name.log" 2>&1; then
        failed+=("$name")
    fi
    printf '%-18s %s\n' "$name" "$(awk '/stat::number_of_executed_units/ {n=$2} /cov: / {c=$0; sub(/.*cov: /, "", c); sub(/ .*/, "", c)} \
        /stat::peak_rss_mb/ {m=$2} END {printf "%s runs, %s edges covered, %s MiB", n, c, m}' "$directory/$name.log")"
done
if [ "${#failed[@]}" -gt 0 ]; then
    echo "fuzz targets failed: ${failed[*]}; see $directory/NAME.log and $directory/findings" >&2
    exit 1
fi
