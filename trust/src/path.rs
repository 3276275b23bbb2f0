//! The paths of targets, and the patterns that delegate them.
//!
//! | path | meaning |
//! |---|---|
//! | `images/REGISTRY/REPOSITORY/TAG` | the digest that the tag currently stands for |
//! | `images/REGISTRY/REPOSITORY/@DIGEST` | the image may run |
//! | `services/NAME/@DIGEST` | the service definition may run |
//! | `policy.json` | the [`TrustPolicy`](crate::TrustPolicy), which is never delegated |
//!
//! The paths of a stack's content start with `stacks/STACK/`. The functions here take the empty string for content that
//! belongs to no stack. A `*` in a TUF pattern does not match `/`, so the slashes of a repository are written as `+`.

use bulkhead_oci::{ImageReference, ImageReferenceError};
use bulkhead_proto::Digest;

/// The path of the trust policy.
pub const POLICY: &str = "policy.json";

/// The patterns for each kind of signed content, relative to the prefix of a stack. The first segment names the kind, so
/// a kind whose paths have three or four segments needs no new delegation.
const CONTENT_PATTERNS: [&str; 2] = ["*/*/*", "*/*/*/*"];

/// Returns the path that says which digest the tag of `image` stands for.
pub fn image_tag(stack: &str, image: &ImageReference) -> String {
    format!("{}images/{}/{}", prefix(stack), repository(image), image.tag)
}

/// Returns the path that allows the repository of `image` to run with this manifest or index digest.
pub fn image_digest(stack: &str, image: &ImageReference, digest: Digest) -> String {
    format!("{}images/{}/@{digest}", prefix(stack), repository(image))
}

/// Returns the path that allows `service` to run the definition with this digest.
pub fn service_definition(stack: &str, service: &str, digest: Digest) -> String {
    format!("{}services/{service}/@{digest}", prefix(stack))
}

/// Returns the patterns that match all content of `stack`.
pub fn stack_patterns(stack: &str) -> Vec<String> {
    CONTENT_PATTERNS
        .map(|pattern| format!("{}{pattern}", prefix(stack)))
        .into()
}

/// Returns the patterns that match all content of the cluster, except the policy.
pub fn cluster_patterns() -> Vec<String> {
    [stack_patterns(""), stack_patterns("*")].concat()
}

/// Returns the patterns that match all images of some repositories, in any stack.
///
/// `repositories` is an image name without a tag, such as `nginx`. It may end with `*`, as in `registry.example/acme/*`.
///
/// # Errors
/// Fails if `repositories` has a tag, a digest or any other wildcard.
pub fn repository_patterns(repositories: &str) -> Result<Vec<String>, ImageReferenceError> {
    let pattern = repository_pattern(repositories)?;
    Ok(["", "*"]
        .map(|stack| format!("{}images/{pattern}/*", prefix(stack)))
        .into())
}

/// Returns whether `repositories`, in the syntax of [`repository_patterns`], includes the repository of `image`.
pub fn includes_repository(repositories: &str, image: &ImageReference) -> bool {
    let name = repository(image);
    repository_pattern(repositories).is_ok_and(|pattern| match pattern.strip_suffix('*') {
        Some(stem) => name.starts_with(stem),
        None => name == pattern,
    })
}

fn repository_pattern(repositories: &str) -> Result<String, ImageReferenceError> {
    // A letter stands in for the wildcard, so that patterns and names are normalized by the same parser.
    let stem = repositories.strip_suffix('*');
    let name = stem.map_or_else(|| repositories.to_owned(), |stem| format!("{stem}x"));
    if name.contains('@') {
        return Err(ImageReferenceError);
    }
    let mut pattern = repository(&format!("{name}:tag").parse()?);
    if stem.is_some() {
        pattern.replace_range(pattern.len() - 1.., "*");
    }
    Ok(pattern)
}

fn prefix(stack: &str) -> String {
    match stack {
        "" => String::new(),
        _ => format!("stacks/{stack}/"),
    }
}

/// Returns `REGISTRY/REPOSITORY`, with one spelling for all names of the same repository.
fn repository(image: &ImageReference) -> String {
    let registry = image.registry.to_ascii_lowercase();
    let repository = image.repository.replace('/', "+");
    match registry.strip_suffix(":443").unwrap_or(&registry) {
        "docker.io" | "index.docker.io" | "registry-1.docker.io" | "registry.hub.docker.com" => {
            let namespace = if repository.contains('+') { "" } else { "library+" };
            format!("docker.io/{namespace}{repository}")
        }
        registry => format!("{registry}/{repository}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_docker_hub_image_has_the_same_tuf_target_path() {
        for name in [
            "nginx",
            "library/nginx",
            "docker.io/nginx:latest",
            "index.docker.io/nginx",
            "registry-1.docker.io:443/library/nginx",
        ] {
            let image = name.parse().expect("a valid name");
            assert_eq!(
                image_tag("", &image),
                "images/docker.io/library+nginx/latest",
                "{name}"
            );
        }
    }

    #[test]
    fn repository_pattern_is_normalized_like_an_image_name() {
        for (repositories, expected) in [
            ("nginx", "images/docker.io/library+nginx/*"),
            ("acme/*", "images/docker.io/acme+*/*"),
            ("registry.example:5000/*", "images/registry.example:5000/*/*"),
        ] {
            assert_eq!(
                repository_patterns(repositories).expect("a valid pattern")[0],
                expected
            );
        }
        for invalid in ["nginx:1", "*/app", "a*b", "acme/[a-z]"] {
            assert!(repository_patterns(invalid).is_err(), "{invalid}");
        }
    }
}
