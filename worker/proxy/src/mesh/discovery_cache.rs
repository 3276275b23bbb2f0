//! The cache of the cluster state that the discovery API serves.
//!
//! The worker fetches the lists from a manager. They are cached, so each list is requested at most once per
//! second for each service. Services never share an entry, because the managers show each service only what it may see.

use crate::ipc::WorkerClient;
use bulkhead_proto::TaskId;
use bulkhead_proto::wire::discovery_response::Payload;
use bulkhead_proto::wire::from_proxy::Message as FromProxy;
use bulkhead_proto::wire::to_proxy::Message as ToProxy;
use bulkhead_proto::wire::{DiscoveryRequest, DiscoveryResponse, Kind};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// Time for which a response is cached.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// Maximum time to wait for the worker's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of pages per list, enough for the largest cluster.
const MAX_PAGES: usize = 1_000;
/// Error messages that the discovery API returns to its clients.
const NO_MANAGER: &str = "no manager is responding; try again later";
pub(crate) const UNEXPECTED_RESPONSE: &str = "unexpected response from the worker";

/// The result of fetching cluster state for the discovery API: a complete list or the cluster status, or an error
/// message.
type FetchResult = Result<Arc<Payload>, String>;

/// The name of the requesting service, and the kind of list.
type CacheKey = (String, Kind);

/// Cache of cluster state for the tasks on this node that may use the discovery API.
#[derive(Debug)]
pub(crate) struct DiscoveryCache {
    worker: WorkerClient,
    entries: Mutex<BTreeMap<CacheKey, (Instant, FetchResult)>>,
}

impl DiscoveryCache {
    pub(crate) fn new(worker: WorkerClient) -> Self {
        let known = Mutex::default();
        Self {
            worker,
            entries: known,
        }
    }

    async fn fetch_page(&self, task: TaskId, kind: Kind, after: Vec<u8>) -> Result<Payload, String> {
        let request = FromProxy::Discovery(DiscoveryRequest {
            task_id: task.to_wire(),
            kind: kind.into(),
            after,
        });
        match timeout(RESPONSE_TIMEOUT, self.worker.request(request)).await {
            Ok(Ok(ToProxy::Discovery(DiscoveryResponse {
                payload: Some(response),
            }))) => Ok(response),
            Ok(Ok(_)) => Err(UNEXPECTED_RESPONSE.into()),
            Ok(Err(reason)) => Err(reason),
            Err(_elapsed) => Err(NO_MANAGER.into()),
        }
    }

    /// Returns the cached cluster state for a task of `service`, or fetches it from a manager. Concurrent tasks of one
    /// service share one request.
    pub(crate) async fn fetch(&self, service: String, task: TaskId, kind: Kind) -> FetchResult {
        let key = (service, kind);
        let mut entries = self.entries.lock().await;
        entries.retain(|_, (at, _)| at.elapsed() < CACHE_TTL);
        if let Some((_, list)) = entries.get(&key) {
            return list.clone();
        }
        let list = self.fetch_all_pages(task, kind).await.map(Arc::new);
        entries.insert(key, (Instant::now(), list.clone()));
        list
    }

    /// Fetches all pages of a list and merges them.
    async fn fetch_all_pages(&self, task: TaskId, kind: Kind) -> Result<Payload, String> {
        let mut all = self.fetch_page(task, kind, Vec::new()).await?;
        for _ in 0..MAX_PAGES {
            let Payload::List(list) = &mut all else { break };
            if list.next.is_empty() {
                break;
            }
            let Payload::List(page) = self
                .fetch_page(task, kind, std::mem::take(&mut list.next))
                .await?
            else {
                return Err(UNEXPECTED_RESPONSE.into());
            };
            list.objects.extend(page.objects);
            list.next = page.next;
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::ListResponse;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cached_discovery_response_is_served_only_to_tasks_of_the_service_that_requested_it() {
        let (worker, mut requests) = WorkerClient::new();
        // The worker numbers its responses.
        let responder = tokio::spawn(async move {
            let mut index = 0;
            while let Some((_, respond)) = requests.recv().await {
                index += 1;
                let list = ListResponse {
                    index,
                    ..ListResponse::default()
                };
                let payload = Some(Payload::List(list));
                drop(respond.send(ToProxy::Discovery(DiscoveryResponse { payload })));
            }
        });
        let cache = DiscoveryCache::new(worker);
        for (service, task, expected) in [
            ("billing_proxy", 1, 1),
            ("billing_proxy", 2, 1),
            ("shop_spy", 3, 2),
        ] {
            let fetched = cache
                .fetch(service.to_owned(), TaskId::from_bytes([task; 16]), Kind::Service)
                .await;
            let payload = fetched.expect("a response");
            assert!(
                matches!(&*payload, Payload::List(list) if list.index == expected),
                "{service}: {payload:?}"
            );
        }
        drop(cache);
        responder.await.expect("no panic");
    }
}
