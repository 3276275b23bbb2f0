//! Indexes the files of an image archive. The archive is a tar, compressed or not, that holds an OCI layout
//! or the format that `docker save` wrote before version 25.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bulkhead_proto::{Digest, limits};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::Digest as _;

use super::media;
use super::read::ConfigFile;

/// Entries of an archive. A layout has a handful beside its layers; this bounds the table that is kept in memory.
const ENTRIES: usize = 4_096;
/// Bytes of a compressed archive once it is unpacked, to a file that ends with this program.
const UNPACKED_BYTES: u64 = 64 << 30;

/// A file inside an archive.
#[derive(Debug, Clone)]
pub(super) struct Part {
    file: Arc<File>,
    at: u64,
    left: u64,
}

impl Part {
    /// All of a file.
    pub(super) fn whole(file: File, size: u64) -> Self {
        Self {
            file: Arc::new(file),
            at: 0,
            left: size,
        }
    }

    /// Bytes that are left to read.
    pub(super) fn size(&self) -> u64 {
        self.left
    }

    /// The digest of what is left.
    pub(super) fn digest(mut self) -> io::Result<Digest> {
        let mut hasher = sha2::Sha256::new();
        io::copy(&mut self, &mut hasher)?;
        Ok(Digest::from_bytes(hasher.finalize().into()))
    }
}

/// Read at its own place: clones of a descriptor share one.
impl Read for Part {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let most = usize::try_from(self.left).unwrap_or(usize::MAX).min(buffer.len());
        let got = self.file.read_at(&mut buffer[..most], self.at)?;
        self.at += got as u64;
        self.left -= got as u64;
        Ok(got)
    }
}

/// The files of an archive by their names.
pub(super) type Parts = BTreeMap<String, Part>;

/// Opens an archive of any kind as an OCI layout.
pub(super) fn open(file: File) -> io::Result<Parts> {
    let Index { mut files, links } = index(unpacked(file)?)?;
    if files.contains_key("oci-layout") || !files.contains_key("manifest.json") {
        return match links.first_key_value() {
            Some((link, _)) => refuse(format!("'{link}' is a link, not a file or folder")),
            None => Ok(files),
        };
    }
    for (link, target) in links {
        if let Some(part) = files.get(&target).cloned() {
            files.insert(link, part);
        }
    }
    convert(&mut files).or_else(|why| refuse(format!("manifest.json of 'docker save': {why}")))?;
    Ok(files)
}

fn refuse<T>(reason: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(reason.into()))
}

/// The tar itself.
fn unpacked(mut file: File) -> io::Result<File> {
    let mut magic = [0; 6];
    let got = file.read_at(&mut magic, 0)?;
    let source: Box<dyn Read + '_> = match &magic[..got] {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(&mut file)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(zstd::Decoder::new(&mut file)?),
        [0xfd, b'7', b'z', b'X', b'Z', 0] => return refuse("it is compressed: unpack it with 'xz -d' first"),
        [b'B', b'Z', b'h', ..] => return refuse("it is compressed: unpack it with 'bzip2 -d' first"),
        _ => return Ok(file),
    };
    let mut tar = tempfile::tempfile()?;
    match io::copy(&mut source.take(UNPACKED_BYTES + 1), &mut tar) {
        Ok(..=UNPACKED_BYTES) => tar.rewind().map(|()| tar),
        Ok(_) => refuse("it unpacks to more than 64 GiB"),
        Err(cause) => refuse(format!("it cannot be unpacked into $TMPDIR: {cause}")),
    }
}

struct Index {
    files: Parts,
    /// Names and what they lead to.
    links: BTreeMap<String, String>,
}

/// Notes where each regular file of a tar begins. Devices and paths that climb are refused: no layout has any.
fn index(file: File) -> io::Result<Index> {
    let shared = Arc::new(file);
    let mut archive = tar::Archive::new(&*shared);
    let (mut files, mut links) = (BTreeMap::new(), BTreeMap::new());
    for (count, entry) in archive.entries_with_seek()?.enumerate() {
        if count == ENTRIES {
            return refuse(format!("it has more than {ENTRIES} entries"));
        }
        let entry = entry?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let path = text(&entry.path_bytes());
        let path = path.strip_prefix("./").unwrap_or(&path);
        match entry.header().entry_type() {
            tar::EntryType::Directory | tar::EntryType::XGlobalHeader => continue,
            tar::EntryType::Regular => {}
            tar::EntryType::Symlink => {
                let target = entry.link_name_bytes().map(|it| text(&it)).unwrap_or_default();
                links.insert(path.to_owned(), beside(path, &target));
                continue;
            }
            other => return refuse(format!("'{path}' is a {other:?}, not a file or folder")),
        }
        if path.starts_with('/') || path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return refuse(format!("'{path}' is not a plain relative path"));
        }
        let part = Part {
            file: shared.clone(),
            at: entry.raw_file_position(),
            left: entry.size(),
        };
        if files.insert(path.to_owned(), part).is_some() {
            return refuse(format!("'{path}' is there twice"));
        }
    }
    Ok(Index { files, links })
}

/// Where a link leads, as a name in the archive.
fn beside(link: &str, target: &str) -> String {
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
struct Saved {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// Adds what an OCI layout has to an archive of `docker save`; its layers and configurations are the same.
fn convert(files: &mut Parts) -> io::Result<()> {
    let saved = files.clone();
    let part = |path: &str| match saved.get(path) {
        Some(part) => Ok(part.clone()),
        None => refuse(format!("it names '{path}', which is not there")),
    };
    let images = part("manifest.json")?;
    if images.size() > limits::MANIFEST_BYTES as u64 {
        return refuse("it is too long");
    }
    let mut listed = Vec::new();
    for image in serde_json::from_reader::<_, Vec<Saved>>(BufReader::new(images))? {
        // Before their content is read, as often as they are named.
        if image.layers.len() > limits::IMAGE_LAYERS {
            return refuse(format!("an image has more than {} layers", limits::IMAGE_LAYERS));
        }
        let config = part(&image.config)?;
        let said = diff_ids(&config);
        let config = blob(files, media::CONFIG, config, None)?;
        let mut layers = Vec::new();
        for (at, path) in image.layers.iter().enumerate() {
            let layer = part(path)?;
            let said = said.get(at).copied().filter(|_| is_plain_tar(&layer));
            layers.push(blob(files, media_type(&layer)?, layer, said)?);
        }
        let manifest = document(&media::manifest(&config, &layers))?;
        let mut manifest = blob(files, media::MANIFEST, manifest, None)?;
        let tags = image.repo_tags.unwrap_or_default();
        if tags.is_empty() {
            listed.push(manifest.clone());
        }
        for tag in tags {
            manifest["annotations"] = json!({ media::REF_NAME: tag });
            listed.push(manifest.clone());
        }
    }
    let index = json!({ "schemaVersion": 2, "manifests": listed });
    files.insert("index.json".into(), document(&index.to_string())?);
    files.insert("oci-layout".into(), document(media::LAYOUT)?);
    Ok(())
}

/// The digests of an image's layers before they are compressed, as its configuration says; none where it cannot be read.
fn diff_ids(config: &Part) -> Vec<Digest> {
    let config = BufReader::new(config.clone().take(limits::MANIFEST_BYTES as u64));
    let read = serde_json::from_reader::<_, ConfigFile>(config);
    read.map_or_else(|_| Vec::new(), |config| config.diff_ids())
}

/// Whether a layer is not compressed: then its digest is the one that the configuration says.
fn is_plain_tar(layer: &Part) -> bool {
    let mut block = [0; 512];
    layer.clone().read_exact(&mut block).is_ok() && block[257..262] == *b"ustar"
}

/// Puts a part where layouts have it, and describes it. A digest that is `said` saves reading it here; it is held against the content
/// before anything is sent.
fn blob(files: &mut Parts, media_type: &str, part: Part, said: Option<Digest>) -> io::Result<Value> {
    let size = part.size();
    let digest = said.map_or_else(|| part.clone().digest(), Ok)?;
    files.insert(media::path(digest), part);
    Ok(media::descriptor(media_type, digest, size))
}

fn media_type(layer: &Part) -> io::Result<&'static str> {
    let mut magic = [0; 4];
    let got = layer.clone().read(&mut magic)?;
    Ok(match &magic[..got] {
        [0x1f, 0x8b, ..] => media::LAYER_GZIP,
        [0x28, 0xb5, 0x2f, 0xfd] => media::LAYER_ZSTD,
        _ => media::LAYER,
    })
}

fn document(content: &str) -> io::Result<Part> {
    let mut file = tempfile::tempfile()?;
    file.write_all(content.as_bytes())?;
    Ok(Part::whole(file, content.len() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::read::Layout;
    use crate::refusal::Code;

    /// What `docker save` of version 1.10 to 24 writes: a folder for each layer, and links where two are the same.
    fn saved(layers: &[&str]) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        let mut add = |path: &str, content: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, path, content).expect("memory");
        };
        let layer = [0; 1_024]; // no entries
        let digest = Digest::of(&layer);
        let ids = vec![digest.to_string(); layers.len()];
        let config = json!({ "architecture": "amd64", "os": "linux", "rootfs": { "type": "layers", "diff_ids": ids } });
        add("config.json", config.to_string().as_bytes());
        add("one/layer.tar", &layer);
        let manifest = json!([{ "Config": "config.json", "RepoTags": ["shop/web:v1"], "Layers": layers }]);
        add("manifest.json", manifest.to_string().as_bytes());
        let mut link = tar::Header::new_gnu();
        link.set_entry_type(tar::EntryType::Symlink);
        link.set_size(0);
        tar.append_link(&mut link, "two/layer.tar", "../one/layer.tar")
            .expect("memory");
        tar.into_inner().expect("memory")
    }

    fn read(archive: &[u8]) -> Result<(Option<String>, usize), Code> {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        file.write_all(archive).expect("room");
        let image = Layout::open(file.path()).and_then(|layout| layout.verify(None));
        image
            .map(|it| (it.reference, it.layers.len()))
            .map_err(|e| e.code())
    }

    #[test]
    fn an_archive_of_docker_is_an_image_compressed_or_not() {
        let tar = saved(&["one/layer.tar", "two/layer.tar"]);
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&tar).expect("memory");
        let zstd = zstd::encode_all(&*tar, 1).expect("memory");
        for archive in [&tar, &gzip.finish().expect("memory"), &zstd] {
            assert_eq!(read(archive), Ok((Some("shop/web:v1".into()), 2)));
        }
        assert_eq!(read(&saved(&["three/layer.tar"])), Err(Code::NotOciLayout));
    }

    #[test]
    fn a_link_leads_to_a_name_in_the_archive() {
        for (link, target, name) in [
            ("a/layer.tar", "../b/layer.tar", "b/layer.tar"),
            ("a", "b", "b"),
            ("a/b", "../../../etc/passwd", "etc/passwd"),
        ] {
            assert_eq!(beside(link, target), name);
        }
    }
}
