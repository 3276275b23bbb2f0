//! What a service mounts: `--volume`, `--mount`, `--tmpfs` and `--device`, as people write them for Docker.

use bulkhead_proto::grant::is_device;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{HostFolder, ServiceSpec, TmpfsMount, VolumeMount};

use crate::field::{plain_path, refuse};
use crate::quantity::size;
use crate::refusal::Refusal;

const VOLUME: &str =
    "write NAME:/path or NAME:/path:ro; a path alone is a folder that is deleted with its task";
const MOUNT: &str = "write type=volume,source=NAME,target=/path[,readonly], type=tmpfs,target=/path[,tmpfs-size=64m] or type=bind,source=/path,target=/path[,readonly]";

/// Stands in a volume's name for the number of the replica.
pub(crate) const SLOT: &str = "{{.Task.Slot}}";

/// One `--mount`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Mount {
    Volume(VolumeMount),
    Tmpfs(TmpfsMount),
    Host(HostFolder),
}

impl Mount {
    pub(crate) fn volume(source: &str, path: &str, read_only: bool) -> Self {
        Self::Volume(VolumeMount {
            source: source.to_owned(),
            path: path.to_owned(),
            read_only,
        })
    }

    pub(crate) fn host(source: &str, path: &str, read_only: bool) -> Self {
        Self::Host(HostFolder {
            source: source.to_owned(),
            path: path.to_owned(),
            read_only,
        })
    }

    /// Adds it to what tasks have, in place of what was there.
    pub(crate) fn add_to(self, spec: &mut ServiceSpec) {
        let path = match &self {
            Mount::Volume(it) => &it.path,
            Mount::Tmpfs(it) => &it.path,
            Mount::Host(it) => &it.path,
        };
        clear(spec, path);
        match self {
            Mount::Volume(it) => spec.volumes.push(it),
            Mount::Tmpfs(it) => spec.tmpfs.push(it),
            Mount::Host(it) => spec.host_folders.push(it),
        }
    }
}

/// Takes away what tasks have at this path.
pub(crate) fn clear(spec: &mut ServiceSpec, path: &str) {
    spec.volumes.retain(|it| it.path != path);
    spec.tmpfs.retain(|it| it.path != path);
    spec.host_folders.retain(|it| it.path != path);
}

/// A folder of the host, which the cluster has to grant.
fn of_host(place: &str, source: &str, path: &str, read_only: bool) -> Result<Mount, Refusal> {
    const HELP: &str = "a folder of the host needs an absolute path, like /srv/media; for storage that the cluster manages, name a volume: NAME:/path";
    if source != "/" {
        plain_path(place, source, HELP)?;
    }
    Ok(Mount::host(source, &plain_path(place, path, HELP)?, read_only))
}

/// Reads `NAME:/path`, with `:ro` or `:rw`, or `/path`.
pub(crate) fn volume(text: &str) -> Result<Mount, Refusal> {
    let place = "volume";
    let parts: Vec<&str> = text.split(':').collect();
    let (source, path, options) = match parts[..] {
        [path] => ("", path, ""),
        [path, options] if path.starts_with('/') && !options.starts_with('/') => ("", path, options),
        [source, path] => (source, path, ""),
        [source, path, options] => (source, path, options),
        _ => return Err(refuse(place, format!("'{text}' has too many parts"), VOLUME)),
    };
    let read_only = match options {
        "" | "rw" => false,
        "ro" => true,
        other => return Err(refuse(place, format!("'{other}' is neither ro nor rw"), VOLUME)),
    };
    if source.starts_with(['/', '.', '~']) {
        return of_host(place, source, path, read_only);
    }
    Ok(Mount::volume(
        source,
        &plain_path(place, path, VOLUME)?,
        read_only,
    ))
}

/// Reads `/path` or `/path:size=64m`.
pub(crate) fn tmpfs(text: &str) -> Result<Mount, Refusal> {
    let help = "write an absolute path, like /cache or /cache:size=64m";
    let (path, option) = text.split_once(':').unwrap_or((text, ""));
    let path = plain_path("tmpfs", path, help)?;
    let size_bytes = match option.strip_prefix("size=") {
        Some(text) => size(text)?,
        None if option.is_empty() => limits::TASK_TMP_BYTES,
        None => return Err(refuse("tmpfs", format!("'{option}' is not an option"), help)),
    };
    Ok(Mount::Tmpfs(TmpfsMount { path, size_bytes }))
}

/// Reads `type=volume,source=NAME,target=/path,readonly` and its like.
pub(crate) fn mount(text: &str) -> Result<Mount, Refusal> {
    let place = "mount";
    let wrong = |reason| refuse(place, reason, MOUNT);
    let (mut kind, mut source, mut target, mut read_only, mut size) = ("volume", "", "", false, None);
    for part in text.split(',') {
        match part.split_once('=').unwrap_or((part, "true")) {
            ("type", value) => kind = value,
            ("source" | "src", value) => source = value,
            ("target" | "dst" | "destination", value) => target = value,
            ("readonly" | "ro", "true" | "1") => read_only = true,
            ("readonly" | "ro", "false" | "0") => read_only = false,
            ("tmpfs-size", value) => size = Some(value),
            _ => return Err(wrong(format!("'{part}' is not understood"))),
        }
    }
    match kind {
        "volume" if size.is_none() => {
            let path = plain_path(place, target, MOUNT)?;
            if source.starts_with(['/', '.', '~']) {
                let reason = format!("'{source}' is a path, and no volume's name");
                return Err(refuse(place, reason, "for a folder of the host write type=bind"));
            }
            Ok(Mount::volume(source, &path, read_only))
        }
        "tmpfs" if source.is_empty() && !read_only => {
            let size = size.map_or_else(String::new, |size| format!(":size={size}"));
            tmpfs(&format!("{target}{size}"))
        }
        "bind" if size.is_none() => of_host(place, source, target, read_only),
        "volume" | "tmpfs" | "bind" => Err(wrong(format!("'{text}' mixes the options of two types"))),
        other => Err(wrong(format!("there is no type '{other}'"))),
    }
}

/// Reads `/dev/ttyUSB0`, with another path in the tasks or rights behind it, as for Docker.
pub(crate) fn device(text: &str) -> Result<Mount, String> {
    const HELP: &str = "write /dev/NAME, /dev/NAME:/dev/OTHER, or with :r for one that is only read";
    let (mut source, mut path, mut read_only) = (None, None, false);
    for part in text.split(':') {
        match part {
            "r" => read_only = true,
            "rw" | "rwm" | "w" | "rm" | "wm" | "m" => {}
            part if is_device(part) && source.is_none() => source = Some(part),
            part if is_device(part) && path.is_none() => path = Some(part),
            _ => return Err(HELP.into()),
        }
    }
    let source = source.ok_or(HELP)?;
    Ok(Mount::host(source, path.unwrap_or(source), read_only))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(source: &str, path: &str, read_only: bool) -> VolumeMount {
        VolumeMount {
            source: source.into(),
            path: path.into(),
            read_only,
        }
    }

    #[test]
    fn volumes_as_for_docker() {
        for (text, want) in [
            ("data:/data", of("data", "/data", false)),
            ("db_data:/var/lib/db:ro", of("db_data", "/var/lib/db", true)),
            (
                "data-{{.Task.Slot}}:/data:rw",
                of("data-{{.Task.Slot}}", "/data", false),
            ),
            ("/cache", of("", "/cache", false)),
        ] {
            assert_eq!(volume(text), Ok(Mount::Volume(want)), "{text}");
        }
        for (text, part) in [
            ("./x:/srv", "not a plain absolute path"),
            ("~/x:/srv", "not a plain absolute path"),
            ("/srv/../etc:/srv", "not a plain absolute path"),
            ("data:data", "not a plain absolute path"),
            ("data:/", "not a plain absolute path"),
            ("data:/a/../b", "not a plain absolute path"),
            ("data:/a:z", "neither ro nor rw"),
            ("a:/b:ro:c", "too many parts"),
            ("", "not a plain absolute path"),
        ] {
            let refused = volume(text).expect_err(text).to_string();
            assert!(refused.contains(part), "{text}: {refused}");
        }
    }

    #[test]
    fn tmpfs_paths_are_plain_and_absolute() {
        let want = TmpfsMount {
            path: "/cache".into(),
            size_bytes: 1 << 20,
        };
        assert_eq!(tmpfs("/cache:size=1m"), Ok(Mount::Tmpfs(want)));
        assert!(matches!(tmpfs("/var/x"), Ok(Mount::Tmpfs(it)) if it.size_bytes == limits::TASK_TMP_BYTES));
        for bad in [
            "",
            "/",
            "cache",
            "/a/../b",
            "/a//b",
            "/a/",
            "/a:mode=1",
            "/a:size=x",
        ] {
            assert!(tmpfs(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn devices_as_for_docker() {
        let of = |path: &str, read_only| HostFolder {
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
            assert_eq!(device(text), Ok(Mount::Host(want)), "{text}");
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

    #[test]
    fn mounts_as_for_docker() {
        for (text, want) in [
            ("type=volume,source=data,target=/data", of("data", "/data", false)),
            ("src=data,dst=/data,readonly", of("data", "/data", true)),
            ("type=volume,target=/data,ro=false", of("", "/data", false)),
        ] {
            assert_eq!(mount(text), Ok(Mount::Volume(want)), "{text}");
        }
        let host = |source: &str, read_only| {
            Mount::Host(HostFolder {
                source: source.into(),
                path: "/media".into(),
                read_only,
            })
        };
        assert_eq!(volume("/srv/media:/media:ro"), Ok(host("/srv/media", true)));
        assert_eq!(mount("type=bind,source=/,target=/media"), Ok(host("/", false)));
        let memory = TmpfsMount {
            path: "/x".into(),
            size_bytes: 1 << 20,
        };
        assert_eq!(
            mount("type=tmpfs,target=/x,tmpfs-size=1m"),
            Ok(Mount::Tmpfs(memory))
        );
        for (text, part) in [
            ("type=volume,source=/srv,target=/srv", "no volume's name"),
            ("type=bind,source=srv,target=/srv", "not a plain absolute path"),
            ("type=npipe,target=/x", "no type 'npipe'"),
            ("type=volume,source=a,target=/x,tmpfs-size=1m", "two types"),
            ("type=volume,source=a", "not a plain absolute path"),
            (
                "source=a,target=/x,colour=blue",
                "'colour=blue' is not understood",
            ),
        ] {
            let refused = mount(text).expect_err(text).to_string();
            assert!(refused.contains(part), "{text}: {refused}");
        }
    }
}
