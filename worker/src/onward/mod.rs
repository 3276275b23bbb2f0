//! Forwards the logs of tasks to a file, to syslog or to OpenTelemetry, as `--send-logs` says.
//!
//! There is no queue: lines that the receiver has not taken yet are read again from the tasks' own log files. A receiver that is away for longer than
//! those files reach back loses lines, and is told how many files were overwritten.

mod followed;
mod format;
mod place;
mod sent;

use crate::member::Member;
use bulkhead_proto::TaskId;
use followed::Logs;
use format::Entry;
pub use place::Place;
pub(crate) use place::{Sender, authorities};
use sent::Sent;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Between looks at logs that had nothing new.
const LOOK: Duration = Duration::from_millis(500);
/// Bytes of lines that are read before they are sent.
const BATCH_BYTES: usize = 512 << 10;
/// Lines, and their bytes, that are handed over at once.
const PART_LINES: usize = 4_096;
const PART_BYTES: usize = 256 << 10;
/// First and longest wait after a place did not take something.
const AGAIN: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// A task whose log is sent on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// Which.
    pub task: TaskId,
    /// Its service's name.
    pub service: String,
    /// Its number there.
    pub slot: u32,
}

/// Runs for as long as the agent tells which tasks there are.
pub(crate) async fn run(
    member: Arc<Member>,
    mut sender: Sender,
    mut sources: watch::Receiver<Arc<Vec<Source>>>,
) {
    let runtime = &member.node.runtime;
    let node = &member.keep.name;
    let mut sent = Sent::open(member.node.config.data.join("sent-logs"));
    let mut logs = Logs::default();
    // Before the agent knows its tasks there seem to be none.
    if sources.changed().await.is_err() {
        return;
    }
    loop {
        let tasks = sources.borrow_and_update().clone();
        logs.follow(&tasks, &sent);
        let (batch, has_more) = logs.read(runtime).await;
        for part in at_once(&batch) {
            let mut delivered = std::pin::pin!(deliver(&mut sender, node, part));
            // Tasks may come and go while the place is away.
            while timeout(LOOK, &mut delivered).await.is_err() {
                logs.follow(&sources.borrow().clone(), &sent);
                logs.hold(runtime).await;
            }
            { part.iter() }.for_each(|it| sent.note(it.source.task, it.line.at));
        }
        logs.finish(&mut sent);
        sent.keep(|task| tasks.iter().any(|it| it.task == task));
        if has_more {
            tokio::task::yield_now().await; // a file takes all at once
            continue;
        }
        tokio::select! {
            changed = sources.changed() => if changed.is_err() { return },
            () = sleep(LOOK) => {}
        }
    }
}

/// A batch in parts that a place takes one after the other: a task may write very many, very short lines.
fn at_once(batch: &[Entry]) -> impl Iterator<Item = &[Entry]> {
    let mut rest = batch;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            bytes += entry.line.text.len();
            bytes <= PART_BYTES
        };
        let length = rest.iter().take(PART_LINES).take_while(fits).count();
        let (part, left) = rest.split_at(length.max(1).min(rest.len()));
        rest = left;
        (!part.is_empty()).then_some(part)
    })
}

/// Tries until it is taken, or turned away for good: what comes meanwhile stays where it is.
async fn deliver(place: &mut Sender, node: &str, batch: &[Entry]) {
    let mut wait = AGAIN.0;
    loop {
        let Err(error) = place.send(node, batch).await else {
            return;
        };
        tracing::warn!(error = %crate::chain(&*error), "logs cannot be sent on; trying again");
        sleep(wait).await;
        wait = (wait * 2).min(AGAIN.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::LogLine;

    #[test]
    fn a_batch_is_sent_in_parts_that_lose_nothing() {
        let source = Arc::new(Source {
            task: TaskId::from_bytes([1; 16]),
            service: "web".into(),
            slot: 1,
        });
        let entry = |bytes: usize| Entry {
            source: source.clone(),
            line: LogLine {
                text: vec![b'x'; bytes],
                ..Default::default()
            },
        };
        let sizes = |batch: &[Entry]| at_once(batch).map(<[_]>::len).collect::<Vec<_>>();
        assert_eq!(sizes(&[]), [0; 0]);
        assert_eq!(sizes(&vec![entry(0); 10_000]), [4_096, 4_096, 1_808]);
        let long = [entry(1), entry(PART_BYTES + 1), entry(PART_BYTES), entry(1)];
        assert_eq!(sizes(&long), [1, 1, 1, 1]);
    }
}
