//! Runs the HTTP path of a site without a node, for tests and the fuzzer.

use super::requests::{self, SiteClient};
use crate::budget::{self, ProxyBudget};
use crate::forward_proxy::ForwardProxy;
use crate::inbound::connect::ExternalClient;
use crate::ipc::WorkerClient;
use crate::mesh::ServiceMesh;
use crate::threads::ForwardingThreads;
use bulkhead_launcher_client::LauncherConnection;
use bulkhead_launcher_protocol::message::{LauncherReply, Request};
use bulkhead_platform::net::limiter::Client;
use bulkhead_proto::ingress::HTTPS_PORT;
use bulkhead_proto::{ClusterId, wire};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;

/// Serves the decrypted `stream` of the client 127.0.0.9 for the site `host`, whose application listens on `port` of 127.0.0.1.
pub async fn serve_probed_site(stream: DuplexStream, is_http2: bool, host: &str, port: u16) {
    let mesh = ServiceMesh::new(
        host_launcher(),
        ClusterId::from_bytes([1; 16]),
        WorkerClient::new().0,
        ForwardProxy::default(),
        ProxyBudget::new(1 << 10, 1 << 30).limiter,
        ForwardingThreads::current(),
    );
    mesh.update(&config(host, port.into()));
    let Some(permit) = mesh.limiter.admit(Client::default(), budget::CONNECTION) else {
        return;
    };
    let client = SiteClient {
        server_name: host.into(),
        is_http2,
        external: ExternalClient {
            address: [127, 0, 0, 9].into(),
            port: HTTPS_PORT,
        },
        permit: permit.clone(),
        drain: CancellationToken::new(),
    };
    permit
        .run_until_closed(requests::serve(stream, client, mesh))
        .await;
}

fn config(host: &str, port: u32) -> wire::ProxyConfig {
    let task = wire::ProxyTask {
        task_id: vec![1; 16],
        service: "web".into(),
        spec: Some(wire::ServiceSpec::default()),
        ready: true,
        route_ports: vec![port],
        ..Default::default()
    };
    let route = wire::SiteRoute {
        service: task.service.clone(),
        port,
        ..Default::default()
    };
    let endpoint = wire::TaskEndpoint {
        task_id: task.task_id.clone(),
        address: "127.0.0.1:0".into(),
        ..Default::default()
    };
    let sites = wire::Sites {
        sites: vec![wire::Site {
            host: host.into(),
            routes: vec![route],
            ..Default::default()
        }],
        services: vec![wire::SiteService {
            name: task.service.clone(),
            tasks: vec![endpoint],
            spec_versions: vec![1],
            ..Default::default()
        }],
        ..Default::default()
    };
    wire::ProxyConfig {
        tasks: vec![task],
        published: Some(wire::Published {
            sites: Some(sites),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns a launcher whose tasks are in this host's network namespace.
pub(crate) fn host_launcher() -> bulkhead_launcher_client::LauncherClient {
    let launcher = LauncherConnection::in_process(|mut calls, _events| async move {
        while let Some(call) = calls.recv().await {
            let Request::Sockets { count, datagrams, .. } = call.request else {
                panic!("{:?}", call.request)
            };
            let kind = if datagrams {
                SocketType::DGRAM
            } else {
                SocketType::STREAM
            };
            let socket =
                |_| socket_with(AddressFamily::INET, kind, SocketFlags::NONBLOCK, None).expect("a socket");
            let _ = call
                .respond_to
                .send(Ok((LauncherReply::Sockets, (0..count).map(socket).collect())));
        }
        Ok(())
    });
    tokio::spawn(launcher.driver);
    launcher.runtime
}
