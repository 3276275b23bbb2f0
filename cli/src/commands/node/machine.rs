//! Presents the one or two records of a machine as one node.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{ClusterStatus, Node, NodeStatus};
use serde_json::Value;

use crate::client::connection::ApiConnection;
use crate::error::{CliError, Code};
use crate::output::text;

/// For a machine that runs a manager, the JSON output fields that are taken from the manager's node object.
const MANAGER_FIELDS: [&str; 6] = ["role", "address", "leader", "desired_role", "voter", "member_id"];

/// One host of the cluster. A host that runs both a worker and a manager has a node object for each.
#[derive(Debug)]
pub(crate) struct ClusterHost {
    /// The node object that holds the machine's name: the worker's, if the machine has a worker.
    pub(crate) node: Node,
    /// The node object of the manager or standby manager, if the machine also runs a worker.
    pub(crate) companion: Option<Node>,
}

impl ClusterHost {
    /// Groups node objects by the machine that they run on.
    pub(crate) fn group(nodes: &[Node]) -> Vec<Self> {
        let by_id: BTreeMap<&[u8], &Node> = nodes.iter().map(|node| (&*node.id, node)).collect();
        let machine = |node: &Node| Self {
            companion: by_id.get(&*node.companion_id).copied().cloned(),
            node: node.clone(),
        };
        nodes
            .iter()
            .filter(|node| node.holds_name())
            .map(machine)
            .collect()
    }

    /// Fetches a machine by its name, or by the node ID of its worker or manager.
    pub(crate) async fn get(connection: &mut ApiConnection, selector: &str) -> Result<Self, CliError> {
        let node: Node = connection.get(selector).await?;
        if node.companion_id.is_empty() {
            return Ok(Self {
                node,
                companion: None,
            });
        }
        let other: Node = connection.get(&text::id(&node.companion_id)).await?;
        let (node, companion) = if node.holds_name() {
            (node, other)
        } else {
            (other, node)
        };
        Ok(Self {
            node,
            companion: Some(companion),
        })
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
        Ok(Self {
            node: self.node,
            companion,
        })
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
    pub(crate) fn state(&self) -> &'static str {
        let is_down = |node: &Node| node.status() == NodeStatus::Down;
        let has_failed_check =
            self.node.status() == NodeStatus::Ready && super::degraded_warning(&self.node).is_some();
        if is_down(&self.node) == is_down(self.manager()) && !has_failed_check {
            super::state(&self.node)
        } else {
            "degraded"
        }
    }

    /// Returns the machine's JSON representation. If the machine runs both a worker and a manager, the field
    /// `manager` holds the manager's keys and state.
    pub(crate) fn json(&self, status: &ClusterStatus) -> Value {
        let mut json = super::json(&self.node, status);
        json["roles"] = self.roles().into();
        json["version"] = self.versions().join(",").into();
        json["state"] = self.state().into();
        if let Some(companion) = &self.companion {
            let manager = super::json(companion, status);
            for field in MANAGER_FIELDS {
                json[field] = manager[field].clone();
            }
            json["manager"] = manager;
        }
        json
    }
}
