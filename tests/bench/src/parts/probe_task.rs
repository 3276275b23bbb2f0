//! Tasks whose namespaces the benchmarks use for their own clients and servers.

use std::net::Ipv4Addr;

use anyhow::Context as _;
use bulkhead_harness::TestMachine;
use bulkhead_harness::client::Control;
use bulkhead_harness::system::cmdline;
use bulkhead_proto::wire::{ServiceSpec, Upstream};

use super::work::{TaskChangeStream, node_id, service};
use crate::traffic::{Endpoint, NetworkPath};

/// The only task of a service. It runs `bulkhead-probe`.
#[derive(Debug)]
pub(super) struct ProbeTask {
    service: String,
    pid: u32,
}

impl ProbeTask {
    /// Creates a service on `worker`, and waits until its task is running. The probe runs `subcommand`, and
    /// `configure` adds the other settings.
    pub(super) async fn start(
        control: &mut Control,
        worker: &TestMachine,
        name: &str,
        subcommand: &str,
        configure: impl FnOnce(&mut ServiceSpec),
    ) -> anyhow::Result<Self> {
        let mut request = service(name, 1, Some(node_id(control, worker).await?))?;
        // The probe ignores the last argument, which identifies the process.
        let command = ["/bin/bulkhead-probe", subcommand, name];
        let spec = request.spec.get_or_insert_default();
        spec.command = command.map(str::to_owned).into();
        spec.stop_grace_ms = 1; // the task has nothing to clean up
        configure(spec);
        let mut watch = TaskChangeStream::begin(control).await?;
        let id = control.create_service(request).await?.into_inner().id;
        watch.wait_for_running(1, |task| task.service_id == id).await?;
        let pid = worker
            .processes()?
            .into_iter()
            .find(|pid| cmdline(*pid) == command);
        Ok(Self {
            service: name.to_owned(),
            pid: pid.with_context(|| format!("the task of {name} has no process on {}", worker.name))?,
        })
    }

    /// Returns the path at which the host sees the task's absolute `path`.
    pub(super) fn host_path(&self, path: &str) -> String {
        format!("/proc/{}/root{path}", self.pid)
    }

    /// Returns the entry with which a client declares this task's service.
    pub(super) fn as_upstream(&self) -> Upstream {
        Upstream {
            service: self.service.clone(),
            ..Upstream::default()
        }
    }

    /// Returns the address on which an application in this task would listen.
    pub(super) fn listen_endpoint(&self) -> anyhow::Result<Endpoint> {
        Endpoint::of_process(self.pid, Ipv4Addr::UNSPECIFIED)
    }

    /// Returns a path within this task, which does not pass through a proxy.
    pub(super) fn loopback_path(&self) -> anyhow::Result<NetworkPath> {
        Ok(NetworkPath {
            client: Endpoint::of_process(self.pid, Ipv4Addr::LOCALHOST)?,
            server: self.listen_endpoint()?,
        })
    }

    /// Returns the path from this task to the virtual IP address of an upstream.
    pub(super) fn path_to(&self, upstream: &Self) -> anyhow::Result<NetworkPath> {
        let hosts = std::fs::read_to_string(upstream.host_path("/etc/hosts"))?;
        // The name of a service with one replica resolves to the address of that replica's host name.
        let mut addresses = hosts
            .split_whitespace()
            .filter_map(|word| word.parse::<Ipv4Addr>().ok());
        let ip = addresses.find(|ip| !ip.is_loopback());
        let ip = ip.with_context(|| format!("the task of {} has no address", upstream.service))?;
        Ok(NetworkPath {
            client: Endpoint::of_process(self.pid, ip)?,
            server: upstream.listen_endpoint()?,
        })
    }
}
