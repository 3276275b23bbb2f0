//! Drops privileges step by step in the process that is forked from the supervisor and then executes the
//! image's command.
//!
//! Everything here runs in the task's first process, already inside its namespaces. The order matters: each
//! step needs a privilege that a later step drops. A failure is reported to the supervisor, and the command
//! does not run.

use super::broker::SyscallBroker;
use super::landlock::{self, LandlockIpcScope};
use super::ledger::LEDGER_MOUNT_PATH;
use super::mounts::StagedMounts;
use super::seccomp::SeccompFilters;
use super::streams::TaskStreams;
use super::sysctls::{self, write_sysctl};
use super::user::{MAX_ACCOUNTS_BYTES, ResolvedUser, UserSpec};
use super::{capabilities, exec_error, options, sys};
use crate::error::LauncherErrorContext;
use bulkhead_launcher_protocol::message::{
    CopyOperation, LauncherError, LauncherErrorCode, SandboxMode, TaskSpec,
};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::SigSet;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat, openat2};
use rustix::io::Errno;
use rustix::path::Arg;
use rustix::process::Signal;
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::convert::Infallible;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read};
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::fchown;

/// The search path for executables if the environment has no `PATH`.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Confines the current process and executes the task's command. The mounts, the seccomp filters and the
/// streams were prepared before the fork. Returns only on failure, with the error to
/// send over `report`.
pub(crate) fn run_task(
    spec: &TaskSpec,
    stage: &StagedMounts,
    filters: &SeccompFilters,
    broker: Option<&SyscallBroker>,
    streams: &TaskStreams,
    report: BorrowedFd<'_>,
) -> Result<Infallible, LauncherError> {
    // 1. Become root in the task's user namespace, unprivileged on the host, and non-dumpable.
    become_namespace_root()?;
    unshare(CloneFlags::CLONE_NEWCGROUP).step("create a cgroup namespace")?;
    nix::unistd::sethostname(&spec.hostname).step("set the host name")?;

    // 2. Assemble the root file system, and set namespaced sysctls while procfs is writable.
    stage.assemble(streams.log(), |proc| {
        // Allow privileged ports without a capability. Forbid nested user namespaces, even if a seccomp
        // filter allows them.
        if !spec.host_network {
            write_sysctl(proc, "sys/net/ipv4/ip_unprivileged_port_start", "0")
                .step("allow privileged ports")?;
        }
        for (setting, value) in super::network::sysctls(spec) {
            match write_sysctl(proc, setting, &value) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {} // the kernel has no IPv6
                written => written.step("set the sysctls of the task's network")?,
            }
        }
        sysctls::apply(proc, &spec.options)?;
        write_sysctl(proc, "sys/user/max_user_namespaces", "0").step("forbid user namespaces")
    })?;

    // 3. Resolve the task's user and give it its files.
    let user = resolve_user(spec)?;
    stage.apply_ownership(spec, &user)?;
    let capped = options::check_limits(&spec.options)?;
    rustix::io::write(streams.log(), capped.as_bytes()).step("write to the task's log")?;
    // They are closed later, with all other descriptors.
    let standard = ManuallyDrop::new(streams.open_in_task().step("open the standard streams")?);
    let command = SandboxedCommand {
        spec,
        filters,
        broker,
        streams: standard.each_ref().map(AsFd::as_fd),
        terminal: spec.options.tty,
        copy: None,
        scope: LandlockIpcScope::Descendants,
        report,
    };
    command.run(&user)
}

/// A command to execute in a finished sandbox: the task's main process or an exec command.
#[derive(Debug)]
pub(crate) struct SandboxedCommand<'a> {
    /// The command line, environment and user.
    pub spec: &'a TaskSpec,
    /// The seccomp filters.
    pub filters: &'a SeccompFilters,
    /// The broker, if the task needs one.
    pub broker: Option<&'a SyscallBroker>,
    /// The descriptors for stdin, stdout and stderr.
    pub streams: [BorrowedFd<'a>; 3],
    /// Whether stdin, stdout and stderr all refer to one terminal. If so, that terminal becomes the command's
    /// controlling terminal.
    pub terminal: bool,
    /// A copy operation to run instead of executing the command.
    pub copy: Option<&'a CopyOperation>,
    /// The Landlock scope for signals and abstract sockets.
    pub scope: LandlockIpcScope,
    /// The pipe for reporting a failure. It is closed on `execve`.
    pub report: BorrowedFd<'a>,
}

impl SandboxedCommand<'_> {
    /// Runs the final sandboxing steps, which the task's main command and exec commands share, and then
    /// executes the command. Returns only on failure.
    pub(crate) fn run(self, user: &ResolvedUser) -> Result<Infallible, LauncherError> {
        let spec = self.spec;
        let is_exec = self.scope != LandlockIpcScope::Descendants;
        // The owner of the shared /dev/null must not change.
        let reads_null = !is_exec && !spec.options.tty && !spec.options.open_stdin;
        for stream in &self.streams[usize::from(reads_null)..] {
            fchown(stream, Some(user.uid), Some(user.gid))
                .step("change the owner of the standard streams")?;
        }
        enter_workdir(&spec.workdir)?;
        let candidates = executable_candidates(spec)?;

        // 4. Set up a new session, resource limits and the standard streams.
        rustix::process::umask(Mode::from_raw_mode(0o022));
        rustix::process::setsid().step("create a process session with setsid")?;
        let _ = sys::new_session_keyring(); // fails if the kernel has no keyrings
        options::set_limits(&spec.options).step("set resource limits")?;
        if self.terminal {
            rustix::process::ioctl_tiocsctty(self.streams[0]).step("set the controlling terminal")?;
        }
        redirect_stdio(self.streams)?;
        sys::reset_signal_handlers();
        SigSet::empty().thread_set_mask().step("unblock signals")?;

        // 5. Drop privileges permanently. Set the parent-death signal after the last id change, which would
        //    clear it.
        let writable = writable_paths(spec);
        let argv = c_strings(spec.argv.iter().cloned())?;
        let env = c_strings(environment(spec, &user.home))?;
        let root_capabilities =
            (spec.sandbox == SandboxMode::Baseline).then(|| options::capabilities(&spec.options));
        if let Some(broker) = self.broker {
            broker
                .attach()
                .step("install the seccomp filter for the broker")?;
        }
        capabilities::become_task_user(user, root_capabilities).step("drop privileges")?;
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
            .step("set the parent-death signal")?;
        landlock::restrict(&writable, self.scope).step("apply the Landlock rules")?;
        sys::close_all_but(self.report).step("close descriptors")?;
        self.filters.load().step("load the seccomp filters")?;

        if spec.options.init && !is_exec {
            super::init::start(&env).step("start the init process")?;
        }

        if let Some(copy) = self.copy {
            sys::close(self.report);
            sys::exit_now(crate::sandbox::archive::copy(copy));
        }

        if let Some(command) = spec.options.builtin {
            sys::close(self.report);
            sys::exit_now(super::builtin::run(command, spec));
        }

        if let Some(request) = &spec.options.backup {
            return crate::backup::execute(request, &env).step("start the backup process");
        }

        // 6. Execute the image's command.
        let mut last_error = nix::errno::Errno::ENOENT;
        for path in &candidates {
            let Err(error) = nix::unistd::execve(path, &argv, &env);
            if error != nix::errno::Errno::ENOENT && error != nix::errno::Errno::ENOTDIR {
                last_error = error;
            }
        }
        Err(exec_error(last_error, spec, &candidates))
    }
}

/// Returns the paths at which Landlock lets the task write. Read-only mounts below them stay read-only.
fn writable_paths(spec: &TaskSpec) -> Vec<&str> {
    let volumes = spec.volumes.iter().filter(|mount| !mount.read_only);
    let host = spec.bind_mounts().filter(|mount| !mount.read_only);
    let mut paths = vec!["/tmp", "/dev/shm", "/dev/mqueue"];
    paths.extend(spec.tmpfs.iter().map(|mount| mount.path.as_str()));
    paths.extend(volumes.map(|mount| mount.path.as_str()));
    paths.extend(host.map(|mount| mount.path.as_str()));
    paths.extend(spec.options.backup.is_some().then_some(LEDGER_MOUNT_PATH));
    paths.extend(spec.writable.then_some("/"));
    paths
}

/// Builds the error that explains why none of the candidate paths of the task's command could be executed.
fn exec_error(error: nix::errno::Errno, spec: &TaskSpec, candidates: &[CString]) -> LauncherError {
    let error = io::Error::from(error);
    let executable = &spec.argv[0];
    let reason = candidates
        .iter()
        .find_map(|path| exec_error::diagnose(path, spec));
    let reason = reason.map_or_else(String::new, |reason| format!("; {reason}"));
    let message = format!("could not execute the command: {error} ({executable:?}){reason}");
    LauncherError::new(LauncherErrorCode::NotExecutable, message)
}

/// Switches all uids and gids of this process to root of its user namespace. A process in a new user
/// namespace has every capability there, but still has its host ids, which are unmapped inside.
pub(crate) fn become_namespace_root() -> Result<(), LauncherError> {
    act_as_namespace_root().step("switch to uid 0 in the user namespace")?;
    set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).step("switch to uid 0 in the user namespace")
}

/// Like [`become_namespace_root`], but keeps the saved user id, so that the process can switch back.
pub(crate) fn act_as_namespace_root() -> io::Result<()> {
    set_thread_groups(&[])?;
    set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT)?;
    let [root, unchanged] = [0, u32::MAX].map(nix::unistd::Uid::from_raw);
    nix::unistd::setresuid(root, root, unchanged)?;
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// Duplicates these descriptors onto stdin, stdout and stderr.
pub(crate) fn redirect_stdio([input, output, error]: [BorrowedFd<'_>; 3]) -> Result<(), LauncherError> {
    nix::unistd::dup2_stdin(input).step("connect standard input")?;
    nix::unistd::dup2_stdout(output).step("connect standard output")?;
    nix::unistd::dup2_stderr(error).step("connect standard error")
}

/// Resolves the spec's user and groups with the image's account files.
pub(crate) fn resolve_user(spec: &TaskSpec) -> Result<ResolvedUser, LauncherError> {
    let user = UserSpec::parse(&spec.user)?.with_groups(&spec.options.groups)?;
    user.resolve(&read_accounts("etc/passwd")?, &read_accounts("etc/group")?)
}

/// Returns the spec's environment, plus the defaults that container runtimes set and entrypoint scripts
/// expect.
fn environment(spec: &TaskSpec, home: &str) -> Vec<String> {
    let mut all = vec![
        ("PATH", DEFAULT_PATH),
        ("HOSTNAME", &spec.hostname),
        ("HOME", home),
    ];
    all.extend(spec.options.tty.then_some(("TERM", "xterm")));
    all.retain(|(name, _)| !spec.env.iter().any(|(specified, _)| specified == name));
    all.extend(spec.env.iter().map(|(name, value)| (&name[..], &value[..])));
    let texts = all.iter().map(|(name, value)| format!("{name}={value}"));
    texts.collect()
}

/// Reads the image's `/etc/passwd` or `/etc/group`. A missing file is treated as empty, so the caller reports
/// that the user or group name is unknown.
fn read_accounts(path: &str) -> Result<String, LauncherError> {
    let text = read_prefix(path, MAX_ACCOUNTS_BYTES).step("read the image's /etc/passwd or /etc/group")?;
    Ok(String::from_utf8_lossy(&text.unwrap_or_default()).into_owned())
}

/// Opens a path in the image. Symlinks are resolved within the root.
fn open_in_root(path: impl Arg, flags: OFlags) -> Result<OwnedFd, Errno> {
    let root = openat(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    openat2(&root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve)
}

/// Reads at most `max_bytes` from an untrusted path in the image. Returns `None` unless it is a regular file,
/// and never blocks on a pipe or device.
pub(super) fn read_prefix(path: impl Arg + Copy, max_bytes: u64) -> io::Result<Option<Vec<u8>>> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK;
    let opened = match open_in_root(path, flags) {
        // The seccomp filter of a task that can write to the host denies `openat2`. By then, the sandbox is complete.
        Err(Errno::NOSYS) => openat(CWD, path, flags | OFlags::CLOEXEC, Mode::empty()),
        opened => opened,
    };
    let Ok(file) = opened else {
        return Ok(None);
    };
    let file = File::from(file);
    if !file.metadata().is_ok_and(|metadata| metadata.is_file()) {
        return Ok(None);
    }
    let mut text = Vec::new();
    file.take(max_bytes).read_to_end(&mut text)?;
    Ok(Some(text))
}

/// Enters the working directory, whose real path must be under the root. A directory reached through a procfs
/// descriptor could be outside it (CVE-2024-21626).
fn enter_workdir(workdir: &str) -> Result<(), LauncherError> {
    let path = if workdir.is_empty() { "/" } else { workdir };
    let step = "enter the working directory";
    let directory = open_in_root(path, OFlags::PATH | OFlags::DIRECTORY);
    let directory = directory.step_as(LauncherErrorCode::Invalid, step)?;
    rustix::process::fchdir(&directory).step(step)?;
    let real = rustix::process::getcwd(Vec::new()).step(step)?;
    if real.to_bytes().starts_with(b"/") && !real.to_bytes().starts_with(b"/proc") {
        return Ok(());
    }
    Err(LauncherError::invalid(
        "the working directory is outside the image",
    ))
}

/// Returns the executable paths to try, in order.
fn executable_candidates(spec: &TaskSpec) -> Result<Vec<CString>, LauncherError> {
    let executable = spec.argv.first().map_or("", String::as_str);
    if executable.contains('/') {
        return c_strings([executable.to_owned()]);
    }
    let path = spec.env.iter().find(|(name, _)| name == "PATH");
    let path = path.map_or(DEFAULT_PATH, |(_, value)| value);
    let directories = path.split(':').filter(|directory| directory.starts_with('/'));
    c_strings(directories.map(|directory| format!("{directory}/{executable}")))
}

fn c_strings(strings: impl IntoIterator<Item = String>) -> Result<Vec<CString>, LauncherError> {
    let nul = |_| LauncherError::invalid("an argument or environment variable contains a NUL byte");
    let texts = strings.into_iter();
    texts.map(|text| CString::new(text).map_err(nul)).collect()
}
