#!/usr/bin/env bash
# Installs the packages on three Debian 12 guests, follows docs/tutorials/three-servers.md, and then disrupts the cluster.
# Usage: tests/guest/hosts.sh PACKAGE-DIRECTORY [PHASE...]
# Without phases, the script runs all of them and stops the guests. With phases, the guests keep running until the phase `stop`.
# GUESTS=server1 boots only one guest, which is enough for the phases tarball, monitoring, deployments, ingress, backups, task_limits, tpm and dev_up.
# The phases last_release, failover, slow_network and two_years each need only the phase boot, and end with guests that have no package.
# With debug binaries or on a busy host, GUEST_QEMU_OPTIONS='-m 1536 -icount shift=0' slows the guests' clocks, so that no request times out.
# Those clocks drift apart within minutes, however, and a manager rejects requests once its clock differs by 30 s.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
. "$(dirname "$0")/debian.sh"
. "$(dirname "$0")/tpm.sh"
. "$(dirname "$0")/failover.sh"
. "$(dirname "$0")/last-release.sh"

PHASES=(boot install form deploy restart upgrade backup replace address proxy_memory signing reboot power_cut remove_node purge
    bad_input ssh last_release failover slow_network two_years tarball monitoring deployments ingress backups task_limits tpm dev_up)
read -ra GUESTS <<<"${GUESTS:-server1 server2 server3}"
TUTORIAL=$repository/docs/tutorials/three-servers.md
MONITORING_GUIDE=$repository/docs/how-to/monitor-a-cluster.md

# Prints the block of a tutorial section whose first line names a host: tutorial_block HEADING HOST
tutorial_block() {
    awk -v heading="## $1" -v host="$2" '
        /^## / { in_section = $0 == heading }
        /^```/ { selected = 0 }
        in_section && /^# needs:/ && index($0, host) { selected = found = 1 }
        selected
        END { exit !found }' "$TUTORIAL" || fail "the tutorial's section '$1' has no block for $2"
}

# Runs a section of the tutorial in a guest: follow HEADING GUEST
follow() {
    local block
    block=$(tutorial_block "$1" "$2")
    run_as_admin "$2" "$block"
}

# Runs a command once for each guest, concurrently: for_each_guest COMMAND...
for_each_guest() {
    local guest job jobs=() status=0
    for guest in "${GUESTS[@]}"; do
        "$@" "$guest" &
        jobs+=($!)
    done
    for job in "${jobs[@]}"; do wait "$job" || status=$?; done
    return "$status"
}

# Succeeds if the cluster has exactly COUNT nodes, and each is a ready manager and worker: nodes_are_ready COUNT
nodes_are_ready() {
    # A manager without a quorum lists outdated states, so the managers are checked first.
    on server1 bulkhead cluster status | grep "^managers *$1 of $1 reachable" || return 1
    on server1 bulkhead node ls --format json | jq -es --argjson count "$1" \
        'flatten | length == $count and all(.state == "ready" and .roles == ["manager", "worker"])'
}

# Sends one request to the published port of a guest, and prints the visit count: visit GUEST
visit() {
    in_network curl -fsS --noproxy '*' --max-time 60 "http://$(guest_address "$1"):8080/cgi-bin/visits" |
        sed -n 's/^visits: //p' | grep .
}

# Waits until the web service responds, and checks that Redis has kept its data: expect_visits_above COUNT
expect_visits_above() {
    local count
    wait_for "the web service reaches Redis" visit server1
    count=$(cat "$state/wait.log")
    [ "$count" -gt "$1" ] || fail "Redis lost data: the count was $1 and is now $count"
    pass "the count continues from $1 to $count"
}

task_process_ids() { on server2 pgrep -x redis-server && on server3 "pgrep -of '^httpd'"; }

# Runs a command under a request loop. No request may fail, and no task may restart: without_disruption COMMAND...
without_disruption() {
    local before loop guest
    before=$(task_process_ids)
    touch "$state/load"
    while [ -e "$state/load" ]; do
        for guest in "${GUESTS[@]}"; do visit "$guest" || echo "failed on $guest at $(date +%T)"; done
        sleep 0.2
    done >"$state/requests.log" 2>&1 &
    loop=$!
    "$@"
    wait_for "all nodes are ready" nodes_are_ready 3
    rm "$state/load"
    wait "$loop"
    ! grep -B 1 ^failed "$state/requests.log" || fail "requests failed during: $*"
    [ "$(task_process_ids)" = "$before" ] || fail "tasks restarted during: $*"
    pass "$(wc -l <"$state/requests.log") requests succeeded, and no task restarted, during: $*"
}

# Loads a directory into the cluster as an image, in the format of `docker save`: load_image 'NAME...' DIRECTORY CONFIG
load_image() {
    local archive=$2.archive digest
    mkdir -p "$archive"
    tar -C "$2" --owner 0 --group 0 --numeric-owner -cf "$archive/layer.tar" .
    digest=sha256:$(sha256sum "$archive/layer.tar" | cut -d ' ' -f 1)
    jq -n --arg digest "$digest" --argjson config "$3" \
        '{architecture: "amd64", os: "linux", rootfs: {type: "layers", diff_ids: [$digest]}, config: $config}' >"$archive/config.json"
    jq -n --arg name "$1" '[{Config: "config.json", RepoTags: ($name / " "), Layers: ["layer.tar"]}]' >"$archive/manifest.json"
    tar -C "$archive" -c manifest.json config.json layer.tar |
        on server1 'cat >/tmp/image.tar && bulkhead image load /tmp/image.tar'
}

# The guests cannot reach a registry, so the tutorial's two images are built from Debian's packages.
load_tutorial_images() {
    local redis=$state/images/redis busybox=$state/images/busybox file
    rm -rf "$state/images"
    # In Debian, redis-server is a link to this binary.
    install -D "$debian_root/usr/bin/redis-check-rdb" "$redis/bin/redis-server"
    for file in $(chroot "$debian_root" ldd /usr/bin/redis-check-rdb | grep -o '/[^ ]*'); do
        chroot "$debian_root" cat "$file" | install -D /dev/stdin "$redis$file"
    done
    mkdir "$redis/data"
    load_image redis:7 "$redis" '{"Entrypoint": ["/bin/redis-server", "--protected-mode", "no"], "WorkingDir": "/data"}'

    install -D "$debian_root/bin/busybox" "$busybox/bin/busybox"
    for file in sh mkdir cp chmod httpd nc sed; do ln -s busybox "$busybox/bin/$file"; done
    load_image busybox:1 "$busybox" '{"Cmd": ["sh"], "Env": ["PATH=/bin"]}'
}

# Checks that no file, cgroup, mount, process, unit or user of Bulkhead remains: expect_no_traces GUEST
expect_no_traces() {
    local traces
    traces=$(on "$1" sh <<'END'
# udev deletes its records of a removed device only once it is idle.
find /etc /run /usr /var /sys/fs/cgroup -path /run/udev -prune -o -iname '*bulkhead*' -prune -print 2>/dev/null
grep -hs bulkhead /sys/block/dm-*/dm/name
grep -h bulkhead /etc/passwd /etc/group /proc/mounts
# An idle worker thread of the kernel keeps the name of its last queue.
ps -eo comm | grep -E 'bulkhead|redis-server|httpd' | grep -v '^kworker/'
systemctl list-units --all --no-legend 'bulkhead*'
END
    )
    [ -z "$traces" ] || fail "the purge left this on $1: $traces"
    pass "the purge left nothing on $1"
}

purge_package() {
    on -n "$1" '! systemd-run --quiet --wait --unit bulkhead-failed false && dpkg --purge bulkhead'
    expect_no_traces "$1"
}

install_package() {
    on "admin@$1" "cat >$(basename "$deb")" <"$deb"
    follow "Install the package" "$1"
    on "$1" '! pgrep bulkhead && ! systemctl -q is-enabled bulkhead-manager bulkhead-worker' ||
        fail "the installation started or enabled a unit on $1"
}

# Runs a command that must fail with a given error code or text, and shows the error: expect_error GUEST ERROR COMMAND
expect_error() {
    local output
    ! output=$(on -n "$1" "$3" 2>&1) || fail "this command succeeded on $1: ${3%%BULKHEAD-1-*}"
    echo "$output"
    [[ $output == *"$2"* ]] || fail "the error is not $2"
}

# Interrupts a command later each time, until it completes: interrupt_until_done GUEST SIGNAL COMMAND
interrupt_until_done() {
    local seconds status
    for seconds in 0.5 1 1.5 2 3 4 6 9 15 30 300; do
        status=0
        on -n "$1" "timeout --signal $2 $seconds $3; exit" >"$state/interrupted.log" 2>&1 || status=$?
        [ "$status" != 0 ] || { pass "the command completes after SIG$2, with a limit of $seconds s" && return; }
        [[ $status =~ ^(124|137)$ ]] || fail "an interrupted command cannot be repeated: $(cat "$state/interrupted.log")"
    done
    fail "the command does not complete: $(cat "$state/interrupted.log")"
}

restart_unit() { on -n "$2" systemctl restart "$1"; }

# Restarts the worker of Redis's node so slowly that connections from the web service's node have to wait.
restart_slowly() { on -n server2 'systemctl stop bulkhead-worker && sleep 15 && systemctl start bulkhead-worker'; }

boot_id() { on "$1" cat /proc/sys/kernel/random/boot_id; }

has_rebooted() {
    local current
    current=$(boot_id "$1") && [ "$current" != "$2" ]
}

phase_boot() {
    local guest
    stop_guests
    build_guest_image
    create_network
    for guest in "${GUESTS[@]}"; do power_on "$guest"; done
    for guest in "${GUESTS[@]}"; do wait_for "$guest accepts SSH connections" on "$guest" true; done
}

phase_install() {
    for_each_guest install_package
    pass "the package installs, and starts nothing"
}

# The arguments are a command that runs before the other guests join.
phase_form() {
    local join_command block guest
    join_command=$(follow "Create the cluster" server1)
    [[ $join_command =~ ^sudo\ bulkhead\ join\ BULKHEAD-1-[^[:space:]]+$ ]] || fail "init printed: $join_command"
    "$@"
    for guest in server2 server3; do
        block=$(tutorial_block "Join the other servers" "$guest")
        run_as_admin "$guest" "${block/BULKHEAD-1-…/${join_command##* }}"
    done
    wait_for "all nodes are ready" nodes_are_ready 3
    follow "Check the cluster" server1
    pass "one command on each guest forms a cluster"

    follow "Create the cluster" server1 >/dev/null
    run_as_admin server3 "$join_command"
    on server2 bulkhead doctor
    wait_for "all nodes are ready" nodes_are_ready 3
    pass "init and join are idempotent, and doctor accepts a member"
}

phase_deploy() {
    load_tutorial_images
    follow "Deploy Redis" server1
    follow "Deploy a web service" server1
    wait_for "the web service reaches Redis" visit server1
    follow "Send a request" server1 | grep '^visits: [0-9]'
    pass "the web service on server3 reaches Redis on server2"
}

phase_restart() {
    without_disruption for_each_guest restart_unit bulkhead-worker
    without_disruption restart_slowly
    without_disruption for_each_guest restart_unit bulkhead-manager
}

phase_upgrade() {
    local before
    before=$(on server2 systemctl show --value -p InvocationID bulkhead-manager bulkhead-worker | grep .)
    without_disruption run_as_admin server2 "sudo dpkg --install $(basename "$deb")"
    ! on server2 systemctl show --value -p InvocationID bulkhead-manager bulkhead-worker | grep -F "$before" ||
        fail "the upgrade did not restart both units"
    [ "$(on server2 systemctl show --value -p ActiveEnterTimestampMonotonic bulkhead-manager)" -le \
        "$(on server2 systemctl show --value -p ActiveExitTimestampMonotonic bulkhead-worker)" ] ||
        fail "the worker was stopped while the manager restarted"
}

# Serves restic repositories to the guests.
start_repositories() {
    ip netns exec "$NETNS" rclone serve restic --addr "$SUBNET.1:8000" "$state/repositories" >"$state/rclone.log" 2>&1 &
    repository_server=$!
    wait_for "the repository's server listens" in_network curl -sS --noproxy '*' "http://$SUBNET.1:8000/"
}

stop_repositories() { kill "$repository_server" && rm -r "$state/repositories"; }

# Schedules the backups of Redis's volume.
start_backups() {
    start_repositories
    on -n server1 "echo RESTIC_PASSWORD=sesame | tee backup.env | bulkhead secret create backup - &&
        bulkhead backup schedule --volume db-data --repository rest:http://$SUBNET.1:8000/db --secret backup --schedule '0 0 29 2 *' --keep 1d"
}

stop_backups() {
    on -n server1 'bulkhead backup schedule --volume db-data --remove && rm backup.env'
    wait_for "the secret is removed" on -n server1 bulkhead secret rm backup
    stop_repositories
}

phase_backup() {
    local count
    count=$(visit server1)
    start_backups
    on server1 bash --norc -euo pipefail <<END
bulkhead --socket /var/lib/bulkhead-manager/manager.sock backup key create -o recovery.key
bulkhead backup schedule --repository rest:http://$SUBNET.1:8000/cluster --secret backup --schedule '0 0 29 2 *'
bulkhead backup create --cluster
bulkhead backup verify --repository rest:http://$SUBNET.1:8000/cluster --credentials backup.env --recovery-key recovery.key </dev/null
rm recovery.key
bulkhead backup schedule --remove
bulkhead backup create --volume db-data
bulkhead backup prune --volume db-data
bulkhead backup verify --volume db-data
END
    pass "the package's restic creates valid backups of the cluster and of a volume"

    visit server1
    on -n server1 'bulkhead service scale db=0 && bulkhead backup restore --yes --volume db-data && bulkhead service scale db=1'
    expect_visits_above "$count"
    [ "$(cat "$state/wait.log")" = $((count + 1)) ] || fail "the volume does not have the content of the backup"
    pass "the restored volume has the content of the backup"
    stop_backups
}

# Follows docs/how-to/replace-a-machine.md for server2, which has both roles and Redis's volume. It needs the phase `backup`.
phase_replace() {
    local count old_id token
    count=$(visit server1)
    old_id=$(on -n server1 bulkhead node ls -q --filter name=server2)
    start_backups
    on -n server1 'bulkhead node update server2 --label-add rack=b && bulkhead service scale db=0 &&
        bulkhead backup create --volume db-data'
    power_off server2
    on -n server1 bulkhead node drain -d server2
    rm "$state/server2.img"
    power_on server2
    wait_for "the new machine accepts SSH connections" on server2 true
    install_package server2

    # The join fails until the cluster has noticed that the old machine is gone.
    token=$(on -n server1 bulkhead cluster join-token create --role manager --for-node server2 --quiet)
    wait_for "the new machine has joined" on -n server2 "bulkhead join $token"
    on -n server1 'bulkhead node inspect server2 --format json' | jq -es 'flatten | .[0].labels.rack == "b"' ||
        fail "the new machine lacks the old node's label"
    [ "$(on -n server1 bulkhead node ls -q --filter name=server2)" != "$old_id" ] || fail "the new machine has the old node's ID"
    on -n server1 "bulkhead audit | grep 'replaces node server2'"

    on -n server1 'bulkhead node activate server2 && bulkhead backup restore --yes --volume db-data && bulkhead service scale db=1'
    stop_backups
    wait_for "all nodes are ready" nodes_are_ready 3
    expect_visits_above "$count"
    wait_for "the root CA has rotated, and status asks for a backup" on -n server1 "bulkhead status | grep 'a new backup is needed'"
    pass "one token replaces a server with both roles, and the server gets its name, label and volume back"
}

# Changes the advertise address of a guest, and waits until the cluster lists it: change_address GUEST ADDRESS
change_address() {
    on -n "$1" bulkhead node update "$1" --advertise "$2"
    wait_for "$1 is listed at $2" on server1 "bulkhead node ls | grep '$1 .* $2:7443'"
}

phase_address() {
    local address=$SUBNET.23 device
    device=$(on -n server3 ip -json route show default | jq -r '.[0].dev')
    on -n server3 ip address add "$address/24" dev "$device"
    without_disruption change_address server3 "$address"
    without_disruption change_address server3 "$(guest_address server3)"
    on -n server3 ip address delete "$address/24" dev "$device"
}

phase_proxy_memory() {
    local before count
    before=$(task_process_ids)
    count=$(visit server1)
    on server2 bash --norc -euo pipefail <<'END'
proxy=$(pgrep -x bulkhead-proxy)
cgroup=/sys/fs/cgroup$(cut -d : -f 3 "/proc/$proxy/cgroup")
limit=$(cat "$cgroup/memory.max")
[ "$(cat "$cgroup/cgroup.procs")" = "$proxy" ]
[ "$limit" = $((384 << 20)) ]
echo 4096 >"$cgroup/memory.max"
echo "$limit" >"$cgroup/memory.max"
grep '^oom_kill [1-9]' "$cgroup/memory.events"
END
    expect_visits_above "$count"
    [ "$(task_process_ids)" = "$before" ] || fail "tasks restarted when the proxy ran out of memory"
    pass "the kernel kills only the proxy at its memory limit, and the launcher starts a new one"
}

init_trust() { on -n server1 "BULKHEAD_PASSPHRASE='correct horse battery staple' bulkhead trust init --yes"; }

# Makes a guest require signed services and write the audit log to a file: harden GUEST
harden() {
    on -n server1 bulkhead trust pin | on "$1" 'cat >/etc/bulkhead/trust'
    on "$1" 'cat >>/etc/bulkhead/bulkhead.conf && systemctl restart bulkhead-worker bulkhead-manager' <<'END'
BULKHEAD_MANAGER_OPTIONS="--send-audit file:/var/log/bulkhead-manager/audit.jsonl"
END
    wait_for "all nodes are ready" nodes_are_ready 3
}

# The cluster stays at the trust level `services` during the reboot, the power cut and the removal of a node.
phase_signing() {
    local credential key
    without_disruption init_trust
    without_disruption harden server2
    expect_error server1 allow-exec "bulkhead exec web sh -c true"

    credential=$(on -n server1 'bulkhead user create ci --role deployer --stack shop | bulkhead login --export -')
    credential=$(on server1 'BULKHEAD_CREDENTIAL=$(cat) bulkhead context export' <<<"$credential")
    key=$(on -n server1 "BULKHEAD_PASSPHRASE='correct horse battery staple' bulkhead trust signer add --stack shop --generate --yes")
    on admin@server3 bash --norc -euo pipefail <<END
export BULKHEAD_CREDENTIAL=$credential BULKHEAD_SIGNING_KEY=$key
bulkhead image pack /bin/busybox --stack shop -t site:1 </dev/null
echo 'services: {site: {image: "site:1", command: [sleep, 1d], deploy: {placement: {constraints: [node.hostname==server2]}}}}' >compose.yml
bulkhead stack deploy shop </dev/null
! bulkhead service logs db </dev/null || exit 1
bulkhead stack rm --yes shop </dev/null
END
    pass "a pipeline signs and deploys its own stack, and cannot read the logs of other services"
    wait_for "the audit log is forwarded" on server2 grep shop_site /var/log/bulkhead-manager/audit.jsonl
    on -n server2 "sed -i /send-audit/d /etc/bulkhead/bulkhead.conf && systemctl restart bulkhead-manager && rm /var/log/bulkhead-manager/*"
    wait_for "all nodes are ready" nodes_are_ready 3
    pass "the packaged manager forwards the audit log to a file"
}

phase_reboot() {
    local count previous_boot
    count=$(visit server1)
    previous_boot=$(boot_id server2)
    # The shutdown can close the connection before the command returns.
    follow "Reboot a server" server2 || [ $? = 255 ]
    close_ssh_connections server2
    wait_for "server2 has rebooted" has_rebooted server2 "$previous_boot"
    expect_visits_above "$count"
    on server1 bulkhead service logs db >"$state/redis.log"
    grep 'Redis is now ready to exit' "$state/redis.log" || fail "Redis logged no clean shutdown; see $state/redis.log"
    wait_for "all nodes are ready" nodes_are_ready 3
    on server2 journalctl --boot -1 --unit bulkhead-worker | grep 'the managers have acknowledged the shutdown' ||
        fail "the managers were not told of the shutdown"
    pass "Redis shuts down cleanly, and the node returns after a reboot"
}

phase_power_cut() {
    local count
    count=$(visit server1)
    power_off server2
    wait_for "cluster status reports the lost manager" on server1 "bulkhead cluster status | grep '^server2 .*unreachable'"
    power_on server2
    expect_visits_above "$count"
    wait_for "all nodes are ready" nodes_are_ready 3
    pass "the node returns after a power cut"
}

phase_remove_node() {
    local count
    count=$(visit server1)
    follow "Remove a server" server1
    follow "Remove a server" server3
    expect_no_traces server3
    wait_for "two nodes remain" nodes_are_ready 2
    expect_visits_above "$count"
}

phase_purge() {
    on server2 dpkg --remove bulkhead
    ! on server2 "ps -eo comm | grep -E 'bulkhead|redis-server|httpd'" || fail "processes run after the removal"
    on server2 'test -e /var/lib/bulkhead-manager/keys && find /var/lib/bulkhead-worker -name "*.aof" | grep -q .' ||
        fail "the removal deleted data"
    pass "the removal stops all processes and keeps the data"
    purge_package server1
    purge_package server2
}

phase_bad_input() {
    local token expired_token
    for_each_guest install_package
    expect_error server1 "Linux 5.10.0 is not supported" "echo 5.10.0 >/tmp/release &&
        unshare --mount sh -c 'mount --bind /tmp/release /proc/sys/kernel/osrelease && bulkhead init'"
    interrupt_until_done server1 INT "bulkhead init"
    on -n server1 'systemctl stop bulkhead-manager && bulkhead init --quiet'
    wait_for "the node is ready" nodes_are_ready 1
    pass "init starts a stopped manager"

    token=$(on server1 bulkhead cluster join-token create --role manager --uses 2 --quiet)
    expired_token=$(on server1 bulkhead cluster join-token create --role manager --ttl 1s --quiet)
    expect_error server2 BH-E0080 "bulkhead join ${token:0:60}"
    sleep 2
    expect_error server2 BH-E0082 "bulkhead join $expired_token"
    expect_error server2 BH-E0062 "bulkhead join --name server1 $token"
    on server1 ip rule add to "$(guest_address server2)" ipproto 6 sport 7443 blackhole
    expect_error server2 "manager path" "bulkhead join $token"
    on server1 ip rule delete to "$(guest_address server2)" ipproto 6 sport 7443 blackhole
    interrupt_until_done server2 INT "bulkhead join $token"
    interrupt_until_done server3 KILL "bulkhead join $token"
    wait_for "all nodes are ready" nodes_are_ready 3
    pass "init and join succeed after bad input and interruptions"
    for_each_guest purge_package
}

on_laptop() {
    local laptop=$state/laptop
    in_network env -i -C "$laptop" HOME="$laptop" PATH="$state/bin:$laptop/usr/bin:$PATH" bash -euo pipefail -c "$1"
}

# The host side of the network acts as the laptop.
phase_ssh() {
    local laptop=$state/laptop block output
    rm -rf "$laptop"
    dpkg-deb --extract "$deb" "$laptop"
    cp "$deb" "$laptop/"
    block=$(tutorial_block "Alternative: create the cluster from a laptop" laptop)
    on_laptop "$block"
    wait_for "all nodes are ready" nodes_are_ready 3
    pass "a laptop forms a cluster over SSH"

    on -n server3 bulkhead cluster leave --yes
    on_laptop "bulkhead node add --role worker root@server3"
    ! output=$(on_laptop "bulkhead node promote --ssh root@server2 server3" 2>&1) || fail "a node was promoted on another machine"
    [[ $output == *"does not run the worker of node server3"* ]] || fail "unexpected error: $output"
    on_laptop "bulkhead node promote --ssh root@server3 server3"
    wait_for "all nodes are ready" nodes_are_ready 3
    pass "a manager leaves, joins as a worker, and is promoted with one command"
    for_each_guest purge_package
}

# Boots the guests again, with new disks and correct clocks.
reset_guests() {
    local guest
    for guest in "${GUESTS[@]}"; do
        power_off "$guest"
        rm "$state/$guest.img"
        power_on "$guest"
    done
    for guest in "${GUESTS[@]}"; do wait_for "$guest accepts SSH connections" on "$guest" true; done
}

# Succeeds if the cluster commits a change.
accepts_changes() { on server1 bulkhead secret create "probe-$SECONDS-$RANDOM" - <<<probe; }

# Delays and drops the packets that a guest sends. By default, the round-trip time between two guests is 150 ms.
slow_down() {
    local device
    device=$(on -n "$1" ip -json route show default | jq -r '.[0].dev')
    on -n "$1" "tc qdisc replace dev $device root netem ${NETEM:-delay 75ms loss 0.5% rate 20mbit}"
}

phase_slow_network() {
    local guest
    for_each_guest install_package
    for_each_guest slow_down
    phase_form
    phase_deploy
    without_disruption for_each_guest restart_unit bulkhead-manager
    for guest in server3 server2; do
        on -n server1 bulkhead node rm --yes --force "$guest"
        power_off "$guest"
        wait_for "the cluster accepts changes without $guest" accepts_changes
        pass "$guest can be switched off as soon as it is removed"
    done
    reset_guests
}

# Switches off all guests of a cluster that runs the tutorial's services, and boots them two years later: skip_two_years GUEST...
# The guests have no time synchronization, so they keep the time of their hardware clocks.
skip_two_years() {
    local count guest later
    count=$(visit server1)
    for guest in "$@"; do
        on -n "$guest" sync
        power_off "$guest"
    done
    later=$(date -d '+2 years' +%s)
    for guest in "$@"; do
        GUEST_QEMU_OPTIONS="$GUEST_QEMU_OPTIONS -rtc base=$(date -u -d "@$later" +%FT%T)" power_on "$guest"
    done
    for guest in "$@"; do
        wait_for "$guest accepts SSH connections" on "$guest" true
        [ "$(on -n "$guest" date +%s)" -gt $((later - 3600)) ] || fail "the clock of $guest is not two years ahead"
    done
    # No Bulkhead command runs until the database has responded.
    expect_visits_above "$count"
    wait_for "all nodes are ready" nodes_are_ready $#
    wait_for "the cluster accepts changes" accepts_changes
    pass "a cluster of $# returns by itself after two years, with its data"
}

phase_two_years() {
    local section block
    install_package server1
    follow "Create the cluster" server1 >/dev/null
    wait_for "the node is ready" nodes_are_ready 1
    load_tutorial_images
    for section in "Deploy Redis" "Deploy a web service"; do
        block=$(tutorial_block "$section" server1)
        run_as_admin server1 "${block//==server[23]/==server1}"
    done
    wait_for "the web service reaches Redis" visit server1
    skip_two_years server1
    reset_guests
    [ ${#GUESTS[@]} = 3 ] || return 0

    for_each_guest install_package
    phase_form
    phase_deploy
    skip_two_years "${GUESTS[@]}"
    reset_guests
}

# The remaining phases need one guest.
phase_tarball() {
    power_off server2
    power_off server3
    on server1 'mkdir -p tarball && tar -xz --strip-components 1 -C tarball && tarball/install.sh' <"$tarball"
    follow "Create the cluster" server1 >/dev/null
    wait_for "the node is ready" nodes_are_ready 1
    pass "the tarball installs a working node"
    on server1 /usr/local/share/bulkhead/uninstall.sh --purge
    expect_no_traces server1
}

# Prints a block of commands from a section of the monitoring guide: guide_block HEADING NUMBER
guide_block() {
    awk -v heading="## $1" -v number="$2" '
        /^## / { in_section = $0 == heading }
        /^ *```/ { selected = 0 }
        selected
        in_section && /^ *```text/ && ++count == number { selected = found = 1 }
        END { exit !found }' "$MONITORING_GUIDE" || fail "the guide's section '$1' has no block $2"
}

check_monitoring() { on -n server1 bash /tmp/check.sh "$@"; }

check_exporter() { check_monitoring exporter web 127.0.0.1:9743 /etc/bulkhead/metrics.token; }

# The CLI runs as root, so it uses the manager's local socket.
phase_monitoring() {
    local section="Run the exporter on a server" block
    install_package server1
    follow "Create the cluster" server1 >/dev/null
    wait_for "the node is ready" nodes_are_ready 1
    on server1 'cat >/tmp/check.sh' <"$repository/tests/monitoring/check.sh"
    on -n server1 'bulkhead image pack /bin/busybox -t busybox:1 &&
        bulkhead service create --name web --limit-memory 256M --volume data:/data --publish 8080:8080 busybox:1 httpd -f -p 8080 -h /bin'
    wait_for "the service responds" on server1 curl -fsS --head http://localhost:8080/busybox
    check_monitoring stats web
    check_monitoring support_bundle
    check_monitoring dashboard web

    # Debian's package of Prometheus creates this user.
    on -n server1 'id prometheus >/dev/null 2>&1 || useradd --system --user-group prometheus'
    block=$(guide_block "$section" 1)
    run_as_admin server1 "sudo $block"
    block=$(guide_block "$section" 2)
    run_as_admin server1 "$block"
    block=$(guide_block "$section" 3)
    run_as_admin server1 "$block" | grep 'url: "https://127.0.0.1:9743/targets"'
    on -n server1 'runuser -u prometheus -- cat /etc/bulkhead/metrics.token /etc/bulkhead/metrics.token.crt \
        /usr/share/bulkhead/alerts.yml >/dev/null'
    pass "Prometheus's user can read the bearer token, the certificate and the alert rules"
    check_exporter

    on server1 'cat >>/etc/bulkhead/bulkhead.conf && systemctl restart bulkhead-manager bulkhead-worker bulkhead-metrics' <<'END'
BULKHEAD_MANAGER_OPTIONS="--metrics-address 127.0.0.1:9741"
BULKHEAD_WORKER_OPTIONS="--metrics-address 127.0.0.1:9742"
END
    check_monitoring metrics_addresses web 127.0.0.1:9741 127.0.0.1:9742
    check_exporter
    pass "the exporter keeps its credential across a restart"

    on -n server1 'bulkhead user rm --yes prometheus && bulkhead user create prometheus --role metrics >/etc/bulkhead/metrics-login.token'
    block=$(guide_block "Log in again" 1)
    run_as_admin server1 "$block"
    check_exporter
    pass "the exporter logs in again after its user was replaced"
    purge_package server1
}

# Runs a script of this directory on a new cluster of one server: check_in_guest SCRIPT [ARGUMENT...]
check_in_guest() {
    install_package server1
    follow "Create the cluster" server1 >/dev/null
    wait_for "the node is ready" nodes_are_ready 1
    tar -C "$repository/tests/guest" -c checks.sh "$1" | on server1 tar -C /tmp -x
    on -n server1 bash "/tmp/$1" "${@:2}"
    purge_package server1
}

phase_deployments() { check_in_guest deployments.sh; }

phase_ingress() { check_in_guest ingress.sh; }

phase_backups() {
    start_repositories
    check_in_guest backups.sh "rest:http://$SUBNET.1:8000/sized"
    stop_repositories
}

# Waits until a task of a service has ended with a message: expect_task_message SERVICE TEXT
expect_task_message() {
    wait_for "a task of $1 reports '$2'" on -n server1 "bulkhead task ls --all --format json | grep -F '$2'"
    on -n server1 bulkhead service rm --yes "$1"
}

phase_task_limits() {
    local neighbor create='bulkhead service create --detach --restart-condition none'
    install_package server1
    on server1 'cat >>/etc/bulkhead/bulkhead.conf' <<<'BULKHEAD_LAUNCHER_OPTIONS="--allocatable-memory 96m --allocatable-pids 80"'
    follow "Create the cluster" server1 >/dev/null
    wait_for "the node is ready" nodes_are_ready 1
    on -n server1 'bulkhead image pack /bin/busybox -t busybox:1 && bulkhead service create --name neighbor busybox:1 sleep 7d'
    neighbor=$(on -n server1 "pgrep -f 'busybox sleep 7[d]'")
    # systemd must not reset the limits in the subtree that it has delegated.
    on server1 bash --norc -euo pipefail <<'END'
systemctl daemon-reload
cd /sys/fs/cgroup/system.slice/bulkhead-tasks.service
shared=$(find . -type d -name 'bulkhead-????????')
[ "$(cat "$shared/memory.max")" = $(((96 + 128) << 20)) ]
[ "$(cat "$shared/pids.max")" = 86 ]
END
    pass "the tasks share a cgroup with limits, in the unit of the tasks"

    # Each replica stays below the limit of one task.
    on -n server1 "$create --name hog --replicas 2 busybox:1 sh -c '/bin/busybox dd if=/dev/zero bs=60M count=1 | /bin/busybox sleep 1d'"
    expect_task_message hog "furthest above its reservation"
    on -n server1 "$create --name bomb --limit-pids 200 busybox:1 \
        sh -c '(while :; do /bin/busybox sleep 1d & done); exec /bin/busybox sleep 1d'"
    expect_task_message bomb "more than 80 processes"
    [ "$(on -n server1 "pgrep -f 'busybox sleep 7[d]'")" = "$neighbor" ] || fail "the neighbor's task was restarted"
    wait_for "the node is ready" nodes_are_ready 1
    pass "tasks that exceed the shared memory or pids are killed, and their neighbor and the daemons survive"
    purge_package server1
}

phase_dev_up() {
    local user
    install_package server1
    for user in root admin; do
        on "$user@server1" bash --norc -euo pipefail <<'END'
bulkhead dev up --managers 1 --workers 1 </dev/null
bulkhead image pack /bin/busybox -t busybox:1
bulkhead service create --name web --publish 8080:8080 busybox:1 httpd -f -p 8080 -h /bin
curl -fsS --head --retry 20 --retry-all-errors --retry-delay 3 http://127.77.0.2:8080/busybox
bulkhead dev down
END
        pass "dev up runs a service with a published port as $user"
    done
}

run_phases hosts "$@"
