//! Queues the writes of each user who may deploy only specific stacks.
//!
//! Such writes take a lock of their stack, so only one of several concurrent ones can commit. Without a queue, a
//! pipeline that creates services in parallel would use up the attempts of most of its requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use bulkhead_platform::sync::lock;
use bulkhead_proto::permission::{Permission, UserAccess};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use super::change::MAX_PLAN_ATTEMPTS;

/// Maximum number of attempts of a queued write. It can still lose to the queues of other users and other managers.
const MAX_QUEUED_ATTEMPTS: usize = 32;

/// The queue of each user who has or awaits a turn.
#[derive(Debug, Default)]
pub(crate) struct WriteTurns(Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>);

/// The right to plan and commit a request. Dropping it admits the user's next request.
#[derive(Debug)]
pub(crate) struct WriteTurn(Option<OwnedMutexGuard<()>>);

impl WriteTurns {
    /// Waits for the earlier writes of a confined user. Other users do not wait.
    pub(crate) async fn acquire(&self, access: &UserAccess) -> WriteTurn {
        if access.allows(Permission::Deploy, "") {
            return WriteTurn(None);
        }
        let queue = self.queue_of(access.name());
        WriteTurn(Some(queue.lock_owned().await))
    }

    fn queue_of(&self, user: &str) -> Arc<AsyncMutex<()>> {
        let mut queues = lock(&self.0);
        if let Some(queue) = queues.get(user).and_then(Weak::upgrade) {
            return queue;
        }
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(AsyncMutex::new(()));
        queues.insert(user.to_owned(), Arc::downgrade(&queue));
        queue
    }
}

impl WriteTurn {
    /// Returns how often the request may be planned.
    pub(crate) fn max_attempts(&self) -> usize {
        if self.0.is_some() {
            MAX_QUEUED_ATTEMPTS
        } else {
            MAX_PLAN_ATTEMPTS
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{RoleBinding, UserRole};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn write_waits_only_for_the_writes_of_the_same_confined_user() {
        let deployer = |name: &str| UserAccess::new(name, &[RoleBinding::new(UserRole::Deployer, "shop")]);
        let (ci, other, admin) = (deployer("ci"), deployer("other"), UserAccess::admin("root"));
        let turns = WriteTurns::default();
        let held = (turns.acquire(&ci).await, turns.acquire(&admin).await);
        let limit = std::time::Duration::from_secs(1);
        for (access, waits) in [(&ci, true), (&other, false), (&admin, false)] {
            let turn = tokio::time::timeout(limit, turns.acquire(access)).await;
            assert_eq!(turn.is_err(), waits, "{}", access.name());
        }
        drop(held);
        assert!(tokio::time::timeout(limit, turns.acquire(&ci)).await.is_ok());
    }
}
