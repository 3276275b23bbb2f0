//! Handlers for the requests that create and update services.

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::stack::check_service_rollback;
use bulkhead_client::volume::anonymous;
use bulkhead_compose::value::pull_policy::PullPolicy;
use bulkhead_docker_api::response::{ServiceCreateResponse, ServiceUpdateResponse};
use bulkhead_docker_api::service::{Catalog, ServiceRequest, note_update, previous_spec};
use bulkhead_docker_api::{ApiError, QueryParameters, inspect, json_body};
use bulkhead_proto::object::{StateObject as _, current_spec};
use bulkhead_proto::stack_name::stored_image_name;
use bulkhead_proto::wire::{DeployStackRequest, Image, Kind, Service, ServiceSpec, UpdateServiceRequest};
use http::StatusCode;
use serde_json::Value;

use super::change::{HandlerResult, created};
use super::remove::wait_for_services;
use super::{DockerClientSession, api_error};
use crate::commands::{image, service};
use crate::error::{CliError, Code};
use crate::output::text;

pub(super) async fn create(session: &DockerClientSession, body: &Value) -> HandlerResult {
    let mut connection = session.connection.lock().await;
    let (spec, mut warnings) = Box::pin(translate(&mut connection, body, None)).await?;
    warnings.extend(anonymous::notes(&spec));
    match connection.one(Service::ABOUT, &spec.name).await {
        Ok(_) => {
            return Err(ApiError::Conflict(format!(
                "service {} already exists",
                spec.name
            )));
        }
        Err(error) if error.code() == Code::NotFound => {}
        Err(error) => return Err(api_error(error)),
    }
    let id = Box::pin(send_create(&mut connection, spec))
        .await
        .map_err(api_error)?;
    created(&ServiceCreateResponse {
        id: text::id(&id),
        warnings,
    })
}

async fn send_create(connection: &mut ApiConnection, spec: ServiceSpec) -> Result<Vec<u8>, CliError> {
    if spec.stack.is_empty() {
        return Ok(service::send_create(connection, &spec).await?.id);
    }
    // Create a stack's service the way 'bulkhead stack deploy' does, so that all clients see it as part of the stack.
    let name = spec.name.clone();
    let request = DeployStackRequest {
        request_id: text::new_id().to_vec(),
        stack: spec.stack.clone(),
        services: vec![spec],
        ..Default::default()
    };
    connection
        .change(&format!("service {name}"), request, Control::deploy_stack)
        .await?;
    Ok(connection.get::<Service>(&name).await?.id)
}

pub(super) async fn update(
    session: &DockerClientSession,
    selector: &str,
    body: &Value,
    query: &QueryParameters,
) -> HandlerResult {
    query.allow(&["version", "rollback", "registryAuthFrom"])?;
    // Both specs use the cluster's login for the registry.
    query.word("registryAuthFrom", &["spec", "previous-spec"])?;
    let version = query.number("version")?;
    let service: Service = session
        .get(inspect(session, Kind::Service, selector).await?.id())
        .await?;
    let mut connection = session.connection.lock().await;
    let is_rollback = query.word("rollback", &["previous", "none"])? == "previous";
    let (spec, warnings) = if is_rollback {
        let missing =
            || ApiError::parameter("rollback", "only an update that has replaced tasks can be undone");
        let restored = previous_spec(&service).ok_or_else(missing)?;
        Box::pin(check_service_rollback(&mut connection, &service, &restored))
            .await
            .map_err(api_error)?;
        (restored, Vec::new())
    } else {
        Box::pin(translate(&mut connection, body, current_spec(&service))).await?
    };
    let subject = format!("service {}", spec.name);
    let request = UpdateServiceRequest {
        request_id: text::new_id().to_vec(),
        selector: text::id(&service.id),
        spec: Some(spec),
        version,
        raise_version: true,
        is_rollback,
    };
    Box::pin(connection.change(&subject, request, Control::update_service))
        .await
        .map_err(api_error)?;
    Ok((StatusCode::OK, json_body(&ServiceUpdateResponse { warnings })))
}

/// Returns the spec to send to the managers for the body of a request, and the warnings for the client.
async fn translate(
    connection: &mut ApiConnection,
    body: &Value,
    current: Option<&ServiceSpec>,
) -> Result<(ServiceSpec, Vec<String>), ApiError> {
    if let Some(job) = current.filter(|current| current.backup.is_some()) {
        return Err(ApiError::BadRequest(format!(
            "{} is a backup job; change it with x-backup or 'bulkhead backup schedule'",
            job.name
        )));
    }
    let catalog = Catalog {
        secrets: connection.all().await.map_err(api_error)?,
        configs: connection.all().await.map_err(api_error)?,
        networks: connection.all().await.map_err(api_error)?,
    };
    let default_name = match current {
        Some(current) => current.name.clone(),
        None => format!("service-{:.8}", text::id(&text::new_id())),
    };
    let request = ServiceRequest::parse(body, &default_name, &catalog)?;
    let mut spec = current.map_or_else(|| request.to_spec(), |current| request.apply_to(current))?;
    if spec.image_id.is_empty() {
        Box::pin(resolve_image(connection, &mut spec)).await?;
    }
    Box::pin(anonymous::keep(connection, &mut spec, current))
        .await
        .map_err(api_error)?;
    request.record_notation(&mut spec);
    if let Some(current) = current {
        note_update(&mut spec, current);
    }
    let conflicts = |other: &ServiceSpec| {
        other.name == spec.name
            || other
                .ports
                .iter()
                .any(|taken| spec.ports.iter().any(|port| port.on_host() == taken.on_host()))
    };
    wait_for_services(connection, |other| current_spec(other).is_some_and(conflicts))
        .await
        .map_err(api_error)?;
    Ok((spec, request.warnings()))
}

/// Pulls a service's image, unless the cluster already has it. If the image name has a digest, pins the spec to it.
async fn resolve_image(connection: &mut ApiConnection, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    let has_digest = spec.image_name.contains('@');
    if has_digest && pin_stored_digest(connection, spec).await? {
        return Ok(());
    }
    image::resolve_quietly(
        connection,
        &spec.stack,
        &spec.image_name,
        Some(PullPolicy::Missing),
    )
    .await
    .map_err(api_error)?;
    if has_digest && !pin_stored_digest(connection, spec).await? {
        return Err(ApiError::BadRequest(format!(
            "the image that the cluster stores as {} has another digest; remove it with 'bulkhead image rm'",
            spec.image_name
        )));
    }
    Ok(())
}

async fn pin_stored_digest(connection: &mut ApiConnection, spec: &mut ServiceSpec) -> Result<bool, ApiError> {
    let images: Vec<Image> = connection.all().await.map_err(api_error)?;
    Ok(pin_digest(spec, &images))
}

/// Pins a spec whose image is `NAME@DIGEST` to the one of `images` that has this digest, even if the tag in `NAME` has moved
/// since. Returns whether there is such an image.
///
/// Docker's clients add a digest to every tag. An image that was stored under that tag keeps its name in the spec, because
/// a loaded image cannot be pulled by its digest.
fn pin_digest(spec: &mut ServiceSpec, images: &[Image]) -> bool {
    let requested = spec.image_name.clone();
    let Some((tagged, digest)) = requested.split_once('@') else {
        return false;
    };
    for name in [tagged, requested.as_str()] {
        for stored_name in [stored_image_name(&spec.stack, name), name.to_owned()] {
            let is_requested = |image: &&Image| {
                image.name == stored_name && digest == format!("sha256:{}", text::hex(&image.manifest_digest))
            };
            if let Some(image) = images.iter().find(is_requested) {
                name.clone_into(&mut spec.image_name);
                spec.image_id.clone_from(&image.id);
                spec.image_digest.clone_from(&image.manifest_digest);
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_in_an_image_name_selects_that_content_even_if_the_tag_has_moved() {
        let image = |id: u8, name: &str, superseded: bool| Image {
            id: vec![id; 16],
            name: name.into(),
            manifest_digest: vec![id],
            superseded,
            ..Default::default()
        };
        let images = [
            image(1, "web:1", true),
            image(2, "web:1", false),
            image(3, "shop//web:1", false),
            image(4, "web:1@sha256:04", false),
            image(5, "web:1@sha256:06", false),
            image(7, "billing//web:1", false),
        ];
        for (requested, expected) in [
            ("web:1@sha256:01", Some(("web:1", 1))),
            ("web:1@sha256:03", Some(("web:1", 3))),
            ("web:1@sha256:04", Some(("web:1@sha256:04", 4))),
            ("web:1@sha256:06", None),
            ("web:1@sha256:07", None),
        ] {
            let mut spec = ServiceSpec {
                stack: "shop".into(),
                image_name: requested.into(),
                ..Default::default()
            };
            let is_pinned = pin_digest(&mut spec, &images);
            let pinned = is_pinned.then(|| (spec.image_name.as_str(), spec.image_id[0]));
            assert_eq!(pinned, expected, "{requested}");
        }
    }
}
