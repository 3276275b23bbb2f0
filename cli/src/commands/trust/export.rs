//! `trust export` and `trust pin`: write the verified metadata for other TUF clients and for hosts.

use std::path::Path;

use bulkhead_client::error::ResultExt as _;
use bulkhead_client::input;
use bulkhead_client::trust::SigningSession;
use bulkhead_client::trust::pin::check_root_chain;
use bulkhead_client::trust::remote::RemoteTufRepository;
use bulkhead_proto::limits;
use bulkhead_trust::{HostTrustPin, RepositoryEditor, TargetsDocument, path, role};
use bytes::Bytes;
use serde::Serialize;

use crate::app::CliInvocation;
use crate::error::{CliError, Code};
use crate::output::{json_line, to_value};

/// The result of `trust export`.
#[derive(Serialize)]
struct ExportedRepository<'a> {
    path: &'a str,
}

/// Writes the repository in the layout of the TUF specification (section 6): `metadata/` and `targets/`.
pub(super) async fn export(app: &mut CliInvocation<'_>, directory: &Path) -> Result<(), CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    let roles = session
        .remote
        .read(|repository, files| RepositoryEditor::new(repository, files).role_tree(role::TARGETS));
    let mut roles = Box::pin(roles).await?;
    // A role's name becomes a file name.
    roles.retain(|name| role::is_valid_name(name));
    let verified = session.remote.verified_files();
    check_root_chain(&verified)?;
    let mut files = verified.0;
    let is_numbered_root = |name: &str| {
        name.strip_suffix(".root")
            .is_some_and(|version| version.parse::<u64>().is_ok())
    };
    files.retain(|name, _| {
        roles.contains(name) || is_numbered_root(name) || role::delegator_of(name) == role::ROOT
    });
    let policy = TargetsDocument::parse(role::TARGETS, &files[role::TARGETS])?.policy_file();
    let write = || {
        let (metadata, targets) = (directory.join("metadata"), directory.join("targets"));
        [directory, metadata.as_path(), targets.as_path()]
            .into_iter()
            .try_for_each(std::fs::create_dir)?;
        for (name, content) in &files {
            std::fs::write(metadata.join(format!("{name}.json")), content)?;
        }
        std::fs::write(targets.join(path::POLICY), policy.unwrap_or_default())
    };
    write().or_error(
        Code::Unwritable,
        directory.display(),
        "specify a directory that does not exist yet",
    )?;
    let path = directory.display().to_string();
    app.show(|| format!("{path}\n"), || ExportedRepository { path: &path })
}

/// The content of `/etc/bulkhead/trust`.
#[derive(Serialize)]
struct HostTrustFile {
    minimum_level: &'static str,
    /// The signed TUF root metadata, which is JSON text.
    root: String,
}

/// Prints the content for `/etc/bulkhead/trust`, which pins the current TUF root and trust level on a host.
pub(super) async fn print_host_file(app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let session = SigningSession::open(&app.client()?).await?;
    let root = session.require_key_holders()?;
    if !session.remote.pin().is_confirmed() {
        app.print_stderr("warning: this machine has taken the trust root from the managers; compare it with that of a key holder");
    }
    let file = HostTrustFile {
        minimum_level: session.policy().level.name(),
        root: String::from_utf8_lossy(root).into_owned(),
    };
    app.show(|| json_line(&to_value(&file)), || &file)
}

/// Confirms the cluster's TUF root on this machine, with the output of [`print_host_file`] from another one.
pub(super) async fn import_host_file(app: &mut CliInvocation<'_>, path: &Path) -> Result<(), CliError> {
    // The file holds the root as a JSON string.
    let content = input::read_required(path, 2 * limits::MAX_TRUST_METADATA_BYTES)?;
    let help = "use the output of 'bulkhead trust pin' on the machine of a key holder";
    let file = HostTrustPin::parse(&String::from_utf8_lossy(&content));
    let file = file.or_error(Code::Unreadable, path.display(), help)?;
    let Some(root) = file.root else {
        return Err(CliError::new(
            Code::Unreadable,
            path.display().to_string(),
            "the file has no root",
            help,
        ));
    };
    let (client, root) = (app.client()?, Bytes::from(root));
    Box::pin(RemoteTufRepository::confirm_root(&client, &root)).await?;
    app.info("the trust root is confirmed, so the keys of this machine may sign");
    Ok(())
}
