//! The position from which a followed log resumes after a reconnect.

use crate::wire::{LogCursor, LogLine};

impl LogCursor {
    /// Maximum number of cursors that a manager uses of one request.
    pub const MAX_PER_REQUEST: usize = 1_024;

    /// Returns whether the reader had received `line` of the cursor's task.
    ///
    /// The time decides alone if a node of release 0.1 has sent or relayed a line, which then has no position. It also
    /// tells a log that has started again from the old one.
    pub fn covers(&self, line: &LogLine) -> bool {
        line.at <= self.at && (self.position == 0 || line.position <= self.position)
    }

    /// Moves the cursor past `line`. Times can decrease, because a line has the time of its first byte.
    pub fn advance(&mut self, line: &LogLine) {
        self.task_id.clone_from(&line.task_id);
        self.position = line.position;
        self.at = self.at.max(line.at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_covers_exactly_the_lines_that_were_received() {
        let line = |(at, position): (i64, u64)| LogLine {
            at,
            position,
            ..Default::default()
        };
        let lines = Vec::from_iter([5, 5, 5, 7, 6, 7, 1, 8].into_iter().zip(1..).map(line));
        let mut cursor = LogCursor::default();
        for (last, received) in lines.iter().enumerate() {
            cursor.advance(received);
            for (index, line) in lines.iter().enumerate() {
                assert_eq!(cursor.covers(line), index <= last, "{index} after {last}");
            }
        }
        assert!(!cursor.covers(&line((9, 1))), "the log has started again");
        assert!(cursor.covers(&line((8, 0))) && !cursor.covers(&line((9, 0))));
    }
}
