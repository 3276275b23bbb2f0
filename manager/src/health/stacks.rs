//! The conditions of stacks.

use std::collections::BTreeMap;

use bulkhead_proto::wire::Severity::Warning;
use bulkhead_proto::wire::{NodeStatus, Stack};
use bulkhead_raft::state::{IntoObject as _, State};

use super::{Condition, ConditionCode as Code};

/// Returns the conditions of the stacks in `view`, which is the part of the state that the caller may read.
pub(super) fn conditions(view: &State) -> Vec<Condition> {
    let mut workers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let nodes = view.unrestricted().nodes();
    for node in nodes.filter(|node| node.status() != NodeStatus::Down) {
        for stack in &node.stacks_over_share {
            workers.entry(stack).or_default().push(&node.name);
        }
    }
    workers.retain(|name, _| {
        let stack = Stack {
            name: (*name).to_owned(),
            ..Default::default()
        };
        view.shows(&stack.into_object())
    });
    let to_condition = |(stack, workers): (&str, Vec<&str>)| {
        let summary = format!("connections of stack {stack} can fail");
        Condition::new(Code::StackOverShare, Warning, summary)
            .about(stack)
            .because(&format!(
                "it needs smaller networks, fewer aliases or fewer policy expressions, because it exceeds its share of the \
                 routes or compiled policies on {}",
                workers.join(", ")
            ))
            .suggest(&format!("stack ps {stack}"))
    };
    workers.into_iter().map(to_condition).collect()
}
