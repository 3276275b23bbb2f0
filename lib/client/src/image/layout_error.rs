//! Assigns an error code and a hint to each error from reading an image layout.

use bulkhead_oci::layout::{ImageLayoutError, ImageLayoutErrorKind};

use crate::error::{CHECK_PATH_HINT, ClientError, Code};

/// Converts a layout error to an error with a code and a hint.
pub fn layout_error(error: ImageLayoutError) -> ClientError {
    use ImageLayoutErrorKind as Kind;
    let name_list;
    let (code, hint) = match &error.kind {
        Kind::Open(_) => (Code::Unreadable, CHECK_PATH_HINT),
        Kind::Read { .. } => (Code::Unreadable, "check the disk and the path"),
        Kind::InvalidArchive(_) => (
            Code::NotOciLayout,
            "specify the output of 'docker save', or a directory or tar in OCI layout: skopeo copy … \
                 oci-archive:FILE:NAME",
        ),
        Kind::InvalidLayout(_) | Kind::MissingFile(_) => (
            Code::NotOciLayout,
            "specify a directory or tar in OCI layout: skopeo copy … oci-archive:FILE:NAME",
        ),
        Kind::FileTooLarge { .. } => (Code::CorruptBlob, "recreate the archive"),
        Kind::CorruptBlob(_) | Kind::DiffIdMismatch { .. } => {
            (Code::CorruptBlob, "fetch or build the image again")
        }
        Kind::AmbiguousImage { names, .. } if names.is_empty() => {
            (Code::AmbiguousImage, "export a single image")
        }
        Kind::AmbiguousImage { names, .. } => {
            name_list = format!("one of: {}", names.join(", "));
            (Code::AmbiguousImage, name_list.as_str())
        }
        Kind::InvalidLayer(_) => (
            Code::UnsupportedImage,
            "rebuild the image without the invalid layer entry",
        ),
        Kind::UnsupportedDigest(_) => (Code::UnsupportedImage, "build the image with SHA-256 digests"),
        Kind::UnsupportedManifestType(_) => (
            Code::UnsupportedImage,
            "convert the image to OCI format: skopeo copy … oci:DIR:NAME",
        ),
        Kind::UnsupportedConfigType(_) => (
            Code::UnsupportedImage,
            "load a container image in OCI format; convert it with: skopeo copy … oci:DIR:NAME",
        ),
        Kind::UnsupportedLayerType(_) => (
            Code::UnsupportedImage,
            "use an image whose layers are tar, tar+gzip or tar+zstd",
        ),
        Kind::UnsupportedPlatform(_) | Kind::MissingPlatform => (
            Code::UnsupportedImage,
            "build the image for linux/amd64 or linux/arm64",
        ),
        Kind::MissingDiffIds | Kind::DocumentTooLarge { .. } => {
            (Code::UnsupportedImage, "build the image again")
        }
        Kind::TooManyLayers(_) => (Code::UnsupportedImage, "squash the image"),
        Kind::LayerTooLarge { .. } => (Code::UnsupportedImage, "make the layer smaller"),
    };
    ClientError::new(code, error.location, error.kind.to_string(), hint)
}

#[cfg(test)]
mod tests {
    use bulkhead_oci::layout::{ImageInLayout, ImageLayout};

    use super::*;
    use crate::image::single_layer_image;

    fn packed() -> Vec<u8> {
        let mode = bulkhead_compose::value::file::owned_by_root(0o755);
        let layer = bulkhead_oci::write_tar([("web", Some(&b"binary"[..]), mode)]).expect("a layer");
        let run = serde_json::json!({ "Entrypoint": ["/web"] });
        single_layer_image(&layer, "amd64", &run, Some("web:1"))
            .expect("an image")
            .archive
    }

    fn read(archive: &[u8], wanted: Option<&str>) -> Result<ImageInLayout, Code> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("image.tar");
        std::fs::write(&path, archive).expect("the directory is writable");
        ImageLayout::open(&path)
            .and_then(|layout| layout.verify(wanted))
            .map_err(|error| layout_error(error).code())
    }

    #[test]
    fn image_built_by_image_pack_can_be_read_from_a_tar_file_or_a_directory() {
        let image = read(&packed(), None).expect("the packed image is valid");
        assert_eq!(image.reference.as_deref(), Some("web:1"));
        assert_eq!(image.platforms[0].layers.len(), 1);
        let directory = tempfile::tempdir().expect("a temporary directory");
        tar::Archive::new(packed().as_slice())
            .unpack(directory.path())
            .expect("the packed archive is valid");
        let again = ImageLayout::open(directory.path()).and_then(|layout| layout.verify(Some("web:1")));
        assert_eq!(again.map_err(layout_error), Ok(image));
    }

    #[test]
    fn image_in_archive_is_not_selected_if_its_name_differs_from_the_requested_name() {
        assert_eq!(read(&packed(), Some("db:1")), Err(Code::AmbiguousImage));
    }

    #[test]
    fn flipped_bit_in_any_blob_is_detected() {
        let archive = packed();
        let mut flipped = 0;
        for entry in tar::Archive::new(archive.as_slice())
            .entries()
            .expect("the packed archive is valid")
        {
            let entry = entry.expect("the packed archive is valid");
            if !entry.path_bytes().starts_with(b"blobs/sha256/") || entry.size() == 0 {
                continue;
            }
            let mut bad = archive.clone();
            let at = usize::try_from(entry.raw_file_position()).expect("the number fits");
            bad[at] ^= 1;
            assert_eq!(read(&bad, None), Err(Code::CorruptBlob));
            flipped += 1;
        }
        assert_eq!(flipped, 3, "manifest, config and layer");
    }

    #[test]
    fn links_and_path_traversal_in_image_archive_are_rejected() {
        let hostile = |kind, path: &[u8]| {
            let mut header = tar::Header::new_ustar();
            header.as_old_mut().name[..path.len()].copy_from_slice(path);
            header.set_entry_type(kind);
            header.set_size(0);
            header.set_cksum();
            let mut tar = tar::Builder::new(Vec::new());
            tar.append(&header, std::io::empty())
                .expect("writing to memory succeeds");
            tar.into_inner().expect("writing to memory succeeds")
        };
        for (kind, path) in [
            (tar::EntryType::Symlink, &b"index.json"[..]),
            (tar::EntryType::Link, b"index.json"),
            (tar::EntryType::Char, b"index.json"),
            (tar::EntryType::Regular, b"../index.json"),
            (tar::EntryType::Regular, b"/index.json"),
        ] {
            assert_eq!(read(&hostile(kind, path), None), Err(Code::NotOciLayout));
        }
        assert_eq!(read(b"\x1f\x8bnot a tar", None), Err(Code::NotOciLayout));
    }

    #[test]
    fn symlink_in_oci_layout_directory_is_not_followed() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        tar::Archive::new(packed().as_slice())
            .unpack(directory.path())
            .expect("the packed archive is valid");
        let (index, real) = (
            directory.path().join("index.json"),
            directory.path().join("real.json"),
        );
        std::fs::rename(&index, &real).expect("same directory");
        std::os::unix::fs::symlink(&real, &index).expect("same directory");
        let read = ImageLayout::open(directory.path()).and_then(|layout| layout.verify(None));
        assert_eq!(
            read.map_err(|error| layout_error(error).code()),
            Err(Code::NotOciLayout)
        );
    }
}
