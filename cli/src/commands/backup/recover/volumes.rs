//! The last step of `backup restore --all-lost`, which brings the volumes back.
//!
//! The command keeps running while the other servers join, and succeeds only once every volume is back. A `join` could not report
//! that: it does not know whether it is the last one, and a worker cannot read the cluster's state.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::volume::{recreate, replication};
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
/// Time for which the second copy of a volume may make no progress. Its server may have yet to join.
const COPY_PATIENCE: Duration = Duration::from_millis(DisasterRecovery::JOIN_GRACE_MS.unsigned_abs());
/// Number of failed attempts after which a command stops waiting for a restore. The leader keeps trying.
const MAX_FAILURES: u32 = 3;

/// Why a volume is not back.
#[derive(Debug, PartialEq, Eq)]
enum Missing {
    Restoring,
    Blocked(String),
    Failed(String),
    NoBackup,
}

impl Missing {
    fn describe(&self, name: &str) -> String {
        match self {
            Self::Restoring => format!("volume {name} is being restored"),
            Self::Blocked(reason) => format!("the restore of volume {name} waits: {reason}"),
            Self::Failed(error) => format!("the restore of volume {name} has failed: {error}"),
            Self::NoBackup => format!("volume {name} has no backup, so its services stay pending"),
        }
    }
}

/// The objects that tell how far a recovery is.
#[derive(Default)]
struct RecoveryView {
    is_drill: bool,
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
            is_drill: recovery.is_drill,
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

    fn is_lost(&self, volume: &Volume) -> bool {
        !volume.node_id.is_empty() && self.nodes.iter().all(|node| node.id != volume.node_id)
    }

    /// Returns `None` if `volume` is usable, or has neither a backup nor a service.
    fn missing(&self, volume: &Volume) -> Option<Missing> {
        let Some(restore) = &volume.restore else {
            return (self.is_lost(volume) && !self.users(volume).is_empty()).then_some(Missing::NoBackup);
        };
        Some(if !volume.replacement.is_empty() {
            Missing::Restoring
        } else if !restore.is_active() || restore.failures >= MAX_FAILURES {
            Missing::Failed(restore.error.clone())
        } else if restore.waiting_for.is_empty() {
            Missing::Restoring
        } else {
            Missing::Blocked(restore.waiting_for.clone())
        })
    }

    /// Returns whether a restore is running, or may start once an expected server has joined.
    fn expects_progress(&self) -> bool {
        self.volumes.iter().any(|volume| match self.missing(volume) {
            Some(Missing::Restoring) => true,
            Some(Missing::Blocked(_)) => self.awaits_servers,
            Some(Missing::Failed(_) | Missing::NoBackup) | None => false,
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

/// Waits until every volume has its data and its copies.
///
/// # Errors
/// Fails if a restore fails repeatedly, or if a volume or a copy is missing although no further server is expected.
pub(super) async fn wait(manager: &mut ApiConnection, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    app.info("Waiting for the volumes. Leave this command running, and join the other servers now.");
    let view = Box::pin(wait_for_restores(manager, app)).await?;
    for volume in &view.volumes {
        // A drill often has only one server.
        if volume.replicas > 1 && !view.is_lost(volume) && !view.is_drill {
            Box::pin(replication::wait(
                manager,
                &volume.name,
                volume.replicas,
                Some(COPY_PATIENCE),
                app,
            ))
            .await?;
        }
    }
    app.info("All volumes are back.");
    Ok(())
}

/// Returns the first view in which no volume is missing.
async fn wait_for_restores(
    manager: &mut ApiConnection,
    app: &mut CliInvocation<'_>,
) -> Result<RecoveryView, CliError> {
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
        if missing.is_empty() {
            return Ok(view);
        }
        for (name, why) in &missing {
            if reported.get(name) != Some(why) {
                app.info(&why.describe(name));
            }
        }
        let is_blocked = missing.values().any(|why| matches!(why, Missing::Blocked(_)));
        if view.expects_progress() {
            active_at = Instant::now();
        } else if !is_blocked || active_at.elapsed() >= BLOCKED_TIMEOUT {
            return Err(incomplete_error(&missing));
        }
        reported = missing;
        sleep(POLL_INTERVAL).await;
    }
}

fn incomplete_error(missing: &BTreeMap<String, Missing>) -> CliError {
    let reasons = Vec::from_iter(missing.iter().map(|(name, why)| why.describe(name)));
    let help = "this server is set up, and the leader keeps trying each restore; fix the cause, and repeat the command. 'bulkhead volume \
                create NAME --replace-lost' replaces a volume without a backup with an empty one";
    CliError::new(Code::CrashLoop, "recovery", reasons.join("; "), help)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::VolumeRestore;

    use super::*;

    #[test]
    fn blocked_restore_is_awaited_for_as_long_as_another_server_is_expected() {
        for (awaits_servers, failures, expected, expects_progress) in [
            (true, 0, Missing::Blocked("no node".into()), true),
            (false, 0, Missing::Blocked("no node".into()), false),
            (true, MAX_FAILURES, Missing::Failed(String::new()), false),
        ] {
            let restore = VolumeRestore {
                failures,
                waiting_for: "no node".into(),
                ..Default::default()
            };
            let view = RecoveryView {
                awaits_servers,
                volumes: vec![Volume {
                    restore: Some(restore),
                    ..Default::default()
                }],
                ..Default::default()
            };
            assert_eq!(view.missing(&view.volumes[0]), Some(expected));
            assert_eq!(view.expects_progress(), expects_progress);
        }
    }
}
