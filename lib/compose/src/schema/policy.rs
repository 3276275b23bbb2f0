//! Reads a service's `x-policy`: the requests that other services of the stack and external clients may send to it.

use bulkhead_proto::policy::{self, EXTERNAL_CLIENT};
use bulkhead_proto::wire::{Permission, ServiceSpec};
use serde_json::{Value, json};

use crate::finding::StackFileFindingKind;
use crate::json::without_empty;
use crate::schema::builder::ServiceBuilder;
use crate::schema::field::ComposeSchemaField::Text;
use crate::schema::key::SchemaKey;
use crate::schema::reader::StackFileReader;
use crate::syntax::yaml::YamlNode;
use crate::value::quantity::nonzero;

const PERMISSION: &[SchemaKey<Permission>] = &[
    SchemaKey::field("method", Text(|object| &mut object.method)),
    SchemaKey::field("resource", Text(|object| &mut object.resource)),
    SchemaKey::custom("port", |reader, node, to| {
        to.port = reader.number(node).unwrap_or(0)
    }),
    SchemaKey::custom("allow", |reader, node, to| {
        for (location, client) in reader.texts(node) {
            if client != EXTERNAL_CLIENT {
                reader.refer(StackFileFindingKind::UndefinedService, &client, &location);
            }
            to.allow.push(client);
        }
    }),
];

/// Reads the list of permissions in a service's `x-policy`.
pub(super) fn read(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let mut shown = Vec::new();
    for item in reader.items(node, "write each permission on a line that begins with '- '") {
        let permission = reader.item(item, PERMISSION, Permission::default());
        let checked = policy::check(&permission.method, &permission.resource);
        if let Err(error) = checked.and(policy::check_port(&permission.method, permission.port)) {
            reader.bad_value(&item.location, error.to_string(), error.hint());
        }
        shown.push(permission_json(&permission, ""));
        to.spec
            .policy
            .get_or_insert_default()
            .permissions
            .push(permission);
    }
    reader.show("policy", shown);
}

/// Returns a service's policy as the value of `x-policy`. Returns `None` if it has no policy, or if a stack file
/// cannot express it because it is in audit mode or names a service of another stack.
pub(crate) fn export(spec: &ServiceSpec) -> Option<Value> {
    let permissions = &spec.policy.as_ref().filter(|policy| !policy.audit)?.permissions;
    let prefix = format!("{}_", spec.stack);
    let mut clients = permissions.iter().flat_map(|permission| &permission.allow);
    let is_local = clients.all(|client| client == EXTERNAL_CLIENT || client.starts_with(&prefix));
    is_local.then(|| {
        permissions
            .iter()
            .map(|permission| permission_json(permission, &prefix))
            .collect()
    })
}

/// Returns a permission of an access policy in stack file syntax, with the stack `prefix` removed from the
/// names of its client services.
fn permission_json(permission: &Permission, prefix: &str) -> Value {
    let clients = permission.allow.iter();
    let clients: Vec<&str> = clients
        .map(|name| name.strip_prefix(prefix).unwrap_or(name))
        .collect();
    without_empty(json!({
        "method": permission.method,
        "resource": permission.resource,
        "port": nonzero(permission.port),
        "allow": clients,
    }))
}

#[cfg(test)]
mod tests {
    use crate::loader::read_document;

    #[test]
    fn http_permission_in_a_stack_file_must_name_its_port() {
        for (port, errors) in [("port: 9121, ", 0), ("", 1)] {
            let policy = format!("[{{method: GET, resource: /metrics, {port}allow: [cache]}}]");
            let application = read_document(&format!(
                "services:\n  cache: {{image: 'a:1', x-policy: {policy}}}"
            ));
            assert_eq!(application.errors.len(), errors, "{policy}");
        }
    }
}
