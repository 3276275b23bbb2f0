//! Runs one health check: a command in the task's sandbox, or an HTTP or TCP probe, which needs no tool in the image.

use super::{Check, Probe};
use crate::agent::{Assignment, Image};
use crate::calls::inside::{Client, connect};
use crate::exec;
use crate::runtime::Runtime;
use bulkhead_launcher::message::{ExecSpec, ExitCause, Request};
use bulkhead_proto::TaskId;
use bulkhead_proto::wire::HttpCheck;
use bulkhead_proto::wire::exec_output::Message as Up;
use std::io;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Bytes of what a program wrote that are told, the last ones.
const SAID: usize = 200;
/// Bytes of an answer's first line.
const STATUS_LINE: u64 = 1_024;

/// Asks a task whether it does its work.
pub(in crate::agent) async fn ask(
    runtime: &Runtime,
    check: Check,
    assignment: &Assignment,
    image: &Image,
) -> Result<(), String> {
    let task = assignment.task;
    let asked = async {
        match check.probe {
            Probe::Command(command) => run(runtime, command, assignment, image).await,
            Probe::Http(HttpCheck { port, path }) => get(runtime, task, port, &path).await,
            Probe::Tcp(port) => match reach(runtime, task, port).await {
                Ok(_connected) => Ok(()),
                Err(error) => Err(format!("port {port}: {error}")),
            },
        }
    };
    let late = |_| Err(format!("no answer within {} ms", check.timeout.as_millis()));
    timeout(check.timeout, asked).await.unwrap_or_else(late)
}

async fn reach(runtime: &Runtime, task: TaskId, port: u32) -> io::Result<TcpStream> {
    let port = u16::try_from(port).map_err(io::Error::other)?;
    connect(|| runtime.socket(task, false), task, port, Client::Check).await
}

/// Runs a program beside the task. It is ended where nobody waits for it any more.
async fn run(
    runtime: &Runtime,
    command: Vec<String>,
    assignment: &Assignment,
    image: &Image,
) -> Result<(), String> {
    let mut program = exec::beside(assignment, image)?;
    program.argv = command;
    let request = Request::Exec(Box::new(ExecSpec {
        program,
        terminal: None,
        copy: None,
    }));
    let started = exec::start(runtime, (request, None)).await;
    let (mut input, program) = started.map_err(|error| error.to_string())?;
    input.end();
    let (to, mut parts) = mpsc::channel(1);
    let ended = async move { program.written(&to).await };
    let last = async {
        let mut said = Vec::new();
        while let Some(part) = parts.recv().await {
            if let Some(Up::Output(part) | Up::ErrorOutput(part)) = part.message {
                said.extend(part);
            }
            said.drain(..said.len().saturating_sub(SAID));
        }
        said
    };
    let (cause, said) = tokio::join!(ended, last);
    let how = match cause {
        ExitCause::Code(0) => return Ok(()),
        ExitCause::Code(code) => format!("exit code {code}"),
        ExitCause::Signal(signal) => format!("signal {signal}"),
        ExitCause::Lost => "its exit status is unknown".into(),
    };
    Err(match String::from_utf8_lossy(&said).trim() {
        "" => how,
        said => format!("{how}, {said}"),
    })
}

/// Asks an HTTP server for a page (RFC 9112), and reads the answer's first line.
async fn get(runtime: &Runtime, task: TaskId, port: u32, path: &str) -> Result<(), String> {
    let line = async {
        let mut stream = reach(runtime, task, port).await?;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: localhost:{port}\r\nUser-Agent: bulkhead-health\r\nAccept: */*\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await?;
        let mut line = String::new();
        BufReader::new(stream.take(STATUS_LINE))
            .read_line(&mut line)
            .await?;
        io::Result::Ok(line)
    };
    let line = line.await.map_err(|error| format!("port {port}: {error}"))?;
    match status(&line) {
        Some(200..=399) => Ok(()),
        Some(status) => Err(format!("port {port} answers {path} with {status}")),
        None => Err(format!("port {port} does not speak HTTP")),
    }
}

fn status(line: &str) -> Option<u16> {
    let (version, rest) = line.split_once(' ')?;
    version.strip_prefix("HTTP/1.")?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::status;

    #[test]
    fn the_first_line_has_the_status() {
        for (line, expected) in [
            ("HTTP/1.1 200 OK\r\n", Some(200)),
            ("HTTP/1.0 503\r\n", Some(503)),
            ("SSH-2.0-OpenSSH\r\n", None),
            ("HTTP/1.1 OK", None),
            ("", None),
        ] {
            assert_eq!(status(line), expected, "{line}");
        }
    }
}
