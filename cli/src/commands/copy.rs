//! `cp`, `volume export` and `volume import`: copy files between this machine and a task or volume, as a tar
//! archive.
//!
//! An archive from a task is untrusted. It is unpacked into a new directory, and no entry can escape that
//! directory.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_input::Message as Up;
use bulkhead_proto::wire::exec_output::Message as Down;
use bulkhead_proto::wire::{CopyFiles, EndOfInput, ExecCommand, ExecEnd, ExecInput, ExecStart};
use clap::Args;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::app::CliInvocation;
use crate::client::connection::ApiConnection;
use crate::commands::exec::{ExecOutputStream, input_message, open, unwrap_output};
use crate::error::{CliError, CliResultExt as _, Code};
use crate::output::new_file::parent_directory;

const CHUNK_BYTES: usize = 32 << 10;
const CHUNK_QUEUE_CAPACITY: usize = 8;

/// Flags of `cp`.
#[derive(Debug, Args)]
pub(crate) struct CopyArgs {
    /// Local path, or TASK:PATH with TASK specified as for 'exec'
    #[arg(value_name = "[TASK:]SOURCE")]
    source: String,
    /// Local path or TASK:PATH: a directory to copy into, or a new name
    #[arg(value_name = "[TASK:]TARGET")]
    target: String,
}

/// Splits `TASK:PATH`. As in Docker, a local path that contains a colon needs a slash before the colon.
fn parse_task_path(text: &str) -> Option<(&str, &str)> {
    let (task, path) = text.split_once(':')?;
    (!task.is_empty() && !task.contains('/')).then_some((task, path))
}

pub(crate) async fn run(cp: CopyArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    match (parse_task_path(&cp.source), parse_task_path(&cp.target)) {
        (Some((task, path)), None) => {
            let start = start(task.to_owned(), String::new(), Way::Out(path.to_owned()));
            let target = PathBuf::from(&cp.target);
            receive(app, &mut connection, start, move |archive| {
                unpack(archive, &target)
            })
            .await
        }
        (None, Some((task, path))) => {
            let source = PathBuf::from(&cp.source);
            std::fs::metadata(&source).or_unreadable(&source)?;
            let start = start(task.to_owned(), String::new(), Way::In(path.to_owned()));
            send(app, &mut connection, start, move |archive| pack(archive, &source)).await
        }
        _ => {
            let help = "specify one of them as TASK:PATH, for example web:/var/log";
            let reason = "either the source or the target must be a path in a task, but not both";
            Err(CliError::new(Code::BadField, "cp", reason, help))
        }
    }
}

/// Builds the first message of a copy from or to a task or volume. Exactly one of `task` and `volume` is
/// non-empty.
pub(crate) fn start(task: String, volume: String, way: Way) -> ExecStart {
    let command = Some(ExecCommand {
        copy: Some(CopyFiles { way: Some(way) }),
        ..Default::default()
    });
    ExecStart {
        task,
        volume,
        command,
    }
}

/// Downloads an archive and passes it to `consume`.
pub(crate) async fn receive(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    start: ExecStart,
    consume: impl FnOnce(ArchiveReader) -> io::Result<()> + Send + 'static,
) -> Result<(), CliError> {
    let subject = copy_subject(&start);
    let (_up, mut outputs) = open(connection, &subject, start).await?;
    let (to, parts) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let part = Vec::new();
    let consumed = spawn_blocking(|| consume(ArchiveReader { parts, part }));
    let end = pump_output(app, &mut outputs, &subject, Some(to)).await?;
    let consumed = consumed
        .await
        .or_cli_error(Code::Internal, &subject, "try again")?;
    finish(&end, &subject)?;
    consumed.or_cli_error(Code::Unwritable, &subject, "choose another local path")
}

/// Uploads the archive that `produce` writes.
pub(crate) async fn send(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    start: ExecStart,
    produce: impl FnOnce(ArchiveWriter) -> io::Result<()> + Send + 'static,
) -> Result<(), CliError> {
    let subject = copy_subject(&start);
    let (sender, mut outputs) = open(connection, &subject, start).await?;
    let up = sender.clone(); // closing the stream aborts the copy, so `sender` stays open until the response
    let produced = spawn_blocking(move || {
        let produced = produce(ArchiveWriter(up.clone()));
        // Signal EOF only on success, so that a partial archive is never accepted.
        if produced.is_ok() {
            drop(up.blocking_send(input_message(Up::EndOfInput(EndOfInput {}))));
        }
        produced
    });
    let end = pump_output(app, &mut outputs, &subject, None).await?;
    drop(sender);
    let produced = produced
        .await
        .or_cli_error(Code::Internal, &subject, "try again")?;
    finish(&end, &subject)?;
    match produced {
        // The reader stops at the end of the archive, and some tools write padding after it.
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        produced => produced.or_cli_error(Code::Unreadable, &subject, "check the source path"),
    }
}

fn copy_subject(start: &ExecStart) -> String {
    if start.volume.is_empty() {
        format!("task {}", start.task)
    } else {
        format!("volume {}", start.volume)
    }
}

/// Forwards the stdout of the remote copy process to `parts` and prints its stderr, until that process exits.
async fn pump_output(
    app: &mut CliInvocation<'_>,
    outputs: &mut ExecOutputStream,
    subject: &str,
    mut parts: Option<mpsc::Sender<Vec<u8>>>,
) -> Result<ExecEnd, CliError> {
    loop {
        match unwrap_output(outputs.message().await, subject)? {
            Some(Down::Output(bytes)) => {
                if let Some(to) = &parts
                    && to.send(bytes).await.is_err()
                {
                    parts = None; // the reader has failed and reports its own error
                }
            }
            Some(Down::ErrorOutput(bytes)) => app.info(String::from_utf8_lossy(&bytes).trim_end()),
            Some(Down::End(end)) => {
                if let Some(to) = &parts {
                    let _ = to.send(Vec::new()).await; // the reader may already have finished
                }
                return Ok(end);
            }
            Some(Down::Stream(_)) => {}
            None => return Ok(ExecEnd::default()),
        }
    }
}

fn finish(end: &ExecEnd, subject: &str) -> Result<(), CliError> {
    if crate::commands::exec::shell_exit_code(end, subject)? == 0 {
        return Ok(());
    }
    let reason = "some files were not copied; see the messages above";
    let help = "specify a path that the task's user can read or write";
    Err(CliError::new(Code::Unreadable, subject, reason, help))
}

/// A reader for a tar archive that is downloaded in chunks. An empty chunk marks the end of the archive. If
/// the stream ends without that marker, the read fails.
pub(crate) struct ArchiveReader {
    parts: mpsc::Receiver<Vec<u8>>,
    part: Vec<u8>,
}

impl Read for ArchiveReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() {
            let reason = "the connection closed before the copy was complete";
            let truncated = || io::Error::new(io::ErrorKind::UnexpectedEof, reason);
            self.part = self.parts.blocking_recv().ok_or_else(truncated)?;
        }
        let read = buffer.len().min(self.part.len());
        buffer[..read].copy_from_slice(&self.part[..read]);
        self.part.drain(..read);
        Ok(read)
    }
}

/// A writer for an uploaded archive.
pub(crate) struct ArchiveWriter(mpsc::Sender<ExecInput>);

impl Write for ArchiveWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let sent = self.0.blocking_send(input_message(Up::Data(part.to_vec())));
        sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Archives a file or directory under its base name.
fn pack(archive: ArchiveWriter, source: &Path) -> io::Result<()> {
    let whole = std::fs::canonicalize(source)?;
    let name = whole.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let mut archive = tar::Builder::new(io::BufWriter::with_capacity(CHUNK_BYTES, archive));
    archive.follow_symlinks(false);
    if whole.is_dir() {
        archive.append_dir_all(name, &whole)?
    } else {
        archive.append_path_with_name(&whole, name)?
    }
    archive.into_inner()?.flush()
}

/// Unpacks an archive that contains one file or directory. If `target` is a directory, the entry is created
/// inside it. Otherwise the entry is created at the path `target`. Never overwrites an existing path.
fn unpack(incoming: ArchiveReader, target: &Path) -> io::Result<()> {
    let into = target.is_dir();
    let parent = if into { target } else { parent_directory(target) };
    let staging = tempfile::TempDir::with_prefix_in(".bulkhead-cp", parent)?;
    let mut archive = tar::Archive::new(incoming);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let kind = entry.header().entry_type();
        // Skip other entry types: they are not useful here, and a malicious task could abuse them.
        if (kind.is_dir() || kind.is_file() || kind.is_symlink()) && !entry.unpack_in(staging.path())? {
            return Err(io::Error::other(
                "the task sent a path that points outside the copy's destination",
            ));
        }
    }
    for item in std::fs::read_dir(staging.path())? {
        let item = item?;
        let to = if into {
            target.join(item.file_name())
        } else {
            target.to_owned()
        };
        if std::fs::symlink_metadata(&to).is_ok() {
            let reason = format!("{} already exists", to.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
        }
        std::fs::rename(item.path(), to)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cp_argument_with_a_slash_before_the_colon_is_a_local_path() {
        for (text, expected) in [
            ("web:/a", Some(("web", "/a"))),
            ("web.2:b", Some(("web.2", "b"))),
            ("./a:b", None),
            ("/a:b", None),
            ("a", None),
            (":a", None),
        ] {
            assert_eq!(parse_task_path(text), expected, "{text}");
        }
    }

    fn sent(archive: Vec<u8>) -> ArchiveReader {
        let (to, parts) = mpsc::channel(2);
        to.try_send(archive).expect("the channel has capacity");
        to.try_send(Vec::new()).expect("the channel has capacity");
        ArchiveReader {
            parts,
            part: Vec::new(),
        }
    }

    #[test]
    fn cp_refuses_to_overwrite_files_or_unpack_truncated_archives_or_escape_through_symlinks() {
        let directory = tempfile::tempdir().expect("a directory");
        let target = directory.path().join("in");
        std::fs::create_dir(&target).expect("the path is writable");
        let mut header = tar::Header::new_gnu();
        header.set_size(4);
        header.set_mode(0o644);
        let mut good = tar::Builder::new(Vec::new());
        good.append_data(&mut header.clone(), "a/b", &b"good"[..])
            .expect("writing to memory succeeds");
        let good = good.into_inner().expect("writing to memory succeeds");
        unpack(sent(good.clone()), &target).expect("the target does not exist");
        assert_eq!(
            std::fs::read(target.join("a/b")).expect("the file exists"),
            b"good"
        );
        assert!(
            unpack(sent(good.clone()), &target).is_err(),
            "the target already exists"
        );
        // All entries arrive, but the connection breaks before the end marker.
        let (to, parts) = mpsc::channel(1);
        to.try_send(good[..good.len() - 1_024].to_vec())
            .expect("the channel has capacity");
        drop(to);
        let truncated = ArchiveReader {
            parts,
            part: Vec::new(),
        };
        let elsewhere = directory.path().join("cut");
        assert!(unpack(truncated, &elsewhere).is_err() && !elsewhere.exists());

        // A symlink that points outside, and a file written through it.
        let mut hostile = tar::Builder::new(Vec::new());
        let mut link = tar::Header::new_gnu();
        link.set_entry_type(tar::EntryType::Symlink);
        link.set_size(0);
        hostile
            .append_link(&mut link, "x", directory.path())
            .expect("writing to memory succeeds");
        hostile
            .append_data(&mut header, "x/evil", &b"evil"[..])
            .expect("writing to memory succeeds");
        let hostile = hostile.into_inner().expect("writing to memory succeeds");
        assert!(unpack(sent(hostile), &target).is_err());
        assert!(!directory.path().join("evil").exists());
        let left = std::fs::read_dir(&target).expect("a directory").count();
        assert_eq!(left, 1, "no partial copy is left");
    }
}
