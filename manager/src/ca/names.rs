//! Node names: each is a unique DNS label, as close as possible to the requested name.

use bulkhead_proto::Role;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::limits::MAX_NAME_CHARS;
use bulkhead_proto::selector::{SHORT_ID_CHARS, is_id};
use bulkhead_proto::wire::{Kind, Node, NodeDescription};
use bulkhead_raft::state::State;
use data_encoding::HEXLOWER;

/// Returns an unused node or user name that is close to the requested one, such as `db-2` if `db` is taken. Ignores a
/// requested name that looks like an id. With such a name, a joining node could become the target of commands
/// that administrators intend for another node.
pub(crate) fn unique_name(state: &State, requested: &str, role: Role) -> String {
    let base = match label(requested) {
        label if label.is_empty() || looks_like_id(state, &label) => role.to_string(),
        label => label,
    };
    let kind = if role.is_user() { Kind::User } else { Kind::Node };
    let taken = |name: &str| state.by_name(kind, name).is_some();
    if !taken(&base) {
        return base;
    }
    (2u64..)
        .map(|number| {
            let suffix = format!("-{number}");
            let stem: String = base.chars().take(MAX_NAME_CHARS - suffix.len()).collect();
            format!("{}{suffix}", stem.trim_end_matches('-'))
        })
        .find(|name| !taken(name))
        .expect("some numeric suffix is free, because the number of nodes is finite")
}

/// Returns whether a node has the name that `requested` is normalized to.
pub(super) fn is_taken(state: &State, requested: &str) -> bool {
    state.by_name(Kind::Node, &label(requested)).is_some()
}

/// Returns the node that has the name which a machine asks for: the requested name, or else its hostname.
pub(super) fn node_named<'a>(
    state: &'a State,
    requested: &str,
    machine: &NodeDescription,
) -> Option<&'a Node> {
    let name = if requested.is_empty() {
        &machine.hostname
    } else {
        requested
    };
    state.named::<Node>(&label(name))
}

/// Returns an unused name for a machine, based on the requested name or else its hostname.
pub(super) fn name_for_machine(
    state: &State,
    requested: &str,
    machine: &NodeDescription,
    role: Role,
) -> String {
    unique_name(
        state,
        if requested.is_empty() {
            &machine.hostname
        } else {
            requested
        },
        role,
    )
}

/// Returns whether a node name could be mistaken for an id. This is true if the name has the format of an id.
/// It is also true if part of the name matches the start of a known id or key fingerprint. Those of nodes,
/// pending joins and rejected joins count as known.
fn looks_like_id(state: &State, name: &str) -> bool {
    if is_id(name) {
        return true;
    }
    let parts = name.split('-').filter_map(|part| part.get(..SHORT_ID_CHARS));
    let starts: Vec<&str> = parts.collect();
    if starts.is_empty() {
        return false;
    }
    let matches_prefix = |id: String| starts.iter().any(|start| id.starts_with(start));
    let is_node = |id: &[u8]| matches_prefix(base32_lower().encode(id));
    let is_key = |id: &[u8]| matches_prefix(HEXLOWER.encode(id));
    let mut nodes = state.nodes();
    let mut join_tokens = state.join_tokens();
    let mut waiting = state.join_tokens().flat_map(|token| &token.pending_joins);
    nodes.any(|node| is_node(&node.id) || node.keys.iter().any(|key| is_key(&key.key_id)))
        || waiting.any(|pending| is_node(&pending.node_id) || is_key(&pending.key_id))
        || join_tokens.any(|token| token.rejected.iter().any(|key| is_key(key)))
}

/// Normalizes a name to a DNS label (RFC 1035 §2.3.1), without any domain part. The result may be empty.
fn label(requested: &str) -> String {
    let host = requested.split('.').next().unwrap_or_default();
    let label: String = host
        .chars()
        .map(|c| match c.to_ascii_lowercase() {
            c if c.is_ascii_lowercase() || c.is_ascii_digit() => c,
            _ => '-',
        })
        .skip_while(|&c| c == '-')
        .take(MAX_NAME_CHARS)
        .collect();
    label.trim_end_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::NodeId;
    use bulkhead_proto::wire::{JoinToken, PendingJoin};
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing::{InitialCluster, apply};

    #[test]
    fn requested_node_name_is_normalized_to_a_dns_label() {
        let long = "x".repeat(100);
        for (requested, name) in [
            ("web-1", "web-1"),
            ("Web_1.example.org", "web-1"),
            ("--a--", "a"),
            ("", "worker"),
            ("…", "worker"),
            ("\u{0}\n", "worker"),
            (long.as_str(), &long[..MAX_NAME_CHARS]),
        ] {
            assert_eq!(
                unique_name(&State::default(), requested, Role::Worker),
                name,
                "{requested:?}"
            );
        }
    }

    #[test]
    fn requested_node_name_that_looks_like_an_id_is_ignored() {
        let InitialCluster { mut state, node, .. } = InitialCluster::new(1_700_000_000_000);
        let waits = PendingJoin {
            key_id: vec![0xC3; 32],
            node_id: vec![0xE7; 16],
            ..Default::default()
        };
        let join_token = JoinToken {
            id: vec![3; 16],
            pending_joins: vec![waits],
            ..Default::default()
        };
        apply(&mut state, 4, vec![create(join_token)]);
        let waiting = NodeId::from_bytes([0xE7; 16]);
        for id in [node, waiting, NodeId::from_bytes([0x11; 16])] {
            assert_eq!(
                unique_name(&state, &id.to_string(), Role::Worker),
                "worker",
                "a whole id"
            );
        }
        for requested in [
            node.short(),
            waiting.to_string()[..20].to_owned(),
            format!("{node}-2"),
            format!("x-{node}"),
            "c3".repeat(6),
        ] {
            assert_eq!(
                unique_name(&state, &requested, Role::Worker),
                "worker",
                "{requested}"
            );
        }
        for requested in [
            "elasticsearch",
            "loadbalancer",
            "deadbeefcafe",
            "ip-10-0-0-1",
            &node.short()[..8],
        ] {
            assert_eq!(unique_name(&state, requested, Role::Worker), requested);
        }
    }
}
