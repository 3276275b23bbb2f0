//! Renders the table of all keys, for the documentation and 'bulkhead help stack-keys'. It is generated from
//! the parser's own tables, so the two cannot disagree. The tests in `examples` show that each row is true.

#[cfg(test)]
mod examples;

use crate::loader;
use crate::schema::key::{ComposeKeySupportLevel, SchemaKey};
use crate::schema::{backup, build, deploy, mount, port, resource, route, service};

/// Returns the table of all stack file keys in Markdown.
pub fn key_reference() -> String {
    [
        "| key | support | notes |\n|---|---|---|\n".to_owned(),
        rows("", loader::FILE),
        rows("services.NAME.", service::SERVICE),
        rows("services.NAME.build.", build::BUILD),
        rows("services.NAME.build.secrets[].", build::SECRET),
        rows("services.NAME.ports[].", port::PORT),
        rows("services.NAME.x-ingress[].", route::ROUTE),
        rows("services.NAME.volumes[].", mount::LONG_SYNTAX),
        rows("services.NAME.volumes[].bind.", mount::BIND_OPTIONS),
        rows("services.NAME.volumes[].volume.", mount::VOLUME_OPTIONS),
        rows("services.NAME.volumes[].tmpfs.", mount::TMPFS_OPTIONS),
        rows("services.NAME.secrets[].", mount::FILE),
        rows("services.NAME.networks.NAME.", service::NETWORK),
        rows("services.NAME.depends_on.NAME.", service::DEPENDENCY),
        rows("services.NAME.healthcheck.", service::HEALTH),
        rows("services.NAME.deploy.", deploy::DEPLOY),
        rows("services.NAME.deploy.placement.", deploy::PLACEMENT),
        rows("services.NAME.deploy.resources.limits.", deploy::AMOUNTS),
        rows("services.NAME.deploy.resources.reservations.", deploy::AMOUNTS),
        rows("services.NAME.deploy.restart_policy.", deploy::RESTART),
        rows("services.NAME.deploy.update_config.", deploy::UPDATE),
        rows("networks.NAME.", resource::NETWORK),
        rows("volumes.NAME.", resource::VOLUME),
        rows("volumes.NAME.x-backup.", backup::BACKUP),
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
    use super::*;

    /// Returns the specs that a file with one service deploys, and its findings and notes.
    fn outcome(service: &str, sections: &str) -> String {
        let text = format!("{{services: {{a: {{image: 'a:1', {service}}}}}, {sections}}}");
        let application = loader::read_document(&text);
        let findings = [&application.errors, &application.denied, &application.warned];
        let kinds = Vec::from_iter(findings.into_iter().flatten().map(|finding| &finding.kind));
        let services = application.services.iter();
        let specs = Vec::from_iter(services.map(|service| (&service.spec, &service.notes)));
        format!("{kinds:?} {specs:?}")
    }

    /// The table of keys cannot show a key that is lost only with a certain value, or next to another key.
    #[test]
    fn key_changes_the_spec_or_is_reported_in_every_context() {
        const SECTIONS: &str = "volumes: {v: {}}, networks: {n: {}}, configs: {c: {external: true}}";
        let mount_options = "read_only: true; volume: {nocopy: true}; volume: {subpath: a}; \
            tmpfs: {size: 1m}; tmpfs: {mode: 1}; bind: {propagation: shared}; consistency: cached";
        for (context, keys) in [
            (
                "volumes: [{type: volume, source: v, target: /a, KEY}]",
                mount_options,
            ),
            ("volumes: [{type: tmpfs, target: /a, KEY}]", mount_options),
            (
                "volumes: [{type: tmpfs, target: /a, KEY}]",
                "source: v; x-persist: true",
            ),
            ("volumes: [{source: v, target: /a, KEY}]", "x-persist: false"),
            (
                "volumes: [{target: /a, KEY}]",
                "type: bind; type: tmpfs; type: image",
            ),
            ("networks: [n], KEY", "network_mode: none"),
            (
                "KEY",
                "ipc: none; userns_mode: keep-id; pid: other; external_links: ['b:c']",
            ),
            (
                "deploy: {resources: {limits: {memory: 1g}}}, KEY",
                "mem_limit: 2g",
            ),
            (
                "networks: {n: {KEY}}",
                "aliases: [b]; ipv4_address: 192.0.2.1; priority: 1",
            ),
            (
                "configs: [{source: c, KEY}]",
                "target: /b; uid: '1'; gid: '1'; mode: 0400",
            ),
            (
                "ports: [{target: 80, published: 81, KEY}]",
                "protocol: udp; mode: host; host_ip: 127.0.0.1; name: a; app_protocol: http",
            ),
        ] {
            let without = outcome(&context.replace("KEY", "x-none: 1"), SECTIONS);
            assert!(without.starts_with("[] "), "{context}: {without}");
            for key in keys.split("; ") {
                assert_ne!(
                    outcome(&context.replace("KEY", key), SECTIONS),
                    without,
                    "{key} in {context}"
                );
            }
        }
        for (section, keys) in [
            (
                "configs: {c: {content: a, KEY}}",
                "environment: B; external: true",
            ),
            ("volumes: {v: {external: true, KEY}}", "driver_opts: {size: 1g}"),
        ] {
            for key in keys.split("; ") {
                let outcome = outcome("init: true", &section.replace("KEY", key));
                assert!(!outcome.starts_with("[] "), "{key} in {section}");
            }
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
