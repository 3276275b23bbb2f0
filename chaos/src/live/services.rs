//! Injects faults into the services of a stack. They need only the cluster's API, so they work on every kind of cluster.
//! The workers end them, so they need no entry in the undo log.

use std::time::Duration;

use bulkhead_harness::client::{Control, new_id};
use bulkhead_proto::object::current_spec;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    FaultKind, InjectFaultRequest, Kind, ListRequest, Service, ServiceFault, UpdateServiceRequest,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::fault::service_name;
use super::progress;

/// Time limit for one request. A manager waits 5 s for a worker that does not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which requests are retried, because another fault may have caused an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The shortest duration that the cluster accepts. The end of a scenario can leave less of a fault.
const MIN_DURATION_MS: u64 = 100;

/// Injects a fault, and returns the time after which it has ended.
pub(super) async fn inject(managers: Vec<Control>, mut fault: ServiceFault) -> anyhow::Result<Duration> {
    if fault.kind().lasts() {
        fault.duration_ms = fault.duration_ms.max(MIN_DURATION_MS);
    }
    let lasts = Duration::from_millis(fault.duration_ms);
    let request = InjectFaultRequest { fault: Some(fault) };
    let send = async |control: &mut Control| control.inject_fault(request.clone()).await;
    for worker in retry(managers, send).await?.into_inner().unreachable {
        progress(&printable(&format!(
            "warning: a worker was not reached: {worker}"
        )));
    }
    Ok(lasts)
}

/// Ends all faults of services early, if the cluster can be reached.
pub(super) async fn end_all(managers: Vec<Control>) {
    let fault = ServiceFault {
        kind: FaultKind::EndAll.into(),
        ..ServiceFault::default()
    };
    if let Err(error) = inject(managers, fault).await {
        progress(&format!(
            "warning: the faults of services last until their scheduled end: {error:#}"
        ));
    }
}

/// Starts a rolling update that replaces the tasks of a service, as `service update --force` does.
pub(super) async fn redeploy(managers: Vec<Control>, stack: &str, name: &str) -> anyhow::Result<()> {
    let selector = service_name(stack, name);
    let update = async |control: &mut Control| {
        let list = ListRequest {
            selector: selector.clone(),
            ..ListRequest::of(Kind::Service)
        };
        let listed = control.list_objects(list).await?.into_inner().objects;
        let service = listed.first().and_then(|item| item.of::<Service>());
        let service = service.ok_or_else(|| Status::not_found("the service was removed"))?;
        let mut spec = current_spec(service).cloned().unwrap_or_default();
        spec.force_update = spec.force_update.wrapping_add(1);
        let request = UpdateServiceRequest {
            request_id: new_id().map_err(|error| Status::internal(error.to_string()))?,
            selector: selector.clone(),
            spec: Some(spec),
            version: service.meta.as_ref().map_or(0, |meta| meta.version),
        };
        control.update_service(request).await
    };
    retry(managers, update).await.map(drop)
}

/// Sends a request to the managers in turn, until one accepts it or rejects it for good.
async fn retry<T>(
    mut managers: Vec<Control>,
    send: impl AsyncFn(&mut Control) -> tonic::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    while let Some(control) = managers.first_mut() {
        let status = match timeout(REQUEST_TIMEOUT, send(control)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) => status,
            Err(_) => Status::unavailable("no manager responded"),
        };
        let is_final = matches!(
            status.code(),
            Code::FailedPrecondition
                | Code::InvalidArgument
                | Code::NotFound
                | Code::PermissionDenied
                | Code::Unimplemented
        );
        if is_final || Instant::now() >= deadline {
            anyhow::bail!("{}", printable(status.message()));
        }
        managers.rotate_left(1);
        sleep(RETRY_DELAY).await;
    }
    anyhow::bail!("the cluster has no manager")
}
