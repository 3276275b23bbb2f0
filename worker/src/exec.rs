//! The worker's handle on an extra program that the launcher runs in a task: its streams and its status.

use crate::agent::start::{or_default, task_spec};
use crate::agent::{Assignment, Image, assignment};
use crate::calls::table::Services;
use crate::runtime::{Runtime, RuntimeError, register};
use anyhow::Context as _;
use bulkhead_launcher::connection::Connection;
use bulkhead_launcher::exec::window_size;
use bulkhead_launcher::message::{Copy, ExecEvent, ExecSpec, ExitCause, Request, TaskSpec, Window};
use bulkhead_proto::wire;
use bulkhead_proto::wire::copy_files::Way;
use rustix::termios::tcsetwinsize;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use wire::exec_output::Message as Up;
use zeroize::Zeroizing;

/// Bytes of one part of what a program writes.
const PART_BYTES: usize = 32 << 10;
/// What a program left in its streams is there at once when it ended; what it started may hold them open for ever.
const SILENCE: Duration = Duration::from_millis(500);

/// What the launcher is asked for: a program beside the task, as that was started but for this command, or files of a volume; with a pipe that
/// has the key of that volume, where it has one.
///
/// # Errors
/// What the request lacks, or why its task is none.
pub(crate) fn asked(request: wire::ExecRequest) -> anyhow::Result<(Request, Option<OwnedFd>)> {
    let command = request.command.context("the request has no command")?;
    let copy = command.copy.and_then(|it| it.way).map(|way| match way {
        Way::Out(path) => Copy::Out { path },
        Way::In(path) => Copy::In { path },
        Way::All(_) => Copy::All,
    });
    if !request.volume_id.is_empty() {
        let key = request.volume_key.map(once).transpose()?;
        let request = Request::CopyVolume {
            volume: assignment::volume(request.volume_id[..].try_into()?),
            bytes: request.volume_bytes,
            copy: copy.context("the request does not say in which direction to copy")?,
        };
        return Ok((request, key));
    }
    let task = request.task.context("the request has no task")?;
    let image = request.image.context("the request has no image")?;
    let mut program = beside(&task.try_into()?, &image.try_into()?).map_err(anyhow::Error::msg)?;
    if copy.is_none() {
        program.argv = command.command;
    }
    for entry in command.environment {
        let parts = entry.split_once('=');
        let (name, value) = parts.context("the request has no value for a variable")?;
        program.env.retain(|(known, _)| known != name);
        program.env.push((name.to_owned(), value.to_owned()));
    }
    program.user = or_default(command.user, program.user);
    program.workdir = or_default(command.working_dir, program.workdir);
    let spec = ExecSpec {
        program,
        terminal: command.terminal.as_ref().map(window),
        copy,
    };
    Ok((Request::Exec(Box::new(spec)), None))
}

/// A key that can be read once.
fn once(mut key: wire::AssignedSecret) -> io::Result<OwnedFd> {
    let value = Zeroizing::new(std::mem::take(&mut key.value));
    let (far, mut near) = io::pipe()?;
    near.write_all(&value)?; // an empty pipe has room for it
    Ok(far.into())
}

/// The task as it was started, for a program beside it.
pub(crate) fn beside(assignment: &Assignment, image: &Image) -> Result<TaskSpec, String> {
    let mut spec = task_spec(assignment, image, &Services::default())?;
    spec.secrets.clear(); // they are there
    Ok(spec)
}

fn window(size: &wire::TerminalSize) -> Window {
    let short = |it: u32| u16::try_from(it).unwrap_or(u16::MAX);
    Window {
        rows: short(size.rows),
        columns: short(size.columns),
    }
}

/// One end of a stream of a program.
type End = Arc<AsyncFd<OwnedFd>>;

/// A program that was executed. It is ended when this is dropped.
#[derive(Debug)]
pub(crate) struct Program {
    /// What it writes: its output, and its errors where it has no terminal.
    outputs: Vec<End>,
    /// What is told of it.
    life: AsyncFd<Connection>,
}

/// Runs a program, or copies files, and returns once that began.
///
/// # Errors
/// [`RuntimeError`]: the launcher refused, or the program is not there.
pub(crate) async fn start(
    runtime: &Runtime,
    (request, key): (Request, Option<OwnedFd>),
) -> Result<(Input, Program), RuntimeError> {
    let terminal = matches!(&request, Request::Exec(spec) if spec.terminal.is_some());
    let failed = |_| RuntimeError::Closed;
    let (near, far) = Connection::pair().map_err(failed)?;
    let life = register(near).map_err(failed)?;
    let beside = std::iter::once(far.into()).chain(key).collect();
    runtime.done_with(request, beside).await?;
    let ends = match told(&life).await {
        Some((ExecEvent::Started, ends)) => ends,
        Some((ExecEvent::Failed(refusal), _)) => return Err(refusal.into()),
        _ => return Err(RuntimeError::Closed),
    };
    let ends = ends.into_iter().map(|end| {
        rustix::io::ioctl_fionbio(&end, true)?;
        Ok(Arc::new(register(end)?))
    });
    let ends: Vec<End> = ends.collect::<io::Result<_>>().map_err(failed)?;
    let (input, outputs) = match (&ends[..], terminal) {
        ([both], true) => (both, &ends[..]),
        ([input, _, _], false) => (input, &ends[1..]),
        _ => return Err(RuntimeError::Unfitting),
    };
    let to = Some(input.clone());
    let outputs = outputs.to_vec();
    Ok((Input { to, terminal }, Program { outputs, life }))
}

async fn told(life: &AsyncFd<Connection>) -> Option<(ExecEvent, Vec<OwnedFd>)> {
    let next = life.async_io(Interest::READABLE, |it| it.receive());
    next.await.ok().flatten()
}

/// Where a program reads from.
#[derive(Debug)]
pub(crate) struct Input {
    to: Option<End>,
    terminal: bool,
}

impl Input {
    /// Writes all of it, or as much as the program wants to read.
    pub(crate) async fn write(&mut self, mut bytes: &[u8]) {
        while let (Some(to), false) = (&self.to, bytes.is_empty()) {
            let written = to.async_io(Interest::WRITABLE, |to| Ok(rustix::io::write(to, bytes)?));
            match written.await {
                Ok(written) => bytes = &bytes[written..],
                Err(_) => self.to = None, // it reads no more
            }
        }
    }

    /// The program reads the end.
    pub(crate) fn end(&mut self) {
        self.to = None;
    }

    /// Gives its terminal another size, where it has one.
    pub(crate) fn resize(&self, size: &wire::TerminalSize) {
        if let (Some(terminal), true) = (&self.to, self.terminal) {
            let _ = tcsetwinsize(terminal.get_ref(), window_size(window(size))); // it may have ended
        }
    }
}

impl Program {
    /// Hands on what it writes, to its end and a short silence after it; how it ended.
    pub(crate) async fn written(&self, to: &mpsc::Sender<wire::ExecOutput>) -> ExitCause {
        let over = CancellationToken::new();
        let ends = async {
            let last = told(&self.life).await;
            over.cancel();
            match last {
                Some((ExecEvent::Ended(cause), _)) => cause,
                _ => ExitCause::Lost,
            }
        };
        // Both at once: a program that waits for the reader of one does not write to the other.
        let output = forward(self.outputs.first(), Up::Output, to, &over);
        let errors = forward(self.outputs.get(1), Up::ErrorOutput, to, &over);
        tokio::join!(ends, output, errors).0
    }
}

async fn forward(
    from: Option<&End>,
    wrap: fn(Vec<u8>) -> Up,
    to: &mpsc::Sender<wire::ExecOutput>,
    over: &CancellationToken,
) {
    let Some(from) = from else { return };
    let mut buffer = vec![0; PART_BYTES];
    loop {
        let silent = async {
            over.cancelled().await;
            sleep(SILENCE).await;
        };
        let read = from.async_io(Interest::READABLE, |from| {
            Ok(rustix::io::read(from, &mut buffer[..])?)
        });
        // A terminal without programs is an error for the kernel, and an end for everyone else.
        let read = tokio::select! {
            biased;
            read = read => read.unwrap_or(0),
            () = silent => 0,
        };
        if read == 0 || to.send(said(wrap(buffer[..read].to_vec()))).await.is_err() {
            return;
        }
    }
}

/// What is told of a program, as a message.
pub(crate) fn said(message: Up) -> wire::ExecOutput {
    wire::ExecOutput {
        message: Some(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignments::tests::{wire_image, wire_task};

    #[tokio::test]
    async fn errors_are_read_beside_the_output_and_what_is_left_behind_is_not_waited_for() {
        let ends = || {
            let (reader, writer) = io::pipe().expect("a pipe");
            rustix::io::ioctl_fionbio(&reader, true).expect("a pipe");
            (Arc::new(register(reader.into()).expect("a pipe")), writer)
        };
        let ((output, _held), (errors, mut writes)) = (ends(), ends());
        let (near, far) = Connection::pair().expect("a pair");
        let running = Program {
            outputs: vec![output, errors],
            life: register(near).expect("a socket"),
        };
        // More than a pipe holds; the output stays open, as by a program in the background.
        let program = std::thread::spawn(move || {
            std::io::Write::write_all(&mut writes, &vec![7; 300_000]).expect("somebody reads");
            far.send(&ExecEvent::Ended(ExitCause::Code(3)), &[])
                .expect("it listens");
            far
        });
        let (to, mut parts) = mpsc::channel(1);
        let told = async {
            let cause = running.written(&to).await;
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
        assert_eq!(tokio::join!(told, counted), (ExitCause::Code(3), 300_000));
        drop(program.join());
    }

    #[test]
    fn a_program_beside_a_task_is_described_as_the_task_is_but_for_what_was_said() {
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
        let program = |user: &str| match asked(request(user)) {
            Ok((Request::Exec(spec), _)) => spec.program,
            other => panic!("{other:?}"),
        };
        let spec = program("");
        assert_eq!(spec.argv, ["sh", "-c", "true"]);
        assert_eq!(
            spec.env,
            [("A".into(), "1".into()), ("B".to_owned(), "2".to_owned())]
        );
        assert_eq!((&*spec.user, &*spec.workdir), ("app", "/srv"));
        assert!(spec.secrets.is_empty());
        assert_eq!(program("0").user, "0");
        let without = wire::ExecRequest {
            image: None,
            ..request("")
        };
        assert!(asked(without).is_err());
    }
}
