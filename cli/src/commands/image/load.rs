//! `image load`: uploads the images of an archive or an OCI layout to the cluster.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;

use bulkhead_oci::layout::{BlobDescriptor, ImageInLayout, ImageLayout, ImageLayoutErrorKind};
use bulkhead_proto::wire::{BlobHeader, CreateImageRequest, PushBlobRequest, push_blob_request::Message};
use bulkhead_proto::{Digest, platform};
use futures::{StreamExt as _, TryStreamExt as _};
use tempfile::NamedTempFile;
use tokio::sync::oneshot;
use tonic::{Response, Status};

use super::exchange::{MAX_PUSH_ATTEMPTS, describe_move, find_stored};
use super::layout_error::to_cli_error;
use super::pack::PackedImage;
use crate::app::CliInvocation;
use crate::args::input::chunks;
use crate::args::parsers::image_name;
use crate::client::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use crate::commands::owner::OwnerStackArgs;
use crate::error::{CliError, CliResultExt as _, Code};
use crate::output::{ProgressDisplay, text};

/// Maximum number of concurrent blob uploads. A manager accepts eight, shared among all users.
const MAX_CONCURRENT_PUSHES: usize = 4;

/// The name under which an image is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ImageDestination<'a> {
    /// The stack that owns the image, or empty for the whole cluster.
    pub(crate) stack: &'a str,
    pub(crate) name: &'a str,
    /// Whether the image is stored without its name. A later deployment then assigns the name in its
    /// transaction.
    pub(crate) is_staged: bool,
}

/// Opens an archive or a layout directory. Reads stdin if `path` is `-` or absent.
pub(super) fn open(app: &CliInvocation<'_>, path: Option<&Path>) -> Result<ImageLayout, CliError> {
    if let Some(path) = path.filter(|path| path.as_os_str() != "-") {
        return ImageLayout::open(path).map_err(to_cli_error);
    }
    let help = "specify a file, or use a pipe: docker save IMAGE | bulkhead image load";
    if app.environment.stdin_terminal {
        return Err(CliError::new(
            Code::BadField,
            "stdin",
            "an archive cannot be read from a terminal",
            help,
        ));
    }
    let stdin = std::io::stdin().as_fd().try_clone_to_owned();
    let stdin = stdin.or_cli_error(Code::Unreadable, "stdin", help)?;
    ImageLayout::from_archive("stdin".to_owned(), File::from(stdin)).map_err(to_cli_error)
}

/// Stores each image of a layout under its own name, or one image under the name `tag`. Prints their ids.
pub(super) async fn load(
    app: &mut CliInvocation<'_>,
    layout: ImageLayout,
    tag: Option<&str>,
    owner: &OwnerStackArgs,
) -> Result<(), CliError> {
    // Find all images first, so that an invalid archive changes nothing.
    let images = match tag {
        Some(tag) => vec![(tag.to_owned(), find_as(&layout, tag)?)],
        None => find_all(&layout)?,
    };
    let stack = owner.image_stack(&mut app.connect()?).await?;
    let layout = Arc::new(layout);
    for (name, image) in images {
        let platforms: Vec<String> = image
            .platforms
            .iter()
            .map(|image| platform::linux(&image.architecture))
            .collect();
        let destination = ImageDestination {
            stack: &stack,
            name: &name,
            is_staged: false,
        };
        let id = upload(app, &layout, image, destination).await?;
        app.info(&format!("loaded image {name} for {}", platforms.join(" and ")));
        app.print_id(&id)?;
    }
    Ok(())
}

/// Stores the image in an archive or layout, and returns its id and the digest that it has in the archive.
pub(crate) async fn load_as(
    app: &mut CliInvocation<'_>,
    path: &Path,
    destination: ImageDestination<'_>,
) -> Result<(Vec<u8>, Digest), CliError> {
    let layout = ImageLayout::open(path).map_err(to_cli_error)?;
    let image = find_as(&layout, destination.name)?;
    let digest = image.root.digest;
    Ok((upload(app, &Arc::new(layout), image, destination).await?, digest))
}

/// Stores a packed image in the cluster and returns its id.
pub(crate) async fn store(
    app: &mut CliInvocation<'_>,
    packed: &PackedImage,
    destination: ImageDestination<'_>,
) -> Result<Vec<u8>, CliError> {
    let file = NamedTempFile::new().and_then(|mut file| file.write_all(&packed.archive).map(|()| file));
    let file = file.or_cli_error(Code::Unwritable, "temporary file", "free disk space in $TMPDIR")?;
    Ok(load_as(app, file.path(), destination).await?.0)
}

/// Finds the image with this name in an OCI layout. If the layout has only one image, returns that image
/// whatever its name.
fn find_as(layout: &ImageLayout, name: &str) -> Result<ImageInLayout, CliError> {
    let found = layout.find(Some(name)).or_else(|error| match error.kind {
        ImageLayoutErrorKind::AmbiguousImage { .. } => layout.find(None),
        _ => Err(error),
    });
    found.map_err(to_cli_error)
}

/// Finds all images of a layout, with their names.
fn find_all(layout: &ImageLayout) -> Result<Vec<(String, ImageInLayout)>, CliError> {
    let help = "specify the image name with -t, or save the image by its name instead of its id";
    let unnamed = |reason: &str| CliError::new(Code::AmbiguousImage, layout.name(), reason, help);
    let mut images = Vec::new();
    for name in layout.image_names() {
        let name = name.ok_or_else(|| unnamed("the archive contains an image without a name"))?;
        let valid_name = image_name(name).or_cli_error(Code::BadField, format!("name '{name}'"), help)?;
        images.push((valid_name, layout.find(Some(name)).map_err(to_cli_error)?));
    }
    if images.is_empty() {
        return Err(unnamed("the archive contains no image"));
    }
    Ok(images)
}

/// Stores one image, and returns its id. Reports if the name referred to other content before.
async fn upload(
    app: &mut CliInvocation<'_>,
    layout: &Arc<ImageLayout>,
    image: ImageInLayout,
    destination: ImageDestination<'_>,
) -> Result<Vec<u8>, CliError> {
    let ImageDestination {
        stack,
        name,
        is_staged,
    } = destination;
    for architecture in &image.absent_architectures {
        let absent = platform::linux(architecture);
        app.info(&format!(
            "image {name}: skipping {absent}, whose content is not in {}",
            layout.name()
        ));
    }
    let mut connection = app.connect()?;
    let previous = find_stored(&mut connection, stack, name).await?;
    let digest = image.root.digest;
    let id = create_image(
        app.progress(),
        &mut connection,
        layout,
        Arc::new(image),
        destination,
    )
    .await?;
    let previous = previous.filter(|_| !is_staged);
    if let Some(message) = previous.and_then(|previous| describe_move(&previous, digest.as_bytes())) {
        app.info(&message);
    }
    Ok(id)
}

/// Uploads the blobs of an image, and then creates it.
async fn create_image(
    progress: ProgressDisplay<'_>,
    connection: &mut ApiConnection,
    layout: &Arc<ImageLayout>,
    image: Arc<ImageInLayout>,
    destination: ImageDestination<'_>,
) -> Result<Vec<u8>, CliError> {
    let ImageDestination {
        stack,
        name,
        is_staged,
    } = destination;
    let progress = RefCell::new(progress);
    let subject = format!("image {name}");
    let request = CreateImageRequest {
        request_id: text::new_id().to_vec(),
        image_id: text::new_id().to_vec(),
        name: name.to_owned(),
        manifest_digest: image.root.digest.as_bytes().to_vec(),
        manifest_size: image.root.size,
        architectures: image
            .platforms
            .iter()
            .map(|image| image.architecture.clone())
            .collect(),
        stack: stack.to_owned(),
        stage: is_staged,
    };
    let mut layer_check = Some(check_layers_in_background(layout.clone(), image.clone()));
    let send = async |control| push(&control, layout, &image, &progress).await;
    let mut pushes = 0;
    loop {
        let pushed = connection.call(RequestSideEffect::Change, RequestTimeouts::BLOBS, &subject, &send);
        match layer_check.take() {
            Some(layer_check) => drop(tokio::try_join!(layer_check, pushed)?),
            None => pushed.await?,
        }
        pushes += 1;
        // Acknowledged once a majority of managers holds every blob.
        let created = connection.change_within(
            RequestTimeouts::BLOBS,
            &subject,
            request.clone(),
            Control::create_image,
        );
        match created.await {
            // The manager that received the blobs is unreachable for its peers: upload them to the one that
            // responds now.
            Err(error) if error.code() == Code::NotFound && pushes < MAX_PUSH_ATTEMPTS => {}
            response => return Ok(response?.id),
        }
    }
}

/// Checks that workers can unpack the layers. Runs during the upload, on a detached thread so that a failed
/// upload does not wait for it.
async fn check_layers_in_background(
    layout: Arc<ImageLayout>,
    image: Arc<ImageInLayout>,
) -> Result<u64, CliError> {
    let (sender, layer_check) = oneshot::channel();
    std::thread::spawn(move || sender.send(layout.check_layers(&image)));
    layer_check
        .await
        .expect("the layer check does not panic")
        .map_err(to_cli_error)
}

/// Uploads an image's blobs concurrently, because a manager takes longer to hash a blob than to receive it.
async fn push(
    control: &Control,
    layout: &ImageLayout,
    image: &ImageInLayout,
    progress: &RefCell<ProgressDisplay<'_>>,
) -> Result<Response<()>, Status> {
    let blobs = image.blobs().into_iter();
    let pushes = blobs.map(|blob| push_blob(control.clone(), layout, blob, progress));
    let pushes = futures::stream::iter(pushes).buffer_unordered(MAX_CONCURRENT_PUSHES);
    pushes.try_collect().await.map(Response::new)
}

/// Uploads a blob, unless the managers already have it.
async fn push_blob(
    mut control: Control,
    layout: &ImageLayout,
    blob: &BlobDescriptor,
    progress: &RefCell<ProgressDisplay<'_>>,
) -> Result<(), Status> {
    let short: String = blob.digest.hex().chars().take(12).collect();
    let size = text::bytes(blob.size);
    progress.borrow_mut().set(&short, &format!("sending {size}"));
    let header = Message::Header(BlobHeader {
        digest: blob.digest.as_bytes().to_vec(),
        size: blob.size,
    });
    let content = layout.blob(blob).map_err(to_cli_error);
    let content = content.map_err(|error| Status::failed_precondition(error.one_line()))?;
    let messages = std::iter::once(header).chain(chunks(content).map(Message::Data));
    let messages = messages.map(|message| PushBlobRequest {
        message: Some(message),
    });
    let response = control.push_blob(tokio_stream::iter(messages)).await?;
    let outcome = if response.get_ref().existed {
        ", already exists"
    } else {
        ""
    };
    progress.borrow_mut().set(&short, &format!("{size}{outcome}"));
    Ok(())
}
