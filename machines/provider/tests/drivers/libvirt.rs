//! The libvirt driver, with guests that run any command as root.
//!
//! `tests/guest/libvirt.sh` provides the daemon and some shell functions. The tests share that daemon, so they run one at a time.

use std::fs;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use bulkhead_os_builder::{
    BINARIES, FileMode, ImagePath, InitPart, KernelDefinition, OsDefinition, OsImageDirectory, PinnedFile,
    SecureBootKey, StaticFile,
};
use bulkhead_os_protocol::image::INITRAMFS_FILE;
use bulkhead_os_protocol::system::DaemonSettings;
use bulkhead_providers::{MachineState, ProviderError};
use serde_json::{Value, json};

use crate::support::{TOKEN, TestProvider, output, wait_until};

static IMAGE: LazyLock<OsImageDirectory> = LazyLock::new(|| {
    let parts =
        PathBuf::from(std::env::var_os("GUEST_PARTS").expect("tests/guest/libvirt.sh runs this test"));
    let pin = |path: &Path| PinnedFile::read(path, PinnedFile::compute_pin(path).ok()).expect("read");
    let busybox = fs::read("/bin/busybox").expect("read");
    let executable = |(path, contents): (&str, &[u8])| StaticFile {
        path: ImagePath::parse(path).expect("path"),
        mode: FileMode::new(0o755).expect("mode"),
        contents: contents.to_vec(),
    };
    let binary = |name: &str| {
        fs::write(parts.join(name), &busybox).expect("write");
        InitPart {
            source: pin(&parts.join(name)),
            paths: Vec::new(),
        }
    };
    let files: [(&str, &[u8]); 3] = [
        ("/bin/busybox", &busybox),
        ("/usr/sbin/mke2fs", b""),
        ("/test-init", include_bytes!("libvirt-init")),
    ];
    let definition = OsDefinition {
        name: "test".to_owned(),
        kernel: Some(KernelDefinition {
            package: pin(&parts.join("kernel.deb")),
            stub_package: pin(&parts.join("stub.deb")),
            bios_loader_package: None,
            parameters: ["rdinit=/test-init", "cryptomgr.notests", "markup=</cmdline>&"]
                .map(String::from)
                .into(),
            modules: vec!["8021q".to_owned()],
            secure_boot: Some(SecureBootKey {
                key: parts.join("db.key"),
                certificate: pin(Path::new("/usr/share/ovmf/PkKek-1-snakeoil.pem")),
            }),
        }),
        debian: None,
        init: BINARIES.map(binary).into(),
        containers: Vec::new(),
        files: files.map(executable).into(),
        daemons: DaemonSettings::default(),
        trust_pin: None,
    };
    bulkhead_os_builder::build(definition, &parts.join("image")).expect("build")
});

fn provider(mut section: Value) -> TestProvider {
    section["type"] = json!("libvirt");
    let mut provider = TestProvider::new(|_| section);
    provider.image = IMAGE
        .copy_to(&provider.directory.path().join("bootable"))
        .expect("copy");
    provider.settings.insert("memory".to_owned(), "256M".to_owned());
    provider
}

fn on_host(script: &str) -> String {
    output(Command::new("bash").args(["-euo", "pipefail", "-c", script]))
}

fn in_guest(address: &str, script: &str) -> String {
    let mut shell = TcpStream::connect((address, 23)).expect("connect");
    shell
        .write_all(format!("{script}; exit\n").as_bytes())
        .expect("send");
    io::read_to_string(shell).expect("receive").trim().to_owned()
}

fn destroy_all(provider: &TestProvider) {
    for machine in provider.driver.list().expect("list") {
        provider.destroy(machine.name.as_str());
    }
    assert_eq!(on_host("driver_traces"), "");
}

#[test]
fn image_without_a_kernel_is_rejected_before_anything_is_created() {
    let provider = TestProvider::new(|_| json!({"type": "libvirt"}));
    assert!(matches!(
        provider.create("w-1", Some(TOKEN)),
        Err(ProviderError::UnusableImage(_))
    ));
    provider.assert_no_files();
}

#[test]
#[ignore = "runs in `make test-full ONLY=libvirt`"]
fn driver_conforms_and_leaves_nothing() {
    let provider = provider(json!({}));
    assert_eq!(provider.broken_rule(), None);
    assert_eq!(on_host("driver_traces"), "");
}

#[test]
#[ignore = "runs in `make test-full ONLY=libvirt`"]
fn image_that_changed_after_its_verification_does_not_start() {
    provider(json!({})).check_changed_image(INITRAMFS_FILE);
    assert_eq!(on_host("driver_traces"), "");
}

#[test]
#[ignore = "runs in `make test-full ONLY=libvirt`"]
fn guest_keeps_its_disk_through_a_kill_a_stop_and_a_reboot_of_the_host() {
    let provider = provider(json!({}));
    let machine = provider.create("w-1", Some(TOKEN)).expect("create");
    assert!(provider.wait_for_console("w-1", "boot 1").contains(TOKEN));
    assert!(in_guest("10.86.0.2", "cat /proc/cmdline").contains("markup=</cmdline>&"));

    on_host("kill_daemons /run/libvirt/qemu/*-w-1.pid");
    wait_until("the machine stops", || {
        provider.states() == [MachineState::Stopped]
    });
    assert_eq!(provider.create("w-1", None).expect("start"), machine);
    provider.wait_for_console("w-1", "boot 2");

    provider.driver.stop(&machine.name).expect("stop");
    provider.wait_for_console("w-1", "power button");
    assert_eq!(provider.create("w-1", Some("new-token")).expect("start"), machine);
    assert!(provider.wait_for_console("w-1", "boot 3").contains("new-token"));

    // Only the provider can tell whether the machine may still boot.
    let rules = || on_host("nft list ruleset | sed -n '/^table .* bulkhead-/,/^}/p'");
    let before = rules();
    on_host("reboot_host");
    assert_eq!(on_host("virsh list --all --autostart --name"), "");
    on_host("! virsh start $(domain_of w-1)");
    assert_eq!(provider.states(), [MachineState::Stopped]);
    assert_eq!(provider.create("w-1", None).expect("start"), machine);
    provider.wait_for_console("w-1", "boot 4");
    assert!(before.contains("drop") && rules() == before);
    assert_eq!(in_guest("10.86.0.2", "echo reachable"), "reachable");

    // A paused guest ignores the power button.
    on_host("virsh suspend $(domain_of w-1)");
    destroy_all(&provider);
}

#[test]
#[ignore = "runs in `make test-full ONLY=libvirt`"]
fn hostile_guest_reaches_neither_the_host_nor_the_identity_of_its_neighbor() {
    let provider = provider(json!({"host_ports": [8000]}));
    for name in ["attacker", "victim"] {
        provider.create(name, Some(TOKEN)).expect("create");
        provider.wait_for_console(name, "boot 1");
    }
    on_host(&format!(
        "TOKEN={TOKEN} bash '{}/tests/drivers/libvirt-attacks.sh'",
        env!("CARGO_MANIFEST_DIR")
    ));
    // The script has deleted the rules.
    provider.states();
    assert_eq!(on_host("nft list tables | grep -c bulkhead-"), "2");
    assert!(in_guest("10.86.0.2", "ping -c 1 -W 60 198.51.100.2").contains(" 0% packet loss"));
    // libvirt creates its own chains only when it starts.
    on_host("iptables --policy FORWARD DROP; kill_daemons /run/libvirtd.pid; start_libvirtd");
    // The disk of a machine whose domain is lost stays until that machine is destroyed.
    on_host("virsh destroy $(domain_of attacker); virsh undefine $(domain_of attacker)");
    provider.destroy("victim");
    on_host("ls /var/lib/libvirt/images/*/attacker/data.img");
    provider.destroy("attacker");
    destroy_all(&provider);
}

#[test]
#[ignore = "runs in `make test-full ONLY=libvirt`"]
fn guest_has_secure_boot_and_a_tpm_on_an_existing_bridge_and_pool() {
    let provider = provider(json!({
        "bridge": "lan", "subnet": "192.0.2.0/24", "ip_range": "192.0.2.64/28", "gateway": "192.0.2.1", "pool": "fast", "tpm": true,
        "secure_boot": {"code": "/usr/share/OVMF/OVMF_CODE_4M.secboot.fd", "vars": "/usr/share/OVMF/OVMF_VARS_4M.snakeoil.fd"},
    }));
    provider
        .create("w-1", Some(TOKEN))
        .expect_err("the pool does not exist");
    on_host("ip link add lan up type bridge; ip address add 192.0.2.1/24 dev lan");
    on_host("virsh pool-create-as fast dir --target /var/lib/libvirt/images/fast --build");
    provider.create("w-1", Some(TOKEN)).expect("create");
    provider.wait_for_console("w-1", "boot 1");
    let facts = in_guest(
        "192.0.2.66",
        "dmesg | grep -om 1 'Secure boot enabled'; cat /sys/class/tpm/tpm0/tpm_version_major",
    );
    assert_eq!(facts, "Secure boot enabled\n2");
    on_host("ls /var/lib/libvirt/images/fast/*/w-1/data.img");
    destroy_all(&provider);
    on_host("ip link delete lan; virsh pool-destroy fast");
}

#[test]
#[ignore = "runs in `make test-full ONLY=libvirt`"]
fn machine_of_the_qemu_driver_is_adopted_with_its_disk_once_it_has_stopped() {
    // The disk is linked into the default directory if that is on the same mount, and copied otherwise.
    for is_same_mount in [false, true] {
        let mut provider = provider(json!({}));
        let state = tempfile::tempdir_in(if is_same_mount {
            "/var/lib/libvirt/images"
        } else {
            "/run"
        })
        .expect("directory");
        provider.driver =
            bulkhead_providers::open(&provider.config, provider.cluster, "test", state.path()).expect("open");
        let directory = on_host(&format!(
            "cd {}/*; mkdir -p machines/w-1; realpath machines/w-1",
            state.path().display()
        ));
        provider
            .image
            .copy_to(&Path::new(&directory).join("image"))
            .expect("copy");
        let boot = json!({"kernel": {"cmdline": IMAGE.descriptor().boot.as_ref().expect("kernel").cmdline}});
        let hardware = json!({"memory_bytes": 256 << 20, "cpus": 1, "disk_bytes": 64 << 20, "boot": boot});
        let record = json!({"epoch": 2, "address": "10.86.0.9", "hardware": hardware});
        let config = json!({"name": "w-1", "role": "worker", "enrollment": {"join_token": TOKEN}});
        on_host(&format!(
            "cd {directory}; echo '{record}' >machine.json; echo '{config}' >config.json; echo 6 >data.img; truncate -s 64M data.img
             qemu-system-x86_64 -machine none -nodefaults -display none -daemonize -pidfile $PWD/qemu.pid"
        ));
        let is_refused = provider.driver.list().is_err()
            && provider.create("w-1", Some(TOKEN)).is_err()
            && provider.driver.destroy(&"w-1".parse().expect("name")).is_err();
        on_host(&format!("kill -KILL $(cat {directory}/qemu.pid)"));
        assert!(is_refused);
        wait_until("QEMU exits", || provider.driver.list().is_ok());

        assert_eq!(provider.states(), [MachineState::Stopped]);
        assert_eq!(provider.create("w-1", None).expect("adopt").epoch, 2);
        provider.wait_for_console("w-1", "boot 7");
        assert!(in_guest("10.86.0.9", "cat /mnt/user-data").contains(TOKEN));
        assert!(!Path::new(&directory).exists());
        destroy_all(&provider);
    }
}
