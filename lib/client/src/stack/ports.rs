//! Keeps the stack files of release 0.1 deployable until the cluster's feature version is raised.
//!
//! That release opens a port on `0.0.0.0` or `[::]` for both address families, and the managers now reject these
//! addresses at its feature version. Ports are signed, so only the client can keep them as they are.
//! Of a range of host ports for one target, that release publishes the first.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{PublishedPort, Service, ServiceSpec};

use super::LoadedStack;
use crate::ClientError;
use crate::connection::ApiConnection;

impl LoadedStack {
    /// If the cluster cannot assign ports yet, replaces each range of host ports with its first port, and adds a note.
    pub(super) async fn pin_port_ranges(
        &mut self,
        connection: &mut ApiConnection,
    ) -> Result<(), ClientError> {
        let has_range = |spec: &ServiceSpec| spec.ports.iter().any(|port| port.host_range.is_some());
        if !self.specs.services.iter().any(has_range) {
            return Ok(());
        }
        let Err(error) = GatedFeature::AssignedPorts.require(connection.status().await?.feature_version)
        else {
            return Ok(());
        };
        for spec in &mut self.specs.services {
            for port in &mut spec.ports {
                if let Some(range) = port.host_range.take() {
                    port.host = range.first;
                    let note = format!(
                        "{}: of the host ports {range}, the first is published, because {error}",
                        spec.name
                    );
                    self.specs.notes.push(note);
                }
            }
        }
        Ok(())
    }

    /// If the cluster cannot limit a port to one address family yet, leaves the ports that are already open for both as
    /// they are, and adds a note for each.
    pub(super) async fn keep_open_ports(
        &mut self,
        connection: &mut ApiConnection,
    ) -> Result<(), ClientError> {
        let services = &mut self.specs.services;
        if !services.iter().flat_map(|spec| &spec.ports).any(is_single_family) {
            return Ok(());
        }
        let feature_version = connection.status().await?.feature_version;
        let Err(error) = GatedFeature::SingleFamilyPorts.require(feature_version) else {
            return Ok(());
        };
        let deployed: Vec<Service> = connection.all().await?;
        for old in deployed.iter().filter_map(current_spec) {
            let Some(spec) = services.iter_mut().find(|spec| spec.name == old.name) else {
                continue;
            };
            for port in keep_both_families(spec, old) {
                self.specs.notes.push(format!(
                    "{}: port {port} stays open on both IPv4 and IPv6, because {error}; {}, and deploy again",
                    old.name,
                    error.hint()
                ));
            }
        }
        Ok(())
    }
}

fn is_single_family(port: &PublishedPort) -> bool {
    port.listen_address().is_some_and(|at| at.is_unspecified())
}

/// Removes the wildcard address from each port of `spec` that `old` publishes on all addresses, and returns those ports.
fn keep_both_families(spec: &mut ServiceSpec, old: &ServiceSpec) -> Vec<HostPort> {
    let mut kept = Vec::new();
    for port in &mut spec.ports {
        let is_open =
            |open: &PublishedPort| open.on_host() == port.on_host() && open.listen_address().is_none();
        if is_single_family(port) && old.ports.iter().any(is_open) {
            port.address_v6.clear();
            kept.push(port.on_host());
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(ports: &[(u32, &str)]) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        for &(host, address) in ports {
            let port = PublishedPort {
                host,
                ..Default::default()
            };
            spec.ports.push(match address.parse() {
                Ok(address) => port.with_listen_address(address),
                Err(_) => port,
            });
        }
        spec
    }

    #[test]
    fn only_a_port_that_is_already_open_for_both_families_loses_its_wildcard_address() {
        let old = spec(&[(80, ""), (81, ""), (82, ""), (83, "::1")]);
        let mut new = spec(&[(80, "0.0.0.0"), (81, "::"), (82, "::1"), (83, "::"), (84, "::")]);
        let kept = keep_both_families(&mut new, &old);
        assert_eq!(kept, [80, 81].map(|port| HostPort::new(port, false)));
        assert_eq!(
            new,
            spec(&[(80, ""), (81, ""), (82, "::1"), (83, "::"), (84, "::")])
        );
    }
}
