//! Connections to a cluster, and the contexts and credentials that they use.

pub(crate) mod connection;
pub(crate) mod context;
pub(crate) mod key;
pub(crate) mod refresh;
pub(crate) mod wait;
