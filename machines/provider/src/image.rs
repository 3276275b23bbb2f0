//! Private copies of OS images, whose bytes cannot change between their verification and their use.

use std::error::Error;
use std::path::Path;

use bulkhead_os_builder::OsImageDirectory;

use crate::ProviderError;

/// Returns the image of a driver that has no default image.
pub(crate) fn require(image: Option<&OsImageDirectory>) -> Result<&OsImageDirectory, ProviderError> {
    let reason = "the group has none; set `image` to the output of `bulkhead os build`";
    image.ok_or_else(|| ProviderError::UnusableImage(reason.to_owned()))
}

/// Copies an image to `target`, and checks that the copy has the digests that the caller has verified.
pub(crate) fn copy_verified(
    image: &OsImageDirectory,
    target: &Path,
) -> Result<OsImageDirectory, ProviderError> {
    image.copy_to(target).map_err(|error| {
        let cause = error
            .source()
            .map(|cause| format!(": {cause}"))
            .unwrap_or_default();
        ProviderError::UnusableImage(format!("{error}{cause}"))
    })
}
