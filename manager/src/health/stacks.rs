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
    let to_condition = |(stack, workers): (&str, Vec<&str>)| over_share(stack, &workers);
    workers.into_iter().map(to_condition).collect()
}

/// Returns the condition of a stack that `workers` report. They report the stacks at both ends of a route that is left out,
/// so the cause can be another stack.
fn over_share(stack: &str, workers: &[&str]) -> Condition {
    let summary = format!("connections of stack {stack} can fail");
    Condition::new(Code::StackOverShare, Warning, summary)
        .about(stack)
        .because(&format!(
            "its compiled policies, or the routes within it or between it and another stack, exceed their share on {}",
            workers.join(", ")
        ))
        .suggest(&format!("stack ps {stack}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_over_share_names_another_stack_as_a_possible_cause() {
        let cause = over_share("shop", &["w1", "w2"]).cause;
        assert!(
            cause.contains("another stack") && cause.ends_with("w1, w2"),
            "{cause}"
        );
    }
}
