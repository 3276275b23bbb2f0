#!/usr/bin/env bash
# golden.sh create: writes data directories and a backup to tests/golden/VERSION, with the binaries in BULKHEAD_BIN.
# golden.sh check VERSION: checks that the binaries in BULKHEAD_BIN read those of that release.
# The check does not need the worker to connect, because the golden certificates expire.
. "$(dirname "$0")/lib.sh"
releases=$(realpath "$(dirname "$0")/../golden")
add_host a 192.0.2.10

local_manager() { bulkhead --socket "$(manager_socket "${host:-a}")" "$@"; }

create() {
    local version golden=$work/golden
    version=$(bulkhead version | cut -d ' ' -f 2)
    [ ! -e "$releases/$version" ] || fail "tests/golden/$version is frozen; raise the version in Cargo.toml for a new release"
    mkdir "$golden"
    hostname golden
    init_cluster a
    join_cluster worker a
    # A binary that only waits keeps the image small. 34 is `pause` on amd64.
    echo 'void _start(void) { for (;;) __asm__ volatile("syscall" :: "a"(34)); }' | cc -x c -nostdlib -static -s -o "$work/pause" -
    bulkhead image pack "$work/pause" -t pause:1 >/dev/null
    echo hunter2 | bulkhead secret create password - >/dev/null
    echo 'level=debug' | bulkhead config create settings - >/dev/null
    bulkhead volume create --node worker-a data >/dev/null
    echo rows >"$work/table"
    tar -c -C "$work" table | bulkhead volume import data >/dev/null
    bulkhead service create --name db --secret password --config settings --volume data:/data --publish 5432:5432 \
        --env MODE=golden --stop-grace-period 1s pause:1 >/dev/null
    local_manager cluster recovery-key create -o "$golden/recovery.key" >/dev/null
    bulkhead cluster backup create -o "$golden/cluster.backup" >/dev/null
    stop a manager
    stop a worker
    stop a tasks
    # Remove this host's boot ID and cgroup paths, so that the check sees a host that has rebooted.
    sed -i -E 's|"boot_id":"[^"]*"|"boot_id":"golden"|; s#/sys/fs/cgroup/[^"]*/(bulkhead|proxy)-#/sys/fs/cgroup/golden/\1-#g' \
        "$work"/a/worker/launcher/{proxy,groups,tasks/*/record}
    tar -czp --numeric-owner --xattrs --xattrs-include='*' --warning=no-file-ignored \
        -f "$golden/data-directories.tar.gz" -C "$work/a" manager worker
    mv -T "$golden" "$releases/$version"
}

# Checks that the manager of $host has every object that `create` made.
check_objects() {
    local kind
    for kind in service:db secret:password config:settings volume:data; do
        eventually "the manager lists the $kind" prints "${kind#*:}" local_manager "${kind%:*}" ls --format '{{.Name}}'
    done
    local_manager service inspect db | grep -q golden || fail "the service lost its environment"
    # A backup needs the key ring, which decrypts the secrets.
    eventually "the manager decrypts its keys" local_manager cluster backup create -o "$work/${host:-a}.backup"
}

# Lists the files of a directory with their modes, sizes and modification times.
snapshot() { find "$1" -printf '%p %m %s %T@\n' | sort; }

# Gives a directory a newer format while a command runs, which must report it: check_rejection DIRECTORY COMMAND...
check_rejection() {
    local version before
    version=$(cat "$1/format-version")
    echo $((version + 1)) >"$1/format-version"
    before=$(snapshot "$1")
    "${@:2}" 2>&1 | grep "has format version $((version + 1))" >/dev/null || fail "$2 did not reject $1"
    diff <(echo "$before") <(snapshot "$1") || fail "$2 changed $1"
    echo "$version" >"$1/format-version"
}
must_fail() { if timeout 30 "$@"; then echo "$1 succeeded"; return 1; fi; }

# The launcher restarts a worker that fails, so this stops it after the first failure.
run_failing_worker() {
    spawn a worker "$bin/bulkhead-launcher" --data "$work/a/worker"
    eventually "the worker fails" grep 'has format version' "$work/a/worker.log"
    stop a worker
    cat "$work/a/worker.log"
}

worker_status() { bulkhead --socket "$(worker_socket a)" health --format json || true; }
is_member() { worker_status | grep '"worker-a"'; }
manager_hostname() { local_manager node ls --filter name=manager-a --format '{{.Description.hostname}}'; }
# Lists the files that hold the launcher's layers, volumes and task records.
launcher_files() { (cd "$work/a/worker/launcher" && find layers volumes tasks/*/record -type f | sort); }

check() {
    local golden=$releases/$1
    hostname upgraded
    tar -xzp --numeric-owner --xattrs --xattrs-include='*' -f "$golden/data-directories.tar.gz" -C "$work/a"
    local files launcher=$work/a/worker/launcher
    files=$(launcher_files)

    check_rejection "$work/a/manager" must_fail setpriv --reuid $MANAGER_UID --clear-groups "$bin/bulkhead-manager" --data "$work/a/manager"
    check_rejection "$launcher" must_fail "$bin/bulkhead-launcher" --data "$work/a/worker"
    check_rejection "$launcher" must_fail "$bin/bulkhead-launcher" --data "$work/a/worker" --forget
    check_rejection "$work/a/worker/worker" run_failing_worker

    start_worker a
    eventually "the worker reads its key file" is_member
    prints "$files" launcher_files || fail "the launcher discarded files"
    remove_worker a

    start_manager a
    check_objects
    eventually "the manager updates its description, which holds its version" prints upgraded manager_hostname
    stop a manager

    local host=b
    add_host b 192.0.2.11
    start_manager b
    install -m 600 "$golden/recovery.key" "$work/recovery.key"
    local_manager cluster restore "$golden/cluster.backup" --recovery-key "$work/recovery.key" --advertise 192.0.2.11 >/dev/null
    check_objects
}

case $#:${1:-} in
    1:create | 2:check) "$@" ;;
    *) fail "usage: golden.sh create, or golden.sh check VERSION" ;;
esac
