//! Nodes that serve sites on real sockets, and their clients.

use super::ports::SitePorts;
use super::probe::host_launcher;
use super::table::SiteTable;
use crate::budget::ProxyBudget;
use crate::daemon::{mesh_loop, open_ports};
use crate::forward_proxy::ForwardProxy;
use crate::ingress::IngressProxy;
use crate::ipc::WorkerClient;
use crate::mesh::ServiceMesh;
use crate::peer_trust::tests::{CLUSTER, VALIDITY, issuer, list};
use crate::threads::ForwardingThreads;
use crate::tunnel;
use bulkhead_identity::x509::csr::PublicKey;
use bulkhead_identity::x509::workload::{SpiffeIdPath, WorkloadIdentity};
use bulkhead_platform::environment::{Clock as _, SystemClock};
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::from_proxy::Message as FromProxy;
use bulkhead_proto::wire::to_proxy::Message as ToProxy;
use bulkhead_proto::wire::{
    CertifyTasksResponse, ProxyConfig, ProxyTask, Published, ServiceSpec, Site, SiteCertificate, SiteNode,
    SiteRoute, SiteService, Sites, TaskEndpoint,
};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::{ClientConfig, ClientConnection, RootCertStore, SupportedProtocolVersion};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tokio::net::{TcpListener, TcpSocket};

/// Returns a site whose first service has every path. Each other one has the path `/SERVICE`.
pub(crate) fn site(host: &str, services: &[&str]) -> Site {
    let route = |(position, service): (usize, &&str)| SiteRoute {
        path: if position == 0 {
            String::new()
        } else {
            format!("/{service}")
        },
        service: (*service).to_owned(),
        port: 80,
        ..Default::default()
    };
    Site {
        host: host.into(),
        stack: bulkhead_proto::stack_name::prefix(services[0])
            .unwrap_or_default()
            .into(),
        routes: services.iter().enumerate().map(route).collect(),
        ..Default::default()
    }
}

/// Returns a service with one task on each node. A task has the number of its node.
pub(crate) fn service(name: &str, nodes: &[(u8, SocketAddr)]) -> SiteService {
    let task = |(number, at): &(u8, SocketAddr)| TaskEndpoint {
        task_id: vec![*number; 16],
        address: at.to_string(),
        ..Default::default()
    };
    let node = |(number, at): &(u8, SocketAddr)| SiteNode {
        node_id: vec![*number; 16],
        address: at.to_string(),
        suspect: false,
    };
    SiteService {
        name: name.into(),
        tasks: nodes.iter().map(task).collect(),
        nodes: nodes.iter().map(node).collect(),
        ..Default::default()
    }
}

pub(crate) fn local_task(number: u8, service: &str, port: u16) -> ProxyTask {
    ProxyTask {
        task_id: vec![number; 16],
        service: service.into(),
        spec: Some(ServiceSpec::default()),
        ready: true,
        route_ports: vec![port.into()],
        ..Default::default()
    }
}

/// Returns the configuration of a node without tasks.
pub(crate) fn config(sites: Vec<Site>, services: Vec<SiteService>) -> ProxyConfig {
    let sites = Sites {
        sites,
        services,
        acme_thumbprint: "thumbprint".into(),
        ..Default::default()
    };
    ProxyConfig {
        published: Some(Published {
            sites: Some(sites),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns a self-signed certificate with its key, and the roots that trust it.
pub(crate) fn certificate(host: &str) -> (SiteCertificate, RootCertStore) {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
    let params = CertificateParams::new([host.to_owned()]).expect("a name");
    let certificate = params.self_signed(&key).expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(certificate.der().clone()).expect("a trust anchor");
    let pem = (certificate.pem() + &key.serialize_pem()).into_bytes();
    (
        SiteCertificate {
            host: host.into(),
            pem,
        },
        roots,
    )
}

pub(crate) fn client_config(
    roots: RootCertStore,
    version: &'static SupportedProtocolVersion,
) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(&[version])
        .expect("a supported version")
        .with_root_certificates(roots)
        .with_no_client_auth()
}

/// Returns the records of a ClientHello that is enlarged by about `padding_bytes`.
pub(crate) fn hello_bytes(name: &str, padding_bytes: usize) -> Vec<u8> {
    let mut config = client_config(RootCertStore::empty(), &rustls::version::TLS13);
    config.alpn_protocols = vec![vec![b'x'; 127]; padding_bytes / 128];
    let name = name.to_owned().try_into().expect("a name");
    let mut connection = ClientConnection::new(Arc::new(config), name).expect("a client");
    let mut bytes = Vec::new();
    while connection.wants_write() {
        connection.write_tls(&mut bytes).expect("room");
    }
    bytes
}

/// A proxy whose tasks are in this host's network namespace.
pub(crate) struct TestNode {
    pub(crate) number: u8,
    pub(crate) proxy: IngressProxy,
    pub(crate) mesh_address: SocketAddr,
    pub(crate) https: SocketAddr,
    /// Sockets that are bound but do not listen, so that no other test gets the ports.
    _reserved: [TcpSocket; 2],
}

impl TestNode {
    pub(crate) async fn start(number: u8, budget: ProxyBudget) -> Self {
        let id = NodeId::from_bytes([number; 16]);
        let (worker, mut requests) = WorkerClient::new();
        tokio::spawn(async move {
            let identity = WorkloadIdentity {
                cluster: CLUSTER,
                path: SpiffeIdPath::Ingress(id),
            };
            while let Some((FromProxy::Certify(request), respond)) = requests.recv().await {
                let key = PublicKey::from_spki(&request.tasks[0].public_key).expect("a key");
                let issued = issuer(1).issue(&identity, 1, &key, SystemClock::start().now_ms(), VALIDITY);
                let _ = respond.send(ToProxy::Certified(CertifyTasksResponse {
                    certificates: vec![issued.expect("a certificate")],
                    issuers: vec![issuer(1).der().to_vec()],
                    kept_issuers: Vec::new(),
                }));
            }
        });
        let mesh = ServiceMesh::new(
            host_launcher(),
            CLUSTER,
            worker,
            ForwardProxy::default(),
            budget.limiter,
            ForwardingThreads::current(),
        );
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let reserved = [(); 2].map(|()| {
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.bind(any_port).expect("a port");
            socket.set_reuseaddr(true).expect("an option");
            socket
        });
        let [http, https] = reserved
            .each_ref()
            .map(|socket| socket.local_addr().expect("an address"));
        let ports = SitePorts {
            http: http.port(),
            https: https.port(),
        };
        mesh.sites.send_replace(Arc::new(SiteTable::of_node(id, ports)));
        let listener = TcpListener::bind(any_port).await.expect("a port");
        let mesh_address = listener.local_addr().expect("an address");
        tokio::spawn(tunnel::serve(listener, mesh.clone()));
        let node = Self {
            number,
            proxy: IngressProxy::new(https.ip(), mesh),
            mesh_address,
            https,
            _reserved: reserved,
        };
        node.trust(&[0, 1, 2]);
        node
    }

    /// Revokes all other nodes.
    pub(crate) fn trust(&self, nodes: &[u8]) {
        self.proxy
            .mesh
            .identities
            .peers
            .send_modify(|peers| peers.set_identities(&list(10, nodes)));
    }

    pub(crate) async fn configure(&mut self, config: &ProxyConfig) {
        self.proxy.mesh.update(config);
        open_ports(&mut self.proxy, config, &[]);
        mesh_loop::obtain_certificates(&self.proxy.mesh, NodeId::from_bytes([self.number; 16])).await;
    }
}
