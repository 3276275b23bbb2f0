//! Signs OS images, and verifies their signatures for a provider.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bulkhead_os_builder::OsImageDirectory;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::{Group, OsImage};
use bulkhead_trust::{
    AdmissionDenial, MetadataFiles, MetadataFreshness, SignedContent, Target, TrustLevel, TrustedRepository,
    check_os_image,
};

use super::SigningSession;
use super::pin::PinnedTrustMetadata;
use super::remote::RemoteTufRepository;
use crate::app::CliInvocation;
use crate::client::connection::ApiConnection;
use crate::client::credential::ClientCredential;
use crate::error::{CliError, Code};
use crate::output::text;

/// Verifies that a provider may boot `image`. `None` stands for a template without an image, which only the trust level
/// `pinned` allows.
///
/// The metadata must descend from the root that is pinned under the directory `config`, and must not be older than the
/// metadata that was verified there before. A manager therefore cannot lower the level or take back a revocation.
pub(crate) async fn verify_os_image(
    credential: Arc<ClientCredential>,
    config: &Path,
    image: Option<&OsImageDirectory>,
) -> Result<(), CliError> {
    let mut remote = open_pinned(credential, config).await?;
    let content = image.map(content_of).transpose()?;
    let freshness = MetadataFreshness::WithinGrace(text::now_ms());
    let check = |repository: &mut TrustedRepository, files: &MetadataFiles| {
        let (descriptor, disk) = match &content {
            Some((descriptor, disk)) => (Some(descriptor), disk.as_ref()),
            None => (None, None),
        };
        match check_os_image(repository, files, descriptor, disk, freshness) {
            // `read` fetches a role that is missing.
            Err(AdmissionDenial::Metadata(error)) => Err(error),
            decision => Ok(decision),
        }
    };
    let decision = Box::pin(remote.read(check)).await?;
    remote.store_verified_files()?;
    decision.map_err(denial_error)
}

/// Pins the current trust metadata under the directory `config`. A provider calls this periodically, so that it learns the
/// key holders' root soon after `trust init`, and not only when it next creates a machine.
pub(crate) async fn pin_trust_metadata(
    credential: Arc<ClientCredential>,
    config: &Path,
) -> Result<(), CliError> {
    open_pinned(credential, config).await?.store_verified_files()
}

async fn open_pinned(
    credential: Arc<ClientCredential>,
    config: &Path,
) -> Result<RemoteTufRepository, CliError> {
    let pin = PinnedTrustMetadata::of_provider(config, &credential)?;
    let connection = ApiConnection::with_credential(credential)?;
    let remote = Box::pin(RemoteTufRepository::open_with(connection, pin)).await;
    remote.map_err(|error| {
        if error.code() != Code::UnverifiedMetadata {
            return error;
        }
        // The usual hint names the pin of a user.
        let help = format!(
            "after a restore from a backup, run 'bulkhead trust renew'; after a 'trust reset' that an administrator \
             confirms, delete {} on the provider's host; otherwise a manager may be compromised",
            config.join("trust").display()
        );
        CliError::new(error.code(), error.subject(), error.reason(), help)
    })
}

/// Opens the OS image in `directory`, and verifies its files against its descriptor.
pub(crate) fn open(directory: &Path) -> Result<OsImageDirectory, CliError> {
    OsImageDirectory::open(directory)
        .map_err(|error| CliError::new(error.code(), "OS image", error_chain(&error), error.hint()))
}

/// Signs the OS images that are not signed yet. Does nothing at the trust level `pinned`, where the managers sign them.
pub(crate) async fn sign_os_images(
    app: &mut CliInvocation<'_>,
    session: &mut SigningSession,
    images: &[&OsImageDirectory],
) -> Result<(), CliError> {
    if session.policy().level == TrustLevel::Pinned {
        return Ok(());
    }
    let mut targets = Vec::new();
    for image in images {
        let (descriptor, disk) = content_of(image)?;
        for content in [descriptor].into_iter().chain(disk) {
            content
                .check_not_revoked(session.policy())
                .map_err(denial_error)?;
            targets.push(os_target(content, "verified on this machine"));
        }
    }
    session.sign_targets(app, "", &targets).await
}

/// Returns the groups, or none if the user may not read them.
pub(crate) async fn readable_groups(connection: &mut ApiConnection) -> Result<Vec<Group>, CliError> {
    match connection.all().await {
        Err(error) if error.code() == Code::Denied => Ok(Vec::new()),
        groups => groups,
    }
}

/// Returns the image of a group's current template.
pub(crate) fn image_of(group: &Group) -> Option<&OsImage> {
    group.spec.as_ref()?.template.as_ref()?.image.as_ref()
}

/// Returns the TUF targets of the images from which the groups create machines. `origin` is the note for the signing prompt.
pub(crate) async fn group_targets(
    connection: &mut ApiConnection,
    origin: &str,
) -> Result<Vec<(String, Target, String)>, CliError> {
    let (mut targets, mut paths) = (Vec::new(), BTreeSet::new());
    for image in readable_groups(connection).await?.iter().filter_map(image_of) {
        let content = SignedContent::of_os_image(image).map_err(denial_error)?;
        if paths.insert(content.path.clone()) {
            targets.push(os_target(content, origin));
        }
    }
    Ok(targets)
}

fn os_target(content: SignedContent, origin: &str) -> (String, Target, String) {
    (content.path, Target::of_digest(content.digest), origin.to_owned())
}

/// Returns the signed content of an image's descriptor, and of its disk if it has one.
fn content_of(image: &OsImageDirectory) -> Result<(SignedContent, Option<SignedContent>), CliError> {
    let named = OsImage {
        name: image.name().to_owned(),
        digest: image.digest().as_bytes().to_vec(),
    };
    let descriptor = SignedContent::of_os_image(&named).map_err(denial_error)?;
    let disk = image.disk_digest().map(|digest| descriptor.os_disk(digest));
    Ok((descriptor, disk))
}

fn denial_error(denial: AdmissionDenial) -> CliError {
    CliError::new(Code::OsImageDenied, "OS image", denial.to_string(), denial.hint())
}
