//! `bulkhead-provider`: reports a provider's machines to the managers, and executes their orders.
//!
//! The managers are not trusted with the provider's host. They choose among the images that are on this host and signed,
//! and among the settings that the driver accepts, but they cannot make the provider execute anything else.

mod executor;
mod ledger;
pub(crate) mod process;
mod serve;

use std::path::PathBuf;

use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_platform::logging;
use bulkhead_proto::wire::User;
use bulkhead_proto::{ClusterId, limits};
use bulkhead_providers::ConformanceCheck;
use clap::{Args, Parser};
use tracing_subscriber::EnvFilter;

use crate::app::{CliInvocation, GlobalOptions};
use crate::args::input;
use crate::client::context::Context;
use crate::client::credential::ClientCredential;
use crate::client::login::{exchange, parse_token};
use crate::error::{CliError, CliResultExt as _, Code};
use crate::machines::cluster_file::{ClusterFile, ClusterFileArgs, ClusterFileScope, ProviderSection};
use crate::machines::state::{ClusterStateDirectory, ProviderDirectory};
use crate::machines::{provider_error, settings_of};
use crate::output::text;

const LOGIN_HINT: &str = "run 'bulkhead cluster up', or pass the token of 'bulkhead user create NAME --role provisioner' with --token-file";

/// The `bulkhead-provider` command line.
#[derive(Debug, Parser)]
#[command(
    name = "bulkhead-provider",
    version,
    about = "Create and destroy the machines of Bulkhead's node groups"
)]
enum ProviderCommand {
    /// Serve the groups that name this provider, until SIGTERM. The machines keep running afterward
    Run {
        #[command(flatten)]
        provider: ProviderArgs,
        /// File with a login token of the provider's user. It is read only if the provider has no credential yet
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
    },
    /// Check that the provider follows the rules of the protocol, by creating and destroying two machines
    Check(ProviderArgs),
}

/// Arguments that select a provider.
#[derive(Debug, Args)]
struct ProviderArgs {
    #[command(flatten)]
    file: ClusterFileArgs,
    /// Name of the provider [default: the only provider in the file]
    name: Option<String>,
}

/// Runs the command line of `bulkhead-provider`.
pub fn run_provider() -> Result<(), CliError> {
    let command = ProviderCommand::parse();
    let (mut out, mut err) = (std::io::stdout(), std::io::stderr());
    let app = &mut CliInvocation::new(GlobalOptions::default(), &mut out, &mut err);
    match command {
        ProviderCommand::Run { provider, token_file } => run(&provider, token_file, app),
        ProviderCommand::Check(provider) => check(&provider, app),
    }
}

fn run(
    args: &ProviderArgs,
    token_file: Option<PathBuf>,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let file = args.file.read(ClusterFileScope::Providers, app)?;
    let (name, section) = args.select(&file)?;
    let state = ClusterStateDirectory::named(&file.name);
    let directory = state.provider(name);
    // The lock outlives the runtime, which waits for the driver's running calls when it is dropped.
    let _lock = process::lock(&directory)?;
    if state.record()?.is_some() {
        // `cluster down` removes this directory, so it must find the machines of a provider that `cluster up` has not started.
        directory.save_section_if_missing(section)?;
    }
    let suppressed =
        logging::start(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info")));
    let runtime = crate::app::runtime()?;
    runtime.spawn(suppressed.report_suppressed());
    runtime.block_on(async {
        let context = match (stored_context(&directory), token_file) {
            (Some(context), _) => context,
            (None, Some(path)) => {
                let token = input::read(&path, limits::MAX_JOIN_TOKEN_BYTES, LOGIN_HINT)?;
                log_in(&directory, &parse_token(token.text())?, None).await?
            }
            (None, None) => {
                let reason = "the provider has no credential on this host";
                return Err(CliError::new(
                    Code::NoContext,
                    format!("provider {name}"),
                    reason,
                    LOGIN_HINT,
                ));
            }
        };
        let executor = executor::OrderExecutor::new(&state, directory, section, context)?;
        Box::pin(serve::serve(&executor)).await
    })
}

/// Returns the provider's context, if it has logged in.
pub(crate) fn stored_context(directory: &ProviderDirectory) -> Option<Context> {
    Some(directory.context()).filter(|context| context.key_file().exists())
}

/// Returns whether the provider has stored one of the user's credentials.
pub(crate) fn has_credential_of(directory: &ProviderDirectory, user: &User) -> bool {
    ClientCredential::from_context(directory.context(), &bulkhead_client::Unattended).is_ok_and(|stored| {
        let mut credentials = user.credentials.iter();
        credentials.any(|credential| credential.key_id == stored.key_id().as_bytes())
    })
}

/// Exchanges a login token for the provider's credential, and stores it. If `cluster` is set, the token must belong to it.
pub(crate) async fn log_in(
    directory: &ProviderDirectory,
    token: &JoinToken,
    cluster: Option<ClusterId>,
) -> Result<Context, CliError> {
    let context = directory.contexts().create(&directory.name)?;
    let login = exchange(token, Vec::new()).await?;
    let issuer = login.credentials.certificate.subject().cluster;
    check_login((&login.name, issuer), (&directory.name, cluster))
        .map_err(|reason| CliError::new(Code::LoginTokenRejected, "login token", reason, LOGIN_HINT))?;
    context.save_login(login, None)?;
    Ok(context)
}

/// Compares the user and the cluster of a login with the expected ones.
///
/// The credential's cluster selects the provider's machines and its pinned trust metadata. With a token of another cluster,
/// a manager could therefore make the provider accept a new TUF root.
fn check_login(
    (user, cluster): (&str, ClusterId),
    (expected_user, expected_cluster): (&str, Option<ClusterId>),
) -> Result<(), String> {
    if let Some(expected) = expected_cluster.filter(|expected| *expected != cluster) {
        return Err(format!(
            "the token belongs to the cluster {cluster}, not to {expected}"
        ));
    }
    if user != expected_user {
        return Err(format!(
            "the token belongs to the user {user}, not to {expected_user}"
        ));
    }
    Ok(())
}

/// Runs the conformance check with the settings and the image of the provider's first group.
fn check(args: &ProviderArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let file = args.file.read(ClusterFileScope::Everything, app)?;
    let (name, section) = args.select(&file)?;
    let group = file.groups.iter().find(|group| group.template().provider == name);
    let scratch =
        tempfile::tempdir().or_cli_error(Code::Unwritable, "temporary directory", "check TMPDIR")?;
    let check = ConformanceCheck {
        config: &section.config,
        cluster: ClusterId::from_bytes(text::new_id()),
        state_directory: scratch.path(),
        settings: &group
            .map(|group| settings_of(group.template()))
            .unwrap_or_default(),
        image: group.and_then(|group| group.image.as_ref()),
    };
    let results = check.run().map_err(|error| provider_error(name, &error))?;
    for result in &results {
        app.print(&match &result.failure {
            None => format!("ok      {}\n", result.rule),
            Some(failure) => format!("FAILED  {}: {failure}\n", result.rule),
        })?;
    }
    let Some(failed) = results.iter().find(|result| result.failure.is_some()) else {
        return Ok(());
    };
    let reason = format!("the provider breaks the rule '{}'", failed.rule);
    let help = "docs/reference/providers.md describes the protocol";
    Err(CliError::new(
        Code::ProviderFailed,
        format!("provider {name}"),
        reason,
        help,
    ))
}

impl ProviderArgs {
    fn select<'a>(&self, file: &'a ClusterFile) -> Result<(&'a str, &'a ProviderSection), CliError> {
        let found = match &self.name {
            Some(name) => file.providers.get_key_value(name),
            None => file
                .providers
                .first_key_value()
                .filter(|_| file.providers.len() == 1),
        };
        found
            .map(|(name, section)| (name.as_str(), section))
            .ok_or_else(|| {
                let names = Vec::from_iter(file.providers.keys().map(String::as_str)).join(", ");
                let reason = format!("the file has these providers: {names}");
                CliError::new(Code::NotFound, "provider", reason, "pass one of these names")
            })
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_providers::ProviderConfig;

    use super::*;

    #[test]
    fn provider_rejects_a_login_to_another_cluster_or_as_another_user() {
        let (own, other) = (ClusterId::from_bytes([1; 16]), ClusterId::from_bytes([2; 16]));
        assert!(check_login(("local", own), ("local", Some(own))).is_ok());
        assert!(check_login(("local", other), ("local", None)).is_ok());
        assert!(check_login(("local", other), ("local", Some(own))).is_err());
        assert!(check_login(("admin", own), ("local", Some(own))).is_err());
    }

    #[test]
    fn provider_stores_its_section_but_never_replaces_a_stored_one() {
        let scratch = tempfile::tempdir().expect("create a directory");
        let directory = ProviderDirectory {
            name: "local".to_owned(),
            path: scratch.path().join("local"),
        };
        let section = |subnet: &str| {
            let value = serde_json::json!({"type": "docker", "subnet": subnet});
            ProviderSection {
                config: ProviderConfig::parse(&value, scratch.path()).expect("valid"),
                is_remote: false,
                images: None,
                trust_file: None,
            }
        };
        for subnet in ["192.0.2.0/24", "198.51.100.0/24"] {
            directory.save_section_if_missing(&section(subnet)).expect("save");
            assert_eq!(directory.section().expect("read"), Some(section("192.0.2.0/24")));
        }
    }
}
