//! Selects a cluster and a credential.

use std::path::PathBuf;
use std::sync::Arc;

use crate::connection::ApiConnection;
use crate::context::ContextStore;
use crate::credential::ClientCredential;
use crate::stack::LoadOptions;
use crate::{ClientError, Frontend, environment};

/// Where a client finds its contexts, its pinned trust metadata and its signing keys.
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// The configuration directory, which need not exist.
    pub directory: PathBuf,
    /// The signing keys to use in addition to those in the directory.
    pub signing_key_files: Vec<PathBuf>,
}

impl ClientConfig {
    /// Returns the configuration that the `bulkhead` command uses.
    pub fn from_environment() -> Self {
        Self {
            directory: environment::config_directory(),
            signing_key_files: Vec::new(),
        }
    }

    /// Returns the options with which the `bulkhead` command reads a stack: it may interpolate the environment variables
    /// that hold no secret, and may never read the configuration directory.
    pub fn load_options(&self) -> LoadOptions {
        LoadOptions {
            credentials_directory: Some(self.directory.clone()),
            variables: environment::variables(),
            ..LoadOptions::default()
        }
    }

    /// Reads a credential. In order of precedence, it comes from the context `context`, from `BULKHEAD_CREDENTIAL`, or
    /// from the current context.
    ///
    /// # Errors
    /// [`Code::NoContext`](crate::Code::NoContext) if there is none, and [`Code::Passphrase`](crate::Code::Passphrase) if
    /// its key cannot be decrypted.
    pub fn credential(
        &self,
        context: Option<&str>,
        frontend: &dyn Frontend,
    ) -> Result<ClientCredential, ClientError> {
        match environment::credential() {
            Some(text) if context.is_none() => ClientCredential::from_text(text.as_encoded_bytes()),
            _ => {
                ClientCredential::from_context(ContextStore::under(&self.directory).find(context)?, frontend)
            }
        }
    }
}

/// A client of one cluster. Clones share their channels and their credential.
#[derive(Debug, Clone)]
pub struct Client {
    /// The connection, which can send any request of the API.
    pub connection: ApiConnection,
    /// Where the client finds its keys.
    pub config: ClientConfig,
}

impl Client {
    /// Returns a client with the credential that [`ClientConfig::credential`] selects. It connects on its first request.
    pub fn new(
        config: ClientConfig,
        context: Option<&str>,
        frontend: &dyn Frontend,
    ) -> Result<Self, ClientError> {
        let credential = Arc::new(config.credential(context, frontend)?);
        Ok(Self {
            connection: ApiConnection::with_credential(credential)?,
            config,
        })
    }
}
