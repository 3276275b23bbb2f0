//! The protocol with which the CLI sets up a provider, on its own host or through SSH.
//!
//! The CLI runs `bulkhead-provider control`, and sends one [`ControlRequest`] at a time to its standard input. Each message is
//! a line of JSON. The process has the rights of the user who started it, and opens no port. Every request can be repeated.

mod restart;
mod server;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use bulkhead_client::trust::pin::InheritedPins;
use bulkhead_os_protocol::instance::InstanceConfig;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

pub use self::restart::{ImageCheck, MachineSelection};
pub use self::server::serve;
use crate::GroupSettings;
use crate::host::cluster_file::ProviderSection;
use crate::trust::os_image::OsImageIdentity;

/// The first response of a session. Both sides must have the same version, because they exchange a provider's section.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Maximum size of a message.
pub const MAX_MESSAGE_BYTES: u64 = 8 << 20;

/// The variables of a section's `environment`, with their values if the CLI has them.
pub type PassedVariables = BTreeMap<String, Option<Zeroizing<String>>>;

/// A request to a provider's host. Its result is `()` unless stated. Paths are on that host.
#[derive(Serialize, Deserialize)]
pub enum ControlRequest {
    /// Restarts the session with a new environment for the provider, or else with the stored one. Returns [`VERSION`].
    EnterEnvironment(Option<PassedVariables>),
    /// Returns a [`ProviderHostStatus`].
    Status,
    /// Returns the path of an intact copy of the image, if the store has one.
    FindImage(OsImageIdentity),
    /// Stores an image whose files have these names and sizes, and returns its path. Their bytes follow the request.
    ReceiveImage(Vec<(String, u64)>),
    /// Removes all images except those with these digests.
    RetainImages(Vec<Vec<u8>>),
    /// Lets the driver of `section` check a group.
    Validate {
        section: Box<ProviderSection>,
        group: String,
        settings: GroupSettings,
        image: Option<PathBuf>,
    },
    /// Stores the section and the session's environment, unless the provider would lose a machine with them.
    Configure(Box<ProviderSection>),
    /// Creates the first manager's machine, and returns its [`MachineObservation`].
    CreateFirstMachine {
        config: Box<InstanceConfig>,
        settings: GroupSettings,
        image: Option<PathBuf>,
    },
    /// Returns the [`MachineObservation`] of the machine with this name.
    ObserveMachine(String),
    /// Reports the console output of the machine with this name, and destroys it.
    DiscardMachine(String),
    /// Starts the selected machines that are stopped.
    StartMachines(MachineSelection, ImageCheck),
    /// Replaces the provider's credential, with this login token.
    LogIn(Zeroizing<String>),
    /// Adds addresses of managers to the provider's context, if it has one.
    AddManagers(Vec<String>),
    /// Makes the provider require the trust root that the user has pinned.
    InheritPins(InheritedPins),
    /// Starts the provider under supervision, unless it already runs that way.
    Start,
    /// Stops the provider, and removes its unit.
    Stop,
    /// Destroys all machines of the provider.
    DestroyMachines,
    /// Removes the provider's files.
    RemoveFiles,
}

impl std::fmt::Debug for ControlRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ControlRequest(..)")
    }
}

/// A message from a provider's host. `Done` or `Failed` ends a request.
#[derive(Debug, Serialize, Deserialize)]
pub enum ControlResponse {
    Info(String),
    Warning(String),
    Done(serde_json::Value),
    Failed {
        code: String,
        subject: String,
        reason: String,
        help: String,
    },
}

/// What a host has stored for a provider.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ProviderHostStatus {
    /// The section, once the provider is configured.
    pub section: Option<Box<ProviderSection>>,
    /// The key id of the provider's credential.
    pub key_id: Option<Vec<u8>>,
    /// The addresses of the managers, which a running provider keeps current.
    pub managers: Vec<String>,
}

/// What a driver reports about one machine. A machine that it does not list has no address, and is not stopped.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct MachineObservation {
    pub address: Option<IpAddr>,
    pub is_stopped: bool,
    /// How old this information may be.
    pub lag: Duration,
}
