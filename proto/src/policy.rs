//! Decides who may send which requests to a service, from its list of callers and its policy.
//!
//! A permission has a method, a resource and the services that it is for; a request that no permission allows is refused. Proxies judge by this code, managers
//! check with it what operators write, and the command line answers questions with it, so that all three say the same.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use regex::bytes::{Regex, RegexBuilder};

use crate::limits;
use crate::wire::{AccessPolicy, ServiceSpec};

/// Whoever comes by a published port, in a list of services. No service has such a name.
pub const OUTSIDE: &str = "@outside";
/// The method of permissions for everything that is said on a port, in any protocol. Their resource is like `tcp/5432` or `udp/53`.
pub const CONNECT: &str = "CONNECT";
/// Bytes that one compiled expression may take.
const COMPILED: usize = 64 << 10;
/// Headers by which some frameworks take a request for one with another method or path, as they name them.
const DISGUISES: [&str; 5] = [
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
    "x-original-url",
    "x-rewrite-url",
];

/// What a caller may say on a port of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Nothing.
    Refused,
    /// Anything.
    Any,
    /// HTTP requests, of which each is judged.
    Requests,
    /// Anything. It is looked at, and what no permission lets is counted.
    Watched,
}

/// What a service says of its callers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Say {
    callers: BTreeSet<String>,
    permissions: Vec<Permission>,
    audit: bool,
}

#[derive(Debug, Clone)]
struct Permission {
    method: String,
    resource: String,
    allow: BTreeSet<String>,
    /// Nothing where the expression is malformed: then it matches nothing.
    compiled: OnceLock<Option<Regex>>,
}

impl Eq for Permission {}

impl PartialEq for Permission {
    fn eq(&self, other: &Self) -> bool {
        (&self.method, &self.resource, &self.allow) == (&other.method, &other.resource, &other.allow)
    }
}

impl Permission {
    fn lets(&self, caller: &str, method: &str, resource: &[u8]) -> bool {
        let any = self.method == "*" && method != CONNECT;
        (any || self.method == method) && self.allow.contains(caller) && {
            let compiled = self.compiled.get_or_init(|| compile(&self.resource).ok());
            compiled.as_ref().is_some_and(|it| it.is_match(resource))
        }
    }
}

impl Say {
    /// Of a service with these callers and this policy.
    pub fn new(callers: &[String], policy: Option<&AccessPolicy>) -> Self {
        let permissions = policy.into_iter().flat_map(|it| &it.permissions);
        let permissions = permissions.map(|it| Permission {
            method: it.method.clone(),
            resource: it.resource.clone(),
            allow: it.allow.iter().cloned().collect(),
            compiled: OnceLock::new(),
        });
        Self {
            callers: callers.iter().cloned().collect(),
            permissions: permissions.collect(),
            audit: policy.is_some_and(|it| it.audit),
        }
    }

    /// Whether anybody may call it.
    pub fn is_any(&self) -> bool {
        !self.callers.is_empty()
            || self
                .permissions
                .iter()
                .any(|it| it.allow.iter().any(|it| it != OUTSIDE))
    }

    /// What a service may say at a [`place`] of this one.
    pub fn access(&self, caller: &str, place: &str) -> Access {
        self.of(caller, place, self.callers.contains(caller))
    }

    /// What whoever comes by a published port may say: anything, unless a permission is for them.
    pub fn outside(&self, place: &str) -> Access {
        self.of(OUTSIDE, place, true)
    }

    fn of(&self, caller: &str, place: &str, may_call: bool) -> Access {
        let mut named = self.naming(caller);
        match (self.names(caller), may_call) {
            (false, false) => Access::Refused,
            _ if self.audit => Access::Watched,
            (false, true) => Access::Any,
            (true, _) if self.lets(caller, CONNECT, place.as_bytes()).is_some() => Access::Any,
            (true, _) if named.any(|it| it.method != CONNECT) => Access::Requests,
            (true, _) => Access::Refused,
        }
    }

    fn naming<'a>(&'a self, caller: &'a str) -> impl Iterator<Item = &'a Permission> {
        self.permissions.iter().filter(|it| it.allow.contains(caller))
    }

    /// Whether a permission is for this caller: it may do no more than its permissions let, then.
    pub fn names(&self, caller: &str) -> bool {
        self.naming(caller).next().is_some()
    }

    /// Whether a caller that may call could do this at a [`place`] if the policy were not in audit.
    pub fn would_let(&self, caller: &str, place: &str, method: &str, resource: &[u8]) -> bool {
        let by = |method, resource| self.lets(caller, method, resource).is_some();
        !self.names(caller) || by(method, resource) || by(CONNECT, place.as_bytes())
    }

    /// The permission that lets a caller do this, by its place in the policy. Some programs leave out what follows a `;` in a path: what is asked
    /// for then has to be let as well.
    pub fn lets(&self, caller: &str, method: &str, resource: &[u8]) -> Option<usize> {
        let plain = without_parameters(resource);
        let by = self.matching(caller, method, resource)?;
        (plain == resource || self.matching(caller, method, &plain).is_some()).then_some(by)
    }

    /// The ports on which a caller may say anything, as permissions name them.
    pub fn whole_ports(&self, caller: &str) -> Vec<&str> {
        let all = self.permissions.iter();
        let all = all.filter(|it| it.method == CONNECT && it.allow.contains(caller));
        all.map(|it| &*it.resource).collect()
    }

    fn matching(&self, caller: &str, method: &str, resource: &[u8]) -> Option<usize> {
        self.permissions
            .iter()
            .position(|it| it.lets(caller, method, resource))
    }
}

/// The resource of everything that is said on this port: `tcp/80`, or `udp/53` for datagrams.
pub fn place(port: u16, udp: bool) -> String {
    format!("{}/{port}", if udp { "udp" } else { "tcp" })
}

/// The names of all that may call a service, some of them more than once.
pub fn callers(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let permissions = spec.policy.iter().flat_map(|it| &it.permissions);
    let named = permissions.flat_map(|it| &it.allow).filter(|it| *it != OUTSIDE);
    spec.callers.iter().chain(named).map(String::as_str)
}

/// A permission that no proxy could go by.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PermissionError {
    /// Neither a method of HTTP nor `*`.
    #[error("'{0}' is not a valid method")]
    Method(String),
    /// Not a regular expression, or one that takes too much memory.
    #[error("'{0}' is not a valid regular expression for a path: {1}")]
    Resource(String, String),
    /// It can match no path.
    #[error("'{0}' does not begin with '/', as every path does")]
    Relative(String),
    /// `/*`, which a regular expression takes for any number of `/`.
    #[error("'{0}' has a '*' in place of a path segment, which is not a wildcard here")]
    Star(String),
    /// It goes on after the path.
    #[error("'{0}' has a query, which does not belong to the path")]
    Query(String),
    /// Not the port of a connection.
    #[error("'{0}' is not a valid port for CONNECT")]
    Port(String),
}

impl PermissionError {
    /// What to write instead.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Method(_) => {
                "write it in capital letters, like GET; '*' is any method of HTTP, and CONNECT covers all traffic on a port"
            }
            Self::Resource(..) => "write a path, in which '.*' stands for anything, like /user/.*",
            Self::Relative(_) => "write the whole path, like /user/.*",
            Self::Star(_) => {
                "it is a regular expression: write /user/[^/]+ for one name, and /user/.* for all that is below"
            }
            Self::Query(_) => "leave out '?' and what follows: requests are allowed with any query",
            Self::Port(_) => "with the method CONNECT write tcp/PORT or udp/PORT, like tcp/5432",
        }
    }
}

/// Whether a permission can be for this method.
///
/// # Errors
/// [`PermissionError::Method`].
pub fn check_method(method: &str) -> Result<(), PermissionError> {
    // RFC 9110, section 9.1: a method is a token, and capital letters count.
    let is_method = !method.is_empty() && method.bytes().all(|it| it.is_ascii_uppercase() || it == b'-');
    match is_method || method == "*" {
        true => Ok(()),
        false => Err(PermissionError::Method(method.to_owned())),
    }
}

/// Whether a proxy can go by this method and resource.
///
/// # Errors
/// What is wrong with them.
pub fn check(method: &str, resource: &str) -> Result<(), PermissionError> {
    check_method(method)?;
    if let Err(why) = compile(resource) {
        return Err(PermissionError::Resource(resource.to_owned(), why));
    }
    if resource.split('/').skip(1).any(|name| name == "*") {
        return Err(PermissionError::Star(resource.to_owned()));
    }
    // '?' alone is one of the expression's own signs, as in /users?
    let query = resource.split_once('?').and_then(|(_, it)| it.split_once('='));
    if query.is_some_and(|(name, _)| {
        !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_')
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
        // `*` is what OPTIONS asks of a whole server, and a point or a class may stand for the first '/'.
        _ if !begins(&['/', '.', '[', '\\']) => Err(PermissionError::Relative(resource.to_owned())),
        _ => Ok(()),
    }
}

/// An expression that matches whole resources only.
fn compile(resource: &str) -> Result<Regex, String> {
    let build = |text: &str| {
        RegexBuilder::new(text)
            .unicode(false)
            .size_limit(COMPILED)
            .build()
    };
    let why = |error: regex::Error| match error {
        regex::Error::CompiledTooBig(_) => "it takes too much memory".to_owned(),
        // The last line says what is wrong, those before it draw where.
        error => error
            .to_string()
            .lines()
            .last()
            .unwrap_or_default()
            .trim_start_matches("error: ")
            .to_owned(),
    };
    if resource.len() > limits::RESOURCE_BYTES {
        return Err(format!("it is longer than {} bytes", limits::RESOURCE_BYTES));
    }
    // Alone first: brackets that close each other only with those around them would undo the anchors.
    build(resource).map_err(why)?;
    build(&format!(r"\A(?:{resource})\z")).map_err(why)
}

/// A path that different programs read in different ways, so that nobody can say what it asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// Not a path.
    #[error("it does not begin with '/'")]
    Relative,
    /// `%` without two hexadecimal digits.
    #[error("it has a '%' without two hexadecimal digits")]
    Escape,
    /// An encoded `/` or `%`, a backslash, or a control character.
    #[error("it has an encoded '/' or '%', a backslash or a control character")]
    Ambiguous,
    /// `.` or `..`.
    #[error("it has '.' or '..' in place of a name")]
    Dots,
    /// Two `/` in a row.
    #[error("it has two '/' in a row")]
    Empty,
}

/// The resource that the path of a request names: decoded once (RFC 3986, section 2.1), without a query.
///
/// # Errors
/// Where the called program might take it for another one.
pub fn resource(path: &str) -> Result<Vec<u8>, PathError> {
    if path == "*" {
        return Ok(path.into()); // of OPTIONS alone: RFC 9112, section 3.2.4
    }
    if !path.starts_with('/') {
        return Err(PathError::Relative);
    }
    let encoded = path.split('%').skip(1).map(|it| it.get(..2).unwrap_or_default());
    let hides = |digits: &str| digits == "25" || digits.eq_ignore_ascii_case("2f");
    let decoded = unescape(path).ok_or(PathError::Escape)?;
    if encoded.into_iter().any(hides) || decoded.iter().any(|it| *it == b'\\' || it.is_ascii_control()) {
        return Err(PathError::Ambiguous);
    }
    let mut names = decoded[1..].split(|byte| *byte == b'/').peekable();
    while let Some(name) = names.next() {
        // Some programs leave out what follows a ';'.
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

/// A path without the parameters of its names: `/a;x=1/b` is `/a/b` to some programs.
fn without_parameters(resource: &[u8]) -> Vec<u8> {
    let names = resource.split(|byte| *byte == b'/');
    let names: Vec<_> = names
        .map(|it| it.split(|byte| *byte == b';').next().unwrap_or_default())
        .collect();
    names.join(&b'/')
}

/// Whether a query has `_method`, by which some frameworks take a request for one with another method.
pub fn names_method(query: &str) -> bool {
    let names = query
        .split(['&', ';'])
        .filter_map(|it| it.split(['=', '[']).next());
    names
        .into_iter()
        .any(|name| unescape(name).is_none_or(|it| it.eq_ignore_ascii_case(b"_method")))
}

/// Text with its `%` decoded once; nothing where one has no two hexadecimal digits.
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

/// Whether a header of this name can make another request of the one that was judged. Some programs take `_` for `-`.
pub fn is_disguise(header: &str) -> bool {
    DISGUISES.iter().any(|known| {
        let same = |(a, b): (u8, u8)| a == b || (a == b'-' && b == b'_');
        known.len() == header.len()
            && known
                .bytes()
                .zip(header.bytes().map(|it| it.to_ascii_lowercase()))
                .all(same)
    })
}

/// What requests for a resource have in common with others: `*` stands in place of each name that looks like a number or an id.
pub fn shape(resource: &[u8]) -> String {
    let is_id = |name: &str| {
        let digits = name.bytes().filter(u8::is_ascii_digit).count();
        let hexadecimal = name.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-');
        digits > 0 && (digits == name.len() || (hexadecimal && name.len() >= 8))
    };
    let text = String::from_utf8_lossy(resource);
    let names = text.split('/').map(|name| if is_id(name) { "*" } else { name });
    names.collect::<Vec<_>>().join("/")
}

/// The expression for all resources of such a shape.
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
    use crate::wire;

    /// The policy of the talk that this project comes from, a port, and what everybody outside may see.
    fn say(callers: &[&str], audit: bool) -> Say {
        let permission = |method: &str, resource: &str, allow: &[&str]| wire::Permission {
            method: method.into(),
            resource: resource.into(),
            allow: allow.iter().map(|it| (*it).into()).collect(),
        };
        let policy = AccessPolicy {
            permissions: vec![
                permission("GET", "/user", &["web", "fulfillment", "payments"]),
                permission("POST", "/user", &["signup", "web"]),
                permission("DELETE", "/user/.*", &["web"]),
                permission(CONNECT, "tcp/5432", &["backup"]),
                permission("*", "/public/.*", &[OUTSIDE]),
            ],
            audit,
        };
        let callers: Vec<String> = callers.iter().map(|it| (*it).into()).collect();
        Say::new(&callers, Some(&policy))
    }

    #[test]
    fn what_no_permission_lets_is_refused() {
        let say = say(&[], false);
        for (caller, method, path, by) in [
            ("web", "GET", "/user", Some(0)),
            ("web", "GET", "/user/7", None),
            ("web", "get", "/user", None),
            ("signup", "GET", "/user", None),
            ("web", "DELETE", "/user/7", Some(2)),
            ("payments", "DELETE", "/user/7", None),
            ("web", "DELETE", "/x/user/7", None),
            (OUTSIDE, "PUT", "/public/a", Some(4)),
            (OUTSIDE, CONNECT, "/public/a", None),
            ("web", "DELETE", "/user/7;x=1", Some(2)),
            ("web", "DELETE", "/user;/7", None),
            ("web", "GET", "/user;x", None),
        ] {
            assert_eq!(
                say.lets(caller, method, path.as_bytes()),
                by,
                "{caller} {method} {path}"
            );
        }
    }

    #[test]
    fn a_caller_that_a_permission_names_may_do_no_more_than_that() {
        let decided = say(&["web", "old"], false);
        for (caller, place, access) in [
            ("web", "tcp/80", Access::Requests),
            ("old", "tcp/80", Access::Any),
            ("backup", "tcp/5432", Access::Any),
            ("backup", "udp/5432", Access::Refused),
            ("stranger", "tcp/80", Access::Refused),
            (OUTSIDE, "tcp/80", Access::Requests),
        ] {
            assert_eq!(
                decided.of(caller, place, decided.callers.contains(caller)),
                access,
                "{caller} {place}"
            );
        }
        let watched = say(&["old"], true);
        assert_eq!(watched.access("old", "tcp/80"), Access::Watched);
        assert_eq!(watched.access("stranger", "tcp/80"), Access::Refused);
        assert_eq!(
            Say::default().outside("tcp/80"),
            Access::Any,
            "publishing a port lets everybody"
        );
        assert_eq!(watched.outside("tcp/80"), Access::Watched);
        for (caller, would) in [("old", true), ("web", false), ("backup", false), (OUTSIDE, false)] {
            assert_eq!(
                watched.would_let(caller, "tcp/80", "PUT", b"/x"),
                would,
                "{caller}"
            );
        }
        assert!(watched.would_let("backup", "tcp/5432", "PUT", b"/x"));
    }

    #[test]
    fn expressions_match_whole_resources_and_cannot_leave_their_brackets() {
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
    fn a_path_with_more_than_one_meaning_is_none() {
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
                means.map(|it: &str| it.as_bytes().to_vec()),
                "{path}"
            );
        }
    }

    #[test]
    fn requests_for_many_things_of_a_kind_have_one_shape() {
        for (resource, like) in [
            ("/user/7", "/user/*"),
            (
                "/user/2f1c9d44-0000-4000-8000-1234567890ab/photo.png",
                "/user/*/photo.png",
            ),
            ("/v1/face", "/v1/face"),
            ("/", "/"),
        ] {
            let like_this = shape(resource.as_bytes());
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
    fn what_changes_a_request_is_known_in_each_spelling() {
        assert!(names_method("a=1&_method=DELETE") && names_method("%5fMethod=PUT") && names_method("%zz"));
        assert!(!names_method("method=a&b=_method") && !names_method(""));
        assert!(is_disguise("X-HTTP-Method-Override") && is_disguise("x_original_url"));
        assert!(!is_disguise("x-request-id"));
    }
}
