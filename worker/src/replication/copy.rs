//! Adds time to the protocol's decisions about one copy: retries, timeouts and repeated reports. Safety depends on none of it.

use std::time::Duration;

use bulkhead_launcher_protocol::replica::ReplicaStatus;
use bulkhead_proto::wire::{CopyLink, CopyObservation, CopyOrder, CopyReport, CopyTransition, Replication};
use bulkhead_replication::{LocalCopy, Step, is_connected, may_be_superseded, next_step};
use tokio::time::Instant;

use super::launcher;

/// Time after which a disk that has not completed a flushed write counts as failed. DRBD gives a peer's disk as long.
pub(super) const HUNG_DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a primary gives up a session that has not connected.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum time between two sessions, so that copies which reject each other do not flood the Raft log.
const SESSION_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before a step or a request is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const GROWTH_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The interval at which an unchanged report without a request is repeated.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);

const SUPERSEDED: &str = "the cluster was restored, and a third node may have newer data than both copies; promote the latest \
    primary with `bulkhead volume move --accept-data-loss`";
const REJECTED: &str = "DRBD has rejected the other copy, whose data may have diverged; see the kernel's log";

/// What the loop of a copy does next.
#[derive(Debug, Default)]
pub(super) struct CopyActions {
    /// An operation to start. Its result goes to [`CopyDriver::finish_step`].
    pub(super) step: Option<Step>,
    /// A growth to start, next to the steps. Its result goes to [`CopyDriver::finish_growth`].
    pub(super) grow_to_bytes: Option<u64>,
    pub(super) report: Option<CopyReport>,
    pub(super) is_mountable: bool,
}

/// The latest attempt at an operation.
#[derive(Debug, Default)]
struct Attempt {
    is_running: bool,
    ended_at: Option<Instant>,
    error: Option<String>,
}

impl Attempt {
    fn ended(error: Option<String>, now: Instant) -> Self {
        Self {
            is_running: false,
            ended_at: Some(now),
            error,
        }
    }

    fn may_repeat(&self, delay: Duration, now: Instant) -> bool {
        !self.is_running && self.ended_at.is_none_or(|at| now >= at + delay)
    }
}

/// What a worker remembers about a copy. A restart may lose it.
#[derive(Debug, Default)]
pub(super) struct CopyDriver {
    node_id: Vec<u8>,
    /// The latest observation during which no operation ran.
    observation: Option<CopyObservation>,
    /// When the launcher last returned a status.
    responded_at: Option<Instant>,
    /// The latest operation, and its epoch.
    step: Option<(Step, u64)>,
    attempt: Attempt,
    growth: Attempt,
    /// When this process first saw the copy's latest session.
    session_started_at: Option<Instant>,
    /// Why the copy has not connected. It outlasts the session, so that the next attempt does not hide it.
    link_error: Option<String>,
    reported: Option<(CopyReport, Instant)>,
}

impl CopyDriver {
    pub(super) fn new(node_id: Vec<u8>) -> Self {
        Self {
            node_id,
            ..Self::default()
        }
    }

    /// Decides on `status`, which was read after `order`, and is `None` if the launcher did not respond. `denial` is the
    /// reason why the trust metadata forbids replication.
    pub(super) fn decide(
        &mut self,
        order: &CopyOrder,
        status: Option<&ReplicaStatus>,
        denial: Option<String>,
        now: Instant,
    ) -> CopyActions {
        let mut actions = CopyActions::default();
        let Some(record) = &order.record else {
            return actions;
        };
        self.responded_at = status.map(|_| now).or(self.responded_at);
        let settled = status.filter(|status| !status.is_busy && !self.attempt.is_running);
        if let Some(status) = settled {
            self.observe(record, status, now);
        }
        let Some(mut copy) = self.observation.clone() else {
            return actions;
        };
        let stalled = match status {
            Some(status) => Duration::from_millis(status.disk_stalled_ms),
            None => now - self.responded_at.unwrap_or(now),
        };
        copy.is_disk_hung = stalled >= HUNG_DISK_TIMEOUT;
        let mut transition = CopyTransition::None;
        if let Some(status) = settled {
            let device = status.attached.as_ref();
            let session = device.and_then(|device| device.session.as_ref());
            let local = LocalCopy {
                node_id: &self.node_id,
                observation: &copy,
                exists: status.exists,
                offered_epoch: device.and_then(|device| device.offered_in_epoch),
                may_reconnect: session.is_some_and(|session| session.may_reconnect),
                may_replicate: denial.is_none(),
            };
            let step = next_step(record, order.role(), local);
            actions.is_mountable =
                matches!(step, Step::Wait | Step::Request(_)) && copy.is_promoted && !copy.is_frozen;
            match self.pace(step, record.epoch, now) {
                Step::Wait => actions.grow_to_bytes = self.start_growth(order, &copy, now),
                Step::Request(requested) => transition = requested,
                step => actions.step = Some(step),
            }
        }
        let link_error = self
            .link_error
            .clone()
            .filter(|_| !record.secondary_id.is_empty());
        let errors = [
            may_be_superseded(record, &copy).then(|| SUPERSEDED.to_owned()),
            self.attempt.error.clone(),
            denial,
            link_error,
            self.growth.error.clone(),
        ];
        let report = CopyReport {
            volume_id: order.volume_id.clone(),
            epoch: record.epoch,
            observation: Some(copy),
            transition: transition.into(),
            error: errors.into_iter().flatten().next().unwrap_or_default(),
        };
        actions.report = self.report_if_due(&order.name, report, now);
        actions
    }

    pub(super) fn finish_step(&mut self, error: Option<String>, now: Instant) {
        self.attempt = Attempt::ended(error, now);
    }

    pub(super) fn finish_growth(&mut self, error: Option<String>, now: Instant) {
        self.growth = Attempt::ended(error, now);
    }

    fn observe(&mut self, record: &Replication, status: &ReplicaStatus, now: Instant) {
        let mut copy = launcher::observation(status);
        if self.observation.as_ref().map_or(0, |earlier| earlier.session) != copy.session {
            self.session_started_at = Some(now);
        }
        if copy.link() == CopyLink::Connecting && !self.has_session_within(CONNECT_TIMEOUT, now) {
            copy.set_link(CopyLink::Spent);
        }
        let has_just_connected = self.step == Some((Step::Connect { may_reconnect: false }, record.epoch));
        if is_connected(&copy) {
            self.link_error = None;
        } else if has_just_connected && status.attached.is_some() && copy.link() == CopyLink::Sealed {
            self.link_error = self.attempt.error.clone().or_else(|| Some(REJECTED.to_owned()));
        } else if status.tunnel_error.is_some() && !self.has_session_within(SESSION_INTERVAL, now) {
            // The first attempts fail whenever the primary dials before the secondary listens.
            self.link_error.clone_from(&status.tunnel_error);
        }
        self.observation = Some(copy);
    }

    fn has_session_within(&self, period: Duration, now: Instant) -> bool {
        self.session_started_at.is_some_and(|at| now < at + period)
    }

    /// Returns `step` and records its start, unless it is too early for it or it is already done.
    fn pace(&mut self, step: Step, epoch: u64, now: Instant) -> Step {
        let is_repeated = self.step == Some((step, epoch));
        match step {
            Step::Request(CopyTransition::Join | CopyTransition::Recover)
                if self.has_session_within(SESSION_INTERVAL, now) =>
            {
                Step::Wait
            }
            Step::Wait | Step::Request(_) => {
                if self.attempt.error.take().is_some() {
                    self.step = None;
                }
                step
            }
            Step::WithdrawOffer if is_repeated => Step::Request(CopyTransition::Decline),
            Step::Release | Step::Delete if is_repeated && self.attempt.error.is_none() => {
                Step::Request(CopyTransition::Deleted)
            }
            _ if is_repeated && !self.attempt.may_repeat(RETRY_DELAY, now) => Step::Wait,
            _ => {
                self.step = Some((step, epoch));
                self.attempt.is_running = true;
                step
            }
        }
    }

    fn start_growth(&mut self, order: &CopyOrder, copy: &CopyObservation, now: Instant) -> Option<u64> {
        let is_needed = is_connected(copy) && copy.size_bytes < order.grown_bytes;
        if !is_needed && !self.growth.is_running {
            self.growth = Attempt::default();
        }
        let is_due = is_needed && self.growth.may_repeat(GROWTH_RETRY_DELAY, now);
        self.growth.is_running |= is_due;
        is_due.then_some(order.grown_bytes)
    }

    fn report_if_due(&mut self, volume: &str, report: CopyReport, now: Instant) -> Option<CopyReport> {
        let transition = report.transition();
        let is_request = transition != CopyTransition::None;
        let interval = if is_request { RETRY_DELAY } else { REPORT_INTERVAL };
        let last = self.reported.as_ref();
        if last.is_some_and(|(last, at)| *last == report && now < *at + interval) {
            return None;
        }
        if !report.error.is_empty() && last.is_none_or(|(last, _)| last.error != report.error) {
            tracing::warn!(volume, error = %report.error, "the copy of a volume has a problem");
        }
        if is_request
            && last.is_none_or(|(last, _)| (last.epoch, last.transition()) != (report.epoch, transition))
        {
            tracing::info!(
                volume,
                epoch = report.epoch,
                ?transition,
                "asking the managers to change the replication record"
            );
        }
        self.reported = Some((report.clone(), now));
        Some(report)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_launcher_protocol::replica::{
        AttachedReplica, ReplicaConnection, ReplicaDisk, ReplicaOperation,
    };
    use bulkhead_proto::wire::{CopyAttachment, CopyRole, ReplicationState};

    use super::*;

    /// Returns the order and the status of a promoted primary that waits for its first connection.
    fn joining() -> (CopyOrder, ReplicaStatus) {
        let member = Some(CopyAttachment {
            id: 7u64.to_be_bytes().to_vec(),
            tunnel_key_digest: vec![0; 32],
            tunnel_address: "127.0.0.1:7442".to_owned(),
        });
        let order = CopyOrder {
            role: CopyRole::Primary.into(),
            record: Some(Replication {
                epoch: 3,
                session: 3,
                state: ReplicationState::Joining.into(),
                secondary_id: vec![2],
                primary_member: member.clone(),
                secondary_member: member,
                ..Replication::default()
            }),
            ..CopyOrder::default()
        };
        let connect = Step::Connect { may_reconnect: false };
        let Ok(ReplicaOperation::Connect(session)) =
            launcher::operation(connect, &order, [127, 0, 0, 1].into())
        else {
            panic!("the record has a session");
        };
        let status = ReplicaStatus {
            has_metadata: true,
            last_session: 3,
            attached: Some(AttachedReplica {
                attachment: session.attachment,
                offered_in_epoch: None,
                session: Some(session),
                is_spent: false,
                is_primary: true,
                is_peer_primary: false,
                is_frozen: false,
                connection: ReplicaConnection::Connecting,
                disk: ReplicaDisk::UpToDate,
                peer_disk: ReplicaDisk::Unknown,
                out_of_sync_bytes: 0,
            }),
            ..ReplicaStatus::default()
        };
        (order, status)
    }

    fn requested(actions: CopyActions) -> Option<CopyTransition> {
        actions.report.map(|report| report.transition())
    }

    #[test]
    fn session_that_never_connects_is_given_up_and_the_request_is_repeated() {
        let ((order, status), start) = (joining(), Instant::now());
        let mut driver = CopyDriver::new(vec![1]);
        for (elapsed, expected) in [
            (Duration::ZERO, Some(CopyTransition::None)),
            (RETRY_DELAY, None),
            (CONNECT_TIMEOUT, Some(CopyTransition::PeerLost)),
            (CONNECT_TIMEOUT + RETRY_DELAY, Some(CopyTransition::PeerLost)),
        ] {
            let actions = driver.decide(&order, Some(&status), None, start + elapsed);
            assert!(actions.is_mountable);
            assert_eq!(requested(actions), expected, "{elapsed:?}");
        }
    }

    #[test]
    fn tunnel_error_is_reported_only_if_it_lasts() {
        let ((order, mut status), start) = (joining(), Instant::now());
        status.tunnel_error = Some("refused".to_owned());
        let mut driver = CopyDriver::new(vec![1]);
        for (elapsed, expected) in [(Duration::ZERO, ""), (SESSION_INTERVAL, "refused")] {
            let actions = driver.decide(&order, Some(&status), None, start + elapsed);
            assert_eq!(actions.report.expect("a report").error, expected);
        }
    }

    #[test]
    fn hung_disk_is_reported_while_the_launcher_is_busy_or_silent() {
        let ((order, status), now) = (joining(), Instant::now());
        let busy = ReplicaStatus {
            is_busy: true,
            disk_stalled_ms: 10_000,
            attached: None,
            ..status.clone()
        };
        for later in [Some(&busy), None] {
            let mut driver = CopyDriver::new(vec![1]);
            driver.decide(&order, Some(&status), None, now);
            assert_eq!(
                driver.decide(&order, None, None, now).report,
                None,
                "one error is no hung disk"
            );
            let actions = driver.decide(&order, later, None, now + HUNG_DISK_TIMEOUT);
            assert_eq!((actions.step, actions.is_mountable), (None, false));
            let copy = actions.report.and_then(|report| report.observation);
            assert!(copy.is_some_and(|copy| copy.is_disk_hung && copy.is_promoted));
        }
    }

    #[test]
    fn deletion_is_confirmed_only_after_it_has_succeeded() {
        let ((mut order, status), now) = (joining(), Instant::now());
        order.set_role(CopyRole::Obsolete);
        let decide = |driver: &mut CopyDriver, now: Instant| driver.decide(&order, Some(&status), None, now);
        let mut driver = CopyDriver::new(vec![1]);
        assert_eq!(decide(&mut driver, now).step, Some(Step::Delete));
        assert_eq!(requested(decide(&mut driver, now)), None);
        driver.finish_step(Some("busy".to_owned()), now);
        let report = decide(&mut driver, now).report.expect("a new error");
        assert_eq!(
            (report.transition(), report.error.as_str()),
            (CopyTransition::None, "busy")
        );
        let later = now + RETRY_DELAY;
        assert_eq!(decide(&mut driver, later).step, Some(Step::Delete));
        driver.finish_step(None, later);
        assert_eq!(
            requested(decide(&mut driver, later)),
            Some(CopyTransition::Deleted)
        );
    }
}
