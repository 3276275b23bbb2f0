//! The flags for a task's host name, resolver settings and groups, as in `docker service create` and `update`.

use bulkhead_compose::value::service::extra_host;
use bulkhead_proto::wire::{ExtraHost, ServiceSpec};
use clap::Args;

use super::spec::{add, missing, remove};
use crate::error::CliError;

/// The flags for a task's host name that `service create` and `service update` share.
#[derive(Debug, Args)]
struct HostnameFlags {
    /// Host name of the tasks, like 'db-{{.Task.Slot}}'. Services that may connect to this one resolve it. An empty
    /// value restores the default [default: SERVICE-SLOT]
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Domain that follows the host name in a task's fully qualified name
    #[arg(long, value_name = "DOMAIN")]
    domainname: Option<String>,
}

impl HostnameFlags {
    fn apply(&self, spec: &mut ServiceSpec) {
        if let Some(hostname) = &self.hostname {
            spec.hostname.clone_from(hostname);
        }
        if let Some(domainname) = &self.domainname {
            spec.domainname.clone_from(domainname);
        }
    }
}

/// The flags of `service create` for host names, DNS and supplementary groups.
#[derive(Debug, Args)]
#[command(next_help_heading = "Names and groups")]
pub(super) struct CreateServiceDnsFlags {
    #[command(flatten)]
    own: HostnameFlags,
    /// Add an entry to /etc/hosts. To connect to the address, the service also needs --egress
    #[arg(long = "host", value_name = "NAME:ADDRESS", value_parser = extra_host)]
    extra_hosts: Vec<ExtraHost>,
    /// Resolve external names with this DNS server instead of the node's; --egress must allow its port 53
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<String>,
    /// Add a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Add a resolver option, like ndots:2
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Add a supplementary group to the task's user, by name or ID
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
}

impl CreateServiceDnsFlags {
    pub(super) fn apply(self, spec: &mut ServiceSpec) {
        self.own.apply(spec);
        spec.extra_hosts = self.extra_hosts;
        spec.dns = self.dns;
        spec.dns_search = self.dns_search;
        spec.dns_options = self.dns_option;
        spec.groups = self.groups;
    }
}

/// The flags of `service update` for host names, DNS and supplementary groups.
#[derive(Debug, Args)]
#[command(next_help_heading = "Names and groups")]
pub(super) struct UpdateServiceDnsFlags {
    #[command(flatten)]
    own: HostnameFlags,
    /// Add an entry to /etc/hosts
    #[arg(long, value_name = "NAME:ADDRESS", value_parser = extra_host)]
    host_add: Vec<ExtraHost>,
    /// Remove the entries of a name from /etc/hosts, or only the one with this address
    #[arg(long, value_name = "NAME[:ADDRESS]")]
    host_rm: Vec<String>,
    /// Add a DNS server; see --dns of 'service create'
    #[arg(long, value_name = "ADDRESS")]
    dns_add: Vec<String>,
    /// Remove a DNS server
    #[arg(long, value_name = "ADDRESS")]
    dns_rm: Vec<String>,
    /// Add a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_add: Vec<String>,
    /// Remove a DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Add a resolver option
    #[arg(long, value_name = "OPTION")]
    dns_option_add: Vec<String>,
    /// Remove a resolver option
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    /// Add a supplementary group
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Remove a supplementary group
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
}

impl UpdateServiceDnsFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        self.own.apply(spec);
        let is_host =
            |host: &ExtraHost, text: &String| host.name == *text || extra_host(text).as_ref() == Ok(host);
        remove(&mut spec.extra_hosts, &self.host_rm, is_host)
            .map_err(|name| missing("--host-rm", format!("has no host entry '{name}'")))?;
        add(&mut spec.extra_hosts, &self.host_add);
        for (flag, what, list, removed, added) in [
            (
                "--dns-rm",
                "DNS server",
                &mut spec.dns,
                &self.dns_rm,
                &self.dns_add,
            ),
            (
                "--dns-search-rm",
                "search domain",
                &mut spec.dns_search,
                &self.dns_search_rm,
                &self.dns_search_add,
            ),
            (
                "--dns-option-rm",
                "resolver option",
                &mut spec.dns_options,
                &self.dns_option_rm,
                &self.dns_option_add,
            ),
            (
                "--group-rm",
                "group",
                &mut spec.groups,
                &self.group_rm,
                &self.group_add,
            ),
        ] {
            remove(list, removed, String::eq)
                .map_err(|name| missing(flag, format!("has no {what} '{name}'")))?;
            add(list, added);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_client::spec::spec_json;
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Parser)]
    struct CommandLine<T: Args> {
        #[command(flatten)]
        flags: T,
    }

    fn parse<T: Args>(line: &str) -> T {
        CommandLine::<T>::try_parse_from(line.split(' '))
            .expect(line)
            .flags
    }

    #[test]
    fn service_update_flags_change_the_hostname_dns_and_group_settings() {
        let mut spec = ServiceSpec::default();
        let create = "create --hostname db --domainname lan --host a:192.0.2.1 --host b:::1 --dns 192.0.2.53 \
                      --dns-search a.example --dns-option ndots:2 --group audio";
        parse::<CreateServiceDnsFlags>(create).apply(&mut spec);
        let update = "update --host-rm a --host-add c=192.0.2.3 --dns-rm 192.0.2.53 --dns-search-add b.example --group-add 44";
        parse::<UpdateServiceDnsFlags>(update)
            .apply(&mut spec)
            .expect("the entries exist");
        let shown = spec_json(&spec);
        let expected = json!({
            "hostname": "db", "domainname": "lan", "extra_hosts": ["b=::1", "c=192.0.2.3"],
            "dns": [], "dns_search": ["a.example", "b.example"], "dns_options": ["ndots:2"],
        });
        assert_eq!(
            (&shown["names"], &shown["process"]["groups"]),
            (&expected, &json!(["audio", "44"]))
        );
        assert!(
            parse::<UpdateServiceDnsFlags>("update --group-rm video")
                .apply(&mut spec)
                .is_err()
        );
    }
}
