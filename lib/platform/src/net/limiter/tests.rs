use std::io::Write as _;
use std::net::{TcpListener, TcpStream};

use proptest::prelude::*;

use super::*;

const KIB: usize = 1 << 10;
const ONE: Resources = Resources::connections(1);

type Permits = Vec<Arc<ConnectionPermit>>;

fn limiter(descriptors: usize, bytes: usize) -> ConnectionLimiter {
    ConnectionLimiter::new("test", Resources { descriptors, bytes })
}

fn task(number: u8) -> Client {
    Client::new(&[Account::Task(TaskId::from_bytes([number; 16]))])
}

fn external(port: u16, address: &str) -> Client {
    let port = Client::new(&[Account::Port(HostPort::new(port, false))]);
    port.replaceable().at(address.parse().expect("an address"))
}

/// Tries to open a connection for each client, and returns those that were admitted.
fn connect(limiter: &ConnectionLimiter, clients: impl IntoIterator<Item = Client>) -> Permits {
    let clients = clients.into_iter();
    clients.filter_map(|client| limiter.admit(client, ONE)).collect()
}

fn open(permits: &Permits) -> Vec<bool> {
    permits.iter().map(|permit| !permit.is_closed()).collect()
}

#[test]
fn single_client_may_use_all_connection_slots_until_they_run_out() {
    let limiter = limiter(4, KIB);
    let mut permits = connect(&limiter, vec![task(1); 6]);
    assert_eq!(open(&permits), [true; 4]);
    permits.pop();
    assert_eq!(connect(&limiter, vec![task(1); 2]).len(), 1);
}

#[test]
fn connection_limiter_evicts_from_the_client_with_the_most_connections() {
    let limiter = limiter(5, KIB);
    let first = connect(&limiter, vec![task(1); 5]);
    let second = connect(&limiter, vec![task(2); 2]);
    assert_eq!(open(&first), [true, true, true, false, false]);
    assert_eq!(open(&second), [true; 2]);
}

#[test]
fn new_connection_evicts_the_oldest_idle_connection_from_the_same_address() {
    let limiter = limiter(3, KIB);
    let other = connect(&limiter, [external(80, "192.0.2.1")]);
    let flood = connect(&limiter, vec![external(80, "192.0.2.2"); 4]);
    assert_eq!(open(&other), [true]);
    assert_eq!(open(&flood), [false, false, true, true]);
}

#[test]
fn idle_connection_flood_does_not_evict_established_connections() {
    let limiter = limiter(20, KIB);
    let pool = connect(&limiter, vec![external(80, "192.0.2.1"); 4]);
    pool.iter().for_each(|permit| permit.establish());
    let other_port = connect(&limiter, vec![external(443, "192.0.2.1"); 4]);
    let addresses = (0..200).map(|last| external(80, &format!("198.51.100.{last}")));
    let flood = connect(&limiter, addresses);
    assert_eq!(flood.len(), 200, "a new address is always admitted");
    assert_eq!((open(&pool), open(&other_port)), (vec![true; 4], vec![true; 4]));
}

#[test]
fn flood_from_many_addresses_does_not_evict_a_new_client_that_uses_slightly_more() {
    let limiter = limiter(2_000, 2_000);
    let addresses = (0..2_000).map(|host| external(80, &format!("198.18.{}.{}", host / 250, host % 250)));
    let flood = connect(&limiter, addresses);
    let customer = connect(&limiter, vec![external(80, "192.0.2.1"); 3]);
    assert_eq!(open(&customer), [true; 3]);
    assert_eq!(open(&flood)[..4], [false, false, false, true]);
}

#[test]
fn ipv6_addresses_are_grouped_by_host_prefix_and_by_site_prefix() {
    let at = |address| external(80, address);
    assert_eq!(at("2001:db8:1:2::1"), at("2001:db8:1:2:ffff::"));
    assert_ne!(at("2001:db8:1:2::1"), at("2001:db8:1:3::1"));
    assert_eq!(at("::ffff:192.0.2.1"), at("192.0.2.1"));

    let limiter = limiter(10, KIB);
    let other_site = connect(&limiter, vec![at("2001:db8:2::1"); 4]);
    let subnets = (0..100).map(|subnet| external(80, &format!("2001:db8:1:{subnet}::1")));
    let _flood = connect(&limiter, subnets);
    assert_eq!(open(&other_site), [true; 4]);
}

#[test]
fn memory_shortage_closes_the_connection_with_the_most_buffered_data() {
    let limiter = limiter(100, 1_000 * KIB);
    let (heavy, light) = (connect(&limiter, vec![task(1); 3]), connect(&limiter, [task(2)]));
    let _buffers = [
        heavy[0].reserve_buffer(64 * KIB),
        heavy[1].reserve_buffer(800 * KIB),
        light[0].reserve_buffer(256 * KIB),
    ];
    assert_eq!(
        (open(&heavy), open(&light)),
        (vec![true, false, true], vec![true])
    );
}

#[tokio::test]
async fn socket_buffers_count_against_their_connection_until_the_socket_is_closed() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut sender = TcpStream::connect(listener.local_addr().expect("an address")).expect("a connection");
    let (receiver, _) = listener.accept().expect("a connection");
    sender.set_nonblocking(true).expect("an open socket");
    let chunk = vec![0; 64 * KIB];
    let sent_bytes: usize = std::iter::from_fn(|| sender.write(&chunk).ok()).sum();

    let (large, small) = (limiter(10, 1 << 30), limiter(10, 32 * KIB));
    let mut permits = connect(&large, [task(1)]);
    permits.extend(connect(&small, [task(1), task(1), task(2)]));
    for permit in &permits[..2] {
        permit.watch_socket(&sender);
        permit.watch_socket(&receiver);
    }
    // The kernel may move data from one socket to the other during the measurement.
    assert!(large.measure().await.socket_bytes >= sent_bytes / 2);
    assert!(large.used().bytes >= sent_bytes / 4);
    assert!(small.measure().await.has_closed_connections);
    assert_eq!(open(&permits), [true, false, true, true]);

    drop((sender, receiver));
    assert_eq!(large.measure().await.socket_bytes, 0);
    assert_eq!(large.used(), ONE);
}

#[test]
fn unaccounted_memory_closes_a_connection_of_the_client_that_has_reserved_the_most_in_total() {
    let limiter = limiter(10, 1 << 30);
    let permits = connect(&limiter, [task(1), task(1), task(2)]);
    let _buffers = [(0, 96), (1, 64), (2, 128)]
        .map(|(number, kib): (usize, usize)| permits[number].reserve_buffer(kib * KIB));
    limiter.close_largest_reservation();
    assert_eq!(open(&permits), [false, true, true]);
}

#[test]
fn released_memory_is_available_to_other_connections() {
    let limiter = limiter(100, 1_000 * KIB);
    let permits = connect(&limiter, [task(1), task(2)]);
    for permit in [0, 1, 0, 1] {
        drop(permits[permit].reserve_buffer(800 * KIB));
    }
    assert_eq!((open(&permits), limiter.used().bytes), (vec![true; 2], 2));
}

#[test]
fn connection_whose_buffer_drains_and_fills_again_is_not_stalled() {
    let limiter = limiter(100, 1_000 * KIB);
    let permits = connect(&limiter, [task(1)]);
    for _ in 0..3 {
        let _buffer = permits[0].reserve_buffer(64 * KIB);
        limiter.close_stalled(0);
    }
    assert_eq!(open(&permits), [true]);
}

#[test]
fn stalled_connections_are_closed_only_if_their_client_exceeds_its_memory_share() {
    let limiter = limiter(100, 100_000 * KIB);
    let (hoarder, other) = (connect(&limiter, vec![task(1); 4]), connect(&limiter, [task(2)]));
    let buffering = hoarder[..3].iter().chain(&other);
    let mut buffers: Vec<_> = buffering.map(|permit| permit.reserve_buffer(64 * KIB)).collect();
    let _idle_requests = hoarder[3].reserve_state(640 * KIB);
    limiter.close_stalled(64 * KIB);
    assert_eq!(open(&hoarder), [true; 4], "the data has only just arrived");
    buffers[2].resize(32 * KIB);
    limiter.close_stalled(64 * KIB);
    assert_eq!(
        (open(&hoarder), open(&other)),
        (vec![true, false, true, true], vec![true])
    );
}

#[test]
fn connection_moved_to_another_limiter_no_longer_counts_against_the_first() {
    let (from, to) = (limiter(1, KIB), limiter(1, KIB));
    let permits = connect(&from, [task(1)]);
    permits[0].transfer(&to, task(1));
    assert_eq!((from.used(), to.used()), (Resources::default(), ONE));
    drop(permits);
    assert_eq!(to.used(), Resources::default());
}

proptest! {
    #[test]
    fn connection_limiter_never_exceeds_its_budget_and_releases_all_resources(
        steps in prop::collection::vec((0..5_u8, 0..4_u16, 0..300 * KIB), 0..200),
    ) {
        let limiter = limiter(10, 1_000 * KIB);
        let (mut permits, mut reservations) = (Permits::new(), Vec::new());
        for (action, port, bytes) in steps {
            let chosen = permits.get(bytes % permits.len().max(1)).cloned();
            match (action, chosen) {
                (0, Some(permit)) => permit.establish(),
                (1, Some(permit)) => reservations.push(permit.reserve_buffer(bytes)),
                (2, Some(permit)) => permits.retain(|other| !Arc::ptr_eq(other, &permit)),
                _ => permits.extend(connect(&limiter, [external(port, "2001:db8::1")])),
            }
            let used = limiter.used();
            prop_assert!(used.descriptors <= 10 && used.bytes <= 1_000 * KIB);
        }
        drop((permits, reservations));
        prop_assert_eq!(limiter.used(), Resources::default());
        prop_assert!(!limiter.evict_one());
    }
}

#[test]
fn largest_reservation_is_found_by_stack_and_then_by_task() {
    let limiter = limiter(16, 4_096 * KIB);
    let clients = [("a", 1), ("a", 1), ("a", 2), ("b", 3)].map(|(stack, number)| {
        let task = Account::Task(TaskId::from_bytes([number; 16]));
        Client::new(&[Account::Stack(stack.into()), task])
    });
    let permits = connect(&limiter, clients);
    let _buffers = [(0, 96), (1, 64), (2, 128), (3, 256)]
        .map(|(number, kib): (usize, usize)| permits[number].reserve_buffer(kib * KIB));
    limiter.close_largest_reservation();
    assert_eq!(open(&permits), [false, true, true, true]);
}
