//! An existing cluster, named by a context.
//!
//! If it is the local cluster of `bulkhead dev`, its daemons run on this machine and can be killed,
//! stopped and paused. Any other cluster is reached only through its API, so the only faults are rotating the root and
//! draining workers.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bulkhead_harness::client::{UserCredentials, poll_until};
use bulkhead_harness::{nodes, send_signal, system, tool};
use bulkhead_proto::wire::{self, Role};
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use serde_json::Value;

use super::cluster::{ClusterBackend, LiveCluster, TargetClusterNode};
use super::journal::UndoAction;
use crate::settled::is_machine;

/// The time that a daemon has to shut down before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// Access to an existing cluster that the user selected by the name of a CLI context.
#[derive(Debug)]
pub(super) struct ExistingCluster {
    context: String,
    /// The addresses of the managers' control API.
    pub(super) endpoints: Vec<String>,
    /// The data directory, if the cluster is local.
    directory: Option<PathBuf>,
}

/// Connects to the cluster whose CLI context is stored in `directory`.
pub(super) async fn open(directory: &Path, cli_binary: &Path) -> anyhow::Result<LiveCluster> {
    let context = directory.file_name().unwrap_or_default();
    let context = context.to_string_lossy().into_owned();
    let managers = std::fs::read_to_string(directory.join("managers")).with_context(|| {
        format!("context '{context}' not found: `bulkhead context ls` lists the contexts")
    })?;
    let admin = UserCredentials::load(directory)?;
    let mut response = Err(anyhow::anyhow!("no manager of context '{context}' responded"));
    for address in managers.lines() {
        match nodes(&mut admin.control(address)?).await {
            Ok(all) => {
                response = Ok(all);
                break;
            }
            Err(error) => response = response.context(format!("{address}: {}", error.message())),
        }
    }
    let mut all = response?;
    all.retain(is_machine);
    all.sort_by_key(|node| (node.role() != Role::Manager, node.name.clone()));
    let managers = all.iter().filter(|node| node.role() == Role::Manager);
    let endpoints = managers.map(|node| node.address.clone()).collect();
    let nodes: Vec<TargetClusterNode> = all.iter().map(node).collect::<anyhow::Result<_>>()?;
    let arguments = vec![
        cli_binary.display().to_string(),
        "--context".into(),
        context.clone(),
    ];
    // The cluster is local if `bulkhead dev` runs the same managers at the same addresses.
    let local = tool::output(&arguments, &["--format", "json", "dev", "status"]).await;
    let local: Vec<Value> = serde_json::from_str(&local.unwrap_or_default()).unwrap_or_default();
    let is_local = |node: &TargetClusterNode| {
        let local_node = local.iter().find(|entry| entry["name"] == node.name.as_str());
        let address = local_node.and_then(|entry| entry["address"].as_str());
        address.is_some_and(|at| at.starts_with(&node.address.to_string()))
    };
    let is_local = nodes.iter().filter(|node| node.manager).all(is_local);
    let directory = is_local.then(dev_dir);
    Ok(LiveCluster {
        nodes,
        admin,
        cli_command: arguments,
        probe: cli_binary.with_file_name("bulkhead-probe").display().to_string(),
        backend: ClusterBackend::Dev(ExistingCluster {
            context,
            endpoints,
            directory,
        }),
    })
}

/// Returns the directory in which `bulkhead dev` keeps its cluster.
fn dev_dir() -> PathBuf {
    let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
    variable("BULKHEAD_DEV_DIR").unwrap_or_else(|| {
        if geteuid().is_root() {
            return "/var/lib/bulkhead-dev".into();
        }
        let default = || variable("HOME").unwrap_or_default().join(".local/share");
        variable("XDG_DATA_HOME")
            .unwrap_or_else(default)
            .join("bulkhead-dev")
    })
}

/// Returns the name, role and address of a manager or worker.
pub(super) fn node(node: &wire::Node) -> anyhow::Result<TargetClusterNode> {
    let manager = node.role() == Role::Manager;
    let published = node
        .description
        .as_ref()
        .map(|description| description.advertise.as_str());
    let host = match published.filter(|address| !manager && !address.is_empty()) {
        Some(published) => published,
        None => node
            .address
            .rsplit_once(':')
            .map_or(&*node.address, |parts| parts.0),
    };
    Ok(TargetClusterNode {
        name: node.name.clone(),
        manager,
        address: match host.parse() {
            Ok(address) => address,
            Err(_) if manager => Ipv4Addr::UNSPECIFIED, // managers are reached by host name
            Err(_) => bail!(
                "the address of worker {} is not an IPv4 address: {host}",
                node.name
            ),
        },
    })
}

impl ExistingCluster {
    /// Returns the data directory. Fails if the cluster is not local.
    pub(super) fn directory(&self) -> anyhow::Result<&Path> {
        self.directory.as_deref().with_context(|| {
            format!(
                "the nodes of context '{}' are not on this machine: only the faults rotate-root and drain \
                 are supported",
                self.context
            )
        })
    }

    /// Returns the undo log entry that restarts a node with the CLI binary `cli_binary`.
    pub(super) fn start(&self, cli_binary: &str, name: &str) -> anyhow::Result<UndoAction> {
        let directory = format!("BULKHEAD_DEV_DIR={}", self.directory()?.display());
        let arguments = ["env", &directory, cli_binary, "dev", "start", name];
        Ok(UndoAction::run(
            format!("the shutdown of {name}"),
            &arguments,
            Some("already running"),
        ))
    }

    /// Shuts a node down: asks its daemon to exit, and then kills the processes that remain, such as tasks.
    pub(super) async fn stop(&self, cli_command: &[String], name: &str) -> anyhow::Result<()> {
        let is_daemon = |pid: &u32| {
            let binary = system::cmdline(*pid).into_iter().next().unwrap_or_default();
            binary.ends_with("/bulkhead-manager") || binary.ends_with("/bulkhead-launcher")
        };
        let daemon = self.processes(name)?.into_iter().find(is_daemon);
        let daemon = daemon.with_context(|| format!("{name} is not running"))?;
        send_signal(daemon, Signal::SIGTERM);
        let has_exited = async || system::started(daemon).is_none();
        // A daemon that does not exit in time is killed with the rest.
        let _exited = poll_until("the daemon exits", STOP_TIMEOUT, has_exited).await;
        match tool::output(cli_command, &["dev", "kill", name]).await {
            Err(error) if error.to_string().contains("not running") => Ok(()),
            killed => killed.map(drop),
        }
    }

    /// Returns a node's processes, identified by its data directory.
    pub(super) fn processes(&self, name: &str) -> anyhow::Result<Vec<u32>> {
        Ok(system::trees(system::processes_with_path(
            &self.directory()?.join(name),
        )))
    }
}
