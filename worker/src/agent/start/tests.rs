use super::*;
use crate::agent::assignments::tests::{wire_image, wire_task};
use bulkhead_launcher_protocol::message::SecretFile;
use std::collections::BTreeSet;

fn spec_of(service: wire::ServiceSpec, config: wire::ImageConfig) -> Result<TaskSpec, String> {
    let mut task = wire_task(1, wire::DesiredState::Running);
    task.spec = Some(wire::ServiceSpec {
        image_id: vec![7; 16],
        ..service
    });
    let image = wire::Image {
        config: Some(config),
        ..wire_image()
    };
    let assignment = TaskAssignment::try_from(task).expect("assignment");
    let image = AssignedImage::try_from(image).expect("image");
    task_spec(&assignment, &image, &Services::default())
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(String::from).collect()
}

#[test]
fn launcher_and_managers_support_the_same_ulimits_and_sysctls() {
    use bulkhead_launcher_protocol::message;
    use bulkhead_proto::spec::validate;
    assert_eq!(message::ULIMIT_NAMES, validate::ULIMIT_NAMES);
    assert_eq!(message::NAMESPACED_SYSCTLS, validate::NAMESPACED_SYSCTLS);
}

#[test]
fn launcher_and_managers_support_the_same_nfs_options() {
    assert_eq!(
        bulkhead_launcher_protocol::nfs::OPTIONS,
        bulkhead_proto::nfs::OPTIONS
    );
}

#[test]
fn task_without_allowed_traffic_is_served_by_the_proxy_only_on_a_node_with_the_mesh() {
    let isolated = wire::ServiceSpec::default();
    let published = wire::ServiceSpec {
        ports: vec![Default::default()],
        ..Default::default()
    };
    let on_host = wire::ServiceSpec {
        host_network: true,
        ..Default::default()
    };
    for (spec, expected) in [
        (isolated, [true, false]),
        (published, [true, true]),
        (on_host, [false, false]),
    ] {
        let mut assignment =
            TaskAssignment::try_from(wire_task(1, wire::DesiredState::Running)).expect("assignment");
        assignment.spec = spec;
        let services = Services::default();
        let nodes = [MeshSupport::Available, MeshSupport::Unavailable];
        assert_eq!(
            nodes.map(|node| needs_proxy(&assignment, &services, node)),
            expected
        );
        // None of these tasks may be rejected by a launcher that lacks the mesh.
        let is_required = network(&assignment, &services).map(|network| network.required);
        assert_eq!(is_required, expected[0].then_some(false));
    }
}

#[test]
fn temporary_volume_of_a_one_off_task_is_a_tmpfs_under_a_disk_limit() {
    let image = AssignedImage::try_from(wire::Image {
        config: Some(wire::ImageConfig {
            command: words("/serve"),
            ..Default::default()
        }),
        ..wire_image()
    })
    .expect("image");
    let mut assignment =
        TaskAssignment::try_from(wire_task(1, wire::DesiredState::Running)).expect("assignment");
    assignment.is_one_off = true;
    assignment.spec.volumes = vec![wire::VolumeMount {
        source: "own-{{.Task.Slot}}".into(),
        path: "/own".into(),
        read_only: false,
        no_copy: false,
    }];
    for (has_disk_limit, expected) in [(false, (1, 0)), (true, (0, 1))] {
        assignment.has_disk_limit = has_disk_limit;
        let spec = task_spec(&assignment, &image, &Services::default()).expect("valid");
        assert_eq!((spec.volumes.len(), spec.tmpfs.len()), expected);
    }
}

#[test]
fn task_argv_combines_service_command_with_image_entrypoint_and_command() {
    let cases = [
        ("", "", "/entry -e", "cmd", Some("/entry -e cmd")),
        ("", "a b", "/entry", "cmd", Some("/entry a b")),
        ("/other", "a", "/entry", "cmd", Some("/other a")),
        ("/other", "", "/entry", "cmd", Some("/other")),
        ("", "", "", "/cmd", Some("/cmd")),
        ("''", "/a", "/entry", "cmd", Some("/a")),
        ("''", "", "/entry", "/cmd", Some("/cmd")),
        ("", "", "", "", None),
    ];
    for (command, arguments, entrypoint, image_command, expected) in cases {
        let service = wire::ServiceSpec {
            command: words(command).iter().map(|word| word.replace("''", "")).collect(),
            arguments: words(arguments),
            ..Default::default()
        };
        let config = wire::ImageConfig {
            entrypoint: words(entrypoint),
            command: words(image_command),
            ..Default::default()
        };
        let got = spec_of(service, config).map(|spec| spec.argv.join(" "));
        let none = "image 'web:1' has no entrypoint or command; specify 'command' in the stack file, or a command after the image";
        let expected = expected.map(String::from).ok_or(none.to_owned());
        assert_eq!(got, expected);
    }
}

#[test]
fn service_environment_overrides_image_variables_without_reordering_them() {
    let service = wire::ServiceSpec {
        command: words("/x"),
        environment: words("B=2=3 C="),
        ..Default::default()
    };
    let config = wire::ImageConfig {
        environment: words("B=1 A=1"),
        ..Default::default()
    };
    let spec = spec_of(service.clone(), config).expect("spec");
    let summary: Vec<_> = spec
        .env
        .iter()
        .map(|(name, value)| format!("{name}:{value}"))
        .collect();
    assert_eq!(summary, ["B:2=3", "A:1", "C:"]);
    for bad in ["novalue", "=x"] {
        let config = wire::ImageConfig {
            environment: words(bad),
            ..Default::default()
        };
        assert_eq!(
            spec_of(service.clone(), config),
            Err(format!("the environment entry '{bad}' has no '='"))
        );
    }
}

#[test]
fn placeholders_cannot_multiply_the_environment_or_the_files_beyond_their_limits() {
    let template = r#"{{env "A"}}"#.repeat(30);
    let service = wire::ServiceSpec {
        command: words("/x"),
        environment: vec![format!("A={}", "x".repeat(30_000)), format!("B={template}")],
        ..Default::default()
    };
    let error = spec_of(service.clone(), wire::ImageConfig::default()).expect_err("900 kB");
    assert!(error.contains("the environment exceeds"), "{error}");

    let mut assignment =
        TaskAssignment::try_from(wire_task(1, wire::DesiredState::Running)).expect("assignment");
    assignment.spec = service;
    assignment.file_mounts[0].template = true;
    assignment.file_mounts = vec![assignment.file_mounts[0].clone(); 64];
    let sizes = |count: usize| {
        let contents = file_contents(&assignment, &vec![template.as_bytes(); count]);
        contents.map(|contents| Vec::from_iter(contents.iter().map(|content| content.len())))
    };
    assert_eq!(sizes(2), Ok(vec![900_000; 2]));
    assert!(sizes(64).is_err());
}

#[test]
fn service_without_resource_limits_gets_the_cluster_or_launcher_defaults() {
    let service = wire::ServiceSpec {
        default_limit: Some(wire::Resources {
            pids: 99,
            ..Default::default()
        }),
        command: words("/x"),
        tmpfs: vec![wire::TmpfsMount {
            path: "/data".into(),
            size_bytes: 0,
            ..Default::default()
        }],
        secrets: vec![wire::SecretReference {
            secret_id: vec![5; 16],
            name: "password".into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let spec = spec_of(
        service,
        wire::ImageConfig {
            user: "app".into(),
            ..Default::default()
        },
    )
    .expect("spec");
    assert_eq!(spec.limits.memory_bytes, 0);
    assert_eq!((spec.limits.pids, spec.limits.cpu_millis), (99, None));
    assert_eq!(
        spec.tmpfs,
        [Tmpfs {
            path: "/data".into(),
            ..Default::default()
        }]
    );
    assert_eq!(
        spec.secrets,
        [SecretFile {
            name: "password".into(),
            ..Default::default()
        }]
    );
    assert_eq!((spec.user.as_str(), spec.hostname.as_str()), ("app", "web-1"));
}

#[test]
fn default_sandbox_mode_depends_on_whether_the_task_runs_as_root() {
    use bulkhead_proto::wire::Sandbox::{Baseline, Restricted, Unspecified};
    let cases = [
        ("", "", Unspecified, None, (SandboxMode::Baseline, true)),
        ("", "root:root", Unspecified, None, (SandboxMode::Baseline, true)),
        ("", "redis", Unspecified, None, (SandboxMode::Restricted, false)),
        ("1000", "", Unspecified, None, (SandboxMode::Restricted, false)),
        ("", "", Restricted, None, (SandboxMode::Restricted, false)),
        ("", "", Unspecified, Some(true), (SandboxMode::Baseline, false)),
        ("", "app", Baseline, None, (SandboxMode::Baseline, true)),
        (
            "",
            "app",
            Unspecified,
            Some(false),
            (SandboxMode::Restricted, true),
        ),
    ];
    for (user, image_user, sandbox, read_only, expected) in cases {
        let service = wire::ServiceSpec {
            command: words("/x"),
            user: user.into(),
            sandbox: sandbox.into(),
            read_only,
            ..Default::default()
        };
        let config = wire::ImageConfig {
            user: image_user.into(),
            ..Default::default()
        };
        let spec = spec_of(service, config).expect("spec");
        assert_eq!((spec.sandbox, spec.writable), expected, "{user} {image_user}");
    }
}

#[test]
fn image_volume_without_a_matching_mount_becomes_an_anonymous_volume() {
    let mount = |source: &str, path: &str| wire::VolumeMount {
        source: source.into(),
        path: path.into(),
        read_only: false,
        no_copy: false,
    };
    let service = wire::ServiceSpec {
        command: words("/x"),
        volumes: vec![mount("", "/own"), mount("", "/data")],
        tmpfs: vec![wire::TmpfsMount {
            path: "/fast".into(),
            size_bytes: 0,
            ..Default::default()
        }],
        ..Default::default()
    };
    let config = wire::ImageConfig {
        volumes: words("/data/ /fast /var//log /proc /dev/shm / /tmp"),
        ..Default::default()
    };
    let spec = spec_of(service, config).expect("spec");
    let paths: Vec<&str> = spec.volumes.iter().map(|volume| &*volume.path).collect();
    assert_eq!(paths, ["/own", "/data", "/var/log"]);
    let ids = BTreeSet::from_iter(spec.volumes.iter().filter_map(|mount| mount.volume.as_ref()));
    assert_eq!(ids.len(), 3, "each volume outlives the task");
}

#[test]
fn anonymous_volume_passes_only_to_the_tasks_of_its_replica() {
    let mut image = AssignedImage::try_from(wire_image()).expect("image");
    image.config.volumes = words("/data");
    let volume = |number: u8, slot: u32, is_one_off: bool| {
        let task = TaskAssignment::try_from(wire_task(1, wire::DesiredState::Running));
        let assignment = TaskAssignment {
            task: bulkhead_proto::TaskId::from_bytes([number; 16]),
            slot,
            is_one_off,
            ..task.expect("assignment")
        };
        volumes(&assignment, &image).remove(0).volume
    };
    assert!(volume(1, 1, false).is_some());
    assert_eq!(volume(1, 1, false), volume(2, 1, false));
    assert_ne!(volume(1, 1, false), volume(2, 2, false));
    assert_eq!(volume(3, 0, true), None);
}

#[test]
fn system_directories_are_writable_only_if_the_service_disables_read_only_mode() {
    for (read_only, expected) in [(None, false), (Some(true), false), (Some(false), true)] {
        let service = wire::ServiceSpec {
            command: words("/x"),
            read_only,
            ..Default::default()
        };
        let spec = spec_of(service, wire::ImageConfig::default()).expect("spec");
        assert_eq!(spec.options.writable_system_directories, expected);
    }
}
