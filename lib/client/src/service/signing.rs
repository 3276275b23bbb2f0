//! Signs what a command is about to run: its images at the trust level `images`, and also its service definitions at the
//! level `services`.
//!
//! The client builds each definition itself. A digest that it cannot verify comes from a manager. The review says so, and
//! such a digest is signed only if a person confirms it.

mod configs;
mod shared_image;
mod stack_key;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bulkhead_oci::ImageReference;
use bulkhead_proto::wire::{
    Config, ConfigReference, DeployStackRequest, Image, Service, ServiceSpec, UpdateState,
};
use bulkhead_proto::{Digest, stack_name};
use bulkhead_trust::{
    ContentDigests, DefinitionSalt, ServiceDefinition, Target, TrustLevel, TrustPolicy, cosign, path,
};

use self::configs::{DefinitionVouchesFor, ReportedConfig};
use super::{apply, newest};
use crate::connection::{ApiConnection, Control};
use crate::error::{ClientError, Code, ResultExt as _};
use crate::image;
use crate::text;
use crate::trust::settings::VariableValues;
use crate::trust::uploads::{UploadName, UploadRecord};
use crate::trust::{DigestOrigin, SigningSession, TargetToSign, check_image_not_revoked, image_targets};
use crate::volume::signing::replication_target;
use crate::{Client, Frontend};

/// The digests of a service's image, uploaded files and configs that the client knows without trusting a
/// manager.
#[derive(Debug, Clone, Default)]
pub struct LocallyComputedDigests {
    /// The digest of the image, if this command has built it.
    pub built_image: Option<Digest>,
    /// The digest that a lock file has for the image.
    pub pinned_image: Option<Digest>,
    pub files: Option<Digest>,
    /// The digests of config values, by the name of the config.
    pub configs: BTreeMap<String, Digest>,
    /// For an update, the configs of the current spec with their signed digests. The user has added any other.
    pub(crate) current_configs: Option<Vec<(ConfigReference, Digest)>>,
}

impl LocallyComputedDigests {
    fn config(&self, reference: &ConfigReference) -> Option<Digest> {
        let mut current = self.current_configs.iter().flatten();
        let kept = current
            .find(|(kept, _)| kept == reference)
            .map(|(_, digest)| digest);
        kept.or_else(|| self.configs.get(&reference.name)).copied()
    }
}

/// Collects the images and service definitions that a deployment needs to have signed, and signs them all in
/// one TUF metadata change.
#[derive(Debug)]
pub struct ServiceDefinitionSigner {
    session: SigningSession,
    uploads: UploadRecord,
    targets: Vec<TargetToSign>,
}

/// What a signer has found out about the image of a service.
#[derive(Debug)]
struct ReviewedImage {
    image: Image,
    /// Whether a definition may have the image's digest without a person's review.
    is_verified: bool,
    /// The reason why the managers would deny the image, even after this signer's change.
    denial: Option<ClientError>,
}

impl ServiceDefinitionSigner {
    /// Returns a signer, or `None` if the cluster's trust level does not require users to sign anything.
    pub async fn open(client: &Client) -> Result<Option<Box<Self>>, ClientError> {
        let mut session = match Box::pin(SigningSession::open(client)).await {
            Err(error) if error.code() == Code::NotReady => return Ok(None),
            session => session?,
        };
        session.is_deployment = true;
        Ok((session.policy().level > TrustLevel::Pinned).then(|| {
            Box::new(Self {
                uploads: UploadRecord::of_cluster(&client.config.directory, session.remote.cluster()),
                session,
                targets: Vec::new(),
            })
        }))
    }

    /// Returns whether the cluster needs a signed definition for each service.
    pub fn signs_definitions(&self) -> bool {
        self.session.policy().level >= TrustLevel::Services
    }

    /// See [`SigningSession::check_reported_stack`].
    pub fn check_reported_stack(&mut self, stack: &str) -> Result<(), ClientError> {
        self.session.check_reported_stack(stack)
    }

    /// Pins `spec` to its image's digest. If the trust level requires signed specs, also attaches the service
    /// definition to sign. An unchanged service keeps the definition of its `current` spec.
    pub async fn prepare(
        &mut self,
        spec: &mut ServiceSpec,
        current: Option<&ServiceSpec>,
        known: &LocallyComputedDigests,
    ) -> Result<(), ClientError> {
        let mut image = None;
        if spec.backup.is_none() {
            image = Some(Box::pin(self.prepare_image(spec, current, known)).await?);
        }
        if !self.signs_definitions() {
            return Ok(());
        }
        Box::pin(self.prepare_definition(spec, current, known, image)).await
    }

    /// Pins `spec` to its image, and adds the image to the targets to sign unless someone else must sign it.
    async fn prepare_image(
        &mut self,
        spec: &mut ServiceSpec,
        current: Option<&ServiceSpec>,
        known: &LocallyComputedDigests,
    ) -> Result<ReviewedImage, ClientError> {
        let digest = known.built_image.or(known.pinned_image);
        let (image, is_known) = pin_image(&mut self.session.remote.connection, spec, digest).await?;
        let is_listed = Box::pin(self.is_listed(&image)).await?;
        let origin = match (known.built_image, is_known) {
            (Some(_), _) => DigestOrigin::LOCAL,
            (None, true) => DigestOrigin::PINNED,
            (None, false) => Box::pin(self.origin_of(spec, &image)).await?,
        };
        let is_verified = origin != DigestOrigin::Reported;
        let has_publisher = has_publisher(self.session.policy(), &image.name);
        // The user of one stack can neither read nor sign the roles outside that stack.
        let is_confined = self.session.has_hidden_roles;
        let can_sign = !has_publisher && (!is_confined || image.stack == spec.stack);
        let denial = match is_listed || (can_sign && is_verified) {
            true => None,
            false => Box::pin(self.denial_of(spec, &image)).await?,
        };
        // Such an image needs no signature of ours, and workers run it only if its own is valid.
        let is_signed_unseen =
            is_confined && !has_publisher && !is_listed && !is_verified && denial.is_none();
        if !has_publisher && !is_signed_unseen {
            self.targets.extend(service_image_targets(spec, &image, &origin)?);
        }
        // A valid signature does not say that the image is the one with this name. That needs a signature of its own.
        let is_signed_by_others = is_signed_unseen
            && self.signs_definitions()
            && Box::pin(self.own_digests(spec)).await?.is_empty()
            && Box::pin(self.is_signed_under_name(spec, current, &image)).await?;
        Ok(ReviewedImage {
            image,
            is_verified: is_verified || is_signed_by_others,
            denial: denial.filter(|_| !can_sign),
        })
    }

    /// Like [`Self::prepare_image`], for a service that keeps the image of its signed definition. Signs no image.
    async fn keep_image(
        &mut self,
        spec: &mut ServiceSpec,
        signed: Option<Digest>,
    ) -> Result<ReviewedImage, ClientError> {
        let (image, is_verified) = pin_image(&mut self.session.remote.connection, spec, signed).await?;
        let denial = match Box::pin(self.is_listed(&image)).await? {
            true => None,
            false => Box::pin(self.denial_of(spec, &image)).await?,
        };
        Ok(ReviewedImage {
            image,
            is_verified,
            denial,
        })
    }

    /// Returns whether a role that this user may read allows `image` to run.
    async fn is_listed(&mut self, image: &Image) -> Result<bool, ClientError> {
        let (path, target, _) = image_targets(image, &DigestOrigin::Reported)?.swap_remove(0);
        Ok(self.session.find(&path).await? == Some(target))
    }

    /// Returns the evidence that `image` is what the name in `spec` stands for.
    async fn origin_of(&mut self, spec: &ServiceSpec, image: &Image) -> Result<DigestOrigin, ClientError> {
        if is_signed_by_publisher(self.session.policy(), &spec.image_name, image) {
            return Ok(DigestOrigin::Verified("signed by its publisher"));
        }
        let Some(tag_path) = requested_tag_path(&spec.stack, &spec.image_name, image) else {
            return Ok(DigestOrigin::Reported);
        };
        let (_, target, _) = image_targets(image, &DigestOrigin::Reported)?.swap_remove(0);
        let could_displace_own = self.signs_definitions() && image.stack != spec.stack;
        if could_displace_own {
            let own = Box::pin(self.own_digests(spec)).await?;
            if displaces_own_image(&own, target.digest) {
                return Ok(DigestOrigin::Reported);
            }
        }
        let name = UploadName::Image {
            stack: &image.stack,
            name: stack_name::split_image_name(&spec.image_name).1,
        };
        // Once an upload was signed, another digest under its tag is newer, and only a manager says that the upload is current.
        let is_uploaded = self.uploads.contains(name, target.digest)
            && (self.uploads.awaits_signature(&tag_path)
                || Box::pin(shared_image::has_no_other_image(
                    &mut self.session,
                    &tag_path,
                    target.digest,
                ))
                .await?);
        // The managers can sign the tags of a publisher's repositories.
        let is_for_key_holders = !has_publisher(self.session.policy(), &spec.image_name);
        let evidence = if is_uploaded {
            "uploaded from this machine"
        } else if is_for_key_holders && Box::pin(self.vouches_for(spec, &tag_path, target)).await? {
            "signed before under this tag"
        } else {
            return Ok(DigestOrigin::Reported);
        };
        if could_displace_own
            && !Box::pin(shared_image::may_vouch(&mut self.session, spec, target.digest)).await?
        {
            return Ok(DigestOrigin::Reported);
        }
        Ok(DigestOrigin::Verified(evidence))
    }

    /// Returns whether `target` is signed at `path`, by a key that may choose the content of the service `spec`.
    async fn vouches_for(
        &mut self,
        spec: &ServiceSpec,
        path: &str,
        target: Target,
    ) -> Result<bool, ClientError> {
        if self.session.find(path).await? != Some(target) {
            return Ok(false);
        }
        // Without signed definitions, no key limits the volumes of a service.
        Ok(!self.signs_definitions() || stack_key::may_vouch(&mut self.session, path, spec).await?)
    }

    /// Returns the digests that this machine has uploaded to the stack under the tag in `spec`, or that are signed for the
    /// stack under that tag. No other image may take their place, even if someone else has signed that image.
    async fn own_digests(&mut self, spec: &ServiceSpec) -> Result<Vec<Digest>, ClientError> {
        // A name with an owner does not parse, and cannot stand for an image of another owner.
        let Ok(reference) = spec.image_name.parse::<ImageReference>() else {
            return Ok(Vec::new());
        };
        let name = UploadName::Image {
            stack: &spec.stack,
            name: &spec.image_name,
        };
        let tag_path = path::image_tag(&spec.stack, &reference);
        let signed = Box::pin(self.session.find_own(&spec.stack, &tag_path)).await?;
        let uploaded = self.uploads.digest_of(name);
        Ok(uploaded
            .into_iter()
            .chain(signed.map(|target| target.digest))
            .collect())
    }

    /// Returns the reason why the managers would deny an image that no readable role lists.
    async fn denial_of(
        &mut self,
        spec: &ServiceSpec,
        image: &Image,
    ) -> Result<Option<ClientError>, ClientError> {
        if cosign::publisher_of(self.session.policy(), image).is_some() {
            return Ok(None);
        }
        let subject = format!("image {}", spec.image_name);
        if !self.session.has_hidden_roles {
            let reason = "neither a key holder nor a trusted publisher has signed it, so no definition with it is signed";
            let help = "have its publisher sign it and pull it again, or sign it with 'bulkhead trust sign'";
            return Ok(Some(ClientError::new(Code::NotSigned, subject, reason, help)));
        }
        // Only the managers can read all roles. They check the image of a new service in a dry run.
        let service = ServiceSpec {
            name: stack_name::with_prefix(&spec.stack, "0"),
            stack: spec.stack.clone(),
            image_name: spec.image_name.clone(),
            image_id: image.id.clone(),
            ..ServiceSpec::default()
        };
        let request = DeployStackRequest {
            request_id: text::new_id().to_vec(),
            stack: spec.stack.clone(),
            services: vec![service],
            dry_run: true,
            ..DeployStackRequest::default()
        };
        let connection = &mut self.session.remote.connection;
        let response = Box::pin(connection.change(&subject, request, Control::deploy_stack)).await?;
        Ok(response.problems.into_iter().find_map(|problem| {
            let code = Code::parse(&problem.code)
                .filter(|code| matches!(code, Code::NotSigned | Code::TrustDenied))?;
            Some(ClientError::new(
                code,
                subject.as_str(),
                problem.message,
                problem.hint,
            ))
        }))
    }

    /// Returns whether the signed definition of `current` has `image` under the name in `spec`, or a key holder has signed
    /// it under that name in the role `cluster`, and no other image for the stack.
    async fn is_signed_under_name(
        &mut self,
        spec: &ServiceSpec,
        current: Option<&ServiceSpec>,
        image: &Image,
    ) -> Result<bool, ClientError> {
        let Some(tag_path) = requested_tag_path(&spec.stack, &spec.image_name, image) else {
            return Ok(false);
        };
        let signed = Box::pin(self.signed_definition(spec, current)).await?;
        if signed.is_some_and(|signed| has_same_image(signed.spec(), spec)) {
            return Ok(true);
        }
        let (_, target, _) = image_targets(image, &DigestOrigin::Reported)?.swap_remove(0);
        // A name with an owner does not parse, and stands for only one image.
        let own_path = match spec.image_name.parse::<ImageReference>() {
            Ok(reference) => path::image_tag(&spec.stack, &reference),
            Err(_) => tag_path.clone(),
        };
        Ok(Box::pin(self.session.remote.find_shared(&tag_path, &own_path)).await? == Some(target))
    }

    /// Returns the definition of `current`, if it is signed and belongs to the service `spec`.
    async fn signed_definition(
        &mut self,
        spec: &ServiceSpec,
        current: Option<&ServiceSpec>,
    ) -> Result<Option<ServiceDefinition>, ClientError> {
        let policy = self.session.policy();
        let Some(definition) = current.and_then(|current| earlier_definition(policy, spec, current)) else {
            return Ok(None);
        };
        let is_signed = Box::pin(self.vouches_for(spec, &definition.path(), definition.target())).await?;
        Ok(is_signed.then_some(definition))
    }

    /// Attaches the definition to `spec`, and adds it to the targets to sign. Fails if its image would be denied.
    /// Only a backup job has no image.
    async fn prepare_definition(
        &mut self,
        spec: &mut ServiceSpec,
        current: Option<&ServiceSpec>,
        known: &LocallyComputedDigests,
        reviewed: Option<ReviewedImage>,
    ) -> Result<(), ClientError> {
        keep_secret_names(spec);
        let connection = &mut self.session.remote.connection;
        let (content, mut reported_configs) = content_digests(connection, spec, known).await?;
        let vouches_for = match known.current_configs {
            Some(_) => DefinitionVouchesFor::KindOnly,
            None => DefinitionVouchesFor::ValueAndKind,
        };
        reported_configs.retain(|config| !config.is_verified(&self.uploads, None, vouches_for));
        if !reported_configs.is_empty() {
            let signed = Box::pin(self.signed_definition(spec, current)).await?;
            reported_configs
                .retain(|config| !config.is_verified(&self.uploads, signed.as_ref(), vouches_for));
        }
        let mut reported = Vec::from_iter(
            reported_configs
                .iter()
                .map(|config| format!("config {}", config.name)),
        );
        if content.files != known.files {
            reported.push("its uploaded files".to_owned());
        }
        if reviewed.as_ref().is_some_and(|reviewed| !reviewed.is_verified) {
            reported.push(format!(
                "image {} as sha256:{}",
                spec.image_name,
                text::hex(&spec.image_digest)
            ));
        }
        let origin = match reported.is_empty() {
            true => DigestOrigin::Verified("built on this machine"),
            false => DigestOrigin::PartlyReported(reported.join(" and ")),
        };
        let current = current.filter(|current| has_signed_sandbox(current, spec));
        let definition = definition_of(&self.session.remote.connection, spec, current, content);
        if let Some(reviewed) = reviewed
            && current.is_none_or(|current| current.definition != definition.as_bytes())
        {
            check_image_not_revoked(self.session.policy(), &reviewed.image)?;
            if let Some(denial) = reviewed.denial {
                return Err(denial);
            }
        }
        spec.definition = definition.as_bytes().to_vec();
        self.targets
            .push((definition.path(), definition.target(), origin));
        self.session
            .notes
            .add_definition(definition, VariableValues::Hidden);
        Ok(())
    }

    /// Like [`Self::prepare`], for an update of the spec `current`, which came from a manager. The new
    /// signature also covers the unchanged fields, so this fails unless `current` already has a valid
    /// signature. `selector` is the user's name for the service.
    pub async fn prepare_update(
        &mut self,
        selector: &str,
        spec: &mut ServiceSpec,
        current: &ServiceSpec,
    ) -> Result<(), ClientError> {
        let keeps_image = leaves_image_alone(spec, current);
        if !self.signs_definitions() {
            if keeps_image {
                return Ok(());
            }
            check_named(selector, current)?;
            return self.prepare(spec, None, &LocallyComputedDigests::default()).await;
        }
        configs::check_ids(current)?;
        let signed = ServiceDefinition::of_spec(current).ok();
        let changes_nothing = |signed: &ServiceDefinition| {
            let config_ids =
                |spec: &ServiceSpec| Vec::from_iter(spec.configs.iter().map(|used| used.config_id.clone()));
            signed.check_spec(spec).is_ok()
                && spec.sandbox == current.sandbox
                && config_ids(spec) == config_ids(current)
        };
        let signed = match signed {
            Some(signed) if changes_nothing(&signed) => return Ok(()),
            Some(signed) if self.session.find(&signed.path()).await? == Some(signed.target()) => signed,
            _ => {
                let reason = "its current spec has no valid signature, so the CLI cannot sign a change to it";
                let help = "deploy or create the service again; or check it with 'bulkhead service inspect', and then run \
                    'bulkhead trust sign --running'";
                return Err(ClientError::new(
                    Code::NotSigned,
                    format!("service {}", current.name),
                    reason,
                    help,
                ));
            }
        };
        check_named(selector, signed.spec())?;
        check_not_revoked(self.session.policy(), &signed)?;
        Box::pin(stack_key::check_update(&mut self.session, &signed, spec)).await?;
        let signed_digests = signed.content().configs.iter().copied();
        let image = signed.spec().image_digest[..]
            .try_into()
            .ok()
            .map(Digest::from_bytes);
        let known = LocallyComputedDigests {
            built_image: None,
            pinned_image: None,
            files: signed.content().files,
            configs: BTreeMap::new(),
            current_configs: Some(current.configs.iter().cloned().zip(signed_digests).collect()),
        };
        let image = match keeps_image {
            true if signed.spec().backup.is_some() => None,
            true => Some(Box::pin(self.keep_image(spec, image)).await?),
            false => Some(Box::pin(self.prepare_image(spec, Some(current), &known)).await?),
        };
        Box::pin(self.prepare_definition(spec, Some(current), &known, image)).await
    }

    /// Adds a tar archive to the targets to sign, so that it may fill the new volume `volume` of `stack`.
    pub(crate) fn add_volume_archive(&mut self, stack: &str, volume: &str, archive: Target) {
        let path = path::volume_archive(stack, volume, archive.digest);
        self.targets.push((path, archive, DigestOrigin::LOCAL));
    }

    /// Adds the replication of `volume` to the targets to sign, if the trust level requires that.
    pub(crate) fn add_replication(&mut self, volume: &str) {
        if self.signs_definitions() {
            self.targets.push(replication_target(volume));
        }
    }

    /// Shows the images and service definitions that are not signed yet, asks for confirmation, and signs
    /// them.
    pub async fn sign(&mut self, frontend: &mut dyn Frontend, stack: &str) -> Result<(), ClientError> {
        Box::pin(self.session.sign_targets(frontend, stack, &self.targets)).await?;
        // No lookup confirms the signature, because a manager could withhold it to keep the upload valid.
        for (path, ..) in &self.targets {
            if self.uploads.awaits_signature(path) && !self.session.leaves_to_others(stack, path)? {
                self.uploads.mark_signed(path);
            }
        }
        Ok(())
    }
}

/// Returns the targets to sign for the image of `spec`: its digest, and possibly the tag that `spec` names.
///
/// A manager chooses the owner of `image` and whether it is superseded, so neither may cause a tag to move. A pin says
/// what to run, and not what the tag means now. A build says what the tag means for this stack only.
fn service_image_targets(
    spec: &ServiceSpec,
    image: &Image,
    origin: &DigestOrigin,
) -> Result<Vec<TargetToSign>, ClientError> {
    let (digest_path, target, _) = image_targets(image, origin)?.swap_remove(0);
    let Some(tag_path) = requested_tag_path(&spec.stack, &spec.image_name, image) else {
        return Ok(vec![(digest_path, target, DigestOrigin::Reported)]);
    };
    let mut targets = vec![(digest_path, target, origin.clone())];
    let is_built_for_other_owner = *origin == DigestOrigin::LOCAL && image.stack != spec.stack;
    if *origin != DigestOrigin::PINNED && !is_built_for_other_owner {
        targets.push((tag_path, target, origin.clone()));
    }
    Ok(targets)
}

/// Returns whether a cluster-wide image with `digest` would take the place of a stack's image with one of the digests `own`.
/// An honest manager prefers the stack's image.
fn displaces_own_image(own: &[Digest], digest: Digest) -> bool {
    !own.is_empty() && !own.contains(&digest)
}

/// Returns whether the user's update from `current` to `spec` leaves the image alone. A missing image ID does not show that
/// the user has named an image, because a manager can omit the ID from `current` and put any name there.
fn leaves_image_alone(spec: &ServiceSpec, current: &ServiceSpec) -> bool {
    spec.image_name == current.image_name && spec.image_id == current.image_id
}

/// Fails unless `selector` is the name of the service `spec`. No signature covers an ID, so a manager can answer an ID,
/// or a name that could be the start of one, with any service.
fn check_named(selector: &str, spec: &ServiceSpec) -> Result<(), ClientError> {
    if selector == spec.name {
        return Ok(());
    }
    let reason = format!(
        "a manager returned the service {}, but the CLI signs only for a service that you select by its name",
        spec.name
    );
    let help = "specify the name instead of an ID; if you did, that manager may be compromised";
    Err(ClientError::new(
        Code::NotSigned,
        format!("service {selector}"),
        reason,
        help,
    ))
}

/// Fails if the service definition `base` is revoked. An updated copy would have a new digest, so signing it
/// would allow the revoked settings again.
fn check_not_revoked(policy: &TrustPolicy, base: &ServiceDefinition) -> Result<(), ClientError> {
    let digest = base.target().digest;
    if !policy.revoked.contains(&digest.to_string()) {
        return Ok(());
    }
    let reason = format!("its definition {digest} is revoked, so the CLI does not sign a change to it");
    let help = "deploy or create the service again, or roll it back to a version that is not revoked";
    Err(ClientError::new(
        Code::TrustDenied,
        format!("service {}", base.spec().name),
        reason,
        help,
    ))
}

/// Returns whether the signed definition in `current` explicitly sets the sandbox profile that `spec`
/// requests. A definition without a profile also matches a spec with the restricted sandbox, but does not
/// enforce it.
fn has_signed_sandbox(current: &ServiceSpec, spec: &ServiceSpec) -> bool {
    ServiceDefinition::parse(&current.definition).is_ok_and(|signed| signed.spec().sandbox == spec.sandbox)
}

/// Returns the definition in `current`, unless it is revoked, or of another service than `spec`. The name alone does not
/// show that, because the key of any stack can sign a service with any name.
fn earlier_definition(
    policy: &TrustPolicy,
    spec: &ServiceSpec,
    current: &ServiceSpec,
) -> Option<ServiceDefinition> {
    let definition = ServiceDefinition::of_spec(current).ok()?;
    check_not_revoked(policy, &definition).ok()?;
    (definition.spec().stack == spec.stack && definition.spec().name == spec.name).then_some(definition)
}

/// Returns whether two specs have the same digest under the same image name.
fn has_same_image(signed: &ServiceSpec, spec: &ServiceSpec) -> bool {
    signed.image_name == spec.image_name && signed.image_digest == spec.image_digest
}

/// Returns whether a publisher rule covers the image `name`.
fn has_publisher(policy: &TrustPolicy, name: &str) -> bool {
    let reference = stack_name::split_image_name(name).1.parse::<ImageReference>();
    reference.is_ok_and(|reference| !cosign::rules_for(policy, &reference).is_empty())
}

/// Returns the TUF target path of the tag that `image_name` stands for in `stack`, or `None` if a manager has returned an
/// image with another name or owner.
pub fn requested_tag_path(stack: &str, image_name: &str, image: &Image) -> Option<String> {
    let tag_path = |name: &str| {
        let reference = stack_name::split_image_name(name)
            .1
            .parse::<ImageReference>()
            .ok()?;
        Some(path::image_tag(&image.stack, &reference))
    };
    let has_owner = match stack_name::split_image_name(image_name).0 {
        "" => image.stack.is_empty() || image.stack == stack,
        owner => image.stack == owner,
    };
    let requested = tag_path(image_name)?;
    (has_owner && tag_path(&image.name)? == requested).then_some(requested)
}

/// Returns whether a trusted publisher of the repository in `name` has signed the digest of `image`. The image's own name
/// and its list of platforms come from a manager, and do not count.
fn is_signed_by_publisher(policy: &TrustPolicy, name: &str, image: &Image) -> bool {
    let evidence = Image {
        name: name.to_owned(),
        manifest_digest: image.manifest_digest.clone(),
        signatures: image.signatures.clone(),
        ..Image::default()
    };
    cosign::publisher_of(policy, &evidence).is_some()
}

/// Copies the fields that [`ServiceDefinitionSigner::prepare`] has set from `prepared` to `spec`. `spec` is
/// the result of applying the same update to a more recently fetched version of the service.
pub fn copy_prepared(spec: &mut ServiceSpec, prepared: &ServiceSpec) {
    keep_secret_names(spec);
    spec.image_id.clone_from(&prepared.image_id);
    spec.image_digest.clone_from(&prepared.image_digest);
    spec.configs.clone_from(&prepared.configs);
    spec.definition.clone_from(&prepared.definition);
}

/// Attaches a service definition (the signed form of a spec) to each existing service, without replacing any
/// task, and returns the definitions.
pub async fn sign_running_services(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
) -> Result<Vec<ServiceDefinition>, ClientError> {
    let mut definitions = Vec::new();
    for service in connection
        .all::<Service>()
        .await?
        .iter()
        .filter(|service| !service.removing)
    {
        let mut spec = newest(service);
        let current = spec.clone();
        let (content, _) = content_digests(connection, &mut spec, &LocallyComputedDigests::default()).await?;
        let definition = definition_of(connection, &spec, Some(&current), content);
        if definition.as_bytes() != current.definition {
            let attach = |spec: &mut ServiceSpec| {
                spec.definition = definition.as_bytes().to_vec();
                Ok(())
            };
            Box::pin(apply(connection, &text::id(&service.id), attach)).await?;
        }
        if service.update_state() == UpdateState::Paused {
            frontend.warn(&format!(
                "warning: the update of service {} is paused; only its newest spec is signed, so its older tasks cannot restart",
                spec.name
            ));
        }
        definitions.push(definition);
    }
    Ok(definitions)
}

/// Looks up the image of `spec`, and sets its ID and digest in the spec. Also returns whether the client could
/// verify the digest without trusting a manager.
async fn pin_image(
    connection: &mut ApiConnection,
    spec: &mut ServiceSpec,
    known: Option<Digest>,
) -> Result<(Image, bool), ClientError> {
    let image: Image = match &spec.image_id[..] {
        [] => image::find(connection, &spec.stack, &spec.image_name).await?,
        id => connection.get(&text::id(id)).await?,
    };
    let in_name = stack_name::split_image_name(&spec.image_name)
        .1
        .parse::<ImageReference>()
        .ok()
        .and_then(|reference| reference.digest);
    let known = known.or(in_name);
    if let Some(digest) = known.filter(|digest| image.manifest_digest != digest.as_bytes()) {
        let reason = format!("a manager returned an image whose digest is not {digest}");
        let help = "run the command again; if this error remains, that manager may be compromised";
        return Err(ClientError::new(
            Code::UnexpectedResponse,
            format!("image {}", spec.image_name),
            reason,
            help,
        ));
    }
    (spec.image_id, spec.image_digest) = (image.id.clone(), image.manifest_digest.clone());
    Ok((image, known.is_some()))
}

/// Sets the file name of each secret in the spec explicitly. Otherwise the managers would rename the file of
/// a secret that is selected by ID, and the spec would no longer match its signature.
fn keep_secret_names(spec: &mut ServiceSpec) {
    let unresolved = spec
        .secrets
        .iter_mut()
        .filter(|secret| secret.secret_id.is_empty());
    for secret in unresolved.filter(|secret| secret.source.is_empty()) {
        secret.source.clone_from(&secret.name);
    }
}

/// Returns the digests of the uploaded files and configs of `spec`, and the configs whose digest came
/// from a manager. Also fills in the ID and name of each config that it looks up, as the managers would.
async fn content_digests(
    connection: &mut ApiConnection,
    spec: &mut ServiceSpec,
    known: &LocallyComputedDigests,
) -> Result<(ContentDigests, Vec<ReportedConfig>), ClientError> {
    let (mut content, mut unverified) = (ContentDigests::default(), Vec::new());
    content.files = known.files;
    if known.files.is_none() && !spec.files_id.is_empty() {
        let files: Image = connection.get(&text::id(&spec.files_id)).await?;
        let digest = <[u8; 32]>::try_from(&files.manifest_digest[..]);
        let digest = digest.or_error(
            Code::Invalid,
            format!("image {}", files.name),
            "deploy the stack again",
        )?;
        content.files = Some(Digest::from_bytes(digest));
    }
    for reference in &mut spec.configs {
        if let Some(digest) = known.config(reference) {
            content.configs.push(digest);
            continue;
        }
        let config: Config = match &reference.config_id[..] {
            [] => connection.get(&reference.name).await?,
            id => connection.get(&text::id(id)).await?,
        };
        let reported = ReportedConfig::new(&reference.name, &config);
        content.configs.push(reported.digest);
        unverified.push(reported);
        (reference.config_id, reference.name, reference.template) = (config.id, config.name, config.template);
    }
    Ok((content, unverified))
}

/// Returns the service definition to sign for `spec`. Reuses the definition in `current` if it still matches
/// `spec` and `content`.
fn definition_of(
    connection: &ApiConnection,
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
    content: ContentDigests,
) -> ServiceDefinition {
    let describes =
        |old: &ServiceDefinition| old.check_spec(spec).is_ok() && old.check_content(&content).is_ok();
    let old = current.and_then(|current| ServiceDefinition::parse(&current.definition).ok());
    if let Some(old) = old.filter(describes) {
        return old;
    }
    // A change that waits for other key holders is deployed by repeating the command, which must then build the same bytes.
    // The salt therefore depends on the user's key, which workers do not know, instead of being random.
    let seed = connection
        .credential()
        .map(|credential| credential.key_id().as_bytes().to_vec());
    let seed = seed.unwrap_or_else(|| text::new_id().to_vec());
    let unsalted = ServiceDefinition::new(spec, content.clone(), DefinitionSalt::default());
    let hash = Digest::of(&[&seed[..], unsalted.as_bytes()].concat());
    let salt = hash
        .as_bytes()
        .first_chunk()
        .expect("a digest is longer than a salt");
    ServiceDefinition::new(spec, content, *salt)
}
