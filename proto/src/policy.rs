//! Authorization of inbound traffic to a service, based on its allowed clients and its policy.
//!
//! A permission has a method, a resource and the services that it applies to. A request that no permission
//! allows is denied. Proxies enforce policies, managers validate them and the CLI explains them with this
//! code, so that all three agree.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use regex::bytes::{Regex, RegexBuilder};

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
    /// The policy is in audit mode: all traffic is allowed, and the requests that it would deny are counted.
    Audited,
}

/// A service's allowed clients and permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InboundPolicy {
    callers: BTreeSet<String>,
    permissions: Vec<HttpAccessRule>,
    audit: bool,
}

#[derive(Debug, Clone)]
struct HttpAccessRule {
    method: String,
    resource: String,
    allow: BTreeSet<String>,
    /// The compiled regular expression of a permission, or `None` if the expression is malformed, in which
    /// case it matches nothing.
    compiled: OnceLock<Option<Regex>>,
}

impl Eq for HttpAccessRule {}

impl PartialEq for HttpAccessRule {
    fn eq(&self, other: &Self) -> bool {
        (&self.method, &self.resource, &self.allow) == (&other.method, &other.resource, &other.allow)
    }
}

impl HttpAccessRule {
    fn allows(&self, caller: &str, method: &str, resource: &[u8]) -> bool {
        let any = self.method == "*" && method != CONNECT;
        (any || self.method == method) && self.allow.contains(caller) && {
            let compiled = self.compiled.get_or_init(|| compile(&self.resource).ok());
            compiled.as_ref().is_some_and(|regex| regex.is_match(resource))
        }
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
        let permissions = permissions.iter().map(|permission| {
            let wire::Permission {
                method,
                resource,
                allow,
            } = permission;
            HttpAccessRule {
                method: method.clone(),
                resource: resource.clone(),
                allow: allow.iter().cloned().collect(),
                compiled: OnceLock::new(),
            }
        });
        Self {
            callers: callers.iter().cloned().collect(),
            permissions: permissions.collect(),
            audit,
        }
    }

    /// Returns whether any service may connect.
    pub fn allows_any_service(&self) -> bool {
        !self.callers.is_empty()
            || self
                .permissions
                .iter()
                .any(|permission| permission.allow.iter().any(|name| name != EXTERNAL_CLIENT))
    }

    /// Returns the access of the service `caller` to a port, given as a [`port_resource`].
    pub fn access(&self, caller: &str, port: &str) -> PortAccess {
        self.evaluate(caller, port, self.callers.contains(caller))
    }

    /// Returns what clients outside the cluster may send to a published port. Their access is unrestricted,
    /// unless the policy has a permission for external clients.
    pub fn external_access(&self, port: &str) -> PortAccess {
        self.evaluate(EXTERNAL_CLIENT, port, true)
    }

    fn evaluate(&self, caller: &str, port: &str, may_call: bool) -> PortAccess {
        let mut named = self.permissions_for(caller);
        match (self.has_permissions_for(caller), may_call) {
            (false, false) => PortAccess::Denied,
            _ if self.audit => PortAccess::Audited,
            (false, true) => PortAccess::Any,
            (true, _) if self.find_permission(caller, CONNECT, port.as_bytes()).is_some() => PortAccess::Any,
            (true, _) if named.any(|permission| permission.method != CONNECT) => PortAccess::Requests,
            (true, _) => PortAccess::Denied,
        }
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

    /// Returns whether an allowed client could send this request to a [`port_resource`] if the policy were
    /// not in audit mode.
    pub fn would_allow(&self, caller: &str, port: &str, method: &str, resource: &[u8]) -> bool {
        let by = |method, resource| self.find_permission(caller, method, resource).is_some();
        !self.has_permissions_for(caller) || by(method, resource) || by(CONNECT, port.as_bytes())
    }

    /// Returns the index of the permission that allows the request. Some servers ignore path parameters after
    /// `;`, so the path must also be allowed without them.
    pub fn find_permission(&self, caller: &str, method: &str, resource: &[u8]) -> Option<usize> {
        let plain = without_parameters(resource);
        let by = self.matching(caller, method, resource)?;
        (plain == resource || self.matching(caller, method, &plain).is_some()).then_some(by)
    }

    /// Returns the resources of the client's `CONNECT` permissions: the ports on which all its traffic is
    /// allowed.
    pub fn connect_resources(&self, caller: &str) -> Vec<&str> {
        let all = self.permissions.iter();
        let all = all.filter(|permission| permission.method == CONNECT && permission.allow.contains(caller));
        all.map(|permission| &*permission.resource).collect()
    }

    fn matching(&self, caller: &str, method: &str, resource: &[u8]) -> Option<usize> {
        self.permissions
            .iter()
            .position(|permission| permission.allows(caller, method, resource))
    }
}

/// Returns the resource name for all traffic on a port, such as `tcp/80` or `udp/53`.
pub fn port_resource(port: u16, udp: bool) -> String {
    format!("{}/{port}", if udp { "udp" } else { "tcp" })
}

/// Returns the names of all services that may connect to a service, possibly with duplicates.
pub fn callers(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let permissions = spec.policy.iter().flat_map(|policy| &policy.permissions);
    let named = permissions
        .flat_map(|permission| &permission.allow)
        .filter(|name| *name != EXTERNAL_CLIENT);
    spec.allow_from.iter().chain(named).map(String::as_str)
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
        }
    }
}

/// Validates the method of a permission.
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

/// Validates the method and resource of a permission.
///
/// # Errors
/// Returns the first problem found.
pub fn check(method: &str, resource: &str) -> Result<(), PermissionError> {
    check_method(method)?;
    if let Err(why) = compile(resource) {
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

/// Compiles an expression that is anchored to match whole resources.
fn compile(resource: &str) -> Result<Regex, String> {
    let build = |text: &str| {
        RegexBuilder::new(text)
            .unicode(false)
            .size_limit(MAX_COMPILED_REGEX_BYTES)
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
pub enum PathError {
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

/// Returns the resource that a request path (without its query) names, percent-decoded once (RFC 3986,
/// section 2.1).
///
/// # Errors
/// Fails if the upstream might interpret the path differently.
pub fn resource(path: &str) -> Result<Vec<u8>, PathError> {
    if path == "*" {
        return Ok(path.into()); // only for OPTIONS: RFC 9112, section 3.2.4
    }
    if !path.starts_with('/') {
        return Err(PathError::Relative);
    }
    let encoded = path
        .split('%')
        .skip(1)
        .map(|escape| escape.get(..2).unwrap_or_default());
    let hides = |digits: &str| digits == "25" || digits.eq_ignore_ascii_case("2f");
    let decoded = unescape(path).ok_or(PathError::Escape)?;
    if encoded.into_iter().any(hides)
        || decoded
            .iter()
            .any(|byte| *byte == b'\\' || byte.is_ascii_control())
    {
        return Err(PathError::Ambiguous);
    }
    let mut names = decoded[1..].split(|byte| *byte == b'/').peekable();
    while let Some(name) = names.next() {
        // Some servers ignore what follows a ';'.
        let alone = name.split(|byte| *byte == b';').next().unwrap_or_default();
        if alone == b"." || alone == b".." {
            return Err(PathError::Dots);
        }
        if name.is_empty() && names.peek().is_some() {
            return Err(PathError::Empty);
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
        .any(|name| unescape(name).is_none_or(|decoded| decoded.eq_ignore_ascii_case(b"_method")))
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

/// Returns whether a header can override the method or path that was authorized. Some servers treat `_` as
/// `-`.
pub fn is_override_header(header: &str) -> bool {
    OVERRIDE_HEADERS.iter().any(|known| {
        let same = |(a, b): (u8, u8)| a == b || (a == b'-' && b == b'_');
        known.len() == header.len()
            && known
                .bytes()
                .zip(header.bytes().map(|byte| byte.to_ascii_lowercase()))
                .all(same)
    })
}

/// Returns the route template of a resource: each segment that looks like a number or an id is replaced by
/// `*`.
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

/// Returns the regular expression that matches all resources of a route template.
pub fn pattern(shape: &str) -> String {
    let names = shape.split('/').map(|name| match name {
        "*" => "[^/]+".to_owned(),
        name => regex::escape(name),
    });
    names.collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an example traffic policy, taken from the talk that inspired this project. Two permissions are
    /// added: one for a whole port, and one for clients outside the cluster.
    fn example_policy(callers: &[&str], audit: bool) -> InboundPolicy {
        let permission = |method: &str, resource: &str, allow: &[&str]| wire::Permission {
            method: method.into(),
            resource: resource.into(),
            allow: allow.iter().map(|name| (*name).into()).collect(),
        };
        let policy = AccessPolicy {
            permissions: vec![
                permission("GET", "/user", &["web", "fulfillment", "payments"]),
                permission("POST", "/user", &["signup", "web"]),
                permission("DELETE", "/user/.*", &["web"]),
                permission(CONNECT, "tcp/5432", &["backup"]),
                permission("*", "/public/.*", &[EXTERNAL_CLIENT]),
            ],
            audit,
        };
        let callers: Vec<String> = callers.iter().map(|name| (*name).into()).collect();
        InboundPolicy::new(&callers, Some(&policy))
    }

    #[test]
    fn access_policy_denies_a_request_that_no_permission_matches() {
        let say = example_policy(&[], false);
        for (caller, method, path, by) in [
            ("web", "GET", "/user", Some(0)),
            ("web", "GET", "/user/7", None),
            ("web", "get", "/user", None),
            ("signup", "GET", "/user", None),
            ("web", "DELETE", "/user/7", Some(2)),
            ("payments", "DELETE", "/user/7", None),
            ("web", "DELETE", "/x/user/7", None),
            (EXTERNAL_CLIENT, "PUT", "/public/a", Some(4)),
            (EXTERNAL_CLIENT, CONNECT, "/public/a", None),
            ("web", "DELETE", "/user/7;x=1", Some(2)),
            ("web", "DELETE", "/user;/7", None),
            ("web", "GET", "/user;x", None),
        ] {
            assert_eq!(
                say.find_permission(caller, method, path.as_bytes()),
                by,
                "{caller} {method} {path}"
            );
        }
    }

    #[test]
    fn client_named_in_a_policy_is_limited_to_its_permissions() {
        let decided = example_policy(&["web", "old"], false);
        for (caller, place, access) in [
            ("web", "tcp/80", PortAccess::Requests),
            ("old", "tcp/80", PortAccess::Any),
            ("backup", "tcp/5432", PortAccess::Any),
            ("backup", "udp/5432", PortAccess::Denied),
            ("unknown", "tcp/80", PortAccess::Denied),
            (EXTERNAL_CLIENT, "tcp/80", PortAccess::Requests),
        ] {
            assert_eq!(
                decided.evaluate(caller, place, decided.callers.contains(caller)),
                access,
                "{caller} {place}"
            );
        }
        let watched = example_policy(&["old"], true);
        assert_eq!(watched.access("old", "tcp/80"), PortAccess::Audited);
        assert_eq!(watched.access("unknown", "tcp/80"), PortAccess::Denied);
        assert_eq!(
            InboundPolicy::default().external_access("tcp/80"),
            PortAccess::Any,
            "a published port is open to all clients"
        );
        assert_eq!(watched.external_access("tcp/80"), PortAccess::Audited);
        for (caller, would) in [
            ("old", true),
            ("web", false),
            ("backup", false),
            (EXTERNAL_CLIENT, false),
        ] {
            assert_eq!(
                watched.would_allow(caller, "tcp/80", "PUT", b"/x"),
                would,
                "{caller}"
            );
        }
        assert!(watched.would_allow("backup", "tcp/5432", "PUT", b"/x"));
    }

    #[test]
    fn policy_path_regex_must_match_the_whole_path_and_cannot_break_out_of_its_anchors() {
        assert!(check("GET", "/user|/group").is_ok());
        let either = compile("/user|/group").expect("an expression");
        assert!(either.is_match(b"/group") && !either.is_match(b"/user/7") && !either.is_match(b"/x/group"));
        for bad in ["/a)|(/b", "/a(", "/(?x)#", "/((a{100}){100}){100}"] {
            assert!(
                matches!(check("GET", bad), Err(PermissionError::Resource(..))),
                "{bad}"
            );
        }
        assert!(matches!(check("get", "/"), Err(PermissionError::Method(_))));
        assert!(matches!(check("GET", "user"), Err(PermissionError::Relative(_))));
        assert!(matches!(check("GET", "/user/*"), Err(PermissionError::Star(_))));
        assert!(matches!(
            check("GET", "/user?page=.*"),
            Err(PermissionError::Query(_))
        ));
        for good in ["^/user/.*$", "/users?", "/[^/*]+", "(?:/a|/b)"] {
            assert_eq!(check("GET", good), Ok(()), "{good}");
        }
        assert!(matches!(check(CONNECT, "/user"), Err(PermissionError::Port(_))));
        assert!(check(CONNECT, "tcp/5432").is_ok());
    }

    #[test]
    fn ambiguous_http_request_path_is_rejected() {
        for (path, means) in [
            ("/user", Ok("/user")),
            ("/user/", Ok("/user/")),
            ("/us%65r/a%20b", Ok("/user/a b")),
            ("*", Ok("*")),
            ("", Err(PathError::Relative)),
            ("http://a/user", Err(PathError::Relative)),
            ("/public/%2e%2e/user", Err(PathError::Dots)),
            ("/public/..;x/user", Err(PathError::Dots)),
            ("/public%2fuser", Err(PathError::Ambiguous)),
            ("/public/%252e", Err(PathError::Ambiguous)),
            ("/public\\..\\user", Err(PathError::Ambiguous)),
            ("/user%00", Err(PathError::Ambiguous)),
            ("//user", Err(PathError::Empty)),
            ("/user%4", Err(PathError::Escape)),
            ("/user%+7", Err(PathError::Escape)),
        ] {
            assert_eq!(
                resource(path),
                means.map(|expected: &str| expected.as_bytes().to_vec()),
                "{path}"
            );
        }
    }

    #[test]
    fn ids_in_an_http_path_are_replaced_by_placeholders_to_form_a_route() {
        for (resource, like) in [
            ("/user/7", "/user/*"),
            (
                "/user/2f1c9d44-0000-4000-8000-1234567890ab/photo.png",
                "/user/*/photo.png",
            ),
            ("/v1/face", "/v1/face"),
            ("/", "/"),
        ] {
            let like_this = route_template(resource.as_bytes());
            assert_eq!(like_this, like);
            let pattern = compile(&pattern(&like_this)).expect("an expression");
            assert!(pattern.is_match(resource.as_bytes()), "{resource}");
        }
        assert!(
            !compile(&pattern("/photo.png"))
                .expect("an expression")
                .is_match(b"/photoXpng")
        );
    }

    #[test]
    fn http_method_and_url_overrides_are_detected_in_any_spelling() {
        assert!(
            has_method_override("a=1&_method=DELETE")
                && has_method_override("%5fMethod=PUT")
                && has_method_override("%zz")
        );
        assert!(!has_method_override("method=a&b=_method") && !has_method_override(""));
        assert!(is_override_header("X-HTTP-Method-Override") && is_override_header("x_original_url"));
        assert!(!is_override_header("x-request-id"));
    }
}
