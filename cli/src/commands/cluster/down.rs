//! `cluster down`: destroys the machines of a cluster that `cluster up` has created, and removes its files from this host and its providers' hosts.
//!
//! The command asks the drivers for the machines, so it needs no quorum. It removes the state directory last, so it can be
//! run again after a failure.

use bulkhead_client::trust::pin::PinnedTrustMetadata;
use bulkhead_proto::wire::{Instance, Volume};
use bulkhead_providers::control::ControlRequest;

use super::up::select_context;
use crate::app::{CliInvocation, ObjectName};
use crate::client::provider::{ProviderLocation, ProviderSession};
use crate::error::{CliError, Code};
use crate::machines::cluster_file::{ClusterFileArgs, ClusterFileScope};
use crate::machines::state::ClusterStateDirectory;

pub(super) async fn run(args: &ClusterFileArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let file = args.read(ClusterFileScope::Providers, app)?;
    select_context(&file, app)?;
    let state = ClusterStateDirectory::named(&file.name);
    let _lock = state.lock()?;
    let Some(mut record) = state.record()? else {
        if state.owner()?.is_some() && !state.provider_hosts()?.is_empty() {
            return Err(CliError::new(
                Code::InUse,
                format!("cluster {}", file.name),
                "this host runs one of its providers, but 'cluster up' has created it from another host",
                "run the command on that host",
            ));
        }
        // A provider that an administrator runs here has its credential in the same directory.
        if state.providers()?.is_empty() {
            state.remove()?;
        }
        return Err(CliError::new(
            Code::NotFound,
            format!("cluster {}", file.name),
            "this user has no record of it on this host, so no machine was destroyed",
            "if the cluster still exists, run the command as the user and on the host that ran 'cluster up'",
        ));
    };
    let (cluster, mut providers) = (record.cluster_id(), Vec::new());
    state.check_owner(cluster)?;
    // Nothing is destroyed unless every host responds.
    for (name, host) in &state.provider_hosts()? {
        let location = ProviderLocation {
            cluster_name: &file.name,
            cluster,
            name,
            host: host.as_deref(),
        };
        providers.push(Box::pin(ProviderSession::open(app, location, None)).await?);
    }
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
            check_none_is_remote(instances, &providers)?;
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

    for provider in &mut providers {
        provider.execute(app, ControlRequest::Stop).await?;
    }
    for provider in &mut providers {
        provider.execute(app, ControlRequest::DestroyMachines).await?;
        if record.hosts.remove(&provider.name).is_some() {
            state.save_record(&record)?;
            provider.execute(app, ControlRequest::RemoveFiles).await?;
        }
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

/// Fails if a remote provider has a machine, which nothing could destroy once the managers are gone.
fn check_none_is_remote(instances: &[Instance], sessions: &[ProviderSession]) -> Result<(), CliError> {
    for instance in instances {
        let provider = instance
            .template
            .as_ref()
            .map_or("", |template| &template.provider);
        if sessions.iter().all(|session| session.name != provider) {
            let reason =
                format!("the machine belongs to the provider {provider}, which 'cluster up' has not set up");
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
