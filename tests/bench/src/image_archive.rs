//! Images in the format of `docker save`, which both Bulkhead and Docker load.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::random::Xorshift;

/// An uncompressed layer, in memory.
pub(crate) struct ImageLayer {
    content: Vec<u8>,
    digest: String,
}

impl ImageLayer {
    /// Returns the layer with the entries that `fill` appends.
    pub(crate) fn build(fill: impl FnOnce(&mut tar::Builder<Vec<u8>>) -> io::Result<()>) -> io::Result<Self> {
        let mut builder = tar::Builder::new(Vec::new());
        fill(&mut builder)?;
        let content = builder.into_inner()?;
        let hex: String = Sha256::digest(&content)
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        Ok(Self {
            content,
            digest: format!("sha256:{hex}"),
        })
    }

    /// Returns the layer with `bulkhead-probe`, which [`probe_config`] runs.
    pub(crate) fn of_probe(binary: &Path) -> io::Result<Self> {
        Self::build(|layer| layer.append_path_with_name(binary, "bin/bulkhead-probe"))
    }

    /// Returns a layer of incompressible files for each seed.
    pub(crate) fn random(seeds: Range<usize>, files: usize, file_bytes: usize) -> io::Result<Vec<Self>> {
        let build = |seed: usize| {
            let mut random = Xorshift::new(seed as u64);
            Self::build(|layer| {
                for file in 0..files {
                    let mut content = Vec::with_capacity(file_bytes);
                    while content.len() < file_bytes {
                        content.extend_from_slice(&random.draw().to_le_bytes());
                    }
                    append(layer, &format!("srv/{seed}/{file}"), &content)?;
                }
                Ok(())
            })
        };
        seeds.map(build).collect()
    }
}

/// Returns the settings of an image that runs the web server of `bulkhead-probe`.
pub(crate) fn probe_config() -> Value {
    json!({ "Entrypoint": ["/bin/bulkhead-probe", "serve"], "User": "1000" })
}

/// Writes an archive with one image for this machine's architecture.
pub(crate) fn write(path: &Path, name: &str, config: &Value, layers: &[ImageLayer]) -> io::Result<()> {
    let mut archive = tar::Builder::new(File::create(path)?);
    let paths = Vec::from_iter((0..layers.len()).map(|number| format!("{number}/layer.tar")));
    for (path, layer) in paths.iter().zip(layers) {
        append(&mut archive, path, &layer.content)?;
    }
    let digests = Vec::from_iter(layers.iter().map(|layer| &layer.digest));
    let config = json!({
        "architecture": match std::env::consts::ARCH { "aarch64" => "arm64", _ => "amd64" },
        "os": "linux",
        "config": config,
        "rootfs": { "type": "layers", "diff_ids": digests },
    });
    let manifest = json!([{ "Config": "config.json", "RepoTags": [name], "Layers": paths }]);
    append(&mut archive, "config.json", config.to_string().as_bytes())?;
    append(&mut archive, "manifest.json", manifest.to_string().as_bytes())?;
    archive.finish()
}

fn append<W: io::Write>(archive: &mut tar::Builder<W>, path: &str, content: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    archive.append_data(&mut header, path, content)
}
