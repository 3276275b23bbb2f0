//! The QEMU driver, with a guest whose firmware prints one letter and halts.

use std::fs::{self, File};
use std::path::PathBuf;

use bulkhead_providers::{MachineState, ProviderError};
use bulkhead_test_requirements::has_tool;
use serde_json::json;

use crate::support::{TOKEN, TestProvider, enter_network_namespace, kill, links, wait_until};

/// The last bytes of the firmware, where the CPU starts.
const RESET_VECTOR: [u8; 16] = [
    0xba, 0xf8, 0x03, // mov dx, 0x3f8, the serial port
    0xb0, b'B', // mov al, 'B'
    0xee, // out dx, al
    0xf4, // hlt
    0xeb, 0xfd, // jmp to the hlt
    0, 0, 0, 0, 0, 0, 0,
];

fn provider() -> TestProvider {
    TestProvider::new(|_| json!({"type": "qemu", "subnet": "192.0.2.0/24", "bridge": "guests"}))
}

/// Writes the files of the stopped machine `w-1`, because a bootable image needs Debian's kernel package.
fn write_stopped_machine(provider: &TestProvider) -> PathBuf {
    let mut scopes = fs::read_dir(provider.directory.path().join("state")).expect("state");
    let directory = scopes
        .next()
        .expect("scope")
        .expect("entry")
        .path()
        .join("machines/w-1");
    fs::create_dir_all(directory.join("image")).expect("directory");
    for file in ["data.img", "image/disk.img", "firmware-vars.fd", "config.json"] {
        File::create(directory.join(file))
            .and_then(|file| file.set_len(64 << 10))
            .expect("create");
    }
    fs::write(directory.join("firmware-code.fd"), RESET_VECTOR.repeat(4 << 10)).expect("write");
    let hardware =
        json!({"memory_bytes": 64 << 20, "cpus": 1, "disk_bytes": 64 << 10, "boot": "secure_boot"});
    let record = json!({"epoch": 3, "address": "192.0.2.2", "hardware": hardware});
    fs::write(directory.join("machine.json"), record.to_string()).expect("write");
    directory
}

#[test]
fn guest_restarts_after_a_kill_and_is_destroyed_although_it_ignores_the_power_button() {
    if !has_tool("qemu-system-x86_64") || !enter_network_namespace() {
        return;
    }
    let (provider, links_before) = (provider(), links());
    let directory = write_stopped_machine(&provider);
    let pid_file = directory.join("qemu.pid");
    // A stale pid file names a process that is not QEMU.
    fs::write(&pid_file, std::process::id().to_string()).expect("write");
    assert_eq!(provider.states(), [MachineState::Stopped]);

    let machine = provider.create("w-1", None).expect("start");
    provider.wait_for_console("w-1", "B");
    assert_eq!(provider.create("w-1", None).expect("repeat"), machine);
    assert_eq!(
        provider.driver.list().expect("list"),
        std::slice::from_ref(&machine)
    );
    assert!(links().contains(&"guests".to_owned()));

    kill(&pid_file);
    wait_until("the machine stops", || {
        provider.states() == [MachineState::Stopped]
    });
    assert_eq!(provider.create("w-1", None).expect("restart"), machine);
    provider.wait_for_console("w-1", "BB");

    let process = PathBuf::from("/proc").join(fs::read_to_string(&pid_file).expect("pid").trim());
    provider.destroy("w-1");
    provider.destroy("w-1");
    wait_until("QEMU is reaped", || !process.exists());
    assert_eq!(links(), links_before);
    provider.assert_no_files();
}

#[test]
fn image_without_a_kernel_is_rejected_before_anything_is_created() {
    let provider = provider();
    assert!(matches!(
        provider.create("w-1", Some(TOKEN)),
        Err(ProviderError::UnusableImage(_))
    ));
    provider.assert_no_files();
}
