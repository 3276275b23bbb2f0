//! Relays an exec stream between a user and a worker. The manager does not inspect the data, and
//! backpressure applies end to end.

use std::future::ready;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bulkhead_proto::mount::may_use;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::node_operation::Operation;
use bulkhead_proto::wire::{
    ExecCommand, ExecInput, ExecOutput, ExecRequest, Kind, Node, NodeOperation, Task, TrustMetadataFile,
    Volume, VolumeMount, session_down::Message as Down,
};
use bulkhead_proto::{Code, NodeId, limits};
use bulkhead_raft::state::{ObjectKey, State};
use bulkhead_trust::{SignedContent, is_foreign_volume, path};
use futures::stream::{BoxStream, pending};
use futures::{Stream, StreamExt as _};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Status, Streaming};

use super::WorkerSessionTable;
use super::assignments::{image_for_node, to_assigned_task};
use super::secrets::load_value;
use super::trust_metadata::files_for;
use crate::keys::key_ring::KeyRing;

/// Time within which a worker must open the stream for an exec that this manager has requested.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which the output of a command is discarded after its client has left.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The target of an exec or copy.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ExecTarget<'a> {
    /// A running task.
    Task(&'a Task),
    /// A volume that exists on a node.
    Volume(&'a Volume),
}

impl<'a> ExecTarget<'a> {
    /// Returns the stack that owns the task or volume, or an empty string if it belongs to no stack.
    pub(crate) fn stack(self, state: &'a State) -> &'a str {
        match self {
            ExecTarget::Task(task) => {
                crate::queries::newest_spec_of(state, task).map_or("", |spec| &spec.stack)
            }
            ExecTarget::Volume(volume) => &volume.stack,
        }
    }

    /// Returns the id of the node that hosts the target.
    pub(crate) fn node_id(&self) -> &[u8] {
        match self {
            ExecTarget::Task(task) => &task.node_id,
            ExecTarget::Volume(volume) => &volume.node_id,
        }
    }
}

/// Input stream of a command.
pub type ExecInputStream = BoxStream<'static, ExecInput>;
/// Output stream of a command.
pub type ExecOutputStream = BoxStream<'static, Result<ExecOutput, Status>>;

/// The input of a command as it arrives from a user, from another manager, or from the volume mover.
pub(crate) trait ExecInputSource: Stream<Item = Result<ExecInput, Status>> + Send + 'static {}

impl<T: Stream<Item = Result<ExecInput, Status>> + Send + 'static> ExecInputSource for T {}

/// A user's exec stream that is waiting for the worker's stream.
pub(crate) struct PendingExec {
    node: NodeId,
    input: ExecInputStream,
    output: oneshot::Sender<ExecOutputStream>,
}

/// Builds the request to the worker. Returns `None` if the task's spec or image, or the volume's key, is
/// unavailable.
fn build_request(
    state: &State,
    ring: &KeyRing,
    target: ExecTarget<'_>,
    command: ExecCommand,
) -> Option<ExecRequest> {
    let task = match target {
        ExecTarget::Task(task) => task,
        ExecTarget::Volume(volume) => {
            let original = state.all::<Volume>().find(|other| other.id == volume.replaces);
            let name = &original.unwrap_or(volume).name;
            return Some(ExecRequest {
                volume_name: name.clone(),
                volume_definition: definition_that_allows_writes(state, name),
                trust_files: files_for_archive(state, name, &volume.node_id, &command).unwrap_or_default(),
                volume_id: volume.id.clone(),
                volume_bytes: volume.size_bytes,
                volume_has_data: volume.has_data,
                volume_is_replicated: volume.replication.is_some()
                    || crate::volumes::replicated::awaits_record(state, volume),
                volume_key: match volume.size_bytes {
                    0 => None,
                    _ => Some(load_value(
                        state,
                        ring,
                        ObjectKey::parse(Kind::Secret, &volume.secret_id)?,
                    )?),
                },
                command: Some(command),
                ..Default::default()
            });
        }
    };
    let assigned = to_assigned_task(state, task)?;
    let image = image_for_node(state, &task.node_id, assigned.spec.as_ref()?)?;
    Some(ExecRequest {
        image: Some(image.clone()),
        task: Some(assigned),
        command: Some(command),
        ..Default::default()
    })
}

/// Returns the metadata with which a worker verifies the signed archive that `command` copies into the volume `name`.
fn files_for_archive(
    state: &State,
    name: &str,
    node_id: &[u8],
    command: &ExecCommand,
) -> Option<Vec<TrustMetadataFile>> {
    let archive = command.copy.as_ref()?.signed_archive.as_ref()?;
    if archive.stack.len() > limits::MAX_NAME_CHARS {
        return None;
    }
    let content = SignedContent::of_volume_import(archive, name, NodeId::try_from(node_id).ok()?)?;
    let mut paths = vec![content.path];
    if is_foreign_volume(&archive.stack, name) {
        paths.push(path::volume_access(&archive.stack, name));
    }
    Some(files_for(state, &paths))
}

/// Returns the signed definition of a service that writes to the volume `name` and allows exec. A worker
/// needs it before it copies files into the volume. The result is empty if there is no such service.
pub(crate) fn definition_that_allows_writes(state: &State, name: &str) -> Vec<u8> {
    let writes = |mount: &VolumeMount| !mount.read_only && may_use(mount, name);
    let mut specs = state.services().filter_map(current_spec);
    let spec =
        specs.find(|spec| spec.allow_exec && !spec.definition.is_empty() && spec.volumes.iter().any(writes));
    spec.map(|spec| spec.definition.clone()).unwrap_or_default()
}

impl WorkerSessionTable {
    /// Asks a worker to run a command in a task, or to copy files of a volume. Dropping the output closes the
    /// input and terminates the command.
    ///
    /// # Errors
    /// Fails if the worker has no session with this manager or does not respond, or if the stack has too many
    /// commands running on that worker.
    pub(crate) async fn exec(
        &self,
        (state, ring): (&State, &KeyRing),
        target: ExecTarget<'_>,
        command: ExecCommand,
        input: impl ExecInputSource,
    ) -> Result<ExecOutputStream, Status> {
        let node = NodeId::try_from(target.node_id()).map_err(|_| worker_unreachable())?;
        let permit = self.admit_exec(node, target.stack(state))?;
        let copy_permit = match target {
            ExecTarget::Task(_) => None,
            ExecTarget::Volume(volume) => {
                let worker = state.by_id::<Node>(&volume.node_id);
                let description = worker.and_then(|worker| worker.description.as_ref());
                let memory_bytes = description.map_or(0, |description| description.memory_bytes);
                self.admit_copy(node, &volume.stack, memory_bytes)?
            }
        };
        let request = build_request(state, ring, target, command).ok_or_else(worker_unreachable)?;
        let output = self.request_stream(node, request, input).await;
        Ok(with_guard(
            output.ok_or_else(worker_unreachable)?,
            (permit, copy_permit),
        ))
    }

    /// Asks a worker to pass an operation to its `bulkhead-init`. Returns `None` if the worker has no session with this
    /// manager or does not respond.
    pub(crate) async fn operate_node(&self, node: NodeId, operation: Operation) -> Option<ExecOutputStream> {
        let request = ExecRequest {
            node_operation: Some(NodeOperation {
                operation: Some(operation),
            }),
            ..Default::default()
        };
        self.request_stream(node, request, pending()).await
    }

    /// Sends a request to a worker, and waits until the worker has opened the stream for it.
    async fn request_stream(
        &self,
        node: NodeId,
        request: ExecRequest,
        input: impl ExecInputSource,
    ) -> Option<ExecOutputStream> {
        let (input, input_guard) = guarded_input(input);
        let (output, opened) = oneshot::channel();
        let (stream, _stream_guard) = self.allocate_stream();
        self.pending_execs()
            .insert(stream, PendingExec { node, input, output });
        if !self.try_send(node, Down::Exec(ExecRequest { stream, ..request })) {
            return None;
        }
        let output = timeout(STREAM_OPEN_TIMEOUT, opened).await.ok()?.ok()?;
        Some(end_on_drop(output, input_guard))
    }

    /// Connects an output stream that a worker opened to the exec request that is waiting for it. Returns the
    /// stream of the command's input. Returns `None` if this worker was not asked to open the stream.
    pub(crate) fn attach_exec(
        &self,
        node: NodeId,
        stream: u64,
        output: Streaming<ExecOutput>,
    ) -> Option<ExecInputStream> {
        let mut all = self.pending_execs();
        all.get(&stream).filter(|pending| pending.node == node)?;
        let pending = all.remove(&stream)?;
        let output = output.map(|part| part.map_err(|_| connection_lost()));
        pending.output.send(output.boxed()).ok()?; // the user has disconnected
        Some(pending.input)
    }
}

/// Forwards a user's exec input until the returned guard is dropped. The caller stores the guard in the
/// response stream, which is closed when the user loses access. Input then stops, even if the user
/// keeps the request stream open.
pub(crate) fn guarded_input(from: impl ExecInputSource) -> (ExecInputStream, DropGuard) {
    let cancel = CancellationToken::new();
    let until_error = from.scan((), |(), input| ready(input.ok()));
    let inputs = until_error.take_until(cancel.clone().cancelled_owned());
    (inputs.boxed(), cancel.drop_guard())
}

/// Returns a command's output, which ends the command when it is dropped. `input_guard` comes from [`guarded_input`].
pub(super) fn end_on_drop(output: ExecOutputStream, input_guard: DropGuard) -> ExecOutputStream {
    with_guard(DrainedOutput(Some(output)), input_guard)
}

/// A command's output, whose rest is discarded when it is dropped. The worker ends the command when it reaches the end of
/// the input, and a command that is blocked on its output never reads that far.
struct DrainedOutput(Option<ExecOutputStream>);

impl Stream for DrainedOutput {
    type Item = Result<ExecOutput, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = self
            .0
            .as_mut()
            .map_or(Poll::Ready(None), |output| output.poll_next_unpin(cx));
        if matches!(next, Poll::Ready(None)) {
            self.0 = None;
        }
        next
    }
}

impl Drop for DrainedOutput {
    fn drop(&mut self) {
        if let (Some(output), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            // The task ends with the worker's stream, or at the timeout.
            runtime.spawn(async move { timeout(DRAIN_TIMEOUT, output.for_each(|_| ready(()))).await });
        }
    }
}

/// Returns a stream that holds `guard` until it is dropped.
pub(crate) fn with_guard<T>(
    stream: impl Stream<Item = T> + Send + 'static,
    guard: impl Send + 'static,
) -> BoxStream<'static, T> {
    let guarded = stream.map(move |part| {
        let _until_it_is_dropped = &guard;
        part
    });
    guarded.boxed()
}

/// Returns the error for a worker stream that closed without an exit status.
pub(super) fn connection_lost() -> Status {
    Code::OutcomeUnknown.to_status(
        "the connection to the worker was lost before the command or the copy had ended",
        "check its effects before you retry; `bulkhead node ls` shows whether the node is up",
    )
}

/// Returns the error for a worker that no manager can currently reach.
pub fn worker_unreachable() -> Status {
    Code::NotReady.to_status(
        "the worker that has this task or volume cannot be reached",
        "check its node with `bulkhead task ls` or `bulkhead volume ls`, and try again when `bulkhead node ls` shows it as ready",
    )
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn command_is_not_left_blocked_on_its_output_when_its_client_leaves() {
        let (mut input, input_guard) = guarded_input(pending());
        let (worker, output) = mpsc::channel(1);
        drop(end_on_drop(ReceiverStream::new(output).boxed(), input_guard));
        for _ in 0..10 {
            worker
                .send(Ok(ExecOutput::default()))
                .await
                .expect("the output is read");
        }
        assert!(input.next().await.is_none());
        worker.closed().await;
    }
}
