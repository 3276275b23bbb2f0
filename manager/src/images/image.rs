//! Parses and checks the manifest and the config of an image.
//!
//! Follows the OCI image specification 1.1 (manifest.md and config.md). Unknown fields are ignored, as the
//! specification allows. A descriptor's `urls` are never followed.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{HealthCheck, Image, ImageConfig, ImageLayer};
use bulkhead_proto::{Digest, limits, signal};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::BlobError;

/// The OCI media types and their Docker predecessors (distribution specification, "Appendix: Compatibility").
const MANIFEST_MEDIA_TYPES: [&str; 2] = [
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
];
const CONFIG_MEDIA_TYPES: [&str; 2] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
];
const LAYER_MEDIA_TYPES: [&str; 4] = [
    "application/vnd.oci.image.layer.v1.tar",
    "application/vnd.oci.image.layer.v1.tar+gzip",
    "application/vnd.oci.image.layer.v1.tar+zstd",
    "application/vnd.docker.image.rootfs.diff.tar.gzip",
];

/// The architecture of this build, under the Go name that OCI uses.
const ARCHITECTURE: &str = match std::env::consts::ARCH.as_bytes() {
    b"x86_64" => "amd64",
    b"aarch64" => "arm64",
    _ => "unknown",
};

/// Maximum length of a path in an image's config.
const MAX_PATH_BYTES: usize = 4_096;

/// The reason why an image is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// A blob is missing or corrupt.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// A descriptor's size differs from the blob or from another descriptor.
    #[error("size mismatch for {digest}: expected {size} bytes, found {found}")]
    Size {
        /// The blob.
        digest: Digest,
        /// The size in the descriptor.
        size: u64,
        /// The actual size, or the size in another descriptor.
        found: u64,
    },
    /// A manifest, index or config exceeds the size limit.
    #[error("the {what} has {size} bytes; the limit is {}", limits::MAX_MANIFEST_BYTES)]
    TooLarge {
        /// The kind of document.
        what: &'static str,
        /// The size in bytes.
        size: u64,
    },
    /// A document cannot be parsed.
    #[error("the {what} is not valid: {reason}")]
    Malformed {
        /// The kind of document.
        what: &'static str,
        /// The parser's error message.
        reason: String,
    },
    /// The image is valid, but this cluster cannot run it.
    #[error("the image is not supported: {0}")]
    Unsupported(String),
}

fn unsupported(reason: impl Into<String>) -> ImageError {
    ImageError::Unsupported(reason.into())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: String,
    size: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManifestFile {
    schema_version: u32,
    media_type: Option<String>,
    config: Descriptor,
    layers: Vec<Descriptor>,
}

/// Returns a manifest's declared media type. Defaults to the OCI type, because older OCI tools omit it.
pub(super) fn media_type(manifest: &[u8]) -> String {
    let file = serde_json::from_slice::<ManifestFile>(manifest).ok();
    let declared = file.and_then(|parsed| parsed.media_type);
    declared.unwrap_or_else(|| MANIFEST_MEDIA_TYPES[0].to_owned())
}

#[derive(Deserialize)]
struct ConfigFile {
    // Not a flattened `Platform`: serde would then keep all unknown fields in memory instead of skipping them.
    os: String,
    architecture: String,
    config: Option<ExecutionConfig>,
    rootfs: RootFs,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct ExecutionConfig {
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    env: Option<Vec<String>>,
    user: Option<String>,
    working_dir: Option<String>,
    stop_signal: Option<String>,
    volumes: Option<BTreeMap<String, IgnoredAny>>,
    exposed_ports: Option<BTreeMap<String, IgnoredAny>>,
    healthcheck: Option<Healthcheck>,
    shell: Option<Vec<String>>,
}

/// Docker's health check extension to the specification. Durations are in nanoseconds.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Healthcheck {
    test: Option<Vec<String>>,
    interval: Option<i64>,
    timeout: Option<i64>,
    start_period: Option<i64>,
    start_interval: Option<i64>,
    retries: Option<i64>,
}

#[derive(Deserialize)]
struct RootFs {
    #[serde(rename = "type")]
    kind: String,
    diff_ids: Vec<String>,
}

#[derive(Deserialize)]
struct Platform {
    os: String,
    architecture: String,
}

impl Platform {
    fn is_supported(&self) -> bool {
        self.os == "linux" && self.architecture == ARCHITECTURE
    }
}

fn unsupported_platform<'a>(platforms: impl IntoIterator<Item = &'a Platform>) -> ImageError {
    let name =
        |platform: &Platform| format!("{}/{}", truncate(&platform.os), truncate(&platform.architecture));
    let names = Vec::from_iter(platforms.into_iter().map(name)).join(", ");
    unsupported(format!(
        "it is built for {names}, but this cluster runs linux/{ARCHITECTURE}"
    ))
}

/// Rejects a document that exceeds the size limit.
pub(super) fn check_size(what: &'static str, size: u64) -> Result<(), ImageError> {
    match size > limits::MAX_MANIFEST_BYTES as u64 {
        true => Err(ImageError::TooLarge { what, size }),
        false => Ok(()),
    }
}

fn malformed(what: &'static str, error: impl ToString) -> ImageError {
    let reason = error.to_string();
    ImageError::Malformed { what, reason }
}

fn read<T: serde::de::DeserializeOwned>(what: &'static str, content: &[u8]) -> Result<T, ImageError> {
    check_size(what, content.len() as u64)?;
    serde_json::from_slice(content).map_err(|error| malformed(what, error))
}

fn digest(what: &'static str, text: &str) -> Result<Digest, ImageError> {
    text.parse().map_err(|error| malformed(what, error))
}

/// Checks a manifest. Returns the digest of the config, and the image as far as the manifest describes it.
pub(super) fn parse(manifest: Digest, content: &[u8]) -> Result<(Digest, Image), ImageError> {
    let file: ManifestFile = read("manifest", content)?;
    if file.schema_version != 2
        || file
            .media_type
            .is_some_and(|kind| !MANIFEST_MEDIA_TYPES.contains(&&*kind))
    {
        return Err(unsupported(
            "its manifest is not an OCI or Docker manifest with schema version 2",
        ));
    }
    if !CONFIG_MEDIA_TYPES.contains(&&*file.config.media_type) {
        let kind = truncate(&file.config.media_type);
        return Err(unsupported(format!("its config has the media type '{kind}'")));
    }
    check_size("config", file.config.size)?;
    let count = file.layers.len();
    let most = limits::MAX_IMAGE_LAYERS;
    if !(1..=most).contains(&count) {
        let reason = format!("it has {count} layers, but must have 1 to {most}");
        return Err(unsupported(reason));
    }
    let config = digest("manifest", &file.config.digest)?;
    let mut sizes = BTreeMap::from([(config, file.config.size)]);
    let mut layers = Vec::new();
    for layer in file.layers {
        if !LAYER_MEDIA_TYPES.contains(&layer.media_type.as_str()) {
            let kind = truncate(&layer.media_type);
            let reason =
                format!("a layer has the media type '{kind}'; layers must be tar, tar+gzip or tar+zstd");
            return Err(unsupported(reason));
        }
        let digest = digest("manifest", &layer.digest)?;
        let size = layer.size;
        if size > limits::MAX_BLOB_BYTES {
            return Err(BlobError::TooLarge { digest, size }.into());
        }
        let found = *sizes.entry(digest).or_insert(size);
        if found != size {
            return Err(ImageError::Size { digest, size, found });
        }
        layers.push(ImageLayer {
            digest: digest.as_bytes().to_vec(),
            size,
            media_type: layer.media_type,
            diff_id: Vec::new(), // filled in from the config
        });
    }
    let image = Image {
        manifest_digest: manifest.as_bytes().to_vec(),
        manifest_size: content.len() as u64,
        config_digest: config.as_bytes().to_vec(),
        config_size: file.config.size,
        layers,
        ..Image::default()
    };
    Ok((config, image))
}

/// Returns the digests and sizes of an image's layers, config and manifest.
pub fn blobs(image: &Image) -> BTreeMap<Digest, u64> {
    let layers = image.layers.iter().map(|layer| (&layer.digest, layer.size));
    let config = (&image.config_digest, image.config_size);
    let all = layers.chain([config, (&image.manifest_digest, image.manifest_size)]);
    all.filter_map(|(digest, size)| Some((Digest::from_bytes(digest[..].try_into().ok()?), size)))
        .collect()
}

/// Returns the digest of the manifest for this platform in a multi-platform index, or `None` if the document
/// is itself a manifest (image specification, image-index.md).
pub(super) fn select_platform_manifest(content: &[u8]) -> Result<Option<Digest>, ImageError> {
    #[derive(Deserialize)]
    struct Index {
        manifests: Option<Vec<Entry>>,
    }
    #[derive(Deserialize)]
    struct Entry {
        digest: String,
        platform: Option<Platform>,
    }
    let index: Index = read("index", content)?;
    let Some(manifests) = index.manifests else {
        return Ok(None);
    };
    let fits = |entry: &&Entry| match &entry.platform {
        Some(platform) => platform.is_supported(),
        None => manifests.len() == 1,
    };
    match manifests.iter().find(fits) {
        Some(found) => digest("index", &found.digest).map(Some),
        None => Err(unsupported_platform(
            manifests.iter().flat_map(|entry| &entry.platform),
        )),
    }
}

/// Truncates untrusted text from an image for an error message.
fn truncate(text: &str) -> String {
    text.chars().take(80).collect()
}

/// Parses a manifest and its config. The returned image has no id or name yet.
pub fn describe(manifest: Digest, content: &[u8], config: &[u8]) -> Result<Image, ImageError> {
    let (_, mut image) = parse(manifest, content)?;
    let file: ConfigFile = read("config", config)?;
    let os = file.os;
    let architecture = file.architecture;
    let platform = Platform { os, architecture };
    if !platform.is_supported() {
        return Err(unsupported_platform([&platform]));
    }
    let named = file.rootfs.diff_ids.len();
    let layers = image.layers.len();
    if file.rootfs.kind != "layers" || named != layers {
        let reason = format!("its config lists {named} layers, but its manifest has {layers}");
        return Err(unsupported(reason));
    }
    for (layer, diff_id) in image.layers.iter_mut().zip(&file.rootfs.diff_ids) {
        layer.diff_id = digest("config", diff_id)?.as_bytes().to_vec();
    }
    image.config = Some(convert_config(file.config.unwrap_or_default())?);
    image.size = blobs(&image).values().sum();
    Ok(image)
}

/// Converts an image's health check. Negative values are treated as unset.
fn convert_health_check(raw: Healthcheck, shell: Option<Vec<String>>) -> HealthCheck {
    let millis = |nanos: Option<i64>| u64::try_from(nanos.unwrap_or(0) / 1_000_000).unwrap_or(0);
    let mut words = raw.test.unwrap_or_default().into_iter();
    let (none, command) = match words.next().as_deref() {
        Some("NONE") => (true, Vec::new()),
        Some("CMD") => (false, words.collect()),
        Some("CMD-SHELL") => {
            let shell = shell.unwrap_or_else(|| ["/bin/sh", "-c"].map(str::to_owned).to_vec());
            (false, shell.into_iter().chain(words).collect())
        }
        _ => (false, Vec::new()),
    };
    HealthCheck {
        none,
        command,
        interval_ms: millis(raw.interval),
        timeout_ms: millis(raw.timeout),
        start_period_ms: millis(raw.start_period),
        start_interval_ms: millis(raw.start_interval),
        retries: u32::try_from(raw.retries.unwrap_or(0)).unwrap_or(0),
        ..Default::default()
    }
}

fn convert_config(raw: ExecutionConfig) -> Result<ImageConfig, ImageError> {
    let run = ImageConfig {
        health: raw
            .healthcheck
            .map(|check| convert_health_check(check, raw.shell)),
        exposed_ports: raw.exposed_ports.unwrap_or_default().into_keys().collect(),
        entrypoint: raw.entrypoint.unwrap_or_default(),
        command: raw.cmd.unwrap_or_default(),
        environment: raw.env.unwrap_or_default(),
        user: raw.user.unwrap_or_default(),
        working_dir: raw.working_dir.unwrap_or_default(),
        volumes: raw.volumes.unwrap_or_default().into_keys().collect(),
        stop_signal: match raw.stop_signal.as_deref() {
            None | Some("") => 0,
            Some(name) => signal::number(name)
                .ok_or_else(|| unsupported(format!("its stop signal '{}' is unknown", truncate(name))))?,
        },
    };
    let is_bad = |text: &String, bytes: usize| text.len() > bytes || text.contains('\0');
    let check = |what: &str, list: &[String], entries: usize, bytes: usize| match list.len() > entries
        || list.iter().any(|entry| is_bad(entry, bytes))
    {
        true => Err(unsupported(format!(
            "its {what} has more than {entries} entries, or an entry that exceeds {bytes} bytes or \
             contains a NUL byte"
        ))),
        false => Ok(()),
    };
    let check_command = |what, words| check(what, words, limits::MAX_ARGUMENTS, limits::MAX_ARGUMENT_BYTES);
    if let Some(health) = &run.health {
        check_command("health check", &health.command)?;
    }
    check_command("entry point", &run.entrypoint)?;
    check_command("command", &run.command)?;
    let entries = limits::MAX_ENVIRONMENT_ENTRIES;
    let bytes = limits::MAX_ENVIRONMENT_ENTRY_BYTES;
    check("environment", &run.environment, entries, bytes)?;
    let entries = limits::MAX_SPEC_LIST_ENTRIES;
    check(
        "list of ports",
        &run.exposed_ports,
        entries,
        limits::MAX_LABEL_CHARS,
    )?;
    check("volumes", &run.volumes, entries, MAX_PATH_BYTES)?;
    for (what, text) in [("user", &run.user), ("working directory", &run.working_dir)] {
        if is_bad(text, MAX_PATH_BYTES) {
            return Err(unsupported(format!(
                "its {what} is too long or contains a NUL byte"
            )));
        }
    }
    Ok(run)
}

#[cfg(test)]
mod tests {
    use super::{Healthcheck, convert_health_check};

    #[test]
    fn health_check_is_converted() {
        let read = |text: &str| {
            convert_health_check(serde_json::from_str::<Healthcheck>(text).expect("it reads"), None)
        };
        let check = read(r#"{"Test":["CMD-SHELL","curl -f localhost"],"Interval":5000000000,"Retries":2}"#);
        assert_eq!(check.command, ["/bin/sh", "-c", "curl -f localhost"]);
        assert_eq!(
            (check.interval_ms, check.retries, check.timeout_ms),
            (5_000, 2, 0)
        );
        assert_eq!(read(r#"{"Test":["CMD","/ok","-v"]}"#).command, ["/ok", "-v"]);
        assert!(read(r#"{"Test":["NONE"]}"#).none);
        assert_eq!(read(r#"{"Interval":-1,"Timeout":null}"#), Default::default());
    }
}
