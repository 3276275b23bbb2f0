//! The UDP socket to the application in a task.
//!
//! An application can see the address of an IPv6 client only if it listens on IPv6. UDP has no handshake, so the first
//! datagram finds that out: if the task's kernel refuses it, the flow continues over IPv4 from an anonymous address.

use crate::address;
use crate::inbound::authorize::TaskSocket;
use crate::inbound::connect::{ClientKind, connect_udp};
use crate::mesh::ServiceMesh;
use crate::udp::DatagramEndpoint;
use bulkhead_platform::net::limiter::ConnectionPermit;
use bulkhead_proto::TaskId;
use bulkhead_proto::policy::PortAccess;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// Maximum time for the task's kernel to refuse a datagram. It normally does so before `send` returns.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(10);

/// The proxy's socket for one flow to an application.
pub(crate) struct ApplicationDatagrams {
    socket: UdpSocket,
    /// Opens the socket that replaces an IPv6 one. `None` after the first datagram.
    over_ipv4: Option<BoxFuture<'static, io::Result<UdpSocket>>>,
}

impl ApplicationDatagrams {
    /// Returns the flow's endpoint, whose socket counts against `permit`.
    pub(crate) fn watched_by(self, permit: &ConnectionPermit) -> WatchedDatagrams<'_> {
        permit.watch_socket(&self.socket);
        WatchedDatagrams { flow: self, permit }
    }
}

impl TaskSocket for ApplicationDatagrams {
    const UDP: bool = true;

    async fn open(
        mesh: &ServiceMesh,
        task: TaskId,
        port: u16,
        client: ClientKind,
        _: PortAccess,
    ) -> io::Result<Self> {
        let connect = |from: Option<IpAddr>| {
            let (sockets, runtime) = (mesh.sockets.clone(), mesh.runtime.clone());
            async move {
                connect_udp(
                    sockets.request(&runtime, task, client, true).await?,
                    task,
                    port,
                    from,
                )
            }
            .boxed()
        };
        let from: Option<IpAddr> = match client {
            ClientKind::HealthCheck => Some(address::of_task(task).into()),
            ClientKind::External { source_address, .. } | ClientKind::Site(source_address) => source_address,
            ClientKind::Task(address) => Some(address.into()),
        };
        let mut over_ipv4 = from.filter(IpAddr::is_ipv6).map(|_| connect(None));
        let socket = match connect(from).await {
            Ok(socket) => socket,
            Err(error) => over_ipv4.take().ok_or(error)?.await?, // the task has no IPv6
        };
        Ok(Self { socket, over_ipv4 })
    }
}

/// The application's side of a UDP flow.
pub(crate) struct WatchedDatagrams<'a> {
    flow: ApplicationDatagrams,
    permit: &'a ConnectionPermit,
}

impl DatagramEndpoint for WatchedDatagrams<'_> {
    async fn recv_datagram(&mut self) -> io::Result<Bytes> {
        self.flow.socket.recv_datagram().await
    }

    async fn send_datagram(&mut self, datagram: Bytes) -> io::Result<()> {
        let ApplicationDatagrams { socket, over_ipv4 } = &mut self.flow;
        socket.send(&datagram).await?;
        if let Some(over_ipv4) = over_ipv4.take() {
            // An application need not respond, so the timeout is no error.
            let _ = timeout(
                REFUSAL_TIMEOUT,
                socket.ready(Interest::READABLE | Interest::ERROR),
            )
            .await;
            if socket.take_error()?.is_some() {
                *socket = over_ipv4.await?;
                self.permit.watch_socket(&*socket);
                socket.send(&datagram).await?;
            }
        }
        Ok(())
    }
}
