//! `PullImage` and `PushImage`: this manager copies an image from or to an external registry, and reports its
//! progress.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use bulkhead_oci::ImageReference;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{
    AuditAction, ChangeResponse, CreateImageRequest, Image, Kind, PullImageRequest, PullImageResponse,
    PushImageRequest, Registry,
};
use bulkhead_proto::{Code, Digest, stack_name};
use bulkhead_raft::state::State;
use futures::FutureExt as _;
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
use crate::workers::published::host_address;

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
        let registry = &exchange.reference.registry;
        let check_sharing = || {
            let has_access = || may_use_settings(&control.state(), &caller.access, &request.stack, registry);
            if exchange.remote.is_anonymous_and_public() || has_access() {
                return Ok(());
            }
            Err(Code::NotShared.to_status(
                format!(
                    "registry {registry} is no longer shared with stack {}",
                    request.stack
                ),
                format!(
                    "ask an administrator to run `{}`",
                    stack_name::share_command(Kind::Registry, registry, &request.stack)
                ),
            ))
        };
        let resolved = async {
            let root = exchange.resolve().await?;
            match &publishers {
                Some(publishers) => Box::pin(exchange.signed_root(root, publishers)).await,
                None => Ok((root, Vec::new())),
            }
        };
        let (root, signatures) = while_allowed(check_sharing, Box::pin(resolved))
            .await?
            .map_err(|error| transfer_error(&exchange, &request.stack, &name, error))?;
        let digest = Digest::of(&root);
        let state = control.state();
        super::check_name(&state, &stored_name, digest, origin)?;
        if request.dry_run {
            return Ok((ChangeResponse::default(), digest));
        }
        let import = || async {
            let imported = while_allowed(check_sharing, Box::pin(exchange.import(&root))).await?;
            imported.map_err(|error| transfer_error(&exchange, &request.stack, &name, error))
        };
        // A copy of the cluster's image would only replace the tasks of the stack.
        let is_current = |image: &&Image| {
            let has_signatures = signatures.is_empty() || image.signatures == signatures;
            origin == ImageOrigin::Pulled && image.manifest_digest == digest.as_bytes() && has_signatures
        };
        if state.named::<Image>(&stored_name).is_none()
            && let Some(image) = state.named::<Image>(&name).filter(is_current)
        {
            let blobs = Vec::from_iter(crate::images::blobs(image).into_keys());
            for &blob in &blobs {
                if control.registry.ensure_intact(blob).await.is_err() {
                    import().await?;
                    break;
                }
            }
            control.registry.replicate(&blobs).await?;
            let response = ChangeResponse {
                id: image.id.clone(),
                ..ChangeResponse::default()
            };
            return Ok((response, digest));
        }
        let create_request = CreateImageRequest {
            architectures: import().await?,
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
        let digest = pushed.map_err(|error| transfer_error(&exchange, "", &image.name, error))?;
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
    let remote = if may_use_settings(&state, &caller.access, stack, &reference.registry) {
        registries::remote(
            &state,
            &reference.registry,
            cluster(&state)?,
            &control.context.key_ring,
        )?
    } else {
        let cluster_hosts = state.nodes().filter_map(host_address).collect();
        RemoteRegistry::public(&reference.registry, cluster_hosts)
    };
    Ok(ImageTransfer {
        local: control.blob_store(caller),
        remote,
        reference,
        progress: TransferProgress::default(),
    })
}

/// Returns whether a user may pull for `stack` with the stored settings and credentials of `registry`.
fn may_use_settings(state: &State, access: &UserAccess, stack: &str, registry: &str) -> bool {
    let stored = state.named::<Registry>(registry);
    access.allows(Permission::Deploy, "")
        || stored.is_some_and(|stored| stored.shared_with.iter().any(|shared| shared == stack))
}

/// Runs `work` until `check` fails. The check precedes each poll, so `work` starts no request after that. A transfer is polled at
/// least every [`PROGRESS_INTERVAL`] while its client reads.
fn while_allowed<F: Future + Unpin>(
    check: impl Fn() -> Result<(), Status>,
    mut work: F,
) -> impl Future<Output = Result<F::Output, Status>> {
    poll_fn(move |context| match check() {
        Ok(()) => work.poll_unpin(context).map(Ok),
        Err(denial) => Poll::Ready(Err(denial)),
    })
}

fn transfer_error(exchange: &ImageTransfer, stack: &str, name: &str, error: RemoteRegistryError) -> Status {
    match error {
        RemoteRegistryError::Image(error) => super::image_error_status(name, error),
        error => registries::registry_error_status(&exchange.reference.registry, stack, &error),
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

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{RoleBinding, UserRole};
    use bulkhead_proto::{CallerClass, status_error};
    use bulkhead_raft::state::{create, replace};
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing::TestManager;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn running_pull_ends_when_its_registry_is_withdrawn_from_the_stack() {
        let manager = TestManager::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let registry = Registry {
            id: vec![1; 16],
            name: listener.local_addr().expect("bound").to_string(),
            plain_http: true,
            shared_with: vec!["shop".into()],
            ..Default::default()
        };
        manager.commit(vec![create(registry.clone())]).await;
        let caller = Principal {
            caller: CallerClass::User,
            certificate: None,
            actor: "user/ci".into(),
            access: UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, "shop")]),
            address: None,
            opened_ms: 0,
        };
        let request = PullImageRequest {
            request_id: vec![7; 16],
            reference: format!("{}/web:1", registry.name),
            stack: "shop".into(),
            ..Default::default()
        };
        let mut reports = pull(manager.control_service(), caller, request).expect("a valid request");
        let _connection = tokio::select! {
            accepted = listener.accept() => accepted.expect("a connection"),
            report = reports.next() => panic!("{report:?}"),
        };

        let withdrawn = Registry {
            shared_with: Vec::new(),
            ..registry
        };
        manager.commit(vec![replace(withdrawn)]).await;
        let denial = reports.next().await.expect("a report").expect_err("withdrawn");
        assert_eq!(status_error::code(&denial), Some(Code::NotShared));
    }
}
