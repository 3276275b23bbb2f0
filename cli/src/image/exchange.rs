//! `image pull` and `image push`: a manager talks to the registry, and this module shows its progress.

use std::path::Path;

use bulkhead_proto::wire::{Image, PullImageRequest, PullImageResponse, PulledBlob, PushImageRequest};
use tonic::{Response, Status, Streaming};

use super::verb::{PUSHES, digest};
use crate::app::App;
use crate::connection::{Connection, Control, Effect, Patience};
use crate::output::{Progress, ProgressKind, text};
use crate::refusal::{Code, Refusal, from_status};

/// Has a manager take an image from its registry; the image's id.
pub(super) async fn pull(
    progress: &mut Progress<'_>,
    connection: &mut Connection,
    image: &str,
    tag: Option<String>,
) -> Result<Vec<u8>, Refusal> {
    let request = PullImageRequest {
        request_id: text::new_id().to_vec(),
        image_id: text::new_id().to_vec(),
        reference: image.to_owned(),
        name: tag.unwrap_or_default(),
    };
    let call = async |mut control: Control| control.pull_image(request.clone()).await;
    follow(progress, connection, &format!("image {image}"), call).await
}

/// Has a manager send an image to a registry.
pub(super) async fn push_out(app: &mut App<'_>, image: String, to: Option<String>) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    let found: Result<Image, Refusal> = connection.get(&image).await;
    let found = found.map_err(|refusal| match Path::new(&image).exists() {
        true => {
            let why = "it is a local file, not an image stored in the cluster";
            Refusal::new(refusal.code(), &image, why, "'bulkhead image load' stores it")
        }
        false => refusal,
    })?;
    let to = to.unwrap_or_else(|| found.name.clone());
    let request = PushImageRequest {
        image: text::id(&found.id),
        reference: to.clone(),
    };
    let call = async |mut control: Control| control.push_image(request.clone()).await;
    follow(&mut app.progress(), &mut connection, &format!("image {to}"), call).await?;
    let name = to.split('@').next().unwrap_or_default();
    app.print(&format!("{name}@{}\n", digest(&found.manifest_digest)))
}

/// Shows how far a manager is, until it is done; the id that it answers.
async fn follow(
    progress: &mut Progress<'_>,
    connection: &mut Connection,
    place: &str,
    call: impl AsyncFn(Control) -> Result<Response<Streaming<PullImageResponse>>, Status>,
) -> Result<Vec<u8>, Refusal> {
    let mut tries = 0;
    loop {
        let begun = connection.call(Effect::Change, Patience::BLOBS, place, &call);
        let mut parts = begun.await?;
        let broken = loop {
            match parts.message().await {
                Ok(Some(part)) => {
                    part.blobs.iter().for_each(|blob| show(progress, blob));
                    if let Some(done) = part.done {
                        return Ok(done.id);
                    }
                }
                Ok(None) => {
                    break Refusal::new(Code::Unreachable, place, "the manager ended early", "try again");
                }
                Err(status) => break from_status(&status, place),
            }
        };
        tries += 1;
        // Another manager goes on with what is there.
        if broken.code() != Code::Unreachable || tries == PUSHES {
            return Err(broken);
        }
    }
}

fn show(progress: &mut Progress<'_>, blob: &PulledBlob) {
    let short: String = crate::node::hex(&blob.digest).chars().take(12).collect();
    let size = text::bytes(blob.size);
    // A log is not to have a line for each fifth of a second.
    let tenths = (blob.received * 10).checked_div(blob.size).unwrap_or(10);
    let state = match blob.received == blob.size {
        true => size,
        false => format!("{} % of {size}", tenths * 10),
    };
    progress.set(&short, &state);
}

/// Takes the image of a service from its registry where the cluster does not have it.
pub(crate) async fn provide(
    progress: &mut Progress<'_>,
    connection: &mut Connection,
    name: &str,
) -> Result<(), Refusal> {
    let found: Result<Image, Refusal> = connection.get(name).await;
    // Whatever else is wrong with its name, the service's creation says.
    if !found.is_err_and(|refusal| refusal.code() == Code::NotFound) {
        return Ok(());
    }
    progress.note(&format!(
        "the cluster has no image {name}: a manager takes it from its registry"
    ));
    let pulled = pull(progress, connection, name, None).await;
    pulled.map(drop).map_err(|refusal| match refusal.code() {
        Code::RegistryFails => {
            let why = format!("the cluster does not have it, and {}", refusal.reason());
            let help = "correct its name, or load it from an archive with 'bulkhead image load'";
            Refusal::new(Code::UnknownReference, format!("image {name}"), why, help)
        }
        _ => refusal,
    })
}

/// [`provide`] for somebody who is shown nothing meanwhile.
pub(crate) async fn provide_silently(connection: &mut Connection, name: &str) -> Result<(), Refusal> {
    let mut nowhere = std::io::sink();
    let mut progress = Progress::new(ProgressKind::None, false, &mut nowhere);
    provide(&mut progress, connection, name).await
}
