#!/usr/bin/env bash
# Deploys unmodified programs, and checks that each does its work: programs.sh [NAME...]. `make test-full ONLY=programs` runs it.
#
# Each directory here is one program. Its compose.yaml is written for Docker, and must not work around Bulkhead. Its check.sh uses
# the program, mostly from the service `client`, which common.yaml adds. An entrypoint.sh takes the steps of the program's usual image.
#
# ENGINE=docker runs the same files with Docker Compose, which shows whether Bulkhead or the test is at fault.
programs=$(realpath "$(dirname "$0")")
if [ -z "${IN_NETWORK_NAMESPACE:-}" ]; then
    # Only the downloads get a network.
    # shellcheck source=tests/applications/lib.sh
    . "$programs/../applications/lib.sh"
    # shellcheck source=tests/programs/image.sh
    . "$programs/image.sh"
    for name in "$@"; do [ -e "$programs/$name/check.sh" ] || fail "$programs has no program '$name'"; done
    PROGRAMS_IMAGE=$(cached_image)
    export PROGRAMS_IMAGE
    rm -r "$work"
fi
# shellcheck source=tests/isolated.sh
. "$programs/../isolated.sh"

# The time limit only ends a command that hangs.
limited() { timeout --foreground "${WAIT_TIMEOUT:-300}" "$@"; }

# These functions act on the project in Compose's variables. `inside SERVICE COMMAND...` runs a command in a container.
case ${ENGINE:-bulkhead} in
bulkhead)
    prepare() { start_cluster; bulkhead image load "$PROGRAMS_IMAGE"; }
    deploy() { bulkhead stack deploy; }
    inside() { limited bulkhead exec -T "${COMPOSE_PROJECT_NAME}_$1" -- "${@:2}"; }
    logs() { bulkhead service logs "${COMPOSE_PROJECT_NAME}_$1"; }
    diagnose() { show_services; }
    remove() { bulkhead stack rm --yes "$COMPOSE_PROJECT_NAME"; }
    ;;
docker)
    prepare() { docker load --input "$PROGRAMS_IMAGE"; }
    deploy() { docker compose up --detach; }
    inside() { limited docker compose exec -T "$@"; }
    logs() { docker compose logs "$1"; }
    diagnose() { docker compose logs --tail 30; }
    remove() { docker compose down --volumes; }
    ;;
*) fail "ENGINE must be bulkhead or docker" ;;
esac

client() { inside client "$@"; }
fetch() { client curl --silent --show-error --fail --max-time 60 "$@"; }

# Succeeds if a command succeeds, and prints a line that matches an extended regular expression: matches PATTERN COMMAND...
matches() {
    local output
    output=$("${@:2}" 2>&1) && grep -qE -- "$1" <<<"$output" || { echo "expected a match for '$1', got '$output'"; return 1; }
}

# Deploys, checks and removes a program. The first command that fails ends the shell.
test_program() {
    set -e
    export COMPOSE_PROJECT_NAME=programs-$1 COMPOSE_FILE=$programs/$1/compose.yaml:$programs/common.yaml
    trap '[ $? = 0 ] || diagnose || true; remove' EXIT
    trap 'echo "FAILED: line $LINENO: $BASH_COMMAND"' ERR
    deploy
    # shellcheck source=/dev/null
    . "$programs/$1/check.sh"
}

names=("$@") failures=()
[ $# != 0 ] || mapfile -t names < <(find "$programs" -mindepth 1 -maxdepth 1 -type d -printf '%f\n' | sort)
prepare >/dev/null
# Bash would ignore `set -e` inside a command whose status is tested with `if` or `||`.
set +e
for name in "${names[@]}"; do
    started=$SECONDS
    (test_program "$name") </dev/null >"$work/output" 2>&1
    status=$?
    if [ $status = 0 ]; then
        step "$name passed in $((SECONDS - started)) s"
    else
        step "$name FAILED"
        sed 's/^/    /' "$work/output"
        failures+=("$name")
    fi
done
[ ${#failures[@]} = 0 ] || fail "${#failures[@]} of ${#names[@]} programs: ${failures[*]}"
