//! Runs the manager daemon in-process and tests its local socket before, during and after cluster membership.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::user::{BootstrapSecret, fetch_bootstrap_token, login};
use bulkhead_identity::{CertificateAuthority, UnlockKey};
use bulkhead_manager::daemon::{self, DaemonError, ManagerConfig, UnattendedInitOptions};
use bulkhead_platform::environment::{Clock as _, SystemClock, SystemEntropy};
use bulkhead_platform::unix_socket;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::{
    ConfirmUnlockKeyRequest, CreateJoinTokenRequest, GetClusterStatusRequest, GetLocalStatusRequest,
    GetUnlockKeyRequest, InitRequest, JoinProgress, JoinRequest, Kind, LeaveRequest, ListRequest,
    LocalStatus, Node, Phase, Role, RotateRootRequest, RotateUnlockKeyRequest, StepState, UnlockRequest,
    UpdateClusterRequest,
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

fn start_with(data: &Path, configure: impl FnOnce(&mut ManagerConfig)) -> RunningManager {
    let stop = CancellationToken::new();
    let socket = data.join("manager.sock");
    let mut config = ManagerConfig {
        data: data.to_owned(),
        socket: socket.clone(),
        join: None,
        init: None,
        addresses: bulkhead_proto::wire::SetAddressesRequest::default(),
        unlock_key_file: None,
        host_key_file: None,
        audit_sink: None,
        metrics_address: None,
        role: bulkhead_proto::Role::Manager,
    };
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
    let status = control
        .get_cluster_status(GetClusterStatusRequest {})
        .await
        .expect("the status is always available");
    let status = status.into_inner();
    assert_eq!(
        (
            status.members.iter().filter(|member| member.voter).count(),
            status.failure_tolerance
        ),
        (3, 1)
    );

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

/// Returns the path and content of every regular file under a directory.
fn files(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).expect("a directory").flatten() {
        let path = entry.path();
        let kind = entry.file_type().expect("a kind");
        if kind.is_dir() {
            found.extend(files(&path));
        } else if kind.is_file() {
            found.push((path.clone(), std::fs::read(&path).expect("readable")));
        }
    }
    found
}

/// Returns the manager's secret keys: data keys, envelope key, unlock key and identity key.
fn secrets(directory: &Path, unlock: &UnlockKey) -> Vec<Vec<u8>> {
    let keys = KeyFile::open(&directory.join("keys"), Some(unlock)).expect("its own unlock key");
    let part = keys.manager.as_ref().expect("manager keys");
    let previous = part.previous_data_key.iter().map(|key| key.to_vec());
    [
        part.data_key.to_vec(),
        part.envelope_key.to_vec(),
        unlock.expose().to_vec(),
        keys.credentials.key.pkcs8().to_vec(),
    ]
    .into_iter()
    .chain(previous)
    .collect()
}

fn assert_not_on_disk(directory: &Path, secrets: &[Vec<u8>]) {
    for (path, content) in files(directory) {
        for secret in secrets {
            let found = content
                .windows(secret.len())
                .any(|window| window == secret.as_slice());
            assert!(!found, "found a plaintext key in {}", path.display());
        }
    }
}

/// Rotates the unlock key, waits until everything on disk is re-encrypted, and returns the new key.
async fn rotate_unlock_key(manager: &RunningManager) -> UnlockKey {
    let mut control = ControlClient::new(unix_socket::connect(&manager.socket));
    let request = RotateUnlockKeyRequest {
        request_id: RequestIdGenerator::next(),
    };
    control
        .rotate_unlock_key(request)
        .await
        .expect("autolock is enabled");
    confirm_unlock_key(manager).await
}

/// Confirms the newest unlock key, waits until everything on disk is re-encrypted, and returns that key.
async fn confirm_unlock_key(manager: &RunningManager) -> UnlockKey {
    let mut control = ControlClient::new(unix_socket::connect(&manager.socket));
    let response = control.get_unlock_key(GetUnlockKeyRequest::default()).await;
    let newest: UnlockKey = response
        .expect("a key")
        .into_inner()
        .unlock_key
        .parse()
        .expect("a key");
    let confirm = ConfirmUnlockKeyRequest {
        request_id: RequestIdGenerator::next(),
        generation: newest.generation(),
    };
    control
        .confirm_unlock_key(confirm)
        .await
        .expect("it is the newest");
    let settled = async {
        loop {
            let status = control.get_cluster_status(GetClusterStatusRequest {}).await;
            let status = status.expect("the status is always available").into_inner();
            let member = &status.members[0];
            if (member.unlock_key_generation, member.resealed) == (newest.generation(), status.reseal) {
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, settled)
        .await
        .expect("the manager switches to the new key");
    newest
}

#[tokio::test(flavor = "multi_thread")]
async fn autolocked_manager_has_no_plaintext_keys_and_waits_for_unlock() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let manager = start(directory.path());
    manager
        .wait_for_status(|status| status.phase() == Phase::Uninitialized)
        .await;
    let request = InitRequest {
        autolock: true,
        ..init(&free_address())
    };
    let response = manager
        .client()
        .init(request)
        .await
        .expect("init succeeds")
        .into_inner();
    manager.wait_for_status(|status| status.ready).await;
    let first: UnlockKey = response.unlock_key.parse().expect("an unlock key");
    let before = secrets(directory.path(), &first);
    assert_not_on_disk(directory.path(), &before);
    manager.shut_down().await;

    let manager = start(directory.path());
    let locked = manager
        .wait_for_status(|status| status.phase() == Phase::Locked)
        .await;
    assert_eq!(
        (locked.unlock_key_generation, locked.ready, locked.name.as_str()),
        (1, false, "first")
    );
    let unlock = async |manager: &RunningManager, key: &UnlockKey| {
        let unlock_key = key.to_text().to_string();
        manager.client().unlock(UnlockRequest { unlock_key }).await
    };
    let wrong = UnlockKey::generate(1, &SystemEntropy).expect("random bytes");
    let error = unlock(&manager, &wrong).await.expect_err("another key");
    assert_eq!(code(&error), Some(Code::WrongUnlockKey));
    let error = manager
        .client()
        .init(init(&free_address()))
        .await
        .expect_err("locked");
    assert_eq!(code(&error), Some(Code::Locked));
    let mut control = ControlClient::new(unix_socket::connect(&manager.socket));
    control
        .get_cluster_status(GetClusterStatusRequest {})
        .await
        .expect_err("a locked manager does not serve the control API");
    unlock(&manager, &first).await.expect("its own key");
    manager.wait_for_status(|status| status.ready).await;

    let second = rotate_unlock_key(&manager).await;
    manager.shut_down().await;
    let after = secrets(directory.path(), &second);
    assert_ne!(after[0], before[0], "the data key was not rotated");
    assert_eq!(after.len(), 4, "the previous data key is still needed");
    assert_not_on_disk(directory.path(), &[before, after].concat());

    let manager = start(directory.path());
    manager
        .wait_for_status(|status| status.phase() == Phase::Locked)
        .await;
    let error = unlock(&manager, &first)
        .await
        .expect_err("the previous unlock key");
    assert!(error.message().contains("unlock key 2"), "{error}");
    unlock(&manager, &second).await.expect("its own key");
    manager.wait_for_status(|status| status.ready).await;
    let off = UpdateClusterRequest {
        request_id: RequestIdGenerator::next(),
        autolock: Some(false),
        ..Default::default()
    };
    let mut control = ControlClient::new(unix_socket::connect(&manager.socket));
    control
        .update_cluster(off)
        .await
        .expect("autolock can be disabled");
    let open = async {
        while KeyFile::load(&directory.path().join("keys")).is_err() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, open)
        .await
        .expect("the key file is no longer encrypted");
    manager.shut_down().await;
    let manager = start(directory.path());
    manager.wait_for_status(|status| status.ready).await;
    manager.shut_down().await;
}

/// Starts a manager on a host that provides a host key of the hexadecimal digit `digit`.
fn start_on_host(data: &Path, host: &Path, digit: &str) -> RunningManager {
    let file = host.join("host-keys");
    std::fs::write(&file, digit.repeat(64)).expect("writable");
    start_with(data, |config| config.host_key_file = Some(file))
}

/// Returns the IDs of the keys that the cluster accepts from its only node.
async fn accepted_keys(manager: &RunningManager) -> Vec<Vec<u8>> {
    let mut control = ControlClient::new(unix_socket::connect(&manager.socket));
    let listed = control.list_objects(ListRequest::of(Kind::Node)).await;
    let listed = listed.expect("the manager is ready").into_inner();
    let node = listed.objects.iter().find_map(|item| item.of::<Node>());
    Vec::from_iter(node.expect("a node").keys.iter().map(|key| key.key_id.clone()))
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_unlocks_itself_only_on_its_own_host_and_survives_the_loss_of_its_host_key() {
    let [directory, host] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let (data, host) = (directory.path(), host.path());
    let manager = start(data);
    assert!(!manager.wait_for_status(|_| true).await.has_host_key);
    manager
        .client()
        .init(init(&free_address()))
        .await
        .expect("init succeeds");
    manager.shut_down().await;
    // As after an upgrade, the host key alone locks nothing.
    let manager = start_on_host(data, host, "a");
    let running = manager
        .wait_for_status(|status| status.ready && status.leader)
        .await;
    assert!(running.has_host_key);
    let plaintext = KeyFile::load(&data.join("keys")).expect("autolock is off");
    let exposed = plaintext.credentials.key.key_id().to_wire();
    assert!(accepted_keys(&manager).await.contains(&exposed));

    let on = UpdateClusterRequest {
        request_id: RequestIdGenerator::next(),
        autolock: Some(true),
        ..Default::default()
    };
    let mut control = ControlClient::new(unix_socket::connect(&manager.socket));
    control.update_cluster(on).await.expect("autolock can be enabled");
    drop(control);
    confirm_unlock_key(&manager).await;
    let retired = async {
        while accepted_keys(&manager).await.contains(&exposed) {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TEST_TIMEOUT, retired)
        .await
        .expect("the cluster discards the key of the plaintext file");
    let unlock_key = rotate_unlock_key(&manager).await;
    manager.shut_down().await;
    let current = secrets(data, &unlock_key);
    assert_ne!(
        current[0],
        plaintext
            .manager
            .as_ref()
            .expect("manager keys")
            .data_key
            .to_vec()
    );

    let manager = start_on_host(data, host, "a");
    manager.wait_for_status(|status| status.ready).await;
    manager.shut_down().await;

    // This is a stolen disk, or a replaced TPM.
    let manager = start_on_host(data, host, "b");
    let locked = manager.wait_for_status(|_| true).await;
    assert_eq!(locked.phase(), Phase::Locked);
    assert!(locked.detail.contains("TPM"), "{}", locked.detail);
    let unlock = UnlockRequest {
        unlock_key: unlock_key.to_text().to_string(),
    };
    manager.client().unlock(unlock).await.expect("its own key");
    manager.shut_down().await;
    let manager = start_on_host(data, host, "b");
    manager.wait_for_status(|status| status.ready).await;
    manager.shut_down().await;
    assert_not_on_disk(data, &[unlock_key.expose().to_vec(), vec![0xbb; 32]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn autolock_that_init_chose_locks_only_the_managers_that_have_had_a_host_key() {
    let [sealed_data, plain_data, host] =
        [(); 3].map(|()| tempfile::tempdir().expect("a temporary directory"));
    let sealed = start_on_host(sealed_data.path(), host.path(), "a");
    sealed.wait_for_status(|_| true).await;
    let address = free_address();
    let created = sealed.client().init(init(&address)).await;
    let unlock_key = created.expect("init succeeds").into_inner().unlock_key;
    sealed.shut_down().await;

    // The TPM has failed.
    let sealed = start(sealed_data.path());
    assert_eq!(sealed.wait_for_status(|_| true).await.phase(), Phase::Locked);
    let unlocked = sealed.client().unlock(UnlockRequest { unlock_key }).await;
    unlocked.expect("the key that init returned");
    sealed
        .wait_for_status(|status| status.ready && status.leader)
        .await;

    let plain = start(plain_data.path());
    plain.wait_for_status(|_| true).await;
    let token = join_token(&sealed, Role::Manager, 1).await;
    let steps = join(&plain, &token, &address).await;
    assert_eq!(
        steps.last().map(|step| step.state()),
        Some(StepState::Done),
        "{steps:?}"
    );
    let opens = async {
        while KeyFile::load(&plain_data.path().join("keys")).is_err() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, opens)
        .await
        .expect("a manager without a TPM restarts without a person");
    plain.shut_down().await;
    sealed.shut_down().await;
    KeyFile::load(&sealed_data.path().join("keys")).expect_err("a failed TPM exposes no key");
}

#[tokio::test(flavor = "multi_thread")]
async fn root_ca_key_is_not_on_a_managers_disk_in_plaintext() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let manager = start(directory.path());
    manager.wait_for_status(|_| true).await;
    manager
        .client()
        .init(init(&free_address()))
        .await
        .expect("init succeeds");
    let status = manager.wait_for_status(|status| status.ready).await;
    let cluster = ClusterId::try_from(status.cluster_id.as_slice()).expect("an ID");
    let root = CertificateAuthority::generate(cluster, SystemClock::start().now_ms()).expect("random");
    let import = RotateRootRequest {
        request_id: RequestIdGenerator::next(),
        root: root.root_der().to_vec(),
        root_key: root.key_pkcs8().to_vec(),
        ..Default::default()
    };
    let mut control = ControlClient::new(unix_socket::connect(&manager.socket));
    control.rotate_root(import).await.expect("the root is imported");
    let signs = async {
        loop {
            let status = control.get_cluster_status(GetClusterStatusRequest {}).await;
            if status.is_ok_and(|status| status.get_ref().roots == [root.root_der().to_vec()]) {
                return;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TEST_TIMEOUT, signs)
        .await
        .expect("the imported root replaces the first");
    drop(control);
    manager.shut_down().await;
    // The private scalar follows the header of its OCTET STRING (RFC 5915 §3), whatever encoding surrounds it.
    let pkcs8 = root.key_pkcs8();
    let header = pkcs8.windows(5).position(|bytes| bytes == [2, 1, 1, 4, 32]);
    let scalar = &pkcs8[header.expect("an EC private key") + 5..][..32];
    assert_not_on_disk(directory.path(), &[scalar.to_vec()]);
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
