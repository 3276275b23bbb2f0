//! Creates a cluster at startup from `--bootstrap-file`, on a machine that has no administrator.
//!
//! A machine receives the same file at every boot. A marker in the data directory therefore ensures that a manager that
//! has left its cluster does not create a second one with the same id.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use bulkhead_os_protocol::instance::BootstrapConfig;
use bulkhead_platform::environment::{EntropyError, random};
use bulkhead_platform::error::error_chain;
use bulkhead_proto::timeouts::{HeartbeatTimeouts, TimeoutError};
use bulkhead_proto::{ClusterId, NodeId, selector};
use data_encoding::HEXLOWER_PERMISSIVE;
use tonic::Status;
use zeroize::Zeroizing;

use super::bootstrap::FoundingManager;
use super::environment::disk_error;
use super::error::{DaemonError, StartClusterError};
use super::local::parse_addresses;
use super::stage::DaemonStage;
use super::{ManagerDaemon, read_text};
use crate::ca::bootstrap::{FirstAdmin, FirstAdminLogin, InitOptions};

/// The name of the empty file that marks a data directory in which a cluster was created from a bootstrap file.
const MARKER_FILE: &str = "bootstrapped";
/// The actor of the cluster's first audit records.
const ACTOR: &str = "local/bootstrap";

/// Options for creating a cluster automatically at startup.
#[derive(Debug, Clone)]
pub struct UnattendedInitOptions {
    /// Path of the JSON file with a [`BootstrapConfig`].
    pub file: PathBuf,
    /// The name of the manager. If it is empty, the host name is used.
    pub name: String,
}

/// Creates the cluster, unless this manager is in a cluster or has created one before.
pub(super) async fn create_cluster_once(
    daemon: &Arc<ManagerDaemon>,
    options: &UnattendedInitOptions,
) -> Result<(), DaemonError> {
    let data = &daemon.environment.data;
    let marker = data.join(MARKER_FILE);
    let is_marked = marker.try_exists().map_err(|error| disk_error(&marker, error))?;
    if matches!(daemon.stage(), DaemonStage::Empty(_)) {
        if is_marked {
            tracing::warn!(
                "ignoring --bootstrap-file, because this manager has left the cluster that it created"
            );
            return Ok(());
        }
        let created = create_cluster(daemon, options).await;
        created.map_err(|error| DaemonError::Bootstrap(options.file.clone(), error_chain(&error)))?;
    }
    if is_marked {
        return Ok(());
    }
    // A member without a marker has crashed between the creation of the cluster and this step.
    let written = File::create(&marker).and_then(|_| File::open(data)?.sync_all());
    written.map_err(|error| disk_error(&marker, error))
}

/// An error from reading a bootstrap file, or from creating its cluster. It never quotes the hash.
#[derive(Debug, thiserror::Error)]
enum BootstrapFileError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{field} must be {bytes} bytes in hexadecimal")]
    Hex { field: &'static str, bytes: usize },
    #[error("admin")]
    AdminName(#[from] selector::NameError),
    #[error(transparent)]
    Timeout(#[from] TimeoutError),
    #[error("{}", .0.message())]
    Rejected(Status),
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    #[error(transparent)]
    Start(#[from] StartClusterError),
}

async fn create_cluster(
    daemon: &Arc<ManagerDaemon>,
    options: &UnattendedInitOptions,
) -> Result<(), BootstrapFileError> {
    let config: BootstrapConfig = serde_json::from_str(&read_text(&options.file)?)?;
    selector::validate_new_name(&config.admin)?;
    let init_options = InitOptions {
        cluster_id: Some(ClusterId::from_bytes(*decode_hex(
            "cluster_id",
            &config.cluster_id,
        )?)),
        timeouts: Some(
            HeartbeatTimeouts::DEFAULT.updated(config.election_timeout_ms, config.node_timeout_ms)?,
        ),
        ..Default::default()
    };
    let admin = FirstAdmin {
        id: NodeId::from_bytes(random(&*daemon.environment.entropy)?),
        login: FirstAdminLogin::TokenHash(decode_hex("login_token_hash", &config.login_token_hash)?),
        name: config.admin,
    };
    let flags = &daemon.address_flags;
    let addresses = parse_addresses(&flags.listen, &flags.advertise).map_err(BootstrapFileError::Rejected)?;
    let entering = daemon.enter().map_err(BootstrapFileError::Rejected)?;
    let manager = FoundingManager::new(daemon, options.name.clone(), addresses, Some(admin))?;
    let created = manager.init(entering, init_options, ACTOR).await?;
    tracing::info!(target: "audit", node = created.name, "created a cluster from the bootstrap file");
    Ok(())
}

fn decode_hex<const N: usize>(
    field: &'static str,
    text: &str,
) -> Result<Zeroizing<[u8; N]>, BootstrapFileError> {
    let bytes = Zeroizing::new(HEXLOWER_PERMISSIVE.decode(text.as_bytes()).unwrap_or_default());
    let bytes = bytes.as_slice().try_into().map(Zeroizing::new);
    bytes.map_err(|_| BootstrapFileError::Hex { field, bytes: N })
}
