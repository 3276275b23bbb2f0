# shellcheck shell=bash
# Runs Compose for the test cluster. The script that sources this file defines `here` and `fail`.

if [ -z "${COMPOSE:-}" ]; then
    if docker compose version >/dev/null 2>&1; then
        COMPOSE="docker compose"
    elif command -v docker-compose >/dev/null; then
        COMPOSE=docker-compose
    else
        fail "Compose not found; on Debian, install it with: apt-get install -y docker.io docker-compose"
    fi
fi

# The file and the project are explicit, because COMPOSE_FILE and COMPOSE_PROJECT_NAME may select the user's application.
run_compose() { $COMPOSE -f "$here/docker-compose.yml" -p "${BULKHEAD_COMPOSE_PROJECT:-bulkhead}" "$@"; }
