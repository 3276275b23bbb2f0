//! Tests for preemption.

use super::*;

fn with_priority(id: u8, memory_mib: u64, priority: i32) -> wire::Service {
    let mut service = service(id, memory_mib, &[]);
    service.versions[0].spec.as_mut().expect("a spec").priority = priority;
    service
}

fn assigned_task(id: u8, slot: u8, node: u8) -> wire::Task {
    wire::Task {
        node_id: vec![node; 16],
        ..pending(id, slot)
    }
}

fn stopping(task: wire::Task) -> wire::Task {
    wire::Task {
        desired: wire::DesiredState::Shutdown as i32,
        ..task
    }
}

#[test]
fn status_of_a_preempted_task_does_not_reveal_a_service_of_another_stack() {
    let mut urgent = with_priority(9, 300, 5);
    urgent.versions[0].spec.as_mut().expect("a spec").stack = "billing".into();
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 300)],
        services: vec![with_priority(7, 300, 0), urgent],
        tasks: vec![assigned_task(7, 1, 1), pending(9, 1)],
    };
    cluster.run_pass();
    assert_eq!(
        cluster.tasks[0].eviction_reason,
        "preempted by a service of another stack (priority 5)"
    );
}

#[test]
fn chained_preemption_waits_until_all_preempted_tasks_have_stopped() {
    // A task of service 8 is waiting for its victim from service 7, and is now preempted itself.
    let waits = wire::Task {
        preempted_task_ids: vec![pending(7, 1).id],
        ..assigned_task(8, 1, 1)
    };
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 300)],
        services: vec![
            with_priority(7, 300, 0),
            with_priority(8, 300, 1),
            with_priority(9, 300, 2),
        ],
        tasks: vec![stopping(assigned_task(7, 1, 1)), waits, pending(9, 1)],
    };
    cluster.run_pass();
    assert_eq!(cluster.tasks[1].desired(), wire::DesiredState::Shutdown);
    let mut waits_for = cluster.tasks[2].preempted_task_ids.clone();
    waits_for.sort_unstable();
    assert_eq!(waits_for, [pending(7, 1).id, pending(8, 1).id]);
}

#[test]
fn preemption_prefers_tasks_that_are_already_stopping_and_skips_tasks_of_same_service() {
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 300), node(2, 300)],
        services: vec![with_priority(7, 300, 0), with_priority(9, 300, 2)],
        tasks: vec![
            assigned_task(7, 1, 1),
            stopping(assigned_task(7, 2, 2)),
            pending(9, 1),
        ],
    };
    cluster.run_pass();
    assert_eq!(cluster.tasks[0].desired(), wire::DesiredState::Running);
    assert_eq!(cluster.tasks[2].preempted_task_ids, [pending(7, 2).id]);

    let mut raised = with_priority(9, 300, 0);
    let mut spec = raised.versions[0].clone();
    spec.number = 2;
    spec.spec.as_mut().expect("a spec").priority = 5;
    raised.versions.push(spec);
    let next = wire::Task {
        spec_version: 2,
        ..pending(9, 2)
    };
    let mut once = with_priority(8, 300, 0);
    once.versions[0].spec.as_mut().expect("a spec").restart = Some(wire::RestartPolicy {
        once: true,
        ..Default::default()
    });
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 300), node(2, 300)],
        services: vec![raised, once],
        tasks: vec![assigned_task(9, 1, 1), assigned_task(8, 1, 2), next],
    };
    cluster.run_pass();
    assert!(
        cluster
            .tasks
            .iter()
            .all(|task| task.desired() == wire::DesiredState::Running)
    );
    assert!(cluster.tasks[2].node_id.is_empty());
}

#[test]
fn task_waiting_for_preemption_moves_to_node_with_free_capacity() {
    let waits = wire::Task {
        preempted_task_ids: vec![pending(7, 1).id],
        ..assigned_task(9, 1, 1)
    };
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 300)],
        services: vec![with_priority(7, 300, 0), with_priority(9, 300, 2)],
        tasks: vec![stopping(assigned_task(7, 1, 1)), waits],
    };
    assert_eq!(cluster.run_pass(), 0);
    cluster.nodes.push(node(2, 300));
    assert_eq!(cluster.run_pass(), 1);
    assert_eq!(
        cluster.tasks[1].eviction_reason,
        "another node now has capacity for the task"
    );
    assert_eq!(cluster.run_pass(), 0);
}

#[test]
fn high_priority_task_keeps_its_node_after_the_tasks_it_preempted_have_stopped() {
    let ended = wire::Task {
        status: Some(wire::TaskStatus {
            state: wire::TaskState::Shutdown as i32,
            ..Default::default()
        }),
        ..stopping(assigned_task(7, 1, 1))
    };
    let waits = wire::Task {
        preempted_task_ids: vec![pending(7, 1).id],
        ..assigned_task(9, 1, 1)
    };
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 300), node(2, 300)],
        services: vec![with_priority(7, 300, 0), with_priority(9, 300, 2)],
        tasks: vec![ended, waits],
    };
    assert_eq!(cluster.run_pass(), 1);
    let task = &cluster.tasks[1];
    assert_eq!((task.preempted_task_ids.len(), &*task.eviction_reason), (0, ""));
}

#[test]
fn higher_priority_task_preempts_other_tasks_and_waits_until_they_stop() {
    // The first node needs two victims; the second needs one victim of higher priority.
    let mut cluster = ClusterFixture {
        nodes: vec![node(1, 300), node(2, 300)],
        services: vec![
            with_priority(7, 150, -5),
            with_priority(8, 300, 3),
            with_priority(9, 300, 5),
        ],
        tasks: vec![
            assigned_task(7, 1, 1),
            assigned_task(7, 2, 1),
            assigned_task(8, 1, 2),
            pending(9, 1),
            pending(9, 2),
            pending(9, 3),
        ],
    };
    cluster.run_pass();
    let shutting_down = |cluster: &ClusterFixture| {
        let ends = |task: &wire::Task| task.desired() == wire::DesiredState::Shutdown;
        cluster.tasks.iter().map(ends).collect::<Vec<_>>()
    };
    assert_eq!(shutting_down(&cluster), [true, true, true, false, false, false]);
    let [first, second, third] = &cluster.tasks[3..] else {
        panic!("there are three");
    };
    let placement = |task: &wire::Task| (task.node_id.first().copied(), task.preempted_task_ids.len());
    assert_eq!(placement(first), (Some(1), 2));
    assert_eq!(placement(second), (Some(2), 1));
    assert_eq!(
        placement(third),
        (None, 0),
        "tasks of equal priority are not preempted"
    );
    assert_eq!(cluster.tasks[0].eviction_reason, "preempted by s9 (priority 5)");

    assert_eq!(cluster.run_pass(), 0, "the victims have not stopped yet");
    for task in &mut cluster.tasks[..2] {
        task.status = Some(wire::TaskStatus {
            state: wire::TaskState::Shutdown as i32,
            ..Default::default()
        });
    }
    cluster.run_pass();
    assert_eq!(placement(&cluster.tasks[3]), (Some(1), 0));
    assert_eq!(placement(&cluster.tasks[4]), (Some(2), 1));
}

#[test]
fn service_of_a_stack_needs_a_positive_priority_to_preempt_another_stack() {
    let in_stack = |mut service: wire::Service, stack: &str| {
        service.versions[0].spec.as_mut().expect("a spec").stack = stack.into();
        service
    };
    for (victim_stack, priority, is_preempted) in [("batch", 0, false), ("batch", 1, true), ("shop", 0, true)]
    {
        let mut cluster = ClusterFixture {
            nodes: vec![node(1, 300)],
            services: vec![
                in_stack(with_priority(7, 300, -1), victim_stack),
                in_stack(with_priority(9, 300, priority), "shop"),
            ],
            tasks: vec![assigned_task(7, 1, 1), pending(9, 1)],
        };
        cluster.run_pass();
        let is_stopping = cluster.tasks[0].desired() == wire::DesiredState::Shutdown;
        assert_eq!(is_stopping, is_preempted, "{victim_stack} {priority}");
    }
}

/// Returns `service` with a second spec version, which differs only in its priority.
fn with_newer_priority(mut service: wire::Service, priority: i32) -> wire::Service {
    let mut version = service.versions[0].clone();
    version.number = 2;
    version.spec.as_mut().expect("a spec").priority = priority;
    service.versions.push(version);
    service
}

#[test]
fn priority_of_the_newest_spec_applies_to_tasks_of_older_versions() {
    for (running, waiting, expected) in [
        ((0, 9), (5, 5), ""),
        ((9, 0), (5, 5), "(priority 5)"),
        ((5, 5), (0, 9), "(priority 9)"),
        ((5, 5), (9, 0), ""),
    ] {
        let service = |id, (old, new)| with_newer_priority(with_priority(id, 300, old), new);
        let mut cluster = ClusterFixture {
            nodes: vec![node(1, 300)],
            services: vec![service(7, running), service(9, waiting)],
            tasks: vec![assigned_task(7, 1, 1), pending(9, 1)],
        };
        cluster.run_pass();
        let reason = &cluster.tasks[0].eviction_reason;
        let priority = reason.find('(').map_or("", |at| &reason[at..]);
        assert_eq!(priority, expected, "{running:?} {waiting:?}");
    }
}

#[test]
fn changing_a_priority_reorders_the_pending_tasks() {
    let cluster = ClusterFixture {
        nodes: vec![],
        services: vec![with_priority(7, 300, 1), with_priority(9, 300, 0)],
        tasks: vec![pending(7, 1), pending(9, 1)],
    };
    let mut cache = cluster.cache();
    let mut state = cache.state().clone();
    let raised = bulkhead_raft::state::replace(with_priority(9, 300, 2));
    crate::testing::commit(&mut state, vec![raised]);
    cache.follow(state, |_| {});
    let order: Vec<u8> = cache.pending_tasks().map(|task| task.service_id[0]).collect();
    assert_eq!(order, [9, 7]);
}
