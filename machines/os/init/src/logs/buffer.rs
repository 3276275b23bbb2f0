//! A ring buffer for each source of log lines. A noisy source evicts only its own lines.

use std::collections::{BTreeMap, VecDeque};

use super::INIT_SOURCE;

/// Maximum memory for the lines of one source.
const MAX_SOURCE_BYTES: usize = 512 << 10;

/// One line of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogLine {
    /// The position among the lines of all sources, from 0.
    pub sequence: u64,
    /// Milliseconds since the Unix epoch.
    pub at: i64,
    pub source: String,
    pub text: String,
}

impl LogLine {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.source.len() + self.text.len()
    }
}

#[derive(Debug, Default)]
struct SourceRing {
    lines: VecDeque<LogLine>,
    bytes: usize,
    /// The newest line that was evicted.
    evicted: Option<LogLine>,
}

/// The most recent lines of all sources.
#[derive(Debug, Default)]
pub(super) struct LogBuffer {
    sources: BTreeMap<String, SourceRing>,
    end: u64,
}

impl LogBuffer {
    /// Returns the sequence number that the next line will get.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn push(&mut self, source: &str, at: i64, text: String) {
        let line = LogLine {
            sequence: self.end,
            at,
            source: source.to_owned(),
            text,
        };
        self.end += 1;
        let ring = self.sources.entry(source.to_owned()).or_default();
        ring.bytes += line.memory_bytes();
        ring.lines.push_back(line);
        while ring.bytes > MAX_SOURCE_BYTES
            && let Some(oldest) = ring.lines.pop_front()
        {
            ring.bytes -= oldest.memory_bytes();
            ring.evicted = Some(oldest);
        }
    }

    /// Returns the last `limit` lines of the included sources whose sequence number is at least `start`, oldest first.
    /// If some of them were evicted, a line of init says so in their place.
    pub(super) fn read(&self, start: u64, limit: usize, includes: impl Fn(&str) -> bool) -> Vec<LogLine> {
        let rings = || self.sources.iter().filter(|(source, _)| includes(source));
        let gaps: Vec<LogLine> = rings()
            .filter_map(|(_, ring)| ring.evicted.as_ref().filter(|line| line.sequence >= start))
            .map(|evicted| LogLine {
                source: INIT_SOURCE.to_owned(),
                text: format!("lines of {} up to this point are no longer kept", evicted.source),
                ..*evicted
            })
            .collect();
        let mut lines: Vec<&LogLine> = rings()
            .flat_map(|(_, ring)| ring.lines.iter().rev().take_while(|line| line.sequence >= start))
            .chain(&gaps)
            .collect();
        lines.sort_unstable_by_key(|line| line.sequence);
        let skipped = lines.len().saturating_sub(limit);
        lines.into_iter().skip(skipped).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(lines: &[LogLine]) -> String {
        lines.iter().map(|line| line.text.as_str()).collect()
    }

    #[test]
    fn read_merges_sources_in_order_and_applies_start_limit_and_filter() {
        let mut buffer = LogBuffer::default();
        for (source, text) in [("worker", "a"), ("init", "b"), ("worker", "c"), ("kernel", "d")] {
            buffer.push(source, 0, text.to_owned());
        }
        assert_eq!(texts(&buffer.read(0, usize::MAX, |_| true)), "abcd");
        assert_eq!(texts(&buffer.read(1, usize::MAX, |_| true)), "bcd");
        assert_eq!(texts(&buffer.read(0, 2, |_| true)), "cd");
        assert_eq!(texts(&buffer.read(0, 1, |source| source == "worker")), "c");
        assert_eq!(texts(&buffer.read(buffer.end(), usize::MAX, |_| true)), "");
    }

    #[test]
    fn flood_of_empty_lines_evicts_only_the_oldest_lines_of_its_source() {
        let mut buffer = LogBuffer::default();
        buffer.push("init", 0, "booted".to_owned());
        for _ in 0..20_000 {
            buffer.push("worker", 0, String::new());
        }
        let mut kept = buffer.read(0, usize::MAX, |source| source == "worker");
        kept.retain(|line| line.source == "worker");
        assert!(kept.iter().map(LogLine::memory_bytes).sum::<usize>() <= MAX_SOURCE_BYTES);
        assert_eq!(kept.last().map(|line| line.sequence), Some(20_000));
        assert_eq!(
            texts(&buffer.read(0, usize::MAX, |_| true)),
            ["booted", "lines of worker up to this point are no longer kept"].concat()
        );
    }

    #[test]
    fn reader_gets_every_line_or_a_notice_of_the_gap() {
        let mut buffer = LogBuffer::default();
        for _ in 0..300 {
            buffer.push("worker", 0, "x".repeat(4000));
        }
        for start in 0..buffer.end() {
            let lines = buffer.read(start, usize::MAX, |_| true);
            let kept = lines.iter().filter(|line| line.source == "worker").count();
            let has_gap = start + (kept as u64) < buffer.end();
            assert_eq!(lines.len(), kept + usize::from(has_gap), "from {start}");
            assert_eq!(
                lines[0].text.starts_with("lines of worker"),
                has_gap,
                "from {start}"
            );
        }
        assert_eq!(buffer.read(0, usize::MAX, |_| true)[0].source, "init");
    }
}
