//! Keeps a manager from hiding a signed image, so that a cluster-wide or an older image with the same tag takes its place.

use bulkhead_oci::ImageReference;
use bulkhead_proto::Digest;
use bulkhead_proto::wire::ServiceSpec;
use bulkhead_trust::{ExpiryCheck, MetadataFiles, TrustError, TrustedRepository, path};

use crate::error::{ClientError, Code};
use crate::trust::SigningSession;

/// Returns whether the upload or the signed tag of a cluster-wide image with `digest` counts for `spec`. It does only if the
/// managers send every role that could list another image for the stack. Call this after the lookup of the cluster-wide tag,
/// because a manager can withhold a role from one lookup and send it for the next.
pub(super) async fn may_vouch(
    session: &mut SigningSession,
    spec: &ServiceSpec,
    digest: Digest,
) -> Result<bool, ClientError> {
    // A name with an owner does not parse, and cannot stand for an image of another owner.
    let Ok(reference) = spec.image_name.parse::<ImageReference>() else {
        return Ok(true);
    };
    let own_path = path::image_tag(&spec.stack, &reference);
    Box::pin(has_no_other_image(session, &own_path, digest)).await
}

/// Returns whether the managers send enough roles to show that no other digest than `digest` is signed at `tag_path`.
pub(super) async fn has_no_other_image(
    session: &mut SigningSession,
    tag_path: &str,
    digest: Digest,
) -> Result<bool, ClientError> {
    let found = session
        .remote
        .read(|repository, files| lists_no_other_image(repository, files, tag_path, digest));
    match Box::pin(found).await {
        Err(error) if error.code() == Code::NotFound => Ok(false),
        found => found,
    }
}

/// Returns whether no role lists another digest than `digest` at `path`. Fails if a role that could do so is missing.
fn lists_no_other_image(
    repository: &mut TrustedRepository,
    files: &MetadataFiles,
    path: &str,
    digest: Digest,
) -> Result<bool, TrustError> {
    let listed = repository.find(path, files, ExpiryCheck::Skip)?;
    Ok(listed
        .and_then(|entry| entry.target())
        .is_none_or(|target| target.digest == digest))
}

#[cfg(test)]
mod tests {
    use bulkhead_trust::testing::TestRepository;
    use bulkhead_trust::{Target, role};

    use super::*;

    const OWN_TAG: &str = "stacks/shop/images/docker.io/library+web/1";
    const UNUSED_TAG: &str = "stacks/shop/images/docker.io/library+web/2";

    #[test]
    fn withheld_role_does_not_show_that_a_stack_has_no_image_of_its_own() {
        let mut repository = TestRepository::new();
        repository
            .change(&[0], |editor| {
                editor.add_target(role::CLUSTER, OWN_TAG, Target::of(b"own"))
            })
            .expect("published");

        let check = |repository: &TestRepository, path: &str, image: &[u8]| {
            lists_no_other_image(
                &mut repository.client(),
                &repository.files,
                path,
                Digest::of(image),
            )
        };
        assert_eq!(check(&repository, OWN_TAG, b"own"), Ok(true));
        assert_eq!(check(&repository, OWN_TAG, b"shared"), Ok(false));
        assert_eq!(check(&repository, UNUSED_TAG, b"shared"), Ok(true));
        repository.files.0.remove(role::CLUSTER);
        let withheld = check(&repository, OWN_TAG, b"shared");
        assert!(
            matches!(withheld, Err(TrustError::Missing { .. })),
            "{withheld:?}"
        );
    }
}
