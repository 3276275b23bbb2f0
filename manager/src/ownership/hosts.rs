//! Decides which stack owns a host name, and whether the ports 80 and 443 belong to the sites or to a service.
//!
//! A stack keeps a host name for as long as one of its tasks has a route for it, or the leader may restore such a route.
//! The services outside any stack count as one stack.

use std::collections::BTreeSet;

use bulkhead_proto::Code;
use bulkhead_proto::ingress::{SITE_PORTS, is_wildcard, wildcard_of};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{Change, IngressRoute, Service, ServiceSpec};
use bulkhead_raft::state::{State, current_spec};
use tonic::Status;

use super::ports::{PortOwner, reserved_ports};
use crate::plan::written;
use crate::queries::active_specs;

/// What a service wants, but its stack does not own. The messages name no other stack, and none of its host names.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SiteConflict {
    #[error("the host name {0} overlaps with a route outside of its stack")]
    Host(String),
    #[error("its routes need port {0}, which is {1}")]
    TakenPort(HostPort, PortOwner),
    #[error("it cannot publish port {0}, because routes outside of its stack use that port")]
    RoutedPort(HostPort),
}

impl SiteConflict {
    pub(super) fn status(&self, service: &str) -> Status {
        let hint = match self {
            Self::Host(_) => {
                "use another host name; a name is free once no task has a route for it and no update or deployment can roll back to it, which can take 5 s after one has succeeded"
            }
            Self::TakenPort(..) => {
                "routes use the ports 80 and 443 of every worker; `bulkhead service ls` and `bulkhead grant ls` show who has them"
            }
            Self::RoutedPort(_) => {
                "give the service a route with x-ingress or --ingress, or publish another port"
            }
        };
        Code::InUse.to_status(format!("service {service}: {self}"), hint)
    }
}

/// Returns the active specs of all services that have a route in them.
pub(crate) fn routed_specs(state: &State) -> impl Iterator<Item = &ServiceSpec> {
    let services = state
        .services()
        .filter(|service| service.retained_specs().any(|spec| !spec.ingress.is_empty()));
    services
        .flat_map(|service| active_specs(state, service))
        .filter(|spec| !spec.ingress.is_empty())
}

/// Returns the routes of `spec` whose host name, path or choice of certificate `old` does not have.
pub(crate) fn added_routes<'a>(spec: &'a ServiceSpec, old: Option<&ServiceSpec>) -> Vec<&'a IngressRoute> {
    let known = old.into_iter().flat_map(|old| &old.ingress);
    let known: BTreeSet<_> = known
        .map(|route| (route.location(), &route.certificate))
        .collect();
    spec.ingress
        .iter()
        .filter(|route| !known.contains(&(route.location(), &route.certificate)))
        .collect()
}

/// Returns the host names of the routes that `changes` add.
pub(crate) fn claimed_hosts<'a>(state: &State, changes: &'a [Change]) -> BTreeSet<&'a str> {
    let added = written::<Service>(changes).filter_map(|service| {
        let old = state.by_id::<Service>(&service.id).and_then(current_spec);
        Some(added_routes(current_spec(service)?, old))
    });
    added.flatten().map(|route| route.host.as_str()).collect()
}

/// Returns a conflict between what `spec` adds to `old` and the rest of the cluster. `state` must be the unfiltered state.
pub(crate) fn find_conflict(
    state: &State,
    spec: &ServiceSpec,
    old: Option<&ServiceSpec>,
) -> Option<SiteConflict> {
    let mut foreign = routed_specs(state).filter(|other| other.stack != spec.stack);
    if let Some(port) = spec.published_site_port() {
        let is_new = old.and_then(ServiceSpec::published_site_port).is_none();
        return (is_new && foreign.next().is_some()).then_some(SiteConflict::RoutedPort(port));
    }
    let added = added_routes(spec, old);
    if added.is_empty() {
        return None;
    }
    let taken: BTreeSet<&str> = foreign
        .flat_map(|other| &other.ingress)
        .map(|route| route.host.as_str())
        .collect();
    let covering: BTreeSet<String> = taken.iter().filter_map(|host| wildcard_of(host)).collect();
    let overlaps = |host: &str| match is_wildcard(host) {
        true => covering.contains(host),
        false => taken.contains(host) || wildcard_of(host).is_some_and(|wildcard| taken.contains(&*wildcard)),
    };
    match added.into_iter().find(|route| overlaps(&route.host)) {
        Some(route) => Some(SiteConflict::Host(route.host.clone())),
        None => find_taken_site_port(state, &spec.stack),
    }
}

fn find_taken_site_port(state: &State, stack: &str) -> Option<SiteConflict> {
    let reserved = reserved_ports(state);
    let reserved = SITE_PORTS
        .into_iter()
        .find_map(|port| Some(SiteConflict::TakenPort(port, *reserved.get(&port)?)));
    reserved.or_else(|| {
        let may_publish = |spec: &ServiceSpec| spec.stack != stack && spec.published_site_port().is_some();
        let services = state
            .services()
            .filter(|service| service.retained_specs().any(may_publish));
        let port = services
            .flat_map(|service| active_specs(state, service))
            .find_map(ServiceSpec::published_site_port)?;
        Some(SiteConflict::TakenPort(port, PortOwner::OtherStack))
    })
}

/// Returns whether the sites use the TCP port `number`.
pub(crate) fn is_site_port(number: u32) -> bool {
    SITE_PORTS.contains(&HostPort::from_number(number))
}
