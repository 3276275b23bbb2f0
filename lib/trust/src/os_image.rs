//! Decides whether a machine may boot an OS image. Managers and providers apply the same rules.

use bulkhead_proto::text::printable;
use bulkhead_proto::{Digest, dns, wire};

use crate::{
    AdmissionDenial, MetadataFreshness, MetadataSource, SignedContent, TrustLevel, TrustedRepository, path,
};

impl SignedContent {
    /// Returns the TUF target that an OS image needs in order to boot.
    ///
    /// # Errors
    /// Fails if the name or the digest is invalid.
    pub fn of_os_image(image: &wire::OsImage) -> Result<Self, AdmissionDenial> {
        let name = &image.name;
        // A slash in the name would select another kind of target.
        let digest = image.digest[..]
            .try_into()
            .ok()
            .filter(|_| dns::is_valid_name(name));
        let digest = digest
            .map(Digest::from_bytes)
            .ok_or_else(|| AdmissionDenial::InvalidOsImage(printable(name)))?;
        Ok(Self {
            path: path::os_image(name, digest),
            digest,
            subject: format!("OS image {name}"),
            command: "bulkhead trust sign --os DIR".to_owned(),
        })
    }

    /// Returns the TUF target of this OS image's bootable disk, whose digest is `digest`.
    pub fn os_disk(&self, digest: Digest) -> Self {
        Self {
            path: path::os_disk(&self.path),
            digest,
            subject: format!("the disk of {}", self.subject),
            command: self.command.clone(),
        }
    }
}

/// Checks that a machine may boot the OS image `image`, whose bootable disk is `disk`. `repository` must have been refreshed.
///
/// At the level `pinned`, the managers sign images and never see a disk, so a disk needs no signature. Only that level allows
/// a template without an image, which leaves the choice to the provider.
///
/// # Errors
/// Returns the reason for the denial.
pub fn check_os_image(
    repository: &mut TrustedRepository,
    source: &dyn MetadataSource,
    image: Option<&SignedContent>,
    disk: Option<&SignedContent>,
    freshness: MetadataFreshness,
) -> Result<(), AdmissionDenial> {
    let policy = repository.policy()?;
    match (policy.level, image) {
        (TrustLevel::Pinned, None) => Ok(()),
        (TrustLevel::Pinned, Some(image)) => {
            image.check(repository, source, freshness)?;
            disk.map_or(Ok(()), |disk| disk.check_not_revoked(&policy))
        }
        (level @ (TrustLevel::Images | TrustLevel::Services), None) => Err(AdmissionDenial::NoOsImage(level)),
        (TrustLevel::Images | TrustLevel::Services, Some(image)) => [image]
            .into_iter()
            .chain(disk)
            .try_for_each(|content| content.check(repository, source, freshness).map(drop)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{NOW, TestRepository};
    use crate::tests::{DAY, signers};
    use crate::{Target, TrustPolicy, role};

    fn image(name: &str, descriptor: &[u8]) -> Result<SignedContent, AdmissionDenial> {
        SignedContent::of_os_image(&wire::OsImage {
            name: name.into(),
            digest: Digest::of(descriptor).as_bytes().to_vec(),
        })
    }

    fn demo() -> SignedContent {
        image("demo", b"demo").expect("valid")
    }

    /// Returns a repository at `level` in which the role `signing_role` lists `signed`.
    fn repository(level: TrustLevel, signing_role: &str, signed: &[&SignedContent]) -> TestRepository {
        let mut repository = TestRepository::new();
        let published = repository.change(&[0], |editor| {
            let keys = signers(&[0], 1);
            editor.delegate("stack-os", &keys, path::stack_patterns("os"))?;
            let any_image = path::repository_patterns("registry.example/*").expect("a pattern");
            editor.delegate(role::PUBLISHERS, &keys, any_image)?;
            for content in signed {
                editor.add_target(signing_role, &content.path, Target::of_digest(content.digest))?;
            }
            editor.set_policy(&TrustPolicy {
                level,
                ..TrustPolicy::default()
            })
        });
        published.expect("published");
        repository
    }

    fn check(
        repository: &TestRepository,
        image: Option<&SignedContent>,
        disk: Option<&SignedContent>,
    ) -> Result<(), AdmissionDenial> {
        let freshness = MetadataFreshness::WithinGrace(repository.now_ms);
        check_os_image(
            &mut repository.client(),
            &repository.files,
            image,
            disk,
            freshness,
        )
    }

    fn is_unsigned(result: &Result<(), AdmissionDenial>) -> bool {
        matches!(result, Err(AdmissionDenial::Unsigned { .. }))
    }

    #[test]
    fn os_image_is_denied_unless_its_name_and_digest_are_signed() {
        for level in TrustLevel::ALL {
            let repository = repository(level, role::CLUSTER, &[&demo()]);
            assert_eq!(check(&repository, Some(&demo()), None), Ok(()));
            for other in [image("demo", b"other"), image("other", b"demo")] {
                let result = check(&repository, Some(&other.expect("valid")), None);
                assert!(is_unsigned(&result), "{level}: {result:?}");
            }
        }
    }

    #[test]
    fn os_image_signed_by_a_stack_or_a_publisher_is_denied() {
        for signing_role in ["stack-os", role::PUBLISHERS] {
            let repository = repository(TrustLevel::Images, signing_role, &[&demo()]);
            let result = check(&repository, Some(&demo()), None);
            assert!(is_unsigned(&result), "{signing_role}: {result:?}");
        }
    }

    #[test]
    fn os_disk_above_the_level_pinned_is_denied_unless_it_is_signed_for_its_image() {
        let other = image("demo", b"other").expect("valid");
        let disk = demo().os_disk(Digest::of(b"disk"));
        let signed = repository(TrustLevel::Images, role::CLUSTER, &[&demo(), &disk, &other]);
        assert_eq!(check(&signed, Some(&demo()), Some(&disk)), Ok(()));
        let changed = demo().os_disk(Digest::of(b"changed"));
        assert!(is_unsigned(&check(&signed, Some(&demo()), Some(&changed))));
        assert!(is_unsigned(&check(
            &signed,
            Some(&other),
            Some(&other.os_disk(disk.digest))
        )));
        let pinned = repository(TrustLevel::Pinned, role::CLUSTER, &[&demo()]);
        assert_eq!(check(&pinned, Some(&demo()), Some(&changed)), Ok(()));
    }

    #[test]
    fn template_without_an_os_image_is_denied_above_the_level_pinned() {
        let results = TrustLevel::ALL.map(|level| check(&repository(level, role::CLUSTER, &[]), None, None));
        let denied = |level| Err(AdmissionDenial::NoOsImage(level));
        assert_eq!(
            results,
            [Ok(()), denied(TrustLevel::Images), denied(TrustLevel::Services)]
        );
    }

    #[test]
    fn revoked_os_image_or_disk_is_denied_at_every_level() {
        let disk = demo().os_disk(Digest::of(b"disk"));
        for level in TrustLevel::ALL {
            for revoked in [demo().digest, disk.digest] {
                let mut repository = repository(level, role::CLUSTER, &[&demo(), &disk]);
                let policy = TrustPolicy {
                    level,
                    revoked: [revoked.to_string()].into(),
                    ..TrustPolicy::default()
                };
                let published = repository.change(&[0], |editor| editor.set_policy(&policy));
                published.expect("published");
                let result = check(&repository, Some(&demo()), Some(&disk));
                assert!(
                    matches!(result, Err(AdmissionDenial::Revoked { .. })),
                    "{result:?}"
                );
            }
        }
    }

    #[test]
    fn os_image_is_denied_after_the_grace_period() {
        let mut repository = repository(TrustLevel::Images, role::CLUSTER, &[&demo()]);
        repository.now_ms = NOW + 32 * DAY;
        let result = check(&repository, Some(&demo()), None);
        assert!(matches!(result, Err(AdmissionDenial::Stale { .. })), "{result:?}");
    }

    #[test]
    fn os_image_name_with_a_slash_is_invalid() {
        assert_eq!(
            image("a/b", b"demo"),
            Err(AdmissionDenial::InvalidOsImage("a/b".into()))
        );
    }
}
