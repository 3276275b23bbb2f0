//! The filters: each says why a node cannot take a task, and all are asked, so that the reader sees every obstacle.

use std::collections::BTreeMap;
use std::sync::Arc;

use bulkhead_proto::constraint::{Attribute, Constraint, Guards};
use bulkhead_proto::{policy, wire};
use bulkhead_raft::state::State;

use super::board;
use super::grants::{self, Wish};
use super::refusal::Refusal;
use super::room::{Class, Id, Room};
use super::volumes::Held;

/// What a task of a service asks of a node.
#[derive(Debug, Clone)]
pub(crate) struct Request<'a> {
    pub(super) service: Id,
    pub(super) spec: &'a wire::ServiceSpec,
    /// The volumes that it uses and that are somewhere already.
    pub(super) held: Vec<Held>,
    conditions: Vec<Condition>,
    guards: Guards,
    of_host: Vec<Wish<'a>>,
}

/// A constraint, read once for all nodes.
#[derive(Debug, Clone)]
struct Condition {
    text: Arc<str>,
    constraint: Option<Constraint>,
}

impl<'a> Request<'a> {
    /// What a task of this service asks for, if the id is one.
    pub(crate) fn new(state: &State, service: &[u8], spec: &'a wire::ServiceSpec) -> Option<Self> {
        let guards = match spec.secrets.is_empty() {
            true => Guards::Nothing,
            false => Guards::Secret,
        };
        Some(Self {
            service: board::id(service)?,
            spec,
            held: Vec::new(),
            conditions: spec.constraints.iter().map(Condition::of).collect(),
            guards,
            of_host: grants::wishes(state, spec),
        })
    }

    /// The node that has a volume of the task, without which it runs nowhere.
    pub(super) fn holder(&self) -> Option<Id> {
        self.held.iter().find_map(|it| board::id(&it.node))
    }

    /// Whether a constraint or a grant tells nodes from others of their class.
    fn names_nodes(&self) -> bool {
        let mut constraints = self.conditions.iter().filter_map(|it| it.constraint.as_ref());
        constraints.any(|it| matches!(it.attribute, Attribute::Id | Attribute::Hostname))
            || self.of_host.iter().any(Wish::names_nodes)
    }

    /// Whether the node can run the service, whatever else it has to do at the moment.
    pub(crate) fn suits(&self, node: &wire::Node) -> bool {
        unsuited(node, self).next().is_none()
    }

    /// Whether the node is one that the constraints and grants allow.
    pub(crate) fn allows(&self, node: &wire::Node) -> bool {
        let mut conditions = self.conditions.iter();
        conditions.all(|it| it.refusal(node, self.guards).is_none())
            && self.of_host.iter().all(|it| it.refusal(node).is_none())
    }
}

impl Condition {
    /// A constraint that cannot be read holds nowhere: it was meant to keep the task off some node.
    fn of(wire: &wire::Constraint) -> Self {
        let read = Constraint::try_from(wire);
        let text = read
            .as_ref()
            .map_or_else(ToString::to_string, ToString::to_string);
        Self {
            text: text.into(),
            constraint: read.ok(),
        }
    }

    fn refusal(&self, node: &wire::Node, guards: Guards) -> Option<Refusal> {
        let holds = |guards| self.constraint.as_ref().is_some_and(|it| it.holds(node, guards));
        if holds(guards) {
            return None;
        }
        let text = self.text.clone();
        Some(match holds(Guards::Nothing) {
            true => Refusal::SelfReported { text },
            false => Refusal::Constraint { text },
        })
    }
}

/// Whether two versions of a node's record are the same to every filter. When they are not, the leader looks again at the node's tasks and at those
/// that wait. Most changes of a record are about its keys.
pub(crate) fn is_alike(old: &wire::Node, new: &wire::Node) -> bool {
    (old.role, old.status, old.availability) == (new.role, new.status, new.availability)
        && old.companion_role == new.companion_role
        && (&old.labels, &old.description) == (&new.labels, &new.description)
}

/// Whether the node can take the task. What holds for its whole class is looked up in `suits`, and noted there.
pub(super) fn fits(room: &Room, request: &Request<'_>, suits: &mut BTreeMap<Class, bool>) -> bool {
    let look = || request.suits(room.node());
    busy(room, request).next().is_none()
        && match request.names_nodes() {
            true => look(),
            false => *suits.entry(room.facts().class).or_insert_with(look),
        }
}

/// Every reason why the node cannot take the task; none: it can.
pub(super) fn refusals<'r>(room: &'r Room, request: &'r Request<'_>) -> impl Iterator<Item = Refusal> + 'r {
    busy(room, request).chain(unsuited(room.node(), request))
}

/// What stands against the node as it is at the moment: filters of what changes by itself, like room, availability and ports. Each is asked only
/// once its answer is wanted.
pub(super) fn busy<'r>(room: &'r Room, request: &'r Request<'_>) -> impl Iterator<Item = Refusal> + 'r {
    let spec = request.spec;
    let unready = (room.facts().status != wire::NodeStatus::Ready).then_some(Refusal::NotReady);
    let unavailable = match room.facts().availability {
        wire::Availability::Active => None,
        // A record without a decision is not one that invites tasks.
        wire::Availability::Unspecified | wire::Availability::Pause => Some(Refusal::Paused),
        wire::Availability::Drain => Some(Refusal::Draining),
    };
    let reserved = spec.reservation.unwrap_or_default();
    let wanted = reserved.cpu_millis;
    let free = room.free_cpu_millis();
    let cpu = (wanted > free).then_some(Refusal::Cpu { wanted, free });
    let wanted = reserved.memory_bytes;
    let free = room.free_memory_bytes();
    let memory = (wanted > free).then_some(Refusal::Memory { wanted, free });
    let counted = spec.resources.iter().filter_map(|it| {
        let free = room.free(&it.name);
        (it.amount > free).then(|| Refusal::Resource {
            name: it.name.clone(),
            wanted: it.amount,
            free,
        })
    });
    let most = if spec.global { 1 } else { spec.most_per_node };
    let enough =
        (most > 0 && room.replicas(request.service) >= u64::from(most)).then_some(Refusal::Enough { most });
    let ports = spec.ports.iter().map(wire::PublishedPort::on_host);
    let taken = ports.filter(|port| room.port_taken(*port, request.service));
    let volumes = request.held.iter();
    [unready, unavailable, cpu, memory, enough]
        .into_iter()
        .flatten()
        .chain(counted)
        .chain(taken.map(|port| Refusal::HostPort { port }))
        .chain(volumes.filter_map(|held| volume(held, room.node())))
}

/// What stands against the node for as long as its record and the spec stay as they are: filters of what the node is. The answer for one node is
/// taken for all of its class, that is of the same labels and description, but for what names single nodes.
fn unsuited<'r>(node: &'r wire::Node, request: &'r Request<'_>) -> impl Iterator<Item = Refusal> + 'r {
    let conditions = request.conditions.iter();
    conditions
        .filter_map(|it| it.refusal(node, request.guards))
        .chain(request.of_host.iter().filter_map(|it| it.refusal(node)))
        .chain(lacks(node, request.spec))
}

/// What a worker that was not started as root cannot do for a service. Limits that the service did not ask for are left out there.
fn lacks<'r>(node: &'r wire::Node, spec: &'r wire::ServiceSpec) -> impl Iterator<Item = Refusal> + 'r {
    let said = node.description.iter();
    said.flat_map(|said| {
        let limit = spec.limit.unwrap_or_default();
        let limits = [
            ("cpu", said.no_cpu_limit && limit.cpu_millis > 0),
            ("memory", said.no_memory_limit && limit.memory_bytes > 0),
            ("pids", said.no_pids_limit && limit.pids > 0),
        ];
        let limits = limits.into_iter().filter(|(_, lacks)| *lacks);
        let is_called = policy::callers(spec).next().is_some();
        let inside = !spec.calls.is_empty() || is_called || !spec.networks.is_empty();
        let calls = inside || !spec.egress.is_empty() || spec.workload_api || spec.sees_cluster;
        let first = said.first_port;
        let low = spec
            .ports
            .iter()
            .map(|it| it.host)
            .filter(move |port| *port < first);
        low.map(move |port| Refusal::LowPort { port, first })
            .chain(limits.map(|(limited, _)| Refusal::NoLimit { limited }))
            .chain((said.no_calls && calls).then_some(Refusal::NoCalls))
    })
}

fn volume(held: &Held, node: &wire::Node) -> Option<Refusal> {
    let volume = held.volume.clone();
    match &held.node_name {
        _ if held.leaves => Some(Refusal::VolumeLeaves { volume }),
        _ if held.node == node.id => None,
        _ if held.node.is_empty() => {
            let sizeless = node.description.as_ref().is_some_and(|it| it.no_volume_size);
            sizeless.then_some(Refusal::NoVolumeSize { volume })
        }
        Some(home) => Some(Refusal::VolumeElsewhere {
            volume,
            home: home.clone(),
        }),
        None => Some(Refusal::VolumeLost { volume }),
    }
}
