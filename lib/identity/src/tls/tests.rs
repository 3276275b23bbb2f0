mod abandoned_dial;

use std::sync::{Arc, Mutex};

use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_proto::wire::enrollment_server::{Enrollment, EnrollmentServer};
use bulkhead_proto::wire::{EnrollRequest, EnrollResponse, GetRootRequest, GetRootResponse};
use bulkhead_proto::{NodeId, Role};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

use super::client::open;
use super::connection_limit::ConnectionLimits;
use super::*;
use crate::enrollment::join_token::{JoinToken, JoinTokenSecret};
use crate::testing::{CLUSTER, HOUR_MS, authority, bundle, credentials, issue, subject};
use crate::{
    Certificate, CertificateAuthority, ConnectInfo, Credentials, Identity, PeerIdentity, PrivateKey,
};
use bulkhead_platform::net::dial::DialError;

/// A server that responds to `GetRoot`, and records its peers and every secret that it receives.
#[derive(Clone, Default)]
struct RequestRecordingServer {
    roots: Vec<Vec<u8>>,
    peers: Arc<Mutex<Vec<PeerIdentity>>>,
    secrets: Arc<Mutex<Vec<Vec<u8>>>>,
}

#[tonic::async_trait]
impl Enrollment for RequestRecordingServer {
    async fn get_root(&self, request: Request<GetRootRequest>) -> Result<Response<GetRootResponse>, Status> {
        let info = request
            .extensions()
            .get::<ConnectInfo>()
            .expect("every request has connection info");
        assert!(info.address.is_some());
        self.peers.lock().expect("peers").push(info.peer.clone());
        Ok(Response::new(GetRootResponse {
            roots: self.roots.clone(),
            cluster_id: vec![],
            now: 12_345,
            challenge: vec![],
            ..Default::default()
        }))
    }

    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollResponse>, Status> {
        self.secrets
            .lock()
            .expect("secrets")
            .push(request.into_inner().join_token_secret);
        Err(Status::unimplemented(""))
    }

    async fn get_managers(
        &self,
        _: Request<bulkhead_proto::wire::GetManagersRequest>,
    ) -> Result<Response<bulkhead_proto::wire::GetManagersResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn reenroll(
        &self,
        _: Request<bulkhead_proto::wire::ReenrollRequest>,
    ) -> Result<Response<EnrollResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

struct TestServer {
    address: String,
    recorder: RequestRecordingServer,
    identity: Identity,
    _server: AbortOnDropHandle<()>,
}

async fn serve(authority: &CertificateAuthority, credentials: Credentials) -> TestServer {
    serve_with_limits(ConnectionLimits::of(4_096), authority, credentials).await
}

/// A frozen clock, so that no connection times out.
#[derive(Debug)]
struct FrozenClock;

impl bulkhead_platform::environment::Clock for FrozenClock {
    fn wall_millis(&self) -> u64 {
        0
    }

    fn monotonic(&self) -> std::time::Duration {
        std::time::Duration::ZERO
    }
}

/// Starts a server that treats every certificate as registered, except that of node 9.
async fn serve_with_limits(
    budgets: ConnectionLimits,
    authority: &CertificateAuthority,
    credentials: Credentials,
) -> TestServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let recorder = RequestRecordingServer {
        roots: vec![authority.root_der().to_vec()],
        ..RequestRecordingServer::default()
    };
    let identity = Identity::new(credentials).expect("credentials");
    let (stream, service) = (
        server::incoming_with_limits(
            budgets,
            listener.into(),
            identity.clone(),
            Arc::new(FrozenClock),
            Box::new(|shown| shown.subject().node != NodeId::from_bytes([9; 16])),
        ),
        EnrollmentServer::new(recorder.clone()),
    );
    let server = tokio::spawn(async move {
        let served = tonic::transport::Server::builder()
            .add_service(service)
            .serve_with_incoming(stream)
            .await;
        served.expect("a server");
    });
    TestServer {
        address,
        recorder,
        identity,
        _server: AbortOnDropHandle::new(server),
    }
}

async fn get_root(channel: tonic::transport::Channel) -> Result<GetRootResponse, Status> {
    EnrollmentClient::new(channel)
        .get_root(GetRootRequest {})
        .await
        .map(Response::into_inner)
}

fn manager(node: u8) -> ExpectedServerIdentity {
    ExpectedServerIdentity::Manager(
        NodeId::from_bytes([node; 16]),
        crate::PinnedKeys::from_fn(|_, _| true),
    )
}

#[tokio::test]
async fn tls_server_sees_node_role_from_client_certificate() {
    let authority = authority();
    let server = serve(&authority, credentials(&authority, Role::Manager, 1)).await;
    for role in Role::ALL {
        let client = Identity::new(credentials(&authority, role, 2)).expect("credentials");
        for expect in [ExpectedServerIdentity::AnyManager, manager(1)] {
            get_root(channel(&client, &server.address, expect).expect("an address"))
                .await
                .expect("an answer");
            let peer = server.recorder.peers.lock().expect("peers").pop();
            let Some(PeerIdentity::Node(certificate)) = peer else {
                panic!("{peer:?}")
            };
            assert_eq!(certificate.subject(), subject(role, 2));
            assert_eq!(certificate.key_id(), client.current().key.key_id());
        }
    }
}

#[tokio::test]
async fn client_without_certificate_is_anonymous() {
    let authority = authority();
    let server = serve(&authority, credentials(&authority, Role::Manager, 1)).await;
    get_root(
        bundle_channel(
            &bundle(&authority),
            &server.address,
            ExpectedServerIdentity::AnyManager,
        )
        .expect("an address"),
    )
    .await
    .expect("an answer");
    let peer = server.recorder.peers.lock().expect("peers").pop();
    assert!(matches!(peer, Some(PeerIdentity::Anonymous)), "{peer:?}");
}

#[tokio::test]
async fn worker_rejects_a_valid_manager_certificate_whose_key_it_has_not_pinned() {
    let authority = authority();
    let real = serve(&authority, credentials(&authority, Role::Manager, 1)).await;
    let impostor = serve(&authority, credentials(&authority, Role::Manager, 1)).await;
    let pinned = crate::PinnedKeys::from_list(vec![bulkhead_proto::wire::ManagerAddress {
        node_id: vec![1; 16],
        keys: vec![real.identity.current().key.key_id().to_wire()],
        ..Default::default()
    }]);
    let worker = Identity::new(credentials(&authority, Role::Worker, 2)).expect("credentials");
    for (server, is_accepted) in [(&real, true), (&impostor, false)] {
        let expect = ExpectedServerIdentity::Pinned(pinned.clone());
        let response = get_root(channel(&worker, &server.address, expect).expect("an address")).await;
        assert_eq!(response.is_ok(), is_accepted, "{response:?}");
    }
}

#[tokio::test]
async fn tls_client_rejects_server_with_unexpected_identity() {
    let (ours, foreign) = (authority(), authority());
    let client = Identity::new(credentials(&ours, Role::Worker, 2)).expect("credentials");
    let expired = |authority: &CertificateAuthority| {
        let key = PrivateKey::generate().expect("a key");
        let der = issue(authority, &key, subject(Role::Manager, 1), -HOUR_MS, -60_000);
        Credentials {
            key,
            certificate: Certificate::from_der(&der).expect("ours"),
            chain: Vec::new(),
            bundle: bundle(authority),
        }
    };
    let future = |authority: &CertificateAuthority| {
        let key = PrivateKey::generate().expect("a key");
        let der = issue(authority, &key, subject(Role::Manager, 1), 60_000, HOUR_MS);
        Credentials {
            key,
            certificate: Certificate::from_der(&der).expect("ours"),
            chain: Vec::new(),
            bundle: bundle(authority),
        }
    };
    for (why, authority, credentials, expect) in [
        (
            "another manager",
            &ours,
            credentials(&ours, Role::Manager, 3),
            manager(1),
        ),
        (
            "a worker that serves",
            &ours,
            credentials(&ours, Role::Worker, 1),
            ExpectedServerIdentity::AnyManager,
        ),
        (
            "a user that serves",
            &ours,
            credentials(&ours, Role::User, 1),
            manager(1),
        ),
        (
            "another root of the same name",
            &foreign,
            credentials(&foreign, Role::Manager, 1),
            manager(1),
        ),
        (
            "an expired certificate",
            &ours,
            expired(&ours),
            ExpectedServerIdentity::AnyManager,
        ),
        (
            "a certificate not yet valid",
            &ours,
            future(&ours),
            ExpectedServerIdentity::AnyManager,
        ),
    ] {
        let server = serve(authority, credentials).await;
        let rejected = get_root(channel(&client, &server.address, expect).expect("an address")).await;
        assert_eq!(rejected.expect_err(why).code(), tonic::Code::Unavailable, "{why}");
        assert!(server.recorder.peers.lock().expect("peers").is_empty(), "{why}");
    }
}

#[tokio::test]
async fn tls_server_rejects_invalid_client_certificates() {
    let (ours, foreign) = (authority(), authority());
    let server = serve(&ours, credentials(&ours, Role::Manager, 1)).await;
    let forged = |authority: &CertificateAuthority, from_ms, to_ms| {
        let key = PrivateKey::generate().expect("a key");
        let der = issue(authority, &key, subject(Role::Worker, 2), from_ms, to_ms);
        let certificate = Certificate::from_der(&der).expect("ours");
        Identity::new(Credentials {
            key,
            certificate,
            chain: Vec::new(),
            bundle: bundle(&ours),
        })
        .expect("credentials")
    };
    for (why, client) in [
        (
            "another root of the same name",
            forged(&foreign, -60_000, HOUR_MS),
        ),
        ("expired, from another root", forged(&foreign, -HOUR_MS, -60_000)),
        (
            "not yet valid, from another root",
            forged(&foreign, 60_000, HOUR_MS),
        ),
    ] {
        let rejected = get_root(channel(&client, &server.address, manager(1)).expect("an address")).await;
        assert!(rejected.is_err(), "{why}");
    }
    assert!(server.recorder.peers.lock().expect("peers").is_empty());
}

#[tokio::test]
async fn replaced_credentials_apply_only_to_new_connections() {
    let authority = authority();
    let server = serve(&authority, credentials(&authority, Role::Manager, 1)).await;
    let client = Identity::new(credentials(&authority, Role::Worker, 2)).expect("credentials");
    let established = channel(&client, &server.address, manager(1)).expect("an address");
    get_root(established.clone()).await.expect("an answer");
    let before = client.current().key.key_id();
    let mut changed = client.changed();

    server
        .identity
        .replace(credentials(&authority, Role::Manager, 1))
        .expect("the same subject");
    client
        .replace(credentials(&authority, Role::Worker, 2))
        .expect("the same subject");
    assert!(changed.has_changed().expect("alive"));
    changed.mark_unchanged();

    get_root(established)
        .await
        .expect("an answer on the old connection");
    get_root(channel(&client, &server.address, manager(1)).expect("an address"))
        .await
        .expect("an answer");
    let peers: Vec<_> = server.recorder.peers.lock().expect("peers").drain(..).collect();
    let keys: Vec<_> = peers
        .iter()
        .map(|peer| match peer {
            PeerIdentity::Node(certificate) => certificate.key_id(),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(keys, [before, before, client.current().key.key_id()]);
    let other = client.replace(credentials(&authority, Role::Worker, 3));
    assert!(other.is_err(), "another node's credentials");
}

#[tokio::test]
async fn joining_node_trusts_only_root_ca_that_matches_join_token() {
    let (ours, other) = (authority(), authority());
    let server = serve(&ours, credentials(&ours, Role::Manager, 1)).await;
    let join_token = |root: &CertificateAuthority| {
        JoinToken::new(root.root_der(), JoinTokenSecret::new(Zeroizing::new([9; 16])))
    };
    let fetch = async |join_token: JoinToken| {
        let stream = bulkhead_platform::net::dial::connect_tcp(&server.address).await?;
        fetch_roots(&server.address, stream, |root| join_token.matches_root(root)).await
    };
    let (found, now) = fetch(join_token(&ours)).await.expect("the root");
    assert_eq!(
        (found.ders(), found.cluster(), now),
        (vec![ours.root_der().to_vec()], CLUSTER, 12_345)
    );

    let rejected = fetch(join_token(&other)).await.expect_err("another root");
    assert!(matches!(rejected, DialError::WrongRoot { .. }), "{rejected}");
    assert!(server.recorder.secrets.lock().expect("secrets").is_empty());
}

/// Checks that the TLS algorithms are fixed. The library's defaults, and with them the cost of a handshake,
/// change between versions.
#[test]
fn tls_key_exchange_groups_and_cipher_suites_are_pinned() {
    use rustls::{CipherSuite, NamedGroup};
    let authority = authority();
    let own = credentials(&authority, Role::Manager, 1);
    let server = server_config(&own);
    let callers = [
        client_config(Some(&own), &own.bundle, ExpectedServerIdentity::AnyManager),
        client_config(None, &own.bundle, ExpectedServerIdentity::AnyManager),
    ];
    let providers = callers.iter().map(rustls::ClientConfig::crypto_provider);
    for provider in providers.chain([server.crypto_provider()]) {
        let groups: Vec<_> = provider.kx_groups.iter().map(|group| group.name()).collect();
        assert_eq!(
            groups,
            [
                NamedGroup::X25519MLKEM768,
                NamedGroup::X25519,
                NamedGroup::secp256r1
            ]
        );
        let suites: Vec<_> = provider.cipher_suites.iter().map(|suite| suite.suite()).collect();
        let wanted = [
            CipherSuite::TLS13_AES_256_GCM_SHA384,
            CipherSuite::TLS13_AES_128_GCM_SHA256,
            CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
        ];
        assert_eq!(suites, wanted);
    }
}

#[tokio::test]
async fn key_exchange_is_post_quantum_and_falls_back_without_a_retry() {
    use rustls::{HandshakeKind, NamedGroup, ServerConfig};
    let own = credentials(&authority(), Role::Manager, 1);
    let current = server_config(&own);
    let mut classical = current.crypto_provider().as_ref().clone();
    classical
        .kx_groups
        .retain(|group| group.name() != NamedGroup::X25519MLKEM768);
    let previous = ServerConfig::builder_with_provider(Arc::new(classical))
        .with_safe_default_protocol_versions()
        .expect("TLS 1.3")
        .with_no_client_auth()
        .with_cert_resolver(current.cert_resolver.clone());
    for (server, expected) in [
        (current, NamedGroup::X25519MLKEM768),
        (previous, NamedGroup::X25519),
    ] {
        let client = client_config(Some(&own), &own.bundle, ExpectedServerIdentity::AnyManager);
        let name = crate::x509::certificate::manager_name(CLUSTER)
            .try_into()
            .expect("a DNS name");
        let (near, far) = tokio::io::duplex(1 << 16);
        let (connected, _accepted) = tokio::try_join!(
            tokio_rustls::TlsConnector::from(Arc::new(client)).connect(name, near),
            tokio_rustls::TlsAcceptor::from(Arc::new(server)).accept(far),
        )
        .expect("a handshake");
        let session = connected.get_ref().1;
        assert_eq!(
            session.negotiated_key_exchange_group().map(|group| group.name()),
            Some(expected)
        );
        assert_eq!(session.handshake_kind(), Some(HandshakeKind::Full));
    }
}

#[tokio::test]
async fn tls_1_2_is_rejected() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let authority = authority();
    let server = serve(&authority, credentials(&authority, Role::Manager, 1)).await;
    // A ClientHello (RFC 5246 §7.4.1.2) with ECDHE-ECDSA-AES128-GCM, P-256 and ECDSA-SHA256, and without the extension
    // that offers TLS 1.3.
    let extensions = [[0, 10, 0, 4, 0, 2, 0, 23], [0, 13, 0, 4, 0, 2, 4, 3]].concat();
    let mut hello = vec![3, 3];
    hello.extend([7; 32]);
    hello.extend([0, 0, 2, 0xc0, 0x2b, 1, 0, 0, 16]);
    hello.extend(extensions);
    let length = u8::try_from(hello.len()).expect("short");
    let mut record = vec![22, 3, 1, 0, length + 4, 1, 0, 0, length];
    record.extend(hello);
    let mut stream = tokio::net::TcpStream::connect(&server.address)
        .await
        .expect("a connection");
    stream.write_all(&record).await.expect("sent");
    let mut response = Vec::new();
    stream
        .read_to_end(&mut response)
        .await
        .expect("an alert, and the end");
    assert_eq!(response, [21, 3, 3, 0, 2, 2, 70], "fatal alert: protocol_version");
}

#[tokio::test]
async fn stalled_tls_handshakes_do_not_block_others() {
    let authority = authority();
    let server = serve(&authority, credentials(&authority, Role::Manager, 1)).await;
    let mut stalled = Vec::new();
    for _ in 0..bulkhead_proto::limits::MAX_CONCURRENT_HANDSHAKES + 20 {
        stalled.push(
            tokio::net::TcpStream::connect(&server.address)
                .await
                .expect("a connection"),
        );
    }
    let client = Identity::new(credentials(&authority, Role::Worker, 2)).expect("credentials");
    let request = get_root(channel(&client, &server.address, manager(1)).expect("an address"));
    let response = tokio::time::timeout(bulkhead_proto::limits::HANDSHAKE_TIMEOUT / 2, request).await;
    response
        .expect("before any stalled handshake times out")
        .expect("an answer");
}

/// Opens a connection that stays idle after the handshake.
async fn idle(
    address: &str,
    config: rustls::ClientConfig,
) -> tokio_rustls::client::TlsStream<bulkhead_platform::net::Stream> {
    open(address, Arc::new(config), CLUSTER)
        .await
        .expect("a connection")
}

#[tokio::test]
async fn new_unauthenticated_connection_never_evicts_authenticated_connection() {
    use futures::StreamExt as _;
    use tokio::io::AsyncReadExt as _;
    let authority = authority();
    let budgets = ConnectionLimits {
        handshakes: 4,
        unauthenticated: 4,
        nodes: 2,
    };
    let server = serve_with_limits(budgets, &authority, credentials(&authority, Role::Manager, 1)).await;
    let node = Identity::new(credentials(&authority, Role::Worker, 2)).expect("credentials");
    let established = channel(&node, &server.address, manager(1)).expect("an address");
    get_root(established.clone()).await.expect("an answer");

    let bundle = bundle(&authority);
    let removed = credentials(&authority, Role::Worker, 9);
    let mut unauthenticated = Vec::new();
    for _ in 0..10 {
        unauthenticated.push(
            idle(
                &server.address,
                client_config(None, &bundle, ExpectedServerIdentity::AnyManager),
            )
            .await,
        );
        unauthenticated.push(
            idle(
                &server.address,
                client_config(
                    Some(&removed),
                    &removed.bundle,
                    ExpectedServerIdentity::AnyManager,
                ),
            )
            .await,
        );
    }
    // All but four are closed. Which ones depends on the order in which the server handled them.
    let ends = unauthenticated.iter_mut().map(|stream| async {
        let mut received = Vec::new();
        let _cut_off = stream.read_to_end(&mut received).await;
    });
    let gone = ends.collect::<futures::stream::FuturesUnordered<_>>().take(16);
    let all = tokio::time::timeout(std::time::Duration::from_secs(20), gone.count());
    assert_eq!(all.await, Ok(16), "connections over the limit are closed");

    get_root(established)
        .await
        .expect("a response on the established connection");
    get_root(channel(&node, &server.address, manager(1)).expect("an address"))
        .await
        .expect("capacity for a node");
    get_root(
        bundle_channel(&bundle, &server.address, ExpectedServerIdentity::AnyManager).expect("an address"),
    )
    .await
    .expect("capacity for a joining node");
}

#[tokio::test]
async fn credentials_can_be_replaced_during_handshakes() {
    let authority = authority();
    let server = serve(&authority, credentials(&authority, Role::Manager, 1)).await;
    let client = Identity::new(credentials(&authority, Role::Worker, 2)).expect("credentials");
    let calls: Vec<_> = (0..40)
        .map(|_| {
            let channel = channel(&client, &server.address, manager(1)).expect("an address");
            tokio::spawn(get_root(channel))
        })
        .collect();
    for _ in 0..10 {
        server
            .identity
            .replace(credentials(&authority, Role::Manager, 1))
            .expect("the same subject");
        client
            .replace(credentials(&authority, Role::Worker, 2))
            .expect("the same subject");
        tokio::task::yield_now().await;
    }
    for call in calls {
        call.await.expect("no panic").expect("an answer");
    }
}

/// A node's progress in a root CA rotation.
#[derive(Debug, Clone, Copy, PartialEq)]
enum RootRotationStage {
    Away,
    TrustsBoth,
    Renewed,
    After,
}

/// The old and new CA of a root rotation.
struct RootRotationFixture {
    old: CertificateAuthority,
    new: CertificateAuthority,
    cross: Vec<u8>,
}

impl RootRotationFixture {
    fn new() -> Self {
        let (old, new) = (authority(), authority());
        let next = crate::x509::bundle::RootCertificate::from_der(new.root_der()).expect("a root");
        let cross = old
            .cross_sign(&next, crate::testing::now_ms() - HOUR_MS)
            .expect("certified");
        Self { old, new, cross }
    }

    /// Returns the credentials that a node has at the given stage of a root CA rotation.
    fn credentials_at(&self, stand: RootRotationStage, role: Role, node: u8) -> Credentials {
        use RootRotationStage::{After, Away, Renewed, TrustsBoth};
        let roots: &[&CertificateAuthority] = match stand {
            Away => &[&self.old],
            TrustsBoth | Renewed => &[&self.old, &self.new],
            After => &[&self.new],
        };
        let (issuer, chain) = match stand {
            Away | TrustsBoth => (&self.old, vec![]),
            Renewed | After => (&self.new, vec![self.cross.clone()]),
        };
        let roots = roots.iter().map(|root| root.root_der().to_vec()).collect();
        let credentials = Credentials {
            chain,
            bundle: crate::TrustBundle::from_ders(roots).expect("roots"),
            ..credentials(issuer, role, node)
        };
        let issued = credentials.bundle.issuer_of(&credentials.certificate);
        assert_eq!(issued.map(|root| root.der()), Some(issuer.root_der()));
        credentials
    }
}

#[tokio::test]
async fn nodes_in_different_phases_of_a_root_ca_rotation_can_connect_until_the_old_ca_is_retired() {
    use RootRotationStage::{After, Away, Renewed, TrustsBoth};
    let rotating = RootRotationFixture::new();
    let stands = |stand, role, node| rotating.credentials_at(stand, role, node);
    // Once the old root is retired, its cross-certificate is presented only to clients that may know nothing
    // newer.
    for (stand, ordinary, enroll) in [(Away, 1, 1), (TrustsBoth, 1, 1), (Renewed, 2, 2), (After, 1, 2)] {
        let credentials = stands(stand, Role::Manager, 1);
        let shown = |protocol| presented(&credentials, protocol).cert.len();
        assert_eq!(
            (shown(ALPN_H2), shown(ALPN_ENROLL)),
            (ordinary, enroll),
            "{stand:?}"
        );
    }
    for serving in [Away, TrustsBoth, Renewed, After] {
        let server = serve(&rotating.new, stands(serving, Role::Manager, 1)).await;
        for calling in [Away, TrustsBoth, Renewed, After] {
            let credentials = stands(calling, Role::Worker, 2);
            let anonymous = bundle_channel(
                &credentials.bundle,
                &server.address,
                ExpectedServerIdentity::AnyManager,
            )
            .expect("an address");
            let client = Identity::new(credentials).expect("credentials");
            let connected =
                get_root(channel(&client, &server.address, manager(1)).expect("an address")).await;
            let ordinarily = get_root(
                channel(&client, &server.address, ExpectedServerIdentity::AnyManager).expect("an address"),
            )
            .await;
            assert_eq!(
                connected.is_ok(),
                ordinarily.is_ok(),
                "{calling:?} calls any, {serving:?}"
            );
            let is_old = |stand| matches!(stand, Away | TrustsBoth);
            let (client_rejects, server_rejects) = (
                calling == After && is_old(serving),
                serving == After && is_old(calling),
            );
            assert_eq!(
                connected.is_ok(),
                !client_rejects && !server_rejects,
                "{calling:?} calls {serving:?}"
            );
            // A node that was offline can always try to re-enroll.
            assert_eq!(
                get_root(anonymous).await.is_ok(),
                !client_rejects,
                "{calling:?} asks {serving:?}"
            );
        }
    }
}

#[tokio::test]
async fn previous_root_ca_is_accepted_only_between_managers() {
    use RootRotationStage::{After, Away, Renewed};
    let rotating = RootRotationFixture::new();
    let stands = |stand, role, node| rotating.credentials_at(stand, role, node);
    // Managers accept the previous root for a while: one that was offline must count toward the quorum before
    // it can re-enroll.
    let remembers = |role, node| {
        let credentials = stands(After, role, node);
        let bundle = credentials
            .bundle
            .clone()
            .with_previous_root(Some(rotating.old.root_der()));
        Credentials {
            bundle: bundle.expect("a root of the cluster"),
            ..credentials
        }
    };
    let server = serve(&rotating.new, remembers(Role::Manager, 1)).await;
    for role in Role::ALL {
        let away = Identity::new(stands(Away, role, 2)).expect("credentials");
        let connected = get_root(channel(&away, &server.address, manager(1)).expect("an address")).await;
        assert_eq!(connected.is_ok(), role == Role::Manager, "{role}");
    }
    let server = serve(&rotating.new, stands(Away, Role::Manager, 1)).await;
    for (expect, should_connect) in [(manager(1), true), (ExpectedServerIdentity::AnyManager, false)] {
        let back = Identity::new(remembers(Role::Manager, 2)).expect("credentials");
        let connected = get_root(channel(&back, &server.address, expect.clone()).expect("an address")).await;
        assert_eq!(connected.is_ok(), should_connect, "{expect:?}");
    }
    // Without the cross-certificate, the old root does not verify the new certificate.
    let bare = Credentials {
        chain: vec![],
        ..stands(Renewed, Role::Manager, 1)
    };
    let server = serve(&rotating.new, bare).await;
    let away = Identity::new(stands(Away, Role::Worker, 2)).expect("credentials");
    assert!(
        get_root(channel(&away, &server.address, manager(1)).expect("an address"))
            .await
            .is_err()
    );
    let next = crate::x509::bundle::RootCertificate::from_der(rotating.new.root_der()).expect("a root");
    let foreign = CertificateAuthority::generate(
        bulkhead_proto::ClusterId::from_bytes([8; 16]),
        crate::testing::now_ms(),
    )
    .expect("a root");
    assert!(
        foreign.cross_sign(&next, crate::testing::now_ms()).is_err(),
        "another cluster's root"
    );
}

#[tokio::test]
async fn certificate_dates_matter_only_to_a_client_that_has_no_pinned_keys() {
    const YEAR_MS: i64 = 365 * 24 * HOUR_MS;
    let authority = authority();
    let pinned = ExpectedServerIdentity::Pinned(crate::PinnedKeys::from_fn(|_, _| true));
    for from_ms in [-30 * YEAR_MS, -2 * HOUR_MS, 8 * HOUR_MS, 30 * YEAR_MS] {
        let dated = |role, node| {
            let key = PrivateKey::generate().expect("a key");
            let der = issue(&authority, &key, subject(role, node), from_ms, from_ms + HOUR_MS);
            Credentials {
                key,
                certificate: Certificate::from_der(&der).expect("ours"),
                chain: Vec::new(),
                bundle: bundle(&authority),
            }
        };
        let server = serve(&authority, dated(Role::Manager, 1)).await;
        for role in Role::ALL {
            let client = Identity::new(dated(role, 2)).expect("credentials");
            for (expect, connects) in [
                (manager(1), true),
                (pinned.clone(), true),
                (ExpectedServerIdentity::AnyManager, false),
            ] {
                let response = get_root(channel(&client, &server.address, expect).expect("an address")).await;
                assert_eq!(response.is_ok(), connects, "{role} from {from_ms}: {response:?}");
            }
        }
    }
}

#[tokio::test]
async fn worker_recognizes_a_manager_after_the_most_renewals_that_it_remembers() {
    use crate::x509::key_rollover::{COMPATIBLE_ROLLOVER_NOTES, MAX_ROLLOVER_NOTES};
    let authority = authority();
    let renewed = |previous: &Credentials, limit| {
        let next = credentials(&authority, Role::Manager, 1);
        next.with_rollover_from(previous, limit).expect("signed")
    };
    let mut current = credentials(&authority, Role::Manager, 1);
    let first_key = current.key.key_id();
    for _ in 0..MAX_ROLLOVER_NOTES {
        current = renewed(&current, MAX_ROLLOVER_NOTES);
    }
    let bytes: usize = current.chain.iter().map(Vec::len).sum();
    assert!(bytes < 48 << 10, "{bytes} bytes leave no room in the key file");
    assert_eq!(
        renewed(&current, COMPATIBLE_ROLLOVER_NOTES).chain.len(),
        MAX_ROLLOVER_NOTES
    );
    let server = serve(&authority, current).await;
    let worker = Identity::new(credentials(&authority, Role::Worker, 2)).expect("credentials");
    let pinned = crate::PinnedKeys::from_fn(move |_, keys| keys.contains(&first_key));
    let expect = ExpectedServerIdentity::Pinned(pinned);
    let response = get_root(channel(&worker, &server.address, expect).expect("an address")).await;
    response.expect("an answer");
}
