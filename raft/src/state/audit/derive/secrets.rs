//! The audit records that show which services and nodes can read a secret.

use std::collections::BTreeMap;

use bulkhead_proto::limits;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{AuditAction as Action, AuditRecord, Kind, Service, ServiceSpec, Task};

use super::{AuditRecordBuilder, origin};
use crate::state::{ObjectKey, StateObject};

impl AuditRecordBuilder<'_> {
    /// Adds one audit record that summarizes all secrets that the transaction re-encrypted. A key rotation
    /// re-encrypts every secret, so one record per secret would flood the log.
    pub(super) fn audit_reencryption(&mut self) {
        for (epoch, count) in std::mem::take(&mut self.reencrypted) {
            let detail = format!("secrets re-encrypted with epoch {epoch}");
            self.add_summary_record(Action::KeyRing, count, detail);
        }
    }

    /// Adds an audit record for each secret that a service newly uses. If any field that defines its tasks
    /// changed, also adds one for each secret that it already used, because the new tasks could reveal the value.
    /// A secret that was only used for TLS termination counts as newly used once it is mounted as a file.
    pub(super) fn audit_secret_grants(&mut self, key: ObjectKey, old: Option<&Service>, new: &Service) {
        let Some(spec) = current_spec(new) else { return };
        let old = old.and_then(current_spec);
        let certificates = old.map(ServiceSpec::certificate_ids).unwrap_or_default();
        for id in spec.certificate_ids().difference(&certificates) {
            if let Some(secret) = ObjectKey::parse(Kind::Secret, id) {
                let record = self.add(Action::Grant, secret, "certificate of a route".to_owned());
                (record.related, record.related_name) = (Some(key.to_wire()), spec.name.clone());
            }
        }
        if spec.secrets.is_empty() || old == Some(spec) {
            return;
        }
        // The priority replaced tasks in release 0.1, and managers of both releases must derive the same records.
        let audited = |spec: &ServiceSpec| ServiceSpec {
            priority: spec.priority,
            ..task_template(spec)
        };
        let changed_fields = old.map_or_else(Vec::new, |old| audited(old).changed_fields(&audited(spec)));
        let had = |(id, is_file): (&[u8], bool)| {
            let mut before = old.into_iter().flat_map(|old| &old.secrets);
            before.any(|reference| reference.secret_id == id && (reference.tls_port == 0 || !is_file))
        };
        let mut secrets: BTreeMap<&[u8], bool> = BTreeMap::new();
        for secret in &spec.secrets {
            *secrets.entry(&secret.secret_id).or_default() |= secret.tls_port == 0;
        }
        let runs = match &spec.backup {
            Some(job) => format!("restic for {}", job.repository),
            None => format!("image {}", spec.image_name),
        };
        for (id, is_file) in secrets {
            let detail = match (had((id, is_file)), changed_fields.is_empty()) {
                (true, true) => continue,
                (true, false) => format!("{runs}, changed: {}", changed_fields.join(", ")),
                (false, _) => runs.clone(),
            };
            if let Some(secret) = ObjectKey::parse(Kind::Secret, id) {
                let record = self.add(Action::Grant, secret, detail);
                (record.related, record.related_name) = (Some(key.to_wire()), spec.name.clone());
            }
        }
    }

    /// Records each secret that a node may now receive because a task that uses it was assigned there.
    pub(super) fn audit_assignment(&mut self, old: Option<&Task>, new: &Task) {
        if old.is_some_and(|old| old.node_id == new.node_id) {
            return;
        }
        let service =
            ObjectKey::parse(Kind::Service, &new.service_id).and_then(|key| self.after.one::<Service>(key));
        let version = service.and_then(|service| {
            service
                .versions
                .iter()
                .find(|version| version.number == new.spec_version)
        });
        let spec = version.and_then(|version| version.spec.as_ref());
        let (Some(node), Some(spec)) = (ObjectKey::parse(Kind::Node, &new.node_id), spec) else {
            return;
        };
        let secrets = spec.secrets.iter().map(|reference| &reference.secret_id[..]);
        let certificates = spec.certificate_ids().into_iter().filter(|_| !new.is_one_off());
        for secret in secrets
            .chain(certificates)
            .filter_map(|id| ObjectKey::parse(Kind::Secret, id))
        {
            let is_known = self
                .after
                .audit
                .has_recent_access(secret, node, self.transaction.at);
            if is_known || !self.accesses.insert((secret, node)) {
                continue;
            }
            if self.accesses.len() > limits::MAX_AUDITED_ACCESSES {
                let summary = self.overflow.entry(secret);
                summary.or_insert_with(|| (0, origin::of_stack(&spec.stack))).0 += 1;
                continue;
            }
            let detail = format!("service {}", spec.name);
            let name = self.name(node);
            let record = self.add(Action::Access, secret, detail);
            (record.related, record.related_name) = (Some(node.to_wire()), name.into());
            // A shared secret belongs to another stack than the service that causes the access.
            record.origin = origin::of_stack(&spec.stack);
        }
    }

    /// Adds summary audit records for the secret accesses that exceed a transaction's limit of individual
    /// records. Each secret gets one record with its number of nodes, up to a second limit. One final record
    /// covers all remaining secrets. This keeps one transaction from evicting all older records from the
    /// audit log.
    pub(super) fn audit_access_overflow(&mut self) {
        let mut further = std::mem::take(&mut self.overflow).into_iter();
        for (secret, (count, origin)) in further.by_ref().take(limits::MAX_AUDITED_ACCESSES) {
            let detail = "additional nodes, too many to record individually";
            let record = self.add(Action::Access, secret, detail);
            (record.count, record.origin) = (count, origin);
        }
        if let Some((_, (first_count, origin))) = further.next() {
            let count = first_count + further.map(|(_, (count, _))| count).sum::<u64>();
            let detail = "additional secrets and nodes, too many to record individually";
            if let Some(record) = self.add_summary_record(Action::Access, count, detail) {
                record.origin = origin;
            }
        }
    }

    /// Adds an audit record about the cluster that summarizes `count` events.
    fn add_summary_record(
        &mut self,
        action: Action,
        count: u64,
        detail: impl Into<String>,
    ) -> Option<&mut AuditRecord> {
        let key = self.after.cluster().and_then(StateObject::key)?;
        let record = self.add(action, key, detail);
        record.count = count;
        Some(record)
    }
}
