//! The generated code of the SPIFFE Workload API. It has no protobuf package. Its methods are not in the
//! table of callers, because only a task's own program can reach them.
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
