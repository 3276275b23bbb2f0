//! Sends an open page to the browser again whenever it changes, as server-sent events.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::CACHE_CONTROL;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse as _, Response};
use bulkhead_platform::sync::lock;
use futures::stream::unfold;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::Site;
use super::document::View;

/// Minimum time between two updates of a page.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time between two events. The script reports a lost connection if no event arrives for much longer.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// The stream of one open page.
struct LivePage {
    site: Arc<Site>,
    view: View,
    /// The request's headers, with which the session is checked before each event.
    headers: HeaderMap,
    changes: watch::Receiver<()>,
    sent: String,
    next_update: Instant,
}

/// Returns the response that streams a page. The event `page-SECRET` carries the whole document, and
/// `heartbeat-SECRET` reports that it has not changed. A page is rendered only when the browser has read the
/// previous event.
pub(super) fn stream(site: Arc<Site>, mut view: View, headers: HeaderMap) -> Response {
    view.is_streamed = true;
    let mut changes = site.store.changes();
    changes.mark_changed();
    let page = LivePage {
        site,
        view,
        headers,
        changes,
        sent: String::new(),
        next_update: Instant::now(),
    };
    let events = unfold(page, |mut page| async move {
        let event = page.next_event().await?;
        Some((Ok::<_, Infallible>(event), page))
    });
    let mut response = Sse::new(events).into_response();
    response.headers_mut().remove(CACHE_CONTROL); // the default of all pages is stricter
    response
}

impl LivePage {
    /// Waits for the next event. Returns `None` when the session has ended.
    async fn next_event(&mut self) -> Option<Event> {
        // Relative times change without a notification.
        let _ = timeout(HEARTBEAT_INTERVAL, self.changes.changed()).await;
        sleep_until(self.next_update).await;
        self.changes.mark_unchanged();
        let store = &self.site.store;
        lock(&self.site.gate)
            .authenticate(&self.headers, store.now())
            .ok()?;
        let started = Instant::now();
        let (document, _) = self.view.render(store);
        // An expensive page must leave time for the watch and for other pages.
        self.next_update = Instant::now() + MIN_UPDATE_INTERVAL.max(started.elapsed() * 2);
        let named =
            |kind: &str| Event::default().event(format!("{kind}-{}", self.view.event_secret.expose()));
        if document == self.sent {
            return Some(named("heartbeat").data("-"));
        }
        // A carriage return would end a line of the event.
        let event = named("page").data(document.replace('\r', "&#13;"));
        self.sent = document;
        Some(event)
    }
}
