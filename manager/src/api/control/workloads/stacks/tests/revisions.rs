//! Deployments from their request to the leader's result.

use bulkhead_proto::Code;
use bulkhead_proto::backup::{BackupSettings, HOUR_MS, job_specs};
use bulkhead_proto::wire::{
    Dependency, DependencyState, DeployStackRequest, DesiredState, HealthCheck, IngressRoute, PublishedPort,
    RestartCondition, RestartPolicy, RevisionState, Service, ServiceSpec, Stack, StackLimits, Task,
    TaskState, TaskStatus, UpdateServiceRequest, UpdateState, UpdateStatus, VolumeMount,
};
use bulkhead_raft::state::{State, create, current_spec, replace};

use super::{commit, deploy, image, request, spec, state, summarize, with_secret};
use crate::api::control::change::PlannedTransaction;
use crate::api::control::testing::{apply_plan, assert_error};
use crate::api::control::workloads::services;
use crate::controllers::orchestrator::{delete_unused_networks, deployment, revision};
use crate::plan::ControllerPlan;
use crate::testing;

/// Returns a stack whose `app` waits for the job `migrate`.
pub(super) fn stack(id: u8, image_name: &str) -> DeployStackRequest {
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

pub(super) fn service<'a>(state: &'a State, name: &str) -> &'a Service {
    state.named::<Service>(name).expect("deployed")
}

/// Gives the first replica of a service a task of spec version 1, and lets the leader take one step.
pub(super) fn observe(state: &mut State, id: u8, name: &str, observed: TaskState) {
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
    lead_at(state, 9);
}

fn lead_at(state: &mut State, now_ms: i64) {
    let confirmed = state
        .tasks()
        .filter_map(|task| Some((task.id[..].try_into().ok()?, now_ms)));
    let confirmed = confirmed.collect();
    for step in deployment::plan(state, &ControllerPlan::default(), &confirmed, now_ms).steps {
        testing::commit(state, step.changes);
    }
}

pub(super) fn results(state: &State, name: &str) -> Vec<RevisionState> {
    let parts = service(state, name).revisions.iter();
    parts.map(bulkhead_proto::wire::StackRevision::state).collect()
}

#[test]
fn deployment_fails_if_it_depends_on_a_service_that_a_failed_one_never_started() {
    let mut state = state([image(1, "web:1")]);
    commit(&mut state, &stack(5, "web:1"));
    observe(&mut state, 21, "shop_migrate", TaskState::Failed);
    // The job succeeds after all, but nothing releases the service.
    observe(&mut state, 22, "shop_migrate", TaskState::Complete);
    let mut proxy = spec("proxy", &[]);
    proxy.depends_on.push(Dependency {
        service: "shop_app".into(),
        ..Default::default()
    });
    commit(&mut state, &request(6, vec![proxy]));
    observe(&mut state, 23, "shop_migrate", TaskState::Complete);
    assert_eq!(results(&state, "shop_proxy"), [RevisionState::Failed]);
}

#[test]
fn cycle_of_dependencies_is_rejected() {
    let mut file = stack(5, "web:1");
    file.services[0].depends_on.push(Dependency {
        service: "shop_app".into(),
        ..Default::default()
    });
    let status = deploy(&state([image(1, "web:1")]), &file).expect_err("a cycle");
    assert!(status.message().contains("have a cycle"), "{status:?}");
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

/// Plans `service update` with the request id 9.
fn update(
    state: &State,
    name: &str,
    edit: impl FnOnce(&mut ServiceSpec),
) -> Result<PlannedTransaction, tonic::Status> {
    let stored = service(state, name);
    let mut spec = current_spec(stored).expect("a spec").clone();
    edit(&mut spec);
    let request = UpdateServiceRequest {
        request_id: vec![9; 16],
        selector: name.into(),
        spec: Some(spec),
        version: stored.meta.as_ref().expect("stored").version,
        raise_version: false,
        is_rollback: false,
    };
    services::update(state, &request, 8)
}

#[test]
fn update_supersedes_the_deployment_of_one_service_and_is_rejected_during_that_of_several() {
    let mut several = state([image(1, "web:1")]);
    commit(&mut several, &request(5, vec![spec("app", &[]), spec("db", &[])]));
    let status =
        update(&several, "shop_app", |app| app.force_update = 1).expect_err("the deployment is open");
    assert_error(&status, Code::InUse, "revision 1", "stack history shop");

    let mut single = state([image(1, "web:1")]);
    commit(&mut single, &request(5, vec![spec("app", &[])]));
    let plan = update(&single, "shop_app", |app| app.replicas = 3).expect("it supersedes the deployment");
    apply_plan(&mut single, &[9; 16], plan);
    observe(&mut single, 21, "shop_app", TaskState::Running);
    assert_eq!(results(&single, "shop_app"), [RevisionState::Superseded]);
}

#[test]
fn scaling_during_a_deployment_outlasts_its_release_and_its_rollback() {
    for observed in [TaskState::Failed, TaskState::Complete] {
        let mut state = with_cache(|_| {});
        let mut file = pruning(6);
        file.services[1].replicas = 0;
        commit(&mut state, &file);
        let plan = update(&state, "shop_app", |app| app.replicas = 3).expect("only the count changes");
        apply_plan(&mut state, &[9; 16], plan);
        lead(&mut state);
        assert!(service(&state, "shop_app").is_held());
        finish_migration(&mut state, 23, observed);
        let app = service(&state, "shop_app");
        assert!(!app.is_held());
        assert_eq!(current_spec(app).expect("a spec").replicas, 3);
    }
}

#[test]
fn deployment_fails_and_prunes_nothing_if_its_job_is_stopped_or_removed() {
    for is_removed in [false, true] {
        let mut state = with_cache(|_| {});
        commit(&mut state, &pruning(6));
        let plan = if is_removed {
            services::remove(service(&state, "shop_migrate"))
        } else {
            update(&state, "shop_migrate", |job| job.replicas = 0).expect("only the count changes")
        };
        apply_plan(&mut state, &[9; 16], plan);
        lead(&mut state);
        assert_eq!(results(&state, "shop_app")[1], RevisionState::RolledBack);
        let cache = service(&state, "shop_cache");
        assert_eq!((cache.removing, cache.open_revision()), (false, None));
    }
}

/// Returns a stack whose revision 1 has succeeded: `migrate`, `app` after `edit`, and `cache`.
fn with_cache(edit: impl FnOnce(&mut ServiceSpec)) -> State {
    let mut state = state([image(1, "web:1"), image(2, "web:2")]);
    let mut file = stack(5, "web:1");
    edit(&mut file.services[1]);
    file.services.push(spec("cache", &[]));
    commit(&mut state, &file);
    observe(&mut state, 20, "shop_cache", TaskState::Running);
    observe(&mut state, 21, "shop_migrate", TaskState::Complete);
    observe(&mut state, 22, "shop_app", TaskState::Running);
    assert_eq!(results(&state, "shop_cache"), [RevisionState::Succeeded]);
    state
}

/// Ends the update of `migrate` with a task of its newest spec, and lets the leader take one step.
fn finish_migration(state: &mut State, id: u8, observed: TaskState) {
    let mut job = service(state, "shop_migrate").clone();
    job.update = None;
    let mut task = state.by_id::<Task>(&[21; 16]).expect("the first run").clone();
    (task.id, task.attempt, task.meta) = (vec![id; 16], id.into(), None);
    task.spec_version = job.versions.last().expect("a version").number;
    task.status.as_mut().expect("a status").set_state(observed);
    testing::commit(state, vec![replace(job), create(task)]);
    lead(state);
}

/// Returns a deployment that has a new migration, and prunes `cache`.
fn pruning(id: u8) -> DeployStackRequest {
    let mut file = stack(id, "web:1");
    file.services[0].image_name = "web:2".into();
    DeployStackRequest { prune: true, ..file }
}

#[test]
fn pruned_service_is_removed_only_after_its_deployment_has_succeeded() {
    for (observed, is_removed) in [(TaskState::Failed, false), (TaskState::Complete, true)] {
        let mut state = with_cache(|_| {});
        commit(&mut state, &pruning(6));
        lead(&mut state);
        assert!(!service(&state, "shop_cache").removing);
        let again = deploy(&state, &pruning(7)).expect("valid");
        assert!(again.revision == 2 && again.plan.changes.is_empty());
        finish_migration(&mut state, 23, observed);
        lead(&mut state);
        lead(&mut state);
        let cache = service(&state, "shop_cache");
        assert_eq!((cache.removing, cache.open_revision()), (is_removed, None));

        let rollback = DeployStackRequest {
            rollback_to: 1,
            ..request(8, Vec::new())
        };
        match deploy(&state, &rollback) {
            Ok(_) => assert!(!is_removed),
            Err(status) => {
                assert!(is_removed);
                assert_error(&status, Code::NotFound, "have pruned shop_cache", "stack file");
            }
        }
    }
}

#[test]
fn rollback_changes_neither_the_retention_nor_the_repository_of_backups() {
    let mut state = state([image(1, "web:1")]);
    for (id, repository, hours) in [(5, "s3:a.test/old", 1), (6, "s3:a.test/new", 999)] {
        let settings = BackupSettings {
            stack: "shop",
            volume: "shop_data",
            repository,
            secret: "shop_key",
            schedule: "0 * * * *",
            keep_ms: hours * HOUR_MS,
            ..Default::default()
        };
        let mut file = with_secret(id, "shop_key", b"RESTIC_PASSWORD=sesame");
        file.services = job_specs(&settings).expect("valid");
        commit(&mut state, &file);
        lead(&mut state);
    }
    let rollback = DeployStackRequest {
        rollback_to: 1,
        ..request(8, Vec::new())
    };
    let planned = deploy(&state, &rollback).expect("revision 1 has succeeded");
    assert_eq!(summarize(&planned), ["data-backup stays", "data-prune stays"]);
}

#[test]
fn rollback_does_not_add_a_writer_to_a_volume_that_a_newer_service_has_taken_over() {
    let writer = |name, replicas| ServiceSpec {
        replicas,
        volumes: vec![VolumeMount {
            source: "shop_data".into(),
            path: "/data".into(),
            ..Default::default()
        }],
        ..spec(name, &[])
    };
    for (old, new_replicas, is_rejected) in [
        (spec("old", &[]), 1, true),
        (writer("old", 0), 1, true),
        (spec("old", &[]), 0, false),
        (writer("old", 1), 1, false),
    ] {
        let mut state = state([image(1, "web:1")]);
        commit(&mut state, &request(5, vec![writer("old", 1)]));
        observe(&mut state, 21, "shop_old", TaskState::Running);
        assert_eq!(results(&state, "shop_old"), [RevisionState::Succeeded]);
        commit(&mut state, &request(6, vec![old, writer("new", new_replicas)]));
        let rollback = DeployStackRequest {
            rollback_to: 1,
            ..request(8, Vec::new())
        };
        let denial = deploy(&state, &rollback).err();
        assert_eq!(denial.is_some(), is_rejected, "{denial:?}");
        if let Some(status) = denial {
            assert_error(&status, Code::InUse, "volume shop_data", "service rm shop_new");
        }
    }
}

#[test]
fn job_that_is_gone_does_not_block_a_rollback() {
    let mut state = with_cache(|_| {});
    let plan = services::remove(service(&state, "shop_migrate"));
    apply_plan(&mut state, &[9; 16], plan);
    let rollback = DeployStackRequest {
        rollback_to: 1,
        ..request(8, Vec::new())
    };
    deploy(&state, &rollback).expect("a rollback runs no job");
}

#[test]
fn superseding_deployment_that_does_not_prune_keeps_the_service() {
    for is_listed in [false, true] {
        let mut state = with_cache(|_| {});
        commit(&mut state, &pruning(6));
        let mut file = request(7, pruning(7).services);
        file.services.extend(is_listed.then(|| spec("cache", &[])));
        commit(&mut state, &file);
        finish_migration(&mut state, 23, TaskState::Complete);
        lead(&mut state);
        lead(&mut state);
        assert_eq!(
            results(&state, "shop_app").last(),
            Some(&RevisionState::Succeeded)
        );
        assert_eq!(results(&state, "shop_cache")[1], RevisionState::Superseded);
        assert!(!service(&state, "shop_cache").removing);
    }
}

fn publish(spec: &mut ServiceSpec) {
    spec.ports.push(PublishedPort {
        host: 8080,
        target: 80,
        ..Default::default()
    });
}

#[test]
fn renamed_service_cannot_take_what_the_pruned_one_holds() {
    let mount: fn(&mut ServiceSpec) = |spec| {
        spec.volumes.push(VolumeMount {
            source: "shop_data".into(),
            path: "/data".into(),
            read_only: false,
            no_copy: false,
        });
    };
    let name: fn(&mut ServiceSpec) = |spec| spec.hostname = "primary".into();
    let port: fn(&mut ServiceSpec) = publish;
    for (edit, claim) in [
        (mount, "volume shop_data"),
        (name, "name primary"),
        (port, "port 8080"),
    ] {
        let (mut old, mut new) = (spec("old", &[]), spec("new", &[]));
        edit(&mut old);
        edit(&mut new);
        let mut state = state([image(1, "web:1")]);
        commit(&mut state, &request(5, vec![old]));
        let rename = DeployStackRequest {
            prune: true,
            ..request(6, vec![new])
        };
        let status = deploy(&state, &rename).expect_err(claim);
        assert_error(&status, Code::InUse, claim, "service rm shop_old");
    }
}

#[test]
fn held_service_keeps_its_networks_and_clients_until_it_is_released() {
    let connect = |app: &mut ServiceSpec, name: &str| {
        app.networks = spec("app", &[name]).networks;
        app.allow_from = vec![name.into()];
    };
    let connections = |state: &State| {
        let app = current_spec(service(state, "shop_app")).expect("a spec");
        let networks = Vec::from_iter(app.networks.iter().map(|member| member.name.clone()));
        assert_eq!(networks, app.allow_from);
        (app.replicas, networks.join(" "))
    };
    for (observed, replicas, name) in [
        (TaskState::Failed, 1, "shop_a"),
        (TaskState::Complete, 0, "shop_b"),
    ] {
        let mut state = with_cache(|app| connect(app, "shop_a"));
        let mut file = pruning(6);
        connect(&mut file.services[1], "shop_b");
        file.services[1].replicas = 0;
        commit(&mut state, &file);
        lead(&mut state);
        assert_eq!(connections(&state), (1, "shop_b shop_a".to_owned()));
        file.request_id = vec![7; 16];
        assert!(deploy(&state, &file).expect("valid").plan.changes.is_empty());
        finish_migration(&mut state, 23, observed);
        assert_eq!(connections(&state), (replicas, name.to_owned()));
    }
}

#[test]
fn held_service_cannot_give_up_a_port_in_the_deployment_of_a_migration() {
    let state = with_cache(publish);
    let status = deploy(&state, &pruning(6)).expect_err("the old tasks would lose the port");
    assert_error(&status, Code::Invalid, "waits for shop_migrate", "two steps");
    deploy(&state, &stack(6, "web:1")).expect("the service has nothing to wait for");
}

/// Returns a stack whose services have health checks. They have no replicas, so only their updates decide.
fn checked_stack(id: u8, names: &[&str], image_name: &str) -> DeployStackRequest {
    let checked = |name: &&str| ServiceSpec {
        replicas: 0,
        image_name: image_name.into(),
        health: Some(HealthCheck {
            tcp_port: 80,
            ..Default::default()
        }),
        ..spec(name, &[])
    };
    request(id, names.iter().map(checked).collect())
}

fn end_update(state: &mut State, name: &str, result: UpdateState, monitored_until: i64) {
    let mut ended = service(state, name).clone();
    ended.update = Some(UpdateStatus {
        state: result.into(),
        monitored_until,
        ..Default::default()
    });
    testing::commit(state, vec![replace(ended)]);
}

#[test]
fn failure_after_the_success_rolls_back_the_whole_stack_until_the_revision_is_final() {
    let names = ["shop_app", "shop_db"];
    for (now_ms, is_changed_by_user, result, image_id) in [
        (5_008, false, RevisionState::RolledBack, 1),
        (5_009, false, RevisionState::Succeeded, 2),
        (9, true, RevisionState::Succeeded, 2),
    ] {
        let mut state = state([image(1, "web:1"), image(2, "web:2")]);
        for (id, image_name) in [(5, "web:1"), (6, "web:2")] {
            commit(&mut state, &checked_stack(id, &["app", "db"], image_name));
            for name in names {
                end_update(&mut state, name, UpdateState::Completed, 0);
            }
            lead(&mut state);
        }
        assert_eq!(results(&state, "shop_db"), [RevisionState::Succeeded; 2]);
        lead_at(&mut state, now_ms);
        if is_changed_by_user {
            let plan = update(&state, "shop_db", |db| db.force_update = 1).expect("the deployment has ended");
            apply_plan(&mut state, &[9; 16], plan);
        }
        end_update(&mut state, "shop_app", UpdateState::Paused, 0);
        // The leader fails after its first transaction.
        for step in deployment::plan(&state, &ControllerPlan::default(), &Default::default(), 9)
            .steps
            .into_iter()
            .take(1)
        {
            testing::commit(&mut state, step.changes);
        }
        lead(&mut state);
        for name in names {
            let stored = service(&state, name);
            assert_eq!(results(&state, name), [RevisionState::Succeeded, result]);
            assert_eq!(current_spec(stored).expect("a spec").image_id[0], image_id);
            assert!(
                stored
                    .revisions
                    .iter()
                    .all(|part| part.previous.is_none() && part.monitored_until == 0)
            );
        }
    }
}

#[test]
fn nothing_is_pruned_while_an_update_is_monitored() {
    let mut state = state([image(1, "web:1"), image(2, "web:2")]);
    commit(&mut state, &checked_stack(5, &["app", "db"], "web:1"));
    lead(&mut state);
    commit(
        &mut state,
        &DeployStackRequest {
            prune: true,
            ..checked_stack(6, &["app"], "web:2")
        },
    );
    for (monitored_until, is_removed) in [(5_000, false), (0, true)] {
        end_update(&mut state, "shop_app", UpdateState::Completed, monitored_until);
        lead(&mut state);
        lead(&mut state);
        assert_eq!(service(&state, "shop_db").removing, is_removed);
    }
}

#[test]
fn renamed_service_is_pruned_only_after_its_successor_has_stayed_up() {
    let mut state = state([image(1, "web:1")]);
    commit(&mut state, &checked_stack(5, &["old"], "web:1"));
    lead(&mut state);
    let mut renamed = checked_stack(6, &["new"], "web:1");
    (renamed.prune, renamed.services[0].replicas) = (true, 1);
    commit(&mut state, &renamed);
    observe(&mut state, 21, "shop_new", TaskState::Running);
    let started = state.tasks().find_map(|task| task.meta.as_ref());
    let started_at = started.expect("a task").updated_at;
    for (uptime_ms, is_removed) in [(4_999, false), (5_000, true)] {
        lead_at(&mut state, started_at + uptime_ms);
        lead_at(&mut state, started_at + uptime_ms);
        assert_eq!(service(&state, "shop_old").removing, is_removed);
    }
}

#[test]
fn later_deployment_does_not_prune_for_a_task_that_no_worker_has_confirmed() {
    let mut state = state([image(1, "web:1")]);
    commit(&mut state, &checked_stack(5, &["old"], "web:1"));
    lead(&mut state);
    for (id, names) in [(6, &["new"][..]), (7, &["new", "extra"])] {
        let mut renamed = checked_stack(id, names, "web:1");
        (renamed.prune, renamed.services[0].replicas) = (true, 1);
        commit(&mut state, &renamed);
    }
    observe(&mut state, 21, "shop_new", TaskState::Running);
    // The last revision began after the task's monitor period.
    let started = state.tasks().find_map(|task| task.meta.as_ref());
    let now_ms = started.expect("a task").updated_at + 60_000;
    let mut new = service(&state, "shop_new").clone();
    new.revisions.last_mut().expect("deployed").created_at = now_ms;
    testing::commit(&mut state, vec![replace(new)]);

    let plan = deployment::plan(&state, &ControllerPlan::default(), &Default::default(), now_ms);
    assert_eq!((plan.steps.len(), plan.unconfirmed.len()), (0, 1));
    lead_at(&mut state, now_ms);
    lead_at(&mut state, now_ms);
    assert!(service(&state, "shop_old").removing);
}

#[test]
fn failed_deployment_does_not_undo_the_late_rollback_of_the_update_before_it() {
    let mut state = state([image(1, "web:1"), image(2, "web:2")]);
    for (id, image_name) in [(5, "web:1"), (6, "web:2")] {
        commit(&mut state, &checked_stack(id, &["app"], image_name));
        end_update(&mut state, "shop_app", UpdateState::Completed, 5_000);
        lead(&mut state);
    }
    let mut scaled = checked_stack(7, &["app"], "web:2");
    scaled.services[0].replicas = 1;
    commit(&mut state, &scaled);

    let app = service(&state, "shop_app");
    let working = app.spec(1).expect("the rollback target").clone();
    let mut rolled_back = revision::add_version(app.clone(), working, 9).expect("few versions");
    let status = rolled_back.update.get_or_insert_default();
    (status.is_rollback, status.has_failed_late) = (true, true);
    testing::commit(&mut state, vec![replace(rolled_back)]);
    lead(&mut state);
    assert_eq!(results(&state, "shop_app")[2], RevisionState::RolledBack);
    assert_eq!(
        current_spec(service(&state, "shop_app"))
            .expect("a spec")
            .image_id[0],
        1
    );
}

#[test]
fn released_port_or_host_name_is_free_only_when_nothing_can_roll_back_to_it() {
    let route: fn(&mut ServiceSpec) = |spec| {
        spec.ingress.push(IngressRoute {
            host: "a.localhost".into(),
            port: 80,
            ..Default::default()
        });
    };
    let port: fn(&mut ServiceSpec) = publish;
    // A change of only the routes adds no spec version.
    for (claim, image_name) in [(port, "web:1"), (route, "web:1"), (route, "web:2")] {
        let mut state = state([image(1, "web:1"), image(2, "web:2")]);
        let mut first = checked_stack(5, &["app"], "web:1");
        claim(&mut first.services[0]);
        commit(&mut state, &first);
        lead(&mut state);
        let mut other = request(7, first.services);
        other.stack = "blog".into();
        (other.services[0].stack, other.services[0].name) = ("blog".into(), "blog_app".into());
        let assert_taken = |state: &State| {
            let status = deploy(state, &other).expect_err("a rollback needs it");
            assert_error(&status, Code::InUse, "outside of its stack", "can roll back");
        };

        commit(&mut state, &checked_stack(6, &["app"], image_name));
        end_update(&mut state, "shop_app", UpdateState::Completed, 0);
        assert_taken(&state);
        lead(&mut state);
        assert_eq!(results(&state, "shop_app"), [RevisionState::Succeeded; 2]);
        assert_taken(&state);
        lead_at(&mut state, 5_009);
        deploy(&state, &other).expect("the revision is final");

        if service(&state, "shop_app").versions.len() > 1 {
            end_update(&mut state, "shop_app", UpdateState::Completed, 9_000);
            assert_taken(&state);
        }
    }
}

/// Fails the deployment through `proxy`. The leader commits one service at a time, and starts with `first`.
fn fail_proxy(state: &mut State, first: usize) {
    end_update(state, "shop_proxy", UpdateState::Paused, 0);
    let mut steps = deployment::plan(state, &ControllerPlan::default(), &Default::default(), 9).steps;
    testing::commit(state, steps.remove(first).changes);
    lead(state);
    assert_eq!(results(state, "shop_web")[1], RevisionState::RolledBack);
}

#[test]
fn failed_deployment_returns_a_port_that_it_has_moved_to_another_service() {
    for names in [&["web"][..], &["web", "proxy"][..]] {
        for (is_late, first) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
            let mut state = state([image(1, "web:1")]);
            let mut old = checked_stack(5, names, "web:1");
            publish(&mut old.services[0]);
            commit(&mut state, &old);
            lead(&mut state);
            let mut new = checked_stack(6, &["web", "proxy"], "web:1");
            publish(&mut new.services[1]);
            new.services[1].replicas = u32::from(!is_late);
            commit(&mut state, &new);
            if is_late {
                for name in ["shop_web", "shop_proxy"] {
                    end_update(&mut state, name, UpdateState::Completed, 0);
                }
                lead(&mut state);
                assert_eq!(results(&state, "shop_web"), [RevisionState::Succeeded; 2]);
            }
            fail_proxy(&mut state, first);
            let [web, proxy] =
                ["shop_web", "shop_proxy"].map(|name| current_spec(service(&state, name)).expect("a spec"));
            assert_eq!((web.ports.len(), proxy.ports.len(), proxy.replicas), (1, 0, 0));
            for file in [old, new] {
                deploy(&state, &request(7, file.services)).expect("either file can follow");
            }
        }
    }
}

#[test]
fn added_service_is_stopped_only_if_that_lets_the_others_return_within_the_limits() {
    for (limit, first, expected) in [(1, 0, [1, 0]), (1, 1, [1, 0]), (2, 0, [1, 1])] {
        let mut state = state([image(1, "web:1")]);
        commit(&mut state, &request(5, vec![spec("web", &[])]));
        observe(&mut state, 21, "shop_web", TaskState::Running);
        let mut new = request(6, vec![spec("web", &[]), spec("proxy", &[])]);
        new.services[0].replicas = 0;
        commit(&mut state, &new);
        let limited = Stack {
            meta: None,
            id: vec![30; 16],
            name: "shop".into(),
            limits: Some(StackLimits {
                replicas: Some(limit),
                ..Default::default()
            }),
        };
        testing::commit(&mut state, vec![create(limited)]);
        observe(&mut state, 22, "shop_proxy", TaskState::Starting);
        fail_proxy(&mut state, first);
        let replicas = ["shop_web", "shop_proxy"]
            .map(|name| current_spec(service(&state, name)).expect("a spec").replicas);
        assert_eq!(replicas, expected);
    }
}

#[test]
fn added_service_is_stopped_if_it_has_taken_over_a_volume_a_name_or_a_reservation() {
    let edits: [fn(&mut ServiceSpec); 3] = [
        |spec| {
            spec.volumes.push(VolumeMount {
                source: "shop_data".into(),
                path: "/data".into(),
                ..Default::default()
            });
        },
        |spec| spec.hostname = "primary".into(),
        |spec| spec.reservation.get_or_insert_default().memory_bytes = 64 << 20,
    ];
    for (edit, first) in edits.into_iter().flat_map(|edit| [(edit, 0), (edit, 1)]) {
        let mut state = state([image(1, "web:1")]);
        let mut old = request(5, vec![spec("web", &[])]);
        edit(&mut old.services[0]);
        commit(&mut state, &old);
        observe(&mut state, 21, "shop_web", TaskState::Running);
        let mut new = request(6, vec![spec("web", &[]), spec("proxy", &[])]);
        edit(&mut new.services[1]);
        commit(&mut state, &new);
        fail_proxy(&mut state, first);
        let replicas = ["shop_web", "shop_proxy"]
            .map(|name| current_spec(service(&state, name)).expect("a spec").replicas);
        assert_eq!(replicas, [1, 0], "{:?}", old.services);
    }
}

#[test]
fn network_is_deleted_only_when_nothing_can_roll_back_to_it() {
    let mut state = state([image(1, "web:1")]);
    for (id, network) in [(5, "shop_a"), (6, "shop_b")] {
        let mut file = checked_stack(id, &["web"], "web:1");
        file.services[0].networks = spec("web", &[network]).networks;
        commit(&mut state, &file);
        assert!(delete_unused_networks(&state).steps.is_empty());
        end_update(&mut state, "shop_web", UpdateState::Completed, 0);
        lead(&mut state);
        assert!(delete_unused_networks(&state).steps.is_empty());
    }
    lead_at(&mut state, 5_009);
    assert_eq!(delete_unused_networks(&state).steps.len(), 1);
}
