//! Decides which volumes the key of a stack may sign a definition, an archive or replication for.
//!
//! The owner of a volume is the stack in the prefix of its name. A signature covers the name, and a worker records it
//! with the volume, whereas the owner in the cluster's state is only a manager's word.

use bulkhead_proto::text::printable;
use bulkhead_proto::{Digest, stack_name};

use crate::{
    AdmissionDenial, MetadataFreshness, MetadataSource, SignedContent, TrustedRepository, VerifiedTarget,
    path, role,
};

impl SignedContent {
    /// Returns the TUF target that lets the key of `stack` sign uses of `volume`. Its content is its path.
    pub fn of_volume_access(stack: &str, volume: &str) -> Self {
        let path = path::volume_access(stack, volume);
        let (stack, volume) = (printable(stack), printable(volume));
        Self {
            digest: Digest::of(path.as_bytes()),
            path,
            subject: format!("the access of stack {stack} to volume {volume}"),
            command: format!("bulkhead trust sign --volume {volume} --stack {stack}"),
        }
    }

    /// Returns the TUF target that lets nodes replicate `volume`, or `None` if that name is malformed. Its content is its path.
    pub fn of_volume_replication(volume: &str) -> Option<Self> {
        let path = path::volume_replication(volume);
        path::is_one_segment(volume).then(|| Self {
            digest: Digest::of(path.as_bytes()),
            path,
            subject: format!("the replication of volume {volume}"),
            command: "bulkhead trust sign --running".to_owned(),
        })
    }
}

/// Returns whether `stack` is a stack, and the name `volume` lacks its prefix.
pub fn is_foreign_volume(stack: &str, volume: &str) -> bool {
    !stack.is_empty() && stack_name::prefix(volume) != Some(stack)
}

/// Checks that the signer of `signed`, a definition or an archive of `stack`, may decide about `volume`. The role of a
/// stack may do so only for the stack's own volumes, and for those to which their owner has signed its access.
///
/// # Errors
/// Returns the reason for the denial.
pub fn check_volume_access(
    repository: &mut TrustedRepository,
    source: &dyn MetadataSource,
    signed: &VerifiedTarget,
    (stack, volume): (&str, &str),
    freshness: MetadataFreshness,
) -> Result<(), AdmissionDenial> {
    // A role can delegate only to names that start with its own, so the name shows whose key has signed.
    if role::stack_of(&signed.role).is_none() || !is_foreign_volume(stack, volume) {
        return Ok(());
    }
    let access = SignedContent::of_volume_access(stack, volume);
    access.check(repository, source, freshness).map(drop)
}
