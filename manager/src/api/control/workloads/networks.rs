//! Networks. Services in the same network may connect to each other.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_platform::fair_share::may_take_another;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{Kind, Network, Service, ServiceSpec};
use bulkhead_proto::{limits, selector};
use bulkhead_raft::state::{IntoObject as _, State};
use tonic::Status;

use crate::api::control::check;
use crate::ownership::other_owner_error;
use crate::stack_limits::desired_spec;

/// The number of services that the owner of a network, and each stack that it is shared with, can have even in a full network.
const GUARANTEED_SERVICES: usize = 4;

/// The number of services that each stack has in one network.
type ServiceCounts<'a> = BTreeMap<&'a str, usize>;

/// Validates the name and the labels of a new network.
pub(crate) fn check(network: &Network) -> Result<(), Status> {
    match network.stack.is_empty() {
        true => selector::validate_network_name(&network.name)
            .and(selector::reject_id(&network.name))
            .map_err(|error| check::bad_name(&error))?,
        false => check_deployed_name(&network.stack, &network.name)?,
    }
    if !network.shared_with.is_empty() {
        return Err(check::invalid(
            "shared_with",
            "share the network with `bulkhead stack share`",
        ));
    }
    let encrypted = network
        .docker
        .as_ref()
        .and_then(|flags| flags.encrypted.as_deref());
    if !matches!(encrypted, None | Some("" | "true" | "True" | "1")) {
        return Err(check::invalid(
            "encrypted",
            "every network is encrypted; the value must be empty or true",
        ));
    }
    check::labels(&network.labels)
}

/// Validates a name that may have a stack prefix.
pub(crate) fn check_name(name: &str) -> Result<(), Status> {
    selector::validate_member_name(name).map_err(|error| check::bad_name(&error))
}

/// Validates the name of a network that a deployment of `stack` creates.
pub(super) fn check_deployed_name(stack: &str, name: &str) -> Result<(), Status> {
    // Every stack needs that network, so the name is reserved even before the stack exists.
    if let Some((other, "default")) = name.split_once('_')
        && other != stack
    {
        return Err(other_owner_error(Kind::Network, name, other, stack));
    }
    check::file_name(name)
}

/// Checks that the networks have room for `specs`, which are all the services that `stack` will have.
///
/// Its other services keep their routes until their removal is complete, so they count too. They count only for `stack`,
/// because it chooses how long that takes.
pub(crate) fn check_capacity<'a>(
    state: &State,
    stack: &str,
    specs: impl Iterator<Item = &'a ServiceSpec>,
) -> Result<(), Status> {
    let state = state.unrestricted();
    let mut joined: BTreeMap<&[u8], (&str, usize)> = BTreeMap::new();
    let specs = Vec::from_iter(specs);
    let kept: BTreeSet<&str> = specs.iter().map(|spec| spec.name.as_str()).collect();
    for member in specs.iter().flat_map(|spec| &spec.networks) {
        joined
            .entry(&member.network_id)
            .or_insert((member.name.as_str(), 0))
            .1 += 1;
    }
    // A network that does not exist yet is created by the same deployment.
    let created = Network {
        stack: stack.to_owned(),
        ..Default::default()
    };
    for (id, (name, count)) in joined {
        let network = state.by_id::<Network>(id).unwrap_or(&created);
        let (mut present, mut leaving) = (0, 0);
        let members = state.users_of::<Service>(network).filter_map(current_spec);
        for spec in members.filter(|spec| spec.stack == stack) {
            let memberships = count_memberships(spec, network);
            present += memberships;
            if !kept.contains(spec.name.as_str()) {
                leaving += memberships;
            }
        }
        let mut before = count_services(state, network);
        before.insert(stack, present);
        let mut after = before.clone();
        after.insert(stack, count + leaving);
        drop_withdrawn(network, &mut after);
        check_growth(network, name, &before, &after)?;
    }
    Ok(())
}

/// Checks that `network` has room for the services that join it again if it is shared with `stacks`.
pub(crate) fn check_sharing(state: &State, network: &Network, stacks: &[String]) -> Result<(), Status> {
    let state = state.unrestricted();
    let shared = Network {
        shared_with: stacks.to_vec(),
        ..network.clone()
    };
    let (before, after) = (count_services(state, network), count_services(state, &shared));
    check_growth(&shared, &network.name, &before, &after)
}

/// Counts the services in `network`, except for those that are being removed, and those of the stacks that it was
/// withdrawn from.
fn count_services<'a>(state: &'a State, network: &'a Network) -> ServiceCounts<'a> {
    let mut counts = ServiceCounts::new();
    for spec in state.users_of::<Service>(network).filter_map(desired_spec) {
        *counts.entry(&spec.stack).or_default() += count_memberships(spec, network);
    }
    drop_withdrawn(network, &mut counts);
    counts
}

fn count_memberships(spec: &ServiceSpec, network: &Network) -> usize {
    let members = spec.networks.iter();
    members.filter(|member| member.network_id == network.id).count()
}

fn drop_withdrawn(network: &Network, counts: &mut ServiceCounts<'_>) {
    if let Some(object) = network.clone().into_object().object {
        counts.retain(|stack, _| !object.is_withheld_from(stack));
    }
}

/// Checks each stack that gains services in `network`, which the user knows as `name`. The owner and the services outside
/// any stack can fill the network. Any other stack gets a share, which leaves room for the others.
fn check_growth(
    network: &Network,
    name: &str,
    before: &ServiceCounts<'_>,
    after: &ServiceCounts<'_>,
) -> Result<(), Status> {
    let total: usize = after.values().sum();
    for (&stack, &count) in after {
        let is_owner = stack.is_empty() || stack == network.stack;
        let is_invited = is_owner || network.shared_with.iter().any(|shared| shared == stack);
        if count <= before.get(stack).copied().unwrap_or(0) || (is_invited && count <= GUARANTEED_SERVICES) {
            continue;
        }
        if total > limits::MAX_NETWORK_SERVICES {
            let why = format!(
                "{} would have too many services (the limit is {}); use several networks",
                name,
                limits::MAX_NETWORK_SERVICES
            );
            return Err(check::over_limit("networks", &why));
        }
        if !is_owner && !may_take_another(limits::MAX_NETWORK_SERVICES, total - 1, count - 1) {
            let why = format!(
                "stack {stack} would have {count} services in {name}, including those that are being removed, which is more than \
                 its share; use several networks"
            );
            return Err(check::over_limit("networks", &why));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::NetworkMember;
    use bulkhead_raft::state::replace;

    use super::*;
    use crate::api::control::testing::{service, state};
    use crate::controllers::orchestrator::revision;

    fn network(shared_with: &[&str]) -> Network {
        Network {
            id: vec![0xFF; 16],
            name: "shop_front".into(),
            stack: "shop".into(),
            shared_with: shared_with.iter().map(|stack| (*stack).to_owned()).collect(),
            ..Default::default()
        }
    }

    fn join(spec: &mut ServiceSpec, stack: &str) {
        spec.stack = stack.into();
        spec.networks = vec![NetworkMember {
            network_id: vec![0xFF; 16],
            ..Default::default()
        }];
    }

    /// Returns a state in which `shop` shares its network with `blog` and `wiki`, and `blog` has `count` services in it.
    fn with_blog_services(count: u8) -> State {
        let member = |id: u8| service(id, &format!("blog_s{id}"), 0, |spec| join(spec, "blog"));
        let shared = network(&["blog", "wiki"]).into_object();
        state([shared].into_iter().chain((1..=count).map(member)))
    }

    /// Returns the highest number of services that `stack` may have in the network.
    fn room_for(state: &State, stack: &str) -> usize {
        room_from(state, stack, 1)
    }

    /// Like `room_for`, for services whose names are numbered from `first`.
    fn room_from(state: &State, stack: &str, first: usize) -> usize {
        let specs = Vec::from_iter((first..first + 300).map(|number| {
            let mut spec = ServiceSpec {
                name: format!("{stack}_s{number}"),
                ..Default::default()
            };
            join(&mut spec, stack);
            spec
        }));
        let fits = |count: &usize| check_capacity(state, stack, specs.iter().take(*count)).is_ok();
        (1..=300).take_while(fits).count()
    }

    #[test]
    fn services_that_are_being_removed_count_only_toward_the_share_of_their_own_stack() {
        for (count, room) in [(100, 54), (154, 0)] {
            let mut state = with_blog_services(count);
            // A deployment with `--prune` removes them in the same transaction.
            assert_eq!(room_from(&state, "blog", 1_000), room);
            let removals = Vec::from_iter(state.services().map(|old| replace(revision::remove(old))));
            crate::testing::commit(&mut state, removals);
            assert_eq!(room_from(&state, "blog", 1_000), room);
            assert_eq!(["shop", "wiki"].map(|stack| room_for(&state, stack)), [256, 154]);
        }
    }

    #[test]
    fn stack_leaves_room_in_a_shared_network_for_the_owner_and_for_other_stacks() {
        let room = |state: State| ["shop", "blog", "wiki"].map(|stack| room_for(&state, stack));
        assert_eq!(room(with_blog_services(0)), [256, 154, 154]);
        assert_eq!(room(with_blog_services(154)), [102, 154, 31]);
        // Release 0.1 let a stack take more than its share. It keeps its services, and the others can still join.
        assert_eq!(room(with_blog_services(254)), [4, 254, 4]);
    }

    #[test]
    fn withdrawn_stack_takes_no_room_in_a_network_and_returns_only_if_it_fits() {
        let mut state = with_blog_services(200);
        let withdrawn = network(&["wiki"]);
        crate::testing::commit(&mut state, vec![replace(withdrawn.clone())]);
        assert_eq!(["shop", "wiki"].map(|stack| room_for(&state, stack)), [256, 154]);
        assert!(check_sharing(&state, &withdrawn, &["news".to_owned()]).is_ok());
        assert!(check_sharing(&state, &withdrawn, &["blog".to_owned()]).is_err());
    }
}
