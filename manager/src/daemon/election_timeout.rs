//! Applies the cluster's election timeout to this manager's Raft replica.
//!
//! openraft reads its timeouts once, before the replicated state is available. The manager therefore keeps a
//! copy of the setting in its data directory, and restarts its replica when the setting changes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::key_file::replace;
use bulkhead_proto::timeouts::{self, ELECTION_TIMEOUTS, HeartbeatTimeouts};
use bulkhead_raft::RaftTiming;
use tokio::time::sleep;

use super::environment::ManagerEnvironment;
use super::member::ActiveManager;
use super::stage::DaemonStage;
use super::{ManagerDaemon, ManagerStopReason, read_text};
use crate::ticker::Ticker;

/// The file in the data directory that holds the election timeout, in milliseconds.
const FILE_NAME: &str = "election-timeout";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between the restarts of two managers that apply a new election timeout. Restarting one at a time
/// preserves the quorum.
const RESTART_SPACING: Duration = Duration::from_secs(3);

/// Returns the heartbeat and election timing for the next start of the Raft replica. If the file with the
/// election timeout is missing or corrupt, [`follow`] writes it again.
pub(super) fn timing(environment: &ManagerEnvironment) -> RaftTiming {
    let text = read_text(&environment.data.join(FILE_NAME)).ok();
    match text.and_then(|text| text.trim().parse().ok()) {
        Some(millis) => RaftTiming {
            election_timeout: timeouts::clamp(millis, &ELECTION_TIMEOUTS),
            ..environment.timing.clone()
        },
        None => environment.timing.clone(),
    }
}

/// Stores the election timeout for the next start of the Raft replica.
pub(super) fn store(environment: &ManagerEnvironment, timeout: Duration) -> io::Result<()> {
    if timing(environment).election_timeout == timeout {
        return Ok(());
    }
    let line = format!("{}\n", timeouts::as_millis(timeout));
    replace(&environment.data.join(FILE_NAME), line.as_bytes())
}

/// Requests a restart of the Raft replica whenever the cluster's election timeout differs from the one in use.
pub(super) async fn follow(daemon: Arc<ManagerDaemon>, member: Arc<ActiveManager>) {
    let mut ticks = Ticker::new(CHECK_INTERVAL, &member.replica, &member.stop);
    while ticks.next().await {
        let wanted = HeartbeatTimeouts::of(member.replica.state().cluster()).election;
        // A manager that is still joining, or whose replica is stale, may see an outdated setting.
        let is_settled = matches!(daemon.stage(), DaemonStage::Member(_)) && member.fresh.is_fresh();
        if wanted == member.replica.election_timeout() || !is_settled {
            continue;
        }
        if let Err(error) = store(&member.environment, wanted) {
            tracing::warn!(%error, "cannot store the new election timeout");
            continue;
        }
        let voters = member.replica.members().voters;
        let position = voters.range(..member.replica.member()).count();
        let delay = RESTART_SPACING * u32::try_from(position).unwrap_or(0);
        if member.stop.run_until_cancelled(sleep(delay)).await.is_some() {
            tracing::info!(timeout = ?wanted, "restarting the Raft replica to apply the election timeout");
            let _already_stopping = member.end.try_send(ManagerStopReason::Restart);
        }
    }
}
