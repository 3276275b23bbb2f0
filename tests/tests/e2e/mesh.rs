//! Services connect to each other by name, on one node and across nodes. A client that the upstream does not
//! allow is denied.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::process::{Child, Command};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use bulkhead_tests::{CommandOutput, TestCluster, bin_dir, eventually, has_root, text};

use crate::openssl::openssl;

/// Makes a replica of `web` send an HTTP request to `target`, and returns the result.
fn call(cluster: &TestCluster, target: &str) -> String {
    query_web(cluster, &format!("/call/{target}"))
}

/// Like [`call`], with a UDP datagram.
fn send_udp(cluster: &TestCluster, target: &str) -> String {
    query_web(cluster, &format!("/say/{target}"))
}

fn query_web(cluster: &TestCluster, path: &str) -> String {
    let node = text(&cluster.list("service ps web")[0], "node");
    let response = cluster.get(&node, 8080, path);
    response.map_or_else(|error| error, |body| body.trim().to_owned())
}

fn wait_for_response(cluster: &TestCluster, target: &str, expected: &str) {
    eventually(&format!("{target} responds with '{expected}'"), || {
        let response = call(cluster, target);
        (response == expected).then_some(()).ok_or(response)
    });
}

/// Returns the numbers of denied and of failed connections from `web` to a destination.
fn denied_and_failed(cluster: &TestCluster, destination: &str, port: u16) -> (u64, u64) {
    let rows = cluster.list("traffic web");
    let row = rows
        .iter()
        .find(|row| row["to"] == destination && row["port"] == port && row["request"] == "");
    let count = |key: &str| row.and_then(|row| row[key].as_u64()).unwrap_or(0);
    (count("denied"), count("failed"))
}

#[test]
fn connections_between_services_require_permission_from_the_destination() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    let ids: Vec<String> = cluster
        .list("node ls")
        .iter()
        .filter(|node| text(node, "role") == "worker")
        .map(|node| text(node, "id"))
        .collect();
    // Create the client first: names must resolve before their services run.
    cluster.ok(&format!(
        "service create -d --name web --publish 8080:80 --upstream near,far:80,far:82,shut,nosuch --constraint node.id=={} web:1",
        ids[0]
    ));
    cluster.until_running("web", 1);
    assert_eq!(call(&cluster, "near:80/health"), "connection refused");
    for (name, node, lets) in [("near", 0, "web"), ("far", 1, "web"), ("shut", 1, "other")] {
        cluster.ok(&format!(
            "service create -d --name {name} --allow-from {lets} --constraint node.id=={} web:1",
            ids[node]
        ));
        cluster.until_running(name, 1);
    }
    wait_for_response(&cluster, "near:80/health", "ok");
    wait_for_response(&cluster, "far:80/health", "ok");
    for (target, why) in [
        ("far:81/health", "a port that the client did not declare"),
        ("near:81/health", "a port without a listener"),
        ("far:82/health", "a port without a listener on another node"),
        ("shut:80/health", "a service that does not allow the client"),
        ("nosuch:80/health", "a service that does not exist"),
        ("10.72.9.9:80/health", "an unassigned address"),
    ] {
        assert_eq!(call(&cluster, target), "connection refused", "{why}");
    }
    assert_eq!(denied_and_failed(&cluster, "far", 81), (1, 0));
    assert_eq!(denied_and_failed(&cluster, "far", 82), (0, 1));
    assert_eq!(denied_and_failed(&cluster, "near", 81), (0, 1));
    let explained = cluster.ok("explain web");
    assert!(explained.contains("denied: web -> shut:80"), "{explained}");
    // The upstream application sees the client's own address.
    let (near, far) = (call(&cluster, "near:80/caller"), call(&cluster, "far:80/caller"));
    assert!(near == far && near.starts_with("10."), "{near} and {far}");
    for target in ["near:80/hi", "far:80/hi"] {
        assert_eq!(send_udp(&cluster, target), format!("hi from {near}"), "{target}");
    }
    for (name, expected) in [
        ("localhost", "pong"),
        ("near", "pong"),
        ("far", "pong"),
        ("shut", "host unreachable"),
    ] {
        wait_for_response(&cluster, &format!("ping:{name}"), expected);
    }
    // IPv6 behaves the same. As under Docker, a service has no AAAA record.
    assert_eq!(query_web(&cluster, "/ask/far"), "entity not found");
    let twin = format!("fd62:756c:6b68::{}", call(&cluster, "resolve:far"));
    assert_eq!(call(&cluster, &format!("{twin}:80/caller")), near);
    assert_eq!(
        send_udp(&cluster, &format!("{twin}:80/hi")),
        format!("hi from {near}")
    );
    assert_eq!(call(&cluster, &format!("{twin}:82/")), "connection refused");
    let host = ExternalHost::create(&cluster);
    let other = call(&cluster, &format!("{}:80/health", host.ipv6_address));
    assert_eq!(other, "connection refused", "an undeclared external destination");
    assert_eq!(send_udp(&cluster, "shut:80/hi"), "connection refused");

    // The policy can change without restarting any task.
    let before = cluster.pids("far");
    cluster.ok("service update -d --allow-from-rm web far");
    wait_for_response(&cluster, "far:80/health", "connection refused");
    cluster.ok("service update -d --allow-from-add web far");
    wait_for_response(&cluster, "far:80/health", "ok");
    assert_eq!(cluster.pids("far"), before);
}

#[test]
fn only_replica_has_the_address_of_its_service_which_is_balanced_after_a_scale_up() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    cluster.ok("network create peers");
    cluster.ok("service create -d --name db --network peers web:1");
    cluster.ok("service create -d --name web --publish 8080:80 --network peers web:1");
    cluster.until_running("web", 1);
    wait_for_response(&cluster, "db:80/health", "ok");
    let address = call(&cluster, "resolve:db");
    wait_for_response(&cluster, "db:80/call/web:80/caller", &address);
    let inside = call(&cluster, "db:80/inspect");
    assert!(inside.contains(r#""eth0""#), "{inside}");

    let proxy = Pid::from_raw(cluster.pid("worker-1", "bulkhead-proxy"));
    kill(proxy, Signal::SIGKILL).expect("the test's proxy can be killed");
    cluster.ok("service update -d --replicas 2 db");
    let cached = format!("{address}:80/");
    wait_for_response(&cluster, &cached, "hello from db-2");
    wait_for_response(&cluster, &cached, "hello from db-1");

    cluster.ok("service update -d --replicas 0 db");
    wait_for_response(&cluster, &cached, "host unreachable");
    cluster.ok("service update -d --endpoint-mode dnsrr db");
    wait_for_response(&cluster, "resolve:db", "no such name");
}

#[test]
fn attempts_of_a_service_without_any_network_are_counted_as_denied() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    cluster.ok("service create -d --name web web:1");
    cluster.until_running("web", 1);
    let results = cluster.ok("exec -T web -- /bin/bulkhead-probe call 192.0.2.1:443 db:5432");
    assert_eq!(
        Vec::from_iter(results.lines()),
        ["192.0.2.1:443 connection refused", "db:5432 no such name"]
    );
    assert_eq!(denied_and_failed(&cluster, "192.0.2.1", 443), (1, 0));
    let rows = cluster.list("traffic web --denied");
    let is_lookup = |row: &serde_json::Value| row["to"] == "db" && row["request"] == "DNS";
    assert!(rows.iter().any(is_lookup), "{rows:?}");
}

#[test]
fn replicas_reach_each_other_by_host_name_before_they_are_healthy_and_after_replacement() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    cluster.ok("network create peers");
    // A replica is healthy only if a request passes through both replicas.
    cluster.ok(
        "service create --name member --replicas 2 --replicas-max-per-node 1 --network peers --hostname m{{.Task.Slot}} \
         --health-http 80/relay/m1:80/relay/m2:80/health --update-monitor 100ms web:1",
    );
    cluster.ok("service create -d --name web --publish 8080:80 --network peers web:1");
    cluster.until_running("web", 1);
    let check_names = || {
        for (name, hostname) in [("m1", "m1"), ("m2", "m2"), ("member-2", "m2")] {
            wait_for_response(
                &cluster,
                &format!("{name}:80/"),
                &format!("hello from {hostname}"),
            );
        }
    };
    check_names();
    let address = call(&cluster, "m1:80/call/m2:80/caller");
    assert_eq!(call(&cluster, &format!("{address}:80/")), "hello from m1");

    let before = cluster.pids("member");
    cluster.ok("service restart member");
    assert_ne!(cluster.pids("member"), before);
    check_names();
    assert_eq!(call(&cluster, &format!("{address}:80/")), "hello from m1");
}

/// Checks that each request is authorized by the policy of the destination service. The test calls the
/// service `api` from two client services: `near` runs on the same node as `api`, and `far` runs on another
/// node.
#[test]
fn each_http_request_between_services_is_checked_against_the_destinations_policy() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    cluster.ok("service create -d --name api web:1");
    let node = text(&cluster.until_running("api", 1)[0], "node");
    let nodes = cluster.list("node ls");
    let id = nodes
        .iter()
        .find(|entry| text(entry, "name") == node)
        .map(|entry| text(entry, "id"));
    let id = id.expect("its node is listed");
    let policy = cluster.directory().join("policy.json");
    let permissions = r#"[
        {"permission": {"method": "GET", "resource": "/health"}, "allow": ["near", "far"]},
        {"permission": {"method": "DELETE", "resource": "/user/.*"}, "allow": ["near"]}
    ]"#;
    std::fs::write(&policy, permissions).expect("a file");
    cluster.ok(&format!("policy set api {}", policy.display()));
    for (name, port, same) in [("near", 8080, "=="), ("far", 8081, "!=")] {
        cluster.ok(&format!(
            "service create -d --name {name} --publish {port}:80 --upstream api,db --constraint node.id{same}{id} web:1"
        ));
        cluster.until_running(name, 1);
    }
    let send_request = |port, method: &str, target: &str| {
        let answer = cluster.request(method, &node, port, &format!("/call/{target}"));
        answer.map_or_else(|error| error, |answer| answer.trim().to_owned())
    };
    let until = |port, method: &str, path: &str, expected: &str| {
        eventually(&format!("{port} {method} {path}: '{expected}'"), || {
            let response = send_request(port, method, &format!("api:80{path}"));
            response.starts_with(expected).then_some(()).ok_or(response)
        });
    };
    let denied = "denied by Bulkhead: the policy of 'api' does not allow this request (";
    for (port, method, path, expected) in [
        (8080, "GET", "/health", "ok"),
        (8081, "GET", "/health", "ok"),
        (8080, "DELETE", "/user/7", "nothing here"),
        (8081, "DELETE", "/user/7", denied),
        (8080, "GET", "/secret/key", denied),
        (
            8080,
            "DELETE",
            "/user/../secret/key",
            "denied by Bulkhead: the request path cannot be authorized",
        ),
    ] {
        until(port, method, path, expected);
    }
    assert_eq!(
        cluster.run("policy check --service api far DELETE /user/7").code,
        8
    );
    assert_eq!(
        cluster.run("policy check --service api near DELETE /user/7").code,
        0
    );
    assert!(
        cluster
            .ok("explain far")
            .contains("to GET /health on port 80 only")
    );

    // Denials appear in the traffic statistics, including connections that never left the task.
    let host = ExternalHost::create(&cluster);
    let external = format!("{}:80", host.address);
    assert_eq!(send_request(8080, "GET", &external), "connection refused");
    let of = |calls: &[serde_json::Value], from: &str, to: &str, request: &str| {
        let found = calls.iter().find(|row| {
            (text(row, "from"), text(row, "to"), text(row, "request"))
                == (from.into(), to.into(), request.into())
        });
        found.map(|row| (row["allowed"].as_u64(), row["denied"].as_u64()))
    };
    let calls = cluster.list("traffic");
    assert_eq!(
        of(&calls, "far", "api", "DELETE /user/*"),
        Some((Some(0), Some(1))),
        "{calls:#?}"
    );
    assert_eq!(
        of(&calls, "near", &host.address, ""),
        Some((Some(0), Some(1))),
        "{calls:#?}"
    );
    assert_eq!(
        of(&calls, "(outside)", "far", "").map(|counts| counts.1),
        Some(Some(0)),
        "{calls:#?}"
    );

    // Audit mode denies nothing, and the suggested policy allows all observed traffic.
    cluster.ok("policy set api --audit");
    until(8081, "DELETE", "/user/7", "nothing here");
    let suggested = cluster.ok("policy suggest api");
    assert!(
        suggested.contains(
            r#"{"permission":{"method":"DELETE","resource":"/user/[^/]+","port":80},"allow":["far","near"]}"#
        ),
        "{suggested}"
    );
    cluster.ok("policy rm api");
    until(8081, "GET", "/health", "connection refused");
}

#[test]
fn published_port_responds_on_every_worker() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    cluster.ok("service create -d --name web --publish 8080:80 --publish 5300-5301:80-81/udp web:1");
    let node = text(&cluster.until_running("web", 1)[0], "node");
    let other = if node == "worker-1" {
        "worker-2"
    } else {
        "worker-1"
    };
    let answers = |node: &str, path: &str, expected: &str| {
        eventually(&format!("{node} responds with '{expected}'"), || {
            let response = cluster.get(node, 8080, path)?;
            (response.trim() == expected).then_some(()).ok_or(response)
        });
    };
    answers(&node, "/health", "ok");
    answers(other, "/health", "ok");
    // An ingress client never appears as 127.0.0.1, which applications may trust. Other client addresses are
    // tested from another machine.
    for node in ["worker-1", "worker-2"] {
        let client_address = cluster.get(node, 8080, "/caller").expect("an answer");
        assert!(client_address.starts_with("10."), "{client_address}");
    }

    for node in ["worker-1", "worker-2"] {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
        socket
            .set_read_timeout(Some(Duration::from_secs(5)))
            .expect("a time");
        socket
            .connect((&*cluster.address(node), 5300))
            .expect("an address");
        socket.send(b"hi").expect("sent");
        let mut response = [0; 64];
        let length = socket.recv(&mut response).expect("an answer");
        assert!(response[..length].starts_with(b"hi from 10."), "{node}");
    }
    let traffic = cluster.list("traffic web");
    let udp = traffic.iter().find(|row| row["request"] == "UDP");
    assert_eq!(udp.expect("the flows are counted")["would_be_denied"], 0);

    let taken = cluster.run("service create -d --name shop --publish 8080:80 web:1");
    assert!(
        taken
            .describe()
            .contains("service web already publishes port 8080"),
        "{}",
        taken.describe()
    );

    // A rolling update drops no request, on any node.
    cluster.ok("service update --replicas 3 web");
    cluster.ok("service update -d --env-add A=1 web");
    let updated = || cluster.ok("service inspect web").contains("completed");
    let mut sent = 0;
    while !updated() || sent < 100 {
        for node in ["worker-1", "worker-2"] {
            let response = cluster.get(node, 8080, "/health");
            assert_eq!(
                response.as_deref().map(str::trim),
                Ok("ok"),
                "{node}, request {sent}"
            );
            sent += 1;
        }
    }
    // The proxy keeps running without the worker daemon, and is restarted if it exits.
    let proxy = cluster.pid(other, "bulkhead-proxy");
    cluster.ok(&format!("dev kill --agent-only {other}"));
    for _ in 0..50 {
        let response = cluster.get(other, 8080, "/health");
        assert_eq!(response.as_deref().map(str::trim), Ok("ok"));
    }
    cluster.until(other, "ready");
    assert_eq!(cluster.pid(other, "bulkhead-proxy"), proxy);
    kill(Pid::from_raw(proxy), Signal::SIGKILL).expect("the test's proxy can be killed");
    answers(other, "/health", "ok");
    assert_ne!(cluster.pid(other, "bulkhead-proxy"), proxy);

    proxy_terminates_tls(&cluster);

    cluster.ok("service update --replicas 0 web");
    for node in ["worker-1", "worker-2"] {
        eventually("the port closes with the last replica", || {
            let response = cluster.get(node, 8080, "/health").err().unwrap_or_default();
            response.contains("refused").then_some(()).ok_or(response)
        });
    }
}

/// Checks that a client outside the cluster can connect to a published port on every node with TLS. The proxy
/// must present the web site's certificate, and the application must receive plaintext.
fn proxy_terminates_tls(cluster: &TestCluster) {
    let path = |name: &str| cluster.directory().join(name).display().to_string();
    let (certificate, key, site) = (path("site.crt"), path("site.key"), path("site.pem"));
    let generated = openssl(&[
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-subj",
        "/CN=shop.example",
        "-addext",
        "subjectAltName=DNS:shop.example",
        "-keyout",
        &key,
        "-out",
        &certificate,
    ]);
    assert_eq!(generated.code, 0, "{}", generated.describe());
    let read = |path: &str| std::fs::read_to_string(path).expect("openssl created the file");
    std::fs::write(&site, read(&certificate) + &read(&key)).expect("a file");
    cluster.ok(&format!("secret create site {site}"));
    cluster.ok("service update --publish-add 8443:80 --secret-add site,tls=8443 web");
    let request_over_tls = |node: &str| {
        let address = format!("{}:8443", cluster.address(node));
        let words = [
            "s_client",
            "-quiet",
            "-verify_return_error",
            "-CAfile",
            &certificate,
            "-servername",
            "shop.example",
            "-verify_hostname",
            "shop.example",
            "-connect",
            &address,
        ];
        let output = CommandOutput::run(
            Command::new("openssl").args(words),
            b"GET /health HTTP/1.0\r\n\r\n",
        );
        let succeeded = output.code == 0 && output.out.trim_end().ends_with("ok");
        succeeded.then_some(()).ok_or_else(|| output.describe())
    };
    let nodes = ["worker-1", "worker-2"];
    for node in nodes {
        eventually(&format!("{node} serves the site over TLS"), || {
            request_over_tls(node)
        });
        let plain = cluster.get(node, 8443, "/health");
        assert!(plain.is_err(), "the TLS port must not serve plaintext: {plain:?}");
    }
    // A replica that is shutting down keeps its certificate until it has stopped.
    cluster.ok("service update -d --env-add B=2 web");
    let updated = || cluster.ok("service inspect web").contains("completed");
    let mut sent = 0;
    while !updated() || sent < 20 {
        for node in nodes {
            assert_eq!(request_over_tls(node), Ok(()), "{node}, request {sent}");
            sent += 1;
        }
    }
}

/// An external host: a network namespace with a web server, connected by a veth pair.
pub(crate) struct ExternalHost {
    pub(crate) name: String,
    pub(crate) address: String,
    /// An address in the range of the clouds' metadata services.
    link_local_address: String,
    ipv6_address: String,
    server: Option<Child>,
}

impl ExternalHost {
    pub(crate) fn create(cluster: &TestCluster) -> Self {
        // The N of the cluster's network 127.N.0, which is unique to this cluster.
        let number = cluster.network().split('.').nth(1).expect("a number").to_owned();
        let ip = |line: &str| {
            let done = Command::new("ip").args(line.split(' ')).status().expect("ip");
            assert!(done.success(), "ip {line}");
        };
        let name = format!("elsewhere{number}");
        ip(&format!("netns add {name}"));
        let mut host = Self {
            address: format!("198.18.{number}.2"),
            link_local_address: format!("169.254.{number}.2"),
            ipv6_address: format!("2001:2:0:{number}::2"),
            name,
            server: None,
        };
        let Self { name, address, .. } = &host;
        ip(&format!(
            "link add near{number} type veth peer name far netns {name}"
        ));
        ip(&format!("addr add 198.18.{number}.1/30 dev near{number}"));
        ip(&format!("link set near{number} up"));
        ip(&format!("-n {name} addr add {address}/30 dev far"));
        ip(&format!("-n {name} link set far up"));
        for other in [&host.link_local_address, &host.ipv6_address] {
            ip(&format!("-n {name} addr add {other} dev far"));
            ip(&format!("route add {other} dev near{number}"));
        }
        let server = Command::new("ip")
            .args(["netns", "exec", name])
            .arg(bin_dir().join("bulkhead-probe"))
            .arg("serve")
            .spawn();
        host.server = Some(server.expect("a server"));
        host
    }
}

impl Drop for ExternalHost {
    fn drop(&mut self) {
        if let Some(server) = &mut self.server
            && let Err(error) = server.kill().and_then(|()| server.wait())
        {
            eprintln!("{}: {error}", self.name);
        }
        // The kernel destroys a namespace's interfaces in the background, and the next test may need the same names.
        for command in [
            &["-n", &self.name, "link", "del", "far"][..],
            &["netns", "del", &self.name],
        ] {
            let removed = Command::new("ip").args(command).status();
            if !removed.is_ok_and(|status| status.success()) {
                eprintln!("`ip {}` failed", command.join(" "));
            }
        }
    }
}

#[test]
fn egress_is_limited_to_declared_destinations() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    let host = ExternalHost::create(&cluster);
    let (at, link_local) = (&host.address, &host.link_local_address);
    let own = cluster.address("worker-1");
    // The other end of the veth pair belongs to the worker's host.
    let own_host = format!("{}1", at.trim_end_matches('2'));
    let server = TcpListener::bind((&*own_host, 0)).expect("a port");
    let port = server.local_addr().expect("an address").port();
    cluster.ok(&format!(
        "service create -d --name web --publish 8080:80 --egress {at}:80,*:81,*:8080,*:{port} web:1"
    ));
    cluster.until_running("web", 1);
    wait_for_response(&cluster, &format!("{at}:80/health"), "ok");
    assert!(send_udp(&cluster, &format!("{at}:80/hi")).starts_with("hi from 198.18."));
    for (to, why) in [
        (format!("{at}:443/"), "an undeclared port"),
        (format!("{at}:81/"), "a port without a listener"),
        (format!("{own}:81/"), "a node"),
        (format!("{own_host}:{port}/"), "a host port without a grant"),
        (format!("{link_local}:81/"), "a link-local address"),
        ("localhost:8080/".to_owned(), "the task's own loopback"),
    ] {
        assert_eq!(call(&cluster, &to), "connection refused", "{why}");
    }
    assert_eq!(denied_and_failed(&cluster, at, 443), (1, 0));
    assert_eq!(denied_and_failed(&cluster, at, 81), (0, 1));
    assert_eq!(denied_and_failed(&cluster, link_local, 81), (1, 0));
    let explained = cluster.ok("explain web");
    for hint in [
        format!("--egress-add {at}:443"),
        format!("grant create host-port {port} --service web"),
    ] {
        assert!(explained.contains(&hint), "{explained}");
    }

    // A published port needs no grant, and any other port on the host does.
    assert_eq!(call(&cluster, &format!("{own_host}:8080/health")), "ok");
    std::thread::spawn(move || {
        for mut stream in server.incoming().flatten() {
            let _ = stream
                .read(&mut [0; 1_024])
                .and_then(|_| stream.write_all(b"host\n"));
        }
    });
    let grant = cluster.ok(&format!(
        "grant create host-port {port} --service web --node worker-1"
    ));
    wait_for_response(&cluster, &format!("{own_host}:{port}/"), "host");
    cluster.ok(&format!("grant rm {}", grant.trim()));
    wait_for_response(&cluster, &format!("{own_host}:{port}/"), "connection refused");

    cluster.ok(&format!("service update --egress-rm {at}:80 web"));
    wait_for_response(&cluster, &format!("{at}:80/health"), "connection refused");
}
