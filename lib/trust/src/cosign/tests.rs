//! Tests of cosign signature verification. The test data was recorded from cosign 3.0.4 and docker-registry
//! 2.8.2.

use super::*;
use crate::Signer as _;
use crate::testing::signer;

const NAME: &str = "127.0.0.1:5000/acme/web:1";
const DIGEST: &str = "sha256:c0961e5f915e0a1246329642339891de589ec845ae7afde51740f6cfc70b2879";

fn key() -> PublicKey {
    PublicKey::from_pem(include_str!("cosign.pub")).expect("a P-256 key")
}

fn digest() -> Digest {
    DIGEST.parse().expect("a digest")
}

fn recorded(manifest: &[u8], blob: &[u8]) -> ImageSignature {
    let layer = SignatureLayer::list(manifest).pop().expect("a layer");
    assert_eq!(layer.digest, Digest::of(blob));
    layer.signatures(blob).pop().expect("a signature")
}

fn simple_signing() -> ImageSignature {
    recorded(
        include_bytes!("legacy-manifest.json"),
        include_bytes!("legacy-payload.json"),
    )
}

fn bundle() -> ImageSignature {
    recorded(
        include_bytes!("bundle-manifest.json"),
        include_bytes!("bundle.json"),
    )
}

fn is_accepted(signature: &ImageSignature, name: &str) -> bool {
    verifies(signature, &key(), &name.parse().expect("a reference"), digest())
}

fn policy(repositories: &str) -> TrustPolicy {
    TrustPolicy {
        publishers: vec![PublisherRule {
            repositories: repositories.into(),
            key: key(),
        }],
        ..TrustPolicy::default()
    }
}

#[test]
fn cosign_signature_verifies_only_with_the_matching_key_image_digest_and_payload() {
    let image = NAME.parse().expect("a reference");
    for signature in [simple_signing(), bundle()] {
        assert!(is_accepted(&signature, NAME), "{signature:?}");
        assert!(!verifies(&signature, signer(1).public_key(), &image, digest()));
        assert!(!verifies(
            &signature,
            &key(),
            &image,
            Digest::of(b"another image")
        ));
        let mut changed = signature.clone();
        changed.payload.push(b' ');
        assert!(!is_accepted(&changed, NAME));
    }
}

#[test]
fn cosign_attestation_is_not_accepted_as_an_image_signature() {
    // The manifest's annotation even claims the predicate of a signature.
    let attestation = recorded(
        include_bytes!("attestation-manifest.json"),
        include_bytes!("attestation.json"),
    );
    assert!(key().verifies(&dsse_message(&attestation.payload), &attestation.signature));
    assert!(!is_accepted(&attestation, NAME));
}

#[test]
fn cosign_signature_is_valid_for_its_repository_and_for_mirrors_of_it() {
    for (name, expected) in [
        ("mirror.example/acme/web:2", true),
        ("mirror.example/cache/acme/web", true),
        ("127.0.0.1:5000/acme/db:1", false),
        ("127.0.0.1:5000/notacme/web:1", false),
    ] {
        assert_eq!(is_accepted(&simple_signing(), name), expected, "{name}");
    }
}

#[test]
fn malformed_or_oversized_cosign_signature_layers_are_skipped() {
    let manifest = include_str!("bundle-manifest.json");
    for document in [
        "",
        "[]",
        r#"{"layers":[{}]}"#,
        &manifest.replace(r#""size":647"#, r#""size":1000000"#),
    ] {
        assert_eq!(SignatureLayer::list(document.as_bytes()), [], "{document}");
    }
    let layer = SignatureLayer::list(manifest.as_bytes()).pop().expect("a layer");
    for bundle in [
        "",
        "{}",
        r#"{"dsseEnvelope":{"payload":"?","signatures":[{"sig":""}]}}"#,
    ] {
        assert_eq!(layer.signatures(bundle.as_bytes()), [], "{bundle}");
    }
}

#[test]
fn every_spelling_of_an_image_repository_matches_the_same_trusted_publisher() {
    for (repositories, name, expected) in [
        ("nginx", "docker.io/library/nginx:1", true),
        ("docker.io/library/nginx", "nginx", true),
        ("nginx", "index.docker.io/nginx", true),
        ("nginx", "nginx-extra", false),
        (
            "registry.example/acme/*",
            "REGISTRY.example:443/acme/team/web",
            true,
        ),
        ("registry.example/acme/*", "registry.example/acme-evil/web", false),
        ("registry.example/acme/*", "registry.example.evil/acme/web", false),
    ] {
        let policy = policy(repositories);
        let rules = rules_for(&policy, &name.parse().expect("a reference"));
        assert_eq!(rules.len(), usize::from(expected), "{repositories} and {name}");
    }
}

#[test]
fn image_counts_as_publisher_signed_only_if_its_index_or_every_platform_is_signed() {
    let part = |digest: Digest| Image {
        manifest_digest: digest.as_bytes().to_vec(),
        ..Image::default()
    };
    let unsigned = Digest::of(b"unsigned");
    for (root, platforms, expected) in [
        (digest(), vec![], true),
        (digest(), vec![unsigned], true),
        (unsigned, vec![digest()], true),
        (unsigned, vec![digest(), unsigned], false),
        (unsigned, vec![], false),
    ] {
        let image = Image {
            name: format!("shop//{NAME}"),
            signatures: vec![bundle()],
            manifests: platforms.iter().copied().map(part).collect(),
            ..part(root)
        };
        assert_eq!(
            publisher_of(&policy("127.0.0.1:5000/acme/*"), &image).is_some(),
            expected,
            "{platforms:?}"
        );
        assert_eq!(publisher_of(&policy("127.0.0.1:5000/other/*"), &image), None);
    }
}

#[test]
fn revoked_manifest_does_not_count_as_signed_inside_a_new_index() {
    let with_digest = |digest: Digest| Image {
        manifest_digest: digest.as_bytes().to_vec(),
        ..Image::default()
    };
    let wrapped = Image {
        name: NAME.into(),
        signatures: vec![bundle()],
        manifests: vec![with_digest(digest())],
        ..with_digest(Digest::of(b"a new index"))
    };
    let mut policy = policy("127.0.0.1:5000/acme/*");
    assert!(publisher_of(&policy, &wrapped).is_some());
    policy.revoked.insert(DIGEST.into());
    assert_eq!(publisher_of(&policy, &wrapped), None);
}
