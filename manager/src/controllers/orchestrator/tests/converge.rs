//! Property test: for any sequence of events, the invariants of [`super::cluster`] hold after each commit, and
//! once the faults stop the cluster converges to the desired state.

use bulkhead_proto::describe::SPREAD_EVICTION_REASON;
use bulkhead_proto::wire::{
    Availability, DesiredState, RestartCondition, RestartPolicy, Task, TaskState, UpdatePolicy, UpdateState,
};
use proptest::prelude::*;

use super::cluster::TestCluster;
use crate::controllers::leader::{WorkQueue, pack};
use crate::controllers::scheduler::{self, SchedulerCache};
use crate::plan::AtomicChangeSet;

#[derive(Debug, Clone)]
enum ScenarioEvent {
    Scale(u32),
    Update(u8),
    UpdateToBad,
    Drain(u8),
    Pause(u8),
    Activate(u8),
    Disconnect(u8),
    Reconnect(u8),
    Fail(usize),
    Complete(usize),
    Wait(i64),
    Work,
    Pass,
    /// A leader commits half of its plan and then fails.
    HalfPass,
    Place,
    /// A task is marked for eviction.
    Move(usize),
    /// A leader proposes a plan and gets no response.
    Propose,
    /// The delayed proposal is committed, unless its preconditions no longer hold.
    Commit,
}

fn event() -> impl Strategy<Value = ScenarioEvent> {
    let node = 1u8..=4;
    prop_oneof![
        1 => (0u32..6).prop_map(ScenarioEvent::Scale),
        1 => any::<u8>().prop_map(ScenarioEvent::Update),
        1 => Just(ScenarioEvent::UpdateToBad),
        1 => node.clone().prop_map(ScenarioEvent::Drain),
        1 => node.clone().prop_map(ScenarioEvent::Pause),
        1 => node.clone().prop_map(ScenarioEvent::Activate),
        1 => node.clone().prop_map(ScenarioEvent::Disconnect),
        1 => node.prop_map(ScenarioEvent::Reconnect),
        1 => (0usize..8).prop_map(ScenarioEvent::Move),
        2 => (0usize..8).prop_map(ScenarioEvent::Fail),
        1 => (0usize..8).prop_map(ScenarioEvent::Complete),
        2 => (0i64..8_000).prop_map(ScenarioEvent::Wait),
        6 => Just(ScenarioEvent::Work),
        6 => Just(ScenarioEvent::Pass),
        2 => Just(ScenarioEvent::HalfPass),
        1 => Just(ScenarioEvent::Place),
        2 => Just(ScenarioEvent::Propose),
        2 => Just(ScenarioEvent::Commit),
    ]
}

fn spec(replicas: u32, user: &str, start_first: bool) -> bulkhead_proto::wire::ServiceSpec {
    let mut spec = TestCluster::spec(replicas, user);
    spec.restart = Some(RestartPolicy {
        condition: RestartCondition::Any.into(),
        delay_ms: 500,
        max_attempts: 0,
        ..Default::default()
    });
    spec.update = Some(UpdatePolicy {
        parallelism: 2,
        monitor_ms: 1_000,
        start_first,
        ..Default::default()
    });
    spec
}

fn terminate(cluster: &mut TestCluster, pick: usize, state: TaskState) {
    let live: Vec<_> = cluster
        .tasks()
        .into_iter()
        .filter(|task| task.is_live() && !task.node_id.is_empty())
        .collect();
    if let Some(task) = live.get(pick) {
        cluster.observe(task, state);
    }
}

/// The most recently requested spec, and the proposals that are still in flight.
struct ConvergenceScenario {
    replicas: u32,
    user: String,
    start_first: bool,
    in_flight: Vec<AtomicChangeSet>,
}

fn apply_event(cluster: &mut TestCluster, event: &ScenarioEvent, scenario: &mut ConvergenceScenario) {
    match event {
        ScenarioEvent::Scale(count) => scenario.replicas = *count,
        ScenarioEvent::Update(number) => scenario.user = format!("good-{number}"),
        ScenarioEvent::UpdateToBad => scenario.user = "bad".into(),
        _ => {}
    }
    match event {
        ScenarioEvent::Scale(_) | ScenarioEvent::Update(_) | ScenarioEvent::UpdateToBad => {
            cluster.revise(spec(scenario.replicas, &scenario.user, scenario.start_first));
        }
        ScenarioEvent::Drain(node) => {
            cluster.change_node(*node, |node| node.availability = Availability::Drain.into())
        }
        ScenarioEvent::Pause(node) => {
            cluster.change_node(*node, |node| node.availability = Availability::Pause.into())
        }
        ScenarioEvent::Activate(node) => {
            cluster.change_node(*node, |node| node.availability = Availability::Active.into());
        }
        ScenarioEvent::Disconnect(node) => cluster.disconnect_node(*node),
        ScenarioEvent::Reconnect(node) => cluster.reconnect_node(*node),
        ScenarioEvent::Move(pick) => {
            let runs =
                |task: &Task| task.state() == TaskState::Running && task.desired() == DesiredState::Running;
            let running = cluster.tasks().into_iter().filter(runs).nth(*pick);
            if let Some(mut moved) = running {
                moved.eviction_reason = "evicted by the test".into();
                cluster.commit(|step| step.replace(moved));
            }
        }
        ScenarioEvent::Fail(pick) => terminate(cluster, *pick, TaskState::Failed),
        ScenarioEvent::Complete(pick) => terminate(cluster, *pick, TaskState::Complete),
        ScenarioEvent::Wait(ms) => cluster.now_ms += ms,
        ScenarioEvent::Work => cluster.advance_workers(),
        ScenarioEvent::Pass => {
            cluster.pass();
        }
        ScenarioEvent::HalfPass => {
            let mut steps = cluster.plan();
            steps.truncate(steps.len().div_ceil(2));
            for batch in pack(steps) {
                assert_eq!(cluster.apply(batch), None);
            }
            cluster.queue = WorkQueue::default();
        }
        ScenarioEvent::Place => {
            cluster.place();
        }
        ScenarioEvent::Propose => {
            scenario.in_flight = cluster.plan();
            let cache = SchedulerCache::of(cluster.state.clone());
            scenario
                .in_flight
                .extend(scheduler::plan(&cache, cluster.now_ms).steps);
        }
        ScenarioEvent::Commit => {
            // Apply each step separately, so that a rejected one does not mask the others.
            for step in scenario.in_flight.drain(..) {
                for batch in pack(vec![step]) {
                    let _may_be_rejected = cluster.apply(batch);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn cluster_converges_after_any_event_sequence(events in proptest::collection::vec(event(), 1..60), start_first in any::<bool>(), warm_up in 0usize..4) {
        let mut scenario = ConvergenceScenario { replicas: 3, user: "good".into(), start_first, in_flight: Vec::new() };
        let mut cluster = TestCluster::with_service(4, spec(scenario.replicas, &scenario.user, start_first));
        cluster.run(warm_up);
        // The events last less than the deadline of a move.
        cluster.requires_successors = true;
        for event in &events {
            apply_event(&mut cluster, event, &mut scenario);
        }
        cluster.requires_successors = false;
        let replicas = scenario.replicas;
        (1..=4).for_each(|node| cluster.reconnect_node(node));
        // Finally deploy a working spec. Retry, because the version limit may reject it at first.
        for _ in 0..20 {
            cluster.run(10);
            cluster.revise(spec(replicas, "last", start_first));
        }
        cluster.run(60);
        // The leader may just have begun to move a crowded replica.
        if cluster.tasks().iter().any(|task| task.eviction_reason == SPREAD_EVICTION_REASON) {
            cluster.run(300);
        }
        let service = cluster.service().expect("never removed");
        let newest = service.versions.last().expect("one").number;
        let expected: Vec<_> = (1..=replicas).map(|slot| (slot, newest)).collect();
        prop_assert_eq!(cluster.running(), expected);
        prop_assert!(service.update.is_none_or(|update| update.state() == UpdateState::Completed));
        prop_assert_eq!(&cluster.plan()[..], &[]);
    }
}
