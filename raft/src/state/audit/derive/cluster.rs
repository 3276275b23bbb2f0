//! The audit records for changes to the cluster's root CA, keys and voters.

use bulkhead_proto::wire::{AuditAction as Action, Autolock, Cluster, Node, Rotation};
use sha2::{Digest as _, Sha256};

use super::{AuditRecordBuilder, ChangedFields, FieldNames};
use crate::state::ObjectKey;

impl AuditRecordBuilder<'_> {
    pub(super) fn audit_new_cluster(&mut self, key: ObjectKey, new: &Cluster) {
        self.add(Action::Create, key, "").key_id = fingerprint(&new.root_certificate);
    }

    /// Adds an audit record for each change to the cluster object that has a specific audit action, and
    /// removes the recorded fields from `fields`.
    pub(super) fn audit_cluster(
        &mut self,
        key: ObjectKey,
        old: &Cluster,
        new: &Cluster,
        fields: &mut ChangedFields,
    ) {
        fields.remove(&["requests"]); // metadata, which only detects retries
        fields.remove(&["manager_history"]); // repeats changes of nodes, which have their own records
        fields.remove(self.audit_rotation(key, old, new));
        let registered = |(old, new): (Option<&Node>, &Node)| {
            old.is_some_and(|node| node.envelope_key != new.envelope_key)
        };
        if fields.remove(&["key_ring"]) && !self.written_nodes().any(registered) {
            let epochs = |cluster: &Cluster| Vec::from_iter(cluster.key_ring.iter().map(|entry| entry.epoch));
            let detail = match (epochs(old), epochs(new)) {
                (old, new) if old == new => "envelopes changed".to_owned(),
                (_, new) => format!("active epochs: {}", joined(&new)),
            };
            self.add(Action::KeyRing, key, detail);
        }
        if fields.remove(&["desired_voters"]) {
            self.add(
                Action::Voters,
                key,
                format!("members {}", joined(&new.desired_voters)),
            );
        }
        let [was, is] = [old, new].map(|cluster| cluster.autolock.clone().unwrap_or_default());
        let Autolock {
            on,
            generation,
            confirmed,
            ..
        } = is;
        if (was.on, was.generation, was.confirmed) != (on, generation, confirmed) {
            fields.remove(&["autolock"]);
            let state = if on { "on" } else { "off" };
            let detail = format!("autolock {state}, unlock key {generation}, confirmed {confirmed}");
            self.add(Action::Change, key, detail);
        }
    }

    /// Adds an audit record for a step of a root CA rotation. Returns the changed fields that the record
    /// describes.
    fn audit_rotation(&mut self, key: ObjectKey, old: &Cluster, new: &Cluster) -> FieldNames {
        let unsealed = |rotation: &Option<Rotation>| {
            rotation.clone().map(|rotation| Rotation {
                root_key: None,
                ..rotation
            })
        };
        let (was, is) = (&unsealed(&old.rotation), &unsealed(&new.rotation));
        let (detail, root) = match (was, is) {
            (None, Some(started)) if started.cross.is_empty() => {
                ("started: the old root is compromised", &started.root)
            }
            (None, Some(started)) => ("started", &started.root),
            (Some(was), Some(is)) if was.root != is.root => ("restarted", &is.root),
            (Some(was), Some(is)) if was.phase != is.phase => ("signing switched to the new root", &is.root),
            (_, _) if old.root_certificate != new.root_certificate => {
                ("completed: old root and its key removed", &new.root_certificate)
            }
            (Some(was), None) => ("canceled", &was.root),
            (_, _) if was != is => ("changed", &new.root_certificate),
            (_, _) if old.external_signer != new.external_signer => {
                ("external signer address changed", &new.root_certificate)
            }
            (_, _) if old.previous_roots != new.previous_roots => {
                let [before, after] =
                    [old, new].map(|cluster| cluster.previous_roots.iter().map(|kept| &kept.root));
                if before.eq(after) {
                    ("retention of a previous root changed", &new.root_certificate)
                } else {
                    ("previous root removed", &new.root_certificate)
                }
            }
            (_, _) if old.root_key != new.root_key || old.rotation != new.rotation => {
                self.add(Action::KeyRing, key, "root key re-encrypted");
                return &["root_key", "rotation"];
            }
            (_, _) => return &[],
        };
        self.add(Action::Rotate, key, detail).key_id = fingerprint(root);
        &[
            "root_certificate",
            "root_key",
            "external_signer",
            "rotation",
            "previous_roots",
            "root_history",
        ]
    }
}

fn fingerprint(root: &[u8]) -> Vec<u8> {
    Sha256::digest(root).to_vec()
}

fn joined<T: ToString>(items: &[T]) -> String {
    items.iter().map(T::to_string).collect::<Vec<_>>().join(", ")
}
