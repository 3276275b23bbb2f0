use crate::address;
use crate::routing_table::RoutingTable;
use bulkhead_proto::TaskId;
use bulkhead_proto::egress::EgressDestination;
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::wire::{
    AddressLease, ProxyConfig, ProxyTask, ServiceAliases, ServiceEndpoints, ServiceSpec, SlotNames, Upstream,
    UpstreamServices,
};
use proptest::prelude::*;
use std::net::{Ipv4Addr, SocketAddrV4};

/// A name that sorts before `db`, and has the same hash.
const COLLIDES_WITH_DB: &str = "a308094";

fn leased(offset: u32) -> ReplicaSlotKey {
    let lease = AddressLease {
        offsets: vec![offset],
        ..Default::default()
    };
    ReplicaSlotKey::leased(&lease, 0).expect("the lease has one address")
}

fn hashed(name: &str) -> Ipv4Addr {
    address::of_name(name, |_| false)
}

/// Returns a service that shares a network with `shop_web`. With an `offset`, it has that leased address.
fn member(name: &str, offset: Option<u32>, aliases: &[&str]) -> ServiceEndpoints {
    ServiceEndpoints {
        name: name.into(),
        stack: name.split_once('_').expect("a service of a stack").0.into(),
        key: offset.map(|offset| leased(offset).0),
        local_sources: vec!["shop_web".into()],
        aliases: vec![ServiceAliases {
            service: "shop_web".into(),
            names: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
        }],
        ..Default::default()
    }
}

/// A task of `shop_web`, and its node's routing table.
struct TestClient {
    task: TaskId,
    spec: ServiceSpec,
    table: RoutingTable,
}

impl TestClient {
    /// Returns a task that was created at this feature version.
    fn new(feature_version: u32) -> Self {
        let key = if feature_version == 1 {
            ReplicaSlotKey(1)
        } else {
            leased(1)
        };
        let rules = ["api.example.com:443", "*:80"];
        let egress = rules.map(|rule| rule.parse::<EgressDestination>().expect("a valid rule").into());
        Self {
            task: key.task_id([1; 12]),
            spec: ServiceSpec {
                egress: egress.into(),
                ..Default::default()
            },
            table: RoutingTable::default(),
        }
    }

    fn receive(&mut self, mut services: Vec<ServiceEndpoints>) {
        services.push(member("shop_web", None, &["web"]));
        self.table = self.table.updated(&ProxyConfig {
            tasks: vec![ProxyTask {
                task_id: self.task.to_wire(),
                service: "shop_web".into(),
                spec: Some(self.spec.clone()),
                ..Default::default()
            }],
            upstreams: Some(UpstreamServices {
                services,
                ..Default::default()
            }),
            ..Default::default()
        });
    }

    fn look_up(&self, name: &str) -> Option<Ipv4Addr> {
        self.table.resolve_name(self.task, name)?.first().copied()
    }

    /// Returns the service that receives a connection to `at`.
    fn service_at(&self, at: Ipv4Addr) -> Option<&str> {
        let target = self.table.resolve_target(self.task, SocketAddrV4::new(at, 443));
        target.map(|target| target.service)
    }
}

proptest! {
    /// The managers would not even send most of these aliases.
    #[test]
    fn aliases_of_another_stack_change_nothing_that_a_task_reaches_in_its_own_stack_or_outside(
        feature_version in 1..=2_u32,
        has_leases in any::<bool>(),
        updates in prop::collection::vec(
            (
                prop::sample::subsequence(
                    vec![COLLIDES_WITH_DB, "db", "db.shop", "tasks.db", "api.example.com", "example.org", "localhost"],
                    0..=7_usize,
                ),
                any::<bool>(),
            ),
            1..6,
        ),
    ) {
        let offset = |offset: u32| (has_leases || feature_version == 2).then_some(offset);
        let db = member("shop_db", offset(10), &["db", "db.shop"]);
        let mut client = TestClient::new(feature_version);
        client.receive(vec![db.clone()]);
        let cached = client.look_up("db").expect("the name resolves");
        let external = client.table.local_tasks[&client.task].names["api.example.com"];
        for (aliases, db_exists) in updates {
            let mut services = vec![member("blog_web", offset(20), &aliases)];
            services.extend(db_exists.then(|| db.clone()));
            client.receive(services);
            prop_assert_eq!(client.service_at(cached), db_exists.then_some("shop_db"));
            prop_assert_eq!(client.look_up("db"), db_exists.then_some(cached));
            for name in ["db.shop", "tasks.db", "api.example.com", "example.org", "localhost"] {
                let reached = client.look_up(name).and_then(|at| client.service_at(at));
                prop_assert_ne!(reached, Some("blog_web"), "{}", name);
            }
            let routes = &client.table.local_tasks[&client.task];
            prop_assert_eq!(routes.name_at(external).map(String::as_str), Some("api.example.com"));
        }
    }
}

#[test]
fn hashed_address_of_a_name_in_the_own_stack_wins_a_collision() {
    assert_eq!(hashed(COLLIDES_WITH_DB), hashed("db"));
    let mut client = TestClient::new(1);
    client.receive(vec![
        member("blog_web", None, &[COLLIDES_WITH_DB]),
        member("shop_db", None, &["db"]),
    ]);
    // Release 0.1 has given `db` one of these, depending on whether the alias existed when the task started.
    let displaced = address::of_names([COLLIDES_WITH_DB, "db"].into_iter())["db"];
    for at in [hashed("db"), displaced] {
        assert_eq!(client.service_at(at), Some("shop_db"), "{at}");
    }
    let alias = client.look_up(COLLIDES_WITH_DB).expect("the alias resolves");
    assert_eq!(client.service_at(alias), Some("blog_web"));
}

#[test]
fn hashed_address_that_two_other_stacks_claim_reaches_neither() {
    let with_slot = |name: &str, alias: &str| ServiceEndpoints {
        slots: vec![SlotNames {
            key: 7,
            ..Default::default()
        }],
        ..member(name, None, &[alias])
    };
    let mut client = TestClient::new(1);
    client.receive(vec![
        with_slot("blog_web", COLLIDES_WITH_DB),
        with_slot("wiki_store", "db"),
    ]);
    assert_eq!(client.service_at(hashed("db")), None);
    assert_eq!(client.service_at(address::of_slot(ReplicaSlotKey(7))), None);
    let store = client.look_up("db").expect("the alias resolves");
    assert_eq!(client.service_at(store), Some("wiki_store"));
}

#[test]
fn older_task_keeps_its_cached_address_of_a_service_that_gets_a_lease() {
    let mut client = TestClient::new(1);
    client.receive(vec![member("shop_db", None, &["db"])]);
    assert_eq!(client.look_up("db"), Some(hashed("db")));
    for has_restarted in [false, true] {
        if has_restarted {
            client.table = RoutingTable::default();
        }
        client.receive(vec![member("shop_db", Some(10), &["db"])]);
        let at = address::of_slot(leased(10));
        assert_eq!([client.look_up("db"), client.look_up("shop_db")], [Some(at); 2]);
        assert_eq!(
            [client.service_at(hashed("db")), client.service_at(at)],
            [Some("shop_db"); 2]
        );
    }
}

#[test]
fn task_with_a_leased_address_has_local_addresses_only_for_the_names_in_its_spec() {
    let mut client = TestClient::new(2);
    client.spec.upstreams.push(Upstream {
        service: "shop_late".into(),
        ..Default::default()
    });
    let db = member("shop_db", Some(10), &["db", "ledger"]);
    client.receive(vec![db.clone()]);
    assert_eq!(client.service_at(hashed("db")), None);
    let early = client
        .look_up("shop_late")
        .expect("a declared upstream resolves before it exists");
    client.receive(vec![db, member("shop_late", Some(11), &["late"])]);
    assert_eq!(client.service_at(early), Some("shop_late"));
    let aliases = &client.table.local_tasks[&client.task].network_aliases;
    assert_eq!(Vec::from_iter(aliases), ["ledger"]);
}

#[test]
fn alias_or_host_name_of_another_stack_cannot_capture_a_lookup_in_a_search_domain() {
    let mut client = TestClient::new(2);
    client.spec.dns_search = vec!["Example.org.".into()];
    let intruder = ServiceEndpoints {
        slots: vec![SlotNames {
            key: leased(21).0,
            name: "blog-web-1".into(),
            hostnames: vec!["mail".into()],
        }],
        ..member("blog_web", Some(20), &["ldap", "web.blog"])
    };
    client.receive(vec![intruder]);
    assert_eq!([client.look_up("ldap"), client.look_up("mail")], [None; 2]);
    assert_eq!(client.look_up("web.blog"), Some(address::of_slot(leased(20))));
}

#[test]
fn service_of_a_stack_named_com_does_not_hide_an_external_host() {
    let mut client = TestClient::new(2);
    client.receive(vec![member("com_example", Some(20), &["example.com"])]);
    assert_eq!(client.look_up("example.com"), None);
    assert_eq!(client.look_up("com_example"), Some(address::of_slot(leased(20))));
}

#[test]
fn host_name_that_the_managers_hide_from_a_client_does_not_resolve() {
    let mut client = TestClient::new(2);
    let intruder = ServiceEndpoints {
        slots: vec![SlotNames {
            key: leased(21).0,
            name: "blog-web-1".into(),
            hostnames: vec!["db".into(), "www".into()],
        }],
        hidden_hostnames: vec![ServiceAliases {
            service: "shop_web".into(),
            names: vec!["db".into()],
        }],
        ..member("blog_web", Some(20), &["web.blog"])
    };
    client.receive(vec![intruder]);
    assert_eq!(client.look_up("db"), None);
    assert_eq!(client.look_up("www"), Some(address::of_slot(leased(21))));
}

#[test]
fn former_names_beyond_the_total_are_forgotten_at_the_cost_of_the_stack_that_chose_them() {
    let mut client = TestClient::new(2);
    client.receive(vec![
        member("shop_db", Some(2), &["db"]),
        member("blog_web", Some(3), &["a", "b", "c", "d", "e", "f", "g", "h"]),
    ]);
    client.receive(Vec::new());
    for (total, has_foreign) in [(100, true), (8, false)] {
        let mut tasks = client.table.local_tasks.clone();
        super::limit_former_names(&mut tasks, total);
        let names = tasks[&client.task].addresses.first_names.as_ref().expect("names");
        assert!(names.contains_key("db"));
        assert_eq!(names.contains_key("a"), has_foreign);
    }
}
