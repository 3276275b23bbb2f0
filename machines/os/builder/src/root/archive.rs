//! Encodes the root file system as an initramfs and as a tar archive. All times and owners are zero.

use std::io::{self, Write};

use bulkhead_os_protocol::image::DESCRIPTOR_PATH;
use cpio::newc::{self, ModeFileType};

use super::{RootEntry, RootFileSystem};
use crate::definition::FileMode;

/// Higher levels take much longer and save little. The level hardly affects the time to decompress.
const ZSTD_LEVEL: i32 = 12;
/// The binary logarithm of the compression window. The static binaries repeat the same libraries many megabytes apart, so a
/// window of 32 MiB saves a quarter of the size. The kernel allocates the window while it unpacks the archive.
const ZSTD_WINDOW_LOG: u32 = 25;
/// The kernel finds an uncompressed archive only at a multiple of this offset.
const CPIO_ALIGNMENT: u64 = 4;

impl RootFileSystem {
    /// Returns the content of `rootfs.tar.gz`. The compression is the fastest, because the archive stays on its host.
    pub(crate) fn to_tar_gz(&self) -> io::Result<Vec<u8>> {
        let mut tar = tar::Builder::new(flate2::write::GzEncoder::new(
            Vec::new(),
            flate2::Compression::fast(),
        ));
        for (path, entry) in &self.0 {
            let (kind, mode, contents) = match entry {
                RootEntry::Directory => (tar::EntryType::Directory, FileMode::EXECUTABLE, &[][..]),
                RootEntry::File { mode, contents } => (tar::EntryType::Regular, *mode, &contents[..]),
            };
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(mode.bits());
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(0);
            header.set_size(contents.len() as u64);
            tar.append_data(&mut header, &path.as_str()[1..], contents)?;
        }
        tar.into_inner()?.finish()
    }

    /// Returns the first part of the initramfs, a compressed cpio archive.
    pub(crate) fn to_initramfs(&self) -> io::Result<Vec<u8>> {
        let mut archive = Vec::new();
        for (path, entry) in &self.0 {
            let (kind, mode, contents) = match entry {
                RootEntry::Directory => (ModeFileType::Directory, FileMode::EXECUTABLE, &[][..]),
                RootEntry::File { mode, contents } => (ModeFileType::Regular, *mode, &contents[..]),
            };
            append_cpio_entry(&mut archive, path.as_str(), kind, mode, contents)?;
        }
        let mut compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
        compressor.long_distance_matching(true)?;
        compressor.window_log(ZSTD_WINDOW_LOG)?;
        compressor.compress(&newc::trailer(archive)?)
    }
}

/// Returns the bytes that follow the first `offset` bytes of the initramfs: padding, and an archive with the descriptor.
pub(crate) fn descriptor_trailer(offset: u64, descriptor_json: &str) -> Vec<u8> {
    let mut trailer = Vec::from_iter((offset..offset.next_multiple_of(CPIO_ALIGNMENT)).map(|_| 0));
    let contents = descriptor_json.as_bytes();
    append_cpio_entry(
        &mut trailer,
        DESCRIPTOR_PATH,
        ModeFileType::Regular,
        FileMode::READABLE,
        contents,
    )
    .and_then(|()| newc::trailer(trailer))
    .expect("a descriptor is small, and writing to memory does not fail")
}

fn append_cpio_entry(
    archive: &mut Vec<u8>,
    path: &str,
    kind: ModeFileType,
    mode: FileMode,
    contents: &[u8],
) -> io::Result<()> {
    let size = u32::try_from(contents.len()).map_err(io::Error::other)?;
    let header = newc::Builder::new(&path[1..])
        .mode(mode.bits())
        .set_mode_file_type(kind);
    let mut writer = header.write(archive, size);
    writer.write_all(contents)?;
    writer.finish().map(drop)
}
