//! `trust signer`, `trust keygen`, `trust rotate` and `trust renew`: manage the keys and the expiry of roles.

use std::path::PathBuf;

use bulkhead_client::trust::SigningSession;
use bulkhead_client::trust::keys::{SigningKeys, read_public_key};
use bulkhead_trust::{PublicKey, RepositoryEditor, RoleSigners, TrustError, path, role};
use clap::{Args, Subcommand};
use serde::Serialize;
use zeroize::Zeroizing;

use super::role_name;
use crate::app::CliInvocation;
use crate::args::parsers;
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, json_line, to_value};

/// The argument of `trust rotate` that selects all TUF roles that the managers sign.
const MANAGERS: &str = "managers";

/// Subcommands of `trust signer`.
#[derive(Debug, Subcommand)]
pub(super) enum SignerCommand {
    /// Add signing keys to a TUF role, or change the number of signatures that it requires
    Add {
        /// Public keys: OpenSSH .pub files, PEM files, or the output of 'trust keygen'
        #[arg(value_name = "FILE", required_unless_present_any = ["generate", "threshold"])]
        keys: Vec<PathBuf>,
        /// Generate a key for the pipeline of a stack, and print it as a value for BULKHEAD_SIGNING_KEY
        #[arg(long, requires = "stack")]
        generate: bool,
        #[command(flatten)]
        role: TrustRoleArgs,
    },
    /// Remove signing keys from a TUF role. Removing the last key of a stack's role removes the role and all
    /// of its signatures
    #[command(visible_alias = "remove")]
    Rm {
        /// Key IDs, from 'trust signer ls'
        #[arg(required = true, value_name = "KEY_ID")]
        keys: Vec<String>,
        #[command(flatten)]
        role: TrustRoleArgs,
    },
    /// List the keys of all roles
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
}

/// The flags that select a TUF role and the number of signatures that it requires.
#[derive(Debug, Args)]
pub(super) struct TrustRoleArgs {
    /// root (signs keys), targets (signs the policy), or cluster (signs all images and services)
    #[arg(long, default_value = role::CLUSTER, value_parser = role_name)]
    role: String,
    /// Use the role that signs only the images and services of this stack
    #[arg(long, value_name = "STACK", conflicts_with = "role", value_parser = parsers::name)]
    stack: Option<String>,
    /// Number of keys that must sign [default: unchanged, or 1 for a new role]
    #[arg(long, value_name = "COUNT")]
    threshold: Option<usize>,
}

impl TrustRoleArgs {
    fn name(&self) -> String {
        self.stack
            .as_deref()
            .map_or_else(|| self.role.clone(), role::for_stack)
    }
}

/// Flags of `trust rotate`.
#[derive(Debug, Args)]
pub(super) struct TrustRotateArgs {
    /// root, targets, cluster, stack-NAME, or managers (for the snapshot, the timestamp and publishers)
    #[arg(value_parser = rotated_role)]
    role: String,
    /// The key to replace [default: the role's only key, or else the only one that this machine has]
    #[arg(long, value_name = "KEY_ID")]
    replace: Option<String>,
    /// The new public key [default: a new key file on this machine]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Generate a key for a pipeline, and print it as a value for BULKHEAD_SIGNING_KEY
    #[arg(long, conflicts_with = "key")]
    generate: bool,
}

fn rotated_role(text: &str) -> Result<String, String> {
    match text {
        MANAGERS | role::SNAPSHOT | role::TIMESTAMP | role::PUBLISHERS => Ok(MANAGERS.to_owned()),
        text => role_name(text).map_err(|_| "expected root, targets, cluster, stack-NAME or managers".into()),
    }
}

/// A private key that a command has generated.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum NewKey {
    /// The value for `BULKHEAD_SIGNING_KEY`.
    SigningKey(Zeroizing<String>),
    /// The file that holds the key.
    Path(String),
}

impl NewKey {
    fn show(&self, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
        let text = match self {
            Self::SigningKey(secret) => secret.as_str(),
            Self::Path(path) => path,
        };
        app.show(|| format!("{text}\n"), || self)
    }
}

pub(super) async fn run(app: &mut CliInvocation<'_>, command: SignerCommand) -> Result<(), CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    let (args, added, removed, secret) = match command {
        SignerCommand::Ls(filters) => return list(app, &mut session, &filters),
        SignerCommand::Add { keys, generate, role } => {
            let mut added: Vec<PublicKey> = keys
                .iter()
                .map(|path| read_public_key(path))
                .collect::<Result<_, _>>()?;
            let generated = generate
                .then(|| session.keys()?.generate_for_pipeline())
                .transpose()?;
            let (public, secret) = generated.unzip();
            added.extend(public);
            (role, added, Vec::new(), secret)
        }
        SignerCommand::Rm { keys, role } => {
            let signers = signers_of(&session, &role.name())?;
            let removed = keys
                .iter()
                .map(|id| find_key(&signers, id))
                .collect::<Result<Vec<_>, _>>()?;
            (role, Vec::new(), removed, None)
        }
    };
    change_keys(app, &mut session, &args.name(), &added, &removed, args.threshold).await?;
    secret.map_or(Ok(()), |secret| NewKey::SigningKey(secret).show(app))
}

/// Adds and removes signing keys of a TUF role. The edit starts from the role's current keys, so it never
/// undoes a concurrent change.
async fn change_keys(
    app: &mut CliInvocation<'_>,
    session: &mut SigningSession,
    name: &str,
    added: &[PublicKey],
    removed: &[PublicKey],
    threshold: Option<usize>,
) -> Result<(), CliError> {
    session.require_key_holders()?;
    if let Some(key) = session.manager_key().ok().filter(|key| added.contains(key)) {
        let reason = format!("{key} is the managers' key");
        return Err(CliError::new(
            Code::BadField,
            format!("role {name}"),
            reason,
            "add a key that a person or a pipeline holds",
        ));
    }
    let changed = |current: Option<RoleSigners>| {
        let mut signers = current.unwrap_or_else(|| RoleSigners::any_of([]));
        signers
            .keys
            .retain(|key| !removed.contains(key) && !added.contains(key));
        signers.keys.extend_from_slice(added);
        signers.threshold = threshold.unwrap_or(signers.threshold);
        signers
    };
    check_threshold(name, &changed(signers_of(session, name).ok()))?;
    let edit = |editor: &mut RepositoryEditor<'_>| {
        let signers = changed(editor.signers(name)?);
        match (name, role::stack_of(name)) {
            (_, Some(_)) if signers.keys.is_empty() => editor.remove_delegation(name),
            (_, Some(stack)) => editor.delegate(name, &signers, path::stack_patterns(stack)),
            (role::CLUSTER, None) => editor.delegate(name, &signers, path::cluster_patterns()),
            (_, None) => editor.set_top_level_signers(name, &signers),
        }
    };
    Box::pin(session.submit(app, &format!("change the keys of {name}"), edit)).await?;
    Ok(())
}

/// Fails if a TUF role has fewer keys than its signature threshold. A stack's role may lose its last key,
/// which removes the role.
fn check_threshold(name: &str, signers: &RoleSigners) -> Result<(), CliError> {
    let (threshold, keys) = (signers.threshold, signers.keys.len());
    let (reason, help) = match keys {
        0 if role::stack_of(name).is_some() => return Ok(()),
        0 => (
            "the role would have no key".to_owned(),
            format!("add another key first, or run 'bulkhead trust rotate {name}'"),
        ),
        _ if (1..=keys).contains(&threshold) => return Ok(()),
        _ => (
            format!(
                "the threshold would be {threshold}, but must be between 1 and the number of keys, {keys}"
            ),
            format!("use --threshold {keys}, or add more keys first"),
        ),
    };
    Err(CliError::new(
        Code::BadField,
        format!("role {name}"),
        reason,
        help,
    ))
}

fn signers_of(session: &SigningSession, name: &str) -> Result<RoleSigners, CliError> {
    let signers = session.roles()?.into_iter().find(|(role, _)| role == name);
    let missing = || {
        CliError::new(
            Code::NotFound,
            format!("role {name}"),
            "there is no such role",
            "see 'bulkhead trust signer ls'",
        )
    };
    Ok(signers.ok_or_else(missing)?.1)
}

fn find_key(signers: &RoleSigners, id: &str) -> Result<PublicKey, CliError> {
    let is_match = |key: &&PublicKey| id.starts_with(&key.to_string()) && key.id().starts_with(id);
    match Vec::from_iter(signers.keys.iter().filter(is_match))[..] {
        [key] => Ok(key.clone()),
        _ => {
            let help =
                "copy the ID from 'bulkhead trust signer ls', and select the role with --role or --stack";
            Err(CliError::new(
                Code::NotFound,
                format!("key {id}"),
                "the role has no such key",
                help,
            ))
        }
    }
}

/// One key of one role.
#[derive(Serialize)]
struct SigningKeyJson<'a> {
    id: &'a str,
    role: &'a str,
    /// The number of signatures that the role requires.
    threshold: usize,
    /// Null if neither this machine nor the managers hold the private key.
    location: Option<&'a str>,
}

fn list(
    app: &mut CliInvocation<'_>,
    session: &mut SigningSession,
    filters: &FilterArgs,
) -> Result<(), CliError> {
    let (roles, manager_key) = (session.roles()?, session.manager_key().ok());
    let keys = session.keys()?;
    let mut rows = Vec::new();
    for (name, signers) in &roles {
        for key in &signers.keys {
            let holder = keys
                .location(key)
                .or_else(|| (manager_key.as_ref() == Some(key)).then(|| MANAGERS.to_owned()));
            let threshold = format!("{} of {}", signers.threshold, signers.keys.len());
            rows.push(OutputTableRow {
                id: key.id().to_owned(),
                json: to_value(SigningKeyJson {
                    id: key.id(),
                    role: name,
                    threshold: signers.threshold,
                    location: holder.as_deref(),
                }),
                cells: vec![
                    name.clone(),
                    app.id_cell(key.id()),
                    threshold,
                    holder.unwrap_or_else(|| "elsewhere".into()),
                ],
            });
        }
    }
    let listing = OutputTable {
        headers: &["ROLE", "KEY", "THRESHOLD", "LOCATION"],
        keys: &["id", "role"],
        rows,
    };
    app.list(listing, filters)
}

pub(super) fn generate_key(app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut keys = SigningKeys::load(&app.environment.client_config())?;
    let (public, path) = keys.generate("key")?;
    keys.save_generated(app)?;
    app.info(&format!("the private key is in {}", path.display()));
    app.show(|| json_line(&to_value(&public)), || &public)
}

pub(super) async fn rotate(app: &mut CliInvocation<'_>, args: TrustRotateArgs) -> Result<(), CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    session.require_key_holders()?;
    if args.role == MANAGERS {
        return rotate_manager_key(app, &mut session).await;
    }
    let signers = signers_of(&session, &args.role)?;
    let keys = session.keys()?;
    let held = Vec::from_iter(
        signers
            .keys
            .iter()
            .filter(|key| signers.keys.len() == 1 || keys.location(key).is_some()),
    );
    let old = match (&args.replace, &held[..]) {
        (Some(id), _) => find_key(&signers, id)?,
        (None, &[key]) => key.clone(),
        (None, _) => {
            let reason = format!("role {} has several keys", args.role);
            return Err(CliError::new(
                Code::BadField,
                "--replace",
                reason,
                "add --replace KEY_ID; 'bulkhead trust signer ls' lists the keys",
            ));
        }
    };
    let (new, result) = match &args.key {
        Some(path) => (read_public_key(path)?, None),
        None if args.generate => keys
            .generate_for_pipeline()
            .map(|(key, secret)| (key, Some(NewKey::SigningKey(secret))))?,
        None => keys
            .generate(&args.role)
            .map(|(key, path)| (key, Some(NewKey::Path(path.display().to_string()))))?,
    };
    change_keys(app, &mut session, &args.role, &[new], &[old], None).await?;
    result.map_or(Ok(()), |key| key.show(app))
}

/// Replaces the managers' signing key, in every TUF role that they sign, with the new key that they have
/// generated.
async fn rotate_manager_key(
    app: &mut CliInvocation<'_>,
    session: &mut SigningSession,
) -> Result<(), CliError> {
    let signers = RoleSigners::any_of([session.manager_key()?]);
    if signers_of(session, role::TIMESTAMP)? == signers {
        let help =
            "the managers generate a new key when a manager is removed; remove the compromised manager first";
        return Err(CliError::new(
            Code::NotReady,
            "role managers",
            "the managers have not generated a new signing key",
            help,
        ));
    }
    let edit = |editor: &mut RepositoryEditor<'_>| {
        editor.set_top_level_signers(role::SNAPSHOT, &signers)?;
        editor.set_top_level_signers(role::TIMESTAMP, &signers)?;
        let mut delegations = editor.document(role::TARGETS)?.delegations().into_iter();
        match delegations.find(|delegation| delegation.role == role::PUBLISHERS) {
            Some(publishers) => editor.delegate(role::PUBLISHERS, &signers, publishers.paths),
            None => Ok(()),
        }
    };
    Box::pin(session.submit(app, "rotate the managers' key", edit)).await?;
    app.info("next, run 'bulkhead backup create'; an older backup may lack the managers' new key");
    Ok(())
}

pub(super) async fn accept_version(app: &mut CliInvocation<'_>, version: u64) -> Result<(), CliError> {
    let client = app.client()?;
    Box::pin(SigningSession::accept_version(&client, app, version)).await?;
    app.info("next, run 'bulkhead trust renew'; a role that was signed while the clocks were ahead expires too late");
    Ok(())
}

pub(super) async fn renew(app: &mut CliInvocation<'_>, mut roles: Vec<String>) -> Result<(), CliError> {
    let mut session = match open_verified(app).await {
        Err(error) if error.code() == Code::UnverifiedMetadata => {
            app.print_stderr(error.reason());
            app.confirm(
                "Was the cluster restored from a backup? Publish the newer metadata that this machine has?",
            )?;
            let client = app.client()?;
            Box::pin(SigningSession::open_after_restore(&client, app)).await?
        }
        session => session?,
    };
    session.require_key_holders()?;
    if roles.is_empty() {
        let all = session.roles()?;
        let keys = session.keys()?;
        roles.extend(
            all.into_iter()
                .filter(|(_, signers)| keys.count_of(&signers.keys) > 0)
                .map(|(name, _)| name),
        );
    }
    if roles.is_empty() {
        let help =
            "run the command on a machine that has a signing key; 'bulkhead trust signer ls' lists the keys";
        return Err(CliError::new(
            Code::NoSigningKey,
            "trust renew",
            "this machine has no signing key for any TUF role",
            help,
        ));
    }
    // The root comes last, because it can name the cluster only after all other roles do.
    roles.sort_by_key(|name| name == role::ROOT);
    // One change for each role, so that a role that waits for other key holders does not delay the others.
    for name in &roles {
        let edit = |editor: &mut RepositoryEditor<'_>| -> Result<(), TrustError> {
            match name.as_str() {
                role::ROOT | role::TARGETS => editor.renew(name),
                _ => editor
                    .role_tree(name)?
                    .iter()
                    .try_for_each(|bin| editor.renew(bin)),
            }
        };
        Box::pin(session.submit(app, &format!("renew {name}"), edit)).await?;
    }
    Ok(())
}

/// Fetches the TUF metadata, and verifies every role of which this machine has stored an earlier version, in
/// order to detect a rollback.
async fn open_verified(app: &CliInvocation<'_>) -> Result<SigningSession, CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    for name in Vec::from_iter(session.remote.repository().accepted_files().keys().cloned()) {
        let verified = session
            .remote
            .read(|repository, files| repository.role_file(&name, files));
        match Box::pin(verified).await {
            Err(error) if error.code() != Code::NotFound => return Err(error),
            _ => {} // a role that is not found was removed
        }
    }
    Ok(session)
}
