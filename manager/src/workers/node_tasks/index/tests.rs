use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{
    Change, DesiredState, RestartCondition, Role, SecretReference, ServiceSpec, TaskObserved, TaskStatus,
    Volume,
};
use bulkhead_raft::state::{create, delete, replace};
use proptest::prelude::*;

use super::*;
use crate::testing::commit;
use crate::testing::objects::{image, node, secret, service, state, volume};
use crate::workers::assignments::{SentAssignments, plan};
use crate::workers::endpoints::testing::task;
use crate::workers::{SessionEntry, WorkerSessionTable};

const NODE: NodeId = NodeId::from_bytes([1; 16]);

fn use_secret_and_image(spec: &mut ServiceSpec, id: u8) {
    spec.image_id = vec![id; 16];
    spec.secrets = vec![SecretReference {
        secret_id: vec![id; 16],
        ..Default::default()
    }];
}

/// Returns two workers, six secrets and images, two volumes, and the services 1 to 3 with different owners.
fn cluster() -> State {
    let mut objects = vec![
        node(1, "a", Role::Worker),
        node(2, "b", Role::Worker),
        volume(1, "data", 1),
        volume(2, "logs", 1),
    ];
    for id in 1..=6 {
        objects.extend([
            secret(id, &format!("secret-{id}")),
            image(id, &format!("image:{id}")),
        ]);
    }
    for (id, name, stack) in [(1, "shop_web", "shop"), (2, "blog_web", "blog"), (3, "web", "")] {
        objects.push(service(id, name, 1, |spec| {
            use_secret_and_image(spec, id);
            spec.stack = stack.into();
            spec.allow_from = vec!["web".into()];
            spec.stop_grace_ms = 3_600_000;
        }));
    }
    state(objects)
}

/// Returns a change of the task `id`, or of its service or a volume.
fn change(state: &State, (action, id, choice): (u8, u8, u8)) -> Option<Change> {
    let service_id = [1, 1, 2, 3][usize::from(id % 4)];
    let mut service = state.by_id::<Service>(&[service_id; 16])?.clone();
    let Some(mut stored) = state.by_id::<Task>(&[id; 16]).cloned() else {
        return Some(create(Task {
            spec_version: service.versions.last()?.number,
            fence: state.index(),
            volumes: Vec::from_iter((action < 2).then(|| vec![1 + action; 16])),
            ..task(id, service_id, 1 + u8::from(choice == 0), TaskState::Assigned)
        }));
    };
    match action {
        0..=2 => stored.set_desired(stored.desired().max(DesiredState::Shutdown)),
        3 => stored.set_desired(DesiredState::Remove),
        4 => stored.status.as_mut()?.set_state(TaskState::Lost),
        5 => stored.volumes = vec![vec![1; 16]],
        6..=11 => {
            let reported =
                [TaskState::Running, TaskState::Shutdown, TaskState::Failed][usize::from(choice % 3)];
            let status = Some(TaskStatus {
                state: reported.into(),
                ..Default::default()
            });
            return Some(
                Step::TaskObserved(TaskObserved {
                    task_id: stored.id,
                    node_id: stored.node_id,
                    status,
                    ..Default::default()
                })
                .into(),
            );
        }
        12..=16 => return Some(delete(&stored)),
        17 => {
            let volume = state.by_id::<Volume>(&[1 + id % 2; 16])?.clone();
            return Some(replace(Volume {
                secret_id: vec![1 + choice; 16],
                ..volume
            }));
        }
        18 => {
            return Some(replace(Service {
                removal_forced: choice < 3,
                ..service
            }));
        }
        _ => {
            let mut next = service.versions.last()?.clone();
            next.number += 1;
            let spec = next.spec.as_mut()?;
            use_secret_and_image(spec, 1 + choice);
            let condition = [RestartCondition::Any, RestartCondition::None][usize::from(choice % 2)];
            spec.restart.get_or_insert_default().set_condition(condition);
            service
                .versions
                .retain(|version| version.number + 2 > next.number);
            service.versions.push(next);
            return Some(replace(service));
        }
    }
    Some(replace(stored))
}

struct Session {
    entry: SessionEntry,
    index: NodeTaskIndex,
    sent: SentAssignments,
}

impl Session {
    fn open(table: &WorkerSessionTable) -> Self {
        Self {
            entry: table.register(NODE),
            index: NodeTaskIndex::default(),
            sent: SentAssignments::default(),
        }
    }

    /// Plans an update, and compares it with the one from all tasks. Returns the number of tasks that it has read.
    fn update(&mut self, state: &State, total_bytes: usize) -> usize {
        let (state, changed) = self.entry.take_changes(state.clone());
        let some = self.index.read_within(&state, NODE, changed, total_bytes);
        let all = NodeTasks::read_within(&state, NODE, total_bytes);
        let routed = |tasks: &NodeTasks<'_>| Vec::from_iter(tasks.groups.iter().map(TaskGroup::routed_count));
        assert_eq!(routed(&some), routed(&all));
        let update = plan(&some, &self.sent);
        assert_eq!(update, plan(&all, &self.sent));
        assert_eq!(update.sent, plan(&all, &SentAssignments::default()).sent);
        self.sent = update.sent;
        some.groups.iter().map(|group| group.tasks.len()).sum()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn update_from_the_changed_tasks_equals_the_update_from_all_tasks(
        steps in proptest::collection::vec(((0..20_u8, 0..24_u8, 0..6_u8), 0..3_u8), 150),
        total_bytes in 2_000..16_000_usize,
    ) {
        let (mut state, table) = (cluster(), WorkerSessionTable::default());
        let mut session = Session::open(&table);
        let other = table.register(NodeId::from_bytes([2; 16]));
        for (choices, reader) in steps {
            let changes = Vec::from_iter(change(&state, choices));
            commit(&mut state, changes);
            if reader == 0 {
                session.update(&state, total_bytes);
            } else if reader == 1 {
                other.take_changes(state.clone());
            }
        }
    }
}

#[test]
fn update_reads_the_changed_task_and_one_of_the_other_replicas() {
    let mut state = cluster();
    let replica = |id| create(task(id, 1, 1, TaskState::Running));
    commit(&mut state, (0..200).map(replica).collect());
    let mut session = Session::open(&WorkerSessionTable::default());
    assert_eq!(session.update(&state, limits::MAX_NODE_TASK_BYTES), 200);
    commit(&mut state, vec![replica(200)]);
    assert_eq!(session.update(&state, limits::MAX_NODE_TASK_BYTES), 2);
}
