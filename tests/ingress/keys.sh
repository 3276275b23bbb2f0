#!/usr/bin/env bash
# Only a worker with a replica has a site's key, and only in memory. A quarantine replaces the key, and a backup restores it.
# shellcheck source=tests/ingress/lib.sh
. "$(dirname "$0")/lib.sh"
start_servers
use_authority
export REPLICAS=1
for stack in shop blog; do point_dns $stack.example.com server-1; done
deploy shop '== server-2'
deploy blog '== server-1'
await_site $SHOP "${SERVERS[@]}"
await_site blog.example.com "${SERVERS[@]}"

# Prints the IDs of all processes of a server's worker, including its tasks. Its manager may have every key.
worker_processes() { find "$(host_cgroups "$1" | tail -n 1)" -name cgroup.procs -exec cat {} +; }
# shellcheck disable=SC2046 # one argument per process
programs_with_key() { $PYTHON "$tools/find_key.py" search "$work/shop.key" $(worker_processes "$1"); }

step "searching the workers' memory"
certificate server-2 $SHOP >"$work/shop.crt"
# shellcheck disable=SC2046 # one argument per process
$PYTHON "$tools/find_key.py" extract "$work/shop.crt" $(worker_processes server-2) >"$work/shop.key"
expect 'bulkhead-proxy bulkhead-worker' programs_with_key server-2
expect '' programs_with_key server-1
expect '' programs_with_key server-3

step "moving the replica, while a command of another service runs on its worker"
quietly bulkhead service create --name idle --allow-exec --constraint node.labels.name==server-2 app:1
bulkhead exec idle -- python3 -uc 'import signal; print("started"); signal.pause()' >"$work/exec" &
command=$!
eventually "the command runs" prints started cat "$work/exec"
deploy shop '== server-3'
await_site $SHOP "${SERVERS[@]}"
expect 'bulkhead-proxy bulkhead-worker' programs_with_key server-3
WAIT_TIMEOUT=90 eventually "server-2 has erased the key" prints '' programs_with_key server-2
kill "$command" || fail "the command has ended"
quietly bulkhead service rm idle

step "searching the disks and logs of all workers and managers"
planted=$work/hosts/server-2/worker/planted
openssl pkey -in "$work/shop.key" -outform DER -out "$planted"
expect "$planted" $PYTHON "$tools/find_key.py" search "$work/shop.key" "$work/hosts"
rm "$planted"

step "quarantining the worker with the replica"
status_at_authority() { ask_pebble "cert-status-by-serial/$1" | jq -r .Status; }
exposed=$(serial_number server-1 $SHOP) blog=$(serial_number server-1 blog.example.com)
expect Valid status_at_authority "$exposed"
quietly bulkhead node quarantine -y --worker-only server-3
deploy shop '== server-2'
eventually "the site has a new certificate" has_other_certificate server-1 $SHOP "$exposed"
await_site $SHOP server-1 server-2
[ "$(certificate server-1 $SHOP -noout -pubkey)" != "$(openssl pkey -in "$work/shop.key" -pubout)" ] || fail "the key is the same"
eventually "the old certificate is revoked" prints Revoked status_at_authority "$exposed"
shop=$(serial_number server-1 $SHOP)
expect Valid status_at_authority "$shop"
expect Valid status_at_authority "$blog"
expect 3 certificates_issued

step "restoring a backup on a new server"
quietly bulkhead --socket "$(manager_socket server-1)" backup key create -o "$work/recovery.key"
quietly bulkhead backup create -o "$work/backup"
destroy_hosts
rm -r "$XDG_CONFIG_HOME"
power_on server-4
for stack in shop blog wiki; do point_dns $stack.example.com server-4; done
quietly bulkhead --socket "$(manager_socket server-4)" backup restore "$work/backup" --recovery-key "$work/recovery.key" \
    --advertise "$(addresses server-4):7443" --context restored
join_worker server-4
load_application
for stack in shop blog wiki; do
    deploy $stack '== server-4'
    await_site $stack.example.com server-4
done
expect "$shop" serial_number server-4 $SHOP
expect "$blog" serial_number server-4 blog.example.com
# The new name has used the old account.
expect 4 certificates_issued
expect 1 accounts_created
