//! Garbage collection by the leader: expired join tokens and grants, and the objects of stacks that no service uses.

use std::collections::BTreeSet;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    Config, Grant, HostCertificate, JoinToken, LoginToken, Network, Secret, Service, User,
};
use bulkhead_raft::state::{State, StateObject};

use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::wall_clock::{Lifetime, ObservedTime};
use crate::{ingress, queries};

/// Plans the revocation of expired grants, and the deletion of join tokens whose retention period has passed. Nodes that
/// joined with a deleted token are not affected. The plan requests another pass when the next grant expires.
pub(crate) fn delete_expired(state: &State, time: ObservedTime) -> ControllerPlan {
    let is_over = |token: &&JoinToken| {
        Lifetime::of_join_token(token)
            .extended_by(limits::JOIN_TOKEN_RETENTION)
            .is_over(time)
    };
    let join_tokens = state.join_tokens().filter(is_over).map(AtomicChangeSet::deleting);
    let grants = state
        .all::<Grant>()
        .filter_map(|grant| expire_grant(state, grant, time));
    let users = state
        .all::<User>()
        .filter_map(|user| end_future_access(user, time));
    let mut plan: ControllerPlan = join_tokens.chain(grants).chain(users).collect();
    let expiries = state.all::<Grant>().map(|grant| grant.expires_at);
    plan.wake_at_ms = expiries.filter(|at| *at > time.now_ms).min();
    plan
}

/// Deletes a grant whose lifetime has really passed. If only the clock says so, marks the grant as expired until the
/// clock is corrected.
fn expire_grant(state: &State, grant: &Grant, time: ObservedTime) -> Option<AtomicChangeSet> {
    let lifetime = Lifetime::of_grant(grant)?;
    let can_mark = GatedFeature::ClockSteps.is_enabled(queries::feature_version(state));
    if lifetime.is_over(time) || (!can_mark && grant.expires_at <= time.now_ms) {
        return Some(AtomicChangeSet::deleting(grant));
    }
    let expired = !lifetime.contains(time.now_ms);
    (can_mark && expired != grant.expired)
        .then(|| AtomicChangeSet::editing(grant, |grant| grant.expired = expired))
}

/// Ends a user and its login tokens if a clock that was ahead has set their lifetimes, and these have really passed. They
/// would otherwise become valid again when their time comes.
fn end_future_access(user: &User, time: ObservedTime) -> Option<AtomicChangeSet> {
    let has_ended = |lifetime: Lifetime| lifetime.is_in_the_future(time.now_ms) && lifetime.is_over(time);
    let is_kept = |token: &LoginToken| !has_ended(Lifetime::of_login_token(token));
    let expires = Lifetime::of_user(user).is_some_and(has_ended);
    (expires || !user.login_tokens.iter().all(is_kept)).then(|| {
        AtomicChangeSet::editing(user, |user| {
            user.login_tokens.retain(is_kept);
            if expires {
                (user.expiry_set_at, user.expires_at) = (time.now_ms, time.now_ms);
            }
        })
    })
}

/// Deletes stack networks that no service uses or can roll back to. Networks that a user created are kept.
pub(crate) fn delete_unused_networks(state: &State) -> ControllerPlan {
    let previous = state
        .services()
        .filter_map(|service| service.fallible_revision()?.previous.as_ref());
    let needed = BTreeSet::from_iter(
        previous
            .flat_map(|spec| &spec.networks)
            .map(|member| &member.network_id),
    );
    let stack_networks = state
        .all::<Network>()
        .filter(|network| !network.stack.is_empty() && !network.keep_unused && !needed.contains(&network.id));
    let unused = stack_networks.filter(|network| state.users_of::<Service>(*network).next().is_none());
    unused.map(AtomicChangeSet::deleting).collect()
}

/// Deletes the secrets and configs from stack files that no service or site uses anymore. The next deployment would store them
/// again.
pub(crate) fn delete_unused_values(state: &State) -> ControllerPlan {
    /// Plans the deletion of a secret or config, unless a service or an older version of that secret or
    /// config still refers to it.
    fn delete_if_unused<T: StateObject>(state: &State, value: &T) -> Option<AtomicChangeSet> {
        let is_used =
            state.users_of::<Service>(value).next().is_some() || state.users_of::<T>(value).next().is_some();
        (value.name().is_some() && !is_used).then(|| AtomicChangeSet::deleting(value))
    }
    let fallbacks = state
        .all::<HostCertificate>()
        .filter_map(|record| ingress::fallback_secret(state, record));
    let presented = BTreeSet::from_iter(fallbacks.map(|secret| &secret.id));
    let secrets = state
        .all::<Secret>()
        .filter(|secret| secret.from_stack_file && !presented.contains(&secret.id));
    let configs = state.all::<Config>().filter(|config| config.from_stack_file);
    let secrets = secrets.filter_map(|secret| delete_if_unused(state, secret));
    let configs = configs.filter_map(|config| delete_if_unused(state, config));
    secrets.chain(configs).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Cluster, NetworkMember, ServiceSpec, ServiceVersion};
    use bulkhead_raft::state::{create, delete};

    use super::*;
    use crate::testing::{commit, commit_at, state};

    const DAY_MS: i64 = 86_400_000;
    const NOW: i64 = 20_000 * DAY_MS;

    /// Returns a cluster with a join token, a grant, a user and a login token that are valid for a day from `created_at`.
    fn short_lived(created_at: i64) -> State {
        let expires_at = created_at + DAY_MS;
        let mut state = State::default();
        let changes = vec![
            create(Cluster {
                id: vec![1; 16],
                feature_version: 2,
                ..Default::default()
            }),
            create(JoinToken {
                id: vec![2; 16],
                expires_at,
                ..Default::default()
            }),
            create(Grant {
                id: vec![3; 16],
                expires_at,
                host_network: true,
                service: "web".into(),
                ..Default::default()
            }),
            create(User {
                id: vec![4; 16],
                name: "ci".into(),
                expires_at,
                expiry_set_at: created_at,
                login_tokens: vec![LoginToken {
                    expires_at,
                    ..Default::default()
                }],
                ..Default::default()
            }),
        ];
        commit_at(&mut state, created_at, changes);
        state
    }

    /// Commits a sweep at `now_ms`, by a clock that has run without a step for `steady_for_ms`. Returns whether the
    /// grant is in effect, or `None` if it is deleted.
    fn sweep(state: &mut State, now_ms: i64, steady_for_ms: i64) -> Option<bool> {
        let time = ObservedTime::new(now_ms, now_ms - steady_for_ms);
        for step in delete_expired(state, time).steps {
            commit(state, step.changes);
        }
        assert!(delete_expired(state, time).steps.is_empty());
        let spec = ServiceSpec {
            name: "web".into(),
            host_network: true,
            ..Default::default()
        };
        let grant = state.all::<Grant>().next()?;
        Some(bulkhead_proto::grant::missing(&[grant], &spec).is_none())
    }

    #[test]
    fn clock_step_deletes_nothing_and_revokes_a_grant_only_until_it_is_corrected() {
        for step_ms in [3 * DAY_MS, 700 * DAY_MS, -700 * DAY_MS] {
            let mut state = short_lived(NOW);
            let user = state.all::<User>().next().cloned();
            assert_eq!(sweep(&mut state, NOW + step_ms, DAY_MS - 1), Some(false));
            assert_eq!(sweep(&mut state, NOW + 1, 0), Some(true));
            assert_eq!(state.join_tokens().count(), 1);
            assert_eq!(state.all::<User>().next().cloned(), user);
        }
    }

    #[test]
    fn access_that_was_created_years_ahead_ends_for_good_once_its_lifetime_has_passed() {
        let mut state = short_lived(NOW + 700 * DAY_MS);
        assert_eq!(sweep(&mut state, NOW, 0), Some(false));
        assert_eq!(sweep(&mut state, NOW + 7 * DAY_MS, 7 * DAY_MS), None);
        let user = state.all::<User>().next().expect("users are not deleted");
        assert_eq!((user.expires_at, user.login_tokens.len()), (NOW + 7 * DAY_MS, 0));
        assert_eq!(state.join_tokens().count(), 0);
    }

    #[test]
    fn expired_join_token_is_deleted_after_a_day_and_expired_grant_is_deleted_immediately() {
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
        let planned = delete_expired(&state, ObservedTime::steady(DAY_MS - 1));
        assert_eq!((planned.steps.len(), planned.wake_at_ms), (0, Some(DAY_MS)));
        let planned = delete_expired(&state, ObservedTime::steady(DAY_MS + 1_000));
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
