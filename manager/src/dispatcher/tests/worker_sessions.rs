//! Tests of a worker's session with a manager: who may open one, what it carries, and when it closes.

use super::*;

#[tokio::test]
async fn log_stream_is_accepted_only_from_the_requested_worker_and_ends_when_the_reader_leaves() {
    let sessions = WorkerSessionTable::default();
    let task = TaskId::from_bytes([1; 16]);
    let request = LogRequest {
        task_id: task.to_wire(),
        ..Default::default()
    };
    assert!(
        sessions
            .logs(&bulkhead_raft::state::State::default(), NODE, request.clone())
            .is_none(),
        "the worker has no session"
    );
    let mut entry = sessions.register(NODE);
    let _other = sessions.register(OTHER);
    let mut parts = sessions
        .logs(&bulkhead_raft::state::State::default(), NODE, request)
        .expect("the worker has a session");
    let Some(Down::Logs(requested)) = entry.requests.recv().await.map(|request| *request) else {
        panic!("expected a log request")
    };
    assert!(sessions.requested_log(OTHER, requested.stream).is_none());
    assert!(sessions.requested_log(NODE, requested.stream + 1).is_none());
    let (of, sender, _) = sessions
        .requested_log(NODE, requested.stream)
        .expect("the stream was requested");
    assert_eq!(of, Some(task));
    let part = LogUp {
        stream: requested.stream,
        ..Default::default()
    };
    sender.send(part.clone()).await.expect("read");
    assert!(
        sender.try_send(part.clone()).is_err(),
        "only one chunk waits for the reader"
    );
    assert_eq!(parts.next().await, Some(part));
    drop(parts);
    assert!(sender.is_closed());
    assert!(sessions.requested_log(NODE, requested.stream).is_none());
}

#[tokio::test]
async fn new_worker_session_replaces_the_old_session_and_stays_open_when_the_old_one_closes() {
    let sessions = WorkerSessionTable::default();
    let old = sessions.register(NODE);
    let new = sessions.register(NODE);
    assert!(old.link.replaced.is_cancelled() && !new.link.replaced.is_cancelled());
    drop(old);
    assert!(sessions.has(NODE));
    drop(new);
    assert!(!sessions.has(NODE));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_is_sent_only_to_node_that_needs_it() {
    let manager = TestManager::start().await;
    let one = manager.add_node(Role::Worker, "worker-1").await;
    let two = manager.add_node(Role::Worker, "worker-2").await;
    let (mut first, mut second) = (
        TestWorkerClient::connect(&manager, &one).await,
        TestWorkerClient::connect(&manager, &two).await,
    );
    assert!(first.assignments().await.complete && second.assignments().await.complete);

    let state = manager.replica.state();
    let cluster = state.cluster().expect("initialized");
    let mut objects = BTreeMap::new();
    for (n, any) in (0..).zip(service(7, vec![])) {
        objects.insert(n, any);
    }
    if let Some(Any::Secret(secret)) = objects.get_mut(&0) {
        let secret_key = ObjectKey::new(Kind::Secret, [7; 16]);
        secret.value = Some(
            manager
                .key_ring
                .seal(cluster, secret_key, b"hunter2")
                .expect("sealed"),
        );
    }
    manager.commit(objects.into_values().map(create).collect()).await;
    let mine = task(7, 7, one.subject().node, TaskState::Assigned);
    manager.commit(vec![create(mine)]).await;

    let got = first.assignments().await;
    assert_eq!((got.put.len(), got.images.len(), got.complete), (1, 1, false));
    assert_eq!(
        got.secrets
            .iter()
            .map(|secret| secret.value.as_slice())
            .collect::<Vec<_>>(),
        [b"hunter2"]
    );

    // A report is acknowledged once it is committed.
    let batch = |sequence| StatusBatch {
        sequence,
        ..report(7, TaskState::Running.into())
    };
    first.up.send(message(Up::Status(batch(3)))).await.expect("open");
    loop {
        match first.next().await.expect("open").expect("open") {
            Down::StatusAck(ack) => break assert_eq!(ack.sequence, 3),
            Down::Assignments(update) => panic!("the worker's own report was echoed: {update:?}"),
            _ => {}
        }
    }
    let state = manager.replica.state();
    let seen = state
        .task(TaskId::from_bytes([7; 16]))
        .and_then(|task| task.status.clone());
    assert_eq!(seen.expect("reported").state(), TaskState::Running);

    // The other node is not sent the task, and its session is closed when it reports on it.
    second.up.send(message(Up::Status(batch(1)))).await.expect("open");
    loop {
        match second.next().await {
            Ok(Some(Down::Assignments(update))) => panic!("another node's task: {update:?}"),
            Ok(Some(_)) => {}
            Ok(None) => panic!("ended without a reason"),
            Err(status) => break assert_eq!(status.code(), tonic::Code::PermissionDenied, "{status:?}"),
        }
    }
    // It may not fetch the blobs of that image either.
    let request = FetchBlobRequest {
        digest: vec![7; 32],
        offset: 0,
    };
    let mut client = DispatcherClient::new(manager.channel(&two));
    let error = client
        .fetch_blob(request)
        .await
        .expect_err("the task belongs to another node");
    assert_eq!(error.code(), tonic::Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoted_manager_cannot_authenticate_with_its_old_standby_certificate() {
    let manager = TestManager::start().await;
    let old = manager.add_node(Role::Standby, "m2").await;
    let mut client = DispatcherClient::new(manager.channel(&old));
    let promoted: [fn(&mut Node); 3] = [
        |node| node.set_wanted_role(WireRole::Manager),
        |node| {
            node.set_role(WireRole::Manager);
            node.set_wanted_role(WireRole::Unspecified);
        },
        |node| node.envelope_key = vec![1; 32],
    ];
    for change in promoted {
        let mut node = manager
            .replica
            .state()
            .node(old.subject().node)
            .expect("the node exists")
            .clone();
        change(&mut node);
        manager
            .commit(vec![Change {
                change: Some(Step::Replace(Object {
                    object: Some(Any::Node(Box::new(node))),
                })),
            }])
            .await;
    }
    let error = client
        .deregister(DeregisterRequest {})
        .await
        .expect_err("the node was promoted to manager");
    assert_eq!(code(&error), "BH-E0045", "{error:?}");
    assert!(manager.replica.state().node(old.subject().node).is_some());
    for role in [WireRole::Manager, WireRole::Standby, WireRole::Unspecified] {
        let renew = RenewRequest {
            csr: generate_key().0.csr().expect("signed"),
            request_id: vec![role as u8 + 1; 16],
            role: role.into(),
        };
        let error = client.renew(renew).await.expect_err("the node was promoted");
        assert_eq!(code(&error), "BH-E0045", "{role:?} {error:?}");
    }

    let standby = manager.add_node(Role::Standby, "m3").await;
    let mut client = DispatcherClient::new(manager.channel(&standby));
    client
        .deregister(DeregisterRequest {})
        .await
        .expect("a standby may deregister itself");
    assert!(manager.replica.state().node(standby.subject().node).is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_worker_session_is_rejected_and_revoking_the_key_closes_the_session() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "worker-1").await;
    let mut first = TestWorkerClient::connect(&manager, &identity).await;
    first.assignments().await;
    let mut second = TestWorkerClient::connect(&manager, &identity).await;
    assert_eq!(second.end().await.code(), tonic::Code::Aborted);
    // An abandoned session does not block a new one.
    drop(first);
    let mut new = TestWorkerClient::connect(&manager, &identity).await;
    new.assignments().await;
    manager.remove(identity.subject().node).await;
    assert_eq!(new.end().await.code(), tonic::Code::PermissionDenied);
    let mut client = DispatcherClient::new(manager.channel(&identity));
    let (_up, messages) = mpsc::channel(1);
    let error = client
        .session(ReceiverStream::new(messages))
        .await
        .expect_err("removed");
    assert_eq!(error.code(), tonic::Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_with_an_expired_certificate_gets_a_session() {
    let manager = TestManager::start().await;
    let identity = manager
        .add_node_with_validity(Role::Worker, "worker-1", Duration::ZERO)
        .await;
    let mut worker = TestWorkerClient::connect(&manager, &identity).await;
    worker.assignments().await;
}

/// Checks that the manager closes a silent session. If the network drops only the worker's packets, the
/// worker still receives heartbeats and would never reconnect on its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_closes_the_session_of_a_worker_that_stops_sending_heartbeats() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "worker-1").await;
    let mut worker = TestWorkerClient::connect(&manager, &identity).await;
    worker.assignments().await;
    worker.heartbeat_task.abort();
    let end = timeout(Duration::from_secs(30), worker.end()).await;
    let end = end.expect("the manager closes the session");
    assert_eq!(
        (end.code(), code(&end)),
        (tonic::Code::Unavailable, "BH-E0042"),
        "{end:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_without_leader_rejects_sessions() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "worker-1").await;
    let mut worker = TestWorkerClient::connect(&manager, &identity).await;
    worker.assignments().await;
    manager.replica.shutdown().await;
    assert_eq!(worker.end().await.code(), tonic::Code::Unavailable);
    let (_up, messages) = mpsc::channel(1);
    let mut client = DispatcherClient::new(manager.channel(&identity));
    let error = client
        .session(ReceiverStream::new(messages))
        .await
        .expect_err("the replica is stale");
    assert_eq!(
        (error.code(), code(&error)),
        (tonic::Code::Unavailable, "BH-E0049")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn downgraded_worker_gets_no_session_and_its_version_is_recorded() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "old").await;
    let description = Some(NodeDescription {
        binary_version: "0.1.0".into(),
        feature_version: 1,
        ..Default::default()
    });
    let hello = SessionHello {
        description: description.clone(),
        ..Default::default()
    };
    let mut worker = TestWorkerClient::connect_with_hello(&manager, &identity, hello).await;
    let status = worker.next().await.expect_err("not even a welcome");
    assert_eq!(
        crate::status_error::code(&status),
        Some(bulkhead_proto::Code::Unsupported)
    );
    let state = manager.replica.state();
    let node = state.node(identity.subject().node).expect("still a member");
    assert_eq!((&node.description, &node.session), (&description, &None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_reports_its_feature_version_and_one_of_the_first_release_counts_as_version_1() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Standby, "spare").await;
    for (sent, stored) in [(2, 2), (0, 1)] {
        let request = bulkhead_proto::wire::StandbyHeartbeatRequest {
            trusts: manager.bundle.key_ids(),
            binary_version: "0.1.0".into(),
            feature_version: sent,
            listen_ports: Vec::new(),
        };
        let mut client = DispatcherClient::new(manager.channel(&identity));
        client.standby_heartbeat(request).await.expect("accepted");
        crate::testing::wait_until(|| {
            let state = manager.replica.state();
            let description = state
                .node(identity.subject().node)
                .and_then(|node| node.description.as_ref());
            description.is_some_and(|about| about.feature_version == stored)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_that_cannot_be_decrypted_is_retried_once_per_heartbeat() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "worker-1").await;
    let mut worker = TestWorkerClient::connect(&manager, &identity).await;
    assert!(worker.assignments().await.complete);
    // The secret has no value.
    manager
        .commit(service(7, vec![]).into_iter().map(create).collect())
        .await;
    let assigned = task(7, 7, identity.subject().node, TaskState::Assigned);
    manager.commit(vec![create(assigned)]).await;
    assert!(worker.assignments().await.secrets.is_empty());

    let (mut heartbeats, mut retries) = (0, 0);
    while heartbeats < 4 {
        match worker.next().await.expect("open").expect("open") {
            Down::Heartbeat(_) => heartbeats += 1,
            Down::Assignments(update) => {
                retries += 1;
                let applied = Up::Applied(bulkhead_proto::wire::Applied {
                    sequence: update.sequence,
                });
                worker.up.send(message(applied)).await.expect("open");
            }
            _ => {}
        }
    }
    assert!((2..=12).contains(&retries), "{retries} retries");
}

/// Only their order shows which of two reports with the same state is the newer one.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn reports_of_a_worker_are_applied_in_their_order() {
    let manager = TestManager::start().await;
    let identity = manager.add_node(Role::Worker, "worker-1").await;
    let mut worker = TestWorkerClient::connect(&manager, &identity).await;
    let mut objects = Vec::from_iter(service(7, vec![]).into_iter().map(create));
    objects.push(create(task(7, 7, identity.subject().node, TaskState::Assigned)));
    manager.commit(objects).await;
    for last in (4..=160).step_by(4) {
        for sequence in last - 3..=last {
            let mut batch = report(7, TaskState::Running.into());
            batch.sequence = sequence;
            batch.reports[0].status.get_or_insert_default().message = sequence.to_string();
            batch.reports[0].status.get_or_insert_default().profile.clear();
            worker.up.send(message(Up::Status(batch))).await.expect("open");
        }
        while !matches!(worker.next().await.expect("open").expect("open"), Down::StatusAck(ack) if ack.sequence == last)
        {
        }
        let state = manager.replica.state();
        let task = state.task(TaskId::from_bytes([7; 16])).expect("created");
        assert_eq!(task.status.as_ref().expect("reported").message, last.to_string());
        tokio::time::sleep(Duration::from_millis(60)).await; // the next reports need not share a transaction
    }
}
