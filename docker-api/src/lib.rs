//! The read-only Swarm subset of the Docker Engine API (1.41), served from the managers' object lists. It
//! backs the operator's socket (`bulkhead api docker`) and tasks that have read access to the cluster.
//!
//! This crate changes nothing and sends no requests: a [`ClusterReader`] supplies the lists. A request that
//! cannot be served accurately gets an error that explains why.

mod query;
pub mod view;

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
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};

pub use query::{Query, find_by_selector, url_decode};

/// The Docker Engine API version that responses conform to.
pub const VERSION: &str = "1.41";

/// The body of an HTTP response.
pub type Body = UnsyncBoxBody<Bytes, Infallible>;

/// An error response: the status code, and the message that Docker clients display.
pub type ApiError = (StatusCode, String);

/// Returns the kind of object that a path segment such as `services` lists.
pub fn kind_for_segment(part: &str) -> Option<Kind> {
    let kind = KINDS.iter().find(|entry| plural(entry.noun) == part)?.kind;
    let of_swarm = matches!(kind, Kind::Service | Kind::Task | Kind::Node | Kind::Network);
    let is_listed = of_swarm || matches!(kind, Kind::Secret | Kind::Config | Kind::Volume | Kind::Image);
    is_listed.then_some(kind)
}

/// A source of cluster objects.
pub trait ClusterReader {
    /// Returns all objects of a kind, in the format of [`view`].
    fn list(&self, kind: Kind) -> impl Future<Output = Result<Vec<Value>, ApiError>>;

    /// Returns the cluster summary, in the format of [`view::info`].
    fn info(&self) -> impl Future<Output = Result<Value, ApiError>>;
}

/// Splits a path into segments, without the version prefix that many clients add.
pub fn path_segments(path: &str) -> Vec<&str> {
    let mut parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    if parts.first().is_some_and(|first| first.starts_with("v1.")) {
        parts.remove(0);
    }
    parts
}

/// Handles a GET request.
pub async fn handle_get(cluster: &impl ClusterReader, path: &str, query: &Query) -> Result<Value, ApiError> {
    let kind_of = |part| kind_for_segment(part).ok_or_else(|| not_implemented(path));
    match path_segments(path)[..] {
        ["version"] => Ok(view::version()),
        ["info"] => cluster.info().await,
        ["images", "json"] => list_filtered(cluster, Kind::Image, query).await,
        ["volumes"] => {
            let volumes = list_filtered(cluster, Kind::Volume, query).await?;
            Ok(json!({ "Volumes": volumes, "Warnings": [] }))
        }
        [kind] => list_filtered(cluster, kind_of(kind)?, query).await,
        [kind, selector] => {
            let found = find_by_selector(cluster.list(kind_of(kind)?).await?, selector);
            let message = format!("no such {}: {}", kind.trim_end_matches('s'), url_decode(selector));
            found.ok_or((StatusCode::NOT_FOUND, message))
        }
        _ => Err(not_implemented(path)),
    }
}

async fn list_filtered(cluster: &impl ClusterReader, kind: Kind, query: &Query) -> Result<Value, ApiError> {
    let mut all = cluster.list(kind).await?;
    if kind == Kind::Task && query.has_filter("_up-to-date") {
        // The Docker CLI uses this filter to wait for tasks of the newest spec.
        let services = cluster.list(Kind::Service).await?;
        all.retain(|task| view::is_up_to_date(task, &services));
    }
    Ok(all.into_iter().filter(|object| query.matches(object)).collect())
}

fn not_implemented(path: &str) -> ApiError {
    let message = format!(
        "{path} is not supported: the API serves services, tasks, nodes, networks, secrets, configs, \
         volumes, images, events and logs; the cluster has no standalone containers"
    );
    (StatusCode::NOT_IMPLEMENTED, message)
}

/// Serializes a JSON response body.
pub fn json_body(value: &Value) -> Body {
    Full::new(Bytes::from(value.to_string())).boxed_unsync()
}

/// Serves the requests of one HTTP/1 connection, one at a time, until the client disconnects.
pub async fn serve<C, A, F>(client: C, handler: A)
where
    C: AsyncRead + AsyncWrite + Unpin,
    A: Fn(Request<Incoming>) -> F,
    F: Future<Output = Result<(StatusCode, Body), ApiError>>,
{
    let handler = service_fn(|request: Request<Incoming>| {
        let response = handler(request);
        async {
            let error_response = |(status, why): ApiError| (status, json_body(&json!({ "message": why })));
            let (status, body) = response.await.unwrap_or_else(error_response);
            Response::builder()
                .status(status)
                .header("Api-Version", VERSION)
                .header("Ostype", "linux")
                .header("Server", concat!("Bulkhead/", env!("CARGO_PKG_VERSION")))
                .header("Content-Type", "application/json")
                .body(body)
        }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(client), handler);
    if let Err(error) = served.await {
        tracing::debug!(%error, "client connection closed");
    }
}
