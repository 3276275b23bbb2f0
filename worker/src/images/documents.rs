//! Keeps the index, manifest and config of each image on disk, so that a node whose layers are unpacked can
//! start a task after a reboot even if the managers have lost the image's blobs, as after a restore.
//!
//! Nothing is synced. A document is verified when it is read, and a corrupt one is fetched again.

use bulkhead_proto::Digest;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{fs, io};

/// Maximum number of images whose manifests are cached. Above this number, those of unused images are
/// deleted.
const MAX_IMAGES: usize = 256;

/// An on-disk cache of the indexes, manifests and configs of images, with one directory per image.
#[derive(Debug, Clone)]
pub(crate) struct DocumentCache(pub(super) PathBuf);

impl DocumentCache {
    /// Returns a cached index, manifest or config of the image `image`, if its content matches the digest
    /// `document`.
    pub(crate) fn get(&self, image: Digest, document: Digest) -> Option<Vec<u8>> {
        let content = fs::read(self.0.join(image.hex()).join(document.hex())).ok()?;
        (Digest::of(&content) == document).then_some(content)
    }

    /// Adds an index, manifest or config of the image `image` to the cache.
    pub(crate) fn put(&self, image: Digest, content: &[u8]) -> io::Result<()> {
        let directory = self.0.join(image.hex());
        fs::create_dir_all(&directory)?;
        fs::write(directory.join(Digest::of(content).hex()), content)
    }

    /// If the cache has too many images, deletes the files of all images except those in `used`.
    pub(crate) fn prune(&self, used: impl Iterator<Item = Digest>) {
        let stored: Vec<_> = fs::read_dir(&self.0).into_iter().flatten().flatten().collect();
        if stored.len() <= MAX_IMAGES {
            return;
        }
        let used: BTreeSet<PathBuf> = used.map(|image| self.0.join(image.hex())).collect();
        for unused in stored
            .iter()
            .map(fs::DirEntry::path)
            .filter(|path| !used.contains(path))
        {
            let _ = fs::remove_dir_all(unused); // the next call tries again
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_cache_ignores_corrupt_files_and_keeps_the_manifests_of_images_in_use() {
        let directory = tempfile::tempdir().expect("a directory");
        let cache = DocumentCache(directory.path().join("documents"));
        let (image, config) = (|n: usize| Digest::of(&n.to_be_bytes()), Digest::of(b"config"));
        for n in 0..=MAX_IMAGES {
            cache.put(image(n), b"config").expect("stored");
        }
        cache.prune([image(0)].into_iter());
        assert_eq!(cache.get(image(0), config), Some(b"config".to_vec()));
        assert_eq!(cache.get(image(1), config), None);
        fs::write(cache.0.join(image(0).hex()).join(config.hex()), b"conf").expect("written");
        assert_eq!(cache.get(image(0), config), None);
    }
}
