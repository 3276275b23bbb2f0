//! A watch channel that wakes its receivers in the order in which they began to wait.
//!
//! Tokio's watch channel spreads receivers over several wait lists at random, so two runs of the same
//! simulation would wake them in different orders. Tokio still tracks the value, its version and the closed
//! state; this module only implements the waiting.

use std::sync::Arc;

use futures::FutureExt as _;
use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use tokio::sync::{Notify, watch};

/// The [`Watch`] implementation for openraft.
#[derive(Debug)]
pub struct DeterministicWatchChannel;

/// A guard that wakes all waiters when dropped. Declare it after the sender, so that the sender drops first.
#[derive(Clone, Debug, Default)]
struct WakeOnDrop(Arc<Notify>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

/// The sending half of the channel.
#[derive(Debug)]
pub struct DeterministicWatchSender<T> {
    value: watch::Sender<T>,
    wake: WakeOnDrop,
}

/// The receiving half of the channel.
#[derive(Debug)]
pub struct DeterministicWatchReceiver<T> {
    value: watch::Receiver<T>,
    wake: Arc<Notify>,
}

impl<T> Clone for DeterministicWatchSender<T> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
            wake: self.wake.clone(),
        }
    }
}

impl<T> Clone for DeterministicWatchReceiver<T> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
            wake: self.wake.clone(),
        }
    }
}

impl Watch for DeterministicWatchChannel {
    type Sender<T: Send + Sync> = DeterministicWatchSender<T>;
    type Receiver<T: Send + Sync> = DeterministicWatchReceiver<T>;
    type Ref<'a, T: Send + 'a> = watch::Ref<'a, T>;

    fn channel<T: Send + Sync>(init: T) -> (DeterministicWatchSender<T>, DeterministicWatchReceiver<T>) {
        let sender = DeterministicWatchSender::new(init);
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: Send + Sync> DeterministicWatchSender<T> {
    /// Creates a channel with an initial value and no receivers.
    pub fn new(init: T) -> Self {
        Self {
            value: watch::Sender::new(init),
            wake: WakeOnDrop::default(),
        }
    }

    /// Sets the value, even if there are no receivers, and returns the previous value.
    pub fn send_replace(&self, value: T) -> T {
        let before = self.value.send_replace(value);
        self.wake.0.notify_waiters();
        before
    }
}

impl<T: Send + Sync> DeterministicWatchReceiver<T> {
    /// Returns the current value.
    pub fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    /// Waits for the next value.
    ///
    /// # Errors
    /// Fails if all senders have been dropped.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // Register for notification before checking, so that a concurrent send is not missed.
            let wake = self.wake.clone();
            let mut woken = std::pin::pin!(wake.notified());
            woken.as_mut().enable();
            // Unconstrained, because with its coop budget exhausted tokio would return `Pending` for an
            // available value and wake only the no-op waker.
            let changed = tokio::task::coop::unconstrained(self.value.changed());
            if let Some(changed) = changed.now_or_never() {
                return changed.map_err(|_| RecvError(()));
            }
            woken.await;
        }
    }

    /// Returns the current value and marks it as seen.
    pub fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.value.borrow_and_update()
    }

    /// Waits until the value satisfies `predicate`. The current value is checked first.
    ///
    /// # Errors
    /// Fails if all senders are dropped first.
    pub async fn wait_for(&mut self, mut predicate: impl FnMut(&T) -> bool) -> Result<(), RecvError> {
        while !predicate(&self.value.borrow_and_update()) {
            self.changed().await?;
        }
        Ok(())
    }
}

impl<T: Send + Sync> WatchSender<DeterministicWatchChannel, T> for DeterministicWatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        let sent = self.value.send(value).map_err(|error| SendError(error.0));
        self.wake.0.notify_waiters();
        sent
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let modified = self.value.send_if_modified(modify);
        if modified {
            self.wake.0.notify_waiters();
        }
        modified
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    fn subscribe(&self) -> DeterministicWatchReceiver<T> {
        DeterministicWatchReceiver {
            value: self.value.subscribe(),
            wake: self.wake.0.clone(),
        }
    }
}

impl<T: Send + Sync> WatchReceiver<DeterministicWatchChannel, T> for DeterministicWatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        DeterministicWatchReceiver::changed(self).await
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.value.borrow_and_update()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn watch_channel_receivers_wake_in_fifo_order() {
        for _ in 0..20 {
            let (sender, receiver) = DeterministicWatchChannel::channel(0);
            let order = Arc::new(Mutex::new(Vec::new()));
            let waiting = (0..16).map(|n| {
                let (mut receiver, order) = (receiver.clone(), order.clone());
                tokio::spawn(async move {
                    receiver.changed().await.expect("a value is sent");
                    order
                        .lock()
                        .expect("the lock is not poisoned")
                        .push((n, *receiver.borrow_watched()));
                    receiver.changed().await.expect_err("the sender is dropped");
                })
            });
            let waiting: Vec<_> = waiting.collect();
            tokio::task::yield_now().await;
            sender.send(7).expect("there are receivers");
            tokio::task::yield_now().await;
            let expected: Vec<_> = (0..16).map(|n| (n, 7)).collect();
            assert_eq!(*order.lock().expect("the lock is not poisoned"), expected);
            drop(sender);
            for task in waiting {
                task.await.expect("the task does not panic");
            }
        }
    }

    #[tokio::test]
    async fn watch_channel_reports_a_change_even_if_the_task_must_yield_to_tokio() {
        let (sender, mut receiver) = DeterministicWatchChannel::channel(0);
        // Far more iterations than tokio's coop budget allows.
        for n in 1..=1_000 {
            sender.send(n).expect("there is a receiver");
            let seen = receiver.changed().now_or_never();
            assert_eq!(seen, Some(Ok(())), "value {n}");
        }
    }

    #[tokio::test]
    async fn watch_channel_delivers_last_value_after_sender_is_dropped() {
        let (sender, mut receiver) = DeterministicWatchChannel::channel(0);
        let other = sender.clone();
        sender.send(1).expect("there is a receiver");
        drop(sender);
        assert_eq!(receiver.changed().await, Ok(()));
        assert!(
            receiver.changed().now_or_never().is_none(),
            "another sender is left"
        );
        drop(other);
        assert_eq!(receiver.changed().await, Err(RecvError(())));
        let (sender, receiver) = DeterministicWatchChannel::channel(0);
        assert!(!sender.send_if_modified(|_| false));
        drop(receiver);
        assert!(sender.send(2).is_err());
    }
}
