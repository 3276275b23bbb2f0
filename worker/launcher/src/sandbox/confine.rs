//! Drops privileges step by step, in the process that is forked from the supervisor and then executes the
//! image's program.
//!
//! Everything here runs in the task's first process, already in its namespaces. Each step needs
//! what a later one takes away; what fails is told to the supervisor, and nothing runs.

use super::landlock::{self, Reach};
use super::mounts::Stage;
use super::seccomp::Filters;
use super::user::{Identity, MAX_ACCOUNTS_BYTES, User};
use super::{Step, capabilities, options, sys, unfit};
use crate::message::{Copy, Refusal, RefusalCode, Sandbox, TaskSpec};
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

/// Where programs are looked for when the environment has no `PATH`.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Goes through all steps, with what was made before this process existed: its mounts, the filters of its system calls, and the writing ends of
/// its output and error streams. Returns only the reason why the program does not run, which is told over `report`.
pub(crate) fn run_task(
    spec: &TaskSpec,
    stage: &Stage,
    filters: &Filters,
    [output, error]: [BorrowedFd<'_>; 2],
    report: BorrowedFd<'_>,
) -> Result<Infallible, Refusal> {
    // 1. Root of the task's user namespace and nobody outside; invisible to its other processes.
    become_namespace_root()?;
    unshare(CloneFlags::CLONE_NEWCGROUP).step("make a cgroup namespace")?;
    nix::unistd::sethostname(&spec.hostname).step("set the host name")?;

    // 2. The task's own root; the settings of its namespaces while procfs is writable.
    stage.assemble(|proc| {
        // Low ports without a capability; no further user namespaces, whatever a filter lets through.
        if !spec.host_network {
            set(proc, "sys/net/ipv4/ip_unprivileged_port_start", "0").step("open low ports")?;
        }
        if spec.network.is_some() {
            // Its programs would run out of ports by calling often: connections that ended keep theirs for a minute.
            set(proc, "sys/net/ipv4/tcp_max_tw_buckets", "0").step("turn off TIME_WAIT in its network")?;
        }
        for (name, value) in &spec.options.sysctls {
            let file = format!("sys/{}", name.replace('.', "/"));
            set(proc, &file, value).map_err(|error| {
                let message = format!("the kernel does not take this value for {name} here: {error}");
                Refusal::invalid(message)
            })?;
        }
        set(proc, "sys/user/max_user_namespaces", "0").step("forbid user namespaces")
    })?;

    // 3. Its user, and what belongs to it.
    let who = resolve_user(&spec.user)?;
    stage.hand_over(spec, &who)?;
    let null = openat(CWD, "/dev/null", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    let null = ManuallyDrop::new(null.step("open /dev/null")?); // closed with all others
    let program = Program {
        spec,
        filters,
        streams: [null.as_fd(), output, error],
        terminal: false,
        copy: None,
        reach: Reach::Own,
        report,
    };
    program.run(&who)
}

/// A program in a sandbox that is complete: the task's own, or one beside it.
#[derive(Debug)]
pub(crate) struct Program<'a> {
    /// What to run, and as whom.
    pub spec: &'a TaskSpec,
    /// Its system calls.
    pub filters: &'a Filters,
    /// Its input, output and error streams.
    pub streams: [BorrowedFd<'a>; 3],
    /// Whether these are one terminal, which becomes its own.
    pub terminal: bool,
    /// What is done in place of executing it.
    pub copy: Option<&'a Copy>,
    /// Whom it may reach.
    pub reach: Reach,
    /// Where a failure is told; closes by itself when the program is executed.
    pub report: BorrowedFd<'a>,
}

impl Program<'_> {
    /// Goes through the last steps, which are every program's. Returns only the reason why it does not run.
    pub(crate) fn run(self, who: &Identity) -> Result<Infallible, Refusal> {
        let spec = self.spec;
        let is_beside = self.reach != Reach::Own;
        // The input is the image's /dev/null, or as much the program's as the others.
        for stream in &self.streams[usize::from(!is_beside)..] {
            fchown(stream, Some(who.uid), Some(who.gid)).step("give its streams to the user")?;
        }
        enter(&spec.workdir)?;
        let candidates = candidates(spec)?;

        // 4. A session, limits and standard streams of its own.
        rustix::process::umask(Mode::from_raw_mode(0o022));
        rustix::process::setsid().step("start a session")?;
        let _ = sys::new_session_keyring(); // without keyrings in the kernel there is none to leave
        options::set_limits(&spec.options).step("set resource limits")?;
        if self.terminal {
            rustix::process::ioctl_tiocsctty(self.streams[0]).step("take its terminal")?;
        }
        connect(self.streams)?;
        sys::default_signals();
        SigSet::empty().thread_set_mask().step("unblock signals")?;

        // 5. No privilege over anything but itself, for ever. The parent's death is asked for after the last change of ids,
        // which would clear it.
        let writable = writable(spec);
        let argv = c_strings(spec.argv.iter().cloned())?;
        let env = c_strings(environment(spec, &who.home))?;
        let roots = (spec.sandbox == Sandbox::Baseline).then(|| options::capabilities(&spec.options));
        capabilities::become_tasks_user(who, roots).step("give up privileges")?;
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
            .step("tie it to its supervisor")?;
        landlock::restrict(&writable, self.reach).step("restrict files")?;
        sys::close_all_but(self.report).step("close descriptors")?;
        self.filters.load().step("filter system calls")?;

        if spec.options.init && !is_beside {
            sys::stay_as_init(self.report).step("start the program under process 1")?;
        }

        if let Some(copy) = self.copy {
            sys::close(self.report);
            sys::exit_now(crate::archive::copy(copy));
        }

        // 6. The image's program.
        let mut refused = nix::errno::Errno::ENOENT;
        for path in &candidates {
            let Err(error) = nix::unistd::execve(path, &argv, &env);
            if error != nix::errno::Errno::ENOENT && error != nix::errno::Errno::ENOTDIR {
                refused = error;
            }
        }
        Err(not_executed(refused, spec, &candidates))
    }
}

/// Where the task may write, as far as its mounts let it.
fn writable(spec: &TaskSpec) -> Vec<&str> {
    let volumes = spec.volumes.iter().filter(|it| !it.read_only);
    let host = spec.folders().filter(|it| !it.read_only);
    let mut places = vec!["/tmp", "/dev/shm"];
    places.extend(spec.tmpfs.iter().map(|it| it.path.as_str()));
    places.extend(volumes.map(|it| it.path.as_str()));
    places.extend(host.map(|it| it.path.as_str()));
    places.extend(spec.writable.then_some("/"));
    places
}

/// Why the kernel did not execute any of the candidates.
fn not_executed(error: nix::errno::Errno, spec: &TaskSpec, candidates: &[CString]) -> Refusal {
    let error = io::Error::from(error);
    let program = &spec.argv[0];
    let reason = candidates.iter().find_map(|path| unfit::reason(path));
    let reason = reason.map_or_else(String::new, |reason| format!("; {reason}"));
    let message = format!("could not execute the program: {error} ({program:?}){reason}");
    Refusal::new(RefusalCode::NotExecutable, message)
}

/// In a new user namespace a process has every capability there, but its ids still are those of the
/// host, which have no meaning inside.
pub(crate) fn become_namespace_root() -> Result<(), Refusal> {
    act_as_namespace_root().step("become root of the namespace")?;
    set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).step("become root of the namespace")
}

/// The same, but it can become who it was again (its saved user id).
pub(crate) fn act_as_namespace_root() -> io::Result<()> {
    set_thread_groups(&[])?;
    set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT)?;
    let [root, as_it_is] = [0, u32::MAX].map(nix::unistd::Uid::from_raw);
    nix::unistd::setresuid(root, root, as_it_is)?;
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// Makes these the standard streams.
pub(crate) fn connect([input, output, error]: [BorrowedFd<'_>; 3]) -> Result<(), Refusal> {
    nix::unistd::dup2_stdin(input).step("connect standard input")?;
    nix::unistd::dup2_stdout(output).step("connect standard output")?;
    nix::unistd::dup2_stderr(error).step("connect standard error")
}

fn set(proc: BorrowedFd<'_>, setting: &str, value: &str) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(proc, setting, flags, Mode::empty())?;
    rustix::io::write(&file, value.as_bytes())?;
    Ok(())
}

/// Whom the image knows by a user's name or number.
pub(crate) fn resolve_user(text: &str) -> Result<Identity, Refusal> {
    User::parse(text)?.resolve(&read_accounts("etc/passwd")?, &read_accounts("etc/group")?)
}

/// What image and service say, and what every runtime tells a program besides, as start scripts expect it.
fn environment(spec: &TaskSpec, home: &str) -> Vec<String> {
    let mut all = vec![
        ("PATH", DEFAULT_PATH),
        ("HOSTNAME", &spec.hostname),
        ("HOME", home),
    ];
    all.retain(|(name, _)| !spec.env.iter().any(|(said, _)| said == name));
    all.extend(spec.env.iter().map(|(name, value)| (&name[..], &value[..])));
    let texts = all.iter().map(|(name, value)| format!("{name}={value}"));
    texts.collect()
}

/// What a file of the image's accounts says; where there is none, no name is known, which the caller says.
fn read_accounts(path: &str) -> Result<String, Refusal> {
    let text = beginning(path, MAX_ACCOUNTS_BYTES).step("read the image's accounts")?;
    Ok(String::from_utf8_lossy(&text.unwrap_or_default()).into_owned())
}

/// Opens a place in the image: a link is followed within the root only.
fn open_in_root(path: impl Arg, flags: OFlags) -> Result<OwnedFd, Errno> {
    let root = openat(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    openat2(&root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve)
}

/// Reads the beginning of a file of the image that may be anything, if it is one: a pipe or device is not waited for.
pub(super) fn beginning(path: impl Arg, most: u64) -> io::Result<Option<Vec<u8>>> {
    let Ok(file) = open_in_root(path, OFlags::RDONLY | OFlags::NONBLOCK) else {
        return Ok(None);
    };
    let file = File::from(file);
    if !file.metadata().is_ok_and(|facts| facts.is_file()) {
        return Ok(None);
    }
    let mut text = Vec::new();
    file.take(most).read_to_end(&mut text)?;
    Ok(Some(text))
}

/// Enters the working folder, which must lie below the root by its real path: a folder reached
/// through a descriptor of procfs could lie outside (CVE-2024-21626).
fn enter(workdir: &str) -> Result<(), Refusal> {
    let path = if workdir.is_empty() { "/" } else { workdir };
    let step = "enter the working folder";
    let folder = open_in_root(path, OFlags::PATH | OFlags::DIRECTORY);
    let folder = folder.step_as(RefusalCode::Invalid, step)?;
    rustix::process::fchdir(&folder).step(step)?;
    let real = rustix::process::getcwd(Vec::new()).step(step)?;
    if real.to_bytes().starts_with(b"/") && !real.to_bytes().starts_with(b"/proc") {
        return Ok(());
    }
    Err(Refusal::invalid("the working folder is not in the image"))
}

/// The paths to try, in order.
fn candidates(spec: &TaskSpec) -> Result<Vec<CString>, Refusal> {
    let program = spec.argv.first().map_or("", String::as_str);
    if program.contains('/') {
        return c_strings([program.to_owned()]);
    }
    let path = spec.env.iter().find(|(name, _)| name == "PATH");
    let path = path.map_or(DEFAULT_PATH, |(_, value)| value);
    let folders = path.split(':').filter(|folder| folder.starts_with('/'));
    c_strings(folders.map(|folder| format!("{folder}/{program}")))
}

fn c_strings(strings: impl IntoIterator<Item = String>) -> Result<Vec<CString>, Refusal> {
    let nul = |_| Refusal::invalid("a zero byte in an argument or variable");
    let texts = strings.into_iter();
    texts.map(|text| CString::new(text).map_err(nul)).collect()
}
