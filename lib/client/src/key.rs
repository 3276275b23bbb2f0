//! The key file of a context: the user's private key, its certificate, and the cluster's root certificates.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use bulkhead_identity::key_file::{KeyFile, KeyFileError};
use bulkhead_identity::user::UserLogin;
use bulkhead_identity::{Certificate, CertificateSubject, Credentials, PrivateKey, TrustBundle};
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::EnrollResponse;
use rustix::fs::{FlockOperation, flock};

use crate::context::{Context, unwritable};
use crate::error::{ClientError, Code, ResultExt as _};
use crate::input::parent_directory;
use crate::passphrase::{self, Passphrase};

/// The parts of a key file that are readable without its passphrase.
#[derive(Debug)]
pub struct KeyFileSummary {
    pub subject: CertificateSubject,
    pub user: String,
    pub has_passphrase: bool,
}

impl Context {
    /// Describes the key file. This needs no passphrase.
    pub fn summary(&self) -> Result<KeyFileSummary, ClientError> {
        let path = self.key_file();
        let (subject, user, has_passphrase) = match KeyFile::load(&path) {
            Ok(file) => (file.subject(), file.name, false),
            Err(KeyFileError::Locked(locked)) => (locked.subject, locked.name, true),
            Err(error) => return Err(unreadable(&path, &error)),
        };
        Ok(KeyFileSummary {
            subject,
            user,
            has_passphrase,
        })
    }

    /// Reads the key file. Calls `passphrase` only if the file has one.
    pub fn read_key(
        &self,
        passphrase: impl FnOnce() -> Result<Passphrase, ClientError>,
    ) -> Result<KeyFile, ClientError> {
        let path = self.key_file();
        let file = match KeyFile::load(&path) {
            Err(KeyFileError::Locked(locked)) => {
                KeyFile::open(&path, Some(&passphrase()?.derive_key(locked.subject)))
            }
            file => file,
        };
        file.map_err(|error| unreadable(&path, &error))
    }

    /// Stores the credential of a new context, and the managers' addresses.
    pub fn save_login(&self, login: UserLogin, passphrase: Option<&Passphrase>) -> Result<(), ClientError> {
        let (mut file, path) = (key_file_of(login), self.key_file());
        file.lock = passphrase.map(|passphrase| passphrase.derive_key(file.subject()));
        // The key is written last, because a context with a key counts as complete.
        self.save_managers(&addresses_in(&file))?;
        file.save(&path).map_err(|error| unwritable(&path, error))
    }

    /// Stores a private key together with the certificate that a new cluster issued for that key.
    pub fn save_credentials(&self, key: PrivateKey, response: &EnrollResponse) -> Result<(), ClientError> {
        let help = "see the manager's log; check that the CLI and the manager have the same version";
        let certificate = Certificate::from_der(&response.certificate);
        let bundle = TrustBundle::from_ders(response.roots.clone());
        let credentials = Credentials {
            key,
            certificate: certificate.or_error(Code::WrongPeer, "certificate", help)?,
            chain: response.chain.clone(),
            bundle: bundle.or_error(Code::WrongPeer, "certificate", help)?,
        };
        let login = UserLogin {
            credentials,
            name: response.name.clone(),
            managers: response.managers.clone(),
        };
        self.save_login(login, None)
    }

    /// Sets, changes or removes the passphrase of the key file. `read` is the content that this command read
    /// earlier.
    pub fn set_passphrase(&self, read: &KeyFile, passphrase: Option<&Passphrase>) -> Result<(), ClientError> {
        let lock = passphrase.map(|passphrase| passphrase.derive_key(read.subject()));
        self.update_key(read, |file| file.lock = lock)
    }

    /// Applies `change` to the key file. `read` is the content that this command read earlier.
    ///
    /// Several commands may do this at once, so the file is read again under a lock. A renewal therefore
    /// cannot undo a new passphrase, or overwrite the key of a later login.
    pub(crate) fn update_key(
        &self,
        read: &KeyFile,
        change: impl FnOnce(&mut KeyFile),
    ) -> Result<(), ClientError> {
        let path = self.key_file();
        let directory = File::open(parent_directory(&path)).map_err(|error| unwritable(&path, error))?;
        flock(&directory, FlockOperation::LockExclusive).map_err(|error| unwritable(&path, error))?;
        let mut file = KeyFile::open(&path, read.lock.as_ref()).map_err(|error| unreadable(&path, &error))?;
        if file.credentials.key.key_id() != read.credentials.key.key_id() {
            return Err(unwritable(&path, "another command has replaced the key"));
        }
        change(&mut file);
        file.save(&path)
            .map_err(|error| unwritable(&path, error_chain(&error)))
    }
}

/// Returns the key file that holds the result of a login.
pub fn key_file_of(login: UserLogin) -> KeyFile {
    KeyFile {
        credentials: Arc::new(login.credentials),
        name: login.name,
        managers: login.managers,
        manager: None,
        lock: None,
        standby: None,
    }
}

/// Returns the managers' addresses in a key file.
pub(crate) fn addresses_in(file: &KeyFile) -> Vec<String> {
    let addresses = file.managers.iter().map(|manager| manager.address.clone());
    addresses.filter(|address| !address.is_empty()).collect()
}

fn unreadable(path: &Path, error: &KeyFileError) -> ClientError {
    const LOGIN_HINT: &str = "remove the context with 'bulkhead context rm', and log in with a token from 'bulkhead \
        user token'";
    if let KeyFileError::WrongUnlockKey { .. } | KeyFileError::Locked(_) = error {
        let reason = format!("the passphrase does not decrypt {}", path.display());
        return passphrase::invalid(
            &reason,
            &format!("try again; if the passphrase is lost, {LOGIN_HINT}"),
        );
    }
    ClientError::new(
        Code::Unreadable,
        path.display().to_string(),
        error.to_string(),
        LOGIN_HINT,
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use bulkhead_identity::CertificateAuthority;
    use bulkhead_identity::x509::csr;
    use bulkhead_proto::wire::ManagerAddress;
    use bulkhead_proto::{ClusterId, NodeId, Role};

    use super::*;
    use crate::context::ContextStore;
    use crate::text;

    /// Returns a login of the user `ci` with `key`, whose certificate is signed by a new root.
    pub(crate) fn login(key: PrivateKey) -> UserLogin {
        let subject = CertificateSubject {
            cluster: ClusterId::from_bytes([1; 16]),
            node: NodeId::from_bytes([2; 16]),
            role: Role::User,
        };
        let now = text::now_ms();
        let authority = CertificateAuthority::generate(subject.cluster, now).expect("a root");
        let public = csr::public_key(&key.csr().expect("a request")).expect("a public key");
        let der = authority
            .issue(&subject, &public, now, now + 3_600_000)
            .expect("a certificate");
        let certificate = Certificate::from_der(&der).expect("a certificate");
        UserLogin {
            credentials: Credentials {
                key,
                certificate,
                chain: Vec::new(),
                bundle: TrustBundle::from_ders(vec![authority.root_der().to_vec()]).expect("a root"),
            },
            name: "ci".into(),
            managers: vec![ManagerAddress {
                address: "127.0.0.1:1".into(),
                ..ManagerAddress::default()
            }],
        }
    }

    pub(crate) fn new_key() -> PrivateKey {
        PrivateKey::generate().expect("the kernel provides entropy")
    }

    fn passphrase(text: &str) -> Result<Passphrase, ClientError> {
        Passphrase::new(text.as_bytes())
    }

    #[test]
    fn passphrase_protected_key_file_stays_protected_after_certificate_renewal() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let context = ContextStore::under(directory.path())
            .create("a")
            .expect("a context");
        let key = new_key();
        let secret = key.pkcs8().to_vec();
        context
            .save_login(login(key), None)
            .expect("the directory is writable");
        let plain = context
            .read_key(|| unreachable!("the file has no passphrase"))
            .expect("a key");
        let new = passphrase("open sesame\n").expect("a passphrase");
        context
            .set_passphrase(&plain, Some(&new))
            .expect("the directory is writable");

        // A command that started before the passphrase was set must not write the key in plaintext.
        assert!(context.update_key(&plain, |_| {}).is_err());
        let wrong = context.read_key(|| passphrase("open barley"));
        assert_eq!(
            wrong.map(drop).map_err(|error| error.code()),
            Err(Code::Passphrase)
        );
        let opened = context
            .read_key(|| passphrase("open sesame"))
            .expect("the passphrase is right");
        context
            .update_key(&opened, |_| {})
            .expect("the directory is writable");

        let bytes = std::fs::read(context.key_file()).expect("the file exists");
        assert!(!bytes.windows(secret.len()).any(|window| window == secret));
        let summary = context.summary().expect("a summary needs no passphrase");
        assert_eq!((&*summary.user, summary.has_passphrase), ("ci", true));
    }

    #[test]
    fn certificate_renewal_does_not_overwrite_a_key_file_from_a_newer_login() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let context = ContextStore::under(directory.path())
            .create("a")
            .expect("a context");
        context
            .save_login(login(new_key()), None)
            .expect("the directory is writable");
        let earlier = key_file_of(login(new_key()));
        let updated = context.update_key(&earlier, |_| {});
        assert_eq!(updated.map_err(|error| error.code()), Err(Code::Unwritable));
    }
}
