use bulkhead_proto::object::IntoObject as _;
use bulkhead_proto::wire::Meta;

use super::fixtures::{id, node, service, snapshot, task};
use super::*;

fn at(version: u64, mut object: Any) -> Any {
    object.set_meta(Meta {
        version,
        ..Meta::default()
    });
    object
}

fn put(index: u64, object: Any) -> Event {
    Event {
        index,
        change: Some(event::Change::Put(at(index, object).into_object())),
        ..Event::default()
    }
}

fn delete(index: u64, object: &Any) -> Event {
    Event {
        index,
        change: object.key().map(|key| event::Change::Deleted(key.to_wire())),
        ..Event::default()
    }
}

#[test]
fn indexes_follow_a_task_that_is_placed_and_deleted() {
    let mut cluster = snapshot([node(1, "a"), node(2, "b"), service(1, "web"), task(9, 1, 1)]);
    let counts = |cluster: &Snapshot| {
        let on_nodes = cluster
            .sorted::<Node>()
            .map(|node| cluster.tasks_of(node).count());
        let of_services = cluster
            .all::<Service>()
            .map(|service| cluster.tasks_of(service).count());
        Vec::from_iter(on_nodes.chain(of_services).chain([cluster.count(Kind::Task)]))
    };
    assert_eq!(counts(&cluster), [1, 0, 1, 1]);
    cluster.apply(put(5, task(9, 1, 2)));
    assert_eq!(counts(&cluster), [0, 1, 1, 1]);
    cluster.apply(delete(6, &task(9, 1, 2)));
    assert_eq!(counts(&cluster), [0, 0, 0, 0]);
}

#[test]
fn change_that_is_older_than_the_listing_is_ignored() {
    let mut cluster = snapshot([at(10, service(1, "new"))]);
    cluster.apply(put(7, service(1, "old")));
    cluster.apply(delete(8, &service(1, "old")));
    assert!(cluster.named::<Service>("new").is_some() && cluster.named::<Service>("old").is_none());
}

#[test]
fn name_that_has_moved_to_another_object_survives_the_removal_of_the_first() {
    let mut cluster = snapshot([node(1, "a")]);
    cluster.apply(put(5, node(2, "a")));
    cluster.apply(delete(5, &node(1, "a")));
    assert_eq!(cluster.named::<Node>("a").map(|node| &node.id), Some(&id(2)));
}

#[test]
fn object_that_a_listing_omits_is_dropped_unless_it_is_newer() {
    let listed = at(1, node(1, "listed"));
    let keys = BTreeSet::from_iter(listed.key());
    let mut cluster = snapshot([
        listed,
        at(1, node(2, "hidden")),
        at(9, node(3, "new")),
        service(1, "web"),
    ]);
    cluster.retain(Kind::Node, &keys, 5);
    assert_eq!(
        Vec::from_iter(cluster.sorted::<Node>().map(|node| &node.name)),
        ["listed", "new"]
    );
    assert_eq!(cluster.count(Kind::Service), 1);
}

#[test]
fn recent_events_are_bounded_and_name_removed_objects() {
    let mut cluster = snapshot([service(1, "web"), task(2, 1, 1)]);
    for index in 0..3_000 {
        cluster.record(&delete(index, &task(2, 1, 1)), |_| String::new());
    }
    assert_eq!(cluster.events().count(), MAX_EVENTS);
    let newest = cluster.events().next().expect("an event");
    assert_eq!(
        (newest.index, &*newest.name, newest.action),
        (2_999, "web.2", "removed")
    );
}
