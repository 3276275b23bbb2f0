//! `image`: lists the images in the cluster's own store, and loads images into it.

use std::cell::RefCell;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bulkhead_proto::object::Stored as _;
use bulkhead_proto::wire::{
    BlobHeader, CreateImageRequest, Image, Listed, PushBlobRequest, push_blob_request::Message,
};
use clap::{Args, Subcommand};
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::sync::oneshot;
use tonic::{Response, Status};

use super::exchange::{pull, push_out};
use super::pack::{PackOptions, Packed, pack};
use super::read::{Blob, Layout, Manifest};
use crate::app::App;
use crate::command::image_name;
use crate::connection::{Control, Effect, Patience};
use crate::input::{self, chunks};
use crate::new_file::folder_of;
use crate::noun::{self, Known, Named, Shown};
use crate::output::{Filters, Progress, lines, text};
use crate::refusal::{Code, OrRefuse as _, Refusal};
use crate::service;

/// Bytes of a program to be packed; it is held in memory.
const PROGRAM_BYTES: usize = 512 << 20;
/// Times that an image's blobs are sent, if the manager that took them cannot be reached when the image is made of them.
pub(super) const PUSHES: usize = 5;
/// Blobs that are sent at once. A manager receives eight, and other operators have images, too.
const PUSHED_AT_ONCE: usize = 4;

/// What can be done with images.
#[derive(Debug, Subcommand)]
pub(crate) enum ImageVerb {
    /// Makes an OCI image of one static program and stores it
    Pack(Pack),
    /// Stores an image that any tool made: what 'docker save' wrote, or an OCI layout, a folder or tar
    Load {
        /// The archive, or the layout's folder
        path: PathBuf,
        /// The image's name [default: its name inside the layout]
        #[arg(short, long, value_parser = image_name)]
        tag: Option<String>,
    },
    /// Takes an image from its registry into the cluster, as 'service create' does by itself
    Pull {
        /// The image, like nginx:1.27 or registry.example.com:5000/shop/web:2
        #[arg(value_parser = image_name)]
        image: String,
        /// Another name for it in the cluster
        #[arg(short, long, value_parser = image_name)]
        tag: Option<String>,
    },
    /// Sends a stored image to a registry, with the login of 'registry login'
    Push {
        /// Name or id of the stored image
        image: String,
        /// Where to, like registry.example.com:5000/shop/web:2 [default: as the image is called]
        #[arg(value_parser = image_name)]
        to: Option<String>,
    },
    /// Checks an archive or OCI layout, without a cluster
    Check {
        /// The archive, or the layout's folder
        path: PathBuf,
        /// The image's name inside the layout
        #[arg(short, long)]
        tag: Option<String>,
    },
    /// Lists the stored images
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Shows images in detail
    Inspect(Named<Image>),
    /// Removes images that no service uses
    #[command(visible_alias = "remove")]
    Rm(Named<Image>),
    /// Removes every image that no service uses
    Prune,
}

/// Flags of `image pack`.
#[derive(Debug, Args)]
pub(crate) struct Pack {
    /// The static program
    program: PathBuf,
    /// Name of the image, like web:1
    #[arg(short, long, value_parser = image_name)]
    tag: String,
    /// Writes a tar instead of storing the image; it must not exist
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    options: PackOptions,
}

pub(crate) async fn run(verb: ImageVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        ImageVerb::Pack(options) => pack_and_store(&options, app).await,
        ImageVerb::Load { path, tag } => {
            let id = load(&path, tag.as_deref(), app).await?;
            app.print_id(&id)
        }
        ImageVerb::Pull { image, tag } => {
            let mut connection = app.connect()?;
            let id = pull(&mut app.progress(), &mut connection, &image, tag).await?;
            app.print_id(&id)
        }
        ImageVerb::Push { image, to } => push_out(app, image, to).await,
        ImageVerb::Check { path, tag } => {
            let image = Layout::open(&path)?.verify(tag.as_deref())?;
            app.show(|| checked_for_people(&image), || checked_json(&image))
        }
        ImageVerb::Ls(filters) => noun::ls::<Image>(app, &filters).await,
        ImageVerb::Inspect(it) => noun::inspect::<Image>(app, &it.selectors).await,
        ImageVerb::Rm(it) => noun::rm(app, Image::ABOUT, &it.selectors, false, Known::ById).await,
        ImageVerb::Prune => {
            let mut connection = app.connect()?;
            let unused: Vec<Image> = noun::unused(&mut connection).await?;
            noun::prune(app, &mut connection, &unused, "").await
        }
    }
}

async fn pack_and_store(options: &Pack, app: &mut App<'_>) -> Result<(), Refusal> {
    let program = input::needed(&options.program, PROGRAM_BYTES)?;
    let name = options.program.file_name().unwrap_or_default();
    let said = PackOptions {
        program_name: name.to_string_lossy().into_owned(),
        reference: Some(options.tag.clone()),
        ..options.options.clone()
    };
    let packed = pack(&program, &said)?;
    if let Some(path) = &options.output {
        write_new(path, &packed.archive)?;
        return app.print(&format!("{}\n", packed.manifest));
    }
    let id = store(app, &packed, &options.tag).await?;
    app.print_id(&id)
}

/// Stores an image that this program made; its id.
pub(crate) async fn store(app: &mut App<'_>, packed: &Packed, name: &str) -> Result<Vec<u8>, Refusal> {
    let file = NamedTempFile::new().and_then(|mut file| file.write_all(&packed.archive).map(|()| file));
    let file = file.or_refuse(Code::Unwritable, "temporary file", "make room in $TMPDIR")?;
    load(file.path(), Some(name), app).await
}

async fn load(path: &Path, tag: Option<&str>, app: &mut App<'_>) -> Result<Vec<u8>, Refusal> {
    let layout = Layout::open(path)?;
    let image = match layout.find(tag) {
        // A layout with one image may be given any name.
        Err(refusal) if tag.is_some() && refusal.code() == Code::AmbiguousImage => {
            layout.find(None).map_err(|_| refusal)?
        }
        found => found?,
    };
    let name = name_of(&image, tag, path)?;
    let (layout, image) = (Arc::new(layout), Arc::new(image));
    let mut connection = app.connect()?;
    let progress = RefCell::new(app.progress());
    let place = format!("image {name}");
    let request = CreateImageRequest {
        request_id: text::new_id().to_vec(),
        image_id: text::new_id().to_vec(),
        name,
        manifest_digest: image.manifest.digest.as_bytes().to_vec(),
        manifest_size: image.manifest.size,
    };
    let mut examined = Some(examine(layout.clone(), image.clone()));
    let send = async |control| push(&control, &layout, &image, &progress).await;
    let mut pushes = 0;
    loop {
        let pushed = connection.call(Effect::Change, Patience::BLOBS, &place, &send);
        match examined.take() {
            Some(examined) => drop(tokio::try_join!(examined, pushed)?),
            None => pushed.await?,
        }
        pushes += 1;
        // Acknowledged once a majority of managers holds every blob.
        let made = connection.change_within(Patience::BLOBS, &place, request.clone(), Control::create_image);
        match made.await {
            // The manager that took the blobs is out of the others' reach: they are sent to the one that answers now.
            Err(refusal) if refusal.code() == Code::NotFound && pushes < PUSHES => {}
            answer => return Ok(answer?.id),
        }
    }
}

/// What the image will be called in the cluster.
fn name_of(image: &Manifest, tag: Option<&str>, path: &Path) -> Result<String, Refusal> {
    let help = "name it with -t";
    match (tag, image.reference.as_deref()) {
        (Some(tag), _) => Ok(tag.to_owned()),
        (None, Some(name)) => image_name(name).or_refuse(Code::BadField, format!("name '{name}'"), help),
        (None, None) => {
            Err("it contains no image name").or_refuse(Code::AmbiguousImage, path.display(), help)
        }
    }
}

/// Whether workers can unpack the layers, found out while they are sent, by a thread that nobody waits for where that fails.
async fn examine(layout: Arc<Layout>, image: Arc<Manifest>) -> Result<u64, Refusal> {
    let (told, examined) = oneshot::channel();
    std::thread::spawn(move || told.send(layout.examine(&image)));
    examined.await.expect("it does not panic")
}

/// Sends an image's blobs, a few at a time: a manager computes the digest of each, which takes longer than sending it.
async fn push(
    control: &Control,
    layout: &Layout,
    image: &Manifest,
    progress: &RefCell<Progress<'_>>,
) -> Result<Response<()>, Status> {
    let layers = image.layers.iter().map(|layer| &layer.blob);
    let blobs = layers.chain([&image.config, &image.manifest]);
    let pushes = blobs.map(|blob| push_blob(control.clone(), layout, blob, progress));
    let pushes = futures::stream::iter(pushes).buffer_unordered(PUSHED_AT_ONCE);
    pushes.try_collect().await.map(Response::new)
}

/// Sends a blob, unless the managers have it.
async fn push_blob(
    mut control: Control,
    layout: &Layout,
    blob: &Blob,
    progress: &RefCell<Progress<'_>>,
) -> Result<(), Status> {
    let short: String = blob.digest.hex().chars().take(12).collect();
    let size = text::bytes(blob.size);
    progress.borrow_mut().set(&short, &format!("sending {size}"));
    let header = Message::Header(BlobHeader {
        digest: blob.digest.as_bytes().to_vec(),
        size: blob.size,
    });
    let content = layout.blob(blob);
    let content = content.map_err(|refusal| Status::failed_precondition(refusal.one_line()))?;
    let messages = std::iter::once(header).chain(chunks(content).map(Message::Data));
    let messages = messages.map(|it| PushBlobRequest { message: Some(it) });
    let answer = control.push_blob(tokio_stream::iter(messages)).await?;
    let there = if answer.get_ref().existed {
        ", was there"
    } else {
        ""
    };
    progress.borrow_mut().set(&short, &format!("{size}{there}"));
    Ok(())
}

impl Shown for Image {
    const HEADERS: &'static [&'static str] = &["ID", "NAME", "DIGEST", "SIZE", "CREATED"];
    const KEYS: &'static [&'static str] = &["id", "name", "digest"];

    fn cells(&self, _: &Listed, app: &App<'_>) -> Vec<String> {
        let digest = digest(&self.manifest_digest);
        let shown = if app.global.no_trunc { digest.len() } else { 19 };
        vec![
            app.id_cell(&text::id(&self.id)),
            self.name.clone(),
            digest.chars().take(shown).collect(),
            text::bytes(self.size),
            text::from_now(noun::created_at(self)),
        ]
    }

    fn json(&self, _: &Listed) -> Value {
        let config = self.config.clone().unwrap_or_default();
        json!({
            "id": text::id(&self.id),
            "name": self.name,
            "digest": digest(&self.manifest_digest),
            "config_digest": digest(&self.config_digest),
            "size": self.size,
            "layers": self.layers.iter().map(|layer| json!({
                "digest": digest(&layer.digest), "size": layer.size, "media_type": layer.media_type,
            })).collect::<Vec<_>>(),
            "config": {
                "entrypoint": config.entrypoint, "command": config.command, "environment": config.environment,
                "user": config.user, "working_dir": config.working_dir,
                "volumes": config.volumes, "exposed_ports": config.exposed_ports,
                "health": config.health.as_ref().map(service::health_json),
                "stop_signal": match config.stop_signal { 0 => 15, signal => signal },
            },
            "created_at": text::time(noun::created_at(self)),
        })
    }
}

/// A digest as images write it.
pub(super) fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", crate::node::hex(bytes))
}

/// Writes a file whole or not at all, and over nothing: the name appears once the content is on disk.
fn write_new(path: &Path, content: &[u8]) -> Result<(), Refusal> {
    let write = || {
        let mut file = NamedTempFile::new_in(folder_of(path))?;
        file.write_all(content)?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path).map(drop).map_err(|e| e.error)
    };
    let help = "choose a new name in a writable folder";
    write().or_refuse(Code::Unwritable, path.display(), help)
}

fn checked_json(image: &Manifest) -> Value {
    let layers = || image.layers.iter().map(|it| &it.blob);
    json!({
        "name": image.reference,
        "manifest": image.manifest.digest.to_string(),
        "config": image.config.digest.to_string(),
        "layers": layers().map(|it| json!({ "digest": it.digest.to_string(), "size": it.size })).collect::<Value>(),
        "layer_bytes": layers().map(|it| it.size).sum::<u64>(),
        "left_out": image.left_out,
    })
}

fn checked_for_people(image: &Manifest) -> String {
    let mut out = vec![
        format!("name      {}", image.reference.as_deref().unwrap_or("-")),
        format!("manifest  {}", image.manifest.digest),
        format!("config    {}", image.config.digest),
    ];
    for Blob { digest, size } in image.layers.iter().map(|it| &it.blob) {
        out.push(format!("layer     {digest}  {size} bytes"));
    }
    if let Some(count @ 1..) = image.left_out {
        out.push(format!(
            "left out  {count} devices and pipes, which no task will see"
        ));
    }
    lines(&out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::limits;

    #[test]
    fn a_file_that_exists_is_not_written_over() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("x.tar");
        write_new(&path, b"one").expect("a new file");
        assert_eq!(
            write_new(&path, b"two").map_err(|e| e.code()),
            Err(Code::Unwritable)
        );
        assert_eq!(std::fs::read(&path).expect("it is there"), b"one");
    }

    #[test]
    fn a_blob_is_cut_into_messages_and_loses_nothing() {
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
