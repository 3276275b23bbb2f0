//! Injects faults that a cluster with the default timeouts must tolerate, one at a time, and checks that none
//! causes an election or a failed write. The run ends with a fault that requires exactly one election.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::REPLICA_CONVERGENCE_TIMEOUT;
use super::client::SimClient;
use super::cluster::{SimProcess, SimRaftCluster};
use super::fault::ProcessStopMode;
use super::network::NetworkLinkFaults;
use super::rng::SimRng;
use super::shape::PartitionTopology;
use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;

/// The base ID of the random number streams that choose the minor faults, which must cause no election.
const RNG_BASE: u64 = 500_000;
const LEADER_PAUSE: Duration = Duration::from_millis(500);
/// The duration of each fault that must cause no election, other than a pause of the leader. It is longer
/// than the default election timeout.
const FAULT_DURATION: Duration = Duration::from_secs(3);
/// The fault-free time before each fault, in which delayed messages arrive.
const QUIET_TIME: Duration = Duration::from_millis(600);
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time until a write succeeds again after the leader's port starts to refuse connections.
const MAX_REFUSED_FAILOVER: Duration = Duration::from_millis(250);
/// Maximum time until a write succeeds again after the leader stops responding.
const MAX_SILENT_FAILOVER: Duration = Duration::from_secs(2);

/// A fault that the cluster must tolerate without electing a new leader.
#[derive(Clone, Copy, Debug)]
enum LeaderPreservingFault {
    /// Every link has a round-trip time of 300 ms and loses 1% of the packets.
    LongDistance,
    PauseLeader,
    PauseFollower,
    /// A middlebox resets every connection once.
    ResetConnections,
    /// A firewall refuses all connections between the leader and one follower.
    RejectFollower,
    /// No packet passes between the leader and one follower.
    CutFollower,
}

/// A failure of the leader that must cause exactly one election.
#[derive(Clone, Copy, Debug)]
enum LeaderFailure {
    Killed,
    Silent,
    /// A firewall refuses all of the leader's connections. The leader keeps running, and its lease is still valid
    /// when its successor commits a write.
    Rejected,
}

/// Checks that an idle cluster with slow links keeps its leader. Under load, the responses to appends would hide
/// heartbeats that fail.
pub(super) async fn idle_across_regions(cluster: &SimRaftCluster) {
    let term = highest_term(cluster);
    cluster.links().long_distance = true;
    sleep(FAULT_DURATION * 2).await;
    cluster.links().long_distance = false;
    if highest_term(cluster) != term {
        let why = "an idle cluster with slow links held an election";
        cluster.record.violation(InvariantRule::NoNeedlessElection, why);
    }
}

/// Runs the fault phase of a simulation that injects only faults that the cluster must tolerate without an
/// election.
pub(super) async fn inject_faults(cluster: &Arc<SimRaftCluster>) {
    let (record, plan) = (&cluster.record, &cluster.record.plan);
    sleep(QUIET_TIME).await;
    let Some(leader) = cluster.leader() else {
        return record.violation(InvariantRule::NoNeedlessElection, "the new cluster has no leader");
    };
    let mut run = FaultToleranceTest {
        cluster,
        client: SimClient::new(999, cluster),
        term: highest_term(cluster),
        leader,
    };
    let end = Instant::now() + plan.fault_phase;
    while Instant::now() < end && !record.violated() {
        let number = record.next_fault_number();
        let rng = SimRng::new(plan.seed, RNG_BASE + u64::from(number));
        if !plan.without.contains(&number) {
            run.tolerate(number, &rng).await;
        }
        run.write_for(QUIET_TIME).await;
    }
    let failures = [
        LeaderFailure::Killed,
        LeaderFailure::Silent,
        LeaderFailure::Rejected,
    ];
    if let Some(failure) = SimRng::new(plan.seed, RNG_BASE).pick(&failures)
        && !record.violated()
    {
        run.fail_over(failure).await;
    }
}

struct FaultToleranceTest<'a> {
    cluster: &'a Arc<SimRaftCluster>,
    client: SimClient,
    /// The first elected leader. It must stay the leader during all faults that the cluster has to tolerate.
    leader: Arc<SimProcess>,
    term: u64,
}

impl FaultToleranceTest<'_> {
    /// Injects a random fault that must cause no election, and then reverts it.
    async fn tolerate(&mut self, number: u32, rng: &SimRng) {
        use LeaderPreservingFault::{
            CutFollower, LongDistance, PauseFollower, PauseLeader, RejectFollower, ResetConnections,
        };
        let cluster = self.cluster;
        let leader = self.leader.incarnation.member;
        let mut followers = cluster.processes();
        followers.retain(|process| process.incarnation.member != leader);
        let faults = [
            LongDistance,
            PauseLeader,
            PauseFollower,
            ResetConnections,
            RejectFollower,
            CutFollower,
        ];
        let (Some(fault), Some(follower)) = (rng.pick(&faults), rng.pick(&followers)) else {
            return;
        };
        let id = follower.incarnation.member;
        let link = vec![(leader, id), (id, leader)];
        cluster.record.note(format_args!(
            "fault {number}: {fault:?} (leader m{leader}, follower m{id})"
        ));
        cluster.record.count(ChaosEventKind::ToleratedFaults);
        match fault {
            LongDistance => cluster.links().long_distance = true,
            PauseLeader => {
                self.leader.gate.close();
                sleep(LEADER_PAUSE).await;
                return self.leader.gate.open();
            }
            PauseFollower => follower.gate.close(),
            ResetConnections => return cluster.reset_connections(|_, _| true),
            RejectFollower => reject(cluster, &link),
            CutFollower => cluster.links().cut = link,
        }
        self.write_for(FAULT_DURATION).await;
        *cluster.links() = NetworkLinkFaults::default();
        follower.gate.open();
        // An append that was lost in the fault holds up this follower until the append times out.
        let caught_up = follower.replica.wait_applied(self.leader.replica.index());
        if timeout(REPLICA_CONVERGENCE_TIMEOUT, caught_up).await.is_err() {
            cluster.record.violation(
                InvariantRule::ReplicasConverge,
                format_args!("m{id} did not catch up"),
            );
        }
    }

    /// Sends writes to the initial leader for the duration `length`. Checks that every write succeeds and
    /// that the Raft term stays the same.
    async fn write_for(&mut self, length: Duration) {
        let record = &self.cluster.record;
        let end = Instant::now() + length;
        while Instant::now() < end && !record.violated() {
            if !self.client.write(&self.leader).await {
                record.violation(
                    InvariantRule::NoNeedlessElection,
                    "a tolerated fault made a write fail",
                );
            }
            self.expect_term(self.term);
            sleep(WRITE_INTERVAL).await;
        }
    }

    fn expect_term(&self, expected: u64) {
        let term = highest_term(self.cluster);
        if term != expected {
            let why = format!("the term is {term}, but the faults require term {expected}");
            self.cluster
                .record
                .violation(InvariantRule::NoNeedlessElection, why);
        }
    }

    /// Makes the leader fail. Checks that one election replaces it in time, and that it serves no stale read.
    async fn fail_over(&mut self, failure: LeaderFailure) {
        let (cluster, old) = (self.cluster, self.leader.incarnation.member);
        let mut members = cluster.ids();
        members.sort_by_key(|id| *id != old);
        let links = PartitionTopology::FirstAlone.cuts(&members);
        cluster
            .record
            .note(format_args!("the leader m{old} fails: {failure:?}"));
        let start = Instant::now();
        let limit = match failure {
            LeaderFailure::Killed => {
                cluster.stop(old, ProcessStopMode::Killed).await;
                MAX_REFUSED_FAILOVER
            }
            LeaderFailure::Rejected => {
                reject(cluster, &links);
                MAX_REFUSED_FAILOVER
            }
            LeaderFailure::Silent => {
                cluster.links().cut = links;
                MAX_SILENT_FAILOVER
            }
        };
        let written = timeout(limit, async {
            loop {
                let new = cluster.leader().filter(|leader| leader.incarnation.member != old);
                if let Some(new) = new
                    && self.client.write(&new).await
                {
                    return;
                }
                sleep(Duration::from_millis(5)).await;
            }
        });
        if written.await.is_err() {
            let why = format!("no write succeeded within {limit:?} of the leader's failure ({failure:?})");
            return cluster.record.violation(InvariantRule::FastFailover, why);
        }
        cluster
            .record
            .note(format_args!("the failover took {:?}", start.elapsed()));
        self.expect_term(self.term + 1);
        self.client.read(self.leader.clone()).await;
    }
}

/// Resets the connections on these links, and refuses new ones.
fn reject(cluster: &SimRaftCluster, links: &[(u64, u64)]) {
    cluster.links().rejected = links.to_vec();
    cluster.reset_connections(|from, to| links.contains(&(from, to)));
}

fn highest_term(cluster: &SimRaftCluster) -> u64 {
    let terms = cluster
        .processes()
        .into_iter()
        .map(|process| process.replica.members().term);
    terms.max().unwrap_or(0)
}
