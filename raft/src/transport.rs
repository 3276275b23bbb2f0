//! The Raft transport. [`RaftClientFactory`] sends this member's requests over a [`RaftTransport`], which is gRPC
//! except in simulations, and [`RaftService`] handles the requests of the other members.
//!
//! Each message carries its cluster, epoch, sender and receiver. The receiver rejects a message that is
//! addressed to another member, or whose sender does not match the client's certificate. The terms and
//! indexes in it must be plausible ([`TermAndIndexLimits`]).

mod batching;
mod bounds;
mod in_flight;
mod leader_loss;
mod message;
mod network;
mod rollback_detection;
mod service;
#[cfg(test)]
mod tests;
mod votes;

use std::time::Duration;

use bulkhead_proto::ClusterId;
use bulkhead_proto::wire::{AppendEntries, RaftMessage, SnapshotHead};
use bytes::Bytes;
use futures::stream::BoxStream;
use prost::Message;
use tonic::Status;

use crate::encoding::{from_head, to_head};
use bounds::WarningDeduplicator;

pub use bounds::{INDEXES_PER_EPOCH, InvalidMessageError, TermAndIndexLimits};
pub(crate) use leader_loss::FollowerViewOfLeader;
pub use network::{DialError, MemberDialer, PendingCall, RaftClientFactory, RaftTransport, Requests};
pub use rollback_detection::{LogRollbackDetector, LogRolledBackError, RollbackDetectionKey};
pub use service::{MemberAuthenticator, RaftService};

/// Time without a response after which a stream of Raft appends is closed. It allows for several disk
/// flushes. A longer timeout would only delay the detection of a dead peer.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The slowest transfer rate that is assumed when [`APPEND_TIMEOUT`] is extended for a large append. TCP
/// reaches about twice this rate with a round-trip time of 300 ms and 1% packet loss.
const MIN_BYTES_PER_SECOND: u32 = 32 << 10;
/// Time after which a snapshot transfer is aborted if the next chunk is not received or consumed.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum total size of a snapshot, which a manager has to hold decoded in memory.
pub const MAX_SNAPSHOT_BYTES: usize = 1 << 30;

/// The incoming messages of an RPC. An error ends the stream.
pub type Messages = BoxStream<'static, Result<RaftMessage, Status>>;

/// The cluster id, cluster epoch and member id that identify this Raft member in its messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberIdentity {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The cluster epoch. Restore and recovery increment it to fence off older Raft replicas.
    pub epoch: u64,
    /// This Raft member's id.
    pub member: u64,
}

/// The local end of the Raft transport: this member's identity and what it tracks about the other members.
#[derive(Debug, Clone)]
struct LocalRaftMember {
    binding: MemberIdentity,
    rollback_detector: LogRollbackDetector,
    log_throttle: WarningDeduplicator,
}

impl LocalRaftMember {
    fn new(binding: MemberIdentity, detector: LogRollbackDetector) -> Self {
        Self {
            binding,
            rollback_detector: detector,
            log_throttle: WarningDeduplicator::default(),
        }
    }

    fn limits(&self) -> TermAndIndexLimits {
        TermAndIndexLimits::now(self.binding.epoch)
    }

    fn encode_message(&self, to: u64, payload: &impl Message) -> RaftMessage {
        self.wrap_payload(to, payload.encode_to_vec().into())
    }

    fn wrap_payload(&self, to: u64, payload: Bytes) -> RaftMessage {
        let mut message = RaftMessage {
            payload,
            cluster_id: self.binding.cluster.to_wire(),
            epoch: self.binding.epoch,
            from: self.binding.member,
            to,
            ..RaftMessage::default()
        };
        self.rollback_detector.attach_watermarks(&mut message);
        message
    }

    /// Returns whether a message is addressed to this cluster, epoch and member.
    fn is_recipient_of(&self, message: &RaftMessage) -> bool {
        message.cluster_id == self.binding.cluster.as_bytes()
            && message.epoch == self.binding.epoch
            && message.to == self.binding.member
    }
}

/// Fuzzing entry point: parses `bytes` as each message type that needs more than protobuf decoding, and
/// asserts that valid messages round-trip.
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
