//! Connections to the other managers: a dialer holds one mTLS connection to each.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_identity::{Identity, PinnedKeys};
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::peer_client::PeerClient;
use bulkhead_proto::{MemberId, limits};
use bulkhead_raft::transport::{DialError, MemberDialer};
use bulkhead_raft::{RaftMemberInfo, RaftReplica};
use tonic::transport::Channel;

use super::address_book::ManagerAddressBook;

/// Connection cache by member id. A connection is replaced when the member's address or this node's
/// credentials change. The node id is verified on connect, so another machine that takes over an address is
/// rejected.
#[derive(Debug, Clone)]
pub(crate) struct ManagerDialer {
    identity: Identity,
    known: PinnedKeys,
    addresses: ManagerAddressBook,
    is_for_relays: bool,
    channels: Arc<Mutex<HashMap<u64, CachedChannel>>>,
}

/// A cached connection: the Raft member, the version of this node's credentials that it uses, and the gRPC
/// channel.
type CachedChannel = (RaftMemberInfo, u64, Channel);

impl ManagerDialer {
    /// Creates a dialer that connects as `identity` and verifies managers against the keys in `known`.
    pub(crate) fn new(identity: Identity, known: PinnedKeys) -> Self {
        ManagerDialer {
            identity,
            known,
            addresses: ManagerAddressBook::default(),
            is_for_relays: false,
            channels: Arc::default(),
        }
    }

    /// Makes the dialer prefer these addresses to those in the Raft configuration.
    pub(crate) fn with_addresses(self, addresses: ManagerAddressBook) -> Self {
        Self { addresses, ..self }
    }
}

impl MemberDialer for ManagerDialer {
    /// Returns the channel to a member, creating it on first use.
    fn channel(&self, id: u64, member: &RaftMemberInfo) -> Result<Channel, DialError> {
        let member = &self.addresses.resolve(member);
        let mut channels = lock(&self.channels);
        let credentials = *self.identity.changed().borrow();
        if let Some((known, of, channel)) = channels.get(&id)
            && (known, *of) == (member, credentials)
        {
            return Ok(channel.clone());
        }
        let expect = ExpectedServerIdentity::Manager(member.node, self.known.clone());
        let channel = if self.is_for_relays {
            tls::relay_channel(&self.identity, &member.address, expect)
        } else {
            tls::channel(&self.identity, &member.address, expect)
        };
        let channel = channel.map_err(|error| DialError(error.to_string()))?;
        channels.insert(id, (member.clone(), credentials, channel.clone()));
        Ok(channel)
    }
}

/// The other members of this manager's cluster.
#[derive(Debug, Clone)]
pub(crate) struct PeerManagers {
    pub(crate) replica: RaftReplica,
    dialer: ManagerDialer,
    relay_dialer: ManagerDialer,
}

impl PeerManagers {
    /// Creates the peer set for the members of `replica`.
    pub(crate) fn new(replica: RaftReplica, dialer: ManagerDialer) -> Self {
        let relay_dialer = ManagerDialer {
            is_for_relays: true,
            channels: Arc::default(),
            ..dialer.clone()
        };
        PeerManagers {
            replica,
            dialer,
            relay_dialer,
        }
    }

    /// Returns the same members on separate connections, for streams that wait for a client. Such streams must not delay
    /// the other requests between managers.
    pub(crate) fn for_relays(&self) -> Self {
        Self {
            dialer: self.relay_dialer.clone(),
            ..self.clone()
        }
    }

    /// Returns the addresses at which the other managers are dialed.
    pub(crate) fn addresses(&self) -> &ManagerAddressBook {
        &self.dialer.addresses
    }

    /// Returns a client for `member`, or `None` if it is not a member or cannot be dialed.
    pub(crate) fn client(&self, member: u64) -> Option<PeerClient<Channel>> {
        let members = self.replica.members();
        let channel = self.dialer.channel(member, members.nodes.get(&member)?).ok()?;
        Some(client(channel))
    }

    /// Waits for `call`, which is an RPC to the member `leader`. Returns `None` as soon as this manager follows
    /// another leader, because a silent leader never responds.
    pub(crate) async fn while_following<T>(&self, leader: u64, call: impl Future<Output = T>) -> Option<T> {
        let mut leadership = self.replica.leadership();
        // A hint can name a new leader while this manager still follows the previous one.
        let known = leadership.borrow_and_update().leader;
        let replaced = leadership.wait_for(|now| ![None, known, Some(leader)].contains(&now.leader));
        tokio::select! {
            biased;
            response = call => Some(response),
            _ = replaced => None,
        }
    }

    /// Returns a channel to each of the other members.
    pub(crate) fn other_members(&self) -> Vec<(MemberId, Channel)> {
        let this_member = self.replica.member();
        let members = self.replica.members();
        let others = members.nodes.iter().filter(|(id, _)| **id != this_member);
        others
            .filter_map(|(id, member)| Some((MemberId(*id), self.dialer.channel(*id, member).ok()?)))
            .collect()
    }
}

/// Creates a peer client with Bulkhead's message size limits.
pub(crate) fn client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
}
