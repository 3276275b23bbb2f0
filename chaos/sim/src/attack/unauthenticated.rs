//! Attacks by an unauthenticated client on the network.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{new_id, poll_until};
use bulkhead_harness::{descriptors, status};
use bulkhead_identity::PrivateKey;
use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_proto::wire::{GetRootRequest, GetRootResponse};
use futures::StreamExt as _;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;
use tonic::codegen::http::uri::PathAndQuery;
use tonic_prost::ProstCodec;

use super::client::{connect, handshake};
use super::denial::AttackBlockReason;
use super::fixture::AttackFixture;
use super::rogue_worker::{enroll, enrollment};
use super::{AttackOutcome, AttackResult};

/// The default limit on open files of a daemon, unless its systemd unit raises it.
const DESCRIPTORS: u64 = 1_024;
/// The path of a gRPC method that needs no authentication.
const GET_ROOT: &str = "/bulkhead.v1.Enrollment/GetRoot";
/// Timeout for a response; longer than an administrator would wait.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Read timeout to detect a closed connection, which reports EOF immediately.
const EOF_TIMEOUT: Duration = Duration::from_millis(1);

/// Runs an attack that opens more connections than a manager has file descriptors, and leaves them idle.
pub(super) async fn idle_connections(fixture: &mut AttackFixture) -> AttackResult {
    let address = fixture.address();
    let pid = fixture.cluster.managers[0].pid()?;
    let before = descriptors::limit_of(pid)?;
    descriptors::limit(pid, DESCRIPTORS)?;
    let open = futures::stream::iter(0..DESCRIPTORS).map(|_| handshake(address, None));
    let mut open: Vec<_> = open.buffer_unordered(32).collect().await;
    // Use a new connection: established ones are served regardless.
    let mut control = fixture.cluster.admin()?.control(address)?;
    let served = poll_until("an administrator is served", RESPONSE_TIMEOUT, async || {
        status(&mut control).await.is_ok()
    });
    let served = served.await;
    let mut closed = 0;
    for connection in &mut open {
        let mut rest = Vec::new();
        let gone = match connection {
            Err(_) => true,
            Ok(stream) => timeout(EOF_TIMEOUT, stream.read_to_end(&mut rest)).await.is_ok(),
        };
        closed += usize::from(gone);
    }
    drop(open);
    descriptors::limit(pid, before)?;
    Ok(match served {
        Err(_) => AttackOutcome::Succeeded(format!(
            "an administrator was no longer served while {} idle connections were open",
            usize::try_from(DESCRIPTORS)? - closed
        )),
        Ok(()) if closed > 0 => AttackOutcome::Blocked(AttackBlockReason::Closed),
        Ok(()) => AttackOutcome::Blocked(AttackBlockReason::Ignored),
    })
}

/// Calls an unknown method with a very long name. An unauthenticated client must not control how much a
/// manager logs.
pub(super) async fn long_path(fixture: &mut AttackFixture) -> AttackResult {
    const CALLS: u64 = 20;
    const CHARACTERS: usize = 15_000;
    /// Maximum number of log bytes per call.
    const MAX_LOG_BYTES: u64 = 1_000;
    let manager = &fixture.cluster.managers[0];
    check_control_case(&manager.address).await?;
    let log = fixture.cluster.path().join(format!("{}.log", manager.name));
    let before = std::fs::metadata(&log)?.len();
    let path = format!("/{}", "x".repeat(CHARACTERS));
    let mut observed_rejection = None;
    for _ in 0..CALLS {
        observed_rejection = call(&manager.address, &path, 1).await.err();
    }
    let each = (std::fs::metadata(&log)?.len() - before) / CALLS;
    Ok(if each > MAX_LOG_BYTES {
        AttackOutcome::Succeeded(format!("each call left {each} bytes in the manager's log"))
    } else {
        observed_rejection.into()
    })
}

/// Runs an attack that sends two request messages to a gRPC method that accepts only one.
pub(super) async fn second_message(fixture: &mut AttackFixture) -> AttackResult {
    check_control_case(fixture.address()).await?;
    Ok(match call(fixture.address(), GET_ROOT, 2).await {
        Ok(()) => AttackOutcome::Succeeded("the request was served as if it had one message".into()),
        Err(rejection) => AttackOutcome::Blocked(rejection),
    })
}

/// Checks that the manager accepts a valid call from the attacker's client. This shows that the attack was
/// not rejected merely because the client is broken.
async fn check_control_case(address: &str) -> anyhow::Result<()> {
    let response = call(address, GET_ROOT, 1).await;
    response.context("the attack proves nothing: the manager also rejected a valid call")
}

/// Calls an arbitrary method with this number of messages.
async fn call(address: &str, path: &str, messages: usize) -> Result<(), AttackBlockReason> {
    let mut client = tonic::client::Grpc::new(connect(address, None).await?);
    client.ready().await.map_err(|_| AttackBlockReason::Closed)?;
    let path = PathAndQuery::try_from(path).expect("the method path is valid");
    let messages = futures::stream::iter(vec![GetRootRequest {}; messages]);
    let codec: ProstCodec<GetRootRequest, GetRootResponse> = ProstCodec::default();
    let request = tonic::Request::new(messages);
    client.client_streaming(request, path, codec).await?;
    Ok(())
}

/// Runs an attack that guesses join tokens. A legitimate client with a valid token shares the attacker's IP
/// address, and must still be able to join.
pub(super) async fn wrong_join_tokens(fixture: &mut AttackFixture) -> AttackResult {
    const GUESSES: usize = 100;
    let with = |secret: &[u8]| enrollment(secret, &PrivateKey::generate()?);
    let good: JoinToken = fixture.cluster.join_token("worker", 1).await?.parse()?;
    let mut observed_rejection = None;
    for _ in 0..GUESSES {
        observed_rejection = observed_rejection.or(enroll(fixture.address(), with(&new_id()?)?).await.err());
    }
    let joined = enroll(fixture.address(), with(good.secret().expose())?).await;
    Ok(match joined {
        Ok(_) => observed_rejection.into(),
        Err(rejection) => AttackOutcome::Succeeded(format!(
            "a client with a valid join token was rejected: {rejection}"
        )),
    })
}
