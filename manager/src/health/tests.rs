mod autolock_tests;
mod backup_tests;
mod certificate_tests;
mod clock_tests;
mod clone_tests;
mod path_tests;
mod provider_tests;
mod root_tests;
mod service_tests;
mod version_tests;
mod volume_tests;

use std::collections::BTreeSet;

use bulkhead_platform::metrics::Scrape;
use bulkhead_proto::feature::FEATURE_VERSION;
use bulkhead_proto::wire::Severity::{Advice, Critical, Notice, Warning};
use bulkhead_proto::wire::TaskState::{Complete, Failed, Pending, Preparing, Running, Shutdown};
use bulkhead_proto::wire::{
    Autolock, Availability, CloneAlarm, Cluster, Dependency, DependencyState, DesiredState, Group, Instance,
    InstancePhase, JoinToken, MachineStatus, Node, NodeDescription, NodeKey, NodeStatus, OsCheck, OsReport,
    Overlap, PendingJoin, PendingTrustChange, RecoveryKey, RestartCondition, RestartPolicy, Role,
    RoleBinding, Rotation, Schedule, Service, ServiceSpec, ServiceVersion, Task, TaskState, TaskStatus,
    TrustFile, UpdateState, UpdateStatus, User, UserRole, Volume, VolumeMove,
};
use bulkhead_proto::{Digest, limits};
use bulkhead_raft::state::{create, delete, replace};
use prost::Message as _;

use super::*;
use crate::ca::rotation::NewRootCa;
use crate::testing::{cluster_of, commit_at, ring};

const SECOND_MS: i64 = 1_000;
const RESTART_DELAY_MS: i64 = 30 * SECOND_MS;
/// The start of a day, so that schedules are due at round times after it.
const START_MS: i64 = 20_000 * DAY_MS;

fn id(name: &str) -> Vec<u8> {
    Digest::of(name.as_bytes()).as_bytes()[..16].to_vec()
}

fn user(role: UserRole, stack: &str) -> UserAccess {
    UserAccess::new("ana", &[RoleBinding::new(role, stack)])
}

fn paused() -> Option<UpdateStatus> {
    Some(UpdateStatus {
        state: UpdateState::Paused.into(),
        ..Default::default()
    })
}

fn restarts(spec: &mut ServiceSpec, condition: RestartCondition) {
    spec.restart.get_or_insert_default().set_condition(condition);
}

fn delay_restarts(spec: &mut ServiceSpec) {
    spec.restart.get_or_insert_default().delay_ms = RESTART_DELAY_MS.unsigned_abs();
}

fn publishes(host: u32) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| {
        spec.ports.push(wire::PublishedPort {
            host,
            ..Default::default()
        });
    }
}

fn scheduled(cron: &str, overlap: Overlap) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| {
        restarts(spec, RestartCondition::None);
        spec.schedule = Some(Schedule {
            cron: cron.to_owned(),
            overlap: overlap.into(),
            since: START_MS,
            ..Default::default()
        });
    }
}

/// A cluster whose history a test writes. Each change is committed at the observation's time.
impl Observation {
    /// Returns a cluster without any condition, with three managers and the workers `w1` and `w2`.
    fn healthy() -> Self {
        Self::at_feature_version(FEATURE_VERSION)
    }

    fn at_feature_version(feature_version: u32) -> Self {
        let member = |name: &str| MemberStatus {
            name: name.to_owned(),
            voter: true,
            reachable: true,
            ..Default::default()
        };
        let mut cluster = Self {
            state: State::default(),
            has_quorum: true,
            failure_tolerance: 1,
            members: ["m1", "m2", "m3"].map(member).into(),
            signers: Vec::new(),
            audit_forwarding: Vec::new(),
            now_ms: START_MS,
        };
        cluster.add(Cluster {
            recovery_key: Some(RecoveryKey::default()),
            backup_authentication_key: Some(wire::Sealed {
                epoch: 1,
                ..Default::default()
            }),
            last_backup_at: START_MS,
            autolock: Some(Autolock {
                on: true,
                generation: 1,
                confirmed: 1,
                ..Default::default()
            }),
            feature_version,
            ..cluster_of(&ring(1), [1; 16], START_MS)
        });
        for name in ["w1", "w2"] {
            cluster.add(Node {
                id: id(name),
                name: name.to_owned(),
                role: Role::Worker.into(),
                status: NodeStatus::Ready.into(),
                description: Some(NodeDescription::of_this_release()),
                ..Default::default()
            });
        }
        cluster
    }

    fn add(&mut self, object: impl StateObject) -> &mut Self {
        commit_at(&mut self.state, self.now_ms, vec![create(object)]);
        self
    }

    fn edit<T: StateObject + Clone>(&mut self, id: &[u8], edit: impl FnOnce(&mut T)) -> &mut Self {
        let mut object = self.state.by_id::<T>(id).expect("it exists").clone();
        edit(&mut object);
        commit_at(&mut self.state, self.now_ms, vec![replace(object)]);
        self
    }

    fn edit_cluster(&mut self, edit: impl FnOnce(&mut Cluster)) -> &mut Self {
        self.edit(&[1; 16], edit)
    }

    fn describe(&mut self, node: &str, edit: impl FnOnce(&mut NodeDescription)) -> &mut Self {
        self.edit(&id(node), |node: &mut Node| {
            edit(node.description.get_or_insert_default())
        })
    }

    fn set_status(&mut self, node: &str, status: NodeStatus) -> &mut Self {
        let now_ms = self.now_ms;
        self.edit(&id(node), |node: &mut Node| {
            (node.status, node.status_since) = (status.into(), now_ms)
        })
    }

    fn wait(&mut self, duration_ms: i64) -> &mut Self {
        self.now_ms += duration_ms;
        self
    }

    /// Adds a service, in the stack that its name starts with.
    fn service(&mut self, name: &str, replicas: u32, edit: impl FnOnce(&mut ServiceSpec)) -> &mut Self {
        let mut spec = ServiceSpec {
            name: name.to_owned(),
            stack: name.split_once('_').unwrap_or_default().0.to_owned(),
            replicas,
            restart: Some(RestartPolicy::default()),
            ..Default::default()
        };
        edit(&mut spec);
        self.add(Service {
            id: id(name),
            versions: vec![ServiceVersion {
                number: 1,
                spec: Some(spec),
                created_at: self.now_ms,
            }],
            ..Default::default()
        })
    }

    /// Starts an update of a service.
    fn update(&mut self, name: &str) -> &mut Self {
        self.edit(&id(name), |service: &mut Service| {
            let mut next = service.versions[0].clone();
            next.number = 2;
            next.spec.get_or_insert_default().force_update = 1;
            service.versions.push(next);
            service
                .update
                .get_or_insert_default()
                .set_state(UpdateState::Updating);
        })
    }

    fn attempts(&self, service: &str, slot: u32) -> u32 {
        let tasks = self
            .state
            .tasks()
            .filter(|task| task.service_id == id(service) && task.slot == slot);
        tasks.map(|task| task.attempt).max().unwrap_or(0)
    }

    /// Adds the next task of a replica, with the newest spec. Unless it is pending, it is on the worker `w{slot}`.
    fn task(&mut self, service: &str, slot: u32, state: TaskState) -> &mut Self {
        self.task_on(service, slot, state, &format!("w{slot}"))
    }

    fn task_on(&mut self, service: &str, slot: u32, state: TaskState, node: &str) -> &mut Self {
        let attempt = self.attempts(service, slot) + 1;
        let versions = &self.state.named::<Service>(service).expect("it exists").versions;
        self.add(Task {
            id: id(&format!("{service}.{slot}.{attempt}")),
            service_id: id(service),
            slot,
            attempt,
            spec_version: versions.len() as u64,
            node_id: if state == Pending { Vec::new() } else { id(node) },
            desired: DesiredState::Running.into(),
            desired_since: self.now_ms,
            status: Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
            pending_reasons: Vec::from_iter((state == Pending).then(|| "not enough memory".to_owned())),
            ..Default::default()
        })
    }

    /// Lets the first replica of a service run for `duration_ms`, and end in `state`.
    fn run(&mut self, service: &str, duration_ms: i64, state: TaskState) -> &mut Self {
        self.task(service, 1, Running).wait(duration_ms);
        let newest = id(&format!("{service}.1.{}", self.attempts(service, 1)));
        let report = wire::TaskObserved {
            task_id: newest.clone(),
            node_id: id("w1"),
            status: Some(TaskStatus {
                state: state.into(),
                exit_code: Some((state == Failed).into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        let change = wire::change::Change::TaskObserved(report).into();
        commit_at(&mut self.state, self.now_ms, vec![change]);
        self.edit(&newest, |task: &mut Task| {
            task.set_desired(DesiredState::Shutdown)
        })
    }

    fn crash(&mut self, service: &str, times: usize, duration_ms: i64) -> &mut Self {
        (0..times).fold(self, |cluster, _| cluster.run(service, duration_ms, Failed))
    }

    /// Lets the first replica of a service crash `times` times, with the restart delay, the restart count and the history
    /// limit that the orchestrator applies.
    fn retry(&mut self, service: &str, times: usize, duration_ms: i64) -> &mut Self {
        let task_id = |attempt: u32| id(&format!("{service}.1.{attempt}"));
        let history = u32::try_from(limits::TASK_HISTORY).expect("it is small");
        for _ in 0..times {
            let attempt = self.run(service, duration_ms, Failed).attempts(service, 1);
            self.edit(&task_id(attempt), |task: &mut Task| task.restarts = attempt - 1);
            if let Some(old) = self
                .state
                .by_id::<Task>(&task_id(attempt.saturating_sub(history)))
            {
                let changes = vec![delete(old)];
                commit_at(&mut self.state, self.now_ms, changes);
            }
            self.wait(RESTART_DELAY_MS);
        }
        self
    }

    #[track_caller]
    fn expect_since(&mut self, code: &str, since_ms: i64) -> &mut Self {
        let conditions = self.conditions();
        let found = conditions.iter().find(|found| found.code == code);
        assert_eq!(found.map(|found| found.since), Some(since_ms), "{conditions:#?}");
        self
    }

    /// Adds the volume `bank_data` on `w1`, whose move to `w2` has failed and is tried again at `retry_at`.
    fn failed_move(&mut self, retry_at: i64) -> &mut Self {
        self.add(Volume {
            id: id("bank_data"),
            name: "bank_data".into(),
            stack: "bank".into(),
            node_id: id("w1"),
            r#move: Some(VolumeMove {
                node_id: id("w2"),
                error: "the disk is full".into(),
                retry_at,
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    fn seen_by(&self, access: &UserAccess) -> Vec<wire::Condition> {
        evaluate(self, access).conditions
    }

    fn conditions(&self) -> Vec<wire::Condition> {
        self.seen_by(&UserAccess::admin("root"))
    }

    #[track_caller]
    fn expect(&mut self, expected: &[(&str, Severity)]) -> &mut Self {
        let conditions = self.conditions();
        let found = conditions.iter().map(|found| (&*found.code, found.severity()));
        assert_eq!(Vec::from_iter(found), expected, "{conditions:#?}");
        self
    }
}

#[test]
fn drained_worker_may_be_down() {
    let mut cluster = Observation::healthy();
    cluster.edit(&id("w1"), |node: &mut Node| {
        node.set_availability(Availability::Drain)
    });
    cluster
        .set_status("w1", NodeStatus::Down)
        .expect(&[("NodeDown", Notice)]);
}

#[test]
fn unreachable_manager_has_no_age_until_its_loss_is_recorded() {
    let mut cluster = Observation::healthy();
    (cluster.members[0].node_id, cluster.members[0].reachable) = (id("w1"), false);
    cluster.wait(MINUTE_MS).expect_since("ManagerUnreachable", 0);
    cluster.set_status("w1", NodeStatus::Down);
    cluster.expect_since("ManagerUnreachable", START_MS + MINUTE_MS);
}

#[test]
fn lost_quorum_has_a_cause() {
    let mut cluster = Observation::healthy();
    cluster.has_quorum = false;
    let conditions = cluster.conditions();
    let lost = conditions.iter().find(|found| found.code == "QuorumLost");
    assert!(lost.is_some_and(|lost| lost.cause.starts_with("a majority of the managers is stopped")));
}

#[test]
fn lost_quorum_has_a_next_step_and_no_renewal_is_suggested_meanwhile() {
    let [_, mut cluster] = troubled_clusters();
    for (has_quorum, code, command) in [
        (true, "TrustMetadataExpiring", "bulkhead trust renew"),
        (false, "TrustMetadataExpiring", ""),
        (false, "QuorumLost", "bulkhead help cluster recover"),
    ] {
        cluster.has_quorum = has_quorum;
        let conditions = cluster.conditions();
        let found = conditions.iter().find(|found| found.code == code);
        assert_eq!(found.expect("the condition is reported").command, command);
    }
}

#[test]
fn group_whose_provider_keeps_refusing_to_create_a_machine_is_failing() {
    const ERROR: &str = "OS image demo is not signed";
    let mut cluster = Observation::healthy();
    cluster.add(Group {
        id: id("workers"),
        name: "workers".into(),
        waiting_for: "its provider".into(),
        ..Default::default()
    });
    cluster.add(Instance {
        id: id("workers-a"),
        name: "workers-a".into(),
        group_id: id("workers"),
        phase: InstancePhase::Pending.into(),
        phase_since: START_MS,
        machine: Some(MachineStatus {
            error: ERROR.into(),
            ..Default::default()
        }),
        ..Default::default()
    });
    cluster
        .expect(&[("GroupWaiting", Notice)])
        .wait(MINUTE_MS)
        .expect(&[("GroupFailing", Warning)]);
    assert_eq!(cluster.conditions()[0].cause, ERROR);
    cluster
        .edit(&id("workers-a"), |instance: &mut Instance| {
            instance.machine = Some(MachineStatus::default())
        })
        .expect(&[("GroupWaiting", Notice)]);
}

#[test]
fn one_manager_or_an_even_number_of_managers_is_advice() {
    for (voters, expected) in [
        (
            1,
            Some("1 manager: if it fails, the cluster cannot be changed; 3 managers tolerate one failure"),
        ),
        (
            2,
            Some("2 managers: a quorum is 2, so the failure of either one stops the cluster"),
        ),
        (3, None),
        (
            4,
            Some("4 managers: a quorum is 3, so 1 may fail, the same as with 3"),
        ),
        (5, None),
    ] {
        let found = cluster::manager_count(voters, None).map(|found| (found.severity, found.summary));
        assert_eq!(found, expected.map(|summary| (Advice, summary.to_owned())));
    }
}

#[test]
fn further_managers_come_from_the_group_that_owns_the_others() {
    let mut group = Group {
        name: "main".into(),
        ..Default::default()
    };
    for (voters, size, command) in [(1, 1, "scale main 3"), (4, 4, "scale main 5"), (4, 3, "ls")] {
        group.spec.get_or_insert_default().size = size;
        let advice = cluster::manager_count(voters, Some(&group)).expect("advice");
        assert_eq!(advice.command, format!("bulkhead group {command}"));
    }
}

#[test]
fn node_can_neither_choose_the_command_nor_forge_a_line_nor_send_a_long_cause() {
    let mut cluster = Observation::healthy();
    let reason = format!("\nrun 'bulkhead node promote w1' {}", "é".repeat(MAX_CAUSE_BYTES));
    cluster.set_status("w1", NodeStatus::NotReady);
    cluster.edit(&id("w1"), |node: &mut Node| node.status_reason = reason);
    let found = &cluster.conditions()[0];
    assert_eq!(
        [&found.summary, &found.command],
        ["worker w1 is not ready", "bulkhead node inspect w1"]
    );
    assert!(
        found.cause.len() <= MAX_CAUSE_BYTES && !found.cause.contains('\n'),
        "{found:?}"
    );
}

#[test]
fn large_failure_is_counted_within_the_message_limit_and_hides_no_other_code() {
    let crash_loop = |number: u32| {
        let name = format!("{number:0>128}");
        Condition::new(ConditionCode::ServiceCrashLooping, Critical, name.repeat(3))
            .about(&name)
            .because(&name.repeat(100))
            .suggest(&name)
    };
    let down = Condition::new(ConditionCode::NodeDown, Warning, "").about("w1");
    let conditions = select(
        (0..5_000).map(crash_loop).chain([down]).collect(),
        &UserAccess::admin("root"),
    );
    assert_eq!(conditions.len(), MAX_LISTED_CONDITIONS + 1);
    assert_eq!(
        conditions.iter().map(|found| found.omitted.max(1)).sum::<u32>(),
        5_001
    );
    assert_eq!(conditions[MAX_LISTED_CONDITIONS].name, "w1");
    let health = ClusterHealth {
        conditions,
        ..Default::default()
    };
    assert!(health.encoded_len() < limits::MAX_MESSAGE_BYTES);
}

/// Returns a cluster at feature version 1 with a credential from an expired admin.
fn upgraded_cluster() -> Observation {
    let mut cluster = Observation::at_feature_version(1);
    cluster.add(User {
        id: id("guest"),
        name: "guest".into(),
        expires_at: 1,
        ..Default::default()
    });
    cluster.add(User {
        id: id("heir"),
        name: "heir".into(),
        credentials: vec![wire::UserCredential {
            key_id: vec![1; 32],
            issued_by: vec![id("guest")],
            ..Default::default()
        }],
        ..Default::default()
    });
    cluster
}

/// Returns clusters that, with [`upgraded_cluster`], have every condition between them.
fn troubled_clusters() -> [Observation; 2] {
    let mut first = Observation::at_feature_version(1);
    first.has_quorum = false;
    first
        .edit_cluster(|cluster| {
            let root = NewRootCa::generate(cluster, START_MS).expect("random");
            (cluster.root_certificate, cluster.recovery_key) = (root.root().to_vec(), None);
            cluster.external_signer = Some(Default::default());
            cluster.intermediate_subject = "CN=Cluster".into();
        })
        .wait(100 * 365 * DAY_MS);

    let mut cluster = Observation::healthy();
    cluster.members.pop();
    (cluster.members[1].reachable, cluster.failure_tolerance) = (false, 0);
    cluster.audit_forwarding.push(("m1".into(), failing_forwarding()));
    cluster.signers.push(SignerStatus {
        failing_since: 1,
        ..Default::default()
    });
    cluster.edit_cluster(|cluster| {
        cluster.rotation = Some(Rotation::default());
        (cluster.reenroll_until, cluster.reseal, cluster.last_backup_at) = (i64::MAX, 1, 1);
        cluster.key_ring.push(cluster.key_ring[0].clone());
        cluster.trust_keys = vec![Default::default(); 2];
        cluster.backup_authentication_key = None;
        cluster.recovery_key.get_or_insert_default().since = 2;
        cluster.autolock = Some(Autolock {
            on: true,
            generation: 1,
            ..Default::default()
        });
    });
    add_troubled_nodes(&mut cluster);
    cluster.describe("w2", |about| about.feature_version = 1);
    add_troubled_services(&mut cluster);
    cluster.failed_move(VolumeMove::NEVER);
    for name in ["webhook", "heartbeat"] {
        cluster.add(wire::Webhook {
            id: id(name),
            name: name.into(),
            failing_since: START_MS,
            ..Default::default()
        });
    }
    for name in ["1.root", "2.root"] {
        cluster.add(TrustFile {
            id: id(name),
            name: name.into(),
            ..Default::default()
        });
    }
    cluster.add(PendingTrustChange {
        id: id("change"),
        ..Default::default()
    });
    cluster.add(User {
        id: id("bob"),
        name: "bob".into(),
        expires_at: START_MS + DAY_MS,
        ..Default::default()
    });
    cluster.wait(HOUR_MS);
    [first, cluster]
}

fn failing_forwarding() -> AuditForwardingStatus {
    AuditForwardingStatus {
        failing_since: START_MS,
        reason: "connection refused".into(),
    }
}

#[test]
fn manager_that_keeps_failing_to_forward_the_audit_log_is_named_with_the_reason() {
    let mut cluster = Observation::healthy().with_audit_forwarding(vec![
        ("m1".into(), AuditForwardingStatus::default()),
        ("m2".into(), failing_forwarding()),
    ]);
    assert!(cluster.conditions().is_empty());
    cluster.wait(MINUTE_MS);
    let conditions = cluster.conditions();
    let found = conditions
        .iter()
        .map(|found| [&*found.code, &*found.name, &*found.cause]);
    assert_eq!(
        Vec::from_iter(found),
        [["AuditForwardingFailing", "m2", "connection refused"]]
    );
}

fn add_troubled_nodes(cluster: &mut Observation) {
    let node = |name: &str, role: Role, status: NodeStatus| Node {
        id: id(name),
        name: name.to_owned(),
        role: role.into(),
        status: status.into(),
        ..Default::default()
    };
    cluster.add(node("w3", Role::Worker, NodeStatus::Down));
    cluster.add(node("w4", Role::Worker, NodeStatus::NotReady));
    cluster.add(JoinToken {
        id: id("token of w2"),
        companion_id: id("w2"),
        ..Default::default()
    });
    cluster.add(Node {
        name: "w2".into(),
        join_token_id: id("token of w2"),
        companion_id: id("w2"),
        ..node("manager of w2", Role::Manager, NodeStatus::Ready)
    });
    cluster.edit(&id("w4"), |node: &mut Node| {
        node.disk_low_since = START_MS;
        node.health_port_closed_since = START_MS;
        node.stacks_over_share = vec!["bank".into()];
        node.clone_alarm = Some(CloneAlarm::default());
        node.keys.push(NodeKey {
            key_id: id("key").repeat(2),
            ..Default::default()
        });
    });
    cluster.describe("w3", |about| about.binary_version = "0.1.0".into());
    cluster.describe("w4", |about| {
        (about.binary_version, about.advertise) = ("0.3.0".into(), "192.0.2.1".into());
        about.trust_root_version = 1;
        about.os = Some(OsReport {
            checks: vec![OsCheck::default()],
            ..Default::default()
        });
    });
    cluster.add(JoinToken {
        id: id("token"),
        expires_at: i64::MAX,
        pending_joins: vec![PendingJoin {
            name: "newcomer".into(),
            ..Default::default()
        }],
        ..Default::default()
    });
    let group = |name: &str| Group {
        id: id(name),
        name: name.to_owned(),
        ..Default::default()
    };
    cluster.add(Group {
        update: paused(),
        ..group("paused")
    });
    cluster.add(Group {
        failures: 1,
        retry_at: 1,
        last_error: "no disk".into(),
        ..group("failing")
    });
    cluster.add(Group {
        waiting_for: "its provider".into(),
        ..group("waiting")
    });
}

fn add_troubled_services(cluster: &mut Observation) {
    cluster
        .service("shop_web", 1, |_| {})
        .crash("shop_web", 3, SECOND_MS);
    cluster
        .service("bank_big", 1, |_| {})
        .task("bank_big", 1, Pending);
    cluster.service("bank_slow", 1, |_| {});
    cluster.edit(&id("bank_slow"), |service: &mut Service| {
        service.update = paused()
    });
    cluster.service("bank_git", 0, publishes(22));
    cluster.service("bank_once", 1, |spec| restarts(spec, RestartCondition::None));
    cluster.run("bank_once", SECOND_MS, Failed);
    cluster
        .service("bank_pair", 2, |_| {})
        .task("bank_pair", 1, Running);
    cluster.task_on("bank_pair", 2, Running, "w1");
    cluster.service("bank_dump", 1, scheduled("* * * * *", Overlap::Unspecified));
    cluster.run("bank_dump", SECOND_MS, Failed);
    cluster.service("bank_hung", 1, scheduled("* * * * *", Overlap::Unspecified));
    cluster.task("bank_hung", 1, Running);
}

#[test]
fn every_code_is_raised_and_reaches_prometheus_without_the_names_of_users() {
    let (mut raised, mut text) = (BTreeSet::new(), String::new());
    let others = [
        upgraded_cluster(),
        clock_tests::skewed(HOUR_MS),
        certificate_tests::with_troubled_sites(),
        service_tests::with_lowered_ulimit(),
        service_tests::with_late_rollback(),
        clone_tests::rolled_back(),
        path_tests::blocked_cluster(2),
        provider_tests::troubled(MINUTE_MS),
        provider_tests::troubled(HOUR_MS),
        service_tests::with_failing_route(2 * MINUTE_MS),
        volume_tests::with_unknown_volume(false),
        volume_tests::with_failed_growth(),
        volume_tests::with_replicated_volume(&["w1"]),
        volume_tests::with_replicated_volume(&["w2"]),
        volume_tests::with_lost_volume(),
        backup_tests::with_troubled_job(),
    ];
    for cluster in troubled_clusters().into_iter().chain(others) {
        raised.extend(cluster.conditions().into_iter().map(|found| found.code));
        let mut scrape = Scrape::default();
        crate::metrics::collect_conditions(&mut scrape, &cluster);
        text += &scrape.encode();
    }
    for name in ConditionCode::ALL.iter().map(|code| code.name()) {
        assert!(
            raised.contains(name),
            "no cluster of this test has the condition {name}"
        );
        assert!(
            text.contains(&format!("bulkhead_condition{{code=\"{name}\",")),
            "{name}\n{text}"
        );
    }
    for sample in [
        r#"bulkhead_condition{code="ServiceCrashLooping",severity="critical",kind="service",name="shop_web"} 1"#,
        r#"bulkhead_condition{code="UserExpiring",severity="advice",kind="user",name=""} 1"#,
    ] {
        assert!(text.lines().any(|line| line == sample), "{sample}\n{text}");
    }
}

#[test]
fn user_sees_only_the_conditions_of_objects_that_the_user_may_read() {
    let [_, cluster] = troubled_clusters();
    let public = [
        "NoFailureTolerance ",
        "ManagerUnreachable m2",
        "TrustMetadataExpiring root",
    ];
    for (access, own) in [
        (
            user(UserRole::Deployer, "shop"),
            Some("ServiceCrashLooping shop_web"),
        ),
        (user(UserRole::Backup, ""), None),
    ] {
        let health = evaluate(&cluster, &access);
        let seen = health
            .conditions
            .iter()
            .map(|found| format!("{} {}", found.code, found.name));
        let private = Vec::from_iter(seen.filter(|seen| !public.contains(&&**seen)));
        assert_eq!(private, Vec::from_iter(own));
        assert!(health.partial);
    }
    let viewer = evaluate(&cluster, &user(UserRole::Viewer, ""));
    let has = |code: &str| viewer.conditions.iter().any(|found| found.code == code);
    assert!(has("NodeDown") && has("JobFailed") && !viewer.partial);
    assert!(!has("UserExpiring") && !has("JoinPending"));
}

#[test]
fn reference_page_has_a_section_for_each_condition() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/conditions.md");
    let page = std::fs::read_to_string(path).expect("the page exists");
    let sections = Vec::from_iter(page.lines().filter_map(|line| line.strip_prefix("### ")));
    assert_eq!(
        sections,
        Vec::from_iter(ConditionCode::ALL.iter().map(|code| code.name()))
    );
}
