//! Names the state of tasks, nodes and services. Whether something needs attention is the managers' decision, which
//! arrives as conditions.

mod conditions;
#[cfg(test)]
pub(crate) mod fixtures;
mod service;

use bulkhead_client::machine::ClusterHost;
use bulkhead_proto::describe;
use bulkhead_proto::wire::{DesiredState, Kind, MemberStatus, Node, Task, TaskState};

pub(crate) use self::conditions::{Conditions, tone_of};
pub(crate) use self::service::ServiceHealth;
use crate::model::Snapshot;
use crate::ui::Tone;

/// Returns the tone and the name of a task's state. The state of a task on a down node is unknown.
pub(crate) fn task_state(cluster: &Snapshot, task: &Task) -> (Tone, &'static str) {
    if task.is_live() && cluster.is_on_down_node(task) {
        return (Tone::Warning, "unknown");
    }
    if task.is_live() && task.desired() > DesiredState::Running {
        return (Tone::Neutral, "stopping");
    }
    let tone = match task.state() {
        TaskState::Unspecified | TaskState::Pending => Tone::Warning,
        TaskState::Assigned | TaskState::Preparing | TaskState::Ready | TaskState::Starting => Tone::Active,
        TaskState::Running => Tone::Good,
        TaskState::Complete | TaskState::Shutdown => Tone::Neutral,
        TaskState::Failed | TaskState::Rejected | TaskState::Lost => Tone::Bad,
    };
    (tone, describe::task_state(task.status.as_ref()))
}

/// Returns the tone and the name of a manager's state in the Raft cluster.
pub(crate) fn member_state(cluster: &Snapshot, member: &MemberStatus) -> (Tone, &'static str) {
    match (member.reachable, cluster.status.stale) {
        (false, true) => (Tone::Warning, "unknown"),
        (false, false) => (Tone::Bad, "unreachable"),
        (true, true) => (Tone::Warning, "no quorum"),
        (true, false) if !member.voter => (Tone::Active, "joining"),
        (true, false) if member.leader => (Tone::Good, "leader"),
        (true, false) => (Tone::Good, "follower"),
    }
}

/// A machine of the snapshot. Its state is the one that `node ls` prints.
#[derive(Debug)]
pub(crate) struct Host<'a> {
    /// The snapshot's record that holds the name: the worker's, if the machine has a worker.
    pub(crate) node: &'a Node,
    pub(crate) machine: ClusterHost,
}

impl<'a> Host<'a> {
    /// Returns all machines, ordered by name.
    pub(crate) fn all(cluster: &'a Snapshot) -> impl Iterator<Item = Self> {
        cluster.sorted::<Node>().map(|node| Self::of(cluster, node))
    }

    /// Returns the machine whose name `node` holds.
    pub(crate) fn of(cluster: &'a Snapshot, node: &'a Node) -> Self {
        let machine = ClusterHost::of(node, cluster.by_id::<Node>(&node.companion_id));
        Self { node, machine }
    }

    /// Returns the machine's roles, such as `manager, worker`.
    pub(crate) fn roles(&self) -> String {
        self.machine.roles().join(", ")
    }

    /// Returns the tone and the name of the machine's state.
    pub(crate) fn state(&self) -> (Tone, &str) {
        let state = self.machine.state();
        let tone = match state {
            "ready" => Tone::Good,
            "down" => Tone::Bad,
            _ => Tone::Warning,
        };
        (tone, state)
    }

    /// Returns the most urgent tone of the machine's state and of the problems that the managers report for it.
    pub(crate) fn tone(&self, cluster: &Snapshot) -> Tone {
        let conditions = cluster.conditions.of(Kind::Node, &self.node.name);
        let problems = conditions.filter(|condition| condition.is_problem());
        problems.map(tone_of).fold(self.state().0, Tone::max)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Condition, NodeStatus, Role, Severity};

    use super::fixtures::{condition, conditions, id, node, service, snapshot, task};
    use super::*;

    #[test]
    fn running_task_on_a_down_node_is_not_shown_as_running() {
        let running = task(&service("web", 1), 1, 1, TaskState::Running);
        for (status, want) in [(NodeStatus::Ready, "running"), (NodeStatus::Down, "unknown")] {
            assert_eq!(task_state(&snapshot([node(status)], [], []), &running).1, want);
        }
    }

    #[test]
    fn problem_of_a_ready_machine_changes_its_tone_but_not_its_state() {
        for (severity, want) in [(Severity::Notice, Tone::Good), (Severity::Warning, Tone::Warning)] {
            let worker = node(NodeStatus::Ready);
            let mut cluster = Snapshot::default();
            cluster.conditions = conditions([Condition {
                kind: Kind::Node.into(),
                ..condition(&worker.name, severity)
            }]);
            let host = Host::of(&cluster, &worker);
            assert_eq!((host.tone(&cluster), host.state().1), (want, "ready"));
        }
    }

    #[test]
    fn machine_is_degraded_if_only_one_of_its_daemons_is_down() {
        for (worker_status, manager_status, want) in [
            (NodeStatus::Ready, NodeStatus::Ready, (Tone::Good, "ready")),
            (NodeStatus::Ready, NodeStatus::Down, (Tone::Warning, "degraded")),
            (NodeStatus::Down, NodeStatus::Ready, (Tone::Warning, "degraded")),
            (NodeStatus::Down, NodeStatus::Down, (Tone::Bad, "down")),
        ] {
            let worker = Node {
                companion_id: id("manager"),
                ..node(worker_status)
            };
            let manager = Node {
                id: id("manager"),
                role: Role::Manager.into(),
                companion_id: worker.id.clone(),
                ..node(manager_status)
            };
            let cluster = snapshot([manager, worker], [], []);
            let hosts = Vec::from_iter(Host::all(&cluster));
            assert_eq!(Vec::from_iter(hosts.iter().map(|host| host.state())), [want]);
        }
    }
}
