//! The simulation of a cluster's life: ten years of outages, wrong clocks, rotations and restores.
//!
//! It checks that a cluster with intact disks always comes back, and that no retired key comes back with it. The
//! daemons are those of the wire-level simulation. Years pass as steps of the wall clock, so a life takes only the
//! simulated seconds in which the cluster reacts.

mod checks;
mod cluster;
mod commands;
mod episode;
mod owner;
#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::time::Duration;

use bulkhead_proto::wire::Role;

use self::cluster::{LifeCluster, LifeMachine};
use self::episode::Episode;
use super::machines::{ProcessState, SimDaemonMachine};
use super::{PORT, RESTART_DELAY, build_network, capture_panics, create_directory, step_hosts};
use crate::rules::InvariantRule;
use crate::sim::record::{SimEventKind, SimRecorder, SimRunResult};
use crate::sim::rng::SimRng;
use crate::sim::world::{self, STEPPED, SimClock};
use crate::sim::{SimulationPlan, host};

/// The simulated time for which each host runs in its turn, and therefore the latency of the network. A life mostly
/// waits for timers, and its cost is the number of turns.
const TICK: Duration = Duration::from_millis(20);
/// The limit on the simulated duration of a life.
const MAX_RUN_DURATION: Duration = Duration::from_secs(3_600);

/// Runs the life that the plan's seed derives.
pub(crate) fn run(plan: SimulationPlan) -> SimRunResult {
    let episodes = episode::draw(&plan);
    run_episodes(plan, episodes)
}

fn run_episodes(plan: SimulationPlan, episodes: Vec<Episode>) -> SimRunResult {
    capture_panics();
    let directory = create_directory();
    STEPPED.set(Duration::ZERO);
    let _world = world::install(plan.seed, SimClock::Turmoil);
    let _warnings = (!plan.prints_logs).then(host::collect_warnings);
    let record = SimRecorder::new(plan, SimClock::Turmoil);
    let plan = &record.plan;
    let mut sim = build_network(plan.seed, TICK, MAX_RUN_DURATION);

    // The additional machine replaces a manager.
    let managers = (1..=plan.members + 1).map(|id| (Role::Manager, id));
    let workers = (1..=plan.workers.max(1)).map(|id| (Role::Worker, id));
    let mut machines = Vec::new();
    for (role, id) in managers.chain(workers) {
        let daemon = SimDaemonMachine::new(role, id, directory.path());
        let daemon = Rc::new(daemon.expect("the machine's directory can be created"));
        let address = format!("{}:{PORT}", sim.lookup(daemon.name.as_str()));
        let (host, record) = (daemon.clone(), record.clone());
        let process = move || host.clone().run(record.clone(), Vec::new().into());
        sim.host(daemon.name.as_str(), process);
        machines.push(LifeMachine::new(daemon, address));
    }
    let cluster = Rc::new(LifeCluster::new(record.clone(), machines));
    sim.client("owner", Box::pin(owner::run(cluster.clone(), episodes)));

    let crashes = SimRng::new(plan.seed, 3);
    let mut is_over = false;
    while !is_over && !record.violated() {
        for machine in &cluster.machines {
            supervise(&mut sim, machine, &record, &crashes);
        }
        is_over = step_hosts(&mut sim, &record).unwrap_or(true);
    }
    drop(sim);
    // A real process outlives its membership after a leave or a change of settings, and would keep the state and the keys.
    for machine in &cluster.machines {
        machine.daemon.replica.send_replace(None);
        if machine.daemon.holds_manager() {
            let error = format!("a reference cycle keeps the stopped {} in memory", machine.name());
            record.violation(InvariantRule::CrashRecovery, error);
        }
    }
    record.report()
}

/// Applies a machine's power switch, and restarts its daemon after an exit, as a service manager would.
fn supervise(sim: &mut turmoil::Sim<'static>, machine: &LifeMachine, record: &SimRecorder, crashes: &SimRng) {
    let (daemon, now) = (&machine.daemon, sim.elapsed());
    if let Some(why) = daemon.exit_reason.take() {
        if !machine.may_exit.take() {
            let error = machine.stuck(format_args!("exited unexpectedly: {why}"));
            record.violation(InvariantRule::CrashRecovery, error);
        }
        daemon.state.set(ProcessState::RestartAt(now + RESTART_DELAY));
        daemon.replica.send_replace(None);
        daemon.disk.kill();
    }
    match (machine.is_on.get(), daemon.state.get()) {
        (true, ProcessState::Running) | (false, ProcessState::Killed) => {}
        (true, ProcessState::RestartAt(time)) if time > now => {}
        (true, ProcessState::Killed | ProcessState::RestartAt(_)) => {
            daemon.state.set(ProcessState::Running);
            sim.bounce(daemon.name.as_str());
        }
        (false, ProcessState::Running | ProcessState::RestartAt(_)) => {
            daemon.state.set(ProcessState::Killed);
            sim.crash(daemon.name.as_str());
            machine.may_exit.set(false);
            daemon.replica.send_replace(None);
            daemon.disk.crash(&mut |count| crashes.below(count));
            daemon.sandbox.lose_power();
            if daemon.is_manager() {
                record.event(SimEventKind::Exited { member: daemon.id });
            }
        }
    }
}
