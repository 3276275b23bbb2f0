//! Emulates a wide area network between the nodes, in user space because the kernel may lack netem.
//!
//! Each node routes its packets for the other nodes into a TUN device. This process delays or drops each
//! packet, and writes it to the device of its destination. Established connections stay open, and the nodes' own
//! TCP stacks see the round-trip time and retransmit lost packets. Clients of the cluster are not affected.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::namespace::NetworkNamespace;
use bulkhead_harness::tun::{self, DEVICE};
use bulkhead_launcher_client::register;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::fault::FaultSettings;
use super::scenario::Percent;
use crate::rng::SimRng;

/// The default of the time that the latency fault adds to a round trip between any two nodes.
const DEFAULT_DELAY: Duration = Duration::from_millis(300);
/// The default packet loss rate in each direction.
const DEFAULT_LOST_SHARE: f64 = 0.01;
/// The default MTU of a TUN device.
const MAX_PACKET_BYTES: usize = 1_500;
/// The number of packets that one node may have in flight. The kernel drops further packets, as a router would.
const MAX_PACKETS_IN_FLIGHT: usize = 8_192;

/// The TUN device of each node, by the node's address.
type TunDevices = BTreeMap<Ipv4Addr, AsyncFd<File>>;

struct DelayedPacket {
    due: Instant,
    bytes: Vec<u8>,
}

/// Returns the time that a latency fault adds to a round trip.
pub(super) fn round_trip_delay(settings: &FaultSettings) -> Duration {
    settings.delay.map_or(DEFAULT_DELAY, |delay| delay.0)
}

/// Delays all packets between `nodes` until the tasks that this function adds to `tasks` are dropped.
pub(super) fn start(
    nodes: &[(Ipv4Addr, NetworkNamespace)],
    settings: &FaultSettings,
    rng: &SimRng,
    tasks: &mut JoinSet<()>,
) -> anyhow::Result<()> {
    anyhow::ensure!(nodes.len() > 1, "fewer than two nodes have their own network");
    let mut devices = TunDevices::new();
    for (address, namespace) in nodes {
        let device = namespace.run(tun::create);
        let device = device.context("could not create a TUN device with /dev/net/tun")?;
        namespace.tool(&format!("ip link set {DEVICE} up"), "")?;
        devices.insert(*address, register(device)?);
    }
    let devices = Arc::new(devices);
    for (address, _) in nodes {
        let (sender, receiver) = mpsc::channel(MAX_PACKETS_IN_FLIGHT);
        tasks.spawn(receive(
            devices.clone(),
            *address,
            sender,
            settings.clone(),
            rng.clone(),
        ));
        tasks.spawn(deliver(devices.clone(), receiver));
    }
    for (address, namespace) in nodes {
        let others = devices.keys().filter(|other| *other != address);
        let routes: Vec<String> = others
            .map(|other| format!("route add {other} dev {DEVICE} src {address}\n"))
            .collect();
        namespace.tool("ip -batch -", &routes.concat())?;
    }
    Ok(())
}

/// Reads the packets that the node at `source` sends, and queues those that are not lost.
async fn receive(
    devices: Arc<TunDevices>,
    source: Ipv4Addr,
    queue: mpsc::Sender<DelayedPacket>,
    settings: FaultSettings,
    rng: SimRng,
) {
    let lost_per_million = settings.loss.map_or(DEFAULT_LOST_SHARE, Percent::share) * 1e6;
    let (device, mut buffer) = (&devices[&source], [0; MAX_PACKET_BYTES]);
    while let Ok(length) = device
        .async_io(Interest::READABLE, |mut file| file.read(&mut buffer))
        .await
    {
        let packet = DelayedPacket {
            due: Instant::now() + round_trip_delay(&settings) / 2,
            bytes: buffer[..length].to_vec(),
        };
        let is_lost = (rng.below(1_000_000) as f64) < lost_per_million;
        if !is_lost && queue.send(packet).await.is_err() {
            return;
        }
    }
}

/// Writes each queued packet to the device of its destination when it is due.
async fn deliver(devices: Arc<TunDevices>, mut queue: mpsc::Receiver<DelayedPacket>) {
    while let Some(packet) = queue.recv().await {
        sleep_until(packet.due).await;
        if let Some(device) = destination(&packet.bytes).and_then(|address| devices.get(&address)) {
            let _written = device.get_ref().write(&packet.bytes); // a failure is one more lost packet
        }
    }
}

/// Returns the destination address of an IPv4 packet (RFC 791, section 3.1), or `None` for any other packet.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let octets: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    (packet[0] >> 4 == 4).then(|| octets.into())
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use bulkhead_test_requirements::{has, has_root};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn packets_between_namespaces_arrive_after_the_delay() {
        let has_tun = std::path::Path::new("/dev/net/tun").exists();
        if !has_root() || !has("/dev/net/tun", has_tun) {
            return;
        }
        let [(from, one, sender), (to, other, receiver)] = [1, 2].map(|host| {
            let address = Ipv4Addr::new(10, 77, 0, host);
            let namespace = NetworkNamespace::new().expect("create a namespace");
            let setup = format!("link set lo up\naddr add {address}/32 dev lo\n");
            namespace.tool("ip -batch -", &setup).expect("add the address");
            let socket = namespace.run(|| UdpSocket::bind((address, 7_000)));
            (address, namespace, socket.expect("bind a socket"))
        });
        let mut tasks = JoinSet::new();
        let settings = FaultSettings {
            delay: Some(crate::live::ScenarioDuration(2 * DEFAULT_DELAY)),
            ..FaultSettings::default()
        };
        start(
            &[(from, one), (to, other)],
            &settings,
            &SimRng::new(1, 1),
            &mut tasks,
        )
        .expect("start the delay");

        let sent = Instant::now();
        for _ in 0..10 {
            sender.send_to(b"ping", (to, 7_000)).expect("send a packet");
        }
        let limit = Some(Duration::from_secs(30));
        receiver.set_read_timeout(limit).expect("set the timeout");
        let (_, source) = receiver.recv_from(&mut [0; 4]).expect("receive a packet");
        assert_eq!(source.ip(), from);
        assert!(sent.elapsed() >= DEFAULT_DELAY);

        tasks.shutdown().await;
        let reverted = sender.send_to(b"ping", (to, 7_000));
        assert!(reverted.is_err(), "the route must be removed with the device");
    }
}
