//! The requests of Docker's API that change the cluster. They are served only with `--allow-changes`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bulkhead_docker::{Body, Cluster as _, Failure, Query, listed, parts, plain, text as json_text, view};
use bulkhead_proto::limits;
use bulkhead_proto::object::{Stored as _, before, with_tasks_of};
use bulkhead_proto::wire::{
    Availability, Config, CreateConfigRequest, CreateVolumeRequest, DeployStackRequest, Kind, Label, Network,
    Node, RemoveRequest, Secret, Service, UpdateNodeRequest, UpdateServiceRequest, Volume,
};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::Operator;
use super::spec::{self, Described};
use crate::connection::{Connection, Control, removal};
use crate::output::text;
use crate::refusal::{Code, Refusal};
use crate::{config, image, secret, service};

type Done = Result<(StatusCode, Body), Failure>;

fn created(answer: &Value) -> Done {
    Ok((StatusCode::CREATED, json_text(answer)))
}

fn nothing() -> Done {
    Ok((StatusCode::NO_CONTENT, Empty::new().boxed_unsync()))
}

fn bad(why: impl Into<String>) -> Failure {
    (StatusCode::BAD_REQUEST, why.into())
}

/// Does what a request asks for.
pub(super) async fn change(
    operator: &Operator,
    request: Request<Incoming>,
    path: &str,
    query: &Query,
) -> Done {
    let method = request.method().clone();
    let body = Limited::new(request.into_body(), limits::MESSAGE_BYTES).collect();
    let body = body.await.map_err(|error| bad(error.to_string()))?.to_bytes();
    let body: Value = match body.is_empty() {
        true => Value::Null,
        false => serde_json::from_slice(&body)
            .map_err(|error| bad(format!("the request is not valid JSON: {error}")))?,
    };
    match (method, &parts(path)[..]) {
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
                "{path} is not supported here: services, secrets, configs, networks, volumes and nodes are changed; for the cluster itself and for containers there is the bulkhead command"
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

fn name(of: &Value) -> Result<&str, Failure> {
    let name = of["Name"].as_str().filter(|it| !it.is_empty());
    name.ok_or_else(|| bad("it has no Name"))
}

async fn create_service(operator: &Operator, body: &Value) -> Done {
    let networks = operator.list(Kind::Network).await?;
    let Described { spec, notes } = spec::read(body, &networks).map_err(bad)?;
    let mut connection = operator.connection.lock().await;
    image::provide_silently(&mut connection, &spec.image_name).await?;
    let id = match spec.stack.is_empty() {
        true => service::send_new(&mut connection, &spec).await?,
        // A service of a stack comes about as 'bulkhead stack deploy' makes it, so that it is one for everybody.
        false => {
            let name = spec.name.clone();
            let place = format!("service {}", spec.name);
            if connection.one(Service::ABOUT, &name).await.is_ok() {
                return Err((StatusCode::CONFLICT, format!("there is a service {name} already")));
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

async fn update_service(operator: &Operator, selector: &str, body: &Value, query: &Query) -> Done {
    let networks = operator.list(Kind::Network).await?;
    let mut connection = operator.connection.lock().await;
    let summary = connection.one(Service::ABOUT, &plain(selector)).await?;
    let service = summary.of::<Service>().cloned().unwrap_or_default();
    let current = service::newest(&service);
    let Described { spec, notes } = if query.option("rollback") == "previous" {
        let older = before(&service).and_then(|it| it.spec.as_ref());
        let older = older.ok_or_else(|| bad("the service has no older spec to go back to"))?;
        let spec = with_tasks_of(&current, older);
        let notes = Vec::new();
        Described { spec, notes }
    } else {
        let shown = view::service(&summary, &());
        spec::changed(&current, &shown["Spec"], body, &networks).map_err(bad)?
    };
    if spec.image_name != current.image_name {
        image::provide_silently(&mut connection, &spec.image_name).await?;
    }
    let version = query.option("version").parse();
    let request = UpdateServiceRequest {
        request_id: text::new_id().to_vec(),
        selector: text::id(&service.id),
        spec: Some(spec),
        version: version.map_err(|_| bad("the parameter 'version' is missing"))?,
    };
    let place = format!("service {}", current.name);
    connection
        .change(&place, request, Control::update_service)
        .await?;
    Ok((StatusCode::OK, json_text(&json!({ "Warnings": notes }))))
}

/// The name under which a value is stored: that of the one that is `there`, or a new one.
fn to_store(body: &Value, there: Option<&str>, found: Result<String, Refusal>) -> Result<String, Failure> {
    match (found, there) {
        (Ok(found), Some(_)) => Ok(found),
        (Ok(found), None) => Err((
            StatusCode::CONFLICT,
            format!("there is one called {found} already"),
        )),
        (Err(refusal), Some(_)) => Err(refusal.into()),
        (Err(_), None) => name(body).map(str::to_owned),
    }
}

fn stored(id: &[u8], there: Option<&str>) -> Done {
    match there {
        Some(_) => Ok((StatusCode::OK, json_text(&Value::Null))),
        None => created(&json!({ "ID": text::id(id) })),
    }
}

fn data(body: &Value) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let data = STANDARD.decode(body["Data"].as_str().unwrap_or_default());
    data.map(Zeroizing::new).map_err(|_| bad("Data is not base64"))
}

/// Another value for a secret that is there replaces the tasks that use it, where Docker would refuse it.
async fn store_secret(operator: &Operator, body: &Value, there: Option<&str>) -> Done {
    if there.is_some() && body["Data"].is_null() {
        let why = "nobody can read a secret's value: to change its labels, send the value as well";
        return Err(bad(why));
    }
    let value = data(body)?;
    let mut connection = operator.connection.lock().await;
    let found: Result<Secret, Refusal> = connection.get(there.map_or_else(|| name(body), Ok)?).await;
    let name = to_store(body, there, found.map(|it| it.name))?;
    let labels = labels(body);
    let id = secret::store(&mut connection, (&name, &labels), &value, there.is_some()).await;
    stored(&id?, there)
}

async fn store_config(operator: &Operator, body: &Value, there: Option<&str>) -> Done {
    let mut connection = operator.connection.lock().await;
    let found: Result<Config, Refusal> = connection
        .get(&plain(there.map_or_else(|| name(body), Ok)?))
        .await;
    let request = CreateConfigRequest {
        value: match (&found, body["Data"].is_null()) {
            (Ok(found), true) => found.value.clone(),
            _ => data(body)?.to_vec(),
        },
        name: to_store(body, there, found.map(|it| it.name))?,
        labels: labels(body),
        template: body["Templating"]["Name"] == "golang",
        replace: there.is_some(),
        ..Default::default()
    };
    stored(&config::store(&mut connection, request).await?, there)
}

async fn create_network(operator: &Operator, body: &Value) -> Done {
    let stack = body["Labels"][view::STACK].as_str().unwrap_or_default();
    let mut labels = labels(body);
    labels.retain(|it| it.key != view::STACK);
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

async fn create_volume(operator: &Operator, body: &Value) -> Done {
    let request = CreateVolumeRequest {
        request_id: text::new_id().to_vec(),
        volume_id: text::new_id().to_vec(),
        name: name(body)?.to_owned(),
        labels: labels(body),
        ..Default::default()
    };
    if body["DriverOpts"].as_object().is_some_and(|it| !it.is_empty()) {
        let why = "a volume takes no driver options: it is a folder on one node";
        return Err(bad(why));
    }
    let mut connection = operator.connection.lock().await;
    let place = format!("volume {}", request.name);
    connection
        .change(&place, request.clone(), Control::create_volume)
        .await?;
    let made: Volume = connection.get(&request.name).await?;
    created(&view::volume(&made))
}

async fn update_node(operator: &Operator, selector: &str, body: &Value) -> Done {
    let mut connection = operator.connection.lock().await;
    let node: Node = connection.get(&plain(selector)).await?;
    let is_manager = node.role() == bulkhead_proto::wire::Role::Manager;
    if body["Role"].is_string() && (body["Role"] == "manager") != is_manager {
        let why = "a worker cannot change its role: managers come from standbys, see 'bulkhead node promote' and 'demote'";
        return Err((StatusCode::NOT_IMPLEMENTED, why.to_owned()));
    }
    let wanted = labels(body);
    let mut gone: Vec<String> = node.labels.into_iter().map(|it| it.key).collect();
    gone.retain(|key| !wanted.iter().any(|it| it.key == *key));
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

async fn remove(operator: &Operator, kind: &str, selector: &str, query: &Query) -> Done {
    let Some(listed) = listed(kind).filter(|it| *it != Kind::Task) else {
        let why = format!("{kind} cannot be removed here");
        return Err((StatusCode::NOT_IMPLEMENTED, why));
    };
    let mut connection = operator.connection.lock().await;
    if matches!(listed, Kind::Network | Kind::Secret | Kind::Config) {
        leave(&mut connection).await?;
    }
    let request = RemoveRequest {
        selector: plain(selector),
        force: query.is_on("force"),
        ..removal(listed, &[])
    };
    let place = format!("{} {}", kind.trim_end_matches('s'), request.selector);
    match connection.remove(&place, request).await {
        // A stack's network goes with its last service, which may have been quicker.
        Err(refusal) if refusal.code() == Code::NotFound && listed == Kind::Network => nothing(),
        Err(refusal) => Err(refusal.into()),
        Ok(_) => nothing(),
    }
}

/// Waits for services that were asked to go: until then they have their networks and secrets, which clients remove right after them.
async fn leave(connection: &mut Connection) -> Result<(), Refusal> {
    for _ in 0..LEAVING {
        let all: Vec<Service> = connection.all().await?;
        if !all.iter().any(|it| it.removing) {
            break;
        }
        tokio::time::sleep(crate::wait::POLL).await;
    }
    Ok(())
}

/// Looks at services that go, for one that takes as long as it may to stop.
const LEAVING: u32 = 100;
