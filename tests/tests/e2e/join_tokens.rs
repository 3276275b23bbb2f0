//! An invalid join token admits no node, and a join token is never sent to an untrusted server.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use bulkhead_tests::{CommandOutput, SpawnedManager, TestCluster, eventually, has_root, text};
use serde_json::Value;

#[test]
fn invalid_join_token_is_rejected_with_a_reason() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 0);
    let joiner = SpawnedManager::manager(&cluster, "joiner");
    let tokens = JoinTokens {
        cluster: &cluster,
        joiner: &joiner,
    };
    let nodes = cluster.ok("node ls -q");

    let join_token = tokens.create("--role manager");
    for (mistyped, code) in [
        (join_token[..join_token.len() - 3].to_owned(), "BH-E0080"),
        (join_token.replace("BULKHEAD", "BULLHEAD"), "BH-E0080"),
        (with_other_secret(&join_token), "BH-E0081"),
        (with_other_digest(&join_token), "BH-E0085"),
    ] {
        tokens.as_manager(&mistyped).assert_error(8, code);
    }
    tokens
        .as_manager(&tokens.create("--role worker"))
        .assert_error(8, "BH-E0084");
    cluster
        .run(&format!("login {}", tokens.create("--role manager")))
        .assert_error(8, "BH-E0084");

    let revoked = tokens.created("--role manager");
    cluster.ok(&format!("cluster join-token revoke {}", text(&revoked, "id")));
    tokens
        .as_manager(&text(&revoked, "token"))
        .assert_error(8, "BH-E0081");
    expired_token_is_rejected(&tokens);

    assert_eq!(cluster.ok("node ls -q"), nodes, "no node joined");

    // None of the failed attempts consumed the token.
    tokens.as_manager(&join_token).success();
    let late = SpawnedManager::manager(&cluster, "late");
    let line = format!(
        "join --socket {} --token-file - --listen {}.203:7443",
        late.socket().display(),
        cluster.network()
    );
    cluster
        .run_with_input(&line, join_token.as_bytes())
        .assert_error(8, "BH-E0083");

    let log = format!("{}{}", cluster.log("manager-1"), joiner.log());
    let secrets = tokens.secrets();
    assert!(secrets.len() == 5, "{}", secrets.len());
    assert!(
        !secrets.iter().any(|secret| log.contains(secret)),
        "a log contains a join token"
    );
    assert!(log.contains("enrollment denied"), "{log}");
}

#[test]
fn join_waits_until_the_managers_have_elected_a_leader() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(2, 0);
    let joiner = SpawnedManager::manager(&cluster, "joiner");
    let join_token = cluster.ok("cluster join-token create -q --role manager");
    std::fs::write(cluster.directory().join("token"), join_token).expect("write the token file");
    let (own, manager) = (
        format!("{}.202:7443", cluster.network()),
        cluster.address("manager-1"),
    );

    // No election can end until the second manager is back.
    cluster.ok("dev kill manager-2");
    eventually("manager-1 has no quorum", || {
        let status = cluster.status("manager-1");
        (status["state"] != "ready")
            .then_some(())
            .ok_or(status.to_string())
    });
    let progress_path = cluster.directory().join("progress");
    let progress = || std::fs::read_to_string(&progress_path).expect("read the progress file");
    let mut join = cluster.command(&format!(
        "join --socket {} --token-file token --listen {own} --advertise {own} {manager}:7443",
        joiner.socket().display()
    ));
    join.stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&progress_path).expect("create the progress file"));
    let mut join = join.spawn().expect("the join starts");
    eventually("the join waits", || {
        let output = progress();
        output.contains("to elect a leader").then_some(()).ok_or(output)
    });

    cluster.ok("dev start manager-2");
    assert!(join.wait().expect("the join ends").success(), "{}", progress());
    assert_eq!(cluster.list("node ls").len(), 3);
}

#[test]
fn joining_node_withholds_its_token_from_the_wrong_cluster_and_foreign_users_are_denied() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 0);
    let foreign_manager = SpawnedManager::manager(&cluster, "foreign");
    let address = format!("{}.201:7443", cluster.network());
    let socket = foreign_manager.socket();
    cluster.ok(&format!(
        "init --context other --socket {} --listen {address} --advertise {address} --name foreign",
        socket.display()
    ));
    cluster.ok("context use dev");

    let joiner = SpawnedManager::manager(&cluster, "joiner");
    let ours = JoinTokens {
        cluster: &cluster,
        joiner: &joiner,
    };
    let login_token = cluster.ok("user create eve --role viewer");
    cluster
        .run(&format!("login --export --manager {address} {login_token}"))
        .assert_error(8, "BH-E0085");
    ours.as_manager_at(&ours.create("--role manager"), &address)
        .assert_error(8, "BH-E0085");
    assert!(
        !foreign_manager.log().contains("enroll"),
        "{}",
        foreign_manager.log()
    );
    assert!(joiner.log().contains("root"), "{}", joiner.log());
    // The same token is valid in the cluster that created it.
    cluster.ok(&format!("login --export {login_token}"));

    // The other cluster's administrator gets no information from ours.
    let managers = cluster
        .directory()
        .join("config/bulkhead/contexts/other/managers");
    std::fs::write(&managers, format!("{}:7443\n", cluster.address("manager-1"))).expect("write the context");
    let rejected = cluster.run("--context other node ls");
    assert!([8, 9].contains(&rejected.code), "{}", rejected.describe());
    assert!(!rejected.out.contains("manager-1"), "{}", rejected.describe());

    // A manager can join as soon as it has left, and its leave does not wait for a timeout.
    let join_token = ours.create("--role manager");
    let socket = socket.display();
    let join = format!("join --socket {socket} --token-file - --name returned --listen {address}");
    cluster.ok(&format!("cluster leave --force -y --socket {socket}"));
    cluster.run_with_input(&join, join_token.as_bytes()).success();
    assert_eq!(cluster.list("node ls").len(), 2);
    let log = foreign_manager.log();
    assert!(!log.contains("did not stop in time"), "{log}");
}

#[test]
fn pending_join_approval_survives_restarts() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 0);
    let joiner = SpawnedManager::manager(&cluster, "joiner");
    let ours = JoinTokens {
        cluster: &cluster,
        joiner: &joiner,
    };
    let join_token = ours.create("--role manager --approve --for-node second --uses 1");
    std::thread::scope(|scope| {
        let joining = scope.spawn(|| ours.as_manager(&join_token));
        let waiting = until_waiting(&cluster, "second");
        let key = text(&waiting, "key_id");
        // Both sides show the same key ID.
        cluster.run("node ls").assert_contains(&key);
        eventually("the joining manager reports that it awaits approval", || {
            let status = cluster.run(&format!("health --socket {}", joiner.socket().display()));
            let reported = status.err.contains("node approve second") && status.err.contains(&key);
            reported.then_some(()).ok_or(status.describe())
        });
        cluster
            .run("node reject missing-name")
            .assert_error(3, "BH-E0060");
        cluster.ok("node reject second");
        let rejected = joining.join().expect("a thread");
        rejected
            .assert_error(8, "BH-E0095")
            .assert_contains("waiting for 'bulkhead node approve second'");
    });
    assert_eq!(cluster.list("node ls").len(), 1, "no node joined");

    let join_token = ours.create("--role manager --approve");
    std::thread::scope(|scope| {
        let joining = scope.spawn(|| ours.as_manager(&join_token));
        let waiting = cluster.list("node ls --filter state=waiting");
        assert!(waiting.len() < 2, "{waiting:?}");
        let name = text(&until_waiting(&cluster, ""), "name");
        // Both sides persist the pending join.
        cluster.ok("dev kill manager-1 --agent-only");
        let before = until_waiting(&cluster, &name);
        joiner.restart(&cluster);
        joining.join().expect("a thread");
        assert_eq!(
            text(&until_waiting(&cluster, &name), "key_id"),
            text(&before, "key_id")
        );
        cluster.ok(&format!("node approve {name}"));
        eventually("the new manager is ready", || {
            let nodes = cluster.list(&format!("node ls --filter name={name} --filter state=ready"));
            (nodes.len() == 1).then_some(()).ok_or_else(|| joiner.log())
        });
        assert!(
            !cluster.directory().join("joiner/joining").exists(),
            "the pending join state is removed"
        );
    });
}

#[test]
fn join_token_argument_is_accepted_and_erased_from_the_process_command_line() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 0);
    let address = format!("{}:7443", cluster.address("manager-1"));

    // A join that awaits approval runs long enough to inspect its command line.
    let joiner = SpawnedManager::manager(&cluster, "joiner");
    let join_token = text(
        &cluster.json("cluster join-token create --role manager --approve"),
        "token",
    );
    let own = format!("{}.202:7443", cluster.network());
    let line = format!(
        "cluster join --socket {} --token {join_token} --listen {own} --advertise {own} {address}",
        joiner.socket().display()
    );
    let mut child = cluster
        .command(&line)
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("it starts");
    until_waiting(&cluster, "");
    let cmdline = std::fs::read(format!("/proc/{}/cmdline", child.id())).expect("it runs");
    let cmdline = String::from_utf8_lossy(&cmdline).replace('\0', " ");
    child.kill().expect("it runs");
    let printed = child.wait_with_output().expect("a child").stderr;
    let printed = String::from_utf8_lossy(&printed);
    assert!(
        printed.contains("warning: a join token on the command line"),
        "{printed}"
    );
    assert!(!printed.contains(secret(&join_token)), "{printed}");
    assert!(
        cmdline.contains("--token-file -") && !cmdline.contains(secret(&join_token)),
        "{cmdline}"
    );
}

#[test]
fn all_join_tokens_can_be_revoked_and_wrong_guesses_do_not_lock_out_a_valid_token() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 0);
    let joiner = SpawnedManager::manager(&cluster, "joiner");
    let ours = JoinTokens {
        cluster: &cluster,
        joiner: &joiner,
    };
    let join_tokens = [(); 3].map(|()| ours.create("--role manager"));
    cluster
        .run("cluster join-token revoke --all")
        .assert_error(2, "BH-E0130");
    assert_eq!(
        cluster.ok("cluster join-token revoke --all -y").lines().count(),
        3
    );
    assert!(cluster.list("cluster join-token ls").is_empty());
    for join_token in &join_tokens {
        ours.as_manager(join_token).assert_error(8, "BH-E0081");
    }
    // An address may be shared, so invalid tokens from it must not block a valid one.
    for _ in 0..20 {
        ours.as_manager(&with_other_secret(&join_tokens[0]))
            .assert_error(8, "BH-E0081");
    }
    ours.as_manager(&ours.create("--role manager")).success();
}

/// Waits until exactly one node is waiting for join approval, and returns that node. If `name` is not empty,
/// the node must have that name.
fn until_waiting(cluster: &TestCluster, name: &str) -> Value {
    eventually("a node awaits approval", || {
        let waiting = cluster.list("node ls --filter state=waiting");
        match waiting.as_slice() {
            [one] if name.is_empty() || text(one, "name") == name => Ok(one.clone()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// A fixture that creates join tokens and uses them with a joining manager.
struct JoinTokens<'a> {
    cluster: &'a TestCluster,
    joiner: &'a SpawnedManager,
}

impl JoinTokens<'_> {
    fn create(&self, flags: &str) -> String {
        text(&self.created(flags), "token")
    }

    /// Creates a join token, and returns it with its ID and expiry.
    fn created(&self, flags: &str) -> Value {
        let created = self.cluster.json(&format!("cluster join-token create {flags}"));
        let join_token = text(&created, "token");
        let kept = format!(
            "{}{join_token}\n",
            std::fs::read_to_string(self.all()).unwrap_or_default()
        );
        std::fs::write(self.all(), kept).expect("write the token list");
        created
    }

    fn all(&self) -> PathBuf {
        self.cluster.directory().join("tokens")
    }

    /// Returns the secret part of every token created so far.
    fn secrets(&self) -> Vec<String> {
        let all = std::fs::read_to_string(self.all()).expect("tokens");
        all.lines()
            .map(|join_token| secret(join_token).to_owned())
            .collect()
    }

    fn as_manager(&self, join_token: &str) -> CommandOutput {
        self.as_manager_at(join_token, &format!("{}:7443", self.cluster.address("manager-1")))
    }

    fn as_manager_at(&self, join_token: &str, address: &str) -> CommandOutput {
        let own = format!("{}.202:7443", self.cluster.network());
        let (socket, file) = (self.joiner.socket(), self.file(join_token));
        let line = format!(
            "join --socket {} --token-file {} --listen {own} --advertise {own} {address}",
            socket.display(),
            file.display()
        );
        assert_token_not_echoed(self.cluster.run(&line), join_token)
    }

    fn file(&self, join_token: &str) -> PathBuf {
        let path: &Path = self.cluster.directory();
        let path = path.join("token");
        std::fs::write(&path, join_token).expect("write the token file");
        path
    }
}

fn expired_token_is_rejected(join_tokens: &JoinTokens) {
    let expired = join_tokens.created("--role manager --ttl 1s");
    let expires_at = text(&expired, "expires_at");
    eventually("the token expires", || {
        let now = CommandOutput::run(
            std::process::Command::new("date").args(["-u", "+%FT%T.%3NZ"]),
            b"",
        )
        .success();
        (now > expires_at)
            .then_some(())
            .ok_or(format!("it is {now}, and the token expires at {expires_at}"))
    });
    join_tokens
        .as_manager(&text(&expired, "token"))
        .assert_error(8, "BH-E0082");
}

/// Asserts that the output does not echo a join token, even a nearly valid one.
fn assert_token_not_echoed(output: CommandOutput, join_token: &str) -> CommandOutput {
    let printed = format!("{}{}", output.out, output.err);
    assert!(!printed.contains(secret(join_token)), "{}", output.describe());
    output
}

fn secret(join_token: &str) -> &str {
    join_token.rsplit('-').next().expect("a last part")
}

/// Returns a copy of the join token with a different, well-formed secret.
fn with_other_secret(join_token: &str) -> String {
    let (start, secret) = join_token.rsplit_once('-').expect("a last part");
    let first = if secret.starts_with('a') { "b" } else { "a" };
    format!("{start}-{first}{}", &secret[1..])
}

/// Returns a copy of the join token with the digest of a different root CA.
fn with_other_digest(join_token: &str) -> String {
    let mut parts: Vec<String> = join_token.split('-').map(str::to_owned).collect();
    let first = if parts[2].starts_with('a') { "b" } else { "a" };
    parts[2] = format!("{first}{}", &parts[2][1..]);
    parts.join("-")
}
