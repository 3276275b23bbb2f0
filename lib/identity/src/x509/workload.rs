//! Workload identity: the SPIFFE certificate (X.509-SVID) that a task presents to other tasks.
//!
//! It names a service and one of its tasks. Its issuer is not a cluster root, so no manager RPC accepts it,
//! and node certificates are not accepted here. The proxy on the task's node holds the key; the task never
//! sees it. Ingress traffic from a published port has an identity too: that of the worker where it entered.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bulkhead_proto::{ClusterId, NodeId, TaskId};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::PrivateKey;
use crate::x509::certificate::MAX_CERTIFICATE_BYTES;
use crate::x509::verifier::verifying_servers;
use bulkhead_platform::environment::{Clock as _, SystemClock};
use bulkhead_platform::tls::{finish_client, finish_server, provider};

/// The ALPN protocol (RFC 7301) of connections between tasks, which use HTTP/2.
const ALPN: &[u8] = b"bulkhead-call";
/// Maximum number of CAs for task certificates that are trusted at once. There is one CA for each version
/// (epoch) of the cluster's encryption key.
pub const MAX_ISSUERS: usize = 16;

/// The SPIFFE identity of a client or server in the mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkloadIdentity {
    /// The cluster id, which is the SPIFFE trust domain.
    pub cluster: ClusterId,
    /// The identity within the trust domain.
    pub path: SpiffeIdPath,
}

/// The path of a workload's SPIFFE id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpiffeIdPath {
    /// `spiffe://<cluster>/service/<service>/task/<task>`
    Task {
        /// The service's name.
        service: String,
        /// The task's id.
        task: TaskId,
    },
    /// The identity of an application that gets its own key from the SPIFFE Workload API:
    /// `spiffe://<cluster>/service/<service>`. Proxies do not accept this identity, so a leaked key gives no
    /// access to the service mesh.
    Application {
        /// The service's name.
        service: String,
    },
    /// The identity that a worker uses to forward external traffic from a published port:
    /// `spiffe://<cluster>/ingress/<node>`. As a server identity, it accepts the traffic of sites.
    Ingress(NodeId),
}

/// An error from parsing or verifying a workload identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WorkloadIdentityError {
    /// The URI is not a workload's SPIFFE id.
    #[error(
        "invalid workload identity: expected spiffe://<cluster>/service/<name>/task/<id>, /service/<name> \
         or /ingress/<node>"
    )]
    Uri,
    /// The certificate is malformed or too long, or does not have a URI as its only name (X509-SVID §2).
    #[error("a task's certificate must have exactly one subject alternative name, which must be a URI")]
    Certificate,
    /// No issuer of this cluster signed the certificate, or it has expired.
    #[error("the certificate is not signed by an issuer of this cluster, or it has expired")]
    Untrusted,
    /// The list of CAs for task certificates is invalid.
    #[error(
        "the list of CA certificates for tasks is empty, is too long, or has an entry that is not a \
         certificate"
    )]
    Issuers,
}

impl fmt::Display for WorkloadIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = self.cluster;
        match &self.path {
            SpiffeIdPath::Task { service, task } => {
                write!(f, "spiffe://{cluster}/service/{service}/task/{task}")
            }
            SpiffeIdPath::Application { service } => write!(f, "spiffe://{cluster}/service/{service}"),
            SpiffeIdPath::Ingress(node) => write!(f, "spiffe://{cluster}/ingress/{node}"),
        }
    }
}

impl FromStr for WorkloadIdentity {
    type Err = WorkloadIdentityError;

    fn from_str(text: &str) -> Result<Self, WorkloadIdentityError> {
        // Accept only the canonical form, so that each task has exactly one name.
        let read = parse(text).filter(|read| read.to_string() == text);
        read.ok_or(WorkloadIdentityError::Uri)
    }
}

fn parse(text: &str) -> Option<WorkloadIdentity> {
    let (cluster, path) = text.strip_prefix("spiffe://")?.split_once('/')?;
    let workload_path = match path.splitn(5, '/').collect::<Vec<_>>()[..] {
        ["service", "", ..] => return None,
        ["service", service, "task", task] => SpiffeIdPath::Task {
            service: service.to_owned(),
            task: task.parse().ok()?,
        },
        ["service", service] => SpiffeIdPath::Application {
            service: service.to_owned(),
        },
        ["ingress", node] => SpiffeIdPath::Ingress(node.parse().ok()?),
        _ => return None,
    };
    let cluster = cluster.parse().ok()?;
    Some(WorkloadIdentity {
        cluster,
        path: workload_path,
    })
}

impl WorkloadIdentity {
    /// Returns the identity in a certificate. [`TrustedWorkloadIssuers`] verifies the signature.
    ///
    /// # Errors
    /// Fails if the certificate has no valid workload identity.
    pub fn from_certificate(der: &[u8]) -> Result<Self, WorkloadIdentityError> {
        if der.len() > MAX_CERTIFICATE_BYTES {
            return Err(WorkloadIdentityError::Certificate);
        }
        let (rest, x509) = X509Certificate::from_der(der).map_err(|_| WorkloadIdentityError::Certificate)?;
        // A duplicate extension is an error here.
        let names = x509.subject_alternative_name().ok().flatten();
        match (rest, names.map(|extension| &extension.value.general_names[..])) {
            ([], Some([GeneralName::URI(only)])) => only.parse(),
            _ => Err(WorkloadIdentityError::Certificate),
        }
    }

    /// Returns the server that this identity can authenticate.
    fn server(&self) -> Option<MeshServer> {
        match &self.path {
            SpiffeIdPath::Task { task, .. } => Some(MeshServer::Task(*task)),
            SpiffeIdPath::Ingress(node) => Some(MeshServer::Ingress(*node)),
            SpiffeIdPath::Application { .. } => None,
        }
    }
}

/// The server of an mTLS connection in the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MeshServer {
    /// A task, for the connections to its ports.
    Task(TaskId),
    /// A worker, for the traffic of the sites that it runs.
    Ingress(NodeId),
}

impl MeshServer {
    /// Returns the server that an SNI name from [`server_name`] selects.
    pub fn named(name: &str) -> Option<Self> {
        match name.split_once('.')? {
            (task, "task") => task.parse().ok().map(Self::Task),
            (node, "ingress") => node.parse().ok().map(Self::Ingress),
            _ => None,
        }
    }
}

impl From<TaskId> for MeshServer {
    fn from(task: TaskId) -> Self {
        Self::Task(task)
    }
}

/// Returns a certificate's remaining validity by this machine's clock, or `None` if it does not parse.
pub fn remaining_validity(der: &[u8]) -> Option<Duration> {
    let (_, x509) = X509Certificate::from_der(der).ok()?;
    let end = u64::try_from(x509.validity().not_after.timestamp()).ok()?;
    let now = Duration::from_millis(SystemClock::start().wall_millis());
    Some(Duration::from_secs(end).saturating_sub(now))
}

/// Returns whether a certificate has expired or is not yet valid by this machine's clock.
pub fn is_outside_validity(der: &[u8]) -> bool {
    let now = SystemClock::start().now_ms() / 1_000;
    X509Certificate::from_der(der).is_ok_and(|(_, x509)| {
        let validity = x509.validity();
        !(validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now)
    })
}

/// Returns the commit index at which a certificate's task or worker was created, or `None` if the certificate does
/// not state one. See [`bulkhead_proto::revocation`].
pub fn created_index(der: &[u8]) -> Option<u64> {
    let (_, x509) = X509Certificate::from_der(der).ok()?;
    let unit = x509.subject().iter_organizational_unit().next()?;
    unit.as_str().ok()?.parse().ok()
}

/// The private key and SPIFFE certificate of a task, or of a worker that forwards external traffic.
#[derive(Debug, Clone)]
pub struct SpiffeCredentials {
    /// The SPIFFE identity in the certificate.
    pub workload: WorkloadIdentity,
    /// The certificate in DER.
    pub certificate: Vec<u8>,
    /// The certificate's private key.
    pub key: PrivateKey,
}

impl SpiffeCredentials {
    fn certified(&self) -> Arc<CertifiedKey> {
        let certificate = CertificateDer::from(self.certificate.clone());
        Arc::new(CertifiedKey::new(vec![certificate], Arc::new(self.key.clone())))
    }
}

/// The trusted issuers of a cluster's workload certificates.
#[derive(Debug, Clone)]
pub struct TrustedWorkloadIssuers(Arc<dyn ClientCertVerifier>);

impl TrustedWorkloadIssuers {
    /// Parses the issuers' DER certificates.
    ///
    /// # Errors
    /// Fails with [`WorkloadIdentityError::Issuers`].
    pub fn from_ders<'a>(ders: impl IntoIterator<Item = &'a [u8]>) -> Result<Self, WorkloadIdentityError> {
        let mut store = RootCertStore::empty();
        for der in ders {
            let added = store.add(CertificateDer::from(der.to_vec()));
            added.map_err(|_| WorkloadIdentityError::Issuers)?;
        }
        if store.len() > MAX_ISSUERS {
            return Err(WorkloadIdentityError::Issuers);
        }
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(store), provider()).build();
        clients.map(Self).map_err(|_| WorkloadIdentityError::Issuers)
    }

    /// Returns whether one of these issuers has signed the workload certificate, and it has not expired.
    pub fn has_issued(&self, der: &[u8]) -> bool {
        self.verify(&CertificateDer::from(der), &[], UnixTime::now())
            .is_ok()
    }

    /// Verifies a certificate and returns its identity. Tasks are both clients and servers, so one check
    /// serves both sides.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<WorkloadIdentity, WorkloadIdentityError> {
        let verified = self.0.verify_client_cert(leaf, intermediates, now);
        verified.map_err(|_| WorkloadIdentityError::Untrusted)?;
        WorkloadIdentity::from_certificate(leaf)
    }
}

/// Returns the TLS configuration with which `client` connects to `upstream`, and accepts no other
/// server.
pub fn client_config(
    client: &SpiffeCredentials,
    issuers: &TrustedWorkloadIssuers,
    upstream: impl Into<MeshServer>,
) -> Arc<ClientConfig> {
    let upstream: MeshServer = upstream.into();
    let issuers = issuers.clone();
    let cluster = client.workload.cluster;
    let builder = verifying_servers(Box::new(move |leaf, intermediates, now| {
        match issuers.verify(leaf, intermediates, now) {
            Ok(found) if (found.cluster, found.server()) == (cluster, Some(upstream)) => Ok(()),
            _ => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }));
    Arc::new(finish_client(builder, Some(client.certified()), ALPN))
}

/// Returns the SNI name that selects a server.
pub fn server_name(server: impl Into<MeshServer>) -> ServerName<'static> {
    let name = match server.into() {
        MeshServer::Task(task) => format!("{task}.task"),
        MeshServer::Ingress(node) => format!("{node}.ingress"),
    };
    ServerName::try_from(name).expect("26 letters and digits are a DNS label")
}

/// Returns the TLS server configuration for a node's tasks. Clients must have a certificate from the same
/// issuers.
pub fn server_config(tasks: &TaskCertResolver, issuers: &TrustedWorkloadIssuers) -> Arc<ServerConfig> {
    Arc::new(finish_server(issuers.0.clone(), Arc::new(tasks.clone()), &[ALPN]))
}

/// A resolver that holds the TLS server certificates of this node and its tasks. Clones share the
/// certificates.
#[derive(Debug, Clone, Default)]
pub struct TaskCertResolver(Arc<RwLock<BTreeMap<MeshServer, Arc<CertifiedKey>>>>);

impl TaskCertResolver {
    /// Replaces the task certificates that this resolver presents in TLS handshakes.
    pub fn set<'a>(&self, svids: impl Iterator<Item = &'a SpiffeCredentials>) {
        let tasks = svids.filter_map(|svid| Some((svid.workload.server()?, svid.certified())));
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = tasks.collect();
    }
}

impl ResolvesServerCert for TaskCertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let server = MeshServer::named(hello.server_name()?)?;
        let tasks = self.0.read().unwrap_or_else(PoisonError::into_inner);
        tasks.get(&server).cloned()
    }
}

#[cfg(any(test, feature = "authority"))]
pub use authority::WorkloadCertIssuer;

/// The CA that issues workload certificates. Only managers use it.
#[cfg(any(test, feature = "authority"))]
mod authority {
    use rcgen::{DnType, ExtendedKeyUsagePurpose, KeyPair, SanType};

    use super::*;
    use crate::IssueCertificateError;
    use crate::keys::derived::derive_key;
    use crate::x509::authority::{authority_params, base_params, generate_serial, sign_leaf};
    use crate::x509::csr::PublicKey;
    use bulkhead_platform::environment::millis;

    /// Time by which a task's certificate is backdated, because a node's clock may be behind
    /// the signing manager's. It exceeds the renewal interval, so waiting never helps a certificate that is not yet valid.
    const BACKDATE_MS: i64 = 3_600_000;

    /// The CA that signs workload certificates. Its key is derived from a secret that all managers share.
    /// Each manager can therefore sign on its own, and the key need not be stored. A new secret results in a
    /// new CA.
    #[derive(Debug)] // rcgen prints no key
    pub struct WorkloadCertIssuer {
        cluster: ClusterId,
        der: Vec<u8>,
        issuer: rcgen::Issuer<'static, KeyPair>,
    }

    impl WorkloadCertIssuer {
        /// Derives the CA that signs task certificates from one version (epoch) of the cluster's encryption
        /// key.
        ///
        /// # Errors
        /// Fails if the certificate cannot be created.
        pub fn derive(
            cluster: ClusterId,
            epoch: u32,
            secret: &[u8; 32],
        ) -> Result<Self, IssueCertificateError> {
            let info = [cluster.as_bytes().as_slice(), &epoch.to_be_bytes()];
            let key = derive_key(b"bulkhead issuer of tasks 1", secret, &info);
            let key = key.map_err(|_| IssueCertificateError::Key)?;
            // The certificate is identical on every manager: its times are fixed, and Ed25519 signatures are
            // deterministic.
            let number = [&[1; 12][..], &epoch.to_be_bytes()].concat();
            let number = number.try_into().expect("16 bytes");
            let validity = base_params(number, 0, i64::from(u32::MAX) * 1_000)?;
            let own = authority_params(validity, &cluster.to_string(), &format!("tasks {epoch}"), 0);
            let der = own.self_signed(&key)?.der().to_vec();
            let issuer = rcgen::Issuer::from_ca_cert_der(&CertificateDer::from(der.as_slice()), key)?;
            Ok(Self { cluster, der, issuer })
        }

        /// Returns the issuer's certificate in DER.
        pub fn der(&self) -> &[u8] {
            &self.der
        }

        /// Issues a certificate for a workload's key, valid for `validity` from now. `created_index` is the
        /// commit index at which the workload's task or worker was created.
        ///
        /// # Errors
        /// Fails if the time is out of range or the workload belongs to another cluster.
        pub fn issue(
            &self,
            workload: &WorkloadIdentity,
            created_index: u64,
            key: &PublicKey,
            now_ms: i64,
            validity: Duration,
        ) -> Result<Vec<u8>, IssueCertificateError> {
            if workload.cluster != self.cluster {
                return Err(IssueCertificateError::Cluster(self.cluster));
            }
            let from = now_ms.saturating_sub(BACKDATE_MS).max(0);
            let mut leaf = base_params(generate_serial()?, from, now_ms.saturating_add(millis(validity)))?;
            let name = &mut leaf.distinguished_name;
            name.push(DnType::OrganizationName, workload.cluster.to_string());
            name.push(DnType::OrganizationalUnitName, created_index.to_string());
            let id = match &workload.path {
                SpiffeIdPath::Task { task, .. } => task.to_string(),
                SpiffeIdPath::Application { service } => service.clone(),
                SpiffeIdPath::Ingress(node) => node.to_string(),
            };
            name.push(DnType::CommonName, id);
            leaf.subject_alt_names = vec![SanType::URI(workload.to_string().try_into()?)];
            leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            sign_leaf(leaf, key, &self.issuer)
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Role;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;
    use crate::testing::{self, CLUSTER, HOUR_MS, now_ms};
    use crate::x509::csr::PublicKey;

    fn workload(service: &str, task: u8) -> WorkloadIdentity {
        let party = SpiffeIdPath::Task {
            service: service.into(),
            task: TaskId::from_bytes([task; 16]),
        };
        WorkloadIdentity {
            cluster: CLUSTER,
            path: party,
        }
    }

    fn svid(issuer: &WorkloadCertIssuer, workload: WorkloadIdentity, at_ms: i64) -> SpiffeCredentials {
        let key = PrivateKey::generate().expect("a key");
        let public = PublicKey::from_spki(&key.public()).expect("P-256");
        SpiffeCredentials {
            certificate: issuer
                .issue(&workload, 1, &public, at_ms, Duration::from_secs(3_600))
                .expect("issued"),
            workload,
            key,
        }
    }

    fn issuer(epoch: u32) -> WorkloadCertIssuer {
        WorkloadCertIssuer::derive(CLUSTER, epoch, &[7; 32]).expect("derived")
    }

    /// Returns the client identity that the server sees, if the handshake succeeds on both sides.
    async fn handshake(
        client: &SpiffeCredentials,
        server: &SpiffeCredentials,
        expected: u8,
        trusted: &WorkloadCertIssuer,
    ) -> Option<WorkloadIdentity> {
        let issuers = TrustedWorkloadIssuers::from_ders([trusted.der()]).expect("issuers");
        let expected = TaskId::from_bytes([expected; 16]);
        let tasks = TaskCertResolver::default();
        tasks.set([server].into_iter());
        let acceptor = TlsAcceptor::from(server_config(&tasks, &issuers));
        let connector = TlsConnector::from(client_config(client, &issuers, expected));
        let (near, far) = tokio::io::duplex(1 << 16);
        let (near, far) = tokio::join!(
            connector.connect(server_name(expected), near),
            acceptor.accept(far)
        );
        let (_near, far) = (near.ok()?, far.ok()?);
        let presented = far.get_ref().1.peer_certificates()?;
        WorkloadIdentity::from_certificate(presented.first()?).ok()
    }

    #[test]
    fn valid_spiffe_id_round_trips_and_malformed_spiffe_id_is_rejected() {
        let name = workload("shop.web", 2);
        let text = name.to_string();
        assert_eq!(text.parse(), Ok(name));
        let entrance = WorkloadIdentity {
            cluster: CLUSTER,
            path: SpiffeIdPath::Ingress(NodeId::from_bytes([3; 16])),
        };
        assert_eq!(entrance.to_string().parse(), Ok(entrance));
        let service_uri = text.split("/task/").next().expect("a service");
        assert_eq!(
            service_uri
                .parse::<WorkloadIdentity>()
                .map(|parsed| parsed.to_string()),
            Ok(service_uri.to_owned())
        );
        for bad in [
            text.replace("/task/", "/node/"),
            text.replace("shop.web", ""),
            text.replace("shop.web", "a/b"),
            text.replace("spiffe", "https"),
            format!("{text}/"),
            text.to_uppercase(),
        ] {
            assert_eq!(
                bad.parse::<WorkloadIdentity>(),
                Err(WorkloadIdentityError::Uri),
                "{bad}"
            );
        }
    }

    #[test]
    fn task_certificate_ca_is_derived_deterministically_from_the_cluster_key() {
        assert_eq!(issuer(1).der(), issuer(1).der());
        assert_ne!(issuer(1).der(), issuer(2).der());
        let other = WorkloadCertIssuer::derive(CLUSTER, 1, &[8; 32]).expect("derived");
        assert_ne!(issuer(1).der(), other.der());
    }

    #[tokio::test]
    async fn tasks_authenticate_each_other_with_mutual_tls() {
        let (one, now) = (issuer(1), now_ms());
        let (web, api) = (
            svid(&one, workload("web", 1), now),
            svid(&one, workload("api", 2), now),
        );
        assert_eq!(handshake(&web, &api, 2, &one).await, Some(web.workload.clone()));

        let another = workload("api", 3);
        assert_eq!(
            handshake(&web, &api, 3, &one).await,
            None,
            "another task of the service"
        );
        let forged = SpiffeCredentials {
            workload: another.clone(),
            ..api.clone()
        };
        assert_eq!(
            handshake(&web, &forged, 3, &one).await,
            None,
            "a task that shows another's certificate"
        );
        let outside = WorkloadIdentity {
            cluster: CLUSTER,
            path: SpiffeIdPath::Ingress(NodeId::from_bytes([2; 16])),
        };
        let outside = svid(&one, outside, now);
        assert_eq!(
            handshake(&outside, &api, 2, &one).await,
            Some(outside.workload.clone()),
            "a published port"
        );
        let posing = SpiffeCredentials {
            workload: api.workload.clone(),
            ..outside
        };
        assert_eq!(
            handshake(&web, &posing, 2, &one).await,
            None,
            "a worker that poses as a task"
        );
        let expired = svid(&one, workload("web", 1), now - 2 * HOUR_MS);
        assert_eq!(
            handshake(&expired, &api, 2, &one).await,
            None,
            "an expired certificate"
        );
        let from_other_issuer = svid(&issuer(2), workload("web", 1), now);
        assert_eq!(
            handshake(&from_other_issuer, &api, 2, &one).await,
            None,
            "another issuer"
        );
    }

    #[tokio::test]
    async fn node_and_task_certificates_are_not_interchangeable() {
        let (one, now) = (issuer(1), now_ms());
        let api = svid(&one, workload("api", 2), now);
        let authority = testing::authority();
        let node = testing::credentials(&authority, Role::Worker, 1);
        let posing = SpiffeCredentials {
            workload: workload("web", 1),
            certificate: node.certificate.der().to_vec(),
            key: node.key.clone(),
        };
        assert_eq!(handshake(&posing, &api, 2, &one).await, None);
        let bundle = node.bundle.clone();
        let shown = CertificateDer::from(api.certificate.clone());
        assert!(bundle.verify_client(&shown, &[], UnixTime::now()).is_err());
    }

    #[test]
    fn certificate_from_a_wrong_clock_is_outside_its_validity_exactly_if_peers_reject_it() {
        let one = issuer(1);
        let trusted = TrustedWorkloadIssuers::from_ders([one.der()]).expect("an issuer");
        for (hours, is_valid) in [(0, true), (8, false), (20_000, false), (-2, false)] {
            let der = svid(&one, workload("web", 1), now_ms() + hours * HOUR_MS).certificate;
            assert_eq!(
                (trusted.has_issued(&der), !is_outside_validity(&der)),
                (is_valid, is_valid),
                "{hours}"
            );
        }
    }
}
