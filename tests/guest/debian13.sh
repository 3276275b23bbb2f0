#!/usr/bin/env bash
# Tests the package on Debian 13: on a host with ufw, Docker and AppArmor, and on the machines of a group, with cloud-init.
# One guest runs at a time. The other nodes are processes of this host, in the guests' network namespace.
# Usage: tests/guest/debian13.sh PACKAGE-DIRECTORY [PHASE...]
# The phases host, first_manager and group need the phase disk. Each of the others continues the phase before it.
set -euo pipefail
NETNS=bulkhead-debian13 GUEST_RELEASE=trixie GUEST_KERNEL=6.12 GUEST_EXTRAS=uidmap,busybox-static,ufw,docker.io,docker-cli,cloud-init,netplan.io
. "$(dirname "$0")/lib.sh"
. "$(dirname "$0")/debian.sh"

PHASES=(disk host install firewall first_manager crash reboot down group wrong_package roll)
ADDRESS=$(guest_address server1)
# The daemons run as other users, and their sockets need short paths.
peers=/var/tmp/$NETNS
export XDG_CONFIG_HOME=$peers/config XDG_STATE_HOME=$peers/state BULKHEAD_PASSPHRASE='correct horse battery staple'
unset BULKHEAD_CONTEXT BULKHEAD_SOCKET http_proxy https_proxy HTTP_PROXY HTTPS_PROXY

# Unlike `ip netns exec`, this keeps the cgroups visible.
native() { PATH=$peers/package/usr/bin:$PATH nsenter --net="/run/netns/$NETNS" --wd="$peers" "$@"; }
bulkhead() { native bulkhead "$@"; }
# Starts a process that ends with the network: start_peer LOG COMMAND...
start_peer() { native setsid --fork "${@:2}" </dev/null >"$peers/$1.log" 2>&1; }
responds() { native curl -fsS --head --max-time 10 "http://$1/busybox"; }
has_node() { bulkhead node ls --format json | jq -es "flatten | any(.state == \"ready\" and $1)"; }
has_no_process() { [ -z "$(ip netns pids "$NETNS" 2>/dev/null)" ]; }

create_web_service() {
    bulkhead image pack "$debian_root/usr/bin/busybox" -t busybox:1
    bulkhead service create --detach --limit-memory 32m "$@" busybox:1 httpd -f -p 8080 -h /bin
}

prepare_guest_root() {
    # The guest has no mirror, and already has a network configuration, a locale and host keys.
    : >"$1/etc/apt/sources.list"
    echo '{network: {config: disabled}, ssh_deletekeys: false, ssh_genkeytypes: [ed25519], locale: false}' \
        >"$1/etc/cloud/cloud.cfg.d/test.cfg"
    chroot "$1" systemctl -q disable docker.service docker.socket containerd.service
    # These cost emulated CPU time and do not affect Bulkhead.
    chroot "$1" systemctl -q mask user@.service
    rm "$1"/usr/lib/systemd/system-generators/{netplan,systemd-{ssh,gpt-auto,sysv,hibernate-resume}-generator}
    printf 'DefaultTimeoutStartSec=10min\nDefaultDeviceTimeoutSec=10min\n' >>"$1/etc/systemd/system.conf"
}

phase_stop() {
    power_off server1
    if ! has_no_process; then
        ip netns pids "$NETNS" | xargs -r kill || true
        wait_for "the peers have stopped" has_no_process
    fi
    [ ! -d "$peers/worker" ] || "$peers/package/usr/bin/bulkhead-launcher" --data "$peers/worker" --forget
    stop_guests
    rm -rf "$peers" "$state"/{labels.json,server1.img,server1.log}
}

phase_disk() {
    phase_stop
    build_guest_image
}

start_over() {
    phase_stop
    create_network
}

# Unpacks the package for the peers, and offers it to the guest over HTTP.
serve_package() {
    mkdir -m 755 "$peers" "$peers/www"
    dpkg-deb -x "$deb" "$peers/package"
    cp "$deb" "$peers/www/1.deb"
    start_peer httpd busybox httpd -f -p "$SUBNET.1:8000" -h www
}

start_manager() {
    install -d -m 700 -o 65534 "$peers/manager"
    start_peer manager setpriv --reuid 65534 --clear-groups bulkhead-manager --data manager
    wait_for "the manager listens" test -S "$peers/manager/manager.sock"
    bulkhead init --context stock --socket manager/manager.sock --listen "$SUBNET.1:7443" --advertise "$SUBNET.1:7443" --name manager
    bulkhead cluster update --node-timeout 60s
}

phase_host() {
    start_over
    power_on server1
    wait_for "the guest accepts SSH connections" on server1 true
    on server1 bash --norc -euo pipefail <<'END'
grep '^13\.' /etc/debian_version
systemctl unmask apparmor
systemctl start apparmor
ufw allow 22/tcp
ufw --force enable
systemctl start docker
tar -C /usr -c bin/busybox | docker import - busybox
docker run --detach --name neighbor --publish 9090:80 busybox /bin/busybox httpd -f -h /bin
grep -x 'docker-default (enforce)' "/proc/$(pgrep -x busybox)/attr/current"
END
}

phase_install() {
    serve_package
    on server1 'cat >/tmp/bulkhead.deb && apt-get install -qy /tmp/bulkhead.deb' <"$deb"
    pass "the package installs next to ufw, Docker and enforced AppArmor profiles"
}

phase_firewall() {
    local output
    start_manager
    bulkhead cluster join-token create --role worker -q >"$peers/token"
    chmod 644 "$peers/token"
    start_peer worker bulkhead-launcher --data "$peers/worker" -- --name peer --token-file "$peers/token"
    output=$(bulkhead cluster join-token create --role worker -q | on server1 bulkhead join --token-file - 2>&1) || fail "$output"
    [[ $output == *"ufw allow 7444/tcp"* ]] || fail "join does not name the closed port: $output"
    create_web_service --name here --constraint node.name==server1 --publish 8080:8080 --volume data:/data
    create_web_service --name there --constraint node.name==peer --publish 8081:8080
    wait_for "the task runs" on -n server1 curl -fsS --head http://localhost:8080/busybox
    wait_for "the status names the closed port" native sh -c 'bulkhead status --format json | grep NodePortUnreachable'
    ! responds "$ADDRESS:8080" || fail "a published port bypasses ufw"
    pass "ufw closes the ports, and join and status say so"

    on -n server1 'ufw allow bulkhead-worker && ufw allow 8080:8081/tcp'
    for output in "$ADDRESS":{8080,8081,9090} "$SUBNET.1:8080"; do wait_for "$output responds" responds "$output"; done
    bulkhead exec -T here -- /bin/busybox touch /data/file </dev/null
    on -n server1 '! dmesg | grep "apparmor=.DENIED"'
    on -n server1 bulkhead doctor | grep 'ufw is active, and allows'
    pass "with the profile, the mesh works in both directions, and AppArmor denies nothing"

    on -n server1 'ufw delete allow bulkhead-worker && dpkg --purge bulkhead && ! pgrep bulkhead'
    wait_for "Docker's container responds" responds "$ADDRESS:9090"
    pass "Docker's container outlives the purge"
}

# Builds an image, and writes cluster.yml: describe_cluster PACKAGE PROVIDER-KEYS GROUP-KEYS
describe_cluster() {
    cat >"$peers/os.yml" <<END
name: stock
debian: {url: "http://$SUBNET.1:8000/$1", sha256: $(sha256sum <"$peers/www/$1" | cut -c 1-64)}
files: [{path: /etc/bulkhead/allowlist, contents: "replication\n"}]
daemons: {health_port: 7445}
END
    bulkhead os build --output "images/$1"
    cat >"$peers/cluster.yml" <<END
name: stock
node_timeout: 60s
providers:
  guest: {type: exec, command: $repository/tests/guest/cloud-init-provider, list_lag: 0s, settings: {cache: $GUEST_CACHE}, $2}
groups:
  debian: {size: 1, image: images/$1, join_timeout: 1h, replace_after: 20m, $3}
END
}

machine_name() { jq -r '.["bulkhead-name"]' "$state/labels.json"; }

# Checks that only root can read the machine's secret, and that no log has it, neither as text nor as in the user data.
expect_secret_is_private() {
    local encoded found
    encoded=$(tail -n +2 "$state/seed/user-data" | jq -r '.bootcmd[0]' | sed -n 2p)
    { echo "$encoded" && base64 -d <<<"$encoded" | jq -er '.enrollment | .join_token // .bootstrap.login_token_hash'; } >"$state/secrets"
    on server1 'cat >/dev/shm/secrets && grep -qFf /dev/shm/secrets /run/bulkhead-machine.json' <"$state/secrets"
    found=$(on server1 sh <<'END'
search='grep -rlsFf /dev/shm/secrets'
setpriv --reuid 65534 --regid 65534 --clear-groups $search /etc /run /tmp /var/tmp /var/lib/cloud /var/cache/bulkhead-machine /dev/vdb /proc/[0-9]*/cmdline
journalctl --all | $search - /var/log || true
END
    )
    [ -z "$found" ] || fail "the secret is in: $found"
    ! grep -lFf "$state/secrets" "$state/server1.log" "$peers"/*.log || fail "the secret is in a log"
    pass "the secret is in no log, and other users cannot read it"
}

phase_first_manager() {
    start_over
    serve_package
    describe_cluster 1.deb "" "role: both"
    # Without systemd, the provider stays in this network namespace.
    native unshare --mount sh -c '[ ! -d /run/systemd ] || mount -t tmpfs none /run/systemd; exec bulkhead cluster up'
    has_node '.roles == ["manager", "worker"]'
    bulkhead volume create data --size 32m
    create_web_service --name web --publish 8080:8080 --volume data:/data
    wait_for "the service responds" responds "$ADDRESS:8080"
    bulkhead exec -T web -- /bin/busybox dd of=/data/file conv=fsync <<<kept
    bulkhead node logs "$(machine_name)" | grep 'running the image stock'
    bulkhead doctor "$(machine_name)"
    on -n server1 'test -d /sys/module/drbd && ss -Hltn sport = 7445 | grep . && cloud-init status --wait --long'
    pass "cluster up makes stock Debian a manager and a worker, with the files and settings of os.yml"
    expect_secret_is_private
}

has_data() { [ "$(bulkhead exec -T web -- /bin/busybox cat /data/file </dev/null)" = kept ]; }

expect_recovery() {
    wait_for "the service responds" responds "$ADDRESS:8080"
    wait_for "the node is ready" has_node true
    wait_for "the volume has its data" has_data
}

phase_crash() {
    on -n server1 systemctl kill --kill-whom=main --signal=KILL bulkhead-machine
    wait_for "the unit has restarted" on -n server1 'systemctl show -P NRestarts bulkhead-machine | grep -x 1'
    expect_recovery
    pass "systemd restarts a killed init, and the cluster returns"
}

has_other_boot_id() { on -n server1 "! grep $1 /proc/sys/kernel/random/boot_id"; }

phase_reboot() {
    local before
    before=$(on -n server1 cat /proc/sys/kernel/random/boot_id)
    close_ssh_connections server1
    bulkhead node reboot --force --yes --detach "$(machine_name)"
    wait_for "the guest has rebooted" has_other_boot_id "$before"
    expect_recovery
    pass "node reboot restarts the kernel, and the cluster returns"
}

phase_down() {
    bulkhead cluster down --yes
    [ ! -e "$state/server1.pid" ] || fail "the machine still runs"
}

commit_workers() {
    describe_cluster "$1" "remote: true, images: images" "role: worker, update: {order: stop-first}"
    bulkhead group commit --detach --yes
}

runs_image() {
    has_node ".name == \"$(machine_name)\"" &&
        bulkhead node inspect "$(machine_name)" --format json | grep "$(sha256sum <"$peers/images/$1/image.json" | cut -c 1-64)"
}

phase_group() {
    start_over
    serve_package
    start_manager
    wait_for "the cluster is signed" bulkhead trust init --yes
    bulkhead user create guest --role provisioner >"$peers/token"
    commit_workers 1.deb
    start_peer provider bulkhead-provider run --token-file token
    wait_for "the machine has joined" runs_image 1.deb
    pass "stock Debian joins a signed cluster"
    expect_secret_is_private
}

# Writes a valid package with another digest. dpkg ignores further members of the archive.
build_second_package() { cp "$deb" "$peers/www/2.deb" && ar q "$peers/www/2.deb" "$peers/os.yml"; }

phase_wrong_package() {
    local output
    build_second_package
    ! output=$(on -n server1 'sed s/1.deb/2.deb/ /var/lib/cloud/instance/scripts/runcmd | sh' 2>&1) || fail "another package was installed"
    [[ $output == *"Hash Sum mismatch"*"could not download"* ]] || fail "$output"
    pass "a package with another digest is not installed"
}

phase_roll() {
    local before
    before=$(machine_name)
    build_second_package
    commit_workers 2.deb
    wait_for "a machine with the new package has joined" runs_image 2.deb
    [ "$(machine_name)" != "$before" ] || fail "the machine was not replaced"
    pass "a new package replaces the machine"
}

run_phases debian13 "$@"
