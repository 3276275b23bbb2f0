//! The keys of the Compose format.
//!
//! `reader`, `field` and `key` define how a table of keys is read and exported. The other modules contain the tables.

mod environment;
mod host_access;
pub(crate) mod mount;
mod names;
pub(crate) mod policy;
pub(crate) mod port;
pub(crate) mod route;

pub(crate) mod backup;
pub(crate) mod build;
pub(crate) mod builder;
pub(crate) mod deploy;
pub(crate) mod field;
pub(crate) mod key;
pub(crate) mod reader;
pub(crate) mod resource;
pub(crate) mod service;
