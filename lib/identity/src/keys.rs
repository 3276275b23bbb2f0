//! Private keys, unlock keys and recovery keys.

pub(crate) mod derived;
pub(crate) mod key_text;
pub(crate) mod private_key;
pub mod recovery_key;
pub mod unlock_key;
