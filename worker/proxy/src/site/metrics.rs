//! Counts the requests of each route, for users, and the server errors of each task, for the monitor of rolling updates.
//!
//! Only the node that ends TLS counts a request, so a sum over all nodes is correct. Only the configuration adds routes and
//! tasks, so a client cannot create a series.

mod exposition;
#[cfg(test)]
mod tests;

use bulkhead_platform::metrics::Scrape;
use bulkhead_platform::sync::lock;
use bulkhead_proto::TaskId;
use bulkhead_proto::route_stats::MAX_RESPONSE_SAMPLES;
use bulkhead_proto::wire::{
    ProxyConfig, ResponseSample, RouteStats, Site, SiteQuery, SiteReport, SiteRoute, SiteService,
    TaskResponses,
};
use http::StatusCode;
use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Number of a service's stopped tasks whose samples are kept. An update compares its new tasks with them.
const MAX_STOPPED_TASKS: usize = 8;
/// The server errors that a client can cause at will, with an unknown method or version.
const CLIENT_CHOSEN_ERRORS: [StatusCode; 2] = [
    StatusCode::NOT_IMPLEMENTED,
    StatusCode::HTTP_VERSION_NOT_SUPPORTED,
];

/// The counters of all sites on this node.
#[derive(Debug)]
pub(crate) struct SiteMetrics {
    /// The routes of each host name.
    routes: Mutex<HashMap<String, Vec<RouteSeries>>>,
    tasks: Mutex<HashMap<TaskId, TaskHistory>>,
    started_at: Instant,
}

#[derive(Debug, Clone)]
struct RouteSeries {
    service: String,
    stats: RouteStats,
}

#[derive(Debug, Default)]
struct TaskHistory {
    service: String,
    has_responded: bool,
    /// The latest seconds that had requests, oldest first.
    samples: VecDeque<Sample>,
}

#[derive(Debug)]
struct Sample {
    /// Seconds since the proxy started.
    second: u32,
    requests: u32,
    errors: u32,
}

impl Default for SiteMetrics {
    fn default() -> Self {
        Self {
            routes: Mutex::default(),
            tasks: Mutex::default(),
            started_at: Instant::now(),
        }
    }
}

impl SiteMetrics {
    /// Counts a response to a client, and the time until its head was ready. `host` and `path` are those of the route.
    pub(crate) fn record_request(&self, host: &str, path: &str, status: StatusCode, latency: Duration) {
        let mut routes = lock(&self.routes);
        let mut of_site = routes.get_mut(host).into_iter().flatten();
        if let Some(route) = of_site.find(|route| route.stats.path == path) {
            route.stats.record(status, latency);
        }
    }

    /// Counts an attempt to send a request to a task. `None` means that the task did not respond. That can fail an update, so
    /// an attempt that failed because of its client must not be counted.
    pub(crate) fn record_attempt(&self, task: TaskId, status: Option<StatusCode>) {
        let second = self.second();
        if let Some(history) = lock(&self.tasks).get_mut(&task) {
            history.record(second, status);
        }
    }

    /// Adds the routes and the tasks that are new in `config`, and drops the counters of removed ones.
    pub(crate) fn update(&self, config: &ProxyConfig) {
        let sites = config
            .published
            .as_ref()
            .and_then(|published| published.sites.as_ref());
        self.set_routes(sites.map_or(&[][..], |sites| &sites.sites));
        self.set_tasks(sites.map_or(&[][..], |sites| &sites.services), config);
    }

    fn set_routes(&self, sites: &[Site]) {
        let mut routes = lock(&self.routes);
        let mut previous = std::mem::take(&mut *routes);
        for site in sites {
            let mut known = previous.remove(&site.host).unwrap_or_default();
            let series_of = |route: &SiteRoute| {
                let is_same =
                    |old: &RouteSeries| old.stats.path == route.path && old.service == route.service;
                match known.iter().position(is_same) {
                    Some(at) => known.swap_remove(at),
                    None => RouteSeries {
                        service: route.service.clone(),
                        stats: RouteStats {
                            host: site.host.clone(),
                            path: route.path.clone(),
                            ..Default::default()
                        },
                    },
                }
            };
            routes.insert(site.host.clone(), site.routes.iter().map(series_of).collect());
        }
    }

    fn set_tasks(&self, services: &[SiteService], config: &ProxyConfig) {
        let mut room: HashMap<&str, usize> = services
            .iter()
            .map(|service| (&*service.name, MAX_STOPPED_TASKS))
            .collect();
        let listed = services
            .iter()
            .flat_map(|service| service.tasks.iter().map(|task| (&task.task_id, &service.name)));
        // A local task can get requests before the managers list it.
        let local = config
            .tasks
            .iter()
            .filter(|task| room.contains_key(&*task.service));
        let mut tasks = lock(&self.tasks);
        let mut previous = std::mem::take(&mut *tasks);
        for (id, service) in listed.chain(local.map(|task| (&task.task_id, &task.service))) {
            let Ok(id) = TaskId::try_from(&id[..]) else {
                continue;
            };
            let history = tasks
                .entry(id)
                .or_insert_with(|| previous.remove(&id).unwrap_or_default());
            history.service.clone_from(service);
        }
        let mut stopped = Vec::from_iter(
            previous
                .into_iter()
                .filter(|(_, history)| !history.samples.is_empty()),
        );
        stopped.sort_by_key(|(_, history)| Reverse(history.samples.back().map(|sample| sample.second)));
        for (id, history) in stopped {
            if let Some(left) = room.get_mut(&*history.service).filter(|left| **left > 0) {
                *left -= 1;
                tasks.insert(id, history);
            }
        }
    }

    /// Returns the counters that a manager asks for.
    pub(crate) fn report(&self, query: &SiteQuery) -> SiteReport {
        let now = self.second();
        let routes = query
            .hosts
            .iter()
            .filter_map(|host| lock(&self.routes).get(host).cloned());
        let tasks = query.task_ids.iter().filter_map(|id| {
            let id = TaskId::try_from(&id[..]).ok()?;
            lock(&self.tasks).get(&id).map(|history| history.to_wire(id, now))
        });
        SiteReport {
            routes: routes
                .flatten()
                .map(|route| route.stats)
                .filter(|stats| stats.requests() > 0)
                .collect(),
            tasks: tasks.filter(|task| !task.samples.is_empty()).collect(),
            ..Default::default()
        }
    }

    /// Adds the metrics of the routes that have had requests to a scrape, whose other metrics take `other_bytes`.
    pub(crate) fn collect(&self, scrape: &mut Scrape, other_bytes: usize) {
        let is_used = |route: &&RouteSeries| route.stats.requests() > 0;
        let used = lock(&self.routes)
            .values()
            .flatten()
            .filter(is_used)
            .cloned()
            .collect();
        exposition::collect(scrape, used, other_bytes);
    }

    fn second(&self) -> u32 {
        u32::try_from(self.started_at.elapsed().as_secs()).unwrap_or(u32::MAX)
    }
}

impl TaskHistory {
    fn record(&mut self, second: u32, status: Option<StatusCode>) {
        // Without a health check, every version refuses connections while it starts.
        if status.is_some() && !self.has_responded {
            self.has_responded = true;
            self.samples.clear();
        }
        let is_error =
            |status: StatusCode| status.is_server_error() && !CLIENT_CHOSEN_ERRORS.contains(&status);
        let errors = u32::from(status.is_none_or(is_error));
        if let Some(latest) = self.samples.back_mut().filter(|latest| latest.second >= second) {
            latest.requests += 1;
            latest.errors += errors;
            return;
        }
        if self.samples.len() == MAX_RESPONSE_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            second,
            requests: 1,
            errors,
        });
    }

    fn to_wire(&self, id: TaskId, now: u32) -> TaskResponses {
        let samples = self.samples.iter().map(|sample| ResponseSample {
            seconds_ago: now.saturating_sub(sample.second),
            requests: sample.requests,
            errors: sample.errors,
        });
        TaskResponses {
            task_id: id.to_wire(),
            samples: samples.collect(),
            has_responded: self.has_responded,
        }
    }
}
