use super::*;
use crate::balancer::{Backend, LoadBalancer};
use crate::budget::testing::{large_budget, permit};
use crate::forward_proxy::ForwardProxy;
use crate::handshake::tests::abandoned_client;
use crate::inbound::connect::ExternalClient;
use crate::ipc::WorkerClient;
use crate::mesh::ServiceMesh;
use crate::outbound::route::ConnectAttempts;
use crate::peer_trust::REPLACED_ISSUER_GRACE;
use crate::peer_trust::tests::{CLUSTER, VALIDITY, certificate, issuer, list, task_path};
use crate::routing_table::{RoutingTable, ServiceRoutes, TaskRoutes};
use crate::tunnel::{self, ConnectionOrigin};
use crate::udp::DatagramEndpoint;
use bulkhead_launcher_client::LauncherConnection;
use bulkhead_platform::net::limiter::ConnectionPermit;
use bulkhead_proto::TaskId;
use bulkhead_proto::policy::InboundPolicy;
use bulkhead_proto::wire::from_proxy::Message as FromProxy;
use bulkhead_proto::wire::to_proxy::Message as ToProxy;
use bulkhead_proto::wire::{CertifyTasksResponse, ProxyConfig, Published, ServiceSpec};
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::yield_now;

const CLIENT: u8 = 1;
const SERVER: u8 = 2;
/// The epoch that follows epoch 1 in a scheduled rotation.
const SCHEDULED_EPOCH: u32 = 9;
/// The amount of data that a hostile peer sends in one stream. It fits into the stream's window.
const SENT_BYTES: usize = 512 << 10;

fn id(task: u8) -> TaskId {
    TaskId::from_bytes([task; 16])
}

/// Starts a node that runs one task. A fake manager issues its certificates, and `epoch` selects the CA that
/// signs them. Its launcher never responds.
async fn start_node(task: u8, epoch: watch::Receiver<u32>) -> Arc<ServiceMesh> {
    let launcher = LauncherConnection::in_process(|calls, _events| async move {
        let _unanswered = calls;
        std::future::pending().await
    });
    tokio::spawn(launcher.driver);
    let (worker, mut requests) = WorkerClient::new();
    tokio::spawn(async move {
        while let Some((FromProxy::Certify(request), respond)) = requests.recv().await {
            let epoch = *epoch.borrow();
            let _ = respond.send(ToProxy::Certified(CertifyTasksResponse {
                certificates: vec![certificate(epoch, task, &request.tasks[0].public_key)],
                issuers: vec![issuer(epoch).der().to_vec()],
                kept_issuers: Vec::from_iter((epoch == SCHEDULED_EPOCH).then(|| issuer(1).der().to_vec())),
            }));
        }
    });
    let mesh = ServiceMesh::new(
        launcher.runtime,
        CLUSTER,
        worker,
        ForwardProxy::default(),
        large_budget().limiter,
        crate::threads::ForwardingThreads::current(),
    );
    let routes = TaskRoutes::new("web", &ServiceSpec::default(), &Default::default());
    mesh.table.send_replace(Arc::new(RoutingTable {
        local_tasks: [(id(task), routes)].into(),
        ..Default::default()
    }));
    set_valid_tasks(&mesh, &[CLIENT, SERVER]);
    certify(&mesh, task).await;
    mesh
}

fn set_valid_tasks(mesh: &ServiceMesh, tasks: &[u8]) {
    let peers = &mesh.identities.peers;
    peers.send_modify(|peers| peers.set_identities(&list(10, tasks)));
}

async fn certify(mesh: &ServiceMesh, task: u8) {
    let wanted = [(Some(id(task)), task_path(task))].into();
    assert!(mesh.identities.reconcile(wanted).await.expect("a response"));
}

struct TwoNodeTestMesh {
    client: Arc<ServiceMesh>,
    server: Arc<ServiceMesh>,
    at: SocketAddr,
    epoch: watch::Sender<u32>,
}

impl TwoNodeTestMesh {
    async fn start() -> Self {
        let epoch = watch::Sender::new(1);
        let server = start_node(SERVER, epoch.subscribe()).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let at = listener.local_addr().expect("an address");
        tokio::spawn(tunnel::serve(listener, server.clone()));
        Self {
            client: start_node(CLIENT, epoch.subscribe()).await,
            server,
            at,
            epoch,
        }
    }

    fn svid(&self) -> Arc<SpiffeCredentials> {
        self.client
            .identities
            .svid(Some(id(CLIENT)))
            .expect("a certificate")
    }

    /// Opens a tunnel whose client ignores revocation: it never closes the tunnel, and never presents a new
    /// certificate.
    async fn open_unchecked(&self) -> io::Result<(SendRequest<Bytes>, OutboundTunnel)> {
        let (identities, svid) = (&self.client.identities, self.svid());
        let (stream, tunnel) =
            OutboundTunnel::dial(identities, &svid, id(SERVER).into(), self.at, |stream| stream).await?;
        let (sender, connection) = h2::client::handshake(stream).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok((sender, tunnel))
    }

    async fn replace_issuer(&self) {
        self.epoch.send_replace(2);
        for (mesh, task) in [(&self.client, CLIENT), (&self.server, SERVER)] {
            mesh.identities.retire_issuers();
            certify(mesh, task).await;
        }
    }
}

/// Returns whether the server responds to a request in the tunnel.
async fn is_open(sender: &SendRequest<Bytes>) -> bool {
    yield_now().await;
    let request = Request::get("https://task/").body(()).expect("a request");
    let response = async { sender.clone().ready().await?.send_request(request, true)?.0.await };
    response.await.is_ok()
}

async fn skip_time(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}

#[tokio::test]
async fn connection_waits_until_both_ends_know_the_new_issuer() {
    for is_client_first in [true, false] {
        let nodes = TwoNodeTestMesh::start().await;
        nodes.epoch.send_replace(2);
        let mut ends = [(&nodes.client, CLIENT), (&nodes.server, SERVER)];
        if !is_client_first {
            ends.reverse();
        }
        let learn_issuer = async |(mesh, task): (&Arc<ServiceMesh>, u8)| {
            mesh.identities.retire_issuers();
            certify(mesh, task).await;
        };
        learn_issuer(ends[0]).await;
        let balancer = Mutex::new(LoadBalancer::default());
        lock(&balancer).set(&[Backend {
            task: id(SERVER),
            port: 80,
            node_address: Some(nodes.at),
        }]);
        let from = ConnectionOrigin::Task {
            task: id(CLIENT),
            to: "127.0.0.1:80".parse().expect("an address"),
        };
        let flow = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let lagging_end = async {
            sleep(Duration::from_secs(1)).await; // longer than the usual attempts take
            learn_issuer(ends[1]).await;
        };
        let permit = permit(&large_budget());
        let (result, ()) = tokio::join!(
            Box::pin(nodes.client.proxy_udp(flow, from, &balancer, &permit)),
            lagging_end
        );
        // The server's policy allows no client, so a denial shows that the tunnel has opened.
        assert_eq!(result, Err(io::ErrorKind::PermissionDenied));
    }
}

#[tokio::test]
async fn connection_waits_for_the_replacement_of_a_replica_that_is_gone() {
    let (outdated, current) = (TwoNodeTestMesh::start().await, TwoNodeTestMesh::start().await);
    outdated.server.table.send_replace(Arc::default());
    let backend_at = |at| Backend {
        task: id(SERVER),
        port: 80,
        node_address: Some(at),
    };
    // The policy of the replacement allows no client, so a denial shows that it was reached.
    for (replacements, expected) in [
        (vec![backend_at(current.at)], io::ErrorKind::PermissionDenied),
        (Vec::new(), io::ErrorKind::ConnectionRefused),
    ] {
        let client = start_node(CLIENT, current.epoch.subscribe()).await;
        let balancer = Mutex::new(LoadBalancer::default());
        lock(&balancer).set(&[backend_at(outdated.at)]);
        let from = ConnectionOrigin::Task {
            task: id(CLIENT),
            to: "127.0.0.1:80".parse().expect("an address"),
        };
        let flow = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let late_endpoints = async {
            sleep(Duration::from_secs(1)).await; // longer than the usual attempts take
            lock(&balancer).set(&replacements);
        };
        let permit = permit(&large_budget());
        let (result, ()) = tokio::join!(
            Box::pin(client.proxy_udp(flow, from, &balancer, &permit)),
            late_endpoints
        );
        assert_eq!(result, Err(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn connection_waits_for_as_long_as_its_worker_can_need_to_find_another_manager() {
    let mesh = start_node(CLIENT, watch::channel(1).1).await;
    let backend = Backend {
        task: id(SERVER),
        port: 80,
        node_address: Some("127.0.0.1:1".parse().expect("an address")),
    };
    for (node_timeout_ms, expected_s) in [(0, 15), (2_500, 15), (120_000, 120), (u64::MAX, 600)] {
        let config = ProxyConfig {
            published: Some(Published {
                node_timeout_ms,
                ..Default::default()
            }),
            ..Default::default()
        };
        mesh.table
            .send_replace(Arc::new(RoutingTable::default().updated(&config)));
        let started = Instant::now();
        let mut attempts = ConnectAttempts::new(started);
        while attempts
            .wait_for_retry(&mesh, backend, tunnel::TASK_DEPARTED, false)
            .await
        {}
        assert_eq!(started.elapsed().as_secs(), expected_s);
    }
}

#[tokio::test(start_paused = true)]
async fn external_client_counts_as_failed_on_the_node_that_cannot_reach_the_replica() {
    let mesh = start_node(CLIENT, watch::channel(1).1).await;
    let at = SocketAddr::from(([192, 0, 2, 1], 7_444));
    let port = bulkhead_proto::port::HostPort::new(8_080, true);
    mesh.table.send_replace(Arc::new(RoutingTable {
        publishers: [(port, "web".to_owned())].into(),
        ..Default::default()
    }));
    let balancer = Mutex::new(LoadBalancer::default());
    lock(&balancer).set(&[Backend {
        task: id(SERVER),
        port: 80,
        node_address: Some(at),
    }]);
    // The node has no certificate for published ports, so it sends nothing to this address.
    mesh.paths.doubt(at);
    let from = ConnectionOrigin::External(ExternalClient {
        address: at.ip(),
        port: 8_080,
    });
    let flow = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let permit = permit(&large_budget());
    let result = Box::pin(mesh.proxy_udp(flow, from, &balancer, &permit)).await;
    assert_eq!(result, Err(io::ErrorKind::NotConnected));
    let stats = mesh.stats.snapshot();
    let counted = stats
        .iter()
        .map(|stats| (&*stats.destination, stats.port, stats.failed));
    assert_eq!(Vec::from_iter(counted), [("web", 80, 1)]);
}

#[tokio::test]
async fn traffic_to_a_false_address_reaches_only_the_task_that_it_is_meant_for() {
    /// A task whose worker is listed at the address of `SERVER`'s worker.
    const VICTIM: u8 = 3;
    let nodes = TwoNodeTestMesh::start().await;
    set_valid_tasks(&nodes.client, &[CLIENT, SERVER, VICTIM]);
    // The worker at that address presents the valid certificate of its own task, whichever task a client asks for.
    let identities = &nodes.server.identities;
    let own = identities.svid(Some(id(SERVER))).expect("a certificate");
    let mut posing = SpiffeCredentials::clone(&own);
    posing.workload.path = task_path(VICTIM);
    let certificates = workload::TaskCertResolver::default();
    certificates.set([&*own, &posing].into_iter());
    let issuers = identities.issuers().expect("an issuer");
    let acceptor = tokio_rustls::TlsAcceptor::from(workload::server_config(&certificates, &issuers));

    for (destination, is_delivered) in [(SERVER, true), (VICTIM, false)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let balancer = Mutex::new(LoadBalancer::default());
        lock(&balancer).set(&[Backend {
            task: id(destination),
            port: 80,
            node_address: Some(listener.local_addr().expect("an address")),
        }]);
        let from = ConnectionOrigin::Task {
            task: id(CLIENT),
            to: "127.0.0.1:80".parse().expect("an address"),
        };
        let flow = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let permit = permit(&large_budget());
        let send = async {
            let _ended = Box::pin(nodes.client.proxy_udp(flow, from, &balancer, &permit)).await;
            sleep(HANDSHAKE_TIMEOUT).await;
        };
        let receive = async {
            let (stream, _) = listener.accept().await.expect("a connection");
            Box::pin(acceptor.accept(stream)).await?.read_u8().await
        };
        tokio::select! {
            received = receive => assert_eq!(received.is_ok(), is_delivered, "task {destination}: {received:?}"),
            () = send => panic!("the client did not connect to the address of task {destination}"),
        }
    }
}

#[tokio::test]
async fn server_closes_the_tunnel_of_a_revoked_client_and_rejects_new_ones() {
    let nodes = TwoNodeTestMesh::start().await;
    let (sender, _) = nodes.open_unchecked().await.expect("a tunnel");
    assert!(is_open(&sender).await);
    set_valid_tasks(&nodes.server, &[SERVER]);
    assert!(!is_open(&sender).await);
    if let Ok((sender, _)) = nodes.open_unchecked().await {
        assert!(!is_open(&sender).await);
    }
}

#[tokio::test]
async fn client_closes_the_tunnel_to_a_revoked_server_and_opens_no_new_one() {
    let nodes = TwoNodeTestMesh::start().await;
    let svid = nodes.svid();
    let connect = || {
        Box::pin(tunnel::connect(
            &nodes.client,
            &svid,
            Default::default(),
            id(SERVER).into(),
            nodes.at,
        ))
    };
    let sender = connect().await.expect("a tunnel").requests;
    assert!(is_open(&sender).await);
    set_valid_tasks(&nodes.client, &[CLIENT]);
    assert!(!is_open(&sender).await);
    let error = connect().await.expect_err("the server is revoked");
    assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn server_closes_a_tunnel_when_the_certificate_of_its_client_expires() {
    let nodes = TwoNodeTestMesh::start().await;
    let (sender, _) = nodes.open_unchecked().await.expect("a tunnel");
    assert!(is_open(&sender).await);
    skip_time(VALIDITY + Duration::from_secs(1)).await;
    assert!(!is_open(&sender).await);
}

#[tokio::test]
async fn tunnel_is_closed_after_a_ca_rotation_unless_its_certificates_are_renewed() {
    let nodes = TwoNodeTestMesh::start().await;
    let (abandoned, _) = nodes.open_unchecked().await.expect("a tunnel");
    let (renewed, tunnel) = nodes.open_unchecked().await.expect("a tunnel");
    assert!(is_open(&abandoned).await && is_open(&renewed).await);
    nodes.replace_issuer().await;
    Box::pin(tunnel.renew())
        .await
        .expect("both ends have new certificates");
    assert!(is_open(&abandoned).await, "the grace period has not ended");
    skip_time(REPLACED_ISSUER_GRACE + Duration::from_secs(1)).await;
    assert!(!is_open(&abandoned).await);
    assert!(is_open(&renewed).await);
    assert_eq!(futures::FutureExt::now_or_never(tunnel.peer.revoked()), None);
}

#[tokio::test]
async fn node_that_misses_a_scheduled_ca_rotation_stays_reachable_until_the_old_ca_is_revoked() {
    let nodes = TwoNodeTestMesh::start().await;
    let old = nodes.svid();
    nodes.epoch.send_replace(SCHEDULED_EPOCH);
    // Only the client reaches a manager.
    for _ in 0..2 {
        nodes.client.identities.schedule_renewal();
        certify(&nodes.client, CLIENT).await;
    }
    skip_time(2 * REPLACED_ISSUER_GRACE).await;
    let (sender, _) = nodes.open_unchecked().await.expect("a tunnel");
    assert!(is_open(&sender).await);

    nodes.replace_issuer().await;
    assert_ne!(nodes.svid().certificate, old.certificate);
    skip_time(REPLACED_ISSUER_GRACE + Duration::from_secs(1)).await;
    assert!(!is_open(&sender).await);
    assert!(nodes.server.identities.verify(&old.certificate).is_none());
}

/// Requests a connection from a node whose launcher does not respond, and sends `SENT_BYTES` without waiting.
async fn request_pending_connection(permits: tunnel::TunnelStreamPermits) -> ResponseFuture {
    let mesh = start_node(SERVER, watch::channel(1).1).await;
    let routes = ServiceRoutes {
        inbound_policy: InboundPolicy::new(&["web".into()], None),
        ..Default::default()
    };
    mesh.table.send_replace(Arc::new(RoutingTable {
        services: [("web".to_owned(), routes)].into(),
        local_tasks: mesh.table().local_tasks.clone(),
        ..Default::default()
    }));

    let (near, far) = tokio::io::duplex(1 << 20);
    let (mut requests, client) = h2::client::handshake(far).await.expect("a connection");
    tokio::spawn(client);
    let request = Request::connect("task:80").body(()).expect("a request");
    let (response, mut send) = requests.send_request(request, false).expect("a stream");
    send.send_data(vec![7; SENT_BYTES].into(), false)
        .expect("an open stream");
    let mut server = h2::server::Builder::new()
        .initial_window_size(tunnel::STREAM_WINDOW)
        .initial_connection_window_size(tunnel::CONNECTION_WINDOW)
        .handshake(near)
        .await
        .expect("a connection");
    let (request, respond) = server.accept().await.expect("a stream").expect("no error");
    tokio::spawn(async move { server.accept().await.map(drop) });

    let caller = Arc::new(WorkloadIdentity {
        cluster: CLUSTER,
        path: task_path(CLIENT),
    });
    tokio::spawn(tunnel::serve_stream(
        request,
        respond,
        caller,
        id(SERVER),
        mesh,
        permits,
    ));
    response
}

#[tokio::test(start_paused = true)]
async fn data_that_arrives_before_the_response_counts_against_the_budget() {
    let budget = large_budget();
    let permits = tunnel::TunnelStreamPermits {
        stream: permit(&budget),
        tunnel: permit(&budget),
    };
    let before = budget.limiter.used().bytes;
    let _response = request_pending_connection(permits).await;
    tokio::time::sleep(tunnel::CONNECT_TIMEOUT / 8).await;
    assert_eq!(budget.limiter.used().bytes - before, SENT_BYTES);
}

#[tokio::test(start_paused = true)]
async fn slow_launcher_is_not_reported_as_a_refused_connection() {
    let budget = large_budget();
    let permits = tunnel::TunnelStreamPermits {
        stream: permit(&budget),
        tunnel: permit(&budget),
    };
    let response = request_pending_connection(permits).await;
    let status = response.await.expect("a response").status();
    assert_eq!(status, http::StatusCode::SERVICE_UNAVAILABLE);
}

/// Returns how many bytes count against the permit of `proxy`'s connection to a replica that sends `SENT_BYTES` and
/// reads nothing.
async fn bytes_counted_for_hostile_replica(
    proxy: impl AsyncFnOnce(&ServiceMesh, ConnectionOrigin, &Mutex<LoadBalancer>, &Arc<ConnectionPermit>),
) -> usize {
    let (near, far) = tokio::io::duplex(1 << 20);
    tokio::spawn(async move {
        let mut builder = h2::server::Builder::new();
        let connection = builder.initial_window_size(0).handshake(far).await;
        let mut connection = connection.expect("a connection");
        let (_request, mut respond) = connection.accept().await.expect("a stream").expect("no error");
        tokio::spawn(async move { connection.accept().await.map(drop) });
        let response = respond.send_response(http::Response::new(()), false);
        let mut send = response.expect("an open stream");
        tokio::time::sleep(Duration::from_millis(10)).await;
        send.send_data(Bytes::from(vec![7; SENT_BYTES]), false)
            .expect("an open stream");
        std::future::pending::<()>().await;
    });
    let (requests, connection) = h2::client::Builder::new()
        .initial_window_size(tunnel::STREAM_WINDOW)
        .initial_connection_window_size(tunnel::CONNECTION_WINDOW)
        .handshake(near)
        .await
        .expect("a connection");
    tokio::spawn(connection);

    let mesh = start_node(CLIENT, watch::channel(1).1).await;
    // The client is external, so that it needs no route. The tunnel has no TLS, so any certificate will do.
    let wanted = [(None, task_path(CLIENT))].into();
    assert!(mesh.identities.reconcile(wanted).await.expect("a response"));
    let svid = mesh.identities.svid(None).expect("a certificate");
    let tunnel_permit = permit(&large_budget());
    let opener = tunnel::TunnelStreamOpener {
        requests,
        permit: Arc::downgrade(&tunnel_permit),
    };
    *mesh.pool.slot_for(None, id(SERVER).into()).lock().await = Some((svid, opener));
    let unused_address = SocketAddr::from(([127, 0, 0, 1], 1));
    let mut balancer = LoadBalancer::default();
    balancer.set(&[Backend {
        task: id(SERVER),
        port: 80,
        node_address: Some(unused_address),
    }]);
    let balancer = Mutex::new(balancer);
    let from = ConnectionOrigin::External(ExternalClient::new(unused_address.ip(), unused_address));

    let budget = large_budget();
    let permit = permit(&budget);
    let before = budget.limiter.used().bytes;
    tokio::select! {
        () = proxy(&mesh, from, &balancer, &permit) => panic!("the connection has closed"),
        used = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            budget.limiter.used().bytes
        } => used - before,
    }
}

#[tokio::test(start_paused = true)]
async fn data_for_a_client_that_delays_its_handshake_counts_against_the_budget() {
    let counted = bytes_counted_for_hostile_replica(async |mesh, from, balancer, permit| {
        let proxied = mesh.proxy_tcp(abandoned_client(), from, balancer, permit).await;
        proxied.expect("the replica accepts");
    });
    assert_eq!(Box::pin(counted).await, SENT_BYTES);
}

#[tokio::test(start_paused = true)]
async fn data_for_a_blocked_udp_flow_counts_against_the_budget() {
    struct FloodingClient;
    impl DatagramEndpoint for FloodingClient {
        async fn recv_datagram(&mut self) -> io::Result<Bytes> {
            Ok(Bytes::from_static(b"request"))
        }
        async fn send_datagram(&mut self, _: Bytes) -> io::Result<()> {
            Ok(())
        }
    }
    let counted = bytes_counted_for_hostile_replica(async |mesh, from, balancer, permit| {
        let proxied = mesh.proxy_udp(FloodingClient, from, balancer, permit).await;
        proxied.expect("the replica accepts");
    });
    assert_eq!(Box::pin(counted).await, SENT_BYTES);
}
