//! Breaks a cluster, fault by fault, and mends it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_lab::client::{Control, new_id};
use bulkhead_lab::{PORT, clock, descriptors, send, system};
use bulkhead_proto::wire::{Availability, RotateRootRequest, UpdateNodeRequest};
use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::campaign::Stop;
use super::cluster::{Cluster, Hands, Node};
use super::fault::{Does, Fault, Strike, Target, Whom};
use super::journal::{Journal, Undo, Was};
use super::judge::Done;
use super::links::{Cut, Detour, Links, There};
use super::proxy::{Harm, Proxy};
use super::record::{Record, What};
use super::watch::sample;
use crate::client::{CALL, Client};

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
struct Under {
    number: usize,
    fault: Fault,
    nodes: Vec<usize>,
    until: Instant,
    /// What takes it back, in the journal.
    undo: Vec<usize>,
    /// Processes whose wall clocks it set wrong.
    clocks: BTreeSet<u32>,
    /// Have the processes of each of its nodes stand still most of the time.
    starving: Vec<AbortOnDropHandle<()>>,
}

/// Where nodes are now: clients of services go there.
pub(super) type Addresses = Arc<RwLock<Vec<Ipv4Addr>>>;

/// Breaks a cluster, and mends it.
pub(super) struct Driver<'a> {
    pub(super) cluster: &'a mut Cluster,
    journal: &'a mut Journal,
    pub(super) record: Arc<Record>,
    pub(super) addresses: Addresses,
    client: Client,
    links: Links,
    /// The rules of each node's network that are in force.
    applied: Vec<String>,
    proxies: BTreeMap<usize, Vec<Proxy>>,
    under: Vec<Under>,
    /// Nodes that are down because they shall be.
    down: BTreeSet<usize>,
    /// Managers that lost their stores, with the members that they were until then.
    lost: BTreeMap<usize, u64>,
    again: Vec<(Instant, usize)>,
    pub(super) done: Vec<Done>,
    next_sample: Instant,
    next_look: Instant,
    looks: u64,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        cluster: &'a mut Cluster,
        journal: &'a mut Journal,
        record: Arc<Record>,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let count = cluster.nodes.len();
        for at in 0..count {
            record.event(What::Runs { node: at });
            // Rules outlive this program where the network does: then they are taken out whatever happens.
            if let Hands::Compose(compose) = &cluster.hands {
                journal.before(compose.rules(at))?;
            }
        }
        let addresses = cluster.nodes.iter().map(|node| node.address).collect();
        Ok(Self {
            client: Client::new(DRIVER, seed, cluster.client()?, &record.history),
            addresses: Arc::new(RwLock::new(addresses)),
            links: Links::default(),
            applied: vec![String::new(); count],
            proxies: BTreeMap::new(),
            under: Vec::new(),
            down: BTreeSet::new(),
            lost: BTreeMap::new(),
            again: Vec::new(),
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
        say: &mut (dyn FnMut(String) + Send),
    ) -> anyhow::Result<()> {
        let start = self.record.start();
        let mut left = strikes.iter().peekable();
        loop {
            let now = Instant::now();
            if stop.is_asked() {
                say("interrupted: everything is being taken back, which takes some seconds".to_owned());
                return Ok(());
            }
            if now >= start + length && left.peek().is_none() && self.under.is_empty() {
                return Ok(());
            }
            let ended: Vec<Under> = self.under.extract_if(.., |it| it.until <= now).collect();
            for one in ended {
                say(format!(
                    "{:>7.1} s  #{} {} is taken back",
                    start.elapsed().as_secs_f64(),
                    one.number,
                    one.fault
                ));
                self.end(one).await?;
            }
            if let Some(strike) = left.next_if(|it| start + it.at <= now) {
                let line = self.begin(strike).await?;
                say(format!("{:>7.1} s  {line}", start.elapsed().as_secs_f64()));
            }
            self.look().await?;
            let strike = left.peek().map(|it| start + it.at);
            let end = self.under.iter().map(|it| it.until).min();
            let next = strike.into_iter().chain(end).chain([now + LOOK]).min();
            sleep_until(next.unwrap_or(now + LOOK)).await;
        }
    }

    /// Looks at the programs: one that ended by itself starts again.
    pub(super) async fn look(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        if now < self.next_look {
            return Ok(());
        }
        self.next_look = now + LOOK;
        self.looks += 1;
        let mut under = std::mem::take(&mut self.under);
        let set = under.iter_mut().try_for_each(|one| self.set_clocks(one));
        self.under = under;
        set?;
        for (at, how) in self.cluster.ended()? {
            self.record.event(What::Ends { node: at, how });
            if !self.down.contains(&at) {
                self.again.push((now + START_AGAIN, at));
            }
        }
        let due: Vec<(Instant, usize)> = self.again.extract_if(.., |(when, _)| *when <= now).collect();
        for (_, at) in due {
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
        self.moved(at);
        if matches!(self.cluster.hands, Hands::Compose(_)) {
            self.applied[at].clear(); // its network is a new one
            self.apply()?;
        }
        Ok(())
    }

    fn moved(&self, at: usize) {
        let address = self.cluster.nodes[at].address;
        self.addresses.write().unwrap_or_else(PoisonError::into_inner)[at] = address;
    }

    /// Whom a target is now; nobody where there is none such.
    fn resolve(&self, fault: Fault, target: &Target) -> Vec<usize> {
        if fault.0.whom == Whom::All {
            return Vec::new();
        }
        let leader = self.record.seen().leader.map(|(at, _)| at);
        let is_meant = |at: usize, node: &Node| match target {
            Target::Leader => Some(at) == leader,
            Target::Follower => node.manager && Some(at) != leader,
            Target::Manager | Target::AllManagers => node.manager,
            Target::Worker => !node.manager,
            Target::Node(name) => node.name == *name,
        };
        let is_free =
            |at: &usize| !self.down.contains(at) && !self.under.iter().any(|it| it.nodes.contains(at));
        let all = self.cluster.nodes.iter().enumerate();
        let meant = all.filter(|(at, node)| is_meant(*at, node)).map(|(at, _)| at);
        let free: Vec<usize> = meant.filter(is_free).collect();
        match target {
            Target::AllManagers => free,
            _ => self.client.dice.pick(&free).into_iter().collect(),
        }
    }

    fn names(&self, nodes: &[usize]) -> Vec<String> {
        nodes
            .iter()
            .map(|at| self.cluster.nodes[*at].name.clone())
            .collect()
    }

    async fn begin(&mut self, strike: &Strike) -> anyhow::Result<String> {
        let (number, fault) = (self.done.len() + 1, strike.fault);
        let nodes = self.resolve(fault, &strike.target);
        let start_us = self.record.now_us();
        let mut one = Under {
            number,
            fault,
            nodes: nodes.clone(),
            until: Instant::now() + strike.lasts,
            undo: Vec::new(),
            clocks: BTreeSet::new(),
            starving: Vec::new(),
        };
        let mut done = Done {
            number,
            fault,
            target: strike.target.clone(),
            workers: BTreeSet::new(),
            nodes: self.names(&nodes),
            beside: Vec::new(),
            start_us,
            struck_us: start_us,
            end_us: start_us,
            skipped: None,
            undo: fault.0.undo,
            gap_us: None,
        };
        let struck = match nodes.is_empty() && fault.0.whom != Whom::All {
            true => Err(anyhow::anyhow!("there is no {} free for it now", strike.target)),
            false => self.strike(&mut one).await,
        };
        // Of a network that falls into parts it is said who was with its target.
        if let (Whom::Manager, Some(cut), [node]) = (fault.0.whom, self.links.of(number), &*nodes)
            && !cut.drops.is_empty()
        {
            done.beside = self.names(&cut.beside(*node, self.cluster.nodes.len()));
        }
        let line = match &struck {
            Ok(()) => format!("#{number} {fault} {}", done.whom()),
            Err(error) => format!("#{number} {fault} is left out: {error:#}"),
        };
        match struck {
            Ok(()) => {
                let reached = self.reached(&one);
                done.workers = self.names(&reached).into_iter().collect();
                done.struck_us = self.record.now_us();
                done.end_us = done.struck_us;
                if !fault.is_over_at_once() {
                    done.end_us = u64::MAX;
                    self.under.push(one);
                }
            }
            // What the cluster is too broken for is said, and counted: too many of it, and the run proves nothing.
            Err(error) => {
                done.skipped = Some(format!("{error:#}"));
                self.take_back_half(one).await?;
            }
        }
        self.done.push(done);
        Ok(line)
    }

    /// Takes back what was done of a fault before it failed.
    async fn take_back_half(&mut self, one: Under) -> anyhow::Result<()> {
        for starving in one.starving {
            starving.abort();
            let _cancelled = starving.await; // it stops nobody after this
        }
        if one.fault.is_of_network() {
            self.links.remove(one.number);
            self.proxies.remove(&one.number);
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

    /// The workers whose tasks may end for its sake. A cut at one manager is one that workers get over by themselves.
    fn reached(&self, one: &Under) -> Vec<usize> {
        let works = |at: &usize| !self.cluster.nodes[*at].manager;
        let mut reached: BTreeSet<usize> = one.nodes.iter().copied().collect();
        let at_one = one.fault.0.whom == Whom::Node && !one.nodes.iter().any(works);
        if let Some(cut) = self.links.of(one.number).filter(|_| !at_one) {
            reached.extend(cut.drops.iter().flat_map(|(from, to)| [*from, *to]));
            reached.extend(&cut.loses);
        }
        reached.into_iter().filter(works).collect()
    }

    /// Does it.
    async fn strike(&mut self, one: &mut Under) -> anyhow::Result<()> {
        match one.fault.0.does {
            Does::Cuts(cut) => {
                let cut = cut(&self.there(one));
                return self.cut(one.number, cut);
            }
            Does::Harms(harm) => {
                let cut = self.detours(one, harm).await?;
                return self.cut(one.number, cut);
            }
            Does::RotatesRoot => {
                let request = RotateRootRequest {
                    request_id: new_id()?,
                    ..RotateRootRequest::default()
                };
                self.ask(async |control| control.rotate_root(request.clone()).await.map(drop))
                    .await?;
            }
            _ => {}
        }
        for at in one.nodes.clone() {
            match one.fault.0.does {
                Does::Kills => one.undo.extend(self.kill(at).await?),
                Does::LosesStore => {
                    let member = self.may_lose_a_store(&one.nodes).await?;
                    one.undo.extend(self.lose_store(at).await?);
                    self.lost.insert(at, member);
                }
                Does::Stops => {
                    self.down.insert(at);
                    one.undo.extend(self.cluster.stop(at, self.journal).await?);
                    self.ends(at, "stopped");
                }
                Does::KillsAgent => self.cluster.kill_agent(at)?,
                Does::Pauses => {
                    for pid in self.hold(one, at, |_| Ok(Was::Running))? {
                        send(pid, Signal::SIGSTOP);
                    }
                }
                Does::Starves => {
                    let pids = self.hold(one, at, |_| Ok(Was::Running))?;
                    one.starving
                        .push(AbortOnDropHandle::new(tokio::spawn(starve(pids))));
                }
                Does::TakesDescriptors => {
                    let limit = |pid| descriptors::limit_of(pid).map(Was::Opening);
                    for pid in self.hold(one, at, limit)? {
                        descriptors::exhaust(pid)?;
                    }
                }
                Does::SetsClock(_) => {
                    clock::possible()?;
                    anyhow::ensure!(!self.cluster.processes(at).is_empty(), NOT_HERE);
                }
                Does::Unplugs => one.undo.extend(self.cluster.unplug(at, self.journal).await?),
                Does::FillsDisk => self.cluster.fill(at, true)?,
                Does::Drains => self.drain(one, at).await?,
                Does::Cuts(_) | Does::Harms(_) | Does::RotatesRoot => {} // done above
            }
        }
        self.set_clocks(one)
    }

    /// The processes of a node, once it is in the journal how they are now.
    fn hold(
        &mut self,
        one: &mut Under,
        at: usize,
        was: impl Fn(u32) -> anyhow::Result<Was>,
    ) -> anyhow::Result<Vec<u32>> {
        let pids = self.cluster.processes(at);
        anyhow::ensure!(!pids.is_empty(), NOT_HERE);
        for pid in &pids {
            self.note(one, *pid, was(*pid)?)?;
        }
        Ok(pids)
    }

    fn note(&mut self, one: &mut Under, pid: u32, was: Was) -> anyhow::Result<()> {
        if let Some(started) = system::started(pid) {
            let undo = Undo::Process { pid, started, was };
            one.undo.push(self.journal.before(undo)?);
        }
        Ok(())
    }

    fn ends(&self, node: usize, how: &str) {
        let how = how.to_owned();
        self.record.event(What::Ends { node, how });
    }

    async fn kill(&mut self, at: usize) -> anyhow::Result<Option<usize>> {
        self.down.insert(at);
        let undo = self.cluster.kill(at, self.journal).await?;
        self.ends(at, "killed");
        Ok(undo)
    }

    async fn lose_store(&mut self, at: usize) -> anyhow::Result<Option<usize>> {
        let stores = self.cluster.stores(at).await?;
        let undo = self.kill(at).await?;
        for store in &stores {
            if let Err(error) = std::fs::remove_dir_all(store) {
                self.down.remove(&at);
                undo.map_or(Ok(()), |undo| self.journal.undo(undo))?;
                self.start(at).await?;
                return Err(error).with_context(|| format!("could not remove {}", store.display()));
            }
        }
        Ok(undo)
    }

    /// The member whose store may be lost now. One at a time, and only while every manager votes, and each that lost its store
    /// before as another member: without the stores of two of three managers nobody is left who knows what was acknowledged.
    async fn may_lose_a_store(&mut self, nodes: &[usize]) -> anyhow::Result<u64> {
        let managers = self.cluster.managers();
        let [node] = *nodes else {
            anyhow::bail!("no cluster comes back from the loss of so many stores");
        };
        anyhow::ensure!(
            managers > 2,
            "no cluster of fewer than three managers comes back from it"
        );
        let names = self.names(&Vec::from_iter(0..managers));
        for at in 0..managers {
            let mut control = self.client.managers.control(at)?;
            let Ok(Ok(status)) = timeout(CALL, bulkhead_lab::status(&mut control)).await else {
                continue;
            };
            if status.stale {
                continue;
            }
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

    async fn drain(&mut self, one: &mut Under, at: usize) -> anyhow::Result<()> {
        let name = self.cluster.nodes[at].name.clone();
        if !self.cluster.is_own() {
            let own = self.cluster.words.iter().map(String::as_str);
            let active = ["node", "update", "--availability", "active", &name];
            let words: Vec<&str> = own.chain(active).collect();
            let undo = Undo::run(format!("that {name} takes no tasks"), &words, None);
            one.undo.push(self.journal.before(undo)?);
        }
        self.set(&name, Availability::Drain).await
    }

    async fn set(&mut self, name: &str, availability: Availability) -> anyhow::Result<()> {
        let request = UpdateNodeRequest {
            request_id: new_id()?,
            selector: name.to_owned(),
            availability: availability.into(),
            ..UpdateNodeRequest::default()
        };
        self.ask(async |control| control.update_node(request.clone()).await.map(drop))
            .await
    }

    /// Has some manager do it. Each is asked once: other faults wait meanwhile.
    async fn ask(
        &mut self,
        send: impl AsyncFn(&mut Control) -> Result<(), tonic::Status>,
    ) -> anyhow::Result<()> {
        let mut last = None;
        for at in 0..self.client.managers.count() {
            let mut control = self.client.managers.control(at)?;
            match timeout(CALL, send(&mut control)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(status)) => last = Some(status.message().to_owned()),
                Err(_) => last = Some("no answer".to_owned()),
            }
        }
        anyhow::bail!("no manager did it: {}", last.unwrap_or_default())
    }

    /// Sets the clocks of its nodes' processes wrong, of those that began meanwhile, too.
    fn set_clocks(&mut self, one: &mut Under) -> anyhow::Result<()> {
        let Does::SetsClock(offset) = one.fault.0.does else {
            return Ok(());
        };
        for at in one.nodes.clone() {
            let offset = offset(self.cluster.nodes[at].manager, self.looks);
            for pid in self.cluster.processes(at) {
                if one.clocks.insert(pid) {
                    self.note(one, pid, Was::OnTime)?;
                }
                set_clock(pid, offset)?;
            }
        }
        Ok(())
    }

    fn there(&self, one: &Under) -> There {
        There {
            target: one.nodes.first().copied().unwrap_or_default(),
            managers: self.cluster.managers(),
            nodes: self.cluster.nodes.len(),
        }
    }

    /// Ways of all others to one manager, which harm what goes over them.
    async fn detours(&mut self, one: &Under, harm: Harm) -> anyhow::Result<Cut> {
        let There {
            target,
            managers,
            nodes,
        } = self.there(one);
        let own = self.cluster.own_address();
        let own = own.context("the nodes' network has no address of this program")?;
        anyhow::ensure!(target < managers, "connections go to managers");
        let to = SocketAddrV4::new(self.cluster.nodes[target].address, PORT);
        let mut cut = Cut::default();
        for from in (0..nodes).filter(|from| *from != target) {
            let proxy = Proxy::open(own, to, harm, self.client.dice.below(usize::MAX) as u64).await?;
            cut.detours.push(Detour {
                from,
                to: target,
                through: proxy.address,
            });
            self.proxies.entry(one.number).or_default().push(proxy);
        }
        Ok(cut)
    }

    fn cut(&mut self, number: usize, cut: Cut) -> anyhow::Result<()> {
        self.links.add(number, cut);
        self.apply()
    }

    /// Brings the rules of each node's network to what is in force.
    fn apply(&mut self) -> anyhow::Result<()> {
        let addresses: Vec<Ipv4Addr> = self.cluster.nodes.iter().map(|node| node.address).collect();
        for at in 0..addresses.len() {
            let script = self.links.script(at, &addresses, PORT);
            if script == self.applied[at] || (self.applied[at].is_empty() && !script.contains("chain")) {
                continue;
            }
            if self.down.contains(&at) && matches!(self.cluster.hands, Hands::Compose(_)) {
                continue; // it has no network now, and gets the rules with its next one
            }
            self.cluster.tool(at, "nft -f -", &script)?;
            self.applied[at] = script;
        }
        Ok(())
    }

    /// Takes a fault back.
    async fn end(&mut self, mut one: Under) -> anyhow::Result<()> {
        for starving in std::mem::take(&mut one.starving) {
            starving.abort();
            let _cancelled = starving.await; // it stops nobody after this
        }
        if one.fault.is_of_network() {
            self.links.remove(one.number);
            self.proxies.remove(&one.number);
            self.apply()?;
        }
        for at in &one.nodes {
            match one.fault.0.does {
                Does::FillsDisk => self.cluster.fill(*at, false)?,
                // A copy that a process made of itself has its clock, too.
                Does::SetsClock(_) => {
                    for pid in self.cluster.processes(*at) {
                        set_clock(pid, 0)?;
                    }
                }
                Does::Drains => {
                    let name = self.cluster.nodes[*at].name.clone();
                    if self.set(&name, Availability::Active).await.is_err() {
                        // A cluster that is being broken may not answer now.
                        one.until = Instant::now() + AGAIN;
                        self.under.push(one);
                        return Ok(());
                    }
                    for undo in one.undo.drain(..) {
                        self.journal.undone(undo)?;
                    }
                }
                _ => {}
            }
        }
        for undo in one.undo {
            self.journal.undo(undo)?;
        }
        for at in one.nodes {
            match one.fault.0.does {
                Does::Kills | Does::Stops | Does::LosesStore => {
                    self.down.remove(&at);
                    self.start(at).await?;
                }
                Does::Unplugs => {
                    self.cluster.plug(at).await?;
                    self.moved(at);
                }
                _ => {}
            }
        }
        let now = self.record.now_us();
        if let Some(done) = self.done.get_mut(one.number - 1) {
            done.end_us = now;
        }
        Ok(())
    }

    /// Takes back whatever lasts.
    pub(super) async fn heal(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + HEALS;
        loop {
            for one in std::mem::take(&mut self.under) {
                self.end(one).await?;
            }
            if self.under.is_empty() {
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

const NOT_HERE: &str = "it has no process on this machine";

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
