//! The Raft transport. [`Network`] sends this member's requests over a [`Carrier`], which is gRPC outside of simulations, and
//! [`RaftService`] answers the requests of the other members.
//!
//! Each message names its cluster, epoch, sender and receiver. The receiver refuses a message that is meant for somebody else, or
//! whose sender the caller's certificate does not stand for. The terms and indexes inside must be plausible ([`Bounds`]).

mod bounds;
mod in_flight;
mod message;
mod network;
mod service;
#[cfg(test)]
mod tests;
mod votes;
mod witness;

use std::time::Duration;

use bulkhead_proto::ClusterId;
use bulkhead_proto::wire::{AppendEntries, RaftMessage, SnapshotHead};
use bytes::Bytes;
use futures::stream::BoxStream;
use prost::Message;
use tonic::Status;

use crate::encoding::{from_head, to_head};
use bounds::Complaints;

pub use bounds::{Bounds, Refused};
pub use network::{Calling, Carrier, Dial, DialError, Network, Requests};
pub use service::{BindPeer, RaftService};
pub use witness::{MarkKey, RolledBack, Witness};

/// An append without an answer for this long ends its stream. Several disk flushes; longer only hides a dead peer.
const APPEND_WAIT: Duration = Duration::from_secs(2);
/// A snapshot whose next chunk does not come, or is not taken, for this long is given up.
const CHUNK_WAIT: Duration = Duration::from_secs(10);
/// Bytes of a snapshot in all: what a manager may have to hold decoded.
const SNAPSHOT_BYTES: usize = 1 << 30;

/// The messages that arrive in one direction of a call. An error ends them.
pub type Messages = BoxStream<'static, Result<RaftMessage, Status>>;

/// Whose messages these are. The same on every message of one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Binding {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its epoch: raised by restore and recover, so that replicas of before are not listened to.
    pub epoch: u64,
    /// This member.
    pub member: u64,
}

/// How this member speaks with the others: as whom, and what it remembers of them.
#[derive(Debug, Clone)]
struct Voice {
    binding: Binding,
    witness: Witness,
    complaints: Complaints,
}

impl Voice {
    fn new(binding: Binding, witness: Witness) -> Self {
        Self {
            binding,
            witness,
            complaints: Complaints::default(),
        }
    }

    fn say(&self, to: u64, said: &impl Message) -> RaftMessage {
        self.send(to, said.encode_to_vec().into())
    }

    fn send(&self, to: u64, payload: Bytes) -> RaftMessage {
        let mut message = RaftMessage {
            payload,
            cluster_id: self.binding.cluster.to_wire(),
            epoch: self.binding.epoch,
            from: self.binding.member,
            to,
            ..RaftMessage::default()
        };
        self.witness.tell(&mut message);
        message
    }

    /// Whether a message is of this cluster and epoch, and to this member.
    fn is_meant(&self, message: &RaftMessage) -> bool {
        message.cluster_id == self.binding.cluster.as_bytes()
            && message.epoch == self.binding.epoch
            && message.to == self.binding.member
    }
}

/// For tests with damaged bytes: reads them as the messages that need more than decoding. What is one reads the same once it is
/// written again.
#[doc(hidden)]
pub fn read_every_message(bytes: &[u8]) {
    if let Ok(Ok(request)) = AppendEntries::decode(bytes).map(message::to_append) {
        let again = message::to_append(message::from_append(&request));
        assert_eq!(again.map(|again| again.entries), Ok(request.entries));
    }
    if let Ok(Ok((vote, meta))) = SnapshotHead::decode(bytes).map(to_head) {
        assert_eq!(to_head(from_head(Some(&vote), &meta)), Ok((vote, meta)));
    }
}
