//! `cluster`: commands that create a cluster, and that manage its settings, join tokens and keys.

mod down;
pub(crate) mod join;
pub(crate) mod join_token;
mod key_ring;
pub(super) mod lock;
mod up;
pub(super) mod webhook;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, READ_LOG_HINT, call_once};
use bulkhead_client::error::ResultExt as _;
use bulkhead_identity::PrivateKey;
use bulkhead_platform::net::host_addresses::wildcard_for;
use bulkhead_proto::limits;
use bulkhead_proto::timeouts::{ELECTION_TIMEOUTS, HeartbeatTimeouts, NODE_TIMEOUTS, as_millis};
use bulkhead_proto::wire::{EnrollResponse, InitRequest, InitResponse, LeaveRequest, LeaveResponse, Phase};
use clap::{Args, Subcommand};

use crate::app::{CliInvocation, ObjectName};
use crate::args::parsers::duration_in;
use crate::client::daemon::{self, DaemonKind};
use crate::commands::backup::{self, recover, recovery_key};
use crate::commands::{ca, status};
use crate::error::{CliError, Code};
use crate::machines::cluster_file::ClusterFileArgs;
use crate::output::text;

pub(crate) use join::read_join_token;

/// Timeout for `init`. The manager generates two keys, commits one Raft entry and opens a listener.
/// Most of the time is spent on disk writes.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The hint for a failed key generation.
pub(super) const NO_ENTROPY_HINT: &str = "check that /dev/urandom is available";
/// Timeout for `cluster leave`, which includes handing over the node's responsibilities.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create the machines of a cluster file and a cluster on them, or bring that cluster in line with the file
    Up(up::ClusterUpArgs),
    /// Destroy the machines of a cluster that 'cluster up' has created, with all their data
    Down(ClusterFileArgs),
    /// Remove this server, or the daemon at --socket, from its cluster
    Leave {
        /// Kill running tasks, and leave even if the cluster cannot be notified or would lose its quorum
        #[arg(long)]
        force: bool,
    },
    /// Same as 'bulkhead status', but the exit code does not depend on the cluster's health
    #[command(hide = true)]
    Status,
    /// Update the cluster's settings
    Update(ca::ClusterUpdateArgs),
    /// Rotate the key ring, which encrypts secrets and the root CA key
    #[command(subcommand)]
    KeyRing(key_ring::KeyRingCommand),
    /// Unlock the manager at --socket with the unlock key
    Unlock(lock::UnlockArgs),
    /// Show or rotate the unlock key that managers require when autolock is on
    #[command(subcommand)]
    UnlockKey(lock::UnlockKeyCommand),
    /// Recover the cluster from the single manager at --socket after a permanent loss of quorum
    Recover(recover::RecoverArgs),
    /// Create, list and revoke join tokens
    JoinToken(join_token::JoinTokenArgs),
    /// Old spelling of 'init --socket'
    #[command(hide = true)]
    Init(InitArgs),
    /// Old spelling of 'join --socket'
    #[command(hide = true)]
    Join(join::ClusterJoinArgs),
    /// Old spelling of 'ca'
    #[command(subcommand, hide = true)]
    Ca(ca::CaCommand),
    /// Old spelling of 'backup'
    #[command(subcommand, hide = true)]
    Backup(backup::BackupCommand),
    /// Old spelling of 'backup key'
    #[command(subcommand, hide = true)]
    RecoveryKey(recovery_key::RecoveryKeyCommand),
    /// Old spelling of 'backup restore'
    #[command(hide = true)]
    Restore(backup::RestoreBackupArgs),
}

/// The listen and advertise addresses of a manager.
#[derive(Debug, Default, Args)]
pub(crate) struct ManagerAddressArgs {
    /// IP:PORT on which this manager listens [default: port 7443 of all addresses]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    pub(crate) listen: Option<String>,
    /// HOST:PORT at which other nodes reach this manager. --all-lost and --drill detect it, except with --socket. Otherwise it
    /// is required if --listen is a wildcard address
    #[arg(long, value_name = "ADDRESS", value_parser = parse_advertise_address)]
    pub(crate) advertise: Option<String>,
}

/// Flags that set the heartbeat timeouts for detecting failed nodes.
#[derive(Debug, Default, Clone, Copy, Args)]
pub(crate) struct TimeoutFlags {
    /// Time within which the managers replace a silent leader: 450ms to 10s [initially 2s]
    #[arg(long, value_name = "DURATION", value_parser = duration_in(ELECTION_TIMEOUTS))]
    pub(crate) election_timeout: Option<Duration>,
    /// Time without a heartbeat after which a worker is down: 2500ms to 10m [initially 15s]
    #[arg(long, value_name = "DURATION", value_parser = duration_in(NODE_TIMEOUTS))]
    pub(crate) node_timeout: Option<Duration>,
}

/// The first manager of a new cluster, and the cluster's settings.
#[derive(Debug, Default, Args)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    pub(crate) addresses: ManagerAddressArgs,
    /// Name of this node [default: the host name]
    #[arg(long)]
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) cluster: NewClusterArgs,
}

/// Flags of `init` that apply only to the manager at `--socket`.
#[derive(Debug, Default, Args)]
pub(crate) struct NewClusterArgs {
    #[command(flatten)]
    timeouts: TimeoutFlags,
    /// Allow fault injection and start with the shortest timeouts. For testing only; never use in production
    #[arg(long)]
    allow_fault_injection: bool,
    /// Require an unlock key when a manager restarts. The key is printed after the node's name
    #[arg(long)]
    autolock: bool,
    /// Your user name, as the first administrator [default: your login name on this machine]
    #[arg(long, value_name = "NAME")]
    admin: Option<String>,
    /// Succeed if the manager is already in a cluster. With --token-dir, the join tokens are still written
    #[arg(long)]
    if_needed: bool,
    /// Also write join tokens to manager/token and worker/token in this directory
    #[arg(long, value_name = "DIR")]
    token_dir: Option<PathBuf>,
    /// Number of nodes that can join with each token in --token-dir
    #[arg(long, value_name = "COUNT", default_value_t = limits::JOIN_TOKEN_USES, requires = "token_dir",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::JOIN_TOKEN_USES_MAX)))]
    token_uses: u32,
}

pub(crate) async fn run(command: ClusterCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        ClusterCommand::Up(args) => Box::pin(up::run(&args, app)).await,
        ClusterCommand::Down(file) => Box::pin(down::run(&file, app)).await,
        ClusterCommand::Init(options) => init(options, app).await,
        ClusterCommand::Join(options) => join::run(options, app).await,
        ClusterCommand::Leave { force } => leave(force, app).await,
        ClusterCommand::Status => status::show(app).await.map(drop),
        ClusterCommand::Update(options) => ca::update(options, app).await,
        ClusterCommand::KeyRing(command) => key_ring::run(command, app).await,
        ClusterCommand::Unlock(options) => lock::unlock(options, app).await,
        ClusterCommand::UnlockKey(command) => lock::run(command, app).await,
        ClusterCommand::Ca(command) => ca::run(command, app).await,
        ClusterCommand::RecoveryKey(command) => recovery_key::run(command, app).await,
        ClusterCommand::Backup(command) => backup::run(command, app).await,
        ClusterCommand::Restore(options) => backup::run(backup::BackupCommand::Restore(options), app).await,
        ClusterCommand::Recover(options) => recover::recover(options, app).await,
        ClusterCommand::JoinToken(arguments) => join_token::run(arguments, app).await,
    }
}

impl InitArgs {
    /// Returns the options for a development cluster on this machine.
    #[cfg_attr(target_os = "macos", expect(dead_code, reason = "only `dev` calls it"))]
    pub(crate) fn local(address: String, name: String, timeouts: HeartbeatTimeouts) -> Self {
        let listen = Some(address);
        let advertise = None;
        Self {
            addresses: ManagerAddressArgs { listen, advertise },
            name: Some(name),
            cluster: NewClusterArgs {
                timeouts: TimeoutFlags {
                    election_timeout: Some(timeouts.election),
                    node_timeout: Some(timeouts.node),
                },
                allow_fault_injection: true,
                ..NewClusterArgs::default()
            },
        }
    }
}

impl NewClusterArgs {
    /// Returns one of the flags that the user has set.
    pub(crate) fn given_flag(&self) -> Option<&'static str> {
        let Self {
            timeouts:
                TimeoutFlags {
                    election_timeout,
                    node_timeout,
                },
            allow_fault_injection,
            autolock,
            admin,
            if_needed,
            token_dir,
            token_uses: _, // requires --token-dir
        } = self;
        let flags = [
            ("--election-timeout", election_timeout.is_some()),
            ("--node-timeout", node_timeout.is_some()),
            ("--allow-fault-injection", *allow_fault_injection),
            ("--autolock", *autolock),
            ("--admin", admin.is_some()),
            ("--if-needed", *if_needed),
            ("--token-dir", token_dir.is_some()),
        ];
        flags
            .into_iter()
            .find_map(|(flag, is_given)| is_given.then_some(flag))
    }
}

/// Creates a cluster on the manager at `--socket`.
pub(crate) async fn init(options: InitArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    if options.cluster.if_needed {
        let status = daemon::local_status(&app.connect_daemon()?).await?;
        if status.phase() == Phase::Member {
            let name = status.name;
            app.info(&format!("{name} is already in a cluster; nothing was created"));
            return write_join_tokens(&options, app).await;
        }
    }
    let response = create_cluster(&options, app).await?;
    let unlock_key = Some(&*response.unlock_key).filter(|key| !key.is_empty());
    lock::show_with_key(
        app,
        &ObjectName::new(&response.node_id, &response.name),
        unlock_key,
    )?;
    if unlock_key.is_some() {
        app.info(lock::STORE_KEY_NOTICE);
    }
    app.info(&format!(
        "the cluster is up; its first manager is {}",
        response.name
    ));
    print_context_notice(app);
    app.info("next: 'bulkhead cluster join-token create --role worker' prints the command to join a worker;");
    app.info("      'bulkhead status' shows the cluster");
    write_join_tokens(&options, app).await
}

/// Writes the join token files that new nodes read. This is the last step of `init`. If it fails, the
/// user can repeat it by running the command again with `--if-needed`.
async fn write_join_tokens(options: &InitArgs, app: &CliInvocation<'_>) -> Result<(), CliError> {
    if let Some(directory) = &options.cluster.token_dir {
        // Use a new connection: one that was opened before the cluster existed can only initialize it.
        join_token::write_files(
            app,
            &mut app.connect_daemon()?,
            directory,
            options.cluster.token_uses,
        )
        .await?;
    }
    Ok(())
}

/// Returns the name of a cluster's first administrator. It defaults to the user's login name, if that is a valid name.
pub(crate) fn admin_name(given: Option<&str>, app: &CliInvocation<'_>) -> String {
    let user = Some(&*app.environment.user).filter(|user| crate::args::parsers::name(user).is_ok());
    given.or(user).unwrap_or("admin").to_owned()
}

/// Initializes a cluster on the manager at the socket, and creates and selects a context for it.
pub(crate) async fn create_cluster(
    options: &InitArgs,
    app: &mut CliInvocation<'_>,
) -> Result<InitResponse, CliError> {
    let (listen, advertise) = options.addresses.resolve()?;
    let help =
        "a manager belongs to its cluster permanently; start another one with an empty --data directory";
    let manager = connect_empty_manager(app, "init", help).await?;
    let init = async |user_csr| {
        let request = InitRequest {
            listen,
            advertise,
            allow_fault_injection: options.cluster.allow_fault_injection,
            autolock: options.cluster.autolock,
            election_timeout_ms: options.cluster.timeouts.election_timeout.map_or(0, as_millis),
            node_timeout_ms: options.cluster.timeouts.node_timeout.map_or(0, as_millis),
            user_csr,
            user_id: text::new_id().to_vec(),
            user_name: admin_name(options.cluster.admin.as_deref(), app),
            name: options.name.clone().unwrap_or_default(),
        };
        call_once("init", INIT_TIMEOUT, READ_LOG_HINT, manager.local().init(request)).await
    };
    become_admin(app, init, |response| response.user.clone()).await
}

/// Connects to the manager at `--socket`, which must not be in a cluster yet.
pub(super) async fn connect_empty_manager(
    app: &CliInvocation<'_>,
    subject: &str,
    help: &str,
) -> Result<ApiConnection, CliError> {
    let manager = app.connect_daemon()?;
    let before = daemon::local_status(&manager).await?;
    if before.phase() != Phase::Uninitialized {
        let reason = format!("the manager is {}", daemon::phase_name(&before));
        return Err(CliError::new(Code::AlreadyMember, subject, reason, help));
    }
    Ok(manager)
}

/// Makes the user the first administrator of a new cluster. Generates a key and passes its certificate signing
/// request to `start`, which starts the cluster. Then stores the key in a new CLI context and selects that
/// context.
pub(super) async fn become_admin<T>(
    app: &CliInvocation<'_>,
    start: impl AsyncFnOnce(Vec<u8>) -> Result<T, CliError>,
    certificate: fn(&T) -> Option<EnrollResponse>,
) -> Result<T, CliError> {
    let (key, csr) = new_key()?;
    let contexts = app.contexts();
    // Create the context first, so that a cluster is never created whose only administrator's key cannot be stored.
    let context = contexts.create(&app.new_context_name())?;
    let started = start(csr).await.inspect_err(|_| contexts.discard(&context))?;
    context.save_credentials(key, &certificate(&started).unwrap_or_default())?;
    contexts.select(&context.name)?;
    Ok(started)
}

pub(super) fn print_context_notice(app: &mut CliInvocation<'_>) {
    let name = app.new_context_name();
    app.info(&format!(
        "your key is stored in the context '{name}', which is now selected"
    ));
}

/// Generates a key and its certificate signing request.
fn new_key() -> Result<(PrivateKey, Vec<u8>), CliError> {
    let key = PrivateKey::generate().or_error(Code::Internal, "key", NO_ENTROPY_HINT)?;
    let csr = key.csr().or_error(Code::Internal, "key", NO_ENTROPY_HINT)?;
    Ok((key, csr))
}

async fn leave(force: bool, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    app.confirm("Permanently remove this node from its cluster?")?;
    let mut daemons = Vec::new();
    if app.global.socket.is_none() && app.global.context.is_none() {
        if !force {
            daemon::check_may_leave().await?;
        }
        // The worker leaves first, because it may need the local manager to notify the cluster.
        for daemon in [DaemonKind::Worker, DaemonKind::Manager] {
            if daemon.status_with_key().await.is_some() {
                daemons.push(daemon.connect());
            }
        }
    }
    if daemons.is_empty() {
        daemons.push(app.connect_daemon()?);
    }
    let mut result = Ok(());
    for daemon in daemons {
        // With --force, the manager must delete its keys even if the worker reports an error.
        if force || result.is_ok() {
            result = result.and(leave_with(&daemon, force, app).await);
        }
    }
    result
}

async fn leave_with(
    daemon: &ApiConnection,
    force: bool,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let mut client = daemon.local();
    let help = "run 'bulkhead node ls' to check whether the node has left";
    let call = client.leave(LeaveRequest { force });
    let LeaveResponse { name, deregistered } = call_once("cluster leave", LEAVE_TIMEOUT, help, call).await?;
    app.info(&if deregistered {
        format!("{name} has left the cluster and was removed from the node list")
    } else {
        format!(
            "{name} has left, but the cluster was not notified; if another manager remains, run \
             'bulkhead node rm {name}' there"
        )
    });
    Ok(())
}

/// Parses a listen address of the form IP:PORT.
pub(crate) fn parse_listen_address(text: &str) -> Result<String, String> {
    match text.parse::<SocketAddr>() {
        Ok(address) => Ok(address.to_string()),
        Err(_) => Err(format!(
            "expected IP:PORT, for example 0.0.0.0:{}",
            limits::MANAGER_PORT
        )),
    }
}

/// Parses an advertise address of the form HOST:PORT. The port defaults to the standard manager port.
pub(crate) fn parse_advertise_address(text: &str) -> Result<String, String> {
    let invalid = || {
        format!(
            "expected HOST:PORT, for example manager-1.example:{}",
            limits::MANAGER_PORT
        )
    };
    if let Ok(ip) = text.parse::<std::net::IpAddr>() {
        return Ok(SocketAddr::new(ip, limits::MANAGER_PORT).to_string());
    }
    if text.parse::<SocketAddr>().is_ok() {
        return Ok(text.to_owned());
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, port.parse::<u16>().map_err(|_| invalid())?),
        None => (text, limits::MANAGER_PORT),
    };
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    if host.is_empty() || host.len() > 253 || port == 0 || !host.chars().all(is_host_char) {
        return Err(invalid());
    }
    Ok(format!("{host}:{port}"))
}

/// Converts the result of [`parse_advertise_address`] to a worker's advertise address, which is empty by default.
pub(crate) fn worker_advertise_address(advertise: Option<&str>) -> Result<String, CliError> {
    match advertise.map(str::parse::<SocketAddr>) {
        None => Ok(String::new()),
        Some(Ok(address)) if address.port() == limits::MANAGER_PORT => Ok(address.ip().to_string()),
        Some(Ok(_) | Err(_)) => Err(CliError::new(
            Code::BadField,
            "--advertise",
            "a worker advertises an IP address, without a host name or port",
            "pass the IP address at which the other nodes reach this host",
        )),
    }
}

impl ManagerAddressArgs {
    /// Returns the listen and advertise addresses with defaults applied. A wildcard address cannot be
    /// advertised.
    pub(super) fn resolve(&self) -> Result<(String, String), CliError> {
        let wildcard_address = || {
            let ip = wildcard_for(self.advertise.as_deref().unwrap_or_default());
            SocketAddr::new(ip, limits::MANAGER_PORT).to_string()
        };
        let listen = self.listen.clone().unwrap_or_else(wildcard_address);
        let is_wildcard = listen
            .parse()
            .is_ok_and(|address: SocketAddr| address.ip().is_unspecified());
        if is_wildcard && self.advertise.is_none() {
            let reason =
                format!("the manager listens on {listen}, which other nodes cannot use as its address");
            let help = "add --advertise HOST:PORT; 'ip address' lists this machine's addresses";
            return Err(CliError::new(Code::BadField, "--advertise", reason, help));
        }
        Ok((listen.clone(), self.advertise.clone().unwrap_or(listen)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_address_flags_add_the_default_port_and_reject_invalid_addresses() {
        for (text, want) in [
            ("10.0.0.1", Some("10.0.0.1:7443")),
            ("10.0.0.1:99", Some("10.0.0.1:99")),
            ("manager-1", Some("manager-1:7443")),
            ("[::1]:5", Some("[::1]:5")),
            ("a:0", None),
            ("a:b", None),
            ("", None),
            ("a b:1", None),
        ] {
            assert_eq!(parse_advertise_address(text).ok().as_deref(), want, "{text}");
        }
        assert!(parse_listen_address("localhost:1").is_err() && parse_listen_address("127.0.0.1:1").is_ok());
    }

    #[test]
    fn worker_advertises_an_ip_address_but_no_host_name_or_port() {
        for (text, is_valid) in [
            ("192.0.2.1", true),
            ("2001:db8::1", true),
            ("192.0.2.1:7444", false),
            ("worker.example", false),
        ] {
            let parsed = parse_advertise_address(text).expect("valid for a manager");
            let address = worker_advertise_address(Some(&parsed)).ok();
            assert_eq!(address.as_deref(), is_valid.then_some(text));
        }
    }

    #[test]
    fn wildcard_listen_address_requires_an_advertise_address() {
        let some = |text: &str| Some(text.to_owned());
        let addresses = |listen, advertise| ManagerAddressArgs { listen, advertise }.resolve();
        assert_eq!(addresses(None, None).map_err(|e| e.code()), Err(Code::BadField));
        assert_eq!(
            addresses(some("10.0.0.1:1"), None),
            Ok(("10.0.0.1:1".into(), "10.0.0.1:1".into()))
        );
        assert_eq!(
            addresses(None, some("10.0.0.1:1")),
            Ok(("0.0.0.0:7443".into(), "10.0.0.1:1".into()))
        );
        assert_eq!(
            addresses(None, some("[fd00::1]:1")),
            Ok(("[::]:7443".into(), "[fd00::1]:1".into()))
        );
    }
}
