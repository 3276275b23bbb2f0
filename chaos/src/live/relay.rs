//! A TCP relay that delays or corrupts traffic between two nodes. It runs in user space because the kernel
//! may lack netem.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::rng::SimRng;

/// The way in which a TCP relay degrades the traffic that it forwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrafficImpairment {
    /// Delays each chunk of forwarded data by up to this duration.
    Delay(Duration),
    /// Flips one bit in one of every N chunks of forwarded data, where N is this value.
    Corrupt(usize),
}

/// The limit on concurrent connections per relay. A node opens only a few.
const MAX_CONNECTIONS: usize = 256;
const CHUNK_BYTES: usize = 16 << 10;

/// Forwards each connection to `to`. Dropping the future closes all connections.
pub(super) async fn serve(listener: TcpListener, to: SocketAddr, impairment: TrafficImpairment, seed: u64) {
    let mut connections = JoinSet::new();
    for number in 0_u64.. {
        while connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let Ok((mut one, _)) = listener.accept().await else {
            sleep(Duration::from_millis(10)).await; // temporarily out of file descriptors
            continue;
        };
        while connections.try_join_next().is_some() {}
        let rng = SimRng::new(seed, number);
        connections.spawn(async move {
            let Ok(mut other) = TcpStream::connect(to).await else {
                return;
            };
            let _nodelay = (one.set_nodelay(true), other.set_nodelay(true)); // a failure only makes the relay slower
            let ((from_one, to_one), (from_other, to_other)) = (one.split(), other.split());
            // When either direction closes, close both, as a direct connection would.
            tokio::select! {
                () = forward(from_one, to_other, impairment, &rng) => {}
                () = forward(from_other, to_one, impairment, &rng) => {}
            }
        });
    }
}

async fn forward(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, impairment: TrafficImpairment, rng: &SimRng) {
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(read @ 1..) = from.read(&mut chunk).await {
        match impairment {
            TrafficImpairment::Delay(max_delay) => {
                sleep(max_delay.mul_f64(rng.below(1_000) as f64 / 1_000.0)).await
            }
            TrafficImpairment::Corrupt(one_in) => {
                if rng.below(one_in) == 0 {
                    chunk[rng.below(read)] ^= 1 << rng.below(8);
                }
            }
        }
        if to.write_all(&chunk[..read]).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn through(impairment: TrafficImpairment) -> (Vec<u8>, Vec<u8>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let to = listener.local_addr().expect("the listener is bound");
        let relay = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = relay.local_addr().expect("the listener is bound");
        tokio::spawn(serve(relay, to, impairment, 1));
        let sent: Vec<u8> = (0..200_000_u32).map(|number| number.to_le_bytes()[0]).collect();
        let mut client = TcpStream::connect(address).await.expect("connected");
        let copy = sent.clone();
        let writer = tokio::spawn(async move {
            client.write_all(&copy).await.expect("sent");
            client.shutdown().await.expect("ended");
            let mut rest = Vec::new();
            let _read = client.read_to_end(&mut rest).await; // until the peer closes
        });
        let (mut server, _) = listener.accept().await.expect("connected");
        let mut got = Vec::new();
        let _read = server.read_to_end(&mut got).await.expect("read to the end");
        drop(server);
        writer.await.expect("done");
        (sent, got)
    }

    #[tokio::test]
    async fn data_delayed_by_the_relay_arrives_intact() {
        let (sent, got) = through(TrafficImpairment::Delay(Duration::from_millis(2))).await;
        assert!(sent == got);
    }

    #[tokio::test]
    async fn relay_that_injects_corruption_changes_only_a_few_bytes() {
        let (sent, got) = through(TrafficImpairment::Corrupt(2)).await;
        assert_eq!(sent.len(), got.len());
        let differ = sent.iter().zip(&got).filter(|(one, other)| one != other).count();
        assert!((1..100).contains(&differ), "{differ}");
    }
}
