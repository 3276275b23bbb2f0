//! The identity that a task shows to other tasks: a SPIFFE certificate (X.509-SVID) that is valid for an
//! hour.
//!
//! It names a service and one of its tasks, and its issuer is no root of the cluster: no method of a manager accepts it, and no node's
//! certificate passes here. The key is with the proxy of the node that runs the task; the task never sees it. What comes from outside by a published
//! port has an identity as well, that of the worker where it entered.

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

use crate::Key;
use crate::certificate::CERTIFICATE_BYTES;
use crate::seam::{Clock as _, SystemClock};
use crate::tls::{finish_client, finish_server, provider, verifying_servers};

/// The application protocol of calls between tasks (RFC 7301): HTTP/2.
const ALPN: &[u8] = b"bulkhead-call";
/// Issuers that count at once: one for each epoch of the key ring.
pub const ISSUERS: usize = 16;

/// Who calls a task, or is called, as the other end knows it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Workload {
    /// The trust domain.
    pub cluster: ClusterId,
    /// Who in it.
    pub party: Party,
}

/// An end of a call.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Party {
    /// `spiffe://<cluster>/service/<service>/task/<task>`
    Task {
        /// The service's name.
        service: String,
        /// Which of its tasks.
        task: TaskId,
    },
    /// `spiffe://<cluster>/service/<service>`: a program of that service, which has the key itself. No node carries a call for it, so that a key
    /// that got lost opens nothing there.
    Program {
        /// The service's name.
        service: String,
    },
    /// `spiffe://<cluster>/ingress/<node>`: whoever called a published port at this worker. It calls, and is never called.
    Ingress(NodeId),
}

/// A text or certificate that names none of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WorkloadError {
    /// Another URI.
    #[error(
        "an identity reads spiffe://<cluster>/service/<name>/task/<id>, /service/<name> or /ingress/<node>, this one does not"
    )]
    Uri,
    /// Not X.509, too long, or without exactly one name, a URI (X509-SVID §2).
    #[error("a task's certificate has one alternative name, a URI; this one does not")]
    Certificate,
    /// No issuer of this cluster signed it, or its time is over.
    #[error("no issuer of this cluster vouches for the certificate, or it has expired")]
    Untrusted,
    /// Too many issuers, or one that is no certificate.
    #[error("the list of issuers is empty, too long, or holds something that is not a certificate")]
    Issuers,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = self.cluster;
        match &self.party {
            Party::Task { service, task } => write!(f, "spiffe://{cluster}/service/{service}/task/{task}"),
            Party::Program { service } => write!(f, "spiffe://{cluster}/service/{service}"),
            Party::Ingress(node) => write!(f, "spiffe://{cluster}/ingress/{node}"),
        }
    }
}

impl FromStr for Workload {
    type Err = WorkloadError;

    fn from_str(text: &str) -> Result<Self, WorkloadError> {
        // One task has one name.
        let read = parse(text).filter(|read| read.to_string() == text);
        read.ok_or(WorkloadError::Uri)
    }
}

fn parse(text: &str) -> Option<Workload> {
    let (cluster, path) = text.strip_prefix("spiffe://")?.split_once('/')?;
    let party = match path.splitn(5, '/').collect::<Vec<_>>()[..] {
        ["service", "", ..] => return None,
        ["service", service, "task", task] => Party::Task {
            service: service.to_owned(),
            task: task.parse().ok()?,
        },
        ["service", service] => Party::Program {
            service: service.to_owned(),
        },
        ["ingress", node] => Party::Ingress(node.parse().ok()?),
        _ => return None,
    };
    let cluster = cluster.parse().ok()?;
    Some(Workload { cluster, party })
}

impl Workload {
    /// Whom a certificate names. Who signed it is for [`Issuers`] to say.
    ///
    /// # Errors
    /// Where it names nobody.
    pub fn of_certificate(der: &[u8]) -> Result<Self, WorkloadError> {
        if der.len() > CERTIFICATE_BYTES {
            return Err(WorkloadError::Certificate);
        }
        let (rest, x509) = X509Certificate::from_der(der).map_err(|_| WorkloadError::Certificate)?;
        // An extension that is there twice is an error here.
        let names = x509.subject_alternative_name().ok().flatten();
        match (rest, names.map(|it| &it.value.general_names[..])) {
            ([], Some([GeneralName::URI(only)])) => only.parse(),
            _ => Err(WorkloadError::Certificate),
        }
    }

    /// The task, where it is one.
    fn task(&self) -> Option<TaskId> {
        match &self.party {
            Party::Task { task, .. } => Some(*task),
            Party::Program { .. } | Party::Ingress(_) => None,
        }
    }
}

/// How long a certificate is valid still, by this machine's clock; nothing for what is none.
pub fn ends_in(der: &[u8]) -> Option<Duration> {
    let (_, x509) = X509Certificate::from_der(der).ok()?;
    let end = u64::try_from(x509.validity().not_after.timestamp()).ok()?;
    let now = Duration::from_millis(SystemClock::start().wall_millis());
    Some(Duration::from_secs(end).saturating_sub(now))
}

/// The key and certificate of a task, or of what enters by published ports.
#[derive(Debug, Clone)]
pub struct Svid {
    /// Who it is.
    pub workload: Workload,
    /// DER.
    pub certificate: Vec<u8>,
    /// Its key.
    pub key: Key,
}

impl Svid {
    fn certified(&self) -> Arc<CertifiedKey> {
        let certificate = CertificateDer::from(self.certificate.clone());
        Arc::new(CertifiedKey::new(vec![certificate], Arc::new(self.key.clone())))
    }
}

/// Who vouches for the tasks of a cluster.
#[derive(Debug, Clone)]
pub struct Issuers(Arc<dyn ClientCertVerifier>);

impl Issuers {
    /// Reads their certificates, DER.
    ///
    /// # Errors
    /// [`WorkloadError::Issuers`].
    pub fn from_ders<'a>(ders: impl IntoIterator<Item = &'a [u8]>) -> Result<Self, WorkloadError> {
        let mut store = RootCertStore::empty();
        for der in ders {
            let added = store.add(CertificateDer::from(der.to_vec()));
            added.map_err(|_| WorkloadError::Issuers)?;
        }
        if store.len() > ISSUERS {
            return Err(WorkloadError::Issuers);
        }
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(store), provider()).build();
        clients.map(Self).map_err(|_| WorkloadError::Issuers)
    }

    /// Whom a certificate proves. Tasks call and are called, so one question serves both ends.
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Workload, WorkloadError> {
        let verified = self.0.verify_client_cert(leaf, intermediates, now);
        verified.map_err(|_| WorkloadError::Untrusted)?;
        Workload::of_certificate(leaf)
    }
}

/// What a task is called with, which must be this one.
pub fn client_config(caller: &Svid, issuers: &Issuers, called: TaskId) -> Arc<ClientConfig> {
    let issuers = issuers.clone();
    let cluster = caller.workload.cluster;
    let builder = verifying_servers(Box::new(move |leaf, intermediates, now| {
        match issuers.verify(leaf, intermediates, now) {
            Ok(found) if (found.cluster, found.task()) == (cluster, Some(called)) => Ok(()),
            _ => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }));
    Arc::new(finish_client(builder, Some(caller.certified()), ALPN))
}

/// By which name the caller asks for a task.
pub fn server_name(called: TaskId) -> ServerName<'static> {
    ServerName::try_from(format!("{called}.task")).expect("26 letters and digits are a DNS label")
}

/// What the tasks of one node answer with. Who calls must have a certificate of the same issuers.
pub fn server_config(tasks: &Tasks, issuers: &Issuers) -> Arc<ServerConfig> {
    Arc::new(finish_server(issuers.0.clone(), Arc::new(tasks.clone()), &[ALPN]))
}

/// The tasks of one node that can be called. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Tasks(Arc<RwLock<BTreeMap<TaskId, Arc<CertifiedKey>>>>);

impl Tasks {
    /// These and no others.
    pub fn set<'a>(&self, svids: impl Iterator<Item = &'a Svid>) {
        let tasks = svids.filter_map(|svid| Some((svid.workload.task()?, svid.certified())));
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = tasks.collect();
    }
}

impl ResolvesServerCert for Tasks {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let task = hello.server_name()?.strip_suffix(".task")?.parse().ok()?;
        let tasks = self.0.read().unwrap_or_else(PoisonError::into_inner);
        tasks.get(&task).cloned()
    }
}

#[cfg(any(test, feature = "authority"))]
pub use authority::Issuer;

/// The issuing end, which managers have.
#[cfg(any(test, feature = "authority"))]
mod authority {
    use bulkhead_proto::limits::WORKLOAD_CERTIFICATE;
    use rcgen::{DnType, ExtendedKeyUsagePurpose, KeyPair, PKCS_ED25519, SanType};
    use ring::hkdf::{HKDF_SHA256, Salt};
    use rustls_pki_types::PrivatePkcs8KeyDer;
    use zeroize::Zeroizing;

    use super::*;
    use crate::IssueError;
    use crate::authority::{authority_params, params, serial, sign_leaf};
    use crate::csr::PublicKey;
    use crate::seam::millis;

    /// An Ed25519 key as PKCS#8 up to its 32 bytes (RFC 8410 §7).
    const PKCS8: [u8; 16] = [
        0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
    ];
    /// A clock may be behind that of the manager that signs.
    const EARLIER_MS: i64 = 60_000;

    /// Vouches for tasks. It follows from a secret that all managers have, so that each of them can sign without asking another, nothing
    /// more has to be kept, and a new secret is a new issuer.
    #[derive(Debug)] // rcgen prints no key
    pub struct Issuer {
        cluster: ClusterId,
        der: Vec<u8>,
        issuer: rcgen::Issuer<'static, KeyPair>,
    }

    impl Issuer {
        /// The issuer of one epoch of a cluster's key ring.
        ///
        /// # Errors
        /// Where the certificate cannot be made.
        pub fn derive(cluster: ClusterId, epoch: u32, secret: &[u8; 32]) -> Result<Self, IssueError> {
            let mut pkcs8 = Zeroizing::new([0; PKCS8.len() + 32]);
            pkcs8[..PKCS8.len()].copy_from_slice(&PKCS8);
            let salt = Salt::new(HKDF_SHA256, b"bulkhead issuer of tasks 1");
            let info = [cluster.as_bytes().as_slice(), &epoch.to_be_bytes()];
            let extracted = salt.extract(secret);
            let expanded = extracted.expand(&info, HKDF_SHA256);
            let filled = expanded.and_then(|key| key.fill(&mut pkcs8[PKCS8.len()..]));
            filled.map_err(|_| IssueError::Key)?;
            let key = PrivatePkcs8KeyDer::from(pkcs8.as_slice());
            let key = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519)?;
            // The same bytes at each manager: their times say nothing, and Ed25519 signs without chance.
            let number = [&[1; 12][..], &epoch.to_be_bytes()].concat();
            let number = number.try_into().expect("16 bytes");
            let validity = params(number, 0, i64::from(u32::MAX) * 1_000)?;
            let own = authority_params(validity, &cluster.to_string(), &format!("tasks {epoch}"), 0);
            let der = own.self_signed(&key)?.der().to_vec();
            let issuer = rcgen::Issuer::from_ca_cert_der(&CertificateDer::from(der.as_slice()), key)?;
            Ok(Self { cluster, der, issuer })
        }

        /// Its certificate, DER.
        pub fn der(&self) -> &[u8] {
            &self.der
        }

        /// Vouches that a key is that of a workload, for [`WORKLOAD_CERTIFICATE`] from now on.
        ///
        /// # Errors
        /// Where the time is out of range or the workload is of another cluster.
        pub fn issue(
            &self,
            workload: &Workload,
            key: &PublicKey,
            now_ms: i64,
        ) -> Result<Vec<u8>, IssueError> {
            if workload.cluster != self.cluster {
                return Err(IssueError::Cluster(self.cluster));
            }
            let from = now_ms.saturating_sub(EARLIER_MS).max(0);
            let mut leaf = params(
                serial()?,
                from,
                now_ms.saturating_add(millis(WORKLOAD_CERTIFICATE)),
            )?;
            let name = &mut leaf.distinguished_name;
            name.push(DnType::OrganizationName, workload.cluster.to_string());
            let id = match &workload.party {
                Party::Task { task, .. } => task.to_string(),
                Party::Program { service } => service.clone(),
                Party::Ingress(node) => node.to_string(),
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
    use crate::csr::PublicKey;
    use crate::testing::{self, CLUSTER, HOUR_MS, now_ms};

    fn workload(service: &str, task: u8) -> Workload {
        let party = Party::Task {
            service: service.into(),
            task: TaskId::from_bytes([task; 16]),
        };
        Workload {
            cluster: CLUSTER,
            party,
        }
    }

    fn svid(issuer: &Issuer, workload: Workload, at_ms: i64) -> Svid {
        let key = Key::generate().expect("a key");
        let public = PublicKey::from_spki(&key.public()).expect("P-256");
        Svid {
            certificate: issuer.issue(&workload, &public, at_ms).expect("issued"),
            workload,
            key,
        }
    }

    fn issuer(epoch: u32) -> Issuer {
        Issuer::derive(CLUSTER, epoch, &[7; 32]).expect("derived")
    }

    /// Whom the called end sees, if both let the other in.
    async fn call(caller: &Svid, called: &Svid, expected: u8, trusted: &Issuer) -> Option<Workload> {
        let issuers = Issuers::from_ders([trusted.der()]).expect("issuers");
        let expected = TaskId::from_bytes([expected; 16]);
        let tasks = Tasks::default();
        tasks.set([called].into_iter());
        let acceptor = TlsAcceptor::from(server_config(&tasks, &issuers));
        let connector = TlsConnector::from(client_config(caller, &issuers, expected));
        let (near, far) = tokio::io::duplex(1 << 16);
        let (near, far) = tokio::join!(
            connector.connect(server_name(expected), near),
            acceptor.accept(far)
        );
        let (_near, far) = (near.ok()?, far.ok()?);
        let shown = far.get_ref().1.peer_certificates()?;
        Workload::of_certificate(shown.first()?).ok()
    }

    #[test]
    fn a_name_reads_back_and_nothing_else_is_one() {
        let name = workload("shop.web", 2);
        let text = name.to_string();
        assert_eq!(text.parse(), Ok(name));
        let entrance = Workload {
            cluster: CLUSTER,
            party: Party::Ingress(NodeId::from_bytes([3; 16])),
        };
        assert_eq!(entrance.to_string().parse(), Ok(entrance));
        let program = text.split("/task/").next().expect("a service");
        assert_eq!(
            program.parse::<Workload>().map(|it| it.to_string()),
            Ok(program.to_owned())
        );
        for bad in [
            text.replace("/task/", "/node/"),
            text.replace("shop.web", ""),
            text.replace("shop.web", "a/b"),
            text.replace("spiffe", "https"),
            format!("{text}/"),
            text.to_uppercase(),
        ] {
            assert_eq!(bad.parse::<Workload>(), Err(WorkloadError::Uri), "{bad}");
        }
    }

    #[test]
    fn all_managers_derive_one_issuer_and_another_epoch_is_another() {
        assert_eq!(issuer(1).der(), issuer(1).der());
        assert_ne!(issuer(1).der(), issuer(2).der());
        let other = Issuer::derive(CLUSTER, 1, &[8; 32]).expect("derived");
        assert_ne!(issuer(1).der(), other.der());
    }

    #[tokio::test]
    async fn tasks_prove_themselves_to_each_other() {
        let (one, now) = (issuer(1), now_ms());
        let (web, api) = (
            svid(&one, workload("web", 1), now),
            svid(&one, workload("api", 2), now),
        );
        assert_eq!(call(&web, &api, 2, &one).await, Some(web.workload.clone()));

        let another = workload("api", 3);
        assert_eq!(
            call(&web, &api, 3, &one).await,
            None,
            "another task of the service"
        );
        let forged = Svid {
            workload: another.clone(),
            ..api.clone()
        };
        assert_eq!(
            call(&web, &forged, 3, &one).await,
            None,
            "a task that shows another's certificate"
        );
        let outside = Workload {
            cluster: CLUSTER,
            party: Party::Ingress(NodeId::from_bytes([2; 16])),
        };
        let outside = svid(&one, outside, now);
        assert_eq!(
            call(&outside, &api, 2, &one).await,
            Some(outside.workload.clone()),
            "a published port"
        );
        let posing = Svid {
            workload: api.workload.clone(),
            ..outside
        };
        assert_eq!(
            call(&web, &posing, 2, &one).await,
            None,
            "a worker that poses as a task"
        );
        let expired = svid(&one, workload("web", 1), now - 2 * HOUR_MS);
        assert_eq!(call(&expired, &api, 2, &one).await, None, "an hour is over");
        let former = svid(&issuer(2), workload("web", 1), now);
        assert_eq!(call(&former, &api, 2, &one).await, None, "another issuer");
    }

    #[tokio::test]
    async fn a_node_is_no_task_and_a_task_no_node() {
        let (one, now) = (issuer(1), now_ms());
        let api = svid(&one, workload("api", 2), now);
        let authority = testing::authority();
        let node = testing::credentials(&authority, Role::Worker, 1);
        let posing = Svid {
            workload: workload("web", 1),
            certificate: node.certificate.der().to_vec(),
            key: node.key.clone(),
        };
        assert_eq!(call(&posing, &api, 2, &one).await, None);
        let bundle = node.bundle.clone();
        let shown = CertificateDer::from(api.certificate.clone());
        assert!(bundle.verify_client(&shown, &[], UnixTime::now()).is_err());
    }
}
