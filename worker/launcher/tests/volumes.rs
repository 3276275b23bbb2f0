//! Tests for the initialization, persistence and isolation of volumes and bind mounts.
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

#[path = "volumes/growth.rs"]
mod growth;
#[path = "volumes/host_access.rs"]
mod host_access;
#[path = "volumes/replicas.rs"]
mod replicas;
#[path = "volumes/snapshots.rs"]
mod snapshots;
mod support;

use bulkhead_launcher_protocol::message::{
    ImageMount, LauncherErrorCode, LauncherReply, Request, SandboxMode, TaskSpec, TaskState, TaskVolumeMount,
    Tmpfs, VolumeId,
};
use bulkhead_test_requirements::has_root;
use std::fs;
use support::{LayerArchiveBuilder, TestLauncher, rootless};

#[test]
fn tests_in_this_file_also_pass_with_a_rootless_launcher() {
    rootless::repeat(&[
        "snapshots::copied_snapshot_keeps_attributes_links_and_holes",
        "new_volume_is_initialized_from_image_and_persists",
        "volume_can_be_mounted_over_a_file_symlink_or_directory_of_the_image",
        "task_mounts_can_be_nested_inside_each_other",
        "uploaded_directory_can_be_mounted_inside_another_mount_and_can_be_read_only",
        "upload_hides_only_its_target_and_follows_the_symlinks_of_the_image",
        "volume_and_tmpfs_follow_the_symlinks_of_the_image",
        "volume_is_removed_on_request_unless_in_use",
        "image_symlink_cannot_redirect_volume_over_sandbox_mounts",
    ]);
}

fn volume(name: &str) -> VolumeId {
    VolumeId::try_from(name.to_owned()).unwrap()
}

fn at(name: Option<&str>, path: &str) -> TaskVolumeMount {
    TaskVolumeMount {
        volume: name.map(volume),
        bytes: 0,
        must_exist: false,
        path: path.into(),
        read_only: false,
        no_copy: false,
        snapshot: false,
    }
}

/// Runs a test task that appends a word to a file in a directory. Returns the directory listing that the task
/// reports.
fn append_and_list(
    node: &mut TestLauncher,
    task: &str,
    layers: Vec<LayerArchiveBuilder>,
    line: [&str; 2],
    change: impl FnOnce(&mut TaskSpec),
) -> String {
    let [directory, word] = line;
    let mut spec = node.spec(task, layers, &["keep", directory, word]);
    spec.user = "1000:1001".into();
    change(&mut spec);
    node.run(&spec).1
}

#[test]
fn task_does_not_get_the_anonymous_volume_of_an_earlier_task_with_its_id() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let image = || vec![LayerArchiveBuilder::scratch()];
    append_and_list(&mut node, "first", image(), ["/data", "planted"], |spec| {
        spec.volumes = vec![at(Some("left"), "/data")];
    });
    let mut spec = node.spec("second", image(), &["keep", "/data", "word"]);
    spec.volumes = vec![at(None, "/data")];
    // This is what a failed removal leaves behind.
    let volumes = node.data().join("launcher/volumes");
    fs::rename(volumes.join("left"), volumes.join(format!("{}.0", spec.task))).unwrap();

    let error = node.start_task(&spec).unwrap_err();
    assert!(error.message.contains("an earlier task"), "{error}");
}

#[test]
fn anonymous_volume_that_is_named_while_its_task_runs_outlives_the_task() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let empty = vec![LayerArchiveBuilder::scratch()];
    append_and_list(&mut node, "earlier", empty, ["/data", "outdated"], |spec| {
        spec.volumes = vec![at(Some("kept"), "/data")];
    });
    let image = LayerArchiveBuilder::scratch().file("data/first", b"from the image", 0o644);
    let mut old = node.spec("old", vec![image], &["sleep"]);
    old.volumes = vec![at(None, "/data"), at(None, "/other")];
    node.start_task(&old).unwrap();
    let name = |index| Request::NameVolume {
        task: old.task.clone(),
        index,
        volume: volume("kept"),
    };
    node.request(name(0)).unwrap();
    node.request(name(0)).expect("the request can be repeated");
    assert!(node.request(name(1)).is_err(), "it would replace a volume in use");
    node.clear();
    let volumes = node.data().join("launcher/volumes");
    for kept in ["kept~1".to_owned(), format!("kept~{}-1", old.task)] {
        assert!(volumes.join(&kept).join("root").is_dir(), "{kept} is deleted");
    }

    let image = vec![LayerArchiveBuilder::scratch()];
    let seen = append_and_list(&mut node, "new", image, ["/data", ""], |spec| {
        spec.volumes = vec![at(Some("kept"), "/data")];
    });
    assert!(seen.contains("from the image"), "{seen}");
}

#[test]
fn volume_whose_directory_was_emptied_or_recreated_is_missing_and_can_be_removed() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let image = || vec![LayerArchiveBuilder::scratch()];
    for (name, is_recreated) in [("emptied", false), ("recreated", true)] {
        append_and_list(&mut node, name, image(), ["/data", "one"], |spec| {
            spec.volumes = vec![at(Some(name), "/data")];
        });
        let directory = node.data().join("launcher/volumes").join(name);
        fs::remove_dir_all(directory.join("root")).unwrap();
        if is_recreated {
            fs::create_dir(directory.join("root")).unwrap();
        }
        let mut spec = node.spec("next", image(), &["sleep"]);
        spec.volumes = vec![TaskVolumeMount {
            must_exist: true,
            ..at(Some(name), "/data")
        }];
        let error = node.start_task(&spec).unwrap_err();
        assert!(error.message.contains("is missing"), "{error}");
        node.request(Request::RemoveVolume { volume: volume(name) })
            .unwrap();
        assert!(!directory.exists());
    }
}

#[test]
fn new_volume_is_initialized_from_image_and_persists() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let image = || {
        let owned = |header: &mut tar::Header| {
            header.set_entry_type(tar::EntryType::Directory);
            header.set_mode(0o750);
            header.set_uid(1000);
            header.set_gid(1001);
        };
        vec![
            LayerArchiveBuilder::scratch().raw(b"srv/", b"", owned).file(
                "srv/first",
                b"from the image",
                0o644,
            ),
            LayerArchiveBuilder::new()
                .raw(b"srv/", b"", owned)
                .directory("srv/inner", 0o755)
                .symlink("srv/inner/link", "../first"),
        ]
    };
    let data = |spec: &mut TaskSpec| spec.volumes = vec![at(Some("data"), "/srv")];
    let first = append_and_list(&mut node, "a", image(), ["/srv", "one"], data);
    assert_eq!(
        first,
        "1000:1001 750\nfirst 0:0 644 from the image\ninner 0:0 755 \nkept 1000:1001 644 one \n"
    );
    node.kill_and_restart();
    let again = append_and_list(&mut node, "b", image(), ["/srv", "two"], data);
    assert!(again.contains("kept 1000:1001 644 one two \n"), "{again}");

    // Mount it read-only at another path in another image. That image's content at the path is ignored.
    let other = || vec![LayerArchiveBuilder::scratch().file("data/other", b"", 0o644)];
    let read_only = |spec: &mut TaskSpec| {
        spec.volumes = vec![TaskVolumeMount {
            read_only: true,
            ..at(Some("data"), "/data")
        }];
    };
    let seen = append_and_list(&mut node, "c", other(), ["/data", ""], read_only);
    assert!(seen.contains("one two") && !seen.contains("other"), "{seen}");
    let write_error = append_and_list(&mut node, "d", other(), ["/data", "three"], read_only);
    assert!(write_error.starts_with("Read-only file system"), "{write_error}");
}

#[test]
fn volume_with_nocopy_gets_the_files_of_a_later_image_only_while_it_is_empty() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut run = |task: &str, name: &str, word: &str, no_copy: bool| {
        let image = vec![LayerArchiveBuilder::scratch().file("data/first", b"", 0o644)];
        append_and_list(&mut node, task, image, ["/data", word], |spec| {
            spec.volumes = vec![at(Some(name), "/data")];
            spec.volumes[0].no_copy = no_copy;
        })
    };
    assert_eq!(run("a", "empty", "", true), "1000:1001 1755\n");
    assert!(run("b", "empty", "", false).contains("first 0:0 644"));

    let written = "1000:1001 1755\nkept 1000:1001 644 one \n";
    assert_eq!(run("c", "used", "one", true), written);
    assert_eq!(run("d", "used", "", false), written);
}

#[test]
fn volume_can_be_mounted_over_a_file_symlink_or_directory_of_the_image() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut number = 0;
    let mut check = |what: &str, image: Vec<LayerArchiveBuilder>, path: &str, expected: &str| {
        number += 1;
        let name = format!("v{number}");
        let mounts = |spec: &mut TaskSpec| spec.volumes = vec![at(Some(&name), path)];
        let seen = append_and_list(&mut node, &name, image, [path, "x"], mounts);
        assert_eq!(seen, expected, "{what}");
    };
    let owned_by_task_user = "1000:1001 755\nkept 1000:1001 644 x \n";
    check(
        "no directory in the image: the task's user owns the volume",
        vec![LayerArchiveBuilder::scratch()],
        "/var/lib/new",
        owned_by_task_user,
    );
    let linked = LayerArchiveBuilder::scratch()
        .directory("run/app", 0o777)
        .symlink("var/run", "/run");
    let owned_as_in_image = "0:0 777\nkept 1000:1001 644 x \n";
    check(
        "a link on the way",
        vec![linked],
        "/var/run/app",
        owned_as_in_image,
    );
    let nowhere = LayerArchiveBuilder::scratch().symlink("var/run", "/nowhere");
    check(
        "a link to nowhere",
        vec![nowhere],
        "/var/run/app",
        owned_by_task_user,
    );
    let deleted = LayerArchiveBuilder::new().file(".wh.data", b"", 0o644);
    let deletes = vec![
        LayerArchiveBuilder::scratch().file("data/old", b"", 0o644),
        deleted,
    ];
    check(
        "a directory that a later layer deletes",
        deletes,
        "/data",
        owned_by_task_user,
    );
    let within = LayerArchiveBuilder::scratch().directory("etc", 0o755);
    check(
        "a directory of the skeleton",
        vec![within],
        "/etc/app",
        owned_by_task_user,
    );
    let file = LayerArchiveBuilder::scratch().file("data", b"", 0o644);
    check("a file", vec![file], "/data", owned_by_task_user);
    check(
        "the path of a default tmpfs",
        vec![LayerArchiveBuilder::scratch()],
        "/tmp",
        owned_by_task_user,
    );
}

#[test]
fn task_mounts_can_be_nested_inside_each_other() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mounts = |spec: &mut TaskSpec| {
        spec.tmpfs = vec![Tmpfs {
            path: "/data/fast".into(),
            size_bytes: 1 << 20,
            ..Default::default()
        }];
        spec.volumes = vec![
            at(Some("outer"), "/data"),
            at(Some("inner"), "/data/fast/kept"),
            at(None, "/data/cache"),
        ];
    };
    append_and_list(
        &mut node,
        "a",
        vec![LayerArchiveBuilder::scratch()],
        ["/data/fast/kept", "deep"],
        mounts,
    );
    append_and_list(
        &mut node,
        "b",
        vec![LayerArchiveBuilder::scratch()],
        ["/data/fast", "lost"],
        mounts,
    );
    let outer = append_and_list(
        &mut node,
        "c",
        vec![LayerArchiveBuilder::scratch()],
        ["/data", "wide"],
        mounts,
    );
    assert!(outer.contains("kept 1000:1001 644 wide \n"), "{outer}");
    let fast = append_and_list(
        &mut node,
        "d",
        vec![LayerArchiveBuilder::scratch()],
        ["/data/fast", ""],
        mounts,
    );
    assert!(!fast.contains("lost"), "{fast}");
    let inner = append_and_list(
        &mut node,
        "e",
        vec![LayerArchiveBuilder::scratch()],
        ["/data/fast/kept", ""],
        mounts,
    );
    assert!(inner.contains("deep"), "{inner}");
}

#[test]
fn volume_is_removed_on_request_unless_in_use() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let directories = |node: &TestLauncher| {
        std::fs::read_dir(node.data().join("launcher/volumes"))
            .unwrap()
            .count()
    };
    let mut deep = node.spec(
        "deep",
        vec![LayerArchiveBuilder::scratch()],
        &["deep", "/data", "5000"],
    );
    deep.sandbox = SandboxMode::Baseline;
    deep.volumes = vec![at(Some("data"), "/data"), at(None, "/scratch")];
    node.run(&deep);
    let mut uses = node.spec("uses", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    uses.volumes = vec![at(Some("data"), "/data"), at(None, "/scratch")];
    node.start_task(&uses).unwrap();
    let remove = || Request::RemoveVolume {
        volume: volume("data"),
    };
    assert_eq!(node.request(remove()).unwrap_err().code, LauncherErrorCode::Busy);
    node.clear();
    assert_eq!(node.request(remove()).unwrap().0, LauncherReply::Done);
    assert_eq!(
        node.request(remove()).unwrap().0,
        LauncherReply::Done,
        "removal is idempotent"
    );
    // The removal of the anonymous volumes was queued earlier.
    assert_eq!(directories(&node), 0);
}

#[test]
fn image_symlink_cannot_redirect_volume_over_sandbox_mounts() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    for (number, target) in ["/proc", "/proc/self/fd", "/dev", "/sys/fs/cgroup", "../../../.."]
        .into_iter()
        .enumerate()
    {
        let image = LayerArchiveBuilder::scratch().symlink("data", target);
        let mut spec = node.spec(&format!("l{number}"), vec![image], &["inspect"]);
        spec.volumes = vec![at(Some("data"), "/data")];
        // Either the task starts and has the normal sandbox mounts, or the start fails.
        if node.start_task(&spec).is_ok() {
            node.wait_exit(&spec.task);
            let (output, error) = node.log(&spec.task);
            let seen: serde_json::Value =
                serde_json::from_str(&output).unwrap_or_else(|_| panic!("{output}{error}"));
            assert_eq!(seen["processes"], serde_json::json!([1]), "{target}");
            assert_eq!(seen["status"]["CapEff"], "0000000000000000", "{target}");
        }
    }
}

#[test]
fn fixed_size_volume_is_limited_to_its_size_encrypted_and_persistent() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let LauncherReply::Node(host_info) = node.request(Request::Probe).unwrap().0 else {
        panic!("Probe returns the host information");
    };
    if !host_info.volume_sizes {
        eprintln!("not run: {:?}", host_info.fallbacks);
        return;
    }
    let sized = |path| TaskVolumeMount {
        bytes: 32 << 20,
        ..at(Some("data"), path)
    };
    let mounts = |spec: &mut TaskSpec| spec.volumes = vec![sized("/data"), sized("/again")];
    let first = append_and_list(
        &mut node,
        "a",
        vec![LayerArchiveBuilder::scratch()],
        ["/data", "one"],
        mounts,
    );
    assert_eq!(first, "1000:1001 755\nkept 1000:1001 644 one \n");
    node.kill_and_restart();
    let again = append_and_list(
        &mut node,
        "b",
        vec![LayerArchiveBuilder::scratch()],
        ["/again", "two"],
        mounts,
    );
    assert!(again.contains("kept 1000:1001 644 one two \n"), "{again}");

    let file = node.data().join("launcher/volumes/data/disk");
    let holds = |text: &[u8]| {
        std::fs::read(&file)
            .unwrap()
            .windows(text.len())
            .any(|window| window == text)
    };
    assert!(
        holds(b"lost+found") && !holds(b"one\ntwo") && !holds(b"kept"),
        "it is encrypted"
    );
    node.volume_key += 1;
    let mut other = node.spec(
        "other",
        vec![LayerArchiveBuilder::scratch()],
        &["keep", "/data", ""],
    );
    other.volumes = vec![sized("/data")];
    let key_error = node.start_task(&other).unwrap_err();
    assert!(
        key_error.message.contains("a different encryption key"),
        "{key_error}"
    );
    node.volume_key -= 1;

    let mut full = node.spec(
        "full",
        vec![LayerArchiveBuilder::scratch()],
        &["fill", "/data/more"],
    );
    full.user = "1000:1001".into();
    full.volumes = vec![sized("/data")];
    let (_, output, error) = node.run(&full);
    let written: u64 = output
        .trim()
        .parse()
        .unwrap_or_else(|_| panic!("{output}{error}"));
    assert!((16 << 20..32 << 20).contains(&written), "{written}");
    assert!(error.contains("No space left"), "{error}");

    assert_eq!(std::fs::metadata(&file).unwrap().len(), 32 << 20);
    node.clear();
    let remove = Request::RemoveVolume {
        volume: volume("data"),
    };
    assert_eq!(node.request(remove).unwrap().0, LauncherReply::Done);
    assert!(!file.exists());
}

#[test]
fn task_that_fills_the_disk_is_stopped_and_other_stacks_keep_writing() {
    if !has_root() || !bulkhead_test_requirements::has_tool("mke2fs") {
        return;
    }
    // The volumes and the reserve are on a small disk that only the launcher sees. Its argument 3 is the data directory.
    let script = r#"mkdir -m 700 "$3/launcher" && mke2fs -q -t ext4 -b 4096 -m 0 "$3/disk" 1G >/dev/null &&
        mount -o loop "$3/disk" "$3/launcher" && exec "$@""#;
    let mut node = TestLauncher::start_with(&["unshare", "--mount", "sh", "-c", script, "sh"]);
    let spec = |node: &mut TestLauncher, name: &str, owner: &str, arguments: &[&str]| TaskSpec {
        owner: owner.to_owned(),
        volumes: vec![at(Some(owner), "/data")],
        ..node.spec(name, vec![LayerArchiveBuilder::scratch()], arguments)
    };
    // It exits if a write fails.
    let database = spec(&mut node, "database", "shop", &["grow", "/data/table", "1"]);
    node.start_task(&database).unwrap();
    let hog = spec(&mut node, "hog", "blog", &["hog-disk", "/data"]);
    node.start_task(&hog).unwrap();
    let exit = node.wait_exit(&hog.task);
    assert!(exit.message.contains("have filled the disk"), "{exit:?}");
    let output = node.log(&hog.task).0;
    let (preallocated, error) = output.split_once(' ').unwrap();
    assert!(preallocated.parse::<u64>().unwrap() > 512 << 20, "{output}");
    assert!(error.contains("os error 95"), "{output}");

    let launcher_view = format!(
        "/proc/{}/root{}/launcher",
        node.launcher_pid(),
        node.data().display()
    );
    let disk = rustix::fs::statvfs(&launcher_view).unwrap();
    let free_bytes = disk.f_bavail * disk.f_frsize;
    assert!(free_bytes >= 4 << 20, "only {free_bytes} bytes are free");
    let again = spec(&mut node, "again", "blog", &["hog-disk", "/data"]);
    assert_eq!(
        node.start_task(&again).unwrap_err().code,
        LauncherErrorCode::NoSpace
    );
    // The start of this task would copy files from its image.
    let mut reader = spec(&mut node, "reader", "blog", &["sleep"]);
    reader.volumes = vec![TaskVolumeMount {
        read_only: true,
        ..at(Some("new"), "/data")
    }];
    assert_eq!(
        node.start_task(&reader).unwrap_err().code,
        LauncherErrorCode::NoSpace
    );
    let writer = spec(&mut node, "writer", "shop", &["keep", "/data", "order"]);
    let output = node.run(&writer).1;
    assert!(output.contains("644 order"), "{output}");
    let mut tasks = node.tasks().into_iter();
    assert!(tasks.any(|status| status.task == database.task && status.state == TaskState::Running));

    let remove = Request::RemoveVolume {
        volume: volume("blog"),
    };
    assert_eq!(node.request(remove).unwrap().0, LauncherReply::Done);
    // The test checks this directory at its end, and does not see the launcher's.
    fs::create_dir(node.data().join("launcher/tasks")).unwrap();
}

#[test]
fn export_for_a_move_fails_while_a_lost_task_still_runs() {
    use bulkhead_launcher_protocol::connection::SeqpacketConnection;
    use bulkhead_launcher_protocol::message::{CopyOperation, ExecEvent, ExitCause};
    if !has_root() {
        return;
    }
    let is_exported = |node: &mut TestLauncher| {
        let export = Request::CopyVolume {
            volume: volume("data"),
            bytes: 0,
            must_exist: true,
            copy: CopyOperation::Out { path: "/".into() },
            pause_timeout_ms: Some(1),
        };
        let (events, far) = SeqpacketConnection::pair().unwrap();
        let request_id = node.send(export, &[&far.into()]);
        node.reply(request_id).unwrap();
        let (started, _streams) = events.wait::<ExecEvent>().unwrap().unwrap();
        assert!(matches!(started, ExecEvent::Started), "{started:?}");
        let (ended, _) = events.wait::<ExecEvent>().unwrap().unwrap();
        matches!(ended, ExecEvent::Ended(ExitCause::Code(0)))
    };
    let mut node = TestLauncher::start();
    let mut lost = node.spec("lost", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    lost.volumes = vec![at(Some("data"), "/data")];
    node.start_task(&lost).unwrap();
    assert!(!is_exported(&mut node));
    node.clear();
    assert!(is_exported(&mut node));
}

#[test]
fn import_allocates_the_reserve_of_the_disk_even_if_no_task_has_started() {
    use bulkhead_launcher_protocol::connection::SeqpacketConnection;
    use bulkhead_launcher_protocol::message::{CopyOperation, ExecEvent};
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let import = Request::CopyVolume {
        volume: volume("data"),
        bytes: 0,
        must_exist: false,
        copy: CopyOperation::All,
        pause_timeout_ms: None,
    };
    let (events, far) = SeqpacketConnection::pair().unwrap();
    let request_id = node.send(import, &[&far.into()]);
    node.reply(request_id).unwrap();
    // This closes the streams of the copy, which then ends.
    while events.wait::<ExecEvent>().unwrap().is_some() {}
    let reserve = node.data().join("launcher/reserve");
    let is_in_memory = rustix::fs::statfs(&reserve).unwrap().f_type == libc::TMPFS_MAGIC;
    assert_eq!(reserve.join("0").exists(), !is_in_memory);
}

#[test]
fn uploaded_directory_can_be_mounted_inside_another_mount_and_can_be_read_only() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let data = |spec: &mut TaskSpec| spec.volumes = vec![at(Some("data"), "/data")];
    append_and_list(
        &mut node,
        "first",
        vec![LayerArchiveBuilder::scratch()],
        ["/data", "one"],
        data,
    );
    let files = ["/tmp/a", "/data/conf/b", "/srv/c"];
    let uploads = files.iter().fold(LayerArchiveBuilder::new(), |layer, path| {
        layer.file(&path[1..], b"text", 0o644)
    });
    let layers = vec![LayerArchiveBuilder::scratch(), uploads];
    let mut spec = node.spec("second", layers, &[&["show"][..], &files].concat());
    data(&mut spec);
    (spec.sandbox, spec.writable) = (SandboxMode::Baseline, true);
    for (path, read_only) in [("/tmp/a", false), ("/data/conf", true), ("/srv", true)] {
        let path = path.to_owned();
        spec.image_mounts.push(ImageMount { path, read_only });
    }
    let expected = "/tmp/a 644 0:0 open text\n/data/conf/b 644 0:0 sealed text\n/srv/c 644 0:0 sealed text\n";
    assert_eq!(node.run(&spec).1, expected);
}

#[test]
fn upload_hides_only_its_target_and_follows_the_symlinks_of_the_image() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    for writable in [false, true] {
        let image = LayerArchiveBuilder::scratch()
            .directory("opt/real", 0o750)
            .file("opt/real/old", b"image", 0o644)
            .symlink("var/link", "../opt/real")
            .file("srv/old", b"image", 0o644);
        let uploads = LayerArchiveBuilder::new()
            .file("var/link/app/new", b"upload", 0o644)
            .file("srv/new", b"upload", 0o644);
        let visible = [
            "/var/link/old",
            "/var/link/app/new",
            "/opt/real/app/new",
            "/srv/new",
        ];
        let arguments = [&["show"][..], &visible, &["/srv/old"]].concat();
        let mut spec = node.spec(&format!("task-{writable}"), vec![image, uploads], &arguments);
        (spec.sandbox, spec.writable) = (SandboxMode::Baseline, writable);
        spec.volumes = vec![at(None, "/srv/data")];
        for path in ["/var/link/app/new", "/srv"] {
            let (path, read_only) = (path.to_owned(), true);
            spec.image_mounts.push(ImageMount { path, read_only });
        }
        let output = node.run(&spec).1;
        let lines: Vec<&str> = output.lines().collect();
        assert!(lines[0].ends_with(" image"), "{output}");
        assert!(
            lines[1..4].iter().all(|line| line.ends_with("sealed upload")),
            "{output}"
        );
        assert!(lines[4].contains("No such file"), "{output}");

        // The parent of the mount point has kept its mode.
        spec.task = support::task(&format!("user-{writable}"));
        spec.user = "1000:1000".to_owned();
        let output = node.run(&spec).1;
        assert!(output.starts_with("/var/link/old Permission denied"), "{output}");
    }
}

#[test]
fn volume_and_tmpfs_follow_the_symlinks_of_the_image() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    // The task writes through the symlink's target, which only the mount makes writable.
    for (task, tmpfs, volume, written) in [
        ("a", "/other", "/var/run/app", "/run/app"),
        ("b", "/var/run/app", "/other", "/run/app"),
        ("c", "/var/run", "/run/app", "/var/run/app"),
        ("d", "/run", "/var/run/app", "/run/app"),
    ] {
        let image = vec![LayerArchiveBuilder::scratch().symlink("var/run", "../run")];
        let seen = append_and_list(&mut node, task, image, [written, "x"], |spec| {
            spec.volumes = vec![at(None, volume)];
            spec.tmpfs = vec![Tmpfs {
                path: tmpfs.into(),
                size_bytes: 1 << 20,
                ..Default::default()
            }];
        });
        assert!(seen.ends_with("kept 1000:1001 644 x \n"), "{task}: {seen}");
    }
}

#[test]
fn volume_does_not_follow_a_symlink_that_another_mount_replaces() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let image = vec![LayerArchiveBuilder::scratch().symlink("var/run", "/run")];
    let seen = append_and_list(&mut node, "a", image, ["/var/run/app", "x"], |spec| {
        spec.volumes = vec![at(None, "/var/run/app"), at(None, "/var/run/secrets")];
    });
    assert_eq!(seen, "1000:1001 755\nkept 1000:1001 644 x \n");
}

#[test]
fn task_does_not_start_if_a_symlink_in_a_volume_leads_another_volume_below_a_tmpfs() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    // The outer volume starts with this symlink.
    let image = LayerArchiveBuilder::scratch()
        .directory("data", 0o755)
        .symlink("data/inner", "/tmp");
    let mut spec = node.spec("hidden", vec![image], &["sleep"]);
    spec.volumes = vec![at(Some("outer"), "/data"), at(Some("inner"), "/data/inner")];
    let error = node.start_task(&spec).unwrap_err();
    assert!(error.message.contains("leads /data/inner away"), "{error}");
}

#[test]
fn node_keeps_the_list_of_local_files_outside_the_volume_until_that_is_removed() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let uploads = LayerArchiveBuilder::new().file(".bulkhead-local/web.0/data/page", b"text", 0o644);
    let layers = vec![LayerArchiveBuilder::scratch(), uploads];
    let mut spec = node.spec("web", layers, &["show", "/data/page"]);
    spec.volumes = vec![at(Some("data"), "/data")];
    let (path, read_only) = ("/.bulkhead-local/web.0/data".to_owned(), true);
    spec.image_mounts.push(ImageMount { path, read_only });
    assert!(node.run(&spec).1.ends_with(" text\n"));
    let directory = node.data().join("launcher/volumes/data");
    let copy = fs::read_to_string(directory.join("ledger/state")).unwrap();
    assert!(copy.contains("\"page\""), "{copy}");
    assert_eq!(fs::read_dir(directory.join("root")).unwrap().count(), 1);
    node.clear();
    node.request(Request::RemoveVolume {
        volume: volume("data"),
    })
    .unwrap();
    assert!(!directory.exists());
}

#[test]
fn volume_is_not_removed_while_a_start_waits_to_use_it() {
    use rustix::process::{Pid, Signal, kill_process};
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let mut spec = node.spec("web", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    spec.volumes = vec![at(Some("data"), "/data")];
    // The launcher reads both requests before it starts the task.
    let launcher = Pid::from_raw(node.launcher_pid().cast_signed()).unwrap();
    kill_process(launcher, Signal::STOP).unwrap();
    let start = node.send(Request::Start(Box::new(spec)), &[]);
    let removal = node.send(
        Request::RemoveVolume {
            volume: volume("data"),
        },
        &[],
    );
    kill_process(launcher, Signal::CONT).unwrap();
    assert_eq!(node.reply(removal).unwrap_err().code, LauncherErrorCode::Busy);
    node.reply(start).unwrap();
}

#[test]
fn image_volume_inside_a_volume_is_created_if_missing() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let nested = |spec: &mut TaskSpec| {
        spec.volumes = vec![at(Some("data"), "/data")];
        spec.options.image_volumes = vec!["/data/a/db".into(), "/database".into()];
    };
    for (task, expected) in [("one", "one"), ("two", "one two")] {
        let listing = append_and_list(
            &mut node,
            task,
            vec![LayerArchiveBuilder::scratch()],
            ["/data/a/db", task],
            nested,
        );
        assert_eq!(
            listing,
            format!("1000:1001 755\nkept 1000:1001 644 {expected} \n")
        );
    }
}
