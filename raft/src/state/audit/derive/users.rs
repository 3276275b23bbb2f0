//! The audit records for changes to users. Unlike other records, they include the new values: the user's
//! roles and its expiry time.

use bulkhead_proto::wire::{AuditAction as Action, User};

use super::AuditRecordBuilder;
use crate::state::ObjectKey;

impl AuditRecordBuilder<'_> {
    /// Adds an audit record for each role binding, credential and login token that the user `new` has gained
    /// or lost, and one for a changed expiry time. `old` is `None` for a new user.
    pub(super) fn audit_user(&mut self, key: ObjectKey, old: Option<&User>, new: &User) {
        match old {
            None => self.add(Action::Create, key, "").until = new.expires_at,
            Some(old) if old.expires_at != new.expires_at => {
                self.add(Action::Change, key, "expiry changed").until = new.expires_at;
            }
            Some(_) => {}
        }
        let empty = User::default();
        let old = old.unwrap_or(&empty);
        for (from, to, verb) in [(new, old, "removed"), (old, new, "added")] {
            for binding in to
                .bindings
                .iter()
                .filter(|binding| !from.bindings.contains(binding))
            {
                self.add(Action::Change, key, format!("role {verb}: {binding}"));
            }
            for credential in to
                .credentials
                .iter()
                .filter(|held| !from.credentials.contains(held))
            {
                let record = self.add(Action::Change, key, format!("credential {verb}"));
                record.key_id.clone_from(&credential.key_id);
            }
            for token in to
                .login_tokens
                .iter()
                .filter(|token| !from.login_tokens.contains(token))
            {
                self.add(Action::Change, key, format!("login token {verb}")).until = token.expires_at;
            }
        }
    }
}
