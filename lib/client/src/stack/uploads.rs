//! Uploads the local files of services. The files of one service form an image that is named after its content.

use std::sync::Arc;

use bulkhead_oci::layout::{ImageInLayout, ImageLayout};
use bulkhead_proto::stack_name::stored_image_name;
use bulkhead_proto::wire::Image;
use tokio::task::spawn_blocking;

use super::{LoadedStack, StagedImage};
use crate::Frontend;
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code, ResultExt as _};
use crate::image::{self, FilesImage};

/// The local files of a service.
pub(super) struct PendingFileUpload {
    /// The service's index in the stack's list of services.
    pub(super) service: usize,
    pub(super) name: String,
    pub(super) image: FilesImage,
}

impl LoadedStack {
    /// Looks up the image that holds each service's local files, and adds it to the service's spec. If the
    /// cluster does not have that image yet, records it as a pending upload.
    pub(super) async fn find_uploads(&mut self, connection: &mut ApiConnection) -> Result<(), ClientError> {
        for (service, layer) in std::mem::take(&mut self.layers).into_iter().enumerate() {
            // A layer that cannot be built is a problem of the stack, which is reported with the others.
            let Ok(Some(layer)) = layer else { continue };
            let image = on_temporary_files(move || FilesImage::new(layer)).await?;
            self.files_digests.insert(service, image.manifest);
            let spec = &mut self.specs.services[service];
            let digest: String = image.manifest.hex().chars().take(12).collect();
            let name = format!("{}-files:{digest}", spec.name.replace('_', "/"));
            match connection
                .get::<Image>(&stored_image_name(&self.name, &name))
                .await
            {
                Ok(stored) => {
                    spec.files_id.clone_from(&stored.id);
                    self.stored_uploads
                        .push((stored, PendingFileUpload { service, name, image }));
                }
                Err(error) if error.code() != Code::NotFound => return Err(error),
                Err(_) => self
                    .missing_uploads
                    .push(PendingFileUpload { service, name, image }),
            }
        }
        Ok(())
    }

    /// Uploads the local files that the cluster does not have yet as unnamed images, and adds each image to
    /// its service's spec.
    pub(super) async fn stage_uploads(
        &mut self,
        frontend: &mut dyn Frontend,
        connection: &mut ApiConnection,
    ) -> Result<(), ClientError> {
        for (stored, upload) in std::mem::take(&mut self.stored_uploads) {
            if !image::has_blobs(connection, &stored).await {
                self.missing_uploads.push(upload);
            }
        }
        for upload in std::mem::take(&mut self.missing_uploads) {
            let local_digest = Some(upload.image.manifest);
            let (layout, files) = open_layout(upload.image, &upload.name).await?;
            let destination = self.staged_image(&upload.name);
            let id = image::upload(frontend, connection, &Arc::new(layout), files, destination).await?;
            self.specs.services[upload.service].files_id.clone_from(&id);
            self.staged_images
                .insert(upload.name, StagedImage { id, local_digest });
        }
        Ok(())
    }
}

async fn open_layout(files: FilesImage, name: &str) -> Result<(ImageLayout, ImageInLayout), ClientError> {
    let archive = on_temporary_files(move || files.into_archive()).await?;
    let layout = ImageLayout::from_archive(name.to_owned(), archive).map_err(image::layout_error)?;
    let found = image::find_as(&layout, name)?;
    Ok((layout, found))
}

/// Runs `work` on another thread, because it can take seconds.
pub(super) async fn on_temporary_files<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, ClientError> {
    let subject = "temporary file";
    let done = spawn_blocking(work)
        .await
        .or_error(Code::Internal, subject, "try again")?;
    done.or_error(Code::Unwritable, subject, "free disk space in $TMPDIR")
}
