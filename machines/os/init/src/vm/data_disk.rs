//! Finds, formats, unlocks and mounts the machine's data, which is on a disk of its own or in a partition of the boot disk.
//!
//! Init formats only a blank device, or one whose formatting it has not finished. With a TPM, it encrypts the device.

mod boot_disk;
mod encryption;
mod mapper;
mod selection;
mod tpm;

use std::fs::{self, File};
use std::io;
use std::process::Command;
use std::time::Duration;

use bulkhead_os_protocol::image::DESCRIPTOR_PATH;
use bulkhead_os_protocol::instance::DATA_DISK_NAME;
use bulkhead_os_protocol::system::MKE2FS_PATH;

use self::boot_disk::BootDisk;
use self::selection::DataLocation;
use self::tpm::{BootPolicy, Tpm};
use super::disks::{self, DiskContent};
use super::{mounts, wait_for_device};
use crate::checks::{check, identify_image};
use crate::clock;
use crate::error::{ErrorContext, InitError};
use crate::logs::MachineLog;
use crate::machine::InitContext;

/// The time in which a better disk can still appear before init uses a blank one.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const BLOCK_BYTES: u64 = 4096;

/// The reason why the machine has no usable data disk.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DataDiskError {
    #[error(
        "this machine has no room for its data; grow the boot disk to at least 1 GiB, or attach a blank disk with the serial number {DATA_DISK_NAME}"
    )]
    Missing,
    #[error("this machine keeps its data on a separate disk, which is missing; attach it again")]
    Detached,
    #[error(
        "each of {0} could be the data disk; detach the others, or give only the right one the serial number {DATA_DISK_NAME}"
    )]
    Ambiguous(String),
    #[error("the boot disk has this machine's data, but {0} is named as its data disk; detach that disk")]
    SecondDataDisk(String),
    #[error("several disks contain this image; detach all but the boot disk")]
    SeveralBootDisks,
    #[error("the data disk {0} contains unknown data, so init does not format it; attach a blank disk")]
    ForeignData(String),
    #[error("the data disk {0} is encrypted, but this machine has no TPM; attach the TPM that it had")]
    NoTpm(String),
    #[error(
        "the TPM does not unlock the data disk {0}, which is unchanged; restore the TPM, and either the image and \
         the devices of the last successful boot or the Secure Boot settings of the first one, or replace the machine"
    )]
    WrongKey(String),
    #[error(
        "the data disk {0} is not encrypted, but this machine has had an encrypted one; attach that disk or a blank one"
    )]
    Downgrade(String),
}

/// Mounts the data, and returns whether it is encrypted.
pub(super) fn mount(context: &InitContext) -> Result<bool, InitError> {
    let log = &context.log;
    let tpm = Tpm::open().context("open the TPM that the firmware reports")?;
    let device = prepare_device(log)?;
    let content = File::open(&device).and_then(|file| disks::probe(&file));
    let (file_system, policy) = match (content.context(format!("read {device}"))?, &tpm) {
        (DiskContent::Blank, _) => {
            log.info(format!("formatting the blank disk {device}"));
            format(&device, tpm.as_ref())?
        }
        (DiskContent::Unfinished, _) => {
            log.info(format!("formatting {device} again after an interruption"));
            format(&device, tpm.as_ref())?
        }
        (DiskContent::Encrypted, Some(tpm)) => {
            let (plaintext, policy) = encryption::unlock(&device, tpm)?;
            (plaintext, Some(policy))
        }
        (DiskContent::Encrypted, None) => return Err(DataDiskError::NoTpm(device).into()),
        (DiskContent::BulkheadData, Some(tpm)) if tpm.requires_encryption().context("query the TPM")? => {
            return Err(DataDiskError::Downgrade(device).into());
        }
        (DiskContent::BulkheadData, _) => (device.clone(), None),
        (DiskContent::NoCloud { .. } | DiskContent::Unknown, _) => {
            return Err(DataDiskError::ForeignData(device).into());
        }
    };
    let (state, passed) = match (policy, &tpm) {
        (Some(BootPolicy::SecureBoot), _) => ("encrypted with the TPM", true),
        (Some(BootPolicy::Image), _) => (
            "Secure Boot has changed, so only this image unlocks it: replace the machine",
            false,
        ),
        (None, None) => ("not encrypted: no TPM", true),
        (None, Some(_)) => ("not encrypted: replace the machine to use its TPM", false),
    };
    if let Some(tpm) = tpm {
        tpm.lock().context("lock the TPM's key")?;
    }
    mounts::mount_data(&file_system)?;
    context
        .checks
        .set(check("data_disk", "encrypted if there is a TPM", state, passed));
    log.info(format!("mounted the data disk {device} ({state})"));
    Ok(policy.is_some())
}

/// Returns the disk or the partition for the data, and records that choice on the boot disk.
fn prepare_device(log: &MachineLog) -> Result<String, InitError> {
    let descriptor = fs::read_to_string(DESCRIPTOR_PATH).context(format!("read {DESCRIPTOR_PATH}"))?;
    let (_, image) = identify_image(&descriptor)?;
    let find = || -> Result<(DataLocation, Option<BootDisk>), InitError> {
        let disks = disks::list()?;
        let boot = BootDisk::find(&disks, &image)?;
        Ok((
            selection::select(&disks, boot.as_ref().map(BootDisk::space))?,
            boot,
        ))
    };
    let mut found = wait_for_device(find)?;
    if found.0.is_new() {
        clock::sleep(SETTLE_TIME);
        found = wait_for_device(find)?;
    }
    let (location, boot) = found;
    match location {
        DataLocation::Disk(disk) => {
            if let Some(mut boot) = boot {
                boot.record_separate_disk()
                    .context("update the boot disk's partition table")?;
            }
            Ok(disk.device)
        }
        DataLocation::NewPartition | DataLocation::Partition => {
            if location.is_new() {
                log.info("creating the data partition on the boot disk");
            }
            let mut boot = boot.expect("only a boot disk has a data partition");
            boot.open_data_partition(&image)
                .and_then(|device| boot.reload().map(|()| device))
                .context("set up the boot disk's data partition")
        }
    }
}

/// Formats a device, and returns the device of the file system and the policy that has unlocked it.
fn format(device: &str, tpm: Option<&Tpm>) -> Result<(String, Option<BootPolicy>), InitError> {
    let action = format!("format {device}");
    let file = File::options()
        .read(true)
        .write(true)
        .open(device)
        .context(&action)?;
    let mut size_bytes = disks::begin_formatting(&file).context(&action)?;
    let (target, policy) = match tpm {
        Some(tpm) => {
            encryption::write_header(&file, tpm).context(format!("encrypt {device}"))?;
            size_bytes -= encryption::HEADER_BYTES;
            let (plaintext, policy) = encryption::unlock(device, tpm)?;
            (plaintext, Some(policy))
        }
        None => (device.to_owned(), None),
    };
    create_file_system(&target, size_bytes).context(format!("{action} with {MKE2FS_PATH}"))?;
    disks::finish_formatting(&file).context(action)?;
    Ok((target, policy))
}

fn create_file_system(device: &str, size_bytes: u64) -> io::Result<()> {
    let mut command = Command::new(MKE2FS_PATH);
    command
        .env_clear()
        .args(["-q", "-t", "ext4", "-m", "0", "-L", DATA_DISK_NAME]);
    command.arg("-b").arg(BLOCK_BYTES.to_string());
    // The kernel initializes the inode tables in the background.
    command.args(["-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1", device]);
    let output = command.arg((size_bytes / BLOCK_BYTES).to_string()).output()?;
    if output.status.success() {
        return File::open(device)?.sync_all();
    }
    Err(io::Error::other(format!(
        "{}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    )))
}
