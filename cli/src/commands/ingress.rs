//! `ingress`: shows the sites and their certificates.

use std::path::PathBuf;
use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_identity::x509::pem;
use bulkhead_proto::wire::{
    AcmeAuthority, ListSitesRequest, ListSitesResponse, RetryCertificateRequest, SiteIssuer, SiteRoute,
    SiteState, SiteStatus, TrustedProxies,
};
use clap::{Args, Subcommand};
use serde::Serialize;

use super::ca::{PemJson, read_pem};
use crate::app::{CliInvocation, ObjectName};
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

const LETS_ENCRYPT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
const CA_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_CA_POLLS: usize = 240;

/// Subcommands of `ingress`.
#[derive(Debug, Subcommand)]
pub(crate) enum IngressCommand {
    /// List the sites with their routes, the expiry of their certificates, and the last error
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Show sites in detail, with their CAA records, and what to do about an error
    Inspect {
        /// Host names
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Repeat a site's failed order now, for example after correcting its DNS record
    Retry {
        /// The site's host name
        host: String,
    },
    /// Print the certificate (PEM) of the CA for names under .localhost and .internal
    Ca,
}

/// The flags of `cluster update` that all sites share.
#[derive(Debug, Args)]
pub(crate) struct IngressFlags {
    /// Obtain the certificates of sites from this ACME directory, and accept its terms of service. A change replaces them all
    #[arg(long, value_name = "letsencrypt|URL")]
    acme: Option<String>,
    /// CA certificate (PEM, exactly one) that verifies the ACME server [default: the CAs that the managers' hosts trust]
    #[arg(long, value_name = "FILE", requires = "acme")]
    acme_ca: Option<PathBuf>,
    /// Keep the Forwarded and X-Forwarded-* headers of the clients in these networks [initially none]
    #[arg(long, value_name = "CIDR,...|none", value_delimiter = ',')]
    trusted_proxies: Option<Vec<String>>,
}

impl IngressFlags {
    pub(super) fn read_authority(&self) -> Result<Option<AcmeAuthority>, CliError> {
        let directory_url = match self.acme.as_deref() {
            None => return Ok(None),
            Some("letsencrypt") => LETS_ENCRYPT_DIRECTORY.to_owned(),
            Some(url) => url.to_owned(),
        };
        let ca = self
            .acme_ca
            .as_deref()
            .map(|path| read_pem(path, pem::certificate));
        Ok(Some(AcmeAuthority {
            directory_url,
            ca: ca.transpose()?.unwrap_or_default(),
        }))
    }

    pub(super) fn trusted_proxies(&self) -> Option<TrustedProxies> {
        let given = self.trusted_proxies.clone()?;
        let networks = if given == ["none"] { Vec::new() } else { given };
        Some(TrustedProxies { networks })
    }
}

pub(crate) async fn run(command: IngressCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    match command {
        IngressCommand::Ls(filters) => {
            let all = fetch(&mut connection, "").await?;
            let rows = all.sites.iter().map(|site| row(site, &all)).collect();
            let listing = OutputTable {
                headers: &[
                    "HOST",
                    "ROUTES",
                    "ISSUER",
                    "STATE",
                    "EXPIRES",
                    "NEXT ATTEMPT",
                    "ERROR",
                ],
                keys: &["host", "stack", "issuer", "state"],
                rows,
            };
            app.list(listing, &filters)
        }
        IngressCommand::Inspect { hosts } => {
            let mut results = Vec::new();
            for host in &hosts {
                let page = fetch(&mut connection, host).await?;
                results.extend(page.sites.iter().map(|site| to_value(json(site, &page))));
            }
            app.inspect(&results)
        }
        IngressCommand::Retry { host } => {
            let request = RetryCertificateRequest {
                request_id: text::new_id().to_vec(),
                host: host.clone(),
            };
            connection
                .change("ingress retry", request, Control::retry_certificate)
                .await?;
            app.info(&format!("`bulkhead ingress inspect {host}` shows the result"));
            app.show_name(&ObjectName::local(host))
        }
        IngressCommand::Ca => {
            let der = fetch_local_ca(&mut connection).await?;
            app.show(
                || pem::encode(&der),
                || PemJson {
                    pem: pem::encode(&der),
                },
            )
        }
    }
}

/// Fetches one site, or all pages of sites if `host` is empty.
async fn fetch(connection: &mut ApiConnection, host: &str) -> Result<ListSitesResponse, CliError> {
    let mut sites: Vec<SiteStatus> = Vec::new();
    loop {
        let after = sites.last().map_or_else(String::new, |site| site.host.clone());
        let request = ListSitesRequest {
            host: host.to_owned(),
            after,
        };
        let mut page = connection.query("ingress", request, Control::list_sites).await?;
        sites.append(&mut page.sites);
        if !page.has_more {
            return Ok(ListSitesResponse { sites, ..page });
        }
    }
}

/// Returns the local CA's certificate. The leader creates it shortly after the first deployment that needs it.
async fn fetch_local_ca(connection: &mut ApiConnection) -> Result<Vec<u8>, CliError> {
    let absent =
        |code, help: &str| CliError::new(code, "ingress ca", "the cluster has no local CA yet", help);
    for _ in 0..MAX_CA_POLLS {
        let all = fetch(connection, "").await?;
        if !all.local_ca.is_empty() {
            return Ok(all.local_ca);
        }
        if all.sites.iter().all(|site| site.issuer() != SiteIssuer::Local) {
            return Err(absent(
                Code::NotFound,
                "deploy a route under .localhost or .internal first",
            ));
        }
        tokio::time::sleep(CA_POLL_INTERVAL).await;
    }
    Err(absent(Code::NotReady, "read the leader's log"))
}

fn row(site: &SiteStatus, page: &ListSitesResponse) -> OutputTableRow {
    let json = json(site, page);
    let routes = Vec::from_iter(
        json.routes
            .iter()
            .map(|route| format!("{} -> {}:{}", route.path, route.service, route.port)),
    );
    let time = |at: i64| {
        if at == 0 {
            "-".to_owned()
        } else {
            text::from_now(at)
        }
    };
    OutputTableRow {
        id: site.host.clone(),
        cells: vec![
            site.host.clone(),
            routes.join(", "),
            json.issuer.to_owned(),
            json.state.to_owned(),
            time(site.expires_at),
            time(site.next_attempt_at),
            text::or_dash(text::or(json.error, json.hint)),
        ],
        json: to_value(json),
    }
}

/// A site in the JSON output.
#[derive(Serialize)]
struct SiteJson<'a> {
    host: &'a str,
    stack: &'a str,
    routes: Vec<RouteJson<'a>>,
    issuer: &'static str,
    source: &'a str,
    state: &'static str,
    serial: String,
    expires_at: Option<String>,
    renews_at: Option<String>,
    error: &'a str,
    addresses: &'a [String],
    hint: &'a str,
    next_attempt_at: Option<String>,
    caa_record: &'a str,
    trusted_proxies: &'a [String],
}

#[derive(Serialize)]
struct RouteJson<'a> {
    path: &'a str,
    service: &'a str,
    port: u32,
    protocol: &'static str,
}

fn json<'a>(site: &'a SiteStatus, page: &'a ListSitesResponse) -> SiteJson<'a> {
    let route = |route: &'a SiteRoute| RouteJson {
        path: text::or(&route.path, "/"),
        service: &route.service,
        port: route.port,
        protocol: route.protocol().name(),
    };
    SiteJson {
        host: &site.host,
        stack: &site.stack,
        routes: site.routes.iter().map(route).collect(),
        issuer: match site.issuer() {
            SiteIssuer::Acme => "acme",
            SiteIssuer::Local => "local",
            SiteIssuer::Secret => "secret",
            SiteIssuer::Unspecified => "unknown",
        },
        source: &site.source,
        state: match site.state() {
            SiteState::Pending => "pending",
            SiteState::Valid => "valid",
            SiteState::Failing => "failing",
            SiteState::Expired => "expired",
            SiteState::Unspecified => "unknown",
        },
        serial: text::hex(&site.serial),
        expires_at: text::time(site.expires_at),
        renews_at: text::time(site.renews_at),
        error: site.failure.as_ref().map_or("", |failure| &failure.message),
        addresses: site.failure.as_ref().map_or(&[], |failure| &failure.addresses),
        hint: &site.hint,
        next_attempt_at: text::time(site.next_attempt_at),
        caa_record: &site.caa_record,
        trusted_proxies: &page.trusted_proxies,
    }
}
