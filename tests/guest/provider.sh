#!/usr/bin/env bash
# Tests providers that `cluster up` sets up through SSH, on one Debian guest with systemd and cgroup v2. Run it as root.
# The CLI runs outside the guest. The machines are network namespaces inside it.
# Usage: tests/guest/provider.sh PACKAGE-DIRECTORY [PHASE...]
set -euo pipefail
. "$(dirname "$0")/lib.sh"
NETNS=bulkhead-provider
. "$(dirname "$0")/debian.sh"

PHASES=(install create deploy heal restart power_cut update destroy)
readonly MACHINES=198.51.100.0/24 TOKEN=secret-of-the-cloud UNITS="'bulkhead-provider@*'" MEMORY_BYTES=$((48 << 20))
laptop=$state/laptop

bulkhead() {
    in_network env -C "$laptop" HOME="$laptop" XDG_CONFIG_HOME= XDG_STATE_HOME= PATH="$state/bin:$PATH" \
        BULKHEAD_PASSPHRASE='correct horse battery staple' "$laptop/usr/bin/bulkhead" "$@"
}

boot() {
    create_network
    ip -n "$NETNS" route add $MACHINES via "$(guest_address server1)"
    power_on server1
    wait_for "the guest accepts SSH connections" on server1 true
}

property() { on server1 "systemctl show --value -p $2 'bulkhead-provider@demo.$1.*'"; }
machines() { on server1 'cd /var/lib/bulkhead-netns/* && ls'; }

# Succeeds if the task of the service `web` runs with its memory limit: runs_limited_task MACHINE
runs_limited_task() {
    on server1 "grep -lx $MEMORY_BYTES /sys/fs/cgroup/bh*-$1/*/*/memory.max | sed s/memory.max/cgroup.procs/ | xargs cat | grep -q ."
}

# Succeeds if exactly two machines exist, both are ready and run their task, and neither has this name: has_converged [NAME]
has_converged() {
    local ready machine
    ready=$(bulkhead node ls --filter state=ready --format '{{.Name}}' | sort) || return
    echo "these nodes are ready: $ready"
    [ "$(wc -l <<<"$ready")" = 2 ] && [ "$ready" = "$(machines)" ] || return
    for machine in $ready; do
        [ "$machine" != "${1:-}" ] && runs_limited_task "$machine" || return
    done
}

phase_install() {
    local package
    stop_guests
    build_guest_image
    dpkg-deb -x "$deb" "$laptop"
    boot
    on server1 'cat >bulkhead.deb && dpkg -i bulkhead.deb >/dev/null' <"$deb"
    for package in jq libjq1 libonig5; do
        unpack_package $package "$GUEST_CACHE/$package"
        tar -C "$GUEST_CACHE/$package" -c usr | on server1 tar -C / -x
    done
    on server1 install /dev/stdin /usr/local/bin/netns <"$repository/examples/providers/netns"
    on server1 install /dev/stdin /usr/local/bin/cloud <<END
#!/bin/sh
[ "\$CLOUD_TOKEN" = $TOKEN ] && exec netns "\$@"
echo 'the token is wrong' >&2
exit 1
END
    on server1 'echo net.ipv4.ip_forward=1 >/etc/sysctl.d/forward.conf && sysctl -qp /etc/sysctl.d/forward.conf && sync'
}

phase_create() {
    local output
    [ -e "$laptop/os.yml" ] || bulkhead os init
    bulkhead os build -o first
    # The timeouts allow for an emulated CPU.
    cat >"$laptop/cluster.yml" <<END
name: demo
election_timeout: 10s
node_timeout: 1m
providers:
  cloud: {type: exec, host: root@server1, command: cloud, environment: [CLOUD_TOKEN], list_lag: 0s, settings: {subnet: $MACHINES}}
  idle: {type: exec, host: admin@server1, command: netns, list_lag: 0s, settings: {subnet: $MACHINES}}
groups:
  managers: {role: both, size: 1, provider: cloud, image: first, join_timeout: 15m, update: {monitor: 1s}}
  workers: {role: worker, size: 1, provider: cloud, image: first, join_timeout: 15m, update: {monitor: 1s}}
END
    CLOUD_TOKEN=$TOKEN bulkhead cluster up --wait-timeout 15m
    [ "$(property cloud UnitFileState) $(property idle UnitFileState)" = "enabled enabled" ] || fail "a unit is not enabled"
    [ "$(on server1 ps -o user= "$(property idle MainPID)")" = admin ] || fail "the provider does not run as the SSH user"
    output=$(on server1 "cd /proc/$(property cloud MainPID) && cat status mounts")
    [ "$(grep -cE '^NoNewPrivs:.1|^Seccomp:.2| /usr ext4 ro' <<<"$output")" = 3 ] || fail "the provider has no sandbox: $output"
    pass "cluster up creates the machines through SSH, and enables a unit for each provider"
}

phase_deploy() {
    bulkhead trust init --yes
    on server1 'cat .local/state/bulkhead/clusters/demo/providers/cloud/trust/*/root.json' |
        cmp - "$laptop"/.config/bulkhead/trust/*/root.json || fail "the provider has not pinned the new root"
    bulkhead image pack usr/bin/bulkhead-probe -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve
    bulkhead service create --yes --wait-timeout 10m --name web --mode global --limit-memory $MEMORY_BYTES web:1
    wait_for "each machine runs a task" has_converged
    pass "the example provider's machines limit their tasks on cgroup v2"
}

phase_heal() {
    local worker
    worker=$(machines | grep workers)
    on server1 "kill -KILL $(property cloud MainPID) \$(cat /var/lib/bulkhead-netns/*/$worker/pid)"
    close_ssh_connections server1
    ! pgrep -f "^$laptop/" || fail "a process of Bulkhead runs on the laptop"
    # An only manager would retain the dead worker.
    bulkhead node rm --force --yes "$worker"
    wait_for "the worker is replaced" has_converged "$worker"
    [ "$(property cloud NRestarts)" = 1 ] || fail "systemd has not restarted the provider once"
    on server1 "journalctl -u $UNITS" >"$state/journal"
    grep -q "$worker" "$state/journal" || fail "the journal does not have the provider's log"
    on server1 "systemctl show $UNITS; cat /var/lib/bulkhead-netns/*/*/config.json" >>"$state/journal"
    ! grep -rlF $TOKEN "$state/journal" "$laptop"/.{config,local} || fail "the cloud's token has leaked"
    pass "after the logout and its own crash, the provider replaces a machine with its stored credentials"
}

phase_restart() {
    on server1 'cd /var/lib/bulkhead-netns/*/managers-* && kill -KILL "$(cat pid)" && flock --shared . true'
    wait_for "the cluster is back" has_converged
    pass "without a quorum, the provider starts a machine in the cgroup that it has left behind"
}

phase_power_cut() {
    local manager
    manager=$(machines | grep managers)
    stop_guests
    boot
    wait_for "the cluster is back" has_converged
    machines | grep -x "$manager" >/dev/null || fail "$manager is gone"
    pass "after a power cut, the provider starts the manager without any command"
}

phase_update() {
    local worker provider
    worker=$(machines | grep workers) provider=$(property cloud MainPID)
    sed -i 's/^name: .*/name: second/' "$laptop/os.yml"
    bulkhead os build -o second
    sed -i '/workers:/s/image: first/image: second/' "$laptop/cluster.yml"
    bulkhead group commit --yes --wait-timeout 15m
    wait_for "the worker is replaced" has_converged "$worker"
    pass "a commit uploads its image, and the new worker runs a task"

    ! CLOUD_TOKEN=wrong bulkhead cluster up || fail "cluster up accepts credentials that do not work"
    bulkhead cluster up
    [ "$(property cloud MainPID)" = "$provider" ] || fail "the provider was restarted"
    pass "another cluster up keeps the provider and its credentials"
}

phase_destroy() {
    local left
    bulkhead cluster down --yes
    left=$(on server1 "pgrep -l bulkhead; systemctl list-units --all --no-legend $UNITS; ip route show $MACHINES
        find /etc/systemd /root/.local /home -name 'bulkhead*'; ls /var/lib/bulkhead-netns; find /sys/fs/cgroup -name 'bh*'")
    [ -z "$left" ] || fail "cluster down has left: $left"
    pass "cluster down leaves no machine, unit or file"
}

run_phases provider "$@"
