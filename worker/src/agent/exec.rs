//! The worker's handle on a process that the launcher executes in a running task: its streams and its exit
//! status.

use crate::agent::start::{or_default, task_spec};
use crate::agent::trust::TrustDenial;
use crate::agent::{AssignedImage, TaskAssignment, assignment};
use bulkhead_launcher_client::{LauncherClient, RuntimeError, register};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{
    BuiltinCommand, CopyOperation, ExecEvent, ExecSpec, ExitCause, Request, TaskSpec, WindowSize,
};
use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_output::Message as Up;
use bulkhead_proto::{limits, wire};
use bulkhead_proxy::Services;
use rustix::termios::tcsetwinsize;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

/// Maximum size of one chunk of output, in bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// Maximum time to wait for more output after the process has exited. Buffered output is available immediately,
/// but child processes may keep the streams open indefinitely.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time for which an import or an export waits for a replicated volume.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(60);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The reason why an exec command could not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExecError {
    #[error("the exec request has no {0}")]
    Missing(&'static str),
    #[error("the request does not specify a copy direction")]
    NoCopyDirection,
    #[error("the task of a backup job allows no commands and no copies")]
    BackupTask,
    #[error("an environment variable in the request has no value")]
    VariableWithoutValue,
    #[error(transparent)]
    InvalidVolumeId(#[from] bulkhead_proto::ids::ParseIdError),
    #[error(transparent)]
    MalformedAssignment(#[from] assignment::MalformedAssignmentError),
    #[error("{0}")]
    InvalidSpec(String),
    #[error("{}", .0.message())]
    Denied(TrustDenial),
    #[error("{0} exec commands are already running on this node; try again later")]
    TooMany(usize),
    #[error("the task's stack already runs its share of the exec commands on this node; try again later")]
    ShareUsed,
    #[error("files are being imported into the volume; try again when that import has ended")]
    ImportRunning,
    #[error("the volume is being exported; try again when that export has ended")]
    ExportRunning,
    #[error("this node's copy of the replicated volume is not ready; see `bulkhead status`, and try again")]
    NotPromoted,
    #[error(transparent)]
    KeyPipe(#[from] io::Error),
    #[error(transparent)]
    Launcher(#[from] RuntimeError),
}

/// Waits until the local copy is promoted, if `request` is about a replicated volume. Before the node has adopted the volume, the
/// launcher would treat it as an ordinary one.
pub(crate) async fn await_promotion(
    runtime: &LauncherClient,
    request: &wire::ExecRequest,
) -> Result<(), ExecError> {
    if !request.volume_is_replicated {
        return Ok(());
    }
    let id: bulkhead_proto::VolumeId = request.volume_id[..].try_into()?;
    let promoted = async {
        loop {
            let status = runtime.observe_replica(assignment::volume(id)).await?;
            if !status.is_busy
                && status
                    .attached
                    .is_some_and(|copy| copy.is_primary && !copy.is_frozen)
            {
                return Ok(());
            }
            sleep(PROMOTION_POLL_INTERVAL).await;
        }
    };
    timeout(PROMOTION_TIMEOUT, promoted)
        .await
        .unwrap_or(Err(ExecError::NotPromoted))
}

/// Converts an exec request into a launcher request: either a command in a task, run with the task's
/// settings, or a copy from or to a volume. For an encrypted volume, also returns a pipe that holds its key.
///
/// # Errors
/// Fails if the request is incomplete or its task is invalid.
pub(crate) fn launcher_request(request: wire::ExecRequest) -> Result<(Request, Option<OwnedFd>), ExecError> {
    let command = request.command.ok_or(ExecError::Missing("command"))?;
    let pause_timeout_ms = command.copy.as_ref().and_then(pause_timeout_ms);
    let is_comparison = command.copy.as_ref().is_some_and(|copy| copy.compare);
    let copy = command.copy.and_then(|copy| copy.way).map(|way| match way {
        Way::Out(_) if is_comparison => CopyOperation::Compare,
        Way::Out(path) => CopyOperation::Out { path },
        Way::In(path) => CopyOperation::In { path },
        Way::All(_) => CopyOperation::All,
    });
    if !request.volume_id.is_empty() {
        let key = request.volume_key.map(key_pipe).transpose()?;
        let copy = copy.ok_or(ExecError::NoCopyDirection)?;
        let request = Request::CopyVolume {
            volume: assignment::volume(request.volume_id[..].try_into()?),
            bytes: request.volume_bytes,
            must_exist: request.volume_has_data,
            copy,
            pause_timeout_ms,
        };
        return Ok((request, key));
    }
    let task = request.task.ok_or(ExecError::Missing("task"))?;
    let image = request.image.ok_or(ExecError::Missing("image"))?;
    let mut task = TaskAssignment::try_from(task)?;
    if task.backup.is_some() {
        return Err(ExecError::BackupTask);
    }
    if task.is_one_off && !command.command.is_empty() {
        task.spec.arguments.clone_from(&command.command); // they follow the entrypoint
    }
    let mut process = exec_base_spec(&task, &image.try_into()?).map_err(ExecError::InvalidSpec)?;
    // The trust level always allows a copy out of a task, so such a request must never start a relay.
    if copy.is_none() && command.port != 0 {
        let port = u16::try_from(command.port).map_err(|_| ExecError::Missing("valid port"))?;
        process.options.builtin = Some(BuiltinCommand::Relay { port });
    } else if copy.is_none() && !task.is_one_off {
        process.argv = command.command;
    }
    for entry in command.environment {
        let parts = entry.split_once('=');
        let (name, value) = parts.ok_or(ExecError::VariableWithoutValue)?;
        process.env.retain(|(known, _)| known != name);
        process.env.push((name.to_owned(), value.to_owned()));
    }
    process.user = or_default(command.user, process.user);
    process.workdir = or_default(command.working_dir, process.workdir);
    let spec = ExecSpec {
        process,
        terminal: command.terminal.as_ref().map(window),
        copy,
    };
    Ok((Request::Exec(Box::new(spec)), None))
}

/// Returns the time limit for pausing the tasks that write to a volume, or `None` if the copy does not pause them.
fn pause_timeout_ms(copy: &wire::CopyFiles) -> Option<u64> {
    let timeout_ms = match copy.pause_timeout_ms {
        0 => millis(limits::VOLUME_PAUSE_TIMEOUT).unsigned_abs(),
        timeout_ms => timeout_ms,
    };
    (matches!(copy.way, Some(Way::Out(_))) && !copy.no_pause && !copy.compare).then_some(timeout_ms)
}

/// Returns the read end of a pipe that holds the key.
fn key_pipe(mut key: wire::AssignedSecret) -> io::Result<OwnedFd> {
    let value = Zeroizing::new(std::mem::take(&mut key.value));
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(&value)?; // the key fits in the pipe buffer
    Ok(reader.into())
}

/// Returns a task's launcher spec, from which an exec command in that task takes its default settings.
pub(crate) fn exec_base_spec(assignment: &TaskAssignment, image: &AssignedImage) -> Result<TaskSpec, String> {
    let mut spec = task_spec(assignment, image, &Services::default())?;
    spec.secrets.clear(); // already mounted
    spec.options.builtin = None;
    Ok(spec)
}

fn window(size: &wire::TerminalSize) -> WindowSize {
    let short = |value: u32| u16::try_from(value).unwrap_or(u16::MAX);
    WindowSize {
        rows: short(size.rows),
        columns: short(size.columns),
    }
}

/// The worker's end of one of the process's standard streams.
type StdioFd = Arc<AsyncFd<OwnedFd>>;

/// A process that an exec request started. The process is killed when this value is dropped.
#[derive(Debug)]
pub(crate) struct ExecProcess {
    /// The process's stdout and, if it has no terminal, its stderr.
    outputs: Vec<StdioFd>,
    /// The connection on which the process's lifecycle events arrive.
    events: AsyncFd<SeqpacketConnection>,
}

/// Starts a command or a file copy, and returns once it is running.
///
/// # Errors
/// Returns [`RuntimeError`] if the launcher rejects the request or the executable does not exist.
pub(crate) async fn start(
    runtime: &LauncherClient,
    (request, key): (Request, Option<OwnedFd>),
) -> Result<(ExecInput, ExecProcess), RuntimeError> {
    let terminal = matches!(&request, Request::Exec(spec) if spec.terminal.is_some());
    let failed = |_| RuntimeError::Closed;
    let (worker_end, launcher_end) = SeqpacketConnection::pair().map_err(failed)?;
    let events = register(worker_end).map_err(failed)?;
    let descriptors = std::iter::once(launcher_end.into()).chain(key).collect();
    runtime.execute_with_fds(request, descriptors).await?;
    let ends = match recv_event(&events).await {
        Some((ExecEvent::Started, ends)) => ends,
        Some((ExecEvent::Failed(error), _)) => return Err(error.into()),
        _ => return Err(RuntimeError::Closed),
    };
    let ends = ends.into_iter().map(|end| {
        rustix::io::ioctl_fionbio(&end, true)?;
        Ok(Arc::new(register(end)?))
    });
    let ends: Vec<StdioFd> = ends.collect::<io::Result<_>>().map_err(failed)?;
    let (input, outputs) = match (&ends[..], terminal) {
        ([both], true) => (both, &ends[..]),
        ([input, _, _], false) => (input, &ends[1..]),
        _ => return Err(RuntimeError::UnexpectedResponse),
    };
    let to = Some(input.clone());
    let outputs = outputs.to_vec();
    Ok((ExecInput { fd: to, terminal }, ExecProcess { outputs, events }))
}

async fn recv_event(events: &AsyncFd<SeqpacketConnection>) -> Option<(ExecEvent, Vec<OwnedFd>)> {
    let next = events.async_io(Interest::READABLE, |connection| connection.receive());
    next.await.ok().flatten()
}

/// The stdin of an executed process.
#[derive(Debug)]
pub(crate) struct ExecInput {
    fd: Option<StdioFd>,
    terminal: bool,
}

impl ExecInput {
    /// Writes all bytes, or stops if the process has closed its stdin.
    pub(crate) async fn write(&mut self, mut bytes: &[u8]) {
        while let (Some(to), false) = (&self.fd, bytes.is_empty()) {
            let written = to.async_io(Interest::WRITABLE, |to| Ok(rustix::io::write(to, bytes)?));
            match written.await {
                Ok(written) => bytes = &bytes[written..],
                Err(_) => self.fd = None, // the process closed its stdin
            }
        }
    }

    /// Closes stdin, so that the process reads EOF.
    pub(crate) fn close(&mut self) {
        self.fd = None;
    }

    /// Resizes the process's terminal, if it has one.
    pub(crate) fn resize(&self, size: &wire::TerminalSize) {
        if let (Some(terminal), true) = (&self.fd, self.terminal) {
            let _ = tcsetwinsize(terminal.get_ref(), window(size).into()); // the process may have exited
        }
    }
}

impl ExecProcess {
    /// Forwards the process's output until it has exited and the output is drained. Returns the exit cause.
    pub(crate) async fn forward_output(&self, to: &mpsc::Sender<wire::ExecOutput>) -> ExitCause {
        let exited = CancellationToken::new();
        let ends = async {
            let last = recv_event(&self.events).await;
            exited.cancel();
            match last {
                Some((ExecEvent::Ended(cause), _)) => cause,
                _ => ExitCause::Lost,
            }
        };
        // Read both concurrently: a process that is blocked on one stream does not write to the other.
        let output = forward(self.outputs.first(), Up::Output, to, &exited);
        let errors = forward(self.outputs.get(1), Up::ErrorOutput, to, &exited);
        tokio::join!(ends, output, errors).0
    }
}

async fn forward(
    from: Option<&StdioFd>,
    wrap: fn(Vec<u8>) -> Up,
    to: &mpsc::Sender<wire::ExecOutput>,
    exited: &CancellationToken,
) {
    let Some(from) = from else { return };
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let silent = async {
            exited.cancelled().await;
            sleep(OUTPUT_DRAIN_TIMEOUT).await;
        };
        let read = from.async_io(Interest::READABLE, |from| {
            Ok(rustix::io::read(from, &mut buffer[..])?)
        });
        // Reading a terminal with no processes left fails with `EIO`, which means EOF.
        let read = tokio::select! {
            biased;
            read = read => read.unwrap_or(0),
            () = silent => 0,
        };
        if read == 0 || to.send(exec_output(wrap(buffer[..read].to_vec()))).await.is_err() {
            return;
        }
    }
}

/// Wraps a message in an `ExecOutput`.
pub(crate) fn exec_output(message: Up) -> wire::ExecOutput {
    wire::ExecOutput {
        message: Some(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignments::tests::{wire_image, wire_task};

    #[tokio::test]
    async fn stderr_is_drained_while_stdout_stays_open() {
        let ends = || {
            let (reader, writer) = io::pipe().expect("a pipe");
            rustix::io::ioctl_fionbio(&reader, true).expect("a pipe");
            (Arc::new(register(reader.into()).expect("a pipe")), writer)
        };
        let ((output, _held), (errors, mut writes)) = (ends(), ends());
        let (worker_end, launcher_end) = SeqpacketConnection::pair().expect("a pair");
        let running = ExecProcess {
            outputs: vec![output, errors],
            events: register(worker_end).expect("a socket"),
        };
        // Write more than a pipe holds. Stdout stays open, as if a background process held it.
        let writer = std::thread::spawn(move || {
            std::io::Write::write_all(&mut writes, &vec![7; 300_000]).expect("the pipe has a reader");
            launcher_end
                .send(&ExecEvent::Ended(ExitCause::Code(3)), &[])
                .expect("the peer is listening");
            launcher_end
        });
        let (to, mut parts) = mpsc::channel(1);
        let exit = async {
            let cause = running.forward_output(&to).await;
            drop(to);
            cause
        };
        let counted = async {
            let mut bytes = 0;
            while let Some(part) = parts.recv().await {
                match part.message {
                    Some(Up::ErrorOutput(part)) => bytes += part.len(),
                    other => panic!("{other:?}"),
                }
            }
            bytes
        };
        assert_eq!(tokio::join!(exit, counted), (ExitCause::Code(3), 300_000));
        drop(writer.join());
    }

    #[test]
    fn exec_inherits_task_spec_except_for_overrides() {
        let mut task = wire_task(1, wire::DesiredState::Running);
        task.spec = Some(wire::ServiceSpec {
            image_id: vec![7; 16],
            command: vec!["/serve".into()],
            environment: vec!["A=1".into(), "B=1".into()],
            secrets: vec![wire::SecretReference {
                secret_id: vec![5; 16],
                name: "password".into(),
                ..Default::default()
            }],
            ..Default::default()
        });
        let command = |user: &str| wire::ExecCommand {
            command: vec!["sh".into(), "-c".into(), "true".into()],
            environment: vec!["B=2".into()],
            user: user.into(),
            ..Default::default()
        };
        let request = |user: &str| wire::ExecRequest {
            task: Some(task.clone()),
            image: Some(wire::Image {
                config: Some(wire::ImageConfig {
                    user: "app".into(),
                    working_dir: "/srv".into(),
                    ..Default::default()
                }),
                ..wire_image()
            }),
            command: Some(command(user)),
            ..Default::default()
        };
        let spec_for_user = |user: &str| match launcher_request(request(user)) {
            Ok((Request::Exec(spec), _)) => spec.process,
            other => panic!("{other:?}"),
        };
        let spec = spec_for_user("");
        assert_eq!(spec.argv, ["sh", "-c", "true"]);
        assert_eq!(
            spec.env,
            [("A".into(), "1".into()), ("B".to_owned(), "2".to_owned())]
        );
        assert_eq!((&*spec.user, &*spec.workdir), ("app", "/srv"));
        assert!(spec.secrets.is_empty());
        assert_eq!(spec_for_user("0").user, "0");
        let without = wire::ExecRequest {
            image: None,
            ..request("")
        };
        assert!(launcher_request(without).is_err());
    }
}
