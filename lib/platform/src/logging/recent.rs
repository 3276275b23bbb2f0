//! Keeps the latest log lines in memory, so that an administrator can get them through the API.

use std::collections::VecDeque;
use std::io;
use std::sync::Mutex;

use bulkhead_proto::limits::MAX_DAEMON_LOG_BYTES;

use crate::sync::lock;

/// The latest log lines, up to [`MAX_DAEMON_LOG_BYTES`]. Each write must be a whole line.
#[derive(Debug)]
pub(super) struct RecentLines(Mutex<VecDeque<u8>>);

impl RecentLines {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(lock(&self.0).make_contiguous()).into_owned()
    }
}

impl io::Write for &RecentLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut bytes = lock(&self.0);
        while !bytes.is_empty() && bytes.len() + line.len() > MAX_DAEMON_LOG_BYTES {
            while bytes.pop_front().is_some_and(|byte| byte != b'\n') {}
        }
        if line.len() <= MAX_DAEMON_LOG_BYTES {
            bytes.extend(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn recent_log_lines_are_bounded_and_the_oldest_whole_lines_are_dropped() {
        let recent = RecentLines::new();
        for number in 0..100_000 {
            (&recent)
                .write_all(format!("line {number}\n").as_bytes())
                .expect("written");
        }
        let text = recent.text();
        assert!((MAX_DAEMON_LOG_BYTES - 20..=MAX_DAEMON_LOG_BYTES).contains(&text.len()));
        assert!(text.starts_with("line ") && text.ends_with("line 99999\n"));
    }
}
