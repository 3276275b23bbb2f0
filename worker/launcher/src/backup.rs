//! The main process of a backup job's task, which runs the restic commands of one action. See
//! `docs/decisions/0101-backups-run-the-hosts-restic.md`.
//!
//! None of this runs as root on the host. As for `init`, the confined task executes the launcher's sealed binary again.

mod error;
mod restic;
mod snapshots;
mod sparse;
mod stream;

use crate::clock;
use crate::safe_fs::ignore_not_found;
use crate::sandbox::ledger::{LEDGER_MOUNT_PATH, Ledger};
use bulkhead_launcher_protocol::backup::{
    BackupAction, BackupOutcome, BackupReport, BackupRequest, SnapshotSummary,
};
use error::BackupError;
use restic::Restic;
use serde::Deserialize;
use snapshots::TreeSize;
use std::convert::Infallible;
use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::TcpStream;

/// The name under which the launcher binary acts as this process.
pub(crate) const NAME: &CStr = c"task-backup";
/// Maximum number of snapshots on one command line.
const MAX_IDS_PER_COMMAND: usize = 1_000;
/// The first restic that restores holes.
const SPARSE_VERSION: [u32; 3] = [0, 15, 0];
/// The first restic that does not replace the invalid UTF-8 in the target of a symlink.
const BINARY_LINK_VERSION: [u32; 3] = [0, 16, 1];

/// Replaces the current process, which must be confined, with one that carries out `request`.
pub(crate) fn execute(request: &BackupRequest, env: &[CString]) -> io::Result<Infallible> {
    let request = CString::new(serde_json::to_vec(request)?)?;
    Ok(nix::unistd::execve(
        c"/proc/self/exe",
        &[NAME, request.as_c_str()],
        env,
    )?)
}

/// Carries out the request in the first argument, and prints its outcome.
pub(crate) fn run() -> io::Result<()> {
    let request: BackupRequest = serde_json::from_str(&std::env::args().nth(1).unwrap_or_default())?;
    let repository = Repository {
        restic: Restic::new()?,
        request,
    };
    let outcome: BackupOutcome = repository.act().map_err(|error| error.to_string());
    writeln!(io::stdout(), "{}", serde_json::to_string(&outcome)?)?;
    outcome.map(drop).map_err(io::Error::other)
}

/// The snapshots of a repository that a request selects.
struct Repository {
    restic: Restic,
    request: BackupRequest,
}

/// The last line of `restic backup --json`.
#[derive(Deserialize)]
struct BackupSummary {
    snapshot_id: String,
    data_added: u64,
    total_bytes_processed: u64,
}

/// The output of `restic stats --json`.
#[derive(Deserialize)]
struct SnapshotStats {
    #[serde(default)]
    total_file_count: u64,
}

impl Repository {
    fn act(&self) -> Result<BackupReport, BackupError> {
        let path = self.request.path.as_str();
        let mut omitted = 0;
        let snapshots = match &self.request.action {
            BackupAction::SaveDirectory => {
                let sources = with_ledger(path)?;
                let size = TreeSize::of(&sources)?;
                self.check_links(size)?;
                self.open_or_create()?;
                omitted = self.list(None)?.len();
                vec![self.save(&sources, size, None)?]
            }
            BackupAction::SaveStream => {
                let input = stream::accept()?;
                self.open_or_create()?;
                omitted = self.list(None)?.len();
                let source = ["--stdin", "--stdin-filename", path];
                vec![self.save(
                    &source,
                    TreeSize {
                        entries: 1,
                        ..TreeSize::default()
                    },
                    Some(input),
                )?]
            }
            BackupAction::List { limit } => {
                let mut all = self.list(None)?;
                omitted = all.len().saturating_sub(*limit);
                all.split_off(omitted)
            }
            BackupAction::Restore { snapshot, target } => vec![self.restore(snapshot.as_deref(), target)?],
            BackupAction::Prune { keep_ms, before_ms } => {
                self.prune(*keep_ms, *before_ms)?;
                Vec::new()
            }
        };
        Ok(BackupReport {
            snapshots,
            omitted: u32::try_from(omitted).unwrap_or(u32::MAX),
        })
    }

    /// Creates the repository only if the server says that it has none. After any other error, `restic init` could overwrite the
    /// configuration of an existing one.
    fn open_or_create(&self) -> Result<(), BackupError> {
        match self.restic.remove_stale_locks() {
            Err(BackupError::NoRepository) => self.restic.run(&["init"]).map(drop),
            opened => opened,
        }
    }

    fn check_links(&self, size: TreeSize) -> Result<(), BackupError> {
        if size.has_binary_link && self.restic.version()? < BINARY_LINK_VERSION {
            return Err(BackupError::BinaryLink);
        }
        Ok(())
    }

    fn save(
        &self,
        source: &[&str],
        size: TreeSize,
        input: Option<TcpStream>,
    ) -> Result<SnapshotSummary, BackupError> {
        let tags = snapshots::tags(&self.request, size);
        let mut arguments = vec![
            "backup",
            "--json",
            "--host",
            self.request.host.as_str(),
            "--tag",
            tags.as_str(),
        ];
        // Times and inode numbers do not prove that a file is unchanged, so restic reads every file.
        arguments.push("--force");
        arguments.extend_from_slice(source);
        let output = self.restic.run_locked(&arguments, input)?;
        let summary: BackupSummary = serde_json::from_str(output.lines().next_back().unwrap_or_default())?;
        // The backup has succeeded only if a restore would accept its snapshot.
        let snapshot = self.find(&summary.snapshot_id)?;
        self.check_data(&snapshot)?;
        Ok(SnapshotSummary {
            size_bytes: summary.total_bytes_processed,
            added_bytes: summary.data_added,
            ..snapshot
        })
    }

    fn restore(&self, id: Option<&str>, target: &str) -> Result<SnapshotSummary, BackupError> {
        let destination = format!("{}{}", target.trim_end_matches('/'), self.request.path);
        if has_entries(&destination)? {
            return Err(BackupError::NotEmpty);
        }
        let snapshot = match id {
            Some(id) => self.find(id)?,
            None => {
                let all = self.list(None)?;
                let latest = self.find_latest(&all)?;
                snapshots::check_one_history(&all, &latest, self.request.origin)?;
                latest
            }
        };
        self.unpack(&snapshot, target, &destination)?;
        if has_entries(LEDGER_MOUNT_PATH)? {
            Ledger::open(File::open(LEDGER_MOUNT_PATH)?)?.check_limits()?;
        }
        let restored = TreeSize::of(&with_ledger(&destination)?)?;
        if restored.entries != snapshot.entries {
            return Err(BackupError::Incomplete(snapshot.id));
        }
        // The managers delete the old volume as soon as they learn of the success.
        rustix::fs::syncfs(File::open(&destination)?).map_err(io::Error::from)?;
        Ok(SnapshotSummary {
            size_bytes: restored.bytes,
            ..snapshot
        })
    }

    /// Writes the files of `snapshot` under `target`. `destination` is their top directory.
    fn unpack(&self, snapshot: &SnapshotSummary, target: &str, destination: &str) -> Result<(), BackupError> {
        let id = snapshot.id.as_str();
        let mut arguments = vec!["restore", "--no-lock", "--verify", "--target", target, id];
        if self.restic.version()? >= SPARSE_VERSION {
            arguments.push("--sparse");
        } else if snapshot.hole_bytes > 0 {
            let space = rustix::fs::statvfs(destination).map_err(io::Error::from)?;
            if sparse::needs_holes(snapshot, space.f_bavail.saturating_mul(space.f_frsize)) {
                return sparse::restore(&self.restic, id, snapshot.size_bytes, target);
            }
        }
        self.restic.run(&arguments).map(drop)
    }

    fn prune(&self, keep_ms: u64, before_ms: u64) -> Result<(), BackupError> {
        self.restic.remove_stale_locks()?;
        let mut all = self.list(None)?;
        // The snapshots of one cluster do not replace those of another, whose data may have diverged.
        all.retain(|snapshot| snapshot.origin == self.request.origin);
        if all.is_empty() {
            return Ok(());
        }
        let latest = self.find_latest(&all)?;
        self.check_data(&latest)?;
        let expired = snapshots::expired(&all, &latest, keep_ms, before_ms, clock::wall_ms(), |snapshot| {
            self.is_complete(snapshot)
        })?;
        for ids in expired.chunks(MAX_IDS_PER_COMMAND) {
            self.restic.run_locked(&[&["forget"][..], ids].concat(), None)?;
            // restic 0.18 exits with 0 if the server denies a removal.
            if self
                .list(None)?
                .iter()
                .any(|snapshot| ids.contains(&snapshot.id.as_str()))
            {
                return Err(BackupError::NotRemoved);
            }
        }
        eprintln!("removed {} of {} snapshots", expired.len(), all.len());
        self.restic.run_locked(&["prune"], None).map(drop)
    }

    /// Returns all snapshots, oldest first, or only the one with this id.
    fn list(&self, id: Option<&str>) -> Result<Vec<SnapshotSummary>, BackupError> {
        let mut arguments = vec!["snapshots", "--json", "--no-lock"];
        arguments.extend(id);
        snapshots::parse(&self.restic.run(&arguments)?, &self.request)
    }

    fn find(&self, id: &str) -> Result<SnapshotSummary, BackupError> {
        match self
            .list(Some(id))?
            .pop()
            .filter(|found| found.id.starts_with(id))
        {
            Some(snapshot) if self.is_complete(&snapshot)? => Ok(snapshot),
            Some(snapshot) => Err(BackupError::Incomplete(snapshot.id)),
            None => Err(BackupError::UnknownSnapshot),
        }
    }

    fn find_latest(&self, all: &[SnapshotSummary]) -> Result<SnapshotSummary, BackupError> {
        snapshots::latest(all, clock::wall_ms(), |snapshot| self.is_complete(snapshot))
    }

    /// Checks that the index has every blob of a snapshot, and the server every pack of the index. It downloads no file content.
    fn check_data(&self, snapshot: &SnapshotSummary) -> Result<(), BackupError> {
        self.restic.check_packs()?;
        let id = snapshot.id.as_str();
        self.restic
            .run(&["stats", "--no-lock", "--mode", "raw-data", id])
            .map(drop)
    }

    /// Returns whether a snapshot has all entries of its source. restic leaves out the files that it cannot read.
    fn is_complete(&self, snapshot: &SnapshotSummary) -> Result<bool, BackupError> {
        let output = self
            .restic
            .run(&["stats", "--json", "--no-lock", snapshot.id.as_str()])?;
        let found = serde_json::from_str::<SnapshotStats>(&output)?.total_file_count;
        eprintln!(
            "snapshot {} has {found} of {} entries",
            snapshot.id, snapshot.entries
        );
        Ok(found == snapshot.entries)
    }
}

/// Returns the paths in a snapshot of `path`. Only the volume of a local directory has a ledger.
fn with_ledger(path: &str) -> io::Result<Vec<&str>> {
    let mut paths = vec![path];
    paths.extend(has_entries(LEDGER_MOUNT_PATH)?.then_some(LEDGER_MOUNT_PATH));
    Ok(paths)
}

fn has_entries(directory: &str) -> io::Result<bool> {
    Ok(ignore_not_found(fs::read_dir(directory))?.is_some_and(|mut entries| entries.next().is_some()))
}
