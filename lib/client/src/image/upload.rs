//! Uploads the images of an archive or an OCI layout to the cluster.

use std::cell::RefCell;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;

use bulkhead_oci::layout::{BlobDescriptor, ImageInLayout, ImageLayout, ImageLayoutErrorKind};
use bulkhead_proto::wire::{
    BlobHeader, CreateImageRequest, Image, PushBlobRequest, push_blob_request::Message,
};
use bulkhead_proto::{Digest, platform};
use futures::{StreamExt as _, TryStreamExt as _};
use tempfile::NamedTempFile;
use tokio::sync::oneshot;
use tonic::{Response, Status};

use super::exchange::{MAX_PUSH_ATTEMPTS, describe_move, find_stored};
use super::layout_error::layout_error;
use super::pack::PackedImage;
use crate::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use crate::error::{ClientError, Code, ResultExt as _};
use crate::input::chunks;
use crate::{Frontend, text};

/// Maximum number of concurrent blob uploads. A manager accepts eight, shared among all users.
const MAX_CONCURRENT_PUSHES: usize = 4;

/// The name under which an image is stored.
#[derive(Debug, Clone, Copy)]
pub struct ImageDestination<'a> {
    /// The stack that owns the image, or empty for the whole cluster.
    pub stack: &'a str,
    /// The image's name, with its tag.
    pub name: &'a str,
    /// Whether the image is stored without its name. A later deployment then assigns the name in its
    /// transaction.
    pub is_staged: bool,
}

/// Stores the image in an archive or layout, and returns its id and the digest that it has in the archive.
pub async fn load_as(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    path: &Path,
    destination: ImageDestination<'_>,
) -> Result<(Vec<u8>, Digest), ClientError> {
    let layout = ImageLayout::open(path).map_err(layout_error)?;
    let image = find_as(&layout, destination.name)?;
    let digest = image.root.digest;
    Ok((
        upload(frontend, connection, &Arc::new(layout), image, destination).await?,
        digest,
    ))
}

/// Stores a packed image in the cluster and returns its id.
pub async fn store(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    packed: &PackedImage,
    destination: ImageDestination<'_>,
) -> Result<Vec<u8>, ClientError> {
    let file = NamedTempFile::new().and_then(|mut file| file.write_all(&packed.archive).map(|()| file));
    let file = file.or_error(Code::Unwritable, "temporary file", "free disk space in $TMPDIR")?;
    Ok(load_as(frontend, connection, file.path(), destination).await?.0)
}

/// Finds the image with this name in an OCI layout. If the layout has only one image, returns that image
/// whatever its name.
pub fn find_as(layout: &ImageLayout, name: &str) -> Result<ImageInLayout, ClientError> {
    let found = layout.find(Some(name)).or_else(|error| match error.kind {
        ImageLayoutErrorKind::AmbiguousImage { .. } => layout.find(None),
        _ => Err(error),
    });
    found.map_err(layout_error)
}

/// Stores one image, and returns its id. Reports if the name referred to other content before.
pub async fn upload(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    layout: &Arc<ImageLayout>,
    image: ImageInLayout,
    destination: ImageDestination<'_>,
) -> Result<Vec<u8>, ClientError> {
    let ImageDestination {
        stack,
        name,
        is_staged,
    } = destination;
    for architecture in &image.absent_architectures {
        let absent = platform::linux(architecture);
        frontend.info(&format!(
            "image {name}: skipping {absent}, whose content is not in {}",
            layout.name()
        ));
    }
    let previous = find_stored(connection, stack, name).await?;
    let digest = image.root.digest;
    let id = create_image(frontend, connection, layout, Arc::new(image), destination).await?;
    let previous = previous.filter(|_| !is_staged);
    if let Some(message) = previous.and_then(|previous| describe_move(&previous, digest.as_bytes())) {
        frontend.info(&message);
    }
    Ok(id)
}

/// Returns whether the manager has the blobs of a stored single-platform image. A cluster that was restored from a backup
/// lists its images, but has none of their blobs.
pub(crate) async fn has_blobs(connection: &mut ApiConnection, image: &Image) -> bool {
    let documents = [
        (&image.manifest_digest, image.manifest_size),
        (&image.config_digest, image.config_size),
    ];
    let layers = image.layers.iter().map(|layer| (&layer.digest, layer.size));
    let header = |(digest, size): (&Vec<u8>, u64)| BlobHeader {
        digest: digest.clone(),
        size,
    };
    let headers: Vec<BlobHeader> = documents.into_iter().chain(layers).map(header).collect();
    for header in headers {
        let probe =
            async |control: Control| Ok::<_, Status>(Response::new(has_blob(control, header.clone()).await));
        let found = connection.call(
            RequestSideEffect::Read,
            RequestTimeouts::BLOBS,
            &image.name,
            &probe,
        );
        if !Box::pin(found).await.unwrap_or(false) {
            return false;
        }
    }
    true
}

/// Returns whether the manager has a blob. Only then does an upload without data succeed. If it fails for another reason,
/// the upload that follows reports that.
async fn has_blob(mut control: Control, header: BlobHeader) -> bool {
    let request = PushBlobRequest {
        message: Some(Message::Header(header)),
    };
    control.push_blob(tokio_stream::iter([request])).await.is_ok()
}

/// Uploads the blobs of an image, and then creates it.
async fn create_image(
    frontend: &mut dyn Frontend,
    connection: &mut ApiConnection,
    layout: &Arc<ImageLayout>,
    image: Arc<ImageInLayout>,
    destination: ImageDestination<'_>,
) -> Result<Vec<u8>, ClientError> {
    let ImageDestination {
        stack,
        name,
        is_staged,
    } = destination;
    let progress = RefCell::new(frontend);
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
) -> Result<u64, ClientError> {
    let (sender, layer_check) = oneshot::channel();
    std::thread::spawn(move || sender.send(layout.check_layers(&image)));
    layer_check
        .await
        .expect("the layer check does not panic")
        .map_err(layout_error)
}

/// Uploads an image's blobs concurrently, because a manager takes longer to hash a blob than to receive it.
async fn push(
    control: &Control,
    layout: &ImageLayout,
    image: &ImageInLayout,
    progress: &RefCell<&mut dyn Frontend>,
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
    progress: &RefCell<&mut dyn Frontend>,
) -> Result<(), Status> {
    let short: String = blob.digest.hex().chars().take(12).collect();
    let size = text::bytes(blob.size);
    let header = BlobHeader {
        digest: blob.digest.as_bytes().to_vec(),
        size: blob.size,
    };
    // The manager also ends the upload of a blob that it has, but megabytes are on their way by then.
    if has_blob(control.clone(), header.clone()).await {
        progress
            .borrow_mut()
            .progress(&short, &format!("{size}, already exists"));
        return Ok(());
    }
    progress.borrow_mut().progress(&short, &format!("sending {size}"));
    let content = layout.blob(blob).map_err(layout_error);
    let content = content.map_err(|error| Status::failed_precondition(error.one_line()))?;
    let messages = std::iter::once(Message::Header(header)).chain(chunks(content).map(Message::Data));
    let messages = messages.map(|message| PushBlobRequest {
        message: Some(message),
    });
    control.push_blob(tokio_stream::iter(messages)).await?;
    progress.borrow_mut().progress(&short, &size);
    Ok(())
}
