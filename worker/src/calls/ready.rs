//! A stock of sockets inside each task's network. Without it, each connection into a task would wait for the launcher and the supervisor.

use crate::lock;
use crate::runtime::{Runtime, launched};
use bulkhead_launcher::message::MAX_SOCKETS;
use bulkhead_proto::TaskId;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

/// Sockets that are asked for at once: more each time, since a question costs as much as a call. Each is a descriptor here, and some KiB of the
/// kernel's.
const MORE: std::ops::RangeInclusive<u32> = 8..=MAX_SOCKETS;
/// They are asked for while so many are left.
const FEW: usize = 4;

/// Sockets of the tasks' networks that are not connected yet. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Ready(Arc<Mutex<BTreeMap<TaskId, Stock>>>);

#[derive(Debug, Default)]
struct Stock {
    sockets: Vec<OwnedFd>,
    /// More are on their way.
    asked: bool,
    /// How many were asked for last.
    last: u32,
}

impl Ready {
    /// Closes those of tasks that are gone, whose networks they would keep.
    pub(super) fn retain(&self, is_there: impl Fn(TaskId) -> bool) {
        lock(&self.0).retain(|task, _| is_there(*task));
    }

    async fn refill(self, runtime: Runtime, task: TaskId, count: u32) {
        let more = runtime.sockets(launched(task), count, false).await;
        if let Some(stock) = lock(&self.0).get_mut(&task) {
            stock.asked = false;
            stock.sockets.extend(more.unwrap_or_default()); // the next connection asks by itself
        }
    }

    /// One of a task's sockets.
    pub(super) async fn take(&self, runtime: &Runtime, task: TaskId) -> io::Result<OwnedFd> {
        let ready = {
            let mut tasks = lock(&self.0);
            let stock = tasks.entry(task).or_default();
            let ready = stock.sockets.pop();
            if stock.sockets.len() < FEW && !stock.asked {
                stock.asked = true;
                stock.last = (stock.last * 2).clamp(*MORE.start(), *MORE.end());
                tokio::spawn(self.clone().refill(runtime.clone(), task, stock.last));
            }
            ready
        };
        match ready {
            Some(socket) => Ok(socket),
            None => runtime.socket(task, false).await,
        }
    }
}
