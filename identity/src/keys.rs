//! Private keys, the encrypted key file, unlock keys and recovery keys.

pub mod key_file;
pub(crate) mod key_text;
pub(crate) mod private_key;
pub mod recovery_key;
pub mod unlock_key;
