//! Parses image references (distribution specification, "Pulling manifests"), including Docker's short forms.

use std::str::FromStr;

use bulkhead_proto::{Digest, limits};

/// The default registry for a reference without one, and its API host.
const DEFAULT_REGISTRY: &str = "docker.io";
const DEFAULT_HOST: &str = "registry-1.docker.io";

/// An image reference: a registry, a repository, and a tag or digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageReference {
    /// The registry's name: `host` or `host:port`.
    pub registry: String,
    /// The path in the registry.
    pub repository: String,
    /// The tag. A digest takes precedence.
    pub tag: String,
    /// The digest that pins the content.
    pub digest: Option<Digest>,
}

/// The text is not a valid image reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected [HOST[:PORT]/]REPOSITORY[:TAG][@sha256:…]")]
pub struct ImageReferenceError;

impl FromStr for ImageReference {
    type Err = ImageReferenceError;

    fn from_str(text: &str) -> Result<Self, ImageReferenceError> {
        if text.len() > limits::MAX_IMAGE_REFERENCE_CHARS {
            return Err(ImageReferenceError);
        }
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => (name, Some(digest.parse().map_err(|_| ImageReferenceError)?)),
            None => (text, None),
        };
        // A colon in the last path component starts the tag. An earlier one belongs to the port.
        let last = name.rfind('/').map_or(0, |at| at + 1);
        let (name, tag) = match name[last..].find(':') {
            Some(at) => (&name[..last + at], &name[last + at + 1..]),
            None => (name, "latest"),
        };
        let hosted = name.split_once('/').filter(|(host, _)| is_host(host));
        let (registry, path) = hosted.unwrap_or((DEFAULT_REGISTRY, name));
        let repository = match (registry, path.contains('/')) {
            (DEFAULT_REGISTRY, false) => format!("library/{path}"),
            _ => path.to_owned(),
        };
        if !repository.split('/').all(is_path_component) || !is_tag(tag) {
            return Err(ImageReferenceError);
        }
        Ok(Self {
            registry: registry.to_owned(),
            repository,
            tag: tag.to_owned(),
            digest,
        })
    }
}

impl ImageReference {
    /// Returns the digest or else the tag, as used in the registry's URL paths.
    pub fn tag_or_digest(&self) -> String {
        self.digest
            .map_or_else(|| self.tag.clone(), |digest| digest.to_string())
    }
}

/// Returns the `host:port` of a registry's API.
pub fn registry_address(registry: &str, plain_http: bool) -> String {
    let host = match registry {
        DEFAULT_REGISTRY => DEFAULT_HOST,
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

/// Returns whether the first component of a name is a registry: it has a dot or a port, or is `localhost`.
fn is_host(part: &str) -> bool {
    let (host, port) = part.rsplit_once(':').unwrap_or((part, "443"));
    let plain = |c: char| c.is_ascii_alphanumeric() || ".-".contains(c);
    let named = part.contains(['.', ':']) || part == "localhost";
    let is_port =
        port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|number| number > 0);
    named && !host.is_empty() && host.chars().all(plain) && is_port
}

/// Returns whether `part` is a valid repository path component: `[a-z0-9]+` with separators in between.
fn is_path_component(part: &str) -> bool {
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
    let end = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    !part.is_empty() && part.chars().all(inner) && part.starts_with(end) && part.ends_with(end)
}

fn is_tag(tag: &str) -> bool {
    let inner = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    (1..=128).contains(&tag.len()) && tag.chars().all(inner) && !tag.starts_with(['.', '-'])
}

/// Returns an image name without the prefixes that Docker omits: `docker.io/library/nginx` becomes `nginx`. A
/// prefix stays if the rest would name another image.
pub fn short_image_name(name: &str) -> &str {
    let reference = name.parse::<ImageReference>();
    ["docker.io/library/", "docker.io/", "library/"]
        .into_iter()
        .filter_map(|prefix| name.strip_prefix(prefix))
        .find(|short| short.parse() == reference)
        .unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_image_name_refers_to_the_same_image() {
        for (name, short) in [
            ("docker.io/library/nginx:1", "nginx:1"),
            ("library/nginx", "nginx"),
            ("docker.io/acme/web:1", "acme/web:1"),
            ("docker.io/library/acme/web", "library/acme/web"),
            ("docker.io/registry.example/web", "docker.io/registry.example/web"),
            ("registry.example/library/web", "registry.example/library/web"),
        ] {
            assert_eq!(short_image_name(name), short);
        }
    }

    #[test]
    fn image_references_follow_docker_conventions() {
        let check = |text: &str, want: Option<(&str, &str, &str)>| {
            let found = text.parse::<ImageReference>().ok();
            let found = found
                .as_ref()
                .map(|reference| (&*reference.registry, &*reference.repository, &*reference.tag));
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
    fn registry_address_has_default_port() {
        for (name, plain, want) in [
            ("docker.io", false, "registry-1.docker.io:443"),
            ("ghcr.io", false, "ghcr.io:443"),
            ("r.example:5000", true, "r.example:5000"),
            ("r.example", true, "r.example:80"),
        ] {
            assert_eq!(registry_address(name, plain), want);
        }
    }
}
