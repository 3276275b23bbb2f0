#!/usr/bin/env bash
# Creates a cluster with the QEMU provider, and replaces its manager and its worker while a client sends requests. Run it as root.
# The workers boot with Secure Boot, and serve health checks, so use the signed image of os-build.sh.
# Usage: BULKHEAD_BIN=DIRECTORY tests/guest/groups.sh IMAGE-DIRECTORY
# Needs: qemu-system-x86 ovmf curl
image=$(realpath "${1:?usage: BULKHEAD_BIN=DIRECTORY $0 IMAGE-DIRECTORY}")
. "$(dirname "$0")/../isolated.sh"

readonly SECRET='correct horse'
export XDG_STATE_HOME=$work/state
bin=$(realpath "$BULKHEAD_BIN")
cd "$work"

destroy_machines() {
    local status=$?
    if [ -e "$XDG_STATE_HOME/bulkhead/clusters/guests" ]; then
        find "$XDG_STATE_HOME" \( -name console.log -o -name log \) -exec tail -v -n 60 {} + >&2
        bulkhead cluster down --yes || true
    fi
    # `clean_up` exits with the status of the command before it.
    set +e
    (exit $status)
    clean_up
}
trap destroy_machines EXIT

node_names() { bulkhead node ls --format '{{.Name}}' | sort; }

# Requests the secret from each worker that passes its health check, as a load balancer does, until the file `done` exists.
# It never retries. Each line of `responses` has the time, the worker's address and the response.
send_requests() {
    local workers= listed worker
    while [ ! -e done ]; do
        if listed=$(bulkhead node ls --filter role=worker --filter state=ready --format '{{.Address}}'); then workers=$listed; fi
        for worker in $workers; do
            curl --silent --fail --max-time 5 --output /dev/null "http://$worker:7445/health" || continue
            echo "$(date -u +%T.%3N) $worker $(curl --silent --show-error --max-time 30 "http://$worker:8080/secret/password" 2>&1)"
        done >>responses
        sleep 0.2
    done
}

# This network namespace routes between the subnets of the two providers.
echo 1 >/proc/sys/net/ipv4/ip_forward
# The timeouts allow for emulated CPUs.
cat >cluster.yml <<END
name: guests
election_timeout: 10s
node_timeout: 2m
providers:
  direct: {type: qemu, subnet: 198.51.100.0/24, gateway: 198.51.100.1}
  firmware:
    type: qemu
    subnet: 203.0.113.0/24
    gateway: 203.0.113.1
    secure_boot: {code: /usr/share/OVMF/OVMF_CODE_4M.secboot.fd, vars: /usr/share/OVMF/OVMF_VARS_4M.snakeoil.fd}
groups:
  managers:
    {role: manager, size: 1, provider: direct, image: $image, labels: {generation: 1}, join_timeout: 15m, update: {monitor: 2s}}
  workers:
    {role: worker, size: 1, provider: firmware, image: $image, labels: {generation: 1}, join_timeout: 15m, update: {monitor: 2s}}
END
bulkhead cluster up --wait-timeout 30m
for node in $(node_names); do bulkhead doctor "$node" >/dev/null || fail "a check of $node fails"; done
echo "ok: cluster up boots a manager and a worker, and all their checks pass"
worker=$(bulkhead node ls --filter role=worker --format '{{.Name}}')
bulkhead doctor "$worker" | grep 'secure_boot.*enabled' >/dev/null || fail "$worker does not report Secure Boot"
echo "ok: the worker has booted with Secure Boot"

bulkhead image pack "$bin/bulkhead-probe" -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve >/dev/null
printf %s "$SECRET" | bulkhead secret create password - >/dev/null
# A drain stops a service's only replica before its replacement runs, unless the order is start-first.
bulkhead service create --wait-timeout 10m --name web --update-order start-first --secret password --publish 8080:80 web:1 >/dev/null

before=$(node_names)
sed -i 's/generation: 1/generation: 2/' cluster.yml
send_requests &
client_pid=$!
bulkhead group commit --wait-timeout 30m
touch done
wait $client_pid
[ "$(node_names | grep -cvxF "$before")" = 2 ] || fail "not every machine was replaced: $(node_names)"
! grep -v " $SECRET\$" responses || fail "these requests failed"
[ "$(cut -d ' ' -f 2 responses | sort -u | wc -l)" = 2 ] || fail "the old and the new worker must both receive requests"
echo "ok: both machines were replaced, and none of $(wc -l <responses) requests failed"

# The CLI has verified the provider's copy of the image, so only the provider can notice this change.
initramfs=$(find "$XDG_STATE_HOME/bulkhead/clusters/guests/images" -name initramfs)
perl -e 'open my $file, "+<", shift or die $!; seek $file, 4096, 0; read $file, my $byte, 1; seek $file, 4096, 0; print $file $byte ^ "\x01"' "$initramfs"
bulkhead group scale --detach workers 2 >/dev/null
rejection() { bulkhead group inspect workers | grep 'initramfs'; }
eventually "the provider rejects the modified image" rejection
[ "$(pgrep -cf 'qemu-system.*bootindex' --ns $$ --nslist net)" = 1 ] || fail "the provider has started another guest"
echo "ok: the provider rejects an image with one flipped bit"

bulkhead cluster down --yes
! pgrep qemu-system --ns $$ --nslist net >/dev/null || fail "a guest still runs"
[ "$(ip -brief link | wc -l)" = 1 ] || fail "links are left: $(ip -brief link)"
[ ! -e "$XDG_STATE_HOME/bulkhead/clusters/guests" ] || fail "the state directory is left"
echo "ok: cluster down leaves nothing behind"
