//! The leader's loop. It commits the plans of [`records`], and runs the jobs of [`schedule`] concurrently.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::environment::blocking;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::{HostCertificate, Kind, RejectionCode};
use bulkhead_raft::state::State;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::acme::{self, AcmeError, AcmeNetwork};
use super::schedule::{self, Job};
use super::{all_sites, records};
use crate::context::{MAX_CONFLICT_ATTEMPTS, ManagerContext};
use crate::controllers::leader::pack;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;

/// Minimum time between two passes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two passes while the state does not change.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Replaces the backoff if it cannot be stored.
const UNSTORED_FAILURE_DELAY: Duration = Duration::from_secs(60);

/// Maintains the certificates of sites while this manager is the leader, until `stop` is canceled.
pub(crate) async fn run(
    context: Arc<ManagerContext>,
    network: Arc<dyn AcmeNetwork>,
    stop: CancellationToken,
) {
    let mut ticker = Ticker::new(POLL_INTERVAL, &context.replica, &stop);
    while ticker.next().await {
        if let Some(term) = context.leading() {
            let leader = CertificateLeader {
                context: context.clone(),
                network: network.clone(),
                term,
            };
            stop.run_until_cancelled(Box::pin(leader.lead(&mut ticker))).await;
        }
    }
}

/// The handles with which a leader maintains certificates during one term.
#[derive(Debug, Clone)]
pub(super) struct CertificateLeader {
    pub(super) context: Arc<ManagerContext>,
    pub(super) network: Arc<dyn AcmeNetwork>,
    pub(super) term: u64,
}

/// The tasks that send requests. Each can be aborted at any time, and resumed from the replicated state.
#[derive(Default)]
struct RunningJobs {
    jobs: Vec<(Job, AbortOnDropHandle<()>)>,
    /// The task that repairs the account with this URL.
    repair: Option<(String, AbortOnDropHandle<()>)>,
}

impl CertificateLeader {
    async fn lead(&self, ticker: &mut Ticker) {
        let mut running = RunningJobs::default();
        let (mut planned_index, mut planned_at) = (0, Instant::now());
        while ticker.next().await && self.context.leading() == Some(self.term) {
            let state = self.context.replica.state();
            let is_idle = state.index() == planned_index && planned_at.elapsed() < IDLE_INTERVAL;
            if is_idle || !self.context.fresh.is_fresh() {
                continue;
            }
            (planned_index, planned_at) = (state.index(), Instant::now());
            let has_objects = [Kind::HostCertificate, Kind::DistrustedNode]
                .iter()
                .any(|kind| state.list(*kind).next().is_some());
            if !has_objects && super::settings(&state).is_none() && all_sites(&state).is_empty() {
                continue;
            }
            if let Err(error) = self.update_records(state).await {
                tracing::warn!(%error, "could not update the certificates of sites; will retry");
            }
            self.start_jobs(&mut running);
        }
    }

    async fn update_records(&self, state: State) -> Result<(), AcmeError> {
        let (ring, time) = (self.context.key_ring.clone(), self.context.observed_time());
        let planned = blocking(move || records::plan(&state, &all_sites(&state), &ring, time)).await;
        let steps = planned.map_err(|error| AcmeError::unavailable(error_chain(&error)))??;
        for transaction in pack(steps) {
            self.propose(transaction).await?; // after a conflict, the next pass plans again
        }
        Ok(())
    }

    fn start_jobs(&self, running: &mut RunningJobs) {
        running.jobs.retain(|(_, task)| !task.is_finished());
        running.repair.take_if(|(_, task)| task.is_finished());
        // Read the state only now, so that it has the results of the finished tasks.
        let (state, now_ms) = (self.context.replica.state(), self.context.now_ms());
        // A drill shares its account, its certificates and their rate limits with the original cluster.
        let Some(current) = super::account(&state).filter(|_| !crate::recovery::lost_nodes::is_drill(&state))
        else {
            return;
        };
        if running.repair.is_none()
            && let Some(account) = schedule::due_account(&state, now_ms)
        {
            running.repair = Some((
                account.url.clone(),
                spawn(acme::account::repair(self.clone(), account.clone())),
            ));
        }
        if running
            .repair
            .as_ref()
            .is_some_and(|(url, _)| *url == current.url)
        {
            running.jobs.clear(); // their account key is about to change
            return;
        }
        let jobs = Vec::from_iter(running.jobs.iter().map(|(job, _)| job.clone()));
        for job in schedule::due_jobs(&state, &all_sites(&state), &jobs, now_ms) {
            running
                .jobs
                .push((job.clone(), spawn(acme::run_job(self.clone(), job))));
        }
    }

    /// Commits an edit of the latest version of a job's record.
    pub(super) async fn edit(
        &self,
        job: &Job,
        edit: impl Fn(&mut HostCertificate, &State) -> Result<(), AcmeError>,
    ) -> Result<(), AcmeError> {
        self.commit(|state| {
            let old = super::record(state, &job.stack, &job.host).ok_or_else(AcmeError::obsolete)?;
            let mut new = old.clone();
            edit(&mut new, state)?;
            Ok(AtomicChangeSet::replacing(old, new))
        })
        .await
    }

    /// Commits the changes that `decide` plans. Plans again after a conflict.
    pub(super) async fn commit(
        &self,
        decide: impl Fn(&State) -> Result<AtomicChangeSet, AcmeError>,
    ) -> Result<(), AcmeError> {
        for _ in 0..MAX_CONFLICT_ATTEMPTS {
            let step = decide(&self.context.replica.state())?;
            if self.propose(step).await? {
                return Ok(());
            }
        }
        Err(AcmeError::unavailable("the cluster state changes too often"))
    }

    /// Proposes a transaction, and waits until it is applied. Returns `false` after a conflict.
    async fn propose(&self, step: AtomicChangeSet) -> Result<bool, AcmeError> {
        let outcome = self.context.proposer.propose_in_term(self.term, step).await;
        let outcome = outcome.map_err(|error| AcmeError::unavailable(error_chain(&error)))?;
        self.context.replica.wait_applied(outcome.index).await;
        match outcome.rejection {
            None => Ok(true),
            Some(rejection) if rejection.code() == RejectionCode::Stale => Ok(false),
            Some(rejection) => Err(AcmeError::unavailable(rejection.detail)),
        }
    }
}

/// Runs a job, which fails only if it cannot store its result.
fn spawn(job: impl Future<Output = Result<(), AcmeError>> + Send + 'static) -> AbortOnDropHandle<()> {
    let job = Box::pin(job);
    AbortOnDropHandle::new(tokio::spawn(async move {
        if let Err(error) = job.await
            && error != AcmeError::obsolete()
        {
            tracing::warn!(%error, "could not store the result of an ACME request");
            tokio::time::sleep(UNSTORED_FAILURE_DELAY).await;
        }
    }))
}
