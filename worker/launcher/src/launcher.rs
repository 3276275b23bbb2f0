//! The launcher's command line and start-up: it opens the data folder, finds the control groups, and hands over to the loop in `server`.

use crate::detached_proxy::{self, DetachedProxy};
use crate::id_range::{IdRanges, taken_by_accounts};
use crate::jobs::Jobs;
use crate::layers::Layers;
use crate::program::{Child, DATA, Program, environment};
use crate::reconcile::reconcile;
use crate::role::Roles;
use crate::rootless::{self, Power};
use crate::sandbox::cgroup::{Groups, Hierarchy, discover, prepare_leaves};
use crate::sandbox::mounts::leave_mounts;
use crate::sandbox::options::set_limit;
use crate::server::{HandoverDeadlines, Server};
use crate::task_cgroup::OWN_CGROUPS;
use crate::tasks::{TaskFolders, TaskRecord, boot_id};
use crate::volumes::Volumes;
use crate::{forget, node, offers, place, sandbox_check};
use anyhow::{Context, bail};
use clap::Parser;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::fs::{Access, FlockOperation, access, flock};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};
use rustix::process::Resource;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The worker's user unless told otherwise: below the tasks' ranges, above what accounts have.
const DEFAULT_WORKER_UID: u32 = 0x6fff_ff00;
/// The proxy's, too.
const DEFAULT_PROXY_UID: u32 = DEFAULT_WORKER_UID + 1;
/// Where the launchers of one host agree on id ranges.
pub(crate) const CLAIMS: &str = "/run/bulkhead/id-ranges";

/// Unpacks images and isolates tasks for a worker, which it starts without privileges
#[derive(Debug, Parser)]
#[command(name = "bulkhead-launcher", version)]
pub struct Options {
    /// Folder for layers, tasks and the worker's own data
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// The worker's program, with bulkhead-proxy beside it [default: bulkhead-worker beside this one]
    #[arg(long, value_name = "PATH")]
    worker: Option<PathBuf>,
    /// User and group id that the worker runs as
    #[arg(long, value_name = "ID", default_value_t = DEFAULT_WORKER_UID, value_parser = clap::value_parser!(u32).range(1..))]
    pub worker_uid: u32,
    /// User and group id that the proxy runs as, which carries the tasks' calls
    #[arg(long, value_name = "ID", default_value_t = DEFAULT_PROXY_UID, value_parser = clap::value_parser!(u32).range(1..))]
    proxy_uid: u32,
    /// File that lists the host's paths that tasks may be given: one on each line, followed by 'read-only' if tasks must not write
    /// there
    #[arg(long, value_name = "FILE", default_value = "/etc/bulkhead/offers")]
    offers: PathBuf,
    /// Run tasks, their supervisors and the proxy in the cgroup that --hold-cgroup wrote to this file [default: the launcher's cgroup]
    #[arg(long, value_name = "FILE")]
    task_cgroup: Option<PathBuf>,
    /// Do not run a worker; write this process's cgroup to the file for --task-cgroup, and stop all tasks on SIGTERM
    #[arg(long, value_name = "FILE", conflicts_with_all = ["task_cgroup", "forget", "delete"])]
    pub hold_cgroup: Option<PathBuf>,
    /// Do not run; kill and remove all tasks that an earlier launcher left in this data folder
    #[arg(long)]
    pub forget: bool,
    /// Like --forget, and also delete the data folder with images, volumes and the worker's key
    #[arg(long)]
    pub delete: bool,
    /// Further arguments for the worker
    #[arg(last = true)]
    worker_arguments: Vec<String>,
}

/// Runs until SIGTERM or SIGINT, which leave the tasks running, or until SIGUSR1, which stops them.
pub fn run(options: &Options) -> anyhow::Result<()> {
    // Sockets of tasks pass through here by the hundred; a service manager allows 1,024 files unless told otherwise.
    set_limit(Resource::Nofile, u64::MAX, u64::MAX).context("could not raise the limit of open files")?;
    let power = rootless::enter(&options.data, options.worker_uid)?;
    let (data, _lock) = open_data(&options.data)?;
    make_worker_folder(&data, options.worker_uid, power)?;
    // Children clear their masks before they execute.
    let signals = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGUSR1]);
    signals.thread_block().context("could not block signals")?;
    let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    let null = File::open("/dev/null").context("could not open /dev/null")?;
    nix::unistd::dup2_stdin(&null)?;

    let mut server = open_server(options, &data, power)?;
    server.run(&signals)?;
    if server.tasks.is_empty() {
        forget::leave_nothing(&data, &server.cgroups);
    }
    Ok(())
}

/// How worker and proxy are started.
fn children(options: &Options, data: &Path, power: Power, cgroups: &[PathBuf]) -> anyhow::Result<[Child; 3]> {
    let worker = match &options.worker {
        Some(worker) => worker.clone(),
        None => std::env::current_exe()
            .context("could not find this program's folder")?
            .with_file_name("bulkhead-worker"),
    };
    let proxy = worker.with_file_name("bulkhead-proxy");
    let proxy_uid = match power {
        Power::Machine => options.proxy_uid,
        Power::Namespace => options.worker_uid,
    };
    let mut arguments = vec![options.worker_uid.to_string().into(), worker.into()];
    arguments.extend([DATA.into(), data.join("worker").into()]);
    arguments.extend(options.worker_arguments.iter().map(Into::into));
    let mut proxy_child = Child::new(
        Program::Proxy,
        vec![proxy_uid.to_string().into(), proxy.clone().into()],
    );
    proxy_child.detached = options.task_cgroup.is_some().then(|| DetachedProxy {
        state: data.join("launcher"),
        cgroups: cgroups.to_vec(),
        binary: proxy,
        uid: proxy_uid,
        environment: environment().collect(),
    });
    Ok([
        Child::new(Program::Worker, arguments),
        proxy_child,
        Child::new(Program::PreviousProxy, Vec::new()),
    ])
}

/// Opens the data folder, which one launcher may have at a time.
pub(crate) fn open_data(data: &Path) -> anyhow::Result<(PathBuf, File)> {
    let failed = || format!("could not open {}", data.display());
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o711)
        .create(data)
        .with_context(failed)?;
    let data = fs::canonicalize(data)?;
    // Passable for the worker, which has a folder in it, and for nothing else.
    place::own_folder(&data, 0o711).with_context(failed)?;
    let state = data.join("launcher");
    place::own_folder(&state, 0o700).with_context(failed)?;
    let lock = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(state.join("lock"))?;
    if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        bail!(
            "another launcher uses {}: stop it, or give this one a data folder of its own",
            data.display()
        );
    }
    Ok((data, lock))
}

/// Makes the worker's folder, where it has none.
fn make_worker_folder(data: &Path, uid: u32, power: Power) -> anyhow::Result<()> {
    let folder = data.join("worker");
    if let Ok(owner) = fs::metadata(&folder).map(|it| it.uid()) {
        let folder = folder.display();
        anyhow::ensure!(
            owner == uid,
            "{folder} belongs to user {owner}, not {uid}: start with --worker-uid {owner}"
        );
        return Ok(());
    }
    let failed = || format!("could not make {}", folder.display());
    place::others_folder(&folder, &data.join("launcher/nursery"), uid).with_context(failed)?;
    match power {
        Power::Machine => Ok(()),
        Power::Namespace => place::let_group_pass(&folder).with_context(failed),
    }
}

fn open_server(options: &Options, data: &Path, power: Power) -> anyhow::Result<Server> {
    let offers = offers::read(&options.offers)?;
    let state = data.join("launcher");
    place::make_folders(&state.join("stage"))?;
    let folders = TaskFolders::open(state.join("tasks"))?;
    let records = folders.load().context("could not read the tasks' records")?;
    let layers = Layers::open(state.join("layers")).context("could not open the layers")?;
    let volumes = Volumes::open(state.join("volumes")).context("could not open the volumes")?;
    let cgroup_file = options.task_cgroup.as_deref();
    let hierarchies = find_cgroups(cgroup_file.unwrap_or(Path::new(OWN_CGROUPS)), power)?;
    let supervisor_cgroups = match cgroup_file {
        Some(_) => prepare_leaves(&hierarchies).context("could not prepare the cgroup of the tasks")?,
        None => Vec::new(),
    };
    let cgroups = Groups::prepare(&hierarchies, &group_name(data));
    let cgroups = cgroups.context("could not make control groups")?;
    forget::remember_groups(&state, &cgroups).context("could not record the control groups")?;
    let ids = match power {
        Power::Machine => Some(claim_ids(data, &records).context("could not claim id ranges")?),
        Power::Namespace => None,
    };
    let children = children(options, data, power, &supervisor_cgroups)?;
    let mut server = Server {
        roles: Roles::new()?,
        state: File::open(&state)?.into(),
        facts: node::probe(&cgroups, own_memory_limit(&hierarchies), power, offers),
        folders,
        layers,
        volumes,
        cgroups,
        supervisor_cgroups,
        ids,
        boot_id: boot_id()?,
        tasks: BTreeMap::new(),
        jobs: Jobs::default(),
        waiting: Vec::new(),
        children,
        handover: HandoverDeadlines::default(),
        shutdown_reported: false,
    };
    reconcile(&mut server, records).context("could not take over the existing tasks")?;
    server.facts.sandbox_error = sandbox_check::find_error(&server, &state);
    adopt_proxy(&mut server, &state).context("could not stop the proxy of an earlier launcher")?;
    Ok(server)
}

/// Adopts the proxy of an earlier launcher, or kills it if this launcher cannot connect to it.
fn adopt_proxy(server: &mut Server, state: &Path) -> std::io::Result<()> {
    let detached = server.children[Program::Proxy as usize].detached.as_ref();
    let Some((program, connection, process)) = detached.and_then(DetachedProxy::adopt) else {
        return detached_proxy::kill(state);
    };
    server.children[program as usize].adopt(connection, process);
    detached_proxy::kill_previous(state)
}

fn claim_ids(data: &Path, records: &[TaskRecord]) -> std::io::Result<IdRanges> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default(); // a host without accounts has none
    let taken = taken_by_accounts(
        &read("/etc/passwd"),
        &(read("/etc/subuid") + &read("/etc/subgid")),
    );
    let in_use: Vec<_> = records.iter().map(|record| record.range).collect();
    IdRanges::open(Path::new(CLAIMS), data, &in_use, taken)
}

/// Finds the cgroups that `cgroup_file` lists. Those that a plain user was not given are left out. In a container they are mounted read-only:
/// then they are made writable in a mount namespace of the launcher's own, where only the container's own part is visible.
pub(crate) fn find_cgroups(cgroup_file: &Path, power: Power) -> anyhow::Result<Vec<Hierarchy>> {
    let controllers = |own: &Path| fs::read_to_string(own.join("cgroup.controllers")).unwrap_or_default();
    let mountinfo = fs::read_to_string("/proc/self/mountinfo")?;
    let membership = fs::read_to_string(cgroup_file)
        .with_context(|| format!("could not read {}", cgroup_file.display()))?;
    let mut found = discover(&membership, &mountinfo, controllers);
    if power == Power::Namespace {
        let writable = |path: &Path| access(path, Access::WRITE_OK).is_ok();
        found.retain(|one| writable(&one.own) && writable(&one.own.join("cgroup.procs")));
        return Ok(found);
    }
    if found.is_empty() {
        bail!("no control groups are mounted: limits could not be enforced");
    }
    let read_only = |one: &&Hierarchy| access(&one.own, Access::WRITE_OK) == Err(Errno::ROFS);
    if found.iter().any(|one| read_only(&one)) {
        leave_mounts().context("could not make a mount namespace, which takes CAP_SYS_ADMIN")?;
    }
    for one in found.iter().filter(read_only) {
        let flags = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        mount_remount(&one.mount, flags, "").context("could not make the control groups writable")?;
    }
    Ok(found)
}

/// The memory that the launcher and its tasks may use, when a group above says so.
fn own_memory_limit(hierarchies: &[Hierarchy]) -> Option<u64> {
    let own = hierarchies
        .iter()
        .find(|one| one.controllers.iter().any(|c| c == "memory"))?;
    let read = |file: &str| fs::read_to_string(own.own.join(file)).ok()?.trim().parse().ok();
    read("memory.max").or_else(|| read("memory.limit_in_bytes"))
}

/// The name under which this data folder's groups are kept.
fn group_name(data: &Path) -> String {
    let hash = Sha256::digest(data.as_os_str().as_encoded_bytes());
    format!("bulkhead-{hash:.8x}")
}
