//! The formats that `bulkhead-init` shares with the OS builder, the providers and the daemons.

pub mod container;
pub mod control;
pub mod image;
pub mod instance;
pub mod system;
