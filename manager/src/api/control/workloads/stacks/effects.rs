//! Predicts the objects that the leader deletes after a deployment, because their last service stops using them.

use bulkhead_proto::wire::{
    Config, Kind, Network, ObjectAction, Secret, Service, ServiceSpec, StackChange, StackObjectChange,
};
use bulkhead_raft::state::{ObjectKey, State};

use crate::api::control::object::StateObject;
use crate::stack_limits::desired_spec;

/// Returns whether `spec` refers to the secret, config or network `key`.
fn uses(spec: &ServiceSpec, key: ObjectKey) -> bool {
    tasks_use(spec, key) || (key.kind() == Kind::Secret && spec.certificate_ids().contains(&key.id()[..]))
}

/// Like [`uses`], but ignores the certificates of routes, which no task gets.
pub(super) fn tasks_use(spec: &ServiceSpec, key: ObjectKey) -> bool {
    let is_it = |kind: Kind, id: &[u8]| key.kind() == kind && key.id() == id;
    spec.secrets
        .iter()
        .any(|secret| is_it(Kind::Secret, &secret.secret_id))
        || spec
            .configs
            .iter()
            .any(|config| is_it(Kind::Config, &config.config_id))
        || spec
            .networks
            .iter()
            .any(|network| is_it(Kind::Network, &network.network_id))
}

/// Returns the networks of `stack`, and the secrets and configs from its stack file, that no service uses
/// after `changes`, and that the leader will therefore delete.
pub(super) fn removals(state: &State, stack: &str, changes: &[StackChange]) -> Vec<StackObjectChange> {
    let networks = state
        .all::<Network>()
        .filter(|network| network.stack == stack && !network.keep_unused);
    let secrets = state
        .all::<Secret>()
        .filter(|secret| secret.from_stack_file && secret.stack == stack);
    let configs = state
        .all::<Config>()
        .filter(|config| config.from_stack_file && config.stack == stack);
    let networks = networks.filter_map(|network| removal(state, network, changes));
    let secrets = secrets.filter_map(|secret| removal(state, secret, changes));
    let configs = configs.filter_map(|config| removal(state, config, changes));
    networks.chain(secrets).chain(configs).collect()
}

/// Returns the entry that reports the deletion of `object`, if no service uses it anymore after `changes`.
fn removal<T: StateObject>(state: &State, object: &T, changes: &[StackChange]) -> Option<StackObjectChange> {
    let (key, name) = (object.key()?, object.name()?);
    let users = state
        .unrestricted()
        .users::<Service>(key)
        .filter_map(desired_spec);
    let users: Vec<&ServiceSpec> = users.filter(|spec| uses(spec, key)).collect();
    let is_changed = |user: &&ServiceSpec| {
        let mut applied = changes.iter().filter(|change| !change.orphaned);
        applied.any(|change| {
            change
                .before
                .as_ref()
                .is_some_and(|before| before.name == user.name)
        })
    };
    let is_used_afterward = changes
        .iter()
        .flat_map(|change| &change.after)
        .any(|spec| uses(spec, key));
    (!users.is_empty() && users.iter().all(is_changed) && !is_used_afterward).then(|| StackObjectChange {
        kind: T::KIND.into(),
        name: name.to_owned(),
        action: ObjectAction::Remove.into(),
        ..StackObjectChange::default()
    })
}
