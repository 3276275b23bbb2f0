//! The platforms of nodes and images, such as `linux/arm64`.
//!
//! Architectures have the names that OCI images use. The kernel's names, such as `x86_64`, are accepted as aliases.

use crate::wire;

/// The operating system of every node.
pub const OS: &str = "linux";
/// The CPU architectures for which Bulkhead is built. The cluster stores only these platforms of a
/// multi-platform image.
pub const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];

const ALIASES: [(&str, &str); 5] = [
    ("amd64", "amd64"),
    ("x86_64", "amd64"),
    ("x86-64", "amd64"),
    ("arm64", "arm64"),
    ("aarch64", "arm64"),
];
const MAX_ARCHITECTURE_BYTES: usize = 32;

/// An error for text that does not name a Linux platform.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0:.80}' is not a Linux platform; write linux/amd64 or linux/arm64")]
pub struct PlatformError(String);

/// Returns the OCI name of an architecture. An unknown name is returned unchanged.
pub fn normalize_architecture(name: &str) -> &str {
    let known = ALIASES.iter().find(|(alias, _)| alias.eq_ignore_ascii_case(name));
    known.map_or(name, |(_, architecture)| *architecture)
}

/// Returns the platform for Linux on `architecture`.
pub fn linux(architecture: &str) -> String {
    format!("{OS}/{architecture}")
}

/// Parses `linux[/ARCHITECTURE[/VARIANT]]` or a known architecture, and returns `linux/ARCHITECTURE`. Returns an
/// empty string for `linux`, which every node matches. The CPU variant is dropped, because nodes do not report it.
pub fn parse(text: &str) -> Result<String, PlatformError> {
    let is_name = |name: &str| {
        (1..=MAX_ARCHITECTURE_BYTES).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    let lowercase = text.to_ascii_lowercase();
    let parts: Vec<&str> = lowercase.split('/').map(normalize_architecture).collect();
    match parts[..] {
        [OS] => Ok(String::new()),
        [architecture] if ARCHITECTURES.contains(&architecture) => Ok(linux(architecture)),
        [OS, architecture] | [OS, architecture, _] if is_name(architecture) => Ok(linux(architecture)),
        _ => Err(PlatformError(text.to_owned())),
    }
}

impl wire::Node {
    /// Returns the architecture that the node reports, or an empty string if it has not reported one.
    pub fn architecture(&self) -> &str {
        let description = self.description.as_ref();
        description.map_or("", |description| {
            normalize_architecture(&description.architecture)
        })
    }
}

impl wire::Image {
    /// Returns the single-platform images that this image consists of. A single-platform image returns
    /// itself.
    pub fn platform_images(&self) -> &[Self] {
        if self.manifests.is_empty() {
            std::slice::from_ref(self)
        } else {
            &self.manifests
        }
    }

    /// Returns the platforms for which the image is built.
    pub fn platforms(&self) -> Vec<String> {
        let architectures = self.platform_images().iter().map(|image| &*image.architecture);
        architectures.filter(|name| !name.is_empty()).map(linux).collect()
    }

    /// Returns the single-platform image that runs on `architecture`. An image whose architecture was not recorded
    /// runs on all of them.
    pub fn for_architecture(&self, architecture: &str) -> Option<&Self> {
        let mut images = self.platform_images().iter();
        images.find(|image| image.architecture.is_empty() || image.architecture == architecture)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platform_in_any_docker_spelling_is_normalized() {
        for (text, expected) in [
            ("linux/amd64", "linux/amd64"),
            ("Linux/x86_64", "linux/amd64"),
            ("linux/arm64/v8", "linux/arm64"),
            ("aarch64", "linux/arm64"),
            ("linux/arm/v7", "linux/arm"),
            ("linux", ""),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn malformed_or_non_linux_platform_is_rejected() {
        for text in [
            "",
            "windows",
            "windows/amd64",
            "wasi/wasm",
            "linux/",
            "linux/a b",
            "linux/arm/v7/x",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
