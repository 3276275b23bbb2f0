//! Validates the spec of a task. The launcher checks every field before it acts on any.

use crate::id_range::IDS;
use crate::message::{FileOwner, MAX_DESTINATIONS, Network, Refusal, SecretFile, TaskSpec, WORKLOAD_API};
use crate::sandbox::user::User;
use crate::sandbox::{mounts, options};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// One more than Docker stacks; the kernel's mount options hold them in one page.
const MAX_LAYERS: usize = 128;
/// Arguments and environment together. With the rest of the spec below one message.
const MAX_ARGUMENT_BYTES: usize = 128 * 1024;
const MAX_TMPFS: usize = 16;
const MAX_SECRETS: usize = 128;
const MAX_VOLUMES: usize = 32;
const MAX_HOST_FOLDERS: usize = 16;
const MAX_SECRET_BYTES: u32 = 1_000 * 1024;
/// Below this not even a static program starts.
const MIN_MEMORY_BYTES: u64 = 4 << 20;
const MAX_GRACE_MS: u64 = 24 * 3_600_000;
/// Places that a task must find as they are.
const RESERVED: [&str; 5] = ["/proc", "/sys", "/dev", "/run/secrets", WORKLOAD_API];

/// Checks a spec. The first mistake is told.
pub(crate) fn validate(spec: &TaskSpec) -> Result<(), Refusal> {
    rule(
        !spec.layers.is_empty() && spec.layers.len() <= MAX_LAYERS,
        "a task needs 1 to 128 layers",
    )?;
    command(spec)?;
    places(spec)?;
    options::validate(&spec.options)?;
    rule(spec.options.shm_bytes <= 1 << 36, "/dev/shm would be over 64 GiB")?;
    limits(spec)?;
    secrets(&spec.secrets)?;
    spec.network.as_ref().map_or(Ok(()), network)
}

fn rule(holds: bool, message: &str) -> Result<(), Refusal> {
    match holds {
        true => Ok(()),
        false => Err(Refusal::invalid(message)),
    }
}

/// What is run, as whom and where.
fn command(spec: &TaskSpec) -> Result<(), Refusal> {
    let variables = spec.env.iter().flat_map(|(name, value)| [name, value]);
    let texts: Vec<&String> = spec.argv.iter().chain(variables).collect();
    let bytes: usize = texts.iter().map(|text| text.len() + 9).sum();
    rule(
        spec.argv.first().is_some_and(|program| !program.is_empty()),
        "there is no command to run",
    )?;
    rule(
        bytes <= MAX_ARGUMENT_BYTES,
        "arguments and environment are over 128 KiB",
    )?;
    rule(
        !texts.iter().any(|text| text.contains('\0')),
        "a zero byte in an argument or variable",
    )?;
    let named = |name: &str| !name.is_empty() && !name.contains('=');
    rule(
        spec.env.iter().all(|(name, _)| named(name)),
        "a variable's name is empty or has a =",
    )?;
    let names: BTreeSet<&String> = spec.env.iter().map(|(name, _)| name).collect();
    rule(names.len() == spec.env.len(), "a variable is given twice")?;

    User::parse(&spec.user)?;
    rule(
        spec.workdir.is_empty() || is_plain(&spec.workdir),
        "the working folder is not an absolute, plain path",
    )?;
    rule(
        !below(&spec.workdir, "/proc"),
        "the working folder cannot be in /proc",
    )?;
    let hostname = is_name(&spec.hostname, 63) && !spec.hostname.contains('_');
    rule(hostname, "the host name is not 1 to 63 letters, digits, - or .")
}

/// What is mounted, and what it has of its host.
fn places(spec: &TaskSpec) -> Result<(), Refusal> {
    rule(spec.tmpfs.len() <= MAX_TMPFS, "more than 16 tmpfs")?;
    for place in &spec.tmpfs {
        rule(
            (4_096..=1 << 36).contains(&place.size_bytes),
            "a tmpfs needs a size from 4 KiB to 64 GiB",
        )?;
    }
    rule(spec.volumes.len() <= MAX_VOLUMES, "more than 32 volumes")?;
    rule(
        spec.host_folders.len() <= MAX_HOST_FOLDERS,
        "more than 16 folders of the host",
    )?;
    rule(
        spec.host_folders.iter().all(|it| is_plain(&it.source)),
        "a folder of the host needs an absolute, plain path",
    )?;
    for device in spec.host_folders.iter().filter(|it| it.is_device()) {
        rule(
            is_plain(&device.path) && device.path.starts_with("/dev/"),
            "a device needs a place in /dev",
        )?;
        rule(
            !mounts::is_every_tasks(&device.path),
            "a device cannot replace what every task has in /dev",
        )?;
    }
    let own_settings = spec.options.sysctls.iter();
    let own_settings = own_settings.filter(|(name, _)| name.starts_with("net."));
    rule(
        !spec.host_network || (spec.network.is_none() && own_settings.count() == 0),
        "a task in the host's network cannot have a network of its own, nor net.* settings",
    )?;
    let files = spec.secrets.iter().map(|it| it.path.as_str());
    let mut places = BTreeSet::new();
    for path in spec.mount_points().chain(files.filter(|it| !it.is_empty())) {
        rule(
            is_plain(path) && path != "/",
            "a tmpfs, volume, secret or config needs an absolute, plain path",
        )?;
        rule(
            !RESERVED.iter().any(|name| below(path, name)),
            "nothing can be put into /proc, /sys, /dev, /run/secrets or /workload-api.sock",
        )?;
        rule(places.insert(path), "two mounts or files have the same path")?;
    }
    Ok(())
}

fn limits(spec: &TaskSpec) -> Result<(), Refusal> {
    let limits = &spec.limits;
    rule(
        limits.memory_bytes >= MIN_MEMORY_BYTES,
        "the memory limit is below 4 MiB",
    )?;
    rule(
        limits.memory_bytes <= 1 << 48,
        "the memory limit is above 256 TiB",
    )?;
    rule(
        (1..=100_000).contains(&limits.pids),
        "the process limit is not from 1 to 100000",
    )?;
    rule(
        limits
            .cpu_millis
            .is_none_or(|millis| (10..=10_000_000).contains(&millis)),
        "the CPU limit is below 0.01",
    )?;
    rule(
        (1..=10_000).contains(&limits.cpu_weight),
        "the CPU weight is not from 1 to 10000",
    )?;
    rule(
        (256 << 10..=1 << 30).contains(&limits.log_bytes),
        "the log's size is not from 256 KiB to 1 GiB",
    )?;
    rule(spec.stop_signal <= 64, "the stop signal is above 64")?;
    rule(
        spec.stop_grace_ms <= MAX_GRACE_MS,
        "the grace period is over a day",
    )
}

fn secrets(secrets: &[SecretFile]) -> Result<(), Refusal> {
    rule(secrets.len() <= MAX_SECRETS, "more than 128 secrets and configs")?;
    for secret in secrets {
        let valid = is_name(&secret.name, 255) && secret.name != "." && secret.name != "..";
        rule(valid, "a secret's name is not 1 to 255 letters, digits, . _ or -")?;
        rule(
            secret.size <= MAX_SECRET_BYTES,
            "a secret or config is over 1000 KiB",
        )?;
        let fits = |it: FileOwner| it.uid < IDS && it.gid < IDS && it.mode <= 0o777;
        rule(
            secret.owner.is_none_or(fits),
            "a secret's or config's owner or mode is out of range",
        )?;
    }
    let mut names = BTreeSet::new();
    let mut usual = secrets.iter().filter(|it| it.path.is_empty());
    rule(
        usual.all(|secret| names.insert(secret.name.as_str())),
        "a secret is given twice",
    )
}

/// Checks what a task can call. Names and addresses stand in a file of the task, line by line.
fn network(network: &Network) -> Result<(), Refusal> {
    let own = |address: &Ipv4Addr| !address.is_loopback() && !address.is_unspecified();
    let mut addresses = network.names.iter().map(|(_, address)| address);
    let fits = network.names.len() <= MAX_DESTINATIONS
        && network.open.len() <= MAX_DESTINATIONS
        && network.names.iter().all(|(name, _)| is_name(name, 253))
        && addresses.all(|it| own(it) && *it != network.address)
        && own(&network.address);
    rule(
        fits,
        "a name or address to call is invalid, or there are too many",
    )
}

/// Whether a text is 1 to `most` letters, digits, `.`, `_` or `-`.
pub(crate) fn is_name(text: &str, most: usize) -> bool {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    (1..=most).contains(&text.len()) && text.bytes().all(plain)
}

/// Absolute, without empty, `.` or `..` parts, not too long.
pub(crate) fn is_plain(path: &str) -> bool {
    let part = |part: &str| !part.is_empty() && part != "." && part != ".." && part.len() <= 255;
    let clean = !path.contains(['\0', '\n']) && path.len() < 4_096;
    let rest = path.strip_prefix('/');
    path == "/" || clean && rest.is_some_and(|rest| rest.split('/').all(part))
}

fn below(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{DiffId, Limits, SecretFile, TaskId, Tmpfs};

    fn spec() -> TaskSpec {
        TaskSpec {
            task: TaskId::try_from("t".to_owned()).expect("id"),
            epoch: 1,
            layers: vec![DiffId::try_from(format!("sha256:{}", "0".repeat(64))).expect("digest")],
            argv: vec!["/app".into()],
            env: vec![("A".into(), "b".into())],
            user: String::new(),
            workdir: String::new(),
            hostname: "web-1".into(),
            sandbox: crate::message::Sandbox::Restricted,
            writable: false,
            tmpfs: Vec::new(),
            volumes: Vec::new(),
            host_folders: Vec::new(),
            host_network: false,
            options: Default::default(),
            limits: Limits::default(),
            secrets: Vec::new(),
            stop_signal: 0,
            stop_grace_ms: 10_000,
            network: None,
        }
    }

    fn check(what: &str, change: impl FnOnce(&mut TaskSpec)) {
        let mut spec = spec();
        change(&mut spec);
        assert!(validate(&spec).is_err(), "{what}");
    }

    #[test]
    fn a_usual_spec_is_fine() {
        let mut spec = spec();
        spec.workdir = "/srv/app".into();
        spec.tmpfs = vec![Tmpfs {
            path: "/run".into(),
            size_bytes: 1 << 20,
        }];
        spec.secrets = vec![SecretFile {
            name: "db-password".into(),
            size: 12,
            ..Default::default()
        }];
        assert_eq!(validate(&spec), Ok(()));
    }

    #[test]
    fn mistakes_and_tricks_are_refused() {
        let tmpfs = |path: &str| {
            vec![Tmpfs {
                path: path.into(),
                size_bytes: 1 << 20,
            }]
        };
        let secret = |name: &str| SecretFile {
            name: name.into(),
            size: 1,
            ..Default::default()
        };
        let config = |path: &str| SecretFile {
            path: path.into(),
            ..secret("a")
        };
        check("no command", |s| s.argv.clear());
        check("empty command", |s| s.argv = vec![String::new()]);
        check("zero byte", |s| s.argv.push("a\0b".into()));
        check("variable with =", |s| s.env.push(("A=B".into(), String::new())));
        check("variable twice", |s| s.env.push(("A".into(), String::new())));
        check("huge environment", |s| {
            s.env.push(("B".into(), "x".repeat(MAX_ARGUMENT_BYTES)))
        });
        check("user over 32 bits", |s| s.user = "4294967296".into());
        check("working folder through a descriptor", |s| {
            s.workdir = "/proc/self/fd/7".into()
        });
        check("relative working folder", |s| s.workdir = "srv".into());
        check("working folder upwards", |s| s.workdir = "/srv/../..".into());
        check("host name", |s| s.hostname = "a b".into());
        for path in [
            "/",
            "tmp",
            "/proc",
            "/proc/sys",
            "/dev",
            "/run/secrets/x",
            "/a/../b",
            "/a//b",
            "/a/",
        ] {
            check(path, |s| s.tmpfs = tmpfs(path));
        }
        check("secret upwards", |s| s.secrets = vec![secret("..")]);
        check("secret elsewhere", |s| s.secrets = vec![secret("a/b")]);
        check("secret twice", |s| s.secrets = vec![secret("a"), secret("a")]);
        check("config twice", |s| s.secrets = vec![config("/c"), config("/c")]);
        for path in ["/", "etc", "/proc/1", "/run/secrets/a", "/a/../b"] {
            check(path, |s| s.secrets = vec![config(path)]);
        }
        check("no memory", |s| s.limits.memory_bytes = 0);
        check("no processes", |s| s.limits.pids = 0);
        check("no layers", |s| s.layers.clear());
    }
}
