//! Reads a backup of the cluster from a file, or from a repository with the host's restic. Neither needs a cluster.

use std::io::{self, Cursor, Read, Write as _};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use bulkhead_client::environment::child_command;
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::input;
use bulkhead_identity::backup::{BackupError, read_header};
use bulkhead_identity::keys::recovery_key::{RecoveryKey, fingerprint};
use bulkhead_launcher_protocol::backup::{ORIGIN_TAG, SnapshotSummary};
use bulkhead_proto::backup::{CLUSTER_FILE, Credentials, Repository, is_snapshot_id};
use bulkhead_proto::limits;
use bulkhead_proto::wire::{BackupHeader, BackupJob};
use clap::Args;
use serde::Deserialize;
use tempfile::NamedTempFile;

use super::file::backup_error;
use super::parts::{BackupFile, read_chunk};
use super::recovery_key;
use crate::app::CliInvocation;
use crate::error::{CliError, Code};

const READ_HINT: &str = "check the location and its credentials; if the backup is damaged, use an older one";

/// Flags that select a backup.
#[derive(Debug, Default, Args)]
pub(crate) struct BackupSourceArgs {
    /// Backup file
    pub(super) file: Option<PathBuf>,
    /// Repository of the cluster's scheduled backups, instead of a file: s3:URL or rest:URL
    #[arg(long, value_name = "URL", conflicts_with = "file", requires = "credentials")]
    pub(super) repository: Option<String>,
    /// File with the repository's RESTIC_PASSWORD and credentials, as in the secret of its backup job
    #[arg(long, value_name = "FILE", conflicts_with = "file", requires = "repository")]
    pub(super) credentials: Option<PathBuf>,
    /// File that contains the recovery key, or '-' for stdin
    #[arg(long, value_name = "FILE")]
    pub(super) recovery_key: Option<PathBuf>,
    /// ID of a snapshot in the repository [default: the latest]
    #[arg(long, value_name = "ID", conflicts_with = "file", value_parser = parse_snapshot)]
    pub(super) snapshot: Option<String>,
}

fn parse_snapshot(text: &str) -> Result<String, &'static str> {
    let id = is_snapshot_id(text).then(|| text.to_owned());
    id.ok_or("use 8 to 64 hexadecimal digits of a snapshot's ID")
}

impl BackupSourceArgs {
    /// Reads the recovery key and the header of the cluster's backup, and checks that they belong together.
    pub(super) fn open(&self, app: &mut CliInvocation<'_>) -> Result<(OpenedBackup, RecoveryKey), CliError> {
        let key_file = self
            .recovery_key
            .as_ref()
            .ok_or("a backup of the cluster is encrypted");
        let key_file = key_file.or_error(Code::BadField, "--recovery-key", "add --recovery-key FILE")?;
        let key = recovery_key::read(key_file, app)?;
        let (name, mut content, file): (PathBuf, Box<dyn Read + Send>, Option<BackupFile>) = match &self.file
        {
            Some(path) => {
                let file = BackupFile::open(path)?;
                (path.clone(), Box::new(file.state()?.open()?), Some(file))
            }
            None => {
                let (repository, dump) = self.start_restic()?;
                (PathBuf::from(repository.to_string()), Box::new(dump), None)
            }
        };
        let start = read_chunk(&mut content).or_error(Code::Unreadable, name.display(), READ_HINT)?;
        let header = check_header(&start, &key).map_err(|error| backup_error(&name, &error))?;
        let content = Box::new(Cursor::new(start).chain(content));
        Ok((
            OpenedBackup {
                name,
                header,
                file,
                content,
            },
            key,
        ))
    }

    fn start_restic(&self) -> Result<(Repository, ResticOutput), CliError> {
        let (Some(repository), Some(path)) = (&self.repository, &self.credentials) else {
            let help = "specify a file, or --repository and --credentials";
            return Err(CliError::new(
                Code::BadField,
                "backup",
                "no backup is selected",
                help,
            ));
        };
        // Clap's error would repeat the URL, which may contain a password by mistake.
        let repository = repository.parse::<Repository>().map_err(|error| {
            CliError::new(Code::BadField, "--repository", error.to_string(), error.hint())
        })?;
        let help = "specify the file from which the secret of the cluster's backup job was created";
        let secret = input::read(path, limits::MAX_SECRET_BYTES, help)?;
        let credentials = Credentials::parse(&secret.bytes).map_err(|error| {
            CliError::new(
                Code::BadField,
                secret.source.as_str(),
                error.to_string(),
                error.hint(),
            )
        })?;
        let run_restic = |arguments: &[&str]| {
            ResticOutput::start(&repository, &credentials, arguments).or_error(
                Code::HostCheckFailed,
                "restic",
                "install restic 0.14 or newer",
            )
        };
        let tag = BackupJob::default().tag();
        let dump = match &self.snapshot {
            Some(id) => run_restic(&["dump", id.as_str(), CLUSTER_FILE])?,
            None => {
                let listed = read_snapshots(run_restic(&["snapshots", "--json", "--tag", tag.as_str()])?);
                check_one_history(&listed.or_error(Code::Unreadable, &repository, READ_HINT)?)?;
                run_restic(&["dump", "--tag", tag.as_str(), "latest", CLUSTER_FILE])?
            }
        };
        Ok((repository, dump))
    }
}

/// An element of the output of `restic snapshots --json`.
#[derive(Deserialize)]
struct ListedSnapshot {
    id: String,
    time: String,
    tags: Vec<String>,
}

/// Returns the snapshots in restic's list, oldest first.
fn read_snapshots(output: impl Read) -> io::Result<Vec<SnapshotSummary>> {
    let mut all = Vec::new();
    for listed in serde_json::from_str::<Vec<ListedSnapshot>>(&io::read_to_string(output)?)? {
        let time = listed.time.parse::<jiff::Timestamp>().map_err(io::Error::other)?;
        let origin = listed
            .tags
            .iter()
            .find_map(|tag| tag.strip_prefix(ORIGIN_TAG)?.parse::<u64>().ok());
        all.push(SnapshotSummary {
            id: listed.id,
            at_ms: u64::try_from(time.as_millisecond()).unwrap_or(0),
            origin: origin.unwrap_or(0),
            ..Default::default()
        });
    }
    all.sort_by_key(|snapshot| snapshot.at_ms);
    Ok(all)
}

/// Fails if two clusters have taken turns in a sorted list. The latest snapshot may then be from the one that nobody uses.
fn check_one_history(all: &[SnapshotSummary]) -> Result<(), CliError> {
    if let Some(latest) = all.last()
        && let Some(rival) = latest.rival_in(all)
    {
        return Err(CliError::new(
            Code::BadField,
            "--snapshot",
            format!(
                "a recovered cluster and its original have both written to the repository, last the snapshots {:.8} and {:.8}",
                rival.id, latest.id
            ),
            "choose one with --snapshot; in 'restic snapshots', the recovered cluster has the greater origin tag",
        ));
    }
    Ok(())
}

fn check_header(start: &[u8], key: &RecoveryKey) -> Result<BackupHeader, BackupError> {
    let header = read_header(start)?.ok_or(BackupError::Truncated {
        offset: start.len() as u64,
    })?;
    if header.recovery_key != key.public() {
        return Err(BackupError::Key {
            wanted: fingerprint(&header.recovery_key),
            got: key.fingerprint(),
        });
    }
    Ok(header)
}

/// A backup of the cluster whose header has been read, but not authenticated.
pub(super) struct OpenedBackup {
    /// The file or the repository.
    pub(super) name: PathBuf,
    pub(super) header: BackupHeader,
    /// The file, which may also have volumes.
    pub(super) file: Option<BackupFile>,
    /// The encrypted state and images.
    content: Box<dyn Read + Send>,
}

impl OpenedBackup {
    /// Returns the next encrypted bytes, or `None` at the end. Blocks the thread.
    pub(super) fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, CliError> {
        let chunk =
            read_chunk(&mut self.content).or_error(Code::Unreadable, self.name.display(), READ_HINT)?;
        Ok(Some(chunk).filter(|chunk| !chunk.is_empty()))
    }
}

/// The output of a restic command. It ends with an error unless restic succeeds. restic prints its own errors and retries.
struct ResticOutput {
    process: Child,
    _ca_file: Option<NamedTempFile>,
}

impl ResticOutput {
    fn start(repository: &Repository, credentials: &Credentials, arguments: &[&str]) -> io::Result<Self> {
        let mut command = child_command("restic");
        // The user's own settings, such as RESTIC_PASSWORD_FILE, would override the credentials.
        for (name, _) in std::env::vars_os() {
            if name
                .to_str()
                .is_some_and(|name| name.starts_with("RESTIC_") || name.starts_with("AWS_"))
            {
                command.env_remove(name);
            }
        }
        for (name, value) in credentials.environment(repository) {
            command.env(name, value.as_str());
        }
        // Without a lock, restic writes nothing to the repository.
        command
            .args(arguments)
            .args(["--quiet", "--no-lock", "--no-cache"]);
        let mut ca_file = None;
        if let Some(pem) = credentials.ca_pem() {
            let mut file = NamedTempFile::new()?;
            file.write_all(pem.as_bytes())?;
            command.arg("--cacert").arg(file.path());
            ca_file = Some(file);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        Ok(Self {
            process: command.spawn()?,
            _ca_file: ca_file,
        })
    }
}

impl Read for ResticOutput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self
            .process
            .stdout
            .as_mut()
            .expect("stdout is piped")
            .read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            let status = self.process.wait()?;
            if !status.success() {
                return Err(io::Error::other(format!(
                    "restic cannot read the cluster's backup ({status})"
                )));
            }
        }
        Ok(count)
    }
}

impl Drop for ResticOutput {
    fn drop(&mut self) {
        // Both fail only if restic has exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_does_not_choose_between_the_states_of_two_running_clusters() {
        let cases: [(&[u64], bool); 5] = [
            (&[], true),
            (&[0, 0], true),
            (&[0, 1, 0, 2], true),
            (&[0, 1, 0], false),
            (&[0, 1, 0, 1], false),
        ];
        for (origins, is_clear) in cases {
            let newest_first = origins.iter().enumerate().rev().map(|(hour, origin)| {
                let (time, tag) = (
                    format!("2026-01-01T0{hour}:00:00.5+02:00"),
                    format!("origin:{origin}"),
                );
                serde_json::json!({"id": hour.to_string(), "time": time, "tags": ["cluster", tag]})
            });
            let output = serde_json::to_vec(&Vec::from_iter(newest_first)).expect("JSON");
            let all = read_snapshots(output.as_slice()).expect("a valid list");
            assert_eq!(check_one_history(&all).is_ok(), is_clear, "{origins:?}");
        }
    }
}
