//! The simulated machines. Each has a disk that outlives its process, and a replica while that process runs.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bulkhead_platform::error::error_chain;
use bulkhead_platform::sync::lock;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::RaftMessage;
use bulkhead_proto::{ClusterId, Method, NodeId};
use bulkhead_raft::encryption::{DataKeys, FrameCipher};
use bulkhead_raft::file_system::SimFileSystem;
use bulkhead_raft::runtime::{AsyncTaskPauseSwitch, BlockingExecutor};
use bulkhead_raft::store::RaftStoreConfig;
use bulkhead_raft::transport::{LogRollbackDetector, MemberIdentity, RaftClientFactory, RaftService};
use bulkhead_raft::{
    FatalReplicaError, RaftMemberInfo, RaftReplica, RaftTiming, ReplicaConfig, VoterReconcileProgress,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Extensions, Status};

use super::SimulationPlan;
use super::fault::ProcessStopMode;
use super::network::{AcceptAnyPeer, NetworkLinkFaults, SimTransport};
use super::record::{LastObservedReplicaState, SimEventKind, SimRecorder, SimRunResult};
use super::rng::SimRng;
use super::world::SimClock;
use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;

/// The directory for the log and snapshots on each disk.
const DIRECTORY: &str = "/raft";
/// The cluster ID and epoch to which all messages and stores are bound.
pub(super) const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
pub(super) const EPOCH: u64 = 1;

/// One lifetime of a simulated Raft member's process, from start to exit. Each restart creates a new
/// incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ProcessIncarnation {
    pub(super) member: u64,
    number: u64,
}

/// The simulated process of one Raft member. It is either running or paused.
pub(super) struct SimProcess {
    pub(super) incarnation: ProcessIncarnation,
    pub(super) replica: RaftReplica,
    pub(super) service: RaftService,
    /// A switch that holds back incoming messages while the simulated process is paused.
    pub(super) gate: AsyncTaskPauseSwitch,
}

impl SimProcess {
    /// Delivers a single-message RPC and discards the response.
    pub(super) async fn deliver(&self, method: Method, message: RaftMessage) -> Result<(), Status> {
        let responses = self
            .service
            .serve(method, Extensions::new(), stream::iter([Ok(message)]).boxed());
        responses.await?.try_next().await.map(drop)
    }

    /// Returns the term in which this Raft replica may act as the leader, if any.
    pub(super) fn leading(&self) -> Option<u64> {
        self.replica.leadership().borrow().leading
    }
}

/// A simulated machine. Clones share the disk and the process.
#[derive(Clone, Default)]
pub(super) struct SimRaftMachine {
    pub(super) disk: SimFileSystem,
    /// A switch that stalls the simulated disk: while it is in its paused state, no flush completes.
    pub(super) stall: AsyncTaskPauseSwitch,
    incarnations: u64,
    pub(super) process: Option<Arc<SimProcess>>,
}

/// A simulated Raft cluster: its machines and the network between them.
pub(super) struct SimRaftCluster {
    pub(super) record: SimRecorder,
    /// The RNG for message delays.
    pub(super) delays: SimRng,
    /// The RNG that decides which unsynced data survives a power loss.
    crashes: SimRng,
    /// The machines that should be Raft members, keyed by member ID.
    machines: Mutex<BTreeMap<u64, SimRaftMachine>>,
    links: Mutex<NetworkLinkFaults>,
    /// For each `(client, server)` pair of members, a token that is canceled when their connection is reset.
    connections: Mutex<BTreeMap<(u64, u64), CancellationToken>>,
}

fn member(id: u64) -> RaftMemberInfo {
    RaftMemberInfo {
        node: NodeId::from_bytes(u128::from(id).to_be_bytes()),
        address: format!("m{id}"),
    }
}

impl SimRaftCluster {
    /// Starts every machine and makes them all voters. A failure is recorded as a violation.
    pub(super) async fn bootstrap(plan: SimulationPlan) -> Arc<Self> {
        let cluster = Arc::new(Self {
            delays: SimRng::new(plan.seed, 1),
            crashes: SimRng::new(plan.seed, 2),
            machines: Mutex::default(),
            links: Mutex::default(),
            connections: Mutex::default(),
            record: SimRecorder::new(plan, SimClock::Tokio(Instant::now())),
        });
        for id in 1..=cluster.record.plan.members {
            cluster.boot(id).await;
        }
        if let Some(first) = cluster.process(1)
            && let Err(why) = cluster.make_voters(&first.replica).await
        {
            cluster.record.violation(InvariantRule::WritesResume, why);
        }
        cluster
    }

    async fn make_voters(&self, first: &RaftReplica) -> Result<(), String> {
        let initialized = first.initialize(member(1)).await;
        initialized.map_err(|error| format!("could not initialize the cluster: {error}"))?;
        let desired = BTreeSet::from_iter(self.ids());
        let deadline = Instant::now() + Duration::from_secs(30);
        while first.members().voters != desired {
            if Instant::now() > deadline {
                return Err(format!("not all members became voters: {:?}", first.members()));
            }
            for id in 2..=self.record.plan.members {
                if let Err(error) = first.add_learner(id, member(id)).await {
                    self.record
                        .note(format_args!("m{id} is not a learner yet: {error}"));
                    sleep(Duration::from_millis(50)).await;
                }
            }
            while first.reconcile_voters(&desired).await == Ok(VoterReconcileProgress::Moved) {}
        }
        self.record.note("all members are voters");
        Ok(())
    }

    /// Stops every process and returns the report.
    pub(super) async fn finish(&self) -> SimRunResult {
        for id in self.ids() {
            self.stop(id, ProcessStopMode::Killed).await;
        }
        self.record.report()
    }

    pub(super) fn links(&self) -> MutexGuard<'_, NetworkLinkFaults> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a token that is canceled when the current connection from `client` to `server` is reset.
    pub(super) fn connection(&self, client: u64, server: u64) -> CancellationToken {
        lock(&self.connections)
            .entry((client, server))
            .or_default()
            .clone()
    }

    /// Resets the simulated connections for which `is_affected(client, server)` returns true. A reset does
    /// not reach a peer on the other side of a partition.
    pub(super) fn reset_connections(&self, is_affected: impl Fn(u64, u64) -> bool) {
        let links = self.links();
        lock(&self.connections).retain(|&(client, server), reset| {
            if is_affected(client, server) && links.is_open(client, server) && links.is_open(server, client) {
                reset.cancel();
            }
            !reset.is_cancelled()
        });
    }

    pub(super) fn machines(&self) -> MutexGuard<'_, BTreeMap<u64, SimRaftMachine>> {
        self.machines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the member IDs of all machines.
    pub(super) fn ids(&self) -> Vec<u64> {
        self.machines().keys().copied().collect()
    }

    pub(super) fn process(&self, member: u64) -> Option<Arc<SimProcess>> {
        self.machines().get(&member)?.process.clone()
    }

    /// Returns the running processes, ordered by member ID.
    pub(super) fn processes(&self) -> Vec<Arc<SimProcess>> {
        self.machines()
            .values()
            .filter_map(|machine| machine.process.clone())
            .collect()
    }

    pub(super) fn is_running(&self, incarnation: ProcessIncarnation) -> bool {
        self.process(incarnation.member)
            .is_some_and(|process| process.incarnation == incarnation)
    }

    /// Returns the process that may act as the leader in the highest term.
    pub(super) fn leader(&self) -> Option<Arc<SimProcess>> {
        let leading = self
            .processes()
            .into_iter()
            .filter_map(|process| Some((process.leading()?, process)));
        leading.max_by_key(|(term, _)| *term).map(|(_, leader)| leader)
    }

    /// Starts a machine's process from the state on its disk. Creates the machine if the ID is new.
    async fn boot(self: &Arc<Self>, id: u64) {
        self.machines().entry(id).or_default().incarnations += 1;
        let machine = self.machines()[&id].clone();
        let plan = &self.record.plan;
        let incarnation = ProcessIncarnation {
            member: id,
            number: machine.incarnations,
        };
        let seed = plan.incarnation_seed(id, machine.incarnations);
        let binding = MemberIdentity {
            cluster: CLUSTER,
            epoch: EPOCH,
            member: id,
        };
        let cluster = self.clone();
        let rollback_detector = LogRollbackDetector::default();
        let transport = SimTransport {
            cluster,
            me: incarnation,
        };
        let network = RaftClientFactory::new(transport, binding, rollback_detector.clone());
        let gate = AsyncTaskPauseSwitch::default();
        let parts = ReplicaConfig {
            store: RaftStoreConfig {
                fs: Arc::new(machine.disk.mounted()),
                directory: DIRECTORY.into(),
                sealing: FrameCipher {
                    keys: Arc::new(DataKeys::new(&[7; 32], None)),
                    store: [id.to_le_bytes()[0]; 16],
                    cluster_epoch: EPOCH,
                    member: id,
                },
                entropy: Arc::new(SimRng::new(seed, 3)),
                log: plan.log_options(seed, machine.stall),
            },
            network: network.clone(),
            timing: RaftTiming {
                snapshot_timeout: Duration::from_secs(5),
                events: plan.events,
                ..plan.timing()
            },
            blocking: BlockingExecutor::Inline,
            rollback_detector,
        };
        // If a simulated power loss removed the directory, it is created again. Acknowledged data was synced.
        let replica = match gate.clone().hold(RaftReplica::start(parts)).await {
            Ok(replica) => replica,
            Err(error) => {
                let why = format!("m{id} failed to start: {}", error_chain(&error));
                return self.record.violation(InvariantRule::CrashRecovery, why);
            }
        };
        let process = Arc::new(SimProcess {
            incarnation,
            service: RaftService::new(replica.raft(), network, Arc::new(AcceptAnyPeer)),
            replica,
            gate,
        });
        self.machines().entry(id).or_default().process = Some(process.clone());
        self.record.note(format_args!("m{id} started"));
        self.record.event(SimEventKind::Started { member: id });
        tokio::spawn(self.clone().observe(process));
    }

    /// Monitors a simulated Raft replica and checks it against the invariants. If the replica shuts down by
    /// itself, also stops its simulated process.
    async fn observe(self: Arc<Self>, process: Arc<SimProcess>) {
        let id = process.incarnation.member;
        let replica = &process.replica;
        let record = &self.record;
        let mut seen = LastObservedReplicaState::default();
        let mut stopped = pin!(replica.stopped());
        let fatal = loop {
            // A leader that has since been deposed need not have the writes that its successor acknowledged.
            if let Some(term) = record.observe(replica, id, &mut seen)
                && self
                    .processes()
                    .iter()
                    .all(|other| other.replica.members().term <= term)
            {
                record.check_leader_completeness(id, term, replica.index());
            }
            // Poll every simulated millisecond, because the replica's watches wake in a nondeterministic
            // order.
            match timeout(Duration::from_millis(1), &mut stopped).await {
                _ if !self.is_running(process.incarnation) => return,
                Ok(fatal) => break fatal,
                Err(_) => {}
            }
        };
        match fatal {
            FatalReplicaError::Panicked => {
                record.violation(InvariantRule::NoPanic, format_args!("m{id}: consensus panicked"))
            }
            FatalReplicaError::Store(why) => {
                record.count(ChaosEventKind::DiskFailures);
                record.note(format_args!("m{id} stopped: {why}"));
            }
            FatalReplicaError::Stopped => {}
        }
        self.stop(id, ProcessStopMode::Killed).await;
    }

    /// Stops a machine's simulated process if it is running. If `how` is a power loss, the machine's disk is
    /// affected even if the process has already stopped.
    pub(super) async fn stop(&self, id: u64, how: ProcessStopMode) {
        let machine = self.machines()[&id].clone();
        self.machines().entry(id).or_default().process = None;
        match how {
            ProcessStopMode::Killed => {
                machine.disk.kill();
                self.reset_connections(|client, server| client == id || server == id);
            }
            ProcessStopMode::PowerLost => machine.disk.crash(&mut |count| self.crashes.below(count)),
        }
        machine.stall.open();
        if let Some(process) = machine.process {
            self.record.event(SimEventKind::Exited { member: id });
            // Unpause the process so that its remaining tasks fail on their dead files and network.
            process.gate.open();
            process.replica.shutdown().await;
        }
    }

    /// Starts the process on every machine that has none.
    pub(super) async fn restart_all(self: &Arc<Self>) {
        for id in self.ids() {
            if self.process(id).is_none() {
                self.stop(id, ProcessStopMode::Killed).await; // clears any disk fault
                self.boot(id).await;
            }
        }
    }

    /// Destroys a machine and its disk, and adds a new machine with an unused member ID. Returns the new ID,
    /// or `None` if the cluster cannot safely lose the machine now.
    pub(super) async fn replace(self: &Arc<Self>, lost: u64) -> Option<u64> {
        let ids = self.ids();
        if ids.len() < 3 || self.processes().len() < ids.len() || !self.all_vote(&self.leader()?.replica) {
            return None;
        }
        let new = if is_injected(Bug::ReusesMemberId) {
            lost
        } else {
            ids.last()? + 1
        };
        self.stop(lost, ProcessStopMode::PowerLost).await;
        // Keep counting incarnations, so that a leftover task of the lost machine is not mistaken for the new
        // one.
        let incarnations = self.machines().remove(&lost)?.incarnations;
        self.machines().entry(new).or_default().incarnations = incarnations;
        self.boot(new).await;
        Some(new)
    }

    /// Returns whether the leader sees exactly the current machines as voters.
    fn all_vote(&self, leader: &RaftReplica) -> bool {
        let members = leader.members();
        let wanted = self.ids();
        let caught_up = |id: &u64| members.matched.get(id).is_some_and(Option::is_some);
        members.voters.iter().eq(&wanted)
            && members.learners.is_empty()
            && !members.joint
            && wanted.iter().all(|id| *id == leader.member() || caught_up(id))
    }

    /// Continuously reconciles the voter set with the current machines, as the leader of a real cluster does.
    pub(super) async fn reconcile_members(self: Arc<Self>) {
        loop {
            sleep(Duration::from_millis(100)).await;
            let Some(leader) = self.leader().filter(|process| !self.all_vote(&process.replica)) else {
                continue;
            };
            let known = leader.replica.members();
            let wanted = BTreeSet::from_iter(self.ids());
            if known.voters.len() < wanted.len() {
                let why = format!("the voters are only {:?}, expected {wanted:?}", known.voters);
                self.record.violation(InvariantRule::EnoughVoters, why);
            }
            // A failure is retried in the next iteration, under whichever leader there is.
            let _retried = match wanted.iter().find(|id| !known.nodes.contains_key(*id)) {
                Some(id) => leader.replica.add_learner(*id, member(*id)).await,
                None => leader.replica.reconcile_voters(&wanted).await.map(drop),
            };
        }
    }

    /// Waits until all replicas converge, and checks their state against the history.
    pub(super) async fn wait_for_convergence(&self) {
        let replicas = self
            .processes()
            .into_iter()
            .map(|process| (process.incarnation.member, process.replica.clone()));
        let replicas = Vec::from_iter(replicas);
        let deadline = Instant::now() + super::REPLICA_CONVERGENCE_TIMEOUT;
        while let Err(why) = self.record.check_converged(&replicas, replicas.len()) {
            if Instant::now() > deadline {
                return self.record.violation(InvariantRule::ReplicasConverge, why);
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}
