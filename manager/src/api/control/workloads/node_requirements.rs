//! Makes a service's ulimits, and the network between its replicas, binding for the scheduler.
//!
//! Release 0.1 ran a task without them on a node that lacked them. Its services keep that behavior, and have the
//! condition `ServiceSettingNotApplied`, until a request changes their ulimits or adds replicas.

use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Node, Service, ServiceSpec, Task};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::controllers::scheduler::PlacementRequest;
use crate::queries::feature_version;

/// Sets `exact_ulimits`, and makes the networks of several replicas required. `current` is the service's existing spec.
///
/// # Errors
/// Fails if a node lacks a new requirement, and the scheduler could not avoid that node or would only stop its task.
pub(super) fn apply(
    state: &State,
    spec: &mut ServiceSpec,
    current: Option<&ServiceSpec>,
) -> Result<(), Status> {
    let state = state.unrestricted();
    require_network_for_new_replicas(spec, current);
    match current.filter(|old| old.ulimits == spec.ulimits) {
        Some(old) => spec.exact_ulimits = old.exact_ulimits,
        None if spec.ulimits.is_empty() => spec.exact_ulimits = false,
        None => {
            spec.exact_ulimits = GatedFeature::ExactUlimits.is_enabled(feature_version(state));
            check_ulimits(state, spec)?;
        }
    }
    if requires_network(spec) && current.is_some_and(|old| !requires_network(old)) {
        check_running_tasks_have_mesh(state, spec)?;
    }
    Ok(())
}

/// Returns a resolved spec with another number of replicas, as a request for that number would store it.
pub(super) fn with_replicas(spec: &ServiceSpec, replicas: u32) -> ServiceSpec {
    let mut scaled = ServiceSpec {
        replicas,
        ..spec.clone()
    };
    require_network_for_new_replicas(&mut scaled, Some(spec));
    scaled
}

fn require_network_for_new_replicas(spec: &mut ServiceSpec, current: Option<&ServiceSpec>) {
    let max_replicas = |spec: &ServiceSpec| if spec.global { u32::MAX } else { spec.replicas };
    let tolerant = current.filter(|old| old.networks.iter().any(|network| network.optional));
    if max_replicas(spec) > tolerant.map_or(1, max_replicas).max(1) {
        for network in &mut spec.networks {
            network.optional = false;
        }
    }
}

fn requires_network(spec: &ServiceSpec) -> bool {
    spec.networks.iter().any(|network| !network.optional)
}

fn check_ulimits(state: &State, spec: &ServiceSpec) -> Result<(), Status> {
    // A global service is meant for all of its nodes, so the scheduler must not skip one.
    if spec.exact_ulimits && !spec.global {
        return Ok(());
    }
    let workers = state.nodes().filter(|node| node.role().runs_tasks());
    let lacking = allowed(state, spec, workers).find_map(|node| {
        Some((
            node,
            node.description
                .as_ref()?
                .exceeded_ulimits(&spec.ulimits)
                .next()?,
        ))
    });
    let Some((node, limit)) = lacking else {
        return Ok(());
    };
    Err(Code::Invalid.to_status(
        format!("service {} cannot run on {}: {limit}", spec.name, node.name),
        "lower it in 'ulimits' (--ulimit), raise the hard limit of that node's launcher, or exclude the node with a constraint",
    ))
}

/// Checks the nodes of the service's tasks, which a change of its networks or its replicas does not replace.
fn check_running_tasks_have_mesh(state: &State, spec: &ServiceSpec) -> Result<(), Status> {
    let Some(service) = state.named::<Service>(&spec.name) else {
        return Ok(());
    };
    let tasks = state.users_of::<Task>(service).filter(|task| task.is_live());
    let nodes = tasks.filter_map(|task| state.by_id::<Node>(&task.node_id));
    let isolated =
        allowed(state, spec, nodes).find(|node| node.description.as_ref().is_some_and(|host| host.no_mesh));
    let Some(Node { name, .. }) = isolated else {
        return Ok(());
    };
    Err(Code::Invalid.to_status(
        format!("service {} has a task on {name}, which supports no traffic between tasks", spec.name),
        format!(
            "`bulkhead node inspect {name}` shows why; exclude the node with a constraint, or set 'network_mode: none' if the \
             service needs only its published ports"
        ),
    ))
}

/// Returns the `nodes` that the service's constraints, platform and grants allow.
fn allowed<'a>(
    state: &State,
    spec: &'a ServiceSpec,
    nodes: impl Iterator<Item = &'a Node>,
) -> impl Iterator<Item = &'a Node> {
    const NEW_SERVICE: &[u8] = &[0; 16];
    let id = state
        .named::<Service>(&spec.name)
        .map_or(NEW_SERVICE, |service| &service.id[..]);
    let request = PlacementRequest::new(state, id, spec);
    nodes.filter(move |node| request.as_ref().is_none_or(|request| request.allows(node)))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::ServiceId;
    use bulkhead_proto::wire::{DesiredState, Feature, NetworkMember, NodeDescription, Role, Ulimit};
    use bulkhead_raft::state::IntoObject as _;

    use super::*;
    use crate::controllers::orchestrator::revision;
    use crate::testing::objects::state_at_version;

    /// Returns a worker without the mesh, which allows 100 open files.
    fn worker() -> Node {
        Node {
            id: vec![7; 16],
            name: "w1".into(),
            role: Role::Worker.into(),
            description: Some(NodeDescription {
                features: vec![Feature::max_ulimit("nofile", 100)],
                no_mesh: true,
                ..NodeDescription::of_this_release()
            }),
            ..Default::default()
        }
    }

    fn with_files(hard: u64) -> ServiceSpec {
        ServiceSpec {
            ulimits: vec![Ulimit {
                name: "nofile".into(),
                soft: 1,
                hard,
            }],
            ..Default::default()
        }
    }

    fn alone(replicas: u32) -> ServiceSpec {
        ServiceSpec {
            name: "web".into(),
            replicas,
            networks: vec![NetworkMember {
                optional: true,
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    /// Returns whether the request is accepted, and its task may then be placed on the worker.
    fn runs(state: &State, mut spec: ServiceSpec, current: Option<&ServiceSpec>) -> bool {
        apply(state, &mut spec, current).is_ok()
            && PlacementRequest::new(state, &[9; 16], &spec)
                .expect("a valid id")
                .suits(&worker())
    }

    #[test]
    fn only_an_unchanged_ulimit_of_release_0_1_runs_on_a_node_that_would_lower_it() {
        for (version, global) in [(1, false), (1, true), (2, false), (2, true)] {
            let state = state_at_version(version, [worker().into_object()]);
            for stored in [None, Some(100), Some(101), Some(u64::MAX)] {
                for hard in [99, 100, 101, u64::MAX] {
                    let spec = ServiceSpec {
                        global,
                        ..with_files(hard)
                    };
                    assert_eq!(
                        runs(&state, spec, stored.map(with_files).as_ref()),
                        hard <= 100 || stored == Some(hard),
                        "{version} {global} {stored:?} {hard}"
                    );
                }
            }
        }
    }

    #[test]
    fn client_can_neither_set_nor_clear_exact_ulimits() {
        let exact = ServiceSpec {
            exact_ulimits: true,
            ..with_files(101)
        };
        assert!(!runs(&state_at_version(2, []), with_files(101), Some(&exact)));
        let mut spec = exact;
        apply(&state_at_version(1, []), &mut spec, None).expect("no worker lacks it");
        assert!(!spec.exact_ulimits);
    }

    #[test]
    fn only_one_replica_or_those_of_release_0_1_run_without_their_network() {
        let state = state_at_version(2, [worker().into_object()]);
        let global = ServiceSpec {
            global: true,
            ..alone(0)
        };
        let without_network = ServiceSpec {
            networks: Vec::new(),
            ..alone(3)
        };
        for (spec, current, expected) in [
            (alone(1), None, true),
            (alone(1), Some(alone(0)), true),
            (alone(2), None, false),
            (alone(2), Some(alone(1)), false),
            (alone(3), Some(alone(3)), true),
            (alone(2), Some(alone(3)), true),
            (alone(4), Some(alone(3)), false),
            (alone(3), Some(with_replicas(&alone(1), 3)), false),
            (global.clone(), None, false),
            (global.clone(), Some(global), true),
            (without_network.clone(), None, true),
            (alone(3), Some(without_network), false),
        ] {
            assert_eq!(
                runs(&state, spec.clone(), current.as_ref()),
                expected,
                "{spec:?} after {current:?}"
            );
        }
    }

    #[test]
    fn scaling_up_is_rejected_while_a_replica_runs_without_the_mesh() {
        let stored = ServiceSpec {
            networks: Vec::new(),
            ..alone(1)
        };
        let service = revision::create(ServiceId::from_bytes([9; 16]), stored, 0);
        let task = Task {
            id: vec![8; 16],
            service_id: service.id.clone(),
            node_id: worker().id,
            slot: 1,
            spec_version: 1,
            desired: DesiredState::Running.into(),
            ..Default::default()
        };
        let state = state_at_version(
            2,
            [worker().into_object(), service.into_object(), task.into_object()],
        );
        let error = apply(&state, &mut alone(2), Some(&alone(1))).expect_err("the first replica is isolated");
        assert!(error.message().contains("has a task on w1"), "{error}");
    }
}
