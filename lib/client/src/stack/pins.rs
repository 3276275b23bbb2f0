//! The lock file of a stack, which pins each image name to a digest. A deployment that reads it does not follow a moved tag.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use bulkhead_compose::LocalFileError;
use bulkhead_proto::wire::Image;
use bulkhead_proto::{Digest, stack_name};
use serde::Serialize;
use tempfile::NamedTempFile;

use super::{LoadedStack, PlanOptions};
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code, ResultExt as _};
use crate::input::parent_directory;
use crate::{Client, Frontend, image};

const MAX_LOCK_FILE_BYTES: usize = 1 << 20;
const LOCK_FILE_HINT: &str = "correct the lock file, or delete it and run 'bulkhead stack pin'";

/// The result of [`Client::pin`].
#[derive(Debug, Clone, Serialize)]
pub struct PinnedImages {
    /// The path of the lock file.
    pub file: String,
    /// The digest of each of the stack's images as `sha256:HEX`, by the image's name.
    pub images: BTreeMap<String, String>,
}

impl Client {
    /// Writes the digests that the stack's image names have now to its lock file. Keeps the entries of other names,
    /// which other profiles or override files may use. Changes nothing in the cluster.
    ///
    /// # Errors
    /// Fails if the stack is invalid, or if neither the cluster nor a registry has one of its images.
    pub async fn pin(
        &mut self,
        stack: &LoadedStack,
        frontend: &mut dyn Frontend,
    ) -> Result<PinnedImages, ClientError> {
        stack.validate(frontend)?;
        let (path, mut entries) = (stack.lock_file(), stack.read_pins()?);
        let mut images = BTreeMap::new();
        for (name, policy) in stack.images_to_pull(&PlanOptions::default()) {
            if name.contains('@') {
                continue;
            }
            let found = image::preview(frontend, &mut self.connection, &stack.name, &name, policy);
            let found = Box::pin(found).await?;
            let digest = found
                .identity()
                .and_then(|(_, digest)| <[u8; 32]>::try_from(digest).ok());
            let digest = digest.map(Digest::from_bytes).ok_or_else(|| {
                let reason = "neither the cluster nor its registry has the image";
                let help = "correct the image name, or load the image; the lock file was not changed";
                ClientError::new(Code::UnknownReference, format!("image {name}"), reason, help)
            })?;
            images.insert(name.clone(), digest.to_string());
            entries.insert(name, digest);
        }
        let help = "check the permissions of the stack's directory";
        write_pins(&path, &entries).or_error(Code::Unwritable, path.display(), help)?;
        Ok(PinnedImages {
            file: path.display().to_string(),
            images,
        })
    }
}

impl LoadedStack {
    /// Returns the path of the lock file: that of the main stack file, with the extension `lock`.
    fn lock_file(&self) -> PathBuf {
        Path::new(&self.file).with_extension("lock")
    }

    fn read_pins(&self) -> Result<BTreeMap<String, Digest>, ClientError> {
        let path = self.lock_file();
        let content = match self.application.file_access.read(&path, MAX_LOCK_FILE_BYTES) {
            Err(LocalFileError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(BTreeMap::new());
            }
            content => content.or_error(Code::Unreadable, path.display(), LOCK_FILE_HINT)?,
        };
        parse_pins(&content).or_error(Code::Invalid, path.display(), LOCK_FILE_HINT)
    }

    /// Makes each service whose image the lock file pins use that digest.
    pub(super) async fn apply_pins(&mut self, connection: &mut ApiConnection) -> Result<(), ClientError> {
        // The errors of an invalid stack are reported later, all together.
        if !self.application.errors.is_empty() {
            return Ok(());
        }
        let mut pins = self.read_pins()?;
        let is_used = |name: &String| self.specs.services.iter().any(|spec| spec.image_name == *name);
        pins.retain(|name, _| is_used(name) && !name.contains('@') && !self.is_built(name));
        for (name, digest) in pins {
            // An image that was loaded, or that another stack shares, cannot be pulled by its digest.
            let is_shared = !stack_name::split_image_name(&name).0.is_empty();
            let stored = image::find_stored(connection, &self.name, &name).await?;
            let mut kept = stored
                .filter(|image| (is_shared || !image.pulled) && image.manifest_digest == digest.as_bytes());
            let by_digest = format!("{name}@{digest}");
            if kept.is_none()
                && image::find_stored(connection, &self.name, &by_digest)
                    .await?
                    .is_none()
            {
                let images: Vec<Image> = connection.all().await?;
                kept = images
                    .into_iter()
                    .find(|image| is_superseded_pin(image, &self.name, &name, digest));
                if kept.is_some() {
                    self.superseded_pins.insert(name.clone());
                }
            }
            for spec in self
                .specs
                .services
                .iter_mut()
                .filter(|spec| spec.image_name == name)
            {
                match &kept {
                    Some(image) => spec.image_id.clone_from(&image.id),
                    None => spec.image_name.clone_from(&by_digest),
                }
            }
            if kept.is_some() {
                self.pinned_digests.insert(name, digest);
            }
        }
        Ok(())
    }
}

/// Returns whether `image` has `digest`, and had the name `name` for the services of `stack` until its tag moved.
fn is_superseded_pin(image: &Image, stack: &str, name: &str, digest: Digest) -> bool {
    let is_named = |wanted: &str| image.name == wanted || image.name.strip_suffix(":latest") == Some(wanted);
    image.superseded
        && image.manifest_digest == digest.as_bytes()
        && (is_named(name) || is_named(&stack_name::stored_image_name(stack, name)))
}

/// Parses a lock file: a JSON object that maps image names to digests.
fn parse_pins(content: &[u8]) -> Result<BTreeMap<String, Digest>, String> {
    let entries: BTreeMap<String, String> =
        serde_json::from_slice(content).map_err(|error| error.to_string())?;
    let parse = |(name, digest): (String, String)| match digest.parse::<Digest>() {
        Ok(digest) => Ok((name, digest)),
        Err(error) => Err(error.to_string()),
    };
    entries.into_iter().map(parse).collect()
}

/// Replaces the lock file atomically. A symbolic link in its place is replaced, and not followed.
fn write_pins(path: &Path, pins: &BTreeMap<String, Digest>) -> io::Result<()> {
    let texts = BTreeMap::from_iter(pins.iter().map(|(name, digest)| (name, digest.to_string())));
    let mut file = NamedTempFile::new_in(parent_directory(path))?;
    file.as_file().set_permissions(Permissions::from_mode(0o644))?;
    writeln!(file, "{}", serde_json::to_string_pretty(&texts)?)?;
    file.persist(path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_finds_a_superseded_image_only_with_its_name_stack_and_digest() {
        let pinned = Digest::from_bytes([1; 32]);
        for (name, byte, expected) in [
            ("web:latest", 1, true),
            ("shop//web:latest", 1, true),
            ("blog//web:latest", 1, false),
            ("web:2", 1, false),
            ("web:latest", 2, false),
        ] {
            let image = Image {
                name: name.into(),
                manifest_digest: vec![byte; 32],
                superseded: true,
                ..Image::default()
            };
            assert_eq!(
                is_superseded_pin(&image, "shop", "web", pinned),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn lock_file_round_trips_and_one_with_an_invalid_digest_is_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("compose.lock");
        let pins = BTreeMap::from([("web:1".to_owned(), Digest::of(b"web"))]);
        write_pins(&path, &pins).expect("written");
        assert_eq!(parse_pins(&std::fs::read(&path).expect("readable")), Ok(pins));
        for invalid in ["", "[]", r#"{"web:1": "latest"}"#] {
            assert!(parse_pins(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }
}
