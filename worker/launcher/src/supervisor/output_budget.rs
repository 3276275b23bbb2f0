//! Limits the CPU time that a supervisor spends on its task's output, outside the task's limits. No output is lost: the task
//! waits for its pipe.

use std::time::Duration;

/// On average, the output may take one part in this many of a CPU.
const CPU_DIVISOR: u32 = 10;
/// The CPU time that the output may take at once.
const BURST: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct OutputBudget {
    /// The time at which the whole burst is available again.
    full_at: Duration,
}

impl OutputBudget {
    pub(super) fn spend(&mut self, cpu_time: Duration, now: Duration) {
        self.full_at = self.full_at.max(now) + cpu_time * CPU_DIVISOR;
    }

    /// Returns the time until which no output may be read, if the budget is used up.
    pub(super) fn exhausted_until(&self, now: Duration) -> Option<Duration> {
        Some(self.full_at.saturating_sub(BURST * CPU_DIVISOR)).filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_output_gets_a_burst_and_then_a_tenth_of_a_cpu() {
        let chunk = Duration::from_millis(10);
        let mut budget = OutputBudget::default();
        let (mut now, mut spent) = (Duration::ZERO, Duration::ZERO);
        while now < Duration::from_secs(1_000) {
            assert!(spent > BURST || budget.exhausted_until(now).is_none());
            now = budget.exhausted_until(now).unwrap_or(now) + chunk;
            budget.spend(chunk, now);
            spent += chunk;
        }
        assert!((104..=105).contains(&spent.as_secs()), "{spent:?}");
    }
}
