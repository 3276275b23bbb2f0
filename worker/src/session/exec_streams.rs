//! Serves a manager's requests to execute commands in tasks. The worker opens a separate stream for each
//! command, and kills the process when its stream closes.

use crate::agent::exec::{self, ExecError, ExecInput, ExecProcess, exec_output};
use crate::agent::trust::WorkerTrustStore;
use bulkhead_launcher_client::LauncherClient;
use bulkhead_launcher_protocol::message::ExitCause;
use bulkhead_platform::environment::Clock;
use bulkhead_proto::wire;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::exec_input::Message as Down;
use bulkhead_proto::wire::exec_output::Message as Up;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

/// Maximum number of concurrent exec commands per node.
const MAX_EXECS: usize = 64;
/// Capacity of the output queue. A slow reader applies backpressure only to the process.
const OUTPUT_QUEUE_CAPACITY: usize = 4;

/// Executes a command for the manager on this channel. `others` is the number of commands that are already
/// running.
pub(super) async fn serve(
    request: wire::ExecRequest,
    others: usize,
    runtime: LauncherClient,
    trust: WorkerTrustStore,
    clock: Arc<dyn Clock>,
    manager: Channel,
) -> Result<(), tonic::Status> {
    let mut client = DispatcherClient::new(manager);
    let (up, parts) = mpsc::channel(OUTPUT_QUEUE_CAPACITY);
    drop(up.try_send(exec_output(Up::Stream(request.stream)))); // the channel is empty
    let mut input = client.serve_exec(ReceiverStream::new(parts)).await?.into_inner();
    let started = async {
        if others >= MAX_EXECS {
            return Err(ExecError::TooMany(MAX_EXECS));
        }
        if let Err(denial) = trust.check_exec(&request, clock.now_ms()) {
            tracing::warn!(target: "audit", %denial, "denied an exec or cp request");
            return Err(ExecError::Denied(denial));
        }
        Ok(exec::start(&runtime, exec::launcher_request(request)?).await?)
    };
    let end = match started.await {
        Ok((to, exec_process)) => relay_io(to, &exec_process, &up, &mut input).await,
        Err(error) => Some(wire::ExecEnd {
            error: error.to_string(),
            ..Default::default()
        }),
    };
    if let Some(end) = end {
        drop(up.send(exec_output(Up::End(end))).await); // the client may have disconnected
    }
    drop(up);
    // Dropping the response stream early would cancel the RPC and discard output that the manager has not
    // read yet.
    while let Ok(Some(_)) = input.message().await {}
    Ok(())
}

/// Relays the process's input and output until it exits or the stream closes.
async fn relay_io(
    mut stdin: ExecInput,
    process: &ExecProcess,
    up: &mpsc::Sender<wire::ExecOutput>,
    input: &mut Streaming<wire::ExecInput>,
) -> Option<wire::ExecEnd> {
    let feed_input = async {
        while let Ok(Some(message)) = input.message().await {
            match message.message {
                Some(Down::Data(bytes)) => stdin.write(&bytes).await,
                Some(Down::EndOfInput(_)) => stdin.close(),
                Some(Down::Resize(size)) => stdin.resize(&size),
                Some(Down::Start(_)) | None => {}
            }
        }
    };
    tokio::select! {
        biased;
        () = up.closed() => None,
        cause = process.forward_output(up) => Some(exec_end(&cause)),
        () = feed_input => None,
    }
}

fn exec_end(cause: &ExitCause) -> wire::ExecEnd {
    let mut end = wire::ExecEnd::default();
    match cause {
        ExitCause::Code(code) => end.exit_code = Some(*code),
        ExitCause::Signal(signal) => end.signal = Some(*signal),
        ExitCause::Lost => end.error = "the exit status is unknown".into(),
    }
    end
}
