//! The JSON form of an audit record, which `bulkhead audit` prints and managers forward.

use bulkhead_proto::audit::action_name;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::object::noun;
use bulkhead_proto::wire::{AuditRecord, ObjectRef};
use serde_json::{Value, json};

use super::format_time;

/// Returns all fields of an audit record as a JSON object.
pub fn audit_record_json(record: &AuditRecord) -> Value {
    let id = |bytes: &[u8]| base32_lower().encode(bytes);
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let reference = |reference: &Option<ObjectRef>, name: &str| {
        let object = reference.as_ref()?;
        Some(json!({ "kind": noun(object.kind()), "id": id(&object.id), "name": name }))
    };
    let role = record
        .role()
        .as_str_name()
        .trim_start_matches("ROLE_")
        .to_lowercase();
    json!({
        "sequence": record.sequence,
        "index": record.index,
        "at": format_time(record.at),
        "action": action_name(record.action()),
        "object": reference(&record.object, &record.name),
        "role": record.role().is_specified().then_some(role),
        "actor": record.actor,
        "actor_name": record.actor_name,
        "origin": record.origin,
        "address": record.address,
        "related": reference(&record.related, &record.related_name),
        "key_id": hex(&record.key_id),
        "until": format_time(record.until),
        "detail": record.detail,
        "count": record.count,
        "request_id": id(&record.request_id),
        "hash": hex(&record.hash),
    })
}
