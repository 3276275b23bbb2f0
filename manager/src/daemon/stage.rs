//! The lifecycle stage of the manager daemon: outside any cluster, entering a cluster, locked, member or
//! standby.

use std::mem::discriminant;
use std::sync::{Arc, MutexGuard};

use bulkhead_identity::key_file::LockedKeyFile;
use bulkhead_platform::sync::lock;
use bulkhead_proto::Code;
use tonic::Status;

use super::ManagerDaemon;
use super::member::ActiveManager;
use super::standby::StandbyManager;
use crate::status_error::failed_precondition;

/// The lifecycle stage of the manager daemon. The string in a variant is the detail text that the daemon's
/// status shows.
#[derive(Clone)]
pub(super) enum DaemonStage {
    Empty(String),
    Entering(String),
    Locked(Box<LockedKeyFile>),
    Member(Arc<ActiveManager>),
    Standby(Arc<StandbyManager>),
}

impl DaemonStage {
    /// Returns the error for an operation that is not possible in this stage.
    pub(super) fn conflict_error(&self) -> Status {
        match self {
            DaemonStage::Locked(_) => failed_precondition(
                Code::Locked,
                "this manager is waiting for its unlock key",
                "run `bulkhead cluster unlock --socket PATH` with the same socket; if the key is lost permanently, \
                 run `bulkhead cluster leave --force` and join again",
            ),
            DaemonStage::Entering(_) => failed_precondition(
                Code::NotReady,
                "this manager is currently joining or starting a cluster",
                "wait for it to finish; a pending approval is resolved with `bulkhead node approve` or \
                 `node reject` on the cluster",
            ),
            DaemonStage::Empty(_) | DaemonStage::Member(_) | DaemonStage::Standby(_) => failed_precondition(
                Code::AlreadyMember,
                "this manager is already in a cluster",
                "run `bulkhead cluster leave` first, or use another data directory",
            ),
        }
    }
}

impl ManagerDaemon {
    /// Returns the daemon's current lifecycle stage.
    pub(super) fn stage(&self) -> DaemonStage {
        self.stage_mut().clone()
    }

    pub(super) fn stage_mut(&self) -> MutexGuard<'_, DaemonStage> {
        lock(&self.stage)
    }

    /// Marks the daemon as creating or joining a cluster. Fails if the daemon is already in a cluster or is
    /// entering one.
    pub(super) fn enter(self: &Arc<Self>) -> Result<StageTransitionGuard, Status> {
        let failed = "the last attempt to create or join a cluster failed; see the log";
        self.enter_from(DaemonStage::Empty(failed.to_owned()))
    }

    /// Starts a transition to another lifecycle stage, but only if the daemon's stage is the same variant as
    /// `from`. This ensures that only one transition runs at a time. If the transition fails, the stage
    /// reverts to `from`.
    pub(super) fn enter_from(self: &Arc<Self>, from: DaemonStage) -> Result<StageTransitionGuard, Status> {
        let mut stage = self.stage_mut();
        if discriminant(&*stage) != discriminant(&from) {
            return Err(stage.conflict_error());
        }
        *stage = DaemonStage::Entering(String::new());
        let daemon = self.clone();
        Ok(StageTransitionGuard { daemon, next: from })
    }
}

/// A guard for a change of the daemon's lifecycle stage. Dropping it before [`StageTransitionGuard::done`]
/// restores the previous stage.
pub(super) struct StageTransitionGuard {
    daemon: Arc<ManagerDaemon>,
    /// The lifecycle stage that the daemon enters when the guard is dropped.
    next: DaemonStage,
}

impl StageTransitionGuard {
    pub(super) fn done(mut self, stage: DaemonStage) {
        self.next = stage;
    }
}

impl Drop for StageTransitionGuard {
    fn drop(&mut self) {
        let mut stage = self.daemon.stage_mut();
        // The supervisor of a stopped member chooses the next stage, and may already have set it.
        if !matches!(&self.next, DaemonStage::Member(member) if member.stop.is_cancelled()) {
            *stage = self.next.clone();
        }
    }
}
