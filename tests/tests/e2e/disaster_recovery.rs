//! Disaster recovery: the cluster is restored from a backup, or recovered from one surviving manager.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use bulkhead_identity::backup::{BackupDecryptor, BackupEncryptor};
use bulkhead_identity::keys::recovery_key::RecoveryKey;
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_tests::{TestCluster, eventually, has_root, text};

#[test]
fn cluster_is_restored_from_backup_on_empty_manager() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 2);
    cluster.pack("web:1");
    cluster.secret("password", b"correct horse");
    cluster.ok("service create -d --name web --replicas 2 --secret password --publish 8080:80 web:1");
    assert_serves(&cluster);
    backup_requires_recovery_key(&cluster);
    cluster.ok("backup create -o before.backup");
    cluster.secret("later", b"not in the backup");
    backup_is_inspected_offline(&cluster);

    for manager in ["manager-1", "manager-2", "manager-3"] {
        cluster.ok(&format!("dev kill {manager}"));
        empty_dir(&cluster.data(manager));
    }
    let (tasks, seen) = (cluster.processes(), cluster.log("worker-1").len());
    cluster.ok("dev start manager-1");
    invalid_restore_changes_nothing(&cluster);
    let restored = cluster.run(&restore(&cluster, "before.backup", "recovery.key"));
    assert_eq!(restored.code, 0, "{}", restored.describe());
    let restored =
        restored.assert_contains("permanently removed: the managers manager-1, manager-2, manager-3");
    restored.assert_contains("expected to reconnect: worker-1, worker-2");

    // The workers rejoin automatically, and their tasks never stopped.
    eventually("the workers are ready", || {
        let ready = cluster.ok("node ls -q --filter role=worker --filter state=ready");
        (ready.lines().count() == 2)
            .then_some(())
            .ok_or_else(|| cluster.ok("node ls"))
    });
    assert_serves(&cluster);
    assert!(
        tasks.is_subset(&cluster.processes()),
        "no task was restarted: {}",
        &cluster.log("worker-1")[seen..]
    );
    let secrets = cluster.ok("secret ls");
    assert!(
        secrets.contains("password") && !secrets.contains("later"),
        "{secrets}"
    );
    let status = cluster.json("cluster status");
    assert_eq!(
        (status["epoch"].as_u64(), status["failure_tolerance"].as_u64()),
        (Some(2), Some(0))
    );
    assert_eq!(
        cluster.list("cluster join-token ls").len(),
        0,
        "join tokens are revoked"
    );

    // A newly started task also gets the secret.
    let (_, victim) = cluster.pids("web").pop_first().expect("a task");
    kill(victim);
    eventually("the task is restarted", || {
        let pids = cluster.pids("web");
        let again = pids.len() == 2 && !pids.values().any(|pid| *pid == victim);
        again.then_some(()).ok_or(format!("{pids:?}"))
    });
    assert_serves(&cluster);
    root_rotates_after_restore(&cluster);
    another_manager_joins(&cluster);
    // The authentication key has survived the restore and the rotation of the key ring.
    cluster.ok("backup create -o after.backup");
    let verified = cluster.json("backup verify after.backup --recovery-key recovery.key");
    assert_eq!(verified["authenticated"], true);
}

#[test]
fn backup_file_restores_the_cluster_and_its_volume_on_new_hosts() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    cluster.pack("web:1");
    cluster.ok("service create -d --name db --restart-condition none --volume data:/data --entrypoint /bin/bulkhead-probe web:1 keep /data precious");
    let until_logged = |service: &str| {
        eventually("the task finds the data", || {
            let log = cluster.run(&format!("service logs {service}")).out;
            log.contains("precious").then_some(()).ok_or(log)
        });
    };
    until_logged("db");
    let stack = "services: {web: {image: 'web:1', restart: always, volumes: ['./site.yml:/site.yml:ro']}}";
    fs::write(cluster.directory().join("site.yml"), stack).expect("write the stack file");
    cluster.ok("stack deploy -c site.yml site");
    fs::write(cluster.directory().join("site.yml"), format!("{stack}\n")).expect("edit the stack file");
    cluster.ok("stack deploy -d -c site.yml site");
    let socket = format!("--socket {}", cluster.socket("manager-1").display());
    cluster.ok(&format!("{socket} backup key create -o recovery.key"));

    let newest = "cluster.backup";
    crate::backups::write_backup_with_volume(&cluster, newest, "data");
    let verified = cluster.json("backup verify cluster.backup --recovery-key recovery.key");
    assert_eq!(verified["volumes"], serde_json::json!(["data"]));

    cluster.ok("dev kill worker-1");
    cluster.ok("dev kill manager-1");
    for node in ["manager-1", "worker-1"] {
        empty_dir(&cluster.data(node));
        cluster.ok(&format!("dev start {node}"));
    }
    cluster.ok(&format!(
        "{} --forget worker-1",
        restore(&cluster, newest, "recovery.key")
    ));
    let join = format!(
        "--socket {} join --token-file - --name new-worker {}:7443",
        cluster.socket("worker-1").display(),
        cluster.address("manager-1"),
    );
    // The root CA rotation that follows a restore invalidates earlier join tokens.
    eventually("the new worker joins", || {
        let token = cluster.ok("cluster join-token create --role worker --quiet");
        let joined = cluster.run_with_input(&join, token.as_bytes());
        (joined.code == 0).then_some(()).ok_or_else(|| joined.describe())
    });
    eventually("the new worker is ready", || {
        let ready = cluster.ok("node ls --filter state=ready");
        ready.contains("new-worker").then_some(()).ok_or(ready)
    });
    cluster.ok(&format!(
        "backup restore {newest} --all-volumes --recovery-key recovery.key --node new-worker --yes"
    ));
    cluster.pack("web:2");
    cluster.ok("service create -d --name reader --restart-condition none --volume data:/data --entrypoint /bin/bulkhead-probe web:2 keep /data");
    until_logged("reader");
    assert!(cluster.ok("service ls").contains("db"));
    // The backup lists the image with the uploaded files, but does not contain it.
    cluster.pack("web:1");
    cluster.ok("stack deploy -c site.yml site");
    let missing = bulkhead_proto::Code::NotFound;
    cluster
        .run("stack rollback -y site 1")
        .assert_error(missing.exit() as i32, missing.as_str())
        .assert_contains("the uploaded files");
}

#[test]
fn volumes_that_are_newer_than_the_backup_are_recovered_or_removed() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    let run_until_it_reads = |service: &str, flags: &str, word: &str| {
        cluster.ok(&format!(
            "service create -d --name {service} --restart-condition none --volume data:/data {flags} \
             --entrypoint /bin/bulkhead-probe web:1 keep /data {word}"
        ));
        eventually("the task finds the data", || {
            let log = cluster.run(&format!("service logs {service}")).out;
            log.contains("precious").then_some(()).ok_or(log)
        });
    };
    // Returns the command that `status` suggests for each unknown volume.
    let until_unknown = |count: usize| {
        eventually(&format!("{count} volumes are unknown"), || {
            let output = cluster.run("status --format json");
            let status: serde_json::Value =
                serde_json::from_str(&output.out).map_err(|_| output.describe())?;
            let conditions = status["conditions"].as_array().into_iter().flatten();
            let unknown = conditions.filter(|found| found["code"] == "VolumeUnknown");
            let commands = Vec::from_iter(unknown.map(|found| text(found, "command")));
            (commands.len() == count)
                .then_some(commands)
                .ok_or_else(|| output.describe())
        })
    };
    let socket = format!("--socket {}", cluster.socket("manager-1").display());
    cluster.ok(&format!("{socket} backup key create -o recovery.key"));
    cluster.ok("backup create -o before.backup");
    cluster.pack("web:1");
    run_until_it_reads("db", "--volume scratch:/scratch", "precious");

    cluster.ok("dev kill manager-1");
    empty_dir(&cluster.data("manager-1"));
    cluster.ok("dev start manager-1");
    cluster.ok(&restore(&cluster, "before.backup", "recovery.key"));
    let commands = until_unknown(2);
    let command_for = |name: &str| {
        let prefix = format!("bulkhead volume create {name} --node worker-1 --recover ");
        let found = commands.iter().find(|command| command.starts_with(&prefix));
        found
            .expect("a command that recovers it")
            .trim_start_matches("bulkhead ")
    };
    let hiding = cluster.run("volume create data");
    assert_ne!(hiding.code, 0, "{}", hiding.describe());
    hiding.assert_contains("worker-1 has data of volume data");

    cluster.ok(command_for("data"));
    let (_, scratch_id) = command_for("scratch").rsplit_once(' ').expect("an ID");
    cluster.ok(&format!("volume rm --node worker-1 {scratch_id}"));
    eventually("the worker deletes only the removed volume", || {
        let directory = cluster.data("worker-1").join("launcher/volumes");
        let stored = fs::read_dir(directory).expect("list the volumes").count();
        let listed = cluster.list("volume ls");
        (stored == 1 && listed.len() == 1)
            .then_some(())
            .ok_or(format!("{stored} {listed:?}"))
    });
    until_unknown(0);
    cluster.pack("web:1");
    run_until_it_reads("reader", "", "");
}

/// A worker whose data directory was erased joins as a new node. It gets none of the old node's assignments,
/// and the old node's tasks move to other nodes.
#[test]
fn wiped_worker_rejoins_as_new_node() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 2);
    cluster.pack("web:1");
    cluster.secret("password", b"correct horse");
    cluster.ok("service create -d --name web --replicas 2 --secret password web:1");
    cluster.until_running("web", 2);
    let node = |name: &str| {
        let nodes = cluster.list("node ls");
        let found = nodes.into_iter().find(|node| node["name"] == name);
        found.unwrap_or_else(|| panic!("no node {name}"))
    };
    let before = text(&node("worker-1"), "id");
    cluster.ok("dev kill worker-1");
    empty_dir(&cluster.data("worker-1"));
    cluster.ok("dev start worker-1");
    let join_token = cluster.ok("cluster join-token create --role worker --quiet");
    fs::write(cluster.directory().join("token"), join_token).expect("written");
    cluster.ok(&format!(
        "--socket {} join --token-file token --name worker-1 {}:7443",
        cluster.socket("worker-1").display(),
        cluster.address("manager-1"),
    ));
    // The old node keeps the name until it is removed.
    let after = text(&node("worker-1-2"), "id");
    assert_ne!(after, before);
    eventually("the old node is down, and both tasks run elsewhere", || {
        let tasks = cluster.running("web");
        let away = tasks.iter().all(|task| task["node"] != "worker-1");
        let down = node("worker-1")["state"] == "down";
        let done = away && down && tasks.len() == 2;
        done.then_some(())
            .ok_or(format!("{tasks:?} {}", cluster.ok("node ls")))
    });
    cluster.ok("service scale -d web=4");
    eventually("the new node runs tasks, with their secret", || {
        let tasks = cluster.running("web");
        let here = tasks.iter().any(|task| task["node"] == "worker-1-2");
        (here && tasks.len() == 4)
            .then_some(())
            .ok_or(format!("{tasks:?}"))
    });
    cluster.ok("node rm --yes worker-1");
    assert!(!cluster.ok("node ls -q").contains(&before));
}

fn assert_serves(cluster: &TestCluster) {
    for worker in ["worker-1", "worker-2"] {
        eventually(&format!("{worker} responds with the secret"), || {
            let value = cluster.get(worker, 8080, "/secret/password")?;
            (value == "correct horse").then_some(()).ok_or(value)
        });
    }
}

fn backup_requires_recovery_key(cluster: &TestCluster) {
    cluster.run("backup key show").assert_error(1, "BH-E0113");
    let rejected = cluster
        .run("backup create -o none.backup")
        .assert_error(1, "BH-E0113");
    rejected.assert_contains("backup key create");
    assert!(!cluster.directory().join("none.backup").exists());
    // Setting the key gives access to every secret, so it is allowed only on a manager's local socket, not
    // for users.
    cluster
        .run("backup key create -o mine.key")
        .assert_error(8, "BH-E0045");
    assert!(!cluster.directory().join("mine.key").exists());
    let socket = format!("--socket {}", cluster.socket("manager-1").display());
    let fingerprint = cluster.ok(&format!("{socket} backup key create -o recovery.key"));
    assert!(cluster.ok("backup key show").starts_with(&fingerprint));
    let mode = fs::metadata(cluster.directory().join("recovery.key"))
        .expect("written")
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    // Neither the file nor the cluster's key can be replaced by accident.
    cluster
        .run(&format!("{socket} backup key create -o recovery.key"))
        .assert_error(1, "BH-E0011");
    cluster
        .run(&format!("{socket} backup key create -o another.key"))
        .assert_error(10, "BH-E0063");
    assert!(!cluster.directory().join("another.key").exists());
}

fn backup_is_inspected_offline(cluster: &TestCluster) {
    cluster
        .run("backup create -o before.backup")
        .assert_error(1, "BH-E0011");
    let inspected = cluster.json("backup inspect before.backup");
    assert_eq!(
        (inspected["epoch"].as_u64(), inspected["images"].as_bool()),
        (Some(1), Some(false))
    );
    assert_eq!(
        (inspected["verified"].as_bool(), &inspected["objects"]),
        (Some(false), &serde_json::Value::Null)
    );
    let verified = cluster.json("backup verify before.backup --recovery-key recovery.key");
    let objects = &verified["objects"];
    assert_eq!(
        (objects["secrets"].as_u64(), objects["workers"].as_u64()),
        (Some(1), Some(2))
    );
    let bytes = fs::read(cluster.directory().join("before.backup")).expect("written");
    for canary in [b"correct horse".as_slice(), b"password", b"worker-1"] {
        assert!(!bytes.windows(canary.len()).any(|window| window == canary));
    }
    let write = |name: &str, bytes: &[u8]| fs::write(cluster.directory().join(name), bytes).expect("written");
    write("cut.backup", &bytes[..bytes.len() - 1]);
    let verify = |name: &str| cluster.run(&format!("backup verify {name} --recovery-key recovery.key"));
    verify("cut.backup")
        .assert_error(1, "BH-E0111")
        .assert_contains("its last chunk is missing");
    // Flip a bit in the header, in a chunk's frame and in the last tag.
    for at in [30, bytes.len() / 2, bytes.len() - 1] {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        write("flipped.backup", &flipped);
        verify("flipped.backup").assert_error(1, "BH-E0111");
    }
    verify("recovery.key").assert_error(1, "BH-E0110");
    cluster
        .run("backup verify before.backup --recovery-key before.backup")
        .assert_error(2, "BH-E0002");
    cluster.ok(&format!(
        "--socket {} backup key create --replace -o other.key",
        cluster.socket("manager-1").display()
    ));
    cluster
        .run("backup verify before.backup --recovery-key other.key")
        .assert_error(8, "BH-E0112");
}

pub(crate) fn restore(cluster: &TestCluster, backup: &str, key: &str) -> String {
    format!(
        "--context restored --socket {} backup restore {backup} --recovery-key {key} --listen {}:7443 --name manager-1",
        cluster.socket("manager-1").display(),
        cluster.address("manager-1"),
    )
}

/// Writes `forged.backup`: a valid cluster state, which is encrypted with only the public recovery key. The private key
/// is used only to obtain that state.
fn forge_backup(cluster: &TestCluster) {
    let path = |name: &str| cluster.directory().join(name);
    let key = fs::read_to_string(path("recovery.key")).expect("the key file");
    let key = RecoveryKey::parse(&key).expect("a recovery key");
    let mut decryptor = BackupDecryptor::new(&key);
    let chunks = decryptor.push(&fs::read(path("before.backup")).expect("the backup"));
    let chunks = chunks.expect("an authentic backup");
    let header = decryptor.header().expect("a header");
    let (mut encryptor, mut forged) =
        BackupEncryptor::begin(header, None, &SystemEntropy).expect("a public key");
    for (number, chunk) in chunks.iter().enumerate() {
        forged.extend(encryptor.chunk(chunk, number + 1 == chunks.len()));
    }
    fs::write(path("forged.backup"), forged).expect("written");
}

fn invalid_restore_changes_nothing(cluster: &TestCluster) {
    forge_backup(cluster);
    cluster
        .run(&restore(cluster, "forged.backup", "recovery.key"))
        .assert_error(1, "BH-E0111")
        .assert_contains("authentic");
    cluster
        .run(&restore(cluster, "cut.backup", "recovery.key"))
        .assert_error(1, "BH-E0111");
    cluster
        .run(&restore(cluster, "flipped.backup", "recovery.key"))
        .assert_error(1, "BH-E0111");
    cluster
        .run(&restore(cluster, "before.backup", "other.key"))
        .assert_error(8, "BH-E0112");
    cluster
        .run(&format!(
            "{} --forget missing-name",
            restore(cluster, "before.backup", "recovery.key")
        ))
        .assert_error(3, "BH-E0065")
        .assert_contains("missing-name");
    assert!(!cluster.data("manager-1").join("keys").exists());
    let contexts = cluster.ok("context ls");
    assert!(!contexts.contains("restored"), "{contexts}");
}

fn root_rotates_after_restore(cluster: &TestCluster) {
    let before = text(&cluster.json("backup inspect before.backup"), "cluster_id");
    eventually("the post-restore rotation completes", || {
        let status = cluster.json("ca status");
        let over = status["phase"].is_null() && !status["previous_root_expires_at"].is_null();
        over.then_some(()).ok_or(status.to_string())
    });
    assert_eq!(text(&cluster.json("cluster status"), "cluster_id"), before);
    for node in ["manager-1", "worker-1", "worker-2"] {
        cluster.until(node, "ready");
    }
}

fn another_manager_joins(cluster: &TestCluster) {
    cluster.ok("dev start manager-2");
    let join_token = cluster.ok("cluster join-token create --role manager --quiet");
    fs::write(cluster.directory().join("token"), join_token).expect("written");
    let (first, second) = (cluster.address("manager-1"), cluster.address("manager-2"));
    cluster.ok(&format!(
        "--socket {} join --token-file token --listen {second}:7443 --name manager-2 {first}:7443",
        cluster.socket("manager-2").display(),
    ));
    cluster.until("manager-2", "ready");
}

/// Empties a directory. The directory itself stays, because it is owned by the daemon's user.
pub(crate) fn empty_dir(directory: &Path) {
    for entry in fs::read_dir(directory)
        .expect("list the data directory")
        .flatten()
    {
        let path = entry.path();
        if path.is_dir() {
            fs::remove_dir_all(&path)
        } else {
            fs::remove_file(&path)
        }
        .unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    }
}

fn kill(pid: u64) {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(pid).expect("a process id"));
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).expect("it runs");
}

#[test]
fn cluster_recovers_from_one_surviving_manager() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 1);
    cluster.pack("web:1");
    cluster.secret("password", b"correct horse");
    cluster.ok("service create -d --name web --secret password --publish 8080:80 web:1");
    let pids = eventually("the task runs", || {
        let pids = cluster.pids("web");
        (pids.len() == 1).then_some(pids).ok_or(String::new())
    });
    let recover = format!(
        "--socket {} cluster recover",
        cluster.socket("manager-1").display()
    );
    cluster.run(&format!("{recover} -y")).assert_error(1, "BH-E0068");
    cluster.secret("newest", b"acknowledged");
    cluster.ok("dev kill manager-2");
    cluster.ok("dev kill manager-3");
    eventually("the quorum is lost for a while", || {
        let preview = cluster.run(&format!("{recover} --dry-run"));
        match preview.code {
            0 => Ok(preview.assert_contains("permanently removed: the managers manager-2, manager-3")),
            _ => Err(preview.describe()),
        }
    });
    // The worker backs off: after five rounds over all three managers, it waits for seconds.
    eventually("the worker has backed off", || {
        let log = cluster.log("worker-1");
        let has_backed_off = log.contains("no manager accepts a session");
        has_backed_off.then_some(()).ok_or(log)
    });
    cluster.run(&recover).assert_error(2, "BH-E0130");
    assert_eq!(
        cluster.status("manager-1")["state"],
        "not ready",
        "nothing was done yet"
    );
    let recovered = cluster.run(&format!("{recover} -y"));
    assert_eq!(recovered.code, 0, "{}", recovered.describe());
    recovered.assert_contains("at epoch 2");

    // Users, workers, tasks and all acknowledged writes are unchanged.
    cluster.until("worker-1", "ready");
    let secrets = cluster.ok("secret ls");
    assert!(secrets.contains("newest"), "{secrets}");
    cluster.secret("after", b"value");
    assert_eq!(cluster.pids("web"), pids);
    assert_eq!(
        cluster.get("worker-1", 8080, "/secret/password").as_deref(),
        Ok("correct horse")
    );
    let data = cluster.data("manager-1");
    assert!(!data.join("raft").exists() && data.join("raft-2").is_dir());

    // A manager that restarts with its old state is denied. With an empty data directory, it can join again.
    cluster.ok("dev start manager-2");
    cluster.until_logged("manager-1", "denied");
    assert_eq!(cluster.status("manager-2")["state"], "not ready");
    let members = cluster.json("cluster status")["members"].as_array().map(Vec::len);
    assert_eq!(members, Some(1));
    cluster.ok("dev kill manager-2");
    empty_dir(&cluster.data("manager-2"));
    another_manager_joins(&cluster);
    // The recovered state survives a crash.
    cluster.ok("dev kill manager-1");
    cluster.ok("dev start manager-1");
    cluster.until("manager-1", "ready");
    assert!(cluster.ok("secret ls").contains("after"));
}
