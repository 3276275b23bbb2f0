//! Tags that move, and images for another architecture.

use std::fs;

use bulkhead_tests::{TestCluster, bin_dir, eventually, has_root, text};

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
