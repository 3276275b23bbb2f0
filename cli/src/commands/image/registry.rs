//! `image pull` and `image push`.

use std::path::Path;

use bulkhead_client::image::{describe_move, digest, find_stored, pull, push};
use bulkhead_proto::stack_name;
use bulkhead_proto::wire::{Image, PullImageRequest, PushImageRequest};
use serde::Serialize;

use crate::app::{CliInvocation, ObjectName};
use crate::commands::owner::OwnerStackArgs;
use crate::error::CliError;
use crate::output::text;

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
    let pulled = pull(app, &mut connection, request).await?;
    app.info(&match previous.map(|previous| describe_move(&previous, &pulled.digest)) {
        None => format!("pulled image {name}: {}", digest(&pulled.digest)),
        Some(None) => format!("image {name} is up to date: {}", digest(&pulled.digest)),
        Some(Some(moved)) => format!(
            "{moved}\nservices keep their image until 'bulkhead stack deploy' or 'bulkhead service update --image'"
        ),
    });
    app.show_name(&ObjectName::new(&pulled.id, name))
}

/// Runs `image push`.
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
    let pushed = push(app, &mut connection, request).await?;
    if pushed.digest != found.manifest_digest {
        let platforms = found.platforms().join(" and ");
        app.info(&format!(
            "the pushed index has a new digest, because it lists only the stored manifests: {platforms}"
        ));
    }
    let name = to.split('@').next().unwrap_or_default();
    let digest = digest(&pushed.digest);
    let pushed = PushedImage {
        reference: format!("{name}@{digest}"),
        digest,
    };
    app.show(|| format!("{}\n", pushed.reference), || &pushed)
}

/// The result of `image push`.
#[derive(Serialize)]
struct PushedImage {
    /// The reference that identifies exactly the pushed content.
    reference: String,
    digest: String,
}
