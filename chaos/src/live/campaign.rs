//! Runs one campaign: starts the cluster, injects and reverts faults while clients use it, checks the result,
//! and removes the cluster.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bulkhead_harness::capture::PacketCapture;
use bulkhead_harness::client::ManagerClients;
use bulkhead_harness::{claims_of, status, system};
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::Kind;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::cluster::{ClusterKind, LiveCluster};
use super::driver::{InjectionFailure, LiveFaultInjector};
use super::fault::validate_targets;
use super::journal::{FaultUndoJournal, PREFIX, UndoAction};
use super::judge::ChaosRunResult;
use super::record::{ChaosRunEventKind, ChaosRunRecorder};
use super::scenario::ChaosScenario;
use super::workload::{self, CreatedObjects, POLL_INTERVAL};
use super::{canary, logs, micros, report};
use crate::client::{REGISTERS, create_registers, register_name};
use crate::report::ChaosRunVerdict;
use crate::rules::{InvariantRule, InvariantViolation};
use crate::settled::{CONVERGENCE_TIMEOUT, WRITE_RECOVERY_TIMEOUT, check_converged};

const INTERRUPTED: &str = "interrupted; all faults were reverted";
pub(super) const NOT_REVERTED: &str =
    "some changes could not be reverted; run `bulkhead chaos cleanup` to retry";

/// A fault injection run against real processes. It holds the scenario, the target cluster and the
/// directories that the run uses.
#[derive(Debug)]
pub(crate) struct FaultInjectionCampaign {
    pub(crate) scenario: ChaosScenario,
    pub(crate) target: ClusterKind,
    /// The report directory.
    pub(crate) report: PathBuf,
    /// The directory of the undo log, which records how to revert each injected fault.
    pub(crate) state: PathBuf,
    /// The directory in which the test cluster's own directory is created.
    pub(crate) parent_dir: PathBuf,
    /// The command line that reproduces this run.
    pub(crate) replay: String,
}

/// A flag that asks a fault injection run to stop early.
#[derive(Debug, Default)]
pub(super) struct StopFlag {
    /// Whether the run may have active faults. If so, a run that is asked to stop reverts them before it exits.
    pub(super) is_graceful: Cell<bool>,
    requested: Cell<bool>,
}

impl StopFlag {
    /// Runs `work`, and asks it to stop when a signal arrives. Cancels `work` immediately if it has no faults
    /// to revert, or on a second signal. In that case only the undo log can revert the injected faults.
    pub(super) async fn handle_signals<T>(
        &self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                result = &mut work => return result,
            }
            anyhow::ensure!(
                self.is_graceful.get() && !self.requested.replace(true),
                INTERRUPTED
            );
        }
    }

    /// Returns an error if the run has been asked to stop.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(!self.requested.get(), INTERRUPTED);
        Ok(())
    }
}

impl FaultInjectionCampaign {
    /// Runs the fault injection scenario, prints its progress and writes its report.
    ///
    /// # Errors
    /// Fails if the cluster cannot be created or reached, if the harness fails, or if a signal interrupts the
    /// run. Every change has then been reverted or is recorded in the undo log ([`super::clean_up`]).
    pub(crate) async fn run(&self) -> anyhow::Result<ChaosRunVerdict> {
        // Check this first, so that the result of the run is not lost.
        let directory = self.report.display();
        fs::create_dir_all(&self.report)
            .with_context(|| format!("cannot create the report directory {directory}"))?;
        let mut journal = FaultUndoJournal::begin_guarded(&self.state)?;
        let run_dir = tempfile::Builder::new()
            .prefix(PREFIX)
            .tempdir_in(&self.parent_dir);
        let run_dir = run_dir
            .with_context(|| format!("could not create a directory in {}", self.parent_dir.display()))?;
        let run_dir = run_dir.keep();
        fs::set_permissions(&run_dir, fs::Permissions::from_mode(0o711))?;
        let stop = StopFlag::default();
        let work = Box::pin(self.with_cluster(&run_dir, &mut journal, &stop));
        let result = stop.handle_signals(work).await;
        let reverted = journal.end();
        if run_dir.exists() {
            fs::remove_dir_all(&run_dir)
                .with_context(|| format!("could not remove {}", run_dir.display()))?;
        }
        let mut run = result?;
        reverted.context(NOT_REVERTED)?;
        // Docker reports its own removal failures, and existing clusters are not removed.
        if matches!(self.target, ClusterKind::Namespaces { .. }) {
            for evidence in find_leaks(&run_dir, &run.cgroups) {
                run.record_violation(InvariantRule::NoResourceLeaks, evidence);
            }
        }
        report::write(self, &run).with_context(|| format!("could not write the report to {directory}"))
    }

    /// Creates the cluster or connects to an existing one, and runs the scenario. Afterward, an existing
    /// cluster is restored to its previous state.
    async fn with_cluster(
        &self,
        run_dir: &Path,
        journal: &mut FaultUndoJournal,
        stop: &StopFlag,
    ) -> anyhow::Result<ChaosRunResult> {
        if self.target.is_temporary() {
            println!("starting the cluster");
            let directory = run_dir.to_owned();
            journal.record(UndoAction::Remove { directory })?;
        }
        let mut cluster = LiveCluster::open(&self.target, run_dir, journal, stop).await?;
        let timeouts = test_cluster_timeouts(&mut cluster.client()?).await?;
        validate_targets(&self.scenario.schedule, &cluster.names(0..cluster.nodes.len()))?;
        stop.is_graceful.set(true);
        let record = Arc::new(ChaosRunRecorder::begin(&cluster.nodes));
        let mut created = CreatedObjects::new();
        let result = self
            .run_scenario(&mut cluster, timeouts, &record, journal, stop, &mut created)
            .await;
        if !self.target.is_temporary() {
            let secret = |name: &String| (Kind::Secret, name.clone());
            created.extend(record.history.lock().objects.keys().map(secret));
            workload::remove_created(&cluster, created).await?;
        }
        result // a temporary cluster is dropped here; the journal reverts the rest
    }

    /// Deploys the services, injects and reverts the faults, and checks the observations.
    async fn run_scenario(
        &self,
        cluster: &mut LiveCluster,
        timeouts: HeartbeatTimeouts,
        record: &Arc<ChaosRunRecorder>,
        journal: &mut FaultUndoJournal,
        stop: &StopFlag,
        created: &mut CreatedObjects,
    ) -> anyhow::Result<ChaosRunResult> {
        let scenario = &self.scenario;
        // Upload before the capture starts: these frames contain no secret and must not count as coverage.
        workload::store_probe(cluster, created).await?;
        let canaries = canary::canaries(&scenario.services)?;
        // If the harness owns the network, start capturing before the secrets are stored.
        let needles: Vec<_> = canaries.iter().map(|canary| canary.needles.clone()).collect();
        let should_capture = matches!(self.target, ClusterKind::Namespaces { .. }) && !needles.is_empty();
        let capture = should_capture
            .then(|| PacketCapture::start(needles))
            .transpose()?;
        workload::deploy(cluster, &scenario.services, &canaries, created).await?;
        workload::wait_until_running(cluster, scenario, stop).await?;
        let began = jiff::Timestamp::now();
        created.extend((0..REGISTERS).map(|register| (Kind::Service, register_name(register))));
        create_registers(&mut cluster.control()?, &record.history).await?;
        println!(
            "{} managers and {} workers are up, {} faults in {} s",
            cluster.managers(),
            cluster.nodes.len() - cluster.managers(),
            scenario.schedule.len(),
            scenario.length.0.as_secs()
        );

        let mut driver =
            LiveFaultInjector::new(cluster, journal, record, scenario.seed, InjectionFailure::Skip)?;
        let mut clients = workload::clients(driver.cluster, scenario, record)?;
        let injected = driver
            .run(&scenario.schedule, record.start, scenario.length.0, stop)
            .await;
        let healed = driver.heal().await;
        injected.and(healed).and(stop.check())?;
        record.event(ChaosRunEventKind::FaultsReverted);
        println!("all faults are reverted");
        settle(&mut driver, scenario, record).await?;
        clients.shutdown().await;

        let secrets = workload::secrets(driver.cluster).await;
        let mut run = ChaosRunResult {
            faults: std::mem::take(&mut driver.done),
            nodes: record.nodes.clone(),
            observed: std::mem::take(&mut record.observations()),
            elapsed_us: record.now_us(),
            cgroups: cluster.cgroups(),
            ..ChaosRunResult::default()
        };
        run.check_invariants(&record.history.lock(), secrets);
        run.check_disruptions(&record.history.lock(), timeouts, &scenario.services);
        run.check_expectations(&scenario.expect);
        let directory = self.report.join("logs");
        let handshakes = logs::save(cluster, &run.nodes, &directory, began).await?;
        run.observed.events.extend(handshakes);
        run.captured = capture.map(PacketCapture::finish).transpose()?;
        let mut leaks: Vec<_> = run
            .captured
            .iter()
            .flat_map(|capture| capture.findings.clone())
            .collect();
        leaks.extend(canary::leaks(&canaries, cluster, directory).await?);
        for leak in leaks {
            let evidence = format!("{} at {} of {}", leak.form, leak.at, leak.place);
            run.record_violation(InvariantRule::NoSecretLeaks, evidence);
        }
        run.untested_if(canaries.is_empty(), &[InvariantRule::NoSecretLeaks]);
        Ok(run)
    }
}

/// The cluster does not allow fault injection.
#[derive(Debug)]
pub(crate) struct FaultInjectionDeniedError;

impl std::fmt::Display for FaultInjectionDeniedError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(
            "this cluster was not created with --allow-fault-injection, so nothing was changed; select a cluster \
             from `bulkhead dev up`, or start a temporary one with --driver",
        )
    }
}

impl std::error::Error for FaultInjectionDeniedError {}

/// Returns the cluster's timeouts. Fails unless the cluster was created with `--allow-fault-injection`.
pub(super) async fn test_cluster_timeouts(
    managers: &mut ManagerClients,
) -> anyhow::Result<HeartbeatTimeouts> {
    let mut last = None;
    for at in 0..managers.count() {
        match status(&mut managers.control(at)?).await {
            Ok(status) if status.allow_fault_injection => {
                return Ok(HeartbeatTimeouts {
                    election: Duration::from_millis(status.election_timeout_ms),
                    node: Duration::from_millis(status.node_timeout_ms),
                });
            }
            Ok(_) => bail!(FaultInjectionDeniedError),
            Err(error) => last = Some(error.message().to_owned()),
        }
    }
    bail!("no manager responded: {}", last.unwrap_or_default())
}

/// Waits for the cluster to recover after all faults are reverted, and records a violation for each recovery
/// condition that is not met in time.
async fn settle(
    driver: &mut LiveFaultInjector<'_>,
    scenario: &ChaosScenario,
    record: &ChaosRunRecorder,
) -> anyhow::Result<()> {
    let start = Instant::now();
    let healed = record.now_us();
    let history = &record.history;
    let mut managers = driver.cluster.client()?;
    let names = scenario.service_names();
    let first_write = || {
        let data = history.lock();
        let after = data.acks.iter().filter(|ack| ack.sent_us >= healed);
        after.map(|ack| ack.done_us - healed).min()
    };
    let (violation, served) = loop {
        driver.poll().await?;
        let violation = check_converged(&mut managers, &names, scenario.replicas())
            .await
            .err();
        let served = first_write();
        if start.elapsed() > CONVERGENCE_TIMEOUT || violation.is_none() && served.is_some() {
            break (violation, served);
        }
        sleep(POLL_INTERVAL).await;
    };
    match served {
        Some(took) if took <= micros(WRITE_RECOVERY_TIMEOUT) => {}
        Some(took) => {
            let evidence = format!("the first write took {} ms", took / 1_000);
            let late = InvariantViolation::new(InvariantRule::WritesResume, healed + took, evidence);
            history.lock().violations.push(late);
        }
        None => {
            let evidence = format!("no write was served within {} s", CONVERGENCE_TIMEOUT.as_secs());
            history.record_violation(InvariantRule::WritesResume, evidence);
        }
    }
    if let Some((rule, evidence)) = violation {
        history.record_violation(rule, evidence);
    }
    Ok(())
}

/// Returns the resources that a removed cluster leaked.
fn find_leaks(run_dir: &Path, groups: &[PathBuf]) -> Vec<String> {
    let text = run_dir.to_string_lossy();
    let mut pids = system::processes();
    pids.retain(|pid| {
        system::cmdline(*pid)
            .iter()
            .any(|argument| argument.contains(&*text))
    });
    let mut found: Vec<String> = pids.iter().map(|pid| format!("process {pid}")).collect();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mounts = mounts.lines().filter(|line| line.contains(&*text));
    found.extend(mounts.map(|line| format!("mount {line}")));
    found.extend(run_dir.exists().then(|| format!("directory {text}")));
    let claims = claims_of(run_dir);
    found.extend(claims.iter().map(|claim| format!("claim {}", claim.display())));
    let groups = groups.iter().filter(|cgroup| cgroup.exists());
    found.extend(groups.map(|cgroup| format!("cgroup {}", cgroup.display())));
    found
}
