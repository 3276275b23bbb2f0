//! The read-only Swarm part of Docker's API (1.41), answered from the managers' lists of objects. It serves
//! the operator's socket (`bulkhead api docker`), and tasks that may read the cluster.
//!
//! It changes nothing and asks nobody itself: a [`Cluster`] gives the lists. What cannot be answered truly is an error that says why.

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

pub use query::{Query, named, plain};

/// The version of Docker's API whose forms the answers have.
pub const VERSION: &str = "1.41";

/// What an answer is made of.
pub type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Why there is no answer: what Docker's clients show.
pub type Failure = (StatusCode, String);

/// What there is lists of, as paths name them.
pub fn listed(part: &str) -> Option<Kind> {
    let kind = KINDS.iter().find(|it| plural(it.noun) == part)?.kind;
    let of_swarm = matches!(kind, Kind::Service | Kind::Task | Kind::Node | Kind::Network);
    let is_listed = of_swarm || matches!(kind, Kind::Secret | Kind::Config | Kind::Volume | Kind::Image);
    is_listed.then_some(kind)
}

/// Who knows what there is.
pub trait Cluster {
    /// All objects of a kind as [`view`] writes them.
    fn list(&self, kind: Kind) -> impl Future<Output = Result<Vec<Value>, Failure>>;

    /// What [`view::info`] says of the whole.
    fn info(&self) -> impl Future<Output = Result<Value, Failure>>;
}

/// The path without slashes and the version that many clients put before it.
pub fn parts(path: &str) -> Vec<&str> {
    let mut parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    if parts.first().is_some_and(|it| it.starts_with("v1.")) {
        parts.remove(0);
    }
    parts
}

/// Answers what a GET request asks for.
pub async fn look(cluster: &impl Cluster, path: &str, query: &Query) -> Result<Value, Failure> {
    let kind_of = |part| listed(part).ok_or_else(|| nothing_like(path));
    match parts(path)[..] {
        ["version"] => Ok(view::version()),
        ["info"] => cluster.info().await,
        ["images", "json"] => all(cluster, Kind::Image, query).await,
        ["volumes"] => {
            let volumes = all(cluster, Kind::Volume, query).await?;
            Ok(json!({ "Volumes": volumes, "Warnings": [] }))
        }
        [kind] => all(cluster, kind_of(kind)?, query).await,
        [kind, selector] => {
            let found = named(cluster.list(kind_of(kind)?).await?, selector);
            let why = format!("no such {}: {}", kind.trim_end_matches('s'), plain(selector));
            found.ok_or((StatusCode::NOT_FOUND, why))
        }
        _ => Err(nothing_like(path)),
    }
}

async fn all(cluster: &impl Cluster, kind: Kind, query: &Query) -> Result<Value, Failure> {
    let mut all = cluster.list(kind).await?;
    if kind == Kind::Task && query.asks("_up-to-date") {
        // Docker's own command waits for tasks of the newest spec so.
        let services = cluster.list(Kind::Service).await?;
        all.retain(|task| view::is_up_to_date(task, &services));
    }
    Ok(all.into_iter().filter(|it| query.wants(it)).collect())
}

fn nothing_like(path: &str) -> Failure {
    let why = format!(
        "{path} is not answered here: there are services, tasks, nodes, networks, secrets, configs, volumes, images, events and logs; a cluster has no containers of its own to show"
    );
    (StatusCode::NOT_IMPLEMENTED, why)
}

/// A JSON answer.
pub fn text(value: &Value) -> Body {
    Full::new(Bytes::from(value.to_string())).boxed_unsync()
}

/// Answers one client, whose requests come one after the other, until it leaves.
pub async fn serve<C, A, F>(client: C, answer: A)
where
    C: AsyncRead + AsyncWrite + Unpin,
    A: Fn(Request<Incoming>) -> F,
    F: Future<Output = Result<(StatusCode, Body), Failure>>,
{
    let answer = service_fn(|request: Request<Incoming>| {
        let answered = answer(request);
        async {
            let explained = |(status, why): Failure| (status, text(&json!({ "message": why })));
            let (status, body) = answered.await.unwrap_or_else(explained);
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
        .serve_connection(TokioIo::new(client), answer);
    if let Err(error) = served.await {
        tracing::debug!(%error, "a client went away");
    }
}
