//! A user's connections to chosen managers. Tests need single attempts, so they use the client library's credential and
//! channels without its failover.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
pub use bulkhead_client::connection::Control;
use bulkhead_client::context::Context;
use bulkhead_client::credential::ClientCredential;
use bulkhead_client::key::key_file_of;
use bulkhead_client::{Unattended, connection, login};
use bulkhead_identity::user::UserLogin;
use bulkhead_platform::environment::{Entropy as _, SystemEntropy};
use bulkhead_proto::wire::{
    ChangeResponse, ClusterStatus, CreateSecretRequest, CreateUserRequest, RoleBinding,
};
use data_encoding::HEXLOWER;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// A user's credential, such as the one that `init` wrote. Clones share it.
#[derive(Debug, Clone)]
pub struct UserCredentials {
    credential: Arc<ClientCredential>,
}

impl UserCredentials {
    /// Creates a user without a key file.
    ///
    /// # Errors
    /// Fails if the certificate is not valid for the key.
    pub fn new(login: UserLogin) -> anyhow::Result<Self> {
        Ok(Self {
            credential: Arc::new(ClientCredential::in_memory(key_file_of(login))?),
        })
    }

    /// Loads the credential of the CLI context in `directory`.
    ///
    /// # Errors
    /// Fails if its key file cannot be read.
    pub fn load(directory: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            credential: Arc::new(ClientCredential::from_context(
                Context::in_directory(directory),
                &Unattended,
            )?),
        })
    }

    /// Returns a new control API client for the manager at `address`. It connects on the first call.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn control(&self, address: &str) -> anyhow::Result<Control> {
        self.channel(address).map(connection::control)
    }

    /// Returns a new channel to the manager at `address`. It connects on the first call.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn channel(&self, address: &str) -> anyhow::Result<Channel> {
        Ok(connection::channel(&self.credential, address)?)
    }

    /// Creates a user through the manager at `address`, logs in with the new login token, and returns that
    /// user's credentials.
    ///
    /// # Errors
    /// Fails if the manager denies either request.
    pub async fn add_user(&self, address: &str, request: CreateUserRequest) -> anyhow::Result<Self> {
        let created = self.control(address)?.create_user(request).await?;
        let token = login::parse_token(&created.get_ref().login_token)?;
        Self::new(login::exchange(&token, vec![address.to_owned()]).await?)
    }

    /// Renews the user's certificate if the cluster's `status` shows that a renewal is due.
    ///
    /// # Errors
    /// See [`UserCredentials::renew`].
    pub async fn refresh_credentials(&self, address: &str, status: &ClusterStatus) -> anyhow::Result<()> {
        if self.credential.needs_renewal(status) {
            self.renew(address).await?;
        }
        Ok(())
    }

    /// Gets the current root CAs and a current certificate. This also works after a missed root CA rotation.
    ///
    /// # Errors
    /// Fails if no certificate can be issued now.
    pub async fn renew(&self, address: &str) -> anyhow::Result<()> {
        let is_renewed = self.credential.renew(&[address.to_owned()]).await?;
        anyhow::ensure!(is_renewed, "{address} did not issue a certificate");
        Ok(())
    }
}

/// One client's connections to each manager. They are reopened when the user's certificate changes.
#[derive(Debug, Clone)]
pub struct ManagerClients {
    user: UserCredentials,
    endpoints: Vec<String>,
    controls: Vec<Control>,
    /// The generation of the user's credential when the connections were created.
    generation: u64,
}

impl ManagerClients {
    /// Creates clients for the managers at these addresses. Each connects on its first call.
    ///
    /// # Errors
    /// Fails if an address is invalid.
    pub fn new(user: UserCredentials, endpoints: Vec<String>) -> anyhow::Result<Self> {
        let generation = user.credential.generation();
        let controls = endpoints.iter().map(|at| user.control(at));
        Ok(Self {
            controls: controls.collect::<anyhow::Result<_>>()?,
            generation,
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
        if self.generation != self.user.credential.generation() {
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

/// Returns a request that creates a secret with this value. The request has a new request ID, so it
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

/// Retries a request while its chosen manager is unavailable: on a busy machine an election can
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
