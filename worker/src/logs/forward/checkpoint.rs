//! Checkpoints of how far each task's log has been forwarded, so that a restarted worker resumes there.

use bulkhead_identity::key_file::replace;
use bulkhead_proto::TaskId;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The timestamp, in milliseconds, of the last forwarded log line of each task. Delivery is at least once:
/// after a restart, lines with exactly that timestamp are sent again.
#[derive(Debug)]
pub(super) struct LogForwardCheckpoints {
    file: PathBuf,
    until: BTreeMap<TaskId, i64>,
}

/// The sentinel timestamp that marks a task's log as completely forwarded.
const COMPLETE: i64 = i64::MAX;

impl LogForwardCheckpoints {
    /// Loads the checkpoints. A missing file means that nothing has been forwarded.
    pub(super) fn open(file: PathBuf) -> Self {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let entry = |line: &str| {
            let (task, until) = line.split_once(' ')?;
            Some((task.parse().ok()?, until.parse().ok()?))
        };
        let until = text.lines().filter_map(entry).collect();
        Self { file, until }
    }

    pub(super) fn position(&self, task: TaskId) -> i64 {
        self.until.get(&task).copied().unwrap_or(0)
    }

    pub(super) fn is_complete(&self, task: TaskId) -> bool {
        self.position(task) == COMPLETE
    }

    pub(super) fn advance(&mut self, task: TaskId, at_ms: i64) {
        self.until.insert(task, at_ms);
    }

    pub(super) fn mark_complete(&mut self, task: TaskId) {
        self.advance(task, COMPLETE);
    }

    /// Forgets the log positions of tasks that no longer exist, and saves the other positions if they changed.
    pub(super) fn prune_and_save(&mut self, exists: impl Fn(TaskId) -> bool) {
        self.until.retain(|task, _| exists(*task));
        let lines = self.until.iter().map(|(task, until)| format!("{task} {until}\n"));
        let text: String = lines.collect();
        if std::fs::read_to_string(&self.file).is_ok_and(|known| known == text) {
            return;
        }
        if let Err(error) = replace(&self.file, text.as_bytes()) {
            tracing::debug!(%error, "could not save the log forwarding checkpoints");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_forwarding_checkpoints_survive_restart_until_task_is_removed() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("sent-logs");
        let [one, two] = [1, 2].map(|n| TaskId::from_bytes([n; 16]));
        let mut sent = LogForwardCheckpoints::open(file.clone());
        sent.advance(one, 5);
        sent.mark_complete(two);
        sent.prune_and_save(|_| true);
        let mut again = LogForwardCheckpoints::open(file.clone());
        assert_eq!(
            (
                again.position(one),
                again.is_complete(one),
                again.is_complete(two)
            ),
            (5, false, true)
        );
        again.prune_and_save(|task| task == one);
        assert!(!LogForwardCheckpoints::open(file).is_complete(two));
    }
}
