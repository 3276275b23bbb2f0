//! Merges the logs of several tasks into one stream, ordered by time.

use std::collections::VecDeque;
use std::time::Duration;

use bulkhead_proto::wire::{LogLine, LogsResponse};
use futures::future::{join_all, select_all};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout};

/// How long a log is waited for that says nothing, while others may have lines. What it has later comes when it does.
const PATIENCE: Duration = Duration::from_millis(200);
/// How long lines are held back for others that may be older, while a log is followed and otherwise: an old one may be long. A worker could say very
/// old times for ever.
const HELD: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];
/// Bytes of lines after which an answer is sent.
const ANSWER_BYTES: usize = 64 << 10;

/// One of the logs.
struct Log {
    /// Nothing once it is at its end.
    parts: Option<BoxStream<'static, LogsResponse>>,
    /// What was read of it and not passed on.
    lines: VecDeque<LogLine>,
    /// It said nothing for a while, and is not waited for.
    is_late: bool,
    /// When its newest lines came.
    heard: Instant,
}

impl Log {
    fn is_awaited(&self) -> bool {
        self.lines.is_empty() && self.parts.is_some() && !self.is_late
    }

    fn is_overdue(&self, held: Duration) -> bool {
        !self.lines.is_empty() && self.heard.elapsed() > held
    }

    /// Takes in what came, and answers what could not be reached.
    fn hear(&mut self, part: Option<LogsResponse>) -> Vec<String> {
        self.is_late = false;
        let Some(part) = part else {
            self.parts = None;
            return Vec::new();
        };
        self.heard = Instant::now();
        self.lines.extend(part.lines);
        part.missing
    }

    /// Has lines, if there are any by now or soon.
    async fn fill(&mut self) -> Vec<String> {
        let Some(parts) = self.parts.as_mut().filter(|_| self.lines.is_empty()) else {
            return Vec::new();
        };
        let part = match self.is_late {
            true => parts.next().now_or_never(),
            false => timeout(PATIENCE, next_said(parts)).await.ok(),
        };
        self.is_late = part.is_none();
        part.map_or_else(Vec::new, |part| self.hear(part))
    }
}

/// The next part in which there is something.
async fn next_said(parts: &mut BoxStream<'static, LogsResponse>) -> Option<LogsResponse> {
    loop {
        let part = parts.next().await;
        let is_empty = |it: &LogsResponse| it.lines.is_empty() && it.missing.is_empty();
        if !part.as_ref().is_some_and(is_empty) {
            return part;
        }
    }
}

/// All of them, until the last one is at its end.
pub(super) fn merged(
    logs: Vec<BoxStream<'static, LogsResponse>>,
    follow: bool,
) -> BoxStream<'static, LogsResponse> {
    let held = if follow { HELD[0] } else { HELD[1] };
    let log = |parts| Log {
        parts: Some(parts),
        lines: VecDeque::new(),
        is_late: false,
        heard: Instant::now(),
    };
    let logs: Vec<Log> = logs.into_iter().map(log).collect();
    let next = move |(mut logs, answered): (Vec<Log>, Instant)| async move {
        // While nobody reads, nobody waits.
        logs.iter_mut().for_each(|log| log.heard += answered.elapsed());
        Some((answer(&mut logs, held).await?, (logs, Instant::now())))
    };
    stream::unfold((logs, Instant::now()), next).boxed()
}

/// The next lines, and what could not be reached; nothing once all logs are at their end.
async fn answer(logs: &mut Vec<Log>, held: Duration) -> Option<LogsResponse> {
    let mut missing = Vec::new();
    loop {
        missing.extend(join_all(logs.iter_mut().map(Log::fill)).await.concat());
        let lines = oldest(logs, held);
        if !lines.is_empty() || !missing.is_empty() {
            return Some(LogsResponse { lines, missing });
        }
        logs.retain(|log| log.parts.is_some());
        if logs.is_empty() {
            return None;
        }
        if !logs.iter().any(Log::is_awaited) {
            let parts = logs.iter_mut().filter_map(|log| log.parts.as_mut());
            let next: Vec<_> = parts.map(|parts| parts.next()).collect();
            let (part, number, _) = select_all(next).await;
            missing.extend(logs[number].hear(part));
        }
    }
}

/// The oldest lines, for as long as it is known that no log has older ones.
fn oldest(logs: &mut [Log], held: Duration) -> Vec<LogLine> {
    let (mut lines, mut bytes) = (Vec::new(), 0);
    while bytes < ANSWER_BYTES
        && (logs.iter().any(|log| log.is_overdue(held)) || !logs.iter().any(Log::is_awaited))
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
            missing: Vec::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_log_that_never_says_anything_or_only_old_things_silences_nobody() {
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
        let lines = merged(logs, true)
            .flat_map(|it| stream::iter(it.lines))
            .map(|it| it.at);
        let others: Vec<i64> = lines
            .filter(|at| std::future::ready(*at > 0))
            .take(2)
            .collect()
            .await;
        assert_eq!(others, [7, 8]);
    }

    #[tokio::test(start_paused = true)]
    async fn lines_come_in_the_order_of_time_and_nobody_is_waited_for() {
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
        let answers: Vec<LogsResponse> = merged(logs, false).collect().await;
        let times: Vec<i64> = answers.iter().flat_map(|it| &it.lines).map(|it| it.at).collect();
        assert_eq!(times, [1, 3, 4, 5, 6, 7, 9, 2]);
        let missing: Vec<&String> = answers.iter().flat_map(|it| &it.missing).collect();
        assert_eq!(missing, ["gone"]);
    }
}
