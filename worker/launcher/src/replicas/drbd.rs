//! The commands and the status format of DRBD 8.4. Nothing else depends on its version.

use crate::clock;
use crate::safe_fs::ignore_not_found;
use crate::sandbox::disk::LoopDevice;
use bulkhead_launcher_protocol::replica::{ReplicaConnection, ReplicaDisk};
use bulkhead_launcher_protocol::tunnel::{drbd_address, tunnel_address};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const DRBDSETUP: &str = "drbdsetup-84";
const DRBDMETA: &str = "drbdmeta";
const SEARCH_PATH: [&str; 4] = ["/usr/lib/drbd", "/lib/drbd", "/usr/sbin", "/sbin"];
const STATUS_FILE: &str = "/proc/drbd";
const HANDLER_PARAMETER: &str = "/sys/module/drbd/parameters/usermode_helper";
/// A primary that loses its peer freezes.
const FENCING: &str = "--fencing=resource-and-stonith";
/// A resynchronization starts with 256 KiB in flight and aims for that, because writes queue behind it. It slows to 20 MiB/s
/// while tasks do I/O.
const RESYNC_OPTIONS: &str =
    "--c-plan-ahead=3 --c-fill-target=512s --resync-rate=2560k --c-min-rate=20480k --c-max-rate=409600k";
/// A silent peer is dropped after 4 s, and one whose disk hangs after 10 s. The timeouts are in tenths of a second.
const NETWORK_OPTIONS: &str = "--protocol=C --connect-int=1 --ping-int=1 --ping-timeout=30 --socket-check-timeout=5 --timeout=50 \
    --ko-count=2 --max-buffers=4096 --cram-hmac-alg=sha256";
/// The area that one entry of the activity log covers.
const EXTENT_BYTES: u64 = 4 << 20;
const MIN_ACTIVE_EXTENTS: u64 = 16;
/// The capacity of the default activity log.
const MAX_ACTIVE_EXTENTS: u64 = 6_433;
/// Maximum time for a change of state that the kernel completes in the background.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that the kernel may take to write and unmount a volume after its last user has exited.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn check_tools() -> io::Result<()> {
    find_tool(DRBDSETUP).and(find_tool(DRBDMETA)).map(drop)
}

/// Replaces DRBD's handler with one that leaves I/O frozen. A handler that does not exist has the same effect.
pub(super) fn disable_handler() -> io::Result<()> {
    fs::write(HANDLER_PARAMETER, "/bin/true")
}

/// Checks that the kernel has DRBD, and that nothing else uses it.
pub(super) fn check_module(is_own: impl Fn(u16) -> bool) -> io::Result<()> {
    let problem = match ignore_not_found(fs::read_to_string(STATUS_FILE))? {
        None => "the kernel module drbd is not loaded: run 'modprobe drbd'",
        Some(text) if !text.starts_with("version: 8.4.") => {
            "its DRBD is not version 8.4: load the kernel's own module"
        }
        Some(text) if !parse_status(&text).into_keys().all(is_own) => {
            "another program uses DRBD on it: remove those devices"
        }
        Some(_) => return Ok(()),
    };
    Err(io::Error::other(problem))
}

/// The state of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeviceStatus {
    pub(crate) is_primary: bool,
    pub(crate) is_peer_primary: bool,
    pub(crate) is_frozen: bool,
    pub(crate) connection: ReplicaConnection,
    pub(crate) disk: ReplicaDisk,
    pub(crate) peer_disk: ReplicaDisk,
    pub(super) resync: ResyncStatus,
}

impl DeviceStatus {
    /// Returns whether the device is the source of a resynchronization, or would keep the next one paused.
    pub(super) fn needs_pacing(&self) -> bool {
        self.connection == ReplicaConnection::SyncSource || self.resync.is_paused
    }
}

/// The progress of a resynchronization, and the I/O that competes with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ResyncStatus {
    pub(super) remaining_bytes: u64,
    /// Whether this node has paused it. That outlasts the connection.
    pub(super) is_paused: bool,
    pub(super) has_task_requests: bool,
    /// A counter that wraps around.
    pub(super) task_written_kib: u64,
}

/// Returns the host's devices by minor number. This waits for no I/O and for no running command.
pub(crate) fn devices() -> io::Result<BTreeMap<u16, DeviceStatus>> {
    Ok(parse_status(
        &ignore_not_found(fs::read_to_string(STATUS_FILE))?.unwrap_or_default(),
    ))
}

/// Parses the output of `drbd_seq_show` in drivers/block/drbd/drbd_proc.c.
fn parse_status(text: &str) -> BTreeMap<u16, DeviceStatus> {
    let with_counters = text.lines().zip(text.lines().skip(1).chain([""]));
    with_counters
        .filter_map(|(line, counters)| parse_device(line, counters))
        .collect()
}

fn parse_device(line: &str, counters: &str) -> Option<(u16, DeviceStatus)> {
    let minor = line.split_once(':')?.0.trim().parse().ok()?;
    let pair = |name: &str| field(line, name)?.split_once('/');
    // A sealed secondary without a disk is shown as `Unconfigured`, without further fields.
    let (role, peer_role) = pair("ro:").unwrap_or_default();
    let (disk, peer_disk) = pair("ds:").unwrap_or(("Diskless", ""));
    let counter = |name: &str| {
        field(counters, name)
            .and_then(|number| number.parse::<u64>().ok())
            .unwrap_or(0)
    };
    let flags = line.split_whitespace().next_back()?;
    let status = DeviceStatus {
        is_primary: role == "Primary",
        is_peer_primary: peer_role == "Primary",
        is_frozen: flags.starts_with('s'),
        connection: match field(line, "cs:")? {
            "StandAlone" | "Unconfigured" => ReplicaConnection::StandAlone,
            "Connected" | "VerifyS" | "VerifyT" => ReplicaConnection::Connected,
            "SyncSource" | "PausedSyncS" => ReplicaConnection::SyncSource,
            "SyncTarget" | "PausedSyncT" => ReplicaConnection::SyncTarget,
            "StartingSyncS" | "StartingSyncT" | "WFBitMapS" | "WFBitMapT" | "WFSyncUUID" => {
                ReplicaConnection::Negotiating
            }
            _ => ReplicaConnection::Connecting,
        },
        disk: parse_disk(disk),
        peer_disk: parse_disk(peer_disk),
        resync: ResyncStatus {
            remaining_bytes: counter("oos:") << 10,
            is_paused: flags.get(3..4) == Some("u"),
            has_task_requests: counter("ap:") > 0,
            task_written_kib: counter("dw:"),
        },
    };
    Some((minor, status))
}

fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split_whitespace().find_map(|word| word.strip_prefix(name))
}

fn parse_disk(name: &str) -> ReplicaDisk {
    match name {
        "Diskless" | "Failed" => ReplicaDisk::Failed,
        "Inconsistent" => ReplicaDisk::Inconsistent,
        "Outdated" => ReplicaDisk::Outdated,
        "Consistent" => ReplicaDisk::Consistent,
        "UpToDate" => ReplicaDisk::UpToDate,
        _ => ReplicaDisk::Unknown,
    }
}

/// Opens the device on top of a loop device, and returns it with its path. The kernel permits that only for a primary.
pub(crate) fn open_above(lower: &LoopDevice) -> io::Result<(File, String)> {
    let mut holders = fs::read_dir(format!("/sys/block/loop{}/holders", lower.number))?;
    let holder = holders.next().ok_or(io::ErrorKind::NotFound)??;
    let path = format!("/dev/{}", holder.file_name().to_string_lossy());
    let device = File::open(&path)?;
    // Another volume may have got the minor number in between.
    if !path.starts_with("/dev/drbd") || !holder.path().exists() {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    Ok((device, path))
}

/// A device, which may not exist, and its resource. All methods can block.
#[derive(Debug)]
pub(super) struct Device {
    minor: u16,
    resource: String,
}

impl Device {
    pub(super) fn new(minor: u16) -> Self {
        Self {
            minor,
            resource: format!("bulkhead{minor}"),
        }
    }

    pub(super) fn status(&self) -> io::Result<DeviceStatus> {
        Ok(devices()?.remove(&self.minor).ok_or(io::ErrorKind::NotFound)?)
    }

    /// Creates the device for a volume of `bytes`.
    pub(super) fn attach(&self, data: &LoopDevice, metadata: &LoopDevice, bytes: u64) -> io::Result<()> {
        let Self { minor, resource } = self;
        // A write outside the active extents costs a flush, and a crash resends all of them: a quarter of the volume.
        let extents = (bytes / 4 / EXTENT_BYTES).clamp(MIN_ACTIVE_EXTENTS, MAX_ACTIVE_EXTENTS);
        let disks = format!("/dev/loop{} /dev/loop{}", data.number, metadata.number);
        setup(&format!("new-resource {resource}"))?;
        setup(&format!("new-minor {resource} {minor} 0"))?;
        setup(&format!(
            "attach {minor} {disks} flexible {FENCING} --on-io-error=detach --al-extents={extents} {RESYNC_OPTIONS}"
        ))
    }

    /// Connects through the tunnel. `secret` only separates sessions, and has at most 63 characters.
    pub(super) fn connect(&self, secret: &str) -> io::Result<()> {
        let Self { minor, resource } = self;
        self.seal()?;
        setup(&format!("disk-options {minor} {FENCING}"))?; // `go_alone` may have been interrupted
        setup(&format!(
            "connect {resource} {} {NETWORK_OPTIONS} --shared-secret={secret}",
            self.addresses()
        ))
    }

    fn addresses(&self) -> String {
        format!(
            "{} {}",
            drbd_address(self.minor.into()),
            tunnel_address(self.minor.into())
        )
    }

    fn is_sealed(&self) -> io::Result<bool> {
        Ok(self.status()?.connection == ReplicaConnection::StandAlone)
    }

    pub(super) fn seal(&self) -> io::Result<()> {
        if self.is_sealed()? {
            return Ok(());
        }
        // The command fails if DRBD has just disconnected by itself.
        let command = setup(&format!("disconnect {} --force", self.addresses()));
        clock::poll_until(SETTLE_TIMEOUT, "DRBD has not disconnected", || self.is_sealed())
            .map_err(|timeout| command.err().unwrap_or(timeout))
    }

    pub(super) fn go_alone(&self) -> io::Result<()> {
        let minor = self.minor;
        if !self.is_sealed()? {
            return Err(io::Error::other("the copy is not sealed"));
        }
        if self.status()?.is_primary {
            return setup(&format!("resume-io {minor}"));
        }
        setup(&format!("disk-options {minor} --fencing=dont-care"))?;
        let promoted = self.promote();
        setup(&format!("disk-options {minor} {FENCING}")).and(promoted)
    }

    pub(super) fn promote(&self) -> io::Result<()> {
        setup(&format!("primary {}", self.minor))
    }

    pub(super) fn pause_resync(&self) -> io::Result<()> {
        setup(&format!("pause-sync {}", self.minor))
    }

    pub(super) fn resume_resync(&self) -> io::Result<()> {
        setup(&format!("resume-sync {}", self.minor))
    }

    /// Waits until the volume is unmounted, and demotes the device. Calls `on_freeze` if the unmount cannot proceed.
    pub(super) fn demote(&self, on_freeze: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let minor = self.minor;
        clock::poll_until(UNMOUNT_TIMEOUT, "the volume is still mounted", || {
            let status = self.status()?;
            if status.is_frozen {
                on_freeze()?;
            }
            let is_held = Path::new(&format!("/sys/fs/ext4/drbd{minor}")).exists()
                || fs::read_dir(format!("/sys/block/drbd{minor}/holders"))?
                    .next()
                    .is_some();
            // The last close comes a little later.
            Ok(!status.is_primary || (!is_held && setup(&format!("secondary {minor}")).is_ok()))
        })
    }

    /// Seals the device, if it exists, and completes its frozen writes. The volume's users must be killed first (invariant 7).
    pub(super) fn abandon_peer(&self) -> io::Result<()> {
        if ignore_not_found(self.status())?.is_none() {
            return Ok(());
        }
        self.seal()?;
        setup(&format!("resume-io {}", self.minor))
    }

    /// Removes the device, if it exists. The volume's users must be killed first.
    pub(super) fn remove(&self) -> io::Result<()> {
        if ignore_not_found(self.status())?.is_none() {
            return Ok(());
        }
        self.demote(|| self.abandon_peer())?;
        self.seal()?; // an orderly disconnection would outdate this copy, and let the peer continue without a claim
        setup(&format!("down {}", self.resource))
    }

    /// Grows the device to the smaller of the two copies, which both have zeros in the new area.
    pub(super) fn resize(&self) -> io::Result<()> {
        setup(&format!("resize {} --assume-clean", self.minor))
    }

    /// Returns the metadata in `file`. The device must not exist.
    pub(super) fn metadata<'a>(&self, file: &'a Path) -> Metadata<'a> {
        Metadata {
            minor: self.minor,
            file,
        }
    }
}

/// The metadata of a detached copy.
#[derive(Debug)]
pub(super) struct Metadata<'a> {
    minor: u16,
    file: &'a Path,
}

impl Metadata<'_> {
    /// Returns the size for a volume of `bytes`: a bit for each 4 KiB, plus 1 MiB, below which the kernel rejects the file.
    pub(super) fn size_for(bytes: u64) -> u64 {
        (bytes / (8 << 12) + (1 << 20)).next_multiple_of(64 << 10)
    }

    pub(super) fn create(&self) -> io::Result<()> {
        self.run(&["create-md"]).map(drop)
    }

    /// Marks the extents that were active at a crash as out of sync. Any other use of the metadata needs that first.
    pub(super) fn recover(&self) -> io::Result<()> {
        self.run(&["apply-al"]).map(drop)
    }

    pub(super) fn is_consistent(&self) -> io::Result<bool> {
        self.recover()?;
        // The flag follows the four generation ids.
        Ok(self.run(&["get-gi"])?.split(':').nth(4) == Some("1"))
    }

    /// Returns the current generation id, without the bit for the role.
    pub(super) fn generation(&self) -> io::Result<u64> {
        let ids = self.run(&["get-gi"])?;
        let current = ids.split(':').next().unwrap_or_default().trim();
        Ok(u64::from_str_radix(current, 16).map_err(io::Error::other)? & !1)
    }

    pub(super) fn mark_inconsistent(&self) -> io::Result<()> {
        self.recover()?;
        self.run(&["set-gi", "::::0:0"]).map(drop)
    }

    /// Declares the data to be current, and unrelated to that of any other copy.
    pub(super) fn start_generation(&self, id: u64) -> io::Result<()> {
        self.run(&["set-gi", &format!("{id:016X}:0:0:0:1:1")]).map(drop)
    }

    fn run(&self, arguments: &[&str]) -> io::Result<String> {
        let mut command = Command::new(find_tool(DRBDMETA)?);
        command
            .args(["--force", &self.minor.to_string(), "v08"])
            .arg(self.file)
            .arg("flex-external");
        run(command, arguments)
    }
}

fn setup(arguments: &str) -> io::Result<()> {
    run(
        Command::new(find_tool(DRBDSETUP)?),
        &Vec::from_iter(arguments.split_whitespace()),
    )
    .map(drop)
}

fn run(mut command: Command, arguments: &[&str]) -> io::Result<String> {
    let output = command.env_clear().args(arguments).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let message = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    Err(io::Error::other(format!(
        "DRBD's {}: {}: {message:.300}",
        arguments[0], output.status
    )))
}

fn find_tool(name: &str) -> io::Result<PathBuf> {
    let mut candidates = SEARCH_PATH
        .iter()
        .map(|directory| Path::new(directory).join(name));
    candidates.find(|path| path.exists()).ok_or_else(|| {
        io::Error::other(format!(
            "it has no {name}: run 'apt install --no-install-recommends drbd-utils'"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_tells_frozen_io_from_a_suspended_activity_log_and_shows_a_lost_disk() {
        use ReplicaConnection::{Connecting, StandAlone, SyncTarget};
        use ReplicaDisk::{Consistent, Failed, Inconsistent, Unknown, UpToDate};
        let devices = parse_status(
            "version: 8.4.11 (api:1/proto:86-101)
 0: cs:StandAlone ro:Secondary/Unknown ds:Consistent/DUnknown   r----s
    ns:0 nr:0 dw:0 dr:0 al:0 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:19532
 1: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C s--u--
    ns:0 nr:0 dw:0 dr:0 al:0 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:0
 2: cs:SyncTarget ro:Secondary/Primary ds:Inconsistent/UpToDate C r-----
    ns:0 nr:0 dw:0 dr:0 al:0 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:8
\tfinish: 0:00:01 speed: 4 (4) want: 250 K/sec

15: cs:Unconfigured
",
        );
        let states = devices
            .iter()
            .map(|(minor, it)| (*minor, it.connection, it.disk, it.peer_disk, it.is_frozen));
        assert_eq!(
            Vec::from_iter(states),
            [
                (0, StandAlone, Consistent, Unknown, false),
                (1, Connecting, UpToDate, Unknown, true),
                (2, SyncTarget, Inconsistent, UpToDate, false),
                (15, StandAlone, Failed, Unknown, false),
            ]
        );
        assert!(devices[&1].is_primary && !devices[&2].is_primary && devices[&2].is_peer_primary);
        assert_eq!(devices[&2].resync.remaining_bytes, 8_192);
        assert!(
            devices
                .iter()
                .all(|(minor, it)| it.needs_pacing() == (*minor == 1))
        );
    }
}
