//! Lets the attacker pose as a worker: it joins with a ticket or uses a copied key, and sends any message in a session.

use std::time::Duration;

use bulkhead_identity::Key;
use bulkhead_identity::ticket::Ticket;
use bulkhead_lab::client::new_id;
use bulkhead_proto::limits;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::enrolment_client::EnrolmentClient;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{
    CertifyTasksRequest, EnrolRequest, EnrolResponse, LogUp, NodeDescription, Role, SessionDown,
    SessionHello, SessionUp, SignOfLife, TaskKey,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::client::{Stolen, connect};
use super::ground::{Ground, WAIT, now_ms};
use super::refusal::Refusal;

/// A manager sends a sign of its freshness far more often.
const SILENCE: Duration = Duration::from_secs(5);

/// A worker's session with one manager.
#[derive(Debug)]
pub(super) struct Session {
    up: mpsc::Sender<SessionUp>,
    down: Streaming<SessionDown>,
    client: DispatcherClient<Channel>,
}

impl Session {
    pub(super) async fn open(address: &str, shown: &Stolen, says: NodeDescription) -> Result<Self, Refusal> {
        let mut client = DispatcherClient::new(connect(address, Some(shown)).await?)
            .max_decoding_message_size(limits::MESSAGE_BYTES);
        let (up, messages) = mpsc::channel(16);
        let hello = SessionHello {
            description: Some(says),
            ..SessionHello::default()
        };
        let hello = SessionUp {
            message: Some(Up::Hello(hello)),
        };
        up.send(hello).await.map_err(|_| Refusal::Closed)?;
        let down = client.session(ReceiverStream::new(messages)).await?.into_inner();
        Ok(Self { up, down, client })
    }

    pub(super) async fn say(&self, message: Up) -> Result<(), Refusal> {
        let message = SessionUp {
            message: Some(message),
        };
        self.up.send(message).await.map_err(|_| Refusal::Closed)
    }

    /// What the manager says next. Each is answered with a sign of life, or it would give this worker up.
    pub(super) async fn next(&mut self) -> Result<Down, Refusal> {
        let message = timeout(SILENCE, self.down.message()).await;
        let message = message.map_err(|_| Refusal::Silence)??.ok_or(Refusal::Closed)?;
        self.say(Up::Alive(SignOfLife { now: now_ms() })).await?;
        message.message.ok_or(Refusal::Closed)
    }

    /// Waits for a message of one kind.
    pub(super) async fn until<T>(&mut self, mut wanted: impl FnMut(Down) -> Option<T>) -> Result<T, Refusal> {
        let found = async {
            loop {
                if let Some(found) = wanted(self.next().await?) {
                    return Ok(found);
                }
            }
        };
        timeout(WAIT, found).await.unwrap_or(Err(Refusal::Silence))
    }

    /// Asks for a certificate for this key, of a task or of its program; it may be empty. With it come the issuers that count.
    pub(super) async fn certify(
        &mut self,
        task_id: Vec<u8>,
        program: bool,
        key: &Key,
    ) -> Result<(Vec<u8>, Vec<Vec<u8>>), Refusal> {
        let task = TaskKey {
            task_id,
            public_key: key.public(),
            program,
        };
        let asked = CertifyTasksRequest { tasks: vec![task] };
        let mut answer = self.client.certify_tasks(asked).await?.into_inner();
        let certificate = answer.certificates.pop().ok_or(Refusal::Silence)?;
        Ok((certificate, answer.issuers))
    }

    /// Sends lines of a log that was asked for.
    pub(super) async fn push_logs(&mut self, lines: LogUp) -> Result<(), Refusal> {
        self.client.push_logs(futures::stream::iter([lines])).await?;
        Ok(())
    }
}

/// What a worker joins with.
pub(super) struct Recruit {
    pub(super) shown: Stolen,
    pub(super) id: Vec<u8>,
    pub(super) name: String,
}

impl Recruit {
    /// Joins with a new ticket, under this name if the cluster lets it.
    pub(super) async fn join(
        ground: &Ground,
        name: &str,
        says: NodeDescription,
    ) -> anyhow::Result<Result<Self, Refusal>> {
        let ticket: Ticket = ground.lab.ticket("worker", 1).await?.parse()?;
        let key = Key::generate()?;
        let asked = EnrolRequest {
            name: name.to_owned(),
            description: Some(says),
            ..enrolment(ticket.secret().expose(), &key)?
        };
        Ok(enrol(ground.address(), asked).await.map(|answer| Self {
            shown: Stolen::new(key, answer.certificate),
            id: answer.node_id,
            name: answer.name,
        }))
    }
}

/// The request to join as a worker with this key.
pub(super) fn enrolment(ticket_secret: &[u8], key: &Key) -> anyhow::Result<EnrolRequest> {
    Ok(EnrolRequest {
        ticket_secret: ticket_secret.to_vec(),
        csr: key.csr()?,
        request_id: new_id()?,
        role: Role::Worker.into(),
        ..EnrolRequest::default()
    })
}

/// Asks for a certificate, without one.
pub(super) async fn enrol(address: &str, asked: EnrolRequest) -> Result<EnrolResponse, Refusal> {
    let mut client = EnrolmentClient::new(connect(address, None).await?);
    Ok(client.enrol(asked).await?.into_inner())
}
