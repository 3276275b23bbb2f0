//! The socket between worker and proxy: protobuf messages, each with its length before it.

use crate::runtime::stream;
use bulkhead_proto::wire::from_proxy::Message as FromProxy;
use bulkhead_proto::wire::to_proxy::Message as ToProxy;
use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use prost::Message;
use std::io;
use std::marker::PhantomData;
use std::os::fd::OwnedFd;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// Bytes of one message: what a node is told of services has the same limit.
const LENGTH: usize = 64 << 20;

/// One end, which sends `S` and receives `R`.
#[derive(Debug)]
pub(crate) struct Link<S, R>(Framed<UnixStream, LengthDelimitedCodec>, PhantomData<(S, R)>);

impl<S: Message, R: Message + Default> Link<S, R> {
    /// Takes over one end of a pair of sockets.
    pub(crate) fn new(socket: OwnedFd) -> io::Result<Self> {
        let mut codec = LengthDelimitedCodec::new();
        codec.set_max_frame_length(LENGTH);
        Ok(Self(Framed::new(stream(socket)?, codec), PhantomData))
    }

    /// Sends a message whole.
    pub(crate) async fn send(&mut self, message: &S) -> io::Result<()> {
        self.0.send(Bytes::from(message.encode_to_vec())).await
    }

    /// The next message; an error once the other end is gone. It may be dropped and asked again.
    pub(crate) async fn next(&mut self) -> io::Result<R> {
        let message = self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        R::decode(message.freeze()).map_err(io::Error::other)
    }
}

/// The worker as the proxy asks it, which asks managers: they know no other program of this node.
#[derive(Debug, Clone)]
pub(crate) struct Worker(mpsc::Sender<Question>);

/// What is asked, and who waits for the answer.
pub(crate) type Question = (FromProxy, oneshot::Sender<ToProxy>);

impl Worker {
    /// With the questions for it. They wait while there is no worker.
    pub(crate) fn new() -> (Self, mpsc::Receiver<Question>) {
        let (ask, asked) = mpsc::channel(1);
        (Self(ask), asked)
    }

    /// The answer, or why there is none.
    pub(crate) async fn ask(&self, question: FromProxy) -> Result<ToProxy, String> {
        let (answer, answered) = oneshot::channel();
        let _ = self.0.send((question, answer)).await; // where nobody takes it, nobody answers
        match answered.await {
            Ok(ToProxy::Failure(why)) => Err(why),
            Ok(answer) => Ok(answer),
            Err(_) => Err("the worker ended meanwhile".into()),
        }
    }
}
