//! The images, service definitions and TUF repository that a malicious manager serves.

use std::collections::BTreeMap;

use bulkhead_oci::{ContentDescriptor, HOST_ARCHITECTURE, OciManifest, media_type};
use bulkhead_proto::wire::{
    AssignedSecret, ConfigReference, Image, ImageConfig, ImageLayer, ServiceSpec, TrustMetadataFile,
};
use bulkhead_proto::{ClusterId, Digest};
use bulkhead_trust::{
    ContentDigests, Ed25519Signer, ExpiryCheck, MetadataFiles, RepositoryEditor, RoleSigners, RollbackCheck,
    ServiceDefinition, SignedContent, Signer as _, Target, TrustError, TrustLevel, TrustPolicy,
    TrustedRepository, create_repository, path, publish, role,
};
use bytes::Bytes;

use crate::attack::fixture::now_ms;

/// The seed of the managers' TUF signing key, which the attacker has.
const MANAGER_SEED: [u8; 32] = [1; 32];
/// The seed of the TUF signing key of the cluster's owners. The attacker does not have this key.
const KEY_HOLDER_SEED: [u8; 32] = [2; 32];
/// The seed of a second owner's key, which is added and later removed. The attacker does not have it either.
const FORMER_HOLDER_SEED: [u8; 32] = [4; 32];
/// The seed of the signing key of one stack, which some attackers have.
const STACK_SEED: [u8; 32] = [5; 32];

/// An image with its blobs.
#[derive(Clone)]
pub(super) struct TestImage {
    pub(super) message: Image,
    /// The content of each blob, by its digest.
    pub(super) blobs: BTreeMap<Vec<u8>, Bytes>,
    manifest: Target,
}

impl TestImage {
    /// Builds an image that runs `/probe sleep`. Images with different `number`s have different ids and layers.
    pub(super) fn new(number: u8, name: &str, probe: &[u8]) -> anyhow::Result<Self> {
        let mut header = tar::Header::new_gnu();
        header.set_size(probe.len() as u64);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(number.into());
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header, "probe", probe)?;
        let layer = archive.into_inner()?;
        let layer_digest = Digest::of(&layer);
        let entrypoint = vec!["/probe".to_owned(), "sleep".to_owned()];
        let config = serde_json::to_vec(&serde_json::json!({
            "architecture": HOST_ARCHITECTURE,
            "os": "linux",
            "config": { "Entrypoint": entrypoint, "User": "1000:1000" },
            "rootfs": { "type": "layers", "diff_ids": [layer_digest.to_string()] },
        }))?;
        let layers = vec![ContentDescriptor::for_content(media_type::LAYER, &layer)];
        let manifest = OciManifest::new(
            ContentDescriptor::for_content(media_type::CONFIG, &config),
            layers,
        );
        let manifest = manifest.to_json().as_bytes().to_vec();
        let digest = |blob: &[u8]| Digest::of(blob).as_bytes().to_vec();
        let message = Image {
            id: vec![number; 16],
            name: name.to_owned(),
            manifest_digest: digest(&manifest),
            manifest_size: manifest.len() as u64,
            layers: vec![ImageLayer {
                digest: digest(&layer),
                size: layer.len() as u64,
                media_type: media_type::LAYER.to_owned(),
                diff_id: digest(&layer),
            }],
            config: Some(ImageConfig {
                entrypoint,
                ..ImageConfig::default()
            }),
            ..Image::default()
        };
        Ok(Self {
            message,
            manifest: Target::of(&manifest),
            blobs: [layer, config, manifest]
                .map(|blob| (digest(&blob), Bytes::from(blob)))
                .into(),
        })
    }
}

/// Returns the config that every service mounts, with its signed content.
pub(super) fn config() -> AssignedSecret {
    AssignedSecret {
        id: vec![5; 16],
        name: "settings".into(),
        value: b"signed settings".to_vec(),
    }
}

/// Returns the spec of a service that runs `image`, and the service definition (the signed form of that
/// spec).
pub(super) fn signed_service(name: &str, image: &TestImage) -> (ServiceSpec, ServiceDefinition) {
    let config = config();
    let content = ContentDigests {
        files: None,
        configs: vec![Digest::of(&config.value)],
    };
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        image_id: image.message.id.clone(),
        image_name: image.message.name.clone(),
        image_digest: image.message.manifest_digest.clone(),
        configs: vec![ConfigReference {
            config_id: config.id.clone(),
            name: config.name.clone(),
            path: "/settings".into(),
            ..ConfigReference::default()
        }],
        ..ServiceSpec::default()
    };
    let definition = ServiceDefinition::new(&spec, content, [0; 16]);
    spec.definition = definition.as_bytes().to_vec();
    (spec, definition)
}

/// Returns a TUF root that has no key in common with a [`AttackTufRepository`].
pub(super) fn unrelated_root() -> anyhow::Result<String> {
    let files = create_repository(&Ed25519Signer::from_seed(&[3; 32]), now_ms())?;
    Ok(String::from_utf8(files.0[&MetadataFiles::root_name(1)].to_vec())?)
}

/// A TUF repository that requires signatures for both images and service specs (the trust level `services`).
#[derive(Clone)]
pub(super) struct AttackTufRepository {
    pub(super) files: MetadataFiles,
    /// The metadata files from before `trust init`, when the managers' key signed every TUF role.
    first_files: MetadataFiles,
    /// The time of the latest change.
    changed_at_ms: i64,
}

impl AttackTufRepository {
    /// Creates a TUF repository as a new cluster does, replaces the managers' key with the owners' key as
    /// `trust init` does, and signs `image`.
    pub(super) fn new(image: &TestImage, created_at_ms: i64) -> anyhow::Result<Self> {
        let files = create_repository(&Ed25519Signer::from_seed(&MANAGER_SEED), created_at_ms)?;
        let mut repository = Self {
            first_files: files.clone(),
            files,
            changed_at_ms: created_at_ms,
        };
        let holders = RoleSigners::any_of([Ed25519Signer::from_seed(&KEY_HOLDER_SEED).public_key().clone()]);
        repository.change(&[MANAGER_SEED, KEY_HOLDER_SEED], |editor| {
            editor.set_top_level_signers(role::ROOT, &holders)?;
            editor.set_top_level_signers(role::TARGETS, &holders)?;
            editor.delegate(role::CLUSTER, &holders, path::cluster_patterns())?;
            editor.set_policy(&services_policy())
        })?;
        repository.sign_image(KEY_HOLDER_SEED, image)?;
        Ok(repository)
    }

    /// Signs a service definition with the legitimate key of the cluster's owners.
    pub(super) fn sign_definition(&mut self, definition: &ServiceDefinition) -> anyhow::Result<()> {
        let add = |editor: &mut RepositoryEditor<'_>| {
            editor.add_target(role::CLUSTER, &definition.path(), definition.target())
        };
        self.change(&[KEY_HOLDER_SEED], add)
    }

    /// Has the owners delegate `stack` to a key of its own, and signs a target with that key.
    pub(super) fn sign_as_stack(&mut self, stack: &str, listed: &str, target: Target) -> anyhow::Result<()> {
        let name = role::for_stack(stack);
        let signers = RoleSigners::any_of([Ed25519Signer::from_seed(&STACK_SEED).public_key().clone()]);
        self.change(&[KEY_HOLDER_SEED, STACK_SEED], |editor| {
            editor.delegate(&name, &signers, path::stack_patterns(stack))
        })?;
        self.change(&[STACK_SEED], |editor| editor.add_target(&name, listed, target))
    }

    /// Revokes a service definition with the legitimate key of the cluster's owners.
    pub(super) fn revoke(&mut self, definition: &ServiceDefinition) -> anyhow::Result<()> {
        let policy = TrustPolicy {
            revoked: [definition.target().digest.to_string()].into(),
            ..services_policy()
        };
        self.change(&[KEY_HOLDER_SEED], |editor| editor.set_policy(&policy))
    }

    /// Signs a service definition as the owners do in another cluster, in which they use the same keys.
    pub(super) fn sign_in_other_cluster(&mut self, definition: &ServiceDefinition) -> anyhow::Result<()> {
        self.change(&[KEY_HOLDER_SEED], |editor| {
            editor.add_target(role::CLUSTER, &definition.path(), definition.target())?;
            editor.name_cluster(ClusterId::from_bytes([9; 16]))
        })
    }

    /// Adds a second owner, who revokes a service definition. Returns the repository from before the revocation,
    /// with the later root that removes that owner again.
    pub(super) fn revoke_as_former_holder(&mut self, definition: &ServiceDefinition) -> anyhow::Result<Self> {
        let set_holders = |repository: &mut Self, seeds: &[[u8; 32]]| {
            let keys = seeds
                .iter()
                .map(|seed| Ed25519Signer::from_seed(seed).public_key().clone());
            let holders = RoleSigners::any_of(keys);
            repository.change(&[KEY_HOLDER_SEED], |editor| {
                editor.set_top_level_signers(role::TARGETS, &holders)
            })
        };
        set_holders(self, &[KEY_HOLDER_SEED, FORMER_HOLDER_SEED])?;
        let mut before = self.clone();
        let policy = TrustPolicy {
            revoked: [definition.target().digest.to_string()].into(),
            ..services_policy()
        };
        self.change(&[FORMER_HOLDER_SEED], |editor| editor.set_policy(&policy))?;
        let mut later = self.clone();
        set_holders(&mut later, &[KEY_HOLDER_SEED])?;
        later.files.0.retain(|name, _| name.ends_with(".root"));
        before.files.0.extend(later.files.0);
        Ok(before)
    }

    /// Returns forged TUF metadata that lowers the trust level to `pinned` and allows `image`, signed with
    /// the managers' key. Its snapshot and timestamp are valid, because that key legitimately signs those two
    /// roles.
    pub(super) fn forged_by_managers(&self, image: &TestImage) -> anyhow::Result<Self> {
        let mut forged = Self {
            files: self.first_files.clone(),
            ..self.clone()
        };
        // No role may have a lower version than in the real repository, or the worker would only reject a rollback.
        for _ in 0..8 {
            forged.change(&[MANAGER_SEED], |editor| {
                editor.renew(role::CLUSTER)?;
                editor.set_policy(&TrustPolicy::default())
            })?;
        }
        forged.sign_image(MANAGER_SEED, image)?;
        Ok(forged)
    }

    /// Replaces the TUF metadata file that holds the trust policy with the same file of `other`.
    pub(super) fn copy_policy_from(&mut self, other: &Self) {
        self.files
            .0
            .insert(role::TARGETS.to_owned(), other.files.0[role::TARGETS].clone());
    }

    /// Returns all TUF metadata files, in the form in which a manager sends them to a worker that has just
    /// connected.
    pub(super) fn to_wire(&self) -> Vec<TrustMetadataFile> {
        let file = |(name, content): (&String, &Bytes)| TrustMetadataFile {
            name: name.clone(),
            content: content.to_vec(),
        };
        self.files.0.iter().map(file).collect()
    }

    fn sign_image(&mut self, seed: [u8; 32], image: &TestImage) -> anyhow::Result<()> {
        let path = SignedContent::of_image(&image.message)?.path;
        let target = image.manifest;
        self.change(&[seed], |editor| editor.add_target(role::CLUSTER, &path, target))
    }

    /// Applies an edit to the TUF repository and signs it with the keys of `seeds`. Then signs a new snapshot
    /// and timestamp with the managers' key.
    fn change(
        &mut self,
        seeds: &[[u8; 32]],
        edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> anyhow::Result<()> {
        self.changed_at_ms += 1_000;
        let root = self.files.0[&MetadataFiles::root_name(1)].clone();
        let mut verified = TrustedRepository::from_root(root, RollbackCheck::EveryRole)?;
        verified.refresh(&self.files, ExpiryCheck::Skip)?;
        let mut editor = RepositoryEditor::new(&mut verified, &self.files);
        edit(&mut editor)?;
        let mut change = editor.finish(self.changed_at_ms);
        let requirements = change.requirements(&mut verified, &self.files)?;
        for seed in seeds {
            change.sign(&requirements, &Ed25519Signer::from_seed(seed))?;
        }
        let managers = Ed25519Signer::from_seed(&MANAGER_SEED);
        let published = publish(&verified, &self.files, &change, &managers, self.changed_at_ms)?;
        self.files.0.extend(published.0);
        Ok(())
    }
}

fn services_policy() -> TrustPolicy {
    TrustPolicy {
        level: TrustLevel::Services,
        ..TrustPolicy::default()
    }
}
