//! Validates a service's ingress routes, by themselves and against the other services of its stack.

use std::collections::{BTreeMap, BTreeSet};

use super::{FieldError, FieldValidator, quoted};
use crate::ingress::{MAX_SERVICE_ROUTES, is_wildcard, normalize_host, normalize_path};
use crate::wire::{BackendProtocol, IngressRoute, ServiceSpec};

const ONE_CERTIFICATE_HINT: &str = "give all routes of a host name the same certificate, or none";
const SITE_PORT_HINT: &str = "routes use the ports 80 and 443 of every worker; replace the published port with a route, or publish another port";

/// Validates what `spec` adds to `current` against the `others` of its stack. A failed deployment can leave a conflict behind,
/// which must not block the next change.
pub fn validate_route_neighbors<'a>(
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
    others: impl IntoIterator<Item = &'a ServiceSpec>,
) -> Vec<FieldError> {
    let known = current.into_iter().flat_map(|current| &current.ingress);
    let known: BTreeSet<_> = known
        .map(|route| (route.location(), &route.certificate))
        .collect();
    let added = spec
        .ingress
        .iter()
        .filter(|route| !known.contains(&(route.location(), &route.certificate)));
    let locations: BTreeSet<_> = added.clone().map(IngressRoute::location).collect();
    let certificates: BTreeMap<_, _> = added.map(|route| (&route.host, &route.certificate)).collect();
    let had_port = current.and_then(ServiceSpec::published_site_port).is_some();
    let added_port = spec.published_site_port().filter(|_| !had_port);
    let mut check = FieldValidator::default();
    for other in others {
        let name = &other.name;
        if let Some(port) = other.published_site_port().filter(|_| !locations.is_empty()) {
            check.add(
                "ingress",
                format!("service {name} publishes port {port}"),
                SITE_PORT_HINT,
            );
        }
        if let Some(port) = added_port.filter(|_| !other.ingress.is_empty()) {
            check.add(
                "ports",
                format!("the routes of service {name} use port {port}"),
                SITE_PORT_HINT,
            );
        }
        for route in &other.ingress {
            if locations.contains(&route.location()) {
                let problem = format!("service {name} already has a route for {}", route.url());
                check.add(
                    "ingress",
                    problem,
                    "use another host name or path, or remove that route in the same deployment",
                );
            } else if certificates
                .get(&route.host)
                .is_some_and(|own| **own != route.certificate)
            {
                let problem = format!("service {name} uses another certificate for {}", route.host);
                check.add("ingress", problem, ONE_CERTIFICATE_HINT);
            }
        }
    }
    check.0
}

impl FieldValidator {
    pub(super) fn check_routes(&mut self, spec: &ServiceSpec) {
        if spec.ingress.is_empty() {
            return;
        }
        if spec.job.is_some() || spec.schedule.is_some() {
            self.add(
                "ingress",
                "a job cannot have a route",
                "route to a service that keeps running",
            );
        }
        if let Some(port) = spec.published_site_port() {
            self.add(
                "ports",
                format!("a service with a route cannot publish port {port}"),
                SITE_PORT_HINT,
            );
        }
        let (mut locations, mut certificates) = (BTreeSet::new(), BTreeMap::new());
        for (field, route) in self.checked_entries("ingress", &spec.ingress, MAX_SERVICE_ROUTES) {
            self.check_route(&field, route);
            self.check_unique(locations.insert(route.location()), &field, &route.url());
            if certificates
                .insert(&route.host, &route.certificate)
                .is_some_and(|earlier| *earlier != route.certificate)
            {
                self.add(
                    &field,
                    format!("{} has two certificates", quoted(&route.host)),
                    ONE_CERTIFICATE_HINT,
                );
            }
        }
    }

    fn check_route(&mut self, field: &str, route: &IngressRoute) {
        for (text, normalized) in [
            (&route.host, normalize_host(&route.host)),
            (&route.path, normalize_path(&route.path)),
        ] {
            match normalized {
                Ok(normalized) if normalized == *text => {}
                Ok(_) => {
                    let hint = "write the host name in lowercase, and omit a trailing dot or slash";
                    self.add(field, format!("{} is not normalized", quoted(text)), hint);
                }
                Err(error) => self.add(field, error.to_string(), error.hint()),
            }
        }
        if !(1..=u32::from(u16::MAX)).contains(&route.port) {
            self.add(field, format!("{} is not a port", route.port), "use 1 to 65535");
        }
        self.check_enum::<BackendProtocol>(field, route.protocol);
        if route.uses_acme() && (is_wildcard(&route.host) || !route.host.contains('.')) {
            let problem = format!("an HTTP-01 challenge cannot validate {}", quoted(&route.host));
            self.add(
                field,
                problem,
                "use a complete host name, or set `certificate` to a secret with your own certificate",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Job, PublishedPort};

    /// Returns a spec with the routes and the published ports in `text`.
    fn spec(text: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        for word in text.split(' ') {
            match word.parse::<u32>() {
                Ok(host) => spec.ports.push(PublishedPort {
                    host,
                    ..Default::default()
                }),
                Err(_) => spec.ingress.push(word.parse().expect("a route")),
            }
        }
        spec
    }

    fn is_valid(spec: &ServiceSpec) -> bool {
        let mut check = FieldValidator::default();
        check.check_routes(spec);
        check.check_host_network(spec);
        check.0.is_empty()
    }

    #[test]
    fn conflicts_are_rejected_within_a_service_and_between_services() {
        for (one, other, expected) in [
            ("a.test:80", "a.test/api:81", true),
            ("a.test:80", "8443", true),
            ("a.test:80", "A.test./:81", false),
            ("a.test:80", "a.test/api:80,certificate=c", false),
            ("a.test:80", "443", false),
            ("80", "a.test:80", false),
        ] {
            let both = format!("{one} {other}");
            let (one, other) = (spec(one), spec(other));
            assert_eq!(is_valid(&spec(&both)), expected, "{both}");
            assert_eq!(
                validate_route_neighbors(&one, None, [&other]).is_empty(),
                expected,
                "{both}"
            );
            assert!(
                validate_route_neighbors(&one, Some(&one), [&other]).is_empty(),
                "{both}"
            );
        }
    }

    #[test]
    fn route_that_cannot_work_is_rejected() {
        let valid = spec("*.a.localhost:80 *.a.test:80,certificate=c");
        assert!(is_valid(&valid));
        let edits: [fn(&mut ServiceSpec); 6] = [
            |spec| spec.ingress[1].certificate.clear(),
            |spec| spec.ingress[0].host = "A.test".into(),
            |spec| spec.ingress[0].host = "shop".into(),
            |spec| spec.ingress[0].port = 0,
            |spec| spec.job = Some(Job::default()),
            |spec| spec.host_network = true,
        ];
        for edit in edits {
            let mut invalid = valid.clone();
            edit(&mut invalid);
            assert!(!is_valid(&invalid), "{invalid:?}");
        }
    }
}
