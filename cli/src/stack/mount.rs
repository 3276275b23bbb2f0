//! Reads what a service mounts: volumes, tmpfs, files beside the stack file, configs, secrets, and folders of the host.

use std::path::{Component, Path, PathBuf};

use bulkhead_proto::wire::{ConfigReference, FileOwner, ServiceSpec, TmpfsMount};
use serde_json::{Value as Json, json};

use super::field::Field::{Size, Text, Truth};
use super::finding::Kind;
use super::key::{Key, Reader, without_empty};
use super::model::Beside;
use super::service::Draft;
use super::yaml::{Node, Place};
use crate::mount::Mount;
use crate::service::given;

const VOLUME: &str = "write NAME:/path for a volume, or ./file:/path for what is beside this file";
pub(super) const LIST: &str = "write each on a line that begins with '- '";

/// A mount while it is read.
#[derive(Debug, Default)]
struct Wanted {
    kind: Option<&'static str>,
    /// An empty one is a variable without a value, which is a mistake.
    source: Option<String>,
    target: String,
    read_only: bool,
    no_copy: bool,
    size: Option<u64>,
}

const LONG: &[Key<Wanted>] = &[
    Key::<Wanted>::custom("type", |it, node, to| {
        to.kind = it.word(node, &["volume", "bind", "tmpfs"]);
    })
    .note("volume, bind or tmpfs"),
    Key::field("source", Text(|it| it.source.get_or_insert_default())),
    Key::field("target", Text(|it| &mut it.target)),
    Key::field("read_only", Truth(|it| &mut it.read_only)),
    Key::custom("volume", |it, node, to| it.fields(node, OF_VOLUME, to)),
    Key::custom("tmpfs", |it, node, to| it.fields(node, OF_TMPFS, to)),
    Key::unread("bind").accepted("how a host shares it with others"),
    Key::unread("consistency").accepted("for other systems than Linux"),
];

const OF_VOLUME: &[Key<Wanted>] = &[
    Key::field("nocopy", Truth(|it| &mut it.no_copy)),
    Key::unread("labels").accepted(""),
    Key::unread("subpath").unsupported("mount the volume whole, or use a separate volume"),
];

const OF_TMPFS: &[Key<Wanted>] = &[
    Key::field("size", Size(|it| it.size.get_or_insert_default())),
    Key::unread("mode").accepted(""),
];

/// `volumes` of a service.
pub(super) fn volumes(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    for item in it.items(node, LIST) {
        let wanted = match item.text() {
            Some(text) => short(text),
            None => Ok(it.item(item, LONG, Wanted::default())),
        };
        let place = &item.place;
        match wanted {
            Err(what) => it.bad(place, what, VOLUME),
            Ok(wanted) if wanted.target.starts_with('/') => wanted.mount(it, place, to),
            Ok(wanted) if wanted.target.is_empty() => it.bad(place, "the mount has no target path", VOLUME),
            Ok(wanted) => it.bad(
                place,
                format!("'{}' is not an absolute path", wanted.target),
                VOLUME,
            ),
        }
    }
}

fn short(text: &str) -> Result<Wanted, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => (None, target, ""),
        [source, target] => (Some(source), target, ""),
        [source, target, options] => (Some(source), target, options),
        _ => return Err(format!("'{text}' has too many parts")),
    };
    let mut wanted = Wanted {
        source: source.map(str::to_owned),
        target: target.to_owned(),
        ..Wanted::default()
    };
    for option in options.split(',') {
        match option {
            "ro" => wanted.read_only = true,
            "nocopy" => wanted.no_copy = true,
            // How a host labels it and shares it with others: here it does neither.
            "" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" | "private" | "rprivate"
            | "shared" | "rshared" | "slave" | "rslave" => {}
            other => {
                return Err(format!(
                    "'{other}' is not a valid option; the options are ro and rw"
                ));
            }
        }
    }
    Ok(wanted)
}

impl Wanted {
    /// Mounts it in place of what the tasks have there: of two files that mount something at one place, the later one counts.
    fn mount(self, it: &mut Reader<'_>, place: &Place, to: &mut Draft) {
        let target = match self.target.trim_end_matches('/') {
            "" => &self.target,
            trimmed => trimmed,
        };
        crate::mount::clear(&mut to.spec, target);
        to.mounts.retain(|known| known["target"] != target);
        it.service.beside.retain(|known| known.target != target);
        let is_path = self
            .source
            .as_ref()
            .is_some_and(|it| it.starts_with(['/', '.', '~']));
        to.mounts.push(match self.kind {
            Some("tmpfs") => self.memory(target, &mut to.spec),
            Some("bind") if self.source.is_some() => self.path(it, place, target, &mut to.spec),
            None if is_path => self.path(it, place, target, &mut to.spec),
            _ => self.volume(it, place, target, &mut to.spec),
        });
    }

    // Each of the next three adds a kind of mount to the spec, and returns what `stack config` shows of it.

    fn memory(&self, target: &str, spec: &mut ServiceSpec) -> Json {
        // Each task has one at /tmp anyway.
        if target != "/tmp" || self.size.is_some() {
            let path = target.to_owned();
            let size_bytes = self.size.unwrap_or(0);
            spec.tmpfs.push(TmpfsMount { path, size_bytes });
        }
        without_empty(json!({ "kind": "tmpfs", "target": target, "size": self.size }))
    }

    fn volume(&self, it: &mut Reader<'_>, place: &Place, target: &str, spec: &mut ServiceSpec) -> Json {
        if let Some(source) = &self.source {
            it.refer(Kind::UndefinedVolume, source, place);
        }
        if self.no_copy {
            it.note("'nocopy' has no effect: an empty volume begins with what the image has there");
        }
        let source = self.source.as_deref().unwrap_or("");
        Mount::volume(source, target, self.read_only).add_to(spec);
        without_empty(json!({
            "kind": "volume",
            "source": source,
            "target": target,
            "read_only": self.read_only,
            "no_copy": self.no_copy.then_some(true),
        }))
    }

    /// A path outside of the task: of a file beside the stack file, or of the host's.
    fn path(&self, it: &mut Reader<'_>, place: &Place, target: &str, spec: &mut ServiceSpec) -> Json {
        let source = self.source.as_deref().unwrap_or("");
        let read_only = self.read_only;
        let Some(source) = beside(it.folder, &place.source.folder, source) else {
            refuse(it, place, source, read_only);
            Mount::host(&plain(source), target, read_only).add_to(spec);
            return json!({ "kind": "host", "source": source, "target": target, "read_only": read_only });
        };
        if !read_only {
            let what = "each task writes into a copy of its own, which is lost when the task ends";
            let help = "add :ro if it only reads, or use a volume for data that must persist";
            it.add(Kind::WritableCopy, place, what, help);
        }
        let shown = json!({ "kind": "beside", "source": source, "target": target, "read_only": read_only });
        let target = target.to_owned();
        it.service.beside.push(Beside { source, target });
        shown
    }
}

/// Says what a path of the host would tell a task, or let it do.
fn refuse(it: &mut Reader<'_>, place: &Place, source: &str, read_only: bool) {
    let is_below = |folder: &str| Path::new(source).starts_with(folder);
    let sockets = ["/docker.sock", "/podman.sock", "/containerd.sock"];
    if sockets.iter().any(|socket| source.ends_with(socket)) {
        docker_socket(it, place);
    } else if read_only && (is_below("/proc") || is_below("/sys")) {
        let what = format!("'{source}' tells a task about everything that runs on its host");
        let help = "'bulkhead node inspect' shows a node's resources";
        it.add(Kind::HostFigures, place, what, help);
    } else if source.starts_with(['/', '~']) {
        let what = format!("'{source}' is a path of the host, which no task sees unless it is granted");
        let help = "use a volume, which 'bulkhead volume import' fills with what is there; or let the host offer it, and 'bulkhead grant create host-folder'";
        it.add(Kind::HostFolder, place, what, help);
        if source.starts_with('/') {
            it.findings.grantable(Kind::HostFolder, place);
        }
    } else {
        let what = format!("'{source}' is not beside this file");
        let help =
            "create it if it should be uploaded with the stack; for data that tasks write, use a volume";
        it.add(Kind::HostFolder, place, what, help);
    }
}

/// The engine's socket is asked for.
pub(super) fn docker_socket(it: &mut Reader<'_>, place: &Place) {
    let what = "whoever can use the engine's socket is root of its host, also where it is mounted read-only";
    let help = "a program that looks at the cluster, as reverse proxies do, needs x-cluster-api: true in place of it, and tcp://cluster.internal:2375 for the socket";
    it.add(Kind::DockerSocket, place, what, help);
}

/// The path from the stack file's folder, if there is something, and it does not lead out of that.
fn beside(folder: &Path, from: &Path, source: &str) -> Option<String> {
    if source.starts_with(['/', '~']) {
        return None;
    }
    // What is linked to somewhere else is not beside.
    let whole = from.join(source).canonicalize().ok()?;
    whole.strip_prefix(folder.canonicalize().ok()?).ok()?;
    let mut plain = PathBuf::new();
    let inner = from.strip_prefix(folder).unwrap_or(Path::new(""));
    for part in inner.join(source).components() {
        match part {
            Component::Normal(part) => plain.push(part),
            Component::ParentDir => drop(plain.pop()),
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    let plain = plain.to_str()?.to_owned();
    Some(if plain.is_empty() { ".".to_owned() } else { plain })
}

/// A path without what changes nothing in it.
fn plain(path: &str) -> String {
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    let plain: String = parts.map(|part| format!("/{part}")).collect();
    if plain.is_empty() { "/".to_owned() } else { plain }
}

/// `tmpfs` of a service.
pub(super) fn tmpfs(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    for (place, text) in it.texts(node) {
        let (target, options) = text.split_once(':').unwrap_or((&text, ""));
        let size = options.split(',').find_map(|it| it.strip_prefix("size="));
        match size.map(crate::quantity::size).transpose() {
            Ok(size) if target.starts_with('/') => {
                let wanted = Wanted {
                    kind: Some("tmpfs"),
                    target: target.to_owned(),
                    size,
                    ..Wanted::default()
                };
                wanted.mount(it, &place, to);
            }
            _ => {
                let what = format!("'{text}' is not a valid tmpfs mount");
                it.bad(&place, what, "write /path, or /path:size=64m");
            }
        }
    }
}

/// A config or secret as the tasks have it.
#[derive(Debug)]
struct File {
    source: String,
    target: String,
    uid: String,
    gid: String,
    mode: u32,
}

const FILE: &[Key<File>] = &[
    Key::field("source", Text(|it| &mut it.source)),
    Key::field("target", Text(|it| &mut it.target)),
    Key::field("uid", Text(|it| &mut it.uid)),
    Key::field("gid", Text(|it| &mut it.gid)),
    Key::<File>::custom("mode", |it, node, to| {
        let octal = |text: &str| given::file_mode(text.strip_prefix("0o").unwrap_or(text));
        to.mode = it
            .parse(node, "a mode in octal, like 0440", octal)
            .unwrap_or(to.mode);
    })
    .note("octal, like 0440"),
];

/// `configs` of a service.
pub(super) fn configs(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    for file in files(it, node, to, Kind::UndefinedConfig, "/") {
        to.spec.configs.push(ConfigReference {
            owner: file.owner(it),
            name: file.source,
            path: file.target,
            ..ConfigReference::default()
        });
    }
}

/// `secrets` of a service.
pub(super) fn secrets(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    for file in files(it, node, to, Kind::UndefinedSecret, given::SECRETS) {
        let secret = given::file(file.source.clone(), &file.target, file.owner(it));
        to.spec.secrets.push(secret);
    }
}

/// Reads and shows configs or secrets. Relative targets are in `folder`.
fn files(it: &mut Reader<'_>, node: &Node, to: &mut Draft, undefined: Kind, folder: &str) -> Vec<File> {
    let mut files: Vec<File> = Vec::new();
    for item in it.items(node, LIST) {
        let mut file = File {
            source: item.text().unwrap_or_default().to_owned(),
            target: String::new(),
            uid: "0".to_owned(),
            gid: "0".to_owned(),
            mode: 0o444,
        };
        if item.text().is_none() {
            file = it.item(item, FILE, file);
        }
        if file.source.is_empty() {
            it.bad(
                &item.place,
                "the entry does not name its source",
                "write source: NAME",
            );
            continue;
        }
        if file.target.is_empty() {
            file.target.clone_from(&file.source);
        }
        if !file.target.starts_with('/') {
            file.target.insert_str(0, folder);
        }
        it.refer(undefined, &file.source, &item.place);
        files.retain(|known| known.target != file.target);
        files.push(file);
    }
    to.mounts
        .extend(files.iter().map(|it| it.shown(undefined.noun())));
    files
}

impl File {
    fn shown(&self, kind: &str) -> Json {
        let mode = format!("{:04o}", self.mode);
        json!({ "kind": kind, "source": self.source, "target": self.target, "uid": self.uid, "gid": self.gid, "mode": mode })
    }

    /// Owner and rights, where they are not those that every file of its kind has.
    fn owner(&self, it: &mut Reader<'_>) -> Option<FileOwner> {
        let id = |text: &str| text.parse::<u16>().map(u32::from);
        let (Ok(uid), Ok(gid), mode) = (id(&self.uid), id(&self.gid), self.mode) else {
            it.mistake(format!("uid and gid of {} are numbers up to 65534", self.source));
            return None;
        };
        let is_usual = self.uid == "0" && self.gid == "0" && mode == 0o444;
        (!is_usual).then_some(FileOwner { uid, gid, mode })
    }
}
