//! The conditions of the certificates of sites.

use bulkhead_proto::describe::relative_time;
use bulkhead_proto::ingress::is_wildcard;
use bulkhead_proto::wire::Severity::{Advice, Critical, Notice, Warning};
use bulkhead_proto::wire::{
    CertificateFailureKind as Kind, HostCertificate, IssuedCertificate, SiteIssuer, SiteStatus,
};
use bulkhead_raft::state::State;

use super::{Condition, ConditionCode as Code, DAY_MS, MINUTE_MS, Observation, created_at};
use crate::ingress::{self, status};

/// Time that an order or a revocation may take without a warning.
const GRACE_MS: i64 = 5 * MINUTE_MS;
/// Time before its expiry from which a user's own certificate is reported, unless a quarter of its lifetime is shorter.
const EXPIRY_WARNING_MS: i64 = 21 * DAY_MS;
/// Time for which a replacement of the local CA is reported.
const LOCAL_CA_ADVICE_MS: i64 = 30 * DAY_MS;

/// Returns the conditions of the sites in `view`, which is the part of the state that the caller may read.
pub(super) fn conditions(observed: &Observation, view: &State) -> Vec<Condition> {
    let sites = status::visible_sites(view);
    let mut conditions = Vec::new();
    let mut exposed = std::collections::BTreeMap::new();
    for record in view.all::<HostCertificate>() {
        exposed.extend(unrevoked(observed, record).map(|found| (record.host.as_str(), found)));
    }
    for (site, status) in sites.iter().zip(status::describe(view, &sites, observed.now_ms)) {
        let served = status::served(view, site);
        let record = ingress::record(view, site.stack, site.host);
        let since_ms = record.map_or(observed.now_ms, created_at);
        let of_order = failed_order(&status, served.is_some());
        let of_certificate = match served {
            Some(served) => aging(observed, &status, served),
            None => of_order.is_none().then(|| missing(observed, &status, since_ms)),
        };
        conditions.extend(
            of_order
                .into_iter()
                .chain(of_certificate)
                .map(|found| found.about(site.host)),
        );
        exposed.extend(
            served
                .or_else(|| ingress::fallback_certificate(view.unrestricted(), record?))
                .and_then(|served| unreplaced(observed, &status, served))
                .map(|found| (site.host, found)),
        );
    }
    conditions.extend(exposed.into_iter().map(|(host, found)| found.about(host)));
    conditions.extend(failing_account(observed));
    conditions.extend(replaced_local_ca(observed));
    conditions
}

/// Reports the failures that only the site's owner can correct.
fn failed_order(site: &SiteStatus, has_certificate: bool) -> Option<Condition> {
    let (host, failure) = (&site.host, site.failure.as_ref()?);
    let (code, summary) = match failure.kind() {
        Kind::Unresolved => (
            Code::SiteNameUnresolved,
            format!("the name of site {host} does not resolve"),
        ),
        Kind::Validation => (
            Code::SiteValidationFailed,
            format!("the ACME authority cannot validate site {host}"),
        ),
        Kind::Unavailable
        | Kind::RateLimited
        | Kind::Rejected
        | Kind::Account
        | Kind::Secret
        | Kind::Unspecified => return None,
    };
    let effect = if has_certificate {
        "its certificate is not renewed"
    } else {
        "it has no certificate"
    };
    let condition = Condition::new(code, Warning, format!("{summary}, so {effect}"));
    Some(
        condition
            .since(failure.since)
            .because(&cause(site))
            .suggest(&format!("ingress retry {host}")),
    )
}

fn missing(observed: &Observation, site: &SiteStatus, since_ms: i64) -> Condition {
    let is_late = site.failure.is_some() || observed.has_lasted(since_ms, GRACE_MS);
    let summary = format!("site {} has no certificate", site.host);
    explained(
        Condition::new(
            Code::SiteCertificateMissing,
            if is_late { Warning } else { Notice },
            summary,
        ),
        site,
    )
    .since(since_ms)
}

fn aging(observed: &Observation, site: &SiteStatus, served: &IssuedCertificate) -> Option<Condition> {
    let (host, end_ms) = (&site.host, served.not_after);
    let when = relative_time(end_ms, observed.now_ms);
    let (code, severity, since_ms, summary) = if end_ms <= observed.now_ms {
        (
            Code::SiteCertificateExpired,
            Critical,
            end_ms,
            format!("the certificate of site {host} expired {when}"),
        )
    } else if site.issuer() == SiteIssuer::Secret {
        let since_ms = end_ms - EXPIRY_WARNING_MS.min((end_ms - served.not_before) / 4);
        (
            Code::SiteCertificateExpiring,
            Warning,
            since_ms,
            format!("the certificate of site {host} expires {when}"),
        )
    } else {
        // A change of the authority makes a renewal due before its time.
        let due_ms = site
            .failure
            .as_ref()
            .map_or(site.renews_at, |failure| failure.since.min(site.renews_at));
        let since_ms = due_ms + DAY_MS.min((end_ms - due_ms) / 4);
        (
            Code::SiteRenewalOverdue,
            Warning,
            since_ms,
            format!("the certificate of site {host} was not renewed, and expires {when}"),
        )
    };
    observed
        .has_lasted(since_ms, 0)
        .then(|| explained(Condition::new(code, severity, summary), site).since(since_ms))
}

fn unreplaced(observed: &Observation, site: &SiteStatus, served: &IssuedCertificate) -> Option<Condition> {
    (served.exposed_at != 0).then(|| {
        let is_stuck = site.issuer() == SiteIssuer::Secret
            || site.failure.is_some()
            || observed.has_lasted(served.exposed_at, GRACE_MS);
        let summary = format!(
            "site {} uses a key that a removed or quarantined node has had",
            site.host
        );
        explained(
            Condition::new(
                Code::SiteKeyExposed,
                if is_stuck { Warning } else { Notice },
                summary,
            ),
            site,
        )
        .since(served.exposed_at)
    })
}

fn unrevoked(observed: &Observation, record: &HostCertificate) -> Option<Condition> {
    let retired = record
        .retired
        .iter()
        .find(|retired| retired.exposed_at != 0 && observed.now_ms < retired.not_after)?;
    let failure = record
        .issuance
        .as_ref()
        .and_then(|issuance| issuance.revocation_failure.as_ref());
    let is_stuck = failure.is_some() || observed.has_lasted(retired.exposed_at, GRACE_MS);
    let summary = format!(
        "an earlier certificate of {} has an exposed key, and is not revoked yet",
        record.host
    );
    let condition = Condition::new(
        Code::SiteKeyExposed,
        if is_stuck { Warning } else { Notice },
        summary,
    );
    Some(
        condition
            .since(retired.exposed_at)
            .because(failure.map_or("", |failure| &failure.message)),
    )
}

fn failing_account(observed: &Observation) -> Option<Condition> {
    let failure = ingress::account(&observed.state)?.failure.as_ref()?;
    let summary = "the leader cannot check the ACME account, or cannot replace its key";
    Some(
        Condition::new(Code::AcmeAccountFailing, Warning, summary)
            .since(failure.since)
            .because(&failure.message)
            .suggest("ingress ls"),
    )
}

fn replaced_local_ca(observed: &Observation) -> Option<Condition> {
    let ca = ingress::settings(&observed.state)?.local_ca.as_ref()?;
    (!ca.cross_certificates.is_empty() && !observed.has_lasted(ca.created_at, LOCAL_CA_ADVICE_MS)).then(
        || {
            Condition::new(
                Code::LocalCaReplaced,
                Advice,
                "the local CA was replaced; replace it in the clients' trust stores too",
            )
            .since(ca.created_at)
            .suggest("ingress ca")
        },
    )
}

fn explained(condition: Condition, site: &SiteStatus) -> Condition {
    let quote = if is_wildcard(&site.host) { "'" } else { "" };
    condition
        .because(&cause(site))
        .suggest(&format!("ingress inspect {quote}{}{quote}", site.host))
}

/// Returns the next step first, because a long error from the authority is truncated.
fn cause(site: &SiteStatus) -> String {
    match &site.failure {
        None if site.issuer() == SiteIssuer::Secret => format!(
            "rotate secret {} to a new certificate with a new key",
            site.source
        ),
        None => site.hint.clone(),
        Some(failure) if failure.addresses.is_empty() => format!("{}; {}", site.hint, failure.message),
        Some(failure) => format!(
            "{}; the name resolves to {}; {}",
            site.hint,
            failure.addresses.join(", "),
            failure.message
        ),
    }
}
