//! Combines the entries of concurrent writes into fewer appends.
//!
//! Each append costs both members several system calls and wakeups, and costs the follower a flush. openraft sends
//! every new entry at once. Here, new entries wait while the follower is still writing earlier ones, as in Nagle's
//! algorithm. A write to an idle cluster does not wait.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use tokio::time::timeout;

use super::in_flight::InFlightAppends;

/// Maximum time for which an append waits for the responses to earlier ones. On a link with a longer round trip,
/// appends are still pipelined, at this interval.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(5);

/// Takes each request from `requests` only after the entries in flight are acknowledged, or after
/// [`MAX_BATCH_DELAY`]. openraft builds a request when it is taken, from all entries that exist by then.
pub(super) fn batch_appends<S>(in_flight: Arc<InFlightAppends>, requests: S) -> impl Stream<Item = S::Item>
where
    S: Stream + Unpin,
{
    stream::unfold((in_flight, requests), |(in_flight, mut requests)| async move {
        let _still_in_flight = timeout(MAX_BATCH_DELAY, in_flight.entries_answered()).await;
        Some((requests.next().await?, (in_flight, requests)))
    })
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::super::in_flight::tests::{append, empty_tracker, id, respond};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn append_waits_for_entries_in_flight_until_the_response_or_the_maximum_delay() {
        let in_flight = empty_tracker();
        let appends = stream::iter([append(3, 3), append(3, 5), append(5, 6), append(6, 7)]);
        let mut requests = pin!(batch_appends(in_flight.clone(), in_flight.requests(appends)));
        let mut is_ready = || requests.next().now_or_never().is_some();
        assert!(is_ready());
        assert!(is_ready(), "an append without entries delays nothing");
        assert!(!is_ready());

        for matching in [3, 5] {
            assert!(respond(&in_flight, Ok(Some(id(matching)))).is_ok());
            in_flight.on_response_polled();
        }
        assert!(is_ready());
        assert!(!is_ready());

        tokio::time::advance(MAX_BATCH_DELAY).await;
        assert!(is_ready());
    }
}
