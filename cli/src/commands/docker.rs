//! The `api docker` command, which serves the Swarm subset of the Docker Engine API on a Unix socket.
//!
//! Docker's tools can read the cluster through the socket, and change it if `--allow-changes` is given. This
//! module sends the requests to the managers; `bulkhead_docker_api` converts between the two formats.

mod change;
mod events;
mod logs;
mod remove;
mod service;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bulkhead_client::connection::ApiConnection;
use bulkhead_docker_api::response::{DistributionInspect, ImageInspect, SystemInfo};
use bulkhead_docker_api::service::name_secrets;
use bulkhead_docker_api::view::NoReachableAddresses;
use bulkhead_docker_api::{
    ApiError, Body, ClusterStateReader, DockerObject, QueryParameters, handle_get, inspect, json_body,
    kind_for_segment, list_filtered, path_segments, serve, url_decode, view,
};
use bulkhead_oci::short_image_name;
use bulkhead_platform::net::limiter::{
    ACCEPT_RETRY_DELAY, Account, Client, ConnectionLimiter, ConnectionPermit, Resources,
};
use bulkhead_proto::object::StateObject;
use bulkhead_proto::wire::{ClusterStatus, Kind, ListRequest, Secret};
use bytes::Bytes;
use clap::Subcommand;
use futures::stream::{FuturesUnordered, Stream, StreamExt as _};
use http::{Method, Request, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Incoming;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;
use tonic::Status;

use crate::app::CliInvocation;
use crate::commands::image;
use crate::commands::owner::OwnerStackArgs;
use crate::error::{CliError, Code, Exit};

/// Maximum number of open connections, which the client processes share fairly.
const MAX_CONNECTIONS: usize = 256;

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

pub(crate) async fn run(command: ApiCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let ApiCommand::Docker {
        listen,
        allow_changes,
    } = command;
    app.connect()?.status().await?;
    let listener = bind(&listen).await?;
    app.info(&format!("export DOCKER_HOST=unix://{}", listen.display()));
    let mut terminated = signal(SignalKind::terminate()).map_err(|error| {
        let help = "are there too many open files?";
        CliError::new(Code::Internal, "signals", error.to_string(), help)
    })?;
    let limiter = ConnectionLimiter::new("Docker API", Resources::connections(MAX_CONNECTIONS));
    let mut clients = FuturesUnordered::new();
    let exit = loop {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => break Exit::Interrupted,
            _ = terminated.recv() => break Exit::Done,
            Some(()) = clients.next() => {}
            client = listener.accept() => match client {
                Ok((client, _)) => match (admit(&limiter, &client), app.connect()) {
                    (None, _) => {}
                    (Some(permit), Ok(connection)) => clients.push(serve_client(client, permit, DockerClientSession {
                        connection: Mutex::new(connection),
                        allow_changes,
                    })),
                    (Some(_), Err(error)) => app.info(&error.to_string()),
                },
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a client");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    };
    let _ = std::fs::remove_file(&listen); // it may have been removed already
    Ok(exit)
}

/// Binds a socket that only this user can open, replacing a stale socket at that path.
async fn bind(path: &Path) -> Result<UnixListener, CliError> {
    let bind_error = |message: String| {
        let help = "choose another path in a directory that you own";
        CliError::new(Code::BadField, path.display().to_string(), message, help)
    };
    let in_use = UnixStream::connect(path).await.is_ok();
    // Never replace a file that is not a socket.
    if in_use || (path.exists() && !is_socket(path)) {
        return Err(bind_error("the socket path is already in use".to_owned()));
    }
    // Set the permissions before the socket becomes visible to other users.
    let create = || {
        let parent = path.parent().filter(|parent| *parent != Path::new(""));
        let directory = tempfile::tempdir_in(parent.unwrap_or(Path::new(".")))?;
        let private_path = directory.path().join("s");
        let listener = UnixListener::bind(&private_path)?;
        std::fs::set_permissions(&private_path, Permissions::from_mode(0o600))?;
        std::fs::rename(&private_path, path)?;
        Ok(listener)
    };
    create().map_err(|error: std::io::Error| bind_error(error.to_string()))
}

fn is_socket(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt as _;
    std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}

/// The state of one Docker client's connection. Its requests use the user's credentials.
struct DockerClientSession {
    connection: Mutex<ApiConnection>,
    allow_changes: bool,
}

impl DockerClientSession {
    async fn get<T: StateObject + Default>(&self, id: &str) -> Result<T, ApiError> {
        self.connection.lock().await.get(id).await.map_err(api_error)
    }
}

/// Reserves a slot for a new connection in the connection limiter, which accounts it to the client's process.
fn admit(limiter: &ConnectionLimiter, client: &UnixStream) -> Option<Arc<ConnectionPermit>> {
    // Processes in another pid namespace have no pid here, and share one account.
    let pid = client.peer_cred().ok().and_then(|peer| peer.pid()).unwrap_or(0);
    let process = Client::default().replaceable().with(Account::Process(pid));
    limiter.admit(process, Resources::connections(1))
}

async fn serve_client(client: UnixStream, permit: Arc<ConnectionPermit>, session: DockerClientSession) {
    let serving = serve(client, |request| {
        permit.establish();
        handle_request(&session, request)
    });
    permit.clone().run_until_closed(serving).await;
}

fn api_error(error: CliError) -> ApiError {
    let message = format!("{}; {}", error.reason(), error.help());
    match error.code() {
        Code::NotFound => ApiError::NotFound(message),
        Code::NameTaken | Code::InUse | Code::OtherOwner => ApiError::Conflict(message),
        Code::BadField | Code::Invalid | Code::OverLimit | Code::UnknownReference => {
            ApiError::BadRequest(message)
        }
        Code::Unsupported => ApiError::NotImplemented(message),
        Code::Denied | Code::NotShared => ApiError::Forbidden(message),
        Code::Conflict => ApiError::OutOfSequence(error.reason().to_string()),
        _ => ApiError::Unavailable(message),
    }
}

impl ClusterStateReader for DockerClientSession {
    async fn list(&self, kind: Kind) -> Result<Vec<DockerObject>, ApiError> {
        let mut connection = self.connection.lock().await;
        let status = match kind {
            Kind::Node => connection.status().await.map_err(api_error)?,
            _ => ClusterStatus::default(),
        };
        let request = ListRequest {
            all: true,
            ..ListRequest::of(kind)
        };
        let items = connection.list(request).await.map_err(api_error)?;
        let secrets: Vec<Secret> = match kind {
            Kind::Service | Kind::Task => connection.all().await.map_err(api_error)?,
            _ => Vec::new(),
        };
        let mut objects: Vec<DockerObject> = items
            .iter()
            .filter_map(|item| view::object(item, &status, &NoReachableAddresses))
            .collect();
        for object in &mut objects {
            name_secrets(object, &secrets);
        }
        Ok(objects)
    }

    async fn info(&self) -> Result<SystemInfo, ApiError> {
        let status = self.connection.lock().await.status().await.map_err(api_error)?;
        Ok(view::info(&status, &self.list(Kind::Node).await?))
    }
}

/// Returns a response body that streams the encoded `items`. An error ends the body, because the status
/// of the response has already been sent.
fn streaming_body<T: Send + 'static>(
    items: impl Stream<Item = Result<T, Status>> + Send + 'static,
    encode: impl Fn(T) -> Vec<u8> + Send + 'static,
) -> Body {
    let frames = tokio_stream::StreamExt::map_while(items, move |item| {
        Some(Ok(Frame::data(encode(item.ok()?).into())))
    });
    StreamBody::new(frames).boxed_unsync()
}

async fn handle_request(
    session: &DockerClientSession,
    request: Request<Incoming>,
) -> Result<(StatusCode, Body), ApiError> {
    let path = request.uri().path().to_owned();
    let query = QueryParameters::parse(request.uri().query().unwrap_or_default())?;
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        if !session.allow_changes {
            let message = "this socket is read-only: start it with 'bulkhead api docker --allow-changes', or use 'bulkhead service update' and 'bulkhead stack deploy'";
            return Err(ApiError::Forbidden(message.to_owned()));
        }
        return Box::pin(change::handle_change(session, request, &path, &query)).await;
    }
    let body = match path_segments(&path)[..] {
        ["_ping"] => Full::new(Bytes::from_static(b"OK")).boxed_unsync(),
        ["events"] => events::stream(&mut *session.connection.lock().await, query).await?,
        [kind @ ("services" | "tasks"), selector, "logs"] => {
            let kind = kind_for_segment(kind).expect("services and tasks can be listed");
            let object = inspect(session, kind, selector).await?;
            logs::stream(&mut *session.connection.lock().await, &object, query).await?
        }
        // The managers list configs without their content.
        ["configs"] => {
            query.allow(&["filters"])?;
            let mut configs = Vec::new();
            for listed in list_filtered(session, Kind::Config, &query).await? {
                match session.get(listed.id()).await {
                    Err(ApiError::NotFound(_)) => {}
                    config => configs.push(view::config(&config?)),
                }
            }
            json_body(&configs)
        }
        ["configs", selector] => {
            query.allow(&[])?;
            let listed = inspect(session, Kind::Config, selector).await?;
            json_body(&view::config(&session.get(listed.id()).await?))
        }
        ["images", ref name @ .., "json"] if !name.is_empty() => {
            query.allow(&[])?;
            json_body(&Box::pin(inspect_image(session, &url_decode(&name.join("/")))).await?)
        }
        ["distribution", .., "json"] => {
            query.allow(&[])?;
            json_body(&distribution(session, &path).await?)
        }
        _ => handle_get(session, &path, &query).await?,
    };
    Ok((StatusCode::OK, body))
}

async fn inspect_image(session: &DockerClientSession, name: &str) -> Result<ImageInspect, ApiError> {
    let mut connection = session.connection.lock().await;
    let stack = OwnerStackArgs::default()
        .image_stack(&mut connection)
        .await
        .map_err(api_error)?;
    let image = image::find(&mut connection, &stack, short_image_name(name)).await;
    Ok(view::image_details(&image.map_err(api_error)?))
}

/// Resolves an image name to its digest. The Docker CLI requests this before it creates a service.
async fn distribution(session: &DockerClientSession, path: &str) -> Result<DistributionInspect, ApiError> {
    let (_, rest) = path.split_once("/distribution/").unwrap_or_default();
    let name = url_decode(rest.strip_suffix("/json").unwrap_or_default());
    let name = short_image_name(&name);
    let mut connection = session.connection.lock().await;
    let stack = OwnerStackArgs::default()
        .image_stack(&mut connection)
        .await
        .map_err(api_error)?;
    image::resolve_quietly(&mut connection, &stack, name, None)
        .await
        .map_err(api_error)?;
    let image = image::find(&mut connection, &stack, name)
        .await
        .map_err(api_error)?;
    let media_type = if image.manifests.is_empty() {
        bulkhead_oci::media_type::MANIFEST
    } else {
        bulkhead_oci::media_type::INDEX
    };
    Ok(view::distribution(&image, media_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn binding_docker_api_socket_replaces_only_a_stale_socket_file() {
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
        std::fs::write(&file, "notes").expect("file is written");
        assert!(bind(&file).await.is_err());
        assert_eq!(
            std::fs::read_to_string(&file).expect("file still exists"),
            "notes"
        );
    }
}
