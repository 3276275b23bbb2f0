//! Decides which machines a provider must create, start, rejoin or destroy. An order follows from the state and the provider's
//! list alone, so it is repeated until a list shows its effect.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use bulkhead_groups::may_start;
use bulkhead_proto::wire::{
    AuditAction, Group, Instance, InstancePhase, JoinToken, Kind, MachineAction, MachineOrder, MachineState,
    MachineStatus, Node, NodeStatus, Volume,
};
use bulkhead_proto::{limits, selector};
use bulkhead_raft::state::State;
use prost::Message as _;

use super::super::groups::{nodes_of, rejoin};
use super::reports::MachineInventory;
use super::{active_group, is_served_by};

/// Maximum size of the orders in one response. Further orders follow once these are done.
const MAX_ORDER_BYTES: usize = limits::MAX_MESSAGE_BYTES / 2;

/// Returns the orders for the provider's instances and orphans.
pub(super) fn plan(state: &State, inventory: &MachineInventory<'_>) -> Vec<MachineOrder> {
    let for_instances = inventory.instances(state).filter_map(|(instance, machine)| {
        let action = match rejoin::pending(state, instance, inventory.now_ms) {
            Some(token) => needs_token(token, &machine).then_some(MachineAction::Rejoin),
            None => choose_action(state, instance, machine.state()),
        };
        Some(MachineOrder {
            action: action?.into(),
            name: instance.name.clone(),
            group: state.by_id::<Group>(&instance.group_id)?.name.clone(),
            instance: Some(Instance {
                meta: None,
                ..instance.clone()
            }),
        })
    });
    let for_orphans = orphans(state, inventory).map(|name| MachineOrder {
        action: MachineAction::Destroy.into(),
        name: name.to_owned(),
        ..Default::default()
    });
    let mut bytes = 0;
    let fitting = for_instances.chain(for_orphans).take_while(|order| {
        bytes += order.encoded_len();
        bytes <= MAX_ORDER_BYTES
    });
    fitting.collect()
}

/// Returns the names of the provider's machines whose nodes are not ready.
pub(super) fn suspect_machines(state: &State, provider: &str) -> Vec<String> {
    machine_names(state, provider, |instance| {
        nodes_of(state, instance).any(|node| node.status() != NodeStatus::Ready)
    })
}

/// Returns the names of the provider's machines that a quorum may need, and that may be started.
pub(super) fn manager_machines(state: &State, provider: &str) -> Vec<String> {
    machine_names(state, provider, |instance| {
        // It can become a voter before the provider's next report.
        let is_joining = instance.role().is_raft_member()
            && instance.node_id.is_empty()
            && active_group(state, instance).is_some();
        let is_member = nodes_of(state, instance).any(|node| node.role().is_raft_member());
        (is_joining || is_member) && may_start(instance, nodes_of(state, instance))
    })
}

fn machine_names(state: &State, provider: &str, matches: impl Fn(&Instance) -> bool) -> Vec<String> {
    let instances = state
        .all::<Instance>()
        .filter(|instance| is_served_by(instance, provider) && matches(instance));
    instances.map(|instance| instance.name.clone()).collect()
}

/// Returns the names of the machines that exist although the cluster has ordered their destruction and deleted their instances.
///
/// Any other machine without an instance may be newer than a restored state, or than a manager's disk that was rolled back,
/// even if that state had a pending instance of its name. Such a machine can hold volumes, so it is never an orphan. Neither
/// is a machine with the name of a node, such as the first manager before its group adopts it.
pub(super) fn orphans<'a>(state: &State, inventory: &MachineInventory<'a>) -> impl Iterator<Item = &'a str> {
    let epoch = state.cluster().map(|cluster| cluster.epoch);
    let of_epoch = inventory
        .existing()
        .filter(move |report| Some(report.epoch) == epoch);
    let destroyed = LazyCell::new(move || destroyed_instances(state));
    of_epoch.map(|report| report.name.as_str()).filter(move |name| {
        selector::validate_name(name).is_ok()
            && state.named::<Instance>(name).is_none()
            && state.named::<Node>(name).is_none()
            && destroyed.contains(*name)
    })
}

/// Returns the names of the instances that have entered the phase `Destroying`, as far as the audit log reaches back.
fn destroyed_instances(state: &State) -> BTreeSet<&str> {
    let records = state.unrestricted().audit().records();
    let orders = records.filter(|record| {
        record.action() == AuditAction::Remove
            && record.detail.starts_with("requested: ")
            && record
                .object
                .as_ref()
                .is_some_and(|object| object.kind() == Kind::Instance)
    });
    orders.map(|record| record.name.as_str()).collect()
}

/// Returns whether a machine that must rejoin has not yet booted with `token`. One that has is not restarted again, even if
/// it fails to join.
fn needs_token(token: &JoinToken, machine: &MachineStatus) -> bool {
    match machine.state() {
        MachineState::Running => token.secret_hash.is_empty() || !machine.error.is_empty(),
        MachineState::Stopped => true,
        MachineState::Unspecified | MachineState::Gone => false,
    }
}

fn choose_action(state: &State, instance: &Instance, machine: MachineState) -> Option<MachineAction> {
    let nodes = || nodes_of(state, instance);
    let holds_volume = || nodes().any(|node| state.users_of::<Volume>(node).next().is_some());
    match (instance.phase(), machine) {
        (InstancePhase::Unspecified, _) | (_, MachineState::Gone) => None,
        // It may have joined in a lost history, so the planner takes its decision back.
        (InstancePhase::Destroying, _) if instance.must_report_volumes && instance.worker_id().is_empty() => {
            None
        }
        (InstancePhase::Destroying, _) => Some(MachineAction::Destroy),
        (InstancePhase::Pending | InstancePhase::Starting, MachineState::Unspecified) => {
            instance.node_id.is_empty().then_some(MachineAction::Create)
        }
        (_, MachineState::Stopped) if !may_start(instance, nodes()) => None,
        (InstancePhase::Retained, MachineState::Stopped) => Some(MachineAction::Start),
        (_, MachineState::Stopped) => holds_volume().then_some(MachineAction::Start),
        (_, MachineState::Unspecified | MachineState::Running) => None,
    }
}
