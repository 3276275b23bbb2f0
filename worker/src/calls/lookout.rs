//! A read-only part of Docker's API at `cluster.internal:2375`, for tasks whose service may see the cluster. Reverse proxies and monitors that know
//! Swarm can discover services through it without an engine's socket, which would make them root of its host.
//!
//! The worker fetches the lists from a manager. They are cached, so managers are asked at most once a second.

use super::address;
use super::local_task::LocalTask;
use super::table::Party;
use crate::link::Worker;
use bulkhead_docker::view::{self, Addresses};
use bulkhead_docker::{Body, Cluster, Failure, Query, look, parts, text};
use bulkhead_proto::TaskId;
use bulkhead_proto::wire::from_proxy::Message as FromProxy;
use bulkhead_proto::wire::seen_cluster::Answer;
use bulkhead_proto::wire::to_proxy::Message as ToProxy;
use bulkhead_proto::wire::{ClusterStatus, Kind, LookRequest, SeenCluster};
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio::time::{Instant, timeout};

/// For so long an answer counts as new.
const NEW: Duration = Duration::from_secs(1);
/// The worker answers within this time, or not at all.
const ANSWER: Duration = Duration::from_secs(10);
/// Connections of one task that are answered at once. An answer may be large, and waits until its program takes it.
pub(super) const CONNECTIONS: usize = 8;
/// Pages of one list: as many objects as a cluster can have.
const PAGES: usize = 1_000;
/// Why there is nothing to see.
const NOBODY: &str = "no manager answers now; ask again";
const OTHER: &str = "the worker's answer does not match the question";

/// One whole list, or the state of the cluster; or why there is none.
type Heard = Result<Arc<Answer>, String>;

/// What this node heard of the cluster, for all tasks that may look.
#[derive(Debug)]
pub(super) struct Lookout {
    worker: Worker,
    known: Mutex<BTreeMap<Kind, (Instant, Heard)>>,
}

impl Lookout {
    pub(super) fn new(worker: Worker) -> Self {
        let known = Mutex::default();
        Self { worker, known }
    }

    async fn ask(&self, task: TaskId, kind: Kind, after: Vec<u8>) -> Result<Answer, String> {
        let question = FromProxy::Look(LookRequest {
            task_id: task.to_wire(),
            kind: kind.into(),
            after,
        });
        match timeout(ANSWER, self.worker.ask(question)).await {
            Ok(Ok(ToProxy::Seen(SeenCluster { answer: Some(seen) }))) => Ok(seen),
            Ok(Ok(_)) => Err(OTHER.into()),
            Ok(Err(why)) => Err(why),
            Err(_elapsed) => Err(NOBODY.into()),
        }
    }

    /// Others who want the same wait for the same answer.
    async fn fetch(&self, task: TaskId, kind: Kind) -> Heard {
        let mut known = self.known.lock().await;
        if let Some((at, list)) = known.get(&kind)
            && at.elapsed() < NEW
        {
            return list.clone();
        }
        let list = self.whole(task, kind).await.map(Arc::new);
        known.insert(kind, (Instant::now(), list.clone()));
        list
    }

    /// All pages of a list as one.
    async fn whole(&self, task: TaskId, kind: Kind) -> Result<Answer, String> {
        let mut all = self.ask(task, kind, Vec::new()).await?;
        for _ in 0..PAGES {
            let Answer::List(list) = &mut all else { break };
            if list.next.is_empty() {
                break;
            }
            let Answer::List(page) = self.ask(task, kind, std::mem::take(&mut list.next)).await? else {
                return Err(OTHER.into());
            };
            list.objects.extend(page.objects);
            list.next = page.next;
        }
        Ok(all)
    }
}

/// The cluster for one task.
struct View<'a> {
    party: &'a Party,
    task: &'a Arc<LocalTask>,
    seat: &'a Arc<OwnedSemaphorePermit>,
}

impl View<'_> {
    /// What is new enough. What was asked goes on when who wanted it leaves, and keeps its seat until then.
    async fn seen(&self, kind: Kind) -> Result<Arc<Answer>, Failure> {
        let task = self.task.clone();
        let seat = self.seat.clone();
        let asked = tokio::spawn(async move {
            let _seat = seat;
            task.calls.lookout.fetch(task.id, kind).await
        });
        asked.await.map_err(unavailable)?.map_err(unavailable)
    }

    async fn status(&self) -> Result<ClusterStatus, Failure> {
        match &*self.seen(Kind::Cluster).await? {
            Answer::Status(status) => Ok(status.clone()),
            Answer::List(_) => Err(unavailable(OTHER)),
        }
    }
}

fn unavailable(why: impl ToString) -> Failure {
    (StatusCode::SERVICE_UNAVAILABLE, why.to_string())
}

impl Addresses for View<'_> {
    fn service(&self, name: &str) -> Option<Ipv4Addr> {
        self.party.names.get(name).copied()
    }

    fn task(&self, id: &[u8]) -> Option<Ipv4Addr> {
        TaskId::try_from(id).ok().map(address::of_task)
    }
}

impl Cluster for View<'_> {
    async fn list(&self, kind: Kind) -> Result<Vec<Value>, Failure> {
        if !matches!(kind, Kind::Service | Kind::Task | Kind::Node | Kind::Network) {
            let why = "tasks see services, tasks, nodes and networks of the cluster, and nothing else";
            return Err((StatusCode::FORBIDDEN, why.to_owned()));
        }
        let status = match kind {
            Kind::Node => self.status().await?,
            _ => ClusterStatus::default(),
        };
        let Answer::List(all) = &*self.seen(kind).await? else {
            return Err(unavailable(OTHER));
        };
        let objects = all.objects.iter();
        Ok(objects.filter_map(|it| view::object(it, &status, self)).collect())
    }

    async fn info(&self) -> Result<Value, Failure> {
        let nodes = self.list(Kind::Node).await?;
        Ok(view::info(&self.status().await?, &nodes))
    }
}

/// Answers a program of a task that may look. Each answer is by the table as it is then.
pub(super) async fn serve(client: TcpStream, task: &Arc<LocalTask>, seat: Arc<OwnedSemaphorePermit>) {
    bulkhead_docker::serve(client, |request| answer(task, &seat, request)).await;
}

async fn answer(
    task: &Arc<LocalTask>,
    seat: &Arc<OwnedSemaphorePermit>,
    request: Request<Incoming>,
) -> Result<(StatusCode, Body), Failure> {
    let table = task.calls.table();
    let gone = || {
        (
            StatusCode::FORBIDDEN,
            "this task may no longer read the cluster's API".to_owned(),
        )
    };
    let party = table.parties.get(&task.id).ok_or_else(gone)?;
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        let why = "the cluster's API is read-only for tasks";
        return Err((StatusCode::FORBIDDEN, why.to_owned()));
    }
    let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
    if parts(path)[..] == ["_ping"] {
        let pong = Full::new(Bytes::from_static(b"OK"));
        return Ok((StatusCode::OK, pong.boxed_unsync()));
    }
    let answer = look(&View { party, task, seat }, path, &Query::of(query)).await?;
    Ok((StatusCode::OK, text(&answer)))
}
