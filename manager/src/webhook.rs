//! Tells a webhook when conditions begin and end, and calls a heartbeat URL while the managers have a quorum.
//!
//! The leader commits an alert before it sends it, and commits the receiver's acknowledgment afterward. Every event is
//! therefore delivered at least once, and a new leader repeats only the request that was in flight. [`crate::health`] decides
//! what a problem is. See `docs/decisions/0098-alerts-are-replicated.md`.

mod alerts;
mod message;
mod receiver;

use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::environment::blocking;
use bulkhead_proto::wire::{Secret, Webhook};
use bulkhead_raft::state::StateObject as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::alerts::AlertPlanner;
use self::receiver::DeliveryError;
pub(crate) use self::receiver::WebhookReceiver;
use crate::ca::ClusterCa;
use crate::context::ManagerContext;
use crate::health::{self, Observation};
use crate::plan::AtomicChangeSet;
use crate::replication::peers::PeerManagers;
use crate::ticker::Ticker;

/// Interval at which the leader evaluates the conditions, and the minimum interval between requests to one URL.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The next heartbeat is sent at the first check after this pause, which is a minute after the last.
const HEARTBEAT_PAUSE: Duration = Duration::from_secs(60).saturating_sub(CHECK_INTERVAL);
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_secs(1),
    max: HEARTBEAT_PAUSE,
};

/// What a [`Webhook`] receives. A cluster has at most one for each purpose.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WebhookPurpose {
    Alerts,
    Heartbeat,
}

impl WebhookPurpose {
    /// Returns the name of the stored object.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Alerts => "webhook",
            Self::Heartbeat => "heartbeat",
        }
    }

    /// Returns the body of the request with which a new URL is tested.
    pub(crate) fn test_message(self, cluster_id: &[u8]) -> Option<String> {
        match self {
            Self::Alerts => Some(message::test(cluster_id)),
            Self::Heartbeat => None,
        }
    }
}

/// Records and delivers alerts whenever this manager is the leader, until `stop` is canceled.
pub(crate) async fn send_alerts(
    context: Arc<ManagerContext>,
    ca: ClusterCa,
    peers: PeerManagers,
    stop: CancellationToken,
) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &context.replica, &stop);
    while ticker.next().await {
        let Some(mut sender) = WebhookSender::start(&context, WebhookPurpose::Alerts) else {
            continue;
        };
        let mut planner = AlertPlanner::default();
        while sender.stored().is_some() {
            let check = async {
                sender.record_alerts(&mut planner, &ca, &peers).await?;
                sender.deliver_alerts().await
            };
            stop.run_until_cancelled(Box::pin(check)).await;
            if !ticker.next().await {
                return;
            }
        }
    }
}

/// Calls the heartbeat URL whenever this manager is the leader, until `stop` is canceled.
pub(crate) async fn send_heartbeats(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &context.replica, &stop);
    while ticker.next().await {
        let Some(mut sender) = WebhookSender::start(&context, WebhookPurpose::Heartbeat) else {
            continue;
        };
        while sender.stored().is_some() {
            stop.run_until_cancelled(Box::pin(sender.deliver_heartbeat()))
                .await;
            if !ticker.next().await {
                return;
            }
        }
    }
}

/// The sender for one URL in one Raft term. A step that returns `None` has not finished, and the next check repeats it.
struct WebhookSender<'a> {
    context: &'a ManagerContext,
    term: u64,
    webhook_id: Vec<u8>,
    failures: u32,
    next_call_at: Instant,
}

impl<'a> WebhookSender<'a> {
    /// Returns a sender if this manager is the leader and the URL is set.
    fn start(context: &'a ManagerContext, purpose: WebhookPurpose) -> Option<Self> {
        let term = context.leading()?;
        // The heartbeat of a drill would hide the failure of the original cluster.
        if crate::recovery::lost_nodes::is_drill(&context.replica.state()) {
            return None;
        }
        let webhook_id = context
            .replica
            .state()
            .named::<Webhook>(purpose.name())?
            .id
            .clone();
        Some(Self {
            context,
            term,
            webhook_id,
            failures: 0,
            next_call_at: Instant::now(),
        })
    }

    /// Returns the stored object, or `None` once the term has ended or the URL has changed.
    fn stored(&self) -> Option<Webhook> {
        self.context.leading().filter(|term| *term == self.term)?;
        self.context
            .replica
            .state()
            .by_id::<Webhook>(&self.webhook_id)
            .cloned()
    }

    async fn record_alerts(
        &self,
        planner: &mut AlertPlanner,
        ca: &ClusterCa,
        peers: &PeerManagers,
    ) -> Option<()> {
        let context = self.context;
        let (signers, forwarding) = health::survey_managers(context, ca, peers).await;
        // A leader that was deposed, or that has not applied its predecessor's entries, would send outdated events.
        if !context.fresh.catch_up(peers).await {
            return None;
        }
        let observed = Observation::read(context, signers).with_audit_forwarding(forwarding);
        planner.observe_sites(&context.replica.state(), &self.stored()?.alerts);
        let conditions = blocking(move || health::evaluate_all(&observed)).await.ok()?;
        let old = self.stored()?;
        let mut new = old.clone();
        planner.update(
            &mut new.alerts,
            &conditions,
            context.replica.index(),
            context.now_ms(),
        );
        self.commit_if_changed(&old, new).await
    }

    async fn deliver_alerts(&mut self) -> Option<()> {
        let old = self.stored()?;
        let batch = alerts::next_batch(&old.alerts);
        if batch.is_empty() || Instant::now() < self.next_call_at {
            return Some(());
        }
        let body = message::events(&self.context.replica.state().cluster()?.id, &batch);
        let mut new = old.clone();
        if self.call(&mut new, Some(body)).await {
            alerts::acknowledge(&mut new.alerts, &batch);
        }
        self.commit_if_changed(&old, new).await
    }

    async fn deliver_heartbeat(&mut self) -> Option<()> {
        if Instant::now() < self.next_call_at {
            return Some(());
        }
        // A commit proves more than a quorum: the managers could also store an alert.
        let unchanged = self.stored()?;
        self.commit(&unchanged, unchanged.clone()).await?;
        let old = self.stored()?;
        let mut new = old.clone();
        if self.call(&mut new, None).await {
            self.next_call_at = Instant::now() + HEARTBEAT_PAUSE;
        }
        self.commit_if_changed(&old, new).await
    }

    /// Sends one request, notes its outcome in `webhook`, and returns whether the receiver has accepted it.
    async fn call(&mut self, webhook: &mut Webhook, body: Option<String>) -> bool {
        let result = match self.open_receiver(webhook) {
            Some(receiver) => receiver.call(body).await,
            None => Err(DeliveryError::UnreadableUrl),
        };
        let Err(error) = result else {
            (self.failures, webhook.failing_since) = (0, 0);
            webhook.failure.clear();
            return true;
        };
        if webhook.failing_since == 0 {
            tracing::warn!(webhook = webhook.name, %error, "cannot call a webhook");
            webhook.failing_since = self.context.now_ms();
        }
        webhook.failure = error.to_string();
        self.next_call_at = Instant::now() + RETRY_BACKOFF.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        false
    }

    fn open_receiver(&self, webhook: &Webhook) -> Option<WebhookReceiver> {
        let state = self.context.replica.state();
        let secret = state.by_id::<Secret>(&webhook.secret_id)?;
        let url = self
            .context
            .key_ring
            .open(state.cluster()?, secret.key()?, secret.value.as_ref()?);
        WebhookReceiver::new(&url.ok()?, &webhook.ca).ok()
    }

    async fn commit_if_changed(&self, old: &Webhook, new: Webhook) -> Option<()> {
        if *old == new {
            return Some(());
        }
        self.commit(old, new).await
    }

    async fn commit(&self, old: &Webhook, new: Webhook) -> Option<()> {
        let step = AtomicChangeSet::replacing(old, new);
        let outcome = self
            .context
            .proposer
            .propose_in_term(self.term, step)
            .await
            .ok()?;
        self.context.replica.wait_applied(outcome.index).await;
        outcome.rejection.is_none().then_some(())
    }
}
