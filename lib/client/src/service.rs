//! Creates, changes and signs services, and waits for them.

mod convergence;
mod crash_loop;
pub mod signing;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::object::{self, rollback_target};
use bulkhead_proto::spec::with_task_template;
use bulkhead_proto::wire::{
    ChangeResponse, CreateServiceRequest, ListItem, Service, ServiceSpec, UpdateServiceRequest, UpdateState,
};

use crate::connection::{ApiConnection, Control};
use crate::error::{ClientError, Code};
use crate::stack::check_service_rollback;
use crate::text;
pub use convergence::{KnownChange, WaitTarget, wait, wait_until_removed};
pub(crate) use convergence::{StackWait, wait_for_stack};

/// Maximum number of attempts to update a service. An attempt fails if a manager changes the service at the
/// same time.
const MAX_UPDATE_ATTEMPTS: usize = 5;

/// A committed change to a service's spec.
#[derive(Debug)]
pub struct UpdatedService {
    /// The changed spec.
    pub spec: ServiceSpec,
    /// The managers' response.
    pub response: ChangeResponse,
    /// The number of the spec that was changed. It is exact, because the managers reject a change to an outdated service.
    number_before: u64,
}

impl UpdatedService {
    /// Returns the target with which [`wait`] waits for this change.
    pub fn wait_target(&self) -> WaitTarget {
        WaitTarget {
            name: self.spec.name.clone(),
            change: KnownChange::AfterSpec(self.number_before),
        }
    }
}

/// Returns a service's current spec.
pub fn newest(service: &Service) -> ServiceSpec {
    object::current_spec(service).cloned().unwrap_or_default()
}

/// Returns the number of a service's [`newest`] spec. Each update and each rollback increases it.
pub fn newest_number(service: &Service) -> u64 {
    service.versions.last().map_or(0, |version| version.number)
}

/// Returns the [`newest`] spec of a service in a list.
pub fn spec_of(summary: &ListItem) -> ServiceSpec {
    summary.of().map(newest).unwrap_or_default()
}

/// Fails if one of `specs` has a route or a backup job that the cluster cannot store. A manager of release 0.1 would drop it silently.
pub(crate) async fn require_features(
    connection: &mut ApiConnection,
    specs: &[ServiceSpec],
    subject: &str,
) -> Result<(), ClientError> {
    if specs.iter().any(|spec| spec.backup.is_some()) {
        Box::pin(connection.require_feature(GatedFeature::BackupJobs, subject)).await?;
    }
    if specs.iter().all(|spec| spec.ingress.is_empty()) {
        return Ok(());
    }
    Box::pin(connection.require_feature(GatedFeature::IngressRoutes, subject)).await
}

/// Creates a service.
pub async fn send_create(
    connection: &mut ApiConnection,
    spec: &ServiceSpec,
) -> Result<ChangeResponse, ClientError> {
    let request = CreateServiceRequest {
        request_id: text::new_id().to_vec(),
        service_id: text::new_id().to_vec(),
        spec: Some(spec.clone()),
    };
    let subject = format!("service {}", spec.name);
    require_features(connection, std::slice::from_ref(spec), &subject).await?;
    Box::pin(connection.change(&subject, request, Control::create_service)).await
}

/// Changes the current spec of a service, and returns the changed spec. Managers also modify a service during
/// a rolling update. If that causes a version conflict, the change is applied again.
pub async fn apply(
    connection: &mut ApiConnection,
    selector: &str,
    change: impl Fn(&mut ServiceSpec) -> Result<(), ClientError>,
) -> Result<ServiceSpec, ClientError> {
    Ok(send_update(connection, selector, change).await?.spec)
}

/// Like [`apply`], and also returns the managers' response and what [`wait`] needs.
pub async fn send_update(
    connection: &mut ApiConnection,
    selector: &str,
    change: impl Fn(&mut ServiceSpec) -> Result<(), ClientError>,
) -> Result<UpdatedService, ClientError> {
    send_change(connection, selector, change, false).await
}

async fn send_change(
    connection: &mut ApiConnection,
    selector: &str,
    change: impl Fn(&mut ServiceSpec) -> Result<(), ClientError>,
    is_rollback: bool,
) -> Result<UpdatedService, ClientError> {
    let subject = format!("service {selector}");
    let mut tries = 1;
    loop {
        let service: Service = connection.get(selector).await?;
        let mut spec = newest(&service);
        change(&mut spec)?;
        require_features(connection, std::slice::from_ref(&spec), &subject).await?;
        let request = UpdateServiceRequest {
            request_id: text::new_id().to_vec(),
            selector: text::id(&service.id),
            spec: Some(spec.clone()),
            version: service.meta.as_ref().map_or(0, |m| m.version),
            raise_version: false,
            is_rollback,
        };
        match Box::pin(connection.change(&subject, request, Control::update_service)).await {
            Err(error) if error.code() == Code::Conflict && tries < MAX_UPDATE_ATTEMPTS => tries += 1,
            response => {
                return Ok(UpdatedService {
                    spec,
                    response: response?,
                    number_before: newest_number(&service),
                });
            }
        }
    }
}

/// Gives a service the task template of its spec with the number `to`, or else of its previous spec. Changes nothing if
/// [`check_service_rollback`] fails.
pub async fn send_rollback(
    connection: &mut ApiConnection,
    service: &Service,
    to: Option<u64>,
) -> Result<UpdatedService, ClientError> {
    let older = rollback_spec(service, to)?;
    Box::pin(check_service_rollback(connection, service, &older)).await?;
    let change = |spec: &mut ServiceSpec| {
        *spec = with_task_template(spec, &older);
        Ok(())
    };
    Box::pin(send_change(connection, &text::id(&service.id), change, true)).await
}

/// Returns the spec to roll back to: the one with number `to`, or the previous one.
fn rollback_spec(service: &Service, to: Option<u64>) -> Result<ServiceSpec, ClientError> {
    let subject = format!("service {}", newest(service).name);
    let state = service.update.as_ref().map(|update| update.state());
    if to.is_none() && state == Some(UpdateState::RolledBack) {
        let why = "the service has already rolled back automatically, because its previous spec failed";
        let help = "choose a spec from 'bulkhead service history' with --to NUMBER";
        return Err(ClientError::new(Code::BadField, subject, why, help));
    }
    let found = match to {
        Some(to) => service
            .versions
            .iter()
            .rev()
            .skip(1)
            .find(|version| version.number == to),
        None => rollback_target(service),
    };
    found.and_then(|version| version.spec.clone()).ok_or_else(|| {
        let reason = match to {
            Some(number) => format!("the service has no older spec with the number {number}"),
            None => "the service has no older spec".to_owned(),
        };
        let help = "'bulkhead service history' lists the retained specs; undo a change of only routes or replicas with 'bulkhead service update' or 'bulkhead stack rollback'";
        ClientError::new(Code::NotFound, subject, reason, help)
    })
}
