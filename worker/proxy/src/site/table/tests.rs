use super::*;
use crate::site::testing::{certificate, config, local_task, service, site};
use proptest::prelude::*;

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

fn at(number: u8) -> (u8, SocketAddr) {
    (number, ([127, 0, 0, number], 7_444).into())
}

#[test]
fn exact_name_comes_before_a_wildcard_of_one_label() {
    let sites = ["*.a.test", "www.a.test"].map(|host| site(host, &["shop_web"]));
    let table = SiteTable::default().updated(&config(sites.into(), Vec::new()), Instant::now());
    let found = ["www.a.test", "x.a.test", "x.y.a.test", "a.test"]
        .map(|name| table.find(name).map(|site| &*site.host));
    assert_eq!(found, [Some("www.a.test"), Some("*.a.test"), None, None]);
}

#[test]
fn key_is_parsed_once_and_kept_only_while_it_is_listed_for_the_same_stack() {
    let pem = certificate("a.test").0.pem.clone();
    let next = |table: &SiteTable, name: &str, pem: Option<&[u8]>| {
        let mut config = config(
            vec![site("a.test", &[name])],
            vec![service("shop_web", &[at(1)]), service("other_web", &[at(1)])],
        );
        config
            .site_certificates
            .extend(pem.map(|pem| wire::SiteCertificate {
                host: "a.test".into(),
                pem: pem.to_vec(),
            }));
        table.updated(&config, Instant::now())
    };
    let first = next(
        &SiteTable::of_node(node(1), SitePorts::default()),
        "shop_web",
        Some(&pem),
    );
    for (service, pem, is_kept) in [
        ("shop_web", Some(&pem[..]), true),
        ("shop_web", Some(&b""[..]), true),
        ("shop_web", Some(&b"garbage"[..]), true),
        ("shop_web", None, false),
        ("shop_elsewhere", Some(&pem[..]), false),
        ("other_web", Some(&b""[..]), false),
    ] {
        let table = next(&first, service, pem);
        assert_eq!(
            (table.keys.is_empty(), table.has_dropped_key(&first)),
            (!is_kept, !is_kept)
        );
    }
}

#[test]
fn former_node_of_a_site_drains_through_its_next_service_only_within_the_stack() {
    let now = Instant::now();
    let placed =
        |name: &str, number| config(vec![site("a.test", &[name])], vec![service(name, &[at(number)])]);
    let first = SiteTable::default().updated(&placed("shop_old", 1), now);
    for (name, expected) in [
        ("shop_new", Some(Grant::Until(now + GRANT_GRACE))),
        ("other_web", None),
    ] {
        let moved = placed(name, 2);
        let table = first.updated(&moved, now).updated(&moved, now + GRANT_GRACE / 2);
        assert_eq!(table.grant(node(1), name, 80), expected);
    }
}

#[test]
fn session_ticket_is_useless_at_another_site_with_the_same_certificate() {
    let (certificate, _) = certificate("*.a.test");
    let [one, other] = [(); 2].map(|()| SiteKey::from_pem(&certificate.pem).expect("a key").config);
    let ticket = one.ticketer.encrypt(b"session").expect("a ticket");
    assert!(one.ticketer.decrypt(&ticket).is_some() && other.ticketer.decrypt(&ticket).is_none());
}

#[test]
fn idle_local_replica_shares_the_requests_only_with_another_version() {
    for (versions, replicas_used) in [([1, 1], 1), ([1, 2], 2)] {
        let tasks = [at(1), at(2)].map(|(id, at)| wire::TaskEndpoint {
            task_id: vec![id; 16],
            address: at.to_string(),
            ..Default::default()
        });
        let service = wire::SiteService {
            tasks: tasks.into(),
            spec_versions: versions.into(),
            ..Default::default()
        };
        let local = ProxyTask {
            task_id: vec![1; 16],
            ready: true,
            route_ports: vec![80],
            ..Default::default()
        };
        let replicas = replicas_of(
            &site("a.test", &["shop_web"]).routes[0],
            Some(&service),
            &[local],
            Arc::default(),
        );
        let mut balancer = lock(&replicas.balancer);
        let picks = [(); 4].map(|()| {
            let backend = balancer.acquire(&[], &BTreeSet::new()).expect("a backend");
            balancer.release(backend);
            backend
        });
        assert_eq!(BTreeSet::from(picks).len(), replicas_used);
    }
}

proptest! {
    #[test]
    fn node_reaches_a_port_only_if_it_shares_a_site_with_it_or_just_did(pairs in prop::collection::vec((0..4_u8, 0..4_u8), 0..4)) {
        let name = |number: u8| format!("shop_{number}");
        let sites = pairs.iter().map(|(a, b)| site(&format!("s{a}{b}.test"), &[&name(*a), &name(*b)]));
        let config = config(sites.collect(), (0..4).map(|n| service(&name(n), &[at(n)])).collect());
        let now = Instant::now();
        let table = SiteTable::default().updated(&config, now);
        let removed = table.updated(&ProxyConfig::default(), now).updated(&ProxyConfig::default(), now + GRANT_GRACE / 2);
        for caller in 1..4 {
            let allows = |table: &SiteTable, port, time| table.grant(node(caller), "shop_0", port).is_some_and(|grant| grant.is_valid(time));
            let shares_site = pairs.contains(&(0, caller)) || pairs.contains(&(caller, 0));
            prop_assert_eq!(allows(&table, 80, now + GRANT_GRACE), shares_site);
            prop_assert_eq!(allows(&removed, 80, now + GRANT_GRACE / 2), shares_site);
            prop_assert!(!allows(&table, 81, now) && !allows(&removed, 80, now + GRANT_GRACE));
        }
    }
}

#[test]
fn node_confirms_routes_only_with_the_same_table_its_ports_and_the_key() {
    let at = SocketAddr::from(([127, 0, 0, 1], 1));
    let mut config = config(vec![site("a.test", &["web"])], vec![service("web", &[(1, at)])]);
    let listed = config
        .published
        .get_or_insert_default()
        .sites
        .get_or_insert_default();
    let query = SiteQuery {
        service: "web".into(),
        routes_digest: listed.digest_of("web"),
        ..Default::default()
    };
    let readiness = |node: u8, config: &ProxyConfig, errors: &PortErrors| {
        let empty = SiteTable::of_node(NodeId::from_bytes([node; 16]), SitePorts::default());
        empty
            .updated(config, Instant::now())
            .readiness(&query, config, errors)
    };
    let (open, closed) = (
        PortErrors::new(),
        PortErrors::from([(SITE_PORTS[0], String::new())]),
    );
    assert_eq!(readiness(2, &config, &open), RouteReadiness::Served);
    assert_eq!(readiness(2, &config, &closed), RouteReadiness::PortClosed);
    assert_eq!(readiness(1, &config, &open), RouteReadiness::NoCertificate);
    config.site_certificates = vec![certificate("a.test").0];
    assert_eq!(readiness(1, &config, &open), RouteReadiness::Served);
    let listed = config
        .published
        .get_or_insert_default()
        .sites
        .get_or_insert_default();
    listed.sites[0].routes[0].port = 81;
    assert_eq!(readiness(1, &config, &open), RouteReadiness::Unspecified);
}

#[test]
fn sites_get_a_published_port_as_soon_as_its_last_task_is_stopping() {
    let mut config = config(vec![site("a.test", &["web"])], Vec::new());
    config.tasks.push(local_task(1, "proxy", 80));
    config.tasks[0].spec.get_or_insert_default().ports = vec![wire::PublishedPort {
        host: 443,
        target: 80,
        ..Default::default()
    }];
    for stopping in [false, true] {
        config.tasks[0].stopping = stopping;
        let table = SiteTable::default().updated(&config, Instant::now());
        assert_eq!(table.has_yielded_https(), !stopping);
    }
}
