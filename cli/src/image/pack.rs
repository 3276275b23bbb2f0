//! Makes an OCI image of one static program.
//!
//! The same program and options give the same bytes: no time, host name or user of the packer enters the archive,
//! so a digest can be compared across machines.

use bulkhead_proto::Digest;
use bulkhead_proto::wire::FileOwner;
use clap::Args;
use serde_json::json;

use super::{elf, media};
use crate::command::{numeric_user, variable};
use crate::refusal::{Code, OrRefuse as _, Refusal};

/// Unprivileged by default: `nobody` is shared by other software, this number is not.
const USER: &str = "65532:65532";
/// Where the program stands in the image.
const FOLDER: &str = "bin";

/// What the image says beside its program.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct PackOptions {
    /// The program's file name in the image.
    #[arg(skip)]
    pub(crate) program_name: String,
    /// The image's name inside the layout.
    #[arg(skip)]
    pub(crate) reference: Option<String>,
    /// Entry point instead of the program; once for each word
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) entrypoint: Vec<String>,
    /// NAME=value in every task of the image
    #[arg(short, long, value_parser = variable)]
    pub(crate) env: Vec<String>,
    /// uid[:gid] that it runs as; by default not root
    #[arg(short, long, value_parser = numeric_user)]
    pub(crate) user: Option<String>,
}

/// An image in memory: one tar of an OCI layout, and its name by content.
#[derive(Debug)]
pub(crate) struct Packed {
    /// The layout as a tar.
    pub(crate) archive: Vec<u8>,
    /// Digest of the manifest.
    pub(crate) manifest: Digest,
}

/// Packs `program`; refuses what could not run alone.
pub(crate) fn pack(program: &[u8], options: &PackOptions) -> Result<Packed, Refusal> {
    let name = &options.program_name;
    let help = "link it statically: a musl target, or -C target-feature=+crt-static";
    let architecture = elf::static_architecture(program).or_refuse(Code::NotStaticProgram, name, help)?;
    if name.is_empty() || name.len() > 90 || name.contains(['/', '\0']) || matches!(name.as_str(), "." | "..")
    {
        let help = "rename the file: at most 90 bytes, no '/'";
        let reason = format!("'{name}' is not a valid file name");
        return Err(Refusal::new(Code::BadField, "program", reason, help));
    }

    let path = format!("{FOLDER}/{name}");
    let layer = [
        (FOLDER, None, of_root(0o755)),
        (&path, Some(program), of_root(0o755)),
    ];
    let layer = tar(layer).map_err(refuse)?;
    let entrypoint = match options.entrypoint.as_slice() {
        [] => vec![format!("/{path}")],
        given => given.to_vec(),
    };
    let run = json!({
        "Entrypoint": entrypoint,
        "Env": options.env,
        "User": options.user.as_deref().unwrap_or(USER),
        "WorkingDir": "/",
    });
    layout(&layer, architecture, &run, options.reference.as_deref())
}

/// An image of files alone, which nothing runs by itself.
pub(crate) fn pack_layer(layer: &[u8]) -> Result<Packed, Refusal> {
    let architecture = match std::env::consts::ARCH {
        "aarch64" => "arm64",
        _ => "amd64",
    };
    layout(layer, architecture, &json!({}), None)
}

/// An image of one layer, whose tasks run so.
fn layout(
    layer: &[u8],
    architecture: &str,
    run: &serde_json::Value,
    reference: Option<&str>,
) -> Result<Packed, Refusal> {
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "config": run,
        "rootfs": { "type": "layers", "diff_ids": [Digest::of(layer).to_string()] },
    })
    .to_string();
    let described = |kind, content: &[u8]| media::descriptor(kind, Digest::of(content), content.len() as u64);
    let layers = [described(media::LAYER, layer)];
    let manifest = media::manifest(&described(media::CONFIG, config.as_bytes()), &layers);
    let mut listed = described(media::MANIFEST, manifest.as_bytes());
    listed["platform"] = json!({ "architecture": architecture, "os": "linux" });
    if let Some(reference) = reference {
        listed["annotations"] = json!({ media::REF_NAME: reference });
    }
    let index = json!({ "schemaVersion": 2, "mediaType": media::INDEX, "manifests": [listed] }).to_string();

    let blob = |content: &[u8]| media::path(Digest::of(content));
    let files: [(&str, &[u8]); 5] = [
        ("oci-layout", media::LAYOUT.as_bytes()),
        ("index.json", index.as_bytes()),
        (&blob(manifest.as_bytes()), manifest.as_bytes()),
        (&blob(config.as_bytes()), config.as_bytes()),
        (&blob(layer), layer),
    ];
    let files = files.map(|(path, content)| (path, Some(content), of_root(0o644)));
    Ok(Packed {
        archive: tar(files).map_err(refuse)?,
        manifest: Digest::of(manifest.as_bytes()),
    })
}

fn refuse(e: std::io::Error) -> Refusal {
    let help = "give the program a shorter, plain name";
    Refusal::new(Code::BadField, "archive", e.to_string(), help)
}

/// A tar of files, and of folders where there is no content. Nothing in it says when and where it was made.
pub(crate) fn tar<'a>(
    entries: impl IntoIterator<Item = (&'a str, Option<&'a [u8]>, FileOwner)>,
) -> std::io::Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, content, owner) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(match content {
            Some(_) => tar::EntryType::Regular,
            None => tar::EntryType::Directory,
        });
        header.set_mode(owner.mode);
        header.set_uid(owner.uid.into());
        header.set_gid(owner.gid.into());
        header.set_mtime(0);
        let content = content.unwrap_or_default();
        header.set_size(content.len() as u64);
        tar.append_data(&mut header, path, content)?;
    }
    tar.into_inner()
}

/// Root's, with these rights.
pub(crate) fn of_root(mode: u32) -> FileOwner {
    FileOwner {
        mode,
        ..FileOwner::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::elf::tests::program;

    #[test]
    fn the_same_program_gives_the_same_bytes() {
        let options = PackOptions {
            program_name: "web".into(),
            ..Default::default()
        };
        let (one, two) = (pack(&program(&[1]), &options), pack(&program(&[1]), &options));
        let (one, two) = (one.expect("a static program"), two.expect("a static program"));
        assert_eq!(one.archive, two.archive);
        let other = PackOptions {
            user: Some("0".into()),
            ..options
        };
        assert_ne!(
            pack(&program(&[1]), &other).expect("a static program").manifest,
            one.manifest
        );
    }

    #[test]
    fn what_needs_libraries_or_has_a_strange_name_is_refused() {
        let named = |name: &str| PackOptions {
            program_name: name.into(),
            ..Default::default()
        };
        let code = |file: &[u8], name| pack(file, &named(name)).map(|_| ()).map_err(|e| e.code());
        assert_eq!(code(&program(&[3]), "web"), Err(Code::NotStaticProgram));
        for name in ["", "..", "a/b"] {
            assert_eq!(code(&program(&[1]), name), Err(Code::BadField), "{name}");
        }
    }
}
