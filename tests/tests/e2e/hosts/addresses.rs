//! Tests a worker behind 1:1 NAT, published ports on hosts with and without IPv6, and a cluster without IPv4.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use bulkhead_harness::namespace::NetworkBridge;
use bulkhead_tests::{eventually, has_root, has_tool};

use super::{bash, curl, on_lan, until_contains, until_equal};

/// Gives the hosts 198.51.100.10 and 198.51.100.11 of the private network `cloud` the public addresses 192.0.2.110 and
/// 192.0.2.111.
const CLOUD_SETUP: &str = r#"
echo 1 >/proc/sys/net/ipv4/ip_forward
echo 0 2>/dev/null >/proc/sys/net/bridge/bridge-nf-call-iptables || true
ip addr add 192.0.2.110/24 dev lan
ip addr add 192.0.2.111/24 dev lan
ip addr add 2001:db8::1/64 dev cloud nodad
nft -f - <<'RULES'
table ip provider {
    chain in { type nat hook prerouting priority -100; ip daddr 192.0.2.110 dnat to 198.51.100.10; ip daddr 192.0.2.111 dnat to 198.51.100.11; }
    chain own { type nat hook output priority -100; ip daddr 192.0.2.110 dnat to 198.51.100.10; }
    chain out { type nat hook postrouting priority 100; iifname "cloud" oifname "cloud" masquerade; }
    chain private { type filter hook forward priority 0; iifname "lan" ct state new ct status & dnat == 0 drop; }
}
RULES
"#;

#[test]
fn worker_behind_nat_is_reachable_and_ports_are_published_on_ipv4_and_ipv6() {
    if !has_root() || !has_tool("curl") {
        return;
    }
    on_lan(|cli, lan| {
        let cloud = NetworkBridge::add("cloud", Ipv4Addr::new(198, 51, 100, 1)).expect("add the bridge");
        bash(cli.directory(), CLOUD_SETUP).success();
        let mut manager = cli.add_host("m", &cloud, 10);
        let mut private = cli.add_host("a", &cloud, 11);
        let mut public = cli.add_host("b", lan, 12);
        let add_ipv6 = "ip addr add 2001:db8::11/64 dev eth0 nodad";
        private.namespace.tool(add_ipv6, "").expect("add the address");
        let disable_ipv6 = || std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1");
        public.namespace.run(disable_ipv6).expect("disable IPv6");

        cli.init(&mut manager, "192.0.2.110");
        cli.join_worker(&mut private, "--advertise 192.0.2.111");
        cli.join_worker(&mut public, "");
        cli.pack_probe();
        cli.ok(
            "service create --name api --constraint node.name==worker-a --publish 80:80 --publish 80:80/udp \
             probe:1 serve --dual-stack",
        );

        for (what, host, client) in [
            (
                "an IPv4 client keeps its address",
                "198.51.100.11",
                "198.51.100.1",
            ),
            (
                "an IPv6 client keeps its address",
                "[2001:db8::11]",
                "2001:db8::1",
            ),
            (
                "the host without IPv6 forwards to the worker behind NAT",
                "192.0.2.12",
                "192.0.2.1",
            ),
        ] {
            until_equal(what, client, || curl(&format!("{host}/caller"), 5));
        }
        let socket = UdpSocket::bind("[::]:0").expect("bind a socket");
        socket.connect("[2001:db8::11]:80").expect("the host has a route");
        socket
            .set_read_timeout(Some(Duration::from_secs(2)))
            .expect("set the timeout");
        until_equal("UDP works over IPv6", "ping", || {
            let mut response = [0; 4];
            socket.send(b"ping").map_err(|e| e.to_string())?;
            let length = socket.recv(&mut response).map_err(|e| e.to_string())?;
            Ok(String::from_utf8_lossy(&response[..length]).into_owned())
        });

        // The worker remembers the address from its join, and the flag overrides it.
        private.worker.terminate().expect("stop the worker");
        private
            .start_worker(&["--advertise", "192.0.2.12"])
            .expect("start the worker");
        until_contains(
            "the address of another worker is rejected",
            "advertised address 192.0.2.12 belongs to another node",
            || cli.output("cluster status"),
        );
        private.worker.terminate().expect("stop the worker");
        private.start_worker(&[]).expect("start the worker");
        until_equal(
            "the worker is listed at its public address again",
            "192.0.2.111",
            || cli.node_field("worker-a", "Address"),
        );
    });
}

#[test]
fn hosts_without_ipv4_form_a_cluster_and_forward_traffic_without_extra_flags() {
    if !has_root() || !has_tool("curl") {
        return;
    }
    on_lan(|cli, lan| {
        bash(cli.directory(), "ip addr add 2001:db8::1/64 dev lan nodad").success();
        let add_host = |name: &str, number: u8| {
            let host = cli.add_host(name, lan, number);
            host.namespace
                .tool("ip -4 addr flush dev eth0", "")
                .expect("remove IPv4");
            let add_ipv6 = format!("ip addr add 2001:db8::{number}/64 dev eth0 nodad");
            host.namespace.tool(&add_ipv6, "").expect("add the address");
            host
        };
        let mut manager = add_host("m", 10);
        let mut server = add_host("a", 11);
        let mut other = add_host("b", 12);
        let closed_port: SocketAddr = "[2001:db8::1]:1".parse().expect("an address");
        // Neighbor discovery works only once the kernel has noticed that the links are up.
        for host in [&manager, &server, &other] {
            eventually("the link is up", || {
                let connect = || TcpStream::connect_timeout(&closed_port, Duration::from_secs(1));
                match host.namespace.run(connect) {
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
                    result => Err(format!("{result:?}")),
                }
            });
        }

        cli.init(&mut manager, "2001:db8::10");
        cli.join_worker(&mut server, "");
        cli.join_worker(&mut other, "");
        cli.pack_probe();
        cli.ok("service create --name api --constraint node.name==worker-a --publish 80:80 probe:1 serve");

        until_equal("the worker is listed at its IPv6 address", "2001:db8::11", || {
            cli.node_field("worker-a", "Address")
        });
        eventually("the other worker forwards to the task through port 7444", || {
            curl("[2001:db8::12]/caller", 5)
        });
    });
}
