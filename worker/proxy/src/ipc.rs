//! The IPC channel between the worker and the proxy: length-prefixed protobuf messages on a Unix socket.
//!
//! A message can contain keys, so its buffer is not reused. Both processes zeroize the memory that they free.

use bulkhead_launcher_client::into_async_stream;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::from_proxy::Message as FromProxy;
use bulkhead_proto::wire::to_proxy::Message as ToProxy;
use bytes::{Bytes, BytesMut};
use futures::{SinkExt as _, StreamExt as _};
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::os::fd::OwnedFd;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// The host ports that could not be bound, with the reasons.
pub type PortErrors = BTreeMap<HostPort, String>;

/// Maximum size of a message between the worker and the proxy, in bytes. It equals the limit on the service
/// data that a node receives from a manager.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// One end of the IPC channel between the worker and the proxy. It sends messages of type `S` and receives
/// messages of type `R`.
#[derive(Debug)]
pub struct IpcChannel<S, R>(Framed<UnixStream, LengthDelimitedCodec>, PhantomData<(S, R)>);

impl<S: Message, R: Message + Default> IpcChannel<S, R> {
    /// Wraps one end of a socket pair.
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        let mut codec = LengthDelimitedCodec::new();
        codec.set_max_frame_length(MAX_MESSAGE_BYTES);
        Ok(Self(Framed::new(into_async_stream(socket)?, codec), PhantomData))
    }

    /// Sends a message.
    pub async fn send(&mut self, message: &S) -> io::Result<()> {
        self.0.send(Bytes::from(message.encode_to_vec())).await?;
        *self.0.write_buffer_mut() = BytesMut::new();
        Ok(())
    }

    /// Receives the next message, or fails if the peer has closed the channel. Cancel-safe.
    pub async fn recv(&mut self) -> io::Result<R> {
        let message = self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        let unread = BytesMut::from(&self.0.read_buffer()[..]);
        *self.0.read_buffer_mut() = unread;
        R::decode(message.freeze()).map_err(io::Error::other)
    }
}

/// The proxy's handle for requests to the worker. The worker forwards them to the managers, which do not
/// accept requests from the proxy.
#[derive(Debug, Clone)]
pub(crate) struct WorkerClient(mpsc::Sender<PendingRequest>);

/// A request and the channel for its response.
pub(crate) type PendingRequest = (FromProxy, oneshot::Sender<ToProxy>);

impl WorkerClient {
    /// Returns a client and the receiver of its requests. Requests wait while no worker is connected.
    pub(crate) fn new() -> (Self, mpsc::Receiver<PendingRequest>) {
        let (sender, receiver) = mpsc::channel(1);
        (Self(sender), receiver)
    }

    /// Sends a request and returns the response or an error message.
    pub(crate) async fn request(&self, request: FromProxy) -> Result<ToProxy, String> {
        let (respond, reply) = oneshot::channel();
        let _ = self.0.send((request, respond)).await; // a failed send drops the sender, which is handled below
        match reply.await {
            Ok(ToProxy::Failure(reason)) => Err(reason),
            Ok(response) => Ok(response),
            Err(_) => Err("the worker exited before it responded".into()),
        }
    }
}
