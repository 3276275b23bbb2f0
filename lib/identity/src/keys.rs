//! Private keys, unlock keys, host keys and recovery keys.

pub(crate) mod derived;
pub mod host_key;
pub(crate) mod key_text;
pub(crate) mod private_key;
pub mod recovery_key;
pub mod unlock_key;
