//! Keeps a manager from hiding the image of a stack, so that a cluster-wide image with the same tag takes its place.

use bulkhead_oci::ImageReference;
use bulkhead_proto::Digest;
use bulkhead_proto::wire::ServiceSpec;
use bulkhead_trust::{ExpiryCheck, MetadataFiles, TrustError, TrustedRepository, path};

use crate::error::{ClientError, Code};
use crate::trust::SigningSession;

/// Returns whether the signed tag of a cluster-wide image with `digest` counts for `spec`. It does only if the managers send
/// every role that could list another image for the stack. Call this after the lookup of the cluster-wide tag, because a
/// manager can withhold a role from one lookup and send it for the next.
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
    let found = session
        .remote
        .read(|repository, files| lists_no_other_image(repository, files, &own_path, digest));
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
    use bulkhead_trust::{
        Ed25519Signer, RepositoryEditor, RollbackCheck, Target, create_repository, publish, role,
    };

    use super::*;

    const NOW: i64 = 1_800_000_000_000;
    const OWN_TAG: &str = "stacks/shop/images/docker.io/library+web/1";
    const UNUSED_TAG: &str = "stacks/shop/images/docker.io/library+web/2";

    fn verify(files: &MetadataFiles) -> TrustedRepository {
        let root = files.0["1.root"].clone();
        let mut repository = TrustedRepository::from_root(root, RollbackCheck::EveryRole).expect("a root");
        repository
            .refresh(files, ExpiryCheck::Skip)
            .expect("valid metadata");
        repository
    }

    #[test]
    fn withheld_role_does_not_show_that_a_stack_has_no_image_of_its_own() {
        let key = Ed25519Signer::from_seed(&[0; 32]);
        let mut files = create_repository(&key, NOW).expect("a repository");
        let mut repository = verify(&files);
        let mut editor = RepositoryEditor::new(&mut repository, &files);
        editor
            .add_target(role::CLUSTER, OWN_TAG, Target::of(b"own"))
            .expect("a valid edit");
        let mut change = editor.finish(NOW);
        let requirements = change.requirements(&mut repository, &files).expect("known roles");
        change.sign(&requirements, &key).expect("signed");
        let published = publish(&repository, &files, &change, &key, NOW).expect("published");
        files.0.extend(published.0);

        let check = |files: &MetadataFiles, path: &str, image: &[u8]| {
            lists_no_other_image(&mut verify(files), files, path, Digest::of(image))
        };
        assert_eq!(check(&files, OWN_TAG, b"own"), Ok(true));
        assert_eq!(check(&files, OWN_TAG, b"shared"), Ok(false));
        assert_eq!(check(&files, UNUSED_TAG, b"shared"), Ok(true));
        files.0.remove(role::CLUSTER);
        let withheld = check(&files, OWN_TAG, b"shared");
        assert!(
            matches!(withheld, Err(TrustError::Missing { .. })),
            "{withheld:?}"
        );
    }
}
