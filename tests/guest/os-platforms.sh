#!/usr/bin/env bash
# Boots the disk of the default OS image on imitations of real platforms, and checks that it joins a cluster. Run it as root.
# os-build.sh signs the image. docs/reference/os-image.md has the same table.
# Usage: BULKHEAD_BIN=DIRECTORY tests/guest/os-platforms.sh IMAGE-DIRECTORY [CASE...]
# Needs: qemu-system-x86 ovmf swtpm dnsmasq-base genisoimage busybox-static e2fsprogs jq perl
image=$(realpath "${1:?usage: BULKHEAD_BIN=DIRECTORY $0 IMAGE-DIRECTORY [CASE...]}")
. "$(dirname "$0")/../isolated.sh"
. "$(dirname "$0")/os-networks.sh"

# A row has a name, and selects the functions firmware_*, disk_*, config_*, network_* and scenario_*.
readonly CASES='
proxmox    bios         scsi      ide_cdrom   dhcp     power_cut
nvme       uefi         nvme      sata_cdrom  host32   blank_disk
sata       bios         sata      scsi_cdrom  routed   screen
tpm        secure_boot  virtio    fw_cfg      dhcp     encryption
two-disks  bios         scsi      fw_cfg      vmxnet3  old_data_disk
static     bios         scsi      ide_cdrom   static   join
hetzner    bios         scsi      hetzner     public   private_network
aws        bios         nvme      aws         vpc      cloud_services
ipv6       bios         virtio    fw_cfg      slaac    ipv6_cluster
stranded   bios         virtio    empty_tray  silent   cannot_join
'
# An emulated guest on a busy host is slow.
readonly TIMEOUT=${TIMEOUT:-600}
readonly DATA_START=$((256 << 20)) PLAINTEXT=plaintext-of-a-task

# These functions run once for each case, and add to QEMU's arguments in $machine. $guest is the directory of the case, $name
# the name of its node, and $subnet its own /24 network, such as 10.88.1.

firmware_bios() { machine+=(-machine pc); }
firmware_uefi() { ovmf q35 OVMF_CODE_4M.fd OVMF_VARS_4M.fd; }
firmware_secure_boot() {
    ovmf q35,smm=on OVMF_CODE_4M.secboot.fd OVMF_VARS_4M.snakeoil.fd
    machine+=(-global driver=cfi.pflash01,property=secure,value=on)
}
ovmf() {
    cp "/usr/share/OVMF/$3" "$guest/vars.fd"
    machine+=(-machine "$1" -drive "if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/$2" -drive "if=pflash,format=raw,file=$guest/vars.fd")
}

disk_virtio() { machine+=(-device virtio-blk-pci,ioeventfd=off,drive=boot,bootindex=0); }
disk_scsi() { machine+=(-device virtio-scsi-pci,ioeventfd=off -device scsi-hd,drive=boot,bootindex=0); }
disk_nvme() { machine+=(-device nvme,drive=boot,serial=boot,bootindex=0); }
disk_sata() { machine+=(-device ahci,id=sata -device ide-hd,bus=sata.0,drive=boot,bootindex=0); }

config_fw_cfg() { machine+=(-fw_cfg "name=opt/bulkhead/config,file=$guest/seed/user-data"); }
# The first drive is empty.
config_ide_cdrom() { cdrom -device ide-cd,bus=ide.0 -device ide-cd,bus=ide.1,drive=seed; }
config_sata_cdrom() { cdrom -device ide-cd,bus=ide.2,drive=seed; }
config_scsi_cdrom() { cdrom -device virtio-scsi-pci -device scsi-cd,drive=seed; }
cdrom() {
    genisoimage -quiet -volid cidata -joliet -rock -output "$guest/seed.iso" "$guest/seed"
    machine+=(-drive "if=none,id=seed,format=raw,media=cdrom,file=$guest/seed.iso" "$@")
}

network_dhcp() { interface virtio-net-pci "$subnet"; }
network_vmxnet3() { interface vmxnet3 "$subnet"; }
network_host32() { interface virtio-net-pci "$subnet" --dhcp-option=1,255.255.255.255; }
network_routed() {
    interface virtio-net-pci "$subnet" --dhcp-option=1,255.255.255.255 --dhcp-option=3 \
        "--dhcp-option-force=121,$subnet.1/32,0.0.0.0,10.87.0.0/24,$subnet.1"
}
# Adds an interface that leases SUBNET.11 from the router SUBNET.1, which is tapSUBNET: interface MODEL SUBNET DNSMASQ-FLAG...
interface() {
    cable "$1" "$2"
    serve_dhcp "$2" "${@:3}"
}
cable() {
    tap "$2"
    machine+=(-netdev "tap,id=net$2,ifname=tap$2,script=no,downscript=no" -device "$1,netdev=net$2,romfile=")
}
tap() {
    ip tuntap add "tap$1" mode tap
    ip addr add "$1.1/24" dev "tap$1"
    ip link set "tap$1" up
}
serve_dhcp() { run_dnsmasq "$1" --dhcp-range="$1.11,$1.11,1h" "${@:2}"; }
run_dnsmasq() {
    dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --user=root --port=0 --interface="tap$1" --bind-interfaces \
        --no-ping --leasefile-ro --log-facility="$guest/dnsmasq.log" "${@:2}" &
}

scenario_join() {
    boot "$@"
    check "the worker joins" is_ready
}

scenario_power_cut() {
    # QEMU pauses the guest when mke2fs writes the first backup of its tables.
    printf '[inject-error]\nevent = "write_aio"\niotype = "write"\nsector = "%s"\n' $(((DATA_START + (128 << 20)) / 512)) >"$guest/fault"
    boot_file=blkdebug:$guest/fault:$guest/disk.img,werror=stop boot
    check "mke2fs is interrupted" is_paused
    cut_power
    scenario_join
    verify "init formats again" console_has 'init: formatting /dev/sda3 again'
    check "doctor reports the boot as unverified" doctor_has 'secure_boot.*unverified'
    write_data
    power_off
    verify "without a TPM, the disk has the plaintext" data_has $PLAINTEXT
    boot
    check "the next boot keeps the data" has_data
}

scenario_blank_disk() {
    truncate -s 64M "$guest/blank.img"
    # A cloud does not always zero the space after the image.
    head -c 4096 /dev/urandom | dd of="$guest/disk.img" seek=$((DATA_START / 512)) conv=notrunc status=none
    scenario_join -drive "if=none,id=blank,format=raw,file=$guest/blank.img" -device nvme,drive=blank,serial=scratch
    verify "a further blank disk stays blank" cmp -n 64M "$guest/blank.img" /dev/zero
}

scenario_screen() {
    serial=none scenario_join -device VGA
    check "without a serial port, the screen has init's messages" screen_has 'init: mounted the data disk'
    power_off
}

scenario_encryption() {
    tpm=own scenario_join
    check "doctor reports Secure Boot" doctor_has 'secure_boot.*enabled'
    check "doctor reports the encryption" doctor_has 'data_disk.*encrypted with the TPM'
    write_data
    power_off
    verify "the data partition has no plaintext" has_no_plaintext
    cp --sparse=always "$guest/disk.img" "$guest/encrypted.img"

    tpm=other refuses "another TPM does not unlock the disk" 'the TPM does not unlock'
    tpm=own with_direct_boot refuses "a boot without Secure Boot does not unlock the disk" 'the TPM does not unlock'
    with_direct_boot refuses "a machine without its TPM does not start" 'has no TPM'
    verify "those boots have not changed the data" cmp -i $DATA_START "$guest/disk.img" "$guest/encrypted.img"
    mke2fs -qF -t ext4 -L bulkhead-data -E offset=$DATA_START "$guest/disk.img" 64M >/dev/null
    tpm=own with_direct_boot refuses "init rejects a plaintext partition in its place" 'has had an encrypted one'

    mv "$guest/encrypted.img" "$guest/disk.img"
    tpm=own boot
    check "the machine unlocks its data by itself" has_data
    verify "it has used the Secure Boot state" console_has 'init: mounted .*encrypted with the TPM'
    power_off

    update_dbx
    tpm=own boot_with_foreign_token
    check "the machine keeps its data after an update of dbx" has_data
    check "doctor reports the update" doctor_has 'data_disk.*Secure Boot has changed'
}

# Cuts the worker off from its manager until it has rejected the token of another one.
boot_with_foreign_token() {
    local socket=$guest/manager/manager.sock
    bulkhead-manager --data "$guest/manager" >"$guest/manager.log" 2>&1 &
    local manager=$!
    eventually "the other manager listens" test -S "$socket"
    XDG_CONFIG_HOME=$guest/config quietly bulkhead init --socket "$socket" --listen "$subnet.1:7443"
    bulkhead --socket "$socket" cluster join-token create --role worker --ttl 1h -q | user_data worker >"$guest/seed/user-data"
    echo 0 >/proc/sys/net/ipv4/ip_forward
    boot
    check "the worker rejects a root CA without a history" console_has 'no manager has proved that its root CA descends'
    echo 1 >/proc/sys/net/ipv4/ip_forward
    stop $manager
}

# Changes the first digest in dbx, which follows the variable's name, the header of the list and the owner's GUID.
update_dbx() {
    perl -0777 -pi -e 's/(d\0b\0x\0\0\0.{44}).{7}/$1revoked/gs or die "the firmware has no dbx"' "$guest/vars.fd"
}

# Release 0.1.0 formats a whole disk, and ignores the TPM.
scenario_old_data_disk() {
    mkdir "$guest/files"
    echo $PLAINTEXT >"$guest/files/old"
    mke2fs -q -t ext4 -b 4096 -m 0 -L bulkhead-data -d "$guest/files" "$guest/data.img" 1G >/dev/null
    local data=(-drive "if=none,id=data,format=raw,file=$guest/data.img" -device scsi-hd,drive=data,serial=bulkhead-data)
    tpm=own scenario_join "${data[@]}"
    check "doctor reports that the TPM is unused" doctor_has 'data_disk.*not encrypted: replace'
    power_off
    verify "the disk keeps its files" grep $PLAINTEXT <(debugfs -R 'cat old' "$guest/data.img" 2>&1)
    with_direct_boot refuses "init does not start over without that disk" 'separate disk, which is missing'
    e2label "$guest/data.img" other
    refuses "init does not format foreign data" 'contains unknown data' "${data[@]}"
}

# Starts the guest: [tpm=NAME] [serial=DEVICE] [boot_file=FILE] boot QEMU-ARGUMENT...
boot() {
    if [ -n "${tpm:-}" ]; then
        local socket
        socket=$(mktemp -u "$guest/tpm.XXXXXX")
        mkdir -p "$guest/tpm-$tpm"
        swtpm socket --tpm2 --terminate --tpmstate "dir=$guest/tpm-$tpm" --ctrl "type=unixio,path=$socket" 2>>"$guest/swtpm.log" &
        tpm_pid=$!
        eventually "the TPM listens" test -S "$socket"
        set -- "$@" -chardev "socket,id=tpm,path=$socket" -tpmdev emulator,id=tpm,chardev=tpm -device tpm-crb,tpmdev=tpm
    fi
    : >"$guest/console.log"
    qemu-system-x86_64 -nodefaults -display none -no-reboot -accel tcg -m 512 -device virtio-rng-pci \
        -cpu qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt -serial "${serial:-file:$guest/console.log}" -monitor stdio \
        -drive "if=none,id=boot,format=raw,aio=$aio,file=${boot_file:-$guest/disk.img}" "${machine[@]}" "$@" \
        <>"$guest/monitor" >"$guest/monitor.out" &
    guest_pid=$!
}

# Runs a command for a machine that has only the boot disk, and whose kernel QEMU loads.
with_direct_boot() {
    local machine=(-machine q35 -device virtio-blk-pci,drive=boot -kernel "$image/kernel" -initrd "$image/initramfs"
        -append "$(jq -r .boot.cmdline "$image/image.json")")
    "$@"
}

# Boots until the console has an error: refuses DESCRIPTION PATTERN QEMU-ARGUMENT...
refuses() {
    boot "${@:3}"
    check "$1" console_has "init: .*$2"
    ! console_has 'init: mounted' || fail "$name: init has mounted a disk"
    cut_power
}

cut_power() {
    { kill -KILL ${guest_pid:-} ${tpm_pid:-} || true; [ -z "${guest_pid:-}" ] || wait "$guest_pid" ${tpm_pid:-} || true; } 2>/dev/null
    guest_pid= tpm_pid=
}

power_off() {
    monitor system_powerdown
    check "the machine powers off" has_stopped
    cut_power
}

# Repeats a command until it succeeds, and fails at once if the guest has stopped: check DESCRIPTION COMMAND...
check() {
    local deadline=$((SECONDS + TIMEOUT))
    until "${@:2}" >/dev/null 2>&1; do
        if has_stopped || [ "$SECONDS" -ge "$deadline" ]; then
            verify "$@"
            return
        fi
        sleep 2
    done
    echo "ok: $name: $1"
}

# Runs a command once: verify DESCRIPTION COMMAND...
verify() {
    local output
    output=$("${@:2}" 2>&1) || fail "$name: $1: $output"
    echo "ok: $name: $1"
}

has_stopped() { ! kill -0 "$guest_pid" 2>/dev/null; }
monitor() { echo "$1" 1<>"$guest/monitor"; }
is_paused() { monitor 'info status' && grep -a 'paused (io-error)' "$guest/monitor.out"; }
console_has() { grep -a -- "$1" "$guest/console.log"; }
# In the memory of a text screen, a color follows each character.
screen_has() { monitor "pmemsave 0xb8000 32768 \"$guest/screen\"" && sleep 1 && tr -d '\007' <"$guest/screen" | grep -a -- "$1"; }
doctor_has() { { bulkhead doctor "$name" 2>&1 || true; } | grep -- "$1"; }
is_ready() { prints ready bulkhead node ls --filter "name=$name" --format '{{.State}}'; }
in_task() { bulkhead exec -T "$name" -- /bin/busybox sh -c "$1"; }
has_data() { console_has 'init: started' && prints $PLAINTEXT in_task 'read -r line </data/file && echo $line'; }
data_has() { tail -c +$((DATA_START + 1)) "$guest/disk.img" | LC_ALL=C grep -czF -- "$1"; }
has_no_plaintext() { ! data_has "$PLAINTEXT"$'\n'lost+found; }

write_data() {
    quietly bulkhead volume create "$name" --node "$name"
    quietly bulkhead service create --detach --name "$name" --volume "$name:/data" busybox:1 -- sleep 9999
    check "a task writes to a volume" in_task "echo $PLAINTEXT >/data/file"
}

shift
# shellcheck disable=SC2046 # one word for each case
[ $# != 0 ] || set -- $(cut -d ' ' -f 1 <<<"$CASES")

# This namespace routes between the manager's network and those of the guests.
quietly bulkhead dev up --driver netns --subnet 10.87.0 --managers 1 --workers 0
ip -n "$(network_name)-manager-1" route add 10.0.0.0/8 via 10.87.0.254
echo 1 >/proc/sys/net/ipv4/ip_forward
quietly bulkhead cluster update --node-timeout 2m
quietly bulkhead image pack "$(command -v busybox)" -t busybox:1 --entrypoint /bin/busybox

# Firmware polls for each read, which wastes a busy host's CPU if another thread of QEMU has to serve it.
aio=io_uring
qemu-system-x86_64 -machine none -display none -monitor stdio -drive "if=none,format=raw,readonly=on,aio=$aio,file=$image/disk.img" \
    <<<quit >/dev/null 2>&1 || aio=threads

number=0
for name in "$@"; do
    read -r _ firmware disk config network scenario < <(grep "^$name " <<<"$CASES") || fail "there is no case '$name'"
    guest=$work/$name subnet=10.88.$((++number)) machine=()
    mkdir -p "$guest/seed"
    mkfifo "$guest/monitor"
    cp "$image/disk.img" "$guest/"
    truncate -s 1G "$guest/disk.img"
    bulkhead cluster join-token create --role worker --ttl 1h -q | user_data worker >"$guest/seed/user-data"
    for function in "firmware_$firmware" "disk_$disk" "network_$network" "config_$config" "scenario_$scenario"; do
        "$function"
    done
    cut_power
    rm -r "$guest"
done
