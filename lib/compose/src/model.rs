//! A stack file after merging and variable interpolation, as `bulkhead stack config` prints it.
//!
//! Times are in milliseconds and sizes in bytes. Settings that the file omits are omitted here too, and take
//! the cluster's defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use bulkhead_proto::nfs::DockerNfsOptions;
use bulkhead_proto::wire::ServiceSpec;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use crate::file_access::LocalFileAccess;
use crate::finding::StackFileFinding;
use crate::value::pull_policy::PullPolicy;

/// A map of strings.
pub(crate) type StringMap = BTreeMap<String, String>;
/// Top-level resources of one kind, by their key in the file.
pub(crate) type Resources = BTreeMap<String, ResourceDefinition>;

/// A complete stack file.
#[derive(Debug, Default, Serialize)]
pub struct ComposeApplication {
    /// The version of this output format.
    pub format: u32,
    /// The stack file's name.
    pub file: String,
    /// The stack file, followed by the files that override it.
    #[serde(skip)]
    pub files: Vec<PathBuf>,
    /// The directory that relative paths refer to.
    #[serde(skip)]
    pub directory: PathBuf,
    /// The local files that the stack may read.
    #[serde(skip)]
    pub file_access: LocalFileAccess,
    /// The stack's name.
    pub name: String,
    /// Whether the user has chosen the name, in the options or in the environment. Otherwise the stack's author has.
    #[serde(skip)]
    pub is_named_by_user: bool,
    pub errors: Vec<StackFileFinding>,
    pub services: Vec<ServiceDefinition>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: Resources,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: Resources,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub configs: Resources,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: Resources,
    pub denied: Vec<StackFileFinding>,
    pub warned: Vec<StackFileFinding>,
    /// The mounted local paths that become volumes, and the writable directories that are mounted read-only
    /// instead.
    #[serde(skip)]
    pub local_directories: Vec<LocalDirectory>,
}

impl ComposeApplication {
    /// Returns the output of `stack config`. For an invalid file it has only the errors and the denied settings,
    /// because a partial result could be misleading.
    #[must_use]
    pub fn into_config(self) -> Self {
        if self.errors.is_empty() {
            return self;
        }
        Self {
            format: self.format,
            file: self.file,
            name: self.name,
            errors: self.errors,
            denied: self.denied,
            ..Self::default()
        }
    }

    /// Returns the keys of the secrets that backup jobs use.
    pub fn backup_secrets(&self) -> impl Iterator<Item = &String> {
        let backups = self.volumes.values().filter_map(|volume| volume.backup.as_ref());
        backups.flat_map(BackupDefinition::secrets)
    }

    /// Returns whether a config is stored in the cluster under its name. Other configs are uploaded with
    /// their service's files.
    pub(crate) fn is_cluster_config(&self, name: &str) -> bool {
        let config = self.configs.get(name);
        config.is_some_and(|config| config.external || config.template)
    }

    /// Returns the stack file settings that the sandbox always denies. An administrator cannot grant permission
    /// for these settings.
    pub fn ungrantable_denials(&self) -> impl Iterator<Item = &StackFileFinding> {
        self.denied.iter().filter(|finding| !finding.is_grantable)
    }
}

/// The definition of one service in a stack file, before its references to other resources are resolved.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ServiceDefinition {
    pub name: String,
    /// The service's settings as `bulkhead stack config` prints them.
    #[serde(flatten)]
    pub(crate) shown: Map<String, Value>,
    /// The service's spec. It still refers to networks, volumes, secrets and configs by their keys in the
    /// stack file, not by their cluster names.
    #[serde(skip)]
    pub spec: ServiceSpec,
    /// The condition under which a deployment pulls the image, if the file specifies one.
    #[serde(skip)]
    pub pull_policy: Option<PullPolicy>,
    /// Whether the service has a `deploy` section, which marks it as written for Swarm.
    #[serde(skip)]
    pub(crate) has_deploy_section: bool,
    /// The instructions for building the service's image, if a deployment builds it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build: Option<BuildDefinition>,
    /// Local files and directories that are uploaded with the service.
    #[serde(skip)]
    pub(crate) local_files: Vec<LocalFile>,
    /// Notes on where the deployed service will differ from its definition in the stack file.
    #[serde(skip)]
    pub(crate) notes: Vec<String>,
    /// Reasons why the service cannot be deployed although the file is valid.
    #[serde(skip)]
    pub(crate) deploy_errors: Vec<String>,
}

/// A file or directory next to the stack file, and its path in the tasks.
#[derive(Debug, Clone)]
pub(crate) struct LocalFile {
    pub(crate) source: String,
    pub(crate) target: String,
    /// The directories below `source` that are not uploaded, because volumes hold them. Like `source`, they are relative
    /// to the stack file's directory.
    pub(crate) excluded: Vec<String>,
    /// The path at which the files are uploaded if a volume is mounted at `target`. The launcher applies them to it.
    pub(crate) staging_path: Option<String>,
}

/// A local directory that services mount, and the volume that holds its data in the cluster.
#[derive(Debug, Clone)]
pub struct LocalDirectory {
    /// The path relative to the stack file's directory, such as `./data`.
    pub path: String,
    /// The volume's key, without the stack's name.
    pub volume: String,
    /// Whether the services mount the volume. If not, the path is uploaded with each deployment.
    pub is_persistent: bool,
    /// Whether the local path has files that must be copied into a newly created volume.
    pub has_content: bool,
    /// Whether each deployment applies the local edits to the volume.
    pub follows_edits: bool,
}

/// The inputs for building an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct BuildDefinition {
    pub context: BuildContext,
    /// The additional contexts that are not images, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub additional_contexts: BTreeMap<String, BuildContext>,
    /// The Dockerfile: an absolute path, or a path within a context from a Git repository.
    #[serde(skip)]
    pub dockerfile: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dockerfile_inline: Option<String>,
    /// Options that `docker build` and `buildah build` share, each in the form `--NAME=VALUE`.
    pub options: Vec<String>,
    /// Further names for the image on the machine that builds it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<BuildSecret>,
    #[serde(skip)]
    pub(crate) platforms: Vec<String>,
}

/// A directory whose files a build can copy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuildContext {
    /// The repository that has the directory, unless the directory is local.
    pub repository: Option<GitRepository>,
    /// An absolute local path, or a relative path in the repository.
    pub directory: PathBuf,
}

/// A revision of a remote Git repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GitRepository {
    pub url: String,
    /// A branch, a tag, a commit or `HEAD`.
    pub reference: String,
}

impl fmt::Display for BuildContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(GitRepository { url, reference }) = &self.repository {
            write!(f, "{url}#{reference}:")?;
        }
        write!(f, "{}", self.directory.display())
    }
}

impl Serialize for BuildContext {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// A secret that a build can mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct BuildSecret {
    /// The name by which the Dockerfile refers to the secret.
    pub id: String,
    /// The secret's key in the stack file.
    pub source: String,
}

/// The scheduled backups of a volume. An empty string or 0 means that the file omits a setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct BackupDefinition {
    pub repository: String,
    /// The secret's key in the stack file.
    pub secret: String,
    pub schedule: String,
    #[serde(skip_serializing_if = "is_default")]
    pub keep_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub prune_secret: String,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_millis: u64,
}

impl BackupDefinition {
    /// Returns the key of the secret, and then that of the secret for pruning if there is one.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &String> {
        [&self.secret, &self.prune_secret]
            .into_iter()
            .filter(|key| !key.is_empty())
    }
}

/// A network, volume, config or secret.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct ResourceDefinition {
    /// Whether the resource already exists in the cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
    /// The resource's name in the cluster, if specified.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Whether a network has no external connectivity.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub driver_opts: StringMap,
    /// A volume's `x-size`, as the file writes it.
    #[serde(rename = "x-size", skip_serializing_if = "Option::is_none")]
    pub declared_size: Option<String>,
    /// The number of copies of a volume.
    #[serde(rename = "x-replicas", skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: StringMap,
    /// The path of the file with the secret's or config's content, as the stack file spells it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The environment variable that holds the secret's or config's content.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub environment: Option<String>,
    /// Whether placeholders in the content are expanded for each task.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub template: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupDefinition>,
}

impl ResourceDefinition {
    /// Returns a driver option, or an empty string if it is not set.
    pub(crate) fn option(&self, name: &str) -> &str {
        self.driver_opts.get(name).map_or("", String::as_str)
    }

    /// Returns a volume's size as the file writes it: `x-size`, the driver option `size`, or `size=` in the mount options `o`.
    pub(crate) fn size(&self) -> Option<&str> {
        let mut options = self.option("o").split(',');
        let own = self
            .declared_size
            .as_ref()
            .or(self.driver_opts.get("size"))
            .map(String::as_str);
        own.or_else(|| options.find_map(|option| option.strip_prefix("size=")))
    }

    /// Returns whether a volume's options make it a bind mount.
    pub(crate) fn is_bind_mount(&self) -> bool {
        self.option("o")
            .split(',')
            .any(|option| matches!(option, "bind" | "rbind"))
    }

    /// Returns a volume's options if it is on an NFS server.
    pub(crate) fn nfs_options(&self) -> Option<DockerNfsOptions<'_>> {
        matches!(self.option("type"), "nfs" | "nfs4").then(|| DockerNfsOptions {
            is_version_4: self.option("type") == "nfs4",
            mount_options: self.option("o"),
            device: self.option("device"),
        })
    }

    /// Returns whether this is Docker's predefined `host` network.
    pub(crate) fn is_host_network(&self) -> bool {
        self.external && self.name == "host"
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
