//! Sets up a program's logging, so that an attacker can neither fill the disk with log lines nor forge a
//! line.
//!
//! Much of what is logged was caused by a caller, some of whom proved nothing, and holds what that caller sent. So each text
//! has a limit and stays on its line, and of each kind of line only so many are written in a time; the others are counted,
//! and their number is written. What was refused to whom, without gaps, is in the cluster's audit log.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::sleep;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, Registry};

use crate::seam::{Clock, SystemClock};

/// Characters of one field. An error with its causes has some hundreds.
const FIELD_CHARS: usize = 1_024;
/// Lines of one kind that are written in each [`SPAN`]. Twice as many let a flood write twice as much: with lines of 300 bytes
/// it is some 10 MB a day.
const LINES: u64 = 100;
const SPAN: Duration = Duration::from_secs(300);
/// What was left out is looked for this often.
const LOOK: Duration = Duration::from_secs(10);

/// Logs to standard error from now on. Run [`LeftOut::tell`] beside the program.
pub fn start(filter: EnvFilter) -> LeftOut {
    let counts = LeftOut::new(Arc::new(SystemClock::start()));
    subscriber(filter, counts.clone(), std::io::stderr).init();
    counts
}

fn subscriber<W>(filter: EnvFilter, counts: LeftOut, writer: W) -> impl Subscriber + Send + Sync
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let fields = debug_fn(|writer, field, value| {
        if field.name() != "message" {
            write!(writer, "{}=", field.name())?;
        }
        let mut text = Bounded {
            writer,
            left: FIELD_CHARS,
        };
        match write!(text, "{value:?}") {
            Err(_) if text.left == 0 => Ok(()), // it was cut
            written => written,
        }
    });
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_ansi(false)
        .fmt_fields(fields.delimited(" "));
    Registry::default().with(filter).with(lines).with(counts)
}

/// Writes the beginning of a text, and nothing that ends the line or steers a terminal.
struct Bounded<'a, W> {
    writer: &'a mut W,
    left: usize,
}

impl<W: fmt::Write> fmt::Write for Bounded<'_, W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for char in text.chars() {
            if self.left == 0 {
                self.writer.write_char('…')?;
                return Err(fmt::Error); // whoever formats stops here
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

/// Lines of one kind: those of one place in the code.
#[derive(Debug, Default)]
struct Kind {
    since: Duration,
    lines: u64,
    /// What the last one said, without its fields.
    said: String,
}

/// Counts the lines, and those that are not written.
#[derive(Debug, Clone)]
pub struct LeftOut {
    clock: Arc<dyn Clock>,
    kinds: Arc<Mutex<BTreeMap<&'static str, Kind>>>,
}

impl LeftOut {
    fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            kinds: Arc::default(),
        }
    }

    /// Writes how many lines were left out, as long as the program runs.
    pub async fn tell(self) {
        loop {
            sleep(LOOK).await;
            self.tell_now();
        }
    }

    /// Forgets the kinds whose time is over, and tells of those that were too many how many were left out.
    fn tell_now(&self) {
        let now = self.clock.monotonic();
        let mut over = Vec::new();
        self.kinds().retain(|_, kind| {
            let goes_on = now < kind.since + SPAN;
            if !goes_on && kind.lines > LINES {
                over.push((std::mem::take(&mut kind.said), kind.lines - LINES));
            }
            goes_on
        });
        // Written once the lock is free: these lines are counted, too.
        for (said, lines) in over {
            tracing::warn!(lines, said, "further lines like this one were left out");
        }
    }

    /// Whether one more line of this place is written.
    fn count(&self, place: &'static str, now: Duration, said: impl FnOnce() -> String) -> bool {
        let mut kinds = self.kinds();
        let kind = kinds.entry(place).or_insert_with(|| Kind {
            since: now,
            ..Kind::default()
        });
        kind.lines += 1;
        if kind.lines == LINES + 1 {
            kind.said = said();
        }
        kind.lines <= LINES
    }

    fn kinds(&self) -> MutexGuard<'_, BTreeMap<&'static str, Kind>> {
        self.kinds.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: Subscriber> Layer<S> for LeftOut {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        // Who asks for more than `info` wants it all.
        *metadata.level() > Level::INFO
            || self.count(metadata.name(), self.clock.monotonic(), || message(event))
    }
}

/// What an event says, without its fields.
fn message(event: &Event<'_>) -> String {
    let mut message = String::new();
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
        if field.name() == "message" {
            message = format!("{value:?}");
        }
    });
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default)]
    struct At(Mutex<Duration>);

    impl Clock for At {
        fn wall_millis(&self) -> u64 {
            0
        }

        fn monotonic(&self) -> Duration {
            *self.0.lock().expect("not poisoned")
        }
    }

    /// What is written while this runs, line by line.
    fn logged(run: impl FnOnce(&LeftOut, &At)) -> Vec<String> {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let reading = std::thread::spawn(move || std::io::read_to_string(reader).expect("text"));
        let clock = Arc::new(At::default());
        let counts = LeftOut::new(clock.clone());
        let writer = Mutex::new(writer);
        let subscriber = subscriber(EnvFilter::new("info"), counts.clone(), writer);
        tracing::subscriber::with_default(subscriber, || run(&counts, &clock));
        let text = reading.join().expect("no panic");
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_long_text_is_cut_and_what_follows_is_still_there() {
        let path = "x".repeat(15_000);
        let lines = logged(|_, _| tracing::warn!(path, actor = %path, code = 7, "call denied"));
        let [line] = lines.as_slice() else {
            panic!("{lines:?}")
        };
        assert!(line.len() < 2 * FIELD_CHARS + 200, "{}", line.len());
        assert!(
            line.contains("call denied path=\"xxx") && line.ends_with("x… code=7"),
            "{line}"
        );
    }

    #[test]
    fn nobody_writes_a_line_of_their_own() {
        let name = "a\nERROR all is lost \u{1b}[31m \u{202e}";
        let lines = logged(|_, _| tracing::warn!(name, shown = %name, "it's \"refused\""));
        let [line] = lines.as_slice() else {
            panic!("{lines:?}")
        };
        assert!(line.contains("it's \"refused\""), "{line}");
        assert!(!line.contains(['\u{1b}', '\u{202e}']), "{line}");
    }

    #[test]
    fn a_flood_is_some_lines_and_a_number() {
        let flood = |n| (0..n).for_each(|n| tracing::warn!(n, "call denied"));
        let lines = logged(|counts, clock| {
            flood(LINES + 5_000);
            tracing::warn!("another thing");
            counts.tell_now();
            *clock.0.lock().expect("not poisoned") = SPAN;
            counts.tell_now();
            flood(1);
        });
        let written = lines.iter().filter(|it| it.contains("call denied n=")).count();
        assert_eq!(written as u64, LINES + 1);
        let told: Vec<_> = lines.iter().filter(|it| it.contains("left out")).collect();
        let [told] = told.as_slice() else {
            panic!("{told:?}")
        };
        assert!(told.contains("lines=5000 said=\"call denied\""), "{told}");
        assert!(lines.iter().any(|it| it.contains("another thing")));
    }
}
