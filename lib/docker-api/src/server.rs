//! The HTTP server, and the handler for the `GET` requests that list and inspect objects.

use std::convert::Infallible;

use bulkhead_proto::object::{KINDS, plural};
use bulkhead_proto::wire::Kind;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde::Serialize;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::error::ApiError;
use crate::object::{DockerObject, find_by_selector};
use crate::query::{QueryParameters, url_decode};
use crate::response::{ErrorResponse, SwarmTask, SystemInfo, VolumeListResponse};
use crate::{API_VERSION, view};

/// The body of an HTTP response.
pub type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Returns the kind of object that a path segment such as `services` lists.
pub fn kind_for_segment(segment: &str) -> Option<Kind> {
    let kind = KINDS.iter().find(|entry| plural(entry.noun) == segment)?.kind;
    let is_swarm_object = matches!(kind, Kind::Service | Kind::Task | Kind::Node | Kind::Network);
    let is_listed =
        is_swarm_object || matches!(kind, Kind::Secret | Kind::Config | Kind::Volume | Kind::Image);
    is_listed.then_some(kind)
}

/// The source of the cluster objects that the API serves.
pub trait ClusterStateReader {
    /// Returns all objects of a kind, converted with [`view::object`].
    fn list(&self, kind: Kind) -> impl Future<Output = Result<Vec<DockerObject>, ApiError>>;

    /// Returns the cluster summary, built with [`view::info`].
    fn info(&self) -> impl Future<Output = Result<SystemInfo, ApiError>>;
}

/// Splits a path into segments, without the version prefix that many clients add.
pub fn path_segments(path: &str) -> Vec<&str> {
    let mut segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    if segments.first().is_some_and(|first| first.starts_with("v1.")) {
        segments.remove(0);
    }
    segments
}

/// Handles a `GET` request that lists or inspects objects, or asks for the version or the cluster summary.
pub async fn handle_get(
    cluster: &impl ClusterStateReader,
    path: &str,
    query: &QueryParameters,
) -> Result<Body, ApiError> {
    let kind_of = |segment| kind_for_segment(segment).ok_or_else(|| not_implemented(path));
    match path_segments(path)[..] {
        ["version"] => Ok(json_body(&view::version())),
        ["info"] => Ok(json_body(&cluster.info().await?)),
        ["images", "json"] => Ok(json_body(&list_filtered(cluster, Kind::Image, query).await?)),
        ["volumes"] => {
            let volumes = list_filtered(cluster, Kind::Volume, query).await?;
            Ok(json_body(&VolumeListResponse {
                volumes: volumes
                    .iter()
                    .filter_map(DockerObject::as_volume)
                    .cloned()
                    .collect(),
                warnings: Vec::new(),
            }))
        }
        [kind] => Ok(json_body(&list_filtered(cluster, kind_of(kind)?, query).await?)),
        [kind, selector] => {
            let objects = cluster.list(kind_of(kind)?).await?;
            find_by_selector(&objects, selector)
                .map(json_body)
                .ok_or_else(|| {
                    ApiError::NotFound(format!(
                        "no such {}: {}",
                        kind.trim_end_matches('s'),
                        url_decode(selector)
                    ))
                })
        }
        _ => Err(not_implemented(path)),
    }
}

async fn list_filtered(
    cluster: &impl ClusterStateReader,
    kind: Kind,
    query: &QueryParameters,
) -> Result<Vec<DockerObject>, ApiError> {
    let mut objects = cluster.list(kind).await?;
    if kind == Kind::Task && query.has_filter("_up-to-date") {
        // The Docker CLI uses this filter to wait for tasks of the newest spec.
        let services = cluster.list(Kind::Service).await?;
        objects.retain(|object| {
            object
                .as_task()
                .is_some_and(|task| is_up_to_date(task, &services))
        });
    }
    objects.retain(|object| query.matches(object));
    Ok(objects)
}

/// Returns whether a task was created from the current spec of its service.
fn is_up_to_date(task: &SwarmTask, services: &[DockerObject]) -> bool {
    services
        .iter()
        .filter_map(DockerObject::as_service)
        .find(|service| service.meta.id == task.service_id)
        .is_some_and(|service| service.spec_version == task.spec_version)
}

fn not_implemented(path: &str) -> ApiError {
    let message = format!(
        "{path} is not supported: the API serves services, tasks, nodes, networks, secrets, configs, \
         volumes, images, events and logs; the cluster has no standalone containers"
    );
    ApiError::NotImplemented(message)
}

/// Serializes a response body as JSON, with the keys of each object in sorted order.
pub fn json_body(response: &impl Serialize) -> Body {
    Full::new(Bytes::from(to_json(response).to_string())).boxed_unsync()
}

pub(crate) fn to_json(response: &impl Serialize) -> Value {
    serde_json::to_value(response).expect("all maps in responses have string keys")
}

/// Serves the requests of one HTTP/1 connection, one at a time, until the client disconnects.
pub async fn serve<C, H, F>(client: C, handler: H)
where
    C: AsyncRead + AsyncWrite + Unpin,
    H: Fn(Request<Incoming>) -> F,
    F: Future<Output = Result<(StatusCode, Body), ApiError>>,
{
    let handler = service_fn(|request: Request<Incoming>| {
        let response = handler(request);
        async {
            let error_response = |error: ApiError| {
                (
                    error.status(),
                    json_body(&ErrorResponse {
                        message: error.to_string(),
                    }),
                )
            };
            let (status, body) = response.await.unwrap_or_else(error_response);
            Response::builder()
                .status(status)
                .header("Api-Version", API_VERSION)
                .header("Ostype", "linux")
                .header("Server", concat!("Bulkhead/", env!("CARGO_PKG_VERSION")))
                .header("Content-Type", "application/json")
                .body(body)
        }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(client), handler);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "client connection closed");
    }
}
