//! The wire-level simulation: unmodified managers and workers, with TLS, authorization and the full API, in
//! one thread over a simulated network ([`turmoil`]), driven by a simulated administrator.
//!
//! The safety phase injects faults and checks that no acknowledged write is lost or contradicted. The
//! liveness phase reverts the faults and checks that the cluster serves requests within seconds and reaches
//! the desired state. The daemons are real. The network, time, the Raft store's disk and the sandboxes are
//! simulated.

mod admin;
mod image;
mod ledger;
pub(crate) mod life;
mod machines;
mod nemesis;
mod outage;
mod sandbox;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::rc::Rc;
use std::sync::Once;
use std::time::{Duration, UNIX_EPOCH};

use bulkhead_proto::wire::Role;
use bulkhead_raft::state::State;

use self::admin::{SimAdminContext, SimulationPhase};
use self::machines::{ProcessState, SimDaemonMachine};
use self::outage::WorkerOutage;
use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;
use crate::sim::record::{SimEventKind, SimRecorder, SimRunResult};
use crate::sim::rng::SimRng;
use crate::sim::world::{self, IS_STEPPING, STEPPED, SimClock};
use crate::sim::{REPLICA_CONVERGENCE_TIMEOUT, START_MS, SimulationPlan};

/// The port on which each manager listens, at its own address.
const PORT: u16 = 7_443;
/// The amount of simulated time for which each host runs before the next host gets its turn. Halving it
/// doubles the cost of a simulation.
const TICK: Duration = Duration::from_millis(2);
/// The minimum and maximum message latency on a healthy network.
const MIN_LATENCY: Duration = Duration::from_millis(1);
const MAX_LATENCY: Duration = Duration::from_millis(4);
/// The number of TCP segments that may be in flight on a simulated connection before the sender blocks.
const WINDOW: usize = 64;
/// The limit on the simulated duration of a run.
const MAX_RUN_DURATION: Duration = Duration::from_secs(600);
/// The delay before a daemon that exited on its own is restarted, as a service manager would.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs a simulation of complete daemons to its end.
///
/// # Panics
/// Panics if no temporary directory can be created for the daemons' files.
pub(crate) fn run(plan: SimulationPlan) -> SimRunResult {
    capture_panics();
    let directory = create_directory();
    STEPPED.set(Duration::ZERO);
    let _world = world::install(plan.seed, SimClock::Turmoil);
    let record = SimRecorder::new(plan, SimClock::Turmoil);
    let (sim, context) = set_up(&record, directory.path());
    let mut run = DaemonSimulation {
        sim,
        context: &context,
        crashes: SimRng::new(record.plan.seed, 3),
        newest: State::default(),
    };
    run.run_phases();
    record.report()
}

/// Creates the directory for the daemons' files. Prefers tmpfs, where flushes are free.
fn create_directory() -> tempfile::TempDir {
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    directory.expect("a temporary directory can be created")
}

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Starts recording this thread's panics, with their messages and locations.
fn capture_panics() {
    static HOOK_INSTALLED: Once = Once::new();
    HOOK_INSTALLED.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.with_borrow_mut(|panics| panics.push(info.to_string()));
            before(info);
        }));
    });
    PANICS.take();
}

/// Advances all hosts by one tick, and returns whether the clients have finished. After a panic or an error, it records a
/// violation and returns `None`.
fn step_hosts(sim: &mut turmoil::Sim<'static>, record: &SimRecorder) -> Option<bool> {
    IS_STEPPING.set(true);
    let stepped = catch_unwind(AssertUnwindSafe(|| sim.step()));
    IS_STEPPING.set(false);
    STEPPED.set(sim.elapsed());
    // A task's panic ends its runtime, which panics again. The first one is the cause.
    let why = match (PANICS.take().into_iter().next(), stepped) {
        (None, Ok(Ok(has_finished))) => return Some(has_finished),
        (None, Ok(Err(error))) => format!("the simulation ended: {error}"),
        (None, Err(_)) => "a host panicked".to_owned(),
        (Some(panic), _) => panic,
    };
    record.violation(InvariantRule::NoPanic, why);
    None
}

/// Builds a healthy network without hosts, which advances by `tick` in each step and fails after `limit`.
fn build_network(seed: u64, tick: Duration, limit: Duration) -> turmoil::Sim<'static> {
    turmoil::Builder::new()
        .simulation_duration(limit)
        .tick_duration(tick)
        .epoch(UNIX_EPOCH + Duration::from_millis(START_MS))
        .rng_seed(seed)
        .min_message_latency(MIN_LATENCY)
        .max_message_latency(MAX_LATENCY)
        .tcp_capacity(WINDOW)
        .enable_tokio_io() // a task's secrets are passed over a socket pair
        .build()
}

/// Builds the simulation, with a host for each machine and one for the administrator.
fn set_up(record: &SimRecorder, directory: &Path) -> (turmoil::Sim<'static>, Rc<SimAdminContext>) {
    let mut sim = build_network(record.plan.seed, TICK, MAX_RUN_DURATION);
    let managers = (1..=record.plan.members).map(|id| (Role::Manager, id));
    let workers = (1..=record.plan.workers).map(|id| (Role::Worker, id));
    let machine = |(role, id)| {
        Rc::new(SimDaemonMachine::new(role, id, directory).expect("the machine's directory can be created"))
    };
    let machines: Vec<Rc<SimDaemonMachine>> = managers.chain(workers).map(machine).collect();
    let address = |machine: &Rc<SimDaemonMachine>| format!("{}:{PORT}", sim.lookup(machine.name.as_str()));
    let addresses: Rc<[String]> = machines
        .iter()
        .filter(|host| host.is_manager())
        .map(address)
        .collect();
    for machine in &machines {
        let host = machine.clone();
        let record = record.clone();
        let addresses = addresses.clone();
        let process = move || host.clone().run(record.clone(), addresses.clone());
        sim.host(machine.name.as_str(), process);
    }
    let context = Rc::new(SimAdminContext {
        record: record.clone(),
        addresses,
        machines,
        phase: Cell::new(SimulationPhase::Starting),
        first_root: RefCell::default(),
        revoked: Cell::default(),
    });
    sim.client("admin", Box::pin(admin::run(context.clone())));
    (sim, context)
}

/// A running simulation of complete daemons. The [`nemesis`] module injects its faults.
struct DaemonSimulation<'a> {
    sim: turmoil::Sim<'static>,
    context: &'a SimAdminContext,
    /// The RNG that decides which unsynced data survives a power loss.
    crashes: SimRng,
    /// The latest cluster state that any Raft replica has reached.
    newest: State,
}

impl DaemonSimulation<'_> {
    fn run_phases(&mut self) {
        let SimAdminContext { record, phase, .. } = self.context;
        let should_continue = || phase.get() != SimulationPhase::Finished && !record.violated();
        while phase.get() == SimulationPhase::Starting {
            self.step();
        }
        if phase.get() == SimulationPhase::Quiet {
            if let Some(outage) = WorkerOutage::of(&record.plan) {
                self.run_outage(outage);
            }
            phase.set(SimulationPhase::Faults);
        }
        let pauses = SimRng::new(record.plan.seed, 5);
        let mut next = self.sim.elapsed();
        let fault_phase_end = self.sim.elapsed() + record.plan.fault_phase;
        while self.sim.elapsed() < fault_phase_end && should_continue() {
            if self.sim.elapsed() >= next {
                self.inject_next_fault();
                next = self.sim.elapsed() + pauses.micros(50_000, 900_000);
            }
            self.step();
        }
        if !should_continue() {
            return;
        }
        self.heal();
        self.restart(|_| true);
        record.record_healed();
        phase.set(SimulationPhase::Healed);
        while should_continue() {
            self.step();
        }
        self.wait_for_convergence();
        record.check_contended();
    }

    /// Advances all simulated hosts by one time slice, and checks the invariants.
    fn step(&mut self) {
        let record = &self.context.record;
        if step_hosts(&mut self.sim, record).is_none() {
            self.context.phase.set(SimulationPhase::Finished);
        }
        let now = self.sim.elapsed();
        for machine in &self.context.machines {
            if let Some(replica) = machine.replica() {
                record.observe(&replica, machine.id, &mut machine.seen.borrow_mut());
                if replica.index() > self.newest.index() {
                    let older = std::mem::replace(&mut self.newest, replica.state());
                    ledger::check(&older, &self.newest, record);
                }
            }
            // A manager may exit if its disk fails. It restarts after a delay.
            if let Some(why) = machine.exit_reason.take() {
                self.take_down(machine, ProcessState::RestartAt(now + RESTART_DELAY));
                if machine.failing.get() {
                    record.count(ChaosEventKind::DiskFailures);
                    record.note(format_args!("{} exited because its disk failed", machine.name));
                    record.remark(why);
                } else {
                    let why = format!("{} exited unexpectedly: {why}", machine.name);
                    record.violation(InvariantRule::CrashRecovery, why);
                }
            }
        }
        self.restart(|running| matches!(running, ProcessState::RestartAt(time) if time <= now));
    }

    /// Releases a daemon's resources, as process exit would.
    fn take_down(&self, machine: &SimDaemonMachine, running: ProcessState) {
        machine.state.set(running);
        machine.replica.send_replace(None);
        machine.seen.take();
        if machine.is_manager() {
            self.context
                .record
                .event(SimEventKind::Exited { member: machine.id });
        }
    }

    /// Restarts each stopped daemon for which `is_due` returns true. A daemon starts from the state on its
    /// simulated disk.
    fn restart(&mut self, is_due: impl Fn(ProcessState) -> bool) {
        for machine in &self.context.machines {
            if machine.state.get() != ProcessState::Running && is_due(machine.state.get()) {
                machine.state.set(ProcessState::Running);
                machine.failing.set(false);
                machine.disk.crash(&mut |_| 1); // closes the files of a daemon that exited on its own
                self.sim.bounce(machine.name.as_str());
            }
        }
    }

    /// Runs until all replicas converge, and checks their state against the history.
    fn wait_for_convergence(&mut self) {
        let context = self.context;
        let deadline = self.sim.elapsed() + REPLICA_CONVERGENCE_TIMEOUT;
        while !context.record.violated() {
            // Collect the replicas in each iteration: a manager whose disk failed earlier may only now exit
            // and restart.
            let replicas = context
                .machines
                .iter()
                .filter_map(|machine| Some((machine.id, machine.replica()?)));
            let agreed = context
                .record
                .check_converged(&Vec::from_iter(replicas), context.addresses.len());
            match agreed {
                Ok(()) => return,
                Err(why) if self.sim.elapsed() > deadline => {
                    context.record.violation(InvariantRule::ReplicasConverge, why)
                }
                Err(_) => self.step(),
            }
        }
    }
}
