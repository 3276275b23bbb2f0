//! Keeps the cluster's key from confirming what the key of a stack was not allowed to sign.
//!
//! An update signs the unchanged settings of a definition again, and a deployment accepts the images and configs that were
//! signed before. A worker lets a definition in the role `cluster` use every volume, so the limits of a stack's key must be
//! checked before the cluster's key takes its place.

use bulkhead_proto::wire::ServiceSpec;
use bulkhead_trust::{
    AdmissionDenial, ExpiryCheck, MetadataFiles, MetadataFreshness, ServiceDefinition, SignedContent,
    TrustError, TrustedRepository, VerifiedTarget, check_volume_access, is_foreign_volume, role,
};

use crate::error::{ClientError, Code};
use crate::trust::SigningSession;

/// Fails if `session` could sign the update from `base` to `spec` with the cluster's key, and the signer of `base` has
/// exceeded its rights.
pub(super) async fn check_update(
    session: &mut SigningSession,
    base: &ServiceDefinition,
    spec: &ServiceSpec,
) -> Result<(), ClientError> {
    // A session with hidden roles signs only in the role of the stack.
    if session.has_hidden_roles || !session.holds_key_of(role::CLUSTER)? {
        return Ok(());
    }
    let excess = session
        .remote
        .read(|repository, files| find_excess(repository, files, base, spec));
    let Some(reason) = Box::pin(excess).await? else {
        return Ok(());
    };
    Err(ClientError::new(
        Code::NotSigned,
        format!("service {}", base.spec().name),
        format!("the CLI does not sign a change to its current definition, because {reason}"),
        "deploy or create the service again; if you do not expect this, the stack's key may be compromised",
    ))
}

/// Returns whether the signed target at `path` may stand in for a person's review of an image or a config of `spec`. It
/// may not if the cluster's key would thereby give content that a stack's key has chosen a volume that this key may not use.
pub(super) async fn may_vouch(
    session: &mut SigningSession,
    path: &str,
    spec: &ServiceSpec,
) -> Result<bool, ClientError> {
    if session.has_hidden_roles
        || foreign_volumes(spec).next().is_none()
        || !session.holds_key_of(role::CLUSTER)?
    {
        return Ok(true);
    }
    let allowed = session
        .remote
        .read(|repository, files| signer_may_use_volumes(repository, files, path, spec));
    let allowed = Box::pin(allowed).await;
    if allowed
        .as_ref()
        .is_err_and(|error| error.code() == Code::NotFound)
    {
        session.has_hidden_roles = true; // it then signs only in the role of the stack
        return Ok(true);
    }
    allowed
}

/// Returns whether the target at `path` is signed by a role that may decide about all volumes of `spec`.
fn signer_may_use_volumes(
    repository: &mut TrustedRepository,
    files: &MetadataFiles,
    path: &str,
    spec: &ServiceSpec,
) -> Result<bool, TrustError> {
    let Some(signed) = repository.find(path, files, ExpiryCheck::Skip)? else {
        return Ok(false);
    };
    Ok(find_denied_volume(repository, files, &signed, spec)?.is_none())
}

/// Returns why the signer of `base` may not decide about the settings of `spec`, if it may not.
fn find_excess(
    repository: &mut TrustedRepository,
    files: &MetadataFiles,
    base: &ServiceDefinition,
    spec: &ServiceSpec,
) -> Result<Option<String>, TrustError> {
    let (stack, freshness) = (base.spec().stack.as_str(), MetadataFreshness::Any);
    let signed = match SignedContent::of_definition(base).check(repository, files, freshness) {
        Ok(signed) => signed,
        Err(denial) => return reason_of(denial),
    };
    if role::stack_of(&signed.role).is_some() && base.has_foreign_name() {
        return Ok(Some(format!(
            "only the key of stack {stack} has signed it, and its name lacks that stack's prefix"
        )));
    }
    find_denied_volume(repository, files, &signed, spec)
}

/// Returns why the signer of `signed` may not decide about one of the volumes of `spec`, if there is such a volume.
fn find_denied_volume(
    repository: &mut TrustedRepository,
    files: &MetadataFiles,
    signed: &VerifiedTarget,
    spec: &ServiceSpec,
) -> Result<Option<String>, TrustError> {
    for volume in foreign_volumes(spec) {
        let names = (spec.stack.as_str(), volume);
        if let Err(denial) = check_volume_access(repository, files, signed, names, MetadataFreshness::Any) {
            return reason_of(denial);
        }
    }
    Ok(None)
}

/// Returns the named volumes of `spec` that lack the prefix of its stack.
fn foreign_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let sources = spec.volumes.iter().map(|mount| mount.source.as_str());
    sources.filter(move |name| !name.is_empty() && is_foreign_volume(&spec.stack, name))
}

/// Returns the text of a denial. Missing metadata is an error, so that the session fetches it.
fn reason_of(denial: AdmissionDenial) -> Result<Option<String>, TrustError> {
    if let AdmissionDenial::Metadata(error) = denial {
        return Err(error);
    }
    Ok(Some(denial.to_string()))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::VolumeMount;
    use bulkhead_trust::testing::{TestRepository, signer};
    use bulkhead_trust::{ContentDigests, RoleSigners, Signer as _, Target, path};

    use super::*;

    /// Returns a repository in which `signer_role` lists `base`, and the stack `blog` may use the volume `shop_uploads`.
    fn repository_with(signer_role: &str, base: &ServiceDefinition) -> TestRepository {
        let signers = RoleSigners::any_of([signer(0).public_key().clone()]);
        let access = SignedContent::of_volume_access("blog", "shop_uploads");
        let mut repository = TestRepository::new();
        let published = repository.change(&[0], |editor| {
            editor.delegate("stack-blog", &signers, path::stack_patterns("blog"))?;
            editor.add_target(signer_role, &base.path(), base.target())?;
            editor.add_target(role::CLUSTER, &access.path, Target::of_digest(access.digest))
        });
        published.expect("published");
        repository
    }

    #[test]
    fn update_does_not_confirm_a_volume_or_a_name_that_the_key_of_a_stack_may_not_sign() {
        for (signer_role, name, volume, is_kept, is_signed) in [
            ("stack-blog", "blog_web", "blog_data", true, true),
            ("stack-blog", "blog_web", "", true, true),
            ("stack-blog", "blog_web", "shop_uploads", true, true),
            ("stack-blog", "blog_web", "shop_data", true, false),
            ("stack-blog", "blog_web", "shop_data", false, true),
            ("stack-blog", "shop_web", "blog_data", true, false),
            (role::CLUSTER, "web", "shop_data", true, true),
        ] {
            let mut spec = ServiceSpec {
                name: name.into(),
                stack: "blog".into(),
                image_digest: vec![1; 32],
                volumes: vec![VolumeMount {
                    source: volume.into(),
                    ..VolumeMount::default()
                }],
                ..ServiceSpec::default()
            };
            let base = ServiceDefinition::new(&spec, ContentDigests::default(), [7; 16]);
            spec.volumes.retain(|_| is_kept);
            let signed = repository_with(signer_role, &base);
            let excess =
                find_excess(&mut signed.client(), &signed.files, &base, &spec).expect("valid metadata");
            assert_eq!(excess.is_none(), is_signed, "{name} {volume}: {excess:?}");
        }
    }

    #[test]
    fn content_that_the_key_of_a_stack_has_chosen_gets_no_foreign_volume_from_the_key_of_the_cluster() {
        for (signer_role, added_volume, is_signed) in [
            ("stack-blog", "blog_data", true),
            ("stack-blog", "shop_uploads", true),
            ("stack-blog", "shop_data", false),
            ("stack-blog", "data", false),
            (role::CLUSTER, "shop_data", true),
        ] {
            let mut spec = ServiceSpec {
                name: "blog_web".into(),
                stack: "blog".into(),
                image_digest: vec![1; 32],
                ..ServiceSpec::default()
            };
            let base = ServiceDefinition::new(&spec, ContentDigests::default(), [7; 16]);
            spec.volumes.push(VolumeMount {
                source: added_volume.into(),
                ..VolumeMount::default()
            });
            let signed = repository_with(signer_role, &base);
            let (mut repository, files) = (signed.client(), signed.files);
            let vouches =
                signer_may_use_volumes(&mut repository, &files, &base.path(), &spec).expect("valid metadata");
            let excess = find_excess(&mut repository, &files, &base, &spec).expect("valid metadata");
            assert_eq!(
                (vouches, excess.is_none()),
                (is_signed, is_signed),
                "{signer_role} {added_volume}"
            );
        }
    }
}
