//! Merges the logs of several tasks into one stream, ordered by time.

use std::collections::VecDeque;
use std::time::Duration;

use bulkhead_proto::wire::{LogLine, LogsResponse};
use futures::future::{join_all, select_all};
use futures::stream::{self, BoxStream, Fuse};
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout};
use tonic::Status;

/// Maximum number of logs that one request reads at a time.
pub(crate) const MAX_MERGED_LOGS: usize = 256;
/// Time to wait for a task that sends no log lines when the logs of several tasks are merged. Lines that the
/// task sends later are forwarded as they arrive.
const IDLE_LOG_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum times for which log lines are buffered to merge several tasks' logs in timestamp order. The first
/// value applies when the client follows the logs. The second applies otherwise, when a long backlog may have
/// to be read. The limit keeps one worker from blocking the merge by sending very old timestamps.
const MAX_HOLD_TIMES: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];
/// Total size of buffered lines at which a response is sent.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The logs that join a merge after it has begun. An error ends the merge.
pub(crate) type AddedLogs = BoxStream<'static, Result<BoxStream<'static, LogsResponse>, Status>>;

/// One task's log stream, as an input of the merge.
struct LogSource {
    /// The stream of log messages from the task, or `None` after the stream has ended.
    parts: Option<BoxStream<'static, LogsResponse>>,
    /// Lines that were received but not passed on yet.
    lines: VecDeque<LogLine>,
    /// Whether this task's log has been idle for so long that the other logs are merged without waiting for
    /// it.
    is_late: bool,
    /// The time when this log's latest lines arrived.
    last_received: Instant,
}

impl LogSource {
    fn new(parts: BoxStream<'static, LogsResponse>) -> Self {
        Self {
            parts: Some(parts),
            lines: VecDeque::new(),
            is_late: false,
            last_received: Instant::now(),
        }
    }

    fn is_awaited(&self) -> bool {
        self.lines.is_empty() && self.parts.is_some() && !self.is_late
    }

    fn is_overdue(&self, held: Duration) -> bool {
        !self.lines.is_empty() && self.last_received.elapsed() > held
    }

    /// Buffers the lines of a received log message. Returns the message's notices about tasks whose logs are
    /// unavailable.
    fn receive(&mut self, part: Option<LogsResponse>) -> Vec<String> {
        self.is_late = false;
        let Some(part) = part else {
            self.parts = None;
            return Vec::new();
        };
        self.last_received = Instant::now();
        self.lines.extend(part.lines);
        part.missing
    }

    /// Receives more lines of this task's log if none are buffered. Waits briefly for new lines, but does not
    /// wait for a log that has been idle for too long.
    async fn fill(&mut self) -> Vec<String> {
        let Some(parts) = self.parts.as_mut().filter(|_| self.lines.is_empty()) else {
            return Vec::new();
        };
        let part = if self.is_late {
            parts.next().now_or_never()
        } else {
            timeout(IDLE_LOG_TIMEOUT, next_nonempty(parts)).await.ok()
        };
        self.is_late = part.is_none();
        part.map_or_else(Vec::new, |part| self.receive(part))
    }
}

/// Returns the next message of a log stream that is not empty.
async fn next_nonempty(parts: &mut BoxStream<'static, LogsResponse>) -> Option<LogsResponse> {
    loop {
        let part = parts.next().await;
        let is_empty = |part: &LogsResponse| part.lines.is_empty() && part.missing.is_empty();
        if !part.as_ref().is_some_and(is_empty) {
            return part;
        }
    }
}

/// Merges the logs of several tasks into one stream, which ends when `added` and every log have ended. An added log
/// waits while [`MAX_MERGED_LOGS`] others are open.
pub(crate) fn merged(
    logs: Vec<BoxStream<'static, LogsResponse>>,
    added: AddedLogs,
    follow: bool,
) -> BoxStream<'static, Result<LogsResponse, Status>> {
    let held = if follow {
        MAX_HOLD_TIMES[0]
    } else {
        MAX_HOLD_TIMES[1]
    };
    let logs: Vec<LogSource> = logs.into_iter().map(LogSource::new).collect();
    let next = move |merge: (Vec<LogSource>, Fuse<AddedLogs>, Instant)| async move {
        let (mut logs, mut added, last_response) = merge;
        // Time during which the client was not reading does not count as hold time.
        logs.iter_mut()
            .for_each(|log| log.last_received += last_response.elapsed());
        let response = next_response(&mut logs, &mut added, held).await.transpose()?;
        Some((response, (logs, added, Instant::now())))
    };
    stream::unfold((logs, added.fuse(), Instant::now()), next).boxed()
}

/// Returns the next response of the merged stream: log lines, and notices about unavailable logs. Returns
/// `None` after all logs have ended.
async fn next_response(
    logs: &mut Vec<LogSource>,
    added: &mut Fuse<AddedLogs>,
    held: Duration,
) -> Result<Option<LogsResponse>, Status> {
    let mut missing = Vec::new();
    loop {
        while logs.len() < MAX_MERGED_LOGS {
            let Some(log) = added.next().now_or_never().flatten() else {
                break;
            };
            logs.push(LogSource::new(log?));
        }
        missing.extend(join_all(logs.iter_mut().map(LogSource::fill)).await.concat());
        logs.retain(|log| log.parts.is_some());
        let lines = take_oldest_lines(logs, held);
        if !lines.is_empty() || !missing.is_empty() {
            return Ok(Some(LogsResponse {
                lines,
                missing,
                ..Default::default()
            }));
        }
        let has_logs = !logs.is_empty();
        let may_add = logs.len() < MAX_MERGED_LOGS && !added.is_done();
        if !has_logs && !may_add {
            return Ok(None);
        }
        if !logs.iter().any(LogSource::is_awaited) {
            tokio::select! {
                biased;
                log = added.next(), if may_add => logs.extend(log.transpose()?.map(LogSource::new)),
                (part, number) = next_of_any(logs), if has_logs => missing.extend(logs[number].receive(part)),
            }
        }
    }
}

/// Returns the next message of any log, and the position of that log. There must be a log, and none may have ended.
async fn next_of_any(logs: &mut [LogSource]) -> (Option<LogsResponse>, usize) {
    let parts = logs.iter_mut().filter_map(|log| log.parts.as_mut());
    let next: Vec<_> = parts.map(|parts| parts.next()).collect();
    let (part, number, _) = select_all(next).await;
    (part, number)
}

/// Removes and returns the buffered lines of all logs, oldest first. Stops when the merge must wait for a log
/// whose buffer is empty, because that log's next line could be the oldest.
fn take_oldest_lines(logs: &mut [LogSource], held: Duration) -> Vec<LogLine> {
    let (mut lines, mut bytes) = (Vec::new(), 0);
    while bytes < MAX_RESPONSE_BYTES
        && (logs.iter().any(|log| log.is_overdue(held)) || !logs.iter().any(LogSource::is_awaited))
    {
        let logs = logs.iter_mut().filter(|log| !log.lines.is_empty());
        let next = logs.min_by_key(|log| (!log.is_overdue(held), log.lines[0].at));
        let Some(line) = next.and_then(|log| log.lines.pop_front()) else {
            break;
        };
        bytes += line.text.len();
        lines.push(line);
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(times: &[i64]) -> LogsResponse {
        let line = |at: &i64| LogLine {
            at: *at,
            ..Default::default()
        };
        LogsResponse {
            lines: times.iter().map(line).collect(),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn task_log_that_is_idle_or_has_old_timestamps_does_not_block_merging_of_other_logs() {
        let every = |ms, times: &'static [i64]| {
            stream::unfold((), move |()| async move {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                Some((part(times), ()))
            })
        };
        let logs = vec![
            every(150, &[]).boxed(),
            every(1, &[0]).boxed(),
            stream::iter([part(&[7]), part(&[8])]).boxed(),
        ];
        let lines = merged(logs, stream::empty().boxed(), true)
            .flat_map(|part| stream::iter(part.expect("no error").lines))
            .map(|line| line.at);
        let others: Vec<i64> = lines
            .filter(|at| std::future::ready(*at > 0))
            .take(2)
            .collect()
            .await;
        assert_eq!(others, [7, 8]);
    }

    #[tokio::test(start_paused = true)]
    async fn merged_log_lines_are_ordered_by_time_without_waiting_for_slow_logs() {
        let slow = stream::once(async {
            tokio::time::sleep(Duration::from_secs(9)).await;
            part(&[2])
        });
        let gone = LogsResponse {
            missing: vec!["gone".into()],
            ..part(&[])
        };
        let logs = vec![
            stream::iter([part(&[1, 4]), part(&[5, 9])]).boxed(),
            stream::iter([part(&[3]), part(&[]), part(&[6, 7])]).boxed(),
            slow.boxed(),
            stream::iter([gone]).boxed(),
        ];
        let responses: Vec<LogsResponse> = merged(logs, stream::empty().boxed(), false)
            .map(|part| part.expect("no error"))
            .collect()
            .await;
        let times: Vec<i64> = responses
            .iter()
            .flat_map(|part| &part.lines)
            .map(|line| line.at)
            .collect();
        assert_eq!(times, [1, 3, 4, 5, 6, 7, 9, 2]);
        let missing: Vec<&String> = responses.iter().flat_map(|part| &part.missing).collect();
        assert_eq!(missing, ["gone"]);
    }

    #[tokio::test(start_paused = true)]
    async fn added_log_waits_until_the_merge_has_room() {
        let (start, lifetime) = (Instant::now(), Duration::from_secs(9));
        let quiet = |_| {
            stream::once(tokio::time::sleep(lifetime))
                .map(|()| part(&[]))
                .boxed()
        };
        let logs = (0..MAX_MERGED_LOGS).map(quiet).collect();
        let added = stream::iter([Ok(stream::iter([part(&[1])]).boxed())]).boxed();
        let first = merged(logs, added, true).next().await;
        assert_eq!(first.expect("a response").expect("no error"), part(&[1]));
        assert!(start.elapsed() >= lifetime);
    }
}
