//! Authorization of inbound traffic to a service, based on its allowed clients and its policy.
//!
//! A permission has a method, a resource, a port and the services that it applies to. A request that no permission
//! allows is denied. Proxies enforce policies, managers validate them and the CLI explains them with this
//! code, so that all three agree.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::sync::OnceLock;

use regex::bytes::{RegexSet, RegexSetBuilder};

use crate::limits;
use crate::wire::{self, AccessPolicy, ServiceSpec};

/// The client name that stands for external clients of a published port in a traffic policy. No real service
/// can have this name.
pub const EXTERNAL_CLIENT: &str = "@outside";
/// The value that a traffic permission has in place of an HTTP method if it allows all traffic on a port, in
/// any protocol. The resource of such a permission has the form `tcp/5432` or `udp/53`.
pub const CONNECT: &str = "CONNECT";
/// Maximum size of a compiled regular expression.
const MAX_COMPILED_REGEX_BYTES: usize = 64 << 10;
/// The size that the compiled expressions of one policy share. That for ports is smaller, because a proxy matches them
/// on the thread that accepts a connection.
const PATH_EXPRESSIONS_BYTES: usize = 4 << 20;
const PORT_EXPRESSIONS_BYTES: usize = 512 << 10;
/// The approximate size of one state of a compiled expression.
const REGEX_STATE_BYTES: usize = 32;
/// The memory of a compiled expression, apart from its states.
const REGEX_OVERHEAD_BYTES: usize = 8 << 10;
/// The size of the cache that a search may fill, for each state of an expression.
const REGEX_CACHE_BYTES_PER_STATE: usize = 512;
/// Headers with which some frameworks let a client override the method or path of a request.
const OVERRIDE_HEADERS: [&str; 5] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
    "x-original-url",
    "x-rewrite-url",
];

/// The access that a client has to a port of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortAccess {
    /// The client may not send any traffic to the port.
    Denied,
    /// The client may send any traffic to the port.
    Any,
    /// Only HTTP is allowed, and each request is authorized.
    Requests,
    /// The access policy is in audit mode: all traffic is allowed, and the requests that the policy would
    /// deny are counted.
    Audited,
}

/// The rules for inbound traffic to a service: the client services that may connect, and the requests that
/// they may send.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InboundPolicy {
    /// The ports of each allowed client. `None` stands for all ports.
    callers: BTreeMap<String, BTreeSet<Option<u16>>>,
    permissions: Vec<HttpAccessRule>,
    audit: bool,
}

#[derive(Debug, Clone)]
struct HttpAccessRule {
    method: String,
    resource: String,
    /// The port to which an HTTP permission applies, in the form `tcp/80` (see [`port_resource`]).
    port: Option<String>,
    allow: BTreeSet<String>,
    /// Maximum size of the compiled expression.
    max_compiled_bytes: usize,
    /// Whether the resource has no special characters, and so needs no compilation.
    is_literal: bool,
    /// Whether the compiled expression may stay in memory. See [`InboundPolicy::limit_compiled_bytes`].
    is_retained: bool,
    /// The compiled regular expression of a permission, or `None` if the expression is malformed, in which
    /// case it matches nothing.
    compiled: OnceLock<Option<RegexSet>>,
}

impl Eq for HttpAccessRule {}

impl PartialEq for HttpAccessRule {
    fn eq(&self, other: &Self) -> bool {
        (&self.method, &self.resource, &self.port, &self.allow)
            == (&other.method, &other.resource, &other.port, &other.allow)
    }
}

impl HttpAccessRule {
    fn is_http_on(&self, port: &str) -> bool {
        self.method != CONNECT && self.port.as_deref() == Some(port)
    }

    fn applies_to(&self, caller: &str, port: &str, method: &str) -> bool {
        let applies = match method {
            CONNECT => self.method == CONNECT,
            method => self.is_http_on(port) && (self.method == "*" || self.method == method),
        };
        applies && self.allow.contains(caller)
    }

    fn allows(&self, caller: &str, port: &str, method: &str, resource: &[u8]) -> bool {
        self.applies_to(caller, port, method) && self.matches(resource)
    }

    fn matches(&self, resource: &[u8]) -> bool {
        let build = || compile(&self.resource, self.max_compiled_bytes).ok();
        if self.is_literal {
            self.resource.as_bytes() == resource
        } else if self.is_retained {
            let compiled = self.compiled.get_or_init(build);
            compiled.as_ref().is_some_and(|regex| regex.is_match(resource))
        } else {
            // A proxy matches ports on the threads that forward the traffic of all stacks.
            self.method != CONNECT && build().is_some_and(|regex| regex.is_match(resource))
        }
    }

    /// Estimates the steps that [`Self::matches`] takes in the worst case.
    fn matching_steps(&self, resource: &[u8]) -> usize {
        if self.is_literal {
            self.resource.len()
        } else if self.is_retained {
            estimated_states(&self.resource, self.max_compiled_bytes).saturating_mul(resource.len())
        } else {
            usize::MAX
        }
    }

    /// Estimates the memory that the expression keeps: an automaton and a cache for each of the two directions.
    fn compiled_bytes(&self) -> usize {
        if self.is_literal || !self.is_retained {
            return 0;
        }
        REGEX_OVERHEAD_BYTES + 4 * max_cache_bytes(&self.resource, self.max_compiled_bytes)
    }
}

impl InboundPolicy {
    /// Creates the inbound policy of a service from its allowed clients and its access policy.
    pub fn new(callers: &[String], policy: Option<&AccessPolicy>) -> Self {
        // The patterns name every field, so a new field fails to compile until it is handled here.
        let (permissions, audit) = match policy {
            Some(AccessPolicy { permissions, audit }) => (permissions.as_slice(), *audit),
            None => (&[][..], false),
        };
        let permission_count = permissions.len();
        let permissions = permissions.iter().map(|permission| {
            let wire::Permission {
                method,
                resource,
                allow,
                port,
            } = permission;
            let port = u16::try_from(*port).ok().filter(|port| *port != 0);
            HttpAccessRule {
                method: method.clone(),
                resource: resource.clone(),
                port: port.map(|port| port_resource(port, false)),
                allow: allow.iter().cloned().collect(),
                max_compiled_bytes: max_compiled_bytes(method, permission_count),
                is_literal: resource
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"/-_".contains(&byte)),
                is_retained: true,
                compiled: OnceLock::new(),
            }
        });
        let mut ports_by_caller: BTreeMap<String, BTreeSet<_>> = BTreeMap::new();
        for (name, port) in callers.iter().filter_map(|entry| parse_client(entry).ok()) {
            ports_by_caller.entry(name.to_owned()).or_default().insert(port);
        }
        Self {
            callers: ports_by_caller,
            permissions: permissions.collect(),
            audit,
        }
    }

    /// Returns the part of the inbound policy of the service `upstream` that applies to the service `client`.
    pub fn between(client: &ServiceSpec, upstream: &ServiceSpec) -> Self {
        let member = share_network(client, upstream).then_some(&*client.name);
        Self::new(&allowed_clients(upstream, member), upstream.policy.as_ref())
    }

    /// Returns whether any service may connect.
    pub fn allows_any_service(&self) -> bool {
        !self.callers.is_empty()
            || self
                .permissions
                .iter()
                .any(|permission| permission.allow.iter().any(|name| name != EXTERNAL_CLIENT))
    }

    /// Returns the access that the service `caller` has to a port, such as `tcp/80`.
    pub fn access(&self, caller: &str, port: &str) -> PortAccess {
        match self.enforced_access(caller, port) {
            PortAccess::Denied if !self.is_listed(caller, None) => PortAccess::Denied,
            _ if self.audit => PortAccess::Audited,
            access => access,
        }
    }

    /// Returns what clients outside the cluster may send to a published port. Their access is unrestricted,
    /// unless the policy has a permission for external clients.
    pub fn external_access(&self, port: &str) -> PortAccess {
        self.access(EXTERNAL_CLIENT, port)
    }

    /// Returns the access that a client would have to a port if the policy were enforced instead of only
    /// audited.
    fn enforced_access(&self, caller: &str, port: &str) -> PortAccess {
        let is_listed_with_port = port_number(port).is_some_and(|port| self.is_listed(caller, Some(port)));
        let is_unrestricted = self.is_listed(caller, None) && !self.has_permissions_for(caller);
        if self.matching(caller, port, CONNECT, port.as_bytes()).is_some() {
            PortAccess::Any
        } else if self
            .permissions_for(caller)
            .any(|permission| permission.is_http_on(port))
        {
            PortAccess::Requests
        } else if is_listed_with_port || is_unrestricted {
            PortAccess::Any
        } else {
            PortAccess::Denied
        }
    }

    /// Returns whether the list of allowed clients has an entry for `caller` with exactly this port, or an
    /// entry without a port if the port is `None`. Clients outside the cluster count as listed without a
    /// port.
    fn is_listed(&self, caller: &str, port: Option<u16>) -> bool {
        let is_listed = self
            .callers
            .get(caller)
            .is_some_and(|ports| ports.contains(&port));
        is_listed || (caller == EXTERNAL_CLIENT && port.is_none())
    }

    /// Returns the ports of this service to which the service `caller` may connect. The list is empty if `caller` may
    /// use every port.
    pub fn listed_ports(&self, caller: &str) -> Vec<u16> {
        if self.is_listed(caller, None) && !self.has_permissions_for(caller) {
            return Vec::new();
        }
        self.callers
            .get(caller)
            .into_iter()
            .flatten()
            .filter_map(|port| *port)
            .collect()
    }

    fn permissions_for<'a>(&'a self, caller: &'a str) -> impl Iterator<Item = &'a HttpAccessRule> {
        self.permissions
            .iter()
            .filter(|permission| permission.allow.contains(caller))
    }

    /// Returns whether any permission names the client `caller`. Such a client may send only what its
    /// permissions allow.
    pub fn has_permissions_for(&self, caller: &str) -> bool {
        self.permissions_for(caller).next().is_some()
    }

    /// Returns whether an allowed client could send this HTTP request to a port if the policy were enforced
    /// instead of only audited.
    pub fn would_allow(&self, caller: &str, port: &str, method: &str, resource: &[u8]) -> bool {
        self.enforced_access(caller, port) == PortAccess::Any
            || self.find_permission(caller, port, method, resource).is_some()
    }

    /// Estimates the steps that [`Self::would_allow`] takes in the worst case, in which each byte of the path visits
    /// each state of each expression.
    pub fn matching_steps(&self, caller: &str, port: &str, method: &str, resource: &[u8]) -> usize {
        let rules = self.permissions.iter();
        let rules = rules.filter(|rule| rule.applies_to(caller, port, method));
        rules
            .map(|rule| rule.matching_steps(resource))
            .fold(0, usize::saturating_add)
    }

    /// Estimates the memory that the expressions keep once they have all been used.
    pub fn compiled_bytes(&self) -> usize {
        self.permissions.iter().map(HttpAccessRule::compiled_bytes).sum()
    }

    /// Limits the total [`Self::compiled_bytes`] of unused policies. Beyond `max_bytes`, the expression for a path is
    /// compiled for each request, and that for a port matches nothing. The ports are therefore served first.
    pub fn limit_compiled_bytes(policies: Vec<&mut Self>, max_bytes: usize) {
        let mut rules = Vec::from_iter(policies.into_iter().flat_map(|policy| &mut policy.permissions));
        rules.sort_by_key(|rule| rule.method != CONNECT);
        let mut bytes = 0;
        for rule in rules {
            bytes += rule.compiled_bytes();
            rule.is_retained &= bytes <= max_bytes;
        }
    }

    /// Returns the index of the policy's permission that allows an HTTP request. Some servers ignore path
    /// parameters after `;`, so the path must also be allowed without them.
    pub fn find_permission(&self, caller: &str, port: &str, method: &str, resource: &[u8]) -> Option<usize> {
        let plain = without_parameters(resource);
        let by = self.matching(caller, port, method, resource)?;
        (plain == resource || self.matching(caller, port, method, &plain).is_some()).then_some(by)
    }

    /// Returns the ports, such as `tcp/5432`, on which the client's `CONNECT` permissions allow all of its
    /// traffic.
    pub fn connect_resources(&self, caller: &str) -> Vec<&str> {
        let all = self.permissions.iter();
        let all = all.filter(|permission| permission.method == CONNECT && permission.allow.contains(caller));
        all.map(|permission| &*permission.resource).collect()
    }

    fn matching(&self, caller: &str, port: &str, method: &str, resource: &[u8]) -> Option<usize> {
        self.permissions
            .iter()
            .position(|permission| permission.allows(caller, port, method, resource))
    }
}

/// Returns the resource name for all traffic on a port, such as `tcp/80` or `udp/53`.
pub fn port_resource(port: u16, udp: bool) -> String {
    format!("{}/{port}", if udp { "udp" } else { "tcp" })
}

/// Returns the port number in a resource name such as `tcp/80`.
pub fn port_number(resource: &str) -> Option<u16> {
    resource.split_once('/')?.1.parse().ok()
}

/// The text after the colon of an allowed client is not a port number.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{}' is not a port", crate::text::quoted(.0))]
pub struct ClientPortError(String);

/// Splits an allowed client, such as `web` or `web:5432`, into the service's name and the port.
///
/// # Errors
/// Fails if the entry has an invalid port.
pub fn parse_client(entry: &str) -> Result<(&str, Option<u16>), ClientPortError> {
    let Some((name, port)) = entry.split_once(':') else {
        return Ok((entry, None));
    };
    match port.parse::<NonZeroU16>() {
        // Each entry has one spelling, so that it can be removed by its text.
        Ok(number) if number.to_string() == port => Ok((name, Some(number.get()))),
        Ok(_) | Err(_) => Err(ClientPortError(port.to_owned())),
    }
}

/// Returns the service's name in an allowed client, such as `web` in `web:5432`.
pub fn client_name(entry: &str) -> &str {
    entry.split_once(':').map_or(entry, |(name, _)| name)
}

/// Returns the client services that may connect to a service, including the `members` of its networks. A
/// network member may use all ports, unless the service lists it with specific ports.
pub fn allowed_clients<'a>(spec: &ServiceSpec, members: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let is_unlisted = |name: &&str| spec.allow_from.iter().all(|entry| client_name(entry) != *name);
    let members = members.into_iter().filter(is_unlisted).map(str::to_owned);
    spec.allow_from.iter().cloned().chain(members).collect()
}

/// Returns whether two services share a network.
pub fn share_network(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let is_shared = |ours: &wire::NetworkMember| {
        other
            .networks
            .iter()
            .any(|theirs| theirs.network_id == ours.network_id)
    };
    one.networks.iter().any(is_shared)
}

/// Returns the names of all services that may connect to a service, possibly with duplicates.
pub fn callers(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let permissions = spec.policy.iter().flat_map(|policy| &policy.permissions);
    let named = permissions
        .flat_map(|permission| &permission.allow)
        .filter(|name| *name != EXTERNAL_CLIENT);
    spec.allow_from
        .iter()
        .chain(named)
        .map(|entry| client_name(entry))
}

/// The reason why a permission in a service's traffic policy is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PermissionError {
    /// The method is neither an HTTP method nor `*`.
    #[error("'{0}' is not a valid method")]
    Method(String),
    /// The pattern is not a valid regular expression, or needs too much memory.
    #[error("'{0}' is not a valid regular expression for a path: {1}")]
    Resource(String, String),
    /// The pattern cannot match any path.
    #[error("'{0}' is not a valid path: it must begin with '/'")]
    Relative(String),
    /// The pattern contains `/*`, which as a regular expression means any number of `/`.
    #[error("'{0}' has a '*' in place of a path segment, which is not a wildcard here")]
    Star(String),
    /// The pattern contains a query string.
    #[error("'{0}' contains a query string; a permission matches only the path")]
    Query(String),
    /// The resource of a `CONNECT` permission is not a port.
    #[error("'{0}' is not a valid port for CONNECT")]
    Port(String),
    /// An HTTP permission has no port, or a number that is not a port.
    #[error("an HTTP permission needs a port from 1 to 65535")]
    MissingPort,
    /// A `CONNECT` permission sets the `port` field, although its resource already names the port.
    #[error("a CONNECT permission names its port in the resource")]
    ExtraPort,
}

impl PermissionError {
    /// Returns a hint on how to fix the error.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Method(_) => {
                "write the method in uppercase, like GET; '*' is any HTTP method, and CONNECT covers all \
                 traffic on a port"
            }
            Self::Resource(..) => "write a path, in which '.*' stands for anything, like /user/.*",
            Self::Relative(_) => "write the whole path, like /user/.*",
            Self::Star(_) => {
                "the path is a regular expression: write /user/[^/]+ for one segment, or /user/.* for all subpaths"
            }
            Self::Query(_) => "leave out '?' and what follows: requests are allowed with any query",
            Self::Port(_) => "with the method CONNECT write tcp/PORT or udp/PORT, like tcp/5432",
            Self::MissingPort => {
                r#"add the port on which the application serves the path, like "port": 8080"#
            }
            Self::ExtraPort => r#"remove "port""#,
        }
    }
}

/// Validates the HTTP method of a permission in an access policy.
///
/// # Errors
/// Fails with [`PermissionError::Method`].
pub fn check_method(method: &str) -> Result<(), PermissionError> {
    // RFC 9110, section 9.1: a method is a case-sensitive token.
    let is_method = !method.is_empty()
        && method
            .bytes()
            .all(|byte| byte.is_ascii_uppercase() || byte == b'-');
    if is_method || method == "*" {
        Ok(())
    } else {
        Err(PermissionError::Method(method.to_owned()))
    }
}

/// Validates the port of a permission in an access policy. The value 0 means no port.
///
/// # Errors
/// Fails unless the permission has either a port or the method `CONNECT`.
pub fn check_port(method: &str, port: u32) -> Result<(), PermissionError> {
    match (method, port) {
        (CONNECT, 0) => Ok(()),
        (CONNECT, _) => Err(PermissionError::ExtraPort),
        (_, 1..=65_535) => Ok(()),
        _ => Err(PermissionError::MissingPort),
    }
}

/// Validates the method and the resource (path pattern or port) of a permission in an access policy.
///
/// # Errors
/// Returns the first problem found.
pub fn check(method: &str, resource: &str) -> Result<(), PermissionError> {
    check_in_policy(method, resource, 1)
}

/// Like [`check`], for one of the `permission_count` permissions of a policy, which share a size limit.
pub(crate) fn check_in_policy(
    method: &str,
    resource: &str,
    permission_count: usize,
) -> Result<(), PermissionError> {
    check_method(method)?;
    if let Err(why) = compile(resource, max_compiled_bytes(method, permission_count)) {
        return Err(PermissionError::Resource(resource.to_owned(), why));
    }
    if resource.split('/').skip(1).any(|name| name == "*") {
        return Err(PermissionError::Star(resource.to_owned()));
    }
    // A '?' by itself is a regex operator, as in /users?
    let query = resource
        .split_once('?')
        .and_then(|(_, rest)| rest.split_once('='));
    if query.is_some_and(|(name, _)| {
        !name.is_empty()
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    }) {
        return Err(PermissionError::Query(resource.to_owned()));
    }
    let begins = |with: &[char]| {
        resource
            .trim_start_matches(['(', '?', ':', '^'])
            .starts_with(with)
    };
    match method {
        CONNECT if !begins(&['t', 'u', '.', '[']) => Err(PermissionError::Port(resource.to_owned())),
        CONNECT => Ok(()),
        // `*` is the target of a server-wide OPTIONS request, and a dot or a character class can match the
        // leading '/'.
        _ if !begins(&['/', '.', '[', '\\']) => Err(PermissionError::Relative(resource.to_owned())),
        _ => Ok(()),
    }
}

/// Returns the maximum size of a compiled expression in a policy that has `permission_count` permissions.
fn max_compiled_bytes(method: &str, permission_count: usize) -> usize {
    let total = match method {
        CONNECT => PORT_EXPRESSIONS_BYTES,
        _ => PATH_EXPRESSIONS_BYTES,
    };
    MAX_COMPILED_REGEX_BYTES.min(total / permission_count.clamp(1, limits::MAX_PERMISSIONS))
}

/// Estimates the number of states of an expression. Only a counted repetition, or the flag for Unicode, makes it
/// larger than its text.
fn estimated_states(resource: &str, max_bytes: usize) -> usize {
    let groups = resource.split("(?").skip(1);
    let mut flags = groups.filter_map(|group| group.split([':', ')', '<']).next());
    if flags.any(|letters| letters.contains('u')) || resource.contains('{') {
        max_bytes / REGEX_STATE_BYTES
    } else {
        resource.len()
    }
}

/// Returns the maximum size of the cache that a search with an expression fills.
fn max_cache_bytes(resource: &str, max_bytes: usize) -> usize {
    max_bytes.min(estimated_states(resource, max_bytes) * REGEX_CACHE_BYTES_PER_STATE)
}

/// Compiles a regular expression, anchored so that it must match a whole request path.
///
/// It becomes a set of one, because a set has no capture groups. A search would need memory for each group in each state,
/// which no size limit covers.
fn compile(resource: &str, max_bytes: usize) -> Result<RegexSet, String> {
    let build = |text: &str| {
        RegexSetBuilder::new([text])
            .unicode(false)
            .size_limit(max_bytes)
            .dfa_size_limit(max_cache_bytes(resource, max_bytes))
            .build()
    };
    let why = |error: regex::Error| match error {
        regex::Error::CompiledTooBig(_) => "the compiled expression takes too much memory".to_owned(),
        // The last line has the message; the earlier lines point at the position.
        error => error
            .to_string()
            .lines()
            .last()
            .unwrap_or_default()
            .trim_start_matches("error: ")
            .to_owned(),
    };
    if resource.len() > limits::MAX_RESOURCE_PATTERN_BYTES {
        return Err(format!(
            "it is longer than {} bytes",
            limits::MAX_RESOURCE_PATTERN_BYTES
        ));
    }
    // Compile it unwrapped first: unbalanced parentheses could otherwise close the wrapping group and escape
    // the anchors.
    build(resource).map_err(why)?;
    build(&format!(r"\A(?:{resource})\z")).map_err(why)
}

/// A request path that is rejected because servers may interpret it in different ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestPathError {
    /// The path does not begin with `/`.
    #[error("the path does not begin with '/'")]
    Relative,
    /// The path has a `%` without two hexadecimal digits.
    #[error("the path has a '%' without two hexadecimal digits")]
    Escape,
    /// The path has an encoded `/` or `%`, a backslash, or a control character.
    #[error("the path has an encoded '/' or '%', a backslash or a control character")]
    Ambiguous,
    /// The path has a `.` or `..` segment.
    #[error("the path has a '.' or '..' segment")]
    Dots,
    /// The path has two consecutive `/`.
    #[error("the path has two '/' in a row")]
    Empty,
}

/// Returns the request path (without its query) in the form that permissions are matched against:
/// percent-decoded once (RFC 3986, section 2.1).
///
/// # Errors
/// Fails if the upstream might interpret the path differently.
pub fn resource(path: &str) -> Result<Vec<u8>, RequestPathError> {
    if path == "*" {
        return Ok(path.into()); // only for OPTIONS: RFC 9112, section 3.2.4
    }
    if !path.starts_with('/') {
        return Err(RequestPathError::Relative);
    }
    let encoded = path
        .split('%')
        .skip(1)
        .map(|escape| escape.get(..2).unwrap_or_default());
    let hides = |digits: &str| digits == "25" || digits.eq_ignore_ascii_case("2f");
    let decoded = unescape(path).ok_or(RequestPathError::Escape)?;
    if encoded.into_iter().any(hides)
        || decoded
            .iter()
            .any(|byte| *byte == b'\\' || byte.is_ascii_control())
    {
        return Err(RequestPathError::Ambiguous);
    }
    let mut names = decoded[1..].split(|byte| *byte == b'/').peekable();
    while let Some(name) = names.next() {
        // Some servers ignore what follows a ';'.
        let alone = name.split(|byte| *byte == b';').next().unwrap_or_default();
        if alone == b"." || alone == b".." {
            return Err(RequestPathError::Dots);
        }
        if name.is_empty() && names.peek().is_some() {
            return Err(RequestPathError::Empty);
        }
    }
    Ok(decoded)
}

/// Strips path parameters. Some servers treat `/a;x=1/b` as `/a/b`.
fn without_parameters(resource: &[u8]) -> Vec<u8> {
    let names = resource.split(|byte| *byte == b'/');
    let names: Vec<_> = names
        .map(|segment| segment.split(|byte| *byte == b';').next().unwrap_or_default())
        .collect();
    names.join(&b'/')
}

/// Returns whether a query has a `_method` parameter, which some frameworks use to override the method.
pub fn has_method_override(query: &str) -> bool {
    let names = query
        .split(['&', ';'])
        .filter_map(|pair| pair.split(['=', '[']).next());
    names
        .into_iter()
        .any(|name| unescape(name).is_none_or(|decoded| is_method_parameter(&decoded)))
}

/// Returns whether PHP reads a parameter's name as `_method`. It skips leading spaces, ends the name at a NUL byte or a
/// bracket, and turns a dot into `_`.
fn is_method_parameter(name: &[u8]) -> bool {
    let name = name
        .split(|byte| matches!(byte, 0 | b'['))
        .next()
        .unwrap_or_default();
    let start = name.iter().take_while(|byte| matches!(byte, b' ' | b'+')).count();
    matches!(&name[start..], [b'_' | b'.', rest @ ..] if rest.eq_ignore_ascii_case(b"method"))
}

/// Percent-decodes `text` once. Returns `None` if a `%` is not followed by two hexadecimal digits.
pub fn unescape(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
    let mut decoded = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        decoded.push(match byte {
            b'%' => u8::try_from(digit(bytes.next())? << 4 | digit(bytes.next())?).expect("two digits"),
            byte => byte,
        });
    }
    Some(decoded)
}

/// Returns whether a header can override the method or path that was authorized. Some servers treat `_` and
/// `.` as `-`.
pub fn is_override_header(header: &str) -> bool {
    OVERRIDE_HEADERS.iter().any(|known| {
        let same = |(a, b): (u8, u8)| a == b || (a == b'-' && matches!(b, b'_' | b'.'));
        known.len() == header.len()
            && known
                .bytes()
                .zip(header.bytes().map(|byte| byte.to_ascii_lowercase()))
                .all(same)
    })
}

/// Returns the route template of a request path: each segment that looks like a number or an id is replaced
/// by `*`.
pub fn route_template(resource: &[u8]) -> String {
    let is_id = |name: &str| {
        let digits = name.bytes().filter(u8::is_ascii_digit).count();
        let hexadecimal = name.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
        digits > 0 && (digits == name.len() || (hexadecimal && name.len() >= 8))
    };
    let text = String::from_utf8_lossy(resource);
    let names = text.split('/').map(|name| if is_id(name) { "*" } else { name });
    names.collect::<Vec<_>>().join("/")
}

/// Returns the regular expression that matches all request paths of a route template.
pub fn pattern(shape: &str) -> String {
    let names = shape.split('/').map(|name| match name {
        "*" => "[^/]+".to_owned(),
        name => regex::escape(name),
    });
    names.collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests;
