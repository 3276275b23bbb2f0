//! Handlers for the Docker API requests that change the cluster. They are served only with `--allow-changes`.

use bulkhead_client::connection::Control;
use bulkhead_docker_api::request::{self, ValueRequest};
use bulkhead_docker_api::response::{IdResponse, NetworkCreateResponse};
use bulkhead_docker_api::{
    ANONYMOUS_LABEL, ApiError, Body, QueryParameters, inspect, json_body, path_segments, view,
};
use bulkhead_proto::limits;
use bulkhead_proto::object::StateObject;
use bulkhead_proto::wire::{
    Config, CreateConfigRequest, CreateSecretRequest, Kind, Label, Node, Secret, Volume,
};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use serde::Serialize;
use serde_json::Value;

use super::{DockerClientSession, api_error, remove, service};
use crate::commands::{config, secret};
use crate::error::Code;
use crate::output::text;

pub(super) type HandlerResult = Result<(StatusCode, Body), ApiError>;

pub(super) fn created(body: &impl Serialize) -> HandlerResult {
    Ok((StatusCode::CREATED, json_body(body)))
}

fn updated() -> HandlerResult {
    Ok((StatusCode::OK, json_body(&Value::Null)))
}

/// Routes a request that changes the cluster to its handler.
pub(super) async fn handle_change(
    session: &DockerClientSession,
    request: Request<Incoming>,
    path: &str,
    query: &QueryParameters,
) -> HandlerResult {
    let method = request.method().clone();
    let body = Limited::new(request.into_body(), limits::MAX_MESSAGE_BYTES).collect();
    let body = body
        .await
        .map_err(|error| ApiError::field("the body", error))?
        .to_bytes();
    let body: Value = match body.is_empty() {
        true => Value::Null,
        false => serde_json::from_slice(&body).map_err(|error| ApiError::field("the body", error))?,
    };
    match (method, &path_segments(path)[..]) {
        (
            Method::POST,
            [
                kind @ ("services" | "secrets" | "configs" | "networks" | "volumes"),
                "create",
            ],
        ) => {
            query.allow(&[])?;
            Box::pin(create(session, kind, &body)).await
        }
        (Method::POST, ["services", selector, "update"]) => {
            Box::pin(service::update(session, selector, &body, query)).await
        }
        (Method::POST, ["secrets", selector, "update"]) => {
            let old: Secret = current(session, selector, query).await?;
            store_secret(session, ValueRequest::secret(&body)?, Some(old)).await?;
            updated()
        }
        (Method::POST, ["configs", selector, "update"]) => {
            let old: Config = current(session, selector, query).await?;
            store_config(session, ValueRequest::config(&body)?, Some(old)).await?;
            updated()
        }
        (Method::POST, ["nodes", selector, "update"]) => {
            let node: Node = current(session, selector, query).await?;
            update_node(session, &node, &body).await
        }
        (Method::POST, ["networks", "prune"]) => remove::prune(session, Kind::Network, query).await,
        (Method::POST, ["volumes", "prune"]) => remove::prune(session, Kind::Volume, query).await,
        (Method::DELETE, [kind, selector]) => Box::pin(remove::remove(session, kind, selector, query)).await,
        _ => {
            let message = format!(
                "{path} is not supported: only services, secrets, configs, networks, volumes and nodes \
                 can be changed; use the bulkhead command for the cluster itself and for containers"
            );
            Err(ApiError::NotImplemented(message))
        }
    }
}

async fn create(session: &DockerClientSession, kind: &str, body: &Value) -> HandlerResult {
    match kind {
        "services" => Box::pin(service::create(session, body)).await,
        "secrets" => created(&store_secret(session, ValueRequest::secret(body)?, None).await?),
        "configs" => created(&store_config(session, ValueRequest::config(body)?, None).await?),
        "networks" => create_network(session, body).await,
        _ => create_volume(session, body).await,
    }
}

/// Returns the object that a request updates, if it still has the version that the client has read. The
/// manager checks that version again when it commits the update.
async fn current<T: StateObject + Default>(
    session: &DockerClientSession,
    selector: &str,
    query: &QueryParameters,
) -> Result<T, ApiError> {
    query.allow(&["version"])?;
    let object: T = session
        .get(inspect(session, T::KIND, selector).await?.id())
        .await?;
    if object.version() != query.number("version")? {
        return Err(ApiError::OutOfSequence(format!(
            "the {} has changed",
            T::ABOUT.noun
        )));
    }
    Ok(object)
}

fn check_same_name(body: &ValueRequest, old: Option<&str>) -> Result<(), ApiError> {
    match old.filter(|old| *old != body.name) {
        Some(old) => Err(ApiError::field(
            "Name",
            format!("expected {old}, which cannot be renamed"),
        )),
        None => Ok(()),
    }
}

/// Creates or updates a secret. Unlike Docker, Bulkhead accepts a new value for an existing secret, and
/// replaces the tasks that use the secret.
async fn store_secret(
    session: &DockerClientSession,
    body: ValueRequest,
    old: Option<Secret>,
) -> Result<IdResponse, ApiError> {
    check_same_name(&body, old.as_ref().map(|old| old.name.as_str()))?;
    let request = CreateSecretRequest {
        request_id: text::new_id().to_vec(),
        secret_id: text::new_id().to_vec(),
        name: body.name,
        labels: body.labels,
        stack: body.stack,
        replace: old.is_some(),
        version: old.as_ref().map(StateObject::version),
        keep_value: body.data.is_none(),
        value: body.data.map(|data| data.to_vec()).unwrap_or_default(),
    };
    let id = secret::send(&mut *session.connection.lock().await, request)
        .await
        .map_err(api_error)?;
    Ok(IdResponse { id: text::id(&id) })
}

async fn store_config(
    session: &DockerClientSession,
    body: ValueRequest,
    old: Option<Config>,
) -> Result<IdResponse, ApiError> {
    check_same_name(&body, old.as_ref().map(|old| old.name.as_str()))?;
    let (value, template) = match (body.data, &old) {
        (Some(data), _) => (data.to_vec(), body.is_template),
        (None, Some(old)) => (old.value.clone(), body.is_template || old.template),
        (None, None) => return Err(ApiError::field("Data", "expected a value")),
    };
    let request = CreateConfigRequest {
        name: body.name,
        labels: body.labels,
        stack: body.stack,
        value,
        template,
        replace: old.is_some(),
        version: old.as_ref().map(StateObject::version),
        ..Default::default()
    };
    let id = config::store(&mut *session.connection.lock().await, request)
        .await
        .map_err(api_error)?;
    Ok(IdResponse { id: text::id(&id) })
}

async fn create_network(session: &DockerClientSession, body: &Value) -> HandlerResult {
    let mut network = request::network(body)?;
    network.id = text::new_id().to_vec();
    let id = session
        .connection
        .lock()
        .await
        .create(network)
        .await
        .map_err(api_error)?;
    created(&NetworkCreateResponse {
        id: text::id(&id),
        warning: String::new(),
    })
}

/// Creates a volume. As in Docker, it may exist already.
async fn create_volume(session: &DockerClientSession, body: &Value) -> HandlerResult {
    let mut request = request::volume(body)?;
    (request.request_id, request.volume_id) = (text::new_id().to_vec(), text::new_id().to_vec());
    if request.name.is_empty() {
        request.name = format!("volume-{}", text::id(&text::new_id()));
        request.labels.push(Label {
            key: ANONYMOUS_LABEL.to_owned(),
            value: String::new(),
        });
    }
    let mut connection = session.connection.lock().await;
    let subject = format!("volume {}", request.name);
    match connection
        .change(&subject, request.clone(), Control::create_volume)
        .await
    {
        Err(error) if error.code() != Code::NameTaken => return Err(api_error(error)),
        _ => {}
    }
    let volume: Volume = connection.get(&request.name).await.map_err(api_error)?;
    let has_labels = request.labels.iter().all(|label| volume.labels.contains(label))
        && (request.stack.is_empty() || request.stack == volume.stack);
    if volume.removing || !has_labels {
        return Err(ApiError::Conflict(format!(
            "{subject} exists with other Labels, or is being removed"
        )));
    }
    created(&view::volume(&volume))
}

async fn update_node(session: &DockerClientSession, node: &Node, body: &Value) -> HandlerResult {
    let mut request = request::node_update(body, node)?;
    request.request_id = text::new_id().to_vec();
    request.version = Some(node.version());
    let mut connection = session.connection.lock().await;
    let subject = format!("node {}", node.name);
    connection
        .change(&subject, request, Control::update_node)
        .await
        .map_err(api_error)?;
    updated()
}
