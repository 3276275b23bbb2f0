#!/usr/bin/env bash
# PostgreSQL keeps its rows on `./data` across a task restart, a redeployment, `stack rm` and a power loss of its node.
# A second stack then starts from a copy of that data in its own `./data`. The client runs on the other node.
# shellcheck source=tests/applications/lib.sh
. "$(dirname "$0")/lib.sh"

umask 022 # the user postgres reads the configuration
mkdir -p "$work/shop/conf"
cd "$work/shop"
cat >compose.yaml <<'END'
services:
  db:
    image: postgres:1
    command: postgres -c config_file=/etc/postgresql/postgresql.conf
    environment: {POSTGRES_PASSWORD: example}
    volumes: ["./data:/var/lib/postgresql/data", "./conf:/etc/postgresql"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 5s, start_period: 5m}
    deploy: {placement: {constraints: [node.name == worker-1]}}
  client:
    image: postgres:1
    entrypoint: [sleep, infinity]
    init: true
    environment: {PGHOST: db, PGUSER: postgres, PGPASSWORD: example, PGCONNECT_TIMEOUT: 10}
    deploy: {placement: {constraints: [node.name == worker-2]}}
END

stack=shop
configure() { printf "listen_addresses = '*'\njit = off\nmax_connections = %s\n" "$1" >conf/postgresql.conf; }
deploy() { bulkhead stack deploy "$stack" --wait-timeout 10m >"$work/deploy.log" 2>&1 || fail "$(cat "$work/deploy.log")"; }
sql() { bulkhead exec "${stack}_client" -- psql -qAt -c "$1"; }
# Checks that the table has this many rows, and adds 1,000.
check_and_add_rows() {
    eventually "the table has $1 rows" prints "$1" sql 'SELECT count(*) FROM orders'
    sql 'INSERT INTO orders SELECT generate_series(1, 1000)'
}

step "building the image"
start_cluster
# shellcheck source=tests/applications/images/postgres.sh
. "$applications/images/postgres.sh"

step "deploying"
configure 30
deploy
grep -q 'volume shop_local.data' "$work/deploy.log" || fail "the deployment does not name the volume: $(cat "$work/deploy.log")"
eventually "the client connects" sql 'CREATE TABLE IF NOT EXISTS orders (id int)'
check_and_add_rows 0
output=$(bulkhead exec shop_db -- sh -c 'echo evil >/bin/sh' 2>&1) && fail "root has overwritten /bin/sh"
[[ $output == *"Read-only file system"* ]] || fail "unexpected error for /bin/sh: $output"

step "restarting the task"
bulkhead service restart shop_db >/dev/null
check_and_add_rows 1000

step "deploying a changed configuration"
configure 40
deploy
eventually "the configuration is updated" prints 40 sql 'SHOW max_connections'
check_and_add_rows 2000

step "cutting the power of the database's node"
bulkhead dev kill worker-1 >/dev/null
bulkhead dev start worker-1 >/dev/null
check_and_add_rows 3000

step "removing the stack and deploying it again"
bulkhead stack rm -y shop >/dev/null
deploy
check_and_add_rows 4000

step "starting another stack from a local data directory"
bulkhead stack rm -y shop >/dev/null
mkdir data
bulkhead volume export shop_local.data | tar -x -C data --numeric-owner
# A database is too large to upload with each deployment.
sed -i 's|"./data:\([^"]*\)"|{type: bind, source: ./data, target: \1, x-persist: true}|' compose.yaml
stack=copy
deploy
check_and_add_rows 5000
configure 50
deploy
check_and_add_rows 6000
