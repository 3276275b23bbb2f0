//! `image`: manages the images in the cluster's own store.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use bulkhead_client::error::ResultExt as _;
use bulkhead_client::image::{ImageDestination, digest, find_stored, layout_error, store};
use bulkhead_client::input::{self, parent_directory};
use bulkhead_client::spec::{HealthCheckJson, health_json};
use bulkhead_client::trust::uploads::{UploadName, UploadRecord};
use bulkhead_oci::layout::{BlobDescriptor, ImageInLayout};
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{Image, ListItem};
use bulkhead_proto::{platform, stack_name};
use clap::{Args, Subcommand};
use serde::Serialize;
use tempfile::NamedTempFile;

use super::load;
use super::pack::{PackOptions, pack};
use super::registry::{pull_from_registry, push_to_registry};
use crate::app::{CliInvocation, ObjectName};
use crate::args::parsers::image_name;
use crate::commands::owner::OwnerStackArgs;
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, lines, text};
use crate::resource::{self, PrintableObject, SelectorArgs};

/// Maximum size of a binary to pack; it is held in memory.
const MAX_BINARY_BYTES: usize = 512 << 20;

/// Subcommands of `image`.
#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Build an OCI image from a static binary and store it
    Pack(PackImageArgs),
    /// Load images from a 'docker save' archive or an OCI layout (directory or tar)
    Load {
        /// The archive or the layout directory [default: stdin]
        path: Option<PathBuf>,
        /// The same as PATH, as in 'docker load'
        #[arg(short, long, value_name = "PATH", conflicts_with = "path")]
        input: Option<PathBuf>,
        /// Load only one image, under this name [default: all images, under their names in the archive]
        #[arg(short, long, value_parser = image_name)]
        tag: Option<String>,
        #[command(flatten)]
        owner: OwnerStackArgs,
    },
    /// Pull an image from its registry, or update it if its tag has moved; deployments do this automatically
    Pull {
        /// The image, like nginx:1.27 or registry.example.com:5000/shop/web:2
        #[arg(value_parser = image_name)]
        image: String,
        /// Store the image under this name instead
        #[arg(short, long, value_parser = image_name)]
        tag: Option<String>,
        /// Replace an image of this name that was loaded instead of pulled
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        owner: OwnerStackArgs,
    },
    /// Push a stored image to a registry, using the credentials from 'registry login'
    Push {
        /// Name or id of the stored image
        image: String,
        /// Destination, like registry.example.com:5000/shop/web:2 [default: the image's name]
        #[arg(value_parser = image_name)]
        to: Option<String>,
    },
    /// Validate an archive or OCI layout without a cluster
    Check {
        /// The archive or the layout directory; '-' is stdin
        path: PathBuf,
        /// The image's name inside the layout
        #[arg(short, long)]
        tag: Option<String>,
    },
    /// List stored images
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Show detailed information on images
    Inspect(SelectorArgs<Image>),
    /// Remove images that no service uses
    #[command(visible_alias = "remove")]
    Rm(SelectorArgs<Image>),
    /// Remove all unused images
    Prune,
}

/// Flags of `image pack`.
#[derive(Debug, Args)]
pub(crate) struct PackImageArgs {
    /// The statically linked binary
    binary: PathBuf,
    /// Name of the image, like web:1
    #[arg(short, long, value_parser = image_name)]
    tag: String,
    /// Write the image to a new tar file instead of storing it
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    options: PackOptions,
    #[command(flatten)]
    owner: OwnerStackArgs,
}

pub(crate) async fn run(command: ImageCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        ImageCommand::Pack(options) => pack_and_store(&options, app).await,
        ImageCommand::Load {
            path,
            input,
            tag,
            owner,
        } => {
            let layout = load::open(app, path.or(input).as_deref())?;
            load::load(app, layout, tag.as_deref(), &owner).await
        }
        ImageCommand::Pull {
            image,
            tag,
            force,
            owner,
        } => pull_from_registry(app, &image, tag, force, &owner).await,
        ImageCommand::Push { image, to } => push_to_registry(app, image, to).await,
        ImageCommand::Check { path, tag } => {
            let image = load::open(app, Some(&path))?
                .verify(tag.as_deref())
                .map_err(layout_error)?;
            app.show(|| format_check_result(&image), || checked_json(&image))
        }
        ImageCommand::Ls(filters) => resource::ls::<Image>(app, &filters).await,
        ImageCommand::Inspect(args) => {
            let selectors = with_own_stack(app, args.selectors).await?;
            resource::inspect::<Image>(app, &selectors).await
        }
        ImageCommand::Rm(args) => {
            let selectors = with_own_stack(app, args.selectors).await?;
            resource::rm(app, Image::ABOUT, &selectors, false).await
        }
        ImageCommand::Prune => {
            let mut connection = app.connect()?;
            let unused = resource::unused::<Image>(&mut connection, |image| &image.stack).await?;
            resource::prune(app, &mut connection, &unused, "").await
        }
    }
}

/// If the user may deploy exactly one stack, replaces each image name that this stack has its own image for
/// with the stack-qualified name.
async fn with_own_stack(
    app: &CliInvocation<'_>,
    mut selectors: Vec<String>,
) -> Result<Vec<String>, CliError> {
    let mut connection = app.connect()?;
    let stack = OwnerStackArgs::default().image_stack(&mut connection).await?;
    for selector in selectors.iter_mut().filter(|_| !stack.is_empty()) {
        let full_name = stack_name::stored_image_name(&stack, selector);
        if find_stored(&mut connection, "", &full_name).await?.is_some() {
            *selector = full_name;
        }
    }
    Ok(selectors)
}

/// The result of `image pack --output`.
#[derive(Serialize)]
struct ImageArchive<'a> {
    name: &'a str,
    digest: String,
    path: String,
}

async fn pack_and_store(options: &PackImageArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let binary = input::read_required(&options.binary, MAX_BINARY_BYTES)?;
    let name = options.binary.file_name().unwrap_or_default();
    let pack_options = PackOptions {
        binary_name: name.to_string_lossy().into_owned(),
        reference: Some(options.tag.clone()),
        ..options.options.clone()
    };
    let packed = pack(&binary, &pack_options)?;
    if let Some(path) = &options.output {
        write_new(path, &packed.archive)?;
        let archive = ImageArchive {
            name: &options.tag,
            digest: packed.manifest.to_string(),
            path: path.display().to_string(),
        };
        return app.show(|| format!("{}\n", archive.digest), || &archive);
    }
    let mut connection = app.connect()?;
    let stack = options.owner.image_stack(&mut connection).await?;
    let destination = ImageDestination {
        stack: &stack,
        name: &options.tag,
        is_staged: false,
    };
    let id = store(app, &mut connection, &packed, destination).await?;
    let uploaded = UploadName::Image {
        stack: &stack,
        name: &options.tag,
    };
    let config = app.environment.client_config();
    Box::pin(UploadRecord::add(
        &config,
        &mut connection,
        uploaded,
        packed.manifest,
    ))
    .await;
    app.show_name(&ObjectName::new(&id, &options.tag))
}

/// An image in the JSON output.
#[derive(Serialize)]
pub(crate) struct ImageJson {
    id: String,
    name: String,
    stack: String,
    shared_with: Vec<String>,
    digest: String,
    platforms: Vec<String>,
    /// In bytes.
    size: u64,
    superseded: bool,
    pulled: bool,
    pulled_at: Option<String>,
    unused_since: Option<String>,
    manifests: Vec<ManifestJson>,
    created_at: Option<String>,
    /// As in Docker, a multi-platform image also shows the details of one platform at the top level.
    #[serde(flatten)]
    content: ImageContentJson,
}

impl PrintableObject for Image {
    type Json = ImageJson;

    const HEADERS: &'static [&'static str] = &["ID", "NAME", "DIGEST", "PLATFORMS", "SIZE", "CREATED"];
    const KEYS: &'static [&'static str] = &["id", "name", "digest", "stack"];

    fn cells(&self, _: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        let digest = digest(&self.manifest_digest);
        let shown = if app.global.no_trunc { digest.len() } else { 19 };
        vec![
            app.id_cell(&text::id(&self.id)),
            if self.superseded {
                format!("{} (superseded)", self.name)
            } else {
                self.name.clone()
            },
            digest.chars().take(shown).collect(),
            text::or_dash(&self.platforms().join(",")),
            text::bytes(self.size),
            text::from_now(resource::created_at(self)),
        ]
    }

    fn json(&self, _: &ListItem) -> ImageJson {
        ImageJson {
            id: text::id(&self.id),
            name: self.name.clone(),
            stack: self.stack.clone(),
            shared_with: self.shared_with.clone(),
            digest: digest(&self.manifest_digest),
            platforms: self.platforms(),
            size: self.size,
            superseded: self.superseded,
            pulled: self.pulled,
            pulled_at: text::time(self.pulled_at.max(0)),
            unused_since: text::time(self.unused_since.max(0)),
            manifests: self.manifests.iter().map(manifest_json).collect(),
            created_at: text::time(resource::created_at(self)),
            content: content_json(&self.platform_images()[0]),
        }
    }
}

/// An image's manifest for one platform.
#[derive(Serialize)]
struct ManifestJson {
    platform: String,
    digest: String,
    /// In bytes.
    size: u64,
    #[serde(flatten)]
    content: ImageContentJson,
}

fn manifest_json(image: &Image) -> ManifestJson {
    ManifestJson {
        platform: platform::linux(&image.architecture),
        digest: digest(&image.manifest_digest),
        size: image.size,
        content: content_json(image),
    }
}

/// The layers and the configuration of an image for one platform.
#[derive(Serialize)]
struct ImageContentJson {
    config_digest: String,
    layers: Vec<LayerJson>,
    config: ImageConfigJson,
}

#[derive(Serialize)]
struct LayerJson {
    digest: String,
    /// In bytes.
    size: u64,
    media_type: String,
}

#[derive(Serialize)]
struct ImageConfigJson {
    entrypoint: Vec<String>,
    command: Vec<String>,
    environment: Vec<String>,
    user: String,
    working_dir: String,
    volumes: Vec<String>,
    exposed_ports: Vec<String>,
    health: Option<HealthCheckJson>,
    /// A signal number.
    stop_signal: u32,
}

fn content_json(image: &Image) -> ImageContentJson {
    let config = image.config.clone().unwrap_or_default();
    ImageContentJson {
        config_digest: digest(&image.config_digest),
        layers: image
            .layers
            .iter()
            .map(|layer| LayerJson {
                digest: digest(&layer.digest),
                size: layer.size,
                media_type: layer.media_type.clone(),
            })
            .collect(),
        config: ImageConfigJson {
            entrypoint: config.entrypoint,
            command: config.command,
            environment: config.environment,
            user: config.user,
            working_dir: config.working_dir,
            volumes: config.volumes,
            exposed_ports: config.exposed_ports,
            health: config.health.as_ref().map(health_json),
            stop_signal: match config.stop_signal {
                0 => 15,
                signal => signal,
            },
        },
    }
}

/// Writes a new file atomically. Fails if the file exists.
fn write_new(path: &Path, content: &[u8]) -> Result<(), CliError> {
    let write = || {
        let mut file = NamedTempFile::new_in(parent_directory(path))?;
        file.write_all(content)?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path).map(drop).map_err(|e| e.error)
    };
    let help = "choose a new name in a writable directory";
    write().or_error(Code::Unwritable, path.display(), help)
}

/// The result of `image check`.
#[derive(Serialize)]
struct CheckedImage<'a> {
    name: Option<&'a str>,
    /// The digest of the manifest or index.
    manifest: String,
    platforms: Vec<String>,
    /// The digest of the first platform's configuration.
    config: String,
    /// The layers of all platforms.
    layers: Vec<CheckedLayer>,
    layer_bytes: u64,
    /// The number of layer entries that are skipped when the image is unpacked.
    left_out: Option<u64>,
}

#[derive(Serialize)]
struct CheckedLayer {
    digest: String,
    /// In bytes.
    size: u64,
}

fn checked_json(image: &ImageInLayout) -> CheckedImage<'_> {
    let layers = || {
        image
            .platforms
            .iter()
            .flat_map(|image| &image.layers)
            .map(|layer| &layer.blob)
    };
    CheckedImage {
        name: image.reference.as_deref(),
        manifest: image.root.digest.to_string(),
        platforms: image
            .platforms
            .iter()
            .map(|image| platform::linux(&image.architecture))
            .collect(),
        config: image.platforms[0].config.digest.to_string(),
        layers: layers()
            .map(|blob| CheckedLayer {
                digest: blob.digest.to_string(),
                size: blob.size,
            })
            .collect(),
        layer_bytes: layers().map(|blob| blob.size).sum(),
        left_out: image.skipped_entries,
    }
}

fn format_check_result(image: &ImageInLayout) -> String {
    let mut out = vec![
        format!("name      {}", image.reference.as_deref().unwrap_or("-")),
        format!("manifest  {}", image.root.digest),
    ];
    for image in &image.platforms {
        out.push(format!("platform  {}", platform::linux(&image.architecture)));
        out.push(format!("config    {}", image.config.digest));
        for BlobDescriptor { digest, size } in image.layers.iter().map(|layer| &layer.blob) {
            out.push(format!("layer     {digest}  {size} bytes"));
        }
    }
    if let Some(count @ 1..) = image.skipped_entries {
        out.push(format!(
            "skipped   {count} devices and FIFOs, which tasks will not see"
        ));
    }
    lines(&out)
}

#[cfg(test)]
mod tests {
    use bulkhead_client::input::chunks;

    use super::*;
    use bulkhead_proto::limits;

    #[test]
    fn saving_an_image_does_not_overwrite_an_existing_file() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("x.tar");
        write_new(&path, b"one").expect("a new file");
        assert_eq!(
            write_new(&path, b"two").map_err(|e| e.code()),
            Err(Code::Unwritable)
        );
        assert_eq!(std::fs::read(&path).expect("it exists"), b"one");
    }

    #[test]
    fn blob_is_split_into_chunks_without_loss() {
        let content: Vec<u8> = (0..limits::CHUNK_BYTES * 2 + 5)
            .map(|at| u8::try_from(at % 251).expect("below 251"))
            .collect();
        let pieces: Vec<Vec<u8>> = chunks(content.as_slice()).collect();
        assert_eq!(
            pieces.iter().map(Vec::len).collect::<Vec<_>>(),
            [limits::CHUNK_BYTES, limits::CHUNK_BYTES, 5]
        );
        assert_eq!(pieces.concat(), content);
        assert_eq!(chunks(&[][..]).count(), 0);
    }
}
