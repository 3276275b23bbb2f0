# shellcheck shell=bash
# The phase `tpm` of hosts.sh.

# Boots the disk of server1 again, in a machine with this TPM or with none: boot_with_tpm [TPM]
# A TPM locks itself after three power cuts in a short time, so the guest shuts down cleanly.
boot_with_tpm() {
    # The shutdown can close the connection before the command returns.
    on -n server1 systemctl poweroff || [ $? = 255 ]
    wait_for "server1 has shut down" test ! -e "$state/server1.pid" -a ! -e "$state/server1.tpm.pid"
    close_ssh_connections server1
    power_on server1 "$@"
    wait_for "server1 accepts SSH connections" on server1 true
}

manager_health() { on -n server1 bulkhead health --socket /var/lib/bulkhead-manager/manager.sock; }

# Waits until the manager serves its state without a person's help: expect_unlocked DESCRIPTION
expect_unlocked() {
    wait_for "the manager is ready" manager_health
    on -n server1 bulkhead secret inspect canary >/dev/null
    pass "$1"
}

reports_lost_tpm() { [[ $(manager_health 2>&1) == *"waiting for unlock key"*TPM* ]]; }

expect_locked() {
    wait_for "the manager reports that it is locked" reports_lost_tpm
    ! on -n server1 bulkhead secret inspect canary || fail "a locked manager serves its state"
    pass "$1"
}

# Byte 40 of a key file is the generation of the key that encrypts it, or 0.
worker_key_is_sealed() {
    on -n server1 'cd /var/lib/bulkhead-worker/worker && [ $(od -An -j 40 -N 1 -t u1 node.key) = 1 ] && [ ! -e node.exposed ]'
}

# Waits until the worker serves the file in its volume: expect_worker DESCRIPTION
expect_worker() {
    wait_for "the task serves its volume" on server1 'curl -fsS http://localhost:8080/kept | grep -x kept'
    wait_for "the worker has sealed its key, and replaced the plaintext one" worker_key_is_sealed
    pass "$1"
}

# Prints the command that a worker without its host key has logged, for a host that is a manager itself.
rejoin_command() {
    on -n server1 journalctl --boot --output cat --unit bulkhead-worker | grep -o 'sudo bulkhead join "[^"]*"' | tail -n 1 |
        sed 's/ssh MANAGER //' | grep .
}

phase_tpm() {
    local canary=value-of-the-canary output unlock_key host_key worker_host_key pcrs
    install_package server1
    follow "Create the cluster" server1 >/dev/null
    output=$(on -n server1 bulkhead cluster status)
    [[ $output == *"autolock is off"*"reveals every secret"* ]] || fail "status does not say what the disk reveals: $output"
    pass "without a TPM, status advises autolock"
    purge_package server1

    boot_with_tpm first
    wait_for "the guest has a TPM" on server1 test -e /dev/tpmrm0
    install_package server1
    output=$(follow "Create the cluster" server1 2>&1)
    unlock_key=$(grep -o 'BULKHEAD-UNLOCK-[-a-z0-9]*' <<<"$output") ||
        fail "init printed no unlock key: $(on -n server1 journalctl --boot --unit bulkhead-manager)"
    on server1 bulkhead secret create canary - <<<"$canary"
    wait_for "status reports the TPM" on server1 "bulkhead status | grep 'sealed to each manager'"
    on -n server1 test ! -e /run/bulkhead-manager/host-keys
    host_key=$(on -n server1 'systemd-creds decrypt --name=bulkhead.host-key /var/lib/bulkhead-host-keys/*.cred -')
    worker_host_key=$(on -n server1 'systemd-creds decrypt --name=bulkhead.host-key /var/lib/bulkhead-host-keys/worker/*.cred -')
    [ "$worker_host_key" != "$host_key" ] || fail "the worker has the manager's host key"
    on -n server1 'bulkhead node update server1 --label-add rack=a && bulkhead image pack /bin/busybox -t busybox:1 &&
        bulkhead service create --name web --constraint node.labels.rack==a --volume data:/data --publish 8080:8080 \
            busybox:1 httpd -f -p 8080 -h /data && bulkhead exec -T web -- /bin/busybox sh -c "echo kept >/data/kept"'
    expect_worker "the worker seals its key"
    boot_with_tpm first
    expect_unlocked "the manager unlocks itself after a reboot"
    expect_worker "the worker returns after a reboot"

    # Updates of the firmware, the boot loader, the kernel and the keys of Secure Boot change these PCRs.
    pcrs=$(on -n server1 tpm2_pcrread sha256:0,7)
    on -n server1 "tpm2_pcrextend $(echo {0..15}":sha256=$(printf %064d 1)")"
    [ "$(on -n server1 tpm2_pcrread sha256:0,7)" != "$pcrs" ] || fail "the PCRs have not changed"
    restart_unit bulkhead-manager server1
    expect_unlocked "the manager unlocks itself after the PCRs have changed"
    restart_unit bulkhead-worker server1
    wait_for "the worker is ready" on server1 bulkhead health --socket /var/lib/bulkhead-worker/worker/worker.sock
    pass "the worker opens its key after the PCRs have changed"

    boot_with_tpm
    expect_locked "a stolen disk stays locked in a machine without a TPM"
    wait_for "the worker reports that it cannot open its key" rejoin_command
    ! LC_ALL=C grep -qazF -e "$canary" -e "$unlock_key" -e "$host_key" -e "$worker_host_key" < <(tr -s '\0' <"$state/server1.img") ||
        fail "the disk has a secret or a key in plaintext"
    pass "the blocks of the disk contain neither the secret nor a key"

    boot_with_tpm second
    expect_locked "the disk stays locked in a machine with another TPM"
    on server1 bulkhead cluster unlock <<<"$unlock_key"
    expect_unlocked "the unlock key that init printed recovers the only manager"
    wait_for "the worker reports that it cannot open its key" rejoin_command
    output=$(on -n server1 bulkhead cluster leave --yes --socket /var/lib/bulkhead-worker/worker/worker.sock 2>&1) &&
        fail "the worker has left without notifying the cluster"
    [[ $output == *"cannot open its sealed key"* ]] || fail "leave does not explain itself: $output"
    # The cluster lets a machine replace a node only once that node is down.
    wait_for "the worker has joined again" on -n server1 "$(rejoin_command)"
    expect_worker "the command that the worker logs brings it back with its name, label and volume"
    on -n server1 bulkhead cluster unlock-key rotate >/dev/null
    wait_for "the manager uses the new key" on server1 "bulkhead status | grep 'unlock key 2 is sealed to each manager.s TPM\$'"
    boot_with_tpm second
    expect_unlocked "the manager unlocks itself with the new TPM and a rotated unlock key"
    expect_worker "the worker returns with the new TPM"

    # Without a reboot, the proxy keeps running and holds the worker's port.
    on -n server1 tpm2_clear
    restart_unit bulkhead-worker server1
    wait_for "the worker reports that it cannot open its key" rejoin_command
    output=$(on -n server1 bulkhead doctor 2>&1) && fail "doctor accepts a worker that cannot open its key: $output"
    [[ $output == *"--for-node server1"* && $output != *"cannot listen"* ]] || fail "doctor gives the wrong advice: $output"
    on -n server1 'bulkhead join "$(bulkhead cluster join-token create --role worker --for-node server1 --ttl 1s; sleep 2)"' 2>/dev/null &&
        fail "an expired token was accepted"
    on -n server1 systemctl is-enabled --quiet bulkhead-worker || fail "a failed join has disabled the worker"
    wait_for "the worker has joined again" on -n server1 "$(rejoin_command)"
    wait_for "the worker is ready" on server1 bulkhead health --socket /var/lib/bulkhead-worker/worker/worker.sock
    expect_worker "doctor reports a worker whose TPM was cleared while it ran, and the worker joins again"
    purge_package server1
    boot_with_tpm
}
