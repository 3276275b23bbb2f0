//! Tests of a task's access to the paths, devices and network of the host.

use crate::append_and_list;
use crate::support::{self, LayerArchiveBuilder, TestLauncher};
use bulkhead_launcher_protocol::message::{BindMount, SandboxMode, TaskSpec, Tmpfs};
use bulkhead_test_requirements::{has, has_root, has_tool};
use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};

#[test]
fn bind_mount_requires_an_allowlisted_path_and_maps_file_ownership_into_the_task() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let root = node.dir.path().canonicalize().unwrap();
    let at = |name: &str| root.join(name);
    for (directory, owner) in [("own", 1000), ("roots", 0), ("own/inner", 1000)] {
        fs::create_dir(at(directory)).unwrap();
        chown(at(directory), Some(owner), Some(owner)).unwrap();
    }
    fs::write(at("roots/zone"), "UTC").unwrap();
    symlink("/etc", at("own/link")).unwrap();
    let allowlist_text = format!(
        "{}\n{} read-only\n{}\n",
        at("own").display(),
        at("roots").display(),
        at("roots/open").display()
    );
    fs::write(at("allowlist"), allowlist_text).unwrap();
    node.kill_and_restart();
    let host = |source: &str, read_only| BindMount {
        source: at(source).display().to_string(),
        path: "/srv/host".into(),
        read_only,
    };
    let image = || vec![LayerArchiveBuilder::scratch()];
    let line = |word| ["/srv/host", word];

    let as_owner =
        |spec: &mut TaskSpec| (spec.user, spec.bind_mounts) = ("1000:1000".into(), vec![host("own", false)]);
    let seen = append_and_list(&mut node, "a", image(), line("one"), as_owner);
    assert!(
        seen.starts_with("1000:1000 755\n") && seen.contains("kept 1000:1000 644 one"),
        "{seen}"
    );
    let metadata = fs::metadata(at("own/kept")).unwrap();
    assert_eq!(
        (metadata.uid(), metadata.gid()),
        (1000, 1000),
        "the file belongs to the directory's owner on the host"
    );

    // The task's root maps to `nobody` on the host, and any other user has only the permissions of "others".
    let as_root = |spec: &mut TaskSpec| {
        (spec.user, spec.sandbox) = (String::new(), SandboxMode::Baseline);
        spec.bind_mounts = vec![host("own/inner", false)];
    };
    let seen = append_and_list(&mut node, "b", image(), line("two"), as_root);
    assert!(seen.contains("kept 0:0 644 two"), "{seen}");
    assert_eq!(fs::metadata(at("own/inner/kept")).unwrap().uid(), 65_534);
    let other =
        |spec: &mut TaskSpec| (spec.user, spec.bind_mounts) = ("7:7".into(), vec![host("own", false)]);
    let write_error = append_and_list(&mut node, "c", image(), line("three"), other);
    assert!(write_error.contains("Permission denied"), "{write_error}");

    let read = |spec: &mut TaskSpec| spec.bind_mounts = vec![host("own", true)];
    assert!(append_and_list(&mut node, "d", image(), line("four"), read).contains("Read-only file system"));
    let mut file = node.spec("e", image(), &["show", "/srv/host"]);
    file.bind_mounts = vec![host("roots/zone", true)];
    let seen = node.run(&file).1;
    assert!(seen.contains("sealed UTC"), "{seen}");

    for (number, (directory, part)) in [
        (host("own/link", true), "contains a symlink"),
        (host("node", true), "not in the host's allowlist"),
        (host("roots", false), "only read-only"),
        (host("own/none", true), "not found"),
    ]
    .into_iter()
    .enumerate()
    {
        let mut spec = node.spec(&format!("f{number}"), image(), &["keep", "/srv/host", ""]);
        spec.bind_mounts = vec![directory];
        let error = node.start_task(&spec).unwrap_err();
        assert!(error.message.contains(part), "{error}");
    }
    fs::create_dir(at("roots/open")).unwrap();
    let mut spec = node.spec("g", image(), &["keep", "/srv/host", ""]);
    spec.bind_mounts = vec![host("roots/open", false)];
    let error = node.start_task(&spec).unwrap_err();
    assert!(error.message.contains("chown USER:GROUP"), "{error}");
}

#[test]
fn fuse_mount_without_id_mapping_gives_files_the_owners_of_a_local_bind_mount() {
    if !has_root() || !has_tool("bindfs") || !has("/dev/fuse", fs::exists("/dev/fuse").unwrap()) {
        return;
    }
    /// Unmounts its path, which also ends bindfs.
    struct TestMount(std::path::PathBuf);
    impl Drop for TestMount {
        fn drop(&mut self) {
            let _ = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
        }
    }
    let mut node = TestLauncher::start();
    let root = node.dir.path().canonicalize().unwrap();
    let (server, mount) = (root.join("server"), TestMount(root.join("mnt")));
    for directory in [&server, &server.join("roots"), &mount.0] {
        fs::create_dir(directory).unwrap();
        chown(directory, Some(1000), Some(1000)).unwrap();
    }
    let bindfs = std::process::Command::new("bindfs")
        .args([&server, &mount.0])
        .status();
    assert!(bindfs.unwrap().success());
    fs::write(root.join("allowlist"), format!("{}\n", mount.0.display())).unwrap();
    node.kill_and_restart();
    for (name, user, sandbox, directory, on_server) in [
        ("a", "1000:1000", SandboxMode::Restricted, "", 1000),
        ("b", "0:0", SandboxMode::Baseline, "/roots", 65_534),
    ] {
        let image = vec![LayerArchiveBuilder::scratch()];
        let seen = append_and_list(&mut node, name, image, ["/data", "one"], |spec: &mut TaskSpec| {
            (spec.user, spec.sandbox) = (user.to_owned(), sandbox);
            spec.bind_mounts = vec![BindMount {
                source: format!("{}{directory}", mount.0.display()),
                path: "/data".into(),
                read_only: false,
            }];
        });
        assert!(seen.contains(&format!("kept {user} 644 one")), "{seen}");
        let metadata = fs::metadata(format!("{}{directory}/kept", server.display())).unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), (on_server, on_server));
    }

    // A daemon with a socket in `run` would take the task for the host's user 1000.
    let run = TestMount(root.join("run-of-host"));
    fs::create_dir(&run.0).unwrap();
    let tmpfs = std::process::Command::new("mount")
        .args(["-t", "tmpfs", "tmpfs"])
        .arg(&run.0)
        .status();
    assert!(tmpfs.unwrap().success());
    let sources = [&mount, &run].map(|mount| mount.0.display().to_string());
    fs::write(root.join("allowlist"), sources.join("\n")).unwrap();
    node.kill_and_restart();
    let mut spec = node.spec("c", vec![LayerArchiveBuilder::scratch()], &["keep", "/data", ""]);
    for (source, path) in sources.into_iter().zip(["/data", "/sockets"]) {
        spec.bind_mounts.push(BindMount {
            source,
            path: path.into(),
            read_only: true,
        });
    }
    let error = node.start_task(&spec).unwrap_err();
    assert!(error.message.contains("such as /run"), "{error}");
}

#[test]
fn chown_in_a_bind_mount_never_assigns_files_to_a_host_account() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let directory = node.dir.path().canonicalize().unwrap().join("shared");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("file"), "").unwrap();
    for path in [&directory, &directory.join("file")] {
        chown(path, Some(1000), Some(1000)).unwrap();
    }
    fs::write(
        node.dir.path().join("allowlist"),
        format!("{}\n", directory.display()),
    )
    .unwrap();
    node.kill_and_restart();
    let mut number = 0;
    let mut run = |arguments: &[&str]| {
        number += 1;
        let mut spec = node.spec(
            &format!("t{number}"),
            vec![LayerArchiveBuilder::scratch()],
            arguments,
        );
        spec.sandbox = SandboxMode::Baseline;
        spec.bind_mounts = vec![BindMount {
            source: directory.display().to_string(),
            path: "/data".into(),
            read_only: false,
        }];
        let (_, output, error) = node.run(&spec);
        assert_eq!(error, "");
        output
    };
    for (id, on_host) in [("999", 0x7801_0000 + 999), ("0", 65_534), ("1000", 1000)] {
        run(&["chown", id, "/data"]);
        let metadata = fs::metadata(&directory).unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), (on_host, on_host));
        // The next task sees the new owner, and still knows the original owner of the file.
        let listing = run(&["keep", "/data", ""]);
        assert_eq!(listing, format!("{id}:{id} 755\nfile 1000:1000 644 \n"));
    }
}

#[test]
fn time_zone_of_the_host_is_read_only_and_needs_no_allowlist_entry() {
    if !has_root() {
        return;
    }
    // The launcher gets its own /etc/timezone. The other files of /etc stay visible.
    let script = r#"mkdir "$3/etc" && echo Europe/Rome >"$3/etc/timezone" &&
        mount -t overlay -o "lowerdir=$3/etc:/etc" overlay /etc && exec "$@""#;
    let mut node = TestLauncher::start_with(&["unshare", "--mount", "sh", "-c", script, "sh"]);
    let image = LayerArchiveBuilder::scratch()
        .file("utc", b"UTC", 0o644)
        .symlink("etc/timezone", "/utc");
    let mut spec = node.spec("zone", vec![image], &["show", "/etc/timezone", "/utc"]);
    (spec.sandbox, spec.writable) = (SandboxMode::Baseline, true);
    spec.bind_mounts = vec![BindMount {
        source: "/etc/timezone".into(),
        path: "/etc/timezone".into(),
        read_only: false,
    }];
    let expected = "/etc/timezone 644 0:0 sealed Europe/Rome\n\n/utc 644 0:0 open UTC\n";
    assert_eq!(node.run(&spec).1, expected);
}

#[test]
fn mount_inside_bind_mount_does_not_propagate_to_host() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let own_directory = node
        .dir
        .path()
        .canonicalize()
        .unwrap()
        .join("own")
        .display()
        .to_string();
    fs::create_dir(&own_directory).unwrap();
    chown(&own_directory, Some(1000), Some(1000)).unwrap();
    fs::create_dir(format!("{own_directory}/inner")).unwrap();
    fs::write(node.dir.path().join("allowlist"), format!("{own_directory}\n")).unwrap();
    node.kill_and_restart();
    // The host's mounts are shared on most machines.
    for arguments in [["--bind", &own_directory], ["--make-shared", ""]] {
        let arguments = arguments.iter().filter(|argument| !argument.is_empty());
        let done = std::process::Command::new("mount")
            .args(arguments)
            .arg(&own_directory)
            .status();
        assert!(done.unwrap().success());
    }
    let mut spec = node.spec("h", vec![LayerArchiveBuilder::scratch()], &["sleep"]);
    spec.bind_mounts = vec![BindMount {
        source: own_directory.clone(),
        path: "/srv/host".into(),
        read_only: true,
    }];
    spec.tmpfs = vec![Tmpfs {
        path: "/srv/host/inner".into(),
        size_bytes: 4_096,
        ..Default::default()
    }];
    let started = node.start_task(&spec);
    let seen = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let done = std::process::Command::new("umount").arg(&own_directory).status();
    assert!(done.unwrap().success() && started.is_ok(), "{started:?}");
    assert!(!seen.contains("own/inner"), "{seen}");
}

#[test]
fn task_gets_host_devices_and_host_network_only_if_requested_and_allowlisted() {
    if !has_root() {
        return;
    }
    let mut node = TestLauncher::start();
    let device = |source: &str, path: &str, read_only| BindMount {
        source: source.to_owned(),
        path: path.to_owned(),
        read_only,
    };
    let mut spec = node.spec("none", vec![LayerArchiveBuilder::scratch()], &["inspect"]);
    spec.host_network = true;
    let error = node.start_task(&spec).unwrap_err();
    assert!(error.message.contains("not in the host's allowlist"), "{error}");

    fs::write(
        node.dir.path().join("allowlist"),
        "/dev/null\n/dev/full read-only\nnetwork\n",
    )
    .unwrap();
    node.kill_and_restart();
    let mut spec = node.spec("has", vec![LayerArchiveBuilder::scratch()], &["inspect"]);
    spec.bind_mounts = vec![
        device("/dev/null", "/dev/own/nothing", false),
        device("/dev/full", "/dev/other", true),
    ];
    let seen = node.inspect_inside(&spec);
    let devices: Vec<&str> = seen["devices"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|entry| entry.as_str())
        .collect();
    assert!(
        devices.contains(&"other c1:7") && devices.contains(&"own"),
        "{devices:?}"
    );
    assert_eq!(seen["interfaces"], serde_json::json!(["lo"]));
    // The device can be opened and read, which a device node on a file system that the task mounted could
    // not.
    let mut spec = node.spec(
        "reads",
        vec![LayerArchiveBuilder::scratch()],
        &["show", "/dev/own/nothing"],
    );
    spec.bind_mounts = vec![device("/dev/null", "/dev/own/nothing", false)];
    let (exit, output, errors) = node.run(&spec);
    assert!(
        errors.is_empty() && !output.contains("denied"),
        "{exit:?} {output} {errors}"
    );

    // A device path cannot escape the task's /dev through its symlinks to open descriptors.
    for (number, target) in ["/dev/fd/4/node", "/dev/stdin", "/dev/shm/node", "/dev/null"]
        .iter()
        .enumerate()
    {
        let mut spec = node.spec(
            &format!("away{number}"),
            vec![LayerArchiveBuilder::scratch()],
            &["inspect"],
        );
        spec.bind_mounts = vec![device("/dev/null", target, false)];
        let error = node.start_task(&spec).unwrap_err();
        assert!(error.message.contains("a standard entry in /dev"), "{error}");
    }

    let mut spec = node.spec("beside", vec![LayerArchiveBuilder::scratch()], &["inspect"]);
    spec.host_network = true;
    if node.host_info().landlock_abi < support::LANDLOCK_ABI_WITH_SCOPES {
        let error = node.start_task(&spec).unwrap_err();
        assert!(error.message.contains("not in the host's allowlist"), "{error}");
        return;
    }
    let seen = node.inspect_inside(&spec);
    let mut host_interfaces: Vec<String> = fs::read_dir("/sys/class/net")
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    host_interfaces.sort_unstable();
    let mut shown: Vec<&str> = seen["interfaces"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|entry| entry.as_str())
        .collect();
    shown.sort_unstable();
    assert_eq!(shown, host_interfaces, "the host's interfaces");
    for set in ["CapPrm", "CapEff", "CapBnd"] {
        assert_eq!(seen["status"][set], "0000000000000000", "{set}");
    }
}
