//! Streams the archive of a volume from its worker to the worker of its replacement.
//!
//! The source may be hostile. The leader does not parse the archive. The destination extracts it in a sandbox that contains
//! only the new, empty volume, that has a memory limit, and that keeps a reserve of the disk free. The leader limits
//! the duration.

use std::time::Duration;

use bulkhead_proto::Code;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_input::Message as Input;
use bulkhead_proto::wire::exec_output::Message as Output;
use bulkhead_proto::wire::{CopyFiles, EndOfInput, ExecCommand, ExecInput};
use futures::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::plan::{MoveAttempt, obstacle};
use crate::context::ManagerContext;
use crate::queries::node_name;
use crate::replication::peers::PeerManagers;
use crate::status_error::{about, code};
use crate::volumes::{self, replacement};
use crate::workers::execs::{ExecOutputStream, ExecTarget};
use crate::workers::routing::open_exec;

/// Maximum time in which the source sends nothing, or the destination accepts nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Minimum average speed of a copy, so that a source cannot keep a service stopped by sending a few bytes at a time.
const MIN_BYTES_PER_SECOND: u64 = 256 << 10;
/// Time that a copy gets in addition to the time that its data needs at the minimum speed.
const SPEED_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// Maximum time in which the source sends its archive.
const MAX_COPY_DURATION: Duration = Duration::from_secs(12 * 3_600);
/// Maximum time between the end of one side and the end of the other. The destination syncs its disk in this time. To read
/// the files back, it also gets as much time as the copy has taken.
const FINISH_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for which the export may pause tasks. A task that the managers have marked as lost can still run on the source. The
/// export then fails, because what that task writes afterward would be deleted with the original.
const PAUSE_TIMEOUT_MS: u64 = 1;
/// Number and interval of the attempts to open a stream through a manager that has not applied the replacement yet.
const OPEN_ATTEMPTS: usize = 25;
const OPEN_INTERVAL: Duration = Duration::from_millis(200);
/// Number of chunks that may wait for the destination.
const QUEUE_CAPACITY: usize = 4;
/// Number of bytes that are kept from the end of a copy process's stderr.
const MAX_STDERR_BYTES: usize = 256;

/// The streams of the process that reads or writes a volume. Dropping them terminates the process.
struct CopyProcess {
    /// The start of an error message about this process.
    subject: String,
    input: mpsc::Sender<ExecInput>,
    output: ExecOutputStream,
    stderr: Vec<u8>,
}

/// Copies the files of a volume into its replacement. Succeeds only if the source has read every file, and the destination
/// has synced them to its disk and read them back.
pub(super) async fn copy_volume(
    context: &ManagerContext,
    peers: &PeerManagers,
    attempt: &MoveAttempt,
) -> Result<(), Status> {
    let name = |id| node_name(&context.replica.state(), id);
    let subject = format!("node {} did not import the volume", name(&attempt.destination_id));
    // The import is opened first, which proves that no task uses the original.
    let files = CopyFiles {
        way: Some(Way::All(true)),
        signed_archive: attempt.signed.clone(),
        ..Default::default()
    };
    let import = CopyProcess::open(context, peers, subject, &attempt.replacement_id, files).await?;
    let subject = format!("node {} did not export the volume", name(&attempt.source_id));
    let files = CopyFiles {
        way: Some(Way::Out("/".into())),
        pause_timeout_ms: PAUSE_TIMEOUT_MS,
        ..Default::default()
    };
    let export = CopyProcess::open(context, peers, subject, &attempt.volume_id, files).await?;
    relay(export, import).await
}

async fn relay(mut export: CopyProcess, mut import: CopyProcess) -> Result<(), Status> {
    let (destination, destination_subject) = (import.input.clone(), import.subject.clone());
    let send = async |message| {
        let sent = timeout(
            IDLE_TIMEOUT,
            destination.send(ExecInput {
                message: Some(message),
            }),
        )
        .await;
        // An import that has closed its input reports its own result.
        sent.map(drop)
            .map_err(|_| stalled(&destination_subject, IDLE_TIMEOUT))
    };
    let one_has_ended = CancellationToken::new();
    let exported = async {
        let (started, mut copied_bytes) = (Instant::now(), 0);
        while let Some(chunk) = timeout(IDLE_TIMEOUT, export.read())
            .await
            .map_err(|_| stalled(&export.subject, IDLE_TIMEOUT))??
        {
            copied_bytes += chunk.len() as u64;
            check_progress(copied_bytes, started.elapsed())?;
            send(Input::Data(chunk)).await?;
        }
        one_has_ended.cancel();
        send(Input::EndOfInput(EndOfInput {})).await
    };
    let imported = async {
        while import.read().await?.is_some() {}
        one_has_ended.cancel();
        Ok::<(), Status>(())
    };
    let overdue = async {
        let started = Instant::now();
        one_has_ended.cancelled().await;
        let limit = FINISH_TIMEOUT + started.elapsed();
        tokio::time::sleep(limit).await;
        limit
    };
    tokio::select! {
        biased;
        limit = overdue => Err(stalled("the copy did not finish", limit)),
        copied = futures::future::try_join(imported, exported) => copied.map(drop),
    }
}

/// Fails if a copy is too slow, or has taken too long.
fn check_progress(copied_bytes: u64, elapsed: Duration) -> Result<(), Status> {
    let problem = if elapsed > MAX_COPY_DURATION {
        format!("took more than {} hours", MAX_COPY_DURATION.as_secs() / 3_600)
    } else if elapsed > SPEED_GRACE_PERIOD + Duration::from_secs(copied_bytes / MIN_BYTES_PER_SECOND) {
        format!("was slower than {} KiB/s", MIN_BYTES_PER_SECOND >> 10)
    } else {
        return Ok(());
    };
    Err(obstacle(format!(
        "the copy {problem}; `bulkhead volume export` and `volume import --replace` have no such limit"
    )))
}

fn stalled(subject: &str, limit: Duration) -> Status {
    obstacle(format!(
        "{subject}: there was no progress for {} s",
        limit.as_secs()
    ))
}

impl CopyProcess {
    async fn open(
        context: &ManagerContext,
        peers: &PeerManagers,
        subject: String,
        volume_id: &[u8],
        files: CopyFiles,
    ) -> Result<Self, Status> {
        let is_import = !matches!(files.way, Some(Way::Out(_)));
        let command = ExecCommand {
            copy: Some(files),
            ..Default::default()
        };
        let (mut ticks, mut attempts) = (interval(OPEN_INTERVAL), 0);
        loop {
            ticks.tick().await;
            attempts += 1;
            // The request carries the volume's key, so the node must still be entitled to it.
            context.pause_while_stale().await?;
            let state = context.replica.state();
            let volume = volumes::existing(&state, volume_id)?;
            if is_import {
                replacement::check_import(&state, volume)?;
            }
            let (input, queued) = mpsc::channel(QUEUE_CAPACITY);
            let opened = open_exec(
                context,
                peers,
                &state,
                ExecTarget::Volume(volume),
                command.clone(),
                ReceiverStream::new(queued).map(Ok),
            );
            match timeout(IDLE_TIMEOUT, opened)
                .await
                .map_err(|_| stalled(&subject, IDLE_TIMEOUT))?
            {
                Ok(output) => {
                    return Ok(Self {
                        subject,
                        input,
                        output,
                        stderr: Vec::new(),
                    });
                }
                Err(error) if code(&error) == Some(Code::NotFound) && attempts < OPEN_ATTEMPTS => {}
                Err(error) => return Err(about(&subject, &error)),
            }
        }
    }

    /// Returns the next chunk of the process's stdout, or `None` once the process has exited with the code 0.
    async fn read(&mut self) -> Result<Option<Vec<u8>>, Status> {
        let reason = loop {
            let Some(Ok(part)) = self.output.next().await else {
                break "the connection to its worker was lost".to_owned();
            };
            match part.message {
                Some(Output::Output(chunk)) if !chunk.is_empty() => return Ok(Some(chunk)),
                Some(Output::ErrorOutput(bytes)) => {
                    self.stderr.extend(bytes);
                    self.stderr
                        .drain(..self.stderr.len().saturating_sub(MAX_STDERR_BYTES));
                }
                Some(Output::End(end)) if end.exit_code == Some(0) => return Ok(None),
                Some(Output::End(end)) if !end.error.is_empty() => break end.error,
                Some(Output::End(_)) if self.stderr.is_empty() => {
                    break "its copy process was killed".to_owned();
                }
                Some(Output::End(_)) => break String::from_utf8_lossy(&self.stderr).trim().to_owned(),
                Some(Output::Output(_) | Output::Stream(_)) | None => {}
            }
        };
        Err(obstacle(format!("{}: {reason}", self.subject)))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{ExecEnd, ExecOutput};
    use futures::stream;

    use super::*;

    fn exit(code: i32) -> Output {
        Output::End(ExecEnd {
            exit_code: Some(code),
            ..Default::default()
        })
    }

    fn data() -> Output {
        Output::Output(b"data".to_vec())
    }

    /// Returns a process that sends `messages` and then stays silent, and the receiver of its input.
    fn process(subject: &str, messages: Vec<Output>) -> (CopyProcess, mpsc::Receiver<ExecInput>) {
        let (input, received) = mpsc::channel(QUEUE_CAPACITY);
        let output = stream::iter(messages).map(|message| {
            Ok(ExecOutput {
                message: Some(message),
            })
        });
        let process = CopyProcess {
            subject: subject.to_owned(),
            input,
            output: output.chain(stream::pending()).boxed(),
            stderr: Vec::new(),
        };
        (process, received)
    }

    /// Returns the result of a copy between two such processes, and the input of the import.
    async fn copy(export: Vec<Output>, import: Vec<Output>) -> (Result<(), String>, Vec<Input>) {
        let ((export, _input), (import, received)) = (process("export", export), process("import", import));
        let result = relay(export, import)
            .await
            .map_err(|error| error.message().to_owned());
        let received = ReceiverStream::new(received).map(|input| input.message.expect("a message"));
        (result, received.collect().await)
    }

    #[tokio::test(start_paused = true)]
    async fn copy_succeeds_if_both_sides_succeed() {
        let input = vec![Input::Data(b"data".to_vec()), Input::EndOfInput(EndOfInput {})];
        assert_eq!(copy(vec![data(), exit(0)], vec![exit(0)]).await, (Ok(()), input));
    }

    #[tokio::test(start_paused = true)]
    async fn source_that_never_stalls_is_stopped_if_it_is_slow_or_never_ends() {
        const PAUSE: Duration = Duration::from_secs(100);
        let fast_bytes = usize::try_from(MIN_BYTES_PER_SECOND * PAUSE.as_secs()).expect("a few megabytes");
        for (chunk_bytes, expected) in [(1, "was slower than"), (fast_bytes, "took more than 12 hours")] {
            let (mut export, _input) = process("export", Vec::new());
            let chunk = move |_| async move {
                tokio::time::sleep(PAUSE).await;
                let message = Some(Output::Output(vec![0; chunk_bytes]));
                Ok(ExecOutput { message })
            };
            export.output = stream::iter(0..1_000).then(chunk).boxed();
            // A closed input accepts any amount of data.
            let (import, _) = process("import", Vec::new());
            let error = relay(export, import).await.expect_err(expected);
            assert!(error.message().contains(expected), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn copy_fails_if_one_side_fails_or_stalls() {
        let skipped = Output::ErrorOutput(b"/db: skipped\n".to_vec());
        let denied = Output::End(ExecEnd {
            error: "denied: use --allow-exec".into(),
            ..Default::default()
        });
        for (export, import, expected) in [
            (
                vec![data(), skipped, exit(1)],
                vec![exit(0)],
                "export: /db: skipped",
            ),
            (
                vec![data(), exit(0)],
                vec![denied],
                "import: denied: use --allow-exec",
            ),
            (vec![data()], vec![], "export: there was no progress"),
            (
                vec![data(); QUEUE_CAPACITY + 1],
                vec![],
                "import: there was no progress",
            ),
            (vec![data(), exit(0)], vec![], "the copy did not finish"),
        ] {
            let error = copy(export, import).await.0.expect_err(expected);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
