//! Clients of the services that run in the cluster.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::record::{Record, Request};
use super::scenario::Service;
use crate::client::CALL;
use crate::counts::Tried;

/// Between two requests of one client.
const PAUSE: Duration = Duration::from_millis(100);

/// Asks a service again and again, until it is dropped: each time one of the nodes where it was last seen to run, as a load
/// balancer would.
pub(super) async fn ask(service: Service, port: u16, record: Arc<Record>) {
    for turn in 0.. {
        let at_us = record.now_us();
        let places = record.seen().places.get(&service.name).cloned();
        // There are none until somebody has looked.
        if let Some(places) = places {
            let node = places.get(turn % places.len().max(1)).copied();
            let answered = match node.map(|node| record.seen().addresses[node]) {
                Some(address) => get(address, port, &service.path).await,
                None => false,
            };
            record.history.count(Tried::Requests);
            if !answered {
                record.history.count(Tried::Unanswered);
            }
            let request = Request {
                node,
                at_us,
                answered,
            };
            record.seen().requests.push(request);
        }
        sleep(PAUSE).await;
    }
}

/// Whether a request for a page is answered well.
async fn get(address: Ipv4Addr, port: u16, path: &str) -> bool {
    let asked = async {
        let mut stream = TcpStream::connect((address, port)).await?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut line = Vec::new();
        // No page of a test is longer; what is, is cut here.
        stream.take(1 << 16).read_to_end(&mut line).await?;
        std::io::Result::Ok(line)
    };
    match timeout(CALL, asked).await {
        Ok(Ok(answer)) => answer.starts_with(b"HTTP/1.") && answer.get(9) == Some(&b'2'),
        _ => false,
    }
}
