//! The node's health check for external load balancers, over plain HTTP.
//!
//! The proxy serves it, so it responds exactly while the published ports can, with or without a worker and managers. It
//! needs no authentication, so it reveals only whether the node should receive traffic.
//!
//! `/health` fails only if no published port works, because one stack could otherwise take every node out of the load
//! balancer. `/health/PORT` reflects one TCP port.

use crate::handover::ListenerHandle;
use crate::host_socket::bind_addresses;
use crate::mesh::ServiceMesh;
use bulkhead_platform::http_server::{self, text_response};
use bulkhead_platform::net::limiter::LimitedListener;
use bulkhead_platform::sync::lock;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{Availability, ProxyConfig};
use http::StatusCode;
use http::request::Parts;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Time within which a client must send its request and read the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONNECTIONS: usize = 64;

/// The state of a published port that has a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortState {
    /// The port could not be opened.
    Closed,
    /// The port works only while this node has a valid certificate.
    RemoteReplicas,
    LocalReplica,
}

#[derive(Debug, Default)]
struct NodeHealth {
    availability: Availability,
    host_shutting_down: bool,
    ports: BTreeMap<HostPort, PortState>,
}

impl NodeHealth {
    /// Returns the status and the body of the response to a request.
    fn respond(&self, path: &str, has_certificate: impl FnOnce() -> bool) -> (StatusCode, &'static str) {
        let unavailable = |body: &'static str| (StatusCode::SERVICE_UNAVAILABLE, body);
        let port = path
            .strip_prefix("/health/")
            .and_then(|port| port.parse::<u16>().ok());
        let states: Vec<PortState> = match port {
            Some(port) => {
                let state = self.ports.get(&HostPort::new(port, false));
                vec![state.copied().unwrap_or(PortState::Closed)]
            }
            None if path == "/health" => self.ports.values().copied().collect(),
            None => return (StatusCode::NOT_FOUND, "not found; use /health or /health/PORT\n"),
        };
        match self.availability {
            _ if self.host_shutting_down => return unavailable("shutting down\n"),
            Availability::Drain => return unavailable("drained\n"),
            Availability::Unspecified => return unavailable("starting\n"),
            Availability::Active | Availability::Pause => {}
        }
        let is_serving = states.is_empty()
            || states.contains(&PortState::LocalReplica)
            || (states.contains(&PortState::RemoteReplicas) && has_certificate());
        if is_serving {
            (StatusCode::OK, "ok\n")
        } else {
            unavailable("not serving\n")
        }
    }
}

/// The listeners of the health check, and the state from which they respond.
#[derive(Debug, Default)]
pub(crate) struct HealthEndpoint {
    health: Arc<Mutex<NodeHealth>>,
    /// The address at which `listeners` are open.
    address: Option<SocketAddr>,
    listeners: Vec<(ListenerHandle, AbortOnDropHandle<()>)>,
    /// Whether the last attempt to listen has failed.
    pub(crate) has_failed: bool,
}

impl HealthEndpoint {
    /// Replaces the state from which the health check responds.
    pub(crate) fn update(&self, config: &ProxyConfig, ports: BTreeMap<HostPort, PortState>) {
        let mut health = lock(&self.health);
        // A worker that has just started does not know the availability yet.
        if config.availability() != Availability::Unspecified {
            health.availability = config.availability();
        }
        health.host_shutting_down = config.host_shutting_down;
        health.ports = ports;
    }

    /// Opens, moves or closes the listeners. After a failure, the next call tries again.
    pub(crate) fn listen(&mut self, address: Option<SocketAddr>, mesh: &Arc<ServiceMesh>) {
        self.has_failed &= address.is_some();
        if address == self.address {
            return;
        }
        (self.address, self.listeners) = (None, Vec::new());
        let Some(address) = address else { return };
        let listeners = bind_addresses(address).into_iter().map(|at| self.serve(at, mesh));
        let listeners: io::Result<Vec<_>> = listeners.collect();
        let had_failed = std::mem::replace(&mut self.has_failed, listeners.is_err());
        match listeners {
            Ok(listeners) => (self.address, self.listeners) = (Some(address), listeners),
            Err(_) if had_failed => {}
            Err(error) => {
                tracing::error!(%address, %error, "cannot listen on --health-address; choose a free port on an address of this host");
            }
        }
    }

    fn serve(
        &self,
        at: SocketAddr,
        mesh: &Arc<ServiceMesh>,
    ) -> io::Result<(ListenerHandle, AbortOnDropHandle<()>)> {
        let (listener, registration) = mesh.listeners.bind_tcp(at)?;
        let listener = LimitedListener::new("health checks", listener.into(), MAX_CONNECTIONS);
        let (health, mesh) = (self.health.clone(), mesh.clone());
        let serving = http_server::serve(listener, REQUEST_TIMEOUT, move |request: Parts| {
            let has_certificate = || {
                let svid = mesh.identities.svid(None);
                svid.is_some_and(|svid| mesh.identities.verify(&svid.certificate).is_some())
            };
            let (status, body) = lock(&health).respond(request.uri.path(), has_certificate);
            let mesh = mesh.clone();
            async move {
                mesh.threads.ping().await;
                text_response(status, body)
            }
        });
        Ok((registration, AbortOnDropHandle::new(tokio::spawn(serving))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_health_check_fails_while_the_node_is_starting_drained_or_shutting_down() {
        let endpoint = HealthEndpoint::default();
        for (availability, host_shutting_down, expected) in [
            (Availability::Unspecified, false, 503),
            (Availability::Active, false, 200),
            (Availability::Unspecified, false, 200), // the worker has restarted
            (Availability::Pause, false, 200),
            (Availability::Drain, false, 503),
            (Availability::Active, true, 503),
        ] {
            let config = ProxyConfig {
                availability: availability.into(),
                host_shutting_down,
                ..Default::default()
            };
            endpoint.update(&config, BTreeMap::new());
            let (status, _) = lock(&endpoint.health).respond("/health", || true);
            assert_eq!(status.as_u16(), expected, "{availability:?} {host_shutting_down}");
        }
    }

    #[test]
    fn node_health_check_reflects_the_published_ports() {
        use PortState::{Closed, LocalReplica, RemoteReplicas};
        for (states, has_certificate, path, expected) in [
            ([Closed, Closed], true, "/health", 503),
            ([Closed, LocalReplica], false, "/health", 200),
            ([Closed, RemoteReplicas], true, "/health", 200),
            ([Closed, RemoteReplicas], false, "/health", 503),
            ([Closed, LocalReplica], true, "/health/80", 503),
            ([Closed, LocalReplica], true, "/health/443", 200),
            ([Closed, LocalReplica], true, "/health/8080", 503),
            ([Closed, LocalReplica], true, "/", 404),
        ] {
            let ports = [80, 443].map(|port| HostPort::new(port, false));
            let health = NodeHealth {
                availability: Availability::Active,
                host_shutting_down: false,
                ports: ports.into_iter().zip(states).collect(),
            };
            let (status, _) = health.respond(path, || has_certificate);
            assert_eq!(status.as_u16(), expected, "{states:?} {path}");
        }
    }
}
