//! Presents a machine as one node, from the managers' view of it.

use std::collections::BTreeMap;

use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{ClusterStatus, ListItem, MachineView, MemberStatus, Node};

use crate::connection::ApiConnection;
use crate::error::ClientError;
use crate::text;

/// One host of the cluster. A host that runs both a worker and a manager has a node object for each.
#[derive(Debug)]
pub struct ClusterHost {
    /// The node object that holds the machine's name: the worker's, if the machine has a worker.
    pub node: Node,
    /// The node object of the manager or standby manager, if the machine also runs a worker.
    pub companion: Option<Node>,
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

    /// Returns the machine that runs `node` and `companion`, by the same rules as the managers' view. This is for a client that
    /// follows a watch, whose events have no views.
    pub fn of(node: &Node, companion: Option<&Node>) -> Self {
        Self::new(node.clone(), MachineView::of(node, companion.cloned()))
    }

    /// Returns the machines in a list of all nodes.
    pub fn all(items: &[ListItem]) -> Vec<Self> {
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
    pub async fn get(connection: &mut ApiConnection, selector: &str) -> Result<Self, ClientError> {
        let item = connection.one(Node::ABOUT, selector).await?;
        let node: Node = item.of().cloned().unwrap_or_default();
        let view = match item.machine {
            Some(view) => view,
            None if node.companion_id.is_empty() => MachineView::of(&node, None),
            None => MachineView::of(&node, Some(connection.get(&text::id(&node.companion_id)).await?)),
        };
        Ok(Self::new(node, view))
    }

    /// Returns the node object of the manager or standby manager, or else the machine's only node object.
    pub fn manager(&self) -> &Node {
        self.companion.as_ref().unwrap_or(&self.node)
    }

    /// Returns the node objects of the machine's daemons. The manager's node object comes first.
    pub fn records(&self) -> impl Iterator<Item = &Node> {
        self.companion.iter().chain([&self.node])
    }

    /// Returns the machine's entry in the Raft membership, if it runs a manager.
    pub fn member<'a>(&self, status: &'a ClusterStatus) -> Option<&'a MemberStatus> {
        let manager_id = &self.manager().id;
        status.members.iter().find(|member| member.node_id == *manager_id)
    }

    /// Returns the names of the machine's roles, the manager's first.
    pub fn roles(&self) -> Vec<&'static str> {
        self.records().map(|node| text::role(node.role())).collect()
    }

    /// Returns the versions that the machine's daemons report, the manager's first. There are two if only one daemon
    /// has been restarted after an upgrade.
    pub fn versions(&self) -> Vec<&str> {
        let descriptions = self.records().filter_map(|node| node.description.as_ref());
        let mut versions: Vec<&str> = descriptions.map(|about| about.binary_version.as_str()).collect();
        versions.retain(|version| !version.is_empty());
        versions.dedup();
        versions
    }

    /// Returns the state of the machine: `degraded` if one of its two daemons is down, or if it is ready but failed a check
    /// at boot.
    pub fn state(&self) -> &str {
        &self.state
    }

    /// Returns whether the machine's state is `ready`.
    pub fn is_ready(&self) -> bool {
        self.state == "ready"
    }
}
