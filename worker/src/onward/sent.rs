//! Records how far each task's log was forwarded, so that a restarted worker continues there.

use bulkhead_identity::store::replace;
use bulkhead_proto::TaskId;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Until when each task's log was taken. Lines of the last millisecond are sent again after a restart: twice is better than never.
#[derive(Debug)]
pub(super) struct Sent {
    file: PathBuf,
    until: BTreeMap<TaskId, i64>,
}

/// Of a log that was taken to its end.
const WHOLE: i64 = i64::MAX;

impl Sent {
    /// What the file says; without one nothing was taken.
    pub(super) fn open(file: PathBuf) -> Self {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let entry = |line: &str| {
            let (task, until) = line.split_once(' ')?;
            Some((task.parse().ok()?, until.parse().ok()?))
        };
        let until = text.lines().filter_map(entry).collect();
        Self { file, until }
    }

    pub(super) fn until(&self, task: TaskId) -> i64 {
        self.until.get(&task).copied().unwrap_or(0)
    }

    pub(super) fn is_whole(&self, task: TaskId) -> bool {
        self.until(task) == WHOLE
    }

    pub(super) fn note(&mut self, task: TaskId, at_ms: i64) {
        self.until.insert(task, at_ms);
    }

    pub(super) fn whole(&mut self, task: TaskId) {
        self.note(task, WHOLE);
    }

    /// Forgets other tasks than these, and writes down what changed.
    pub(super) fn keep(&mut self, is_there: impl Fn(TaskId) -> bool) {
        self.until.retain(|task, _| is_there(*task));
        let lines = self.until.iter().map(|(task, until)| format!("{task} {until}\n"));
        let text: String = lines.collect();
        if std::fs::read_to_string(&self.file).is_ok_and(|known| known == text) {
            return;
        }
        if let Err(error) = replace(&self.file, text.as_bytes()) {
            tracing::debug!(%error, "could not record how far logs were sent");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_taken_is_known_after_a_restart_for_as_long_as_its_task_is_there() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("sent-logs");
        let [one, two] = [1, 2].map(|n| TaskId::from_bytes([n; 16]));
        let mut sent = Sent::open(file.clone());
        sent.note(one, 5);
        sent.whole(two);
        sent.keep(|_| true);
        let mut again = Sent::open(file.clone());
        assert_eq!(
            (again.until(one), again.is_whole(one), again.is_whole(two)),
            (5, false, true)
        );
        again.keep(|task| task == one);
        assert!(!Sent::open(file).is_whole(two));
    }
}
