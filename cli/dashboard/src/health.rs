//! Names the state of tasks, nodes and services. Whether something needs attention is the managers' decision, which
//! arrives as conditions.

mod conditions;
#[cfg(test)]
pub(crate) mod fixtures;
mod service;

use bulkhead_proto::describe;
use bulkhead_proto::wire::{Condition, DesiredState, Kind, MemberStatus, Node, NodeStatus, Task, TaskState};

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

/// A machine with its one or two daemons.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Host<'a> {
    /// The record that holds the name: the worker's, if the machine has a worker.
    pub(crate) node: &'a Node,
    /// The record of the manager or standby, if the machine also has a worker.
    pub(crate) companion: Option<&'a Node>,
    /// Its entry in the Raft membership, if it is a manager.
    pub(crate) member: Option<&'a MemberStatus>,
}

impl<'a> Host<'a> {
    /// Returns all machines, ordered by name.
    pub(crate) fn all(cluster: &'a Snapshot) -> impl Iterator<Item = Self> {
        cluster.sorted::<Node>().map(|node| Self::of(cluster, node))
    }

    /// Returns the machine whose name `node` holds.
    pub(crate) fn of(cluster: &'a Snapshot, node: &'a Node) -> Self {
        let companion = cluster.by_id::<Node>(&node.companion_id);
        let manager_id = &companion.unwrap_or(node).id;
        let member = cluster
            .status
            .members
            .iter()
            .find(|member| member.node_id == *manager_id);
        Self {
            node,
            companion,
            member,
        }
    }

    /// Returns the machine's roles, such as `manager, worker`.
    pub(crate) fn roles(&self) -> String {
        let records = self.companion.into_iter().chain([self.node]);
        Vec::from_iter(records.map(|node| describe::role(node.role()))).join(", ")
    }

    /// Returns the tone and the name of the machine's state.
    pub(crate) fn state(&self, cluster: &Snapshot) -> (Tone, &'static str) {
        let manager = self.member.map(|member| member_state(cluster, member));
        if let (Some(state), None) = (manager, self.companion) {
            return state;
        }
        let has_problem = cluster
            .conditions
            .of(Kind::Node, &self.node.name)
            .any(Condition::is_problem);
        let tone = match self.node.status() {
            _ if self.node.quarantined_at != 0 => return (Tone::Bad, "quarantined"),
            NodeStatus::Ready if has_problem => return (Tone::Warning, "degraded"),
            NodeStatus::Ready => Tone::Good,
            NodeStatus::Unspecified | NodeStatus::Unknown | NodeStatus::NotReady | NodeStatus::Suspect => {
                Tone::Warning
            }
            NodeStatus::Down => Tone::Bad,
        };
        (tone, describe::node_state(self.node))
    }

    /// Returns whether all of the machine's daemons work.
    pub(crate) fn is_ready(&self, cluster: &Snapshot) -> bool {
        self.state(cluster).0 < Tone::Warning
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Severity;

    use super::fixtures::{condition, conditions, node, service, snapshot, task};
    use super::*;

    #[test]
    fn running_task_on_a_down_node_is_not_shown_as_running() {
        let running = task(&service("web", 1), 1, 1, TaskState::Running);
        for (status, want) in [(NodeStatus::Ready, "running"), (NodeStatus::Down, "unknown")] {
            assert_eq!(task_state(&snapshot([node(status)], [], []), &running).1, want);
        }
    }

    #[test]
    fn machine_with_a_ready_worker_is_degraded_if_the_managers_report_a_problem_for_it() {
        for (severity, want) in [(Severity::Notice, "ready"), (Severity::Warning, "degraded")] {
            let worker = node(NodeStatus::Ready);
            let mut cluster = Snapshot::default();
            cluster.conditions = conditions([Condition {
                kind: Kind::Node.into(),
                ..condition(&worker.name, severity)
            }]);
            assert_eq!(Host::of(&cluster, &worker).state(&cluster).1, want);
        }
    }
}
