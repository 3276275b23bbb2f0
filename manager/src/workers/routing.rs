//! Reaches a worker through the manager that has its session.

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::exec_input::Message;
use bulkhead_proto::wire::peer_client::PeerClient;
use bulkhead_proto::wire::{ExecCommand, ExecInput, ExecStart, Node};
use bulkhead_raft::state::{State, StateObject as _};
use futures::stream::iter;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tonic::Status;
use tonic::transport::Channel;

use super::execs::{
    ExecInputSource, ExecOutputStream, ExecTarget, connection_lost, end_on_drop, guarded_input,
    worker_unreachable,
};
use crate::context::ManagerContext;
use crate::queries::id_text;
use crate::replication::peers::PeerManagers;
use crate::status_error::code;

/// The manager through which a node is reached.
pub(crate) enum ServingManager {
    Local,
    Remote(PeerClient<Channel>),
}

/// Starts a command or a copy that has been authorized and audited.
pub(crate) async fn open_exec(
    context: &ManagerContext,
    peers: &PeerManagers,
    state: &State,
    target: ExecTarget<'_>,
    command: ExecCommand,
    input: impl ExecInputSource,
) -> Result<ExecOutputStream, Status> {
    let ServingManager::Remote(mut manager) = manager_of_target(context, peers, state, target)? else {
        let opener = (state.unrestricted(), &context.key_ring);
        return context.sessions.exec(opener, target, command, input).await;
    };
    let mut start = ExecStart {
        command: Some(command),
        ..Default::default()
    };
    match target {
        ExecTarget::Task(task) => start.task = id_text(&task.id),
        ExecTarget::Volume(volume) => start.volume = id_text(&volume.id),
    }
    let message = Some(Message::Start(start));
    let (input, input_guard) = guarded_input(input);
    let all = iter([ExecInput { message }]).chain(input).boxed();
    let response = manager.relay_exec(all).boxed().await;
    let output = response.map_err(relay_error)?.into_inner();
    Ok(end_on_drop(output.map_err(relay_error).boxed(), input_guard))
}

/// Returns the error for the client if a relay has failed. An error without a code comes from the connection between the
/// managers.
fn relay_error(status: Status) -> Status {
    match code(&status) {
        Some(_) => status,
        None => connection_lost(),
    }
}

/// Returns the manager that has the session of the worker on which `target` is.
pub(crate) fn manager_of_target(
    context: &ManagerContext,
    peers: &PeerManagers,
    state: &State,
    target: ExecTarget<'_>,
) -> Result<ServingManager, Status> {
    let node = state.by_id::<Node>(target.node_id());
    node.and_then(|node| serving_manager(context, peers, node))
        .ok_or_else(worker_unreachable)
}

/// Returns the manager that has the session of a worker. A manager serves itself.
pub(crate) fn serving_manager(
    context: &ManagerContext,
    peers: &PeerManagers,
    node: &Node,
) -> Option<ServingManager> {
    let id = NodeId::try_from(node.id()).ok()?;
    if id == context.node || context.sessions.has(id) {
        return Some(ServingManager::Local);
    }
    let member = if node.role().is_raft_member() {
        node.member_id
    } else {
        node.session.as_ref()?.member_id
    };
    let other = Some(member).filter(|id| *id != context.replica.member())?;
    peers.for_relays().client(other).map(ServingManager::Remote)
}
