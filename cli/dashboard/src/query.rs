//! The data that the dashboard requests only while a page shows it.

use std::collections::VecDeque;

use bulkhead_proto::Method;
use bulkhead_proto::wire::{
    AuditRecord, ExplainRequest, ExplainResponse, GetRouteStatsRequest, GetRouteStatsResponse,
    GetTrafficStatsRequest, GetTrafficStatsResponse, GetUsageRequest, GetUsageResponse, ListItem,
    ListRequest, LogLine, LogsRequest, RotationStatus, SiteStatus,
};

use crate::problem::Problem;

/// A request for data that is not in the snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Query {
    Usage(GetUsageRequest),
    Traffic(GetTrafficStatsRequest),
    Sites,
    RouteStats(GetRouteStatsRequest),
    Explain(ExplainRequest),
    List(ListRequest),
    Logs(LogsRequest),
    Rotation,
    Audit,
}

impl Query {
    /// Returns the API method that answers the query.
    pub(crate) fn method(&self) -> Method {
        match self {
            Self::Usage(_) => Method::ControlGetUsage,
            Self::Traffic(_) => Method::ControlGetTrafficStats,
            Self::Sites => Method::ControlListSites,
            Self::RouteStats(_) => Method::ControlGetRouteStats,
            Self::Explain(_) => Method::ControlExplain,
            Self::List(_) => Method::ControlListObjects,
            Self::Logs(_) => Method::ControlLogs,
            Self::Rotation => Method::ControlGetRotation,
            Self::Audit => Method::ControlListAudit,
        }
    }
}

/// The latest response to a [`Query`].
#[derive(Debug)]
pub(crate) enum Answer {
    Usage(GetUsageResponse),
    Traffic(Traffic),
    Sites(Vec<SiteStatus>),
    RouteStats(Traffic<GetRouteStatsResponse>),
    Explain(Box<ExplainResponse>),
    List(Vec<ListItem>),
    Logs(Logs),
    Rotation(RotationStatus),
    Audit(VecDeque<AuditRecord>),
}

/// The state of the data for one section of a page.
#[derive(Debug)]
pub(crate) enum Fetched<'a, T> {
    /// The first response has not arrived yet. The page is rendered again when it does.
    Loading,
    Ready(&'a T),
    Failed(&'a Problem),
}

impl<'a, T> Fetched<'a, T> {
    /// Returns the data if it has arrived.
    pub(crate) fn ready(&self) -> Option<&'a T> {
        match self {
            Self::Ready(data) => Some(data),
            Self::Loading | Self::Failed(_) => None,
        }
    }
}

/// The two latest samples of the traffic counters, from which a page computes rates.
#[derive(Debug)]
pub(crate) struct Traffic<R = GetTrafficStatsResponse> {
    pub(crate) latest: TrafficSample<R>,
    pub(crate) previous: Option<TrafficSample<R>>,
}

impl<R> Traffic<R> {
    /// Returns the counters of a single response, which has arrived at the time `at`.
    pub(crate) fn new(response: R, at: i64) -> Self {
        Self {
            latest: TrafficSample { at, response },
            previous: None,
        }
    }

    /// Returns the latest samples of `self` and of the `next` response.
    pub(crate) fn followed_by(self, next: Self) -> Self {
        Self {
            latest: next.latest,
            previous: Some(self.latest),
        }
    }
}

/// The traffic counters at one time.
#[derive(Debug)]
pub(crate) struct TrafficSample<R = GetTrafficStatsResponse> {
    /// When the response arrived, in milliseconds since the Unix epoch.
    pub(crate) at: i64,
    pub(crate) response: R,
}

/// The latest lines of a log.
#[derive(Debug, Default)]
pub(crate) struct Logs {
    /// The lines, oldest first. Each has a number that stays the same while the line is kept.
    pub(crate) lines: VecDeque<(u64, LogLine)>,
    /// The sources that could not be read, with the reasons.
    pub(crate) missing: Vec<String>,
}
