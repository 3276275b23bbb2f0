//! Volumes: what a new one begins with, who sees it, and that it stays.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod support;

use bulkhead_launcher::message::{
    HostFolder, RefusalCode, Reply, Request, Sandbox, TaskSpec, Tmpfs, Volume, VolumeId,
};
use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use support::{Layer, Node, is_root, plain};

#[test]
fn all_of_it_holds_without_root() {
    plain::repeat(&[
        "a_new_volume_begins_as_the_image_has_it_and_outlives_everything",
        "a_volume_finds_its_place_whatever_the_image_has_there",
        "mounts_lie_inside_each_other",
        "a_volume_goes_when_it_is_told_and_not_while_it_is_used",
        "no_link_of_an_image_brings_a_volume_over_what_is_ours",
    ]);
}

fn volume(name: &str) -> VolumeId {
    VolumeId::try_from(name.to_owned()).unwrap()
}

fn at(name: Option<&str>, path: &str) -> Volume {
    Volume {
        volume: name.map(volume),
        bytes: 0,
        path: path.into(),
        read_only: false,
    }
}

/// What the probe prints of a folder, after it added a word.
fn keep(
    node: &mut Node,
    task: &str,
    layers: Vec<Layer>,
    line: [&str; 2],
    change: impl FnOnce(&mut TaskSpec),
) -> String {
    let [folder, word] = line;
    let mut spec = node.spec(task, layers, &["keep", folder, word]);
    spec.user = "1000:1001".into();
    change(&mut spec);
    node.run(&spec).1
}

#[test]
fn a_new_volume_begins_as_the_image_has_it_and_outlives_everything() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let image = || {
        let owned = |header: &mut tar::Header| {
            header.set_entry_type(tar::EntryType::Directory);
            header.set_mode(0o750);
            header.set_uid(1000);
            header.set_gid(1001);
        };
        vec![
            Layer::scratch()
                .raw(b"srv/", b"", owned)
                .file("srv/first", b"from the image", 0o644),
            Layer::new()
                .raw(b"srv/", b"", owned)
                .folder("srv/inner", 0o755)
                .symlink("srv/inner/link", "../first"),
        ]
    };
    let data = |spec: &mut TaskSpec| spec.volumes = vec![at(Some("data"), "/srv")];
    let first = keep(&mut node, "a", image(), ["/srv", "one"], data);
    assert_eq!(
        first,
        "1000:1001 750\nfirst 0:0 644 from the image\ninner 0:0 755 \nkept 1000:1001 644 one \n"
    );
    node.kill_and_restart();
    let again = keep(&mut node, "b", image(), ["/srv", "two"], data);
    assert!(again.contains("kept 1000:1001 644 one two \n"), "{again}");

    // Another image, another place, to be read only; what it has there itself is not asked.
    let other = || vec![Layer::scratch().file("data/other", b"", 0o644)];
    let read_only = |spec: &mut TaskSpec| {
        spec.volumes = vec![Volume {
            read_only: true,
            ..at(Some("data"), "/data")
        }];
    };
    let seen = keep(&mut node, "c", other(), ["/data", ""], read_only);
    assert!(seen.contains("one two") && !seen.contains("other"), "{seen}");
    let refused = keep(&mut node, "d", other(), ["/data", "three"], read_only);
    assert!(refused.starts_with("Read-only file system"), "{refused}");
}

#[test]
fn a_volume_finds_its_place_whatever_the_image_has_there() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let mut number = 0;
    let mut check = |what: &str, image: Vec<Layer>, path: &str, expected: &str| {
        number += 1;
        let name = format!("v{number}");
        let mounts = |spec: &mut TaskSpec| spec.volumes = vec![at(Some(&name), path)];
        let seen = keep(&mut node, &name, image, [path, "x"], mounts);
        assert_eq!(seen, expected, "{what}");
    };
    let users = "1000:1001 755\nkept 1000:1001 644 x \n";
    check(
        "nothing: it is the user's",
        vec![Layer::scratch()],
        "/var/lib/new",
        users,
    );
    let linked = Layer::scratch()
        .folder("run/app", 0o777)
        .symlink("var/run", "/run");
    let image_s = "0:0 777\nkept 1000:1001 644 x \n";
    check("a link on the way", vec![linked], "/var/run/app", image_s);
    let nowhere = Layer::scratch().symlink("var/run", "/nowhere");
    check("a link to nowhere", vec![nowhere], "/var/run/app", users);
    let deleted = Layer::new().file(".wh.data", b"", 0o644);
    let deletes = vec![Layer::scratch().file("data/old", b"", 0o644), deleted];
    check("a folder that a later layer deletes", deletes, "/data", users);
    let within = Layer::scratch().folder("etc", 0o755);
    check("a folder of ours", vec![within], "/etc/app", users);
    let file = Layer::scratch().file("data", b"", 0o644);
    check("a file", vec![file], "/data", users);
    check(
        "the place of a tmpfs of ours",
        vec![Layer::scratch()],
        "/tmp",
        users,
    );
}

#[test]
fn mounts_lie_inside_each_other() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let mounts = |spec: &mut TaskSpec| {
        spec.tmpfs = vec![Tmpfs {
            path: "/data/fast".into(),
            size_bytes: 1 << 20,
        }];
        spec.volumes = vec![
            at(Some("outer"), "/data"),
            at(Some("inner"), "/data/fast/kept"),
            at(None, "/data/cache"),
        ];
    };
    keep(
        &mut node,
        "a",
        vec![Layer::scratch()],
        ["/data/fast/kept", "deep"],
        mounts,
    );
    keep(
        &mut node,
        "b",
        vec![Layer::scratch()],
        ["/data/fast", "lost"],
        mounts,
    );
    let outer = keep(&mut node, "c", vec![Layer::scratch()], ["/data", "wide"], mounts);
    assert!(outer.contains("kept 1000:1001 644 wide \n"), "{outer}");
    let fast = keep(&mut node, "d", vec![Layer::scratch()], ["/data/fast", ""], mounts);
    assert!(!fast.contains("lost"), "{fast}");
    let inner = keep(
        &mut node,
        "e",
        vec![Layer::scratch()],
        ["/data/fast/kept", ""],
        mounts,
    );
    assert!(inner.contains("deep"), "{inner}");
}

#[test]
fn a_volume_goes_when_it_is_told_and_not_while_it_is_used() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let folders = |node: &Node| {
        std::fs::read_dir(node.data().join("launcher/volumes"))
            .unwrap()
            .count()
    };
    let mut deep = node.spec("deep", vec![Layer::scratch()], &["deep", "/data", "5000"]);
    deep.sandbox = Sandbox::Baseline;
    deep.volumes = vec![at(Some("data"), "/data"), at(None, "/scratch")];
    node.run(&deep);
    let mut uses = node.spec("uses", vec![Layer::scratch()], &["sleep"]);
    uses.volumes = vec![at(Some("data"), "/data"), at(None, "/scratch")];
    node.start_task(&uses).unwrap();
    let remove = || Request::RemoveVolume {
        volume: volume("data"),
    };
    assert_eq!(node.ask(remove()).unwrap_err().code, RefusalCode::Busy);
    node.clear();
    assert_eq!(node.ask(remove()).unwrap().0, Reply::Done);
    assert_eq!(node.ask(remove()).unwrap().0, Reply::Done, "also when it is gone");
    // Those that went with their tasks were asked before.
    assert_eq!(folders(&node), 0);
}

#[test]
fn no_link_of_an_image_brings_a_volume_over_what_is_ours() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    for (number, target) in ["/proc", "/proc/self/fd", "/dev", "/sys/fs/cgroup", "../../../.."]
        .into_iter()
        .enumerate()
    {
        let image = Layer::scratch().symlink("data", target);
        let mut spec = node.spec(&format!("l{number}"), vec![image], &["inspect"]);
        spec.volumes = vec![at(Some("data"), "/data")];
        // It starts, and sees what everybody sees, or it does not start.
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
fn a_volume_with_a_size_holds_no_more_and_keeps_what_it_has() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let Reply::Node(facts) = node.ask(Request::Probe).unwrap().0 else {
        panic!("it tells of the node");
    };
    if !facts.volume_sizes {
        eprintln!("not run: {:?}", facts.fallbacks);
        return;
    }
    let sized = |path| Volume {
        bytes: 32 << 20,
        ..at(Some("data"), path)
    };
    let mounts = |spec: &mut TaskSpec| spec.volumes = vec![sized("/data"), sized("/again")];
    let first = keep(&mut node, "a", vec![Layer::scratch()], ["/data", "one"], mounts);
    assert_eq!(first, "1000:1001 755\nkept 1000:1001 644 one \n");
    node.kill_and_restart();
    let again = keep(&mut node, "b", vec![Layer::scratch()], ["/again", "two"], mounts);
    assert!(again.contains("kept 1000:1001 644 one two \n"), "{again}");

    let file = node.data().join("launcher/volumes/data/disk");
    let holds = |text: &[u8]| {
        std::fs::read(&file)
            .unwrap()
            .windows(text.len())
            .any(|it| it == text)
    };
    assert!(
        holds(b"lost+found") && !holds(b"one\ntwo") && !holds(b"kept"),
        "it is encrypted"
    );
    node.volume_key += 1;
    let mut other = node.spec("other", vec![Layer::scratch()], &["keep", "/data", ""]);
    other.volumes = vec![sized("/data")];
    let refusal = node.start_task(&other).unwrap_err();
    assert!(refusal.message.contains("another key"), "{refusal}");
    node.volume_key -= 1;

    let mut full = node.spec("full", vec![Layer::scratch()], &["fill", "/data/more"]);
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
    assert_eq!(node.ask(remove).unwrap().0, Reply::Done);
    assert!(!file.exists());
}

#[test]
fn a_task_has_of_its_host_what_that_offers_and_writes_there_as_its_owner() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let root = node.dir.path().canonicalize().unwrap();
    let at = |name: &str| root.join(name);
    for (folder, owner) in [("own", 1000), ("roots", 0), ("own/inner", 1000)] {
        fs::create_dir(at(folder)).unwrap();
        chown(at(folder), Some(owner), Some(owner)).unwrap();
    }
    fs::write(at("roots/zone"), "UTC").unwrap();
    symlink("/etc", at("own/link")).unwrap();
    let offers = format!(
        "{}\n{} read-only\n{}\n",
        at("own").display(),
        at("roots").display(),
        at("roots/open").display()
    );
    fs::write(at("offers"), offers).unwrap();
    node.kill_and_restart();
    let host = |source: &str, read_only| HostFolder {
        source: at(source).display().to_string(),
        path: "/srv/host".into(),
        read_only,
    };
    let image = || vec![Layer::scratch()];
    let line = |word| ["/srv/host", word];

    let own =
        |spec: &mut TaskSpec| (spec.user, spec.host_folders) = ("1000:1000".into(), vec![host("own", false)]);
    let seen = keep(&mut node, "a", image(), line("one"), own);
    assert!(
        seen.starts_with("1000:1000 755\n") && seen.contains("kept 1000:1000 644 one"),
        "{seen}"
    );
    let facts = fs::metadata(at("own/kept")).unwrap();
    assert_eq!(
        (facts.uid(), facts.gid()),
        (1000, 1000),
        "it is its owner's on the host"
    );

    // Root of a task is nobody on the host, and another user may read what others may.
    let as_root = |spec: &mut TaskSpec| {
        (spec.user, spec.sandbox) = (String::new(), Sandbox::Baseline);
        spec.host_folders = vec![host("own/inner", false)];
    };
    let seen = keep(&mut node, "b", image(), line("two"), as_root);
    assert!(seen.contains("kept 0:0 644 two"), "{seen}");
    assert_eq!(fs::metadata(at("own/inner/kept")).unwrap().uid(), 65_534);
    let other =
        |spec: &mut TaskSpec| (spec.user, spec.host_folders) = ("7:7".into(), vec![host("own", false)]);
    let refused = keep(&mut node, "c", image(), line("three"), other);
    assert!(refused.contains("Permission denied"), "{refused}");

    let read = |spec: &mut TaskSpec| spec.host_folders = vec![host("own", true)];
    assert!(keep(&mut node, "d", image(), line("four"), read).contains("Read-only file system"));
    let mut file = node.spec("e", image(), &["show", "/srv/host"]);
    file.host_folders = vec![host("roots/zone", true)];
    let seen = node.run(&file).1;
    assert!(seen.contains("sealed UTC"), "{seen}");

    for (number, (folder, part)) in [
        (host("own/link", true), "a link is on the way"),
        (host("node", true), "does not offer it"),
        (host("roots", false), "to be read only"),
        (host("own/none", true), "not there"),
    ]
    .into_iter()
    .enumerate()
    {
        let mut spec = node.spec(&format!("f{number}"), image(), &["keep", "/srv/host", ""]);
        spec.host_folders = vec![folder];
        let refusal = node.start_task(&spec).unwrap_err();
        assert!(refusal.message.contains(part), "{refusal}");
    }
    fs::create_dir(at("roots/open")).unwrap();
    let mut spec = node.spec("g", image(), &["keep", "/srv/host", ""]);
    spec.host_folders = vec![host("roots/open", false)];
    let refusal = node.start_task(&spec).unwrap_err();
    assert!(refusal.message.contains("chown USER:GROUP"), "{refusal}");
}

#[test]
fn what_a_task_has_in_a_folder_of_its_host_is_seen_by_nobody_else() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let own_folder = node
        .dir
        .path()
        .canonicalize()
        .unwrap()
        .join("own")
        .display()
        .to_string();
    fs::create_dir(&own_folder).unwrap();
    chown(&own_folder, Some(1000), Some(1000)).unwrap();
    fs::create_dir(format!("{own_folder}/inner")).unwrap();
    fs::write(node.dir.path().join("offers"), format!("{own_folder}\n")).unwrap();
    node.kill_and_restart();
    // The host's mounts are shared on most machines.
    for arguments in [["--bind", &own_folder], ["--make-shared", ""]] {
        let arguments = arguments.iter().filter(|it| !it.is_empty());
        let done = std::process::Command::new("mount")
            .args(arguments)
            .arg(&own_folder)
            .status();
        assert!(done.unwrap().success());
    }
    let mut beside = node.spec("h", vec![Layer::scratch()], &["sleep"]);
    beside.host_folders = vec![HostFolder {
        source: own_folder.clone(),
        path: "/srv/host".into(),
        read_only: true,
    }];
    beside.tmpfs = vec![Tmpfs {
        path: "/srv/host/inner".into(),
        size_bytes: 4_096,
    }];
    let started = node.start_task(&beside);
    let seen = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let done = std::process::Command::new("umount").arg(&own_folder).status();
    assert!(done.unwrap().success() && started.is_ok(), "{started:?}");
    assert!(!seen.contains("own/inner"), "{seen}");
}

#[test]
fn devices_and_the_network_of_the_host_are_for_those_who_ask_where_they_are_offered() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let device = |source: &str, path: &str, read_only| HostFolder {
        source: source.to_owned(),
        path: path.to_owned(),
        read_only,
    };
    let mut spec = node.spec("none", vec![Layer::scratch()], &["inspect"]);
    spec.host_network = true;
    let refusal = node.start_task(&spec).unwrap_err();
    assert!(
        refusal.message.contains("does not offer its network"),
        "{refusal}"
    );

    fs::write(
        node.dir.path().join("offers"),
        "/dev/null\n/dev/full read-only\nnetwork\n",
    )
    .unwrap();
    node.kill_and_restart();
    let mut spec = node.spec("has", vec![Layer::scratch()], &["inspect"]);
    spec.host_folders = vec![
        device("/dev/null", "/dev/own/nothing", false),
        device("/dev/full", "/dev/other", true),
    ];
    let seen = node.inspect_inside(&spec);
    let devices: Vec<&str> = seen["devices"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|it| it.as_str())
        .collect();
    assert!(
        devices.contains(&"other c1:7") && devices.contains(&"own"),
        "{devices:?}"
    );
    assert_eq!(seen["interfaces"], serde_json::json!(["lo"]));
    // It can be opened and read, which a node of a file system of the task's own could not.
    let mut spec = node.spec("reads", vec![Layer::scratch()], &["show", "/dev/own/nothing"]);
    spec.host_folders = vec![device("/dev/null", "/dev/own/nothing", false)];
    let (exit, output, errors) = node.run(&spec);
    assert!(
        errors.is_empty() && !output.contains("denied"),
        "{exit:?} {output} {errors}"
    );

    // Nor does a place lead out of the task's /dev, where links to what a process has open are.
    for (number, place) in ["/dev/fd/4/node", "/dev/stdin", "/dev/shm/node", "/dev/null"]
        .iter()
        .enumerate()
    {
        let mut spec = node.spec(&format!("away{number}"), vec![Layer::scratch()], &["inspect"]);
        spec.host_folders = vec![device("/dev/null", place, false)];
        let refusal = node.start_task(&spec).unwrap_err();
        assert!(refusal.message.contains("every task has"), "{refusal}");
    }

    let mut spec = node.spec("beside", vec![Layer::scratch()], &["inspect"]);
    spec.host_network = true;
    if node.facts().landlock_abi < support::LANDLOCK_ABI_WITH_SCOPES {
        let error = node.start_task(&spec).unwrap_err();
        assert!(error.message.contains("does not offer its network"), "{error}");
        return;
    }
    let seen = node.inspect_inside(&spec);
    let mut own: Vec<String> = fs::read_dir("/sys/class/net")
        .unwrap()
        .map(|it| it.unwrap().file_name().into_string().unwrap())
        .collect();
    own.sort_unstable();
    let mut shown: Vec<&str> = seen["interfaces"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|it| it.as_str())
        .collect();
    shown.sort_unstable();
    assert_eq!(shown, own, "those of the host");
    for set in ["CapPrm", "CapEff", "CapBnd"] {
        assert_eq!(seen["status"][set], "0000000000000000", "{set}");
    }
}
