//! Presents a machine as one node, from the managers' view of it.

use std::collections::BTreeMap;

use bulkhead_client::connection::ApiConnection;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{ClusterStatus, ListItem, MachineView, Node};
use serde::Serialize;

use super::NodeJson;
use crate::error::{CliError, Code};
use crate::output::text;

/// One host of the cluster. A host that runs both a worker and a manager has a node object for each.
#[derive(Debug)]
pub(crate) struct ClusterHost {
    /// The node object that holds the machine's name: the worker's, if the machine has a worker.
    pub(crate) node: Node,
    /// The node object of the manager or standby manager, if the machine also runs a worker.
    pub(crate) companion: Option<Node>,
    state: String,
}

impl ClusterHost {
    fn new(node: Node, view: MachineView) -> Self {
        let (node, companion) = match view.companion.map(|other| *other) {
            Some(other) if !node.holds_name() => (other, Some(node)),
            companion => (node, companion),
        };
        let state = view.state;
        Self {
            node,
            companion,
            state,
        }
    }

    /// Returns the machines in a list of all nodes.
    pub(crate) fn all(items: &[ListItem]) -> Vec<Self> {
        let nodes = || items.iter().filter_map(|item| Some((item.of::<Node>()?, item)));
        // A manager of release 0.1.0 serves no views.
        let unjoined = nodes().filter(|(_, item)| item.machine.is_none());
        let unjoined = BTreeMap::from_iter(unjoined.map(|(node, _)| (&node.id, node)));
        let join = |node: &Node| MachineView::of(node, unjoined.get(&node.companion_id).copied().cloned());
        nodes()
            .filter(|(node, _)| node.holds_name())
            .map(|(node, item)| Self::new(node.clone(), item.machine.clone().unwrap_or_else(|| join(node))))
            .collect()
    }

    /// Fetches a machine by its name, or by the node ID of its worker or manager.
    pub(crate) async fn get(connection: &mut ApiConnection, selector: &str) -> Result<Self, CliError> {
        let item = connection.one(Node::ABOUT, selector).await?;
        let node: Node = item.of().cloned().unwrap_or_default();
        let view = match item.machine {
            Some(view) => view,
            None if node.companion_id.is_empty() => MachineView::of(&node, None),
            None => MachineView::of(&node, Some(connection.get(&text::id(&node.companion_id)).await?)),
        };
        Ok(Self::new(node, view))
    }

    /// Restricts a command to the machine's worker if `worker_only` is set, by removing the manager's node
    /// object from this value. Fails if the machine then has no worker.
    pub(crate) fn narrow(self, worker_only: bool) -> Result<Self, CliError> {
        if worker_only && !self.node.role().runs_tasks() {
            let reason = format!("node {} has no worker", self.node.name);
            return Err(CliError::new(
                Code::Invalid,
                "--worker-only",
                reason,
                "omit --worker-only",
            ));
        }
        let companion = self.companion.filter(|_| !worker_only);
        Ok(Self { companion, ..self })
    }

    /// Returns the node object of the manager or standby manager, or else the machine's only node object.
    pub(crate) fn manager(&self) -> &Node {
        self.companion.as_ref().unwrap_or(&self.node)
    }

    /// Returns the node objects of the machine's daemons. The manager's node object comes first.
    pub(crate) fn records(&self) -> impl Iterator<Item = &Node> {
        self.companion.iter().chain([&self.node])
    }

    pub(crate) fn roles(&self) -> Vec<&'static str> {
        self.records().map(|node| text::role(node.role())).collect()
    }

    /// Returns the versions that the machine's daemons report, the manager's first. There are two if only one daemon
    /// has been restarted after an upgrade.
    pub(crate) fn versions(&self) -> Vec<&str> {
        let descriptions = self.records().filter_map(|node| node.description.as_ref());
        let mut versions: Vec<&str> = descriptions.map(|about| about.binary_version.as_str()).collect();
        versions.retain(|version| !version.is_empty());
        versions.dedup();
        versions
    }

    /// Returns the state of the machine: `degraded` if one of its two daemons is down, or if it is ready but failed a check
    /// at boot.
    pub(crate) fn state(&self) -> &str {
        &self.state
    }

    pub(super) fn json(&self, status: &ClusterStatus) -> MachineJson {
        let mut node = super::json(&self.node, status);
        node.state.clone_from(&self.state);
        let manager = self
            .companion
            .as_ref()
            .map(|companion| Box::new(super::json(companion, status)));
        if let Some(manager) = &manager {
            node.role = manager.role;
            node.address.clone_from(&manager.address);
            node.leader = manager.leader;
            node.desired_role = manager.desired_role;
            node.voter = manager.voter;
            node.member_id = manager.member_id;
        }
        MachineJson {
            node,
            roles: self.roles(),
            version: self.versions().join(","),
            manager,
        }
    }
}

/// A machine in the JSON output.
#[derive(Serialize)]
pub(super) struct MachineJson {
    /// The node object that holds the machine's name, with the machine's state and its manager's role, address and Raft membership.
    #[serde(flatten)]
    pub(super) node: NodeJson,
    roles: Vec<&'static str>,
    /// The versions of the machine's daemons, separated by a comma if they differ.
    version: String,
    /// The manager's keys and state, if the machine runs both a worker and a manager.
    #[serde(skip_serializing_if = "Option::is_none")]
    manager: Option<Box<NodeJson>>,
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;
    use serde_json::json;

    use super::*;
    use crate::output::to_value;

    #[test]
    fn json_of_a_machine_with_two_daemons_has_the_role_and_address_of_its_manager() {
        let node = |role: Role, address: &str| Node {
            role: role.into(),
            address: address.into(),
            ..Default::default()
        };
        let shown = |companion: Option<Node>| {
            let machine = ClusterHost {
                node: node(Role::Worker, "w:1"),
                companion,
                state: "degraded".into(),
            };
            to_value(machine.json(&ClusterStatus::default()))
        };
        let both = shown(Some(node(Role::Manager, "m:1")));
        assert_eq!(both["role"], "manager");
        assert_eq!(both["roles"], json!(["manager", "worker"]));
        assert_eq!(both["address"], "m:1");
        assert_eq!(both["state"], "degraded");
        assert_eq!(both["manager"]["address"], "m:1");
        let worker = shown(None);
        assert_eq!(worker["address"], "w:1");
        assert_eq!(worker.get("manager"), None);
        assert_eq!(worker.get("clone_alarm"), Some(&json!(null)));
    }
}
