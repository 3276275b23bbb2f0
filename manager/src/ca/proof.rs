//! How a node without a usable certificate proves who it is: it signs a challenge with a key that the cluster lists for it.
//!
//! Nodes do that to come back, and to be told who the managers are.

use bulkhead_identity::Certificate;
use bulkhead_identity::comeback::{self, Purpose};
use bulkhead_proto::wire::{Node, NodeKey};
use bulkhead_proto::{KeyId, NodeId};
use bulkhead_raft::state::State;

use super::{clone, listed_key, renewal};

/// Who a caller says that it is, and its evidence. Nothing in it is checked yet, except that this manager drew the challenge.
#[derive(Debug)]
pub(super) struct Claim<'a> {
    pub(super) node_id: &'a [u8],
    pub(super) key_id: &'a [u8],
    /// The caller's own certificate for that key, and the chain that leads to it.
    pub(super) certificate: &'a [u8],
    pub(super) chain: &'a [Vec<u8>],
    pub(super) challenge: &'a [u8],
    pub(super) purpose: Purpose<'a>,
    pub(super) signature: &'a [u8],
}

/// A node that proved a current key.
#[derive(Debug)]
pub(super) struct Proved<'a> {
    pub(super) node: NodeId,
    pub(super) record: &'a Node,
    /// The certificate of that key.
    pub(super) certificate: Certificate,
    /// The key, where the state is too old to list it: see [`renewal::reprieve`].
    pub(super) unlisted: Option<NodeKey>,
}

/// Why a claim is not believed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stranger {
    /// The cluster does not list this node with this key.
    Unknown,
    /// The signature does not fit; with the words that a returning node hears.
    Forged(&'static str),
    /// It proves a key that a newer one of the node has taken the place of.
    Superseded(NodeId, KeyId),
}

impl Claim<'_> {
    /// Checks the claim against this state, whatever its age.
    pub(super) fn check<'a>(&self, state: &'a State, now_ms: i64) -> Result<Proved<'a>, Stranger> {
        let node = NodeId::try_from(self.node_id).map_err(|_| Stranger::Unknown)?;
        let key = KeyId::try_from(self.key_id).map_err(|_| Stranger::Unknown)?;
        let record = state.node(node).ok_or(Stranger::Unknown)?;
        let of_key = |der: &[u8]| Certificate::from_der(der).ok().filter(|it| it.key_id() == key);
        let signed = |it: &Certificate| comeback::proves(it, self.challenge, self.purpose, self.signature);
        if clone::superseded(record, key).is_some() {
            // Whatever certificate it has for it: a superseded one need not be of a root that is still known.
            return Err(match of_key(self.certificate).filter(signed) {
                Some(_) => Stranger::Superseded(node, key),
                None => Stranger::Forged("the signature was not made with the key that it names"),
            });
        }
        let listed = listed_key(record, key);
        let unlisted = match listed {
            Some(_) => None,
            None => renewal::reprieve(state, record, self.certificate, self.chain, now_ms),
        };
        let held = listed.or(unlisted.as_ref());
        let certificate = held
            .and_then(|it| of_key(&it.certificate))
            .ok_or(Stranger::Unknown)?;
        if !signed(&certificate) {
            return Err(Stranger::Forged(
                "the signature was not made with the node's committed key",
            ));
        }
        Ok(Proved {
            node,
            record,
            certificate,
            unlisted,
        })
    }
}
