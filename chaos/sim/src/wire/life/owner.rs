//! The cluster's owner, who installs it, causes each episode, and runs a command on a node only where the
//! documentation asks for one.

use std::rc::Rc;
use std::sync::Arc;

use anyhow::Context as _;
use bulkhead_identity::Credentials;
use bulkhead_proto::wire::{Node, NodeStatus};
use tokio::time::sleep;

use super::checks::{self, ShortLivedRecords};
use super::cluster::{LifeCluster, LifeMachine, retry};
use super::episode::{ClockErrorScope, DAY_MS, Episode, HOUR_MS};
use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;
use crate::sim::host::step_all_clocks;

/// Lives through the episodes that the plan does not skip, and records the first violation.
pub(super) async fn run(cluster: Rc<LifeCluster>, episodes: Vec<Episode>) -> turmoil::Result {
    let record = &cluster.record;
    let numbered = episodes
        .into_iter()
        .map(|episode| (record.next_fault_number(), episode));
    let episodes = Vec::from_iter(numbered.filter(|(number, _)| !record.plan.without.contains(number)));
    if let Err(error) = Box::pin(live(&cluster, &episodes)).await {
        record.violation(InvariantRule::ClusterReturns, format_args!("{error:#}"));
    }
    Ok(())
}

async fn live(cluster: &LifeCluster, episodes: &[(u32, Episode)]) -> anyhow::Result<()> {
    if let Some((_, Episode::WrongInstallation { hours, .. })) = episodes.first() {
        step_all_clocks(hours * HOUR_MS);
    }
    let mut owner = Box::pin(Owner::install(cluster))
        .await
        .context("the installation")?;
    owner.copy_keys(&cluster.members())?;
    let mut day = 0;
    for (at, &(number, episode)) in episodes.iter().enumerate() {
        for machine in &cluster.machines {
            machine.daemon.host.warnings.borrow_mut().clear();
        }
        // These keys are likely to be still listed at the end, as superseded.
        if at > 0 && at + 1 == episodes.len() {
            owner.copy_keys(&cluster.members())?;
        }
        let title = format!("day {day}, episode {number}, {episode:?}");
        cluster.record.note(&title);
        Box::pin(owner.live_through(number, episode))
            .await
            .context(title)?;
        day += episode.days();
    }
    cluster
        .record
        .note(format_args!("day {day}, the old keys are tried"));
    Box::pin(owner.try_old_keys()).await
}

struct Owner<'a> {
    cluster: &'a LifeCluster,
    /// The credentials from the installation. They are never stored again, like those of a CI system.
    admin: Credentials,
    user: Credentials,
    /// Copies of keys that machines have had.
    copies: Vec<(&'a LifeMachine, Arc<Credentials>)>,
}

impl<'a> Owner<'a> {
    async fn install(cluster: &'a LifeCluster) -> anyhow::Result<Self> {
        let (first, others) = cluster.machines.split_first().context("there is no machine")?;
        let admin = cluster.init(first).await?;
        for machine in others {
            if !machine.is_manager() || machine.daemon.id <= cluster.record.plan.members {
                cluster.add(machine).await?;
            }
        }
        Box::pin(cluster.deploy(cluster.workers()[0])).await?;
        let user = cluster.add_user("user", 0).await?;
        let owner = Self {
            cluster,
            admin,
            user,
            copies: Vec::new(),
        };
        owner.settle().await?;
        Ok(owner)
    }

    async fn settle(&self) -> anyhow::Result<()> {
        checks::wait_until_healthy(self.cluster, &self.admin, &self.user).await
    }

    fn copy_keys(&mut self, machines: &[&'a LifeMachine]) -> anyhow::Result<()> {
        for &machine in machines {
            self.copies.push((machine, machine.keys()?.credentials));
        }
        Ok(())
    }

    /// Causes an episode, and waits until the cluster is healthy again.
    async fn live_through(&mut self, number: u32, episode: Episode) -> anyhow::Result<()> {
        let cluster = self.cluster;
        match episode {
            Episode::WrongInstallation { hours, reboots: true } => {
                self.step_while_off(-hours * HOUR_MS).await
            }
            Episode::WrongInstallation {
                hours,
                reboots: false,
            } => step_all_clocks(-hours * HOUR_MS),
            Episode::WrongClocks { hours, scope } => {
                let records =
                    Box::pin(ShortLivedRecords::create(cluster, number, hours * HOUR_MS, scope)).await?;
                self.step_and_correct(hours * HOUR_MS, scope).await;
                self.settle().await?;
                return records.check(cluster).await;
            }
            Episode::Run { days } => step_all_clocks(days * DAY_MS),
            Episode::Outage { days } => self.step_while_off(days * DAY_MS).await,
            Episode::WorkerAbsence {
                days,
                rotations,
                replaces_manager,
            } => {
                let worker = cluster
                    .rng
                    .pick(&cluster.workers())
                    .context("there is no worker")?;
                cluster.power_off(&[worker]).await;
                if replaces_manager {
                    Box::pin(self.replace_manager(&[])).await?;
                }
                for _ in 0..rotations {
                    cluster.rotate().await?;
                }
                self.run_for(days).await?;
                cluster.power_on(&[worker]).await;
                // A worker needs a majority of the managers that it knew.
                if replaces_manager && cluster.managers().len() < 3 {
                    cluster.name_manager(worker).await?;
                }
            }
            Episode::ManagerAbsence {
                days,
                rotates,
                replaces_manager,
            } => {
                let mut absent = cluster.managers();
                cluster.rng.shuffle(&mut absent);
                absent.truncate((absent.len() - 1) / 2);
                cluster.power_off(&absent).await;
                let known = cluster.managers();
                if replaces_manager {
                    Box::pin(self.replace_manager(&absent)).await?;
                } else if rotates {
                    cluster.rotate().await?;
                }
                self.run_for(days).await?;
                if replaces_manager {
                    Box::pin(self.return_to_newcomer(&absent, known)).await?;
                } else {
                    cluster.power_on(&absent).await;
                }
            }
            Episode::ReplaceManager => Box::pin(self.replace_manager(&[])).await?,
            Episode::ReplaceWorker => {
                let worker = cluster.workers().pop().context("there is no worker")?;
                cluster.power_off(&[worker]).await;
                self.copy_keys(&[worker])?;
                cluster.remove(worker).await?;
                cluster.add(worker).await?;
            }
            Episode::Restore {
                days,
                replaces_manager,
                reboots,
            } => Box::pin(self.lose_managers(days, replaces_manager, reboots)).await?,
        }
        self.settle().await
    }

    async fn run_for(&self, days: i64) -> anyhow::Result<()> {
        step_all_clocks(days * DAY_MS);
        self.settle().await
    }

    async fn step_while_off(&self, step_ms: i64) {
        let members = self.cluster.members();
        self.cluster.record.count(ChaosEventKind::ClusterPowerLosses);
        self.cluster.power_off(&members).await;
        step_all_clocks(step_ms);
        self.cluster.power_on(&members).await;
    }

    async fn step_and_correct(&self, step_ms: i64, scope: ClockErrorScope) {
        let cluster = self.cluster;
        // The longest time lets the leader start to replace a root CA that is not valid by the wrong clock.
        let duration = cluster.rng.micros(2_000_000, 12_000_000);
        match scope {
            ClockErrorScope::OneMachine => {
                let members = cluster.members();
                let machine = members[cluster.rng.below(members.len())];
                cluster
                    .record
                    .note(format_args!("the clock of {} is wrong", machine.name()));
                machine.daemon.host.clock_ahead_ms.set(step_ms);
                sleep(duration).await;
                machine.daemon.host.clock_ahead_ms.set(0);
            }
            ClockErrorScope::AllMachines => {
                step_all_clocks(step_ms);
                sleep(duration).await;
                step_all_clocks(-step_ms);
            }
            ClockErrorScope::AllMachinesUntilReboot => {
                step_all_clocks(step_ms);
                sleep(duration).await;
                self.step_while_off(-step_ms).await;
            }
        }
        cluster.record.note("all clocks are right");
    }

    /// Boots the `absent` managers while the others that they have `known` are off, and waits until they commit an entry.
    async fn return_to_newcomer(
        &self,
        absent: &[&LifeMachine],
        mut known: Vec<&LifeMachine>,
    ) -> anyhow::Result<()> {
        let cluster = self.cluster;
        known.retain(|manager| manager.is_member.get() && manager.is_on.get());
        known.truncate(absent.len());
        cluster.power_off(&known).await;
        let index = cluster.state()?.index();
        cluster.power_on(absent).await;
        retry("the quorum with a new manager", async || {
            for manager in absent {
                if manager
                    .daemon
                    .replica()
                    .is_none_or(|replica| replica.index() <= index)
                {
                    return Err(cluster.stuck("a manager that was off has not caught up"));
                }
            }
            Ok(())
        })
        .await?;
        cluster.power_on(&known).await;
        Ok(())
    }

    /// Replaces a manager that is not one of the `absent` ones.
    async fn replace_manager(&mut self, absent: &[&LifeMachine]) -> anyhow::Result<()> {
        let cluster = self.cluster;
        let root = cluster.root()?;
        let mut present = cluster.managers();
        present.retain(|manager| absent.iter().all(|other| other.daemon.id != manager.daemon.id));
        let old = cluster.rng.pick(&present).context("there is no manager")?;
        let spare = cluster.machines.iter().find(|machine| !machine.is_member.get());
        cluster.add(spare.context("there is no spare machine")?).await?;
        self.copy_keys(&[old])?;
        cluster.remove(old).await?;
        cluster.wait_for_rotation(&root).await
    }

    /// Creates a backup, loses all managers `days` later, and follows the guide for a restore.
    async fn lose_managers(
        &mut self,
        days: i64,
        replaces_manager: bool,
        reboots: bool,
    ) -> anyhow::Result<()> {
        let cluster = self.cluster;
        let (key, chunks) = cluster.back_up().await?;
        let saved_root = cluster.root()?;
        self.run_for(days).await?;
        if replaces_manager {
            Box::pin(self.replace_manager(&[])).await?;
            self.settle().await?;
        }
        let was_rotated = cluster.root()? != saved_root;

        let (managers, workers) = (cluster.managers(), cluster.workers());
        let rebooted = if reboots { workers.clone() } else { Vec::new() };
        self.copy_keys(&managers[..1])?;
        cluster.power_off(&rebooted).await;
        cluster.power_off(&managers).await;
        for manager in &managers {
            manager.is_member.set(false);
        }
        cluster.restore(managers[0], &key, chunks).await?;
        cluster.power_on(&rebooted).await;
        if !was_rotated {
            for &worker in &rebooted {
                cluster.name_manager(worker).await?;
            }
        }
        cluster.wait_for_rotation(&saved_root).await?;
        for worker in workers {
            let status = cluster.state()?.named::<Node>(worker.name()).map(Node::status);
            if was_rotated && status == Some(NodeStatus::Down) {
                cluster.rejoin(worker).await?;
            }
        }
        for &manager in &managers[1..] {
            cluster.add(manager).await?;
        }
        Ok(())
    }

    /// Checks that the managers reject the copies that no machine uses anymore, and the first root CA.
    async fn try_old_keys(&self) -> anyhow::Result<()> {
        let mut replaced = Vec::new();
        for (machine, copy) in &self.copies {
            if !machine.is_member.get() || machine.keys()?.credentials.key.key_id() != copy.key.key_id() {
                replaced.push((machine.name(), copy.clone()));
            }
        }
        // A key remains usable for a short time after it was superseded.
        step_all_clocks(HOUR_MS);
        self.settle().await?;
        Box::pin(checks::check_old_keys_stay_out(
            self.cluster,
            &self.admin,
            &replaced,
        ))
        .await
    }
}
