//! Who gets in, with which key, and how often it may ask.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operators_right_ends_when_it_was_given_until() {
    let manager = Manager::start().await;
    let operator = manager
        .admitted_for(Role::Operator, "an-hour", Duration::from_secs(3_600))
        .await;
    let ends = operator.current().certificate.not_after_ms();
    let (own, _) = key();
    let request = RenewRequest {
        csr: own.csr().expect("signed"),
        request_id: vec![5; 16],
        ..Default::default()
    };
    let renewed = DispatcherClient::new(manager.channel(&operator))
        .renew(request)
        .await;
    let renewed = renewed.expect("it is listed").into_inner();
    let renewed = Certificate::from_der(&renewed.certificate).expect("of the profile");
    assert_eq!(renewed.not_after_ms(), ends);
    let back = come_back(
        &operator.current(),
        &manager.address,
        Expect::AnyManager,
        &SystemEntropy,
    )
    .await;
    assert_eq!(back.expect("it is listed").certificate.not_after_ms(), ends);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restore_a_worker_comes_back_with_a_key_that_the_state_is_too_old_for() {
    let manager = Manager::start().await;
    let one = manager.admitted(Role::Worker, "one").await;
    let listed = one.current().certificate.clone();
    let state = manager.replica.state();
    let cluster = state.cluster().expect("founded").clone();
    // What it was given after the backup was made.
    let (own, public) = key();
    let validity = Validity {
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
        key: own,
        certificate: Certificate::from_der(&newer.certificate).expect("of the profile"),
        chain: Vec::new(),
        bundle: manager.bundle.clone(),
    };
    let ask = async |credentials: &Credentials| {
        come_back(credentials, &manager.address, Expect::AnyManager, &SystemEntropy).await
    };
    let refused = ask(&credentials).await.expect_err("no restore");
    assert!(refused_with(&refused, "BH-E0046"), "{refused:?}");
    let restored = Cluster {
        return_until: i64::try_from(manager.clock.wall_millis()).expect("this age") + 60_000,
        ..cluster
    };
    let replace = Step::Replace(restored.into_object());
    manager
        .commit(vec![Change {
            change: Some(replace),
        }])
        .await;
    // The certificate alone is public: the key must be proved.
    let (stranger, _) = key();
    let forged = Credentials {
        key: stranger,
        certificate: credentials.certificate.clone(),
        chain: Vec::new(),
        bundle: manager.bundle.clone(),
    };
    let refused = ask(&forged).await.expect_err("another key");
    assert!(refused_with(&refused, "BH-E0046"), "{refused:?}");
    let back = ask(&credentials).await.expect("it proves a newer key");
    assert_eq!(back.certificate.subject(), one.subject());
    let state = manager.replica.state();
    let record = state.node(one.subject().node).expect("listed");
    assert!(record.keys.iter().any(|it| it.key_id == newer.key_id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_committed_key_brings_its_own_node_back() {
    let manager = Manager::start().await;
    let (one, two) = (
        manager.admitted(Role::Worker, "one").await,
        manager.admitted(Role::Worker, "two").await,
    );
    let ask = async |credentials: &Credentials| {
        come_back(credentials, &manager.address, Expect::AnyManager, &SystemEntropy).await
    };
    let back = ask(&one.current()).await.expect("it is listed");
    assert_eq!(back.certificate.subject(), one.subject());
    // Its certificate says who it would be; the key is one's own, and not listed for that node.
    let (stranger, _) = key();
    let as_two = |key| Credentials {
        key,
        certificate: two.current().certificate.clone(),
        chain: Vec::new(),
        bundle: manager.bundle.clone(),
    };
    let of_one = bulkhead_identity::Key::from_pkcs8(one.current().key.pkcs8()).expect("a key");
    for forged in [as_two(stranger), as_two(of_one)] {
        let refused = ask(&forged).await.expect_err("not that node's key");
        assert!(refused_with(&refused, "BH-E0046"), "{refused:?}");
    }
    manager.remove(two.subject().node).await;
    let refused = ask(&two.current()).await.expect_err("removed");
    assert!(refused_with(&refused, "BH-E0046"), "{refused:?}");

    // A request without a challenge of this manager, and one whose signature is another's.
    let mut client = EnrolmentClient::new(manager.anonymous());
    let root = client
        .get_root(GetRootRequest {})
        .await
        .expect("open to anyone")
        .into_inner();
    let (own, _) = key();
    for challenge in [vec![0; 56], root.challenge] {
        let forged = ReturnRequest {
            node_id: one.subject().node.to_wire(),
            key_id: one.current().key.key_id().to_wire(),
            csr: own.csr().expect("signed"),
            challenge,
            signature: vec![7; 70],
            request_id: vec![6; 16],
            ..Default::default()
        };
        let refused = client.r#return(forged).await.expect_err("no proof");
        assert_eq!(code(&refused), "BH-E0046");
    }
}

fn refused_with(error: &ComebackError, wanted: &str) -> bool {
    matches!(error, ComebackError::Refused(status) if code(status) == wanted)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ticket_admits_one_key_and_the_same_key_again() {
    let manager = Manager::start().await;
    let ticket = manager.ticket(WireRole::Worker, 1).await;
    let mut client = EnrolmentClient::new(manager.anonymous());
    let (own, _) = key();
    let request = |secret: &[u8], csr: Vec<u8>| EnrolRequest {
        ticket_secret: secret.to_vec(),
        csr,
        role: WireRole::Worker.into(),
        request_id: vec![5; 16],
        name: "w".into(),
        ..Default::default()
    };
    let csr = own.csr().expect("signed");
    // However many guess at the same address: the one with a right ticket does not wait for them.
    for _ in 0..50 {
        let wrong = client
            .enrol(request(&[0; 16], csr.clone()))
            .await
            .expect_err("a wrong ticket");
        assert_eq!(
            (wrong.code(), code(&wrong)),
            (tonic::Code::PermissionDenied, "BH-E0081")
        );
    }
    let first = client
        .enrol(request(&ticket, csr.clone()))
        .await
        .expect("admitted")
        .into_inner();
    let again = client
        .enrol(request(&ticket, csr))
        .await
        .expect("the same key")
        .into_inner();
    assert_eq!(
        (&first.certificate, &first.node_id),
        (&again.certificate, &again.node_id)
    );
    assert_eq!((first.managers.len(), first.role()), (1, WireRole::Worker));
    let other = client
        .enrol(request(&ticket, key().0.csr().expect("signed")))
        .await
        .expect_err("used up");
    assert_eq!(code(&other), "BH-E0083");

    // The certificate works, for what a worker may do and for nothing else.
    let worker = crate::testing::identity(own, &first.certificate, &manager.bundle);
    let channel = manager.channel(&worker);
    let denied = |status: Status| assert_eq!(status.code(), tonic::Code::PermissionDenied, "{status:?}");
    denied(
        ControlClient::new(channel.clone())
            .list_objects(ListRequest::default())
            .await
            .expect_err("no operator"),
    );
    denied(
        PeerClient::new(channel.clone())
            .read_index(ReadIndexRequest::default())
            .await
            .expect_err("no manager"),
    );
    denied(
        RaftClient::new(channel.clone())
            .vote(RaftMessage::default())
            .await
            .expect_err("no manager"),
    );
    let mut dispatcher = DispatcherClient::new(channel);
    let (renewed_key, _) = key();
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
    Worker::begin(&manager, &renewed).await.assignments().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_asks_for_one_certificate_as_often_as_it_likes_and_for_few_in_a_minute() {
    let manager = Manager::start().await;
    let identity = manager.admitted(Role::Worker, "worker-1").await;
    let mut client = DispatcherClient::new(manager.channel(&identity));
    let request = |id: u8| RenewRequest {
        csr: key().0.csr().expect("signed"),
        request_id: vec![id; 16],
        ..Default::default()
    };
    // As one does whose answers are lost, or who asks a manager that cannot tell now.
    let same = request(1);
    let first = client.renew(same.clone()).await.expect("its own").into_inner();
    for _ in 0..8 {
        let again = client.renew(same.clone()).await.expect("the same").into_inner();
        assert_eq!(again.certificate, first.certificate);
    }
    for id in 2..=5 {
        client.renew(request(id)).await.expect("one of five");
    }
    let refused = client.renew(request(6)).await.expect_err("too many");
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted, "{refused:?}");
}
