//! The dashboard's HTTP server.

mod document;
mod gate;
mod live;
mod respond;

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use bulkhead_platform::environment::{EntropyError, SystemEntropy};
use bulkhead_platform::net::Stream;
use bulkhead_platform::net::limiter::LimitedListener;
use bulkhead_platform::sync::lock;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpSocket};

use self::gate::Gate;
pub use self::gate::LOGIN_LINK_LIFETIME;
use crate::model::Connection;
use crate::store::Store;
use crate::{Cluster, Descriptions, mirror};

/// Maximum number of open connections.
const MAX_CONNECTIONS: usize = 128;
/// Maximum size of a request's head, which includes the cookies of all other servers on this host.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// Timeout for receiving a request's head, and its body. An idle connection is closed after the same time.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A dashboard that listens on loopback.
#[derive(Debug)]
pub struct Dashboard {
    listener: LimitedListener,
    _ipv6_port: Option<TcpSocket>,
    port: u16,
    site: Arc<Site>,
}

/// The state that requests are served from.
#[derive(Debug)]
struct Site {
    gate: Mutex<Gate>,
    store: Arc<Store>,
}

impl Dashboard {
    /// Listens on a port of 127.0.0.1, or on a free one if `port` is 0. The pages show the cluster as `cluster_name`.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub async fn bind(port: u16, cluster_name: String, describe: Descriptions) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let port = listener.local_addr()?.port();
        let site = Site {
            gate: Mutex::new(Gate::new(&SystemEntropy).map_err(io::Error::other)?),
            store: Arc::new(Store::new(cluster_name, describe)),
        };
        Ok(Self {
            port,
            _ipv6_port: reserve_ipv6_port(port)?,
            listener: LimitedListener::new("dashboard", listener.into(), MAX_CONNECTIONS),
            site: Arc::new(site),
        })
    }

    /// Returns the port that the dashboard listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns a new URL that logs one browser in. It works once, within [`LOGIN_LINK_LIFETIME`].
    ///
    /// # Errors
    /// Fails if the system's random number generator does.
    pub fn create_login_link(&self) -> Result<String, EntropyError> {
        let now = self.site.store.now();
        let mut gate = lock(&self.site.gate);
        let path = gate.create_link(&SystemEntropy, now)?;
        Ok(format!("http://{}:{}{path}", gate.host_name(), self.port))
    }

    /// Waits until [`Dashboard::serve`] has loaded the cluster's state, or has failed to.
    pub async fn loaded(&self) {
        let store = &self.site.store;
        let is_loaded = |(): &()| store.data().snapshot.connection != Connection::Loading;
        let _ = store.changes().wait_for(is_loaded).await; // the store owns the sender
    }

    /// Follows the cluster and serves requests, for as long as the future is polled.
    pub async fn serve(&self, cluster: &impl Cluster) -> Infallible {
        let mut mirror = Box::pin(mirror::run(&self.site.store, cluster));
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                never = &mut mirror => return never,
                Some(()) = connections.next() => {}
                (stream, _) = self.listener.accept() => connections.push(self.serve_connection(stream, cluster)),
            }
        }
    }

    async fn serve_connection(&self, stream: Stream, cluster: &impl Cluster) {
        let service = service_fn(|request: hyper::Request<hyper::body::Incoming>| {
            let responding = respond::to(request.map(Body::new), &self.site, cluster);
            Box::pin(async move { Ok::<_, Infallible>(responding.await) })
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(READ_TIMEOUT)
            .max_buf_size(MAX_HEAD_BYTES)
            .serve_connection(TokioIo::new(stream), service);
        // Errors are not reported, because any local user can cause them.
        drop(connection.await);
    }
}

/// Keeps other users from listening on a port of `::1`, which browsers try first for a name under `.localhost`. The socket
/// does not listen, so they continue with 127.0.0.1. Returns `None` on a host without IPv6.
fn reserve_ipv6_port(port: u16) -> io::Result<Option<TcpSocket>> {
    let Ok(socket) = TcpSocket::new_v6() else {
        return Ok(None);
    };
    match socket.bind((Ipv6Addr::LOCALHOST, port).into()) {
        Ok(()) => Ok(Some(socket)),
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(None),
        Err(error) => Err(error),
    }
}
