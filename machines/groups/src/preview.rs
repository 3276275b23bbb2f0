//! Predicts the planner's steps for a group, if no machine fails.

use bulkhead_proto::wire::{Group, GroupPlanAction, GroupPlanStep};

use crate::goal::{GroupGoal, RankedInstance};
use crate::snapshot::ClusterSnapshot;

/// Returns the steps that bring `group` to its spec, in the planner's order. The snapshot may hold an older version
/// of the group, or none.
pub fn preview(cluster: &ClusterSnapshot, group: &Group, now_ms: i64) -> Vec<GroupPlanStep> {
    let goal = GroupGoal::new(cluster, group, now_ms);
    let ranked = goal.ranked();
    let (surplus, kept) = ranked.split_at(ranked.len().saturating_sub(goal.size()));
    let due: Vec<_> = kept
        .iter()
        .copied()
        .filter(|ranked| ranked.cause.is_some())
        .collect();
    let incoming = goal
        .incoming()
        .into_iter()
        .filter(|instance| instance.template == *goal.template());
    let missing = goal.size().saturating_sub(ranked.len() + incoming.count());

    let removal = |action: GroupPlanAction, ranked: &RankedInstance<'_>| GroupPlanStep {
        action: action.into(),
        instance: ranked.instance.name.clone(),
        reason: ranked.reason().to_owned(),
        volumes: cluster
            .volumes_of(ranked.instance)
            .iter()
            .map(|volume| volume.name.clone())
            .collect(),
        ..GroupPlanStep::default()
    };
    let creation = GroupPlanStep {
        action: GroupPlanAction::Create.into(),
        reason: "the group has fewer instances than it needs".to_owned(),
        ..GroupPlanStep::default()
    };
    let destructions: Vec<_> = surplus
        .iter()
        .map(|ranked| removal(GroupPlanAction::Destroy, ranked))
        .collect();
    let creations = vec![creation; missing];
    let replacements: Vec<_> = due
        .iter()
        .map(|ranked| removal(GroupPlanAction::Replace, ranked))
        .collect();
    let batches = destructions
        .chunks(goal.batch_size())
        .chain(creations.chunks(goal.max_incoming()))
        .chain(replacements.chunks(goal.batch_size()));
    batches
        .zip(1..)
        .flat_map(|(steps, batch)| {
            steps.iter().map(move |step| GroupPlanStep {
                batch,
                ..step.clone()
            })
        })
        .collect()
}
