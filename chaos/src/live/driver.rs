//! Injects and reverts the faults of a scenario on schedule, and restarts daemons that exit meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::Control;
use bulkhead_harness::{PORT, clock, descriptors, send_signal, system};
use bulkhead_proto::wire::Availability;
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::campaign::StopFlag;
use super::cluster::LiveCluster;
use super::fault::{FaultAction, FaultScope, FaultSettings, FaultTarget, LiveFault, ScheduledFault};
use super::journal::{FaultUndoJournal, ProcessStateBeforeFault, UndoAction};
use super::judge::FaultRecord;
use super::links::{self, FaultTargetAndClusterSize, Links, NetworkFault, RelayRedirectRule};
use super::record::{ChaosRunEventKind, ChaosRunRecorder};
use super::relay::{self, TrafficImpairment};
use super::watch::sample;
use super::{latency, progress, services};
use crate::client::{ControlApiClient, RPC_TIMEOUT, rotate_root_request, update_node_request};

/// Interval between polls of the daemons.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The delay before a daemon that exited on its own is restarted, as a service manager would.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Interval between resource usage samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between attempts to revert an injected fault, if reverting it fails. At the end of a run, the
/// attempts stop after [`HEAL_TIMEOUT`].
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const HEAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which the CPU starvation fault keeps a process stopped in each cycle.
const STARVE_STOP_TIME: Duration = Duration::from_millis(90);
const STARVE_RUN_TIME: Duration = Duration::from_millis(10);
/// The number of busy threads per CPU in the CPU saturation fault.
const BUSY_THREADS_PER_CPU: usize = 4;
/// The client number that identifies the fault driver's own API client.
const DRIVER_CLIENT_NUMBER: u64 = 1_000;

/// A fault that is currently in effect.
struct ActiveFault {
    number: usize,
    fault: LiveFault,
    settings: FaultSettings,
    nodes: Vec<usize>,
    until: Instant,
    /// The numbers of the undo log entries that revert the fault.
    undo: Vec<usize>,
    /// The processes whose wall clocks the fault has skewed.
    clocks: BTreeSet<u32>,
    /// The background tasks that keep the fault in effect, such as TCP relays and loops that pause processes.
    tasks: JoinSet<()>,
}

/// The reaction to a fault that cannot be injected, for example because no node matches its target.
#[derive(Clone, Copy, Debug)]
pub(super) enum InjectionFailure {
    /// The fault is reported as skipped, and the run continues.
    Skip,
    /// The run fails.
    Abort,
}

/// The fault injector, which applies faults to a cluster and reverts them.
pub(super) struct LiveFaultInjector<'a> {
    pub(super) cluster: &'a mut LiveCluster,
    journal: &'a mut FaultUndoJournal,
    pub(super) record: &'a ChaosRunRecorder,
    client: ControlApiClient,
    on_failure: InjectionFailure,
    /// The stack to which the services in the schedule belong.
    pub(super) stack: String,
    links: Links,
    /// The nftables script currently applied to each node.
    applied: Vec<String>,
    active: Vec<ActiveFault>,
    /// The nodes that an injected fault has stopped.
    down: BTreeSet<usize>,
    /// The previous Raft member ID of each manager whose Raft store a fault deleted, keyed by node index.
    lost: BTreeMap<usize, u64>,
    /// Nodes whose daemons exited on their own, with their restart times.
    restarts: BTreeMap<usize, Instant>,
    pub(super) done: Vec<FaultRecord>,
    next_sample: Instant,
    next_poll: Instant,
    polls: u64,
}

impl<'a> LiveFaultInjector<'a> {
    pub(super) fn new(
        cluster: &'a mut LiveCluster,
        journal: &'a mut FaultUndoJournal,
        record: &'a ChaosRunRecorder,
        seed: u64,
        on_failure: InjectionFailure,
    ) -> anyhow::Result<Self> {
        (0..cluster.nodes.len()).for_each(|node| record.event(ChaosRunEventKind::Started { node }));
        // Journal the removal of the rules up front. Only root can add rules.
        if geteuid().is_root() && super::hosting::check_nft().is_ok() {
            for undo in cluster.undo_rules() {
                journal.record(undo)?;
            }
        }
        Ok(Self {
            client: ControlApiClient::new(DRIVER_CLIENT_NUMBER, seed, cluster.client()?, &record.history),
            links: Links::new(),
            applied: vec![links::no_rules(); cluster.nodes.len()],
            active: Vec::new(),
            down: BTreeSet::new(),
            lost: BTreeMap::new(),
            restarts: BTreeMap::new(),
            done: Vec::new(),
            next_sample: Instant::now(),
            next_poll: Instant::now(),
            polls: 0,
            stack: String::new(),
            on_failure,
            cluster,
            journal,
            record,
        })
    }

    /// Injects and reverts each fault on schedule, and waits until `length` has elapsed. Times count from `start`.
    /// A fault that is late postpones the rest of the run ([`ScheduledFault::postponed_start`]).
    pub(super) async fn run(
        &mut self,
        schedule: &[ScheduledFault],
        mut start: Instant,
        length: Duration,
        stop: &StopFlag,
    ) -> anyhow::Result<()> {
        let run_start = self.record.start;
        let log = |line: String| progress(&format!("{:>7.1} s  {line}", run_start.elapsed().as_secs_f64()));
        let mut left = schedule.iter().peekable();
        while stop.check().is_ok() {
            let now = Instant::now();
            if now >= start + length && left.peek().is_none() && self.active.is_empty() {
                return Ok(());
            }
            let ended: Vec<ActiveFault> = self.active.extract_if(.., |fault| fault.until <= now).collect();
            for active in ended {
                log(format!("#{} {} is reverted", active.number, active.fault));
                self.end(active).await?;
            }
            if let Some(scheduled) = left.next_if(|next| start + next.at <= now) {
                start = scheduled.postponed_start(start, Instant::now());
                log(self.begin(scheduled).await?);
            }
            self.poll().await?;
            let scheduled = left.peek().map(|next| start + next.at);
            let ends = self.active.iter().map(|fault| fault.until);
            sleep_until(ends.chain(scheduled).fold(now + POLL_INTERVAL, Instant::min)).await;
        }
        progress("interrupted: reverting all faults, which takes a few seconds");
        Ok(())
    }

    /// Does the periodic work of a fault injection run. Restarts daemons that have exited, reapplies clock
    /// skew faults, and samples resource usage.
    pub(super) async fn poll(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        if now < self.next_poll {
            return Ok(());
        }
        self.next_poll = now + POLL_INTERVAL;
        self.polls += 1;
        let mut active = std::mem::take(&mut self.active);
        let set = active.iter_mut().try_for_each(|one| self.set_clocks(one));
        self.active = active;
        set?;
        for node in 0..self.cluster.nodes.len() {
            if let Some(reason) = self.cluster.poll_exit(node)? {
                self.record.event(ChaosRunEventKind::Exited { node, reason });
                if !self.down.contains(&node) {
                    self.restarts.insert(node, now + RESTART_DELAY);
                }
            }
        }
        let due: Vec<_> = self.restarts.extract_if(.., |_, when| *when <= now).collect();
        for (at, _) in due {
            if !self.down.contains(&at) {
                self.start(at).await?;
            }
        }
        // A sample searches all processes, which on a busy machine would prolong a short fault.
        let ends_soon = |fault: &ActiveFault| fault.until < now + SAMPLE_INTERVAL;
        if now >= self.next_sample && !self.active.iter().any(ends_soon) {
            self.next_sample = now + SAMPLE_INTERVAL;
            let at_us = self.record.now_us();
            for at in 0..self.cluster.nodes.len() {
                if let Some(sample) = sample(&self.cluster.processes(at), at_us) {
                    self.record
                        .observations()
                        .samples
                        .entry(at)
                        .or_default()
                        .push(sample);
                }
            }
        }
        Ok(())
    }

    async fn start(&mut self, at: usize) -> anyhow::Result<()> {
        self.cluster.start(at).await?;
        self.record.event(ChaosRunEventKind::Started { node: at });
        self.record.observations().addresses[at] = self.cluster.nodes[at].address;
        if self.cluster.is_containerized() {
            self.applied[at] = links::no_rules(); // a restarted container has a new network namespace
            self.apply()?;
            self.restart_latency().await?;
        }
        Ok(())
    }

    /// Restarts the active network latency faults. This is needed after a container has lost its routes or
    /// has got a new address.
    async fn restart_latency(&mut self) -> anyhow::Result<()> {
        for active in self
            .active
            .iter_mut()
            .filter(|active| active.fault.adds_latency())
        {
            active.tasks.shutdown().await;
            latency::start(
                &self.cluster.namespaces(),
                &active.settings,
                &self.client.rng,
                &mut active.tasks,
            )?;
        }
        Ok(())
    }

    /// Returns the nodes that currently match the fault's `target`. The result may be empty.
    fn resolve(&self, fault: LiveFault, target: &FaultTarget) -> Vec<usize> {
        let (nodes, leader) = (
            &self.cluster.nodes,
            self.record.observations().leader.map(|(at, _)| at),
        );
        let is_target = |at: &usize| match target {
            _ if !fault.scope.has_target() => false,
            FaultTarget::Leader => Some(*at) == leader,
            FaultTarget::Follower => nodes[*at].manager && Some(*at) != leader,
            FaultTarget::Manager | FaultTarget::AllManagers => nodes[*at].manager,
            FaultTarget::Worker => !nodes[*at].manager,
            FaultTarget::Node(name) => nodes[*at].name == *name,
            FaultTarget::EachWorker | FaultTarget::EachNode => false, // replaced with node names before a run
        };
        let is_free =
            |at: &usize| !self.down.contains(at) && !self.active.iter().any(|other| other.nodes.contains(at));
        let free: Vec<usize> = (0..nodes.len()).filter(is_target).filter(is_free).collect();
        match target {
            FaultTarget::AllManagers => free,
            _ => self.client.rng.pick(&free).into_iter().collect(),
        }
    }

    /// Injects a fault, records it for the report and returns a progress line.
    async fn begin(&mut self, scheduled: &ScheduledFault) -> anyhow::Result<String> {
        let (number, fault) = (self.done.len() + 1, scheduled.fault);
        let mut active = ActiveFault {
            number,
            fault,
            settings: scheduled.settings.clone(),
            nodes: self.resolve(fault, &scheduled.target),
            until: Instant::now() + scheduled.lasts,
            undo: Vec::new(),
            clocks: BTreeSet::new(),
            tasks: JoinSet::new(),
        };
        let start_us = self.record.now_us();
        let injected = if active.nodes.is_empty() && fault.scope.has_target() {
            Err(anyhow::anyhow!(
                "no node currently matches the fault target {}",
                scheduled.target
            ))
        } else {
            self.inject(&mut active, scheduled.lasts).await
        };
        let mut done = FaultRecord {
            number,
            fault,
            target: scheduled.target.clone(),
            settings: scheduled.settings.clone(),
            affected: BTreeSet::new(),
            nodes: self.cluster.names(active.nodes.clone()),
            same_side: self.cluster.names(self.same_side_nodes(&active)),
            start_us,
            injected_us: start_us,
            end_us: start_us,
            skipped: injected.err().map(|error| format!("{error:#}")),
            undo: fault.action.revert_description(),
            gap_us: None,
        };
        let line = if let Some(why) = &done.skipped {
            // A skipped fault is reported and counted. With too many, the run misses its coverage target.
            self.revert(active).await?;
            match self.on_failure {
                InjectionFailure::Skip => format!("#{number} {fault} is skipped: {why}"),
                InjectionFailure::Abort => anyhow::bail!("could not inject the fault {fault}: {why}"),
            }
        } else {
            done.affected
                .extend(self.cluster.names(self.affected_nodes(&active)));
            done.injected_us = self.record.now_us();
            done.end_us = done.injected_us;
            if !fault.is_instantaneous() {
                done.end_us = u64::MAX;
                self.active.push(active);
            }
            format!("#{number} {fault} {}", done.describe_affected())
        };
        self.done.push(done);
        Ok(line)
    }

    /// Returns the nodes that are on the same side of a network partition as the fault's target. Applies only
    /// to partition faults.
    fn same_side_nodes(&self, active: &ActiveFault) -> Vec<usize> {
        match (active.fault.scope, self.links.get(&active.number), &*active.nodes) {
            (FaultScope::Manager, Some(cut), [node]) if !cut.drops.is_empty() => {
                cut.connected_to(*node, self.cluster.nodes.len())
            }
            _ => Vec::new(),
        }
    }

    /// Returns the nodes that a fault may make unavailable. A fault that targets one node affects no other.
    fn affected_nodes(&self, active: &ActiveFault) -> Vec<usize> {
        let mut affected = active.nodes.clone();
        if let Some(cut) = self.links.get(&active.number)
            && active.fault.scope != FaultScope::Node
        {
            affected.extend(cut.disturbed_nodes(self.cluster.managers(), self.cluster.nodes.len()));
        }
        affected
    }

    /// Applies a fault to the network, to the cluster or to each target node.
    async fn inject(&mut self, active: &mut ActiveFault, lasts: Duration) -> anyhow::Result<()> {
        let layout = FaultTargetAndClusterSize {
            target: active.nodes.first().copied().unwrap_or_default(),
            managers: self.cluster.managers(),
            nodes: self.cluster.nodes.len(),
        };
        let mut cut = match active.fault.action {
            FaultAction::Partition(cut) => cut(&layout),
            FaultAction::Impair(impairment) => self.start_relays(active, layout, impairment).await?,
            FaultAction::AddLatency => {
                return latency::start(
                    &self.cluster.namespaces(),
                    &active.settings,
                    &self.client.rng,
                    &mut active.tasks,
                );
            }
            FaultAction::SaturateCpus => return saturate_cpus(&mut active.tasks),
            FaultAction::RotateRoot => {
                let request = rotate_root_request()?;
                return self
                    .send_to_any_manager(async |control| control.rotate_root(request.clone()).await)
                    .await;
            }
            FaultAction::Service(kind) => {
                let fault = active.settings.to_service_fault(kind, lasts, &self.stack);
                let required = services::RequiredWorkers::after(self.done.iter().map(|done| done.fault));
                if kind.lasts() {
                    let at_most = lasts + services::MAX_INJECTION_TIME;
                    active
                        .undo
                        .extend(self.cluster.journal_service_fault(self.journal, at_most)?);
                }
                let lasts = Box::pin(services::inject(self.managers_by_health()?, fault, required)).await?;
                // The end is known now. The entry that has it stays in the journal, and does nothing once it has expired.
                if let Some(estimate) = active.undo.pop() {
                    self.cluster.journal_service_fault(self.journal, lasts)?;
                    self.journal.mark_reverted(estimate)?;
                }
                active.until = Instant::now() + lasts; // by then, the workers have ended it
                return Ok(());
            }
            FaultAction::Redeploy => {
                let name = active.settings.service.as_deref().unwrap_or_default();
                let managers = self.managers_by_health()?;
                return Box::pin(services::redeploy(managers, &self.stack, name)).await;
            }
            _ => {
                for at in active.nodes.clone() {
                    self.inject_at_node(active, at).await?;
                }
                return self.set_clocks(active);
            }
        };
        if let Some(loss) = active.settings.loss {
            cut.lost_share = loss.share();
        }
        self.links.insert(active.number, cut);
        self.apply()
    }

    async fn inject_at_node(&mut self, active: &mut ActiveFault, at: usize) -> anyhow::Result<()> {
        match active.fault.action {
            FaultAction::Kill | FaultAction::Stop => self.take_down(active, at).await?,
            FaultAction::LoseStore => {
                let member = self.check_store_loss_is_safe(&active.nodes).await?;
                let stores = self.cluster.stores(at)?;
                self.take_down(active, at).await?;
                for store in &stores {
                    std::fs::remove_dir_all(store)
                        .with_context(|| format!("could not remove {}", store.display()))?;
                }
                self.lost.insert(at, member);
            }
            FaultAction::KillAgent => {
                let agent = system::find("bulkhead-worker", self.cluster.processes(at));
                send_signal(
                    agent.context("the worker daemon is not running on the target node")?,
                    Signal::SIGKILL,
                );
            }
            FaultAction::Pause => {
                for pid in self.journal_processes(active, at, |_| Ok(ProcessStateBeforeFault::Running))? {
                    send_signal(pid, Signal::SIGSTOP);
                }
            }
            FaultAction::Starve => {
                let pids = self.journal_processes(active, at, |_| Ok(ProcessStateBeforeFault::Running))?;
                active.tasks.spawn(starve(pids));
            }
            FaultAction::ExhaustDescriptors => {
                let limit = |pid| descriptors::limit_of(pid).map(ProcessStateBeforeFault::Opening);
                for pid in self.journal_processes(active, at, limit)? {
                    descriptors::exhaust(pid)?;
                }
            }
            FaultAction::SkewClock(_) => {
                clock::check_supported()?;
                anyhow::ensure!(!self.cluster.processes(at).is_empty(), NO_LOCAL_PROCESS);
            }
            FaultAction::Disconnect => {
                self.journal_node(active, at)?;
                self.cluster.disconnect(at).await?;
            }
            FaultAction::FillDisk => self.cluster.fill(at, true)?,
            FaultAction::Drain => {
                self.journal_node(active, at)?;
                self.set_availability(at, Availability::Drain).await?;
            }
            FaultAction::Partition(_)
            | FaultAction::Impair(_)
            | FaultAction::AddLatency
            | FaultAction::SaturateCpus
            | FaultAction::Service(_)
            | FaultAction::Redeploy
            | FaultAction::RotateRoot => {} // not per-node faults
        }
        Ok(())
    }

    /// Stops or kills a node, which stays down until the fault is reverted.
    async fn take_down(&mut self, active: &mut ActiveFault, node: usize) -> anyhow::Result<()> {
        self.journal_node(active, node)?;
        self.down.insert(node);
        let reason = match active.fault.action {
            FaultAction::Stop => self.cluster.stop(node).await.map(|()| "stopped")?,
            _ => self.cluster.kill(node).await.map(|()| "killed")?,
        };
        let reason = reason.to_owned();
        self.record.event(ChaosRunEventKind::Exited { node, reason });
        Ok(())
    }

    /// Records in the undo log how to revert the fault on one node. This is needed only if the fault would
    /// persist after this process exits.
    fn journal_node(&mut self, active: &mut ActiveFault, at: usize) -> anyhow::Result<()> {
        if let Some(undo) = self.cluster.undo(active.fault.action, at)? {
            active.undo.push(self.journal.record(undo)?);
        }
        Ok(())
    }

    /// Records the current state of each process of a node in the undo log, and returns the process IDs.
    fn journal_processes(
        &mut self,
        active: &mut ActiveFault,
        at: usize,
        was: fn(u32) -> anyhow::Result<ProcessStateBeforeFault>,
    ) -> anyhow::Result<Vec<u32>> {
        let pids = self.cluster.processes(at);
        anyhow::ensure!(!pids.is_empty(), NO_LOCAL_PROCESS);
        for pid in &pids {
            self.journal_process(active, *pid, was(*pid)?)?;
        }
        Ok(pids)
    }

    fn journal_process(
        &mut self,
        active: &mut ActiveFault,
        pid: u32,
        was: ProcessStateBeforeFault,
    ) -> anyhow::Result<()> {
        if let Some(started) = system::started(pid) {
            let undo = UndoAction::Process { pid, started, was };
            active.undo.push(self.journal.record(undo)?);
        }
        Ok(())
    }

    /// Checks that a manager's Raft store can be deleted safely, and returns the manager's member ID. Only
    /// one store may be deleted at a time. All managers must be voters, and every manager that lost its store
    /// earlier must have rejoined as a new member. If two of three managers lost their stores, acknowledged
    /// writes could be lost.
    async fn check_store_loss_is_safe(&mut self, nodes: &[usize]) -> anyhow::Result<u64> {
        let managers = self.cluster.managers();
        let [node] = *nodes else {
            anyhow::bail!("a cluster cannot recover if several managers lose their Raft stores at once");
        };
        anyhow::ensure!(
            managers > 2,
            "a cluster needs three managers to recover when one loses its Raft store"
        );
        let names = self.cluster.names(0..self.cluster.nodes.len());
        for at in 0..managers {
            let mut control = self.client.managers.control(at)?;
            let status = match timeout(RPC_TIMEOUT, bulkhead_harness::status(&mut control)).await {
                Ok(Ok(status)) if !status.stale => status,
                _ => continue,
            };
            let voters = status.members.iter().filter(|member| member.voter);
            let voters: BTreeMap<&str, u64> = voters
                .map(|voter| (voter.name.as_str(), voter.member_id))
                .collect();
            let votes = voters.len();
            anyhow::ensure!(
                votes == managers,
                "only {votes} of {managers} managers are voters"
            );
            let member = |at: usize| voters.get(names[at].as_str()).copied();
            for (at, before) in &self.lost {
                let has_rejoined = member(*at).is_some_and(|now| now != *before);
                anyhow::ensure!(
                    has_rejoined,
                    "{} has not rejoined as a new member yet",
                    names[*at]
                );
            }
            return member(node).with_context(|| format!("{} is not a voter", names[node]));
        }
        anyhow::bail!("no manager reported the current voters")
    }

    async fn set_availability(&mut self, at: usize, availability: Availability) -> anyhow::Result<()> {
        let request = update_node_request(&self.cluster.nodes[at].name, availability)?;
        self.send_to_any_manager(async |control| control.update_node(request.clone()).await)
            .await
    }

    /// Sends a request to the managers in turn until one accepts it. Each manager is tried only once, because
    /// retries would delay the other scheduled faults.
    async fn send_to_any_manager<T>(
        &mut self,
        send: impl AsyncFn(&mut Control) -> tonic::Result<T>,
    ) -> anyhow::Result<()> {
        let mut last = String::new();
        for at in 0..self.client.managers.count() {
            last = match timeout(RPC_TIMEOUT, send(&mut self.client.managers.control(at)?)).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "no response".to_owned(),
            };
        }
        anyhow::bail!("no manager accepted the request: {last}")
    }

    /// Returns clients for all managers. Those with an active fault come last.
    fn managers_by_health(&mut self) -> anyhow::Result<Vec<Control>> {
        let mut order = Vec::from_iter(0..self.client.managers.count());
        order.sort_by_key(|at| self.active.iter().any(|fault| fault.nodes.contains(at)));
        order
            .into_iter()
            .map(|at| self.client.managers.control(at))
            .collect()
    }

    /// Applies a clock skew fault to all processes of the target nodes, including processes that started
    /// after the previous call.
    fn set_clocks(&mut self, active: &mut ActiveFault) -> anyhow::Result<()> {
        let FaultAction::SkewClock(offset) = active.fault.action else {
            return Ok(());
        };
        for at in active.nodes.clone() {
            let offset = offset(self.cluster.nodes[at].manager, self.polls);
            for pid in self.cluster.processes(at) {
                if active.clocks.insert(pid) {
                    self.journal_process(active, pid, ProcessStateBeforeFault::OnTime)?;
                }
                set_clock(pid, offset)?;
            }
        }
        Ok(())
    }

    /// Routes the other nodes' connections to the target manager through TCP relays, one per node. The relays
    /// delay or corrupt the traffic.
    async fn start_relays(
        &self,
        active: &mut ActiveFault,
        layout: FaultTargetAndClusterSize,
        impairment: TrafficImpairment,
    ) -> anyhow::Result<NetworkFault> {
        let harness_address = self.cluster.own_address();
        let harness_address = harness_address
            .context("cannot relay connections: bulkhead-chaos has no IP address on the nodes' network")?;
        let to = layout.target;
        let mut cut = NetworkFault::default();
        anyhow::ensure!(
            to < layout.managers,
            "only connections to managers can be delayed or corrupted"
        );
        let address = (self.cluster.nodes[to].address, PORT).into();
        for from in (0..layout.nodes).filter(|from| *from != to) {
            let listener = TcpListener::bind((harness_address, 0)).await?;
            let through = listener.local_addr()?;
            let seed = self.client.rng.below(usize::MAX) as u64;
            active
                .tasks
                .spawn(relay::serve(listener, address, impairment, seed));
            cut.redirects.push(RelayRedirectRule { from, to, through });
        }
        Ok(cut)
    }

    /// Updates each node's nftables rules to match the active network faults.
    fn apply(&mut self) -> anyhow::Result<()> {
        let addresses: Vec<Ipv4Addr> = self.cluster.nodes.iter().map(|node| node.address).collect();
        for (at, applied) in self.applied.iter_mut().enumerate() {
            let script = links::script(&self.links, at, &addresses);
            // A stopped container has no network namespace. It gets the rules after its restart.
            let has_no_network = self.down.contains(&at) && self.cluster.is_containerized();
            if script != *applied && !has_no_network {
                self.cluster.run_in_netns(at, links::NFT, &script)?;
                *applied = script;
            }
        }
        Ok(())
    }

    /// Reverts a fault that was fully injected, at its scheduled end.
    async fn end(&mut self, mut active: ActiveFault) -> anyhow::Result<()> {
        let number = active.number;
        let action = active.fault.action;
        let nodes = active.nodes.clone();
        for &at in &nodes {
            match action {
                FaultAction::FillDisk => self.cluster.fill(at, false)?,
                // A forked child inherits the skewed clock.
                FaultAction::SkewClock(_) => {
                    for pid in self.cluster.processes(at) {
                        set_clock(pid, 0)?;
                    }
                }
                FaultAction::Drain => {
                    if self.set_availability(at, Availability::Active).await.is_err() {
                        // The cluster may be unavailable because of other faults. Retry later.
                        active.until = Instant::now() + RETRY_INTERVAL;
                        self.active.push(active);
                        return Ok(());
                    }
                    active
                        .undo
                        .drain(..)
                        .try_for_each(|undo| self.journal.mark_reverted(undo))?;
                }
                _ => {}
            }
        }
        self.revert(active).await?;
        if matches!(action, FaultAction::Disconnect) {
            for at in nodes {
                self.cluster.reconnect(at).await?;
                self.record.observations().addresses[at] = self.cluster.nodes[at].address;
            }
            self.restart_latency().await?;
        }
        self.done[number - 1].end_us = self.record.now_us();
        Ok(())
    }

    /// Reverts a fully or partly injected fault. Stops the fault's background tasks, removes its firewall
    /// rules, runs its undo log entries, and restarts the nodes that it stopped.
    async fn revert(&mut self, mut active: ActiveFault) -> anyhow::Result<()> {
        active.tasks.shutdown().await; // no process gets SIGSTOP after this
        if matches!(active.fault.action, FaultAction::Service(_))
            && (Instant::now() < active.until || !active.undo.is_empty())
        {
            // Only a run that stops reverts a fault early, so the other faults may end too.
            Box::pin(services::end_all(self.managers_by_health()?)).await;
            // Only a failed injection has an entry here. Another failure to end it would hide the reason.
            active
                .undo
                .drain(..)
                .try_for_each(|undo| self.journal.mark_reverted(undo))?;
        }
        if active.fault.is_network_fault() {
            self.links.remove(&active.number);
            self.apply()?;
        }
        for undo in active.undo {
            self.journal.undo(undo)?;
        }
        for at in active.nodes {
            if self.down.remove(&at) {
                self.start(at).await?;
            }
        }
        Ok(())
    }

    /// Reverts all active faults.
    pub(super) async fn heal(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + HEAL_TIMEOUT;
        loop {
            for active in std::mem::take(&mut self.active) {
                self.end(active).await?;
            }
            if self.active.is_empty() {
                return Ok(());
            }
            anyhow::ensure!(
                Instant::now() < end,
                "could not make a drained worker active again"
            );
            sleep(RETRY_INTERVAL).await;
        }
    }
}

const NO_LOCAL_PROCESS: &str = "the node has no process on this machine";

/// Starves the processes of CPU time by keeping them paused for 90% of the time.
async fn starve(pids: Vec<u32>) {
    loop {
        for (signal, time) in [
            (Signal::SIGSTOP, STARVE_STOP_TIME),
            (Signal::SIGCONT, STARVE_RUN_TIME),
        ] {
            for pid in &pids {
                send_signal(*pid, signal);
            }
            sleep(time).await;
        }
    }
}

/// Keeps all CPUs busy until the task that this function adds to `tasks` is dropped.
fn saturate_cpus(tasks: &mut JoinSet<()>) -> anyhow::Result<()> {
    let guard = Arc::new(());
    for _ in 0..std::thread::available_parallelism()?.get() * BUSY_THREADS_PER_CPU {
        let guard = Arc::downgrade(&guard);
        std::thread::Builder::new().spawn(move || {
            while guard.strong_count() > 0 {
                std::hint::spin_loop();
            }
        })?;
    }
    tasks.spawn(async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    Ok(())
}

/// Sets a process's clock offset, unless the process has exited.
fn set_clock(pid: u32, offset: i32) -> anyhow::Result<()> {
    match clock::set(pid, offset) {
        Err(error) if system::started(pid).is_some() => Err(error),
        _ => Ok(()),
    }
}
