//! Canary secrets: a run generates random values, and later searches for them wherever they must not appear.

use std::io;
use std::path::PathBuf;

use anyhow::Context as _;
use bulkhead_harness::client::secret;
use bulkhead_harness::scan::{LeakedSecretSearchPatterns, SecretOccurrence, search_files, search_memory};
use bulkhead_platform::environment::{Entropy as _, SystemEntropy};
use bulkhead_proto::wire::CreateSecretRequest;
use data_encoding::HEXLOWER;
use nix::errno::Errno;

use super::cluster::LiveCluster;
use super::scenario::ScenarioService;

/// A random secret value that is given to one service. The fault injection run searches for the value to
/// detect leaks.
#[derive(Debug)]
pub(super) struct CanarySecret {
    /// The request that creates the secret.
    pub(super) request: CreateSecretRequest,
    pub(super) needles: LeakedSecretSearchPatterns,
    /// Whether the service that receives this test secret runs only on the first worker. If so, no other
    /// worker may hold the secret.
    pinned: bool,
}

/// Returns the name of a service's test secret, if it has one.
pub(super) fn secret_name(service: &ScenarioService) -> Option<String> {
    let name = format!("bulkhead-chaos-canary-{}", service.name);
    service.canary.then_some(name)
}

/// Generates a canary, a random secret value that reveals leaks, for each service that asks for one.
pub(super) fn canaries(services: &[ScenarioService]) -> anyhow::Result<Vec<CanarySecret>> {
    let mut canaries = Vec::new();
    for service in services {
        let Some(name) = secret_name(service) else {
            continue;
        };
        let mut bytes = [0; 24];
        SystemEntropy.fill(&mut bytes)?;
        let mut request = secret(HEXLOWER.encode(&bytes).into_bytes())?;
        request.name = name;
        canaries.push(CanarySecret {
            needles: LeakedSecretSearchPatterns::of(&request.value),
            pinned: service.pinned,
            request,
        });
    }
    Ok(canaries)
}

/// Searches the cluster's files and the saved logs for leaked test secrets (canaries). If a secret's service
/// runs on only one worker, also searches the memory of the other workers' processes.
pub(super) async fn leaks(
    canaries: &[CanarySecret],
    cluster: &LiveCluster,
    logs: PathBuf,
) -> anyhow::Result<Vec<SecretOccurrence>> {
    let mut found = Vec::new();
    for directory in cluster.disks().await?.into_iter().chain([logs]) {
        found.extend(
            canaries
                .iter()
                .flat_map(|canary| search_files(&directory, &canary.needles)),
        );
    }
    for canary in canaries.iter().filter(|canary| canary.pinned) {
        for at in cluster.managers() + 1..cluster.nodes.len() {
            let name = &cluster.nodes[at].name;
            for pid in cluster.processes(at) {
                let findings = match search_memory(pid.cast_signed(), &canary.needles) {
                    Err(error) if is_gone(&error) => continue,
                    read => {
                        read.with_context(|| format!("could not read the memory of process {pid} on {name}"))?
                    }
                };
                found.extend(findings.into_iter().map(|finding| SecretOccurrence {
                    place: format!("{}, on {name}", finding.place),
                    ..finding
                }));
            }
        }
    }
    Ok(found)
}

/// Returns whether the error means that the process has exited.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(Errno::ESRCH as i32)
}
