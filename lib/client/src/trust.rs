//! Signs changes to the cluster's TUF repository.
//!
//! A client trusts no manager when it signs. It verifies the current metadata against the metadata that it has
//! pinned, applies only its own change, and shows the difference before a key is used.

mod agent;
pub mod keys;
pub mod pin;
pub mod remote;
mod restore;
pub mod review;
mod session;
pub mod settings;
pub mod uploads;

use std::fmt;

use bulkhead_identity::enrollment::join_token::{JoinToken, JoinTrustPin};
use bulkhead_oci::ImageReference;
use bulkhead_proto::wire::Image;
use bulkhead_proto::{Digest, stack_name};
use bulkhead_trust::{
    AdmissionDenial, MetadataFiles, MetadataScope, RootDocument, Target, TrustError, TrustPolicy, path, role,
};
use zeroize::Zeroizing;

use crate::error::{ClientError, Code, ResultExt as _};
pub use session::{SigningSession, TrustChangeOutcome, no_key};

/// The source of a digest that is about to be signed. The signing prompt shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DigestOrigin {
    /// Neither a manager, a registry nor another user can have chosen the digest. The text says why.
    Verified(&'static str),
    /// The digest is the managers' answer to a name, which others can move.
    Reported,
    /// The content was built on this machine, but has the reported digests of the parts that the text lists.
    PartlyReported(String),
}

impl DigestOrigin {
    /// The origin of a digest that this machine has computed, or has read from the user's files.
    pub const LOCAL: Self = Self::Verified("verified on this machine");
    /// The origin of an image's digest in a lock file or in the image's name.
    pub(crate) const PINNED: Self = Self::Verified("pinned by your files or your command line");

    fn is_verified(&self) -> bool {
        match self {
            Self::Verified(_) => true,
            Self::Reported | Self::PartlyReported(_) => false,
        }
    }
}

impl fmt::Display for DigestOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Verified(reason) => f.write_str(reason),
            Self::Reported => f.write_str("as reported by the managers"),
            Self::PartlyReported(parts) => {
                write!(f, "built on this machine, with {parts} {}", Self::Reported)
            }
        }
    }
}

/// A TUF target to sign, with its path and the source of its digest.
pub type TargetToSign = (String, Target, DigestOrigin);

/// Returns the TUF targets to sign for an image: one that allows its digest to run, and one that maps its tag
/// to that digest.
pub fn image_targets(image: &Image, origin: &DigestOrigin) -> Result<Vec<TargetToSign>, ClientError> {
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
        .map(|path| (path, target, origin.clone()))
        .collect())
}

/// Like [`image_targets`], for the image that a manager has returned for the user's name `requested`. Only that name decides
/// whether a tag is signed. A name with a digest says nothing about any tag, not even `latest`.
pub fn requested_image_targets(
    requested: &str,
    image: &Image,
    origin: &DigestOrigin,
) -> Result<Vec<TargetToSign>, ClientError> {
    let named = Image {
        name: requested.to_owned(),
        superseded: false,
        ..image.clone()
    };
    image_targets(&named, origin)
}

/// Fails if `image` is revoked. A signature would not allow it to run.
pub fn check_image_not_revoked(policy: &TrustPolicy, image: &Image) -> Result<(), ClientError> {
    let digest = image_targets(image, &DigestOrigin::Reported)?[0].1.digest;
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

/// Returns whether users' keys sign the TUF root in `file`. The managers can replace any other root at any time.
fn is_key_holders_root(file: &[u8]) -> bool {
    RootDocument::parse(file).is_ok_and(|root| root.has_key_holders())
}

/// Returns the pin of the root and the policy in the `verified` metadata, or `None` before `trust init`.
fn credential_pin_of(verified: &MetadataFiles) -> Result<Option<JoinTrustPin>, ClientError> {
    let root = verified.0.get(role::ROOT);
    let Some(root) = root.filter(|root| is_key_holders_root(root)) else {
        return Ok(None);
    };
    let targets = verified.0.get(role::TARGETS);
    Ok(Some(JoinTrustPin {
        root_digest: RootDocument::digest_of(root)?,
        policy_version: targets.map_or(0, |targets| review::version_of(targets)),
    }))
}

/// Returns the pin of the root and the policy in the `verified` metadata for a token, or `None` before `trust init`.
///
/// There is also no pin while the policy names no cluster. Until then, a node or a user may run release 0.1, which cannot
/// read a pin.
pub fn trust_pin_of(verified: &MetadataFiles) -> Result<Option<JoinTrustPin>, ClientError> {
    let Some(pin) = credential_pin_of(verified)? else {
        return Ok(None);
    };
    // A credential from release 0.1 has only the root, which names the cluster only after the policy does.
    let (name, file) = match verified.0.get(role::TARGETS) {
        Some(targets) => (role::TARGETS, targets),
        None => (role::ROOT, &verified.0[role::ROOT]),
    };
    Ok(MetadataScope::parse(name, file)?.cluster.map(|_| pin))
}

/// Returns a join token or a login token from the managers with `pin`. Fails if it would keep a pin of the managers.
pub fn pin_token(token: &str, pin: Option<JoinTrustPin>) -> Result<Zeroizing<String>, ClientError> {
    let help = "run the command again; if this error remains, that manager may be compromised";
    let token = token
        .parse::<JoinToken>()
        .or_error(Code::UnexpectedResponse, "token", help)?;
    match (pin, token.trust_pin()) {
        (Some(pin), _) => Ok(token.with_trust_pin(pin).to_text()),
        (None, None) => Ok(token.to_text()),
        (None, Some(_)) => {
            let reason = "a manager has put a trust root of its choice into the token";
            Err(ClientError::new(Code::UnexpectedResponse, "token", reason, help))
        }
    }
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
            TrustError::OtherCluster { .. } | TrustError::NoCluster { .. } => (
                Code::UnverifiedMetadata,
                "sign the role in this cluster, with a CLI of this release; if nobody has imported it, a manager may be \
                 compromised",
            ),
            TrustError::VersionAhead { version, .. } => {
                let help = TrustError::version_ahead_hint(*version);
                return Self::new(
                    Code::UnverifiedMetadata,
                    "trust metadata",
                    error.to_string(),
                    help,
                );
            }
            TrustError::Expired { .. } => (Code::UnverifiedMetadata, "run 'bulkhead trust renew'"),
            _ => (
                Code::UnverifiedMetadata,
                "see 'bulkhead trust status' and the manager's log",
            ),
        };
        Self::new(code, "trust metadata", error.to_string(), help)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::enrollment::join_token::JoinTokenSecret;
    use bulkhead_proto::ClusterId;
    use bulkhead_trust::{
        Ed25519Signer, ExpiryCheck, RepositoryEditor, RoleSigners, RollbackCheck, Signer as _,
        TrustedRepository, create_cluster_repository,
    };

    use super::*;

    #[test]
    fn digest_without_a_tag_is_not_signed_as_latest() {
        let digest = Digest::of(b"debug");
        for (requested, signs_tag) in [
            ("host:5000/web".to_owned(), true),
            (format!("host:5000/web:latest@{digest}"), false),
            (format!("host:5000/web@{digest}"), false),
        ] {
            for (name, superseded) in [
                ("host:5000/web:latest".to_owned(), false),
                ("host:5000/web:latest".to_owned(), true),
                (format!("host:5000/web:latest@{digest}"), false),
            ] {
                let image = Image {
                    name,
                    superseded,
                    manifest_digest: digest.as_bytes().to_vec(),
                    ..Image::default()
                };
                let targets =
                    requested_image_targets(&requested, &image, &DigestOrigin::LOCAL).expect("a valid image");
                let has_tag = targets.iter().any(|(path, ..)| path.ends_with("/latest"));
                assert_eq!(has_tag, signs_tag, "{requested} {} {superseded}", image.name);
            }
        }
    }

    #[test]
    fn token_does_not_keep_a_pin_that_a_manager_has_chosen() {
        let [own, forged] = [1_u8, 2].map(|number| JoinTrustPin {
            root_digest: Digest::of(&[number]),
            policy_version: 1,
        });
        let token = || JoinToken::new(b"root CA", JoinTokenSecret::new(Zeroizing::new([1; 16])));
        let text = |pin: JoinTrustPin| token().with_trust_pin(pin).to_text();
        assert_eq!(pin_token(&token().to_text(), None), Ok(token().to_text()));
        assert_eq!(pin_token(&text(forged), Some(own)), Ok(text(own)));
        assert!(pin_token(&text(forged), None).is_err());
    }

    #[test]
    fn root_of_key_holders_yields_a_pin_even_without_a_policy() {
        let [managers, person] = [0, 1].map(|seed| Ed25519Signer::from_seed(&[seed; 32]));
        let files = create_cluster_repository(Some(ClusterId::from_bytes([1; 16])), &managers, 80)
            .expect("a repository");
        let first = files.0["1.root"].clone();
        let mut repository = TrustedRepository::from_root(first, RollbackCheck::EveryRole).expect("a root");
        repository
            .refresh(&files, ExpiryCheck::Skip)
            .expect("valid metadata");
        let mut verified = repository.as_source();
        let pinned_version = |verified: &MetadataFiles| {
            let pin = trust_pin_of(verified).expect("valid metadata");
            pin.map(|pin| pin.policy_version)
        };
        assert_eq!(pinned_version(&verified), None);

        let mut editor = RepositoryEditor::new(&mut repository, &files);
        let people = RoleSigners::any_of([person.public_key().clone()]);
        editor
            .set_top_level_signers(role::ROOT, &people)
            .expect("a valid edit");
        let root = editor.finish(6).files[role::ROOT].content.clone();
        verified.0.insert(role::ROOT.to_owned(), root);
        assert_eq!(pinned_version(&verified), Some(5));
        verified.0.remove(role::TARGETS);
        assert_eq!(pinned_version(&verified), Some(0));
    }
}
