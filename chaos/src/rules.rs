//! The invariants that runs check: safety properties, and liveness properties that must hold once all faults
//! are reverted.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

/// An invariant of the cluster that fault injection runs check. A run reports each invariant as held,
/// violated or not exercised.
///
/// No flag takes a rule. `ValueEnum` is derived only for its list of variants, whose order is the order in
/// reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum InvariantRule {
    /// An acknowledged write is never lost, even if any machines lose power.
    NoLostWrites,
    /// A rejected write never takes effect.
    RejectedWritesNotApplied,
    OneStatePerIndex,
    OneLeaderPerTerm,
    /// At most one compare-and-swap succeeds on each version of an object, and a compare-and-swap without a
    /// concurrent writer never fails.
    OneSuccessorPerVersion,
    NoStaleReads,
    Linearizable,
    /// The leader of the latest term has applied all previously acknowledged writes.
    LeaderCompleteness,
    /// Replacing a Raft member never leaves too few voters.
    EnoughVoters,
    /// A watch client receives every change exactly once and in order, or is told to list all objects again.
    NoMissedWatchEvents,
    /// An honest member's message is never rejected as invalid.
    HonestMessagesAccepted,
    NoPanic,
    /// A daemon can restart from the state on its disk after any crash.
    CrashRecovery,
    /// With the default timeouts, no election happens and no write fails unless an injected fault makes that
    /// unavoidable.
    NoNeedlessElection,
    /// With the default timeouts, writes resume 250 ms after the leader exits, and 2 s after it goes silent.
    FastFailover,
    /// After all faults are reverted, a write succeeds within 10 s.
    WritesResume,
    ReplicasConverge,
    /// Every manager can decrypt the private key of the root CA that issues certificates.
    RootKeyDecryptable,
    /// The cluster never commits a certificate issued by a root CA that it has rotated away from.
    NoRetiredRootCertificates,
    /// A root CA rotation completes by its deadline and leaves only the new root CA.
    RotationCompletes,
    /// Every disconnected node rejoins automatically.
    NodesRejoin,
    /// A task keeps running unless its worker crashes, is drained, or is silent for the node timeout.
    TasksKeepRunning,
    /// A request to a manager or to a service fails only if an injected fault makes that unavoidable.
    NoNeedlessFailures,
    /// A secret's value is in no file, log or packet, and in no process that does not need it.
    NoSecretLeaks,
    /// Removing the cluster leaks no resources.
    NoResourceLeaks,
    /// The scenario's expectations are met.
    ExpectationsMet,
    /// After all faults are reverted, the desired tasks are running and have their secrets.
    DesiredTasksRunning,
    /// A task is assigned only to a node that is active, meets the constraints and has enough capacity.
    ValidPlacement,
    /// A node is told to run a task only after the earlier tasks of the same replica have terminated or were
    /// marked as lost.
    OneTaskPerSlot,
    /// A short network outage of a worker restarts no task. A long outage restarts no task that can run only
    /// on that worker.
    TasksSurviveOutages,
    /// An update, a drain or an outage stops a serving task only if its replacement is ready to start. A drain also
    /// waits while another replica is unavailable, and an update until its first replica runs.
    ServingTasksHandOver,
    /// No manager, even a partitioned one, serves a client whose key was revoked.
    RevokedClientsDenied,
    /// After any outage, clock error or restore, the cluster returns with its nodes, labels, volumes, services and users.
    /// A node needs at most one command.
    ClusterReturns,
    /// The key of a removed node, a superseded key and a certificate from a retired root CA never become valid again.
    RetiredKeysStayOut,
    /// A clock error that is corrected deletes no user, token or volume.
    WrongClockDeletesNothing,
}

/// The bit flag for invariants that the Raft-only simulation checks. The other flags are for simulated
/// daemons, for live clusters, and for the simulation of a cluster's life.
pub const CORE: u8 = 1;
pub const WIRE: u8 = 2;
pub const LIVE: u8 = 4;
pub const YEARS: u8 = 8;
const DAEMON_LEVELS: u8 = WIRE | LIVE;
const ALL: u8 = CORE | DAEMON_LEVELS;

impl InvariantRule {
    /// Returns the invariants that the given kinds of test run check. `levels` is a set of bit flags.
    pub fn for_levels(levels: u8) -> impl Iterator<Item = InvariantRule> {
        let all = Self::value_variants().iter().copied();
        all.filter(move |rule| rule.entry().0 & levels != 0)
    }

    /// Returns the invariant as a sentence.
    pub fn description(self) -> &'static str {
        self.entry().1
    }

    /// Returns the kinds of test run that check this invariant, as bit flags, and the invariant's
    /// description.
    fn entry(self) -> (u8, &'static str) {
        match self {
            Self::NoLostWrites => (ALL, "an acknowledged write is never lost"),
            Self::RejectedWritesNotApplied => (ALL, "a rejected write never takes effect"),
            Self::OneStatePerIndex => (ALL, "replicas at the same index have the same state"),
            Self::OneLeaderPerTerm => (ALL, "a term has at most one leader"),
            Self::OneSuccessorPerVersion => (
                CORE,
                "at most one conditional write succeeds on each version of an object",
            ),
            Self::NoStaleReads => (ALL, "a read sees all writes acknowledged before it began"),
            Self::Linearizable => (ALL, "the operations on each object are linearizable"),
            Self::LeaderCompleteness => (CORE, "a leader has applied all previously acknowledged writes"),
            Self::EnoughVoters => (CORE, "replacing a member never leaves too few voters"),
            Self::NoMissedWatchEvents => (
                CORE,
                "a watch receives every change once or is told to list again",
            ),
            Self::HonestMessagesAccepted => (CORE, "Raft messages from honest members are accepted"),
            Self::NoPanic => (ALL | YEARS, "consensus does not panic"),
            Self::CrashRecovery => (ALL | YEARS, "a daemon can restart from the state on its disk"),
            Self::NoNeedlessElection => (
                CORE | LIVE,
                "no election or failed write that the fault does not require",
            ),
            Self::FastFailover => (
                CORE,
                "a killed leader is replaced in 250 ms, and a silent one in 2 s",
            ),
            Self::WritesResume => (ALL, "after all faults are reverted, a write succeeds within 10 s"),
            Self::ReplicasConverge => (ALL, "after all faults are reverted, the replicas converge"),
            Self::RootKeyDecryptable => (WIRE, "every manager can decrypt the issuing root's key"),
            Self::NoRetiredRootCertificates => (WIRE, "no certificate from a retired root is committed"),
            Self::RotationCompletes => (
                DAEMON_LEVELS,
                "a rotation completes by its deadline and leaves only the new root",
            ),
            Self::NodesRejoin => (DAEMON_LEVELS, "every disconnected node rejoins automatically"),
            Self::TasksKeepRunning => (LIVE, "no task stops unless a fault requires it"),
            Self::NoNeedlessFailures => (DAEMON_LEVELS, "no request fails unless a fault requires it"),
            Self::NoSecretLeaks => (LIVE, "a secret's value is exposed only to its tasks"),
            Self::NoResourceLeaks => (LIVE, "removing the cluster leaks no resources"),
            Self::ExpectationsMet => (LIVE, "the scenario's expectations are met"),
            Self::DesiredTasksRunning => (
                DAEMON_LEVELS,
                "after all faults are reverted, the desired tasks are running",
            ),
            Self::ValidPlacement => (WIRE, "a task is assigned only to an eligible node"),
            Self::OneTaskPerSlot => (WIRE, "a replica never runs twice"),
            Self::TasksSurviveOutages => (WIRE, "a worker's outage restarts no task without need"),
            Self::ServingTasksHandOver => (WIRE, "a serving task stops only if another one takes over"),
            Self::RevokedClientsDenied => (WIRE, "no manager serves a client whose key was revoked"),
            Self::ClusterReturns => (YEARS, "a cluster with intact disks always comes back"),
            Self::RetiredKeysStayOut => (YEARS, "removed nodes, superseded keys and retired roots stay out"),
            Self::WrongClockDeletesNothing => (YEARS, "a corrected clock error deletes nothing"),
        }
    }
}

/// A violation of an invariant, with its time and evidence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InvariantViolation {
    pub rule: InvariantRule,
    /// Microseconds since the run began.
    pub at_us: u64,
    /// A description of the observation.
    pub evidence: String,
}

impl InvariantViolation {
    pub fn new(rule: InvariantRule, at_us: u64, evidence: String) -> Self {
        Self {
            rule,
            at_us,
            evidence,
        }
    }
}

impl fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>9} µs  {}: {}",
            self.at_us,
            self.rule.description(),
            self.evidence
        )
    }
}
