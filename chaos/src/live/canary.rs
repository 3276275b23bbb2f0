//! Canary secrets: a run makes up their values, and afterwards looks for them wherever they must not be.

use std::io;
use std::path::PathBuf;

use anyhow::Context as _;
use bulkhead_identity::seam::{Entropy as _, SystemEntropy};
use bulkhead_lab::client::secret;
use bulkhead_lab::scan::{Finding, Needles, files_below, memory_of};
use bulkhead_proto::wire::CreateSecretRequest;
use data_encoding::HEXLOWER;
use nix::errno::Errno;

use super::cluster::Cluster;
use super::scenario::Service;

/// The secret of one service.
#[derive(Debug)]
pub(super) struct Canary {
    /// What stores it in the cluster.
    pub(super) request: CreateSecretRequest,
    pub(super) needles: Needles,
    /// Whether the first worker alone may have it.
    pinned: bool,
}

/// The name of a service's secret, if it has one.
pub(super) fn secret_of(service: &Service) -> Option<String> {
    let name = format!("bulkhead-chaos-canary-{}", service.name);
    service.canary.then_some(name)
}

/// Makes up a value for each service that has a secret.
pub(super) fn canaries(services: &[Service]) -> anyhow::Result<Vec<Canary>> {
    let mut canaries = Vec::new();
    for service in services {
        let Some(name) = secret_of(service) else { continue };
        let mut bytes = [0; 24];
        SystemEntropy.fill(&mut bytes)?;
        let mut request = secret(HEXLOWER.encode(&bytes).into_bytes())?;
        request.name = name;
        canaries.push(Canary {
            needles: Needles::of(&request.value),
            pinned: service.pinned,
            request,
        });
    }
    Ok(canaries)
}

/// Finds values where they must not be: in a file of the cluster or of the logs that are kept, and, of one that a single worker
/// needs, in the memory of another worker's programs.
pub(super) async fn leaks(
    canaries: &[Canary],
    cluster: &Cluster,
    logs: PathBuf,
) -> anyhow::Result<Vec<Finding>> {
    let mut found = Vec::new();
    for folder in cluster.disks().await?.into_iter().chain([logs]) {
        found.extend(canaries.iter().flat_map(|it| files_below(&folder, &it.needles)));
    }
    for canary in canaries.iter().filter(|it| it.pinned) {
        for at in cluster.managers() + 1..cluster.nodes.len() {
            let name = &cluster.nodes[at].name;
            for pid in cluster.processes(at) {
                let findings = match memory_of(pid.cast_signed(), &canary.needles) {
                    Err(error) if is_gone(&error) => continue,
                    read => read.with_context(|| format!("the memory of {pid}, on {name}"))?,
                };
                found.extend(findings.into_iter().map(|it| Finding {
                    place: format!("{}, on {name}", it.place),
                    ..it
                }));
            }
        }
    }
    Ok(found)
}

/// Whether it is of a process that ended meanwhile.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(Errno::ESRCH as i32)
}
