//! `dev up`: creates a local cluster with the same steps that an administrator would take.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::login::parse_token;
use bulkhead_local_cluster::Driver;
use bulkhead_local_cluster::compose::{self, ComposeCluster};
use bulkhead_local_cluster::layout::{
    ClusterDir, DevCluster, DevNode, DevNodeKind, io_error, path_error, subnet, subnet_for,
};
use bulkhead_local_cluster::loopback::group::cgroup2_mount_point;
use bulkhead_local_cluster::loopback::unit;
use bulkhead_local_cluster::netns::DevNetwork;
use bulkhead_proto::ingress::HTTP_PORT;
use bulkhead_proto::limits::{ROOTLESS_HTTP_PORT, ROOTLESS_HTTPS_PORT};
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::{JoinProgress, JoinRequest, Role, StepState};
use clap::Args;
use futures::future::try_join_all;

use super::{nodes, simulated};
use crate::app::CliInvocation;
use crate::client::join;
use crate::commands::cluster::{InitArgs, create_cluster, join_token};
use crate::commands::{login, node};
use crate::error::{CliError, Code, Exit};
use crate::output::ProgressDisplay;

/// Name of the context to create if none is given.
const DEFAULT_CONTEXT: &str = "dev";
/// Maximum time to wait for a node. Nodes are normally ready within seconds, but a loaded machine takes longer.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// Maximum number of workers, limited by the capacity of one machine and by the last octet of an address.
const MAX_WORKERS: i64 = 100;

/// Flags of `dev up`.
#[derive(Debug, Args)]
pub(super) struct DevUpArgs {
    /// How the nodes run
    #[arg(long, value_enum, default_value = "loopback")]
    driver: Driver,
    /// Number of managers; an odd number gives the best fault tolerance for its size
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    managers: u8,
    /// Number of workers
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u8).range(0..=MAX_WORKERS))]
    workers: u8,
    /// Number of standbys: manager daemons that wait to be promoted
    #[arg(long, value_name = "COUNT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=9))]
    standbys: u8,
    /// Number of simulated workers, to test a large cluster; each has its own keys and session but runs no
    /// tasks
    #[arg(long, value_name = "COUNT", default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=simulated::MAX_WORKERS))]
    simulated_workers: u16,
    /// Allowlist of host directories and devices for the workers, in the format of /etc/bulkhead/allowlist
    #[arg(long, value_name = "FILE")]
    allowlist: Option<PathBuf>,
    /// Destination to which the workers forward task logs, in the format of bulkhead-worker's --send-logs
    #[arg(long, value_name = "DESTINATION")]
    send_logs: Option<String>,
    /// Destination to which the managers forward the audit log, in the format of bulkhead-manager's --send-audit
    #[arg(long, value_name = "DESTINATION")]
    send_audit: Option<String>,
    /// Use the shortest election and node timeouts for fast failover; a slow machine may then report false
    /// failures
    #[arg(long, env = "BULKHEAD_DEV_FAST_FAILOVER", value_parser = clap::builder::FalseyValueParser::new())]
    fast_failover: bool,
    /// First three octets of the nodes' network [default: 127.77.0; 10.87.0 for netns; 10.86.0 for compose]
    #[arg(long, value_name = "NETWORK", env = "BULKHEAD_DEV_SUBNET", value_parser = subnet)]
    subnet: Option<[u8; 3]>,
}

impl DevUpArgs {
    /// Checks that the driver supports the flags, and that this machine has what the driver needs.
    async fn check(&self) -> Result<(), CliError> {
        if self.driver != Driver::Compose {
            for kind in [DevNodeKind::Manager, DevNodeKind::Worker] {
                for binary in kind.binaries() {
                    unit::binary_path(binary)?;
                }
            }
            if self.simulated_workers > 0 {
                unit::binary_path(DevNodeKind::Simulated.binary())?;
            }
            return Ok(());
        }
        let loopback_flags = [
            ("--standbys", self.standbys > 0),
            ("--simulated-workers", self.simulated_workers > 0),
            ("--allowlist", self.allowlist.is_some()),
            ("--send-logs", self.send_logs.is_some()),
            ("--send-audit", self.send_audit.is_some()),
        ];
        if let Some((flag, _)) = loopback_flags.into_iter().find(|(_, is_set)| *is_set) {
            let reason = "a cluster in containers does not support this flag";
            let help = "remove it, or use --driver loopback";
            return Err(CliError::new(Code::BadField, flag, reason, help));
        }
        compose::check_host().await
    }
}

pub(super) async fn run(
    directory: &ClusterDir,
    options: DevUpArgs,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    if let Some(running) = directory.load()? {
        return Err(already_exists_error(directory, &running));
    }
    let network = subnet_for(options.driver, options.subnet)?;
    options.check().await?;
    let is_in_containers = options.driver == Driver::Compose;
    let context = app
        .global
        .context
        .clone()
        .unwrap_or_else(|| DEFAULT_CONTEXT.into());
    if app.contexts().names()?.contains(&context) {
        let reason = format!("context '{context}' already exists for another cluster");
        let help = format!("run 'bulkhead context rm {context}', or choose another name with --context");
        return Err(CliError::new(Code::ContextExists, "dev up", reason, help));
    }
    let group = if nix::unistd::geteuid().is_root() && !is_in_containers {
        Some(cgroup2_mount_point()?.join(directory.unique_name()))
    } else {
        None
    };
    let counts = [
        (DevNodeKind::Manager, options.managers),
        (DevNodeKind::Worker, options.workers),
        (DevNodeKind::Standby, options.standbys),
    ];
    let simulated = options.simulated_workers;
    let user = nix::unistd::geteuid();
    let mut cluster = DevCluster::plan(counts, simulated, network, context, group, user);
    cluster.send_logs = options.send_logs;
    cluster.send_audit = options.send_audit;
    match options.driver {
        Driver::Loopback => {
            let managers = cluster.of(DevNodeKind::Manager);
            managers
                .chain(cluster.of(DevNodeKind::Standby))
                .try_for_each(check_free)?;
        }
        Driver::Netns => cluster.network = Some(DevNetwork::plan(directory, network)?),
        Driver::Compose => cluster.place_in_containers(directory.unique_name()),
    }
    directory.create(&cluster)?;
    if let Some(file) = &options.allowlist {
        std::fs::copy(file, directory.allowlist()).map_err(|e| io_error(file, &e))?;
    }
    let started = tokio::time::Instant::now();
    let timeouts = if options.fast_failover {
        HeartbeatTimeouts::SHORTEST
    } else {
        HeartbeatTimeouts::DEFAULT
    };
    let containers = ComposeCluster::of(directory, &cluster);
    let result = match containers {
        Some(containers) => Box::pin(start_containers(containers, &cluster, timeouts, app)).await,
        None => start_cluster(directory, &cluster, timeouts, app).await,
    };
    result.inspect_err(|_| {
        app.info(
            "the local cluster did not start completely; see 'bulkhead dev logs NODE' for details, or remove \
         it with 'bulkhead dev down'",
        );
    })?;
    app.info(&format!(
        "{} are ready after {:.1} s; the context '{}' is selected",
        cluster.summary(),
        started.elapsed().as_secs_f32(),
        cluster.context
    ));
    if let Some(containers) = containers {
        app.info(&format!(
            "published ports answer on localhost; the Compose file is {}",
            containers.file().display()
        ));
    } else if let (None, Some(worker)) = (&cluster.group, cluster.of(DevNodeKind::Worker).next()) {
        app.info("without root, workers have these limitations:");
        for fallback in node::fallbacks(app, &worker.name).await? {
            app.info(&format!("  {fallback}"));
        }
        let bound = TcpListener::bind((worker.address, HTTP_PORT)).map(drop);
        if bound.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied) {
            app.info(&format!(
                "  sites use the ports {ROOTLESS_HTTPS_PORT} and {ROOTLESS_HTTP_PORT} instead of 443 and 80"
            ));
        }
    }
    nodes::status(directory, &crate::output::FilterArgs::default(), app).await
}

fn already_exists_error(directory: &ClusterDir, running: &DevCluster) -> CliError {
    let state = match (&running.compose_project, directory.group(running).populated()) {
        (Some(_), _) => "exists",
        (None, Ok(false)) => "is stopped",
        (None, _) => "is running",
    };
    let why = format!("a local cluster {state} here: {}", running.summary());
    let help = "inspect it with 'bulkhead dev status' or remove it with 'bulkhead dev down'; use --dir and --subnet \
     to create a second cluster";
    path_error(directory.path(), Code::DevRunning, why, help)
}

/// Checks that a manager's address is free. A cluster in another directory may be using it.
fn check_free(manager: &DevNode) -> Result<(), CliError> {
    let address = manager.listen();
    let Err(error) = TcpListener::bind(&address) else {
        return Ok(());
    };
    if error.kind() == std::io::ErrorKind::AddrInUse {
        let why = "the address is in use, possibly by another local cluster";
        let help = "choose another network with --subnet, like --subnet 127.78.0";
        return Err(CliError::new(Code::DevRunning, address, why, help));
    }
    let help = "is the loopback interface up?";
    Err(CliError::new(Code::DevFailed, address, error.to_string(), help))
}

/// Starts the containers, which form the cluster by themselves, and logs in to it.
async fn start_containers(
    containers: ComposeCluster<'_>,
    cluster: &DevCluster,
    timeouts: HeartbeatTimeouts,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    app.info("starting the containers");
    containers.up(timeouts).await?;
    let token = parse_token(containers.create_login_token().await?.trim())?;
    app.global.context = Some(cluster.context.clone());
    login::create_context(app, &token, Vec::new(), None)
        .await
        .map(drop)
}

async fn start_cluster(
    directory: &ClusterDir,
    cluster: &DevCluster,
    timeouts: HeartbeatTimeouts,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let all = directory.group(cluster);
    all.create().map_err(|e| io_error(directory.path(), &e))?;
    try_join_all(
        cluster
            .real_nodes()
            .map(|node| nodes::start_unit(directory, cluster, node)),
    )
    .await?;

    let first = cluster.of(DevNodeKind::Manager).next();
    let first = first.ok_or_else(|| {
        CliError::new(
            Code::Internal,
            "dev up",
            "the local cluster's configuration contains no manager",
            "report this bug",
        )
    })?;
    app.global.socket = Some(directory.socket(first));
    app.global.context = Some(cluster.context.clone());
    let init = InitArgs::local(first.listen(), first.name.clone(), timeouts);
    create_cluster(&init, app).await?;

    let mut connection = app.connect_daemon()?;
    let others = || cluster.real_nodes().filter(|node| node.name != first.name);
    let mut join_tokens = BTreeMap::new();
    for (kind, role) in [
        (DevNodeKind::Manager, Role::Manager),
        (DevNodeKind::Worker, Role::Worker),
        (DevNodeKind::Standby, Role::Standby),
    ] {
        let uses = others().filter(|node| node.kind == kind).count();
        if let uses @ 1.. = u32::try_from(uses).unwrap_or(u32::MAX) {
            join_tokens.insert(kind, join_token::issue_for(&mut connection, role, uses).await?);
        }
    }
    let progress = RefCell::new(app.progress());
    let joins = others().map(|node| join_node(directory, node, &join_tokens[&node.kind], first, &progress));
    try_join_all(joins).await?;
    try_join_all(cluster.real_nodes().map(|node| wait_until_ready(directory, node))).await?;
    simulated::start_workers(directory, cluster, &mut connection, &progress).await
}

async fn join_node(
    directory: &ClusterDir,
    node: &DevNode,
    join_token: &join_token::JoinToken,
    first: &DevNode,
    progress: &RefCell<ProgressDisplay<'_>>,
) -> Result<(), CliError> {
    let listen = match node.kind {
        DevNodeKind::Manager | DevNodeKind::Standby => node.listen(),
        DevNodeKind::Worker | DevNodeKind::Simulated => String::new(),
    };
    let request = JoinRequest {
        join_token: join_token.to_string(),
        addresses: vec![first.listen()],
        advertise: listen.clone(),
        listen,
        name: node.name.clone(),
        require_name: true,
        accepts_restores: false,
    };
    let daemon = ApiConnection::to_socket(&directory.socket(node));
    progress.borrow_mut().set(&node.name, "joining");
    // A single join prints a line per step. With many nodes, only failures are printed.
    let on_step = |step: &JoinProgress, line: &str| {
        if step.state() == StepState::Failed {
            progress
                .borrow_mut()
                .set(&node.name, &format!("{}: {line}", step.step));
        }
    };
    join::join_with_progress(&daemon, request, on_step).await?;
    progress.borrow_mut().set(&node.name, "joined");
    Ok(())
}

async fn wait_until_ready(directory: &ClusterDir, node: &DevNode) -> Result<(), CliError> {
    let ready = async {
        while !nodes::local_status(directory, node)
            .await
            .is_some_and(|status| status.ready)
        {
            tokio::time::sleep(nodes::POLL_INTERVAL).await;
        }
    };
    nodes::wait_for_node(READY_TIMEOUT, node, "the node is not ready", ready).await
}
