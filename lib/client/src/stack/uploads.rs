//! Uploads the local files of services. The files of one service form an image that is named after its content.

use bulkhead_proto::stack_name::stored_image_name;
use bulkhead_proto::wire::Image;

use super::{LoadedStack, StagedImage};
use crate::Frontend;
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code};
use crate::image::{self, PackedImage};

/// The local files of a service, which the cluster does not have yet.
pub(super) struct PendingFileUpload {
    /// The service's index in the stack's list of services.
    pub(super) service: usize,
    pub(super) name: String,
    pub(super) image: PackedImage,
}

impl LoadedStack {
    /// Looks up the image that holds each service's local files, and adds it to the service's spec. If the
    /// cluster does not have that image yet, records it as a pending upload.
    pub(super) async fn find_uploads(&mut self, connection: &mut ApiConnection) -> Result<(), ClientError> {
        for (service, layer) in std::mem::take(&mut self.layers).into_iter().enumerate() {
            // A layer that cannot be built is a problem of the stack, which is reported with the others.
            let Ok(Some(layer)) = layer else { continue };
            let image = image::pack_layer(&layer)?;
            self.files_digests.insert(service, image.manifest);
            let spec = &mut self.specs.services[service];
            let digest: String = image.manifest.hex().chars().take(12).collect();
            let name = format!("{}-files:{digest}", spec.name.replace('_', "/"));
            match connection
                .get::<Image>(&stored_image_name(&self.name, &name))
                .await
            {
                Ok(stored) => spec.files_id = stored.id,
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
        for upload in std::mem::take(&mut self.missing_uploads) {
            let id = image::store(
                frontend,
                connection,
                &upload.image,
                self.staged_image(&upload.name),
            )
            .await?;
            self.specs.services[upload.service].files_id.clone_from(&id);
            let local_digest = Some(upload.image.manifest);
            self.staged_images
                .insert(upload.name, StagedImage { id, local_digest });
        }
        Ok(())
    }
}
