use super::*;
use bulkhead_proto::wire::PublishedPort;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};

fn task(n: u8) -> TaskId {
    TaskId::from_bytes([n; 16])
}

fn egress_rule(text: &str) -> EgressDestination {
    text.parse().expect("a valid egress rule")
}

/// Returns a routing table in which task 1 belongs to the service `web` and task 2 to `api`. `web`
/// declares the upstreams `api` and `db:5432`, but the policy of `db` does not allow `web`.
fn table() -> RoutingTable {
    let peer = |callers: &[&str], at: Option<u8>| ServiceRoutes {
        inbound_policy: InboundPolicy::new(
            &callers.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>(),
            None,
        ),
        allowed_sources: callers.iter().map(|name| (*name).to_owned()).collect(),
        tasks: at
            .map(|n| (task(n), ([10, 0, 0, n], 7_444).into()))
            .into_iter()
            .collect(),
        slots: at
            .map(|n| (address::of_task(task(n)), SlotNames::default()))
            .into_iter()
            .collect(),
        ..Default::default()
    };
    let upstream = |service: &str, port| Upstream {
        service: service.into(),
        port,
        alias: if service == "api" {
            "backend".into()
        } else {
            String::new()
        },
    };
    let services = [
        ("api", peer(&["web"], Some(2))),
        ("cache", peer(&["web"], None)),
        ("db", peer(&["api"], Some(3))),
    ];
    let task_routes = |service: &str, spec| TaskRoutes::new(service, &spec, &Services::new());
    let wants = vec![
        upstream("api", 8_080),
        upstream("db", 5_432),
        upstream("cache", 0),
        upstream("nosuch", 0),
    ];
    let web = ServiceSpec {
        upstreams: wants,
        egress: ["a.org:443", "10.1.0.0/16:80"]
            .map(|rule| egress_rule(rule).into())
            .into(),
        ..Default::default()
    };
    let port = |target, mode: PublishMode| PublishedPort {
        host: target,
        target,
        mode: mode.into(),
        ..Default::default()
    };
    let api = ServiceSpec {
        ports: vec![port(80, PublishMode::Unspecified), port(81, PublishMode::Host)],
        ..Default::default()
    };
    RoutingTable {
        services: services.map(|(name, routes)| (name.to_owned(), routes)).into(),
        nodes: BTreeSet::new(),
        local_tasks: [
            (task(1), task_routes("web", web)),
            (task(2), task_routes("api", api)),
        ]
        .into(),
        ingress_tasks: BTreeSet::new(),
        ..Default::default()
    }
}

#[test]
fn task_on_an_unresponsive_node_gets_connections_only_if_no_other_replica_exists() {
    for (suspects, expected) in [(&[][..], &[1, 2][..]), (&[1], &[2]), (&[1, 2], &[1, 2])] {
        let routes = ServiceRoutes {
            tasks: [1, 2].map(|n| (task(n), ([10, 0, 0, n], 7_444).into())).into(),
            suspects: suspects.iter().copied().map(task).collect(),
            ..Default::default()
        };
        let preferred = routes.preferred_tasks().map(|(task, _)| task);
        assert!(preferred.eq(expected.iter().copied().map(task)), "{suspects:?}");
    }
}

#[test]
fn starting_task_receives_service_traffic_only_if_no_replica_is_healthy() {
    for (starting, expected) in [(&[1][..], &[2][..]), (&[1, 2], &[1, 2])] {
        let routes = ServiceRoutes {
            tasks: [1, 2].map(|n| (task(n), ([10, 0, 0, n], 7_444).into())).into(),
            starting: starting.iter().copied().map(task).collect(),
            ..Default::default()
        };
        let preferred = routes.preferred_tasks().map(|(task, _)| task);
        assert!(preferred.eq(expected.iter().copied().map(task)), "{starting:?}");
    }
}

#[test]
fn open_connection_survives_loss_of_all_endpoints_but_is_closed_when_permission_is_revoked() {
    let table = table();
    assert!(table.may_connect(task(1), "cache", 6_379), "it has no endpoints");
    assert!(!table.may_connect(task(1), "api", 8_081), "another port");
    assert!(!table.may_connect(task(1), "db", 5_432), "it does not allow web");
}

#[test]
fn connection_is_allowed_only_if_the_client_declares_it_and_the_destination_allows_it() {
    let table = table();
    let web = &table.local_tasks[&task(1)];
    let peer = |name: &str, port| {
        let to = SocketAddrV4::new(web.names[name], port);
        table.resolve_target(task(1), to).map(|target| target.service)
    };
    assert_eq!(peer("api", 8_080), Some("api"));
    assert_eq!(peer("backend", 8_080), Some("api"));
    let task_address = SocketAddrV4::new(address::of_task(task(2)), 8_080);
    let target = table
        .resolve_target(task(1), task_address)
        .expect("a task of api");
    let backend = Backend {
        task: task(2),
        port: 0,
        node_address: None,
    };
    assert_eq!(target.replicas, ReplicaSelection::Slot(Some(backend)));
    assert_eq!(peer("cache", 11_211), Some("cache"));
    for (name, port) in [("api", 22), ("db", 5_432), ("nosuch", 80), ("a.org", 443)] {
        assert_eq!(peer(name, port), None, "{name}:{port}");
    }
    let api = SocketAddrV4::new(web.names["api"], 8_080);
    assert_eq!(table.resolve_target(task(2), api), None);
    let place = |address, port| NetworkDestination { address, port };
    let open = [
        place(web.names["a.org"], 443),
        place(Ipv4Addr::UNSPECIFIED, 80),
        place(*api.ip(), 8_080),
        place(web.names["backend"], 8_080),
        place(*task_address.ip(), 8_080),
    ];
    assert_eq!(
        web.allowed_destinations(&table.services),
        open,
        "a service without tasks is refused as if nothing listened"
    );
}

#[test]
fn tls_port_never_falls_back_to_plaintext() {
    let port = |host| PublishedPort {
        host,
        target: 80,
        ..Default::default()
    };
    let proxy_task = |certificates: Vec<PortCertificate>| ProxyTask {
        task_id: vec![1; 16],
        spec: Some(ServiceSpec {
            ports: vec![port(80), port(443)],
            ..Default::default()
        }),
        certificates,
        ..Default::default()
    };
    let next = |table: &RoutingTable, pem: &[&[u8]]| {
        let certificate = |pem: &&[u8]| PortCertificate {
            port: 443,
            pem: pem.to_vec(),
        };
        table.updated(&ProxyConfig {
            tasks: vec![proxy_task(pem.iter().map(certificate).collect())],
            ..Default::default()
        })
    };
    let is_plain =
        |table: &RoutingTable, port| table.ingress_cert(task(1), port).is_ok_and(|cert| cert.is_none());
    let lost = next(&RoutingTable::default(), &[b""]);
    let plaintext = [0, 80, 443, 444].map(|port| is_plain(&lost, port));
    assert_eq!(plaintext, [false, true, false, false]);
    assert!(is_plain(&next(&lost, &[]), 443));

    // The worker drops the certificate before the last clients have connected.
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
    let about = CertificateParams::new(["shop.example".to_owned()]).expect("a name");
    let pem = about.self_signed(&key).expect("a certificate").pem() + &key.serialize_pem();
    let with_certificate = next(&lost, &[pem.as_bytes()]);
    let site = with_certificate
        .ingress_cert(task(1), 443)
        .expect("the port has a certificate");
    assert!(site.is_some_and(|cert| cert.matches_pem(pem.as_bytes())));
    assert_eq!(next(&with_certificate, &[b""]), with_certificate);
    assert_eq!(next(&with_certificate, &[b"another"]), lost);
}

#[test]
fn task_accepts_connections_only_from_the_services_and_external_clients_that_it_allows() {
    let table = table();
    for (caller, peer, access) in [
        ("web", 2, PortAccess::Any),
        ("db", 2, PortAccess::Denied),
        ("web", 1, PortAccess::Denied),
        ("web", 3, PortAccess::Denied),
        (policy::EXTERNAL_CLIENT, 2, PortAccess::Any),
        (policy::EXTERNAL_CLIENT, 3, PortAccess::Denied),
    ] {
        assert_eq!(
            table.access(caller, task(peer), "tcp/80"),
            access,
            "{caller} {peer}"
        );
    }
    assert!(
        table.accepts_inbound(&table.local_tasks[&task(2)])
            && !table.accepts_inbound(&table.local_tasks[&task(1)])
    );
}

#[test]
fn allowed_client_is_denied_on_a_port_that_it_did_not_declare_as_an_upstream() {
    let mut table = table();
    let api = table.services.get_mut("api").expect("a service");
    api.declared_ports.insert("web".into(), vec![8_080]);
    assert_eq!(table.access("web", task(2), "tcp/8080"), PortAccess::Any);
    assert_eq!(table.access("web", task(2), "tcp/22"), PortAccess::Denied);
}
