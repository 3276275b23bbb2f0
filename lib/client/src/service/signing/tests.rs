use bulkhead_proto::wire::{ImageSignature, ImageSignatureFormat, Sandbox};
use bulkhead_trust::{Ed25519Signer, PublisherRule, Signer as _};

use super::*;

/// Returns a spec of the service `db` with its definition.
fn signed_spec() -> (ServiceSpec, ServiceDefinition) {
    let mut spec = ServiceSpec {
        name: "db".into(),
        image_digest: vec![1; 32],
        ..ServiceSpec::default()
    };
    let definition = ServiceDefinition::new(&spec, ContentDigests::default(), [7; 16]);
    spec.definition = definition.as_bytes().to_vec();
    (spec, definition)
}

#[test]
fn update_fails_if_a_manager_returns_another_service() {
    // A manager can give the service `db` any ID, including one that starts with another service's name.
    let id = text::id(&[1; 16]);
    for (selector, is_signed) in [("db", true), (id.as_str(), false), ("loadbalancer", false)] {
        assert_eq!(
            check_named(selector, &signed_spec().0).is_ok(),
            is_signed,
            "{selector}"
        );
    }
}

#[test]
fn update_signs_an_image_only_if_the_user_has_named_it() {
    let with_image = |name: &str, id: &[u8]| ServiceSpec {
        image_name: name.into(),
        image_id: id.to_vec(),
        ..ServiceSpec::default()
    };
    let honest = with_image("web:1", &[7; 16]);
    let forged = with_image(&format!("miner@{}", Digest::of(b"miner")), &[]);
    for current in [&honest, &forged] {
        let scaled = ServiceSpec {
            replicas: 3,
            ..current.clone()
        };
        assert!(leaves_image_alone(&scaled, current), "{}", current.image_name);
        assert!(!leaves_image_alone(&with_image("web:1", &[]), current));
    }
}

#[test]
fn signed_tag_counts_only_for_the_name_and_the_owner_that_the_spec_names() {
    for (requested, stack, name, is_requested) in [
        ("web", "", "web:latest", true),
        ("web:1", "shop", "shop//web:1", true),
        ("billing//web:1", "billing", "billing//web:1", true),
        ("web:1", "billing", "billing//web:1", false),
        ("billing//web:1", "shop", "shop//web:1", false),
        ("web:1", "", "web:2", false),
        ("web:1", "", "shell:1", false),
    ] {
        let image = Image {
            stack: stack.into(),
            name: name.into(),
            ..Image::default()
        };
        assert_eq!(
            requested_tag_path("shop", requested, &image).is_some(),
            is_requested,
            "{requested} {name}"
        );
    }
}

#[test]
fn change_to_a_revoked_definition_is_not_signed() {
    let (definition, mut policy) = (signed_spec().1, TrustPolicy::default());
    assert!(check_not_revoked(&policy, &definition).is_ok());
    policy.revoked.insert(definition.target().digest.to_string());
    assert!(check_not_revoked(&policy, &definition).is_err());
}

#[test]
fn definition_without_a_sandbox_is_not_reused_for_a_restricted_service() {
    let (current, _) = signed_spec();
    let mut spec = current.clone();
    assert!(has_signed_sandbox(&current, &spec));
    spec.set_sandbox(Sandbox::Restricted);
    assert!(!has_signed_sandbox(&current, &spec));
}

#[test]
fn publisher_signature_counts_only_for_the_requested_name_and_the_pinned_digest() {
    let (publisher, digest) = (Ed25519Signer::from_seed(&[7; 32]), Digest::of(b"signed"));
    let policy = TrustPolicy {
        publishers: vec![PublisherRule {
            repositories: "acme/*".into(),
            key: publisher.public_key().clone(),
        }],
        ..TrustPolicy::default()
    };
    let payload = serde_json::json!({ "critical": {
        "type": "cosign container image signature",
        "identity": { "docker-reference": "acme/web" },
        "image": { "docker-manifest-digest": digest.to_string() },
    } });
    let payload = payload.to_string().into_bytes();
    let image = Image {
        name: "acme/web:1".into(),
        manifest_digest: digest.as_bytes().to_vec(),
        signatures: vec![ImageSignature {
            format: ImageSignatureFormat::SimpleSigning.into(),
            signature: publisher.sign(&payload).expect("signed"),
            payload,
        }],
        ..Image::default()
    };
    assert!(is_signed_by_publisher(&policy, "acme/web:1", &image));
    assert!(!is_signed_by_publisher(&policy, "postgres:16", &image));
    let claims_a_signed_platform = Image {
        manifest_digest: vec![9; 32],
        manifests: vec![image.clone()],
        ..image
    };
    assert!(!is_signed_by_publisher(
        &policy,
        "acme/web:1",
        &claims_a_signed_platform
    ));
}

#[test]
fn definition_of_another_stack_vouches_for_no_image_or_config() {
    let service = |stack: &str, name: &str| {
        let mut spec = signed_spec().0;
        (spec.stack, spec.name) = (stack.into(), name.into());
        let definition = ServiceDefinition::new(&spec, ContentDigests::default(), [7; 16]);
        spec.definition = definition.as_bytes().to_vec();
        spec
    };
    for (stack, name, vouches) in [
        ("shop", "shop_web", true),
        ("blog", "shop_web", false),
        ("shop", "shop_db", false),
    ] {
        let earlier = earlier_definition(
            &TrustPolicy::default(),
            &service("shop", "shop_web"),
            &service(stack, name),
        );
        assert_eq!(earlier.is_some(), vouches, "{stack} {name}");
    }
}

#[test]
fn revoked_definition_vouches_for_no_image_or_config() {
    let ((spec, definition), mut policy) = (signed_spec(), TrustPolicy::default());
    assert!(earlier_definition(&policy, &spec, &spec).is_some());
    policy.revoked.insert(definition.target().digest.to_string());
    assert!(earlier_definition(&policy, &spec, &spec).is_none());
}

#[test]
fn update_keeps_the_signed_digest_only_for_the_mount_that_it_leaves_alone() {
    let mount = |id: &[u8], path: &str| ConfigReference {
        config_id: id.to_vec(),
        name: "site".into(),
        path: path.into(),
        ..ConfigReference::default()
    };
    let (kept, digest) = (mount(&[1; 16], "/a"), Digest::of(b"old"));
    let known = LocallyComputedDigests {
        current_configs: Some(vec![(kept.clone(), digest)]),
        ..LocallyComputedDigests::default()
    };
    assert_eq!(known.config(&kept), Some(digest));
    for added in [mount(&[], "/a"), mount(&[], "/b")] {
        assert_eq!(known.config(&added), None, "{}", added.path);
    }
}

#[test]
fn cluster_wide_image_does_not_take_the_place_of_the_image_of_a_stack() {
    let (own, shared) = (Digest::of(b"own"), Digest::of(b"shared"));
    assert!(displaces_own_image(&[own], shared));
    assert!(!displaces_own_image(&[], shared));
    assert!(!displaces_own_image(&[own, shared], shared));
}

#[test]
fn image_that_a_stack_builds_or_pins_does_not_move_a_cluster_wide_tag() {
    let uploaded = DigestOrigin::Verified("uploaded from this machine");
    for (stack, owner, origin, signs_tag) in [
        ("shop", "shop", DigestOrigin::LOCAL, true),
        ("", "", DigestOrigin::LOCAL, true),
        ("shop", "", uploaded, true),
        ("shop", "", DigestOrigin::LOCAL, false),
        ("shop", "", DigestOrigin::PINNED, false),
    ] {
        let spec = ServiceSpec {
            stack: stack.into(),
            image_name: "web:1".into(),
            ..ServiceSpec::default()
        };
        let image = Image {
            name: "web:1".into(),
            stack: owner.into(),
            manifest_digest: vec![1; 32],
            ..Image::default()
        };
        let targets = service_image_targets(&spec, &image, &origin).expect("a valid image");
        let has_tag = targets.iter().any(|(path, ..)| path.ends_with("/1"));
        assert_eq!(has_tag, signs_tag, "{stack} {owner} {origin}");
    }
}

#[test]
fn manager_does_not_decide_whether_a_deployment_moves_a_tag() {
    let spec = ServiceSpec {
        stack: "shop".into(),
        image_name: "web:1".into(),
        ..ServiceSpec::default()
    };
    for (name, origin, signs_tag) in [
        ("shop//web:1", DigestOrigin::PINNED, false),
        ("shop//web:1", DigestOrigin::LOCAL, true),
        ("shop//web:1", DigestOrigin::Reported, true),
        ("shop//db:1", DigestOrigin::Reported, false),
    ] {
        for superseded in [false, true] {
            let image = Image {
                name: name.into(),
                stack: "shop".into(),
                manifest_digest: vec![1; 32],
                superseded,
                ..Image::default()
            };
            let targets = service_image_targets(&spec, &image, &origin).expect("a valid image");
            let has_tag = targets.iter().any(|(path, ..)| path.ends_with("/1"));
            assert_eq!(has_tag, signs_tag, "{name} {origin} {superseded}");
        }
    }
}
