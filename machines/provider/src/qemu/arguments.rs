//! Builds QEMU's command line.
//!
//! A comma in the value of a QEMU option starts another option. No text from a request and no path of the host therefore
//! appears in such a value: QEMU runs in the machine's directory, where all files have fixed names.

use std::fs::{self, File};
use std::net::Ipv4Addr;

use bulkhead_os_protocol::image::{DISK_FILE, INITRAMFS_FILE, KERNEL_FILE};
use bulkhead_os_protocol::instance::{DATA_DISK_NAME, FW_CFG_NAME};
use serde::{Deserialize, Serialize};

use super::{
    CONFIG_FILE, CONSOLE_FILE, DATA_DISK_FILE, FIRMWARE_CODE_FILE, FIRMWARE_VARS_FILE, IMAGE_DIRECTORY,
    MONITOR_SOCKET, PID_FILE,
};

/// The emulated CPU. The extensions speed up TLS; a newer model would make the emulation slower.
const EMULATED_CPU: &str = "qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt";
const SANDBOX: &str = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny";

/// How QEMU runs the guest's CPUs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Accelerator {
    Kvm,
    Emulation,
}

impl Accelerator {
    pub(super) fn detect() -> Self {
        let device = File::options().read(true).write(true).open("/dev/kvm");
        // Some virtual machines have /dev/kvm without Intel's or AMD's virtualization, and run only specially built kernels.
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        if device.is_ok()
            && cpuinfo
                .split_whitespace()
                .any(|flag| matches!(flag, "vmx" | "svm"))
        {
            return Self::Kvm;
        }
        tracing::warn!("KVM is not available, so the machine is emulated and slow");
        Self::Emulation
    }
}

/// The virtual hardware of a machine.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GuestHardware {
    pub(super) memory_bytes: u64,
    pub(super) cpus: u64,
    pub(super) disk_bytes: u64,
    pub(super) boot: BootMethod,
}

/// What a machine boots.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum BootMethod {
    /// QEMU loads the kernel and the initramfs.
    Kernel { cmdline: String },
    /// The firmware verifies and boots the image's disk.
    SecureBoot,
}

impl GuestHardware {
    /// Returns QEMU's arguments.
    pub(super) fn arguments(&self, accelerator: Accelerator, tap: &str, address: Ipv4Addr) -> Vec<String> {
        let mut arguments = vec!["-nodefaults".to_owned(), "-no-user-config".to_owned()];
        let mut add = |option: &str, value: &str| arguments.extend([option.to_owned(), value.to_owned()]);
        let (accelerator, cpu) = match accelerator {
            Accelerator::Kvm => ("kvm", "host"),
            Accelerator::Emulation => ("tcg", EMULATED_CPU),
        };
        add("-sandbox", SANDBOX);
        add("-display", "none");
        add("-pidfile", PID_FILE);
        add("-qmp", &format!("unix:{MONITOR_SOCKET},server=on,wait=off"));
        add("-machine", "q35");
        add("-accel", accelerator);
        add("-cpu", cpu);
        add("-smp", &self.cpus.to_string());
        add("-m", &format!("{}M", self.memory_bytes >> 20));
        add(
            "-chardev",
            &format!("file,id=console,path={CONSOLE_FILE},append=on"),
        );
        add("-serial", "chardev:console");
        add(
            "-netdev",
            &format!("tap,id=net,ifname={tap},script=no,downscript=no"),
        );
        // The MAC address follows from the IP address, so no neighbor has a stale ARP entry when an address is reused.
        let [a, b, c, d] = address.octets();
        add(
            "-device",
            &format!("virtio-net-pci,netdev=net,romfile=,mac=52:54:{a:02x}:{b:02x}:{c:02x}:{d:02x}"),
        );
        add("-device", "virtio-rng-pci");
        add(
            "-drive",
            &format!("if=none,id=data,format=raw,discard=unmap,file={DATA_DISK_FILE}"),
        );
        add(
            "-device",
            &format!("virtio-blk-pci,drive=data,serial={DATA_DISK_NAME}"),
        );
        add("-fw_cfg", &format!("name={FW_CFG_NAME},file={CONFIG_FILE}"));
        match &self.boot {
            BootMethod::Kernel { cmdline } => {
                add("-kernel", &format!("{IMAGE_DIRECTORY}/{KERNEL_FILE}"));
                add("-initrd", &format!("{IMAGE_DIRECTORY}/{INITRAMFS_FILE}"));
                add("-append", cmdline); // QEMU does not split this value
            }
            BootMethod::SecureBoot => {
                // Only the firmware, in system management mode, can change the enrolled keys.
                add("-machine", "smm=on");
                add("-global", "driver=cfi.pflash01,property=secure,value=on");
                add(
                    "-drive",
                    &format!("if=pflash,format=raw,readonly=on,file={FIRMWARE_CODE_FILE}"),
                );
                add(
                    "-drive",
                    &format!("if=pflash,format=raw,file={FIRMWARE_VARS_FILE}"),
                );
                add(
                    "-drive",
                    &format!("if=none,id=boot,format=raw,readonly=on,file={IMAGE_DIRECTORY}/{DISK_FILE}"),
                );
                add("-device", "virtio-blk-pci,drive=boot,bootindex=0");
            }
        }
        arguments
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command_line(boot: BootMethod, accelerator: Accelerator) -> String {
        let hardware = GuestHardware {
            memory_bytes: 256 << 20,
            cpus: 2,
            disk_bytes: 1 << 30,
            boot,
        };
        hardware
            .arguments(accelerator, "tap0", Ipv4Addr::new(192, 0, 2, 11))
            .join("|")
    }

    #[test]
    fn direct_boot_passes_the_kernel_command_line_as_one_argument() {
        let cmdline = "console=ttyS0,115200 -drive x".to_owned();
        let line = command_line(BootMethod::Kernel { cmdline }, Accelerator::Emulation);
        assert!(line.ends_with(
            "|-kernel|image/kernel|-initrd|image/initramfs|-append|console=ttyS0,115200 -drive x"
        ));
        for expected in [
            "|-sandbox|on,",
            "|-accel|tcg|",
            "|-smp|2|-m|256M|",
            "mac=52:54:c0:00:02:0b|",
            "serial=bulkhead-data|",
            "|name=opt/bulkhead/config,file=config.json|",
        ] {
            assert!(line.contains(expected), "{expected} is not in {line}");
        }
    }

    #[test]
    fn secure_boot_has_a_read_only_disk_and_no_kernel() {
        let line = command_line(BootMethod::SecureBoot, Accelerator::Kvm);
        assert!(!line.contains("-kernel"));
        for expected in [
            "|-accel|kvm|-cpu|host|",
            "|smm=on|",
            "readonly=on,file=image/disk.img|",
        ] {
            assert!(line.contains(expected), "{expected} is not in {line}");
        }
    }
}
