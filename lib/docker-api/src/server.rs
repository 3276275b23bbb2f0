//! The HTTP server, and the handler for the `GET` requests that list and inspect objects.

use std::convert::Infallible;

use bulkhead_proto::object::{KINDS, noun, plural};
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
use crate::filter::list_filtered;
use crate::object::{DockerObject, find_by_selector};
use crate::query::{QueryParameters, url_decode};
use crate::response::{ErrorResponse, SystemInfo, VolumeListResponse};
use crate::{API_VERSION, service, view};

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
        [endpoint @ ("version" | "info" | "swarm")] => {
            query.allow(&[])?;
            Ok(match endpoint {
                "version" => json_body(&view::version()),
                "info" => json_body(&cluster.info().await?),
                _ => json_body(&cluster.info().await?.swarm.cluster),
            })
        }
        ["images", "json"] => list(cluster, Kind::Image, query).await,
        [kind] => list(cluster, kind_of(kind)?, query).await,
        [kind, selector] => show(cluster, kind_of(kind)?, selector, query).await,
        _ => Err(not_implemented(path)),
    }
}

async fn list(
    cluster: &impl ClusterStateReader,
    kind: Kind,
    query: &QueryParameters,
) -> Result<Body, ApiError> {
    query.allow(match kind {
        Kind::Service => &["filters", "status"],
        // There are no intermediate images, and digests are always listed.
        Kind::Image => &["filters", "all", "digests", "only_ids"],
        _ => &["filters"],
    })?;
    query.require_disabled("only_ids")?;
    let mut objects = list_filtered(cluster, kind, query).await?;
    objects.iter_mut().for_each(|object| apply_options(object, query));
    Ok(match kind {
        Kind::Volume => json_body(&VolumeListResponse {
            volumes: objects,
            warnings: Vec::new(),
        }),
        _ => json_body(&objects),
    })
}

async fn show(
    cluster: &impl ClusterStateReader,
    kind: Kind,
    selector: &str,
    query: &QueryParameters,
) -> Result<Body, ApiError> {
    query.allow(match kind {
        Kind::Service => &["insertDefaults"],
        Kind::Network => &["scope", "verbose"],
        _ => &[],
    })?;
    query.require_disabled("verbose")?;
    if !matches!(query.option("scope"), "" | "swarm") {
        return Err(not_found(kind, selector));
    }
    let mut object = inspect(cluster, kind, selector).await?;
    apply_options(&mut object, query);
    Ok(json_body(&object))
}

fn apply_options(object: &mut DockerObject, query: &QueryParameters) {
    let DockerObject::Service(listed) = object else {
        return;
    };
    listed.service_status.take_if(|_| !query.is_enabled("status"));
    if query.is_enabled("insertDefaults") {
        service::insert_defaults(&mut listed.spec);
    }
}

/// Returns the object that a URL-encoded path segment selects by its ID, its name or a unique prefix of its ID.
pub async fn inspect(
    cluster: &impl ClusterStateReader,
    kind: Kind,
    segment: &str,
) -> Result<DockerObject, ApiError> {
    let (objects, selector) = (cluster.list(kind).await?, url_decode(segment));
    find_by_selector(&objects, &selector)
        .cloned()
        .ok_or_else(|| not_found(kind, &selector))
}

pub(crate) fn not_found(kind: Kind, selector: &str) -> ApiError {
    ApiError::NotFound(format!("no such {}: {selector:.80}", noun(kind)))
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
