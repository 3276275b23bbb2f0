//! The rules that runs check: what must never happen in a cluster, and what must happen once all faults are taken back.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

/// One rule. A run says of each whether it held, was broken, or was not put to the test.
///
/// No flag takes a rule: `ValueEnum` is derived for its list of all variants, whose order is that of reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Rule {
    /// Whatever loses power.
    AcknowledgedIsKept,
    RefusedNeverAppears,
    OneStatePerIndex,
    OneLeaderPerTerm,
    /// And a write of one's own is refused for no reason of others.
    OneSuccessor,
    FreshReads,
    Linearizable,
    /// Whoever leads the newest term.
    LeadersAreComplete,
    VotersStay,
    /// In order.
    WatchesTellAll,
    /// It is never taken for what none says.
    HonestAreHeard,
    NoPanic,
    /// After any crash.
    StartsAgain,
    ServesAgain,
    Converges,
    RootKeyOpens,
    /// A certificate of a root that was rotated away is not committed any more.
    NothingOfADroppedRoot,
    RotationEnds,
    EveryoneComesBack,
    TasksRunOn,
    /// It is in no file, in no log, on no wire, and with no program that does not need it.
    SecretsStaySecret,
    NothingIsLeft,
    Expected,
    /// Each task with its secrets.
    WhatIsAskedForRuns,
    /// To one that takes tasks, meets the constraints and has the room.
    PlacedWhereItMay,
    /// Not by one that is cut off either.
    NobodyRevokedIsServed,
}

/// Where a rule can be broken: by simulated replicas, by whole programs in simulation, by clusters of real programs.
pub(crate) const CORE: u8 = 1;
pub(crate) const WIRE: u8 = 2;
pub(crate) const LIVE: u8 = 4;
const PROGRAMS: u8 = WIRE | LIVE;
const ALL: u8 = CORE | PROGRAMS;

impl Rule {
    /// Every rule that can be broken there.
    pub(crate) fn of(place: u8) -> impl Iterator<Item = Rule> {
        let all = Self::value_variants().iter().copied();
        all.filter(move |rule| rule.entry().0 & place != 0)
    }

    /// The rule in words.
    pub(crate) fn says(self) -> &'static str {
        self.entry().1
    }

    /// Where the rule can be broken, and its words.
    fn entry(self) -> (u8, &'static str) {
        match self {
            Self::AcknowledgedIsKept => (ALL, "an acknowledged write is never lost"),
            Self::RefusedNeverAppears => (ALL, "what was surely refused never appears"),
            Self::OneStatePerIndex => (ALL, "replicas at one index have one state"),
            Self::OneLeaderPerTerm => (ALL, "a term has one leader"),
            Self::OneSuccessor => (CORE, "of one version of an object there is one successor"),
            Self::FreshReads => (ALL, "a read sees what was acknowledged before it began"),
            Self::Linearizable => (
                ALL,
                "all operations on an object have an order that explains the answers",
            ),
            Self::LeadersAreComplete => (CORE, "a leader has applied all that was acknowledged before"),
            Self::VotersStay => (CORE, "while a member is replaced, no fewer vote than are to"),
            Self::WatchesTellAll => (CORE, "a watch is told every change once, or to list again"),
            Self::HonestAreHeard => (CORE, "what an honest member says over Raft is heard"),
            Self::NoPanic => (ALL, "consensus does not panic"),
            Self::StartsAgain => (ALL, "a program starts again on what its disk holds"),
            Self::ServesAgain => (ALL, "once all is well a write is served within 10 s"),
            Self::Converges => (ALL, "once all is well the replicas come to one state"),
            Self::RootKeyOpens => (WIRE, "the issuing root's key opens at every manager"),
            Self::NothingOfADroppedRoot => (WIRE, "no certificate of a dropped root is committed"),
            Self::RotationEnds => (
                PROGRAMS,
                "a rotation ends by its deadline, with its own root alone",
            ),
            Self::EveryoneComesBack => (PROGRAMS, "whoever was away comes back by itself"),
            Self::TasksRunOn => (LIVE, "a task runs on while nothing that it needs is struck"),
            Self::SecretsStaySecret => (LIVE, "a secret's value is with its tasks alone"),
            Self::NothingIsLeft => (LIVE, "when the cluster is removed, nothing of it is left"),
            Self::Expected => (LIVE, "what the scenario expects comes true"),
            Self::WhatIsAskedForRuns => (PROGRAMS, "once all is well, what was asked for is what runs"),
            Self::PlacedWhereItMay => (WIRE, "a task is given only to a node that fits"),
            Self::NobodyRevokedIsServed => (WIRE, "whose key was revoked is served by no manager"),
        }
    }
}

/// A rule that was broken, when, and how it showed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Violation {
    pub(crate) rule: Rule,
    /// Microseconds since the run began.
    pub(crate) at_us: u64,
    /// What was seen.
    pub(crate) evidence: String,
}

impl Violation {
    pub(crate) fn new(rule: Rule, at_us: u64, evidence: String) -> Self {
        Self {
            rule,
            at_us,
            evidence,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>9} µs  {}: {}", self.at_us, self.rule.says(), self.evidence)
    }
}
