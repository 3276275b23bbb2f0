//! Names of images as people write them, and where they lead (distribution specification, "Pulling manifests"; the short forms are
//! Docker's).

use std::str::FromStr;

use bulkhead_proto::{Digest, limits};

/// The registry that a name without one means, and where it answers.
pub(crate) const DEFAULT: &str = "docker.io";
const DEFAULT_HOST: &str = "registry-1.docker.io";

/// Where an image is: a registry, a repository in it, and a tag or digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reference {
    /// As people call the registry: `host`, or `host:port`.
    pub(crate) registry: String,
    /// The path in the registry.
    pub(crate) repository: String,
    /// The tag; a digest stands above it.
    pub(crate) tag: String,
    /// The one content that is meant.
    pub(crate) digest: Option<Digest>,
}

/// A text that names no image of a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is not [HOST[:PORT]/]REPOSITORY[:TAG][@sha256:…]")]
pub(crate) struct ReferenceError;

impl FromStr for Reference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        if text.len() > limits::IMAGE_REFERENCE_CHARS {
            return Err(ReferenceError);
        }
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => (name, Some(digest.parse().map_err(|_| ReferenceError)?)),
            None => (text, None),
        };
        // A colon in the last part is a tag's, one before it a port's.
        let last = name.rfind('/').map_or(0, |at| at + 1);
        let (name, tag) = match name[last..].find(':') {
            Some(at) => (&name[..last + at], &name[last + at + 1..]),
            None => (name, "latest"),
        };
        let hosted = name.split_once('/').filter(|(host, _)| is_host(host));
        let (registry, path) = hosted.unwrap_or((DEFAULT, name));
        let repository = match (registry, path.contains('/')) {
            (DEFAULT, false) => format!("library/{path}"),
            _ => path.to_owned(),
        };
        if !repository.split('/').all(is_part) || !is_tag(tag) {
            return Err(ReferenceError);
        }
        Ok(Self {
            registry: registry.to_owned(),
            repository,
            tag: tag.to_owned(),
            digest,
        })
    }
}

impl Reference {
    /// The tag or digest, as the registry's paths have it.
    pub(crate) fn content(&self) -> String {
        self.digest.map_or_else(|| self.tag.clone(), |it| it.to_string())
    }
}

/// Where a registry of this name answers: `host:port`.
pub(crate) fn address(registry: &str, plain_http: bool) -> String {
    let host = match registry {
        DEFAULT => DEFAULT_HOST,
        other => other,
    };
    let port = host.rsplit_once(':').map(|(_, port)| port);
    let has_port = port.is_some_and(|port| port.bytes().all(|b| b.is_ascii_digit()));
    match (has_port, plain_http) {
        (true, _) => host.to_owned(),
        (false, true) => format!("{host}:80"),
        (false, false) => format!("{host}:443"),
    }
}

/// Whether the first part of a name is a registry's: only those have dots or a port.
fn is_host(part: &str) -> bool {
    let (host, port) = part.rsplit_once(':').unwrap_or((part, "443"));
    let plain = |c: char| c.is_ascii_alphanumeric() || ".-".contains(c);
    let named = part.contains(['.', ':']) || part == "localhost";
    let is_port = port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|it| it > 0);
    named && !host.is_empty() && host.chars().all(plain) && is_port
}

/// `[a-z0-9]+` with single separators between, as the specification has it.
fn is_part(part: &str) -> bool {
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
    let end = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    !part.is_empty() && part.chars().all(inner) && part.starts_with(end) && part.ends_with(end)
}

fn is_tag(tag: &str) -> bool {
    let inner = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    (1..=128).contains(&tag.len()) && tag.chars().all(inner) && !tag.starts_with(['.', '-'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_lead_where_people_expect() {
        let check = |text: &str, want: Option<(&str, &str, &str)>| {
            let found = text.parse::<Reference>().ok();
            let found = found
                .as_ref()
                .map(|it| (&*it.registry, &*it.repository, &*it.tag));
            assert_eq!(found, want, "{text}");
        };
        check("nginx", Some(("docker.io", "library/nginx", "latest")));
        check("postgres:16", Some(("docker.io", "library/postgres", "16")));
        check(
            "grafana/grafana",
            Some(("docker.io", "grafana/grafana", "latest")),
        );
        check("docker.io/nginx:1", Some(("docker.io", "library/nginx", "1")));
        check("ghcr.io/a/b/c:x", Some(("ghcr.io", "a/b/c", "x")));
        check("r.example:5000/web", Some(("r.example:5000", "web", "latest")));
        check("localhost/web:1", Some(("localhost", "web", "1")));
        check("127.0.0.1:5000/web:1", Some(("127.0.0.1:5000", "web", "1")));
        let digest = format!("sha256:{}", "a".repeat(64));
        check(
            &format!("web:1@{digest}"),
            Some(("docker.io", "library/web", "1")),
        );
        for bad in [
            "",
            "Web",
            "a//b",
            "a/../b",
            "a/b:",
            "a:b:c",
            "r.example:5000/",
            "web@sha256:1",
            "a b",
            "a?b",
            "-a",
            "a/-",
        ] {
            check(bad, None);
        }
    }

    #[test]
    fn a_registry_answers_at_its_port() {
        for (name, plain, want) in [
            ("docker.io", false, "registry-1.docker.io:443"),
            ("ghcr.io", false, "ghcr.io:443"),
            ("r.example:5000", true, "r.example:5000"),
            ("r.example", true, "r.example:80"),
        ] {
            assert_eq!(address(name, plain), want);
        }
    }
}
