//! Sets up logging so that an attacker can neither fill the disk nor forge a log line.
//!
//! Many log lines are triggered by clients, some of them unauthenticated, and contain what they sent. So each
//! field is truncated and escaped, and each call site is rate-limited. Suppressed lines are counted and the
//! count is logged. The cluster's audit log has the complete record of denied requests.
//!
//! A statement with the field `stack` has a limit for each stack, so that one stack cannot hide the lines of another.
//!
//! Each RPC and each reconciliation has a span, whose fields prefix the lines that are logged in it. Spans have the
//! level `debug` and the target `spans`, so they cost nothing unless the filter enables them, as `info,spans=debug` does.

mod recent;

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bulkhead_proto::Method;
use tokio::time::sleep;
use tracing::field::{Empty, Field};
use tracing::{Event, Level, Span, Subscriber};
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::fmt::writer::MakeWriterExt as _;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, Registry};

use crate::environment::{Clock, SystemClock};
use crate::sync::lock;
use recent::RecentLines;

/// Maximum length of a field in a log line. The limit is enough for an error with its causes, which typically
/// has a few hundred characters.
const MAX_FIELD_CHARS: usize = 1_024;
/// Maximum number of log lines that one logging statement may write in each [`RATE_WINDOW`]. At 300 bytes per
/// line, a statement that logs continuously writes about 10 MB per day.
const MAX_LINES_PER_WINDOW: u64 = 100;
/// Maximum number of counters for single stacks. Beyond it, further stacks share the limit of their statement.
const MAX_STACK_COUNTERS: usize = 256;
const RATE_WINDOW: Duration = Duration::from_secs(300);
/// Interval at which the number of log lines that the rate limit suppressed is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The latest lines of this process's log. Like the subscriber that writes them, they belong to the whole process.
static RECENT_LINES: RecentLines = RecentLines::new();

/// Starts logging to standard error. The caller must run [`LogRateLimiter::report_suppressed`] in the
/// background.
pub fn start(filter: EnvFilter) -> LogRateLimiter {
    let counts = LogRateLimiter::new(Arc::new(SystemClock::start()));
    subscriber(filter, counts.clone(), std::io::stderr.and(|| &RECENT_LINES)).init();
    counts
}

/// Returns the latest whole lines that this process has logged since [`start`], oldest first. The text has at most
/// [`bulkhead_proto::limits::MAX_DAEMON_LOG_BYTES`] bytes.
pub fn recent_lines() -> String {
    RECENT_LINES.text()
}

/// Returns the span of an RPC with the HTTP/2 path `path`, which is untrusted. The server records `actor` once it knows
/// the caller.
pub fn rpc_span(path: &str) -> Span {
    let method = || Method::from_path(path).map_or("unknown", Method::path);
    tracing::debug_span!(target: "spans", "rpc", method = method(), actor = Empty)
}

/// Returns the span of one pass of a control loop. `term` is the Raft term, if only the leader runs the loop. A pass
/// about a single object records `object.id`.
pub fn reconcile_span(controller: &'static str, term: Option<u64>) -> Span {
    tracing::debug_span!(target: "spans", "reconcile", controller, raft.term = term, object.id = Empty)
}

fn subscriber<W>(filter: EnvFilter, counts: LogRateLimiter, writer: W) -> impl Subscriber + Send + Sync
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let fields = debug_fn(|writer, field, value| {
        if field.name() != "message" {
            write!(writer, "{}=", field.name())?;
        }
        let mut text = SanitizingWriter {
            writer,
            left: MAX_FIELD_CHARS,
        };
        match write!(text, "{value:?}") {
            Err(_) if text.left == 0 => Ok(()), // it was truncated
            written => written,
        }
    });
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_ansi(false)
        .fmt_fields(fields.delimited(" "));
    Registry::default().with(filter).with(lines).with(counts)
}

/// A writer that truncates its input and escapes line breaks and terminal control characters.
struct SanitizingWriter<'a, W> {
    writer: &'a mut W,
    left: usize,
}

impl<W: fmt::Write> fmt::Write for SanitizingWriter<'_, W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for char in text.chars() {
            if self.left == 0 {
                self.writer.write_char('…')?;
                return Err(fmt::Error); // stops the formatting
            }
            self.left -= 1;
            match char {
                '"' | '\'' | '\\' => self.writer.write_char(char)?,
                _ => write!(self.writer, "{}", char.escape_debug())?,
            }
        }
        Ok(())
    }
}

/// The number of lines that one logging statement has written in the current rate limit window.
#[derive(Debug, Default)]
struct LogCallSiteCounter {
    since: Duration,
    lines: u64,
    /// The message of the first suppressed line, without its fields.
    message: String,
}

/// The counters by call site and stack. The stack is empty for the lines that share the limit of their call site.
type LogCounters = BTreeMap<(&'static str, String), LogCallSiteCounter>;

/// Limits the number of log lines per call site and counts the suppressed ones.
#[derive(Debug, Clone)]
pub struct LogRateLimiter {
    clock: Arc<dyn Clock>,
    kinds: Arc<Mutex<LogCounters>>,
}

impl LogRateLimiter {
    fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            kinds: Arc::default(),
        }
    }

    /// Periodically logs the number of suppressed lines. Never returns.
    pub async fn report_suppressed(self) {
        loop {
            sleep(REPORT_INTERVAL).await;
            self.flush_expired();
        }
    }

    /// Drops the counters whose window has expired, and logs how many lines each suppressed.
    fn flush_expired(&self) {
        let now = self.clock.monotonic();
        let mut over = Vec::new();
        self.kinds().retain(|_, kind| {
            let is_current = now < kind.since + RATE_WINDOW;
            if !is_current && kind.lines > MAX_LINES_PER_WINDOW {
                over.push((
                    std::mem::take(&mut kind.message),
                    kind.lines - MAX_LINES_PER_WINDOW,
                ));
            }
            is_current
        });
        // Log after releasing the lock, because these lines are counted too.
        for (sample, lines) in over {
            tracing::warn!(lines, sample, "similar log lines were suppressed");
        }
    }

    /// Counts a log line from `call_site` against its rate limit, and returns whether to write the line.
    fn count(
        &self,
        call_site: &'static str,
        stack: String,
        now: Duration,
        get_message: impl FnOnce() -> String,
    ) -> bool {
        let mut kinds = self.kinds();
        let mut key = (call_site, stack);
        let stack_counters = || kinds.keys().filter(|(_, stack)| !stack.is_empty()).count();
        if !kinds.contains_key(&key) && stack_counters() >= MAX_STACK_COUNTERS {
            key.1.clear();
        }
        let kind = kinds.entry(key).or_insert_with(|| LogCallSiteCounter {
            since: now,
            ..LogCallSiteCounter::default()
        });
        kind.lines += 1;
        if kind.lines == MAX_LINES_PER_WINDOW + 1 {
            kind.message = get_message();
        }
        kind.lines <= MAX_LINES_PER_WINDOW
    }

    fn kinds(&self) -> MutexGuard<'_, LogCounters> {
        lock(&self.kinds)
    }
}

impl<S: Subscriber> Layer<S> for LogRateLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        // Debug and trace output is not rate-limited.
        if *metadata.level() > Level::INFO {
            return true;
        }
        let (stack, now) = (field_text(event, "stack"), self.clock.monotonic());
        self.count(metadata.name(), stack, now, || field_text(event, "message"))
    }
}

/// Returns the value of an event's field, or an empty text if the event has no such field.
fn field_text(event: &Event<'_>, name: &str) -> String {
    let mut text = String::new();
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
        if field.name() == name {
            text = format!("{value:?}");
        }
    });
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default)]
    struct FakeClock(Mutex<Duration>);

    impl Clock for FakeClock {
        fn wall_millis(&self) -> u64 {
            0
        }

        fn monotonic(&self) -> Duration {
            *self.0.lock().expect("not poisoned")
        }
    }

    /// Returns the lines that are logged during `run`.
    fn logged(run: impl FnOnce(&LogRateLimiter, &FakeClock)) -> Vec<String> {
        logged_with("info", run)
    }

    fn logged_with(filter: &str, run: impl FnOnce(&LogRateLimiter, &FakeClock)) -> Vec<String> {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let reading = std::thread::spawn(move || std::io::read_to_string(reader).expect("text"));
        let clock = Arc::new(FakeClock::default());
        let counts = LogRateLimiter::new(clock.clone());
        let writer = Mutex::new(writer);
        let subscriber = subscriber(EnvFilter::new(filter), counts.clone(), writer);
        tracing::subscriber::with_default(subscriber, || run(&counts, &clock));
        let text = reading.join().expect("no panic");
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn spans_prefix_log_lines_only_if_the_filter_enables_them() {
        let work = |_: &LogRateLimiter, _: &FakeClock| {
            let rpc = rpc_span(Method::ControlWatch.path());
            rpc.record("actor", "user/a")
                .in_scope(|| tracing::info!("served"));
            rpc_span("/forged").in_scope(|| tracing::info!("denied"));
            reconcile_span("groups", Some(7)).in_scope(|| tracing::info!("planned"));
        };
        let lines = logged_with("info,spans=debug", work);
        assert_eq!(lines.len(), 3);
        for (line, span) in lines.iter().zip([
            r#"rpc{method="/bulkhead.v1.Control/Watch" actor="user/a"}"#,
            r#"rpc{method="unknown"}"#,
            r#"reconcile{controller="groups" raft.term=7}"#,
        ]) {
            assert!(line.contains(span), "{line}");
        }
        assert!(!logged(work).concat().contains('{'));
    }

    #[test]
    fn long_log_field_is_truncated_and_later_fields_are_kept() {
        let path = "x".repeat(15_000);
        let lines = logged(|_, _| tracing::warn!(path, actor = %path, code = 7, "call denied"));
        let [line] = lines.as_slice() else {
            panic!("{lines:?}")
        };
        assert!(line.len() < 2 * MAX_FIELD_CHARS + 200, "{}", line.len());
        assert!(
            line.contains("call denied path=\"xxx") && line.ends_with("x… code=7"),
            "{line}"
        );
    }

    #[test]
    fn log_field_cannot_forge_a_log_line() {
        let name = "a\nERROR all is lost \u{1b}[31m \u{202e}";
        let lines = logged(|_, _| tracing::warn!(name, shown = %name, "it's \"refused\""));
        let [line] = lines.as_slice() else {
            panic!("{lines:?}")
        };
        assert!(line.contains("it's \"refused\""), "{line}");
        assert!(!line.contains(['\u{1b}', '\u{202e}']), "{line}");
    }

    #[test]
    fn log_flood_of_one_stack_does_not_hide_the_lines_of_another() {
        let deny = |stack: &str| tracing::warn!(stack, "call denied");
        let lines = logged(|_, _| {
            (0..2 * MAX_LINES_PER_WINDOW).for_each(|_| deny("flood"));
            deny("shop");
        });
        assert_eq!(lines.len() as u64, MAX_LINES_PER_WINDOW + 1);
        assert!(lines.last().is_some_and(|line| line.contains("shop")));

        let lines = logged(|_, _| (0..4 * MAX_STACK_COUNTERS).for_each(|n| deny(&n.to_string())));
        assert_eq!(
            lines.len() as u64,
            MAX_STACK_COUNTERS as u64 + MAX_LINES_PER_WINDOW
        );
    }

    #[test]
    fn log_flood_is_rate_limited_and_suppressed_lines_are_counted() {
        let flood = |n| (0..n).for_each(|n| tracing::warn!(n, "call denied"));
        let lines = logged(|counts, clock| {
            flood(MAX_LINES_PER_WINDOW + 5_000);
            tracing::warn!("another thing");
            counts.flush_expired();
            *clock.0.lock().expect("not poisoned") = RATE_WINDOW;
            counts.flush_expired();
            flood(1);
        });
        let written = lines
            .iter()
            .filter(|line| line.contains("call denied n="))
            .count();
        assert_eq!(written as u64, MAX_LINES_PER_WINDOW + 1);
        let summary: Vec<_> = lines.iter().filter(|line| line.contains("suppressed")).collect();
        let [summary] = summary.as_slice() else {
            panic!("{summary:?}")
        };
        assert!(summary.contains("lines=5000 sample=\"call denied\""), "{summary}");
        assert!(lines.iter().any(|line| line.contains("another thing")));
    }
}
