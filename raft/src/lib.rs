//! The replicated store.
//!
//! From above: [`Replica`], the one handle by which a manager reads the state and proposes changes; [`transport`], which
//! carries consensus between managers; [`state`], the pure state machine. From below: the log and the snapshot file,
//! sealed records, and the file-system seam under everything durable, with a simulated disk that loses power.

mod encoding;
pub mod encryption;
pub mod file_system;
pub mod log_store;
mod membership;
mod replica;
pub mod runtime;
pub use bulkhead_identity::seam;
mod snapshot;
pub mod state;
mod state_machine;
pub mod store;
pub mod transport;
mod type_config;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use replica::{
    Fatal, Leadership, Members, MembershipError, Parts, ProposeError, Raft, ReadError, Reconciled, Replica,
    StartError, Timing,
};
pub use state_machine::{Builder, Snapshot, SnapshotMeta, StateMachine};
pub use type_config::{
    Answer, Command, Entry, LogId, Member, Membership, StoredMembership, TypeConfig, Vote, log_id,
};

/// Takes a lock, also one whose holder panicked: one panic must not cause others in those who read or clean up.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
