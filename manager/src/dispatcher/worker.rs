//! Commits a worker's description of itself, and its confirmations that volumes were removed.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::bundle::ROOTS;
use bulkhead_proto::wire::{Cluster, Node, Secret, SessionHello, Volume, WorkerSession};
use bulkhead_proto::{Code, KeyId, NodeId, limits};
use bulkhead_raft::state::State;
use prost::Message as _;
use tokio::time::sleep;
use tonic::Status;

use super::{own, sole};
use crate::authz::Principal;
use crate::ca::admission::bounded;
use crate::ca::{clone, trust};
use crate::context::Context;
use crate::orchestrator::Step;

/// Between attempts to keep what a worker says of itself.
const AGAIN: Duration = Duration::from_millis(500);

/// The worker at the other end of a session.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) context: Arc<Context>,
    pub(super) caller: Principal,
    pub(super) node: NodeId,
}

impl Worker {
    /// How long what this worker says has to wait, since it brought more into the log than one may.
    pub(super) fn must_wait(&self) -> Duration {
        let now = self.context.clock.monotonic();
        self.context.sessions.allowances().wait(self.node, now)
    }

    /// Takes what is written for this worker off its allowance.
    pub(super) fn spend(&self, bytes: usize) {
        let now = self.context.clock.monotonic();
        self.context.sessions.allowances().spend(self.node, bytes, now);
    }

    /// Notes for the audit log that this worker was refused.
    pub(super) fn note_refusal(&self, what: &str) {
        self.context
            .notes
            .refused(&self.caller.actor, self.caller.ip(), what);
    }

    /// What the second session with a worker's key hears, while the first one goes on; the audit log tells of both.
    pub(super) fn second_session(&self) -> Status {
        let node = self.node;
        let state = self.context.replica.state();
        let first = state.node(node).and_then(|it| it.session.as_ref());
        let first = first.map_or("elsewhere", |it| it.address.as_str());
        let address = sole::said(self.caller.ip());
        tracing::error!(target: "audit", %node, address, first, "a second session with one worker's key refused");
        self.note_refusal(&format!("session: another one of this key goes on from {first}"));
        Code::Conflict.refuse(
            "this worker already has an active session",
            "run one worker per data folder; where there is no second one, somebody has a copy of its key: `bulkhead node quarantine`",
        )
    }

    /// Keeps what the worker says of itself in its record, the root of the certificate that it came with, and that this session of it
    /// is the one that counts.
    pub(super) async fn describe(self, hello: SessionHello, session: WorkerSession) -> Result<(), Status> {
        let context = &self.context;
        let caller = &self.caller;
        let node = self.node;
        let description = bounded(hello.description.unwrap_or_default());
        loop {
            let state = context.replica.state();
            let (Some(record), Some(cluster)) = (state.node(node), state.cluster()) else {
                return Ok(());
            };
            let former = record.session.as_ref().map_or(0, |it| it.member_id);
            if former != session.member_id && context.sessions.goes_on_at(former, node).await {
                return Err(self.second_session());
            }
            let said = &description.publish_address;
            let address = own::address(&state, node, said, caller.ip()).unwrap_or_else(|foreign| {
                tracing::warn!(%node, %foreign, "a worker's published ports are listed at the source address of its connection");
                context.refused(caller, "published address: another worker's");
                caller.ip()
            });
            let new = Node {
                description: Some(description.clone()),
                address: sole::said(address),
                session: Some(session.clone()),
                ..with_trust(context, cluster, record, caller, &hello.trusts)
            };
            if new == *record {
                return Ok(());
            }
            let Some(request) = context.request_id() else {
                return Ok(());
            };
            // Each session may say something else.
            let wait = self.must_wait();
            if !wait.is_zero() {
                sleep(wait).await;
                continue;
            }
            self.spend(new.encoded_len());
            let step = Step::replacing(record, new);
            match context.proposer.commit(&caller.actor, request, step).await {
                Ok(None) => {}
                Ok(Some(_)) => return Ok(()),
                // A rotation waits for it, so it is said until it is kept or the session ends.
                Err(error) => {
                    tracing::debug!(%node, %error, "a node's description could not be committed; it is tried again");
                    sleep(AGAIN).await;
                }
            }
        }
    }

    /// Deletes the records of those volumes that this node was to delete, with their keys. Others that it names are none of its business.
    pub(super) async fn forget_volumes(self, ids: Vec<Vec<u8>>) -> Result<(), Status> {
        let context = &self.context;
        let node = self.node;
        let decide = |state: &State| {
            let mut step = Step::default();
            let named = ids.iter().take(limits::LIST_ENTRIES);
            let known = named.filter_map(|id| state.by_id::<Volume>(id));
            for volume in known.filter(|it| it.removing && it.node_id == node.as_bytes()) {
                step.unless_changed(volume);
                step.delete(volume);
                if let Some(key) = state.by_id::<Secret>(&volume.secret_id) {
                    step.delete(key);
                }
            }
            Ok(step.if_any())
        };
        // The worker says it once in a session.
        while let Some(request) = context.request_id() {
            match context.change(&self.caller.actor, request, decide).await {
                Err(error) if error.code() == tonic::Code::FailedPrecondition => {
                    tracing::warn!(%node, %error, "the record of a deleted volume could not be removed");
                    break;
                }
                Err(_nobody_decides) => sleep(AGAIN).await,
                Ok(_) => break,
            }
        }
        Ok(())
    }
}

/// The record of a worker or standby with the roots that it says it trusts, and with the certificate and key that it came with.
pub(super) fn with_trust(
    context: &Context,
    cluster: &Cluster,
    record: &Node,
    caller: &Principal,
    said: &[Vec<u8>],
) -> Node {
    let trusts = said.iter().filter(|id| KeyId::try_from(id.as_slice()).is_ok());
    let mut new = Node {
        trusts: trusts.take(ROOTS).cloned().collect(),
        issuer: Vec::new(),
        ..record.clone()
    };
    if let Some(certificate) = &caller.certificate {
        new.issuer = trust::used(cluster, certificate);
        clone::seen(&mut new, certificate.key_id(), context.now_ms());
    }
    new
}
