//! Commits a worker's description of itself, and its confirmations that volumes were removed.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::x509::bundle::MAX_ROOTS;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    Cluster, CopyReport, Heartbeat, Node, NodeDescription, Secret, SessionHello, Volume, WorkerSession,
};
use bulkhead_proto::{Code, KeyId, NodeId, limits};
use bulkhead_raft::state::State;
use prost::Message as _;
use tokio::time::sleep;
use tonic::Status;

use super::copies::{self, ReplicationSupport};
use crate::auth::authz::Principal;
use crate::ca::admission::sanitize_description;
use crate::ca::clone_detection::ClonedNodeReport;
use crate::ca::{clone_detection, trust};
use crate::context::ManagerContext;
use crate::plan::AtomicChangeSet;
use crate::volumes::growth;
use crate::volumes::loss::VolumeLossDetector;
use crate::volumes::unknown::VolumeReport;
use crate::workers::{advertise, disk_generations, manager_rollback, paths, session_fencing};

/// Delay between attempts to commit a worker's update.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The worker at the other end of a session.
#[derive(Clone)]
pub(super) struct ConnectedWorker {
    pub(super) context: Arc<ManagerContext>,
    pub(super) caller: Principal,
    pub(super) node: NodeId,
}

impl ConnectedWorker {
    /// Returns how long this worker's writes must wait because of the rate limit.
    pub(super) fn throttle_delay(&self) -> Duration {
        let now = self.context.clock.monotonic();
        self.context.sessions.rate_limiter().wait(self.node, now)
    }

    /// Counts `bytes` against this worker's rate limit for Raft writes.
    pub(super) fn spend(&self, bytes: usize) {
        let now = self.context.clock.monotonic();
        self.context.sessions.rate_limiter().spend(self.node, bytes, now);
    }

    /// Records in the audit log that a request from this worker was denied.
    pub(super) fn audit_denial(&self, what: &str) {
        self.context
            .notes
            .record_denial(&self.caller.actor, self.caller.ip(), what);
    }

    /// Rejects a new worker session whose key is already in use by an active session. Records the attempt in
    /// the audit log, and returns the error for the new session.
    pub(super) fn reject_duplicate_session(&self) -> Status {
        let node = self.node;
        let state = self.context.replica.state();
        let first = state.node(node).and_then(|record| record.session.as_ref());
        let first = first.map_or("elsewhere", |session| session.address.as_str());
        let address = session_fencing::format_address(self.caller.ip());
        tracing::error!(target: "audit", %node, address, first, "rejected a second session with the same worker key");
        self.audit_denial(&format!(
            "session: another session with this key is active from {first}"
        ));
        Code::Conflict.to_status(
            "this worker already has an active session",
            "run one worker per data directory; if there is no second worker, its key was copied: run \
             `bulkhead node quarantine`",
        )
    }

    /// Fails if the worker `record` has used a newer key than the caller's. A connection may outlast its key, but a new
    /// session on it could claim a newer disk, and so stop the real worker as a clone.
    pub(super) fn check_key_is_current(&self, record: &Node) -> Result<(), Status> {
        let (_, key) = self.caller.node_and_key()?;
        if clone_detection::superseded(record, key).is_none() {
            return Ok(());
        }
        self.audit_denial("session: the worker has replaced this key");
        Err(Code::Conflict.to_status(
            "this worker has used a newer key",
            "run one worker per data directory; if there is no second worker, its key was copied: run \
             `bulkhead node quarantine`",
        ))
    }

    /// Fails if the worker `record` has seen a state that this manager has lost, and stores that. If the commit fails, the
    /// worker's next attempt repeats it.
    pub(super) async fn check_for_lost_state(
        &self,
        cluster: &Cluster,
        record: &Node,
        hello: &SessionHello,
    ) -> Result<(), Status> {
        let was_welcomed = self.context.sessions.welcomed().contains(&self.node);
        let log = self.context.replica.sole_member_log();
        if !manager_rollback::has_seen_lost_state(cluster, record, hello, log, was_welcomed) {
            return Ok(());
        }
        // An old key must not lock out the worker.
        self.check_key_is_current(record)?;
        if let Some(step) = manager_rollback::plan_mark(cluster, record)
            && self.throttle_delay().is_zero()
        {
            self.spend(record.encoded_len());
            self.clone().commit_once(step).await?;
        }
        Err(manager_rollback::lost_state_error())
    }

    /// Rejects a session from an outdated copy of the disk of the worker `record`, and returns the error.
    ///
    /// A hello that the worker has abandoned can arrive after those of its later sessions. Only a client that has
    /// received a rejection and still connects therefore raises the alarm.
    pub(super) fn reject_clone(&self, record: &Node, hello: &SessionHello) -> Status {
        if hello.is_known_clone {
            self.context.notes.report_clone(ClonedNodeReport {
                node: self.node,
                key: None,
                address: self.caller.ip(),
                opened_ms: self.caller.opened_ms,
            });
        }
        disk_generations::outdated_disk_error(record)
    }

    /// Handles the disk generation `latest` of a committed session that began with the generation `first`. Fails if a
    /// newer disk of this worker has reported meanwhile.
    pub(super) fn follow_generation(&self, first: u64, latest: u64) -> Result<(), Status> {
        let state = self.context.replica.state();
        let Some(record) = state.node(self.node) else {
            return Ok(());
        };
        if latest < record.disk_generation {
            return Err(disk_generations::outdated_disk_error(record));
        }
        if disk_generations::is_due(record.disk_generation, first, latest) && self.throttle_delay().is_zero()
        {
            self.spend(record.encoded_len());
            self.context.sessions.generations().push(self.node, latest);
        }
        Ok(())
    }

    /// Commits an update of the worker's node object. The update stores the worker's self-reported
    /// description and unknown volumes, the root CA of its certificate, and `session` as its current session.
    pub(super) async fn commit_description(
        self,
        hello: SessionHello,
        volumes: VolumeReport,
        session: WorkerSession,
    ) -> Result<(), Status> {
        let context = &self.context;
        let caller = &self.caller;
        let node = self.node;
        let support = ReplicationSupport::of(hello.description.as_ref());
        let description = sanitize_description(hello.description.unwrap_or_default());
        loop {
            let state = context.replica.state();
            let (Some(record), Some(cluster)) = (state.node(node), state.cluster()) else {
                return Ok(());
            };
            // An earlier attempt may have been committed, and this session may have raised the generation since.
            if hello.disk_generation < record.disk_generation && record.session.as_ref() != Some(&session) {
                return Err(disk_generations::outdated_disk_error(record));
            }
            let previous = record.session.as_ref().map_or(0, |session| session.member_id);
            if previous != session.member_id && context.sessions.is_active_on_peer(previous, node).await {
                return Err(self.reject_duplicate_session());
            }
            let address = advertise::validate_address(&state, record, &description, caller.ip()).unwrap_or_else(|error| {
                tracing::warn!(%node, %error, "ignoring a worker's advertised address, and using the source \
                     address of its connection");
                context.record_denial(caller, "advertised address: belongs to another node or is not routable");
                caller.ip()
            });
            let mut new = Node {
                description: Some(description.clone()),
                address: session_fencing::format_address(address),
                session: Some(session.clone()),
                disk_generation: disk_generations::to_store(&state, record, hello.disk_generation),
                ..with_trust(context, cluster, record, caller, &hello.trusts)
            };
            new = support.added_to(&state, &new).unwrap_or(new);
            let mut step = volumes.store(&state, &mut new);
            if new == *record {
                return Ok(());
            }
            let Some(request) = context.request_id() else {
                return Ok(());
            };
            // Rate limited, because each new session can send a different description.
            let wait = self.throttle_delay();
            if !wait.is_zero() {
                sleep(wait).await;
                continue;
            }
            self.spend(new.encoded_len());
            step.append(AtomicChangeSet::replacing(record, new));
            match context.proposer.commit(&caller.actor, request, step).await {
                Ok(None) => {}
                Ok(Some(_)) => return Ok(()),
                // A root rotation waits for this update, so retry until it is committed or the session
                // closes.
                Err(error) => {
                    tracing::debug!(%node, %error, "failed to store a worker's description of itself in the cluster state; will retry");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Records the versions of a worker that gets no session, so that the cluster status can give the reason. If
    /// this fails, the worker's next attempt repeats it.
    pub(super) async fn commit_versions(&self, record: &Node, reported: Option<NodeDescription>) {
        let reported = sanitize_description(reported.unwrap_or_default());
        let mut new = record.clone();
        let description = new.description.get_or_insert_default();
        description.binary_version = reported.binary_version;
        description.feature_version = reported.feature_version;
        if new == *record || !self.throttle_delay().is_zero() {
            return;
        }
        let Some(request) = self.context.request_id() else {
            return;
        };
        self.spend(new.encoded_len());
        let step = AtomicChangeSet::replacing(record, new);
        if let Err(error) = self
            .context
            .proposer
            .commit(&self.caller.actor, request, step)
            .await
        {
            tracing::debug!(node = %self.node, %error, "failed to store the versions of a rejected worker");
        }
    }

    /// Plans the update of the worker's node object, if its TUF root has become outdated or current, its disk has become
    /// nearly full or has room again, other stacks exceed their share of it, or it cannot reach other nodes or open a
    /// port. The update of its lost or growing volumes comes first.
    pub(super) fn plan_heartbeat(
        &self,
        heartbeat: &Heartbeat,
        stacks_over_share: Option<&[String]>,
        support: &ReplicationSupport,
        volume_losses: &mut VolumeLossDetector,
    ) -> Option<AtomicChangeSet> {
        let (state, now_ms) = (self.context.replica.state(), self.context.now_ms());
        let record = state.node(self.node)?;
        let listing = heartbeat.stored_volumes.as_ref();
        let losses = listing.and_then(|listing| volume_losses.plan(&state, self.node, listing));
        if let Some(step) = losses.or_else(|| growth::record(&state, self.node, &heartbeat.volume_growths)) {
            self.spend(step.changes.iter().map(prost::Message::encoded_len).sum());
            return Some(step);
        }
        let with_disk = || {
            let is_stored = GatedFeature::LowDiskReports.is_enabled(state.cluster()?.feature_version);
            (is_stored && heartbeat.is_disk_low != (record.disk_low_since != 0)).then(|| Node {
                disk_low_since: if heartbeat.is_disk_low { now_ms } else { 0 },
                ..record.clone()
            })
        };
        let with_health_port = || {
            let is_stored = GatedFeature::HealthPortReports.is_enabled(state.cluster()?.feature_version);
            let is_closed = heartbeat.is_health_port_closed;
            (is_stored && is_closed != (record.health_port_closed_since != 0)).then(|| Node {
                health_port_closed_since: if is_closed { now_ms } else { 0 },
                ..record.clone()
            })
        };
        let with_ports = || {
            let version = state.cluster()?.feature_version;
            paths::with_closed_ports(record, &heartbeat.closed_ports, version, now_ms)
        };
        let with_stacks = || {
            let is_stored = GatedFeature::StackShareReports.is_enabled(state.cluster()?.feature_version);
            let stacks = stacks_over_share?;
            (is_stored && record.stacks_over_share != stacks).then(|| Node {
                stacks_over_share: stacks.to_vec(),
                ..record.clone()
            })
        };
        let with_paths = || {
            let version = state.cluster()?.feature_version;
            paths::with_unreachable_peers(record, &heartbeat.unreachable_addresses, version, now_ms)
        };
        let with_root =
            crate::trust::with_reported_root(&state, record, &heartbeat.trust_root_digest, now_ms);
        let new = with_root
            // The feature version may have been raised since the hello.
            .or_else(|| support.added_to(&state, record))
            .or_else(with_disk)
            .or_else(with_health_port)
            .or_else(with_ports)
            .or_else(with_stacks)
            .or_else(with_paths)?;
        self.spend(new.encoded_len());
        Some(AtomicChangeSet::replacing(record, new))
    }

    /// Tries once to commit a change of the worker's node object or its volumes.
    pub(super) async fn commit_once(self, step: AtomicChangeSet) -> Result<(), Status> {
        if let Some(request) = self.context.request_id()
            && let Err(error) = self
                .context
                .proposer
                .commit(&self.caller.actor, request, step)
                .await
        {
            tracing::debug!(node = %self.node, %error, "failed to update a worker's node object");
        }
        Ok(())
    }

    /// Commits the worker's reports about its copies. If that fails, the worker repeats them.
    pub(super) async fn commit_copy_reports(self, reports: Vec<CopyReport>) {
        let (context, actor) = (&self.context, &self.caller.actor);
        let decide = |state: &State| Ok(copies::plan(state, self.node, &reports, actor, context.now_ms()));
        if let Some(request) = context.request_id()
            && let Err(error) = context.change(actor, request, decide).await
        {
            tracing::debug!(node = %self.node, %error, "failed to store the state of a worker's copies");
        }
    }

    /// Deletes the records and keys of the volumes that this node was asked to remove. Other ids are ignored.
    pub(super) async fn delete_removed_volumes(self, ids: Vec<Vec<u8>>) -> Result<(), Status> {
        let context = &self.context;
        let node = self.node;
        let decide = |state: &State| {
            let mut step = AtomicChangeSet::default();
            let named = ids.iter().take(limits::MAX_LIST_ENTRIES);
            let known = named.filter_map(|id| state.by_id::<Volume>(id));
            for volume in known
                .filter(|volume| crate::volumes::awaits_deletion(volume) && volume.node_id == node.as_bytes())
            {
                step.unless_changed(volume);
                step.delete(volume);
                if let Some(key) = state.by_id::<Secret>(&volume.secret_id) {
                    step.delete(key);
                }
            }
            Ok(step.if_any())
        };
        // Retry here, because the worker confirms a removal only once per session.
        while let Some(request) = context.request_id() {
            match context.change(&self.caller.actor, request, decide).await {
                Err(error) if error.code() == tonic::Code::FailedPrecondition => {
                    tracing::warn!(%node, %error, "a worker deleted a volume, but the volume could not be removed from the cluster state");
                    break;
                }
                Err(_unavailable) => sleep(RETRY_INTERVAL).await,
                Ok(_) => break,
            }
        }
        Ok(())
    }
}

/// Returns the node record of a worker or standby, updated with the root CAs that the node reports as trusted and with
/// the certificate and key that it presented.
pub(super) fn with_trust(
    context: &ManagerContext,
    cluster: &Cluster,
    record: &Node,
    caller: &Principal,
    reported: &[Vec<u8>],
) -> Node {
    let trusts = reported
        .iter()
        .filter(|id| KeyId::try_from(id.as_slice()).is_ok());
    let mut new = Node {
        trusts: trusts.take(MAX_ROOTS).cloned().collect(),
        issuer: Vec::new(),
        ..record.clone()
    };
    if let Some(certificate) = &caller.certificate {
        new.issuer = trust::issuer_key_id(cluster, certificate);
        clone_detection::mark_key_in_use(&mut new, certificate.key_id(), context.now_ms());
    }
    new
}
