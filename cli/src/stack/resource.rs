//! Reads the top-level networks, volumes, configs and secrets of a stack file.

use super::field::Field::{Text, Truth};
use super::finding::Kind;
use super::key::{Key, Reader};
use super::merge::keyed;
use super::model::{Application, Resource, Resources};
use super::yaml::{Node, Place};

const NAME: Key<Resource> =
    Key::<Resource>::field("name", Text(|it| &mut it.name)).note("its name in the cluster");
const EXTERNAL: Key<Resource> = Key::custom("external", external).note("it is there already");
const LABELS: Key<Resource> = Key::custom("labels", |it, node, to| to.labels = it.plain_pairs(node));

pub(super) const NETWORK: &[Key<Resource>] = &[
    NAME,
    EXTERNAL,
    LABELS,
    Key::<Resource>::field("internal", Truth(|it| &mut it.internal))
        .note("each service declares its own egress either way"),
    Key::custom("driver_opts", options).note("calls between nodes are encrypted always"),
    Key::unread("driver").accepted("there is one kind of network"),
    Key::unread("attachable enable_ipv4").accepted(""),
    Key::unread("enable_ipv6").accepted("services reach each other over both"),
    Key::unread("ipam")
        .reported("a network here has no address plan: services have stable addresses, and names"),
];

pub(super) const VOLUME: &[Key<Resource>] = &[
    NAME,
    EXTERNAL,
    LABELS,
    Key::custom("driver_opts", options).note("a folder of the host or of a file server is refused"),
    Key::custom("driver", |it, node, _| {
        let Some(driver) = it.text(node) else { return };
        if driver != "local" {
            let what = format!("there is no driver '{driver}' here");
            let help = "leave it out: the volume is on the node where its first task runs";
            it.add(Kind::Unsupported, &node.place, what, help);
        }
    })
    .note("local"),
];

const DRIVER: &str = "the cluster keeps it itself";
const VARIABLE: &str = "the variable that has it";

pub(super) const CONFIG: &[Key<Resource>] = &[
    NAME,
    EXTERNAL,
    LABELS,
    Key::custom("file", file),
    Key::field("content", Text(|it| it.content.get_or_insert_default())),
    Key::<Resource>::field("environment", Text(|it| it.environment.get_or_insert_default())).note(VARIABLE),
    Key::<Resource>::custom("template_driver", |it, node, to| {
        to.template = it.word(node, &["golang"]).is_some()
    })
    .note("golang: {{.Task.Slot}} and its like are filled in"),
];

pub(super) const SECRET: &[Key<Resource>] = &[
    NAME,
    EXTERNAL,
    LABELS,
    Key::custom("file", file),
    Key::<Resource>::field("environment", Text(|it| it.environment.get_or_insert_default())).note(VARIABLE),
    Key::unread("driver").unsupported(DRIVER),
    Key::unread("driver_opts").accepted(DRIVER),
    Key::unread("template_driver").unsupported("store the value in its final form"),
];

/// `external: true`, or the older `external: {name: NAME}`.
fn external(it: &mut Reader<'_>, node: &Node, to: &mut Resource) {
    to.external = node.text().is_none() || it.truth(node) == Some(true);
    if node.text().is_none() {
        it.fields(node, &[NAME], to);
    }
}

fn options(it: &mut Reader<'_>, node: &Node, to: &mut Resource) {
    to.driver_opts = it.plain_pairs(node);
}

fn file(it: &mut Reader<'_>, node: &Node, to: &mut Resource) {
    let Some(path) = it.text(node) else { return };
    let whole = node.place.source.folder.join(&path);
    if let Err(error) = std::fs::File::open(&whole) {
        let what = format!("{path}: {error}");
        let help = "correct the path, which is relative to this file's folder";
        it.add(Kind::Unreadable, &node.place, what, help);
    }
    // From the stack file's folder, where another one includes this file.
    let beside = whole.strip_prefix(it.folder).unwrap_or(&whole);
    to.file = Some(match node.place.source.folder == it.folder {
        true => path,
        false => beside.to_string_lossy().into_owned(),
    });
}

/// All resources of one kind.
pub(super) fn read(it: &mut Reader<'_>, node: Option<&Node>, keys: &[Key<Resource>]) -> Resources {
    let mut all = Resources::new();
    let entries = node.map_or(&[][..], |node| it.entries(node));
    for (name, value) in entries {
        let mut resource = it.item(value, keys, Resource::default());
        if resource.external && resource.name.is_empty() {
            resource.name = name.to_string();
        }
        all.insert(name.to_string(), resource);
    }
    all
}

/// What networks and volumes that are used ask of the host. `whole` is the stack file, which has their places.
pub(super) fn refuse(it: &mut Reader<'_>, whole: &Node, application: &Application) {
    let place = |path: &[&str]| -> Place {
        let below = |node: Node, key: &&str| keyed(&node).get(key).cloned();
        let found = path.iter().try_fold(whole.clone(), below);
        found.unwrap_or_else(|| whole.clone()).place
    };
    for (name, network) in &application.networks {
        if network.is_of_host() && is_used(it, Kind::UndefinedNetwork, name) {
            super::host_network(it, &place(&["networks", name]));
        }
    }
    for (name, volume) in &application.volumes {
        if !is_used(it, Kind::UndefinedVolume, name) {
            continue;
        }
        let at = |option: &str| place(&["volumes", name, "driver_opts", option]);
        let kind = volume.option("type");
        let device = volume.option("device");
        if volume
            .option("o")
            .split(',')
            .any(|it| matches!(it, "bind" | "rbind"))
        {
            let has_device = volume.driver_opts.contains_key("device");
            let written = if has_device { "device" } else { "o" };
            let what = format!("'{device}' is a path of the host, though it is called a volume");
            let help = "leave driver_opts out, and fill the volume with 'bulkhead volume import'";
            it.add(Kind::HostFolder, &at(written), what, help);
        } else if !matches!(kind, "" | "none" | "tmpfs") {
            let what =
                format!("root of each node would mount a file system of type {kind} that this file chooses");
            let help = "let one service keep the files on a volume, and the others ask it";
            it.add(Kind::NetworkFileSystem, &at("type"), what, help);
        }
    }
}

fn is_used(it: &Reader<'_>, kind: Kind, name: &str) -> bool {
    it.references
        .iter()
        .any(|(of, used, _)| *of == kind && used == name)
}
