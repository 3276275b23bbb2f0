//! Prints the table of all keys, for the documentation and 'bulkhead help stack-keys'. It is generated from
//! the parser's own tables, so the two cannot disagree.

use super::key::{Fate, Key};
use super::{deploy, project, resource, service};

/// The table, in Markdown.
pub(crate) fn keys() -> String {
    [
        "| key | what becomes of it | |\n|---|---|---|\n".to_owned(),
        rows("", project::FILE),
        rows("services.NAME.", service::SERVICE),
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

fn rows<T>(path: &str, keys: &[Key<T>]) -> String {
    let each = keys
        .iter()
        .flat_map(|key| key.names.split(' ').map(move |name| (name, key)));
    let row = |(name, key): (&str, &Key<T>)| {
        let fate = match key.fate {
            Fate::Honoured => "honoured",
            Fate::Later => "read, and not done yet",
            Fate::Refused => "refused",
            Fate::Reported => "reported: no effect",
            Fate::Accepted => "accepted: nothing to do",
            Fate::Unsupported => "a mistake: nothing like it here",
        };
        format!("| `{path}{name}` | {fate} | {} |\n", key.note)
    };
    each.map(row).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_documentation_has_this_table() {
        let page = include_str!("../../../docs/reference/stack-files.md");
        assert!(
            page.contains(&super::keys()),
            "put in what 'bulkhead help stack-keys' prints"
        );
    }
}
