//! Signs changes to the cluster's TUF repository.
//!
//! A client trusts no manager when it signs. It verifies the current metadata against the metadata that it has
//! pinned, applies only its own change, and shows the difference before a key is used.

mod agent;
pub mod keys;
pub mod pin;
pub mod remote;
pub mod review;
mod session;
pub mod settings;

use bulkhead_oci::ImageReference;
use bulkhead_proto::wire::Image;
use bulkhead_proto::{Digest, stack_name};
use bulkhead_trust::{AdmissionDenial, Target, TrustError, TrustPolicy, path};

use crate::error::{ClientError, Code, ResultExt as _};
pub use session::{SigningSession, TrustChangeOutcome, no_key};

/// Returns the TUF targets to sign for an image: one that allows its digest to run, and one that maps its tag
/// to that digest. Each comes with its path and with `origin`, a note on where the digest came from.
pub fn image_targets(image: &Image, origin: &str) -> Result<Vec<(String, Target, String)>, ClientError> {
    let (subject, help) = (format!("image {}", image.name), "load or pull the image again");
    let name = stack_name::split_image_name(&image.name).1;
    let reference = name
        .parse::<ImageReference>()
        .or_error(Code::Invalid, &subject, help)?;
    let digest = <[u8; 32]>::try_from(&image.manifest_digest[..]).or_error(Code::Invalid, &subject, help)?;
    let target = Target {
        digest: Digest::from_bytes(digest),
        size: image.manifest_size,
    };
    let mut paths = vec![path::image_digest(&image.stack, &reference, target.digest)];
    if reference.digest.is_none() && !image.superseded {
        paths.push(path::image_tag(&image.stack, &reference));
    }
    Ok(paths
        .into_iter()
        .map(|path| (path, target, origin.to_owned()))
        .collect())
}

/// Fails if `image` is revoked. A signature would not allow it to run.
pub fn check_image_not_revoked(policy: &TrustPolicy, image: &Image) -> Result<(), ClientError> {
    let digest = image_targets(image, "")?[0].1.digest;
    if !policy.revoked.contains(&digest.to_string()) {
        return Ok(());
    }
    let subject = format!("image {}", image.name);
    let denial = AdmissionDenial::Revoked {
        subject: subject.clone(),
        digest,
    };
    Err(ClientError::new(
        Code::TrustDenied,
        subject,
        denial.to_string(),
        denial.hint(),
    ))
}

impl From<TrustError> for ClientError {
    fn from(error: TrustError) -> Self {
        let (code, help) = match &error {
            TrustError::Conflict { .. } => (Code::Conflict, "run the command again"),
            TrustError::Signing(_) => (Code::NoSigningKey, "check that ssh-agent may use the key"),
            TrustError::InvalidKey(_) => (Code::BadField, "use an Ed25519 or P-256 key"),
            TrustError::NotDelegated { .. } => (Code::NotFound, "'bulkhead trust signer ls' lists the roles"),
            TrustError::Rollback { .. }
            | TrustError::ThresholdNotMet { .. }
            | TrustError::Mismatch { .. } => (
                Code::UnverifiedMetadata,
                "after a restore from a backup, run 'bulkhead trust renew'; after a 'trust reset' that an administrator \
                 confirms, delete ~/.config/bulkhead/trust/CLUSTER_ID or replace BULKHEAD_CREDENTIAL; otherwise a manager \
                 may be compromised",
            ),
            TrustError::Expired { .. } => (Code::UnverifiedMetadata, "run 'bulkhead trust renew'"),
            _ => (
                Code::UnverifiedMetadata,
                "see 'bulkhead trust status' and the manager's log",
            ),
        };
        Self::new(code, "trust metadata", error.to_string(), help)
    }
}
