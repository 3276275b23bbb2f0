//! Runs the manager daemon in-process and tests its local socket before, during and after cluster membership.

#[path = "daemon/clock_steps.rs"]
mod clock_steps;
#[path = "daemon/failed_starts.rs"]
mod failed_starts;
#[path = "daemon/keys_at_rest.rs"]
mod keys_at_rest;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_identity::user::{BootstrapSecret, fetch_bootstrap_token, login};
use bulkhead_manager::daemon::{self, DaemonError, ManagerConfig, UnattendedInitOptions};
use bulkhead_platform::environment::{SystemClock, SystemEntropy};
use bulkhead_platform::unix_socket;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::{
    CreateJoinTokenRequest, GetClusterStatusRequest, GetLocalStatusRequest, InitRequest, JoinProgress,
    JoinRequest, LeaveRequest, LocalStatus, Phase, Role, StepState,
};
use bulkhead_proto::{CODE_KEY, ClusterId, Code};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

/// The timeout after which a test considers the daemon hung. It is far longer than any step takes.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

struct RunningManager {
    stop: CancellationToken,
    handle: JoinHandle<Result<(), DaemonError>>,
    socket: PathBuf,
}

fn start(data: &Path) -> RunningManager {
    start_with(data, |_| {})
}

fn default_config(data: &Path) -> ManagerConfig {
    ManagerConfig {
        data: data.to_owned(),
        socket: data.join("manager.sock"),
        join: None,
        init: None,
        addresses: bulkhead_proto::wire::SetAddressesRequest::default(),
        worker_token_file: None,
        unlock_key_file: None,
        host_key_file: None,
        audit_sink: None,
        metrics_address: None,
        role: bulkhead_proto::Role::Manager,
    }
}

fn start_with(data: &Path, configure: impl FnOnce(&mut ManagerConfig)) -> RunningManager {
    let stop = CancellationToken::new();
    let mut config = default_config(data);
    let socket = config.socket.clone();
    configure(&mut config);
    RunningManager {
        handle: tokio::spawn(daemon::run(config, stop.clone())),
        stop,
        socket,
    }
}

impl RunningManager {
    fn client(&self) -> LocalClient<Channel> {
        LocalClient::new(unix_socket::connect(&self.socket))
    }

    async fn wait_for_status(&self, wanted: impl Fn(&LocalStatus) -> bool) -> LocalStatus {
        let poll = async {
            loop {
                // Reconnect for each request: a connection stays with the server of the phase that accepted
                // it.
                if let Ok(status) = self.client().get_status(GetLocalStatusRequest {}).await
                    && wanted(status.get_ref())
                {
                    return status.into_inner();
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(TEST_TIMEOUT, poll)
            .await
            .expect("the daemon reaches the expected status")
    }

    async fn shut_down(self) {
        self.stop.cancel();
        let ended = timeout(TEST_TIMEOUT, self.handle)
            .await
            .expect("the daemon exits")
            .expect("no panic");
        ended.expect("the daemon exits without an error");
    }
}

fn free_address() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener.local_addr().expect("an address").to_string()
}

fn init(listen: &str) -> InitRequest {
    InitRequest {
        listen: listen.to_owned(),
        advertise: listen.to_owned(),
        name: "first".to_owned(),
        election_timeout_ms: 450,
        node_timeout_ms: 2_500,
        ..Default::default()
    }
}

fn code(status: &Status) -> Option<Code> {
    Code::parse(status.metadata().get(CODE_KEY)?.to_str().ok()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_cluster_survives_restart() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let first = start(directory.path());
    first
        .wait_for_status(|status| status.phase() == Phase::Uninitialized)
        .await;
    let address = free_address();
    let response = first
        .client()
        .init(init(&address))
        .await
        .expect("init succeeds")
        .into_inner();
    assert_eq!(response.name, "first");
    let before = first
        .wait_for_status(|status| status.ready && status.leader)
        .await;
    assert_eq!(before.node_id, response.node_id);
    let error = first
        .client()
        .init(init(&address))
        .await
        .expect_err("the node is already in a cluster");
    assert_eq!(code(&error), Some(Code::AlreadyMember));
    first.shut_down().await;

    let again = start(directory.path());
    let after = again
        .wait_for_status(|status| status.ready && status.leader)
        .await;
    assert_eq!(
        (after.node_id, after.cluster_id),
        (before.node_id, before.cluster_id)
    );
    again.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_init_completes_even_if_the_client_disconnects() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let manager = start(directory.path());
    manager
        .wait_for_status(|status| status.phase() == Phase::Uninitialized)
        .await;
    let mut client = manager.client();
    let mut observer = manager.client();
    let has_started = async {
        loop {
            let status = observer.get_status(GetLocalStatusRequest {}).await;
            if status.expect("it responds").get_ref().phase() != Phase::Uninitialized {
                return;
            }
        }
    };
    tokio::select! {
        _ = client.init(init(&free_address())) => {}
        () = has_started => {}
    }
    manager
        .wait_for_status(|status| status.ready && status.leader)
        .await;
    manager.shut_down().await;
}

async fn join_token(manager: &RunningManager, role: Role, uses: u32) -> String {
    let request = CreateJoinTokenRequest {
        request_id: RequestIdGenerator::next(),
        join_token_id: RequestIdGenerator::next(),
        role: role.into(),
        uses,
        ..Default::default()
    };
    let mut control = ControlClient::new(unix_socket::connect(&manager.socket));
    control
        .create_join_token(request)
        .await
        .expect("a join token")
        .into_inner()
        .join_token
}

/// Generator of random request ids.
struct RequestIdGenerator;

impl RequestIdGenerator {
    fn next() -> Vec<u8> {
        let mut bytes = [0; 16];
        bulkhead_platform::environment::Entropy::fill(&SystemEntropy, &mut bytes).expect("random bytes");
        bytes.to_vec()
    }
}

async fn join(manager: &RunningManager, join_token: &str, address: &str) -> Vec<JoinProgress> {
    let listen = free_address();
    let request = JoinRequest {
        join_token: join_token.to_owned(),
        addresses: vec![address.to_owned()],
        listen: listen.clone(),
        advertise: listen,
        ..Default::default()
    };
    let mut steps = manager
        .client()
        .join(request)
        .await
        .expect("a progress stream")
        .into_inner();
    let mut seen = Vec::new();
    while let Ok(Some(step)) = timeout(TEST_TIMEOUT, steps.message())
        .await
        .expect("the next step")
    {
        seen.push(step);
    }
    seen
}

#[tokio::test(flavor = "multi_thread")]
async fn three_managers_join_with_tokens_and_one_leaves() {
    let directories: Vec<_> = (0..3)
        .map(|_| tempfile::tempdir().expect("a temporary directory"))
        .collect();
    let managers: Vec<RunningManager> = directories
        .iter()
        .map(|directory| start(directory.path()))
        .collect();
    for manager in &managers {
        manager
            .wait_for_status(|status| status.phase() == Phase::Uninitialized)
            .await;
    }
    let address = free_address();
    managers[0]
        .client()
        .init(init(&address))
        .await
        .expect("init succeeds");
    managers[0].wait_for_status(|status| status.ready).await;
    let join_token = join_token(&managers[0], Role::Manager, 2).await;
    for manager in &managers[1..] {
        let steps = join(manager, &join_token, &address).await;
        let last = steps.last().expect("steps");
        assert_eq!(
            (last.step.as_str(), last.state()),
            ("raft", StepState::Done),
            "{steps:?}"
        );
        manager.wait_for_status(|status| status.ready).await;
    }
    let mut control = ControlClient::new(unix_socket::connect(&managers[2].socket));
    // The tolerance counts only the members that have just responded.
    let tolerant = async {
        loop {
            let status = control.get_cluster_status(GetClusterStatusRequest {}).await;
            let status = status.expect("the status is always available").into_inner();
            assert_eq!(status.members.iter().filter(|member| member.voter).count(), 3);
            if status.failure_tolerance == 1 {
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, tolerant)
        .await
        .expect("the cluster tolerates one failure");

    // A third join with a token for two uses is denied and leaves nothing behind.
    let directory = tempfile::tempdir().expect("a temporary directory");
    let late = start(directory.path());
    late.wait_for_status(|status| status.phase() == Phase::Uninitialized)
        .await;
    let steps = join(&late, &join_token, &address).await;
    assert_eq!(
        steps.last().map(|step| step.state()),
        Some(StepState::Failed),
        "{steps:?}"
    );
    late.shut_down().await;

    let left = managers[1].client().leave(LeaveRequest::default()).await;
    assert!(
        left.expect("two of three managers remain")
            .into_inner()
            .deregistered
    );
    let free = managers[1]
        .wait_for_status(|status| status.phase() == Phase::Uninitialized)
        .await;
    assert!(free.detail.contains("removed all of its data"), "{}", free.detail);
    let kept = std::fs::read_dir(directories[1].path())
        .expect("a directory")
        .flatten();
    let mut kept: Vec<_> = kept.map(|entry| entry.file_name()).collect();
    kept.sort();
    assert_eq!(kept, ["format-version", "manager.sock"]);
    let two = async {
        loop {
            let mut control = ControlClient::new(unix_socket::connect(&managers[2].socket));
            let status = control.get_cluster_status(GetClusterStatusRequest {}).await;
            if status.is_ok_and(|response| response.get_ref().members.len() == 2) {
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, two)
        .await
        .expect("the cluster shrinks to two members");
    for manager in managers {
        manager.shut_down().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_cluster_init_or_join_request_is_rejected_before_anything_is_written_to_disk() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let manager = start(directory.path());
    manager
        .wait_for_status(|status| status.phase() == Phase::Uninitialized)
        .await;
    let init_error = |request| async {
        manager
            .client()
            .init(request)
            .await
            .expect_err("init is rejected")
    };
    assert_eq!(code(&init_error(init("nowhere")).await), Some(Code::Invalid));
    assert_eq!(code(&init_error(init("0.0.0.0:7443")).await), Some(Code::Invalid));
    let busy = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let taken = busy.local_addr().expect("an address").to_string();
    let status = init_error(init(&taken)).await;
    assert!(status.message().contains(&taken), "{status}");
    let join = JoinRequest {
        join_token: "SWMTKN-1-x".to_owned(),
        addresses: vec![free_address()],
        listen: free_address(),
        ..Default::default()
    };
    let status = manager
        .client()
        .join(join)
        .await
        .expect_err("not a valid join token");
    assert_eq!(code(&status), Some(Code::BadJoinToken));
    assert!(!directory.path().join("keys").exists(), "a key file is left");
    manager
        .wait_for_status(|status| status.phase() == Phase::Uninitialized)
        .await;
    manager.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn second_daemon_on_same_data_directory_fails() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let first = start(directory.path());
    first.wait_for_status(|_| true).await;
    let second = timeout(TEST_TIMEOUT, start(directory.path()).handle)
        .await
        .expect("the daemon exits")
        .expect("no panic");
    let error = second.expect_err("the directory is in use");
    assert!(matches!(error, DaemonError::InUse(_)), "{error}");
    first.wait_for_status(|_| true).await;
    first.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_file_creates_the_cluster_once_and_only_the_secret_logs_in() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (data, file) = (
        directory.path().join("data"),
        directory.path().join("bootstrap.json"),
    );
    std::fs::create_dir(&data).expect("writable");
    let (address, cluster) = (free_address(), ClusterId::from_bytes([7; 16]));
    let secret = BootstrapSecret::generate().expect("random");
    let settings = serde_json::json!({
        "cluster_id": "07".repeat(16), "admin": "alice", "login_token_hash": *secret.hash_text(), "election_timeout_ms": 450,
    });
    std::fs::write(&file, settings.to_string()).expect("writable");
    let boot = || {
        start_with(&data, |config| {
            config.addresses.listen.clone_from(&address);
            config.init = Some(UnattendedInitOptions {
                file: file.clone(),
                name: "first".into(),
            });
        })
    };
    let manager = boot();
    let created = manager.wait_for_status(|status| status.ready).await;
    assert_eq!(
        (&*created.name, &created.cluster_id),
        ("first", &cluster.to_wire())
    );

    let other = BootstrapSecret::generate().expect("random");
    let unproved = fetch_bootstrap_token(&address, &other, cluster).await;
    assert_eq!(unproved.err().map(|error| error.code()), Some(Code::RootMismatch));
    // The second login is that of a client that was interrupted before it had stored its key.
    for _ in 0..2 {
        let token = fetch_bootstrap_token(&address, &secret, cluster)
            .await
            .expect("proved");
        let user = login(&token.parse().expect("a token"), &[], &SystemClock::start()).await;
        assert_eq!(user.expect("accepted").name, "alice");
    }
    manager.shut_down().await;

    // A crash right after the creation of the cluster leaves no marker.
    std::fs::remove_file(data.join("bootstrapped")).expect("the marker exists");
    let manager = boot();
    assert_eq!(
        manager.wait_for_status(|status| status.ready).await.node_id,
        created.node_id
    );
    manager
        .client()
        .leave(LeaveRequest { force: true })
        .await
        .expect("left");
    manager
        .wait_for_status(|status| status.phase() == Phase::Uninitialized)
        .await;
    manager.shut_down().await;

    let manager = boot();
    assert_eq!(
        manager.wait_for_status(|_| true).await.phase(),
        Phase::Uninitialized
    );
    manager.shut_down().await;
}
