//! A user's connections to the managers. They use the same client stack as the command line, but stay open.

use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_identity::{Credentials, Identity, user};
use bulkhead_platform::environment::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use bulkhead_proto::limits;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{
    ChangeResponse, ClusterStatus, CreateSecretRequest, CreateUserRequest, RoleBinding,
};
use data_encoding::HEXLOWER;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Code, Status};
use zeroize::Zeroizing;

/// A gRPC client for one manager's control API. It uses a single connection.
pub type Control = ControlClient<Channel>;

/// A user's credentials, such as those that `init` wrote. Clones share the same identity.
#[derive(Debug, Clone)]
pub struct UserCredentials {
    identity: Identity,
    /// The key file, or `None` for an in-memory identity.
    file: Option<PathBuf>,
    /// The path of the user's original key file. Set only if that file belongs to another account, in which
    /// case `file` is a copy of it.
    original: Option<PathBuf>,
    /// Serializes credential refreshes, so that a late response cannot replace a newer one.
    refresh_lock: Arc<Mutex<()>>,
}

impl UserCredentials {
    /// Creates a user without a key file.
    pub fn new(identity: Identity) -> Self {
        Self {
            identity,
            file: None,
            original: None,
            refresh_lock: Arc::default(),
        }
    }

    /// Loads a user's credentials from the key file of a CLI context.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn load(key: &Path) -> anyhow::Result<Self> {
        let file = KeyFile::load(key)?;
        Ok(Self {
            file: Some(key.to_owned()),
            ..Self::new(Identity::new(file.credentials)?)
        })
    }

    /// Loads a key file that belongs to another account. Only that account's processes may load the original, so
    /// this function loads a copy in `copy_dir`. Later changes are written back to the original.
    ///
    /// # Errors
    /// Fails if the file cannot be read or copied.
    pub fn load_copy(key: &Path, copy_dir: &Path) -> anyhow::Result<Self> {
        let copy = copy_dir.join("user.key");
        let content = Zeroizing::new(std::fs::read(key)?);
        write_private(&copy, &content)?;
        Ok(Self {
            original: Some(key.to_owned()),
            ..Self::load(&copy)?
        })
    }

    /// Returns a new control API client for the manager at `address`. It connects on the first call.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn control(&self, address: &str) -> anyhow::Result<Control> {
        Ok(ControlClient::new(self.channel(address)?)
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES))
    }

    /// Returns a counter that increases whenever the user gets a new certificate or trust bundle.
    fn version(&self) -> u64 {
        *self.identity.changed().borrow()
    }

    /// Returns a new channel to the manager at `address`. It connects on the first call.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn channel(&self, address: &str) -> anyhow::Result<Channel> {
        Ok(tls::channel(
            &self.identity,
            address,
            ExpectedServerIdentity::AnyManager,
        )?)
    }

    /// Creates a user through the manager at `address`, logs in with the new login token, and returns that
    /// user's credentials.
    ///
    /// # Errors
    /// Fails if the manager denies either request.
    pub async fn add_user(&self, address: &str, request: CreateUserRequest) -> anyhow::Result<Self> {
        let created = self.control(address)?.create_user(request).await?;
        let token = created.get_ref().login_token.parse()?;
        let logged_in = user::login(&token, &[address.to_owned()], &SystemClock::start()).await?;
        Ok(Self::new(Identity::new(logged_in.credentials)?))
    }

    /// Renews the user's certificate if the cluster's `status` shows that a renewal is due, as the CLI does
    /// before each command. Existing connections keep the old credentials.
    ///
    /// # Errors
    /// See [`UserCredentials::renew`].
    pub async fn refresh_credentials(&self, address: &str, status: &ClusterStatus) -> anyhow::Result<()> {
        if user::needs_renewal(&self.identity.current(), status, SystemClock::start().now_ms()) {
            self.renew(address).await?;
        }
        Ok(())
    }

    /// Gets the current root CAs and a current certificate. This also works after a missed root CA rotation.
    ///
    /// # Errors
    /// Fails if no certificate can be issued now, or the key file cannot be written.
    pub async fn renew(&self, address: &str) -> anyhow::Result<()> {
        let _guard = self.refresh_lock.lock().await;
        let current = self.identity.current();
        let renewed = user::renew(&current, address).await?.credentials;
        // Replacing the identity reopens all connections, so an unchanged one is kept.
        if renewed.certificate != current.certificate || renewed.bundle.ders() != current.bundle.ders() {
            self.store_credentials(renewed)?;
        }
        Ok(())
    }

    /// Stores credentials for this process and for the CLI, which uses the same file.
    fn store_credentials(&self, credentials: Credentials) -> anyhow::Result<()> {
        let credentials = Arc::new(credentials);
        if let Some(path) = &self.file {
            let mut file = KeyFile::load(path)?;
            file.credentials = credentials.clone();
            file.save(path)?;
            if let Some(original) = &self.original {
                let owner = std::fs::metadata(original)?;
                let next = original.with_extension("next");
                let _ = std::fs::remove_file(&next); // left over from an interrupted process
                write_private(&next, &Zeroizing::new(std::fs::read(path)?))?;
                chown(&next, Some(owner.uid()), Some(owner.gid()))?;
                std::fs::rename(&next, original)?;
            }
        }
        self.identity.replace(credentials)?;
        Ok(())
    }
}

/// Writes a new file that only its owner can access.
fn write_private(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// One client's connections to each manager. They are reopened when the user's certificate changes.
#[derive(Debug, Clone)]
pub struct ManagerClients {
    user: UserCredentials,
    endpoints: Vec<String>,
    controls: Vec<Control>,
    /// The version of the user's identity when the connections were created.
    version: u64,
}

impl ManagerClients {
    /// Creates clients for the managers at these addresses. Each connects on its first call.
    ///
    /// # Errors
    /// Fails if an address is invalid.
    pub fn new(user: UserCredentials, endpoints: Vec<String>) -> anyhow::Result<Self> {
        let version = user.version();
        let controls = endpoints.iter().map(|at| user.control(at));
        Ok(Self {
            controls: controls.collect::<anyhow::Result<_>>()?,
            version,
            user,
            endpoints,
        })
    }

    /// Returns the number of managers.
    pub fn count(&self) -> usize {
        self.endpoints.len()
    }

    /// Returns the user credentials that these connections use.
    pub fn user(&self) -> &UserCredentials {
        &self.user
    }

    /// Returns the address of the manager at index `at`.
    pub fn endpoint(&self, at: usize) -> &str {
        &self.endpoints[at]
    }

    /// Returns a client for the manager at index `at`.
    ///
    /// # Errors
    /// Fails if an address is invalid.
    pub fn control(&mut self, at: usize) -> anyhow::Result<Control> {
        if self.version != self.user.version() {
            *self = Self::new(self.user.clone(), self.endpoints.clone())?;
        }
        Ok(self.controls[at].clone())
    }
}

/// Generates a random 16-byte id.
pub fn new_id() -> anyhow::Result<Vec<u8>> {
    let mut id = vec![0; 16];
    SystemEntropy
        .fill(&mut id)
        .context("failed to get random bytes")?;
    Ok(id)
}

/// Returns a request that creates a secret with this value. The request carries client-generated ids, so it
/// is safe to retry.
pub fn secret(value: Vec<u8>) -> anyhow::Result<CreateSecretRequest> {
    let id = new_id()?;
    Ok(CreateSecretRequest {
        request_id: new_id()?,
        name: format!("b{}", HEXLOWER.encode(&id)),
        secret_id: id,
        value,
        ..Default::default()
    })
}

/// Returns a request that creates a user with one role binding. The new user expires when its creator does.
pub fn new_user(name: &str, binding: RoleBinding) -> anyhow::Result<CreateUserRequest> {
    Ok(CreateUserRequest {
        request_id: new_id()?,
        user_id: new_id()?,
        name: name.to_owned(),
        bindings: vec![binding],
        ..Default::default()
    })
}

/// Sends a request to create a secret, without retrying.
pub async fn create(control: &mut Control, secret: CreateSecretRequest) -> Result<ChangeResponse, Status> {
    Ok(control.create_secret(secret).await?.into_inner())
}

/// Retries a request while the manager is unavailable, as the CLI does: on a busy machine an election can
/// happen at any time. Mutating requests carry a request id, so they are safe to retry.
///
/// # Errors
/// Returns any other error, or the last error once `limit` has elapsed.
pub async fn retry_unavailable<T>(
    limit: Duration,
    mut send: impl AsyncFnMut() -> Result<T, Status>,
) -> Result<T, Status> {
    /// Delay between attempts: longer than a response takes, but shorter than an election.
    const RETRY_DELAY: Duration = Duration::from_millis(50);
    let end = Instant::now() + limit;
    loop {
        let response = send().await;
        // `Cancelled` results from the client's own timeout.
        let retryable =
            matches!(&response, Err(status) if matches!(status.code(), Code::Unavailable | Code::Cancelled));
        if !retryable || Instant::now() >= end {
            return response;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Polls until `holds` returns true. On a timeout, the error message includes `what`, which describes the
/// condition.
pub async fn poll_until(
    what: &str,
    limit: Duration,
    mut holds: impl AsyncFnMut() -> bool,
) -> anyhow::Result<()> {
    /// Delay between polls: much shorter than any timeout, but much longer than one poll takes.
    const POLL_INTERVAL: Duration = Duration::from_millis(5);
    let end = Instant::now() + limit;
    while !holds().await {
        anyhow::ensure!(Instant::now() < end, "{what}: not within {} s", limit.as_secs());
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
