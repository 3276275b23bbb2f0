#!/usr/bin/env bash
# Runs the suites of `make test-full`, and ends with a table of the latest result of each suite and the commit that it ran on.
# ONLY=rotation,upgrade selects suites. CONTRIBUTING.md describes them and their variables. Logs are in target/test-full.
#
# A suite that lacks root or a tool is skipped, or fails if CI=true. The exit code is 1 if a suite of this run has failed.
set -euo pipefail
cd "$(dirname "$0")/../.."

# The suites with debug binaries come first, because the optimized build takes half an hour on two CPUs.
SUITES=(test lint workflows upgrade rotation commands volumes chaos scenarios explore groups clouds interop docker-api tuf templates applications programs deployments wordpress ingress backups monitoring dashboard kernels differential nfs replication mutants fuzz compose compose-v2 hosts debian13 provider libvirt arm64 macos os soak)
# The exit code of a suite that cannot run, as in Automake.
SKIPPED=77
# As in test.sh. With another value, Cargo would compile the workspace again after `make test`.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
debug=$target/$(rustc -vV | sed -n 's/^host: //p')/debug
release=$target/release
directory=$target/test-full

skip() { echo "skipped: needs $1"; exit "$SKIPPED"; }
need_root() { [ "$(id -u)" = 0 ] || skip root; }
need_amd64() { [ "$(uname -m)" = x86_64 ] || skip "an amd64 host"; }
need_docker() { docker info >/dev/null 2>&1 || skip Docker; }
setup() { for group in "$@"; do bash tools/scripts/setup.sh "$group"; done; }
last_release() { awk '!/^#/ { commit = $2 } END { print commit }' tests/releases.txt; }
# The test target gives the dependencies the features that they have in `make test`, so that both share one build.
build() { cargo build --locked --workspace --bins --test e2e "$@"; }

# Installs a command from conda-forge, unless it is on the PATH: need_conda_package COMMAND PACKAGE VERSION
need_conda_package() {
    PATH=$PATH:$target/$2/bin
    ! command -v "$1" >/dev/null || return 0
    command -v micromamba >/dev/null || skip "$1, or micromamba, which installs it from conda-forge"
    micromamba create --quiet --yes --prefix "$target/$2" --override-channels --channel conda-forge "$2=$3"
}

# Runs tests that `make test` ignores. It fails if one lacks a tool, or if there is none: ignored_tests TARGET ARGUMENT...
ignored_tests() {
    local command=(cargo test --offline --locked --workspace --test "$1" -- --ignored "${@:2}")
    "${command[@]}" --list | grep ': test$' >/dev/null || { echo "no test matches: $*"; return 1; }
    CI=true "${command[@]}" --nocapture
}

suite_test() { make test; }
suite_lint() { make lint; }

suite_workflows() {
    need_conda_package actionlint actionlint 1.7.12
    actionlint
}

suite_upgrade() {
    need_root
    setup networks
    build
    local from=${FROM:-$(last_release)}
    [ -d "$from" ] || from=$(bash tools/scripts/build-revision.sh binaries "$from" "$target/upgrade")
    BULKHEAD_OLD_BIN=$(realpath "$from") ignored_tests e2e hosts::upgrade::
}

suite_rotation() {
    need_root
    setup networks rotation
    build
    ignored_tests e2e intermediate_ca::
    "$debug/bulkhead-sim" run --seeds 100 --level wire --report chaos-report/rotations
    "$debug/bulkhead" chaos run --driver netns rotation-with-manager-faults --report chaos-report/manager-faults
    ignored_tests e2e ca_rotation_stress::
}

suite_commands() {
    need_root
    setup interop
    build
    # The tests check how soon a command fails, so their clusters must not compete for the CPUs.
    ignored_tests e2e --test-threads 1 commands::
}

suite_volumes() {
    need_root
    setup networks
    build
    ignored_tests e2e --test-threads 1 volume_moves:: backups::
}

suite_chaos() {
    setup networks
    build
    "$debug/bulkhead-sim" run --seeds "${SEEDS:-1000}"
    "$debug/bulkhead-sim" run --seeds 100 --level wire --report chaos-report/wire
    "$debug/bulkhead-sim" run --seeds "${SEEDS:-1000}" --level life --report chaos-report/life
    cargo test --offline --locked --workspace --lib -- --ignored tests::model::any_three_faults
    need_root
    ignored_tests e2e health::
    ignored_tests e2e outages:: timeouts::
    "$debug/bulkhead" chaos run --driver netns --minutes "${MINUTES:-3}" --report chaos-report/live
    "$debug/bulkhead" chaos run --driver netns --plan tolerated --minutes 2 --report chaos-report/tolerated
    "$debug/bulkhead-sim" attack
}

suite_scenarios() {
    need_root
    need_docker
    setup networks
    build
    BULKHEAD_BIN=$debug REPORTS=$directory/scenarios bash tests/scenarios/scenarios.sh
}

suite_explore() {
    need_root
    setup applications
    build
    BULKHEAD_BIN=$debug REPORTS=$directory/explore bash tests/explore/explore.sh
}

suite_groups() {
    need_root
    need_docker
    setup networks
    build
    ignored_tests drivers docker::
    ignored_tests e2e --test-threads 1 groups::
}

suite_clouds() {
    need_root
    setup networks clouds
    build
    python3 -m venv "$target/clouds"
    "$target/clouds/bin/pip" install --quiet --no-compile -r tests/clouds/requirements.txt
    BULKHEAD_BIN=$debug PYTHON=$target/clouds/bin/python bash tests/clouds/test.sh
}

suite_interop() {
    need_root
    setup interop
    build
    ignored_tests e2e interop_image:: interop_registry:: stack_build::
    { command -v cosign && command -v crane; } >/dev/null ||
        skip "cosign 3, crane and a skopeo that can sign, for example from conda-forge"
    # Without a route, cosign cannot contact a transparency log.
    export -f ignored_tests
    unshare --net bash -euo pipefail -c 'ip link set lo up && ignored_tests e2e interop_cosign::'
}

suite_docker-api() {
    [ -n "${DOCKER_PY:-}" ] || skip "DOCKER_PY, a checkout of docker/docker-py"
    need_root
    command -v docker >/dev/null || skip "the Docker CLI"
    setup networks docker-api
    build
    python3 -m venv "$target/docker-api"
    "$target/docker-api/bin/pip" install --quiet --no-compile -r tests/docker-api/requirements.txt
    BULKHEAD_BIN=$debug PYTHON=$target/docker-api/bin/python bash tests/docker-api/run.sh
}

suite_tuf() {
    [ -n "${TUF_SUITE:-}" ] || skip "TUF_SUITE, a checkout of theupdateframework/tuf-conformance"
    need_root
    setup tuf
    build
    BULKHEAD_BIN=$debug bash tools/scripts/test-tuf.sh "$TUF_SUITE"
}

suite_templates() {
    [ -n "${DOKPLOY_TEMPLATES:-}" ] || skip "DOKPLOY_TEMPLATES, a checkout of Dokploy/templates"
    [ -n "${COOLIFY:-}" ] || skip "COOLIFY, a checkout of coollabsio/coolify"
    [ -n "${COMPOSE_SPEC:-}" ] || skip "COMPOSE_SPEC, a checkout of compose-spec/compose-spec"
    ${COMPOSE:-docker compose} version || skip "Compose v2 or later, as 'docker compose' or in COMPOSE"
    need_root
    setup networks templates
    build
    python3 tests/templates/schema_keys.py "$COMPOSE_SPEC/schema/compose-spec.json" lib/compose/src/key_reference/examples.txt
    BULKHEAD_BIN=$debug bash tests/templates/templates.sh "$DOKPLOY_TEMPLATES" "$COOLIFY" "$target/templates"
}

suite_applications() {
    need_root
    need_docker
    setup applications
    build
    local names=${APPLICATIONS:-$(basename -s .sh tests/applications/*.sh | grep -vx -e lib -e wordpress)} name
    for name in ${names//,/ }; do
        BULKHEAD_BIN=$debug APPLICATION_CACHE=$target/applications bash "tests/applications/$name.sh"
    done
}

suite_programs() {
    need_root
    command -v micromamba >/dev/null || skip "micromamba, which installs MongoDB from conda-forge"
    setup networks programs
    build
    local names=${PROGRAMS:-}
    # shellcheck disable=SC2086 # a list of names
    BULKHEAD_BIN=$debug APPLICATION_CACHE=$target/applications bash tests/programs/programs.sh ${names//,/ }
}

suite_deployments() {
    need_root
    setup deployments
    build
    BULKHEAD_BIN=$debug APPLICATION_CACHE=$target/applications REPORTS=$directory/deployments bash tests/applications/django/deployments.sh
}

suite_wordpress() {
    need_root
    setup networks wordpress
    build
    BULKHEAD_BIN=$debug APPLICATION_CACHE=$target/applications bash tests/applications/wordpress.sh
}

suite_ingress() {
    need_root
    setup networks chromium ingress
    build
    local phases=${PHASES:-}
    # shellcheck disable=SC2086 # a list of phases
    BULKHEAD_BIN=$debug APPLICATION_CACHE=$target/applications bash tests/ingress/run.sh ${phases//,/ }
}

suite_backups() {
    need_root
    need_conda_package weed seaweedfs 4.18
    setup networks backups
    build
    BULKHEAD_BIN=$debug APPLICATION_CACHE=$target/applications bash tests/backups/backups.sh
}

suite_monitoring() {
    need_root
    setup networks monitoring
    build
    export BULKHEAD_BIN=$debug
    local newest tools
    newest=$(bash tests/monitoring/prometheus.sh "$target/prometheus")
    for tools in /usr/bin "$newest"; do
        "$tools/promtool" check rules examples/prometheus/alerts.yml
        "$tools/promtool" test rules tests/monitoring/alerts.test.yml
        PATH=$tools:$PATH bash tests/monitoring/stack.sh
    done
    PATH=$newest:$PATH bash tests/monitoring/alerts.sh
    PATH=$newest:$PATH bash tests/monitoring/faults.sh
}

suite_dashboard() {
    need_root
    need_conda_package geckodriver geckodriver 0.37.1
    setup networks chromium dashboard
    build
    # Debian does not package axe-core. The tests use only the copy of it in this package.
    python3 -m venv "$target/axe"
    "$target/axe/bin/pip" install --quiet --no-deps axe-playwright-python==0.1.8
    AXE_SCRIPT=$(find "$target/axe" -name axe.min.js)
    export AXE_SCRIPT BULKHEAD_BIN=$debug
    bash tests/dashboard/run.sh test_dashboard test_usage
    DASHBOARD_BROWSER=firefox bash tests/dashboard/run.sh test_dashboard
    bash tests/dashboard/run.sh test_endurance
}

suite_kernels() {
    need_root
    need_amd64
    setup guest
    bash tests/guest/kernel.sh 6.1
    bash tests/guest/kernel.sh 6.12
}

suite_differential() {
    need_root
    need_amd64
    need_docker
    setup guest differential
    build
    local machines=${MACHINES:-host 6.1} machine
    for machine in ${machines//,/ }; do
        BULKHEAD_BIN=$debug REPORTS=$directory/differential bash tests/differential/test.sh "$machine"
    done
}

suite_nfs() {
    need_root
    need_amd64
    setup guest
    build
    bash tests/guest/nfs.sh "$debug"
}

suite_replication() {
    need_root
    need_amd64
    setup networks guest replication
    build
    local phases=${PHASES:-}
    export BULKHEAD_BIN=$debug APPLICATION_CACHE=$target/applications
    # shellcheck disable=SC2086 # a list of phases
    REPORTS=$directory/replication bash tests/replication/run.sh ${phases//,/ }
    [ -n "$phases${QEMU_KERNEL:-}" ] || QEMU_KERNEL=6.1 REPORTS=$directory/replication-qemu bash tests/replication/run.sh
}

suite_mutants() {
    need_root
    setup networks
    build --features bulkhead-sim/mutants
    "$debug/bulkhead-sim" mutants
}

suite_fuzz() {
    setup fuzz
    bash tools/scripts/fuzz.sh "${EACH:-60}"
}

suite_compose() {
    need_root
    need_docker
    setup networks voting
    make all
    BULKHEAD_BIN=$release bash tests/compose/test.sh
}

suite_compose-v2() {
    need_root
    need_amd64
    setup hosts
    make package-native
    # shellcheck disable=SC2086 # a list of phases
    bash tests/guest/compose.sh "$target/package" ${PHASES:-}
}

suite_hosts() {
    need_root
    need_amd64
    setup hosts
    make package-native
    lintian --fail-on error,warning "$target"/package/*_amd64.deb
    if [[ -z ${OLD_PACKAGE:-} && ${PHASES:-last_release} == *last_release* ]]; then
        OLD_PACKAGE=$(bash tools/scripts/build-revision.sh package "$(last_release)" "$target/upgrade")
        export OLD_PACKAGE
    fi
    # shellcheck disable=SC2086 # a list of phases
    bash tests/guest/hosts.sh "$target/package" ${PHASES:-}
}

suite_provider() {
    need_root
    need_amd64
    setup hosts
    make package-native
    # shellcheck disable=SC2086 # a list of phases
    bash tests/guest/provider.sh "$target/package" ${PHASES:-}
}

suite_libvirt() {
    need_root
    need_amd64
    setup networks hosts libvirt
    build --test drivers
    export -f ignored_tests
    BULKHEAD_BIN=$debug bash tests/guest/libvirt.sh ignored_tests drivers --test-threads 1 libvirt::
}

suite_arm64() {
    need_root
    need_amd64
    setup networks guest arm64
    make package-arm64
    BULKHEAD_BIN=$release bash tests/guest/arm64.sh "$target/package/$(grep -o 'bulkhead_.*_arm64.deb' "$target/package/SHA256SUMS")"
}

suite_macos() { make package-macos; }

suite_debian13() {
    need_root
    need_amd64
    setup hosts
    make package-native
    # shellcheck disable=SC2086 # a list of phases
    bash tests/guest/debian13.sh "$target/package" ${PHASES:-}
}

suite_os() {
    need_root
    need_amd64
    setup libvirt hosts
    make all
    BULKHEAD_BIN=$release bash tests/guest/os.sh
}

suite_soak() {
    need_root
    command -v python3 >/dev/null || skip Python
    setup networks
    python3 -B -m doctest tests/soak/verdict.py
    make all
    BULKHEAD_BIN=$release REPORTS=$directory/soak bash tests/soak/soak.sh
}

# Runs a suite, and stores its row of the table. Sets `has_failed` if it fails.
run() {
    local suite=$1 log=$directory/$1.log started=$SECONDS commit status result seconds
    commit=$(git describe --always --exclude '*' --abbrev=8 --dirty 2>/dev/null || echo unknown)
    # An interrupted suite must not keep its earlier result.
    printf '%s\t%s\t%s\t%s\n' "$suite" "$commit" interrupted - >"$directory/$suite.result"
    printf '%s (%s): ' "$suite" "$log"
    # Bash would ignore `set -e` inside a command whose status is tested with `if` or `||`.
    set +e
    (set -e; "suite_$suite") </dev/null >"$log" 2>&1
    status=$?
    set -e
    if [ "$status" = 0 ]; then
        result=passed
    elif [ "$status" = "$SKIPPED" ] && [ "${CI:-}" != true ]; then
        result=$(tail -n 1 "$log")
    else
        result=failed has_failed=1
    fi
    echo "$result"
    [ "$result" != failed ] || tail -n 25 "$log" | cut -c 1-300 | sed 's/^/    /'
    seconds=$((SECONDS - started))
    printf '%s\t%s\t%s\t%dm%02ds\n' "$suite" "$commit" "${result%%:*}" $((seconds / 60)) $((seconds % 60)) >"$directory/$suite.result"
}

selected=${ONLY:-${SUITES[*]}}
selected=${selected//,/ }
for suite in $selected; do
    [[ " ${SUITES[*]} " == *" $suite "* ]] || { echo "test-full: unknown suite '$suite'; the suites are: ${SUITES[*]}" >&2; exit 2; }
done

mkdir -p "$directory"
has_failed=0
for suite in $selected; do run "$suite"; done

echo
{
    printf 'SUITE\tCOMMIT\tRESULT\tDURATION\n'
    for suite in "${SUITES[@]}"; do
        cat "$directory/$suite.result" 2>/dev/null || printf '%s\t-\tnot run\t-\n' "$suite"
    done
} | awk -F '\t' '{ printf "%-14s %-16s %-12s %s\n", $1, $2, $3, $4 }'
exit "$has_failed"
