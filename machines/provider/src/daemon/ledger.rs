//! Decides when a provider lists its machines, what it reports, and which orders it starts.
//!
//! The ledger does no I/O. Times are readings of a monotonic clock that starts with the process. It is not stored: the
//! managers repeat every order until a report shows its effect, and a new process concludes nothing from a missing machine
//! until its listings have caught up with the calls of the previous one.

#[cfg(test)]
mod model;
mod presence;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_proto::wire::{
    self, InstancePhase, MachineAction, MachineOrder, MachineReport, MachineStatus, SyncMachinesRequest,
    SyncMachinesResponse,
};

use self::presence::{ListingTimes, MIN_CONFIRMATION_DELAY, Presence, PresenceTracker};
use crate::config::ListingLag;
use crate::host::image_records::CreationState;
use crate::{Machine, MachineState};

/// Maximum number of operations that run at the same time.
const MAX_RUNNING_OPERATIONS: usize = 8;
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_secs(2),
    max: Duration::from_secs(60),
};
const LISTING_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_secs(1),
    max: Duration::from_secs(120),
};
const BUSY_LISTING_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_LISTING_INTERVAL: Duration = Duration::from_secs(30);
/// Time without a response after which the provider starts the stopped managers. It is longer than an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of executing an order.
#[derive(Debug, Default)]
pub(super) struct OrderOutcome {
    pub(super) name: String,
    /// Whether the driver was asked to create or start the machine. If so, even a failure may have had that effect.
    pub(super) has_called_create: bool,
    /// The machine that was created or started.
    pub(super) machine: Option<Machine>,
    /// Why the operation failed; empty if it succeeded.
    pub(super) error: String,
    /// The console output of a machine that was destroyed without having joined.
    pub(super) console: String,
}

/// Everything that a provider knows about its machines.
#[derive(Debug, Default)]
pub(super) struct MachineLedger {
    lag: Duration,
    entries: BTreeMap<String, MachineEntry>,
    /// The machines that an earlier process has tried to create.
    recorded: BTreeSet<String>,
    last_listing: Option<ListingTimes>,
    listing_failures: u32,
    listing_error: String,
    /// A listing that begins at this time confirms the first one.
    confirm_listing_at: Option<Duration>,
    /// The time since which a machine without an entry is known not to exist.
    complete_since: Option<Duration>,
    /// The last event after which machines are likely to change.
    active_at: Duration,
    responded_at: Duration,
    seen_index: u64,
    suspects: BTreeSet<String>,
}

#[derive(Debug, Default)]
struct MachineEntry {
    tracker: PresenceTracker,
    /// Orders that respond to an earlier report are ignored.
    changed_at: Duration,
    operation: MachineOperation,
}

/// The latest operation on a machine that has an order.
#[derive(Debug, Default)]
struct MachineOperation {
    action: MachineAction,
    is_running: bool,
    /// Whether a failed `create` may have left resources, which only `destroy` removes.
    needs_cleanup: bool,
    attempts: u32,
    retry_at: Duration,
    error: String,
    console: String,
}

impl MachineLedger {
    /// Returns the ledger of a new process, which has found these records on its host.
    pub(super) fn new(lag: ListingLag, records: &BTreeMap<String, CreationState>) -> Self {
        let mut ledger = Self {
            lag: lag.after_call,
            recorded: records.keys().cloned().collect(),
            ..Self::default()
        };
        for (name, _) in records
            .iter()
            .filter(|(_, state)| **state == CreationState::Running)
        {
            ledger
                .entry(name)
                .tracker
                .assume(Presence::Unknown, lag.after_interruption);
        }
        ledger
    }

    /// Returns whether to list the machines now. The interval grows with the time since something last happened.
    pub(super) fn is_listing_due(&self, now: Duration) -> bool {
        let Some(last) = self.last_listing else {
            return true;
        };
        let mut deadlines = self
            .entries
            .values()
            .filter(|entry| !entry.operation.is_running)
            .filter_map(|entry| entry.tracker.needs_listing_at())
            .chain(self.confirm_listing_at.filter(|_| self.complete_since.is_none()));
        let lost_quorum_at = Some(self.responded_at + QUORUM_TIMEOUT).filter(|at| *at <= now);
        let quiet = now.saturating_sub(self.active_at.max(lost_quorum_at.unwrap_or_default()));
        let interval = if deadlines.any(|at| at <= now) {
            Duration::ZERO
        } else {
            quiet / 3
        };
        let interval = interval
            .max(self.lag / 10)
            .clamp(BUSY_LISTING_INTERVAL, IDLE_LISTING_INTERVAL);
        now >= last.ended_at + interval.max(LISTING_BACKOFF.delay(self.listing_failures))
    }

    /// Records the result of a listing.
    pub(super) fn record_listing(
        &mut self,
        listing: Result<Vec<Machine>, String>,
        began_at: Duration,
        now: Duration,
    ) {
        let times = ListingTimes {
            began_at,
            ended_at: now,
        };
        self.last_listing = Some(times);
        let machines = match listing {
            Ok(machines) => machines,
            Err(error) => {
                (self.listing_failures, self.listing_error) =
                    (self.listing_failures.saturating_add(1), error);
                return;
            }
        };
        (self.listing_failures, self.listing_error) = (0, String::new());
        let mut listed: BTreeMap<&str, &Machine> = BTreeMap::new();
        for machine in &machines {
            let name = machine.name.as_str();
            self.entry(name);
            if let Some(twin) = listed.insert(name, machine) {
                self.listing_error = format!("two machines are named {name}");
                if twin.state == MachineState::Running {
                    listed.insert(name, twin);
                }
            }
        }
        for (name, entry) in &mut self.entries {
            let machine = listed.get(name.as_str()).copied();
            // During an operation, a machine is stopped or missing on its way to another state.
            if !entry.operation.is_running
                || machine.is_some_and(|machine| machine.state == MachineState::Running)
            {
                let before = entry.tracker.presence.clone();
                entry.tracker.observe(machine, times, self.lag);
                if entry.tracker.presence != before {
                    entry.changed_at = now;
                }
            }
        }
        let confirm_at = *self
            .confirm_listing_at
            .get_or_insert(now + self.lag.max(MIN_CONFIRMATION_DELAY));
        if began_at >= confirm_at {
            self.complete_since.get_or_insert(now);
        }
    }

    /// Returns the next request to the managers, without its id.
    pub(super) fn report(&self) -> SyncMachinesRequest {
        SyncMachinesRequest {
            request_id: Vec::new(),
            machines: self
                .entries
                .iter()
                .map(|(name, entry)| entry.report(name))
                .collect(),
            // An index of 0 never makes a machine count as gone.
            seen_index: self.complete_since.map_or(0, |_| self.seen_index),
            listing_error: self.listing_error.clone(),
        }
    }

    /// Records that the managers have not accepted a report. After a restore, their log has lower indexes.
    pub(super) fn record_failed_report(&mut self) {
        self.seen_index = 0;
    }

    /// Returns the orders to execute now, and marks them as running. `response` belongs to the report of `reported_at`.
    pub(super) fn start_orders(
        &mut self,
        response: SyncMachinesResponse,
        reported_at: Duration,
        now: Duration,
    ) -> Vec<MachineOrder> {
        let suspects = BTreeSet::from_iter(response.suspect_machines);
        if suspects != self.suspects {
            self.active_at = now;
        }
        (self.suspects, self.seen_index, self.responded_at) = (suspects, response.index, now);
        let mut orders = response.orders;
        let ordered: BTreeSet<&str> = orders.iter().map(|order| order.name.as_str()).collect();
        self.entries.retain(|name, entry| {
            if entry.operation.is_running
                || entry.changed_at >= reported_at
                || ordered.contains(name.as_str())
            {
                return true;
            }
            entry.operation = MachineOperation::default();
            entry.tracker.presence != Presence::Absent
        });
        orders.retain(|order| {
            self.is_safe(order, reported_at, now) && self.try_start(&order.name, order.action(), now)
        });
        orders
    }

    /// Returns those of `managers` that must be started without an order, and marks them as running.
    pub(super) fn start_stopped_managers(&mut self, managers: &[String], now: Duration) -> Vec<Machine> {
        // A cluster with a quorum replaces a stopped manager instead.
        if now < self.responded_at + QUORUM_TIMEOUT {
            return Vec::new();
        }
        let known = managers
            .iter()
            .filter_map(|name| self.entries.get(name)?.tracker.machine());
        let mut stopped = Vec::from_iter(
            known
                .filter(|machine| machine.state == MachineState::Stopped)
                .cloned(),
        );
        stopped.retain(|machine| self.try_start(machine.name.as_str(), MachineAction::Start, now));
        stopped
    }

    /// Records the end of an operation.
    pub(super) fn finish(&mut self, outcome: OrderOutcome, now: Duration) {
        let Some(MachineEntry {
            tracker,
            changed_at,
            operation,
        }) = self.entries.get_mut(&outcome.name)
        else {
            return;
        };
        let (has_succeeded, settled_at) = (outcome.error.is_empty(), now + self.lag);
        let is_destroy = operation.action == MachineAction::Destroy;
        if let Some(machine) = outcome.machine {
            // A cloud's response may be from before the machine was switched on.
            let machine = Machine {
                state: MachineState::Running,
                ..machine
            };
            let was_listed = matches!(tracker.presence, Presence::Listed(_));
            tracker.assume(
                if was_listed {
                    Presence::Listed(machine)
                } else {
                    Presence::Created(machine)
                },
                settled_at,
            );
        } else if outcome.has_called_create {
            operation.needs_cleanup = tracker.presence == Presence::Unknown;
            tracker.assume(tracker.presence.clone(), settled_at);
        } else if is_destroy && has_succeeded {
            tracker.assume(Presence::Destroyed, settled_at);
        } else if operation.action == MachineAction::Create && tracker.presence == Presence::Unknown {
            tracker.presence = Presence::Absent;
        }
        if operation.attempts == 0 || has_succeeded {
            self.active_at = now;
        }
        (operation.is_running, *changed_at) = (false, now);
        operation.needs_cleanup &= !is_destroy;
        // An order that is repeated after a success has had no effect, so it is delayed too.
        operation.retry_at = now + RETRY_BACKOFF.delay(operation.attempts);
        operation.attempts = operation.attempts.saturating_add(1);
        // The reason why a machine could not be created must outlive its destruction.
        if !has_succeeded || !is_destroy {
            operation.error = outcome.error;
        }
        if !outcome.console.is_empty() {
            operation.console = outcome.console;
        }
    }

    /// Returns whether the managers and the driver both know enough about the machine of an order.
    fn is_safe(&self, order: &MachineOrder, reported_at: Duration, now: Duration) -> bool {
        let absent = MachineEntry::default();
        let MachineEntry {
            tracker, changed_at, ..
        } = self.entries.get(&order.name).unwrap_or(&absent);
        let is_complete = self.complete_since.is_some_and(|since| since < reported_at);
        // A driver finds a machine with a listing of its own, so an earlier call could miss it and still succeed.
        let is_settled = is_complete && now >= tracker.settled_at;
        *changed_at < reported_at
            && match order.action() {
                MachineAction::Create => {
                    let is_unclaimed = !self.recorded.contains(&order.name)
                        && order
                            .instance
                            .as_ref()
                            .is_some_and(|instance| instance.phase() == InstancePhase::Pending);
                    let can_list = self.last_listing.is_some() && self.listing_failures == 0;
                    tracker.presence == Presence::Absent && can_list && (is_complete || is_unclaimed)
                }
                MachineAction::Destroy | MachineAction::Unspecified => {
                    is_settled && tracker.presence != Presence::Unknown
                }
                MachineAction::Start | MachineAction::Rejoin => is_settled && tracker.machine().is_some(),
            }
    }

    fn try_start(&mut self, name: &str, action: MachineAction, now: Duration) -> bool {
        let running = self.entries.values().filter(|entry| entry.operation.is_running);
        if running.count() >= MAX_RUNNING_OPERATIONS {
            return false;
        }
        let MachineEntry {
            tracker, operation, ..
        } = self.entry(name);
        let is_retry = operation.action == action;
        if operation.is_running || (is_retry && now < operation.retry_at) {
            return false;
        }
        if !is_retry {
            operation.attempts = 0;
        }
        (operation.action, operation.is_running) = (action, true);
        if action == MachineAction::Create {
            tracker.presence = Presence::Unknown;
        }
        true
    }

    fn entry(&mut self, name: &str) -> &mut MachineEntry {
        // The previous process may have made a call just before this one started.
        let mut new = MachineEntry::default();
        new.tracker.settled_at = self.lag;
        self.entries.entry(name.to_owned()).or_insert(new)
    }
}

impl MachineEntry {
    fn report(&self, name: &str) -> MachineReport {
        let (machine, operation) = (self.tracker.machine(), &self.operation);
        let state = match machine.map(|machine| machine.state) {
            // A group replaces a machine that has stopped.
            Some(_) if operation.is_running && operation.action == MachineAction::Rejoin => {
                wire::MachineState::Running
            }
            Some(MachineState::Running) => wire::MachineState::Running,
            Some(MachineState::Stopped) => wire::MachineState::Stopped,
            None if self.tracker.presence == Presence::Destroyed => wire::MachineState::Gone,
            None => wire::MachineState::Unspecified,
        };
        let address = machine.and_then(|machine| machine.address);
        MachineReport {
            name: name.to_owned(),
            epoch: machine.map_or(0, |machine| machine.epoch),
            may_exist: self.tracker.presence == Presence::Unknown
                || operation.is_running
                || operation.needs_cleanup,
            status: Some(MachineStatus {
                state: state.into(),
                address: address.map(|address| address.to_string()).unwrap_or_default(),
                error: operation.error.clone(),
                console: operation.console.clone(),
            }),
        }
    }
}
