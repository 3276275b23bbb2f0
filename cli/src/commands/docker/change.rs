//! Handlers for the Docker API requests that change the cluster. They are served only with `--allow-changes`.

use bulkhead_client::connection::{ApiConnection, Control, removal};
use bulkhead_client::volume::anonymous;
use bulkhead_compose::value::pull_policy::PullPolicy;
use bulkhead_docker_api::request::{
    self, ConfigSpec, NameAndLabels, NetworkCreateRequest, NodeSpec, SecretSpec, VolumeCreateOptions,
};
use bulkhead_docker_api::response::{
    IdResponse, NetworkCreateResponse, ServiceCreateResponse, ServiceUpdateResponse,
};
use bulkhead_docker_api::translate::TranslatedServiceSpec;
use bulkhead_docker_api::view::{self, NoReachableAddresses};
use bulkhead_docker_api::{
    ApiError, Body, ClusterStateReader as _, QueryParameters, STACK_LABEL, json_body, kind_for_segment,
    path_segments, url_decode,
};
use bulkhead_proto::limits;
use bulkhead_proto::object::{StateObject as _, rollback_target};
use bulkhead_proto::spec::with_task_template;
use bulkhead_proto::wire::{
    Config, CreateConfigRequest, CreateVolumeRequest, DeployStackRequest, Image, Kind, Network, Node,
    RemoveRequest, Secret, Service, ServiceSpec, UpdateNodeRequest, UpdateServiceRequest, Volume,
};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use serde::Serialize;
use serde_json::Value;

use super::DockerClientSession;
use super::api_error;
use super::spec::{pin_digest, translator};
use crate::commands::{config, image, secret, service};
use crate::error::{CliError, Code};
use crate::output::text;

/// Maximum number of times that the CLI polls while it waits for services to be removed. The polls last long
/// enough for tasks that use their whole stop grace period.
const MAX_REMOVAL_POLLS: u32 = 100;

type HandlerResult = Result<(StatusCode, Body), ApiError>;

fn created(body: &impl Serialize) -> HandlerResult {
    Ok((StatusCode::CREATED, json_body(body)))
}

fn no_content() -> HandlerResult {
    Ok((StatusCode::NO_CONTENT, Empty::new().boxed_unsync()))
}

fn bad_request(message: impl Into<String>) -> ApiError {
    ApiError::BadRequest(message.into())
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
        .map_err(|error| bad_request(error.to_string()))?
        .to_bytes();
    let body: Value = match body.is_empty() {
        true => Value::Null,
        false => serde_json::from_slice(&body)
            .map_err(|error| bad_request(format!("the request is not valid JSON: {error}")))?,
    };
    match (method, &path_segments(path)[..]) {
        (Method::POST, ["services", "create"]) => Box::pin(create_service(session, &body)).await,
        (Method::POST, ["services", service, "update"]) => {
            Box::pin(update_service(session, service, &body, query)).await
        }
        (Method::POST, ["secrets", "create"]) => store_secret(session, &request::parse(&body), None).await,
        (Method::POST, ["secrets", secret, "update"]) => {
            store_secret(session, &request::parse(&body), Some(secret)).await
        }
        (Method::POST, ["configs", "create"]) => store_config(session, &request::parse(&body), None).await,
        (Method::POST, ["configs", config, "update"]) => {
            store_config(session, &request::parse(&body), Some(config)).await
        }
        (Method::POST, ["networks", "create"]) => create_network(session, &request::parse(&body)).await,
        (Method::POST, ["volumes", "create"]) => create_volume(session, &request::parse(&body)).await,
        (Method::POST, ["nodes", node, "update"]) => update_node(session, node, &request::parse(&body)).await,
        (Method::DELETE, [kind, selector]) => remove(session, kind, selector, query).await,
        _ => {
            let message = format!(
                "{path} is not supported: only services, secrets, configs, networks, volumes and nodes \
                 can be changed; use the bulkhead command for the cluster itself and for containers"
            );
            Err(ApiError::NotImplemented(message))
        }
    }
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
        return Err(bad_request(format!(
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

async fn create_service(session: &DockerClientSession, body: &Value) -> HandlerResult {
    let networks = session.list(Kind::Network).await?;
    let TranslatedServiceSpec {
        mut spec,
        mut warnings,
    } = translator(&networks).translate(body)?;
    let mut connection = session.connection.lock().await;
    Box::pin(resolve_image(&mut connection, &mut spec)).await?;
    let kept = Box::pin(anonymous::keep(&mut connection, &mut spec, None)).await;
    kept.map_err(api_error)?;
    warnings.extend(anonymous::notes(&spec));
    let id = match spec.stack.is_empty() {
        true => {
            service::send_create(&mut connection, &spec)
                .await
                .map_err(api_error)?
                .id
        }
        // Create a stack's service the way 'bulkhead stack deploy' does, so that all clients see it as part
        // of the stack.
        false => {
            let name = spec.name.clone();
            let target = format!("service {}", spec.name);
            if connection.one(Service::ABOUT, &name).await.is_ok() {
                return Err(ApiError::Conflict(format!("service {name} already exists")));
            }
            let request = DeployStackRequest {
                request_id: text::new_id().to_vec(),
                stack: spec.stack.clone(),
                services: vec![spec],
                ..Default::default()
            };
            connection
                .change(&target, request, Control::deploy_stack)
                .await
                .map_err(api_error)?;
            connection.get::<Service>(&name).await.map_err(api_error)?.id
        }
    };
    created(&ServiceCreateResponse {
        id: text::id(&id),
        warnings,
    })
}

async fn update_service(
    session: &DockerClientSession,
    selector: &str,
    body: &Value,
    query: &QueryParameters,
) -> HandlerResult {
    let networks = session.list(Kind::Network).await?;
    let mut connection = session.connection.lock().await;
    let summary = connection
        .one(Service::ABOUT, &url_decode(selector))
        .await
        .map_err(api_error)?;
    let service = summary.of::<Service>().cloned().unwrap_or_default();
    let current = service::newest(&service);
    let is_rollback = query.option("rollback") == "previous";
    let TranslatedServiceSpec { mut spec, warnings } = if is_rollback {
        let previous = rollback_target(&service).and_then(|version| version.spec.as_ref());
        let previous =
            previous.ok_or_else(|| bad_request("the service has no previous spec to roll back to"))?;
        let spec = with_task_template(&current, previous);
        let warnings = Vec::new();
        TranslatedServiceSpec { spec, warnings }
    } else {
        let secrets: Vec<Secret> = connection.all().await.map_err(api_error)?;
        let mut reported = view::service(&summary, &NoReachableAddresses).spec;
        view::name_secrets(&mut reported, &secrets);
        translator(&networks).translate_update(&current, &reported, body)?
    };
    if spec.image_id.is_empty() {
        Box::pin(resolve_image(&mut connection, &mut spec)).await?;
    }
    if !is_rollback {
        let kept = Box::pin(anonymous::keep(&mut connection, &mut spec, Some(&current))).await;
        kept.map_err(api_error)?;
    }
    let version = query.option("version").parse();
    let request = UpdateServiceRequest {
        request_id: text::new_id().to_vec(),
        selector: text::id(&service.id),
        spec: Some(spec),
        version: version.map_err(|_| bad_request("the parameter 'version' is missing"))?,
        raise_version: false,
    };
    let target = format!("service {}", current.name);
    connection
        .change(&target, request, Control::update_service)
        .await
        .map_err(api_error)?;
    Ok((StatusCode::OK, json_body(&ServiceUpdateResponse { warnings })))
}

/// Returns the name under which to store a secret or config. `found` is the result of looking up the object.
///
/// For an update (`existing` is set), the object must exist. For a creation, the name must be unused.
fn resolve_store_name(
    annotations: &NameAndLabels,
    existing: Option<&str>,
    found: Result<String, CliError>,
) -> Result<String, ApiError> {
    match (found, existing) {
        (Ok(found), Some(_)) if annotations.name().is_ok_and(|name| name != found) => Err(bad_request(
            format!("{found} cannot be renamed; create another one"),
        )),
        (Ok(found), Some(_)) => Ok(found),
        (Ok(found), None) => Err(ApiError::Conflict(format!("{found} already exists"))),
        (Err(error), Some(_)) => Err(api_error(error)),
        (Err(_), None) => annotations.name().map(str::to_owned),
    }
}

fn store_response(id: &[u8], existing: Option<&str>) -> HandlerResult {
    match existing {
        Some(_) => Ok((StatusCode::OK, json_body(&Value::Null))),
        None => created(&IdResponse { id: text::id(id) }),
    }
}

/// Creates or updates a secret. Unlike Docker, Bulkhead accepts a new value for an existing secret, and
/// replaces the tasks that use the secret.
async fn store_secret(
    session: &DockerClientSession,
    body: &SecretSpec,
    existing: Option<&str>,
) -> HandlerResult {
    if existing.is_some() && body.data.is_absent() {
        let message = "a secret's value cannot be read back: to change its labels, send the value as well";
        return Err(bad_request(message));
    }
    let value = body.value()?;
    let mut connection = session.connection.lock().await;
    let found: Result<Secret, CliError> = connection
        .get(existing.map_or_else(|| body.annotations.name(), Ok)?)
        .await;
    let name = resolve_store_name(&body.annotations, existing, found.map(|secret| secret.name))?;
    let labels = body.annotations.labels();
    let id = secret::store(&mut connection, (&name, &labels), &value, existing.is_some()).await;
    store_response(&id.map_err(api_error)?, existing)
}

async fn store_config(
    session: &DockerClientSession,
    body: &ConfigSpec,
    existing: Option<&str>,
) -> HandlerResult {
    let mut connection = session.connection.lock().await;
    let found: Result<Config, CliError> = connection
        .get(&url_decode(existing.map_or_else(|| body.annotations.name(), Ok)?))
        .await;
    let request = CreateConfigRequest {
        value: match (&found, body.data.is_absent()) {
            (Ok(found), true) => found.value.clone(),
            _ => body.data.decode()?.to_vec(),
        },
        name: resolve_store_name(&body.annotations, existing, found.map(|config| config.name))?,
        labels: body.annotations.labels(),
        template: body.is_template()?,
        replace: existing.is_some(),
        ..Default::default()
    };
    store_response(
        &config::store(&mut connection, request).await.map_err(api_error)?,
        existing,
    )
}

async fn create_network(session: &DockerClientSession, body: &NetworkCreateRequest) -> HandlerResult {
    let mut labels = body.annotations.labels();
    let stack_label = labels.iter().position(|label| label.key == STACK_LABEL);
    let stack = stack_label
        .map(|index| labels.remove(index).value)
        .unwrap_or_default();
    let network = Network {
        id: text::new_id().to_vec(),
        name: body.annotations.name()?.to_owned(),
        labels,
        stack,
        ..Default::default()
    };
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

async fn create_volume(session: &DockerClientSession, body: &VolumeCreateOptions) -> HandlerResult {
    let request = CreateVolumeRequest {
        request_id: text::new_id().to_vec(),
        volume_id: text::new_id().to_vec(),
        name: body.annotations.name()?.to_owned(),
        labels: body.annotations.labels(),
        ..Default::default()
    };
    if !body.driver_opts.is_empty() {
        let message = "driver options are not supported: a volume is a directory on one node";
        return Err(bad_request(message));
    }
    let mut connection = session.connection.lock().await;
    let target = format!("volume {}", request.name);
    connection
        .change(&target, request.clone(), Control::create_volume)
        .await
        .map_err(api_error)?;
    let volume: Volume = connection.get(&request.name).await.map_err(api_error)?;
    created(&view::volume(&volume))
}

async fn update_node(session: &DockerClientSession, selector: &str, body: &NodeSpec) -> HandlerResult {
    let mut connection = session.connection.lock().await;
    let node: Node = connection.get(&url_decode(selector)).await.map_err(api_error)?;
    let is_manager = node.role().is_raft_member();
    if body
        .role
        .as_ref()
        .is_some_and(|role| (role == "manager") != is_manager)
    {
        let message = "a worker cannot change its role: only standbys become managers, see 'bulkhead node promote' and \
         'demote'";
        return Err(ApiError::NotImplemented(message.to_owned()));
    }
    let labels = body.annotations.labels();
    let mut removed_keys: Vec<String> = node.labels.into_iter().map(|label| label.key).collect();
    removed_keys.retain(|key| !labels.iter().any(|label| label.key == *key));
    let request = UpdateNodeRequest {
        request_id: text::new_id().to_vec(),
        selector: text::id(&node.id),
        availability: body.availability().into(),
        label_rm: removed_keys,
        label_add: labels,
        ..Default::default()
    };
    let target = format!("node {}", node.name);
    connection
        .change(&target, request, Control::update_node)
        .await
        .map_err(api_error)?;
    Ok((StatusCode::OK, json_body(&Value::Null)))
}

async fn remove(
    session: &DockerClientSession,
    kind: &str,
    selector: &str,
    query: &QueryParameters,
) -> HandlerResult {
    let Some(object_kind) = kind_for_segment(kind).filter(|kind| *kind != Kind::Task) else {
        let message = format!("{kind} cannot be removed through this API");
        return Err(ApiError::NotImplemented(message));
    };
    let mut connection = session.connection.lock().await;
    if matches!(object_kind, Kind::Network | Kind::Secret | Kind::Config) {
        wait_for_service_removals(&mut connection)
            .await
            .map_err(api_error)?;
    }
    let request = RemoveRequest {
        selector: url_decode(selector),
        // Docker ignores this parameter for a service, so a client that sets it expects the whole stop grace period.
        force: query.is_enabled("force") && object_kind != Kind::Service,
        ..removal(object_kind, &[])
    };
    let target = format!("{} {}", kind.trim_end_matches('s'), request.selector);
    match connection.remove(&target, request).await {
        // A stack's network is removed with its last service, which may have happened already.
        Err(error) if error.code() == Code::NotFound && object_kind == Kind::Network => no_content(),
        Err(error) => Err(api_error(error)),
        Ok(_) => no_content(),
    }
}

/// Waits for pending service removals. `docker stack rm` removes a stack's networks, secrets and configs right
/// after its services, but a service uses them until its last task has stopped.
async fn wait_for_service_removals(connection: &mut ApiConnection) -> Result<(), CliError> {
    for _ in 0..MAX_REMOVAL_POLLS {
        let services: Vec<Service> = connection.all().await?;
        if !services.iter().any(|service| service.removing) {
            break;
        }
        tokio::time::sleep(crate::client::wait::POLL_INTERVAL).await;
    }
    Ok(())
}
