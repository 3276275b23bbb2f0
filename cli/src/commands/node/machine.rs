//! The operations on a machine that only the `node` commands need.

use bulkhead_client::machine::ClusterHost;
use bulkhead_proto::wire::ClusterStatus;
use serde::Serialize;

use super::json::{NodeJson, json};
use crate::error::{CliError, Code};

/// Applies the flags and the output format of the `node` commands to a [`ClusterHost`].
pub(super) trait ClusterHostExt: Sized {
    /// Restricts a command to the machine's worker if `worker_only` is set, by removing the manager's node
    /// object from this value. Fails if the machine then has no worker.
    fn narrow(self, worker_only: bool) -> Result<Self, CliError>;

    /// Returns the machine's JSON representation. If the machine runs both a worker and a manager, the field
    /// `manager` holds the manager's keys and state.
    fn json(&self, status: &ClusterStatus) -> MachineJson;
}

impl ClusterHostExt for ClusterHost {
    fn narrow(mut self, worker_only: bool) -> Result<Self, CliError> {
        if worker_only && !self.node.role().runs_tasks() {
            let reason = format!("node {} has no worker", self.node.name);
            return Err(CliError::new(
                Code::Invalid,
                "--worker-only",
                reason,
                "omit --worker-only",
            ));
        }
        self.companion.take_if(|_| worker_only);
        Ok(self)
    }

    fn json(&self, status: &ClusterStatus) -> MachineJson {
        let mut node = json(&self.node, status);
        self.state().clone_into(&mut node.state);
        let manager = self
            .companion
            .as_ref()
            .map(|companion| Box::new(json(companion, status)));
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
    use bulkhead_proto::wire::{Node, NodeStatus, Role};
    use serde_json::json;

    use super::*;
    use crate::output::to_value;

    #[test]
    fn json_of_a_machine_with_two_daemons_has_the_role_and_address_of_its_manager() {
        let node = |role: Role, status: NodeStatus, address: &str| Node {
            role: role.into(),
            status: status.into(),
            address: address.into(),
            ..Default::default()
        };
        let shown = |companion: Option<Node>| {
            let worker = node(Role::Worker, NodeStatus::Ready, "w:1");
            let machine = ClusterHost::of(&worker, companion.as_ref());
            to_value(machine.json(&ClusterStatus::default()))
        };
        let both = shown(Some(node(Role::Manager, NodeStatus::Down, "m:1")));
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
