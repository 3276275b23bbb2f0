//! Keeps the answer to a query current while a page shows it.

mod logs;
pub(crate) mod pace;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::Code;
use bulkhead_proto::wire::{AuditRecord, GetRotationRequest, ListAuditRequest, ListSitesRequest, SiteStatus};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status};

use self::pace::TICK;
use crate::Control;
use crate::problem::Problem;
use crate::query::{Answer, Query, Traffic};
use crate::store::Store;

/// Timeout of one request. It exceeds the time for which a manager waits for a worker.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for which an answer is kept after its page has closed. Returning to the page then causes no extra request.
const RETENTION: Duration = Duration::from_secs(120);
/// Maximum number of audit records that are kept.
const MAX_AUDIT_RECORDS: usize = 5_000;

/// Requests the answer to `query` whenever it is due, until no page has shown it for a while.
pub(crate) async fn run(store: Arc<Store>, query: Query) {
    if let Query::Logs(request) = &query {
        Box::pin(logs::follow(&store, &query, request)).await;
    } else {
        Box::pin(poll(&store, &query)).await;
    }
    store.data().unsubscribe(&query);
}

async fn poll(store: &Store, query: &Query) {
    let mut latest: Option<(Instant, u64, pace::Pace)> = None;
    loop {
        let (unused_for, control, index) = {
            let data = store.data();
            (data.unused_for(query), data.control.clone(), data.snapshot.index)
        };
        if unused_for > RETENTION {
            return;
        }
        let is_due = latest.is_none_or(|(at, seen, pace)| pace.is_due(at.elapsed(), index != seen));
        if let Some(control) = control.filter(|_| is_due && unused_for.is_zero()) {
            let result = request(store, control, query).await;
            store.change(|data| {
                let previous = data.answers.remove(query).and_then(Result::ok);
                let result = result.map(|answer| merge(previous, answer));
                latest = Some((Instant::now(), index, pace::of(query, &result, &data.snapshot)));
                data.answers.insert(query.clone(), result);
            });
        }
        sleep(TICK).await;
    }
}

async fn request(store: &Store, mut control: Control, query: &Query) -> Result<Answer, Problem> {
    check_permission(store, query)?;
    Ok(match query.clone() {
        Query::Usage(request) => Answer::Usage(with_deadline(control.get_usage(request)).await?),
        Query::Explain(request) => Answer::Explain(Box::new(with_deadline(control.explain(request)).await?)),
        Query::List(request) => Answer::List(with_deadline(control.list_objects(request)).await?.objects),
        Query::Rotation => {
            Answer::Rotation(with_deadline(control.get_rotation(GetRotationRequest {})).await?)
        }
        Query::Traffic(request) => {
            let response = with_deadline(control.get_traffic_stats(request)).await?;
            Answer::Traffic(Traffic::new(response, store.now()))
        }
        Query::RouteStats(request) => {
            let response = with_deadline(control.get_route_stats(request)).await?;
            Answer::RouteStats(Traffic::new(response, store.now()))
        }
        Query::Sites => Answer::Sites(list_sites(control).await?),
        Query::Audit => Answer::Audit(new_audit_records(store, control).await?),
        Query::Logs(_) => unreachable!("logs are streamed, not polled"),
    })
}

/// Fails if the user's roles cannot allow the query. Otherwise an open page would fill the audit log with denials.
fn check_permission(store: &Store, query: &Query) -> Result<(), Problem> {
    Ok(query.method().permission().check(&store.data().snapshot.access)?)
}

async fn list_sites(mut control: Control) -> Result<Vec<SiteStatus>, Problem> {
    let mut sites: Vec<SiteStatus> = Vec::new();
    loop {
        let after = sites.last().map(|site| site.host.clone()).unwrap_or_default();
        let page = with_deadline(control.list_sites(ListSitesRequest {
            host: String::new(),
            after,
        }))
        .await?;
        sites.extend(page.sites);
        if !page.has_more {
            return Ok(sites);
        }
    }
}

/// Returns the audit records that are newer than the stored answer.
async fn new_audit_records(store: &Store, mut control: Control) -> Result<VecDeque<AuditRecord>, Problem> {
    let mut after = {
        let data = store.data();
        let head = data
            .snapshot
            .status
            .audit
            .as_ref()
            .map_or(0, |head| head.sequence);
        let known = match data.answers.get(&Query::Audit) {
            Some(Ok(Answer::Audit(records))) => records.back().map_or(0, |record| record.sequence),
            _ => 0,
        };
        known.max(head.saturating_sub(MAX_AUDIT_RECORDS as u64))
    };
    let mut records = VecDeque::new();
    loop {
        let page = with_deadline(control.list_audit(ListAuditRequest {
            after,
            archived: false,
        }))
        .await?;
        let Some(last) = page.records.last() else {
            return Ok(records);
        };
        after = last.sequence;
        records.extend(page.records);
        records.drain(..records.len().saturating_sub(MAX_AUDIT_RECORDS));
        if page.head.is_none_or(|head| head.sequence <= after) {
            return Ok(records);
        }
    }
}

/// Combines a response with the previous answer, for the queries whose answers span several responses.
fn merge(previous: Option<Answer>, answer: Answer) -> Answer {
    match (previous, answer) {
        (Some(Answer::Traffic(previous)), Answer::Traffic(new)) => Answer::Traffic(previous.followed_by(new)),
        (Some(Answer::RouteStats(previous)), Answer::RouteStats(new)) => {
            Answer::RouteStats(previous.followed_by(new))
        }
        (Some(Answer::Audit(mut records)), Answer::Audit(new)) => {
            records.extend(new);
            records.drain(..records.len().saturating_sub(MAX_AUDIT_RECORDS));
            Answer::Audit(records)
        }
        (_, answer) => answer,
    }
}

/// Waits for a manager's response for at most [`REQUEST_TIMEOUT`].
pub(crate) async fn with_deadline<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Problem> {
    let Ok(response) = timeout(REQUEST_TIMEOUT, call).await else {
        let message = format!(
            "the manager did not respond within {} s",
            REQUEST_TIMEOUT.as_secs()
        );
        let hint = "`bulkhead status` shows which managers are reachable";
        return Err(Problem::new(Code::Unreachable, &message, hint));
    };
    Ok(response?.into_inner())
}
