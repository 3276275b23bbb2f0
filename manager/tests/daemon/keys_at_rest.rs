//! Tests of autolock and of the keys on a manager's disk.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::{CertificateAuthority, UnlockKey};
use bulkhead_platform::environment::{Clock as _, SystemClock, SystemEntropy};
use bulkhead_platform::unix_socket;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{
    ConfirmUnlockKeyRequest, GetClusterStatusRequest, GetUnlockKeyRequest, InitRequest, Kind, ListRequest,
    Node, Phase, Role, RotateRootRequest, RotateUnlockKeyRequest, StepState, UnlockRequest,
    UpdateClusterRequest,
};
use bulkhead_proto::{ClusterId, Code};
use tokio::time::{sleep, timeout};

use super::{
    RequestIdGenerator, RunningManager, TEST_TIMEOUT, code, free_address, init, join, join_token, start,
    start_with,
};

/// Returns the path and content of every regular file under a directory.
fn files(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).expect("a directory").flatten() {
        let path = entry.path();
        let kind = entry.file_type().expect("a kind");
        if kind.is_dir() {
            found.extend(files(&path));
        } else if kind.is_file() {
            match std::fs::read(&path) {
                // A running manager has renamed its temporary file.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                content => found.push((path, content.expect("readable"))),
            }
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
    let error = control
        .get_cluster_status(GetClusterStatusRequest {})
        .await
        .expect_err("a locked manager does not serve the control API");
    assert_eq!(code(&error), Some(Code::Locked));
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
