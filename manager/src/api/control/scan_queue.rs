//! Limits the requests that read every node or task, and runs them off the threads that serve other requests.
//!
//! The rate limits are not enough. They allow hundreds of open requests, and a client that cancels a request frees its
//! slot while the scan continues.

use bulkhead_platform::environment::blocking;
use bulkhead_proto::permission::UserAccess;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use crate::keyed_semaphore::KeyedSemaphore;
use crate::status_error::internal;

/// A queue that lets each user run one scan of the cluster state at a time.
#[derive(Debug, Default)]
pub(crate) struct ScanQueue(KeyedSemaphore<String, 1>);

impl ScanQueue {
    /// Waits until the user's earlier scans have finished. Read the state only afterward, so that waiting requests do not
    /// keep old versions of it in memory.
    pub(super) async fn acquire(&self, access: &UserAccess) -> ScanPermit {
        let permit = self.0.get(access.name().to_owned()).acquire_owned().await;
        ScanPermit(permit.expect("the semaphore is never closed"))
    }
}

/// The permission to run one scan.
pub(super) struct ScanPermit(OwnedSemaphorePermit);

impl ScanPermit {
    /// Runs `scan` on a blocking thread. The permit is held until `scan` returns, even if the request is canceled.
    pub(super) async fn run<T: Send + 'static>(
        self,
        scan: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let result = blocking(move || {
            let _permit = self.0;
            scan()
        });
        result
            .await
            .map_err(|error| internal("failed to scan the cluster state", &error))?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn scan_of_a_canceled_request_still_delays_only_its_own_user() {
        let queue = ScanQueue::default();
        let [attacker, victim] = ["attacker", "victim"].map(|name| UserAccess::new(name, &[]));
        let (finish, may_finish) = mpsc::sync_channel(1);
        let request = queue.acquire(&attacker).await.run(move || Ok(may_finish.recv()));
        assert!(request.now_or_never().is_none(), "the scan is still running");

        assert!(queue.acquire(&attacker).now_or_never().is_none());
        assert!(queue.acquire(&victim).now_or_never().is_some());
        finish.send(()).expect("the scan is waiting");
        queue.acquire(&attacker).await;
    }
}
