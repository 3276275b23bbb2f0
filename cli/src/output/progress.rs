//! Progress output on stderr, with one line per item.
//!
//! A terminal is repainted. Any other output gets one line per state change, so that logs stay readable.

use std::io::Write;

use bulkhead_proto::text::{printable, printable_lines};
use clap::ValueEnum;
use serde::Serialize;

use super::{json_line, to_value};

/// The format of progress output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Default)]
pub(crate) enum ProgressKind {
    /// Repainted on a terminal, plain elsewhere
    #[default]
    Auto,
    /// Repainted lines
    Tty,
    /// One line for each change
    Plain,
    /// One JSON object for each change
    Json,
    /// No progress output
    None,
}

/// A progress display: status lines that are updated while a command waits.
pub(crate) struct ProgressDisplay<'a> {
    kind: ProgressKind,
    out: &'a mut dyn Write,
    shown: ProgressLines,
}

/// The lines that a progress display shows.
#[derive(Debug, Default)]
pub(crate) struct ProgressLines {
    /// The key and state of each line, in insertion order.
    lines: Vec<(String, String)>,
    painted: usize,
}

/// One line of `--progress json`.
#[derive(Serialize)]
#[serde(untagged)]
enum ProgressEntry<'a> {
    State { subject: &'a str, state: &'a str },
    Note { note: &'a str },
}

impl<'a> ProgressDisplay<'a> {
    /// Creates a progress display that writes to `out`.
    pub(crate) fn new(kind: ProgressKind, terminal: bool, out: &'a mut dyn Write) -> Self {
        let kind = match (kind, terminal) {
            (ProgressKind::Auto, true) => ProgressKind::Tty,
            (ProgressKind::Auto, false) => ProgressKind::Plain,
            (kind, _) => kind,
        };
        Self {
            kind,
            out,
            shown: ProgressLines::default(),
        }
    }

    /// Continues the lines of an earlier display. Nothing else may have been printed since.
    pub(crate) fn resume(self, shown: ProgressLines) -> Self {
        Self { shown, ..self }
    }

    /// Releases the output, and returns the lines for [`Self::resume`].
    pub(crate) fn suspend(self) -> ProgressLines {
        self.shown
    }

    /// Sets the state of `key`. Prints nothing if it is unchanged.
    pub(crate) fn set(&mut self, key: &str, line: &str) {
        let (key, line) = (printable(key), printable(line));
        match self.shown.lines.iter_mut().find(|(kept, _)| *kept == key) {
            Some((_, kept)) if *kept == line => return,
            Some((_, kept)) => kept.clone_from(&line),
            None => self.shown.lines.push((key.clone(), line.clone())),
        }
        let text = match self.kind {
            ProgressKind::None => String::new(),
            ProgressKind::Json => json_line(&to_value(ProgressEntry::State {
                subject: &key,
                state: &line,
            })),
            ProgressKind::Plain | ProgressKind::Auto => format!("{key}: {line}\n"),
            ProgressKind::Tty => self.repaint(),
        };
        self.write_text(&text);
    }

    /// Prints a permanent message. Later progress lines appear below it.
    pub(crate) fn note(&mut self, text: &str) {
        let text = match self.kind {
            ProgressKind::None => String::new(),
            ProgressKind::Json => json_line(&to_value(ProgressEntry::Note { note: text })),
            ProgressKind::Plain | ProgressKind::Auto | ProgressKind::Tty => printable_lines(text) + "\n",
        };
        self.shown = ProgressLines::default();
        self.write_text(&text);
    }

    fn repaint(&mut self) -> String {
        let up = match self.shown.painted {
            0 => String::new(),
            lines => format!("\x1b[{lines}A\x1b[J"),
        };
        self.shown.painted = self.shown.lines.len();
        let body = self
            .shown
            .lines
            .iter()
            .map(|(key, line)| format!("{key}  {line}\n"));
        up + &body.collect::<String>()
    }

    fn write_text(&mut self, text: &str) {
        // A failure to write progress must not stop the command.
        let written = self.out.write_all(text.as_bytes());
        let _ = written.and_then(|()| self.out.flush());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(kind: ProgressKind, terminal: bool) -> String {
        let mut out = Vec::new();
        let mut progress = ProgressDisplay::new(kind, terminal, &mut out);
        progress.set("web.1", "pending");
        progress.set("web.1", "pending");
        progress.set("web.1", "running");
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn unchanged_progress_line_is_printed_only_once() {
        assert_eq!(
            render(ProgressKind::Auto, false),
            "web.1: pending\nweb.1: running\n"
        );
        assert_eq!(
            render(ProgressKind::Plain, true),
            "web.1: pending\nweb.1: running\n"
        );
        assert_eq!(render(ProgressKind::None, true), "");
        assert_eq!(
            render(ProgressKind::Auto, true),
            "web.1  pending\n\x1b[1A\x1b[Jweb.1  running\n"
        );
        assert!(render(ProgressKind::Json, false).starts_with("{\"state\":\"pending\""));
    }
}
