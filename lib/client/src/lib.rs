//! The client library of Bulkhead. The `bulkhead` command is built on it.
//!
//! A [`Client`] selects a cluster as the command does. Its [`connection`] finds a responsive manager, renews the user's
//! certificate, and retries requests when that is safe. [`trust`] signs changes without trusting a manager.
//! [`stack`] plans and deploys Compose applications; `examples/deploy-stack` in the repository shows how.
//!
//! The library never prints or prompts: it reports [`Event`]s to a [`Frontend`], which also answers its questions. Every
//! error is a [`ClientError`] with a stable [`Code`]. The futures need a Tokio runtime, and are not all `Send`.

pub mod backup;
mod client;
mod cluster_claim;
pub mod connection;
pub mod context;
pub mod copy;
pub mod credential;
pub mod environment;
pub mod error;
pub mod exec;
mod frontend;
pub mod image;
pub mod input;
pub mod key;
pub mod login;
pub mod machine;
pub mod message;
pub mod passphrase;
pub mod policy_file;
pub mod service;
pub mod spec;
pub mod stack;
pub mod task;
pub mod text;
pub mod traffic;
pub mod trust;
pub mod volume;
pub mod watch;

pub use client::{Client, ClientConfig};
pub use error::{ClientError, Code, Exit};
pub use frontend::{Event, Frontend, Unattended};
