//! Starts a provider's stopped machines for `cluster up`. After a reboot of this host, no manager runs that could order it.

use std::time::Duration;

use bulkhead_client::{ClientError, Code};
use bulkhead_trust::{MetadataFiles, MetadataFreshness};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::ControlResponse::{Info, Warning};
use super::server::{ProviderHost, send};
use crate::host::managers::ServedManagers;
use crate::trust::provider::ProviderTrustStore;
use crate::{CreateRequest, MachineState};

/// How long the managers have to send the current trust metadata.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the image of a stopped machine is verified.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum ImageCheck {
    Verify,
    Skip,
}

/// The machines that may be started. The cluster's state decides that, because only it knows of a quarantine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum MachineSelection {
    /// Those that the managers have last named for a quorum. If they never have, those of these groups.
    Managers { groups: Vec<String> },
    /// Those that the current state allows.
    Named(Vec<String>),
}

impl MachineSelection {
    fn includes(&self, name: &str, managers: Option<&[String]>) -> bool {
        match (self, managers) {
            (Self::Named(names), _) => names.iter().any(|allowed| allowed == name),
            (Self::Managers { .. }, Some(names)) => names.iter().any(|allowed| allowed == name),
            (Self::Managers { groups }, None) => name
                .rsplit_once('-')
                .is_some_and(|(own, _)| groups.iter().any(|group| group == own)),
        }
    }
}

/// Starts the selected machines whose images the trust metadata allows. Fails if it denies all of them.
pub(super) async fn start_stopped_machines(
    host: &ProviderHost,
    selection: &MachineSelection,
    check: ImageCheck,
) -> Result<(), ClientError> {
    let (provider, section) = (&host.provider, host.provider.required_section()?);
    let failed = |error| host.failed(&error);
    let (driver, trust) = (host.driver(&section)?, provider.trust(&section, host.cluster)?);
    let managers = ServedManagers::load(provider)?.machines;
    let mut machines = Vec::new();
    for machine in driver.list().map_err(failed)? {
        let name = machine.name.as_str();
        if selection.includes(name, managers.as_deref()) {
            machines.push(machine);
        } else if machine.state == MachineState::Stopped && selection.includes(name, None) {
            let path = ServedManagers::path(provider);
            send(&Info(format!(
                "{name} is in quarantine or no longer a manager; if no quorum forms without it and you trust it, delete {}",
                path.display()
            )));
        }
    }
    let stopped = Vec::from_iter(
        machines
            .iter()
            .filter(|machine| machine.state == MachineState::Stopped),
    );
    let metadata = match check {
        ImageCheck::Verify if !stopped.is_empty() => Some(Box::pin(newest_metadata(host, &trust)).await?),
        ImageCheck::Verify | ImageCheck::Skip => None,
    };
    let mut denied = 0;
    for machine in stopped {
        // Expired metadata is accepted, because only a running cluster can renew it.
        let verify = |files| {
            let image = provider.image_records().image_of(&machine.name)?;
            trust.check(files, image.as_ref(), MetadataFreshness::Any)
        };
        let verified = metadata.as_ref().map_or(Ok(()), verify);
        denied += usize::from(verified.is_err());
        match verified.and_then(|()| {
            driver
                .create(&CreateRequest::start(machine.name.clone(), machine.epoch))
                .map_err(failed)
        }) {
            Ok(_) => send(&Info(format!("started the stopped machine {}", machine.name))),
            // The other machines may be enough for a quorum, and then the cluster replaces this one.
            Err(error) => send(&Warning(format!(
                "warning: could not start {}: {}",
                machine.name,
                error.reason()
            ))),
        }
    }
    if denied == 0 {
        return Ok(());
    }
    let help = "if the cluster needs these machines, name another image in the cluster file, and pass --skip-image-check";
    if denied < machines.len() {
        send(&Info(help.to_owned()));
        return Ok(());
    }
    let reason = "the images of all its machines are denied";
    Err(ClientError::new(
        Code::OsImageDenied,
        format!("provider {}", provider.name),
        reason,
        help,
    ))
}

/// Returns the managers' current trust metadata, or else the last metadata that the provider has verified.
async fn newest_metadata(
    host: &ProviderHost,
    trust: &ProviderTrustStore,
) -> Result<MetadataFiles, ClientError> {
    let provider = &host.provider;
    let images = provider.image_records().images()?;
    let update = async { trust.update(host.connect()?, &images).await };
    let reason = match timeout(METADATA_TIMEOUT, update).await {
        Ok(Ok(files)) => return Ok(files),
        Ok(Err(error)) => error.reason().to_owned(),
        Err(_) => "the managers do not respond".to_owned(),
    };
    send(&Info(format!(
        "checking the images against the trust metadata that provider {} last verified: {reason}",
        provider.name
    )));
    trust.last_verified()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_machines_that_the_cluster_allows_are_selected() {
        let managers = MachineSelection::Managers {
            groups: vec!["main".to_owned()],
        };
        let named = MachineSelection::Named(vec!["main-web-c".to_owned()]);
        let stored = ["main-a".to_owned()];
        for (selection, stored, expected) in [
            (&managers, Some(&stored[..]), [true, false, false]),
            (&managers, None, [true, true, false]),
            (&named, Some(&stored[..]), [false, false, true]),
        ] {
            let selected = ["main-a", "main-b", "main-web-c"].map(|name| selection.includes(name, stored));
            assert_eq!(selected, expected, "{selection:?}");
        }
    }
}
