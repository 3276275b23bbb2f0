//! Tests for snapshots and scratch space. A volume with a size gets a dm-snapshot only if the host has device-mapper, as the
//! guests of `tests/guest/kernel.sh` do.

use super::support::{LayerArchiveBuilder, TestLauncher, image_uid, task, wait_until};
use super::{at, volume};
use bulkhead_launcher_protocol::message::{ExitCause, Request, TaskSignal, TaskSpec, TaskVolumeMount};
use bulkhead_test_requirements::has_root;
use rustix::fs::{FallocateFlags, XattrFlags};
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const SIZE: u64 = 32 << 20;

/// A launcher with one volume, `data`.
struct Fixture {
    node: TestLauncher,
    base: TaskSpec,
}

impl Fixture {
    /// Returns `None` if the host has no volumes of this kind.
    fn new(bytes: u64, wrapper: &[&str]) -> Option<Self> {
        let mut node = has_root().then(|| TestLauncher::start_with(wrapper))?;
        let mut base = node.spec("base", vec![LayerArchiveBuilder::scratch()], &[]);
        base.volumes = vec![TaskVolumeMount {
            bytes,
            ..at(Some("data"), "/data")
        }];
        (bytes == 0 || node.host_info().volume_sizes).then_some(Self { node, base })
    }

    fn writer(&self, name: &str, command: &str) -> TaskSpec {
        let mut spec = self.base.clone();
        spec.task = task(name);
        spec.argv.extend(command.split(' ').map(str::to_owned));
        spec
    }

    fn reader(&self, name: &str) -> TaskSpec {
        let mut spec = self.writer(name, "sleep");
        let mount = &mut spec.volumes[0];
        (mount.snapshot, mount.must_exist, mount.read_only) = (true, true, true);
        spec
    }

    /// Starts a task, and returns the path of its mount.
    fn start(&mut self, spec: TaskSpec) -> PathBuf {
        format!("/proc/{}/root/data", self.node.start_task(&spec).unwrap().pid).into()
    }

    fn start_counter(&mut self, name: &str, mebibytes: u64) -> PathBuf {
        let live = self.start(self.writer(name, &format!("count /data {mebibytes}")));
        wait_until("the task counts", || {
            self.node.log(&task(name)).0.contains("counting")
        });
        wait_for_progress(&live);
        live
    }

    fn stop(&mut self, name: &str) {
        if self.node.signal(&task(name), TaskSignal::Kill).is_ok() {
            self.node.wait_exit(&task(name));
        }
    }

    fn volumes(&self) -> PathBuf {
        let (pid, data) = (self.node.launcher_pid(), self.node.data());
        format!("/proc/{pid}/root{}/launcher/volumes", data.display()).into()
    }

    /// Stops all tasks, and waits until only the volume's files are left.
    fn assert_no_leak(&mut self) {
        self.node.clear();
        wait_until("the anonymous volumes are removed", || {
            fs::read_dir(self.volumes())
                .unwrap()
                .all(|entry| entry.unwrap().file_name() == "data")
        });
        let prefix = self.node.data().join("launcher/volumes");
        wait_until("the loop devices are detached", || {
            let devices = fs::read_dir("/sys/block").unwrap().flatten();
            let mut files =
                devices.flat_map(|device| fs::read_to_string(device.path().join("loop/backing_file")));
            !files.any(|file| Path::new(&file).starts_with(&prefix))
        });
    }
}

/// Reads the numbers that `probe count` writes.
fn counters(directory: &Path) -> [u64; 4] {
    ["0", "1", "2", "3"].map(|name| {
        let mut digits = [0; 20];
        File::open(directory.join(name))
            .unwrap()
            .read_exact(&mut digits)
            .unwrap();
        String::from_utf8_lossy(&digits).parse().unwrap_or(0)
    })
}

fn wait_for_progress(live: &Path) {
    let before = counters(live)[0];
    wait_until("the task writes", || counters(live)[3] > before);
    rustix::fs::syncfs(File::open(live).unwrap()).unwrap();
}

/// Overwrites all but the numbers in place, with large writes.
fn overwrite_padding(live: &Path) {
    for name in ["0", "1", "2", "3"] {
        let file = File::options().write(true).open(live.join(name)).unwrap();
        let length = usize::try_from(file.metadata().unwrap().len()).unwrap();
        file.write_all_at(&vec![b'x'; length - 20], 20).unwrap();
        file.sync_all().unwrap();
    }
}

fn is_mapped(directory: &Path) -> bool {
    let device = fs::metadata(directory).unwrap().dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    Path::new(&format!("/sys/dev/block/{major}:{minor}/dm")).exists()
}

fn assert_encrypted(file: &Path, plaintext: &str) {
    let grep = Command::new("grep").args(["-qF", plaintext]).arg(file).status();
    assert_eq!(grep.unwrap().code(), Some(1));
}

fn assert_snapshot_is_one_moment(fixture: &mut Fixture) {
    let live = fixture.start_counter("writer", 1);
    let before = counters(&live)[3];
    let snapshot = fixture.start(fixture.reader("reader"));
    let after = counters(&live)[0];
    assert_eq!(fs::read_dir(&live).unwrap().count(), 4);
    // The snapshot is read only after these changes, so that no cache can hide them.
    overwrite_padding(&live);
    wait_for_progress(&live);
    fixture.node.kill_and_restart();
    fixture.stop("writer");
    overwrite_padding(&fixture.start_counter("successor", 1));

    let seen = counters(&snapshot);
    assert!(
        seen.is_sorted_by(|a, b| a >= b) && seen[0] - seen[3] <= 1,
        "{seen:?}"
    );
    assert!(before <= seen[3] && seen[0] <= after, "{before} {seen:?} {after}");
    for entry in fs::read_dir(&snapshot).unwrap() {
        assert!(fs::read(entry.unwrap().path()).unwrap()[20..] == vec![b' '; (1 << 20) - 20]);
    }
    let error = fs::remove_file(snapshot.join("0")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ReadOnlyFilesystem);
    if fixture.base.volumes[0].bytes > 0 {
        assert_encrypted(
            &fixture.volumes().join("reader.0/disk"),
            &format!("{:020}", seen[0]),
        );
    }
}

#[test]
fn snapshot_shows_one_moment_through_writes_and_restarts() {
    for mut fixture in [0, SIZE].into_iter().filter_map(|bytes| Fixture::new(bytes, &[])) {
        assert_snapshot_is_one_moment(&mut fixture);
        fixture.assert_no_leak();
    }
}

#[test]
fn volume_that_an_earlier_release_has_mounted_on_a_loop_device_is_copied() {
    let Some(mut fixture) = Fixture::new(SIZE, &[]) else {
        return;
    };
    fixture.start(fixture.writer("first", "sleep"));
    fixture.assert_no_leak();
    let mut holder = Command::new("unshare")
        .args([
            "--mount",
            "sh",
            "-c",
            "mount -t ext4 -o loop disk root && echo && exec cat",
        ])
        .current_dir(fixture.node.data().join("launcher/volumes/data"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    holder.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    assert_snapshot_is_one_moment(&mut fixture);
    holder.wait().unwrap();
    fixture.assert_no_leak();
}

#[test]
fn copied_snapshot_keeps_attributes_links_and_holes() {
    let Some(mut fixture) = Fixture::new(0, &[]) else {
        return;
    };
    let unused = fixture.node.start_task(&fixture.reader("early")).unwrap_err();
    assert!(unused.message.contains("is missing"), "{unused}");
    fixture.node.run(&fixture.writer("first", "keep /data word"));
    let root = fixture.volumes().join("data/root");
    fs::set_permissions(&root, Permissions::from_mode(0o1000)).unwrap();
    let unused = fixture
        .node
        .start_task(&fixture.reader("uninitialized"))
        .unwrap_err();
    assert!(unused.message.contains("no task has used it"), "{unused}");

    fs::create_dir(root.join("inner")).unwrap();
    fs::hard_link(root.join("kept"), root.join("inner/link")).unwrap();
    symlink("/etc/passwd", root.join("symlink")).unwrap();
    File::create(root.join("sparse"))
        .unwrap()
        .write_all_at(b"end", 1 << 30)
        .unwrap();
    rustix::fs::setxattr(root.join("kept"), "user.note", b"v", XattrFlags::empty()).unwrap();
    fs::create_dir(root.join("../ledger")).unwrap();
    fs::write(root.join("../ledger/state"), "{}").unwrap();
    let names = [
        "",
        "inner",
        "inner/link",
        "kept",
        "symlink",
        "sparse",
        "../ledger/state",
    ];
    for name in names.into_iter().chain(["../ledger"]) {
        lchown(root.join(name), Some(image_uid() + 70), Some(image_uid() + 71)).unwrap();
    }
    for (name, mode) in [("", 0o751), ("inner", 0o2500), ("kept", 0o4600)] {
        fs::set_permissions(root.join(name), Permissions::from_mode(mode)).unwrap();
    }
    fixture.start(fixture.reader("reader"));
    let copy = fixture.volumes().join("reader.0/root");
    for name in names {
        let [original, copied] = [&root, &copy].map(|top| {
            let file = fs::symlink_metadata(top.join(name)).unwrap();
            (
                file.mode(),
                file.uid(),
                file.gid(),
                file.nlink(),
                file.modified().unwrap(),
            )
        });
        assert_eq!(original, copied, "{name}");
    }
    let sparse = fs::metadata(copy.join("sparse")).unwrap();
    assert!(sparse.len() == (1 << 30) + 3 && sparse.blocks() < 1 << 14);
    assert_eq!(
        rustix::fs::getxattr(copy.join("kept"), "user.note", &mut [0_u8; 8][..]),
        Ok(1)
    );
    let remove = Request::RemoveVolume {
        volume: volume("data"),
    };
    fixture
        .node
        .request(remove)
        .expect("a snapshot does not use its volume");
    fixture.assert_no_leak();
}

#[test]
fn snapshot_without_enough_space_fails_its_task_and_spares_the_writer() {
    // Only the launcher sees this disk. Its argument 3 is the data directory, whose `tasks` the test checks at its end.
    let script = r#"mkdir -p "$3/launcher/tasks" && mke2fs -q -t ext4 -b 4096 -m 0 "$3/disk" 256M >/dev/null &&
        mount -o loop "$3/disk" "$3/launcher" && exec "$@""#;
    if !bulkhead_test_requirements::has_tool("mke2fs") {
        return;
    }
    let wrapper = ["unshare", "--mount", "sh", "-c", script, "sh"];
    for mut fixture in [0, SIZE]
        .into_iter()
        .filter_map(|bytes| Fixture::new(bytes, &wrapper))
    {
        let live = fixture.start_counter("writer", 3);
        let ballast = File::create(fixture.volumes().with_file_name("ballast")).unwrap();
        let disk = rustix::fs::fstatvfs(&ballast).unwrap();
        let spare_bytes = (disk.f_bavail - disk.f_blocks / 10) * disk.f_frsize;
        rustix::fs::fallocate(&ballast, FallocateFlags::empty(), 0, spare_bytes - (10 << 20)).unwrap();
        let reader = fixture.reader("reader");
        let started = fixture.node.start_task(&reader);
        if is_mapped(&live) {
            started.unwrap();
            overwrite_padding(&live);
            let exit = fixture.node.wait_exit(&reader.task);
            assert_eq!(exit.cause, ExitCause::Signal(libc::SIGKILL));
            assert!(exit.message.contains("became invalid"), "{exit:?}");
        } else {
            let error = started.unwrap_err();
            assert!(error.message.contains("does not fit"), "{error}");
        }
        wait_for_progress(&live);
        fixture.assert_no_leak();
    }
}

#[test]
fn launcher_that_is_killed_during_a_snapshot_leaves_nothing_paused_or_allocated() {
    for mut fixture in [0, SIZE].into_iter().filter_map(|bytes| Fixture::new(bytes, &[])) {
        let live = fixture.start_counter("writer", 1);
        for step in ["created", "pausing", "paused", "starting"] {
            let (mut ours, theirs) = UnixStream::pair().unwrap();
            ours.write_all(&[fixture.node.volume_key; 64]).unwrap();
            drop(ours);
            let start = Request::Start(Box::new(fixture.reader(step)));
            fixture.node.send(start, &[&theirs.into()]);
            // The list of tasks is polled without a delay, because a pause can be very short.
            let mut is_reached = || {
                let tasks = fixture.node.tasks();
                let paused_ms: u64 = tasks.iter().map(|status| status.paused_ms).sum();
                tasks.iter().any(|status| status.task == task(step))
                    || match step {
                        "created" => fixture.volumes().join("created.0").exists(),
                        "pausing" => paused_ms > 0,
                        "paused" => paused_ms > 30,
                        _ => false,
                    }
            };
            assert!((0..1_000_000).any(|_| is_reached()), "{step}");
            fixture.node.kill();
            wait_for_progress(&live);
            fixture.node.start_again();
        }
        fixture.assert_no_leak();
    }
}

#[test]
fn anonymous_volume_with_a_size_is_encrypted_and_removed_with_its_task() {
    let Some(mut fixture) = Fixture::new(SIZE, &[]) else {
        return;
    };
    fixture.base.volumes[0].volume = None;
    let scratch = fixture.start_counter("scratch", 1);
    // A container's `/dev` lacks the devices that were created after it.
    let has_new_devices = fs::read_to_string("/proc/mounts")
        .unwrap()
        .contains(" /dev devtmpfs ");
    assert!(is_mapped(&scratch) || !has_new_devices || !Path::new("/sys/module/dm_snapshot").exists());
    assert_encrypted(&fixture.volumes().join("scratch.0/disk"), &" ".repeat(64));
    fixture.assert_no_leak();
}
