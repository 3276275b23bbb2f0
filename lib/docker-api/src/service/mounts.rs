//! The field `Mounts`: volumes, NFS exports, tmpfs mounts and host paths.

use bulkhead_proto::mount::{SHM_PATH, normalize_path, was_anonymous};
use bulkhead_proto::nfs::{self, DockerNfsOptions};
use bulkhead_proto::wire::{BindMount, ServiceSpec, TmpfsMount, VolumeMount};
use serde_json::{Value, json};

use super::{Field, Written, at};
use crate::STACK_LABEL;
use crate::shape::Shape::{self, Amount, Choice, Count, Flag, List, Object, Pairs, Text, Unsupported, Word};
use crate::shape::{amount, count, entries, flag, items, nonzero, sparse, text};

const MOUNTS: &str = "TaskTemplate.ContainerSpec.Mounts";

pub(super) const FIELDS: &[Field] = &[Field::new(
    MOUNTS,
    List(&MOUNT),
    &["mounts", "volumes", "tmpfs", "bind_mounts", "shm_size"],
    read,
    write,
)];

const REMOVE: Shape = Unsupported("remove the option");
const MOUNT: Shape = Object(&[
    ("Type", Choice(&["bind", "volume", "tmpfs"])),
    ("Source", Text),
    ("Target", Text),
    ("ReadOnly", Flag),
    // On Linux, every mount is consistent.
    (
        "Consistency",
        Word(&["default", "consistent", "cached", "delegated"]),
    ),
    (
        "BindOptions",
        Object(&[
            ("Propagation", Word(&["rprivate", "private"])),
            ("NonRecursive", REMOVE),
            ("CreateMountpoint", REMOVE),
            ("ReadOnlyNonRecursive", REMOVE),
            ("ReadOnlyForceRecursive", REMOVE),
        ]),
    ),
    (
        "VolumeOptions",
        Object(&[
            ("NoCopy", Flag),
            ("Labels", Pairs),
            (
                "Subpath",
                Unsupported("mount the whole volume, or use a separate one"),
            ),
            ("DriverConfig", DRIVER),
        ]),
    ),
    (
        "TmpfsOptions",
        Object(&[("SizeBytes", Amount), ("Mode", Count), ("Options", REMOVE)]),
    ),
]);
const DRIVER: Shape = Object(&[
    ("Name", Word(&["local"])),
    (
        "Options",
        Object(&[("type", Word(&["nfs", "nfs4"])), ("o", Text), ("device", Text)]),
    ),
]);

/// Returns whether `mount` may stand for a `VOLUME` of the image. Docker does not list those.
fn is_implicit(service: &str, mount: &VolumeMount) -> bool {
    was_anonymous(service, mount) && !mount.no_copy
}

fn read(spec: &ServiceSpec) -> Value {
    let volumes = spec
        .volumes
        .iter()
        .filter(|mount| !is_implicit(&spec.name, mount))
        .map(|mount| {
            json!({
                "Type": "volume",
                "Source": (!was_anonymous(&spec.name, mount)).then_some(&mount.source),
                "Target": mount.path,
                "ReadOnly": mount.read_only,
                "VolumeOptions": sparse(json!({ "NoCopy": mount.no_copy })),
            })
        });
    let shm = (spec.shm_bytes > 0).then_some((SHM_PATH, spec.shm_bytes, None));
    let tmpfs = spec
        .tmpfs
        .iter()
        .map(|mount| (mount.path.as_str(), mount.size_bytes, mount.mode))
        .chain(shm);
    let tmpfs = tmpfs.map(|(path, size, mode)| {
        let options = sparse(json!({ "SizeBytes": size, "Mode": mode }));
        json!({ "Type": "tmpfs", "Target": path, "TmpfsOptions": options })
    });
    let mut mounts: Vec<Value> = volumes
        .chain(tmpfs)
        .chain(spec.bind_mounts.iter().map(read_bind))
        .map(sparse)
        .collect();
    mounts.sort_by(|left, right| text(&left["Target"]).cmp(text(&right["Target"])));
    nonzero(mounts)
}

fn read_bind(mount: &BindMount) -> Value {
    let BindMount {
        source,
        path,
        read_only,
    } = mount;
    let Some((options, device)) = nfs::docker_options(source) else {
        return json!({ "Type": "bind", "Source": source, "Target": path, "ReadOnly": read_only });
    };
    let driver = json!({ "Name": "local", "Options": { "type": "nfs", "o": options, "device": device } });
    json!({ "Type": "volume", "Target": path, "ReadOnly": read_only, "VolumeOptions": { "DriverConfig": driver } })
}

fn has_target(mounts: &Value, path: &str) -> bool {
    items(mounts).any(|mount| normalize_path(text(&mount["Target"])) == path)
}

/// Removes the anonymous volumes that a client has listed before, and no longer lists.
pub(super) fn remove_anonymous(reported: &Value, requested: &Value, spec: &mut ServiceSpec) {
    let is_removed =
        |path: &str| has_target(at(reported, MOUNTS), path) && !has_target(at(requested, MOUNTS), path);
    spec.volumes
        .retain(|mount| !is_implicit(&spec.name, mount) || !is_removed(&mount.path));
}

fn write(value: &Value, spec: &mut ServiceSpec) -> Written {
    let mut implicit = std::mem::take(&mut spec.volumes);
    implicit.retain(|mount| is_implicit(&spec.name, mount));
    let old_tmpfs = std::mem::take(&mut spec.tmpfs);
    (spec.bind_mounts, spec.shm_bytes) = (Vec::new(), 0);
    let mut targets = std::collections::BTreeSet::new();
    for (index, mount) in items(value).enumerate() {
        if !targets.insert(clean(text(&mount["Target"]))) {
            return Err(format!("entry {index}: an earlier entry has the same Target"));
        }
        add(mount, &old_tmpfs, spec).map_err(|problem| format!("entry {index}: {problem}"))?;
    }
    for kept in implicit {
        let is_same =
            |new: &&mut VolumeMount| new.path == kept.path && new.source.is_empty() && !new.read_only;
        if let Some(listed) = spec.volumes.iter_mut().find(is_same) {
            listed.source = kept.source;
        } else if !has_target(value, &kept.path) {
            spec.volumes.push(kept);
        }
    }
    Ok(())
}

fn add(mount: &Value, old_tmpfs: &[TmpfsMount], spec: &mut ServiceSpec) -> Written {
    let kind = text(&mount["Type"]);
    for (options, owner) in [
        ("BindOptions", "bind"),
        ("VolumeOptions", "volume"),
        ("TmpfsOptions", "tmpfs"),
    ] {
        if kind != owner && mount[options].is_object() {
            return Err(format!("{options} does not apply to the type {kind}"));
        }
    }
    let path = clean(text(&mount["Target"]));
    match kind {
        "volume" => add_volume(mount, path, spec),
        "tmpfs" => add_tmpfs(mount, path, old_tmpfs, spec),
        _ => {
            spec.bind_mounts.push(BindMount {
                source: clean(text(&mount["Source"])),
                path,
                read_only: flag(&mount["ReadOnly"]),
            });
            Ok(())
        }
    }
}

/// Normalizes an absolute path, and leaves anything else to the validation.
fn clean(path: &str) -> String {
    if path.starts_with('/') && path != "/" {
        normalize_path(path)
    } else {
        path.to_owned()
    }
}

fn add_volume(mount: &Value, path: String, spec: &mut ServiceSpec) -> Written {
    let (options, read_only) = (&mount["VolumeOptions"], flag(&mount["ReadOnly"]));
    // A volume that a service creates belongs to its stack.
    if entries(&options["Labels"]).any(|(key, value)| key != STACK_LABEL || text(value) != spec.stack) {
        return Err(
            "VolumeOptions.Labels is not supported; create the volume with its labels first".to_owned(),
        );
    }
    let driver = &options["DriverConfig"]["Options"];
    if entries(driver).next().is_none() {
        spec.volumes.push(VolumeMount {
            source: text(&mount["Source"]).to_owned(),
            path,
            read_only,
            no_copy: flag(&options["NoCopy"]),
        });
        return Ok(());
    }
    let kind = driver["type"]
        .as_str()
        .ok_or("VolumeOptions.DriverConfig.Options needs the type nfs or nfs4")?;
    let export = DockerNfsOptions {
        is_version_4: kind == "nfs4",
        mount_options: text(&driver["o"]),
        device: text(&driver["device"]),
    };
    let (source, is_read_only_export) = export
        .to_source()
        .map_err(|error| format!("VolumeOptions.DriverConfig.Options: {error}"))?;
    spec.bind_mounts.push(BindMount {
        source,
        path,
        read_only: read_only || is_read_only_export,
    });
    Ok(())
}

fn add_tmpfs(mount: &Value, path: String, old_tmpfs: &[TmpfsMount], spec: &mut ServiceSpec) -> Written {
    if mount["Source"].is_string() || flag(&mount["ReadOnly"]) {
        return Err("a tmpfs has no Source, and cannot be ReadOnly".to_owned());
    }
    // An update keeps what the API cannot express: the owner, `exec`, and the mode 0.
    let old = old_tmpfs.iter().find(|old| old.path == path);
    let mut new = TmpfsMount {
        path,
        size_bytes: amount(&mount["TmpfsOptions"]["SizeBytes"]),
        ..old.cloned().unwrap_or_default()
    };
    match count(&mount["TmpfsOptions"]["Mode"]) {
        0 => new.mode = new.mode.filter(|mode| *mode == 0),
        mode => new.set_mode(mode),
    }
    // In Swarm, a tmpfs at this path is the only way to set the size of the shared memory.
    if new.path == SHM_PATH && old.is_none() && !new.has_access_options() {
        spec.shm_bytes = new.size_bytes;
    } else {
        spec.tmpfs.push(new);
    }
    Ok(())
}
