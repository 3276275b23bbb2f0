use bulkhead_proto::wire::{BindMount, HealthCheck, RestartPolicy, VolumeMount};

use super::*;

fn content() -> ContentDigests {
    ContentDigests {
        files: Some(Digest::of(b"files")),
        configs: vec![Digest::of(b"config")],
    }
}

/// Returns a service spec with its own service definition embedded.
fn signed_spec() -> ServiceSpec {
    let mut spec = ServiceSpec {
        name: "shop_web".into(),
        stack: "shop".into(),
        image_digest: vec![1; 32],
        files_id: vec![2; 16],
        secrets: vec![SecretReference::default()],
        configs: vec![ConfigReference::default()],
        ..ServiceSpec::default()
    };
    spec.definition = ServiceDefinition::new(&spec, content(), [7; 16])
        .as_bytes()
        .to_vec();
    spec
}

type SpecEdit = fn(&mut ServiceSpec);

fn check(edit: SpecEdit) -> Result<(), DefinitionError> {
    let mut spec = signed_spec();
    edit(&mut spec);
    ServiceDefinition::of_spec(&spec).map(drop)
}

/// Returns modifications of the service spec fields that a signature covers, each with the name of its field.
fn signed_field_edits() -> [(&'static str, SpecEdit); 14] {
    [
        ("name", |spec| spec.name = "shop_db".into()),
        ("image_digest", |spec| spec.image_digest = vec![3; 32]),
        ("command", |spec| spec.command.push("sh".into())),
        ("arguments", |spec| spec.arguments.push("-c".into())),
        ("environment", |spec| {
            spec.environment.push("BASH_ENV=$(id)".into())
        }),
        ("health", |spec| spec.health = Some(HealthCheck::default())),
        ("secrets", |spec| spec.secrets[0].path = "/etc/profile".into()),
        ("configs", |spec| spec.configs[0].template = true),
        ("files_id", |spec| spec.files_id.clear()),
        ("volumes", |spec| spec.volumes.push(VolumeMount::default())),
        ("bind_mounts", |spec| spec.bind_mounts.push(BindMount::default())),
        ("sandbox", |spec| spec.set_sandbox(Sandbox::Baseline)),
        ("ingress", |spec| spec.ingress.push(wire::IngressRoute::default())),
        ("allow_exec", |spec| spec.allow_exec = true),
    ]
}

#[test]
fn changing_a_signed_service_field_is_rejected_and_the_error_names_the_field() {
    for (field, edit) in signed_field_edits() {
        assert_eq!(check(edit), Err(DefinitionError::Differs { field }));
    }
}

#[test]
fn spec_that_is_built_from_a_definition_ignores_changes_to_signed_fields() {
    let definition = ServiceDefinition::of_spec(&signed_spec()).expect("a valid definition");
    // The id of the files is not signed, so only their digest can show that they are missing.
    for (field, edit) in signed_field_edits()
        .into_iter()
        .filter(|(field, _)| *field != "files_id")
    {
        let mut unsigned = signed_spec();
        edit(&mut unsigned);
        assert_eq!(definition.build_spec(&unsigned), signed_spec(), "{field}");
    }
    let without_files = ServiceDefinition::new(&signed_spec(), ContentDigests::default(), [7; 16]);
    assert!(without_files.build_spec(&signed_spec()).files_id.is_empty());
}

#[test]
fn service_signature_stays_valid_after_scaling_restarting_or_rotating_a_secret() {
    let edits: [SpecEdit; 6] = [
        |spec| spec.configs[0].config_id = vec![9; 16],
        |spec| spec.replicas = 9,
        |spec| spec.force_update += 1,
        |spec| spec.restart = Some(RestartPolicy::default()),
        |spec| spec.secrets[0].secret_id = vec![9; 16],
        |spec| spec.set_sandbox(Sandbox::Restricted),
    ];
    for edit in edits {
        let mut spec = signed_spec();
        edit(&mut spec);
        let definition = ServiceDefinition::of_spec(&spec).expect("no signed field has changed");
        assert_eq!(definition.build_spec(&spec), spec);
    }
}

#[test]
fn signed_service_definition_is_rejected_if_uploaded_files_or_configs_differ() {
    let definition = ServiceDefinition::of_spec(&signed_spec()).expect("a valid definition");
    assert_eq!(definition.check_content(&content()), Ok(()));
    let other = Digest::of(b"other");
    let (mut files, mut configs) = (content(), content());
    (files.files, configs.configs[0]) = (Some(other), other);
    for (field, actual) in [("files_id", files), ("configs", configs)] {
        assert_eq!(
            definition.check_content(&actual),
            Err(DefinitionError::Differs { field })
        );
    }
}

#[test]
fn signed_service_definition_with_an_unexpected_field_is_rejected() {
    let bytes = signed_spec().definition;
    let mut with_replicas = wire::ServiceDefinition::decode(&bytes[..]).expect("a definition");
    with_replicas.spec.as_mut().expect("a spec").replicas = 1;
    let unknown_field_15 = [&bytes[..], &[0x78, 0x01]].concat();
    for malformed in [
        with_replicas.encode_to_vec(),
        unknown_field_15,
        bytes[..bytes.len() - 1].to_vec(),
    ] {
        assert_eq!(
            ServiceDefinition::parse(&malformed),
            Err(DefinitionError::Malformed)
        );
    }
    assert_eq!(ServiceDefinition::parse(&[]), Err(DefinitionError::Missing));
}

#[test]
fn different_salt_changes_the_digest_of_a_service_definition() {
    let paths = [[1; 16], [2; 16]].map(|salt| ServiceDefinition::new(&signed_spec(), content(), salt).path());
    assert_ne!(paths[0], paths[1]);
    assert!(paths[0].starts_with("stacks/shop/services/shop_web/@sha256:"));
}

/// Returns a spec in which every field of release 0.1.0 is set.
fn spec_of_release_0_1() -> ServiceSpec {
    const VARINT_FIELDS: [u32; 16] = [3, 19, 20, 21, 25, 26, 29, 36, 40, 41, 43, 45, 50, 52, 53, 241];
    const MESSAGE_FIELDS: [u32; 25] = [
        2, 11, 12, 13, 14, 15, 16, 17, 18, 22, 23, 27, 28, 32, 34, 35, 38, 42, 44, 46, 48, 49, 51, 60, 65,
    ];
    const TEXT_FIELDS: [u32; 22] = [
        1, 4, 5, 6, 7, 8, 9, 10, 24, 30, 31, 33, 37, 39, 47, 70, 71, 73, 74, 75, 76, 85,
    ];
    let mut bytes = Vec::new();
    for number in VARINT_FIELDS {
        prost::encoding::uint32::encode(number, &1, &mut bytes);
    }
    for number in MESSAGE_FIELDS {
        prost::encoding::message::encode(number, &(), &mut bytes);
    }
    for number in TEXT_FIELDS {
        prost::encoding::string::encode(number, &format!("{number:032}"), &mut bytes);
    }
    let mut spec = ServiceSpec::decode(&bytes[..]).expect("the field numbers have these types");
    spec.extra_hosts.push(wire::ExtraHost::default());
    spec.definition = b"definition".to_vec();
    assert_eq!(ServiceSpec::default().changed_fields(&spec).len(), 65);
    spec
}

/// Existing signatures cover these bytes, so this digest must never change.
#[test]
fn signed_encoding_is_that_of_release_0_1() {
    let definition = ServiceDefinition::new(&spec_of_release_0_1(), content(), [7; 16]);
    assert_eq!(
        definition.target().digest.to_string(),
        "sha256:a612108bbfe7b60c6f022f8762e730f4fef3dc10e4f79374d9d12b4f5e676397"
    );
}

#[test]
fn managers_can_choose_only_the_host_ports_that_a_definition_leaves_to_them() {
    let range = Some(wire::PortRange { first: 80, last: 81 });
    for (signed, host_range, chosen, is_allowed) in [
        (0, None, 30_000, true),
        (0, None, 443, false),
        (0, range, 81, true),
        (0, range, 30_000, false),
        (8080, None, 30_000, false),
    ] {
        let mut spec = signed_spec();
        spec.ports.push(wire::PublishedPort {
            host: signed,
            target: 80,
            host_range,
            ..Default::default()
        });
        let definition = ServiceDefinition::new(&spec, content(), [7; 16]);
        (spec.ports[0].host, spec.ports[0].assigned) = (chosen, true);
        assert_eq!(
            definition.check_spec(&spec).is_ok(),
            is_allowed,
            "{:?}",
            spec.ports
        );
        assert_eq!(
            definition.build_spec(&spec) == spec,
            is_allowed,
            "{:?}",
            spec.ports
        );
    }
}
