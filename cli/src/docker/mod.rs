//! `api docker`: serves a part of Docker's API on a local socket. Tools can read the cluster through it, and
//! change the cluster if `--allow-changes` is given.
//!
//! A request that has no true answer here gets an error that says why.

mod change;
mod events;
mod logs;
mod spec;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use bulkhead_docker::{Body, Cluster, Failure, Query, listed, look, named, parts, plain, serve, text, view};
use bulkhead_proto::wire::{ClusterStatus, Image, Kind, ListRequest};
use bytes::Bytes;
use clap::Subcommand;
use futures::stream::{FuturesUnordered, Stream, StreamExt as _};
use http::{Method, Request, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Incoming;
use serde_json::{Value, json};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;
use tonic::Status;

use crate::app::App;
use crate::connection::Connection;
use crate::refusal::{Code, Exit, Refusal};

/// Programs that ask at once.
const CLIENTS: usize = 64;

/// Other APIs that the cluster speaks.
#[derive(Debug, Subcommand)]
pub(crate) enum ApiVerb {
    /// Answers programs that speak Docker's API, until it is interrupted. It serves the swarm part of that API
    Docker {
        /// The Unix socket that is made, which only you can open; DOCKER_HOST=unix://PATH names it to others
        #[arg(long, value_name = "PATH")]
        listen: PathBuf,
        /// Lets those programs change the cluster with your rights, so that 'docker service create' and 'docker stack deploy' work
        #[arg(long)]
        allow_changes: bool,
    },
}

pub(crate) async fn run(verb: ApiVerb, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let ApiVerb::Docker {
        listen,
        allow_changes,
    } = verb;
    app.connect()?.status().await?;
    let listener = bind(&listen).await?;
    app.say(&format!("export DOCKER_HOST=unix://{}", listen.display()));
    let mut terminated = signal(SignalKind::terminate()).map_err(|error| {
        let help = "are there too many open files?";
        Refusal::new(Code::Internal, "signals", error.to_string(), help)
    })?;
    let mut clients = FuturesUnordered::new();
    let ended = loop {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => break Exit::Interrupted,
            _ = terminated.recv() => break Exit::Done,
            Some(()) = clients.next() => {}
            client = listener.accept(), if clients.len() < CLIENTS => match client {
                Ok((client, _)) => match app.connect() {
                    Ok(connection) => clients.push(attend(client, Operator {
                        connection: Mutex::new(connection),
                        may_change: allow_changes,
                    })),
                    Err(refusal) => app.say(&refusal.to_string()),
                },
                Err(error) => tracing::debug!(%error, "a client is gone already"),
            },
        }
    };
    let _ = std::fs::remove_file(&listen); // somebody may have taken it away
    Ok(ended)
}

/// The socket, in place of one that nobody listens at any more. Nobody else may open it.
async fn bind(path: &Path) -> Result<UnixListener, Refusal> {
    let refuse = |why: String| {
        let help = "name another path, in a folder that is yours";
        Refusal::new(Code::BadField, path.display().to_string(), why, help)
    };
    let in_use = UnixStream::connect(path).await.is_ok();
    // A file that is no socket is somebody's, and stays.
    if in_use || (path.exists() && !is_socket(path)) {
        return Err(refuse("it is in use".to_owned()));
    }
    // It has its rights before others can see it.
    let make = || {
        let beside = path.parent().filter(|it| *it != Path::new(""));
        let folder = tempfile::tempdir_in(beside.unwrap_or(Path::new(".")))?;
        let hidden = folder.path().join("s");
        let listener = UnixListener::bind(&hidden)?;
        std::fs::set_permissions(&hidden, Permissions::from_mode(0o600))?;
        std::fs::rename(&hidden, path)?;
        Ok(listener)
    };
    make().map_err(|error: std::io::Error| refuse(error.to_string()))
}

fn is_socket(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt as _;
    std::fs::symlink_metadata(path).is_ok_and(|it| it.file_type().is_socket())
}

/// Whom a client speaks with: the cluster, as the operator sees it.
struct Operator {
    connection: Mutex<Connection>,
    may_change: bool,
}

async fn attend(client: UnixStream, operator: Operator) {
    serve(client, |request| answer(&operator, request)).await;
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let status = match refusal.code() {
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::NameTaken | Code::InUse => StatusCode::CONFLICT,
            Code::BadField | Code::Invalid | Code::OverLimit | Code::UnknownReference => {
                StatusCode::BAD_REQUEST
            }
            Code::Denied => StatusCode::FORBIDDEN,
            // The words by which Docker's own clients know that somebody was quicker.
            Code::Conflict => {
                let why = format!("update out of sequence: {}", refusal.reason());
                return (StatusCode::INTERNAL_SERVER_ERROR, why);
            }
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, format!("{}; {}", refusal.reason(), refusal.help()))
    }
}

impl Cluster for Operator {
    async fn list(&self, kind: Kind) -> Result<Vec<Value>, Failure> {
        let mut connection = self.connection.lock().await;
        let status = match kind {
            Kind::Node => connection.status().await?,
            _ => ClusterStatus::default(),
        };
        let request = ListRequest {
            all: true,
            ..ListRequest::of(kind)
        };
        let found = connection.list(request).await?;
        let shown = found.iter().filter_map(|it| view::object(it, &status, &()));
        Ok(shown.collect())
    }

    async fn info(&self) -> Result<Value, Failure> {
        let status = self.connection.lock().await.status().await?;
        Ok(view::info(&status, &self.list(Kind::Node).await?))
    }
}

/// The body of an answer that goes on as long as a stream of the cluster does. A stream that breaks just ends: Docker's API cannot
/// report an error after the answer has begun.
fn streamed<T: Send + 'static>(
    from: impl Stream<Item = Result<T, Status>> + Send + 'static,
    write: impl Fn(T) -> Vec<u8> + Send + 'static,
) -> Body {
    let frames =
        tokio_stream::StreamExt::map_while(from, move |it| Some(Ok(Frame::data(write(it.ok()?).into()))));
    StreamBody::new(frames).boxed_unsync()
}

async fn answer(operator: &Operator, request: Request<Incoming>) -> Result<(StatusCode, Body), Failure> {
    let path = request.uri().path().to_owned();
    let query = Query::of(request.uri().query().unwrap_or_default());
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        if !operator.may_change {
            let why = "this socket is read-only: start it with 'bulkhead api docker --allow-changes', or use 'bulkhead service update' and 'bulkhead stack deploy'";
            return Err((StatusCode::FORBIDDEN, why.to_owned()));
        }
        return Box::pin(change::change(operator, request, &path, &query)).await;
    }
    let body = match parts(&path)[..] {
        ["_ping"] => Full::new(Bytes::from_static(b"OK")).boxed_unsync(),
        ["events"] => events::follow(&mut *operator.connection.lock().await, query).await?,
        [kind @ ("services" | "tasks"), selector, "logs"] => {
            let kind = listed(kind).expect("it is one of them");
            let found = named(operator.list(kind).await?, selector);
            let found = found.ok_or_else(|| (StatusCode::NOT_FOUND, format!("there is no {selector}")))?;
            logs::follow(&mut *operator.connection.lock().await, &found, query).await?
        }
        ["configs", selector] => {
            // One that is asked for by itself comes with its content.
            let mut connection = operator.connection.lock().await;
            text(&view::config(&connection.get(&plain(selector)).await?))
        }
        ["distribution", .., "json"] => text(&distribution(operator, &path).await?),
        _ => text(&look(operator, &path, &query).await?),
    };
    Ok((StatusCode::OK, body))
}

/// What a name of an image stands for, which Docker's own command asks before it creates a service.
async fn distribution(operator: &Operator, path: &str) -> Result<Value, Failure> {
    let (_, rest) = path.split_once("/distribution/").unwrap_or_default();
    let name = plain(rest.strip_suffix("/json").unwrap_or_default());
    let name = name.trim_start_matches("docker.io/");
    let name = name.trim_start_matches("library/");
    let mut connection = operator.connection.lock().await;
    crate::image::provide_silently(&mut connection, name).await?;
    let image: Image = connection.get(name).await?;
    Ok(json!({
        "Descriptor": {
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "digest": format!("sha256:{}", crate::node::hex(&image.manifest_digest)),
            "size": image.manifest_size,
        },
        "Platforms": [],
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_socket_that_nobody_listens_at_is_replaced() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("docker.sock");
        drop(UnixListener::bind(&path).expect("as a program that was killed leaves it"));
        let listener = bind(&path).await.expect("it is replaced");
        let mode = std::fs::metadata(&path).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "nobody else opens it");
        assert!(bind(&path).await.is_err(), "it is in use");
        drop(listener);

        let file = folder.path().join("notes.txt");
        std::fs::write(&file, "mine").expect("written");
        assert!(bind(&file).await.is_err());
        assert_eq!(std::fs::read_to_string(&file).expect("still there"), "mine");
    }
}
