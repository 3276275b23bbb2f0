//! Images. A name is bound to its content once, because a mutable tag could make two replicas of a service
//! differ.

use bulkhead_proto::Code;
use bulkhead_proto::selector::{self, NameError};
use bulkhead_proto::wire::{ChangeResponse, CreateImageRequest, Image};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::{Plan, conflict_error, new_id};
use super::object::{StateObject, untagged};
use super::{Control, check};
use crate::images::{self, ImageError};
use crate::status_error::error_status;

/// Returns the plan for an image that already exists under this id or name, or `None` if the name is free. Storing an
/// image again restarts its retention period, and a loaded image is never again treated as pulled.
pub(super) fn find_existing(
    state: &State,
    request: &CreateImageRequest,
    origin: ImageOrigin,
) -> Result<Option<Plan>, Status> {
    let id = new_id(&request.image_id)?;
    let name = check::image_name(&request.name)?;
    if let Some(created) = state
        .by_id::<Image>(&id)
        .filter(|image| image.was_last_changed_by(&request.request_id))
    {
        return Ok(Some(Plan::done(created)));
    }
    let Some(taken) = state.named::<Image>(&name) else {
        return if selector::is_id(untagged(Image::KIND, &name)) {
            Err(check::bad_name(&NameError::Id(name)))
        } else {
            Ok(None)
        };
    };
    if taken.manifest_digest == request.manifest_digest {
        return Ok(Some(Plan::edit(taken, |image| {
            image.pulled &= origin == ImageOrigin::Pulled;
            image.unused_since = 0;
        })));
    }
    let digest = images::parse_digest(&taken.manifest_digest)?;
    Err(error_status(
        Code::NameTaken,
        tonic::Code::AlreadyExists,
        format!("image '{name}' already exists with different content ({digest})"),
        format!(
            "use another tag for the new content, or remove the old image with `bulkhead image rm {name}`"
        ),
    ))
}

/// Converts an image error to a gRPC status for the client.
pub(super) fn image_error_status(image: impl std::fmt::Display, error: ImageError) -> Status {
    let why = format!("image {image}: {error}");
    let (code, hint) = match error {
        ImageError::Blob(error) => return error.into(),
        ImageError::TooLarge { .. } => return check::over_limit("image", &why),
        ImageError::Size { .. } => (Code::CorruptBlob, "rebuild the image and push it again"),
        ImageError::Malformed { .. } | ImageError::Unsupported(_) => (
            Code::UnsupportedImage,
            "convert it to an OCI image for linux with `skopeo copy … oci:DIR:NAME`",
        ),
    };
    error_status(code, tonic::Code::InvalidArgument, why, hint)
}

/// The source of a new image, which decides how long the managers keep it while it is unused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageOrigin {
    /// The image's name refers to the registry that it was pulled from.
    Pulled,
    /// The cluster cannot obtain the image again by its name.
    Loaded,
}

impl Control {
    /// Creates an image from blobs on this manager, after replicating them to a majority of the managers.
    pub(super) async fn add_image(
        &self,
        actor: &str,
        request: &CreateImageRequest,
        origin: ImageOrigin,
    ) -> Result<ChangeResponse, Status> {
        let manifest = images::parse_digest(&request.manifest_digest)?;
        // Check for a name conflict before replicating anything.
        let described = match find_existing(&self.state(), request, origin)? {
            Some(_) => None,
            None => {
                let described = self.registry.describe(manifest, request.manifest_size).await;
                let mut image = described.map_err(|error| image_error_status(manifest, error))?;
                let blobs = Vec::from_iter(images::blobs(&image).into_keys());
                self.registry.replicate(&blobs).await?;
                image.id = new_id(&request.image_id)?.to_vec();
                image.name = check::image_name(&request.name)?;
                image.pulled = origin == ImageOrigin::Pulled;
                Some(image)
            }
        };
        let decide = |state: &State| match (find_existing(state, request, origin)?, &described) {
            (Some(existing), _) => Ok(existing),
            (None, Some(image)) => Ok(Plan::about(&image.id).create(image.clone())),
            (None, None) => Err(conflict_error("the image")),
        };
        let decide = |state| std::future::ready(decide(&state));
        self.plan_and_commit(actor, &request.request_id, Image::KIND, decide)
            .await
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Kind, RemoveRequest};
    use bulkhead_raft::Members;

    use super::super::object::find;
    use super::super::remove::remove;
    use super::super::testing::{apply_plan, assert_error, image, service, state};
    use super::*;

    fn request(name: &str, digest: u8) -> CreateImageRequest {
        CreateImageRequest {
            request_id: vec![5; 16],
            image_id: vec![9; 16],
            name: name.into(),
            manifest_digest: vec![digest; 32],
            manifest_size: 3,
        }
    }

    #[test]
    fn image_name_cannot_be_reused_for_different_content() {
        let state = state([image(1, "web:1")]);
        assert!(
            find_existing(&state, &request("web:2", 1), ImageOrigin::Loaded)
                .expect("free")
                .is_none()
        );
        assert!(
            find_existing(&state, &request("web", 1), ImageOrigin::Loaded)
                .expect("free")
                .is_none(),
            "latest is another tag"
        );
        let same = find_existing(&state, &request("web:1", 1), ImageOrigin::Loaded).expect("the same again");
        assert!(matches!(same, Some(Plan { id, changes, .. }) if id == [1; 16] && changes.is_empty()));
        let status =
            find_existing(&state, &request("web:1", 2), ImageOrigin::Loaded).expect_err("other content");
        assert_error(&status, Code::NameTaken, "different content", "image rm web:1");
    }

    #[test]
    fn loading_a_pulled_image_protects_it_from_the_retention_of_pulled_images() {
        let mut state = state([image(1, "web:1")]);
        let loaded = state.named::<Image>("web:1").expect("the image").clone();
        apply_plan(
            &mut state,
            &[1; 16],
            Plan::edit(&loaded, |image| (image.pulled, image.unused_since) = (true, 7)),
        );
        let plan =
            find_existing(&state, &request("web:1", 1), ImageOrigin::Loaded).expect("the same content");
        apply_plan(&mut state, &[2; 16], plan.expect("the image exists"));
        let image = state.named::<Image>("web:1").expect("the image");
        assert_eq!((image.pulled, image.unused_since), (false, 0));
    }

    #[test]
    fn image_tagged_latest_is_found_by_its_name_alone() {
        let state = state([image(1, "web:latest"), image(2, "db:1")]);
        for (selector, id) in [("web", 1), ("web:latest", 1), ("db:1", 2)] {
            assert_eq!(find::<Image>(&state, selector).expect(selector).id, [id; 16]);
        }
        assert!(find::<Image>(&state, "db").is_err());
    }

    #[test]
    fn image_name_cannot_take_precedence_over_the_id_of_another_image() {
        let id = bulkhead_proto::ImageId::from_bytes([2; 16]);
        let state_with_name = |name: String| state([image(1, &format!("{name}:latest")), image(2, "db:1")]);
        let found =
            find::<Image>(&state_with_name(id.to_string()), &id.to_string()).map(|found| found.name.clone());
        assert_eq!(found.expect("an id"), "db:1");
        let status = find::<Image>(&state_with_name(id.short()), &id.short()).map(|_| ());
        assert_error(&status.expect_err("either"), Code::Ambiguous, "db:1", "whole id");
        let status = find_existing(&state([]), &request(&id.to_string(), 1), ImageOrigin::Loaded)
            .expect_err("no name");
        assert_error(&status, Code::BadField, "the format of an id", "add a '-'");
        assert!(find_existing(&state([]), &request(&format!("{id}:1"), 1), ImageOrigin::Loaded).is_ok());
    }

    #[test]
    fn removing_image_in_use_fails_and_error_names_the_services_that_use_it() {
        let mut state = state([
            image(1, "web:1"),
            service(2, "shop", 1, |spec| spec.image_id = vec![1; 16]),
        ]);
        let mut request = RemoveRequest {
            kind: Kind::Image.into(),
            selector: "web:1".into(),
            ..Default::default()
        };
        let status = remove(&state, &request, &Members::default(), 0).expect_err("in use");
        assert_error(&status, Code::InUse, "service shop", "");
        let other = image(3, "old:1");
        apply_plan(
            &mut state,
            &[1; 16],
            Plan::default().create(Image::of(&other).expect("an image").clone()),
        );
        request.selector = "old:1".into();
        assert!(remove(&state, &request, &Members::default(), 0).is_ok());
    }
}
