use bulkhead_proto::backup::{BackupSettings, RESTIC_FEATURE, job_specs};
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::BackupOperation::{List, Restore, Run, Verify};
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{
    Availability, BackupResult, BackupSnapshot, BackupStatus, Change, Constraint, Feature, Label, Node,
    NodeDescription, NodeStatus, RevisionState, Role, RoleBinding, RunBackupRequest, Secret, StackRevision,
    TaskObserved, TaskState, TaskStatus, UserRole, VolumeMount, VolumeRestore,
};
use bulkhead_raft::state::{StateObject, create, replace};
use proptest::prelude::{ProptestConfig, proptest};
use tonic::Status;

use super::plan::JobPlanner;
use super::*;
use crate::api::control::storage::backup_jobs;
use crate::controllers::leader::WorkQueue;
use crate::testing::objects;
use crate::volumes::replicated;

const BACKUP: &str = "data-backup";
const PRUNE: &str = "data-prune";
const LOGS: &str = "logs-backup";

/// The workers `w1` and `w2`, and the stopped service `db`. Its volumes `data` and `logs` are on `w1`, and share a repository.
struct Fixture {
    state: State,
    now_ms: i64,
    /// What the workers find in the repository.
    earlier_snapshots: u32,
}

impl Fixture {
    fn new() -> Self {
        let mount = |name: &str| VolumeMount {
            source: name.into(),
            path: format!("/{name}"),
            ..Default::default()
        };
        let mut all = vec![
            objects::service(9, "db", 0, |spec| {
                spec.volumes = vec![mount("data"), mount("logs")]
            }),
            objects::volume(20, "data", 1),
            objects::volume(21, "logs", 1),
        ];
        let data = BackupSettings {
            volume: "data",
            repository: "s3:s3.example.com/backups",
            secret: "append",
            schedule: "0 * * * *",
            ..Default::default()
        };
        let settings = [
            BackupSettings {
                keep_ms: HOUR_MS.unsigned_abs(),
                prune_secret: "delete",
                ..data
            },
            BackupSettings {
                volume: "logs",
                schedule: "0 0 1 1 *",
                ..data
            },
            BackupSettings {
                volume: "",
                schedule: "0 0 1 1 *",
                ..data
            },
        ];
        for (id, mut job) in (30..).zip(
            settings
                .iter()
                .flat_map(|settings| job_specs(settings).expect("valid")),
        ) {
            if job.name == PRUNE {
                job.schedule.get_or_insert_default().cron = "0 0 1 1 *".into();
            }
            all.push(objects::service(id, "", 1, |spec| *spec = job));
        }
        let mut fixture = Self {
            state: objects::state(all),
            now_ms: 20_000 * 24 * HOUR_MS,
            earlier_snapshots: 1,
        };
        fixture.join(1);
        fixture.join(2);
        for name in ["data", "logs"] {
            fixture.edit(name, |volume: &mut Volume| volume.has_data = true);
        }
        fixture
    }

    fn join(&mut self, number: u8) {
        self.commit(vec![create(Node {
            id: vec![number; 16],
            name: format!("w{number}"),
            role: Role::Worker.into(),
            status: NodeStatus::Ready.into(),
            availability: Availability::Active.into(),
            labels: vec![Label {
                key: "zone".into(),
                value: if number > 2 { "new" } else { "old" }.into(),
            }],
            description: Some(NodeDescription {
                features: vec![Feature {
                    name: RESTIC_FEATURE.into(),
                    state: "present".into(),
                }],
                ..NodeDescription::of_this_release()
            }),
            ..Default::default()
        })]);
    }

    fn commit(&mut self, changes: Vec<Change>) {
        objects::apply_changes(
            &mut self.state,
            &[],
            AtomicChangeSet {
                changes,
                ..Default::default()
            },
        );
        self.wait(0);
    }

    fn get<T: StateObject>(&self, name: &str) -> T {
        self.state.named::<T>(name).expect("it exists").clone()
    }

    fn edit<T: StateObject>(&mut self, name: &str, edit: impl FnOnce(&mut T)) {
        let mut object = self.get(name);
        edit(&mut object);
        self.commit(vec![replace(object)]);
    }

    fn edit_spec(&mut self, name: &str, edit: impl FnOnce(&mut ServiceSpec)) {
        self.edit(name, |service: &mut Service| {
            edit(service.versions[0].spec.get_or_insert_default())
        });
    }

    /// Advances the time, and runs all controllers until they are idle. A new leader plans each step.
    fn wait(&mut self, duration_ms: i64) {
        self.now_ms += duration_ms;
        for _ in 0..200 {
            let (state, now_ms) = (self.state.clone(), self.now_ms);
            let key = |_: &str| -> Result<Secret, Status> {
                Ok(Secret {
                    id: u128::from(state.index()).to_be_bytes().to_vec(),
                    name: format!("key-{}", state.index()),
                    ..Default::default()
                })
            };
            let mut queue = WorkQueue::new(&state);
            let step = queue
                .plan(now_ms)
                .steps
                .into_iter()
                .next()
                .or_else(|| queue.schedule(now_ms).steps.into_iter().next())
                .or_else(|| {
                    state
                        .volumes()
                        .find_map(|volume| restore::clean_up(&state, volume))
                })
                .or_else(|| {
                    Job::all(&state).find_map(|job| {
                        JobPlanner {
                            job,
                            now_ms,
                            actor: "",
                            key: &key,
                        }
                        .next_step()
                    })
                });
            let Some(step) = step else { return };
            objects::apply_changes(&mut self.state, &[], step);
        }
        panic!("the controllers do not settle");
    }

    fn send(&mut self, access: &UserAccess, request: &RunBackupRequest) -> Result<(), Status> {
        let plan = backup_jobs::request(&self.state, access, "", request, self.now_ms)?;
        let step = AtomicChangeSet {
            preconditions: plan.preconditions,
            changes: plan.changes,
        };
        if let Some(step) = step.if_any() {
            objects::apply_changes(&mut self.state, &request.request_id, step);
        }
        self.wait(0);
        Ok(())
    }

    fn start(&mut self, job: &str, operation: BackupOperation) {
        self.send(&UserAccess::admin(""), &request(job, operation))
            .expect("accepted");
    }

    /// Returns the tasks that have a node and have not ended.
    fn running(&self) -> Vec<Task> {
        self.state
            .tasks()
            .filter(|task| task.is_live() && !task.node_id.is_empty())
            .cloned()
            .collect()
    }

    #[track_caller]
    fn only_task(&self) -> Task {
        let mut running = self.running();
        assert_eq!(running.len(), 1, "{running:#?}");
        running.remove(0)
    }

    fn report(&mut self, task: &Task, state: TaskState, snapshot: &str) {
        let snapshots = vec![BackupSnapshot {
            id: snapshot.into(),
            at: self.now_ms,
            ..Default::default()
        }];
        let status = TaskStatus {
            state: state.into(),
            backup: Some(Box::new(BackupResult {
                snapshots,
                omitted: self.earlier_snapshots,
            })),
            ..Default::default()
        };
        let observed = TaskObserved {
            task_id: task.id.clone(),
            node_id: task.node_id.clone(),
            status: Some(report::checked(&self.state, task, status)),
            ..Default::default()
        };
        self.commit(vec![Step::TaskObserved(observed).into()]);
    }

    #[track_caller]
    fn end(&mut self, state: TaskState) {
        self.report(&self.only_task(), state, "0123abcd");
    }

    fn status(&self) -> BackupStatus {
        self.get::<Service>(BACKUP).backup.expect("a status")
    }
}

fn request(job: &str, operation: BackupOperation) -> RunBackupRequest {
    RunBackupRequest {
        job: job.into(),
        operation: operation.into(),
        ..Default::default()
    }
}

#[test]
fn loss_of_the_earlier_snapshots_is_reported_until_a_verification() {
    let mut cluster = Fixture::new();
    for (earlier_snapshots, is_reported) in [(0, false), (1, false), (0, true), (1, true)] {
        cluster.earlier_snapshots = earlier_snapshots;
        cluster.wait(HOUR_MS);
        cluster.end(TaskState::Complete);
        assert_eq!(cluster.status().verify_error.contains("lost"), is_reported);
    }
    cluster.start(BACKUP, BackupOperation::Verify);
    cluster.end(TaskState::Complete);
    assert_eq!(cluster.status().verify_error, "");
}

#[test]
fn last_snapshot_before_a_gap_stays_for_keep_after_the_next_backup() {
    let mut cluster = Fixture::new();
    let mut back_up_and_prune = |after_ms| {
        cluster.wait(after_ms);
        cluster.end(TaskState::Complete);
        cluster.start(PRUNE, Run);
        let limit = cluster.only_task().backup.expect("an operation").prune_before;
        cluster.end(TaskState::Complete);
        (cluster.now_ms, limit)
    };
    let (before_gap, limit) = back_up_and_prune(HOUR_MS);
    assert_eq!(limit, 0);
    let (after_gap, limit) = back_up_and_prune(10 * HOUR_MS);
    assert_eq!(limit, before_gap);
    assert_eq!(back_up_and_prune(HOUR_MS).1, before_gap);
    assert_eq!(back_up_and_prune(HOUR_MS).1, after_gap);
    let status = cluster.get::<Service>(PRUNE).backup.expect("a status");
    assert_eq!(status.checkpoints.len(), 3);
}

#[test]
fn scheduled_pruning_waits_while_its_deployment_can_still_fail() {
    let mut cluster = Fixture::new();
    cluster.start(BACKUP, Run);
    cluster.end(TaskState::Complete);
    cluster.edit_spec(PRUNE, |spec| {
        spec.schedule.get_or_insert_default().cron = "* * * * *".into()
    });
    cluster.wait(MINUTE_MS - 1_000);
    let monitored = StackRevision {
        number: 1,
        state: RevisionState::Succeeded.into(),
        member_count: 1,
        monitored_until: cluster.now_ms + 5_000,
        ..Default::default()
    };
    cluster.edit(PRUNE, |service: &mut Service| service.revisions.push(monitored));
    cluster.wait(4_999);
    assert!(cluster.running().is_empty());
    cluster.wait(1);
    assert_eq!(cluster.only_task().service_id, cluster.get::<Service>(PRUNE).id);
}

#[test]
fn failed_run_is_retried_until_a_stale_lock_has_expired_and_then_waits_for_the_schedule() {
    let mut cluster = Fixture::new();
    cluster.wait(HOUR_MS);
    for minutes in [1, 2, 8, 30, 18] {
        cluster.end(TaskState::Failed);
        assert!(cluster.running().is_empty());
        cluster.wait(minutes * MINUTE_MS);
    }
    assert!(cluster.running().is_empty());
    assert_eq!(cluster.status().failures, 5);
    cluster.wait(MINUTE_MS);
    cluster.end(TaskState::Complete);
    assert_eq!(
        (cluster.status().failures, cluster.status().succeeded_at),
        (0, cluster.now_ms)
    );
}

#[test]
fn hung_run_fails_even_if_its_worker_never_stops_it() {
    let mut cluster = Fixture::new();
    cluster.start(BACKUP, Run);
    cluster.wait(24 * HOUR_MS);
    assert_eq!(cluster.only_task().desired(), DesiredState::Shutdown);
    cluster.wait(5 * MINUTE_MS);
    assert_eq!(cluster.status().error, "it did not finish within 24 hours");
}

#[test]
fn unused_or_lost_volume_is_not_backed_up() {
    let mut cluster = Fixture::new();
    cluster.edit("data", |volume: &mut Volume| volume.has_data = false);
    cluster.wait(HOUR_MS);
    assert_eq!(cluster.state.tasks().count(), 0);
    cluster.edit("data", |volume: &mut Volume| {
        (volume.has_data, volume.is_lost) = (true, true)
    });
    cluster.wait(HOUR_MS);
    cluster.wait(MINUTE_MS);
    assert_eq!(cluster.status().error, "the volume's data is lost");
}

#[test]
fn restore_of_another_snapshot_than_the_requested_one_replaces_nothing() {
    let mut cluster = Fixture::new();
    let wanted = RunBackupRequest {
        snapshot: "aaaaaaaa".into(),
        ..request(BACKUP, Restore)
    };
    cluster.send(&UserAccess::admin(""), &wanted).expect("accepted");
    for claimed in ["bbbbbbbb", "", "aaaaaaaa\u{1b}"] {
        cluster.report(&cluster.only_task(), TaskState::Complete, claimed);
        cluster.wait(MINUTE_MS);
    }
    let volume = cluster.get::<Volume>("data");
    assert_eq!(volume.id, [20; 16]);
    assert!(!volume.restore.expect("the reason is kept").is_active());
    assert!(!cluster.state.volumes().any(restore::is_unfinished));
}

#[test]
fn prune_secret_reaches_no_node_that_has_one_of_its_volumes_or_that_their_services_exclude() {
    for is_shared in [false, true] {
        let mut cluster = Fixture::new();
        cluster.start(BACKUP, Run);
        cluster.end(TaskState::Complete);
        if is_shared {
            cluster.edit("logs", |volume: &mut Volume| volume.node_id = vec![2; 16]);
            let pruning = current_spec(&cluster.get::<Service>(PRUNE))
                .cloned()
                .expect("a spec");
            cluster.edit_spec(LOGS, |spec| {
                *spec = ServiceSpec {
                    name: LOGS.into(),
                    ..pruning
                };
                spec.backup.get_or_insert_default().volume = "logs".into();
            });
        } else {
            cluster.edit_spec("db", |spec| {
                spec.constraints = vec![Constraint {
                    key: "node.labels.zone".into(),
                    equal: true,
                    value: "new".into(),
                    ..Default::default()
                }];
            });
        }
        cluster.start(PRUNE, Run);
        assert!(cluster.running().is_empty(), "{is_shared}");
        cluster.join(3);
        assert_eq!(cluster.only_task().node_id, [3; 16]);
    }
}

#[test]
fn stack_has_a_bounded_backlog_that_leaves_each_job_one_operation() {
    let mut cluster = Fixture::new();
    let mut accepted = |job: &str| {
        (0..20)
            .filter(|_| {
                cluster
                    .send(&UserAccess::admin(""), &request(job, Verify))
                    .is_ok()
            })
            .count()
    };
    assert_eq!((accepted(BACKUP), accepted(LOGS)), (17, 1));
}

#[test]
fn verification_does_not_keep_its_scratch_space_after_its_volume_is_removed() {
    let mut cluster = Fixture::new();
    cluster.edit("data", |volume: &mut Volume| volume.size_bytes = 1 << 30);
    cluster.start(BACKUP, Verify);
    assert!(cluster.only_task().desired() < DesiredState::Shutdown);
    cluster.edit("data", |volume: &mut Volume| volume.removing = true);
    assert_eq!(cluster.only_task().desired(), DesiredState::Shutdown);
}

#[test]
fn repeated_request_does_not_restore_again() {
    let mut cluster = Fixture::new();
    let wanted = RunBackupRequest {
        request_id: vec![7; 16],
        ..request(BACKUP, Restore)
    };
    cluster.send(&UserAccess::admin(""), &wanted).expect("accepted");
    cluster.end(TaskState::Complete);
    cluster.send(&UserAccess::admin(""), &wanted).expect("accepted");
    let volume = cluster.get::<Volume>("data");
    assert!(volume.id != [20; 16] && volume.restore.is_none());
}

#[test]
fn volumes_of_a_lost_node_wait_for_one_that_suits_their_service_and_stay_together() {
    let mut cluster = Fixture::new();
    cluster.edit_spec("db", |spec| {
        spec.replicas = 1;
        spec.constraints = vec![Constraint {
            key: "node.labels.zone".into(),
            equal: true,
            value: "new".into(),
            ..Default::default()
        }];
    });
    // The second volume was unused at the time of the cluster's backup.
    let lost = [("data", vec![77; 16]), ("logs", Vec::new())].map(|(name, node_id)| {
        replace(Volume {
            has_data: !node_id.is_empty(),
            node_id,
            restore: Some(VolumeRestore {
                keeps_trying: true,
                ..Default::default()
            }),
            ..cluster.get::<Volume>(name)
        })
    });
    cluster.commit(lost.to_vec());
    cluster.wait(5 * HOUR_MS);
    assert!(cluster.running().is_empty());
    cluster.join(3);
    cluster.join(4);
    for _ in 0..2 {
        assert_eq!(cluster.only_task().backup_operation(), Some(Restore));
        cluster.end(TaskState::Complete);
    }
    let task = cluster.only_task();
    assert_eq!(task.node_id, [3; 16]);
    assert_eq!(
        task.volumes,
        ["data", "logs"].map(|name| cluster.get::<Volume>(name).id)
    );
}

#[test]
fn replicated_volumes_return_after_a_disaster_once_a_new_server_can_replicate() {
    let mut cluster = Fixture::new();
    for name in ["data", "logs"] {
        cluster.edit(name, |volume: &mut Volume| {
            (volume.replicas, volume.size_bytes) = (2, 1 << 30);
            volume.replication.get_or_insert_default().secondary_id = vec![2; 16];
        });
    }
    cluster.commit(lost_nodes::remove_all(&cluster.state, cluster.now_ms));
    cluster.edit_spec("db", |spec| spec.replicas = 1);
    cluster.join(3);
    cluster.join(4);
    cluster.wait(5 * HOUR_MS);
    assert!(cluster.running().is_empty());
    let wanted = cluster.get::<Volume>("data").restore.expect("it waits");
    assert!(wanted.waiting_for.contains("can replicate"), "{wanted:?}");

    cluster.edit("w4", |node: &mut Node| {
        node.description.get_or_insert_default().can_replicate = true
    });
    cluster.end(TaskState::Complete);
    cluster.end(TaskState::Complete);
    assert_eq!(cluster.state.volumes().count(), 2);
    for volume in cluster.state.volumes() {
        assert_eq!(Vec::from_iter(replicated::copy_nodes(volume)), [&[4_u8; 16][..]]);
        assert!(volume.has_data && replicated::awaits_record(&cluster.state, volume));
    }
    assert!(cluster.running().is_empty(), "no task mounts the plain files");
}

#[test]
fn service_waits_after_a_failed_restore_until_a_user_cancels_it() {
    let mut cluster = Fixture::new();
    cluster.start(BACKUP, Restore);
    cluster.start(LOGS, Restore);
    cluster.edit_spec("db", |spec| spec.replicas = 1);
    cluster.end(TaskState::Complete);
    for _ in 0..3 {
        cluster.end(TaskState::Failed);
        cluster.wait(MINUTE_MS);
    }
    assert!(cluster.running().is_empty());
    let cancel = RunBackupRequest {
        cancel: true,
        ..request(LOGS, Restore)
    };
    cluster.send(&UserAccess::admin(""), &cancel).expect("accepted");
    assert_eq!(cluster.only_task().service_id, [9; 16]);
}

#[test]
fn restored_snapshot_is_the_last_backup_of_a_job_that_knows_none() {
    let mut cluster = Fixture::new();
    let first_at = cluster.now_ms;
    for _ in 0..2 {
        cluster.start(BACKUP, Restore);
        cluster.end(TaskState::Complete);
        cluster.wait(MINUTE_MS);
        assert_eq!(cluster.status().succeeded_at, first_at);
    }
}

#[test]
fn restored_cluster_neither_repeats_a_restore_nor_deletes_its_replacement() {
    let mut cluster = Fixture::new();
    cluster.start(BACKUP, Restore);
    cluster.commit(restore::after_new_epoch(&cluster.state, cluster.now_ms));
    cluster.wait(10 * MINUTE_MS);
    assert!(cluster.running().is_empty());
    assert_eq!(
        cluster.state.volumes().filter(|volume| !volume.removing).count(),
        3
    );
}

#[test]
fn only_an_administrator_runs_the_job_of_the_cluster_and_its_success_is_recorded() {
    let mut cluster = Fixture::new();
    let deployer = UserAccess::new("ana", &[RoleBinding::new(UserRole::Deployer, "")]);
    assert!(cluster.send(&deployer, &request("cluster-backup", Run)).is_err());
    cluster.start("cluster-backup", Run);
    let started_at = cluster.now_ms;
    cluster.wait(MINUTE_MS);
    cluster.end(TaskState::Complete);
    assert_eq!(
        cluster.state.cluster().expect("a cluster").last_backup_at,
        started_at
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn repository_has_one_user_and_only_a_complete_restore_replaces_a_volume(
        events in proptest::collection::vec((0..10_u8, 0..12_usize), 40),
    ) {
        check_invariants(&events);
    }
}

fn check_invariants(events: &[(u8, usize)]) {
    let mut cluster = Fixture::new();
    cluster.start(BACKUP, Run);
    cluster.end(TaskState::Complete);
    let mut filled = vec![vec![20_u8; 16], vec![21; 16]];
    for &(event, choice) in events {
        let before = cluster.running();
        match (event, before.first()) {
            (0..=3, _) => {
                let wanted = request(
                    [BACKUP, PRUNE, LOGS][choice % 3],
                    [Run, List, Verify, Restore][choice / 3],
                );
                let _may_be_rejected = cluster.send(
                    &UserAccess::admin(""),
                    &RunBackupRequest {
                        cancel: event == 3,
                        ..wanted
                    },
                );
            }
            (4 | 5, Some(task)) => {
                if task.eviction_reason != CANCELED {
                    filled.extend(task.volumes.iter().cloned());
                }
                cluster.report(task, TaskState::Complete, "0123abcd");
            }
            (6, Some(task)) => cluster.report(task, TaskState::Failed, ""),
            (7, _) => cluster.edit(["w1", "w2"][choice % 2], |node: &mut Node| {
                node.set_status(if choice < 4 {
                    NodeStatus::Down
                } else {
                    NodeStatus::Ready
                });
            }),
            _ => cluster.wait([MINUTE_MS, HOUR_MS][choice % 2]),
        }
        let running = cluster.running();
        assert!(
            running
                .iter()
                .filter(|task| task.backup_operation() != Some(List))
                .count()
                <= 1
        );
        let [data, logs] = ["data", "logs"].map(|name| cluster.get::<Volume>(name));
        assert!(filled.contains(&data.id) && filled.contains(&logs.id));
        let prune = cluster.get::<Service>(PRUNE);
        assert!(
            running
                .iter()
                .all(|task| task.service_id != prune.id || task.node_id != data.node_id)
        );
    }
}
