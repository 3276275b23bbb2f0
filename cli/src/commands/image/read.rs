//! Reads an OCI image layout (a directory or an archive) written by any tool. Its content is untrusted.
//!
//! The traversal is index → manifest → config and layers. Each blob's size is checked before it is read, and
//! its digest before its content is used. Layers are verified against their digests by the manager that
//! stores them, and by [`Layout::verify`]. Content outside this traversal is never read.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bulkhead_layer::{Compression, Hash};
use bulkhead_proto::{Digest, limits};
use serde::Deserialize;

use super::archive::{self, ArchiveEntries, ArchiveEntry};
use super::media;
use crate::error::{CliError, CliResultExt as _, Code};

/// The architecture that the cluster can run.
const ARCHITECTURE: &str = "amd64";
/// Hint for a corrupt image.
const CORRUPT_IMAGE_HINT: &str = "fetch or build the image again";

/// A descriptor (image-spec, descriptor.md), with the fields that are used.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: String,
    size: u64,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
    platform: Option<Platform>,
}

#[derive(Debug, Clone, Deserialize)]
struct Platform {
    architecture: String,
    os: String,
}

impl Platform {
    fn is_supported(&self) -> bool {
        self.os == "linux" && self.architecture == ARCHITECTURE
    }
}

impl Descriptor {
    /// Returns the image's name in its familiar short form.
    fn name(&self) -> Option<&str> {
        let whole = self.annotations.get(media::FULL_NAME).map(|name| {
            let name = name.strip_prefix("docker.io/").unwrap_or(name);
            name.strip_prefix("library/").unwrap_or(name)
        });
        whole.or_else(|| self.annotations.get(media::REF_NAME).map(String::as_str))
    }

    /// Returns whether the platform is supported or unspecified.
    fn is_supported(&self) -> bool {
        self.platform.as_ref().is_none_or(Platform::is_supported)
    }
}

#[derive(Deserialize)]
struct IndexFile {
    manifests: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct ManifestFile {
    config: Descriptor,
    layers: Vec<Descriptor>,
}

/// An image's configuration (image-spec, config.md), with the fields that are used.
#[derive(Deserialize)]
pub(super) struct ConfigFile {
    #[serde(flatten)]
    platform: Platform,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

impl ConfigFile {
    /// Returns the digests of the uncompressed layers, or none if any is invalid, since they are matched to
    /// layers by position.
    pub(super) fn diff_ids(&self) -> Vec<Digest> {
        let ids: Result<_, _> = self.rootfs.diff_ids.iter().map(|id| id.parse()).collect();
        ids.unwrap_or_default()
    }
}

/// The digest and size of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Blob {
    /// The digest of the content.
    pub(crate) digest: Digest,
    /// The size in bytes.
    pub(crate) size: u64,
}

/// A layer of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Layer {
    /// The layer as stored and transferred.
    pub(crate) blob: Blob,
    compression: Compression,
    /// The digest of the uncompressed tar, according to the config.
    diff_id: Digest,
}

impl Layer {
    /// Returns how to hash the layer. An uncompressed layer's diff id is its blob digest, which the blob
    /// store verifies.
    fn hash(&self) -> Hash {
        match self.compression == Compression::None && self.diff_id == self.blob.digest {
            true => Hash::Skip,
            false => Hash::Sha256,
        }
    }
}

/// An image whose manifest and config have been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The image's name in the layout, if any.
    pub(crate) reference: Option<String>,
    /// The manifest itself.
    pub(crate) manifest: Blob,
    /// The configuration.
    pub(crate) config: Blob,
    /// The layers, lowest first.
    pub(crate) layers: Vec<Layer>,
    /// Number of devices and FIFOs in the layers, which unpacking skips. `None` until the layers have been
    /// read.
    pub(crate) skipped_entries: Option<u64>,
}

/// An opened layout.
#[derive(Debug)]
pub(crate) struct Layout {
    name: String,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Directory(PathBuf),
    Archive(ArchiveEntries),
}

impl Layout {
    /// Opens a layout directory or an archive.
    pub(crate) fn open(path: &Path) -> Result<Self, CliError> {
        let name = path.display().to_string();
        let help = "specify the output of 'docker save', or a directory or tar in OCI layout: skopeo copy … \
         oci-archive:FILE:NAME";
        let content = if path.metadata().or_unreadable(path)?.is_dir() {
            Content::Directory(path.to_owned())
        } else {
            let parts = archive::open(File::open(path).or_unreadable(path)?);
            Content::Archive(parts.or_cli_error(Code::NotOciLayout, &name, help)?)
        };
        Ok(Self { name, content })
    }

    /// Finds the image called `wanted` (or the only one), and reads its layers to check them.
    pub(crate) fn verify(&self, wanted: Option<&str>) -> Result<Manifest, CliError> {
        let image = self.find(wanted)?;
        for Layer { blob, .. } in &image.layers {
            let digest = self.blob(blob)?.digest();
            if digest.map_err(|e| self.unreadable(&blob.digest.to_string(), &e))? != blob.digest {
                return Err(self.corrupt_blob(blob));
            }
        }
        let left_out = Some(self.check_layers(&image)?);
        Ok(Manifest {
            skipped_entries: left_out,
            ..image
        })
    }

    /// Validates the layers with the rules that a worker applies when it unpacks them. Returns the number of
    /// devices and FIFOs that will be skipped.
    pub(crate) fn check_layers(&self, image: &Manifest) -> Result<u64, CliError> {
        let of = image.layers.len();
        let mut left_out = 0;
        for (number, layer) in (1..).zip(&image.layers) {
            let place = format!("{}, layer {number} of {of}, {}", self.name, layer.blob.digest);
            let summary = bulkhead_layer::check(self.blob(&layer.blob)?, layer.compression, layer.hash());
            let help = "rebuild the image without that entry";
            let summary = summary.or_cli_error(Code::UnsupportedImage, &place, help)?;
            if let Some(found) = summary.digest.filter(|digest| *digest != layer.diff_id.hex()) {
                let named = layer.diff_id;
                let reason = format!(
                    "the layer's content has digest sha256:{found}, but the image config specifies {named}"
                );
                return Err(CliError::new(
                    Code::CorruptBlob,
                    place,
                    reason,
                    CORRUPT_IMAGE_HINT,
                ));
            }
            left_out += summary.skipped;
        }
        Ok(left_out)
    }

    /// Finds the image called `wanted`, or the only one, and checks that its layers exist and have the right
    /// size.
    pub(crate) fn find(&self, wanted: Option<&str>) -> Result<Manifest, CliError> {
        let marker = self.read_file("oci-layout", limits::MAX_MANIFEST_BYTES as u64)?;
        let version: serde_json::Value = self.json("oci-layout", &marker)?;
        if version["imageLayoutVersion"] != "1.0.0" {
            return Err(self.invalid_layout("'oci-layout' is not of version 1.0.0"));
        }
        let index = self.read_file("index.json", limits::MAX_MANIFEST_BYTES as u64)?;
        let index: IndexFile = self.json("index.json", &index)?;
        let chosen = choose(&self.name, &index.manifests, wanted)?;
        let reference = chosen.name().map(str::to_owned);
        let listed = self.resolve(chosen.clone(), limits::MAX_INDEX_DEPTH)?;

        let (manifest, bytes) = self.read_verified(&listed)?;
        let parsed: ManifestFile = self.json("manifest", &bytes)?;
        if parsed.config.media_type != media::CONFIG {
            let reason = format!("unsupported config media type '{}'", parsed.config.media_type);
            let help = "load a container image in OCI format; convert it with: skopeo copy … oci:DIR:NAME";
            return self.unsupported(&reason, help);
        }
        let count = parsed.layers.len();
        let limit = limits::MAX_IMAGE_LAYERS;
        if count > limit {
            let reason = format!("{count} layers; the limit is {limit}");
            return self.unsupported(&reason, "squash the image");
        }
        let (config, bytes) = self.read_verified(&parsed.config)?;
        let about: ConfigFile = self.json("config", &bytes)?;
        if !about.platform.is_supported() {
            let Platform { os, architecture } = &about.platform;
            let reason = format!("the image is built for {os}/{architecture}");
            return self.unsupported(&reason, "load an image for linux/amd64");
        }
        let diff_ids = about.diff_ids();
        if diff_ids.len() != count {
            let reason = "the image config does not list a SHA-256 diff id for each layer";
            return self.unsupported(reason, "build the image again");
        }
        let layers = parsed.layers.iter().zip(diff_ids);
        let layers: Result<_, _> = layers.map(|(layer, diff)| self.layer(layer, diff)).collect();
        Ok(Manifest {
            reference,
            manifest,
            config,
            layers: layers?,
            skipped_entries: None,
        })
    }

    /// Follows an index of platforms to the manifest for this cluster.
    fn resolve(&self, descriptor: Descriptor, depth: usize) -> Result<Descriptor, CliError> {
        match descriptor.media_type.as_str() {
            media::MANIFEST => Ok(descriptor),
            media::INDEX if depth > 0 => {
                let (_, bytes) = self.read_verified(&descriptor)?;
                let index: IndexFile = self.json("index", &bytes)?;
                let ours = |d: &Descriptor| d.platform.is_some() && d.is_supported();
                match index.manifests.into_iter().find(ours) {
                    Some(found) => self.resolve(found, depth - 1),
                    None => self.unsupported(
                        "the image has no manifest for linux/amd64",
                        "build it for linux/amd64",
                    ),
                }
            }
            other => {
                let reason = format!("index.json lists a '{other}' where a manifest is expected");
                self.unsupported(&reason, "convert it to OCI format: skopeo copy … oci:DIR:NAME")
            }
        }
    }

    /// Reads a small blob into memory and verifies its digest.
    fn read_verified(&self, descriptor: &Descriptor) -> Result<(Blob, Vec<u8>), CliError> {
        let blob = self.parse_descriptor(
            descriptor,
            limits::MAX_MANIFEST_BYTES as u64,
            "build the image again",
        )?;
        let bytes = self.read_file(&media::path(blob.digest), blob.size)?;
        match bytes.len() as u64 == blob.size && Digest::of(&bytes) == blob.digest {
            true => Ok((blob, bytes)),
            false => Err(self.corrupt_blob(&blob)),
        }
    }

    /// Checks that a layer has a known media type and that its blob exists with the right size.
    fn layer(&self, descriptor: &Descriptor, diff: Digest) -> Result<Layer, CliError> {
        let help = "layers are tar, tar+gzip or tar+zstd";
        let compression = match descriptor.media_type.as_str() {
            media::LAYER => Compression::None,
            media::LAYER_GZIP => Compression::Gzip,
            media::LAYER_ZSTD => Compression::Zstd,
            other => return self.unsupported(&format!("unsupported layer media type '{other}'"), help),
        };
        let blob = self.parse_descriptor(descriptor, limits::MAX_BLOB_BYTES, "make the layer smaller")?;
        if self.blob(&blob)?.size() != blob.size {
            return Err(self.corrupt_blob(&blob));
        }
        Ok(Layer {
            blob,
            compression,
            diff_id: diff,
        })
    }

    /// Parses a descriptor's digest and size. Fails if the size exceeds `limit`.
    fn parse_descriptor(&self, descriptor: &Descriptor, limit: u64, help: &str) -> Result<Blob, CliError> {
        let digest = descriptor.digest.parse::<Digest>();
        let digest = digest.or_cli_error(
            Code::UnsupportedImage,
            &self.name,
            "build it with SHA-256 digests",
        )?;
        let size = descriptor.size;
        if size > limit {
            return self.unsupported(&format!("{digest} has {size} bytes; the limit is {limit}"), help);
        }
        Ok(Blob { digest, size })
    }

    fn read_file(&self, path: &str, limit: u64) -> Result<Vec<u8>, CliError> {
        let reader = self.reader(path)?;
        let size = reader.size();
        if size > limit {
            let reason = format!("'{path}' has {size} bytes where at most {limit} are expected");
            let help = "recreate the archive";
            return Err(CliError::new(Code::CorruptBlob, &self.name, reason, help));
        }
        let mut bytes = Vec::new();
        let read = reader.take(limit).read_to_end(&mut bytes);
        read.map(|_| bytes).map_err(|e| self.unreadable(path, &e))
    }

    /// Opens a blob for reading.
    pub(super) fn blob(&self, blob: &Blob) -> Result<ArchiveEntry, CliError> {
        self.reader(&media::path(blob.digest))
    }

    /// Opens a regular file of the layout. Paths come from digests and constants, never from text in the
    /// layout.
    fn reader(&self, path: &str) -> Result<ArchiveEntry, CliError> {
        let missing = |cause: std::io::Error| self.invalid_layout(&format!("'{path}': {cause}"));
        let root = match &self.content {
            Content::Directory(root) => root,
            Content::Archive(files) => {
                let part = files.get(path).cloned();
                return part.ok_or_else(|| missing(std::io::ErrorKind::NotFound.into()));
            }
        };
        // Without O_NOFOLLOW a layout could link to any of the operator's files. O_NONBLOCK avoids hanging on
        // a FIFO.
        let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
        let file = File::options()
            .read(true)
            .custom_flags(flags)
            .open(root.join(path));
        let file = file.map_err(missing)?;
        let about = file.metadata().map_err(|e| self.unreadable(path, &e))?;
        if !about.is_file() {
            return Err(self.invalid_layout(&format!("'{path}' is not a regular file")));
        }
        Ok(ArchiveEntry::whole(file, about.len()))
    }

    fn json<T: serde::de::DeserializeOwned>(&self, what: &str, bytes: &[u8]) -> Result<T, CliError> {
        serde_json::from_slice(bytes).map_err(|e| self.invalid_layout(&format!("{what}: {e}")))
    }

    fn unsupported<T>(&self, reason: &str, help: &str) -> Result<T, CliError> {
        Err(CliError::new(Code::UnsupportedImage, &self.name, reason, help))
    }

    fn corrupt_blob(&self, blob: &Blob) -> CliError {
        let reason = format!("the content of {} does not match its digest or size", blob.digest);
        CliError::new(Code::CorruptBlob, &self.name, reason, CORRUPT_IMAGE_HINT)
    }

    fn unreadable(&self, path: &str, cause: &std::io::Error) -> CliError {
        let help = "check the disk and the path";
        CliError::new(Code::Unreadable, &self.name, format!("'{path}': {cause}"), help)
    }

    fn invalid_layout(&self, reason: &str) -> CliError {
        let help = "specify a directory or tar in OCI layout: skopeo copy … oci-archive:FILE:NAME";
        CliError::new(Code::NotOciLayout, &self.name, reason, help)
    }
}

/// Selects the image called `wanted`, or the only one. Among several platforms, selects the cluster's.
fn choose<'a>(
    place: &str,
    listed: &'a [Descriptor],
    wanted: Option<&str>,
) -> Result<&'a Descriptor, CliError> {
    let names: Vec<&str> = listed.iter().filter_map(Descriptor::name).collect();
    let named = |d: &&Descriptor| wanted.is_none_or(|wanted| d.name() == Some(wanted));
    let named: Vec<&Descriptor> = listed.iter().filter(named).collect();
    let fitting: Vec<&Descriptor> = named.iter().copied().filter(|d| d.is_supported()).collect();
    let reason = match (named.as_slice(), fitting.as_slice(), wanted) {
        (_, [one], _) | ([one], _, _) => return Ok(one),
        ([], _, Some(wanted)) => format!("the layout contains no image '{wanted}'"),
        ([], _, None) => "the layout contains no image".into(),
        (_, [], _) => "the layout contains no image for linux/amd64".into(),
        (_, several, _) => format!("the layout contains {} images", several.len()),
    };
    let help = match names.is_empty() {
        true => "export a single image".into(),
        false => format!("one of: {}", names.join(", ")),
    };
    Err(CliError::new(Code::AmbiguousImage, place, reason, help))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::image::elf::tests::program;
    use crate::commands::image::pack::{PackOptions, pack};

    fn packed() -> Vec<u8> {
        let options = PackOptions {
            program_name: "web".into(),
            reference: Some("web:1".into()),
            ..Default::default()
        };
        pack(&program(&[1]), &options).expect("a static binary").archive
    }

    fn read(archive: &[u8], wanted: Option<&str>) -> Result<Manifest, Code> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("image.tar");
        std::fs::write(&path, archive).expect("the directory is writable");
        Layout::open(&path)
            .and_then(|layout| layout.verify(wanted))
            .map_err(|e| e.code())
    }

    #[test]
    fn packed_image_is_read_from_tar_and_directory() {
        let image = read(&packed(), None).expect("our own image");
        assert_eq!(image.reference.as_deref(), Some("web:1"));
        assert_eq!(image.layers.len(), 1);
        let directory = tempfile::tempdir().expect("a temporary directory");
        tar::Archive::new(packed().as_slice())
            .unpack(directory.path())
            .expect("our own archive");
        let again = Layout::open(directory.path()).and_then(|layout| layout.verify(Some("web:1")));
        assert_eq!(again, Ok(image));
    }

    #[test]
    fn image_with_another_name_is_not_selected() {
        assert_eq!(read(&packed(), Some("db:1")), Err(Code::AmbiguousImage));
    }

    #[test]
    fn flipped_bit_in_any_blob_is_detected() {
        let archive = packed();
        let mut flipped = 0;
        for entry in tar::Archive::new(archive.as_slice())
            .entries()
            .expect("our own archive")
        {
            let entry = entry.expect("our own archive");
            if !entry.path_bytes().starts_with(b"blobs/sha256/") || entry.size() == 0 {
                continue;
            }
            let mut bad = archive.clone();
            let at = usize::try_from(entry.raw_file_position()).expect("small");
            bad[at] ^= 1;
            assert_eq!(read(&bad, None), Err(Code::CorruptBlob));
            flipped += 1;
        }
        assert_eq!(flipped, 3, "manifest, config and layer");
    }

    #[test]
    fn links_and_path_traversal_are_rejected() {
        let hostile = |kind, path: &[u8]| {
            let mut header = tar::Header::new_ustar();
            header.as_old_mut().name[..path.len()].copy_from_slice(path);
            header.set_entry_type(kind);
            header.set_size(0);
            header.set_cksum();
            let mut tar = tar::Builder::new(Vec::new());
            tar.append(&header, std::io::empty()).expect("memory");
            tar.into_inner().expect("memory")
        };
        for (kind, path) in [
            (tar::EntryType::Symlink, &b"index.json"[..]),
            (tar::EntryType::Link, b"index.json"),
            (tar::EntryType::Char, b"index.json"),
            (tar::EntryType::Regular, b"../index.json"),
            (tar::EntryType::Regular, b"/index.json"),
        ] {
            assert_eq!(read(&hostile(kind, path), None), Err(Code::NotOciLayout));
        }
        assert_eq!(read(b"\x1f\x8bnot a tar", None), Err(Code::NotOciLayout));
    }

    #[test]
    fn symlink_in_directory_is_not_followed() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        tar::Archive::new(packed().as_slice())
            .unpack(directory.path())
            .expect("our own archive");
        let (index, real) = (
            directory.path().join("index.json"),
            directory.path().join("real.json"),
        );
        std::fs::rename(&index, &real).expect("same directory");
        std::os::unix::fs::symlink(&real, &index).expect("same directory");
        let read = Layout::open(directory.path()).and_then(|layout| layout.verify(None));
        assert_eq!(read.map_err(|e| e.code()), Err(Code::NotOciLayout));
    }

    /// A layout whose index.json points to an index of platforms, each pointing to the packed manifest.
    fn nested(platforms: &[&str], depth: usize) -> Result<Manifest, Code> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        tar::Archive::new(packed().as_slice())
            .unpack(directory.path())
            .expect("our own archive");
        let path = directory.path().join("index.json");
        let top = std::fs::read(&path).expect("it was packed");
        let mut top: serde_json::Value = serde_json::from_slice(&top).expect("it was packed");
        let manifest = top["manifests"][0].clone();
        let mut listed: Vec<_> = platforms
            .iter()
            .map(|architecture| {
                let mut entry = manifest.clone();
                entry["platform"]["architecture"] = (*architecture).into();
                entry
            })
            .collect();
        for _ in 0..depth {
            let index = serde_json::json!({ "schemaVersion": 2, "manifests": listed }).to_string();
            let digest = Digest::of(index.as_bytes());
            std::fs::write(directory.path().join("blobs/sha256").join(digest.hex()), &index)
                .expect("writable");
            listed = vec![serde_json::json!({
                "mediaType": media::INDEX,
                "digest": digest.to_string(),
                "size": index.len(),
                "platform": { "architecture": ARCHITECTURE, "os": "linux" },
            })];
        }
        top["manifests"] = listed.into();
        std::fs::write(&path, top.to_string()).expect("writable");
        Layout::open(directory.path())
            .and_then(|layout| layout.verify(None))
            .map_err(|e| e.code())
    }

    #[test]
    fn nested_index_resolves_to_supported_platform_within_depth_limit() {
        assert!(nested(&["arm64", "amd64"], 1).is_ok());
        assert!(nested(&["amd64"], limits::MAX_INDEX_DEPTH).is_ok());
        assert_eq!(
            nested(&["amd64"], limits::MAX_INDEX_DEPTH + 1),
            Err(Code::UnsupportedImage)
        );
        assert_eq!(nested(&["arm64"], 1), Err(Code::UnsupportedImage));
    }

    #[test]
    fn supported_platform_is_selected_among_several() {
        let with = |platforms: &[&str]| {
            let listed = platforms.iter().map(|architecture| {
                let platform = serde_json::json!({ "architecture": architecture, "os": "linux" });
                serde_json::json!({ "digest": architecture, "size": 1, "platform": platform })
            });
            let listed = serde_json::Value::from_iter(listed);
            let listed: Vec<Descriptor> = serde_json::from_value(listed).expect("descriptors");
            choose("here", &listed, None)
                .map(|descriptor| descriptor.digest.clone())
                .map_err(|e| e.code())
        };
        assert_eq!(with(&["arm64", "amd64", "unknown"]), Ok("amd64".into()));
        assert_eq!(with(&["arm64", "unknown"]), Err(Code::AmbiguousImage));
        assert_eq!(with(&["amd64", "amd64"]), Err(Code::AmbiguousImage));
    }
}
