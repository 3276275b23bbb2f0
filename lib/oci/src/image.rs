//! Checks the manifest and the config of an image against the cluster's limits, and converts them to an
//! [`Image`] object. A manager does this when it stores an image, and a worker again before it runs the image.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{HealthCheck, Image, ImageConfig, ImageLayer};
use bulkhead_proto::{Digest, limits, platform, signal};

use crate::{
    ExecutionConfig, Healthcheck, IndexEntry, OciImageIndex, OciManifest, RootFs, SCHEMA_VERSION, media_type,
};

/// Maximum length of a path in an image's config.
const MAX_PATH_BYTES: usize = 4_096;

/// The reason why an image is rejected.
#[derive(Debug, thiserror::Error)]
pub enum InvalidImageError {
    /// A layer exceeds the size limit.
    #[error("layer {digest} has {size} bytes; the limit is {}", limits::MAX_BLOB_BYTES)]
    LayerTooLarge {
        /// The layer's digest.
        digest: Digest,
        /// The size in the descriptor.
        size: u64,
    },
    /// A descriptor's size differs from the blob or from another descriptor.
    #[error("size mismatch for {digest}: expected {size} bytes, found {found}")]
    Size {
        /// The blob's digest.
        digest: Digest,
        /// The size in the descriptor.
        size: u64,
        /// The actual size, or the size in another descriptor.
        found: u64,
    },
    /// A manifest, index or config exceeds the size limit.
    #[error("the {what} has {size} bytes; the limit is {}", limits::MAX_MANIFEST_BYTES)]
    TooLarge {
        /// The kind of document: manifest, index or config.
        what: &'static str,
        /// The size in bytes.
        size: u64,
    },
    /// A manifest, index or config cannot be parsed.
    #[error("the {what} is not valid: {reason}")]
    Malformed {
        /// The kind of document: manifest, index or config.
        what: &'static str,
        /// The parser's error message.
        reason: String,
    },
    /// The image is valid, but this cluster cannot run it.
    #[error("the image is not supported: {0}")]
    Unsupported(String),
}

fn unsupported(reason: impl Into<String>) -> InvalidImageError {
    InvalidImageError::Unsupported(reason.into())
}

/// Rejects a manifest, index or config that exceeds the size limit.
pub fn check_size(what: &'static str, size: u64) -> Result<(), InvalidImageError> {
    if size > limits::MAX_MANIFEST_BYTES as u64 {
        Err(InvalidImageError::TooLarge { what, size })
    } else {
        Ok(())
    }
}

/// Returns the error for a document that cannot be parsed. `what` is the kind of document.
pub fn malformed(what: &'static str, error: impl ToString) -> InvalidImageError {
    let reason = error.to_string();
    InvalidImageError::Malformed { what, reason }
}

fn read<T: serde::de::DeserializeOwned>(what: &'static str, content: &[u8]) -> Result<T, InvalidImageError> {
    check_size(what, content.len() as u64)?;
    serde_json::from_slice(content).map_err(|error| malformed(what, error))
}

/// Parses a digest in a document. `what` is the kind of document.
pub fn digest(what: &'static str, text: &str) -> Result<Digest, InvalidImageError> {
    text.parse().map_err(|error| malformed(what, error))
}

/// Validates an image manifest. Returns the digest of the image config, and an image object with only the
/// fields that the manifest provides.
pub fn parse(manifest: Digest, content: &[u8]) -> Result<(Digest, Image), InvalidImageError> {
    let file: OciManifest = read("manifest", content)?;
    let schema_version = file
        .schema_version
        .ok_or_else(|| malformed("manifest", "missing field `schemaVersion`"))?;
    if schema_version != SCHEMA_VERSION
        || file
            .media_type
            .is_some_and(|kind| !media_type::MANIFESTS.contains(&&*kind))
    {
        return Err(unsupported(
            "its manifest is not an OCI or Docker manifest with schema version 2",
        ));
    }
    if !media_type::CONFIGS.contains(&&*file.config.media_type) {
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
        if !media_type::LAYERS.contains(&layer.media_type.as_str()) {
            let kind = truncate(&layer.media_type);
            let reason =
                format!("a layer has the media type '{kind}'; layers must be tar, tar+gzip or tar+zstd");
            return Err(unsupported(reason));
        }
        let digest = digest("manifest", &layer.digest)?;
        let size = layer.size;
        if size > limits::MAX_BLOB_BYTES {
            return Err(InvalidImageError::LayerTooLarge { digest, size });
        }
        let found = *sizes.entry(digest).or_insert(size);
        if found != size {
            return Err(InvalidImageError::Size { digest, size, found });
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

/// Parses an OCI image index. Returns `None` if the document is a manifest.
pub fn parse_index(content: &[u8]) -> Result<Option<OciImageIndex>, InvalidImageError> {
    OciImageIndex::parse(content).map_err(|error| malformed("manifest", error))
}

/// Finds the manifest for `architecture` in an OCI image index, following nested indexes. `load` returns the
/// verified content of the document that has the given digest and size.
pub async fn find_manifest<E: From<InvalidImageError>, F: Future<Output = Result<Vec<u8>, E>>>(
    root: &OciImageIndex,
    architecture: &str,
    load: impl Fn(Digest, u64) -> F,
) -> Result<Option<Vec<u8>>, E> {
    let mut index = root.clone();
    for _ in 0..limits::MAX_INDEX_DEPTH {
        let Some(IndexEntry { descriptor, .. }) = index.entry_for(architecture) else {
            return Ok(None);
        };
        check_size("manifest", descriptor.size)?;
        let digest = digest("index", &descriptor.digest)?;
        let content = load(digest, descriptor.size).await?;
        match parse_index(&content)? {
            Some(nested) => index = nested,
            None => return Ok(Some(content)),
        }
    }
    Err(unsupported("its indexes are nested too deeply").into())
}

/// Returns the digests and sizes of an image's index, manifests, configs and layers.
pub fn blobs(image: &Image) -> BTreeMap<Digest, u64> {
    let of_platforms = image.platform_images().iter().flat_map(|image| {
        let layers = image.layers.iter().map(|layer| (&layer.digest, layer.size));
        layers.chain([
            (&image.config_digest, image.config_size),
            (&image.manifest_digest, image.manifest_size),
        ])
    });
    let nested = image
        .nested_indexes
        .iter()
        .map(|index| (&index.digest, index.size));
    let all = of_platforms
        .chain(nested)
        .chain([(&image.manifest_digest, image.manifest_size)]);
    all.filter_map(|(digest, size)| Some((Digest::from_bytes(digest[..].try_into().ok()?), size)))
        .collect()
}

/// Truncates untrusted text from an image for an error message.
fn truncate(text: &str) -> String {
    text.chars().take(80).collect()
}

/// Parses a manifest and its config. The returned image has no id or name yet.
pub fn describe(manifest: Digest, content: &[u8], config: &[u8]) -> Result<Image, InvalidImageError> {
    let (_, mut image) = parse(manifest, content)?;
    let file: crate::ImageConfig = read("config", config)?;
    let rootfs_kind = file.rootfs.kind.as_deref();
    let rootfs_kind = rootfs_kind.ok_or_else(|| malformed("config", "missing field `type`"))?;
    let built_for = file.platform();
    let is_valid = |architecture: &&str| {
        let name = platform::linux(architecture);
        platform::parse(&name).is_ok_and(|parsed| parsed == name)
    };
    let architecture = built_for.linux_architecture().filter(is_valid);
    let not_linux = || {
        unsupported(format!(
            "it is built for {built_for}, which is not a Linux platform"
        ))
    };
    architecture
        .ok_or_else(not_linux)?
        .clone_into(&mut image.architecture);
    let named = file.rootfs.diff_ids.len();
    let layers = image.layers.len();
    if rootfs_kind != RootFs::LAYERS || named != layers {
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

fn convert_config(raw: ExecutionConfig) -> Result<ImageConfig, InvalidImageError> {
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
    fn health_check_in_image_config_is_converted_to_cluster_format() {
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
