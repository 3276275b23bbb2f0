//! Generates a task's `/etc/hosts` and `/etc/resolv.conf`.

use super::network::mesh_config;
use crate::syntax::is_name;
use bulkhead_launcher_protocol::message::{DnsResolverSettings, LauncherError, MAX_DESTINATIONS, TaskSpec};
use std::fs::File;
use std::io::Read as _;
use std::net::Ipv4Addr;

/// Maximum size of the host's `/etc/hosts` and `/etc/resolv.conf` for a task on the host network.
const MAX_HOST_FILE_BYTES: u64 = 1 << 20;
/// Maximum length of a host name with its domain.
const MAX_NAME_CHARS: usize = 63 + 1 + 253;

/// Checks that no DNS setting of a task can inject a field or a line into `/etc/hosts` or `/etc/resolv.conf`.
pub(crate) fn validate(settings: &DnsResolverSettings) -> Result<(), LauncherError> {
    let hosts = settings.extra_hosts.iter().map(|(name, _)| name);
    let names = settings.qualified_name.iter().chain(&settings.own_names);
    let names: Vec<&String> = names.chain(hosts).chain(&settings.search).collect();
    let is_option = |option: &String| option.split(':').all(|part| is_name(part, MAX_NAME_CHARS));
    let is_valid = names.len() + settings.servers.len() + settings.options.len() <= MAX_DESTINATIONS
        && names.iter().all(|name| is_name(name, MAX_NAME_CHARS))
        && settings.options.iter().all(is_option);
    if is_valid {
        Ok(())
    } else {
        Err(LauncherError::invalid(
            "the task has too many host names or resolver settings, or one of them is invalid",
        ))
    }
}

/// Returns the contents of `/etc/hosts` and `/etc/resolv.conf`. A task on the host network starts from the host's files.
pub(super) fn generate(spec: &TaskSpec) -> (String, String) {
    let settings = &spec.options.resolver;
    let (mut hosts, mut resolver) = if spec.host_network {
        (read_host_file("/etc/hosts"), read_host_file("/etc/resolv.conf"))
    } else {
        let resolver = mesh_config(spec).map_or_else(
            || "# this task has no DNS server\n".to_owned(),
            // As in Docker, `ndots:0` makes resolvers try a service's name before they append a search domain.
            |network| format!("nameserver {}\noptions ndots:0\n", network.dns_server),
        );
        (
            "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".to_owned(),
            resolver,
        )
    };

    for (name, address) in &settings.extra_hosts {
        hosts += &format!("{address}\t{name}\n");
    }
    // The first name of an address is its canonical name, which `hostname -f` prints.
    let own_address = spec
        .network
        .as_ref()
        .map_or(Ipv4Addr::LOCALHOST, |network| network.address);
    let qualified = settings.qualified_name.as_ref();
    let qualified = qualified.map_or_else(String::new, |name| format!("{name} "));
    hosts += &format!("{own_address}\t{qualified}{}\n", spec.hostname);
    // In the mesh, these names follow the service's replicas and aliases, so only the DNS server has them.
    let own_names = settings.own_names.iter().filter(|_| mesh_config(spec).is_none());
    let own_names = own_names.map(|name| (name, &own_address));
    let services = spec.network.iter().flat_map(|network| &network.names);
    for (name, address) in own_names.chain(services.map(|(name, address)| (name, address))) {
        let mut extra_names = settings.extra_hosts.iter().map(|(extra, _)| extra);
        if *name != spec.hostname && !extra_names.any(|extra| extra.eq_ignore_ascii_case(name)) {
            hosts += &format!("{address}\t{name}\n");
        }
    }

    if spec.host_network && !settings.servers.is_empty() {
        let kept = resolver.lines().filter(|line| !line.starts_with("nameserver"));
        let servers = settings
            .servers
            .iter()
            .map(|server| format!("nameserver {server}\n"));
        resolver = servers.chain(kept.map(|line| format!("{line}\n"))).collect();
    }
    // A later line overrides an earlier one.
    for (keyword, values) in [("search", &settings.search), ("options", &settings.options)] {
        if !values.is_empty() {
            resolver += &format!("{keyword} {}\n", values.join(" "));
        }
    }
    (hosts, resolver)
}

/// Returns the content of a file on the host, with a final line break. An unreadable file is treated as empty.
fn read_host_file(path: &str) -> String {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(MAX_HOST_FILE_BYTES).read_to_string(&mut text));
    read.map(|_| text + "\n").unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::tests::valid_spec;
    use bulkhead_launcher_protocol::message::TaskNetworkConfig;

    #[test]
    fn hosts_file_lists_extra_hosts_before_the_task_and_its_upstreams() {
        let mut spec = valid_spec();
        spec.options.resolver = DnsResolverSettings {
            qualified_name: Some("web-1.lan".into()),
            own_names: vec!["web-1".into(), "web".into()],
            extra_hosts: vec![("DB".into(), [192, 0, 2, 1].into())],
            servers: vec![[192, 0, 2, 53].into()],
            search: vec!["a.example".into(), "b.example".into()],
            options: vec!["ndots:2".into()],
        };
        spec.network = Some(TaskNetworkConfig {
            address: [10, 64, 0, 7].into(),
            dns_server: [127, 0, 0, 11].into(),
            names: vec![
                ("api".into(), [10, 72, 0, 1].into()),
                ("db".into(), [10, 72, 0, 2].into()),
            ],
            open: Vec::new(),
            required: true,
            workload_api: false,
        });
        let (hosts, resolver) = generate(&spec);
        let expected = ["192.0.2.1\tDB", "10.64.0.7\tweb-1.lan web-1", "10.72.0.1\tapi"];
        assert_eq!(hosts.lines().skip(2).collect::<Vec<_>>(), expected);
        assert_eq!(
            resolver,
            "nameserver 127.0.0.11\noptions ndots:0\nsearch a.example b.example\noptions ndots:2\n"
        );
        spec.network.as_mut().expect("a network").required = false;
        let (hosts, resolver) = generate(&spec);
        assert!(hosts.contains("10.64.0.7\tweb\n") && !resolver.contains("nameserver"));
    }

    #[test]
    fn resolver_setting_with_a_line_break_is_rejected() {
        let changes: [fn(&mut DnsResolverSettings, String); 5] = [
            |settings, text| settings.qualified_name = Some(text),
            |settings, text| settings.own_names.push(text),
            |settings, text| settings.extra_hosts.push((text, Ipv4Addr::LOCALHOST.into())),
            |settings, text| settings.search.push(text),
            |settings, text| settings.options.push(text),
        ];
        for change in changes {
            for (text, is_valid) in [("a", true), ("a\nb", false)] {
                let mut settings = DnsResolverSettings::default();
                change(&mut settings, text.to_owned());
                assert_eq!(validate(&settings).is_ok(), is_valid, "{settings:?}");
            }
        }
    }
}
