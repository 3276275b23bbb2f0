//! Stacks: the services of an application, changed together or not at all.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{DeployStackRequest, Network, Service, ServiceSpec, StackChange};
use bulkhead_proto::{Code, ServiceId, limits, selector};
use bulkhead_raft::state::State;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::change::{Plan, overtaken};
use super::check;
use super::object::{Stored, newest};
use super::services::{self, With, free_ports, in_use, revised};
use crate::orchestrator::revision;
use crate::refusal::unmet;
use crate::scheduler::{Board, explain};

/// Services of one stack. All of them are in one transaction.
const SERVICES: usize = 256;

/// What a request comes to.
#[derive(Debug)]
pub(super) struct Deployment {
    /// Nothing in it: all is as the request wants it.
    pub(super) plan: Plan,
    pub(super) changes: Vec<StackChange>,
}

/// Compares a stack with what it is to be.
pub(super) fn deploy(state: &State, request: &DeployStackRequest, now_ms: i64) -> Result<Deployment, Status> {
    selector::name(&request.stack).map_err(|error| check::bad_name(&error))?;
    if request.services.len() > SERVICES {
        return Err(check::over(
            "services",
            &format!("a stack has {SERVICES} at most"),
        ));
    }
    let of_stack = |service: &&Service| newest(service).is_some_and(|spec| spec.stack == request.stack);
    let mut standing: BTreeMap<&str, &Service> = state
        .services()
        .filter(of_stack)
        .filter_map(|service| Some((service.name()?, service)))
        .collect();
    // A retry whose first answer was lost finds its own work.
    let others = standing
        .values()
        .filter(|it| !it.was_made_by(&request.request_id));
    let changed = others.map(|it| it.version()).max();
    if request.if_index > 0 && changed.is_some_and(|index| index > request.if_index) {
        return Err(overtaken(&format!("stack {}", request.stack)));
    }
    let with = With {
        networks: networks(state, request)?,
        dry_run: request.dry_run,
    };
    // Large, and the same for all of them.
    let board = request.dry_run.then(|| Board::of(state.clone()));
    let mut changes = Vec::new();
    let mut written: Vec<(Option<&Service>, Service)> = Vec::new();
    let mut specs: Vec<ServiceSpec> = Vec::new();
    let mut names = BTreeSet::new();
    for asked in &request.services {
        if asked.stack != request.stack || !names.insert(&asked.name) {
            let why = format!("'{}' is not of this stack, or is listed twice", asked.name);
            return Err(check::invalid("services", &why));
        }
        let old = standing.remove(&*asked.name);
        let spec = services::resolve(state, asked, old.and_then(newest), &with)?;
        specs.push(spec.clone());
        let new = match old {
            Some(old) => revised(state, old, spec.clone(), now_ms).map_err(|error| {
                let why = format!("{}: {error}", spec.name);
                unmet(Code::Invalid, why, "look with `bulkhead stack ps`")
            })?,
            None => {
                let id = ServiceId::from_bytes(derived_id(&request.request_id, &spec.name));
                revision::create(id, spec.clone(), now_ms)
            }
        };
        if old == Some(&new) {
            continue;
        }
        let number = |it: &Service| it.versions.last().map(|version| version.number);
        let replaces_tasks = old.is_none_or(|old| number(old) != number(&new));
        let board = board.as_ref().filter(|_| replaces_tasks);
        changes.push(StackChange {
            placement: board.and_then(|board| Some(explain(board, &new.id, &spec, None)?.placement())),
            before: old.and_then(newest).cloned(),
            after: Some(spec),
            replaces_tasks,
            stays: false,
        });
        written.push((old, new));
    }
    for old in standing.into_values().filter(|old| !old.removing) {
        if request.prune {
            written.push((Some(old), revision::remove(old)));
        } else {
            specs.extend(newest(old).cloned());
        }
        changes.push(StackChange {
            before: newest(old).cloned(),
            after: None,
            stays: !request.prune,
            ..Default::default()
        });
    }
    check_ports(state, &request.stack, &specs)?;
    let plan = write(state, with.networks, written);
    Ok(Deployment { plan, changes })
}

/// The plan that makes these networks, and writes each service in the place of the one before it, if there is one.
fn write(state: &State, networks: Vec<Network>, services: Vec<(Option<&Service>, Service)>) -> Plan {
    let mut plan = networks.into_iter().fold(Plan::default(), Plan::create);
    // What was before is history, and goes where all of it does not fit one transaction.
    let bytes: usize = services.iter().map(|(_, new)| new.encoded_len()).sum();
    for (old, mut new) in services {
        if bytes > limits::TRANSACTION_BYTES / 2 {
            let needed = in_use(state, &new);
            revision::shorten(&mut new, &needed);
        }
        plan = match old {
            None => plan.create(new),
            Some(old) => plan.unless_changed(old).replace(new),
        };
    }
    plan
}

/// The networks that are made with the stack: those of it that its services name, and that are not there.
fn networks(state: &State, request: &DeployStackRequest) -> Result<Vec<Network>, Status> {
    let own = format!("{}_", request.stack);
    let named = request.services.iter().flat_map(|spec| &spec.networks);
    let names = named.map(|it| &*it.name).filter(|name| name.starts_with(&own));
    let missing: BTreeSet<&str> = names.filter(|it| state.named::<Network>(it).is_none()).collect();
    let make = |name: &str| {
        super::networks::check_name(name)?;
        Ok(Network {
            id: derived_id(&request.request_id, &format!("network {name}")).to_vec(),
            name: name.to_owned(),
            stack: request.stack.clone(),
            ..Default::default()
        })
    };
    missing.into_iter().map(make).collect()
}

/// Every port is one service's, also among those that are new.
fn check_ports(state: &State, stack: &str, specs: &[ServiceSpec]) -> Result<(), Status> {
    let others = || state.services().filter_map(newest).filter(|it| it.stack != stack);
    for (number, spec) in specs.iter().enumerate() {
        free_ports(others().chain(&specs[..number]), spec, &[])?;
    }
    super::networks::check_rooms(others(), specs)
}

/// An id that a retry of the request finds again.
fn derived_id(request: &[u8], what: &str) -> [u8; 16] {
    let digest = Sha256::new()
        .chain_update(b"bulkhead stack 1\0")
        .chain_update(request)
        .chain_update(what)
        .finalize();
    *digest.first_chunk().expect("32 bytes begin with 16")
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{NetworkMember, PublishedPort};

    use super::super::object::find;
    use super::super::testing::{applied, image, refused, service, state};
    use super::*;

    fn spec(name: &str, networks: &[&str]) -> ServiceSpec {
        let network = |name: &&str| NetworkMember {
            name: (*name).into(),
            ..Default::default()
        };
        ServiceSpec {
            name: format!("shop_{name}"),
            stack: "shop".into(),
            replicas: 1,
            image_name: "web:1".into(),
            networks: networks.iter().map(network).collect(),
            ..Default::default()
        }
    }

    fn request(id: u8, services: Vec<ServiceSpec>) -> DeployStackRequest {
        DeployStackRequest {
            request_id: vec![id; 16],
            stack: "shop".into(),
            services,
            ..Default::default()
        }
    }

    /// Each change in a word.
    fn said(deployment: &Deployment) -> Vec<String> {
        let one = |change: &StackChange| {
            let spec = change
                .after
                .as_ref()
                .or(change.before.as_ref())
                .expect("one of them");
            let word = match (&change.before, &change.after) {
                (None, _) => "new",
                (_, None) if change.stays => "stays",
                (_, None) => "goes",
                _ if change.replaces_tasks => "replaced",
                _ => "changed",
            };
            format!("{} {word}", spec.name.trim_start_matches("shop_"))
        };
        deployment.changes.iter().map(one).collect()
    }

    #[test]
    fn a_stack_becomes_what_its_file_says_and_then_nothing_changes() {
        let mut state = state([image(1, "web:1"), image(2, "web:2")]);
        let first = request(
            5,
            vec![spec("web", &["shop_default"]), spec("db", &["shop_default"])],
        );
        let made = deploy(&state, &first, 7).expect("a good stack");
        assert_eq!(said(&made), ["web new", "db new"]);
        applied(&mut state, &first.request_id, made.plan);
        assert_eq!(
            find::<Network>(&state, "shop_default").expect("made").stack,
            "shop"
        );
        let again = deploy(&state, &request(6, first.services.clone()), 8).expect("the same");
        assert!(again.plan.changes.is_empty() && again.changes.is_empty());

        let mut scaled = first.services.clone();
        scaled[0].replicas = 3;
        scaled[1].image_name = "web:2".into();
        assert_eq!(
            said(&deploy(&state, &request(6, scaled), 8).expect("good")),
            ["web changed", "db replaced"]
        );
        let fewer = request(6, vec![first.services[0].clone()]);
        assert_eq!(said(&deploy(&state, &fewer, 8).expect("good")), ["db stays"]);
        let prune = DeployStackRequest { prune: true, ..fewer };
        assert_eq!(said(&deploy(&state, &prune, 8).expect("good")), ["db goes"]);
        let retried = DeployStackRequest {
            if_index: 1,
            ..first.clone()
        };
        assert!(
            deploy(&state, &retried, 8).is_ok(),
            "what it finds changed is its own"
        );
        let late = DeployStackRequest { if_index: 1, ..prune };
        refused(
            &deploy(&state, &late, 8).expect_err("it changed"),
            Code::Conflict,
            "stack shop",
            "look at it again",
        );
    }

    #[test]
    fn nothing_is_deployed_by_halves() {
        let state = state([
            image(1, "web:1"),
            service(9, "other", 1, |spec| {
                spec.ports = vec![PublishedPort {
                    host: 80,
                    target: 80,
                    ..Default::default()
                }];
                spec.image_id = vec![1; 16];
            }),
        ]);
        let port = |name: &str, host| ServiceSpec {
            ports: vec![PublishedPort {
                host,
                target: 80,
                ..Default::default()
            }],
            ..spec(name, &[])
        };
        for (services, code, part) in [
            (
                vec![port("a", 81), port("b", 81)],
                Code::InUse,
                "shop_a publishes port 81",
            ),
            (vec![port("a", 80)], Code::InUse, "other publishes port 80"),
            (
                vec![spec("a", &["nowhere"])],
                Code::UnknownReference,
                "no network 'nowhere'",
            ),
            (vec![spec("a", &[]), spec("a", &[])], Code::BadField, "twice"),
            (
                vec![ServiceSpec {
                    stack: "x".into(),
                    ..spec("a", &[])
                }],
                Code::BadField,
                "not of this stack",
            ),
        ] {
            let status = deploy(&state, &request(5, services), 7).expect_err(part);
            refused(&status, code, part, "");
        }
    }
}
