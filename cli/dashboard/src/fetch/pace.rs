//! Decides how often the dashboard repeats a request.
//!
//! The interval grows with the number of workers that a manager must ask and the number of tasks that it must scan. An
//! open dashboard therefore costs the managers about the same in a cluster of any size.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{Cluster, GetUsageRequest, Kind, Service, Task};

use crate::model::Snapshot;
use crate::problem::Problem;
use crate::query::{Answer, Query, Traffic};

/// Interval at which the dashboard checks whether a request is due.
pub(crate) const TICK: Duration = Duration::from_millis(250);
/// Minimum interval of a request that follows changes to the cluster state.
const CHANGE_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval of a request for something that changes without a commit, such as the leader.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval of a request for samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of a request whose answer is not expected to change.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Time added to an interval for each worker that a manager must ask.
const INTERVAL_PER_WORKER: Duration = Duration::from_millis(100);
/// Time added to an interval for each task that a manager must scan.
const INTERVAL_PER_TASK: Duration = Duration::from_micros(200);

/// The intervals of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pace {
    /// The interval if the cluster state has changed since the last request.
    changed: Duration,
    unchanged: Duration,
}

impl Pace {
    fn every(interval: Duration) -> Self {
        Self {
            changed: interval,
            unchanged: interval,
        }
    }

    fn on_change(changed: Duration) -> Self {
        let unchanged = changed.max(IDLE_INTERVAL);
        Self { changed, unchanged }
    }

    pub(super) fn is_due(self, elapsed: Duration, has_changed: bool) -> bool {
        elapsed >= if has_changed { self.changed } else { self.unchanged }
    }
}

/// Returns the pace of `query` after it has returned `result`.
pub(super) fn of(query: &Query, result: &Result<Answer, Problem>, cluster: &Snapshot) -> Pace {
    let scan = scan_interval(cluster);
    let sampling = |workers| Pace::every(SAMPLE_INTERVAL.max(times(INTERVAL_PER_WORKER, workers) + scan));
    match (query, result) {
        (_, Err(problem)) if problem.is_denial() => Pace::every(IDLE_INTERVAL),
        // A rate needs two samples.
        (_, Ok(Answer::Traffic(Traffic { previous: None, .. }))) | (_, Err(_)) => {
            Pace::every(SAMPLE_INTERVAL)
        }
        (Query::Usage(request), _) => sampling(workers_asked(request, cluster)),
        (Query::Traffic(_) | Query::RouteStats(_), _) => sampling(cluster.count(Kind::Node)),
        (Query::Explain(_) | Query::Sites, _) => Pace::on_change(CHANGE_INTERVAL + scan),
        (Query::List(_) | Query::Rotation | Query::Audit | Query::Logs(_), _) => {
            Pace::on_change(CHANGE_INTERVAL)
        }
    }
}

/// Returns the minimum interval of a request for which a manager reads every task.
pub(crate) fn scan_interval(cluster: &Snapshot) -> Duration {
    times(INTERVAL_PER_TASK, cluster.count(Kind::Task))
}

/// Returns the interval at which the cluster's status is requested.
pub(crate) fn status_interval(cluster: &Snapshot, is_viewed: bool) -> Duration {
    // A root rotation changes the cluster object, and the credential must follow it even if no page is open.
    let has_cluster_changed = cluster
        .all::<Cluster>()
        .any(|object| object.version() > cluster.status.index);
    if has_cluster_changed || (is_viewed && cluster.index > cluster.status.index) {
        CHANGE_INTERVAL
    } else if is_viewed {
        STATUS_INTERVAL + scan_interval(cluster)
    } else {
        IDLE_INTERVAL
    }
}

/// Returns an upper bound for the number of workers that a manager asks for their usage.
fn workers_asked(request: &GetUsageRequest, cluster: &Snapshot) -> usize {
    let count_nodes = |tasks: &mut dyn Iterator<Item = &Task>| {
        BTreeSet::from_iter(tasks.filter(|task| task.is_live()).map(|task| &task.node_id)).len()
    };
    if !request.task.is_empty() {
        1
    } else if !request.nodes.is_empty() {
        request.nodes.len()
    } else if request.service.is_empty() && request.stack.is_empty() {
        cluster.count(Kind::Node)
    } else {
        let services = cluster.selected_services(&request.service, &request.stack);
        count_nodes(&mut services.flat_map(|service: &Service| cluster.tasks_of(service)))
    }
}

fn times(each: Duration, count: usize) -> Duration {
    each.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;
    use bulkhead_proto::wire::{GetUsageResponse, RotationStatus};

    use super::*;
    use crate::model::fixtures::{node, service, snapshot, task};

    #[test]
    fn usage_is_requested_less_often_the_more_workers_it_asks() {
        let nodes = (0..200).map(|number| node(number, &format!("worker-{number}")));
        let cluster = snapshot(nodes.chain([service(1, "web"), task(1, 1, 7)]));
        let pace = |service: &str| {
            let query = Query::Usage(GetUsageRequest {
                service: service.to_owned(),
                ..GetUsageRequest::default()
            });
            of(&query, &Ok(Answer::Usage(GetUsageResponse::default())), &cluster)
        };
        assert!(pace("web").is_due(SAMPLE_INTERVAL, false));
        assert!(!pace("").is_due(SAMPLE_INTERVAL * 3, true));
    }

    #[test]
    fn answer_derived_from_the_state_is_requested_again_after_a_change_unless_it_was_denied() {
        let pace = |result| of(&Query::Rotation, &result, &Snapshot::default());
        let answered = pace(Ok(Answer::Rotation(RotationStatus::default())));
        assert!(answered.is_due(CHANGE_INTERVAL, true));
        assert!(!answered.is_due(IDLE_INTERVAL / 2, false));
        assert!(!pace(Err(Problem::new(Code::Denied, "", ""))).is_due(IDLE_INTERVAL / 2, true));
    }

    #[test]
    fn status_follows_changes_only_while_a_page_is_open() {
        let mut cluster = Snapshot::default();
        assert_eq!(status_interval(&cluster, true), STATUS_INTERVAL);
        cluster.index = 5;
        assert_eq!(status_interval(&cluster, true), CHANGE_INTERVAL);
        assert_eq!(status_interval(&cluster, false), IDLE_INTERVAL);
    }
}
