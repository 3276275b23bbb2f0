//! `cluster up`: creates a cluster from a cluster file, or brings an existing one in line with it.
//!
//! Every step first checks whether it has been done, so the command can be killed at any time and run again. The name of
//! the first manager is stored before its machine is created, and drivers create a machine of one name only once.

use std::net::SocketAddr;
use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::login::{exchange, parse_token};
use bulkhead_client::trust::remote::RemoteTufRepository;
use bulkhead_identity::enrollment::join::JoinError;
use bulkhead_identity::user::{BootstrapSecret, fetch_bootstrap_token};
use bulkhead_os_protocol::instance::{BootstrapConfig, Enrollment, InstanceConfig, MachineRole};
use bulkhead_proto::wire::{
    CreateLoginTokenRequest, CreateUserRequest, Group, Instance, Node, Role, RoleBinding, User, UserRole,
};
use bulkhead_proto::{ClusterId, limits};
use bulkhead_providers::control::{ControlRequest, ImageCheck, MachineObservation, MachineSelection};
use clap::Args;
use tokio::time::{Instant, sleep, timeout};
use zeroize::Zeroizing;

use super::{NO_ENTROPY_HINT, admin_name};
use crate::app::CliInvocation;
use crate::client::provider::{ProviderLocation, ProviderSession};
use crate::commands::group::{CommitArgs, commit, follow};
use crate::error::{CliError, Code, Exit};
use crate::machines::cluster_file::{ClusterFile, ClusterFileScope, GroupSection};
use crate::machines::settings_of;
use crate::machines::state::{ClusterRecord, ClusterStateDirectory};
use crate::output::text;

/// Maximum number of addresses taken from a provider, so that they do not displace those of the context.
const MAX_REPORTED_MANAGERS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between two listings of an API that lags, which also limits its rate.
const LAGGING_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of one attempt to reach the first manager while it boots.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `cluster up`.
#[derive(Debug, Args)]
pub(crate) struct ClusterUpArgs {
    #[command(flatten)]
    commit: CommitArgs,
    /// Start stopped machines even if their OS image is revoked or cannot be verified
    #[arg(long)]
    skip_image_check: bool,
}

pub(super) async fn run(args: &ClusterUpArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let image_check = if args.skip_image_check {
        ImageCheck::Skip
    } else {
        ImageCheck::Verify
    };
    let args = &args.commit;
    let file = args.file.read(ClusterFileScope::Everything, app)?;
    let managers = first_group(&file)?;
    select_context(&file, app)?;
    let state = ClusterStateDirectory::named(&file.name);
    let has_context = app
        .contexts()
        .find(Some(&file.name))
        .is_ok_and(|context| context.key_file().exists());
    if has_context {
        check_context(&file, state.record()?.as_ref(), app)?;
    }
    let lock = state.lock()?;
    let mut record = match state.record()? {
        Some(record) => record,
        None => new_record(managers)?,
    };
    state.check_owner(record.cluster_id())?;
    state.save_record(&record)?;
    let mut providers = Box::pin(configure_providers(app, &file, &state, &mut record)).await?;

    if let Some(secret) = record.bootstrap_secret.take() {
        if !has_context {
            let secret = secret.parse().or_error(
                Code::Unreadable,
                state.path().display(),
                "run 'bulkhead cluster down'",
            )?;
            let provider = providers
                .iter_mut()
                .find(|provider| provider.name == managers.template().provider);
            let provider = provider.expect("the first group's provider is set up");
            Box::pin(bootstrap(app, &file, provider, &record, &secret)).await?;
        }
        state.save_record(&record)?;
    }
    let context = app.contexts().find(Some(&file.name))?;
    context.share_managers_of(&state.provider(&managers.template().provider).context())?;
    app.contexts().select(&file.name)?;
    // All managers may have been replaced while this host, or a provider, was off.
    for provider in &providers {
        let reported = provider
            .status
            .managers
            .iter()
            .filter(|address| address.parse::<SocketAddr>().is_ok());
        context.add_managers(&Vec::from_iter(reported.take(MAX_REPORTED_MANAGERS).cloned()))?;
    }
    for provider in &mut providers {
        provider
            .execute(app, ControlRequest::AddManagers(context.managers()?))
            .await?;
    }
    if has_context {
        Box::pin(start_machines(app, &file, &mut providers, image_check)).await?;
    }

    let mut connection = Box::pin(wait_for_quorum(app, join_timeout(managers))).await?;
    for name in file.providers.keys() {
        let session = providers.iter_mut().find(|provider| provider.name == *name);
        Box::pin(register_provider(app, &mut connection, name, session)).await?;
    }
    for provider in &mut providers {
        provider
            .execute(app, ControlRequest::AddManagers(context.managers()?))
            .await?;
        provider.pass_trust_root(app).await?;
    }
    let mut request = commit::request(&file);
    if connection.all::<Group>().await?.is_empty() {
        if managers.spec.with_worker {
            Box::pin(wait_for_first_worker(
                &mut connection,
                &record.first_manager,
                join_timeout(managers),
            ))
            .await?;
        }
        let first = request
            .groups
            .iter_mut()
            .find(|group| group.name == managers.name);
        first.expect("the request has every group").adopt_node = record.first_manager;
    }
    let plans = Box::pin(commit::apply(app, &file, Some(&state), &mut providers, request)).await?;
    // Until a group has adopted the first machine, the managers would take it for an orphan.
    for provider in &mut providers {
        provider.execute(app, ControlRequest::Start).await?;
    }
    drop((providers, lock));
    Box::pin(follow::plans(app, &plans, args.waiting)).await?;
    if !args.waiting.options.detach {
        app.info(&format!(
            "the cluster is up; the context '{}' is selected",
            file.name
        ));
    }
    Ok(())
}

/// Starts the stopped machines. Without a quorum, the managers start first, because only they know which others may.
async fn start_machines(
    app: &mut CliInvocation<'_>,
    file: &ClusterFile,
    providers: &mut [ProviderSession],
    check: ImageCheck,
) -> Result<(), CliError> {
    let attempt = timeout(ATTEMPT_TIMEOUT, Box::pin(startable_machines(app, Duration::ZERO))).await;
    let names = if let Ok(Ok(names)) = attempt {
        names
    } else {
        let groups = file
            .groups
            .iter()
            .filter(|group| group.spec.role() == Role::Manager);
        let groups = Vec::from_iter(groups.map(|group| group.name.clone()));
        let selection = MachineSelection::Managers { groups };
        for provider in &mut *providers {
            provider
                .execute(app, ControlRequest::StartMachines(selection.clone(), check))
                .await?;
        }
        Box::pin(startable_machines(app, join_timeout(first_group(file)?))).await?
    };
    for provider in providers {
        let selection = MachineSelection::Named(names.clone());
        provider
            .execute(app, ControlRequest::StartMachines(selection, check))
            .await?;
    }
    Ok(())
}

/// Waits for a quorum, and returns the names of the machines that may be started.
async fn startable_machines(app: &CliInvocation<'_>, within: Duration) -> Result<Vec<String>, CliError> {
    let mut connection = Box::pin(wait_for_quorum(app, within)).await?;
    let mut instances: Vec<Instance> = connection.all().await?;
    let nodes: Vec<Node> = connection.all().await?;
    instances.retain(|instance| bulkhead_groups::may_start(instance, &nodes));
    Ok(instances.into_iter().map(|instance| instance.name).collect())
}

/// Returns the group of the first manager.
fn first_group(file: &ClusterFile) -> Result<&GroupSection, CliError> {
    let is_set_up = |group: &GroupSection| !file.providers[&group.template().provider].is_remote;
    let found = file
        .groups
        .iter()
        .find(|group| group.spec.role() == Role::Manager && is_set_up(group));
    found.ok_or_else(|| {
        let reason = "the file has no group of managers whose provider 'cluster up' sets up";
        let help = "add a group with 'role: manager' or 'role: both', or use 'bulkhead group commit' for an existing cluster";
        CliError::new(Code::ClusterFile, file.path.display().to_string(), reason, help)
    })
}

/// Makes the command use the context that has the file's name.
pub(super) fn select_context(file: &ClusterFile, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    if app.global.socket.is_some() || app.global.context.as_ref().is_some_and(|name| *name != file.name) {
        let reason = format!("the cluster file selects the context '{}'", file.name);
        let help = "omit --context and --socket, and unset BULKHEAD_CONTEXT and BULKHEAD_SOCKET";
        return Err(CliError::new(Code::BadField, "--context", reason, help));
    }
    app.global.context = Some(file.name.clone());
    Ok(())
}

/// Checks that the existing context with the file's name belongs to the cluster of the state directory.
fn check_context(
    file: &ClusterFile,
    record: Option<&ClusterRecord>,
    app: &CliInvocation<'_>,
) -> Result<(), CliError> {
    let cluster = app.contexts().find(Some(&file.name))?.summary()?.subject.cluster;
    if record.is_some_and(|record| record.cluster_id() == cluster) {
        return Ok(());
    }
    let reason = format!(
        "the context '{}' belongs to a cluster that 'cluster up' has not created on this host",
        file.name
    );
    let help = "change 'name' in the cluster file, or use 'bulkhead group commit' for that cluster";
    Err(CliError::new(Code::ContextExists, "context", reason, help))
}

/// Chooses the cluster's id and the secret of the first login, and lets the planner name the first manager.
fn new_record(managers: &GroupSection) -> Result<ClusterRecord, CliError> {
    let group = bulkhead_groups::new_group(text::new_id(), &managers.name, &managers.spec);
    let first = bulkhead_groups::first_instance(&group, text::now_ms(), text::new_id());
    let name = first.expect("a valid group of managers has an instance").name;
    let secret = BootstrapSecret::generate().or_error(Code::Internal, "login token", NO_ENTROPY_HINT)?;
    Ok(ClusterRecord::new(
        ClusterId::from_bytes(text::new_id()),
        name,
        secret.to_text(),
    ))
}

/// Stores the section of each provider on its host, once all providers have accepted their groups.
async fn configure_providers(
    app: &mut CliInvocation<'_>,
    file: &ClusterFile,
    state: &ClusterStateDirectory,
    record: &mut ClusterRecord,
) -> Result<Vec<ProviderSession>, CliError> {
    let (known_hosts, mut sessions) = (state.provider_hosts()?, Vec::new());
    for (name, section) in file.providers.iter().filter(|(_, section)| !section.is_remote) {
        let location = ProviderLocation {
            cluster_name: &file.name,
            cluster: record.cluster_id(),
            name,
            host: section.host.as_deref(),
        };
        let mut session = ProviderSession::open(app, location, Some(&section.environment)).await?;
        // A host that has the provider's files has only changed its name.
        let old_host = known_hosts
            .get(name)
            .filter(|old| **old != section.host && session.status.section.is_none());
        if let Some(old) = old_host {
            let reason = format!(
                "the provider runs on {}, and cannot move to another host",
                old.as_deref().unwrap_or("this host")
            );
            let help =
                "restore its 'host', add the new section under another name, and move the groups to it";
            return Err(CliError::new(
                Code::ClusterFile,
                format!("provider {name}"),
                reason,
                help,
            ));
        }
        session.validate_groups(app, file).await?;
        sessions.push(session);
    }
    for session in &mut sessions {
        let section = Box::new(file.providers[&session.name].clone());
        session.execute(app, ControlRequest::Configure(section)).await?;
        // `cluster down` must find the host, whatever happens to the cluster file.
        match &session.host {
            Some(host) => record.hosts.insert(session.name.clone(), host.clone()),
            None => record.hosts.remove(&session.name),
        };
        state.save_record(record)?;
    }
    Ok(sessions)
}

/// Creates the first manager, and logs in to it. If that fails, the machine is destroyed: it holds nothing yet, and the
/// next attempt may have another image.
async fn bootstrap(
    app: &mut CliInvocation<'_>,
    file: &ClusterFile,
    provider: &mut ProviderSession,
    record: &ClusterRecord,
    secret: &BootstrapSecret,
) -> Result<(), CliError> {
    let (group, cluster) = (first_group(file)?, record.cluster_id());
    let mut sections = file.providers.iter();
    if let Some((name, _)) = sections.find(|(_, section)| !section.is_remote && section.trust_file.is_some())
    {
        let reason = "a new cluster has a new TUF root, which the provider's trust_file would reject";
        let help = "remove the key until you have run 'bulkhead trust init'";
        return Err(CliError::new(
            Code::ClusterFile,
            format!("provider {name}"),
            reason,
            help,
        ));
    }
    let name = &record.first_manager;
    let context = app.contexts().create(&file.name)?;
    let config = InstanceConfig {
        name: name.clone(),
        role: if group.spec.with_worker {
            MachineRole::Both
        } else {
            MachineRole::Manager
        },
        enrollment: Enrollment::Bootstrap(BootstrapConfig {
            cluster_id: text::hex(cluster.as_bytes()),
            admin: admin_name(None, app),
            login_token_hash: secret.hash_text(),
            election_timeout_ms: file.election_timeout_ms,
            node_timeout_ms: file.node_timeout_ms,
        }),
        network: None,
        descriptor: None,
    };
    let request = ControlRequest::CreateFirstMachine {
        config: Box::new(config),
        settings: settings_of(group.template()),
        image: provider.place_image(app, group).await?,
    };
    app.info(&format!("creating the first manager, {name}"));
    let log_in = async {
        let created = provider.query(app, request).await?;
        let token =
            wait_for_first_manager(app, provider, created, record, secret, join_timeout(group)).await?;
        exchange(&parse_token(&token)?, Vec::new()).await
    };
    let result = Box::pin(log_in).await;
    match result {
        Ok(login) => context.save_login(login, None),
        Err(error) => {
            app.contexts().discard(&context);
            if let Err(left) = provider
                .execute(app, ControlRequest::DiscardMachine(name.clone()))
                .await
            {
                app.print_stderr(&format!(
                    "could not destroy {name}: {}; run this command again, or 'bulkhead cluster down'",
                    left.reason()
                ));
            }
            Err(error)
        }
    }
}

/// Waits until the first manager has proved that it knows the hash of `secret`, and returns the login token.
async fn wait_for_first_manager(
    app: &mut CliInvocation<'_>,
    provider: &mut ProviderSession,
    created: MachineObservation,
    record: &ClusterRecord,
    secret: &BootstrapSecret,
    within: Duration,
) -> Result<Zeroizing<String>, CliError> {
    let subject = format!("machine {}", record.first_manager);
    let help = "see the console output above, check that this host has a route to the machine, and run the command again";
    let (started, mut ip) = (Instant::now(), created.address);
    let interval = created.lag.clamp(POLL_INTERVAL, LAGGING_POLL_INTERVAL);
    loop {
        let mut reason = "the machine has no address".to_owned();
        if let Some(ip) = ip {
            let address = SocketAddr::new(ip, limits::MANAGER_PORT).to_string();
            reason = match timeout(
                ATTEMPT_TIMEOUT,
                fetch_bootstrap_token(&address, secret, record.cluster_id()),
            )
            .await
            {
                Ok(Ok(token)) => return Ok(token),
                Ok(Err(error @ JoinError::Final(_))) => {
                    return Err(CliError::new(error.code(), subject, error.to_string(), help));
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("{address} does not respond"),
            };
        }
        sleep(interval).await;
        let is_current = started.elapsed() >= created.lag;
        let request = ControlRequest::ObserveMachine(record.first_manager.clone());
        match provider.query::<MachineObservation>(app, request).await {
            Ok(machine) if machine.is_stopped && is_current => {
                return Err(CliError::new(
                    Code::ProviderFailed,
                    subject,
                    "the first manager's machine has stopped",
                    help,
                ));
            }
            // An older listing may show the machine of an earlier attempt.
            Ok(machine) if is_current || created.address.is_none() => ip = machine.address.or(ip),
            Ok(_) => {}
            Err(error) if error.code() == Code::ProviderFailed => reason = error.reason().to_owned(),
            Err(error) => return Err(error),
        }
        if started.elapsed() >= within {
            let reason = format!(
                "the first manager did not come up within {}: {reason}",
                text::rough_duration(within)
            );
            return Err(CliError::new(Code::ProviderFailed, subject, reason, help));
        }
    }
}

/// Waits until the worker on the first manager's machine has joined, because a group with both roles adopts them together.
async fn wait_for_first_worker(
    connection: &mut ApiConnection,
    name: &str,
    within: Duration,
) -> Result<(), CliError> {
    let deadline = Instant::now() + within;
    while Instant::now() < deadline {
        match connection.all::<Node>().await {
            Ok(nodes) if nodes.iter().any(|node| !node.companion_id.is_empty()) => return Ok(()),
            Err(error) if error.exit() != Exit::NoQuorum => return Err(error),
            Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
    let reason = format!("its worker did not join within {}", text::rough_duration(within));
    let help = format!("see 'bulkhead node logs {name}'; to start over, run 'bulkhead cluster down'");
    Err(CliError::new(
        Code::ProviderFailed,
        format!("machine {name}"),
        reason,
        help,
    ))
}

/// Waits until the cluster has a leader that has created the trust repository.
async fn wait_for_quorum(app: &CliInvocation<'_>, within: Duration) -> Result<ApiConnection, CliError> {
    let deadline = Instant::now() + within;
    loop {
        match Box::pin(RemoteTufRepository::open(&app.client()?)).await {
            Ok(remote) => return Ok(remote.connection),
            Err(error)
                if (error.exit() == Exit::NoQuorum || error.code() == Code::NotReady)
                    && Instant::now() < deadline =>
            {
                sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Creates a provider's user. Unless the provider is remote, also logs in as that user.
async fn register_provider(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    name: &str,
    session: Option<&mut ProviderSession>,
) -> Result<(), CliError> {
    let subject = format!("user {name}");
    let needs_no_token = |user: &User| {
        session.as_ref().is_none_or(|session| {
            let mut keys = user.credentials.iter().map(|credential| &credential.key_id);
            keys.any(|key| Some(key) == session.status.key_id.as_ref())
        })
    };
    let bindings = vec![RoleBinding::new(UserRole::Provisioner, "")];
    let users: Vec<User> = connection.all().await?;
    let response = match users.iter().find(|user| user.name == name) {
        Some(user) if user.bindings != bindings => {
            let reason = "a user with the provider's name exists, and has roles other than provisioner";
            return Err(CliError::new(
                Code::NameTaken,
                subject,
                reason,
                "give the provider another name",
            ));
        }
        Some(user) if needs_no_token(user) => return Ok(()),
        Some(user) => {
            let request = CreateLoginTokenRequest {
                request_id: text::new_id().to_vec(),
                selector: text::id(&user.id),
                ttl_ms: 0,
            };
            connection
                .change(&subject, request, Control::create_login_token)
                .await?
        }
        None => {
            let request = CreateUserRequest {
                request_id: text::new_id().to_vec(),
                user_id: text::new_id().to_vec(),
                name: name.to_owned(),
                bindings,
                ..Default::default()
            };
            connection.change(&subject, request, Control::create_user).await?
        }
    };
    let token = Zeroizing::new(response.login_token);
    let Some(session) = session else {
        app.info(&format!("provider {name} is remote: pass the output of 'bulkhead user token {name}' to 'bulkhead-provider run --token-file' on its host"));
        return Ok(());
    };
    session.execute(app, ControlRequest::LogIn(token)).await
}

fn join_timeout(group: &GroupSection) -> Duration {
    Duration::from_millis(bulkhead_groups::with_defaults(&group.spec).join_timeout_ms)
}
