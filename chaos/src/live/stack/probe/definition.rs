//! Parses the value of `--probe`: a URL, or a YAML map that describes an HTTP request or a command.
//!
//! Headers and bodies may hold credentials, so a probe is displayed without them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::Context as _;
use bulkhead_platform::external_tls::TrustAnchor;
use http::header::HOST;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

use crate::live::stack::check;

/// The headers whose values a report may show.
const PUBLIC_HEADERS: [&str; 4] = ["accept", "content-type", "host", "user-agent"];

/// An action that is repeated during a run, to measure the stack's availability.
#[derive(Clone, Debug)]
pub(crate) enum Probe {
    Http(Box<HttpProbe>),
    /// A shell command, which must exit with 0.
    Command(String),
}

/// The request of a probe.
#[derive(Clone, Debug)]
pub(crate) struct HttpProbe {
    pub(super) uri: Uri,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) method: Method,
    /// The headers, including `Host`.
    pub(super) headers: HeaderMap,
    pub(super) body: String,
    /// For HTTPS, the `HOST:PORT` for which the server's certificate must be valid, and the trusted CAs.
    pub(super) tls: Option<(String, TrustAnchor)>,
}

/// The keys of a probe's YAML form.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ProbeKeys {
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    method: Option<String>,
    headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ca: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    command: Option<String>,
}

impl FromStr for Probe {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let variable = |name: &str| std::env::var_os(name)?.into_string().ok();
        Self::parse(text, &variable).map_err(|error| format!("{error:#}"))
    }
}

impl Probe {
    /// If a word of the command line is a probe with literal text in a header or body, returns it with a variable in place of the value.
    /// A shell expands `${NAME}` in double quotes, so the value may be a credential even if the user has not typed it.
    pub(crate) fn redact_argument(word: &str) -> Option<String> {
        let text = word.strip_prefix("--probe=").unwrap_or(word);
        let flag = word.strip_suffix(text)?;
        let mut keys: ProbeKeys = serde_saphyr::from_str(text).ok()?;
        let mut has_changed = false;
        for (name, value) in &mut keys.headers {
            if has_literal_text(value) && !PUBLIC_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
                *value = format!("${{{}}}", name.to_ascii_uppercase().replace('-', "_"));
                has_changed = true;
            }
        }
        if let Some(body) = keys.body.as_mut().filter(|body| has_literal_text(body)) {
            *body = "${BODY}".to_owned();
            has_changed = true;
        }
        has_changed.then(|| format!("{flag}{}", serde_json::to_string(&keys).unwrap_or_default()))
    }

    /// Parses a probe. `variable` returns the value of an environment variable.
    fn parse(text: &str, variable: &dyn Fn(&str) -> Option<String>) -> anyhow::Result<Self> {
        let mut keys: ProbeKeys = if text.trim_start().starts_with('{') {
            // The lines after the first quote the probe.
            serde_saphyr::from_str(text).map_err(|error| {
                anyhow::anyhow!("{}", error.to_string().lines().next().unwrap_or_default())
            })?
        } else {
            ProbeKeys {
                url: Some(text.to_owned()),
                ..ProbeKeys::default()
            }
        };
        let Some(command) = keys.command.take() else {
            return Ok(Self::Http(Box::new(HttpProbe::new(keys, variable)?)));
        };
        anyhow::ensure!(
            keys == ProbeKeys::default(),
            "a probe with `command` has no other key"
        );
        anyhow::ensure!(!command.trim().is_empty(), "`command` is empty");
        check::validate(&command)?;
        Ok(Self::Command(command))
    }
}

impl HttpProbe {
    fn new(keys: ProbeKeys, variable: &dyn Fn(&str) -> Option<String>) -> anyhow::Result<Self> {
        const EXPECTED: &str = "expected a URL like http://localhost:8080/health";
        let url = keys.url.context("a probe needs `url` or `command`")?;
        let uri: Uri = url.parse().ok().context(EXPECTED)?;
        let (is_https, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => anyhow::bail!(EXPECTED),
        };
        let authority = uri.authority().context(EXPECTED)?;
        anyhow::ensure!(
            !authority.as_str().contains('@'),
            "a probe's URL cannot contain a user name or password; set the header Authorization"
        );
        let host = authority.host().to_owned();
        let port = match authority.port_u16() {
            Some(port) => port,
            None if authority.as_str() == host => default_port,
            None => anyhow::bail!("the port must be between 1 and 65535"),
        };

        let mut headers = HeaderMap::new();
        headers.insert(HOST, HeaderValue::from_str(authority.as_str())?);
        for (name, value) in &keys.headers {
            let invalid = || format!("the header {name} is invalid");
            let mut value = HeaderValue::from_str(&expand(value, variable)?).with_context(invalid)?;
            value.set_sensitive(true);
            headers.try_insert(HeaderName::from_str(name).with_context(invalid)?, value)?;
        }
        let anchor = match &keys.ca {
            None => is_https.then(TrustAnchor::system),
            Some(_) if !is_https => anyhow::bail!("`ca` needs an https:// URL"),
            Some(path) => {
                let unreadable = || format!("could not read a PEM certificate from {}", path.display());
                let certificate = CertificateDer::from_pem_file(path).with_context(unreadable)?;
                Some(TrustAnchor::from_der(&certificate)?)
            }
        };
        let server = Authority::try_from(headers[HOST].as_bytes()).context("the header Host is invalid")?;
        let tls = anchor.map(|anchor| (format!("{}:{port}", server.host()), anchor));
        let method = keys
            .method
            .unwrap_or_else(|| "GET".to_owned())
            .to_ascii_uppercase();
        Ok(Self {
            method: Method::from_str(&method).context("`method` is invalid")?,
            body: expand(&keys.body.unwrap_or_default(), variable)?,
            uri,
            host,
            port,
            headers,
            tls,
        })
    }
}

/// Returns whether `value` is anything but one variable, which may follow a common authentication scheme.
fn has_literal_text(value: &str) -> bool {
    let credential = value
        .strip_prefix("Bearer ")
        .or_else(|| value.strip_prefix("Basic "))
        .unwrap_or(value);
    let name = credential
        .strip_prefix("${")
        .and_then(|rest| rest.strip_suffix('}'));
    name.is_none_or(|name| name.contains('}'))
}

/// Replaces each `${NAME}` with an environment variable, so that a credential need not be an argument.
fn expand(text: &str, variable: &dyn Fn(&str) -> Option<String>) -> anyhow::Result<String> {
    let (mut expanded, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once("${") {
        let (name, after) = after.split_once('}').context("a variable has no closing brace")?;
        let value = variable(name).with_context(|| format!("the environment variable {name} is not set"))?;
        expanded.extend([before, value.as_str()]);
        rest = after;
    }
    expanded.push_str(rest);
    Ok(expanded)
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(probe) if probe.method == Method::GET => write!(f, "{}", probe.uri),
            Self::Http(probe) => write!(f, "{} {}", probe.method, probe.uri),
            Self::Command(command) => f.write_str(command),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> anyhow::Result<Probe> {
        Probe::parse(text, &|name| (name == "TOKEN").then(|| "hunter2".to_owned()))
    }

    fn http(text: &str) -> Box<HttpProbe> {
        match parse(text).expect(text) {
            Probe::Http(probe) => probe,
            Probe::Command(_) => panic!("{text} is a command"),
        }
    }

    #[test]
    fn probe_url_has_the_default_port_of_its_scheme() {
        for (text, expected) in [
            ("http://localhost:8080/health?full=1", ("localhost", 8080, false)),
            ("http://127.0.0.1", ("127.0.0.1", 80, false)),
            ("https://localhost/", ("localhost", 443, true)),
        ] {
            let probe = http(text);
            assert_eq!((probe.host.as_str(), probe.port, probe.tls.is_some()), expected);
        }
    }

    #[test]
    fn probe_takes_a_header_from_the_environment_and_does_not_show_it() {
        let text = "{url: 'https://localhost:8443/votes', method: post, body: cats, \
                    headers: {Host: shop.example, Authorization: 'Bearer ${TOKEN}'}}";
        let probe = http(text);
        assert_eq!(probe.headers["authorization"], "Bearer hunter2");
        assert_eq!(probe.tls.as_ref().expect("HTTPS").0, "shop.example:8443");
        assert!(!format!("{probe:?}").contains("hunter2"));
        assert_eq!(
            Probe::Http(probe).to_string(),
            "POST https://localhost:8443/votes"
        );
    }

    #[test]
    fn literal_header_becomes_a_variable_in_the_command_that_repeats_a_run() {
        let text = "{url: 'http://localhost/', headers: {Host: shop, Token: hunter2}}";
        let redacted = Probe::redact_argument(text).expect("a literal header");
        assert!(!redacted.contains("hunter2"), "{redacted}");
        assert_eq!(http(&redacted).headers, http(text).headers);
        assert_eq!(
            Probe::redact_argument(&format!("--probe={text}")),
            Some(format!("--probe={redacted}"))
        );
        for word in ["--probe", "http://localhost/", redacted.as_str()] {
            assert_eq!(Probe::redact_argument(word), None);
        }
    }

    #[test]
    fn body_takes_variables_and_a_literal_one_is_not_in_the_command_that_repeats_a_run() {
        let text = "{url: 'http://localhost/', method: POST, body: 'password=${TOKEN}'}";
        assert_eq!(http(text).body, "password=hunter2");
        assert!(
            !Probe::redact_argument(text)
                .expect("literal text")
                .contains("password")
        );
        let redacted = Probe::redact_argument(&text.replace("${TOKEN}", "hunter2")).expect("a literal body");
        assert!(
            redacted.contains("${BODY}") && !redacted.contains("hunter2"),
            "{redacted}"
        );
    }

    #[test]
    fn literal_text_beside_a_variable_is_not_in_the_command_that_repeats_a_run() {
        let probe = |value: &str| {
            format!("{{url: 'http://localhost/', headers: {{Cookie: '{value}'}}, body: '{value}'}}")
        };
        for value in [
            "session=hunter2; csrf=${X}",
            "${X}hunter2${Y}",
            "Bearer hunter2${X}",
            "hunter2 ${X}",
        ] {
            let redacted = Probe::redact_argument(&probe(value)).expect(value);
            assert!(!redacted.contains("hunter2"), "{redacted}");
        }
        for value in ["${X}", "Bearer ${X}"] {
            assert_eq!(Probe::redact_argument(&probe(value)), None);
        }
    }

    #[test]
    fn invalid_probe_is_rejected() {
        assert_eq!(
            parse("{command: pgbench -t 1}").expect("a command").to_string(),
            "pgbench -t 1"
        );
        for text in [
            "http://localhost:80800/",
            "localhost:8080",
            "http://admin:secret@localhost/",
            "{}",
            "{command: 'true', method: POST}",
            "{url: 'http://localhost/', mehtod: POST}",
            "{url: 'http://localhost/', method: 'A B'}",
            "{url: 'http://localhost/', ca: ca.pem}",
            "{url: 'https://localhost/', ca: no-such-file.pem}",
            "{url: 'http://localhost/', headers: {A: '${UNSET}'}}",
        ] {
            parse(text).expect_err(text);
        }
    }
}
