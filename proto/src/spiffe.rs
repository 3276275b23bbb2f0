//! Generated code for the SPIFFE Workload API, which has no protobuf package. Its methods are not in the
//! authorization table, because only a task's own application can reach them.
#![allow(
    missing_debug_implementations,
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::unwrap_used,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]

tonic::include_proto!("_");
