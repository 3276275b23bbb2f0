//! A validated assignment from a manager. These types guarantee ids of the right length, known states and
//! bounded lists.

use bulkhead_launcher_protocol::message::{
    DiffId, FileOwner, LayerCompression, SecretFile, VolumeId as LaunchVolume,
};
use bulkhead_proto::ids::ParseIdError;
use bulkhead_proto::mount::SLOT_PLACEHOLDER;
use bulkhead_proto::wire::DesiredState;
use bulkhead_proto::{Digest, ImageId, NodeId, SecretId, ServiceId, TaskId, VolumeId, limits, wire};
use bulkhead_trust::ServiceDefinition;

/// A task that is assigned to this node.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskAssignment {
    /// The task's id.
    pub task: TaskId,
    /// The id of the task's service.
    pub service: ServiceId,
    /// The name of the task's service, which is used in the task's host name and in messages.
    pub service_name: String,
    /// The id of this node, for expanding template placeholders in the service spec.
    pub node: Option<NodeId>,
    /// The replica's slot number.
    pub slot: u32,
    /// Whether the task is idle, except for one exec command. It gets no connections and no health checks.
    pub is_one_off: bool,
    /// The fencing token of this task assignment. If the node runs the same task with a different token, that
    /// run is stale and is killed.
    pub fence: u64,
    /// The desired state. At [`DesiredState::Shutdown`] or any later state, the task is stopped, and its record and log
    /// are kept for as long as it is assigned to this node.
    pub desired: DesiredState,
    /// The earliest start time, in milliseconds since the Unix epoch.
    pub start_after_ms: i64,
    /// The replica's restart count at the time when the managers sent the assignment.
    pub restarts: u32,
    /// Whether an earlier task of the replica may have run with the same spec version.
    pub resumes: bool,
    /// The task's image, or `None` for a backup job.
    pub image: Option<ImageId>,
    /// The task's operation, if its spec is that of a backup job.
    pub backup: Option<Box<wire::BackupRun>>,
    /// An image with additional files that is layered on top of the task's image.
    pub files: Option<ImageId>,
    /// Whether the task's stack has a disk limit.
    pub has_disk_limit: bool,
    /// Whether the task is stopping, and must be killed after [`limits::STOP_GRACE`] even if its grace period is longer.
    pub has_short_grace: bool,
    /// The secrets and configs that are mounted as files.
    pub file_mounts: Vec<FileMount>,
    /// The secrets that the proxy uses to terminate TLS, each with its published port. The task itself does
    /// not receive these secrets.
    pub tls_secrets: Vec<(SecretId, u32)>,
    /// The volume for each named volume mount in the service spec, in the same order.
    pub volumes: Vec<AssignedTaskVolume>,
    /// The rest of the user's spec, which is read once to build the launcher's task spec. If it matches the definition
    /// that it carries, its signed fields were decoded from that definition.
    pub spec: wire::ServiceSpec,
    /// The routes that the task keeps until a deployment has ended, with the definition that signs them.
    pub previous: Option<Box<wire::ServiceSpec>>,
}

/// A secret or config that is mounted into a task as a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileMount {
    /// The id of the secret or config.
    pub id: SecretId,
    /// The file to create in the task. Its size is set once the value is known.
    pub file: SecretFile,
    /// Whether the content is a template whose placeholders are expanded for each task.
    pub template: bool,
}

fn file_mount(
    number: &[u8],
    name: &str,
    path: &str,
    owner: Option<wire::FileOwner>,
    template: bool,
) -> Result<FileMount, MalformedAssignmentError> {
    let owner = owner.map(|wire::FileOwner { uid, gid, mode }| FileOwner { uid, gid, mode });
    let file = SecretFile {
        name: name.to_owned(),
        size: 0,
        path: path.to_owned(),
        owner,
    };
    Ok(FileMount {
        id: id(number)?,
        file,
        template,
    })
}

/// A volume that is assigned to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AssignedTaskVolume {
    /// The volume's id.
    pub id: VolumeId,
    /// The volume's size limit in bytes and the id of its encryption key, or `None` if the volume has no size
    /// limit.
    pub sized: Option<(u64, SecretId)>,
    /// Whether the volume has been used, and must therefore exist on this node.
    pub has_data: bool,
    /// Whether the volume has a replication record.
    pub is_replicated: bool,
}

/// Returns whether a task gets a named volume for `mount`. In place of a replica's own volume, a one-off task gets one that
/// is deleted with it.
pub(super) fn is_named(mount: &wire::VolumeMount, is_one_off: bool) -> bool {
    let is_temporary = mount.source.is_empty() || (is_one_off && mount.source.contains(SLOT_PLACEHOLDER));
    !is_temporary
}

impl TaskAssignment {
    /// Returns what the task does, if it belongs to a backup job.
    pub(super) fn backup_operation(&self) -> Option<wire::BackupOperation> {
        self.backup.as_ref().map(|run| run.operation())
    }

    /// Returns the names of the task's named volumes, in the order of `volumes`.
    pub(crate) fn volume_names(&self) -> Vec<String> {
        let named = self
            .spec
            .volumes
            .iter()
            .filter(|mount| is_named(mount, self.is_one_off));
        named
            .map(|mount| mount.source.replace(SLOT_PLACEHOLDER, &self.slot.to_string()))
            .collect()
    }

    /// Returns the ids of the volumes' encryption keys, in order.
    pub fn volume_keys(&self) -> impl Iterator<Item = SecretId> {
        self.volumes.iter().filter_map(|volume| Some(volume.sized?.1))
    }

    /// Returns the ids of all secrets and configs that the task needs.
    pub fn required_secrets(&self) -> impl Iterator<Item = SecretId> {
        let mounted = self.file_mounts.iter().map(|mount| mount.id);
        let sites = self.tls_secrets.iter().map(|(id, _)| *id);
        self.volume_keys().chain(mounted).chain(sites)
    }
}

/// The image of a task. Until `is_derived` is set, its layers and config are as the manager reported them,
/// and are not verified.
#[derive(Debug, Clone, PartialEq)]
pub struct AssignedImage {
    /// The image's id.
    pub id: ImageId,
    /// The image's name, for messages.
    pub name: String,
    /// The stack that owns the image, or an empty string.
    pub stack: String,
    /// The digest of the image's index, or of its manifest if it has no index. This is the digest that is signed.
    pub digest: Digest,
    /// Whether the worker has read the layers and the config from the image's own manifest, which it verified
    /// against `digest`.
    pub is_derived: bool,
    /// The layers, base first.
    pub layers: Vec<AssignedImageLayer>,
    /// The defaults for tasks that use the image.
    pub config: wire::ImageConfig,
}

impl AssignedImage {
    /// Returns the fields that identify the image.
    pub(super) fn identity(&self) -> wire::Image {
        wire::Image {
            id: self.id.to_wire(),
            name: self.name.clone(),
            stack: self.stack.clone(),
            manifest_digest: self.digest.as_bytes().to_vec(),
            ..Default::default()
        }
    }

    /// Returns a copy of the image with the layers and the config in `derived`, which the worker read from
    /// the verified manifest.
    pub(super) fn with_content(&self, derived: &wire::Image) -> Result<Self, MalformedAssignmentError> {
        let image = Self::try_from(wire::Image {
            layers: derived.layers.clone(),
            config: derived.config.clone(),
            ..self.identity()
        })?;
        Ok(Self {
            is_derived: true,
            ..image
        })
    }
}

/// An image layer: the blob that is transferred, and the archive that the blob contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AssignedImageLayer {
    /// The digest of the blob as it is transferred.
    pub blob: Digest,
    /// The blob's size in bytes.
    pub size: u64,
    /// The blob's compression.
    pub compression: LayerCompression,
    /// The id of the unpacked layer. Unless `claimed_diff` is set, it is the digest of the archive inside the blob (the OCI
    /// diff ID).
    pub diff: Digest,
    /// The diff ID in the config of an image that a stack owns. It is untrusted until the blob is unpacked.
    pub claimed_diff: Option<Digest>,
}

impl AssignedImageLayer {
    /// Derives the layer's cache ID from its blob's digest instead of its diff ID. The author of an image
    /// controls the diff IDs, and could otherwise get a layer of another stack's image from this node's
    /// cache.
    fn bound_to_blob(self) -> Self {
        if self.blob == self.diff {
            return self; // the blob is the archive
        }
        let hash = Digest::of(&[*self.blob.as_bytes(), *self.diff.as_bytes()].concat());
        Self {
            // Inverted, so that an attacker cannot supply a blob whose digest is this id.
            diff: Digest::from_bytes(hash.as_bytes().map(|byte| !byte)),
            claimed_diff: Some(self.diff),
            ..self
        }
    }
}

/// Converts a layer's digest to the launcher's id type.
pub(super) fn diff_id(diff: Digest) -> DiffId {
    DiffId::try_from(diff.to_string()).expect("a digest's text is sha256: and 64 lower-case hex digits")
}

/// Converts a volume id to the launcher's id type.
pub(crate) fn volume(id: VolumeId) -> LaunchVolume {
    LaunchVolume::try_from(id.to_string()).expect("26 letters and digits are a valid launcher id")
}

/// Returns the compression for a layer's media type (image specification, "layer.md").
fn compression(media_type: &str) -> Result<LayerCompression, MalformedAssignmentError> {
    bulkhead_oci::media_type::layer_compression(media_type).ok_or_else(|| {
        MalformedAssignmentError(format!(
            "unsupported layer media type '{}': expected tar, tar+gzip or tar+zstd",
            media_type.chars().take(100).collect::<String>()
        ))
    })
}

/// An invalid assignment, which a correct manager never sends.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the manager sent a malformed task assignment: {0}")]
pub struct MalformedAssignmentError(pub String);

impl TryFrom<wire::AssignedTask> for TaskAssignment {
    type Error = MalformedAssignmentError;

    fn try_from(assigned: wire::AssignedTask) -> Result<Self, MalformedAssignmentError> {
        let wire::AssignedTask {
            task,
            spec,
            service_name,
            volumes: assigned_volumes,
            has_disk_limit,
            has_short_grace,
            previous,
        } = assigned;
        let task = task.ok_or_else(|| malformed("no task"))?;
        let spec = spec.ok_or_else(|| malformed("no spec"))?;
        // A spec that differs from its definition stays as it is, and is denied at the level `services`. One that passes
        // the comparison is replaced, so that a bug in the comparison cannot let an unsigned value through.
        let spec = match ServiceDefinition::of_spec(&spec) {
            Ok(definition) => definition.build_spec(&spec),
            Err(_) => spec,
        };
        let lists = [
            spec.secrets.len(),
            spec.configs.len(),
            spec.ports.len(),
            spec.tmpfs.len(),
            spec.volumes.len(),
        ];
        if lists
            .into_iter()
            .any(|length| length > limits::MAX_SPEC_LIST_ENTRIES)
        {
            return Err(MalformedAssignmentError(
                "a list in the service spec exceeds its limit".into(),
            ));
        }
        let backup = spec
            .backup
            .is_some()
            .then(|| task.backup.clone().unwrap_or_default());
        let named = match spec.backup.as_ref().zip(backup.as_ref()) {
            Some((job, run)) => usize::from(job.uses_volume(run.operation())),
            None => spec
                .volumes
                .iter()
                .filter(|mount| is_named(mount, task.is_one_off()))
                .count(),
        };
        if (task.volumes.len(), assigned_volumes.len()) != (named, named) {
            return Err(malformed("the task's volumes do not match the service's mounts"));
        }
        let (files, sites): (Vec<_>, Vec<_>) = spec.secrets.iter().partition(|secret| secret.tls_port == 0);
        let files = files.into_iter();
        let secrets = files
            .map(|secret| file_mount(&secret.secret_id, &secret.name, &secret.path, secret.owner, false));
        let configs = spec.configs.iter();
        let configs = configs.map(|config| {
            file_mount(
                &config.config_id,
                &config.name,
                &config.path,
                config.owner,
                config.template,
            )
        });
        let sites = sites.into_iter();
        let sites = sites.map(|secret| Ok((id(&secret.secret_id)?, secret.tls_port)));
        let volumes = task.volumes.iter().zip(&assigned_volumes);
        let volumes = volumes.map(
            |(
                volume,
                wire::AssignedVolume {
                    size_bytes,
                    secret_id,
                    has_data,
                    is_replicated,
                },
            )| {
                let sized = match *size_bytes {
                    0 => None,
                    bytes => Some((bytes, id(secret_id)?)),
                };
                let id = id(volume)?;
                Ok(AssignedTaskVolume {
                    id,
                    sized,
                    has_data: *has_data,
                    is_replicated: *is_replicated,
                })
            },
        );
        let mut ports = spec.ports.iter().flat_map(|port| [port.host, port.target]);
        if let Some(number) = ports.find(|port| !(1..=u16::MAX.into()).contains(port)) {
            return Err(MalformedAssignmentError(format!("invalid port {number}")));
        }
        Ok(TaskAssignment {
            previous: previous.map(Box::new),
            task: id(&task.id)?,
            service: id(&task.service_id)?,
            service_name,
            node: id(&task.node_id).ok(),
            slot: task.slot,
            is_one_off: task.is_one_off(),
            fence: task.fence,
            desired: desired(task.desired)?,
            start_after_ms: task.start_after,
            restarts: task.restarts,
            resumes: task.resumes,
            image: if backup.is_some() {
                None
            } else {
                Some(id(&spec.image_id)?)
            },
            backup,
            files: match &spec.files_id[..] {
                [] => None,
                files => Some(id(files)?),
            },
            has_disk_limit,
            has_short_grace,
            file_mounts: secrets.chain(configs).collect::<Result<_, _>>()?,
            tls_secrets: sites.collect::<Result<_, MalformedAssignmentError>>()?,
            volumes: volumes.collect::<Result<_, MalformedAssignmentError>>()?,
            spec,
        })
    }
}

impl TryFrom<wire::Image> for AssignedImage {
    type Error = MalformedAssignmentError;

    fn try_from(image: wire::Image) -> Result<Self, MalformedAssignmentError> {
        let name = &image.name;
        let count = image.layers.len();
        let max = limits::MAX_IMAGE_LAYERS;
        if !(1..=max).contains(&count) {
            let reason = format!("the image '{name}' has {count} layers; it must have 1 to {max}");
            return Err(MalformedAssignmentError(reason));
        }
        let mut layers = image.layers.iter().map(layer).collect::<Result<Vec<_>, _>>()?;
        if !image.stack.is_empty() {
            layers = layers
                .into_iter()
                .map(AssignedImageLayer::bound_to_blob)
                .collect();
        }
        Ok(AssignedImage {
            id: id(&image.id)?,
            digest: digest(&image.manifest_digest)?,
            is_derived: false,
            name: image.name,
            stack: image.stack,
            layers,
            config: image.config.unwrap_or_default(),
        })
    }
}

fn layer(layer: &wire::ImageLayer) -> Result<AssignedImageLayer, MalformedAssignmentError> {
    let size = layer.size;
    let max = limits::MAX_BLOB_BYTES;
    if size > max {
        let reason = format!("a layer has {size} bytes; the limit is {max}");
        return Err(MalformedAssignmentError(reason));
    }
    Ok(AssignedImageLayer {
        blob: digest(&layer.digest)?,
        size,
        compression: compression(&layer.media_type)?,
        diff: digest(&layer.diff_id)?,
        claimed_diff: None,
    })
}

fn desired(number: i32) -> Result<DesiredState, MalformedAssignmentError> {
    match DesiredState::try_from(number) {
        Ok(DesiredState::Unspecified) | Err(_) => Err(MalformedAssignmentError(format!(
            "invalid desired state {number}"
        ))),
        Ok(desired) => Ok(desired),
    }
}

fn digest(bytes: &[u8]) -> Result<Digest, MalformedAssignmentError> {
    let digest = bytes.try_into().map(Digest::from_bytes);
    digest.map_err(|_| MalformedAssignmentError("a digest is not SHA-256".into()))
}

pub(super) fn id<'a, T: TryFrom<&'a [u8], Error = ParseIdError>>(
    bytes: &'a [u8],
) -> Result<T, MalformedAssignmentError> {
    T::try_from(bytes).map_err(|error| MalformedAssignmentError(error.to_string()))
}

fn malformed(reason: &str) -> MalformedAssignmentError {
    MalformedAssignmentError(reason.to_owned())
}
