//! Tests of published ports while the launcher restarts or the proxy is upgraded.

use super::*;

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
struct ContinuousRequestClient {
    stop: Arc<AtomicBool>,
    completed: Arc<AtomicUsize>,
    client: std::thread::JoinHandle<std::io::Result<()>>,
}

impl ContinuousRequestClient {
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
async fn requests_to_a_published_port_keep_succeeding_during_a_launcher_restart() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start_with_task_cgroup();
    let (running, _session) = Box::pin(start_web_task(&node, &mut manager)).await;
    let proxy = proxies(&node);
    assert_eq!(proxy.len(), 1);

    let requests = ContinuousRequestClient::start(node.port);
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
async fn proxy_upgrade_causes_no_failed_request_and_the_proxy_exits_once_it_is_unused() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start_with_task_cgroup();
    let (running, _first_session) = Box::pin(start_web_task(&node, &mut manager)).await;
    let old_proxy = proxies(&node);
    let mut slow_client = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    slow_client.write_all(b"GET /health HTTP/1.0\r\n").unwrap();
    let requests = ContinuousRequestClient::start(node.port);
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
async fn launcher_restart_during_a_proxy_upgrade_keeps_ports_and_connections_open() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start_with_task_cgroup();
    let (running, _first_session) = Box::pin(start_web_task(&node, &mut manager)).await;
    let old_proxy = proxies(&node)[0];
    let mut slow_client = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    slow_client.write_all(b"GET /health HTTP/1.0\r\n").unwrap();
    // The server gives up on a silent client, so this one sends a header every second until `finish` is dropped.
    let (finish, finished) = std::sync::mpsc::channel::<()>();
    let slow_client = std::thread::spawn(move || {
        while finished.recv_timeout(Duration::from_secs(1)) == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
        {
            slow_client.write_all(b"X: y\r\n").unwrap();
        }
        slow_client
    });
    let requests = ContinuousRequestClient::start(node.port);
    requests.wait_for_more(10).await;
    assert!(node.terminate());
    node.upgrade_proxy();

    // The first launcher exits as soon as the new proxy runs, and the second while the old proxy drains.
    node.start_again();
    let _second_session = resume_session(&mut manager, &running).await;
    wait_until(|| proxies(&node).len() == 2).await;
    assert!(node.terminate());
    node.start_again();
    let _third_session = resume_session(&mut manager, &running).await;
    wait_until(|| !listens_on(old_proxy, node.port)).await;
    assert!(node.terminate());
    node.start_again();
    let _fourth_session = resume_session(&mut manager, &running).await;
    requests.wait_for_more(100).await;

    drop(finish);
    let mut slow_client = slow_client.join().unwrap();
    slow_client.write_all(b"\r\n").unwrap();
    assert!(std::io::read_to_string(slow_client).unwrap().contains("200 OK"));
    wait_until(|| !proxies(&node).contains(&old_proxy)).await;
    requests.stop().expect("no request fails");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_health_check_keeps_passing_while_the_worker_restarts_without_a_manager() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start_with_task_cgroup();
    let address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    node.restart_with(&format!("--health-address {address}")).await;
    let (_, session) = Box::pin(start_web_task(&node, &mut manager)).await;
    let active = || wire::ManagerHeartbeat {
        availability: wire::Availability::Active.into(),
        ..Default::default()
    };
    Box::pin(with_timeout(async {
        while request_once(address.port()).is_err() {
            session.send(Down::Heartbeat(active())).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }))
    .await;

    let checks = ContinuousRequestClient::start(address.port());
    assert!(node.terminate());
    checks.wait_for_more(10).await;
    node.start_again();
    let _unanswered = manager.session().await;
    checks.wait_for_more(10).await;
    checks.stop().expect("no check fails");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchdog_replaces_a_hung_proxy() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let node = TestNode::start_with_task_cgroup();
    let _running = Box::pin(start_web_task(&node, &mut manager)).await;
    let hung_proxy = proxies(&node)[0];
    signal(hung_proxy, Signal::STOP);
    wait_until(|| !proxies(&node).contains(&hung_proxy)).await;
    node.get("/health").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_reports_a_health_address_that_is_in_use_until_it_is_free() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start_with_task_cgroup();
    let occupant = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = occupant.local_addr().unwrap();
    node.restart_with(&format!("--health-address {address}")).await;
    let (_, mut session) = Box::pin(start_web_task(&node, &mut manager)).await;
    Box::pin(session.wait_for_heartbeat(|beat| beat.is_health_port_closed)).await;
    drop(occupant);
    Box::pin(session.wait_for_heartbeat(|beat| !beat.is_health_port_closed)).await;
    TcpStream::connect(address).expect("the proxy listens");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_proxy_is_killed_when_an_upgrade_replaces_it() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut node = TestNode::start_with_task_cgroup();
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
async fn proxy_runs_in_its_own_cgroup_and_is_told_its_memory_limit() {
    if !has_root() {
        return;
    }
    let mut manager = FakeManager::start(&TestClusterIdentity::new()).await;
    let node = TestNode::start_with_task_cgroup();
    let _running = Box::pin(start_web_task(&node, &mut manager)).await;
    let proxy = proxies(&node)[0].to_string();
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    let mut groups = cgroups(&node.data()).into_iter();
    let group = groups.find(|group| read(group.join("cgroup.procs")).trim() == proxy);
    let group = group.expect("the proxy is alone in a cgroup");
    let limit = read(group.join("memory.max")) + &read(group.join("memory.limit_in_bytes"));
    let arguments = read(format!("/proc/{proxy}/cmdline").into());
    let (_, announced) = arguments
        .trim_end_matches('\0')
        .split_once("--memory-limit=")
        .unwrap();
    // The kernel rounds the limit down to whole pages.
    let mebibytes = |text: &str| text.trim().parse::<u64>().unwrap() >> 20;
    assert_eq!(mebibytes(&limit), mebibytes(announced));
}
