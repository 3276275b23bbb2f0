//! Builds single-layer OCI images. The output is reproducible.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek as _};

use bulkhead_compose::value::file::owned_by_root;
use bulkhead_oci::layout::{SingleLayerImage, blob_path};
use bulkhead_oci::{TarContent, write_tar, write_tar_entries};
use bulkhead_proto::Digest;
use bulkhead_trust::TargetHasher;
use serde_json::json;
use tempfile::SpooledTempFile;

use crate::error::{ClientError, Code};

/// The architecture of an image that contains only a service's files. Workers of every architecture use such an image,
/// and its digest must not depend on the machine that deploys the stack.
const FILES_ARCHITECTURE: &str = "any";

/// An image in memory: a tar of an OCI layout, and its manifest digest.
#[derive(Debug)]
pub struct PackedImage {
    /// The layout as a tar.
    pub archive: Vec<u8>,
    /// Digest of the manifest.
    pub manifest: Digest,
}

/// An image without an entry point, whose only layer holds the files of a service. It may be too large for memory.
pub(crate) struct FilesImage {
    /// Digest of the manifest.
    pub(crate) manifest: Digest,
    documents: SingleLayerImage<'static>,
    layer: SpooledTempFile,
    layer_digest: Digest,
    layer_size: u64,
}

impl FilesImage {
    /// Hashes a layer that is positioned at its start.
    pub(crate) fn new(mut layer: SpooledTempFile) -> io::Result<Self> {
        let mut hasher = TargetHasher::default();
        io::copy(&mut layer, &mut hasher)?;
        let hashed = hasher.target();
        let documents =
            SingleLayerImage::without_layer(hashed.digest, hashed.size, FILES_ARCHITECTURE, &json!({}));
        Ok(Self {
            manifest: documents.digest(),
            documents,
            layer,
            layer_digest: hashed.digest,
            layer_size: hashed.size,
        })
    }

    /// Writes the image's layout as a tar to a temporary file that has no name.
    pub(crate) fn into_archive(mut self) -> io::Result<File> {
        self.layer.rewind()?;
        let [documents @ .., _] = self.documents.layout_files(None);
        let mut files: Vec<(String, u64, Box<dyn Read>)> = Vec::new();
        for (path, content) in documents {
            files.push((
                path,
                content.len() as u64,
                Box::new(io::Cursor::new(content.into_owned())),
            ));
        }
        files.push((
            blob_path(self.layer_digest),
            self.layer_size,
            Box::new(self.layer),
        ));
        let entries = files.into_iter().map(|(path, size, content)| {
            Ok((path, TarContent::File(content.take(size)), owned_by_root(0o644)))
        });
        let output = BufWriter::new(tempfile::tempfile()?);
        let mut archive = write_tar_entries(output, entries)?.into_inner()?;
        archive.rewind()?;
        Ok(archive)
    }
}

/// Builds a single-layer image with the runtime configuration `run`.
pub fn single_layer_image(
    layer: &[u8],
    architecture: &str,
    run: &serde_json::Value,
    reference: Option<&str>,
) -> Result<PackedImage, ClientError> {
    let image = SingleLayerImage::new(layer, architecture, run);
    let files = image.layout_files(reference);
    let files = files
        .iter()
        .map(|(path, content)| (path.as_str(), Some(&**content), owned_by_root(0o644)));
    Ok(PackedImage {
        archive: write_tar(files).map_err(archive_error)?,
        manifest: image.digest(),
    })
}

/// Returns the error for a file that a tar archive cannot hold.
pub fn archive_error(e: std::io::Error) -> ClientError {
    let help = "give the binary a shorter, simpler name";
    ClientError::new(Code::BadField, "archive", e.to_string(), help)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// A different digest would replace the tasks of every service with files.
    #[test]
    fn files_image_equals_the_image_that_is_built_in_memory() {
        let content = [7; 2_048];
        let mut layer = SpooledTempFile::new(1_024);
        layer.write_all(&content).expect("write the layer");
        layer.rewind().expect("rewind the layer");
        let image = FilesImage::new(layer).expect("hash the layer");
        let expected = single_layer_image(&content, FILES_ARCHITECTURE, &json!({}), None).expect("an image");
        assert_eq!(image.manifest, expected.manifest);
        let (mut file, mut archive) = (image.into_archive().expect("an archive"), Vec::new());
        file.read_to_end(&mut archive).expect("read the archive");
        assert_eq!(archive, expected.archive);
    }
}
