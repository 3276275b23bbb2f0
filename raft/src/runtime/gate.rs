//! A gate that pauses a replica's tasks. While it is closed, none of them runs but time still passes, as with
//! SIGSTOP. Only simulations use it.

use std::future::{Future, poll_fn, ready};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bulkhead_platform::sync::lock;
use tokio::task::JoinHandle;

tokio::task_local! {
    static GATE: AsyncTaskPauseSwitch;
}

/// A switch that pauses a group of async tasks while it is closed. It starts open. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct AsyncTaskPauseSwitch(Arc<Mutex<AsyncTaskPauseState>>);

#[derive(Debug, Default)]
struct AsyncTaskPauseState {
    closed: bool,
    /// The wakers of the async tasks that were polled while paused, in order.
    waiting: Vec<Waker>,
}

impl AsyncTaskPauseSwitch {
    fn inner(&self) -> MutexGuard<'_, AsyncTaskPauseState> {
        lock(&self.0)
    }

    /// Pauses all async tasks that this switch controls.
    pub fn close(&self) {
        self.inner().closed = true;
    }

    /// Resumes all async tasks that this switch controls.
    pub fn open(&self) {
        let mut inner = self.inner();
        inner.closed = false;
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        for waker in waiting {
            waker.wake();
        }
    }

    /// Returns whether the async tasks are paused.
    pub fn is_closed(&self) -> bool {
        self.inner().closed
    }

    fn admits(&self, context: &Context<'_>) -> bool {
        let mut inner = self.inner();
        if inner.closed && !inner.waiting.iter().any(|waker| waker.will_wake(context.waker())) {
            inner.waiting.push(context.waker().clone());
        }
        !inner.closed
    }

    /// Waits until the async tasks are no longer paused.
    pub async fn wait_until_open(self) {
        self.hold(ready(())).await;
    }

    /// Runs a future so that closing this switch pauses it, along with every async task that Raft spawns from
    /// it.
    pub async fn hold<F: Future>(self, future: F) -> F::Output {
        let mut future = pin!(GATE.scope(self.clone(), future));
        poll_fn(|context| {
            if self.admits(context) {
                future.as_mut().poll(context)
            } else {
                Poll::Pending
            }
        })
        .await
    }
}

/// Spawns an async task that inherits the current task's pause switch, if it has one.
pub(crate) fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    match GATE.try_with(AsyncTaskPauseSwitch::clone) {
        Ok(gate) => tokio::spawn(gate.hold(future)),
        Err(_) => tokio::spawn(future), // in production
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pausing_a_simulated_process_suspends_its_async_tasks_while_the_clock_keeps_running() {
        let gate = AsyncTaskPauseSwitch::default();
        let start = Instant::now();
        let held = gate.clone().hold(async move {
            let below = spawn(async move {
                sleep(Duration::from_secs(1)).await;
                start.elapsed()
            });
            below.await.expect("no panic")
        });
        let held = tokio::spawn(held);
        tokio::task::yield_now().await;
        gate.close();
        sleep(Duration::from_secs(5)).await;
        assert!(gate.is_closed() && !held.is_finished());
        let passes = timeout(Duration::from_secs(1), gate.clone().wait_until_open());
        assert!(passes.await.is_err());
        gate.open();
        gate.wait_until_open().await;
        assert_eq!(held.await.expect("no panic"), Duration::from_secs(6));
    }

    #[tokio::test]
    async fn async_task_that_belongs_to_no_simulated_process_is_never_paused() {
        assert_eq!(spawn(async { 7 }).await.expect("no panic"), 7);
    }
}
