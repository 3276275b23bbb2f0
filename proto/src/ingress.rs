//! The syntax of ingress routes, and the rules by which host names and paths match.
//!
//! The CLI, the managers and the proxies share these rules. All functions except [`normalize_host`] and the parsers expect
//! normalized host names.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use prost::Message as _;

use crate::Digest;
use crate::port::HostPort;
use crate::text::{is_alphanumeric_or, quoted};
use crate::wire::{
    BackendProtocol, HostPatterns, IngressRoute, ServiceSpec, SiteRoute, SiteService, Sites, TaskEndpoint,
};

/// The port that redirects to HTTPS and answers ACME challenges.
pub const HTTP_PORT: u16 = 80;
/// The port that serves the sites.
pub const HTTPS_PORT: u16 = 443;
/// The ports on which every worker listens while a route exists.
pub const SITE_PORTS: [HostPort; 2] = [HostPort::new(HTTP_PORT, false), HostPort::new(HTTPS_PORT, false)];
/// Maximum length of a host name (RFC 1035, section 2.3.4).
pub const MAX_HOST_BYTES: usize = 253;
/// Maximum length of a route's path prefix.
pub const MAX_PATH_BYTES: usize = 128;
/// Maximum number of routes of one service.
pub const MAX_SERVICE_ROUTES: usize = 1_024;
/// Maximum size of a site's own certificate chain and key, as PEM.
pub const MAX_CERTIFICATE_BYTES: usize = 12 << 10;
/// The pattern in [`HostPatterns`] that allows every host name.
pub const ANY_HOST: &str = "*";

const MAX_LABEL_BYTES: usize = 63;
const WILDCARD_PREFIX: &str = "*.";
/// The top-level domains for which no public authority issues certificates (RFC 6761, and ICANN's resolution 2024.07.29.06).
const LOCAL_DOMAINS: [&str; 2] = ["localhost", "internal"];

/// The reason why a route is invalid. Each variant holds the rejected text, truncated and escaped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// The text does not have the form `HOST[/PATH]:PORT`.
    #[error("'{0}' is not a route")]
    Syntax(String),
    /// The host is not a DNS name.
    #[error("'{0}' is not a host name")]
    Host(String),
    /// The path is not a prefix of whole segments.
    #[error("'{0}' is not a path prefix")]
    Path(String),
    /// An option or its value is unknown.
    #[error("'{0}' is not an option of a route")]
    Option(String),
}

impl RouteError {
    /// Returns a suggested correction.
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Syntax(_) => "write HOST[/PATH]:TARGET_PORT without a scheme, like shop.example.com:8080",
            Self::Host(_) => {
                "use a DNS name such as shop.example.com or *.example.com, not an IP address; write an international name \
                 as xn--..."
            }
            Self::Path(_) => "use at most 128 letters, digits and the characters /-._~, like /api/v1",
            Self::Option(_) => "use protocol=http, protocol=h2c or certificate=SECRET",
        }
    }
}

/// Returns `text` in lowercase and without a trailing dot. It may start with `*.`.
///
/// # Errors
/// Fails unless the rest is a host name (RFC 1123, section 2.1). An IP address is not a server name (RFC 6066, section 3).
pub fn normalize_host(text: &str) -> Result<String, RouteError> {
    let host = text.strip_suffix('.').unwrap_or(text);
    let name = host.strip_prefix(WILDCARD_PREFIX).unwrap_or(host);
    let is_label = |label: &str| {
        (1..=MAX_LABEL_BYTES).contains(&label.len())
            && is_alphanumeric_or(label, "-")
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let is_address = last_label(name).bytes().all(|byte| byte.is_ascii_digit());
    if host.len() > MAX_HOST_BYTES || is_address || !name.split('.').all(is_label) {
        return Err(RouteError::Host(quoted(text)));
    }
    Ok(host.to_ascii_lowercase())
}

/// Returns a path prefix without its trailing slash, so that `/` becomes the empty prefix.
///
/// # Errors
/// Fails unless each segment consists of unreserved characters (RFC 3986, section 2.3), and is neither `.` nor `..`.
pub fn normalize_path(text: &str) -> Result<String, RouteError> {
    let path = text.strip_suffix('/').unwrap_or(text);
    let is_segment =
        |segment: &str| !matches!(segment, "" | "." | "..") && is_alphanumeric_or(segment, "-._~");
    let mut segments = path.split('/');
    if path.len() > MAX_PATH_BYTES || segments.next() != Some("") || !segments.all(is_segment) {
        return Err(RouteError::Path(quoted(text)));
    }
    Ok(path.to_owned())
}

/// Parses `HOST[/PATH]` into a normalized host name and path prefix.
///
/// # Errors
/// Fails like [`normalize_host`] and [`normalize_path`].
pub fn parse_location(text: &str) -> Result<(String, String), RouteError> {
    let (host, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    Ok((normalize_host(host)?, normalize_path(path)?))
}

fn last_label(host: &str) -> &str {
    host.rsplit_once('.').map_or(host, |(_, last)| last)
}

/// Returns whether `host` starts with `*.`.
pub fn is_wildcard(host: &str) -> bool {
    host.starts_with(WILDCARD_PREFIX)
}

/// Returns the only wildcard that covers `host`, such as `*.example.com` for `www.example.com`.
pub fn wildcard_of(host: &str) -> Option<String> {
    let (_, parent) = host.split_once('.')?;
    Some(format!("{WILDCARD_PREFIX}{parent}"))
}

/// Returns whether `pattern` equals or covers `host`. A wildcard stands for exactly one label (RFC 9525, section 6.3).
pub fn host_matches(pattern: &str, host: &str) -> bool {
    match (pattern.strip_prefix(WILDCARD_PREFIX), host.split_once('.')) {
        (Some(domain), Some((label, parent))) => !label.is_empty() && domain == parent,
        _ => pattern == host,
    }
}

/// Returns whether `host` is under `.localhost` or `.internal`, and so gets its certificate from the local CA.
pub fn is_local_name(host: &str) -> bool {
    LOCAL_DOMAINS.contains(&last_label(host))
}

/// Returns whether `path`, which has no query, starts with the whole segments of `prefix`. The empty prefix matches anything.
pub fn path_matches(prefix: &str, path: &str) -> bool {
    let rest = path.strip_prefix(prefix);
    prefix.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl BackendProtocol {
    /// Returns the protocol's name in flags and stack files.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Http1 => "http",
            Self::H2c => "h2c",
        }
    }

    /// Returns the protocol that has this [name](Self::name).
    pub fn named(name: &str) -> Option<Self> {
        [Self::Http1, Self::H2c]
            .into_iter()
            .find(|protocol| protocol.name() == name)
    }
}

impl IngressRoute {
    /// Returns the host name and the path prefix, which identify the route in the cluster.
    pub fn location(&self) -> (&str, &str) {
        (&self.host, &self.path)
    }

    /// Returns the URL under which clients reach the route.
    pub fn url(&self) -> String {
        format!("https://{}{}", self.host, self.path)
    }

    /// Returns whether the route's certificate must come from an ACME authority.
    pub fn uses_acme(&self) -> bool {
        self.certificate.is_empty() && !is_local_name(&self.host)
    }
}

impl ServiceSpec {
    /// Returns the ids of the secrets that the routes name as their certificates.
    pub fn certificate_ids(&self) -> BTreeSet<&[u8]> {
        let ids = self.ingress.iter().map(|route| route.certificate_id.as_slice());
        ids.filter(|id| !id.is_empty()).collect()
    }

    /// Returns one of the [`SITE_PORTS`] that the service publishes itself.
    pub fn published_site_port(&self) -> Option<HostPort> {
        SITE_PORTS
            .into_iter()
            .find(|site_port| self.ports.iter().any(|port| port.on_host() == *site_port))
    }
}

impl HostPatterns {
    /// Returns whether a route may have this host name.
    pub fn allows(&self, host: &str) -> bool {
        self.patterns
            .iter()
            .any(|pattern| pattern == ANY_HOST || host_matches(pattern, host))
    }
}

/// A task that serves a route.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SiteBackend<'a> {
    /// The task and its node.
    pub endpoint: &'a TaskEndpoint,
    /// The version of the service's spec that the task runs.
    pub spec_version: u64,
    /// The route's target port in that version.
    pub port: u16,
    /// The route's protocol in that version.
    pub protocol: BackendProtocol,
}

impl Sites {
    /// Returns the digest of the routes and the tasks of one service, with which a proxy confirms that it has them.
    pub fn digest_of(&self, service: &str) -> Vec<u8> {
        let mut bytes: Vec<u8> = Vec::new();
        for site in &self.sites {
            for route in site.routes.iter().filter(|route| route.service == service) {
                bytes.extend(site.host.encode_length_delimited_to_vec());
                bytes.extend(route.encode_length_delimited_to_vec());
            }
        }
        let entries = self.services.iter().filter(|entry| entry.name == service);
        for task in entries.flat_map(|entry| &entry.tasks) {
            bytes.extend_from_slice(&task.task_id);
        }
        Digest::of(&bytes).as_bytes().to_vec()
    }
}

impl SiteService {
    /// Returns the tasks that serve `route`. During an update, old and new tasks can have different ports and protocols.
    pub fn backends<'a>(&'a self, route: &'a SiteRoute) -> impl Iterator<Item = SiteBackend<'a>> {
        self.tasks
            .iter()
            .enumerate()
            .filter_map(move |(position, endpoint)| {
                let spec_version = self.spec_versions.get(position).copied().unwrap_or(0);
                let exception = route
                    .exceptions
                    .iter()
                    .find(|target| target.spec_version == spec_version);
                let (port, protocol) = exception.map_or((route.port, route.protocol()), |target| {
                    (target.port, target.protocol())
                });
                let port = u16::try_from(port).ok().filter(|port| *port != 0)?;
                Some(SiteBackend {
                    endpoint,
                    spec_version,
                    port,
                    protocol,
                })
            })
    }
}

/// Parses `HOST[/PATH]:PORT[,protocol=http|h2c][,certificate=SECRET]`, and normalizes the host and the path.
impl FromStr for IngressRoute {
    type Err = RouteError;

    fn from_str(text: &str) -> Result<Self, RouteError> {
        let syntax = || RouteError::Syntax(quoted(text));
        let mut parts = text.split(',');
        let (location, port) = parts
            .next()
            .and_then(|first| first.split_once(':'))
            .ok_or_else(syntax)?;
        let port = port.parse::<std::num::NonZeroU16>().map_err(|_| syntax())?;
        let (host, path) = parse_location(location)?;
        let mut route = Self {
            host,
            path,
            port: port.get().into(),
            ..Self::default()
        };
        for option in parts {
            let unknown = || RouteError::Option(quoted(option));
            match option.split_once('=') {
                Some(("protocol", name)) => {
                    route.set_protocol(BackendProtocol::named(name).ok_or_else(unknown)?)
                }
                Some(("certificate", secret)) if !secret.is_empty() => {
                    secret.clone_into(&mut route.certificate)
                }
                _ => return Err(unknown()),
            }
        }
        Ok(route)
    }
}

/// Formats the route as [`FromStr`] reads it.
impl fmt::Display for IngressRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}:{}", self.host, self.path, self.port)?;
        if self.protocol() != BackendProtocol::default() {
            write!(f, ",protocol={}", self.protocol().name())?;
        }
        if !self.certificate.is_empty() {
            write!(f, ",certificate={}", self.certificate)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_is_normalized_and_its_text_parses_to_the_same_route() {
        for (text, normalized) in [
            ("Shop.Example.COM.:8080", "shop.example.com:8080"),
            ("localhost/:80", "localhost:80"),
            ("a.test/Api/v1/:1,protocol=http", "a.test/Api/v1:1"),
            (
                "*.a.test:65535,certificate=c,protocol=h2c",
                "*.a.test:65535,protocol=h2c,certificate=c",
            ),
        ] {
            let route: IngressRoute = text.parse().expect(text);
            assert_eq!(route.to_string(), normalized);
            assert_eq!(normalized.parse::<IngressRoute>(), Ok(route));
        }
    }

    #[test]
    fn malformed_route_is_rejected() {
        let texts = "a.test a.test:0 a.test:65536 https://a.test:80 :80 *:80 *.:80 a.*.test:80 *a.test:80 a..test:80 a.test..:80 \
                     -a.test:80 a_b.test:80 127.0.0.1:80 [::1]:80 ü.test:80 a.test//:80 a.test/a//b:80 a.test/..:80 \
                     a.test/%2f:80 a.test/a?b:80 a.test:80,protocol=h3 a.test:80,certificate= a.test:80,";
        let long = [
            format!("{}.test:80", "a".repeat(64)),
            format!("{}test:80", "a.".repeat(125)),
            format!("a.test/{}:80", "a".repeat(128)),
        ];
        for text in texts.split(' ').chain(long.iter().map(String::as_str)) {
            assert!(text.parse::<IngressRoute>().is_err(), "{text}");
        }
    }

    #[test]
    fn wildcard_covers_exactly_one_label() {
        for (host, expected) in [
            ("x.a.test", true),
            ("*.a.test", true),
            ("a.test", false),
            ("y.x.a.test", false),
            ("xa.test", false),
        ] {
            assert_eq!(host_matches("*.a.test", host), expected, "{host}");
            assert_eq!(
                wildcard_of(host).as_deref() == Some("*.a.test"),
                expected,
                "{host}"
            );
        }
        assert!(!host_matches("x.a.test", "*.a.test"));
    }

    #[test]
    fn path_prefix_matches_whole_segments() {
        let matches = ["/api", "/api/", "/api/x", "/apix", "/"].map(|path| path_matches("/api", path));
        assert_eq!(matches, [true, true, true, false, false]);
        assert!(path_matches("", "*"));
    }

    #[test]
    fn only_the_last_label_makes_a_name_local() {
        let hosts = ["localhost", "*.a.internal", "localhost.test", "a.notinternal"];
        assert_eq!(hosts.map(is_local_name), [true, true, false, false]);
    }
}
