//! Handlers for the Docker API requests that change the cluster. They are served only with `--allow-changes`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bulkhead_docker_api::{
    ApiError, Body, ClusterReader as _, Query, json_body as json_text, kind_for_segment, path_segments,
    url_decode, view,
};
use bulkhead_proto::limits;
use bulkhead_proto::object::{Stored as _, rollback_target, with_task_template};
use bulkhead_proto::wire::{
    Availability, Config, CreateConfigRequest, CreateVolumeRequest, DeployStackRequest, Kind, Label, Network,
    Node, RemoveRequest, Secret, Service, UpdateNodeRequest, UpdateServiceRequest, Volume,
};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::OperatorBackend;
use super::spec::{self, TranslatedSpec};
use crate::client::connection::{Connection, Control, removal};
use crate::commands::{config, image, secret, service};
use crate::error::{CliError, Code};
use crate::output::text;

type HandlerResult = Result<(StatusCode, Body), ApiError>;

fn created(body: &Value) -> HandlerResult {
    Ok((StatusCode::CREATED, json_text(body)))
}

fn no_content() -> HandlerResult {
    Ok((StatusCode::NO_CONTENT, Empty::new().boxed_unsync()))
}

fn bad_request(why: impl Into<String>) -> ApiError {
    (StatusCode::BAD_REQUEST, why.into())
}

/// Routes a mutating request to its handler.
pub(super) async fn change(
    operator: &OperatorBackend,
    request: Request<Incoming>,
    path: &str,
    query: &Query,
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
        (Method::POST, ["services", "create"]) => create_service(operator, &body).await,
        (Method::POST, ["services", service, "update"]) => {
            update_service(operator, service, &body, query).await
        }
        (Method::POST, ["secrets", "create"]) => store_secret(operator, &body, None).await,
        (Method::POST, ["secrets", secret, "update"]) => store_secret(operator, &body, Some(secret)).await,
        (Method::POST, ["configs", "create"]) => store_config(operator, &body, None).await,
        (Method::POST, ["configs", config, "update"]) => store_config(operator, &body, Some(config)).await,
        (Method::POST, ["networks", "create"]) => create_network(operator, &body).await,
        (Method::POST, ["volumes", "create"]) => create_volume(operator, &body).await,
        (Method::POST, ["nodes", node, "update"]) => update_node(operator, node, &body).await,
        (Method::DELETE, [kind, selector]) => remove(operator, kind, selector, query).await,
        _ => {
            let why = format!(
                "{path} is not supported: only services, secrets, configs, networks, volumes and nodes \
                 can be changed; use the bulkhead command for the cluster itself and for containers"
            );
            Err((StatusCode::NOT_IMPLEMENTED, why))
        }
    }
}

fn labels(of: &Value) -> Vec<Label> {
    let all = of["Labels"].as_object().into_iter().flatten();
    let label = |(key, value): (&String, &Value)| Label {
        key: key.clone(),
        value: value.as_str().unwrap_or_default().to_owned(),
    };
    all.map(label).collect()
}

fn name(of: &Value) -> Result<&str, ApiError> {
    let name = of["Name"].as_str().filter(|name| !name.is_empty());
    name.ok_or_else(|| bad_request("the request has no Name"))
}

async fn create_service(operator: &OperatorBackend, body: &Value) -> HandlerResult {
    let networks = operator.list(Kind::Network).await?;
    let TranslatedSpec { spec, notes } = spec::read(body, &networks).map_err(bad_request)?;
    let mut connection = operator.connection.lock().await;
    image::pull_if_missing_quietly(&mut connection, &spec.image_name).await?;
    let id = match spec.stack.is_empty() {
        true => service::send_create(&mut connection, &spec).await?,
        // Create a stack's service the way 'bulkhead stack deploy' does, so that all clients see it as part
        // of the stack.
        false => {
            let name = spec.name.clone();
            let place = format!("service {}", spec.name);
            if connection.one(Service::ABOUT, &name).await.is_ok() {
                return Err((StatusCode::CONFLICT, format!("service {name} already exists")));
            }
            let request = DeployStackRequest {
                request_id: text::new_id().to_vec(),
                stack: spec.stack.clone(),
                services: vec![spec],
                ..Default::default()
            };
            connection.change(&place, request, Control::deploy_stack).await?;
            connection.get::<Service>(&name).await?.id
        }
    };
    created(&json!({ "ID": text::id(&id), "Warnings": notes }))
}

async fn update_service(
    operator: &OperatorBackend,
    selector: &str,
    body: &Value,
    query: &Query,
) -> HandlerResult {
    let networks = operator.list(Kind::Network).await?;
    let mut connection = operator.connection.lock().await;
    let summary = connection.one(Service::ABOUT, &url_decode(selector)).await?;
    let service = summary.of::<Service>().cloned().unwrap_or_default();
    let current = service::newest(&service);
    let TranslatedSpec { spec, notes } = if query.option("rollback") == "previous" {
        let older = rollback_target(&service).and_then(|version| version.spec.as_ref());
        let older = older.ok_or_else(|| bad_request("the service has no previous spec to roll back to"))?;
        let spec = with_task_template(&current, older);
        let notes = Vec::new();
        TranslatedSpec { spec, notes }
    } else {
        let shown = view::service(&summary, &());
        spec::apply_changes(&current, &shown["Spec"], body, &networks).map_err(bad_request)?
    };
    if spec.image_name != current.image_name {
        image::pull_if_missing_quietly(&mut connection, &spec.image_name).await?;
    }
    let version = query.option("version").parse();
    let request = UpdateServiceRequest {
        request_id: text::new_id().to_vec(),
        selector: text::id(&service.id),
        spec: Some(spec),
        version: version.map_err(|_| bad_request("the parameter 'version' is missing"))?,
    };
    let place = format!("service {}", current.name);
    connection
        .change(&place, request, Control::update_service)
        .await?;
    Ok((StatusCode::OK, json_text(&json!({ "Warnings": notes }))))
}

/// Returns the name under which to store a value: that of the `existing` object for an update, or the new
/// name for a creation.
fn resolve_store_name(
    body: &Value,
    existing: Option<&str>,
    found: Result<String, CliError>,
) -> Result<String, ApiError> {
    match (found, existing) {
        (Ok(found), Some(_)) => Ok(found),
        (Ok(found), None) => Err((StatusCode::CONFLICT, format!("{found} already exists"))),
        (Err(refusal), Some(_)) => Err(refusal.into()),
        (Err(_), None) => name(body).map(str::to_owned),
    }
}

fn store_response(id: &[u8], existing: Option<&str>) -> HandlerResult {
    match existing {
        Some(_) => Ok((StatusCode::OK, json_text(&Value::Null))),
        None => created(&json!({ "ID": text::id(id) })),
    }
}

fn data(body: &Value) -> Result<Zeroizing<Vec<u8>>, ApiError> {
    let data = STANDARD.decode(body["Data"].as_str().unwrap_or_default());
    data.map(Zeroizing::new)
        .map_err(|_| bad_request("Data is not base64"))
}

/// Creates or updates a secret. A new value for an existing secret replaces the tasks that use it; Docker
/// would reject it.
async fn store_secret(operator: &OperatorBackend, body: &Value, existing: Option<&str>) -> HandlerResult {
    if existing.is_some() && body["Data"].is_null() {
        let why = "a secret's value cannot be read back: to change its labels, send the value as well";
        return Err(bad_request(why));
    }
    let value = data(body)?;
    let mut connection = operator.connection.lock().await;
    let found: Result<Secret, CliError> = connection.get(existing.map_or_else(|| name(body), Ok)?).await;
    let name = resolve_store_name(body, existing, found.map(|secret| secret.name))?;
    let labels = labels(body);
    let id = secret::store(&mut connection, (&name, &labels), &value, existing.is_some()).await;
    store_response(&id?, existing)
}

async fn store_config(operator: &OperatorBackend, body: &Value, existing: Option<&str>) -> HandlerResult {
    let mut connection = operator.connection.lock().await;
    let found: Result<Config, CliError> = connection
        .get(&url_decode(existing.map_or_else(|| name(body), Ok)?))
        .await;
    let request = CreateConfigRequest {
        value: match (&found, body["Data"].is_null()) {
            (Ok(found), true) => found.value.clone(),
            _ => data(body)?.to_vec(),
        },
        name: resolve_store_name(body, existing, found.map(|config| config.name))?,
        labels: labels(body),
        template: body["Templating"]["Name"] == "golang",
        replace: existing.is_some(),
        ..Default::default()
    };
    store_response(&config::store(&mut connection, request).await?, existing)
}

async fn create_network(operator: &OperatorBackend, body: &Value) -> HandlerResult {
    let stack = body["Labels"][view::STACK_LABEL].as_str().unwrap_or_default();
    let mut labels = labels(body);
    labels.retain(|label| label.key != view::STACK_LABEL);
    let network = Network {
        id: text::new_id().to_vec(),
        name: name(body)?.to_owned(),
        labels,
        stack: stack.to_owned(),
        ..Default::default()
    };
    let id = operator.connection.lock().await.create(network).await?;
    created(&json!({ "Id": text::id(&id), "Warning": "" }))
}

async fn create_volume(operator: &OperatorBackend, body: &Value) -> HandlerResult {
    let request = CreateVolumeRequest {
        request_id: text::new_id().to_vec(),
        volume_id: text::new_id().to_vec(),
        name: name(body)?.to_owned(),
        labels: labels(body),
        ..Default::default()
    };
    if body["DriverOpts"]
        .as_object()
        .is_some_and(|options| !options.is_empty())
    {
        let why = "driver options are not supported: a volume is a directory on one node";
        return Err(bad_request(why));
    }
    let mut connection = operator.connection.lock().await;
    let place = format!("volume {}", request.name);
    connection
        .change(&place, request.clone(), Control::create_volume)
        .await?;
    let volume: Volume = connection.get(&request.name).await?;
    created(&view::volume(&volume))
}

async fn update_node(operator: &OperatorBackend, selector: &str, body: &Value) -> HandlerResult {
    let mut connection = operator.connection.lock().await;
    let node: Node = connection.get(&url_decode(selector)).await?;
    let is_manager = node.role().is_raft_member();
    if body["Role"].is_string() && (body["Role"] == "manager") != is_manager {
        let why = "a worker cannot change its role: only standbys become managers, see 'bulkhead node promote' and \
         'demote'";
        return Err((StatusCode::NOT_IMPLEMENTED, why.to_owned()));
    }
    let wanted = labels(body);
    let mut gone: Vec<String> = node.labels.into_iter().map(|label| label.key).collect();
    gone.retain(|key| !wanted.iter().any(|label| label.key == *key));
    let request = UpdateNodeRequest {
        request_id: text::new_id().to_vec(),
        selector: text::id(&node.id),
        availability: match body["Availability"].as_str() {
            Some("active") => Availability::Active,
            Some("pause") => Availability::Pause,
            Some("drain") => Availability::Drain,
            _ => Availability::Unspecified,
        }
        .into(),
        label_rm: gone,
        label_add: wanted,
        ..Default::default()
    };
    let place = format!("node {}", node.name);
    connection.change(&place, request, Control::update_node).await?;
    Ok((StatusCode::OK, json_text(&Value::Null)))
}

async fn remove(operator: &OperatorBackend, kind: &str, selector: &str, query: &Query) -> HandlerResult {
    let Some(listed) = kind_for_segment(kind).filter(|kind| *kind != Kind::Task) else {
        let why = format!("{kind} cannot be removed through this API");
        return Err((StatusCode::NOT_IMPLEMENTED, why));
    };
    let mut connection = operator.connection.lock().await;
    if matches!(listed, Kind::Network | Kind::Secret | Kind::Config) {
        wait_for_service_removals(&mut connection).await?;
    }
    let request = RemoveRequest {
        selector: url_decode(selector),
        force: query.is_on("force"),
        ..removal(listed, &[])
    };
    let place = format!("{} {}", kind.trim_end_matches('s'), request.selector);
    match connection.remove(&place, request).await {
        // A stack's network is removed with its last service, which may have happened already.
        Err(refusal) if refusal.code() == Code::NotFound && listed == Kind::Network => no_content(),
        Err(refusal) => Err(refusal.into()),
        Ok(_) => no_content(),
    }
}

/// Waits for pending service removals. Until they finish, the services hold their networks and secrets, which
/// clients remove next.
async fn wait_for_service_removals(connection: &mut Connection) -> Result<(), CliError> {
    for _ in 0..MAX_REMOVAL_POLLS {
        let all: Vec<Service> = connection.all().await?;
        if !all.iter().any(|service| service.removing) {
            break;
        }
        tokio::time::sleep(crate::client::wait::POLL_INTERVAL).await;
    }
    Ok(())
}

/// Maximum number of polls for pending service removals; enough for a service that uses its whole grace
/// period.
const MAX_REMOVAL_POLLS: u32 = 100;
