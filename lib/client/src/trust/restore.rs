//! Brings the TUF repository of a restored cluster up to the metadata that this machine has pinned.
//!
//! Workers reject metadata that is older than what they have seen, so the newer files must be published again.

use std::collections::BTreeMap;

use bulkhead_trust::{
    ChangedMetadataFile, ExpiryCheck, MetadataChange, MetadataFiles, PublicKey, RepositoryEditor,
    RoleSigners, RollbackCheck, RootDocument, TargetsDocument, TrustError, TrustedRepository, role,
};
use bytes::Bytes;

use super::keys::{SigningBasis, SigningKeys};
use super::pin::PinnedTrustMetadata;
use super::remote::{RemoteTufRepository, fetch, load_pin, send};
use super::review::{SigningReviewScope, TargetNotes, describe, version_of};
use super::session::show_review;
use super::{SigningSession, no_key};
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code};
use crate::{Client, Frontend, text};

const DESCRIPTION: &str = "restore the metadata that is newer than the backup";

/// The latest verified file of each role, and each root as `VERSION.root`.
type PinnedFiles = BTreeMap<String, Bytes>;
/// The version of each role in the restored cluster, or 0 if it lacks the role.
type RestoredVersions = BTreeMap<String, u64>;

impl SigningSession {
    /// Publishes the metadata of which this machine has a newer version than a restored cluster, and starts a session.
    /// The rollback check skips only the snapshot and the timestamp.
    ///
    /// If the managers' key was replaced after the backup, also signs a root with the key that they have now.
    pub async fn open_after_restore(
        client: &Client,
        frontend: &mut dyn Frontend,
    ) -> Result<Self, ClientError> {
        let mut connection = client.connection.clone();
        let mut pin = load_pin(client, &mut connection).await?;
        Box::pin(publish_newer_files(client, frontend, &mut connection, &mut pin)).await?;
        let remote = Box::pin(RemoteTufRepository::open_with(connection, pin)).await?;
        Self::new(remote, client.config.clone())
    }

    /// Like [`Self::open_after_restore`], but starts no session, and does nothing unless this machine has a confirmed root of
    /// key holders. Returns whether it has published anything.
    pub async fn publish_after_restore(
        client: &Client,
        frontend: &mut dyn Frontend,
    ) -> Result<bool, ClientError> {
        let mut connection = client.connection.clone();
        let mut pin = load_pin(client, &mut connection).await?;
        // A manager that was removed after the backup may have signed any other root.
        if !pin.has_key_holders() || !pin.is_confirmed() {
            return Ok(false);
        }
        Box::pin(publish_newer_files(client, frontend, &mut connection, &mut pin)).await
    }
}

/// Publishes the pinned files that are newer than the cluster's, and returns whether there were any.
async fn publish_newer_files(
    client: &Client,
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    pin: &mut PinnedTrustMetadata,
) -> Result<bool, ClientError> {
    let (files, managers) = fetch(connection, 0, Vec::new()).await?;
    let has_root = |version: &u64| files.0.contains_key(&MetadataFiles::root_name(*version));
    let root_version = (1..).take_while(has_root).last().unwrap_or(0);
    let mut restored = RestoredVersions::from([(role::ROOT.to_owned(), root_version)]);
    for name in pin
        .roles()
        .into_keys()
        .filter(|name| is_in_use(pin.files(), name))
    {
        let (files, _) = fetch(connection, u64::MAX, vec![name.clone()]).await?;
        let version = files.0.get(&name).map_or(0, |file| version_of(file));
        restored.insert(name, version);
    }
    let mut change = newer_files(pin.files(), &restored);
    let mut sent = Ok(None);
    if !change.files.is_empty() {
        sent = send(connection, &text::new_id(), &change, DESCRIPTION, Vec::new()).await;
    }
    let is_key_replaced = timestamp_signers(pin.root())
        != timestamp_signers(files.0.get(&MetadataFiles::root_name(root_version)));
    if is_key_replaced
        && sent
            .as_ref()
            .is_err_and(|error| error.code() == Code::TrustChangeRejected)
    {
        let key = PublicKey::from_ed25519(&managers.key)?;
        let rotation = sign_rotation(client, frontend, pin, key)?;
        add_rotation(&mut change, rotation, &restored);
        sent = send(connection, &text::new_id(), &change, DESCRIPTION, Vec::new()).await;
    }
    sent?;
    pin.forget_snapshot()?;
    Ok(!change.files.is_empty())
}

/// Returns whether `name` is the role `targets`, or a role that the pinned metadata still delegates to.
fn is_in_use(pinned: &PinnedFiles, name: &str) -> bool {
    let delegator = role::delegator_of(name);
    if delegator == role::ROOT {
        return name == role::TARGETS;
    }
    let document = pinned
        .get(delegator)
        .and_then(|file| TargetsDocument::parse(delegator, file).ok());
    let delegations = document
        .map(|document| document.delegations())
        .unwrap_or_default();
    delegations.iter().any(|delegation| delegation.role == name) && is_in_use(pinned, delegator)
}

fn timestamp_signers(root: Option<&Bytes>) -> Option<RoleSigners> {
    RootDocument::parse(root?).ok()?.signers(role::TIMESTAMP)
}

/// Returns the change that publishes the pinned files which are newer than the restored ones.
fn newer_files(pinned: &PinnedFiles, restored: &RestoredVersions) -> MetadataChange {
    let mut change = MetadataChange::default();
    for (name, &restored_version) in restored {
        let Some(content) = pinned
            .get(name)
            .filter(|file| version_of(file) > restored_version)
        else {
            continue;
        };
        let mut base_version = restored_version;
        if name == role::ROOT {
            base_version = version_of(content) - 1;
            let names = (restored_version + 1..=base_version).map(MetadataFiles::root_name);
            change.earlier_roots = names.filter_map(|name| pinned.get(&name).cloned()).collect();
        }
        let file = ChangedMetadataFile {
            content: content.clone(),
            base_version,
        };
        change.files.insert(name.clone(), file);
    }
    change
}

/// Returns the change to the pinned metadata that gives the managers' roles to `key`, after the user has confirmed and
/// signed it.
fn sign_rotation(
    client: &Client,
    frontend: &mut dyn Frontend,
    pin: &PinnedTrustMetadata,
    key: PublicKey,
) -> Result<MetadataChange, ClientError> {
    let mut repository = TrustedRepository::from_accepted_files(pin.roles(), RollbackCheck::EveryRole)?;
    let source = repository.as_source();
    repository.refresh(&source, ExpiryCheck::Skip)?;
    let mut change = prepare_rotation(&mut repository, &source, &key)?;
    let requirements = change.requirements(&mut repository, &source)?;
    let mut keys = SigningKeys::load(&client.config)?;
    if keys.select(&requirements).is_empty() {
        return Err(no_key(&requirements, Some(&key)));
    }
    // The managers sign the empty role `publishers`, which this machine need not have seen.
    let mut reviewed = change.clone();
    reviewed.files.remove(role::PUBLISHERS);
    let (scope, notes) = (SigningReviewScope::Differences, TargetNotes::default());
    let review = describe(&reviewed, &requirements, &mut repository, &source, scope, &notes)?;
    show_review(frontend, &review);
    frontend.confirm("The backup lacks the managers' signing key. Sign the key that they have now?")?;
    let pinned = MetadataFiles(pin.files().clone());
    keys.sign(
        SigningBasis::Pinned(pin, &pinned),
        &mut change,
        &requirements,
        frontend,
    )?;
    Ok(change)
}

fn prepare_rotation(
    repository: &mut TrustedRepository,
    source: &MetadataFiles,
    key: &PublicKey,
) -> Result<MetadataChange, TrustError> {
    let managers = RoleSigners::any_of([key.clone()]);
    let mut editor = RepositoryEditor::new(repository, source);
    editor.set_top_level_signers(role::SNAPSHOT, &managers)?;
    editor.set_top_level_signers(role::TIMESTAMP, &managers)?;
    let mut delegations = editor.document(role::TARGETS)?.delegations().into_iter();
    if let Some(publishers) = delegations.find(|delegation| delegation.role == role::PUBLISHERS) {
        // The leader lists the images in use again.
        editor.remove_delegation(role::PUBLISHERS)?;
        editor.delegate(role::PUBLISHERS, &managers, publishers.paths)?;
    }
    Ok(editor.finish(text::now_ms()))
}

/// Adds `rotation`, which follows the pinned metadata, to the `change` that publishes that metadata.
fn add_rotation(change: &mut MetadataChange, rotation: MetadataChange, restored: &RestoredVersions) {
    let pinned_root = change.files.remove(role::ROOT);
    change.earlier_roots.extend(pinned_root.map(|root| root.content));
    change
        .files
        .retain(|name, _| role::without_hash_bin(name) != role::PUBLISHERS);
    for (name, mut file) in rotation.files {
        match (name.as_str(), restored.get(&name)) {
            (role::ROOT, _) => {}
            (_, Some(&version)) => file.base_version = version,
            // The restored leader may have signed this role since, so any version may precede it.
            (_, None) => file.base_version = version_of(&file.content).saturating_sub(1),
        }
        change.files.insert(name, file);
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_trust::testing::{TestRepository, signer};
    use bulkhead_trust::{Signer as _, path};

    use super::*;

    fn apply(
        repository: &mut TestRepository,
        change: &MetadataChange,
        managers: u8,
    ) -> Result<(), TrustError> {
        repository.now_ms = text::now_ms();
        repository.publish_with(managers, change)
    }

    /// Test key 0 is the managers' first key, which also signs as the key holder. Key 1 is their key after the backup.
    #[test]
    fn pinned_metadata_is_republished_although_the_backup_lacks_the_managers_key() {
        let backup = TestRepository::created_at(text::now_ms() - 60_000);
        let mut later = backup.clone();
        later.now_ms += 30_000;
        let lost = RoleSigners::any_of([signer(1).public_key().clone()]);
        let patterns = path::repository_patterns("acme/*").expect("a pattern");
        let rotated = later.prepare(&[0, 1], |editor| {
            editor.set_top_level_signers(role::SNAPSHOT, &lost)?;
            editor.set_top_level_signers(role::TIMESTAMP, &lost)?;
            editor.delegate(role::PUBLISHERS, &lost, patterns)
        });
        apply(&mut later, &rotated, 1).expect("published");

        let mut pinned = later.files.0.clone();
        pinned.insert(role::ROOT.to_owned(), later.files.0["2.root"].clone());
        pinned.insert("stack-removed".to_owned(), later.files.0[role::CLUSTER].clone());
        let mut restored = RestoredVersions::from([(role::ROOT.to_owned(), 1)]);
        for name in pinned.keys().filter(|name| is_in_use(&pinned, name)) {
            restored.insert(
                name.clone(),
                backup.files.0.get(name).map_or(0, |file| version_of(file)),
            );
        }
        let mut change = newer_files(&pinned, &restored);
        assert_eq!(
            Vec::from_iter(change.files.keys()),
            ["publishers", "root", "targets"]
        );
        assert!(apply(&mut backup.clone(), &change, 0).is_err());

        let key = signer(0).public_key().clone();
        let mut rotation = prepare_rotation(&mut later.client(), &later.files, &key).expect("a valid edit");
        later.sign(&[0], &mut rotation);
        add_rotation(&mut change, rotation, &restored);
        let mut repaired = backup;
        apply(&mut repaired, &change, 0).expect("published");
        let mut worker = later.client();
        worker
            .refresh(&repaired.files, ExpiryCheck::Skip)
            .expect("accepted");
        assert_eq!(worker.root_version(), 3);
    }
}
