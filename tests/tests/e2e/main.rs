//! End-to-end tests that run the real binaries in `bulkhead dev` clusters.
//!
//! All tests are in one binary, so that it links once and their clusters share the available slots.

#![allow(
    clippy::disallowed_methods,
    reason = "these tests drive real processes: no simulation controls their clock or environment"
)]

mod addresses;
mod applications;
mod architecture;
mod attack;
mod audit;
mod autolock;
mod backups;
mod ca_rotation;
mod ca_rotation_stress;
mod chaos;
mod clone_detection;
mod command_line;
mod commands;
mod connection_limits;
mod crash_recovery;
mod dashboard;
mod data_corruption;
mod demo;
mod deployments;
mod disaster_recovery;
mod documentation;
mod dual_role;
mod errors;
mod examples;
mod exec;
mod external_signer;
mod first_services;
mod groups;
mod health;
mod host_access;
mod hosts;
mod image_updates;
mod intermediate_ca;
mod interop_cosign;
mod interop_image;
mod interop_registry;
mod join_tokens;
mod local_socket;
mod manager_outage;
mod mesh;
mod monitoring;
mod mtls;
mod node_operations;
mod openssl;
mod operations;
mod outages;
mod planned_changes;
mod readiness;
mod removed_manager;
mod roles;
mod rootless;
mod route_errors;
mod secret_exposure;
mod signed_os_images;
mod signed_services;
mod sites;
mod slow_link;
mod stack_build;
mod stack_chaos;
mod stacks;
mod stats;
mod test_results;
mod timeouts;
mod trust_keys;
mod users;
mod volume_export;
mod volume_moves;
mod volumes;
mod webhook;
