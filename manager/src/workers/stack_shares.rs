//! Limits what one stack makes a worker receive.
//!
//! A worker rejects assignments above a fixed size as a whole, and a manager builds them in memory for each session. A
//! deployer chooses the sizes of its specs and values, and how many tasks and network members multiply them. Whatever
//! exceeds a stack's share is therefore left out, which affects only that stack. Services outside a stack have no limit.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::limits;
use bulkhead_proto::wire::{Kind, Secret, ServiceSpec, Task, TaskState};
use bulkhead_raft::state::{ObjectKey, State};
use prost::Message as _;

use super::assignments::may_still_run;
use super::node_tasks::TaskGroup;

/// An upper bound on the size of an assigned task without its spec, and on that of one of its volumes with its key.
const TASK_OVERHEAD_BYTES: usize = 256;
/// The size of the protobuf framing of one route.
const ROUTE_OVERHEAD_BYTES: usize = 32;
/// Maximum size of the routes from the tasks of one stack on a node to the services of one other stack.
const MAX_FOREIGN_ROUTE_BYTES: usize = limits::MAX_STACK_BYTES_PER_NODE / 4;

/// Removes from `groups` the tasks that exceed the share of their stack, and returns them. Tasks that have started are
/// served first, then the other live tasks, each oldest first.
pub(super) fn withhold_tasks<'a>(state: &State, groups: &mut Vec<TaskGroup<'a>>) -> Vec<&'a Task> {
    let mut queue: Vec<(&'a Task, &TaskGroup<'a>, usize)> = Vec::new();
    for group in groups.iter().filter(|group| !group.spec.stack.is_empty()) {
        let spec_bytes = group.spec.encoded_len();
        queue.extend(group.tasks.iter().map(|&task| (task, group, spec_bytes)));
    }
    queue.sort_by_key(|(task, ..)| (!task.is_live(), task.state() < TaskState::Starting, task.fence));
    let mut shares: BTreeMap<&str, TaskShare> = BTreeMap::new();
    let mut withheld = Vec::new();
    for (task, group, spec_bytes) in queue {
        let share = shares.entry(&group.spec.stack).or_default();
        if !share.try_add(state, task, group, spec_bytes) {
            withheld.push(task);
        }
    }
    if !withheld.is_empty() {
        let ids: BTreeSet<&[u8]> = withheld.iter().map(|task| &task.id[..]).collect();
        for group in groups.iter_mut() {
            group.tasks.retain(|task| !ids.contains(&task.id[..]));
        }
        groups.retain(|group| !group.tasks.is_empty());
    }
    withheld
}

/// What the tasks of one stack need on a node.
#[derive(Debug, Default)]
struct TaskShare {
    bytes: usize,
    /// The objects that are included in `bytes`. A node receives each of them once.
    objects: BTreeSet<ObjectKey>,
}

impl TaskShare {
    /// Adds a task of `group` and the objects that it needs. Returns `false`, and adds nothing, if they do not fit.
    fn try_add(&mut self, state: &State, task: &Task, group: &TaskGroup<'_>, spec_bytes: usize) -> bool {
        let mut bytes = spec_bytes + TASK_OVERHEAD_BYTES * (1 + task.volumes.len());
        let mut objects = BTreeSet::from_iter(ObjectKey::parse(Kind::Service, &task.service_id));
        if may_still_run(task) {
            objects.extend(sent_objects(group.spec));
            // The proxy's configuration has a copy of these for each task.
            let sites = group.spec.secrets.iter().filter(|secret| secret.tls_port != 0);
            let sites = sites.filter_map(|secret| state.by_id::<Secret>(&secret.secret_id));
            bytes += sites.map(|secret| secret.encoded_len()).sum::<usize>();
        }
        objects.retain(|key| !self.objects.contains(key));
        for key in &objects {
            bytes += if key.kind() == Kind::Service {
                // The node receives the inbound rules of the newest spec, and the name of each client in them once more.
                2 * group.newest_spec.encoded_len()
            } else {
                state.get(*key).map_or(0, |object| object.encoded_len())
            };
        }
        let fits = self.bytes + bytes <= limits::MAX_STACK_BYTES_PER_NODE;
        if fits {
            self.bytes += bytes;
            self.objects.extend(objects);
        }
        fits
    }
}

/// Returns the images, secrets and configs of a spec.
fn sent_objects(spec: &ServiceSpec) -> impl Iterator<Item = ObjectKey> {
    let images = [&spec.image_id, &spec.files_id].map(|id| (Kind::Image, id));
    let secrets = spec
        .secrets
        .iter()
        .map(|secret| (Kind::Secret, &secret.secret_id));
    let configs = spec
        .configs
        .iter()
        .map(|config| (Kind::Config, &config.config_id));
    let all = images.into_iter().chain(secrets).chain(configs);
    all.filter_map(|(kind, id)| ObjectKey::parse(kind, id))
}

/// The estimated size of a node's routes within networks, by the stacks of their client and of their destination. Each
/// pair has its own limit, so a stack that shares a network cannot displace the routes between other stacks.
#[derive(Debug, Default)]
pub(super) struct RouteShares<'a>(BTreeMap<(&'a str, &'a str), usize>);

impl<'a> RouteShares<'a> {
    /// Returns whether the routes within the stack of `client` have exceeded their limit.
    pub(super) fn is_exhausted(&self, client: &'a ServiceSpec) -> bool {
        let pair = (client.stack.as_str(), client.stack.as_str());
        self.0.get(&pair).is_some_and(|bytes| *bytes > route_limit(pair))
    }

    /// Counts the routes to `member` from `task_count` local tasks of `client`, and returns whether they are within the
    /// limit. The proxy keeps the routes of each task separately.
    pub(super) fn try_add(
        &mut self,
        client: &'a ServiceSpec,
        task_count: usize,
        member: &'a ServiceSpec,
    ) -> bool {
        let aliases: usize = member.networks.iter().map(|network| network.encoded_len()).sum();
        let route = ROUTE_OVERHEAD_BYTES + 2 * client.name.len() + 3 * member.name.len() + aliases;
        let pair = (client.stack.as_str(), member.stack.as_str());
        let bytes = self.0.entry(pair).or_default();
        let had_room = *bytes <= route_limit(pair);
        *bytes = bytes.saturating_add(route.saturating_mul(task_count));
        let fits = *bytes <= route_limit(pair);
        if had_room && !fits {
            tracing::warn!(
                client.stack = pair.0,
                destination.stack = pair.1,
                "a node gets only some of the routes between these stacks; use smaller networks or fewer aliases"
            );
        }
        fits
    }
}

fn route_limit(stacks: (&str, &str)) -> usize {
    match stacks {
        ("", "") => usize::MAX,
        (client, destination) if client == destination => limits::MAX_STACK_BYTES_PER_NODE,
        _ => MAX_FOREIGN_ROUTE_BYTES,
    }
}
