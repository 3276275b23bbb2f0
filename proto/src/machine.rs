//! Combines the one or two nodes of a machine into one view.

use crate::describe;
use crate::wire::{MachineView, Node, NodeStatus};

impl MachineView {
    /// Returns the view of the machine that runs `node`, and `companion` if it has two daemons. Clients call this only for
    /// the events of a watch, and for managers of release 0.1.0, which do not serve it.
    pub fn of(node: &Node, companion: Option<Node>) -> Self {
        let main = companion.as_ref().filter(|_| !node.holds_name()).unwrap_or(node);
        let is_down = |node: &Node| node.status() == NodeStatus::Down;
        let is_half_down = companion
            .as_ref()
            .is_some_and(|other| is_down(other) != is_down(node));
        let report = main.description.as_ref().and_then(|about| about.os.as_ref());
        let has_failed_check = report.is_some_and(|report| report.checks.iter().any(|check| !check.passed));
        let state = if is_half_down || (has_failed_check && main.status() == NodeStatus::Ready) {
            "degraded"
        } else {
            describe::node_state(main)
        };
        Self {
            companion: companion.map(Box::new),
            state: state.to_owned(),
        }
    }
}
