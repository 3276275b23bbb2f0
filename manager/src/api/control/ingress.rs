//! The settings of the ingress, and the status of its sites.

use std::net::IpAddr;
use std::sync::Arc;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::ingress::normalize_host;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    Cluster, ListSitesRequest, ListSitesResponse, RetryCertificateRequest, UpdateClusterRequest,
};
use bulkhead_proto::{Code, describe};
use bulkhead_raft::state::State;
use ipnet::IpNet;
use tonic::Status;

use super::change::PlannedTransaction;
use super::{ControlService, check};
use crate::ingress::acme::SystemNetwork;
use crate::ingress::acme::account::Registration;
use crate::ingress::{self, status};
use crate::keys::key_ring::KeyRing;
use crate::queries;
use crate::sites::Site;
use crate::status_error::{failed_precondition, internal};

const MAX_TRUSTED_PROXIES: usize = 256;
/// A page ends with the site that brings it to this many routes.
const PAGE_ROUTES: usize = 500;

impl ControlService {
    /// Registers with the ACME authority that `request` names, so that a wrong URL or CA fails the request.
    pub(super) async fn register_acme_account(
        &self,
        request: &UpdateClusterRequest,
    ) -> Result<Option<Registration>, Status> {
        let Some(authority) = &request.acme else {
            return Ok(None);
        };
        GatedFeature::SiteCertificates.require(queries::feature_version(&self.state()))?;
        let registered = Registration::obtain(&self.context, Arc::new(SystemNetwork), authority).await;
        registered.map(Some).map_err(|error| {
            failed_precondition(
                Code::BadField,
                format!("cannot register with the ACME authority: {error:.500}", error = error.to_string()),
                "check the URL of the directory, and that the managers can reach it; a private authority needs --acme-ca FILE",
            )
        })
    }
}

/// Applies the ingress settings of `request`.
pub(super) fn update_settings(
    mut cluster: Cluster,
    request: &UpdateClusterRequest,
    account: Option<&Registration>,
    ring: &KeyRing,
) -> Result<Cluster, Status> {
    if let Some(account) = account {
        account
            .select(&mut cluster, ring)
            .map_err(|error| internal("cannot encrypt the ACME account's key", &error))?;
    }
    if let Some(proxies) = &request.trusted_proxies {
        GatedFeature::SiteCertificates.require(cluster.feature_version)?;
        if proxies.networks.len() > MAX_TRUSTED_PROXIES {
            return Err(check::invalid(
                "trusted_proxies",
                &format!("must have at most {MAX_TRUSTED_PROXIES} networks"),
            ));
        }
        let networks = proxies.networks.iter().map(|text| normalize_network(text));
        cluster.ingress.get_or_insert_default().trusted_proxies = networks.collect::<Result<_, _>>()?;
    }
    Ok(cluster)
}

fn normalize_network(text: &str) -> Result<String, Status> {
    let why = match text
        .parse::<IpAddr>()
        .map(IpNet::from)
        .or_else(|_| text.parse::<IpNet>())
    {
        Ok(network) if network == network.trunc() => return Ok(network.to_string()),
        Ok(network) => format!(
            "{network} is ambiguous: write {} or {}",
            network.addr(),
            network.trunc()
        ),
        Err(_) => format!(
            "'{:.64}' is not an IP address or a network such as 10.0.0.0/8",
            printable(text)
        ),
    };
    Err(check::invalid("trusted_proxies", &why))
}

/// Returns one site, or one page of the sites in `view`.
pub(super) fn list(
    view: &State,
    request: &ListSitesRequest,
    now_ms: i64,
) -> Result<ListSitesResponse, Status> {
    let mut sites = match request.host.as_str() {
        "" => status::visible_sites(view),
        host => vec![find(view, host)?],
    };
    sites.retain(|site| site.host > request.after.as_str());
    let mut routes = 0;
    let last = sites.iter().position(|site| {
        routes += site.routes.len();
        routes >= PAGE_ROUTES
    });
    let (page, rest) = sites.split_at(last.map_or(sites.len(), |last| last + 1));
    let local_ca = ingress::settings(view.unrestricted()).and_then(|settings| settings.local_ca.as_ref());
    Ok(ListSitesResponse {
        index: view.index(),
        sites: status::describe(view, page, now_ms),
        has_more: !rest.is_empty(),
        local_ca: local_ca.map_or_else(Vec::new, |ca| ca.certificate.clone()),
        trusted_proxies: ingress::trusted_proxies(view.unrestricted()).to_vec(),
    })
}

/// Plans to skip the backoff of a site's failed order. It never causes an order that would not have followed anyway.
pub(super) fn retry(
    view: &State,
    access: &UserAccess,
    request: &RetryCertificateRequest,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let site = find(view, &request.host)?;
    access.require(Permission::Deploy, site.stack)?;
    let hint = format!("`bulkhead ingress inspect '{}'` shows its status", site.host);
    if !site.uses_acme() {
        return Err(failed_precondition(
            Code::Invalid,
            format!("site {} does not use ACME", site.host),
            hint,
        ));
    }
    let Some(old) = ingress::record(view, site.stack, site.host) else {
        return Ok(PlannedTransaction::default()); // its first attempt is about to start
    };
    let mut new = old.clone();
    if let Some(failure) = new
        .issuance
        .as_mut()
        .and_then(|issuance| issuance.failure.as_mut())
    {
        ingress::retry::expedite(failure, now_ms).map_err(|at| {
            let why = format!(
                "the authority's limits allow the next attempt for {} {}",
                site.host,
                describe::relative_time(at, now_ms)
            );
            failed_precondition(Code::NotReady, why, hint)
        })?;
    }
    Ok(PlannedTransaction::change(old, new))
}

fn find<'a>(view: &'a State, host: &str) -> Result<Site<'a>, Status> {
    let host =
        normalize_host(host).map_err(|error| Code::BadField.to_status(error.to_string(), error.hint()))?;
    let found = status::visible_sites(view)
        .into_iter()
        .find(|site| site.host == host);
    found.ok_or_else(|| {
        Code::NotFound.to_status(
            format!("no site has the host name {host}"),
            "`bulkhead ingress ls` lists the sites",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trusted_proxy_must_be_an_address_or_a_whole_network() {
        for (text, expected) in [
            ("10.0.0.0/8", Some("10.0.0.0/8")),
            ("10.0.0.7", Some("10.0.0.7/32")),
            ("FD00::/8", Some("fd00::/8")),
            ("10.0.0.7/8", None),
            ("proxy.example.com", None),
            ("", None),
        ] {
            assert_eq!(normalize_network(text).ok().as_deref(), expected, "{text}");
        }
    }
}
