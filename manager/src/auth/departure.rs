//! Recognizes a node that its group has just removed. It learns of that from denials, which are then no sign of an attack.

use bulkhead_proto::wire::{Instance, InstancePhase, Node};
use bulkhead_raft::state::State;

/// The time in which a provider normally destroys a machine. It can keep the machine for any longer time.
const REMOVAL_NOTICE_MS: u64 = 5 * 60_000;

/// Returns whether the audit log omits the denials of this node.
pub(crate) fn is_departing(state: &State, node: &[u8], now_ms: i64) -> bool {
    state.by_id::<Node>(node).is_none()
        && state
            .all::<Instance>()
            .any(|instance| is_removing(instance, node, now_ms))
}

fn is_removing(instance: &Instance, node: &[u8], now_ms: i64) -> bool {
    let is_ending = match instance.phase() {
        // A machine's manager, and the worker next to it, are removed in the last steps of its drain.
        InstancePhase::Draining => true,
        InstancePhase::Destroying => now_ms.abs_diff(instance.phase_since) < REMOVAL_NOTICE_MS,
        _ => false,
    };
    is_ending && !node.is_empty() && (instance.node_id == node || instance.worker_node_id == node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_that_is_kept_does_not_stay_exempt_from_the_audit_log() {
        use InstancePhase::{Destroying, Draining, Ready, Retained};
        for (phase, node, now_ms, expected) in [
            (Draining, &[1; 16][..], 3_600_000, true),
            (Destroying, &[1; 16], 1_000, true),
            (Destroying, &[2; 16], 1_000, false),
            (Destroying, &[], 1_000, false),
            (Destroying, &[1; 16], 3_600_000, false),
            (Retained, &[1; 16], 1_000, false),
            (Ready, &[1; 16], 1_000, false),
        ] {
            let instance = Instance {
                phase: phase.into(),
                node_id: vec![1; 16],
                ..Default::default()
            };
            assert_eq!(
                is_removing(&instance, node, now_ms),
                expected,
                "{phase:?} {node:?}"
            );
        }
    }
}
