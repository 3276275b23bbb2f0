//! Lists the machine's disks, and recognizes their content without mounting them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bulkhead_os_protocol::instance::DATA_DISK_NAME;

use super::{list_hardware, read_attribute};
use crate::error::{ErrorContext, InitError};

/// The number of bytes that init reads at each end of a disk. Partition tables, file systems, LVM, LUKS and RAID have their
/// signatures there.
const PROBE_BYTES: u64 = 1 << 20;
const SECTOR_BYTES: u64 = 512;
const NOCLOUD_LABEL: &[u8] = b"cidata";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BlockDevice {
    /// The path in `/dev`.
    pub device: String,
    pub serial: String,
    pub content: DiskContent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskContent {
    /// Both ends of the disk contain only zeros.
    Blank,
    /// An ext4 file system with Bulkhead's label.
    BulkheadData,
    /// A cloud-init NoCloud drive.
    NoCloud {
        file_system: &'static str,
    },
    Unknown,
}

/// Returns all disks and optical drives that have a medium.
pub(super) fn list() -> Result<Vec<BlockDevice>, InitError> {
    let mut disks = Vec::new();
    for name in list_hardware("/sys/block")? {
        let attribute = |file: &str| read_attribute(format!("/sys/block/{name}/{file}"));
        let sectors: u64 = attribute("size").and_then(|size| size.parse().ok()).unwrap_or(0);
        let device = format!("/dev/{name}");
        let content = match probe(&device, sectors * SECTOR_BYTES) {
            Err(error) if error.raw_os_error() == Some(libc::ENOMEDIUM) => continue,
            // An unreadable disk may be the data disk, so init must not go on to format another one.
            probed => probed.context(format!("read {device}"))?,
        };
        disks.push(BlockDevice {
            device,
            serial: attribute("serial")
                .or_else(|| attribute("device/serial"))
                .unwrap_or_default(),
            content,
        });
    }
    Ok(disks)
}

fn probe(device: &str, size_bytes: u64) -> io::Result<DiskContent> {
    let file = File::open(device)?;
    let length = size_bytes.min(PROBE_BYTES);
    let zeros = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    let mut bytes = zeros.clone();
    file.read_exact_at(&mut bytes, 0)?;
    if bytes != zeros || zeros.is_empty() {
        return Ok(recognize(&bytes));
    }
    file.read_exact_at(&mut bytes, size_bytes - length)?;
    Ok(if bytes == zeros {
        DiskContent::Blank
    } else {
        DiskContent::Unknown
    })
}

/// Recognizes a file system by its magic number and its label.
fn recognize(start: &[u8]) -> DiskContent {
    let iso9660 = DiskContent::NoCloud {
        file_system: "iso9660",
    };
    let vfat = DiskContent::NoCloud { file_system: "vfat" };
    // The offset and the value of the magic number, and the position and the value of the label.
    let signatures = [
        (
            1_080,
            &b"\x53\xef"[..],
            1_144..1_160,
            DATA_DISK_NAME.as_bytes(),
            DiskContent::BulkheadData,
        ),
        (32_768, b"\x01CD001", 32_808..32_840, NOCLOUD_LABEL, iso9660),
        (54, b"FAT1", 43..54, NOCLOUD_LABEL, vfat),
        (82, b"FAT32", 71..82, NOCLOUD_LABEL, vfat),
    ];
    for (offset, magic, label_range, label, content) in signatures {
        let found = start
            .get(label_range)
            .and_then(|field| field.split(|&byte| byte == 0).next());
        if start.get(offset..offset + magic.len()) == Some(magic)
            && found.is_some_and(|found| found.trim_ascii_end().eq_ignore_ascii_case(label))
        {
            return content;
        }
    }
    DiskContent::Unknown
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An offset, and the bytes to write there.
    type DiskWrite = (u64, &'static [u8]);

    #[test]
    fn disk_is_blank_only_if_both_ends_are_zero_and_known_only_with_its_label() {
        const SIZE: u64 = 4 << 20;
        let no_cloud = |file_system| DiskContent::NoCloud { file_system };
        let cases: [(&[DiskWrite], _); 8] = [
            (&[], DiskContent::Blank),
            (&[(65_600, b"_BHRfS_M")], DiskContent::Unknown),
            (&[(SIZE - 512, b"EFI PART")], DiskContent::Unknown),
            (
                &[(1_080, b"\x53\xef"), (1_144, b"bulkhead-data")],
                DiskContent::BulkheadData,
            ),
            (
                &[(1_080, b"\x53\xef"), (1_144, b"bulkhead-data2")],
                DiskContent::Unknown,
            ),
            (
                &[(32_768, b"\x01CD001"), (32_808, b"cidata  ")],
                no_cloud("iso9660"),
            ),
            (&[(43, b"CIDATA     FAT12")], no_cloud("vfat")),
            (&[(71, b"CIDATA     FAT32")], no_cloud("vfat")),
        ];
        for (writes, expected) in cases {
            let disk = tempfile::NamedTempFile::new().expect("create a file");
            disk.as_file().set_len(SIZE).expect("resize");
            for (offset, bytes) in writes {
                disk.as_file().write_all_at(bytes, *offset).expect("write");
            }
            let path = disk.path().to_str().expect("UTF-8");
            assert_eq!(probe(path, SIZE).expect("read"), expected, "{writes:?}");
        }
    }
}
