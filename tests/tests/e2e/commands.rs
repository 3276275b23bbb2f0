//! Runs every command that streams, and some that have several steps, while a machine falls silent.
//!
//! A command must finish correctly, or fail in time with a true error. Nothing may stay running or locked, and running the
//! command again must complete it. `SIGSTOP` stands for a power cut or a partition, because it closes no connection.
//!
//! `make test-full ONLY=commands` runs the whole table.

mod nodes;
mod table;

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bulkhead_proto::{Code, Exit, limits};
use bulkhead_tests::{CommandOutput, DEFAULT_TIMEOUT, TestCluster, eventually, has_root, has_tool, text};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use self::table::{DRAIN, Ending, NEW_TEXT, ROWS, Row, Underway, payload};

const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after a fault within which a command must fail, unless it succeeds.
const FAILURE_LIMIT: Duration = NODE_TIMEOUT.saturating_add(Duration::from_secs(10));
/// A command is in the middle of its transfer once it has read or written this much.
const UNDERWAY_BYTES: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const EMPTY_ARCHIVE: [u8; 1_024] = [0; 1_024];

/// The machine that falls silent. The clients use a follower that does not have the worker's session.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Worker,
    WorkersManager,
    ClientsManager,
    Leader,
    Client,
}

/// A process that is killed when it is dropped.
struct Process(Child);

impl Process {
    fn pid(&self) -> i32 {
        i32::try_from(self.0.id()).expect("a process ID")
    }

    /// Returns the number of bytes that the process has read or written, whichever is larger.
    fn transferred_bytes(&self) -> u64 {
        let counters = fs::read_to_string(format!("/proc/{}/io", self.pid())).unwrap_or_default();
        let bytes = counters
            .lines()
            .filter_map(|line| line.split_once("char: ")?.1.parse::<u64>().ok());
        bytes.max().unwrap_or(0)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill(); // it may have exited
        let _ = self.0.wait();
    }
}

/// A process that stays stopped until this value is dropped.
struct Stopped(Pid);

impl Stopped {
    fn new(pid: i32) -> Self {
        let pid = Pid::from_raw(pid);
        kill(pid, Signal::SIGSTOP).expect("the process exists");
        Self(pid)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT); // it may have exited
    }
}

/// One run of a row's command. Its output goes to files, so that it never waits for a reader.
struct Run<'a> {
    row: &'static Row,
    cluster: &'a TestCluster,
    process: Process,
    stopped: Option<Stopped>,
    /// The exit code, and the time at which it was seen.
    exit: Option<(i32, Instant)>,
}

impl<'a> Run<'a> {
    fn start(cluster: &'a TestCluster, row: &'static Row) -> Self {
        let at = |name: &str| cluster.directory().join(name);
        let create =
            |stream: &str| File::create(at(&format!("{}.{stream}", row.name))).expect("create the file");
        let mut command = cluster.command(&command_line(cluster, row));
        command
            .stdin(File::open(at(row.input)).expect("open the input"))
            .stdout(create("out"))
            .stderr(create("err"));
        Self {
            row,
            cluster,
            process: Process(command.spawn().expect("start the command")),
            stopped: None,
            exit: None,
        }
    }

    fn read(&self, stream: &str) -> String {
        let path = self
            .cluster
            .directory()
            .join(format!("{}.{stream}", self.row.name));
        String::from_utf8_lossy(&fs::read(path).expect("read the output")).into_owned()
    }

    fn describe(&self) -> String {
        let code = self.exit.map(|(code, _)| code);
        format!("{}: exit code {code:?}\n{}", self.row.line, self.read("err"))
    }

    fn has_exited(&mut self) -> bool {
        if self.exit.is_none() {
            let status = self.process.0.try_wait().expect("the process is a child");
            self.exit = status.map(|status| (status.code().unwrap_or(-1), Instant::now()));
        }
        self.exit.is_some()
    }

    fn stop(&mut self) {
        if self.stopped.is_none() && !self.has_exited() {
            self.stopped = Some(Stopped::new(self.process.pid()));
        }
    }

    /// Stops the command once it is underway. Returns whether the fault need not wait for it any longer.
    fn stop_if_underway(&mut self) -> bool {
        if self.stopped.is_some() || self.has_exited() {
            return true;
        }
        let is_underway = match self.row.underway {
            Underway::HeldByRegistry => return true,
            Underway::NotYet => true,
            Underway::Printed(words) => self.read("out").contains(words) || self.read("err").contains(words),
            Underway::Transferring => self.process.transferred_bytes() >= UNDERWAY_BYTES,
        };
        if is_underway {
            self.stop();
        }
        is_underway
    }

    /// Returns whether the command has done its work, or `None` while it still runs and has not.
    fn outcome(&mut self) -> Option<bool> {
        let has_exited = self.has_exited();
        match self.row.ending {
            Ending::Follows if self.read("out").contains(NEW_TEXT) => Some(true),
            Ending::Bounded(_) | Ending::Follows if !has_exited => None,
            Ending::Bounded(check) if self.exit.is_some_and(|(code, _)| code == 0) => {
                check(self.cluster, &self.read("out"));
                Some(true)
            }
            Ending::Bounded(_) | Ending::Follows => {
                self.assert_true_error();
                Some(false)
            }
        }
    }

    /// Waits for the command's outcome.
    fn finish(&mut self) -> bool {
        eventually(self.row.line, || self.outcome().ok_or_else(|| self.describe()))
    }

    /// Asserts that the command has failed with an error that a lost machine explains, and with its exit code.
    fn assert_true_error(&self) {
        let (errors, exit) = (self.read("err"), self.exit.map(|(code, _)| code));
        let is_reported = |code: &Code| errors.contains(&format!("error[{}]", code.as_str()));
        let code = Code::ALL.iter().copied().find(is_reported);
        let is_true = code.is_some_and(|code| {
            let is_plausible =
                code != Code::Internal && ![Exit::Usage, Exit::NotFound, Exit::Denied].contains(&code.exit());
            is_plausible && exit == Some(i32::from(code.exit() as u8))
        });
        assert!(is_true, "{}", self.describe());
    }
}

/// Polls all runs until `is_ready` holds for each. It polls often, because a transfer takes less than a second.
fn until_all(runs: &mut [Run<'_>], what: &str, is_ready: impl Fn(&mut Run<'_>) -> bool) {
    let started = Instant::now();
    loop {
        let late: Vec<&str> = runs
            .iter_mut()
            .filter_map(|run| (!is_ready(run)).then_some(run.row.name))
            .collect();
        if late.is_empty() {
            return;
        }
        assert!(started.elapsed() < DEFAULT_TIMEOUT, "{late:?} did not {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Starts the commands, and stops each in the middle of its work.
fn start_and_stop<'a>(cluster: &'a TestCluster, rows: impl Iterator<Item = &'static Row>) -> Vec<Run<'a>> {
    let start = |row| {
        let mut run = Run::start(cluster, row);
        run.stop_if_underway();
        run
    };
    let mut runs: Vec<Run<'a>> = rows.map(start).collect();
    until_all(&mut runs, "start", |run| run.stop_if_underway());
    runs.iter_mut().for_each(Run::stop);
    runs
}

/// Silences the processes `victims`, resumes the commands, and waits for those that must end while the fault lasts. The
/// registry is `held` until then.
fn resume_without(victims: Vec<i32>, held: Option<Stopped>, runs: &mut [Run<'_>]) {
    let _silent: Vec<Stopped> = victims.into_iter().map(Stopped::new).collect();
    let injected = Instant::now();
    drop(held);
    runs.iter_mut().for_each(|run| run.stopped = None);
    let is_bounded = |run: &Run<'_>| matches!(run.row.ending, Ending::Bounded(_));
    until_all(runs, "end", |run| run.has_exited() || !is_bounded(run));
    for run in runs.iter().filter(|run| is_bounded(run)) {
        let is_in_time = |(code, at): (i32, Instant)| code == 0 || at <= injected + FAILURE_LIMIT;
        assert!(run.exit.is_some_and(is_in_time), "too late: {}", run.describe());
    }
}

/// Returns a row's arguments, with the values of its placeholders.
fn command_line(cluster: &TestCluster, row: &Row) -> String {
    let line = row.line.replace("REGISTRY", &registry_address(cluster));
    if !line.contains("MANAGERS") {
        return line;
    }
    let context = cluster.list("context ls --filter current=true").remove(0);
    let managers = context["managers"].as_array().expect("a list of addresses");
    let managers = Vec::from_iter(managers.iter().filter_map(serde_json::Value::as_str));
    line.replace("MANAGERS", &managers.join(" "))
}

fn registry_address(cluster: &TestCluster) -> String {
    format!("{}.200:5000", cluster.network())
}

fn start_registry(cluster: &TestCluster) -> Process {
    let address = registry_address(cluster);
    let config = serde_json::json!({
        "version": "0.1",
        "storage": { "filesystem": { "rootdirectory": cluster.directory().join("registry") } },
        "http": { "addr": address },
    });
    let config_file = cluster.directory().join("registry.yml");
    fs::write(&config_file, config.to_string()).expect("write the registry's configuration");
    let mut command = Command::new("docker-registry");
    command
        .arg("serve")
        .arg(config_file)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let registry = Process(command.spawn().expect("start the registry"));
    eventually("the registry listens", || {
        std::net::TcpStream::connect(&address).map_err(|error| error.to_string())
    });
    cluster.ok(&format!("registry login {address} --plain-http"));
    cluster.ok(&format!("image push web:1 {address}/web:1"));
    registry
}

/// Creates the input files, and the service `app` and the volume `big` on `worker-1`.
fn create_workloads(cluster: &TestCluster) {
    let at = |name: &str| cluster.directory().join(name);
    fs::write(at("payload"), payload()).expect("write the payload");
    fs::write(at("empty"), "").expect("write the empty input");
    let mut tar = Command::new("tar");
    tar.current_dir(cluster.directory())
        .args(["-cf", "payload.tar", "payload"]);
    CommandOutput::run(&mut tar, b"").success();
    cluster.pack("web:1");
    cluster.ok("volume create files --node worker-1");
    cluster.ok("service create -d --name app --volume files:/data web:1");
    let archive = fs::read(at("payload.tar")).expect("read the archive");
    cluster
        .run_with_input("volume import big --node worker-1", &archive)
        .success();
    cluster.until_running("app", 1);
}

/// Creates what the rows need in addition to [`create_workloads`].
fn create_other_objects(cluster: &TestCluster) {
    let at = |name: &str| cluster.directory().join(name);
    cluster.ok("service create -d --name web --mode global web:1");
    cluster.ok("service create -d --name site --replicas 2 web:1");
    cluster.ok("cp payload app:/data/payload");
    let archive = fs::read(at("payload.tar")).expect("read the archive");
    for volume in ["moved", "restored"] {
        let import = format!("volume import {volume} --node worker-1");
        cluster.run_with_input(&import, &archive).success();
    }
    let socket = cluster.socket("manager-1");
    cluster.ok(&format!(
        "--socket {} backup key create -o recovery.key",
        socket.display()
    ));
    crate::backups::write_backup_with_volume(cluster, "volume.backup", "restored");
    cluster
        .run_with_input("volume import restored --replace", &EMPTY_ARCHIVE)
        .success();
    let stack = "services: {front: {image: 'web:1', restart: always, deploy: {replicas: 2}}}";
    fs::write(at("compose.yml"), stack).expect("write the stack file");
    // The managers do not have this binary yet.
    let mut binary = fs::read(bulkhead_tests::bin_dir().join("bulkhead-probe")).expect("read the probe");
    binary.extend(payload().into_bytes());
    fs::write(at("binary"), binary).expect("write the binary");
    cluster.until_running("web", 2);
    cluster.until_running("site", 2);
}

/// Makes the clients prefer a follower that does not have the session of `worker-1`. Returns the node that `fault` affects.
fn choose_victim(cluster: &TestCluster, fault: Fault) -> Option<String> {
    choose_victim_for_session(cluster, fault, &text(&cluster.status("worker-1"), "detail"))
}

/// Like [`choose_victim`], for a worker whose manager's address is in the text `session`.
fn choose_victim_for_session(cluster: &TestCluster, fault: Fault, session: &str) -> Option<String> {
    let address = |node: &str| format!("{}:{}", cluster.address(node), limits::MANAGER_PORT);
    let mut managers = ["manager-1", "manager-2", "manager-3"];
    let workers = managers.into_iter().find(|node| session.contains(&address(node)));
    let (workers, leader) = (workers.expect("the worker has a session"), cluster.leader());
    managers.sort_by_key(|node| *node == workers || *node == leader);
    let context = cluster.ok("context ls -q --filter current=true");
    let flags = managers.map(|node| format!("--manager {}", address(node)));
    cluster.ok(&format!("context update {context} {}", flags.join(" ")));
    match fault {
        Fault::Worker => Some("worker-1".to_owned()),
        Fault::WorkersManager => Some(workers.to_owned()),
        Fault::ClientsManager => Some(managers[0].to_owned()),
        Fault::Leader => Some(leader),
        Fault::Client => None,
    }
}

/// Returns the IDs of a node's daemons.
fn daemons(cluster: &TestCluster, node: &str) -> Vec<i32> {
    let status = cluster.status(node);
    let processes = status["processes"].as_array().expect("a list of processes");
    let pid = |process: &serde_json::Value| i32::try_from(process["pid"].as_i64()?).ok();
    processes.iter().filter_map(pid).collect()
}

/// Waits until a command succeeds, which it need not do while the cluster recovers. Returns its output.
fn until_ok(cluster: &TestCluster, line: &str, input: &[u8]) -> String {
    eventually(line, || {
        let output = cluster.run_with_input(line, input);
        match output.code {
            0 => Ok(output.out),
            _ => Err(output.err),
        }
    })
}

/// Waits until the worker has ended the command of the row `exec`, and no export locks the volume `big`.
fn until_nothing_is_left(cluster: &TestCluster) {
    eventually("the worker has ended the command", || {
        let tasks = cluster.pids("app");
        let task = tasks.values().next().ok_or("app does not run")?;
        let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let of_task = namespace(&task.to_string()).ok_or("app has exited")?;
        let processes = fs::read_dir("/proc").expect("list the processes").flatten();
        let mut pids = processes.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let is_command = |pid: &String| {
            let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            arguments.ends_with(b"\0copy\0") && namespace(pid).as_ref() == Some(&of_task)
        };
        pids.find(is_command)
            .map_or(Ok(()), |pid| Err(format!("process {pid} runs")))
    });
    until_ok(cluster, "volume import big", &EMPTY_ARCHIVE);
}

fn start_cluster(workers: u8) -> TestCluster {
    let cluster = TestCluster::up(3, workers);
    cluster.ok(&format!(
        "cluster update --node-timeout {}s",
        NODE_TIMEOUT.as_secs()
    ));
    cluster
}

fn run_table(fault: Fault) {
    if !has_root() || !has_tool("docker-registry") {
        return;
    }
    let cluster = start_cluster(2);
    create_workloads(&cluster);
    create_other_objects(&cluster);
    let registry = start_registry(&cluster);
    let victims = choose_victim(&cluster, fault).map(|node| daemons(&cluster, &node));

    let held = Stopped::new(registry.pid());
    let mut runs = start_and_stop(&cluster, ROWS.iter());
    match victims {
        Some(pids) => resume_without(pids, Some(held), &mut runs),
        None => {
            drop(held);
            until_nothing_is_left(&cluster);
            runs.retain(|run| run.stopped.is_none()); // kills the others
        }
    }

    cluster.until_all_ready();
    until_ok(&cluster, &format!("network create {NEW_TEXT}"), b"");
    let tasks = cluster.until_running("web", 2);
    let survivor = tasks.iter().find(|task| task["node"] == "worker-2");
    let survivor = text(survivor.expect("each worker has a task"), "id");
    until_ok(
        &cluster,
        &format!("exec {survivor} /bin/bulkhead-probe call 127.0.0.1:80/{NEW_TEXT}"),
        b"",
    );
    until_nothing_is_left(&cluster);

    finish_or_repeat(&cluster, ROWS, runs);
    interrupt_drain(&cluster, fault);
}

/// Waits for the outcome of each run, and repeats the rows that have not succeeded.
fn finish_or_repeat(cluster: &TestCluster, rows: &'static [Row], mut runs: Vec<Run<'_>>) {
    runs.retain_mut(Run::finish);
    for row in rows
        .iter()
        .filter(|row| runs.iter().all(|run| run.row.name != row.name))
    {
        let mut again = Run::start(cluster, row);
        assert!(again.finish(), "repeated: {}", again.describe());
    }
}

fn interrupt_drain(cluster: &TestCluster, fault: Fault) {
    let rows = std::slice::from_ref(&DRAIN);
    let victims = choose_victim(cluster, fault).map(|node| daemons(cluster, &node));
    let mut runs = start_and_stop(cluster, rows.iter());
    match victims {
        Some(pids) => resume_without(pids, None, &mut runs),
        None => runs.clear(), // kills the client
    }
    finish_or_repeat(cluster, rows, runs);
}

#[test]
fn commands_fail_instead_of_hanging_or_omitting_logs_when_their_worker_is_lost() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    create_workloads(&cluster);
    let worker = cluster.pid("worker-1", "bulkhead-worker");
    let mut runs = start_and_stop(&cluster, ROWS.iter().filter(|row| row.name == "export"));
    let _silent = Stopped::new(worker);
    cluster
        .run("service logs app")
        .assert_error(1, "BH-E0010")
        .assert_contains("app.1@worker-1");
    runs[0].stopped = None;
    // The export succeeds if the rest of it had already left the worker.
    runs[0].finish();
}

#[test]
fn update_of_a_global_service_fails_until_it_has_reached_every_node() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    cluster.ok("service create -d --name web --mode global web:1");
    cluster.until_running("web", 2);
    cluster.ok("node update --availability pause worker-1");
    let update = "service update --env-add COLOR=blue web";
    cluster
        .run(update)
        .assert_error(4, "BH-E0109")
        .assert_contains("worker-1 is paused");
    assert_eq!(cluster.list("service inspect web")[0]["update"], "incomplete");
    cluster.ok("node activate worker-1");
    cluster.ok(update);
    assert_eq!(cluster.list("service inspect web")[0]["update"], "completed");
}

#[test]
#[ignore = "runs in `make test-full ONLY=commands`"]
fn commands_that_do_not_read_their_input_do_not_block_the_input_of_others() {
    /// The windows of a worker and of a relay hold this much of each command's input.
    const UNREAD_BYTES: u64 = 3 << 20;
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 1);
    create_workloads(&cluster);
    choose_victim(&cluster, Fault::Client); // the clients' manager has to relay
    let block = |_| {
        let input = File::open(cluster.directory().join("payload")).expect("open the input");
        let mut command = cluster.command("exec app /bin/bulkhead-probe sleep");
        let process = Process(command.stdin(input).spawn().expect("start the command"));
        eventually("the command has sent its input", || {
            let bytes = process.transferred_bytes();
            (bytes >= UNREAD_BYTES)
                .then_some(())
                .ok_or(format!("{bytes} bytes"))
        });
        process
    };
    let _blocked: Vec<Process> = (0..48).map(block).collect();
    let copy = ROWS.iter().find(|row| row.name == "exec");
    let mut run = Run::start(&cluster, copy.expect("the row exists"));
    assert!(run.finish(), "{}", run.describe());
}

#[test]
#[ignore = "runs in `make test-full ONLY=commands`"]
fn commands_survive_the_loss_of_their_worker() {
    run_table(Fault::Worker);
}

#[test]
#[ignore = "runs in `make test-full ONLY=commands`"]
fn commands_survive_the_loss_of_the_workers_manager() {
    run_table(Fault::WorkersManager);
}

#[test]
#[ignore = "runs in `make test-full ONLY=commands`"]
fn commands_survive_the_loss_of_their_manager() {
    run_table(Fault::ClientsManager);
}

#[test]
#[ignore = "runs in `make test-full ONLY=commands`"]
fn commands_survive_the_loss_of_the_leader() {
    run_table(Fault::Leader);
}

#[test]
#[ignore = "runs in `make test-full ONLY=commands`"]
fn commands_leave_nothing_behind_when_their_client_is_lost() {
    run_table(Fault::Client);
}
