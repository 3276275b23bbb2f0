//! Reports a task's view of its sandbox as JSON.

use crate::json::{array, object, string, strings};
use crate::sha256;
use std::fs;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// Returns all open file descriptors.
pub fn open_descriptors() -> Vec<i32> {
    // SAFETY: F_GETFD only reads a flag.
    (0..4_096)
        .filter(|fd| unsafe { libc::fcntl(*fd, libc::F_GETFD) } >= 0)
        .collect()
}

/// Returns the memory limit that language runtimes read, in bytes, from cgroup v2 or else v1.
fn memory_limit() -> String {
    let files = ["memory.max", "memory/memory.limit_in_bytes"];
    let found = files.map(|file| std::fs::read_to_string(format!("/sys/fs/cgroup/{file}")));
    let found = found.into_iter().flatten().next();
    found.unwrap_or_default().trim().to_owned()
}

/// Returns a report of what this process can see and do inside its sandbox. `descriptors` are the file
/// descriptors that were open at startup.
pub fn inspect(descriptors: &[i32]) -> String {
    object([
        ("pid", std::process::id().to_string()),
        ("hostname", string(&read("/proc/sys/kernel/hostname"))),
        (
            "cwd",
            string(&std::env::current_dir().map_or_else(|e| text(&e), |d| d.display().to_string())),
        ),
        ("args", strings(std::env::args())),
        ("env", strings(std::env::vars().map(|(name, _)| name))),
        ("descriptors", array(descriptors.iter().map(|fd| descriptor(*fd)))),
        ("status", status()),
        (
            "groups",
            array(groups().into_iter().map(|group| group.to_string())),
        ),
        ("namespaces", namespaces()),
        ("uid_map", string(&read("/proc/self/uid_map"))),
        ("cgroup", strings(read("/proc/self/cgroup").lines())),
        ("memory_limit", string(&memory_limit())),
        ("mounts", strings(read("/proc/self/mountinfo").lines())),
        ("limits", limits()),
        ("secrets", secrets()),
        (
            "processes",
            array(processes().into_iter().map(|pid| pid.to_string())),
        ),
        ("devices", devices()),
        (
            "write",
            object(WRITE_PATHS.map(|path| (path, string(&try_write(path))))),
        ),
        (
            "read",
            object(READ_PATHS.map(|path| (path, string(&try_read(path))))),
        ),
        (
            "connect_loopback",
            string(&result(TcpStream::connect("127.0.0.1:1"))),
        ),
        ("bind_80", string(&result(TcpListener::bind("127.0.0.1:80")))),
        (
            "network_namespace",
            strings(
                std::fs::read_link("/proc/self/ns/net")
                    .iter()
                    .filter_map(|link| link.to_str()),
            ),
        ),
        (
            "interfaces",
            strings(
                read("/proc/net/dev")
                    .lines()
                    .skip(2)
                    .filter_map(|l| l.split(':').next())
                    .map(str::trim),
            ),
        ),
    ])
}

/// The paths that the test workload tries to write to inside its sandbox. If a path is a directory, the
/// workload creates a file in it. Otherwise it opens the path for writing.
const WRITE_PATHS: [&str; 17] = [
    "/",
    "/etc",
    "/bin",
    "/dev",
    "/proc",
    "/run",
    "/run/secrets",
    "/tmp",
    "/dev/shm",
    "/proc/sys/kernel/core_pattern",
    "/proc/sys/kernel/hostname",
    "/proc/sysrq-trigger",
    "/proc/self/exe",
    "/proc/1/exe",
    "/proc/self/oom_score_adj",
    "/etc/hosts",
    "/dev/null",
];
/// Files that would reveal information about the host.
const READ_PATHS: [&str; 14] = [
    "/proc/kcore",
    "/proc/cmdline",
    "/proc/keys",
    "/proc/kallsyms",
    "/proc/interrupts",
    "/proc/timer_list",
    "/proc/kmsg",
    "/proc/sched_debug",
    "/proc/modules",
    "/dev/mem",
    "/dev/kmsg",
    "/sys/kernel",
    "/etc/shadow",
    "/proc/1/environ",
];

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn text(error: &io::Error) -> String {
    error.to_string()
}

fn result<T>(result: io::Result<T>) -> String {
    result.map_or_else(|error| text(&error), |_| "ok".to_owned())
}

fn descriptor(fd: i32) -> String {
    let target = fs::read_link(format!("/proc/self/fd/{fd}"));
    object([
        ("number", fd.to_string()),
        (
            "target",
            string(&target.map_or_else(|error| text(&error), |path| path.display().to_string())),
        ),
    ])
}

fn status() -> String {
    let wanted = [
        "Uid",
        "Gid",
        "Groups",
        "CapInh",
        "CapPrm",
        "CapEff",
        "CapBnd",
        "CapAmb",
        "NoNewPrivs",
        "Seccomp",
    ];
    let status = read("/proc/self/status");
    let pairs = status
        .lines()
        .filter_map(|line| line.split_once(':'))
        .filter(|(name, _)| wanted.contains(name));
    object(pairs.map(|(name, value)| (name.to_owned(), string(&value.trim().replace('\t', " ")))))
}

fn groups() -> Vec<u32> {
    let mut groups = [0; 64];
    // SAFETY: the buffer has the 64 entries that are passed as its size.
    let count = unsafe { libc::getgroups(64, groups.as_mut_ptr()) };
    groups[..usize::try_from(count).unwrap_or(0)].to_vec()
}

fn namespaces() -> String {
    let kinds = ["cgroup", "ipc", "mnt", "net", "pid", "user", "uts"];
    let link = |kind: &str| fs::read_link(format!("/proc/self/ns/{kind}"));
    object(kinds.map(|kind| {
        (
            kind,
            string(&link(kind).map_or_else(|e| text(&e), |path| path.display().to_string())),
        )
    }))
}

fn limits() -> String {
    let limit = |resource| {
        let mut limit = libc::rlimit {
            rlim_cur: 0,
            rlim_max: 0,
        };
        // SAFETY: `limit` is valid for the kernel to write.
        unsafe { libc::getrlimit(resource, &mut limit) };
        array([limit.rlim_cur.to_string(), limit.rlim_max.to_string()])
    };
    object([
        ("core", limit(libc::RLIMIT_CORE)),
        ("open_files", limit(libc::RLIMIT_NOFILE)),
        ("locked_bytes", limit(libc::RLIMIT_MEMLOCK)),
    ])
}

/// Returns the names, modes, owners and digests of the secrets, but never their values.
fn secrets() -> String {
    let Ok(entries) = fs::read_dir("/run/secrets") else {
        return array([]);
    };
    array(entries.flatten().map(|entry| {
        let facts = entry.metadata();
        let number = |value: Option<u32>| value.map_or("null".to_owned(), |value| value.to_string());
        let content = fs::read(entry.path());
        object([
            ("name", string(&entry.file_name().to_string_lossy())),
            (
                "mode",
                string(
                    &facts
                        .as_ref()
                        .map_or(String::new(), |f| format!("{:04o}", f.mode() & 0o7777)),
                ),
            ),
            ("uid", number(facts.as_ref().ok().map(MetadataExt::uid))),
            ("gid", number(facts.as_ref().ok().map(MetadataExt::gid))),
            (
                "length",
                content
                    .as_ref()
                    .map_or("null".to_owned(), |bytes| bytes.len().to_string()),
            ),
            (
                "sha256",
                string(&content.map_or_else(|error| text(&error), |bytes| sha256::hex(&bytes))),
            ),
        ])
    }))
}

fn processes() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut pids: Vec<u32> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    pids.sort_unstable();
    pids
}

fn devices() -> String {
    let entries = fs::read_dir("/dev").into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .map(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            // The directory entry has the type of the file under the mount, so stat the path instead.
            match fs::symlink_metadata(entry.path()).map(|facts| facts.file_type()) {
                Ok(kind) if kind.is_char_device() => {
                    let number = fs::metadata(entry.path()).map_or(0, |facts| facts.rdev());
                    format!("{name} c{}:{}", libc::major(number), libc::minor(number))
                }
                Ok(kind) if kind.is_block_device() => format!("{name} block"),
                _ => name,
            }
        })
        .collect();
    names.sort();
    strings(names)
}

/// Creates and removes a file in a directory, or opens a file for writing.
fn try_write(path: &str) -> String {
    if Path::new(path).is_dir() {
        let file = Path::new(path).join("probe-write");
        let created = fs::File::create(&file);
        if created.is_ok() {
            let _ = fs::remove_file(file);
        }
        return result(created);
    }
    result(fs::File::options().write(true).open(path))
}

/// Tries to read the first bytes of a file. A file that the sandbox masks exists but is empty.
fn try_read(path: &str) -> String {
    let mut bytes = [0; 16];
    match fs::File::open(path).and_then(|mut file| io::Read::read(&mut file, &mut bytes)) {
        Ok(0) => "empty".to_owned(),
        Ok(_) => "ok".to_owned(),
        Err(error) => text(&error),
    }
}
