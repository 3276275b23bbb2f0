//! The last step of `backup restore --all-lost` and `join --restore`, which brings the volumes back.
//!
//! The servers are set up one after the other, so a command cannot wait for a volume that needs a later one. The command that
//! completes the cluster succeeds only once every volume is back.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::volume::recreate;
use bulkhead_proto::mount::may_use;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{Cluster, DisasterRecovery, Node, Service, Volume};
use tokio::time::{Instant, sleep};

use crate::app::CliInvocation;
use crate::error::{CliError, Code};
use crate::output::text;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which no restore may be able to start. A node that has just joined needs a moment.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of failed attempts after which a command stops waiting for a restore. The leader keeps trying.
const MAX_FAILURES: u32 = 3;

/// Why a volume is not back.
#[derive(Debug, PartialEq, Eq)]
enum Missing {
    Restoring,
    AwaitsServer,
    Blocked(String),
    Failed(String),
    NoBackup,
}

impl Missing {
    fn describe(&self, name: &str) -> String {
        match self {
            Self::Restoring => format!("volume {name} is being restored"),
            Self::AwaitsServer => format!("volume {name} waits for another server"),
            Self::Blocked(reason) => format!("the restore of volume {name} waits: {reason}"),
            Self::Failed(error) => format!("the restore of volume {name} has failed: {error}"),
            Self::NoBackup => format!("volume {name} has no backup, so its services stay pending"),
        }
    }
}

/// The objects that tell how far a recovery is.
#[derive(Default)]
struct RecoveryView {
    recovery: DisasterRecovery,
    nodes: Vec<Node>,
    services: Vec<Service>,
    volumes: Vec<Volume>,
    awaits_servers: bool,
}

impl RecoveryView {
    async fn read(manager: &mut ApiConnection) -> Result<Self, CliError> {
        let cluster = manager.all::<Cluster>().await?.pop().unwrap_or_default();
        let recovery = cluster.disaster_recovery.unwrap_or_default();
        // In the other order, a volume on a node that has just joined would look lost.
        let mut volumes: Vec<Volume> = manager.all().await?;
        let nodes: Vec<Node> = manager.all().await?;
        volumes.retain(|volume| !volume.removing && volume.replaces.is_empty());
        let workers = nodes.iter().filter(|node| node.role().runs_tasks()).count();
        Ok(Self {
            services: manager.all().await?,
            awaits_servers: workers == 0 || recovery.awaits_workers(workers, text::now_ms()),
            recovery,
            nodes,
            volumes,
        })
    }

    /// Returns the names of the services that mount `volume`.
    fn users(&self, volume: &Volume) -> Vec<&str> {
        let specs = self
            .services
            .iter()
            .filter(|service| !service.removing)
            .filter_map(current_spec);
        specs
            .filter(|spec| {
                spec.backup.is_none() && spec.volumes.iter().any(|mount| may_use(mount, &volume.name))
            })
            .map(|spec| spec.name.as_str())
            .collect()
    }

    /// Returns `None` if `volume` is usable, or has neither a backup nor a service.
    fn missing(&self, volume: &Volume) -> Option<Missing> {
        let Some(restore) = &volume.restore else {
            let is_lost =
                !volume.node_id.is_empty() && self.nodes.iter().all(|node| node.id != volume.node_id);
            return (is_lost && !self.users(volume).is_empty()).then_some(Missing::NoBackup);
        };
        let mut lost_nodes = self.recovery.lost_nodes.iter();
        let has_successor = lost_nodes.any(|lost| lost.id == volume.node_id && !lost.successor_id.is_empty());
        Some(if !volume.replacement.is_empty() {
            Missing::Restoring
        } else if !restore.is_active() || restore.failures >= MAX_FAILURES {
            Missing::Failed(restore.error.clone())
        } else if self.awaits_servers && !has_successor {
            Missing::AwaitsServer
        } else if restore.waiting_for.is_empty() {
            Missing::Restoring
        } else {
            Missing::Blocked(restore.waiting_for.clone())
        })
    }
}

/// Replaces the lost volumes without a backup that only `services` mount with empty ones, and asks about the others on a terminal.
/// Nothing tells a cache from a database, so `--yes` does not answer that question.
pub(super) async fn start_empty(
    manager: &mut ApiConnection,
    services: &[String],
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let view = Box::pin(RecoveryView::read(manager)).await?;
    let exists = |name: &str| {
        view.services
            .iter()
            .filter_map(current_spec)
            .any(|spec| spec.name == name)
    };
    if let Some(unknown) = services.iter().find(|name| !exists(name)) {
        let reason = format!("the restored cluster has no service {unknown}");
        let help = "repeat the command with a name from 'bulkhead service ls'";
        return Err(CliError::new(Code::NotFound, "--start-empty", reason, help));
    }
    for volume in view
        .volumes
        .iter()
        .filter(|volume| view.missing(volume) == Some(Missing::NoBackup))
    {
        let (name, users) = (&volume.name, view.users(volume));
        let question = format!(
            "Volume {name} has no backup. Start {} with an empty one?",
            users.join(", ")
        );
        if users
            .iter()
            .all(|user| services.iter().any(|service| service == user))
            || (!app.global.yes && app.confirm(&question).is_ok())
        {
            Box::pin(recreate(manager, volume)).await?;
            app.print_stderr(&format!("warning: volume {name} had no backup, and starts empty"));
        } else {
            app.print_stderr(&format!(
                "warning: volume {name} has no backup job; if its data is disposable, repeat this command with --start-empty {}",
                users.join(" --start-empty ")
            ));
        }
    }
    Ok(())
}

/// Waits for the restores that the present servers can carry out.
///
/// # Errors
/// Fails if one of them fails repeatedly, or if a volume is missing although no further server is expected.
pub(crate) async fn wait(manager: &mut ApiConnection, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let (mut reported, mut active_at) = (BTreeMap::new(), Instant::now());
    loop {
        let view = match Box::pin(RecoveryView::read(manager)).await {
            Ok(view) => view,
            // Other managers join meanwhile.
            Err(_) if active_at.elapsed() < BLOCKED_TIMEOUT => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        let missing = BTreeMap::from_iter(
            view.volumes
                .iter()
                .filter_map(|volume| Some((volume.name.clone(), view.missing(volume)?))),
        );
        for (name, why) in &missing {
            if reported.get(name) != Some(why) {
                app.info(&why.describe(name));
            }
        }
        let is_blocked = missing.values().any(|why| matches!(why, Missing::Blocked(_)));
        if missing.values().any(|why| *why == Missing::Restoring) {
            active_at = Instant::now();
        } else if !is_blocked || active_at.elapsed() >= BLOCKED_TIMEOUT {
            app.info(conclude(&missing, view.awaits_servers)?);
            return Ok(());
        }
        reported = missing;
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the last line of a command that has nothing left to wait for.
fn conclude(missing: &BTreeMap<String, Missing>, awaits_servers: bool) -> Result<&'static str, CliError> {
    if missing.is_empty() {
        return Ok("All volumes are back.");
    }
    if awaits_servers && !missing.values().any(|why| matches!(why, Missing::Failed(_))) {
        return Ok(
            "The recovery is not complete: join the other servers. If there are no more, repeat this command in 10 minutes.",
        );
    }
    let reasons = Vec::from_iter(missing.iter().map(|(name, why)| why.describe(name)));
    let help = "this server is set up, and the leader keeps trying each restore; fix the cause, and repeat the command. 'bulkhead volume \
                create NAME --replace-lost' replaces a volume without a backup with an empty one";
    Err(CliError::new(
        Code::CrashLoop,
        "recovery",
        reasons.join("; "),
        help,
    ))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::VolumeRestore;

    use super::*;

    #[test]
    fn command_succeeds_without_a_volume_only_while_another_server_may_restore_it() {
        for (awaits_servers, failures, expected, succeeds) in [
            (true, 0, Missing::AwaitsServer, true),
            (false, 0, Missing::Blocked("no node".into()), false),
            (true, MAX_FAILURES, Missing::Failed(String::new()), false),
        ] {
            let view = RecoveryView {
                awaits_servers,
                ..Default::default()
            };
            let restore = VolumeRestore {
                failures,
                waiting_for: "no node".into(),
                ..Default::default()
            };
            let volume = Volume {
                restore: Some(restore),
                ..Default::default()
            };
            assert_eq!(view.missing(&volume).as_ref(), Some(&expected));
            let missing = BTreeMap::from([("data".to_owned(), expected)]);
            assert_eq!(conclude(&missing, awaits_servers).is_ok(), succeeds);
        }
    }
}
