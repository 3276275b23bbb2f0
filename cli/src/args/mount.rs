//! Parses `--volume`, `--mount`, `--tmpfs` and `--device` in Docker's syntax.

pub(crate) use bulkhead_compose::value::mount::{ServiceMount, device};
use bulkhead_compose::value::tmpfs::{OPTIONS_HINT, apply_option};
use bulkhead_proto::wire::{TmpfsMount, VolumeMount};

use crate::args::field::{field_error, validate_mount_path};
use crate::error::CliError;

const VOLUME_HINT: &str = "use NAME:/path or NAME:/path:ro; a path alone is a volume for each replica";
const MOUNT_HINT: &str = "write type=volume,source=NAME,target=/path[,readonly], type=tmpfs,target=/path[,tmpfs-size=64m][,tmpfs-mode=770] or type=bind,source=/path,target=/path[,readonly]";

/// Validates a bind mount of a host path. To use such a mount, a service needs an administrator's permission (a grant).
fn bind_mount(subject: &str, source: &str, path: &str, read_only: bool) -> Result<ServiceMount, CliError> {
    const HELP: &str = "a bind mount needs an absolute host path, like /srv/media; for storage that the cluster manages, use \
     a volume: NAME:/path";
    // The spec's validation checks an NFS source.
    if source != "/" && !bulkhead_proto::nfs::is_nfs(source) {
        validate_mount_path(subject, source, HELP)?;
    }
    Ok(ServiceMount::host(
        source,
        &validate_mount_path(subject, path, HELP)?,
        read_only,
    ))
}

/// Parses `NAME:/path`, optionally with options such as `:ro,nocopy`, or `/path`.
pub(crate) fn volume(text: &str) -> Result<ServiceMount, CliError> {
    let subject = "volume";
    let parts: Vec<&str> = text.split(':').collect();
    let (source, path, options) = match parts[..] {
        [path] => ("", path, ""),
        [path, options] if path.starts_with('/') && !options.starts_with('/') => ("", path, options),
        [source, path] => (source, path, ""),
        [source, path, options] => (source, path, options),
        _ => {
            return Err(field_error(
                subject,
                format!("'{text}' has too many colon-separated parts"),
                VOLUME_HINT,
            ));
        }
    };
    let is_bind = source.starts_with(['/', '.', '~']);
    let (mut read_only, mut no_copy) = (false, false);
    for option in options.split(',') {
        match option {
            "" | "rw" => {}
            "ro" => read_only = true,
            "nocopy" if !is_bind => no_copy = true,
            other => {
                let reason = format!("'{other}' is neither ro nor rw, nor nocopy for a volume");
                return Err(field_error(subject, reason, VOLUME_HINT));
            }
        }
    }
    if is_bind {
        return bind_mount(subject, source, path, read_only);
    }
    Ok(ServiceMount::Volume(VolumeMount {
        source: source.to_owned(),
        path: validate_mount_path(subject, path, VOLUME_HINT)?,
        read_only,
        no_copy,
    }))
}

/// Parses `/path`, optionally with options such as `:size=64m,exec`.
pub(crate) fn tmpfs(text: &str) -> Result<ServiceMount, CliError> {
    let (path, options) = text.split_once(':').unwrap_or((text, ""));
    tmpfs_mount(path, options)
}

fn tmpfs_mount(path: &str, options: &str) -> Result<ServiceMount, CliError> {
    let help = "write an absolute path, like /cache or /cache:size=64m";
    let mut mount = TmpfsMount {
        path: validate_mount_path("tmpfs", path, help)?,
        ..Default::default()
    };
    for option in options.split(',') {
        apply_option(&mut mount, option)
            .map_err(|error| field_error("tmpfs", error.to_string(), OPTIONS_HINT))?;
    }
    Ok(ServiceMount::Tmpfs(mount))
}

/// Parses a `--mount` value such as `type=volume,source=NAME,target=/path,readonly`.
pub(crate) fn mount(text: &str) -> Result<ServiceMount, CliError> {
    let subject = "mount";
    let invalid = |reason| field_error(subject, reason, MOUNT_HINT);
    let (mut kind, mut source, mut target, mut read_only) = ("volume", "", "", false);
    let mut tmpfs_options = Vec::new();
    let mut no_copy = false;
    for part in text.split(',') {
        match part.split_once('=').unwrap_or((part, "true")) {
            ("type", value) => kind = value,
            ("source" | "src", value) => source = value,
            ("target" | "dst" | "destination", value) => target = value,
            ("readonly" | "ro", "true" | "1") => read_only = true,
            ("readonly" | "ro", "false" | "0") => read_only = false,
            ("volume-nocopy", "true" | "1") => no_copy = true,
            ("volume-nocopy", "false" | "0") => no_copy = false,
            ("tmpfs-size", value) => tmpfs_options.push(format!("size={value}")),
            // As under Docker, 0 stands for the default.
            ("tmpfs-mode", value) if value.parse() == Ok(0_u32) => {}
            ("tmpfs-mode", value) => tmpfs_options.push(format!("mode={value}")),
            _ => return Err(invalid(format!("unknown option '{part}'"))),
        }
    }
    match kind {
        "volume" if tmpfs_options.is_empty() => {
            let path = validate_mount_path(subject, target, MOUNT_HINT)?;
            if source.starts_with(['/', '.', '~']) {
                let reason = format!("'{source}' is a path, not a volume name");
                return Err(field_error(subject, reason, "use type=bind for a host directory"));
            }
            Ok(ServiceMount::Volume(VolumeMount {
                source: source.to_owned(),
                path,
                read_only,
                no_copy,
            }))
        }
        "tmpfs" if source.is_empty() && !read_only && !no_copy => {
            tmpfs_mount(target, &tmpfs_options.join(","))
        }
        "bind" if tmpfs_options.is_empty() && !no_copy => bind_mount(subject, source, target, read_only),
        "volume" | "tmpfs" | "bind" => Err(invalid(format!(
            "'{text}' combines options that belong to different mount types"
        ))),
        other => Err(invalid(format!("unknown mount type '{other}'"))),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::BindMount;

    use super::*;

    fn of(source: &str, path: &str, read_only: bool) -> VolumeMount {
        VolumeMount {
            source: source.into(),
            path: path.into(),
            read_only,
            no_copy: false,
        }
    }

    #[test]
    fn volume_flag_uses_docker_syntax() {
        for (text, want) in [
            ("data:/data", of("data", "/data", false)),
            ("db_data:/var/lib/db:ro", of("db_data", "/var/lib/db", true)),
            (
                "data-{{.Task.Slot}}:/data:rw",
                of("data-{{.Task.Slot}}", "/data", false),
            ),
            ("/cache", of("", "/cache", false)),
        ] {
            assert_eq!(volume(text), Ok(ServiceMount::Volume(want)), "{text}");
        }
        for (text, part) in [
            ("./x:/srv", "not a normalized absolute path"),
            ("~/x:/srv", "not a normalized absolute path"),
            ("/srv/../etc:/srv", "not a normalized absolute path"),
            ("data:data", "not a normalized absolute path"),
            ("data:/", "not a normalized absolute path"),
            ("data:/a/../b", "not a normalized absolute path"),
            ("data:/a:z", "neither ro nor rw"),
            ("a:/b:ro:c", "too many colon-separated parts"),
            ("", "not a normalized absolute path"),
        ] {
            let error = volume(text).expect_err(text).to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn nocopy_applies_only_to_a_volume() {
        let want = Ok(ServiceMount::Volume(VolumeMount {
            no_copy: true,
            ..of("data", "/data", true)
        }));
        assert_eq!(volume("data:/data:ro,nocopy"), want);
        assert_eq!(mount("src=data,dst=/data,ro,volume-nocopy"), want);
        assert!(volume("/srv:/data:nocopy").is_err());
        assert!(mount("type=bind,src=/srv,dst=/data,volume-nocopy").is_err());
        assert!(mount("type=tmpfs,dst=/data,volume-nocopy=true").is_err());
    }

    #[test]
    fn tmpfs_path_must_be_normalized_and_absolute() {
        let want = TmpfsMount {
            path: "/cache".into(),
            size_bytes: 1 << 20,
            ..Default::default()
        };
        assert_eq!(tmpfs("/cache:size=1m"), Ok(ServiceMount::Tmpfs(want)));
        assert!(matches!(tmpfs("/var/x"), Ok(ServiceMount::Tmpfs(mount)) if mount.size_bytes == 0));
        for bad in [
            "",
            "/",
            "cache",
            "/a/../b",
            "/a//b",
            "/a/",
            "/a:mode=8",
            "/a:size=x",
        ] {
            assert!(tmpfs(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn mount_flag_uses_docker_syntax() {
        for (text, want) in [
            ("type=volume,source=data,target=/data", of("data", "/data", false)),
            ("src=data,dst=/data,readonly", of("data", "/data", true)),
            ("type=volume,target=/data,ro=false", of("", "/data", false)),
        ] {
            assert_eq!(mount(text), Ok(ServiceMount::Volume(want)), "{text}");
        }
        let host = |source: &str, read_only| {
            ServiceMount::Host(BindMount {
                source: source.into(),
                path: "/media".into(),
                read_only,
            })
        };
        assert_eq!(volume("/srv/media:/media:ro"), Ok(host("/srv/media", true)));
        assert_eq!(mount("type=bind,source=/,target=/media"), Ok(host("/", false)));
        let memory = TmpfsMount {
            mode: Some(0o770),
            path: "/x".into(),
            size_bytes: 1 << 20,
            ..Default::default()
        };
        assert_eq!(
            mount("type=tmpfs,target=/x,tmpfs-size=1m,tmpfs-mode=770"),
            Ok(ServiceMount::Tmpfs(memory))
        );
        for (text, part) in [
            ("type=volume,source=/srv,target=/srv", "not a volume name"),
            (
                "type=bind,source=srv,target=/srv",
                "not a normalized absolute path",
            ),
            ("type=npipe,target=/x", "unknown mount type 'npipe'"),
            (
                "type=volume,source=a,target=/x,tmpfs-size=1m",
                "different mount types",
            ),
            ("type=volume,source=a", "not a normalized absolute path"),
            ("source=a,target=/x,colour=blue", "unknown option 'colour=blue'"),
        ] {
            let error = mount(text).expect_err(text).to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
