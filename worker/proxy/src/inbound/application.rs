//! The TCP connection to the application in a task.
//!
//! The proxy normally connects at once, so that it can try another replica if the application refuses. Under an HTTP
//! policy, only a few clients may hold such a connection before they have sent an allowed request. A flood of silent,
//! slow or denied clients therefore does not use up the application's connections.

use crate::inbound::authorize::TaskSocket;
use crate::inbound::connect::{self, ClientKind};
use crate::mesh::ServiceMesh;
use bulkhead_proto::TaskId;
use bulkhead_proto::policy::PortAccess;
use futures::future::BoxFuture;
use std::io;
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;

/// The proxy's connection to the application in a task, which is either open or will be opened for the first
/// allowed request.
pub(crate) enum ApplicationConnection {
    /// An open connection. The permit counts it among the task's connections that no request has used yet.
    Open(TcpStream, Option<OwnedSemaphorePermit>),
    /// A connection that is opened for the client's first allowed request.
    Deferred(BoxFuture<'static, io::Result<TcpStream>>),
}

impl ApplicationConnection {
    /// Returns the connection if it is open.
    pub(crate) fn stream(&self) -> Option<&TcpStream> {
        match self {
            Self::Open(stream, _) => Some(stream),
            Self::Deferred(_) => None,
        }
    }

    /// Takes the permit that counts the connection as unused.
    pub(crate) fn take_unused_permit(&mut self) -> Option<OwnedSemaphorePermit> {
        match self {
            Self::Open(_, permit) => permit.take(),
            Self::Deferred(_) => None,
        }
    }

    /// Returns the connection, and opens it if necessary.
    pub(crate) async fn into_stream(self) -> io::Result<TcpStream> {
        match self {
            Self::Open(stream, _) => Ok(stream),
            Self::Deferred(connecting) => connecting.await,
        }
    }
}

impl From<TcpStream> for ApplicationConnection {
    fn from(stream: TcpStream) -> Self {
        Self::Open(stream, None)
    }
}

impl TaskSocket for ApplicationConnection {
    const UDP: bool = false;

    async fn open(
        mesh: &ServiceMesh,
        task: TaskId,
        port: u16,
        client: ClientKind,
        access: PortAccess,
    ) -> io::Result<Self> {
        let (sockets, runtime) = (mesh.sockets.clone(), mesh.runtime.clone());
        let connecting = async move {
            connect::connect(|| sockets.take(&runtime, task, client), task, port, client).await
        };
        let permit = match access {
            PortAccess::Any | PortAccess::Audited | PortAccess::Denied => None,
            PortAccess::Requests => match mesh.sockets.admit_unused_connection(task) {
                None => return Ok(Self::Deferred(Box::pin(connecting))),
                permit => permit,
            },
        };
        Ok(Self::Open(connecting.await?, permit))
    }
}
