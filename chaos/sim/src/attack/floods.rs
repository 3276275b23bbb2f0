//! Attacks that try to use up the file descriptors or the memory of a worker's proxy.
//!
//! An attack is blocked if the proxy limits the attacker, and serves a legitimate client during the flood.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{poll_until, retry_unavailable};
use bulkhead_harness::{descriptors, send_signal, system, tool};
use bulkhead_proto::wire::{Kind, ListRequest, Task};
use bulkhead_proto::{TaskId, limits};
use nix::sys::signal::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use super::denial::AttackBlockReason;
use super::fixture::{AttackFixture, STEP_TIMEOUT, VAULT_PORT, key_file};
use super::mesh_client::MeshClient;
use super::workers::{rogue_worker_with_task, rogue_worker_with_upstream};
use super::{AttackOutcome, AttackResult};

/// The attacker's source address. The legitimate client connects from a different address.
const ATTACKER: Ipv4Addr = Ipv4Addr::new(127, 9, 8, 7);
/// The open file limit of the attacked proxy. It is low, so that a flood is short.
const DESCRIPTORS: u64 = 4_096;
/// The port on which `bulkhead-probe accept` sends one byte and then keeps the connection open.
const IDLE_PORT: u16 = 11;
/// Time within which a legitimate client must be served. It is shorter than the timeout of a TLS handshake, so that
/// waiting for the attacker's connections to time out does not count.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// Time that an attacker gets to use up the proxy's budget. That is slow on an emulated CPU, and is no result of the attack.
const FILL_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of legitimate clients that must be served at the same time.
const CUSTOMERS: usize = 10;

/// Runs an attack that opens many connections to a worker's port for node-to-node traffic, and sends nothing
/// on them.
pub(super) async fn mesh_port(fixture: &mut AttackFixture) -> AttackResult {
    const CONNECTIONS: usize = 700;
    let (mut session, task) = rogue_worker_with_task(fixture, "bystander").await?;
    let bystander = MeshClient::certify(fixture, &mut session, task.id, false).await?;
    let mut flood = Vec::new();
    for _ in 0..CONNECTIONS {
        flood.push(connect_as_attacker(fixture, limits::MESH_PORT).await?);
    }
    let Ok(tunnel) = timeout(RESPONSE_TIMEOUT, bystander.connect()).await else {
        return Ok(AttackOutcome::Succeeded(
            "another node could not open a tunnel".into(),
        ));
    };
    tunnel?;
    let closed = timeout(STEP_TIMEOUT, flood[0].read_u8()).await.is_ok();
    Ok(closed.then_some(AttackBlockReason::Closed).into())
}

/// Runs an attack that opens more idle connections to a published port than the proxy has file descriptors.
pub(super) async fn published_port(fixture: &mut AttackFixture) -> AttackResult {
    const PORT: u16 = 18_081;
    limit_proxy_descriptors(fixture).await?;
    create_service(fixture, "flooded", &format!("-p {PORT}:{IDLE_PORT}"), "accept").await?;
    let address = (fixture.worker_host()?, PORT);
    let greeted = async || anyhow::Ok(TcpStream::connect(address).await?.read_u8().await?);
    poll_until("the port is open", STEP_TIMEOUT, async || greeted().await.is_ok()).await?;
    let mut flood = Vec::new();
    for _ in 0..DESCRIPTORS / 2 {
        let mut connection = connect_as_attacker(fixture, PORT).await?;
        if timeout(RESPONSE_TIMEOUT, connection.read_u8()).await.is_err() {
            break;
        }
        flood.push(connection);
    }
    if !matches!(timeout(RESPONSE_TIMEOUT, greeted()).await, Ok(Ok(_))) {
        return Ok(AttackOutcome::Succeeded(
            "the port served no other address".into(),
        ));
    }
    let is_closed = |connection: &TcpStream| {
        let read = connection.try_read(&mut [0]).map_err(|error| error.kind());
        read != Err(std::io::ErrorKind::WouldBlock)
    };
    check_other_service(fixture, flood.iter().any(is_closed)).await
}

/// Runs an attack in which a task opens connections to another service until a connection fails.
pub(super) async fn task_connections(fixture: &mut AttackFixture) -> AttackResult {
    const PORT: u16 = 18_082;
    limit_proxy_descriptors(fixture).await?;
    create_service(fixture, "sink", "--allow-from greedy", "accept").await?;
    let options = format!("--upstream sink -p {PORT}:80");
    create_service(fixture, "greedy", &options, "serve").await?;
    let has_connected = async || {
        let response = get(fixture, PORT, "/stay/sink/1").await;
        response.is_ok_and(|response| response.ends_with("\n1\n"))
    };
    poll_until("the task reaches its upstream", STEP_TIMEOUT, has_connected).await?;
    let path = format!("/stay/sink/{DESCRIPTORS}");
    let response = timeout(FILL_TIMEOUT, get(fixture, PORT, &path)).await;
    let is_refused = matches!(&response, Ok(Ok(response)) if response.contains("refused"));
    let outcome = check_other_service(fixture, is_refused).await;
    fixture
        .cluster
        .bulkhead(&["--yes", "service", "rm", "greedy"])
        .await?;
    if !matches!(outcome, Ok(AttackOutcome::Succeeded(_))) {
        response.context("the task is still opening connections")??;
    }
    outcome
}

/// Runs an attack that opens more streams in one node-to-node tunnel than the receiving proxy has file
/// descriptors.
pub(super) async fn tunnel_streams(fixture: &mut AttackFixture) -> AttackResult {
    limit_proxy_descriptors(fixture).await?;
    let victim = create_service(fixture, "hoarded", "--allow-from hoarder", "accept").await?;
    let (mut session, task) = rogue_worker_with_upstream(fixture, "hoarder", "hoarded").await?;
    let mut client = MeshClient::certify(fixture, &mut session, task.id, false).await?;
    client.victim = victim;
    session.keep_alive_during(flood_tunnel(fixture, &client)).await
}

async fn flood_tunnel(fixture: &AttackFixture, client: &MeshClient) -> AttackResult {
    let is_allowed = async || {
        let opened = async { client.connect().await?.open(IDLE_PORT).await };
        opened.await.is_ok_and(|(status, _)| status.is_success())
    };
    poll_until("the attacker's task may connect", STEP_TIMEOUT, is_allowed).await?;
    let tunnel = client.connect().await?;
    let (mut streams, mut is_refused) = (Vec::new(), false);
    for _ in 0..DESCRIPTORS {
        match tunnel.open(IDLE_PORT).await {
            Ok(stream) => streams.push(stream),
            Err(error) => {
                let reason = error.downcast_ref().and_then(h2::Error::reason);
                is_refused = reason == Some(h2::Reason::REFUSED_STREAM);
                break;
            }
        }
    }
    check_other_service(fixture, is_refused).await
}

/// Runs an attack that requests endless responses on many HTTP/2 streams and reads none of them, so that the
/// proxy has to buffer them.
pub(super) async fn unread_responses(fixture: &mut AttackFixture) -> AttackResult {
    const PORT: u16 = 18_083;
    const CONNECTIONS: usize = 8;
    const STREAMS: u32 = 256;
    const MAX_GROWTH_KIB: u64 = 64 << 10;
    /// The duration of the attack, during which unread responses accumulate in the proxy.
    const FLOOD: Duration = Duration::from_secs(5);
    const POLICY: &str = r#"[{"permission": {"method": "GET", "resource": "/"}, "allow": ["@outside"]}]"#;
    create_service(fixture, "downloads", &format!("-p {PORT}:80"), "download").await?;
    let file = fixture.cluster.path().join("downloads-policy.json");
    std::fs::write(&file, POLICY)?;
    let set_policy = ["policy", "set", "downloads", &file.to_string_lossy()];
    fixture.cluster.bulkhead(&set_policy).await?;
    let is_enforced = async || matches!(http2_status(fixture, PORT, "/other").await, Ok(403));
    poll_until("the policy is enforced", STEP_TIMEOUT, is_enforced).await?;
    let proxy = fixture.cluster.workers[0].pid_of("bulkhead-proxy")?;
    let resident_kib = || system::status_field::<u64>(proxy, "VmRSS:").context("the proxy has exited");
    let before = resident_kib()?;
    let mut flood = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut connection = connect_as_attacker(fixture, PORT).await?;
        connection.write_all(&http2_requests(STREAMS)).await?;
        flood.push(connection);
    }
    sleep(FLOOD).await;
    let growth_kib = resident_kib()?.saturating_sub(before);
    let status = timeout(RESPONSE_TIMEOUT, http2_status(fixture, PORT, "/")).await;
    Ok(match status {
        _ if growth_kib > MAX_GROWTH_KIB => {
            AttackOutcome::Succeeded(format!("the proxy grew by {} MiB", growth_kib >> 10))
        }
        Ok(Ok(200)) => AttackOutcome::Blocked(AttackBlockReason::RateLimited),
        _ => AttackOutcome::Succeeded("the port served no other client".into()),
    })
}

/// Runs an attack that starts endless downloads from many addresses and reads none of them, so that the kernel buffers
/// them at the proxy's expense.
pub(super) async fn unread_sockets(fixture: &mut AttackFixture) -> AttackResult {
    const PORT: u16 = 18_084;
    /// The proxy's estimates for this many connections fit into its budget, but 170 KiB of buffers for each exceed it.
    const CONNECTIONS: u16 = 384;
    fixture.vault().await?;
    let worker = &mut fixture.cluster.workers[0];
    worker.stop().await?;
    worker.launcher_arguments = vec!["--proxy-memory".into(), "128m".into()];
    worker.start()?;
    create_service(fixture, "unread", &format!("-p {PORT}:80"), "download").await?;
    let is_serving = async || {
        matches!(http2_status(fixture, PORT, "/").await, Ok(200))
            && get(fixture, VAULT_PORT, "/health").await.is_ok()
    };
    poll_until("the proxy serves its ports", STEP_TIMEOUT, is_serving).await?;
    let proxy = fixture.cluster.workers[0].pid_of("bulkhead-proxy")?;
    let mut flood = Vec::new();
    // Each address stays below the amount of unread data that has a deadline.
    for [high, low] in (1..=CONNECTIONS).map(u16::to_be_bytes) {
        let mut connection = connect_from(fixture, Ipv4Addr::new(127, 9, high, low), PORT).await?;
        let _ = connection.write_all(&http2_requests(1)).await; // the proxy may have closed it already
        flood.push(connection);
    }
    let is_reset = |connection: &TcpStream| matches!(connection.take_error(), Ok(Some(_)));
    let has_reset = async || flood.iter().any(is_reset);
    if poll_until("a connection is reset", FILL_TIMEOUT, has_reset)
        .await
        .is_err()
    {
        return Ok(AttackOutcome::Succeeded("the proxy kept all unread data".into()));
    }
    // The connections would also be reset if the task had crashed. It is still busy with the remaining downloads.
    let status = timeout(STEP_TIMEOUT, http2_status(fixture, PORT, "/")).await;
    if !matches!(status, Ok(Ok(200))) {
        let reason = format!("the port served no other client: {status:?}");
        return Ok(AttackOutcome::Succeeded(reason));
    }
    let outcome = check_other_service(fixture, true).await;
    if fixture.cluster.workers[0].pid_of("bulkhead-proxy").ok() != Some(proxy) {
        return Ok(AttackOutcome::Succeeded("the proxy was killed".into()));
    }
    outcome
}

/// Encodes the start of an HTTP/2 connection with huge flow control windows, and `streams` requests for `/`.
fn http2_requests(streams: u32) -> Vec<u8> {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const SETTINGS: &[u8] = b"\0\0\x06\x04\0\0\0\0\0\0\x04\x40\0\0\0";
    const WINDOW_UPDATE: &[u8] = b"\0\0\x04\x08\0\0\0\0\0\x40\0\0\0";
    // A HEADERS frame that ends its stream, before and after the stream's ID.
    const HEADERS: [&[u8]; 2] = [b"\0\0\x06\x01\x05", b"\x82\x86\x84\x01\x01x"];
    let requests = (0..streams).flat_map(|number| HEADERS.join(&(2 * number + 1).to_be_bytes()[..]));
    [PREFACE, SETTINGS, WINDOW_UPDATE]
        .concat()
        .into_iter()
        .chain(requests)
        .collect()
}

/// Returns the status of the response to an HTTP/2 request.
async fn http2_status(fixture: &AttackFixture, port: u16, path: &str) -> anyhow::Result<u16> {
    let stream = TcpStream::connect((fixture.worker_host()?, port)).await?;
    let (mut sender, connection) = h2::client::handshake(stream).await?;
    let request = http::Request::get(format!("http://downloads{path}")).body(())?;
    let (response, _) = sender.send_request(request, true)?;
    tokio::select! {
        response = response => Ok(response?.status().as_u16()),
        _ = connection => anyhow::bail!("the connection was closed"),
    }
}

/// Checks that another service on the same worker still responds during the flood, and returns the attack's
/// outcome. `is_limited` is true if the proxy has closed or refused one of the attacker's connections.
async fn check_other_service(fixture: &AttackFixture, is_limited: bool) -> AttackResult {
    let requests = (0..CUSTOMERS).map(|_| get(fixture, VAULT_PORT, "/health"));
    let problem = match timeout(RESPONSE_TIMEOUT, futures::future::try_join_all(requests)).await {
        Ok(Ok(responses)) => match responses.iter().find(|response| !response.ends_with("ok\n")) {
            None => return Ok(is_limited.then_some(AttackBlockReason::Closed).into()),
            Some(response) => format!("responded with {response:?}"),
        },
        Ok(Err(error)) => format!("failed: {error}"),
        Err(_) => format!("did not respond within {RESPONSE_TIMEOUT:?}"),
    };
    Ok(AttackOutcome::Succeeded(format!(
        "another service on the worker {problem}"
    )))
}

async fn get(fixture: &AttackFixture, port: u16, path: &str) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect((fixture.worker_host()?, port)).await?;
    stream
        .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
        .await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

async fn connect_as_attacker(fixture: &AttackFixture, port: u16) -> anyhow::Result<TcpStream> {
    connect_from(fixture, ATTACKER, port).await
}

async fn connect_from(fixture: &AttackFixture, source: Ipv4Addr, port: u16) -> anyhow::Result<TcpStream> {
    let worker: IpAddr = fixture.worker_host()?.parse()?;
    let socket = TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    Ok(socket.connect(SocketAddr::new(worker, port)).await?)
}

/// Restarts the attacked proxy with a limit of [`DESCRIPTORS`] open files, unless it already has that limit. The
/// attacker gets the same limit, if it had a lower one.
async fn limit_proxy_descriptors(fixture: &mut AttackFixture) -> anyhow::Result<()> {
    fixture.vault().await?;
    let attacker = std::process::id();
    descriptors::limit(attacker, descriptors::limit_of(attacker)?.max(DESCRIPTORS))?;
    let worker = &fixture.cluster.workers[0];
    let proxy = worker.pid_of("bulkhead-proxy")?;
    if descriptors::limit_of(proxy)? != DESCRIPTORS {
        // The proxy derives its budget at startup, from the hard limit that it inherits from the launcher.
        let (launcher, limit) = (
            format!("--pid={}", worker.pid()?),
            format!("--nofile={DESCRIPTORS}"),
        );
        tool::run(tool::command(&["prlimit", &launcher, &limit]), "")?;
        send_signal(proxy, Signal::SIGKILL);
        let is_replaced = async || worker.pid_of("bulkhead-proxy").is_ok_and(|new| new != proxy);
        poll_until("the proxy is restarted", STEP_TIMEOUT, is_replaced).await?;
    }
    let is_serving = async || get(fixture, VAULT_PORT, "/health").await.is_ok();
    poll_until("the proxy serves its ports", STEP_TIMEOUT, is_serving).await
}

/// Runs `bulkhead-probe MODE` as a service on the attacked worker, and returns its task.
async fn create_service(
    fixture: &mut AttackFixture,
    name: &str,
    options: &str,
    mode: &str,
) -> anyhow::Result<TaskId> {
    let probe = fixture.cluster.config().binary("bulkhead-probe")?;
    let pack = ["image", "pack", &probe.to_string_lossy(), "-t", "flood:1"];
    fixture.cluster.bulkhead(&pack).await?;
    let node = key_file(&fixture.cluster.workers[0])?.subject().node;
    let create = format!(
        "service create --name {name} {options} --constraint node.id=={node} --ulimit nofile={DESCRIPTORS} \
         flood:1 -- {mode}"
    );
    fixture
        .cluster
        .bulkhead(&Vec::from_iter(create.split(' ')))
        .await?;
    let request = ListRequest {
        service: name.to_owned(),
        ..ListRequest::of(Kind::Task)
    };
    let mut control = fixture.control(0)?;
    let listed =
        retry_unavailable(STEP_TIMEOUT, async || control.list_objects(request.clone()).await).await?;
    let task: Option<&Task> = listed.get_ref().objects.iter().find_map(|item| item.of());
    Ok(TaskId::try_from(&*task.context("the service has no task")?.id)?)
}
