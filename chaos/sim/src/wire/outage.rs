//! Cuts one worker off from an otherwise healthy cluster, and checks that no task restarts without need.
//!
//! The outage comes before all other faults and before the administrator changes anything, so nothing else can
//! explain a restart.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::TaskId;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::{NodeStatus, Service, Task};

use super::admin::PINNED;
use super::{DaemonSimulation, MAX_LATENCY, MIN_LATENCY};
use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;
use crate::sim::SimulationPlan;
use crate::sim::rng::SimRng;

/// The name of the worker that the simulated outage cuts off from the network. The service [`PINNED`] can run
/// only on that worker.
const VICTIM: &str = "w1";
/// The one-way latency of a link between regions.
const DISTANT_LATENCY: Duration = Duration::from_millis(150);
/// The time within which the worker must be ready after the outage.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that the worker gets to act on its assignments after it has reconnected.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// A network outage of one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkerOutage {
    /// The worker misses some heartbeats, but reconnects before it is marked as down. Its round-trip time to
    /// the managers is 300 ms. Every task must keep running.
    Short,
    /// The outage lasts until the worker is marked as down. The task that can run on no other node must keep
    /// running.
    Long,
}

impl WorkerOutage {
    /// Returns the worker outage that a simulation run injects, if any. Half of the seeds have one.
    pub(super) fn of(plan: &SimulationPlan) -> Option<Self> {
        match plan.seed % 4 {
            1 if plan.faults => Some(Self::Short),
            2 if plan.faults => Some(Self::Long),
            _ => None,
        }
    }

    /// Returns the node timeout of the run's cluster.
    pub(super) fn node_timeout(self) -> Duration {
        match self {
            Self::Short => HeartbeatTimeouts::DEFAULT.node,
            Self::Long => HeartbeatTimeouts::SHORTEST.node,
        }
    }
}

impl DaemonSimulation<'_> {
    /// Injects the outage, waits for the worker to return, and checks which tasks still run.
    pub(super) fn run_outage(&mut self, outage: WorkerOutage) {
        let context = self.context;
        let record = &context.record;
        let rng = SimRng::new(record.plan.seed, 6);
        let managers = context.machines.iter().filter(|machine| machine.is_manager());
        let managers = Vec::from_iter(managers.map(|machine| machine.name.as_str()));
        let must_survive = match outage {
            WorkerOutage::Short => self.running_tasks(),
            WorkerOutage::Long => self.pinned_tasks(),
        };
        // TCP delivers the held segments after the outage. Dropped segments break the connection.
        let (duration, holds) = (rng.micros(5_000_000, 7_000_000), rng.percent(50));
        record.note(format_args!("{VICTIM} is cut off for {duration:?} ({outage:?})"));
        record.count(ChaosEventKind::WorkerFaults);
        for manager in managers.iter().copied() {
            if outage == WorkerOutage::Short {
                self.sim.set_link_latency(VICTIM, manager, DISTANT_LATENCY);
            }
            if holds {
                self.sim.hold(VICTIM, manager);
            } else {
                self.sim.partition(VICTIM, manager);
            }
        }
        self.run_until(duration, |_| false);
        self.heal();
        if !self.run_until(RECONNECT_TIMEOUT, Self::is_victim_ready) {
            let why = format!("{VICTIM} is not ready {RECONNECT_TIMEOUT:?} after an outage of {duration:?}");
            record.violation(InvariantRule::NodesRejoin, why);
        }
        self.run_until(SETTLE_TIME, |_| false);
        if let Some(task) = must_survive.difference(&self.running_tasks()).next() {
            let why = format!("task {task} stopped because {VICTIM} was cut off for {duration:?}");
            record.violation(InvariantRule::TasksSurviveOutages, why);
        }
        if outage == WorkerOutage::Short {
            for manager in managers {
                self.sim.set_link_latency(VICTIM, manager, MIN_LATENCY);
                self.sim
                    .set_link_max_message_latency(VICTIM, manager, MAX_LATENCY);
            }
        }
    }

    /// Runs the simulation until `is_done` holds, for at most `limit`. Returns whether it holds.
    fn run_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let end = self.sim.elapsed() + limit;
        while !is_done(self) && self.sim.elapsed() < end && !self.context.record.violated() {
            self.step();
        }
        is_done(self)
    }

    fn is_victim_ready(&self) -> bool {
        let mut nodes = self.newest.nodes();
        nodes.any(|node| node.name == VICTIM && node.status() == NodeStatus::Ready)
    }

    /// Returns the IDs of the tasks that are running on the simulated workers.
    fn running_tasks(&self) -> BTreeSet<String> {
        let machines = self.context.machines.iter();
        let tasks = machines.flat_map(|machine| machine.sandbox.running());
        tasks.map(|task| task.as_str().to_owned()).collect()
    }

    /// Returns the ids of the tasks that can run only on the worker that is cut off.
    fn pinned_tasks(&self) -> BTreeSet<String> {
        let service = self.newest.named::<Service>(PINNED).into_iter();
        let tasks = service.flat_map(|service| self.newest.users_of::<Task>(service));
        let ids = tasks.filter_map(|task| TaskId::try_from(task.id.as_slice()).ok());
        ids.map(|id| id.to_string()).collect()
    }
}
