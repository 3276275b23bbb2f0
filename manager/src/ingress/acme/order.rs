//! Takes an order from any status to a stored certificate (RFC 8555, section 7.4).
//!
//! The order's URL and key are committed before the authority is asked to validate or to issue. An attempt that is aborted
//! earlier leaves an order that never yields a certificate, and a later one is resumed. So each name is issued once.

use std::net::IpAddr;
use std::time::Duration;

use bulkhead_proto::wire::{
    AcmeAccount, AcmeOrder, CertificateFailureKind as Kind, HostCertificate, Issuance, IssuedCertificate,
    NodeStatus, PlacedOrder,
};
use instant_acme::{
    Account, ChallengeStatus, ChallengeType, Error, Identifier, NewOrder, Order, OrderStatus,
};
use rustls::pki_types::PrivateKeyDer;
use zeroize::Zeroizing;

use super::client::{AcmeClient, describe, is_problem};
use super::{AcmeError, account, identifier, within};
use crate::ingress::controller::CertificateLeader;
use crate::ingress::schedule::{self, Job, JobKind};
use crate::ingress::x509::{self, CertificateError};
use crate::ingress::{self, directory_of, record_key, records, retry};

/// Time after which an attempt yields to other names. The next one resumes its order.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time to wait for the workers. A firewall may keep the leader from a port that the authority can reach.
const WORKER_TIMEOUT: Duration = Duration::from_secs(5);
const WORKER_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_PROBED_WORKERS: usize = 16;

/// Makes one attempt, and stores the certificate or the failure.
pub(super) async fn run(
    leader: &CertificateLeader,
    job: &Job,
    record: &HostCertificate,
) -> Result<(), AcmeError> {
    let account = ingress::account(&leader.context.replica.state())
        .cloned()
        .ok_or_else(AcmeError::obsolete)?;
    let attempt = OrderAttempt {
        leader,
        job,
        record,
        account: &account,
    };
    let resolved = leader.network.resolve(&job.host).await;
    let outcome = match &resolved {
        // A renewal does not depend on the leader's DNS.
        Err(why) if job.kind == JobKind::FirstOrder => Err(AcmeError::new(Kind::Unresolved, why)),
        _ => within(ATTEMPT_TIMEOUT, Box::pin(attempt.obtain())).await,
    };
    let Err(error) = outcome else {
        tracing::info!(target: "audit", host = job.host, "obtained a certificate for a site");
        return Ok(());
    };
    tracing::warn!(host = job.host, %error, "could not obtain a certificate; will retry");
    let addresses = resolved.unwrap_or_default();
    let stored = leader.edit(job, |record, _| {
        retry::fail_order(
            attempt.issuance(record)?,
            &error,
            addresses.clone(),
            leader.context.now_ms(),
        );
        Ok(())
    });
    stored.await?;
    if error.kind == Kind::Account && !account.is_rejected {
        let marked = account::edit(leader, &account, |stored, _| {
            stored.is_rejected = true;
            Ok(())
        });
        marked.await?;
    }
    Ok(())
}

struct OrderAttempt<'a> {
    leader: &'a CertificateLeader,
    job: &'a Job,
    /// The record at the start of the attempt.
    record: &'a HostCertificate,
    account: &'a AcmeAccount,
}

impl OrderAttempt<'_> {
    async fn obtain(&self) -> Result<(), AcmeError> {
        let (client, account) = AcmeClient::open(self.leader, directory_of(self.account)).await?;
        let explain = |error: Error| client.explain(&error);
        let mut order = self.resume_or_place(&client, &account).await?;
        let pkcs8 = self.committed_key(order.url())?;
        if order.state().status == OrderStatus::Pending {
            let started = self.start_validation(&mut order).await.map_err(explain);
            wait_while(OrderStatus::Pending, &mut order, &client, started).await?;
        }
        if order.state().status == OrderStatus::Ready {
            let request = x509::signing_request(&self.job.host, &pkcs8)?;
            let finalized = order.finalize_csr(&request).await.map_err(explain);
            wait_while(OrderStatus::Ready, &mut order, &client, finalized).await?;
        }
        wait_while(OrderStatus::Processing, &mut order, &client, Ok(())).await?;
        if order.state().status == OrderStatus::Invalid {
            return Err(explain_invalid(&mut order).await);
        }
        let chain = order.certificate().await.map_err(explain)?.unwrap_or_default();
        let issued = self.check(&chain, &pkcs8).map_err(|error| {
            // A certificate that is not valid yet keeps its order, so a later attempt fetches it again.
            let is_early = matches!(error, CertificateError::NotYetValid);
            AcmeError::new(
                if is_early {
                    Kind::Unavailable
                } else {
                    Kind::Rejected
                },
                format!("the issued certificate is unusable: {error}"),
            )
        })?;
        self.store(order.url(), &issued).await
    }

    async fn resume_or_place(&self, client: &AcmeClient, account: &Account) -> Result<Order, AcmeError> {
        // This is the attempt's first signed request. A wrong key, or an order that is gone, counts as malformed.
        let explain = |error: Error| {
            let mut explained = client.explain(&error);
            if is_problem(&error, &["accountDoesNotExist", "unauthorized", "malformed"]) {
                explained.kind = Kind::Account;
            }
            explained
        };
        if let Some(open) = schedule::open_order(self.record, self.account) {
            return account.order(open.url.clone()).await.map_err(explain);
        }
        let order = self.place(account).await.map_err(explain)?;
        let (context, url, pkcs8) = (
            &self.leader.context,
            order.url().to_owned(),
            x509::generate_key()?,
        );
        let stored = self.leader.edit(self.job, |record, state| {
            let cluster = state.cluster().ok_or_else(AcmeError::obsolete)?;
            let key = x509::seal_key(
                &context.key_ring,
                cluster,
                record_key(&record.stack, &record.host),
                &pkcs8,
            )?;
            // A new leader may have started this job before it had applied its predecessor's last commits.
            let key_id =
                |record: &HostCertificate| record.current.as_ref().map(|current| current.key_id.clone());
            if schedule::open_order(record, self.account).is_some() || key_id(record) != key_id(self.record) {
                return Err(AcmeError::obsolete());
            }
            let (issuance, at) = (self.issuance(record)?, context.now_ms());
            issuance.order = Some(AcmeOrder {
                url: url.clone(),
                key: Some(key),
                created_at: at,
                account_url: self.account.url.clone(),
            });
            issuance.placed_orders.push(PlacedOrder {
                at,
                is_renewal: self.job.kind != JobKind::FirstOrder,
            });
            Ok(())
        });
        stored.await?;
        Ok(order)
    }

    async fn place(&self, account: &Account) -> Result<Order, Error> {
        let names = [Identifier::Dns(self.job.host.clone())];
        let replaced = self
            .record
            .current
            .as_ref()
            .filter(|current| current.issuer == directory_of(self.account));
        // Naming the predecessor exempts a renewal from rate limits (RFC 9773, section 5). An authority may not support that,
        // or may know another order for it.
        if let Some(replaced) = replaced.and_then(identifier) {
            match account.new_order(&NewOrder::new(&names).replaces(replaced)).await {
                Err(error) if !is_problem(&error, &["rateLimited"]) => {}
                placed => return placed,
            }
        }
        account.new_order(&NewOrder::new(&names)).await
    }

    fn committed_key(&self, url: &str) -> Result<Zeroizing<Vec<u8>>, AcmeError> {
        let (state, key) = (
            self.leader.context.replica.state(),
            record_key(&self.job.stack, &self.job.host),
        );
        let order = state
            .one(key)
            .and_then(|record| schedule::open_order(record, self.account));
        let (cluster, order) = state
            .cluster()
            .zip(order.filter(|order| order.url == url))
            .ok_or_else(AcmeError::obsolete)?;
        Ok(x509::open_key(
            &self.leader.context.key_ring,
            cluster,
            key,
            order.key.as_ref(),
        )?)
    }

    async fn start_validation(&self, order: &mut Order) -> Result<(), Error> {
        let mut authorizations = order.authorizations();
        let mut authorization = authorizations.next().await.ok_or("an authorization")??;
        let mut challenge = authorization
            .challenge(ChallengeType::Http01)
            .ok_or("an HTTP-01 challenge")?;
        if challenge.status == ChallengeStatus::Pending {
            let (token, expected) = (challenge.token.clone(), challenge.key_authorization());
            let mut waits = Vec::new();
            for worker in self.ready_workers() {
                waits.push(self.wait_for_worker(worker, &token, expected.as_str()));
            }
            if tokio::time::timeout(WORKER_TIMEOUT, futures::future::join_all(waits))
                .await
                .is_err()
            {
                tracing::debug!(
                    host = self.job.host,
                    "not every worker has answered the challenge"
                );
            }
            challenge.set_ready().await?;
        }
        Ok(())
    }

    fn ready_workers(&self) -> Vec<IpAddr> {
        let state = self.leader.context.replica.state();
        let ready = state.nodes().filter(|node| {
            node.role().runs_tasks() && node.status() == NodeStatus::Ready && node.quarantined_at == 0
        });
        ready
            .filter_map(|node| node.address.parse().ok())
            .take(MAX_PROBED_WORKERS)
            .collect()
    }

    /// Waits until a worker has the route and the account's thumbprint.
    async fn wait_for_worker(&self, worker: IpAddr, token: &str, expected: &str) {
        let network = &self.leader.network;
        while !network
            .fetch_challenge(worker, &self.job.host, token)
            .await
            .is_ok_and(|body| body.trim_ascii() == expected.as_bytes())
        {
            tokio::time::sleep(WORKER_POLL_INTERVAL).await;
        }
    }

    fn check(&self, chain: &str, pkcs8: &[u8]) -> Result<IssuedCertificate, CertificateError> {
        let issued = x509::check_chain(
            chain.as_bytes(),
            &self.job.host,
            PrivateKeyDer::Pkcs8(pkcs8.to_vec().into()),
        )?;
        x509::check_validity(&issued, self.leader.context.now_ms())?;
        Ok(IssuedCertificate {
            issuer: directory_of(self.account).to_owned(),
            ..issued
        })
    }

    async fn store(&self, url: &str, issued: &IssuedCertificate) -> Result<(), AcmeError> {
        let now_ms = self.leader.context.now_ms();
        let stored = self.leader.edit(self.job, |record, state| {
            let issuance = self.issuance(record)?;
            let order = issuance
                .order
                .take_if(|order| order.url == url)
                .ok_or_else(AcmeError::obsolete)?;
            issuance.renewal_check_at = now_ms;
            let site = crate::sites::effective(state).remove(self.job.host.as_str());
            let services = site
                .filter(|site| site.stack == self.job.stack)
                .map_or_else(Vec::new, |site| site.services);
            records::install(
                record,
                IssuedCertificate {
                    key: order.key,
                    ..issued.clone()
                },
                &services,
                state,
                now_ms,
            );
            Ok(())
        });
        stored.await
    }

    /// Returns the progress in `record`, unless it now belongs to another authority.
    fn issuance<'r>(&self, record: &'r mut HostCertificate) -> Result<&'r mut Issuance, AcmeError> {
        let issuance = record.issuance.as_mut();
        issuance
            .filter(|issuance| issuance.directory_url == directory_of(self.account))
            .ok_or_else(AcmeError::obsolete)
    }
}

/// Polls until the order has left `status`. `requested` is the outcome of the request that should cause that. Its rejection does
/// not count if the same request of a former leader has arrived first.
async fn wait_while(
    status: OrderStatus,
    order: &mut Order,
    client: &AcmeClient,
    requested: Result<(), AcmeError>,
) -> Result<(), AcmeError> {
    if requested
        .as_ref()
        .is_err_and(|error| error.kind != Kind::Rejected)
    {
        return requested;
    }
    let mut delay = Duration::ZERO;
    while order.state().status == status {
        let retry_after = client.retry_after();
        if retry_after > ATTEMPT_TIMEOUT / 2 {
            return Err(AcmeError {
                retry_after,
                ..AcmeError::unavailable("the authority is still processing the order")
            });
        }
        tokio::time::sleep(delay.max(retry_after)).await;
        delay = POLL_INTERVAL;
        if order
            .refresh()
            .await
            .map_err(|error| client.explain(&error))?
            .status
            == status
        {
            requested.clone()?;
        }
    }
    Ok(())
}

/// Returns why an order is invalid. Its challenge has the most specific error.
async fn explain_invalid(order: &mut Order) -> AcmeError {
    let of_order = order.state().error.as_ref().map(describe);
    if let Some(Ok(authorization)) = order.authorizations().next().await
        && let Some(problem) = authorization
            .challenges
            .iter()
            .find_map(|challenge| challenge.error.as_ref())
    {
        return AcmeError::new(Kind::Validation, describe(problem));
    }
    AcmeError::new(
        Kind::Validation,
        of_order.unwrap_or_else(|| "the order is invalid or has expired".to_owned()),
    )
}
