//! Derives the health of a service from its tasks.

use bulkhead_proto::object::{current_spec, task_template};
use bulkhead_proto::restart;
use bulkhead_proto::wire::{
    DesiredState, RestartCondition, Service, ServiceSpec, Task, TaskState, UpdateState,
};

use crate::model::Snapshot;
use crate::ui::Tone;

/// A replica with this many restarts still counts as failing for [`CRASH_LOOP_MILLIS`] after an exit. Otherwise a
/// service in a crash loop would appear healthy each time that it starts.
const CRASH_LOOP_RESTARTS: u32 = 2;
const CRASH_LOOP_MILLIS: i64 = 30_000;

/// The one word that describes a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServiceState {
    Healthy,
    /// All replicas have run to completion.
    Completed,
    /// It runs on a schedule, and its latest run has not failed.
    Scheduled,
    /// It is scaled to zero.
    Stopped,
    Removing,
    Starting,
    Updating,
    /// Some replicas are on nodes that are down.
    Degraded,
    /// Some replicas fit on no node.
    Pending,
    /// Some replicas keep exiting.
    Failing,
    /// An update has failed, and waits for a decision.
    Paused,
}

impl ServiceState {
    /// Returns the tone and the name of the state.
    pub(crate) const fn label(self) -> (Tone, &'static str) {
        match self {
            Self::Healthy => (Tone::Good, "healthy"),
            Self::Completed => (Tone::Neutral, "completed"),
            Self::Scheduled => (Tone::Neutral, "scheduled"),
            Self::Stopped => (Tone::Neutral, "stopped"),
            Self::Removing => (Tone::Neutral, "removing"),
            Self::Starting => (Tone::Active, "starting"),
            Self::Updating => (Tone::Active, "updating"),
            Self::Degraded => (Tone::Warning, "degraded"),
            Self::Pending => (Tone::Warning, "pending"),
            Self::Failing => (Tone::Bad, "failing"),
            Self::Paused => (Tone::Bad, "update paused"),
        }
    }
}

/// A service with the number of its replicas in each condition. Each replica is counted at most once.
#[derive(Debug)]
pub(crate) struct ServiceHealth<'a> {
    pub(crate) service: &'a Service,
    pub(crate) spec: &'a ServiceSpec,
    /// Replicas that run the current version.
    pub(crate) updated: u64,
    /// Replicas that run an earlier version.
    pub(crate) outdated: u64,
    pub(crate) completed: u64,
    pub(crate) starting: u64,
    pub(crate) on_down_nodes: u64,
    /// The newest task of each replica that fits on no node.
    pub(crate) pending: Vec<&'a Task>,
    /// The latest task that exited, for each replica that keeps exiting.
    pub(crate) failing: Vec<&'a Task>,
}

impl<'a> ServiceHealth<'a> {
    /// Returns the health of all services, ordered by name.
    pub(crate) fn all(cluster: &'a Snapshot, now: i64) -> impl Iterator<Item = Self> {
        cluster
            .sorted::<Service>()
            .filter_map(move |service| Self::of(cluster, service, now))
    }

    /// Returns the health of one service, or `None` if it has no spec.
    pub(crate) fn of(cluster: &'a Snapshot, service: &'a Service, now: i64) -> Option<Self> {
        let spec = current_spec(service)?;
        let mut health = Self {
            service,
            spec,
            updated: 0,
            outdated: 0,
            completed: 0,
            starting: 0,
            on_down_nodes: 0,
            pending: Vec::new(),
            failing: Vec::new(),
        };
        let is_wanted = |task: &&Task| {
            task.desired() != DesiredState::Remove && (spec.global || task.slot <= spec.replicas)
        };
        let mut tasks = Vec::from_iter(cluster.tasks_of(service).filter(is_wanted));
        tasks.sort_unstable_by_key(|task| (task.slot, std::cmp::Reverse(task.attempt)));
        let current_versions = current_versions(service, spec);
        for attempts in tasks.chunk_by(|one, other| one.slot == other.slot) {
            health.count_replica(cluster, attempts, &current_versions, now);
        }
        Some(health)
    }

    /// Counts one replica. `attempts` are its tasks, the newest first.
    fn count_replica(
        &mut self,
        cluster: &Snapshot,
        attempts: &[&'a Task],
        current_versions: &[u64],
        now: i64,
    ) {
        let is_current = |task: &Task| current_versions.contains(&task.spec_version);
        let newest = attempts[0];
        let serving = attempts
            .iter()
            .find(|task| task.is_serving() && !cluster.is_on_down_node(task));
        let last_ended = attempts.iter().find(|task| !task.is_live());
        let failure = last_ended.filter(|task| is_current(task) && self.has_failed(task));
        let is_crash_loop = |failed: &Task| {
            let at = failed.status.as_ref().map_or(0, |status| status.at);
            newest.restarts >= CRASH_LOOP_RESTARTS && now.saturating_sub(at) < CRASH_LOOP_MILLIS
        };
        let should_run = newest.desired() <= DesiredState::Running;
        match (serving, failure) {
            (Some(_), Some(failed)) if is_crash_loop(failed) => self.failing.push(failed),
            _ if should_run && newest.state() == TaskState::Pending && !newest.pending_reasons.is_empty() => {
                self.pending.push(newest);
            }
            (Some(task), _) if is_current(task) => self.updated += 1,
            (Some(_), _) => self.outdated += 1,
            (None, _) if newest.is_live() && cluster.is_on_down_node(newest) => self.on_down_nodes += 1,
            (None, Some(failed)) => self.failing.push(failed),
            (None, None) if newest.state() == TaskState::Complete => self.completed += 1,
            (None, None) if newest.state() == TaskState::Lost && !self.spec.global => self.on_down_nodes += 1,
            (None, None) if newest.is_live() && should_run => self.starting += 1,
            (None, None) => {}
        }
    }

    /// Returns whether a task ended although it should have kept running, or ended with an error.
    fn has_failed(&self, task: &Task) -> bool {
        let restarts_always =
            restart::condition(&self.spec.restart.unwrap_or_default()) == RestartCondition::Any;
        let should_keep_running = restarts_always && self.spec.schedule.is_none();
        matches!(task.state(), TaskState::Failed | TaskState::Rejected)
            || (task.state() == TaskState::Complete && should_keep_running)
    }

    pub(crate) fn desired(&self) -> u64 {
        self.spec.replicas.into()
    }

    pub(crate) fn running(&self) -> u64 {
        self.updated + self.outdated
    }

    /// Returns the most urgent state that applies.
    pub(crate) fn state(&self) -> ServiceState {
        match self.service.update_state() {
            _ if self.service.removing => ServiceState::Removing,
            UpdateState::Paused => ServiceState::Paused,
            _ if !self.failing.is_empty() => ServiceState::Failing,
            _ if !self.pending.is_empty() => ServiceState::Pending,
            _ if self.on_down_nodes > 0 => ServiceState::Degraded,
            UpdateState::Updating => ServiceState::Updating,
            UpdateState::Unspecified | UpdateState::Completed | UpdateState::RolledBack => {
                self.steady_state()
            }
        }
    }

    fn steady_state(&self) -> ServiceState {
        if self.spec.schedule.is_some() {
            ServiceState::Scheduled
        } else if self.desired() == 0 {
            ServiceState::Stopped
        } else if self.completed >= self.desired() {
            ServiceState::Completed
        } else if self.running() + self.completed >= self.desired() {
            ServiceState::Healthy
        } else {
            ServiceState::Starting
        }
    }

    /// Returns whether the service's state calls for an action.
    pub(crate) fn needs_attention(&self) -> bool {
        self.state().label().0 >= Tone::Warning
    }
}

/// Returns the numbers of the versions whose tasks are the same as those of `spec`. After a rollback there are several.
fn current_versions(service: &Service, spec: &ServiceSpec) -> Vec<u64> {
    let is_same =
        |other: &ServiceSpec| std::ptr::eq(other, spec) || task_template(other) == task_template(spec);
    let versions = service
        .versions
        .iter()
        .filter(|version| version.spec.as_ref().is_some_and(is_same));
    versions.map(|version| version.number).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::TaskState::{Complete, Failed, Pending, Running, Shutdown, Starting};
    use bulkhead_proto::wire::{NodeStatus, RestartPolicy, UpdateStatus};

    use super::super::fixtures::{NOW, node, service, snapshot, task};
    use super::*;

    /// Returns the state of a service whose first replica has tasks in these states, the oldest first.
    fn state_of(service: &Service, status: NodeStatus, attempts: &[TaskState], now: i64) -> ServiceState {
        let tasks = (1..)
            .zip(attempts)
            .map(|(attempt, state)| task(service, 1, attempt, *state));
        let cluster = snapshot([node(status)], [service.clone()], tasks);
        ServiceHealth::of(&cluster, service, now)
            .expect("it has a spec")
            .state()
    }

    fn with_new_image(mut service: Service) -> Service {
        let mut next = service.versions[0].clone();
        next.number = 2;
        next.spec.as_mut().expect("it has a spec").image_name = "web:2".into();
        service.versions.push(next);
        service.update = Some(UpdateStatus {
            state: UpdateState::Updating.into(),
            ..Default::default()
        });
        service
    }

    #[test]
    fn state_follows_the_newest_tasks_of_each_replica() {
        let cases: [(&[TaskState], _); 9] = [
            (&[], ServiceState::Starting),
            (&[Running], ServiceState::Healthy),
            (&[Pending], ServiceState::Pending),
            (&[Failed, Pending], ServiceState::Pending),
            (&[Failed, Starting], ServiceState::Failing),
            (&[Complete, Starting], ServiceState::Failing),
            (&[Failed, Running], ServiceState::Healthy),
            (&[Failed, Failed, Running], ServiceState::Failing),
            (&[Failed, Shutdown, Starting], ServiceState::Starting),
        ];
        for (attempts, want) in cases {
            assert_eq!(
                state_of(&service("web", 1), NodeStatus::Ready, attempts, NOW),
                want,
                "{attempts:?}"
            );
        }
    }

    #[test]
    fn crash_loop_ends_once_a_task_stays_up() {
        let state = state_of(
            &service("web", 1),
            NodeStatus::Ready,
            &[Failed, Failed, Running],
            NOW + CRASH_LOOP_MILLIS,
        );
        assert_eq!(state, ServiceState::Healthy);
    }

    #[test]
    fn replica_on_a_down_node_does_not_count_as_running() {
        assert_eq!(
            state_of(&service("web", 1), NodeStatus::Down, &[Running], NOW),
            ServiceState::Degraded
        );
    }

    #[test]
    fn job_that_exits_with_success_is_completed() {
        let mut job = service("job", 1);
        let restart = RestartPolicy {
            condition: RestartCondition::OnFailure.into(),
            ..Default::default()
        };
        job.versions[0].spec.as_mut().expect("it has a spec").restart = Some(restart);
        assert_eq!(
            state_of(&job, NodeStatus::Ready, &[Failed, Complete], NOW),
            ServiceState::Completed
        );
    }

    #[test]
    fn failures_of_an_earlier_version_do_not_count_against_an_update() {
        let web = with_new_image(service("web", 1));
        assert_eq!(
            state_of(&web, NodeStatus::Ready, &[Failed, Failed], NOW),
            ServiceState::Updating
        );
    }

    #[test]
    fn rollout_counts_replicas_by_version_and_ignores_surplus_ones() {
        let web = with_new_image(service("web", 2));
        let updated = Task {
            spec_version: 2,
            ..task(&web, 1, 2, Running)
        };
        let tasks = [
            task(&web, 1, 1, Running),
            updated,
            task(&web, 2, 1, Running),
            task(&web, 3, 1, Running),
        ];
        let cluster = snapshot([node(NodeStatus::Ready)], [web.clone()], tasks);
        let health = ServiceHealth::of(&cluster, &web, NOW).expect("it has a spec");
        assert_eq!((health.updated, health.outdated), (1, 1));
    }
}
