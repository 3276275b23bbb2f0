//! Removes everything from an API message that may hold a secret.
//!
//! Numbers, booleans and enums are kept. Text and bytes are kept only if their field is listed here, so a new field is
//! redacted until someone has reviewed it.

use bulkhead_client::message::message_json;
use bulkhead_proto::text::variable_name;
use prost::Message;
use prost_reflect::FieldDescriptor;
use serde_json::Value;

const REDACTED: &str = "[redacted]";

/// The fields that identify something, in any message.
const IDENTIFIERS: [&str; 24] = [
    "address",
    "architecture",
    "cluster_id",
    "config_id",
    "digest",
    "group_id",
    "group_name",
    "id",
    "image_digest",
    "image_id",
    "image_name",
    "issuer",
    "key_id",
    "last_actor",
    "name",
    "network_id",
    "node_id",
    "node_name",
    "secret_id",
    "service",
    "service_id",
    "service_name",
    "services",
    "stack",
];

/// The other public fields, by message. Command lines, label values, paths of health checks, provider settings and
/// console output are absent, because users put passwords there.
const PUBLIC_FIELDS: [(&str, &[&str]); 24] = [
    ("BindMount", &["source", "path"]),
    ("ClusterStatus", &["key_ring"]),
    ("ConfigReference", &["path"]),
    ("Constraint", &["key", "value"]),
    ("Egress", &["host"]),
    ("Feature", &["state"]),
    ("Group", &["waiting_for"]),
    ("InstanceTemplate", &["provider"]),
    ("Label", &["key"]),
    ("NetworkMember", &["aliases"]),
    ("Node", &["status_reason", "trusts"]),
    (
        "NodeDescription",
        &[
            "advertise",
            "binary_version",
            "hostname",
            "kernel",
            "operating_system",
            "sandbox_error",
        ],
    ),
    ("OsCheck", &["expected", "actual"]),
    ("RotationNode", &["lag_reason"]),
    ("RotationStatus", &["next", "paused"]),
    ("Schedule", &["cron"]),
    ("SecretReference", &["path"]),
    (
        "ServiceSpec",
        &[
            "allow_from",
            "capabilities_added",
            "capabilities_dropped",
            "platform",
            "spread",
            "user",
        ],
    ),
    ("Task", &["eviction_reason", "pending_reasons", "volumes"]),
    ("TaskStatus", &["message"]),
    ("TmpfsMount", &["path"]),
    ("UpdateStatus", &["message"]),
    ("VolumeMount", &["source", "path"]),
    ("VolumeMove", &["error"]),
];

/// Converts a message of the type `name` to JSON, without the values that may be secret.
pub(super) fn redacted_json(name: &str, message: &impl Message) -> Value {
    message_json(name, message, redact)
}

fn redact(field: &FieldDescriptor, text: String) -> String {
    let parent = field.parent_message();
    let (message, field) = (parent.name(), field.name());
    let is_listed = |(name, fields): &(&str, &[&str])| *name == message && fields.contains(&field);
    if IDENTIFIERS.contains(&field) || PUBLIC_FIELDS.iter().any(is_listed) {
        return text;
    }
    match variable_name(&text).filter(|_| field == "environment") {
        Some(variable) => format!("{variable}={REDACTED}"),
        None => REDACTED.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{HealthCheck, HttpCheck, Label, MachineStatus, ServiceSpec};
    use serde_json::json;

    use super::*;

    #[test]
    fn support_bundle_keeps_names_and_numbers_but_no_text_that_a_user_may_put_a_secret_in() {
        let secret = || "hunter2".to_owned();
        let spec = ServiceSpec {
            name: "web".into(),
            replicas: 3,
            labels: vec![Label {
                key: "auth".into(),
                value: secret(),
            }],
            command: vec![secret()],
            arguments: vec![format!("password={}", secret())],
            environment: vec![format!("PASSWORD={}=", secret()), secret()],
            health: Some(HealthCheck {
                http: Some(HttpCheck {
                    port: 80,
                    path: secret(),
                }),
                ..HealthCheck::default()
            }),
            definition: secret().into(),
            ..ServiceSpec::default()
        };
        let expected = json!({
            "name": "web", "replicas": 3, "labels": { "auth": REDACTED }, "command": [REDACTED], "arguments": [REDACTED],
            "environment": ["PASSWORD=[redacted]", REDACTED], "health": { "http": { "port": 80, "path": REDACTED } },
            "definition": REDACTED,
        });
        assert_eq!(redacted_json("ServiceSpec", &spec), expected);
        let machine = MachineStatus {
            console: secret(),
            ..MachineStatus::default()
        };
        assert_eq!(
            redacted_json("MachineStatus", &machine),
            json!({ "console": REDACTED })
        );
    }
}
