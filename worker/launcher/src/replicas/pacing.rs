//! Keeps a slow resynchronization from starving the volume's writes.
//!
//! DRBD blocks all writes to an extent for as long as it is copying any block of it, and its target requests further blocks before
//! the previous ones have arrived. A write thus waits until the whole extent is copied, whatever `c-min-rate` is. Only a pause
//! releases the extent, so the resynchronization and the tasks take turns.

use super::drbd::{Device, ResyncStatus};
use crate::clock;
use std::io;
use std::time::Duration;

/// The area that DRBD locks (`BM_EXT_SIZE`).
const LOCKED_EXTENT_BYTES: u64 = 16 << 20;
const TURN: Duration = Duration::from_secs(2);

/// Paces the device's resynchronization until it has ended. This also ends a pause that a killed process has left.
pub(super) fn run(device: &Device) -> io::Result<()> {
    let mut before = device.status()?;
    while before.needs_pacing() {
        clock::wait(&mut [], Some(clock::monotonic() + TURN))?;
        let now = device.status()?;
        match (now.resync.is_paused, should_pause(before.resync, now.resync)) {
            (false, true) if now.needs_pacing() => device.pause_resync()?,
            (true, false) => device.resume_resync()?,
            _ => {}
        }
        before = device.status()?;
    }
    Ok(())
}

/// Returns whether the next turn belongs to the tasks, given the status at the start and at the end of the last one.
fn should_pause(before: ResyncStatus, now: ResyncStatus) -> bool {
    let copied_bytes = before.remaining_bytes.saturating_sub(now.remaining_bytes);
    let may_block_writes = if now.is_paused {
        // The blocks that were requested before the pause are still arriving.
        copied_bytes > 0 && now.task_written_kib == before.task_written_kib
    } else {
        copied_bytes < LOCKED_EXTENT_BYTES
    };
    now.has_task_requests && may_block_writes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_resynchronization_takes_turns_with_waiting_tasks() {
        let before = ResyncStatus {
            remaining_bytes: 1 << 30,
            is_paused: false,
            has_task_requests: false,
            task_written_kib: 0,
        };
        for (case, is_paused, has_task_requests, copied_mib, task_written_kib, expected) in [
            ("slow", false, true, 1, 0, true),
            ("slow, with writes to another extent", false, true, 1, 8, true),
            ("slow and unused", false, false, 1, 0, false),
            ("fast", false, true, 16, 0, false),
            ("still draining", true, true, 1, 0, true),
            ("the tasks have had their turn", true, true, 1, 8, false),
            ("the tasks only read", true, true, 0, 0, false),
        ] {
            let now = ResyncStatus {
                remaining_bytes: before.remaining_bytes - (copied_mib << 20),
                is_paused,
                has_task_requests,
                task_written_kib,
            };
            assert_eq!(should_pause(before, now), expected, "{case}");
        }
    }
}
