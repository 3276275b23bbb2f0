//! The credential with which a command authenticates. It comes from a context or from `BULKHEAD_CREDENTIAL`.
//!
//! A renewal keeps the private key and changes nothing in the cluster. Every copy of a credential therefore stays
//! valid, and a command works even if it cannot store the renewed certificate.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};

use bulkhead_identity::enrollment::reenroll::CertificateRenewalError;
use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::user::{needs_renewal, renew};
use bulkhead_identity::{Credentials, Identity, TrustBundle};
use bulkhead_platform::sync::lock;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::wire::{ClusterStatus, ManagerAddress, UserExpiry};
use bulkhead_proto::{ClusterId, KeyId, limits};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use zeroize::Zeroizing;

use crate::context::Context;
use crate::environment::{CREDENTIAL_PREFIX, CREDENTIAL_VARIABLE};
use crate::error::{ClientError, Code, ResultExt as _, from_status};
use crate::frontend::Frontend;
use crate::key::addresses_in;
use crate::passphrase::Passphrase;
use crate::text;

const EXPORT_HINT: &str = "set it to the whole output of 'bulkhead login --export TOKEN'";

/// A user's key and certificate. All connections of a command share one value.
#[derive(Debug)]
pub struct ClientCredential {
    /// The key file as it was when the command started.
    stored: KeyFile,
    /// The user's current certificate, and the trusted root CAs.
    identity: Identity,
    /// The context that stores the credential, or `None` if the credential came from an environment
    /// variable.
    context: Option<Context>,
    /// See [`Self::trust_root`].
    trust_root: Option<Bytes>,
    /// The managers' addresses, for a credential without a context.
    addresses: Mutex<Vec<String>>,
    /// Serializes renewals, so that a late response cannot replace a newer one.
    renewal_turn: tokio::sync::Mutex<()>,
    /// The warnings that have not been taken yet.
    warnings: Mutex<BTreeSet<String>>,
}

impl ClientCredential {
    /// Reads the credential of a context. `frontend` is asked for its passphrase, if it has one.
    pub fn from_context(context: Context, frontend: &dyn Frontend) -> Result<Self, ClientError> {
        let file =
            context.read_key(|| Passphrase::existing(&format!("context {}", context.name), frontend))?;
        Self::new(file, Some(context))
    }

    /// Parses a credential in the format of [`Self::to_text`]. Errors never include the text, because it
    /// contains a private key.
    pub fn from_text(text: &[u8]) -> Result<Self, ClientError> {
        let invalid =
            |reason: &str| ClientError::new(Code::BadCredential, CREDENTIAL_VARIABLE, reason, EXPORT_HINT);
        let encoded = text.trim_ascii().strip_prefix(CREDENTIAL_PREFIX.as_bytes());
        let encoded =
            encoded.ok_or_else(|| invalid(&format!("the value does not start with {CREDENTIAL_PREFIX}")))?;
        let corrupt = || invalid("the value is truncated or mistyped");
        let mut parts = encoded
            .splitn(2, |&byte| byte == b'-')
            .map(|part| base32_lower().decode(part));
        let bytes = Zeroizing::new(parts.next().and_then(Result::ok).ok_or_else(corrupt)?);
        let file = KeyFile::parse(&bytes, Path::new(CREDENTIAL_VARIABLE), None).map_err(|_| corrupt())?;
        let trust_root = parts.next().transpose().map_err(|_| corrupt())?;
        Ok(Self {
            trust_root: trust_root.map(Bytes::from),
            ..Self::new(file, None)?
        })
    }

    /// Creates a credential that exists only in memory and is not stored in a context.
    pub fn in_memory(file: KeyFile) -> Result<Self, ClientError> {
        Self::new(file, None)
    }

    fn new(stored: KeyFile, context: Option<Context>) -> Result<Self, ClientError> {
        let identity = Identity::new(stored.credentials.clone());
        Ok(Self {
            identity: identity.or_error(Code::BadCredential, "credential", "log in again")?,
            addresses: Mutex::new(addresses_in(&stored)),
            stored,
            context,
            trust_root: None,
            renewal_turn: tokio::sync::Mutex::default(),
            warnings: Mutex::default(),
        })
    }

    /// Encodes the credential as a value for `BULKHEAD_CREDENTIAL`. The value has the current certificate and
    /// the unencrypted private key.
    pub fn to_text(
        &self,
        addresses: Vec<String>,
        trust_root: Option<&Bytes>,
    ) -> Result<Zeroizing<String>, ClientError> {
        let file = KeyFile {
            credentials: self.identity.current(),
            managers: managers_at(addresses),
            lock: None,
            ..self.stored.clone()
        };
        let bytes = file
            .encode()
            .or_error(Code::Internal, "credential", "try again")?;
        let root = trust_root.map(|root| format!("-{}", base32_lower().encode(root)));
        let encoded = base32_lower().encode(&bytes);
        Ok(Zeroizing::new(format!(
            "{CREDENTIAL_PREFIX}{encoded}{}",
            root.unwrap_or_default()
        )))
    }

    /// Returns the encoded pin of the TUF root and the trust policy, if the credential came from `BULKHEAD_CREDENTIAL` and
    /// contains one. If release 0.1 has exported the credential, this is the root itself.
    pub fn trust_root(&self) -> Option<&Bytes> {
        self.trust_root.as_ref()
    }

    /// Returns the cluster that issued the credential.
    pub fn cluster_id(&self) -> ClusterId {
        self.stored.subject().cluster
    }

    /// Returns the hash of the user's public key, which stays the same when the certificate is renewed.
    pub fn key_id(&self) -> KeyId {
        self.stored.credentials.certificate.key_id()
    }

    /// Returns the name of the context that stores the credential.
    pub fn context_name(&self) -> Option<&str> {
        self.context.as_ref().map(|context| &*context.name)
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the managers' addresses.
    pub fn managers(&self) -> Result<Vec<String>, ClientError> {
        match &self.context {
            Some(context) => context.managers(),
            None => Ok(lock(&self.addresses).clone()),
        }
    }

    /// Stores the managers' addresses for the next command. A failure is ignored, because that command can
    /// search for a manager again.
    pub(crate) fn cache_managers(&self, addresses: &[String]) {
        match &self.context {
            Some(context) => drop(context.save_managers(addresses)),
            None => addresses.clone_into(&mut lock(&self.addresses)),
        }
    }

    /// Adopts the root CAs in `status`, records a warning if the user expires soon, and returns whether the certificate should be renewed.
    pub fn review(&self, status: &ClusterStatus) -> bool {
        let now = text::now_ms();
        if let Some(warning) = status.caller.as_ref().and_then(|user| expiry_warning(user, now)) {
            self.warn(warning);
        }
        // Only this connection can authenticate the successor of a compromised root CA, which has no cross-certificate.
        let current = self.identity.current();
        if current.bundle.ders() != status.roots
            && let Ok(bundle) = TrustBundle::from_ders(status.roots.clone())
        {
            // If this fails, the renewal below gets the root CAs.
            let _ = self.install(current.with_bundle(bundle));
        }
        self.needs_renewal(status)
    }

    /// Returns whether `status` shows that the certificate should be renewed.
    pub fn needs_renewal(&self, status: &ClusterStatus) -> bool {
        needs_renewal(&self.identity.current(), status, text::now_ms())
    }

    /// Returns a number that increases with each new certificate or trust bundle. Open connections keep the old ones.
    pub fn generation(&self) -> u64 {
        *self.identity.changed().borrow()
    }

    /// Requests a new certificate from the managers at `addresses`, and uses the first one that is issued.
    /// Returns `false` if no manager either issued a certificate or denied the request.
    pub async fn renew(&self, addresses: &[String]) -> Result<bool, ClientError> {
        let _turn = self.renewal_turn.lock().await;
        let current = self.identity.current();
        let mut attempts = FuturesUnordered::new();
        for address in addresses {
            attempts.push(Box::pin(renew(&current, address)));
        }
        let subject = format!("user {}", self.stored.name);
        let mut result = Ok(false);
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(login) => return self.install(login.credentials).map(|()| true),
                Err(error) if error.is_undecided() => {}
                Err(CertificateRenewalError::Rpc(status))
                    if bulkhead_proto::status_error::code(&status).is_some() =>
                {
                    return Err(from_status(&status, &subject));
                }
                // Another cluster may have taken over this one address.
                Err(CertificateRenewalError::UntrustedRoot) => {
                    let reason = "this credential cannot verify the managers' root CA: the root was rotated as \
                        compromised, the cluster was restored from a backup that is older than this credential's root, \
                        or the managers belong to another cluster";
                    let help = format!(
                        "log in again with a token from 'bulkhead user token {}', which an administrator or root on \
                         a manager can run",
                        self.stored.name
                    );
                    result = Err(ClientError::new(Code::WrongPeer, &subject, reason, help));
                }
                Err(_) => {}
            }
        }
        result
    }

    /// Uses renewed credentials for new connections, and stores them if possible.
    fn install(&self, credentials: Credentials) -> Result<(), ClientError> {
        let current = self.identity.current();
        if credentials.certificate == current.certificate
            && credentials.chain == current.chain
            && credentials.bundle.ders() == current.bundle.ders()
        {
            return Ok(());
        }
        let credentials = Arc::new(credentials);
        let replaced = self.identity.replace(credentials.clone());
        replaced.or_error(Code::WrongPeer, "certificate", "see the manager's log")?;
        let roots = credentials.bundle.ders();
        let stored_roots = self.stored.credentials.bundle.ders();
        match &self.context {
            Some(context) => {
                if let Err(error) = context.update_key(&self.stored, |file| file.credentials = credentials) {
                    let reason = error.reason();
                    self.warn(format!("the renewed certificate was not stored: {reason}"));
                }
            }
            None if stored_roots.iter().any(|root| !roots.contains(root)) => self.warn(format!(
                "{CREDENTIAL_VARIABLE} keeps working, but it trusts a root CA that the cluster has retired; replace \
                 it with the output of 'bulkhead context export'"
            )),
            None => {}
        }
        Ok(())
    }

    /// Records a warning for [`Self::take_warnings`].
    pub fn warn(&self, warning: String) {
        self.warnings
            .lock()
            .expect("no holder of the lock panics")
            .insert(warning);
    }

    /// Returns the new warnings about the credential, such as its expiry. A program should show them when it ends.
    pub fn take_warnings(&self) -> BTreeSet<String> {
        std::mem::take(&mut *self.warnings.lock().expect("no holder of the lock panics"))
    }
}

/// Returns a manager record for each address, with all other fields empty.
pub fn managers_at(addresses: Vec<String>) -> Vec<ManagerAddress> {
    let manager = |address| ManagerAddress {
        address,
        ..ManagerAddress::default()
    };
    addresses.into_iter().map(manager).collect()
}

/// Returns a warning if a user has expired or expires soon.
pub fn expiry_warning(user: &UserExpiry, now: i64) -> Option<String> {
    let warns_from = user
        .expires_at
        .saturating_sub(bulkhead_platform::environment::millis(
            limits::USER_EXPIRY_WARNING,
        ));
    (user.expires_at != 0 && now >= warns_from).then(|| {
        let verb = if user.expires_at > now { "expires" } else { "expired" };
        format!(
            "user {name} {verb} {}; an administrator can extend it with 'bulkhead user update {name} --expires 90d'",
            text::relative_time(user.expires_at, now),
            name = user.name
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::ContextStore;
    use crate::key::key_file_of;
    use crate::key::tests::{login, new_key};

    #[test]
    fn exported_credential_round_trips_and_a_corrupt_one_is_rejected_without_being_printed() {
        let credential = ClientCredential::in_memory(key_file_of(login(new_key()))).expect("a credential");
        let root = Bytes::from_static(b"root");
        let text = credential
            .to_text(vec!["127.0.0.1:1".into()], Some(&root))
            .expect("a credential");
        assert!(bulkhead_proto::text::is_alphanumeric_or(&text, "-"));
        let parsed = ClientCredential::from_text(format!("{}\n", *text).as_bytes()).expect("it is valid");
        assert_eq!(parsed.managers(), Ok(vec!["127.0.0.1:1".to_owned()]));
        assert_eq!(parsed.trust_root(), Some(&root));
        for corrupt in ["", &text[1..], &text[..text.len() - 16]] {
            let error = ClientCredential::from_text(corrupt.as_bytes()).expect_err("it is corrupt");
            assert_eq!(error.code(), Code::BadCredential);
            assert!(!error.to_string().contains(&text[40..60]));
        }
    }

    #[test]
    fn renewed_certificate_is_used_even_if_it_cannot_be_stored() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let context = ContextStore::under(directory.path())
            .create("a")
            .expect("a context");
        let key = new_key();
        context
            .save_login(login(key.clone()), None)
            .expect("the directory is writable");
        let credential =
            ClientCredential::from_context(context.clone(), &crate::Unattended).expect("a credential");
        let renew = || {
            let renewed = login(key.clone()).credentials;
            let roots = renewed.bundle.ders();
            credential
                .install(renewed)
                .expect("the certificate is for the same user");
            assert_eq!(credential.identity.current().bundle.ders(), roots);
            roots
        };
        let roots = renew();
        let stored = KeyFile::load(&context.key_file()).expect("a key file");
        assert_eq!(stored.credentials.bundle.ders(), roots);
        assert_eq!(credential.take_warnings().len(), 0);

        directory.close().expect("the directory is removed");
        renew();
        assert_eq!(credential.take_warnings().len(), 1);
    }

    #[test]
    fn cli_warns_only_in_the_last_two_weeks_before_the_user_account_expires() {
        const DAY: i64 = 86_400_000;
        let warning = |expires_at| {
            let name = "ci".to_owned();
            let warning = expiry_warning(&UserExpiry { name, expires_at }, 100 * DAY)?;
            Some(warning.split(';').next()?.to_owned())
        };
        assert_eq!(warning(0), None);
        assert_eq!(warning(115 * DAY), None);
        assert_eq!(warning(113 * DAY).as_deref(), Some("user ci expires in 13d"));
        assert_eq!(warning(97 * DAY).as_deref(), Some("user ci expired 3d ago"));
    }
}
