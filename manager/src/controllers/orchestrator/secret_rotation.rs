//! Handles replaced secrets and configs. Services move to the new value under their own update policies, and
//! the old value is deleted when nothing uses it anymore.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::object::{current_spec, rollback_target};
use bulkhead_proto::wire::{Config, Kind, Secret, Service, ServiceSpec, Task};
use bulkhead_raft::state::{ObjectKey, State};

use super::{deployment, revision, update};
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::queries::is_update_fallible;

/// A replaced secret or config, and the id of its successor.
#[derive(Debug, Clone, Copy)]
struct ReplacedSecretOrConfig<'a> {
    key: ObjectKey,
    successor: &'a [u8],
    /// Time of the replacement, in Unix milliseconds.
    since: i64,
}

impl<'a> ReplacedSecretOrConfig<'a> {
    fn of(state: &'a State, key: ObjectKey) -> Option<Self> {
        let (successor, meta) = match key.kind() {
            Kind::Config => state
                .one::<Config>(key)
                .map(|config| (&config.successor, &config.meta))?,
            _ => state
                .one::<Secret>(key)
                .map(|secret| (&secret.successor, &secret.meta))?,
        };
        let since = meta.as_ref().map_or(0, |meta| meta.updated_at);
        let is_old = !successor.is_empty();
        is_old.then_some(Self {
            key,
            successor,
            since,
        })
    }

    /// Follows the chain of replacements that starts at this secret or config, and returns the last value
    /// that was replaced. The value that replaced it is the current one.
    ///
    /// A deployer can make a chain arbitrarily long, so `known` keeps the result for each value that was visited.
    fn last(self, state: &'a State, known: &mut BTreeMap<ObjectKey, Self>) -> Self {
        let (mut visited, mut current) = (Vec::new(), self);
        let last = loop {
            if let Some(last) = known.get(&current.key) {
                break *last;
            }
            visited.push(current.key);
            match ObjectKey::parse(current.key.kind(), current.successor).and_then(|key| Self::of(state, key))
            {
                Some(next) => current = next,
                None => break current,
            }
        };
        known.extend(visited.into_iter().map(|key| (key, last)));
        last
    }
}

/// Returns whether `key` is a secret or config that has been replaced.
pub(crate) fn is_replaced(state: &State, key: ObjectKey) -> bool {
    ReplacedSecretOrConfig::of(state, key).is_some()
}

/// Plans to switch services from the replaced secrets and configs in `old` to their new values. Also plans to
/// delete each replaced secret or config that is no longer used.
pub(crate) fn plan(state: &State, old: impl IntoIterator<Item = ObjectKey>, now_ms: i64) -> ControllerPlan {
    let mut plan = ControllerPlan::default();
    let mut chain_ends = BTreeMap::new();
    for old in old
        .into_iter()
        .filter_map(|key| ReplacedSecretOrConfig::of(state, key))
    {
        let users: Vec<&Service> = state.users(old.key).collect();
        // Keep a value that an even older one points to, because that one's services need the chain.
        let has_predecessor = state.referrers(old.key, old.key.kind()).next().is_some();
        let is_unused = users
            .iter()
            .all(|service| state.is_withdrawn_from(old.key, service));
        if is_unused && !has_predecessor {
            plan.steps
                .extend(state.one::<Config>(old.key).map(AtomicChangeSet::deleting));
            plan.steps
                .extend(state.one::<Secret>(old.key).map(AtomicChangeSet::deleting));
        }
        let last = old.last(state, &mut chain_ends);
        for service in users {
            let updated = with_new_value(state, service, old, last, now_ms);
            plan.steps
                .extend(updated.map(|new| AtomicChangeSet::replacing(service, new)));
        }
    }
    plan
}

/// Returns the service, updated to use the secret or config that replaced `last`. Returns `None` if the
/// service must stay unchanged for now.
fn with_new_value(
    state: &State,
    service: &Service,
    old: ReplacedSecretOrConfig<'_>,
    last: ReplacedSecretOrConfig<'_>,
    now_ms: i64,
) -> Option<Service> {
    let update = service.update.clone().unwrap_or_default();
    // A rollback since the latest value arrived means that the service fails with it. A user must
    // investigate.
    let rolled_back = update.is_rollback && update.since >= last.since;
    let new = last.successor;
    // A value from a deployment belongs to its revision, and a rollback of the stack restores the one before it.
    let mut deployed = service.revisions.iter().flat_map(|revision| &revision.value_ids);
    if service.removing || rolled_back || deployed.any(|id| id == new) {
        return None;
    }
    let live = state.users_of::<Task>(service).filter(|task| task.is_live());
    let mut kept: BTreeSet<u64> = live.map(|task| task.spec_version).collect();
    // A task that a rollback has kept runs the latest spec under an older number. Changing that spec in place would
    // start no update, and the task would never get the new value.
    let runs_latest = !kept.is_disjoint(&revision::up_to_date_versions(service));
    // Only an update makes the later replicas of a stopped server prove the new value, if it has no job mode.
    let may_be_stopped_server = current_spec(service)
        .is_some_and(|spec| spec.replicas == 0 && update::may_be_job_or_server(state, spec));
    if runs_latest || may_be_stopped_server {
        kept.extend(service.versions.last().map(|version| version.number));
    }
    // An update in progress may have to roll back to the value that worked.
    let may_roll_back = is_update_fallible(service);
    kept.extend(
        rollback_target(service)
            .filter(|_| may_roll_back)
            .map(|version| version.number),
    );
    let mut updated = service.clone();
    // Rolling back to an older spec must not restore an old password. Running tasks keep the value that they
    // started with.
    let unused = updated
        .versions
        .iter_mut()
        .filter(|version| !kept.contains(&version.number));
    for spec in unused.filter_map(|version| version.spec.as_mut()) {
        replace_references(spec, old.key, new);
    }
    for revision in &mut updated.revisions {
        for spec in revision.spec.iter_mut().chain(&mut revision.previous) {
            replace_references(spec, old.key, new);
        }
    }
    let mut spec = current_spec(&updated)?.clone();
    replace_references(&mut spec, old.key, new);
    // Retry a paused update only once, with the new value. Revising with an unchanged spec would retry it
    // again.
    let spec_changed = Some(&spec) != current_spec(service);
    if spec_changed && let Ok(revised) = revision::revise(&updated, spec, now_ms) {
        updated = revised;
        // A failure with the new value is not one of the deployment before it.
        deployment::end_monitoring(&mut updated);
    }
    (updated != *service).then_some(updated)
}

/// Replaces every reference to the old secret or config in a spec with the new one. A signed spec keeps its
/// old configs, because the signature covers their content.
fn replace_references(spec: &mut ServiceSpec, old: ObjectKey, new: &[u8]) {
    let secrets = spec
        .secrets
        .iter_mut()
        .map(|secret| (Kind::Secret, &mut secret.secret_id));
    let is_signed = !spec.definition.is_empty();
    let configs = spec.configs.iter_mut().filter(|_| !is_signed);
    let configs = configs.map(|config| (Kind::Config, &mut config.config_id));
    let certificates = spec
        .ingress
        .iter_mut()
        .map(|route| (Kind::Secret, &mut route.certificate_id));
    for (kind, id) in secrets.chain(configs).chain(certificates) {
        if ObjectKey::parse(kind, id) == Some(old) {
            *id = new.to_vec();
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{
        Change, PublishedPort, RestartCondition, RevisionState, SecretReference, ServiceVersion,
        StackRevision, TaskState, TaskStatus, UpdateState, UpdateStatus,
    };
    use bulkhead_raft::state::StateObject as _;
    use bulkhead_raft::state::{create, replace};

    use super::*;
    use crate::testing;

    fn commit(state: &mut State, changes: Vec<Change>) {
        testing::commit_at(state, 1_000, changes);
    }

    fn secret(n: u8, successor: u8) -> Secret {
        Secret {
            id: vec![n; 16],
            name: "db".into(),
            successor: if successor == 0 {
                Vec::new()
            } else {
                vec![successor; 16]
            },
            ..Default::default()
        }
    }

    fn service(secret: u8) -> Service {
        let spec = ServiceSpec {
            name: "web".into(),
            secrets: vec![SecretReference {
                secret_id: vec![secret; 16],
                name: "db".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let version = ServiceVersion {
            number: 1,
            spec: Some(spec),
            created_at: 0,
        };
        Service {
            id: vec![9; 16],
            versions: vec![version],
            ..Default::default()
        }
    }

    fn task(terminated: bool) -> Task {
        let state = if terminated {
            TaskState::Shutdown
        } else {
            TaskState::Running
        };
        Task {
            id: vec![7; 16],
            service_id: vec![9; 16],
            spec_version: 1,
            status: Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    /// Plans and commits the switch to replaced secrets. Returns each spec version of the service, with the
    /// first byte of the id of the secret that it uses.
    fn pass(state: &mut State) -> Vec<(u64, u8)> {
        let keys: Vec<ObjectKey> = state.secrets().filter_map(|secret| secret.key()).collect();
        let plan = plan(state, keys, 2_000);
        let changes = plan.steps.into_iter().flat_map(|step| step.changes).collect();
        commit(state, changes);
        let service = state.services().next().expect("the service");
        let used = |version: &ServiceVersion| {
            (
                version.number,
                version.spec.as_ref().expect("one").secrets[0].secret_id[0],
            )
        };
        service.versions.iter().map(used).collect()
    }

    #[test]
    fn service_switches_to_new_secret_and_old_secret_is_deleted_once_no_task_uses_it() {
        let mut state = State::default();
        let (first, used) = (secret(1, 0), service(1));
        commit(&mut state, vec![create(first), create(used), create(task(false))]);
        assert_eq!(pass(&mut state), [(1, 1)], "the secret has no successor");
        commit(&mut state, vec![replace(secret(1, 2)), create(secret(2, 0))]);
        assert_eq!(
            pass(&mut state),
            [(1, 1), (2, 2)],
            "the running task keeps what it has"
        );
        // Replace it again: the unused intermediate value needs no extra version.
        commit(&mut state, vec![replace(secret(2, 3)), create(secret(3, 0))]);
        assert_eq!(pass(&mut state), [(1, 1), (2, 3)]);
        commit(&mut state, vec![replace(task(true))]);
        assert_eq!(
            pass(&mut state),
            [(1, 1), (2, 3)],
            "the update may have to roll back"
        );
        let mut paused = state.services().next().expect("the service").clone();
        let update = paused.update.as_mut().expect("an update is in progress");
        update.set_state(UpdateState::Paused);
        commit(&mut state, vec![replace(paused.clone())]);
        assert_eq!(
            pass(&mut state),
            [(1, 1), (2, 3)],
            "a paused update is not retried automatically"
        );
        let completed = Service {
            update: None,
            ..paused
        };
        commit(&mut state, vec![replace(completed)]);
        assert_eq!(
            pass(&mut state),
            [(1, 3), (2, 3)],
            "a rollback must not restore an old password"
        );
        for _ in 0..2 {
            pass(&mut state);
        }
        assert_eq!(
            state.secrets().map(|secret| secret.id[0]).collect::<Vec<_>>(),
            [3]
        );
    }

    #[test]
    fn server_without_a_job_mode_must_stay_up_with_its_new_secret_but_a_finished_job_does_not_run() {
        for (replicas, is_running) in [(1, true), (0, false), (1, false)] {
            let mut server = service(1);
            let spec = server.versions[0].spec.as_mut().expect("a spec");
            spec.replicas = replicas;
            spec.ports.push(PublishedPort::default());
            let restart = spec.restart.get_or_insert_default();
            restart.set_condition(RestartCondition::None);
            restart.once = true;
            let mut cluster = testing::cluster_of(&testing::ring(1), [0xC1; 16], 0);
            (cluster.root_certificate, cluster.feature_version) = (b"a root".to_vec(), 2);
            let mut state = testing::state([
                create(cluster),
                create(secret(1, 0)),
                create(server),
                create(task(!is_running)),
            ]);
            commit(&mut state, vec![replace(secret(1, 2)), create(secret(2, 0))]);
            let is_updated = is_running || replicas == 0;
            let expected = if is_updated {
                &[(1, 1), (2, 2)][..]
            } else {
                &[(1, 2)]
            };
            for _ in 0..2 {
                assert_eq!(pass(&mut state), expected, "{replicas} {is_running}");
            }
            let server = state.services().next().expect("the service");
            assert_eq!(update::must_stay_up(&state, server), is_updated);
        }
    }

    #[test]
    fn rotation_makes_a_monitored_revision_final() {
        let mut deployed = service(1);
        deployed.revisions.push(StackRevision {
            state: RevisionState::Succeeded.into(),
            monitored_until: 5_000,
            ..Default::default()
        });
        let mut state = State::default();
        commit(
            &mut state,
            vec![create(secret(1, 0)), create(deployed), create(task(false))],
        );
        commit(&mut state, vec![replace(secret(1, 2)), create(secret(2, 0))]);
        assert_eq!(pass(&mut state), [(1, 1), (2, 2)]);
        assert!(
            state
                .services()
                .all(|service| service.fallible_revision().is_none())
        );
    }

    #[test]
    fn rolled_back_service_keeps_old_secret() {
        // Secrets are replaced at time 1,000. A value that is newer than the rollback is tried.
        for (since, expected) in [(1_500, &[(1, 1)][..]), (500, &[(1, 1), (2, 2)])] {
            let mut state = State::default();
            let rolled_back = Service {
                update: Some(UpdateStatus {
                    state: UpdateState::RolledBack.into(),
                    is_rollback: true,
                    since,
                    ..Default::default()
                }),
                ..service(1)
            };
            let objects = vec![create(secret(1, 0)), create(rolled_back), create(task(false))];
            commit(&mut state, objects);
            commit(&mut state, vec![replace(secret(1, 2)), create(secret(2, 0))]);
            assert_eq!(pass(&mut state), expected);
        }
    }

    #[test]
    fn new_value_starts_an_update_of_a_task_that_a_rollback_has_kept() {
        let mut state = State::default();
        let mut rolled_back = service(1);
        let restored = ServiceVersion {
            number: 3,
            ..rolled_back.versions[0].clone()
        };
        rolled_back.versions.push(restored);
        rolled_back.update = Some(UpdateStatus {
            state: UpdateState::RolledBack.into(),
            is_rollback: true,
            since: 500,
            ..Default::default()
        });
        let objects = vec![create(secret(1, 0)), create(rolled_back), create(task(false))];
        commit(&mut state, objects);
        commit(&mut state, vec![replace(secret(1, 2)), create(secret(2, 0))]);
        for _ in 0..2 {
            assert_eq!(pass(&mut state), [(1, 1), (3, 1), (4, 2)]);
        }
        let updated = state.services().next().expect("the service");
        assert_eq!(updated.update_state(), UpdateState::Updating);
        assert_eq!(rollback_target(updated).map(|version| version.number), Some(3));
    }

    #[test]
    fn replaced_config_does_not_change_a_reference_to_a_secret_with_the_same_id() {
        let mut spec = current_spec(&service(1)).expect("a spec").clone();
        replace_references(&mut spec, ObjectKey::new(Kind::Config, [1; 16]), &[2; 16]);
        assert_eq!(spec.secrets[0].secret_id, [1; 16]);
    }

    #[test]
    fn replacing_two_withdrawn_secrets_at_once_does_not_block_the_leader() {
        use bulkhead_raft::state::IntoObject as _;

        let of_blog = |n: u8, successor: u8| {
            let owned = Secret {
                name: format!("blog_{n}"),
                stack: "blog".into(),
                ..secret(n, successor)
            };
            owned.into_object()
        };
        let user = testing::objects::service(9, "shop_web", 1, |spec| {
            spec.stack = "shop".into();
            spec.secrets = Vec::from([1, 3].map(|n| SecretReference {
                secret_id: vec![n; 16],
                ..Default::default()
            }));
        });
        let objects = [of_blog(2, 0), of_blog(4, 0), of_blog(1, 2), of_blog(3, 4), user];
        let mut state = testing::objects::state(objects);
        let keys: Vec<ObjectKey> = state.secrets().filter_map(|secret| secret.key()).collect();
        for transaction in crate::controllers::leader::pack(plan(&state, keys, 2_000).steps) {
            testing::objects::apply_changes(&mut state, &[1; 16], transaction);
        }
        assert_eq!(Vec::from_iter(state.secrets().map(|secret| secret.id[0])), [2, 4]);
    }

    #[test]
    fn restoring_a_withdrawn_reference_is_rejected_at_feature_version_1_as_in_release_0_1() {
        use bulkhead_raft::state::IntoObject as _;
        use prost::Message as _;

        for version in [1, 2] {
            let withdrawn = Secret {
                stack: "blog".into(),
                ..secret(1, 0)
            };
            let user = testing::objects::service(9, "shop_web", 1, |spec| {
                spec.stack = "shop".into();
                spec.secrets = vec![SecretReference {
                    secret_id: vec![1; 16],
                    ..Default::default()
                }];
            });
            let mut state = testing::objects::state_at_version(version, [withdrawn.into_object(), user]);
            let service = state.services().next().expect("a service").clone();
            let mut without = service.clone();
            without.versions[0].spec.as_mut().expect("a spec").secrets.clear();
            let mut changes = vec![bulkhead_raft::state::replace(without)];
            changes.extend(AtomicChangeSet::deleting(state.secrets().next().expect("a secret")).changes);
            changes.push(bulkhead_raft::state::replace(service));
            let transaction = bulkhead_proto::wire::Transaction {
                feature_version: version,
                changes,
                ..Default::default()
            };
            let applied = state.apply(state.index() + 1, 1, &transaction.encode_to_vec());
            let rejection = applied.expect("a supported feature version").outcome.rejection;
            assert_eq!(rejection.is_some(), version == 1, "{rejection:?}");
        }
    }

    #[test]
    fn long_chain_of_replacements_does_not_overflow_the_stack() {
        const LENGTH: u128 = 2_000;
        let link = |n: u128| Config {
            id: n.to_be_bytes().into(),
            name: "settings".into(),
            successor: (n + 1).to_be_bytes().into(),
            ..Default::default()
        };
        let mut state = State::default();
        commit(&mut state, (0..LENGTH).map(|n| create(link(n))).collect());
        let keys = (0..LENGTH).map(|n| ObjectKey::new(Kind::Config, n.to_be_bytes()));
        let small_stack = std::thread::Builder::new().stack_size(256 << 10);
        let planning = small_stack.spawn(move || plan(&state, keys, 2_000).steps.len());
        let steps = planning.expect("a thread").join().expect("no panic");
        assert_eq!(steps, 1, "only the oldest value is deleted");
    }
}
