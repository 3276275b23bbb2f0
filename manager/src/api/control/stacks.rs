//! Stack deployment. All services of a stack are changed in one transaction.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{DeployStackRequest, Network, Service, ServiceSpec, StackChange, StackProblem};
use bulkhead_proto::{Code, HINT_KEY, ServiceId, limits, selector, status_error};
use bulkhead_raft::state::State;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::change::{PlannedTransaction, conflict_error};
use super::check;
use super::object::{StateObject, current_spec};
use super::services::{self, SpecResolutionContext, check_port_conflicts, in_use, revised};
use crate::controllers::orchestrator::revision;
use crate::controllers::scheduler::{SchedulerCache, explain};
use crate::status_error::failed_precondition;

/// Maximum number of services in a stack. All of them must fit in one transaction.
const MAX_STACK_SERVICES: usize = 256;
/// Maximum number of problems that a dry run reports.
pub(super) const MAX_PROBLEMS: usize = 200;

/// The changes needed to deploy a stack.
#[derive(Debug)]
pub(super) struct StackDeploymentPlan {
    /// The changes to commit. Empty if the deployed stack already matches the request.
    pub(super) plan: PlannedTransaction,
    pub(super) changes: Vec<StackChange>,
    /// All reasons why a real deployment would fail. Empty unless this is a dry run.
    pub(super) problems: Vec<StackProblem>,
}

/// Compares the current stack with the request and returns the changes to apply.
pub(super) fn deploy(
    state: &State,
    request: &DeployStackRequest,
    now_ms: i64,
) -> Result<StackDeploymentPlan, Status> {
    selector::validate_name(&request.stack).map_err(|error| check::bad_name(&error))?;
    if request.services.len() > MAX_STACK_SERVICES {
        return Err(check::over_limit(
            "services",
            &format!("a stack can have at most {MAX_STACK_SERVICES} services"),
        ));
    }
    let of_stack = |service: &&Service| current_spec(service).is_some_and(|spec| spec.stack == request.stack);
    let mut existing: BTreeMap<&str, &Service> = state
        .services()
        .filter(of_stack)
        .filter_map(|service| Some((service.name()?, service)))
        .collect();
    // Skip this request's own changes, so that a retry after a lost response does not conflict with itself.
    let others = existing
        .values()
        .filter(|service| !service.was_last_changed_by(&request.request_id));
    let changed = others.map(|service| service.version()).max();
    if request.if_index > 0 && changed.is_some_and(|index| index > request.if_index) {
        return Err(conflict_error(&format!("stack {}", request.stack)));
    }
    let mut with = SpecResolutionContext {
        dry_run: request.dry_run,
        published_ports: super::egress::published_ports(&request.services),
        ..Default::default()
    };
    with.networks = missing_networks(state, request, &with)?;
    let mut problems = take_problems(&with, "");
    // Expensive to build, so all services share it.
    let cache = request
        .dry_run
        .then(|| SchedulerCache::of(state.unrestricted().clone()));
    let mut changes = Vec::new();
    let mut written: Vec<(Option<&Service>, Service)> = Vec::new();
    let mut specs: Vec<ServiceSpec> = Vec::new();
    let mut names = BTreeSet::new();
    for requested in &request.services {
        if requested.stack != request.stack || !names.insert(&requested.name) {
            let why = format!(
                "service '{}' does not belong to this stack or is listed twice",
                requested.name
            );
            return Err(check::invalid("services", &why));
        }
        let old = existing.remove(&*requested.name);
        let current = old.and_then(current_spec);
        // `service restart` raises this counter, and a stack file cannot set it. Resetting it would replace the tasks again.
        let requested = &ServiceSpec {
            force_update: current
                .map_or(0, |spec| spec.force_update)
                .max(requested.force_update),
            ..requested.clone()
        };
        let resolved = services::resolve(state, requested, current, &with);
        let resolved = with.collect(resolved)?;
        // The check for conflicts takes quadratic time. A list that is too long has its own error.
        let has_few_ports = |spec: &&ServiceSpec| spec.ports.len() <= limits::MAX_SPEC_LIST_ENTRIES;
        if let Some(spec) = resolved.as_ref().filter(has_few_ports) {
            let others = other_stacks(state, &request.stack).chain(&specs);
            with.collect(check_port_conflicts(state, others, spec, &[]))?;
            specs.push(spec.clone());
        }
        // The scheduler must not see an invalid spec. A missing grant does not make it invalid.
        let is_invalid = |error: &Status| status_error::code(error) != Some(Code::Denied);
        let resolved = resolved.filter(|_| !with.errors.borrow().iter().any(is_invalid));
        let new = resolved
            .clone()
            .map(|spec| updated_service(state, request, old, spec, now_ms));
        let new = with.collect(new.transpose())?.flatten();
        problems.extend(take_problems(&with, &requested.name));
        problems.truncate(MAX_PROBLEMS);
        let Some((new, spec)) = new.zip(resolved) else {
            continue;
        };
        if old == Some(&new) {
            continue;
        }
        let number = |service: &Service| service.versions.last().map(|version| version.number);
        let replaces_tasks = old.is_none_or(|old| number(old) != number(&new));
        let cache = cache.as_ref().filter(|_| replaces_tasks);
        changes.push(StackChange {
            placement: cache.and_then(|cache| Some(explain(cache, &new.id, &spec, None)?.placement())),
            before: old.and_then(current_spec).cloned(),
            after: Some(spec),
            replaces_tasks,
            orphaned: false,
        });
        written.push((old, new));
    }
    for old in existing.into_values().filter(|old| !old.removing) {
        if request.prune {
            written.push((Some(old), revision::remove(old)));
        } else if let Some(kept) = current_spec(old) {
            with.collect(check_port_conflicts(state, specs.iter(), kept, &[]))?;
            problems.extend(take_problems(&with, &kept.name));
            specs.push(kept.clone());
        }
        changes.push(StackChange {
            before: current_spec(old).cloned(),
            after: None,
            orphaned: !request.prune,
            ..Default::default()
        });
    }
    with.collect(super::networks::check_capacity(
        other_stacks(state, &request.stack),
        &specs,
    ))?;
    problems.extend(take_problems(&with, ""));
    problems.truncate(MAX_PROBLEMS);
    let plan = build_plan(state, with.networks, written);
    Ok(StackDeploymentPlan {
        plan,
        changes,
        problems,
    })
}

/// Returns the existing service `old`, or a new service, with `spec` as its newest version.
fn updated_service(
    state: &State,
    request: &DeployStackRequest,
    old: Option<&Service>,
    spec: ServiceSpec,
    now_ms: i64,
) -> Result<Service, Status> {
    let name = spec.name.clone();
    let Some(old) = old else {
        let id = ServiceId::from_bytes(derived_id(&request.request_id, &name));
        return Ok(revision::create(id, spec, now_ms));
    };
    revised(state, old, spec, now_ms).map_err(|error| {
        let why = format!("{name}: {error}");
        failed_precondition(Code::Invalid, why, "check the stack with `bulkhead stack ps`")
    })
}

/// Removes the errors that a dry run has collected, and returns them as problems of `service`.
fn take_problems(with: &SpecResolutionContext, service: &str) -> Vec<StackProblem> {
    let errors = with.errors.take();
    errors.iter().map(|status| to_problem(service, status)).collect()
}

/// Converts an error to a problem of `service`, or of the whole stack if `service` is empty.
pub(super) fn to_problem(service: &str, status: &Status) -> StackProblem {
    let hint = status.metadata().get_bin(HINT_KEY);
    let hint = hint.and_then(|hint| hint.to_bytes().ok()).unwrap_or_default();
    StackProblem {
        service: service.chars().take(limits::MAX_NAME_CHARS).collect(),
        code: status_error::code(status)
            .unwrap_or(Code::Invalid)
            .as_str()
            .to_owned(),
        message: status.message().to_owned(),
        hint: String::from_utf8_lossy(&hint).into_owned(),
    }
}

/// Returns a plan that creates `networks` and creates or replaces each service.
fn build_plan(
    state: &State,
    networks: Vec<Network>,
    services: Vec<(Option<&Service>, Service)>,
) -> PlannedTransaction {
    let mut plan = networks
        .into_iter()
        .fold(PlannedTransaction::default(), PlannedTransaction::create);
    // Trim the version history if the services would not otherwise fit in one transaction.
    let bytes: usize = services.iter().map(|(_, new)| new.encoded_len()).sum();
    for (old, mut new) in services {
        if bytes > limits::MAX_TRANSACTION_BYTES / 2 {
            let needed = in_use(state, &new);
            revision::prune_versions(&mut new, &needed);
        }
        plan = match old {
            None => plan.create(new),
            Some(old) => plan.unless_changed(old).replace(new),
        };
    }
    plan
}

/// Returns the networks to create: those that have the stack's prefix, are used by its services, and do not
/// exist yet.
fn missing_networks(
    state: &State,
    request: &DeployStackRequest,
    with: &SpecResolutionContext,
) -> Result<Vec<Network>, Status> {
    let stack_prefix = format!("{}_", request.stack);
    let named = request.services.iter().flat_map(|spec| &spec.networks);
    let names = named
        .map(|network| &*network.name)
        .filter(|name| name.starts_with(&stack_prefix));
    let missing: BTreeSet<&str> = names
        .filter(|name| state.named::<Network>(name).is_none())
        .collect();
    let new_network = |name: &str| {
        with.collect(super::networks::check_name(name))?;
        Ok(Network {
            id: derived_id(&request.request_id, &format!("network {name}")).to_vec(),
            name: name.to_owned(),
            stack: request.stack.clone(),
            ..Default::default()
        })
    };
    missing.into_iter().map(new_network).collect()
}

/// Returns the specs of all services that do not belong to `stack`.
fn other_stacks<'a>(state: &'a State, stack: &'a str) -> impl Iterator<Item = &'a ServiceSpec> {
    let specs = state.unrestricted().services().filter_map(current_spec);
    specs.filter(move |spec| spec.stack != stack)
}

/// Derives an id from the request id, so that a retry yields the same id.
pub(super) fn derived_id(request: &[u8], what: &str) -> [u8; 16] {
    let digest = Sha256::new()
        .chain_update(b"bulkhead stack 1\0")
        .chain_update(request)
        .chain_update(what)
        .finalize();
    *digest
        .first_chunk()
        .expect("a SHA-256 digest has at least 16 bytes")
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{BindMount, NetworkMember, PublishedPort};

    use super::super::object::find;
    use super::super::testing::{apply_plan, assert_error, image, service, state};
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

    /// Returns a short description of each change of a deployment: the service name and the action.
    fn summarize(deployment: &StackDeploymentPlan) -> Vec<String> {
        let one = |change: &StackChange| {
            let spec = change
                .after
                .as_ref()
                .or(change.before.as_ref())
                .expect("a change has an old or a new spec");
            let word = match (&change.before, &change.after) {
                (None, _) => "new",
                (_, None) if change.orphaned => "stays",
                (_, None) => "goes",
                _ if change.replaces_tasks => "replaced",
                _ => "changed",
            };
            format!("{} {word}", spec.name.trim_start_matches("shop_"))
        };
        deployment.changes.iter().map(one).collect()
    }

    #[test]
    fn deploying_an_unchanged_stack_does_not_restart_a_restarted_service_again() {
        let mut state = state([image(1, "web:1")]);
        let restarted = ServiceSpec {
            force_update: 1,
            ..spec("web", &[])
        };
        let first = request(5, vec![restarted]);
        let deployment = deploy(&state, &first, 7).expect("the stack is valid");
        apply_plan(&mut state, &first.request_id, deployment.plan);
        let again = deploy(&state, &request(6, vec![spec("web", &[])]), 8).expect("the stack is valid");
        assert!(again.changes.is_empty());
    }

    #[test]
    fn stack_deploy_applies_changes_and_is_idempotent() {
        let mut state = state([image(1, "web:1"), image(2, "web:2")]);
        let first = request(
            5,
            vec![spec("web", &["shop_default"]), spec("db", &["shop_default"])],
        );
        let deployment = deploy(&state, &first, 7).expect("a good stack");
        assert_eq!(summarize(&deployment), ["web new", "db new"]);
        apply_plan(&mut state, &first.request_id, deployment.plan);
        assert_eq!(
            find::<Network>(&state, "shop_default").expect("created").stack,
            "shop"
        );
        let again = deploy(&state, &request(6, first.services.clone()), 8).expect("the same");
        assert!(again.plan.changes.is_empty() && again.changes.is_empty());

        let mut scaled = first.services.clone();
        scaled[0].replicas = 3;
        scaled[1].image_name = "web:2".into();
        assert_eq!(
            summarize(&deploy(&state, &request(6, scaled), 8).expect("good")),
            ["web changed", "db replaced"]
        );
        let fewer = request(6, vec![first.services[0].clone()]);
        assert_eq!(summarize(&deploy(&state, &fewer, 8).expect("good")), ["db stays"]);
        let prune = DeployStackRequest { prune: true, ..fewer };
        assert_eq!(summarize(&deploy(&state, &prune, 8).expect("good")), ["db goes"]);
        let retried = DeployStackRequest {
            if_index: 1,
            ..first.clone()
        };
        assert!(
            deploy(&state, &retried, 8).is_ok(),
            "a retry does not conflict with its own changes"
        );
        let late = DeployStackRequest { if_index: 1, ..prune };
        assert_error(
            &deploy(&state, &late, 8).expect_err("it changed"),
            Code::Conflict,
            "stack shop",
            "inspect it again",
        );
    }

    #[test]
    fn dry_run_reports_every_problem_of_every_service() {
        let ports = vec![PublishedPort {
            host: 80,
            target: 80,
            ..Default::default()
        }];
        let directory = |path: &str| BindMount {
            source: path.into(),
            path: path.into(),
            read_only: true,
        };
        let services = vec![
            ServiceSpec {
                replicas: limits::MAX_REPLICAS + 1,
                ports: ports.clone(),
                bind_mounts: vec![directory("/srv/a"), directory("/srv/b")],
                ..spec("a", &["nowhere"])
            },
            ServiceSpec {
                ports,
                ..spec("b", &[])
            },
            spec("c", &[]),
        ];
        let dry_run = DeployStackRequest {
            dry_run: true,
            ..request(5, services)
        };
        let deployment = deploy(&state([]), &dry_run, 7).expect("problems are part of the result");
        let problems = deployment.problems.iter();
        let found: Vec<_> = problems
            .map(|problem| (&*problem.service, &*problem.code))
            .collect();
        let expected = [
            ("shop_a", Code::BadField),
            ("shop_a", Code::UnknownReference),
            ("shop_a", Code::Denied),
            ("shop_a", Code::Denied),
            ("shop_b", Code::InUse),
        ];
        assert_eq!(found, expected.map(|(service, code)| (service, code.as_str())));
        assert_eq!(
            deployment.problems[3].hint,
            "bulkhead grant create bind-mount /srv/b --stack shop --read-only"
        );
        assert_eq!(summarize(&deployment), ["c new"]);
    }

    #[test]
    fn stack_deploy_is_rejected_entirely_if_one_service_is_invalid() {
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
                "shop_a already publishes port 81",
            ),
            (
                vec![port("a", 80)],
                Code::InUse,
                "other already publishes port 80",
            ),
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
                "does not belong to this stack",
            ),
        ] {
            let status = deploy(&state, &request(5, services), 7).expect_err(part);
            assert_error(&status, code, part, "");
        }
    }
}
