//! The actions that run concurrently with the agent's loop (launcher requests, downloads), and their results.

use super::BlobFetcher;
use crate::agent::assignment::{AssignedImageLayer, diff_id};
use crate::agent::health::HealthCheckFailure;
use crate::agent::trust::WorkerTrustStore;
use crate::images::{BlobStore, DocumentCache};
use bulkhead_launcher_client::{LauncherClient, RuntimeError};
use bulkhead_launcher_protocol::backup::BackupOutcome;
use bulkhead_launcher_protocol::message::{
    LauncherErrorCode, Request, TaskId, TaskSignal, TaskSpec, UnpackLayerRequest,
};
use bulkhead_oci::HOST_ARCHITECTURE;
use bulkhead_oci::image::{self, InvalidImageError};
use bulkhead_platform::environment::blocking;
use bulkhead_proto::{Digest, VolumeId, wire};
use std::io;
use std::sync::Arc;
use zeroize::Zeroizing;

/// The outcome of one of the agent's operations on a task, image or volume.
pub(super) enum AgentActionOutcome {
    Done,
    /// The task is running. `profile` is its sandbox profile as JSON.
    Started {
        pid: u32,
        profile: Vec<u8>,
    },
    /// The launcher has not started the task, because it no longer has one of its layers.
    LayerMissing,
    /// The layers and the config that were read from an image's verified manifest.
    Derived(Box<wire::Image>),
    /// The result of a health check.
    Checked(Result<(), HealthCheckFailure>),
    /// The outcome that the task of a backup job has written.
    BackupEnded(BackupOutcome),
    /// The retry delay after a transient failure has expired.
    RetryDue,
}

/// An action's failure, with the reason to report for the tasks that depend on it.
pub(super) enum AgentActionError {
    /// The action is retried after a delay.
    Transient(String),
    /// The action cannot succeed.
    Permanent(String),
}

impl From<RuntimeError> for AgentActionError {
    fn from(error: RuntimeError) -> Self {
        use LauncherErrorCode::{DigestMismatch, HostileLayer, Invalid, Unsupported};
        let is_final = |code| matches!(code, Invalid | Unsupported | HostileLayer | DigestMismatch);
        match &error {
            RuntimeError::Rejected(error) if is_final(error.code) => {
                AgentActionError::Permanent(error.to_string())
            }
            _ => AgentActionError::Transient(error.to_string()),
        }
    }
}

impl From<io::Error> for AgentActionError {
    fn from(error: io::Error) -> Self {
        AgentActionError::Transient(error.to_string()) // another manager may send the right bytes, and space may be freed
    }
}

impl From<InvalidImageError> for AgentActionError {
    fn from(error: InvalidImageError) -> Self {
        AgentActionError::Transient(error.to_string()) // a correct manager never assigns such an image, so try again
    }
}

/// Fetches the index, manifest and config of the image `digest`, verifies each against its digest, and
/// returns the layers and the config for this host's architecture.
pub(super) async fn derive_image<F: BlobFetcher>(
    fetch: Arc<F>,
    cache: DocumentCache,
    digest: Digest,
) -> Result<AgentActionOutcome, AgentActionError> {
    let (fetch, cache) = (&*fetch, &cache);
    let load = move |document: Digest| load_document(fetch, cache, digest, document);
    let root = load(digest).await?;
    let manifest = match image::parse_index(&root)? {
        None => root,
        Some(index) => {
            let found =
                image::find_manifest(&index, HOST_ARCHITECTURE, move |document, _| load(document)).await?;
            let missing =
                || InvalidImageError::Unsupported(format!("it has no manifest for {HOST_ARCHITECTURE}"));
            found.ok_or_else(missing)?
        }
    };
    let manifest_digest = Digest::of(&manifest);
    let (config, _) = image::parse(manifest_digest, &manifest)?;
    let config = load(config).await?;
    let derived = image::describe(manifest_digest, &manifest, &config)?;
    Ok(AgentActionOutcome::Derived(Box::new(derived)))
}

/// Returns an index, manifest or config of the image `image`, from the cache or else from a manager. The
/// content is verified against `digest`.
async fn load_document<F: BlobFetcher>(
    fetch: &F,
    cache: &DocumentCache,
    image: Digest,
    digest: Digest,
) -> Result<Vec<u8>, AgentActionError> {
    if let Some(content) = cache.get(image, digest) {
        return Ok(content);
    }
    let content = fetch.fetch_document(digest).await?;
    let got = Digest::of(&content);
    if got != digest {
        return Err(AgentActionError::Transient(format!(
            "digest mismatch for blob {digest}: the received content has the digest {got}"
        )));
    }
    if let Err(error) = cache.put(image, &content) {
        tracing::warn!(%digest, %error, "could not cache the index, manifest or config of an image");
    }
    Ok(content)
}

/// Asks a task to stop. `log_text` is appended to the task's log first, because the log closes when the task exits.
pub(super) async fn stop_task(
    runtime: LauncherClient,
    task: TaskId,
    log_text: Option<String>,
) -> Result<AgentActionOutcome, AgentActionError> {
    let append = log_text.map(|text| Request::AppendLog {
        task: task.clone(),
        text,
    });
    if let Some(append) = append
        && let Err(error) = runtime.execute(append).await
    {
        tracing::warn!(task.id = %task, %error, "could not add the output of a health check to the task's log");
    }
    let signal = TaskSignal::Term;
    send_request(runtime, Request::Signal { task, signal }).await
}

/// Sends a request to the launcher that returns no data.
pub(super) async fn send_request(
    runtime: LauncherClient,
    request: Request,
) -> Result<AgentActionOutcome, AgentActionError> {
    runtime.execute(request).await?;
    Ok(AgentActionOutcome::Done)
}

pub(super) async fn drop_volume(
    runtime: LauncherClient,
    trust: WorkerTrustStore,
    volume: VolumeId,
) -> Result<AgentActionOutcome, AgentActionError> {
    trust.remove_volume(&runtime, volume).await?;
    Ok(AgentActionOutcome::Done)
}

pub(super) async fn start_task(
    runtime: LauncherClient,
    spec: TaskSpec,
    values: Vec<Zeroizing<Vec<u8>>>,
) -> Result<AgentActionOutcome, AgentActionError> {
    let started = runtime.start(spec, &values).await;
    if matches!(&started, Err(RuntimeError::Rejected(error)) if error.code == LauncherErrorCode::UnknownLayer)
    {
        return Ok(AgentActionOutcome::LayerMissing);
    }
    let started = started.map_err(|error| match error {
        // The task may or may not be running; the next task list shows which.
        RuntimeError::Closed | RuntimeError::UnexpectedResponse => {
            AgentActionError::Transient(error.to_string())
        }
        RuntimeError::Rejected(_) | RuntimeError::Secrets(_) => {
            AgentActionError::Permanent(error.to_string())
        }
    })?;
    // The profile is informational. A task that has already exited has none.
    let profile = runtime.inspect(started.task).await.ok();
    let profile = profile.and_then(|profile| serde_json::to_vec(&profile).ok());
    Ok(AgentActionOutcome::Started {
        pid: started.pid,
        profile: profile.unwrap_or_default(),
    })
}

pub(super) async fn fetch_blob<F: BlobFetcher>(
    blobs: BlobStore,
    fetch: Arc<F>,
    layer: AssignedImageLayer,
) -> Result<AgentActionOutcome, AgentActionError> {
    let ingest = blobs.receive(layer.blob, layer.size)?;
    let ingest = fetch.fetch(layer, ingest).await?;
    let finished = blocking(|| ingest.finish()).await;
    finished.map_err(io::Error::other)??;
    Ok(AgentActionOutcome::Done)
}

pub(super) async fn unpack(
    runtime: LauncherClient,
    blobs: BlobStore,
    layer: AssignedImageLayer,
    limits_expansion: bool,
) -> Result<AgentActionOutcome, AgentActionError> {
    let blob = blobs.read(layer.blob)?;
    let request = Request::UnpackLayer(UnpackLayerRequest {
        diff_id: diff_id(layer.diff),
        archive_digest: layer.claimed_diff.map(diff_id),
        compression: layer.compression,
        size: layer.size,
        limits_expansion,
    });
    runtime.execute_with_fds(request, vec![blob.into()]).await?;
    Ok(AgentActionOutcome::Done)
}
