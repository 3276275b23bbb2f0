//! The operator's key file: key, certificate, roots and the managers' addresses.

use std::path::Path;
use std::sync::Arc;

use bulkhead_identity::enrollment::join::{self, JoinAttempts, JoinOptions};
use bulkhead_identity::enrollment::join_token::JoinTokenError;
use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::{Certificate, Credentials, Identity, PrivateKey, TrustBundle};
use bulkhead_platform::environment::SystemClock;
use bulkhead_proto::wire::{EnrollResponse, JoinProgress, ManagerAddress};
use bulkhead_proto::{ClusterId, Role};
use tokio::sync::mpsc;

use crate::client::context::{CliContext, unwritable};
use crate::client::join::JoinProgressState;
use crate::error::{CliError, Code};
use crate::output::{ProgressDisplay, text};

/// Maximum number of enrollment steps queued for display.
const STEP_QUEUE_LEN: usize = 64;

impl CliContext {
    /// Returns the operator's identity in this cluster. Fails if the certificate has expired.
    pub(crate) fn identity(&self) -> Result<Identity, CliError> {
        let path = self.key_file();
        let file = read(&path)?;
        let (expires_at, now) = (file.credentials.certificate.not_after_ms(), text::now_ms());
        if expires_at <= now {
            let reason = format!(
                "your certificate expired {}",
                text::relative_time(expires_at, now)
            );
            let help = "have another operator issue a new one ('bulkhead operator issue'), or join with an operator \
             join token; on a manager's machine, --socket works without a certificate";
            let subject = path.display().to_string();
            return Err(CliError::new(Code::CertificateTime, subject, reason, help));
        }
        Identity::new(file.credentials).map_err(|e| corrupt_key_file(&path, &e.to_string()))
    }

    /// Returns the cluster ID and the expiry of the operator's certificate, in Unix milliseconds.
    pub(crate) fn subject(&self) -> Result<(ClusterId, i64), CliError> {
        let file = read(&self.key_file())?;
        let expires_at = file.credentials.certificate.not_after_ms();
        Ok((file.subject().cluster, expires_at))
    }

    /// Stores the operator's private key together with the certificate that the cluster issued for that key.
    pub(crate) fn save_credentials(
        &self,
        key: PrivateKey,
        response: &EnrollResponse,
    ) -> Result<(), CliError> {
        self.save_managers(&save(&self.key_file(), key, response)?)
    }

    /// Replaces the operator's stored credentials with newer ones for the same operator, and returns them.
    pub(crate) fn replace(&self, credentials: Credentials) -> Result<Arc<Credentials>, CliError> {
        let path = self.key_file();
        let file = read(&path)?;
        let credentials = Arc::new(credentials);
        let validated =
            Identity::new(credentials.clone()).map_err(|e| corrupt_key_file(&path, &e.to_string()))?;
        if validated.subject() != file.subject() {
            return Err(corrupt_key_file(
                &path,
                "the new certificate was issued to a different operator than the stored one",
            ));
        }
        write(&path, credentials.clone(), file.name, file.managers)?;
        Ok(credentials)
    }

    /// Imports an operator's key file.
    pub(crate) fn import(&self, from: &Path) -> Result<(), CliError> {
        let file = read(from)?;
        if !file.subject().role.is_user() {
            let (subject, reason) = (
                from.display().to_string(),
                format!("the file contains the key of a {}", file.subject().role),
            );
            let help = "import a file that 'bulkhead operator issue -o' wrote";
            return Err(CliError::new(Code::BadField, subject, reason, help));
        }
        self.save_managers(&write(
            &self.key_file(),
            file.credentials,
            file.name,
            file.managers,
        )?)
    }

    /// Enrolls as an operator with a join token.
    pub(crate) async fn enroll(
        &self,
        join_token: &str,
        addresses: Vec<String>,
        name: String,
        progress: &mut ProgressDisplay<'_>,
    ) -> Result<(), CliError> {
        let join_token = join_token.parse().map_err(|e: JoinTokenError| {
            CliError::new(
                Code::BadJoinToken,
                "join token",
                e.to_string(),
                "copy the whole token",
            )
        })?;
        let enrollment = JoinOptions {
            require_name: false,
            join_token,
            addresses: addresses.clone(),
            role: Role::User,
            description: Default::default(),
            listen: String::new(),
            advertise: String::new(),
            name,
        };
        let (sender, mut steps) = mpsc::channel(STEP_QUEUE_LEN);
        let mut checklist = JoinProgressState::default();
        let shown = async {
            while let Some(step) = steps.recv().await {
                checklist.record(&step, &mut |step: &JoinProgress, line: &str| {
                    progress.set(&step.step, line)
                });
            }
        };
        let clock = SystemClock::start();
        let attempts = JoinAttempts::default();
        let joined = Box::pin(join::enroll(enrollment, &attempts, &clock, sender));
        let (joined, ()) = tokio::join!(joined, shown);
        let joined = joined.map_err(|e| CliError::new(e.code(), "operator join", e.to_string(), e.hint()))?;
        let credentials = Arc::new(joined.credentials);
        let managers = write(&self.key_file(), credentials, joined.name, joined.managers)?;
        self.save_managers(if managers.is_empty() {
            &addresses
        } else {
            &managers
        })
    }
}

/// Writes the operator's private key and its certificate to a key file. Returns the managers' addresses.
pub(crate) fn save(path: &Path, key: PrivateKey, response: &EnrollResponse) -> Result<Vec<String>, CliError> {
    let invalid_response = |reason: String| {
        let help = "see the manager's log; check that the CLI and the manager have the same version";
        CliError::new(Code::WrongPeer, "certificate", reason, help)
    };
    let certificate =
        Certificate::from_der(&response.certificate).map_err(|e| invalid_response(e.to_string()))?;
    let bundle =
        TrustBundle::from_ders(response.roots.clone()).map_err(|e| invalid_response(e.to_string()))?;
    let credentials = Credentials {
        key,
        certificate,
        chain: response.chain.clone(),
        bundle,
    };
    let (name, managers) = (response.name.clone(), response.managers.clone());
    write(path, Arc::new(credentials), name, managers)
}

fn read(path: &Path) -> Result<KeyFile, CliError> {
    KeyFile::load(path).map_err(|e| corrupt_key_file(path, &e.to_string()))
}

fn write(
    path: &Path,
    credentials: Arc<Credentials>,
    name: String,
    managers: Vec<ManagerAddress>,
) -> Result<Vec<String>, CliError> {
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

fn corrupt_key_file(path: &Path, reason: &str) -> CliError {
    let help = "recreate the context: 'bulkhead context rm', then 'operator join' or 'context import'";
    CliError::new(Code::Unreadable, path.display().to_string(), reason, help)
}
