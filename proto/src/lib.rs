//! Wire types, ids, limits and the RPC authorization table, shared by all Bulkhead binaries.
//!
//! Nothing here opens a socket, reads a clock or spawns a task, so each crate may depend on it.

pub mod audit;
pub mod backup;
pub mod code;
mod codec;
#[cfg(test)]
mod compatibility;
mod condition;
pub mod constraint;
pub mod cron;
pub mod describe;
pub mod dns;
mod docker_syntax;
pub mod egress;
pub mod fault;
pub mod feature;
pub mod generic_resource;
pub mod grant;
mod group;
pub mod ids;
pub mod ingress;
pub mod label;
pub mod limits;
mod log_cursor;
mod machine;
pub mod method;
pub mod mount;
pub mod mutants;
pub mod nfs;
pub mod object;
pub mod permission;
pub mod platform;
pub mod policy;
pub mod port;
pub mod restart;
pub mod revocation;
mod role;
pub mod route_stats;
pub mod selector;
pub mod signal;
mod site_keys;
pub mod slot;
pub mod spec;
pub mod spiffe;
pub mod stack_name;
mod state_digest;
pub mod status_error;
mod stored_specs;
pub mod template;
pub mod text;
pub mod timeouts;
mod traffic;
pub mod ulimit;
pub mod usage;
pub mod wire;

pub use code::{CODE_KEY, Code, Exit, HINT_KEY};
pub use ids::{
    ClusterId, Digest, ImageId, JoinTokenId, KeyId, MemberId, NodeId, RequestId, Role, SecretId, ServiceId,
    TaskId, VolumeId,
};
pub use method::{CallerClass, CallerKeyCheck, Method};
pub use state_digest::StateDigest;
