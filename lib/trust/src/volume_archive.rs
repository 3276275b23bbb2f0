//! The tar archives with which key holders fill volumes.

use std::{fmt, io};

use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{SignedArchive, VolumePermit};
use bulkhead_proto::{Digest, NodeId};
use ring::digest::{Context, SHA256};

use crate::{SignedContent, Target, path};

impl SignedContent {
    /// Returns the TUF target that the archive with this digest needs in order to fill the volume `volume` of `stack`.
    pub fn of_volume_archive(stack: &str, volume: &str, digest: Digest) -> Self {
        let name = printable(volume);
        Self {
            path: path::volume_archive(stack, volume, digest),
            digest,
            subject: format!("the archive for volume {name}"),
            command: format!("bulkhead volume import {name} --replace --sign"),
        }
    }

    /// Returns the TUF target that `node` needs in order to fill `volume` with `archive`, or `None` if `archive` is
    /// malformed. The content of a permit is its path.
    pub fn of_volume_import(archive: &SignedArchive, volume: &str, node: NodeId) -> Option<Self> {
        if !path::is_one_segment(&archive.stack) {
            return None;
        }
        let digest = match &archive.digest[..] {
            [] => None,
            bytes => Some(Digest::from_bytes(bytes.try_into().ok()?)),
        };
        let Some(permit) = archive.permit else {
            return Some(Self::of_volume_archive(&archive.stack, volume, digest?));
        };
        let path = path::volume_permit(&archive.stack, volume, node, digest, permit);
        let name = printable(volume);
        Some(Self {
            digest: Digest::of(path.as_bytes()),
            path,
            subject: format!("the permit to fill volume {name} on this node"),
            command: match digest {
                Some(_) => format!("bulkhead backup restore FILE --volume {name}"),
                None => format!("bulkhead volume move {name} NODE"),
            },
        })
    }

    /// Returns the TUF target that `node` needs in order to restore `snapshot` to `volume`, or `None` if `stack` or `snapshot` is
    /// malformed. See [`path::restore_permit`].
    pub fn of_volume_restore(
        stack: &str,
        volume: &str,
        node: NodeId,
        snapshot: &str,
        permit: VolumePermit,
    ) -> Option<Self> {
        let path = path::restore_permit(stack, volume, node, snapshot, permit);
        let name = printable(volume);
        (path::is_one_segment(stack) && path::is_one_segment(snapshot)).then(|| Self {
            digest: Digest::of(path.as_bytes()),
            path,
            subject: format!("the permit to restore this snapshot to volume {name} on this node"),
            command: format!("bulkhead backup restore --volume {name}"),
        })
    }
}

/// Computes the [`Target`] of content that is too large to keep in memory.
#[derive(Clone)]
pub struct TargetHasher {
    context: Context,
    size: u64,
}

impl TargetHasher {
    /// Adds the next part of the content.
    pub fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
        self.size += bytes.len() as u64;
    }

    /// Returns the size and the digest of the content so far.
    pub fn target(&self) -> Target {
        let hash = self.context.clone().finish();
        let hash: [u8; 32] = hash.as_ref().try_into().expect("a SHA-256 hash has 32 bytes");
        Target {
            digest: Digest::from_bytes(hash),
            size: self.size,
        }
    }
}

impl Default for TargetHasher {
    fn default() -> Self {
        Self {
            context: Context::new(&SHA256),
            size: 0,
        }
    }
}

impl fmt::Debug for TargetHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TargetHasher({} bytes)", self.size)
    }
}

impl io::Write for TargetHasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
