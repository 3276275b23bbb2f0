//! Reads the top-level networks, volumes, configs and secrets of a stack file.

use bulkhead_proto::limits::{MAX_VOLUME_REPLICAS, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN};

use crate::finding::StackFileFindingKind;
use crate::location::SourceLocation;
use crate::model::{ComposeApplication, ResourceDefinition, Resources};
use crate::schema::backup;
use crate::schema::field::ComposeSchemaField::{Bool, Text};
use crate::schema::host_access::report_host_network;
use crate::schema::key::SchemaKey;
use crate::schema::mount::{read_tmpfs_options, report_nfs_source};
use crate::schema::reader::StackFileReader;
use crate::syntax::merge::keyed;
use crate::syntax::yaml::YamlNode;
use crate::value::quantity;

const NAME: SchemaKey<ResourceDefinition> =
    SchemaKey::<ResourceDefinition>::field("name", Text(|object| &mut object.name))
        .note("its name in the cluster");
const EXTERNAL: SchemaKey<ResourceDefinition> =
    SchemaKey::custom("external", external).note("it already exists in the cluster");
const LABELS: SchemaKey<ResourceDefinition> =
    SchemaKey::custom("labels", |reader, node, to| to.labels = reader.plain_pairs(node));

pub(crate) const NETWORK: &[SchemaKey<ResourceDefinition>] = &[
    NAME,
    EXTERNAL,
    LABELS.ignored_with_warning("the networks of a stack have no labels"),
    SchemaKey::<ResourceDefinition>::field("internal", Bool(|object| &mut object.internal))
        .ignored_with_warning("each service declares its own egress either way"),
    SchemaKey::custom("driver_opts", network_options).ignored_with_warning(
        "traffic between nodes is always encrypted; options that would change behavior are errors",
    ),
    SchemaKey::<ResourceDefinition>::custom("driver", |reader, node, _| {
        let Some(driver) = reader.text(node) else { return };
        if !matches!(&*driver, "" | "bridge" | "overlay" | "default") {
            let what = format!("network driver '{driver}' is not supported");
            let help = "omit the driver, and publish ports; or use network_mode: host, which needs a grant";
            reader.add(StackFileFindingKind::Unsupported, &node.location, what, help);
        }
    })
    .note("bridge or overlay, which are the same"),
    SchemaKey::unread("attachable").ignored_with_warning("only services are attached to networks"),
    SchemaKey::unread("enable_ipv4").ignored_with_warning("the names of services have only IPv4 addresses"),
    SchemaKey::unread("enable_ipv6").ignored_with_warning("the names of services have only IPv4 addresses"),
    SchemaKey::unread("ipam")
        .unsupported("remove it: the cluster assigns the addresses, and services have DNS names"),
];

pub(crate) const VOLUME: &[SchemaKey<ResourceDefinition>] = &[
    NAME,
    EXTERNAL,
    LABELS.ignored_with_warning("volumes have no labels"),
    SchemaKey::custom("driver_opts", volume_options)
        .note("size is the same as x-size; NFS needs a grant; bind mounts and other file systems are denied"),
    SchemaKey::custom("x-size", volume_size)
        .note("reserves this space, and encrypts the volume; a larger value grows it"),
    SchemaKey::custom("x-replicas", volume_replicas)
        .note("1 or 2, with x-size; 2 mirrors the volume to a second node"),
    SchemaKey::custom("driver", |reader, node, _| {
        let Some(driver) = reader.text(node) else { return };
        if driver != "local" {
            let what = format!("volume driver '{driver}' is not supported");
            let help = "omit the driver: the volume is created on the node where its first task runs";
            reader.add(StackFileFindingKind::Unsupported, &node.location, what, help);
        }
    })
    .note("local"),
    SchemaKey::custom("x-backup", backup::read).note("scheduled backups to a restic repository"),
];

const DRIVER: &str = "the cluster stores secrets itself";
const VARIABLE: &str = "the variable that holds the content";

pub(crate) const CONFIG: &[SchemaKey<ResourceDefinition>] = &[
    NAME,
    EXTERNAL,
    LABELS,
    SchemaKey::custom("file", file),
    SchemaKey::field("content", Text(|object| object.content.get_or_insert_default())),
    SchemaKey::<ResourceDefinition>::custom("environment", environment).note(VARIABLE),
    SchemaKey::<ResourceDefinition>::custom("template_driver", |reader, node, to| {
        to.template = reader.word(node, &["golang"]).is_some()
    })
    .note("golang: placeholders such as {{.Task.Slot}} are expanded"),
];

pub(crate) const SECRET: &[SchemaKey<ResourceDefinition>] = &[
    NAME,
    EXTERNAL,
    LABELS,
    SchemaKey::custom("file", file),
    SchemaKey::<ResourceDefinition>::custom("environment", environment).note(VARIABLE),
    SchemaKey::unread("driver").unsupported(DRIVER),
    SchemaKey::unread("driver_opts").unsupported(DRIVER),
    SchemaKey::unread("template_driver").unsupported("store the value in its final form"),
];

/// Reads `external: true`, or the older `external: {name: NAME}`.
fn external(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ResourceDefinition) {
    to.external = node.text().is_none() || reader.boolean(node) == Some(true);
    if node.text().is_none() {
        reader.fields(node, &[NAME], to);
    }
}

/// Rejects the options of a network that could change how its services behave.
fn network_options(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ResourceDefinition) {
    for (name, value, location) in reader.pairs(node) {
        let value = value.unwrap_or_default();
        match (name.trim_start_matches("com.docker.network."), &*value) {
            ("encrypted" | "driver.mtu" | "bridge.name" | "enable_ipv6", _)
            | ("bridge.enable_icc" | "bridge.enable_ip_masquerade", "true")
            | ("bridge.host_binding_ipv4", "0.0.0.0") => {}
            _ => report_option(
                reader,
                &location,
                &name,
                "remove the option; networks have no settings",
            ),
        }
        to.driver_opts.insert(name, value);
    }
}

/// Rejects the options of a volume that would not take effect. [`report_host_access`] denies other file systems.
fn volume_options(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ResourceDefinition) {
    const HELP: &str = "remove the option; a volume has only a size, as in x-size: 1g";
    to.driver_opts = reader.plain_pairs(node);
    if to.nfs_options().is_some() {
        for (name, _, location) in reader.pairs(node) {
            if !matches!(&*name, "type" | "o" | "device") {
                report_option(
                    reader,
                    &location,
                    &name,
                    "remove the option; an NFS volume has type, o and device",
                );
            }
        }
        return;
    }
    let is_tmpfs = to.option("type") == "tmpfs";
    if to.is_bind_mount() || !matches!(to.option("type"), "" | "none" | "tmpfs") {
        return;
    }
    for (name, _, location) in reader.pairs(node) {
        match &*name {
            "type" | "size" => {}
            "device" if is_tmpfs || to.option("device").is_empty() => {}
            "o" if is_tmpfs => {
                read_tmpfs_options(reader, &location, to.option("o"));
            }
            "o" => {
                let mut options = to.option("o").split(',');
                if let Some(option) =
                    options.find(|option| !option.is_empty() && !option.starts_with("size="))
                {
                    report_option(reader, &location, option, HELP);
                }
            }
            _ => report_option(reader, &location, &name, HELP),
        }
    }
    if is_tmpfs && let Some(Err(error)) = to.driver_opts.get("size").map(String::as_str).map(quantity::size) {
        reader.bad_value(&node.location, error.to_string(), error.hint());
    }
}

/// Reads `x-size`. The driver options have been read before it.
fn volume_size(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ResourceDefinition) {
    let Some(text) = reader.text(node) else { return };
    let bytes = match quantity::size(&text) {
        Ok(bytes) => bytes,
        Err(error) => return reader.bad_value(&node.location, error.to_string(), error.hint()),
    };
    if !(VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&bytes) {
        let what = format!("the size {text} is out of range");
        reader.bad_value(&node.location, what, "specify a size between 16m and 16t");
    } else if to.is_bind_mount() || !matches!(to.option("type"), "" | "none") {
        let what = "x-size is only for a volume on a node's own disk";
        reader.bad_value(&node.location, what, "remove x-size, or the driver_opts");
    } else if to
        .size()
        .is_some_and(|other| quantity::size(other).ok() != Some(bytes))
    {
        let what = "x-size differs from the size in driver_opts";
        reader.bad_value(&node.location, what, "remove the size from driver_opts");
    } else {
        to.declared_size = Some(text);
    }
}

/// Reads `x-replicas`. `external` and the size have been read before it.
fn volume_replicas(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ResourceDefinition) {
    let Some(text) = reader.text(node) else { return };
    let count = text
        .parse::<u32>()
        .ok()
        .filter(|count| (1..=MAX_VOLUME_REPLICAS).contains(count));
    if count.is_none() {
        reader.bad_value(
            &node.location,
            format!("a volume cannot have '{text}' copies"),
            "specify 1 or 2",
        );
    } else if to.external {
        let what = "an external volume is used as it is";
        reader.bad_value(&node.location, what, "remove x-replicas, or 'external'");
    } else if to.declared_size.is_none() {
        reader.bad_value(
            &node.location,
            "x-replicas needs x-size",
            "add a size, such as x-size: 10g",
        );
    } else {
        to.replicas = count;
    }
}

fn report_option(reader: &mut StackFileReader<'_>, location: &SourceLocation, option: &str, help: &str) {
    let what = format!("the driver option '{option}' is not supported");
    reader.add(StackFileFindingKind::Unsupported, location, what, help);
}

fn environment(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ResourceDefinition) {
    let Some(name) = reader.text(node) else { return };
    // The value is used after loading. Reading it here adds it to the variables that the loader checks and lists.
    node.location.source.variables.get(&name);
    to.environment = Some(name);
}

fn file(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ResourceDefinition) {
    let Some(path) = reader.text(node) else { return };
    let whole = node.location.source.directory.join(&path);
    if let Err(error) = reader.file_access.open(&whole) {
        error.report(&path, &node.location, &mut reader.findings);
    }
    // In an included file, make the path relative to the main stack file's directory.
    let relative = whole.strip_prefix(reader.directory).unwrap_or(&whole);
    to.file = Some(if node.location.source.directory == reader.directory {
        path
    } else {
        relative.to_string_lossy().into_owned()
    });
}

/// Reports the keys of a definition that another of its keys would override.
fn report_unused_content(
    reader: &mut StackFileReader<'_>,
    location: &SourceLocation,
    of: &ResourceDefinition,
) {
    let sources = [&of.file, &of.content, &of.environment]
        .into_iter()
        .flatten()
        .count();
    if of.external && (sources > 0 || of.template || of.size().is_some()) {
        let what =
            "an external object is used as it is, so its content, template_driver or size has no effect";
        reader.add(
            StackFileFindingKind::Ignored,
            location,
            what,
            "remove that key, or 'external'",
        );
    } else if sources > 1 {
        let what = "only one of 'file', 'content' and 'environment' can be set";
        reader.bad_value(location, what, "remove the others");
    }
}

/// Reads all resources of one kind.
pub(crate) fn read(
    reader: &mut StackFileReader<'_>,
    node: Option<&YamlNode>,
    keys: &[SchemaKey<ResourceDefinition>],
) -> Resources {
    let mut all = Resources::new();
    let entries = node.map_or(&[][..], |node| reader.entries(node));
    for (name, value) in entries {
        if name.starts_with("x-") && keys.iter().any(|key| *key.names == **name) {
            reader.bad_value(
                &value.location,
                format!("{name} belongs to no volume"),
                "indent it under the name of a volume",
            );
            continue;
        }
        let mut resource = reader.item(value, keys, ResourceDefinition::default());
        report_unused_content(reader, &value.location, &resource);
        if resource.external && resource.name.is_empty() {
            resource.name = name.to_string();
        }
        all.insert(name.to_string(), resource);
    }
    all
}

/// Reports the networks and volumes that are in use and need access to the host. `whole` is the parsed stack
/// file, which provides the source locations.
pub(crate) fn report_host_access(
    reader: &mut StackFileReader<'_>,
    whole: &YamlNode,
    application: &ComposeApplication,
) {
    let location = |path: &[&str]| -> SourceLocation {
        let below = |node: YamlNode, key: &&str| keyed(&node).get(key).cloned();
        let found = path.iter().try_fold(whole.clone(), below);
        found.unwrap_or_else(|| whole.clone()).location
    };
    for (name, network) in &application.networks {
        if network.is_host_network() && is_used(reader, StackFileFindingKind::UndefinedNetwork, name) {
            report_host_network(reader, &location(&["networks", name]));
        }
    }
    for (name, volume) in &application.volumes {
        if !is_used(reader, StackFileFindingKind::UndefinedVolume, name) {
            continue;
        }
        let at = |option: &str| location(&["volumes", name, "driver_opts", option]);
        let kind = volume.option("type");
        let device = volume.option("device");
        if let Some(options) = volume.nfs_options() {
            match options.to_source() {
                Ok((source, _)) => report_nfs_source(reader, &at("type"), &source),
                Err(error) => reader.bad_value(&at("type"), error.to_string(), error.hint()),
            }
        } else if volume.is_bind_mount() {
            let has_device = volume.driver_opts.contains_key("device");
            let written = if has_device { "device" } else { "o" };
            let what =
                format!("'{device}' is a bind mount of a host path, although it is declared as a volume");
            let help = "remove driver_opts, and fill the volume with 'bulkhead volume import'";
            reader.add(StackFileFindingKind::BindMount, &at(written), what, help);
        } else if !matches!(kind, "" | "none" | "tmpfs") {
            let what = format!(
                "each node would mount a file system of type {kind} as root, with options from this file"
            );
            let help = "use NFS, or mount the file system on the hosts and bind-mount it";
            reader.add(StackFileFindingKind::NetworkFileSystem, &at("type"), what, help);
        }
    }
}

fn is_used(reader: &StackFileReader<'_>, kind: StackFileFindingKind, name: &str) -> bool {
    reader
        .references
        .iter()
        .any(|(of, used, _)| *of == kind && used == name)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Volume;

    use crate::loader::read_document;
    use crate::{build_specs, export};

    const SERVICES: &str = "services: {db: {image: 'a:1', volumes: ['v:/v']}}";

    #[test]
    fn extension_key_of_a_volume_is_rejected_if_it_would_have_no_effect() {
        for (volumes, is_valid) in [
            ("v: {x-size: 1g, x-owner: me}", true),
            ("v: {x-size: 1g, driver_opts: {size: 1024m}}", true),
            ("v: {x-size: 1g, driver_opts: {size: 2g}}", false),
            ("v: {x-size: 1g, driver_opts: {type: tmpfs}}", false),
            ("v: {x-size: 20}", false),
            ("v: {x-szie: 1g}", false),
            ("v: {x-SIZE: 1g}", false),
            ("v: {x-max-size: 1g}", false),
            ("v: {x-replicas: 2, x-size: 1g}", true),
            ("v: {x-replicas: 3, x-size: 1g}", false),
            ("v: {x-replicas: 0, x-size: 1g}", false),
            ("v: {x-replicas: 2, x-size: 1g, external: true}", false),
            ("v: {x-replicas: 2}", false),
            ("v: {x-replication: 2}", false),
            ("v: {}, x-size: {}", false),
        ] {
            let errors = read_document(&format!("{SERVICES}\nvolumes: {{{volumes}}}")).errors;
            assert_eq!(errors.is_empty(), is_valid, "{volumes}: {errors:?}");
        }
    }

    #[test]
    fn exported_stack_has_the_sizes_and_replicas_of_its_volumes() {
        for (name, stored) in [("shop_v", "shop_v"), ("shop_v{{.Task.Slot}}", "shop_v1")] {
            let text = format!("{SERVICES}\nvolumes: {{v: {{name: '{name}', x-size: 1.5g, x-replicas: 2}}}}");
            let specs = build_specs("shop", &read_document(&text));
            let volume = Volume {
                name: stored.into(),
                size_bytes: specs.volumes[0].size_bytes,
                replicas: 2,
                ..Volume::default()
            };
            let (mut document, _) = export::document("shop", &specs.services, &export::NamesById::new());
            export::add_volume_sizes(&mut document, "shop", &[volume]);
            assert_eq!(
                build_specs("shop", &read_document(&document.to_string())).volumes,
                specs.volumes
            );
        }
    }
}
