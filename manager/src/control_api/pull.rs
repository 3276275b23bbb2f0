//! `PullImage` and `PushImage`: this manager copies an image from or to a registry outside the cluster, and reports its progress.

use std::time::Duration;

use bulkhead_proto::wire::{
    ChangeResponse, CreateImageRequest, Image, PullImageRequest, PullImageResponse, PushImageRequest,
};
use futures::stream::{BoxStream, StreamExt as _, try_unfold};
use tokio::time::interval;
use tonic::Status;

use super::change::request_id;
use super::object::find;
use super::{Control, check, cluster, images, registries};
use crate::registry;
use crate::registry::remote::{Exchange, Reference, RemoteError, Seen};

/// How often an operator is told how far it is.
const SHOW: Duration = Duration::from_millis(200);

/// How far an exchange is, again and again, and at last the image's id. The exchange stops when the stream is dropped.
type Reports = BoxStream<'static, Result<PullImageResponse, Status>>;

/// Takes an image from its registry, and stores it.
pub(super) fn pull(control: Control, actor: String, request: PullImageRequest) -> Result<Reports, Status> {
    request_id(&request.request_id)?;
    let exchange = exchange(&control, &request.reference)?;
    let name = match request.name.is_empty() {
        true => check::image_name(&request.reference)?,
        false => check::image_name(&request.name)?,
    };
    Ok(reports(exchange.seen.clone(), async move {
        let taken = exchange.import().await;
        let (manifest, size) = taken.map_err(|error| refused(&exchange, &name, error))?;
        let made = CreateImageRequest {
            request_id: request.request_id,
            image_id: request.image_id,
            name,
            manifest_digest: manifest.as_bytes().to_vec(),
            manifest_size: size,
        };
        control.add_image(&actor, &made).await
    }))
}

/// Sends a stored image to a registry.
pub(super) fn push(control: Control, request: &PushImageRequest) -> Result<Reports, Status> {
    let image = find::<Image>(&control.state(), &request.image)?.clone();
    let exchange = match request.reference.is_empty() {
        true => exchange(&control, &image.name)?,
        false => exchange(&control, &request.reference)?,
    };
    let manifest = registry::digest(&image.manifest_digest)?;
    Ok(reports(exchange.seen.clone(), async move {
        let given = exchange.export(&image, manifest).await;
        given.map_err(|error| refused(&exchange, &image.name, error))?;
        Ok(ChangeResponse {
            id: image.id,
            ..ChangeResponse::default()
        })
    }))
}

/// An exchange with the registry that a reference names, with the login that the cluster has for it.
fn exchange(control: &Control, reference: &str) -> Result<Exchange, Status> {
    let reference = reference.parse::<Reference>();
    let reference = reference.map_err(|error| check::invalid("image", &error.to_string()))?;
    let state = control.state();
    Ok(Exchange {
        local: control.registry.clone(),
        remote: registries::remote(
            &state,
            &reference.registry,
            cluster(&state)?,
            &control.context.key_ring,
        )?,
        reference,
        seen: Seen::default(),
    })
}

fn refused(exchange: &Exchange, name: &str, error: RemoteError) -> Status {
    match error {
        RemoteError::Image(error) => images::refused(name, error),
        error => registries::refused(&exchange.reference.registry, &error),
    }
}

/// Runs a job, and reports whenever its blobs have come further.
fn reports(
    seen: Seen,
    job: impl Future<Output = Result<ChangeResponse, Status>> + Send + 'static,
) -> Reports {
    let running = Some((Box::pin(job), interval(SHOW), seen, Vec::new()));
    let reports = try_unfold(running, |running| async move {
        let Some((mut job, mut ticks, seen, shown)) = running else {
            return Ok(None);
        };
        loop {
            // Each branch is cancel-safe: the job goes on where it was.
            let done = tokio::select! {
                biased;
                done = &mut job => Some(done?),
                _ = ticks.tick() => None,
            };
            let blobs = seen.now();
            if done.is_some() || blobs != shown {
                let running = done.is_none().then(|| (job, ticks, seen, blobs.clone()));
                return Ok(Some((PullImageResponse { blobs, done }, running)));
            }
        }
    });
    reports.boxed()
}
