//! Chooses the host ports that services leave to the managers. See `docs/decisions/0091-assigned-ports-and-named-networks.md`.
//!
//! The number is stored in the spec, so an assigned port has an owner and counts toward a stack's limits like any other.

use std::collections::BTreeSet;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits::MAX_SPEC_LIST_ENTRIES;
use bulkhead_proto::wire::{Change, PortRange, PortRanges, PublishedPort, Service, ServiceSpec, Stack};
use bulkhead_proto::{Code, Digest};
use bulkhead_raft::state::{State, current_spec};
use tonic::Status;

use super::ports::reserved_ports;
use crate::plan::written;
use crate::queries::{active_specs, feature_version};
use crate::stack_limits::limits_of;

/// Swarm's range for assigned ports. It ends below the ports that Linux gives to outgoing connections.
const DEFAULT_RANGE: PortRange = PortRange {
    first: 30_000,
    last: 32_767,
};

/// Gives each assigned port of `spec` a number: the one that it has in `current`, or else a free one. `siblings` are the
/// services of the same request.
pub(crate) fn assign<'a>(
    state: &State,
    spec: &mut ServiceSpec,
    current: Option<&ServiceSpec>,
    siblings: impl Iterator<Item = &'a ServiceSpec>,
) -> Result<(), Status> {
    // Validation rejects a longer list.
    if spec.ports.len() > MAX_SPEC_LIST_ENTRIES || !spec.ports.iter().any(PublishedPort::is_assigned) {
        return Ok(());
    }
    let state = state.unrestricted();
    GatedFeature::AssignedPorts.require(feature_version(state))?;
    // A rollback requests the numbers that the service once had.
    let former = Vec::from_iter(spec.ports.iter().map(|port| port.host));
    keep_numbers(&mut spec.ports, current.map_or(&[][..], |current| &current.ports));
    if spec.ports.iter().all(|port| port.host != 0) {
        return Ok(());
    }
    let mut pool = PortPool::new(state, spec);
    for sibling in siblings.filter(|sibling| sibling.name != spec.name) {
        pool.taken.extend(numbers(sibling));
    }
    for (port, former) in spec.ports.iter_mut().zip(former) {
        if port.host == 0 {
            port.host = pool.take(port, former)?;
        }
    }
    Ok(())
}

/// Gives each assigned port the number that it has in `current`, or 0. The number also survives a change of the port's
/// mode or address, and of its range if that still contains it.
fn keep_numbers(ports: &mut [PublishedPort], current: &[PublishedPort]) {
    for port in ports.iter_mut().filter(|port| port.is_assigned()) {
        (port.host, port.assigned) = (0, true);
    }
    let mut unmatched = Vec::from_iter(current);
    for must_be_equal in [true, false] {
        for port in ports.iter_mut().filter(|port| port.host == 0) {
            let position = unmatched.iter().position(|old| {
                (old.assigned || port.host_range.is_some())
                    && (old.target, old.udp) == (port.target, port.udp)
                    && port.assignable_range().contains(old.host)
                    && (!must_be_equal || old.as_requested() == port.as_requested())
            });
            port.host = position.map_or(0, |position| unmatched.remove(position).host);
        }
        unmatched.retain(|old| !ports.contains(old));
    }
}

/// The ports from which one service gets new numbers.
struct PortPool<'a> {
    /// The limit of the service's stack.
    limit: Option<&'a PortRanges>,
    /// The numbers that are in use or reserved, each with whether it is for UDP.
    taken: BTreeSet<(u32, bool)>,
    /// The free numbers that come last: another service may roll back to them, or they are set aside for another stack.
    avoided: BTreeSet<u32>,
    /// The start of the search in [`DEFAULT_RANGE`]. It differs between services, so that concurrent requests rarely
    /// conflict, and the clients of a removed service rarely reach the next new one.
    start: u32,
}

impl<'a> PortPool<'a> {
    fn new(state: &'a State, spec: &ServiceSpec) -> Self {
        let mut taken = taken_numbers(state, &spec.name);
        taken.extend(numbers(spec));
        let retained = other_services(state, &spec.name).flat_map(Service::retained_specs);
        let mut avoided = BTreeSet::from_iter(retained.flat_map(numbers).map(|(number, _)| number));
        let stacks = state.all::<Stack>().filter(|stack| stack.name != spec.stack);
        for limit in stacks.filter_map(|stack| stack.limits.as_ref()?.ports.as_ref()) {
            if *limit != PortRanges::all() {
                avoided.extend(intersection(DEFAULT_RANGE, limit));
            }
        }
        let digest = Digest::of(spec.name.as_bytes());
        let offset = u32::from(u16::from_be_bytes([digest.as_bytes()[0], digest.as_bytes()[1]]));
        Self {
            limit: limits_of(state, &spec.stack).and_then(|limits| limits.ports.as_ref()),
            taken,
            avoided,
            start: DEFAULT_RANGE.first + offset % (DEFAULT_RANGE.last - DEFAULT_RANGE.first + 1),
        }
    }

    /// Takes a free number for `port`, preferably `former`.
    fn take(&mut self, port: &PublishedPort, former: u32) -> Result<u32, Status> {
        let whole = match (port.host_range, self.limit) {
            (None, None) => DEFAULT_RANGE,
            _ => port.assignable_range(),
        };
        let mut ranges = Vec::new();
        if whole.contains(former) {
            ranges.push(PortRange {
                first: former,
                last: former,
            });
        }
        if port.host_range.is_none() {
            ranges.extend([
                PortRange {
                    first: self.start,
                    ..DEFAULT_RANGE
                },
                DEFAULT_RANGE,
            ]);
        }
        ranges.push(whole);
        let all = PortRanges::all();
        let allowed = self.limit.unwrap_or(&all);
        let free = || {
            let candidates = ranges.iter().flat_map(|range| intersection(*range, allowed));
            candidates.filter(|number| !self.taken.contains(&(*number, port.udp)))
        };
        let best = free().find(|number| *number == former || !self.avoided.contains(number));
        let Some(number) = best.or_else(|| free().next()) else {
            let what = format!("no host port in {whole} is free for port {}", port.target);
            return Err(match self.limit {
                None => Code::InUse.to_status(what, "specify another host port or range"),
                Some(_) => Code::StackLimit.to_status(
                    format!("{what} within the stack's limit 'ports'"),
                    "specify a host port within the limit, or ask an administrator to extend it with `bulkhead stack limit --ports`",
                ),
            });
        };
        self.taken.insert((number, port.udp));
        Ok(number)
    }
}

fn intersection(range: PortRange, allowed: &PortRanges) -> impl Iterator<Item = u32> {
    let allowed = allowed.ranges.iter();
    allowed.flat_map(move |other| range.first.max(other.first)..=range.last.min(other.last))
}

fn numbers(spec: &ServiceSpec) -> impl Iterator<Item = (u32, bool)> {
    spec.ports
        .iter()
        .take(MAX_SPEC_LIST_ENTRIES)
        .map(|port| (port.host, port.udp))
}

fn other_services<'a>(state: &'a State, name: &str) -> impl Iterator<Item = &'a Service> {
    state
        .services()
        .filter(move |service| current_spec(service).is_some_and(|spec| spec.name != name))
}

/// Returns the ports that have another owner than the service `name`.
fn taken_numbers(state: &State, name: &str) -> BTreeSet<(u32, bool)> {
    let reserved = reserved_ports(state).into_keys();
    let reserved = reserved.map(|port| (u32::from(port.port()), port.is_udp()));
    let specs = other_services(state, name).flat_map(|service| active_specs(state, service));
    specs.flat_map(numbers).chain(reserved).collect()
}

/// Returns the name of each service to which `changes` assign new ports, with those ports.
pub(crate) fn newly_assigned<'a>(
    state: &State,
    changes: &'a [Change],
) -> Vec<(&'a str, BTreeSet<(u32, bool)>)> {
    let of_service = |service: &'a Service| {
        let spec = current_spec(service)?;
        let old = state.by_id::<Service>(&service.id).and_then(current_spec);
        let assigned = spec.ports.iter().filter(|port| port.assigned);
        let mut new = BTreeSet::from_iter(assigned.map(|port| (port.host, port.udp)));
        for number in old.into_iter().flat_map(numbers) {
            new.remove(&number);
        }
        (!new.is_empty()).then_some((spec.name.as_str(), new))
    };
    written::<Service>(changes).filter_map(of_service).collect()
}

/// Returns whether a port that `changes` assign has been taken since they were planned. `state` must be the unfiltered state.
pub(crate) fn is_outdated(state: &State, changes: &[Change]) -> bool {
    let assigned = newly_assigned(state, changes);
    assigned
        .iter()
        .any(|(name, new)| !new.is_disjoint(&taken_numbers(state, name)))
}
