//! Reads an OCI image layout, a folder or an archive, that any tool may have made. Nothing in it is trusted.
//!
//! The walk is index → manifest → config and layers; every size is checked before a byte is read for it, and every digest before
//! anything is believed that a blob says. Of a layer nothing is believed: whoever stores it holds it against its digest, and so does
//! [`Layout::verify`]. Content outside that walk is never looked at.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bulkhead_layer::{Compression, Hash};
use bulkhead_proto::{Digest, limits};
use serde::Deserialize;

use super::archive::{self, Part, Parts};
use super::media;
use crate::refusal::{Code, OrRefuse as _, Refusal};

/// What a cluster of these programs can run.
const ARCHITECTURE: &str = "amd64";
/// What to do about a damaged image.
const GET_AGAIN: &str = "fetch or build the image again";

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
    fn fits(&self) -> bool {
        self.os == "linux" && self.architecture == ARCHITECTURE
    }
}

impl Descriptor {
    /// The name of the image, as people see it where it was made.
    fn name(&self) -> Option<&str> {
        let whole = self.annotations.get(media::WHOLE_NAME).map(|name| {
            let name = name.strip_prefix("docker.io/").unwrap_or(name);
            name.strip_prefix("library/").unwrap_or(name)
        });
        whole.or_else(|| self.annotations.get(media::REF_NAME).map(String::as_str))
    }

    /// Whether it is for this cluster, as far as it says.
    fn fits(&self) -> bool {
        self.platform.as_ref().is_none_or(Platform::fits)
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
    /// The digests of the layers before they were compressed; none where one of them is not understood, since they count by their place.
    pub(super) fn diff_ids(&self) -> Vec<Digest> {
        let ids: Result<_, _> = self.rootfs.diff_ids.iter().map(|id| id.parse()).collect();
        ids.unwrap_or_default()
    }
}

/// A part of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Blob {
    /// Its name by content.
    pub(crate) digest: Digest,
    /// Its bytes.
    pub(crate) size: u64,
}

/// A layer of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Layer {
    /// As it travels.
    pub(crate) blob: Blob,
    compression: Compression,
    /// The digest of the archive inside, as the configuration says it.
    diff: Digest,
}

impl Layer {
    /// Of what is not compressed the digest is the blob's own, which is computed where it is stored.
    fn hash(&self) -> Hash {
        match self.compression == Compression::None && self.diff == self.blob.digest {
            true => Hash::Elsewhere,
            false => Hash::Sha256,
        }
    }
}

/// An image, of which the manifest and the configuration were verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The name inside the layout, where it has one.
    pub(crate) reference: Option<String>,
    /// The manifest itself.
    pub(crate) manifest: Blob,
    /// The configuration.
    pub(crate) config: Blob,
    /// The layers, lowest first.
    pub(crate) layers: Vec<Layer>,
    /// Devices and pipes in the layers, which no task will see; known once the layers were read.
    pub(crate) left_out: Option<u64>,
}

/// An opened layout.
#[derive(Debug)]
pub(crate) struct Layout {
    name: String,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Folder(PathBuf),
    Archive(Parts),
}

impl Layout {
    /// Opens a layout's folder, or an archive.
    pub(crate) fn open(path: &Path) -> Result<Self, Refusal> {
        let name = path.display().to_string();
        let help = "name what 'docker save' wrote, or a folder or tar in OCI layout: skopeo copy … oci-archive:FILE:NAME";
        let content = if path.metadata().or_unreadable(path)?.is_dir() {
            Content::Folder(path.to_owned())
        } else {
            let parts = archive::open(File::open(path).or_unreadable(path)?);
            Content::Archive(parts.or_refuse(Code::NotOciLayout, &name, help)?)
        };
        Ok(Self { name, content })
    }

    /// Finds the image called `wanted` (or the only one), and reads its layers to check them.
    pub(crate) fn verify(&self, wanted: Option<&str>) -> Result<Manifest, Refusal> {
        let image = self.find(wanted)?;
        for Layer { blob, .. } in &image.layers {
            let digest = self.blob(blob)?.digest();
            if digest.map_err(|e| self.unreadable(&blob.digest.to_string(), &e))? != blob.digest {
                return Err(self.damaged(blob));
            }
        }
        let left_out = Some(self.examine(&image)?);
        Ok(Manifest { left_out, ..image })
    }

    /// Reads the layers as a worker does that unpacks them, and refuses what it would refuse. Answers how many devices and pipes no
    /// task will see.
    pub(crate) fn examine(&self, image: &Manifest) -> Result<u64, Refusal> {
        let of = image.layers.len();
        let mut left_out = 0;
        for (number, layer) in (1..).zip(&image.layers) {
            let place = format!("{}, layer {number} of {of}, {}", self.name, layer.blob.digest);
            let summary = bulkhead_layer::check(self.blob(&layer.blob)?, layer.compression, layer.hash());
            let help = "build the image again without it";
            let summary = summary.or_refuse(Code::UnsupportedImage, &place, help)?;
            if let Some(found) = summary.digest.filter(|it| *it != layer.diff.hex()) {
                let named = layer.diff;
                let reason = format!("it holds sha256:{found}, not the {named} that the image names");
                return Err(Refusal::new(Code::DamagedBlob, place, reason, GET_AGAIN));
            }
            left_out += summary.left_out;
        }
        Ok(left_out)
    }

    /// Finds the image called `wanted`, or the only one. Its layers are there and as long as they should be.
    pub(crate) fn find(&self, wanted: Option<&str>) -> Result<Manifest, Refusal> {
        let marker = self.whole("oci-layout", limits::MANIFEST_BYTES as u64)?;
        let version: serde_json::Value = self.json("oci-layout", &marker)?;
        if version["imageLayoutVersion"] != "1.0.0" {
            return Err(self.no_layout("'oci-layout' is not of version 1.0.0"));
        }
        let index = self.whole("index.json", limits::MANIFEST_BYTES as u64)?;
        let index: IndexFile = self.json("index.json", &index)?;
        let chosen = choose(&self.name, &index.manifests, wanted)?;
        let reference = chosen.name().map(str::to_owned);
        let listed = self.resolve(chosen.clone(), limits::INDEX_DEPTH)?;

        let (manifest, bytes) = self.document(&listed)?;
        let parsed: ManifestFile = self.json("manifest", &bytes)?;
        if parsed.config.media_type != media::CONFIG {
            let reason = format!("its config is a '{}'", parsed.config.media_type);
            let help = "load a container image in OCI format: skopeo copy … oci:FOLDER:NAME converts";
            return self.unsupported(&reason, help);
        }
        let count = parsed.layers.len();
        let limit = limits::IMAGE_LAYERS;
        if count > limit {
            let reason = format!("{count} layers; the limit is {limit}");
            return self.unsupported(&reason, "squash the image");
        }
        let (config, bytes) = self.document(&parsed.config)?;
        let about: ConfigFile = self.json("config", &bytes)?;
        if !about.platform.fits() {
            let Platform { os, architecture } = &about.platform;
            let reason = format!("it is for {os}/{architecture}");
            return self.unsupported(&reason, "load an image for linux/amd64");
        }
        let diff_ids = about.diff_ids();
        if diff_ids.len() != count {
            let reason = "its config does not name each layer's content by SHA-256";
            return self.unsupported(reason, "build the image again");
        }
        let layers = parsed.layers.iter().zip(diff_ids);
        let layers: Result<_, _> = layers.map(|(layer, diff)| self.layer(layer, diff)).collect();
        Ok(Manifest {
            reference,
            manifest,
            config,
            layers: layers?,
            left_out: None,
        })
    }

    /// Follows an index of platforms to the manifest for this cluster.
    fn resolve(&self, descriptor: Descriptor, depth: usize) -> Result<Descriptor, Refusal> {
        match descriptor.media_type.as_str() {
            media::MANIFEST => Ok(descriptor),
            media::INDEX if depth > 0 => {
                let (_, bytes) = self.document(&descriptor)?;
                let index: IndexFile = self.json("index", &bytes)?;
                let ours = |d: &Descriptor| d.platform.is_some() && d.fits();
                match index.manifests.into_iter().find(ours) {
                    Some(found) => self.resolve(found, depth - 1),
                    None => {
                        self.unsupported("it has no manifest for linux/amd64", "build it for linux/amd64")
                    }
                }
            }
            other => {
                let reason = format!("index.json lists a '{other}' where a manifest is expected");
                self.unsupported(&reason, "convert it to OCI format: skopeo copy … oci:FOLDER:NAME")
            }
        }
    }

    /// A small blob in memory, checked.
    fn document(&self, descriptor: &Descriptor) -> Result<(Blob, Vec<u8>), Refusal> {
        let blob = self.described(descriptor, limits::MANIFEST_BYTES as u64, "build the image again")?;
        let bytes = self.whole(&media::path(blob.digest), blob.size)?;
        match bytes.len() as u64 == blob.size && Digest::of(&bytes) == blob.digest {
            true => Ok((blob, bytes)),
            false => Err(self.damaged(&blob)),
        }
    }

    /// A layer of a known media type, whose blob is there and has the right size.
    fn layer(&self, descriptor: &Descriptor, diff: Digest) -> Result<Layer, Refusal> {
        let help = "layers are tar, tar+gzip or tar+zstd";
        let compression = match descriptor.media_type.as_str() {
            media::LAYER => Compression::None,
            media::LAYER_GZIP => Compression::Gzip,
            media::LAYER_ZSTD => Compression::Zstd,
            other => return self.unsupported(&format!("a layer is a '{other}'"), help),
        };
        let blob = self.described(descriptor, limits::BLOB_BYTES, "make the layer smaller")?;
        if self.blob(&blob)?.size() != blob.size {
            return Err(self.damaged(&blob));
        }
        Ok(Layer {
            blob,
            compression,
            diff,
        })
    }

    /// What a descriptor says of a blob, which has at most so many bytes.
    fn described(&self, descriptor: &Descriptor, limit: u64, help: &str) -> Result<Blob, Refusal> {
        let digest = descriptor.digest.parse::<Digest>();
        let digest = digest.or_refuse(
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

    fn whole(&self, path: &str, limit: u64) -> Result<Vec<u8>, Refusal> {
        let reader = self.reader(path)?;
        let size = reader.size();
        if size > limit {
            let reason = format!("'{path}' has {size} bytes where at most {limit} are expected");
            let help = "make the archive again";
            return Err(Refusal::new(Code::DamagedBlob, &self.name, reason, help));
        }
        let mut bytes = Vec::new();
        let read = reader.take(limit).read_to_end(&mut bytes);
        read.map(|_| bytes).map_err(|e| self.unreadable(path, &e))
    }

    /// The content of a blob.
    pub(super) fn blob(&self, blob: &Blob) -> Result<Part, Refusal> {
        self.reader(&media::path(blob.digest))
    }

    /// One regular file of the layout. Paths come from digests and constants, never from the layout's own text.
    fn reader(&self, path: &str) -> Result<Part, Refusal> {
        let missing = |cause: std::io::Error| self.no_layout(&format!("'{path}': {cause}"));
        let root = match &self.content {
            Content::Folder(root) => root,
            Content::Archive(files) => {
                let part = files.get(path).cloned();
                return part.ok_or_else(|| missing(std::io::ErrorKind::NotFound.into()));
            }
        };
        // Without O_NOFOLLOW a layout could name any file of the operator; O_NONBLOCK lets no pipe hang us.
        let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
        let file = File::options()
            .read(true)
            .custom_flags(flags)
            .open(root.join(path));
        let file = file.map_err(missing)?;
        let about = file.metadata().map_err(|e| self.unreadable(path, &e))?;
        if !about.is_file() {
            return Err(self.no_layout(&format!("'{path}' is not a regular file")));
        }
        Ok(Part::whole(file, about.len()))
    }

    fn json<T: serde::de::DeserializeOwned>(&self, what: &str, bytes: &[u8]) -> Result<T, Refusal> {
        serde_json::from_slice(bytes).map_err(|e| self.no_layout(&format!("{what}: {e}")))
    }

    fn unsupported<T>(&self, reason: &str, help: &str) -> Result<T, Refusal> {
        Err(Refusal::new(Code::UnsupportedImage, &self.name, reason, help))
    }

    fn damaged(&self, blob: &Blob) -> Refusal {
        let reason = format!("the content of {} has another digest or size", blob.digest);
        Refusal::new(Code::DamagedBlob, &self.name, reason, GET_AGAIN)
    }

    fn unreadable(&self, path: &str, cause: &std::io::Error) -> Refusal {
        let help = "check the disk and the path";
        Refusal::new(Code::Unreadable, &self.name, format!("'{path}': {cause}"), help)
    }

    fn no_layout(&self, reason: &str) -> Refusal {
        let help = "name a folder or tar in OCI layout: skopeo copy … oci-archive:FILE:NAME";
        Refusal::new(Code::NotOciLayout, &self.name, reason, help)
    }
}

/// The image that is meant: the one of that name, or the only one. Of one for several platforms it is this cluster's.
fn choose<'a>(
    place: &str,
    listed: &'a [Descriptor],
    wanted: Option<&str>,
) -> Result<&'a Descriptor, Refusal> {
    let names: Vec<&str> = listed.iter().filter_map(Descriptor::name).collect();
    let named = |d: &&Descriptor| wanted.is_none_or(|wanted| d.name() == Some(wanted));
    let named: Vec<&Descriptor> = listed.iter().filter(named).collect();
    let fitting: Vec<&Descriptor> = named.iter().copied().filter(|d| d.fits()).collect();
    let reason = match (named.as_slice(), fitting.as_slice(), wanted) {
        (_, [one], _) | ([one], _, _) => return Ok(one),
        ([], _, Some(wanted)) => format!("it holds no image '{wanted}'"),
        ([], _, None) => "it lists no image".into(),
        (_, [], _) => "it holds no image for linux/amd64".into(),
        (_, several, _) => format!("it holds {} images", several.len()),
    };
    let help = match names.is_empty() {
        true => "export one image alone".into(),
        false => format!("one of: {}", names.join(", ")),
    };
    Err(Refusal::new(Code::AmbiguousImage, place, reason, help))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::elf::tests::program;
    use crate::image::pack::{PackOptions, pack};

    fn packed() -> Vec<u8> {
        let options = PackOptions {
            program_name: "web".into(),
            reference: Some("web:1".into()),
            ..Default::default()
        };
        pack(&program(&[1]), &options).expect("a static program").archive
    }

    fn read(archive: &[u8], wanted: Option<&str>) -> Result<Manifest, Code> {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("image.tar");
        std::fs::write(&path, archive).expect("the folder is writable");
        Layout::open(&path)
            .and_then(|layout| layout.verify(wanted))
            .map_err(|e| e.code())
    }

    #[test]
    fn what_was_packed_is_read_back_from_tar_and_folder() {
        let image = read(&packed(), None).expect("our own image");
        assert_eq!(image.reference.as_deref(), Some("web:1"));
        assert_eq!(image.layers.len(), 1);
        let folder = tempfile::tempdir().expect("a temporary folder");
        tar::Archive::new(packed().as_slice())
            .unpack(folder.path())
            .expect("our own archive");
        let again = Layout::open(folder.path()).and_then(|layout| layout.verify(Some("web:1")));
        assert_eq!(again, Ok(image));
    }

    #[test]
    fn an_image_of_another_name_is_not_taken() {
        assert_eq!(read(&packed(), Some("db:1")), Err(Code::AmbiguousImage));
    }

    #[test]
    fn a_flipped_bit_in_any_blob_is_found() {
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
            assert_eq!(read(&bad, None), Err(Code::DamagedBlob));
            flipped += 1;
        }
        assert_eq!(flipped, 3, "manifest, config and layer");
    }

    #[test]
    fn links_and_climbing_paths_are_refused() {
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
    fn a_link_in_a_folder_is_not_followed() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        tar::Archive::new(packed().as_slice())
            .unpack(folder.path())
            .expect("our own archive");
        let (index, real) = (folder.path().join("index.json"), folder.path().join("real.json"));
        std::fs::rename(&index, &real).expect("same folder");
        std::os::unix::fs::symlink(&real, &index).expect("same folder");
        let read = Layout::open(folder.path()).and_then(|layout| layout.verify(None));
        assert_eq!(read.map_err(|e| e.code()), Err(Code::NotOciLayout));
    }

    /// A layout whose index.json points to an index of platforms, each pointing to the packed manifest.
    fn nested(platforms: &[&str], depth: usize) -> Result<Manifest, Code> {
        let folder = tempfile::tempdir().expect("a temporary folder");
        tar::Archive::new(packed().as_slice())
            .unpack(folder.path())
            .expect("our own archive");
        let path = folder.path().join("index.json");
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
            std::fs::write(folder.path().join("blobs/sha256").join(digest.hex()), &index).expect("writable");
            listed = vec![serde_json::json!({
                "mediaType": media::INDEX,
                "digest": digest.to_string(),
                "size": index.len(),
                "platform": { "architecture": ARCHITECTURE, "os": "linux" },
            })];
        }
        top["manifests"] = listed.into();
        std::fs::write(&path, top.to_string()).expect("writable");
        Layout::open(folder.path())
            .and_then(|layout| layout.verify(None))
            .map_err(|e| e.code())
    }

    #[test]
    fn an_index_of_platforms_is_followed_to_ours_and_no_deeper_than_needed() {
        assert!(nested(&["arm64", "amd64"], 1).is_ok());
        assert!(nested(&["amd64"], limits::INDEX_DEPTH).is_ok());
        assert_eq!(
            nested(&["amd64"], limits::INDEX_DEPTH + 1),
            Err(Code::UnsupportedImage)
        );
        assert_eq!(nested(&["arm64"], 1), Err(Code::UnsupportedImage));
    }

    #[test]
    fn of_platforms_side_by_side_ours_is_meant() {
        let with = |platforms: &[&str]| {
            let listed = platforms.iter().map(|architecture| {
                let platform = serde_json::json!({ "architecture": architecture, "os": "linux" });
                serde_json::json!({ "digest": architecture, "size": 1, "platform": platform })
            });
            let listed = serde_json::Value::from_iter(listed);
            let listed: Vec<Descriptor> = serde_json::from_value(listed).expect("descriptors");
            choose("here", &listed, None)
                .map(|it| it.digest.clone())
                .map_err(|e| e.code())
        };
        assert_eq!(with(&["arm64", "amd64", "unknown"]), Ok("amd64".into()));
        assert_eq!(with(&["arm64", "unknown"]), Err(Code::AmbiguousImage));
        assert_eq!(with(&["amd64", "amd64"]), Err(Code::AmbiguousImage));
    }
}
