//! The actions that run beside the agent's loop (requests to the launcher, downloads), and the ways in which they end.

use super::Fetch;
use crate::agent::assignment::{Layer, diff_id};
use crate::image::BlobStore;
use crate::runtime::{Runtime, RuntimeError};
use bulkhead_identity::seam::blocking;
use bulkhead_launcher::message::{RefusalCode, Request, TaskSpec, UnpackLayer};
use std::io;
use std::sync::Arc;
use zeroize::Zeroizing;

/// How an action ended.
pub(super) enum Ended {
    Done,
    /// The task runs, in this sandbox (JSON).
    Started {
        pid: u32,
        profile: Vec<u8>,
    },
    /// A health check passed, or why not.
    Checked(Result<(), String>),
    /// It failed for a passing reason a while ago.
    Again,
}

/// Why an action did not work, for the tasks that need it.
pub(super) enum Failure {
    /// It is tried again after a while.
    Passing(String),
    /// It will never work.
    Never(String),
}

impl From<RuntimeError> for Failure {
    fn from(error: RuntimeError) -> Self {
        use RefusalCode::{DigestMismatch, HostileLayer, Invalid, Unsupported};
        let is_final = |code| matches!(code, Invalid | Unsupported | HostileLayer | DigestMismatch);
        match &error {
            RuntimeError::Refused(refusal) if is_final(refusal.code) => Failure::Never(error.to_string()),
            _ => Failure::Passing(error.to_string()),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Failure::Passing(error.to_string()) // another manager may send the right bytes, and space may be freed
    }
}

/// What the launcher does, or not.
pub(super) async fn done(runtime: Runtime, request: Request) -> Result<Ended, Failure> {
    runtime.done(request).await?;
    Ok(Ended::Done)
}

pub(super) async fn start_task(
    runtime: Runtime,
    spec: TaskSpec,
    values: Vec<Zeroizing<Vec<u8>>>,
) -> Result<Ended, Failure> {
    let started = runtime.start(spec, &values).await;
    let started = started.map_err(|error| match error {
        // Not known whether it runs: the next listing tells.
        RuntimeError::Closed | RuntimeError::Unfitting => Failure::Passing(error.to_string()),
        RuntimeError::Refused(_) | RuntimeError::Secrets(_) => Failure::Never(error.to_string()),
    })?;
    // For people only: a task that has ended already has none.
    let profile = runtime.inspect(started.task).await.ok();
    let profile = profile.and_then(|profile| serde_json::to_vec(&profile).ok());
    Ok(Ended::Started {
        pid: started.pid,
        profile: profile.unwrap_or_default(),
    })
}

pub(super) async fn fetch_blob<F: Fetch>(
    blobs: BlobStore,
    fetch: Arc<F>,
    layer: Layer,
) -> Result<Ended, Failure> {
    let ingest = blobs.receive(layer.blob, layer.size)?;
    let ingest = fetch.fetch(layer, ingest).await?;
    let finished = blocking(|| ingest.finish()).await;
    finished.map_err(io::Error::other)??;
    Ok(Ended::Done)
}

pub(super) async fn unpack(runtime: Runtime, blobs: BlobStore, layer: Layer) -> Result<Ended, Failure> {
    let blob = blobs.read(layer.blob)?;
    let request = Request::UnpackLayer(UnpackLayer {
        diff_id: diff_id(layer.diff),
        compression: layer.compression,
        size: layer.size,
    });
    runtime.done_with(request, vec![blob.into()]).await?;
    Ok(Ended::Done)
}
