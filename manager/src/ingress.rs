//! The certificates of sites. See `docs/decisions/0094-the-leader-obtains-certificates.md`.
//!
//! Each host name of a stack has one [`HostCertificate`], its *record*. [`records`] plans the changes that need no network,
//! [`schedule`] decides which requests to the ACME authority are due, [`acme`] sends them, and [`controller`] is the
//! leader's loop. Orders, retry times and budgets are replicated, so a new leader continues where the last one stopped.

pub(crate) mod acme;
pub(crate) mod controller;
pub(crate) mod exposure;
mod local_ca;
pub(crate) mod records;
pub(crate) mod retry;
mod schedule;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod x509;

use bulkhead_identity::x509::pem;
use bulkhead_proto::wire::{
    AcmeAccount, HostCertificate, IngressSettings, IssuedCertificate, Kind, Secret, SiteIssuer,
};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::keys::key_ring::KeyRing;
use crate::sites::{self, Site};
use crate::workers::lost_access::has_consent;

const SECOND_MS: i64 = 1_000;
const HOUR_MS: i64 = 3_600 * SECOND_MS;
const DAY_MS: i64 = 24 * HOUR_MS;

/// Returns the certificate that the managers have obtained for a host name of `stack`. It may have expired.
pub(crate) fn certificate<'a>(state: &'a State, stack: &str, host: &str) -> Option<&'a IssuedCertificate> {
    record(state, stack, host)?.current.as_ref()
}

/// Returns the secret that a site presents until it has a managed certificate: the last one that its routes have named, unless
/// that was removed, rotated or withdrawn.
pub(crate) fn fallback_secret<'a>(state: &'a State, record: &HostCertificate) -> Option<&'a Secret> {
    let secret = state.by_id::<Secret>(&record.secret_id)?;
    let is_usable = record.secret_error.is_empty()
        && secret.successor.is_empty()
        && has_consent(state, secret.key()?, &record.stack);
    (record.current.is_none() && is_usable).then_some(secret)
}

/// Describes the certificate in [`fallback_secret`].
pub(crate) fn fallback_certificate<'a>(
    state: &State,
    record: &'a HostCertificate,
) -> Option<&'a IssuedCertificate> {
    fallback_secret(state, record).and(record.supplied.as_ref())
}

/// Returns the chain and the private key of [`certificate`] as PEM, or `None` if the key cannot be decrypted now.
pub(crate) fn certificate_pem(
    state: &State,
    ring: &KeyRing,
    stack: &str,
    host: &str,
) -> Option<Zeroizing<Vec<u8>>> {
    let issued = certificate(state, stack, host)?;
    let key = x509::open_key(
        ring,
        state.cluster()?,
        record_key(stack, host),
        issued.key.as_ref(),
    )
    .and_then(|pkcs8| x509::key_pair(&pkcs8))
    .inspect_err(|error| tracing::error!(host, %error, "cannot decrypt the key of a site"))
    .ok()?;
    let chain: String = issued.chain.iter().map(|der| pem::encode(der)).collect();
    let key = Zeroizing::new(key.serialize_pem());
    Some(Zeroizing::new([chain.as_bytes(), key.as_bytes()].concat()))
}

/// Returns the thumbprint of the ACME account's key (RFC 7638), or an empty string if there is no account.
pub(crate) fn acme_thumbprint(state: &State) -> &str {
    account(state).map_or("", |account| &account.thumbprint)
}

/// Returns the networks of the clients whose forwarding headers are kept, in CIDR notation.
pub(crate) fn trusted_proxies(state: &State) -> &[String] {
    settings(state).map_or(&[], |settings| &settings.trusted_proxies)
}

pub(crate) fn settings(state: &State) -> Option<&IngressSettings> {
    state.cluster()?.ingress.as_ref()
}

/// Returns the account that orders certificates.
pub(crate) fn account(state: &State) -> Option<&AcmeAccount> {
    settings(state)?.accounts.last()
}

/// Returns the account at the current or at a former authority.
fn account_at<'a>(state: &'a State, directory_url: &str) -> Option<&'a AcmeAccount> {
    settings(state)?
        .accounts
        .iter()
        .find(|account| directory_of(account) == directory_url)
}

fn directory_of(account: &AcmeAccount) -> &str {
    account
        .authority
        .as_ref()
        .map_or("", |authority| &authority.directory_url)
}

fn all_sites(state: &State) -> Vec<Site<'_>> {
    sites::effective(state).into_values().collect()
}

fn issuer_of(site: &Site<'_>) -> SiteIssuer {
    match (site.is_managed(), site.uses_acme()) {
        (false, _) => SiteIssuer::Secret,
        (true, true) => SiteIssuer::Acme,
        (true, false) => SiteIssuer::Local,
    }
}

pub(crate) fn record<'a>(state: &'a State, stack: &str, host: &str) -> Option<&'a HostCertificate> {
    state.one(record_key(stack, host))
}

/// Returns the key of a record. It covers the stack, so a stack that takes over a host name inherits nothing.
pub(crate) fn record_key(stack: &str, host: &str) -> ObjectKey {
    let digest = Sha256::digest(format!("{stack}/{host}"));
    ObjectKey::new(
        Kind::HostCertificate,
        *digest.first_chunk().expect("a SHA-256 digest has 32 bytes"),
    )
}
