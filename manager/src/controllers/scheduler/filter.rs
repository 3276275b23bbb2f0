//! The scheduler's filters. Each returns why a node cannot run a task, and all of them run, so that the user
//! sees every reason.

use std::collections::BTreeMap;
use std::sync::Arc;

use bulkhead_proto::constraint::{NodeAttribute, PlacementConstraint, TaskSecretAccess};
use bulkhead_proto::generic_resource;
use bulkhead_proto::object::noun;
use bulkhead_proto::stack_name::share_command;
use bulkhead_proto::{platform, policy, wire};
use bulkhead_raft::state::State;

use super::cache;
use super::filter_reason::NodeRejectionReason;
use super::grants::{self, HostAccessRequest};
use super::node_info::{Id, NodeEquivalenceClass, NodeInfo};
use super::volumes::VolumeConstraint;
use crate::ownership::withheld_object;

/// The requirements that a service's task places on a node.
#[derive(Debug, Clone)]
pub(crate) struct PlacementRequest<'a> {
    pub(super) service: Id,
    pub(super) spec: &'a wire::ServiceSpec,
    /// Whether the task is a one-off task, to which the limit of replicas per node does not apply.
    pub(super) is_one_off: bool,
    /// The task's volumes that already exist.
    pub(super) volumes: Vec<VolumeConstraint>,
    /// The platforms for which the image is built. Empty if they are unknown, as for an image that a dry run has not pulled.
    image_platforms: Arc<[String]>,
    conditions: Vec<ParsedConstraint>,
    secret_exposure: TaskSecretAccess,
    host_access: Vec<HostAccessRequest<'a>>,
    /// The rejection reason that applies to every node if the task uses an object that another stack has not
    /// shared with its stack.
    missing_consent: Option<NodeRejectionReason>,
    /// Whether some worker could connect the replicas of a service from release 0.1, whose network is optional. Without
    /// such a worker, they still run.
    can_connect_replicas: bool,
}

/// A placement constraint that is parsed once and then evaluated against every node.
#[derive(Debug, Clone)]
struct ParsedConstraint {
    text: Arc<str>,
    constraint: Option<PlacementConstraint>,
}

impl<'a> PlacementRequest<'a> {
    /// Collects the node requirements for a task of this service. Returns `None` if the service id is
    /// malformed.
    pub(crate) fn new(state: &State, service: &[u8], spec: &'a wire::ServiceSpec) -> Option<Self> {
        let secret_exposure = if spec.secrets.is_empty() {
            TaskSecretAccess::NoSecrets
        } else {
            TaskSecretAccess::HasSecrets
        };
        let mut request = Self {
            service: cache::id(service)?,
            spec,
            is_one_off: false,
            volumes: Vec::new(),
            image_platforms: state
                .by_id(&spec.image_id)
                .map(wire::Image::platforms)
                .unwrap_or_default()
                .into(),
            conditions: spec.constraints.iter().map(ParsedConstraint::of).collect(),
            secret_exposure,
            host_access: grants::host_access_requests(state, spec),
            missing_consent: withheld_object(state, service, spec).map(|(kind, name)| {
                NodeRejectionReason::NotShared {
                    what: format!("{} {name}", noun(kind)),
                    command: share_command(kind, &name, &spec.stack),
                }
            }),
            can_connect_replicas: false,
        };
        let has_mesh = |node: &wire::Node| {
            node.role().runs_tasks() && node.description.as_ref().is_some_and(|host| !host.no_mesh)
        };
        request.can_connect_replicas = !spec.global
            && spec.replicas > 1
            && spec.networks.iter().any(|network| network.optional)
            && state
                .all::<wire::Node>()
                .any(|node| has_mesh(node) && request.allows(node));
        Some(request)
    }

    /// Returns the node that hosts one of the task's volumes, which is the only node that can run it.
    pub(super) fn volume_node(&self) -> Option<Id> {
        self.volumes.iter().find_map(|volume| cache::id(&volume.node))
    }

    /// Returns whether a placement constraint or host access grant refers to individual nodes, so that nodes with the
    /// same labels and description must still be checked one by one.
    fn is_node_specific(&self) -> bool {
        let mut constraints = self
            .conditions
            .iter()
            .filter_map(|condition| condition.constraint.as_ref());
        constraints
            .any(|constraint| matches!(constraint.attribute, NodeAttribute::Id | NodeAttribute::Hostname))
            || self.host_access.iter().any(HostAccessRequest::is_node_specific)
    }

    /// Returns whether the node can run the service, regardless of its current load.
    pub(crate) fn suits(&self, node: &wire::Node) -> bool {
        static_reasons(node, self).next().is_none()
    }

    /// Returns a reason why the node could not run the service even without other tasks.
    pub(crate) fn lasting_obstacle(&self, node: &wire::Node) -> Option<String> {
        let reserved = self.spec.reservation.unwrap_or_default();
        let is_too_small = node.description.as_ref().is_some_and(|host| {
            let declared = generic_resource::amounts(&host.resources);
            let mut wanted = generic_resource::amounts(&self.spec.resources).into_iter();
            host.cpu_millis < reserved.cpu_millis
                || host.memory_bytes < reserved.memory_bytes
                || wanted.any(|(name, amount)| declared.get(name).copied().unwrap_or(0) < amount)
        });
        let reason = static_reasons(node, self).next().map(|reason| reason.to_string());
        reason.or_else(|| is_too_small.then(|| "it reserves more than the node has".to_owned()))
    }

    /// Returns whether the service's tasks are allowed on the node: the platform, placement constraints and
    /// host access grants match, and every object that the service uses is available to its stack.
    pub(crate) fn allows(&self, node: &wire::Node) -> bool {
        let mut conditions = self.conditions.iter();
        conditions.all(|condition| condition.check(node, self.secret_exposure).is_none())
            && self.missing_consent.is_none()
            && platform_reasons(node, self).next().is_none()
            && self
                .host_access
                .iter()
                .all(|access| access.filter_reason(node).is_none())
    }
}

impl ParsedConstraint {
    /// Parses a placement constraint. An invalid constraint matches no node, because ignoring it would allow
    /// nodes that the user meant to exclude.
    fn of(wire: &wire::Constraint) -> Self {
        let parsed = PlacementConstraint::try_from(wire);
        let text = parsed
            .as_ref()
            .map_or_else(ToString::to_string, ToString::to_string);
        Self {
            text: text.into(),
            constraint: parsed.ok(),
        }
    }

    fn check(&self, node: &wire::Node, secret_exposure: TaskSecretAccess) -> Option<NodeRejectionReason> {
        let holds = |secret_exposure| {
            self.constraint
                .as_ref()
                .is_some_and(|constraint| constraint.is_satisfied_by(node, secret_exposure))
        };
        if holds(secret_exposure) {
            return None;
        }
        let text = self.text.clone();
        Some(if holds(TaskSecretAccess::NoSecrets) {
            NodeRejectionReason::SelfReported { text }
        } else {
            NodeRejectionReason::Constraint { text }
        })
    }
}

/// Returns whether two versions of a node object give the same result in every scheduler filter. If they do
/// not, the leader reconciles the node's tasks and the pending tasks again. Most updates of a node object
/// change only its keys.
pub(crate) fn is_equivalent_for_scheduling(old: &wire::Node, new: &wire::Node) -> bool {
    (old.role, old.status, old.availability) == (new.role, new.status, new.availability)
        && old.companion_role == new.companion_role
        && old.unknown_volumes == new.unknown_volumes
        && (&old.labels, &old.description) == (&new.labels, &new.description)
}

/// Returns whether the node can run the task. `suits` caches the results of the filters that do not depend on
/// load, for each group of nodes with the same labels and description.
pub(super) fn fits(
    info: &NodeInfo,
    request: &PlacementRequest<'_>,
    suits: &mut BTreeMap<NodeEquivalenceClass, bool>,
) -> bool {
    let check_static = || request.suits(info.node());
    dynamic_reasons(info, request).next().is_none()
        && if request.is_node_specific() {
            check_static()
        } else {
            *suits.entry(info.summary().class).or_insert_with(check_static)
        }
}

/// Returns every reason why the node cannot run the task. Empty if it can.
pub(super) fn filter_reasons<'r>(
    info: &'r NodeInfo,
    request: &'r PlacementRequest<'_>,
) -> impl Iterator<Item = NodeRejectionReason> + 'r {
    dynamic_reasons(info, request).chain(static_reasons(info.node(), request))
}

/// Lazily returns the reasons why the node cannot run the task at the moment, such as insufficient free
/// resources, unavailability or a port in use.
pub(super) fn dynamic_reasons<'r>(
    info: &'r NodeInfo,
    request: &'r PlacementRequest<'_>,
) -> impl Iterator<Item = NodeRejectionReason> + 'r {
    let spec = request.spec;
    let unready = (info.summary().status != wire::NodeStatus::Ready).then_some(NodeRejectionReason::NotReady);
    let unavailable = match info.summary().availability {
        wire::Availability::Active => None,
        // A node with unspecified availability accepts no tasks.
        wire::Availability::Unspecified | wire::Availability::Pause => Some(NodeRejectionReason::Paused),
        wire::Availability::Drain => Some(NodeRejectionReason::Draining),
    };
    let reserved = spec.reservation.unwrap_or_default();
    let wanted = reserved.cpu_millis;
    let free = info.free_cpu_millis();
    let cpu = (wanted > free).then_some(NodeRejectionReason::Cpu { wanted, free });
    let wanted = reserved.memory_bytes;
    let free = info.free_memory_bytes();
    let memory = (wanted > free).then_some(NodeRejectionReason::Memory { wanted, free });
    let reserved_amounts = generic_resource::amounts(&spec.resources);
    let generic_resources = reserved_amounts.into_iter().filter_map(|(name, wanted)| {
        let free = info.free(name);
        (wanted > free).then(|| {
            let name = name.to_owned();
            match info.declared(&name) {
                0 => NodeRejectionReason::NoResource { name, wanted },
                _ => NodeRejectionReason::Resource { name, wanted, free },
            }
        })
    });
    let max_replicas = if request.is_one_off {
        0
    } else if spec.global {
        1
    } else {
        spec.max_replicas_per_node
    };
    let replica_limit = (max_replicas > 0 && info.replicas(request.service) >= u64::from(max_replicas))
        .then_some(NodeRejectionReason::ReplicaLimit { max_replicas });
    let task_share = (!info.has_room_for(&spec.stack)).then_some(NodeRejectionReason::TaskShare);
    let ports = spec.ports.iter().map(wire::PublishedPort::on_host);
    let taken = ports.filter(|port| info.port_taken(*port, request.service));
    let volumes = request.volumes.iter();
    [unready, unavailable, cpu, memory, replica_limit, task_share]
        .into_iter()
        .flatten()
        .chain(generic_resources)
        .chain(taken.map(|port| NodeRejectionReason::HostPort { port }))
        .chain(volumes.filter_map(|constraint| check_volume(constraint, info.node())))
}

/// Returns the reasons why the node cannot run the task regardless of its load. They depend only on the node
/// object and the service spec. They apply to all nodes with the same labels and description, unless the spec
/// refers to individual nodes.
fn static_reasons<'r>(
    node: &'r wire::Node,
    request: &'r PlacementRequest<'_>,
) -> impl Iterator<Item = NodeRejectionReason> + 'r {
    let conditions = request.conditions.iter();
    conditions
        .filter_map(|condition| condition.check(node, request.secret_exposure))
        .chain(
            request
                .host_access
                .iter()
                .filter_map(|access| access.filter_reason(node)),
        )
        .chain(request.missing_consent.clone())
        .chain(platform_reasons(node, request))
        .chain(missing_features(node, request))
}

/// Returns the reasons why the node's platform does not suit the service or its image.
fn platform_reasons(
    node: &wire::Node,
    request: &PlacementRequest<'_>,
) -> impl Iterator<Item = NodeRejectionReason> {
    let actual = platform::linux(node.architecture());
    let (wanted, available) = (&request.spec.platform, &request.image_platforms);
    let other_platform = (!wanted.is_empty() && *wanted != actual).then(|| NodeRejectionReason::Platform {
        wanted: wanted.clone(),
        actual: actual.clone(),
    });
    let no_image =
        (!available.is_empty() && !available.contains(&actual)).then(|| NodeRejectionReason::ImagePlatform {
            available: available.clone(),
            actual,
        });
    other_platform.into_iter().chain(no_image)
}

/// Returns the features that the service needs and that the worker lacks. A default resource limit
/// does not count as needed: the worker runs the task without it.
fn missing_features<'r>(
    node: &'r wire::Node,
    request: &'r PlacementRequest<'_>,
) -> impl Iterator<Item = NodeRejectionReason> + 'r {
    let spec: &'r wire::ServiceSpec = request.spec;
    // A task whose volume is already on a node has no alternative.
    let connects_replicas = request.can_connect_replicas && request.volume_node().is_none();
    let descriptions = node.description.iter();
    descriptions.flat_map(move |description| {
        let limit = spec.limit.unwrap_or_default();
        let limits = [
            ("cpu", description.no_cpu_limit && limit.cpu_millis > 0),
            ("memory", description.no_memory_limit && limit.memory_bytes > 0),
            ("pids", description.no_pids_limit && limit.pids > 0),
        ];
        let limits = limits.into_iter().filter(|(_, lacks)| *lacks);
        let has_clients = policy::callers(spec).next().is_some();
        let has_peers = connects_replicas || spec.networks.iter().any(|network| !network.optional);
        let uses_mesh = !spec.upstreams.is_empty() || has_clients || has_peers;
        let needs_proxy = uses_mesh || !spec.egress.is_empty() || spec.workload_api || spec.cluster_api;
        let first = description.min_published_port;
        let low = spec
            .ports
            .iter()
            .map(|published| published.host)
            .filter(move |port| *port < first);
        let ulimits: &[wire::Ulimit] = if spec.exact_ulimits { &spec.ulimits } else { &[] };
        let exceeded = description.exceeded_ulimits(ulimits);
        low.map(move |port| NodeRejectionReason::LowPort { port, first })
            .chain(limits.map(|(resource_name, _)| NodeRejectionReason::NoLimit { resource_name }))
            .chain(exceeded.map(|limit| NodeRejectionReason::Ulimit { limit }))
            .chain((description.no_mesh && needs_proxy).then_some(NodeRejectionReason::NoMesh))
            .chain(
                (spec.backup.is_some() && !description.has_restic()).then_some(NodeRejectionReason::NoRestic),
            )
    })
}

fn check_volume(constraint: &VolumeConstraint, node: &wire::Node) -> Option<NodeRejectionReason> {
    let volume = constraint.volume.clone();
    if let Some(holder) = constraint.unknown_on.clone() {
        return Some(NodeRejectionReason::VolumeUnknown { volume, holder });
    }
    match &constraint.node_name {
        _ if constraint.removing && constraint.node.is_empty() => {
            Some(NodeRejectionReason::VolumeMissing { volume })
        }
        _ if constraint.removing => Some(NodeRejectionReason::VolumeRemoving { volume }),
        _ if constraint.is_restoring => Some(NodeRejectionReason::VolumeRestoring { volume }),
        _ if constraint.awaits_copies => Some(NodeRejectionReason::VolumeReplicating { volume }),
        _ if constraint.node == node.id => None,
        _ if constraint.node.is_empty() => {
            let lacks_size_limits = node
                .description
                .as_ref()
                .is_some_and(|description| description.no_volume_size);
            lacks_size_limits.then_some(NodeRejectionReason::NoVolumeSize { volume })
        }
        Some(volume_node_name) => Some(NodeRejectionReason::VolumeElsewhere {
            volume,
            volume_node_name: volume_node_name.clone(),
        }),
        None => Some(NodeRejectionReason::VolumeLost { volume }),
    }
}
