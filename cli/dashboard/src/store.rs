//! The data that the dashboard's components share.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bulkhead_platform::environment::{Clock as _, SystemClock};
use bulkhead_platform::sync::lock;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::context::{Answers, PageContext};
use crate::model::Snapshot;
use crate::query::Query;
use crate::route::Link;
use crate::{Control, Descriptions, fetch};

/// Time after its last rendering for which a page counts as open. The server renders an open page more often.
const OPEN_PAGE_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of queries whose answers are kept.
const MAX_QUERIES: usize = 64;

/// The snapshot and the answers to queries, with a notification when either changes.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) describe: Descriptions,
    cluster_name: String,
    clock: SystemClock,
    data: Mutex<Data>,
    changed: watch::Sender<()>,
}

/// The content of a [`Store`].
#[derive(Debug, Default)]
pub(crate) struct Data {
    pub(crate) snapshot: Snapshot,
    pub(crate) answers: Answers,
    /// The client of the manager that the snapshot follows. `None` while the snapshot is not live.
    pub(crate) control: Option<Control>,
    subscriptions: HashMap<Query, Subscription>,
    rendered_at: Option<Instant>,
}

/// A query that a page has asked for, and the task that keeps its answer current.
#[derive(Debug)]
struct Subscription {
    asked_at: Instant,
    _task: AbortOnDropHandle<()>,
}

impl Store {
    pub(crate) fn new(cluster_name: String, describe: Descriptions) -> Self {
        Self {
            describe,
            cluster_name,
            clock: SystemClock::start(),
            data: Mutex::default(),
            changed: watch::Sender::new(()),
        }
    }

    /// Returns the time in milliseconds since the Unix epoch.
    pub(crate) fn now(&self) -> i64 {
        self.clock.now_ms()
    }

    /// Locks the data. Use [`Store::change`] for a change that pages show.
    pub(crate) fn data(&self) -> MutexGuard<'_, Data> {
        lock(&self.data)
    }

    /// Changes the data, and notifies the open pages.
    pub(crate) fn change(&self, change: impl FnOnce(&mut Data)) {
        change(&mut self.data());
        self.changed.send_replace(());
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Calls `render` with the context of a page, and subscribes to the queries that it asks for. Also returns those of
    /// them that have no answer yet.
    pub(crate) fn render<T>(
        self: &Arc<Self>,
        link: &Link,
        render: impl FnOnce(&PageContext<'_>) -> T,
    ) -> (T, Vec<Query>) {
        let mut data = self.data();
        let context = PageContext {
            cluster: &data.snapshot,
            link,
            now: self.now(),
            cluster_name: &self.cluster_name,
            describe: self.describe,
            answers: &data.answers,
            asked: RefCell::default(),
        };
        let rendered = render(&context);
        let mut asked = context.asked.into_inner();
        data.rendered_at = Some(Instant::now());
        for query in &asked {
            self.subscribe(&mut data, query);
        }
        asked.retain(|query| !data.answers.contains_key(query));
        (rendered, asked)
    }

    fn subscribe(self: &Arc<Self>, data: &mut Data, query: &Query) {
        let asked_at = Instant::now();
        if let Some(subscription) = data.subscriptions.get_mut(query) {
            subscription.asked_at = asked_at;
            return;
        }
        let oldest = data.subscriptions.iter().min_by_key(|(_, other)| other.asked_at);
        if let Some((oldest, _)) = oldest.filter(|_| data.subscriptions.len() >= MAX_QUERIES) {
            data.unsubscribe(&oldest.clone());
        }
        let task = tokio::spawn(fetch::run(self.clone(), query.clone()));
        let subscription = Subscription {
            asked_at,
            _task: AbortOnDropHandle::new(task),
        };
        data.subscriptions.insert(query.clone(), subscription);
    }
}

impl Data {
    /// Replaces the snapshot, and drops all answers, which the user may no longer be allowed to see.
    pub(crate) fn reset(&mut self, snapshot: Snapshot) {
        *self = Self {
            snapshot,
            rendered_at: self.rendered_at,
            ..Self::default()
        };
    }

    /// Returns whether any page is open.
    pub(crate) fn is_viewed(&self) -> bool {
        self.rendered_at
            .is_some_and(|at| at.elapsed() < OPEN_PAGE_TIMEOUT)
    }

    /// Returns for how long no open page has shown the answer to `query`. Returns zero while one does.
    pub(crate) fn unused_for(&self, query: &Query) -> Duration {
        let subscription = self.subscriptions.get(query);
        let elapsed = subscription.map_or(Duration::MAX, |subscription| subscription.asked_at.elapsed());
        elapsed.saturating_sub(OPEN_PAGE_TIMEOUT)
    }

    /// Drops the answer to a query, and stops its task.
    pub(crate) fn unsubscribe(&mut self, query: &Query) {
        self.subscriptions.remove(query);
        self.answers.remove(query);
    }
}
