//! The copies of replicated volumes in `node inspect --exposure`.

use bulkhead_proto::wire::{Node, Volume};
use serde::Serialize;

/// A node's copy of a replicated volume.
#[derive(Debug, Serialize)]
pub(super) struct VolumeCopyJson {
    volume: String,
    /// `primary`, `secondary` or `former`.
    role: &'static str,
    /// The other nodes with a current copy. Their kernels may have parsed what this node wrote.
    peers: Vec<String>,
}

/// Returns the copies on the node `node_id`, including those that it has yet to delete.
pub(super) fn on_node(node_id: &[u8], volumes: &[Volume], nodes: &[Node]) -> Vec<VolumeCopyJson> {
    let describe = |volume: &Volume| {
        let secondary = volume
            .replication
            .as_ref()
            .map(|record| record.secondary_id.as_slice());
        let role = match secondary {
            Some(_) if volume.node_id == node_id => "primary",
            Some(id) if id == node_id => "secondary",
            _ if volume.former_copies.iter().any(|copy| copy.node_id == node_id) => "former",
            _ => return None,
        };
        let is_peer = |node: &&Node| {
            node.id != node_id && (node.id == volume.node_id || secondary == Some(node.id.as_slice()))
        };
        Some(VolumeCopyJson {
            volume: volume.name.clone(),
            role,
            peers: nodes
                .iter()
                .filter(is_peer)
                .map(|node| node.name.clone())
                .collect(),
        })
    };
    volumes.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::FormerCopy;

    use super::*;

    #[test]
    fn exposure_lists_current_and_former_copies_with_their_peers() {
        let nodes = [1_u8, 2, 3, 4].map(|id| Node {
            id: vec![id],
            name: format!("n{id}"),
            ..Node::default()
        });
        let plain = Volume {
            node_id: vec![1],
            ..Volume::default()
        };
        let mut replicated = plain.clone();
        replicated.replication.get_or_insert_default().secondary_id = vec![2];
        replicated.former_copies.push(FormerCopy {
            node_id: vec![3],
            ..FormerCopy::default()
        });
        let volumes = [plain, replicated];
        for (id, expected) in [
            (1, "primary n2"),
            (2, "secondary n1"),
            (3, "former n1,n2"),
            (4, ""),
        ] {
            let copies = on_node(&[id], &volumes, &nodes);
            let lines = copies
                .iter()
                .map(|copy| format!("{} {}", copy.role, copy.peers.join(",")));
            assert_eq!(Vec::from_iter(lines).join(";"), expected);
        }
    }
}
