//! Names of nodes: each is a unique DNS label, as close as possible to the name that the node asked for.

use bulkhead_proto::Role;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::limits::NAME_CHARS;
use bulkhead_proto::selector::{SHORT_ID_CHARS, is_id};
use bulkhead_proto::wire::{Kind, NodeDescription};
use bulkhead_raft::state::State;
use data_encoding::HEXLOWER;

/// A free name as close as possible to the wish: `db`, then `db-2`. What would be read as an id is no wish: whoever joins could
/// else take what operators do to another node upon itself.
pub(crate) fn free(state: &State, wish: &str, role: Role) -> String {
    let base = match label(wish) {
        label if label.is_empty() || reads_as_id(state, &label) => role.to_string(),
        label => label,
    };
    let taken = |name: &str| state.by_name(Kind::Node, name).is_some();
    if !taken(&base) {
        return base;
    }
    (2u64..)
        .map(|number| {
            let suffix = format!("-{number}");
            let stem: String = base.chars().take(NAME_CHARS - suffix.len()).collect();
            format!("{}{suffix}", stem.trim_end_matches('-'))
        })
        .find(|name| !taken(name))
        .expect("fewer nodes than numbers")
}

/// Returns whether a node has the name that `wish` is normalized to.
pub(super) fn is_taken(state: &State, wish: &str) -> bool {
    state.by_name(Kind::Node, &label(wish)).is_some()
}

/// A free name for a machine: the one that it wishes for, or else its host's.
pub(super) fn wished(state: &State, wish: &str, machine: &NodeDescription, role: Role) -> String {
    free(
        state,
        if wish.is_empty() { &machine.hostname } else { wish },
        role,
    )
}

/// A free name for the operator that a cluster begins with, beside a manager of this name.
pub(crate) fn beside(state: &State, wish: &str, manager: &str) -> String {
    let name = free(state, wish, Role::Operator);
    match name == manager {
        true => free(state, &format!("operator-{name}"), Role::Operator),
        false => name,
    }
}

/// Whether a name has the shape of an id, or a part of it begins like an id or a key that operators may have seen: of a node, or of
/// who waits for approval or was rejected.
fn reads_as_id(state: &State, name: &str) -> bool {
    if is_id(name) {
        return true;
    }
    let parts = name.split('-').filter_map(|part| part.get(..SHORT_ID_CHARS));
    let starts: Vec<&str> = parts.collect();
    if starts.is_empty() {
        return false;
    }
    let begins = |id: String| starts.iter().any(|start| id.starts_with(start));
    let is_node = |id: &[u8]| begins(base32_lower().encode(id));
    let is_key = |id: &[u8]| begins(HEXLOWER.encode(id));
    let mut nodes = state.nodes();
    let mut tickets = state.tickets();
    let mut waiting = state.tickets().flat_map(|it| &it.waiting);
    nodes.any(|it| is_node(&it.id) || it.keys.iter().any(|it| is_key(&it.key_id)))
        || waiting.any(|it| is_node(&it.node_id) || is_key(&it.key_id))
        || tickets.any(|it| it.rejected.iter().any(|key| is_key(key)))
}

/// The wish as a DNS label (RFC 1035 §2.3.1); empty where nothing of it is left. A host's domain is dropped.
fn label(wish: &str) -> String {
    let host = wish.split('.').next().unwrap_or_default();
    let label: String = host
        .chars()
        .map(|c| match c.to_ascii_lowercase() {
            c if c.is_ascii_lowercase() || c.is_ascii_digit() => c,
            _ => '-',
        })
        .skip_while(|&c| c == '-')
        .take(NAME_CHARS)
        .collect();
    label.trim_end_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::NodeId;
    use bulkhead_proto::wire::{Ticket, Waiting};
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing::{Founded, apply};

    #[test]
    fn a_wish_becomes_a_label() {
        let long = "x".repeat(100);
        for (wish, name) in [
            ("web-1", "web-1"),
            ("Web_1.example.org", "web-1"),
            ("--a--", "a"),
            ("", "worker"),
            ("…", "worker"),
            ("\u{0}\n", "worker"),
            (long.as_str(), &long[..NAME_CHARS]),
        ] {
            assert_eq!(free(&State::default(), wish, Role::Worker), name, "{wish:?}");
        }
    }

    #[test]
    fn who_joins_is_not_called_like_another_node() {
        let Founded { mut state, node, .. } = Founded::new(1_700_000_000_000);
        let waits = Waiting {
            key_id: vec![0xC3; 32],
            node_id: vec![0xE7; 16],
            ..Default::default()
        };
        let ticket = Ticket {
            id: vec![3; 16],
            waiting: vec![waits],
            ..Default::default()
        };
        apply(&mut state, 4, vec![create(ticket)]);
        let waiting = NodeId::from_bytes([0xE7; 16]);
        for id in [node, waiting, NodeId::from_bytes([0x11; 16])] {
            assert_eq!(
                free(&state, &id.to_string(), Role::Worker),
                "worker",
                "a whole id"
            );
        }
        for wish in [
            node.short(),
            waiting.to_string()[..20].to_owned(),
            format!("{node}-2"),
            format!("x-{node}"),
            "c3".repeat(6),
        ] {
            assert_eq!(free(&state, &wish, Role::Worker), "worker", "{wish}");
        }
        for wish in [
            "elasticsearch",
            "loadbalancer",
            "deadbeefcafe",
            "ip-10-0-0-1",
            &node.short()[..8],
        ] {
            assert_eq!(free(&state, wish, Role::Worker), wish);
        }
    }
}
