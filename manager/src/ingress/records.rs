//! Plans the changes to the records that need no network: creates and deletes them, issues local certificates, and reads
//! the users' own.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::ingress::is_local_name;
use bulkhead_proto::wire::{
    Cluster, DistrustedNode, HostCertificate, Issuance, IssuedCertificate, Secret, Service, SiteIssuer,
};
use bulkhead_raft::state::{State, StateObject as _};

use super::x509::{self, CertificateError};
use super::{HOUR_MS, directory_of, exposure, issuer_of, local_ca, record_key, retry, schedule};
use crate::keys::key_ring::KeyRing;
use crate::plan::AtomicChangeSet;
use crate::sites::Site;
use crate::wall_clock::{ObservedTime, is_ahead};

/// Maximum number of local certificates that one pass issues.
const MAX_ISSUED_PER_PASS: usize = 256;
/// Number of records without a route that a stack retains.
pub(super) const MAX_UNROUTED_PER_STACK: usize = 100;
/// Number of unexpired earlier certificates that a record retains. Older ones are revoked, because nothing could revoke them
/// once they are forgotten.
const MAX_RETIRED: usize = 8;
/// Limits the size of a record if the authority issues certificates, but revokes none.
const MAX_UNREVOKED: usize = 24;

/// Returns independent steps that bring the records in line with `sites`.
pub(crate) fn plan(
    state: &State,
    sites: &[Site<'_>],
    ring: &KeyRing,
    time: ObservedTime,
) -> Result<Vec<AtomicChangeSet>, CertificateError> {
    let Some(cluster) = state.cluster() else {
        return Ok(Vec::new());
    };
    let needs_ca = match local_ca::of(cluster) {
        Some(ca) => local_ca::needs_replacement(cluster, ca, time.now_ms),
        None => sites.iter().any(|site| issuer_of(site) == SiteIssuer::Local),
    };
    if needs_ca {
        let ca = local_ca::create(ring, cluster, time.now_ms)?;
        return Ok(vec![AtomicChangeSet::editing(cluster, |new| {
            new.ingress.get_or_insert_default().local_ca = Some(ca)
        })]);
    }
    let mut planner = RecordPlanner {
        state,
        cluster,
        ring,
        time,
        supplied_keys: exposure::SuppliedKeys::of(state),
        issued: 0,
        steps: Vec::new(),
    };
    for site in sites {
        planner.plan_routed(site)?;
    }
    planner.plan_unrouted(sites);
    if planner.steps.is_empty() {
        let is_old = |mark: &&DistrustedNode| {
            mark.meta()
                .is_some_and(|meta| time.has_passed(meta.created_at + HOUR_MS, HOUR_MS))
        };
        return Ok(state
            .all::<DistrustedNode>()
            .filter(is_old)
            .map(AtomicChangeSet::deleting)
            .collect());
    }
    Ok(planner.steps)
}

struct RecordPlanner<'a> {
    state: &'a State,
    cluster: &'a Cluster,
    ring: &'a KeyRing,
    time: ObservedTime,
    supplied_keys: exposure::SuppliedKeys<'a>,
    /// The number of local certificates in `steps`.
    issued: usize,
    steps: Vec<AtomicChangeSet>,
}

impl RecordPlanner<'_> {
    fn plan_routed(&mut self, site: &Site<'_>) -> Result<(), CertificateError> {
        let old = super::record(self.state, site.stack, site.host);
        let mut record = old.cloned().unwrap_or_else(|| HostCertificate {
            id: record_key(site.stack, site.host).id().to_vec(),
            host: site.host.to_owned(),
            stack: site.stack.to_owned(),
            ..Default::default()
        });
        if site.is_managed() {
            track_fallback(&mut record, &site.services, self.state);
        }
        let served = match issuer_of(site) {
            SiteIssuer::Secret => {
                self.read_secret(&mut record, self.state.by_id(site.certificate_id))?;
                self.retire_if_exposed(&mut record);
                record.current.take_if(|current| self.has_expired(current));
                &record.supplied
            }
            SiteIssuer::Local => {
                self.issue_locally(&mut record, site)?;
                if record.current.is_none() {
                    return Ok(()); // a later pass has room for it
                }
                &record.current
            }
            SiteIssuer::Acme | SiteIssuer::Unspecified => {
                self.follow_authority(&mut record);
                &record.current
            }
        };
        if let Some(served) = served {
            exposure::add_holders(&mut record.holders, served, self.state, &site.services);
        }
        self.maintain(&mut record);
        self.store(old, record);
        Ok(())
    }

    /// Retains the records of removed routes, so that a redeployment neither orders again nor resets a retry time.
    fn plan_unrouted(&mut self, sites: &[Site<'_>]) {
        let routed: BTreeSet<(&str, &str)> = sites.iter().map(|site| (site.stack, site.host)).collect();
        let mut unrouted: Vec<&HostCertificate> = self.state.all().collect();
        unrouted.retain(|record| !routed.contains(&(record.stack.as_str(), record.host.as_str())));
        unrouted.sort_by_key(|record| {
            (
                is_local_name(&record.host),
                Reverse(record.current.as_ref().map(|current| current.not_after)),
            )
        });
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for old in unrouted {
            let count = counts.entry(&old.stack).or_default();
            *count += 1;
            let is_surplus = *count > MAX_UNROUTED_PER_STACK;
            let mut record = old.clone();
            record.secret_id.clear(); // a later route must not fall back to it
            self.maintain(&mut record);
            self.retire_if_exposed(&mut record);
            record.current.take_if(|current| self.has_expired(current));
            if is_surplus {
                retire_current(&mut record, self.time.now_ms);
                record
                    .retired
                    .iter_mut()
                    .for_each(|retired| retired.is_surplus = true);
            }
            let issuance = record.issuance.clone().unwrap_or_default();
            let is_useful = record.current.is_some()
                || record
                    .supplied
                    .as_ref()
                    .is_some_and(|supplied| !self.has_expired(supplied))
                || !retry::is_due(issuance.failure.as_ref(), self.time.now_ms);
            // The budget of orders limits the number of these.
            let is_needed = !record.retired.is_empty() || !issuance.placed_orders.is_empty();
            if is_needed || (is_useful && !is_surplus) {
                self.store(Some(old), record);
            } else {
                self.steps.push(AtomicChangeSet::deleting(old));
            }
        }
    }

    fn read_secret(
        &self,
        record: &mut HostCertificate,
        secret: Option<&Secret>,
    ) -> Result<(), CertificateError> {
        let Some((key, sealed)) = secret.and_then(|secret| secret.key().zip(secret.value.as_ref())) else {
            record.secret_id.clear();
            record.secret_error = "the secret does not exist".to_owned();
            return Ok(());
        };
        if record.secret_id == key.id() {
            return Ok(());
        }
        record.secret_id = key.id().to_vec();
        match x509::check_supplied(&self.ring.open(self.cluster, key, sealed)?, &record.host) {
            Ok(mut new) => {
                // A new certificate for the same key is as exposed as the old one.
                let same_key = record.supplied.take().filter(|old| old.key_id == new.key_id);
                (new.issued_index, new.exposed_at) =
                    same_key.map_or((self.state.index(), 0), |old| (old.issued_index, old.exposed_at));
                record.supplied = Some(new);
                record.secret_error.clear();
            }
            Err(error) => record.secret_error = error.to_string(),
        }
        Ok(())
    }

    fn issue_locally(
        &mut self,
        record: &mut HostCertificate,
        site: &Site<'_>,
    ) -> Result<(), CertificateError> {
        let now_ms = self.time.now_ms;
        let Some(ca) = local_ca::of(self.cluster).filter(|_| self.issued < MAX_ISSUED_PER_PASS) else {
            return Ok(());
        };
        let is_premature = record
            .current
            .as_ref()
            .is_some_and(|current| is_ahead(current.not_before, now_ms));
        if is_premature || schedule::needs_certificate(record, &local_ca::issuer_id(ca), now_ms) {
            let issued = local_ca::issue(self.ring, self.cluster, ca, (&record.stack, &record.host), now_ms)?;
            install(record, issued, &site.services, self.state, now_ms);
            self.issued += 1;
        }
        Ok(())
    }

    /// Forgets the order, the failures and the budget of a former authority, and a failure that no attempt would clear.
    fn follow_authority(&self, record: &mut HostCertificate) {
        let directory_url = super::account(self.state).map_or("", directory_of);
        let needs_certificate = schedule::needs_certificate(record, directory_url, self.time.now_ms);
        let issuance = record.issuance.get_or_insert_default();
        if !needs_certificate && issuance.order.is_none() {
            issuance.failure = None;
        }
        if issuance.directory_url != directory_url {
            *issuance = Issuance {
                directory_url: directory_url.to_owned(),
                renew_at: issuance.renew_at,
                renewal_check_at: issuance.renewal_check_at,
                ..Default::default()
            };
        }
    }

    /// Gives up a certificate that no site presents, and that therefore needs no replacement before it is revoked.
    fn retire_if_exposed(&self, record: &mut HostCertificate) {
        if record
            .current
            .as_ref()
            .is_some_and(|current| current.exposed_at != 0)
        {
            retire_current(record, self.time.now_ms);
        }
    }

    fn maintain(&self, record: &mut HostCertificate) {
        let now_ms = self.time.now_ms;
        record.retired.retain(|retired| !self.has_expired(retired));
        self.supplied_keys.copy_to(record);
        exposure::mark_exposed(record, self.state, self.cluster, now_ms);
        if let Some(issuance) = &mut record.issuance {
            issuance
                .placed_orders
                .retain(|order| schedule::counts_toward_budget(order, now_ms));
        }
    }

    fn has_expired(&self, issued: &IssuedCertificate) -> bool {
        self.time
            .has_passed(issued.not_after, issued.not_after - issued.not_before)
    }

    fn store(&mut self, old: Option<&HostCertificate>, record: HostCertificate) {
        match old {
            Some(old) if *old == record => {}
            Some(old) => self.steps.push(AtomicChangeSet::replacing(old, record)),
            None => {
                let mut step = AtomicChangeSet::default();
                step.create(record);
                self.steps.push(step);
            }
        }
    }
}

/// Adds the holders of a managed site's former secret, or forgets that secret if the site no longer presents it.
fn track_fallback(record: &mut HostCertificate, services: &[&Service], state: &State) {
    if let Some(supplied) = &record.supplied
        && !record.secret_id.is_empty()
        && record.current.is_none()
    {
        exposure::add_holders(&mut record.holders, supplied, state, services);
    }
    if super::fallback_secret(state, record).is_none() {
        record.secret_id.clear();
    }
}

/// Makes `issued` the current certificate of `record`, for the nodes of `services`, and schedules its renewal.
pub(super) fn install(
    record: &mut HostCertificate,
    issued: IssuedCertificate,
    services: &[&Service],
    state: &State,
    now_ms: i64,
) {
    let issued = IssuedCertificate {
        issued_index: state.index(),
        ..issued
    };
    exposure::add_holders(&mut record.holders, &issued, state, services);
    retire_current(record, now_ms);
    let issuance = record.issuance.get_or_insert_default();
    (issuance.order, issuance.failure) = (None, None);
    issuance.renew_at = schedule::default_renewal_time(&issued, now_ms);
    record.current = Some(issued);
}

/// Deletes the current key, and keeps what a revocation needs.
fn retire_current(record: &mut HostCertificate, now_ms: i64) {
    let Some(mut old) = record.current.take().filter(|_| !is_local_name(&record.host)) else {
        return;
    };
    old.chain.truncate(1);
    old.key.iter_mut().for_each(|key| key.pkcs8 = None);
    old.retired_at = now_ms;
    record.retired.insert(0, old);
    record.retired.truncate(MAX_UNREVOKED);
    for surplus in record.retired.iter_mut().skip(MAX_RETIRED) {
        surplus.is_surplus = true;
    }
}
