//! After a service has changed, reports which signatures allow its images to run.

use bulkhead_proto::wire::{AdmissionReason, AdmittedImage};

use super::exchange::digest;
use crate::Frontend;

/// Reports one line for each image that the managers have allowed to run, with its digest and the key that
/// signed it.
pub fn report_admitted(frontend: &mut dyn Frontend, images: &[AdmittedImage]) {
    for image in images {
        frontend.info(&describe(image));
    }
}

fn describe(image: &AdmittedImage) -> String {
    let (name, new, signers) = (&image.name, digest(&image.digest), image.signers.join(", "));
    let versions = format!(
        "role {} version {}, root version {}",
        image.role, image.role_version, image.root_version
    );
    match image.reason() {
        AdmissionReason::Pinned if image.previous_digest.is_empty() => {
            format!("{name} pinned to {new}, first use (managers' key {signers}; {versions})")
        }
        AdmissionReason::Pinned => {
            let old = digest(&image.previous_digest);
            format!("{name} pinned to {new} instead of {old} (managers' key {signers}; {versions})")
        }
        AdmissionReason::Publisher => {
            format!("{name} is {new}, signed by publisher key {signers} ({versions})")
        }
        AdmissionReason::Signed | AdmissionReason::Unspecified => {
            format!("{name} is {new}, signed by key {signers} ({versions})")
        }
    }
}
