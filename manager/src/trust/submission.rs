//! Decides whether a user's change to the TUF repository is published, stored until it has enough signatures,
//! or rejected.

use std::collections::BTreeSet;

use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::text::is_printable;
use bulkhead_proto::wire::{ChangeTrustRequest, ChangedTrustFile, PendingTrustChange};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use bulkhead_trust::{
    ChangedMetadataFile, MetadataChange, RepositoryEditor, ServiceDefinition, SignatureRequirement,
    TargetsDocument, TrustError, TrustedRepository, role,
};
use bytes::Bytes;
use tonic::Status;

use super::{ManagerSigningKeys, StoredTufMetadata, check_may_change_role, current_file, trust_error_status};
use crate::plan::AtomicChangeSet;

/// Maximum number of metadata files in one change to the TUF repository. A role with two levels of hash bins
/// has 273 files.
const MAX_FILES: usize = 512;
/// Maximum size of a TUF metadata file from a user who is not an admin. A role is split into several files
/// well before it reaches this size.
const MAX_DEPLOYER_FILE_BYTES: usize = 128 << 10;
/// Maximum number of pending changes for each TUF role that a deployer may change. The same limit applies to
/// all changes that need an admin.
const MAX_PENDING_CHANGES: usize = 8;

/// The decision about a change to the TUF repository that a user has submitted.
#[derive(Debug)]
pub(crate) struct TrustChangeDecision {
    /// The transaction to commit. It is empty if the request is a retry.
    pub(crate) step: AtomicChangeSet,
    /// Whether the change has all required signatures and is published. Otherwise it is stored as pending.
    pub(crate) is_published: bool,
}

/// Decides whether to publish, store or reject the change to the TUF repository in `request`. `repository`
/// must have been loaded from `state`.
pub(crate) fn decide(
    state: &State,
    repository: &mut TrustedRepository,
    keys: &ManagerSigningKeys,
    access: &UserAccess,
    request: &ChangeTrustRequest,
    now_ms: i64,
) -> Result<TrustChangeDecision, Status> {
    check_request(access, request)?;
    let reject = |error: TrustError| trust_error_status(&error);
    let source = StoredTufMetadata(state);
    let mut change = from_wire(&request.files);
    let earlier_roots = request.earlier_roots.iter();
    change.earlier_roots = earlier_roots.map(|root| Bytes::copy_from_slice(root)).collect();
    if is_published(state, &change) {
        return Ok(TrustChangeDecision {
            step: AtomicChangeSet::default(),
            is_published: true,
        });
    }
    if let Some(role) = outdated_role(state, repository, &change) {
        return Err(reject(TrustError::Conflict { role }));
    }
    let pending = state.by_id::<PendingTrustChange>(&request.change_id);
    if let Some(pending) = pending {
        let mut merged = from_wire(&pending.files);
        if !merged.has_same_documents(&change) {
            let hint = "`bulkhead trust approve` signs a pending change as it is";
            return Err(Code::Conflict.to_status("another pending change has this id", hint));
        }
        let requirements = change.requirements(repository, &source).map_err(reject)?;
        merged.copy_signatures(&change, &requirements).map_err(reject)?;
        change = merged;
    }
    // A pending change never holds the managers' signatures, because a reader could publish them elsewhere.
    let mut cosigned = change.clone();
    if access.allows(Permission::Admin, "") {
        cosign(state, repository, keys, &mut cosigned).map_err(reject)?;
    }
    let requirements = cosigned.requirements(repository, &source).map_err(reject)?;
    let is_published = requirements.iter().all(SignatureRequirement::is_met);
    let step = if is_published {
        let mut step = keys
            .publish(state, repository, &cosigned, now_ms)
            .map_err(reject)?;
        if let Some(pending) = pending {
            step.delete(pending);
        }
        step
    } else if !request.earlier_roots.is_empty() {
        return Err(Code::TrustChangeRejected.to_status(
            "a change with several roots cannot wait for more signatures",
            "run `bulkhead trust renew` with enough keys; `--signing-key FILE` adds one",
        ));
    } else {
        store_pending(state, pending, request, &change)?
    };
    Ok(TrustChangeDecision { step, is_published })
}

fn check_request(access: &UserAccess, request: &ChangeTrustRequest) -> Result<(), Status> {
    let invalid = |why: &str| Code::Invalid.to_status(why, "use a client of the same version as the cluster");
    let roles: BTreeSet<&str> = request.files.iter().map(|file| file.role.as_str()).collect();
    if roles.len() != request.files.len() || !(1..=MAX_FILES).contains(&roles.len()) {
        return Err(invalid(&format!(
            "a change to the trust metadata must have 1 to {MAX_FILES} files, each for a different role"
        )));
    }
    let max_earlier_roots = if roles.contains(role::ROOT) {
        limits::MAX_TRUST_ROOT_VERSIONS
    } else {
        0
    };
    if request.earlier_roots.len() > max_earlier_roots {
        return Err(invalid(
            "the change has too many earlier roots, or no root that follows them",
        ));
    }
    if request.description.chars().count() > limits::MAX_REASON_CHARS || !is_printable(&request.description) {
        return Err(invalid(
            "the description of the change is too long, or has control characters",
        ));
    }
    let (definitions, limit) = (&request.definitions, limits::MAX_TRUST_CHANGE_DEFINITIONS_BYTES);
    if definitions.iter().map(Vec::len).sum::<usize>() > limit
        || definitions
            .iter()
            .any(|bytes| ServiceDefinition::parse(bytes).is_err())
    {
        return Err(invalid(&format!(
            "the service definitions of the change are malformed, or larger than {limit} bytes in total"
        )));
    }
    for ChangedTrustFile {
        role: name, content, ..
    } in &request.files
    {
        if !role::is_valid_name(name) || matches!(name.as_str(), role::SNAPSHOT | role::TIMESTAMP) {
            return Err(invalid("the change contains a TUF role with an invalid name"));
        }
        check_may_change_role(access, name)?;
        let is_admin = access.allows(Permission::Admin, "");
        let max_bytes = if is_admin {
            limits::MAX_TRUST_METADATA_BYTES
        } else {
            MAX_DEPLOYER_FILE_BYTES
        };
        // A role never leaves the snapshot, so a deployer may use only a fixed set of names.
        let max_depth = if role::stack_of(name).is_some() { 1 } else { 2 };
        let bins: Vec<&str> = name.split('.').skip(1).collect();
        let is_hex_digit = |bin: &&str| bin.len() == 1 && bin.bytes().all(|byte| byte.is_ascii_hexdigit());
        if content.len() > max_bytes
            || !(is_admin || (bins.len() <= max_depth && bins.iter().all(is_hex_digit)))
        {
            return Err(Code::OverLimit.to_status(
                format!("the metadata of TUF role {name} is larger than {max_bytes} bytes, or has more hash bins than allowed"),
                "remove the entries of images and services that no longer exist",
            ));
        }
    }
    Ok(())
}

/// Adds the managers' signatures to an admin's change to the TUF repository. While the managers hold the TUF
/// root key, they sign any such change, which is how the root is handed over to offline keys. After that,
/// they sign only changes that allow nothing new to run, so that a stolen admin credential is not enough.
fn cosign(
    state: &State,
    repository: &mut TrustedRepository,
    keys: &ManagerSigningKeys,
    change: &mut MetadataChange,
) -> Result<(), TrustError> {
    let source = StoredTufMetadata(state);
    let holds_root = keys.can_sign(&repository.role_status(role::ROOT, &source)?.signers);
    let mut approved = Vec::new();
    for requirement in change.requirements(repository, &source)? {
        let name = &requirement.role;
        let is_asked = requirement.signers.keys.iter().any(|key| keys.contains(key));
        if is_asked && (holds_root || allows_nothing_new(state, repository, keys, name, &change.files[name])?)
        {
            approved.push(requirement);
        }
    }
    keys.sign(change, &approved)
}

/// Returns whether new metadata of a delegated TUF role adds no targets and delegates only to the managers'
/// keys. Targets in the role's hash bins count as already present.
fn allows_nothing_new(
    state: &State,
    repository: &mut TrustedRepository,
    keys: &ManagerSigningKeys,
    name: &str,
    file: &ChangedMetadataFile,
) -> Result<bool, TrustError> {
    if role::delegator_of(name) == role::ROOT {
        return Ok(false);
    }
    let document = TargetsDocument::parse(name, &file.content)?;
    let delegations = document.delegations();
    if !delegations
        .iter()
        .flat_map(|bin| &bin.signers.keys)
        .all(|key| keys.contains(key))
    {
        return Ok(false);
    }
    let (source, unsplit) = (StoredTufMetadata(state), role::without_hash_bin(name));
    let mut editor = RepositoryEditor::new(repository, &source);
    let mut listed = BTreeSet::new();
    if editor
        .document(role::TARGETS)?
        .delegations()
        .iter()
        .any(|delegation| delegation.role == unsplit)
    {
        for bin in editor.role_tree(unsplit)? {
            let current = editor.document(&bin)?;
            listed.extend(
                current
                    .targets()
                    .map(|(path, target)| (path.to_owned(), target.digest)),
            );
        }
    }
    let mut entries = document.targets();
    Ok(entries.all(|(path, target)| listed.contains(&(path.to_owned(), target.digest))))
}

fn store_pending(
    state: &State,
    pending: Option<&PendingTrustChange>,
    request: &ChangeTrustRequest,
    change: &MetadataChange,
) -> Result<AtomicChangeSet, Status> {
    let to_wire = |(role, file): (&String, &ChangedMetadataFile)| ChangedTrustFile {
        role: role.clone(),
        content: file.content.to_vec(),
        base_version: file.base_version,
    };
    let files: Vec<ChangedTrustFile> = change.files.iter().map(to_wire).collect();
    if let Some(pending) = pending {
        if pending.files == files {
            return Ok(AtomicChangeSet::default());
        }
        return Ok(AtomicChangeSet::editing(pending, |pending| pending.files = files));
    }
    let others = state.all::<PendingTrustChange>();
    if others
        .filter(|other| limiting_role(&other.files) == limiting_role(&files))
        .count()
        >= MAX_PENDING_CHANGES
    {
        return Err(Code::OverLimit.to_status(
            format!("{MAX_PENDING_CHANGES} changes to the trust metadata are already waiting for signatures, which is the limit"),
            "`bulkhead trust status` lists them; approve or remove one",
        ));
    }
    let mut step = AtomicChangeSet::default();
    step.create(PendingTrustChange {
        meta: None,
        id: request.change_id.clone(),
        files,
        description: request.description.clone(),
        definitions: request.definitions.clone(),
    });
    Ok(step)
}

/// Returns the TUF role whose limit on pending changes this change counts against, or `None` if the change
/// needs an admin. Admins have a separate limit, so that a deployer cannot block a revocation or the
/// replacement of its own key.
fn limiting_role(files: &[ChangedTrustFile]) -> Option<&str> {
    let mut roles = files.iter().map(|file| role::without_hash_bin(&file.role));
    let first = roles.clone().next();
    first.filter(|_| roles.all(|name| name == role::CLUSTER || role::stack_of(name).is_some()))
}

pub(super) fn from_wire(files: &[ChangedTrustFile]) -> MetadataChange {
    let entry = |file: &ChangedTrustFile| {
        let (content, base_version) = (Bytes::copy_from_slice(&file.content), file.base_version);
        (
            file.role.clone(),
            ChangedMetadataFile {
                content,
                base_version,
            },
        )
    };
    MetadataChange::of(files.iter().map(entry).collect())
}

/// Returns whether the TUF repository already contains the metadata in `change`.
fn is_published(state: &State, change: &MetadataChange) -> bool {
    let current = |role: &String| {
        let content = Bytes::copy_from_slice(&current_file(state, role)?.content);
        Some((
            role.clone(),
            ChangedMetadataFile {
                content,
                base_version: 0,
            },
        ))
    };
    change.has_same_documents(&MetadataChange::of(
        change.files.keys().filter_map(current).collect(),
    ))
}

/// Returns a TUF role in `change` whose metadata has been updated since the change was prepared, if there is
/// one.
pub(super) fn outdated_role(
    state: &State,
    repository: &mut TrustedRepository,
    change: &MetadataChange,
) -> Option<String> {
    let outdated = change.files.iter().find(|(role, file)| {
        // A new role has no status.
        let current = repository.role_status(role, &StoredTufMetadata(state));
        current.is_ok_and(|current| current.version > file.base_version)
    });
    outdated.map(|(role, _)| role.clone())
}
