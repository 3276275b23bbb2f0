//! Injects faults into the wire-level simulation.

use std::time::Duration;

use bulkhead_launcher_protocol::message::ExitCause;
use bulkhead_raft::file_system::DiskFault;

use super::machines::{ProcessState, SimDaemonMachine};
use super::{DaemonSimulation, MAX_LATENCY};
use crate::counts::ChaosEventKind;
use crate::sim::fault::{FaultScope, InjectedFault, ProcessStopMode, SimFault};
use crate::sim::shape::split;

/// The maximum message latency while a fault makes the simulated network slow.
const STORM_LATENCY: Duration = Duration::from_millis(80);

impl DaemonSimulation<'_> {
    pub(super) fn inject_next_fault(&mut self) {
        let record = &self.context.record;
        let machines = &self.context.machines;
        let leading = |machine: &SimDaemonMachine| {
            Some((machine.replica()?.leadership().borrow().leading?, machine.id))
        };
        let leader = machines
            .iter()
            .filter_map(|machine| leading(machine))
            .max()
            .map(|(_, id)| id);
        let managers = Vec::from_iter(1..=record.plan.members);
        let Some(InjectedFault { fault, target, rng }) = InjectedFault::draw(record, leader, &managers)
        else {
            return;
        };
        let targets_manager = fault.kind().scope != FaultScope::Worker;
        let victim = machines
            .iter()
            .find(|machine| machine.is_manager() == targets_manager && Some(machine.id) == target);
        let mut all = Vec::from_iter(machines.iter().map(|machine| machine.name.as_str()));
        if let (Some(shape), Some(first)) = (fault.shape(), victim) {
            all.sort_by_key(|name| *name != first.name);
            return self.cut(fault, shape.cuts(&all));
        }
        match (fault, victim) {
            (SimFault::Split | SimFault::DelayMessages, _) => self.cut(fault, split(&all, &rng)),
            (SimFault::Heal, _) => self.heal(),
            (SimFault::Kill | SimFault::KillLeader | SimFault::KillWorker, Some(victim)) => {
                self.stop(victim, ProcessStopMode::Killed)
            }
            (SimFault::PowerLoss | SimFault::WorkerPowerLoss, Some(victim)) => {
                self.stop(victim, ProcessStopMode::PowerLost)
            }
            (SimFault::ClusterPowerLoss, _) => {
                for manager in machines.iter().filter(|machine| machine.is_manager()) {
                    self.stop(manager, ProcessStopMode::PowerLost);
                }
                self.restart(|_| true); // all together, as after a site-wide outage
            }
            (SimFault::Restart, _) => self.restart(|_| true),
            (SimFault::DegradeNetwork, _) => self.sim.set_max_message_latency(STORM_LATENCY),
            (SimFault::DiskError, Some(victim)) => break_disk(victim, DiskFault::WriteError),
            (SimFault::DiskFull, Some(victim)) => break_disk(victim, DiskFault::Full),
            (SimFault::TaskExit, Some(victim)) => {
                if let Some(task) = rng.pick(&victim.sandbox.running()) {
                    record.count(ChaosEventKind::WorkerFaults);
                    victim.sandbox.end(&task, ExitCause::Code(1));
                }
            }
            // There is no target, or the fault applies only at the core level.
            _ => {}
        }
    }

    /// Drops the messages on the given network links, or delays them until the network is repaired, depending
    /// on `fault`.
    fn cut(&self, fault: SimFault, links: Vec<(&str, &str)>) {
        self.context.record.count(ChaosEventKind::Partitions);
        for (from, to) in links {
            match fault {
                SimFault::DelayMessages => self.sim.hold(from, to),
                _ => self.sim.partition_oneway(from, to),
            }
        }
    }

    /// Stops a daemon if it is running.
    fn stop(&mut self, machine: &SimDaemonMachine, how: ProcessStopMode) {
        if machine.state.get() != ProcessState::Running {
            return;
        }
        self.context.record.record_stop(&machine.name, how);
        if !machine.is_manager() {
            self.context.record.count(ChaosEventKind::WorkerFaults);
        }
        self.sim.crash(machine.name.as_str());
        self.take_down(machine, ProcessState::Killed);
        let _ignored = machine.exit_reason.take(); // it may have exited in the same tick
        match how {
            ProcessStopMode::Killed => machine.disk.crash(&mut |_| 1), // everything written survives
            ProcessStopMode::PowerLost => {
                machine.disk.crash(&mut |count| self.crashes.below(count));
                machine.sandbox.lose_power();
            }
        }
    }

    /// Reverts all injected network and disk faults.
    pub(super) fn heal(&mut self) {
        let machines = &self.context.machines;
        for (at, one) in machines.iter().enumerate() {
            one.disk.set_fault(DiskFault::None);
            for other in &machines[at + 1..] {
                self.sim.release(one.name.as_str(), other.name.as_str());
            }
        }
        self.sim.set_max_message_latency(MAX_LATENCY);
    }
}

fn break_disk(machine: &SimDaemonMachine, fault: DiskFault) {
    machine.failing.set(true);
    machine.disk.set_fault(fault);
}
