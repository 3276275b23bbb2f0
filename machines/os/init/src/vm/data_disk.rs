//! Chooses, formats and mounts the data disk. Init formats only a blank disk.

use std::io;
use std::process::Command;

use bulkhead_os_protocol::instance::DATA_DISK_NAME;
use bulkhead_os_protocol::system::MKE2FS_PATH;

use super::disks::{self, BlockDevice, DiskContent};
use super::{mounts, wait_for_device};
use crate::error::{ErrorContext, InitError};
use crate::logs::MachineLog;

/// The reason why no disk can be the data disk.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DiskSelectionError {
    #[error("this machine has no data disk; attach a blank disk with the serial number {DATA_DISK_NAME}")]
    Missing,
    #[error("each of {0} could be the data disk; give only one of them the serial number {DATA_DISK_NAME}")]
    Ambiguous(String),
    #[error("the data disk {0} contains unknown data, so init does not format it; attach a blank disk")]
    ForeignData(String),
}

#[derive(Debug, PartialEq, Eq)]
enum DiskPlan {
    Mount(String),
    FormatAndMount(String),
}

pub(super) fn mount(log: &MachineLog) -> Result<(), InitError> {
    let device = match wait_for_device(|| Ok(select(&disks::list()?)?))? {
        DiskPlan::Mount(device) => device,
        DiskPlan::FormatAndMount(device) => {
            log.info(format!("formatting the blank disk {device}"));
            format(&device).context(format!("format {device} with {MKE2FS_PATH}"))?;
            device
        }
    };
    mounts::mount_data(&device)?;
    log.info(format!("mounted the data disk {device}"));
    Ok(())
}

/// Prefers the disk with Bulkhead's serial number, then the one with its label, and then the only blank one.
fn select(disks: &[BlockDevice]) -> Result<DiskPlan, DiskSelectionError> {
    let rules: [fn(&BlockDevice) -> bool; 3] = [
        |disk| disk.serial == DATA_DISK_NAME,
        |disk| disk.content == DiskContent::BulkheadData,
        |disk| disk.content == DiskContent::Blank,
    ];
    let rule = rules
        .into_iter()
        .find(|rule| disks.iter().any(rule))
        .ok_or(DiskSelectionError::Missing)?;
    let candidates: Vec<&BlockDevice> = disks.iter().filter(|disk| rule(disk)).collect();
    let [disk] = candidates[..] else {
        let devices: Vec<&str> = candidates.iter().map(|disk| disk.device.as_str()).collect();
        return Err(DiskSelectionError::Ambiguous(devices.join(", ")));
    };
    let device = disk.device.clone();
    match disk.content {
        DiskContent::BulkheadData => Ok(DiskPlan::Mount(device)),
        DiskContent::Blank => Ok(DiskPlan::FormatAndMount(device)),
        DiskContent::NoCloud { .. } | DiskContent::Unknown => Err(DiskSelectionError::ForeignData(device)),
    }
}

fn format(device: &str) -> io::Result<()> {
    let mut command = Command::new(MKE2FS_PATH);
    command
        .env_clear()
        .args(["-q", "-t", "ext4", "-b", "4096", "-m", "0", "-L", DATA_DISK_NAME]);
    // The kernel initializes the inode tables in the background.
    command.args(["-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1", device]);
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    )))
}

#[cfg(test)]
mod tests {
    use super::DiskContent::{Blank, BulkheadData, Unknown};
    use super::DiskPlan::{FormatAndMount, Mount};
    use super::DiskSelectionError::{Ambiguous, ForeignData, Missing};
    use super::*;

    #[test]
    fn selection_formats_only_an_unambiguous_blank_disk() {
        let named = DATA_DISK_NAME;
        for (disks, expected) in [
            (vec![], Err(Missing)),
            (vec![("", Unknown)], Err(Missing)),
            (vec![("", Unknown), ("", Blank)], Ok(FormatAndMount("1".into()))),
            (vec![("", Blank), ("", Blank)], Err(Ambiguous("0, 1".into()))),
            (vec![("", Blank), (named, Blank)], Ok(FormatAndMount("1".into()))),
            (vec![("", Blank), ("", BulkheadData)], Ok(Mount("1".into()))),
            (
                vec![("", BulkheadData), (named, BulkheadData)],
                Ok(Mount("1".into())),
            ),
            (
                vec![("", BulkheadData), ("", BulkheadData)],
                Err(Ambiguous("0, 1".into())),
            ),
            (vec![("", Blank), (named, Unknown)], Err(ForeignData("1".into()))),
        ] {
            let device = |(index, (serial, content)): (usize, (&str, _))| BlockDevice {
                device: index.to_string(),
                serial: serial.to_owned(),
                content,
            };
            let disks: Vec<BlockDevice> = disks.into_iter().enumerate().map(device).collect();
            assert_eq!(select(&disks), expected, "{disks:?}");
        }
    }
}
