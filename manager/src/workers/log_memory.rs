//! Limits the memory of the log lines that a manager has received, and that their reader has not taken yet.

use std::sync::{Arc, Mutex};

use bulkhead_platform::fair_share::{BudgetLease, SharedBudget};
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{LogLine, LogUp};

/// The memory for the logs of all stacks. One stack's share covers a request for 256 tasks with ordinary chunks.
const BUDGET_BYTES: usize = 512 << 20;
/// The number of chunks that a stream holds: one that waits for the reader, and one that the reader is passing on.
const CHUNKS_PER_STREAM: usize = 2;

/// The stacks' shares of the memory for logs.
pub(super) struct LogMemoryShares(SharedBudget);

impl Default for LogMemoryShares {
    fn default() -> Self {
        Self(SharedBudget::new(BUDGET_BYTES))
    }
}

impl LogMemoryShares {
    /// Returns an empty lease for a log of `stack`. Tasks outside any stack have one share together.
    pub(super) fn lease(&self, stack: &str) -> LogMemory {
        LogMemory(Arc::new(Mutex::new(self.0.empty_lease(stack))))
    }
}

/// The memory of one log stream, which is held until the last clone is dropped. It covers the stream's largest chunk,
/// because its buffers do not shrink.
#[derive(Debug, Clone)]
pub(crate) struct LogMemory(Arc<Mutex<BudgetLease>>);

impl LogMemory {
    /// Returns `part` if it fits in its stack's share, and otherwise an error that ends the log as incomplete.
    pub(crate) fn admit(&self, part: LogUp) -> LogUp {
        let sizes = part
            .lines
            .iter()
            .map(|line| size_of::<LogLine>() + line.text.len());
        if lock(&self.0).try_grow_to(CHUNKS_PER_STREAM * sizes.sum::<usize>()) {
            return part;
        }
        LogUp {
            stream: part.stream,
            error: "the open logs of its stack use up their share of the manager's memory; close some, or select fewer tasks".to_owned(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_of_a_stack_end_with_an_error_beyond_its_share_of_the_memory() {
        let shares = LogMemoryShares::default();
        let open = |stack: &str, lines: usize, bytes: usize| {
            let line = || LogLine {
                text: vec![0; bytes],
                ..Default::default()
            };
            let memory = shares.lease(stack);
            let part = memory.admit(LogUp {
                lines: std::iter::repeat_with(line).take(lines).collect(),
                complete: true,
                ..Default::default()
            });
            assert_eq!(part.complete, part.error.is_empty());
            (!part.lines.is_empty()).then_some(memory)
        };
        let stalled: Vec<LogMemory> = (0..384).map_while(|_| open("shop", 1, 1 << 20)).collect();
        assert!((90..=96).contains(&stalled.len()), "{}", stalled.len());
        assert!(open("billing", 1, 1 << 20).is_some());
        drop(stalled);

        let ordinary: Vec<LogMemory> = (0..256).map_while(|_| open("shop", 256, 1 << 10)).collect();
        assert_eq!(ordinary.len(), 256);
    }
}
