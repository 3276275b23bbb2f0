//! The logs of init, the daemons and the kernel.
//!
//! A writer only appends to memory. The console and each client read at their own pace, and get a notice for the lines that are
//! evicted before they get to them. A slow reader therefore never blocks a writer.

mod buffer;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use buffer::{LogBuffer, LogLine};

use crate::clock;
use crate::error::InitError;
use crate::events::spawn_thread;

const INIT_SOURCE: &str = "init";
/// The source of the kernel's lines. The kernel writes its important lines to the console itself.
pub(crate) const KERNEL_SOURCE: &str = "kernel";
/// Maximum length of a line. A longer line is split.
const MAX_LINE_BYTES: u64 = 4 << 10;
/// Maximum time to wait for the console before init exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the machine's logs.
#[derive(Debug, Clone, Default)]
pub(crate) struct MachineLog(Arc<SharedLog>);

#[derive(Debug, Default)]
struct SharedLog {
    state: Mutex<LogState>,
    changed: Condvar,
    screen: OnceLock<File>,
}

#[derive(Debug, Default)]
struct LogState {
    buffer: LogBuffer,
    /// The sequence number of the first line that the console has not handled.
    console_position: u64,
}

impl MachineLog {
    /// Creates the logs, and starts to copy them to the standard output.
    pub(crate) fn start() -> Result<Self, InitError> {
        let log = Self::default();
        let console = log.clone();
        spawn_thread("console", move || console.copy_to_console())?;
        Ok(log)
    }

    /// Also prints init's own lines on a screen. Those of the daemons would scroll them away.
    pub(crate) fn show_on(&self, screen: File) {
        self.0.screen.get_or_init(|| screen);
    }

    /// Logs a message of init itself.
    pub(crate) fn info(&self, text: impl AsRef<str>) {
        self.append(INIT_SOURCE, text.as_ref());
    }

    /// Appends a line. Control characters become spaces, so that a line cannot control a terminal or forge another line.
    pub(crate) fn append(&self, source: &str, text: &str) {
        let text = text.trim_end().replace(char::is_control, " ");
        let at = clock::wall_ms_at(clock::monotonic());
        self.lock().buffer.push(source, at, text);
        self.0.changed.notify_all();
    }

    /// Appends the lines of `output` until it ends.
    pub(crate) fn capture(&self, source: &str, output: impl Read) {
        let mut reader = BufReader::new(output);
        let mut line = Vec::new();
        while let Ok(1..) = reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line) {
            self.append(source, &String::from_utf8_lossy(&line));
            line.clear();
        }
    }

    /// Returns the last `limit` lines from `position` on, and advances `position` past them.
    pub(crate) fn read(
        &self,
        position: &mut u64,
        limit: usize,
        includes: impl Fn(&str) -> bool,
    ) -> Vec<LogLine> {
        let state = self.lock();
        let start = std::mem::replace(position, state.buffer.end());
        state.buffer.read(start, limit, includes)
    }

    /// Waits until there is a line at `position`, or until the timeout.
    pub(crate) fn wait_for_line(&self, position: u64, timeout: Duration) {
        self.wait_while(timeout, |state| state.buffer.end() <= position);
    }

    /// Waits for a limited time until the console has printed all lines.
    pub(crate) fn flush(&self) {
        let end = self.lock().buffer.end();
        self.wait_while(FLUSH_TIMEOUT, |state| state.console_position < end);
    }

    fn copy_to_console(&self) {
        let mut position = 0;
        loop {
            self.wait_for_line(position, Duration::MAX);
            for line in self.read(&mut position, usize::MAX, |source| source != KERNEL_SOURCE) {
                // There is nowhere to report a broken console, and clients can still read the line.
                let _ = writeln!(io::stdout(), "{}: {}", line.source, line.text);
                if let Some(mut screen) = self.0.screen.get().filter(|_| *line.source == *INIT_SOURCE) {
                    let _ = writeln!(screen, "{INIT_SOURCE}: {}", line.text);
                }
            }
            self.lock().console_position = position;
            self.0.changed.notify_all();
        }
    }

    fn wait_while(&self, timeout: Duration, condition: impl FnMut(&mut LogState) -> bool) {
        drop(self.0.changed.wait_timeout_while(self.lock(), timeout, condition));
    }

    fn lock(&self) -> MutexGuard<'_, LogState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captured_output_is_split_into_bounded_lines_without_control_characters() {
        let log = MachineLog::default();
        let output = [b"a\x1b[2J\rb\xff\n".as_slice(), &[b'x'; 5_000], b"\nlast"].concat();
        log.capture("worker", output.as_slice());
        let lines = log.read(&mut 0, usize::MAX, |_| true);
        let texts: Vec<&str> = lines.iter().map(|line| line.text.as_str()).collect();
        assert_eq!(
            texts,
            ["a [2J b\u{fffd}", &"x".repeat(4_096), &"x".repeat(904), "last"]
        );
    }
}
