//! Tests that grow and zero volumes with a size.

use super::support::{LayerArchiveBuilder, TestLauncher, wait_until};
use super::{at, volume};
use bulkhead_launcher_protocol::message::{
    LauncherError, LauncherErrorCode, LauncherReply, Request, TaskVolumeMount,
};
use bulkhead_test_requirements::{has, has_root, has_tool};
use rustix::thread::{CapabilitySet, capabilities};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
const WITHOUT_CAPABILITY: [&str; 3] = [
    "setpriv",
    "--bounding-set=-sys_resource",
    "--inh-caps=-sys_resource",
];

/// Starts a launcher, if this host supports volumes with a size.
pub(super) fn launcher(wrapper: &[&str]) -> Option<TestLauncher> {
    let mut node = (has_root() && has_tool("resize2fs")).then(|| TestLauncher::start_with(wrapper))?;
    has("volumes with a size", node.host_info().volume_sizes).then_some(node)
}

/// Starts a task with the volume, and returns the path at which the host sees its files.
fn start(node: &mut TestLauncher, task: &str) -> PathBuf {
    let mut spec = node.spec(task, vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    spec.volumes = vec![TaskVolumeMount {
        bytes: 32 * MIB,
        ..at(Some("data"), "/data")
    }];
    PathBuf::from(format!("/proc/{}/root/data", node.start_task(&spec).unwrap().pid))
}

/// Creates the volume with the file `kept`. The host's root has no id in the volume, so it can only write to existing files.
pub(super) fn create(node: &mut TestLauncher) {
    let mut spec = node.spec(
        "create",
        vec![LayerArchiveBuilder::scratch()],
        &["keep", "/data", "word"],
    );
    spec.volumes = vec![TaskVolumeMount {
        bytes: 32 * MIB,
        ..at(Some("data"), "/data")
    }];
    node.run(&spec);
}

fn request(bytes: u64) -> Request {
    Request::GrowVolume {
        volume: volume("data"),
        bytes,
    }
}

fn grow(node: &mut TestLauncher, bytes: u64) -> Result<LauncherReply, LauncherError> {
    node.request(request(bytes)).map(|(reply, _)| reply)
}

fn assert_size(directory: &Path, bytes: u64) {
    let space = rustix::fs::statvfs(directory).unwrap();
    let usable = space.f_blocks * space.f_frsize;
    assert!((bytes * 2 / 3..bytes).contains(&usable), "{usable} of {bytes}");
    assert_eq!(fs::read_to_string(directory.join("kept")).unwrap(), "word\n");
}

#[test]
fn volume_grows_while_in_use_if_the_launcher_may_and_otherwise_before_its_next_start() {
    let has_capability = capabilities(None)
        .unwrap()
        .effective
        .contains(CapabilitySet::SYS_RESOURCE);
    for wrapper in [&WITHOUT_CAPABILITY[..]]
        .into_iter()
        .chain(has_capability.then_some(&[][..]))
    {
        let Some(mut node) = launcher(wrapper) else { return };
        assert_eq!(
            grow(&mut node, 64 * MIB).unwrap_err().code,
            LauncherErrorCode::Invalid,
            "it does not exist"
        );
        create(&mut node);
        let directory = start(&mut node, "first");
        let error = grow(&mut node, 1 << 50).unwrap_err();
        assert!(error.message.contains("does not fit"), "{error}");
        assert_eq!(grow(&mut node, 32 * MIB), Ok(LauncherReply::VolumeSize(32 * MIB)));

        let result = grow(&mut node, 64 * MIB);
        if wrapper.is_empty() {
            assert_eq!(result, Ok(LauncherReply::VolumeSize(64 * MIB)));
            assert_size(&directory, 64 * MIB);
        } else {
            assert_eq!(result.unwrap_err().code, LauncherErrorCode::WrongState);
            assert_size(&directory, 32 * MIB);
        }
        node.clear();
        assert_size(&start(&mut node, "second"), 64 * MIB);
        assert_eq!(grow(&mut node, 48 * MIB), Ok(LauncherReply::VolumeSize(64 * MIB)));

        // The launcher has started the job by the time that it answers two more requests.
        node.clear();
        node.send(request(128 * MIB), &[]);
        node.tasks();
        node.tasks();
        node.kill_and_restart();
        assert_eq!(
            grow(&mut node, 128 * MIB),
            Ok(LauncherReply::VolumeSize(128 * MIB))
        );
        assert_size(&start(&mut node, "third"), 128 * MIB);
    }
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "the kernel acts after a delay in real time"
)]
fn mounted_volume_keeps_its_preallocated_space() {
    let Some(mut node) = launcher(&[]) else { return };
    start(&mut node, "idle");
    let disk = node.data().join("launcher/volumes/data/disk");
    let allocated_bytes = || (disk.metadata().unwrap().blocks() * 512).min(32 * MIB);
    let initial_bytes = allocated_bytes();
    // By default, ext4 starts to zero the inode tables within 10 s, for which a loop device punches holes.
    let end = Instant::now() + Duration::from_secs(12);
    while Instant::now() < end {
        assert!(allocated_bytes() >= initial_bytes, "the file has a hole");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns whether the loop device of `file` uses direct I/O, or `None` if there is no such device.
fn uses_direct_io(file: &Path) -> Option<bool> {
    fs::read_dir("/sys/block").unwrap().find_map(|device| {
        let settings = device.unwrap().path().join("loop");
        let read = |name: &str| fs::read_to_string(settings.join(name)).unwrap_or_default();
        (Path::new(read("backing_file").trim()) == file).then(|| read("dio").trim() == "1")
    })
}

#[test]
fn zeroing_keeps_concurrent_writes_and_ends_with_direct_io() {
    let Some(mut node) = launcher(&[]) else { return };
    let file_system = i128::from(rustix::fs::statfs(node.data()).unwrap().f_type);
    let is_zeroed = [0xEF53, 0x5846_5342].contains(&file_system); // ext4 and XFS
    create(&mut node);
    node.clear();
    grow(&mut node, 96 * MIB).unwrap();
    let disk = node
        .data()
        .join("launcher/volumes/data/disk")
        .canonicalize()
        .unwrap();
    wait_until("the volume is unmounted", || uses_direct_io(&disk).is_none());

    let mut file = File::options()
        .append(true)
        .open(start(&mut node, "writer").join("kept"))
        .unwrap();
    let mut expected = b"word\n".to_vec();
    for number in 1..=192_u8 {
        let record = vec![number; 256 << 10];
        file.write_all(&record).unwrap();
        file.sync_data().unwrap();
        expected.extend(record);
    }
    drop(file);
    wait_until("the zeroing ends", || uses_direct_io(&disk) == Some(is_zeroed));
    node.clear();
    wait_until("the volume is unmounted", || uses_direct_io(&disk).is_none());
    let disk = File::open(disk).unwrap();
    rustix::fs::fadvise(&disk, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    let hole = rustix::fs::seek(&disk, rustix::fs::SeekFrom::Hole(95 * MIB)).unwrap();
    assert!(!is_zeroed || hole == 96 * MIB, "{hole}");
    let found = fs::read(start(&mut node, "reader").join("kept")).unwrap();
    assert!(found == expected, "the file has changed");
}
