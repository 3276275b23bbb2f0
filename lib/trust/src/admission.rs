//! Decides whether signed content may run. Managers and workers apply the same rules, and differ only in how
//! they treat expired TUF metadata.

use bulkhead_oci::ImageReference;
use bulkhead_proto::text::printable;
use bulkhead_proto::{Digest, stack_name, wire};

use crate::document::format_time;
use crate::{
    ExpiryCheck, MetadataSource, ServiceDefinition, TrustError, TrustLevel, TrustPolicy, TrustedRepository,
    VerifiedTarget, path,
};

/// The rule for how recent the TUF metadata that lists an image or a service definition must be. Times are
/// milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetadataFreshness {
    /// The TUF metadata must not have expired at this time. Managers require this before they accept a new
    /// image or service definition.
    Current(i64),
    /// The TUF metadata may have expired, but the trust policy's grace period must not have ended at this
    /// time. Workers require this before they run a new image or service definition.
    WithinGrace(i64),
    /// The TUF metadata may have expired, because the image or service definition was already accepted
    /// earlier.
    Any,
}

/// The reason why an image or a service definition must not run. `subject` names it, such as `image web:1`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionDenial {
    /// No TUF role that may sign the image or service definition lists it.
    #[error("{subject} ({digest}) is not signed, but the trust level '{level}' requires a signature")]
    Unsigned {
        subject: String,
        digest: Digest,
        level: TrustLevel,
        /// The CLI command that signs the image or service definition.
        command: String,
    },
    /// The trust policy lists the digest as revoked.
    #[error("{subject} ({digest}) is revoked by the trust policy")]
    Revoked { subject: String, digest: Digest },
    /// The TUF metadata that lists the image or service definition has expired.
    #[error("{subject} cannot be verified: the TUF metadata of role {role} is stale since {}", format_time(*expired_at_ms))]
    Stale {
        subject: String,
        role: String,
        expired_at_ms: i64,
    },
    /// The image has no valid name or digest, so no TUF role can list it.
    #[error("the image '{0}' has no valid name or digest")]
    InvalidImage(String),
    /// The OS image has no valid name or digest, so no TUF role can list it.
    #[error("the OS image '{0}' has no valid name or digest")]
    InvalidOsImage(String),
    /// A group's template names no OS image.
    #[error("the template names no OS image, but the trust level '{0}' requires a signed one")]
    NoOsImage(TrustLevel),
    /// The TUF metadata is invalid or incomplete.
    #[error(transparent)]
    Metadata(#[from] TrustError),
}

impl AdmissionDenial {
    /// Returns a hint that tells an administrator or the owner of a signing key how to resolve the denial.
    pub fn hint(&self) -> String {
        match self {
            Self::Unsigned { command, .. } => format!(
                "a key holder can sign it with `{command}`; to sign your own deployments, send a key holder the output of \
                 `bulkhead trust keygen`, for `bulkhead trust signer add FILE --stack STACK`"
            ),
            Self::Revoked { digest, .. } => {
                format!("use another version, or run `bulkhead trust revoke {digest} --undo`")
            }
            Self::Stale { .. } => "a key holder can renew it with `bulkhead trust renew`".to_owned(),
            Self::InvalidImage(_) => "store the image again under a name such as web:1".to_owned(),
            Self::InvalidOsImage(_) | Self::NoOsImage(_) => {
                "set the group's `image` to the output of `bulkhead os build`".to_owned()
            }
            Self::Metadata(TrustError::VersionAhead { version, .. }) => {
                TrustError::version_ahead_hint(*version)
            }
            Self::Metadata(_) => "`bulkhead trust status` shows the state of the metadata".to_owned(),
        }
    }
}

/// An image, an OS image or a service definition, which the cluster's TUF repository must list before it may run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedContent {
    /// The TUF target path under which the image or service definition must be listed.
    pub path: String,
    /// The digest that the TUF target must have.
    pub digest: Digest,
    /// The description of the image or service definition in error messages, such as `image web:1`.
    pub subject: String,
    /// The CLI command that signs the image or service definition.
    pub command: String,
}

impl SignedContent {
    /// Returns the TUF target that an image needs in order to run. The image is identified by its stack, its
    /// stored name, and the digest of its OCI index or its only manifest.
    ///
    /// # Errors
    /// Fails if the stack, the name or the digest is invalid.
    pub fn of_image(image: &wire::Image) -> Result<Self, AdmissionDenial> {
        let name = stack_name::split_image_name(&image.name).1;
        let invalid = || AdmissionDenial::InvalidImage(printable(name));
        if !path::is_one_segment(&image.stack) {
            return Err(invalid());
        }
        let reference: ImageReference = name.parse().map_err(|_| invalid())?;
        let digest = Digest::from_bytes(image.manifest_digest[..].try_into().map_err(|_| invalid())?);
        let flag = match image.stack.as_str() {
            "" => String::new(),
            stack => format!(" --stack {}", printable(stack)),
        };
        Ok(Self {
            path: path::image_digest(&image.stack, &reference, digest),
            digest,
            subject: format!("image {name}"),
            command: format!("bulkhead trust sign {name}{flag}"),
        })
    }

    /// Returns the TUF target that a service definition needs in order to run.
    pub fn of_definition(definition: &ServiceDefinition) -> Self {
        Self {
            path: definition.path(),
            digest: definition.target().digest,
            subject: format!("the definition of service {}", printable(&definition.spec().name)),
            command: "bulkhead trust sign --running".to_owned(),
        }
    }

    /// Checks that `policy` does not revoke this content.
    ///
    /// # Errors
    /// Returns [`AdmissionDenial::Revoked`].
    pub fn check_not_revoked(&self, policy: &TrustPolicy) -> Result<(), AdmissionDenial> {
        if policy.revoked.contains(&self.digest.to_string()) {
            return Err(AdmissionDenial::Revoked {
                subject: self.subject.clone(),
                digest: self.digest,
            });
        }
        Ok(())
    }

    /// Checks that the TUF repository allows this image or service definition to run, and returns the TUF
    /// target that lists it. `repository` must have been refreshed.
    ///
    /// # Errors
    /// Returns the reason for the denial.
    pub fn check(
        &self,
        repository: &mut TrustedRepository,
        source: &dyn MetadataSource,
        freshness: MetadataFreshness,
    ) -> Result<VerifiedTarget, AdmissionDenial> {
        let (subject, digest) = (self.subject.clone(), self.digest);
        let policy = repository.policy()?;
        self.check_not_revoked(&policy)?;
        let found = repository.find(&self.path, source, ExpiryCheck::Skip)?;
        let Some(entry) = found.filter(|entry| entry.target().is_some_and(|target| target.digest == digest))
        else {
            return Err(AdmissionDenial::Unsigned {
                subject,
                digest,
                level: policy.level,
                command: self.command.clone(),
            });
        };
        let grace_ms = i64::from(policy.grace_period_seconds) * 1_000;
        let is_stale = match freshness {
            MetadataFreshness::Current(now_ms) => now_ms > entry.expires_at_ms,
            MetadataFreshness::WithinGrace(now_ms) => now_ms > entry.expires_at_ms.saturating_add(grace_ms),
            MetadataFreshness::Any => false,
        };
        if is_stale {
            return Err(AdmissionDenial::Stale {
                subject,
                role: entry.first_to_expire,
                expired_at_ms: entry.expires_at_ms,
            });
        }
        Ok(entry)
    }
}

/// Checks that an image may run: the TUF metadata lists its name and digest, the digest is not revoked, and
/// the metadata is recent enough. Returns the TUF target that lists the image.
///
/// # Errors
/// Returns the reason for the denial.
pub fn check_image(
    repository: &mut TrustedRepository,
    source: &dyn MetadataSource,
    image: &wire::Image,
    freshness: MetadataFreshness,
) -> Result<VerifiedTarget, AdmissionDenial> {
    SignedContent::of_image(image)?.check(repository, source, freshness)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{NOW, TestRepository};
    use crate::tests::DAY;
    use crate::{Target, role};

    fn image(name: &str, manifest: &[u8]) -> wire::Image {
        wire::Image {
            name: name.into(),
            manifest_digest: Digest::of(manifest).as_bytes().to_vec(),
            ..Default::default()
        }
    }

    /// Returns a TUF repository that lists the image `web:1`.
    fn repository() -> TestRepository {
        let mut repository = TestRepository::new();
        let path = SignedContent::of_image(&image("web:1", b"web"))
            .expect("valid")
            .path;
        let signed = repository.change(&[0], |editor| {
            editor.add_target(role::CLUSTER, &path, Target::of(b"web"))
        });
        signed.expect("published");
        repository
    }

    fn check(
        repository: &TestRepository,
        image: &wire::Image,
        freshness: MetadataFreshness,
    ) -> Result<(), AdmissionDenial> {
        check_image(&mut repository.client(), &repository.files, image, freshness).map(drop)
    }

    #[test]
    fn image_is_denied_unless_tuf_metadata_lists_its_digest_for_the_same_repository_and_stack() {
        let repository = repository();
        assert_eq!(
            check(&repository, &image("web:2", b"web"), MetadataFreshness::Any),
            Ok(())
        );
        let of_stack = wire::Image {
            stack: "shop".into(),
            ..image("web:1", b"web")
        };
        for other in [image("web:1", b"other"), image("db:1", b"web"), of_stack] {
            let result = check(&repository, &other, MetadataFreshness::Any);
            assert!(
                matches!(result, Err(AdmissionDenial::Unsigned { .. })),
                "{result:?}"
            );
        }
    }

    #[test]
    fn expired_trust_metadata_is_accepted_within_the_grace_period() {
        let (repository, web) = (repository(), image("web:1", b"web"));
        for (freshness, is_stale) in [
            (MetadataFreshness::Current(NOW), false),
            (MetadataFreshness::Current(NOW + 2 * DAY), true),
            (MetadataFreshness::WithinGrace(NOW + 30 * DAY), false),
            (MetadataFreshness::WithinGrace(NOW + 32 * DAY), true),
            (MetadataFreshness::Any, false),
        ] {
            let result = check(&repository, &web, freshness);
            assert_eq!(
                matches!(result, Err(AdmissionDenial::Stale { .. })),
                is_stale,
                "{freshness:?}"
            );
        }
    }

    #[test]
    fn revoked_image_is_denied_even_if_it_was_accepted_before() {
        let mut repository = repository();
        let policy = TrustPolicy {
            revoked: [Digest::of(b"web").to_string()].into(),
            ..TrustPolicy::default()
        };
        repository
            .change(&[0], |editor| editor.set_policy(&policy))
            .expect("published");
        let result = check(&repository, &image("web:1", b"web"), MetadataFreshness::Any);
        assert!(
            matches!(result, Err(AdmissionDenial::Revoked { .. })),
            "{result:?}"
        );
    }
}
