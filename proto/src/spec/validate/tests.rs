use super::lifecycle::DAY_MS;
use super::*;
use crate::egress::EgressDestination;
use crate::limits;
use crate::wire::{
    Constraint, Label, PublishedPort, Resources, RestartPolicy, SecretReference, ServiceSpec, TmpfsMount,
    UpdatePolicy,
};

fn valid_spec() -> ServiceSpec {
    ServiceSpec {
        name: "web".into(),
        image_name: "web:1".into(),
        replicas: 3,
        ..Default::default()
    }
}

/// Asserts which fields are invalid after `change` is applied to a valid spec.
#[track_caller]
fn check(change: impl FnOnce(&mut ServiceSpec), expected: &[&str]) {
    let mut changed = valid_spec();
    change(&mut changed);
    let errors = validate_spec(&changed).err().unwrap_or_default();
    let fields: Vec<_> = errors.iter().map(|error| &error.field[..]).collect();
    assert_eq!(fields, expected, "{errors:?}");
}

#[test]
fn host_name_and_resolver_settings_cannot_inject_lines_into_the_tasks_files() {
    check(
        |spec| spec.hostname = "{{.Service.Name}}_{{.Task.Slot}}".into(),
        &[],
    );
    for hostname in [
        "a\nb",
        "{{.Task.Number}}",
        "{{.Task.ID}}{{.Node.ID}}{{.Service.ID}}",
    ] {
        check(|spec| spec.hostname = hostname.into(), &["hostname"]);
    }
    check(|spec| spec.domainname = "a b".into(), &["domainname"]);
    check(
        |spec| spec.dns_search = words(&[".", "lan.", "a\nb"]),
        &["dns_search[2]"],
    );
    check(
        |spec| spec.dns_options = words(&["ndots:2", "a b"]),
        &["dns_options[1]"],
    );
    check(
        |spec| spec.groups = words(&["audio", "44", "70000"]),
        &["groups[2]"],
    );
    let hosts = [
        ("a", "host-gateway"),
        ("b", "::1"),
        ("c d", "192.0.2.1"),
        ("e", "db"),
    ];
    let hosts = hosts.map(|(name, address)| wire::ExtraHost {
        name: name.into(),
        address: address.into(),
    });
    check(
        |spec| spec.extra_hosts = hosts.into(),
        &["extra_hosts[2]", "extra_hosts[3]"],
    );
}

#[test]
fn dns_server_that_no_egress_rule_allows_is_rejected() {
    for (rules, expected) in [
        (&[][..], &[][..]),
        (&["api.example.com:443"], &["dns"]),
        (&["api.example.com:443", "192.0.2.53:53"], &[]),
    ] {
        let rule = |text: &&str| text.parse::<EgressDestination>().expect("a valid rule").into();
        let change = |spec: &mut ServiceSpec| {
            spec.dns = words(&["127.0.0.11", "192.0.2.53"]);
            spec.egress = rules.iter().map(rule).collect();
        };
        check(change, expected);
    }
}

fn label(key: &str, value: &str) -> Label {
    Label {
        key: key.into(),
        value: value.into(),
    }
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}

fn tmpfs(path: &str, size_bytes: u64) -> TmpfsMount {
    TmpfsMount {
        path: path.into(),
        size_bytes,
        ..Default::default()
    }
}

fn secret(name: &str) -> SecretReference {
    SecretReference {
        name: name.into(),
        ..Default::default()
    }
}

fn port(host: u32, target: u32) -> PublishedPort {
    PublishedPort {
        host,
        target,
        ..Default::default()
    }
}

fn constraint(key: &str, value: &str) -> Constraint {
    Constraint {
        key: key.into(),
        equal: true,
        value: value.into(),
        ..Default::default()
    }
}

#[test]
fn fully_populated_service_spec_passes_validation() {
    check(
        |spec| {
            spec.labels = vec![label("team/a.b", "x y")];
            spec.command = words(&["/bin/web"]);
            spec.arguments = words(&["", "-v"]);
            spec.environment = words(&["A=", "B=1=2", "_c.d-e=x"]);
            spec.user = "1000:app".into();
            spec.tmpfs = vec![
                tmpfs("/cache", 0),
                tmpfs("/dev/shm", 0),
                tmpfs("/run/app", 1 << 20),
            ];
            spec.secrets = vec![secret("db-password"), secret("tls.key")];
            spec.ports = vec![port(8080, 80), port(8081, 80)];
            spec.constraints = vec![constraint("node.labels.zone", "eu")];
            // A reservation larger than any node is valid; the scheduler explains why it does not fit.
            spec.reservation = Some(Resources {
                memory_bytes: 900 << 30,
                ..Default::default()
            });
        },
        &[],
    );
}

#[test]
fn all_service_spec_errors_are_reported_with_hints() {
    let mut invalid = valid_spec();
    invalid.name = "Web".into();
    invalid.replicas = limits::MAX_REPLICAS + 1;
    invalid.ports = vec![port(70_000, 0)];
    let errors = validate_spec(&invalid).expect_err("wrong");
    let messages: Vec<_> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(
        messages,
        [
            "name: 'Web' is not a valid name; use a-z, 0-9, '-' and '_', start and end with a letter or digit, at most 63 \
             characters",
            "replicas: 100001; the limit is 100000; use a smaller value",
            "ports[0].host: 70000 is not a port; use 1 to 65535",
            "ports[0].target: 0 is not a port; use 1 to 65535",
        ]
    );
}

#[test]
fn service_with_tls_must_publish_a_port_and_have_exactly_one_certificate() {
    let site = |name: &str, tls_port| SecretReference {
        tls_port,
        ..secret(name)
    };
    let errors_for = |secrets: &[SecretReference]| {
        let mut request = valid_spec();
        request.ports = vec![
            port(443, 80),
            port(8443, 80),
            PublishedPort {
                udp: true,
                ..port(444, 80)
            },
        ];
        request.secrets = secrets.to_vec();
        let errors = validate_spec(&request).err().unwrap_or_default();
        let messages = errors
            .iter()
            .map(|error| format!("{}: {}", error.field, error.problem));
        messages.collect::<Vec<_>>().join("; ")
    };
    assert_eq!(errors_for(&[site("a", 443), secret("b")]), "");
    assert_eq!(errors_for(&[site("a", 443), site("a", 8443), secret("a")]), "");
    assert_eq!(
        errors_for(&[site("a", 443), site("b", 443)]),
        "secrets[1]: port 443 has two certificates"
    );
    for port in [80, 444] {
        assert_eq!(
            errors_for(&[site("a", port)]),
            format!(
                "secrets[0]: cannot terminate TLS on port {port}, which the service does not publish as a fixed port"
            )
        );
    }
}

#[test]
fn labels_can_be_validated_separately_from_a_service_spec() {
    assert_eq!(validate_labels("labels", &[label("a", "1")]), []);
    let invalid = [
        label("", "1"),
        label("a b", "1"),
        label("a", "\u{1b}[2J"),
        label("b", "gpj.\u{202e}exe"),
        label("a", &"x".repeat(256)),
    ];
    let fields: Vec<_> = validate_labels("labels", &invalid)
        .into_iter()
        .map(|error| error.field)
        .collect();
    assert_eq!(
        fields,
        [
            "labels[0]",
            "labels[1]",
            "labels[2]",
            "labels[3]",
            "labels[4]",
            "labels[4]"
        ]
    );
    let many: Vec<_> = (0..=limits::MAX_LABELS)
        .map(|n| label(&n.to_string(), ""))
        .collect();
    assert_eq!(validate_labels("label_add", &many)[0].field, "label_add: entries");
}

#[test]
fn image_command_environment_and_user_are_validated() {
    check(|spec| spec.image_name = String::new(), &["image"]);
    check(|spec| spec.image_name = "a b".into(), &["image"]);
    check(|spec| spec.image_name = "x".repeat(256), &["image"]);
    check(|spec| spec.command = words(&[""]), &[]);
    check(|spec| spec.command = words(&["", "x"]), &["command"]);
    check(|spec| spec.command = words(&["a\0b"]), &["command[0]"]);
    check(
        |spec| spec.arguments = vec![String::new(); limits::MAX_ARGUMENTS + 1],
        &["arguments: entries"],
    );
    check(
        |spec| spec.environment = words(&["novalue", "=x", "1a=x", "a b=x"]),
        &[
            "environment[0]",
            "environment[1]",
            "environment[2]",
            "environment[3]",
        ],
    );
    check(
        |spec| spec.environment = words(&["A=1", "A=2", "B=\0"]),
        &["environment[1]", "environment[2]"],
    );
    check(
        |spec| spec.environment = vec![format!("A={}", "x".repeat(limits::MAX_ENVIRONMENT_ENTRY_BYTES))],
        &["environment[0]"],
    );
    for user in ["root", "0", "65534:65534", "www-data"] {
        check(|spec| spec.user = user.into(), &[]);
    }
    for user in [":", "a:", ":a", "65535", "4294967296", "a b", "-1:\n", "../x"] {
        check(|spec| spec.user = user.into(), &["user"]);
    }
}

#[test]
fn service_spec_validation_errors_never_contain_environment_variable_values() {
    let mut invalid = valid_spec();
    invalid.environment = words(&["A=1", "A=canary-5", "bad name=canary-5", "canary-5"]);
    let errors = format!("{:?}", validate_spec(&invalid).expect_err("wrong"));
    assert!(!errors.contains("canary-5"), "{errors}");
}

#[test]
fn tmpfs_options_are_validated() {
    for (mode, uid, gid, shm_bytes) in [
        (Some(0o10000), 0, 0, 0),
        (None, 65_535, 0, 0),
        (None, 0, 65_535, 0),
        (None, 0, 0, 1 << 20),
    ] {
        let change = |spec: &mut ServiceSpec| {
            spec.shm_bytes = shm_bytes;
            spec.tmpfs = vec![TmpfsMount {
                mode,
                uid,
                gid,
                ..tmpfs("/dev/shm", 0)
            }];
        };
        check(change, &["tmpfs[0]"]);
    }
}

#[test]
fn mount_points_and_secret_names_are_validated() {
    for path in ["", "/", "cache", "/a/../b", "/a//b", "/a/", "/a\n", "/./a"] {
        check(|spec| spec.tmpfs = vec![tmpfs(path, 0)], &["tmpfs[0]"]);
    }
    for path in ["/proc", "/dev/shm/x", "/run/secrets", "/run/secrets/x"] {
        check(|spec| spec.tmpfs = vec![tmpfs(path, 0)], &["tmpfs[0]"]);
    }
    check(|spec| spec.tmpfs = vec![tmpfs("/devices", 1)], &["tmpfs[0]"]);
    check(
        |spec| spec.tmpfs = vec![tmpfs("/a", 0), tmpfs("/a", 0)],
        &["tmpfs[1]"],
    );
    check(
        |spec| spec.tmpfs = (0..17).map(|n| tmpfs(&format!("/{n}"), 0)).collect(),
        &["tmpfs: entries"],
    );
    for name in ["", ".", "..", "a/b", "a b", &"x".repeat(256)] {
        check(|spec| spec.secrets = vec![secret(name)], &["secrets[0]"]);
    }
    check(
        |spec| spec.secrets = vec![secret("a"), secret("a")],
        &["secrets[1]"],
    );
}

#[test]
fn egress_destinations_are_validated() {
    let egress = |destinations: &[&str]| {
        let destinations = destinations.iter().map(|text| match text.rsplit_once(':') {
            Some((host, port)) => wire::Egress {
                host: host.into(),
                port: port.parse().expect("a port"),
            },
            None => wire::Egress {
                host: (*text).into(),
                port: 0,
            },
        });
        destinations.collect::<Vec<_>>()
    };
    check(|spec| spec.egress = egress(&["a.org:443", "a.org:80", "*"]), &[]);
    check(
        |spec| spec.egress = egress(&["a.org:443", "a.org:443", "localhost:1", "a.org"]),
        &["egress[1]", "egress[2]", "egress[3]"],
    );
    check(
        |spec| {
            spec.egress = egress(&["db:1"]);
            spec.upstreams = vec![wire::Upstream {
                service: "db".into(),
                port: 0,
                alias: String::new(),
            }];
        },
        &["egress[0]"],
    );
}

#[test]
fn ports_and_constraints_are_validated() {
    check(
        |spec| spec.ports = vec![port(80, 1), port(80, 2)],
        &["ports[1].host"],
    );
    check(
        |spec| spec.constraints = vec![constraint("node.zone", "a"), constraint("node.id", "")],
        &["constraints[0]", "constraints[1]"],
    );
    let by_host = |spec: &mut ServiceSpec| spec.constraints = vec![constraint("node.hostname", "a")];
    check(by_host, &[]);
    check(
        |spec| {
            by_host(spec);
            spec.secrets = vec![secret("a")];
        },
        &["constraints[0]"],
    );
}

#[test]
fn out_of_range_numbers_in_service_spec_are_rejected() {
    let resources = |cpu_millis, memory_bytes, pids| {
        Some(Resources {
            cpu_millis,
            memory_bytes,
            pids,
        })
    };
    check(
        |spec| spec.limit = resources(10_000_001, (4 << 20) - 1, 100_001),
        &["limit.cpu", "limit.memory", "limit.pids"],
    );
    check(
        |spec| spec.reservation = resources(0, 0, 1),
        &["reservation.pids"],
    );
    check(
        |spec| {
            spec.reservation = resources(200, 64 << 20, 0);
            spec.limit = resources(100, 32 << 20, 0);
        },
        &["limit.cpu", "limit.memory"],
    );
    check(
        |spec| {
            spec.restart = Some(RestartPolicy {
                condition: 9,
                delay_ms: DAY_MS + 1,
                max_attempts: 0,
                ..Default::default()
            });
            spec.update = Some(UpdatePolicy {
                parallelism: limits::MAX_REPLICAS + 1,
                monitor_ms: DAY_MS + 1,
                ..Default::default()
            });
            spec.stop_grace_ms = DAY_MS + 1;
        },
        &[
            "restart.condition",
            "restart.delay",
            "update.monitor",
            "update.parallelism",
            "stop_grace",
        ],
    );
}

#[test]
fn service_spec_size_and_number_of_reported_validation_errors_are_limited() {
    check(
        |spec| spec.environment = (0..3).map(|n| format!("A{n}={}", "x".repeat(30 << 10))).collect(),
        &["spec"],
    );
    let mut invalid = valid_spec();
    invalid.environment = vec![String::new(); 10_000];
    assert_eq!(validate_spec(&invalid).expect_err("wrong").len(), MAX_ERRORS);
}

/// Checks that a published port's bind address is either unset or one valid address in canonical form.
#[test]
fn bind_address_of_a_published_port_must_be_in_canonical_form_if_set() {
    let accepted = |address_v6: &[u8], address: u32| {
        let mut request = valid_spec();
        request.ports = vec![PublishedPort {
            address,
            address_v6: address_v6.to_vec(),
            ..port(8080, 80)
        }];
        validate_spec(&request).is_ok()
    };
    let mapped = std::net::Ipv4Addr::LOCALHOST.to_ipv6_mapped().octets();
    assert!(accepted(&[], 0) && accepted(&[], 1) && accepted(&[0x20; 16], 0));
    let all_ipv4 = std::net::Ipv4Addr::UNSPECIFIED.to_ipv6_mapped().octets();
    assert!(accepted(&[0; 16], 0) && accepted(&all_ipv4, 0));
    for (address_v6, address) in [
        (&[0; 16][..], 1),
        (&[0x20; 15], 0),
        (&[0x20; 16], 1),
        (&mapped, 0),
    ] {
        assert!(!accepted(address_v6, address), "{address_v6:?} and {address}");
    }
}

#[test]
fn validation_skips_the_list_entries_beyond_the_length_limit() {
    let port = |host| PublishedPort {
        host,
        target: 80,
        ..Default::default()
    };
    let with_duplicate = (1..=64).chain([1]).map(port).collect();
    check(|spec| spec.ports = with_duplicate, &["ports: entries"]);
}

#[test]
fn long_hostname_template_is_rejected_even_if_it_expands_to_a_short_name() {
    let template = format!("web{}", r#"{{env "UNSET"}}"#.repeat(100));
    check(|spec| spec.hostname = template, &["hostname"]);
}

#[test]
fn stack_is_checked_for_invalid_services_shared_ports_and_its_size() {
    let publishing = |name: &str, host| ServiceSpec {
        name: name.into(),
        ports: vec![PublishedPort {
            host,
            target: 80,
            ..Default::default()
        }],
        ..valid_spec()
    };
    let errors = |services: &[ServiceSpec]| -> Vec<String> {
        let errors = validate_stack(services).into_iter();
        errors
            .map(|(name, error)| format!("{name} {}", error.field))
            .collect()
    };
    let services = [
        publishing("a", 80),
        publishing("b", 81),
        publishing("c", 80),
        publishing("d", 70_000),
        publishing("e", 0),
        publishing("f", 0),
    ];
    assert_eq!(errors(&services), ["c ports", "d ports[0].host"]);
    let many = vec![valid_spec(); limits::MAX_STACK_SERVICES + 1];
    assert_eq!((errors(&many).len(), errors(&many[1..]).len()), (1, 0));
}
