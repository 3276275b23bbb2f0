//! Injects faults into a cluster of whole programs.

use std::time::Duration;

use bulkhead_launcher::message::ExitCause;
use bulkhead_raft::file_system::Fault as DiskFault;

use super::machines::{Machine, Running};
use super::{CALM, Run};
use crate::counts::Tried;
use crate::sim::fault::{Ending, Fault, Strike, Whom};
use crate::sim::shape::split;

/// The slowest message of a storm.
const STORM: Duration = Duration::from_millis(80);

impl Run<'_> {
    pub(super) fn strike(&mut self) {
        let record = &self.course.record;
        let machines = &self.course.machines;
        let leading = |it: &Machine| Some((it.replica()?.leadership().borrow().leading?, it.id));
        let leader = machines
            .iter()
            .filter_map(|it| leading(it))
            .max()
            .map(|(_, id)| id);
        let managers = Vec::from_iter(1..=record.plan.members);
        let Some(Strike { fault, whom, dice }) = Strike::draw(record, leader, &managers) else {
            return;
        };
        let of_manager = fault.kind().whom != Whom::Worker;
        let hit = machines
            .iter()
            .find(|it| it.manages() == of_manager && Some(it.id) == whom);
        let mut all = Vec::from_iter(machines.iter().map(|it| it.name.as_str()));
        if let (Some(shape), Some(first)) = (fault.shape(), hit) {
            all.sort_by_key(|name| *name != first.name);
            return self.cut(fault, shape.cuts(&all));
        }
        match (fault, hit) {
            (Fault::Split | Fault::Hold, _) => self.cut(fault, split(&all, &dice)),
            (Fault::Heal, _) => self.heal(),
            (Fault::Kill | Fault::KillLeader | Fault::KillWorker, Some(hit)) => {
                self.stop(hit, Ending::Killed)
            }
            (Fault::PowerLoss | Fault::PowerLossOfWorker, Some(hit)) => self.stop(hit, Ending::PowerLost),
            (Fault::PowerLossOfAll, _) => {
                for manager in machines.iter().filter(|it| it.manages()) {
                    self.stop(manager, Ending::PowerLost);
                }
                self.restart(|_| true); // together, as a site does
            }
            (Fault::Restart, _) => self.restart(|_| true),
            (Fault::Storm, _) => self.sim.set_max_message_latency(STORM),
            (Fault::DiskError, Some(hit)) => break_disk(hit, DiskFault::WriteError),
            (Fault::DiskFull, Some(hit)) => break_disk(hit, DiskFault::Full),
            (Fault::TaskEnds, Some(hit)) => {
                if let Some(task) = dice.pick(&hit.sandbox.running()) {
                    record.count(Tried::WorkerFaults);
                    hit.sandbox.end(&task, ExitCause::Code(1));
                }
            }
            // Nobody is there to be hit; or it is a fault of replicas alone.
            _ => {}
        }
    }

    /// Drops what is sent over these links, or holds it back until all is healed.
    fn cut(&self, fault: Fault, links: Vec<(&str, &str)>) {
        self.course.record.count(Tried::Partitions);
        for (from, to) in links {
            match fault {
                Fault::Hold => self.sim.hold(from, to),
                _ => self.sim.partition_oneway(from, to),
            }
        }
    }

    /// Ends a program, if it runs.
    fn stop(&mut self, machine: &Machine, how: Ending) {
        if machine.running.get() != Running::Yes {
            return;
        }
        self.course.record.ends(&machine.name, how);
        if !machine.manages() {
            self.course.record.count(Tried::WorkerFaults);
        }
        self.sim.crash(machine.name.as_str());
        self.take_down(machine, Running::Killed);
        let _unheard = machine.ended.take(); // it ended in the same moment
        match how {
            Ending::Killed => machine.disk.crash(&mut |_| 1), // everything written stays
            Ending::PowerLost => {
                machine.disk.crash(&mut |count| self.crashes.below(count));
                machine.sandbox.lose_power();
            }
        }
    }

    /// Network and disks work again.
    pub(super) fn heal(&mut self) {
        let machines = &self.course.machines;
        for (at, one) in machines.iter().enumerate() {
            one.disk.set_fault(DiskFault::None);
            for other in &machines[at + 1..] {
                self.sim.release(one.name.as_str(), other.name.as_str());
            }
        }
        self.sim.set_max_message_latency(CALM);
    }
}

fn break_disk(machine: &Machine, fault: DiskFault) {
    machine.failing.set(true);
    machine.disk.set_fault(fault);
}
