//! `login`: exchanges a one-time login token for a credential. The private key is generated here and is never sent.

use std::path::Path;
use std::sync::Arc;

use bulkhead_client::credential::ClientCredential;
use bulkhead_client::error::CHECK_PATH_HINT;
use bulkhead_client::input;
use bulkhead_client::key::key_file_of;
use bulkhead_client::login::{exchange, parse_token};
use bulkhead_client::passphrase::Passphrase;
use bulkhead_client::trust::pin::PinnedTrustMetadata;
use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_proto::limits;
use clap::Args;

use crate::app::{CliInvocation, ObjectName};
use crate::commands::cluster::parse_advertise_address;
use crate::commands::contexts;
use crate::error::{CliError, Code};

/// Flags of `login`.
#[derive(Debug, Args)]
#[command(
    after_help = "The credential is stored in a new context, which is named by --context [default: default]."
)]
pub(crate) struct LoginArgs {
    /// Login token from 'bulkhead user create' or 'bulkhead user token', or '-' to read it from stdin
    token: String,
    /// Address of a manager, HOST or HOST:PORT; may be repeated [default: the addresses in the token]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_advertise_address)]
    manager: Vec<String>,
    /// Print the credential as a value for BULKHEAD_CREDENTIAL, and write no files
    #[arg(long)]
    export: bool,
    /// Encrypt the key file with a passphrase from a prompt, BULKHEAD_PASSPHRASE_FILE or BULKHEAD_PASSPHRASE
    #[arg(long, conflicts_with = "export")]
    passphrase: bool,
}

pub(crate) async fn run(args: LoginArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let token = match args.token.as_str() {
        "-" => {
            parse_token(input::read(Path::new("-"), limits::MAX_JOIN_TOKEN_BYTES, CHECK_PATH_HINT)?.text())?
        }
        text => parse_token(text)?,
    };
    if args.export {
        let login = exchange(&token, args.manager).await?;
        app.contexts().check_cluster_claim(&login.credentials)?;
        let credential = Arc::new(ClientCredential::in_memory(key_file_of(login))?);
        // If this machine has verified the cluster's trust root before, the credential gets a successor of that root.
        let pin = PinnedTrustMetadata::load(&app.environment.config, &credential.cluster_id().to_string())?;
        let mut pin = pin.read_only();
        pin.expect_pin_of(&token)?;
        return Box::pin(contexts::export(app, credential, pin)).await;
    }
    let passphrase = if args.passphrase {
        Some(Passphrase::for_new_key(app)?)
    } else {
        None
    };
    let user = create_context(app, &token, args.manager, passphrase.as_ref()).await?;
    let context = app.new_context_name();
    app.info(&format!(
        "logged in as {user}; the context '{context}' is selected"
    ));
    app.show_name(&ObjectName::local(context))
}

/// Logs in, stores the credential in a new context, and selects that context. Returns the user's name.
pub(crate) async fn create_context(
    app: &CliInvocation<'_>,
    token: &JoinToken,
    addresses: Vec<String>,
    passphrase: Option<&Passphrase>,
) -> Result<String, CliError> {
    // Create the context first, so that the token is not used up if the key cannot be stored.
    let contexts = app.contexts();
    let context = contexts.create(&app.new_context_name())?;
    let login = tokio::select! {
        login = exchange(token, addresses) => login,
        _ = tokio::signal::ctrl_c() => {
            Err(CliError::new(Code::Interrupted, "login", "no context was created", "run the command again"))
        }
    };
    let login = login.inspect_err(|_| contexts.discard(&context))?;
    let claim = contexts.check_cluster_claim(&login.credentials);
    claim.inspect_err(|_| contexts.discard(&context))?;
    let user = login.name.clone();
    if token.trust_pin().is_some() {
        let cluster = login.credentials.certificate.subject().cluster.to_string();
        let pinned = PinnedTrustMetadata::load(&app.environment.config, &cluster)
            .and_then(|mut pin| pin.expect_pin_of(token));
        pinned.inspect_err(|_| contexts.discard(&context))?;
    }
    context.save_login(login, passphrase)?;
    contexts.select(&context.name)?;
    Ok(user)
}
