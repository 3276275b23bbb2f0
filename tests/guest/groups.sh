#!/usr/bin/env bash
# Creates a cluster with the QEMU provider, and replaces its manager and its worker while a client sends requests. Run it as root.
# Usage: BULKHEAD_BIN=DIRECTORY tests/guest/groups.sh IMAGE-DIRECTORY
# Needs: qemu-system-x86 curl
image=$(realpath "${1:?usage: BULKHEAD_BIN=DIRECTORY $0 IMAGE-DIRECTORY}")
. "$(dirname "$0")/../hosts/lib.sh"

readonly SECRET='correct horse'
export XDG_STATE_HOME=$work/state
bin=$(realpath "$bin")
cd "$work"

destroy_machines() {
    local status=$?
    if [ -e "$XDG_STATE_HOME/bulkhead/clusters/guests" ]; then
        find "$XDG_STATE_HOME" \( -name console.log -o -name log \) -exec tail -v -n 25 {} + >&2
        bulkhead cluster down --yes || true
    fi
    # `clean_up` exits with the status of the command before it.
    set +e
    (exit $status)
    clean_up
}
trap destroy_machines EXIT

node_names() { bulkhead node ls --format '{{.Name}}' | sort; }

# Requests the secret from the ready, active workers, as a load balancer does, until the file `done` exists.
send_requests() {
    local workers= listed worker
    while [ ! -e done ]; do
        if listed=$(bulkhead node ls --filter role=worker --filter state=ready --filter availability=active --format '{{.Address}}'); then
            workers=$listed
        fi
        for worker in $workers; do
            curl --silent --show-error --max-time 30 "http://$worker:8080/secret/password" 2>&1 || true
            echo
        done >>responses
        sleep 1
    done
}

# The timeouts allow for emulated CPUs.
cat >cluster.yml <<END
name: guests
election_timeout: 10s
node_timeout: 2m
providers:
  local: {type: qemu, subnet: 198.51.100.0/24}
groups:
  managers: {role: manager, size: 1, image: $image, labels: {generation: 1}, join_timeout: 15m, update: {monitor: 2s}}
  workers: {role: worker, size: 1, image: $image, labels: {generation: 1}, join_timeout: 15m, update: {monitor: 2s}}
END
bulkhead cluster up --wait-timeout 30m
for node in $(node_names); do bulkhead node doctor "$node" >/dev/null || fail "a check of $node fails"; done
echo "ok: cluster up boots a manager and a worker, and all their checks pass"

bulkhead image pack "$bin/bulkhead-probe" -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve >/dev/null
printf %s "$SECRET" | bulkhead secret create password - >/dev/null
bulkhead service create --wait-timeout 10m --name web --secret password --publish 8080:80 web:1 >/dev/null

before=$(node_names)
sed -i 's/generation: 1/generation: 2/' cluster.yml
send_requests &
client_pid=$!
bulkhead group commit --wait-timeout 30m
touch done
wait $client_pid
[ "$(node_names | grep -cvxF "$before")" = 2 ] || fail "not every machine was replaced: $(node_names)"
[ "$(sort -u responses)" = "$SECRET" ] || fail "requests failed: $(sort responses | uniq -c)"
echo "ok: both machines were replaced, and none of $(wc -l <responses) requests failed"

# The CLI has verified the provider's copy of the image, so only the provider can notice this change.
initramfs=$(find "$XDG_STATE_HOME/bulkhead/clusters/guests/images" -name initramfs)
perl -e 'open my $file, "+<", shift or die $!; seek $file, 4096, 0; read $file, my $byte, 1; seek $file, 4096, 0; print $file $byte ^ "\x01"' "$initramfs"
bulkhead group scale --detach workers 2 >/dev/null
is_rejected() { bulkhead group inspect workers | grep 'initramfs'; }
eventually "the provider rejects the modified image" is_rejected
echo "ok: the provider rejects an image with one flipped bit"

bulkhead cluster down --yes
! pgrep -f "qemu-system.*$work" >/dev/null || fail "a guest still runs"
[ "$(ip -brief link | wc -l)" = 2 ] || fail "links are left: $(ip -brief link)"
[ ! -e "$XDG_STATE_HOME/bulkhead/clusters/guests" ] || fail "the state directory is left"
echo "ok: cluster down leaves nothing behind"
