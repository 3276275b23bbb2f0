//! Handles a secret or config that was replaced. The services that use it move to the new value under their own update policies, and
//! the old one is deleted when nobody uses it any more.

use std::collections::BTreeSet;

use bulkhead_proto::object::{before, newest};
use bulkhead_proto::wire::{Config, Kind, Secret, Service, ServiceSpec, Task};
use bulkhead_raft::state::{Key, State};

use super::plan::{Plan, Step};
use super::{revision, update};

/// An older value and what follows it.
#[derive(Debug, Clone, Copy)]
struct Old<'a> {
    key: Key,
    successor: &'a [u8],
    /// In milliseconds since 1970.
    since: i64,
}

impl<'a> Old<'a> {
    fn of(state: &'a State, key: Key) -> Option<Self> {
        let (successor, meta) = match key.kind() {
            Kind::Config => state.one::<Config>(key).map(|it| (&it.successor, &it.meta))?,
            _ => state.one::<Secret>(key).map(|it| (&it.successor, &it.meta))?,
        };
        let since = meta.as_ref().map_or(0, |meta| meta.updated_at);
        let is_old = !successor.is_empty();
        is_old.then_some(Self {
            key,
            successor,
            since,
        })
    }

    /// The newest value that follows it.
    fn last(self, state: &'a State) -> Self {
        let next = Key::parse(self.key.kind(), self.successor).and_then(|key| Self::of(state, key));
        next.map_or(self, |next| next.last(state))
    }
}

/// Whether an object is a value that another one follows.
pub(crate) fn is_old(state: &State, key: Key) -> bool {
    Old::of(state, key).is_some()
}

/// What becomes of these older values, and of the services that use them.
pub(crate) fn plan(state: &State, old: impl IntoIterator<Item = Key>, now_ms: i64) -> Plan {
    let mut plan = Plan::default();
    for old in old.into_iter().filter_map(|key| Old::of(state, key)) {
        let users: Vec<&Service> = state.users(old.key).collect();
        // One that follows an older one still stays for that one's services.
        let follows = state.referrers(old.key, old.key.kind()).next().is_some();
        if users.is_empty() && !follows {
            plan.steps
                .extend(state.one::<Config>(old.key).map(Step::deleting));
            plan.steps
                .extend(state.one::<Secret>(old.key).map(Step::deleting));
        }
        let last = old.last(state);
        for service in users {
            let moved = moved(state, service, old, last, now_ms);
            plan.steps.extend(moved.map(|new| Step::replacing(service, new)));
        }
    }
    plan
}

/// The service with the value that follows the `last` old one; nothing where it has to keep what it has for now.
fn moved(state: &State, service: &Service, old: Old<'_>, last: Old<'_>, now_ms: i64) -> Option<Service> {
    let update = service.update.clone().unwrap_or_default();
    // One that went back since the newest value came does not stand it: that is for a person to look at.
    let went_back = update.back && update.since >= last.since;
    if service.removing || went_back {
        return None;
    }
    let new = last.successor;
    let live = state.users_of::<Task>(service).filter(|it| it.is_live());
    let mut kept: BTreeSet<u64> = live.map(|it| it.spec_version).collect();
    // An update may have to go back, with the value that did work.
    let may_go_back = update::is_under_way(service);
    kept.extend(before(service).filter(|_| may_go_back).map(|it| it.number));
    let mut moved = service.clone();
    // Whoever goes back to an older spec is not to go back to an old password. Tasks that run have the one that they began with.
    let unused = moved.versions.iter_mut().filter(|it| !kept.contains(&it.number));
    for spec in unused.filter_map(|it| it.spec.as_mut()) {
        put(spec, old.key.id(), new);
    }
    let mut spec = newest(&moved)?.clone();
    put(&mut spec, old.key.id(), new);
    // A paused update is tried again with the new value, and once: the same spec again would be another try.
    let is_other = Some(&spec) != newest(service);
    if is_other && let Ok(revised) = revision::revise(&moved, spec, now_ms) {
        moved = revised;
    }
    (moved != *service).then_some(moved)
}

/// Uses the new value wherever the old one was used.
fn put(spec: &mut ServiceSpec, old: &[u8], new: &[u8]) {
    let secrets = spec.secrets.iter_mut().map(|it| &mut it.secret_id);
    let configs = spec.configs.iter_mut().map(|it| &mut it.config_id);
    for id in secrets.chain(configs).filter(|it| **it == old) {
        *id = new.to_vec();
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{
        Change, SecretReference, ServiceVersion, TaskState, TaskStatus, UpdateState, UpdateStatus,
    };
    use bulkhead_raft::state::Stored as _;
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

    fn task(ended: bool) -> Task {
        let state = if ended {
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

    /// Commits what is planned; the secrets that each version of the service uses afterwards, by the first byte of their ids.
    fn pass(state: &mut State) -> Vec<(u64, u8)> {
        let keys: Vec<Key> = state.secrets().filter_map(|it| it.key()).collect();
        let plan = plan(state, keys, 2_000);
        let changes = plan.steps.into_iter().flat_map(|it| it.changes).collect();
        commit(state, changes);
        let service = state.services().next().expect("the service");
        let used = |it: &ServiceVersion| (it.number, it.spec.as_ref().expect("one").secrets[0].secret_id[0]);
        service.versions.iter().map(used).collect()
    }

    #[test]
    fn a_service_moves_on_and_the_old_value_goes_with_its_last_task() {
        let mut state = State::default();
        let (first, used) = (secret(1, 0), service(1));
        commit(&mut state, vec![create(first), create(used), create(task(false))]);
        assert_eq!(pass(&mut state), [(1, 1)], "nothing follows");
        commit(&mut state, vec![replace(secret(1, 2)), create(secret(2, 0))]);
        assert_eq!(
            pass(&mut state),
            [(1, 1), (2, 2)],
            "the running task keeps what it has"
        );
        // Twice in a row: what nobody uses is in nobody's way.
        commit(&mut state, vec![replace(secret(2, 3)), create(secret(3, 0))]);
        assert_eq!(pass(&mut state), [(1, 1), (2, 3)]);
        commit(&mut state, vec![replace(task(true))]);
        assert_eq!(
            pass(&mut state),
            [(1, 1), (2, 3)],
            "it may have to go back to what did work"
        );
        let mut paused = state.services().next().expect("the service").clone();
        let update = paused.update.as_mut().expect("it is under way");
        update.set_state(UpdateState::Paused);
        commit(&mut state, vec![replace(paused.clone())]);
        assert_eq!(pass(&mut state), [(1, 1), (2, 3)], "nobody tries again by itself");
        let completed = Service {
            update: None,
            ..paused
        };
        commit(&mut state, vec![replace(completed)]);
        assert_eq!(
            pass(&mut state),
            [(1, 3), (2, 3)],
            "nobody goes back to an old password"
        );
        for _ in 0..2 {
            pass(&mut state);
        }
        assert_eq!(state.secrets().map(|it| it.id[0]).collect::<Vec<_>>(), [3]);
    }

    #[test]
    fn a_service_that_did_not_stand_the_new_value_keeps_the_old_one() {
        // Values come at 1,000 here. One that is newer than the way back is tried.
        for (since, expected) in [(1_500, &[(1, 1)][..]), (500, &[(1, 1), (2, 2)])] {
            let mut state = State::default();
            let went_back = Service {
                update: Some(UpdateStatus {
                    state: UpdateState::RolledBack.into(),
                    back: true,
                    since,
                    ..Default::default()
                }),
                ..service(1)
            };
            let objects = vec![create(secret(1, 0)), create(went_back), create(task(false))];
            commit(&mut state, objects);
            commit(&mut state, vec![replace(secret(1, 2)), create(secret(2, 0))]);
            assert_eq!(pass(&mut state), expected);
        }
    }
}
