//! `image`: what the cluster's own store holds, and how it gets there.

use std::cell::RefCell;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bulkhead_proto::limits;
use bulkhead_proto::object::Stored as _;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    BlobHeader, CreateImageRequest, Image, Kind, ListRequest, Listed, PushBlobRequest, push_blob_request,
};
use clap::{Args, Subcommand};
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tonic::{Response, Status};

use super::exchange::{pull, push_out};
use super::{Blob, Layout, Manifest, PackOptions, Packed, pack};
use crate::app::App;
use crate::command::image_name;
use crate::connection::{Control, Effect, Patience, removal};
use crate::input;
use crate::noun::{self, Shown};
use crate::output::{Filters, Format, Progress, document, text};
use crate::refusal::{Code, Exit, Refusal};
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
    /// Checks such an image, without a cluster
    Check {
        /// The archive, or the layout's folder
        path: PathBuf,
        /// The image's name inside the layout
        #[arg(short, long)]
        tag: Option<String>,
    },
    /// Lists the stored images
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        filters: Filters,
    },
    /// Shows images whole
    Inspect {
        /// Names or ids, of which the first 12 characters will do
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
    /// Removes images that no service uses
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or ids, of which the first 12 characters will do
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
    },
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

pub(crate) async fn run(verb: ImageVerb, app: &mut App<'_>) -> Result<Exit, Refusal> {
    match verb {
        ImageVerb::Pack(options) => self::pack_and_store(&options, app).await?,
        ImageVerb::Load { path, tag } => {
            let id = load(&path, tag.as_deref(), app).await?;
            app.print(&format!("{}\n", text::id(&id)))?;
        }
        ImageVerb::Pull { image, tag } => {
            let mut connection = app.connect()?;
            let id = pull(&mut app.progress(), &mut connection, &image, tag).await?;
            app.print(&format!("{id}\n"))?;
        }
        ImageVerb::Push { image, to } => push_out(app, image, to).await?,
        ImageVerb::Check { path, tag } => {
            let image = Layout::open(&path)?.verify(tag.as_deref())?;
            app.print(&describe(&image, app.global.format.unwrap_or(Format::Table)))?;
        }
        ImageVerb::Ls { filters } => noun::ls::<Image>(app, &filters).await?,
        ImageVerb::Inspect { images } => noun::inspect::<Image>(app, &images).await?,
        ImageVerb::Rm { images } => noun::rm(app, Image::ABOUT, &images, false, noun::id).await?,
        ImageVerb::Prune => prune(app).await?,
    }
    Ok(Exit::Done)
}

async fn prune(app: &mut App<'_>) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    let all = connection.list(ListRequest::of(Kind::Image)).await?;
    let unused = all.iter().filter(|it| it.services.is_empty());
    let unused: Vec<&Image> = unused.filter_map(Listed::of).collect();
    if unused.is_empty() {
        app.say("every image is used by a service");
        return Ok(());
    }
    let names: Vec<&str> = unused.iter().map(|it| &*it.name).collect();
    app.confirm(&format!("Remove {}?", names.join(", ")))?;
    for image in unused {
        let place = format!("image {}", image.name);
        match connection.remove(&place, removal(Kind::Image, &image.id)).await {
            // A service can go back to it, or somebody was quicker.
            Err(refusal) if matches!(refusal.code(), Code::InUse | Code::NotFound) => {
                app.say(&refusal.to_string());
            }
            done => {
                done?;
                app.print(&format!("{}\n", image.name))?;
            }
        }
    }
    Ok(())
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
    app.print(&format!("{}\n", text::id(&id)))
}

/// Stores an image that this program made; its id.
pub(crate) async fn store(app: &mut App<'_>, packed: &Packed, name: &str) -> Result<Vec<u8>, Refusal> {
    let help = "make room in $TMPDIR";
    let refuse = |e: std::io::Error| Refusal::new(Code::Unwritable, "temporary file", e.to_string(), help);
    let mut file = tempfile::NamedTempFile::new().map_err(refuse)?;
    std::io::Write::write_all(&mut file, &packed.archive).map_err(refuse)?;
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
    let mut pushes = 0;
    let mut examined = Some(examine(layout.clone(), image.clone()));
    let answer = loop {
        let pushed = connection.call(Effect::Change, Patience::for_blobs(), &place, async |control| {
            push(&control, &layout, &image, &progress).await
        });
        match examined.take() {
            Some(examined) => drop(tokio::try_join!(examined, pushed)?),
            None => drop(pushed.await?),
        }
        pushes += 1;
        // Acknowledged once a majority of managers holds every blob.
        let answer = connection
            .call(Effect::Change, Patience::for_blobs(), &place, async |mut c| {
                c.create_image(request.clone()).await
            })
            .await;
        match answer {
            // The manager that took the blobs is out of the others' reach: they are sent to the one that answers now.
            Err(refusal) if refusal.code() == Code::NotFound && pushes < PUSHES => {}
            answer => break answer?,
        }
    };
    Ok(answer.id)
}

/// What the image will be called in the cluster.
fn name_of(image: &Manifest, tag: Option<&str>, path: &Path) -> Result<String, Refusal> {
    let refuse = |code, place, reason| Refusal::new(code, place, reason, "name it with -t");
    match (tag, image.reference.as_deref()) {
        (Some(tag), _) => Ok(tag.to_owned()),
        (None, Some(reference)) => image_name(reference)
            .map_err(|reason| refuse(Code::BadField, format!("name '{reference}'"), reason)),
        (None, None) => Err(refuse(
            Code::AmbiguousImage,
            path.display().to_string(),
            "it names no image".to_owned(),
        )),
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
    futures::stream::iter(blobs)
        .map(|blob| push_blob(control.clone(), layout, blob, progress))
        .buffer_unordered(PUSHED_AT_ONCE)
        .try_collect::<()>()
        .await
        .map(Response::new)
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
    let header = PushBlobRequest {
        message: Some(push_blob_request::Message::Header(BlobHeader {
            digest: blob.digest.as_bytes().to_vec(),
            size: blob.size,
        })),
    };
    let content = layout
        .blob(blob)
        .map_err(|refusal| Status::failed_precondition(refusal.one_line()))?;
    // A file that cannot be read on ends the stream early, and the manager sees a blob that is too short.
    let data = chunks(content).map(|data| PushBlobRequest {
        message: Some(push_blob_request::Message::Data(data)),
    });
    let messages = std::iter::once(header).chain(data);
    let answer = control
        .push_blob(tokio_stream::iter(messages))
        .await?
        .into_inner();
    let there = if answer.existed { ", was there" } else { "" };
    progress.borrow_mut().set(&short, &format!("{size}{there}"));
    Ok(())
}

/// The content of a reader in pieces that fit a message.
fn chunks(mut from: impl Read) -> impl Iterator<Item = Vec<u8>> {
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(limits::CHUNK_BYTES);
        // What cannot be read on ends here.
        let _ = from
            .by_ref()
            .take(limits::CHUNK_BYTES as u64)
            .read_to_end(&mut chunk);
        Some(chunk).filter(|it| !it.is_empty())
    })
}

impl Shown for Image {
    const HEADERS: &'static [&'static str] = &["ID", "NAME", "DIGEST", "SIZE", "CREATED"];
    const KEYS: &'static [&'static str] = &["id", "name", "digest"];

    fn cells(&self, _: &Listed, app: &App<'_>) -> Vec<String> {
        let digest = format!("sha256:{}", crate::node::hex(&self.manifest_digest));
        let shown = if app.global.no_trunc { digest.len() } else { 19 };
        vec![
            app.id_cell(&text::id(&self.id)),
            self.name.clone(),
            digest.chars().take(shown).collect(),
            text::bytes(self.size),
            text::distance(self.meta.as_ref().map_or(0, |m| m.created_at), text::now_ms()),
        ]
    }

    fn json(&self, _: &Listed) -> Value {
        json(self)
    }
}

fn json(image: &Image) -> Value {
    let digest = |bytes: &[u8]| format!("sha256:{}", crate::node::hex(bytes));
    let config = image.config.clone().unwrap_or_default();
    json!({
        "id": text::id(&image.id),
        "name": image.name,
        "digest": digest(&image.manifest_digest),
        "config_digest": digest(&image.config_digest),
        "size": image.size,
        "layers": image.layers.iter().map(|layer| json!({
            "digest": digest(&layer.digest), "size": layer.size, "media_type": layer.media_type,
        })).collect::<Vec<_>>(),
        "config": {
            "entrypoint": config.entrypoint, "command": config.command, "environment": config.environment,
            "user": config.user, "working_dir": config.working_dir,
            "volumes": config.volumes, "exposed_ports": config.exposed_ports,
            "health": config.health.as_ref().map(service::health_json),
            "stop_signal": match config.stop_signal { 0 => 15, signal => signal },
        },
        "created_at": text::time(image.meta.as_ref().map_or(0, |m| m.created_at)),
    })
}

/// Writes a file whole or not at all, and over nothing: the name appears once the content is on disk.
fn write_new(path: &Path, content: &[u8]) -> Result<(), Refusal> {
    let place = path.display().to_string();
    let help = "choose a new name in a writable folder";
    let refuse = |e: std::io::Error| Refusal::new(Code::Unwritable, &place, e.to_string(), help);
    let folder = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let mut file = tempfile::NamedTempFile::new_in(folder).map_err(refuse)?;
    std::io::Write::write_all(&mut file, content)
        .and_then(|()| file.as_file().sync_all())
        .map_err(refuse)?;
    file.persist_noclobber(path).map_err(|e| refuse(e.error))?;
    Ok(())
}

fn describe(image: &Manifest, format: Format) -> String {
    let name = image.reference.as_deref();
    let (manifest, config) = (image.manifest.digest, image.config.digest);
    let layers = || image.layers.iter().map(|it| &it.blob);
    if format != Format::Table {
        let shown = layers().map(|it| json!({ "digest": it.digest.to_string(), "size": it.size }));
        let value = json!({
            "name": name,
            "manifest": manifest.to_string(),
            "config": config.to_string(),
            "layers": shown.collect::<Vec<_>>(),
            "layer_bytes": layers().map(|it| it.size).sum::<u64>(),
            "left_out": image.left_out,
        });
        return document(&value, format);
    }
    let name = printable(name.unwrap_or("-"));
    let mut rows = format!("name      {name}\nmanifest  {manifest}\nconfig    {config}\n");
    for layer in layers() {
        rows += &format!("layer     {}  {} bytes\n", layer.digest, layer.size);
    }
    if let Some(left_out @ 1..) = image.left_out {
        rows += &format!("left out  {left_out} devices and pipes, which no task will see\n");
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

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
