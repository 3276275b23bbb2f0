//! The disks and the logs of a guest.
//!
//! Root owns a guest's directory, so a compromised QEMU cannot plant a link in it. Only the guest's own group can enter it.

use std::fs::{self, File, Permissions};
use std::io::{self, Cursor, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_os_builder::OsImageDirectory;
use bulkhead_os_protocol::image::{DISK_FILE, INITRAMFS_FILE, KERNEL_FILE};
use bulkhead_os_protocol::instance::StaticNetwork;
use fatfs::{FileSystem, FormatVolumeOptions, FsOptions};
use serde_json::json;
use zeroize::Zeroizing;

use super::domain::{BootMethod, DomainName, Guest, GuestHardware};
use super::virsh::host_command;
use crate::command::BoundedCommand;
use crate::error::{IoErrorContext, if_exists};
use crate::scope::{create_private_directory, write_private_file};
use crate::{MAX_CONSOLE_BYTES, ProviderError, image};

pub(super) const DATA_DISK_FILE: &str = "data.img";
pub(super) const NOCLOUD_FILE: &str = "nocloud.img";
const NOCLOUD_BYTES: usize = 1 << 20;
/// The directory in which virtlogd writes and rotates the logs.
const LOG_DIRECTORY: &str = "/var/log/libvirt/qemu";
const TPM_LOG_DIRECTORY: &str = "/var/log/swtpm/libvirt/qemu";
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) fn create_directory(directory: &Path, group: u32) -> Result<(), ProviderError> {
    create_private_directory(directory)?;
    let parent = directory.parent().expect("the path ends with the machine's name");
    fs::set_permissions(parent, Permissions::from_mode(0o711))
        .and_then(|()| chown(directory, None, Some(group)))
        .and_then(|()| fs::set_permissions(directory, Permissions::from_mode(0o710)))
        .and_then(|()| parent.ancestors().take(2).try_for_each(sync))
        .context("set up", directory)
}

/// Gives a guest its own verified copy of the files that it boots.
pub(super) fn copy_boot_files(
    directory: &Path,
    image: &OsImageDirectory,
    boot: &BootMethod,
) -> Result<(), ProviderError> {
    let files: &[&str] = match boot {
        BootMethod::Kernel { .. } => &[KERNEL_FILE, INITRAMFS_FILE],
        BootMethod::SecureBoot => &[DISK_FILE],
        BootMethod::Debian { .. } => return Ok(()),
    };
    let scratch = tempfile::tempdir_in(directory).context("create a directory in", directory)?;
    let copy = image::copy_verified(image, &scratch.path().join("image"))?;
    for file in files {
        let target = directory.join(file);
        fs::rename(copy.path(file), &target)
            .and_then(|()| sync(&target))
            .context("write", &target)?;
    }
    Ok(())
}

pub(super) fn create_data_disk(directory: &Path, hardware: &GuestHardware) -> Result<(), ProviderError> {
    let path = directory.join(DATA_DISK_FILE);
    let disk = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(&path)
        .context("create", &path)?;
    if let BootMethod::Debian { disk: source } = &hardware.boot {
        convert_disk(source, "qcow2", &path)?;
    }
    let size_bytes = hardware.disk_bytes.next_multiple_of(1 << 20);
    let content_bytes = disk.metadata().context("read", &path)?.len();
    if content_bytes > size_bytes {
        let problem = format!(
            "setting disk: the disk's content needs {}M",
            content_bytes.div_ceil(1 << 20)
        );
        return Err(ProviderError::InvalidSettings(vec![problem]));
    }
    disk.set_len(size_bytes)
        .and_then(|()| disk.sync_all())
        .context("resize", &path)
}

/// Links an existing raw disk into a guest's directory, or copies it from another file system.
pub(super) fn import_data_disk(directory: &Path, source: &Path) -> Result<(), ProviderError> {
    let path = directory.join(DATA_DISK_FILE);
    // After an interrupted attempt, this is a link to the source, which a copy would truncate.
    if_exists(fs::remove_file(&path)).context("remove", &path)?;
    if fs::hard_link(source, &path).is_err() {
        convert_disk(source, "raw", &path)?;
    }
    sync(&path).context("write", &path)
}

/// Writes a sparse raw copy of a disk.
fn convert_disk(source: &Path, format: &str, target: &Path) -> Result<(), ProviderError> {
    let mut command = host_command("qemu-img");
    command
        .args(["convert", "-Oraw", "-f", format])
        .args([source, target]);
    BoundedCommand::new(command, COPY_TIMEOUT).run().map(drop)
}

pub(super) fn has_nocloud_drive(directory: &Path) -> Result<bool, ProviderError> {
    directory
        .join(NOCLOUD_FILE)
        .try_exists()
        .context("read", directory)
}

/// Replaces the drive with a guest's configuration. `network` is for cloud-init; Bulkhead's init finds it in `user_data`.
pub(super) fn write_nocloud_drive(
    guest: &Guest,
    user_data: &str,
    network: Option<&StaticNetwork>,
) -> Result<(), ProviderError> {
    let meta_data = json!({"instance-id": guest.domain.uuid()}).to_string();
    let network_config = network.map(|network| {
        let mut subnet =
            json!({"type": "static", "address": network.address, "dns_nameservers": network.dns});
        if let Some(gateway) = network.gateway {
            subnet["gateway"] = json!(gateway);
        }
        let interface =
            json!({"type": "physical", "name": "eth0", "mac_address": guest.mac(), "subnets": [subnet]});
        json!({"version": 1, "config": [interface]}).to_string()
    });
    let vendor_data = network.filter(|network| !network.ntp.is_empty());
    let vendor_data =
        vendor_data.map(|network| format!("#cloud-config\n{}", json!({"ntp": {"servers": network.ntp}})));
    let mut files = vec![("user-data", user_data), ("meta-data", meta_data.as_str())];
    files.extend(
        network_config
            .as_deref()
            .map(|content| ("network-config", content)),
    );
    files.extend(vendor_data.as_deref().map(|content| ("vendor-data", content)));
    let path = guest.directory.join(NOCLOUD_FILE);
    write_private_file(&path, &format_drive(&files).context("format", &path)?)?;
    sync(&guest.directory).context("write", &path)
}

fn format_drive(files: &[(&str, &str)]) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut drive = Zeroizing::new(vec![0; NOCLOUD_BYTES]);
    let options = FormatVolumeOptions::new().volume_label(*b"CIDATA     ");
    fatfs::format_volume(Cursor::new(drive.as_mut_slice()), options)?;
    let file_system = FileSystem::new(Cursor::new(drive.as_mut_slice()), FsOptions::new())?;
    for (name, content) in files {
        let mut file = file_system.root_dir().create_file(name)?;
        file.write_all(content.as_bytes())?;
        file.flush()?;
    }
    file_system.unmount()?;
    Ok(drive)
}

pub(super) fn console_path(domain: &DomainName) -> PathBuf {
    Path::new(LOG_DIRECTORY).join(format!("{}.console", domain.as_str()))
}

/// Returns the end of a guest's console output, also just after a rotation.
pub(super) fn read_console(domain: &DomainName) -> Result<Vec<u8>, ProviderError> {
    let current = console_path(domain);
    let mut output = Vec::new();
    for path in [current.with_extension("console.0"), current] {
        let read = File::open(&path).and_then(|mut file| {
            let start = file.metadata()?.len().saturating_sub(MAX_CONSOLE_BYTES as u64);
            file.seek(SeekFrom::Start(start))?;
            file.take(MAX_CONSOLE_BYTES as u64).read_to_end(&mut output)
        });
        if_exists(read).context("read", &path)?;
    }
    Ok(output)
}

/// Removes a guest's directory and its logs.
pub(super) fn remove(directory: &Path, domain: &DomainName) -> Result<(), ProviderError> {
    if_exists(fs::remove_file(directory.join(NOCLOUD_FILE))).context("clear", directory)?;
    if_exists(fs::remove_dir_all(directory)).context("remove", directory)?;
    let _ = directory.parent().map(fs::remove_dir); // it stays if it holds another machine
    for (logs, suffix) in [
        (LOG_DIRECTORY, ".log"),
        (LOG_DIRECTORY, ".console"),
        (TPM_LOG_DIRECTORY, "-swtpm.log"),
    ] {
        let log = format!("{}{suffix}", domain.as_str());
        for name in list(Path::new(logs))? {
            let unrotated = name
                .trim_end_matches(".gz")
                .trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
            if unrotated == log {
                let path = Path::new(logs).join(name);
                if_exists(fs::remove_file(&path)).context("remove", &path)?;
            }
        }
    }
    Ok(())
}

/// Returns the names in a directory, or none if it does not exist.
pub(super) fn list(directory: &Path) -> Result<Vec<String>, ProviderError> {
    let entries = if_exists(fs::read_dir(directory)).context("read", directory)?;
    entries
        .into_iter()
        .flatten()
        .map(|entry| {
            Ok(entry
                .context("read", directory)?
                .file_name()
                .to_string_lossy()
                .into_owned())
        })
        .collect()
}

/// Makes a file or the entries of a directory survive a power cut.
fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
