//! The input of a page.
//!
//! A page is a function from a [`PageContext`] to markup, and does no I/O. When it asks the context for data that is not
//! in the snapshot, it gets the cached response, and the context records the request. The server repeats the recorded
//! requests for as long as the page is open.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};

use bulkhead_proto::wire::{
    AuditRecord, ExplainRequest, ExplainResponse, GetRouteStatsRequest, GetRouteStatsResponse,
    GetTrafficStatsRequest, GetUsageRequest, GetUsageResponse, ListItem, ListRequest, LogsRequest,
    RotationStatus, SiteStatus,
};

use crate::Descriptions;
use crate::model::{Connection, Snapshot};
use crate::problem::Problem;
use crate::query::{Answer, Fetched, Logs, Query, Traffic};
use crate::route::Link;

/// The latest result of each query.
pub(crate) type Answers = HashMap<Query, Result<Answer, Problem>>;

/// Everything that a page may read.
#[derive(Debug)]
pub(crate) struct PageContext<'a> {
    pub(crate) cluster: &'a Snapshot,
    /// The page's own URL.
    pub(crate) link: &'a Link,
    /// The current time, in milliseconds since the Unix epoch.
    pub(crate) now: i64,
    /// The name under which the user knows the cluster: a context, or the path of a socket.
    pub(crate) cluster_name: &'a str,
    pub(crate) describe: Descriptions,
    pub(crate) answers: &'a Answers,
    /// The queries that the page has asked for.
    pub(crate) asked: RefCell<Vec<Query>>,
}

/// Defines a method that returns the answer to one variant of [`Query`].
macro_rules! fetch {
    ($(#[$doc:meta])* $name:ident: $variant:ident $(($request:ident: $type:ty))? -> $answer:ty) => {
        $(#[$doc])*
        pub(crate) fn $name(&self $(, $request: $type)?) -> Fetched<'a, $answer> {
            match self.ask(Query::$variant $(($request))?) {
                Some(Ok(Answer::$variant(answer))) => Fetched::Ready(answer),
                Some(Err(problem)) => Fetched::Failed(problem),
                Some(Ok(_)) | None => match &self.cluster.connection {
                    Connection::Loading | Connection::Live => Fetched::Loading,
                    Connection::Stale { problem, .. } | Connection::Denied(problem) => Fetched::Failed(problem),
                },
            }
        }
    };
}

impl<'a> PageContext<'a> {
    /// Returns a parameter of the page's URL, or an empty string.
    pub(crate) fn parameter(&self, name: &str) -> &'a str {
        self.link.parameters.get(name)
    }

    fetch! {
        /// Returns resource usage. A manager asks every node that the request selects, so select only what is shown.
        usage: Usage(request: GetUsageRequest) -> GetUsageResponse
    }
    fetch! {
        /// Returns the traffic counters.
        traffic: Traffic(request: GetTrafficStatsRequest) -> Traffic
    }
    fetch! {
        /// Returns the sites with their routes and certificates, ordered by host name.
        sites: Sites -> Vec<SiteStatus>
    }
    fetch! {
        /// Returns the counters of routes. A manager asks every node that runs one of their sites.
        route_stats: RouteStats(request: GetRouteStatsRequest) -> Traffic<GetRouteStatsResponse>
    }
    fetch! {
        /// Returns the scheduler's verdict on each node.
        explain: Explain(request: ExplainRequest) -> ExplainResponse
    }
    fetch! {
        /// Returns the first page of a list, with the details that managers compute, such as the URLs of a service.
        list: List(request: ListRequest) -> Vec<ListItem>
    }
    fetch! {
        /// Follows the log of the selected service, task or stack. The server sets `follow`, `tail` and `since`.
        logs: Logs(request: LogsRequest) -> Logs
    }
    fetch! {
        /// Returns the progress of the root rotation.
        rotation: Rotation -> RotationStatus
    }
    fetch! {
        /// Returns the latest audit records, oldest first.
        audit: Audit -> VecDeque<AuditRecord>
    }

    /// Returns whether the page has asked for data that has not arrived yet.
    pub(crate) fn is_waiting(&self) -> bool {
        let is_live = self.cluster.connection == Connection::Live;
        is_live
            && self
                .asked
                .borrow()
                .iter()
                .any(|query| !self.answers.contains_key(query))
    }

    fn ask(&self, query: Query) -> Option<&'a Result<Answer, Problem>> {
        let answer = self.answers.get(&query);
        self.asked.borrow_mut().push(query);
        answer
    }
}
