//! Runs Buildah in a root directory that has only what a build needs.
//!
//! Buildah has no engine, so it opens the paths that a Dockerfile names with the user's rights: an image such as
//! `tarball:/path`, or the source of a `RUN --mount`. The `ONBUILD` instructions of a base image can do the same, so no
//! check of the Dockerfile finds them all. In the sandbox, the user's other files do not exist.
//!
//! Buildah itself must write to its storage and to the kernel's files, but a `RUN` instruction must not. Each one
//! therefore runs in an OCI runtime. If Buildah is too old to confine `RUN --mount`, a guard checks the mounts first.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tokio::process::Command;

use super::files::BuildFiles;
use super::{option, tool};
use crate::error::{ClientError, Code, ResultExt as _};

/// The script that builds the root directory. It is not Rust, because it must run in the user namespace that
/// `buildah unshare` creates.
const SCRIPT: &str = include_str!("sandbox.sh");
/// The script that checks the mounts of a `RUN` instruction. The sandbox has it as `/run/guard/runtime`.
const MOUNT_GUARD: &str = include_str!("mount_guard.sh");
/// The first version of Buildah that has the fixes for CVE-2024-1753, CVE-2024-9675 and CVE-2024-11218.
const FIRST_VERSION_WITH_CONFINED_MOUNTS: [u32; 3] = [1, 38, 1];

/// The system's paths that Buildah and its helpers read.
const SYSTEM_PATHS: &[&str] = &[
    // Programs and libraries
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/nix/store",
    "/opt/cni",
    "/etc/alternatives",
    "/etc/ld.so.cache",
    // Users and host names
    "/etc/group",
    "/etc/hosts",
    "/etc/nsswitch.conf",
    "/etc/passwd",
    "/etc/protocols",
    "/etc/resolv.conf",
    "/etc/subgid",
    "/etc/subuid",
    "/run/systemd/resolve/resolv.conf",
    // The certificates of registries, and the public keys of a signature policy
    "/etc/ca-certificates",
    "/etc/crypto-policies",
    "/etc/docker/certs.d",
    "/etc/pki/ca-trust",
    "/etc/pki/containers",
    "/etc/pki/rpm-gpg",
    "/etc/pki/sigstore",
    "/etc/pki/tls/certs",
    "/etc/ssl/certs",
    // The confinement of `RUN`
    "/etc/apparmor.d",
    "/etc/selinux",
];
/// The system's paths that Buildah and its helpers write to.
const WRITABLE_SYSTEM_PATHS: &[&str] = &[
    // The devices of every container, and those of fuse-overlayfs and of rootless networks
    "/dev/full",
    "/dev/null",
    "/dev/random",
    "/dev/tty",
    "/dev/urandom",
    "/dev/zero",
    "/dev/fuse",
    "/dev/net/tun",
    // The cgroups of `RUN`
    "/sys",
    // The addresses that other containers of this machine use
    "/run/containers/networks",
    "/var/lib/cni",
];
/// The settings in a `containers` directory. Its other entries may hold credentials.
const SETTINGS: [&str; 9] = [
    "certs.d",
    "containers.conf",
    "containers.conf.d",
    "policy.json",
    "registries.conf",
    "registries.conf.d",
    "registries.d",
    "seccomp.json",
    "storage.conf",
];
/// The environment variables that name further settings.
const SETTINGS_VARIABLES: [&str; 6] = [
    "CONTAINERS_CONF",
    "CONTAINERS_CONF_OVERRIDE",
    "CONTAINERS_REGISTRIES_CONF",
    "CONTAINERS_STORAGE_CONF",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
];

/// The form in which a path exists in the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exposure {
    /// An empty directory.
    Empty,
    ReadOnly,
    Writable,
    /// A file that Buildah can read, but that it cannot mount and that a `RUN` instruction cannot read. The script
    /// supports seven of them.
    Credential,
}

impl Exposure {
    fn keyword(self) -> &'static str {
        match self {
            Self::Empty => "empty",
            Self::ReadOnly => "read-only",
            Self::Writable => "writable",
            Self::Credential => "credential",
        }
    }
}

/// The properties of the installed Buildah that determine its sandbox.
#[derive(Debug)]
pub(super) struct BuildahSandbox {
    storage: PathBuf,
    /// The paths in the storage driver's options, such as additional image stores.
    driver_paths: Vec<PathBuf>,
    /// The OCI runtime, such as `runc`.
    runtime: String,
    needs_mount_guard: bool,
}

impl BuildahSandbox {
    /// Asks Buildah for its version and its settings.
    pub(super) async fn inspect() -> Result<Self, ClientError> {
        let version = tool("buildah").arg("--version").output().await;
        let version = version.map(|output| output.stdout).unwrap_or_default();
        let output = tool("buildah").arg("info").output().await;
        let inspected = output.and_then(|output| {
            let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            let sandbox = Self::parse(&output.stdout, &version).ok_or_else(|| io::Error::other(reason))?;
            std::fs::create_dir_all(sandbox.temporary_directory())?;
            Ok(sandbox)
        });
        inspected.or_error(
            Code::BuildFailed,
            "storage of buildah",
            "check that 'buildah info' succeeds",
        )
    }

    fn parse(info: &[u8], version: &[u8]) -> Option<Self> {
        let info: Value = serde_json::from_slice(info).ok()?;
        let options = info["store"]["GraphOptions"].as_array().into_iter().flatten();
        let values = options.filter_map(|entry| Some(entry.as_str()?.split_once('=')?.1));
        let paths = values.flat_map(|value| value.split(',')).map(PathBuf::from);
        Some(Self {
            storage: info["store"]["GraphRoot"].as_str()?.into(),
            driver_paths: paths.filter(|path| path.is_absolute()).collect(),
            runtime: info["host"]["OCIRuntime"].as_str()?.to_owned(),
            needs_mount_guard: !confines_mounts(&String::from_utf8_lossy(version)),
        })
    }

    /// Returns the directory for Buildah's large temporary files and for its cache mounts.
    fn temporary_directory(&self) -> PathBuf {
        self.storage.join("tmp")
    }

    /// Returns a `buildah build` command that can read `files`. The empty directory `mount_point` must outlive it.
    pub(super) fn command(&self, mount_point: &Path, files: &BuildFiles) -> Command {
        let mut readable = settings();
        readable.extend_from_slice(&self.driver_paths);
        readable.extend(files.inputs());
        let writable = vec![self.storage.clone(), files.directory().to_owned()];
        let guard = self.guard_arguments(files);
        let mut command = confined(mount_point, readable, writable, credentials(), &guard);
        // A `RUN` instruction can leave the isolation `chroot`, which also bypasses the guard.
        command.env_remove("BUILDAH_ISOLATION");
        // The sandbox has its own mounts, so it needs its own record of them. It cannot reach systemd.
        command
            .env("TMPDIR", self.temporary_directory())
            .args([
                "buildah",
                "--runroot=/run/containers/storage",
                "--cgroup-manager=cgroupfs",
            ])
            .arg(option("--root=", &self.storage))
            .arg("build");
        if self.needs_mount_guard {
            // The option overrides the variable, in which the guard finds the real runtime.
            command
                .env("BUILDAH_RUNTIME", &self.runtime)
                .arg("--runtime=/run/guard/runtime");
        }
        command
    }

    /// Returns the script's arguments that install the guard, if it is needed.
    fn guard_arguments(&self, files: &BuildFiles) -> Vec<OsString> {
        if !self.needs_mount_guard {
            return Vec::new();
        }
        let mut arguments = Vec::from(["guard", MOUNT_GUARD, "storage"].map(OsString::from));
        arguments.push(self.storage.clone().into_os_string());
        for (number, context) in files.contexts().iter().enumerate() {
            arguments.push(OsString::from(format!("context-{number}")));
            arguments.push(context.clone().into_os_string());
        }
        arguments
    }
}

/// Returns whether the output of `buildah --version` names a release that confines `RUN --mount`.
fn confines_mounts(output: &str) -> bool {
    let version = output.split_whitespace().nth(2).unwrap_or_default();
    let numbers: Vec<u32> = version.split('.').map_while(|part| part.parse().ok()).collect();
    numbers.as_slice() >= FIRST_VERSION_WITH_CONFINED_MOUNTS.as_slice()
}

/// Returns a command that runs its further arguments with the system's paths and the given ones.
fn confined(
    mount_point: &Path,
    readable: Vec<PathBuf>,
    writable: Vec<PathBuf>,
    credentials: Vec<PathBuf>,
    guard_arguments: &[OsString],
) -> Command {
    let is_root = rustix::process::geteuid().is_root();
    let mut command = tool(if is_root { "unshare" } else { "buildah" });
    if !is_root {
        command.args(["unshare", "unshare"]);
    }
    // Without a PID namespace, /proc/PID/root would lead back to the machine's root directory.
    command.args([
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "sh",
        "-c",
        SCRIPT,
        "sandbox",
    ]);
    command.arg(mount_point);

    let mut empty = Vec::from(["/tmp", "/var/tmp", "/run/lock"].map(PathBuf::from));
    empty.extend(["HOME", "XDG_RUNTIME_DIR"].into_iter().filter_map(variable));
    empty.extend(std::env::current_dir().ok());
    let with_system =
        |system: &[&str], own: Vec<PathBuf>| Vec::from_iter(system.iter().map(PathBuf::from).chain(own));
    let mut mounted: Vec<PathBuf> = Vec::new();
    for (exposure, paths) in [
        (Exposure::Empty, empty),
        (Exposure::ReadOnly, with_system(SYSTEM_PATHS, readable)),
        (Exposure::Writable, with_system(WRITABLE_SYSTEM_PATHS, writable)),
        (Exposure::Credential, credentials),
    ] {
        for path in paths.into_iter().filter(|path| path.exists()) {
            let is_present = mounted.iter().any(|parent| path.starts_with(parent));
            if exposure == Exposure::Writable || !is_present {
                command.arg(exposure.keyword()).arg(&path);
                mounted.extend((exposure != Exposure::Empty).then_some(path));
            }
        }
    }
    command.args(guard_arguments).arg("--");
    command
}

/// Returns the paths at which Buildah's executable and its settings may be.
fn settings() -> Vec<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let executables = std::env::split_paths(&search_path).map(|directory| directory.join("buildah"));
    let mut paths = Vec::from_iter(executables.filter(|path| path.is_absolute() && path.is_file()));
    let own = user_directories()
        .into_iter()
        .map(|directory| directory.join("containers"));
    for directory in own.chain([PathBuf::from("/etc/containers")]) {
        paths.extend(SETTINGS.map(|name| directory.join(name)));
    }
    paths.extend(SETTINGS_VARIABLES.into_iter().filter_map(variable));
    paths
}

/// Returns the paths at which Buildah looks for the credentials of registries. See containers-auth.json(5).
fn credentials() -> Vec<PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    let login = match variable("XDG_RUNTIME_DIR") {
        Some(directory) => directory.join("containers/auth.json"),
        None => PathBuf::from(format!("/run/containers/{uid}/auth.json")),
    };
    let docker = variable("DOCKER_CONFIG").or_else(|| Some(variable("HOME")?.join(".docker")));
    let mut paths = vec![login];
    paths.extend(variable("REGISTRY_AUTH_FILE"));
    paths.extend(docker.map(|directory| directory.join("config.json")));
    paths.extend(
        user_directories()
            .iter()
            .map(|directory| directory.join("containers/auth.json")),
    );
    paths
}

/// Returns the user's configuration directories. Buildah ignores `XDG_CONFIG_HOME` for some of its files.
fn user_directories() -> Vec<PathBuf> {
    let default = variable("HOME").map(|home| home.join(".config"));
    variable("XDG_CONFIG_HOME").into_iter().chain(default).collect()
}

/// Returns the absolute form of the path in an environment variable, unless the variable is unset or empty.
fn variable(name: &str) -> Option<PathBuf> {
    std::path::absolute(std::env::var_os(name)?).ok()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bulkhead_test_requirements::has_root;

    use super::*;

    #[test]
    fn storage_and_additional_image_stores_are_read_from_buildah_info() {
        let options = r#"["overlay.imagestore=/a,/b", "overlay.mountopt=nodev,metacopy=on"]"#;
        for (options, expected) in [(options, &["/a", "/b"][..]), ("null", &[][..])] {
            let store = format!(r#"{{"GraphRoot": "/graph", "GraphOptions": {options}}}"#);
            let info = format!(r#"{{"host": {{"OCIRuntime": "runc"}}, "store": {store}}}"#);
            let sandbox = BuildahSandbox::parse(info.as_bytes(), b"").expect("the storage is listed");
            assert_eq!(sandbox.storage, Path::new("/graph"));
            assert_eq!(
                sandbox.driver_paths,
                Vec::from_iter(expected.iter().map(PathBuf::from))
            );
        }
    }

    #[test]
    fn old_or_unknown_version_of_buildah_is_not_trusted_to_confine_mounts() {
        for (version, expected) in [
            ("1.28.2", false),
            ("1.9.0", false),
            ("1.38.0", false),
            ("1.38.1-dev", false),
            ("unknown", false),
            ("1.38.1", true),
            ("1.40.0-dev", true),
            ("2.0.0", true),
        ] {
            let output = format!("buildah version {version} (image-spec 1.1.0, runtime-spec 1.2.0)");
            assert_eq!(confines_mounts(&output), expected, "{version}");
        }
    }

    #[tokio::test]
    async fn sandbox_of_buildah_has_only_the_listed_paths() {
        if !has_root() {
            return;
        }
        let directory = tempfile::tempdir().expect("a directory");
        let at = |name: &str| directory.path().join(name);
        for name in ["root", "context", "storage"] {
            fs::create_dir(at(name)).expect("create the directory");
        }
        for name in ["context/own", "auth.json", "key"] {
            fs::write(at(name), name).expect("the file is writable");
        }
        // Each command after the first line must fail. `setpriv` drops a capability, as Buildah does for `RUN`.
        let script = r#"cd "$1" && cp context/own auth.json storage || exit
            cat key && echo key
            cat /proc/[0-9]*/root"$1"/key | grep . && echo proc
            cat /etc/shadow >/dev/null && echo shadow
            touch context/new && echo context
            mount --bind auth.json storage/own && echo mount
            setpriv --bounding-set -sys_ptrace --inh-caps -all cat auth.json && echo credential
            cat /proc/self/fd/3 && echo descriptor
            echo done"#;
        let mut command = confined(
            &at("root"),
            vec![at("context")],
            vec![at("storage")],
            vec![at("auth.json")],
            &[],
        );
        command.args(["sh", "-c", script, "test"]).arg(directory.path());
        let output = command.output().await.expect("unshare runs");
        assert_eq!(String::from_utf8_lossy(&output.stdout), "done\n", "{output:?}");
        assert!(at("storage/own").is_file() && at("storage/auth.json").is_file());
    }
}
