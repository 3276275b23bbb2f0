//! Tests a user's stack instead of the cluster: deploys it, sends requests to it while a scenario's faults are
//! injected, runs the user's check and writes a report.
//!
//! A fault that cannot be injected fails the run. On an existing cluster, the stack stays deployed afterward, so
//! that its owner can inspect it.

mod advice;
mod chart;
mod check;
mod discovery;
mod explore;
mod page;
mod probe;
mod report;
mod result;
mod scenarios;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{ManagerClients, retry_unavailable};
use bulkhead_proto::object::current_spec;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Kind, ListItem, Service, ServiceSpec, UpdateState};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use explore::StackExploration;
pub(crate) use probe::Probe;
pub(crate) use scenarios::{is_stack_scenario, load_scenario};

use super::campaign::{NOT_REVERTED, StopFlag, test_cluster_timeouts};
use super::cluster::{ClusterKind, LiveCluster};
use super::driver::{InjectionFailure, LiveFaultInjector};
use super::fault::{service_name, validate_targets};
use super::journal::FaultUndoJournal;
use super::judge::ChaosRunResult;
use super::load_balancer::{LoadBalancer, published_ports};
use super::record::{ChaosRunEventKind, ChaosRunRecorder, ClusterObservations};
use super::scenario::{ChaosScenario, ScenarioExpectations};
use super::workload::list_all;
use super::{progress, watch};
use crate::report::ChaosRunVerdict;
use crate::settled::{CONVERGENCE_TIMEOUT, check_converged};
use probe::Prober;
use report::StackReport;
use result::{RequestStats, StackRunResult};

/// The interval between checks of whether the stack is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The start of every deployment. A test's data must never become the latest snapshot in the stack's repositories.
const DEPLOY_COMMAND: [&str; 3] = ["stack", "deploy", "--no-backups"];

/// A fault injection run against a user's stack.
#[derive(Debug)]
pub(crate) struct StackChaosTest {
    pub(crate) target: ClusterKind,
    pub(crate) scenario: ChaosScenario,
    /// The flags of `bulkhead stack deploy` that select the stack's files.
    pub(crate) file_flags: Vec<String>,
    /// The stack's name, or `None` for the name that `stack deploy` chooses.
    pub(crate) stack: Option<String>,
    /// The URLs to request. If there is neither a URL nor a check, the run looks for URLs.
    pub(crate) probes: Vec<Probe>,
    pub(crate) probe_timeout: Duration,
    /// The shell command that verifies the application after the faults.
    pub(crate) check: Option<String>,
    /// The path of the HTML report. The other formats are written next to it.
    pub(crate) report: PathBuf,
    /// The directory of the undo log.
    pub(crate) state: PathBuf,
    /// The command line that repeats this run.
    pub(crate) replay: String,
}

impl StackChaosTest {
    /// Runs the scenario, prints its progress and its result, and writes the report.
    ///
    /// # Errors
    /// Fails if the stack cannot be tested, or if a signal interrupts the run. Every fault has then been
    /// reverted or is recorded in the undo log.
    pub(crate) async fn run(&self) -> anyhow::Result<ChaosRunVerdict> {
        self.validate()?;
        let mut journal = FaultUndoJournal::begin_guarded(&self.state)?;
        let stop = StopFlag::default();
        let result = stop
            .handle_signals(Box::pin(self.test(&mut journal, &stop)))
            .await;
        journal.end().context(NOT_REVERTED)?;
        let result = result?;

        self.publish(&StackReport::new(&result, &self.replay))?;
        if !self.target.is_temporary() {
            progress(&format!(
                "the stack is still deployed; `bulkhead stack rm {}` removes it",
                result.stack
            ));
        }
        Ok(if result.has_passed() {
            ChaosRunVerdict::Pass
        } else {
            ChaosRunVerdict::Violation
        })
    }

    /// Writes the report, and prints its summary.
    fn publish(&self, report: &StackReport<'_>) -> anyhow::Result<()> {
        report.write(&self.report)?;
        for line in page::summary(report) {
            progress(&printable(&line));
        }
        let paths = report::paths(&self.report).map(|path| path.display().to_string());
        progress(&format!("report: {}", paths.join(", ")));
        Ok(())
    }

    /// Checks the run's settings up front, to catch mistakes that would otherwise appear only at the end of
    /// the run.
    fn validate(&self) -> anyhow::Result<()> {
        let mut expect = self.scenario.expect;
        if self.discovers_probes() {
            expect = ScenarioExpectations::default(); // the thresholds are validated when the probes are known
        }
        probe::validate(&self.probes, self.probe_timeout, &expect)?;
        self.check.as_deref().map_or(Ok(()), check::validate)?;
        let directory = Path::new(".").join(self.report.parent().unwrap_or(Path::new("")));
        let unwritable = || format!("cannot write the report to {}", self.report.display());
        let paths = report::paths(&self.report);
        if let Some(path) = paths.iter().find(|path| path.is_dir()) {
            anyhow::bail!("{}: {} is a directory", unwritable(), path.display());
        }
        anyhow::ensure!(
            !paths[1..].contains(&self.report),
            "{}: name the HTML page; the .json and .xml files are written next to it",
            unwritable()
        );
        tempfile::tempfile_in(directory)
            .with_context(unwritable)
            .map(drop)
    }

    fn discovers_probes(&self) -> bool {
        self.probes.is_empty() && self.check.is_none()
    }

    async fn test(&self, journal: &mut FaultUndoJournal, stop: &StopFlag) -> anyhow::Result<StackRunResult> {
        let mut cluster = Box::pin(self.open_cluster(journal, stop)).await?;
        self.deploy(&cluster).await?;
        let stack = self.stack_name(&cluster).await?;
        Box::pin(self.test_deployed(&mut cluster, stack, InjectionFailure::Abort, journal, stop)).await
    }

    /// Starts the cluster or connects to it, and checks that it can run the scenario.
    async fn open_cluster(
        &self,
        journal: &mut FaultUndoJournal,
        stop: &StopFlag,
    ) -> anyhow::Result<LiveCluster> {
        // Only a cluster in namespaces uses the run's directory.
        let cluster = LiveCluster::open(&self.target, &std::env::temp_dir(), journal, stop).await?;
        test_cluster_timeouts(&mut cluster.client()?).await?;
        self.validate_faults(&cluster)?;
        Ok(cluster)
    }

    /// Runs the scenario and the check against a stack that has been deployed.
    async fn test_deployed(
        &self,
        cluster: &mut LiveCluster,
        stack: String,
        on_failure: InjectionFailure,
        journal: &mut FaultUndoJournal,
        stop: &StopFlag,
    ) -> anyhow::Result<StackRunResult> {
        let services = read_specs(cluster, &stack).await?;
        self.validate_services(&stack, &services)?;

        let record = Arc::new(ChaosRunRecorder::begin(&cluster.nodes));
        let mut watchers = JoinSet::new();
        let names = services.iter().map(|spec| spec.name.clone()).collect();
        watch::start(cluster, names, &record, &mut watchers)?;
        let (balancer, _tasks) = start_load_balancer(cluster, &services, &record).await;
        let ports = published_ports(&services);
        let mut probes = self.probes.clone();
        if self.discovers_probes() {
            probes = discovery::discover_probes(&balancer, &ports).await;
            probe::validate(&probes, self.probe_timeout, &self.scenario.expect)?;
        }
        let mut environment = cluster.environment.clone();
        environment.push(("BULKHEAD_STACK", stack.clone()));
        let prober = Prober::start(
            &probes,
            environment.clone(),
            self.probe_timeout,
            balancer,
            ports,
            record.clone(),
        );

        let seed = self.scenario.seed;
        let mut driver = LiveFaultInjector::new(cluster, journal, &record, seed, on_failure)?;
        driver.stack.clone_from(&stack);
        if let Some(problem) = wait_until_ready(&driver, &stack, &prober, CONVERGENCE_TIMEOUT, stop).await? {
            anyhow::bail!("the stack is not ready, so no fault was injected: {problem}");
        }
        let ready_us = record.now_us();
        stop.is_graceful.set(true);
        let injected = self.inject_faults(&mut driver, &stack, &prober, stop).await;
        let healed = driver.heal().await;
        stop.is_graceful.set(false);
        let recovery_problem = injected?;
        healed.and(stop.check())?;

        let mut requests = prober.finish().await?;
        // The check counts every request that reached the application, and the report only those of the ready stack.
        let stats = RequestStats::of(&requests);
        requests.retain(|request| request.sent_us >= ready_us);
        watchers.shutdown().await;
        let live = ChaosRunResult {
            faults: std::mem::take(&mut driver.done),
            nodes: record.nodes.clone(),
            observed: take_observations(&record),
            elapsed_us: record.now_us(),
            ..ChaosRunResult::default()
        };
        let mut result = StackRunResult {
            stack,
            scenario: self.scenario.name.clone(),
            expect: self.scenario.expect,
            services,
            probes: probes.iter().map(ToString::to_string).collect(),
            requests,
            live,
            recovery_problem,
            check: None,
        };
        if let Some(command) = &self.check {
            progress(&format!("running the check: {command}"));
            environment.extend([
                (
                    "BULKHEAD_SUCCEEDED_REQUESTS",
                    (stats.total - stats.failed).to_string(),
                ),
                ("BULKHEAD_FAILED_REQUESTS", stats.failed.to_string()),
            ]);
            result.check = Some(check::run(command, &environment).await?);
        }
        Ok(result)
    }

    /// Fails unless the cluster can inject every fault of the scenario.
    fn validate_faults(&self, cluster: &LiveCluster) -> anyhow::Result<()> {
        let has_worker = cluster.nodes.len() > cluster.managers();
        anyhow::ensure!(
            has_worker,
            "the cluster has no worker on which the stack could run"
        );
        cluster.hosting().check(&self.scenario.schedule)?;
        validate_targets(&self.scenario.schedule, &cluster.names(0..cluster.nodes.len()))
    }

    /// Fails if a fault names a service that the stack does not have.
    fn validate_services(&self, stack: &str, services: &[ServiceSpec]) -> anyhow::Result<()> {
        let settings = self.scenario.schedule.iter().map(|scheduled| &scheduled.settings);
        for name in settings.flat_map(|settings| settings.service.iter().chain(&settings.destination)) {
            anyhow::ensure!(
                services.iter().any(|spec| spec.name == service_name(stack, name)),
                "stack {stack} has no service {name}: a fault must name a service as the stack file does"
            );
        }
        Ok(())
    }

    /// Runs `bulkhead stack deploy` in the user's terminal.
    async fn deploy(&self, cluster: &LiveCluster) -> anyhow::Result<()> {
        let mut deploy = tokio::process::Command::new(&cluster.cli_command[0]);
        deploy.args(&cluster.cli_command[1..]).args(DEPLOY_COMMAND);
        deploy.args(&self.file_flags).args(&self.stack).kill_on_drop(true);
        let status = deploy
            .status()
            .await
            .context("could not run `bulkhead stack deploy`")?;
        anyhow::ensure!(status.success(), "the stack was not deployed ({status})");
        Ok(())
    }

    async fn stack_name(&self, cluster: &LiveCluster) -> anyhow::Result<String> {
        if let Some(name) = &self.stack {
            return Ok(name.clone());
        }
        let mut arguments = vec!["stack", "config"];
        arguments.extend(self.file_flags.iter().map(String::as_str));
        let config: serde_json::Value = serde_json::from_str(&cluster.bulkhead(&arguments).await?)?;
        let name = config["name"]
            .as_str()
            .context("the stack has no name: specify --stack")?;
        Ok(name.to_owned())
    }

    /// Injects the scenario's faults, once for each target node if it has several, and waits for the stack to
    /// recover after each round. If the stack does not recover, skips the remaining rounds and returns the
    /// problem.
    async fn inject_faults(
        &self,
        driver: &mut LiveFaultInjector<'_>,
        stack: &str,
        prober: &Prober,
        stop: &StopFlag,
    ) -> anyhow::Result<Option<String>> {
        let rounds = scenarios::rounds(&self.scenario.schedule, &driver.cluster.nodes);
        let length = self.scenario.length.0;
        let recovery = self
            .scenario
            .expect
            .recovery
            .map_or(CONVERGENCE_TIMEOUT, |limit| limit.0);
        for (number, round) in (1..).zip(&rounds) {
            progress(&format!(
                "{}: round {number} of {}, {} s",
                self.scenario.name,
                rounds.len(),
                length.as_secs()
            ));
            driver.run(round, Instant::now(), length, stop).await?;
            stop.check()?;
            driver.record.event(ChaosRunEventKind::FaultsReverted);
            if let Some(problem) = wait_until_ready(driver, stack, prober, recovery, stop).await? {
                return Ok(Some(problem));
            }
        }
        Ok(None)
    }
}

/// Removes and returns the observations of a finished run. The nodes' addresses are kept, because the load
/// balancer still uses them.
fn take_observations(record: &ChaosRunRecorder) -> ClusterObservations {
    let mut observed = record.observations();
    let taken = std::mem::take(&mut *observed);
    observed.addresses.clone_from(&taken.addresses);
    taken
}

/// Returns the services of the stack `stack` that are in `listed`, each with its current spec.
fn members<'a>(listed: &'a [ListItem], stack: &str) -> Vec<(&'a ListItem, &'a ServiceSpec)> {
    let all = listed
        .iter()
        .filter_map(|item| Some((item, current_spec(item.of::<Service>()?)?)));
    all.filter(|(_, spec)| spec.stack == stack).collect()
}

/// Returns the specs of a stack's services, except those of scheduled jobs.
async fn read_specs(cluster: &LiveCluster, stack: &str) -> anyhow::Result<Vec<ServiceSpec>> {
    let mut control = cluster.control()?;
    let list = async || {
        let listed = list_all(&mut control, Kind::Service).await;
        listed.map_err(|error| tonic::Status::unavailable(format!("{error:#}")))
    };
    let listed = retry_unavailable(CONVERGENCE_TIMEOUT, list).await?;
    let mut specs: Vec<ServiceSpec> = members(&listed, stack)
        .into_iter()
        .map(|(_, spec)| spec.clone())
        .collect();
    if let Some(job) = specs.iter().find(|spec| spec.backup.is_some()) {
        anyhow::bail!(
            "the backup job {} of an earlier deployment would store the test's data: remove it first",
            job.name
        );
    }
    specs.retain(|spec| spec.schedule.is_none());
    anyhow::ensure!(!specs.is_empty(), "stack {stack} has no service to test");
    Ok(specs)
}

/// Starts the load balancer through which the test requests reach the stack. It also listens on localhost for
/// the user's `--check` command, unless the cluster has its own load balancer. It runs until the returned
/// tasks are dropped.
async fn start_load_balancer(
    cluster: &LiveCluster,
    services: &[ServiceSpec],
    record: &Arc<ChaosRunRecorder>,
) -> (Arc<LoadBalancer>, Vec<AbortOnDropHandle<()>>) {
    let balancer = Arc::new(LoadBalancer::default());
    let (record, managers) = (record.clone(), cluster.managers());
    let workers = move || record.observations().addresses[managers..].to_vec();
    let mut tasks = vec![AbortOnDropHandle::new(tokio::spawn(
        balancer.clone().check_health(workers),
    ))];
    if !cluster.is_containerized() {
        for port in published_ports(services) {
            match balancer.clone().listen(port).await {
                Ok(listener) => tasks.push(listener),
                Err(error) => progress(&format!(
                    "warning: the probes reach port {port} of the stack, but other clients of localhost do not: {error}"
                )),
            }
        }
    }
    (balancer, tasks)
}

/// Waits until all nodes are ready, all replicas run and the test requests succeed. Returns the remaining
/// problem if that takes longer than `time_limit`.
async fn wait_until_ready(
    driver: &LiveFaultInjector<'_>,
    stack: &str,
    prober: &Prober,
    time_limit: Duration,
    stop: &StopFlag,
) -> anyhow::Result<Option<String>> {
    let (start, since_us) = (Instant::now(), driver.record.now_us());
    let mut managers = driver.cluster.client()?;
    loop {
        sleep(READY_POLL_INTERVAL).await;
        stop.check()?;
        let problem = cluster_problem(&mut managers, stack).await;
        match problem.or_else(|| prober.problem(since_us)) {
            None => return Ok(None),
            Some(problem) if start.elapsed() >= time_limit => {
                return Ok(Some(format!("after {} s, {problem}", time_limit.as_secs())));
            }
            Some(_) => {}
        }
    }
}

/// Returns why the cluster or one of the stack's services is not ready, or `None` if all are.
async fn cluster_problem(managers: &mut ManagerClients, stack: &str) -> Option<String> {
    if let Err((_, problem)) = check_converged(managers, &[], 0).await {
        return Some(problem);
    }
    let listed = async { list_all(&mut managers.control(0)?, Kind::Service).await };
    let listed = match listed.await {
        Ok(listed) => listed,
        Err(error) => return Some(format!("the services cannot be listed: {error:#}")),
    };
    for (item, spec) in members(&listed, stack) {
        let update = item.of::<Service>().and_then(|service| service.update.as_ref());
        if update.is_some_and(|update| matches!(update.state(), UpdateState::Updating | UpdateState::Paused))
        {
            return Some(format!("the update of {} has not finished", spec.name));
        }
        // A fault would otherwise count as a failure of the deployment.
        if item
            .of::<Service>()
            .is_some_and(Service::is_monitored_after_update)
        {
            return Some(format!("the monitor period of {} has not ended", spec.name));
        }
    }
    let mut services = members(&listed, stack).into_iter();
    let (item, spec) =
        services.find(|(item, spec)| spec.schedule.is_none() && item.running + item.done < item.desired)?;
    Some(format!(
        "{} has {} of {} replicas running",
        spec.name, item.running, item.desired
    ))
}
