//! `image pull` and `image push`: a manager talks to the registry, and this module shows its progress.

use std::path::Path;

use bulkhead_proto::wire::{Image, PullImageRequest, PullImageResponse, PulledBlob, PushImageRequest};
use tonic::{Response, Status, Streaming};

use super::command::{MAX_PUSH_ATTEMPTS, digest};
use crate::app::CliInvocation;
use crate::client::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use crate::error::{CliError, Code, from_status};
use crate::output::{ProgressDisplay, ProgressKind, text};

/// Requests that a manager pull an image from its registry. Returns the image's id.
pub(super) async fn pull(
    progress: &mut ProgressDisplay<'_>,
    connection: &mut ApiConnection,
    image: &str,
    tag: Option<String>,
) -> Result<Vec<u8>, CliError> {
    let request = PullImageRequest {
        request_id: text::new_id().to_vec(),
        image_id: text::new_id().to_vec(),
        reference: image.to_owned(),
        name: tag.unwrap_or_default(),
    };
    let call = async |mut control: Control| control.pull_image(request.clone()).await;
    follow_transfer(progress, connection, &format!("image {image}"), call).await
}

/// Requests that a manager push an image to a registry.
pub(super) async fn push_to_registry(
    app: &mut CliInvocation<'_>,
    image: String,
    to: Option<String>,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let found: Result<Image, CliError> = connection.get(&image).await;
    let found = found.map_err(|error| {
        if Path::new(&image).exists() {
            let why = "this name refers to a local file, not to an image stored in the cluster";
            CliError::new(
                error.code(),
                &image,
                why,
                "load the file into the cluster with 'bulkhead image load'",
            )
        } else {
            error
        }
    })?;
    let to = to.unwrap_or_else(|| found.name.clone());
    let request = PushImageRequest {
        image: text::id(&found.id),
        reference: to.clone(),
    };
    let call = async |mut control: Control| control.push_image(request.clone()).await;
    follow_transfer(&mut app.progress(), &mut connection, &format!("image {to}"), call).await?;
    let name = to.split('@').next().unwrap_or_default();
    app.print(&format!("{name}@{}\n", digest(&found.manifest_digest)))
}

/// Shows a transfer's progress until it completes, and returns the id from the final response.
async fn follow_transfer(
    progress: &mut ProgressDisplay<'_>,
    connection: &mut ApiConnection,
    subject: &str,
    call: impl AsyncFn(Control) -> Result<Response<Streaming<PullImageResponse>>, Status>,
) -> Result<Vec<u8>, CliError> {
    let mut tries = 0;
    loop {
        let started = connection.call(RequestSideEffect::Change, RequestTimeouts::BLOBS, subject, &call);
        let mut parts = started.await?;
        let broken = loop {
            match parts.message().await {
                Ok(Some(part)) => {
                    part.blobs.iter().for_each(|blob| show(progress, blob));
                    if let Some(done) = part.done {
                        return Ok(done.id);
                    }
                }
                Ok(None) => {
                    break CliError::new(
                        Code::Unreachable,
                        subject,
                        "the manager closed the stream before the image transfer was complete",
                        "try again",
                    );
                }
                Err(status) => break from_status(&status, subject),
            }
        };
        tries += 1;
        // Another manager resumes with the blobs that were already transferred.
        if broken.code() != Code::Unreachable || tries == MAX_PUSH_ATTEMPTS {
            return Err(broken);
        }
    }
}

fn show(progress: &mut ProgressDisplay<'_>, blob: &PulledBlob) {
    let short: String = crate::output::text::hex(&blob.digest).chars().take(12).collect();
    let size = text::bytes(blob.size);
    // Round to 10%, so that a log does not get a line for every update.
    let tenths = (blob.received * 10).checked_div(blob.size).unwrap_or(10);
    let state = if blob.received == blob.size {
        size
    } else {
        format!("{} % of {size}", tenths * 10)
    };
    progress.set(&short, &state);
}

/// Pulls a service's image from its registry if the cluster does not have it.
pub(crate) async fn pull_if_missing(
    progress: &mut ProgressDisplay<'_>,
    connection: &mut ApiConnection,
    name: &str,
) -> Result<(), CliError> {
    let found: Result<Image, CliError> = connection.get(name).await;
    // Any other problem with the name is reported when the service is created.
    if !found.is_err_and(|error| error.code() == Code::NotFound) {
        return Ok(());
    }
    progress.note(&format!(
        "image {name} not found in the cluster; pulling it from its registry"
    ));
    let pulled = pull(progress, connection, name, None).await;
    pulled.map(drop).map_err(|error| match error.code() {
        Code::RegistryFailed => {
            let why = format!("the image is not in the cluster, and {}", error.reason());
            let help = "correct the image name, or load the image from an archive with 'bulkhead image load'";
            CliError::new(Code::UnknownReference, format!("image {name}"), why, help)
        }
        _ => error,
    })
}

/// Like [`pull_if_missing`], without progress output.
pub(crate) async fn pull_if_missing_quietly(
    connection: &mut ApiConnection,
    name: &str,
) -> Result<(), CliError> {
    let mut discarded = std::io::sink();
    let mut progress = ProgressDisplay::new(ProgressKind::None, false, &mut discarded);
    pull_if_missing(&mut progress, connection, name).await
}
