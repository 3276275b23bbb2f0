use super::*;
use crate::ca::clone_detection::ClonedNodeReport;
use crate::controllers::clone_alarms::{alarm, ended_alarms};

#[test]
fn clone_is_reported_with_both_addresses_until_it_stops_connecting() {
    let mut cluster = Observation::healthy();
    cluster.edit(&id("w1"), |node: &mut Node| node.address = "192.0.2.11".into());
    let report = ClonedNodeReport {
        node: bulkhead_proto::NodeId::try_from(id("w1").as_slice()).expect("16 bytes"),
        key: None,
        address: Some([192, 0, 2, 30].into()),
        opened_ms: START_MS,
    };
    let mut commits = 0;
    for _ in 0..30 {
        if let Some(step) = alarm(&cluster.state, &report, cluster.now_ms) {
            commit_at(&mut cluster.state, cluster.now_ms, step.changes);
            commits += 1;
        }
        cluster.wait(5 * SECOND_MS).expect(&[("NodeCloned", Critical)]);
        assert!(ended_alarms(&cluster.state, cluster.now_ms).is_empty());
    }
    assert_eq!(commits, 10);
    let cause = cluster.conditions().remove(0).cause;
    assert!(
        cause.contains("192.0.2.30") && cause.contains("192.0.2.11"),
        "{cause}"
    );
    assert_eq!(
        ended_alarms(&cluster.state, START_MS - DAY_MS).len(),
        1,
        "the clock was ahead"
    );

    cluster.wait(60 * SECOND_MS);
    for step in ended_alarms(&cluster.state, cluster.now_ms) {
        commit_at(&mut cluster.state, cluster.now_ms, step.changes);
    }
    cluster.expect(&[]);
}

#[test]
fn neither_machine_of_a_cloned_worker_is_called_the_original() {
    let longest_address = "2001:db8:aaaa:bbbb:cccc:dddd:eeee:ffff";
    let mut cluster = Observation::healthy();
    cluster.edit(&id("w1"), |node: &mut Node| {
        node.address = longest_address.into();
        node.clone_seen_at = START_MS;
        node.clone_alarm = Some(CloneAlarm {
            at: START_MS,
            key_id: Vec::new(),
            address: longest_address.into(),
        });
    });
    let cause = cluster.conditions().remove(0).cause;
    assert!(
        cause.contains("both may have data that the other lacks"),
        "{cause}"
    );
    assert!(!cause.contains("clone") && !cause.contains("outdated"), "{cause}");
    assert!(cause.ends_with("`--for-node` token"), "{cause}");
}

/// Returns a cluster in which the worker `w1` has seen a state that the manager has lost.
pub(super) fn rolled_back() -> Observation {
    let mut cluster = Observation::healthy();
    cluster.edit_cluster(|cluster| cluster.epoch = 1);
    cluster.edit(&id("w1"), |node: &mut Node| node.lost_state_epoch = 1);
    cluster
}

#[test]
fn rolled_back_manager_is_reported_with_the_workers_until_the_next_epoch() {
    let mut cluster = rolled_back();
    cluster.expect(&[("ManagerRolledBack", Warning)]);
    let found = cluster.conditions().remove(0);
    assert!(found.cause.ends_with(": w1"), "{found:?}");
    assert_eq!(found.command, "bulkhead cluster recover");
    cluster.edit_cluster(|cluster| cluster.epoch = 2).expect(&[]);
}
