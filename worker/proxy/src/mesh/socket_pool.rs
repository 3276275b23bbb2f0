//! A pool of pre-created sockets in each task's network namespace. Without it, every inbound connection would
//! wait for the launcher and the supervisor.

use crate::inbound::connect::ClientKind;
use bulkhead_launcher_client::{LauncherClient, launcher_task_id};
use bulkhead_launcher_protocol::message::MAX_SOCKETS;
use bulkhead_platform::sync::lock;
use bulkhead_proto::TaskId;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The minimum and maximum number of sockets to request from the launcher when a task's socket pool is
/// refilled. The number doubles with each refill, because one launcher request takes as much work as proxying
/// one connection. Each pooled socket uses a descriptor and a few KiB of kernel memory.
const REFILL_SIZES: std::ops::RangeInclusive<u32> = 8..=MAX_SOCKETS;
/// A task's pool of pre-created sockets is refilled when fewer sockets than this are left.
const LOW_WATERMARK: usize = 4;
/// Maximum number of concurrent requests for single sockets of one task. The launcher serves requests in order, so a
/// flood of connections to one task would otherwise delay the connections to all others.
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// Maximum number of one client's requests that wait for their turn or for the launcher. A flood from one client therefore
/// delays the task's other clients by only a few requests.
const MAX_REQUESTS_PER_CLIENT: usize = 4;
/// Maximum number of a task's connections whose clients have not sent an allowed HTTP request yet.
const MAX_UNUSED_CONNECTIONS: usize = 32;

/// Unconnected sockets by task. Clones share the pool.
#[derive(Debug, Clone, Default)]
pub(crate) struct SocketPool(Arc<Mutex<BTreeMap<TaskId, IdleSocketList>>>);

#[derive(Debug, Default)]
struct IdleSocketList {
    sockets: Vec<OwnedFd>,
    /// Whether a refill is in flight.
    refilling: bool,
    /// The number of sockets that the last refill of this pool requested.
    last_refill_size: u32,
    requests: Option<Arc<Semaphore>>,
    unused_connections: Option<Arc<Semaphore>>,
    /// The clients that are waiting for single sockets, each with its number of requests and its limit.
    waiting_clients: BTreeMap<ClientKind, (usize, Arc<Semaphore>)>,
}

/// A guard that counts one request of a client as waiting until it is dropped.
struct WaitingRequestGuard<'a> {
    pool: &'a SocketPool,
    task: TaskId,
    client: ClientKind,
    limit: Arc<Semaphore>,
}

impl<'a> WaitingRequestGuard<'a> {
    fn new(pool: &'a SocketPool, task: TaskId, client: ClientKind) -> Self {
        let mut tasks = lock(&pool.0);
        let entry = tasks.entry(task).or_default().waiting_clients.entry(client);
        let (count, limit) = entry.or_insert_with(|| (0, Arc::new(Semaphore::new(MAX_REQUESTS_PER_CLIENT))));
        *count += 1;
        let limit = limit.clone();
        Self {
            pool,
            task,
            client,
            limit,
        }
    }
}

impl Drop for WaitingRequestGuard<'_> {
    fn drop(&mut self) {
        if let Some(idle) = lock(&self.pool.0).get_mut(&self.task)
            && let Some((count, _)) = idle.waiting_clients.get_mut(&self.client)
        {
            *count -= 1;
            if *count == 0 {
                idle.waiting_clients.remove(&self.client);
            }
        }
    }
}

impl SocketPool {
    /// Closes the sockets of removed tasks, which would otherwise keep their network namespaces alive.
    pub(crate) fn retain(&self, exists: impl Fn(TaskId) -> bool) {
        lock(&self.0).retain(|task, _| exists(*task));
    }

    async fn refill(self, runtime: LauncherClient, task: TaskId, count: u32) {
        let more = runtime.sockets(launcher_task_id(task), count, false).await;
        if let Some(idle) = lock(&self.0).get_mut(&task) {
            idle.refilling = false;
            idle.sockets.extend(more.unwrap_or_default()); // on failure, the next connection requests its own
        }
    }

    /// Takes a socket from the task's pool, or requests one if the pool is empty.
    pub(crate) async fn take(
        &self,
        runtime: &LauncherClient,
        task: TaskId,
        client: ClientKind,
    ) -> io::Result<OwnedFd> {
        match self.take_pooled(runtime, task) {
            Some(socket) => Ok(socket),
            None => self.request(runtime, task, client, false).await,
        }
    }

    /// Takes a socket from the task's pool, and starts a refill if few are left.
    fn take_pooled(&self, runtime: &LauncherClient, task: TaskId) -> Option<OwnedFd> {
        let mut tasks = lock(&self.0);
        let idle = tasks.entry(task).or_default();
        let ready = idle.sockets.pop();
        if idle.sockets.len() < LOW_WATERMARK && !idle.refilling {
            idle.refilling = true;
            idle.last_refill_size =
                (idle.last_refill_size * 2).clamp(*REFILL_SIZES.start(), *REFILL_SIZES.end());
            tokio::spawn(self.clone().refill(runtime.clone(), task, idle.last_refill_size));
        }
        ready
    }

    /// Returns a permit for a connection to the task that no request has used yet, unless the task has too many.
    pub(crate) fn admit_unused_connection(&self, task: TaskId) -> Option<OwnedSemaphorePermit> {
        let mut tasks = lock(&self.0);
        let limit = &mut tasks.entry(task).or_default().unused_connections;
        let limit = limit.get_or_insert_with(|| Arc::new(Semaphore::new(MAX_UNUSED_CONNECTIONS)));
        limit.clone().try_acquire_owned().ok()
    }

    /// Waits for the client's turn, and requests a single TCP or UDP socket from the launcher if it still needs one.
    pub(crate) async fn request(
        &self,
        runtime: &LauncherClient,
        task: TaskId,
        client: ClientKind,
        is_udp: bool,
    ) -> io::Result<OwnedFd> {
        let waiting = WaitingRequestGuard::new(self, task, client);
        let _client_turn = waiting.limit.acquire().await.map_err(io::Error::other)?;
        let new_limit = || Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
        let requests = lock(&self.0)
            .entry(task)
            .or_default()
            .requests
            .get_or_insert_with(new_limit)
            .clone();
        let _turn = requests.acquire().await.map_err(io::Error::other)?;
        // The pool may have been refilled meanwhile. A burst of connections thus gets most of its sockets in batches.
        if !is_udp && let Some(socket) = self.take_pooled(runtime, task) {
            return Ok(socket);
        }
        runtime.socket(task, is_udp).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_launcher_client::LauncherConnection;
    use bulkhead_launcher_protocol::message::Request;
    use std::time::Duration;
    use tokio::task::JoinSet;
    use tokio::time::{sleep, timeout};

    #[tokio::test(start_paused = true)]
    async fn socket_request_does_not_wait_behind_the_flood_of_another_client() {
        // The launcher responds to nothing, and exits when it receives the request for a TCP socket.
        let launcher = LauncherConnection::in_process(|mut calls, _events| async move {
            let mut unanswered = Vec::new();
            while let Some(call) = calls.recv().await
                && let Request::Sockets { datagrams: true, .. } = call.request
            {
                unanswered.push(call);
            }
            Ok(())
        });
        let driver = tokio::spawn(launcher.driver);
        let (pool, task, mut requests) = (SocketPool::default(), TaskId::from_bytes([1; 16]), JoinSet::new());
        for (host, is_udp) in std::iter::repeat_n((1, true), 100).chain([(2, false)]) {
            let (pool, runtime) = (pool.clone(), launcher.runtime.clone());
            let client = ClientKind::Task([10, 64, 0, host].into());
            requests.spawn(async move { pool.request(&runtime, task, client, is_udp).await });
            sleep(Duration::from_millis(1)).await;
        }
        assert!(timeout(Duration::from_secs(1), driver).await.is_ok());
        requests.shutdown().await;
        assert!(lock(&pool.0)[&task].waiting_clients.is_empty());
    }
}
