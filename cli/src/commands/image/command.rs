//! `image`: lists the images in the cluster's own store, and loads images into it.

use std::cell::RefCell;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bulkhead_oci::layout::{BlobDescriptor, ImageLayout, LayoutImage};
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{
    BlobHeader, CreateImageRequest, Image, ListItem, PushBlobRequest, push_blob_request::Message,
};
use clap::{Args, Subcommand};
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::sync::oneshot;
use tonic::{Response, Status};

use super::exchange::{pull, push_to_registry};
use super::layout_error::to_cli_error;
use super::pack::{PackOptions, PackedImage, pack};
use crate::app::CliInvocation;
use crate::args::input::{self, chunks};
use crate::args::parsers::image_name;
use crate::client::connection::{Control, RequestSideEffect, RequestTimeouts};
use crate::error::{CliError, CliResultExt as _, Code};
use crate::output::new_file::parent_directory;
use crate::output::{FilterArgs, ProgressDisplay, lines, text};
use crate::resource::{self, PrintableObject, RemovalOutput, SelectorArgs};
use crate::view::spec::health_json;

/// Maximum size of a binary to pack; it is held in memory.
const MAX_BINARY_BYTES: usize = 512 << 20;
/// Maximum number of attempts to upload an image's blobs, in case the manager that received them becomes
/// unreachable.
pub(super) const MAX_PUSH_ATTEMPTS: usize = 5;
/// Maximum number of concurrent blob uploads. A manager accepts eight, shared among all operators.
const MAX_CONCURRENT_PUSHES: usize = 4;

/// Subcommands of `image`.
#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Build an OCI image from a static binary and store it
    Pack(PackImageArgs),
    /// Load an image from a 'docker save' archive or an OCI layout (directory or tar)
    Load {
        /// The archive or the layout directory
        path: PathBuf,
        /// The image's name [default: its name inside the layout]
        #[arg(short, long, value_parser = image_name)]
        tag: Option<String>,
    },
    /// Pull an image from its registry into the cluster; 'service create' does this automatically
    Pull {
        /// The image, like nginx:1.27 or registry.example.com:5000/shop/web:2
        #[arg(value_parser = image_name)]
        image: String,
        /// Store the image under this name instead
        #[arg(short, long, value_parser = image_name)]
        tag: Option<String>,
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
        /// The archive or the layout directory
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
    program: PathBuf,
    /// Name of the image, like web:1
    #[arg(short, long, value_parser = image_name)]
    tag: String,
    /// Write the image to a new tar file instead of storing it
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    options: PackOptions,
}

pub(crate) async fn run(command: ImageCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        ImageCommand::Pack(options) => pack_and_store(&options, app).await,
        ImageCommand::Load { path, tag } => {
            let id = load(&path, tag.as_deref(), app).await?;
            app.print_id(&id)
        }
        ImageCommand::Pull { image, tag } => {
            let mut connection = app.connect()?;
            let id = pull(&mut app.progress(), &mut connection, &image, tag).await?;
            app.print_id(&id)
        }
        ImageCommand::Push { image, to } => push_to_registry(app, image, to).await,
        ImageCommand::Check { path, tag } => {
            let image = ImageLayout::open(&path)
                .and_then(|layout| layout.verify(tag.as_deref()))
                .map_err(to_cli_error)?;
            app.show(|| format_check_result(&image), || checked_json(&image))
        }
        ImageCommand::Ls(filters) => resource::ls::<Image>(app, &filters).await,
        ImageCommand::Inspect(args) => resource::inspect::<Image>(app, &args.selectors).await,
        ImageCommand::Rm(args) => {
            resource::rm(app, Image::ABOUT, &args.selectors, false, RemovalOutput::ById).await
        }
        ImageCommand::Prune => {
            let mut connection = app.connect()?;
            let unused: Vec<Image> = resource::unused(&mut connection).await?;
            resource::prune(app, &mut connection, &unused, "").await
        }
    }
}

async fn pack_and_store(options: &PackImageArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let binary = input::read_required(&options.program, MAX_BINARY_BYTES)?;
    let name = options.program.file_name().unwrap_or_default();
    let pack_options = PackOptions {
        binary_name: name.to_string_lossy().into_owned(),
        reference: Some(options.tag.clone()),
        ..options.options.clone()
    };
    let packed = pack(&binary, &pack_options)?;
    if let Some(path) = &options.output {
        write_new(path, &packed.archive)?;
        return app.print(&format!("{}\n", packed.manifest));
    }
    let id = store(app, &packed, &options.tag).await?;
    app.print_id(&id)
}

/// Stores a packed image in the cluster and returns its id.
pub(crate) async fn store(
    app: &mut CliInvocation<'_>,
    packed: &PackedImage,
    name: &str,
) -> Result<Vec<u8>, CliError> {
    let file = NamedTempFile::new().and_then(|mut file| file.write_all(&packed.archive).map(|()| file));
    let file = file.or_cli_error(Code::Unwritable, "temporary file", "free disk space in $TMPDIR")?;
    load(file.path(), Some(name), app).await
}

async fn load(path: &Path, tag: Option<&str>, app: &mut CliInvocation<'_>) -> Result<Vec<u8>, CliError> {
    let layout = ImageLayout::open(path).map_err(to_cli_error)?;
    let image = match layout.find(tag).map_err(to_cli_error) {
        // A layout with one image may be given any name.
        Err(error) if tag.is_some() && error.code() == Code::AmbiguousImage => {
            layout.find(None).map_err(|_| error)?
        }
        found => found?,
    };
    let name = name_of(&image, tag, path)?;
    let (layout, image) = (Arc::new(layout), Arc::new(image));
    let mut connection = app.connect()?;
    let progress = RefCell::new(app.progress());
    let subject = format!("image {name}");
    let request = CreateImageRequest {
        request_id: text::new_id().to_vec(),
        image_id: text::new_id().to_vec(),
        name,
        manifest_digest: image.manifest.digest.as_bytes().to_vec(),
        manifest_size: image.manifest.size,
    };
    let mut layer_check = Some(check_layers_in_background(layout.clone(), image.clone()));
    let send = async |control| push(&control, &layout, &image, &progress).await;
    let mut pushes = 0;
    loop {
        let pushed = connection.call(RequestSideEffect::Change, RequestTimeouts::BLOBS, &subject, &send);
        match layer_check.take() {
            Some(layer_check) => drop(tokio::try_join!(layer_check, pushed)?),
            None => pushed.await?,
        }
        pushes += 1;
        // Acknowledged once a majority of managers holds every blob.
        let created = connection.change_within(
            RequestTimeouts::BLOBS,
            &subject,
            request.clone(),
            Control::create_image,
        );
        match created.await {
            // The manager that received the blobs is unreachable for its peers: upload them to the one that
            // responds now.
            Err(error) if error.code() == Code::NotFound && pushes < MAX_PUSH_ATTEMPTS => {}
            response => return Ok(response?.id),
        }
    }
}

/// Returns the name under which the cluster will store the image.
fn name_of(image: &LayoutImage, tag: Option<&str>, path: &Path) -> Result<String, CliError> {
    let help = "specify the image name with -t";
    match (tag, image.reference.as_deref()) {
        (Some(tag), _) => Ok(tag.to_owned()),
        (None, Some(name)) => image_name(name).or_cli_error(Code::BadField, format!("name '{name}'"), help),
        (None, None) => {
            Err("the archive contains no image name").or_cli_error(Code::AmbiguousImage, path.display(), help)
        }
    }
}

/// Checks that workers can unpack the layers. Runs during the upload, on a detached thread so that a failed
/// upload does not wait for it.
async fn check_layers_in_background(
    layout: Arc<ImageLayout>,
    image: Arc<LayoutImage>,
) -> Result<u64, CliError> {
    let (sender, layer_check) = oneshot::channel();
    std::thread::spawn(move || sender.send(layout.check_layers(&image)));
    layer_check
        .await
        .expect("the layer check does not panic")
        .map_err(to_cli_error)
}

/// Uploads an image's blobs concurrently, because a manager takes longer to hash a blob than to receive it.
async fn push(
    control: &Control,
    layout: &ImageLayout,
    image: &LayoutImage,
    progress: &RefCell<ProgressDisplay<'_>>,
) -> Result<Response<()>, Status> {
    let layers = image.layers.iter().map(|layer| &layer.blob);
    let blobs = layers.chain([&image.config, &image.manifest]);
    let pushes = blobs.map(|blob| push_blob(control.clone(), layout, blob, progress));
    let pushes = futures::stream::iter(pushes).buffer_unordered(MAX_CONCURRENT_PUSHES);
    pushes.try_collect().await.map(Response::new)
}

/// Uploads a blob, unless the managers already have it.
async fn push_blob(
    mut control: Control,
    layout: &ImageLayout,
    blob: &BlobDescriptor,
    progress: &RefCell<ProgressDisplay<'_>>,
) -> Result<(), Status> {
    let short: String = blob.digest.hex().chars().take(12).collect();
    let size = text::bytes(blob.size);
    progress.borrow_mut().set(&short, &format!("sending {size}"));
    let header = Message::Header(BlobHeader {
        digest: blob.digest.as_bytes().to_vec(),
        size: blob.size,
    });
    let content = layout.blob(blob).map_err(to_cli_error);
    let content = content.map_err(|error| Status::failed_precondition(error.one_line()))?;
    let messages = std::iter::once(header).chain(chunks(content).map(Message::Data));
    let messages = messages.map(|message| PushBlobRequest {
        message: Some(message),
    });
    let response = control.push_blob(tokio_stream::iter(messages)).await?;
    let outcome = if response.get_ref().existed {
        ", already exists"
    } else {
        ""
    };
    progress.borrow_mut().set(&short, &format!("{size}{outcome}"));
    Ok(())
}

impl PrintableObject for Image {
    const HEADERS: &'static [&'static str] = &["ID", "NAME", "DIGEST", "SIZE", "CREATED"];
    const KEYS: &'static [&'static str] = &["id", "name", "digest"];

    fn cells(&self, _: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        let digest = digest(&self.manifest_digest);
        let shown = if app.global.no_trunc { digest.len() } else { 19 };
        vec![
            app.id_cell(&text::id(&self.id)),
            self.name.clone(),
            digest.chars().take(shown).collect(),
            text::bytes(self.size),
            text::from_now(resource::created_at(self)),
        ]
    }

    fn json(&self, _: &ListItem) -> Value {
        let config = self.config.clone().unwrap_or_default();
        json!({
            "id": text::id(&self.id),
            "name": self.name,
            "digest": digest(&self.manifest_digest),
            "config_digest": digest(&self.config_digest),
            "size": self.size,
            "pulled": self.pulled,
            "unused_since": (self.unused_since > 0).then(|| text::time(self.unused_since)),
            "layers": self.layers.iter().map(|layer| json!({
                "digest": digest(&layer.digest), "size": layer.size, "media_type": layer.media_type,
            })).collect::<Vec<_>>(),
            "config": {
                "entrypoint": config.entrypoint, "command": config.command, "environment": config.environment,
                "user": config.user, "working_dir": config.working_dir,
                "volumes": config.volumes, "exposed_ports": config.exposed_ports,
                "health": config.health.as_ref().map(health_json),
                "stop_signal": match config.stop_signal { 0 => 15, signal => signal },
            },
            "created_at": text::time(resource::created_at(self)),
        })
    }
}

/// Formats a digest as `sha256:HEX`.
pub(super) fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", crate::output::text::hex(bytes))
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
    write().or_cli_error(Code::Unwritable, path.display(), help)
}

fn checked_json(image: &LayoutImage) -> Value {
    let layers = || image.layers.iter().map(|layer| &layer.blob);
    json!({
        "name": image.reference,
        "manifest": image.manifest.digest.to_string(),
        "config": image.config.digest.to_string(),
        "layers": layers().map(|blob| json!({ "digest": blob.digest.to_string(), "size": blob.size })).collect::<Value>(),
        "layer_bytes": layers().map(|blob| blob.size).sum::<u64>(),
        "left_out": image.skipped_entries,
    })
}

fn format_check_result(image: &LayoutImage) -> String {
    let mut out = vec![
        format!("name      {}", image.reference.as_deref().unwrap_or("-")),
        format!("manifest  {}", image.manifest.digest),
        format!("config    {}", image.config.digest),
    ];
    for BlobDescriptor { digest, size } in image.layers.iter().map(|layer| &layer.blob) {
        out.push(format!("layer     {digest}  {size} bytes"));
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
    use super::*;
    use bulkhead_proto::limits;

    #[test]
    fn image_output_does_not_overwrite_an_existing_file() {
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
