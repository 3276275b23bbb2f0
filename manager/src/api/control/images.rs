//! Images. An image's content never changes, so all replicas of a spec run the same code. Storing other content under
//! an existing name creates a new image, and marks the old one as superseded.

pub(crate) mod admission;
pub(crate) mod definitions;
pub(crate) mod pull;
pub(crate) mod registries;
pub(crate) mod trust;

use bulkhead_oci::image::InvalidImageError as Invalid;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::selector::{self, NameError};
use bulkhead_proto::wire::{ChangeResponse, CreateImageRequest, Image, ImageSignature};
use bulkhead_proto::{Code, Digest, stack_name};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::PlannedTransaction;
use super::object::{StateObject, untagged};
use super::{ControlService, check, ids};
use crate::auth::authz::Principal;
use crate::images::{self, ImageError, ImageRegistry};
use crate::stack_limits::disk;
use crate::status_error::error_status;

/// Checks that a name of the form `NAME@DIGEST` has the `digest` of its image.
pub(super) fn check_digest_in_name(name: &str, digest: &[u8]) -> Result<(), Status> {
    let is_same = |named: &str| {
        named
            .parse::<Digest>()
            .is_ok_and(|named| digest == named.as_bytes())
    };
    if name.split_once('@').is_none_or(|(_, named)| is_same(named)) {
        return Ok(());
    }
    Err(Code::BadField.to_status(
        format!("image '{name}' does not have the digest in its name"),
        "store the image under a tag instead; if the cluster already has it, remove it with `bulkhead image rm`",
    ))
}

/// Checks that the image with this digest may be stored under `name`. A pull must not accidentally replace an
/// image that was loaded from an archive, because anyone may own the registry repository of the same name.
pub(super) fn check_name(
    state: &State,
    name: &str,
    digest: Digest,
    origin: ImageOrigin,
) -> Result<(), Status> {
    check_digest_in_name(name, digest.as_bytes())?;
    let Some(current) = state.named::<Image>(name) else {
        return if selector::is_id(untagged(Image::KIND, name)) {
            Err(check::bad_name(&NameError::Id(name.to_owned())))
        } else {
            Ok(())
        };
    };
    if origin != ImageOrigin::Pulled || current.pulled || current.manifest_digest == digest.as_bytes() {
        return Ok(());
    }
    let loaded = images::parse_digest(&current.manifest_digest)?;
    let pull_arguments = match stack_name::split_image_name(name) {
        ("", reference) => reference.to_owned(),
        (stack, reference) => format!("--stack {stack} {reference}"),
    };
    Err(error_status(
        Code::NameTaken,
        tonic::Code::AlreadyExists,
        format!("image '{name}' was loaded as {loaded}, and its registry has different content ({digest})"),
        format!(
            "replace it with `bulkhead image pull --force {pull_arguments}`, or keep it with the pull policy 'missing'"
        ),
    ))
}

/// Plans to store `image` under its name. An image that already has this content and name is reused, so that the
/// services that are pinned to it are not restarted. Storing an image again restarts its retention period.
fn plan_store(
    state: &State,
    image: &Image,
    origin: ImageOrigin,
    naming: ImageTagTiming,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    check_name(
        state,
        &image.name,
        images::parse_digest(&image.manifest_digest)?,
        origin,
    )?;
    let current = state.named::<Image>(&image.name);
    let is_same = |stored: &&Image| {
        let has_platform = |wanted: &Image| stored.for_architecture(&wanted.architecture).is_some();
        (&stored.name, &stored.manifest_digest) == (&image.name, &image.manifest_digest)
            && image.platform_images().iter().all(has_platform)
    };
    let reused = current
        .filter(is_same)
        .or_else(|| state.all::<Image>().find(is_same));
    let mut new = Image {
        superseded: false,
        unused_since: 0,
        shared_with: current
            .map(|current| current.shared_with.clone())
            .unwrap_or_default(),
        ..reused.unwrap_or(image).clone()
    };
    if !image.signatures.is_empty() {
        new.signatures.clone_from(&image.signatures);
    }
    (new.pulled, new.pulled_at) = match origin {
        ImageOrigin::Loaded => (false, 0),
        ImageOrigin::Pulled => (current.is_none_or(|current| current.pulled), now_ms),
        ImageOrigin::ForcePulled => (true, now_ms),
    };
    let mut plan = PlannedTransaction::about(&new.id);
    let has_name = current.is_some_and(|current| current.id == new.id);
    if naming == ImageTagTiming::Staged && !has_name {
        new.superseded = true;
        new.shared_with = reused
            .map(|reused| reused.shared_with.clone())
            .unwrap_or_default();
    } else if let Some(old) = current.filter(|_| !has_name) {
        plan = plan.unless_changed(old).replace(Image {
            superseded: true,
            unused_since: 0,
            ..old.clone()
        });
    }
    Ok(match reused {
        Some(reused) if *reused == new => plan,
        Some(reused) => plan.unless_changed(reused).replace(new),
        None => plan.create(new),
    })
}

/// Plans to move an image's tag to it, if the image was uploaded for a deployment without its tag.
pub(super) fn plan_naming(state: &State, staged: &Image, now_ms: i64) -> Result<PlannedTransaction, Status> {
    let origin = if staged.pulled {
        ImageOrigin::Pulled
    } else {
        ImageOrigin::Loaded
    };
    plan_store(state, staged, origin, ImageTagTiming::Immediate, now_ms)
}

/// The point at which a newly stored image gets its tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ImageTagTiming {
    Immediate,
    /// The image is stored without its tag, and gets the tag in the transaction that deploys its stack.
    Staged,
}

/// Returns the architectures to read from an image's OCI index. They include those that the cluster already
/// stores for the same index, because an archive may contain only some platforms.
fn architectures(state: &State, name: &str, request: &CreateImageRequest) -> Vec<String> {
    let is_same_index = |stored: &&Image| stored.manifest_digest == request.manifest_digest;
    let stored = state.named::<Image>(name).filter(is_same_index);
    let mut architectures = request.architectures.clone();
    if let Some(stored) = stored.filter(|_| !architectures.is_empty()) {
        architectures.extend(stored.manifests.iter().map(|image| image.architecture.clone()));
    }
    architectures
}

/// Converts an image error to a gRPC status for the client.
pub(super) fn image_error_status(image: impl std::fmt::Display, error: ImageError) -> Status {
    let why = format!("image {image}: {error}");
    let (code, hint) = match error {
        ImageError::Blob(error) => return error.into(),
        ImageError::Invalid(Invalid::TooLarge { .. } | Invalid::LayerTooLarge { .. }) => {
            return check::over_limit("image", &why);
        }
        ImageError::Invalid(Invalid::Size { .. }) => {
            (Code::CorruptBlob, "rebuild the image and push it again")
        }
        ImageError::Invalid(Invalid::Malformed { .. } | Invalid::Unsupported(_)) => (
            Code::UnsupportedImage,
            "convert it to an OCI image for linux with `skopeo copy … oci:DIR:NAME`",
        ),
    };
    error_status(code, tonic::Code::InvalidArgument, why, hint)
}

/// The source of a new image, which decides how long the managers keep it while it is unused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageOrigin {
    /// The image was pulled from the registry that its name refers to.
    Pulled,
    /// Like [`ImageOrigin::Pulled`], but the image may replace one that was loaded from an archive.
    ForcePulled,
    /// The image was uploaded by a client, so the cluster cannot pull it again by its name.
    Loaded,
}

/// Checks that the caller may store images for `stack`, and returns the name under which the cluster stores
/// that stack's image `name`.
pub(super) fn stored_name(caller: &Principal, stack: &str, name: &str) -> Result<String, Status> {
    if !stack.is_empty() {
        selector::validate_name(stack).map_err(|error| check::bad_name(&error))?;
    }
    caller.access.require(Permission::Deploy, stack)?;
    Ok(stack_name::stored_image_name(stack, &check::image_name(name)?))
}

impl ControlService {
    /// Returns the caller's view of the blob store, which hides the blobs that belong only to images of other
    /// stacks.
    pub(super) fn blob_store(&self, caller: &Principal) -> ImageRegistry {
        let deploys_to = |stack: &String| caller.access.allows(Permission::Deploy, stack);
        if deploys_to(&String::new()) {
            return self.registry.clone();
        }
        let is_usable = |image: &&Image| {
            image.stack.is_empty() || deploys_to(&image.stack) || image.shared_with.iter().any(deploys_to)
        };
        let state = self.state();
        let mut stacks = caller.access.scopes(Permission::Deploy);
        let upload_limit = stacks.try_fold(0_u64, |sum, stack| {
            Some(sum.saturating_add(disk::limit_of(&state, stack)?))
        });
        self.registry
            .restricted_to(&caller.actor, state.all::<Image>().filter(is_usable))
            .with_upload_limit(upload_limit)
    }

    /// Creates an image from blobs on this manager, after replicating them to a majority of the managers.
    pub(super) async fn add_image(
        &self,
        caller: &Principal,
        request: &CreateImageRequest,
        origin: ImageOrigin,
        signatures: Vec<ImageSignature>,
    ) -> Result<ChangeResponse, Status> {
        let root = images::parse_digest(&request.manifest_digest)?;
        let name = stored_name(caller, &request.stack, &request.name)?;
        let architectures = architectures(&self.state(), &name, request);
        let store = self.blob_store(caller);
        let described = store.describe(root, request.manifest_size, &architectures).await;
        let mut image = described.map_err(|error| image_error_status(root, error))?;
        self.registry
            .replicate(&Vec::from_iter(images::blobs(&image).into_keys()))
            .await?;
        let id = ids::derive(&self.state(), &request.request_id, Image::KIND, "").to_vec();
        for manifest in &mut image.manifests {
            (manifest.id, manifest.name) = (id.clone(), name.clone());
            manifest.stack.clone_from(&request.stack);
        }
        (image.id, image.name, image.stack) = (id, name, request.stack.clone());
        image.signatures = signatures;
        let naming = if request.stage {
            ImageTagTiming::Staged
        } else {
            ImageTagTiming::Immediate
        };
        // A retry that derives another id reuses the stored image.
        let decide = |state: &State| match state.by_id::<Image>(&image.id) {
            Some(created) => Ok(PlannedTransaction::done(created)),
            None => plan_store(state, &image, origin, naming, self.context.now_ms()),
        };
        let decide = |state| std::future::ready(decide(&state));
        self.plan_and_commit(caller, &request.request_id, Image::KIND, decide)
            .await
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Kind, RemoveRequest};
    use bulkhead_raft::RaftMembership;

    use super::super::object::find;
    use super::super::remove::remove;
    use super::super::testing::{apply_plan, assert_error, image, service, state};
    use super::*;

    /// Stores the content `digest` as `web:1` with the id `id`, and returns the image that then has this name.
    fn store(state: &mut State, id: u8, digest: u8, origin: ImageOrigin) -> Result<Image, Status> {
        let image = Image {
            id: vec![id; 16],
            name: "web:1".into(),
            manifest_digest: vec![digest; 32],
            ..Default::default()
        };
        let plan = plan_store(state, &image, origin, ImageTagTiming::Immediate, id.into())?;
        apply_plan(state, &[id; 16], plan);
        Ok(find::<Image>(state, "web:1")?.clone())
    }

    #[test]
    fn loading_a_new_image_under_an_existing_tag_moves_the_tag_and_keeps_the_old_image() {
        for origin in [ImageOrigin::Pulled, ImageOrigin::Loaded] {
            let mut state = state([]);
            store(&mut state, 1, 1, origin).expect("the name is free");
            assert_eq!(
                store(&mut state, 2, 2, origin).expect("the name moves").id,
                [2; 16]
            );
            assert!(state.by_id::<Image>(&[1; 16]).expect("the old image").superseded);
        }
    }

    #[test]
    fn image_uploaded_for_a_deployment_does_not_move_the_tag_until_the_deployment_commits() {
        let mut state = state([image(1, "web:1")]);
        let staged = Image::of(&image(2, "web:1")).expect("an image").clone();
        let plan = plan_store(&state, &staged, ImageOrigin::Loaded, ImageTagTiming::Staged, 0);
        apply_plan(&mut state, &[2; 16], plan.expect("a valid image"));
        assert_eq!(find::<Image>(&state, "web:1").expect("the old image").id, [1; 16]);
        assert!(state.by_id::<Image>(&[2; 16]).is_some());
    }

    #[test]
    fn moving_a_tag_back_to_an_earlier_image_reuses_the_stored_image() {
        let mut state = state([]);
        store(&mut state, 1, 1, ImageOrigin::Pulled).expect("the name is free");
        store(&mut state, 2, 2, ImageOrigin::Pulled).expect("the name moves");
        let image = store(&mut state, 3, 1, ImageOrigin::Pulled).expect("the name moves back");
        assert_eq!((image.id, image.pulled_at), (vec![1; 16], 3));
        assert_eq!(state.all::<Image>().count(), 2);
    }

    #[test]
    fn pull_overwrites_a_manually_loaded_image_only_with_the_force_flag() {
        let mut state = state([image(1, "web:1")]);
        let same = store(&mut state, 2, 1, ImageOrigin::Pulled).expect("the same content");
        assert_eq!((same.id, same.pulled), (vec![1; 16], false));
        let status = store(&mut state, 3, 2, ImageOrigin::Pulled).expect_err("other content");
        assert_error(&status, Code::NameTaken, "was loaded", "image pull --force web:1");
        let forced = store(&mut state, 4, 2, ImageOrigin::ForcePulled).expect("forced");
        assert_eq!((forced.id, forced.pulled), (vec![4; 16], true));
    }

    #[test]
    fn image_garbage_collection_keeps_a_pulled_image_that_was_also_loaded_manually() {
        let mut state = state([]);
        let pulled = store(&mut state, 1, 1, ImageOrigin::Pulled).expect("the name is free");
        apply_plan(
            &mut state,
            &[7; 16],
            PlannedTransaction::edit(&pulled, |image| image.unused_since = 7),
        );
        let image = store(&mut state, 2, 1, ImageOrigin::Loaded).expect("the same content");
        assert_eq!(
            (image.id, image.pulled, image.unused_since),
            (vec![1; 16], false, 0)
        );
    }

    #[test]
    fn image_is_not_stored_under_a_name_with_another_digest() {
        let (own, other) = (Digest::of(b"own"), Digest::of(b"other"));
        for (name, is_stored) in [
            (format!("web@{own}"), true),
            (format!("shop//web:1@{own}"), true),
            (format!("web@{other}"), false),
            (format!("shop//web:1@{other}"), false),
            // A lookup adds this tag.
            (format!("web@{other}:latest"), false),
        ] {
            for origin in [ImageOrigin::Loaded, ImageOrigin::Pulled] {
                let checked = check_name(&state([]), &name, own, origin);
                assert_eq!(checked.is_ok(), is_stored, "{name}");
            }
        }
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
    fn lookup_by_image_id_is_not_shadowed_by_another_image_with_that_id_as_its_name() {
        let id = bulkhead_proto::ImageId::from_bytes([2; 16]);
        let state_with_name = |name: String| state([image(1, &format!("{name}:latest")), image(2, "db:1")]);
        let found =
            find::<Image>(&state_with_name(id.to_string()), &id.to_string()).map(|found| found.name.clone());
        assert_eq!(found.expect("an id"), "db:1");
        let status = find::<Image>(&state_with_name(id.short()), &id.short()).map(|_| ());
        assert_error(&status.expect_err("either"), Code::Ambiguous, "db:1", "whole id");
        let check = |name: String| check_name(&state([]), &name, Digest::of(b""), ImageOrigin::Loaded);
        let status = check(format!("{id}:latest")).expect_err("no name");
        assert_error(&status, Code::BadField, "the format of an id", "add a '-'");
        assert!(check(format!("{id}:1")).is_ok());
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
        let status = remove(&state, &request, &RaftMembership::default(), 0).expect_err("in use");
        assert_error(&status, Code::InUse, "service shop", "");
        let other = image(3, "old:1");
        apply_plan(
            &mut state,
            &[1; 16],
            PlannedTransaction::default().create(Image::of(&other).expect("an image").clone()),
        );
        request.selector = "old:1".into();
        assert!(remove(&state, &request, &RaftMembership::default(), 0).is_ok());
    }
}
