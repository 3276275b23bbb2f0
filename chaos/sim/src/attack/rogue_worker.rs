//! A rogue worker: joins with a join token or uses a copied key, and sends arbitrary messages in a session.

use std::time::Duration;

use bulkhead_harness::client::{new_id, retry_unavailable};
use bulkhead_identity::PrivateKey;
use bulkhead_identity::enrollment::join_token::JoinToken;
use bulkhead_proto::limits;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_proto::wire::exec_output::Message as Output;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{
    AnnounceRestartRequest, CertifyTasksRequest, EnrollRequest, EnrollResponse, ExecOutput, Heartbeat, LogUp,
    NodeDescription, Role, SessionDown, SessionHello, SessionUp, StatusBatch, Task, TaskKey, TaskReport,
    TaskState, TaskStatus,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::client::{StolenIdentity, connect};
use super::denial::AttackBlockReason;
use super::fixture::{AttackFixture, STEP_TIMEOUT, now_ms};

/// Timeout for receiving the next message of a worker's session with a manager. It is much longer than the
/// interval between the manager's heartbeats.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A worker's session with one manager.
#[derive(Debug)]
pub(super) struct RogueWorkerSession {
    up: mpsc::Sender<SessionUp>,
    down: Streaming<SessionDown>,
    client: DispatcherClient<Channel>,
}

impl RogueWorkerSession {
    pub(super) async fn open(
        address: &str,
        identity: &StolenIdentity,
        description: NodeDescription,
    ) -> Result<Self, AttackBlockReason> {
        Self::open_with_generation(address, identity, description, 0).await
    }

    /// Opens a session as a worker whose disk has this generation.
    pub(super) async fn open_with_generation(
        address: &str,
        identity: &StolenIdentity,
        description: NodeDescription,
        disk_generation: u64,
    ) -> Result<Self, AttackBlockReason> {
        let mut client = DispatcherClient::new(connect(address, Some(identity)).await?)
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES);
        let (up, messages) = mpsc::channel(16);
        let hello = SessionHello {
            description: Some(description),
            disk_generation,
            ..SessionHello::default()
        };
        let hello = SessionUp {
            message: Some(Up::Hello(hello)),
        };
        up.send(hello).await.map_err(|_| AttackBlockReason::Closed)?;
        let down = client.session(ReceiverStream::new(messages)).await?.into_inner();
        Ok(Self { up, down, client })
    }

    pub(super) async fn send(&self, message: Up) -> Result<(), AttackBlockReason> {
        let message = SessionUp {
            message: Some(message),
        };
        self.up.send(message).await.map_err(|_| AttackBlockReason::Closed)
    }

    /// Receives the next message and responds with a heartbeat, which keeps the session alive.
    pub(super) async fn next(&mut self) -> Result<Down, AttackBlockReason> {
        let message = timeout(RECEIVE_TIMEOUT, self.down.message()).await;
        let message = message
            .map_err(|_| AttackBlockReason::TimedOut)??
            .ok_or(AttackBlockReason::Closed)?;
        self.send(Up::Heartbeat(Heartbeat {
            now: now_ms(),
            ..Default::default()
        }))
        .await?;
        message.message.ok_or(AttackBlockReason::Closed)
    }

    /// Runs `attack` while sending the worker's heartbeats, until the managers close its session.
    pub(super) async fn keep_alive_during<T>(&mut self, attack: impl Future<Output = T>) -> T {
        let heartbeats = async {
            while self.next().await.is_ok() {}
            std::future::pending().await
        };
        tokio::select! {
            outcome = attack => outcome,
            never = heartbeats => never,
        }
    }

    /// Waits for the first message for which `wanted` returns a value.
    pub(super) async fn wait_for<T>(
        &mut self,
        mut wanted: impl FnMut(Down) -> Option<T>,
    ) -> Result<T, AttackBlockReason> {
        let found = async {
            loop {
                if let Some(found) = wanted(self.next().await?) {
                    return Ok(found);
                }
            }
        };
        timeout(STEP_TIMEOUT, found)
            .await
            .unwrap_or(Err(AttackBlockReason::TimedOut))
    }

    /// Requests a certificate for `key`, either for a task's proxy identity or for the application in the
    /// task. Returns the certificate, which may be empty, and the trusted issuers.
    pub(super) async fn certify(
        &mut self,
        task_id: Vec<u8>,
        for_application: bool,
        key: &PrivateKey,
    ) -> Result<(Vec<u8>, Vec<Vec<u8>>), AttackBlockReason> {
        let task = TaskKey {
            task_id,
            public_key: key.public(),
            for_application,
        };
        let request = CertifyTasksRequest { tasks: vec![task] };
        let mut response = self.client.certify_tasks(request).await?.into_inner();
        let certificate = response.certificates.pop().ok_or(AttackBlockReason::TimedOut)?;
        Ok((certificate, response.issuers))
    }

    /// Announces a restart of this worker, which makes the manager write the node object to the store.
    pub(super) async fn announce_restart(&self) -> Result<(), AttackBlockReason> {
        let mut client = self.client.clone();
        let announce = async || client.announce_restart(AnnounceRestartRequest {}).await;
        retry_unavailable(STEP_TIMEOUT, announce).await?;
        Ok(())
    }

    /// Reports that a task is running, and waits until the report is committed.
    pub(super) async fn report_running(&mut self, task: &Task) -> Result<(), AttackBlockReason> {
        let report = TaskReport {
            task_id: task.id.clone(),
            status: Some(TaskStatus {
                state: TaskState::Running.into(),
                at: now_ms(),
                ..TaskStatus::default()
            }),
        };
        let batch = StatusBatch {
            reports: vec![report],
            sequence: 1,
        };
        self.send(Up::Status(batch)).await?;
        self.wait_for(|message| matches!(message, Down::StatusAck(_)).then_some(()))
            .await
    }

    /// Sends messages in response to an exec request, and waits until the manager has ended the call.
    pub(super) async fn serve_exec(&mut self, messages: [Output; 3]) -> Result<(), AttackBlockReason> {
        let outputs = messages.map(|message| ExecOutput {
            message: Some(message),
        });
        let response = self.client.serve_exec(futures::stream::iter(outputs)).await?;
        let mut inputs = response.into_inner();
        while let Ok(Ok(Some(_))) = timeout(RECEIVE_TIMEOUT, inputs.message()).await {}
        Ok(())
    }

    /// Sends lines in response to a log request.
    pub(super) async fn push_logs(&mut self, lines: LogUp) -> Result<(), AttackBlockReason> {
        self.client.push_logs(futures::stream::iter([lines])).await?;
        Ok(())
    }
}

/// A worker that the attacker has enrolled.
pub(super) struct RogueWorker {
    pub(super) identity: StolenIdentity,
    pub(super) id: Vec<u8>,
    pub(super) name: String,
}

impl RogueWorker {
    /// Joins with a new join token and requests the given node name.
    pub(super) async fn join(
        fixture: &AttackFixture,
        name: &str,
        description: NodeDescription,
    ) -> anyhow::Result<Result<Self, AttackBlockReason>> {
        let join_token: JoinToken = fixture.cluster.join_token("worker", 1).await?.parse()?;
        let key = PrivateKey::generate()?;
        let request = EnrollRequest {
            name: name.to_owned(),
            description: Some(description),
            ..enrollment(join_token.secret().expose(), &key)?
        };
        Ok(enroll(fixture.address(), request).await.map(|response| Self {
            identity: StolenIdentity::new(key, response.certificate),
            id: response.node_id,
            name: response.name,
        }))
    }
}

/// Builds a request to join as a worker with `key`.
pub(super) fn enrollment(join_token_secret: &[u8], key: &PrivateKey) -> anyhow::Result<EnrollRequest> {
    Ok(EnrollRequest {
        join_token_secret: join_token_secret.to_vec(),
        csr: key.csr()?,
        request_id: new_id()?,
        role: Role::Worker.into(),
        description: Some(NodeDescription::of_this_release()),
        ..EnrollRequest::default()
    })
}

/// Sends an enrollment request without a client certificate.
pub(super) async fn enroll(
    address: &str,
    request: EnrollRequest,
) -> Result<EnrollResponse, AttackBlockReason> {
    let mut client = EnrollmentClient::new(connect(address, None).await?);
    Ok(client.enroll(request).await?.into_inner())
}
