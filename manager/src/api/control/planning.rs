//! Keeps the requests of one user from occupying the threads that serve everyone else.
//!
//! Planning a request can take seconds, because it compiles each regular expression of a service's policy.

use bulkhead_proto::permission::{Permission, UserAccess};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

use crate::keyed_semaphore::KeyedSemaphore;

/// Lets each user plan one request at a time.
#[derive(Debug, Default)]
pub(crate) struct PlanningQueue(KeyedSemaphore<String, 1>);

impl PlanningQueue {
    /// Runs `plan` after the user's earlier plans, while another thread serves the runtime's other tasks. The plan of an
    /// administrator runs at once.
    pub(super) async fn run<T>(&self, access: &UserAccess, plan: impl FnOnce() -> T) -> T {
        if access.allows(Permission::Admin, "") {
            return plan();
        }
        let queue = self.0.get(access.name().to_owned());
        let _turn = queue.acquire().await.expect("the semaphore is never closed");
        match Handle::current().runtime_flavor() {
            RuntimeFlavor::MultiThread => block_in_place(plan),
            _ => plan(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn slow_plan_delays_only_the_plans_of_the_same_user() {
        let queue = Arc::new(PlanningQueue::default());
        let user = |name| UserAccess::new(name, &[]);
        let (started, has_started) = tokio::sync::oneshot::channel();
        let (finish, may_finish) = mpsc::sync_channel(1);
        let slow_plan = move || {
            started.send(()).expect("the test is waiting");
            may_finish.recv_timeout(Duration::from_secs(60))
        };
        let (slow_queue, attacker) = (queue.clone(), user("attacker"));
        let slow = tokio::spawn(async move { slow_queue.run(&attacker, slow_plan).await });
        has_started.await.expect("the plan has started");
        assert_eq!(queue.run(&user("attacker"), || ()).now_or_never(), None);

        let victim = user("victim");
        let other = tokio::spawn(async move { queue.run(&victim, move || finish.send(())).await });
        assert_eq!(other.await.expect("no panic"), Ok(()));
        assert_eq!(slow.await.expect("no panic"), Ok(()));
    }
}
