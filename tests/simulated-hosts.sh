# shellcheck shell=bash
# Simulates hosts for a script that has sourced isolated.sh. Each runs one node, and has its own processes, mounts, cgroups,
# network, /run and boot ID. Only its data directory survives `power_off`. The hosts share the kernel and its page cache.
declare -A host_address host_init
# Without an address of its own, the bridge would take that of a host's link, and change it when that host loses power.
ip link add lan address 02:00:00:00:00:01 type bridge
ip address add 192.0.2.1/24 dev lan
ip link set lan up

# Prints a host's cgroup in each hierarchy that a launcher uses: host_cgroups NAME
host_cgroups() {
    local name=bulkhead-host-$$-$1 controllers own
    while IFS=: read -r _ controllers own; do
        case ,$controllers, in
        ,,) echo "$(findmnt -nf -t cgroup2 -o TARGET)/$name" ;;
        *,cpu,* | *,cpuacct,* | *,freezer,* | *,memory,* | *,pids,*) echo "/sys/fs/cgroup/$controllers$own/$name" ;;
        esac
    done </proc/self/cgroup
}

# Boots a host with the address 192.0.2.NUMBER, and runs a command on it: boot_host NAME NUMBER COMMAND...
boot_host() {
    local name=$1 cgroups parent
    host_address[$name]=192.0.2.$2
    mapfile -t cgroups < <(host_cgroups "$name")
    mkdir "${cgroups[@]}"
    rm -f "$(host_socket "$name")"
    ip netns add "$name"
    ip link add "$name" master lan up type veth peer name eth0 address "02:00:00:00:00:$2" netns "$name"
    ip -n "$name" -batch - <<<"address add 192.0.2.$2/24 dev eth0"$'\nlink set eth0 up\nlink set lo up'
    # shellcheck disable=SC2016 # the host's init expands these
    CGROUPS=${cgroups[*]} nsenter --net="/run/netns/$name" unshare --mount-proc --uts --pid --kill-child bash -ec '
        hostname "$0"
        mount -t tmpfs -o mode=755 tmpfs /run
        cat /proc/sys/kernel/random/uuid >/run/boot_id
        mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
        (for cgroup in $CGROUPS; do echo 0 >"$cgroup/cgroup.procs"; done; exec "$@") &
        while :; do sleep infinity || true; done' "$name" "${@:3}" >>"$work/hosts/$name.log" 2>&1 &
    parent=$!
    disown
    eventually "$name has booted" pgrep -P "$parent"
    host_init[$name]=$(pgrep -P "$parent")
}

# Like `boot_host`, for a daemon.
boot() {
    boot_host "$@"
    eventually "the daemon of $1 listens" test -S "$(host_socket "$1")"
}

# Prints the path of a node's local socket. The name of a host begins with its role: host_socket NAME
host_socket() {
    case $1 in
    manager*) echo "$work/hosts/$1/manager.sock" ;;
    *) echo "$work/hosts/$1/worker/worker.sock" ;;
    esac
}

# Runs a command on a host. It ends when the host loses power: on_host NAME COMMAND...
on_host() { nsenter --target "${host_init[$1]}" --mount --net --pid --uts "${@:2}"; }

# boot_manager NAME NUMBER
boot_manager() {
    install -d -m 700 -o 65534 "$work/hosts/$1"
    boot "$1" "$2" setpriv --reuid 65534 --clear-groups bulkhead-manager --data "$work/hosts/$1"
}

# boot_worker NAME NUMBER
boot_worker() { boot "$1" "$2" bulkhead-launcher --data "$work/hosts/$1"; }

# Boots a new worker, and joins it to the cluster: add_worker NAME NUMBER MANAGER
add_worker() {
    boot_worker "$1" "$2"
    bulkhead cluster join-token create --role worker -q |
        bulkhead join --socket "$(host_socket "$1")" --token-file - "${host_address[$3]}:7443" >"$work/join.log" 2>&1 ||
        fail "$1 has not joined: $(cat "$work/join.log")"
}

# Sends SIGKILL to the processes of a program on the hosts: kill_program NAME
kill_program() {
    local name pids=() pid
    for name in "${!host_init[@]}"; do
        for pid in $(find "$(host_cgroups "$name" | tail -n 1)" -name cgroup.procs -exec cat {} +); do
            [ "$(cat "/proc/$pid/comm" 2>/dev/null)" != "$1" ] || pids+=("$pid")
        done
    done
    [ ${#pids[@]} != 0 ] || fail "$1 is not running"
    # The other processes of a task end with its first one.
    kill -KILL "${pids[@]}" 2>/dev/null || true
}

# Cuts the power of hosts. Their links go down first, so no peer sees a connection close: power_off NAME...
power_off() {
    local name
    for name; do ip link delete "$name"; done
    for name; do kill -KILL "${host_init[$name]}" || true; done
    for name; do
        eventually "$name is off" test ! -d "/proc/${host_init[$name]}"
        unset "host_init[$name]"
        ip netns delete "$name"
        # shellcheck disable=SC2046 # one argument per cgroup
        eventually "the cgroups of $name are gone" find $(host_cgroups "$name") -depth -type d -delete
    done
}

# Powers off all hosts, and deletes their data.
destroy_hosts() {
    power_off "${!host_init[@]}"
    rm -rf "$work"/hosts/*/
}

clean_up_hosts() {
    local status=$?
    set +e
    [ $status = 0 ] || show_services
    [ $status = 0 ] || tail -n 15 "$work"/hosts/*.log >&2
    destroy_hosts
    (exit $status)
    clean_up
}
mkdir -m 711 "$work/hosts"
trap clean_up_hosts EXIT
