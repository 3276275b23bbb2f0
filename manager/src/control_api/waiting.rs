//! Approves or rejects nodes that wait to join, with a ticket that requires approval.

use bulkhead_identity::csr;
use bulkhead_proto::Code;
use bulkhead_proto::selector::{Selector, starts_id};
use bulkhead_proto::wire::{JudgeWaiting, Node, NodeRequest, Ticket, Waiting, change::Change as Step};
use bulkhead_raft::state::State;
use data_encoding::HEXLOWER;
use tonic::Status;

use super::change::{Plan, cluster};
use super::object::{ambiguous, labelled, machines};
use crate::ca::{Ca, Validity, admission, signing_refused};
use crate::refusal::{internal, unmet};

/// Makes a node of who waits.
pub(super) async fn approve(
    state: &State,
    request: &NodeRequest,
    ca: &Ca,
    now_ms: i64,
) -> Result<Plan, Status> {
    let cluster = cluster(state)?;
    let (ticket, who) = match find(state, &request.selector)? {
        Found::Waits(ticket, who) => (ticket, who),
        Found::Node(node) => return Ok(Plan::done(node)),
    };
    let new = admission::approve(state, ticket, who, now_ms);
    let new = new.map_err(|it| unmet(it.code(), it.to_string(), it.hint()))?;
    let key =
        csr::public_key(&who.csr).map_err(|error| internal("holds a bad certificate request", &error))?;
    let validity = Validity::of_role(new.role, cluster, now_ms);
    let signed = ca
        .issue(cluster, new.node, new.role, &key, validity)
        .await
        .map_err(|error| signing_refused("cannot sign certificates", &error))?;
    // No certificate of a root is committed after that root was dropped.
    let mut plan = Plan::about(&who.node_id)
        .unless_changed(ticket)
        .unless_changed(cluster);
    plan.changes = new.changes(signed, now_ms);
    Ok(plan)
}

/// Ends the wait; the key never joins with this ticket.
pub(super) fn reject(state: &State, request: &NodeRequest) -> Result<Plan, Status> {
    let (ticket, who) = match find(state, &request.selector)? {
        Found::Waits(ticket, who) => (ticket, who),
        Found::Node(node) => {
            return Err(unmet(
                Code::Invalid,
                format!("{} is a node already", node.name),
                format!("`bulkhead node rm {}` removes it", node.name),
            ));
        }
    };
    let judgement = Step::JudgeWaiting(JudgeWaiting {
        ticket_id: ticket.id.clone(),
        key_id: who.key_id.clone(),
        admit: false,
    });
    Ok(Plan::about(&who.node_id).with(judgement))
}

#[derive(Clone, Copy)]
enum Found<'a> {
    Waits(&'a Ticket, &'a Waiting),
    /// It was approved before.
    Node(&'a Node),
}

/// The one who is meant: by name or id, or by the start of the key's fingerprint. A node that came in under the same name meanwhile
/// may be meant as well: who repeats an approval must not let in another one.
fn find<'a>(state: &'a State, selector: &str) -> Result<Found<'a>, Status> {
    let meant = Selector::parse(selector);
    let is_meant = |who: &Waiting| {
        meant.means(&who.node_id, Some(&who.name)) || starts_id(selector, &HEXLOWER.encode(&who.key_id))
    };
    let mut found = Vec::new();
    for ticket in state.tickets() {
        let waiting = ticket.waiting.iter().filter(|who| is_meant(who));
        found.extend(waiting.map(|who| Found::Waits(ticket, who)));
    }
    let nodes = machines(state).filter(|it| meant.means(&it.id, Some(&it.name)));
    found.extend(nodes.map(Found::Node));
    match found[..] {
        [found] => Ok(found),
        [] => Err(Code::NotFound.refuse(
            format!("nobody waits for approval as '{selector}'"),
            "`bulkhead node ls --filter state=waiting` shows who does",
        )),
        [..] => {
            let each = found.iter().map(|found| match found {
                Found::Waits(_, who) => labelled(&who.node_id, Some(&who.name)),
                Found::Node(node) => labelled(&node.id, Some(&node.name)),
            });
            Err(ambiguous("node", selector, each))
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Role, object::Object as Any};

    use super::super::object::id_text;
    use super::super::testing::{node, refused, state};
    use super::*;

    /// Two who wait: one called `db`, and one with this name.
    fn with(name: &str) -> State {
        let waits = |n: u8, name: &str| Waiting {
            key_id: vec![n; 32],
            node_id: vec![n; 16],
            name: name.into(),
            ..Default::default()
        };
        let ticket = Any::Ticket(Box::new(Ticket {
            id: vec![3; 16],
            waiting: vec![waits(0xA5, "db"), waits(0xC3, name)],
            ..Default::default()
        }));
        let ticket = bulkhead_proto::wire::Object { object: Some(ticket) };
        state([ticket, node(7, "web", Role::Worker)])
    }

    fn found(state: &State, selector: &str) -> Result<Vec<u8>, Status> {
        find(state, selector).map(|found| match found {
            Found::Waits(_, who) => who.node_id.clone(),
            Found::Node(node) => node.id.clone(),
        })
    }

    #[test]
    fn who_waits_is_found_by_name_id_or_key_and_nobody_else_by_them() {
        let id = id_text(&[0xA5; 16]);
        let key = HEXLOWER.encode(&[0xA5; 32]);
        for selector in ["db", &id, &id[..12], &key, &key[..12]] {
            assert_eq!(
                found(&with("x"), selector).expect(selector),
                [0xA5; 16],
                "{selector}"
            );
        }
        assert_eq!(found(&with("x"), "web").expect("a node"), [7; 16]);
        assert_eq!(found(&with(&id), &id).expect("the id"), [0xA5; 16]);
        for name in ["db", &id[..12], &key[..12]] {
            let status = found(&with(name), name).expect_err("either");
            refused(&status, Code::Ambiguous, "means 2 nodes: db (", "whole id");
        }
        let status = found(&with("web"), "web").expect_err("a node came in under that name");
        refused(&status, Code::Ambiguous, "means 2 nodes: web (", "whole id");
    }
}
