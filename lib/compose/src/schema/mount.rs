//! Reads a service's mounts: volumes, tmpfs, local files next to the stack file, configs, secrets and bind
//! mounts.

use std::path::Path;

use bulkhead_proto::mount::is_time_zone;
use bulkhead_proto::spec::validate::is_engine_socket;
use bulkhead_proto::wire::{BindMount, ConfigReference, FileOwner, ServiceSpec, TmpfsMount, VolumeMount};
use bulkhead_proto::{nfs, template};
use serde_json::{Value as Json, json};

use crate::finding::StackFileFindingKind;
use crate::json::without_empty;
use crate::local_mount::{LocalMount, LocalPath};
use crate::location::SourceLocation;
use crate::schema::builder::ServiceBuilder;
use crate::schema::field::ComposeSchemaField::{Bool, Number, Size, Text};
use crate::schema::key::SchemaKey;
use crate::schema::reader::StackFileReader;
use crate::syntax::yaml::YamlNode;
use crate::value::file::{SECRETS_DIR, file_mode, secret_reference, user_id};
use crate::value::mount::ServiceMount;
use crate::value::tmpfs::{OPTIONS_HINT, apply_option, yaml_mode};

const VOLUME_HINT: &str = "write NAME:/path for a volume, or ./file:/path for a file next to the stack file";
const NO_PROPAGATION: &str = "mounts do not propagate between a task and its node";
pub(crate) const LIST_HINT: &str = "write each mount on a line that begins with '- '";

/// A mount as the file specifies it.
#[derive(Debug, Default)]
pub(crate) struct MountSpec {
    kind: Option<&'static str>,
    /// The volume name or path. An empty source comes from an unset variable, and is an error.
    source: Option<String>,
    target: String,
    read_only: bool,
    no_copy: bool,
    must_exist: bool,
    /// The options of the short syntax that have no effect, each with the reason.
    ignored: Vec<(String, &'static str)>,
    persist: Option<bool>,
    /// The options of a tmpfs, without its path.
    tmpfs: Option<TmpfsMount>,
}

pub(crate) const LONG_SYNTAX: &[SchemaKey<MountSpec>] = &[
    SchemaKey::<MountSpec>::custom("type", |reader, node, to| {
        to.kind = reader.word(node, &["volume", "bind", "tmpfs"]);
    })
    .note("volume, bind or tmpfs"),
    SchemaKey::field("source", Text(|object| object.source.get_or_insert_default())),
    SchemaKey::field("target", Text(|object| &mut object.target)),
    SchemaKey::field("read_only", Bool(|object| &mut object.read_only)),
    SchemaKey::field("x-persist", Bool(|object| object.persist.get_or_insert_default())),
    SchemaKey::custom("volume", |reader, node, to| {
        reader.fields(node, VOLUME_OPTIONS, to)
    }),
    SchemaKey::custom("tmpfs", |reader, node, to| reader.fields(node, TMPFS_OPTIONS, to)),
    SchemaKey::custom("bind", |reader, node, to| reader.fields(node, BIND_OPTIONS, to)),
    SchemaKey::unread("image").unsupported("use a volume, or copy the files into the image"),
    SchemaKey::unread("consistency").ignored_with_warning("applies only to non-Linux systems"),
];

pub(crate) const BIND_OPTIONS: &[SchemaKey<MountSpec>] = &[
    SchemaKey::<MountSpec>::custom("propagation", |reader, node, _| {
        if reader.text(node).is_some_and(|mode| !matches!(&*mode, "private" | "rprivate")) {
            reader.add(StackFileFindingKind::Unsupported, &node.location, NO_PROPAGATION, "remove the key");
        }
    })
    .note("private or rprivate"),
    SchemaKey::<MountSpec>::custom("create_host_path", |reader, node, to| {
        to.must_exist = reader.boolean(node) == Some(false);
    })
    .note("false: a missing local path is an error, and does not become a volume; a host path must always exist"),
    SchemaKey::unread("recursive").unsupported("mount each file system separately"),
    SchemaKey::unread("selinux").ignored_with_warning("files are not relabeled for SELinux"),
];

pub(crate) const VOLUME_OPTIONS: &[SchemaKey<MountSpec>] = &[
    SchemaKey::field("nocopy", Bool(|object| &mut object.no_copy)),
    SchemaKey::unread("labels").ignored_with_warning("volumes have no labels"),
    SchemaKey::unread("subpath").unsupported("mount the volume whole, or use a separate volume"),
];

pub(crate) const TMPFS_OPTIONS: &[SchemaKey<MountSpec>] = &[
    SchemaKey::field(
        "size",
        Size(|object| &mut object.tmpfs.get_or_insert_default().size_bytes),
    ),
    SchemaKey::<MountSpec>::custom("mode", tmpfs_mode)
        .note("a number: 0770 and 0o770 are octal, but 770 is decimal"),
];

fn tmpfs_mode(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut MountSpec) {
    let mount = to.tmpfs.get_or_insert_default();
    // As under Docker, 0 stands for the default.
    let Some(mode @ 1..) = reader.parse(node, "a mode up to 07777, like 0770", yaml_mode) else {
        return;
    };
    mount.set_mode(mode);
    // A decimal mode that restricts even the owner was probably meant to be octal.
    if mode & 0o700 != 0o700 && node.text().is_some_and(|text| !text.starts_with('0')) {
        reader.note(format!(
            "the tmpfs mode {mode} is decimal, and means 0{mode:o}; an octal mode begins with 0"
        ));
    }
}

/// Reads a service's `volumes`.
pub(crate) fn volumes(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    for item in reader.items(node, LIST_HINT) {
        if let Some(kind @ ("image" | "cluster" | "npipe")) = item.get("type").and_then(YamlNode::text) {
            let what = format!("a mount of type {kind} is not supported");
            let help = "use a volume, or copy the files into the image";
            reader.add(StackFileFindingKind::Unsupported, &item.location, what, help);
            continue;
        }
        let wanted = match item.text() {
            Some(text) => parse_short_syntax(text),
            None => Ok(reader.item(item, LONG_SYNTAX, MountSpec::default())),
        };
        let location = &item.location;
        match wanted {
            Err(what) => reader.bad_value(location, what, VOLUME_HINT),
            Ok(wanted) if wanted.target.starts_with('/') => wanted.mount(reader, location, to),
            Ok(wanted) if wanted.target.is_empty() => {
                reader.bad_value(location, "the mount has no target path", VOLUME_HINT)
            }
            Ok(wanted) => reader.bad_value(
                location,
                format!("'{}' is not an absolute path", wanted.target),
                VOLUME_HINT,
            ),
        }
    }
}

fn parse_short_syntax(text: &str) -> Result<MountSpec, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options),
        _ => return Err(format!("'{text}' has too many colon-separated parts")),
    };
    let mut wanted = MountSpec {
        source: source.map(str::to_owned),
        target: target.to_owned(),
        ..MountSpec::default()
    };
    for option in options.split(',') {
        match option {
            "ro" => wanted.read_only = true,
            "nocopy" => wanted.no_copy = true,
            "" | "rw" | "private" | "rprivate" => {} // every mount is private
            "z" | "Z" => wanted
                .ignored
                .push((option.to_owned(), "files are not relabeled for SELinux")),
            "cached" | "delegated" | "consistent" => {
                wanted
                    .ignored
                    .push((option.to_owned(), "it applies only to non-Linux systems"));
            }
            "shared" | "rshared" | "slave" | "rslave" => {
                return Err(format!("{NO_PROPAGATION}; remove '{option}'"));
            }
            other => {
                return Err(format!(
                    "'{other}' is not a valid option; the options are ro, rw and nocopy"
                ));
            }
        }
    }
    Ok(wanted)
}

impl MountSpec {
    /// Adds a mount to the service, and replaces any earlier mount at the same target path. An override file
    /// can therefore replace a mount of the base file.
    fn mount(self, reader: &mut StackFileReader<'_>, location: &SourceLocation, to: &mut ServiceBuilder) {
        let target = match self.target.trim_end_matches('/') {
            "" => &self.target,
            trimmed => trimmed,
        };
        for (option, reason) in &self.ignored {
            let what = format!("the mount option '{option}' has no effect");
            reader.add(StackFileFindingKind::Ignored, location, what, *reason);
        }
        crate::value::mount::clear(&mut to.spec, target);
        to.mounts.retain(|known| known["target"] != target);
        to.local_mounts.retain(|known| known.target != target);
        let is_path = self
            .source
            .as_ref()
            .is_some_and(|source| source.starts_with(['/', '.', '~']));
        if let Some((what, help)) = self.find_misplaced_option() {
            reader.bad_value(location, what, help);
        }
        let shown = match self.kind {
            Some("tmpfs") => self.add_tmpfs(target, &mut to.spec),
            Some("bind") if self.source.is_some() => self.add_path(reader, location, target, to),
            None if is_path => self.add_path(reader, location, target, to),
            _ => self.volume(reader, location, target, &mut to.spec),
        };
        let is_persistent = shown["kind"] != "tmpfs";
        if shown["kind"] != "beside" && self.persist.is_some_and(|wanted| wanted != is_persistent) {
            let what = "x-persist applies only to a local path, such as ./data";
            reader.bad_value(
                location,
                what,
                "remove it; a volume keeps its data, and a tmpfs does not",
            );
        }
        to.mounts.push(shown);
    }

    /// Returns the error and the hint for an option that the mount's type cannot apply.
    fn find_misplaced_option(&self) -> Option<(&'static str, &'static str)> {
        let has_source = self.source.as_ref().is_some_and(|source| !source.is_empty());
        match self.kind {
            Some("tmpfs") if self.read_only => Some(("a tmpfs cannot be read-only", "remove read_only")),
            Some("tmpfs") if has_source => Some(("a tmpfs has no source", "remove it, or change the type")),
            Some("tmpfs") if self.no_copy => Some(("nocopy applies only to a volume", "remove it")),
            Some("tmpfs") => None,
            Some("bind") if self.source.is_none() => Some(("the bind mount has no source", VOLUME_HINT)),
            _ if self.tmpfs.is_some() => Some((
                "tmpfs.size and tmpfs.mode apply only to a mount of type tmpfs",
                "limit a volume in its definition, with x-size: 1g",
            )),
            _ => None,
        }
    }

    // Each of the next three methods adds one kind of mount to the spec, and returns its `stack config` output.

    fn add_tmpfs(&self, target: &str, spec: &mut ServiceSpec) -> Json {
        let mount = TmpfsMount {
            path: target.to_owned(),
            ..self.tmpfs.clone().unwrap_or_default()
        };
        let shown = json!({
            "kind": "tmpfs",
            "target": target,
            "size": (mount.size_bytes != 0).then_some(mount.size_bytes),
            "mode": mount.mode.map(|mode| format!("{mode:04o}")),
            "uid": (mount.uid != 0).then(|| mount.uid.to_string()),
            "gid": (mount.gid != 0).then(|| mount.gid.to_string()),
            "exec": mount.exec.then_some(true),
        });
        spec.tmpfs.push(mount);
        without_empty(shown)
    }

    fn volume(
        &self,
        reader: &mut StackFileReader<'_>,
        location: &SourceLocation,
        target: &str,
        spec: &mut ServiceSpec,
    ) -> Json {
        if let Some(source) = &self.source {
            reader.refer(StackFileFindingKind::UndefinedVolume, source, location);
        }
        let source = self.source.as_deref().unwrap_or("");
        let mount = VolumeMount {
            source: source.to_owned(),
            path: target.to_owned(),
            read_only: self.read_only,
            no_copy: self.no_copy,
        };
        ServiceMount::Volume(mount).add_to(spec);
        without_empty(json!({
            "kind": "volume",
            "source": source,
            "target": target,
            "read_only": self.read_only,
            "no_copy": self.no_copy.then_some(true),
        }))
    }

    /// Adds a mount whose source is a path. It becomes either a mount of a local path next to the stack file,
    /// or a bind mount.
    fn add_path(
        &self,
        reader: &mut StackFileReader<'_>,
        location: &SourceLocation,
        target: &str,
        to: &mut ServiceBuilder,
    ) -> Json {
        let source = self.source.as_deref().unwrap_or("");
        let read_only = self.read_only;
        if self.no_copy {
            let what = "the mount option 'nocopy' has no effect";
            reader.add(StackFileFindingKind::Ignored, location, what, "remove it");
        }
        // An export has this form if Docker's options cannot express the source.
        if nfs::is_nfs(source) {
            match nfs::validate(source) {
                Ok(()) => report_nfs_source(reader, location, source),
                Err(error) => reader.bad_value(location, error.to_string(), error.hint()),
            }
            ServiceMount::host(source, target, read_only).add_to(&mut to.spec);
            return json!({ "kind": "host", "source": source, "target": target, "read_only": read_only });
        }
        if let Some(placeholder) = template::swarm_placeholders(source).next() {
            let what = format!("the placeholder {placeholder} is not expanded in a path");
            let help = "for a directory per replica, use a volume with {{.Task.Slot}} in its name";
            reader.bad_value(location, what, help);
        }
        if let Some(source) = LocalPath::resolve(reader, &location.source.directory, source) {
            if self.must_exist && source.is_missing() {
                let what = format!("{} does not exist, and create_host_path is false", source.name);
                reader.add(
                    StackFileFindingKind::Unreadable,
                    location,
                    what,
                    "create it, or correct the path",
                );
            }
            let shown =
                json!({ "kind": "beside", "source": source.name, "target": target, "read_only": read_only });
            to.local_mounts.push(LocalMount {
                source,
                target: target.to_owned(),
                read_only,
                persist: self.persist,
                location: location.clone(),
            });
            return shown;
        }
        let mount = BindMount {
            source: normalize(source),
            path: target.to_owned(),
            read_only,
        };
        let is_time_zone = source.starts_with('/') && is_time_zone(&mount);
        if is_time_zone && !read_only {
            reader.note(format!("{target} is mounted read-only"));
        }
        if (source, target) == ("/dev/urandom", "/dev/random") {
            let help = "remove it: since Linux 5.6, /dev/random does not block either";
            reader.add(
                StackFileFindingKind::Ignored,
                location,
                "this mount has no effect",
                help,
            );
        } else if is_time_zone || report_bind_mount(reader, location, source, read_only) {
            // The managers would suggest a grant for any host path in the spec.
            ServiceMount::Host(mount).add_to(&mut to.spec);
        }
        json!({ "kind": "host", "source": source, "target": target, "read_only": read_only })
    }
}

/// Reports a bind mount, explaining what it would expose to the task. Returns whether a grant can allow it.
fn report_bind_mount(
    reader: &mut StackFileReader<'_>,
    location: &SourceLocation,
    source: &str,
    read_only: bool,
) -> bool {
    let is_below = |directory: &str| Path::new(source).starts_with(directory);
    if is_engine_socket(&normalize(source)) {
        report_docker_socket(reader, location);
    } else if read_only && (is_below("/proc") || is_below("/sys")) {
        let what =
            format!("'{source}' exposes information about every process on the host, which requires a grant");
        let help = "'bulkhead node inspect' shows a node's resources";
        reader.add(StackFileFindingKind::HostFigures, location, what, help);
        reader
            .findings
            .mark_grantable(StackFileFindingKind::HostFigures, location);
        return true;
    } else if source.starts_with('/') {
        let what = format!("'{source}' is a host path, which requires a grant");
        let help = "use a volume and fill it with 'bulkhead volume import'; or add the path to the host's allowlist \
         and run 'bulkhead grant create bind-mount'";
        reader.add(StackFileFindingKind::BindMount, location, what, help);
        reader
            .findings
            .mark_grantable(StackFileFindingKind::BindMount, location);
        return true;
    } else {
        let what =
            format!("'{source}' is outside the stack file's directory, which a stack file may not read");
        let help = "move it into that directory; allow it with --allow-path PATH; or mount a named volume, and fill it with \
            'tar -C DIRECTORY -c . | bulkhead volume import NAME --node NODE'";
        reader.add(StackFileFindingKind::BindMount, location, what, help);
    }
    false
}

/// Reports that a valid NFS source needs a grant.
pub(crate) fn report_nfs_source(reader: &mut StackFileReader<'_>, location: &SourceLocation, source: &str) {
    let kind = StackFileFindingKind::NetworkFileSystem;
    let what = format!(
        "'{}' is an NFS export, which requires a grant",
        nfs::without_options(source)
    );
    let help = "add the export to the hosts' allowlists and run 'bulkhead grant create nfs'";
    reader.add(kind, location, what, help);
    reader.findings.mark_grantable(kind, location);
}

/// Reports that a service requests the container engine's socket.
pub(crate) fn report_docker_socket(reader: &mut StackFileReader<'_>, location: &SourceLocation) {
    let what = "access to the engine's socket is root access to its host, even if it is mounted read-only";
    let help = "an application that reads the cluster's state, such as a reverse proxy, should use x-cluster-api: \
     true instead, with tcp://cluster.internal:2375 as the socket";
    reader.add(StackFileFindingKind::DockerSocket, location, what, help);
}

/// Removes empty and `.` components from a path.
fn normalize(path: &str) -> String {
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    let plain: String = parts.map(|part| format!("/{part}")).collect();
    if plain.is_empty() { "/".to_owned() } else { plain }
}

/// Reads a service's `tmpfs`.
pub(crate) fn tmpfs(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    for (location, text) in reader.texts(node) {
        let (target, options) = text.split_once(':').unwrap_or((&text, ""));
        let wanted = MountSpec {
            kind: Some("tmpfs"),
            target: target.to_owned(),
            tmpfs: Some(read_tmpfs_options(reader, &location, options)),
            ..MountSpec::default()
        };
        if target.starts_with('/') {
            wanted.mount(reader, &location, to);
        } else {
            let what = format!("'{text}' is not a valid tmpfs mount");
            reader.bad_value(&location, what, "write /path, or /path:size=64m");
        }
    }
}

/// Reads the comma-separated mount options of a tmpfs. The result has no path.
pub(super) fn read_tmpfs_options(
    reader: &mut StackFileReader<'_>,
    location: &SourceLocation,
    options: &str,
) -> TmpfsMount {
    let mut mount = TmpfsMount::default();
    for option in options.split(',') {
        if option == "noatime" {
            let what = "the tmpfs option 'noatime' has no effect";
            reader.add(StackFileFindingKind::Ignored, location, what, "remove it");
        } else if let Err(error) = apply_option(&mut mount, option) {
            reader.add(
                StackFileFindingKind::Unsupported,
                location,
                error.to_string(),
                OPTIONS_HINT,
            );
        }
    }
    mount
}

/// A config or secret mounted as a file.
#[derive(Debug)]
pub(crate) struct FileMount {
    source: String,
    target: String,
    uid: String,
    gid: String,
    mode: u32,
    tls_port: u32,
}

pub(crate) const FILE: &[SchemaKey<FileMount>] = &[
    SchemaKey::field("source", Text(|object| &mut object.source)),
    SchemaKey::field("target", Text(|object| &mut object.target)),
    SchemaKey::field("uid", Text(|object| &mut object.uid)),
    SchemaKey::field("gid", Text(|object| &mut object.gid)),
    SchemaKey::<FileMount>::custom("mode", |reader, node, to| {
        let octal = |text: &str| file_mode(text.strip_prefix("0o").unwrap_or(text));
        to.mode = reader
            .parse(node, "a mode in octal, like 0440", octal)
            .unwrap_or(to.mode);
    })
    .note("octal, like 0440"),
    SchemaKey::<FileMount>::field("x-tls", Number(|object| &mut object.tls_port))
        .note("only for a secret: the published port that terminates TLS with it; the task gets no file"),
];

/// Reads a service's `configs`.
pub(crate) fn configs(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    for file in files(reader, node, to, StackFileFindingKind::UndefinedConfig, "/") {
        if file.tls_port != 0 {
            reader.bad_value(
                &node.location,
                "x-tls applies only to a secret",
                "store the certificate and its key in a secret",
            );
        }
        to.spec.configs.push(ConfigReference {
            owner: file.owner(reader),
            name: file.source,
            path: file.target,
            ..ConfigReference::default()
        });
    }
}

/// Reads a service's `secrets`.
pub(crate) fn secrets(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    for file in files(
        reader,
        node,
        to,
        StackFileFindingKind::UndefinedSecret,
        SECRETS_DIR,
    ) {
        let mut secret = secret_reference(file.source.clone(), &file.target, file.owner(reader));
        secret.tls_port = file.tls_port;
        to.spec.secrets.push(secret);
    }
}

/// Reads a service's `configs` or `secrets`, and records them for `stack config`. Relative target paths are
/// resolved against the given directory.
fn files(
    reader: &mut StackFileReader<'_>,
    node: &YamlNode,
    to: &mut ServiceBuilder,
    undefined: StackFileFindingKind,
    directory: &str,
) -> Vec<FileMount> {
    let mut files: Vec<FileMount> = Vec::new();
    for item in reader.items(node, LIST_HINT) {
        let mut file = FileMount {
            source: item.text().unwrap_or_default().to_owned(),
            target: String::new(),
            uid: "0".to_owned(),
            gid: "0".to_owned(),
            mode: 0o444,
            tls_port: 0,
        };
        if item.text().is_none() {
            file = reader.item(item, FILE, file);
        }
        if file.source.is_empty() {
            reader.bad_value(
                &item.location,
                "the secret or config entry has no 'source'",
                "write source: NAME",
            );
            continue;
        }
        if file.target.is_empty() {
            file.target.clone_from(&file.source);
        }
        if !file.target.starts_with('/') {
            file.target.insert_str(0, directory);
        }
        reader.refer(undefined, &file.source, &item.location);
        files.retain(|known| known.target != file.target || known.tls_port != file.tls_port);
        files.push(file);
    }
    to.mounts
        .extend(files.iter().map(|file| file.to_json(undefined.noun())));
    files
}

impl FileMount {
    fn to_json(&self, kind: &str) -> Json {
        let mode = format!("{:04o}", self.mode);
        json!({ "kind": kind, "source": self.source, "target": self.target, "uid": self.uid, "gid": self.gid, "mode": mode })
    }

    /// Returns the owner and mode, or `None` if they are the defaults.
    fn owner(&self, reader: &mut StackFileReader<'_>) -> Option<FileOwner> {
        let (Some(uid), Some(gid), mode) = (user_id(&self.uid), user_id(&self.gid), self.mode) else {
            reader.deploy_error(format!(
                "uid and gid of {} must be numbers up to 65534",
                self.source
            ));
            return None;
        };
        let is_usual = self.uid == "0" && self.gid == "0" && mode == 0o444;
        (!is_usual).then_some(FileOwner { uid, gid, mode })
    }
}
