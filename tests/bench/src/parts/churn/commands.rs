//! Runs `bulkhead service` commands, and measures the seconds until the cluster has carried them out.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_harness::client::{Control, retry_unavailable};
use bulkhead_harness::{TestCluster, WAIT_TIMEOUT};
use bulkhead_platform::environment::{Clock as _, SystemClock};
use bulkhead_proto::wire::{GetServiceProgressRequest, ServiceProgress, Task};
use tokio::time::{Instant, sleep};

use crate::parts::work::IMAGE;

const SERVICE: &str = "many";
/// The time allowed for a detached command, which is the default of the CLI's `--wait-timeout`.
const DETACHED_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval at which a detached creation is checked. It is long, so that the checks do not slow it down.
const CREATION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a detached removal is checked. Such a check does not read the tasks.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause before each command, in which the followers and the workers finish with the previous one.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Whether the CLI waits for the cluster.
#[derive(Debug, Clone, Copy)]
pub(super) enum WaitMode {
    Waiting,
    Detached,
}

impl WaitMode {
    fn flag(self) -> &'static str {
        match self {
            Self::Waiting => "--detach=false",
            Self::Detached => "--detach",
        }
    }
}

/// The commands for one service.
pub(super) struct ServiceCommands<'a> {
    cluster: &'a TestCluster,
    control: Control,
    /// The number of tasks that an update replaces at a time.
    parallelism: usize,
}

impl<'a> ServiceCommands<'a> {
    pub(super) fn new(cluster: &'a TestCluster, control: Control, parallelism: usize) -> Self {
        Self {
            cluster,
            control,
            parallelism,
        }
    }

    /// Creates the service. A detached creation ends at the time that the manager recorded for the last task's start.
    pub(super) async fn create(&mut self, replicas: usize, mode: WaitMode) -> anyhow::Result<f64> {
        let line = format!(
            "create {} --name {SERVICE} --replicas {replicas} --limit-memory 32m --update-parallelism {} \
             --update-monitor 1ms {IMAGE}",
            mode.flag(),
            self.parallelism
        );
        let start = self.run(&line).await?;
        if let WaitMode::Waiting = mode {
            return Ok(start.elapsed().as_secs_f64());
        }
        loop {
            let progress = self.poll(start, CREATION_POLL_INTERVAL).await?;
            let progress = progress.context("the service was not created")?;
            if usize::try_from(progress.settled)? == replicas {
                let task = progress.last_started.and_then(|replica| replica.task);
                let ended_ms = task.and_then(|item| Some(item.of::<Task>()?.meta.as_ref()?.updated_at));
                let since_end_ms = SystemClock::start().now_ms() - ended_ms.context("no task has started")?;
                return Ok(start.elapsed().as_secs_f64() - since_end_ms as f64 / 1e3);
            }
        }
    }

    /// Replaces all tasks in a rolling update.
    pub(super) async fn update(&self) -> anyhow::Result<f64> {
        let start = self.run(&format!("update --env-add UPDATED=1 {SERVICE}")).await?;
        Ok(start.elapsed().as_secs_f64())
    }

    /// Removes the service. The removal ends when the service and all its tasks are deleted.
    pub(super) async fn remove(&mut self, mode: WaitMode) -> anyhow::Result<f64> {
        let start = self.run(&format!("rm {} {SERVICE}", mode.flag())).await?;
        if let WaitMode::Detached = mode {
            while self.poll(start, REMOVAL_POLL_INTERVAL).await?.is_some() {}
        }
        Ok(start.elapsed().as_secs_f64())
    }

    /// Runs `bulkhead service` with the arguments in `line`, and returns the time at which it started.
    async fn run(&self, line: &str) -> anyhow::Result<Instant> {
        sleep(SETTLE_TIME).await;
        let arguments: Vec<&str> = ["service"].into_iter().chain(line.split(' ')).collect();
        let start = Instant::now();
        self.cluster.bulkhead(&arguments).await?;
        Ok(start)
    }

    /// Returns the service's summary after `delay`, or `None` if the service does not exist.
    async fn poll(&mut self, start: Instant, delay: Duration) -> anyhow::Result<Option<ServiceProgress>> {
        ensure!(
            start.elapsed() < DETACHED_TIMEOUT,
            "a detached command was not carried out in time"
        );
        sleep(delay).await;
        let request = GetServiceProgressRequest {
            service: SERVICE.to_owned(),
            ..Default::default()
        };
        let get = async || self.control.get_service_progress(request.clone()).await;
        match Box::pin(retry_unavailable(WAIT_TIMEOUT, get)).await {
            Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
            response => Ok(Some(response?.into_inner())),
        }
    }
}
