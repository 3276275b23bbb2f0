//! Starts the probe with crun, in a sandbox that is comparable to a task's.
//!
//! The container has a task's namespaces, cgroup limits and allowlist of system calls, and similar mounts. It has less to set
//! up: its root is a plain directory instead of an overlay of id-mapped layers, and it has no Landlock rules and no log.

use crate::support::probe;
use bulkhead_launcher::TASK_SYSTEM_CALLS;
use bulkhead_launcher_protocol::message::TaskResourceLimits;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The host id of the container's root user. No launcher gives it to a task.
const HOST_ID: u32 = 0x6ff0_0000;
const CONTAINER_IDS: u32 = 65_536;
const UNIFIED_HIERARCHY: &str = "/sys/fs/cgroup/unified";

/// An OCI bundle and the crun executable that runs it.
pub(crate) struct Crun {
    executable: PathBuf,
    bundle: tempfile::TempDir,
    container: String,
}

impl Crun {
    /// Creates the bundle. crun rejects hosts that mount both cgroup versions, so this function moves the calling thread
    /// into a mount namespace without the second one.
    pub(crate) fn new(executable: PathBuf, limits: &TaskResourceLimits) -> Crun {
        if Path::new(UNIFIED_HIERARCHY).exists() {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            let (none, private) = (None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE);
            mount(none, "/", none, private, none).unwrap();
            umount2(UNIFIED_HIERARCHY, MntFlags::MNT_DETACH).unwrap();
        }
        let bundle = tempfile::tempdir().unwrap();
        let root = bundle.path().join("rootfs");
        for mount_point in ["dev", "proc", "sys/fs/cgroup", "tmp"] {
            fs::create_dir_all(root.join(mount_point)).unwrap();
        }
        fs::write(root.join("probe"), probe()).unwrap();
        for path in [bundle.path(), &root.join("probe")] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        fs::write(bundle.path().join("config.json"), config(limits).to_string()).unwrap();
        Crun {
            executable,
            bundle,
            container: format!("bulkhead-bench-{}", std::process::id()),
        }
    }

    /// Starts a container and deletes it. Returns the duration of the start alone.
    pub(crate) fn time_start(&self) -> Duration {
        let start = Instant::now();
        self.run(&["run", "--detach"]);
        let took = start.elapsed();
        self.run(&["delete", "--force"]);
        took
    }

    fn run(&self, arguments: &[&str]) {
        let status = Command::new(&self.executable)
            .current_dir(self.bundle.path())
            .args(["--root", "state"])
            .args(arguments)
            .arg(&self.container)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .status();
        assert!(status.unwrap().success(), "crun {arguments:?} succeeds");
    }
}

/// Returns the bundle's `config.json`.
fn config(limits: &TaskResourceLimits) -> Value {
    let ids = json!([{ "containerID": 0, "hostID": HOST_ID, "size": CONTAINER_IDS }]);
    let namespaces = ["cgroup", "ipc", "mount", "network", "pid", "user", "uts"];
    let system_calls: Vec<&str> = TASK_SYSTEM_CALLS
        .iter()
        .flat_map(|group| group.split_whitespace())
        .collect();
    let mounts = [
        ("/proc", "proc", "nodev"),
        ("/dev", "tmpfs", "mode=755"),
        ("/dev/pts", "devpts", "newinstance"),
        ("/dev/shm", "tmpfs", "nodev"),
        ("/tmp", "tmpfs", "nodev"),
        ("/sys/fs/cgroup", "cgroup", "ro"),
    ];
    let mounts = mounts.map(|(path, kind, option)| {
        json!({ "destination": path, "type": kind, "source": kind, "options": ["nosuid", "noexec", option] })
    });
    // Docker's lists.
    let masked = "acpi asound kcore keys latency_stats sched_debug scsi timer_list timer_stats";
    let read_only = "bus fs irq sys sysrq-trigger";
    let in_proc = |names: &str| Vec::from_iter(names.split(' ').map(|name| format!("/proc/{name}")));
    json!({
        "ociVersion": "1.0.2",
        "hostname": "probe-host",
        "root": { "path": "rootfs", "readonly": true },
        "process": {
            "args": ["/probe", "exit"],
            "cwd": "/",
            "user": { "uid": 65_534, "gid": 65_534 },
            "noNewPrivileges": true,
        },
        "mounts": mounts,
        "linux": {
            "namespaces": namespaces.map(|kind| json!({ "type": kind })),
            "uidMappings": ids,
            "gidMappings": ids,
            "maskedPaths": in_proc(masked),
            "readonlyPaths": in_proc(read_only),
            "resources": {
                "memory": { "limit": limits.memory_bytes },
                "pids": { "limit": limits.pids },
                "cpu": { "shares": 1_024 },
            },
            "seccomp": {
                "defaultAction": "SCMP_ACT_ERRNO",
                "syscalls": [{ "names": system_calls, "action": "SCMP_ACT_ALLOW" }],
            },
        },
    })
}
