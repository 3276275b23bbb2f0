//! Decides whether the services in a transaction may run their images, and signs the images that the managers may sign.
//!
//! At the trust level `pinned`, the managers sign each image in the transaction that first uses it. At the
//! higher levels they sign only an image that a trusted publisher has signed, and all other images must have
//! been signed with offline keys beforehand.
//!
//! If the new metadata is too large for that transaction, the leader signs the remaining images right after it.
//!
//! Workers verify the same metadata again. This check makes a request fail at once, and not when its tasks start.

#[cfg(test)]
mod tests;

use bulkhead_oci::ImageReference;
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{AdmissionReason, AdmittedImage, Change, Image, Service, ServiceSpec, TrustFile};
use bulkhead_proto::{Code, Digest, stack_name};
use bulkhead_raft::state::{State, current_spec};
use bulkhead_trust::{
    AdmissionDenial, ExpiryCheck, MetadataFiles, MetadataFreshness, MetadataSource, RepositoryEditor, Target,
    TrustError, TrustLevel, TrustPolicy, TrustedRepository, check_image, cosign, role,
};
use bytes::Bytes;
use tonic::Status;

use crate::images::registry_client::ExpectedPublishers;
use crate::keys::key_ring::KeyRing;
use crate::plan::{AtomicChangeSet, written};
use crate::status_error::internal;
use crate::trust::{self, ManagerSigningKeys, StoredTufMetadata, os_images, trust_error_status};

/// The result of checking the signatures of the images that a transaction starts to use.
#[derive(Debug, Default)]
pub(crate) struct ImageAdmissionDecision {
    /// The new TUF metadata, which must be committed with the transaction. It is empty if all images are
    /// already signed.
    pub(crate) signing: AtomicChangeSet,
    /// The accepted images, as the response reports them to the user.
    pub(crate) admitted: Vec<AdmittedImage>,
    /// The name of each service that may not run its image, with the reason.
    pub(crate) denials: Vec<(String, Status)>,
}

/// A service that is about to start tasks with an image.
struct ServiceImageUse<'a> {
    service: &'a str,
    image: &'a Image,
    /// Whether the image is new to the service: none of the service's retained specs uses it. This is false
    /// for a rollback, or for a change of other fields.
    is_new: bool,
}

/// A target that the managers sign and add to the cluster's TUF repository.
struct NewTufTarget {
    role: &'static str,
    path: String,
    target: Target,
    /// The digest that the TUF target had before, if it already existed.
    replaces: Option<Digest>,
}

impl NewTufTarget {
    fn add(&self, editor: &mut RepositoryEditor<'_>) -> Result<(), TrustError> {
        editor.add_target(self.role, &self.path, self.target)
    }
}

/// Checks the signatures of the images that the services in `changes` start to run, and signs those that the
/// managers may sign. A change that starts no new version of a service, such as scaling or removing it, is
/// never denied.
pub(crate) fn admit_images(
    state: &State,
    changes: &[Change],
    ring: &KeyRing,
    now_ms: i64,
) -> Result<ImageAdmissionDecision, Status> {
    let state = state.unrestricted();
    let uses = image_uses(state, changes);
    let mut admission = ImageAdmissionDecision::default();
    if uses.is_empty() {
        // No request changes both services and groups.
        admission.signing = os_images::admit_groups(state, changes, ring, now_ms)?;
        return Ok(admission);
    }
    let failed = |error: TrustError| trust_error_status(&error);
    // The leader signs the images in use when it creates the repository.
    let Some(mut repository) = trust::open(state).map_err(failed)? else {
        return Ok(admission);
    };
    let policy = repository.policy().map_err(failed)?;
    let stored = StoredTufMetadata(state);
    let entries = uses
        .iter()
        .map(|image_use| missing_entries(&mut repository, &stored, &policy, image_use));
    let entries = entries.collect::<Result<Vec<_>, _>>().map_err(failed)?;
    let all = Vec::from_iter(entries.iter().flatten());
    let mut partial = None;
    if !all.is_empty() {
        let keys = ManagerSigningKeys::open(state, ring)
            .map_err(|error| internal("cannot decrypt its signing key", &error))?;
        let signing = keys.sign_edit(state, &mut repository, now_ms, |editor| {
            all.iter().try_for_each(|entry| entry.add(editor))
        });
        admission.signing = signing.map_err(failed)?;
        if !trust::is_small(&admission.signing) {
            let signing = keys.sign_some(state, &mut repository, now_ms, &all, |editor, entry| {
                entry.add(editor)
            });
            partial = Some(signing.map_err(failed)?);
        }
    }
    // The decision is made on the metadata that workers will get.
    let files = written::<TrustFile>(&admission.signing.changes);
    let signed = MetadataFiles(
        files
            .map(|file| (file.name.clone(), Bytes::copy_from_slice(&file.content)))
            .collect(),
    );
    let source = (&signed, &stored);
    repository.refresh(&source, ExpiryCheck::Skip).map_err(failed)?;
    for (image_use, entries) in uses.iter().zip(&entries) {
        match decide(&mut repository, &source, &policy, image_use, entries, now_ms) {
            Ok(Some(admitted)) if !admission.admitted.contains(&admitted) => {
                admission.admitted.push(admitted)
            }
            Ok(_) => {}
            Err(denial) => {
                let status = image_denial_status(&denial, &policy, image_use.image);
                admission.denials.push((image_use.service.to_owned(), status));
            }
        }
    }
    if let Some(partial) = partial {
        admission.signing = partial;
    }
    Ok(admission)
}

/// Checks that workers would still run the image of `spec`, which the leader is about to restore.
pub(crate) fn check_restored_image(state: &State, spec: &ServiceSpec) -> Result<(), String> {
    let Some(image) = state.by_id::<Image>(&spec.image_id) else {
        return Ok(());
    };
    let Some(mut repository) = trust::open(state).map_err(|error| error.to_string())? else {
        return Ok(());
    };
    let policy = repository.policy().map_err(|error| error.to_string())?;
    match check_image(
        &mut repository,
        &StoredTufMetadata(state),
        image,
        MetadataFreshness::Any,
    ) {
        Ok(_) => Ok(()),
        // The leader signs it.
        Err(AdmissionDenial::Unsigned { .. }) if policy.level == TrustLevel::Pinned => Ok(()),
        Err(denial) => Err(denial.to_string()),
    }
}

/// Returns whether `changes` make a service or a group start to use an image, so that [`admit_images`] must check them.
/// This function verifies no signature.
pub(crate) fn starts_images(state: &State, changes: &[Change]) -> bool {
    !image_uses(state.unrestricted(), changes).is_empty() || os_images::changes_templates(state, changes)
}

fn image_uses<'a>(state: &'a State, changes: &'a [Change]) -> Vec<ServiceImageUse<'a>> {
    let image_use = |service: &'a Service| {
        let spec = current_spec(service)?;
        let old = state.by_id::<Service>(&service.id);
        if old.and_then(current_spec).map(task_template) == Some(task_template(spec)) {
            return None;
        }
        // A deployment gives a staged image its name in the same transaction.
        let image = written::<Image>(changes).find(|image| image.id == spec.image_id);
        let mut retained = old.into_iter().flat_map(Service::retained_specs);
        Some(ServiceImageUse {
            service: &spec.name,
            image: image.or_else(|| state.by_id(&spec.image_id))?,
            is_new: retained.all(|older| older.image_id != spec.image_id),
        })
    };
    written(changes).filter_map(image_use).collect()
}

/// Returns the TUF targets that an image lacks in order to run, and that the managers are allowed to sign.
fn missing_entries(
    repository: &mut TrustedRepository,
    source: &dyn MetadataSource,
    policy: &TrustPolicy,
    image_use: &ServiceImageUse<'_>,
) -> Result<Vec<NewTufTarget>, TrustError> {
    let image = image_use.image;
    let Some(paths) = trust::image_paths(image) else {
        return Ok(Vec::new());
    };
    let (role, tag) = match policy.level {
        // A rollback returns to an older image, and leaves the tag where it is.
        TrustLevel::Pinned => (
            role::CLUSTER,
            paths.tag.filter(|_| image_use.is_new && !image.superseded),
        ),
        TrustLevel::Images | TrustLevel::Services => match cosign::publisher_of(policy, image) {
            Some(_) => (role::PUBLISHERS, None),
            None => return Ok(Vec::new()),
        },
    };
    let mut entries = Vec::new();
    for path in [paths.digest].into_iter().chain(tag) {
        let listed = repository.find(&path, source, ExpiryCheck::Skip)?;
        let listed = listed
            .and_then(|entry| entry.target())
            .map(|target| target.digest);
        if listed != Some(paths.target.digest) {
            entries.push(NewTufTarget {
                role,
                path,
                target: paths.target,
                replaces: listed,
            });
        }
    }
    Ok(entries)
}

/// Checks that an image may run once the TUF targets `entries` have been added, and returns the details to
/// report to the user.
fn decide(
    repository: &mut TrustedRepository,
    source: &dyn MetadataSource,
    policy: &TrustPolicy,
    image_use: &ServiceImageUse<'_>,
    entries: &[NewTufTarget],
    now_ms: i64,
) -> Result<Option<AdmittedImage>, AdmissionDenial> {
    let (image, is_pinned) = (image_use.image, policy.level == TrustLevel::Pinned);
    // At `pinned`, the leader renews whatever has expired.
    let freshness = if image_use.is_new && !is_pinned {
        MetadataFreshness::Current(now_ms)
    } else {
        MetadataFreshness::Any
    };
    let entry = check_image(repository, source, image, freshness).map_err(|denial| {
        match (denial, revoked_platform(policy, image)) {
            (AdmissionDenial::Unsigned { subject, .. }, Some(digest)) => {
                AdmissionDenial::Revoked { subject, digest }
            }
            (denial, _) => denial,
        }
    })?;
    if entries.is_empty() && (is_pinned || !image_use.is_new) {
        return Ok(None);
    }
    let role_signers = repository.role_status(&entry.role, source)?.signed_by;
    let (reason, signers) = match cosign::publisher_of(policy, image) {
        _ if is_pinned => (AdmissionReason::Pinned, role_signers),
        Some(rule) if role::without_hash_bin(&entry.role) == role::PUBLISHERS => {
            (AdmissionReason::Publisher, vec![rule.key.clone()])
        }
        Some(_) | None => (AdmissionReason::Signed, role_signers),
    };
    let previous = entries.iter().find_map(|entry| entry.replaces);
    Ok(Some(AdmittedImage {
        name: image.name.clone(),
        digest: image.manifest_digest.clone(),
        reason: reason.into(),
        previous_digest: previous.map_or_else(Vec::new, |digest| digest.as_bytes().to_vec()),
        signers: signers.iter().map(ToString::to_string).collect(),
        role: entry.role,
        role_version: entry.version,
        root_version: repository.root_version(),
    }))
}

/// Returns the manifest digest of one of an image's platforms, if the trust policy revokes that digest.
fn revoked_platform(policy: &TrustPolicy, image: &Image) -> Option<Digest> {
    let manifests = image.manifests.iter();
    let mut digests = manifests.filter_map(|manifest| {
        manifest.manifest_digest[..]
            .try_into()
            .ok()
            .map(Digest::from_bytes)
    });
    digests.find(|digest| policy.revoked.contains(&digest.to_string()))
}

/// Converts the denial of an image or a service definition to a gRPC status.
pub(crate) fn denial_status(denial: &AdmissionDenial) -> Status {
    let code = match denial {
        AdmissionDenial::Unsigned { .. } => Code::NotSigned,
        AdmissionDenial::Revoked { .. }
        | AdmissionDenial::Stale { .. }
        | AdmissionDenial::InvalidImage(_)
        | AdmissionDenial::InvalidOsImage(_)
        | AdmissionDenial::NoOsImage(_)
        | AdmissionDenial::Metadata(_) => Code::TrustDenied,
    };
    code.to_status(denial.to_string(), denial.hint())
}

/// Converts the denial of an image to a gRPC status. If a trusted publisher's signature would have been
/// enough, the hint says where the managers look for that signature.
fn image_denial_status(denial: &AdmissionDenial, policy: &TrustPolicy, image: &Image) -> Status {
    let name = stack_name::split_image_name(&image.name).1;
    let rules = name
        .parse()
        .map(|reference: ImageReference| cosign::rules_for(policy, &reference));
    let (AdmissionDenial::Unsigned { digest, .. }, Some(rule)) = (denial, rules.unwrap_or_default().pop())
    else {
        return denial_status(denial);
    };
    Code::NotSigned.to_status(
        format!(
            "{denial}; the publisher rule '{}' applies, but the last pull found no signature by key {} among the referrers or under the \
             tags {} and {}",
            rule.repositories,
            rule.key,
            cosign::referrers_tag(*digest),
            cosign::signature_tag(*digest)
        ),
        format!(
            "sign it with `cosign sign`, or copy it to a mirror with its signatures (`oras cp -r`), and pull it again; or {}",
            denial.hint()
        ),
    )
}

/// Returns the trusted publishers whose cosign signature is looked for when the image `name` is pulled, or
/// `None` if the trust policy names none for it.
pub(crate) fn expected_publishers(state: &State, name: &str) -> Result<Option<ExpectedPublishers>, Status> {
    let policy = trust::open(state)
        .and_then(|repository| repository.map(|repository| repository.policy()).transpose());
    let (Some(policy), Ok(name)) = (policy.map_err(|error| trust_error_status(&error))?, name.parse()) else {
        return Ok(None);
    };
    let keys: Vec<_> = cosign::rules_for(&policy, &name)
        .into_iter()
        .map(|rule| rule.key.clone())
        .collect();
    let is_expected = !keys.is_empty() && policy.level > TrustLevel::Pinned;
    Ok(is_expected.then_some(ExpectedPublishers { name, keys }))
}
