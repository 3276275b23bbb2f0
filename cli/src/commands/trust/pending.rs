//! `trust approve`, `trust reject` and `trust import`: complete the changes that need the signatures of several people.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use bulkhead_client::connection::removal;
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::input::{self, parent_directory};
use bulkhead_client::trust::keys::{SigningBasis, SigningKeys};
use bulkhead_client::trust::remote::change_of;
use bulkhead_client::trust::review::{SigningReviewScope, TargetNotes, describe, version_of};
use bulkhead_client::trust::{SigningSession, no_key};
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::limits;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::PendingTrustChange;
use bulkhead_trust::{
    ChangedMetadataFile, ExpiryCheck, MetadataChange, MetadataFiles, RollbackCheck, TrustedRepository, role,
};
use bytes::Bytes;
use clap::Args;
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use crate::app::CliInvocation;
use crate::error::{CliError, Code};
use crate::output::new_file::{create_private, unwritable};
use crate::output::{lines, text};
use crate::resource;

const MAX_CHANGE_FILE_BYTES: usize = 64 << 20;

/// Flags of `trust approve`.
#[derive(Debug, Args)]
pub(super) struct TrustApproveArgs {
    /// ID of the change, from 'trust status'
    #[arg(required_unless_present = "file")]
    change: Option<String>,
    /// Do not sign; write the change to a new file for an offline machine
    #[arg(short, long, value_name = "FILE", requires = "change")]
    output: Option<PathBuf>,
    /// Sign the change in a file from --output, without a connection. 'trust import' then publishes the signature
    #[arg(long, value_name = "FILE", conflicts_with = "change")]
    file: Option<PathBuf>,
}

/// Flags of `trust import`.
#[derive(Debug, Args)]
pub(super) struct TrustImportArgs {
    /// A file that 'trust approve --file' has signed, or with --role a TUF metadata file
    file: PathBuf,
    /// The TUF role of the metadata file. If a pending change creates that role, the change is published too
    #[arg(long, value_parser = super::role_name)]
    role: Option<String>,
}

/// The file with which an offline machine signs a change to the TUF metadata. It holds the change, and the
/// current metadata to compare it with.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct OfflineSigningRequest {
    id: String,
    /// For each changed TUF role, the version that the change is based on and the new metadata.
    changed: BTreeMap<String, (u64, String)>,
    current: BTreeMap<String, String>,
    /// The service definitions that the change signs, in base64.
    definitions: Vec<String>,
}

impl OfflineSigningRequest {
    fn read(path: &Path) -> Result<Self, CliError> {
        let file = serde_json::from_slice(&input::read_required(path, MAX_CHANGE_FILE_BYTES)?);
        let help =
            "use a file from 'bulkhead trust approve ID --output FILE'; import TUF metadata with --role";
        file.or_error(Code::Unreadable, path.display(), help)
    }

    fn change(&self) -> MetadataChange {
        let file = |(name, (base_version, content)): (&String, &(u64, String))| {
            let (base_version, content) = (*base_version, Bytes::from(content.clone()));
            (
                name.clone(),
                ChangedMetadataFile {
                    content,
                    base_version,
                },
            )
        };
        MetadataChange::of(self.changed.iter().map(file).collect())
    }

    fn set_change(&mut self, change: &MetadataChange) {
        let file = |(name, file): (&String, &ChangedMetadataFile)| {
            (name.clone(), (file.base_version, json_text(&file.content)))
        };
        self.changed = change.files.iter().map(file).collect();
    }

    fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).expect("strings and numbers can be serialized")
    }
}

fn json_text(file: &[u8]) -> String {
    String::from_utf8_lossy(file).into_owned()
}

pub(super) async fn approve(app: &mut CliInvocation<'_>, args: TrustApproveArgs) -> Result<(), CliError> {
    if let Some(path) = &args.file {
        return approve_offline(app, path);
    }
    let mut session = SigningSession::open(&app.client()?).await?;
    let pending: PendingTrustChange = session
        .remote
        .connection
        .get(&args.change.unwrap_or_default())
        .await?;
    let change = change_of(&pending);
    session.notes.add_received_definitions(&pending.definitions);
    let Some(path) = &args.output else {
        return session
            .sign_and_send(app, &pending.id, change, &pending.description)
            .await
            .map(drop);
    };
    session.review(&change).await?; // fetches the roles that the change replaces
    // An offline machine cannot check this, because it knows neither the root, the current versions nor, perhaps, the time.
    session.check_signable(&change).await?;
    let current = session.remote.verified_files().0.into_iter();
    let mut file = OfflineSigningRequest {
        id: text::id(&pending.id),
        changed: BTreeMap::new(),
        current: current
            .map(|(name, content)| (name, json_text(&content)))
            .collect(),
        definitions: pending
            .definitions
            .iter()
            .map(|bytes| BASE64.encode(bytes))
            .collect(),
    };
    file.set_change(&change);
    create_private(path)?
        .write_all(&file.to_bytes())
        .map_err(|error| unwritable(path, &error))?;
    app.info(&format!(
        "on the offline machine, run 'bulkhead trust approve --file {}'",
        path.display()
    ));
    Ok(())
}

/// Signs a TUF metadata change that is stored in a file, without contacting the cluster. The file's copy of
/// the current metadata is untrusted, so the prompt lists everything that the signature covers, and not only
/// the difference.
fn approve_offline(app: &mut CliInvocation<'_>, path: &Path) -> Result<(), CliError> {
    let mut file = OfflineSigningRequest::read(path)?;
    let current = file
        .current
        .iter()
        .map(|(name, content)| (name.clone(), Bytes::from(content.clone())));
    let current = MetadataFiles(current.collect());
    let root = current.0.get(role::ROOT).cloned().unwrap_or_default();
    let mut repository = TrustedRepository::from_root(root, RollbackCheck::EveryRole)?;
    repository.refresh(&current, ExpiryCheck::Skip)?;
    let mut change = file.change();
    let requirements = change.requirements(&mut repository, &current)?;
    let mut keys = SigningKeys::load(&app.environment.client_config())?;
    if keys.select(&requirements).is_empty() {
        return Err(no_key(&requirements, None));
    }
    let definitions = file
        .definitions
        .iter()
        .filter_map(|text| BASE64.decode(text.as_bytes()).ok());
    let mut notes = TargetNotes::default();
    notes.add_received_definitions(&Vec::from_iter(definitions));
    let review = describe(
        &change,
        &requirements,
        &mut repository,
        &current,
        SigningReviewScope::Everything,
        &notes,
    )?;
    app.print_stderr(lines(&review).trim_end());
    app.confirm("Sign this change?")?;
    keys.sign(SigningBasis::FullReview, &mut change, &requirements, app)?;
    file.set_change(&change);
    let replace = || {
        let mut new = tempfile::NamedTempFile::new_in(parent_directory(path))?;
        new.write_all(&file.to_bytes())?;
        new.as_file().sync_all()?;
        new.persist(path).map(drop).map_err(|error| error.error)
    };
    replace().map_err(|error| unwritable(path, &error))?;
    app.info(&format!(
        "on a connected machine, run 'bulkhead trust import {}'",
        path.display()
    ));
    Ok(())
}

pub(super) async fn reject(app: &mut CliInvocation<'_>, change: &str) -> Result<(), CliError> {
    resource::rm(app, PendingTrustChange::ABOUT, &[change.to_owned()], false).await
}

pub(super) async fn import(app: &mut CliInvocation<'_>, args: TrustImportArgs) -> Result<(), CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    let Some(name) = args.role else {
        let file = OfflineSigningRequest::read(&args.file)?;
        let id = base32_lower().decode(file.id.as_bytes());
        let id = id.or_error(Code::Unreadable, args.file.display(), "export the change again")?;
        return session
            .send(app, &id, &file.change(), "signed offline")
            .await
            .map(drop);
    };
    let content = Bytes::from(input::read_required(
        &args.file,
        limits::MAX_TRUST_METADATA_BYTES,
    )?);
    let exists = session.roles()?.iter().any(|(role, _)| *role == name);
    let all: Vec<PendingTrustChange> = session.remote.connection.all().await?;
    let creation = all
        .iter()
        .find(|pending| !exists && pending.files.iter().any(|file| file.role == name));
    let mut change = creation.map(change_of).unwrap_or_default();
    // A foreign tool does not say which version it edited. The managers still require a higher version than the current one.
    let base_version = version_of(&content).saturating_sub(1);
    change.files.insert(
        name.clone(),
        ChangedMetadataFile {
            content,
            base_version,
        },
    );
    let (_, review) = session.review(&change).await?;
    app.print_stderr(lines(&review).trim_end());
    session
        .send(app, &text::new_id(), &change, &format!("import {name}"))
        .await?;
    if let Some(replaced) = creation {
        let request = removal(PendingTrustChange::KIND, &replaced.id);
        match session.remote.connection.remove("pending change", request).await {
            Err(error) if error.code() != Code::NotFound => return Err(error),
            _ => {} // the managers also drop a change that has become outdated
        }
    }
    Ok(())
}
