//! The key ring that encrypts secrets, and the unlock keys of autolock.

pub(crate) mod autolock;
pub mod key_ring;
pub(crate) mod secrets;
