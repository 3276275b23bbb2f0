use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bulkhead_platform::sync::lock;
use bulkhead_proto::ClusterId;
use tokio::time::timeout;
use tonic::{Extensions, Status};

use super::*;
use crate::file_system::SimFileSystem;
use crate::log_store::tests::DeterministicEntropy;
use crate::runtime::BlockingExecutor;
use crate::store::tests::{me, store, wait_until_leading};
use crate::transport::{
    MemberAuthenticator, MemberIdentity, PendingCall, RaftService, RaftTransport, Requests,
};
use crate::{RaftMemberInfo, RaftReplica, ReplicaConfig, VoterReconcileProgress};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// An in-memory network of hosts that need `vote_delay` to store a new vote.
#[derive(Clone)]
struct SlowHosts {
    running: Arc<Mutex<BTreeMap<u64, (Raft, RaftService)>>>,
    vote_delay: Duration,
}

impl MemberAuthenticator for SlowHosts {
    fn is_authenticated_as(&self, _: &Extensions, _: u64) -> bool {
        true
    }
}

impl RaftTransport for SlowHosts {
    fn call(&self, to: u64, _: &RaftMemberInfo, method: Method, requests: Requests) -> PendingCall {
        let (target, vote_delay) = (lock(&self.running).get(&to).cloned(), self.vote_delay);
        Box::pin(async move {
            sleep(Duration::from_millis(1)).await;
            let (raft, service) = target.ok_or_else(|| Status::unavailable("the host is down"))?;
            let before = stored_vote(&raft).await;
            let responses = service
                .serve(method, Extensions::new(), requests.map(Ok).boxed())
                .await;
            if method == Method::RaftVote && stored_vote(&raft).await != before {
                sleep(vote_delay).await;
            }
            responses
        })
    }
}

async fn stored_vote(raft: &Raft) -> Option<Vote> {
    raft.with_raft_state(|state| *state.vote_ref()).await.ok()
}

/// Starts a replica on each disk, with the member ids 1, 2 and so on.
async fn start_all(disks: &[SimFileSystem], vote_delay: Duration) -> Vec<RaftReplica> {
    let hosts = SlowHosts {
        running: Arc::default(),
        vote_delay,
    };
    // A shared source gives each replica other random timeouts.
    let entropy = Arc::new(DeterministicEntropy::default());
    let mut replicas = Vec::new();
    for (member, disk) in (1..).zip(disks) {
        let binding = MemberIdentity {
            cluster: ClusterId::from_bytes([7; 16]),
            epoch: 1,
            member,
        };
        let network = RaftClientFactory::new(hosts.clone(), binding, Default::default());
        let mut store = store(&disk.mounted(), "/raft", 1, member);
        store.entropy = entropy.clone();
        let replica = RaftReplica::start(ReplicaConfig {
            store,
            network: network.clone(),
            timing: RaftTiming {
                election_timeout: ELECTION_TIMEOUT,
                ..RaftTiming::default()
            },
            blocking: BlockingExecutor::Inline,
            rollback_detector: Default::default(),
        });
        let replica = replica.await.expect("the replica starts");
        let service = RaftService::new(replica.raft(), network, Arc::new(hosts.clone()));
        lock(&hosts.running).insert(member, (replica.raft().clone(), service));
        replicas.push(replica);
    }
    replicas
}

/// Makes the first replica the leader of `size` voters.
async fn form_cluster(replicas: &[RaftReplica], size: u64) {
    let voters = BTreeSet::from_iter(1..=size);
    let first = &replicas[0];
    first.initialize(me()).await.expect("the cluster initializes");
    wait_until_leading(first).await;
    for id in 2..=size {
        // The replica's view of the membership follows each change with a short delay.
        sleep(ELECTION_TIMEOUT / 10).await;
        first.add_learner(id, me()).await.expect("the learner catches up");
    }
    while first.reconcile_voters(&voters).await != Ok(VoterReconcileProgress::Settled) {
        sleep(ELECTION_TIMEOUT / 10).await;
    }
    sleep(ELECTION_TIMEOUT).await;
}

#[tokio::test(start_paused = true)]
async fn voter_that_has_just_failed_is_not_confirmed_as_alive() {
    let disks = [(); 4].map(|()| SimFileSystem::new());
    let replicas = start_all(&disks, Duration::ZERO).await;
    form_cluster(&replicas, 4).await;
    replicas[3].shutdown().await;
    sleep(Duration::from_millis(10)).await;

    assert_eq!(replicas[0].members().alive, BTreeSet::from([1, 2, 3, 4]));
    let confirmed = replicas[0].confirmed_members(ELECTION_TIMEOUT / 2).await;
    assert_eq!(confirmed.alive, BTreeSet::from([1, 2, 3]));
    for replica in &replicas[..3] {
        replica.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn managers_that_restart_together_elect_a_leader_although_votes_miss_the_deadline() {
    for (size, vote_delay) in [(3, ELECTION_TIMEOUT * 3 / 4), (5, ELECTION_TIMEOUT * 3 / 2)] {
        let voters = BTreeSet::from_iter(1..=size);
        let disks = Vec::from_iter(voters.iter().map(|_| SimFileSystem::new()));
        let replicas = start_all(&disks, Duration::ZERO).await;
        form_cluster(&replicas, size).await;
        for (replica, disk) in replicas.iter().zip(&disks) {
            assert_eq!(replica.members().voters, voters);
            replica.shutdown().await;
            disk.kill();
        }

        let replicas = start_all(&disks, vote_delay).await;
        let elected = async {
            while replicas
                .iter()
                .all(|replica| replica.leadership().borrow().leading.is_none())
            {
                sleep(ELECTION_TIMEOUT / 10).await;
            }
        };
        // The time is simulated. Without the backoff, no election ever succeeds.
        timeout(Duration::from_secs(300), elected)
            .await
            .expect("a leader is elected");
        for replica in &replicas {
            replica.shutdown().await;
        }
    }
}

#[test]
fn election_delay_doubles_after_several_terms_without_a_leader_up_to_a_limit() {
    let delays = [0, 3, 4, 5, 6, 7, u32::MAX].map(|terms| election_delay(terms, ELECTION_TIMEOUT));
    let expected = [None, None, Some(2), Some(4), Some(8), Some(8), Some(8)];
    assert_eq!(delays, expected.map(|seconds| seconds.map(Duration::from_secs)));
}
