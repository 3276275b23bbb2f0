#!/usr/bin/env bash
# soak.sh CHAOS HOURS: runs consecutive chaos campaigns on real clusters until HOURS have passed or an invariant is violated.
# BULKHEAD_BIN: directory of the binaries. REPORT: report directory. FROM: first seed. LENGTH: minutes per campaign.
set -euo pipefail

chaos=$1 hours=$2
bin=${BULKHEAD_BIN:-target/release} report=${REPORT:-soak-report} seed=${FROM:-1} length=${LENGTH:-20}
plans=(mixed rotation mixed partition mixed leader quorum disk clock)
[ "$(id -u)" = 0 ] || { echo "soak: tests on real clusters need root" >&2; exit 3; }
seconds=$(awk "BEGIN { print int($hours * 3600) }")
mkdir -p "$report"
while [ "$SECONDS" -lt "$seconds" ]; do
    plan=${plans[$(((seed - 1) % ${#plans[@]}))]}
    left=$(awk "BEGIN { left = ($seconds - $SECONDS) / 60; print left < 1 ? 1 : (left < $length ? left : $length) }")
    printf '== seed %s, %s, %s minutes\n' "$seed" "$plan" "$left"
    "$chaos" run --driver netns --bin "$bin" --plan "$plan" --minutes "$left" --seed "$seed" --report "$report/$seed" | tail -n 3
    seed=$((seed + 1))
done
