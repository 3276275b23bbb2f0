//! Joins a cluster, either on a request at the local socket, or unattended with a join token from a file.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::enrollment::join::{self, JoinOptions, JoinOutcome};
use bulkhead_identity::enrollment::join_token::{JoinToken, JoinTokenFile};
use bulkhead_identity::key_file::{KeyFile, StandbyRecord};
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::{JoinProgress, JoinRequest, StepState};
use bulkhead_proto::{Code, NodeId};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::environment::{describe_host, disk_error};
use super::error::DaemonError;
use super::local::parse_addresses;
use super::stage::{DaemonStage, StageTransitionGuard};
use super::{ManagerDaemon, election_timeout, voting};
use crate::status_error::malformed;

/// Options for joining a cluster automatically at startup, with a join token from a file.
#[derive(Debug, Clone)]
pub struct UnattendedJoinOptions {
    /// Path of the join token file, which may not exist yet.
    pub token_file: PathBuf,
    /// The remaining join parameters.
    pub request: JoinRequest,
}

/// Delay before checking again for a missing token file, or retrying a failed join.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time without progress of its Raft log after which a manager stops making the caller of `join` wait.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of progress messages buffered for a slow reader.
pub(super) const PROGRESS_CAPACITY: usize = 32;

/// Joins a cluster without an administrator's command. If a join was waiting for approval when the daemon exited,
/// resumes that join. Otherwise waits for the join token file to exist, and retries the join until it
/// succeeds.
pub(super) async fn join_unattended(daemon: Arc<ManagerDaemon>, join: Option<UnattendedJoinOptions>) {
    let mut token_file = JoinTokenFile::default();
    loop {
        let request = match (daemon.attempts.pending(), &join) {
            (Some(pending), _) => Some(pending),
            (None, Some(join)) => token_file.poll(&join.token_file).map(|token| JoinRequest {
                join_token: token.to_string(),
                ..join.request.clone()
            }),
            (None, None) => return,
        };
        if let Some(request) = request {
            let enrollment = match build_enrollment(&daemon, request) {
                Ok(enrollment) => enrollment,
                Err(status) => {
                    if let Some(init) = &daemon.environment.init {
                        Box::pin(
                            init.report_join_failure(status.message(), "correct the machine's configuration"),
                        )
                        .await;
                    }
                    return tracing::error!(
                        reason = status.message(),
                        "cannot join the cluster: the join request is invalid"
                    );
                }
            };
            let Ok(entering) = daemon.enter() else { return };
            if join_cluster(&daemon, enrollment, entering, None).await {
                return;
            }
        }
        if daemon
            .stop
            .run_until_cancelled(sleep(RETRY_INTERVAL))
            .await
            .is_none()
        {
            return;
        }
    }
}

/// Builds the enrollment parameters from a join request.
pub(super) fn build_enrollment(daemon: &ManagerDaemon, request: JoinRequest) -> Result<JoinOptions, Status> {
    let addresses = parse_addresses(&request.listen, &request.advertise)?;
    let hint =
        "copy the whole join token, or create a new one: bulkhead cluster join-token create --role manager";
    let join_token = request.join_token.trim().parse::<JoinToken>();
    let join_token = join_token.map_err(|error| malformed(Code::BadJoinToken, error.to_string(), hint))?;
    // A demoted manager is a standby although its daemon was not started as one, and must be able to return as one.
    let token_role = join_token.hints().map(|hints| hints.role);
    let standby_role = token_role.filter(|role| role.is_promotable());
    Ok(JoinOptions {
        join_token,
        addresses: request.addresses,
        role: standby_role.unwrap_or(daemon.role),
        description: describe_host(&daemon.environment),
        listen: addresses.listen,
        advertise: addresses.advertise,
        name: request.name,
        require_name: request.require_name,
        accepts_restores: false,
    })
}

/// Joins a cluster and starts this node as a standby or a manager. For a manager, waits until it is a Raft
/// voter or its log stalls; it then keeps trying in the background. Returns whether the node was admitted. Progress
/// messages, including the result, go to `caller`, or to the log if there is no caller.
pub(super) async fn join_cluster(
    daemon: &Arc<ManagerDaemon>,
    enrollment: JoinOptions,
    entering: StageTransitionGuard,
    caller: Option<mpsc::Sender<JoinProgress>>,
) -> bool {
    let listen = enrollment.listen.clone();
    let advertise = enrollment.advertise.clone();
    let report = async |progress: JoinProgress| match &caller {
        Some(caller) => drop(caller.send(progress).await), // the client may have disconnected; the join continues
        None => tracing::info!(
            step = progress.step,
            detail = progress.detail,
            hint = progress.hint,
            "joining"
        ),
    };
    let (steps, mut enrolling) = mpsc::channel(PROGRESS_CAPACITY);
    let enroll = join::enroll(enrollment, &daemon.attempts, &*daemon.environment.clock, steps);
    let forward_progress = async {
        while let Some(step) = enrolling.recv().await {
            // Also show in the status what the join is waiting for.
            *daemon.stage_mut() = DaemonStage::Entering(match step.state() {
                StepState::Waiting => format!("waiting {}", step.detail),
                _ => String::new(),
            });
            report(step).await;
        }
    };
    // Enrollment may wait days for an administrator's approval.
    let enrolled = match tokio::join!(
        daemon.stop.run_until_cancelled(Box::pin(enroll)),
        forward_progress
    )
    .0
    {
        Some(Ok(enrolled)) => enrolled,
        Some(Err(error)) => {
            tracing::warn!(error = error_chain(&error), "failed to join the cluster");
            if let Some(init) = &daemon.environment.init {
                let (reason, hint) = (error_chain(&error), error.hint());
                Box::pin(init.report_join_failure(&reason, &hint)).await;
            }
            return false; // dropping `entering` restores the previous stage
        }
        None => return false,
    };
    let step = |step: &str, state: StepState, detail: &str, node: Option<NodeId>| JoinProgress {
        step: step.to_owned(),
        state: state.into(),
        detail: detail.to_owned(),
        node_id: node.map(NodeId::to_wire).unwrap_or_default(),
        ..JoinProgress::default()
    };
    let started = async {
        let keys = save_keys(daemon, enrolled, StandbyRecord { listen, advertise })?;
        let node = Some(keys.subject().node);
        if keys.subject().role.is_promotable() {
            let detail = format!("waiting for 'bulkhead node promote {}'", keys.name);
            let standby = daemon.start_standby(keys)?;
            report(step("standby", StepState::Done, &detail, node)).await;
            return Ok(DaemonStage::Standby(standby));
        }
        let detail = "receiving the log and the key ring";
        report(step("raft", StepState::Started, detail, None)).await;
        let member = daemon.start(keys).await?;
        let is_voter = tokio::select! {
            biased;
            is_voter = voting::become_voter(&member) => is_voter,
            () = wait_until_stalled(|| member.replica.index()) => false,
        };
        if is_voter {
            member.wait_until_fresh().await;
            report(step("raft", StepState::Done, "this manager is a voter", node)).await;
        } else if member.stop.is_cancelled() {
            let detail = "this manager was admitted, but stopped before it became a voter";
            let mut stopped = step("raft", StepState::Failed, detail, None);
            stopped.hint =
                "read its log, and start it again if it has exited. It then completes the join by itself, \
                which `bulkhead node ls` shows"
                    .to_owned();
            report(stopped).await;
        } else {
            let joining = member.clone();
            daemon
                .work
                .spawn(async move { voting::become_voter(&joining).await });
            let detail = format!(
                "this manager was admitted, but is not a voter yet: its Raft log has not advanced for {} s",
                STALL_TIMEOUT.as_secs()
            );
            let mut stalled = step("raft", StepState::Failed, &detail, None);
            stalled.hint =
                "check that the managers have a quorum, and that they can connect to this manager's \
                advertised address. It then completes the join by itself, which `bulkhead node ls` shows"
                    .to_owned();
            report(stalled).await;
        }
        Ok::<_, DaemonError>(DaemonStage::Member(member))
    };
    match started.await {
        Ok(stage) => entering.done(stage),
        Err(error) => {
            let mut failed = step("raft", StepState::Failed, &error_chain(&error), None);
            tracing::error!(error = failed.detail, "failed to join the cluster");
            failed.hint =
                "fix the error, empty the data directory, and join with a new join token".to_owned();
            report(failed).await;
            return false;
        }
    }
    true
}

/// Returns once `applied_index` has not changed for [`STALL_TIMEOUT`].
async fn wait_until_stalled(applied_index: impl Fn() -> u64) {
    let (mut last, mut changed_at) = (applied_index(), Instant::now());
    while changed_at.elapsed() < STALL_TIMEOUT {
        sleep(RETRY_INTERVAL).await;
        let index = applied_index();
        if index != last {
            (last, changed_at) = (index, Instant::now());
        }
    }
}

/// Writes the key file of the newly enrolled node.
fn save_keys(
    daemon: &ManagerDaemon,
    enrolled: JoinOutcome,
    addresses: StandbyRecord,
) -> Result<KeyFile, DaemonError> {
    let environment = &daemon.environment;
    election_timeout::store(environment, enrolled.election_timeout)
        .map_err(|error| disk_error(&environment.data, error))?;
    let (manager, standby) = match enrolled.member {
        Some(member) => (
            Some(environment.new_part(member, enrolled.epoch, addresses)?),
            None,
        ),
        None => (None, Some(addresses)),
    };
    let keys = KeyFile {
        credentials: Arc::new(enrolled.credentials),
        name: enrolled.name,
        managers: enrolled.managers,
        manager,
        standby,
        lock: enrolled.lock,
    };
    // A join that has waited for approval has stored its key.
    if keys.lock.is_some() && environment.pending_join_path().exists() {
        environment.mark_key_exposed(&keys)?;
    }
    keys.save(&environment.key_file_path())?;
    daemon.attempts.forget();
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn join_waits_for_as_long_as_the_log_advances() {
        let started = Instant::now();
        // One entry every 10 s, for a minute.
        wait_until_stalled(|| started.elapsed().as_secs().min(60) / 10).await;
        assert_eq!(started.elapsed(), Duration::from_secs(60) + STALL_TIMEOUT);
    }
}
