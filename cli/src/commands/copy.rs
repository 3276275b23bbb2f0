//! `cp`, `volume export` and `volume import`: copy files between this machine and a task or volume, as a tar
//! archive.
//!
//! An archive from a worker is untrusted. [`archive`] checks it against the request.

mod archive;
mod unpack;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::pin::pin;

use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_input::Message as Up;
use bulkhead_proto::wire::exec_output::Message as Down;
use bulkhead_proto::wire::{CopyFiles, EndOfInput, ExecCommand, ExecEnd, ExecInput, ExecStart};
use clap::Args;
use futures::future::{Either, select};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::app::CliInvocation;
use crate::client::connection::ApiConnection;
use crate::commands::exec::{ExecOutputStream, input_message, open, shell_exit_code, unwrap_output};
use crate::error::{CliError, CliResultExt as _, Code};
use crate::output::text;
pub(crate) use archive::copy_volume_archive;

pub(crate) const CHUNK_BYTES: usize = 32 << 10;
const CHUNK_QUEUE_CAPACITY: usize = 8;
/// Maximum number of bytes that are kept from the end of the remote copy process's stderr.
const MAX_MESSAGE_BYTES: usize = 4 << 10;
const LOCAL_PATH_HINT: &str = "choose another local path";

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
    let warnings = match (parse_task_path(&cp.source), parse_task_path(&cp.target)) {
        (Some((task, path)), None) => {
            let start = start_for_task(task, Way::Out(path.to_owned()));
            download(&mut connection, start, Path::new(path), Path::new(&cp.target)).await
        }
        (None, Some((task, path))) => {
            let source = PathBuf::from(&cp.source);
            std::fs::metadata(&source).or_unreadable(&source)?;
            let start = start_for_task(task, Way::In(path.to_owned()));
            send(&mut connection, start, move |archive| pack(archive, &source)).await
        }
        _ => {
            let help = "specify one of them as TASK:PATH, for example web:/var/log";
            let reason = "either the source or the target must be a path in a task, but not both";
            Err(CliError::new(Code::BadField, "cp", reason, help))
        }
    }?;
    warnings.print(app);
    Ok(())
}

/// Copies the task's path `source` to the local path `target`.
async fn download(
    connection: &mut ApiConnection,
    request: CopyRequest,
    source: &Path,
    target: &Path,
) -> Result<CopyWarnings, CliError> {
    let destination = unpack::destination(source, target);
    let destination = destination.or_cli_error(Code::Unwritable, &request.subject, LOCAL_PATH_HINT)?;
    let root = source.file_name().map(ToOwned::to_owned);
    let (report, skipped_links) = std::sync::mpsc::sync_channel(1);
    let consume = move |archive| {
        let skipped = unpack::unpack(archive, root.as_deref(), &destination)?;
        report.send(skipped).map_err(io::Error::other)
    };
    let mut warnings = receive(connection, request, consume).await?;
    if let Ok(count @ 1..) = skipped_links.try_recv() {
        warnings.0.push(format!(
            "skipped symbolic links that point outside the copy: {count}"
        ));
    }
    Ok(warnings)
}

fn start_for_task(task: &str, way: Way) -> CopyRequest {
    CopyRequest {
        subject: format!("task {task}"),
        task: task.to_owned(),
        volume: String::new(),
        files: CopyFiles {
            way: Some(way),
            ..CopyFiles::default()
        },
    }
}

/// A copy from or to a task or volume. Exactly one of `task` and `volume` is non-empty.
#[derive(Debug)]
pub(crate) struct CopyRequest {
    /// The name of the task or volume, for error messages.
    subject: String,
    task: String,
    volume: String,
    files: CopyFiles,
}

impl CopyRequest {
    /// Returns a request to copy from or to the volume that `selector` matches. `name` is used in error
    /// messages.
    pub(crate) fn for_volume(name: &str, selector: String, files: CopyFiles) -> Self {
        Self {
            subject: format!("volume {name}"),
            task: String::new(),
            volume: selector,
            files,
        }
    }

    async fn open(
        &self,
        connection: &mut ApiConnection,
    ) -> Result<(mpsc::Sender<ExecInput>, ExecOutputStream), CliError> {
        let start = ExecStart {
            task: self.task.clone(),
            volume: self.volume.clone(),
            command: Some(ExecCommand {
                copy: Some(self.files.clone()),
                ..ExecCommand::default()
            }),
        };
        open(connection, &self.subject, start).await
    }

    /// Returns the result of the copy, given how the remote process ended and what it wrote to stderr.
    fn result(&self, end: &ExecEnd, stderr: &[u8]) -> Result<CopyWarnings, CliError> {
        let messages = String::from_utf8_lossy(stderr).trim_end().to_owned();
        if end.exit_code == Some(0) {
            // The prefix keeps a worker's message from passing for one of the CLI's.
            let attributed = messages.lines().map(|line| format!("{}: {line}", self.subject));
            return Ok(CopyWarnings(attributed.collect()));
        }
        let help = if self.volume.is_empty() {
            shell_exit_code(end, &self.subject)?;
            "specify a path that the task's user can read or write"
        } else {
            "do not use a partial archive; fix the cause, and repeat the command"
        };
        let causes: Vec<&str> = messages.lines().chain([&*end.error]).collect();
        let causes = text::joined(&causes, "; ");
        let reason = format!(
            "the copy is incomplete: {}",
            text::or(&causes, "it was interrupted")
        );
        Err(CliError::new(Code::Unreadable, &self.subject, reason, help))
    }
}

/// The warnings of a successful copy, for example about a socket that was skipped.
#[derive(Debug)]
#[must_use]
pub(crate) struct CopyWarnings(Vec<String>);

impl CopyWarnings {
    pub(crate) fn print(self, app: &mut CliInvocation<'_>) {
        self.0.iter().for_each(|line| app.info(line));
    }
}

/// Downloads an archive and passes it to `consume`.
pub(crate) async fn receive(
    connection: &mut ApiConnection,
    request: CopyRequest,
    consume: impl FnOnce(ArchiveReader) -> io::Result<()> + Send + 'static,
) -> Result<CopyWarnings, CliError> {
    let (_up, mut outputs) = request.open(connection).await?;
    let (to, parts) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let part = Vec::new();
    let consumed = async {
        let consumed = spawn_blocking(|| consume(ArchiveReader { parts, part })).await;
        let consumed = consumed.or_cli_error(Code::Internal, &request.subject, "try again")?;
        consumed.map_err(|error| {
            let (code, help) = match error.kind() {
                io::ErrorKind::InvalidData => (
                    Code::UnexpectedResponse,
                    "the worker may be compromised; find it with 'bulkhead ps' or 'bulkhead volume ls', and see \
                     'bulkhead help node quarantine'",
                ),
                _ => (Code::Unwritable, LOCAL_PATH_HINT),
            };
            CliError::new(code, &request.subject, error.to_string(), help)
        })
    };
    let download = pump_output(&mut outputs, &request, Some(to));
    match select(pin!(download), pin!(consumed)).await {
        // A failed download also makes the consumer fail, so its error comes first.
        Either::Left((downloaded, consumed)) => {
            let consumed = consumed.await;
            downloaded.and_then(|warnings| consumed.map(|()| warnings))
        }
        Either::Right((consumed, download)) => {
            consumed?;
            download.await
        }
    }
}

/// Uploads the archive that `produce` writes. `produce` is called once a manager has accepted the copy.
pub(crate) async fn send(
    connection: &mut ApiConnection,
    request: CopyRequest,
    produce: impl FnOnce(ArchiveWriter) -> io::Result<()> + Send + 'static,
) -> Result<CopyWarnings, CliError> {
    // Closing the stream aborts the copy, so `sender` stays open until the response.
    let (sender, mut outputs) = request.open(connection).await?;
    let writer = ArchiveWriter(sender.clone());
    let upload = async {
        let produced = spawn_blocking(|| produce(writer)).await;
        match produced.or_cli_error(Code::Internal, &request.subject, "try again")? {
            // Signal EOF only on success, so that a partial archive is never accepted.
            Ok(()) => drop(sender.send(input_message(Up::EndOfInput(EndOfInput {}))).await),
            // The reader stops at the end of the archive, and some tools write padding after it.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            failed => failed.or_cli_error(Code::Unreadable, &request.subject, "check the source")?,
        }
        Ok::<(), CliError>(())
    };
    let (warnings, ()) = tokio::try_join!(pump_output(&mut outputs, &request, None), upload)?;
    Ok(warnings)
}

/// Forwards the stdout of the remote copy process to `parts` until that process exits, and returns its result.
async fn pump_output(
    outputs: &mut ExecOutputStream,
    request: &CopyRequest,
    parts: Option<mpsc::Sender<Vec<u8>>>,
) -> Result<CopyWarnings, CliError> {
    let forward = async |bytes| {
        if let Some(to) = &parts {
            drop(to.send(bytes).await); // the reader has finished, or reports its own error
        }
    };
    let mut stderr = Vec::new();
    loop {
        match unwrap_output(outputs.message().await, &request.subject)? {
            Some(Down::Output(bytes)) if !bytes.is_empty() => forward(bytes).await,
            Some(Down::ErrorOutput(bytes)) => {
                stderr.extend(bytes);
                stderr.drain(..stderr.len().saturating_sub(MAX_MESSAGE_BYTES));
            }
            Some(Down::End(end)) => {
                forward(Vec::new()).await;
                return request.result(&end, &stderr);
            }
            Some(Down::Output(_) | Down::Stream(_)) => {}
            None => return request.result(&ExecEnd::default(), &stderr),
        }
    }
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
}
