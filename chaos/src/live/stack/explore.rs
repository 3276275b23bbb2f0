//! Searches for faults that break a stack. `trial` generates the faults, `reduction` minimizes and confirms a failure, and
//! this module runs the trials.
//!
//! Each trial is an ordinary scenario on a new deployment with empty volumes. It does not depend on earlier trials, so its
//! scenario file reproduces it. The search removes only a stack that did not exist before.

mod coverage;
mod model;
mod reduction;
mod trial;

use std::ops::ControlFlow;
use std::path::Path;

use anyhow::Context as _;
use bulkhead_harness::client::retry_unavailable;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{GetTrafficStatsRequest, Kind, ListItem, Volume};
use tokio::time::{Instant, sleep};

use super::report::StackReport;
use super::result::{PassCriterion, StackRunResult};
use super::{Probe, READY_POLL_INTERVAL, StackChaosTest, members};
use crate::live::campaign::{NOT_REVERTED, StopFlag};
use crate::live::cluster::LiveCluster;
use crate::live::driver::InjectionFailure;
use crate::live::journal::FaultUndoJournal;
use crate::live::progress;
use crate::live::scenario::{ChaosScenario, ScenarioDuration, ScenarioExpectations, Workload};
use crate::live::workload::{list_all, remove_created};
use crate::report::ChaosRunVerdict;
use crate::settled::CONVERGENCE_TIMEOUT;
use coverage::SearchCoverage;
use model::StackModel;
use reduction::{Conclusion, Reduction};
use trial::{Trial, combinations, single_faults};

/// A search for faults that break a user's stack.
#[derive(Debug)]
pub(crate) struct StackExploration {
    /// The settings of all trials. Its scenario has only the user's thresholds, and its command line does not explore.
    pub(crate) test: StackChaosTest,
    /// The time after which the search starts no new trial, except to reduce a failure.
    pub(crate) time_limit: ScenarioDuration,
    pub(crate) seed: u64,
}

impl StackExploration {
    /// Searches until a failure is confirmed or the time is over, and writes the report.
    ///
    /// # Errors
    /// Fails if the stack cannot be tested, if it fails without faults, or if a signal interrupts the search.
    pub(crate) async fn run(self) -> anyhow::Result<ChaosRunVerdict> {
        self.test.validate()?;
        let mut journal = FaultUndoJournal::begin_guarded(&self.test.state)?;
        let stop = StopFlag::default();
        let verdict = stop
            .handle_signals(Box::pin(self.explore(&mut journal, &stop)))
            .await;
        journal.end().context(NOT_REVERTED)?;
        verdict
    }

    async fn explore(
        self,
        journal: &mut FaultUndoJournal,
        stop: &StopFlag,
    ) -> anyhow::Result<ChaosRunVerdict> {
        let Self {
            test,
            time_limit,
            seed,
        } = self;
        let cluster = Box::pin(test.open_cluster(journal, stop)).await?;
        let mut runner = TrialRunner {
            stack: test.stack_name(&cluster).await?,
            name: format!("exploration with seed {seed}"),
            thresholds: test.scenario.expect,
            model: StackModel::default(),
            trials: 0,
            test,
            cluster,
            journal,
            stop,
        };
        let mut last_passed = Box::pin(runner.observe()).await?;
        let singles = single_faults(&runner.model, runner.test.probe_timeout, seed);
        anyhow::ensure!(!singles.is_empty(), "no service of the stack keeps running");
        progress(&format!(
            "trying {} single faults, and then their combinations, for {time_limit}",
            singles.len()
        ));

        let (start, mut coverage) = (Instant::now(), SearchCoverage::new(&singles));
        let mut combined = combinations(&singles, seed);
        while start.elapsed() < time_limit.0
            && let Some(trial) = coverage.next_single().or_else(|| combined.next())
        {
            let result = Box::pin(runner.run(&trial)).await?;
            coverage.record(result.is_some());
            let Some(result) = result else {
                continue;
            };
            let Some(failed) = first_failure(&result) else {
                last_passed = result;
                continue;
            };
            let description = format!("{} after {trial}", describe(&failed));
            if Box::pin(runner.reduce_and_report(trial, result, failed.name)).await? {
                return Ok(ChaosRunVerdict::Violation);
            }
            coverage.record_unconfirmed(description);
        }

        let criteria = coverage.criteria();
        let is_covered = criteria.iter().all(|criterion| criterion.is_met);
        last_passed.scenario = format!("{} ({} trials)", runner.name, runner.trials);
        let replay = format!("{} --explore={time_limit} --seed={seed}", runner.test.replay);
        let mut report = StackReport::new(&last_passed, &replay);
        report.has_passed = is_covered;
        report.criteria.extend(criteria);
        runner.test.publish(&report)?;
        Ok(if is_covered {
            ChaosRunVerdict::Pass
        } else {
            ChaosRunVerdict::Coverage
        })
    }
}

/// The cluster and the settings with which trials run.
struct TrialRunner<'a> {
    test: StackChaosTest,
    cluster: LiveCluster,
    journal: &'a mut FaultUndoJournal,
    stop: &'a StopFlag,
    stack: String,
    /// The name of the scenarios.
    name: String,
    /// The thresholds that the user has set.
    thresholds: ScenarioExpectations,
    model: StackModel,
    trials: usize,
}

impl TrialRunner<'_> {
    /// Runs the stack without faults, to find its services, its connections and its probes.
    async fn observe(&mut self) -> anyhow::Result<StackRunResult> {
        let services = list_all(&mut self.cluster.control()?, Kind::Service).await?;
        anyhow::ensure!(
            members(&services, &self.stack).is_empty() && self.list_volumes().await?.is_empty(),
            "the cluster has services or volumes of the stack {}, and each trial would delete them: choose another \
             name with --stack, or remove them with `bulkhead stack rm` and `bulkhead volume rm`",
            self.stack
        );
        self.test.deploy(&self.cluster).await?;
        let result = self.test_deployed(&Trial::new(Vec::new())).await?;
        if let Some(failed) = first_failure(&result) {
            anyhow::bail!("the stack fails without any fault: {}", describe(&failed));
        }
        if self.test.discovers_probes() {
            self.test.probes = result
                .probes
                .iter()
                .filter_map(|url| url.parse::<Probe>().ok())
                .collect();
            anyhow::ensure!(
                !self.test.probes.is_empty(),
                "the search needs --probe or --check to detect a failure"
            );
        }

        let mut control = self.cluster.control()?;
        let query = async || control.get_traffic_stats(GetTrafficStatsRequest::default()).await;
        let traffic = retry_unavailable(CONVERGENCE_TIMEOUT, query).await?.into_inner();
        for reason in &traffic.missing {
            progress(&printable(&format!(
                "warning: the search assumes that all services connect to each other: {reason}"
            )));
        }
        let volumes = self.list_volumes().await?;
        self.model = StackModel::new(&result, &self.test.probes, &traffic, &volumes);
        self.remove_stack().await?;
        Ok(result)
    }

    /// Runs a trial on a new deployment. Returns `None` if one of its faults could not be injected.
    async fn run(&mut self, trial: &Trial) -> anyhow::Result<Option<StackRunResult>> {
        self.trials += 1;
        progress(&printable(&format!("trial {}: {trial}", self.trials)));
        // All trials use the images of the first deployment.
        let mut deploy = super::DEPLOY_COMMAND.to_vec();
        deploy.extend(["--no-build", "--pull=missing"]);
        deploy.extend(self.test.file_flags.iter().map(String::as_str));
        deploy.push(&self.stack);
        self.cluster.bulkhead(&deploy).await?;
        let result = self.test_deployed(trial).await?;
        self.remove_stack().await?;

        let is_complete = result.live.faults.iter().all(|fault| fault.skipped.is_none());
        let outcome = match first_failure(&result) {
            _ if !is_complete => "does not count, because a fault was skipped".to_owned(),
            Some(failed) => format!("failed: {}", describe(&failed)),
            None => "passed".to_owned(),
        };
        progress(&printable(&format!("trial {} {outcome}", self.trials)));
        Ok(is_complete.then_some(result))
    }

    /// Reduces a trial whose `result` does not meet `criterion`. If the failure is confirmed, writes the scenario file and the
    /// report, and returns true.
    async fn reduce_and_report(
        &mut self,
        trial: Trial,
        mut result: StackRunResult,
        criterion: &str,
    ) -> anyhow::Result<bool> {
        progress("reducing and confirming the failure");
        let mut reduction = Reduction::new(trial);
        let smallest = loop {
            match reduction.next_trial() {
                ControlFlow::Continue(trial) => {
                    let failure = Box::pin(self.run(&trial)).await?.filter(|repeated| {
                        let criteria = repeated.criteria();
                        criteria
                            .iter()
                            .any(|other| other.name == criterion && !other.is_met)
                    });
                    reduction.record(failure.is_some());
                    result = failure.unwrap_or(result);
                }
                ControlFlow::Break(Conclusion::Confirmed(smallest)) => break smallest,
                ControlFlow::Break(Conclusion::NotReproduced) => {
                    progress("warning: the failure does not repeat reliably, so the search continues");
                    return Ok(false);
                }
                ControlFlow::Break(Conclusion::FailsWithoutFaults) => {
                    anyhow::bail!("the stack fails without any fault: {}", criterion.to_lowercase());
                }
            }
        };
        let path = self.test.report.with_extension("scenario.yml");
        std::fs::write(&path, self.scenario_file(&smallest))
            .with_context(|| format!("could not write the scenario to {}", path.display()))?;
        let replay = format!(
            "{} {}",
            self.test.replay,
            shlex::try_quote(&path.to_string_lossy())?
        );
        self.test.publish(&StackReport::new(&result, &replay))?;
        progress(&printable(&format!("smallest failing scenario: {smallest}")));
        progress(&format!("to reproduce it: {replay}"));
        Ok(true)
    }

    fn scenario_file(&self, trial: &Trial) -> String {
        trial.scenario_file(&self.name, &trial.expectations(&self.model, self.thresholds))
    }

    /// Runs the scenario file of a trial, exactly as the user would.
    async fn test_deployed(&mut self, trial: &Trial) -> anyhow::Result<StackRunResult> {
        let text = self.scenario_file(trial);
        self.test.scenario = ChaosScenario::parse_for(Workload::Stack, &text, Path::new("trial"))?;
        // One fault can end the tasks that the next one names.
        let (stack, on_failure) = (self.stack.clone(), InjectionFailure::Skip);
        Box::pin(
            self.test
                .test_deployed(&mut self.cluster, stack, on_failure, self.journal, self.stop),
        )
        .await
    }

    /// Removes the stack and its volumes, and waits until their data is gone.
    async fn remove_stack(&self) -> anyhow::Result<()> {
        self.cluster
            .bulkhead(&["stack", "rm", self.stack.as_str()])
            .await?;
        let start = Instant::now();
        loop {
            let listed = self.list_volumes().await?;
            if listed.is_empty() {
                return Ok(());
            }
            anyhow::ensure!(
                start.elapsed() < CONVERGENCE_TIMEOUT,
                "the volumes of the stack {} were not removed; `bulkhead volume ls` shows their nodes",
                self.stack
            );
            let volumes = listed.iter().filter_map(ListItem::of::<Volume>);
            let remaining = volumes.filter(|volume| !volume.removing);
            let names = remaining
                .map(|volume| (Kind::Volume, volume.name.clone()))
                .collect();
            remove_created(&self.cluster, names).await?;
            sleep(READY_POLL_INTERVAL).await;
        }
    }

    /// Returns the volumes that the stack owns.
    async fn list_volumes(&self) -> anyhow::Result<Vec<ListItem>> {
        let mut listed = list_all(&mut self.cluster.control()?, Kind::Volume).await?;
        listed.retain(|item| {
            item.of::<Volume>()
                .is_some_and(|volume| volume.stack == self.stack)
        });
        Ok(listed)
    }
}

fn first_failure(result: &StackRunResult) -> Option<PassCriterion> {
    result.criteria().into_iter().find(|criterion| !criterion.is_met)
}

fn describe(criterion: &PassCriterion) -> String {
    printable(&format!(
        "{}: {}",
        criterion.name.to_lowercase(),
        criterion.measured
    ))
}
