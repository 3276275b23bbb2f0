//! The stage that a manager program is in: outside any cluster, entering a cluster, locked, a member, or a
//! standby.

use std::mem::discriminant;
use std::sync::{Arc, MutexGuard, PoisonError};

use bulkhead_identity::store::Locked;
use bulkhead_proto::Code;
use tonic::Status;

use super::Program;
use super::member::Member;
use super::standby::Standby;
use crate::refusal::unmet;

/// Where it stands. The texts are details for its status.
#[derive(Clone)]
pub(super) enum Stage {
    Empty(String),
    Entering(String),
    Locked(Box<Locked>),
    Member(Arc<Member>),
    Standby(Arc<Standby>),
}

impl Stage {
    /// What a caller hears who asks for something that cannot be done in this stage.
    pub(super) fn in_the_way(&self) -> Status {
        match self {
            Stage::Locked(_) => unmet(
                Code::Locked,
                "this manager waits for its unlock key",
                "`bulkhead cluster unlock`; where the key is lost for good: `bulkhead cluster leave --force`, and join again",
            ),
            Stage::Entering(_) => unmet(
                Code::NotReady,
                "this manager is entering a cluster now",
                "wait for it; a wait for approval ends with `bulkhead node approve` or `node reject` at the cluster",
            ),
            Stage::Empty(_) | Stage::Member(_) | Stage::Standby(_) => unmet(
                Code::AlreadyMember,
                "this manager is in a cluster already",
                "`bulkhead cluster leave` first, or use another data folder",
            ),
        }
    }
}

impl Program {
    /// The stage, as it is now.
    pub(super) fn stage(&self) -> Stage {
        self.stage_mut().clone()
    }

    pub(super) fn stage_mut(&self) -> MutexGuard<'_, Stage> {
        self.stage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins to enter a cluster, from none.
    pub(super) fn enter(self: &Arc<Self>) -> Result<Entering, Status> {
        let failed = "the last try to enter a cluster failed; the log says why";
        self.enter_from(Stage::Empty(failed.to_owned()))
    }

    /// Begins an entry if the program is in a stage of this kind, so that only one is under way at a time. Where the entry fails,
    /// the program falls back to `from`.
    pub(super) fn enter_from(self: &Arc<Self>, from: Stage) -> Result<Entering, Status> {
        let mut stage = self.stage_mut();
        if discriminant(&*stage) != discriminant(&from) {
            return Err(stage.in_the_way());
        }
        *stage = Stage::Entering(String::new());
        let program = self.clone();
        Ok(Entering { program, next: from })
    }
}

/// An entry under way; dropped before it is done, the program stands where it stood.
pub(super) struct Entering {
    program: Arc<Program>,
    /// Where the program stands once this is dropped.
    next: Stage,
}

impl Entering {
    pub(super) fn done(mut self, stage: Stage) {
        self.next = stage;
    }
}

impl Drop for Entering {
    fn drop(&mut self) {
        *self.program.stage_mut() = self.next.clone();
    }
}
