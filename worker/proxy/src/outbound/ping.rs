//! Responds to a task's `ping`, if the task may connect to the destination and the proxy has reached it. The data of a
//! request never leaves the node, so ICMP is no way around a policy.

use super::{LocalTask, OutboundRoute};
use crate::icmp::{EchoRequest, Unreachable};
use crate::raw_socket::RawSockets;
use crate::stats::ConnectError;
use crate::tunnel::ConnectionOrigin;
use crate::{address, budget};
use bulkhead_launcher_protocol::ipv6;
use bulkhead_launcher_protocol::message::GATEWAY;
use bulkhead_platform::sync::lock;
use std::io;
use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum number of a task's requests that wait for their destinations. Further ones are dropped.
const MAX_PENDING_REQUESTS: usize = 32;
/// Time after which a request counts as lost.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

impl LocalTask {
    /// Serves the task's echo requests. Returns only if a socket fails.
    pub(super) async fn serve_pings(self: &Arc<Self>, raw: Arc<RawSockets>) -> io::Result<()> {
        let mut pending = JoinSet::new();
        let draining = &self.mesh.listeners.draining;
        while let Some(received) = draining.run_until_cancelled(raw.receive_icmp()).await {
            let (from, to, message) = received?;
            // Yield, so that a task that floods the socket does not starve the others.
            tokio::task::yield_now().await;
            while pending.try_join_next().is_some() {}
            let request = EchoRequest::parse(from, to, message);
            let Some(request) = request.filter(|_| pending.len() < MAX_PENDING_REQUESTS) else {
                continue;
            };
            let account = budget::task_client(&self.mesh.table(), self.id, "ICMP");
            let Some(permit) = self.mesh.limiter.admit(account, budget::PING) else {
                continue;
            };
            let (task, raw) = (self.clone(), raw.clone());
            pending.spawn(permit.run_until_closed(async move {
                let outcome = timeout(REPLY_TIMEOUT, Box::pin(task.reach(request.to))).await;
                if let Ok(outcome) = outcome {
                    request.respond(&raw, outcome);
                }
            }));
        }
        std::future::pending().await // the successor reads the sockets now
    }

    /// Makes one round trip to a destination.
    async fn reach(&self, to: IpAddr) -> Result<(), Unreachable> {
        if to.is_loopback() {
            return Ok(());
        }
        let to = ipv6::to_ipv4(to).ok_or(Unreachable::Network)?;
        if [address::of_task(self.id), GATEWAY].contains(&to) {
            return Ok(());
        }
        let table = self.mesh.table();
        // Only an egress rule for all ports matches port 0.
        let port = table.allowed_port(self.id, to).unwrap_or(0);
        let routed = self.route(table, SocketAddrV4::new(to, port), false).await;
        let is_reached = match routed.map_err(|_| Unreachable::Host)?.1 {
            Ok(OutboundRoute::Replicas(ConnectionOrigin::Task { .. }, replicas)) => {
                let backend = lock(&replicas).nearest(&self.mesh.paths.avoided.borrow());
                let backend = backend.ok_or(Unreachable::Host)?;
                match backend.node_address {
                    Some(at) => self.mesh.ping_through_tunnel(self.id, backend.task, at).await,
                    None => true,
                }
            }
            Ok(OutboundRoute::Egress(target)) => match target.ping().await {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(Unreachable::Prohibited);
                }
                result => result.is_ok(),
            },
            Ok(OutboundRoute::Replicas(ConnectionOrigin::External(_), _) | OutboundRoute::Sites(..))
            | Err(ConnectError::Denied(_)) => {
                return Err(Unreachable::Prohibited);
            }
            Err(ConnectError::Failed(_)) => false,
        };
        is_reached.then_some(()).ok_or(Unreachable::Host)
    }
}
