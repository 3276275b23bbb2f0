//! Tests CLI commands that talk to a daemon over its local socket.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use bulkhead_tests::bin_dir;

/// A manager process that has its own directory and belongs to no cluster yet.
struct UninitializedManager {
    directory: tempfile::TempDir,
    process: Child,
}

impl UninitializedManager {
    fn start(uid: Option<u32>) -> UninitializedManager {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755))
            .expect("the owner can change the mode");
        let data = directory.path().join("data");
        fs::create_dir(&data).expect("create the data directory");
        fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).expect("the owner can change the mode");
        let mut command = Command::new(bin_dir().join("bulkhead-manager"));
        command.arg("--data").arg(&data).stderr(Stdio::null());
        if let Some(uid) = uid {
            std::os::unix::fs::chown(&data, Some(uid), Some(uid)).expect("root can change the owner");
            command.uid(uid).gid(uid);
        }
        let process = command.spawn().expect("the manager starts");
        let manager = UninitializedManager { directory, process };
        let end = Instant::now() + Duration::from_secs(30);
        while !manager.socket().exists() {
            assert!(Instant::now() < end, "the manager opens its socket");
            std::thread::sleep(Duration::from_millis(20));
        }
        manager
    }

    fn socket(&self) -> PathBuf {
        self.directory.path().join("data/manager.sock")
    }

    /// Runs `bulkhead --socket …` through `wrapper`, with contexts in this manager's directory.
    fn command(&self, wrapper: &[&str], arguments: &[&str]) -> Output {
        let bulkhead = bin_dir().join("bulkhead").into_os_string();
        let line: Vec<_> = wrapper
            .iter()
            .map(|word| (*word).into())
            .chain([bulkhead])
            .collect();
        Command::new(&line[0])
            .args(&line[1..])
            .args(arguments)
            .arg("--socket")
            .arg(self.socket())
            .env("XDG_CONFIG_HOME", self.directory.path().join("config"))
            .output()
            .expect("the command starts")
    }
}

impl Drop for UninitializedManager {
    fn drop(&mut self) {
        let _ = self.process.kill(); // it may have exited already
        let _ = self.process.wait();
    }
}

fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("the path exists").mode() & 0o777
}

#[test]
fn cluster_init_writes_join_token_files() {
    let manager = UninitializedManager::start(None);
    let join_tokens = manager.directory.path().join("tokens");
    fs::create_dir(&join_tokens).expect("create the token directory");
    let to = join_tokens.to_string_lossy().into_owned();
    let init = [
        "cluster",
        "init",
        "--listen",
        "127.82.0.1:7443",
        "--token-dir",
        &to,
    ];
    let created = manager.command(&[], &init);
    assert!(created.status.success(), "{}", errors(&created));
    let files = ["manager", "worker"].map(|role| join_tokens.join(role).join("token"));
    for file in &files {
        let text = fs::read_to_string(file).expect("read the join token");
        assert!(text.starts_with("BULKHEAD-1-") && text.ends_with('\n'));
        assert_eq!(mode(file), 0o600);
        assert_eq!(mode(file.parent().expect("the file has a parent")), 0o700);
    }
    let again = manager.command(&[], &init);
    assert!(!again.status.success() && errors(&again).contains("BH-E0051"));
}

#[test]
fn cluster_init_with_if_needed_flag_writes_the_join_token_files_that_are_missing() {
    let manager = UninitializedManager::start(None);
    let join_tokens = manager.directory.path().join("tokens");
    let to = join_tokens.to_string_lossy().into_owned();
    let init = [
        "cluster",
        "init",
        "--if-needed",
        "--listen",
        "127.82.0.2:7443",
        "--token-dir",
        &to,
    ];
    // The token directory is missing, but the cluster is still created.
    let created = manager.command(&[], &init);
    assert!(errors(&created).contains("BH-E0011"), "{}", errors(&created));
    fs::create_dir(&join_tokens).expect("create the token directory");
    let again = manager.command(&[], &init);
    assert!(again.status.success(), "{}", errors(&again));
    assert!(join_tokens.join("worker/token").exists() && join_tokens.join("manager/token").exists());
}

#[test]
fn container_health_check_works_as_root_without_cap_dac_override() {
    if !bulkhead_test_requirements::has_root() {
        return;
    }
    let manager = UninitializedManager::start(Some(77_082));
    let root = [
        "setpriv",
        "--bounding-set=-all,+setuid,+setgid",
        "--inh-caps=-all",
    ];
    let closed = manager.command(&root, &["health"]);
    assert!(errors(&closed).contains("BH-E0042"), "{}", errors(&closed));
    let open = manager.command(&root, &["health", "--user", "77082"]);
    assert!(
        errors(&open).contains("not ready (manager uninitialized)"),
        "{}",
        errors(&open)
    );
    let as_other_user = ["setpriv", "--reuid=77082", "--regid=77082", "--clear-groups"];
    let rejected = manager.command(&as_other_user, &["health", "--user", "77083"]);
    assert!(
        errors(&rejected).contains("where: --user"),
        "{}",
        errors(&rejected)
    );
}
