//! The subcommands of `backup` that ask the leader to run an operation of a backup job, and follow its progress.

use bulkhead_client::backup::{describe_target, find_job, wait_for_restore, wait_for_task};
use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::service::newest;
use bulkhead_client::volume::signing::VolumePermitSigner;
use bulkhead_proto::stack_name;
use bulkhead_proto::wire::{
    BackupKind, BackupOperation, BackupResult, Node, RunBackupRequest, Service, Volume,
};
use clap::Args;

use super::list::SnapshotJson;
use crate::app::{CliInvocation, ObjectName};
use crate::args::parsers::file_name;
use crate::client::wait::{self, WaitOptions, WaitTimeout};
use crate::commands::volume::current_node;
use crate::error::{CliError, Code};
use crate::output::{lines, text};

/// The flags that select backup jobs.
#[derive(Debug, Args)]
#[group(id = "target", multiple = false)]
pub(crate) struct BackupTargetArgs {
    /// Use the scheduled backups of this volume; may be repeated
    #[arg(long = "volume", value_name = "VOLUME", value_parser = file_name)]
    pub(super) volumes: Vec<String>,
    /// Use the scheduled backups of the cluster
    #[arg(long)]
    cluster: bool,
}

impl BackupTargetArgs {
    /// Returns the names of the volumes. An empty name stands for the cluster.
    pub(super) fn names(&self) -> Vec<&str> {
        self.volumes
            .iter()
            .map(String::as_str)
            .chain(self.cluster.then_some(""))
            .collect()
    }
}

/// The flags of an operation that the leader carries out.
#[derive(Debug, Args)]
// The duration depends on the amount of data.
#[command(mut_arg("wait_timeout", |flag| flag.default_value("0")))]
pub(crate) struct OperationArgs {
    /// Stop this operation instead of starting it
    #[arg(long, conflicts_with_all = ["detach", "wait_timeout"])]
    cancel: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

/// The IDs of the flags in [`OperationArgs`].
pub(super) const OPERATION_FLAGS: [&str; 3] = ["cancel", "detach", "wait_timeout"];

/// What a command asks of a job. An empty snapshot ID stands for the latest snapshot.
#[derive(Clone, Copy)]
pub(super) enum JobAction<'a> {
    BackUp,
    Prune,
    List,
    Verify { snapshot: &'a str },
    Restore { snapshot: &'a str },
}

/// A request to the job of one volume, or of the cluster.
pub(super) struct JobOperation {
    /// Empty for the cluster.
    pub(super) volume: String,
    stack: String,
    request: RunBackupRequest,
}

impl JobOperation {
    /// Returns an operation for each of `volumes`. Fails if one of them has no job.
    pub(super) async fn prepare(
        connection: &mut ApiConnection,
        volumes: &[&str],
        action: JobAction<'_>,
    ) -> Result<Vec<Self>, CliError> {
        let services: Vec<Service> = connection.all().await?;
        let stored: Vec<Volume> = connection.all().await?;
        volumes
            .iter()
            .map(|volume| Self::new(&services, &stored, volume, action))
            .collect()
    }

    fn new(
        services: &[Service],
        stored: &[Volume],
        volume: &str,
        action: JobAction<'_>,
    ) -> Result<Self, CliError> {
        let (kind, operation, snapshot) = match action {
            JobAction::BackUp => (backup_kind(volume), BackupOperation::Run, ""),
            JobAction::Prune => (BackupKind::Prune, BackupOperation::Run, ""),
            JobAction::List => (backup_kind(volume), BackupOperation::List, ""),
            JobAction::Verify { snapshot } => (backup_kind(volume), BackupOperation::Verify, snapshot),
            JobAction::Restore { snapshot } => (backup_kind(volume), BackupOperation::Restore, snapshot),
        };
        let owner = match stored.iter().find(|found| found.name == volume) {
            Some(found) => found.stack.as_str(),
            None => stack_name::prefix(volume).unwrap_or_default(),
        };
        let spec = newest(find_job(services, owner, volume, kind).ok_or_else(|| no_job(volume, kind))?);
        Ok(Self {
            volume: volume.to_owned(),
            stack: spec.stack,
            request: RunBackupRequest {
                request_id: text::new_id().to_vec(),
                job: spec.name,
                operation: operation.into(),
                snapshot: snapshot.to_owned(),
                ..RunBackupRequest::default()
            },
        })
    }

    /// Sends the request. Returns the ID of the task, or for a restore that of the volume.
    pub(super) async fn start(&self, connection: &mut ApiConnection) -> Result<Vec<u8>, CliError> {
        let subject = describe_target(&self.volume);
        let response =
            Box::pin(connection.change(&subject, self.request.clone(), Control::run_backup)).await?;
        Ok(response.id)
    }

    /// Waits for the result of the task `id`.
    pub(super) async fn wait(
        &self,
        app: &mut CliInvocation<'_>,
        connection: &mut ApiConnection,
        id: &[u8],
        timeout: WaitTimeout,
    ) -> Result<BackupResult, CliError> {
        let job = &self.request.job;
        let help = format!("'bulkhead service ps {job}' shows the progress");
        let ended = Box::pin(wait_for_task(connection, job, id, app));
        wait::with_timeout(timeout, &format!("job {job}"), &help, ended).await
    }

    /// Adds the permit that a restore needs at the trust level `services`. It names a node, so the leader cannot choose one.
    async fn sign_permit(&mut self, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
        let mut client = app.client()?;
        let Some(signer) = Box::pin(VolumePermitSigner::open_for_job(&client, app)).await else {
            return Ok(());
        };
        let volume: Volume = client.connection.get(&self.volume).await?;
        if self.request.node.is_empty() {
            self.request.node = current_node(&mut client.connection, &volume).await?;
        }
        let node: Node = client.connection.get(&self.request.node).await?;
        let snapshot = &self.request.snapshot;
        let permit =
            Box::pin(signer.sign_restore(app, &self.stack, &self.volume, &volume, &node, snapshot)).await?;
        self.request.permit = Some(permit);
        Ok(())
    }
}

/// Returns the kind of the job that backs up `volume`, which is empty for the cluster.
pub(super) fn backup_kind(volume: &str) -> BackupKind {
    if volume.is_empty() {
        BackupKind::Cluster
    } else {
        BackupKind::Volume
    }
}

pub(super) fn no_job(volume: &str, kind: BackupKind) -> CliError {
    let reason = match kind {
        BackupKind::Prune => "it has no scheduled backup with 'keep'",
        BackupKind::Volume | BackupKind::Cluster | BackupKind::Unspecified => "it has no scheduled backup",
    };
    let help = "'bulkhead backup ls' lists the full names; x-backup in a stack file, or 'bulkhead backup schedule', adds one";
    CliError::new(Code::NotFound, describe_target(volume), reason, help)
}

/// Backs up, prunes or verifies each target in turn.
pub(super) async fn run(
    app: &mut CliInvocation<'_>,
    target: &BackupTargetArgs,
    action: JobAction<'_>,
    args: &OperationArgs,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    for mut operation in JobOperation::prepare(&mut connection, &target.names(), action).await? {
        operation.request.cancel = args.cancel;
        let id = operation.start(&mut connection).await?;
        let mut snapshot = None;
        if !args.cancel && !args.waiting.detach {
            snapshot = operation
                .wait(app, &mut connection, &id, args.waiting.patience)
                .await?
                .snapshots
                .pop();
        }
        let Some(snapshot) = snapshot else {
            app.show_item_name(&ObjectName::local(&operation.request.job))?;
            continue;
        };
        let (subject, size) = (
            describe_target(&operation.volume),
            text::bytes(snapshot.size_bytes),
        );
        if let JobAction::Verify { .. } = action {
            let age = text::from_now(snapshot.at);
            app.info(&format!(
                "{subject}: the snapshot from {age} was restored to scratch space and verified ({size})"
            ));
            if target.cluster {
                app.info("it was not decrypted; to test the recovery key too, use --repository instead of --cluster");
            }
        } else {
            let added = text::bytes(snapshot.added_bytes);
            app.info(&format!(
                "{subject}: backed up {size}, which added {added} to the repository"
            ));
        }
        app.show_item(
            || lines(std::slice::from_ref(&snapshot.id)),
            || SnapshotJson::new(&operation.volume, &snapshot),
        )?;
    }
    Ok(())
}

/// Replaces volumes with a snapshot. An empty `node` lets the leader choose.
pub(super) async fn restore(
    app: &mut CliInvocation<'_>,
    volumes: &[&str],
    action: JobAction<'_>,
    node: &str,
    args: &OperationArgs,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let operations = JobOperation::prepare(&mut connection, volumes, action).await?;
    if !args.cancel {
        app.confirm(&format!(
            "Replace the current content of {} with the backup?",
            volumes.join(", ")
        ))?;
    }
    // All restores are requested first, so that they continue if the command is interrupted.
    let mut started = Vec::new();
    for mut operation in operations {
        operation.request.cancel = args.cancel;
        node.clone_into(&mut operation.request.node);
        if !args.cancel {
            Box::pin(operation.sign_permit(app)).await?;
        }
        let id = operation.start(&mut connection).await?;
        if !args.cancel {
            app.info(&format!("restoring volume {}", operation.volume));
        }
        started.push((operation.volume, id));
    }
    for (name, mut id) in started {
        if !args.cancel && !args.waiting.detach {
            let help = "'bulkhead volume ls' shows the progress, and --cancel stops the restore";
            let restored = Box::pin(wait_for_restore(&mut connection, &name, &id, app));
            let new_id =
                wait::with_timeout(args.waiting.patience, &format!("volume {name}"), help, restored).await?;
            id = new_id;
        }
        app.show_item_name(&ObjectName::new(&id, name))?;
    }
    Ok(())
}
