//! Finds images, and has a manager copy them from or to a registry.

use bulkhead_proto::stack_name;
use bulkhead_proto::wire::{Image, PullImageRequest, PullImageResponse, PulledBlob, PushImageRequest};
use tonic::{Response, Status, Streaming};

use crate::Frontend;
use crate::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use crate::error::{ClientError, Code, from_status};
use crate::text;

/// Maximum number of attempts to transfer an image's blobs, in case the manager that handles them becomes unreachable.
pub(super) const MAX_PUSH_ATTEMPTS: usize = 5;

/// The result of a pull or a push.
#[derive(Debug)]
pub struct ImageTransferResult {
    pub id: Vec<u8>,
    /// The image's digest in the registry.
    pub digest: Vec<u8>,
}

/// Formats a digest as `sha256:HEX`.
pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", text::hex(bytes))
}

/// Looks up an image by name or ID for the services of `stack`. The stack's own image takes precedence over a
/// cluster-wide image of the same name.
pub async fn find(connection: &mut ApiConnection, stack: &str, selector: &str) -> Result<Image, ClientError> {
    match connection
        .get(&stack_name::stored_image_name(stack, selector))
        .await
    {
        Err(error) if error.code() == Code::NotFound && !stack.is_empty() => connection.get(selector).await,
        found => found,
    }
}

/// Like [`find`], but returns `None` if there is no such image.
pub async fn find_stored(
    connection: &mut ApiConnection,
    stack: &str,
    selector: &str,
) -> Result<Option<Image>, ClientError> {
    match find(connection, stack, selector).await {
        Err(error) if error.code() == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Returns a message with the old and the new digest if the name of the image `previous` now refers to a
/// different image.
pub fn describe_move(previous: &Image, new_digest: &[u8]) -> Option<String> {
    let (old, new) = (digest(&previous.manifest_digest), digest(new_digest));
    (old != new).then(|| format!("tag {} has moved: {old} → {new}", previous.name))
}

/// Requests that a manager pull an image from its registry. Generates the ids of the request.
pub async fn pull(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    request: PullImageRequest,
) -> Result<ImageTransferResult, ClientError> {
    let request = PullImageRequest {
        request_id: text::new_id().to_vec(),
        image_id: text::new_id().to_vec(),
        ..request
    };
    let call = async |mut control: Control| control.pull_image(request.clone()).await;
    follow_transfer(
        frontend,
        connection,
        &format!("image {}", request.reference),
        call,
    )
    .await
}

/// Requests that a manager push an image to a registry.
pub async fn push(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    request: PushImageRequest,
) -> Result<ImageTransferResult, ClientError> {
    let call = async |mut control: Control| control.push_image(request.clone()).await;
    follow_transfer(
        frontend,
        connection,
        &format!("image {}", request.reference),
        call,
    )
    .await
}

/// Reports a transfer's progress until it completes.
async fn follow_transfer(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    subject: &str,
    call: impl AsyncFn(Control) -> Result<Response<Streaming<PullImageResponse>>, Status>,
) -> Result<ImageTransferResult, ClientError> {
    let mut tries = 0;
    loop {
        let started = connection.call(RequestSideEffect::Change, RequestTimeouts::BLOBS, subject, &call);
        let mut parts = started.await?;
        let broken = loop {
            match parts.message().await {
                Ok(Some(part)) => {
                    part.blobs.iter().for_each(|blob| show(frontend, blob));
                    if let Some(done) = part.done {
                        return Ok(ImageTransferResult {
                            id: done.id,
                            digest: part.digest,
                        });
                    }
                }
                Ok(None) => {
                    break ClientError::new(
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
        if ![Code::Unreachable, Code::NoQuorum].contains(&broken.code()) || tries == MAX_PUSH_ATTEMPTS {
            return Err(broken);
        }
        connection.reset_endpoint();
    }
}

fn show(frontend: &mut dyn Frontend, blob: &PulledBlob) {
    let short: String = crate::text::hex(&blob.digest).chars().take(12).collect();
    let size = text::bytes(blob.size);
    // Round to 10%, so that a log does not get a line for every update.
    let tenths = (blob.received * 10).checked_div(blob.size).unwrap_or(10);
    let state = if blob.received == blob.size {
        size
    } else {
        format!("{} % of {size}", tenths * 10)
    };
    frontend.progress(&short, &state);
}
