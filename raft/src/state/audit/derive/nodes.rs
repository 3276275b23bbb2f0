//! The audit records for the identities of nodes, and for join tokens.

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{AuditAction as Action, AuditRecord, JoinToken, Kind, Node, Role};

use super::{AuditRecordBuilder, ChangedFields};
use crate::state::ObjectKey;

impl AuditRecordBuilder<'_> {
    /// Returns the old and new version of each node object that the transaction wrote. A node's audit record
    /// also covers related changes, such as the use of its join token or the encryption keys shared with it.
    pub(super) fn written_nodes(&self) -> impl Iterator<Item = (Option<&Node>, &Node)> {
        let keys = self
            .changed
            .range(ObjectKey::first(Kind::Node)..=ObjectKey::last(Kind::Node));
        keys.filter_map(|key| Some((self.before.one(*key), self.after.one(*key)?)))
    }

    pub(super) fn audit_admission(&mut self, key: ObjectKey, new: &Node) {
        let join_token = ObjectKey::parse(Kind::JoinToken, &new.join_token_id);
        let token = self.before.by_id::<JoinToken>(&new.join_token_id);
        let replaced = token.and_then(|token| self.describe_replacement(token));
        let record = self.add_certificate_record(Action::Join, key, new);
        (record.related, record.detail) = (join_token.map(ObjectKey::to_wire), replaced.unwrap_or_default());
    }

    /// Returns the audit record text that names the node which a join token replaces, if that node existed
    /// before the transaction.
    fn describe_replacement(&self, token: &JoinToken) -> Option<String> {
        let id = NodeId::try_from(token.replaces_id.as_slice()).ok()?;
        let node: &Node = self.before.by_id(id.as_bytes())?;
        Some(format!("replaces node {} ({id})", node.name))
    }

    /// Adds an audit record for each change to a node that has a specific audit action, and removes the
    /// recorded fields from `fields`.
    pub(super) fn audit_node(&mut self, key: ObjectKey, old: &Node, new: &Node, fields: &mut ChangedFields) {
        let quarantined = old.quarantined_at == 0 && new.quarantined_at != 0;
        if quarantined {
            fields.remove(&["quarantined_at", "keys", "availability"]);
        }
        if let Some(clone) = &new.clone_alarm
            && old.clone_alarm != new.clone_alarm
        {
            let mut detail = if clone.key_id.is_empty() {
                "diverged disk connected".to_owned()
            } else {
                "superseded key presented".to_owned()
            };
            if !clone.address.is_empty() {
                detail += &format!(" from {}", clone.address);
            }
            if quarantined {
                detail += "; node quarantined";
            }
            self.add(Action::Clone, key, detail).key_id = clone.key_id.clone();
            fields.remove(&["clone_alarm"]);
        } else if quarantined {
            self.add(Action::Quarantine, key, "");
        } else if fields.remove(&["role", "wanted_role"]) {
            self.add_certificate_record(Action::Role, key, new).detail =
                match (old.role == new.role, new.wanted_role()) {
                    (false, _) => format!("previous role: {}", describe_role(old.role())),
                    (true, Role::Unspecified) => "role change canceled".to_owned(),
                    (true, wanted) => format!("requested role: {}", describe_role(wanted)),
                };
            fields.remove(&["keys", "member_id", "envelope_key", "decrypted_epoch"]);
        } else if new.keys.iter().any(|key| !old.keys.contains(key)) {
            self.add_certificate_record(Action::Renew, key, new);
            fields.remove(&["keys"]);
        } else if fields.remove(&["store"]) {
            let (was, is) = (old.member_id, new.member_id);
            self.add(
                Action::Role,
                key,
                format!("store lost: member id changed from {was} to {is}"),
            );
            fields.remove(&["member_id", "decrypted_epoch"]);
        } else if fields.remove(&["envelope_key"]) {
            self.add(
                Action::KeyRing,
                key,
                "envelope key registered for all active epochs",
            );
        } else if fields.remove(&["decrypted_epoch"]) {
            self.add(
                Action::KeyRing,
                key,
                format!("decrypted epoch {}", new.decrypted_epoch),
            );
        }
    }

    /// Adds an audit record for a new join token, or for a change to its remaining uses and pending joins. If
    /// a node joined with the token, the node's audit record covers that use instead.
    pub(super) fn audit_join_token(&mut self, key: ObjectKey, old: Option<&JoinToken>, new: &JoinToken) {
        let admitted = |(old, node): (Option<&Node>, &Node)| old.is_none() && node.join_token_id == new.id;
        if old.is_some() && self.written_nodes().any(admitted) {
            return;
        }
        let mut detail = format!("remaining uses: {}", new.uses_left);
        if !new.instance_id.is_empty() {
            detail.push_str(&format!("; for instance {}", new.for_node));
        }
        if let Some(replacement) = self.describe_replacement(new) {
            detail.push_str(&format!("; {replacement}"));
        }
        for (of, these, label) in [
            (old, new, "pending approval"),
            (Some(new), old.unwrap_or(new), "no longer pending"),
        ] {
            let known =
                |key: &[u8]| of.is_some_and(|token| token.pending_joins.iter().any(|one| one.key_id == key));
            for one in these.pending_joins.iter().filter(|one| !known(&one.key_id)) {
                detail.push_str(&format!("; {} {label}", one.name));
            }
        }
        self.add(old.map_or(Action::Create, |_| Action::Change), key, detail)
            .until = new.expires_at;
    }

    /// Adds an audit record about a node and its newest certificate.
    fn add_certificate_record(&mut self, action: Action, key: ObjectKey, node: &Node) -> &mut AuditRecord {
        let newest = node.keys.last().cloned().unwrap_or_default();
        let record = self.add(action, key, "");
        (record.key_id, record.until) = (newest.key_id, newest.not_after);
        record
    }
}

fn describe_role(role: Role) -> String {
    role.as_str_name().trim_start_matches("ROLE_").to_lowercase()
}
