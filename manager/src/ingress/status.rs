//! The status of a site's certificate, from which the API, the conditions and the metrics are derived.

use bulkhead_proto::wire::{
    AcmeAccount, CertificateFailure, CertificateFailureKind as Kind, HostCertificate, IssuedCertificate,
    SiteRoute, SiteState, SiteStatus,
};
use bulkhead_raft::state::{IntoObject as _, State};

use super::schedule::{self, OrderBudget};
use super::{account, all_sites, directory_of, issuer_of, record};
use crate::sites::Site;

/// Returns the sites that the user of `view` may read, ordered by host.
pub(crate) fn visible_sites(view: &State) -> Vec<Site<'_>> {
    let mut sites = all_sites(view.unrestricted());
    sites.retain(|site| {
        view.shows(
            &HostCertificate {
                stack: site.stack.to_owned(),
                ..Default::default()
            }
            .into_object(),
        )
    });
    sites
}

/// Returns the certificate that a site presents.
pub(crate) fn served<'a>(state: &'a State, site: &Site<'_>) -> Option<&'a IssuedCertificate> {
    let record = record(state, site.stack, site.host)?;
    if site.is_managed() {
        record.current.as_ref()
    } else {
        record
            .supplied
            .as_ref()
            .filter(|_| record.secret_error.is_empty())
    }
}

/// Returns the host name of each site that has a certificate, and its expiry in Unix milliseconds.
pub(crate) fn expiries(state: &State) -> Vec<(&str, i64)> {
    all_sites(state)
        .iter()
        .filter_map(|site| Some((site.host, served(state, site)?.not_after)))
        .collect()
}

/// Returns the status of each of `sites`.
pub(crate) fn describe(view: &State, sites: &[Site<'_>], now_ms: i64) -> Vec<SiteStatus> {
    let state = view.unrestricted();
    let budget = OrderBudget::of(state, now_ms);
    sites
        .iter()
        .map(|site| describe_site(state, site, &budget, now_ms))
        .collect()
}

fn describe_site(state: &State, site: &Site<'_>, budget: &OrderBudget<'_>, now_ms: i64) -> SiteStatus {
    let (record, served) = (record(state, site.stack, site.host), served(state, site));
    let account = account(state).filter(|_| site.uses_acme());
    let issuance = record
        .and_then(|record| record.issuance.as_ref())
        .filter(|_| site.is_managed());
    let failure = match record {
        Some(record) if !site.is_managed() && !record.secret_error.is_empty() => Some(CertificateFailure {
            kind: Kind::Secret.into(),
            message: record.secret_error.clone(),
            ..Default::default()
        }),
        _ => issuance.and_then(|issuance| issuance.failure.clone()),
    };
    let site_state = match (served, &failure) {
        (Some(served), _) if served.not_after <= now_ms => SiteState::Expired,
        (_, Some(_)) => SiteState::Failing,
        (Some(_), None) => SiteState::Valid,
        (None, None) => SiteState::Pending,
    };
    let due = record
        .zip(account)
        .and_then(|(record, account)| schedule::due_for_route(record, account, now_ms));
    let hint = if due.is_some_and(|kind| !budget.allows(site.stack, kind)) {
        "the order waits, because the stack or the cluster has used its budget for the last 3 hours"
    } else {
        failure.as_ref().map_or("", |failure| hint(failure.kind()))
    };
    let renews_at = issuance
        .filter(|_| served.is_some())
        .map_or(0, |issuance| issuance.renew_at);
    let routes = site.routes.iter().map(|route| SiteRoute {
        path: route.route.path.clone(),
        service: route.service_name.to_owned(),
        port: route.route.port,
        protocol: route.route.protocol,
        ..Default::default()
    });
    SiteStatus {
        host: site.host.to_owned(),
        stack: site.stack.to_owned(),
        routes: routes.collect(),
        issuer: issuer_of(site).into(),
        source: account.map_or(site.certificate, directory_of).to_owned(),
        state: site_state.into(),
        serial: served.map_or_else(Vec::new, |served| served.serial.clone()),
        expires_at: served.map_or(0, |served| served.not_after),
        renews_at,
        hint: hint.to_owned(),
        next_attempt_at: failure.as_ref().map_or(renews_at, |failure| failure.retry_at),
        failure,
        caa_record: account.map_or_else(String::new, |account| caa_record(site.host, account)),
    }
}

fn hint(kind: Kind) -> &'static str {
    match kind {
        Kind::Unresolved => "create a DNS record that points the name at the workers",
        Kind::Validation => {
            "check that each address leads to a worker, and that port 80 is open to the authority"
        }
        Kind::Unavailable => "check that the managers can reach the authority",
        Kind::RateLimited => "wait until the authority's limit allows another order",
        Kind::Rejected | Kind::Unspecified => "check the name and its CAA records",
        Kind::Account => "the leader checks the account, and registers a new one if it is gone",
        Kind::Secret => "rotate the secret to a PEM file with the site's chain and key",
    }
}

/// Returns the record, in zone file syntax, that allows only `account` to obtain certificates for `host` (RFC 8657).
fn caa_record(host: &str, account: &AcmeAccount) -> String {
    let identity = if account.caa_identity.is_empty() {
        "AUTHORITY"
    } else {
        &account.caa_identity
    };
    format!("{host}. CAA 0 issue \"{identity}; accounturi={}\"", account.url)
}
