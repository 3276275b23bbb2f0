//! Starts a command in a task, and interprets how it ended.

use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_input::Message as Up;
use bulkhead_proto::wire::exec_output::Message as Down;
use bulkhead_proto::wire::{ExecEnd, ExecInput, ExecOutput, ExecStart};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use crate::error::{ClientError, Code, from_status};

/// Maximum number of input chunks queued for sending.
const INPUT_QUEUE_LEN: usize = 4;

/// Offset that a shell adds to a signal's number to report that the signal killed a process.
const SIGNAL_EXIT_OFFSET: i32 = 128;

/// The output stream of a command.
pub type ExecOutputStream = tonic::Streaming<ExecOutput>;

/// Starts a command or a copy. Returns the sender for its input and the stream of its output.
pub async fn open(
    connection: &mut ApiConnection,
    subject: &str,
    start: ExecStart,
) -> Result<(mpsc::Sender<ExecInput>, ExecOutputStream), ClientError> {
    let copy = start.command.as_ref().and_then(|command| command.copy.as_ref());
    let effect = match copy.and_then(|copy| copy.way.as_ref()) {
        Some(Way::Out(_)) => RequestSideEffect::Read,
        Some(Way::In(_) | Way::All(_)) | None => RequestSideEffect::Once,
    };
    let start = input_message(Up::Start(start));
    let begin = async |mut control: Control| {
        let (up, parts) = mpsc::channel(INPUT_QUEUE_LEN);
        drop(up.try_send(start.clone())); // the new channel has capacity
        let response = control.exec(ReceiverStream::new(parts)).await?;
        Ok(response.map(|outputs| (up, outputs)))
    };
    connection
        .call(effect, RequestTimeouts::default(), subject, begin)
        .await
}

pub fn input_message(message: Up) -> ExecInput {
    ExecInput {
        message: Some(message),
    }
}

/// Unwraps a message from the command's output stream. Returns `None` at the end of the stream.
pub fn unwrap_output(
    output: Result<Option<ExecOutput>, Status>,
    subject: &str,
) -> Result<Option<Down>, ClientError> {
    let output = output.map_err(|status| from_status(&status, subject))?;
    Ok(output.and_then(|output| output.message))
}

/// Returns the exit code that a shell would report for the command.
pub fn shell_exit_code(end: &ExecEnd, subject: &str) -> Result<u8, ClientError> {
    let signalled = end.signal.map(|signal| SIGNAL_EXIT_OFFSET + signal);
    let code = end.exit_code.or(signalled);
    if let Some(code) = code.and_then(|code| u8::try_from(code).ok()) {
        return Ok(code);
    }
    // The worker reports a denial by the trust policy as `denied: RULE; HINT`.
    if let Some(denial) = end.error.strip_prefix("denied: ") {
        let (rule, help) = denial
            .split_once("; ")
            .unwrap_or((denial, "see 'bulkhead trust status'"));
        return Err(ClientError::new(Code::TrustDenied, subject, rule, help));
    }
    let help = "specify a command that exists in the task's image, by its path or on the image's PATH";
    let (reason, help) = match end.error.as_str() {
        "" => ("the connection closed before the command exited", "try again"),
        reason => (reason, help),
    };
    Err(ClientError::new(Code::NotExecuted, subject, reason, help))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_exits_with_the_exit_code_of_the_remote_command() {
        let end = |exit_code, signal, error: &str| ExecEnd {
            exit_code,
            signal,
            error: error.into(),
        };
        assert_eq!(shell_exit_code(&end(Some(0), None, ""), "x"), Ok(0));
        assert_eq!(shell_exit_code(&end(Some(7), None, ""), "x"), Ok(7));
        assert_eq!(shell_exit_code(&end(None, Some(15), ""), "x"), Ok(143));
        let error = shell_exit_code(&end(None, None, "no such file"), "x").expect_err("it never ran");
        assert_eq!(
            (error.code(), error.reason()),
            (Code::NotExecuted, "no such file")
        );
        assert!(shell_exit_code(&end(None, None, ""), "x").is_err());
        let error = shell_exit_code(&end(None, None, "denied: rule; hint"), "x").expect_err("denied");
        assert_eq!(
            (error.code(), error.reason(), error.help()),
            (Code::TrustDenied, "rule", "hint")
        );
    }
}
