//! Tests of joining a worker again that has lost its managers.

use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::peers::manager_search::request_list_by_name;
use bulkhead_identity::{CertificateAuthority, UnlockKey};
use bulkhead_proto::{NodeId, Role};

use super::support::{DAY_MS, now_ms, one_day_validity};
use super::*;

/// Starts a manager of `cluster` with another root CA, which was created at `created_ms`.
async fn manager_with_root(cluster: &TestClusterIdentity, created_ms: i64) -> FakeManager {
    let authority = CertificateAuthority::generate(cluster.id, created_ms).unwrap();
    let id = cluster.id;
    FakeManager::start(&Arc::new(TestClusterIdentity { authority, id })).await
}

/// Joins with the token of `issuer` at the address of `manager`, and returns the new node's ID or the error code.
async fn rejoin(
    node: &TestNode,
    issuer: &FakeManager,
    manager: &FakeManager,
) -> Result<Vec<u8>, Option<Code>> {
    rejoin_with(node, issuer.join_token_for_node(), manager).await
}

async fn rejoin_with(
    node: &TestNode,
    join_token: String,
    manager: &FakeManager,
) -> Result<Vec<u8>, Option<Code>> {
    let request = wire::JoinRequest {
        join_token,
        addresses: vec![manager.address.to_string()],
        ..Default::default()
    };
    let mut steps = node.client().join(request).await.unwrap().into_inner();
    loop {
        let step = with_timeout(steps.message()).await;
        let step = step.map_err(|status| bulkhead_proto::status_error::code(&status))?;
        let step = step.expect("the join ends with a node ID or an error");
        if !step.node_id.is_empty() {
            return Ok(step.node_id);
        }
    }
}

/// Restarts the worker, and returns its status once it looks for a manager.
async fn restart_without_manager(node: &TestNode) -> wire::LocalStatus {
    signal(node.worker(), Signal::KILL);
    let status = with_timeout(async {
        loop {
            let status = node.status().await;
            if status.phase() == wire::Phase::Member && !status.ready {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    Box::pin(status).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_rejoins_a_restored_cluster_but_not_a_removed_manager() {
    if !has_root() {
        return;
    }
    let cluster = TestClusterIdentity::new();
    let mut lost = FakeManager::start(&cluster).await;
    let removed = FakeManager::start(&cluster).await;
    // The dates of the root CAs do not matter.
    let mut restored = manager_with_root(&cluster, now_ms() - DAY_MS).await;
    let mut node = TestNode::start();
    let (_, session) = Box::pin(start_web_task(&node, &mut lost)).await;
    let old = node.status().await.node_id;
    let unused = Err(Some(Code::AlreadyMember));
    assert_eq!(
        rejoin(&node, &restored, &restored).await,
        unused,
        "it has a session"
    );

    drop((lost, session));
    let status = Box::pin(restart_without_manager(&node)).await;
    assert!(status.detail.contains("--for-node worker-1"));
    assert_eq!(rejoin(&node, &removed, &removed).await, unused, "an old token");
    assert_eq!(
        rejoin(&node, &restored, &removed).await,
        unused,
        "an impostor at the address"
    );
    // The worker has no record of a root CA that was retired while it ran release 0.1.
    let unrecorded = manager_with_root(&cluster, now_ms() - DAY_MS).await;
    assert_eq!(
        rejoin_with(&node, unrecorded.join_token(), &unrecorded).await,
        unused,
        "a token of release 0.1"
    );
    let tasks = || fs::read_dir(node.data().join("launcher/tasks")).unwrap().count();
    assert_eq!((node.status().await.node_id, tasks()), (old, 1));

    let new = rejoin(&node, &restored, &restored).await.unwrap();
    assert_eq!(tasks(), 0);
    assert_eq!(restored.session().await.node.to_wire(), new);
    assert_eq!(node.status().await.name, "worker-1");

    drop(restored);
    Box::pin(restart_without_manager(&node)).await;
    assert_eq!(
        rejoin(&node, &removed, &removed).await,
        unused,
        "a former root CA"
    );
    assert!(node.terminate());
}

/// Checks which tokens a worker accepts once `lock_out` has made its key file unusable. It gets that file's path and content.
async fn check_tokens_of_locked_out_worker(lock_out: fn(&Path, KeyFile)) {
    let cluster = TestClusterIdentity::new();
    let mut lost = FakeManager::start(&cluster).await;
    let removed = FakeManager::start(&cluster).await;
    let foreign = FakeManager::start(&TestClusterIdentity::new()).await;
    let mut restored = manager_with_root(&cluster, now_ms()).await;
    let mut node = TestNode::start();
    let (_, session) = Box::pin(join(&node, &mut lost)).await;
    assert!(node.terminate());
    drop((lost, session));
    let path = node.data().join("worker/node.key");
    let file = KeyFile::parse(&fs::read(&path).unwrap(), &path, None).unwrap();
    let old_root = bulkhead_proto::ids::base32_lower().encode(file.credentials.bundle.roots()[0].der());
    lock_out(&path, file);
    node.start_again();
    Box::pin(with_timeout(async {
        while !node.status().await.detail.contains("--for-node worker-1") {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }))
    .await;

    let before = fs::read(&path).unwrap();
    assert_eq!(rejoin(&node, &removed, &removed).await, Err(Some(Code::NotReady)));
    assert_eq!(
        rejoin(&node, &foreign, &foreign).await,
        Err(Some(Code::AlreadyMember))
    );
    let unrecorded = manager_with_root(&cluster, now_ms() - DAY_MS).await;
    assert_eq!(
        rejoin_with(&node, unrecorded.join_token(), &unrecorded).await,
        Err(Some(Code::NotReady)),
        "a token of release 0.1"
    );
    assert_eq!(fs::read(&path).unwrap(), before);

    let new = rejoin(&node, &restored, &restored).await.unwrap();
    assert_eq!(restored.session().await.node.to_wire(), new);
    assert_eq!(
        fs::read(path.with_extension("roots")).unwrap(),
        old_root.into_bytes()
    );
    assert!(node.terminate());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_token_does_not_lead_a_rejected_clone_to_a_removed_manager() {
    if !has_root() {
        return;
    }
    Box::pin(check_tokens_of_locked_out_worker(|path, file| {
        let marker = path.with_file_name("clone-of");
        fs::write(&marker, file.subject().node.to_string()).unwrap();
        fs::set_permissions(&marker, fs::Permissions::from_mode(0o644)).unwrap();
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_token_does_not_lead_a_worker_without_its_host_key_to_a_removed_manager() {
    if !has_root() {
        return;
    }
    Box::pin(check_tokens_of_locked_out_worker(|path, mut file| {
        file.lock = UnlockKey::from_bytes(1, &[7; 32]);
        fs::write(path, file.encode().unwrap().as_slice()).unwrap();
    }))
    .await;
}

fn name_of(manager: &FakeManager) -> String {
    format!("localhost:{}", manager.address.port())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_was_off_while_all_managers_were_replaced_returns_through_their_name() {
    if !has_root() {
        return;
    }
    let cluster = TestClusterIdentity::new();
    let mut old = FakeManager::start(&cluster).await;
    let mut new = FakeManager::start(&cluster).await;
    new.list_itself();
    let mut node = TestNode::start();
    let (_, session) = Box::pin(join(&node, &mut old)).await;
    let id = session.node;
    drop((old, session));
    node.restart_with(&format!("--manager {}", name_of(&new))).await;
    assert_eq!(new.session().await.node, id);
    assert!(node.terminate());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_of_the_managers_overrules_neither_the_known_managers_nor_the_root_ca() {
    let cluster = TestClusterIdentity::new();
    let known = FakeManager::start(&cluster).await;
    let other = FakeManager::start(&cluster).await;
    let impostor = manager_with_root(&cluster, now_ms()).await;
    let [present, found, _] = [&known, &other, &impostor].map(FakeManager::list_itself);
    let gone = wire::ManagerAddress {
        address: "127.0.0.1:1".into(),
        ..present.clone()
    };
    let identity = cluster.identity(NodeId::from_bytes([1; 16]), Role::Worker, one_day_validity());
    let current = identity.current();
    for (entry, named, expected) in [
        (present, &other, Some(None)),
        (gone.clone(), &impostor, None),
        (gone, &other, Some(Some(vec![found]))),
    ] {
        let (name, entries) = (name_of(named), [entry]);
        let listed = Box::pin(request_list_by_name(&current, &name, &entries)).await;
        assert_eq!(listed.ok(), expected);
    }
}
