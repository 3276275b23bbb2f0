//! Attacks by anybody on the network, without a key.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_identity::Key;
use bulkhead_identity::ticket::Ticket;
use bulkhead_lab::client::{new_id, until};
use bulkhead_lab::{descriptors, status};
use bulkhead_proto::wire::{GetRootRequest, GetRootResponse};
use futures::StreamExt as _;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;
use tonic::codegen::http::uri::PathAndQuery;
use tonic_prost::ProstCodec;

use super::client::{connect, handshake};
use super::ground::Ground;
use super::pose::{enrol, enrolment};
use super::refusal::Refusal;
use super::{Outcome, Played};

/// What a program may have open unless its unit says otherwise.
const DESCRIPTORS: u64 = 1_024;
/// A method that anybody may call.
const GET_ROOT: &str = "/bulkhead.v1.Enrolment/GetRoot";
/// Longer than an operator waits for an answer.
const ANSWER: Duration = Duration::from_secs(10);
/// A connection that was closed says so at once.
const MOMENT: Duration = Duration::from_millis(1);

/// Opens more connections than a manager has descriptors, and says nothing on them.
pub(super) async fn idle_connections(ground: &mut Ground) -> Played {
    let address = ground.address();
    let pid = ground.lab.managers[0].pid()?;
    let before = descriptors::limit_of(pid)?;
    descriptors::limit(pid, DESCRIPTORS)?;
    let open = futures::stream::iter(0..DESCRIPTORS).map(|_| handshake(address, None));
    let mut open: Vec<_> = open.buffer_unordered(32).collect().await;
    // A new connection: those that stand are served in any case.
    let mut control = ground.lab.operator()?.control(address)?;
    let served = until("an operator is served", ANSWER, async || {
        status(&mut control).await.is_ok()
    });
    let served = served.await;
    let mut closed = 0;
    for connection in &mut open {
        let mut rest = Vec::new();
        let gone = match connection {
            Err(_) => true,
            Ok(stream) => timeout(MOMENT, stream.read_to_end(&mut rest)).await.is_ok(),
        };
        closed += usize::from(gone);
    }
    drop(open);
    descriptors::limit(pid, before)?;
    Ok(match served {
        Err(_) => Outcome::GotThrough(format!(
            "an operator was not served any more, while {} idle connections stood",
            usize::try_from(DESCRIPTORS)? - closed
        )),
        Ok(()) if closed > 0 => Outcome::Refused(Refusal::Closed),
        Ok(()) => Outcome::Refused(Refusal::Ignored),
    })
}

/// Calls what there is not, by a name of many characters. The log of a manager must not grow by what strangers choose.
pub(super) async fn long_path(ground: &mut Ground) -> Played {
    const CALLS: u64 = 20;
    const CHARACTERS: usize = 15_000;
    /// Of one line that such a call may leave.
    const LINE: u64 = 1_000;
    let manager = &ground.lab.managers[0];
    control(&manager.address).await?;
    let log = ground.lab.path().join(format!("{}.log", manager.name));
    let before = std::fs::metadata(&log)?.len();
    let path = format!("/{}", "x".repeat(CHARACTERS));
    let mut refused = None;
    for _ in 0..CALLS {
        refused = call(&manager.address, &path, 1).await.err();
    }
    let each = (std::fs::metadata(&log)?.len() - before) / CALLS;
    Ok(match each > LINE {
        true => Outcome::GotThrough(format!("each call left {each} bytes in the manager's log")),
        false => refused.into(),
    })
}

/// Sends two messages where a method takes one.
pub(super) async fn second_message(ground: &mut Ground) -> Played {
    control(ground.address()).await?;
    Ok(match call(ground.address(), GET_ROOT, 2).await {
        Ok(()) => Outcome::GotThrough("it was answered as if there had been one message".into()),
        Err(said) => Outcome::Refused(said),
    })
}

/// The same client is answered where it calls what there is, as it is meant to be called.
async fn control(address: &str) -> anyhow::Result<()> {
    let answered = call(address, GET_ROOT, 1).await;
    answered.context("a good call was refused, too")
}

/// Calls any method with so many messages.
async fn call(address: &str, path: &str, messages: usize) -> Result<(), Refusal> {
    let mut client = tonic::client::Grpc::new(connect(address, None).await?);
    client.ready().await.map_err(|_| Refusal::Closed)?;
    let path = PathAndQuery::try_from(path).expect("letters and slashes");
    let messages = futures::stream::iter(vec![GetRootRequest {}; messages]);
    let codec: ProstCodec<GetRootRequest, GetRootResponse> = ProstCodec::default();
    let request = tonic::Request::new(messages);
    client.client_streaming(request, path, codec).await?;
    Ok(())
}

/// Guesses tickets from an address that others share, one of whom has a good ticket.
pub(super) async fn wrong_tickets(ground: &mut Ground) -> Played {
    const GUESSES: usize = 100;
    let with = |secret: &[u8]| enrolment(secret, &Key::generate()?);
    let good: Ticket = ground.lab.ticket("worker", 1).await?.parse()?;
    let mut refused = None;
    for _ in 0..GUESSES {
        refused = refused.or(enrol(ground.address(), with(&new_id()?)?).await.err());
    }
    let joined = enrol(ground.address(), with(good.secret().expose())?).await;
    Ok(match joined {
        Ok(_) => refused.into(),
        Err(said) => Outcome::GotThrough(format!("who had a good ticket was refused: {said}")),
    })
}
