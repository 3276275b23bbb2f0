//! Lists the audit log, and adds the records for actions that change no object.

use std::sync::Arc;

use bulkhead_platform::environment::millis;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{
    AuditAction, AuditNote, AuditRecord, Kind, ListAuditRequest, ListAuditResponse, ObjectRef, Precondition,
    User, change::Change, precondition::Precondition as Condition,
};
use bulkhead_proto::{RequestId, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::ControlService;
use crate::api::control::change::{MAX_PLAN_ATTEMPTS, PlannedTransaction, conflict_error};
use crate::auth::authz::Principal;

impl ControlService {
    /// Commits an audit record for an action that changes no object. Call this before the action, so that the
    /// action does not happen without its record.
    pub(crate) async fn record(
        &self,
        caller: &Principal,
        action: AuditAction,
        object: Option<ObjectRef>,
        detail: String,
    ) -> Result<(), Status> {
        self.record_request(caller, self.own_request()?, action, object, detail)
            .await
    }

    /// Like [`ControlService::record`], with the request id that the client has chosen.
    pub(crate) async fn record_request(
        &self,
        caller: &Principal,
        request: RequestId,
        action: AuditAction,
        object: Option<ObjectRef>,
        detail: String,
    ) -> Result<(), Status> {
        let note = note(caller, action, object, detail);
        if repeats_recent_read(&self.state(), &note, self.now()) {
            return Ok(());
        }
        // The commit conflicts with a concurrent change of the caller's user.
        for _ in 0..MAX_PLAN_ATTEMPTS {
            let plan = PlannedTransaction::default().with(Change::Note(note.clone()));
            if self.commit(caller, request, Kind::Cluster, plan).await?.is_some() {
                return Ok(());
            }
        }
        Err(conflict_error("the user"))
    }
}

/// Returns the audit note for an action of `caller`.
pub(crate) fn note(
    caller: &Principal,
    action: AuditAction,
    object: Option<ObjectRef>,
    detail: String,
) -> AuditNote {
    AuditNote {
        action: action.into(),
        actor: caller.actor.clone(),
        address: caller.ip().map_or_else(String::new, |ip| ip.to_string()),
        object,
        detail,
        count: 1,
    }
}

/// Returns whether the audit log already has a recent record of the read that `note` describes. Such a read
/// is not recorded again, because dashboards poll logs every few seconds.
fn repeats_recent_read(state: &State, note: &AuditNote, now_ms: i64) -> bool {
    let window = 0..millis(limits::AUDIT_ACCESS_WINDOW);
    let newest_first = state.audit().records().rev();
    let mut recent = newest_first.take_while(|record| now_ms.saturating_sub(record.at) < window.end);
    note.action() == AuditAction::Read
        && recent.any(|record| {
            window.contains(&now_ms.saturating_sub(record.at))
                && (record.action, &record.actor, &record.object, &record.detail)
                    == (note.action, &note.actor, &note.object, &note.detail)
        })
}

/// Returns the transaction precondition that limits how many audit records a user may cause, so that the user
/// cannot evict the records of others. An admin has no quota, because an admin can create any number of
/// users. Neither has a user whose quota covers the whole log.
pub(crate) fn quota(state: &State, access: &UserAccess) -> Option<Precondition> {
    if access.allows(Permission::Admin, "") {
        return None;
    }
    let own = state.named::<User>(access.name()).map(|user| user.audit_quota);
    let records = own.filter(|records| *records > 0).unwrap_or(limits::AUDIT_QUOTA);
    let is_limited = (records as usize) < limits::MAX_AUDIT_RECORDS;
    let precondition = Some(Condition::AuditQuota(records));
    is_limited.then_some(Precondition { precondition })
}

/// Returns one page of the retained or the archived audit records. Even if every text has its maximum length, a
/// page takes only half of the gRPC message size limit.
pub(crate) fn list(state: &State, request: &ListAuditRequest) -> ListAuditResponse {
    let log = state.audit();
    let records: Vec<&Arc<AuditRecord>> = if request.archived {
        let later = log
            .archived()
            .skip_while(|record| record.sequence <= request.after);
        later.take(limits::MAX_LIST_ENTRIES).collect()
    } else {
        log.since(request.after).take(limits::MAX_LIST_ENTRIES).collect()
    };
    ListAuditResponse {
        index: state.index(),
        records: records
            .into_iter()
            .map(|record| AuditRecord::clone(record))
            .collect(),
        anchor: Some(log.anchor().to_wire()),
        head: Some(log.head().to_wire()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::control::testing::{secret, state};
    use bulkhead_proto::wire::{RoleBinding, Transaction, UserRole};
    use prost::Message as _;

    #[test]
    fn audit_record_quota_applies_to_every_user_except_admins() {
        let deployer = UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, "")]);
        assert!(quota(&State::default(), &deployer).is_some());
        assert_eq!(quota(&State::default(), &UserAccess::admin("root")), None);
    }

    #[test]
    fn repeated_read_is_audited_at_most_once_per_hour_for_each_user_and_object() {
        let note = |action: AuditAction, actor: &str, detail: &str| AuditNote {
            action: action.into(),
            actor: actor.into(),
            detail: detail.into(),
            count: 1,
            ..Default::default()
        };
        let (read, exec) = (
            note(AuditAction::Read, "a", "x"),
            note(AuditAction::Exec, "a", "x"),
        );
        let transaction = Transaction {
            feature_version: 1,
            at: 5,
            changes: vec![
                Change::Note(read.clone()).into(),
                Change::Note(exec.clone()).into(),
            ],
            ..Default::default()
        };
        let mut state = State::default();
        state
            .apply(1, 1, &transaction.encode_to_vec())
            .expect("a known feature version");
        assert!(repeats_recent_read(&state, &read, 6));
        for (note, now_ms) in [
            (read.clone(), 4),
            (read, 5 + millis(limits::AUDIT_ACCESS_WINDOW)),
            (exec, 6),
            (note(AuditAction::Read, "b", "x"), 6),
            (note(AuditAction::Read, "a", "y"), 6),
        ] {
            assert!(
                !repeats_recent_read(&state, &note, now_ms),
                "{note:?} at {now_ms}"
            );
        }
    }

    #[test]
    fn audit_log_page_starts_after_requested_record_and_includes_hashes_to_verify_it() {
        let state = state((1..=9).map(|n| secret(n, &format!("s{n}"))));
        let page = |after: u64, archived: bool| list(&state, &ListAuditRequest { after, archived });
        let response = page(8, false);
        let numbers: Vec<u64> = response.records.iter().map(|record| record.sequence).collect();
        assert_eq!(numbers, [9, 10]);
        assert_eq!(response.index, state.index());
        assert_eq!(response.head, Some(state.audit().head().to_wire()));
        assert_eq!(response.anchor, Some(state.audit().anchor().to_wire()));
        assert_eq!(page(10, false).records, []);
        assert_eq!(page(0, true).records, []);
    }
}
