//! Connections to a cluster, which the client library provides, and to the daemons on this host.

pub(crate) mod addresses;
pub(crate) mod daemon;
pub(crate) mod join;
pub(crate) mod wait;

pub(crate) use bulkhead_client::{connection, context, credential, key, login, passphrase};
