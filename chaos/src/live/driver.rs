//! Injects the faults of a scenario at their times, takes each back, and restarts programs that end meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_lab::client::Control;
use bulkhead_lab::{PORT, clock, descriptors, send, system};
use bulkhead_proto::wire::Availability;
use nix::sys::signal::Signal;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::campaign::Stop;
use super::cluster::{Backend, Cluster};
use super::fault::{Does, Fault, Strike, Target, Whom};
use super::journal::{Journal, Undo, Was};
use super::judge::Done;
use super::links::{self, Cut, Detour, Layout, Links};
use super::record::{Record, What};
use super::relay::{self, Harm};
use super::watch::sample;
use crate::client::{CALL, Client, node_update, rotation};

/// Between two looks at the programs.
const LOOK: Duration = Duration::from_millis(200);
/// A program that ended by itself is started again after this, as a service manager does.
const START_AGAIN: Duration = Duration::from_secs(1);
/// Between two measurements of what processes take.
const SAMPLE: Duration = Duration::from_secs(2);
/// What could not be taken back is tried again after this, and for so long once nothing else is broken.
const AGAIN: Duration = Duration::from_secs(2);
const HEALS: Duration = Duration::from_secs(60);
/// Of processes that starve: how long they stand still, and how long they run.
const STANDS: Duration = Duration::from_millis(90);
const RUNS: Duration = Duration::from_millis(10);
/// The number of this client, among those of the run.
const DRIVER: u64 = 1_000;

/// A fault that lasts.
struct Active {
    number: usize,
    fault: Fault,
    nodes: Vec<usize>,
    until: Instant,
    /// What takes it back, in the journal.
    undo: Vec<usize>,
    /// Processes whose wall clocks it set wrong.
    clocks: BTreeSet<u32>,
    /// What keeps it up: proxies that harm connections, and loops that starve processes.
    tasks: JoinSet<()>,
}

/// Breaks a cluster, and mends it.
pub(super) struct Driver<'a> {
    pub(super) cluster: &'a mut Cluster,
    journal: &'a mut Journal,
    record: &'a Record,
    client: Client,
    links: Links,
    /// The rules of each node's network that are in force.
    applied: Vec<String>,
    active: Vec<Active>,
    /// Nodes that are down because they shall be.
    down: BTreeSet<usize>,
    /// Managers that lost their stores, with the members that they were until then.
    lost: BTreeMap<usize, u64>,
    /// Nodes whose programs ended by themselves, with when they start again.
    again: BTreeMap<usize, Instant>,
    pub(super) done: Vec<Done>,
    next_sample: Instant,
    next_look: Instant,
    looks: u64,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        cluster: &'a mut Cluster,
        journal: &'a mut Journal,
        record: &'a Record,
        seed: u64,
    ) -> anyhow::Result<Self> {
        (0..cluster.nodes.len()).for_each(|node| record.event(What::Runs { node }));
        // Rules outlive this program where the network does: then they are taken out whatever happens.
        if let Backend::Compose(compose) = &cluster.backend {
            compose
                .rules()
                .try_for_each(|undo| journal.before(undo).map(drop))?;
        }
        Ok(Self {
            client: Client::new(DRIVER, seed, cluster.client()?, &record.history),
            links: Links::new(),
            applied: vec![links::no_rules(); cluster.nodes.len()],
            active: Vec::new(),
            down: BTreeSet::new(),
            lost: BTreeMap::new(),
            again: BTreeMap::new(),
            done: Vec::new(),
            next_sample: Instant::now(),
            next_look: Instant::now(),
            looks: 0,
            cluster,
            journal,
            record,
        })
    }

    /// Does these strikes at their times, and takes each back at its own; then waits until the run is over.
    pub(super) async fn run(
        &mut self,
        strikes: &[Strike],
        length: Duration,
        stop: &Stop,
    ) -> anyhow::Result<()> {
        let start = self.record.start;
        let say = |line: String| println!("{:>7.1} s  {line}", start.elapsed().as_secs_f64());
        let mut left = strikes.iter().peekable();
        while stop.check().is_ok() {
            let now = Instant::now();
            if now >= start + length && left.peek().is_none() && self.active.is_empty() {
                return Ok(());
            }
            let ended: Vec<Active> = self.active.extract_if(.., |it| it.until <= now).collect();
            for one in ended {
                say(format!("#{} {} is taken back", one.number, one.fault));
                self.end(one).await?;
            }
            if let Some(strike) = left.next_if(|it| start + it.at <= now) {
                say(self.begin(strike).await?);
            }
            self.look().await?;
            let strike = left.peek().map(|it| start + it.at);
            let ends = self.active.iter().map(|it| it.until);
            sleep_until(ends.chain(strike).fold(now + LOOK, Instant::min)).await;
        }
        println!("interrupted: everything is being taken back, which takes some seconds");
        Ok(())
    }

    /// Looks at the programs: one that ended by itself starts again.
    pub(super) async fn look(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        if now < self.next_look {
            return Ok(());
        }
        self.next_look = now + LOOK;
        self.looks += 1;
        let mut active = std::mem::take(&mut self.active);
        let set = active.iter_mut().try_for_each(|one| self.set_clocks(one));
        self.active = active;
        set?;
        for node in 0..self.cluster.nodes.len() {
            if let Some(how) = self.cluster.ended(node)? {
                self.record.event(What::Ends { node, how });
                if !self.down.contains(&node) {
                    self.again.insert(node, now + START_AGAIN);
                }
            }
        }
        let due: Vec<_> = self.again.extract_if(.., |_, when| *when <= now).collect();
        for (at, _) in due {
            if !self.down.contains(&at) {
                self.start(at).await?;
            }
        }
        if now >= self.next_sample {
            self.next_sample = now + SAMPLE;
            let at_us = self.record.now_us();
            for at in 0..self.cluster.nodes.len() {
                if let Some(sample) = sample(&self.cluster.processes(at), at_us) {
                    self.record.seen().samples.entry(at).or_default().push(sample);
                }
            }
        }
        Ok(())
    }

    async fn start(&mut self, at: usize) -> anyhow::Result<()> {
        self.cluster.start(at).await?;
        self.record.event(What::Runs { node: at });
        self.record.seen().addresses[at] = self.cluster.nodes[at].address;
        if self.cluster.is_of_containers() {
            self.applied[at] = links::no_rules(); // its network is a new one
            self.apply()?;
        }
        Ok(())
    }

    /// Whom a target is now; nobody where there is none such.
    fn resolve(&self, fault: Fault, target: &Target) -> Vec<usize> {
        let (nodes, leader) = (&self.cluster.nodes, self.record.seen().leader.map(|(at, _)| at));
        let is_meant = |at: &usize| match target {
            _ if fault.whom == Whom::All => false,
            Target::Leader => Some(*at) == leader,
            Target::Follower => nodes[*at].manager && Some(*at) != leader,
            Target::Manager | Target::AllManagers => nodes[*at].manager,
            Target::Worker => !nodes[*at].manager,
            Target::Node(name) => nodes[*at].name == *name,
        };
        let is_free =
            |at: &usize| !self.down.contains(at) && !self.active.iter().any(|it| it.nodes.contains(at));
        let free: Vec<usize> = (0..nodes.len()).filter(is_meant).filter(is_free).collect();
        match target {
            Target::AllManagers => free,
            _ => self.client.dice.pick(&free).into_iter().collect(),
        }
    }

    /// Does a strike, keeps what became of it for the report, and returns that as a line for people.
    async fn begin(&mut self, strike: &Strike) -> anyhow::Result<String> {
        let (number, fault) = (self.done.len() + 1, strike.fault);
        let mut one = Active {
            number,
            fault,
            nodes: self.resolve(fault, &strike.target),
            until: Instant::now() + strike.lasts,
            undo: Vec::new(),
            clocks: BTreeSet::new(),
            tasks: JoinSet::new(),
        };
        let start_us = self.record.now_us();
        let struck = match one.nodes.is_empty() && fault.whom != Whom::All {
            true => Err(anyhow::anyhow!("there is no {} free for it now", strike.target)),
            false => self.strike(&mut one).await,
        };
        let mut done = Done {
            number,
            fault,
            target: strike.target.clone(),
            workers: BTreeSet::new(),
            nodes: self.cluster.names(one.nodes.clone()),
            beside: self.cluster.names(self.beside(&one)),
            start_us,
            struck_us: start_us,
            end_us: start_us,
            skipped: struck.err().map(|error| format!("{error:#}")),
            undo: fault.does.undone_by(),
            gap_us: None,
        };
        let line = if let Some(why) = &done.skipped {
            // What the cluster is too broken for is said, and counted: too many of it, and the run proves nothing.
            self.take_back(one).await?;
            format!("#{number} {fault} is left out: {why}")
        } else {
            done.workers.extend(self.cluster.names(self.reached(&one)));
            done.struck_us = self.record.now_us();
            done.end_us = done.struck_us;
            if !fault.is_over_at_once() {
                done.end_us = u64::MAX;
                self.active.push(one);
            }
            format!("#{number} {fault} {}", done.whom())
        };
        self.done.push(done);
        Ok(line)
    }

    /// Who is with its target, if it has the network fall into parts.
    fn beside(&self, one: &Active) -> Vec<usize> {
        match (one.fault.whom, self.links.get(&one.number), &*one.nodes) {
            (Whom::Manager, Some(cut), [node]) if !cut.drops.is_empty() => {
                cut.beside(*node, self.cluster.nodes.len())
            }
            _ => Vec::new(),
        }
    }

    /// The workers whose tasks may end for its sake. A cut at one manager is one that workers get over by themselves.
    fn reached(&self, one: &Active) -> Vec<usize> {
        let works = |at: &usize| !self.cluster.nodes[*at].manager;
        let mut reached = one.nodes.clone();
        let at_one = one.fault.whom == Whom::Node && !one.nodes.iter().any(works);
        if let Some(cut) = self.links.get(&one.number).filter(|_| !at_one) {
            reached.extend(cut.drops.iter().flat_map(|(from, to)| [*from, *to]));
            reached.extend(&cut.loses);
        }
        reached.into_iter().filter(works).collect()
    }

    /// Does what a fault does: to the network, to the cluster, or to each of its nodes.
    async fn strike(&mut self, one: &mut Active) -> anyhow::Result<()> {
        let layout = Layout {
            target: one.nodes.first().copied().unwrap_or_default(),
            managers: self.cluster.managers(),
            nodes: self.cluster.nodes.len(),
        };
        let cut = match one.fault.does {
            Does::Cuts(cut) => cut(&layout),
            Does::Harms(harm) => self.detours(one, layout, harm).await?,
            Does::RotatesRoot => {
                let request = rotation()?;
                return self
                    .ask(async |control| control.rotate_root(request.clone()).await)
                    .await;
            }
            _ => {
                for at in one.nodes.clone() {
                    self.strike_node(one, at).await?;
                }
                return self.set_clocks(one);
            }
        };
        self.links.insert(one.number, cut);
        self.apply()
    }

    async fn strike_node(&mut self, one: &mut Active, at: usize) -> anyhow::Result<()> {
        match one.fault.does {
            Does::Kills | Does::Stops => self.take_down(one, at).await?,
            Does::LosesStore => {
                let member = self.may_lose_a_store(&one.nodes).await?;
                let stores = self.cluster.stores(at)?;
                self.take_down(one, at).await?;
                for store in &stores {
                    std::fs::remove_dir_all(store)
                        .with_context(|| format!("could not remove {}", store.display()))?;
                }
                self.lost.insert(at, member);
            }
            Does::KillsAgent => {
                let agent = system::find("bulkhead-worker", self.cluster.processes(at));
                send(agent.context("the worker has no agent now")?, Signal::SIGKILL);
            }
            Does::Pauses => {
                for pid in self.journal_processes(one, at, |_| Ok(Was::Running))? {
                    send(pid, Signal::SIGSTOP);
                }
            }
            Does::Starves => {
                let pids = self.journal_processes(one, at, |_| Ok(Was::Running))?;
                one.tasks.spawn(starve(pids));
            }
            Does::TakesDescriptors => {
                let limit = |pid| descriptors::limit_of(pid).map(Was::Opening);
                for pid in self.journal_processes(one, at, limit)? {
                    descriptors::exhaust(pid)?;
                }
            }
            Does::SetsClock(_) => {
                clock::possible()?;
                anyhow::ensure!(!self.cluster.processes(at).is_empty(), NOT_HERE);
            }
            Does::Unplugs => {
                self.journal_node(one, at)?;
                self.cluster.unplug(at).await?;
            }
            Does::FillsDisk => self.cluster.fill(at, true)?,
            Does::Drains => {
                self.journal_node(one, at)?;
                self.set(at, Availability::Drain).await?;
            }
            Does::Cuts(_) | Does::Harms(_) | Does::RotatesRoot => {} // not done to single nodes
        }
        Ok(())
    }

    /// Stops or kills a node, which stays down until the fault is taken back.
    async fn take_down(&mut self, one: &mut Active, node: usize) -> anyhow::Result<()> {
        self.journal_node(one, node)?;
        self.down.insert(node);
        let how = match one.fault.does {
            Does::Stops => self.cluster.stop(node).await.map(|()| "stopped")?,
            _ => self.cluster.kill(node).await.map(|()| "killed")?,
        };
        let how = how.to_owned();
        self.record.event(What::Ends { node, how });
        Ok(())
    }

    /// Writes into the journal how the fault is taken back at a node, if that has to outlive this program.
    fn journal_node(&mut self, one: &mut Active, at: usize) -> anyhow::Result<()> {
        if let Some(undo) = self.cluster.undo(one.fault.does, at)? {
            one.undo.push(self.journal.before(undo)?);
        }
        Ok(())
    }

    /// Writes into the journal how each process of a node is now, and returns them.
    fn journal_processes(
        &mut self,
        one: &mut Active,
        at: usize,
        was: fn(u32) -> anyhow::Result<Was>,
    ) -> anyhow::Result<Vec<u32>> {
        let pids = self.cluster.processes(at);
        anyhow::ensure!(!pids.is_empty(), NOT_HERE);
        for pid in &pids {
            self.journal_process(one, *pid, was(*pid)?)?;
        }
        Ok(pids)
    }

    fn journal_process(&mut self, one: &mut Active, pid: u32, was: Was) -> anyhow::Result<()> {
        if let Some(started) = system::started(pid) {
            let undo = Undo::Process { pid, started, was };
            one.undo.push(self.journal.before(undo)?);
        }
        Ok(())
    }

    /// The member whose store may be lost now. One at a time, and only while every manager votes, and each that lost its store
    /// before as another member: without the stores of two of three managers nobody is left who knows what was acknowledged.
    async fn may_lose_a_store(&mut self, nodes: &[usize]) -> anyhow::Result<u64> {
        let managers = self.cluster.managers();
        let [node] = *nodes else {
            anyhow::bail!("a cluster cannot recover from losing several stores at once");
        };
        anyhow::ensure!(
            managers > 2,
            "a cluster needs three managers to recover from a lost store"
        );
        let names = self.cluster.names(0..self.cluster.nodes.len());
        for at in 0..managers {
            let mut control = self.client.managers.control(at)?;
            let status = match timeout(CALL, bulkhead_lab::status(&mut control)).await {
                Ok(Ok(status)) if !status.stale => status,
                _ => continue,
            };
            let voters = status.members.iter().filter(|member| member.voter);
            let voters: BTreeMap<&str, u64> = voters.map(|it| (it.name.as_str(), it.member_id)).collect();
            let votes = voters.len();
            anyhow::ensure!(votes == managers, "only {votes} of {managers} managers vote now");
            let member = |at: usize| voters.get(names[at].as_str()).copied();
            for (at, before) in &self.lost {
                let back = member(*at).is_some_and(|now| now != *before);
                anyhow::ensure!(back, "{} has not come back as another member yet", names[*at]);
            }
            return member(node).with_context(|| format!("{} does not vote", names[node]));
        }
        anyhow::bail!("no manager says who votes now")
    }

    async fn set(&mut self, at: usize, availability: Availability) -> anyhow::Result<()> {
        let request = node_update(&self.cluster.nodes[at].name, availability)?;
        self.ask(async |control| control.update_node(request.clone()).await)
            .await
    }

    /// Has some manager do it. Each is asked once: other faults wait meanwhile.
    async fn ask<T>(&mut self, send: impl AsyncFn(&mut Control) -> tonic::Result<T>) -> anyhow::Result<()> {
        let mut last = String::new();
        for at in 0..self.client.managers.count() {
            last = match timeout(CALL, send(&mut self.client.managers.control(at)?)).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "no answer".to_owned(),
            };
        }
        anyhow::bail!("no manager did it: {last}")
    }

    /// Sets the clocks of its nodes' processes wrong, of those that began meanwhile, too.
    fn set_clocks(&mut self, one: &mut Active) -> anyhow::Result<()> {
        let Does::SetsClock(offset) = one.fault.does else {
            return Ok(());
        };
        for at in one.nodes.clone() {
            let offset = offset(self.cluster.nodes[at].manager, self.looks);
            for pid in self.cluster.processes(at) {
                if one.clocks.insert(pid) {
                    self.journal_process(one, pid, Was::OnTime)?;
                }
                set_clock(pid, offset)?;
            }
        }
        Ok(())
    }

    /// Opens a relay for each other node's connections to one manager, which harms what goes through it.
    async fn detours(&self, one: &mut Active, layout: Layout, harm: Harm) -> anyhow::Result<Cut> {
        let own = self.cluster.own_address();
        let own = own.context("this program has no address in the nodes' network")?;
        let to = layout.target;
        let mut cut = Cut::default();
        anyhow::ensure!(to < layout.managers, "only connections to managers can be harmed");
        let address = (self.cluster.nodes[to].address, PORT).into();
        for from in (0..layout.nodes).filter(|from| *from != to) {
            let listener = TcpListener::bind((own, 0)).await?;
            let through = listener.local_addr()?;
            let seed = self.client.dice.below(usize::MAX) as u64;
            one.tasks.spawn(relay::serve(listener, address, harm, seed));
            cut.detours.push(Detour { from, to, through });
        }
        Ok(cut)
    }

    /// Brings the rules of each node's network to what is in force.
    fn apply(&mut self) -> anyhow::Result<()> {
        let addresses: Vec<Ipv4Addr> = self.cluster.nodes.iter().map(|node| node.address).collect();
        for (at, applied) in self.applied.iter_mut().enumerate() {
            let script = links::script(&self.links, at, &addresses);
            // A container that is down has no network now, and gets the rules with its next one.
            let has_no_network = self.down.contains(&at) && self.cluster.is_of_containers();
            if script != *applied && !has_no_network {
                self.cluster.in_network(at, links::NFT, &script)?;
                *applied = script;
            }
        }
        Ok(())
    }

    /// Ends a fault that was done whole.
    async fn end(&mut self, mut one: Active) -> anyhow::Result<()> {
        let number = one.number;
        let does = one.fault.does;
        let nodes = one.nodes.clone();
        for &at in &nodes {
            match does {
                Does::FillsDisk => self.cluster.fill(at, false)?,
                // A copy that a process made of itself has its clock, too.
                Does::SetsClock(_) => {
                    for pid in self.cluster.processes(at) {
                        set_clock(pid, 0)?;
                    }
                }
                Does::Drains => {
                    if self.set(at, Availability::Active).await.is_err() {
                        // A cluster that is being broken may not answer now.
                        one.until = Instant::now() + AGAIN;
                        self.active.push(one);
                        return Ok(());
                    }
                    one.undo
                        .drain(..)
                        .try_for_each(|undo| self.journal.undone(undo))?;
                }
                _ => {}
            }
        }
        self.take_back(one).await?;
        if matches!(does, Does::Unplugs) {
            for at in nodes {
                self.cluster.plug(at).await?;
                self.record.seen().addresses[at] = self.cluster.nodes[at].address;
            }
        }
        self.done[number - 1].end_us = self.record.now_us();
        Ok(())
    }

    /// Takes back what a fault holds, whether it was done whole or failed half-way: its tasks, its cut, its entries in the
    /// journal, and the nodes that it took down.
    async fn take_back(&mut self, mut one: Active) -> anyhow::Result<()> {
        one.tasks.shutdown().await; // no process is stopped after this
        if one.fault.is_of_network() {
            self.links.remove(&one.number);
            self.apply()?;
        }
        for undo in one.undo {
            self.journal.undo(undo)?;
        }
        for at in one.nodes {
            if self.down.remove(&at) {
                self.start(at).await?;
            }
        }
        Ok(())
    }

    /// Takes back whatever lasts.
    pub(super) async fn heal(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + HEALS;
        loop {
            for one in std::mem::take(&mut self.active) {
                self.end(one).await?;
            }
            if self.active.is_empty() {
                return Ok(());
            }
            anyhow::ensure!(
                Instant::now() < end,
                "a worker that was drained cannot be made active again"
            );
            sleep(AGAIN).await;
        }
    }
}

const NOT_HERE: &str = "the node has no process on this machine";

/// Has processes stand still for nine tenths of the time.
async fn starve(pids: Vec<u32>) {
    loop {
        for (signal, time) in [(Signal::SIGSTOP, STANDS), (Signal::SIGCONT, RUNS)] {
            for pid in &pids {
                send(*pid, signal);
            }
            sleep(time).await;
        }
    }
}

/// Sets a process's clock; it may have ended meanwhile.
fn set_clock(pid: u32, offset: i32) -> anyhow::Result<()> {
    match clock::set(pid, offset) {
        Err(error) if system::started(pid).is_some() => Err(error),
        _ => Ok(()),
    }
}
