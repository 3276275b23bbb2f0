//! An existing cluster, named by a context.
//!
//! If it is the local cluster of `bulkhead dev`, its daemons run on this machine and can be killed,
//! stopped and paused, and with the driver netns also partitioned. Any other cluster is reached only through its API,
//! so the only faults are rotating the root and draining workers.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bulkhead_harness::client::{UserCredentials, poll_until};
use bulkhead_harness::{nodes, send_signal, system, tool};
use bulkhead_local_cluster::layout::{ClusterDir, default_dir};
use bulkhead_local_cluster::netns::DevNetwork;
use bulkhead_proto::wire::{self, Role};
use nix::sys::signal::Signal;

use super::cluster::{ClusterBackend, LiveCluster, TargetClusterNode};
use super::journal::UndoAction;
use super::links;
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
    /// The network, if the cluster is local and each node has its own network namespace.
    pub(super) network: Option<DevNetwork>,
    cli_binary: PathBuf,
}

/// The locations through which the CLI and this tool reach a running cluster.
#[derive(Debug)]
pub(super) struct ClusterAccess {
    /// The directory of the CLI context.
    pub(super) context_dir: PathBuf,
    /// The directory of `bulkhead dev`, which holds the cluster if it is local.
    pub(super) dev_dir: PathBuf,
    pub(super) cli_binary: PathBuf,
    /// The variables that make the CLI use these locations.
    pub(super) environment: Vec<(&'static str, String)>,
}

impl ClusterAccess {
    /// Returns the access through the user's context in `directory`.
    pub(super) fn of_context(directory: &Path, cli_binary: &Path) -> Self {
        let name = directory.file_name().unwrap_or_default();
        Self {
            context_dir: directory.to_owned(),
            dev_dir: std::env::var_os("BULKHEAD_DEV_DIR").map_or_else(default_dir, PathBuf::from),
            cli_binary: cli_binary.to_owned(),
            environment: vec![("BULKHEAD_CONTEXT", name.to_string_lossy().into_owned())],
        }
    }

    /// Returns the command line that runs the CLI, without the user's variables that select another cluster.
    pub(super) fn cli_command(&self) -> Vec<String> {
        let unset = "env -u BULKHEAD_CREDENTIAL -u BULKHEAD_SOCKET -u BULKHEAD_DEV_FAST_FAILOVER";
        let mut words = Vec::from_iter(unset.split(' ').map(String::from));
        words.extend(
            self.environment
                .iter()
                .map(|(name, value)| format!("{name}={value}")),
        );
        words.push(self.cli_binary.display().to_string());
        words
    }
}

/// Connects to a running cluster.
pub(super) async fn open(access: ClusterAccess) -> anyhow::Result<LiveCluster> {
    let (directory, cli_command) = (&access.context_dir, access.cli_command());
    let context = directory.file_name().unwrap_or_default();
    let context = context.to_string_lossy().into_owned();
    anyhow::ensure!(
        directory.is_dir(),
        "context '{context}' not found: `bulkhead context ls` lists the contexts"
    );
    // This fails if the key has a passphrase, for which the CLI could not prompt in the background.
    UserCredentials::load(directory)?;
    // The CLI refreshes the context's certificate and its list of managers. Its exit code only reports the health.
    let _health = tool::output(&cli_command, &["status"]).await;
    let managers = std::fs::read_to_string(directory.join("managers"))
        .with_context(|| format!("could not read the managers of context '{context}'"))?;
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
    let (directory, network) = find_local(&access.dev_dir, &nodes).unzip();
    Ok(LiveCluster {
        nodes,
        admin,
        cli_command,
        environment: access.environment,
        context_dir: None,
        probe: access
            .cli_binary
            .with_file_name("bulkhead-probe")
            .display()
            .to_string(),
        backend: ClusterBackend::Dev(ExistingCluster {
            context,
            endpoints,
            directory,
            network: network.flatten(),
            cli_binary: access.cli_binary,
        }),
    })
}

/// Returns the absolute path of `dev_dir` and the network of its cluster, if that has the same managers at the same
/// addresses, and does not run in containers.
fn find_local(dev_dir: &Path, nodes: &[TargetClusterNode]) -> Option<(PathBuf, Option<DevNetwork>)> {
    let directory = ClusterDir::at(dev_dir).ok()?;
    let cluster = directory.cluster().ok()?;
    let is_local = |node: &TargetClusterNode| {
        cluster
            .node(&node.name)
            .is_ok_and(|local| local.address == node.address)
    };
    let has_managers = nodes.iter().filter(|node| node.manager).all(is_local);
    (has_managers && cluster.compose_project.is_none())
        .then(|| (directory.path().to_owned(), cluster.network))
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

    /// Returns the undo log entry that restarts a node.
    pub(super) fn start(&self, name: &str) -> anyhow::Result<UndoAction> {
        let directory = format!("BULKHEAD_DEV_DIR={}", self.directory()?.display());
        let cli_binary = self.cli_binary.display().to_string();
        let arguments = ["env", &directory, &cli_binary, "dev", "start", name];
        Ok(UndoAction::run(
            format!("the shutdown of {name}"),
            &arguments,
            Some("already running"),
        ))
    }

    /// Returns the undo log entry that reconnects a node, if it has its own network namespace.
    pub(super) fn connect(&self, name: &str) -> Option<UndoAction> {
        let what = format!("the disconnection of {name}");
        self.undo_in_namespace(what, name, &["ip", "link", "set", "eth0", "up"])
    }

    /// Returns the undo log entry that removes this tool's nftables rules from a node, if it has its own network
    /// namespace.
    pub(super) fn rules(&self, name: &str) -> Option<UndoAction> {
        let what = format!("the network rules of {name}");
        self.undo_in_namespace(what, name, &["nft", &links::no_rules()])
    }

    fn undo_in_namespace(&self, what: String, name: &str, command: &[&str]) -> Option<UndoAction> {
        let namespace = self.network.as_ref()?.namespace_name(name);
        let mut words = vec!["ip", "netns", "exec", namespace.as_str()];
        words.extend_from_slice(command);
        Some(UndoAction::run(
            what,
            &words,
            Some("Cannot open network namespace"),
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
