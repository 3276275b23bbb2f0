//! Finds out on which target ports of its routes a running task listens.
//!
//! A port is probed until it accepts one connection. The task's status reports the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::sync::lock;
use bulkhead_proto::TaskId;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(3),
};

type TargetPort = (TaskId, u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortState {
    Unknown,
    /// Every connection so far has failed.
    Closed,
    Open,
}

#[derive(Debug)]
struct Probe {
    state: Arc<Mutex<PortState>>,
    handle: AbortHandle,
}

#[derive(Debug, Default)]
pub(super) struct TargetPortProbes {
    probes: BTreeMap<TargetPort, Probe>,
    running: JoinSet<()>,
    changed: Arc<Notify>,
}

impl TargetPortProbes {
    /// Starts to probe the new ports among `targets`, and forgets the ports that have left. `accepts` tries one connection.
    pub(super) fn update<A, F>(&mut self, targets: &BTreeSet<TargetPort>, accepts: &A)
    where
        A: Fn(TaskId, u32) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = bool> + Send + 'static,
    {
        while self.running.try_join_next().is_some() {}
        for (_, probe) in self.probes.extract_if(.., |target, _| !targets.contains(target)) {
            probe.handle.abort();
        }
        for &(task, port) in targets {
            self.probes.entry((task, port)).or_insert_with(|| {
                let state = Arc::new(Mutex::new(PortState::Unknown));
                let (result, changed, accepts) = (state.clone(), self.changed.clone(), A::clone(accepts));
                let handle = self.running.spawn(async move {
                    let set = |state: PortState| {
                        if std::mem::replace(&mut *lock(&result), state) != state {
                            changed.notify_one();
                        }
                    };
                    let mut backoff = BACKOFF.start();
                    while timeout(CONNECT_TIMEOUT, accepts(task, port)).await != Ok(true) {
                        set(PortState::Closed);
                        sleep(backoff.next_delay()).await;
                    }
                    set(PortState::Open);
                });
                Probe { state, handle }
            });
        }
    }

    /// Returns the probed ports of `task` that are in this `state`, in ascending order.
    pub(super) fn ports(&self, task: TaskId, state: PortState) -> Vec<u32> {
        let probes = self.probes.range((task, 0)..=(task, u32::MAX));
        let matching = probes.filter(|(_, probe)| *lock(&probe.state) == state);
        matching.map(|((_, port), _)| *port).collect()
    }

    /// Waits until a probe has a new result. It is cancel-safe.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn port_is_reported_and_probed_until_it_accepts_a_connection_or_loses_its_route() {
        for (keeps_route, expected_attempts) in [(true, 3), (false, 1)] {
            let task = TaskId::from_bytes([1; 16]);
            let attempts = Arc::new(AtomicU32::new(0));
            let counter = attempts.clone();
            let accepts = move |_: TaskId, _: u32| ready(counter.fetch_add(1, Ordering::SeqCst) == 2);
            let (mut probes, mut targets) = (TargetPortProbes::default(), BTreeSet::from([(task, 80)]));
            probes.update(&targets, &accepts);
            assert!(probes.ports(task, PortState::Open).is_empty());
            probes.changed().await;
            assert_eq!(probes.ports(task, PortState::Closed), [80]);
            targets.retain(|_| keeps_route);
            for _ in 0..2 {
                probes.update(&targets, &accepts);
                sleep(10 * BACKOFF.max).await;
                assert!(probes.ports(task, PortState::Closed).is_empty());
                assert_eq!(probes.ports(task, PortState::Open) == [80], keeps_route);
            }
            assert_eq!(attempts.load(Ordering::SeqCst), expected_attempts);
        }
    }
}
