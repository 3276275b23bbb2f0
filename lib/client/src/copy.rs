//! Streams a tar archive to or from a task or a volume. An archive from a worker is untrusted.

use std::io::{self, Read, Write};
use std::pin::pin;

use bulkhead_proto::Digest;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_input::Message as Up;
use bulkhead_proto::wire::exec_output::Message as Down;
use bulkhead_proto::wire::{
    CopyFiles, EndOfInput, ExecCommand, ExecEnd, ExecInput, ExecStart, Node, SignedArchive,
};
use futures::future::{Either, select};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;

use crate::connection::ApiConnection;
use crate::error::{ClientError, Code, ResultExt as _};
use crate::exec::{ExecOutputStream, input_message, open, shell_exit_code, unwrap_output};
use crate::{Frontend, text, volume};

/// The size of the chunks in which an archive is sent.
pub const CHUNK_BYTES: usize = 32 << 10;

const CHUNK_QUEUE_CAPACITY: usize = 8;

/// Maximum number of bytes that are kept from the end of the remote copy process's stderr.
const MAX_MESSAGE_BYTES: usize = 4 << 10;

/// The hint for a local file that cannot be written.
pub const LOCAL_PATH_HINT: &str = "choose another local path";

/// A copy from or to a task or volume. Exactly one of `task` and `volume` is non-empty.
#[derive(Debug)]
pub struct CopyRequest {
    /// The name of the task or volume, for error messages.
    pub subject: String,
    task: String,
    volume: String,
    files: CopyFiles,
}

impl CopyRequest {
    /// Returns a request to copy from or to the task that the selector `task` matches.
    pub fn for_task(task: &str, way: Way) -> Self {
        Self {
            subject: format!("task {task}"),
            task: task.to_owned(),
            volume: String::new(),
            files: CopyFiles {
                way: Some(way),
                ..CopyFiles::default()
            },
        }
    }

    /// Returns a request to copy from or to the volume that `selector` matches. `name` is used in error
    /// messages.
    pub fn for_volume(name: &str, selector: String, files: CopyFiles) -> Self {
        Self {
            subject: format!("volume {name}"),
            task: String::new(),
            volume: selector,
            files,
        }
    }

    /// Tells the worker that the trust metadata lists the archive with this digest for a volume of `stack`. The worker
    /// then needs no service that allows exec. `None` stands for an archive that is not signed.
    #[must_use]
    pub fn signed_as(self, stack: &str, digest: Option<Digest>) -> Self {
        self.signed_with(digest.map(|digest| SignedArchive {
            stack: stack.to_owned(),
            digest: digest.as_bytes().to_vec(),
            permit: None,
        }))
    }

    /// Like [`Self::signed_as`], for an archive that may also have a permit.
    #[must_use]
    pub fn signed_with(mut self, archive: Option<SignedArchive>) -> Self {
        self.files.signed_archive = archive;
        self
    }

    /// Lets a node of release 0.1 extract the archive, which must have nothing that such a node drops.
    pub(crate) fn of_plain_files(mut self) -> Self {
        self.files.allow_lossy = true;
        self
    }

    /// Fails if the volume is on a node of release 0.1, which reports success for a lossy copy. A manager of that release allows it.
    async fn check_is_faithful(&self, connection: &mut ApiConnection) -> Result<(), ClientError> {
        if GatedFeature::FaithfulCopies.is_enabled(connection.status().await?.feature_version) {
            return Ok(());
        }
        let node_id = volume::find(connection, &self.volume).await?.node_id;
        let nodes = connection.all::<Node>().await?;
        // The managers report a volume without a node.
        let Some(node) = nodes
            .iter()
            .find(|node| node.id == node_id && node.makes_lossy_copies())
        else {
            return Ok(());
        };
        let help = if matches!(self.files.way, Some(Way::Out(_))) {
            "upgrade that node; if you cannot, accept the loss with --allow-lossy"
        } else {
            "upgrade that node, or replace the volume on another one with --node"
        };
        let reason = format!(
            "node {} runs release 0.1, whose copies lose extended attributes, ACLs, hard links and holes",
            node.name
        );
        Err(ClientError::new(Code::Unsupported, &self.subject, reason, help))
    }

    async fn open(
        &self,
        connection: &mut ApiConnection,
    ) -> Result<(mpsc::Sender<ExecInput>, ExecOutputStream), ClientError> {
        if !self.volume.is_empty() && !self.files.allow_lossy {
            Box::pin(self.check_is_faithful(connection)).await?;
        }
        let start = ExecStart {
            task: self.task.clone(),
            volume: self.volume.clone(),
            command: Some(ExecCommand {
                copy: Some(self.files.clone()),
                ..ExecCommand::default()
            }),
            ..ExecStart::default()
        };
        open(connection, &self.subject, start).await
    }

    /// Returns the result of the copy, given how the remote process ended and what it wrote to stderr.
    fn result(&self, end: &ExecEnd, stderr: &[u8]) -> Result<CopyWarnings, ClientError> {
        let messages = String::from_utf8_lossy(stderr).trim_end().to_owned();
        if end.exit_code == Some(0) {
            // The prefix keeps a worker's message from passing for one of the client's.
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
        Err(ClientError::new(Code::Unreadable, &self.subject, reason, help))
    }
}

/// The warnings of a successful copy, for example about a socket that was skipped.
#[derive(Debug)]
#[must_use]
pub struct CopyWarnings(pub Vec<String>);

impl CopyWarnings {
    /// Reports each warning.
    pub fn report(self, frontend: &mut dyn Frontend) {
        self.0.iter().for_each(|line| frontend.warn(line));
    }
}

/// Downloads an archive and passes it to `consume`.
pub async fn receive(
    connection: &mut ApiConnection,
    request: CopyRequest,
    consume: impl FnOnce(ArchiveReader) -> io::Result<()> + Send + 'static,
) -> Result<CopyWarnings, ClientError> {
    let (_up, mut outputs) = request.open(connection).await?;
    let (to, parts) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let part = Vec::new();
    let consumed = async {
        let consumed = spawn_blocking(|| consume(ArchiveReader { parts, part })).await;
        let consumed = consumed.or_error(Code::Internal, &request.subject, "try again")?;
        consumed.map_err(|error| {
            let (code, help) = match error.kind() {
                io::ErrorKind::InvalidData => (
                    Code::UnexpectedResponse,
                    "the worker may be compromised; find it with 'bulkhead ps' or 'bulkhead volume ls', and see \
                     'bulkhead help node quarantine'",
                ),
                _ => (Code::Unwritable, LOCAL_PATH_HINT),
            };
            ClientError::new(code, &request.subject, error.to_string(), help)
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
pub async fn send(
    connection: &mut ApiConnection,
    request: CopyRequest,
    produce: impl FnOnce(ArchiveWriter) -> io::Result<()> + Send + 'static,
) -> Result<CopyWarnings, ClientError> {
    // Closing the stream aborts the copy, so `sender` stays open until the response.
    let (sender, mut outputs) = request.open(connection).await?;
    let writer = ArchiveWriter(sender.clone());
    let upload = async {
        // A runtime waits for its blocking tasks, so a source that has stalled would keep a failed copy from exiting.
        let (done, produced) = oneshot::channel();
        std::thread::spawn(move || done.send(produce(writer)));
        match produced
            .await
            .or_error(Code::Internal, &request.subject, "try again")?
        {
            // Signal EOF only on success, so that a partial archive is never accepted.
            Ok(()) => drop(sender.send(input_message(Up::EndOfInput(EndOfInput {}))).await),
            // The reader stops at the end of the archive, and some tools write padding after it.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            failed => failed.or_error(Code::Unreadable, &request.subject, "check the source")?,
        }
        Ok::<(), ClientError>(())
    };
    let (warnings, ()) = tokio::try_join!(pump_output(&mut outputs, &request, None), upload)?;
    Ok(warnings)
}

/// Sends `input` to the remote process, and returns its output. Fails if that exceeds `max_bytes`.
pub(crate) async fn exchange(
    connection: &mut ApiConnection,
    request: CopyRequest,
    input: &[u8],
    max_bytes: usize,
) -> Result<Vec<u8>, ClientError> {
    let (sender, mut outputs) = request.open(connection).await?;
    let upload = async {
        // If the stream has ended, its output has the reason.
        for part in input.chunks(CHUNK_BYTES) {
            drop(sender.send(input_message(Up::Data(part.to_vec()))).await);
        }
        drop(sender.send(input_message(Up::EndOfInput(EndOfInput {}))).await);
        Ok::<(), ClientError>(())
    };
    let (to, mut parts) = mpsc::channel::<Vec<u8>>(CHUNK_QUEUE_CAPACITY);
    let collect = async {
        let mut output: Vec<u8> = Vec::new();
        while let Some(part) = parts.recv().await {
            output.extend(part);
            if output.len() > max_bytes {
                let (reason, help) = ("the response is too large", "the worker may be compromised");
                return Err(ClientError::new(
                    Code::UnexpectedResponse,
                    &request.subject,
                    reason,
                    help,
                ));
            }
        }
        Ok(output)
    };
    let (_warnings, (), output) =
        tokio::try_join!(pump_output(&mut outputs, &request, Some(to)), upload, collect)?;
    Ok(output)
}

/// Forwards the stdout of the remote copy process to `parts` until that process exits, and returns its result.
async fn pump_output(
    outputs: &mut ExecOutputStream,
    request: &CopyRequest,
    parts: Option<mpsc::Sender<Vec<u8>>>,
) -> Result<CopyWarnings, ClientError> {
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
#[derive(Debug)]
pub struct ArchiveReader {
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
#[derive(Debug)]
pub struct ArchiveWriter(mpsc::Sender<ExecInput>);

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
