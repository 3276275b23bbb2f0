//! The paths of TUF targets, and the path patterns with which they are delegated.
//!
//! | path | meaning |
//! |---|---|
//! | `images/REGISTRY/REPOSITORY/TAG` | the digest that the tag currently stands for |
//! | `images/REGISTRY/REPOSITORY/@DIGEST` | the image may run |
//! | `services/NAME/@DIGEST` | the service definition may run |
//! | `volumes/NAME/@DIGEST` | the tar archive may fill a new volume of this name |
//! | `volumes/NAME/CONTENT/TERMS` | one worker may fill one new volume of this name, until a given time |
//! | `volumes/NAME/stack-STACK` | the key of this stack may sign uses of the volume |
//! | `volumes/NAME/replicated` | nodes may replicate the volume |
//! | `os/NAME/@DIGEST` | machines may boot the OS image |
//! | `os/NAME/@DIGEST/disk.img` | the digest of that image's bootable disk |
//! | `policy.json` | the [`TrustPolicy`](crate::TrustPolicy), which is never delegated |
//!
//! The paths of a stack's content start with `stacks/STACK/`. The functions here take the empty string for content that
//! belongs to no stack. A `*` in a TUF pattern does not match `/`, so the slashes of a repository are written as `+`.

use bulkhead_oci::{ImageReference, ImageReferenceError};
use bulkhead_proto::wire::VolumePermit;
use bulkhead_proto::{Digest, NodeId, stack_name};

use crate::document::format_time;

/// The TUF target path of the trust policy.
pub const POLICY: &str = "policy.json";
/// The start of the TUF target paths of OS images.
pub const OS_PREFIX: &str = "os/";

/// The TUF path patterns that match all images and service definitions, relative to a stack's path prefix.
/// The first segment of a path names the kind of target, so a new kind with three or four segments needs no
/// new delegation.
const CONTENT_PATTERNS: [&str; 2] = ["*/*/*", "*/*/*/*"];

/// Returns the TUF target path that records which digest the tag of `image` refers to.
pub fn image_tag(stack: &str, image: &ImageReference) -> String {
    format!("{}images/{}/{}", prefix(stack), repository(image), image.tag)
}

/// Returns the TUF target path that must be signed before an image with this repository name and digest may
/// run.
pub fn image_digest(stack: &str, image: &ImageReference, digest: Digest) -> String {
    format!("{}images/{}/@{digest}", prefix(stack), repository(image))
}

/// Returns the TUF target path that must be signed before `service` may run the service definition with this
/// digest.
pub fn service_definition(stack: &str, service: &str, digest: Digest) -> String {
    format!("{}services/{service}/@{digest}", prefix(stack))
}

/// Returns the TUF target path that must be signed before the tar archive with this digest may fill `volume`.
pub fn volume_archive(stack: &str, volume: &str, digest: Digest) -> String {
    format!("{}volumes/{volume}/@{digest}", prefix(stack))
}

/// Returns the TUF target path that must be signed before `node` may fill `volume` once, with the tar archive that has the
/// digest `archive`, or else with any archive.
pub fn volume_permit(
    stack: &str,
    volume: &str,
    node: NodeId,
    archive: Option<Digest>,
    permit: VolumePermit,
) -> String {
    let content = archive.map_or_else(|| "any-content".to_owned(), |digest| format!("@{digest}"));
    permit_path(stack, volume, node, &content, permit)
}

/// Like [`volume_permit`], for the restic snapshot whose ID starts with `snapshot`. An empty ID allows any content.
pub fn restore_permit(
    stack: &str,
    volume: &str,
    node: NodeId,
    snapshot: &str,
    permit: VolumePermit,
) -> String {
    match snapshot {
        "" => volume_permit(stack, volume, node, None, permit),
        id => permit_path(stack, volume, node, &format!("snapshot-{id}"), permit),
    }
}

fn permit_path(stack: &str, volume: &str, node: NodeId, content: &str, permit: VolumePermit) -> String {
    let (expiry, serial) = (format_time(permit.expires_at), permit.serial);
    format!(
        "{}volumes/{volume}/{content}/once-on-{node}-until-{expiry}-{serial}",
        prefix(stack)
    )
}

/// Returns when the permit at `path` expires, or `None` if `path` is not the result of [`volume_permit`].
pub(crate) fn permit_expiry_ms(path: &str) -> Option<i64> {
    let segments = Vec::from_iter(path.split('/'));
    let (["volumes", _, _, terms] | ["stacks", _, "volumes", _, _, terms]) = segments[..] else {
        return None;
    };
    let (_node, rest) = terms.strip_prefix("once-on-")?.split_once("-until-")?;
    let (expiry, _serial) = rest.rsplit_once('-')?;
    Some(expiry.parse::<tuf_jiff::Timestamp>().ok()?.as_millisecond())
}

/// Returns the TUF target path that lets the key of `stack` sign uses of `volume`. It belongs to the stack in the prefix
/// of the volume's name.
pub fn volume_access(stack: &str, volume: &str) -> String {
    let owner = stack_name::prefix(volume).unwrap_or_default();
    format!("{}volumes/{volume}/stack-{stack}", prefix(owner))
}

/// Returns the TUF target path that lets nodes replicate `volume`. It belongs to the stack in the prefix of the volume's name.
pub fn volume_replication(volume: &str) -> String {
    let owner = stack_name::prefix(volume).unwrap_or_default();
    format!("{}volumes/{volume}/replicated", prefix(owner))
}

/// Returns the stack that `path` gives access to a volume, or `None` if `path` is not the result of [`volume_access`].
pub fn stack_with_volume_access(path: &str) -> Option<&str> {
    let segments = Vec::from_iter(path.split('/'));
    let (["volumes", _, access] | ["stacks", _, "volumes", _, access]) = segments[..] else {
        return None;
    };
    access.strip_prefix("stack-")
}

/// Returns the TUF target path that must be signed before a machine may boot the OS image with this name and digest.
/// OS images belong to no stack, so neither a stack's role nor a publisher rule covers the path.
pub fn os_image(name: &str, digest: Digest) -> String {
    format!("{OS_PREFIX}{name}/@{digest}")
}

/// Returns the TUF target path that records the digest of the bootable disk of the OS image at `image_path`.
pub(crate) fn os_disk(image_path: &str) -> String {
    format!("{image_path}/disk.img")
}

/// Returns the TUF path patterns that match all images and service definitions of `stack`.
pub fn stack_patterns(stack: &str) -> Vec<String> {
    CONTENT_PATTERNS
        .map(|pattern| format!("{}{pattern}", prefix(stack)))
        .into()
}

/// Returns the TUF path patterns that match all images and service definitions in the cluster. They do not
/// match the trust policy.
pub fn cluster_patterns() -> Vec<String> {
    [stack_patterns(""), stack_patterns("*")].concat()
}

/// Returns the TUF path patterns that match all images from the given image repositories, in any stack.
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

/// Returns whether the pattern `repositories`, such as `registry.example/acme/*`, matches the repository of
/// `image`. See [`repository_patterns`] for the syntax.
pub fn includes_repository(repositories: &str, image: &ImageReference) -> bool {
    let name = repository(image);
    repository_pattern(repositories).is_ok_and(|pattern| match pattern.strip_suffix('*') {
        Some(stem) => name.starts_with(stem),
        None => name == pattern,
    })
}

/// Returns whether `name` stays within one segment of a TUF target path.
///
/// With a slash, a signature for one kind of content could count for another. A space or a line break would end the path in
/// a signing prompt, or in a worker's list of what it has run before.
pub(crate) fn is_one_segment(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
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

/// Returns an image's repository in the canonical form `REGISTRY/REPOSITORY`, which is the same for all
/// spellings of its name.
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
