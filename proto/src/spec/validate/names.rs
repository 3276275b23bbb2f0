//! Validates a service's host name, aliases and DNS settings. Most of these values are written to files in the task.

use std::net::IpAddr;

use super::{FieldValidator, MAX_LIST_ENTRIES, quoted};
use crate::template::{self, TemplateValues};
use crate::text::is_alphanumeric_or;
use crate::wire::ServiceSpec;
use crate::{NodeId, ServiceId, TaskId, dns, limits};

/// Maximum number of DNS servers in a service spec. The node queries all of them at once.
const MAX_DNS_SERVERS: usize = 8;
const NAME_HINT: &str = "use letters, digits, '-', '_' and '.'";

impl FieldValidator {
    pub(super) fn check_names(&mut self, spec: &ServiceSpec) {
        self.check_hostname(spec);
        if !spec.domainname.is_empty() {
            self.check_dns_name("domainname", &spec.domainname);
        }
        for (field, host) in self.checked_entries("extra_hosts", &spec.extra_hosts, MAX_LIST_ENTRIES) {
            self.check_dns_name(&field, &host.name);
            if host.address != dns::HOST_GATEWAY {
                self.check_ip_address(&field, &host.address);
            }
        }
        self.check_dns_servers(spec);
        for (field, domain) in self.checked_entries("dns_search", &spec.dns_search, MAX_LIST_ENTRIES) {
            // A single dot stands for no search domain.
            if domain != "." {
                self.check_dns_name(&field, domain.strip_suffix('.').unwrap_or(domain));
            }
        }
        for (field, option) in self.checked_entries("dns_options", &spec.dns_options, MAX_LIST_ENTRIES) {
            if !(1..=limits::MAX_NAME_CHARS).contains(&option.len()) || !is_alphanumeric_or(option, ":_-") {
                let problem = format!("{} is not a valid resolver option", quoted(option));
                self.add(
                    &field,
                    problem,
                    "use an option of resolv.conf(5), such as ndots:2",
                );
            }
        }
    }

    pub(super) fn check_alias(&mut self, field: &str, alias: &str) {
        let is_lowercase = !alias.contains(|c: char| c.is_ascii_uppercase());
        if !dns::is_valid_name(alias) || !is_lowercase || alias.len() > limits::MAX_NAME_CHARS {
            let problem = format!("{} is not a valid alias", quoted(alias));
            self.add(field, problem, "use a-z, 0-9, '-', '_' and '.'");
        }
    }

    /// Checks the host name that the spec's template gives the highest-numbered replica, which is the
    /// longest. The node's host name is not known yet.
    fn check_hostname(&mut self, spec: &ServiceSpec) {
        // The managers expand the template for each replica whenever they compute DNS names.
        if spec.hostname.len() > limits::MAX_LABEL_CHARS {
            return self.at_most("hostname", spec.hostname.len(), limits::MAX_LABEL_CHARS);
        }
        let values = TemplateValues {
            service_id: Some(ServiceId::from_bytes([0; 16])),
            service_name: &spec.name,
            slot: spec.replicas,
            task_id: Some(TaskId::from_bytes([0; 16])),
            node_id: Some(NodeId::from_bytes([0; 16])),
            node_hostname: Some("node"),
            environment: &spec.environment,
        };
        let example = values.expand(&spec.hostname);
        if let Some(unknown) = template::find_unknown(&spec.hostname) {
            let known = template::NAMES.join(", ");
            let problem = format!("the placeholder {} is not one of {known}", quoted(unknown));
            self.add("hostname", problem, "correct the placeholder");
        } else if !spec.hostname.is_empty()
            && (!dns::is_valid_name(&example) || example.len() > limits::MAX_NAME_CHARS)
        {
            let problem = format!("{} is not a valid host name", quoted(&spec.hostname));
            self.add(
                "hostname",
                problem,
                "use at most 63 letters, digits, '-', '_' and '.'",
            );
        }
    }

    /// Checks the DNS servers. A service without egress rules resolves no external name, and so never uses them.
    fn check_dns_servers(&mut self, spec: &ServiceSpec) {
        for (field, server) in self.checked_entries("dns", &spec.dns, MAX_DNS_SERVERS) {
            self.check_ip_address(&field, server);
        }
        for server in dns::external_servers(spec) {
            if !spec.egress.is_empty() && !dns::may_query(spec, server) {
                let problem = format!("no egress rule allows port 53 of the DNS server {server}");
                let hint = "add ADDRESS:53 to x-egress or --egress, or remove the server to use the node's";
                self.add("dns", problem, hint);
            }
        }
    }

    fn check_dns_name(&mut self, field: &str, name: &str) {
        if !dns::is_valid_name(name) {
            self.add(
                field,
                format!("{} is not a valid DNS name", quoted(name)),
                NAME_HINT,
            );
        }
    }

    fn check_ip_address(&mut self, field: &str, address: &str) {
        if address.parse::<IpAddr>().is_err() {
            let problem = format!("{} is not an IP address", quoted(address));
            self.add(field, problem, "use an address such as 192.0.2.1 or 2001:db8::1");
        }
    }
}
