//! Joins a worker again that cannot return by itself, such as after the restore of a backup from before a root CA rotation, or
//! after a clone has got it quarantined.
//!
//! The worker replaces its old node, and so keeps its name, labels and volumes. It changes nothing on this host until the
//! cluster has admitted it.

use crate::agent::run::stored::delete_stored_assignments;
use crate::agent::trust::WorkerTrustStore;
use crate::daemon::key_store::{KeyStore, StoredMembership, former_roots, remember_roots};
use crate::daemon::local_api::{self, ClusterMembershipState, ProgressSender};
use crate::daemon::member::JoinedWorker;
use crate::daemon::{CleanupError, PROGRESS_QUEUE_CAPACITY, WorkerError, stop_serving};
use crate::session::ManagerConnection;
use bulkhead_identity::TrustBundle;
use bulkhead_identity::enrollment::join::{self, JoinAttemptStore, JoinOptions, JoinOutcome};
use bulkhead_identity::enrollment::join_token::{JoinToken, JoinTrustPin};
use bulkhead_identity::enrollment::reenroll::{RejoiningDaemon, rejoin_hint};
use bulkhead_identity::enrollment::rejoin::{RejoinError, check_token, confirm, is_denied, is_successor};
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_launcher_client::{LauncherClient, RuntimeError};
use bulkhead_launcher_protocol::message::{Request, TaskSignal};
use bulkhead_platform::error::error_chain;
use bulkhead_proto::status_error::error_status;
use bulkhead_proto::{Code, Role, wire};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tonic::Status;

/// Time without a session after which the worker logs how to join it again.
const ADVISE_AFTER: Duration = Duration::from_secs(30);
/// Maximum time for which the old node's tasks may use their grace periods.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

const LEAVE_HINT: &str = "to join another cluster, run `bulkhead cluster leave` on it first";

/// The membership that replaces the worker's current one.
#[derive(Debug)]
pub(super) struct NewMembership {
    enrolled: JoinOutcome,
    trust_pin: Option<JoinTrustPin>,
}

/// Returns the advice for a worker that no manager accepts.
pub(super) fn advice(name: &str) -> String {
    format!(
        "if the cluster was restored from a backup, wait about a minute until it has rotated its root CA; {}",
        rejoin_hint(RejoiningDaemon::Worker, name)
    )
}

/// Logs [`advice`] once in each long outage.
pub(super) async fn advise_while_disconnected(member: Arc<JoinedWorker>) {
    let mut connected = member.connected.subscribe();
    // `member` keeps the sender alive.
    while connected.wait_for(Option::is_none).await.is_ok() {
        let reconnected = || ManagerConnection::wait(member.connected.subscribe());
        if timeout(ADVISE_AFTER, reconnected()).await.is_err() {
            let name = &member.key_store.name;
            let hint = match member.node.init {
                Some(_) => format!(
                    "if the cluster was restored or all its managers were replaced, run `bulkhead group rejoin GROUP {name}`"
                ),
                None => advice(name),
            };
            tracing::warn!("this worker has no session with a manager; {hint}");
            reconnected().await;
        }
    }
}

/// Enrolls as the replacement of this worker's node.
///
/// Fails with [`Code::AlreadyMember`] if the worker has not used the token, because it has a session or because the token
/// may name a removed manager.
pub(super) async fn enroll(
    member: &JoinedWorker,
    request: wire::JoinRequest,
    attempts: &JoinAttemptStore,
    steps: &ProgressSender,
    phase: &watch::Sender<ClusterMembershipState>,
) -> Result<NewMembership, Status> {
    let name = &member.key_store.name;
    let is_member = format!("this worker is already in a cluster, as node '{name}'");
    let is_connected = member.connected.borrow().is_some();
    let parsed = request.join_token.parse::<JoinToken>().ok();
    let Some(join_token) = parsed.filter(|_| !is_connected) else {
        return Err(rejection(Code::AlreadyMember, is_member, LEAVE_HINT));
    };
    let addresses = addresses_of(&join_token, &request.addresses);
    let (current, clock) = (member.key_store.identity.current(), member.node.clock.as_ref());
    let key_path = member.node.config.key_file();
    if member.node.config.require_successor {
        require_successor(Some(&current.bundle), &key_path, &join_token, &addresses).await?;
    }
    let former = read_former_roots(&key_path)?;
    let known = member.key_store.managers();
    let checked = check_token(&current.bundle, &current.chain, &former, &join_token, &addresses).await;
    let may_be_old = matches!(
        checked,
        Err(RejoinError::OldRoot | RejoinError::NotForNamedWorker)
    );
    let must_confirm = may_be_old && is_denied(&current, &known).await;
    if !must_confirm && let Err(error) = checked {
        let hint = match error {
            RejoinError::OtherCluster => LEAVE_HINT.to_owned(),
            RejoinError::NotForNamedWorker | RejoinError::NoAddress | RejoinError::Dial(_) => advice(name),
            RejoinError::OldRoot => format!(
                "start the managers that are down; if they were replaced, run `bulkhead ca rotate` on a current one; {}",
                advice(name)
            ),
        };
        let message = format!("{is_member}, and has not used the token: {}", error_chain(&error));
        return Err(rejection(Code::AlreadyMember, message, &hint));
    }
    let trust_pin = join_token.trust_pin();
    let options = JoinOptions {
        role: Role::Worker,
        join_token,
        addresses,
        // Under another name, the worker would leave its volumes behind.
        name: name.clone(),
        require_name: true,
        accepts_restores: false,
        description: member.node.description.clone(),
        listen: String::new(),
        advertise: String::new(),
    };
    let (to, from) = mpsc::channel(PROGRESS_QUEUE_CAPACITY);
    let (enrolled, ()) = tokio::join!(
        Box::pin(join::enroll(options, attempts, clock, to)),
        local_api::forward_progress(from, Some(steps.clone()), phase)
    );
    match enrolled {
        Ok(mut enrolled) => {
            if must_confirm {
                Box::pin(confirm_join(&mut enrolled, &known)).await?;
            }
            Ok(NewMembership { enrolled, trust_pin })
        }
        Err(error) if error.code() == Code::NameTaken => {
            Err(rejection(Code::NameTaken, error.to_string(), &advice(name)))
        }
        Err(error) => Err(rejection(error.code(), error.to_string(), &error.hint())),
    }
}

/// Rejects a token unless its root CA descends from one that this worker has trusted. `bundle` is from its key file, if it has one.
///
/// The token of an encrypted machine comes from its unsigned configuration, whose author must not get the volumes.
pub(super) async fn require_successor(
    bundle: Option<&TrustBundle>,
    key_path: &Path,
    token: &JoinToken,
    addresses: &[String],
) -> Result<(), Status> {
    let (former, addresses) = (read_former_roots(key_path)?, addresses_of(token, addresses));
    if let Some(bundle) = bundle
        && Box::pin(is_successor(bundle, &former, token, &addresses)).await
    {
        return Ok(());
    }
    let message = "this worker has not used the token: no manager has proved that its root CA descends from one that \
        the worker has trusted";
    let hint = "the disk is unchanged; check that the managers are reachable, and see 'Encryption' in docs/reference/os-init.md \
        if the cluster had an external signer or has run `bulkhead ca rotate --compromised`";
    Err(rejection(Code::AlreadyMember, message.to_owned(), hint))
}

/// Returns whether a worker that cannot use the key file at `key_path` needs [`confirm_join`] after a join with `options`.
/// Only a token that passes [`check_token`] needs none.
pub(super) async fn needs_confirmation(
    stored: &StoredMembership,
    key_path: &Path,
    options: &JoinOptions,
) -> Result<bool, Status> {
    let (token, former) = (&options.join_token, read_former_roots(key_path)?);
    let addresses = addresses_of(token, &options.addresses);
    match check_token(&stored.bundle, &stored.chain, &former, token, &addresses).await {
        Ok(()) => Ok(false),
        // The join reports why no manager is reachable.
        Err(
            RejoinError::OldRoot
            | RejoinError::NotForNamedWorker
            | RejoinError::NoAddress
            | RejoinError::Dial(_),
        ) => Ok(true),
        Err(error @ RejoinError::OtherCluster) => Err(rejection(
            Code::AlreadyMember,
            format!("this worker has the key of a node, and has not used the token: {error}"),
            "to join another cluster, run `bulkhead cluster leave --force` on it first",
        )),
    }
}

/// Checks that a majority of the `known` managers lists the key in `enrolled`, and replaces its list of managers with theirs.
pub(super) async fn confirm_join(
    enrolled: &mut JoinOutcome,
    known: &[wire::ManagerAddress],
) -> Result<(), Status> {
    let confirmed = confirm(&enrolled.credentials, known).await;
    enrolled.managers = confirmed.map_err(|error| {
        let message = format!("the managers that this worker knows have not confirmed the join: {error}");
        let hint = "start the managers that are down and repeat the command; if they were moved or replaced, run \
            `bulkhead ca rotate` and create a new token with --for-node, because an old one may lead to a removed manager";
        rejection(Code::NotReady, message, hint)
    })?;
    Ok(())
}

/// Returns the addresses that were `given`, or else those in the token.
fn addresses_of(token: &JoinToken, given: &[String]) -> Vec<String> {
    match token.hints() {
        Some(hints) if given.is_empty() => hints.managers.clone(),
        Some(_) | None => given.to_vec(),
    }
}

fn read_former_roots(key_path: &Path) -> Result<Vec<RootCertificate>, Status> {
    let hint = "check the worker's data directory";
    former_roots(key_path).map_err(|error| rejection(Code::Internal, error_chain(&error), hint))
}

fn rejection(code: Code, message: String, hint: &str) -> Status {
    tracing::warn!(message, hint, "could not join the cluster again");
    error_status(code, tonic::Code::FailedPrecondition, message, hint)
}

/// Stops the old node's tasks, and stores the new membership. The worker's components must have exited, and the worker must
/// restart afterward.
pub(super) async fn replace_membership(
    member: &JoinedWorker,
    new: NewMembership,
    steps: ProgressSender,
) -> Result<(), WorkerError> {
    let node = &member.node;
    delete_stored_assignments(&node.config.records());
    let node_id = new.enrolled.credentials.certificate.subject().node;
    let report = async |state: wire::StepState, node_id: Vec<u8>| {
        let step = wire::JoinProgress {
            step: "tasks".into(),
            state: state.into(),
            detail: "stopping the tasks of the old node".into(),
            node_id,
            ..Default::default()
        };
        drop(steps.send(Ok(step)).await); // the client may have disconnected
    };
    report(wire::StepState::Started, Vec::new()).await;
    // The new node's tasks use the same volumes, so no old task may remain. Those that outlast this wait are killed.
    drop(timeout(STOP_TIMEOUT, stop_tasks(&node.runtime)).await);
    let removed = stop_serving(&node.runtime).await;
    removed.map_err(WorkerError::ClearMembership)?;
    let cleared = WorkerTrustStore::prepare_rejoin(&node.config.records(), new.trust_pin);
    cleared.map_err(|error| WorkerError::ClearMembership(CleanupError::Records(error)))?;
    remember_roots(
        &node.config.key_file(),
        &member.key_store.identity.current().bundle,
    )?;
    KeyStore::create(&node.config.key_file(), new.enrolled, &[])?;
    tracing::warn!(target: "audit", node = %node_id, "the host's administrator has joined this worker again, as a new node");
    report(wire::StepState::Done, node_id.to_wire()).await;
    Ok(())
}

/// Sends each task its stop signal, and waits until all have exited.
async fn stop_tasks(runtime: &LauncherClient) -> Result<(), RuntimeError> {
    for status in runtime.tasks().await? {
        let (task, signal) = (status.task.clone(), TaskSignal::Term);
        drop(runtime.execute(Request::Signal { task, signal }).await); // the task may have exited
    }
    while runtime.tasks().await?.iter().any(|status| status.is_alive()) {
        sleep(STOP_POLL_INTERVAL).await;
    }
    Ok(())
}
