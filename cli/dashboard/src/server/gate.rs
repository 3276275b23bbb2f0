//! Decides which requests the dashboard serves.
//!
//! Other local users, web sites in the user's browser, and tasks that publish a port on this host can all reach the
//! dashboard's port or its cookie:
//!
//! - A one-time login link creates a session, so the port alone gives no access.
//! - Browsers send a cookie to every port of a host. The cookie's path is therefore a secret prefix, which another
//!   server on this host does not know.
//! - Each run has a random name under `.localhost`, and so a new origin. A server that had the port earlier cannot have
//!   left a service worker there. The `Host` header must have that name, which also defeats DNS rebinding.
//! - The names of live updates contain a secret that the browser never sends, so a server that gets the port later
//!   cannot change an open page.
//! - A change needs the dashboard's own `Origin` and the session's CSRF token. `SameSite` is not enough, because
//!   all ports of a host are the same site.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use axum::http::header::{COOKIE, HOST, ORIGIN};
use axum::http::{HeaderMap, HeaderName};
use bulkhead_platform::environment::{Entropy, EntropyError, millis, random};
use bulkhead_proto::ids::base32_lower;
use subtle::ConstantTimeEq as _;

/// Time after which an unused login link expires.
pub const LOGIN_LINK_LIFETIME: Duration = Duration::from_secs(10 * 60);
/// Time after which a session without requests and without an open page expires.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);
/// Maximum number of unused login links, and of sessions. A new one replaces the oldest.
const MAX_SESSIONS: usize = 16;
const COOKIE_NAME: &str = "bulkhead_session";

/// A random value with 128 bits, in base32.
#[derive(Clone)]
pub(super) struct Token(String);

impl Token {
    fn generate(entropy: &dyn Entropy) -> Result<Self, EntropyError> {
        Ok(Self(base32_lower().encode(&random::<16>(entropy)?)))
    }

    fn matches(&self, presented: &str) -> bool {
        self.0.as_bytes().ct_eq(presented.as_bytes()).into()
    }

    pub(super) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(redacted)")
    }
}

/// The session of one browser.
#[derive(Debug, Clone)]
pub(super) struct Session {
    cookie: Token,
    pub(super) csrf_token: Token,
    /// The secret in the names of server-sent events. All sessions share it, so that a new login keeps the browser's open
    /// pages working.
    pub(super) event_secret: Token,
    /// The expiry of the login link, and later of the session, in milliseconds since the Unix epoch. The wall clock
    /// also advances while a laptop sleeps.
    expires_at: i64,
}

/// The reason why a request is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rejection {
    ForeignHost,
    UnknownPrefix,
    InvalidLink,
    NoSession,
    Forged,
}

/// The login links and the sessions of one dashboard.
#[derive(Debug)]
pub(super) struct Gate {
    host_name: String,
    prefix: Token,
    /// The secret in the names of server-sent events.
    event_secret: Token,
    /// The token of each unused login link, with the session that it starts.
    links: VecDeque<(Token, Session)>,
    sessions: VecDeque<Session>,
}

impl Gate {
    pub(super) fn new(entropy: &dyn Entropy) -> Result<Self, EntropyError> {
        Ok(Self {
            host_name: format!("{}.localhost", Token::generate(entropy)?.expose()),
            prefix: Token::generate(entropy)?,
            event_secret: Token::generate(entropy)?,
            links: VecDeque::new(),
            sessions: VecDeque::new(),
        })
    }

    /// Returns the only host name for which requests are served.
    pub(super) fn host_name(&self) -> &str {
        &self.host_name
    }

    /// Returns the path under which all pages are served, with both slashes.
    pub(super) fn base(&self) -> String {
        format!("/{}/", self.prefix.expose())
    }

    /// Creates a login link, and returns its path and query.
    pub(super) fn create_link(&mut self, entropy: &dyn Entropy, now: i64) -> Result<String, EntropyError> {
        let token = Token::generate(entropy)?;
        let session = Session {
            cookie: Token::generate(entropy)?,
            csrf_token: Token::generate(entropy)?,
            event_secret: self.event_secret.clone(),
            expires_at: now + millis(LOGIN_LINK_LIFETIME),
        };
        let link = format!("{}login?token={}", self.base(), token.expose());
        self.links.push_front((token, session));
        self.links.truncate(MAX_SESSIONS);
        Ok(link)
    }

    /// Checks the host and the prefix of a request, and returns the rest of its path.
    pub(super) fn locate<'a>(&self, headers: &HeaderMap, path: &'a str) -> Result<&'a str, Rejection> {
        if single_header(headers, HOST).map(without_port) != Some(self.host_name()) {
            return Err(Rejection::ForeignHost);
        }
        match path.strip_prefix('/').and_then(|path| path.split_once('/')) {
            Some((prefix, rest)) if self.prefix.matches(prefix) => Ok(rest),
            _ => Err(Rejection::UnknownPrefix),
        }
    }

    /// Uses up a login link, and returns the value of the `Set-Cookie` header for the new session.
    pub(super) fn log_in(&mut self, token: &str, now: i64) -> Result<String, Rejection> {
        self.links.retain(|(_, session)| now < session.expires_at);
        let position = self.links.iter().position(|(link, _)| link.matches(token));
        let link = position.and_then(|position| self.links.remove(position));
        let (_, mut session) = link.ok_or(Rejection::InvalidLink)?;
        session.expires_at = now + millis(SESSION_IDLE_TIMEOUT);
        let (value, path) = (session.cookie.expose(), self.base());
        let cookie = format!("{COOKIE_NAME}={value}; Path={path}; HttpOnly; SameSite=Strict");
        self.sessions.push_front(session);
        self.sessions.truncate(MAX_SESSIONS);
        Ok(cookie)
    }

    /// Returns the session of a request, and extends it.
    pub(super) fn authenticate(&mut self, headers: &HeaderMap, now: i64) -> Result<Session, Rejection> {
        self.sessions.retain(|session| now < session.expires_at);
        // Another server on this host can set further cookies with the same name, in any encoding.
        let is_presented = |session: &Session| {
            headers.get_all(COOKIE).iter().any(|header| {
                let header = String::from_utf8_lossy(header.as_bytes());
                let mut cookies = header
                    .split(';')
                    .filter_map(|cookie| cookie.trim().split_once('='));
                cookies.any(|(name, value)| name == COOKIE_NAME && session.cookie.matches(value))
            })
        };
        let session = self.sessions.iter_mut().find(|session| is_presented(session));
        let session = session.ok_or(Rejection::NoSession)?;
        session.expires_at = now + millis(SESSION_IDLE_TIMEOUT);
        Ok(session.clone())
    }
}

impl Session {
    /// Checks that a change was submitted by one of the dashboard's own forms.
    pub(super) fn authorize_change(&self, headers: &HeaderMap, csrf_token: &str) -> Result<(), Rejection> {
        let origin = single_header(headers, ORIGIN).and_then(|origin| origin.strip_prefix("http://"));
        let is_own_origin = origin.is_some() && origin == single_header(headers, HOST);
        if is_own_origin && self.csrf_token.matches(csrf_token) {
            Ok(())
        } else {
            Err(Rejection::Forged)
        }
    }
}

/// Returns the value of a header that occurs exactly once.
fn single_header(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    let mut values = headers.get_all(name).into_iter();
    values.next().filter(|_| values.next().is_none())?.to_str().ok()
}

/// Returns the name in a `Host` header. The port is not checked, because an SSH tunnel may use another one.
fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests;
