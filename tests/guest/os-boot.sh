#!/usr/bin/env bash
# Boots the OS image in QEMU as a worker and as a manager, and tests what init does in a virtual machine. Run it as root.
# The image must have the containers that os-build.sh adds.
# Usage: BULKHEAD_BIN=DIRECTORY tests/guest/os-boot.sh IMAGE-DIRECTORY
# Needs: qemu-system-x86 dnsmasq-base genisoimage mtools busybox-static curl jq
image=$(realpath "${1:?usage: BULKHEAD_BIN=DIRECTORY $0 IMAGE-DIRECTORY}")
. "$(dirname "$0")/../isolated.sh"

# An emulated guest on a busy host is slow.
readonly TIMEOUT=${TIMEOUT:-600}
readonly WORKER_ADDRESS=10.87.0.11 MANAGER_ADDRESS=10.87.0.12

# Repeats a command until it succeeds, and fails at once if the guest has stopped: check DESCRIPTION COMMAND...
check() {
    local deadline=$((SECONDS + TIMEOUT)) output is_last=
    until output=$("${@:2}" 2>&1); do
        [ -z "$is_last" ] || { echo "FAIL: $1: $output"; exit 1; }
        if has_stopped || [ "$SECONDS" -ge "$deadline" ]; then is_last=1; fi
        sleep 2
    done
    echo "ok: $1"
}

# Starts a guest with a blank data disk, and makes it the current one: boot NAME MAC QEMU-ARGUMENT...
boot() {
    guest=$work/$1
    mkdir -p "$guest"
    truncate -s 1G "$guest/data.img"
    mkfifo "$guest/monitor"
    ip tuntap add "tap-$1" mode tap
    ip link set "tap-$1" master lan up
    qemu-system-x86_64 -nodefaults -display none -machine q35 -accel tcg -m 384 \
        -cpu qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt -device virtio-rng-pci \
        -kernel "$image/kernel" -initrd "$image/initramfs" -append "$(jq -r .boot.cmdline "$image/image.json")" \
        -serial "file:$guest/console.log" -monitor stdio -drive "file=$guest/data.img,format=raw,if=none,id=data" \
        -netdev "tap,id=net,ifname=tap-$1,script=no,downscript=no" -device "virtio-net-pci,netdev=net,romfile=,mac=$2" \
        "${@:3}" <>"$guest/monitor" >/dev/null &
    guest_pid=$!
}

has_stopped() { ! kill -0 "$guest_pid" 2>/dev/null; }
monitor() { echo "$1" >"$guest/monitor"; }
console_has() { grep -a -- "$1" "$guest/console.log"; }
console_count() { grep -ac -- "$1" "$guest/console.log"; }
is_ready() { prints ready bulkhead node ls --filter "name=$1" --format '{{.State}}'; }
in_task() { bulkhead exec -T box -- /bin/busybox sh -c "$1"; }
count_stopped_tasks() { bulkhead service ps box | grep -c 'stopped by its host'; }
node_log_has() { bulkhead node logs "$1" | grep -- "$2"; }
agent_responds() { curl --silent --show-error --max-time 30 "http://$1:8000/" | grep 'hello from agent'; }
was_renewed() { [ "$(grep -c "DHCPACK.* $WORKER_ADDRESS " "$work/servers/dnsmasq.log")" -ge 2 ]; }
is_clean() { ! dumpe2fs -h "$guest/data.img" | grep needs_recovery; }
has_two_managers() { bulkhead cluster status | grep '^managers *2 of 2 reachable'; }

# Prints a machine's configuration: instance_config NAME ROLE [FURTHER-FIELDS]
instance_config() {
    bulkhead cluster join-token create --role "$2" --ttl 1h -q |
        jq -R --arg name "$1" --arg role "$2" "{name: \$name, role: \$role, enrollment: {join_token: .}, ${3:-}}"
}

# The guests are on the bridge `lan`, which takes over this machine's interface to the manager.
bulkhead dev up --driver netns --subnet 10.87.0 --managers 1 --workers 0 >/dev/null
ip link add lan type bridge
ip addr flush dev "$(network_name)"
ip link set "$(network_name)" master lan
ip addr add 10.87.0.254/24 dev lan
ip link set lan up

mkdir "$work/servers" "$work/seed"
perl "$(dirname "$0")/time-server.pl" 10.87.0.254 &
dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --user=root --port=0 --interface=lan --bind-interfaces --no-ping \
    --dhcp-leasefile="$work/servers/leases" --log-facility="$work/servers/dnsmasq.log" \
    --dhcp-range="$WORKER_ADDRESS,$WORKER_ADDRESS,1h" --dhcp-option=option:T1,30 \
    --dhcp-option=option:ntp-server,10.87.0.254 --dhcp-option=option:dns-server,10.87.0.254 &
bulkhead cluster update --node-timeout 2m --election-timeout 5s >/dev/null
bulkhead image pack "$(command -v busybox)" -t busybox:1 --entrypoint /bin/busybox >/dev/null

# The worker has a NoCloud drive, DHCP, a data disk without a serial number, and a clock that is years behind.
instance_config os-worker worker >"$work/seed/user-data"
genisoimage -quiet -volid cidata -joliet -rock -output "$work/seed.img" "$work/seed"
truncate -s 1440K "$work/seed.img"
boot worker 52:54:00:00:00:11 -device virtio-blk-pci,drive=data -rtc base=2020-01-01 \
    -drive "file=$work/seed.img,format=raw,if=virtio,readonly=on"
check "init formats the only blank disk" console_has 'init: formatting the blank disk'
check "the worker gets its address with DHCP" console_has "init: eth0 has the address $WORKER_ADDRESS/24"
check "init sets the clock with SNTP" console_has 'init: moved the clock by [0-9]\{12\} ms'
check "the worker joins with the token from an ISO 9660 drive" is_ready os-worker
bulkhead volume create kept --node os-worker --size 16m >/dev/null
bulkhead service create --detach --name box --volume kept:/data busybox:1 -- sleep 9999 >/dev/null
check "a task runs and writes to an encrypted volume" in_task 'echo kept >/data/file'
check "a task sees no disk, no fw_cfg item and no file of init" \
    prints '' in_task 'for path in /dev/vd* /sys/firmware/* /run/bulkhead-init /run/nocloud; do [ ! -e $path ] || echo $path; done'
check "the onboot step writes to the data disk" node_log_has os-worker 'count-boots.* kept .* boot *$'
check "the image's service responds on the machine's network" agent_responds $WORKER_ADDRESS
check "all checks of the worker pass" bulkhead doctor os-worker
check "init keeps the kernel's log" node_log_has os-worker 'Linux version'
check "init renews the lease" was_renewed

# The same drive has a FAT file system at the second boot.
mformat -C -f 1440 -v CIDATA -i "$work/fat.img" ::
mcopy -i "$work/fat.img" "$work/seed/user-data" ::
dd if="$work/fat.img" of="$work/seed.img" conv=notrunc status=none
bulkhead node reboot --detach --yes os-worker >/dev/null
check "the worker reboots, and reads a FAT drive" prints 2 console_count 'init: started worker'
check "the onboot step runs again, and finds its file" console_has 'count-boots.* kept .* boot boot'
check "the volume survives the reboot" prints kept in_task 'read -r line </data/file && echo $line'
monitor system_powerdown
check "the power button powers off the worker" has_stopped
check "the launcher stops the tasks before the reboot and the power-off" prints 2 count_stopped_tasks
check "the data disk is clean" is_clean

# The manager has fw_cfg, a static address, and a data disk with a serial number next to another blank disk.
instance_config os-manager manager "network: {address: \"$MANAGER_ADDRESS/24\", gateway: \"10.87.0.254\"}" >"$work/manager.json"
truncate -s 8M "$work/other.img"
boot manager 52:54:00:00:00:12 -fw_cfg "name=opt/bulkhead/config,file=$work/manager.json" -no-reboot \
    -drive "file=$work/other.img,format=raw,if=virtio" -device virtio-blk-pci,drive=data,serial=bulkhead-data
check "the manager joins with the token from fw_cfg" has_two_managers
check "the image's service also runs on a manager" agent_responds $MANAGER_ADDRESS
check "all checks of the manager pass" bulkhead doctor os-manager
monitor 'sendkey ctrl-alt-delete'
check "Ctrl-Alt-Del stops the manager gracefully" console_has 'init: manager exited with code 0'
check "Ctrl-Alt-Del reboots the machine" console_has 'init: rebooting'
check "init leaves the other blank disk alone" cmp -n 8M "$work/other.img" /dev/zero
