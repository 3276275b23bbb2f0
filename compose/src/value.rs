//! Parsers for the values that stack files and command-line flags have in common.

pub mod file;
pub mod keyword;
pub mod mount;
pub mod port;
pub mod pull_policy;
pub mod quantity;
pub mod service;
