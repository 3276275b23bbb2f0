//! Tests of traffic faults on a relayed connection, with a paused clock.

use super::*;
use crate::budget::testing::{large_budget, permit};
use crate::inbound::connect::relay;
use crate::udp::DatagramEndpoint;
use bytes::Bytes;
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::mpsc;

const DURATION: Duration = Duration::from_secs(10);
const DELAY: Duration = Duration::from_secs(1);

fn edge() -> ServiceGraphEdge {
    ServiceGraphEdge::new("web", "db", 80)
}

fn inject(faults: &TrafficFaults, kind: FaultKind) {
    let mut fault = ServiceFault {
        kind: kind.into(),
        ..Default::default()
    };
    if kind.affects_traffic() {
        (fault.service, fault.destination, fault.duration_ms) = ("web".into(), "db".into(), 10_000);
        fault.delay_ms = if kind == FaultKind::Delay { 1_000 } else { 0 };
    }
    assert_eq!(faults.inject(&fault).error, "");
}

/// Returns the client's and the server's end of an idle connection from `web` to `db`.
async fn connection(faults: &Arc<TrafficFaults>) -> (DuplexStream, DuplexStream) {
    let ((client, near), (mut far, server)) = (duplex(1 << 20), duplex(1 << 20));
    let faults = faults.clone();
    tokio::spawn(async move {
        let budget = large_budget();
        let permit = permit(&budget);
        let mut near = FaultableStream::new(near, &faults, Some(edge()), &permit);
        relay(&mut near, &mut far, &permit, std::future::pending()).await;
    });
    sleep(DELAY).await;
    (client, server)
}

#[tokio::test(start_paused = true)]
async fn delay_applies_once_to_each_write_and_keeps_the_order() {
    let faults = Arc::<TrafficFaults>::default();
    let (mut client, mut server) = connection(&faults).await;
    inject(&faults, FaultKind::Delay);
    let start = Instant::now();
    client.write_u8(1).await.expect("open");
    sleep(DELAY / 2).await;
    client.write_u8(2).await.expect("open");
    client.shutdown().await.expect("open");
    assert_eq!((server.read_u8().await.ok(), start.elapsed()), (Some(1), DELAY));
    assert_eq!(
        (server.read_u8().await.ok(), start.elapsed()),
        (Some(2), DELAY * 3 / 2)
    );
    server.read_u8().await.expect_err("the end of the stream");
}

#[tokio::test(start_paused = true)]
async fn cut_holds_both_directions_and_new_connections_until_it_expires() {
    let faults = Arc::<TrafficFaults>::default();
    let (mut client, mut server) = connection(&faults).await;
    inject(&faults, FaultKind::Cut);
    let start = Instant::now();
    client.write_u8(1).await.expect("open");
    server.write_u8(2).await.expect("open");
    let reverse = ServiceGraphEdge::new("db", "web", 80);
    assert_eq!(faults.effect(&reverse), None);
    let (sent, received, connected) = tokio::join!(
        async { (server.read_u8().await.ok(), start.elapsed()) },
        async { (client.read_u8().await.ok(), start.elapsed()) },
        async { (faults.hold_connection(&edge()).await, start.elapsed()) },
    );
    assert_eq!([sent, received], [(Some(1), DURATION), (Some(2), DURATION)]);
    assert_eq!(connected, (Ok(()), DURATION));
    assert!(!faults.is_any_set.load(Ordering::Relaxed));
}

#[tokio::test(start_paused = true)]
async fn failure_of_the_server_reaches_the_client_only_after_a_cut() {
    let faults = Arc::<TrafficFaults>::default();
    let (mut client, server) = connection(&faults).await;
    // The relay's write blocks, and fails once the server is gone.
    client.write_all(&vec![0; 3 << 19]).await.expect("open");
    sleep(DELAY).await;
    inject(&faults, FaultKind::Cut);
    let start = Instant::now();
    drop(server);
    client.read_u8().await.expect_err("closed");
    assert_eq!(start.elapsed(), DURATION);
}

#[tokio::test(start_paused = true)]
async fn run_does_not_end_the_fault_of_another_run() {
    let faults = TrafficFaults::default();
    inject(&faults, FaultKind::Cut);
    let end = ServiceFault {
        kind: FaultKind::EndAll.into(),
        run_id: 2,
        ..Default::default()
    };
    assert_eq!(faults.inject(&end).error, "");
    assert!(faults.effect(&edge()).is_some());
}

#[tokio::test(start_paused = true)]
async fn cut_can_be_ended_early() {
    let faults = Arc::<TrafficFaults>::default();
    let (mut client, mut server) = connection(&faults).await;
    inject(&faults, FaultKind::Cut);
    let start = Instant::now();
    client.write_u8(1).await.expect("open");
    sleep(DELAY).await;
    inject(&faults, FaultKind::EndAll);
    assert_eq!((server.read_u8().await.ok(), start.elapsed()), (Some(1), DELAY));
}

#[tokio::test(start_paused = true)]
async fn reset_closes_an_idle_connection_and_refuses_new_ones_until_it_expires() {
    let faults = Arc::<TrafficFaults>::default();
    let (mut client, mut server) = connection(&faults).await;
    inject(&faults, FaultKind::Reset);
    client.read_u8().await.expect_err("closed");
    server.read_u8().await.expect_err("closed");
    assert_eq!(
        faults.hold_connection(&edge()).await,
        Err(io::ErrorKind::ConnectionRefused)
    );
    sleep(DURATION).await;
    assert_eq!(faults.hold_connection(&edge()).await, Ok(()));
    assert!(lock(&faults.wakers).is_empty());
}

/// A client that only sends.
struct QueuedClient(mpsc::Receiver<Bytes>);

impl DatagramEndpoint for QueuedClient {
    async fn recv_datagram(&mut self) -> io::Result<Bytes> {
        self.0
            .recv()
            .await
            .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    async fn send_datagram(&mut self, _: Bytes) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[tokio::test(start_paused = true)]
async fn datagrams_are_delayed_or_dropped() {
    let faults = TrafficFaults::default();
    let (sender, receiver) = mpsc::channel(1);
    let budget = large_budget();
    let permit = permit(&budget);
    let mut flow = FaultableDatagrams::new(QueuedClient(receiver), &faults, Some(edge()), &permit);
    inject(&faults, FaultKind::Delay);
    let start = Instant::now();
    sender.send("late".into()).await.expect("open");
    assert_eq!(flow.recv_datagram().await.expect("a datagram"), "late");
    assert_eq!(start.elapsed(), DELAY);

    inject(&faults, FaultKind::Cut);
    flow.send_datagram(Bytes::new())
        .await
        .expect("it does not reach the client");
    sender.send("lost".into()).await.expect("open");
    drop(sender);
    flow.recv_datagram().await.expect_err("the datagram was dropped");
}
