//! End-to-end tests: each sees a thing happen with the real programs, in a cluster of `bulkhead dev`.
//!
//! One program, so that it links once and its clusters take turns.

#![allow(
    clippy::disallowed_methods,
    reason = "tests drive real programs: no simulation reads their clock or environment"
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
mod local_socket;
mod lock;
mod loss;
mod machines;
mod openssl;
mod operations;
mod plain_user;
mod refusals;
mod retired;
mod roles;
mod rotation;
mod rotations;
mod stacks;
mod tickets;
mod timeouts;
mod volumes;
mod wire;
