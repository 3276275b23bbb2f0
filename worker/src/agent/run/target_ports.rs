//! Finds the target ports of routes on which a running task does not listen yet.
//!
//! A port is probed until it accepts one connection. The result affects only the task's status message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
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

#[derive(Debug)]
struct Probe {
    is_closed: Arc<AtomicBool>,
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
                let is_closed = Arc::new(AtomicBool::new(false));
                let (result, changed, accepts) = (is_closed.clone(), self.changed.clone(), A::clone(accepts));
                let handle = self.running.spawn(async move {
                    let set_closed = |is_closed: bool| {
                        if result.swap(is_closed, Ordering::SeqCst) != is_closed {
                            changed.notify_one();
                        }
                    };
                    let mut backoff = BACKOFF.start();
                    while timeout(CONNECT_TIMEOUT, accepts(task, port)).await != Ok(true) {
                        set_closed(true);
                        sleep(backoff.next_delay()).await;
                    }
                    set_closed(false);
                });
                Probe { is_closed, handle }
            });
        }
    }

    /// Returns the lowest port of `task` on which every connection so far has failed.
    pub(super) fn closed_port(&self, task: TaskId) -> Option<u32> {
        let mut probes = self.probes.range((task, 0)..=(task, u32::MAX));
        let closed = probes.find(|(_, probe)| probe.is_closed.load(Ordering::SeqCst));
        closed.map(|((_, port), _)| *port)
    }

    /// Waits until a probe has a new result. It is cancel-safe.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::atomic::AtomicU32;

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
            probes.changed().await;
            assert_eq!(probes.closed_port(task), Some(80));
            targets.retain(|_| keeps_route);
            for _ in 0..2 {
                probes.update(&targets, &accepts);
                sleep(10 * BACKOFF.max).await;
                assert_eq!(probes.closed_port(task), None);
            }
            assert_eq!(attempts.load(Ordering::SeqCst), expected_attempts);
        }
    }
}
