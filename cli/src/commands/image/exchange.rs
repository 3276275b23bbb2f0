//! `image pull` and `image push`: a manager talks to the registry, and this module shows its progress.

use std::path::Path;

use bulkhead_proto::stack_name;
use bulkhead_proto::wire::{Image, PullImageRequest, PullImageResponse, PulledBlob, PushImageRequest};
use tonic::{Response, Status, Streaming};

use crate::app::CliInvocation;
use crate::client::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use crate::commands::owner::OwnerStackArgs;
use crate::error::{CliError, Code, from_status};
use crate::output::{ProgressDisplay, text};

/// Maximum number of attempts to transfer an image's blobs, in case the manager that handles them becomes unreachable.
pub(super) const MAX_PUSH_ATTEMPTS: usize = 5;

/// The result of a pull or a push.
pub(super) struct ImageTransferResult {
    pub(super) id: Vec<u8>,
    /// The image's digest in the registry.
    pub(super) digest: Vec<u8>,
}

/// Formats a digest as `sha256:HEX`.
pub(super) fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", text::hex(bytes))
}

/// Looks up an image by name or ID for the services of `stack`. The stack's own image takes precedence over a
/// cluster-wide image of the same name.
pub(crate) async fn find(
    connection: &mut ApiConnection,
    stack: &str,
    selector: &str,
) -> Result<Image, CliError> {
    match connection
        .get(&stack_name::stored_image_name(stack, selector))
        .await
    {
        Err(error) if error.code() == Code::NotFound && !stack.is_empty() => connection.get(selector).await,
        found => found,
    }
}

/// Like [`find`], but returns `None` if there is no such image.
pub(super) async fn find_stored(
    connection: &mut ApiConnection,
    stack: &str,
    selector: &str,
) -> Result<Option<Image>, CliError> {
    match find(connection, stack, selector).await {
        Err(error) if error.code() == Code::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Returns a message with the old and the new digest if the name of the image `previous` now refers to a
/// different image.
pub(super) fn describe_move(previous: &Image, new_digest: &[u8]) -> Option<String> {
    let (old, new) = (digest(&previous.manifest_digest), digest(new_digest));
    (old != new).then(|| format!("tag {} has moved: {old} → {new}", previous.name))
}

/// Runs `image pull`.
pub(super) async fn pull_from_registry(
    app: &mut CliInvocation<'_>,
    reference: &str,
    tag: Option<String>,
    force: bool,
    owner: &OwnerStackArgs,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let stack = owner.image_stack(&mut connection).await?;
    let name = tag.as_deref().unwrap_or(reference);
    let previous = find_stored(&mut connection, &stack, name).await?;
    let request = PullImageRequest {
        reference: reference.to_owned(),
        name: name.to_owned(),
        force,
        stack,
        ..Default::default()
    };
    let pulled = pull(&mut app.progress(), &mut connection, request).await?;
    app.info(&match previous.map(|previous| describe_move(&previous, &pulled.digest)) {
        None => format!("pulled image {name}: {}", digest(&pulled.digest)),
        Some(None) => format!("image {name} is up to date: {}", digest(&pulled.digest)),
        Some(Some(moved)) => format!(
            "{moved}\nservices keep their image until 'bulkhead stack deploy' or 'bulkhead service update --image'"
        ),
    });
    app.print_id(&pulled.id)
}

/// Requests that a manager pull an image from its registry. Generates the ids of the request.
pub(super) async fn pull(
    progress: &mut ProgressDisplay<'_>,
    connection: &mut ApiConnection,
    request: PullImageRequest,
) -> Result<ImageTransferResult, CliError> {
    let request = PullImageRequest {
        request_id: text::new_id().to_vec(),
        image_id: text::new_id().to_vec(),
        ..request
    };
    let call = async |mut control: Control| control.pull_image(request.clone()).await;
    follow_transfer(
        progress,
        connection,
        &format!("image {}", request.reference),
        call,
    )
    .await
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
    let to = to.unwrap_or_else(|| stack_name::split_image_name(&found.name).1.to_owned());
    let request = PushImageRequest {
        image: text::id(&found.id),
        reference: to.clone(),
    };
    let call = async |mut control: Control| control.push_image(request.clone()).await;
    let pushed = follow_transfer(&mut app.progress(), &mut connection, &format!("image {to}"), call).await?;
    if pushed.digest != found.manifest_digest {
        let platforms = found.platforms().join(" and ");
        app.info(&format!(
            "the pushed index has a new digest, because it lists only the stored manifests: {platforms}"
        ));
    }
    let name = to.split('@').next().unwrap_or_default();
    app.print(&format!("{name}@{}\n", digest(&pushed.digest)))
}

/// Shows a transfer's progress until it completes.
async fn follow_transfer(
    progress: &mut ProgressDisplay<'_>,
    connection: &mut ApiConnection,
    subject: &str,
    call: impl AsyncFn(Control) -> Result<Response<Streaming<PullImageResponse>>, Status>,
) -> Result<ImageTransferResult, CliError> {
    let mut tries = 0;
    loop {
        let started = connection.call(RequestSideEffect::Change, RequestTimeouts::BLOBS, subject, &call);
        let mut parts = started.await?;
        let broken = loop {
            match parts.message().await {
                Ok(Some(part)) => {
                    part.blobs.iter().for_each(|blob| show(progress, blob));
                    if let Some(done) = part.done {
                        return Ok(ImageTransferResult {
                            id: done.id,
                            digest: part.digest,
                        });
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
