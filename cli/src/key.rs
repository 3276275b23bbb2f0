//! The operator's key file: key, certificate, roots and the managers' addresses.

use std::path::Path;
use std::sync::Arc;

use bulkhead_identity::join::{self, Attempts, Enrolment};
use bulkhead_identity::seam::SystemClock;
use bulkhead_identity::store::KeyFile;
use bulkhead_identity::ticket::TicketError;
use bulkhead_identity::{Bundle, Certificate, Credentials, Identity, Key};
use bulkhead_proto::wire::{EnrolResponse, ManagerAddress};
use bulkhead_proto::{ClusterId, Role};
use tokio::sync::mpsc;

use crate::cluster::Checklist;
use crate::context::{Context, unwritable};
use crate::output::{Progress, text};
use crate::refusal::{Code, Refusal};

/// Steps of joining that may wait to be shown.
const STEPS: usize = 64;

impl Context {
    /// Who the operator is in this cluster; refused where the certificate's time is over.
    pub(crate) fn identity(&self) -> Result<Identity, Refusal> {
        let path = self.key_file();
        let file = read(&path)?;
        let (ends, now) = (file.credentials.certificate.not_after_ms(), text::now_ms());
        if ends <= now {
            let reason = format!("your certificate ended {}", text::distance(ends, now));
            let help = "have another operator issue a new one ('bulkhead operator issue'), or join with an operator \
                        ticket; on a manager's machine --socket works without a certificate";
            let place = path.display().to_string();
            return Err(Refusal::new(Code::CertificateTime, place, reason, help));
        }
        Identity::new(file.credentials).map_err(|e| damaged(&path, &e.to_string()))
    }

    /// The cluster, and when the operator's certificate ends, in milliseconds.
    pub(crate) fn subject(&self) -> Result<(ClusterId, i64), Refusal> {
        let file = read(&self.key_file())?;
        let ends = file.credentials.certificate.not_after_ms();
        Ok((file.subject().cluster, ends))
    }

    /// Keeps a key with the certificate that the cluster gave for it.
    pub(crate) fn keep(&self, key: Key, answer: &EnrolResponse) -> Result<(), Refusal> {
        self.keep_managers(&save(&self.key_file(), key, answer)?)
    }

    /// Takes up other credentials of the same operator, and gives them.
    pub(crate) fn replace(&self, credentials: Credentials) -> Result<Arc<Credentials>, Refusal> {
        let path = self.key_file();
        let file = read(&path)?;
        let credentials = Arc::new(credentials);
        let fits = Identity::new(credentials.clone()).map_err(|e| damaged(&path, &e.to_string()))?;
        if fits.subject() != file.subject() {
            return Err(damaged(&path, "the new certificate is another operator's"));
        }
        write(&path, credentials.clone(), file.name, file.managers)?;
        Ok(credentials)
    }

    /// Takes over another operator's key file.
    pub(crate) fn import(&self, from: &Path) -> Result<(), Refusal> {
        let file = read(from)?;
        if file.subject().role != Role::Operator {
            let (place, reason) = (
                from.display().to_string(),
                format!("it is the key of a {}", file.subject().role),
            );
            let help = "import a file that 'bulkhead operator issue -o' wrote";
            return Err(Refusal::new(Code::BadField, place, reason, help));
        }
        self.keep_managers(&write(
            &self.key_file(),
            file.credentials,
            file.name,
            file.managers,
        )?)
    }

    /// Becomes an operator with a ticket.
    pub(crate) async fn enrol(
        &self,
        ticket: &str,
        addresses: Vec<String>,
        name: String,
        progress: &mut Progress<'_>,
    ) -> Result<(), Refusal> {
        let ticket = ticket.parse().map_err(|e: TicketError| {
            Refusal::new(Code::BadTicket, "ticket", e.to_string(), "copy the whole ticket")
        })?;
        let enrolment = Enrolment {
            require_name: false,
            ticket,
            addresses: addresses.clone(),
            role: Role::Operator,
            description: Default::default(),
            listen: String::new(),
            advertise: String::new(),
            name,
        };
        let (sender, mut steps) = mpsc::channel(STEPS);
        let mut checklist = Checklist::default();
        let shown = async {
            while let Some(step) = steps.recv().await {
                checklist.take(&step, &mut |step: &str, line: &str| progress.set(step, line));
            }
        };
        let clock = SystemClock::start();
        let attempts = Attempts::default();
        let joined = Box::pin(join::enrol(enrolment, &attempts, &clock, sender));
        let (joined, ()) = tokio::join!(joined, shown);
        let joined = joined.map_err(|e| Refusal::new(e.code(), "operator join", e.to_string(), e.hint()))?;
        let credentials = Arc::new(joined.credentials);
        let managers = write(&self.key_file(), credentials, joined.name, joined.managers)?;
        self.keep_managers(if managers.is_empty() {
            &addresses
        } else {
            &managers
        })
    }
}

/// Writes a key with the certificate that the cluster gave for it; answers the managers' addresses.
pub(crate) fn save(path: &Path, key: Key, answer: &EnrolResponse) -> Result<Vec<String>, Refusal> {
    let refuse = |reason: String| {
        let help = "the manager's log says more; check that program and manager are of one version";
        Refusal::new(Code::WrongPeer, "certificate", reason, help)
    };
    let certificate = Certificate::from_der(&answer.certificate).map_err(|e| refuse(e.to_string()))?;
    let bundle = Bundle::from_ders(answer.roots.clone()).map_err(|e| refuse(e.to_string()))?;
    let credentials = Credentials {
        key,
        certificate,
        chain: answer.chain.clone(),
        bundle,
    };
    let (name, managers) = (answer.name.clone(), answer.managers.clone());
    write(path, Arc::new(credentials), name, managers)
}

fn read(path: &Path) -> Result<KeyFile, Refusal> {
    KeyFile::load(path).map_err(|e| damaged(path, &e.to_string()))
}

fn write(
    path: &Path,
    credentials: Arc<Credentials>,
    name: String,
    managers: Vec<ManagerAddress>,
) -> Result<Vec<String>, Refusal> {
    let addresses = managers
        .iter()
        .map(|m| m.address.clone())
        .filter(|a| !a.is_empty())
        .collect();
    let file = KeyFile {
        credentials,
        name,
        managers,
        manager: None,
        lock: None,
        standby: None,
    };
    file.save(path).map_err(|e| unwritable(path, e))?;
    Ok(addresses)
}

fn damaged(path: &Path, reason: &str) -> Refusal {
    let help = "make the context again: 'bulkhead context rm', then 'operator join' or 'context import'";
    Refusal::new(Code::Unreadable, path.display().to_string(), reason, help)
}
