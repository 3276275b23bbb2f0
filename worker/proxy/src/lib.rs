//! The proxy: the process that carries the traffic of a node's tasks and published ports.
//!
//! It runs as its own user and holds the tasks' keys. It does not depend on the worker's crate, so it cannot use the
//! code that handles the node's key or the tasks' secrets. The worker configures it over [`ipc`].

mod balancer;
pub mod daemon;
mod ingress;
pub mod ipc;
pub mod mesh;
