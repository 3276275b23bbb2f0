//! The digests of the images and configs that this machine has stored in a cluster.
//!
//! Other users can store other content under the same names. With this record, a later command can sign what was uploaded
//! here without a person's review.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use bulkhead_oci::ImageReference;
use bulkhead_proto::{ClusterId, Digest};
use bulkhead_trust::path;

use super::pin::PinnedTrustMetadata;
use crate::ClientConfig;
use crate::connection::ApiConnection;
use crate::credential::ClientCredential;

/// The extension of the empty file that marks the upload of an image as signed.
const SIGNED_EXTENSION: &str = "signed";

/// The name under which content was uploaded.
#[derive(Debug, Clone, Copy)]
pub enum UploadName<'a> {
    /// An image of `stack`, or of the whole cluster if `stack` is empty.
    Image { stack: &'a str, name: &'a str },
    /// A config.
    Config(&'a str),
    /// Whether a config was created as a template. It is recorded as its [`config_kind_digest`].
    ConfigKind(&'a str),
}

/// Returns the digest that stands for the template flag of a config.
pub fn config_kind_digest(is_template: bool) -> Digest {
    Digest::of(&[u8::from(is_template)])
}

/// The last digest that this machine has uploaded to one cluster under each name.
#[derive(Debug)]
pub struct UploadRecord {
    directory: PathBuf,
}

impl UploadRecord {
    pub(crate) fn of_cluster(config: &Path, cluster: ClusterId) -> Self {
        Self {
            directory: config.join("uploads").join(cluster.to_string()),
        }
    }

    /// Records an upload to the cluster of `connection`. A failure is not reported: the upload has succeeded, and a
    /// signer that misses the record says what to do.
    pub async fn add(
        config: &ClientConfig,
        connection: &mut ApiConnection,
        name: UploadName<'_>,
        digest: Digest,
    ) {
        let cluster = match connection.credential() {
            Some(credential) if !keeps_record(&config.directory, &credential) => None,
            Some(credential) => Some(credential.cluster_id()),
            None => {
                let status = connection.status().await.ok();
                status.and_then(|status| ClusterId::try_from(&status.cluster_id[..]).ok())
            }
        };
        if let Some(cluster) = cluster {
            Self::of_cluster(&config.directory, cluster).store(name, digest);
        }
    }

    pub(crate) fn store(&self, name: UploadName<'_>, digest: Digest) {
        let created = DirBuilder::new()
            .mode(0o700)
            .recursive(true)
            .create(&self.directory);
        if let (Ok(()), Some(file)) = (created, self.file(name)) {
            drop(fs::write(&file, digest.to_string()));
            drop(fs::remove_file(file.with_extension(SIGNED_EXTENSION)));
        }
    }

    /// Returns whether an image was uploaded under the tag with this TUF target path, and no deployment on this machine has
    /// signed that tag or found it signed since.
    pub(crate) fn awaits_signature(&self, tag_path: &str) -> bool {
        let file = self.file_of_key(tag_path);
        file.exists() && !file.with_extension(SIGNED_EXTENSION).exists()
    }

    /// Records that the tag with this TUF target path is signed, until the next upload under that tag.
    pub(crate) fn mark_signed(&self, tag_path: &str) {
        drop(fs::write(
            self.file_of_key(tag_path).with_extension(SIGNED_EXTENSION),
            "",
        ));
    }

    /// Returns whether the last upload under `name` had this digest.
    pub(crate) fn contains(&self, name: UploadName<'_>, digest: Digest) -> bool {
        self.digest_of(name) == Some(digest)
    }

    /// Returns the digest of the last upload under `name`.
    pub(crate) fn digest_of(&self, name: UploadName<'_>) -> Option<Digest> {
        fs::read_to_string(self.file(name)?).ok()?.parse().ok()
    }

    fn file(&self, name: UploadName<'_>) -> Option<PathBuf> {
        let key = match name {
            UploadName::Image { stack, name } => {
                path::image_tag(stack, &name.parse::<ImageReference>().ok()?)
            }
            UploadName::Config(name) => format!("configs/{name}"),
            UploadName::ConfigKind(name) => format!("config-kinds/{name}"),
        };
        Some(self.file_of_key(&key))
    }

    fn file_of_key(&self, key: &str) -> PathBuf {
        self.directory.join(Digest::of(key.as_bytes()).hex())
    }
}

/// Returns whether uploads with `credential` are recorded. A job without a confirmed root cannot sign, and leaves no files behind.
fn keeps_record(config: &Path, credential: &ClientCredential) -> bool {
    credential.context_name().is_some()
        || PinnedTrustMetadata::of_credential(config, credential).is_ok_and(|pin| pin.is_confirmed())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::key_file_of;
    use crate::key::tests::{login, new_key};

    #[test]
    fn upload_with_an_unpinned_credential_is_recorded_once_the_machine_has_a_confirmed_root() {
        let config = tempfile::tempdir().expect("a directory");
        let credential = ClientCredential::in_memory(key_file_of(login(new_key()))).expect("a credential");
        assert!(!keeps_record(config.path(), &credential));
        let pins = config
            .path()
            .join("trust")
            .join(credential.cluster_id().to_string());
        fs::create_dir_all(&pins).expect("created");
        let pin = bulkhead_identity::enrollment::join_token::JoinTrustPin {
            root_digest: Digest::of(b"root"),
            policy_version: 1,
        };
        fs::write(pins.join("expected"), pin.encode()).expect("written");
        assert!(keeps_record(config.path(), &credential));
    }

    #[test]
    fn upload_counts_only_for_its_cluster_its_stack_and_its_name_until_it_is_replaced() {
        let config = tempfile::tempdir().expect("a directory");
        let [record, other_cluster] =
            [1, 2].map(|id| UploadRecord::of_cluster(config.path(), ClusterId::from_bytes([id; 16])));
        let image = |stack: &'static str, name: &'static str| UploadName::Image { stack, name };
        let (old, new) = (Digest::of(b"old"), Digest::of(b"new"));
        record.store(image("shop", "web"), old);
        record.store(image("shop", "web"), new);
        assert!(record.contains(image("shop", "docker.io/library/web:latest"), new));
        assert!(!record.contains(image("shop", "web"), old));
        assert!(!other_cluster.contains(image("shop", "web"), new));
        for other in [
            image("", "web"),
            image("shop", "web:2"),
            UploadName::Config("web"),
        ] {
            assert!(!record.contains(other, new), "{other:?}");
        }
    }

    #[test]
    fn upload_may_move_a_signed_tag_only_once() {
        let config = tempfile::tempdir().expect("a directory");
        let record = UploadRecord::of_cluster(config.path(), ClusterId::from_bytes([1; 16]));
        let name = UploadName::Image {
            stack: "shop",
            name: "web:1",
        };
        let (tag_path, digest) = ("stacks/shop/images/docker.io/library+web/1", Digest::of(b"web"));
        assert!(!record.awaits_signature(tag_path));
        record.store(name, digest);
        assert!(record.awaits_signature(tag_path));
        record.mark_signed(tag_path);
        assert!(!record.awaits_signature(tag_path) && record.contains(name, digest));
        record.store(name, digest);
        assert!(
            record.awaits_signature(tag_path),
            "the user rolls back on purpose"
        );
    }
}
