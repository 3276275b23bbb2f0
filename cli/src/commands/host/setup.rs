//! `init` and `join`: start the daemons of this host and make it a node of a cluster. With `--socket`, they set up
//! only that daemon, which the user has started.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use bulkhead_client::connection::{READ_LOG_HINT, call_once};
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::trust::pin_token;
use bulkhead_identity::enrollment::join_token::{JoinToken, JoinTokenMetadata, JoinTrustPin};
use bulkhead_proto::Role;
use bulkhead_proto::limits::MAX_NAME_CHARS;
use bulkhead_proto::wire::{
    self, InitRequest, JoinProgress, JoinRequest, LocalStatus, Node, Phase, StepState,
};
use clap::Args;
use serde::Serialize;
use zeroize::Zeroizing;

use super::{address, doctor, ssh};
use crate::app::CliInvocation;
use crate::client::addresses::RepeatedJoin;
use crate::client::daemon::{DaemonKind, READY_TIMEOUT, is_unused};
use crate::client::{addresses, join};
use crate::commands::cluster::join_token::CreateJoinTokenArgs;
use crate::commands::cluster::{self, ManagerAddressArgs, join_token, read_join_token};
use crate::error::{CliError, Code};
use crate::output::text;

/// Number of times that the join token printed by `init` can be used. Two more machines can join with it,
/// which gives a cluster of three managers.
const INITIAL_TOKEN_USES: u32 = 2;

/// The device of a TPM 2.0.
const TPM_DEVICE: &str = "/dev/tpmrm0";

const TOKEN_HINT: &str = "copy the whole token, or create a new one with 'bulkhead cluster join-token'";

/// The help's heading for the flags that require `--socket`.
const SOCKET_HEADING: &str = "With --socket";

/// Flags that describe the node, for `init`, `join` and `node add`.
#[derive(Debug, Args)]
pub(crate) struct NodeSetupArgs {
    /// Address at which the other nodes reach this server: an IP address, or for a manager also HOST or HOST:PORT [default: detected]
    #[arg(long, value_name = "ADDRESS", value_parser = cluster::parse_advertise_address)]
    pub(super) advertise: Option<String>,
    /// Name of the node [default: the host name]
    #[arg(long, value_parser = node_name)]
    pub(super) name: Option<String>,
    /// Run only a manager, so that the machine runs no tasks
    #[arg(long)]
    pub(super) no_worker: bool,
    /// Whether the node replaces one that was lost in a disaster.
    #[arg(skip)]
    pub(super) accepts_restores: bool,
}

/// Flags of `init`.
#[derive(Debug, Args)]
#[command(
    after_help = "The command starts this server's systemd units. With --socket, it uses a manager that you have started \
                  instead, and creates a context with the first administrator's key.\n\n\
                  Examples:\n  sudo bulkhead init\n  bulkhead init --ssh root@server1 --package bulkhead_0.2.0_amd64.deb\n  \
                  bulkhead init --socket /data/manager.sock --advertise 192.0.2.10:7443"
)]
pub(crate) struct HostInitArgs {
    #[command(flatten)]
    node: NodeSetupArgs,
    /// Create the cluster on this server over SSH, and select a context for it here
    #[arg(long, value_name = "[USER@]HOST", value_parser = ssh::destination)]
    ssh: Option<String>,
    /// Debian package to install on the server first
    #[arg(long, value_name = "FILE", requires = "ssh")]
    package: Option<PathBuf>,
    /// IP:PORT on which the manager listens [default: port 7443 of all addresses]. A wildcard address requires --advertise
    #[arg(long, value_name = "ADDRESS", value_parser = cluster::parse_listen_address, help_heading = SOCKET_HEADING)]
    listen: Option<String>,
    #[command(flatten, next_help_heading = SOCKET_HEADING)]
    cluster: cluster::NewClusterArgs,
}

/// Flags of `join`.
#[derive(Debug, Args)]
#[command(
    override_usage = "bulkhead join [OPTIONS] <TOKEN | --token-file FILE> [ADDRESS]...",
    after_help = "A manager token makes the machine a manager and a worker. A worker token makes it a worker. With \
                  --socket, only that daemon joins, and no systemd unit is started.\n\n\
                  Examples:\n  sudo bulkhead join BULKHEAD-1-...\n  sudo bulkhead join --token-file token.txt\n  \
                  bulkhead join --socket /data/worker/worker.sock --token-file token.txt"
)]
pub(crate) struct HostJoinArgs {
    // `hide_token` replaces a token among the arguments with `--token-file -` before they are parsed.
    /// File with the join token; '-' reads it from stdin. This keeps the token out of the shell's history and sudo's log
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    /// After 'backup restore --all-lost': for 24 hours, let the cluster restore volumes here without a key holder's permit
    #[arg(long, conflicts_with = "no_worker")]
    restore: bool,
    #[command(flatten)]
    node: NodeSetupArgs,
    /// Addresses of the cluster's managers, as HOST:PORT [default: the addresses in the join token]
    #[arg(value_name = "ADDRESS", value_parser = cluster::parse_advertise_address, help_heading = SOCKET_HEADING)]
    addresses: Vec<String>,
    /// IP:PORT on which a manager listens [default: port 7443 of all addresses]. A wildcard address requires --advertise
    #[arg(long, value_name = "ADDRESS", value_parser = cluster::parse_listen_address, help_heading = SOCKET_HEADING)]
    listen: Option<String>,
}

/// Validates a node name as a DNS label (RFC 1123), so that the cluster does not change it into a different
/// name.
fn node_name(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=MAX_NAME_CHARS).contains(&text.len())
        && text.bytes().all(is_allowed)
        && text.trim_matches('-') == text
    {
        return Ok(text.to_owned());
    }
    Err(format!(
        "use 1 to {MAX_NAME_CHARS} lowercase letters, digits and inner dashes"
    ))
}

impl NodeSetupArgs {
    /// Returns the settings of the first node after a disaster.
    pub(crate) fn for_restore(advertise: Option<String>, name: Option<&str>) -> Result<Self, CliError> {
        let name = name.map(node_name).transpose();
        Ok(Self {
            advertise,
            name: name.or_error(Code::BadField, "--name", "choose another name")?,
            no_worker: false,
            accepts_restores: true,
        })
    }

    /// Returns the daemons to run on a manager machine.
    fn manager_daemons(&self) -> &'static [DaemonKind] {
        if self.no_worker {
            &[DaemonKind::Manager]
        } else {
            &DaemonKind::ALL
        }
    }

    /// Returns the IP address in `--advertise`, which the worker on a manager's host also advertises. Returns
    /// `None` if the flag holds a host name.
    fn advertised_ip(&self) -> Option<String> {
        let address: SocketAddr = self.advertise.as_ref()?.parse().ok()?;
        Some(address.ip().to_string())
    }

    fn manager_port(&self) -> u16 {
        let port = self
            .advertise
            .as_ref()
            .and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        port.unwrap_or(DaemonKind::Manager.port())
    }
}

pub(crate) async fn init(options: HostInitArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    if app.global.socket.is_none() {
        require_socket_for(
            options
                .listen
                .as_ref()
                .map(|_| "--listen")
                .or(options.cluster.given_flag()),
        )?;
        return Box::pin(init_host(options, app)).await;
    }
    let NodeSetupArgs {
        advertise,
        name,
        no_worker,
        ..
    } = options.node;
    reject_with_socket(
        options
            .ssh
            .map(|_| "--ssh")
            .or(no_worker.then_some("--no-worker")),
    )?;
    let options = cluster::InitArgs {
        addresses: ManagerAddressArgs {
            listen: options.listen,
            advertise,
        },
        name,
        cluster: options.cluster,
    };
    Box::pin(cluster::init(options, app)).await
}

pub(crate) async fn join(mut options: HostJoinArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    options.node.accepts_restores = options.restore;
    if app.global.socket.is_none() {
        require_socket_for(
            options
                .listen
                .as_ref()
                .map(|_| "--listen")
                .or(options.addresses.first().map(|_| "ADDRESS")),
        )?;
        return Box::pin(join_host(options, app)).await;
    }
    let NodeSetupArgs {
        advertise,
        name,
        no_worker,
        ..
    } = options.node;
    reject_with_socket(no_worker.then_some("--no-worker"))?;
    let options = cluster::join::ClusterJoinArgs {
        token_file: options.token_file,
        addresses: options.addresses,
        accepts_restores: options.restore,
        manager: ManagerAddressArgs {
            listen: options.listen,
            advertise,
        },
        name,
    };
    Box::pin(cluster::join::run(options, app)).await
}

/// Fails if the user has given an argument that applies only with `--socket`.
///
/// Clap cannot check this, because a global flag may precede the command.
pub(crate) fn require_socket_for(argument: Option<&str>) -> Result<(), CliError> {
    let Some(argument) = argument else { return Ok(()) };
    let reason = "this argument applies only to a daemon that you have started yourself";
    let help = "add --socket with the path of the daemon's socket, or omit the argument";
    Err(CliError::new(Code::BadField, argument, reason, help))
}

/// Fails if the user has given a flag that does not apply with `--socket`.
fn reject_with_socket(flag: Option<&str>) -> Result<(), CliError> {
    let Some(flag) = flag else { return Ok(()) };
    let reason = "this flag applies to a whole server, but --socket selects one daemon";
    let help = "omit the flag, or omit --socket and unset BULKHEAD_SOCKET";
    Err(CliError::new(Code::BadField, flag, reason, help))
}

/// The result of `init` on a server.
#[derive(Serialize)]
struct NewCluster<'a> {
    cluster_id: String,
    /// The name of this node.
    name: &'a str,
    /// The join token for further managers.
    token: Option<&'a str>,
}

async fn init_host(options: HostInitArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let node = &options.node;
    if let Some(destination) = options.ssh {
        return ssh::init(&destination, options.package.as_deref(), node, app).await;
    }
    match Box::pin(start_first_manager("init", node, app)).await? {
        Some((listen, advertise)) => {
            let request = InitRequest {
                listen,
                advertise,
                name: node.name.clone().unwrap_or_default(),
                ..Default::default()
            };
            let created = call_once(
                "init",
                READY_TIMEOUT,
                READ_LOG_HINT,
                DaemonKind::Manager.connect().local().init(request),
            )
            .await?;
            // Scripts read the join command or the cluster's ID from stdout. Even they must not miss this key.
            if !created.unlock_key.is_empty() {
                app.print_stderr(&format!(
                    "Store this unlock key away from the servers. It unlocks a manager whose TPM was replaced:\n{}",
                    created.unlock_key
                ));
            }
        }
        None => app.info("This host is already a manager; no new cluster was created."),
    }
    Box::pin(finish_first_node(node, app)).await
}

/// Checks this host, and starts its manager. Returns the listen and advertise addresses, unless it is already in a cluster.
pub(crate) async fn start_first_manager(
    command: &str,
    node: &NodeSetupArgs,
    app: &mut CliInvocation<'_>,
) -> Result<Option<(String, String)>, CliError> {
    require_root(command)?;
    doctor::preflight(node.manager_daemons(), node.manager_port(), &[], app).await?;
    // Only a running manager reports its cluster. Without this, its own worker would look like a member of another cluster.
    if DaemonKind::Manager.data_directory().exists() {
        DaemonKind::Manager.start().await?;
    }
    let advertise = match DaemonKind::Manager.membership().await {
        Some(_) => None,
        None => {
            check_no_other_cluster(None).await?;
            Some(node.advertise.clone().map_or_else(address::detect, Ok)?)
        }
    };
    DaemonKind::Manager.start().await?;
    let is_empty = DaemonKind::Manager.settle().await?.phase() == Phase::Uninitialized;
    Ok(advertise
        .filter(|_| is_empty)
        .map(|advertise| (address::listen_for(&advertise), advertise)))
}

/// Completes the setup of a cluster's first host, and prints the command with which the others join.
pub(crate) async fn finish_first_node(
    node: &NodeSetupArgs,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let name = finish_manager(node, None, app).await?;
    let mut result = NewCluster {
        cluster_id: text::id(&DaemonKind::Manager.status().await?.cluster_id),
        name: &name,
        token: None,
    };
    if app.global.quiet {
        return app.show(|| format!("{}\n", result.cluster_id), || &result);
    }
    let (mut connection, token_options) = (
        DaemonKind::Manager.connect(),
        CreateJoinTokenArgs::for_uses(wire::Role::Manager, INITIAL_TOKEN_USES),
    );
    let token = Zeroizing::new(
        Box::pin(join_token::issue(app, &mut connection, &token_options))
            .await?
            .join_token,
    );
    app.info(&format!("Node {name} is ready. To add {INITIAL_TOKEN_USES} more managers, run this on each of them within an hour:"));
    result.token = Some(token.as_str());
    let flag = if node.accepts_restores { "--restore " } else { "" };
    app.show(
        || format!("sudo bulkhead join {flag}{}\n", token.as_str()),
        || &result,
    )?;
    app.info(
        "For a machine that only runs tasks, create a token with 'sudo bulkhead cluster join-token worker'.",
    );
    app.info("To manage the cluster without sudo or from another machine, run 'sudo bulkhead user create NAME --role admin'.");
    Ok(())
}

async fn join_host(options: HostJoinArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let (token, hints) = read_token(&options.token_file)?;
    let node = &options.node;
    let daemons = daemons_for(hints.role, node)?;
    require_root("join")?;
    check_no_other_cluster(Some(&hints.cluster.to_wire())).await?;
    let first = daemons[0];
    let has_joined = first.membership().await.is_some();
    // The addresses in an old token may be outdated, and a member no longer needs them.
    let managers = if has_joined { &[][..] } else { &hints.managers };
    doctor::preflight(daemons, node.manager_port(), managers, app).await?;
    first.start().await?;
    // A daemon that was stopped reports its cluster only now.
    check_no_other_cluster(Some(&hints.cluster.to_wire())).await?;
    check_restore_flag(node, DaemonKind::Worker.membership().await.as_ref())?;
    // A worker that has lost its managers finds them at the addresses in the token, or joins again.
    if first == DaemonKind::Worker
        && let Some(status) = first.membership().await
        && addresses::needs_addresses(&status, &hints.cluster.to_wire(), &hints.managers)
    {
        let repeated = {
            let (worker, mut progress) = (first.connect(), app.progress());
            let show = |step: &JoinProgress, line: &str| progress.set(&step.step, line);
            Box::pin(addresses::repeat_join(&worker, &token, &hints.managers, show)).await?
        };
        match repeated {
            RepeatedJoin::Reconnected => {}
            RepeatedJoin::Replaced(_) => {
                app.info(&format!("Node {} has joined again, and is ready.", status.name));
                return Ok(());
            }
            // The worker may still reach the managers that it knows.
            RepeatedJoin::Unchanged(error) => app.info(&format!(
                "The addresses in the token were not used: {}\n{}",
                error.reason(),
                error.help()
            )),
        }
    }
    if first.settle().await?.phase() == Phase::Uninitialized {
        let mut request = JoinRequest {
            join_token: token.to_string(),
            name: node.name.clone().unwrap_or_default(),
            require_name: true,
            accepts_restores: node.accepts_restores,
            ..Default::default()
        };
        if first == DaemonKind::Manager {
            // On a worker's host, only a token that adds the manager to that node succeeds.
            if let Some(worker) = DaemonKind::Worker.membership().await {
                request.name = worker.name;
            }
            request.advertise = match &node.advertise {
                Some(address) => address.clone(),
                None => address::toward(&hints.managers).await?,
            };
            request.listen = address::listen_for(&request.advertise);
        } else {
            request.advertise = cluster::worker_advertise_address(node.advertise.as_deref())?;
        }
        enroll(first, request, app).await?;
    } else if first == DaemonKind::Worker && node.advertise.is_some() {
        app.info(
            "This host has already joined the cluster; the token and --advertise were not used. To change the \
             address, run 'sudo bulkhead node update NAME --advertise ADDRESS'.",
        );
    } else {
        app.info("This host has already joined the cluster; the token was not used.");
    }
    let name = match first {
        DaemonKind::Manager => finish_manager(node, parse_token(&token)?.trust_pin(), app).await?,
        DaemonKind::Worker => wait_ready(first, node).await?.name,
    };
    // The worker on a manager's host may have been stopped until now.
    check_restore_flag(node, DaemonKind::Worker.membership().await.as_ref())?;
    app.info(&format!("Node {name} is ready."));
    if node.accepts_restores {
        app.info("This command does not wait for the volumes. 'backup restore' on the first server reports when they are back.");
    }
    Ok(())
}

/// Fails if `--restore` is set, but is not in effect on the worker that has already joined.
fn check_restore_flag(node: &NodeSetupArgs, worker: Option<&LocalStatus>) -> Result<(), CliError> {
    if node.accepts_restores && worker.is_some_and(|worker| !worker.accepts_restores) {
        return Err(CliError::new(
            Code::BadField,
            "--restore",
            "this host's worker has already joined, without this flag or more than 24 hours ago",
            "omit the flag, which only the trust level 'services' needs; at that level, run 'bulkhead backup restore --volume NAME' with a signing key",
        ));
    }
    Ok(())
}

/// Returns the daemons to start for a join token with this role. The first daemon in the list uses the token
/// to join.
fn daemons_for(role: Role, node: &NodeSetupArgs) -> Result<&'static [DaemonKind], CliError> {
    let help =
        "create a token with 'bulkhead cluster join-token manager' or 'bulkhead cluster join-token worker'";
    match role {
        Role::Manager => Ok(node.manager_daemons()),
        Role::Worker if node.no_worker => {
            let reason = "--no-worker applies to managers, but this is a worker token";
            Err(CliError::new(Code::JoinTokenRole, "join", reason, help))
        }
        Role::Worker => {
            cluster::worker_advertise_address(node.advertise.as_deref())?;
            Ok(&[DaemonKind::Worker])
        }
        Role::Standby | Role::User => Err(CliError::new(
            Code::JoinTokenRole,
            "join",
            format!(
                "the join token is for the role {role}, but this command needs a manager or worker token"
            ),
            help,
        )),
    }
}

/// Completes the setup of a manager host and returns the node's name. Waits until the manager is ready, and
/// then adds a worker on the same host unless `--no-worker` is set. That worker starts from `trust_pin`.
async fn finish_manager(
    node: &NodeSetupArgs,
    trust_pin: Option<JoinTrustPin>,
    app: &mut CliInvocation<'_>,
) -> Result<String, CliError> {
    let manager = wait_ready(DaemonKind::Manager, node).await?;
    if !manager.role().is_raft_member() {
        let help = format!("run 'bulkhead node promote {}' on a manager", manager.name);
        return Err(CliError::new(
            Code::AlreadyMember,
            "this host",
            "this node was a manager and has been demoted to a standby",
            help,
        ));
    }
    let mut connection = DaemonKind::Manager.connect();
    let record: Node = connection.get(&text::id(&manager.node_id)).await?;
    if node
        .advertise
        .as_ref()
        .is_some_and(|address| *address != record.address)
    {
        let reason = format!("the node already advertises {}", record.address);
        let help = format!(
            "to change the address, run 'sudo bulkhead node update {} --advertise ADDRESS'",
            manager.name
        );
        return Err(CliError::new(Code::AlreadyMember, "this host", reason, help));
    }
    describe_disk_protection(&connection.status().await?, &manager, app);
    if node.no_worker {
        return Ok(manager.name);
    }
    if DaemonKind::Worker.start().await?.phase() == Phase::Uninitialized {
        // The worker gets its own single-use token, so that it never sees one that admits a manager.
        let options = if record.companion_id.is_empty() {
            CreateJoinTokenArgs::for_node_id(wire::Role::Worker, &manager.node_id)
        } else {
            // The machine was reinstalled, and the cluster still lists its old worker.
            CreateJoinTokenArgs::replacing(wire::Role::Worker, &manager.name)
        };
        let token = match trust_pin {
            Some(pin) => {
                let issued = join_token::issue_unpinned(&mut connection, &options).await?;
                pin_token(&issued.join_token, Some(pin))?.as_str().to_owned()
            }
            // The manager was set up earlier, and the cluster may have been signed since.
            None => {
                Box::pin(join_token::issue(app, &mut connection, &options))
                    .await?
                    .join_token
            }
        };
        let request = JoinRequest {
            join_token: token,
            advertise: node.advertised_ip().unwrap_or_default(),
            accepts_restores: node.accepts_restores,
            ..Default::default()
        };
        enroll(DaemonKind::Worker, request, app).await?;
    }
    check_no_other_cluster(Some(&manager.cluster_id)).await?;
    let worker = wait_ready(DaemonKind::Worker, node).await?;
    let record: Node = connection.get(&text::id(&manager.node_id)).await?;
    if record.companion_id != worker.node_id {
        return Err(already_member(&format!(
            "this host's worker '{}' and its manager are registered as separate nodes",
            worker.name
        )));
    }
    Ok(worker.name)
}

/// Tells what a copy of this manager's disk reveals, and what a restart needs.
fn describe_disk_protection(
    cluster: &wire::ClusterStatus,
    manager: &LocalStatus,
    app: &mut CliInvocation<'_>,
) {
    if !manager.has_host_key && Path::new(TPM_DEVICE).exists() {
        app.print_stderr(
            "warning: the manager cannot use this host's TPM. 'journalctl -u bulkhead-manager' gives the reason. After you \
             have fixed it, restart that unit.",
        );
    }
    match (cluster.autolock, manager.has_host_key) {
        (true, true) => app.info(
            "The manager's keys are sealed to this host's TPM. Keep a copy of the unlock key, which 'sudo bulkhead cluster unlock-key show' prints.",
        ),
        (true, false) if cluster.autolock_only_with_host_key => app.print_stderr(
            "warning: this host has no usable TPM, so a copy of its disk reveals every secret of the cluster. 'sudo bulkhead status' shows how autolock prevents that.",
        ),
        (true, false) => app.print_stderr(
            "warning: autolock is on, and this host has no usable TPM. After each restart, this manager waits for 'sudo bulkhead cluster unlock'.",
        ),
        (false, _) => app.info(
            "A copy of this host's disk reveals every secret. 'sudo bulkhead status' shows how autolock prevents that.",
        ),
    }
}

/// Joins a daemon to the cluster, and shows only the steps that fail or wait for an administrator.
async fn enroll(
    daemon: DaemonKind,
    request: JoinRequest,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let connection = daemon.connect();
    let mut progress = app.progress();
    progress.set(daemon.name(), "joining");
    let joined = join::join_with_progress(&connection, request, |step, line| match step.state() {
        StepState::Failed | StepState::Waiting => {
            progress.set(daemon.name(), &format!("{}: {line}", step.step));
        }
        StepState::Unspecified | StepState::Started | StepState::Done => {}
    });
    let result = joined.await.map(drop);
    if result.is_ok() {
        progress.set(daemon.name(), "joined");
    } else if daemon.status().await.is_ok_and(|status| is_unused(&status)) {
        // The join's error matters more, and a unit that stays enabled only waits on its socket.
        let _ = daemon.stop().await;
    }
    result
}

async fn wait_ready(daemon: DaemonKind, node: &NodeSetupArgs) -> Result<LocalStatus, CliError> {
    let status = daemon.settle().await?;
    if !status.ready {
        return Err(daemon.not_ready(&status.detail));
    }
    if node.name.as_ref().is_some_and(|name| *name != status.name) {
        return Err(already_member(&format!(
            "this host is already the node '{}'",
            status.name
        )));
    }
    Ok(status)
}

/// Fails if a daemon of this host belongs to a cluster other than the expected one.
async fn check_no_other_cluster(expected: Option<&[u8]>) -> Result<(), CliError> {
    for daemon in DaemonKind::ALL {
        if let Some(status) = daemon.membership().await
            && expected != Some(&status.cluster_id)
        {
            let cluster = text::id(&status.cluster_id);
            return Err(already_member(&format!(
                "this host is the {} '{}' of cluster {cluster}",
                daemon.name(),
                status.name
            )));
        }
    }
    Ok(())
}

fn already_member(reason: &str) -> CliError {
    CliError::new(
        Code::AlreadyMember,
        "this host",
        reason,
        "to start over, run 'sudo bulkhead cluster leave' first",
    )
}

/// Reads a join token. Returns the token's text and the connection details that are encoded in it.
pub(super) fn read_token(path: &Path) -> Result<(Zeroizing<String>, JoinTokenMetadata), CliError> {
    let text = read_join_token(path)?;
    let hints = token_hints(&text)?;
    Ok((text, hints))
}

fn parse_token(text: &str) -> Result<JoinToken, CliError> {
    text.parse::<JoinToken>()
        .or_error(Code::BadJoinToken, "join token", TOKEN_HINT)
}

pub(super) fn token_hints(text: &str) -> Result<JoinTokenMetadata, CliError> {
    let hints = parse_token(text)?
        .hints()
        .cloned()
        .ok_or("the token contains no manager address");
    hints.or_error(Code::BadJoinToken, "join token", TOKEN_HINT)
}

/// Fails unless this process runs as root on Linux.
pub(super) fn require_root(command: &str) -> Result<(), CliError> {
    if !cfg!(target_os = "linux") {
        let (reason, help) = (
            "only a Linux host can be a node",
            "run this command on the server",
        );
        return Err(CliError::new(Code::HostCheckFailed, command, reason, help));
    }
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(CliError::new(
        Code::DevPrivilege,
        command,
        "this command must run as root",
        "run it with sudo",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_flag_on_a_joined_host_is_accepted_only_as_a_repeat() {
        for (has_flag, worker_accepts, is_accepted) in [
            (true, None, true),
            (true, Some(true), true),
            (true, Some(false), false),
            (false, Some(false), true),
        ] {
            let mut node = NodeSetupArgs::for_restore(None, None).expect("valid flags");
            node.accepts_restores = has_flag;
            let worker = worker_accepts.map(|accepts_restores| LocalStatus {
                accepts_restores,
                ..Default::default()
            });
            let checked = check_restore_flag(&node, worker.as_ref());
            assert_eq!(checked.is_ok(), is_accepted, "{has_flag} {worker_accepts:?}");
        }
    }
}
