//! Divides the time that a manager spends on requests between its users.
//!
//! The rate limits count calls, but one call can take seconds: a plan compiles each regular expression of a policy, and a
//! scan reads every task. Each request is therefore charged the time that it took, and a user that has spent its share
//! waits. Administrators are not charged, because they could stop the cluster anyway.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::num::NonZero;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bulkhead_platform::environment::blocking;
use bulkhead_platform::rate_limit::{KeyedRateLimiter, RateLimit};
use bulkhead_platform::sync::lock;
use bulkhead_proto::Digest;
use bulkhead_proto::permission::{Permission, UserAccess};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::status_error::internal;

/// A user's full share, in tokens of a microsecond: five seconds at once, and then a quarter of one CPU.
const FULL_SHARE: RateLimit = RateLimit::bytes(5_000_000, 250_000);
/// The number of full shares for each CPU. All users together thus get half of the CPUs.
const FULL_SHARES_PER_CPU: usize = 2;
/// Maximum number of plans and scans that run at once, apart from those of administrators.
const MAX_CONCURRENT_TURNS: usize = 4;

/// The user who pays for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CpuAccount(Digest);

impl CpuAccount {
    /// Returns the account of a user, or `None` for an administrator.
    pub(crate) fn of(access: &UserAccess) -> Option<Self> {
        (!access.allows(Permission::Admin, "")).then(|| Self(Digest::of(access.name().as_bytes())))
    }
}

/// The time that each user has spent recently.
#[derive(Debug)]
struct CpuTimeLedger {
    buckets: KeyedRateLimiter<CpuAccount>,
    /// The number of users that can have a full share at the same time. More users divide the same total.
    full_shares: usize,
}

impl CpuTimeLedger {
    fn new(cpus: usize) -> Self {
        Self {
            // Only administrators can create users, which bounds the keys.
            buckets: KeyedRateLimiter::new(FULL_SHARE, usize::MAX),
            full_shares: cpus * FULL_SHARES_PER_CPU,
        }
    }

    fn charge(&mut self, account: CpuAccount, spent: Duration, now: Duration) {
        // This counts the user as active, and forgets the users that have been idle for long enough.
        self.buckets.spend(account, 0, now);
        let shares = self.buckets.bucket_count().max(self.full_shares);
        let tokens = spent.as_micros() * shares as u128 / self.full_shares as u128;
        self.buckets
            .spend(account, u64::try_from(tokens).unwrap_or(u64::MAX), now);
    }
}

/// The CPU time that a manager has for the requests of users.
#[derive(Debug)]
pub(crate) struct CpuBudget {
    ledger: Mutex<CpuTimeLedger>,
    /// The origin of the times in the ledger.
    created: Instant,
    /// A semaphore with one permit for each user that has or awaits a turn.
    queues: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    /// Each user has at most one request in the queue of this semaphore, so the users take turns.
    turns: Arc<Semaphore>,
}

impl Default for CpuBudget {
    fn default() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self {
            ledger: Mutex::new(CpuTimeLedger::new(cpus)),
            created: Instant::now(),
            queues: Mutex::default(),
            turns: Arc::new(Semaphore::new(MAX_CONCURRENT_TURNS)),
        }
    }
}

impl CpuBudget {
    /// Runs the handler of a request once `account` has time left, and charges it the time for which the handler runs.
    pub(crate) async fn meter<F: Future>(&self, account: Option<CpuAccount>, handler: F) -> F::Output {
        let Some(account) = account else {
            return handler.await;
        };
        self.wait_for_time(account).await;
        let mut handler = pin!(handler);
        poll_fn(|cx| {
            let started = Instant::now();
            let result = handler.as_mut().poll(cx);
            self.charge(account, started);
            result
        })
        .await
    }

    /// Runs `plan` in the user's turn, while another thread serves the runtime's other tasks. It runs within the handler,
    /// so [`Self::meter`] charges it. The plan of an administrator runs at once.
    pub(crate) async fn plan<T>(self: &Arc<Self>, access: &UserAccess, plan: impl FnOnce() -> T) -> T {
        if CpuAccount::of(access).is_none() {
            return plan();
        }
        let _turn = self.acquire(access).await;
        match Handle::current().runtime_flavor() {
            RuntimeFlavor::MultiThread => block_in_place(plan),
            _ => plan(),
        }
    }

    /// Waits until the user's earlier plans and scans have finished, and until the user has time left. Read the state
    /// only afterward, so that waiting requests do not keep old versions of it in memory.
    pub(crate) async fn acquire(self: &Arc<Self>, access: &UserAccess) -> CpuTurn {
        let own = self.queue_of(access.name()).acquire_owned().await;
        let account = CpuAccount::of(access);
        let mut shared = None;
        if let Some(account) = account {
            self.wait_for_time(account).await;
            let permit = self.turns.clone().acquire_owned().await;
            shared = Some(permit.expect("the semaphore is never closed"));
        }
        CpuTurn {
            budget: Arc::clone(self),
            account,
            _own: own.expect("the semaphore is never closed"),
            _shared: shared,
        }
    }

    fn queue_of(&self, user: &str) -> Arc<Semaphore> {
        let mut queues = lock(&self.queues);
        if let Some(queue) = queues.get(user).and_then(Weak::upgrade) {
            return queue;
        }
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Semaphore::new(1));
        queues.insert(user.to_owned(), Arc::downgrade(&queue));
        queue
    }

    /// Returns the time for which the next request of `account` has to wait.
    pub(crate) fn wait_time(&self, account: CpuAccount) -> Duration {
        let ledger = lock(&self.ledger);
        ledger.buckets.wait_time(account, self.created.elapsed())
    }

    async fn wait_for_time(&self, account: CpuAccount) {
        loop {
            // The user's other requests may have spent more time meanwhile.
            let delay = self.wait_time(account);
            if delay.is_zero() {
                return;
            }
            sleep(delay).await;
        }
    }

    fn charge(&self, account: CpuAccount, started: Instant) {
        let spent = started.elapsed();
        lock(&self.ledger).charge(account, spent, self.created.elapsed());
    }
}

/// The permission to run one plan or scan.
pub(crate) struct CpuTurn {
    budget: Arc<CpuBudget>,
    account: Option<CpuAccount>,
    _own: OwnedSemaphorePermit,
    _shared: Option<OwnedSemaphorePermit>,
}

impl CpuTurn {
    /// Runs `scan` on a blocking thread. The turn lasts and is charged until `scan` returns, even if the request is
    /// canceled.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        scan: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let result = blocking(move || {
            let started = Instant::now();
            let result = scan();
            self.finish(started);
            result
        });
        result
            .await
            .map_err(|error| internal("failed to scan the cluster state", &error))?
    }

    fn finish(self, started: Instant) {
        if let Some(account) = self.account {
            self.budget.charge(account, started);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt as _;
    use proptest::prelude::*;

    use super::*;

    fn user(name: &str) -> UserAccess {
        UserAccess::new(name, &[])
    }

    fn account(name: &str) -> CpuAccount {
        CpuAccount::of(&user(name)).expect("not an administrator")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn slow_plan_delays_only_the_plans_of_the_same_user() {
        let budget = Arc::new(CpuBudget::default());
        let (started, has_started) = tokio::sync::oneshot::channel();
        let (finish, may_finish) = mpsc::sync_channel(1);
        let slow_plan = move || {
            started.send(()).expect("the test is waiting");
            may_finish.recv_timeout(Duration::from_secs(60))
        };
        let (slow_budget, attacker) = (budget.clone(), user("attacker"));
        let slow = tokio::spawn(async move { slow_budget.plan(&attacker, slow_plan).await });
        has_started.await.expect("the plan has started");
        assert_eq!(budget.plan(&user("attacker"), || ()).now_or_never(), None);

        let victim = user("victim");
        let other = tokio::spawn(async move { budget.plan(&victim, move || finish.send(())).await });
        assert_eq!(other.await.expect("no panic"), Ok(()));
        assert_eq!(slow.await.expect("no panic"), Ok(()));
    }

    #[tokio::test]
    async fn scan_of_a_canceled_request_still_delays_only_its_own_user() {
        let budget = Arc::new(CpuBudget::default());
        let [attacker, victim] = ["attacker", "victim"].map(user);
        let (finish, may_finish) = mpsc::sync_channel(1);
        let request = budget.acquire(&attacker).await.run(move || Ok(may_finish.recv()));
        assert!(request.now_or_never().is_none(), "the scan is still running");

        assert!(budget.acquire(&attacker).now_or_never().is_none());
        assert!(budget.acquire(&victim).now_or_never().is_some());
        finish.send(()).expect("the scan is waiting");
        budget.acquire(&attacker).await;
    }

    #[tokio::test(start_paused = true)]
    async fn expensive_request_delays_the_next_requests_of_its_user_only() {
        let budget = Arc::new(CpuBudget::default());
        let (attacker, victim) = (user("attacker"), user("victim"));
        // `advance` moves the clock when it is first polled, like a handler that computes for that long.
        let handler = tokio::time::advance(Duration::from_secs(6));
        budget.meter(CpuAccount::of(&attacker), handler).await;

        let serves = |access: &UserAccess| {
            let handler = std::future::ready(());
            budget
                .meter(CpuAccount::of(access), handler)
                .now_or_never()
                .is_some()
        };
        assert!(serves(&victim) && serves(&UserAccess::admin("root")) && !serves(&attacker));
        let started = Instant::now();
        let turn = budget.acquire(&attacker).await;
        assert_eq!(started.elapsed().as_secs(), 4);

        let started = Instant::now();
        tokio::time::advance(Duration::from_secs(2)).await;
        turn.finish(started);
        assert!(serves(&victim) && !serves(&attacker));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn busy_users_get_at_most_a_quarter_of_a_cpu_each_and_half_of_the_cpus_together(
            costs_ms in prop::collection::vec(100..1_000_u64, 1..12),
        ) {
            const TICK_MS: u64 = 100;
            const WARM_UP_MS: u64 = 40_000;
            const PERIOD_MS: u64 = 100_000;
            const CPUS: usize = 2;
            let mut ledger = CpuTimeLedger::new(CPUS);
            let mut users: Vec<(CpuAccount, u64, u64)> = Vec::new();
            for (number, cost_ms) in costs_ms.into_iter().enumerate() {
                users.push((account(&number.to_string()), cost_ms, 0));
            }
            for tick in 0..(WARM_UP_MS + PERIOD_MS) / TICK_MS {
                let now = Duration::from_millis(tick * TICK_MS);
                for (account, cost_ms, spent_ms) in &mut users {
                    if ledger.buckets.allows(*account, now) {
                        ledger.charge(*account, Duration::from_millis(*cost_ms), now);
                        if tick * TICK_MS >= WARM_UP_MS {
                            *spent_ms += *cost_ms;
                        }
                    }
                }
            }
            let share_ms = (PERIOD_MS / 4).min(PERIOD_MS * CPUS as u64 / 2 / users.len() as u64);
            for (_, cost_ms, spent_ms) in users {
                prop_assert!(spent_ms.abs_diff(share_ms) <= cost_ms + TICK_MS, "{} of {}", spent_ms, share_ms);
            }
        }
    }
}
