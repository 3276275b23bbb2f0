//! Images from and to registries outside: this manager takes one, and stores it as any other, or sends one there.

use std::time::Duration;

use bulkhead_proto::wire::{
    ChangeResponse, CreateImageRequest, Image, PullImageRequest, PullImageResponse, PulledBlob,
    PushImageRequest,
};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt as _, try_unfold};
use tokio::time::{Interval, interval};
use tonic::Status;

use super::change::request_id;
use super::object::find;
use super::{Control, check, cluster, images, registries};
use crate::registry;
use crate::registry::remote::{ImportError, Reference, Seen};

/// How often an operator is told how far it is.
const SHOW: Duration = Duration::from_millis(200);

struct Exchange {
    job: BoxFuture<'static, Result<ChangeResponse, Status>>,
    seen: Seen,
    shown: Vec<PulledBlob>,
    ticks: Interval,
}

/// How far it is, again and again, and at last what was stored. Who stops listening stops it; blobs that are here whole stay for a while.
pub(super) fn pull(
    control: Control,
    actor: String,
    request: PullImageRequest,
) -> Result<BoxStream<'static, Result<PullImageResponse, Status>>, Status> {
    request_id(&request.request_id)?;
    let reference: Reference = request
        .reference
        .parse()
        .map_err(|error| check::invalid("image", &format!("{error}")))?;
    let name = match request.name.is_empty() {
        true => request.reference,
        false => request.name,
    };
    let name = check::image_name(&name)?;
    let state = control.state();
    let remote = registries::remote(
        &state,
        &reference.registry,
        cluster(&state)?,
        &control.context.key_ring,
    )?;
    let seen = Seen::default();
    let told = seen.clone();
    let job = async move {
        let taken = control.registry.import(&remote, &reference, &told).await;
        let (manifest, size) = taken.map_err(|error| refused(&reference, &name, &error))?;
        let made = CreateImageRequest {
            request_id: request.request_id,
            image_id: request.image_id,
            name,
            manifest_digest: manifest.as_bytes().to_vec(),
            manifest_size: size,
        };
        control.add_image(&actor, &made).await
    };
    Ok(told_of(job.boxed(), seen))
}

/// The same for an image that goes to a registry. Its id is what is answered at last.
pub(super) fn push(
    control: Control,
    request: &PushImageRequest,
) -> Result<BoxStream<'static, Result<PullImageResponse, Status>>, Status> {
    let state = control.state();
    let image = find::<Image>(&state, &request.image)?.clone();
    let reference = match request.reference.is_empty() {
        true => &image.name,
        false => &request.reference,
    };
    let reference: Reference = reference
        .parse()
        .map_err(|error| check::invalid("image", &format!("{error}")))?;
    let manifest = registry::digest(&image.manifest_digest)?;
    let remote = registries::remote(
        &state,
        &reference.registry,
        cluster(&state)?,
        &control.context.key_ring,
    )?;
    let seen = Seen::default();
    let told = seen.clone();
    let job = async move {
        let manifest = (manifest, image.manifest_size);
        let given = control
            .registry
            .export(&remote, &reference, manifest, &told)
            .await;
        given.map_err(|error| refused(&reference, &image.name, &error))?;
        Ok(ChangeResponse {
            id: image.id,
            ..ChangeResponse::default()
        })
    };
    Ok(told_of(job.boxed(), seen))
}

fn refused(reference: &Reference, name: &str, error: &ImportError) -> Status {
    match error {
        ImportError::Remote(error) => registries::refused(&reference.registry, error),
        ImportError::Image(error) => images::refused(name, error),
    }
}

fn told_of(
    job: BoxFuture<'static, Result<ChangeResponse, Status>>,
    seen: Seen,
) -> BoxStream<'static, Result<PullImageResponse, Status>> {
    let exchange = Exchange {
        job,
        seen,
        shown: Vec::new(),
        ticks: interval(SHOW),
    };
    try_unfold(Some(exchange), next).boxed()
}

async fn next(pull: Option<Exchange>) -> Result<Option<(PullImageResponse, Option<Exchange>)>, Status> {
    let Some(mut pull) = pull else { return Ok(None) };
    loop {
        // Each branch is cancel-safe: the job goes on where it was.
        let done = tokio::select! {
            biased;
            done = &mut pull.job => Some(done?),
            _ = pull.ticks.tick() => None,
        };
        let blobs: Vec<PulledBlob> = pull
            .seen
            .now()
            .into_iter()
            .map(|(digest, (received, size))| PulledBlob {
                digest: digest.as_bytes().to_vec(),
                received,
                size,
            })
            .collect();
        if done.is_some() {
            return Ok(Some((PullImageResponse { blobs, done }, None)));
        }
        if blobs != pull.shown {
            pull.shown.clone_from(&blobs);
            return Ok(Some((PullImageResponse { blobs, done }, Some(pull))));
        }
    }
}
