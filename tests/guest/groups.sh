#!/usr/bin/env bash
# Runs the tutorial signed-machines.md on libvirt, and rolls its cluster to a new image under load. The cluster then loses one guest for
# good, has another one killed, and gets a worker with Secure Boot. Run it as root.
# Usage: BULKHEAD_BIN=DIRECTORY [PHASES='create services'] [KEEP=1] tests/guest/groups.sh
# With KEEP, the cluster stays until you interrupt the script, which prints the command that runs further phases on it.
# Needs: tools/scripts/setup.sh hosts, and libvirt
set -euo pipefail
. "$(dirname "$0")/lib.sh"
packages=$GUEST_CACHE/os-packages-$(cksum <"$repository/cli/src/commands/os/template.rs" | cut -d ' ' -f 1)
if [ ! -d "$packages" ]; then
    scratch=$(mktemp -d)
    "${BULKHEAD_BIN:?name the directory of the binaries}/bulkhead" os init "$scratch" --packages "$packages"
    rm -r "$scratch"
fi
. "$repository/tests/isolated.sh"
. "$repository/tests/guest/libvirtd.sh"

readonly TUTORIAL=$repository/docs/tutorials/signed-machines.md SECRET='open sesame' WAIT_TIMEOUT=1800 POLL_SECONDS=5
# Debian's ovmf package ships this public test key, and a variable store that trusts it.
readonly TEST_KEY=/usr/share/ovmf/PkKek-1-snakeoil
home=${KEPT:-$work}
export XDG_STATE_HOME=$home/state XDG_CONFIG_HOME=$home/config BULKHEAD_PASSPHRASE='correct horse battery staple'
state=$XDG_STATE_HOME/bulkhead/clusters/demo
cd "$home"

# Answers the prompts, and waits long enough for emulated CPUs.
bulkhead() {
    case "$1 ${2:-}" in
    'cluster up' | 'group commit' | 'service create') command bulkhead --yes "$1" "$2" --wait-timeout 60m "${@:3}" ;;
    *) command bulkhead --yes "$@" ;;
    esac
}

# Prints the code in a section of the tutorial: code_of HEADING
code_of() {
    awk -v heading="## $1" '/^## / {found = index($0, heading) == 1} /^```/ {code = !code; next} found && code' "$TUTORIAL" | grep . ||
        fail "the tutorial has no code under '$1'"
}
run_section() {
    local code
    code=$(code_of "$1")
    eval "$code"
}

node_names() { bulkhead node ls "$@" --format '{{.Name}}' | sort; }
replication() { bulkhead volume inspect rows --format json | jq -r ".[0].replication | $1"; }
keep() { bulkhead exec -T db -- /bin/bulkhead-probe keep /data "$@" </dev/null; }
count_guests() { virsh list --all --name | grep -c .; }

# Succeeds if the cluster is exactly three ready machines with both roles, and libvirt has no other.
has_three_servers() {
    local nodes
    nodes=$(bulkhead node ls --format json) &&
        prints 'true' jq 'length == 3 and all(.state == "ready" and (.roles | sort) == ["manager", "worker"])' <<<"$nodes" &&
        prints 3 count_guests
}

check_nodes() {
    local node nodes digest
    nodes=$(node_names)
    digest=$(sha256sum <bulkhead-image/image.json | cut -c 1-64)
    for node in $nodes; do
        quietly bulkhead doctor "$node"
        bulkhead node inspect "$node" --format json | grep "$digest" >/dev/null || fail "$node does not run the image $digest"
    done
}

# Requests the secret from each node that passes its health check, as a load balancer does, until the file `done` exists. It never retries.
# The tutorial's first image has no health port, so such a node gets requests until its drain starts.
# Each line of the output has the time, the node's address and the response.
send_requests() {
    local nodes= listed address availability
    while [ ! -e done ]; do
        listed=$(bulkhead node ls --filter role=worker --filter state=ready --format '{{.Address}} {{.Availability}}' 2>/dev/null) && nodes=$listed
        while read -r address availability; do
            address=${address%:*}
            if grep -qwF "$address" first-addresses; then
                [ -n "$listed" ] && [ "$availability" = active ] || continue
            else
                curl --silent --fail --max-time 5 --output /dev/null "http://$address:7445/health" || continue
            fi
            echo "$(date -u +%T.%3N) $address $(curl --silent --show-error --max-time 30 "http://$address:8080/secret/password" 2>&1)"
        done <<<"$nodes"
        sleep 2
    done
}

# Appends records to the volume, until the file `done` exists. Prints those that the task has flushed.
write_records() {
    local record
    while [ ! -e done ]; do
        record=record-$EPOCHSECONDS
        if keep "$record" >/dev/null 2>&1; then echo "$record"; fi
        sleep 5
    done
}

has_more_lines() { [ "$(wc -l <"$1")" -gt "$2" ]; }
wait_for_a_write() { eventually "a write is acknowledged" has_more_lines acknowledged "$(wc -l <acknowledged)"; }

start_writer() {
    rm -f done
    write_records >>acknowledged &
    wait_for_a_write
}

stop_clients_and_check_records() {
    wait_for_a_write
    touch done
    wait
    keep | tr ' ' '\n' >stored
    ! grep -vxFf stored acknowledged || fail "these records were lost"
    echo "ok: the volume has all $(wc -l <acknowledged) acknowledged records"
}

# Checks that the given number of nodes have received requests, and that none has failed.
check_responses() {
    ! grep -v " $SECRET\$" responses || fail "these requests failed"
    [ "$(cut -d ' ' -f 2 responses | sort -u | wc -l)" = "$1" ] || fail "all old and new nodes must receive requests"
    echo "ok: none of $(wc -l <responses) requests failed"
}

phase_create() {
    [ "$(code_of 2. | grep -cv '^#')" -le 3 ] || fail "the tutorial needs more than three commands"
    # This namespace cannot download them.
    cp -rT "$packages" packages
    # The timeouts allow for emulated CPUs.
    code_of 1. | sed 's/^name: .*/&\nelection_timeout: 10s\nnode_timeout: 2m/; s/^    role: .*/&\n    join_timeout: 20m\n    replace_after: 10m/' >cluster.yml
    run_section 2.
}

phase_inspect() {
    run_section 3.
    eventually "the cluster has three servers" has_three_servers
    check_nodes
    prints services jq -r .level < <(bulkhead trust status --format json) || fail "the cluster does not require signatures"
    bulkhead node ls --format '{{.Address}}' >first-addresses
    echo "ok: one file and three commands give three signed machines, and all their checks pass"
}

phase_services() {
    run_section 4.
    echo hello >acknowledged
    eventually "the volume is in sync" prints in-sync replication .state
}

phase_roll() {
    local before
    before=$(node_names)
    # A later phase boots the new image with Secure Boot.
    openssl pkey -in "$TEST_KEY.key" -passin pass:snakeoil -out db.key
    echo "trust: {secure_boot: {key: db.key, certificate: {source: $TEST_KEY.pem, sha256: $(sha256sum <"$TEST_KEY.pem" | cut -c 1-64)}}}" >>os.yml
    start_writer
    send_requests >responses &
    run_section 5.
    prints in-sync replication .state || fail "the last machine was destroyed before its successor was in sync"
    stop_clients_and_check_records
    eventually "the cluster has three servers" has_three_servers
    ! node_names | grep -xF "$before" || fail "this machine was not replaced"
    check_nodes
    echo "ok: all three machines run the new image"
    check_responses 6
}

phase_loss() {
    local primary domain
    primary=$(replication .primary)
    domain=$(domain_of "$primary")
    start_writer
    quietly virsh undefine "$domain"
    kill_daemons "/run/libvirt/qemu/$domain.pid"
    rm /var/lib/libvirt/images/*/"$primary"/data.img
    is_removed() { local names && names=$(node_names) && ! grep -xF "$primary" <<<"$names"; }
    eventually "the group removes $primary" is_removed
    eventually "the cluster has three servers" has_three_servers
    eventually "the volume is in sync" prints in-sync replication .state
    ! replication '.primary, .secondary' | grep -xF "$primary" || fail "the volume still counts on the lost machine"
    stop_clients_and_check_records
    echo "ok: the group has replaced the volume's lost primary, and the volume has two copies again"
}

phase_kill() {
    local before domain
    before=$(node_names)
    domain=$(domain_of "$(replication .primary)")
    start_writer
    kill_daemons "/run/libvirt/qemu/$domain.pid"
    eventually "the provider starts the guest" test -s "/run/libvirt/qemu/$domain.pid"
    stop_clients_and_check_records
    eventually "the cluster has three servers" has_three_servers
    eventually "the volume is in sync" prints in-sync replication .state
    prints "$before" node_names || fail "the killed machine was replaced"
    echo "ok: a killed guest returns with its data"
}

phase_secure_boot() {
    local worker
    sed -i 's|^    type: libvirt|&\n    tpm: true\n    secure_boot: {code: /usr/share/OVMF/OVMF_CODE_4M.secboot.fd, vars: /usr/share/OVMF/OVMF_VARS_4M.snakeoil.fd}|' cluster.yml
    echo '  workers: {role: worker, size: 1, image: bulkhead-image, labels: {generation: 1}, join_timeout: 20m}' >>cluster.yml
    bulkhead cluster up
    worker=$(node_names | grep ^workers)
    bulkhead doctor "$worker" | grep 'secure_boot.*enabled' >/dev/null || fail "$worker does not report Secure Boot"
    echo "ok: the worker has booted with Secure Boot"
}

# Unlike the first roll, this one takes a node out of the load balancer only through its health check.
phase_roll_worker() {
    sed -i 's/generation: 1/generation: 2/' cluster.yml
    rm -f done
    send_requests >responses &
    bulkhead group commit
    touch done
    wait
    check_responses 5
}

phase_modified_image() {
    local before
    before=$(count_guests)
    # The CLI has verified the provider's copy of the image, so only the provider can notice this change.
    find "$state" -name initramfs -exec perl -e \
        'open my $file, "+<", shift or die $!; seek $file, 4096, 0; read $file, my $byte, 1; seek $file, 4096, 0; print $file $byte ^ "\x01"' {} \;
    bulkhead group scale --detach workers 2 >/dev/null
    rejection() { bulkhead group inspect workers | grep 'initramfs'; }
    eventually "the provider rejects the modified image" rejection
    prints "$before" count_guests || fail "the provider has created another guest"
    echo "ok: the provider rejects an image with one flipped bit"
}

phase_down() {
    run_section 'Clean up'
    prints '' driver_traces || fail "the driver has left something"
    ! pgrep bulkhead-provid --ns $$ --nslist net || fail "the provider still runs"
    [ "$(ip -brief link | wc -l)" = 1 ] || fail "links are left: $(ip -brief link)"
    [ ! -e "$state" ] || fail "the state directory is left"
    echo "ok: cluster down leaves nothing behind"
}

destroy_machines() {
    local status=$?
    set +e
    touch done
    if [ -n "${KEEP:-}" ]; then
        echo "exit code $status; to continue: nsenter -t $$ -n -m env IN_NETWORK_NAMESPACE=1 KEPT=$work PHASES=... bash $repository/tests/guest/groups.sh"
        trap : INT TERM
        sleep infinity &
        wait $!
    fi
    if [ -e "$state" ]; then
        find "$state" /var/log/libvirt \( -name '*.console' -o -name log \) -exec tail -v -n 60 {} + >&2
        bulkhead cluster down
    fi
    (exit $status)
    clean_up_with_libvirt
}

if [ -z "${KEPT:-}" ]; then
    trap destroy_machines EXIT
    set_up_libvirt
fi
for phase in ${PHASES:-create inspect services roll loss kill secure_boot roll_worker modified_image down}; do
    step "$phase, after $SECONDS s"
    "phase_$phase"
done
