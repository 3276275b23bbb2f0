//! `context`: selects the cluster that commands use.

use std::path::PathBuf;
use std::sync::Arc;

use bulkhead_client::Frontend as _;
use bulkhead_client::connection::ApiConnection;
use bulkhead_client::context::{self, Context};
use bulkhead_client::credential::ClientCredential;
use bulkhead_client::key::KeyFileSummary;
use bulkhead_client::passphrase::Passphrase;
use bulkhead_client::trust::pin::PinnedTrustMetadata;
use bulkhead_client::trust::remote::RemoteTufRepository;
use clap::Subcommand;
use serde::Serialize;

use crate::app::{CliInvocation, ObjectName};
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// Subcommands of `context`.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List contexts
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Set the default context; --context overrides it
    Use {
        /// Name of the context
        #[arg(value_parser = context::name)]
        name: String,
    },
    /// Print the selected credential, with its private key, as a value for BULKHEAD_CREDENTIAL
    Export,
    /// Set, change or remove the passphrase that encrypts the key of a context
    Passphrase {
        /// Name of the context
        #[arg(value_parser = context::name)]
        name: String,
        /// Read the new passphrase from this file, or '-' for stdin, instead of prompting for it
        #[arg(long, value_name = "FILE")]
        new_passphrase_file: Option<PathBuf>,
        /// Store the key without a passphrase
        #[arg(long, conflicts_with = "new_passphrase_file")]
        remove: bool,
    },
    /// Set the managers' addresses of a context, after they have all changed
    Update {
        /// Name of the context
        #[arg(value_parser = context::name)]
        name: String,
        /// Address of a manager, HOST or HOST:PORT; may be repeated
        #[arg(long, required = true, value_name = "ADDRESS", value_parser = super::cluster::parse_advertise_address)]
        manager: Vec<String>,
    },
    /// Remove contexts and their keys
    #[command(visible_alias = "remove")]
    Rm {
        /// Names of the contexts
        #[arg(required = true, value_name = "NAME", value_parser = context::name)]
        names: Vec<String>,
    },
}

pub(crate) async fn run(command: ContextCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let contexts = app.contexts();
    match command {
        ContextCommand::Ls(filters) => {
            let current = contexts.current();
            let mut rows = Vec::new();
            for name in contexts.names()? {
                let context = contexts.find(Some(&name))?;
                rows.push(row(&context, current.as_deref() == Some(&name)));
            }
            let listing = OutputTable {
                headers: &["NAME", "CURRENT", "CLUSTER", "USER", "MANAGERS"],
                keys: &["id", "name", "current", "cluster_id", "user"],
                rows,
            };
            app.list(listing, &filters)?;
        }
        ContextCommand::Use { name } => {
            contexts.select(&name)?;
            app.show_name(&ObjectName::local(name))?;
        }
        ContextCommand::Export => {
            let credential = app.credential()?;
            let pin = PinnedTrustMetadata::of_credential(&app.environment.config, &credential)?;
            Box::pin(export(app, credential, pin)).await?;
        }
        ContextCommand::Passphrase {
            name,
            new_passphrase_file,
            remove,
        } => {
            let context = contexts.find(Some(&name))?;
            let file = context.read_key(|| Passphrase::existing(&format!("context {name}"), app))?;
            let passphrase = match new_passphrase_file {
                Some(path) => Some(Passphrase::from_file(&path)?),
                None if remove => None,
                None => Some(app.new_passphrase()?),
            };
            context.set_passphrase(&file, passphrase.as_ref())?;
            app.show_name(&ObjectName::local(name))?;
        }
        ContextCommand::Update { name, manager } => {
            contexts.find(Some(&name))?.save_managers(&manager)?;
            app.show_name(&ObjectName::local(name))?;
        }
        ContextCommand::Rm { names } => {
            app.confirm(&format!(
                "Remove {}, including the private key?",
                names.join(", ")
            ))?;
            for name in names {
                contexts.remove(&name)?;
                app.show_item_name(&ObjectName::local(name))?;
            }
        }
    }
    Ok(())
}

/// Prints a credential as a value for `BULKHEAD_CREDENTIAL`, with the current certificate, the managers'
/// addresses, and the pin of the TUF root and the trust policy.
pub(super) async fn export(
    app: &mut CliInvocation<'_>,
    credential: Arc<ClientCredential>,
    pin: PinnedTrustMetadata,
) -> Result<(), CliError> {
    let mut connection = ApiConnection::with_credential(credential.clone())?;
    let members = connection.status().await?.members;
    let members = Vec::from_iter(members.into_iter().map(|member| member.address));
    let mut addresses = connection.addresses();
    addresses.retain(|address| !members.contains(address));
    addresses.extend(members.into_iter().filter(|address| !address.is_empty()));
    let remote = match Box::pin(RemoteTufRepository::open_with(connection, pin.clone())).await {
        // A user with a role such as `backup` cannot read the trust metadata. A manager could also pretend that.
        Err(error) if matches!(error.code(), Code::Denied | Code::NotReady) => None,
        remote => Some(remote?),
    };
    if !pin.is_confirmed()
        && remote
            .as_ref()
            .is_some_and(|remote| remote.key_holders_root().is_some())
    {
        app.print_stderr(
            "warning: the credential pins no trust root, because this machine has no confirmed one; to sign with it, export \
             it on the machine of a key holder",
        );
    }
    let offered = remote.map(|remote| remote.verified_files());
    let encoded = pin.for_credential(offered.as_ref())?;
    let text = credential.to_text(addresses, encoded.as_ref())?;
    app.show(
        || format!("{}\n", *text),
        || ExportedCredential { credential: &text },
    )
}

/// The result of `context export` and `login --export`.
#[derive(Serialize)]
struct ExportedCredential<'a> {
    credential: &'a str,
}

/// A context in `context ls`.
#[derive(Serialize)]
struct ContextJson<'a> {
    id: &'a str,
    name: &'a str,
    current: bool,
    cluster_id: &'a str,
    managers: &'a [String],
    user: &'a str,
    /// Whether a passphrase protects the key.
    passphrase: bool,
}

/// Builds the `context ls` row of a CLI context. A context with an unreadable key is still listed, so that it
/// can be removed.
fn row(context: &Context, current: bool) -> OutputTableRow {
    let managers = context.managers().unwrap_or_default();
    let describe = |key: KeyFileSummary| (key.subject.cluster.to_string(), key.user, key.has_passphrase);
    let (cluster, user, has_passphrase) = context.summary().map(describe).unwrap_or_default();
    OutputTableRow {
        id: context.name.clone(),
        cells: vec![
            context.name.clone(),
            if current { "*" } else { "" }.into(),
            text::short(&cluster),
            user.clone(),
            managers.join(" "),
        ],
        json: to_value(ContextJson {
            id: &context.name,
            name: &context.name,
            current,
            cluster_id: &cluster,
            managers: &managers,
            user: &user,
            passphrase: has_passphrase,
        }),
    }
}
