//! The cache of the cluster state that the discovery API serves.
//!
//! The worker fetches the lists from a manager. They are cached, so each list is requested at most once per
//! second for each service. Services never share an entry, because the managers show each service only what it may see.
//!
//! The managers limit the rate of the whole node. The requests stay below that limit, and the stacks take turns.

use crate::ipc::WorkerClient;
use bulkhead_platform::rate_limit::{RateLimit, TokenBucket};
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::discovery_response::Payload;
use bulkhead_proto::wire::from_proxy::Message as FromProxy;
use bulkhead_proto::wire::to_proxy::Message as ToProxy;
use bulkhead_proto::wire::{DiscoveryRequest, DiscoveryResponse, Kind};
use bulkhead_proto::{TaskId, stack_name};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::Mutex as FifoMutex;
use tokio::time::{Instant, sleep, timeout};

/// Time for which a response is cached.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// Maximum time to wait for the worker's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The rate of a node's requests. The managers allow 100 per second, and twice this burst.
const REQUEST_RATE: RateLimit = RateLimit::events(500, Duration::from_millis(11));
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
    /// The lock that a stack holds while it fetches a list, so that it has at most one request waiting for `rate`.
    stacks: Mutex<BTreeMap<String, Weak<FifoMutex<()>>>>,
    /// Locked during each request to the worker. Its time is measured from `created`.
    rate: FifoMutex<TokenBucket>,
    created: Instant,
}

impl DiscoveryCache {
    pub(crate) fn new(worker: WorkerClient) -> Self {
        Self {
            worker,
            entries: Mutex::default(),
            stacks: Mutex::default(),
            rate: FifoMutex::new(TokenBucket::new(REQUEST_RATE)),
            created: Instant::now(),
        }
    }

    async fn fetch_page(&self, task: TaskId, kind: Kind, after: Vec<u8>) -> Result<Payload, String> {
        let request = FromProxy::Discovery(DiscoveryRequest {
            task_id: task.to_wire(),
            kind: kind.into(),
            after,
        });
        let mut rate = self.rate.lock().await;
        let wait = rate.wait_time(self.created.elapsed());
        if !wait.is_zero() {
            sleep(wait).await;
        }
        rate.spend(1, self.created.elapsed());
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
        let stack = self.lock_of(stack_name::prefix(&service).unwrap_or_default());
        let _turn = stack.lock().await;
        let key = (service, kind);
        if let Some(list) = self.cached(&key) {
            return list;
        }
        let list = self.fetch_all_pages(task, kind).await.map(Arc::new);
        lock(&self.entries).insert(key, (Instant::now(), list.clone()));
        list
    }

    fn cached(&self, key: &CacheKey) -> Option<FetchResult> {
        let mut entries = lock(&self.entries);
        entries.retain(|_, (at, _)| at.elapsed() < CACHE_TTL);
        entries.get(key).map(|(_, list)| list.clone())
    }

    fn lock_of(&self, stack: &str) -> Arc<FifoMutex<()>> {
        let mut stacks = lock(&self.stacks);
        stacks.retain(|_, known| known.strong_count() > 0);
        let found = stacks.get(stack).and_then(Weak::upgrade).unwrap_or_default();
        stacks.insert(stack.to_owned(), Arc::downgrade(&found));
        found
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

    #[tokio::test(start_paused = true)]
    async fn waiting_requests_of_one_stack_delay_another_stack_by_one_request() {
        let (worker, mut requests) = WorkerClient::new();
        let responder = tokio::spawn(async move {
            let mut index = 0;
            while let Some((_, respond)) = requests.recv().await {
                index += 1;
                sleep(Duration::from_millis(1)).await;
                let payload = Some(Payload::List(ListResponse {
                    index,
                    ..ListResponse::default()
                }));
                drop(respond.send(ToProxy::Discovery(DiscoveryResponse { payload })));
            }
        });
        let cache = DiscoveryCache::new(worker);
        let fetch =
            |service: &str| cache.fetch(service.to_owned(), TaskId::from_bytes([1; 16]), Kind::Service);
        let (_, _, _, of_shop) =
            tokio::join!(biased; fetch("blog_a"), fetch("blog_b"), fetch("blog_c"), fetch("shop_web"));
        assert!(matches!(&*of_shop.expect("a response"), Payload::List(list) if list.index == 2));
        drop(cache);
        responder.await.expect("no panic");
    }
}
