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
    CreateLoginTokenRequest, CreateUserRequest, Group, Role, RoleBinding, User, UserRole,
};
use bulkhead_proto::{ClusterId, limits};
use bulkhead_providers::{CreateRequest, MachineName, MachineState, Provider};
use clap::Args;
use tokio::time::{Instant, sleep, timeout};
use zeroize::Zeroizing;

use super::restart::{ImageCheck, start_stopped_machines};
use super::{NO_ENTROPY_HINT, admin_name};
use crate::app::CliInvocation;
use crate::commands::group::{CommitArgs, commit, follow};
use crate::error::{CliError, Code, Exit};
use crate::machines::cluster_file::{ClusterFile, ClusterFileScope, GroupSection};
use crate::machines::state::{ClusterRecord, ClusterStateDirectory, ProviderDirectory};
use crate::machines::{provider_error, settings_of};
use crate::output::text;
use crate::provider::{self, process};

/// The epoch of a new cluster.
const FIRST_EPOCH: u64 = 1;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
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
    state.save_record(&record)?;
    commit::validate_with_providers(&file, &state)?;
    let providers = prepare_providers(&file, &state, record.cluster_id()).await?;

    if let Some(secret) = record.bootstrap_secret.take() {
        if !has_context {
            let secret = secret.parse().or_error(
                Code::Unreadable,
                state.path().display(),
                "run 'bulkhead cluster down'",
            )?;
            Box::pin(bootstrap(app, &file, &state, &record, &secret)).await?;
        }
        state.save_record(&record)?;
    }
    let context = app.contexts().find(Some(&file.name))?;
    context.share_managers_of(&state.provider(&managers.template().provider).context())?;
    app.contexts().select(&file.name)?;
    let cluster = record.cluster_id();
    for provider in &providers {
        let section = &file.providers[&provider.name];
        Box::pin(start_stopped_machines(
            app,
            provider,
            section,
            cluster,
            image_check,
        ))
        .await?;
    }

    let mut connection = Box::pin(wait_for_quorum(app, join_timeout(managers))).await?;
    for (name, section) in &file.providers {
        Box::pin(register_provider(
            app,
            &mut connection,
            &state.provider(name),
            section.is_remote,
            cluster,
        ))
        .await?;
    }
    for provider in &providers {
        let trust = provider.trust(&file.providers[&provider.name], cluster)?;
        trust.inherit_root(&app.environment.config)?;
        // All managers may have been replaced while the provider was stopped.
        if let Some(stored) = provider::stored_context(provider) {
            stored.add_managers(&context.managers()?)?;
        }
    }
    let mut request = commit::request(&file);
    if connection.all::<Group>().await?.is_empty() {
        let first = request
            .groups
            .iter_mut()
            .find(|group| group.name == managers.name);
        first.expect("the request has every group").adopt_node = record.first_manager;
    }
    let plans = Box::pin(commit::apply(app, &file, Some(&state), request)).await?;
    for provider in &providers {
        if process::start(provider, &file.path).await? {
            app.info(&format!(
                "started provider {}; its log is {}",
                provider.name,
                process::log_path(provider).display()
            ));
        }
    }
    drop(lock);
    Box::pin(follow::plans(app, &plans, args.waiting)).await?;
    if !args.waiting.options.detach {
        app.info(&format!(
            "the cluster is up; the context '{}' is selected",
            file.name
        ));
    }
    Ok(())
}

/// Returns the group of the first manager.
fn first_group(file: &ClusterFile) -> Result<&GroupSection, CliError> {
    let is_local = |group: &GroupSection| !file.providers[&group.template().provider].is_remote;
    let found = file
        .groups
        .iter()
        .find(|group| group.spec.role() == Role::Manager && is_local(group));
    found.ok_or_else(|| {
        let reason = "the file has no group of managers whose provider runs on this host";
        let help = "add a group with 'role: manager', or use 'bulkhead group commit' for an existing cluster";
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

/// Stores the sections of the providers that run on this host, and returns their directories. A provider whose section has
/// changed is stopped, so that it starts again with the new one.
async fn prepare_providers(
    file: &ClusterFile,
    state: &ClusterStateDirectory,
    cluster: ClusterId,
) -> Result<Vec<ProviderDirectory>, CliError> {
    let mut directories = Vec::new();
    for (name, section) in file.providers.iter().filter(|(_, section)| !section.is_remote) {
        let directory = state.provider(name);
        if let Some(stored) = directory.section()?.filter(|stored| stored != section) {
            // The managers would take a machine that the new section does not list for gone, and nothing would destroy it.
            let list = |section| {
                directory
                    .driver(section, cluster)?
                    .list()
                    .map_err(|error| provider_error(name, &error))
            };
            if let Ok(before) = list(&stored) {
                let after = list(section)?;
                if let Some(lost) = before
                    .iter()
                    .find(|old| after.iter().all(|new| new.name != old.name))
                {
                    let reason = format!(
                        "with its changed section, the provider no longer finds the machine {}",
                        lost.name
                    );
                    let help =
                        "restore the section, add the new one under another name, and move the groups to it";
                    return Err(CliError::new(
                        Code::ClusterFile,
                        format!("provider {name}"),
                        reason,
                        help,
                    ));
                }
            }
            process::stop(&directory).await?;
        }
        directory.save_section(section)?;
        directories.push(directory);
    }
    Ok(directories)
}

/// Creates the first manager, and logs in to it. If that fails, the machine is destroyed: it holds nothing yet, and the
/// next attempt may have another image.
async fn bootstrap(
    app: &mut CliInvocation<'_>,
    file: &ClusterFile,
    state: &ClusterStateDirectory,
    record: &ClusterRecord,
    secret: &BootstrapSecret,
) -> Result<(), CliError> {
    let (group, cluster) = (first_group(file)?, record.cluster_id());
    let provider = &group.template().provider;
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
    let failed = |error| provider_error(provider, &error);
    let driver = state
        .provider(provider)
        .driver(&file.providers[provider], cluster)?;
    let name: MachineName = record.first_manager.parse().map_err(failed)?;
    let context = app.contexts().create(&file.name)?;
    let config = InstanceConfig {
        name: name.to_string(),
        role: MachineRole::Manager,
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
    // A machine may keep using the files of its image, so it boots from the copy that `os build` never overwrites.
    let image = group
        .image
        .as_ref()
        .map(|image| state.images().add(image))
        .transpose()?;
    app.info(&format!("creating the first manager, {name}"));
    let request = CreateRequest {
        name: name.clone(),
        epoch: FIRST_EPOCH,
        settings: &settings_of(group.template()),
        image: image.as_ref(),
        config: Some(&config),
    };
    let log_in = async {
        driver.create(&request).map_err(failed)?;
        let token = wait_for_first_manager(&*driver, &name, secret, cluster, join_timeout(group)).await?;
        exchange(&parse_token(&token)?, Vec::new()).await
    };
    match Box::pin(log_in).await {
        Ok(login) => context.save_login(login, None),
        Err(error) => {
            if let Ok(console) = driver.console(&name) {
                app.print_stderr(&format!("console output of {name}:\n{console}"));
            }
            app.contexts().discard(&context);
            if let Err(left) = driver.destroy(&name) {
                app.print_stderr(&format!(
                    "could not destroy {name}: {}; run 'bulkhead cluster down'",
                    failed(left).reason()
                ));
            }
            Err(error)
        }
    }
}

/// Waits until the first manager has proved that it knows the hash of `secret`, and returns the login token.
async fn wait_for_first_manager(
    driver: &dyn Provider,
    name: &MachineName,
    secret: &BootstrapSecret,
    cluster: ClusterId,
    within: Duration,
) -> Result<Zeroizing<String>, CliError> {
    let subject = format!("machine {name}");
    let help = "see the console output above, correct the cause, and run the command again";
    let deadline = Instant::now() + within;
    loop {
        let machine = driver
            .list()
            .map(|machines| machines.into_iter().find(|machine| machine.name == *name));
        let reason = match machine.map(|machine| machine.map(|machine| (machine.state, machine.address))) {
            Err(error) => error.to_string(),
            Ok(None | Some((MachineState::Running, None))) => "the machine has no address".to_owned(),
            Ok(Some((MachineState::Stopped, _))) => {
                return Err(CliError::new(
                    Code::ProviderFailed,
                    subject,
                    "the first manager's machine has stopped",
                    help,
                ));
            }
            Ok(Some((MachineState::Running, Some(ip)))) => {
                let address = SocketAddr::new(ip, limits::MANAGER_PORT).to_string();
                match timeout(ATTEMPT_TIMEOUT, fetch_bootstrap_token(&address, secret, cluster)).await {
                    Ok(Ok(token)) => return Ok(token),
                    Ok(Err(error @ JoinError::Final(_))) => {
                        return Err(CliError::new(error.code(), subject, error.to_string(), help));
                    }
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => format!("{address} does not respond"),
                }
            }
        };
        if Instant::now() >= deadline {
            let reason = format!(
                "the first manager did not come up within {}: {reason}",
                text::rough_duration(within)
            );
            return Err(CliError::new(Code::ProviderFailed, subject, reason, help));
        }
        sleep(POLL_INTERVAL).await;
    }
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
    provider: &ProviderDirectory,
    is_remote: bool,
    cluster: ClusterId,
) -> Result<(), CliError> {
    let (name, subject) = (&provider.name, format!("user {}", provider.name));
    let bindings = vec![RoleBinding::new(UserRole::Provisioner, "")];
    let users: Vec<User> = connection.all().await?;
    let response = match users.iter().find(|user| user.name == *name) {
        Some(user) if user.bindings != bindings => {
            let reason = "a user with the provider's name exists, and has roles other than provisioner";
            return Err(CliError::new(
                Code::NameTaken,
                subject,
                reason,
                "give the provider another name",
            ));
        }
        Some(user) if is_remote || provider::has_credential_of(provider, user) => return Ok(()),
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
                name: name.clone(),
                bindings,
                ..Default::default()
            };
            connection.change(&subject, request, Control::create_user).await?
        }
    };
    let token = Zeroizing::new(response.login_token);
    if is_remote {
        app.info(&format!("provider {name} is remote: pass the output of 'bulkhead user token {name}' to 'bulkhead-provider run --token-file' on its host"));
        return Ok(());
    }
    if provider::stored_context(provider).is_some() {
        // The stored credential has been revoked.
        process::stop(provider).await?;
        provider.contexts().remove(name)?;
    }
    provider::log_in(provider, &parse_token(&token)?, Some(cluster))
        .await
        .map(drop)
}

fn join_timeout(group: &GroupSection) -> Duration {
    Duration::from_millis(bulkhead_groups::with_defaults(&group.spec).join_timeout_ms)
}
