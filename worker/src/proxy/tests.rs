use super::*;
use crate::calls::table::{Party, Table};
use crate::calls::way_out::WayOut;
use crate::link::Worker;
use crate::runtime::Launcher;
use bulkhead_launcher::message::{Reply, Request};
use bulkhead_proto::ClusterId;
use bulkhead_proto::wire::{CalledTask, Published, PublishedService, Resident, ServiceSpec};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use std::net::Ipv4Addr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::UdpSocket;
use tokio::sync::Notify;

const ANY: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Ports of a node on which tasks 1 and 2 run, whose networks are this host's own.
fn proxy() -> Proxy {
    let launcher = Launcher::within(|mut calls, _events| async move {
        while let Some(call) = calls.recv().await {
            let Request::Sockets { count, datagrams, .. } = call.request else {
                panic!("{:?}", call.request)
            };
            let kind = if datagrams {
                SocketType::DGRAM
            } else {
                SocketType::STREAM
            };
            let socket =
                |_| socket_with(AddressFamily::INET, kind, SocketFlags::NONBLOCK, None).expect("a socket");
            let _ = call
                .answer
                .send(Ok((Reply::Sockets, (0..count).map(socket).collect())));
        }
        Ok(())
    });
    tokio::spawn(launcher.driver);
    let party = Party::new("web", &ServiceSpec::default(), &Default::default());
    let table = Arc::new(Table {
        parties: [(task(1), party.clone()), (task(2), party)].into(),
        ..Default::default()
    });
    let cluster = ClusterId::from_bytes([5; 16]);
    let calls = Calls::new(launcher.runtime, cluster, Worker::new().0, WayOut::default());
    calls.table.send_replace(table);
    Proxy::new(ANY, calls)
}

/// TCP's port.
fn at(port: u16) -> Place {
    Place {
        port: HostPort::new(port, false),
        at: None,
    }
}

fn task(n: u8) -> TaskId {
    TaskId::from_bytes([n; 16])
}

fn backend(n: u8, port: u16) -> Backend {
    Backend {
        task: task(n),
        port,
        at: None,
    }
}

fn backends(tasks: &[u8]) -> Vec<Backend> {
    tasks.iter().map(|n| backend(*n, 80)).collect()
}

/// Reads a request to its end, then answers with its name and what it read: half-close or it hangs. Tells of each connection.
async fn replica(name: &'static str) -> (u16, Arc<Notify>) {
    let listener = TcpListener::bind((ANY, 0)).await.expect("replica");
    let port = listener.local_addr().expect("address").port();
    let reached = Arc::new(Notify::new());
    let tells = reached.clone();
    tokio::spawn(async move {
        while let Ok((mut connection, _)) = listener.accept().await {
            tells.notify_one();
            tokio::spawn(async move {
                let mut request = String::new();
                connection.read_to_string(&mut request).await.expect("request");
                connection
                    .write_all(format!("{name}:{request}").as_bytes())
                    .await
                    .expect("answer");
            });
        }
    });
    (port, reached)
}

/// A port that nobody listens on.
async fn free() -> u16 {
    let listener = TcpListener::bind((ANY, 0)).await.expect("listener");
    listener.local_addr().expect("address").port()
}

async fn ask(port: u16, request: &str) -> String {
    let mut client = TcpStream::connect((ANY, port)).await.expect("connect");
    client.write_all(request.as_bytes()).await.expect("request");
    client.shutdown().await.expect("half-close");
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.expect("answer");
    answer
}

#[tokio::test]
async fn a_request_reaches_each_replica_and_half_closes_pass() {
    let (one, two, port) = (replica("one").await.0, replica("two").await.0, free().await);
    let mut proxy = proxy();
    let wanted = [(at(port), vec![backend(1, one), backend(2, two)])].into();
    assert!(proxy.publish(&wanted).await.is_empty());
    let mut answers = vec![ask(port, "hello").await, ask(port, "hello").await];
    answers.sort();
    assert_eq!(answers, ["one:hello", "two:hello"]);
}

#[tokio::test]
async fn a_replica_that_does_not_answer_is_passed_over() {
    let (nobody, two, port) = (free().await, replica("two").await.0, free().await);
    let mut proxy = proxy();
    let wanted = [(at(port), vec![backend(1, nobody), backend(2, two)])].into();
    proxy.publish(&wanted).await;
    for _ in 0..3 {
        assert_eq!(ask(port, "x").await, "two:x");
    }
}

#[tokio::test]
async fn without_a_replica_the_connection_is_closed() {
    let port = free().await;
    let mut proxy = proxy();
    proxy.publish(&[(at(port), vec![])].into()).await;
    let mut client = TcpStream::connect((ANY, port)).await.expect("connect");
    let ended = client.read(&mut [0; 1]).await;
    assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
}

#[tokio::test]
async fn a_port_in_use_is_told_and_tried_again() {
    let other = TcpListener::bind((ANY, 0)).await.expect("another program");
    let port = other.local_addr().expect("address").port();
    let mut proxy = proxy();
    let wanted = [(at(port), vec![backend(1, replica("one").await.0)])].into();
    let failed = proxy.publish(&wanted).await;
    assert_eq!(
        failed[&at(port).port],
        format!(
            "host port {port} cannot be opened: another program on this node uses it; stop that, or publish another port"
        )
    );
    drop(other);
    assert!(proxy.publish(&wanted).await.is_empty());
    assert_eq!(ask(port, "x").await, "one:x");
}

#[tokio::test]
async fn a_port_that_is_no_longer_published_is_closed_and_its_connections_end_by_themselves() {
    let ((one, reached), port) = (replica("one").await, free().await);
    let mut proxy = proxy();
    proxy.publish(&[(at(port), vec![backend(1, one)])].into()).await;
    let mut open = TcpStream::connect((ANY, port)).await.expect("connect");
    open.write_all(b"begun ").await.expect("request");
    reached.notified().await;
    proxy.publish(&BTreeMap::new()).await;
    while TcpStream::connect((ANY, port)).await.is_ok() {
        tokio::task::yield_now().await;
    }
    open.write_all(b"before").await.expect("request");
    open.shutdown().await.expect("half-close");
    let mut answer = String::new();
    open.read_to_string(&mut answer).await.expect("answer");
    assert_eq!(answer, "one:begun before");
}

#[tokio::test]
async fn datagrams_reach_a_replica_and_its_answers_the_client() {
    let replica = UdpSocket::bind((ANY, 0)).await.expect("a port");
    let answers = replica.local_addr().expect("an address").port();
    tokio::spawn(async move {
        let mut said = [0; 64];
        while let Ok((length, from)) = replica.recv_from(&mut said).await {
            let answer = [&said[..length], b" heard"].concat();
            replica.send_to(&answer, from).await.expect("an answer");
        }
    });
    let mut proxy = proxy();
    let port = free().await;
    let place = Place {
        port: HostPort::new(port, true),
        at: Some(ANY),
    };
    let failed = proxy.publish(&[(place, vec![backend(1, answers)])].into()).await;
    assert!(failed.is_empty(), "{failed:?}");
    for word in ["one", "two"] {
        let client = UdpSocket::bind((ANY, 0)).await.expect("a port");
        client.connect((ANY, port)).await.expect("an address");
        for _ in 0..2 {
            client.send(word.as_bytes()).await.expect("sent");
            let mut heard = [0; 64];
            let length = client.recv(&mut heard).await.expect("an answer");
            assert_eq!(heard[..length], *format!("{word} heard").as_bytes());
        }
    }
}

fn port(host: u32, target: u32) -> PublishedPort {
    PublishedPort {
        host,
        target,
        ..Default::default()
    }
}

fn resident(n: u8, ports: &[PublishedPort], stops: bool) -> Resident {
    Resident {
        task_id: vec![n; 16],
        service: "web".into(),
        spec: Some(ServiceSpec {
            ports: ports.to_vec(),
            ..Default::default()
        }),
        ready: true,
        stops,
        ..Default::default()
    }
}

#[test]
fn replicas_of_a_service_share_its_port() {
    let carried = Carried {
        tasks: vec![
            resident(1, &[port(8080, 80)], false),
            resident(2, &[port(8080, 80), port(9090, 90)], false),
            Resident {
                ready: false,
                ..resident(3, &[port(8080, 80)], false)
            },
        ],
        ..Default::default()
    };
    let ports = published(&carried);
    assert_eq!(ports[&at(8080)], backends(&[1, 2]));
    assert_eq!(ports[&at(9090)][0].port, 90);
}

#[test]
fn tasks_of_other_nodes_answer_too_and_none_that_stops() {
    let service = |name: &str, host, tasks: &[u8]| PublishedService {
        name: name.into(),
        ports: vec![port(host, 80)],
        tasks: tasks
            .iter()
            .map(|n| CalledTask {
                task_id: vec![*n; 16],
                address: "192.0.2.1:7444".into(),
            })
            .collect(),
    };
    let every = vec![
        service("web", 8080, &[1, 3]),
        service("shop", 80, &[4]),
        service("other", 8080, &[5]),
    ];
    let told = |stops, services: &[PublishedService]| {
        let ports = published(&Carried {
            tasks: vec![resident(1, &[port(8080, 80)], stops)],
            published: Some(Published {
                services: services.to_vec(),
                ..Default::default()
            }),
            ..Default::default()
        });
        let shown = |it: &Backend| (it.task.as_bytes()[0], it.at.is_some());
        let shown = ports
            .iter()
            .map(|(place, all)| (place.port.port(), all.iter().map(shown).collect()));
        shown.collect::<Vec<(u16, Vec<_>)>>()
    };
    assert_eq!(
        told(false, &every),
        [(80, vec![(4, true)]), (8080, vec![(1, false), (3, true)])]
    );
    assert_eq!(
        told(true, &every),
        [(80, vec![(4, true)]), (8080, vec![(3, true)])]
    );
    assert_eq!(told(true, &[]), [(8080, vec![(1, false)])], "it may still answer");
}
