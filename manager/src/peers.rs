//! The other managers: one connection to each, over mutual TLS, for everything that managers say to each other.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use bulkhead_identity::tls::{self, Expect};
use bulkhead_identity::{Identity, Known};
use bulkhead_proto::wire::peer_client::PeerClient;
use bulkhead_proto::{MemberId, limits};
use bulkhead_raft::transport::{Dial, DialError};
use bulkhead_raft::{Member, Replica};
use tonic::transport::Channel;

use crate::registry;

/// Connections by member. A member whose address changed gets a new one, and everyone does when this node's credentials
/// changed; the exact node id is checked at connect, so an address that another machine took over leads nowhere.
#[derive(Debug, Clone)]
pub(crate) struct Dialer {
    identity: Identity,
    known: Known,
    channels: Arc<Mutex<HashMap<u64, Dialled>>>,
}

/// The member as it was dialled, with which credentials, and the connection.
type Dialled = (Member, u64, Channel);

impl Dialer {
    /// Connects as this identity, to managers that `known` knows by their keys.
    pub(crate) fn new(identity: Identity, known: Known) -> Self {
        Dialer {
            identity,
            known,
            channels: Arc::default(),
        }
    }
}

impl Dial for Dialer {
    /// The connection to a member; made when first used.
    fn channel(&self, id: u64, member: &Member) -> Result<Channel, DialError> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let credentials = *self.identity.changed().borrow();
        if let Some((known, of, channel)) = channels.get(&id)
            && (known, *of) == (member, credentials)
        {
            return Ok(channel.clone());
        }
        let expect = Expect::Manager(member.node, self.known.clone());
        let channel = tls::channel(&self.identity, &member.address, expect);
        let channel = channel.map_err(|error| DialError(error.to_string()))?;
        channels.insert(id, (member.clone(), credentials, channel.clone()));
        Ok(channel)
    }
}

/// The other members of this manager's cluster.
#[derive(Debug, Clone)]
pub(crate) struct Peers {
    pub(crate) replica: Replica,
    dialer: Dialer,
}

impl Peers {
    /// The members that this replica knows.
    pub(crate) fn new(replica: Replica, dialer: Dialer) -> Self {
        Peers { replica, dialer }
    }

    /// A client of one member, if it is one.
    pub(crate) fn client(&self, member: u64) -> Option<PeerClient<Channel>> {
        let members = self.replica.members();
        let channel = self.dialer.channel(member, members.nodes.get(&member)?).ok()?;
        Some(client(channel))
    }
}

impl registry::Peers for Peers {
    fn others(&self) -> Vec<(MemberId, Channel)> {
        let own = self.replica.member();
        let members = self.replica.members();
        let others = members.nodes.iter().filter(|(id, _)| **id != own);
        others
            .filter_map(|(id, member)| Some((MemberId(*id), self.dialer.channel(*id, member).ok()?)))
            .collect()
    }
}

/// The service that managers offer each other, with this project's bounds on a message.
pub(crate) fn client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(limits::MESSAGE_BYTES)
        .max_encoding_message_size(limits::MESSAGE_BYTES)
}
