"""A worker's machine: a guest in User-mode Linux or QEMU, whose data disk has a volatile write cache."""

import os
import re
import socket
from pathlib import Path

from harness import IMAGES, STATE, WAIT_SECONDS, Daemon, Unavailable, eventually, run

BLOCK_BYTES = 4096
DATA_DIRECTORY = "/var/lib/bulkhead-worker"
USES_QEMU = bool(os.environ.get("QEMU_KERNEL"))
MEMORY = "448M"
# The user of User-mode Linux, whose processes are processes of the host.
UML_USER = 65533


class Guest:
    def __init__(self, number: int):
        self.number = number
        self.name = f"worker{number}"
        self.address = f"192.0.2.2{number}"
        self.machine = Daemon(self.name)
        self.disk_server = Daemon(f"{self.name}-disk")
        self.disk_adapter = Daemon(f"{self.name}-adapter")
        # This file has only what the guest has flushed.
        self.disk = STATE / f"{self.name}.disk"
        # Every read and write fails while this file exists.
        self.disk_error = STATE / f"{self.name}.error"

    def __repr__(self) -> str:
        return self.name

    def create(self) -> None:
        run(f"""
            ip tuntap add {self.name} mode tap user {UML_USER}
            ip address add 192.0.2.1 peer {self.address} dev {self.name}
            ip link set {self.name} up
            install -d -o {UML_USER} {STATE}/{self.name}""")

    def install(self) -> None:
        """Boots the machine with an empty disk."""
        self.disk.unlink(missing_ok=True)
        run(f"mke2fs -q -t ext4 -b {BLOCK_BYTES} -N 16384 -J size=16 -E assume_storage_prezeroed=1 {self.disk} 2G")
        self.power_on()

    def power_on(self) -> None:
        """Boots the machine with a working disk, unless it is on."""
        if self.machine.is_started:
            return
        nbd, pid_file = STATE / f"{self.name}.nbd", self.disk_server.pid_file
        for path in nbd, self.disk_error:
            path.unlink(missing_ok=True)
        # In the foreground, nbdkit would end with this process.
        run(f"""
            TMPDIR={STATE} setsid nbdkit --log null --threads 1 --unix {nbd} --pidfile {pid_file} --filter error --filter cache \
            file {self.disk} cache=writeback error-rate=100% error-file={self.disk_error} >>{self.disk_server.log} 2>&1""")
        eventually(f"the disk of {self} is ready", lambda: pid_file.exists() and pid_file.read_text(), 0.02)
        options = f"loglevel=4 sysctl.kernel.hung_task_check_interval_secs=10 name={self.name} address={self.address}"
        (self._start_qemu if USES_QEMU else self._start_uml)(nbd, options)
        eventually(f"{self} has booted", lambda: self.run("echo up"), 0.2)

    def _start_uml(self, nbd: Path, options: str) -> None:
        # The disk driver of User-mode Linux drops flushes, so the data disk is a vhost-user device.
        vhost = STATE / f"{self.name}.vhost"
        vhost.unlink(missing_ok=True)
        self.disk_adapter.start(f"""
            qemu-storage-daemon --blockdev nbd,node-name=disk,server.type=unix,server.path={nbd}
            --export vhost-user-blk,id=disk,node-name=disk,writable=on,addr.type=unix,addr.path={vhost}""")
        eventually(f"the disk adapter of {self} is ready", vhost.exists, 0.02)
        os.chown(vhost, UML_USER, UML_USER)
        # Each system call switches between two processes of the host, which is much faster on one CPU and without preemption.
        cpus = sorted(os.sched_getaffinity(0))
        self.machine.start(f"""
            taskset --cpu-list {cpus[self.number % len(cpus)]} chrt --batch 0
            setpriv --reuid {UML_USER} --regid {UML_USER} --clear-groups setarch --addr-no-randomize
            {IMAGES}/linux mem={MEMORY} uml_dir={STATE}/{self.name}
            con=null con0=null,fd:1 eth0=tuntap,{self.name},02:00:00:00:00:01 ubd0rc={IMAGES}/root.disk virtio_uml.device={vhost}:2
            init=/init {options}""")

    def _start_qemu(self, nbd: Path, options: str) -> None:
        self.machine.start(f"""
            qemu-system-x86_64 -nodefaults -display none -no-reboot -machine q35 -accel tcg -m {MEMORY}
            -cpu qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt -kernel {IMAGES}/vmlinuz -initrd {IMAGES}/initrd
            -append "console=hvc0 mitigations=off cryptomgr.notests nowatchdog no_timer_check tsc=reliable {options}"
            -chardev file,id=log,path=/dev/stdout -device virtio-serial -device virtconsole,chardev=log -device virtio-rng
            -netdev tap,id=lan,ifname={self.name},script=no,downscript=no -device virtio-net,netdev=lan,romfile=
            -drive file=nbd:unix:{nbd},format=raw,if=virtio,werror=report,rerror=report
            -drive file={IMAGES}/root.disk,format=raw,if=virtio,readonly=on""")

    def power_off(self) -> None:
        """Cuts the power. The disk loses every write since its last flush."""
        self.machine.kill()
        self.disk_adapter.kill()
        self.disk_server.kill()

    def run(self, script: str) -> str:
        """Runs a shell script as root, and returns its output."""
        try:
            with socket.create_connection((self.address, 23), timeout=5) as shell:
                shell.settimeout(WAIT_SECONDS)
                shell.sendall(f"(set -e; {script}\n) 2>&1 </dev/null; printf '\\n%s' $?; exit\n".encode())
                output, _, status = shell.makefile(errors="replace").read().rpartition("\n")
        except OSError as error:
            raise Unavailable(f"{self}: `{script}`: {error}") from error
        if status != "0":
            raise Unavailable(f"{self}: `{script}` exited with {status}: {output}")
        return output.strip()

    def is_resynchronizing(self) -> bool:
        """Reads DRBD's last connection state from the console, which takes no time from the guest."""
        with open(self.machine.log, "rb") as log:
            log.seek(max(0, self.machine.log.stat().st_size - 20_000))
            states = re.findall(rb"conn\( \w+ -> (\w+)|guest: booted", log.read())
        return self.machine.is_started and states[-1:] in ([b"SyncSource"], [b"SyncTarget"], [b"PausedSyncS"], [b"PausedSyncT"])

    def files_of(self, volume_id: str) -> list[str]:
        return self.run(f"find {DATA_DIRECTORY} -xdev -maxdepth 4 -type f -path '*{volume_id}*' ! -path '*/worker/*'").split()

    def blocks_of(self, volume_id: str) -> list[int]:
        """Returns where the disk stores each block of this machine's copy of a volume."""
        (path,) = (path for path in self.files_of(volume_id) if path.endswith("/disk"))
        return self.blocks_of_file(path)

    def blocks_of_file(self, path: str) -> list[int]:
        blocks: list[int] = []
        for offset, first, last in re.findall(r"\d+: +(\d+)\.\. *\d+: +(\d+)\.\. *(\d+):", self.run(f"filefrag -e {path}")):
            assert int(offset) == len(blocks), f"{path} on {self} has a hole"
            blocks += range(int(first), int(last) + 1)
        return blocks
