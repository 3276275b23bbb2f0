//! Tags that move, layers that change, and images for another architecture.

use std::fs;
use std::path::Path;
use std::process::Command;

use bulkhead_proto::Digest;
use bulkhead_tests::{CommandOutput, TestCluster, bin_dir, eventually, has_root, text};
use serde_json::json;

/// The offset of `e_machine` in an ELF header, and its values for amd64 and arm64.
const ELF_MACHINE_OFFSET: usize = 18;
const ELF_MACHINES: [(u8, &str); 2] = [(62, "amd64"), (183, "arm64")];

#[test]
fn reloading_an_image_moves_its_tag_and_a_foreign_architecture_task_stays_pending() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let probe = bin_dir().join("bulkhead-probe").display().to_string();
    let load = |name: &str, binary: &str, flags: &str| {
        let archive = cluster.directory().join("image.tar");
        let digest = cluster.ok(&format!(
            "image pack {binary} -t {name} -o {} {flags}",
            archive.display()
        ));
        let content = fs::read(&archive).expect("read the archive");
        fs::remove_file(archive).expect("remove the archive");
        cluster.run_with_input("image load", &content).success();
        digest.trim().to_owned()
    };
    let pinned = || text(&cluster.json("service inspect web")[0]["spec"], "image_digest");
    let serve = "--entrypoint /bin/bulkhead-probe --entrypoint serve";

    let first = load("web", &probe, serve);
    cluster.ok("service create --name web web");
    let second = load("web", &probe, &format!("{serve} --env VERSION=2"));
    cluster.ok("service scale web=2");
    assert_eq!(pinned(), first, "scaling keeps the digest");
    cluster
        .run("service update -d --image web web")
        .assert_contains(&format!("from {first} to {second}"));
    cluster.ok("image prune -y");
    cluster.ok("service rollback web");
    assert_eq!(pinned(), first, "a rollback returns to the superseded image");

    let mut binary = fs::read(&probe).expect("read the probe");
    let other = ELF_MACHINES
        .iter()
        .find(|(machine, _)| *machine != binary[ELF_MACHINE_OFFSET]);
    let (machine, architecture) = other.expect("two architectures are listed");
    binary[ELF_MACHINE_OFFSET] = *machine;
    let path = cluster.directory().join("foreign");
    fs::write(&path, binary).expect("write the binary");
    load("foreign:1", &path.display().to_string(), "");
    cluster.ok("service create -d --name foreign foreign:1");
    eventually("the task is pending because of its platform", || {
        let tasks = cluster.ok("service ps foreign");
        let reason = format!("the image is built for linux/{architecture}");
        tasks.contains(&reason).then_some(()).ok_or(tasks)
    });
}

/// Runs `tar` in `directory`.
fn tar(directory: &Path, arguments: &str) {
    let mut command = Command::new("tar");
    CommandOutput::run(command.current_dir(directory).args(arguments.split(' ')), b"").success();
}

/// Writes the layer `NAME.tar`, which has one executable file, and returns its digest.
fn write_layer(directory: &Path, name: &str, content: &[u8]) -> Digest {
    fs::write(directory.join(name), content).expect("write the file");
    tar(directory, &format!("--mode=755 -cf {name}.tar {name}"));
    Digest::of(&fs::read(directory.join(format!("{name}.tar"))).expect("read the layer"))
}

/// Returns the number of bytes that have crossed the loopback interface of this thread's network namespace.
fn loopback_bytes() -> usize {
    let table = fs::read_to_string("/proc/thread-self/net/dev").expect("read the counters");
    let (_, counters) = table.split_once("lo:").expect("a loopback interface");
    let received = counters.split_whitespace().next().expect("a counter");
    received.parse().expect("a number")
}

#[test]
fn only_the_changed_layer_of_an_image_crosses_the_links() {
    const LAYER_BYTES: usize = 1 << 20;
    /// From the CLI to a manager, from there to two others, and to the worker.
    const LINKS: usize = 4;
    if !has_root() {
        return;
    }
    TestCluster::empty().run_isolated(|cluster| {
        cluster.ok("dev up --managers 3 --workers 1");
        cluster.until_all_ready();
        let directory = cluster.directory();
        let probe = fs::read(bin_dir().join("bulkhead-probe")).expect("read the probe");
        let program = write_layer(directory, "probe", &probe);
        let base = write_layer(directory, "base", &vec![0; 4 * LAYER_BYTES]);
        let load = |version: u8| {
            let layers = [
                program,
                base,
                write_layer(directory, "top", &vec![version; LAYER_BYTES]),
            ];
            let config = json!({
                "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
                "os": "linux",
                "rootfs": {"type": "layers", "diff_ids": layers.map(|digest| digest.to_string())},
                "config": {"Entrypoint": ["/probe", "serve"]},
            });
            let manifest = json!([{"Config": "config.json", "Layers": ["probe.tar", "base.tar", "top.tar"]}]);
            fs::write(directory.join("config.json"), config.to_string()).expect("write the config");
            fs::write(directory.join("manifest.json"), manifest.to_string()).expect("write the manifest");
            tar(
                directory,
                "-cf image.tar manifest.json config.json probe.tar base.tar top.tar",
            );
            cluster.ok(&format!(
                "image load {}/image.tar -t web:{version}",
                directory.display()
            ));
            for manager in ["manager-1", "manager-2", "manager-3"] {
                let blobs = cluster.data(manager).join("images/blobs/sha256");
                eventually("each manager has the layers", || {
                    let has_all = layers.iter().all(|digest| blobs.join(digest.hex()).exists());
                    has_all.then_some(()).ok_or_else(|| manager.to_owned())
                });
            }
        };
        load(1);
        cluster.ok("service create --name web --health-tcp 80 web:1");

        let before = loopback_bytes();
        load(2);
        cluster.ok("service update --image web:2 web");
        let sent = loopback_bytes() - before;
        assert_eq!(sent / LAYER_BYTES, LINKS, "{sent} bytes");
    });
}
