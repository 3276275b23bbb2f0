//! Injects faults into the services of a stack. They need only the cluster's API, so they work on every kind of cluster.
//! The workers end them, and the undo log can end them early. No fault is injected twice, even if a response is lost.

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{Control, UserCredentials, new_id};
use bulkhead_proto::object::current_spec;
use bulkhead_proto::status_error;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    FaultKind, GetClusterStatusRequest, InjectFaultRequest, Kind, ListRequest, Service, ServiceFault,
    UpdateServiceRequest,
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::fault::{FaultScope, LiveFault, service_name};
use super::progress;

/// Time limit for a request that can be repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for an injection. A manager may wait for a new leader, and then 5 s for a worker that does not respond.
const INJECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which requests are retried, because another fault may have caused an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The longest time that an injection can take, with all its attempts.
pub(super) const MAX_INJECTION_TIME: Duration = RETRY_TIMEOUT
    .saturating_add(RETRY_DELAY)
    .saturating_add(REQUEST_TIMEOUT)
    .saturating_add(INJECTION_TIMEOUT);
/// The shortest duration that the cluster accepts. The end of a scenario can leave less of a fault.
const MIN_DURATION_MS: u64 = 100;

/// Distinguishes the faults of this process from those of concurrent runs, even if they have the same seed.
static RUN_ID: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(std::process::id()));

/// The workers that must confirm a fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequiredWorkers {
    All,
    Reachable,
}

impl RequiredWorkers {
    /// Returns the requirement after the earlier faults of a run. Only one of nodes explains an unreachable worker.
    pub(super) fn after(mut earlier: impl Iterator<Item = LiveFault>) -> Self {
        if earlier.all(|fault| fault.scope == FaultScope::Service) {
            Self::All
        } else {
            Self::Reachable
        }
    }

    /// Fails if a required worker has not confirmed the fault, and warns about any other.
    fn check(self, unreachable: &[String]) -> anyhow::Result<()> {
        for worker in unreachable {
            let problem = printable(&format!("a worker was not reached: {worker}"));
            match self {
                Self::All => anyhow::bail!("{problem}"),
                Self::Reachable => progress(&format!("warning: {problem}")),
            }
        }
        Ok(())
    }
}

/// What another process needs to end a run's faults of services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServiceFaultUndo {
    context_dir: PathBuf,
    managers: Vec<String>,
    run_id: u64,
    /// The Unix time in milliseconds by which the workers have ended the fault.
    until_ms: i64,
}

impl ServiceFaultUndo {
    /// Describes a fault of this run that ends within `lasts`.
    pub(super) fn new(context_dir: PathBuf, managers: Vec<String>, lasts: Duration) -> anyhow::Result<Self> {
        Ok(Self {
            context_dir,
            managers,
            run_id: *RUN_ID,
            until_ms: Timestamp::now().checked_add(lasts)?.as_millisecond(),
        })
    }

    /// Ends the run's faults, unless this one has expired. Fails unless every worker confirms that.
    pub(super) fn perform(&self) -> anyhow::Result<()> {
        let until = Timestamp::from_millisecond(self.until_ms)?;
        if Timestamp::now() >= until {
            return Ok(());
        }
        // The caller may be inside a runtime, where no other can run.
        let end = || -> anyhow::Result<()> { crate::command::runtime()?.block_on(Box::pin(self.end())) };
        let ended = std::thread::scope(|scope| scope.spawn(end).join());
        let ended = ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        ended.with_context(|| format!("the fault may last until {until:.0}"))
    }

    async fn end(&self) -> anyhow::Result<()> {
        let user = UserCredentials::load(&self.context_dir)?;
        let managers = self.managers.iter().map(|address| user.control(address));
        let managers = managers.collect::<anyhow::Result<Vec<Control>>>()?;
        let fault = ServiceFault {
            kind: FaultKind::EndAll.into(),
            ..ServiceFault::default()
        };
        inject_for_run(self.run_id, managers, fault, RequiredWorkers::All).await?;
        Ok(())
    }
}

/// Injects a fault, and returns the time after which it has ended.
pub(super) async fn inject(
    managers: Vec<Control>,
    fault: ServiceFault,
    required: RequiredWorkers,
) -> anyhow::Result<Duration> {
    inject_for_run(*RUN_ID, managers, fault, required).await
}

async fn inject_for_run(
    run_id: u64,
    managers: Vec<Control>,
    mut fault: ServiceFault,
    required: RequiredWorkers,
) -> anyhow::Result<Duration> {
    fault.run_id = run_id;
    if fault.kind().lasts() {
        fault.duration_ms = fault.duration_ms.max(MIN_DURATION_MS);
    }
    let lasts = Duration::from_millis(fault.duration_ms);
    let request = InjectFaultRequest { fault: Some(fault) };
    let send = async |control: &mut Control| {
        // This skips a manager that is down. A failed injection would look like one whose response is lost.
        within(
            REQUEST_TIMEOUT,
            control.get_cluster_status(GetClusterStatusRequest {}),
        )
        .await?;
        let response = within(INJECTION_TIMEOUT, control.inject_fault(request.clone())).await;
        response.map_err(make_final_if_lost)
    };
    let response = retry(managers, send).await?.into_inner();
    required.check(&response.unreachable)?;
    Ok(lasts)
}

/// Ends this run's faults of services early, if the cluster can be reached.
pub(super) async fn end_all(managers: Vec<Control>) {
    let fault = ServiceFault {
        kind: FaultKind::EndAll.into(),
        ..ServiceFault::default()
    };
    if let Err(error) = inject(managers, fault, RequiredWorkers::Reachable).await {
        progress(&format!(
            "warning: the faults of services last until their scheduled end: {error:#}"
        ));
    }
}

/// Starts a rolling update that replaces the tasks of a service, as `service update --force` does.
pub(super) async fn redeploy(managers: Vec<Control>, stack: &str, name: &str) -> anyhow::Result<()> {
    let selector = service_name(stack, name);
    // The value of `force_update` in an attempt that may have been committed.
    let mut attempted: Option<u64> = None;
    let update = async |control: &mut Control| -> tonic::Result<()> {
        let list = ListRequest {
            selector: selector.clone(),
            ..ListRequest::of(Kind::Service)
        };
        let listed = within(REQUEST_TIMEOUT, control.list_objects(list)).await?;
        let listed = listed.into_inner().objects;
        let service = listed.first().and_then(|item| item.of::<Service>());
        let service = service.ok_or_else(|| Status::not_found("the service was removed"))?;
        let mut spec = current_spec(service).cloned().unwrap_or_default();
        if attempted == Some(spec.force_update) {
            return Ok(());
        }
        let force_update = spec.force_update.wrapping_add(1);
        spec.force_update = force_update;
        let request = UpdateServiceRequest {
            request_id: new_id().map_err(|error| Status::internal(error.to_string()))?,
            selector: selector.clone(),
            spec: Some(spec),
            version: service.meta.as_ref().map_or(0, |meta| meta.version),
            raise_version: false,
            is_rollback: false,
        };
        let response = within(REQUEST_TIMEOUT, control.update_service(request)).await;
        let Err(status) = response else {
            return Ok(());
        };
        if status_error::code(&status) != Some(bulkhead_proto::Code::Conflict) {
            attempted = Some(force_update);
        }
        Err(status)
    };
    retry(managers, update).await
}

/// Returns the response to a request, or an error if it does not arrive within `limit`.
async fn within<T>(limit: Duration, request: impl Future<Output = tonic::Result<T>>) -> tonic::Result<T> {
    let response = timeout(limit, Box::pin(request)).await;
    response.unwrap_or_else(|_| Err(Status::unavailable("no manager responded")))
}

/// Prevents the repetition of an injection unless the error is the manager's own response. A manager returns an error that
/// is not final only before it has sent the fault to a worker.
fn make_final_if_lost(status: Status) -> Status {
    if status_error::code(&status).is_some() {
        return status;
    }
    let reason = status.message();
    Status::failed_precondition(format!(
        "the manager's response was lost, so the fault may be in effect: {reason}"
    ))
}

/// Returns whether a request that has failed with `status` must not be repeated.
fn is_final(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::NotFound
            | Code::PermissionDenied
            | Code::Unimplemented
    )
}

/// Sends a request to the managers in turn, until one accepts it or rejects it for good.
async fn retry<T>(
    mut managers: Vec<Control>,
    mut send: impl AsyncFnMut(&mut Control) -> tonic::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    while let Some(control) = managers.first_mut() {
        let status = match send(control).await {
            Ok(response) => return Ok(response),
            Err(status) => status,
        };
        if is_final(&status) || Instant::now() >= deadline {
            anyhow::bail!("{}", printable(status.message()));
        }
        managers.rotate_left(1);
        sleep(RETRY_DELAY).await;
    }
    anyhow::bail!("the cluster has no manager")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_worker_fails_an_injection_unless_a_node_has_had_a_fault() {
        for (earlier, is_accepted) in [
            ("", false),
            ("cut-traffic redeploy", false),
            ("redeploy kill", true),
        ] {
            let faults = earlier
                .split_whitespace()
                .map(|name| LiveFault::named(name).expect(name));
            let required = RequiredWorkers::after(faults);
            required.check(&[]).expect("all workers have confirmed the fault");
            let checked = required.check(&["worker-1: the node is down".to_owned()]);
            assert_eq!(checked.is_ok(), is_accepted, "{earlier}");
        }
    }

    #[test]
    fn injection_is_repeated_only_if_the_manager_has_responded() {
        for lost in [
            Status::unavailable("connection reset"),
            Status::unknown("transport error"),
        ] {
            assert!(is_final(&make_final_if_lost(lost)));
        }
        let rejected = bulkhead_proto::Code::Conflict.to_status("the user was changed", "try again");
        assert!(!is_final(&make_final_if_lost(rejected)));
    }
}
