//! Tests of the invariants that `apply` enforces (preconditions, terms, removed keys, the key ring) and of
//! the snapshot format.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    Change, Cluster, DecidePendingJoin, Envelope, JoinToken, JoinTokenUse, KeyRingEpoch, Kind, Node,
    NodeDescription, NodeKey, Object, PendingJoin, Precondition, RejectionCode, Role, Sealed, Secret,
    Transaction, VersionIs, change::Change as Step, object::Object as Any,
    precondition::Precondition as Condition,
};
use prost::Message as _;

use super::{ObjectKey, SnapshotDecoder, State, chunks, object};

fn object(any: Any) -> Object {
    Object { object: Some(any) }
}

fn cluster(key_ring: Vec<KeyRingEpoch>) -> Object {
    object(Any::Cluster(Box::new(Cluster {
        id: vec![1; 16],
        key_ring,
        ..Default::default()
    })))
}

fn epoch(epoch: u32, managers: &[u8]) -> KeyRingEpoch {
    let envelopes = managers.iter().map(|n| Envelope {
        node_id: vec![*n; 16],
        ..Default::default()
    });
    KeyRingEpoch {
        epoch,
        envelopes: envelopes.collect(),
        ..Default::default()
    }
}

fn manager(n: u8, registered: bool) -> Object {
    node(n, Role::Manager, &[], registered)
}

fn node(n: u8, role: Role, keys: &[u8], registered: bool) -> Object {
    let keys = keys.iter().map(|key| NodeKey {
        key_id: vec![*key; 32],
        ..Default::default()
    });
    object(Any::Node(Box::new(Node {
        id: vec![n; 16],
        name: format!("node-{n}"),
        role: role.into(),
        keys: keys.collect(),
        envelope_key: if registered { vec![n; 32] } else { Vec::new() },
        ..Default::default()
    })))
}

#[derive(Default)]
struct ApplyOptions {
    preconditions: Vec<Condition>,
    term: u64,
    at: i64,
}

/// Applies a transaction at the next index in term 5, and returns the rejection code, if any.
fn apply(state: &mut State, options: ApplyOptions, steps: Vec<Step>) -> Option<RejectionCode> {
    let transaction = Transaction {
        feature_version: 1,
        at: options.at,
        term: options.term,
        preconditions: options
            .preconditions
            .into_iter()
            .map(|condition| Precondition {
                precondition: Some(condition),
            })
            .collect(),
        changes: steps
            .into_iter()
            .map(|step| Change { change: Some(step) })
            .collect(),
        ..Default::default()
    };
    let index = state.index() + 1;
    let applied = state
        .apply(index, 5, &transaction.encode_to_vec())
        .expect("a known level");
    applied.outcome.rejection.map(|rejection| rejection.code())
}

fn apply_ok(state: &mut State, steps: Vec<Step>) {
    assert_eq!(apply(state, ApplyOptions::default(), steps), None);
}

#[test]
fn failed_or_malformed_precondition_rejects_transaction() {
    let here = || ObjectKey::new(Kind::Node, [1; 16]).to_wire();
    let gone = || ObjectKey::new(Kind::Node, [2; 16]).to_wire();
    let version = |object, version| {
        Condition::VersionIs(VersionIs {
            object: Some(object),
            version,
        })
    };
    let mut short = here();
    short.id.pop();
    let stale = Some(RejectionCode::Stale);
    let table = [
        (vec![Condition::Exists(here())], None),
        (vec![Condition::Absent(gone())], None),
        (vec![version(here(), 1)], None),
        (vec![Condition::Exists(here()), Condition::Absent(gone())], None),
        (vec![Condition::Exists(gone())], stale),
        (vec![Condition::Absent(here())], stale),
        (vec![version(here(), 2)], stale),
        (vec![version(here(), 0)], stale),
        (vec![version(gone(), 0)], stale),
        (vec![Condition::Exists(here()), Condition::Exists(gone())], stale),
        (vec![Condition::Absent(short)], Some(RejectionCode::Invalid)),
        (
            vec![Condition::VersionIs(VersionIs::default())],
            Some(RejectionCode::Invalid),
        ),
    ];
    for (preconditions, expected) in table {
        let mut state = State::default();
        apply_ok(&mut state, vec![Step::Create(manager(1, false))]);
        let options = ApplyOptions {
            preconditions: preconditions.clone(),
            ..Default::default()
        };
        let rejection = apply(&mut state, options, vec![Step::Create(manager(9, false))]);
        assert_eq!(rejection, expected, "{preconditions:?}");
        let created = state.get(ObjectKey::new(Kind::Node, [9; 16])).is_some();
        assert_eq!(created, expected.is_none(), "{preconditions:?}");
    }
}

#[test]
fn transaction_planned_in_a_different_raft_term_is_rejected() {
    // Term 0 marks a client's request, which is not tied to a term.
    for (term, expected) in [
        (0, None),
        (5, None),
        (4, Some(RejectionCode::Term)),
        (6, Some(RejectionCode::Term)),
    ] {
        let options = ApplyOptions {
            term,
            ..Default::default()
        };
        let rejection = apply(
            &mut State::default(),
            options,
            vec![Step::Create(manager(1, false))],
        );
        assert_eq!(rejection, expected, "term {term}");
    }
}

#[test]
fn repeated_writes_in_one_transaction_emit_one_event() {
    let mut state = State::default();
    apply_ok(&mut state, vec![Step::Create(cluster(Vec::new()))]);
    let transaction = Transaction {
        feature_version: 1,
        changes: vec![
            Change {
                change: Some(Step::Replace(cluster(Vec::new()))),
            };
            9
        ],
        ..Default::default()
    };
    let applied = state
        .apply(9, 5, &transaction.encode_to_vec())
        .expect("a known level");
    assert_eq!(applied.events.len(), 1);
}

#[test]
fn new_cluster_encryption_key_is_rejected_unless_it_is_shared_with_every_manager() {
    let founded = || {
        let mut state = State::default();
        let first = vec![
            Step::Create(cluster(vec![epoch(1, &[1])])),
            Step::Create(manager(1, true)),
            Step::Create(manager(2, false)),
            Step::Create(node(3, Role::Worker, &[], false)),
        ];
        apply_ok(&mut state, first);
        state
    };
    let ring = |ring| Step::Replace(cluster(ring));
    let registers = || Step::Replace(manager(2, true));
    let invalid = Some(RejectionCode::Invalid);
    let table = [
        (vec![ring(vec![epoch(1, &[1]), epoch(2, &[1])])], None),
        (vec![ring(vec![epoch(1, &[1]), epoch(2, &[])])], invalid),
        // An existing epoch must not lose an envelope either.
        (vec![ring(vec![epoch(1, &[])])], invalid),
        (vec![registers(), ring(vec![epoch(1, &[1, 2])])], None),
        (vec![ring(vec![epoch(1, &[1, 2])]), registers()], None),
        (
            vec![registers(), ring(vec![epoch(1, &[1, 2]), epoch(2, &[1])])],
            invalid,
        ),
        // An old epoch's envelopes are removed with the epoch.
        (vec![ring(vec![epoch(2, &[1])])], None),
    ];
    for (steps, expected) in table {
        let rejection = apply(&mut founded(), ApplyOptions::default(), steps.clone());
        assert_eq!(rejection, expected, "{steps:?}");
    }
    let unenveloped = vec![
        Step::Create(cluster(vec![epoch(1, &[])])),
        Step::Create(manager(1, true)),
    ];
    assert_eq!(
        apply(&mut State::default(), ApplyOptions::default(), unenveloped),
        invalid
    );
}

#[test]
fn snapshot_format_matches_golden_bytes() {
    let mut state = State::default();
    let secret = object(Any::Secret(Box::new(Secret {
        id: vec![1; 16],
        name: "db".into(),
        ..Default::default()
    })));
    apply_ok(&mut state, vec![Step::Create(secret)]);
    let parts: Vec<Vec<u8>> = chunks(&state).collect();
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let golden: Vec<String> = parts.iter().map(|part| hex(part)).collect();
    assert_eq!(
        golden,
        [
            concat!(
                "080110011a20",
                "5d831b3723343250ee84a53bf261867d71575f02f888e7e6f4a387710ec9314c",
                "22221220",
                "0000000000000000000000000000000000000000000000000000000000000000",
                "2801"
            ),
            "1e221c0a04080110011210010101010101010101010101010101011a026462",
            concat!(
                "46080110012001421408041210010101010101010101010101010101014a026462880101",
                "920120a6d3c52f1cda1d37695375a75db751e2d7dcbab21497cc05b0435eb56f357ec4"
            )
        ]
    );
    let mut decoder = SnapshotDecoder::new(&parts[0]).expect("a header");
    parts[1..]
        .iter()
        .for_each(|part| decoder.push(part).expect("a chunk"));
    assert_eq!(decoder.finish().expect("whole").digest(), state.digest());
}

#[test]
fn value_encrypted_with_removed_key_version_is_rejected() {
    let sealed = |epoch| {
        Some(Sealed {
            epoch,
            ..Default::default()
        })
    };
    let secret = |n: u8, epoch| {
        object(Any::Secret(Box::new(Secret {
            id: vec![n; 16],
            name: format!("secret-{n}"),
            value: sealed(epoch),
            ..Default::default()
        })))
    };
    let with_root = |ring: &[u32], root| {
        object(Any::Cluster(Box::new(Cluster {
            id: vec![1; 16],
            key_ring: ring.iter().map(|number| epoch(*number, &[])).collect(),
            root_key: sealed(root),
            ..Default::default()
        })))
    };
    let stale = Some(RejectionCode::Stale);
    let mut state = State::default();
    apply_ok(
        &mut state,
        vec![Step::Create(with_root(&[1, 2], 1)), Step::Create(secret(1, 1))],
    );
    let mut assert_stale = |step| assert_eq!(apply(&mut state, ApplyOptions::default(), vec![step]), stale);
    assert_stale(Step::Replace(with_root(&[2], 1)));
    assert_stale(Step::Replace(with_root(&[2], 2))); // the secret is still there
    assert_stale(Step::Create(secret(2, 3)));
    apply_ok(&mut state, vec![Step::Replace(secret(1, 2))]);
    apply_ok(&mut state, vec![Step::Replace(with_root(&[2], 2))]);
    let late = vec![Step::Create(secret(3, 1))];
    assert_eq!(
        apply(&mut state, ApplyOptions::default(), late),
        stale,
        "planned before the epoch was removed"
    );
    apply_ok(&mut state, vec![Step::Create(secret(3, 2))]);
}

fn join_token(edit: impl FnOnce(&mut JoinToken)) -> State {
    let mut state = State::default();
    let mut join_token = JoinToken {
        id: vec![1; 16],
        expires_at: 100,
        uses_left: 2,
        ..Default::default()
    };
    edit(&mut join_token);
    let rejection = apply(
        &mut state,
        ApplyOptions::default(),
        vec![Step::Create(object(Any::JoinToken(Box::new(join_token))))],
    );
    assert_eq!(rejection, None);
    state
}

fn use_token(waiting: Option<u8>) -> Step {
    Step::UseJoinToken(JoinTokenUse {
        join_token_id: vec![1; 16],
        pending_join: waiting.map(|key| PendingJoin {
            key_id: vec![key; 32],
            ..Default::default()
        }),
    })
}

fn decide_join(key: u8, admit: bool) -> Step {
    Step::DecidePendingJoin(DecidePendingJoin {
        join_token_id: vec![1; 16],
        key_id: vec![key; 32],
        admit,
    })
}

fn joins(n: u8) -> Step {
    let mut joining = node(n, Role::Worker, &[n], false);
    if let Some(Any::Node(node)) = &mut joining.object {
        node.join_token_id = vec![1; 16];
    }
    Step::Create(joining)
}

#[test]
fn join_token_bound_to_node_name_rejects_other_names() {
    let mut state = join_token(|token| token.for_node = "node-4".into());
    let rejection = apply(
        &mut state,
        ApplyOptions::default(),
        vec![use_token(None), joins(3)],
    );
    assert_eq!(rejection, Some(RejectionCode::JoinToken));
    assert_eq!(
        apply(
            &mut state,
            ApplyOptions::default(),
            vec![use_token(None), joins(4)]
        ),
        None
    );
}

#[test]
fn join_token_with_approval_rejects_unapproved_nodes() {
    let at = |at| ApplyOptions {
        at,
        ..ApplyOptions::default()
    };
    let mut state = join_token(|token| token.approve = true);
    let mut check = |options, steps, want, what: &str| {
        assert_eq!(apply(&mut state, options, steps), want, "{what}");
    };
    let join_token = Some(RejectionCode::JoinToken);
    check(
        at(0),
        vec![use_token(None), joins(3)],
        join_token,
        "used like a token without approval",
    );
    check(at(0), vec![joins(3)], join_token, "without using the token");
    check(
        at(0),
        vec![decide_join(3, true), joins(3)],
        Some(RejectionCode::NotFound),
        "the key is not pending",
    );
    check(at(0), vec![use_token(Some(3))], None, "the key becomes pending");
    check(
        at(0),
        vec![use_token(Some(3))],
        join_token,
        "the key is already pending",
    );
    check(
        at(0),
        vec![decide_join(3, true), joins(4)],
        join_token,
        "the approval is for another key",
    );
    check(
        at(0),
        vec![decide_join(3, false), joins(3)],
        join_token,
        "a rejection is no approval",
    );
    check(
        at(100),
        vec![decide_join(3, true), joins(3)],
        join_token,
        "the token has expired",
    );
    check(at(0), vec![decide_join(3, true), joins(3)], None, "approved");
    check(
        at(0),
        vec![decide_join(3, true)],
        Some(RejectionCode::NotFound),
        "the key is no longer pending",
    );
    check(at(0), vec![use_token(Some(5))], None, "the second use");
    check(at(0), vec![decide_join(5, false)], None, "rejected");
    check(
        at(0),
        vec![use_token(Some(5))],
        join_token,
        "a rejected key, and no use is left",
    );
}

#[test]
fn lists_of_pending_and_rejected_joins_are_bounded() {
    let mut state = join_token(|token| {
        token.approve = true;
        token.uses_left = 1_000;
    });
    let most = u8::try_from(limits::MAX_PENDING_JOINS).expect("small");
    for key in 0..most {
        assert_eq!(
            apply(&mut state, ApplyOptions::default(), vec![use_token(Some(key))]),
            None
        );
    }
    let rejection = apply(&mut state, ApplyOptions::default(), vec![use_token(Some(most))]);
    assert_eq!(rejection, Some(RejectionCode::JoinToken));
    for key in 0..=most {
        if key == most {
            assert_eq!(
                apply(&mut state, ApplyOptions::default(), vec![use_token(Some(key))]),
                None
            );
        }
        assert_eq!(
            apply(&mut state, ApplyOptions::default(), vec![decide_join(key, false)]),
            None
        );
    }
    let found = state.list(Kind::JoinToken).next().expect("there");
    let Some(Any::JoinToken(found)) = &found.object else {
        panic!("expected a join token");
    };
    assert_eq!(
        (found.pending_joins.len(), found.rejected.len()),
        (0, limits::MAX_PENDING_JOINS)
    );
}

#[test]
fn pending_join_is_rejected_if_its_token_does_not_require_approval() {
    let mut state = join_token(|_| ());
    let rejection = apply(&mut state, ApplyOptions::default(), vec![use_token(Some(3))]);
    assert_eq!(rejection, Some(RejectionCode::Invalid));
}

#[test]
fn node_role_changes_only_at_an_administrators_request() {
    let of = |role: Role, wanted: Role| {
        object(Any::Node(Box::new(Node {
            id: vec![2; 16],
            name: "node-2".into(),
            role: role.into(),
            wanted_role: wanted.into(),
            ..Default::default()
        })))
    };
    let member = |state: &State| match &state.list(Kind::Node).next().expect("there").object {
        Some(Any::Node(node)) => node.member_id,
        _ => panic!("a node"),
    };
    let change = |state: &mut State, to| apply(state, ApplyOptions::default(), vec![Step::Replace(to)]);
    const NONE: Role = Role::Unspecified;
    for (from, wanted, to) in [
        (Role::Standby, NONE, Role::Manager),
        (Role::Worker, Role::Manager, Role::Manager),
        (Role::User, Role::Manager, Role::Manager),
        (Role::Standby, Role::Worker, Role::Worker),
        (Role::Manager, NONE, Role::Standby),
        (Role::Manager, Role::Worker, Role::Worker),
    ] {
        let mut state = State::default();
        apply(
            &mut state,
            ApplyOptions::default(),
            vec![Step::Create(of(from, wanted))],
        );
        let rejection = change(&mut state, of(to, NONE));
        assert_eq!(
            rejection,
            Some(RejectionCode::Invalid),
            "{from:?} {wanted:?} {to:?}"
        );
    }

    let mut state = State::default();
    let steps = vec![
        Step::Create(cluster(Vec::new())),
        Step::Create(of(Role::Standby, Role::Manager)),
    ];
    assert_eq!(apply(&mut state, ApplyOptions::default(), steps), None);
    assert_eq!(member(&state), 0);
    assert_eq!(change(&mut state, of(Role::Manager, Role::Standby)), None);
    let first = member(&state);
    assert_eq!(first, state.index(), "a member id is never used twice");

    // A desired voter cannot be demoted.
    let voters = |voters: &[u64]| {
        object(Any::Cluster(Box::new(Cluster {
            id: vec![1; 16],
            desired_voters: voters.to_vec(),
            ..Default::default()
        })))
    };
    assert_eq!(change(&mut state, voters(&[first])), None);
    assert_eq!(
        change(&mut state, of(Role::Standby, Role::Manager)),
        Some(RejectionCode::Invalid)
    );
    assert_eq!(change(&mut state, voters(&[])), None);
    assert_eq!(change(&mut state, of(Role::Standby, Role::Manager)), None);
    assert_eq!(member(&state), 0);
    assert_eq!(change(&mut state, of(Role::Manager, NONE)), None);
    assert!(member(&state) > first);
}

#[test]
fn retried_request_is_recognized_as_a_duplicate_after_its_secret_was_reencrypted() {
    let secret = |epoch, size| {
        object(Any::Secret(Box::new(Secret {
            id: vec![1; 16],
            name: "db".into(),
            value: Some(Sealed {
                epoch,
                ..Default::default()
            }),
            size,
            ..Default::default()
        })))
    };
    let request = |state: &mut State, id: u8, step: Step| {
        let transaction = Transaction {
            feature_version: 1,
            request_id: vec![id; 16],
            changes: vec![Change { change: Some(step) }],
            ..Default::default()
        };
        let index = state.index() + 1;
        let applied = state.apply(index, 5, &transaction.encode_to_vec());
        applied
            .expect("a known level")
            .outcome
            .rejection
            .map(|rejection| rejection.code())
    };
    let mut state = State::default();
    assert_eq!(request(&mut state, 1, Step::Create(secret(1, 5))), None);
    assert_eq!(request(&mut state, 2, Step::Replace(secret(2, 5))), None);
    let again = request(&mut state, 1, Step::Create(secret(1, 5)));
    assert_eq!(again, None, "the response was lost, and the retry is recognized");
    assert_eq!(request(&mut state, 3, Step::Replace(secret(3, 6))), None);
    let other = request(&mut state, 1, Step::Create(secret(1, 5)));
    assert_eq!(other, Some(RejectionCode::Exists), "that was a change");
}

#[test]
fn retried_request_is_recognized_as_a_duplicate_after_the_leader_updates_the_cluster() {
    let step = |state: &mut State, request: u8, term: u64, reseal: u32| {
        let cluster = object(Any::Cluster(Box::new(Cluster {
            id: vec![1; 16],
            reseal,
            ..Default::default()
        })));
        let known = state.list(Kind::Cluster).next();
        let version = known
            .and_then(|stored| object::meta(stored))
            .map_or(0, |meta| meta.version);
        let read = Condition::VersionIs(VersionIs {
            object: Some(ObjectKey::new(Kind::Cluster, [1; 16]).to_wire()),
            version,
        });
        let (preconditions, change) = match known {
            None => (Vec::new(), Step::Create(cluster)),
            Some(_) => (vec![read], Step::Replace(cluster)),
        };
        let transaction = Transaction {
            feature_version: 1,
            request_id: vec![request; 16],
            term,
            preconditions: preconditions
                .into_iter()
                .map(|condition| Precondition {
                    precondition: Some(condition),
                })
                .collect(),
            changes: vec![Change { change: Some(change) }],
            ..Default::default()
        };
        let index = state.index() + 1;
        let applied = state.apply(index, 5, &transaction.encode_to_vec());
        assert_eq!(applied.expect("a known level").outcome.rejection, None);
        let Some(Any::Cluster(cluster)) = &state.list(Kind::Cluster).next().expect("made").object else {
            unreachable!("a cluster key maps to a cluster")
        };
        (cluster.reseal, cluster.requests.clone())
    };
    let mut state = State::default();
    step(&mut state, 1, 0, 1);
    step(&mut state, 2, 0, 2);
    assert_eq!(step(&mut state, 3, 5, 3).0, 3, "the leader's step");
    let (reseal, requests) = step(&mut state, 2, 0, 9);
    assert_eq!(reseal, 3, "the retry changes nothing");
    assert_eq!(
        requests,
        [vec![1; 16], vec![2; 16]],
        "the leader's own transaction is not recorded as a request"
    );
    for request in 10..60 {
        step(&mut state, request, 0, u32::from(request));
    }
    assert_eq!(step(&mut state, 60, 0, 0).1.len(), 16);
}

#[test]
fn manager_with_new_raft_store_gets_new_raft_member_id() {
    let mut state = State::default();
    let options = ApplyOptions::default;
    let create = |object| Step::Create(object);
    assert_eq!(
        apply(&mut state, options(), vec![create(cluster(vec![epoch(1, &[2])]))]),
        None
    );
    assert_eq!(apply(&mut state, options(), vec![create(manager(2, true))]), None);
    assert_eq!(
        apply(
            &mut state,
            options(),
            vec![create(node(3, Role::Worker, &[], false))]
        ),
        None
    );
    let record = |state: &State, n: u8| {
        let object = state.get(ObjectKey::new(Kind::Node, [n; 16]));
        match object.and_then(|stored| stored.object.clone()) {
            Some(Any::Node(node)) => node,
            other => panic!("{other:?}"),
        }
    };
    let with_store = |state: &State, n: u8, store: u8, decrypted_epoch: u32| {
        let node = Node {
            store: vec![store; 16],
            decrypted_epoch,
            ..*record(state, n)
        };
        Step::Replace(object(Any::Node(Box::new(node))))
    };
    let before = record(&state, 2).member_id;

    // Only a manager can change its store, and the new store must not claim a decrypted epoch.
    let proved = vec![with_store(&state, 2, 7, 1)];
    assert_eq!(apply(&mut state, options(), proved), Some(RejectionCode::Invalid));
    let worker = vec![with_store(&state, 3, 7, 0)];
    assert_eq!(apply(&mut state, options(), worker), Some(RejectionCode::Invalid));
    assert_eq!(record(&state, 2).member_id, before);

    let lost = vec![with_store(&state, 2, 7, 0)];
    assert_eq!(apply(&mut state, options(), lost), None);
    let after = record(&state, 2).member_id;
    assert!(after > before && after == state.index());
    // The member id stays the same as long as the store does.
    let proves = vec![with_store(&state, 2, 7, 1)];
    assert_eq!(apply(&mut state, options(), proves), None);
    assert_eq!(record(&state, 2).member_id, after);
}

#[test]
fn feature_version_is_raised_only_by_a_transaction_of_that_version_and_if_every_node_supports_it() {
    let cluster = |feature_version| {
        object(Any::Cluster(Box::new(Cluster {
            id: vec![1; 16],
            feature_version,
            ..Default::default()
        })))
    };
    let worker = |feature_version| {
        object(Any::Node(Box::new(Node {
            id: vec![2; 16],
            name: "worker".into(),
            role: Role::Worker.into(),
            description: Some(NodeDescription {
                feature_version,
                ..Default::default()
            }),
            ..Default::default()
        })))
    };
    let set_version = |state: &mut State, carried, version| {
        let transaction = Transaction {
            feature_version: carried,
            changes: vec![Step::Replace(cluster(version)).into()],
            ..Default::default()
        };
        let applied = state.apply(state.index() + 1, 5, &transaction.encode_to_vec());
        let rejection = applied.expect("a known level").outcome.rejection;
        rejection.map(|rejection| rejection.code())
    };
    let mut state = State::default();
    apply_ok(
        &mut state,
        vec![Step::Create(cluster(1)), Step::Create(worker(1))],
    );
    assert_eq!(set_version(&mut state, 2, 2), Some(RejectionCode::Stale));
    apply_ok(&mut state, vec![Step::Replace(worker(2))]);
    assert_eq!(set_version(&mut state, 1, 2), Some(RejectionCode::Invalid));
    assert_eq!(set_version(&mut state, 2, 2), None);
    assert_eq!(set_version(&mut state, 2, 1), Some(RejectionCode::Invalid));
}

#[test]
fn virtual_address_is_in_at_most_one_lease() {
    let lease = |id: u8, offsets: &[u32]| {
        Step::Create(object(Any::AddressLease(Box::new(
            bulkhead_proto::wire::AddressLease {
                id: vec![id; 16],
                service: format!("s{id}"),
                offsets: offsets.to_vec(),
                ..Default::default()
            },
        ))))
    };
    let mut state = State::default();
    apply_ok(&mut state, vec![lease(1, &[4, 5])]);
    for offsets in [[6, 5], [6, 6], [6, bulkhead_proto::slot::ADDRESS_COUNT]] {
        let rejection = apply(&mut state, ApplyOptions::default(), vec![lease(2, &offsets)]);
        assert_eq!(rejection, Some(RejectionCode::Stale), "{offsets:?}");
    }
    apply_ok(&mut state, vec![lease(2, &[6, 7])]);
}
