//! Renders the table of all keys, for the documentation and 'bulkhead help stack-keys'. It is generated from
//! the parser's own tables, so the two cannot disagree.

use crate::loader;
use crate::schema::key::{ComposeKeySupportLevel, SchemaKey};
use crate::schema::{build, deploy, resource, service};

/// Returns the table of all stack file keys in Markdown.
pub fn key_reference() -> String {
    [
        "| key | support | notes |\n|---|---|---|\n".to_owned(),
        rows("", loader::FILE),
        rows("services.NAME.", service::SERVICE),
        rows("services.NAME.build.", build::BUILD),
        rows("services.NAME.healthcheck.", service::HEALTH),
        rows("services.NAME.deploy.", deploy::DEPLOY),
        rows("services.NAME.deploy.placement.", deploy::PLACEMENT),
        rows("services.NAME.deploy.resources.limits.", deploy::AMOUNTS),
        rows("services.NAME.deploy.restart_policy.", deploy::RESTART),
        rows("services.NAME.deploy.update_config.", deploy::UPDATE),
        rows("networks.NAME.", resource::NETWORK),
        rows("volumes.NAME.", resource::VOLUME),
        rows("configs.NAME.", resource::CONFIG),
        rows("secrets.NAME.", resource::SECRET),
    ]
    .concat()
}

fn rows<T>(path: &str, keys: &[SchemaKey<T>]) -> String {
    let each = keys
        .iter()
        .flat_map(|key| key.names.split(' ').map(move |name| (name, key)));
    let row = |(name, key): (&str, &SchemaKey<T>)| {
        let support = match key.support {
            ComposeKeySupportLevel::Supported => "supported",
            ComposeKeySupportLevel::Denied => "denied",
            ComposeKeySupportLevel::IgnoredWithWarning => "ignored with a warning",
            ComposeKeySupportLevel::Unsupported => "unsupported (error)",
        };
        format!("| `{path}{name}` | {support} | {} |\n", key.note)
    };
    each.map(row).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The keys that code outside of their table applies.
    fn read_elsewhere<T>(keys: &[SchemaKey<T>]) -> Vec<&'static str> {
        keys.iter()
            .filter(|key| key.is_read_elsewhere())
            .map(|key| key.names)
            .collect()
    }

    #[test]
    fn every_key_is_read_rejected_or_reported() {
        let unread = [
            read_elsewhere(loader::FILE),
            read_elsewhere(service::SERVICE),
            read_elsewhere(build::BUILD),
            read_elsewhere(service::HEALTH),
            read_elsewhere(deploy::DEPLOY),
            read_elsewhere(deploy::PLACEMENT),
            read_elsewhere(deploy::AMOUNTS),
            read_elsewhere(deploy::RESTART),
            read_elsewhere(deploy::UPDATE),
            read_elsewhere(resource::NETWORK),
            read_elsewhere(resource::VOLUME),
            read_elsewhere(resource::CONFIG),
            read_elsewhere(resource::SECRET),
        ];
        assert_eq!(
            unread.concat().join(" "),
            "name services networks volumes configs secrets include extends profiles build context"
        );
        for row in key_reference().lines().skip(2) {
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            let (key, support, note) = (
                cells[1].trim_matches('`').replace("NAME", "a"),
                cells[2],
                cells[3],
            );
            if matches!(support, "supported" | "denied") {
                continue;
            }
            assert!(!note.is_empty(), "{key} has no hint");
            // A build needs a directory.
            if key.contains(".build.") {
                continue;
            }
            let mut file = json!({ "services": { "a": { "image": "a:1" } } });
            *key.split('.').fold(&mut file, |map, name| &mut map[name]) = json!("true");
            let application = loader::read_document(&file.to_string());
            let findings = match support {
                "ignored with a warning" => &application.warned,
                _ => &application.errors,
            };
            assert!(
                findings.iter().any(|finding| finding.key == key),
                "{key}: {findings:?}"
            );
        }
    }

    #[test]
    fn documentation_contains_up_to_date_table_of_stack_file_keys() {
        let page = include_str!("../../../docs/reference/stack-files.md");
        assert!(
            page.contains(&key_reference()),
            "update the page with the output of 'bulkhead help stack-keys'"
        );
    }
}
