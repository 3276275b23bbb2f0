//! Queries of the replicated state that several parts of the manager share.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_identity::Certificate;
use bulkhead_platform::environment::millis;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::object::rollback_target;
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::{
    AddressLease, Cluster, Kind, Node, NodeKey, NodeStatus, Service, ServiceSpec, Task, UpdateState, Volume,
};
use bulkhead_proto::{NodeId, Role, limits};
use bulkhead_raft::state::{ObjectKey, State, current_spec};

/// Returns the replaced CAs for task certificates that are still trusted after a scheduled rotation, oldest first. That ends
/// when their last certificates have expired, or when the clock is set back to before the rotation.
pub(crate) fn kept_task_issuers(cluster: &Cluster, now_ms: i64) -> &[Vec<u8>] {
    let configured_ms = cluster.settings.unwrap_or_default().task_certificate_validity_ms;
    let validity = Duration::from_millis(configured_ms).max(limits::TASK_CERTIFICATE_VALIDITY);
    match cluster.key_ring.last() {
        Some(epoch)
            if now_ms < epoch.created_at.saturating_add(millis(validity))
                && !crate::wall_clock::is_ahead(epoch.created_at, now_ms) =>
        {
            &epoch.kept_issuers
        }
        Some(_) | None => &[],
    }
}

/// Formats an id as base32.
pub(crate) fn id_text(id: &[u8]) -> String {
    base32_lower().encode(id)
}

/// Returns the name of the node with this id, or an empty string if there is none.
pub(crate) fn node_name(state: &State, id: &[u8]) -> String {
    state
        .by_id::<Node>(id)
        .map_or_else(String::new, |node| node.name.clone())
}

/// Returns all managers, standbys and workers. Skips the legacy node objects that older releases created for
/// users, which have no role and grant nothing.
pub(crate) fn machines(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes().filter(|node| node.role().is_specified())
}

/// Returns the cluster's active feature version.
pub(crate) fn feature_version(state: &State) -> u32 {
    state.cluster().map_or(0, |cluster| cluster.feature_version)
}

/// Returns the cluster's heartbeat timeouts for detecting failed nodes.
pub fn timeouts(state: &State) -> HeartbeatTimeouts {
    HeartbeatTimeouts::of(state.cluster())
}

/// Returns the validity period of new node certificates.
pub(crate) fn node_certificate_validity(cluster: &Cluster) -> Duration {
    match cluster.settings.unwrap_or_default().node_certificate_validity_ms {
        0 => limits::NODE_CERTIFICATE_VALIDITY,
        set => Duration::from_millis(set),
    }
}

/// Returns all managers, ordered by id.
pub fn managers(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes().filter(|node| node.role().is_raft_member())
}

/// Returns the stored tasks that were assigned to a node.
pub fn tasks_of(state: &State, node: NodeId) -> impl Iterator<Item = &Task> {
    state.users(ObjectKey::new(Kind::Node, *node.as_bytes()))
}

/// Returns whether a worker has had a session, but the leader has not determined its status yet, as after a restore or a
/// recovery. Such a worker gets no new tasks. It keeps its tasks, its traffic and its name, and can become suspect or down.
pub(crate) fn is_connecting(node: &Node) -> bool {
    node.role().runs_tasks() && node.status() == NodeStatus::Unknown && node.session.is_some()
}

/// Returns whether a worker or a standby has connected to the cluster, and has not been marked as down since.
pub(crate) fn is_live(node: &Node) -> bool {
    match node.status() {
        NodeStatus::Ready | NodeStatus::NotReady | NodeStatus::Suspect => true,
        NodeStatus::Unknown => is_connecting(node),
        NodeStatus::Unspecified | NodeStatus::Down => false,
    }
}

/// Returns whether a task's node is down, so that the task's last reported state may be outdated.
pub fn is_on_down_node(state: &State, task: &Task) -> bool {
    let node = state.by_id::<Node>(&task.node_id);
    node.is_some_and(|node| node.status() == NodeStatus::Down)
}

/// Returns the tasks of a service, except for its one-off tasks.
pub(crate) fn replica_tasks<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    state.users_of::<Task>(service).filter(|task| !task.is_one_off())
}

/// Returns the volumes on a node. A replicated volume counts only on its primary.
pub fn volumes_of(state: &State, node: NodeId) -> impl Iterator<Item = &Volume> {
    let all = state.users::<Volume>(ObjectKey::new(Kind::Node, *node.as_bytes()));
    all.filter(move |volume| volume.node_id == node.as_bytes())
}

/// Returns whether a rolling update of the service is running or paused. A paused update counts, because new
/// tasks may still run alongside old ones. During an update, the service's replicas depend on each
/// other.
pub(crate) fn is_update_in_progress(service: &Service) -> bool {
    matches!(
        service.update_state(),
        UpdateState::Updating | UpdateState::Paused
    )
}

/// Returns whether the result of the service's update is not final: it is in progress, or is monitored after its end.
pub(crate) fn is_update_fallible(service: &Service) -> bool {
    is_update_in_progress(service) || service.is_monitored_after_update()
}

/// Describes the host ports of a service.
pub(crate) fn port_claims(spec: &ServiceSpec) -> BTreeSet<String> {
    let ports = spec.ports.iter();
    ports.map(|port| format!("port {}", port.on_host())).collect()
}

/// Describes the host ports of a service, the named volumes that it writes, and its DNS names.
pub(crate) fn claims(spec: &ServiceSpec) -> BTreeSet<String> {
    let mut claims = port_claims(spec);
    let mounts = spec.volumes.iter();
    let written = mounts.filter(|mount| !mount.read_only && !mount.source.is_empty());
    claims.extend(written.map(|mount| format!("volume {}", mount.source)));
    let aliases = spec.networks.iter().flat_map(|member| &member.aliases);
    let short_name = spec.name.strip_prefix(&format!("{}_", spec.stack));
    let names = aliases
        .chain([&spec.hostname])
        .map(String::as_str)
        .chain(short_name);
    let names = names.filter(|name| !name.is_empty() && !name.contains("{{"));
    claims.extend(names.map(|name| format!("the name {name}")));
    claims
}

/// Returns the specs that a service's tasks run with or may start with: the current spec, those of its live
/// tasks, and those to which an update or a deployment returns for as long as it can fail.
pub fn active_specs<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a ServiceSpec> {
    let live = state.users_of::<Task>(service).filter(|task| task.is_live());
    let mut numbers: BTreeSet<u64> = live.map(|task| task.spec_version).collect();
    let rollback = rollback_target(service).filter(|_| is_update_fallible(service));
    numbers.extend(
        service
            .versions
            .last()
            .into_iter()
            .chain(rollback)
            .map(|version| version.number),
    );
    let previous = service
        .fallible_revision()
        .and_then(|part| part.previous.as_ref());
    numbers
        .into_iter()
        .filter_map(|number| service.spec(number))
        .chain(previous)
}

/// Returns the spec that a task was created from, or `None` if that version no longer exists.
pub fn spec_of<'a>(state: &'a State, task: &Task) -> Option<&'a ServiceSpec> {
    state.by_id::<Service>(&task.service_id)?.spec(task.spec_version)
}

/// Returns the newest spec of a task's service, which determines the service's name and allowed clients.
pub fn newest_spec_of<'a>(state: &'a State, task: &Task) -> Option<&'a ServiceSpec> {
    current_spec(state.by_id(&task.service_id)?)
}

/// Returns the key of a slot of the service with this id: the leased one, or the hashed one at feature version 1. Returns
/// `None` while the slot waits for an address.
pub(crate) fn slot_key(state: &State, service_id: &[u8], slot: u32) -> Option<ReplicaSlotKey> {
    if !GatedFeature::AddressLeases.is_enabled(feature_version(state)) {
        return Some(ReplicaSlotKey::hashed(service_id, slot));
    }
    let spec = current_spec(state.by_id::<Service>(service_id)?)?;
    ReplicaSlotKey::leased(state.named::<AddressLease>(&spec.name)?, slot)
}

/// Returns a task's priority. It changes without replacing tasks, so it comes from the service's newest spec.
pub(crate) fn priority_of(state: &State, task: &Task) -> i32 {
    newest_spec_of(state, task).map_or(0, |spec| spec.priority)
}

/// Returns the role in the certificate of a node's key.
pub(crate) fn role_of(key: &NodeKey) -> Option<Role> {
    Some(Certificate::from_der(&key.certificate).ok()?.subject().role)
}
