//! Serves a manager's requests to execute commands in tasks. The worker opens a separate stream for each
//! command, and kills the process when its stream closes. Operations on the node itself use the same kind of stream.

use super::volume_copies::VolumeCopies;
use crate::agent::UsedVolumes;
use crate::agent::exec::{self, ExecError, ExecInput, ExecProcess, exec_output};
use crate::agent::trust::{SignedImport, WorkerTrustStore};
use bulkhead_launcher_client::LauncherClient;
use bulkhead_launcher_protocol::message::ExitCause;
use bulkhead_platform::environment::Clock;
use bulkhead_platform::fair_share::{BudgetLease, SharedBudget};
use bulkhead_platform::init_client::InitClient;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::exec_input::Message as Down;
use bulkhead_proto::wire::exec_output::Message as Up;
use bulkhead_proto::{VolumeId, wire};
use futures::StreamExt as _;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

/// Maximum number of concurrent exec commands per node.
const MAX_EXECS: usize = 64;
/// Number of further streams for operations on the node, so that commands in tasks cannot lock an administrator out.
const RESERVED_NODE_OPERATIONS: usize = 8;
/// Capacity of the output queue. A slow reader applies backpressure only to the process.
const OUTPUT_QUEUE_CAPACITY: usize = 4;

/// What the commands and copies on this node hold. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct RunningExecs {
    copies: VolumeCopies,
    stack_shares: SharedBudget,
    used_volumes: UsedVolumes,
}

impl RunningExecs {
    pub(super) fn new(used_volumes: UsedVolumes) -> Self {
        Self {
            copies: VolumeCopies::default(),
            stack_shares: SharedBudget::new(MAX_EXECS),
            used_volumes,
        }
    }

    /// Counts a command in a task toward the share of the task's stack, if it has one. Managers apply the same share, but a
    /// command can outlive its stream there, because the end of the stream waits behind the input that it has not read.
    fn admit(&self, request: &wire::ExecRequest) -> Result<Option<BudgetLease>, ExecError> {
        let spec = request.task.as_ref().and_then(|task| task.spec.as_ref());
        let Some(spec) = spec.filter(|spec| !spec.stack.is_empty()) else {
            return Ok(None);
        };
        let lease = self.stack_shares.try_acquire(&spec.stack);
        lease.map(Some).ok_or(ExecError::ShareUsed)
    }
}

/// Executes a command for the manager on this channel. `others` is the number of commands that are already
/// running.
pub(super) async fn serve(
    request: wire::ExecRequest,
    others: usize,
    running: RunningExecs,
    runtime: LauncherClient,
    trust: WorkerTrustStore,
    clock: Arc<dyn Clock>,
    manager: Channel,
) -> Result<(), tonic::Status> {
    let (up, mut input) = open(request.stream, manager).await?;
    let imported = imported_volume(&request);
    let started = async {
        if others >= MAX_EXECS {
            return Err(ExecError::TooMany(MAX_EXECS));
        }
        let volume = VolumeId::try_from(&request.volume_id[..]).ok();
        let guard = volume.map(|id| trust.guard_volume_name(id));
        let import = trust.authorize(&request, clock.now_ms()).map_err(|denial| {
            tracing::warn!(target: "audit", %denial, "denied an exec or cp request");
            ExecError::Denied(denial)
        })?;
        let held = (running.admit(&request)?, running.copies.begin(&request)?, guard);
        exec::await_promotion(&runtime, &request).await?;
        let (to, process) = exec::start(&runtime, exec::launcher_request(request)?).await?;
        Ok((to, process, held, import))
    };
    let end = match started.await {
        // The copy ends before the client learns the result, so that the client can start the next one at once.
        Ok((to, exec_process, _held, mut import)) => {
            let end = relay_io(to, &exec_process, &up, &mut input, &mut import).await;
            match (end, &mut import) {
                (Some(end), Some(import)) if end.exit_code == Some(0) => {
                    Some(verify_import(&trust, import, &mut input).await.unwrap_or(end))
                }
                (end, _) => end,
            }
        }
        Err(error) => Some(wire::ExecEnd {
            error: error.to_string(),
            ..Default::default()
        }),
    };
    if let Some(volume) = &imported
        && end.as_ref().is_some_and(|end| end.exit_code == Some(0))
    {
        running.used_volumes.record_import(volume);
    }
    close(up, input, end).await;
    Ok(())
}

/// Returns the volume into which `request` copies files, if there is one.
fn imported_volume(request: &wire::ExecRequest) -> Option<wire::HeldVolume> {
    let way = request.command.as_ref()?.copy.as_ref()?.way.as_ref()?;
    (!request.volume_id.is_empty() && !matches!(way, Way::Out(_))).then(|| wire::HeldVolume {
        id: request.volume_id.clone(),
        name: request.volume_name.clone(),
        has_size: request.volume_bytes > 0,
    })
}

/// Verifies the archive of an import whose extraction has succeeded. Returns the failure to report, if there is one.
async fn verify_import(
    trust: &WorkerTrustStore,
    import: &mut SignedImport,
    input: &mut Streaming<wire::ExecInput>,
) -> Option<wire::ExecEnd> {
    // The extraction ends before the padding of the archive.
    while !import.has_ended()
        && let Ok(Some(message)) = input.message().await
    {
        import.receive(&message);
    }
    let denial = trust.finish_import(import).err()?;
    tracing::warn!(target: "audit", %denial, "denied an import into a volume");
    Some(wire::ExecEnd {
        error: denial.message(),
        ..Default::default()
    })
}

/// Passes an operation on this node to `bulkhead-init`. The trust level does not restrict these operations, because they run
/// no code and change no data.
pub(super) async fn serve_node_operation(
    stream: u64,
    operation: wire::NodeOperation,
    others: usize,
    init: Option<InitClient>,
    manager: Channel,
) -> Result<(), tonic::Status> {
    let (up, mut input) = open(stream, manager).await?;
    let relay = async {
        let init = init.ok_or("this worker does not run under bulkhead-init")?;
        let operation = operation
            .operation
            .ok_or("this worker does not know the operation")?;
        if others >= MAX_EXECS + RESERVED_NODE_OPERATIONS {
            return Err("too many operations are running on this node");
        }
        let mut output = init.execute(operation).await;
        while let Some(part) = output.next().await
            && up.send(part).await.is_ok()
        {}
        Ok(())
    };
    let denial = tokio::select! {
        biased;
        relayed = relay => relayed.err(),
        () = drain(&mut input) => None,
    };
    let end = denial.map(|reason| wire::ExecEnd {
        error: reason.to_owned(),
        ..Default::default()
    });
    close(up, input, end).await;
    Ok(())
}

/// Opens the stream that a manager has requested. Returns the sender of the output, and the input.
async fn open(
    stream: u64,
    manager: Channel,
) -> Result<(mpsc::Sender<wire::ExecOutput>, Streaming<wire::ExecInput>), tonic::Status> {
    let mut client = DispatcherClient::new(manager);
    let (up, parts) = mpsc::channel(OUTPUT_QUEUE_CAPACITY);
    drop(up.try_send(exec_output(Up::Stream(stream)))); // the channel is empty
    let input = client.serve_exec(ReceiverStream::new(parts)).await?.into_inner();
    Ok((up, input))
}

/// Sends the last message, if there is one, and waits until the manager closes the stream.
async fn close(
    up: mpsc::Sender<wire::ExecOutput>,
    mut input: Streaming<wire::ExecInput>,
    end: Option<wire::ExecEnd>,
) {
    if let Some(end) = end {
        drop(up.send(exec_output(Up::End(end))).await); // the client may have disconnected
    }
    drop(up);
    // Dropping the response stream early would cancel the RPC and discard output that the manager has not
    // read yet.
    drain(&mut input).await;
}

async fn drain(input: &mut Streaming<wire::ExecInput>) {
    while let Ok(Some(_)) = input.message().await {}
}

/// Relays the process's input and output until it exits or the stream closes.
async fn relay_io(
    mut stdin: ExecInput,
    process: &ExecProcess,
    up: &mpsc::Sender<wire::ExecOutput>,
    input: &mut Streaming<wire::ExecInput>,
    import: &mut Option<SignedImport>,
) -> Option<wire::ExecEnd> {
    let feed_input = async {
        while let Ok(Some(message)) = input.message().await {
            if let Some(import) = import.as_mut() {
                import.receive(&message);
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_one_stack_leave_room_for_those_of_another() {
        let running = RunningExecs::new(UsedVolumes::new(std::path::Path::new("unused")));
        let admit = |stack: &str| {
            let mut request = wire::ExecRequest::default();
            let task = request.task.get_or_insert_default();
            task.spec.get_or_insert_default().stack = stack.into();
            running.admit(&request)
        };
        let held = Vec::from_iter((0..MAX_EXECS).map_while(|_| admit("shop").ok()));
        assert!(held.len() < MAX_EXECS / 2);
        assert!(admit("billing").is_ok() && admit("").is_ok());
        drop(held);
        assert!(admit("shop").is_ok());
    }
}
