//! Applies a service's pull policy before its spec is sent. The managers then pin the spec to the stored image.

use bulkhead_compose::value::pull_policy::PullPolicy;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::stack_name;
use bulkhead_proto::timeouts::as_millis;
use bulkhead_proto::wire::{Image, Kind, PullImageRequest, ServiceSpec};
use clap::Args;

use super::exchange::{ImageTransferResult, describe_move, digest, find_stored, pull};
use crate::app::CliInvocation;
use crate::client::connection::ApiConnection;
use crate::error::{CliError, Code};
use crate::output::{ProgressDisplay, ProgressKind, text};

/// Flags that decide whether images are pulled.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct PullPolicyArgs {
    /// When to pull an image: always, missing or never [default: check whether the tag of a pulled image has moved, and
    /// warn if its registry fails]
    #[arg(long, value_name = "POLICY", value_parser = parse_policy)]
    pull: Option<PullPolicy>,
    /// The same as --pull missing
    #[arg(long, conflicts_with = "pull")]
    no_resolve_image: bool,
}

impl PullPolicyArgs {
    /// Returns the image pull policy that the flags specify.
    pub(crate) fn policy(self) -> Option<PullPolicy> {
        self.pull.or(self.no_resolve_image.then_some(PullPolicy::Missing))
    }
}

fn parse_policy(text: &str) -> Result<PullPolicy, String> {
    PullPolicy::parse(text).ok_or_else(|| format!("expected {}", PullPolicy::EXPECTED))
}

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

/// The status of an image tag after the pull policy has been applied.
enum ImageTagPullStatus {
    /// The cluster's image was used without contacting the registry.
    Current,
    /// The tag was looked up in the registry. `moved` is a message for the user if the tag now refers to a
    /// different digest.
    Pulled {
        image: ImageTransferResult,
        moved: Option<String>,
    },
    /// The registry failed, so the stored image may be out of date.
    Unchecked(CliError),
}

/// Pulls an image if the pull policy requires it. Tells the user if the tag now refers to a new digest or
/// could not be checked.
pub(crate) async fn resolve(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    stack: &str,
    name: &str,
    policy: Option<PullPolicy>,
) -> Result<(), CliError> {
    pull_and_report(app, connection, pull_request(stack, name), policy).await?;
    Ok(())
}

/// Like [`resolve`], but stores a pulled image without its name, and returns its ID. A later deployment
/// assigns the name in its transaction.
pub(crate) async fn stage(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    stack: &str,
    name: &str,
    policy: Option<PullPolicy>,
) -> Result<Option<Vec<u8>>, CliError> {
    let request = PullImageRequest {
        stage: true,
        ..pull_request(stack, name)
    };
    let status = pull_and_report(app, connection, request, policy).await?;
    Ok(match status {
        ImageTagPullStatus::Pulled { image, .. } => Some(image.id),
        ImageTagPullStatus::Current | ImageTagPullStatus::Unchecked(_) => None,
    })
}

/// Like [`resolve`], but stores nothing. Returns the new digest if the tag has moved.
pub(crate) async fn preview(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    stack: &str,
    name: &str,
    policy: Option<PullPolicy>,
) -> Result<Option<Vec<u8>>, CliError> {
    let request = PullImageRequest {
        dry_run: true,
        ..pull_request(stack, name)
    };
    let status = pull_and_report(app, connection, request, policy).await?;
    Ok(match status {
        ImageTagPullStatus::Pulled { image, moved } => moved.map(|_| image.digest),
        ImageTagPullStatus::Current | ImageTagPullStatus::Unchecked(_) => None,
    })
}

/// Like [`resolve`], but prints nothing. Fails if the registry could not be asked for the tag's current
/// digest.
pub(crate) async fn resolve_quietly(
    connection: &mut ApiConnection,
    stack: &str,
    name: &str,
    policy: Option<PullPolicy>,
) -> Result<(), CliError> {
    let mut discarded = std::io::sink();
    let mut progress = ProgressDisplay::new(ProgressKind::None, false, &mut discarded);
    match apply_policy(&mut progress, connection, pull_request(stack, name), policy).await? {
        ImageTagPullStatus::Current | ImageTagPullStatus::Pulled { .. } => Ok(()),
        ImageTagPullStatus::Unchecked(error) => Err(error),
    }
}

/// Returns a message with the old and the new digest if a service keeps its image name, but the name now
/// refers to a different image.
pub(crate) fn describe_digest_change(old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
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

/// Pulls an image if the pull policy requires it. Prints a message if the image's tag has moved or could not
/// be checked.
async fn pull_and_report(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    request: PullImageRequest,
    policy: Option<PullPolicy>,
) -> Result<ImageTagPullStatus, CliError> {
    let name = request.reference.clone();
    let status = apply_policy(&mut app.progress(), connection, request, policy).await?;
    match &status {
        ImageTagPullStatus::Current | ImageTagPullStatus::Pulled { moved: None, .. } => {}
        ImageTagPullStatus::Pulled {
            moved: Some(message), ..
        } => app.info(message),
        ImageTagPullStatus::Unchecked(error) => app.print_stderr(&format!(
            "warning: image {name}: {}\n    {}",
            error.reason(),
            error.help()
        )),
    }
    Ok(status)
}

async fn apply_policy(
    progress: &mut ProgressDisplay<'_>,
    connection: &mut ApiConnection,
    mut request: PullImageRequest,
    policy: Option<PullPolicy>,
) -> Result<ImageTagPullStatus, CliError> {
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
        return pull_missing(progress, connection, request, policy).await;
    };
    let decision = decide(&name, &stored, policy, text::now_ms());
    if decision == ImagePullDecision::Keep {
        return Ok(ImageTagPullStatus::Current);
    }
    let error = match pull(progress, connection, request).await {
        Ok(image) => {
            let moved = describe_move(&stored, &image.digest);
            return Ok(ImageTagPullStatus::Pulled { image, moved });
        }
        Err(error) if matches!(error.code(), Code::RegistryFailed | Code::RegistryLogin) => error,
        Err(error) => return Err(error),
    };
    let reason = format!("cannot check whether the tag has moved: {}", error.reason());
    let with_help = |help: String| CliError::new(error.code(), format!("image {name}"), reason, help);
    let stored_digest = digest(&stored.manifest_digest);
    if decision == ImagePullDecision::Pull {
        return Err(with_help(format!(
            "{}; '--pull missing' uses the stored image {stored_digest}",
            error.help()
        )));
    }
    Ok(ImageTagPullStatus::Unchecked(with_help(format!(
        "the stored image {stored_digest} is used; '--pull always' makes this an error"
    ))))
}

/// Pulls an image that the cluster does not have. A dry run only checks that the pull policy allows the pull.
async fn pull_missing(
    progress: &mut ProgressDisplay<'_>,
    connection: &mut ApiConnection,
    request: PullImageRequest,
    policy: Option<PullPolicy>,
) -> Result<ImageTagPullStatus, CliError> {
    let subject = format!("image {}", request.reference);
    let missing = |reason: &str, help: &str| {
        let reason = format!("the image is not in the cluster, and {reason}");
        CliError::new(Code::UnknownReference, &subject, reason, help)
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
    if request.dry_run {
        return Ok(ImageTagPullStatus::Current);
    }
    progress.note(&format!(
        "{subject} not found in the cluster; pulling it from its registry"
    ));
    match pull(progress, connection, request).await {
        Err(error) if error.code() == Code::RegistryFailed => Err(missing(error.reason(), error.help())),
        pulled => pulled.map(|image| ImageTagPullStatus::Pulled { image, moved: None }),
    }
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
