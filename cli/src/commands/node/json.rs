//! A node object in the JSON output.

use std::collections::BTreeMap;

use bulkhead_proto::describe::{availability as availability_word, node_state as state};
use bulkhead_proto::wire::{self, ClusterStatus, Node, Role};
use serde::Serialize;

use super::{FALLBACK_FEATURE, boot_report, is_simulated, issued_at, not_after};
use crate::output::text;
use crate::resource;

/// A node object in the JSON output.
#[derive(Serialize)]
pub(super) struct NodeJson {
    id: String,
    name: String,
    pub(super) role: &'static str,
    pub(super) address: String,
    pub(super) state: String,
    state_reason: String,
    state_since: Option<String>,
    availability: &'static str,
    simulated: bool,
    pub(super) leader: bool,
    pub(super) desired_role: &'static str,
    pub(super) voter: bool,
    pub(super) member_id: u64,
    labels: BTreeMap<String, String>,
    /// Negative if the node's clock is behind, and null if it has not been measured.
    clock_ahead_ms: Option<i64>,
    clock_measured_at: Option<String>,
    certificate_not_after: Option<String>,
    certificate_issued_at: Option<String>,
    keys: Vec<NodeKeyJson>,
    clone_alarm: Option<CloneAlarmJson>,
    description: Option<NodeDescriptionJson>,
    os: Option<boot_report::BootReportJson>,
    created_at: Option<String>,
}

#[derive(Serialize)]
struct NodeKeyJson {
    key_id: String,
    not_before: Option<String>,
    not_after: Option<String>,
}

#[derive(Serialize)]
struct CloneAlarmJson {
    at: Option<String>,
    address: String,
    key_id: String,
}

pub(super) fn json(node: &Node, status: &ClusterStatus) -> NodeJson {
    let manager = node.role().is_raft_member();
    let member = status.members.iter().find(|m| manager && m.node_id == node.id);
    NodeJson {
        id: text::id(&node.id),
        name: node.name.clone(),
        role: text::role(node.role()),
        address: node.address.clone(),
        state: state(node).to_owned(),
        state_reason: node.status_reason.clone(),
        state_since: text::time(node.status_since),
        availability: availability_word(node),
        simulated: is_simulated(node),
        leader: member.is_some_and(|m| m.leader),
        desired_role: match node.wanted_role() {
            Role::Unspecified => text::role(node.role()),
            wanted @ (Role::Manager | Role::Worker | Role::User | Role::Standby) => text::role(wanted),
        },
        voter: member.is_some_and(|m| m.voter),
        member_id: node.member_id,
        labels: text::labels(&node.labels),
        clock_ahead_ms: (node.clock_measured_at != 0).then_some(node.clock_ahead_ms),
        clock_measured_at: text::time(node.clock_measured_at),
        certificate_not_after: text::time(not_after(node)),
        certificate_issued_at: text::time(issued_at(node)),
        keys: node
            .keys
            .iter()
            .map(|key| NodeKeyJson {
                key_id: text::hex(&key.key_id),
                not_before: text::time(key.not_before),
                not_after: text::time(key.not_after),
            })
            .collect(),
        clone_alarm: node.clone_alarm.as_ref().map(|clone| CloneAlarmJson {
            at: text::time(clone.at),
            address: clone.address.clone(),
            key_id: text::hex(&clone.key_id),
        }),
        description: node.description.as_ref().map(description_json),
        os: boot_report::of(node).map(boot_report::json),
        created_at: text::time(resource::created_at(node)),
    }
}

/// What a node reports about itself.
#[derive(Serialize)]
struct NodeDescriptionJson {
    hostname: String,
    architecture: String,
    operating_system: String,
    kernel: String,
    /// Thousandths of a CPU.
    cpu_millis: u64,
    memory_bytes: u64,
    binary_version: String,
    allowed_paths: Vec<AllowedPathJson>,
    allows_host_network: bool,
    /// The amount of each generic resource, by name.
    resources: BTreeMap<String, u64>,
    /// The state of each feature, by name.
    features: BTreeMap<String, String>,
    fallbacks: Vec<String>,
}

#[derive(Serialize)]
struct AllowedPathJson {
    path: String,
    read_only: bool,
}

fn description_json(about: &wire::NodeDescription) -> NodeDescriptionJson {
    NodeDescriptionJson {
        hostname: about.hostname.clone(),
        architecture: about.architecture.clone(),
        operating_system: about.operating_system.clone(),
        kernel: about.kernel.clone(),
        cpu_millis: about.cpu_millis,
        memory_bytes: about.memory_bytes,
        binary_version: about.binary_version.clone(),
        allowed_paths: about
            .allowed_paths
            .iter()
            .map(|entry| AllowedPathJson {
                path: entry.path.clone(),
                read_only: entry.read_only,
            })
            .collect(),
        allows_host_network: about.allows_host_network,
        resources: about
            .resources
            .iter()
            .map(|resource| (resource.name.clone(), resource.amount))
            .collect(),
        features: about
            .features
            .iter()
            .filter(|f| f.name != FALLBACK_FEATURE)
            .map(|f| (f.name.clone(), f.state.clone()))
            .collect(),
        fallbacks: about
            .features
            .iter()
            .filter(|f| f.name == FALLBACK_FEATURE)
            .map(|f| f.state.clone())
            .collect(),
    }
}
