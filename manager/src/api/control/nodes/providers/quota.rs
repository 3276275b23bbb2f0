//! Limits how many machines a provider can add, so that replacing them cannot flush the audit log.
//!
//! A claim is one audit record of the provider, but the managers add more for the same machine: for its instance, its
//! node, its secrets and its volumes. Those records do not name the provider. A provider that claims more machines than
//! its groups need is therefore charged for all records that no user has caused.

use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::Group;
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::auth::authz::Principal;

/// Number of claims that each machine of a group may need in one quota period, apart from those for its maximum age:
/// for its creation, an update, and a failure.
const CLAIMS_PER_MACHINE: u64 = 3;

/// Fails if the provider may not claim another instance now.
pub(super) fn check(state: &State, provider: &Principal, now_ms: i64) -> Result<(), Status> {
    let (mut claims, mut of_nodes) = (0, 0);
    for record in state.audit().in_quota_period(now_ms) {
        if record.actor == provider.actor {
            claims += 1;
        } else if !record.actor.starts_with("user/") && !record.actor.starts_with("local/") {
            of_nodes += 1;
        }
    }
    let name = provider.access.name();
    let expected: u64 = state
        .all::<Group>()
        .map(|group| expected_claims(group, name))
        .sum();
    if claims < expected || claims + of_nodes < u64::from(limits::AUDIT_QUOTA) {
        return Ok(());
    }
    Err(Code::AuditQuota.to_status(
        format!(
            "provider {name} has claimed {claims} machines in 24 hours, while the cluster's nodes have caused {of_nodes} audit records"
        ),
        "find out why machines fail with `bulkhead group inspect`; claims are accepted again when these records are 24 hours old",
    ))
}

/// Returns how many claims `group` may need from the provider in one quota period.
fn expected_claims(group: &Group, provider: &str) -> u64 {
    let Some(spec) = &group.spec else { return 0 };
    // A paused update replaces machines with the previous template.
    let mut templates = spec.template.iter().chain(&group.previous_template);
    if templates.all(|template| template.provider != provider) {
        return 0;
    }
    let period_ms = millis(limits::AUDIT_QUOTA_WINDOW).unsigned_abs();
    let expirations = period_ms.checked_div(spec.max_age_ms).unwrap_or(0);
    u64::from(spec.size) * (CLAIMS_PER_MACHINE + expirations)
}
