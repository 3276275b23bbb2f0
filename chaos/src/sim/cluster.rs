//! The machines of a run. Each has a disk that outlives its program, and a replica while that program runs.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bulkhead_manager::refusal::chain;
use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::wire::RaftMessage;
use bulkhead_proto::{ClusterId, Method, NodeId};
use bulkhead_raft::encryption::{DataKeys, Sealing};
use bulkhead_raft::file_system::SimFileSystem;
use bulkhead_raft::runtime::{Blocking, Gate};
use bulkhead_raft::store::Store;
use bulkhead_raft::transport::{Binding, Network, RaftService, Witness};
use bulkhead_raft::{Fatal, Member, Parts, Reconciled, Replica, Timing};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Extensions, Status};

use super::Plan;
use super::dice::Dice;
use super::fault::Ending;
use super::network::{Links, Port, Unauthenticated};
use super::record::{Record, Report, Seen, What};
use super::world::SimClock;
use crate::counts::Tried;
use crate::rules::Rule;

/// The folder of log and snapshot on each disk.
const FOLDER: &str = "/raft";
/// What every message and every store of a run is bound to.
pub(super) const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
pub(super) const EPOCH: u64 = 1;

/// One life of a member's program: after a restart it is another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Life {
    pub(super) member: u64,
    number: u64,
}

/// A program that runs, or is stopped.
pub(super) struct Program {
    pub(super) life: Life,
    pub(super) replica: Replica,
    pub(super) service: RaftService,
    /// Closed while the program is stopped. What it is sent meanwhile waits for it.
    pub(super) gate: Gate,
}

impl Program {
    /// Hands it a call of one message, and drops the answer.
    pub(super) async fn hear(&self, method: Method, message: RaftMessage) -> Result<(), Status> {
        let answers = self
            .service
            .serve(method, Extensions::new(), stream::iter([Ok(message)]).boxed());
        answers.await?.try_next().await.map(drop)
    }

    /// The term in which it may act as the leader.
    pub(super) fn leading(&self) -> Option<u64> {
        self.replica.leadership().borrow().leading
    }
}

/// Clones share the disk and the program.
#[derive(Clone, Default)]
pub(super) struct Machine {
    pub(super) disk: SimFileSystem,
    /// While it is closed no flush of the disk ends.
    pub(super) stall: Gate,
    lives: u64,
    pub(super) program: Option<Arc<Program>>,
}

/// All machines, and the network between them.
pub(super) struct Cluster {
    pub(super) record: Record,
    /// Decides how long messages take.
    pub(super) delays: Dice,
    /// Decides what a disk keeps when it loses power.
    crashes: Dice,
    /// By member id. These are the members that the cluster is to have.
    machines: Mutex<BTreeMap<u64, Machine>>,
    links: Mutex<Links>,
}

fn member(id: u64) -> Member {
    Member {
        node: NodeId::from_bytes(u128::from(id).to_be_bytes()),
        address: format!("m{id}"),
    }
}

impl Cluster {
    /// Starts every machine, and makes them one cluster of voters. Where that fails, the record says so.
    pub(super) async fn found(plan: Plan) -> Arc<Self> {
        let cluster = Arc::new(Self {
            delays: Dice::new(plan.seed, 1),
            crashes: Dice::new(plan.seed, 2),
            machines: Mutex::default(),
            links: Mutex::default(),
            record: Record::new(plan, SimClock::Tokio(Instant::now())),
        });
        for id in 1..=cluster.record.plan.members {
            cluster.boot(id).await;
        }
        if let Some(first) = cluster.program(1)
            && let Err(why) = cluster.make_voters(&first.replica).await
        {
            cluster.record.violation(Rule::ServesAgain, why);
        }
        cluster
    }

    async fn make_voters(&self, first: &Replica) -> Result<(), String> {
        let initialised = first.initialise(member(1)).await;
        initialised.map_err(|error| format!("the cluster cannot be initialised: {error}"))?;
        let desired = BTreeSet::from_iter(self.ids());
        let late = Instant::now() + Duration::from_secs(30);
        while first.members().voters != desired {
            if Instant::now() > late {
                return Err(format!("not all became voters: {:?}", first.members()));
            }
            for id in 2..=self.record.plan.members {
                if let Err(error) = first.add_learner(id, member(id)).await {
                    self.record
                        .note(format_args!("m{id} is not a learner yet: {error}"));
                    sleep(Duration::from_millis(50)).await;
                }
            }
            while first.reconcile_voters(&desired).await == Ok(Reconciled::Moved) {}
        }
        self.record.note("all vote");
        Ok(())
    }

    /// Ends every program, and closes the record.
    pub(super) async fn finish(&self) -> Report {
        for id in self.ids() {
            self.stop(id, Ending::Killed).await;
        }
        self.record.report()
    }

    pub(super) fn links(&self) -> MutexGuard<'_, Links> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn machines(&self) -> MutexGuard<'_, BTreeMap<u64, Machine>> {
        self.machines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The member ids of all machines.
    pub(super) fn ids(&self) -> Vec<u64> {
        self.machines().keys().copied().collect()
    }

    pub(super) fn program(&self, member: u64) -> Option<Arc<Program>> {
        self.machines().get(&member)?.program.clone()
    }

    /// The programs that run, in the order of their member ids.
    pub(super) fn programs(&self) -> Vec<Arc<Program>> {
        self.machines()
            .values()
            .filter_map(|it| it.program.clone())
            .collect()
    }

    pub(super) fn runs(&self, life: Life) -> bool {
        self.program(life.member).is_some_and(|it| it.life == life)
    }

    /// The program that may act as the leader of the newest term.
    pub(super) fn leader(&self) -> Option<Arc<Program>> {
        let leading = self
            .programs()
            .into_iter()
            .filter_map(|it| Some((it.leading()?, it)));
        leading.max_by_key(|(term, _)| *term).map(|(_, leader)| leader)
    }

    /// Starts a machine's program on what its disk holds. An id that no machine has gets a new one.
    async fn boot(self: &Arc<Self>, id: u64) {
        self.machines().entry(id).or_default().lives += 1;
        let machine = self.machines()[&id].clone();
        let plan = &self.record.plan;
        let life = Life {
            member: id,
            number: machine.lives,
        };
        let seed = plan.seed_of(id, machine.lives);
        let binding = Binding {
            cluster: CLUSTER,
            epoch: EPOCH,
            member: id,
        };
        let cluster = self.clone();
        let witness = Witness::default();
        let gate = Gate::default();
        let parts = Parts {
            store: Store {
                fs: Arc::new(machine.disk.mounted()),
                folder: FOLDER.into(),
                sealing: Sealing {
                    keys: Arc::new(DataKeys::new(&[7; 32], None)),
                    store: [id.to_le_bytes()[0]; 16],
                    cluster_epoch: EPOCH,
                    member: id,
                },
                entropy: Arc::new(Dice::new(seed, 3)),
                log: plan.log(seed, machine.stall),
            },
            network: Network::new(Port { cluster, me: life }, binding, witness.clone()),
            timing: Timing {
                snapshot_wait: Duration::from_secs(5),
                events: plan.events,
                ..plan.timing()
            },
            blocking: Blocking::Inline,
            witness: witness.clone(),
        };
        // A folder that a simulated power loss took away is made again; whatever was acknowledged in it was synced.
        let replica = match gate.clone().hold(Replica::start(parts)).await {
            Ok(replica) => replica,
            Err(error) => {
                let why = format!("m{id} does not start: {}", chain(&error));
                return self.record.violation(Rule::StartsAgain, why);
            }
        };
        let program = Arc::new(Program {
            life,
            service: RaftService::new(&replica, binding, Arc::new(Unauthenticated), witness),
            replica,
            gate,
        });
        self.machines().entry(id).or_default().program = Some(program.clone());
        self.record.note(format_args!("m{id} runs"));
        self.record.event(What::Runs { member: id });
        tokio::spawn(self.clone().observe(program));
    }

    /// Holds everything that a replica shows against the rules, and ends the program if its replica stops by itself.
    async fn observe(self: Arc<Self>, program: Arc<Program>) {
        let id = program.life.member;
        let replica = &program.replica;
        let record = &self.record;
        let mut seen = Seen::default();
        let mut stopped = pin!(replica.stopped());
        let fatal = loop {
            // A leader that was deposed meanwhile need not know what its successor acknowledged.
            if let Some(term) = record.look(replica, id, &mut seen)
                && self.programs().iter().all(|it| it.replica.members().term <= term)
            {
                record.serves(id, term, replica.index());
            }
            // Each simulated millisecond: waiting on the replica's watches would wake in no fixed order.
            match timeout(Duration::from_millis(1), &mut stopped).await {
                _ if !self.runs(program.life) => return,
                Ok(fatal) => break fatal,
                Err(_) => {}
            }
        };
        match fatal {
            Fatal::Panicked => record.violation(Rule::NoPanic, format_args!("m{id}: consensus panicked")),
            Fatal::Store(why) => {
                record.count(Tried::DiskFailures);
                record.note(format_args!("m{id} stopped: {why}"));
            }
            Fatal::Stopped => {}
        }
        self.stop(id, Ending::Killed).await;
    }

    /// Ends a machine's program, if it runs. The disk loses power in any case, if that is how it ends.
    pub(super) async fn stop(&self, id: u64, how: Ending) {
        let machine = self.machines()[&id].clone();
        self.machines().entry(id).or_default().program = None;
        match how {
            Ending::Killed => machine.disk.kill(),
            Ending::PowerLost => machine.disk.crash(&mut |count| self.crashes.below(count)),
        }
        machine.stall.open();
        if let Some(program) = machine.program {
            self.record.event(What::Ends { member: id });
            // What is left of it finds its files dead and its network gone, also where it was stopped.
            program.gate.open();
            program.replica.shutdown().await;
        }
    }

    /// Starts the program of every machine on which none runs.
    pub(super) async fn restart_all(self: &Arc<Self>) {
        for id in self.ids() {
            if self.program(id).is_none() {
                self.stop(id, Ending::Killed).await; // ends a fault of its disk
                self.boot(id).await;
            }
        }
    }

    /// A machine is lost with its disk, and another one takes its place, under an id that nobody had. Gives that id, or does
    /// nothing if the cluster could not do without the machine now.
    pub(super) async fn replace(self: &Arc<Self>, lost: u64) -> Option<u64> {
        let ids = self.ids();
        if ids.len() < 3 || self.programs().len() < ids.len() || !self.all_vote(&self.leader()?.replica) {
            return None;
        }
        let new = if planted(Bug::ReusesMemberId) {
            lost
        } else {
            ids.last()? + 1
        };
        self.stop(lost, Ending::PowerLost).await;
        // The lives go on being counted, so that no ghost of the lost machine is taken for the new one.
        let lives = self.machines().remove(&lost)?.lives;
        self.machines().entry(new).or_default().lives = lives;
        self.boot(new).await;
        Some(new)
    }

    /// Whether the leader knows that exactly the machines of now vote.
    fn all_vote(&self, leader: &Replica) -> bool {
        let members = leader.members();
        let wanted = self.ids();
        let caught_up = |id: &u64| members.matched.get(id).is_some_and(Option::is_some);
        members.voters.iter().eq(&wanted)
            && members.learners.is_empty()
            && !members.joint
            && wanted.iter().all(|id| *id == leader.member() || caught_up(id))
    }

    /// Makes the machines of now the voters, under any leader and for ever, as the manager that leads does.
    pub(super) async fn keep_members(self: Arc<Self>) {
        loop {
            sleep(Duration::from_millis(100)).await;
            let Some(leader) = self.leader().filter(|it| !self.all_vote(&it.replica)) else {
                continue;
            };
            let known = leader.replica.members();
            let wanted = BTreeSet::from_iter(self.ids());
            if known.voters.len() < wanted.len() {
                let why = format!("only {:?} vote while {wanted:?} are to", known.voters);
                self.record.violation(Rule::VotersStay, why);
            }
            // Whatever fails here is tried again under whoever leads then.
            let _tried_again = match wanted.iter().find(|id| !known.nodes.contains_key(*id)) {
                Some(id) => leader.replica.add_learner(*id, member(*id)).await,
                None => leader.replica.reconcile_voters(&wanted).await.map(drop),
            };
        }
    }

    /// Waits until all replicas have come to one state, which has to hold the history.
    pub(super) async fn agree(&self) {
        let replicas = self
            .programs()
            .into_iter()
            .map(|it| (it.life.member, it.replica.clone()));
        let replicas = Vec::from_iter(replicas);
        let late = Instant::now() + super::AGREE;
        while let Err(why) = self.record.agree(&replicas, replicas.len()) {
            if Instant::now() > late {
                return self.record.violation(Rule::Converges, why);
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}
