//! Streams the cluster's backup into the task of a backup job, and reads the outcome of such a task.

use super::operations::{AgentActionError, AgentActionOutcome};
use super::{BlobFetcher, WorkerAgent};
use crate::agent::health::probe::connect_to_task;
use crate::agent::task_state::TaskLifecycleEvent;
use crate::logs::{self, LogError};
use bulkhead_launcher_client::{LauncherClient, RuntimeError, launcher_task_id};
use bulkhead_launcher_protocol::backup::{BackupOutcome, STREAM_ABORT, STREAM_PORT};
use bulkhead_launcher_protocol::message::TaskState;
use bulkhead_proto::TaskId;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{BackupKind, BackupOperation, HeldVolume, LogLine, LogRequest};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Maximum time until a task that has started listens for the stream.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of an outcome. The longest list of snapshots has half of it.
const MAX_OUTCOME_BYTES: usize = 320 << 10;
const MAX_ERROR_CHARS: usize = 800;

impl<F: BlobFetcher, N: Fn() -> i64> WorkerAgent<F, N> {
    /// Returns whether a task waits for the cluster's backup.
    pub(super) fn awaits_stream(&self, task: TaskId) -> bool {
        self.world.assignments.task(task).is_some_and(|task| {
            task.spec
                .backup
                .as_ref()
                .is_some_and(|job| job.kind() == BackupKind::Cluster)
                && task.backup_operation() == Some(BackupOperation::Run)
        })
    }

    /// Records the exit of a task together with its outcome.
    pub(super) fn record_outcome(&mut self, task: TaskId, outcome: BackupOutcome) -> io::Result<()> {
        let id = launcher_task_id(task);
        let launched = self.world.launched.iter().find(|status| status.task == id);
        let (Some(TaskState::Exited(exit)), Some(assignment)) = (
            launched.map(|status| status.state.clone()),
            self.world.assignments.task(task),
        ) else {
            return Ok(());
        };
        let outcome = outcome.and_then(|report| {
            self.trust
                .finish_restore(task)
                .map_err(|denial| denial.message())?;
            Ok(report)
        });
        if outcome.is_ok() && assignment.backup_operation() == Some(BackupOperation::Restore) {
            for (name, volume) in assignment.volume_names().into_iter().zip(&assignment.volumes) {
                let held = HeldVolume {
                    id: volume.id.to_wire(),
                    name,
                    has_size: volume.sized.is_some(),
                };
                self.records.used_volumes().record_import(&held);
            }
        }
        self.observe(task, &TaskLifecycleEvent::BackupEnded { exit, outcome })
    }
}

/// Reads the outcome of an exited task from its log. The task is untrusted, because it has talked to the repository.
pub(super) async fn read_outcome(
    runtime: LauncherClient,
    task: TaskId,
) -> Result<AgentActionOutcome, AgentActionError> {
    let mut output: Vec<u8> = Vec::new();
    let collect = |lines: Vec<LogLine>| {
        output.extend(
            lines
                .into_iter()
                .filter(|line| !line.stderr)
                .flat_map(|line| line.text),
        );
        std::future::ready(output.len() <= MAX_OUTCOME_BYTES)
    };
    let read = logs::read(&runtime, task, &LogRequest::default(), collect).await;
    if let Err(LogError::Runtime(error @ RuntimeError::Closed)) = read {
        return Err(error.into()); // the next worker reads the log
    }
    output.truncate(MAX_OUTCOME_BYTES);
    Ok(AgentActionOutcome::BackupEnded(
        match serde_json::from_slice::<BackupOutcome>(&output) {
            Ok(outcome) => {
                outcome.map_err(|message| printable(&message).chars().take(MAX_ERROR_CHARS).collect())
            }
            Err(_) => Err(
                "the task has left no result; see its log, and check the free space on its node".to_owned(),
            ),
        },
    ))
}

/// Sends the cluster's backup to a task. After any error the task fails, because it gets no last frame.
pub(super) async fn send_stream<F: BlobFetcher>(
    runtime: LauncherClient,
    fetch: Arc<F>,
    task: TaskId,
) -> Result<AgentActionOutcome, AgentActionError> {
    if let Err(error) = send_frames(&runtime, &*fetch, task).await {
        tracing::warn!(task.id = %task, %error, "could not pass the cluster's backup to its task");
    }
    Ok(AgentActionOutcome::Done)
}

async fn send_frames<F: BlobFetcher>(runtime: &LauncherClient, fetch: &F, task: TaskId) -> io::Result<()> {
    let connect = async {
        loop {
            if let Ok(connection) = connect_to_task(runtime, task, STREAM_PORT.into()).await {
                break connection;
            }
            sleep(CONNECT_RETRY_DELAY).await;
        }
    };
    let mut connection = timeout(CONNECT_TIMEOUT, connect).await?;
    connection.read_u8().await?;
    let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(1);
    let forward = async move {
        while let Some(chunk) = chunks.recv().await {
            if !chunk.is_empty() {
                connection
                    .write_u32(u32::try_from(chunk.len()).map_err(io::Error::other)?)
                    .await?;
                connection.write_all(&chunk).await?;
            }
        }
        Ok::<_, io::Error>(connection)
    };
    let (fetched, forwarded) = tokio::join!(Box::pin(fetch.fetch_cluster_backup(task, sender)), forward);
    let mut connection = forwarded?;
    match fetched {
        Ok(()) => connection.write_u32(0).await?,
        Err(error) => {
            connection.write_u32(STREAM_ABORT).await?;
            connection.write_all(error.to_string().as_bytes()).await?;
        }
    }
    connection.shutdown().await?;
    // The socket stays open until the task has read everything, and has closed its end.
    connection.read(&mut [0]).await.map(drop)
}
