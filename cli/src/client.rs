//! Connections to a cluster or to a local daemon, and the contexts and credentials that they use.

pub(crate) mod addresses;
pub(crate) mod connection;
pub(crate) mod context;
pub(crate) mod credential;
pub(crate) mod daemon;
pub(crate) mod join;
pub(crate) mod key;
pub(crate) mod login;
pub(crate) mod passphrase;
pub(crate) mod wait;
