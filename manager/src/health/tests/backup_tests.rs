//! Tests of the conditions of backups and restores.

use super::*;

#[test]
fn backup_is_outdated_after_a_root_rotation_until_the_next_backup() {
    let back_up = |cluster: &mut Cluster| {
        cluster.last_backup_root = Digest::of(&cluster.root_certificate).as_bytes().to_vec();
    };
    Observation::healthy()
        .edit_cluster(back_up)
        .expect(&[])
        .edit_cluster(|cluster| {
            let root = NewRootCa::generate(cluster, START_MS).expect("random");
            cluster.root_certificate = root.root().to_vec();
        })
        .expect(&[("BackupOutdated", Warning)])
        .edit_cluster(back_up)
        .expect(&[]);
}

#[test]
fn backup_is_outdated_after_the_recovery_key_has_changed() {
    Observation::healthy()
        .wait(MINUTE_MS)
        .edit_cluster(|cluster| cluster.recovery_key.get_or_insert_default().since = START_MS + 1)
        .expect(&[("BackupOutdated", Warning)])
        .edit_cluster(|cluster| cluster.last_backup_at = START_MS + 2)
        .expect(&[]);
}

#[test]
fn outdated_backup_suggests_the_job_of_the_cluster() {
    let mut cluster = Observation::healthy();
    cluster
        .wait(MINUTE_MS)
        .edit_cluster(|cluster| cluster.recovery_key.get_or_insert_default().since = START_MS + 1)
        .service("cluster-backup", 1, |spec| {
            spec.backup
                .get_or_insert_default()
                .set_kind(wire::BackupKind::Cluster);
            spec.schedule.get_or_insert_default().cron = "0 * * * *".into();
        });
    assert_eq!(
        cluster.conditions()[0].command,
        "bulkhead backup create --cluster"
    );
}

#[test]
fn worker_that_has_not_returned_since_a_restore_is_shown_with_the_command_that_rejoins_it() {
    let mut cluster = Observation::healthy();
    cluster
        .edit(&id("w1"), |node: &mut Node| {
            node.session.get_or_insert_default().member_id = 1
        })
        .set_status("w1", NodeStatus::Down);
    assert_eq!(cluster.conditions()[0].command, "bulkhead node inspect w1");
    cluster.edit_cluster(|cluster| cluster.epoch = 2);
    assert_eq!(
        cluster.conditions()[0].command,
        "bulkhead cluster join-token create --role worker --for-node w1"
    );
}

#[test]
fn worker_that_has_not_connected_since_a_restore_is_a_warning_at_once() {
    let connect = |epoch: u64| {
        move |node: &mut Node| {
            node.session.get_or_insert_default().member_id = crate::recovery::new_epoch::first_index(epoch);
        }
    };
    for status in [NodeStatus::Unknown, NodeStatus::Suspect] {
        Observation::healthy()
            .edit(&id("w1"), connect(1))
            .set_status("w1", status)
            .expect(&[("NodeNotReady", Notice)])
            .edit_cluster(|cluster| cluster.epoch = 2)
            .expect(&[("NodeNotReady", Warning)])
            .edit(&id("w1"), connect(2))
            .set_status("w1", NodeStatus::Ready)
            .expect(&[]);
    }
}

/// Returns a cluster whose hourly job `shop_data-backup` has just succeeded.
fn with_job() -> Observation {
    let mut cluster = Observation::healthy();
    let now_ms = cluster.now_ms;
    cluster
        .service("shop_data-backup", 1, |spec| {
            spec.backup = Some(wire::BackupJob::default());
            spec.schedule.get_or_insert_default().cron = "0 * * * *".into();
        })
        .edit(&id("shop_data-backup"), |job: &mut Service| {
            let status = job.backup.get_or_insert_default();
            (status.since, status.succeeded_at) = (now_ms, now_ms);
        });
    cluster
}

/// Returns a cluster with every condition of jobs and restores.
pub(super) fn with_troubled_job() -> Observation {
    let mut cluster = with_job();
    cluster
        .wait(2 * HOUR_MS)
        .edit(&id("shop_data-backup"), |job: &mut Service| {
            let status = job.backup.get_or_insert_default();
            (status.failures, status.verify_error) = (1, "damaged".into());
        });
    for (name, error) in [("shop_a", ""), ("shop_b", "no snapshot")] {
        cluster.add(Volume {
            id: id(name),
            name: name.into(),
            stack: "shop".into(),
            restore: Some(wire::VolumeRestore {
                error: error.into(),
                ..Default::default()
            }),
            ..Default::default()
        });
    }
    cluster
}

#[test]
fn job_is_late_an_hour_after_its_scheduled_time_even_if_nothing_has_failed() {
    with_job()
        .wait(HOUR_MS)
        .expect(&[])
        .wait(HOUR_MS)
        .expect(&[("BackupLate", Warning)]);
}

#[test]
fn only_its_own_stack_sees_the_conditions_of_a_job() {
    let cluster = with_troubled_job();
    assert_eq!(cluster.seen_by(&user(UserRole::Deployer, "shop")).len(), 5);
    assert!(cluster.seen_by(&user(UserRole::Deployer, "bank")).is_empty());
}
