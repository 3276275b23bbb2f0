# shellcheck shell=bash
# The phase `last_release` of hosts.sh: follows docs/how-to/upgrade.md on a cluster of the package $OLD_PACKAGE, under load.
# Each request is a synced write of Redis to a volume with a size. Another service keeps a file in a volume without one.

# install_deb FILE GUEST
install_deb() { on "$2" 'cat >/tmp/package.deb && dpkg --force-confold --install /tmp/package.deb' <"$1"; }

# Succeeds if no daemon of a guest still runs a replaced binary: runs_installed_binaries GUEST
runs_installed_binaries() {
    on "$1" bash --norc -euo pipefail <<'END'
for daemon in manager launcher worker proxy; do
    # The launcher that holds the cgroup of the tasks runs for as long as they do.
    pids=$(pgrep -af "^([^ ]*/)?bulkhead-$daemon( |\$)" | awk '!/--hold-cgroup/ { print $1 }')
    [ -n "$pids" ]
    for pid in $pids; do [ "/proc/$pid/exe" -ef "/usr/bin/bulkhead-$daemon" ]; done
done
END
}

# replace_package FILE GUEST
replace_package() {
    install_deb "$1" "$2"
    wait_for "the daemons of $2 are replaced" runs_installed_binaries "$2"
}

raise_feature_version() {
    local newest
    newest=$(sed -n 's/^pub const FEATURE_VERSION: .* = \(.*\);/\1/p' "$repository/proto/src/feature.rs")
    on -n server1 bulkhead cluster update --feature-version "$newest"
}

# Like `without_disruption`, and checks that Redis has counted each request exactly once.
without_lost_writes() {
    local before
    before=$(visit server1)
    without_disruption "$@"
    visit server1 >>"$state/requests.log"
    awk -v before="$before" '$0 != before + NR { exit 1 }' "$state/requests.log" || fail "writes were lost or repeated during: $*"
}

archive_checksum() { on -n server1 bulkhead exec archive -- /bin/busybox sha256sum /data/file; }

# Release 0.1 has a backup timer, which an upgrade must not remove while it is in use.
expect_backup_timer_blocks_upgrade() {
    local output
    on -n server1 systemctl enable bulkhead-backup.timer
    ! output=$(install_deb "$deb" server1 2>&1) || fail "the upgrade has removed an enabled backup timer"
    [[ $output == *"bulkhead-backup.timer is enabled"* ]] || fail "unexpected error: $output"
    on -n server1 systemctl disable --now bulkhead-backup.timer
}

deploy_on_last_release() {
    local join_command guest
    for_each_guest install_deb "${OLD_PACKAGE:?set it to the package of the last release}"
    join_command=$(follow "Create the cluster" server1)
    for guest in server2 server3; do run_as_admin "$guest" "$join_command"; done
    wait_for "all nodes are ready" nodes_are_ready 3
    on -n server1 bulkhead volume create db-data --node server2 --size 64m
    phase_deploy
    on -n server1 "bulkhead service create --name archive --constraint node.hostname==server2 --volume archive:/data --init \
        busybox:1 /bin/busybox sleep 7d &&
        bulkhead exec archive -- /bin/busybox dd if=/dev/urandom of=/data/file bs=64k count=16 conv=fsync"
}

phase_last_release() {
    local guest checksum count
    deploy_on_last_release
    checksum=$(archive_checksum)
    on server2 'cat >>/etc/bulkhead/bulkhead.conf' <<<'BULKHEAD_WORKER_OPTIONS="--metrics-address 127.0.0.1:9742"'

    [[ $(dpkg-deb --field "$OLD_PACKAGE" Version) != 0.1.* ]] || without_lost_writes expect_backup_timer_blocks_upgrade
    without_lost_writes replace_package "$deb" server2
    without_lost_writes replace_package "$OLD_PACKAGE" server2
    for guest in server3 server2 server1; do without_lost_writes replace_package "$deb" "$guest"; done
    on -n server2 curl -fsS -o /dev/null http://127.0.0.1:9742/metrics || fail "the upgrade has lost the options in bulkhead.conf"
    without_lost_writes raise_feature_version

    # Until the restart, the volumes stay as the old release mounted them.
    start_backups
    without_lost_writes on -n server1 bulkhead backup create --volume db-data
    on -n server1 bulkhead backup verify --volume db-data
    stop_backups
    count=$(visit server1)
    on -n server1 bulkhead service restart db
    expect_visits_above "$count"
    phase_power_cut
    wait_for "the archive runs again" archive_checksum
    [ "$(archive_checksum)" = "$checksum" ] || fail "the file in the volume has changed"
    pass "the upgraded cluster mounts the volumes of the last release, with all acknowledged writes"
    phase_backup
    for_each_guest purge_package
    reset_guests
}
