//! Tests of the tasks, images, secrets and volumes that a manager sends to a worker.

use bulkhead_proto::wire::{Config, ConfigReference};

use super::*;
use crate::workers::assignments::{self, AssignmentUpdate};
use crate::workers::node_tasks::NodeTasks;
use crate::workers::secrets::load_value;

fn plan(state: &State, node: NodeId, sent: &SentAssignments) -> AssignmentUpdate {
    assignments::plan(&NodeTasks::read(state, node), sent)
}

#[test]
fn worker_receives_only_what_its_tasks_need() {
    let state = state();
    let update = plan(&state, NODE, &SentAssignments::default());
    assert_eq!(update.put.len(), 1);
    assert_eq!(update.put[0].service_name, "service-1");
    assert_eq!(update.secrets, [ObjectKey::new(Kind::Secret, [1; 16])]);
    assert_eq!(
        update.images.iter().map(|image| image.id[0]).collect::<Vec<_>>(),
        [1]
    );
    let (sent, _) = send(update, true, 1);
    assert!(plan(&state, NODE, &sent).is_empty());
    assert!(plan(&state, NodeId::from_bytes([3; 16]), &SentAssignments::default()).is_empty());
    let blob = |n: u8| needs_blob(&state, NODE, &Digest::from_bytes([n; 32]));
    assert!(blob(1) && !blob(2));
}

/// Release 0.1 let a client choose such an id.
#[test]
fn worker_cannot_confuse_a_config_with_a_secret_that_has_the_same_id() {
    let mut state = state();
    let config = Config {
        id: vec![1; 16],
        name: "theme".into(),
        value: b"own value".to_vec(),
        ..Default::default()
    };
    let mut service = state.by_id::<Service>(&[1; 16]).expect("the service").clone();
    service.versions[0].spec.as_mut().expect("a spec").configs = vec![ConfigReference {
        config_id: config.id.clone(),
        ..Default::default()
    }];
    let steps = vec![
        Step::Create(config.into_object()),
        Step::Replace(service.into_object()),
    ];
    apply(&mut state, steps);

    let update = plan(&state, NODE, &SentAssignments::default());
    let spec = update.put[0].spec.as_ref().expect("a spec");
    assert_ne!(spec.secrets[0].secret_id, spec.configs[0].config_id);
    assert_eq!(update.secrets.len(), 2);
    // The secret has no value, so only the config can be loaded.
    let ring = crate::testing::ring(1);
    let loaded = update
        .secrets
        .iter()
        .filter_map(|key| load_value(&state, &ring, *key));
    let ids: Vec<_> = loaded.map(|value| value.id.clone()).collect();
    assert_eq!(ids, [&spec.configs[0].config_id[..]]);
}

#[test]
fn worker_receives_a_changed_restart_policy_for_its_existing_task() {
    let mut state = state();
    let (sent, _) = send(plan(&state, NODE, &SentAssignments::default()), true, 1);
    let policy = bulkhead_proto::wire::RestartPolicy {
        max_attempts: 3,
        ..Default::default()
    };
    let mut service = state.by_id::<Service>(&[1; 16]).expect("the service").clone();
    service.versions[0].spec.as_mut().expect("a spec").restart = Some(policy);
    let replacement = bulkhead_raft::state::replace(service).change;
    apply(&mut state, Vec::from_iter(replacement));
    let update = plan(&state, NODE, &sent);
    assert_eq!(update.put[0].spec.as_ref().expect("a spec").restart, Some(policy));
}

#[test]
fn worker_can_raise_the_restart_count_of_its_task_but_cannot_lower_it() {
    let mut state = state();
    for (restarts, expected) in [(2, 2), (1, 2), (3, 3)] {
        let status = TaskStatus {
            state: TaskState::Running.into(),
            restarts,
            ..Default::default()
        };
        let report = TaskObserved {
            task_id: vec![1; 16],
            node_id: NODE.to_wire(),
            status: Some(status),
            ..Default::default()
        };
        apply(&mut state, vec![Step::TaskObserved(report)]);
        assert_eq!(
            state.by_id::<Task>(&[1; 16]).expect("the task").restarts,
            expected
        );
    }
}

#[test]
fn assignments_omit_task_changes_that_the_worker_itself_reported() {
    let mut state = state();
    let (sent, _) = send(plan(&state, NODE, &SentAssignments::default()), true, 1);
    apply(&mut state, vec![observed(1, NODE, TaskState::Running)]);
    assert!(plan(&state, NODE, &sent).is_empty());
    apply(&mut state, vec![observed(1, NODE, TaskState::Failed)]);
    let update = plan(&state, NODE, &sent);
    let desired = update.put[0].task.as_ref().map(|task| task.desired());
    assert_eq!(desired, Some(DesiredState::Shutdown));
    assert_eq!((update.forget.len(), update.secrets.len()), (1, 0));
    assert!(!needs_blob(&state, NODE, &Digest::from_bytes([1; 32])));
    // A restarted worker receives the same task, without the secret.
    let restarted = plan(&state, NODE, &SentAssignments::default());
    assert_eq!(
        (
            restarted.put.len(),
            restarted.secrets.len(),
            restarted.images.len()
        ),
        (1, 0, 0)
    );
    let (sent, _) = send(update, false, 2);
    apply(
        &mut state,
        vec![Step::Delete(ObjectKey::new(Kind::Task, [1; 16]).to_wire())],
    );
    let update = plan(&state, NODE, &sent);
    assert_eq!(update.remove, [TaskId::from_bytes([1; 16])]);
}

/// Checks that a stolen worker key reveals only the keys of volumes that the worker's tasks currently use.
#[test]
fn worker_receives_a_volume_encryption_key_only_while_one_of_its_tasks_uses_the_volume() {
    let mut state = state();
    let secret = Secret {
        id: vec![9; 16],
        name: "volume-key".into(),
        ..Default::default()
    };
    let volume = Volume {
        id: vec![8; 16],
        name: "data".into(),
        node_id: NODE.to_wire(),
        size_bytes: 1 << 30,
        secret_id: vec![9; 16],
        ..Default::default()
    };
    let user = Task {
        volumes: vec![vec![8; 16]],
        ..task(3, 1, NODE, TaskState::Assigned)
    };
    let objects = [Any::Secret(Box::new(secret)), Any::Volume(Box::new(volume))].map(put);
    apply(&mut state, objects.into());
    let key = ObjectKey::new(Kind::Secret, [9; 16]);
    let has = |state: &State, node| {
        let sent = plan(state, node, &SentAssignments::default())
            .secrets
            .contains(&key);
        assert_eq!(
            needs_secret(state, node, key),
            sent,
            "the check before sending agrees with the plan"
        );
        sent
    };
    assert!(!has(&state, NODE), "having the volume is not enough");
    apply(&mut state, vec![put(Any::Task(Box::new(user)))]);
    assert!(has(&state, NODE) && !has(&state, OTHER));
    apply(&mut state, vec![observed(3, NODE, TaskState::Failed)]);
    assert!(!has(&state, NODE));
}

#[test]
fn volume_removal_is_sent_to_worker_once() {
    let mut state = state();
    let volume = |id: u8, node: NodeId, removing| {
        put(Any::Volume(Box::new(Volume {
            id: vec![id; 16],
            name: format!("v{id}"),
            node_id: node.to_wire(),
            removing,
            ..Default::default()
        })))
    };
    let volumes = vec![
        volume(1, NODE, true),
        volume(2, NODE, false),
        volume(3, OTHER, true),
    ];
    apply(&mut state, volumes);
    let update = plan(&state, NODE, &SentAssignments::default());
    assert_eq!(update.drop, [VolumeId::from_bytes([1; 16])]);
    let (sent, parts) = send(update, true, 1);
    assert_eq!(parts[0].drop, [vec![1; 16]]);
    assert!(plan(&state, NODE, &sent).is_empty());
}

#[test]
fn sending_secret_to_worker_is_retried_if_decryption_failed() {
    let state = state();
    let (sent, parts) = plan(&state, NODE, &SentAssignments::default()).into_parts(true, 1, 1, Vec::new());
    assert!(parts[0].secrets.is_empty() && parts[0].put.len() == 1);
    assert_eq!(plan(&state, NODE, &sent).secrets.len(), 1);
}

#[test]
fn large_assignment_update_is_split_into_sequenced_messages() {
    let mut state = State::default();
    let large = vec!["x".repeat(60 << 10)];
    apply(
        &mut state,
        [node(NODE)]
            .into_iter()
            .chain(service(1, large))
            .map(put)
            .collect(),
    );
    let tasks = (0..100).map(|n| put(Any::Task(Box::new(task(n, 1, NODE, TaskState::Assigned)))));
    apply(&mut state, tasks.collect());
    let (_, parts) = send(plan(&state, NODE, &SentAssignments::default()), true, 5);
    assert!((3..10).contains(&parts.len()), "{}", parts.len());
    assert!(
        parts
            .iter()
            .all(|part| part.encoded_len() < limits::MAX_MESSAGE_BYTES && part.complete)
    );
    assert_eq!(parts.iter().map(|part| part.put.len()).sum::<usize>(), 100);
    let sequences: Vec<_> = parts.iter().map(|part| part.sequence).collect();
    assert_eq!(sequences, (5..).take(parts.len()).collect::<Vec<_>>());
    let (last, first) = parts.split_last().expect("some");
    assert!(!last.more && first.iter().all(|part| part.more));
    let hundred_small = {
        let mut state = State::default();
        apply(
            &mut state,
            [node(NODE)]
                .into_iter()
                .chain(service(1, vec![]))
                .map(put)
                .collect(),
        );
        let tasks = (0..100).map(|n| put(Any::Task(Box::new(task(n, 1, NODE, TaskState::Assigned)))));
        apply(&mut state, tasks.collect());
        send(plan(&state, NODE, &SentAssignments::default()), true, 1).1
    };
    assert_eq!(hundred_small.len(), 1);
}
