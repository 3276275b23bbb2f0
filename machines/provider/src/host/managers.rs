//! Records which managers a provider serves.
//!
//! Managers that are switched off for a restore look like a power cut, so the provider starts them. Once a later epoch has
//! responded, it neither starts nor obeys them. Only then does the restored cluster accept the provider's workers.

use std::path::PathBuf;

use bulkhead_client::{ClientError, Code};
use bulkhead_proto::wire::SyncMachinesResponse;
use serde::{Deserialize, Serialize};

use super::state::{ProviderDirectory, load, save};

const MANAGERS_FILE: &str = "manager-machines.json";

/// The latest epoch that has responded to a provider, and the machines of its managers.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServedManagers {
    epoch: u64,
    /// The machines that may start without a quorum. `None` until managers name one, which those of release 0.1.0 never do.
    pub(crate) machines: Option<Vec<String>>,
}

impl ServedManagers {
    pub(crate) fn path(directory: &ProviderDirectory) -> PathBuf {
        directory.path.join(MANAGERS_FILE)
    }

    pub(crate) fn load(directory: &ProviderDirectory) -> Result<Self, ClientError> {
        Ok(load(&Self::path(directory))?.unwrap_or_default())
    }

    /// Forgets the managers when the host's administrator supplies a login token. An older backup can have an earlier epoch.
    pub(crate) fn reset(directory: &ProviderDirectory) -> Result<(), ClientError> {
        Self::load(directory)?.store(directory, 0, &[])
    }

    /// Stores the epoch of a manager. If this fails, the provider must not report to that manager.
    pub(crate) fn enter(&mut self, directory: &ProviderDirectory, epoch: u64) -> Result<(), ClientError> {
        if epoch < self.epoch {
            let reason = "a restore or a recovery has replaced the managers that respond";
            let help = "stop their machines; if they are the current ones, delete the provider's credential, and pass a new login token with --token-file";
            return Err(ClientError::new(Code::Conflict, "managers", reason, help));
        }
        if epoch > self.epoch {
            self.store(directory, epoch, &[])?;
        }
        Ok(())
    }

    /// Stores the managers of a response. If this fails, the provider must not act on the response.
    pub(crate) fn accept(
        &mut self,
        directory: &ProviderDirectory,
        response: &SyncMachinesResponse,
    ) -> Result<(), ClientError> {
        self.enter(directory, response.epoch)?;
        self.store(directory, response.epoch, &response.manager_machines)
    }

    fn store(
        &mut self,
        directory: &ProviderDirectory,
        epoch: u64,
        names: &[String],
    ) -> Result<(), ClientError> {
        let machines = (self.machines.is_some() || !names.is_empty()).then(|| names.to_vec());
        let new = Self { epoch, machines };
        if new != *self {
            save(&directory.path, MANAGERS_FILE, &new)?;
            *self = new;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_epoch_is_neither_obeyed_nor_started_until_a_new_login() {
        let scratch = tempfile::tempdir().expect("create a directory");
        let directory = ProviderDirectory {
            name: "local".to_owned(),
            path: scratch.path().to_owned(),
        };
        let stored = || ServedManagers::load(&directory).expect("readable");
        let accepts = |epoch, names: &str| {
            let manager_machines = names.split_whitespace().map(str::to_owned).collect();
            let response = SyncMachinesResponse {
                epoch,
                manager_machines,
                ..Default::default()
            };
            stored().accept(&directory, &response).is_ok()
        };
        assert!(accepts(1, ""));
        assert_eq!(stored().machines, None);
        assert!(accepts(1, "old"));
        stored().enter(&directory, 1).expect("the same epoch");
        assert_eq!(stored().machines, Some(vec!["old".to_owned()]));
        // The response to the first report in the new epoch is lost.
        stored().enter(&directory, 2).expect("a later epoch");
        assert!(!accepts(1, "old"));
        assert_eq!(stored().machines, Some(Vec::new()));
        ServedManagers::reset(&directory).expect("writable");
        assert!(accepts(1, "old"));
    }
}
