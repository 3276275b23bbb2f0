//! Counts the failed moves of an instance's volumes, in the instance's `reason`.
//!
//! Each attempt stops services. The second one is automatic, because a failover or a lost connection also fails a copy.
//! Further ones need an administrator.

use bulkhead_proto::wire::Instance;

/// The start of the reason of an instance that serves until its second attempt.
const FAILED_ONCE: &str = "the first move failed: ";
/// The reason of an instance during that attempt.
pub(crate) const SECOND_ATTEMPT: &str = "the second attempt to move its volumes";
/// The start of the reason of an instance that serves until an administrator acts.
const FAILED_TWICE: &str = "the second move failed too: ";

/// Returns whether the group has given up moving the instance's volumes.
pub fn is_move_abandoned(instance: &Instance) -> bool {
    instance.reason.starts_with(FAILED_TWICE)
}

/// Returns the instance after an administrator's change of its group, or `None` if it has no failed move to forget.
pub fn without_failed_moves(instance: &Instance) -> Option<Instance> {
    let has_failed =
        has_failed_once(instance) || instance.reason == SECOND_ATTEMPT || is_move_abandoned(instance);
    has_failed.then(|| Instance {
        reason: String::new(),
        ..instance.clone()
    })
}

pub(crate) fn has_failed_once(instance: &Instance) -> bool {
    instance.reason.starts_with(FAILED_ONCE)
}

/// Returns the reason with which a draining instance returns to service after a failed move.
pub(crate) fn reason_after(instance: &Instance, problem: &str) -> String {
    let prefix = if instance.reason == SECOND_ATTEMPT {
        FAILED_TWICE
    } else {
        FAILED_ONCE
    };
    format!("{prefix}{problem}")
}
