//! Joins the exec stream of an operator with that of a worker. The manager does not read what they carry, and a slow side holds
//! the other one back as if there were one stream.

use std::time::Duration;

use bulkhead_proto::wire::{
    ExecCommand, ExecInput, ExecOutput, ExecRequest, Image, Task, Volume, session_down::Message as Down,
};
use bulkhead_proto::{Code, NodeId};
use bulkhead_raft::state::State;
use futures::stream::{BoxStream, unfold};
use futures::{Stream, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Status, Streaming};

use super::Sessions;
use super::assignments::assigned;
use super::secrets::opened;
use crate::key_ring::KeyRing;

/// A worker opens its stream within this time.
const OPENED: Duration = Duration::from_secs(5);

/// Where a program runs, or whose files are meant.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target<'a> {
    /// A running task.
    Task(&'a Task),
    /// A volume that a node has.
    Volume(&'a Volume),
}

impl Target<'_> {
    /// The node that has it.
    pub(crate) fn node_id(&self) -> &[u8] {
        match self {
            Target::Task(task) => &task.node_id,
            Target::Volume(volume) => &volume.node_id,
        }
    }
}

/// What a program reads.
pub type Inputs = BoxStream<'static, ExecInput>;
/// What a program writes.
pub type Outputs = BoxStream<'static, Result<ExecOutput, Status>>;

/// An operator's side that waits for its worker's.
pub(super) struct Waiting {
    node: NodeId,
    input: Inputs,
    output: oneshot::Sender<Outputs>,
}

/// What to ask of the worker; nothing where a task's service or image is gone.
fn request(state: &State, ring: &KeyRing, target: Target<'_>, command: ExecCommand) -> Option<ExecRequest> {
    let task = match target {
        Target::Task(task) => task,
        Target::Volume(volume) => {
            return Some(ExecRequest {
                volume_id: volume.id.clone(),
                volume_bytes: volume.size_bytes,
                volume_key: match volume.size_bytes {
                    0 => None,
                    _ => Some(opened(state, ring, volume.secret_id.as_slice().try_into().ok()?)?),
                },
                command: Some(command),
                ..Default::default()
            });
        }
    };
    let assigned = assigned(state, task)?;
    let image: &Image = state.by_id(&assigned.spec.as_ref()?.image_id)?;
    Some(ExecRequest {
        image: Some(image.clone()),
        task: Some(assigned),
        command: Some(command),
        ..Default::default()
    })
}

impl Sessions {
    /// Has a worker run a program beside a task, or copy files of a volume. The input ends when the output is dropped, and the program with it.
    ///
    /// # Errors
    /// Where the worker's session does not end here, or the worker does not answer.
    pub(crate) async fn exec(
        &self,
        (state, ring): (&State, &KeyRing),
        target: Target<'_>,
        command: ExecCommand,
        input: Streaming<ExecInput>,
    ) -> Result<Outputs, Status> {
        let node = NodeId::try_from(target.node_id()).map_err(|_| out_of_reach())?;
        let request = request(state, ring, target, command).ok_or_else(out_of_reach)?;
        let (input, heard) = until_left(input);
        let (output, opened) = oneshot::channel();
        let (stream, _asking) = self.begin_asking();
        self.waiting().insert(stream, Waiting { node, input, output });
        if !self.tell(node, Down::Exec(ExecRequest { stream, ..request })) {
            return Err(out_of_reach());
        }
        match timeout(OPENED, opened).await {
            Ok(Ok(output)) => Ok(holding(output, heard)),
            _ => Err(out_of_reach()),
        }
    }

    /// Joins the stream that a worker opened to the one that it was asked for: what its program reads. Nothing where this worker
    /// was asked for no such stream.
    pub(super) fn serve(&self, node: NodeId, stream: u64, output: Streaming<ExecOutput>) -> Option<Inputs> {
        let mut all = self.waiting();
        all.get(&stream).filter(|it| it.node == node)?;
        let waiting = all.remove(&stream)?;
        let output = output.map(|part| part.map_err(|_| lost()));
        waiting.output.send(output.boxed()).ok()?; // the operator has left
        Some(waiting.input)
    }
}

/// What an operator sends until the guard is dropped, which the answer holds: one whose right is over may keep its side open, and is not heard.
pub(crate) fn until_left(from: Streaming<ExecInput>) -> (Inputs, DropGuard) {
    let over = CancellationToken::new();
    let next =
        |mut from: Streaming<ExecInput>| async { from.message().await.ok().flatten().map(|it| (it, from)) };
    let inputs = unfold(from, next).take_until(over.clone().cancelled_owned());
    (inputs.boxed(), over.drop_guard())
}

/// A stream that keeps a guard until it is dropped.
pub(crate) fn holding<T>(
    stream: impl Stream<Item = T> + Send + 'static,
    guard: impl Send + 'static,
) -> BoxStream<'static, T> {
    let guarded = stream.map(move |part| {
        let _until_it_is_dropped = &guard;
        part
    });
    guarded.boxed()
}

/// The worker's side ended without a word about the program.
fn lost() -> Status {
    Code::OutcomeUnknown.refuse(
        "the connection with the task's worker ended while the command ran, which ended the command",
        "check what it did before you try again; `bulkhead node ls` shows whether the node is up",
    )
}

/// No manager reaches the task's worker at this moment.
pub fn out_of_reach() -> Status {
    Code::NotReady.refuse(
        "the task's worker cannot be reached now",
        "try again shortly; `bulkhead node ls` shows whether its node is up",
    )
}
