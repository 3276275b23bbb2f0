//! Handlers for the requests that remove objects.
//!
//! For Docker's clients, a service is gone as soon as they have removed it. In the cluster, it keeps its name, its ports and the
//! objects that it uses until its last task has stopped, so a request that needs them waits.

use bulkhead_client::connection::{ApiConnection, removal};
use bulkhead_docker_api::{
    ApiError, QueryParameters, inspect, json_body, kind_for_segment, list_prunable, url_decode,
};
use bulkhead_proto::object::noun;
use bulkhead_proto::selector::is_id;
use bulkhead_proto::wire::{Kind, RemoveRequest, Service};
use http::StatusCode;
use http_body_util::{BodyExt as _, Empty};
use serde_json::json;

use super::change::HandlerResult;
use super::{DockerClientSession, api_error};
use crate::client::wait::POLL_INTERVAL;
use crate::error::{CliError, Code};

/// Maximum number of times that the CLI polls while it waits for services to be removed. The polls last long
/// enough for tasks that use their whole stop grace period.
const MAX_REMOVAL_POLLS: u32 = 100;

pub(super) async fn remove(
    session: &DockerClientSession,
    segment: &str,
    selector: &str,
    query: &QueryParameters,
) -> HandlerResult {
    let Some(kind) = kind_for_segment(segment).filter(|kind| *kind != Kind::Task) else {
        return Err(ApiError::NotImplemented(format!(
            "{segment} cannot be removed through this API"
        )));
    };
    query.allow(match kind {
        Kind::Image => &["force", "noprune"], // an image has no parents to prune
        Kind::Volume | Kind::Node => &["force"],
        _ => &[],
    })?;
    let force = query.is_enabled("force");
    // For a volume, that is all that `force` means. A network from a stack file is removed with its last service, which
    // `docker stack rm` does not expect.
    let may_be_gone = (kind == Kind::Volume && force) || (kind == Kind::Network && is_id(selector));
    match remove_object(session, kind, selector, force && kind != Kind::Volume).await {
        Err(ApiError::NotFound(_)) if may_be_gone => {}
        result => result?,
    }
    Ok(match kind {
        Kind::Image => (
            StatusCode::OK,
            json_body(&json!([{ "Untagged": url_decode(selector) }])),
        ),
        Kind::Service | Kind::Node => (StatusCode::OK, Empty::new().boxed_unsync()),
        _ => (StatusCode::NO_CONTENT, Empty::new().boxed_unsync()),
    })
}

async fn remove_object(
    session: &DockerClientSession,
    kind: Kind,
    selector: &str,
    force: bool,
) -> Result<(), ApiError> {
    let subject = format!("{} {}", noun(kind), url_decode(selector));
    let selector = match kind {
        Kind::Image | Kind::Volume => url_decode(selector),
        _ => inspect(session, kind, selector).await?.id().to_owned(),
    };
    let request = || RemoveRequest {
        selector: selector.clone(),
        force,
        ..removal(kind, &[])
    };
    let mut connection = session.connection.lock().await;
    let mut result = connection.remove(&subject, request()).await;
    if result.as_ref().is_err_and(|error| error.code() == Code::InUse) {
        wait_for_services(&mut connection, |_| true)
            .await
            .map_err(api_error)?;
        result = connection.remove(&subject, request()).await;
    }
    match result {
        // The leader has deleted it with its last service.
        Err(error) if error.code() == Code::NotFound && matches!(kind, Kind::Secret | Kind::Config) => Ok(()),
        result => result.map_err(api_error),
    }
}

/// Removes the unused networks or volumes.
pub(super) async fn prune(
    session: &DockerClientSession,
    kind: Kind,
    query: &QueryParameters,
) -> HandlerResult {
    let mut deleted = Vec::new();
    for object in list_prunable(session, kind, query).await? {
        let request = RemoveRequest {
            selector: object.name().to_owned(),
            ..removal(kind, &[])
        };
        match session
            .connection
            .lock()
            .await
            .remove(object.name(), request)
            .await
        {
            Ok(()) => deleted.push(object.name().to_owned()),
            Err(error) if matches!(error.code(), Code::InUse | Code::NotFound) => {}
            Err(error) => return Err(api_error(error)),
        }
    }
    let response = match kind {
        // The nodes free the space later.
        Kind::Volume => json!({ "VolumesDeleted": deleted, "SpaceReclaimed": 0 }),
        _ => json!({ "NetworksDeleted": deleted }),
    };
    Ok((StatusCode::OK, json_body(&response)))
}

/// Waits, for a limited time, until the services that are being removed and that `is_in_the_way` accepts are gone.
pub(super) async fn wait_for_services(
    connection: &mut ApiConnection,
    is_in_the_way: impl Fn(&Service) -> bool,
) -> Result<(), CliError> {
    for _ in 0..MAX_REMOVAL_POLLS {
        let services: Vec<Service> = connection.all().await?;
        if !services
            .iter()
            .any(|service| service.removing && is_in_the_way(service))
        {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
