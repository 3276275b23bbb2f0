//! Approves or rejects pending joins, which result from join tokens that require approval.

use bulkhead_identity::x509::csr;
use bulkhead_proto::Code;
use bulkhead_proto::selector::{ObjectSelector, is_id_prefix};
use bulkhead_proto::wire::{
    DecidePendingJoin, JoinToken, Node, NodeRequest, PendingJoin, change::Change as Step,
};
use bulkhead_raft::state::State;
use data_encoding::HEXLOWER;
use tonic::Status;

use crate::api::control::change::{PlannedTransaction, cluster};
use crate::api::control::object::{ambiguous, labelled};
use crate::ca::{CertificateValidity, ClusterCa, admission, signing_error_status};
use crate::queries;
use crate::status_error::{failed_precondition, internal};

/// Approves a pending join: issues a certificate and plans the creation of the node.
pub(crate) async fn approve(
    state: &State,
    request: &NodeRequest,
    ca: &ClusterCa,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let cluster = cluster(state)?;
    let (join_token, pending) = match find(state, &request.selector)? {
        JoinRequestLookupResult::Pending(join_token, pending) => (join_token, pending),
        JoinRequestLookupResult::Node(node) => return Ok(PlannedTransaction::done(node)),
    };
    let new = admission::approve(state, join_token, pending, now_ms);
    let new = new.map_err(|error| failed_precondition(error.code(), error.to_string(), error.hint()))?;
    let key = csr::public_key(&pending.csr)
        .map_err(|error| internal("has stored an invalid certificate request", &error))?;
    let validity = CertificateValidity::of_role(new.role, cluster, now_ms);
    let signed = ca
        .issue(cluster, new.node, new.role, &key, validity)
        .await
        .map_err(|error| signing_error_status("cannot sign certificates", &error))?;
    // Require an unchanged cluster, so that a certificate is never committed after its root was removed.
    let mut plan = PlannedTransaction::about(&pending.node_id)
        .unless_changed(join_token)
        .unless_changed(cluster);
    let step = new.step(signed, now_ms);
    plan.preconditions.extend(step.preconditions);
    plan.changes = step.changes;
    Ok(plan)
}

/// Rejects a node that is waiting for approval to join. The node's key can never join with the same join
/// token again.
pub(crate) fn reject(state: &State, request: &NodeRequest) -> Result<PlannedTransaction, Status> {
    let (join_token, pending) = match find(state, &request.selector)? {
        JoinRequestLookupResult::Pending(join_token, pending) => (join_token, pending),
        JoinRequestLookupResult::Node(node) => {
            return Err(failed_precondition(
                Code::Invalid,
                format!("{} has already joined the cluster", node.name),
                format!("`bulkhead node rm {}` removes it", node.name),
            ));
        }
    };
    let decision = Step::DecidePendingJoin(DecidePendingJoin {
        join_token_id: join_token.id.clone(),
        key_id: pending.key_id.clone(),
        admit: false,
    });
    Ok(PlannedTransaction::about(&pending.node_id).with(decision))
}

#[derive(Clone, Copy)]
enum JoinRequestLookupResult<'a> {
    Pending(&'a JoinToken, &'a PendingJoin),
    /// A node whose join has already been approved.
    Node(&'a Node),
}

/// Finds a join that awaits approval, by node name, id or key fingerprint prefix. Nodes that have already
/// joined are searched too. Otherwise a repeated approval could admit a different machine that requested the
/// same name.
fn find<'a>(state: &'a State, selector: &str) -> Result<JoinRequestLookupResult<'a>, Status> {
    let parsed = ObjectSelector::parse(selector);
    let is_match = |pending: &PendingJoin| {
        parsed.matches(&pending.node_id, Some(&pending.name))
            || is_id_prefix(selector, &HEXLOWER.encode(&pending.key_id))
    };
    let mut found = Vec::new();
    for join_token in state.join_tokens() {
        let waiting = join_token
            .pending_joins
            .iter()
            .filter(|pending| is_match(pending));
        found.extend(waiting.map(|pending| JoinRequestLookupResult::Pending(join_token, pending)));
    }
    let nodes = queries::machines(state).filter(|node| parsed.matches(&node.id, Some(&node.name)));
    found.extend(nodes.map(JoinRequestLookupResult::Node));
    match found[..] {
        [found] => Ok(found),
        [] => Err(Code::NotFound.to_status(
            format!("no pending join matches '{selector}'"),
            "`bulkhead node ls --filter state=waiting` lists pending joins",
        )),
        [..] => {
            let each = found.iter().map(|found| match found {
                JoinRequestLookupResult::Pending(_, pending) => {
                    labelled(&pending.node_id, Some(&pending.name))
                }
                JoinRequestLookupResult::Node(node) => labelled(&node.id, Some(&node.name)),
            });
            Err(ambiguous("node", selector, each))
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Role, object::Object as Any};

    use super::*;
    use crate::api::control::object::id_text;
    use crate::api::control::testing::{assert_error, node, state};

    /// Returns a state with two pending joins, named `db` and `name`.
    fn state_with_pending(name: &str) -> State {
        let waits = |n: u8, name: &str| PendingJoin {
            key_id: vec![n; 32],
            node_id: vec![n; 16],
            name: name.into(),
            ..Default::default()
        };
        let join_token = Any::JoinToken(Box::new(JoinToken {
            id: vec![3; 16],
            pending_joins: vec![waits(0xA5, "db"), waits(0xC3, name)],
            ..Default::default()
        }));
        let join_token = bulkhead_proto::wire::Object {
            object: Some(join_token),
        };
        state([join_token, node(7, "web", Role::Worker)])
    }

    fn find_id(state: &State, selector: &str) -> Result<Vec<u8>, Status> {
        find(state, selector).map(|found| match found {
            JoinRequestLookupResult::Pending(_, pending) => pending.node_id.clone(),
            JoinRequestLookupResult::Node(node) => node.id.clone(),
        })
    }

    #[test]
    fn join_awaiting_approval_is_found_by_node_name_or_node_id_or_public_key() {
        let id = id_text(&[0xA5; 16]);
        let key = HEXLOWER.encode(&[0xA5; 32]);
        for selector in ["db", &id, &id[..12], &key, &key[..12]] {
            assert_eq!(
                find_id(&state_with_pending("x"), selector).expect(selector),
                [0xA5; 16],
                "{selector}"
            );
        }
        assert_eq!(find_id(&state_with_pending("x"), "web").expect("a node"), [7; 16]);
        assert_eq!(
            find_id(&state_with_pending(&id), &id).expect("the id"),
            [0xA5; 16]
        );
        for name in ["db", &id[..12], &key[..12]] {
            let status = find_id(&state_with_pending(name), name).expect_err("either");
            assert_error(&status, Code::Ambiguous, "matches 2 nodes: db (", "whole id");
        }
        let status =
            find_id(&state_with_pending("web"), "web").expect_err("a node already joined under that name");
        assert_error(&status, Code::Ambiguous, "matches 2 nodes: web (", "whole id");
    }
}
