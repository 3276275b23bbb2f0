//! The filter for services that use a folder, device or network of their host: a node must offer it, and a grant must allow it there.

use std::path::Path;

use bulkhead_proto::grant::{OfHost, covers, is_device};
use bulkhead_proto::wire::{Grant, Node, ServiceSpec};
use bulkhead_raft::state::State;

use super::refusal::Refusal;

/// Something that a service asks for, and where it is granted that.
#[derive(Debug, Clone)]
pub(super) struct Wish<'a> {
    asked: OfHost<'a>,
    /// Ids of nodes; an empty one stands for all.
    granted_on: Vec<Vec<u8>>,
}

/// What a service asks for.
pub(super) fn wishes<'a>(state: &State, spec: &'a ServiceSpec) -> Vec<Wish<'a>> {
    let wish = |asked: OfHost<'a>| {
        let grants = state.all::<Grant>().filter(|it| covers(it, spec, asked));
        let granted_on = grants.map(|it| it.node_id.clone()).collect();
        Wish { asked, granted_on }
    };
    OfHost::of(spec).map(wish).collect()
}

impl Wish<'_> {
    /// Whether it matters which node this is, besides what that offers.
    pub(super) fn names_nodes(&self) -> bool {
        self.granted_on.iter().any(|id| !id.is_empty())
    }

    /// Why a node does not give it.
    pub(super) fn refusal(&self, node: &Node) -> Option<Refusal> {
        let what = || self.asked.to_string();
        let mut granted = self.granted_on.iter();
        if !granted.any(|id| id.is_empty() || *id == node.id) {
            return Some(Refusal::NotGranted { what: what() });
        }
        let said = node.description.as_ref();
        let offers = match self.asked {
            OfHost::Network => said.is_some_and(|it| it.offers_network),
            OfHost::Path(folder) => said.into_iter().flat_map(|it| &it.offers).any(|offer| {
                let is_enough = folder.read_only || !offer.read_only;
                let is_alike = is_device(&folder.source) == is_device(&offer.path);
                Path::new(&folder.source).starts_with(&offer.path) && is_enough && is_alike
            }),
        };
        (!offers).then(|| Refusal::NotOffered { what: what() })
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{HostFolder, NodeDescription, Offer};

    use super::*;

    fn node(id: u8, path: &str, read_only: bool) -> Node {
        Node {
            id: vec![id; 16],
            description: Some(NodeDescription {
                offers: vec![Offer {
                    path: path.into(),
                    read_only,
                }],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn a_node_gives_what_it_offers_where_that_is_granted() {
        let folder = HostFolder {
            source: "/srv/media/films".into(),
            ..Default::default()
        };
        let wish = |granted_on: Vec<Vec<u8>>| Wish {
            asked: OfHost::Path(&folder),
            granted_on,
        };
        let what = "/srv/media/films of the host".to_owned();
        let (none, lacks) = (
            Some(Refusal::NotGranted { what: what.clone() }),
            Some(Refusal::NotOffered { what }),
        );
        for (granted_on, node, refusal) in [
            (vec![vec![]], node(1, "/srv/media", false), None),
            (vec![vec![1; 16]], node(1, "/", false), None),
            (vec![vec![1; 16]], node(2, "/srv/media", false), none.clone()),
            (vec![], node(1, "/srv/media", false), none),
            (vec![vec![]], node(1, "/srv/media", true), lacks.clone()),
            (vec![vec![]], node(1, "/srv/med", false), lacks),
        ] {
            assert_eq!(wish(granted_on).refusal(&node), refusal);
        }
    }

    #[test]
    fn a_folder_is_no_network() {
        let wish = Wish {
            asked: OfHost::Network,
            granted_on: vec![vec![]],
        };
        let mut node = node(1, "/", false);
        assert!(wish.refusal(&node).is_some());
        node.description.get_or_insert_default().offers_network = true;
        assert_eq!(wish.refusal(&node), None);
    }
}
