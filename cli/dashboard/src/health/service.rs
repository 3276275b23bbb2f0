//! Counts the replicas of a service by their state, and names the state of the service.

use bulkhead_proto::object::current_spec;
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{
    Condition, DesiredState, Kind, Service, ServiceSpec, Task, TaskState, UpdateState,
};

use super::tone_of;
use crate::model::Snapshot;
use crate::ui::Tone;

/// A service with the number of its replicas in each state. Each replica is counted at most once.
#[derive(Debug)]
pub(crate) struct ServiceHealth<'a> {
    pub(crate) service: &'a Service,
    pub(crate) spec: &'a ServiceSpec,
    /// The service's conditions that need action, the most urgent first. `None` if the manager reports no conditions.
    problems: Option<Vec<&'a Condition>>,
    /// Replicas that run the current version.
    pub(crate) updated: u64,
    /// Replicas that run an earlier version.
    pub(crate) outdated: u64,
    pub(crate) completed: u64,
    pub(crate) starting: u64,
    pub(crate) on_down_nodes: u64,
    /// Replicas that wait for a node.
    pub(crate) pending: u64,
    /// Replicas whose newest task has failed.
    pub(crate) failed: u64,
}

impl<'a> ServiceHealth<'a> {
    /// Returns the health of all services, ordered by name.
    pub(crate) fn all(cluster: &'a Snapshot) -> impl Iterator<Item = Self> {
        cluster
            .sorted::<Service>()
            .filter_map(move |service| Self::of(cluster, service))
    }

    /// Returns the health of one service, or `None` if it has no spec.
    pub(crate) fn of(cluster: &'a Snapshot, service: &'a Service) -> Option<Self> {
        let spec = current_spec(service)?;
        let problems = cluster
            .conditions
            .of(Kind::Service, &spec.name)
            .filter(|condition| condition.is_problem());
        let mut health = Self {
            service,
            spec,
            problems: cluster.conditions.are_known().then(|| problems.collect()),
            updated: 0,
            outdated: 0,
            completed: 0,
            starting: 0,
            on_down_nodes: 0,
            pending: 0,
            failed: 0,
        };
        let is_wanted = |task: &&Task| {
            task.desired() != DesiredState::Remove && (spec.global || task.slot <= spec.replicas)
        };
        let mut tasks = Vec::from_iter(cluster.tasks_of(service).filter(is_wanted));
        tasks.sort_unstable_by_key(|task| (task.slot, std::cmp::Reverse(task.attempt)));
        let current_versions = current_versions(service, spec);
        for attempts in tasks.chunk_by(|one, other| one.slot == other.slot) {
            health.count_replica(cluster, attempts, &current_versions);
        }
        Some(health)
    }

    /// Counts one replica. `attempts` are its tasks, the newest first.
    fn count_replica(&mut self, cluster: &Snapshot, attempts: &[&Task], current_versions: &[u64]) {
        let newest = attempts[0];
        let serving = attempts
            .iter()
            .find(|task| task.is_serving() && !cluster.is_on_down_node(task));
        match (serving, newest.state()) {
            (Some(task), _) if current_versions.contains(&task.spec_version) => self.updated += 1,
            (Some(_), _) => self.outdated += 1,
            (None, TaskState::Complete) => self.completed += 1,
            (None, TaskState::Failed | TaskState::Rejected) => self.failed += 1,
            (None, TaskState::Lost) => self.on_down_nodes += u64::from(!self.spec.global),
            (None, TaskState::Shutdown) => {}
            (None, _) if cluster.is_on_down_node(newest) => self.on_down_nodes += 1,
            (None, _) if newest.desired() > DesiredState::Running => {}
            (None, _) if newest.node_id.is_empty() => self.pending += 1,
            (None, _) => self.starting += 1,
        }
    }

    pub(crate) fn desired(&self) -> u64 {
        self.spec.replicas.into()
    }

    pub(crate) fn running(&self) -> u64 {
        self.updated + self.outdated
    }

    /// Returns the tone and the name of the service's state. The code of its most urgent problem takes precedence.
    pub(crate) fn state(&self) -> (Tone, &'a str) {
        let Some(problems) = &self.problems else {
            return (Tone::Neutral, "unknown");
        };
        if self.service.removing {
            (Tone::Neutral, "removing")
        } else if let Some(problem) = problems.first().copied() {
            (tone_of(problem), &problem.code)
        } else if self.service.update_state() == UpdateState::Updating {
            (Tone::Active, "updating")
        } else if self.spec.schedule.is_some() {
            (Tone::Neutral, "scheduled")
        } else if self.desired() == 0 {
            (Tone::Neutral, "stopped")
        } else if self.completed >= self.desired() {
            (Tone::Neutral, "completed")
        } else if self.running() + self.completed >= self.desired() {
            (Tone::Good, "healthy")
        } else {
            (Tone::Active, "starting")
        }
    }

    /// Returns whether the managers report a problem for the service.
    pub(crate) fn needs_attention(&self) -> bool {
        self.state().0 >= Tone::Warning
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
    use bulkhead_proto::wire::TaskState::{Complete, Failed, Running, Starting};
    use bulkhead_proto::wire::{NodeStatus, Severity, UpdateStatus};

    use super::super::Conditions;
    use super::super::fixtures::{condition, conditions, node, service, snapshot, task};
    use super::*;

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
    fn service_has_a_problem_only_if_the_managers_report_one() {
        let web = service("web", 1);
        let reported = |name, severity| conditions([condition(name, severity)]);
        for (attempts, conditions, expected) in [
            (
                &[Running][..],
                reported("db", Severity::Critical),
                (Tone::Good, "healthy"),
            ),
            (
                &[Running],
                reported("web", Severity::Advice),
                (Tone::Good, "healthy"),
            ),
            (
                &[Running],
                reported("web", Severity::Critical),
                (Tone::Bad, "FromALaterRelease"),
            ),
            (&[Running], Conditions::new(None), (Tone::Neutral, "unknown")),
            (&[Failed, Starting], conditions([]), (Tone::Active, "starting")),
            (&[Failed, Complete], conditions([]), (Tone::Neutral, "completed")),
        ] {
            let tasks = (1..)
                .zip(attempts)
                .map(|(attempt, state)| task(&web, 1, attempt, *state));
            let mut cluster = snapshot([node(NodeStatus::Ready)], [web.clone()], tasks);
            cluster.conditions = conditions;
            assert_eq!(
                ServiceHealth::of(&cluster, &web).expect("it has a spec").state(),
                expected
            );
        }
    }

    #[test]
    fn replica_on_a_down_node_does_not_count_as_running() {
        let web = service("web", 1);
        let cluster = snapshot(
            [node(NodeStatus::Down)],
            [web.clone()],
            [task(&web, 1, 1, Running)],
        );
        let health = ServiceHealth::of(&cluster, &web).expect("it has a spec");
        assert_eq!((health.running(), health.on_down_nodes), (0, 1));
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
        let health = ServiceHealth::of(&cluster, &web).expect("it has a spec");
        assert_eq!((health.updated, health.outdated), (1, 1));
    }
}
