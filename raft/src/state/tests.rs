use std::collections::BTreeSet;
use std::sync::Arc;

use bulkhead_proto::KeyId;
use bulkhead_proto::wire::{
    Change, Cluster, Image, JoinToken, JoinTokenUse, Kind, Node, NodeKey, Object, RejectionCode, Role,
    Secret, SecretReference, Service, ServiceSpec, ServiceVersion, Task, TaskObserved, TaskState, TaskStatus,
    Transaction, WorkerSession, change::Change as Step, object::Object as Any,
};
use proptest::prelude::*;
use prost::Message as _;

use super::events::RecentlyChangedKeys;
use super::{EventRingBuffer, FatalApplyError, ObjectKey, SnapshotDecoder, State, chunks};

fn id(n: u8) -> Vec<u8> {
    vec![n; 16]
}

fn object(any: Any) -> Object {
    Object { object: Some(any) }
}

fn secret(n: u8, name: &str) -> Object {
    object(Any::Secret(Box::new(Secret {
        id: id(n),
        name: name.into(),
        ..Default::default()
    })))
}

fn service(n: u8, secret: u8) -> Object {
    let secrets = vec![SecretReference {
        secret_id: id(secret),
        name: "s".into(),
        ..Default::default()
    }];
    let spec = ServiceSpec {
        name: format!("service-{n}"),
        secrets,
        ..Default::default()
    };
    let versions = vec![ServiceVersion {
        number: 1,
        spec: Some(spec),
        created_at: 0,
    }];
    object(Any::Service(Box::new(Service {
        id: id(n),
        versions,
        ..Default::default()
    })))
}

fn node(n: u8) -> Object {
    object(Any::Node(Box::new(Node {
        id: id(n),
        name: format!("node-{n}"),
        ..Default::default()
    })))
}

fn task(n: u8, service: u8, node: u8, state: TaskState) -> Object {
    let status = Some(TaskStatus {
        state: state.into(),
        ..Default::default()
    });
    object(Any::Task(Box::new(Task {
        id: id(n),
        service_id: id(service),
        node_id: id(node),
        status,
        ..Default::default()
    })))
}

fn delete(kind: Kind, n: u8) -> Step {
    Step::Delete(ObjectKey::new(kind, [n; 16]).to_wire())
}

fn observed(task: u8, node: u8, state: TaskState) -> Step {
    let status = Some(TaskStatus {
        state: state.into(),
        ..Default::default()
    });
    Step::TaskObserved(TaskObserved {
        task_id: id(task),
        node_id: id(node),
        status,
        ..Default::default()
    })
}

fn transaction(request: u8, steps: Vec<Step>) -> Vec<u8> {
    let changes = steps
        .into_iter()
        .map(|step| Change { change: Some(step) })
        .collect();
    Transaction {
        feature_version: 1,
        request_id: vec![request; 16],
        at: 1_000,
        changes,
        ..Default::default()
    }
    .encode_to_vec()
}

/// Applies a transaction at the next index, and returns the rejection code, if any.
fn apply(state: &mut State, request: u8, steps: Vec<Step>) -> Option<RejectionCode> {
    let index = state.index() + 1;
    let applied = state
        .apply(index, 1, &transaction(request, steps))
        .expect("a known level");
    assert_eq!((applied.outcome.index, state.index()), (index, index));
    applied.outcome.rejection.map(|rejection| rejection.code())
}

fn state_of(state: &State, n: u8) -> TaskState {
    match &state
        .get(ObjectKey::new(Kind::Task, [n; 16]))
        .expect("created")
        .object
    {
        Some(Any::Task(task)) => task.status.as_ref().expect("has one").state(),
        _ => unreachable!("a task key maps to a task"),
    }
}

/// Checks that a late duplicate request is rejected. A manager that was paused can propose a request long
/// after the client has retried it on another manager.
#[test]
fn late_duplicate_request_does_not_recreate_deleted_object() {
    let mut state = State::default();
    assert_eq!(apply(&mut state, 1, vec![Step::Create(secret(1, "db"))]), None);
    assert_eq!(apply(&mut state, 2, vec![delete(Kind::Secret, 1)]), None);
    let mut decoder = None;
    for chunk in chunks(&state) {
        match &mut decoder {
            None => decoder = Some(SnapshotDecoder::new(&chunk).expect("a header")),
            Some(decoder) => decoder.push(&chunk).expect("a chunk"),
        }
    }
    let restored = decoder.expect("a header").finish().expect("whole");
    for mut state in [state, restored] {
        let late = apply(&mut state, 1, vec![Step::Create(secret(1, "db"))]);
        assert_eq!(late, Some(RejectionCode::NotFound));
        assert_eq!(state.get(ObjectKey::new(Kind::Secret, [1; 16])), None);
        // Another request may reuse the name and the id.
        assert_eq!(apply(&mut state, 3, vec![Step::Create(secret(1, "db"))]), None);
    }
}

#[test]
fn object_name_is_unique_and_released_on_deletion() {
    let mut state = State::default();
    assert_eq!(apply(&mut state, 1, vec![Step::Create(secret(1, "db"))]), None);
    assert_eq!(
        apply(&mut state, 2, vec![Step::Create(secret(2, "db"))]),
        Some(RejectionCode::NameTaken)
    );
    assert_eq!(
        apply(&mut state, 3, vec![Step::Create(secret(1, "other"))]),
        Some(RejectionCode::Exists)
    );
    assert_eq!(apply(&mut state, 4, vec![delete(Kind::Secret, 1)]), None);
    assert_eq!(apply(&mut state, 5, vec![delete(Kind::Secret, 1)]), None);
    assert_eq!(apply(&mut state, 6, vec![Step::Create(secret(2, "db"))]), None);
    assert!(state.by_name(Kind::Secret, "db").is_some());
}

#[test]
fn rejected_transaction_changes_nothing() {
    let mut state = State::default();
    let before = state.digest();
    let steps = vec![Step::Create(secret(1, "db")), Step::Create(service(2, 9))];
    assert_eq!(apply(&mut state, 1, steps), Some(RejectionCode::Dangling));
    assert_eq!(state.digest(), before);
    assert!(state.get(ObjectKey::new(Kind::Secret, [1; 16])).is_none());
}

#[test]
fn referenced_object_cannot_be_deleted() {
    let mut state = State::default();
    assert_eq!(
        apply(
            &mut state,
            1,
            vec![Step::Create(secret(1, "db")), Step::Create(service(2, 1))]
        ),
        None
    );
    assert_eq!(
        apply(&mut state, 2, vec![delete(Kind::Secret, 1)]),
        Some(RejectionCode::Referenced)
    );
    assert_eq!(
        state
            .referrers(ObjectKey::new(Kind::Secret, [1; 16]), Kind::Service)
            .count(),
        1
    );
    assert_eq!(
        apply(
            &mut state,
            3,
            vec![delete(Kind::Service, 2), delete(Kind::Secret, 1)]
        ),
        None
    );
    assert!(
        state
            .list(Kind::Service)
            .chain(state.list(Kind::Secret))
            .next()
            .is_none()
    );
}

#[test]
fn node_with_only_terminal_tasks_can_be_deleted() {
    let mut state = State::default();
    let steps = vec![
        secret(1, "db"),
        service(2, 1),
        node(3),
        task(5, 2, 3, TaskState::Running),
    ];
    let steps = steps.into_iter().map(Step::Create).collect();
    assert_eq!(apply(&mut state, 1, steps), None);
    let remove = || delete(Kind::Node, 3);
    assert_eq!(
        apply(&mut state, 2, vec![remove()]),
        Some(RejectionCode::Referenced)
    );
    let lost = || Step::Replace(task(5, 2, 3, TaskState::Lost));
    assert_eq!(apply(&mut state, 3, vec![lost(), remove()]), None);
    assert_eq!(
        apply(&mut state, 4, vec![lost()]),
        None,
        "the task record can still be updated"
    );
    let node_key = ObjectKey::new(Kind::Node, [3; 16]);
    assert_eq!(state.referrers(node_key, Kind::Task).count(), 1);
    let late = Step::Create(task(6, 2, 3, TaskState::Assigned));
    assert_eq!(
        apply(&mut state, 5, vec![late]),
        Some(RejectionCode::Dangling),
        "no task can be assigned to a deleted node"
    );
}

#[test]
fn join_token_enforces_use_limit_and_counts_retry_once() {
    let mut state = State::default();
    let join_token = JoinToken {
        id: id(1),
        uses_left: 1,
        expires_at: 2_000,
        ..Default::default()
    };
    let spend = || {
        Step::UseJoinToken(JoinTokenUse {
            join_token_id: id(1),
            pending_join: None,
        })
    };
    assert_eq!(
        apply(
            &mut state,
            1,
            vec![Step::Create(object(Any::JoinToken(Box::new(join_token))))]
        ),
        None
    );
    assert_eq!(apply(&mut state, 2, vec![spend(), Step::Create(node(1))]), None);
    assert_eq!(apply(&mut state, 2, vec![spend(), Step::Create(node(1))]), None);
    assert_eq!(
        apply(&mut state, 3, vec![spend(), Step::Create(node(2))]),
        Some(RejectionCode::JoinToken)
    );
    assert!(state.by_name(Kind::Node, "node-2").is_none());
    let expired = JoinToken {
        id: id(2),
        uses_left: 1,
        expires_at: 1_000,
        ..Default::default()
    };
    assert_eq!(
        apply(
            &mut state,
            4,
            vec![Step::Create(object(Any::JoinToken(Box::new(expired))))]
        ),
        None
    );
    let spend = Step::UseJoinToken(JoinTokenUse {
        join_token_id: id(2),
        pending_join: None,
    });
    assert_eq!(apply(&mut state, 5, vec![spend]), Some(RejectionCode::JoinToken));
}

#[test]
fn join_of_different_node_with_reused_request_id_is_not_treated_as_retry() {
    let mut state = State::default();
    let join_token = JoinToken {
        id: id(1),
        uses_left: 1,
        expires_at: i64::MAX,
        ..Default::default()
    };
    assert_eq!(
        apply(
            &mut state,
            1,
            vec![Step::Create(object(Any::JoinToken(Box::new(join_token))))]
        ),
        None
    );
    let join = |n| {
        vec![
            Step::UseJoinToken(JoinTokenUse {
                join_token_id: id(1),
                pending_join: None,
            }),
            Step::Create(node(n)),
        ]
    };
    assert_eq!(apply(&mut state, 2, join(7)), None);
    assert_eq!(
        apply(&mut state, 2, join(7)),
        None,
        "the same join again is a retry"
    );
    assert_eq!(apply(&mut state, 2, join(8)), Some(RejectionCode::JoinToken));
    assert_eq!(state.list(Kind::Node).count(), 1);
}

#[test]
fn task_state_only_advances_and_only_assigned_node_may_report_it() {
    let mut state = State::default();
    let steps = vec![
        secret(1, "db"),
        service(2, 1),
        node(3),
        node(4),
        task(5, 2, 3, TaskState::Assigned),
    ];
    assert_eq!(
        apply(&mut state, 1, steps.into_iter().map(Step::Create).collect()),
        None
    );
    let mut report = |node, reported, expected| {
        assert_eq!(apply(&mut state, 9, vec![observed(5, node, reported)]), None);
        assert_eq!(state_of(&state, 5), expected);
    };
    report(4, TaskState::Failed, TaskState::Assigned);
    report(3, TaskState::Running, TaskState::Running);
    report(3, TaskState::Starting, TaskState::Running);
    report(3, TaskState::Failed, TaskState::Failed);
    report(3, TaskState::Rejected, TaskState::Failed);
    let claim = Step::Replace(task(5, 2, 3, TaskState::Running));
    assert_eq!(apply(&mut state, 10, vec![claim]), None);
    assert_eq!(state_of(&state, 5), TaskState::Failed);
}

#[test]
fn late_report_of_a_replaced_session_can_only_advance_the_state() {
    let mut state = State::default();
    let worker = Node {
        id: id(3),
        name: "worker".into(),
        session: Some(WorkerSession {
            id: id(2),
            ..Default::default()
        }),
        ..Default::default()
    };
    let worker = object(Any::Node(Box::new(worker)));
    let steps = [
        secret(1, "db"),
        service(2, 1),
        worker,
        task(5, 2, 3, TaskState::Assigned),
    ];
    assert_eq!(apply(&mut state, 1, steps.map(Step::Create).into()), None);
    for (session_id, reported, message, expected) in [
        (id(1), TaskState::Running, "old", "old"),
        (id(2), TaskState::Running, "new", "new"),
        (id(1), TaskState::Running, "old", "new"),
        (Vec::new(), TaskState::Running, "of release 0.1", "of release 0.1"),
        (id(1), TaskState::Failed, "exited", "exited"),
    ] {
        let report = TaskObserved {
            task_id: id(5),
            node_id: id(3),
            status: Some(TaskStatus {
                state: reported.into(),
                message: message.into(),
                ..Default::default()
            }),
            session_id,
        };
        assert_eq!(apply(&mut state, 9, vec![Step::TaskObserved(report)]), None);
        let status = state.tasks().find_map(|task| task.status.as_ref());
        assert_eq!(status.expect("reported").message, expected);
    }
}

#[test]
fn raft_entry_with_an_unknown_feature_version_is_a_fatal_error_and_changes_no_state() {
    let mut state = State::default();
    let bytes = Transaction {
        feature_version: super::FEATURE_VERSION + 1,
        ..Default::default()
    }
    .encode_to_vec();
    assert_eq!(
        state.apply(1, 1, &bytes).expect_err("too new"),
        FatalApplyError::UnknownLevel {
            index: 1,
            level: super::FEATURE_VERSION + 1
        }
    );
    assert_eq!(state.index(), 0);
}

#[test]
fn request_id_must_be_16_bytes_or_empty() {
    let mut state = State::default();
    for (n, bytes, is_rejected) in [(1, 0, false), (2, 15, true), (3, 16, false), (4, 17, true)] {
        let transaction = Transaction {
            feature_version: 1,
            request_id: vec![n; bytes],
            changes: vec![Change {
                change: Some(Step::Create(node(n))),
            }],
            ..Default::default()
        };
        let applied = state.apply(n.into(), 1, &transaction.encode_to_vec());
        let rejection = applied.expect("a known level").outcome.rejection;
        assert_eq!(rejection.is_some(), is_rejected, "{bytes} bytes: {rejection:?}");
    }
}

#[test]
fn node_lookup_by_public_key_matches_only_current_keys() {
    let with = |n: u8, keys: &[u8]| {
        let keys = keys.iter().map(|key| NodeKey {
            key_id: vec![*key; 32],
            ..Default::default()
        });
        object(Any::Node(Box::new(Node {
            id: id(n),
            name: format!("node-{n}"),
            keys: keys.collect(),
            ..Default::default()
        })))
    };
    let mut state = State::default();
    let owners =
        |state: &State| [1, 2, 3].map(|key| Some(state.node_of_key(KeyId::from_bytes([key; 32]))?.id[0]));
    apply(
        &mut state,
        1,
        vec![Step::Create(with(1, &[1, 2])), Step::Create(with(2, &[3]))],
    );
    assert_eq!(owners(&state), [Some(1), Some(1), Some(2)]);
    apply(&mut state, 2, vec![Step::Replace(with(1, &[2]))]);
    assert_eq!(owners(&state), [None, Some(1), Some(2)]);
    apply(&mut state, 3, vec![delete(Kind::Node, 2)]);
    assert_eq!(owners(&state), [None, Some(1), None]);
}

#[test]
fn event_buffer_returns_error_if_requested_events_were_evicted() {
    let mut state = State::default();
    let mut ring = EventRingBuffer::new(0, 2);
    for n in 1..=4 {
        let bytes = transaction(n, vec![Step::Create(node(n))]);
        ring.push(state.apply(n.into(), 1, &bytes).expect("a known level").events);
    }
    assert_eq!(ring.since(1).expect_err("gone").floor, 2);
    let seen: Vec<u64> = ring
        .since(2)
        .expect("kept")
        .iter()
        .map(|event| event.index)
        .collect();
    assert_eq!(seen, [3, 4]);
    assert!(ring.since(4).expect("kept").is_empty());
}

#[test]
fn corrupt_snapshot_is_rejected() {
    let mut state = State::default();
    assert_eq!(apply(&mut state, 1, vec![Step::Create(secret(1, "db"))]), None);
    let mut parts: Vec<_> = chunks(&state).collect();
    assert!(
        SnapshotDecoder::new(&parts[0])
            .expect("a header")
            .finish()
            .is_err()
    );
    let last = parts[1].len() - 1;
    parts[1][last] ^= 1;
    let mut decoder = SnapshotDecoder::new(&parts[0]).expect("a header");
    assert!(decoder.push(&parts[1]).and_then(|()| decoder.finish()).is_err());
}

fn any_step() -> impl Strategy<Value = Step> {
    let small = || 0..4u8;
    let states = prop::sample::select(vec![
        TaskState::Pending,
        TaskState::Preparing,
        TaskState::Running,
        TaskState::Failed,
        TaskState::Lost,
    ]);
    let image = |n: u8| {
        object(Any::Image(Box::new(Image {
            id: id(n),
            name: format!("image-{n}"),
            ..Default::default()
        })))
    };
    let any_object = prop_oneof![
        small().prop_map(node),
        small().prop_map(image),
        (small(), small()).prop_map(|(n, name)| secret(n, &format!("s{name}"))),
        (small(), small()).prop_map(|(n, s)| service(n, s)),
        (small(), small(), small(), states.clone()).prop_map(|(n, s, on, state)| task(n, s, on, state)),
        Just(Object::default()),
    ];
    prop_oneof![
        4 => any_object.clone().prop_map(Step::Create),
        2 => any_object.prop_map(Step::Replace),
        2 => (0..9i32, small()).prop_map(|(kind, n)| Step::Delete(bulkhead_proto::wire::ObjectRef { kind, id: id(n) })),
        2 => (small(), small(), states).prop_map(|(t, n, state)| observed(t, n, state)),
        1 => prop::collection::vec(any::<u8>(), 0..20).prop_map(|join_token_id| Step::UseJoinToken(JoinTokenUse { join_token_id, pending_join: None })),
    ]
}

proptest! {
    #[test]
    fn replicas_agree_and_snapshot_round_trips(
        log in prop::collection::vec((0..20u8, prop::collection::vec(any_step(), 0..4)), 0..60),
    ) {
        let (mut one, mut other) = (State::default(), State::default());
        for (request, steps) in log {
            apply(&mut one, request, steps.clone());
            apply(&mut other, request, steps);
            prop_assert_eq!(one.digest(), other.digest());
        }
        let mut parts = chunks(&one);
        let mut decoder = SnapshotDecoder::new(&parts.next().expect("a header")).expect("the encoded header decodes");
        for part in parts {
            decoder.push(&part).expect("the encoded chunk decodes");
        }
        let restored = decoder.finish().expect("whole");
        prop_assert_eq!(restored.index(), one.index());
        let objects = |state: &State| state.objects.values().map(|held| held.object.clone()).collect::<Vec<_>>();
        prop_assert_eq!(objects(&restored), objects(&one));
        prop_assert_eq!(&restored.names, &one.names);
        prop_assert_eq!(&restored.references, &one.references);
        prop_assert_eq!(&restored.slot_names, &one.slot_names);
    }

    /// Checks the diff against every older state, both when it is computed from the recent changes and from a
    /// full comparison.
    #[test]
    fn diff_of_two_cluster_states_contains_exactly_the_changed_objects(
        log in prop::collection::vec((0..20u8, prop::collection::vec(any_step(), 0..4)), 0..20),
    ) {
        let mut states = vec![State::default()];
        for (request, steps) in log {
            let mut next = states[states.len() - 1].clone();
            apply(&mut next, request, steps);
            states.push(next);
        }
        for (at, new) in states.iter().enumerate() {
            let mut without_history = new.clone();
            without_history.recent = RecentlyChangedKeys::after(new.index());
            for old in &states[..at] {
                let keys: BTreeSet<ObjectKey> = old.objects.keys().chain(new.objects.keys()).copied().collect();
                let pairs = keys.into_iter().map(|key| (old.get(key), new.get(key)));
                let same = |(old, new): &(Option<&Arc<Object>>, Option<&Arc<Object>>)| {
                    old.map(Arc::as_ptr) == new.map(Arc::as_ptr)
                };
                let changed: Vec<_> = pairs.filter(|both| !same(both)).collect();
                for state in [new, &without_history] {
                    let reported: Vec<_> = state.since(old).map(|diff| (diff.old, diff.new)).collect();
                    prop_assert_eq!(&reported, &changed);
                }
            }
        }
    }

    #[test]
    fn cluster_state_machine_never_panics_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _applied_or_fatal = State::default().apply(1, 1, &bytes);
    }
}

#[test]
fn new_manager_gets_unused_raft_member_id_regardless_of_requested_id() {
    let manager = |n: u8, requested_id: u64| {
        object(Any::Node(Box::new(Node {
            id: id(n),
            name: format!("manager-{n}"),
            role: Role::Manager.into(),
            member_id: requested_id,
            ..Default::default()
        })))
    };
    let member = |state: &State, n: u8| match &state
        .get(ObjectKey::new(Kind::Node, [n; 16]))
        .expect("there")
        .object
    {
        Some(Any::Node(node)) => node.member_id,
        _ => unreachable!("a node key maps to a node"),
    };
    let mut state = State::default();
    state.skip(1);
    let cluster = object(Any::Cluster(Box::new(Cluster {
        id: id(0),
        ..Default::default()
    })));
    assert_eq!(
        apply(
            &mut state,
            1,
            vec![Step::Create(cluster), Step::Create(manager(1, 7))]
        ),
        None
    );
    assert_eq!(apply(&mut state, 2, vec![Step::Create(manager(2, 1))]), None);
    assert_eq!(apply(&mut state, 3, vec![Step::Replace(manager(2, 1))]), None);
    assert_eq!((member(&state, 1), member(&state, 2)), (1, 3));
    let worker = object(Any::Node(Box::new(Node {
        id: id(2),
        name: "manager-2".into(),
        role: Role::Worker.into(),
        ..Default::default()
    })));
    assert_eq!(
        apply(&mut state, 4, vec![Step::Replace(worker)]),
        Some(RejectionCode::Invalid)
    );
}
