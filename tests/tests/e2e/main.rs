//! End-to-end tests that run the real binaries in `bulkhead dev` clusters.
//!
//! All tests are in one binary, so that it links once and their clusters share the available slots.

#![allow(
    clippy::disallowed_methods,
    reason = "these tests drive real processes: no simulation controls their clock or environment"
)]

mod applications;
mod attack;
mod audit;
mod calls;
mod canary;
mod chaos;
mod clone;
mod crash;
mod crowd;
mod damage;
mod demo;
mod documents;
mod exec;
mod external_signer;
mod foreign_image;
mod foreign_registry;
mod hosts;
mod join_tokens;
mod local_socket;
mod lock;
mod loss;
mod machines;
mod openssl;
mod operations;
mod plain_user;
mod readiness;
mod refusals;
mod retired;
mod roles;
mod rotation;
mod rotations;
mod stacks;
mod timeouts;
mod volumes;
mod wire;
