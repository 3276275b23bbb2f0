//! `backup restore` and `cluster recover`: disaster recovery after the loss of all managers or of their
//! quorum.

mod disaster;
mod volumes;

use std::time::Duration;

use bulkhead_client::Client;
use bulkhead_client::connection::{ApiConnection, READ_LOG_HINT, call_once};
use bulkhead_client::trust::SigningSession;
use bulkhead_proto::wire::{
    Phase, RecoverRequest, RecoverResponse, RecoverySummary, RestoreOptions, RestoreRequest, RestoreResponse,
    restore_request::Message,
};
use clap::Args;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;

use super::source::{BackupSourceArgs, OpenedBackup};
use crate::app::{CliInvocation, ObjectName};
use crate::client::daemon::{self, DaemonKind};
use crate::commands::cluster::{
    ManagerAddressArgs, admin_name, become_admin, connect_empty_manager, print_context_notice,
};
use crate::error::{CliError, Code};
use crate::output::text;

/// Timeout for a restore, which downloads the whole backup with its images, creates a store and elects a leader.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);
/// Timeout for the request that starts `cluster recover`. The manager only reads its state before it
/// responds.
const RECOVER_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a recovery, in which the manager stops its old Raft member, reads the Raft log and starts a new member.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The settings of the manager that restores a backup.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// All nodes are lost: make this server the first node, and restore the volumes from their repositories. The command
    /// waits for them while you join the other servers
    #[arg(long, group = "disaster")]
    all_lost: bool,
    /// Like --all-lost, while the original cluster still runs. The copy never creates or prunes backups, and calls no
    /// webhook or ACME authority
    #[arg(long, group = "disaster")]
    drill: bool,
    /// Give this service empty volumes in place of those that have no backup, such as its image's VOLUME; may be repeated
    #[arg(long, value_name = "SERVICE", requires = "disaster")]
    start_empty: Vec<String>,
    #[command(flatten)]
    addresses: ManagerAddressArgs,
    /// Name of this node [default: that of this server's worker, or the host name]
    #[arg(long)]
    name: Option<String>,
    /// Your user name, as an administrator [default: your login name on this machine]
    #[arg(long, value_name = "NAME")]
    admin: Option<String>,
    /// Untrusted node or user that must not rejoin, by name or full ID; may be repeated. Revokes the site certificates
    /// whose keys the node had
    #[arg(long, value_name = "NODE")]
    forget: Vec<String>,
}

/// Flags of `cluster recover`.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// Untrusted node or user that must not rejoin, by name or full ID; may be repeated. Revokes the site certificates
    /// whose keys the node had
    #[arg(long, value_name = "NODE")]
    forget: Vec<String>,
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn restore(
    source: &BackupSourceArgs,
    options: RestoreArgs,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    if options.all_lost || options.drill {
        return Box::pin(disaster::restore(source, options, app)).await;
    }
    let (listen, advertise) = options.addresses.resolve()?;
    // Validate what can be checked locally before changing anything.
    let (backup, key) = source.open(app)?;
    let header = backup.header.clone();
    let help = "restore on a manager with an empty --data directory; for a manager that still has its data, try \
     'bulkhead cluster recover'";
    let connection = connect_empty_manager(app, "backup restore", help).await?;
    let is_packaged = app
        .global
        .socket
        .as_ref()
        .is_none_or(|socket| *socket == DaemonKind::Manager.socket());
    let local_worker = match is_packaged {
        true => DaemonKind::Worker.membership().await,
        false => None,
    };
    let worker_name = local_worker
        .filter(|worker| worker.cluster_id == header.cluster_id)
        .map(|worker| worker.name);
    let requested_name = options.name.clone().or_else(|| worker_name.clone());
    let has_worker = worker_name.is_some() && requested_name == worker_name;
    let restore = async |user_csr| {
        let restore_options = RestoreOptions {
            recovery_key: key.to_wire(),
            listen,
            advertise: advertise.clone(),
            name: requested_name.unwrap_or_default(),
            has_worker,
            forget: options.forget,
            user_csr,
            user_id: text::new_id().to_vec(),
            user_name: admin_name(options.admin.as_deref(), app),
            ..RestoreOptions::default()
        };
        send_backup(&connection, restore_options, backup).await
    };
    let restored = become_admin(app, restore, |response| response.user.clone()).await?;
    app.show_name(&ObjectName::new(&restored.node_id, &restored.name))?;
    let summary = restored.summary.unwrap_or_default();
    let when = text::from_now(header.at);
    let index = summary.from_index;
    let name = restored.name;
    app.info(&format!(
        "the cluster was restored to its state of {when} (index {index}); {name} is its only manager"
    ));
    print_context_notice(app);
    let roots = restored.user.unwrap_or_default().roots;
    let root = roots
        .first()
        .map_or_else(String::new, |der| super::file::root(der));
    app.info(&format!("its root CA is {root}"));
    print_consequences(app, &summary);
    app.print_stderr(
        "warning: the backup cannot tell which nodes and users were removed later, and they have access again. Check 'bulkhead \
         node ls' and 'bulkhead user ls'. If a manager was removed later and is not trusted, restore again with --forget MANAGER: \
         it could otherwise pose as a worker",
    );
    match (has_worker, summary.workers.contains(&name)) {
        (false, true) if is_packaged => app.info("to start this server's worker again, run 'sudo bulkhead init'"),
        (true, false) => app.info(&format!(
            "the restored cluster does not list this server's worker; create its join token with --add-to-node {name}, instead of \
             --for-node"
        )),
        _ => {}
    }
    Box::pin(publish_newer_trust_metadata(app)).await?;
    if !header.images {
        app.info(
            "the backup does not include images; push them again, or the tasks that need them stay pending",
        );
    }
    if header.volumes > 0 {
        app.info(
            "volumes are unchanged; 'bulkhead backup restore --volume' restores those whose nodes were lost",
        );
    }
    app.info(&format!(
        "workers reconnect at the previous managers' addresses; if {advertise} is not one of them, run \
         'bulkhead node update NAME --manager {advertise}' on each worker's machine"
    ));
    app.info(
        "a worker that has joined or has seen a root CA rotation since the backup does not return by itself. When the root CA \
         has been rotated, in about a minute, run 'sudo bulkhead join TOKEN' on it, with a token from 'bulkhead cluster join-token create \
         --role worker --for-node NAME'. For the workers of a node group, run 'bulkhead group rejoin GROUP' instead",
    );
    app.info("the workers of a node group return only after its provider has logged in again: 'bulkhead user token PROVIDER'");
    app.info(
        "next: a root CA rotation starts automatically ('bulkhead ca status'); create a backup when \
     it is complete,",
    );
    app.info("      and add managers: 'bulkhead cluster join-token create --role manager'");
    Ok(())
}

/// Has the empty `manager` restore `backup`. The manager rejects a backup that ends early.
async fn send_backup(
    manager: &ApiConnection,
    options: RestoreOptions,
    mut backup: OpenedBackup,
) -> Result<RestoreResponse, CliError> {
    let (requests, received) = mpsc::channel(1);
    let (report, mut read_error) = oneshot::channel();
    // The runtime would wait for a blocking task at the exit, and restic may retry for minutes.
    std::thread::spawn(move || {
        let mut message = Message::Options(options);
        while requests
            .blocking_send(RestoreRequest {
                message: Some(message),
            })
            .is_ok()
        {
            message = match backup.next_chunk() {
                Ok(Some(chunk)) => Message::Data(chunk),
                Ok(None) => return,
                Err(error) => {
                    let _ = report.send(error); // the call may have failed first
                    return;
                }
            };
        }
    });
    let mut local = manager.local();
    let call = local.restore(ReceiverStream::new(received));
    let restored = call_once("backup restore", RESTORE_TIMEOUT, READ_LOG_HINT, call).await;
    restored.map_err(|error| read_error.try_recv().unwrap_or(error))
}

/// Publishes the signatures and revocations that this machine has seen since the backup. The cluster is restored even if it
/// rejects them.
async fn publish_newer_trust_metadata(app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    // Use a new connection: one that was opened before the cluster existed does not serve its API.
    let client = Client {
        connection: app.connect_daemon()?,
        config: app.environment.client_config(),
    };
    let remedy = "run 'bulkhead trust renew' on the machine that signed last";
    match SigningSession::publish_after_restore(&client, app).await {
        Ok(true) => app.info("published the trust metadata of this machine that is newer than the backup"),
        Ok(false) => app.info(&format!(
            "if key holders have signed or revoked anything since the backup, {remedy}"
        )),
        Err(error) => app.print_stderr(&format!(
            "warning: the trust metadata that is newer than the backup was not published: {}; {remedy}",
            error.reason()
        )),
    }
    Ok(())
}

/// The result of `cluster recover`.
#[derive(Serialize)]
struct RecoveryResult<'a> {
    cluster_id: String,
    /// The name of the only manager.
    manager: &'a str,
    dry_run: bool,
    removed_managers: &'a [String],
    forgotten: &'a [String],
    workers: &'a [String],
}

impl<'a> RecoveryResult<'a> {
    fn new(cluster_id: &[u8], manager: &'a str, dry_run: bool, summary: &'a RecoverySummary) -> Self {
        Self {
            cluster_id: text::id(cluster_id),
            manager,
            dry_run,
            removed_managers: &summary.managers,
            forgotten: &summary.forgotten,
            workers: &summary.workers,
        }
    }
}

pub(crate) async fn recover(options: RecoverArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let manager = app.connect_daemon()?;
    let preview = request_recovery(&manager, &options.forget, true).await?;
    let summary = preview.summary.unwrap_or_default();
    let id = text::id(&preview.cluster_id);
    let name = preview.name;
    let index = summary.from_index;
    app.info(&format!(
        "cluster {id} would continue with {name} as its only manager, from index {index} plus any further \
         entries in its log"
    ));
    print_consequences(app, &summary);
    let (warning, question) = if summary.managers.is_empty() {
        (
            "if this manager is a clone or an old snapshot, all later changes will be lost, and the workers will stop \
             the tasks that it does not know. If the original can still be started, do that instead. After the \
             recovery, make sure that it never runs again",
            "Permanently continue with this manager's state?",
        )
    } else {
        (
            "changes that only the lost managers had committed will be lost. If a majority of the managers \
             can still be started, do that instead. After the recovery, make sure that they never run again: \
             they would form a separate cluster (split brain)",
            "Permanently continue without the lost managers?",
        )
    };
    app.info(warning);
    if options.dry_run {
        return app.show(String::new, || {
            RecoveryResult::new(&preview.cluster_id, &name, true, &summary)
        });
    }
    app.confirm(question)?;
    let response = request_recovery(&manager, &options.forget, false).await?;
    let recovered = response.summary.unwrap_or_default();
    let epoch = recovered.epoch;
    let name = response.name;
    wait_for_recovery(&manager, epoch).await?;
    let result = RecoveryResult::new(&response.cluster_id, &name, false, &recovered);
    app.show(|| format!("{}\n", result.cluster_id), || &result)?;
    app.info(&format!(
        "the cluster is up at epoch {epoch}; {name} is its only manager"
    ));
    app.info(
        "next: add managers ('bulkhead cluster join-token create --role manager'), each with an empty \
         data directory;",
    );
    app.info("      a root CA rotation starts automatically: 'bulkhead ca status'");
    Ok(())
}

async fn request_recovery(
    manager: &ApiConnection,
    forget: &[String],
    dry_run: bool,
) -> Result<RecoverResponse, CliError> {
    let forget = forget.to_vec();
    let call = async { manager.local().recover(RecoverRequest { dry_run, forget }).await };
    call_once("cluster recover", RECOVER_REQUEST_TIMEOUT, READ_LOG_HINT, call).await
}

/// Waits until the manager is ready after `cluster recover`. A recovery increments the cluster epoch, so the
/// recovery has failed if the manager restarts with the old epoch.
async fn wait_for_recovery(manager: &ApiConnection, epoch: u64) -> Result<(), CliError> {
    let until = Instant::now() + RECOVER_TIMEOUT;
    let help = "see the manager's log for the cause; 'bulkhead health --socket' shows its state";
    while Instant::now() < until {
        // The manager does not respond while it restarts its server.
        if let Ok(status) = daemon::local_status(manager).await
            && status.phase() == Phase::Member
        {
            if status.epoch != epoch {
                let reason = "the recovery failed, and the manager is unchanged";
                return Err(CliError::new(Code::Internal, "cluster recover", reason, help));
            }
            if status.ready {
                return Ok(());
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    let reason = format!("the manager is not ready after {} s", RECOVER_TIMEOUT.as_secs());
    Err(CliError::new(Code::NotReady, "cluster recover", reason, help))
}

/// Prints the consequences of the restore or recovery for the other nodes.
fn print_consequences(app: &mut CliInvocation<'_>, summary: &RecoverySummary) {
    let lists = [&summary.managers, &summary.forgotten, &summary.workers];
    let [managers, forgotten, workers] = lists.map(|names| names.join(", "));
    if !managers.is_empty() {
        app.info(&format!(
            "permanently removed: the managers {managers}; each can join again with a join token and an \
             empty data directory"
        ));
    }
    if !forgotten.is_empty() {
        app.info(&format!("removed, with their keys revoked: {forgotten}"));
    }
    if summary.new_root {
        let notice = "the root CA is new, because its external signer does not know this manager; every node must join \
         again with a join token";
        app.info(&text::joined(&[notice, &workers], ": the workers and standbys "));
    } else if !workers.is_empty() && summary.reenroll_until == 0 {
        app.info(&format!(
            "expected to reconnect: {workers}; a manager is forgotten, so workers whose key is newer than the restored \
             state must join again"
        ));
    } else if !workers.is_empty() {
        let until = text::date(summary.reenroll_until);
        app.info(&format!(
            "expected to reconnect: {workers}; workers whose key is newer than the restored state \
             can do so only until {until}; 'bulkhead node ls' shows which are ready"
        ));
    }
    if summary.join_tokens > 0 {
        app.info(&format!("revoked: {} join tokens", summary.join_tokens));
    }
}
