//! Signs what a command is about to run: its images at the trust level `images`, and also its service definitions at the
//! level `services`.
//!
//! The client builds each definition itself. A digest that it cannot compute comes from a manager, and the review says so.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_oci::ImageReference;
use bulkhead_proto::selector::ObjectSelector;
use bulkhead_proto::wire::{Config, Image, Service, ServiceSpec, UpdateState};
use bulkhead_proto::{Digest, stack_name};
use bulkhead_trust::{
    ContentDigests, DefinitionSalt, ServiceDefinition, Target, TrustLevel, TrustPolicy, cosign,
};

use super::{apply, newest};
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code, ResultExt as _};
use crate::image;
use crate::text;
use crate::trust::settings::VariableValues;
use crate::trust::{SigningSession, check_image_not_revoked, image_targets};
use crate::{Client, Frontend};

const REPORTED_BY_MANAGERS: &str = "as reported by the managers";

/// The digests of a service's image, uploaded files and configs that the client knows without trusting a
/// manager.
#[derive(Debug, Clone, Default)]
pub struct LocallyComputedDigests {
    pub image: Option<Digest>,
    pub files: Option<Digest>,
    /// The digests of config values, by the name of the config.
    pub configs: BTreeMap<String, Digest>,
}

/// Collects the images and service definitions that a deployment needs to have signed, and signs them all in
/// one TUF metadata change.
#[derive(Debug)]
pub struct ServiceDefinitionSigner {
    session: SigningSession,
    targets: Vec<(String, Target, String)>,
    /// The IDs of the images that get their tag in this deployment.
    pub(crate) staged_image_ids: BTreeSet<Vec<u8>>,
}

impl ServiceDefinitionSigner {
    /// Returns a signer, or `None` if the cluster's trust level does not require users to sign anything.
    pub async fn open(client: &Client) -> Result<Option<Box<Self>>, ClientError> {
        let session = match Box::pin(SigningSession::open(client)).await {
            Err(error) if error.code() == Code::NotReady => return Ok(None),
            session => session?,
        };
        Ok((session.policy().level > TrustLevel::Pinned).then(|| {
            Box::new(Self {
                session,
                targets: Vec::new(),
                staged_image_ids: BTreeSet::new(),
            })
        }))
    }

    /// Returns whether the cluster needs a signed definition for each service.
    pub fn signs_definitions(&self) -> bool {
        self.session.policy().level >= TrustLevel::Services
    }

    /// Pins `spec` to its image's digest. If the trust level requires signed specs, also attaches the service
    /// definition to sign. An unchanged service keeps the definition of its `current` spec.
    pub async fn prepare(
        &mut self,
        spec: &mut ServiceSpec,
        current: Option<&ServiceSpec>,
        known: &LocallyComputedDigests,
    ) -> Result<(), ClientError> {
        let connection = &mut self.session.remote.connection;
        let (mut image, is_known) = pin_image(connection, spec, known.image).await?;
        // The managers mark a staged image as superseded until the deployment gives it its tag.
        image.superseded &= !self.staged_image_ids.contains(&image.id);
        // The managers check a publisher's signature, and their denial says where they looked for it.
        let reference = stack_name::split_image_name(&image.name)
            .1
            .parse::<ImageReference>();
        let policy = self.session.policy();
        let has_publisher =
            reference.is_ok_and(|reference| !cosign::rules_for(policy, &reference).is_empty());
        if !has_publisher {
            let origin = if is_known {
                "verified on this machine"
            } else {
                REPORTED_BY_MANAGERS
            };
            self.targets.extend(image_targets(&image, origin)?);
        }
        if !self.signs_definitions() {
            return Ok(());
        }
        keep_secret_names(spec);
        let is_verified = is_known || is_signed_by_publisher(self.session.policy(), &spec.image_name, &image);
        let connection = &mut self.session.remote.connection;
        let (content, mut unverified) = content_digests(connection, spec, known).await?;
        if !is_verified {
            unverified.push(format!(
                "image {} as sha256:{}",
                spec.image_name,
                text::hex(&spec.image_digest)
            ));
        }
        let current = current.filter(|current| has_signed_sandbox(current, spec));
        let definition = definition_of(connection, spec, current, content);
        let origin = match &unverified[..] {
            [] => "built on this machine".to_owned(),
            names => format!(
                "built on this machine, with {} {REPORTED_BY_MANAGERS}",
                names.join(" and ")
            ),
        };
        if current.is_none_or(|current| current.definition != definition.as_bytes()) {
            check_image_not_revoked(self.session.policy(), &image)?;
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
    /// signature.
    pub async fn prepare_update(
        &mut self,
        spec: &mut ServiceSpec,
        current: &ServiceSpec,
    ) -> Result<(), ClientError> {
        let keeps_image = !spec.image_id.is_empty();
        if !self.signs_definitions() {
            return match keeps_image {
                true => Ok(()),
                false => self.prepare(spec, None, &LocallyComputedDigests::default()).await,
            };
        }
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
        check_not_revoked(self.session.policy(), &signed)?;
        let is_kept = |id: &[u8]| spec.configs.iter().any(|config| config.config_id == id);
        let configs = current.configs.iter().zip(&signed.content().configs);
        let configs = configs.filter(|(config, _)| is_kept(&config.config_id));
        let image = signed.spec().image_digest[..]
            .try_into()
            .ok()
            .map(Digest::from_bytes);
        let known = LocallyComputedDigests {
            image: image.filter(|_| keeps_image),
            files: signed.content().files,
            configs: configs
                .map(|(config, digest)| (config.name.clone(), *digest))
                .collect(),
        };
        self.prepare(spec, Some(current), &known).await
    }

    /// Shows the images and service definitions that are not signed yet, asks for confirmation, and signs
    /// them.
    pub async fn sign(&mut self, frontend: &mut dyn Frontend, stack: &str) -> Result<(), ClientError> {
        Box::pin(self.session.sign_targets(frontend, stack, &self.targets)).await
    }
}

/// Returns the newest spec of the service that a manager has returned for `selector`. Fails if it is another service,
/// to which the client would otherwise apply the user's change, and then sign it.
pub fn selected_spec(selector: &str, service: &Service) -> Result<ServiceSpec, ClientError> {
    let spec = newest(service);
    if ObjectSelector::parse(selector).matches(&service.id, Some(&spec.name)) {
        return Ok(spec);
    }
    let reason = format!("a manager returned the service {}", spec.name);
    let help = "run the command again; if this error remains, that manager may be compromised";
    Err(ClientError::new(
        Code::UnexpectedResponse,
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
    let in_name = spec
        .image_name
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

/// Returns the digests of the uploaded files and configs of `spec`, and the names of those whose digest came
/// from a manager. Also fills in the ID and name of each config that it looks up, as the managers would.
async fn content_digests(
    connection: &mut ApiConnection,
    spec: &mut ServiceSpec,
    known: &LocallyComputedDigests,
) -> Result<(ContentDigests, Vec<String>), ClientError> {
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
        unverified.push("its uploaded files".to_owned());
    }
    for reference in &mut spec.configs {
        if let Some(digest) = known.configs.get(&reference.name) {
            content.configs.push(*digest);
            continue;
        }
        let config: Config = match &reference.config_id[..] {
            [] => connection.get(&reference.name).await?,
            id => connection.get(&text::id(id)).await?,
        };
        content.configs.push(Digest::of(&config.value));
        unverified.push(format!("config {}", config.name));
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
