//! Parses and checks the manifest and the config of an image.
//!
//! OCI image specification 1.1: manifest.md and config.md. Unknown fields are allowed there and passed over here;
//! `urls` of a descriptor are never followed.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{HealthCheck, Image, ImageConfig, ImageLayer};
use bulkhead_proto::{Digest, limits, signal};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::BlobError;

/// What OCI calls them, and what Docker did before (distribution specification, "Appendix: Compatibility").
const MANIFESTS: [&str; 2] = [
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
];
const CONFIGS: [&str; 2] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
];
const LAYERS: [&str; 4] = [
    "application/vnd.oci.image.layer.v1.tar",
    "application/vnd.oci.image.layer.v1.tar+gzip",
    "application/vnd.oci.image.layer.v1.tar+zstd",
    "application/vnd.docker.image.rootfs.diff.tar.gzip",
];

/// The architecture that this cluster's programs are built for, in the words of Go that OCI uses.
const ARCHITECTURE: &str = match std::env::consts::ARCH.as_bytes() {
    b"x86_64" => "amd64",
    b"aarch64" => "arm64",
    _ => "unknown",
};

/// Bytes of a path in an image's config.
const PATH_BYTES: usize = 4_096;

/// Why an image is not taken.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// A blob is missing or damaged.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// Two descriptors, or a descriptor and the blob, give one content two sizes.
    #[error("{digest} is said to have {size} bytes and has {found}")]
    Size {
        /// The blob.
        digest: Digest,
        /// By its descriptor.
        size: u64,
        /// In truth, or by another descriptor.
        found: u64,
    },
    /// A document is over its limit.
    #[error("the {what} has {size} bytes; the limit is {}", limits::MANIFEST_BYTES)]
    TooLarge {
        /// Which.
        what: &'static str,
        /// Bytes.
        size: u64,
    },
    /// A document does not read.
    #[error("the {what} is not valid: {reason}")]
    Malformed {
        /// Which.
        what: &'static str,
        /// Where.
        reason: String,
    },
    /// A valid image that this cluster does not run.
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

/// The media type that a manifest says of itself; older tools of OCI leave it out.
pub(super) fn media_type(manifest: &[u8]) -> String {
    let file = serde_json::from_slice::<ManifestFile>(manifest).ok();
    let said = file.and_then(|it| it.media_type);
    said.unwrap_or_else(|| MANIFESTS[0].to_owned())
}

#[derive(Deserialize)]
struct ConfigFile {
    // Not a flattened `Platform`: serde would then keep all unknown fields in memory instead of skipping them.
    os: String,
    architecture: String,
    config: Option<Execution>,
    rootfs: RootFs,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Execution {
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

/// What container engines add to the specification; durations are nanoseconds.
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
    fn fits(&self) -> bool {
        self.os == "linux" && self.architecture == ARCHITECTURE
    }
}

fn for_others<'a>(platforms: impl IntoIterator<Item = &'a Platform>) -> ImageError {
    let name = |it: &Platform| format!("{}/{}", short(&it.os), short(&it.architecture));
    let names = Vec::from_iter(platforms.into_iter().map(name)).join(", ");
    unsupported(format!(
        "it is for {names}, this cluster runs linux/{ARCHITECTURE}"
    ))
}

/// Refuses a document that is too large to be read.
pub(super) fn check_size(what: &'static str, size: u64) -> Result<(), ImageError> {
    match size > limits::MANIFEST_BYTES as u64 {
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
    if file.schema_version != 2 || file.media_type.is_some_and(|kind| !MANIFESTS.contains(&&*kind)) {
        return Err(unsupported("its manifest is not of the OCI kind, version 2"));
    }
    if !CONFIGS.contains(&&*file.config.media_type) {
        let kind = short(&file.config.media_type);
        return Err(unsupported(format!("its config is a '{kind}'")));
    }
    check_size("config", file.config.size)?;
    let count = file.layers.len();
    let most = limits::IMAGE_LAYERS;
    if !(1..=most).contains(&count) {
        let reason = format!("it has {count} layers; from 1 to {most} are possible");
        return Err(unsupported(reason));
    }
    let config = digest("manifest", &file.config.digest)?;
    let mut sizes = BTreeMap::from([(config, file.config.size)]);
    let mut layers = Vec::new();
    for layer in file.layers {
        if !LAYERS.contains(&layer.media_type.as_str()) {
            let kind = short(&layer.media_type);
            let reason = format!("a layer is a '{kind}'; layers are tar, tar+gzip or tar+zstd");
            return Err(unsupported(reason));
        }
        let digest = digest("manifest", &layer.digest)?;
        let size = layer.size;
        if size > limits::BLOB_BYTES {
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
            diff_id: Vec::new(), // the config has it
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

/// The blobs of an image with their sizes: layers, config and manifest.
pub fn blobs(image: &Image) -> BTreeMap<Digest, u64> {
    let layers = image.layers.iter().map(|layer| (&layer.digest, layer.size));
    let config = (&image.config_digest, image.config_size);
    let all = layers.chain([config, (&image.manifest_digest, image.manifest_size)]);
    all.filter_map(|(digest, size)| Some((Digest::from_bytes(digest[..].try_into().ok()?), size)))
        .collect()
}

/// Of an index of images for several platforms, the manifest of the one that this cluster runs; nothing where the document is a manifest
/// itself (image specification, image-index.md).
pub(super) fn of_this_platform(content: &[u8]) -> Result<Option<Digest>, ImageError> {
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
    let fits = |it: &&Entry| match &it.platform {
        Some(platform) => platform.fits(),
        None => manifests.len() == 1,
    };
    match manifests.iter().find(fits) {
        Some(found) => digest("index", &found.digest).map(Some),
        None => Err(for_others(manifests.iter().flat_map(|it| &it.platform))),
    }
}

/// A text from an image in an answer to a person.
fn short(text: &str) -> String {
    text.chars().take(80).collect()
}

/// Reads a manifest and the config that it names. The image has no id and no name yet.
pub fn describe(manifest: Digest, content: &[u8], config: &[u8]) -> Result<Image, ImageError> {
    let (_, mut image) = parse(manifest, content)?;
    let file: ConfigFile = read("config", config)?;
    let os = file.os;
    let architecture = file.architecture;
    let platform = Platform { os, architecture };
    if !platform.fits() {
        return Err(for_others([&platform]));
    }
    let named = file.rootfs.diff_ids.len();
    let layers = image.layers.len();
    if file.rootfs.kind != "layers" || named != layers {
        let reason = format!("its config names the content of {named} layers, its manifest has {layers}");
        return Err(unsupported(reason));
    }
    for (layer, diff_id) in image.layers.iter_mut().zip(&file.rootfs.diff_ids) {
        layer.diff_id = digest("config", diff_id)?.as_bytes().to_vec();
    }
    image.config = Some(execution(file.config.unwrap_or_default())?);
    image.size = blobs(&image).values().sum();
    Ok(image)
}

/// The check that an image brings. What is negative is as good as not said.
fn health(said: Healthcheck, shell: Option<Vec<String>>) -> HealthCheck {
    let millis = |nanos: Option<i64>| u64::try_from(nanos.unwrap_or(0) / 1_000_000).unwrap_or(0);
    let mut words = said.test.unwrap_or_default().into_iter();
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
        interval_ms: millis(said.interval),
        timeout_ms: millis(said.timeout),
        start_period_ms: millis(said.start_period),
        start_interval_ms: millis(said.start_interval),
        retries: u32::try_from(said.retries.unwrap_or(0)).unwrap_or(0),
        ..Default::default()
    }
}

fn execution(said: Execution) -> Result<ImageConfig, ImageError> {
    let run = ImageConfig {
        health: said.healthcheck.map(|it| health(it, said.shell)),
        exposed_ports: said.exposed_ports.unwrap_or_default().into_keys().collect(),
        entrypoint: said.entrypoint.unwrap_or_default(),
        command: said.cmd.unwrap_or_default(),
        environment: said.env.unwrap_or_default(),
        user: said.user.unwrap_or_default(),
        working_dir: said.working_dir.unwrap_or_default(),
        volumes: said.volumes.unwrap_or_default().into_keys().collect(),
        stop_signal: match said.stop_signal.as_deref() {
            None | Some("") => 0,
            Some(name) => signal::number(name)
                .ok_or_else(|| unsupported(format!("its stop signal '{}' is unknown", short(name))))?,
        },
    };
    let is_bad = |text: &String, bytes: usize| text.len() > bytes || text.contains('\0');
    let check = |what: &str, list: &[String], entries: usize, bytes: usize| match list.len() > entries
        || list.iter().any(|entry| is_bad(entry, bytes))
    {
        true => Err(unsupported(format!(
            "its {what} has more than {entries} entries, or one of more than {bytes} bytes or with a zero byte"
        ))),
        false => Ok(()),
    };
    let check_command = |what, words| check(what, words, limits::ARGUMENTS, limits::ARGUMENT_BYTES);
    if let Some(health) = &run.health {
        check_command("health check", &health.command)?;
    }
    check_command("entry point", &run.entrypoint)?;
    check_command("command", &run.command)?;
    let entries = limits::ENVIRONMENT_ENTRIES;
    let bytes = limits::ENVIRONMENT_ENTRY_BYTES;
    check("environment", &run.environment, entries, bytes)?;
    let entries = limits::SPEC_LIST_ENTRIES;
    check("list of ports", &run.exposed_ports, entries, limits::LABEL_CHARS)?;
    check("volumes", &run.volumes, entries, PATH_BYTES)?;
    for (what, text) in [("user", &run.user), ("working folder", &run.working_dir)] {
        if is_bad(text, PATH_BYTES) {
            return Err(unsupported(format!("its {what} is too long or has a zero byte")));
        }
    }
    Ok(run)
}

#[cfg(test)]
mod tests {
    use super::{Healthcheck, health};

    #[test]
    fn a_health_check_as_images_write_it() {
        let read = |text: &str| health(serde_json::from_str::<Healthcheck>(text).expect("it reads"), None);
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
