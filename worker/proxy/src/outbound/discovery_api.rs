//! The discovery API: a read-only subset of the Docker Engine API at `cluster.internal:2375`, for tasks whose
//! service enables it. Reverse proxies and monitoring tools that support Swarm can discover services through
//! it without an engine socket, which would give them root on the host.

use crate::address;
use crate::mesh::discovery_cache::UNEXPECTED_RESPONSE;
use crate::outbound::LocalTask;
use bulkhead_docker_api::response::SystemInfo;
use bulkhead_docker_api::view::{self, WorkloadAddresses};
use bulkhead_docker_api::{
    ApiError, Body, ClusterStateReader, DockerObject, QueryParameters, handle_get, path_segments,
};
use bulkhead_platform::net::limiter::WatchedStream;
use bulkhead_proto::TaskId;
use bulkhead_proto::wire::discovery_response::Payload;
use bulkhead_proto::wire::{ClusterStatus, Kind};
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of concurrent connections per task. A response may be large and is buffered until the
/// application reads it.
pub(crate) const MAX_CONNECTIONS: usize = 8;

/// The cluster state that the discovery API serves to one task.
struct TaskVisibleClusterState<'a> {
    service: String,
    task: &'a Arc<LocalTask>,
    permit: &'a Arc<OwnedSemaphorePermit>,
}

impl TaskVisibleClusterState<'_> {
    /// Returns the requested cluster state, from the short-lived cache or from a manager. If the client
    /// disconnects, the request to the manager continues, and counts toward the concurrency limit until it
    /// completes.
    async fn fetch(&self, kind: Kind) -> Result<Arc<Payload>, ApiError> {
        let task = self.task.clone();
        let permit = self.permit.clone();
        let service = self.service.clone();
        let request = tokio::spawn(async move {
            let _permit = permit;
            task.mesh.discovery.fetch(service, task.id, kind).await
        });
        request.await.map_err(unavailable)?.map_err(unavailable)
    }

    async fn status(&self) -> Result<ClusterStatus, ApiError> {
        match &*self.fetch(Kind::Cluster).await? {
            Payload::Status(status) => Ok(status.clone()),
            Payload::List(_) => Err(unavailable(UNEXPECTED_RESPONSE)),
        }
    }
}

fn unavailable(reason: impl ToString) -> ApiError {
    ApiError::Unavailable(reason.to_string())
}

impl WorkloadAddresses for TaskVisibleClusterState<'_> {
    fn service(&self, name: &str) -> Option<Ipv4Addr> {
        let table = self.task.mesh.table();
        table.local_tasks.get(&self.task.id)?.names.get(name).copied()
    }

    fn task(&self, id: &[u8]) -> Option<Ipv4Addr> {
        TaskId::try_from(id).ok().map(address::of_task)
    }
}

impl ClusterStateReader for TaskVisibleClusterState<'_> {
    async fn list(&self, kind: Kind) -> Result<Vec<DockerObject>, ApiError> {
        if !matches!(kind, Kind::Service | Kind::Task | Kind::Node | Kind::Network) {
            let reason = "tasks may only list services, tasks, nodes and networks";
            return Err(ApiError::Forbidden(reason.to_owned()));
        }
        let status = match kind {
            Kind::Node => self.status().await?,
            _ => ClusterStatus::default(),
        };
        let Payload::List(all) = &*self.fetch(kind).await? else {
            return Err(unavailable(UNEXPECTED_RESPONSE));
        };
        let objects = all.objects.iter();
        Ok(objects
            .filter_map(|object| view::object(object, &status, self))
            .collect())
    }

    async fn info(&self) -> Result<SystemInfo, ApiError> {
        let nodes = self.list(Kind::Node).await?;
        Ok(view::info(&self.status().await?, &nodes))
    }
}

/// Serves the discovery API on one connection. Each request uses the current routing table.
pub(crate) async fn serve(client: WatchedStream, task: &Arc<LocalTask>, permit: Arc<OwnedSemaphorePermit>) {
    bulkhead_docker_api::serve(client, |request| handle_request(task, &permit, request)).await;
}

async fn handle_request(
    task: &Arc<LocalTask>,
    request_permit: &Arc<OwnedSemaphorePermit>,
    request: Request<Incoming>,
) -> Result<(StatusCode, Body), ApiError> {
    let table = task.mesh.table();
    let gone = || ApiError::Forbidden("this task no longer has access to the discovery API".to_owned());
    let service = table.local_tasks.get(&task.id).ok_or_else(gone)?.service.clone();
    drop(table); // a waiting request must not keep its version of the table in memory
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        let reason = "the discovery API is read-only";
        return Err(ApiError::Forbidden(reason.to_owned()));
    }
    let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
    if path_segments(path)[..] == ["_ping"] {
        let pong = Full::new(Bytes::from_static(b"OK"));
        return Ok((StatusCode::OK, pong.boxed_unsync()));
    }
    let response = handle_get(
        &TaskVisibleClusterState {
            service,
            task,
            permit: request_permit,
        },
        path,
        &QueryParameters::parse(query)?,
    )
    .await?;
    Ok((StatusCode::OK, response))
}
