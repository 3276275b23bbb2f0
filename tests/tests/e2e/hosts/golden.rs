//! Records the data directories and a backup of a release in `tests/golden`, and checks that this build reads them.
//! The check does not need the worker to connect, because the golden certificates expire.

use std::fs;
use std::path::{Path, PathBuf};

use bulkhead_harness::TestMachine;
use bulkhead_harness::namespace::NetworkBridge;
use bulkhead_tests::{eventually, has_root, has_tool};
use nix::unistd::sethostname;

use super::{Cli, bash, log_of, on_lan, socket_flag, until_contains, until_equal};

/// Builds a binary that only waits, which keeps the image small, and the content of a volume. 34 is `pause` on amd64.
const PREPARE_FILES: &str = r#"
mkdir golden
echo 'void _start(void) { for (;;) __asm__ volatile("syscall" :: "a"(34)); }' | cc -x c -nostdlib -static -s -o pause -
echo rows >table
tar -cf table.tar table
echo RESTIC_PASSWORD=golden >backup.env
"#;

/// A stack with the objects that release 0.1.0 lacks: a revision, a route and a backup job.
const STACK_FILE: &str = "
services:
  web:
    image: pause:1
    volumes: ['files:/files']
    x-ingress: ['shop.internal:8080']
    deploy: {replicas: 0}
volumes:
  files:
    x-backup: {repository: 'rest:http://192.0.2.1:8000/files', secret: backup, schedule: '0 0 29 2 *', keep: 1d}
secrets:
  backup: {file: backup.env}
";

/// Archives the data directories of the host `a`. It removes the boot ID and the cgroup paths first, so that the check
/// sees a host that has rebooted.
const ARCHIVE_HOST: &str = r#"
sed -i -E 's|"boot_id":"[^"]*"|"boot_id":"golden"|; s#/sys/fs/cgroup/[^"]*/(bulkhead|proxy)-#/sys/fs/cgroup/golden/\1-#g' \
    a/worker/launcher/{proxy,groups,tasks/*/record}
tar -czp --numeric-owner --xattrs --xattrs-include='*' --warning=no-file-ignored \
    -f golden/data-directories.tar.gz -C a manager worker
"#;

fn releases_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("golden")
}

#[test]
#[ignore = "runs in `make golden`"]
fn record_release() {
    if !has_root() || !has_tool("cc") {
        return;
    }
    on_lan(|cli, lan| {
        let version = cli.ok("version");
        let release = releases_dir().join(version.split_whitespace().nth(1).expect("a version"));
        assert!(
            !release.exists(),
            "{} is frozen; raise the version in Cargo.toml for a new release",
            release.display()
        );
        sethostname("golden").expect("set the host name");
        bash(cli.directory(), PREPARE_FILES).success();
        let mut host = cli.add_host("a", lan, 10);
        cli.init(&mut host, "192.0.2.10");
        cli.join_worker(&mut host, "");
        cli.ok("image pack ./pause -t pause:1");
        cli.run_with_input("secret create password -", b"hunter2\n")
            .success();
        cli.run_with_input("config create settings -", b"level=debug\n")
            .success();
        cli.ok("volume create --node worker-a data");
        let table = fs::read(cli.directory().join("table.tar")).expect("read the archive");
        cli.run_with_input("volume import data", &table).success();
        cli.ok(
            "service create --name db --secret password --config settings --volume data:/data --publish 5432:5432 \
             --env MODE=golden --stop-grace-period 1s pause:1",
        );
        fs::write(cli.directory().join("compose.yaml"), STACK_FILE).expect("write the stack file");
        cli.ok("stack deploy shop");
        let socket = socket_flag(&host.manager);
        cli.ok(&format!(
            "{socket} cluster recovery-key create -o golden/recovery.key"
        ));
        cli.ok("cluster backup create -o golden/cluster.backup");
        for daemon in [&mut host.manager, &mut host.worker, &mut host.tasks] {
            daemon.terminate().expect("stop the daemon");
        }
        bash(cli.directory(), ARCHIVE_HOST).success();
        bash(cli.directory(), &format!("mv -T golden '{}'", release.display())).success();
    });
}

#[test]
fn data_directories_of_releases_are_readable_and_newer_formats_are_left_untouched() {
    if !has_root() {
        return;
    }
    let entries = releases_dir().read_dir().expect("the directory exists");
    let releases: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    assert!(!releases.is_empty(), "tests/golden has no release");
    for release in releases {
        on_lan(|cli, lan| {
            sethostname("upgraded").expect("set the host name");
            check_data_directories(cli, lan, &release);
            check_backup(cli, lan, &release);
        });
    }
}

fn check_data_directories(cli: &Cli<'_>, lan: &NetworkBridge, release: &Path) {
    let mut host = cli.add_host("a", lan, 10);
    let unpack = format!(
        "tar -xzp --numeric-owner --xattrs --xattrs-include='*' -f '{}/data-directories.tar.gz'",
        release.display()
    );
    bash(&host.directory, &unpack).success();
    let launcher_dir = host.directory.join("worker/launcher");
    let launcher_files =
        || bash(&launcher_dir, "find layers volumes tasks/*/record -type f | sort").success();
    let files = launcher_files();

    check_rejection(&host.directory.join("manager"), &mut host.manager, must_fail);
    check_rejection(&launcher_dir, &mut host.worker, must_fail);
    host.worker.launcher_arguments = vec!["--forget".into()];
    check_rejection(&launcher_dir, &mut host.worker, must_fail);
    host.worker.launcher_arguments.clear();
    check_rejection(
        &host.directory.join("worker/worker"),
        &mut host.worker,
        stop_after_rejection,
    );

    host.start_worker(&[]).expect("start the worker");
    let health = format!("{} health --format json", socket_flag(&host.worker));
    until_contains("the worker reads its key file", "\"worker-a\"", || {
        Ok(cli.run(&health).out)
    });
    assert_eq!(launcher_files(), files, "the launcher discarded files");
    host.remove_worker().expect("remove the worker");

    host.start_manager().expect("start the manager");
    check_objects(cli, &host.manager, release);
    let socket = socket_flag(&host.manager);
    let hostname = format!("{socket} node ls --filter name=manager-a --format {{{{.Description.hostname}}}}");
    until_equal(
        "the manager updates its description, which holds its version",
        "upgraded",
        || cli.output(&hostname),
    );
}

fn check_backup(cli: &Cli<'_>, lan: &NetworkBridge, release: &Path) {
    let mut host = cli.add_host("b", lan, 11);
    host.start_manager().expect("start the manager");
    let copy = format!(
        "install -m 600 '{}'/{{recovery.key,cluster.backup}} .",
        release.display()
    );
    bash(cli.directory(), &copy).success();
    let socket = socket_flag(&host.manager);
    cli.ok(&format!(
        "{socket} cluster restore cluster.backup --recovery-key recovery.key --advertise 192.0.2.11"
    ));
    check_objects(cli, &host.manager, release);
}

/// Checks that a manager has every object that [`record_release`] made.
fn check_objects(cli: &Cli<'_>, manager: &TestMachine, release: &Path) {
    let socket = socket_flag(manager);
    let has_stack = !release.ends_with("0.1.0");
    for (kind, name, of_stack) in [
        ("service", "db", "\nshop_files-backup\nshop_files-prune\nshop_web"),
        ("secret", "password", "\nshop_backup"),
        ("config", "settings", ""),
        ("volume", "data", "\nshop_files"),
    ] {
        let list = format!("{socket} {kind} ls --format {{{{.Name}}}}");
        let names = [name, if has_stack { of_stack } else { "" }].concat();
        until_equal(&format!("the manager lists the {kind}"), &names, || {
            cli.output(&list)
        });
    }
    if has_stack {
        for (command, expected) in [
            ("stack history shop", "succeeded"),
            ("ingress ls", "shop.internal"),
            ("backup ls", "shop_files"),
        ] {
            until_contains(command, expected, || cli.output(&format!("{socket} {command}")));
        }
    }
    let service = cli.ok(&format!("{socket} service inspect db"));
    assert!(
        service.contains("golden"),
        "the service lost its environment: {service}"
    );
    // A backup needs the key ring, which decrypts the secrets.
    let backup = format!("{socket} cluster backup create -o {}.backup", manager.name);
    eventually("the manager decrypts its keys", || cli.output(&backup));
}

/// Gives `directory` a newer format and starts `daemon`, which must report that and change nothing. `finish` returns
/// once the daemon has exited.
fn check_rejection(directory: &Path, daemon: &mut TestMachine, finish: fn(&mut TestMachine)) {
    let file = directory.join("format-version");
    let original = fs::read_to_string(&file).expect("read the format version");
    let newer = original.trim().parse::<u32>().expect("a number") + 1;
    fs::write(&file, format!("{newer}\n")).expect("write the format version");
    let snapshot = || bash(directory, "find . -printf '%p %m %s %T@\\n' | sort").success();
    let before = snapshot();

    fs::write(daemon.log(), "").expect("empty the log");
    daemon.start().expect("start the daemon");
    finish(daemon);

    let log = log_of(daemon);
    let is_rejected = log.contains(&format!("has format version {newer}"));
    assert!(is_rejected, "{} was not rejected: {log}", directory.display());
    assert_eq!(snapshot(), before, "{} was changed", directory.display());
    fs::write(&file, original).expect("restore the format version");
}

fn must_fail(daemon: &mut TestMachine) {
    let status = daemon.wait_for_exit().expect("the daemon exits");
    assert!(!status.success(), "{} succeeded", daemon.name);
}

/// Stops a launcher after the first failure of its worker, which it would keep restarting.
fn stop_after_rejection(launcher: &mut TestMachine) {
    until_contains("the worker fails", "has format version", || Ok(log_of(launcher)));
    launcher.terminate().expect("stop the launcher");
}
