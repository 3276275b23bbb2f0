//! A request that is canceled while its channel connects must not affect the next one.

use std::io;
use std::time::Duration;

use bulkhead_proto::Role;
use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::{get_root, serve};
use crate::testing::{authority, bundle, credentials};
use crate::tls::{ExpectedServerIdentity, bundle_channel};

/// Lets the server at `address` respond to the client's hello, and then give up on the rest of the handshake.
async fn respond_and_close(mut client: TcpStream, address: &str) -> io::Result<()> {
    let mut server = TcpStream::connect(address).await?;
    let mut hello = Vec::with_capacity(1 << 16);
    client.read_buf(&mut hello).await?;
    server.write_all(&hello).await?;
    server.shutdown().await?;
    tokio::io::copy(&mut server, &mut client).await.map(drop)
}

#[tokio::test]
async fn request_does_not_fail_because_an_earlier_one_has_abandoned_its_connection() {
    let ca = authority();
    let server = serve(&ca, credentials(&ca, Role::Manager, 1)).await;
    for (has_responded, idle_seconds) in [(false, 60), (true, 60), (false, 6), (true, 6)] {
        let link = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = link.local_addr().expect("an address").to_string();
        let channel = bundle_channel(&bundle(&ca), &address, ExpectedServerIdentity::AnyManager);
        let channel = channel.expect("a channel");

        // The server is silent, and the caller gives up during the handshake.
        let hello = async {
            let (client, _) = link.accept().await?;
            client.peek(&mut [0]).await.map(|_| client)
        };
        let client = tokio::select! {
            ended = get_root(channel.clone()) => panic!("{ended:?}"),
            client = hello => client.expect("a connection"),
        };
        if has_responded {
            let responded = respond_and_close(client, &server.address).await;
            responded.expect("a response");
        } else {
            drop(client);
        }
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(idle_seconds)).await;
        tokio::time::resume();

        let forward = async {
            let (mut near, _) = link.accept().await?;
            let mut far = TcpStream::connect(&server.address).await?;
            tokio::io::copy_bidirectional(&mut near, &mut far).await
        };
        let response = tokio::select! {
            response = get_root(channel) => response,
            ended = forward => panic!("{ended:?}"),
        };
        assert!(response.is_ok(), "{has_responded} {idle_seconds}: {response:?}");
    }
}

#[tokio::test]
async fn attempt_whose_request_still_waits_lasts_until_its_timeout() {
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = silent.local_addr().expect("an address").to_string();
    let channel = bundle_channel(
        &bundle(&authority()),
        &address,
        ExpectedServerIdentity::AnyManager,
    );
    let started_at = tokio::time::Instant::now();
    let request = tokio::spawn(get_root(channel.expect("a channel")));
    let (client, _) = silent.accept().await.expect("a connection");
    client.peek(&mut [0]).await.expect("a hello");
    tokio::time::pause();
    let ended = tokio::time::timeout(HANDSHAKE_TIMEOUT + Duration::from_secs(1), request).await;
    assert!(matches!(ended, Ok(Ok(Err(_)))), "{ended:?}");
    assert!(started_at.elapsed() >= HANDSHAKE_TIMEOUT, "{ended:?}");
}
