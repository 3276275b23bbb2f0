//! Mutants: bugs that can be enabled one at a time to check that the tests detect them.
//!
//! They are compiled in only with the `mutants` feature, which is forbidden in release builds.

#[cfg(all(feature = "mutants", not(debug_assertions)))]
compile_error!("the feature `mutants` injects bugs on purpose and is only for debug builds");

/// The subsystem that contains an injected bug. It determines which tests can detect the bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBugSubsystem {
    /// The injected bug is in the replicated store.
    Store,
    /// The injected bug is in root CA rotation.
    Rotation,
    /// The injected bug is in the scheduling or dispatching of tasks.
    Tasks,
    /// The injected bug is in a manager's defenses against remote attackers.
    Defenses,
    /// The injected bug is in the handling of traffic between tasks.
    Traffic,
    /// The injected bug is in the verification of signed images and services.
    Trust,
    /// The injected bug is in the replication of volumes.
    Replication,
}

macro_rules! bugs {
    ($($part:ident { $($(#[$doc:meta])* $bug:ident,)* })*) => {
        /// A bug that can be injected for mutation testing. Each bug has either occurred in another
        /// replicated store, or would result from omitting one line of Bulkhead's code. A reference such as
        /// etcd#14370 names a published bug with the same cause and effect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Bug {
            $($($(#[$doc])* $bug,)*)*
        }

        impl Bug {
            /// Every bug that can be injected for mutation testing.
            pub const ALL: &[Bug] = &[$($(Bug::$bug,)*)*];

            /// Returns the subsystem that contains this injected bug.
            pub fn part(self) -> InjectedBugSubsystem {
                match self {
                    $($(Bug::$bug)|* => InjectedBugSubsystem::$part,)*
                }
            }
        }
    };
}

bugs! {
    Store {
        /// Injected bug: a Raft log entry is acknowledged before it is on disk, as in etcd#14370.
        AcknowledgesBeforeFlush,
        /// Injected bug: the Raft log is written but never flushed, as in nats-server#7564, which Jepsen
        /// reported.
        SkipsFlush,
        /// Injected bug: a Raft vote is not persisted.
        ForgetsVote,
        /// Injected bug: a truncation of the Raft log is not persisted.
        ForgetsTruncation,
        /// Injected bug: a failed flush to disk is treated as successful.
        IgnoresFailedFlush,
        /// Injected bug: a new Raft snapshot replaces the old one before it is flushed, as in
        /// hashicorp/raft#229.
        SnapshotBeforeFlush,
        /// Injected bug: the directory is not flushed after a Raft snapshot is replaced, as in etcd#22314.
        SkipsDirectoryFlush,
        /// Injected bug: a follower installs a snapshot from the leader but does not save it to disk.
        SkipsSavingSnapshot,
        /// Injected bug: the Raft snapshot is not loaded at startup.
        SkipsLoadingSnapshot,
        /// Injected bug: the Raft leader serves a read without confirming its leadership with a quorum, as in
        /// etcd#741, which Jepsen reported.
        ReadsWithoutQuorum,
        /// Injected bug: a read uses an outdated Raft read index.
        UsesStaleReadIndex,
        /// Injected bug: a transaction is applied without checking the object version in its precondition.
        IgnoresPrecondition,
        /// Injected bug: a retried request is applied twice, as in jetcd#1444, which followed a Jepsen
        /// report.
        RepeatsRequest,
        /// Injected bug: a transaction has different effects on different Raft replicas.
        AppliesDifferently,
        /// Injected bug: a Raft log entry is occasionally skipped.
        SkipsEntry,
        /// Injected bug: a successful write is reported as rejected.
        ReportsSuccessAsRejected,
        /// Injected bug: a write with an unknown outcome is reported as successful.
        ReportsUnknownAsSuccess,
        /// Injected bug: a manager that lost its disk rejoins Raft with its old member id and an empty log,
        /// as in rethinkdb#5289. Simulations of only the Raft store inject this bug themselves, because they
        /// assign the member ids.
        ReusesMemberId,
        /// Injected bug: the first Raft log entry after a restart is not applied.
        SkipsFirstAfterStart,
        /// Injected bug: the Raft log purges entries that no snapshot covers.
        PurgesAboveSnapshot,
        /// Injected bug: truncating the Raft log leaves one entry too many on disk.
        TruncatesOneTooFew,
        /// Injected bug: truncated Raft log entries stay in the in-memory cache, as in cockroach#63302.
        KeepsTruncatedInCache,
        /// Injected bug: a Raft snapshot records the membership of the previous snapshot.
        SavesOldMembers,
        /// Injected bug: a Raft snapshot is labeled with a later log index than its contents, so entries are
        /// skipped after a restart, as in etcd#13766.
        SavesOldState,
        /// Injected bug: after a restart, the whole Raft log is treated as committed, as in goraft#69.
        TreatsLogAsCommitted,
        /// Injected bug: a Raft voter does not compare the candidate's log with its own, as in
        /// jgroups-raft#14.
        VotesForStaleLog,
        /// Injected bug: a Raft candidate counts every response as a granted vote, as in jgroups-raft#65.
        CountsDeniedVotes,
        /// Injected bug: a Raft follower serves a read from its local state, which may be out of date.
        ReadsAtFollower,
        /// Injected bug: a read does not wait for the Raft read index to be applied.
        ReadsBeforeApplied,
        /// Injected bug: a new Raft leader serves requests before it has applied the entries that previous
        /// leaders acknowledged, as in redisraft#316.
        LeadsBeforeApplied,
        /// Injected bug: a rejected write is reported as successful.
        ReportsRejectedAsSuccess,
        /// Injected bug: a write with an unknown outcome is reported as rejected.
        ReportsUnknownAsRejected,
        /// Injected bug: the response to a write has the index of the previous Raft log entry.
        ReturnsPreviousIndex,
        /// Injected bug: an updated object keeps its previous version number.
        KeepsVersion,
        /// Injected bug: a write to the Raft log is marked as acknowledged before it is on disk.
        MarksBeforeFlush,
        /// Injected bug: the directory is not flushed after a Raft log segment is renamed, as in etcd#6368.
        SkipsSegmentDirectoryFlush,
        /// Injected bug: a torn write at the end of the Raft log is treated as corruption, as in etcd#5230.
        TreatsTornWriteAsCorruption,
        /// Injected bug: a watcher that fell too far behind is not told that it missed events, as in
        /// etcd#17529.
        WatchLosesEvent,
        /// Injected bug: a watch that starts just before the oldest retained event misses the first change,
        /// as in etcd#18089.
        WatchSkipsFirst,
        /// Injected bug: after a follower installs a snapshot, a watch silently skips the changes that it
        /// covers.
        WatchSkipsSnapshot,
        /// Injected bug: a resumed watch receives the last change again.
        WatchRepeatsEvent,
        /// Injected bug: a Raft voter is removed before its replacement becomes a voter.
        RemovesBeforeAdding,
        /// Injected bug: a Raft member accepts an implausibly high term from another member.
        AcceptsAnyTerm,
        /// Injected bug: the Raft leader accepts an `AppendEntries` response without validating it.
        AcceptsAnyAppendResponse,
        /// Injected bug: a Raft member accepts whichever leader a response names, even for a term in which no
        /// election took place.
        AcceptsAnyLeader,
        /// Injected bug: a Raft leader serves reads while its lease is valid, although the followers may replace it
        /// sooner.
        ReadsFromLease,
        /// Injected bug: a Raft follower treats a reset connection as proof that the leader has exited.
        SkipsLeaderProbe,
        /// Injected bug: a Raft follower waits for the lease of a leader whose port refuses connections.
        IgnoresRefusedConnection,
        /// Injected bug: a Raft follower starts an election although no other voter has lost the leader.
        CampaignsWithoutMajority,
        /// Injected bug: all Raft followers that have lost the leader start an election at the same time.
        CampaignsOutOfTurn,
        /// Injected bug: the response to a Raft heartbeat must arrive within one heartbeat interval, which is shorter
        /// than the round-trip time between regions.
        ShortensHeartbeatDeadline,
    }
    Rotation {
        /// Injected bug: a root CA rotation does not wait for any node.
        RotationSkipsWaiting,
        /// Injected bug: a root CA rotation proceeds at its deadline even if most managers are not ready.
        RotationNeedsNoMajority,
        /// Injected bug: a root CA rotation waits forever for an unresponsive node, as in moby#45027.
        RotationHasNoDeadline,
        /// Injected bug: after a rotation, no cross-certificate links the old root CA to the new one.
        RotationDropsPreviousRoot,
        /// Injected bug: the old root CA's private key is kept when a rotation completes.
        RotationKeepsOldKey,
        /// Injected bug: nodes are not told to trust the new root CA before it signs certificates.
        RotationSkipsBundleUpdate,
        /// Injected bug: a certificate is issued without the cross-certificate from the old root CA.
        CertificateWithoutCross,
        /// Injected bug: managers reject each other's certificates from a previous root CA.
        RejectsPreviousRoot,
        /// Injected bug: a manager whose certificate has expired is rejected, and does not renew it.
        ExpiredManagerStaysOut,
        /// Injected bug: a certificate that is not valid yet is rejected, and is not renewed.
        FutureCertificatesAreKept,
    }
    Tasks {
        /// Injected bug: a manager acknowledges a worker's task status reports without committing them.
        AcknowledgesLostReports,
        /// Injected bug: the scheduler cache misses node changes.
        CacheMissesNodeChanges,
        /// Injected bug: the scheduler releases a terminated task's reserved resources twice.
        ReleasesReservationTwice,
        /// Injected bug: the scheduler places a task according to the spec of the task that it placed before.
        SchedulesWithPreviousSpec,
        /// Injected bug: the replacement of a task on a down node starts before that task is marked as
        /// lost, so the replica runs twice.
        RunsTaskTwice,
        /// Injected bug: the tasks of a node that has only missed a few heartbeats are replaced, as if the
        /// node were down.
        ReplacesTasksOfSuspectNode,
        /// Injected bug: a serving task is stopped as soon as its replacement has a node, which may still lack the
        /// image.
        StopsBeforeReplacementIsReady,
    }
    Defenses {
        /// Injected bug: Raft accepts any manager certificate, without checking that the manager is a member.
        SkipsRaftMembershipCheck,
        /// Injected bug: two processes that use the same worker key both receive that worker's tasks.
        ServesCopiedKeys,
        /// Injected bug: a manager accepts a worker's log lines for any task, even one that is not assigned
        /// to that worker.
        AcceptsForeignLogLines,
        /// Injected bug: a worker's task status reports are not rate-limited.
        SkipsReportRateLimit,
    }
    Traffic {
        /// Injected bug: a task accepts connections from any client that has a task certificate, even if its
        /// service does not allow that client.
        SkipsInboundPolicy,
        /// Injected bug: a certificate from the Workload API is accepted in place of a task's mesh
        /// certificate.
        AcceptsWorkloadCertificateAsTask,
        /// Injected bug: a worker is not notified when a service's endpoints change.
        KeepsStaleEndpoints,
    }
    Trust {
        /// Injected bug: a public key that a TUF role lists under two ids counts twice toward the role's threshold.
        CountsKeyTwice,
        /// Injected bug: expired TUF metadata is accepted.
        SkipsMetadataExpiry,
        /// Injected bug: an older version of a TUF role is accepted if the snapshot lists it.
        AcceptsMetadataRollback,
        /// Injected bug: the signed definition of a service does not cover its environment variables.
        SkipsSignedField,
    }
    Replication {
        /// Injected bug: a frozen primary resumes before its claim is committed.
        ResumesWithoutClaim,
        /// Injected bug: a copy stays a member after it was attached again.
        TreatsAnyCopyAsMember,
        /// Injected bug: a copy claims while it is still connected.
        ClaimsWithoutSeal,
        /// Injected bug: a sealed copy connects again in the same session.
        ReturnsToSession,
        /// Injected bug: the tunnel admits a second connection during a resynchronization.
        ReconnectsWhileJoining,
        /// Injected bug: a secondary gives up its data although no running primary asks for it.
        OffersUnasked,
        /// Injected bug: a recovering primary is promoted before it has compared its data with its peer.
        PromotesBeforeHandshake,
        /// Injected bug: a replaced primary completes its frozen writes while its tasks run.
        ResumesReplacedPrimary,
        /// Injected bug: a primary with a hung disk counts as healthy.
        IgnoresHungDisk,
        /// Injected bug: a restored cluster keeps the state and the members from its backup.
        TrustsRestoredRecord,
        /// Injected bug: a secondary may claim without the leader's request.
        AcceptsUnaskedClaim,
        /// Injected bug: a report from an earlier epoch is applied.
        IgnoresReportEpoch,
    }
}

/// The environment variable that names the bug to inject at startup. It has no effect in builds without the
/// Cargo feature for mutation testing.
pub const VARIABLE: &str = "BULKHEAD_MUTANT";

#[cfg(feature = "mutants")]
const NONE: u8 = u8::MAX;

#[cfg(feature = "mutants")]
static MUTANT: std::sync::LazyLock<std::sync::atomic::AtomicU8> = std::sync::LazyLock::new(|| {
    let name = std::env::var(VARIABLE).unwrap_or_default();
    let bug = Bug::ALL.iter().find(|bug| format!("{bug:?}") == name);
    std::sync::atomic::AtomicU8::new(bug.map_or(NONE, |bug| *bug as u8))
});

/// Enables the injected bug `bug` in this process and disables any other. `None` disables all injected bugs.
#[cfg(feature = "mutants")]
pub fn inject(bug: Option<Bug>) {
    MUTANT.store(
        bug.map_or(NONE, |bug| bug as u8),
        std::sync::atomic::Ordering::Relaxed,
    );
}

/// Returns whether the injected bug `bug` is enabled in this process.
#[cfg(feature = "mutants")]
pub fn is_injected(bug: Bug) -> bool {
    MUTANT.load(std::sync::atomic::Ordering::Relaxed) == bug as u8
}

/// Returns `false`, because this build contains no injected bugs for mutation testing.
#[cfg(not(feature = "mutants"))]
pub const fn is_injected(_: Bug) -> bool {
    false
}
