//! Applies a service's pull policy before its spec is sent. The managers then pin the spec to the stored image.

use bulkhead_compose::value::pull_policy::PullPolicy;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::stack_name;
use bulkhead_proto::timeouts::as_millis;
use bulkhead_proto::wire::{Image, Kind, PullImageRequest, ServiceSpec};

use super::exchange::{ImageTransferResult, describe_move, digest, find_stored, pull};
use crate::Frontend;
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code, Exit};
use crate::{Unattended, text};

/// The decision whether to pull an image that the cluster already has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ImagePullDecision {
    /// Do not contact the registry.
    Keep,
    /// Pull the image, and fail if that is not possible.
    Pull,
    /// Pull the image, and keep the stored one with a warning if the registry fails.
    TryPull,
}

fn decide(selector: &str, stored: &Image, policy: Option<PullPolicy>, now_ms: i64) -> ImagePullDecision {
    let (_, name) = stack_name::split_image_name(&stored.name);
    let is_name = name == selector || name.strip_suffix(":latest") == Some(selector);
    // Unlike a tag, an id or a digest cannot move.
    if !is_name || selector.contains('@') {
        return ImagePullDecision::Keep;
    }
    match policy {
        None if stored.pulled => ImagePullDecision::TryPull,
        Some(PullPolicy::Always) => ImagePullDecision::Pull,
        Some(PullPolicy::Every(interval))
            if stored.pulled_at.saturating_add_unsigned(as_millis(interval)) <= now_ms =>
        {
            ImagePullDecision::Pull
        }
        None | Some(PullPolicy::Every(_) | PullPolicy::Missing | PullPolicy::Never | PullPolicy::Build) => {
            ImagePullDecision::Keep
        }
    }
}

/// The image that a name refers to after the pull policy has been applied.
#[derive(Debug, Default)]
pub(crate) struct ResolvedImage {
    /// The image that had the name before.
    pub(crate) stored: Option<Box<Image>>,
    /// The registry's response, if the registry was asked.
    pub(crate) pulled: Option<ImageTransferResult>,
    /// Why the registry could not be asked, if that is not fatal.
    failure: Option<ClientError>,
}

impl ResolvedImage {
    /// Returns the ID and the digest of the image, or `None` if neither the cluster nor a registry has provided it.
    pub(crate) fn identity(&self) -> Option<(&[u8], &[u8])> {
        let stored = self
            .stored
            .as_ref()
            .map(|image| (&*image.id, &*image.manifest_digest));
        self.pulled
            .as_ref()
            .map(|image| (&*image.id, &*image.digest))
            .or(stored)
    }
}

/// Pulls an image if the pull policy requires it. Tells the user if the tag now refers to a new digest or
/// could not be checked.
pub async fn resolve(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    stack: &str,
    name: &str,
    policy: Option<PullPolicy>,
) -> Result<(), ClientError> {
    pull_and_report(frontend, connection, pull_request(stack, name), policy).await?;
    Ok(())
}

/// Like [`resolve`], but stores a pulled image without its name. A later deployment assigns the name in its transaction.
pub(crate) async fn stage(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    stack: &str,
    name: &str,
    policy: Option<PullPolicy>,
) -> Result<ResolvedImage, ClientError> {
    let request = PullImageRequest {
        stage: true,
        ..pull_request(stack, name)
    };
    pull_and_report(frontend, connection, request, policy).await
}

/// Like [`resolve`], but stores nothing. A missing image whose registry fails is only a warning.
pub(crate) async fn preview(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    stack: &str,
    name: &str,
    policy: Option<PullPolicy>,
) -> Result<ResolvedImage, ClientError> {
    let request = PullImageRequest {
        dry_run: true,
        ..pull_request(stack, name)
    };
    pull_and_report(frontend, connection, request, policy).await
}

/// Like [`resolve`], but reports nothing. Fails if the registry could not be asked for the tag's current digest.
pub async fn resolve_quietly(
    connection: &mut ApiConnection,
    stack: &str,
    name: &str,
    policy: Option<PullPolicy>,
) -> Result<(), ClientError> {
    let image = apply_policy(&mut Unattended, connection, pull_request(stack, name), policy).await?;
    image.failure.map_or(Ok(()), Err)
}

/// Returns a message with the old and the new digest if a service keeps its image name, but the name now
/// refers to a different image.
pub fn describe_digest_change(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let (from, to) = (digest(&old.image_digest), digest(&new.image_digest));
    (old.image_name == new.image_name && from != to).then(|| {
        format!(
            "service {}: image {} changes from {from} to {to}",
            new.name, new.image_name
        )
    })
}

fn pull_request(stack: &str, name: &str) -> PullImageRequest {
    PullImageRequest {
        reference: name.to_owned(),
        stack: stack.to_owned(),
        ..Default::default()
    }
}

/// Pulls an image if the pull policy requires it. Reports if the image's tag has moved or could not be checked.
async fn pull_and_report(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    request: PullImageRequest,
    policy: Option<PullPolicy>,
) -> Result<ResolvedImage, ClientError> {
    let name = request.reference.clone();
    let image = apply_policy(frontend, connection, request, policy).await?;
    let versions = image.stored.as_ref().zip(image.pulled.as_ref());
    if let Some(message) = versions.and_then(|(stored, pulled)| describe_move(stored, &pulled.digest)) {
        frontend.info(&message);
    }
    if let Some(error) = &image.failure {
        frontend.warn(&format!(
            "warning: image {name}: {}\n    {}",
            error.reason(),
            error.help()
        ));
    }
    Ok(image)
}

async fn apply_policy(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    mut request: PullImageRequest,
    policy: Option<PullPolicy>,
) -> Result<ResolvedImage, ClientError> {
    let name = request.reference.clone();
    let stored = find_stored(connection, &request.stack, &name).await?;
    // A user who may deploy to every stack pulls for the whole cluster, unless the stack has its own image of this name.
    let is_own = stored
        .as_ref()
        .is_some_and(|stored| stored.stack == request.stack);
    if !is_own && !request.stack.is_empty() && connection.access().await?.allows(Permission::Deploy, "") {
        request.stack.clear();
    }
    let Some(stored) = stored else {
        return pull_missing(frontend, connection, request, policy).await;
    };
    let decision = decide(&name, &stored, policy, text::now_ms());
    let stored_digest = digest(&stored.manifest_digest);
    let kept = ResolvedImage {
        stored: Some(Box::new(stored)),
        ..ResolvedImage::default()
    };
    if decision == ImagePullDecision::Keep {
        return Ok(kept);
    }
    let error = match pull(frontend, connection, request).await {
        Ok(image) => {
            return Ok(ResolvedImage {
                pulled: Some(image),
                ..kept
            });
        }
        Err(error) if matches!(error.code(), Code::RegistryFailed | Code::RegistryLogin) => error,
        Err(error) => return Err(error),
    };
    let reason = format!("cannot check whether the tag has moved: {}", error.reason());
    let with_help = |help: String| ClientError::new(error.code(), format!("image {name}"), reason, help);
    if decision == ImagePullDecision::Pull {
        return Err(with_help(format!(
            "{}; '--pull missing' uses the stored image {stored_digest}",
            error.help()
        )));
    }
    let failure = Some(with_help(format!(
        "the stored image {stored_digest} is used; '--pull always' makes this an error"
    )));
    Ok(ResolvedImage { failure, ..kept })
}

/// Pulls an image that the cluster does not have. A dry run does not fail with the pull, because the image may still
/// be loaded before the deployment.
async fn pull_missing(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    request: PullImageRequest,
    policy: Option<PullPolicy>,
) -> Result<ResolvedImage, ClientError> {
    let subject = format!("image {}", request.reference);
    let missing = |reason: &str, help: &str| {
        let reason = format!("the image is not in the cluster, and {reason}");
        ClientError::new(Code::UnknownReference, &subject, reason, help)
    };
    let (owner, _) = stack_name::split_image_name(&request.reference);
    if bulkhead_proto::selector::validate_name(owner).is_ok() {
        let share =
            stack_name::share_command(Kind::Image, &request.reference, text::or(&request.stack, "STACK"));
        let help = format!("correct the image name, or ask the image's owner to run `{share}`");
        return Err(missing(
            "a name with a stack cannot be pulled from a registry",
            &help,
        ));
    }
    if matches!(policy, Some(PullPolicy::Never | PullPolicy::Build)) {
        let help = "correct the image name, or load the image from an archive with 'bulkhead image load'";
        return Err(missing("its pull policy does not allow a pull", help));
    }
    let is_dry_run = request.dry_run;
    if !is_dry_run {
        frontend.info(&format!(
            "{subject} not found in the cluster; pulling it from its registry"
        ));
    }
    let mut image = ResolvedImage::default();
    match pull(frontend, connection, request).await {
        Ok(pulled) => image.pulled = Some(pulled),
        Err(error) if is_dry_run && error.exit() != Exit::NoQuorum => {
            image.failure = Some(missing(error.reason(), error.help()))
        }
        Err(error) if error.code() == Code::RegistryFailed => {
            return Err(missing(error.reason(), error.help()));
        }
        Err(error) => return Err(error),
    }
    Ok(image)
}

#[cfg(test)]
mod tests {
    use super::ImagePullDecision::{Keep, Pull, TryPull};
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    fn stored(name: &str, pulled: bool) -> Image {
        Image {
            name: name.into(),
            pulled,
            pulled_at: HOUR_MS,
            ..Default::default()
        }
    }

    #[test]
    fn pull_policy_decides_whether_an_existing_image_tag_is_pulled_again() {
        for (policy, expected) in [
            ("always", Pull),
            ("missing", Keep),
            ("never", Keep),
            ("build", Keep),
            ("daily", Keep),
            ("every_3h", Keep),
            ("every_2h", Pull),
        ] {
            let decision = decide(
                "web",
                &stored("web:latest", true),
                PullPolicy::parse(policy),
                3 * HOUR_MS,
            );
            assert_eq!(decision, expected, "{policy}");
        }
    }

    #[test]
    fn default_pull_policy_refreshes_registry_images_but_not_images_loaded_from_a_file() {
        assert_eq!(decide("web:1", &stored("web:1", true), None, 0), TryPull);
        assert_eq!(decide("web:1", &stored("web:1", false), None, 0), Keep);
    }

    #[test]
    fn image_selected_by_id_or_digest_is_never_pulled_again() {
        let always = Some(PullPolicy::Always);
        assert_eq!(decide("abcdefghijkl", &stored("web:1", true), always, 0), Keep);
        assert_eq!(
            decide("web@sha256:ab", &stored("web@sha256:ab", true), always, 0),
            Keep
        );
    }
}
