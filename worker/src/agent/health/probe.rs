//! Runs one health check: a command in the task's sandbox, or an HTTP or TCP probe, which needs no tool in the image.

use super::{HealthCheckConfig, HealthCheckFailure, HealthProbe};
use crate::agent::exec;
use crate::agent::{AssignedImage, TaskAssignment};
use bulkhead_launcher_client::{LauncherClient, launcher_task_id};
use bulkhead_launcher_protocol::message::{ExecSpec, ExitCause, Request};
use bulkhead_proto::TaskId;
use bulkhead_proto::wire::HttpCheck;
use bulkhead_proto::wire::exec_output::Message as Up;
use bulkhead_proxy::{ClientKind, connect};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// Maximum number of bytes kept from the end of a command's output, as in Docker.
const MAX_OUTPUT_BYTES: usize = 4_096;
/// Maximum length of an HTTP status line, in bytes.
const MAX_STATUS_LINE_BYTES: u64 = 1_024;
/// The delay before a health check is repeated if it failed while the task was paused, and the minimum extension of its timeout.
const PAUSED_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The time that a task may run while a failed check is repeated. On a nearly full disk, every check overlaps a pause.
const MAX_RETRY_RUN_TIME: Duration = Duration::from_secs(5);

/// Runs one health check against a task. `paused_ms` is the total time for which the launcher had paused the task before
/// this call.
pub(in crate::agent) async fn run_probe(
    runtime: &LauncherClient,
    check: HealthCheckConfig,
    assignment: &TaskAssignment,
    image: &AssignedImage,
    paused_ms: u64,
) -> Result<(), HealthCheckFailure> {
    let probe = || probe_once(runtime, check.probe.clone(), assignment, image);
    let read_paused = || read_paused_time(runtime, assignment, image);
    probe_across_pauses(
        check.timeout,
        Duration::from_millis(paused_ms),
        probe,
        read_paused,
    )
    .await
}

/// Runs `probe` against a task that cannot respond while it is paused. `timeout` counts only the time in which the task runs.
///
/// A pause can also fail a command that has a timeout of its own. A probe that fails during a pause is therefore repeated,
/// until the task has run for [`MAX_RETRY_RUN_TIME`].
async fn probe_across_pauses<P, R>(
    timeout: Duration,
    mut paused: Duration,
    probe: impl Fn() -> P,
    read_paused: impl Fn() -> R,
) -> Result<(), HealthCheckFailure>
where
    P: Future<Output = Result<(), HealthCheckFailure>>,
    R: Future<Output = Duration>,
{
    let mut first_failure = None;
    loop {
        let start = TaskClockReading::now(paused);
        let timed_out = async {
            sleep(timeout).await;
            loop {
                let end = TaskClockReading::now(read_paused().await);
                let left = timeout.saturating_sub(end.run_time_since(start));
                if left.is_zero() {
                    break;
                }
                sleep(left.max(PAUSED_RETRY_DELAY)).await;
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = probe() => outcome,
            () = timed_out => return Err(format!("timed out after {} ms", timeout.as_millis()).into()),
        };
        if outcome.is_ok() {
            return outcome;
        }
        let end = TaskClockReading::now(read_paused().await);
        let retried_for = end.run_time_since(*first_failure.get_or_insert(end));
        if end.paused <= start.paused || retried_for >= MAX_RETRY_RUN_TIME {
            return outcome;
        }
        paused = end.paused;
        sleep(PAUSED_RETRY_DELAY).await;
    }
}

/// A point in time, and the total time for which a task had been paused by then.
#[derive(Debug, Clone, Copy)]
struct TaskClockReading {
    at: Instant,
    paused: Duration,
}

impl TaskClockReading {
    fn now(paused: Duration) -> TaskClockReading {
        let at = Instant::now();
        TaskClockReading { at, paused }
    }

    fn run_time_since(self, earlier: TaskClockReading) -> Duration {
        let paused = self.paused.saturating_sub(earlier.paused);
        self.at.duration_since(earlier.at).saturating_sub(paused)
    }
}

/// Returns the total time for which the launcher has paused a task, or zero if the launcher does not report the task.
async fn read_paused_time(
    runtime: &LauncherClient,
    assignment: &TaskAssignment,
    image: &AssignedImage,
) -> Duration {
    // Only a task with a volume is ever paused.
    if assignment.spec.volumes.is_empty() && image.config.volumes.is_empty() {
        return Duration::ZERO;
    }
    let id = launcher_task_id(assignment.task);
    let tasks = runtime.tasks().await.unwrap_or_default();
    let status = tasks.into_iter().find(|status| status.task == id);
    Duration::from_millis(status.map_or(0, |status| status.paused_ms))
}

async fn probe_once(
    runtime: &LauncherClient,
    probe: HealthProbe,
    assignment: &TaskAssignment,
    image: &AssignedImage,
) -> Result<(), HealthCheckFailure> {
    let task = assignment.task;
    match probe {
        HealthProbe::Command(command) => run_command(runtime, command, assignment, image).await,
        HealthProbe::Http(HttpCheck { port, path }) => Ok(http_get(runtime, task, port, &path).await?),
        HealthProbe::Tcp(port) => match connect_to_task(runtime, task, port).await {
            Ok(_connected) => Ok(()),
            Err(error) => Err(format!("port {port}: {error}").into()),
        },
    }
}

pub(crate) async fn connect_to_task(
    runtime: &LauncherClient,
    task: TaskId,
    port: u32,
) -> io::Result<TcpStream> {
    let port = u16::try_from(port).map_err(io::Error::other)?;
    connect(
        || runtime.socket(task, false),
        task,
        port,
        ClientKind::HealthCheck,
    )
    .await
}

/// Executes a command in the task. The process is killed if this future is dropped.
async fn run_command(
    runtime: &LauncherClient,
    command: Vec<String>,
    assignment: &TaskAssignment,
    image: &AssignedImage,
) -> Result<(), HealthCheckFailure> {
    let mut process = exec::exec_base_spec(assignment, image)?;
    process.argv = command;
    let request = Request::Exec(Box::new(ExecSpec {
        process,
        terminal: None,
        copy: None,
    }));
    let started = exec::start(runtime, (request, None)).await;
    // The error may quote a file that the task has written.
    let (mut input, running) = started.map_err(|error| HealthCheckFailure {
        summary: "the command could not be started".into(),
        output: error.to_string(),
    })?;
    input.close();
    let (to, mut parts) = mpsc::channel(1);
    let exited = async move { running.forward_output(&to).await };
    let last = async {
        let mut output = Vec::new();
        while let Some(part) = parts.recv().await {
            if let Some(Up::Output(part) | Up::ErrorOutput(part)) = part.message {
                output.extend(part);
            }
            output.drain(..output.len().saturating_sub(MAX_OUTPUT_BYTES));
        }
        output
    };
    let (cause, output) = tokio::join!(exited, last);
    let summary = match cause {
        ExitCause::Code(0) => return Ok(()),
        ExitCause::Code(code) => format!("exit code {code}"),
        ExitCause::Signal(signal) => format!("signal {signal}"),
        ExitCause::Lost => "unknown exit status".into(),
    };
    let output = String::from_utf8_lossy(&output).trim().to_owned();
    Err(HealthCheckFailure { summary, output })
}

/// Sends an HTTP GET request (RFC 9112) and checks the status line of the response.
async fn http_get(runtime: &LauncherClient, task: TaskId, port: u32, path: &str) -> Result<(), String> {
    let line = async {
        let mut stream = connect_to_task(runtime, task, port).await?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: localhost:{port}\r\nUser-Agent: bulkhead-health\r\nAccept: */*\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await?;
        let mut line = String::new();
        BufReader::new(stream.take(MAX_STATUS_LINE_BYTES))
            .read_line(&mut line)
            .await?;
        io::Result::Ok(line)
    };
    let line = line.await.map_err(|error| format!("port {port}: {error}"))?;
    // The error becomes the task's status, which must not show a token in the query string.
    let path = path.split_once('?').map_or(path, |(path, _query)| path);
    match parse_status_code(&line) {
        Some(200..=399) => Ok(()),
        Some(status) => Err(format!("GET {path} on port {port} returned status {status}")),
        None => Err(format!("port {port} did not return an HTTP response")),
    }
}

fn parse_status_code(line: &str) -> Option<u16> {
    let (version, rest) = line.split_once(' ')?;
    version.strip_prefix("HTTP/1.")?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;

    const TIMEOUT: Duration = Duration::from_secs(2);
    const HOUR: Duration = Duration::from_secs(3_600);

    /// Checks a task whose probe takes `duration`, and passes if it starts after `fails_for`. `paused` maps the elapsed time
    /// to the time for which the task was paused. Returns the summary of the failure.
    async fn check(
        duration: Duration,
        fails_for: Duration,
        paused: fn(Duration) -> Duration,
    ) -> Result<(), String> {
        let start = Instant::now();
        let probe = || async move {
            let passes = start.elapsed() >= fails_for;
            sleep(duration).await;
            if passes {
                Ok(())
            } else {
                Err(HealthCheckFailure::from("refused".to_owned()))
            }
        };
        let read_paused = || ready(paused(start.elapsed()));
        let checked = probe_across_pauses(TIMEOUT, Duration::ZERO, probe, read_paused);
        let outcome = tokio::time::timeout(2 * HOUR, checked).await;
        outcome
            .expect("the check ends")
            .map_err(|failure| failure.summary)
    }

    #[tokio::test(start_paused = true)]
    async fn failing_task_fails_its_health_check_even_if_it_is_paused_during_every_probe() {
        let pauses: [fn(Duration) -> Duration; 2] = [|_| Duration::ZERO, |elapsed| elapsed * 9 / 10];
        for paused in pauses {
            let refused = check(TIMEOUT / 4, Duration::MAX, paused).await;
            assert_eq!(refused, Err("refused".to_owned()));
            let hung = check(HOUR, Duration::ZERO, paused).await;
            assert_eq!(hung, Err("timed out after 2000 ms".to_owned()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn healthy_task_passes_its_health_check_however_long_it_is_paused() {
        let taking_turns = |elapsed: Duration| elapsed * 9 / 10;
        assert_eq!(check(9 * TIMEOUT, Duration::ZERO, taking_turns).await, Ok(()));
        let copied = |elapsed: Duration| elapsed.min(HOUR);
        assert_eq!(check(HOUR + TIMEOUT / 2, Duration::ZERO, copied).await, Ok(()));
        // The command has a timeout of its own.
        assert_eq!(check(TIMEOUT / 2, HOUR, copied).await, Ok(()));
    }

    #[test]
    fn http_health_check_parses_the_status_code_from_the_status_line() {
        for (line, expected) in [
            ("HTTP/1.1 200 OK\r\n", Some(200)),
            ("HTTP/1.0 503\r\n", Some(503)),
            ("SSH-2.0-OpenSSH\r\n", None),
            ("HTTP/1.1 OK", None),
            ("", None),
        ] {
            assert_eq!(parse_status_code(line), expected, "{line}");
        }
    }
}
