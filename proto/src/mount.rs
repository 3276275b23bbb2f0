//! Rules about a service's mounts that the CLI, the managers and the workers share.

use std::path::Path;

use crate::wire::{BindMount, Image, ServiceSpec, TmpfsMount, Volume, VolumeMount, VolumeMove};
use crate::{Digest, VolumeId};

/// Mount points that the sandbox provides. Image volumes at or below these paths are ignored.
const SANDBOX_PATHS: [&str; 5] = ["/proc", "/sys", "/dev", "/tmp", "/run/secrets"];

/// The only path in `/dev` at which a service can mount a tmpfs.
pub const SHM_PATH: &str = "/dev/shm";

/// The placeholder for the slot number in a volume name, as in Docker.
pub const SLOT_PLACEHOLDER: &str = "{{.Task.Slot}}";

/// The length of the readable part of the name for an anonymous volume. It leaves room for the hash and the slot.
const READABLE_CHARS: usize = 45;

/// The start of the path of an upload whose files the launcher applies to a volume. `SERVICE.NUMBER` and the volume's mount
/// point follow.
pub const LOCAL_FILES_PREFIX: &str = "/.bulkhead-local/";

/// Returns whether the edits of a local directory are applied to the volume of `mount` when a task of `spec` starts.
pub fn follows_local_files(spec: &ServiceSpec, mount: &VolumeMount) -> bool {
    let uploads = spec.uploads.iter();
    uploads
        .filter_map(|upload| upload.path.strip_prefix(LOCAL_FILES_PREFIX))
        .any(|rest| rest.trim_start_matches(|letter: char| letter != '/') == mount.path)
}

/// Returns whether any replica of a service with `mount` may use the volume `name`.
pub fn may_use(mount: &VolumeMount, name: &str) -> bool {
    let Some((before, after)) = mount.source.split_once(SLOT_PLACEHOLDER) else {
        return mount.source == name;
    };
    let slot = name
        .strip_prefix(before)
        .and_then(|rest| rest.strip_suffix(after));
    slot.is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()))
}

/// Returns whether one replica of `spec` may mount both the volume `name` and the volume `other`.
pub fn may_use_both(spec: &ServiceSpec, name: &str, other: &str) -> bool {
    let mut mounts = spec.volumes.iter().filter(|mount| may_use(mount, name));
    mounts.any(|mount| {
        let slot = mount
            .source
            .split_once(SLOT_PLACEHOLDER)
            .and_then(|(before, after)| name.strip_prefix(before)?.strip_suffix(after));
        spec.volumes.iter().any(|second| match slot {
            Some(slot) => second.source.replace(SLOT_PLACEHOLDER, slot) == other,
            None => may_use(second, other),
        })
    })
}

/// Returns the names of the volumes that the replica in `slot` mounts, in the order of the spec.
pub fn volume_names(spec: &ServiceSpec, slot: u32) -> Vec<String> {
    let named = spec.volumes.iter().filter(|mount| !mount.source.is_empty());
    named
        .map(|mount| mount.source.replace(SLOT_PLACEHOLDER, &slot.to_string()))
        .collect()
}

/// Returns whether a bind mount only gives the task the host's time zone. The task gets a read-only copy of the file,
/// so the mount needs neither a grant nor an allowlist entry.
pub fn is_time_zone(mount: &BindMount) -> bool {
    mount.source == mount.path && matches!(&*mount.source, "/etc/localtime" | "/etc/timezone")
}

/// Returns the paths of an image's `VOLUME` instructions for which the service has no mount. Each becomes an anonymous
/// volume.
///
/// Unlike in Docker, a named volume also covers the paths below its mount point. An anonymous volume there would divert
/// the data from the volume that is meant to keep it.
pub fn unmounted_image_volumes(spec: &ServiceSpec, image_volumes: &[String]) -> Vec<String> {
    let mut paths = Vec::new();
    for path in image_volumes.iter().map(|path| normalize_path(path)) {
        let is_within = |directory: &str| Path::new(&path).starts_with(directory);
        let is_mounted = SANDBOX_PATHS.into_iter().any(is_within)
            || spec.tmpfs.iter().any(|mount| mount.path == path)
            || spec.uploads.iter().any(|mount| mount.path == path)
            || spec.bind_mounts.iter().any(|mount| is_within(&mount.path))
            || spec.volumes.iter().any(|mount| {
                let is_persistent = !mount.source.is_empty() && !mount.read_only;
                mount.path == path || is_persistent && is_within(&mount.path)
            });
        if !path.is_empty() && !is_mounted && !paths.contains(&path) {
            paths.push(path);
        }
    }
    paths
}

/// Returns a mount with a name for each anonymous volume of `spec` whose data must outlive a task, including the
/// `image_volumes` that no mount covers.
pub fn anonymous_mounts(spec: &ServiceSpec, image_volumes: &[String]) -> Vec<VolumeMount> {
    // A volume at /tmp only makes that directory large, and must not tie a replica to its node.
    let is_kept = |mount: &&VolumeMount| mount.source.is_empty() && !mount.read_only && mount.path != "/tmp";
    let paths = spec
        .volumes
        .iter()
        .filter(is_kept)
        .map(|mount| mount.path.clone());
    let named = |path: String| VolumeMount {
        source: anonymous_volume_name(spec, &path),
        no_copy: spec
            .volumes
            .iter()
            .any(|mount| mount.path == path && mount.no_copy),
        path,
        read_only: false,
    };
    paths
        .chain(unmounted_image_volumes(spec, image_volumes))
        .map(named)
        .collect()
}

/// Returns whether `mount` of the service with this name is one of [`anonymous_mounts`].
pub fn was_anonymous(service: &str, mount: &VolumeMount) -> bool {
    mount
        .source
        .ends_with(&anonymous_volume_suffix(service, &mount.path))
}

/// Returns the name of the volumes at `path`. It must never change, or a deployment would start with empty volumes.
fn anonymous_volume_name(spec: &ServiceSpec, path: &str) -> String {
    let suffix = anonymous_volume_suffix(&spec.name, path);
    let path = path.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    let readable = format!("{}{path}", spec.name);
    // The stack's prefix decides who owns the volume.
    let length = READABLE_CHARS.max(spec.stack.len() + 1);
    format!("{readable:.length$}{suffix}")
}

fn anonymous_volume_suffix(service: &str, path: &str) -> String {
    let hash = Digest::of(format!("{service}:{path}").as_bytes()).hex();
    format!("-{hash:.8}.{SLOT_PLACEHOLDER}")
}

/// Returns the ID under which a node keeps an anonymous volume that its spec does not name. `name` is its source in
/// [`anonymous_mounts`], with the slot. The volume of that name later gets the same ID, and thus the data.
pub fn anonymous_volume_id(service_id: &[u8], name: &str) -> VolumeId {
    let mut input = b"bulkhead anonymous volume 1\0".to_vec();
    input.extend_from_slice(service_id);
    input.extend_from_slice(name.as_bytes());
    let digest = Digest::of(&input);
    VolumeId::from_bytes(std::array::from_fn(|index| digest.as_bytes()[index]))
}

/// Normalizes a path as container engines do: makes it absolute and resolves `.` and `..`. Returns an empty
/// string for the root.
pub fn normalize_path(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    parts.iter().map(|part| format!("/{part}")).collect()
}

impl Image {
    /// Returns the paths that the image declares as volumes on any platform.
    pub fn declared_volumes(&self) -> Vec<String> {
        let platforms = self.platform_images().iter();
        let configs = platforms.filter_map(|image| image.config.as_ref());
        configs.flat_map(|config| config.volumes.clone()).collect()
    }
}

impl TmpfsMount {
    /// The highest valid mode.
    pub const MAX_MODE: u32 = 0o7777;

    /// Sets the mode. The default is not stored, so that it neither replaces tasks nor needs a feature version.
    pub fn set_mode(&mut self, mode: u32) {
        self.mode = (mode != 0o1777).then_some(mode);
    }

    /// Returns whether the mount has a mode, an owner or `exec`.
    pub fn has_access_options(&self) -> bool {
        self.mode.is_some() || self.uid != 0 || self.gid != 0 || self.exec
    }
}

impl Volume {
    /// Returns whether the volume may hold anything other than the copy of a deployment that was never committed.
    pub fn may_have_data(&self) -> bool {
        !self.node_id.is_empty() && self.expires_at == 0
    }
}

/// Formats the size of a volume without rounding, as commands and stack files accept it.
pub fn size_argument(bytes: u64) -> String {
    match bytes.trailing_zeros() {
        30.. => format!("{}g", bytes >> 30),
        20.. => format!("{}m", bytes >> 20),
        _ => format!("{bytes}b"),
    }
}

impl VolumeMove {
    /// The `retry_at` of a move that the leader has given up.
    pub const NEVER: i64 = i64::MAX;

    /// Returns whether the leader still tries to move the volume.
    pub fn is_active(&self) -> bool {
        self.retry_at != Self::NEVER
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grant::HostAccess;
    use crate::wire::VolumeMount;

    #[test]
    fn image_volume_path_inside_a_named_volume_creates_no_anonymous_volume() {
        for (source, read_only, expected) in [
            ("data", false, &["/database"][..]),
            ("data", true, &["/data/db", "/database"]),
            ("", false, &["/data/db", "/database"]),
        ] {
            let spec = ServiceSpec {
                volumes: vec![VolumeMount {
                    source: source.into(),
                    path: "/data".into(),
                    read_only,
                    no_copy: false,
                }],
                ..Default::default()
            };
            let declared = ["/data", "/data/db", "/database", "/database/"].map(String::from);
            assert_eq!(unmounted_image_volumes(&spec, &declared), expected);
        }
    }

    #[test]
    fn bind_mounts_require_a_grant_except_for_time_zone_files() {
        for (source, path, needs_grant) in [
            ("/etc/localtime", "/etc/localtime", false),
            ("/etc/timezone", "/etc/timezone", false),
            ("/etc/shadow", "/etc/localtime", true),
            ("/etc/localtime/../shadow", "/etc/localtime/../shadow", true),
            ("/etc", "/etc", true),
        ] {
            let spec = ServiceSpec {
                bind_mounts: vec![BindMount {
                    source: source.into(),
                    path: path.into(),
                    read_only: true,
                }],
                ..Default::default()
            };
            assert_eq!(HostAccess::of(&spec).next().is_some(), needs_grant, "{source}");
        }
    }

    #[test]
    fn mount_path_is_made_absolute_and_dot_segments_are_resolved() {
        for (path, expected) in [
            ("", ""),
            ("/", ""),
            ("/app/", "/app"),
            ("app", "/app"),
            ("/a/../b//c/.", "/b/c"),
        ] {
            assert_eq!(normalize_path(path), expected, "{path}");
        }
    }
}
