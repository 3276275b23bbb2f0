//! `PullImage` and `PushImage`: this manager copies an image from or to an external registry, and reports its
//! progress.

use std::time::Duration;

use bulkhead_oci::ImageReference;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{
    AuditAction, ChangeResponse, CreateImageRequest, Image, PullImageRequest, PullImageResponse,
    PushImageRequest, Registry,
};
use bulkhead_proto::{Digest, stack_name};
use futures::stream::{BoxStream, StreamExt as _, try_unfold};
use tokio::time::interval;
use tonic::Status;

use super::ImageOrigin;
use super::{admission, registries};
use crate::api::control::change::request_id;
use crate::api::control::object::{StateObject as _, find};
use crate::api::control::{ControlService, check, cluster};
use crate::auth::authz::Principal;
use crate::images::registry_client::{ImageTransfer, RemoteRegistry, RemoteRegistryError, TransferProgress};

/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// A stream of progress reports that ends with the image's id and digest. Dropping it cancels the transfer.
type ProgressStream = BoxStream<'static, Result<PullImageResponse, Status>>;

/// Pulls an image from its registry and stores it.
pub(crate) fn pull(
    control: ControlService,
    caller: Principal,
    request: PullImageRequest,
) -> Result<ProgressStream, Status> {
    request_id(&request.request_id)?;
    let (name, origin) = if !request.name.is_empty() && request.name != request.reference {
        (&request.name, ImageOrigin::Loaded)
    } else if request.force {
        (&request.reference, ImageOrigin::ForcePulled)
    } else {
        (&request.reference, ImageOrigin::Pulled)
    };
    let stored_name = super::stored_name(&caller, &request.stack, name)?;
    let name = check::image_name(name)?;
    let exchange = exchange(&control, &caller, &request.stack, &request.reference)?;
    let publishers = admission::expected_publishers(&control.state(), &name)?;
    Ok(stream_progress(exchange.progress.clone(), async move {
        let resolved = async {
            let root = exchange.resolve().await?;
            match &publishers {
                Some(publishers) => Box::pin(exchange.signed_root(root, publishers)).await,
                None => Ok((root, Vec::new())),
            }
        };
        let (root, signatures) = resolved
            .await
            .map_err(|error| transfer_error(&exchange, &name, error))?;
        let digest = Digest::of(&root);
        let state = control.state();
        super::check_name(&state, &stored_name, digest, origin)?;
        if request.dry_run {
            return Ok((ChangeResponse::default(), digest));
        }
        // A copy of the cluster's image would only replace the tasks of the stack.
        let is_current = |image: &&Image| {
            let has_signatures = signatures.is_empty() || image.signatures == signatures;
            origin == ImageOrigin::Pulled && image.manifest_digest == digest.as_bytes() && has_signatures
        };
        if state.named::<Image>(&stored_name).is_none()
            && let Some(image) = state.named::<Image>(&name).filter(is_current)
        {
            let response = ChangeResponse {
                id: image.id.clone(),
                ..ChangeResponse::default()
            };
            return Ok((response, digest));
        }
        let imported = exchange.import(&root).await;
        let create_request = CreateImageRequest {
            architectures: imported.map_err(|error| transfer_error(&exchange, &name, error))?,
            request_id: request.request_id,
            image_id: Vec::new(),
            name,
            stage: request.stage,
            manifest_digest: digest.as_bytes().to_vec(),
            manifest_size: root.len() as u64,
            stack: request.stack,
        };
        Ok((
            control
                .add_image(&caller, &create_request, origin, signatures)
                .await?,
            digest,
        ))
    }))
}

/// Pushes a stored image to a registry.
pub(crate) fn push(
    control: ControlService,
    caller: Principal,
    request: &PushImageRequest,
) -> Result<ProgressStream, Status> {
    let image = find::<Image>(&control.state(), &request.image)?.clone();
    let reference = if request.reference.is_empty() {
        stack_name::split_image_name(&image.name).1
    } else {
        &request.reference
    };
    let exchange = exchange(&control, &caller, "", reference)?;
    let detail = format!("push to {reference}");
    Ok(stream_progress(exchange.progress.clone(), async move {
        control
            .record(&caller, AuditAction::Export, Some(image.reference()), detail)
            .await?;
        let pushed = exchange.export(&image).await;
        let digest = pushed.map_err(|error| transfer_error(&exchange, &image.name, error))?;
        let response = ChangeResponse {
            id: image.id,
            ..ChangeResponse::default()
        };
        Ok((response, digest))
    }))
}

/// Prepares an image pull or push with the registry that `reference` names. A caller who is limited to some stacks gets the
/// registry's stored settings and credentials only if the registry is shared with `stack`.
fn exchange(
    control: &ControlService,
    caller: &Principal,
    stack: &str,
    reference: &str,
) -> Result<ImageTransfer, Status> {
    let reference = reference.parse::<ImageReference>();
    let reference = reference.map_err(|error| check::invalid("image", &error.to_string()))?;
    let state = control.state();
    let registry = state.named::<Registry>(&reference.registry);
    let is_shared =
        registry.is_some_and(|registry| registry.shared_with.iter().any(|shared| shared == stack));
    let remote = if is_shared || caller.access.allows(Permission::Deploy, "") {
        registries::remote(
            &state,
            &reference.registry,
            cluster(&state)?,
            &control.context.key_ring,
        )?
    } else {
        RemoteRegistry::public(&reference.registry)
    };
    Ok(ImageTransfer {
        local: control.blob_store(caller),
        remote,
        reference,
        progress: TransferProgress::default(),
    })
}

fn transfer_error(exchange: &ImageTransfer, name: &str, error: RemoteRegistryError) -> Status {
    match error {
        RemoteRegistryError::Image(error) => super::image_error_status(name, error),
        error => registries::registry_error_status(&exchange.reference.registry, &error),
    }
}

/// Runs an image pull or push, and streams a progress report whenever more blob data has been transferred.
fn stream_progress(
    seen: TransferProgress,
    job: impl Future<Output = Result<(ChangeResponse, Digest), Status>> + Send + 'static,
) -> ProgressStream {
    let running = Some((Box::pin(job), interval(PROGRESS_INTERVAL), seen, Vec::new()));
    let reports = try_unfold(running, |running| async move {
        let Some((mut job, mut ticks, seen, shown)) = running else {
            return Ok(None);
        };
        loop {
            // Both branches are cancel-safe: the job resumes where it was.
            let done = tokio::select! {
                biased;
                done = &mut job => Some(done?),
                _ = ticks.tick() => None,
            };
            let blobs = seen.snapshot();
            if done.is_some() || blobs != shown {
                let running = done.is_none().then(|| (job, ticks, seen, blobs.clone()));
                let (done, digest) = done.unzip();
                let digest = digest.map_or_else(Vec::new, |digest| digest.as_bytes().to_vec());
                return Ok(Some((PullImageResponse { blobs, done, digest }, running)));
            }
        }
    });
    reports.boxed()
}
