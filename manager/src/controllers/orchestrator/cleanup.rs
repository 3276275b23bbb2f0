//! Garbage collection by the leader: expired join tokens and grants, and the objects of stacks that no service uses.

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{Config, Grant, Network, Secret, Service};
use bulkhead_raft::state::{State, StateObject};

use crate::plan::{AtomicChangeSet, ControllerPlan};

/// Plans the deletion of expired grants, which revokes their permissions, and of join tokens whose retention
/// period has passed. Nodes that joined with a deleted token are not affected. The plan requests another pass
/// when the next grant expires.
pub(crate) fn delete_expired(state: &State, now_ms: i64) -> ControllerPlan {
    let retention_ms = millis(limits::JOIN_TOKEN_RETENTION);
    let join_tokens = state.join_tokens();
    let join_tokens =
        join_tokens.filter(|join_token| join_token.expires_at.saturating_add(retention_ms) <= now_ms);
    let grants = state.all::<Grant>().filter(|grant| grant.expires_at > 0);
    let (expired, live): (Vec<&Grant>, Vec<&Grant>) = grants.partition(|grant| grant.expires_at <= now_ms);
    let mut plan: ControllerPlan = join_tokens.map(AtomicChangeSet::deleting).collect();
    plan.steps
        .extend(expired.into_iter().map(AtomicChangeSet::deleting));
    plan.wake_at_ms = live.iter().map(|grant| grant.expires_at).min();
    plan
}

/// Deletes stack networks that no service uses anymore. Networks that a user created are kept.
pub(crate) fn delete_unused_networks(state: &State) -> ControllerPlan {
    let stack_networks = state
        .all::<Network>()
        .filter(|network| !network.stack.is_empty() && !network.keep_unused);
    let unused = stack_networks.filter(|network| state.users_of::<Service>(*network).next().is_none());
    unused.map(AtomicChangeSet::deleting).collect()
}

/// Deletes the secrets and configs from stack files that no service uses anymore. The next deployment would store them
/// again.
pub(crate) fn delete_unused_values(state: &State) -> ControllerPlan {
    /// Plans the deletion of a secret or config, unless a service or an older version of that secret or
    /// config still refers to it.
    fn delete_if_unused<T: StateObject>(state: &State, value: &T) -> Option<AtomicChangeSet> {
        let is_used =
            state.users_of::<Service>(value).next().is_some() || state.users_of::<T>(value).next().is_some();
        (value.name().is_some() && !is_used).then(|| AtomicChangeSet::deleting(value))
    }
    let secrets = state.all::<Secret>().filter(|secret| secret.from_stack_file);
    let configs = state.all::<Config>().filter(|config| config.from_stack_file);
    let secrets = secrets.filter_map(|secret| delete_if_unused(state, secret));
    let configs = configs.filter_map(|config| delete_if_unused(state, config));
    secrets.chain(configs).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{JoinToken, NetworkMember, ServiceSpec, ServiceVersion};
    use bulkhead_raft::state::{create, delete};

    use super::*;
    use crate::testing::state;

    #[test]
    fn expired_join_token_is_deleted_after_a_day_and_expired_grant_is_deleted_immediately() {
        const DAY_MS: i64 = 86_400_000;
        let join_token = |n: u8, expires_at: i64| JoinToken {
            id: vec![n; 16],
            expires_at,
            ..Default::default()
        };
        let grant = |n: u8, expires_at: i64| Grant {
            id: vec![n; 16],
            expires_at,
            ..Default::default()
        };
        let join_tokens = [
            join_token(1, 1_000),
            join_token(2, 1_001),
            join_token(3, i64::MAX),
        ];
        let grants = [grant(4, 0), grant(5, DAY_MS), grant(6, 2 * DAY_MS)];
        let all = join_tokens.iter().cloned().map(create);
        let state = state(all.chain(grants.iter().cloned().map(create)));
        let planned = delete_expired(&state, DAY_MS - 1);
        assert_eq!((planned.steps.len(), planned.wake_at_ms), (0, Some(DAY_MS)));
        let planned = delete_expired(&state, DAY_MS + 1_000);
        let changes: Vec<_> = planned
            .steps
            .iter()
            .flat_map(|step| step.changes.clone())
            .collect();
        assert_eq!(changes, [delete(&join_tokens[0]), delete(&grants[1])]);
        assert_eq!(planned.wake_at_ms, Some(2 * DAY_MS));
        assert!(
            planned.steps.iter().all(|step| step.preconditions.len() == 1),
            "an object that was recreated concurrently is kept"
        );
    }

    #[test]
    fn stack_network_is_deleted_with_its_last_service() {
        let network = |n: u8, stack: &str| Network {
            id: vec![n; 16],
            name: format!("n{n}"),
            stack: stack.into(),
            ..Default::default()
        };
        let member = NetworkMember {
            network_id: vec![1; 16],
            ..Default::default()
        };
        let spec = ServiceSpec {
            name: "shop_web".into(),
            networks: vec![member],
            ..Default::default()
        };
        let service = Service {
            id: vec![9; 16],
            versions: vec![ServiceVersion {
                number: 1,
                spec: Some(spec),
                created_at: 0,
            }],
            ..Default::default()
        };
        let networks = [network(1, "shop"), network(2, "shop"), network(3, "")].map(create);
        let state = state(networks.into_iter().chain([create(service)]));
        let changes: Vec<_> = delete_unused_networks(&state)
            .steps
            .into_iter()
            .flat_map(|step| step.changes)
            .collect();
        assert_eq!(
            changes,
            [delete(&network(2, "shop"))],
            "only the unused stack network is deleted"
        );
    }
}
