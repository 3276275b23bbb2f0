//! A TCP relay between two nodes that delays or corrupts what passes through it. The kernel may lack a device that does this.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::sim::dice::Dice;

/// What happens to what goes through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Harm {
    /// Each piece comes later by up to this.
    Delay(Duration),
    /// One of so many pieces has a byte changed.
    Corrupt(usize),
}

/// Connections at once through one way; a node has few.
const CONNECTIONS: usize = 256;
const PIECE_BYTES: usize = 16 << 10;

/// Passes each connection on to one address. Dropping the future ends all that goes through it.
pub(super) async fn serve(listener: TcpListener, to: SocketAddr, harm: Harm, seed: u64) {
    let mut connections = JoinSet::new();
    for number in 0_u64.. {
        while connections.len() >= CONNECTIONS {
            connections.join_next().await;
        }
        let Ok((mut one, _)) = listener.accept().await else {
            sleep(Duration::from_millis(10)).await; // out of descriptors for a moment
            continue;
        };
        while connections.try_join_next().is_some() {}
        let dice = Dice::new(seed, number);
        connections.spawn(async move {
            let Ok(mut other) = TcpStream::connect(to).await else {
                return;
            };
            let _flat = (one.set_nodelay(true), other.set_nodelay(true)); // slower, otherwise
            let ((from_one, to_one), (from_other, to_other)) = (one.split(), other.split());
            // The first direction that ends takes the other one with it: to both ends it is one connection.
            tokio::select! {
                () = pass(from_one, to_other, harm, &dice) => {}
                () = pass(from_other, to_one, harm, &dice) => {}
            }
        });
    }
}

async fn pass(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, harm: Harm, dice: &Dice) {
    let mut piece = vec![0; PIECE_BYTES];
    while let Ok(read @ 1..) = from.read(&mut piece).await {
        match harm {
            Harm::Delay(most) => sleep(most.mul_f64(dice.below(1_000) as f64 / 1_000.0)).await,
            Harm::Corrupt(of) => {
                if dice.below(of) == 0 {
                    piece[dice.below(read)] ^= 1 << dice.below(8);
                }
            }
        }
        if to.write_all(&piece[..read]).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn through(harm: Harm) -> (Vec<u8>, Vec<u8>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let to = listener.local_addr().expect("its own");
        let relay = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = relay.local_addr().expect("its own");
        tokio::spawn(serve(relay, to, harm, 1));
        let sent: Vec<u8> = (0..200_000_u32).map(|it| it.to_le_bytes()[0]).collect();
        let mut client = TcpStream::connect(address).await.expect("connected");
        let copy = sent.clone();
        let writer = tokio::spawn(async move {
            client.write_all(&copy).await.expect("sent");
            client.shutdown().await.expect("ended");
            let mut rest = Vec::new();
            let _read = client.read_to_end(&mut rest).await; // until the other side ends
        });
        let (mut server, _) = listener.accept().await.expect("connected");
        let mut got = Vec::new();
        let _read = server.read_to_end(&mut got).await.expect("all of it");
        drop(server);
        writer.await.expect("done");
        (sent, got)
    }

    #[tokio::test]
    async fn what_is_late_comes_whole() {
        let (sent, got) = through(Harm::Delay(Duration::from_millis(2))).await;
        assert!(sent == got);
    }

    #[tokio::test]
    async fn what_is_changed_is_changed_a_little() {
        let (sent, got) = through(Harm::Corrupt(2)).await;
        assert_eq!(sent.len(), got.len());
        let differ = sent.iter().zip(&got).filter(|(one, other)| one != other).count();
        assert!((1..100).contains(&differ), "{differ}");
    }
}
