//! Placement while a node group replaces its machines.

use bulkhead_raft::state::StateObject as _;

use super::*;

#[test]
fn task_avoids_a_node_that_is_due_for_replacement_unless_the_others_have_a_replica() {
    let spec = wire::GroupSpec {
        max_age_ms: 10,
        ..Default::default()
    };
    let group = wire::Group {
        id: vec![7; 16],
        name: "workers".into(),
        spec: Some(spec),
        ..Default::default()
    };
    let expired = wire::Instance {
        id: vec![8; 16],
        name: "n1".into(),
        group_id: group.id.clone(),
        node_id: vec![1; 16],
        started_at: 1,
        ..Default::default()
    };
    let nodes = [node(1, 1_000), node(2, 1_000)].map(create);
    let others = [create(group), create(expired), create(service(1, 1, &[]))];
    let tasks = [pending(1, 1), pending(1, 2)].map(create);
    let cache = SchedulerCache::of(crate::testing::state(
        nodes.into_iter().chain(others).chain(tasks),
    ));
    let chosen_nodes = |now_ms| -> Vec<u8> {
        let changes = plan(&cache, now_ms)
            .steps
            .into_iter()
            .flat_map(|step| step.changes);
        changes
            .filter_map(|change| match change.change? {
                change::Change::Replace(object) => Some(wire::Task::of(&object)?.node_id[0]),
                _ => None,
            })
            .collect()
    };
    assert_eq!(chosen_nodes(10), [1, 2]);
    assert_eq!(chosen_nodes(11), [2, 1]);
}
