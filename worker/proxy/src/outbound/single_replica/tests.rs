use super::*;
use crate::address;
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::wire::{
    AddressLease, ProxyConfig, ProxyTask, ServiceAliases, ServiceEndpoints, ServiceSpec, SlotNames,
    TaskEndpoint, UpstreamServices,
};
use proptest::prelude::*;

/// The offset of the address of `shop_db`. Those of its slots follow.
const DB: u32 = 10;

fn key(offset: u32) -> ReplicaSlotKey {
    let lease = AddressLease {
        offsets: vec![offset],
        ..Default::default()
    };
    ReplicaSlotKey::leased(&lease, 0).expect("the lease has one address")
}

fn at(offset: u32) -> Ipv4Addr {
    address::of_slot(key(offset))
}

/// Returns the only task of `shop_web`.
fn client() -> TaskId {
    key(1).task_id([0; 12])
}

/// Returns a service of the stack `shop` that has the alias `shared`.
fn service(name: &str, offset: u32, replicas: u32) -> ServiceEndpoints {
    let slot = |slot: u32| SlotNames {
        key: key(offset + slot).0,
        name: format!("shop-{name}-{slot}"),
        hostnames: Vec::new(),
    };
    let task = |slot: u32| TaskEndpoint {
        task_id: key(offset + slot).task_id([0; 12]).to_wire(),
        address: "192.0.2.1:7444".into(),
        ..Default::default()
    };
    ServiceEndpoints {
        name: format!("shop_{name}"),
        stack: "shop".into(),
        key: Some(key(offset).0),
        only_slot_key: (replicas <= 1).then(|| key(offset + 1).0),
        local_sources: vec!["shop_web".into()],
        aliases: vec![ServiceAliases {
            service: "shop_web".into(),
            names: vec![name.into(), "shared".into()],
        }],
        slots: (1..=replicas).map(slot).collect(),
        tasks: (1..=replicas).map(task).collect(),
        ..Default::default()
    }
}

fn table(mut services: Vec<ServiceEndpoints>) -> RoutingTable {
    services.push(service("web", 0, 1));
    RoutingTable::default().updated(&ProxyConfig {
        tasks: vec![ProxyTask {
            task_id: client().to_wire(),
            service: "shop_web".into(),
            spec: Some(ServiceSpec::default()),
            own_names: vec!["web".into(), "shared".into()],
            ..Default::default()
        }],
        upstreams: Some(UpstreamServices {
            services,
            ..Default::default()
        }),
        ..Default::default()
    })
}

#[test]
fn name_of_a_service_resolves_by_its_replica_count_and_its_endpoint_mode() {
    for (replicas, dns_round_robin, slots) in [
        (1, false, &[1_u32][..]),
        (3, false, &[0]),
        (3, true, &[1, 2, 3]),
        (0, true, &[]),
    ] {
        let table = table(vec![ServiceEndpoints {
            dns_round_robin,
            ..service("db", DB, replicas)
        }]);
        let expected = Vec::from_iter(slots.iter().map(|slot| at(DB + slot)));
        assert_eq!(
            table.resolve_name(client(), "db"),
            Some(expected),
            "{replicas} {dns_round_robin}"
        );
    }
}

#[test]
fn shared_alias_resolves_to_each_service_of_the_stack_that_has_a_task() {
    let intruder = ServiceEndpoints {
        name: "wiki_x".into(),
        stack: "wiki".into(),
        ..service("x", 40, 1)
    };
    let table = table(vec![
        service("db", DB, 1),
        service("many", 20, 2),
        service("none", 30, 0),
        intruder,
    ]);
    assert_eq!(
        table.resolve_name(client(), "shared"),
        Some([1, 11, 20].map(at).into())
    );
    assert_eq!(
        table.resolve_name(client(), "tasks.shared"),
        Some([1, 11, 21, 22].map(at).into())
    );
}

#[test]
fn task_that_connects_to_another_replica_tells_the_replicas_apart() {
    let mut learned = LearnedReplicas::default();
    learned.record_lookup(&table(vec![service("db", DB, 1)]), client(), "db", &[at(DB + 1)]);
    let scaled = table(vec![service("db", DB, 2)]);
    for (slot, meant) in [(1, 0), (2, 2), (1, 1)] {
        let to = learned.record_connection(&scaled, client(), SocketAddrV4::new(at(DB + slot), 80));
        assert_eq!(*to.ip(), at(DB + meant));
    }
}

proptest! {
    /// Each step scales the service, restarts the proxy, and resolves a name.
    #[test]
    fn cached_address_keeps_the_meaning_of_its_name(
        steps in prop::collection::vec((1..4_u32, prop::sample::select(vec!["db", "db", "shared", "shop-db-1", "tasks.db"])), 1..8),
    ) {
        let file = crate::outbound::address_book::tests::empty_file();
        let (mut cached, mut has_named_replica) = (BTreeSet::new(), false);
        for (replicas, name) in steps {
            let table = table(vec![service("db", DB, replicas)]);
            let mut learned = LearnedReplicas::load(&file);
            let addresses = table.resolve_name(client(), name).expect("a name in the cluster");
            learned.record_lookup(&table, client(), name, &addresses);
            cached.extend(addresses.into_iter().filter(|address| *address != at(1)));
            has_named_replica |= !["db", "shared"].contains(&name);
            for &address in &cached {
                let meant = learned.record_connection(&table, client(), SocketAddrV4::new(address, 80));
                prop_assert_eq!(*meant.ip(), if has_named_replica { address } else { at(DB) });
            }
        }
    }
}
