//! `backup restore --all-lost` and `--drill`: restore a cluster onto new machines.
//!
//! The manager restores the state and the images atomically, and the leader then restores the volumes. Every other step
//! checks whether it is done, so the command can be repeated.

use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_proto::wire::{Cluster, DisasterRecovery, Phase, RestoreOptions};
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, RestoreArgs, publish_newer_trust_metadata, send_backup, volumes};
use crate::app::{CliInvocation, ObjectName};
use crate::client::daemon;
use crate::commands::backup::source::BackupSourceArgs;
use crate::commands::cluster::{admin_name, become_admin, print_context_notice};
use crate::commands::host::setup::{self, NodeSetupArgs};
use crate::error::{CliError, Code};
use crate::output::text;

const SUBJECT: &str = "backup restore";
/// Timeout for the rotation of the key ring and the root CA, which waits for no other node.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) async fn restore(
    source: &BackupSourceArgs,
    options: RestoreArgs,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let is_packaged = app.global.socket.is_none();
    if is_packaged {
        setup::require_socket_for(options.addresses.listen.as_ref().map(|_| "--listen"))?;
        setup::require_socket_for(options.admin.as_ref().map(|_| "--admin"))?;
        setup::require_socket_for(app.global.context.as_ref().map(|_| "--context"))?;
    }
    let node = NodeSetupArgs::for_restore(options.addresses.advertise.clone(), options.name.as_deref())?;
    let (backup, key) = source.open(app)?;
    let (cluster_id, backup_at) = (backup.header.cluster_id.clone(), backup.header.at);
    if !backup.header.images {
        app.print_stderr(
            "warning: the backup does not include images; push them again, and deploy the stacks",
        );
    }
    let addresses = if is_packaged {
        Box::pin(setup::start_first_manager(SUBJECT, &node, app)).await?
    } else if daemon::local_status(&app.connect_daemon()?).await?.phase() == Phase::Uninitialized {
        Some(options.addresses.resolve()?)
    } else {
        None
    };
    let is_repeated = addresses.is_none();
    if let Some((listen, advertise)) = addresses {
        app.info(&format!(
            "restoring cluster {} from its backup of {}",
            text::id(&cluster_id),
            text::date(backup_at)
        ));
        if !options.drill {
            app.confirm("This cluster will write to the original's repositories, unlike a --drill. Is the original gone?")?;
        }
        let manager = app.connect_daemon()?;
        let request = RestoreOptions {
            recovery_key: key.to_wire(),
            listen,
            advertise,
            name: options.name.unwrap_or_default(),
            forget: options.forget.clone(),
            user_id: text::new_id().to_vec(),
            user_name: admin_name(options.admin.as_deref(), app),
            all_lost: true,
            is_drill: options.drill,
            ..RestoreOptions::default()
        };
        if is_packaged {
            // As after `init`, root uses the local socket.
            send_backup(&manager, request, backup).await?;
        } else {
            let send =
                async |user_csr| send_backup(&manager, RestoreOptions { user_csr, ..request }, backup).await;
            Box::pin(become_admin(app, send, |response| response.user.clone())).await?;
            print_context_notice(app);
        }
    }
    // Use a new connection: one that was opened before the cluster existed does not serve its API.
    let mut manager = app.connect_daemon()?;
    let cluster = manager.all::<Cluster>().await?.pop().unwrap_or_default();
    // The latest snapshot may have changed since the first attempt.
    let is_latest = source.file.is_none() && source.snapshot.is_none();
    let is_requested = |recovery: &&DisasterRecovery| {
        cluster.id == cluster_id
            && recovery.is_drill == options.drill
            && (is_latest || recovery.backup_at == backup_at)
    };
    let Some(recovery) = ongoing_recovery(&cluster, text::now_ms()).filter(is_requested) else {
        let reason = "this manager already belongs to a cluster, which this command has not restored";
        let help = "use a new server, or give up that cluster with 'bulkhead cluster leave --force'";
        return Err(CliError::new(Code::AlreadyMember, SUBJECT, reason, help));
    };
    if is_repeated && !options.forget.is_empty() {
        let help = "repeat the command without it; the --forget of the first attempt is in effect";
        return Err(CliError::new(
            Code::BadField,
            "--forget",
            "the state has already been restored",
            help,
        ));
    }
    let when = text::from_now(recovery.backup_at);
    let verb = if is_repeated { "has already been" } else { "was" };
    app.info(&format!(
        "the cluster {verb} restored to its state of {when}; replacing its keys"
    ));
    wait_for_new_keys(&mut manager).await?;
    Box::pin(publish_newer_trust_metadata(app)).await?;
    describe(recovery, app);
    Box::pin(volumes::start_empty(&mut manager, &options.start_empty, app)).await?;
    if is_packaged {
        Box::pin(setup::finish_first_node(&node, app)).await?;
    } else {
        app.info(
            "next: run 'bulkhead join --restore' on each worker, with a token from 'bulkhead cluster join-token create --role \
             worker --for-node NAME'",
        );
        let own = daemon::local_status(&manager).await?;
        app.show_name(&ObjectName::new(&own.node_id, &own.name))?;
    }
    Box::pin(volumes::wait(&mut manager, app)).await
}

/// Returns the recovery that a repeated command continues. Later, its success would falsely suggest another restore.
fn ongoing_recovery(cluster: &Cluster, now_ms: i64) -> Option<&DisasterRecovery> {
    let recovery = cluster.disaster_recovery.as_ref();
    recovery.filter(|recovery| recovery.epoch == cluster.epoch && now_ms < cluster.reenroll_until)
}

/// Waits until the cluster has replaced the keys that were on the lost machines. That invalidates earlier join tokens.
async fn wait_for_new_keys(manager: &mut ApiConnection) -> Result<(), CliError> {
    let deadline = Instant::now() + ROTATION_TIMEOUT;
    while manager.status().await?.is_rotating_keys {
        if Instant::now() >= deadline {
            let reason = format!(
                "the root CA has not been rotated after {} s",
                ROTATION_TIMEOUT.as_secs()
            );
            let help = "see 'bulkhead ca status' and the manager's log, and repeat the command";
            return Err(CliError::new(Code::NotReady, SUBJECT, reason, help));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Prints what the administrator must know about the restored nodes and users.
fn describe(recovery: &DisasterRecovery, app: &mut CliInvocation<'_>) {
    let mut names = Vec::from_iter(recovery.lost_nodes.iter().map(|node| node.name.as_str()));
    names.sort_unstable();
    app.info(&format!(
        "a server with the name of a lost worker gets its labels and volumes: {}",
        names.join(", ")
    ));
    app.info("users that were removed after the backup have access again; check 'bulkhead user ls'");
}
