//! The list that every worker gets: the published ports with the tasks behind them, and the nodes' addresses, which no task may call.
//!
//! It concerns all workers, so it is found once for all of them, and not for each commit: while a large service begins, each of its tasks
//! changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::limits::CALLED_TASKS;
use bulkhead_proto::wire::{
    CalledTask, Node, PublishMode, Published, PublishedPort, PublishedService, Service, ServiceSpec,
};
use bulkhead_raft::state::{Difference, State, newest};
use prost::Message as _;
use tokio::time::Instant;

use super::calls::{address, called_task, host, ready, serving_changed};

/// Between two lists. Workers ask for news with each beat of their session.
const PAUSE: Duration = Duration::from_millis(250);
/// Bytes that all workers together are sent in a second. A list that is long for many workers changes less often.
const BYTES: usize = 64 << 20;
/// Tasks of one list: each service has the same share.
const TASKS: usize = 8_192;

/// The list, and whether something of it changed since it was found.
#[derive(Debug, Default)]
pub(super) struct Publishing {
    list: Arc<Published>,
    found: Option<Instant>,
    outdated: bool,
}

impl Publishing {
    /// Takes note of a change.
    pub(super) fn note(&mut self, state: &State, difference: &Difference<'_>) {
        self.outdated |= concerns(state, difference);
    }

    /// The list as it is now, or was a moment ago, for so many workers.
    pub(super) fn list(&mut self, state: &State, workers: usize) -> Arc<Published> {
        let seconds = self.list.encoded_len().saturating_mul(workers) / BYTES;
        let pause = PAUSE.max(Duration::from_secs(u64::try_from(seconds).unwrap_or(u64::MAX)));
        if self.outdated && self.found.is_none_or(|at| at.elapsed() >= pause) {
            let list = list(state);
            if *self.list != list {
                self.list = Arc::new(list);
            }
            (self.outdated, self.found) = (false, Some(Instant::now()));
        }
        self.list.clone()
    }
}

/// The ports of a service that every worker has.
fn everywhere(spec: &ServiceSpec) -> impl Iterator<Item = &PublishedPort> {
    let ports = spec.ports.iter();
    ports.filter(|port| port.mode() == PublishMode::Unspecified)
}

fn list(state: &State) -> Published {
    let publishes = |service: &&Service| newest(service).is_some_and(is_published);
    let services: Vec<&Service> = state.services().filter(publishes).collect();
    let share = (TASKS / services.len().max(1)).clamp(1, CALLED_TASKS);
    let mut specs = state.services().filter_map(newest);
    let calls_out = specs.any(|spec| !spec.egress.is_empty());
    let nodes: BTreeSet<IpAddr> = match calls_out {
        true => state.nodes().flat_map(hosts).collect(),
        false => BTreeSet::new(),
    };
    Published {
        services: services.iter().flat_map(|it| entries(state, it, share)).collect(),
        nodes: nodes.iter().map(ToString::to_string).collect(),
    }
}

/// A service's ports with the tasks that have them: while it is updated, not all tasks have the same.
fn entries(state: &State, service: &Service, share: usize) -> impl Iterator<Item = PublishedService> {
    let mut tasks: BTreeMap<u64, Vec<CalledTask>> = BTreeMap::new();
    let ready = ready(state, service, &[]).filter_map(|task| Some((task, called_task(state, task)?)));
    for (task, called) in ready.take(share) {
        tasks.entry(task.spec_version).or_default().push(called);
    }
    tasks.into_iter().filter_map(|(number, tasks)| {
        let ports: Vec<PublishedPort> = everywhere(service.spec(number)?).cloned().collect();
        (!ports.is_empty()).then(|| PublishedService {
            name: newest(service).map_or_else(String::new, |spec| spec.name.clone()),
            ports,
            tasks,
        })
    })
}

/// Where a node is: as others reach it, and from where it came.
fn hosts(node: &Node) -> impl Iterator<Item = IpAddr> {
    let session = node.session.as_ref().and_then(|it| it.address.parse().ok());
    host(node).into_iter().chain(session)
}

fn is_published(spec: &ServiceSpec) -> bool {
    everywhere(spec).next().is_some()
}

fn concerns(state: &State, difference: &Difference<'_>) -> bool {
    if let Some((old, new)) = difference.of::<Node>() {
        let at = |node: &Node| (address(node), hosts(node).collect::<Vec<_>>());
        old.map(at) != new.map(at)
    } else if let Some((old, new)) = difference.of::<Service>() {
        let said = |service: Option<&Service>| {
            let spec = service.and_then(newest)?;
            Some((spec.name.clone(), spec.ports.clone(), spec.egress.is_empty()))
        };
        said(old) != said(new)
    } else {
        serving_changed(state, difference).is_some_and(is_published)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{DesiredState, Task, TaskState};
    use bulkhead_raft::state::{create, replace};

    use super::super::calls::testing::{commit, node, service, task};
    use super::*;

    fn publishing(n: u8, name: &str, mode: PublishMode) -> Service {
        let mut service = service(n, name, &[], &[]);
        let spec = service.versions[0].spec.as_mut().expect("one");
        spec.ports = vec![PublishedPort {
            host: 8_000 + u32::from(n),
            target: 80,
            mode: mode.into(),
            ..Default::default()
        }];
        service
    }

    fn wanted(n: u8, desired: DesiredState) -> Task {
        Task {
            desired: desired.into(),
            ..task(n, 11, 1, TaskState::Running)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn workers_hear_of_ready_tasks_and_not_of_every_commit() {
        let mut state = State::default();
        commit(
            &mut state,
            vec![
                create(node(1)),
                create(publishing(11, "web", PublishMode::Unspecified)),
                create(publishing(12, "own", PublishMode::Host)),
                create(task(21, 11, 1, TaskState::Running)),
                create(task(22, 12, 1, TaskState::Running)),
                create(wanted(23, DesiredState::Ready)),
            ],
        );
        let mut publishing = Publishing::default();
        let mut follow = |state: &mut State, changes| {
            let before = state.clone();
            commit(state, changes);
            state.since(&before).for_each(|it| publishing.note(state, &it));
            let list = publishing.list(state, 1);
            let shown = list.services.iter().map(|it| (it.name.clone(), it.tasks.len()));
            shown.collect::<Vec<_>>()
        };
        let one = [("web".to_owned(), 1)];
        assert_eq!(follow(&mut state, vec![]), [], "nothing was said to have changed");
        let ends = vec![replace(wanted(21, DesiredState::Shutdown))];
        assert_eq!(follow(&mut state, ends), []);
        let begins = vec![replace(wanted(23, DesiredState::Running))];
        assert_eq!(follow(&mut state, begins), [], "a moment ago it was looked for");
        tokio::time::advance(PAUSE).await;
        assert_eq!(follow(&mut state, vec![]), one);
    }

    #[test]
    fn each_task_has_the_ports_of_its_own_spec_and_nodes_are_told_where_services_call_outwards() {
        let mut web = publishing(11, "web", PublishMode::Unspecified);
        let mut newer = web.versions[0].clone();
        let spec = newer.spec.as_mut().expect("one");
        newer.number = 2;
        spec.ports[0].target = 90;
        spec.egress = vec![Default::default()];
        web.versions.push(newer);
        let second = Task {
            spec_version: 2,
            ..task(22, 11, 2, TaskState::Running)
        };
        let mut state = State::default();
        let tasks = [create(task(21, 11, 1, TaskState::Running)), create(second)];
        let world = [create(node(1)), create(node(2)), create(web)].into_iter();
        commit(&mut state, world.chain(tasks).collect());
        let list = list(&state);
        let ports = list
            .services
            .iter()
            .map(|it| (it.ports[0].target, it.tasks[0].task_id[0]));
        assert_eq!(ports.collect::<Vec<_>>(), [(80, 21), (90, 22)]);
        assert_eq!(list.nodes, ["10.0.0.1", "10.0.0.2"]);
    }
}
