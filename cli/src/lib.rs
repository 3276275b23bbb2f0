//! The `bulkhead` command-line client.
//!
//! Results go to stdout and everything else to stderr. The exit code reports the outcome ([`Exit`]), and each
//! error carries a stable code ([`Code`]). The decision logic is pure and tested without a cluster.

pub mod command;
pub mod complete;
pub mod environment;
#[doc(hidden)]
pub mod quantity;
pub mod scrub;

mod app;
mod audit;
mod calls;
mod cluster;
mod config;
mod connection;
mod context;
mod context_verb;
mod copy;
mod dev;
mod docker;
mod events;
mod exec;
mod explain;
mod field;
mod follow;
mod grant;
mod health;
mod host;
mod image;
mod input;
mod key;
mod mount;
mod network;
mod new_file;
mod node;
mod noun;
mod object;
mod operator;
mod output;
mod policy;
mod refusal;
mod registry;
mod secret;
mod service;
mod stack;
mod task;
mod volume;
mod wait;

pub use refusal::{CliError, Code, Exit};
