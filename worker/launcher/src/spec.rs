//! Validates the spec of a task. The launcher checks every field before it acts on any.

use crate::id_range::IDS_PER_TASK;
use crate::sandbox::user::UserSpec;
use crate::sandbox::{mounts, options, resolver_files};
use crate::syntax::{is_clean_path, is_name};
use bulkhead_launcher_protocol::message::{
    FileOwner, LauncherError, MAX_DESTINATIONS, SecretFile, TaskNetworkConfig, TaskSpec, WORKLOAD_API_PATH,
};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// Maximum number of layers of a task, which is one more than Docker's limit. The overlay's mount options for
/// this many layers fit in one page.
const MAX_LAYERS: usize = 128;
/// Maximum size of the arguments and the environment together, so that the whole spec fits in one message.
const MAX_ARGUMENT_BYTES: usize = 128 * 1024;
const MAX_TMPFS: usize = 16;
const MAX_SECRETS: usize = 128;
const MAX_VOLUMES: usize = 32;
const MAX_BIND_MOUNTS: usize = 16;
const MAX_IMAGE_MOUNTS: usize = 128;
const MAX_SECRET_BYTES: u32 = 1_000 * 1024;
/// The lowest memory limit of a task. Not even a static binary starts with less.
const MIN_MEMORY_BYTES: u64 = 4 << 20;
const MAX_GRACE_MS: u64 = 24 * 3_600_000;
/// Paths that the sandbox reserves and that no mount may cover.
const RESERVED_PATHS: [&str; 5] = ["/proc", "/sys", "/dev", "/run/secrets", WORKLOAD_API_PATH];

/// Validates a spec and returns the first error.
pub fn validate(spec: &TaskSpec) -> Result<(), LauncherError> {
    require(
        spec.layers.is_empty() == spec.options.backup.is_some() && spec.layers.len() <= MAX_LAYERS,
        "a task's image must have 1 to 128 layers, and a backup job has no image",
    )?;
    validate_command(spec)?;
    validate_mounts(spec)?;
    options::validate(&spec.options)?;
    resolver_files::validate(&spec.options.resolver)?;
    require(
        spec.options.shm_bytes <= 1 << 36,
        "the size of /dev/shm exceeds 64 GiB",
    )?;
    validate_limits(spec)?;
    validate_secrets(&spec.secrets)?;
    spec.network.as_ref().map_or(Ok(()), validate_network)
}

fn require(condition: bool, message: &str) -> Result<(), LauncherError> {
    if condition {
        Ok(())
    } else {
        Err(LauncherError::invalid(message))
    }
}

/// Validates the command, environment, user, working directory and hostname.
fn validate_command(spec: &TaskSpec) -> Result<(), LauncherError> {
    let variables = spec.env.iter().flat_map(|(name, value)| [name, value]);
    let texts: Vec<&String> = spec.argv.iter().chain(variables).collect();
    let bytes: usize = texts.iter().map(|text| text.len() + 9).sum();
    require(
        spec.argv.first().is_some_and(|executable| !executable.is_empty()),
        "the task spec has no command to run",
    )?;
    require(
        bytes <= MAX_ARGUMENT_BYTES,
        "the arguments and environment exceed 128 KiB",
    )?;
    require(
        !texts.iter().any(|text| text.contains('\0')),
        "an argument or environment variable contains a NUL byte",
    )?;
    let named = |name: &str| !name.is_empty() && !name.contains('=');
    require(
        spec.env.iter().all(|(name, _)| named(name)),
        "an environment variable's name is empty or contains '='",
    )?;
    let names: BTreeSet<&String> = spec.env.iter().map(|(name, _)| name).collect();
    require(
        names.len() == spec.env.len(),
        "an environment variable is set twice",
    )?;

    UserSpec::parse(&spec.user)?.with_groups(&spec.options.groups)?;
    require(
        spec.workdir.is_empty() || is_clean_path(&spec.workdir),
        "the working directory is not a normalized absolute path",
    )?;
    require(
        !is_within(&spec.workdir, "/proc"),
        "the working directory cannot be in /proc",
    )?;
    require(
        is_name(&spec.hostname, 63),
        "the hostname must be 1 to 63 letters, digits, . _ or -",
    )
}

/// Validates the mounts and the use of host resources.
fn validate_mounts(spec: &TaskSpec) -> Result<(), LauncherError> {
    require(
        spec.tmpfs.len() <= MAX_TMPFS,
        "too many tmpfs mounts (the limit is 16)",
    )?;
    for mount in &spec.tmpfs {
        require(
            mount.size_bytes == 0 || (4_096..=1 << 36).contains(&mount.size_bytes),
            "a tmpfs needs a size from 4 KiB to 64 GiB",
        )?;
        require(
            mount.mode.is_none_or(|mode| mode <= 0o7777)
                && mount.owner.is_none_or(|(uid, gid)| uid.max(gid) < IDS_PER_TASK),
            "the owner or mode of a tmpfs is out of range",
        )?;
    }
    require(
        spec.volumes.len() <= MAX_VOLUMES,
        "too many volumes (the limit is 32)",
    )?;
    for (index, mount) in spec.volumes.iter().enumerate() {
        require(
            !mount.snapshot || (index == 0 && mount.volume.is_some() && mount.must_exist && mount.read_only),
            "a snapshot must be the first volume mount, read-only, and of an existing volume",
        )?;
    }
    require(
        spec.bind_mounts.len() <= MAX_BIND_MOUNTS,
        "too many bind mounts (the limit is 16)",
    )?;
    require(
        spec.image_mounts.len() <= MAX_IMAGE_MOUNTS,
        "too many mounts of uploaded files (the limit is 128)",
    )?;
    require(
        spec.bind_mounts
            .iter()
            .all(|mount| mount.is_nfs() || is_clean_path(&mount.source)),
        "the source of a bind mount must be a normalized absolute path",
    )?;
    for device in spec.bind_mounts.iter().filter(|mount| mount.is_device()) {
        require(
            is_clean_path(&device.path) && device.path.starts_with("/dev/"),
            "a device must be mounted under /dev",
        )?;
        require(
            !mounts::is_standard_device(&device.path),
            "a device cannot replace a standard entry in /dev",
        )?;
    }
    let net_sysctls = spec.options.sysctls.iter();
    let net_sysctls = net_sysctls.filter(|(name, _)| name.starts_with("net."));
    require(
        !spec.host_network || (spec.network.is_none() && net_sysctls.count() == 0),
        "a task on the host network cannot have its own network or net.* sysctls",
    )?;
    let files = spec.secrets.iter().map(|secret| secret.path.as_str());
    let mut targets = BTreeSet::new();
    for path in spec.mount_points().chain(files.filter(|file| !file.is_empty())) {
        require(
            is_clean_path(path) && path != "/",
            "a tmpfs, volume, secret or config needs a normalized absolute path",
        )?;
        let is_shm = path == "/dev/shm" && spec.tmpfs_at(path).is_some();
        require(
            is_shm || !RESERVED_PATHS.iter().any(|name| is_within(path, name)),
            "nothing can be mounted in /proc, /sys, /dev, /run/secrets or /workload-api.sock",
        )?;
        require(targets.insert(path), "two mounts or files have the same path")?;
    }
    Ok(())
}

fn validate_limits(spec: &TaskSpec) -> Result<(), LauncherError> {
    let limits = &spec.limits;
    require(
        limits.memory_bytes == 0 || limits.memory_bytes >= MIN_MEMORY_BYTES,
        "the memory limit is below 4 MiB",
    )?;
    require(
        limits.memory_bytes <= 1 << 48,
        "the memory limit is above 256 TiB",
    )?;
    require(limits.pids <= 100_000, "the process limit is above 100000")?;
    require(
        limits
            .cpu_millis
            .is_none_or(|millis| (1..=10_000_000).contains(&millis)),
        "the CPU limit must be from 0.001 to 10000",
    )?;
    require(
        (1..=10_000).contains(&limits.cpu_weight),
        "the CPU weight must be from 1 to 10000",
    )?;
    require(
        limits.log_bytes == 0 || (256 << 10..=1 << 30).contains(&limits.log_bytes),
        "the log size must be from 256 KiB to 1 GiB",
    )?;
    require(spec.stop_signal <= 64, "the stop signal is above 64")?;
    require(
        spec.stop_grace_ms <= MAX_GRACE_MS,
        "the stop grace period exceeds 24 hours",
    )
}

fn validate_secrets(secrets: &[SecretFile]) -> Result<(), LauncherError> {
    require(
        secrets.len() <= MAX_SECRETS,
        "too many secrets and configs (the limit is 128)",
    )?;
    for secret in secrets {
        let valid = is_name(&secret.name, 255) && secret.name != "." && secret.name != "..";
        require(
            valid,
            "a secret's name must be 1 to 255 letters, digits, . _ or -",
        )?;
        require(
            secret.size <= MAX_SECRET_BYTES,
            "a secret or config exceeds 1000 KiB",
        )?;
        let fits =
            |owner: FileOwner| owner.uid < IDS_PER_TASK && owner.gid < IDS_PER_TASK && owner.mode <= 0o777;
        require(
            secret.owner.is_none_or(fits),
            "a secret's or config's owner or mode is out of range",
        )?;
    }
    let mut names = BTreeSet::new();
    let mut in_default_dir = secrets.iter().filter(|secret| secret.path.is_empty());
    require(
        in_default_dir.all(|secret| names.insert(secret.name.as_str())),
        "a secret is listed twice",
    )
}

/// Validates the mesh configuration. The names and addresses are written to the task's `/etc/hosts`, one per
/// line.
fn validate_network(network: &TaskNetworkConfig) -> Result<(), LauncherError> {
    let is_usable = |address: &Ipv4Addr| !address.is_loopback() && !address.is_unspecified();
    let mut addresses = network.names.iter().map(|(_, address)| address);
    let fits = network.names.len() <= MAX_DESTINATIONS
        && network.open.len() <= MAX_DESTINATIONS
        && network.names.iter().all(|(name, _)| is_name(name, 253))
        && addresses.all(|address| is_usable(address) && *address != network.address)
        && is_usable(&network.address);
    require(
        fits,
        "the task has too many upstreams, or an upstream's name or address is invalid",
    )
}

fn is_within(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use bulkhead_launcher_protocol::message::{DiffId, SecretFile, TaskId, TaskResourceLimits, Tmpfs};

    pub(crate) fn valid_spec() -> TaskSpec {
        TaskSpec {
            task: TaskId::try_from("t".to_owned()).expect("id"),
            epoch: 1,
            owner: String::new(),
            layers: vec![DiffId::try_from(format!("sha256:{}", "0".repeat(64))).expect("digest")],
            argv: vec!["/app".into()],
            env: vec![("A".into(), "b".into())],
            user: String::new(),
            workdir: String::new(),
            hostname: "web-1".into(),
            sandbox: bulkhead_launcher_protocol::message::SandboxMode::Restricted,
            writable: false,
            tmpfs: Vec::new(),
            volumes: Vec::new(),
            bind_mounts: Vec::new(),
            image_mounts: Vec::new(),
            host_network: false,
            options: Default::default(),
            limits: TaskResourceLimits::default(),
            secrets: Vec::new(),
            stop_signal: 0,
            stop_grace_ms: 10_000,
            network: None,
        }
    }

    fn check(what: &str, change: impl FnOnce(&mut TaskSpec)) {
        let mut spec = valid_spec();
        change(&mut spec);
        assert!(validate(&spec).is_err(), "{what}");
    }

    #[test]
    fn typical_task_spec_is_valid() {
        let mut spec = valid_spec();
        spec.workdir = "/srv/app".into();
        spec.tmpfs = vec![Tmpfs {
            path: "/run".into(),
            size_bytes: 1 << 20,
            ..Default::default()
        }];
        spec.secrets = vec![SecretFile {
            name: "db-password".into(),
            size: 12,
            ..Default::default()
        }];
        assert_eq!(validate(&spec), Ok(()));
    }

    #[test]
    fn tmpfs_without_options_has_the_json_of_release_0_1() {
        let text = r#"{"path":"/a","size_bytes":0}"#;
        let mount: Tmpfs = serde_json::from_str(text).expect("valid");
        assert_eq!(serde_json::to_string(&mount).expect("valid"), text);
    }

    #[test]
    fn invalid_and_malicious_task_specs_are_rejected() {
        let tmpfs = |path: &str| {
            vec![Tmpfs {
                path: path.into(),
                size_bytes: 1 << 20,
                ..Default::default()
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
        check("working directory through a descriptor", |s| {
            s.workdir = "/proc/self/fd/7".into()
        });
        check("relative working directory", |s| s.workdir = "srv".into());
        check("working directory with ..", |s| s.workdir = "/srv/../..".into());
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
        for path in ["/", "etc", "/dev/shm", "/proc/1", "/run/secrets/a", "/a/../b"] {
            check(path, |s| s.secrets = vec![config(path)]);
        }
        check("too little memory", |s| s.limits.memory_bytes = 1);
        check("too many processes", |s| s.limits.pids = 100_001);
        check("no layers", |s| s.layers.clear());
    }
}
