//! The protocol of replicated volumes, without I/O or a clock.
//!
//! DRBD copies the blocks, and the record `Volume.replication` decides which copy may accept writes. A manager sends each
//! worker its order ([`order_for`]) and applies the worker's reports ([`apply_report`]). The [`leader`] makes requests,
//! and each worker follows [`next_step`].
//!
//! The functions change a `Volume` in place, and do nothing if the change does not apply. The caller must store a changed
//! volume with a compare-and-swap on the version that it has read. Placement and tasks are left to the caller.
//!
//! The numbered invariants are those of `docs/decisions/0104-replication-uses-drbd-on-synchronous-loop-files.md`.

pub mod leader;
mod plan;
mod record;
mod report;
#[cfg(test)]
mod tests;

pub use plan::{LocalCopy, Step, next_step};
pub use record::{
    copy_holders, is_connected, is_in_sync, is_restored, may_be_superseded, may_grow, order_for,
};
pub use report::{Reporter, apply_report, recent_disk_failures};
