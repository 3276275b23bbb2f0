//! Measures the volumes of the running tasks, one at a time.
//!
//! A volume without a size limit is measured by visiting its files. The longer that takes, the less often it happens.

use super::UsageStore;
use crate::agent::TaskInventory;
use crate::agent::assignment::volume;
use bulkhead_launcher_client::LauncherClient;
use bulkhead_platform::sync::lock;
use bulkhead_proto::VolumeId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// The minimum time between two measurements of a volume.
const MIN_INTERVAL: Duration = Duration::from_secs(30);
/// The measurements of all volumes together take at most the inverse of this number as a share of the time.
const IDLE_FACTOR: u32 = 200;
/// The delay before the first measurement, so that it does not compete with the start of the task.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// Keeps the volumes in `store` up to date, until the agent exits.
pub(super) async fn measure(
    runtime: LauncherClient,
    mut inventory: watch::Receiver<TaskInventory>,
    store: Arc<Mutex<UsageStore>>,
) {
    let mut due: BTreeMap<VolumeId, Instant> = BTreeMap::new();
    loop {
        let first = Instant::now() + FIRST_DELAY;
        let schedule = |(id, _): (VolumeId, &str)| (id, due.get(&id).copied().unwrap_or(first));
        due = inventory.borrow_and_update().volumes().map(schedule).collect();
        lock(&store).volumes.retain(|id, _| due.contains_key(id));
        let next = due.iter().map(|(id, at)| (*at, *id)).min();
        let id = tokio::select! {
            biased;
            Some(id) = async { sleep_until(next?.0).await; Some(next?.1) } => id,
            changed = inventory.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
        };
        let started = Instant::now();
        match runtime.measure_volume(volume(id)).await {
            Ok(space) => lock(&store).volumes.insert(id, space),
            Err(error) => {
                tracing::debug!(volume.id = %id, %error, "could not measure a volume");
                lock(&store).volumes.remove(&id)
            }
        };
        due.insert(id, Instant::now() + interval(started.elapsed(), due.len()));
    }
}

/// Returns the time until a volume is measured again, if that took `cost` and the node measures `volumes` volumes.
fn interval(cost: Duration, volumes: usize) -> Duration {
    let factor = u32::try_from(volumes)
        .unwrap_or(u32::MAX)
        .saturating_mul(IDLE_FACTOR);
    cost.saturating_mul(factor).max(MIN_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_or_many_volumes_are_measured_less_often() {
        for (cost_ms, volumes, expected_seconds) in [(5, 1, 30), (5, 100, 100), (2_000, 3, 1_200)] {
            assert_eq!(
                interval(Duration::from_millis(cost_ms), volumes).as_secs(),
                expected_seconds
            );
        }
    }
}
