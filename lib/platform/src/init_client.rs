//! A client of the socket of `bulkhead-init`, for a manager or a worker that runs in the OS image.
//!
//! The client converts between init's JSON lines and the cluster's messages. It does not authorize anything: the manager
//! that received an operation from a user has done that.

use std::future::ready;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bulkhead_os_protocol::control::{
    BootReport, EncodedGrant, InitRequest, InitResponse, MAX_LINE_BYTES, SOCKET_VARIABLE,
};
use bulkhead_proto::ids::ParseDigestError;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::exec_output::Message;
use bulkhead_proto::wire::node_operation::Operation;
use bulkhead_proto::{Digest, wire};
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use prost::Message as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};

use crate::error::error_chain;

/// Time limit for a request that has a single response. It is generous, because an emulated machine is slow.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a request to init failed.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The request could not be sent.
    #[error("cannot reach bulkhead-init at {0}, the path in {SOCKET_VARIABLE}")]
    Connect(PathBuf, #[source] io::Error),
    /// A response could not be read, or is too long.
    #[error("cannot read the response of bulkhead-init")]
    Read(#[from] LinesCodecError),
    /// A line is not a message of the protocol.
    #[error("bulkhead-init sent a malformed response")]
    Malformed(#[from] serde_json::Error),
    /// The boot report has a malformed image digest.
    #[error("bulkhead-init reported a malformed image digest")]
    Digest(#[from] ParseDigestError),
    /// The response is missing, or belongs to another kind of request.
    #[error("bulkhead-init did not send the expected response")]
    Unexpected,
    /// The connection ended before the last log line.
    #[error(
        "the logs are incomplete, because bulkhead-init closed the connection; if a pager or a pipe stalls them, redirect them to a file"
    )]
    Truncated,
    /// No response arrived in time.
    #[error("bulkhead-init did not respond within {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    /// Init responded with an error.
    #[error("bulkhead-init rejected the request: {0}")]
    Rejected(String),
}

/// A handle to the `bulkhead-init` of this machine. Each request opens its own connection.
#[derive(Debug, Clone)]
pub struct InitClient {
    socket: Arc<Path>,
    boot_report: Arc<wire::OsReport>,
}

impl InitClient {
    /// Connects to the socket that init has named in the environment. Returns `None` if the daemon does not run under init.
    ///
    /// # Errors
    /// Fails if init does not return its boot report. The daemon must then exit, because a node without a report could hide
    /// a failed check or a revoked image.
    pub async fn from_environment() -> Result<Option<Self>, InitError> {
        match std::env::var_os(SOCKET_VARIABLE) {
            Some(socket) => Self::connect(Path::new(&socket)).await.map(Some),
            None => Ok(None),
        }
    }

    async fn connect(socket: &Path) -> Result<Self, InitError> {
        Ok(Self {
            boot_report: Arc::new(request_report(socket, &InitRequest::Report).await?),
            socket: socket.into(),
        })
    }

    /// Returns the image that the machine has booted, and the results of the checks at boot.
    pub fn boot_report(&self) -> wire::OsReport {
        wire::OsReport::clone(&self.boot_report)
    }

    /// Replaces the grant with which the machine serves its logs and checks directly.
    ///
    /// # Errors
    /// Fails if the previous grant may still be in use.
    pub async fn store_grant(&self, grant: String) -> Result<(), InitError> {
        request_one(&self.socket, &InitRequest::StoreGrant(EncodedGrant(grant.into())))
            .await
            .map(drop)
    }

    /// Tells init why the node cannot join and what to do. Init repeats that on the console.
    pub async fn report_join_failure(&self, reason: &str, hint: &str) {
        let request = InitRequest::JoinFailed(format!("{reason}; {hint}"));
        drop(request_one(&self.socket, &request).await); // the daemon's log has the reason too
    }

    /// Passes an operation to init, and returns its output. The last message is an `ExecEnd`, which has the exit code 0 or
    /// an error. Dropping the stream closes the connection.
    pub async fn execute(&self, operation: Operation) -> BoxStream<'static, wire::ExecOutput> {
        let output = self.start(operation).await;
        let output = output.unwrap_or_else(|error| stream::iter([Err(error)]).boxed());
        let messages = stream::unfold(Some(output), |output| async {
            let mut output = output?;
            let mut end = wire::ExecEnd::default();
            match output.next().await {
                Some(Ok(bytes)) => return Some((Message::Output(bytes), Some(output))),
                Some(Err(error)) => end.error = error_chain(&error),
                None => end.exit_code = Some(0),
            }
            Some((Message::End(end), None))
        });
        messages
            .map(|message| wire::ExecOutput {
                message: Some(message),
            })
            .boxed()
    }

    async fn start(
        &self,
        operation: Operation,
    ) -> Result<BoxStream<'static, Result<Vec<u8>, InitError>>, InitError> {
        match operation {
            Operation::Logs(wire::NodeLogsOptions {
                follow,
                tail,
                sources,
            }) => {
                let responses = send(
                    &self.socket,
                    &InitRequest::Logs {
                        follow,
                        tail,
                        sources,
                    },
                )
                .await?;
                let lines = responses
                    .chain(stream::iter([Err(InitError::Truncated)]))
                    .take_while(|response| ready(!matches!(response, Ok(InitResponse::LogsEnd))))
                    .map(|response| format_log_line(response?));
                Ok(lines.boxed())
            }
            Operation::Diagnose(_) => {
                let report = request_report(&self.socket, &InitRequest::Diagnose).await?;
                Ok(stream::iter([Ok(report.encode_to_vec())]).boxed())
            }
            Operation::Reboot(_) => match request_one(&self.socket, &InitRequest::Reboot).await? {
                InitResponse::Accepted => Ok(stream::empty().boxed()),
                InitResponse::Report(_)
                | InitResponse::Log { .. }
                | InitResponse::LogsEnd
                | InitResponse::Error(_) => Err(InitError::Unexpected),
            },
        }
    }
}

/// Sends a request, and returns the responses. An error response becomes [`InitError::Rejected`].
async fn send(
    socket: &Path,
    request: &InitRequest,
) -> Result<BoxStream<'static, Result<InitResponse, InitError>>, InitError> {
    let line = serde_json::to_string(request)? + "\n";
    let failed = |error| InitError::Connect(socket.to_owned(), error);
    let mut connection = UnixStream::connect(socket).await.map_err(failed)?;
    connection.write_all(line.as_bytes()).await.map_err(failed)?;
    let lines = FramedRead::new(connection, LinesCodec::new_with_max_length(MAX_LINE_BYTES));
    Ok(lines.map(|line| parse_response(&line?)).boxed())
}

fn parse_response(line: &str) -> Result<InitResponse, InitError> {
    let response = serde_json::from_str(line)?;
    if let InitResponse::Error(reason) = response {
        return Err(InitError::Rejected(reason));
    }
    Ok(response)
}

async fn request_one(socket: &Path, request: &InitRequest) -> Result<InitResponse, InitError> {
    let response = async {
        send(socket, request)
            .await?
            .next()
            .await
            .ok_or(InitError::Unexpected)?
    };
    timeout(RESPONSE_TIMEOUT, response)
        .await
        .map_err(|_| InitError::Timeout)?
}

async fn request_report(socket: &Path, request: &InitRequest) -> Result<wire::OsReport, InitError> {
    let InitResponse::Report(report) = request_one(socket, request).await? else {
        return Err(InitError::Unexpected);
    };
    report_to_wire(report)
}

fn report_to_wire(report: BootReport) -> Result<wire::OsReport, InitError> {
    let image = match report.image_digest.as_str() {
        "" => None,
        digest => Some(wire::OsImage {
            digest: digest.parse::<Digest>()?.as_bytes().to_vec(),
            name: report.image_name,
        }),
    };
    let checks = report.checks.into_iter().map(|check| wire::OsCheck {
        name: check.name,
        expected: check.expected,
        actual: check.actual,
        passed: check.passed,
    });
    Ok(wire::OsReport {
        image,
        checks: checks.collect(),
        booted_at: report.booted_at,
    })
}

/// Formats a log line as `TIME SOURCE: TEXT`. The text is escaped, so that one source cannot forge a line of another.
fn format_log_line(response: InitResponse) -> Result<Vec<u8>, InitError> {
    let InitResponse::Log { at, source, text } = response else {
        return Err(InitError::Unexpected);
    };
    let time = jiff::Timestamp::from_millisecond(at).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
    Ok((printable(&format!("{time:.3} {source}: {text}")) + "\n").into_bytes())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    fn report(digest: &str) -> String {
        format!(r#"{{"report":{{"image_name":"demo","image_digest":"{digest}","booted_at":7,"checks":[]}}}}"#)
            + "\n"
    }

    /// Runs `client` with the path of a socket that answers each connection with the next of `responses`.
    async fn with_responses<T>(responses: &[String], client: impl AsyncFnOnce(&Path) -> T) -> T {
        let directory = tempfile::tempdir().expect("a directory");
        let socket = directory.path().join("init.sock");
        let listener = UnixListener::bind(&socket).expect("the path is free");
        let server = async {
            for response in responses {
                let mut connection = BufReader::new(listener.accept().await.expect("a client").0);
                connection.read_line(&mut String::new()).await.expect("a request");
                drop(connection.write_all(response.as_bytes()).await); // the client stops reading a line that is too long
            }
        };
        tokio::join!(server, client(&socket)).1
    }

    #[tokio::test]
    async fn boot_report_has_the_digest_of_the_image() {
        let digest = Digest::of(b"image");
        let client = with_responses(&[report(&digest.to_string())], InitClient::connect).await;
        let image = client.expect("the report is valid").boot_report().image;
        assert_eq!(image.expect("an image").digest, digest.as_bytes());
    }

    #[tokio::test]
    async fn connecting_without_a_valid_boot_report_fails() {
        let too_long = " ".repeat(MAX_LINE_BYTES) + &report("");
        for response in [
            String::new(),
            "\"accepted\"\n".into(),
            "{\n".into(),
            report("sha256:12"),
            too_long,
        ] {
            assert!(with_responses(&[response], InitClient::connect).await.is_err());
        }
        let missing = InitClient::connect(Path::new("/nonexistent/init.sock")).await;
        assert!(matches!(missing, Err(InitError::Connect(..))));
    }

    const LOG_LINE: &str = r#"{"log":{"at":1500,"source":"worker","text":"a\n\u001b[2J"}}"#;

    /// Returns the output of a request for the logs, to which init responds with `response`.
    async fn read_logs(response: String) -> Vec<Message> {
        with_responses(&[report(""), response], async |socket| {
            let client = InitClient::connect(socket).await.expect("the report is valid");
            let output = client.execute(Operation::Logs(Default::default())).await;
            output
                .map(|part| part.message.expect("a message"))
                .collect()
                .await
        })
        .await
    }

    #[tokio::test]
    async fn log_lines_are_escaped_and_an_error_ends_the_output() {
        let output = read_logs(format!("{LOG_LINE}\n{{\"error\":\"busy\"}}\n{LOG_LINE}\n")).await;
        let end = wire::ExecEnd {
            error: "bulkhead-init rejected the request: busy".into(),
            ..Default::default()
        };
        let text = b"1970-01-01T00:00:01.500Z worker: a\\n\\u{1b}[2J\n";
        assert_eq!(output, [Message::Output(text.to_vec()), Message::End(end)]);
    }

    #[tokio::test]
    async fn logs_that_are_cut_off_at_any_byte_fail() {
        let complete = format!("{LOG_LINE}\n{LOG_LINE}\n\"logs_end\"");
        for length in 0..=complete.len() {
            let Some(Message::End(end)) = read_logs(complete[..length].to_owned()).await.pop() else {
                panic!("the output of {length} bytes has no end");
            };
            let is_complete = length == complete.len();
            assert_eq!(end.exit_code, is_complete.then_some(0), "after {length} bytes");
            assert_eq!(end.error.is_empty(), is_complete, "after {length} bytes");
        }
    }
}
