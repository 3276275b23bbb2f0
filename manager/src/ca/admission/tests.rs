use super::*;
use crate::testing;
use bulkhead_identity::PrivateKey;
use bulkhead_proto::wire::Role as WireRole;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{Availability, CloneAlarm, NodeStatus, Volume};
use bulkhead_raft::state::{create, delete, replace};

const NOW: i64 = 1_000_000;

fn commit(state: &mut State, changes: Vec<Change>) {
    testing::commit_at(state, NOW, changes);
}

fn join_token_of(n: u8, role: WireRole, uses_left: u32, expires_at: i64) -> Change {
    create(JoinToken {
        id: vec![n; 16],
        role: role.into(),
        secret_hash: secret(n).hash().to_vec(),
        expires_at,
        uses_left,
        labels: vec![Label {
            key: "zone".into(),
            value: "a".into(),
        }],
        ..Default::default()
    })
}

fn secret(n: u8) -> JoinTokenSecret {
    JoinTokenSecret::new(zeroize::Zeroizing::new([n; 16]))
}

fn state() -> State {
    let mut state = State::default();
    let cluster = create(Cluster {
        id: vec![9; 16],
        feature_version: 1,
        ..Default::default()
    });
    let changes = vec![
        cluster,
        join_token_of(1, WireRole::Worker, 1, NOW + 1),
        join_token_of(2, WireRole::Manager, 1, NOW + 1),
        join_token_of(3, WireRole::Worker, 0, NOW + 1),
        join_token_of(4, WireRole::Worker, 1, NOW),
    ];
    commit(&mut state, changes);
    state
}

fn request(n: u8, role: WireRole, csr: Vec<u8>) -> EnrollRequest {
    EnrollRequest {
        join_token_secret: vec![n; 16],
        csr,
        role: role.into(),
        name: "web".into(),
        advertise: "10.0.0.1:7443".into(),
        description: Some(NodeDescription {
            feature_version: 1,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn simulated() -> EnrollRequest {
    let description = NodeDescription {
        simulated: true,
        ..NodeDescription::of_this_release()
    };
    EnrollRequest {
        description: Some(description),
        ..request(1, WireRole::Worker, csr())
    }
}

fn csr() -> Vec<u8> {
    PrivateKey::generate().expect("random").csr().expect("signed")
}

fn decide(state: &State, request: EnrollRequest) -> Result<AdmissionDecision, AdmissionError> {
    plan(state, &AdmissionRequest::from_wire(request, None)?, NOW)
}

#[test]
fn join_token_from_a_clock_that_was_more_than_a_day_ahead_is_rejected() {
    for (ahead_hours, expected) in [(24, None), (25, Some(AdmissionError::InTheFuture))] {
        let mut state = state();
        let created_at = NOW + ahead_hours * 3_600_000;
        let token = join_token_of(8, WireRole::Worker, 1, created_at + 60_000);
        testing::commit_at(&mut state, created_at, vec![token]);
        assert_eq!(
            decide(&state, request(8, WireRole::Worker, csr())).err(),
            expected
        );
    }
}

/// Admits a node without signing anything, because planning does not inspect the certificate.
fn admit(state: &mut State, request: EnrollRequest) -> NodeId {
    let join_request = AdmissionRequest::from_wire(request, None).expect("well formed");
    let Ok(AdmissionDecision::New(new)) = plan(state, &join_request, NOW) else {
        panic!("admitted");
    };
    let node = new.node;
    let key = NodeKey {
        key_id: join_request.key().key_id().to_wire(),
        ..Default::default()
    };
    commit(state, new.step(key, NOW).changes);
    node
}

#[test]
fn joining_node_gets_its_role_and_labels_from_the_join_token() {
    let mut state = state();
    let node = admit(&mut state, request(1, WireRole::Worker, csr()));
    let node = state.node(node).expect("admitted");
    assert_eq!(
        (node.role(), node.name.as_str(), node.labels.len()),
        (WireRole::Worker, "web", 1)
    );
    assert_eq!(node.member_id, 0);
}

#[test]
fn node_id_depends_on_the_key_and_not_on_what_the_joining_node_claims() {
    let (key, other_key) = (csr(), csr());
    let id = admit(&mut state(), request(1, WireRole::Worker, key.clone()));
    let other_claims = EnrollRequest {
        name: "db".into(),
        advertise: "10.0.0.2:7443".into(),
        ..request(2, WireRole::Manager, key)
    };
    assert_eq!(admit(&mut state(), other_claims), id);
    assert_ne!(admit(&mut state(), request(1, WireRole::Worker, other_key)), id);
}

#[test]
fn join_retry_with_same_key_succeeds_after_join_token_is_used_up() {
    let mut state = state();
    let csr = csr();
    let node = admit(&mut state, request(1, WireRole::Worker, csr.clone()));
    assert_eq!(
        decide(&state, request(1, WireRole::Worker, csr)),
        Ok(AdmissionDecision::Known(node))
    );
}

#[test]
fn managers_get_distinct_member_ids_and_names() {
    let mut state = state();
    commit(&mut state, vec![join_token_of(5, WireRole::Manager, 2, NOW + 1)]);
    let nodes = [(); 2].map(|()| admit(&mut state, request(5, WireRole::Manager, csr())));
    let [one, two] = nodes.map(|id| state.node(id).expect("admitted").clone());
    assert!(one.member_id > 1 && two.member_id > one.member_id);
    assert_eq!((one.name.as_str(), two.name.as_str()), ("web", "web-2"));
}

#[test]
fn cluster_in_test_mode_allows_simulated_workers_to_join() {
    let mut state = state();
    let test_cluster = Cluster {
        allow_fault_injection: true,
        ..state.cluster().expect("one").clone()
    };
    commit(&mut state, vec![replace(test_cluster)]);
    admit(&mut state, simulated());
}

#[test]
fn invalid_joins_are_denied_with_specific_errors() {
    let mut state = state();
    let csr = csr();
    admit(&mut state, request(2, WireRole::Manager, csr.clone()));
    commit(&mut state, vec![join_token_of(6, WireRole::Manager, 1, NOW + 1)]);
    let role = |join_token, requested: &str| AdmissionError::Role {
        join_token,
        requested: requested.into(),
    };
    let worker = |n| request(n, WireRole::Worker, self::csr());
    let short = EnrollRequest {
        join_token_secret: vec![1; 15],
        ..worker(1)
    };
    let nowhere = EnrollRequest {
        advertise: "0.0.0.0:7443".into(),
        ..request(6, WireRole::Manager, self::csr())
    };
    let old = EnrollRequest {
        description: None,
        ..request(6, WireRole::Manager, self::csr())
    };
    for (request, expected) in [
        (simulated(), AdmissionError::Simulated),
        (worker(7), AdmissionError::Unknown),
        (short, AdmissionError::Unknown),
        (worker(3), AdmissionError::Used),
        (worker(4), AdmissionError::Expired(0)),
        (worker(2), role(Role::Manager, "worker")),
        (
            request(1, WireRole::Manager, self::csr()),
            role(Role::Worker, "manager"),
        ),
        (request(1, WireRole::User, self::csr()), AdmissionError::Unknown),
        (
            request(1, WireRole::Unspecified, self::csr()),
            role(Role::Worker, "node that specifies no role"),
        ),
        (request(6, WireRole::Manager, csr), AdmissionError::KeyTaken),
        (
            request(1, WireRole::Worker, b"no request".to_vec()),
            AdmissionError::Csr(CsrError::Encoding),
        ),
        (nowhere, AdmissionError::Address("0.0.0.0:7443".into())),
        (
            old,
            UnsupportedVersionError::FeatureVersion {
                active: 1,
                supported: 0,
            }
            .into(),
        ),
    ] {
        let got = decide(&state, request).expect_err("refused");
        assert_eq!(got, expected);
        assert!(!got.hint().is_empty() && got.code().as_str().starts_with("BH-E"));
    }
}

fn join_token_with(n: u8, edit: impl FnOnce(&mut JoinToken)) -> Change {
    let mut change = join_token_of(n, WireRole::Worker, 2, NOW + 1);
    if let Some(Step::Create(object)) = &mut change.change
        && let Some(Any::JoinToken(join_token)) = &mut object.object
    {
        edit(join_token);
    }
    change
}

#[test]
fn join_token_for_named_node_sets_that_name_and_rejects_other_names() {
    let mut state = state();
    commit(
        &mut state,
        vec![join_token_with(7, |token| token.for_node = "db".into())],
    );
    let named = |name: &str| EnrollRequest {
        name: name.into(),
        ..request(7, WireRole::Worker, csr())
    };
    let other = AdmissionError::Name {
        join_token: "db".into(),
        requested: "web".into(),
    };
    assert_eq!(decide(&state, named("web")), Err(other));
    let node = admit(&mut state, named(""));
    assert_eq!(state.node(node).expect("admitted").name, "db");
    assert_eq!(
        decide(&state, named("db")),
        Err(AdmissionError::NameTaken("db".into()))
    );
}

#[test]
fn join_is_pending_until_approved() {
    let mut state = state();
    commit(&mut state, vec![join_token_with(7, |token| token.approve = true)]);
    let csr = csr();
    let join_request = |csr: &[u8]| request(7, WireRole::Worker, csr.to_vec());
    let Ok(AdmissionDecision::NeedsApproval(change, _)) = decide(&state, join_request(&csr)) else {
        panic!("the join needs approval");
    };
    commit(&mut state, vec![*change]);
    let Ok(AdmissionDecision::Pending { pending_join, until }) = decide(&state, join_request(&csr)) else {
        panic!("the join is still pending");
    };
    assert_eq!((pending_join.name.as_str(), until), ("web", NOW + 1));

    let join_token = state
        .join_tokens()
        .find(|token| token.approve)
        .expect("there")
        .clone();
    assert_eq!(
        approve(&state, &join_token, &pending_join, NOW + 1),
        Err(AdmissionError::Expired(0)),
        "a pending join expires with its token"
    );
    let new = approve(&state, &join_token, &pending_join, NOW).expect("approved");
    let node = new.node;
    let key = NodeKey {
        key_id: pending_join.key_id.clone(),
        ..Default::default()
    };
    commit(&mut state, new.step(key, NOW).changes);
    assert_eq!(
        decide(&state, join_request(&csr)),
        Ok(AdmissionDecision::Known(node))
    );
}

#[test]
fn joined_node_can_retry_its_join_request_after_the_token_is_deleted() {
    let mut state = state();
    let csr = csr();
    let join_request = |role| request(1, role, csr.clone());
    let node = admit(&mut state, join_request(WireRole::Worker));
    let another = EnrollRequest {
        join_token_secret: vec![99; 16],
        ..join_request(WireRole::Worker)
    };
    assert_eq!(
        decide(&state, another),
        Err(AdmissionError::Unknown),
        "while its token exists, the node must present it"
    );
    let join_token = state.node(node).expect("admitted").join_token_id.clone();
    let join_token = state
        .join_tokens()
        .find(|token| token.id == join_token)
        .expect("there")
        .clone();
    commit(&mut state, vec![delete(&join_token)]);
    assert_eq!(
        decide(&state, join_request(WireRole::Worker)),
        Ok(AdmissionDecision::Known(node))
    );
    assert_eq!(
        decide(&state, join_request(WireRole::Manager)),
        Err(AdmissionError::Unknown)
    );
    let other_key = request(1, WireRole::Worker, self::csr());
    assert_eq!(decide(&state, other_key), Err(AdmissionError::Unknown));
}

#[test]
fn join_with_key_that_an_administrator_rejected_is_denied() {
    let mut state = state();
    commit(&mut state, vec![join_token_with(7, |token| token.approve = true)]);
    let csr = csr();
    let Ok(AdmissionDecision::NeedsApproval(change, join_token)) =
        decide(&state, request(7, WireRole::Worker, csr.clone()))
    else {
        panic!("the join needs approval");
    };
    commit(&mut state, vec![*change]);
    let decision = DecidePendingJoin {
        join_token_id: join_token.to_wire(),
        key_id: csr::public_key(&csr).expect("a key").key_id().to_wire(),
        admit: false,
    };
    let decision = Change {
        change: Some(Step::DecidePendingJoin(decision)),
    };
    commit(&mut state, vec![decision]);
    let refused = decide(&state, request(7, WireRole::Worker, csr));
    assert_eq!(refused, Err(AdmissionError::Rejected));
}

#[test]
fn join_is_rejected_if_other_nodes_could_not_connect_to_the_advertise_address() {
    for good in [
        "10.0.0.1:7443",
        "manager-1.example.org:1",
        "[::1]:7443",
        "m_1:65535",
    ] {
        assert_eq!(validate_advertise_address(good).as_deref(), Ok(good));
    }
    for bad in [
        "",
        "10.0.0.1",
        ":7443",
        "a:0",
        "a:65536",
        "[::]:1x",
        "a b:1",
        "http://a:1",
        "::1:7443",
        "0.0.0.0:1",
    ] {
        assert!(validate_advertise_address(bad).is_err(), "{bad}");
    }
}

#[test]
fn description_sent_by_a_joining_node_is_truncated_and_escaped() {
    let description = sanitize_description(NodeDescription {
        hostname: "x\n".repeat(1_000),
        features: vec![Default::default(); 1_000],
        resources: vec![Default::default(); 1_000],
        ..Default::default()
    });
    assert_eq!(
        (
            description.hostname.len(),
            description.features.len(),
            description.resources.len()
        ),
        (MAX_TEXT_CHARS, MAX_FEATURES, MAX_HOST_ENTRIES)
    );
    assert!(!description.hostname.contains('\n'));
}

#[test]
fn boot_report_is_truncated_and_escaped_but_keeps_its_failed_checks() {
    use bulkhead_proto::wire::{OsCheck, OsImage};
    let check = |passed| OsCheck {
        actual: "\x1b[2J".repeat(1_000),
        passed,
        ..Default::default()
    };
    let os = Some(OsReport {
        image: Some(OsImage {
            name: "demo".into(),
            digest: vec![7; 1_000],
        }),
        checks: [vec![check(true); 1_000], vec![check(false)]].concat(),
        booted_at: 0,
    });
    let description = sanitize_description(NodeDescription {
        os,
        ..Default::default()
    });
    let report = description.os.expect("the report is kept");
    assert_eq!((report.image, report.checks.len()), (None, MAX_OS_CHECKS));
    let first = &report.checks[0];
    assert!(!first.passed && first.actual.len() == MAX_TEXT_CHARS && !first.actual.contains('\x1b'));
}

/// Admits a manager named "web", and then a worker with a token that was created for its machine.
fn machine_with_two_roles() -> (State, NodeId, NodeId) {
    let mut state = state();
    let manager = admit(&mut state, request(2, WireRole::Manager, csr()));
    let token = JoinToken {
        id: vec![7; 16],
        role: WireRole::Worker.into(),
        secret_hash: secret(7).hash().to_vec(),
        expires_at: NOW + 1,
        uses_left: 2,
        for_node: "web".into(),
        companion_id: manager.to_wire(),
        ..Default::default()
    };
    commit(&mut state, vec![create(token)]);
    let worker = admit(&mut state, request(7, WireRole::Worker, csr()));
    (state, manager, worker)
}

#[test]
fn worker_that_joins_on_a_managers_machine_shares_the_managers_name_and_labels() {
    let (state, manager, worker) = machine_with_two_roles();
    let named = state.named::<Node>("web").expect("the machine");
    assert_eq!(named.id, worker.to_wire());
    assert_eq!(named.machine_role(), WireRole::Manager);
    assert_eq!(named.labels, state.node(manager).expect("listed").labels);
    let third = decide(&state, request(7, WireRole::Worker, csr()));
    assert_eq!(third, Err(AdmissionError::NameTaken("web".into())));
}

#[test]
fn machine_that_is_manager_and_worker_keeps_its_name_when_either_role_is_removed() {
    let (state, manager, worker) = machine_with_two_roles();
    for (removed, role) in [(manager, WireRole::Worker), (worker, WireRole::Manager)] {
        let mut state = state.clone();
        let change = delete(state.node(removed).expect("listed"));
        commit(&mut state, vec![change]);
        assert_eq!(
            state.named::<Node>("web").expect("the machine").machine_role(),
            role
        );
    }
}

#[test]
fn drained_worker_that_rejoins_a_managers_machine_stays_drained_from_feature_version_2() {
    for (feature_version, expected) in [(1, Availability::Active), (2, Availability::Drain)] {
        let mut state = testing::state([create(Cluster {
            id: vec![9; 16],
            feature_version,
            ..Default::default()
        })]);
        let join = |state: &mut State, n: u8, role: WireRole, machine: Option<NodeId>| {
            let token = join_token_with(n, |token| {
                token.set_role(role);
                if let Some(manager) = machine {
                    (token.for_node, token.companion_id) = ("web".into(), manager.to_wire());
                }
            });
            commit(state, vec![token]);
            let enrollment = EnrollRequest {
                description: Some(NodeDescription::of_this_release()),
                ..request(n, role, csr())
            };
            admit(state, enrollment)
        };
        let manager = join(&mut state, 1, WireRole::Manager, None);
        let worker = join(&mut state, 2, WireRole::Worker, Some(manager));
        edit_node(&mut state, worker, |node| {
            node.set_availability(Availability::Drain)
        });
        let left = delete(state.node(worker).expect("listed"));
        commit(&mut state, vec![left]);
        let worker = join(&mut state, 3, WireRole::Worker, Some(manager));
        let availability = |id| state.node(id).expect("listed").availability();
        assert_eq!(
            (availability(manager), availability(worker)),
            (Availability::Active, expected)
        );
    }
}

#[test]
fn ordinary_worker_cannot_join_under_the_name_of_an_existing_manager() {
    let mut state = state();
    admit(&mut state, request(2, WireRole::Manager, csr()));
    let exact = EnrollRequest {
        require_name: true,
        ..request(1, WireRole::Worker, csr())
    };
    assert_eq!(
        decide(&state, exact),
        Err(AdmissionError::DuplicateName("web".into()))
    );
    let worker = admit(&mut state, request(1, WireRole::Worker, csr()));
    let mut claim = state.node(worker).expect("listed").clone();
    claim.set_companion_role(WireRole::Manager);
    commit(&mut state, vec![replace(claim)]);
    let record = state.node(worker).expect("listed");
    assert_eq!(
        (&*record.name, record.machine_role()),
        ("web-2", WireRole::Worker)
    );
}

/// Commits a join token with the id `n` that replaces the daemon with this role on the machine "web".
fn commit_replacing_token(state: &mut State, n: u8, role: WireRole) {
    let old = takeover::node_to_replace(state, "web", role).expect("the machine has this role");
    let token = join_token_with(n, |token| {
        token.set_role(role);
        token.labels.clear();
        (token.for_node, token.replaces_id) = ("web".into(), old.id.clone());
    });
    commit(state, vec![token]);
}

fn edit_node(state: &mut State, id: NodeId, edit: impl FnOnce(&mut Node)) {
    let mut node = state.node(id).expect("listed").clone();
    edit(&mut node);
    commit(state, vec![replace(node)]);
}

#[test]
fn reinstalled_machine_takes_over_name_labels_availability_and_volumes_of_its_old_nodes() {
    let (mut state, old_manager, old_worker) = machine_with_two_roles();
    edit_node(&mut state, old_worker, |node| {
        node.set_availability(Availability::Drain)
    });
    let volume = Volume {
        id: vec![5; 16],
        name: "data".into(),
        node_id: old_worker.to_wire(),
        ..Default::default()
    };
    commit(&mut state, vec![create(volume)]);
    commit_replacing_token(&mut state, 11, WireRole::Manager);
    commit_replacing_token(&mut state, 12, WireRole::Worker);

    let manager = admit(&mut state, request(11, WireRole::Manager, csr()));
    assert!(state.node(old_manager).is_none() && state.node(old_worker).is_some());
    let worker = admit(&mut state, request(12, WireRole::Worker, csr()));
    assert!(state.node(old_worker).is_none());
    let machine = state.named::<Node>("web").expect("the machine");
    assert_eq!(
        (&machine.id, &machine.companion_id),
        (&worker.to_wire(), &manager.to_wire())
    );
    assert_eq!(
        (machine.labels.len(), machine.availability()),
        (1, Availability::Drain)
    );
    assert_eq!(
        state.named::<Volume>("data").expect("the volume").node_id,
        worker.to_wire()
    );
    // The token was bound to the old worker, so it cannot replace the new one.
    let again = decide(&state, request(12, WireRole::Worker, csr()));
    assert_eq!(again, Err(AdmissionError::NameTaken("web".into())));
}

#[test]
fn joining_node_cannot_replace_a_node_that_is_connected_or_quarantined() {
    for edit in [
        (|node| node.set_status(NodeStatus::Ready)) as fn(&mut Node),
        |node| node.set_status(NodeStatus::Suspect),
        |node| node.quarantined_at = 1,
    ] {
        let (mut state, _, worker) = machine_with_two_roles();
        commit_replacing_token(&mut state, 12, WireRole::Worker);
        edit_node(&mut state, worker, edit);
        let decision = decide(&state, request(12, WireRole::Worker, csr()));
        assert_eq!(decision, Err(AdmissionError::NotReplaceable("web".into())));
    }
}

#[test]
fn node_that_a_clone_got_quarantined_is_replaced_only_with_a_later_join_token() {
    for (quarantined_at, alarm_at, is_replaced) in [
        (NOW - 1, NOW - 1, true),
        (NOW + 1, NOW + 1, false),
        (NOW - 1, 1, false),
    ] {
        let (mut state, _, worker) = machine_with_two_roles();
        commit_replacing_token(&mut state, 12, WireRole::Worker);
        edit_node(&mut state, worker, |node| {
            node.quarantined_at = quarantined_at;
            node.set_availability(Availability::Drain);
            node.clone_alarm = Some(CloneAlarm {
                at: alarm_at,
                ..Default::default()
            });
        });
        if is_replaced {
            let new = admit(&mut state, request(12, WireRole::Worker, csr()));
            assert_eq!(
                state.node(new).expect("listed").availability(),
                Availability::Active
            );
        } else {
            let decision = decide(&state, request(12, WireRole::Worker, csr()));
            assert_eq!(decision, Err(AdmissionError::NotReplaceable("web".into())));
        }
    }
}

#[test]
fn worker_or_standby_join_token_never_replaces_a_manager() {
    let mut state = state();
    admit(&mut state, request(2, WireRole::Manager, csr()));
    for role in [WireRole::Worker, WireRole::Standby] {
        assert_eq!(takeover::node_to_replace(&state, "web", role), None);
    }
}

#[test]
fn worker_of_the_previous_release_neither_joins_nor_is_approved_after_the_feature_version_was_raised() {
    let mut state = crate::testing::state([create(Cluster {
        id: vec![9; 16],
        feature_version: 2,
        ..Default::default()
    })]);
    commit(&mut state, vec![join_token_of(1, WireRole::Worker, 1, NOW + 1)]);
    let too_old = AdmissionError::Version(UnsupportedVersionError::FeatureVersion {
        active: 2,
        supported: 1,
    });
    let request = request(1, WireRole::Worker, csr());
    let pending_join = PendingJoin {
        node_id: vec![4; 16],
        description: request.description.clone(),
        ..Default::default()
    };
    assert_eq!(decide(&state, request), Err(too_old.clone()));
    let join_token = state.join_tokens().next().expect("created");
    assert_eq!(approve(&state, join_token, &pending_join, NOW), Err(too_old));
}
