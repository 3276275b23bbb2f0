//! Starts a provider's stopped machines for `cluster up`. After a reboot of this host, no manager runs that could order it.

use std::time::Duration;

use bulkhead_proto::ClusterId;
use bulkhead_providers::trust::provider::ProviderTrustStore;
use bulkhead_providers::{CreateRequest, MachineState};
use bulkhead_trust::{MetadataFiles, MetadataFreshness};
use tokio::time::timeout;

use crate::app::CliInvocation;
use crate::error::{CliError, Code};
use crate::machines::cluster_file::ProviderSection;
use crate::machines::provider_error;
use crate::machines::state::ProviderDirectory;

/// How long the managers have to send the current trust metadata.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the image of a stopped machine is verified.
#[derive(Debug, Clone, Copy)]
pub(super) enum ImageCheck {
    Verify,
    Skip,
}

/// Starts the stopped machines whose images the trust metadata allows. Fails if it denies all machines of the provider.
pub(super) async fn start_stopped_machines(
    app: &mut CliInvocation<'_>,
    provider: &ProviderDirectory,
    section: &ProviderSection,
    cluster: ClusterId,
    check: ImageCheck,
) -> Result<(), CliError> {
    let failed = |error| provider_error(&provider.name, &error);
    let (driver, trust) = (
        provider.driver(section, cluster)?,
        provider.trust(section, cluster)?,
    );
    let machines = driver.list().map_err(failed)?;
    let stopped = Vec::from_iter(
        machines
            .iter()
            .filter(|machine| machine.state == MachineState::Stopped),
    );
    let metadata = match check {
        ImageCheck::Verify if !stopped.is_empty() => {
            Some(Box::pin(newest_metadata(app, provider, &trust)).await?)
        }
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
            Ok(_) => app.info(&format!("started the stopped machine {}", machine.name)),
            // The other machines may be enough for a quorum, and then the cluster replaces this one.
            Err(error) => app.print_stderr(&format!(
                "warning: could not start {}: {}",
                machine.name,
                error.reason()
            )),
        }
    }
    if denied == 0 {
        return Ok(());
    }
    let help = "if the cluster needs these machines, name another image in the cluster file, and pass --skip-image-check";
    if denied < machines.len() {
        app.info(help);
        return Ok(());
    }
    let reason = "the images of all its machines are denied";
    Err(CliError::new(
        Code::OsImageDenied,
        format!("provider {}", provider.name),
        reason,
        help,
    ))
}

/// Returns the managers' current trust metadata, or else the last metadata that the provider has verified.
async fn newest_metadata(
    app: &mut CliInvocation<'_>,
    provider: &ProviderDirectory,
    trust: &ProviderTrustStore,
) -> Result<MetadataFiles, CliError> {
    let images = provider.image_records().images()?;
    let reason = match timeout(METADATA_TIMEOUT, trust.fetch(app.connect()?, &images)).await {
        Ok(Ok(files)) => return Ok(files),
        Ok(Err(error)) => error.reason().to_owned(),
        Err(_) => "the managers do not respond".to_owned(),
    };
    app.info(&format!(
        "checking the images against the trust metadata that provider {} last verified: {reason}",
        provider.name
    ));
    trust.last_verified()
}
