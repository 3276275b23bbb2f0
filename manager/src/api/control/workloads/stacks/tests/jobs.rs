//! Deployments with jobs, and what tells a job from a server.

use bulkhead_proto::Code;
use bulkhead_proto::wire::change::Change;
use bulkhead_proto::wire::{
    Cluster, DeployStackRequest, HealthCheck, Image, ImageConfig, RevisionState, TaskState,
    UpdateServiceRequest, UpdateState,
};
use bulkhead_raft::state::{IntoObject as _, State, StateObject as _, create, current_spec, replace};

use super::revisions::{observe, results, service, stack};
use super::{commit, deploy, image, request, state, summarize};
use crate::api::control::testing::{apply_plan, assert_error};
use crate::api::control::workloads::services;
use crate::controllers::orchestrator::{deployment, one_off, revision, update};
use crate::plan::ControllerPlan;
use crate::testing;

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
fn deployment_fails_if_a_job_that_runs_at_most_once_is_lost() {
    let mut state = state([image(1, "web:1")]);
    let mut file = stack(5, "web:1");
    file.services[0].restart.get_or_insert_default().once = true;
    commit(&mut state, &file);
    observe(&mut state, 21, "shop_migrate", TaskState::Lost);
    assert_eq!(results(&state, "shop_app"), [RevisionState::Failed]);
}

#[test]
fn finished_job_is_no_job_anymore_once_its_spec_is_that_of_a_server() {
    let mut state = state([image(1, "web:1"), image(2, "web:2")]);
    let mut job = stack(5, "web:1").services.remove(0);
    commit(&mut state, &request(5, vec![job.clone()]));
    observe(&mut state, 21, "shop_migrate", TaskState::Complete);
    job.image_name = "web:2".into();
    for has_check in [false, true] {
        job.health = has_check.then(|| HealthCheck {
            tcp_port: 80,
            ..Default::default()
        });
        let mut state = state.clone();
        commit(&mut state, &request(6, vec![job.clone()]));
        let part = service(&state, "shop_migrate").open_revision();
        assert_eq!(part.expect("deployed").is_job, !has_check);
    }
}

#[test]
fn one_off_task_never_gets_a_spec_that_waits_for_its_job() {
    let mut state = state([image(1, "web:1"), image(2, "web:2")]);
    let version = |state: &State| one_off::spec_version(state, service(state, "shop_app"));
    commit(&mut state, &stack(5, "web:1"));
    assert_eq!(version(&state), None);
    observe(&mut state, 21, "shop_migrate", TaskState::Complete);
    assert_eq!(version(&state), Some(1));
    observe(&mut state, 22, "shop_app", TaskState::Running);
    commit(&mut state, &stack(6, "web:2"));
    assert_eq!(version(&state), Some(1));
}

#[test]
fn feature_version_1_accepts_only_a_deployment_in_which_nothing_must_wait() {
    let cluster = Cluster {
        root_certificate: b"a root".to_vec(),
        feature_version: 1,
        ..testing::cluster_of(&testing::ring(1), [0xC1; 16], 0)
    };
    let mut state = testing::state([create(cluster), Change::Create(image(1, "web:1")).into()]);
    let assert_rejected = |state: &State| {
        let status = deploy(state, &stack(6, "web:1")).expect_err("it needs an order");
        let why = "shop_app must wait for shop_migrate";
        assert_error(&status, Code::Unsupported, why, "--feature-version 2");
    };
    assert_rejected(&state);
    let job = stack(5, "web:1").services.remove(0);
    commit(&mut state, &request(5, vec![job]));
    assert_rejected(&state);
    observe(&mut state, 21, "shop_migrate", TaskState::Complete);
    assert_eq!(
        summarize(&deploy(&state, &stack(6, "web:1")).expect("valid")),
        ["app new"]
    );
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
        deployment::plan(&state, &ControllerPlan::default(), &Default::default(), 9)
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
    let status = service(&state, "shop_app").update.as_ref().expect("an update");
    assert!(status.is_requested_rollback && !status.is_rollback);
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

fn checked_image() -> Image {
    let mut image = Image::of(&image(1, "web:1")).expect("an image").clone();
    image.config = Some(ImageConfig {
        health: Some(HealthCheck {
            command: vec!["/check".into()],
            ..Default::default()
        }),
        ..Default::default()
    });
    image
}

#[test]
fn new_service_that_exits_before_the_check_of_its_image_passes_fails_unless_it_is_a_job() {
    for (is_job, is_awaited) in [(false, false), (true, false), (false, true)] {
        let mut state = state([checked_image().into_object()]);
        let mut file = stack(5, "web:1");
        file.services[0].restart.get_or_insert_default().is_job = Some(is_job);
        file.services.truncate(1 + usize::from(is_awaited));
        commit(&mut state, &file);
        observe(&mut state, 21, "shop_migrate", TaskState::Complete);
        let part = &service(&state, "shop_migrate").revisions[0];
        let is_server = !is_job && !is_awaited;
        assert_eq!(part.state() == RevisionState::Failed, is_server, "{part:?}");
        assert_eq!(part.message.contains("replicated-job"), is_server, "{part:?}");
    }
}

/// Returns a stack that has only the job `migrate`, which no service waits for.
fn lone_job(id: u8, is_job: Option<bool>, once: bool) -> DeployStackRequest {
    let mut file = stack(id, "web:1");
    file.services.truncate(1);
    let restart = file.services[0].restart.get_or_insert_default();
    (restart.is_job, restart.once) = (is_job, once);
    file
}

/// Returns a cluster that has [`checked_image`].
fn state_at(feature_version: u32) -> State {
    let cluster = Cluster {
        root_certificate: b"a root".to_vec(),
        feature_version,
        ..testing::cluster_of(&testing::ring(1), [0xC1; 16], 0)
    };
    testing::state([create(cluster), create(checked_image())])
}

#[test]
fn job_mode_is_dropped_at_feature_version_1() {
    let mut state = state_at(1);
    commit(&mut state, &lone_job(5, Some(true), false));
    observe(&mut state, 21, "shop_migrate", TaskState::Complete);
    let again = deploy(&state, &lone_job(6, Some(true), false)).expect("valid");
    assert_eq!(summarize(&again), [""; 0]);
    let stored = current_spec(service(&state, "shop_migrate")).expect("a spec");
    assert_eq!(stored.restart.expect("a policy").is_job, None);
}

/// A client of release 0.1 sends no job mode, and a job loses it when no service waits for it anymore.
#[test]
fn job_that_has_succeeded_does_not_run_again_if_only_its_mode_changes() {
    for before in [None, Some(true)] {
        for after in [None, Some(true), Some(false)] {
            let mut state = state([checked_image().into_object()]);
            commit(&mut state, &lone_job(5, before, false));
            observe(&mut state, 21, "shop_migrate", TaskState::Complete);
            for id in [6, 7] {
                commit(&mut state, &lone_job(id, after, false));
                let job = service(&state, "shop_migrate");
                let outcome = (job.versions.len(), update::must_stay_up(&state, job));
                assert_eq!(outcome, (1, false), "{before:?} {after:?}");
            }
        }
    }
}

#[test]
fn change_without_a_job_mode_must_stay_up_and_is_rejected_for_what_looks_like_a_job() {
    let modes = [None, Some(true), Some(false)];
    for (feature_version, is_job) in [1, 2]
        .into_iter()
        .flat_map(|version| modes.map(|mode| (version, mode)))
    {
        for observed in [
            TaskState::Running,
            TaskState::Starting,
            TaskState::Failed,
            TaskState::Complete,
        ] {
            let mut state = state_at(feature_version);
            commit(&mut state, &lone_job(5, None, false));
            observe(&mut state, 21, "shop_migrate", observed);
            let mut file = lone_job(6, is_job, false);
            file.services[0].user = "other".into();
            let update = UpdateServiceRequest {
                request_id: file.request_id.clone(),
                selector: "shop_migrate".into(),
                version: service(&state, "shop_migrate").version(),
                spec: Some(file.services[0].clone()),
                ..Default::default()
            };
            let rollback = UpdateServiceRequest {
                is_rollback: true,
                ..update.clone()
            };
            assert!(is_job.is_some() || services::update(&state, &rollback, 7).is_ok());
            // A stack file cannot declare a server.
            let in_file = is_job.filter(|is_job| *is_job);
            let plans = [
                (deploy(&state, &file).map(|deployment| deployment.plan), in_file),
                (services::update(&state, &update, 7), is_job),
            ];
            for (plan, declared) in plans {
                let case = format!("{feature_version} {is_job:?} {observed:?}");
                match (declared, feature_version, observed) {
                    (Some(true), 1, _) | (None, 1, TaskState::Complete) => {
                        let status = plan.expect_err(&case);
                        assert_error(&status, Code::Unsupported, "job mode", "--feature-version 2");
                    }
                    (None, _, TaskState::Complete) => {
                        let status = plan.expect_err(&case);
                        assert_error(&status, Code::Invalid, "a job or a server", "--mode job");
                    }
                    _ => {
                        let mut state = state.clone();
                        apply_plan(&mut state, &file.request_id, plan.expect(&case));
                        let must_stay_up = update::must_stay_up(&state, service(&state, "shop_migrate"));
                        assert_eq!(must_stay_up, is_job != Some(true), "{case}");
                    }
                }
            }
        }
    }
}

#[test]
fn request_without_a_job_mode_keeps_a_server_one_but_not_a_job() {
    for is_job in [false, true] {
        let mut state = state([checked_image().into_object()]);
        commit(&mut state, &lone_job(5, Some(is_job), false));
        commit(&mut state, &lone_job(6, None, false));
        let stored = current_spec(service(&state, "shop_migrate")).expect("a spec");
        assert_eq!(
            stored.restart.expect("a policy").is_job,
            (!is_job).then_some(false)
        );
    }
}

/// A job would run after the next scaling, and then count as a failed server.
#[test]
fn change_without_replicas_needs_a_job_mode() {
    let mut state = state([checked_image().into_object()]);
    commit(&mut state, &lone_job(5, None, false));
    for is_job in [None, Some(false), Some(true)] {
        let mut file = lone_job(6, is_job, false);
        (file.services[0].user, file.services[0].replicas) = ("other".into(), 0);
        assert_eq!(deploy(&state, &file).is_ok(), is_job.is_some());
    }
}

#[test]
fn failed_deployment_that_has_made_a_job_a_server_returns_to_it_unless_it_had_completed() {
    for (before, result, versions) in [
        (TaskState::Complete, RevisionState::Failed, 2),
        (TaskState::Running, RevisionState::RolledBack, 3),
    ] {
        let mut state = state([checked_image().into_object()]);
        commit(&mut state, &lone_job(5, Some(true), false));
        observe(&mut state, 21, "shop_migrate", before);
        let mut file = lone_job(6, Some(false), false);
        file.services[0].user = "other".into();
        commit(&mut state, &file);
        let mut paused = service(&state, "shop_migrate").clone();
        paused
            .update
            .get_or_insert_default()
            .set_state(UpdateState::Paused);
        testing::commit(&mut state, vec![replace(paused)]);
        observe(&mut state, 22, "shop_migrate", before);
        assert_eq!(results(&state, "shop_migrate").last(), Some(&result));
        assert_eq!(service(&state, "shop_migrate").versions.len(), versions);
    }
}

#[test]
fn service_whose_update_has_failed_by_an_exit_with_0_is_no_finished_job() {
    let mut state = state([checked_image().into_object()]);
    commit(&mut state, &lone_job(5, None, false));
    observe(&mut state, 21, "shop_migrate", TaskState::Complete);
    let old = service(&state, "shop_migrate");
    let spec = current_spec(old).expect("a spec").clone();
    let mut paused = revision::add_version(old.clone(), spec, 8).expect("has room");
    paused
        .update
        .get_or_insert_default()
        .set_state(UpdateState::Paused);
    testing::commit(&mut state, vec![replace(paused)]);
    for is_job in [None, Some(false)] {
        let mut state = state.clone();
        commit(&mut state, &lone_job(6, is_job, false));
        assert!(update::must_stay_up(&state, service(&state, "shop_migrate")));
    }
}

#[test]
fn server_without_a_job_mode_stays_one_if_its_deployment_is_repeated_while_it_waits() {
    let file = |id, user: &str| {
        let mut file = stack(id, "web:1");
        file.services[1].restart = file.services[0].restart;
        file.services[1].user = user.into();
        file.services[0].user = user.into();
        file
    };
    let mut state = state([checked_image().into_object()]);
    commit(&mut state, &file(5, "first"));
    observe(&mut state, 21, "shop_migrate", TaskState::Complete);
    observe(&mut state, 22, "shop_app", TaskState::Running);
    commit(&mut state, &file(6, "second"));
    let app = service(&state, "shop_app");
    assert!(app.is_held());
    assert!(update::must_stay_up(
        &state,
        &deployment::with_deferred_settings(app)
    ));
    let again = deploy(&state, &file(7, "second")).expect("valid");
    assert_eq!(summarize(&again), [""; 0]);
}

#[test]
fn server_that_has_exited_starts_again_unless_it_runs_at_most_once() {
    for once in [false, true] {
        let mut state = state([checked_image().into_object()]);
        commit(&mut state, &lone_job(5, Some(false), once));
        observe(&mut state, 21, "shop_migrate", TaskState::Complete);
        let again = deploy(&state, &lone_job(6, Some(false), once)).expect("valid");
        assert_eq!(summarize(&again) == ["migrate replaced"], !once);
    }
}

#[test]
fn rollback_does_not_return_a_declared_job_to_its_earlier_spec() {
    let mut state = state([image(1, "web:1"), image(2, "web:2")]);
    let file = |id, image_name: &str| {
        let mut file = lone_job(id, Some(true), false);
        file.services[0].image_name = image_name.into();
        file
    };
    commit(&mut state, &file(5, "web:1"));
    observe(&mut state, 21, "shop_migrate", TaskState::Complete);
    commit(&mut state, &file(6, "web:2"));
    let parts = &service(&state, "shop_migrate").revisions;
    assert_eq!(Vec::from_iter(parts.iter().map(|part| part.is_job)), [true; 2]);
    let rollback = DeployStackRequest {
        rollback_to: 1,
        ..request(7, Vec::new())
    };
    let replaced = deploy(&state, &rollback)
        .map(|plan| summarize(&plan))
        .expect("valid");
    assert!(!replaced.contains(&"migrate replaced".to_owned()), "{replaced:?}");
}

#[test]
fn server_that_has_exited_counts_as_a_job_once_another_service_waits_for_it() {
    let mut state = state([checked_image().into_object()]);
    commit(&mut state, &lone_job(5, Some(false), false));
    assert!(update::must_stay_up(&state, service(&state, "shop_migrate")));
    let mut file = stack(6, "web:1");
    file.services[0] = lone_job(6, Some(false), false).services.remove(0);
    commit(&mut state, &file);
    assert!(!update::must_stay_up(&state, service(&state, "shop_migrate")));
}
