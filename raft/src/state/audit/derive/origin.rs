//! Finds the stack or the provider that has caused a record whose actor is a node.
//!
//! A deployer makes the leader schedule tasks, and a provider makes it replace machines. Those records must use up their
//! share of the archive, and not that of the managers.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{AuditRecord, Instance, Kind, object::Object as Any};

use super::AuditRecordBuilder;
use crate::state::{ObjectKey, current_spec};

/// Returns the origin that stands for a stack. All objects outside of stacks share one.
pub(super) fn of_stack(stack: &str) -> String {
    format!("stack/{stack}")
}

fn of_instance(instance: &Instance) -> Option<String> {
    Some(format!("provider/{}", instance.template.as_ref()?.provider))
}

impl AuditRecordBuilder<'_> {
    /// Gives each record without an origin that of its object. The records of users have none.
    pub(super) fn assign_origins(&mut self) {
        let is_enabled = GatedFeature::AuditArchive.is_enabled(self.transaction.feature_version);
        let mut records = std::mem::take(&mut self.records);
        for record in &mut records {
            let is_by_user = matches!(record.actor.split('/').next(), Some("user" | "login" | "local"));
            if is_by_user || !is_enabled {
                record.origin.clear();
            } else if record.origin.is_empty() {
                record.origin = self.origin_of_object(record).unwrap_or_default();
            }
        }
        self.records = records;
    }

    fn origin_of_object(&self, record: &AuditRecord) -> Option<String> {
        match self.find(ObjectKey::from_wire(record.object.as_ref()?)?)? {
            Any::Service(service) => Some(of_stack(&current_spec(service)?.stack)),
            Any::Secret(secret) => Some(of_stack(&secret.stack)),
            Any::Config(config) => Some(of_stack(&config.stack)),
            Any::Volume(volume) => Some(of_stack(&volume.stack)),
            Any::Network(network) => Some(of_stack(&network.stack)),
            Any::Image(image) => Some(of_stack(&image.stack)),
            Any::HostCertificate(certificate) => Some(of_stack(&certificate.stack)),
            Any::Instance(instance) => of_instance(instance),
            Any::JoinToken(token) => self.origin_of_instance(&token.instance_id),
            // The join token of an instance has the instance's id.
            Any::Node(node) => self.origin_of_instance(&node.join_token_id),
            _ => None,
        }
    }

    fn origin_of_instance(&self, id: &[u8]) -> Option<String> {
        match self.find(ObjectKey::parse(Kind::Instance, id)?)? {
            Any::Instance(instance) => of_instance(instance),
            _ => None,
        }
    }
}
