use super::*;
use crate::daemon::open_ports;
use crate::forward_proxy::ForwardProxy;
use crate::health::PortState;
use crate::ipc::WorkerClient;
use crate::routing_table::{RoutingTable, TaskRoutes};
use crate::site::probe::host_launcher;
use bulkhead_proto::ClusterId;
use bulkhead_proto::wire::{ProxyTask, Published, PublishedService, ServiceSpec, TaskEndpoint};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::UdpSocket;
use tokio::sync::Notify;

const ANY: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Returns the ingress proxy of a node that runs tasks 1 and 2, both in this host's network namespace.
fn proxy() -> IngressProxy {
    proxy_with_budget(budget::testing::large_budget())
}

fn proxy_with_budget(budget: budget::ProxyBudget) -> IngressProxy {
    let task_routes = TaskRoutes::new("web", &ServiceSpec::default(), &Default::default());
    let table = Arc::new(RoutingTable {
        local_tasks: [(task(1), task_routes.clone()), (task(2), task_routes)].into(),
        ..Default::default()
    });
    let cluster = ClusterId::from_bytes([5; 16]);
    let calls = ServiceMesh::new(
        host_launcher(),
        cluster,
        WorkerClient::new().0,
        ForwardProxy::default(),
        budget.limiter,
        crate::threads::ForwardingThreads::current(),
    );
    calls.table.send_replace(table);
    IngressProxy::new(ANY, calls)
}

/// Returns the bind address of a TCP port.
fn tcp(port: u16) -> BindAddress {
    BindAddress {
        port: HostPort::new(port, false),
        ip: None,
    }
}

fn task(n: u8) -> TaskId {
    TaskId::from_bytes([n; 16])
}

fn backend(n: u8, port: u16) -> Backend {
    Backend {
        task: task(n),
        port,
        node_address: None,
    }
}

fn backends(tasks: &[u8]) -> Vec<Backend> {
    tasks.iter().map(|n| backend(*n, 80)).collect()
}

/// Starts a test server that reads a request until EOF, and then responds with `name` and the request. The
/// server hangs unless the proxy forwards the client's half-close. The returned `Notify` is signaled for each
/// connection.
async fn replica(name: &'static str) -> (u16, Arc<Notify>) {
    let listener = TcpListener::bind((ANY, 0)).await.expect("replica");
    let port = listener.local_addr().expect("address").port();
    let reached = Arc::new(Notify::new());
    let notifier = reached.clone();
    tokio::spawn(async move {
        while let Ok((mut connection, _)) = listener.accept().await {
            notifier.notify_one();
            tokio::spawn(async move {
                let mut request = String::new();
                if connection.read_to_string(&mut request).await.is_err() {
                    return; // the proxy has reset the connection
                }
                connection
                    .write_all(format!("{name}:{request}").as_bytes())
                    .await
                    .expect("a response");
            });
        }
    });
    (port, reached)
}

/// Returns an unused port.
async fn free_port() -> u16 {
    let listener = TcpListener::bind((ANY, 0)).await.expect("listener");
    listener.local_addr().expect("address").port()
}

async fn send_request(port: u16, request: &str) -> String {
    let mut client = TcpStream::connect((ANY, port)).await.expect("connect");
    client.write_all(request.as_bytes()).await.expect("request");
    client.shutdown().await.expect("half-close");
    let mut response = String::new();
    client.read_to_string(&mut response).await.expect("a response");
    response
}

#[tokio::test]
async fn published_port_reaches_each_replica_and_forwards_tcp_half_close() {
    let (one, two, port) = (replica("one").await.0, replica("two").await.0, free_port().await);
    let mut proxy = proxy();
    let wanted = [(tcp(port), vec![backend(1, one), backend(2, two)])].into();
    assert!(proxy.publish(&wanted).is_empty());
    let mut responses = vec![
        send_request(port, "hello").await,
        send_request(port, "hello").await,
    ];
    responses.sort();
    assert_eq!(responses, ["one:hello", "two:hello"]);
}

#[tokio::test]
async fn unreachable_replica_is_skipped() {
    let (closed, two, port) = (free_port().await, replica("two").await.0, free_port().await);
    let mut proxy = proxy();
    let wanted = [(tcp(port), vec![backend(1, closed), backend(2, two)])].into();
    proxy.publish(&wanted);
    for _ in 0..3 {
        assert_eq!(send_request(port, "x").await, "two:x");
    }
}

#[tokio::test]
async fn published_port_closes_connection_if_service_has_no_replicas() {
    let port = free_port().await;
    let mut proxy = proxy();
    proxy.publish(&[(tcp(port), vec![])].into());
    let mut client = TcpStream::connect((ANY, port)).await.expect("connect");
    let ended = client.read(&mut [0; 1]).await;
    assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
}

#[tokio::test]
async fn published_port_that_is_in_use_is_reported_and_bind_is_retried() {
    let other = TcpListener::bind((ANY, 0)).await.expect("another process");
    let port = other.local_addr().expect("address").port();
    let mut proxy = proxy();
    let wanted = [(tcp(port), vec![backend(1, replica("one").await.0)])].into();
    let failed = proxy.publish(&wanted);
    assert_eq!(
        failed[&tcp(port).port],
        format!(
            "host port {port} cannot be opened: another process on this node is using the port; stop that \
             process or publish another port"
        )
    );
    drop(other);
    assert!(proxy.publish(&wanted).is_empty());
    assert_eq!(send_request(port, "x").await, "one:x");
}

/// Returns the configuration of a node on which task 1 publishes `port`.
fn config_with_port(port: &PublishedPort) -> ProxyConfig {
    ProxyConfig {
        tasks: vec![ProxyTask {
            task_id: task(1).to_wire(),
            spec: Some(ServiceSpec {
                ports: vec![port.clone()],
                ..Default::default()
            }),
            ready: true,
            ..Default::default()
        }],
        ..Default::default()
    }
}

#[tokio::test]
async fn listen_address_of_another_node_is_an_error_only_in_host_mode() {
    for (mode, is_error) in [(PublishMode::Unspecified, false), (PublishMode::Host, true)] {
        let port = PublishedPort {
            host: 8_080,
            mode: mode.into(),
            address: Ipv4Addr::new(203, 0, 113, 77).to_bits(),
            ..Default::default()
        };
        let (errors, states) = open_ports(&mut proxy(), &config_with_port(&port), &[]);
        assert_eq!(errors.contains_key(&port.on_host()), is_error, "{mode:?}");
        assert_eq!(states[&port.on_host()], PortState::Closed);
    }
}

#[tokio::test]
async fn port_is_confirmed_only_while_it_is_open_for_the_task_of_the_query() {
    for udp in [false, true] {
        let listener = TcpListener::bind((ANY, 0)).await.expect("another process");
        let socket = UdpSocket::bind((ANY, 0)).await.expect("another process");
        let taken = if udp {
            socket.local_addr()
        } else {
            listener.local_addr()
        };
        let port = PublishedPort {
            host: taken.expect("address").port().into(),
            udp,
            ..Default::default()
        };
        let (mut proxy, mut config, number) = (proxy(), config_with_port(&port), port.on_host().number());
        config.published.get_or_insert_default().services = vec![PublishedService {
            ports: vec![port],
            tasks: vec![TaskEndpoint {
                task_id: task(2).to_wire(),
                address: "127.0.0.1:1".into(),
                ..Default::default()
            }],
            ..Default::default()
        }];
        let mut confirm = |n: u8| {
            let query = SiteQuery {
                task_ids: vec![task(n).to_wire()],
                ports: vec![number],
                ..Default::default()
            };
            let (errors, _) = open_ports(&mut proxy, &config, &[]);
            let report = proxy.confirm(&query, &config, &errors);
            (report.readiness(), report.open_ports)
        };
        assert_eq!(confirm(1), (RouteReadiness::PortClosed, vec![]));
        drop((listener, socket));
        assert_eq!(confirm(1), (RouteReadiness::Served, vec![number]));
        assert_eq!(confirm(2), (RouteReadiness::Served, vec![number]));
        assert_eq!(confirm(3), (RouteReadiness::Unspecified, vec![]));
    }
}

#[tokio::test]
async fn unpublishing_a_port_closes_its_listener_but_keeps_existing_connections() {
    let ((one, reached), port) = (replica("one").await, free_port().await);
    let mut proxy = proxy();
    proxy.publish(&[(tcp(port), vec![backend(1, one)])].into());
    let mut open = TcpStream::connect((ANY, port)).await.expect("connect");
    open.write_all(b"begun ").await.expect("request");
    reached.notified().await;
    proxy.publish(&BTreeMap::new());
    while TcpStream::connect((ANY, port)).await.is_ok() {
        tokio::task::yield_now().await;
    }
    open.write_all(b"before").await.expect("request");
    open.shutdown().await.expect("half-close");
    let mut response = String::new();
    open.read_to_string(&mut response).await.expect("a response");
    assert_eq!(response, "one:begun before");
}

#[tokio::test]
async fn udp_is_forwarded_in_both_directions() {
    let replica = UdpSocket::bind((ANY, 0)).await.expect("a port");
    let replica_port = replica.local_addr().expect("an address").port();
    tokio::spawn(async move {
        let mut buffer = [0; 64];
        while let Ok((length, from)) = replica.recv_from(&mut buffer).await {
            let reply = [&buffer[..length], b" reply"].concat();
            replica.send_to(&reply, from).await.expect("a response");
        }
    });
    let mut proxy = proxy();
    let port = free_port().await;
    let bind_address = BindAddress {
        port: HostPort::new(port, true),
        ip: Some(ANY),
    };
    let failed = proxy.publish(&[(bind_address, vec![backend(1, replica_port)])].into());
    assert!(failed.is_empty(), "{failed:?}");
    for payload in ["one", "two"] {
        let client = UdpSocket::bind((ANY, 0)).await.expect("a port");
        client.connect((ANY, port)).await.expect("an address");
        for _ in 0..2 {
            client.send(payload.as_bytes()).await.expect("sent");
            let mut received = [0; 64];
            let length = client.recv(&mut received).await.expect("a response");
            assert_eq!(received[..length], *format!("{payload} reply").as_bytes());
        }
    }
}

#[tokio::test]
async fn replaced_proxy_delivers_the_response_to_an_earlier_datagram() {
    let replica = UdpSocket::bind((ANY, 0)).await.expect("a port");
    let replica_port = replica.local_addr().expect("an address").port();
    let (mut proxy, port) = (proxy(), free_port().await);
    let bind = BindAddress {
        port: HostPort::new(port, true),
        ip: Some(ANY),
    };
    assert!(
        proxy
            .publish(&[(bind, vec![backend(1, replica_port)])].into())
            .is_empty()
    );
    let client = UdpSocket::bind((ANY, 0)).await.expect("a port");
    client.send_to(b"request", (ANY, port)).await.expect("sent");
    let mut buffer = [0; 64];
    let (_, flow) = replica.recv_from(&mut buffer).await.expect("a request");

    let mesh = proxy.mesh.clone();
    mesh.listeners.draining.cancel();
    drop(proxy);
    tokio::task::yield_now().await;
    replica.send_to(b"response", flow).await.expect("sent");
    tokio::select! {
        biased;
        received = client.recv(&mut buffer) => assert_eq!(received.expect("a response"), b"response".len()),
        () = mesh.listeners.drain() => panic!("the proxy would have exited"),
    }
}

#[tokio::test]
async fn published_port_that_stops_listening_is_detected() {
    let (mut proxy, bind) = (proxy(), tcp(free_port().await));
    assert!(proxy.publish(&[(bind, backends(&[1]))].into()).is_empty());
    assert!(!proxy.close_broken_ports());
    let socket = &*proxy.ports[&bind].registrations[0];
    rustix::net::shutdown(socket, rustix::net::Shutdown::Read).expect("a listening socket");
    assert!(proxy.close_broken_ports());
}

fn port(host: u32, target: u32) -> PublishedPort {
    PublishedPort {
        host,
        target,
        ..Default::default()
    }
}

fn local_task(n: u8, ports: &[PublishedPort], stops: bool) -> ProxyTask {
    ProxyTask {
        task_id: vec![n; 16],
        service: "web".into(),
        spec: Some(ServiceSpec {
            ports: ports.to_vec(),
            ..Default::default()
        }),
        ready: true,
        stopping: stops,
        ..Default::default()
    }
}

#[test]
fn replicas_of_a_service_share_its_published_port() {
    let proxy_config = ProxyConfig {
        tasks: vec![
            local_task(1, &[port(8080, 80)], false),
            local_task(2, &[port(8080, 80), port(9090, 90)], false),
            ProxyTask {
                ready: false,
                ..local_task(3, &[port(8080, 80)], false)
            },
        ],
        ..Default::default()
    };
    let ports = backends_by_port(&proxy_config);
    assert_eq!(ports[&tcp(8080)], backends(&[1, 2]));
    assert_eq!(ports[&tcp(9090)][0].port, 90);
}

#[test]
fn published_port_routes_to_tasks_on_other_nodes_and_avoids_unhealthy_ones() {
    let service = |name: &str, host, tasks: &[u8]| PublishedService {
        name: name.into(),
        ports: vec![port(host, 80)],
        tasks: tasks
            .iter()
            .map(|n| TaskEndpoint {
                task_id: vec![*n; 16],
                address: "192.0.2.1:7444".into(),
                suspect: *n >= 4,
                starting: false,
            })
            .collect(),
    };
    let every = vec![
        service("web", 8080, &[1, 3, 6]),
        service("shop", 80, &[4]),
        service("other", 8080, &[5]),
    ];
    let backends_for = |stops, services: &[PublishedService]| {
        let ports = backends_by_port(&ProxyConfig {
            tasks: vec![local_task(1, &[port(8080, 80)], stops)],
            published: Some(Published {
                services: services.to_vec(),
                ..Default::default()
            }),
            ..Default::default()
        });
        let summary = |backend: &Backend| (backend.task.as_bytes()[0], backend.node_address.is_some());
        let summary = ports
            .iter()
            .map(|(bind_address, all)| (bind_address.port.port(), all.iter().map(summary).collect()));
        summary.collect::<Vec<(u16, Vec<_>)>>()
    };
    assert_eq!(
        backends_for(false, &every),
        [(80, vec![(4, true)]), (8080, vec![(1, false), (3, true)])]
    );
    assert_eq!(
        backends_for(true, &every),
        [(80, vec![(4, true)]), (8080, vec![(3, true)])]
    );
    assert_eq!(
        backends_for(true, &[]),
        [(8080, vec![(1, false)])],
        "a stopping task is the last resort"
    );
}

mod floods;

#[test]
fn port_on_a_wildcard_address_listens_only_for_that_address_family() {
    for (ip, publish_address, expected) in [
        ("0.0.0.0", "::", "[0.0.0.0:80]"),
        ("0.0.0.0", "192.0.2.1", "[192.0.2.1:80]"),
        ("0.0.0.0", "2001:db8::1", "[]"),
        ("::", "0.0.0.0", "[]"),
        ("::", "2001:db8::1", "[[2001:db8::1]:80]"),
        ("192.0.2.2", "::", "[192.0.2.2:80]"),
    ] {
        let bind = BindAddress {
            ip: Some(ip.parse().expect("an address")),
            ..tcp(80)
        };
        let addresses = bind.socket_addresses(publish_address.parse().expect("an address"));
        assert_eq!(format!("{addresses:?}"), expected, "{ip} on {publish_address}");
    }
}

#[test]
fn taken_port_is_an_error_unless_the_nodes_of_one_machine_share_its_address() {
    for (publish_address, ip, is_error) in [
        ("127.0.0.2", "192.0.2.1", false),
        ("127.0.0.2", "127.0.0.1", true),
        ("127.0.0.2", "0.0.0.0", true),
        ("0.0.0.0", "192.0.2.1", true),
    ] {
        let bind = BindAddress {
            ip: ip.parse().ok(),
            ..tcp(80)
        };
        let own = publish_address.parse().expect("an address");
        assert_ne!(
            bind.belongs_to_another_node(own, std::io::ErrorKind::AddrInUse),
            is_error,
            "{ip} on {own}"
        );
    }
}
