//! Watches the cluster during a run: which manager leads, which root signs, which tasks run, and what resources the processes use.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_harness::client::ManagerClients;
use bulkhead_harness::{status, system};
use bulkhead_proto::describe::SPREAD_EVICTION_REASON;
use bulkhead_proto::wire::{ClusterStatus, ListItem, Task};
use data_encoding::HEXLOWER;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cluster::LiveCluster;
use super::record::{
    ChaosRunEvent, ChaosRunEventKind, ChaosRunRecorder, ClusterObservations, ObservedTask,
    ResourceUsageSample,
};
use crate::settled::{is_running, tasks_of};

/// Interval between polls of each manager.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// If no manager responds for this long, the test administrator renews its certificate, because the cluster may no longer
/// trust its certificate.
const RENEW_AFTER_US: u64 = 2_000_000;

/// Adds the tasks that watch the managers and the tasks of `services` to `watchers`.
pub(super) fn start(
    cluster: &LiveCluster,
    services: Vec<String>,
    record: &Arc<ChaosRunRecorder>,
    watchers: &mut JoinSet<()>,
) -> anyhow::Result<()> {
    for at in 0..cluster.managers() {
        watchers.spawn(manager(at, cluster.client()?, record.clone()));
    }
    watchers.spawn(tasks(cluster.client()?, services, record.clone()));
    Ok(())
}

/// Polls a manager's status until the future is dropped. Also keeps the administrator's credentials up to date
/// across root CA rotations.
async fn manager(at: usize, mut managers: ManagerClients, record: Arc<ChaosRunRecorder>) {
    let mut previous_term = None;
    let (admin, endpoint) = (managers.user().clone(), managers.endpoint(at).to_owned());
    while let Ok(mut control) = managers.control(at) {
        let mut leader_term = None;
        if let Ok(status) = status(&mut control).await {
            leader_term = record_status(&status, at, &record);
            // A failure is retried at the next poll.
            let _refreshed = admin.refresh_credentials(&endpoint, &status).await;
        } else if record
            .now_us()
            .saturating_sub(record.observations().last_response_us)
            > RENEW_AFTER_US
        {
            // No manager responds. The administrator's certificate may be from a retired root, so renew it.
            let _renewed = admin.renew(&endpoint).await; // retried at the next poll
        }
        if leader_term != previous_term {
            record.event(match leader_term {
                Some(term) => ChaosRunEventKind::BecameLeader { node: at, term },
                None => ChaosRunEventKind::LostLeadership { node: at },
            });
            let leader = &mut record.observations().leader;
            match leader_term {
                Some(term) if leader.is_none_or(|(_, known)| known <= term) => *leader = Some((at, term)),
                None if leader.is_some_and(|(known, _)| known == at) => *leader = None,
                _ => {}
            }
            previous_term = leader_term;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Records a manager's status. Returns its term if it is the leader.
fn record_status(status: &ClusterStatus, at: usize, record: &ChaosRunRecorder) -> Option<u64> {
    let mut observed = record.observations();
    let at_us = record.now_us();
    observed.last_response_us = at_us;
    if status.leader_member != 0 {
        let leaders = observed.leaders.entry(status.term).or_default();
        leaders.insert(status.leader_member);
    }
    if let Some(head) = &status.audit {
        let hashes = observed.audit.entry(head.sequence).or_default();
        hashes.insert(head.hash.clone());
    }
    if status.stale {
        return None;
    }
    let root = HEXLOWER.encode(&status.issuer[..status.issuer.len().min(6)]);
    let what = ChaosRunEventKind::IssuerChanged { root };
    // Record each root only once: a manager that was offline may briefly report the previous root.
    if !status.issuer.is_empty() && observed.events.iter().all(|event| event.what != what) {
        observed.events.push(ChaosRunEvent { at_us, what });
    }
    let own_member = status
        .members
        .iter()
        .find(|member| member.node_id == status.node_id)?;
    (own_member.leader && own_member.name == record.nodes[at].name).then_some(status.term)
}

/// Polls the list of tasks until the future is dropped, asking each manager in turn.
async fn tasks(mut managers: ManagerClients, services: Vec<String>, record: Arc<ChaosRunRecorder>) {
    let node_of = |task: &ListItem| record.nodes.iter().position(|node| node.name == task.node_name);
    let mut counts = vec![0; record.nodes.len()];
    for turn in 0.. {
        let Ok(mut control) = managers.control(turn % managers.count()) else {
            return;
        };
        let requested_us = record.now_us();
        if let Some(mut tasks) = tasks_of(&mut control, &services).await {
            record_spread(&mut record.observations(), &tasks);
            tasks.retain(is_running);
            record_running(&mut record.observations(), &tasks, requested_us, record.now_us());
            for service in &services {
                let service_tasks = tasks.iter().filter(|task| task.service_name == *service);
                let backends: BTreeSet<usize> = service_tasks.filter_map(node_of).collect();
                let backends = Vec::from_iter(backends);
                record.observations().backends.insert(service.clone(), backends);
            }
            for (node, before) in counts.iter_mut().enumerate() {
                let count = tasks.iter().filter(|task| node_of(task) == Some(node)).count();
                if std::mem::replace(before, count) != count {
                    record.event(ChaosRunEventKind::TaskCountChanged { node, count });
                }
            }
        }
        sleep(2 * POLL_INTERVAL).await;
    }
}

/// Records which of `tasks` the leader has evicted to spread a crowded service.
fn record_spread(observed: &mut ClusterObservations, tasks: &[ListItem]) {
    for task in tasks.iter().filter_map(ListItem::of::<Task>) {
        if task.eviction_reason == SPREAD_EVICTION_REASON {
            observed.spread_tasks.insert(task.id.clone());
        }
    }
}

/// Records that `tasks` are running and that all other tasks have stopped. The list was requested at
/// `requested_us`.
fn record_running(observed: &mut ClusterObservations, tasks: &[ListItem], requested_us: u64, now: u64) {
    let absent_us = std::mem::replace(&mut observed.tasks_requested_us, requested_us);
    for (listed, task) in tasks.iter().filter_map(|item| Some((item, item.of::<Task>()?))) {
        let known = observed.runs.get(&task.id);
        let run = ObservedTask {
            service: listed.service_name.clone(),
            node: listed.node_name.clone(),
            absent_us: known.map_or(absent_us, |run| run.absent_us),
            seen_us: now,
            gone_us: None,
        };
        observed.runs.insert(task.id.clone(), run);
    }
    for run in observed.runs.values_mut().filter(|run| run.seen_us < now) {
        run.gone_us.get_or_insert(now);
    }
}

/// Returns the combined resource usage of the processes. Processes that have exited count as zero.
pub(super) fn sample(pids: &[u32], at_us: u64) -> Option<ResourceUsageSample> {
    let sum = |of: fn(u32) -> Option<u64>| pids.iter().copied().filter_map(of).sum();
    let sample = ResourceUsageSample {
        at_us,
        resident_kib: sum(|pid| system::status_field(pid, "VmRSS:")),
        descriptors: sum(|pid| system::open_descriptors(pid).ok()),
        threads: sum(|pid| system::status_field(pid, "Threads:")),
    };
    (sample.resident_kib > 0).then_some(sample)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;

    use super::*;

    fn summary(id: u8) -> ListItem {
        let task = Task {
            id: vec![id; 16],
            ..Task::default()
        };
        ListItem {
            object: Some(task.into_object()),
            node_name: "worker-1".into(),
            ..ListItem::default()
        }
    }

    #[test]
    fn chaos_observer_marks_a_task_as_gone_when_the_cluster_stops_listing_it() {
        let mut observed = ClusterObservations::default();
        record_running(&mut observed, &[summary(1), summary(2)], 9, 10);
        record_running(&mut observed, &[summary(2)], 19, 20);
        record_running(&mut observed, &[summary(2), summary(3)], 29, 30);
        let one = &observed.runs[&vec![1; 16]];
        assert_eq!((one.seen_us, one.gone_us), (10, Some(20)));
        let other = &observed.runs[&vec![2; 16]];
        assert_eq!((other.seen_us, other.gone_us), (30, None));
        assert_eq!((other.absent_us, observed.runs[&vec![3; 16]].absent_us), (0, 19));
    }

    #[test]
    fn resource_usage_sample_of_own_process_is_nonzero() {
        let sample = sample(&[std::process::id()], 7).expect("it runs");
        assert!(
            sample.resident_kib > 100 && sample.descriptors > 2 && sample.threads > 0,
            "{sample:?}"
        );
        assert_eq!(super::sample(&[u32::MAX], 7), None);
    }
}
