//! Indexes the files of an image archive. The archive is a tar, compressed or not, that holds an OCI layout
//! or the format that `docker save` wrote before version 25.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bulkhead_proto::{Digest, limits};
use serde::Deserialize;
use serde::de::IgnoredAny;
use sha2::Digest as _;

use super::spool::{is_tar, read_block, spool};
use super::{INDEX_FILE, MARKER_CONTENT, MARKER_FILE, blob_path};
use crate::{
    ContentDescriptor, ImageConfig, IndexEntry, OciImageIndex, OciManifest, media_type, short_image_name,
};

/// Maximum number of entries in an image archive, which limits the memory for its index. A valid archive has
/// only a few files besides the layers.
const MAX_ENTRIES: usize = 4_096;
/// Maximum total size of the tar headers, including long names, which the `tar` crate reads into memory.
const MAX_HEADER_BYTES: u64 = 16 << 20;

/// A reader for one file of an archive or a layout directory.
#[derive(Debug, Clone)]
pub struct ArchiveEntry {
    file: Arc<File>,
    offset: u64,
    remaining: u64,
}

impl ArchiveEntry {
    /// Returns an entry that covers the whole file.
    pub(super) fn whole(file: File, size: u64) -> Self {
        Self {
            file: Arc::new(file),
            offset: 0,
            remaining: size,
        }
    }

    /// Returns the number of bytes left to read.
    pub(super) fn size(&self) -> u64 {
        self.remaining
    }

    /// Returns the digest of the remaining bytes.
    pub(super) fn digest(mut self) -> io::Result<Digest> {
        let mut hasher = sha2::Sha256::new();
        io::copy(&mut self, &mut hasher)?;
        Ok(Digest::from_bytes(hasher.finalize().into()))
    }
}

/// Reads the file with positional reads, because duplicated file descriptors share one file offset.
impl Read for ArchiveEntry {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let most = usize::try_from(self.remaining)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        let got = self.file.read_at(&mut buffer[..most], self.offset)?;
        self.offset += got as u64;
        self.remaining -= got as u64;
        Ok(got)
    }
}

/// The files of an archive, by name.
pub(super) type ArchiveEntries = BTreeMap<String, ArchiveEntry>;

/// Opens an archive of any kind as an OCI layout.
pub(super) fn open(file: File) -> io::Result<ArchiveEntries> {
    let metadata = file.metadata()?;
    let file = Arc::new(file);
    let whole = ArchiveEntry {
        file: file.clone(),
        offset: 0,
        remaining: metadata.len(),
    };
    let tar = if metadata.is_file() && is_plain_tar(&whole) {
        file
    } else {
        Arc::new(spool(&*file)?)
    };
    let TarIndex { mut files, links } = index(&tar)?;
    if files.contains_key(MARKER_FILE) || !files.contains_key("manifest.json") {
        return match links.first_key_value() {
            Some((link, _)) => invalid_archive(format!("'{link}' is a link, not a file or directory")),
            None => Ok(files),
        };
    }
    for (link, target) in links {
        if let Some(part) = files.get(&target).cloned() {
            files.insert(link, part);
        }
    }
    convert(&mut files).or_else(|why| invalid_archive(format!("manifest.json of 'docker save': {why}")))?;
    Ok(files)
}

fn invalid_archive<T>(reason: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(reason.into()))
}

/// A reader for the headers of a tar file, which reads at most [`MAX_HEADER_BYTES`]. Seeking over an entry's
/// content does not count.
struct TarHeaderReader<'a>(io::Take<&'a File>);

impl Read for TarHeaderReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.0.limit() == 0 {
            return invalid_archive(format!("the tar headers exceed {} MiB", MAX_HEADER_BYTES >> 20));
        }
        self.0.read(buffer)
    }
}

impl Seek for TarHeaderReader<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.0.get_mut().seek(position)
    }
}

struct TarIndex {
    files: ArchiveEntries,
    /// Symbolic links and their targets.
    links: BTreeMap<String, String>,
}

/// Records the offset of each regular file in a tar. Devices and path traversal are rejected, since no valid
/// layout has them.
fn index(shared: &Arc<File>) -> io::Result<TarIndex> {
    let mut file: &File = shared;
    file.rewind()?;
    let mut archive = tar::Archive::new(TarHeaderReader(file.take(MAX_HEADER_BYTES)));
    let (mut files, mut links) = (BTreeMap::new(), BTreeMap::new());
    for (count, entry) in archive.entries_with_seek()?.enumerate() {
        if count == MAX_ENTRIES {
            return invalid_archive(format!("the archive has more than {MAX_ENTRIES} entries"));
        }
        let entry = entry?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let path = text(&entry.path_bytes());
        let path = path.strip_prefix("./").unwrap_or(&path);
        match entry.header().entry_type() {
            tar::EntryType::Directory | tar::EntryType::XGlobalHeader => continue,
            tar::EntryType::Regular => {}
            tar::EntryType::Symlink => {
                let target = entry
                    .link_name_bytes()
                    .map(|bytes| text(&bytes))
                    .unwrap_or_default();
                links.insert(path.to_owned(), resolve_link(path, &target));
                continue;
            }
            other => return invalid_archive(format!("'{path}' is a {other:?}, not a file or directory")),
        }
        if path.starts_with('/') || path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return invalid_archive(format!("'{path}' is not a normalized relative path"));
        }
        let part = ArchiveEntry {
            file: shared.clone(),
            offset: entry.raw_file_position(),
            remaining: entry.size(),
        };
        if files.insert(path.to_owned(), part).is_some() {
            return invalid_archive(format!("duplicate entry '{path}'"));
        }
    }
    Ok(TarIndex { files, links })
}

/// Resolves a link's target to a path within the archive.
fn resolve_link(link: &str, target: &str) -> String {
    let mut parts: Vec<&str> = link.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// One image in the `manifest.json` of `docker save` (moby, image/spec/v1.2.md).
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerSaveImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// Converts a `docker save` archive to an OCI image layout by adding the files that the layout requires.
/// Layers and configs need no conversion.
fn convert(files: &mut ArchiveEntries) -> io::Result<()> {
    let saved = files.clone();
    let part = |path: &str| match saved.get(path) {
        Some(part) => Ok(part.clone()),
        None => invalid_archive(format!(
            "it refers to '{path}', which is missing from the archive"
        )),
    };
    let images = part("manifest.json")?;
    if images.size() > limits::MAX_MANIFEST_BYTES as u64 {
        return invalid_archive("the file is too large");
    }
    let mut manifests = Vec::new();
    for image in serde_json::from_reader::<_, Vec<DockerSaveImage>>(BufReader::new(images))? {
        // Check the count before reading: a layer is read once per reference to it.
        if image.layers.len() > limits::MAX_IMAGE_LAYERS {
            return invalid_archive(format!(
                "an image has more than {} layers",
                limits::MAX_IMAGE_LAYERS
            ));
        }
        let config = part(&image.config)?;
        let declared = diff_ids(&config);
        let config = add_blob(files, media_type::CONFIG, config, None)?;
        let mut layers = Vec::new();
        for (at, path) in image.layers.iter().enumerate() {
            let layer = part(path)?;
            let declared = declared.get(at).copied().filter(|_| is_plain_tar(&layer));
            layers.push(add_blob(files, detect_media_type(&layer)?, layer, declared)?);
        }
        let manifest = document(&OciManifest::new(config, layers).to_json())?;
        let manifest = add_blob(files, media_type::MANIFEST, manifest, None)?;
        let tags = image.repo_tags.unwrap_or_default();
        if tags.is_empty() {
            manifests.push(IndexEntry::new(manifest.clone(), None, None));
        }
        for tag in tags {
            // Unlike Docker, Podman and skopeo write the full name.
            manifests.push(IndexEntry::new(
                manifest.clone(),
                Some(short_image_name(&tag)),
                None,
            ));
        }
    }
    files.insert(
        INDEX_FILE.into(),
        document(&OciImageIndex { manifests }.to_json())?,
    );
    files.insert(MARKER_FILE.into(), document(MARKER_CONTENT)?);
    Ok(())
}

/// Returns the digests of the uncompressed layers from an image's config, or none if the config is
/// unreadable.
fn diff_ids(config: &ArchiveEntry) -> Vec<Digest> {
    let config = BufReader::new(config.clone().take(limits::MAX_MANIFEST_BYTES as u64));
    let read = serde_json::from_reader::<_, ImageConfig<IgnoredAny>>(config);
    read.map_or_else(|_| Vec::new(), |config| config.rootfs.parse_diff_ids())
}

/// Returns whether a file is an uncompressed tar. The digest of such a layer equals its diff id.
fn is_plain_tar(file: &ArchiveEntry) -> bool {
    read_block(file.clone()).is_ok_and(|start| is_tar(&start))
}

/// Adds a blob to the OCI layout and returns its descriptor. If `declared` gives a digest, the blob is not
/// hashed here. That digest is verified before the image is uploaded.
fn add_blob(
    files: &mut ArchiveEntries,
    media_type: &str,
    part: ArchiveEntry,
    declared: Option<Digest>,
) -> io::Result<ContentDescriptor> {
    let size = part.size();
    let digest = declared.map_or_else(|| part.clone().digest(), Ok)?;
    files.insert(blob_path(digest), part);
    Ok(ContentDescriptor::new(media_type, digest, size))
}

fn detect_media_type(layer: &ArchiveEntry) -> io::Result<&'static str> {
    let mut magic = [0; 4];
    let got = layer.clone().read(&mut magic)?;
    Ok(match &magic[..got] {
        [0x1f, 0x8b, ..] => media_type::LAYER_GZIP,
        [0x28, 0xb5, 0x2f, 0xfd] => media_type::LAYER_ZSTD,
        _ => media_type::LAYER,
    })
}

/// Writes a JSON document to a temporary file, and returns it as an archive entry.
pub(super) fn document(content: &str) -> io::Result<ArchiveEntry> {
    let mut file = tempfile::tempfile()?;
    file.write_all(content.as_bytes())?;
    Ok(ArchiveEntry::whole(file, content.len() as u64))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::layout::{ImageLayout, ImageLayoutErrorKind};

    /// Returns an archive as `docker save` 1.10 to 24 writes it: a directory per layer, and links for
    /// duplicate layers.
    fn saved(layers: &[&str]) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        let mut add = |path: &str, content: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, path, content)
                .expect("writing to memory succeeds");
        };
        let layer = [0; 1_024]; // no entries
        let digest = Digest::of(&layer);
        let ids = vec![digest.to_string(); layers.len()];
        let config = json!({ "architecture": "amd64", "os": "linux", "rootfs": { "type": "layers", "diff_ids": ids } });
        add("config.json", config.to_string().as_bytes());
        add("one/layer.tar", &layer);
        let manifest =
            json!([{ "Config": "config.json", "RepoTags": ["docker.io/shop/web:v1"], "Layers": layers }]);
        add("manifest.json", manifest.to_string().as_bytes());
        let mut link = tar::Header::new_gnu();
        link.set_entry_type(tar::EntryType::Symlink);
        link.set_size(0);
        tar.append_link(&mut link, "two/layer.tar", "../one/layer.tar")
            .expect("writing to memory succeeds");
        tar.into_inner().expect("writing to memory succeeds")
    }

    fn read(archive: &[u8]) -> Result<(Option<String>, usize), ImageLayoutErrorKind> {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        file.write_all(archive).expect("write the archive");
        let image = ImageLayout::open(file.path()).and_then(|layout| layout.verify(None));
        image
            .map(|image| (image.reference, image.platforms[0].layers.len()))
            .map_err(|error| error.kind)
    }

    #[test]
    fn docker_archive_is_read_with_any_compression() {
        let tar = saved(&["one/layer.tar", "two/layer.tar"]);
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&tar).expect("writing to memory succeeds");
        let zstd = zstd::encode_all(&*tar, 1).expect("writing to memory succeeds");
        for archive in [&tar, &gzip.finish().expect("writing to memory succeeds"), &zstd] {
            assert_eq!(
                read(archive).expect("a valid archive"),
                (Some("shop/web:v1".into()), 2)
            );
        }
        assert!(matches!(
            read(&saved(&["three/layer.tar"])),
            Err(ImageLayoutErrorKind::InvalidArchive(_))
        ));
    }

    #[test]
    fn docker_archive_is_read_from_a_pipe() {
        let (reader, mut writer) = io::pipe().expect("a pipe");
        let writing = std::thread::spawn(move || writer.write_all(&saved(&["one/layer.tar"])));
        let pipe = File::from(std::os::fd::OwnedFd::from(reader));
        let image = ImageLayout::from_archive("stdin".into(), pipe).and_then(|layout| layout.verify(None));
        assert_eq!(
            image.expect("a valid archive").reference.as_deref(),
            Some("shop/web:v1")
        );
        writing
            .join()
            .expect("no panic")
            .expect("the whole archive is read");
    }

    #[test]
    fn huge_file_name_is_rejected_instead_of_read_into_memory() {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::GNULongName);
        header.set_size(1 << 32);
        header.set_cksum();
        let mut file = tempfile::tempfile().expect("a temporary file");
        file.write_all(header.as_bytes()).expect("write the header");
        file.set_len(2 * MAX_HEADER_BYTES).expect("extend the file");
        let error = open(file).expect_err("the name is too long").to_string();
        assert!(error.contains("tar headers exceed"), "{error}");
    }

    #[test]
    fn link_in_image_archive_resolves_to_a_path_within_the_archive() {
        for (link, target, name) in [
            ("a/layer.tar", "../b/layer.tar", "b/layer.tar"),
            ("a", "b", "b"),
            ("a/b", "../../../etc/passwd", "etc/passwd"),
        ] {
            assert_eq!(resolve_link(link, target), name);
        }
    }
}
