//! Tests of the conditions of services, their volumes and jobs.

use super::*;

#[test]
fn service_that_crash_loops_at_zero_of_one_is_critical_and_has_a_cause_and_a_command() {
    let mut cluster = Observation::healthy();
    cluster.service("web", 1, |_| {}).crash("web", 2, SECOND_MS);
    cluster
        .expect(&[("ServiceBelowReplicas", Notice)])
        .crash("web", 1, SECOND_MS);
    let expected = wire::Condition {
        code: "ServiceCrashLooping".into(),
        severity: Critical.into(),
        kind: wire::Kind::Service.into(),
        name: "web".into(),
        since: START_MS + SECOND_MS,
        summary: "service web is in a crash loop, and 0 of 1 replicas run".into(),
        cause: "web.1 on w1: exit code 1".into(),
        command: "bulkhead service logs web".into(),
        omitted: 0,
    };
    assert_eq!(cluster.conditions(), [expected]);
}

#[test]
fn condition_of_a_rejected_task_does_not_suggest_its_log() {
    let mut cluster = Observation::healthy();
    cluster.service("web", 1, |spec| {
        spec.restart
            .get_or_insert_default()
            .set_condition(RestartCondition::None);
    });
    cluster
        .task("web", 1, wire::TaskState::Rejected)
        .expect(&[("ServiceFailed", Critical)]);
    assert_eq!(cluster.conditions()[0].command, "bulkhead service ps web");
}

#[test]
fn crash_loop_ends_once_a_task_outlives_its_predecessors() {
    for (run_ms, recovery_ms) in [(SECOND_MS, 30 * SECOND_MS), (2 * MINUTE_MS, 4 * MINUTE_MS)] {
        let mut cluster = Observation::healthy();
        cluster
            .service("web", 2, |_| {})
            .task("web", 2, Running)
            .crash("web", 3, run_ms);
        cluster.task("web", 1, Running).wait(recovery_ms - 1);
        cluster
            .expect(&[("ServiceCrashLooping", Warning)])
            .wait(1)
            .expect(&[]);
    }
}

#[test]
fn neither_rare_exits_nor_those_of_a_replaced_spec_are_a_crash_loop() {
    let mut cluster = Observation::healthy();
    cluster
        .service("rare", 1, |_| {})
        .crash("rare", 4, HOUR_MS)
        .task("rare", 1, Running);
    cluster.service("fixed", 1, |_| {}).crash("fixed", 4, SECOND_MS);
    cluster.update("fixed").task("fixed", 1, Running).expect(&[]);
}

#[test]
fn server_that_has_exited_with_0_has_failed_and_a_job_has_not() {
    for (is_job, expected) in [(false, &[("ServiceFailed", Critical)][..]), (true, &[])] {
        let mut cluster = Observation::healthy();
        cluster.service("web", 1, |spec| {
            spec.health.get_or_insert_default().tcp_port = 80;
            let restart = spec.restart.get_or_insert_default();
            (restart.condition, restart.is_job) = (RestartCondition::None.into(), Some(is_job));
        });
        cluster.task("web", 1, Complete).expect(expected);
    }
}

#[test]
fn replica_that_never_passes_a_slow_health_check_is_in_a_crash_loop() {
    let mut cluster = Observation::healthy();
    cluster.service("db", 1, |spec| {
        spec.health.get_or_insert_default().start_period_ms = 30 * MINUTE_MS.unsigned_abs();
    });
    cluster
        .crash("db", 3, 32 * MINUTE_MS)
        .expect(&[("ServiceCrashLooping", Critical)]);
}

/// Returns a cluster in which `w1` lowers a ulimit of the service `web`.
pub(super) fn with_lowered_ulimit() -> Observation {
    let mut cluster = Observation::healthy();
    cluster.service("web", 1, |spec| {
        spec.ulimits.push(wire::Ulimit {
            name: "nofile".into(),
            soft: 1,
            hard: 100,
        })
    });
    cluster
        .task("web", 1, Running)
        .describe("w1", |host: &mut NodeDescription| {
            host.features = vec![wire::Feature::max_ulimit("nofile", 99)]
        });
    cluster
}

#[test]
fn service_of_release_0_1_is_a_warning_while_a_node_lowers_its_ulimit() {
    let mut cluster = Observation::healthy();
    cluster.service("web", 1, |spec| {
        spec.ulimits.push(wire::Ulimit {
            name: "nofile".into(),
            soft: 1,
            hard: 100,
        });
    });
    let allow = |max| {
        move |host: &mut NodeDescription| host.features = vec![wire::Feature::max_ulimit("nofile", max)]
    };
    cluster
        .task("web", 1, Running)
        .describe("w2", allow(99))
        .expect(&[]);
    cluster
        .describe("w1", allow(99))
        .expect(&[("ServiceSettingNotApplied", Warning)]);
    cluster.describe("w1", allow(100)).expect(&[]);
}

#[test]
fn global_service_that_runs_on_no_node_is_critical() {
    let mut cluster = Observation::healthy();
    cluster
        .service("agent", 0, |spec| spec.global = true)
        .expect(&[("ServiceUnschedulable", Notice)])
        .wait(MINUTE_MS)
        .expect(&[("ServiceUnschedulable", Critical)]);
    cluster.task("agent", 1, Running).expect(&[]);
    cluster
        .set_status("w1", NodeStatus::Down)
        .expect(&[("ServiceUnschedulable", Critical), ("NodeDown", Warning)]);
}

#[test]
fn starting_replica_is_a_problem_only_after_its_grace_period() {
    let mut cluster = Observation::healthy();
    cluster
        .service("web", 2, |_| {})
        .expect(&[("ServiceBelowReplicas", Notice)]);
    cluster
        .task("web", 1, Preparing)
        .task("web", 2, Preparing)
        .wait(9 * MINUTE_MS);
    cluster
        .expect(&[("ServiceBelowReplicas", Notice)])
        .wait(MINUTE_MS);
    cluster
        .expect(&[("ServiceBelowReplicas", Critical)])
        .task("web", 1, Running);
    cluster.expect(&[("ServiceBelowReplicas", Warning)]);
}

#[test]
fn service_without_addresses_for_its_replicas_names_that_cause() {
    let [mut replicated, mut global, mut job] = [(); 3].map(|()| Observation::healthy());
    replicated.service("web", 2, |_| {});
    global.service("web", 2, |spec| spec.global = true);
    job.service("web", 2, scheduled("0 0 * * *", Overlap::Unspecified));
    for (mut cluster, severity, remaining) in
        [(replicated, Notice, 1), (global, Notice, 0), (job, Warning, 0)]
    {
        cluster
            .wait(MINUTE_MS)
            .expect(&[("ServiceBelowReplicas", severity)]);
        assert!(cluster.conditions()[0].cause.contains("virtual addresses"));
        cluster.add(wire::AddressLease {
            id: id("web"),
            service: "web".into(),
            offsets: vec![4, 5, 6],
            ..Default::default()
        });
        let causes = Vec::from_iter(cluster.conditions().into_iter().map(|found| found.cause));
        assert_eq!(causes, vec![String::new(); remaining]);
    }
}

#[test]
fn long_rollout_is_no_problem_while_each_replica_starts_in_time() {
    let mut cluster = Observation::healthy();
    cluster
        .service("web", 2, |_| {})
        .task("web", 2, Running)
        .update("web");
    cluster
        .run("web", HOUR_MS, Shutdown)
        .task("web", 1, Preparing)
        .wait(MINUTE_MS);
    cluster.expect(&[("ServiceBelowReplicas", Notice)]);
}

#[test]
fn replica_on_a_down_node_does_not_count_as_running() {
    let mut cluster = Observation::healthy();
    cluster
        .service("web", 1, |_| {})
        .task("web", 1, Running)
        .wait(HOUR_MS);
    cluster.set_status("w1", NodeStatus::Down).wait(MINUTE_MS);
    cluster.expect(&[("ServiceBelowReplicas", Critical), ("NodeDown", Warning)]);
}

#[test]
fn failed_job_has_a_paused_update_only_if_a_rollback_would_change_it() {
    let mut cluster = Observation::healthy();
    cluster.service("migrate", 1, |spec| restarts(spec, RestartCondition::None));
    cluster.update("migrate").run("migrate", SECOND_MS, Failed);
    cluster.edit(&id("migrate"), |service: &mut Service| service.update = paused());
    cluster.expect(&[("ServiceFailed", Critical)]);
    cluster.edit(&id("migrate"), |service: &mut Service| {
        delay_restarts(service.versions[0].spec.get_or_insert_default());
    });
    cluster.expect(&[("ServiceFailed", Critical), ("ServiceUpdatePaused", Warning)]);
}

#[test]
fn failed_migration_is_not_advised_to_run_its_previous_spec_again() {
    let mut cluster = Observation::healthy();
    cluster.service("migrate", 1, |spec| restarts(spec, RestartCondition::None));
    cluster.update("migrate").run("migrate", SECOND_MS, Failed);
    cluster.edit(&id("migrate"), |service: &mut Service| {
        service.update = paused();
        delay_restarts(service.versions[0].spec.get_or_insert_default());
        service.revisions.push(wire::StackRevision {
            number: 1,
            state: wire::RevisionState::Failed.into(),
            is_job: true,
            ..Default::default()
        });
    });
    let conditions = cluster.conditions();
    let found = conditions
        .iter()
        .find(|found| found.code == "ServiceUpdatePaused");
    assert_eq!(
        found.map(|found| &*found.command),
        Some("bulkhead service ps migrate")
    );
}

#[test]
fn paused_rollback_is_not_advised_to_return_to_the_version_that_it_has_left() {
    for (is_rollback, is_requested_rollback, expected) in [
        (false, false, "bulkhead service rollback web"),
        (true, false, "bulkhead service ps web"),
        (false, true, "bulkhead service ps web"),
    ] {
        let mut cluster = Observation::healthy();
        cluster.service("web", 1, |_| {});
        cluster.update("web").run("web", SECOND_MS, Failed);
        cluster.edit(&id("web"), |service: &mut Service| {
            delay_restarts(service.versions[0].spec.get_or_insert_default());
            service.update = paused().map(|status| wire::UpdateStatus {
                is_rollback,
                is_requested_rollback,
                ..status
            });
        });
        let conditions = cluster.conditions();
        let found = conditions
            .iter()
            .find(|found| found.code == "ServiceUpdatePaused");
        assert_eq!(found.map(|found| &*found.command), Some(expected));
    }
}

#[test]
fn service_that_is_not_restarted_is_a_problem_only_if_it_has_failed() {
    for (state, expected) in [(Complete, &[][..]), (Failed, &[("ServiceFailed", Critical)])] {
        let mut cluster = Observation::healthy();
        cluster.service("migrate", 1, |spec| restarts(spec, RestartCondition::None));
        cluster
            .run("migrate", SECOND_MS, state)
            .wait(HOUR_MS)
            .expect(expected);
    }
}

pub(super) fn with_late_rollback() -> Observation {
    let mut cluster = Observation::healthy();
    cluster.service("web", 1, |_| {}).task("web", 1, Running);
    cluster.edit(&id("web"), |service: &mut Service| {
        service.update = Some(UpdateStatus {
            state: UpdateState::RolledBack.into(),
            since: START_MS,
            is_rollback: true,
            has_failed_late: true,
            ..Default::default()
        });
    });
    cluster
}

#[test]
fn rollback_after_a_completed_update_is_reported_for_an_hour() {
    with_late_rollback()
        .expect(&[("ServiceRolledBack", Warning)])
        .wait(HOUR_MS)
        .expect(&[]);
}

fn report_message(cluster: &mut Observation, slot: u32, message: &str) {
    let report = wire::TaskObserved {
        task_id: id(&format!("web.{slot}.1")),
        node_id: id(&format!("w{slot}")),
        status: Some(TaskStatus {
            state: Running.into(),
            message: message.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let change = wire::change::Change::TaskObserved(report).into();
    commit_at(&mut cluster.state, cluster.now_ms, vec![change]);
}

/// Returns a cluster in which both replicas of a routed service have reported a problem for `duration_ms`.
pub(super) fn with_failing_route(duration_ms: i64) -> Observation {
    let mut cluster = Observation::healthy();
    cluster
        .service("web", 2, |spec| {
            spec.ingress = vec![wire::IngressRoute::default()]
        })
        .task("web", 1, Running)
        .task("web", 2, Running);
    report_message(&mut cluster, 1, "closed");
    report_message(&mut cluster, 2, "closed");
    cluster.wait(duration_ms);
    cluster
}

#[test]
fn route_is_reported_if_all_replicas_keep_reporting_a_problem() {
    let is_raised = |cluster: &Observation| {
        cluster
            .conditions()
            .iter()
            .any(|found| found.code == "ServiceRouteFailing")
    };
    assert!(!is_raised(&with_failing_route(0)));
    let mut cluster = with_failing_route(2 * MINUTE_MS);
    assert!(is_raised(&cluster));
    report_message(&mut cluster, 2, "");
    assert!(!is_raised(&cluster));
}

#[test]
fn published_port_is_reported_while_it_cannot_be_opened() {
    let mut cluster = Observation::healthy();
    cluster.service("web", 1, publishes(8080)).task("web", 1, Running);
    report_message(&mut cluster, 1, "host port 8080 cannot be opened");
    cluster
        .expect(&[])
        .wait(2 * MINUTE_MS)
        .expect(&[("ServiceRouteFailing", Warning)]);
    report_message(&mut cluster, 1, "");
    cluster.expect(&[]);
}

#[test]
fn replicas_on_one_node_are_a_problem_only_if_another_worker_could_run_them() {
    let mut cluster = Observation::healthy();
    cluster
        .service("web", 2, |_| {})
        .task("web", 1, Running)
        .task_on("web", 2, Running, "w1");
    cluster.expect(&[("ServiceOnOneNode", Warning)]);
    cluster.edit(&id("w2"), |node: &mut Node| {
        node.set_availability(Availability::Drain)
    });
    cluster.expect(&[("ServiceOnOneNode", Advice)]);
}

#[test]
fn failed_run_of_a_scheduled_job_is_reported_until_a_later_one_completes() {
    let mut cluster = Observation::healthy();
    cluster
        .service("dump", 1, scheduled("* * * * *", Overlap::Unspecified))
        .expect(&[]);
    cluster
        .run("dump", SECOND_MS, Failed)
        .expect(&[("JobFailed", Warning)]);
    cluster
        .wait(MINUTE_MS)
        .task("dump", 1, Running)
        .expect(&[("JobFailed", Warning)]);
    cluster.run("dump", SECOND_MS, Complete).expect(&[]);
}

#[test]
fn daily_job_is_a_problem_an_hour_after_its_next_run_was_due() {
    for (state, code) in [(Running, "JobOverrunning"), (Complete, "JobMissedRun")] {
        let mut cluster = Observation::healthy();
        cluster.service("dump", 1, scheduled("0 0 * * *", Overlap::Unspecified));
        cluster.task("dump", 1, state).wait(DAY_MS + HOUR_MS).expect(&[]);
        cluster.wait(MINUTE_MS).expect(&[(code, Warning)]);
    }
}

#[test]
fn job_whose_runs_are_always_replaced_is_overrunning() {
    let mut cluster = Observation::healthy();
    cluster.service("dump", 1, scheduled("* * * * *", Overlap::Replace));
    cluster.run("dump", MINUTE_MS, Shutdown).expect(&[]);
    cluster.run("dump", MINUTE_MS, Shutdown).task("dump", 1, Running);
    cluster.expect(&[("JobOverrunning", Warning)]);
}

#[test]
fn job_that_outlasts_the_wait_of_a_dependent_service_is_overrunning() {
    let mut cluster = Observation::healthy();
    cluster.service("migrate", 1, |spec| restarts(spec, RestartCondition::None));
    cluster.task("migrate", 1, Running).wait(HOUR_MS).expect(&[]);
    let dependency = Dependency {
        service: "migrate".into(),
        state: DependencyState::Completed.into(),
    };
    cluster.service("web", 0, |spec| spec.depends_on.push(dependency));
    cluster.expect(&[("JobOverrunning", Warning)]);
}

#[test]
fn crash_loop_of_a_new_spec_keeps_its_age_after_its_first_exit_has_left_the_history() {
    let mut cluster = Observation::healthy();
    cluster.service("web", 1, delay_restarts);
    for _ in 0..3 {
        cluster
            .retry("web", 20, SECOND_MS)
            .expect_since("ServiceCrashLooping", START_MS);
    }
}

#[test]
fn crash_loop_after_a_long_run_is_never_dated_to_its_spec() {
    let mut cluster = Observation::healthy();
    cluster.service("web", 1, delay_restarts).retry("web", 1, HOUR_MS);
    let first_exit_ms = cluster.now_ms + SECOND_MS;
    cluster
        .retry("web", 3, SECOND_MS)
        .expect_since("ServiceCrashLooping", first_exit_ms);
    cluster
        .retry("web", 20, SECOND_MS)
        .expect_since("ServiceCrashLooping", 0);
}

#[test]
fn failed_job_is_dated_to_its_first_failed_run_since_a_success() {
    let mut cluster = Observation::healthy();
    cluster.service("dump", 1, scheduled("* * * * *", Overlap::Unspecified));
    for _ in 0..2 {
        let began_ms = cluster.now_ms;
        for _ in 0..3 {
            cluster
                .run("dump", MINUTE_MS, Failed)
                .expect_since("JobFailed", began_ms);
        }
        cluster.run("dump", MINUTE_MS, Complete).expect(&[]);
    }
    cluster.service("sync", 1, scheduled("* * * * *", Overlap::Unspecified));
    cluster
        .retry("sync", 20, SECOND_MS)
        .run("dump", SECOND_MS, Complete)
        .expect_since("JobFailed", 0);
}

#[test]
fn service_that_keeps_a_port_which_it_could_not_get_is_reported() {
    let mut cluster = Observation::healthy();
    cluster.service("shop_web", 0, publishes(5432)).expect(&[]);
    cluster.add(User {
        id: id("ci"),
        name: "ci".into(),
        bindings: vec![RoleBinding::new(UserRole::Deployer, "shop")],
        ..Default::default()
    });
    cluster.expect(&[("ServicePortNotAllowed", Advice)]);
    assert_eq!(
        cluster.conditions()[0].command,
        "bulkhead stack limit shop --ports 5432"
    );

    let limits = |ports: wire::PortRanges| wire::StackLimits {
        ports: Some(ports),
        ..Default::default()
    };
    cluster.add(wire::Stack {
        id: id("shop"),
        name: "shop".into(),
        limits: Some(limits(wire::PortRanges::default())),
        ..Default::default()
    });
    cluster.expect(&[("ServicePortNotAllowed", Warning)]);
    cluster.edit(&id("shop"), |stack: &mut wire::Stack| {
        stack.limits = Some(limits(wire::PortRanges::all()));
    });
    cluster.expect(&[]).add(wire::Grant {
        id: id("grant"),
        stack: "bank".into(),
        host_port: 5432,
        ..Default::default()
    });
    cluster.expect(&[("ServicePortNotAllowed", Warning)]);
    assert!(cluster.conditions()[0].cause.contains("host-port grant"));
    assert!(cluster.seen_by(&user(UserRole::Deployer, "bank")).is_empty());
}

#[test]
fn move_that_the_leader_has_given_up_is_a_warning_until_it_is_canceled() {
    Observation::healthy().failed_move(START_MS).expect(&[]);
    let mut cluster = Observation::healthy();
    cluster.failed_move(VolumeMove::NEVER).wait(HOUR_MS);
    let expected = wire::Condition {
        code: "VolumeMoveFailed".into(),
        severity: Warning.into(),
        kind: wire::Kind::Volume.into(),
        name: "bank_data".into(),
        since: START_MS,
        summary: "the move of volume bank_data has failed".into(),
        cause: "the disk is full".into(),
        command: "bulkhead volume move bank_data w2".into(),
        omitted: 0,
    };
    assert_eq!(cluster.seen_by(&user(UserRole::Deployer, "bank")), [expected]);
    assert!(cluster.seen_by(&user(UserRole::Deployer, "shop")).is_empty());
    cluster
        .edit(&id("bank_data"), |volume: &mut Volume| volume.r#move = None)
        .expect(&[]);
}
