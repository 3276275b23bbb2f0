//! Finds the URLs to probe if the user names none: the root of each published port that serves HTTP.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use http::header::HOST;
use tokio::time::{sleep, timeout};

use super::probe::{MAX_PROBES, Probe};
use crate::live::load_balancer::LoadBalancer;
use crate::live::{load, progress};

/// The time that a running application gets to answer its first request.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Returns a probe for each of `ports` that answers `GET /` with a success or a redirect, and prints the result.
pub(super) async fn discover_probes(balancer: &LoadBalancer, ports: &BTreeSet<u16>) -> Vec<Probe> {
    let attempts = ports
        .iter()
        .map(|port| timeout(STARTUP_TIMEOUT, wait_until_served(balancer, *port)));
    let mut probes: Vec<Probe> = Vec::new();
    for (port, served) in ports.iter().zip(join_all(attempts).await) {
        let url = format!("http://localhost:{port}/");
        if probes.len() == MAX_PROBES {
            progress(&format!(
                "not probing {url}, because the limit is {MAX_PROBES} URLs"
            ));
        } else if served.is_ok() {
            progress(&format!("probing {url}; choose other URLs with --probe"));
            probes.extend(url.parse::<Probe>().ok());
        } else {
            progress(&format!(
                "not probing {url}, because it does not answer with a success"
            ));
        }
    }
    if probes.is_empty() {
        progress("warning: without --probe or --check, the test shows only whether the replicas run again");
    }
    probes
}

async fn wait_until_served(balancer: &LoadBalancer, port: u16) {
    while !matches!(
        timeout(REQUEST_TIMEOUT, is_served(balancer, port)).await,
        Ok(Ok(true))
    ) {
        sleep(RETRY_DELAY).await;
    }
}

async fn is_served(balancer: &LoadBalancer, port: u16) -> anyhow::Result<bool> {
    let request = Request::get("/").header(HOST, format!("localhost:{port}"));
    let request = request.body(String::new())?;
    let status = load::exchange(balancer.connect(port).await?, request).await?;
    Ok(status.is_success() || status.is_redirection())
}
