//! The services through which the proxy benchmark measures Bulkhead.

use bulkhead_harness::TestCluster;
use bulkhead_proto::wire::{AccessPolicy, Permission, PublishedPort};

use super::{ALLOWED_PATHS, ProxyRoutes};
use crate::parts::probe_task::ProbeTask;
use crate::parts::work::IMAGE;
use crate::traffic::{TcpServer, WEB_PORT, start_echo_server, start_web_server};

const PLAIN_PORT: u16 = 18_081;
const POLICY_PORT: u16 = 18_082;

/// Starts a client and a server on different workers, and two web services on the first worker. Requests to the
/// published ports of that worker therefore pass through one proxy.
pub(super) async fn start(cluster: &TestCluster) -> anyhow::Result<(ProxyRoutes, [TcpServer; 3])> {
    cluster.pack_probe(IMAGE).await?;
    let control = &mut cluster.admin()?.control(&cluster.managers[0].address)?;
    let (first, second) = (&cluster.workers[0], &cluster.workers[1]);
    let server = ProbeTask::start(control, second, "server", "sleep", |spec| {
        spec.allow_from = vec!["client".to_owned()];
    });
    let server = server.await?;
    let client = ProbeTask::start(control, first, "client", "sleep", |spec| {
        spec.upstreams = vec![server.as_upstream()];
    });
    let client = client.await?;
    let plain = ProbeTask::start(control, first, "plain", "sleep", |spec| {
        spec.ports = publish(PLAIN_PORT)
    })
    .await?;
    let guarded = ProbeTask::start(control, first, "guarded", "sleep", |spec| {
        spec.ports = publish(POLICY_PORT);
        spec.policy = Some(policy());
    });
    let guarded = guarded.await?;
    let routes = ProxyRoutes {
        between_nodes: client.path_to(&server)?,
        plain_port: (first.ip, PLAIN_PORT).into(),
        policy_port: (first.ip, POLICY_PORT).into(),
    };
    let servers = [
        start_echo_server(&routes.between_nodes.server)?,
        start_web_server(&plain.listen_endpoint()?)?,
        start_web_server(&guarded.listen_endpoint()?)?,
    ];
    Ok((routes, servers))
}

fn publish(port: u16) -> Vec<PublishedPort> {
    vec![PublishedPort {
        host: port.into(),
        target: WEB_PORT.into(),
        ..PublishedPort::default()
    }]
}

fn policy() -> AccessPolicy {
    let permission = Permission {
        method: "GET".to_owned(),
        resource: ALLOWED_PATHS.to_owned(),
        allow: vec!["@outside".to_owned()],
        port: WEB_PORT.into(),
    };
    AccessPolicy {
        permissions: vec![permission],
        audit: false,
    }
}
