#!/usr/bin/env bash
# Demo: starts a local cluster, runs a service with a secret, and shows what happens when nodes and processes fail.
# Every command is printed before it runs. BULKHEAD_BIN is the directory of the binaries. KEEP=1 leaves the cluster running.
set -euo pipefail

bin=$(cd "${BULKHEAD_BIN:-target/release}" && pwd)
subnet=${DEMO_SUBNET:-127.77.0}
fail() { printf 'demo: %s\n' "$*" >&2; exit 1; }
command -v curl >/dev/null || fail "curl is missing: apt-get install -y curl"

work=$(mktemp -d "${TMPDIR:-/tmp}/bulkhead-demo.XXXXXX")
chmod 711 "$work" # every node's user must be able to traverse it
export PATH="$bin:$PATH" XDG_CONFIG_HOME="$work/config" BULKHEAD_DEV_DIR="$work/dev"
unset BULKHEAD_CONTEXT BULKHEAD_SOCKET BULKHEAD_CREDENTIAL BULKHEAD_SIGNING_KEY

say() { printf '\n== %s\n' "$*"; }
run() { printf '\n$ %s\n' "$*"; "$@"; }
# Retries a command until it succeeds. Fails after $1 seconds.
within() {
    local end=$((SECONDS + $1)); shift
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$end" ] || fail "timed out waiting for: $*"
        sleep 0.1
    done
}
cleanup() {
    local code=$?
    trap - EXIT
    if [ "${KEEP:-0}" = 1 ] && [ $code = 0 ]; then
        printf '\nThe cluster is still running. To use it:\n'
        printf '  export PATH=%q:$PATH XDG_CONFIG_HOME=%q BULKHEAD_DEV_DIR=%q BULKHEAD_PASSPHRASE=demo\n' "$bin" "$XDG_CONFIG_HOME" "$BULKHEAD_DEV_DIR"
        printf '  bulkhead %s\n' 'node ls' 'service ps web' 'service scale web=5' 'service logs web'
        # In its own session, so that it outlives this script and does not read from the terminal.
        setsid bulkhead ui --no-open </dev/null >"$work/dashboard-link" 2>"$work/dashboard.log" &
        printf 'To stop it and its dashboard: kill %d; bulkhead dev down; rm -r %q\n' $! "$work"
        within 30 grep -q login "$work/dashboard-link"
        printf "\nThis link opens the dashboard. It works once, within 10 minutes; 'bulkhead ui' starts another dashboard.\n"
        cat "$work/dashboard-link"
        exit 0
    fi
    if [ $code != 0 ] && [ -d "$work/dev" ]; then
        for node in $(bulkhead dev status -q); do
            printf '\n-- last lines of %s\n' "$node" >&2
            bulkhead dev logs -n 12 "$node" >&2 || true
        done
    fi
    if [ -d "$work/dev" ] && ! bulkhead dev down && [ $code = 0 ]; then code=1; fi
    rm -rf "$work"
    exit $code
}
trap cleanup EXIT

own="user, cgroup and IP address"
[ "$(id -u)" = 0 ] || own="task namespace and IP address"
say "Three managers and two workers: each has its own $own"
run bulkhead dev up --managers 3 --workers 2 --fast-failover --subnet "$subnet"
run bulkhead cluster status
run bulkhead node ls

say "An image: a single static binary"
run bulkhead image pack "$bin/bulkhead-probe" -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve
run bulkhead image ls

say "A secret: encrypted before it reaches the Raft log, and sent only to nodes whose tasks need it"
printf '\n$ echo … | bulkhead secret create db-password -\n'
printf 'correct horse battery staple' | bulkhead secret create db-password -
run bulkhead secret ls

say "A service"
run bulkhead service create --name web --replicas 3 --secret db-password --publish 8080:80 web:1
run bulkhead service ls
run bulkhead service ps web
for worker in 4 5; do
    within 10 curl -sf --max-time 2 "http://$subnet.$worker:8080/health"
    run curl -s --max-time 5 "http://$subnet.$worker:8080/"
done
run curl -s --max-time 5 "http://$subnet.4:8080/secret/db-password"
echo
run bulkhead service logs --tail 2 web

# The next image can only be built from a static busybox.
lost=worker-1 other=worker-2
if busybox=$(command -v busybox) && ! ldd "$busybox" >/dev/null 2>&1; then
    say "A conventional image: it starts as root, switches to another user, and stores data in a volume"
    bash "$(dirname "$0")/shop-image.sh" "$work/shop.tar"
    run bulkhead image load "$work/shop.tar"
    run bulkhead service create --name shop --volume goods:/data --publish 8081:8080 shop:1
    line='id; echo "twelve apples" >/data/index.html'
    printf "\n$ bulkhead exec -u shop shop -- sh -c '%s'\n" "$line"
    bulkhead exec -u shop shop -- sh -c "$line"
    run bulkhead volume ls
    lost=$(bulkhead service ps shop --filter state=running --format json | grep -o 'worker-[12]' | head -n 1)
    [ "$lost" = worker-1 ] || other=worker-1
    sells() { [ "$(bulkhead exec shop -- sh -c 'read line </data/index.html; echo "$line"')" = "twelve apples" ]; }
fi

say "The leader's node fails: the next write waits for an election, and no task is affected"
running() { bulkhead service ps web --filter state=running -q | sort; }
before=$(running)
printf '\n$ bulkhead dev kill leader\n'
killed=$(bulkhead dev kill leader)
echo "$killed"
printf '\n$ echo … | bulkhead secret create written-after -\n'
printf 'x' | bulkhead secret create written-after -
after=$(running)
[ "$after" = "$before" ] || fail "tasks changed although only a manager died; before:" $before "after:" $after
run bulkhead dev start "$killed"
voting() { [ "$(bulkhead dev status --filter state=ready --filter role=manager -q | wc -l)" = 3 ]; }
within 15 voting
run bulkhead cluster status

say "A worker node fails: its replicas move to the other worker, and tasks with a volume on it wait for it to rejoin"
run bulkhead dev kill "$lost"
elsewhere() { [ "$(bulkhead service ps web --filter state=running --filter node="$other" -q | wc -l)" = 3 ]; }
within 20 elsewhere
run bulkhead service ps web
run bulkhead dev start "$lost"
ready() { [ "$(bulkhead node ls --filter role=worker --filter state=ready -q | wc -l)" = 2 ]; }
within 15 ready
if declare -F sells >/dev/null; then
    within 20 sells
    run curl -s --max-time 5 "http://$(bulkhead dev status --filter "name=$lost" --format json | grep -o '127[.0-9]*' | head -n 1):8081/"
    run bulkhead service rm shop
fi

say "A worker daemon crashes: its tasks keep running and are adopted after the restart"
before=$(running)
run bulkhead dev kill --agent-only "$other"
within 15 ready
after=$(running)
[ "$after" = "$before" ] || fail "tasks changed although only the agent died; before:" $before "after:" $after
run bulkhead dev status

if bulkhead node inspect worker-1 | grep -q 'tasks cannot connect to services'; then
    say "Service-to-service traffic: skipped, because it needs root and BPF"
else
    say "A page connects to an API on the other node, and the API to its database: each allows only its own client"
    nodes=$(bulkhead node ls --filter role=worker --format json | grep -o '"id": *"[a-z0-9]*"' | cut -d'"' -f4)
    here=$(sed -n 1p <<<"$nodes") there=$(sed -n 2p <<<"$nodes")
    run bulkhead service create --name db --allow-from api --constraint "node.id==$here" web:1
    run bulkhead service create --name api --upstream db --constraint "node.id==$there" web:1
    echo '[ { "permission": { "method": "GET", "resource": "/call/db:80/.*", "port": 80 }, "allow": [ "page" ] } ]' >"$work/policy.json"
    printf '\n$ cat policy.json\n'
    cat "$work/policy.json"
    printf '\n$ bulkhead policy set api policy.json\n'
    bulkhead policy set api "$work/policy.json"
    run bulkhead service create --name page --upstream api --publish 8082:80 --constraint "node.id==$here" web:1
    page=$(bulkhead service inspect page --format json | grep -o 'http://[0-9.:]*' | head -n 1)
    answers() { [ "$(curl -s --max-time 5 "$page/call/api:80/call/db:80/health")" = ok ]; }
    within 10 answers
    run curl -s --max-time 5 "$page/call/api:80/call/db:80/health"

    say "A backdoor in the page gets no more access than the page has"
    run curl -s --max-time 5 -X DELETE "$page/call/api:80/user/7"
    run curl -s --max-time 5 "$page/call/db:80/health"
    run bulkhead traffic
    run bulkhead service rm page api db

    say "The same from a stack file in Docker Compose format"
    cat >"$work/docker-compose.yml" <<'END'
services:
  page:
    image: web:1
    restart: always
    ports: ["8083:80"]
    depends_on: [api]
  api:
    image: web:1
    restart: always
    deploy: {replicas: 2}
    configs: [greeting]
configs:
  greeting: {content: welcome}
END
    run cat "$work/docker-compose.yml"
    run bulkhead stack deploy -c "$work/docker-compose.yml" shop
    finds() { [ "$(curl -s --max-time 5 "http://$subnet.4:8083/call/api:80/health")" = ok ]; }
    within 10 finds
    run curl -s --max-time 5 "http://$subnet.4:8083/call/api:80/health"
    run bulkhead stack ps shop
    run bulkhead stack rm shop
fi

say "An update replaces one replica at a time, without dropping requests"
printf '\n$ bulkhead service update web --env-add GREETING=hello --replicas 4\n'
bulkhead service update web --env-add GREETING=hello --replicas 4 &
update=$! asked=0
while kill -0 "$update" 2>/dev/null; do
    curl -sf --max-time 5 "http://$subnet.$((4 + asked % 2)):8080/health" >/dev/null || fail "request $asked failed"
    asked=$((asked + 1))
done
wait "$update"
echo "$asked requests succeeded during the update, and none failed"
run bulkhead service ls

say "An unschedulable service fails with a reason for each node"
printf '\n$ bulkhead service create --name big --reserve-memory 900g web:1\n'
code=0; bulkhead service create --name big --reserve-memory 900g web:1 || code=$?
[ "$code" = 7 ] || fail "the exit code was $code instead of 7"
echo "(exit code $code)"
run bulkhead service rm big

if command -v openssl >/dev/null; then
    say "All network traffic uses TLS 1.3"
    printf '\n$ openssl s_client -alpn h2 -connect %s\n' "$subnet.1:7443"
    # openssl exits with an error, because it has no root certificate to verify the chain against.
    seen=$(openssl s_client -alpn h2 -connect "$subnet.1:7443" </dev/null 2>/dev/null | tr -d '\0' || true)
    grep -E 'New, TLS|^subject=' <<<"$seen" || fail "the TLS handshake failed"
    if openssl s_client -alpn h2 -connect "$subnet.1:7443" -tls1_2 </dev/null >/dev/null 2>&1; then fail "TLS 1.2 was accepted"; fi
    echo "TLS 1.2: rejected"
fi

say "Only what was signed runs: the signing keys move from the managers to you, and no task restarts"
export BULKHEAD_PASSPHRASE=demo
before=$(running)
run bulkhead trust init --yes --level images
[ "$(running)" = "$before" ] || fail "tasks changed although only the signing keys did"

say "A deployer's login is not enough: the managers deny an image that no key holder has signed"
as_deployer() { XDG_CONFIG_HOME="$work/other-machine" "$@"; }
printf '\n$ bulkhead user create deployer --role deployer --stack reports\n'
token=$(bulkhead user create deployer --role deployer --stack reports)
printf '\n$ bulkhead login …    # on another machine, without signing keys\n'
as_deployer bulkhead login "$token"
as_deployer run bulkhead image pack "$bin/bulkhead-probe" --stack reports -t report:1 --entrypoint /bin/bulkhead-probe --entrypoint sleep
echo 'services: {daily: {image: "report:1"}}' >"$work/reports.yml"
printf '\n$ bulkhead stack deploy -c reports.yml reports\n'
denial=$(as_deployer bulkhead stack deploy -c "$work/reports.yml" reports 2>&1) && fail "an unsigned image was deployed"
echo "$denial"
# The CLI has sent the request. Only the managers' denial names the image's digest and the trust level.
grep -q "image report:1 (sha256:.*) is not signed" <<<"$denial" || fail "the managers did not deny the image"

say "With your keys, the same command signs the image, and the worker verifies that signature"
run bulkhead stack deploy --yes -c "$work/reports.yml" reports
run bulkhead stack ps reports

say "At the highest level, you also sign each service's command, variables and files"
run bulkhead trust level --yes services
run bulkhead trust status
run bulkhead stack rm reports

say "Cleanup"
if [ "${KEEP:-0}" != 1 ]; then
    run bulkhead service rm web
    run bulkhead dev down
fi
printf '\nThe tour is over.\n'
if [ "${KEEP:-0}" != 1 ]; then
    printf '\nTry these commands next:\n  export PATH=%q:$PATH\n' "$bin"
    printf '  bulkhead %s\n' 'dev up' 'node ls' 'service create --help' 'dev down'
fi
