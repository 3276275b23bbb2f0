//! How this manager enters the quorum and leaves it.
//!
//! With its certificate it registers its envelope key, receives the log, and proves that it opens the key ring; then it votes. Each
//! step is done again after a crash, and none twice. When it leaves, the leader lets it go, or says why not.

use std::time::Duration;

use bulkhead_identity::seam::random;
use bulkhead_proto::Code;
use bulkhead_proto::wire::{self, Availability};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::ask::{channels, first_of};
use super::member::Member;
use crate::membership::gate;
use crate::peers;
use crate::refusal::{no_quorum, refuse};

/// Between two looks at how far a new manager came.
const POLL: Duration = Duration::from_millis(50);
/// After nobody could let it in.
const JOIN_PAUSE: Duration = Duration::from_millis(300);
/// One call to be let in; catching up with the log may take 10 s of it.
const JOIN_CALL: Duration = Duration::from_secs(12);
/// How long it tries to leave: a leader that leaves hands over first, and an election may lie between.
const LEAVE_PATIENCE: Duration = Duration::from_secs(15);
const LEAVE_PAUSE: Duration = Duration::from_millis(100);

/// Runs until this manager votes, or ends.
pub(super) async fn become_voter(member: &Member) {
    let walk = async {
        while !advance(member).await {
            sleep(POLL).await;
        }
        tracing::info!(raft.member = member.replica.member(), "this manager votes");
    };
    member.stop.run_until_cancelled(walk).await;
}

/// Takes the next step into the quorum, where that is this manager's to take; whether it is in.
async fn advance(member: &Member) -> bool {
    let state = member.replica.state();
    let members = member.replica.members();
    let votes = members.voters.contains(&member.replica.member());
    let is_in_raft = votes || members.learners.contains(&member.replica.member());
    let needs_help = match state.cluster().zip(state.node(member.node)) {
        None => !is_in_raft,
        // On its way out it asks for nothing, whatever it was about when it was told to go.
        Some((_, node)) if node.availability() == Availability::Drain => false,
        Some((_, node)) if !is_in_raft || node.envelope_key != member.key_ring.public() => true,
        Some((cluster, node)) => match member.key_ring.newest(cluster) {
            Ok(epoch) if node.opened_epoch < epoch => {
                member.say(|node| node.opened_epoch = epoch).await;
                false
            }
            Ok(_) => return votes,
            Err(error) => {
                tracing::debug!(%error, "the key ring does not open yet");
                true
            }
        },
    };
    if needs_help && let Err(error) = ask_to_join(member).await {
        tracing::debug!(%error, "no other manager has admitted this one yet");
        sleep(JOIN_PAUSE).await;
    }
    false
}

/// Asks the others in turn for envelopes and for a place in Raft.
async fn ask_to_join(member: &Member) -> anyhow::Result<()> {
    let register = &wire::RegisterEnvelopeKeyRequest {
        public_key: member.key_ring.public().to_vec(),
        request_id: random::<16>(&*member.entropy)?.to_vec(),
    };
    let join = &wire::JoinRaftRequest {
        member_id: member.replica.member(),
        address: member.place.advertise.clone(),
    };
    let ask = |manager| async move {
        let mut client = peers::client(manager);
        client.register_envelope_key(register.clone()).await?;
        client.join_raft(join.clone()).await.map(drop)
    };
    first_of(channels(&member.keep.identity, member.others()), JOIN_CALL, ask).await
}

/// Returns once the cluster does not count on this manager any more: until it is out of Raft, a majority may need it to
/// let it go.
pub(super) async fn leave(member: &Member) -> Result<(), Status> {
    let until = Instant::now() + LEAVE_PATIENCE;
    while let Err(status) = ask_to_leave(member).await {
        // Final: what the leader decided about this manager, not that none could be asked.
        if status.code() == tonic::Code::FailedPrecondition || Instant::now() >= until {
            return Err(status);
        }
        sleep(LEAVE_PAUSE).await;
    }
    // It is out once another manager refuses its key: its record is removed last of all.
    while Instant::now() < until {
        let members = member.replica.members().nodes.into_keys();
        for other in members.filter(|id| *id != member.replica.member()) {
            let Some(mut client) = member.peers.client(other) else {
                continue;
            };
            let request = wire::ReadIndexRequest { now: member.now_ms() };
            let asked = timeout(LEAVE_PAUSE * 5, client.read_index(request)).await;
            if matches!(asked, Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied) {
                return Ok(());
            }
        }
        sleep(LEAVE_PAUSE).await;
    }
    Err(refuse(
        Code::NotReady,
        tonic::Code::Unavailable,
        "the other managers have not taken it out of the quorum yet",
        "try again in a moment; `bulkhead cluster status` shows who votes",
    ))
}

/// Asks the leader once.
pub(super) async fn ask_to_leave(member: &Member) -> Result<(), Status> {
    let hint = "a majority of the managers must run: `bulkhead cluster status`";
    let no_leader = || no_quorum("no manager leads", hint);
    let leader = member.replica.leadership().borrow().leader;
    let leader = leader.ok_or_else(no_leader)?;
    let member_id = member.replica.member();
    if leader == member_id {
        let own = member.replica.state().node(member.node).map(|it| it.member_id);
        return gate::leave(member, own.ok_or_else(no_leader)?).await;
    }
    let mut client = member.peers.client(leader).ok_or_else(no_leader)?;
    client.leave_raft(wire::LeaveRaftRequest { member_id }).await?;
    Ok(())
}
