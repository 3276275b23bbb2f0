//! Tests of enrollment, re-enrollment and renewal, including rate limits.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_renewed_its_key_after_the_backup_can_rejoin_the_restored_cluster() {
    let manager = TestManager::start().await;
    let one = manager.add_node(Role::Worker, "one").await;
    let listed = one.current().certificate.clone();
    let state = manager.replica.state();
    let cluster = state.cluster().expect("initialized").clone();
    // A key and certificate that were issued after the backup was taken.
    let (node_key, public) = generate_key();
    let validity = CertificateValidity {
        not_before: listed.not_before_ms() + 30_000,
        not_after: listed.not_after_ms(),
    };
    let newer = crate::testing::issue(
        &manager.key_ring,
        &cluster,
        one.subject().node,
        Role::Worker,
        &public,
        validity,
    );
    let credentials = Credentials {
        key: node_key,
        certificate: Certificate::from_der(&newer.certificate).expect("a valid certificate"),
        chain: Vec::new(),
        bundle: manager.bundle.clone(),
    };
    let reenroll = async |credentials: &Credentials| {
        reenroll(
            credentials,
            &manager.address,
            ExpectedServerIdentity::AnyManager,
            &SystemEntropy,
        )
        .await
    };
    let error = reenroll(&credentials)
        .await
        .expect_err("the cluster was not restored");
    assert!(is_rejected_with(&error, "BH-E0046"), "{error:?}");
    let restored = Cluster {
        reenroll_until: i64::try_from(manager.clock.wall_millis()).expect("the time fits in i64") + 60_000,
        ..cluster
    };
    let replace = Step::Replace(restored.into_object());
    manager
        .commit(vec![Change {
            change: Some(replace),
        }])
        .await;
    // A certificate is public, so the client must prove possession of the key.
    let (unknown_key, _) = generate_key();
    let forged = Credentials {
        key: unknown_key,
        certificate: credentials.certificate.clone(),
        chain: Vec::new(),
        bundle: manager.bundle.clone(),
    };
    let error = reenroll(&forged).await.expect_err("another key");
    assert!(is_rejected_with(&error, "BH-E0046"), "{error:?}");
    let reenrolled = reenroll(&credentials)
        .await
        .expect("the worker proves possession of a newer key");
    assert_eq!(reenrolled.certificate.subject(), one.subject());
    let state = manager.replica.state();
    let record = state.node(one.subject().node).expect("listed");
    assert!(record.keys.iter().any(|listed| listed.key_id == newer.key_id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reenrollment_requires_the_key_that_the_cluster_recorded_for_the_node() {
    let manager = TestManager::start().await;
    let (one, two) = (
        manager.add_node(Role::Worker, "one").await,
        manager.add_node(Role::Worker, "two").await,
    );
    let reenroll = async |credentials: &Credentials| {
        reenroll(
            credentials,
            &manager.address,
            ExpectedServerIdentity::AnyManager,
            &SystemEntropy,
        )
        .await
    };
    let reenrolled = reenroll(&one.current())
        .await
        .expect("the key is in the node's record");
    assert_eq!(reenrolled.certificate.subject(), one.subject());
    // Present another node's certificate with a key that is not listed for that node.
    let (unknown_key, _) = generate_key();
    let as_two = |key| Credentials {
        key,
        certificate: two.current().certificate.clone(),
        chain: Vec::new(),
        bundle: manager.bundle.clone(),
    };
    let of_one = bulkhead_identity::PrivateKey::from_pkcs8(one.current().key.pkcs8()).expect("a key");
    for forged in [as_two(unknown_key), as_two(of_one)] {
        let error = reenroll(&forged).await.expect_err("not that node's key");
        assert!(is_rejected_with(&error, "BH-E0046"), "{error:?}");
    }
    manager.remove(two.subject().node).await;
    let error = reenroll(&two.current()).await.expect_err("removed");
    assert!(is_rejected_with(&error, "BH-E0046"), "{error:?}");

    // Send one request with an invalid challenge, and one with an invalid signature.
    let mut client = EnrollmentClient::new(manager.anonymous());
    let root = client
        .get_root(GetRootRequest {})
        .await
        .expect("open to anyone")
        .into_inner();
    let (node_key, _) = generate_key();
    for challenge in [vec![0; 56], root.challenge] {
        let forged = ReenrollRequest {
            node_id: one.subject().node.to_wire(),
            key_id: one.current().key.key_id().to_wire(),
            csr: node_key.csr().expect("signed"),
            challenge,
            signature: vec![7; 70],
            request_id: vec![6; 16],
            ..Default::default()
        };
        let error = client.reenroll(forged).await.expect_err("no proof");
        assert_eq!(code(&error), "BH-E0046");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_missed_many_root_rotations_over_years_reenrolls_only_at_a_pinned_manager() {
    use bulkhead_identity::peers::manager_search::request_current_list;
    use bulkhead_identity::x509::bundle::RootCertificate;
    use bulkhead_identity::{CertificateAuthority, PinnedKeys, TrustBundle};

    let manager = TestManager::start().await;
    let worker = manager.add_node(Role::Worker, "one").await;
    let current = worker.current();
    let cluster = manager.replica.state().cluster().expect("initialized").clone();
    let generate = |_| CertificateAuthority::generate(manager.cluster, 0).expect("a root");
    let old_roots: Vec<CertificateAuthority> = (0..8).map(generate).collect();
    let successors = old_roots[1..].iter().map(CertificateAuthority::root_der);
    let successors = successors.chain([cluster.root_certificate.as_slice()]);
    let cross = |(old, new): (&CertificateAuthority, &[u8])| {
        let new = RootCertificate::from_der(new).expect("a root");
        old.cross_sign(&new, 0).expect("signed")
    };
    let root_history = old_roots.iter().zip(successors).map(cross).collect();
    let public = current.certificate.public_key().expect("a key");
    let expired = old_roots[0]
        .issue(&worker.subject(), &public, 0, 1_000)
        .expect("signed");
    let away = Credentials {
        certificate: Certificate::from_der(&expired).expect("a certificate"),
        bundle: TrustBundle::from_ders(vec![old_roots[0].root_der().to_vec()]).expect("a root"),
        ..Credentials::clone(&current)
    };
    let try_reenroll = async |is_pinned: bool| {
        let expect = ExpectedServerIdentity::Pinned(PinnedKeys::from_fn(move |_, _| is_pinned));
        reenroll(&away, &manager.address, expect, &SystemEntropy).await
    };
    // A rotation away from a compromised root CA leaves no history.
    let error = try_reenroll(true).await.expect_err("no history");
    assert!(
        matches!(error, CertificateRenewalError::UntrustedRoot),
        "{error:?}"
    );

    let mut record = manager
        .replica
        .state()
        .node(worker.subject().node)
        .expect("listed")
        .clone();
    (record.keys[0].certificate, record.keys[0].not_after) = (expired, 1_000);
    let changes = vec![
        bulkhead_raft::state::replace(record),
        bulkhead_raft::state::replace(Cluster {
            root_history,
            ..cluster
        }),
    ];
    manager.commit(changes).await;
    let error = try_reenroll(false)
        .await
        .expect_err("a history does not authenticate a manager");
    assert!(error.is_undecided(), "{error:?}");
    // `node update --manager` gives the pinned keys to a worker that knows none of the current managers.
    let listed = request_current_list(&away, std::slice::from_ref(&manager.address)).await;
    assert_eq!(listed, Ok(crate::ca::manager_addresses(&manager.replica.state())));
    let returned = try_reenroll(true).await.expect("the key is listed");
    assert_eq!(returned.bundle.ders(), manager.bundle.ders());
}

fn is_rejected_with(error: &CertificateRenewalError, wanted: &str) -> bool {
    matches!(error, CertificateRenewalError::Rpc(status) if code(status) == wanted)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_use_join_token_admits_only_one_key_but_allows_that_key_to_retry() {
    let manager = TestManager::start().await;
    let join_token = manager.join_token(WireRole::Worker, 1).await;
    let mut client = EnrollmentClient::new(manager.anonymous());
    let (node_key, _) = generate_key();
    let request = |secret: &[u8], csr: Vec<u8>| EnrollRequest {
        join_token_secret: secret.to_vec(),
        csr,
        role: WireRole::Worker.into(),
        request_id: vec![5; 16],
        name: "w".into(),
        description: Some(NodeDescription::of_this_release()),
        ..Default::default()
    };
    let csr = node_key.csr().expect("signed");
    // Wrong guesses from the same address do not delay a client with a valid token.
    for _ in 0..50 {
        let wrong = client
            .enroll(request(&[0; 16], csr.clone()))
            .await
            .expect_err("a wrong join token");
        assert_eq!(
            (wrong.code(), code(&wrong)),
            (tonic::Code::PermissionDenied, "BH-E0081")
        );
    }
    let first = client
        .enroll(request(&join_token, csr.clone()))
        .await
        .expect("admitted")
        .into_inner();
    let again = client
        .enroll(request(&join_token, csr))
        .await
        .expect("the same key")
        .into_inner();
    assert_eq!(
        (&first.certificate, &first.node_id),
        (&again.certificate, &again.node_id)
    );
    assert_eq!((first.managers.len(), first.role()), (1, WireRole::Worker));
    let other = client
        .enroll(request(&join_token, generate_key().0.csr().expect("signed")))
        .await
        .expect_err("the join token is used up");
    assert_eq!(code(&other), "BH-E0083");

    // The certificate grants a worker's permissions and no others.
    let worker = crate::testing::identity(node_key, &first.certificate, &manager.bundle);
    let channel = manager.channel(&worker);
    let denied = |status: Status| assert_eq!(status.code(), tonic::Code::PermissionDenied, "{status:?}");
    denied(
        ControlClient::new(channel.clone())
            .list_objects(ListRequest::default())
            .await
            .expect_err("a worker is not an administrator"),
    );
    denied(
        PeerClient::new(channel.clone())
            .read_index(ReadIndexRequest::default())
            .await
            .expect_err("a worker is not a manager"),
    );
    denied(
        RaftClient::new(channel.clone())
            .vote(RaftMessage::default())
            .await
            .expect_err("a worker is not a manager"),
    );
    let mut dispatcher = DispatcherClient::new(channel);
    let (renewed_key, _) = generate_key();
    let renewed = dispatcher
        .renew(RenewRequest {
            csr: renewed_key.csr().expect("signed"),
            request_id: vec![6; 16],
            ..Default::default()
        })
        .await
        .expect("its own certificate")
        .into_inner();
    let renewed = crate::testing::identity(renewed_key, &renewed.certificate, &manager.bundle);
    assert_eq!(renewed.subject(), worker.subject());
    TestWorkerClient::connect(&manager, &renewed)
        .await
        .assignments()
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_renewals_are_rate_limited_but_retries_are_not() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "worker-1").await;
    let mut client = DispatcherClient::new(manager.channel(&identity));
    let request = |id: u8| RenewRequest {
        csr: generate_key().0.csr().expect("signed"),
        request_id: vec![id; 16],
        ..Default::default()
    };
    // Retry as a client does after a lost response or an error from a stale manager.
    let same = request(1);
    let first = client
        .renew(same.clone())
        .await
        .expect("the first renewal succeeds")
        .into_inner();
    for _ in 0..8 {
        let again = client
            .renew(same.clone())
            .await
            .expect("a retry succeeds")
            .into_inner();
        assert_eq!(again.certificate, first.certificate);
    }
    for id in 2..=5 {
        client
            .renew(request(id))
            .await
            .expect("five renewals are allowed");
    }
    let error = client
        .renew(request(6))
        .await
        .expect_err("the rate limit is exceeded");
    assert_eq!(error.code(), tonic::Code::ResourceExhausted, "{error:?}");
}
