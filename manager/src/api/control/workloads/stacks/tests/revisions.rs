//! Deployments from their request to the leader's result.

use bulkhead_proto::Code;
use bulkhead_proto::wire::{
    Dependency, DependencyState, DeployStackRequest, DesiredState, RestartCondition, RestartPolicy,
    RevisionState, Service, Task, TaskState, TaskStatus, UpdateServiceRequest,
};
use bulkhead_raft::state::{State, create, current_spec, replace};

use super::{commit, deploy, image, request, spec, state, summarize};
use crate::api::control::testing::{apply_plan, assert_error};
use crate::api::control::workloads::services;
use crate::controllers::orchestrator::deployment;
use crate::plan::ControllerPlan;
use crate::testing;

/// Returns a stack whose `app` waits for the job `migrate`.
fn stack(id: u8, image_name: &str) -> DeployStackRequest {
    let (mut migrate, mut app) = (spec("migrate", &[]), spec("app", &[]));
    migrate.restart = Some(RestartPolicy {
        condition: RestartCondition::None.into(),
        ..Default::default()
    });
    app.depends_on.push(Dependency {
        service: "shop_migrate".into(),
        state: DependencyState::Completed.into(),
    });
    (migrate.image_name, app.image_name) = (image_name.into(), image_name.into());
    request(id, vec![migrate, app])
}

fn service<'a>(state: &'a State, name: &str) -> &'a Service {
    state.named::<Service>(name).expect("deployed")
}

/// Gives the first replica of a service a task of spec version 1, and lets the leader take one step.
fn observe(state: &mut State, id: u8, name: &str, observed: TaskState) {
    let task = Task {
        id: vec![id; 16],
        service_id: service(state, name).id.clone(),
        slot: 1,
        attempt: id.into(),
        spec_version: 1,
        desired: DesiredState::Running.into(),
        status: Some(TaskStatus {
            state: observed.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    testing::commit(state, vec![create(task)]);
    lead(state);
}

/// Lets the leader take one step.
fn lead(state: &mut State) {
    for step in deployment::plan(state, &ControllerPlan::default(), 9).steps {
        testing::commit(state, step.changes);
    }
}

fn results(state: &State, name: &str) -> Vec<RevisionState> {
    let parts = service(state, name).revisions.iter();
    parts.map(bulkhead_proto::wire::StackRevision::state).collect()
}

#[test]
fn dependent_service_stays_held_after_its_job_has_failed_and_a_redeployment_tries_again() {
    let mut state = state([image(1, "web:1")]);
    commit(&mut state, &stack(5, "web:1"));
    observe(&mut state, 21, "shop_migrate", TaskState::Failed);
    assert_eq!(results(&state, "shop_app"), [RevisionState::Failed]);
    assert!(service(&state, "shop_app").is_held());
    let again = deploy(&state, &stack(6, "web:1")).expect("valid");
    assert_eq!(summarize(&again), ["migrate replaced", "app replaced"]);
    assert_eq!(again.revision, 2);
}

#[test]
fn deployment_waits_for_its_job_although_the_dependent_service_is_unchanged() {
    let mut state = state([image(1, "web:1")]);
    let mut file = stack(5, "web:1");
    let job = file.services.remove(0);
    commit(&mut state, &file);
    observe(&mut state, 21, "shop_app", TaskState::Running);
    observe(&mut state, 22, "shop_app", TaskState::Running);
    file.services.push(job);
    commit(&mut state, &request(6, file.services));
    assert_eq!(results(&state, "shop_app"), [RevisionState::Succeeded]);
    observe(&mut state, 23, "shop_migrate", TaskState::Running);
    assert_eq!(results(&state, "shop_migrate"), [RevisionState::Unspecified]);
    observe(&mut state, 24, "shop_migrate", TaskState::Failed);
    assert_eq!(results(&state, "shop_migrate"), [RevisionState::Failed]);
}

#[test]
fn rollback_supersedes_a_stuck_deployment_and_leaves_its_job_alone() {
    let mut state = state([image(1, "web:1"), image(2, "web:2")]);
    commit(&mut state, &stack(5, "web:1"));
    observe(&mut state, 21, "shop_migrate", TaskState::Complete);
    assert!(!service(&state, "shop_app").is_held());
    observe(&mut state, 22, "shop_app", TaskState::Running);
    assert_eq!(results(&state, "shop_app"), [RevisionState::Succeeded]);

    commit(&mut state, &stack(6, "web:2"));
    // The completion of the old job does not count.
    assert!(
        deployment::plan(&state, &ControllerPlan::default(), 9)
            .steps
            .is_empty()
    );
    assert!(service(&state, "shop_app").is_held());
    assert_eq!(deploy(&state, &stack(7, "web:2")).expect("valid").revision, 2);

    let rollback = |number| DeployStackRequest {
        rollback_to: number,
        ..request(8, Vec::new())
    };
    assert!(deploy(&state, &rollback(2)).is_err());
    commit(&mut state, &rollback(1));
    let images = ["shop_app", "shop_migrate"]
        .map(|name| current_spec(service(&state, name)).expect("a spec").image_id[0]);
    assert_eq!(images, [1, 2]);
    let expected = [
        RevisionState::Succeeded,
        RevisionState::Superseded,
        RevisionState::Unspecified,
    ];
    assert_eq!(results(&state, "shop_app"), expected);
}

#[test]
fn single_new_service_leaves_the_deployment_in_progress_alone() {
    let mut state = state([image(1, "web:1")]);
    commit(&mut state, &stack(5, "web:1"));
    commit(&mut state, &request(6, vec![spec("extra", &[])]));
    observe(&mut state, 21, "shop_migrate", TaskState::Running);
    for name in ["shop_app", "shop_migrate"] {
        assert_eq!(results(&state, name), [RevisionState::Unspecified]);
    }
    assert!(results(&state, "shop_extra").is_empty());
}

#[test]
fn stack_that_nearly_fills_a_transaction_can_be_redeployed_again_and_again() {
    let mut state = state([image(1, "web:1")]);
    for round in 1..=8_u8 {
        let large = |number: u8| {
            let mut spec = spec(&format!("s{number}"), &[]);
            let value = round.to_string().repeat(1_000);
            spec.environment = (0..45).map(|key| format!("K{key}={value}")).collect();
            spec.replicas = 0;
            spec
        };
        commit(&mut state, &request(round, (0..20).map(large).collect()));
        // Without tasks, the update is complete.
        let updated = state.services().map(|service| {
            replace(Service {
                update: None,
                ..service.clone()
            })
        });
        let updated = Vec::from_iter(updated);
        testing::commit(&mut state, updated);
        lead(&mut state);
        let first = service(&state, "shop_s0");
        assert_eq!(results(&state, "shop_s0").last(), Some(&RevisionState::Succeeded));
        assert!(first.retained_specs().all(|spec| spec.environment.len() == 45));
    }
}

#[test]
fn update_supersedes_the_deployment_of_one_service_and_is_rejected_during_that_of_several() {
    let scale = |state: &State| {
        let app = service(state, "shop_app");
        let mut spec = current_spec(app).expect("a spec").clone();
        spec.replicas = 3;
        let request = UpdateServiceRequest {
            request_id: vec![9; 16],
            selector: "shop_app".into(),
            spec: Some(spec),
            version: app.meta.as_ref().expect("stored").version,
        };
        services::update(state, &request, 8)
    };
    let mut several = state([image(1, "web:1")]);
    commit(&mut several, &request(5, vec![spec("app", &[]), spec("db", &[])]));
    let status = scale(&several).expect_err("the deployment is open");
    assert_error(&status, Code::Conflict, "revision 1", "stack history shop");

    let mut single = state([image(1, "web:1")]);
    commit(&mut single, &request(5, vec![spec("app", &[])]));
    let plan = scale(&single).expect("it supersedes the deployment");
    apply_plan(&mut single, &[9; 16], plan);
    observe(&mut single, 21, "shop_app", TaskState::Running);
    assert_eq!(results(&single, "shop_app"), [RevisionState::Superseded]);
}
