//! Tests of the ids that managers assign.

use std::collections::BTreeSet;

use bulkhead_proto::object::{IntoObject as _, KINDS};
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{
    self, AuditAction, AuditNote, Change, Config, Grant, Network, RoleBinding, ServiceSpec, UserRole,
};

use super::*;
use crate::api::control::testing::{apply_plan, assert_error, state};
use crate::api::control::tests::try_push_image;
use crate::testing::{TestManager, commit};

const REQUEST: [u8; 16] = [1; 16];
const PROPOSED: [u8; 16] = [7; 16];

fn config(id: Vec<u8>) -> PlannedTransaction {
    PlannedTransaction::about(&id).create(Config {
        id,
        name: "theme".into(),
        ..Default::default()
    })
}

/// Handles [`REQUEST`], which creates a config. Returns the id in the response.
fn create_config(state: &mut State) -> Result<Vec<u8>, Status> {
    let plan = plan_creation(state, &REQUEST, Kind::Config, |id| Ok(config(id)))?;
    let id = plan.id.clone();
    apply_plan(state, &REQUEST, plan);
    Ok(id)
}

/// Appends unrelated records to the audit log until the newest one has this sequence number.
fn fill_audit_log(state: &mut State, sequence: u64) {
    let note = Change::from(Step::Note(AuditNote {
        action: AuditAction::Deny.into(),
        count: 1,
        ..Default::default()
    }));
    while state.audit().head().sequence < sequence {
        let missing = usize::try_from(sequence - state.audit().head().sequence).expect("a small number");
        commit(state, vec![note.clone(); missing.min(limits::MAX_CHANGES)]);
    }
}

#[test]
fn request_never_gets_the_id_of_a_removed_object() {
    let mut state = state([]);
    let id = create_config(&mut state).expect("a new request");
    let created_at = state.audit().head().sequence;
    let removal = PlannedTransaction::default().delete(state.by_id::<Config>(&id).expect("created"));
    apply_plan(&mut state, &[2; 16], removal);

    fill_audit_log(&mut state, created_at + RECORDS_PER_SALT - 1);
    let status = create_config(&mut state).expect_err("the audit log has the creation");
    assert_error(&status, Code::NotFound, "no longer exists", "repeat the command");
    fill_audit_log(&mut state, created_at + RECORDS_PER_SALT);
    assert_ne!(create_config(&mut state).expect("the request is forgotten"), id);
}

#[test]
fn retry_finds_the_object_of_its_first_attempt_whatever_id_that_had() {
    // A manager of release 0.1 has used the id that the client proposed.
    let mut state = state([]);
    apply_plan(&mut state, &REQUEST, config(PROPOSED.to_vec()));
    let stored = state.by_id::<Config>(&PROPOSED).expect("created");
    let shared = PlannedTransaction::edit(stored, |config| config.shared_with = vec!["shop".into()]);
    apply_plan(&mut state, &[2; 16], shared);

    assert_eq!(create_config(&mut state).expect("a retry"), PROPOSED);
    assert_eq!(state.all::<Config>().count(), 1);
}

#[test]
fn one_request_id_results_in_another_id_for_each_kind_and_name() {
    let state = &state([]);
    let of_kind = |kind| ["a", "b"].map(|name| derive(state, &REQUEST, kind, name));
    let ids: BTreeSet<_> = KINDS.iter().flat_map(|about| of_kind(about.kind)).collect();
    assert_eq!(ids.len(), 2 * KINDS.len());
}

#[test]
fn proposed_id_of_a_replacement_volume_works_only_for_the_user_that_created_it() {
    let original = Volume {
        id: vec![1; 16],
        name: "data".into(),
        ..Default::default()
    };
    let replacement = Volume {
        id: vec![2; 16],
        name: format!("replacement-{}", id_text(&PROPOSED)),
        replaces: original.id.clone(),
        ..Default::default()
    };
    // The transactions of this state have an empty actor.
    let state = state([original.into_object(), replacement.into_object()]);
    for (actor, meant) in [("", [2; 16]), ("user/other", PROPOSED)] {
        let mut selector = id_text(&PROPOSED);
        resolve_replacement(&state, actor, &mut selector);
        assert_eq!(selector, id_text(&meant), "{actor}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_ignores_the_proposed_id_and_returns_the_same_id_for_a_retry() {
    let manager = TestManager::start().await;
    let mut client = ControlClient::new(manager.channel(&manager.admin));
    let image = try_push_image(&mut client, "web:1").await.expect("pushed");
    let mut ids = BTreeSet::from([PROPOSED.to_vec()]);
    macro_rules! check {
        ($method:ident, $request:expr, |$response:ident| $id:expr) => {{
            let mut request = $request;
            request.request_id = vec![u8::try_from(ids.len()).expect("a few ids"); 16];
            let mut assigned = BTreeSet::new();
            for _ in 0..2 {
                let sent = Box::pin(client.$method(request.clone())).await;
                let $response = sent.expect(stringify!($method)).into_inner();
                assigned.insert($id);
            }
            assert_eq!(assigned.len(), 1, "{}", stringify!($method));
            assert!(ids.is_disjoint(&assigned), "{}", stringify!($method));
            ids.extend(assigned);
        }};
    }
    let id = || PROPOSED.to_vec();

    let image = wire::CreateImageRequest {
        image_id: id(),
        ..image
    };
    check!(create_image, image, |response| response.id);
    let secret = wire::CreateSecretRequest {
        secret_id: id(),
        name: "key".into(),
        value: b"value".to_vec(),
        ..Default::default()
    };
    check!(create_secret, secret, |response| response.id);
    let config = wire::CreateConfigRequest {
        config_id: id(),
        name: "theme".into(),
        value: b"value".to_vec(),
        ..Default::default()
    };
    check!(create_config, config, |response| response.id);
    let volume = wire::CreateVolumeRequest {
        volume_id: id(),
        name: "data".into(),
        ..Default::default()
    };
    check!(create_volume, volume, |response| response.id);
    let network = Network {
        id: id(),
        name: "front".into(),
        ..Default::default()
    };
    let network = wire::CreateRequest {
        object: Some(network.into_object()),
        ..Default::default()
    };
    check!(create_object, network, |response| response.id);
    let service = wire::CreateServiceRequest {
        service_id: id(),
        spec: Some(ServiceSpec {
            name: "web".into(),
            image_name: "web:1".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    check!(create_service, service, |response| response.id);
    let grant = wire::CreateGrantRequest {
        grant: Some(Grant {
            id: id(),
            stack: "shop".into(),
            host_network: true,
            ..Default::default()
        }),
        ..Default::default()
    };
    check!(create_grant, grant, |response| response.id);
    let token = wire::CreateJoinTokenRequest {
        join_token_id: id(),
        role: wire::Role::Worker.into(),
        ..Default::default()
    };
    check!(create_join_token, token, |response| response.id);
    let user = wire::CreateUserRequest {
        user_id: id(),
        name: "alice".into(),
        bindings: vec![RoleBinding::new(UserRole::Viewer, "")],
        ..Default::default()
    };
    check!(create_user, user, |response| response.user.expect("a user").id);
}
