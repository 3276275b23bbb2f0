//! The names and lifetimes of the roles in a cluster's TUF repository.
//!
//! `targets` holds the policy, and delegates to [`PUBLISHERS`], to one role for each stack that has its own signers, and
//! to [`CLUSTER`], in that order. A role that grows large is split into 16 hash bins, which have the same keys. The name
//! of a role shows its delegator: `cluster.3.f` is delegated by `cluster.3`, and a name without a dot by `targets`.

use std::time::Duration;

/// The TUF role that lists the keys of the four top-level roles.
pub const ROOT: &str = "root";
/// The TUF role that holds the trust policy, and delegates to the roles that sign images and services.
pub const TARGETS: &str = "targets";
/// The TUF role that lists the version of every targets metadata file.
pub const SNAPSHOT: &str = "snapshot";
/// The TUF role that names the current version of the snapshot metadata.
pub const TIMESTAMP: &str = "timestamp";
/// The delegated TUF role that may sign any image and any service definition.
pub const CLUSTER: &str = "cluster";
/// The delegated TUF role in which the managers list each image whose cosign signature by a trusted publisher
/// they have verified.
pub const PUBLISHERS: &str = "publishers";

const STACK_PREFIX: &str = "stack-";
const MAX_NAME_BYTES: usize = 128;
const DAY: Duration = Duration::from_secs(86_400);

/// Returns the name of the delegated TUF role that may sign only the images and services of `stack`.
pub fn for_stack(stack: &str) -> String {
    format!("{STACK_PREFIX}{stack}")
}

/// Returns the stack that the TUF role `role` belongs to, or `None` if it belongs to no stack.
pub fn stack_of(role: &str) -> Option<&str> {
    without_hash_bin(role).strip_prefix(STACK_PREFIX)
}

/// Strips the hash bin suffix from the name of a TUF role, so that `cluster.3.f` becomes `cluster`.
pub fn without_hash_bin(role: &str) -> &str {
    role.split_once('.').map_or(role, |(name, _)| name)
}

/// Returns the TUF role whose metadata lists the keys of `role`.
pub fn delegator_of(role: &str) -> &str {
    match role {
        ROOT | TARGETS | SNAPSHOT | TIMESTAMP => ROOT,
        _ => role.rsplit_once('.').map_or(TARGETS, |(delegator, _)| delegator),
    }
}

/// Returns whether the metadata of a role must name its cluster. Only the managers sign [`PUBLISHERS`], and no two
/// clusters share their key.
pub(crate) fn must_name_cluster(role: &str) -> bool {
    without_hash_bin(role) != PUBLISHERS
}

/// Returns how long newly signed metadata of a TUF role is valid.
pub fn lifetime(role: &str) -> Duration {
    DAY * match role {
        ROOT => 730,
        TARGETS => 365,
        SNAPSHOT => 7,
        TIMESTAMP => 1,
        _ => 90,
    }
}

/// Returns whether a quarter of the lifetime of TUF metadata has passed, or a clock that was more than a day
/// ahead has signed it. The managers then renew the metadata, if they hold the role's keys.
pub fn is_due_for_renewal(role: &str, expires_at_ms: i64, now_ms: i64) -> bool {
    let remaining = Duration::from_millis(expires_at_ms.saturating_sub(now_ms).try_into().unwrap_or(0));
    remaining < lifetime(role) * 3 / 4 || remaining > lifetime(role) + DAY
}

/// Returns the lowest version of a targets role that the managers sign at `now_ms`: the time in units of 16 ms.
///
/// It rises with the time, as a restore requires. But it stays below the versions of key holders, which are in milliseconds,
/// even if the managers' clock is centuries ahead.
pub fn managers_version(now_ms: i64) -> u64 {
    u64::try_from(now_ms / 16).unwrap_or(0)
}

/// Returns whether this is a valid name for a role in a cluster's TUF repository. A valid name is also safe
/// as a file name, and cannot be confused with the file name of a root version.
pub fn is_valid_name(role: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    let starts_with_letter = role.starts_with(|first: char| first.is_ascii_lowercase());
    starts_with_letter && role.len() <= MAX_NAME_BYTES && role.bytes().all(is_allowed)
}
