//! Mounts of a service, and Docker's syntax for devices.

use bulkhead_proto::grant::is_device;
use bulkhead_proto::wire::{BindMount, ServiceSpec, TmpfsMount, VolumeMount};

use super::ValueError;

/// Placeholder for the replica's slot number in a volume name.
pub const SLOT: &str = "{{.Task.Slot}}";

/// A volume, tmpfs or bind mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceMount {
    Volume(VolumeMount),
    Tmpfs(TmpfsMount),
    Host(BindMount),
}

impl ServiceMount {
    /// Returns a mount of the volume `source`. An empty source is an anonymous volume.
    pub fn volume(source: &str, path: &str, read_only: bool) -> Self {
        Self::Volume(VolumeMount {
            source: source.to_owned(),
            path: path.to_owned(),
            read_only,
            no_copy: false,
        })
    }

    /// Returns a bind mount of the host path `source`.
    pub fn host(source: &str, path: &str, read_only: bool) -> Self {
        Self::Host(BindMount {
            source: source.to_owned(),
            path: path.to_owned(),
            read_only,
        })
    }

    /// Adds the mount to `spec`, replacing any mount at the same path.
    pub fn add_to(self, spec: &mut ServiceSpec) {
        let path = match &self {
            ServiceMount::Volume(mount) => &mount.path,
            ServiceMount::Tmpfs(mount) => &mount.path,
            ServiceMount::Host(mount) => &mount.path,
        };
        clear(spec, path);
        match self {
            ServiceMount::Volume(mount) => spec.volumes.push(mount),
            ServiceMount::Tmpfs(mount) => spec.tmpfs.push(mount),
            ServiceMount::Host(mount) => spec.bind_mounts.push(mount),
        }
    }
}

/// Returns the paths of a spec's volumes, tmpfs mounts and bind mounts.
pub fn mount_points(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let volumes = spec.volumes.iter().map(|mount| &*mount.path);
    let in_memory = spec.tmpfs.iter().map(|mount| &*mount.path);
    let of_host = spec.bind_mounts.iter().map(|mount| &*mount.path);
    volumes.chain(in_memory).chain(of_host)
}

/// Removes any mount at `path` from `spec`.
pub(crate) fn clear(spec: &mut ServiceSpec, path: &str) {
    spec.volumes.retain(|mount| mount.path != path);
    spec.tmpfs.retain(|mount| mount.path != path);
    spec.bind_mounts.retain(|mount| mount.path != path);
}

/// Parses Docker's device syntax: `/dev/ttyUSB0`, optionally followed by a container path and permissions.
pub fn device(text: &str) -> Result<ServiceMount, ValueError> {
    let (mut source, mut path, mut read_only) = (None, None, false);
    for part in text.split(':') {
        match part {
            "r" => read_only = true,
            "rw" | "rwm" | "w" | "rm" | "wm" | "m" => {}
            part if is_device(part) && source.is_none() => source = Some(part),
            part if is_device(part) && path.is_none() => path = Some(part),
            _ => return Err(ValueError::Device),
        }
    }
    let source = source.ok_or(ValueError::Device)?;
    Ok(ServiceMount::host(source, path.unwrap_or(source), read_only))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_flag_uses_docker_syntax() {
        let of = |path: &str, read_only| BindMount {
            source: "/dev/a".into(),
            path: path.into(),
            read_only,
        };
        for (text, want) in [
            ("/dev/a", of("/dev/a", false)),
            ("/dev/a:/dev/b", of("/dev/b", false)),
            ("/dev/a:/dev/b:rwm", of("/dev/b", false)),
            ("/dev/a:r", of("/dev/a", true)),
        ] {
            assert_eq!(device(text), Ok(ServiceMount::Host(want)), "{text}");
        }
        for bad in [
            "",
            "a",
            "/srv",
            "/dev/a:b",
            "/dev/a:/dev/b:/dev/c",
            "vendor.com/gpu=0",
        ] {
            assert!(device(bad).is_err(), "{bad}");
        }
    }
}
