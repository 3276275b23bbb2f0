mod every_change;
mod log;

use bulkhead_proto::audit::AuditChainHead;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    AuditAction as Action, AuditNote, AuditRecord, Autolock, Availability, Change, CloneAlarm, Cluster,
    ClusterSettings, DesiredState, Envelope, ExternalSigner, Image, JoinToken, JoinTokenUse, KeyRingEpoch,
    Kind, Label, Node, NodeDescription, NodeKey, NodeStatus, PreviousRoot, RejectionCode, Role, Rotation,
    RotationPhase, Sealed, Secret, SecretReference, Service, ServiceSpec, ServiceVersion, SupersededKey,
    Task, TaskObserved, TaskState, TaskStatus, Transaction, change::Change as Step, object::Object as Any,
};
use proptest::prelude::*;
use prost::Message as _;

use super::super::{IntoObject, ObjectKey, SnapshotDecoder, State, chunks};

const HOUR: i64 = 3_600_000;

/// Ids of the objects that the tests use.
const MANAGER: u8 = 1;
const WORKER: u8 = 2;
const JOIN_TOKEN: u8 = 5;
const SECRET: u8 = 6;
const SERVICE: u8 = 7;

fn id(n: u8) -> Vec<u8> {
    vec![n; 16]
}

fn create(object: impl IntoObject) -> Step {
    Step::Create(object.into_object())
}

fn replace(object: impl IntoObject) -> Step {
    Step::Replace(object.into_object())
}

fn delete(kind: Kind, n: u8) -> Step {
    Step::Delete(ObjectKey::new(kind, [n; 16]).to_wire())
}

fn actor(n: u8) -> String {
    format!("manager/{}", bulkhead_proto::NodeId::from_bytes([n; 16]))
}

fn transaction(request: u8, at: i64, steps: Vec<Step>) -> Vec<u8> {
    Transaction {
        feature_version: 1,
        request_id: vec![request; 16],
        actor: actor(MANAGER),
        at,
        changes: steps
            .into_iter()
            .map(|step| Change { change: Some(step) })
            .collect(),
        ..Default::default()
    }
    .encode_to_vec()
}

fn apply(state: &mut State, request: u8, at: i64, steps: Vec<Step>) -> Option<RejectionCode> {
    let index = state.index() + 1;
    let bytes = transaction(request, at, steps);
    let applied = state.apply(index, 1, &bytes).expect("a known level");
    applied.outcome.rejection.map(|rejection| rejection.code())
}

fn apply_ok(state: &mut State, steps: Vec<Step>) {
    let request = u8::try_from(state.index() % 200).expect("small");
    assert_eq!(apply(state, request, 1_000, steps), None);
}

fn key(n: u8) -> NodeKey {
    NodeKey {
        key_id: vec![n; 32],
        not_after: 9_000,
        ..Default::default()
    }
}

fn test_node(n: u8, role: Role) -> Node {
    Node {
        id: id(n),
        name: format!("node-{n}"),
        role: role.into(),
        keys: vec![key(n)],
        ..Default::default()
    }
}

fn test_cluster() -> Cluster {
    Cluster {
        id: id(9),
        root_certificate: b"old".to_vec(),
        feature_version: 1,
        ..Default::default()
    }
}

fn test_secret(n: u8) -> Secret {
    Secret {
        id: id(n),
        name: format!("secret-{n}"),
        value: Some(Sealed {
            epoch: 1,
            nonce: vec![1],
            ciphertext: vec![0xC5; 16],
        }),
        ..Default::default()
    }
}

fn test_join_token() -> JoinToken {
    JoinToken {
        id: id(JOIN_TOKEN),
        role: Role::Worker.into(),
        secret_hash: vec![0xC5; 32],
        expires_at: 5_000,
        uses_left: 2,
        ..Default::default()
    }
}

fn test_service(secrets: &[u8]) -> Service {
    let secrets = secrets.iter().map(|n| SecretReference {
        secret_id: id(*n),
        name: String::new(),
        ..Default::default()
    });
    Service {
        id: id(SERVICE),
        versions: vec![ServiceVersion {
            number: 1,
            spec: Some(ServiceSpec {
                name: "web".into(),
                image_name: "web:1".into(),
                secrets: secrets.collect(),
                ..Default::default()
            }),
            created_at: 0,
        }],
        ..Default::default()
    }
}

fn test_task(n: u8, node: Option<u8>) -> Task {
    Task {
        id: id(n),
        service_id: id(SERVICE),
        spec_version: 1,
        node_id: node.map(id).unwrap_or_default(),
        desired: DesiredState::Running.into(),
        ..Default::default()
    }
}

/// Returns a cluster with a manager, a worker, a join token, a secret and a service that uses the secret.
fn initial_state() -> State {
    let mut state = State::default();
    apply_ok(
        &mut state,
        vec![
            create(test_cluster()),
            create(test_node(MANAGER, Role::Manager)),
            create(test_node(WORKER, Role::Worker)),
            create(test_join_token()),
            create(test_secret(SECRET)),
            create(test_service(&[SECRET])),
        ],
    );
    state
}

/// Applies a transaction and returns its records, formatted as action, object kind, name and detail.
fn audit_lines(state: &mut State, steps: Vec<Step>) -> Vec<String> {
    let before = state.audit().head().sequence;
    apply_ok(state, steps);
    state
        .audit()
        .since(before)
        .map(|record| format_record(record))
        .collect()
}

fn format_record(record: &AuditRecord) -> String {
    let kind = |of: &Option<bulkhead_proto::wire::ObjectRef>| {
        of.as_ref().map(|reference| reference.kind().as_str_name())
    };
    [
        bulkhead_proto::audit::action_name(record.action()).to_owned(),
        kind(&record.object).unwrap_or_default().to_owned(),
        record.name.clone(),
        kind(&record.related).unwrap_or_default().to_owned(),
        record.related_name.clone(),
        record.detail.clone(),
    ]
    .into_iter()
    .filter(|part| !part.is_empty())
    .collect::<Vec<_>>()
    .join(" ")
}

fn clone_from(address: &str) -> CloneAlarm {
    CloneAlarm {
        at: 1_000,
        key_id: vec![7; 32],
        address: address.into(),
    }
}

fn worker(edit: fn(&mut Node)) -> Step {
    let mut node = test_node(WORKER, Role::Worker);
    edit(&mut node);
    replace(node)
}

fn manager(edit: fn(&mut Node)) -> Step {
    let mut node = test_node(MANAGER, Role::Manager);
    edit(&mut node);
    replace(node)
}

fn cluster(edit: fn(&mut Cluster)) -> Step {
    let mut cluster = test_cluster();
    edit(&mut cluster);
    replace(cluster)
}

fn secret(edit: fn(&mut Secret)) -> Step {
    let mut secret = test_secret(SECRET);
    edit(&mut secret);
    replace(secret)
}

#[track_caller]
fn check(what: &str, steps: Vec<Step>, expected: &[&str]) {
    assert_eq!(audit_lines(&mut initial_state(), steps), expected, "{what}");
}

#[test]
fn node_changes_produce_one_audit_record_each() {
    let joiner = Node {
        join_token_id: id(JOIN_TOKEN),
        ..test_node(3, Role::Worker)
    };
    let join_token_use = Step::UseJoinToken(JoinTokenUse {
        join_token_id: id(JOIN_TOKEN),
        pending_join: None,
    });
    check(
        "a node joins with a join token",
        vec![join_token_use.clone(), create(joiner)],
        &["join KIND_NODE node-3 KIND_JOIN_TOKEN"],
    );
    check(
        "a use without a node",
        vec![join_token_use],
        &["change KIND_JOIN_TOKEN remaining uses: 1"],
    );
    check(
        "a renewal",
        vec![worker(|node| node.keys.push(key(40)))],
        &["renew KIND_NODE node-2"],
    );
    check(
        "a new certificate of the same key",
        vec![worker(|node| node.keys[0].certificate = vec![1])],
        &["renew KIND_NODE node-2"],
    );
    check(
        "a key is forgotten",
        vec![worker(|node| node.keys.clear())],
        &["change KIND_NODE node-2 keys"],
    );
    check(
        "a removal",
        vec![delete(Kind::Node, WORKER)],
        &["remove KIND_NODE node-2"],
    );
    check(
        "a quarantine",
        vec![worker(|node| {
            node.keys.clear();
            node.quarantined_at = 1_000;
            node.availability = Availability::Drain.into();
        })],
        &["quarantine KIND_NODE node-2"],
    );
    check(
        "a cloned worker is quarantined",
        vec![worker(|node| {
            node.keys.clear();
            node.quarantined_at = 1_000;
            node.clone_alarm = Some(clone_from("10.0.0.9"));
        })],
        &["clone KIND_NODE node-2 superseded key presented from 10.0.0.9; node quarantined"],
    );
    check(
        "a clone is only reported",
        vec![worker(|node| node.clone_alarm = Some(clone_from("")))],
        &["clone KIND_NODE node-2 superseded key presented"],
    );
    check(
        "a key is superseded",
        vec![worker(|node| node.superseded = vec![SupersededKey::default()])],
        &[],
    );
    check(
        "labels",
        vec![worker(|node| {
            node.labels = vec![Label {
                key: "zone".into(),
                value: "eu".into(),
            }];
        })],
        &["change KIND_NODE node-2 labels"],
    );
}

#[test]
fn manager_and_cluster_changes_produce_one_audit_record_each() {
    check(
        "a manager's address",
        vec![manager(|node| node.address = "10.0.0.1:7443".into())],
        &["change KIND_NODE node-1 address"],
    );
    check(
        "a manager registers its key",
        vec![
            cluster(|cluster| {
                cluster.key_ring = vec![KeyRingEpoch {
                    epoch: 1,
                    envelopes: vec![Envelope {
                        node_id: id(MANAGER),
                        ..Default::default()
                    }],
                    ..Default::default()
                }];
            }),
            manager(|node| node.envelope_key = vec![1; 32]),
        ],
        &["key-ring KIND_NODE node-1 envelope key registered for all active epochs"],
    );
    check(
        "a manager decrypts an epoch",
        vec![manager(|node| node.decrypted_epoch = 1)],
        &["key-ring KIND_NODE node-1 decrypted epoch 1"],
    );
    check(
        "an epoch begins",
        vec![cluster(|cluster| {
            cluster.key_ring = vec![KeyRingEpoch {
                epoch: 2,
                ..Default::default()
            }]
        })],
        &["key-ring KIND_CLUSTER active epochs: 2"],
    );
    check(
        "voters",
        vec![cluster(|cluster| cluster.desired_voters = vec![1, 7])],
        &["voters KIND_CLUSTER members 1, 7"],
    );
    check(
        "settings",
        vec![cluster(|cluster| {
            cluster.settings = Some(ClusterSettings {
                node_certificate_validity_ms: 1,
                ..Default::default()
            });
        })],
        &["change KIND_CLUSTER settings"],
    );
    check(
        "autolock",
        vec![cluster(|cluster| {
            cluster.autolock = Some(Autolock {
                on: true,
                generation: 2,
                confirmed: 1,
                ..Default::default()
            });
        })],
        &["change KIND_CLUSTER autolock on, unlock key 2, confirmed 1"],
    );
    check(
        "the root key is re-encrypted",
        vec![cluster(|cluster| cluster.root_key = Some(Sealed::default()))],
        &["key-ring KIND_CLUSTER root key re-encrypted"],
    );
    check(
        "a manager's key file is encrypted with another key",
        vec![manager(|node| node.unlock_key_generation = 2)],
        &["change KIND_NODE node-1 unlock_key_generation"],
    );
    check(
        "a field without an action of its own",
        vec![cluster(|cluster| cluster.allow_fault_injection = true)],
        &["change KIND_CLUSTER allow_fault_injection"],
    );
}

#[test]
fn secret_access_changes_produce_one_audit_record_each() {
    check(
        "a join token is revoked",
        vec![delete(Kind::JoinToken, JOIN_TOKEN)],
        &["remove KIND_JOIN_TOKEN"],
    );
    check(
        "a secret is stored",
        vec![create(test_secret(61))],
        &["create KIND_SECRET secret-61"],
    );
    check(
        "a secret is changed",
        vec![secret(|secret| {
            secret.value.as_mut().expect("sealed").ciphertext = vec![1]
        })],
        &["change KIND_SECRET secret-6 value.ciphertext"],
    );
    check(
        "a secret is re-encrypted with another epoch",
        vec![secret(|secret| secret.value.as_mut().expect("sealed").epoch = 2)],
        &["key-ring KIND_CLUSTER secrets re-encrypted with epoch 2"],
    );
    check(
        "a service takes another secret",
        vec![create(test_secret(61)), replace(test_service(&[SECRET, 61]))],
        &[
            "create KIND_SECRET secret-61",
            "change KIND_SERVICE web secrets",
            "grant KIND_SECRET secret-6 KIND_SERVICE web image web:1, changed: secrets",
            "grant KIND_SECRET secret-61 KIND_SERVICE web image web:1",
        ],
    );
    let service = |secrets: &[u8], edit: fn(&mut ServiceSpec)| {
        let mut service = test_service(secrets);
        edit(service.versions[0].spec.as_mut().expect("the service has a spec"));
        replace(service)
    };
    let spy = Image {
        id: id(62),
        name: "spy:1".into(),
        ..Default::default()
    };
    check(
        "a different application can read a service's secret",
        vec![
            create(spy),
            service(&[SECRET], |spec| {
                spec.image_name = "spy:1".into();
                spec.image_id = id(62);
                spec.arguments = vec!["/run/secrets/db".into()];
            }),
        ],
        &[
            "create KIND_IMAGE spy:1",
            "change KIND_SERVICE web image_id, image_name, arguments",
            "grant KIND_SECRET secret-6 KIND_SERVICE web image spy:1, changed: image_id, image_name, arguments",
        ],
    );
    check(
        "a new health check can read a service's secret",
        vec![service(&[SECRET], |spec| spec.health = Some(Default::default()))],
        &[
            "change KIND_SERVICE web health",
            "grant KIND_SECRET secret-6 KIND_SERVICE web image web:1, changed: health",
        ],
    );
    check(
        "a priority is recorded as by a manager of release 0.1",
        vec![service(&[SECRET], |spec| spec.priority = 5)],
        &[
            "change KIND_SERVICE web priority",
            "grant KIND_SECRET secret-6 KIND_SERVICE web image web:1, changed: priority",
        ],
    );
    check(
        "a label does not affect the tasks",
        vec![service(&[SECRET], |spec| spec.labels = vec![Label::default()])],
        &["change KIND_SERVICE web labels"],
    );
    check(
        "a service and its secret are removed",
        vec![delete(Kind::Service, SERVICE), delete(Kind::Secret, SECRET)],
        &["remove KIND_SECRET secret-6", "remove KIND_SERVICE web"],
    );
    check(
        "tasks that use a secret are placed",
        vec![
            create(test_task(80, Some(WORKER))),
            create(test_task(81, Some(WORKER))),
        ],
        &["access KIND_SECRET secret-6 KIND_NODE node-2 service web"],
    );
}

#[test]
fn routine_changes_by_a_manager_produce_no_audit_record() {
    let worker = |edit: fn(&mut Node)| {
        let mut node = test_node(WORKER, Role::Worker);
        edit(&mut node);
        vec![replace(node)]
    };
    for (what, steps) in [
        ("an unplaced task", vec![create(test_task(80, None))]),
        ("more replicas", {
            let mut service = test_service(&[SECRET]);
            service.versions[0].spec.as_mut().expect("has one").replicas = 9;
            vec![replace(service)]
        }),
        ("status", worker(|node| node.status = NodeStatus::Down.into())),
        (
            "a worker's address",
            worker(|node| node.address = "10.0.0.2".into()),
        ),
        (
            "a node's self-reported fields",
            worker(|node| {
                node.description = Some(NodeDescription::default());
                node.trusts = vec![vec![1; 32]];
                node.issuer = vec![1; 32];
                node.clock_ahead_ms = 5;
                node.clock_measured_at = 6;
            }),
        ),
        ("nothing", worker(|_| {})),
        ("a missing object is deleted", vec![delete(Kind::Secret, 99)]),
    ] {
        assert_eq!(
            audit_lines(&mut initial_state(), steps),
            Vec::<String>::new(),
            "{what}"
        );
    }
    let mut state = initial_state();
    apply_ok(&mut state, vec![create(test_task(80, Some(WORKER)))]);
    let status = TaskStatus {
        state: TaskState::Running.into(),
        ..Default::default()
    };
    let report = Step::TaskObserved(TaskObserved {
        task_id: id(80),
        node_id: id(WORKER),
        status: Some(status),
        ..Default::default()
    });
    assert_eq!(
        audit_lines(&mut state, vec![report]),
        Vec::<String>::new(),
        "a report"
    );
}

#[test]
fn root_ca_rotation_steps_produce_one_audit_record_each() {
    let mut state = initial_state();
    let rotation = |phase: RotationPhase, cross: &[u8]| {
        Some(Rotation {
            phase: phase.into(),
            root: b"new".to_vec(),
            cross: cross.to_vec(),
            ..Default::default()
        })
    };
    let mut step = |edit: &dyn Fn(&mut Cluster)| {
        let mut cluster = test_cluster();
        edit(&mut cluster);
        audit_lines(&mut state, vec![replace(cluster)])
    };
    let one = |detail: &str| vec![format!("rotate KIND_CLUSTER {detail}")];
    assert_eq!(
        step(&|cluster| cluster.rotation = rotation(RotationPhase::Bundle, b"x")),
        one("started")
    );
    assert_eq!(
        step(&|cluster| cluster.rotation = rotation(RotationPhase::Issue, b"x")),
        one("signing switched to the new root")
    );
    let ended = |cluster: &mut Cluster| {
        cluster.root_certificate = b"new".to_vec();
        cluster.root_key = Some(Sealed::default());
    };
    assert_eq!(
        step(&|cluster| {
            ended(cluster);
            cluster.previous_roots = vec![PreviousRoot::default()];
        }),
        one("completed: old root and its key removed")
    );
    assert_eq!(step(&ended), one("previous root removed"));
    let again = |cluster: &mut Cluster| {
        ended(cluster);
        cluster.rotation = rotation(RotationPhase::Bundle, b"");
    };
    assert_eq!(step(&again), one("started: the old root is compromised"));
    assert_eq!(step(&ended), one("canceled"));
    let outside = |url: &str| {
        let signer = Some(ExternalSigner {
            url: url.to_owned(),
            ..Default::default()
        });
        move |cluster: &mut Cluster| {
            cluster.root_certificate = b"outside".to_vec();
            cluster.external_signer.clone_from(&signer);
        }
    };
    assert_eq!(
        step(&outside("https://one.example:1")),
        one("completed: old root and its key removed")
    );
    assert_eq!(
        step(&outside("https://two.example:1")),
        one("external signer address changed")
    );
}

#[test]
fn audit_record_has_actor_time_and_request_but_no_secrets() {
    let mut state = initial_state();
    let index = state.index() + 1;
    let before = state.audit().head().sequence;
    assert_eq!(
        apply(&mut state, 77, 5 * HOUR, vec![create(test_secret(61))]),
        None
    );
    let record = state.audit().since(before).next().expect("one");
    assert_eq!(
        (
            record.index,
            record.at,
            record.actor.as_str(),
            record.actor_name.as_str()
        ),
        (index, 5 * HOUR, actor(MANAGER).as_str(), "node-1")
    );
    assert_eq!((record.request_id.clone(), record.count), (vec![77; 16], 1));
    // 0xC5 fills the ciphertexts and hashes in these tests.
    for record in state.audit().records() {
        assert!(
            !record
                .encode_to_vec()
                .windows(8)
                .any(|window| window == [0xC5; 8]),
            "{record:?}"
        );
    }
}

#[test]
fn rejected_and_retried_transactions_produce_no_audit_record() {
    let mut state = initial_state();
    let head = state.audit().head();
    let name_taken = Secret {
        id: id(62),
        ..test_secret(SECRET)
    };
    let steps = vec![create(test_secret(61)), create(name_taken)];
    assert_eq!(
        apply(&mut state, 70, 1_000, steps),
        Some(RejectionCode::NameTaken)
    );
    assert_eq!(state.audit().head(), head);
    let steps = vec![create(test_secret(61))];
    assert_eq!(apply(&mut state, 71, 1_000, steps.clone()), None);
    let head = state.audit().head();
    assert_eq!(apply(&mut state, 71, 2_000, steps), None, "a retry");
    assert_eq!(state.audit().head(), head);
}

fn note(action: Action, count: u64) -> Step {
    Step::Note(AuditNote {
        action: action.into(),
        actor: "anonymous".into(),
        address: "10.0.0.9".into(),
        detail: "x".repeat(2 * limits::MAX_AUDIT_TEXT_CHARS),
        count,
        object: None,
    })
}

#[test]
fn audit_events_submitted_by_managers_are_deduplicated_truncated_and_validated() {
    let mut state = initial_state();
    let before = state.audit().head().sequence;
    assert_eq!(apply(&mut state, 70, 1_000, vec![note(Action::Deny, 3)]), None);
    assert_eq!(
        apply(&mut state, 70, 2_000, vec![note(Action::Deny, 3)]),
        None,
        "a retry"
    );
    let records: Vec<_> = state.audit().since(before).cloned().collect();
    assert_eq!(records.len(), 1);
    assert_eq!(
        (
            records[0].actor.as_str(),
            records[0].count,
            records[0].related_name.as_str()
        ),
        ("anonymous", 3, "node-1")
    );
    assert_eq!(records[0].detail.len(), limits::MAX_AUDIT_TEXT_CHARS);
    for (action, count) in [
        (Action::Join, 1),
        (Action::KeyRing, 1),
        (Action::Remove, 1),
        (Action::Unspecified, 1),
        (Action::Deny, 0),
    ] {
        let rejection = apply(&mut state, 71, 1_000, vec![note(action, count)]);
        assert_eq!(rejection, Some(RejectionCode::Invalid), "{action:?} {count}");
    }
}

#[test]
fn repeated_secret_access_is_audited_again_only_after_interval() {
    let mut state = initial_state();
    let mut n = 100;
    let mut assign = |at: i64| {
        n += 1;
        let before = state.audit().head().sequence;
        let steps = vec![create(test_task(n, Some(WORKER)))];
        assert_eq!(apply(&mut state, n, at, steps), None);
        state.audit().since(before).count()
    };
    assert_eq!((assign(0), assign(1), assign(HOUR - 1)), (1, 0, 0));
    assert_eq!((assign(HOUR), assign(HOUR + 1)), (1, 0));
    // A clock that ran ahead and was corrected does not suppress records.
    assert_eq!(
        (assign(1_000 * HOUR), assign(2 * HOUR), assign(2 * HOUR + 1)),
        (1, 1, 0)
    );
}
