//! Tests of published ports whose proxy has used up its budget.

use super::*;
use crate::budget::ProxyBudget;
use crate::routing_table::ServiceRoutes;
use bulkhead_proto::policy::{EXTERNAL_CLIENT, InboundPolicy};
use bulkhead_proto::wire::{AccessPolicy, Permission};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::TcpSocket;

const ATTACKER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);
/// A file descriptor limit that is enough for 6 connections or 12 UDP flows.
const DESCRIPTORS: usize = 16;

async fn connect_from(source: Ipv4Addr, port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((source, 0).into()).expect("a loopback address");
    socket.connect((ANY, port).into()).await.expect("connect")
}

#[tokio::test]
async fn idle_connection_flood_does_not_evict_other_clients() {
    let ((one, reached), port) = (replica("one").await, free_port().await);
    let mut proxy = proxy_with_budget(ProxyBudget::new(DESCRIPTORS, 1 << 30));
    proxy.publish(&[(tcp(port), vec![backend(1, one)])].into());
    let mut idle = connect_from(Ipv4Addr::LOCALHOST, port).await;
    reached.notified().await;
    let mut flood = Vec::new();
    for _ in 0..20 {
        flood.push(connect_from(ATTACKER, port).await);
        reached.notified().await;
    }
    assert_eq!(send_request(port, "new").await, "one:new");
    let evicted = flood[0].read(&mut [0]).await.map_err(|error| error.kind());
    assert_eq!(evicted, Err(io::ErrorKind::ConnectionReset));

    idle.write_all(b"old").await.expect("request");
    idle.shutdown().await.expect("half-close");
    let mut response = String::new();
    idle.read_to_string(&mut response).await.expect("a response");
    assert_eq!(response, "one:old");
}

#[tokio::test]
async fn udp_flood_stays_within_the_proxy_limits_and_does_not_evict_another_client() {
    let replica = UdpSocket::bind((ANY, 0)).await.expect("a port");
    let replica_port = replica.local_addr().expect("an address").port();
    let (mut proxy, port) = (
        proxy_with_budget(ProxyBudget::new(DESCRIPTORS, 1 << 30)),
        free_port().await,
    );
    let bind_address = BindAddress {
        port: HostPort::new(port, true),
        ip: Some(ANY),
    };
    proxy.publish(&[(bind_address, vec![backend(1, replica_port)])].into());
    // Each flow has its own source port at the replica.
    let flow_of = async |client: &UdpSocket| {
        client.send_to(b"x", (ANY, port)).await.expect("sent");
        replica.recv_from(&mut [0]).await.expect("a datagram").1
    };
    let client = UdpSocket::bind((ANY, 0)).await.expect("a port");
    let flow = flow_of(&client).await;
    assert_eq!(flow_of(&client).await, flow);
    for _ in 0..40 {
        flow_of(&UdpSocket::bind((ATTACKER, 0)).await.expect("a port")).await;
    }
    assert_eq!(flow_of(&client).await, flow);
    assert_eq!(proxy.mesh.limiter.used().descriptors, 12);
}

#[tokio::test]
async fn clients_without_an_allowed_request_use_few_connections_of_the_application() {
    const FLOOD: usize = 100;
    let application = TcpListener::bind((ANY, 0)).await.expect("a port");
    let application_port = application.local_addr().expect("an address").port();
    let policy = AccessPolicy {
        permissions: vec![Permission {
            method: "GET".into(),
            resource: "/".into(),
            allow: vec![EXTERNAL_CLIENT.into()],
            port: application_port.into(),
        }],
        audit: false,
    };
    let routes = ServiceRoutes {
        inbound_policy: InboundPolicy::new(&[], Some(&policy)),
        ..Default::default()
    };
    let (mut proxy, port) = (proxy(), free_port().await);
    let add_policy =
        |table: &mut Arc<RoutingTable>| Arc::make_mut(table).services = [("web".into(), routes)].into();
    proxy.mesh.table.send_modify(add_policy);
    proxy.publish(&[(tcp(port), vec![backend(1, application_port)])].into());
    let serving = tokio::spawn(async move {
        let mut unused = Vec::new();
        loop {
            let reads = unused
                .iter_mut()
                .map(|stream: &mut TcpStream| Box::pin(stream.read_u8()));
            let mut reads: FuturesUnordered<_> = reads.collect();
            let accepted = tokio::select! {
                accepted = application.accept() => Some(accepted.expect("a connection").0),
                Some(_) = reads.next() => None,
            };
            drop(reads);
            match accepted {
                Some(stream) => unused.push(stream),
                None => return unused.len(),
            }
        }
    });

    let mut flood = Vec::new();
    for _ in 0..FLOOD {
        let mut client = connect_from(ATTACKER, port).await;
        client
            .write_all(b"GET /denied HTTP/1.1\r\n\r\n")
            .await
            .expect("a request");
        client.read_u8().await.expect("a denial");
        flood.push(client);
    }
    let mut customer = connect_from(Ipv4Addr::LOCALHOST, port).await;
    customer
        .write_all(b"GET / HTTP/1.1\r\n\r\n")
        .await
        .expect("a request");
    let connections = serving.await.expect("the request reaches the application");
    assert!(connections < FLOOD / 2, "{connections}");
}
