//! A node under test: a real launcher with its worker, in a temporary directory.

use super::*;

/// The worker's UID, which no other test uses.
const WORKER_UID: u32 = 0x6fff_fd00;

/// Returns the path of another workspace binary, which `make test` builds before the tests run.
pub(crate) fn binary_path(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_bulkhead-worker")).with_file_name(name);
    let hint = "run: cargo build --workspace --bins";
    assert!(path.exists(), "{name} is not built; {hint}");
    path
}

/// A launcher with its worker. Dropping it kills both, and anything that a failed test left running.
pub(crate) struct TestNode {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) launcher: Child,
    pub(crate) port: u16,
    /// The main process of `bulkhead-tasks.service`, if the node has one.
    pub(crate) cgroup_holder: Option<Child>,
}

impl TestNode {
    pub(crate) fn start() -> TestNode {
        TestNode::start_with(|_| None)
    }

    /// Starts a node in the same way as the worker's two systemd units, with a separate cgroup for tasks. The
    /// node runs a copy of the proxy's binary, which the test can modify.
    pub(crate) fn start_with_task_cgroup() -> TestNode {
        TestNode::start_with(|data| {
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

    fn start_with(start_holder: impl FnOnce(&Path) -> Option<Child>) -> TestNode {
        let dir = tempfile::Builder::new()
            .prefix("bulkhead-node-")
            .tempdir()
            .unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = free.local_addr().unwrap().port();
        let cgroup_holder = start_holder(&dir.path().join("node"));
        let launcher = launch(&dir.path().join("node"));
        TestNode {
            dir,
            launcher,
            port,
            cgroup_holder,
        }
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir.path().join("node")
    }

    /// Returns a client of the local socket, once the worker serves it.
    pub(crate) async fn local(&self) -> LocalClient<Channel> {
        self.status().await;
        self.client()
    }

    pub(crate) fn client(&self) -> LocalClient<Channel> {
        LocalClient::new(unix_socket::connect(&self.data().join("worker/worker.sock")))
    }

    /// Returns the worker's status, retrying until it responds. The worker restarts after it joins or leaves.
    pub(crate) async fn status(&self) -> wire::LocalStatus {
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
    pub(crate) fn worker(&self) -> u32 {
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
    pub(crate) fn terminate(&mut self) -> bool {
        signal(self.launcher.id(), Signal::TERM);
        self.launcher.wait().unwrap().success()
    }

    /// Changes the modification time of the proxy's binary, so that the next launcher treats it as an
    /// upgrade.
    pub(crate) fn upgrade_proxy(&self) {
        let binary = fs::File::open(self.dir.path().join("bulkhead-proxy")).unwrap();
        binary.set_modified(std::time::UNIX_EPOCH).unwrap();
    }

    /// Restarts the launcher with additional arguments for the worker.
    pub(crate) async fn restart_with(&mut self, arguments: &str) {
        self.status().await;
        assert!(self.terminate());
        fs::write(self.dir.path().join("worker-arguments"), arguments).unwrap();
        self.start_again();
    }

    pub(crate) fn start_again(&mut self) {
        self.launcher = launch(&self.data());
    }

    /// Sends an HTTP request through the published port, retrying until the task responds with 200.
    pub(crate) async fn get(&self, path: &str) -> String {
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

impl Drop for TestNode {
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
                remove_cgroup(&task.path());
            }
            remove_cgroup(&group);
        }
    }
}

/// Removes a cgroup whose processes were killed. They leave it asynchronously.
fn remove_cgroup(group: &Path) {
    for _ in 0..100 {
        if fs::remove_dir(group).is_ok() {
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub(crate) fn signal(pid: u32, signal: Signal) {
    // The process may already have exited.
    let _ = kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal);
}

pub(crate) fn forget(data: &Path) -> bool {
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
        .args(
            fs::read_to_string(data.with_file_name("worker-arguments"))
                .unwrap_or_default()
                .split_whitespace(),
        )
        .stdin(Stdio::null())
        .spawn()
        .unwrap()
}

/// Returns the launcher's cgroups in all hierarchies.
pub(crate) fn cgroups(data: &Path) -> Vec<PathBuf> {
    let digest = Digest::of(data.as_os_str().as_encoded_bytes()).hex();
    let names = ["bulkhead", "proxy"].map(|prefix| format!("{prefix}-{}", &digest[..8]));
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::from("/sys/fs/cgroup")];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                if names.iter().any(|name| entry.file_name() == name.as_str()) {
                    found.push(entry.path())
                } else {
                    pending.push(entry.path())
                }
            }
        }
    }
    found
}

/// Returns the PIDs of the node's running proxies. The command line of a zombie is empty.
pub(crate) fn proxies(node: &TestNode) -> Vec<u32> {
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

pub(crate) async fn wait_until(mut condition: impl FnMut() -> bool) {
    with_timeout(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}
