//! Decides which requests to the ACME authority are due, and shares the account's limit on orders among the stacks.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{
    AcmeAccount, AcmeOrder, HostCertificate, IssuedCertificate, PlacedOrder, SiteIssuer,
};
use bulkhead_raft::state::State;

use super::{HOUR_MS, SECOND_MS, directory_of, exposure, issuer_of, retry};
use crate::sites::Site;
use crate::wall_clock::is_ahead;

/// Let's Encrypt allows an account 300 orders in this time. The following budgets apply to it.
const BUDGET_WINDOW_MS: i64 = 3 * HOUR_MS;
pub(super) const MAX_ORDERS: usize = 280;
/// Beyond this, only the first attempt of a renewal is ordered.
const MAX_UNRESERVED_ORDERS: usize = 230;
/// Beyond this, a stack's failed renewals wait.
const MAX_STACK_ORDERS: usize = 100;
/// The budget for names without a valid certificate.
pub(super) const MAX_FIRST_ORDERS: usize = 180;
/// Beyond this, only the stacks with fewer than [`FEW_FIRST_ORDERS`] get new names.
const MAX_BULK_FIRST_ORDERS: usize = 150;
const FEW_FIRST_ORDERS: usize = 5;
pub(super) const MAX_STACK_FIRST_ORDERS: usize = 50;

const MAX_JOBS: usize = 32;
/// Leaves room for renewals while other jobs are slow.
const MAX_UNRESERVED_JOBS: usize = 24;
const MAX_STACK_JOBS: usize = 8;
/// Time for the workers to receive a replacement before the old certificate is revoked.
const REVOCATION_DELAY_MS: i64 = 10 * SECOND_MS;

/// A sequence of requests about one record. A record has at most one at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Job {
    pub(super) kind: JobKind,
    pub(super) stack: String,
    pub(super) host: String,
}

/// The kinds of jobs, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum JobKind {
    Renew,
    Revoke,
    ResumeOrder,
    RetryRenewal,
    FirstOrder,
    CheckRenewalInfo,
}

/// The recent orders of one stack, or of all.
#[derive(Debug, Default, Clone, Copy)]
struct OrderCounts {
    all: usize,
    first: usize,
}

/// The use of the account's limit on orders.
#[derive(Debug, Default)]
pub(super) struct OrderBudget<'a> {
    total: OrderCounts,
    stacks: BTreeMap<&'a str, OrderCounts>,
}

impl<'a> OrderBudget<'a> {
    pub(super) fn of(state: &'a State, now_ms: i64) -> Self {
        let mut budget = Self::default();
        for record in state.all::<HostCertificate>() {
            let orders = record
                .issuance
                .iter()
                .flat_map(|issuance| &issuance.placed_orders);
            for order in orders.filter(|order| counts_toward_budget(order, now_ms)) {
                budget.charge(
                    &record.stack,
                    if order.is_renewal {
                        JobKind::Renew
                    } else {
                        JobKind::FirstOrder
                    },
                );
            }
        }
        budget
    }

    fn charge(&mut self, stack: &'a str, kind: JobKind) {
        let first = match kind {
            JobKind::FirstOrder => 1,
            JobKind::Renew | JobKind::RetryRenewal => 0,
            JobKind::Revoke | JobKind::ResumeOrder | JobKind::CheckRenewalInfo => return,
        };
        for counts in [&mut self.total, self.stacks.entry(stack).or_default()] {
            counts.all += 1;
            counts.first += first;
        }
    }

    pub(super) fn allows(&self, stack: &str, kind: JobKind) -> bool {
        let (total, own) = (self.total, self.stacks.get(stack).copied().unwrap_or_default());
        match kind {
            JobKind::Renew => total.all < MAX_ORDERS,
            JobKind::RetryRenewal => total.all < MAX_UNRESERVED_ORDERS && own.all < MAX_STACK_ORDERS,
            JobKind::FirstOrder => {
                let shared = if own.first < FEW_FIRST_ORDERS {
                    MAX_FIRST_ORDERS
                } else {
                    MAX_BULK_FIRST_ORDERS
                };
                total.all < MAX_UNRESERVED_ORDERS
                    && total.first < shared
                    && own.first < MAX_STACK_FIRST_ORDERS
            }
            JobKind::Revoke | JobKind::ResumeOrder | JobKind::CheckRenewalInfo => true,
        }
    }
}

pub(super) fn counts_toward_budget(order: &PlacedOrder, now_ms: i64) -> bool {
    now_ms - order.at < BUDGET_WINDOW_MS && !is_ahead(order.at, now_ms)
}

/// Returns the jobs to start next to those that are `running`. Only a stored route causes an order.
pub(super) fn due_jobs(state: &State, sites: &[Site<'_>], running: &[Job], now_ms: i64) -> Vec<Job> {
    let Some(account) = super::account(state) else {
        return Vec::new();
    };
    let routed = sites.iter().filter(|site| issuer_of(site) == SiteIssuer::Acme);
    let routed = routed.filter_map(|site| super::record(state, site.stack, site.host));
    let mut due =
        Vec::from_iter(routed.filter_map(|record| Some((due_for_route(record, account, now_ms)?, record))));
    for record in state.all::<HostCertificate>() {
        let failure = record
            .issuance
            .as_ref()
            .and_then(|issuance| issuance.revocation_failure.as_ref());
        if retry::is_due(failure, now_ms) && revocable(record, now_ms).next().is_some() {
            due.push((JobKind::Revoke, record));
        }
    }
    let mut budget = OrderBudget::of(state, now_ms);
    // A job counts twice once it has stored its order, which only delays the last orders of a budget.
    running.iter().for_each(|job| budget.charge(&job.stack, job.kind));
    due.sort_by_key(|(kind, record)| {
        let failed_at = record
            .issuance
            .as_ref()
            .and_then(|issuance| Some(issuance.failure.as_ref()?.at));
        let expiry = record.current.as_ref().map(|current| current.not_after);
        (
            *kind,
            failed_at,
            expiry,
            budget.stacks.get(record.stack.as_str()).map(|counts| counts.all),
        )
    });
    let mut jobs = running.to_vec();
    for (kind, record) in due {
        let capacity = if kind == JobKind::Renew {
            MAX_JOBS
        } else {
            MAX_UNRESERVED_JOBS
        };
        let of_stack = || jobs.iter().filter(|job| job.stack == record.stack);
        let has_room = jobs.len() < capacity && of_stack().count() < MAX_STACK_JOBS;
        if has_room && of_stack().all(|job| job.host != record.host) && budget.allows(&record.stack, kind) {
            budget.charge(&record.stack, kind);
            jobs.push(Job {
                kind,
                stack: record.stack.clone(),
                host: record.host.clone(),
            });
        }
    }
    jobs.split_off(running.len())
}

/// Returns the job that the record of an ACME site needs now, whatever the budget.
pub(super) fn due_for_route(record: &HostCertificate, account: &AcmeAccount, now_ms: i64) -> Option<JobKind> {
    let issuance = record
        .issuance
        .as_ref()
        .filter(|issuance| issuance.directory_url == directory_of(account))?;
    if !retry::is_due(issuance.failure.as_ref(), now_ms) {
        None
    } else if open_order(record, account).is_some() {
        Some(JobKind::ResumeOrder)
    } else if !needs_certificate(record, directory_of(account), now_ms) {
        (1..=now_ms)
            .contains(&issuance.renewal_check_at)
            .then_some(JobKind::CheckRenewalInfo)
    } else if record
        .current
        .as_ref()
        .is_none_or(|current| current.not_after <= now_ms)
    {
        Some(JobKind::FirstOrder)
    } else if issuance.failure.is_some() {
        Some(JobKind::RetryRenewal)
    } else {
        Some(JobKind::Renew)
    }
}

/// Returns an account that must be checked, or whose key must be changed.
pub(super) fn due_account(state: &State, now_ms: i64) -> Option<&AcmeAccount> {
    let cluster = state.cluster()?;
    cluster.ingress.as_ref()?.accounts.iter().rfind(|account| {
        (account.is_rejected || exposure::is_known_to_former_manager(cluster, account.key.as_ref()))
            && retry::is_due(account.failure.as_ref(), now_ms)
    })
}

/// Returns the order that `account` can resume.
pub(super) fn open_order<'a>(record: &'a HostCertificate, account: &AcmeAccount) -> Option<&'a AcmeOrder> {
    record
        .issuance
        .as_ref()?
        .order
        .as_ref()
        .filter(|order| order.account_url == account.url)
}

/// Returns the certificates to revoke. The current one never is: it is replaced first.
pub(super) fn revocable(record: &HostCertificate, now_ms: i64) -> impl Iterator<Item = &IssuedCertificate> {
    record.retired.iter().filter(move |retired| {
        (retired.exposed_at != 0 || retired.is_surplus)
            && now_ms < retired.not_after
            && (retired.retired_at + REVOCATION_DELAY_MS <= now_ms || is_ahead(retired.retired_at, now_ms))
    })
}

/// Returns whether a site needs a new certificate from `issuer`.
pub(super) fn needs_certificate(record: &HostCertificate, issuer: &str, now_ms: i64) -> bool {
    record
        .issuance
        .as_ref()
        .is_none_or(|issuance| issuance.renew_at <= now_ms)
        || record
            .current
            .as_ref()
            .is_none_or(|current| current.issuer != issuer || current.exposed_at != 0)
}

/// Returns the time after two thirds of a new certificate's lifetime. A certificate that is backdated, or a clock that is
/// ahead, must not cause a loop of renewals, so half of the remaining time passes first.
pub(super) fn default_renewal_time(issued: &IssuedCertificate, now_ms: i64) -> i64 {
    let lifetime_ms = issued.not_after - issued.not_before;
    (issued.not_after - lifetime_ms / 3).max(now_ms.midpoint(issued.not_after))
}

/// Returns a time in the window that the authority suggests (RFC 9773, section 4.2). The key selects it, so every check gets
/// the same time. A faulty window can cause neither a loop of renewals nor an expiry.
pub(super) fn suggested_renewal_time(issued: &IssuedCertificate, start_ms: i64, end_ms: i64) -> i64 {
    let lifetime_ms = issued.not_after - issued.not_before;
    let share = i64::from(issued.key_id.first().copied().unwrap_or(0));
    let chosen = start_ms + (end_ms - start_ms) / 256 * share;
    chosen
        .max(issued.not_before + lifetime_ms / 100)
        .min(issued.not_after - lifetime_ms / 10)
}
