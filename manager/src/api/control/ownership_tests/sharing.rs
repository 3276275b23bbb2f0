//! Tests of sharing objects with other stacks, and of unsharing them.

use bulkhead_proto::wire::{Kind, Node, RemoveRequest, ShareObjectRequest};
use bulkhead_raft::RaftMembership;

use super::*;
use crate::api::control::access::sharing::share;
use crate::api::control::remove::remove;
use crate::controllers::scheduler::PlacementRequest;
use crate::ownership::withheld_object;
use crate::testing::objects::state_at_version;

fn share_request(kind: Kind, selector: &str) -> ShareObjectRequest {
    ShareObjectRequest {
        kind: kind.into(),
        selector: selector.into(),
        stack_add: vec!["shop".into()],
        ..Default::default()
    }
}

fn commit_share(state: &mut State, access: &UserAccess, request: &ShareObjectRequest) -> Result<(), Status> {
    commit(state, access, |view| share(view, access, request))
}

/// Shares all objects of the stack `billing` with the stack `shop`.
fn share_all(state: &mut State) {
    change_all(state, |_| {}).expect("the owner may share");
}

fn change_all(state: &mut State, edit: impl Fn(&mut ShareObjectRequest)) -> Result<(), Status> {
    let objects = billing_objects().into_iter().filter_map(|object| object.object);
    for object in objects.filter(|object| object.kind() != Kind::Service) {
        let mut request = share_request(object.kind(), object.name().unwrap_or_default());
        edit(&mut request);
        commit_share(state, &deployer("billing"), &request)?;
    }
    Ok(())
}

fn withdraw_all(state: &mut State, force: bool) -> Result<(), Status> {
    change_all(state, |request| {
        request.stack_rm = std::mem::take(&mut request.stack_add);
        request.force = force;
    })
}

/// Returns whether the scheduler lets tasks of `shop_web` start or keep running.
fn may_run(state: &State) -> bool {
    let service = state.named::<Service>("shop_web").expect("a service");
    let request = PlacementRequest::new(state, &service.id, current_spec(service).expect("a spec"));
    request.expect("a valid id").allows(&Node::default())
}

#[test]
fn unsharing_an_object_in_use_requires_force_and_stops_the_tasks_that_use_it() {
    for (route, edit) in USES {
        let mut state = cluster();
        share_all(&mut state);
        create_service(&mut state, &deployer("shop"), edit).expect(route);
        assert_eq!(
            code(withdraw_all(&mut state, false)),
            Some(Code::InUse),
            "{route}"
        );
        assert!(may_run(&state), "{route}");
        share_all(&mut state); // the objects that are not in use may have been withdrawn
        withdraw_all(&mut state, true).expect(route);
        assert!(!may_run(&state), "{route}");
        share_all(&mut state);
        assert!(may_run(&state), "{route}");
    }
}

/// Removes the objects of the stack `billing`, except for its service, as an administrator.
fn remove_all(state: &mut State) -> Result<(), Status> {
    let objects = billing_objects().into_iter().filter_map(|object| object.object);
    for object in objects.filter(|object| object.kind() != Kind::Service) {
        let request = RemoveRequest {
            kind: object.kind().into(),
            selector: id_text(object.id()),
            ..Default::default()
        };
        commit(state, &admin(), |view| {
            remove(view, &request, &RaftMembership::default(), 0)
        })?;
    }
    Ok(())
}

#[test]
fn withdrawn_object_can_be_removed_and_the_tasks_that_refer_to_it_stay_stopped() {
    for (route, edit) in USES {
        let mut state = cluster();
        share_all(&mut state);
        create_service(&mut state, &deployer("shop"), edit).expect(route);
        assert_eq!(code(remove_all(&mut state.clone())), Some(Code::InUse), "{route}");
        withdraw_all(&mut state, true).expect(route);
        remove_all(&mut state).expect(route);
        assert!(!may_run(&state), "{route}");
        let removal = services::remove(state.named("shop_web").expect("a service"));
        commit(&mut state, &deployer("shop"), |_| Ok(removal)).expect(route);
    }
}

#[test]
fn withdrawn_secret_stays_in_use_until_the_feature_version_is_raised() {
    let mut state = state_at_version(1, [image(1, "web:1")].into_iter().chain(billing_objects()));
    share_all(&mut state);
    create_service(&mut state, &admin(), |spec| use_secret(spec, "key", &SECRET)).expect("shared");
    withdraw_all(&mut state, true).expect("withdrawn");
    assert_eq!(code(remove_all(&mut state)), Some(Code::InUse));
}

#[test]
fn unsharing_from_a_mistyped_stack_fails_but_a_retry_of_a_request_succeeds() {
    let mut state = cluster();
    share_all(&mut state);
    let withdraw = |state: &mut State, stack: &str, request_id: &[u8]| {
        let request = ShareObjectRequest {
            request_id: request_id.to_vec(),
            stack_add: Vec::new(),
            stack_rm: vec![stack.to_owned()],
            ..share_request(Kind::Config, "billing_conf")
        };
        code(commit_share(state, &deployer("billing"), &request))
    };
    // `commit` derives the id of each request from the index of the state.
    let request_id = u128::from(state.index()).to_be_bytes();
    assert_eq!(withdraw(&mut state, "shpo", &request_id), Some(Code::NotFound));
    assert_eq!(withdraw(&mut state, "shop", &request_id), None);
    assert_eq!(withdraw(&mut state, "shop", &request_id), None);
    assert_eq!(withdraw(&mut state, "shop", &[0xff; 16]), Some(Code::NotFound));
}

#[test]
fn task_waiting_for_an_unshared_secret_reports_the_secret_name() {
    let mut state = cluster();
    share_all(&mut state);
    create_service(&mut state, &admin(), |spec| use_secret(spec, "file", &SECRET)).expect("shared");
    withdraw_all(&mut state, true).expect("withdrawn");
    let service = state.named::<Service>("shop_web").expect("a service");
    let withheld = withheld_object(&state, &service.id, current_spec(service).expect("a spec"));
    assert_eq!(withheld, Some((Kind::Secret, "billing_key".to_owned())));
}

#[test]
fn sharing_an_object_with_one_stack_does_not_share_it_with_another() {
    let mut state = cluster();
    share_all(&mut state);
    let created = create_service(&mut state, &admin(), |spec| {
        (spec.stack, spec.name) = ("blog".into(), "blog_web".into());
        use_secret(spec, "billing_key", &[]);
    });
    assert_eq!(code(created), Some(Code::NotShared));
}

#[test]
fn stack_cannot_modify_or_reshare_an_object_that_is_shared_with_it() {
    let mut state = cluster();
    share_all(&mut state);
    let replaced = store_config(&mut state, &deployer("shop"), "", "billing_conf", 30);
    assert_eq!(code(replaced), Some(Code::Denied));
    let mut request = share_request(Kind::Config, "billing_conf");
    request.stack_add = vec!["blog".into()];
    let passed_on = commit_share(&mut state, &deployer("shop"), &request);
    assert_eq!(code(passed_on), Some(Code::Denied));
}

#[test]
fn stack_cannot_find_out_which_other_stacks_an_object_is_shared_with() {
    let mut state = cluster();
    change_all(&mut state, |request| request.stack_add.push("blog".into())).expect("the owner may share");
    let mut withdraw = |stack: &str| {
        let request = ShareObjectRequest {
            request_id: vec![0xff; 16],
            stack_add: Vec::new(),
            stack_rm: vec![stack.to_owned()],
            ..share_request(Kind::Config, "billing_conf")
        };
        let denial =
            commit_share(&mut state, &deployer("shop"), &request).expect_err("shop is not the owner");
        (denial.message().to_owned(), code(Err::<(), _>(denial)))
    };
    let (shared, not_shared) = (withdraw("blog"), withdraw("wiki"));
    assert_eq!(shared, not_shared);
    assert_eq!(shared.1, Some(Code::Denied));
}

#[test]
fn rotated_secret_stays_shared_and_unsharing_also_covers_its_old_value() {
    let mut state = cluster();
    share_all(&mut state);
    store_config(&mut state, &deployer("billing"), "", "billing_conf", 30).expect("a new value");
    assert!(state.all::<Config>().all(|config| config.shared_with == ["shop"]));
    withdraw_all(&mut state, false).expect("not in use");
    assert_eq!(
        state
            .all::<Config>()
            .filter(|config| config.shared_with.is_empty())
            .count(),
        2
    );
}

#[test]
fn task_does_not_recreate_a_shared_volume_that_its_owner_has_removed() {
    let mut state = cluster();
    share_all(&mut state);
    create_service(&mut state, &deployer("shop"), |spec| {
        mount(spec, "billing_data-1")
    })
    .expect("shared");
    let removal = PlannedTransaction::default().delete(state.volumes().next().expect("a volume"));
    apply_plan(&mut state, &[1; 16], removal);
    assert!(!may_run(&state));
}

#[test]
fn object_outside_any_stack_cannot_be_unshared_while_it_is_in_use() {
    let mut state = cluster();
    let mut request = share_request(Kind::Secret, "token");
    commit_share(&mut state, &admin(), &request).expect("an admin may share");
    create_service(&mut state, &deployer("shop"), |spec| {
        use_secret(spec, "token", &[])
    })
    .expect("shared");
    (request.stack_rm, request.force) = (std::mem::take(&mut request.stack_add), true);
    assert_eq!(
        code(commit_share(&mut state, &admin(), &request)),
        Some(Code::InUse)
    );
}
