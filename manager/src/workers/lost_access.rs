//! Decides whether a stopping task is killed early, because it has lost the right to something that it still holds.
//!
//! A deployer chooses the stop grace period of its tasks, which can be a day. It must not delay the withdrawal of a
//! network or a volume, the removal of a grant, or the forced removal of its service.

use bulkhead_proto::wire::{DesiredState, Grant, Kind, Service, Task, TaskState};
use bulkhead_proto::{grant, limits};
use bulkhead_raft::state::{ObjectKey, State};

use crate::queries;

/// Returns whether the object exists, and is not private to another stack than `stack`.
pub(crate) fn has_consent(state: &State, key: ObjectKey, stack: &str) -> bool {
    let object = state
        .unrestricted()
        .get(key)
        .and_then(|stored| stored.object.as_ref());
    object.is_some_and(|object| !object.is_withheld_from(stack))
}

/// Returns whether the worker must kill `task` after [`limits::STOP_GRACE`], although its stop grace period is longer.
pub(super) fn has_short_grace(state: &State, task: &Task) -> bool {
    // A lost task may still run, and its worker starts the grace period only when it reconnects.
    let may_run = task.is_live() || task.state() == TaskState::Lost;
    if !may_run || task.desired() < DesiredState::Shutdown {
        return false;
    }
    let (Some(spec), Some(newest)) = (
        queries::spec_of(state, task),
        queries::newest_spec_of(state, task),
    ) else {
        return false;
    };
    if u128::from(spec.stop_grace_ms) <= limits::STOP_GRACE.as_millis() {
        return false;
    }
    let networks = newest.networks.iter();
    let networks = networks.filter_map(|network| ObjectKey::parse(Kind::Network, &network.network_id));
    let volumes = task
        .volumes
        .iter()
        .filter_map(|id| ObjectKey::parse(Kind::Volume, id));
    let is_withdrawn = networks
        .chain(volumes)
        .any(|key| !has_consent(state, key, &spec.stack));
    let is_for_node = |grant: &&Grant| grant.node_id.is_empty() || grant.node_id == task.node_id;
    let grants = Vec::from_iter(state.all::<Grant>().filter(is_for_node));
    let service = state.by_id::<Service>(&task.service_id);
    service.is_some_and(|service| service.removal_forced)
        || is_withdrawn
        || grant::missing(&grants, spec).is_some()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::NodeId;
    use bulkhead_proto::wire::{Network, NetworkMember, Volume};
    use bulkhead_raft::state::{create, replace};

    use super::*;
    use crate::workers::endpoints::testing::{commit, node, service, task};
    use crate::workers::endpoints::{affected_services, services_for_node};
    use crate::workers::node_tasks::NodeTasks;

    fn network(shared_with: &[&str]) -> Network {
        Network {
            id: vec![31; 16],
            name: "shop_front".into(),
            stack: "shop".into(),
            shared_with: shared_with.iter().map(|stack| (*stack).to_owned()).collect(),
            ..Default::default()
        }
    }

    fn volume(shared_with: &[&str]) -> Volume {
        Volume {
            id: vec![32; 16],
            name: "shop_data".into(),
            stack: "shop".into(),
            shared_with: shared_with.iter().map(|stack| (*stack).to_owned()).collect(),
            ..Default::default()
        }
    }

    fn stopping_task() -> Task {
        Task {
            desired: DesiredState::Shutdown.into(),
            ..task(22, 12, 1, TaskState::Running)
        }
    }

    /// `shop` shares a network and a volume with `blog`, whose task is stopping.
    fn fixture(blog_has_host_network: bool) -> State {
        let member = |n: u8, stack: &str, host_network: bool| {
            let mut service = service(n, &format!("{stack}_web"), &[], &[]);
            let spec = service.versions[0].spec.as_mut().expect("one");
            spec.stack = stack.into();
            spec.stop_grace_ms = 3_600_000;
            spec.host_network = host_network;
            spec.networks = vec![NetworkMember {
                network_id: vec![31; 16],
                ..Default::default()
            }];
            service
        };
        let mut state = State::default();
        let changes = vec![
            create(node(1)),
            create(network(&["blog"])),
            create(volume(&["blog"])),
            create(member(11, "shop", false)),
            create(member(12, "blog", blog_has_host_network)),
            create(task(21, 11, 1, TaskState::Running)),
            create(stopping_task()),
        ];
        commit(&mut state, changes);
        state
    }

    #[test]
    fn long_stop_grace_period_does_not_delay_a_withdrawal_or_the_removal_of_a_grant() {
        let stopping = Task {
            volumes: vec![vec![32; 16]],
            ..stopping_task()
        };
        let lost = Task {
            status: task(22, 12, 1, TaskState::Lost).status,
            ..stopping.clone()
        };
        assert!(!has_short_grace(&fixture(false), &stopping));
        assert!(!has_short_grace(&fixture(false), &lost));
        assert!(has_short_grace(&fixture(true), &stopping), "it has no grant");
        for withdrawal in [replace(network(&[])), replace(volume(&[]))] {
            let mut state = fixture(false);
            commit(&mut state, vec![withdrawal]);
            assert!(has_short_grace(&state, &stopping));
            assert!(has_short_grace(&state, &lost));
        }
    }

    #[test]
    fn task_keeps_its_stop_grace_period_if_its_service_is_removed_or_leaves_a_network() {
        let stopping = Task {
            volumes: vec![vec![32; 16]],
            ..stopping_task()
        };
        let mut state = fixture(false);
        let mut blog = state.by_id::<Service>(&[12; 16]).expect("the service").clone();
        blog.removing = true;
        commit(&mut state, vec![replace(blog.clone())]);
        assert!(!has_short_grace(&state, &stopping));
        let mut newest = blog.versions[0].clone();
        newest.number = 2;
        newest.spec.as_mut().expect("one").networks.clear();
        blog.versions.push(newest);
        blog.removing = false;
        commit(&mut state, vec![replace(blog), replace(network(&[]))]);
        assert!(!has_short_grace(&state, &stopping));
    }

    #[test]
    fn long_stop_grace_period_does_not_delay_a_forced_removal() {
        let before = fixture(false);
        let blog = Service {
            removing: true,
            removal_forced: true,
            ..before.by_id::<Service>(&[12; 16]).expect("the service").clone()
        };
        let mut after = before.clone();
        commit(&mut after, vec![replace(blog)]);
        assert!(has_short_grace(&after, &stopping_task()));
        // The task was already stopping, so only the service's change can wake its worker.
        let differences = after.since_of_kinds(&before, |kind| kind == Kind::Service);
        let affected = differences.flat_map(|difference| affected_services(&after, &difference));
        assert_eq!(Vec::from_iter(affected), ["blog_web"]);
    }

    #[test]
    fn withdrawn_network_no_longer_connects_the_services_of_that_stack() {
        let clients_of_shop = |state: &State| {
            let sent = services_for_node(&NodeTasks::read(state, NodeId::from_bytes([1; 16])));
            let shop = sent.services.into_iter().find(|entry| entry.name == "shop_web");
            let shop = shop.expect("the service has a task on the node");
            [shop.allow_from.join(","), shop.local_sources.join(",")]
        };
        let before = fixture(false);
        assert_eq!(
            clients_of_shop(&before),
            ["blog_web,shop_web", "shop_web,blog_web"]
        );
        let mut after = before.clone();
        commit(&mut after, vec![replace(network(&[]))]);
        assert_eq!(clients_of_shop(&after), ["shop_web", "shop_web"]);
        let differences = after.since_of_kinds(&before, |kind| kind == Kind::Network);
        let affected = differences.flat_map(|difference| affected_services(&after, &difference));
        assert_eq!(Vec::from_iter(affected), ["shop_web", "blog_web"]);
    }
}
