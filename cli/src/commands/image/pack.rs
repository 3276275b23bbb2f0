//! Builds an OCI image from one static binary.
//!
//! The output is reproducible: the archive contains no timestamp, host name or user name, so digests can be
//! compared across machines.

use bulkhead_client::error::ResultExt as _;
use bulkhead_client::image::{PackedImage, archive_error, single_layer_image};
use bulkhead_compose::value::file::owned_by_root;
use bulkhead_oci::write_tar;
use clap::Args;
use serde_json::json;

use super::elf;
use crate::args::parsers::{numeric_user, variable};
use crate::error::{CliError, Code};

/// The unprivileged user that a packed image runs as by default. Unlike the ID of `nobody`, this ID is not
/// shared with other software.
const DEFAULT_USER: &str = "65532:65532";
/// The binary's directory in the image.
const BINARY_DIR: &str = "bin";

/// The metadata and runtime configuration of an image that `image pack` builds.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct PackOptions {
    /// The binary's file name in the image.
    #[arg(skip)]
    pub(crate) binary_name: String,
    /// The image's name inside the layout.
    #[arg(skip)]
    pub(crate) reference: Option<String>,
    /// Entry point to use instead of the binary; repeat for each argument
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) entrypoint: Vec<String>,
    /// Set an environment variable (NAME=value) in the image
    #[arg(short, long, value_parser = variable)]
    pub(crate) env: Vec<String>,
    /// uid[:gid] to run as [default: a non-root user]
    #[arg(short, long, value_parser = numeric_user)]
    pub(crate) user: Option<String>,
}

/// Packs `binary` into an image. Rejects a binary that is not self-contained.
pub(crate) fn pack(binary: &[u8], options: &PackOptions) -> Result<PackedImage, CliError> {
    let name = &options.binary_name;
    let help = "link the binary statically: a musl target, or -C target-feature=+crt-static";
    let architecture = elf::static_architecture(binary).or_error(Code::NotStaticBinary, name, help)?;
    if name.is_empty() || name.len() > 90 || name.contains(['/', '\0']) || matches!(name.as_str(), "." | "..")
    {
        let help = "rename the file: at most 90 bytes, no '/'";
        let reason = format!("'{name}' is not a valid file name");
        return Err(CliError::new(Code::BadField, "binary", reason, help));
    }

    let path = format!("{BINARY_DIR}/{name}");
    let layer = [
        (BINARY_DIR, None, owned_by_root(0o755)),
        (&path, Some(binary), owned_by_root(0o755)),
    ];
    let layer = write_tar(layer).map_err(archive_error)?;
    let entrypoint = match options.entrypoint.as_slice() {
        [] => vec![format!("/{path}")],
        given => given.to_vec(),
    };
    let run = json!({
        "Entrypoint": entrypoint,
        "Env": options.env,
        "User": options.user.as_deref().unwrap_or(DEFAULT_USER),
        "WorkingDir": "/",
    });
    single_layer_image(&layer, architecture, &run, options.reference.as_deref())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::image::elf::tests::elf_binary;

    #[test]
    fn packing_a_binary_into_an_image_is_reproducible() {
        let options = PackOptions {
            binary_name: "web".into(),
            ..Default::default()
        };
        let (one, two) = (
            pack(&elf_binary(&[1]), &options),
            pack(&elf_binary(&[1]), &options),
        );
        let (one, two) = (one.expect("a static binary"), two.expect("a static binary"));
        assert_eq!(one.archive, two.archive);
        let other = PackOptions {
            user: Some("0".into()),
            ..options
        };
        assert_ne!(
            pack(&elf_binary(&[1]), &other).expect("a static binary").manifest,
            one.manifest
        );
    }

    #[test]
    fn image_pack_rejects_dynamic_binary_or_invalid_name() {
        let named = |name: &str| PackOptions {
            binary_name: name.into(),
            ..Default::default()
        };
        let code = |file: &[u8], name| pack(file, &named(name)).map(|_| ()).map_err(|e| e.code());
        assert_eq!(code(&elf_binary(&[3]), "web"), Err(Code::NotStaticBinary));
        for name in ["", "..", "a/b"] {
            assert_eq!(code(&elf_binary(&[1]), name), Err(Code::BadField), "{name}");
        }
    }

    #[test]
    fn arm64_binary_is_packed_into_a_readable_arm64_image() {
        let mut binary = elf_binary(&[1]);
        binary[18] = 183; // EM_AARCH64
        let options = PackOptions {
            binary_name: "web".into(),
            ..Default::default()
        };
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(
            file.path(),
            pack(&binary, &options).expect("a static binary").archive,
        )
        .expect("it is writable");
        let image =
            bulkhead_oci::layout::ImageLayout::open(file.path()).and_then(|layout| layout.verify(None));
        assert_eq!(image.expect("a valid image").platforms[0].architecture, "arm64");
    }
}
