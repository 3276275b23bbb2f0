//! Tests of the whole audit log: retention, snapshots, and consistency between replicas.

use super::*;

fn verify_chain(state: &State) -> AuditChainHead {
    let mut head = state.audit().anchor();
    for record in state.audit().records() {
        head.verify_next(record).expect("the record continues the chain");
    }
    head
}

fn restored(state: &State) -> Result<State, crate::state::SnapshotError> {
    let mut parts = chunks(state);
    let mut decoder = SnapshotDecoder::new(&parts.next().expect("a header"))?;
    for part in parts {
        decoder.push(&part)?;
    }
    decoder.finish()
}

/// Number of standalone audit events (notes) in each test transaction.
const NOTES_PER_TRANSACTION: usize = 1_000;

#[test]
fn oldest_audit_records_are_evicted_and_hash_chain_still_verifies() {
    let mut state = initial_state();
    let mut request = 100;
    while state.audit().head().sequence < u64::try_from(limits::MAX_AUDIT_RECORDS).expect("small") + 50 {
        let note = || Change {
            change: Some(note(Action::Deny, 1)),
        };
        let notes = (0..NOTES_PER_TRANSACTION).map(|_| note()).collect();
        request += 1;
        let transaction = Transaction {
            feature_version: 1,
            request_id: vec![request; 16],
            changes: notes,
            ..Default::default()
        };
        let index = state.index() + 1;
        state
            .apply(index, 1, &transaction.encode_to_vec())
            .expect("a known level");
    }
    assert_eq!(state.audit().records().len(), limits::MAX_AUDIT_RECORDS);
    assert_eq!(state.audit().archived().len(), 0, "release 0.1 has no archive");
    let anchor = state.audit().anchor();
    assert!(anchor.sequence >= 50);
    assert_eq!(verify_chain(&state), state.audit().head());
    let first = state.audit().since(0).next().expect("one").sequence;
    assert_eq!(first, anchor.sequence + 1);
    assert_eq!(
        state.audit().since(first).next().expect("one").sequence,
        first + 1
    );
    assert_eq!(state.audit().since(u64::MAX).count(), 0);
    let again = restored(&state).expect("whole");
    assert_eq!(
        (again.audit().anchor(), again.audit().head()),
        (anchor, state.audit().head())
    );
    assert_eq!(again.digest(), state.digest());
}

/// Applies a transaction of the leader at feature version 2, and returns the origins of its records.
fn apply_with_archive(state: &mut State, at: i64, steps: Vec<Step>) -> Vec<String> {
    let (index, before) = (state.index() + 1, state.audit().head().sequence);
    let transaction = Transaction {
        feature_version: 2,
        actor: actor(MANAGER),
        at,
        changes: steps.into_iter().map(Change::from).collect(),
        ..Default::default()
    };
    let applied = state.apply(index, 1, &transaction.encode_to_vec());
    assert_eq!(applied.expect("a known level").outcome.rejection, None);
    let records = state.audit().since(before);
    records.map(|record| record.origin.clone()).collect()
}

#[test]
fn flood_of_secret_accesses_displaces_only_the_records_of_its_own_stack() {
    let mut state = initial_state();
    let secrets = Vec::from_iter(10..210_u8);
    let mut service = test_service(&secrets);
    service.id = id(SERVICE + 1);
    let spec = service.versions[0].spec.as_mut().expect("has one");
    (spec.name, spec.stack) = ("flood_web".into(), "flood".into());
    apply_ok(
        &mut state,
        secrets.iter().map(|n| create(test_secret(*n))).collect(),
    );
    apply_ok(&mut state, vec![create(service)]);
    apply_with_archive(&mut state, 1_000, vec![create(test_task(80, Some(WORKER)))]);
    let history = Vec::from_iter(state.audit().records().cloned());

    let flood = Task {
        service_id: id(SERVICE + 1),
        ..test_task(81, Some(WORKER))
    };
    let rounds = (limits::MAX_AUDIT_RECORDS + limits::MAX_ARCHIVED_AUDIT_RECORDS) / secrets.len() + 20;
    for hour in (1..).take(rounds) {
        let origins = apply_with_archive(&mut state, hour * HOUR, vec![create(flood.clone())]);
        assert_eq!(origins, vec!["stack/flood"; secrets.len()]);
        apply_with_archive(&mut state, hour * HOUR, vec![delete(Kind::Task, 81)]);
    }
    let archive = Vec::from_iter(state.audit().archived().cloned());
    assert!(archive.starts_with(&history));
    assert!((limits::ARCHIVED_AUDIT_RECORDS..limits::MAX_ARCHIVED_AUDIT_RECORDS).contains(&archive.len()));
    assert_eq!(verify_chain(&state), state.audit().head());
    let again = restored(&state).expect("whole");
    assert!(again.audit().archived().eq(state.audit().archived()));
}

#[test]
fn records_about_the_machines_of_a_group_count_against_their_provider() {
    use bulkhead_proto::wire::{Group, Instance, InstanceTemplate};
    let mut state = initial_state();
    let group = Group {
        id: id(91),
        name: "workers".into(),
        ..Default::default()
    };
    apply_ok(&mut state, vec![create(group)]);
    let instance = Instance {
        id: id(92),
        name: "workers-a".into(),
        group_id: id(91),
        template: Some(InstanceTemplate {
            provider: "cloud".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let token = JoinToken {
        id: id(92),
        instance_id: id(92),
        ..test_join_token()
    };
    let token_use = Step::UseJoinToken(JoinTokenUse {
        join_token_id: id(92),
        pending_join: None,
    });
    let node = Node {
        join_token_id: id(92),
        ..test_node(3, Role::Worker)
    };
    for steps in [
        vec![create(instance)],
        vec![create(token)],
        vec![token_use, create(node)],
        vec![delete(Kind::Node, 3), delete(Kind::JoinToken, 92)],
        vec![delete(Kind::Instance, 92)],
    ] {
        let mut origins = apply_with_archive(&mut state, 1_000, steps);
        origins.dedup();
        assert_eq!(origins, ["provider/cloud"]);
    }
}

#[test]
fn corrupt_audit_record_in_snapshot_is_detected() {
    let state = initial_state();
    let parts: Vec<Vec<u8>> = chunks(&state).collect();
    let records = parts.last().expect("records");
    for bit in 0..records.len() * 8 {
        let mut corrupt = records.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        let mut decoder = SnapshotDecoder::new(&parts[0]).expect("a header");
        let taken = parts[1..parts.len() - 1]
            .iter()
            .map(Vec::as_slice)
            .chain([corrupt.as_slice()])
            .try_for_each(|part| decoder.push(part))
            .and_then(|()| decoder.finish());
        if let Ok(taken) = taken {
            // The decoder ignored the flipped bit.
            let same = taken
                .audit()
                .records()
                .zip(state.audit().records())
                .all(|(one, other)| one == other);
            assert!(same, "bit {bit}");
        }
    }
    let mut decoder = SnapshotDecoder::new(&parts[0]).expect("a header");
    parts[1..parts.len() - 1]
        .iter()
        .for_each(|part| decoder.push(part).expect("objects"));
    assert!(decoder.finish().is_err(), "without its records");
}

fn any_step() -> impl Strategy<Value = Step> {
    let small = || 0..4u8;
    let roles = prop::sample::select(vec![Role::Manager, Role::Worker, Role::User]);
    let any_object = prop_oneof![
        (small(), small(), roles).prop_map(|(n, k, role)| Any::Node(Box::new(Node {
            keys: vec![key(k)],
            ..test_node(n, role)
        }))),
        small().prop_map(|n| Any::Secret(Box::new(test_secret(n)))),
        (small(), small()).prop_map(|(one, two)| Any::Service(Box::new(test_service(&[one, two])))),
        (small(), prop::option::of(small())).prop_map(|(n, node)| Any::Task(Box::new(test_task(n, node)))),
        (any::<bool>(), small()).prop_map(|(allow_fault_injection, voter)| Any::Cluster(Box::new(Cluster {
            allow_fault_injection,
            desired_voters: vec![u64::from(voter)],
            ..test_cluster()
        }))),
        Just(Any::JoinToken(Box::new(test_join_token()))),
    ];
    prop_oneof![
        4 => any_object.clone().prop_map(create),
        3 => any_object.prop_map(replace),
        2 => (1..8i32, small()).prop_map(|(kind, n)| Step::Delete(bulkhead_proto::wire::ObjectRef { kind, id: id(n) })),
        1 => Just(note(Action::Deny, 1)),
        1 => Just(Step::UseJoinToken(JoinTokenUse { join_token_id: id(JOIN_TOKEN), pending_join: None })),
    ]
}

proptest! {
    /// Checks that replicas have the same audit log hash, whether they replayed the Raft log or started from
    /// a snapshot.
    #[test]
    fn audit_log_is_identical_after_replay_and_snapshot_restore(
        log in prop::collection::vec((0..30u8, 0..3 * HOUR, prop::collection::vec(any_step(), 0..4)), 1..40),
        cut in 0..40usize,
    ) {
        let (mut one, mut other, mut late) = (State::default(), State::default(), None);
        for (n, (request, at, steps)) in log.into_iter().enumerate() {
            if n == cut {
                late = Some(restored(&one).expect("whole"));
            }
            apply(&mut one, request, at, steps.clone());
            apply(&mut other, request, at, steps.clone());
            if let Some(late) = &mut late {
                apply(late, request, at, steps);
                prop_assert_eq!(late.digest(), one.digest());
            }
            prop_assert_eq!(one.audit().head(), other.audit().head());
            prop_assert_eq!(one.digest(), other.digest());
            prop_assert_eq!(verify_chain(&one), one.audit().head());
        }
    }
}

/// Assigns one task with `secrets` secrets to each of `nodes` nodes in one transaction. Returns each record's
/// name, node and count.
fn assign_in_one_transaction(state: &mut State, nodes: u16, secrets: u16) -> Vec<(String, String, u64)> {
    let wide = |n: u16| {
        let mut id = id(200);
        id[14..].copy_from_slice(&n.to_be_bytes());
        id
    };
    let references = (0..secrets).map(|n| SecretReference {
        secret_id: wide(n),
        name: String::new(),
        ..Default::default()
    });
    let mut service = test_service(&[]);
    service.versions[0].spec.as_mut().expect("has one").secrets = references.collect();
    let mut steps: Vec<Step> = (0..secrets)
        .map(|n| {
            create(Secret {
                id: wide(n),
                name: format!("s{n}"),
                ..test_secret(0)
            })
        })
        .collect();
    steps.extend((0..nodes).map(|n| {
        create(Node {
            id: wide(n),
            name: format!("n{n}"),
            ..Default::default()
        })
    }));
    apply_ok(state, steps);
    apply_ok(state, vec![replace(service)]);
    let assign = |task: u16, node: u16| {
        create(Task {
            id: wide(task),
            node_id: wide(node),
            ..test_task(0, None)
        })
    };
    let before = state.audit().head().sequence;
    apply_ok(state, (0..nodes).map(|n| assign(n, n)).collect());
    let of = |record: &AuditRecord| (record.name.clone(), record.related_name.clone(), record.count);
    state.audit().since(before).map(|record| of(record)).collect()
}

#[test]
fn bulk_secret_accesses_are_summarized_in_audit_log_and_all_counted() {
    let check = |nodes: u16, secrets: u16, named: usize, by_secret: usize, rest: usize| {
        let records = assign_in_one_transaction(&mut initial_state(), nodes, secrets);
        let count = |secret: bool, node: bool| {
            let alike = |record: &&(String, String, u64)| {
                record.0.is_empty() != secret && record.1.is_empty() != node
            };
            records.iter().filter(alike).count()
        };
        assert_eq!(
            (count(true, true), count(true, false), count(false, false)),
            (named, by_secret, rest),
            "{nodes} nodes, {secrets} secrets"
        );
        let counted: u64 = records.iter().map(|record| record.2).sum();
        assert_eq!(counted, u64::from(nodes) * u64::from(secrets));
        assert_eq!(records.len(), named + by_secret + rest);
    };
    check(16, 16, 256, 0, 0);
    check(20, 20, 256, 20, 0);
    check(257, 1, 256, 1, 0);
    check(256, 64, 256, 64, 0);
    check(2, 300, 256, 256, 1);
}

/// All managers must write identical audit records, whatever release they run. If this test fails, the change
/// needs a new feature version (the number that gates new commands during an upgrade).
#[test]
fn audit_records_match_golden_hash() {
    let mut state = initial_state();
    let worker = |edit: fn(&mut Node)| {
        let mut node = test_node(WORKER, Role::Worker);
        edit(&mut node);
        vec![replace(node)]
    };
    let cluster = |edit: fn(&mut Cluster)| {
        let mut cluster = test_cluster();
        edit(&mut cluster);
        vec![replace(cluster)]
    };
    let rotation = |phase: RotationPhase| {
        Some(Rotation {
            phase: phase.into(),
            root: b"new".to_vec(),
            cross: b"x".to_vec(),
            ..Default::default()
        })
    };
    let joiner = Node {
        join_token_id: id(JOIN_TOKEN),
        ..test_node(3, Role::Worker)
    };
    let join_token_use = Step::UseJoinToken(JoinTokenUse {
        join_token_id: id(JOIN_TOKEN),
        pending_join: None,
    });
    let resealed = Secret {
        value: Some(Sealed {
            epoch: 2,
            nonce: vec![1],
            ciphertext: vec![2],
        }),
        ..test_secret(SECRET)
    };
    let rotating = |phase| {
        vec![replace(Cluster {
            rotation: rotation(phase),
            ..test_cluster()
        })]
    };
    let transactions = [
        vec![join_token_use.clone(), create(joiner)],
        vec![join_token_use],
        vec![create(test_node(4, Role::Standby))],
        worker(|node| node.keys.push(key(40))),
        worker(|node| node.wanted_role = Role::Manager.into()),
        worker(|node| {
            node.labels = vec![Label {
                key: "zone".into(),
                value: "eu".into(),
            }];
        }),
        worker(|node| node.decrypted_epoch = 1),
        cluster(|cluster| cluster.desired_voters = vec![1, 7]),
        cluster(|cluster| cluster.settings = Some(ClusterSettings::default())),
        cluster(|cluster| {
            cluster.autolock = Some(Autolock {
                on: true,
                generation: 2,
                ..Default::default()
            });
        }),
        cluster(|cluster| {
            cluster.key_ring = vec![KeyRingEpoch {
                epoch: 2,
                ..Default::default()
            }];
        }),
        rotating(RotationPhase::Bundle),
        rotating(RotationPhase::Issue),
        cluster(|cluster| cluster.root_certificate = b"new".to_vec()),
        vec![replace(resealed)],
        vec![
            create(test_task(80, Some(WORKER))),
            create(test_task(81, Some(3))),
        ],
        vec![note(Action::Deny, 3)],
        worker(|node| node.quarantined_at = 1_000),
        vec![delete(Kind::JoinToken, JOIN_TOKEN)],
        vec![delete(Kind::Node, 4)],
    ];
    for steps in transactions {
        apply_ok(&mut state, steps);
    }
    assign_in_one_transaction(&mut state, 2, 300);
    assert_eq!(
        state.audit().head().to_string(),
        "1151:d1d37e81e7cd1544d334af4d822053271d4b55f3e4449d89f742647feb872d37"
    );
}
