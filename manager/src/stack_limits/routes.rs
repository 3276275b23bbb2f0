//! Limits the inputs from which the managers compute the routes of a stack.
//!
//! The limits on one spec and on one network multiply: 64 aliases, for 256 services in each of 64 networks, for each
//! service on a node. A total for the stack bounds all of these products, however it is distributed.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::limits::{MAX_STACK_CONNECTION_RULES, MAX_STACK_NAMES};
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{Change, Service, ServiceSpec};
use bulkhead_proto::{Code, policy};
use bulkhead_raft::state::{State, StateObject as _, current_spec};
use tonic::Status;

use super::services_of;

/// A total that is limited for each stack.
struct RouteLimit {
    counted: &'static str,
    count: fn(&Service) -> usize,
    limit: usize,
}

const LIMITS: [RouteLimit; 2] = [
    RouteLimit {
        counted: "services, network memberships and aliases",
        count: name_count,
        limit: MAX_STACK_NAMES,
    },
    RouteLimit {
        counted: "upstreams and allowed clients",
        count: rule_count,
        limit: MAX_STACK_CONNECTION_RULES,
    },
];

/// Returns an error for each total that `changes` raise above its limit. `state` must be the unfiltered cluster state.
pub(crate) fn check(state: &State, changes: &[Change]) -> Vec<Status> {
    let mut changed: BTreeMap<&str, BTreeMap<&str, &Service>> = BTreeMap::new();
    for change in changes {
        if let Some(Step::Create(object) | Step::Replace(object)) = &change.change
            && let Some(service) = Service::of(object)
            && let Some(spec) = current_spec(service)
        {
            let of_stack = changed.entry(spec.stack.as_str()).or_default();
            of_stack.insert(spec.name.as_str(), service);
        }
    }
    let mut errors = Vec::new();
    for (stack, changed) in changed {
        let before = services_of(state, stack);
        let mut after = before.clone();
        after.extend(changed);
        for RouteLimit {
            counted,
            count,
            limit,
        } in LIMITS
        {
            let total: usize = after.values().copied().map(count).sum();
            if total > limit && total > before.values().copied().map(count).sum::<usize>() {
                errors.push(Code::OverLimit.to_status(
                    format!("stack {stack} would have {total} {counted}; the limit is {limit}"),
                    "remove services or split the stack; the version of a service that is kept for a rollback counts too",
                ));
            }
        }
    }
    errors
}

fn name_count(service: &Service) -> usize {
    let of_spec = |spec: &ServiceSpec| -> usize {
        spec.networks
            .iter()
            .map(|network| 1 + network.aliases.len())
            .sum()
    };
    1 + specs(service).map(of_spec).max().unwrap_or(0)
}

fn rule_count(service: &Service) -> usize {
    // Each task has the upstreams of its own version.
    let upstreams = specs(service).flat_map(|spec| &spec.upstreams);
    let upstreams: BTreeSet<_> = upstreams
        .map(|upstream| (&upstream.service, upstream.port))
        .collect();
    let clients = specs(service).map(|spec| policy::callers(spec).count());
    upstreams.len() + clients.max().unwrap_or(0)
}

/// Returns all stored specs of a service. An automatic rollback can make an older one current without a request.
fn specs(service: &Service) -> impl Iterator<Item = &ServiceSpec> {
    service
        .versions
        .iter()
        .filter_map(|version| version.spec.as_ref())
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{NetworkMember, ServiceVersion, Upstream};
    use bulkhead_raft::state::{create, replace};

    use super::*;
    use crate::testing;

    fn service(id: u8, specs: Vec<ServiceSpec>) -> Service {
        let version = |(number, spec): (u64, ServiceSpec)| ServiceVersion {
            number,
            spec: Some(ServiceSpec {
                name: format!("shop_s{id}"),
                stack: "shop".into(),
                ..spec
            }),
            created_at: 0,
        };
        Service {
            id: vec![id; 16],
            versions: (1_u64..).zip(specs).map(version).collect(),
            ..Default::default()
        }
    }

    fn allowing(clients: usize) -> ServiceSpec {
        ServiceSpec {
            allow_from: vec!["web".to_owned(); clients],
            ..Default::default()
        }
    }

    #[test]
    fn older_versions_of_a_service_count_toward_the_limits() {
        let with_aliases = |count: usize| ServiceSpec {
            networks: vec![NetworkMember {
                aliases: vec!["www".to_owned(); count],
                ..Default::default()
            }],
            ..Default::default()
        };
        let calling = |port: u32| ServiceSpec {
            upstreams: vec![Upstream {
                service: "db".into(),
                port,
                alias: String::new(),
            }],
            ..allowing(MAX_STACK_CONNECTION_RULES - 1)
        };
        for (specs, errors) in [
            (vec![with_aliases(MAX_STACK_NAMES - 2); 2], 0),
            (vec![with_aliases(MAX_STACK_NAMES - 1), with_aliases(0)], 1),
            (vec![calling(1), calling(1)], 0),
            (vec![calling(1), calling(2)], 1),
        ] {
            assert_eq!(
                check(&State::default(), &[create(service(1, specs))]).len(),
                errors
            );
        }
    }

    #[test]
    fn stack_above_a_limit_may_change_but_not_grow() {
        let with_clients = |count: usize| service(1, vec![allowing(MAX_STACK_CONNECTION_RULES + count)]);
        let state = testing::state([create(with_clients(5))]);
        assert!(check(&state, &[replace(with_clients(5))]).is_empty());
        assert!(check(&state, &[replace(with_clients(4))]).is_empty());
        assert_eq!(check(&state, &[create(service(2, vec![allowing(1)]))]).len(), 1);
    }
}
