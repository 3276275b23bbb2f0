//! Tests of a whole worker node: the real launcher and worker binaries, against an in-process manager.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![allow(
    clippy::disallowed_methods,
    reason = "these tests run real processes, not a simulation"
)]

mod support;

use bulkhead_platform::unix_socket;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::{CODE_KEY, Code, Digest, wire};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use support::{Cluster, Manager, Session, with_timeout};
use tonic::transport::Channel;

const SECRET: &[u8] = b"correct horse battery staple";
const TASK: [u8; 16] = [1; 16];
const PASSWORD: [u8; 16] = [5; 16];
/// The worker's UID, which no other test uses.
const WORKER_UID: u32 = 0x6fff_fd00;

fn is_root() -> bool {
    let root = rustix::process::geteuid().is_root();
    if !root {
        eprintln!("SKIPPED: the launcher needs root");
    }
    root
}

/// Returns the path of another workspace binary, which `make test` builds before the tests run.
fn binary_path(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_bulkhead-worker")).with_file_name(name);
    let hint = "run: cargo build --workspace --bins";
    assert!(path.exists(), "{name} is not built; {hint}");
    path
}

/// A launcher with its worker. Dropping it kills both, and anything that a failed test left running.
struct Node {
    dir: tempfile::TempDir,
    launcher: Child,
    port: u16,
    /// The main process of `bulkhead-tasks.service`, if the node has one.
    cgroup_holder: Option<Child>,
}

impl Node {
    fn start() -> Node {
        Node::start_with(|_| None)
    }

    /// Starts a node as its two systemd units do. The proxy's binary is a copy that the test can change.
    fn start_with_task_cgroup() -> Node {
        Node::start_with(|data| {
            for name in ["bulkhead-worker", "bulkhead-proxy"] {
                assert!(
                    Command::new("cp")
                        .arg(binary_path(name))
                        .arg(data.with_file_name(name))
                        .status()
                        .unwrap()
                        .success()
                );
            }
            let cgroup_file = data.with_file_name("cgroup");
            let mut command = Command::new(binary_path("bulkhead-launcher"));
            command
                .arg("--data")
                .arg(data)
                .arg("--hold-cgroup")
                .arg(&cgroup_file);
            let mut holder = command.spawn().unwrap();
            while !cgroup_file.exists() {
                assert_eq!(holder.try_wait().unwrap(), None);
                std::thread::sleep(Duration::from_millis(10));
            }
            Some(holder)
        })
    }

    fn start_with(start_holder: impl FnOnce(&Path) -> Option<Child>) -> Node {
        let dir = tempfile::Builder::new()
            .prefix("bulkhead-node-")
            .tempdir()
            .unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = free.local_addr().unwrap().port();
        let cgroup_holder = start_holder(&dir.path().join("node"));
        let launcher = launch(&dir.path().join("node"));
        Node {
            dir,
            launcher,
            port,
            cgroup_holder,
        }
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("node")
    }

    /// Returns a client of the local socket, once the worker serves it.
    async fn local(&self) -> LocalClient<Channel> {
        self.status().await;
        self.client()
    }

    fn client(&self) -> LocalClient<Channel> {
        LocalClient::new(unix_socket::connect(&self.data().join("worker/worker.sock")))
    }

    /// Returns the worker's status, retrying until it responds. The worker restarts after it joins or leaves.
    async fn status(&self) -> wire::LocalStatus {
        with_timeout(async {
            loop {
                if let Ok(status) = self.client().get_status(wire::GetLocalStatusRequest {}).await {
                    return status.into_inner();
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
    }

    /// Returns the worker's PID.
    fn worker(&self) -> u32 {
        let pid = self.launcher.id();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
        let is_worker = |pid: &u32| {
            let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            name.starts_with("bulkhead-worker")
        };
        children
            .split_whitespace()
            .map(|pid| pid.parse().unwrap())
            .find(is_worker)
            .expect("a worker")
    }

    /// Stops the launcher with SIGTERM, as a service manager does. Returns whether it exited successfully.
    fn terminate(&mut self) -> bool {
        signal(self.launcher.id(), Signal::TERM);
        self.launcher.wait().unwrap().success()
    }

    /// Makes the next launcher see a new proxy binary.
    fn upgrade_proxy(&self) {
        let binary = fs::File::open(self.dir.path().join("bulkhead-proxy")).unwrap();
        binary.set_modified(std::time::UNIX_EPOCH).unwrap();
    }

    fn start_again(&mut self) {
        self.launcher = launch(&self.data());
    }

    /// Sends an HTTP request through the published port, retrying until the task responds with 200.
    async fn get(&self, path: &str) -> String {
        let address = SocketAddr::from(([127, 0, 0, 1], self.port));
        let request = format!("GET {path} HTTP/1.0\r\n\r\n");
        with_timeout(async {
            loop {
                let request = request.clone();
                let attempt = tokio::task::spawn_blocking(move || -> std::io::Result<String> {
                    let mut stream = TcpStream::connect(address)?;
                    stream.write_all(request.as_bytes())?;
                    let mut response = String::new();
                    stream.read_to_string(&mut response)?;
                    Ok(response)
                });
                match attempt.await.unwrap() {
                    Ok(response) if response.contains("200 OK") => return response,
                    _ => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        })
        .await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.launcher.kill();
        let _ = self.launcher.wait();
        if let Some(mut holder) = self.cgroup_holder.take() {
            signal(holder.id(), Signal::TERM);
            let _ = holder.wait();
            let _ = forget(&self.data());
        }
        for group in cgroups(&self.data()) {
            for task in fs::read_dir(&group)
                .into_iter()
                .flatten()
                .flatten()
                .filter(|e| e.path().is_dir())
            {
                let members = fs::read_to_string(task.path().join("cgroup.procs")).unwrap_or_default();
                members
                    .lines()
                    .for_each(|pid| signal(pid.parse().unwrap(), Signal::KILL));
                // A killed process leaves its cgroup asynchronously.
                for _ in 0..100 {
                    if fs::remove_dir(task.path()).is_ok() {
                        break;
                    }
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
            let _ = fs::remove_dir(&group);
        }
    }
}

fn signal(pid: u32, signal: Signal) {
    // The process may already have exited.
    let _ = kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal);
}

fn forget(data: &Path) -> bool {
    let mut command = Command::new(binary_path("bulkhead-launcher"));
    command
        .arg("--data")
        .arg(data)
        .arg("--forget")
        .status()
        .is_ok_and(|status| status.success())
}

fn launch(data: &Path) -> Child {
    let mut command = Command::new(binary_path("bulkhead-launcher"));
    let cgroup_file = data.with_file_name("cgroup");
    if cgroup_file.exists() {
        command.arg("--task-cgroup").arg(cgroup_file);
        command
            .arg("--worker")
            .arg(data.with_file_name("bulkhead-worker"));
    } else {
        command.arg("--worker").arg(env!("CARGO_BIN_EXE_bulkhead-worker"));
    }
    command
        .arg("--data")
        .arg(data)
        .args([
            "--worker-uid",
            &WORKER_UID.to_string(),
            "--",
            "--publish-address",
            "127.0.0.1",
        ])
        .stdin(Stdio::null())
        .spawn()
        .unwrap()
}

/// Returns the launcher's cgroups in all hierarchies.
fn cgroups(data: &Path) -> Vec<PathBuf> {
    let digest = Digest::of(data.as_os_str().as_encoded_bytes()).hex();
    let name = format!("bulkhead-{}", &digest[..8]);
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::from("/sys/fs/cgroup")];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                match entry.file_name().to_str() == Some(&name) {
                    true => found.push(entry.path()),
                    false => pending.push(entry.path()),
                }
            }
        }
    }
    found
}

/// Builds a layer that contains only the probe binary.
fn layer() -> Vec<u8> {
    let probe = fs::read(binary_path("bulkhead-probe")).unwrap();
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o755);
    header.set_size(probe.len() as u64);
    tar.append_data(&mut header, "probe", probe.as_slice()).unwrap();
    tar.into_inner().unwrap()
}

fn image(manager: &Manager) -> wire::Image {
    let tar = layer();
    let digest = manager.add_blob(&tar).as_bytes().to_vec();
    wire::Image {
        id: vec![7; 16],
        name: "web:1".into(),
        layers: vec![wire::ImageLayer {
            digest: digest.clone(),
            size: tar.len() as u64,
            media_type: bulkhead_oci::media_type::LAYER.into(),
            diff_id: digest,
        }],
        config: Some(wire::ImageConfig {
            entrypoint: vec!["/probe".into()],
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn assignments(image: &wire::Image, port: u16, desired: wire::DesiredState) -> wire::Assignments {
    let task = wire::Task {
        id: TASK.into(),
        service_id: vec![9; 16],
        slot: 1,
        fence: 4,
        desired: desired.into(),
        ..Default::default()
    };
    let spec = wire::ServiceSpec {
        image_id: image.id.clone(),
        sandbox: wire::Sandbox::Restricted.into(),
        arguments: vec!["serve".into(), "--port".into(), "80".into()],
        secrets: vec![wire::SecretReference {
            secret_id: PASSWORD.into(),
            name: "password".into(),
            ..Default::default()
        }],
        ports: vec![wire::PublishedPort {
            host: port.into(),
            target: 80,
            ..Default::default()
        }],
        ..Default::default()
    };
    wire::Assignments {
        complete: true,
        sequence: 1,
        index: 2,
        put: vec![wire::AssignedTask {
            task: Some(task),
            spec: Some(spec),
            service_name: "web".into(),
            volumes: Vec::new(),
        }],
        secrets: vec![wire::AssignedSecret {
            id: PASSWORD.into(),
            name: "password".into(),
            value: SECRET.to_vec(),
        }],
        images: vec![image.clone()],
        ..Default::default()
    }
}

fn lines(part: &wire::LogUp) -> Vec<String> {
    let text = |line: &wire::LogLine| String::from_utf8_lossy(&line.text).into_owned();
    part.lines.iter().map(text).collect()
}

async fn join(node: &Node, manager: &mut Manager) -> (Vec<String>, Session) {
    let mut client = node.local().await;
    let request = wire::JoinRequest {
        join_token: manager.join_token(),
        addresses: vec![manager.address.to_string()],
        name: "worker-1".into(),
        ..Default::default()
    };
    let mut steps = with_timeout(client.join(request)).await.unwrap().into_inner();
    let collected = async {
        let mut done = Vec::new();
        while let Some(step) = steps.message().await.unwrap() {
            assert_ne!(step.state(), wire::StepState::Failed, "{step:?}");
            if step.state() == wire::StepState::Done {
                done.push(step.step);
            }
        }
        done
    };
    let began = async {
        let session = manager.session().await;
        session.welcome(1, 1).await;
        session.send(Down::Published(wire::Published::default())).await;
        session.start_heartbeats();
        session
    };
    let both = async { tokio::join!(collected, began) };
    Box::pin(with_timeout(both)).await
}

async fn assert_invalid_token_is_rejected(node: &Node, manager: &Manager) {
    let mut client = node.local().await;
    let wrong = wire::JoinRequest {
        join_token: "BULKHEAD-1-x-y".into(),
        addresses: vec![manager.address.to_string()],
        ..Default::default()
    };
    let mut steps = client.join(wrong).await.unwrap().into_inner();
    let refused = with_timeout(steps.message())
        .await
        .expect_err("an invalid join token");
    assert_eq!(
        refused.metadata().get(CODE_KEY).unwrap(),
        Code::BadJoinToken.as_str()
    );
    assert_eq!(node.status().await.phase(), wire::Phase::Uninitialized);
}

/// Asserts that the task's log can be followed.
async fn assert_log_can_be_followed(node: &Node, manager: &mut Manager, session: &mut Session) {
    let request = wire::LogRequest {
        stream: 8,
        task_id: TASK.into(),
        follow: true,
        ..Default::default()
    };
    session.send(Down::Logs(request)).await;
    node.get("/health").await;
    with_timeout(async {
        loop {
            let part = manager.logs.recv().await.unwrap();
            assert_eq!((part.stream, part.error.as_str()), (8, ""));
            if lines(&part).contains(&"GET /health".to_owned()) {
                break;
            }
        }
    })
    .await;
}

/// Asserts that the node cannot leave while a task runs, and that it returns to its initial state when it
/// leaves afterwards.
async fn assert_leave_requires_no_tasks(node: &Node, image: &wire::Image, session: &mut Session) {
    let mut client = node.local().await;
    let refused = client
        .leave(wire::LeaveRequest { force: false })
        .await
        .unwrap_err();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition, "{refused}");
    let stop = wire::Assignments {
        sequence: 2,
        complete: false,
        ..assignments(image, node.port, wire::DesiredState::Remove)
    };
    session.send(Down::Assignments(stop)).await;
    session.wait_for_state(&TASK, wire::TaskState::Shutdown).await;
    let gone = wire::Assignments {
        sequence: 3,
        index: 2,
        remove: vec![TASK.to_vec()],
        ..wire::Assignments::default()
    };
    session.send(Down::Assignments(gone)).await;
    let tasks = node.data().join("launcher/tasks");
    with_timeout(async {
        while fs::read_dir(&tasks).unwrap().next().is_some() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    client.leave(wire::LeaveRequest { force: false }).await.unwrap();
    with_timeout(async {
        while node.status().await.phase() != wire::Phase::Uninitialized {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert!(!node.data().join("worker/node.key").exists());
}

/// Asserts that no task cgroup is left and that the secret is not on disk.
fn assert_nothing_is_left(node: &Node) {
    for group in cgroups(&node.data()) {
        let inner = fs::read_dir(&group).unwrap().flatten();
        assert_eq!(
            inner.filter(|e| e.path().is_dir()).count(),
            0,
            "a task's cgroup is left"
        );
    }
    let mut pending = vec![node.data()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).unwrap().flatten() {
            if entry.file_type().unwrap().is_dir() {
                pending.push(entry.path());
            } else if entry.file_type().unwrap().is_file() {
                let content = fs::read(entry.path()).unwrap();
                let found = content.windows(SECRET.len()).any(|window| window == SECRET);
                assert!(!found, "the secret is in {}", entry.path().display());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_joins_and_task_survives_restarts() {
    if !is_root() {
        return;
    }
    let cluster = Cluster::new();
    let mut manager = Manager::start(&cluster).await;
    let mut node = Node::start();
    assert_eq!(node.status().await.phase(), wire::Phase::Uninitialized);

    assert_invalid_token_is_rejected(&node, &manager).await;
    let (done, mut session) = Box::pin(join(&node, &mut manager)).await;
    assert_eq!(done.last().map(String::as_str), Some("stream"));
    let status = node.status().await;
    assert_eq!(
        (status.phase(), status.ready, status.name.as_str()),
        (wire::Phase::Member, true, "worker-1")
    );

    // A task with a secret and a port.
    let image = image(&manager);
    let running = assignments(&image, node.port, wire::DesiredState::Running);
    session.send(Down::Assignments(running.clone())).await;
    assert_eq!(session.recv().await, Up::Applied(wire::Applied { sequence: 1 }));
    let started = session.wait_for_state(&TASK, wire::TaskState::Running).await;
    let profile: serde_json::Value = serde_json::from_slice(&started.profile).unwrap();
    assert!(
        profile["status"]
            .as_array()
            .unwrap()
            .contains(&serde_json::json!(["CapEff", "0000000000000000"]))
    );
    let seen = node.get("/inspect").await;
    assert!(
        seen.contains(&Digest::of(SECRET).hex()),
        "the task has its secret: {seen}"
    );

    assert_log_can_be_followed(&node, &mut manager, &mut session).await;

    // Kill the worker. The task keeps running, is reported in the first message, and its port responds again.
    signal(node.worker(), Signal::KILL);
    let mut session = manager.session().await;
    assert_eq!(session.hello.task_ids, [TASK.to_vec()]);
    session.welcome(1, 2).await;
    session.send(Down::Published(wire::Published::default())).await;
    session.start_heartbeats();
    let reported = session.wait_for_state(&TASK, wire::TaskState::Running).await;
    assert_eq!(reported.pid, started.pid);
    session.send(Down::Assignments(running.clone())).await;
    assert!(node.get("/health").await.contains("ok"));

    // Stop the launcher and the worker gracefully. The task outlives them.
    assert!(node.terminate());
    assert!(Path::new(&format!("/proc/{}", started.pid)).exists());
    node.start_again();
    let mut session = manager.session().await;
    session.welcome(1, 2).await;
    session.send(Down::Published(wire::Published::default())).await;
    session.start_heartbeats();
    assert_eq!(
        session.wait_for_state(&TASK, wire::TaskState::Running).await.pid,
        started.pid
    );
    session.send(Down::Assignments(running)).await;
    assert!(node.get("/health").await.contains("ok"));

    assert_leave_requires_no_tasks(&node, &image, &mut session).await;
    assert!(node.terminate());
    assert_nothing_is_left(&node);
}

/// Returns the PIDs of the node's running proxies. The command line of a zombie is empty.
fn proxies(node: &Node) -> Vec<u32> {
    let binary = node.dir.path().join("bulkhead-proxy");
    let pids = fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| {
        fs::read(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.starts_with(binary.as_os_str().as_encoded_bytes()))
    })
    .collect()
}

/// Returns whether a process holds the listening socket of a TCP port.
fn listens_on(pid: u32, port: u16) -> bool {
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let listening = format!(":{port:04X} 00000000:0000 0A");
    let row = table.lines().find(|row| row.contains(&listening));
    let Some(inode) = row.and_then(|row| row.split_whitespace().nth(9)) else {
        return false;
    };
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    descriptors.any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target == socket))
}

async fn wait_until(mut condition: impl FnMut() -> bool) {
    with_timeout(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Accepts the session of a restarted worker and sends it the assignments.
async fn resume_session(manager: &mut Manager, assignments: &wire::Assignments) -> Session {
    let session = manager.session().await;
    session.welcome(1, 2).await;
    session.send(Down::Published(wire::Published::default())).await;
    session.start_heartbeats();
    session.send(Down::Assignments(assignments.clone())).await;
    session
}

/// Joins the cluster and starts a task with a published port.
async fn start_web_task(node: &Node, manager: &mut Manager) -> (wire::Assignments, Session) {
    let (_, mut session) = Box::pin(join(node, manager)).await;
    let running = assignments(&image(manager), node.port, wire::DesiredState::Running);
    session.send(Down::Assignments(running.clone())).await;
    session.wait_for_state(&TASK, wire::TaskState::Running).await;
    node.get("/health").await;
    (running, session)
}

/// Sends one request, without a retry.
fn request_once(port: u16) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.write_all(b"GET /health HTTP/1.0\r\n\r\n")?;
    let response = std::io::read_to_string(stream)?;
    response
        .contains("200 OK")
        .then_some(())
        .ok_or_else(|| std::io::Error::other(response))
}

/// A client that sends requests without a pause, until one fails.
struct RequestLoop {
    stop: Arc<AtomicBool>,
    completed: Arc<AtomicUsize>,
    client: std::thread::JoinHandle<std::io::Result<()>>,
}

impl RequestLoop {
    fn start(port: u16) -> Self {
        let (stop, completed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let client = std::thread::spawn({
            let (stop, completed) = (stop.clone(), completed.clone());
            move || {
                while !stop.load(Ordering::Relaxed) {
                    request_once(port)?;
                    completed.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            }
        });
        Self {
            stop,
            completed,
            client,
        }
    }

    async fn wait_for_more(&self, requests: usize) {
        let target = self.completed.load(Ordering::Relaxed) + requests;
        wait_until(|| self.client.is_finished() || self.completed.load(Ordering::Relaxed) >= target).await;
    }

    fn stop(self) -> std::io::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        self.client.join().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn launcher_restart_fails_no_request_to_a_published_port() {
    if !is_root() {
        return;
    }
    let mut manager = Manager::start(&Cluster::new()).await;
    let mut node = Node::start_with_task_cgroup();
    let (running, _session) = Box::pin(start_web_task(&node, &mut manager)).await;
    let proxy = proxies(&node);
    assert_eq!(proxy.len(), 1);

    let requests = RequestLoop::start(node.port);
    let mut sessions = Vec::new();
    // The first gap is longer than the proxy's usual attempts take. The second restart follows a crash.
    for (stop_signal, gap) in [
        (Signal::TERM, Duration::from_secs(5)),
        (Signal::KILL, Duration::ZERO),
    ] {
        signal(node.launcher.id(), stop_signal);
        node.launcher.wait().unwrap();
        tokio::time::sleep(gap).await;
        node.start_again();
        let mut session = resume_session(&mut manager, &running).await;
        session.wait_for_state(&TASK, wire::TaskState::Running).await;
        // The proxy caches fewer sockets than this, so it must have used the new launcher.
        requests.wait_for_more(100).await;
        // A session that closes makes the worker open another, which the next round would mistake for its own.
        sessions.push(session);
    }
    requests.stop().expect("no request fails");
    assert_eq!(proxies(&node), proxy);

    // The launcher replaces an adopted proxy that exits.
    signal(proxy[0], Signal::KILL);
    wait_until(|| proxies(&node).iter().any(|pid| *pid != proxy[0])).await;
    node.get("/health").await;

    assert!(node.terminate());
    assert!(forget(&node.data()));
    assert_eq!(proxies(&node), [0; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_upgrade_fails_no_request_and_unneeded_proxy_exits() {
    if !is_root() {
        return;
    }
    let mut manager = Manager::start(&Cluster::new()).await;
    let mut node = Node::start_with_task_cgroup();
    let (running, _first_session) = Box::pin(start_web_task(&node, &mut manager)).await;
    let old_proxy = proxies(&node);
    let mut slow_client = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    slow_client.write_all(b"GET /health HTTP/1.0\r\n").unwrap();
    let requests = RequestLoop::start(node.port);
    requests.wait_for_more(10).await;

    assert!(node.terminate());
    assert_eq!(proxies(&node), old_proxy);
    node.upgrade_proxy();
    node.start_again();
    let _second_session = resume_session(&mut manager, &running).await;
    wait_until(|| !listens_on(old_proxy[0], node.port)).await;
    requests.wait_for_more(100).await;

    // The old proxy serves its open connection to the end, and then exits.
    slow_client.write_all(b"\r\n").unwrap();
    assert!(std::io::read_to_string(slow_client).unwrap().contains("200 OK"));
    wait_until(|| !proxies(&node).contains(&old_proxy[0])).await;
    requests.wait_for_more(100).await;
    requests.stop().expect("no request fails");
    assert_eq!(proxies(&node).len(), 1);

    // The service is removed while the launcher is stopped.
    assert!(node.terminate());
    node.start_again();
    let none = wire::Assignments {
        put: Vec::new(),
        secrets: Vec::new(),
        images: Vec::new(),
        ..running
    };
    let _third_session = resume_session(&mut manager, &none).await;
    wait_until(|| proxies(&node).is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_proxy_is_killed_when_an_upgrade_replaces_it() {
    if !is_root() {
        return;
    }
    let mut manager = Manager::start(&Cluster::new()).await;
    let mut node = Node::start_with_task_cgroup();
    let (running, _first_session) = Box::pin(start_web_task(&node, &mut manager)).await;
    let hung_proxy = proxies(&node)[0];
    signal(hung_proxy, Signal::STOP);

    assert!(node.terminate());
    node.upgrade_proxy();
    node.start_again();
    let _second_session = resume_session(&mut manager, &running).await;
    wait_until(|| !proxies(&node).contains(&hung_proxy)).await;
    node.get("/health").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_shutdown_marks_the_node_not_ready_and_reports_its_task_before_the_exit() {
    if !is_root() {
        return;
    }
    let mut manager = Manager::start(&Cluster::new()).await;
    let mut node = Node::start_with_task_cgroup();
    let (running, _first_session) = Box::pin(start_web_task(&node, &mut manager)).await;

    signal(node.launcher.id(), Signal::USR1);
    let mut session = resume_session(&mut manager, &running).await;
    assert_ne!(session.hello.description.as_ref().unwrap().sandbox_error, "");
    session.wait_for_state(&TASK, wire::TaskState::Shutdown).await;
    assert!(node.launcher.wait().unwrap().success());
    assert!(forget(&node.data()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_shutdown_reports_the_task_as_shut_down_and_leaves_no_proxy() {
    if !is_root() {
        return;
    }
    let mut manager = Manager::start(&Cluster::new()).await;
    let mut node = Node::start_with_task_cgroup();
    let (running, _first_session) = Box::pin(start_web_task(&node, &mut manager)).await;

    signal(node.launcher.id(), Signal::USR1);
    assert!(node.terminate());
    let mut holder = node.cgroup_holder.take().unwrap();
    signal(holder.id(), Signal::TERM);
    assert!(holder.wait().unwrap().success());
    assert_eq!(proxies(&node), [0; 0]);

    manager.discard_sessions();
    // The manager acknowledged no report, so the worker sends it again after the boot.
    node.start_again();
    let mut session = resume_session(&mut manager, &running).await;
    let status = session.wait_for_state(&TASK, wire::TaskState::Shutdown).await;
    assert_eq!(status.exit_code, Some(0));
    assert!(node.terminate());
    assert!(forget(&node.data()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_leave_kills_the_tasks_before_it_returns() {
    if !is_root() {
        return;
    }
    let mut manager = Manager::start(&Cluster::new()).await;
    let mut node = Node::start();
    let (_, _session) = Box::pin(start_web_task(&node, &mut manager)).await;

    let mut client = node.local().await;
    client.leave(wire::LeaveRequest { force: true }).await.unwrap();
    assert_eq!(
        fs::read_dir(node.data().join("launcher/tasks")).unwrap().count(),
        0
    );
    assert!(node.terminate());
    assert_nothing_is_left(&node);
}
