//! `cluster down`: destroys the machines of a cluster that `cluster up` has created, and removes its files from this host.
//!
//! The command asks the drivers for the machines, so it needs no quorum. It removes the state directory last, so it can be
//! run again after a failure.

use bulkhead_client::trust::pin::PinnedTrustMetadata;
use bulkhead_proto::ClusterId;
use bulkhead_proto::wire::{Instance, Volume};
use bulkhead_providers::Machine;

use super::up::select_context;
use crate::app::{CliInvocation, ObjectName};
use crate::error::{CliError, Code};
use crate::machines::cluster_file::{ClusterFileArgs, ClusterFileScope};
use crate::machines::provider_error;
use crate::machines::state::{ClusterStateDirectory, ProviderDirectory};
use crate::provider::process;

/// Maximum number of machines that shut down at the same time.
const MAX_CONCURRENT_DESTROYS: usize = 16;

pub(super) async fn run(args: &ClusterFileArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let file = args.read(ClusterFileScope::Providers, app)?;
    select_context(&file, app)?;
    let state = ClusterStateDirectory::named(&file.name);
    let _lock = state.lock()?;
    let Some(cluster) = state.record()?.map(|record| record.cluster_id()) else {
        app.info(&format!(
            "'cluster up' has not created a cluster named {} on this host; nothing to do",
            file.name
        ));
        // A provider that an administrator runs here has its credential in the same directory.
        return if state.providers()?.is_empty() {
            state.remove()
        } else {
            Ok(())
        };
    };
    let providers = state.providers()?;
    let context = app.contexts().find(Some(&file.name)).ok();
    // A context without a key is left from an interrupted `cluster up`.
    let context = context.filter(|context| match context.summary() {
        Ok(key) => key.subject.cluster == cluster,
        Err(_) => !context.key_file().exists(),
    });
    let contents = match &context {
        Some(_) => Box::pin(list_contents(app)).await.ok(),
        None => None,
    };
    let loss = match &contents {
        Some((instances, volumes)) => {
            check_all_are_local(instances, &providers)?;
            match Vec::from_iter(volumes.iter().map(|volume| volume.name.as_str()))
                .join(", ")
                .as_str()
            {
                "" => "It has no volumes".to_owned(),
                names => format!("These volumes will be lost: {names}"),
            }
        }
        None => "The managers cannot list its volumes, and all of them will be lost".to_owned(),
    };
    app.confirm(&format!(
        "Destroy the cluster {} with all its machines? {loss}.",
        file.name
    ))?;
    for (name, _) in file
        .providers
        .iter()
        .filter(|(_, section)| section.is_remote && contents.is_none())
    {
        app.print_stderr(&format!(
            "warning: provider {name} is remote; destroy its machines on its host"
        ));
    }

    for provider in &providers {
        process::stop(provider).await?;
    }
    for provider in &providers {
        destroy_machines(app, provider, cluster)?;
    }
    if let Some(context) = context {
        app.contexts().remove(&context.name)?;
    }
    PinnedTrustMetadata::load(&app.environment.config, &cluster.to_string())?.delete()?;
    state.remove()?;
    app.show_name(&ObjectName::local(&file.name))
}

async fn list_contents(app: &CliInvocation<'_>) -> Result<(Vec<Instance>, Vec<Volume>), CliError> {
    let mut connection = app.connect()?;
    Ok((connection.all().await?, connection.all().await?))
}

/// Fails if a provider on another host has a machine, which nothing could destroy once the managers are gone.
fn check_all_are_local(instances: &[Instance], local: &[ProviderDirectory]) -> Result<(), CliError> {
    for instance in instances {
        let provider = instance
            .template
            .as_ref()
            .map_or("", |template| &template.provider);
        if local.iter().all(|directory| directory.name != provider) {
            let reason =
                format!("the machine belongs to the provider {provider}, which runs on another host");
            let help = "first remove that provider's groups with 'bulkhead group destroy'";
            return Err(CliError::new(
                Code::InUse,
                format!("instance {}", instance.name),
                reason,
                help,
            ));
        }
    }
    Ok(())
}

fn destroy_machines(
    app: &mut CliInvocation<'_>,
    provider: &ProviderDirectory,
    cluster: ClusterId,
) -> Result<(), CliError> {
    // `cluster up` stores the section before it creates a machine.
    let Some(section) = provider.section()? else {
        return Ok(());
    };
    let failed = |error| provider_error(&provider.name, &error);
    let driver = provider.driver(&section, cluster)?;
    for batch in driver.list().map_err(failed)?.chunks(MAX_CONCURRENT_DESTROYS) {
        let results: Vec<_> = std::thread::scope(|scope| {
            let spawn = |machine: &Machine| {
                let (driver, name) = (driver.clone(), machine.name.clone());
                scope.spawn(move || driver.destroy(&name))
            };
            let threads = Vec::from_iter(batch.iter().map(spawn));
            threads
                .into_iter()
                .map(|thread| thread.join().expect("drivers do not panic"))
                .collect()
        });
        for (machine, result) in batch.iter().zip(results) {
            result.map_err(failed)?;
            app.info(&format!("destroyed {}", machine.name));
        }
    }
    Ok(())
}
