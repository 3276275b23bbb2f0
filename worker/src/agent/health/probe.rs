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
use tokio::time::{sleep, timeout};

/// Maximum number of bytes kept from the end of a command's output, as in Docker.
const MAX_OUTPUT_BYTES: usize = 4_096;
/// Maximum length of an HTTP status line, in bytes.
const MAX_STATUS_LINE_BYTES: u64 = 1_024;
/// The delay before a health check is repeated if it failed while the task was paused.
const PAUSED_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Runs one health check against a task. A paused task cannot respond, so a failed check is repeated if the task was
/// paused meanwhile. `paused_ms` is the total time for which the launcher had paused the task before this call.
pub(in crate::agent) async fn run_probe(
    runtime: &LauncherClient,
    check: HealthCheckConfig,
    assignment: &TaskAssignment,
    image: &AssignedImage,
    mut paused_ms: u64,
) -> Result<(), HealthCheckFailure> {
    let id = launcher_task_id(assignment.task);
    loop {
        let Err(failure) = probe_once(runtime, check.clone(), assignment, image).await else {
            return Ok(());
        };
        // Only a task with a volume is ever paused.
        if assignment.spec.volumes.is_empty() && image.config.volumes.is_empty() {
            return Err(failure);
        }
        let tasks = runtime.tasks().await.map_err(|error| error.to_string())?;
        match tasks.into_iter().find(|status| status.task == id) {
            Some(status) if status.paused_ms > paused_ms => paused_ms = status.paused_ms,
            _ => return Err(failure),
        }
        sleep(PAUSED_RETRY_DELAY).await;
    }
}

async fn probe_once(
    runtime: &LauncherClient,
    check: HealthCheckConfig,
    assignment: &TaskAssignment,
    image: &AssignedImage,
) -> Result<(), HealthCheckFailure> {
    let task = assignment.task;
    let probe = async {
        match check.probe {
            HealthProbe::Command(command) => run_command(runtime, command, assignment, image).await,
            HealthProbe::Http(HttpCheck { port, path }) => Ok(http_get(runtime, task, port, &path).await?),
            HealthProbe::Tcp(port) => match connect_to_task(runtime, task, port).await {
                Ok(_connected) => Ok(()),
                Err(error) => Err(format!("port {port}: {error}").into()),
            },
        }
    };
    let timed_out = |_| Err(format!("timed out after {} ms", check.timeout.as_millis()).into());
    timeout(check.timeout, probe).await.unwrap_or_else(timed_out)
}

async fn connect_to_task(runtime: &LauncherClient, task: TaskId, port: u32) -> io::Result<TcpStream> {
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
    use super::parse_status_code;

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
