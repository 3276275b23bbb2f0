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
            ComposeKeySupportLevel::NotApplied => "not applied, with a warning",
            ComposeKeySupportLevel::Denied => "denied",
            ComposeKeySupportLevel::IgnoredWithWarning => "ignored with a warning",
            ComposeKeySupportLevel::Ignored => "ignored",
            ComposeKeySupportLevel::Unsupported => "unsupported (error)",
        };
        format!("| `{path}{name}` | {support} | {} |\n", key.note)
    };
    each.map(row).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn documentation_contains_up_to_date_table_of_stack_file_keys() {
        let page = include_str!("../../../docs/reference/stack-files.md");
        assert!(
            page.contains(&super::key_reference()),
            "update the page with the output of 'bulkhead help stack-keys'"
        );
    }
}
