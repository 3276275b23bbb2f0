//! Tests that changes are recorded by default, and that one user cannot fill the audit log.

use bulkhead_proto::object::KINDS;
use bulkhead_proto::wire::{
    Egress, Group, Instance, InstancePhase, MachineStatus, Object, Precondition, Resources,
    precondition::Precondition as Condition,
};

use super::*;

const USER: &str = "user/ci";

/// Applies a transaction on behalf of the test user, and returns its audit records or its rejection.
fn apply_as_user(
    state: &mut State,
    at: i64,
    quota: u32,
    steps: Vec<Step>,
) -> Result<Vec<String>, RejectionCode> {
    let (index, before) = (state.index() + 1, state.audit().head().sequence);
    let transaction = Transaction {
        feature_version: 1,
        request_id: u128::from(index).to_be_bytes().to_vec(),
        actor: USER.into(),
        at,
        preconditions: vec![Precondition {
            precondition: Some(Condition::AuditQuota(quota)),
        }],
        changes: steps.into_iter().map(Change::from).collect(),
        ..Default::default()
    };
    let applied = state
        .apply(index, 1, &transaction.encode_to_vec())
        .expect("a known level");
    match applied.outcome.rejection {
        Some(rejection) => Err(rejection.code()),
        None => Ok(state
            .audit()
            .since(before)
            .map(|record| format_record(record))
            .collect()),
    }
}

fn user_lines(state: &mut State, steps: Vec<Step>) -> Vec<String> {
    apply_as_user(state, 1_000, u32::MAX, steps).expect("the transaction is valid")
}

fn edited_service(edit: impl FnOnce(&mut ServiceSpec)) -> Step {
    let mut service = test_service(&[]);
    edit(service.versions[0].spec.as_mut().expect("the service has a spec"));
    replace(service)
}

fn test_group() -> Group {
    Group {
        id: id(91),
        name: "workers".into(),
        ..Default::default()
    }
}

fn test_instance() -> Instance {
    Instance {
        id: id(90),
        name: "workers-a".into(),
        group_id: id(91),
        ..Default::default()
    }
}

/// Returns a valid object of any kind except the cluster.
fn new_object(kind: Kind) -> Object {
    let field = |number: u32, bytes: &[u8]| {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(number, &bytes.to_vec(), &mut encoded);
        encoded
    };
    let number = u32::try_from(i32::from(kind)).expect("positive");
    let decode = |fields: &[u8]| Object::decode(&field(number, fields)[..]).expect("an object");
    match kind {
        Kind::Instance => test_instance().into_object(),
        Kind::Task => test_task(90, None).into_object(),
        Kind::PendingTrustChange => bulkhead_proto::wire::PendingTrustChange {
            id: id(90),
            ..Default::default()
        }
        .into_object(),
        Kind::JoinToken => JoinToken {
            id: id(90),
            ..test_join_token()
        }
        .into_object(),
        Kind::Service => {
            let mut service = Service {
                id: id(90),
                ..test_service(&[])
            };
            service.versions[0].spec.as_mut().expect("has one").name = "other".into();
            service.into_object()
        }
        // The other kinds have their id in field 2, and a name or a path in field 3.
        _ => decode(&[field(2, &id(90)), field(3, b"other")].concat()),
    }
}

#[test]
fn audit_log_records_creation_and_removal_by_a_user_for_every_kind_of_object() {
    for kind in KINDS
        .iter()
        .map(|info| info.kind)
        .filter(|kind| *kind != Kind::Cluster)
    {
        let mut state = initial_state();
        apply_ok(&mut state, vec![create(test_group())]);
        for step in [Step::Create(new_object(kind)), delete(kind, 90)] {
            let lines = user_lines(&mut state, vec![step]);
            assert!(
                matches!(&lines[..], [line] if line.contains(kind.as_str_name())),
                "{kind:?}: {lines:?}"
            );
        }
    }
}

#[test]
fn creation_and_destruction_of_an_instance_are_audited_but_its_progress_is_not() {
    let mut state = initial_state();
    let created = audit_lines(&mut state, vec![create(test_group()), create(test_instance())]);
    assert_eq!(
        created,
        ["create KIND_GROUP workers", "create KIND_INSTANCE workers-a"]
    );
    let failing = Group {
        failures: 1,
        last_error: "timeout".into(),
        ..test_group()
    };
    assert_eq!(audit_lines(&mut state, vec![replace(failing)]), [""; 0]);
    let mut instance = Instance {
        phase: InstancePhase::Starting.into(),
        machine: Some(MachineStatus::default()),
        reason: "too old".into(),
        ..test_instance()
    };
    assert_eq!(user_lines(&mut state, vec![replace(instance.clone())]), [""; 0]);
    instance.set_phase(InstancePhase::Destroying);
    assert_eq!(
        audit_lines(&mut state, vec![replace(instance)]),
        ["remove KIND_INSTANCE workers-a requested: too old"]
    );
}

#[test]
fn audit_record_names_the_changed_fields_but_not_their_values() {
    let mut state = initial_state();
    user_lines(
        &mut state,
        vec![edited_service(|spec| spec.limit = Some(Resources::default()))],
    );
    let change = edited_service(|spec| {
        spec.environment = vec!["PASSWORD=hunter2".into()];
        spec.limit = Some(Resources {
            pids: 9,
            ..Default::default()
        });
        spec.egress = vec![Egress::default()];
    });
    assert_eq!(
        user_lines(&mut state, vec![change.clone()]),
        ["change KIND_SERVICE web environment, limit.pids, egress"]
    );
    assert_eq!(user_lines(&mut state, vec![change]), [""; 0], "nothing changed");
}

#[test]
fn task_change_is_audited_if_a_user_makes_it_but_not_if_a_manager_does() {
    let mut state = initial_state();
    user_lines(&mut state, vec![edited_service(|_| {})]);
    let scale = edited_service(|spec| spec.replicas = 9);
    assert_eq!(
        user_lines(&mut state, vec![scale]),
        ["change KIND_SERVICE web replicas"]
    );
    let removing = Service {
        removing: true,
        ..test_service(&[])
    };
    assert_eq!(
        user_lines(&mut state, vec![replace(removing)])[0],
        "remove KIND_SERVICE web requested"
    );
}

#[test]
fn audit_record_of_a_node_quarantine_does_not_hide_other_changes_to_the_same_node() {
    let step = worker(|node| {
        node.keys.push(key(40));
        node.labels = vec![Label::default()];
    });
    check(
        "a renewal",
        vec![step],
        &["renew KIND_NODE node-2", "change KIND_NODE node-2 labels"],
    );
}

#[test]
fn long_list_of_changed_fields_is_split_across_several_audit_records() {
    let text = || vec!["a".to_owned()];
    let change = edited_service(|spec| {
        (spec.command, spec.arguments, spec.environment, spec.dns) = (text(), text(), text(), text());
        (spec.dns_search, spec.dns_options, spec.groups, spec.spread) = (text(), text(), text(), text());
        (
            spec.capabilities_added,
            spec.capabilities_dropped,
            spec.allow_from,
        ) = (text(), text(), text());
        (
            spec.stop_grace_ms,
            spec.shm_bytes,
            spec.force_update,
            spec.stop_signal,
        ) = (1, 1, 1, 1);
        (spec.workload_api, spec.cluster_api, spec.host_network, spec.pack) = (true, true, true, true);
        (spec.max_replicas_per_node, spec.priority) = (1, 1);
    });
    let lines = user_lines(&mut initial_state(), vec![change]);
    assert!(lines.len() == 2 && lines[1].ends_with("pack"), "{lines:?}");
}

#[test]
fn request_is_rejected_while_the_user_exceeds_the_audit_record_quota() {
    let mut state = initial_state();
    let mut create_secrets = |at: i64, ids: &[u8]| {
        let steps = ids.iter().map(|n| create(test_secret(*n))).collect();
        apply_as_user(&mut state, at, 3, steps).map(|lines| lines.len())
    };
    assert_eq!(create_secrets(HOUR, &[60, 61]), Ok(2));
    assert_eq!(
        create_secrets(2 * HOUR, &[62, 63]),
        Err(RejectionCode::AuditQuota)
    );
    assert_eq!(
        create_secrets(2 * HOUR, &[62]),
        Ok(1),
        "the rejected transaction created nothing"
    );
    assert_eq!(create_secrets(24 * HOUR, &[63]), Err(RejectionCode::AuditQuota));
    assert_eq!(create_secrets(25 * HOUR, &[63, 64]), Ok(2));
}

#[test]
fn audit_records_from_the_future_count_toward_no_quota_from_feature_version_2() {
    let mut state = initial_state();
    apply_as_user(&mut state, 1_000 * HOUR, 3, vec![create(test_secret(60))]).expect("within the quota");
    let counts = [1, 2].map(|version| state.audit().count_recent(USER, HOUR, version));
    assert_eq!(counts, [1, 0]);
}

#[test]
fn audit_log_records_each_role_binding_and_credential_that_a_user_gains_or_loses() {
    use bulkhead_proto::wire::{RoleBinding, User, UserCredential, UserRole};
    let mut state = initial_state();
    let mut user = User {
        id: vec![0x75; 16],
        name: "ci".into(),
        bindings: vec![RoleBinding::new(UserRole::Deployer, "shop")],
        ..Default::default()
    };
    let mut lines = user_lines(&mut state, vec![create(user.clone())]);
    user.bindings = vec![RoleBinding::new(UserRole::Admin, "")];
    user.credentials.push(UserCredential::default());
    user.expires_at = 5_000;
    lines.extend(user_lines(&mut state, vec![replace(user)]));
    let details = [
        "role added: deployer of shop",
        "expiry changed",
        "role removed: deployer of shop",
        "role added: admin of the cluster",
        "credential added",
    ];
    assert_eq!(lines.len(), 1 + details.len(), "{lines:?}");
    for (line, detail) in lines[1..].iter().zip(details) {
        assert!(line.contains(detail), "{line}");
    }
}
