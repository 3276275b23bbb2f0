//! Scheduled backups, with the host's restic and a real REST server in a network namespace.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use bulkhead_identity::backup::{BackupDecryptor, BackupEncryptor};
use bulkhead_identity::keys::recovery_key::RecoveryKey;
use bulkhead_platform::environment::SystemEntropy;
use bulkhead_proto::limits;
use bulkhead_proto::wire::Volume;
use bulkhead_tests::{
    CommandOutput, DEFAULT_TIMEOUT, TestCluster, eventually, has_root, has_tool, text, within,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use prost::Message as _;

use crate::disaster_recovery::empty_dir;
use crate::mesh::ExternalHost;
use crate::signed_services::sign;

const CREDENTIALS: &str = "RESTIC_PASSWORD=sesame\nRESTIC_REST_USERNAME=shop\nRESTIC_REST_PASSWORD=barley\n";

/// A server whose repositories are in the directory `repositories` of a test.
struct RestServer {
    process: Child,
    address: String,
    _host: ExternalHost,
}

impl RestServer {
    fn start(cluster: &TestCluster) -> Self {
        let host = ExternalHost::create(cluster);
        let address = format!("{}:8000", host.address);
        let process = Command::new("ip")
            .args([
                "netns",
                "exec",
                host.name.as_str(),
                "rclone",
                "serve",
                "restic",
                "--quiet",
            ])
            .args([
                "--cache-objects=false",
                "--user=shop",
                "--pass=barley",
                "--addr",
                address.as_str(),
            ])
            .arg(cluster.directory().join("repositories"))
            .spawn();
        let server = Self {
            process: process.expect("rclone starts"),
            address,
            _host: host,
        };
        eventually("the server listens", || {
            TcpStream::connect(&server.address).map_err(|error| error.to_string())
        });
        server
    }

    /// Returns the settings of a volume that is backed up to this server.
    fn backup_key(&self, schedule: &str) -> String {
        let address = &self.address;
        format!(
            "x-backup: {{repository: 'rest:http://{address}/db', secret: backup, schedule: '{schedule}', keep: 1d}}"
        )
    }
}

impl Drop for RestServer {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("rclone: {error}");
        }
    }
}

fn has_requirements() -> bool {
    has_root() && has_tool("restic") && has_tool("rclone")
}

/// Returns a schedule that is not due while a test runs.
fn distant_schedule() -> String {
    let hour = bulkhead_client::text::now_ms() / 3_600_000;
    format!("0 {} * * *", (hour + 12) % 24)
}

/// Writes a stack whose service appends `word` to a file in its volume, which has the settings `volume`.
fn write_stack(cluster: &TestCluster, volume: &str, word: &str, credentials: &str) {
    let stack = format!(
        "services: {{db: {{image: 'web:1', entrypoint: [/bin/bulkhead-probe], command: [keep, /data, {word}], volumes: ['data:/data']}}}}\n\
         volumes: {{data: {{{volume}}}}}\nsecrets: {{backup: {{file: backup.env}}}}"
    );
    fs::write(cluster.directory().join("compose.yml"), stack).expect("write the stack file");
    fs::write(cluster.directory().join("backup.env"), credentials).expect("write the credentials");
}

/// Deploys the stack of [`write_stack`], and returns the line in which its task shows the file.
fn append(cluster: &TestCluster, volume: &str, word: &str) -> String {
    write_stack(cluster, volume, word, CREDENTIALS);
    sign(cluster, "stack deploy -y shop");
    let line = eventually("the task shows the file", || {
        let log = cluster.run("service logs shop_db").out;
        let line = log.lines().find(|line| line.contains(word)).map(str::to_owned);
        line.ok_or(log)
    });
    cluster.ok("service scale shop_db=0");
    line
}

/// Backs the volume up, changes it, and restores it. Returns the ID of the snapshot.
fn back_up_and_restore(cluster: &TestCluster, volume: &str) -> String {
    append(cluster, volume, "apple");
    let snapshot = cluster.ok("backup create --volume shop_data --wait-timeout 5m");
    assert!(append(cluster, volume, "banana").contains("apple banana"));
    assert_eq!(
        cluster.ok("backup verify --volume shop_data --wait-timeout 5m"),
        snapshot
    );
    sign(cluster, "backup restore -y --volume shop_data --wait-timeout 5m");
    let restored = append(cluster, volume, "cherry");
    assert!(restored.contains("apple cherry"), "{restored}");
    snapshot
}

/// Runs stock restic on the files of the repository.
fn restic(cluster: &TestCluster, line: &str) -> String {
    let mut command = Command::new("restic");
    command
        .current_dir(cluster.directory())
        .env("RESTIC_PASSWORD", "sesame");
    command
        .args(["--no-cache", "--repo", "repositories/db"])
        .args(line.split(' '));
    CommandOutput::run(&mut command, b"").success()
}

/// Leaves the exclusive lock of a prune that has crashed `minutes` ago. Returns the path of its file.
fn leave_lock(cluster: &TestCluster, minutes: u32) -> PathBuf {
    let locks = cluster.directory().join("repositories/db/locks");
    let mut command = Command::new("bash");
    command.args(["-c", include_str!("restic-lock.sh"), "restic-lock"]);
    command.arg(minutes.to_string()).current_dir(&locks);
    let key = restic(cluster, "--no-lock cat masterkey");
    locks.join(CommandOutput::run(&mut command, key.as_bytes()).success().trim())
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn lock_of_a_crashed_job_blocks_only_writers_and_only_until_it_expires() {
    if !has_requirements() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let server = RestServer::start(&cluster);
    cluster.pack("web:1");
    append(&cluster, &server.backup_key(&distant_schedule()), "apple");
    let run = |action| cluster.run(&format!("backup {action} --volume shop_data --wait-timeout 5m"));
    run("create").success();
    for action in ["create", "prune"] {
        let expired = leave_lock(&cluster, 31);
        run(action).success();
        assert!(!expired.exists(), "{action}");
    }
    let recent = leave_lock(&cluster, 10);
    run("verify").success();
    run("create")
        .assert_error(4, "BH-E0105")
        .assert_contains("expires after 30 minutes");
    assert!(recent.exists());
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn backup_and_prune_fail_while_the_repository_lacks_their_data() {
    if !has_requirements() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let server = RestServer::start(&cluster);
    cluster.pack("web:1");
    append(&cluster, &server.backup_key(&distant_schedule()), "apple");
    let run = |action| cluster.run(&format!("backup {action} --volume shop_data --wait-timeout 5m"));
    run("create").success();
    let index = restic(&cluster, "-q list index");
    let index: serde_json::Value =
        serde_json::from_str(&restic(&cluster, &format!("-q cat index {}", index.trim()))).expect("an index");
    let packs = index["packs"].as_array().expect("a list of packs");
    for pack in packs.iter().filter(|pack| pack["blobs"][0]["type"] == "data") {
        let id = text(pack, "id");
        let path = format!("repositories/db/data/{}/{id}", &id[..2]);
        fs::remove_file(cluster.directory().join(path)).expect("the pack exists");
    }
    for action in ["create", "prune"] {
        run(action)
            .assert_error(4, "BH-E0105")
            .assert_contains("has lost data");
    }
    restic(&cluster, "rebuild-index");
    for action in ["create", "verify", "prune"] {
        run(action).success();
    }
}

#[test]
fn volume_is_backed_up_verified_and_restored_and_stock_restic_reads_it() {
    if !has_requirements() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let server = RestServer::start(&cluster);
    let volume = server.backup_key(&distant_schedule());
    cluster.pack("web:1");
    write_stack(&cluster, &volume, "apple", "RESTIC_PASSWD=sesame");
    let plan = cluster
        .run("stack plan shop")
        .assert_contains("line 1 of the backup credentials");
    assert!(
        plan.code == 2 && !plan.err.contains("sesame"),
        "{}",
        plan.describe()
    );

    let snapshot = back_up_and_restore(&cluster, &volume);
    assert!(restic(&cluster, "dump latest /data/kept").contains("apple"));
    assert_eq!(cluster.ok("backup ls -q --volume shop_data"), snapshot);
    assert!(cluster.ok("stack export shop").contains("x-backup"));

    cluster
        .run_with_input(
            "secret rotate shop_backup -",
            CREDENTIALS.replace("sesame", "wrong").as_bytes(),
        )
        .success();
    cluster
        .run("backup create --volume shop_data --wait-timeout 5m")
        .assert_error(4, "BH-E0105")
        .assert_contains("password");
    let status = cluster.list("volume inspect shop_data")[0]["backup"].clone();
    assert!(
        text(&status, "snapshot") == snapshot && !text(&status, "error").is_empty(),
        "{status}"
    );

    cluster
        .run("stack deploy --prune --no-backups shop")
        .assert_contains("no longer backs up")
        .success();
    assert_eq!(cluster.list("service ls").len(), 1);
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn volume_is_backed_up_and_restored_at_every_trust_level() {
    if !has_requirements() {
        return;
    }
    for level in ["images", "services"] {
        let cluster = TestCluster::up(1, 1);
        let server = RestServer::start(&cluster);
        cluster.pack("web:1");
        sign(&cluster, &format!("trust init -y --level {level}"));
        back_up_and_restore(
            &cluster,
            &format!("x-size: 64m, {}", server.backup_key(&distant_schedule())),
        );
    }
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn volume_of_a_rootless_worker_is_backed_up_and_restored() {
    if !has_requirements() || !has_tool("newuidmap") {
        return;
    }
    let cluster = TestCluster::up_rootless(1, 1);
    let server = RestServer::start(&cluster);
    cluster.pack("web:1");
    back_up_and_restore(&cluster, &server.backup_key(&distant_schedule()));
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn backup_runs_on_its_schedule_is_pruned_and_survives_the_loss_of_its_node() {
    if !has_requirements() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 2);
    let server = RestServer::start(&cluster);
    cluster.pack("web:1");
    let volume = server.backup_key(&distant_schedule());
    append(&cluster, &volume, "apple");
    append(&cluster, &server.backup_key("* * * * *"), "banana");
    within(4 * DEFAULT_TIMEOUT, "a backup has succeeded", || {
        let job = cluster.list("backup ls").remove(0);
        job["succeeded_at"]
            .is_string()
            .then_some(())
            .ok_or(job.to_string())
    });
    append(&cluster, &volume, "cherry");
    let newest = cluster.ok("backup create --volume shop_data --wait-timeout 5m");
    cluster.ok("backup prune --volume shop_data --wait-timeout 5m");
    let kept = cluster.ok("backup ls -q --volume shop_data");
    assert!(kept.lines().count() >= 2 && kept.ends_with(&newest), "{kept}");

    let home = text(&cluster.list("volume inspect shop_data")[0], "node");
    cluster.ok(&format!("dev kill {home}"));
    eventually("the node is down", || {
        let down = cluster.ok("node ls --filter state=down");
        down.contains(&home).then_some(()).ok_or(down)
    });
    assert_ne!(
        cluster
            .run("backup create --volume shop_data --wait-timeout 5s")
            .code,
        0
    );
    assert_eq!(
        cluster.ok("backup ls -q --volume shop_data"),
        kept,
        "a failed backup adds and deletes nothing"
    );
    cluster.ok("backup restore -y --volume shop_data --wait-timeout 5m");
    assert!(append(&cluster, &volume, "damson").contains("apple banana cherry damson"));
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn backup_outlives_the_leader_and_restore_outlives_the_leader_and_its_worker() {
    if !has_requirements() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 2);
    let server = RestServer::start(&cluster);
    let server_pid = Pid::from_raw(server.process.id().try_into().expect("a process id"));
    cluster.pack("web:1");
    let volume = format!("x-size: 64m, {}", server.backup_key(&distant_schedule()));
    append(&cluster, &volume, "apple");
    let node = || text(&cluster.list("volume inspect shop_data")[0], "node");
    let home = node();
    // The paused server keeps the operation from ending before the nodes are killed.
    let interrupt = |command: &str, victims: &str| {
        kill(server_pid, Signal::SIGSTOP).expect("the server runs");
        cluster.ok(&format!("backup {command} -y --volume shop_data --detach"));
        eventually("the task runs", || {
            let tasks = cluster.list("service ps shop_data-backup");
            tasks
                .iter()
                .any(|task| task["state"] == "running")
                .then_some(())
                .ok_or(format!("{tasks:?}"))
        });
        cluster.ok(&format!("dev kill {victims}"));
        kill(server_pid, Signal::SIGCONT).expect("the server is paused");
        cluster.ok("dev start manager-1");
    };

    interrupt("create", "manager-1");
    within(4 * DEFAULT_TIMEOUT, "the backup has succeeded", || {
        let job = cluster.list("backup ls").remove(0);
        job["succeeded_at"]
            .is_string()
            .then_some(())
            .ok_or(job.to_string())
    });
    append(&cluster, &volume, "banana");
    interrupt("restore", &format!("manager-1 {home}"));
    within(4 * DEFAULT_TIMEOUT, "the other worker has the volume", || {
        (node() != home)
            .then_some(())
            .ok_or_else(|| cluster.ok("volume inspect shop_data"))
    });
    assert!(append(&cluster, &volume, "cherry").contains("apple cherry"));
    cluster.ok(&format!("dev start {home}"));
    eventually("the original and the unfinished copy are deleted", || {
        let volumes = cluster.list("volume ls");
        (volumes.len() == 1).then_some(()).ok_or(format!("{volumes:?}"))
    });
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn restore_is_canceled_while_its_server_does_not_respond() {
    if !has_requirements() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let server = RestServer::start(&cluster);
    cluster.pack("web:1");
    let volume = format!("x-size: 64m, {}", server.backup_key(&distant_schedule()));
    append(&cluster, &volume, "apple");
    kill(Pid::from_raw(server.process.id().cast_signed()), Signal::SIGSTOP).expect("the server runs");
    let await_tasks = |count: usize| {
        eventually("the restore has started or stopped", || {
            let tasks = cluster.list("service ps shop_data-backup");
            let running = tasks.iter().filter(|task| task["state"] == "running");
            (running.count() == count)
                .then_some(())
                .ok_or(format!("{tasks:?}"))
        });
    };
    cluster.ok("backup restore -y --volume shop_data --detach");
    await_tasks(1);
    cluster.ok("backup restore --volume shop_data --cancel");
    await_tasks(0);
    assert!(append(&cluster, &volume, "banana").contains("apple banana"));
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn cluster_with_signed_images_returns_from_its_repository_after_all_nodes_are_lost() {
    if !has_requirements() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let server = RestServer::start(&cluster);
    let volume = server.backup_key(&distant_schedule());
    cluster.pack("web:1");
    sign(&cluster, "trust init -y --level images");
    append(&cluster, &volume, "apple");
    let socket = format!("--socket {}", cluster.socket("manager-1").display());
    let repository = format!("--repository rest:http://{}/cluster", server.address);
    cluster.ok(&format!("{socket} backup key create -o recovery.key"));
    cluster.ok("secret create backup backup.env");
    let mut schedule = cluster.command(&format!(
        "backup schedule {repository} --secret backup --schedule"
    ));
    CommandOutput::run(schedule.arg(distant_schedule()), b"").success();
    cluster.ok("backup create --volume shop_data --wait-timeout 5m");
    cluster.ok("backup create --cluster --wait-timeout 5m");

    for node in ["worker-1", "manager-1"] {
        cluster.ok(&format!("dev kill {node}"));
        empty_dir(&cluster.data(node));
        cluster.ok(&format!("dev start {node}"));
    }
    let restore = format!(
        "{socket} backup restore -y --all-lost {repository} --credentials backup.env --recovery-key recovery.key \
         --context restored --listen {}:7443",
        cluster.address("manager-1")
    );
    let mut recovery = cluster
        .command(&restore)
        .stdout(Stdio::piped())
        .spawn()
        .expect("it starts");
    // The command prints the node's name once workers can join.
    let mut output = BufReader::new(recovery.stdout.take().expect("a pipe"));
    output.read_line(&mut String::new()).expect("a line");
    let token = cluster.ok("cluster join-token create -q --role worker --for-node worker-1");
    let join = format!(
        "--socket {} join --token-file -",
        cluster.socket("worker-1").display()
    );
    cluster.run_with_input(&join, token.as_bytes()).success();
    assert!(recovery.wait().expect("it ends").success());
    assert_eq!(
        text(&cluster.list("volume inspect shop_data")[0], "node"),
        "worker-1"
    );
    cluster
        .run(&restore)
        .assert_contains("has already been restored")
        .assert_contains("All volumes are back")
        .success();
    assert!(append(&cluster, &volume, "banana").contains("apple banana"));

    // The second snapshot stands for one of an original that still runs.
    let run = |command: &str| cluster.run(&format!("backup {command} --volume shop_data --wait-timeout 5m"));
    let own = run("create").success();
    restic(
        &cluster,
        &format!(
            "tag --set volume:shop_data,origin:0,entries:2 {}",
            run("create").success()
        ),
    );
    run("verify").assert_error(4, "BH-E0105").assert_contains(&own);
    run(&format!("verify --snapshot {own}")).success();
    run("prune").success();
    let log = cluster.run("service logs shop_data-prune").describe();
    assert!(log.contains("removed 0 of 1 snapshots"), "{log}");
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn incomplete_foreign_or_damaged_snapshot_is_never_restored() {
    if !has_requirements() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let server = RestServer::start(&cluster);
    let volume = server.backup_key(&distant_schedule());
    let run = |command: &str| cluster.run(&format!("backup {command} --volume shop_data --wait-timeout 5m"));
    cluster.pack("web:1");
    append(&cluster, &volume, "apple");
    let complete = run("create").success();
    append(&cluster, &volume, "banana");
    for edit in [
        "--set volume:shop_data,entries:99",
        "--remove volume:shop_data --add volume:other",
    ] {
        restic(&cluster, &format!("tag {edit} {}", run("create").success()));
    }
    assert_eq!(run("verify").success(), complete);

    let packs = cluster.directory().join("repositories/db/data");
    for directory in fs::read_dir(packs).expect("a repository").flatten() {
        for pack in fs::read_dir(directory.path()).expect("a directory").flatten() {
            let mut bytes = fs::read(pack.path()).expect("a pack");
            bytes[0] ^= 1;
            fs::write(pack.path(), bytes).expect("the pack is writable");
        }
    }
    run("verify").assert_error(4, "BH-E0105");
    run("restore -y").assert_error(4, "BH-E0105");
    cluster.ok("backup restore --volume shop_data --cancel");
    assert!(append(&cluster, &volume, "cherry").contains("apple banana cherry"));
}

#[test]
#[ignore = "the suite `volumes` runs it"]
fn rollback_does_not_create_a_removed_volume_again() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    for name in ["old", "new"] {
        let stack = format!(
            "services: {{db: {{image: 'web:1', volumes: ['{name}:/data']}}}}\n\
             volumes: {{{name}: {{x-size: 16m}}}}"
        );
        fs::write(cluster.directory().join("compose.yml"), stack).expect("write the stack file");
        cluster.ok("stack deploy -y shop");
    }
    cluster.ok("volume rm -y --force shop_old");
    for command in ["service rollback -y shop_db", "stack rollback -y shop"] {
        let rejected = cluster
            .run(command)
            .assert_contains("shop_old, which has been removed");
        assert_ne!(rejected.code, 0);
    }
    cluster.ok("volume create shop_old --size 16m");
    cluster.ok("service rollback -y shop_db");
}

/// Writes a backup file that contains the volume `name`, with the layout of release 0.1. It needs `recovery.key`.
pub(crate) fn write_backup_with_volume(cluster: &TestCluster, file: &str, name: &str) {
    let stdout = |line: &str| {
        let output = cluster.command(line).output().expect("it runs");
        assert!(
            output.status.success(),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        output.stdout
    };
    let key = fs::read_to_string(cluster.directory().join("recovery.key")).expect("the key file");
    let key = RecoveryKey::parse(&key).expect("a recovery key");
    let mut decryptor = BackupDecryptor::new(&key);
    let state = decryptor
        .push(&stdout("backup create -o -"))
        .expect("an authentic backup");
    let mut header = decryptor.header().expect("a header").clone();
    header.volumes = 1;
    let record = Volume {
        name: name.to_owned(),
        ..Volume::default()
    }
    .encode_to_vec();
    let archive = stdout(&format!("volume export {name}"));
    let state_key = key.authentication_key().expect("a key of version 2");
    let volume_key = state_key.for_volumes(&header.id);
    let state_chunks = Vec::from_iter(state.iter().map(|chunk| chunk.as_slice()));
    let volume_chunks =
        Vec::from_iter(std::iter::once(record.as_slice()).chain(archive.chunks(limits::CHUNK_BYTES)));
    let mut bytes = Vec::new();
    for (part_key, chunks) in [(state_key, state_chunks), (volume_key, volume_chunks)] {
        let (mut encryptor, preamble) =
            BackupEncryptor::begin(&header, Some(&part_key), &SystemEntropy).expect("a public key");
        bytes.extend(preamble);
        for (number, chunk) in chunks.iter().enumerate() {
            bytes.extend(encryptor.chunk(chunk, number + 1 == chunks.len()));
        }
        header.part += 1;
    }
    fs::write(cluster.directory().join(file), bytes).expect("write the backup");
}
