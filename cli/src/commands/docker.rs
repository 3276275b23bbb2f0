//! `api docker`: serves a part of Docker's API on a local socket. Tools can read the cluster through it, and
//! change the cluster if `--allow-changes` is given.
//!
//! A request that cannot be served accurately gets an error that explains why.

mod change;
mod events;
mod logs;
mod spec;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use bulkhead_docker_api::{
    ApiError, Body, ClusterReader, Query, find_by_selector, handle_get, json_body, kind_for_segment,
    path_segments, serve, url_decode, view,
};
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
use crate::client::connection::Connection;
use crate::error::{CliError, Code, Exit};

/// Maximum number of concurrent clients.
const MAX_CLIENTS: usize = 64;

/// Compatibility APIs that the cluster can serve.
#[derive(Debug, Subcommand)]
pub(crate) enum ApiCommand {
    /// Serve the swarm part of the Docker Engine API until interrupted
    Docker {
        /// Unix socket to create, accessible only to you; point clients at it with DOCKER_HOST=unix://PATH
        #[arg(long, value_name = "PATH")]
        listen: PathBuf,
        /// Allow clients to change the cluster with your permissions, so that 'docker service create' and
        /// 'docker stack deploy' work
        #[arg(long)]
        allow_changes: bool,
    },
}

pub(crate) async fn run(verb: ApiCommand, app: &mut App<'_>) -> Result<Exit, CliError> {
    let ApiCommand::Docker {
        listen,
        allow_changes,
    } = verb;
    app.connect()?.status().await?;
    let listener = bind(&listen).await?;
    app.info(&format!("export DOCKER_HOST=unix://{}", listen.display()));
    let mut terminated = signal(SignalKind::terminate()).map_err(|error| {
        let help = "are there too many open files?";
        CliError::new(Code::Internal, "signals", error.to_string(), help)
    })?;
    let mut clients = FuturesUnordered::new();
    let ended = loop {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => break Exit::Interrupted,
            _ = terminated.recv() => break Exit::Done,
            Some(()) = clients.next() => {}
            client = listener.accept(), if clients.len() < MAX_CLIENTS => match client {
                Ok((client, _)) => match app.connect() {
                    Ok(connection) => clients.push(serve_client(client, OperatorBackend {
                        connection: Mutex::new(connection),
                        may_change: allow_changes,
                    })),
                    Err(refusal) => app.info(&refusal.to_string()),
                },
                Err(error) => tracing::debug!(%error, "failed to accept a client"),
            },
        }
    };
    let _ = std::fs::remove_file(&listen); // it may have been removed already
    Ok(ended)
}

/// Binds a socket that only this user can open, replacing a stale one.
async fn bind(path: &Path) -> Result<UnixListener, CliError> {
    let refuse = |why: String| {
        let help = "choose another path in a directory that you own";
        CliError::new(Code::BadField, path.display().to_string(), why, help)
    };
    let in_use = UnixStream::connect(path).await.is_ok();
    // Never replace a file that is not a socket.
    if in_use || (path.exists() && !is_socket(path)) {
        return Err(refuse("the path is in use".to_owned()));
    }
    // Set the permissions before the socket becomes visible to other users.
    let make = || {
        let beside = path.parent().filter(|parent| *parent != Path::new(""));
        let directory = tempfile::tempdir_in(beside.unwrap_or(Path::new(".")))?;
        let hidden = directory.path().join("s");
        let listener = UnixListener::bind(&hidden)?;
        std::fs::set_permissions(&hidden, Permissions::from_mode(0o600))?;
        std::fs::rename(&hidden, path)?;
        Ok(listener)
    };
    make().map_err(|error: std::io::Error| refuse(error.to_string()))
}

fn is_socket(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt as _;
    std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}

/// Backend of one client connection: the cluster, accessed with the operator's credentials.
struct OperatorBackend {
    connection: Mutex<Connection>,
    may_change: bool,
}

async fn serve_client(client: UnixStream, operator: OperatorBackend) {
    serve(client, |request| handle_request(&operator, request)).await;
}

impl From<CliError> for ApiError {
    fn from(refusal: CliError) -> Self {
        let status = match refusal.code() {
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::NameTaken | Code::InUse => StatusCode::CONFLICT,
            Code::BadField | Code::Invalid | Code::OverLimit | Code::UnknownReference => {
                StatusCode::BAD_REQUEST
            }
            Code::Denied => StatusCode::FORBIDDEN,
            // Docker's clients recognize a concurrent update by this text.
            Code::Conflict => {
                let why = format!("update out of sequence: {}", refusal.reason());
                return (StatusCode::INTERNAL_SERVER_ERROR, why);
            }
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, format!("{}; {}", refusal.reason(), refusal.help()))
    }
}

impl ClusterReader for OperatorBackend {
    async fn list(&self, kind: Kind) -> Result<Vec<Value>, ApiError> {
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
        let shown = found.iter().filter_map(|item| view::object(item, &status, &()));
        Ok(shown.collect())
    }

    async fn info(&self) -> Result<Value, ApiError> {
        let status = self.connection.lock().await.status().await?;
        Ok(view::info(&status, &self.list(Kind::Node).await?))
    }
}

/// Returns a response body that streams the items of `from`. An error just ends the body, because Docker's
/// API cannot report an error after the response has begun.
fn streaming_body<T: Send + 'static>(
    from: impl Stream<Item = Result<T, Status>> + Send + 'static,
    write: impl Fn(T) -> Vec<u8> + Send + 'static,
) -> Body {
    let frames =
        tokio_stream::StreamExt::map_while(from, move |item| Some(Ok(Frame::data(write(item.ok()?).into()))));
    StreamBody::new(frames).boxed_unsync()
}

async fn handle_request(
    operator: &OperatorBackend,
    request: Request<Incoming>,
) -> Result<(StatusCode, Body), ApiError> {
    let path = request.uri().path().to_owned();
    let query = Query::parse(request.uri().query().unwrap_or_default());
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        if !operator.may_change {
            let why = "this socket is read-only: start it with 'bulkhead api docker --allow-changes', or use 'bulkhead service update' and 'bulkhead stack deploy'";
            return Err((StatusCode::FORBIDDEN, why.to_owned()));
        }
        return Box::pin(change::change(operator, request, &path, &query)).await;
    }
    let body = match path_segments(&path)[..] {
        ["_ping"] => Full::new(Bytes::from_static(b"OK")).boxed_unsync(),
        ["events"] => events::follow(&mut *operator.connection.lock().await, query).await?,
        [kind @ ("services" | "tasks"), selector, "logs"] => {
            let kind = kind_for_segment(kind).expect("services and tasks can be listed");
            let found = find_by_selector(operator.list(kind).await?, selector);
            let found = found.ok_or_else(|| (StatusCode::NOT_FOUND, format!("{selector} not found")))?;
            logs::follow(&mut *operator.connection.lock().await, &found, query).await?
        }
        ["configs", selector] => {
            // Inspecting a single config includes its content.
            let mut connection = operator.connection.lock().await;
            json_body(&view::config(&connection.get(&url_decode(selector)).await?))
        }
        ["distribution", .., "json"] => json_body(&distribution(operator, &path).await?),
        _ => json_body(&handle_get(operator, &path, &query).await?),
    };
    Ok((StatusCode::OK, body))
}

/// Resolves an image name to its digest. The Docker CLI requests this before it creates a service.
async fn distribution(operator: &OperatorBackend, path: &str) -> Result<Value, ApiError> {
    let (_, rest) = path.split_once("/distribution/").unwrap_or_default();
    let name = url_decode(rest.strip_suffix("/json").unwrap_or_default());
    let name = name.trim_start_matches("docker.io/");
    let name = name.trim_start_matches("library/");
    let mut connection = operator.connection.lock().await;
    crate::commands::image::pull_if_missing_quietly(&mut connection, name).await?;
    let image: Image = connection.get(name).await?;
    Ok(json!({
        "Descriptor": {
            "mediaType": bulkhead_oci::media_type::MANIFEST,
            "digest": format!("sha256:{}", crate::output::text::hex(&image.manifest_digest)),
            "size": image.manifest_size,
        },
        "Platforms": [],
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bind_replaces_only_a_stale_socket() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("docker.sock");
        drop(UnixListener::bind(&path).expect("stale socket"));
        let listener = bind(&path).await.expect("stale socket is replaced");
        let mode = std::fs::metadata(&path)
            .expect("socket exists")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600, "only the owner has access");
        assert!(bind(&path).await.is_err(), "socket is in use");
        drop(listener);

        let file = directory.path().join("notes.txt");
        std::fs::write(&file, "mine").expect("written");
        assert!(bind(&file).await.is_err());
        assert_eq!(std::fs::read_to_string(&file).expect("still there"), "mine");
    }
}
