//! A validated assignment from a manager. These types guarantee ids of the right length, known states and
//! bounded lists.

use bulkhead_launcher::message::{Compression, DiffId, FileOwner, SecretFile, VolumeId as LaunchVolume};
use bulkhead_proto::ids::ParseIdError;
use bulkhead_proto::wire::DesiredState;
use bulkhead_proto::{Digest, ImageId, SecretId, ServiceId, TaskId, VolumeId, limits, wire};

/// A task that is this node's.
#[derive(Debug, Clone, PartialEq)]
pub struct Assignment {
    /// Which task.
    pub task: TaskId,
    /// Whose task.
    pub service: ServiceId,
    /// The service's name, for the task's host name and for messages.
    pub service_name: String,
    /// Which replica.
    pub slot: u32,
    /// The fencing epoch of its start.
    pub fence: u64,
    /// What is wanted. From [`DesiredState::Shutdown`] on it is stopped, and its record and log stay for as long as the task is this node's.
    pub desired: DesiredState,
    /// Not to be started before, in milliseconds since 1970.
    pub start_after_ms: i64,
    /// The image it is made of.
    pub image: ImageId,
    /// An image of files that it has over those of its own.
    pub files: Option<ImageId>,
    /// The secrets and configs that it gets as files.
    pub given: Vec<Given>,
    /// Those with which TLS ends at published ports. Its programs do not get them.
    pub sites: Vec<(SecretId, u32)>,
    /// The volumes of those mounts of the spec that name one, in their order.
    pub volumes: Vec<Volume>,
    /// What else the user asked for; read once, by [`super::start::task_spec`].
    pub spec: wire::ServiceSpec,
}

/// A secret or config that a task gets as a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Given {
    /// Which one.
    pub id: SecretId,
    /// The file; its size is known with its value.
    pub file: SecretFile,
    /// Whether places in it are filled in for each task.
    pub template: bool,
}

fn given(
    number: &[u8],
    name: &str,
    path: &str,
    owner: Option<wire::FileOwner>,
    template: bool,
) -> Result<Given, Malformed> {
    let owner = owner.map(|wire::FileOwner { uid, gid, mode }| FileOwner { uid, gid, mode });
    let file = SecretFile {
        name: name.to_owned(),
        size: 0,
        path: path.to_owned(),
        owner,
    };
    Ok(Given {
        id: id(number)?,
        file,
        template,
    })
}

/// A volume as its task is given it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Volume {
    /// Which one.
    pub id: VolumeId,
    /// Bytes that fit on it, and the key of its content; nothing: as much as on the disk.
    pub sized: Option<(u64, SecretId)>,
}

impl Assignment {
    /// The keys of its volumes, in their order.
    pub fn keys(&self) -> impl Iterator<Item = SecretId> {
        self.volumes.iter().filter_map(|it| Some(it.sized?.1))
    }

    /// All secrets and configs that it takes.
    pub fn needed(&self) -> impl Iterator<Item = SecretId> {
        let given = self.given.iter().map(|it| it.id);
        let sites = self.sites.iter().map(|(id, _)| *id);
        self.keys().chain(given).chain(sites)
    }
}

/// An image as the managers describe it.
#[derive(Debug, Clone, PartialEq)]
pub struct Image {
    /// Which image.
    pub id: ImageId,
    /// Its name, for messages.
    pub name: String,
    /// Base first.
    pub layers: Vec<Layer>,
    /// Defaults for its tasks.
    pub config: wire::ImageConfig,
}

/// A layer: the blob that carries it and the archive inside.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Layer {
    /// The blob, as it travels.
    pub blob: Digest,
    /// Its size in bytes.
    pub size: u64,
    /// How it is compressed.
    pub compression: Compression,
    /// The digest of the archive inside.
    pub diff: Digest,
}

/// A layer's name at the launcher.
pub(super) fn diff_id(diff: Digest) -> DiffId {
    DiffId::try_from(diff.to_string()).expect("a digest's text is sha256: and 64 lower-case hex digits")
}

/// A volume's name at the launcher.
pub(crate) fn volume(id: VolumeId) -> LaunchVolume {
    LaunchVolume::try_from(id.to_string()).expect("26 letters and digits suit the launcher")
}

/// How a layer's blob is compressed, by its media type (image specification, "layer.md").
fn compression(media_type: &str) -> Result<Compression, Malformed> {
    match media_type {
        "application/vnd.oci.image.layer.v1.tar" => Ok(Compression::None),
        "application/vnd.oci.image.layer.v1.tar+gzip"
        | "application/vnd.docker.image.rootfs.diff.tar.gzip" => Ok(Compression::Gzip),
        "application/vnd.oci.image.layer.v1.tar+zstd" => Ok(Compression::Zstd),
        other => Err(Malformed(format!(
            "a layer has the media type '{}', which is none of tar, tar+gzip and tar+zstd",
            other.chars().take(100).collect::<String>()
        ))),
    }
}

/// An assignment that no correct manager sends.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed assignment: {0}")]
pub struct Malformed(pub String);

impl TryFrom<wire::AssignedTask> for Assignment {
    type Error = Malformed;

    fn try_from(assigned: wire::AssignedTask) -> Result<Self, Malformed> {
        let task = assigned.task.ok_or_else(|| malformed("no task"))?;
        let spec = assigned.spec.ok_or_else(|| malformed("no spec"))?;
        let lists = [
            spec.secrets.len(),
            spec.configs.len(),
            spec.ports.len(),
            spec.tmpfs.len(),
            spec.volumes.len(),
        ];
        if lists.into_iter().any(|length| length > limits::SPEC_LIST_ENTRIES) {
            return Err(Malformed("a list of the service is over its limit".into()));
        }
        let named = spec.volumes.iter().filter(|it| !it.source.is_empty()).count();
        if (task.volumes.len(), assigned.volumes.len()) != (named, named) {
            return Err(malformed("its volumes do not match the service's mounts"));
        }
        let (files, sites): (Vec<_>, Vec<_>) = spec.secrets.iter().partition(|it| it.tls_port == 0);
        let files = files.into_iter();
        let secrets = files.map(|it| given(&it.secret_id, &it.name, &it.path, it.owner, false));
        let configs = spec.configs.iter();
        let configs = configs.map(|it| given(&it.config_id, &it.name, &it.path, it.owner, it.template));
        let sites = sites.into_iter();
        let sites = sites.map(|it| Ok((id(&it.secret_id)?, it.tls_port)));
        let volumes = task.volumes.iter().zip(&assigned.volumes);
        let volumes = volumes.map(|(volume, about)| {
            let sized = match about.size_bytes {
                0 => None,
                bytes => Some((bytes, id(&about.secret_id)?)),
            };
            let id = id(volume)?;
            Ok(Volume { id, sized })
        });
        let mut ports = spec.ports.iter().flat_map(|it| [it.host, it.target]);
        if let Some(number) = ports.find(|it| !(1..=u16::MAX.into()).contains(it)) {
            return Err(Malformed(format!("port {number}")));
        }
        Ok(Assignment {
            task: id(&task.id)?,
            service: id(&task.service_id)?,
            service_name: assigned.service_name,
            slot: task.slot,
            fence: task.fence,
            desired: desired(task.desired)?,
            start_after_ms: task.start_after,
            image: id(&spec.image_id)?,
            files: match &spec.files_id[..] {
                [] => None,
                files => Some(id(files)?),
            },
            given: secrets.chain(configs).collect::<Result<_, _>>()?,
            sites: sites.collect::<Result<_, Malformed>>()?,
            volumes: volumes.collect::<Result<_, Malformed>>()?,
            spec,
        })
    }
}

impl TryFrom<wire::Image> for Image {
    type Error = Malformed;

    fn try_from(image: wire::Image) -> Result<Self, Malformed> {
        let name = &image.name;
        let count = image.layers.len();
        let most = limits::IMAGE_LAYERS;
        if !(1..=most).contains(&count) {
            let why = format!("the image '{name}' has {count} layers; 1 to {most} are possible");
            return Err(Malformed(why));
        }
        Ok(Image {
            id: id(&image.id)?,
            name: image.name,
            layers: image.layers.iter().map(layer).collect::<Result<_, _>>()?,
            config: image.config.unwrap_or_default(),
        })
    }
}

fn layer(layer: &wire::ImageLayer) -> Result<Layer, Malformed> {
    let size = layer.size;
    let most = limits::BLOB_BYTES;
    if size > most {
        let why = format!("a layer has {size} bytes; {most} are the most");
        return Err(Malformed(why));
    }
    Ok(Layer {
        blob: digest(&layer.digest)?,
        size,
        compression: compression(&layer.media_type)?,
        diff: digest(&layer.diff_id)?,
    })
}

fn desired(number: i32) -> Result<DesiredState, Malformed> {
    match DesiredState::try_from(number) {
        Ok(DesiredState::Unspecified) | Err(_) => Err(Malformed(format!("desired state {number}"))),
        Ok(desired) => Ok(desired),
    }
}

fn digest(bytes: &[u8]) -> Result<Digest, Malformed> {
    let digest = bytes.try_into().map(Digest::from_bytes);
    digest.map_err(|_| Malformed("a digest that is not SHA-256".into()))
}

pub(super) fn id<'a, T: TryFrom<&'a [u8], Error = ParseIdError>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    T::try_from(bytes).map_err(|error| Malformed(error.to_string()))
}

fn malformed(why: &str) -> Malformed {
    Malformed(why.to_owned())
}
