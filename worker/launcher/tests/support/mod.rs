//! Test support: starts a real launcher, sends it requests as the worker does, and runs the probe binary in its tasks.
#![allow(dead_code, reason = "each test binary uses only part of this module")]
#![allow(
    unreachable_pub,
    reason = "shared by several test binaries, each of which is its own crate"
)]
#![allow(clippy::unwrap_used, reason = "a test fails when a step fails")]

pub mod rootless;

use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::log_file::{LogRecordKind, TaskLogDecoder};
use bulkhead_launcher_protocol::message::{
    DiffId, ExitRecord, HostInfo, LauncherError, LauncherEvent, LauncherMessage, LauncherReply,
    LayerCompression, Request, RequestEnvelope, SecretFile, TaskId, TaskResourceLimits, TaskSignal, TaskSpec,
    TaskState, TaskStatus, UnpackLayerRequest, UnpackedLayerMetadata,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketType, accept, bind, listen, socket};
use sha2::{Digest, Sha256};
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

/// The uid of all test workers. Tests can share one uid because their workers use separate directories.
const WORKER_UID: u32 = 0x6fff_fe00;

/// The first Landlock ABI version with scopes (Linux 6.12). Older versions cannot hide the host's abstract
/// sockets from a task, so on older kernels no task may use the host network.
pub const LANDLOCK_ABI_WITH_SCOPES: u32 = 6;

/// The time that a test waits for a message before it considers the launcher hung. It is long enough for an
/// emulated CPU on a busy host.
const HANG_TIMEOUT: Timespec = Timespec {
    tv_sec: 300,
    tv_nsec: 0,
};

/// Returns the worker's uid on the host.
pub fn worker_uid() -> u32 {
    if rootless::is_rootless() {
        rootless::WORKER
    } else {
        WORKER_UID
    }
}

/// Returns the host uid that owns an image's root-owned files.
pub fn image_uid() -> u32 {
    if rootless::is_rootless() {
        rootless::FIRST_SUBORDINATE_ID
    } else {
        0x7000_0000
    }
}

/// Returns the test workload `bulkhead-probe`, and builds it on first use.
pub fn probe() -> Vec<u8> {
    static PROBE: OnceLock<Vec<u8>> = OnceLock::new();
    let build = || {
        // Build with the whole workspace: alone it would enable fewer features, and its dependencies would be
        // recompiled.
        cargo_build(&["--workspace", "--bin", "bulkhead-probe"]);
        fs::read(Path::new(env!("CARGO_BIN_EXE_bulkhead-launcher")).with_file_name("bulkhead-probe"))
            .expect("probe")
    };
    PROBE.get_or_init(build).clone()
}

/// Builds a target that cargo did not build with the test, in the test's own profile.
pub fn cargo_build(what: &[&str]) {
    // The guest of tests/guest/kernel.sh has the binaries, but no cargo.
    if std::env::var_os("BULKHEAD_TEST_PREBUILT").is_some() {
        return;
    }
    let profile: &[&str] = if cfg!(debug_assertions) {
        &[]
    } else {
        &["--release"]
    };
    let built = Command::new(env!("CARGO"))
        .args(["build", "--quiet"])
        .args(profile)
        .args(what)
        .status();
    assert!(built.expect("cargo").success(), "{what:?} builds");
}

/// A builder for a layer archive.
pub struct LayerArchiveBuilder(pub tar::Builder<Vec<u8>>);

impl LayerArchiveBuilder {
    pub fn new() -> LayerArchiveBuilder {
        LayerArchiveBuilder(tar::Builder::new(Vec::new()))
    }

    /// Returns an image layer that contains only the test workload, as `/probe`.
    pub fn scratch() -> LayerArchiveBuilder {
        LayerArchiveBuilder::new().file("probe", &probe(), 0o755)
    }

    pub fn file(mut self, path: &str, content: &[u8], mode: u32) -> LayerArchiveBuilder {
        let mut header = header(tar::EntryType::Regular, mode);
        header.set_size(content.len() as u64);
        self.0.append_data(&mut header, path, content).unwrap();
        self
    }

    pub fn directory(mut self, path: &str, mode: u32) -> LayerArchiveBuilder {
        let mut header = header(tar::EntryType::Directory, mode);
        self.0.append_data(&mut header, path, &[][..]).unwrap();
        self
    }

    pub fn symlink(mut self, path: &str, target: &str) -> LayerArchiveBuilder {
        let mut header = header(tar::EntryType::Symlink, 0o777);
        self.0.append_link(&mut header, path, target).unwrap();
        self
    }

    pub fn hardlink(mut self, path: &str, target: &str) -> LayerArchiveBuilder {
        let mut header = header(tar::EntryType::Link, 0o644);
        self.0.append_link(&mut header, path, target).unwrap();
        self
    }

    /// Appends an entry with an arbitrary name and header, without validation.
    pub fn raw(
        mut self,
        path: &[u8],
        content: &[u8],
        change: impl FnOnce(&mut tar::Header),
    ) -> LayerArchiveBuilder {
        let mut header = header(tar::EntryType::Regular, 0o644);
        header.set_size(content.len() as u64);
        header.as_old_mut().name[..path.len()].copy_from_slice(path);
        change(&mut header);
        header.set_cksum();
        self.0.append(&header, content).unwrap();
        self
    }

    pub fn bytes(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

fn header(kind: tar::EntryType, mode: u32) -> tar::Header {
    let mut header = tar::Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1);
    header.set_size(0);
    header
}

pub fn diff_id(tar: &[u8]) -> DiffId {
    let hex: String = Sha256::digest(tar)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    DiffId::try_from(format!("sha256:{hex}")).unwrap()
}

/// A launcher under test and its data directory. Dropping this value stops the launcher and its tasks,
/// removes their resources, and checks that none are left.
pub struct TestLauncher {
    pub dir: tempfile::TempDir,
    launcher: Child,
    connection: SeqpacketConnection,
    next: u64,
    replies: VecDeque<(u64, Result<LauncherReply, LauncherError>, Vec<OwnedFd>)>,
    events: VecDeque<LauncherEvent>,
    pub worker_arguments: Vec<String>,
    /// The byte that is repeated to form volume keys.
    pub volume_key: u8,
}

impl TestLauncher {
    pub fn start() -> TestLauncher {
        TestLauncher::start_with(&[])
    }

    /// Starts the launcher through a wrapper command.
    pub fn start_with(wrapper: &[&str]) -> TestLauncher {
        let dir = tempfile::Builder::new()
            .prefix("bulkhead-test-")
            .tempdir()
            .unwrap();
        let (launcher, connection, worker_arguments) = launch(dir.path(), wrapper);
        let (replies, events) = (VecDeque::new(), VecDeque::new());
        TestLauncher {
            dir,
            launcher,
            connection,
            next: 0,
            replies,
            events,
            worker_arguments,
            volume_key: 7,
        }
    }

    pub fn data(&self) -> PathBuf {
        self.dir.path().join("node")
    }

    pub fn launcher_pid(&self) -> u32 {
        self.launcher.id()
    }

    /// Kills the launcher with SIGKILL and starts a new one on the same directory.
    pub fn kill_and_restart(&mut self) {
        self.kill();
        self.start_again();
    }

    /// Kills the launcher with SIGKILL.
    pub fn kill(&mut self) {
        self.launcher.kill().unwrap();
        self.launcher.wait().unwrap();
    }

    /// Stops the launcher with SIGTERM, as a service manager does.
    pub fn terminate(&mut self) -> std::process::ExitStatus {
        rustix::process::kill_process(pid(self.launcher.id()), rustix::process::Signal::TERM).unwrap();
        self.launcher.wait().unwrap()
    }

    pub fn start_again(&mut self) {
        let (launcher, connection, _) = launch(self.dir.path(), &[]);
        self.launcher = launcher;
        self.connection = connection;
        self.replies.clear();
        self.events.clear();
    }

    /// Kills the worker and switches to the connection of its replacement.
    pub fn replace_worker(&mut self, worker: u32) {
        let listener = listen_for_worker(&self.data().join("worker"));
        rustix::process::kill_process(pid(worker), rustix::process::Signal::KILL).unwrap();
        let (connection, _) = accept_worker(&listener);
        self.connection = connection;
        self.replies.clear();
    }

    pub fn send(&mut self, request: Request, descriptors: &[&OwnedFd]) -> u64 {
        self.next += 1;
        let descriptors: Vec<_> = descriptors.iter().map(|fd| fd.as_fd()).collect();
        self.connection
            .send(
                &RequestEnvelope {
                    id: self.next,
                    request,
                },
                &descriptors,
            )
            .unwrap();
        self.next
    }

    fn receive(&mut self) {
        let ready = poll(
            &mut [PollFd::new(&self.connection, PollFlags::IN)],
            Some(&HANG_TIMEOUT),
        )
        .unwrap();
        assert_eq!(ready, 1, "the launcher sends a message before the timeout");
        let (message, descriptors) = self.connection.receive().unwrap().expect("the launcher runs");
        match message {
            LauncherMessage::Reply { id, result } => self.replies.push_back((id, result, descriptors)),
            LauncherMessage::Event(event) => self.events.push_back(event),
        }
    }

    pub fn reply(&mut self, id: u64) -> Result<(LauncherReply, Vec<OwnedFd>), LauncherError> {
        loop {
            if let Some(at) = self.replies.iter().position(|(other, _, _)| *other == id) {
                let (_, result, descriptors) = self.replies.remove(at).unwrap();
                return result.map(|reply| (reply, descriptors));
            }
            self.receive();
        }
    }

    pub fn request(&mut self, request: Request) -> Result<(LauncherReply, Vec<OwnedFd>), LauncherError> {
        let id = self.send(request, &[]);
        self.reply(id)
    }

    pub fn unpack_as(
        &mut self,
        blob: &[u8],
        diff_id: DiffId,
        compression: LayerCompression,
    ) -> Result<UnpackedLayerMetadata, LauncherError> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(blob).unwrap();
        file.rewind().unwrap();
        let layer = UnpackLayerRequest {
            diff_id,
            archive_digest: None,
            limits_expansion: false,
            compression,
            size: blob.len() as u64,
        };
        let id = self.send(Request::UnpackLayer(layer), &[&file.into()]);
        match self.reply(id)?.0 {
            LauncherReply::Layer(record) => Ok(record),
            other => panic!("unexpected {other:?}"),
        }
    }

    pub fn unpack(&mut self, layer: LayerArchiveBuilder) -> Result<UnpackedLayerMetadata, LauncherError> {
        let tar = layer.bytes();
        self.unpack_as(&tar, diff_id(&tar), LayerCompression::None)
    }

    /// Unpacks the image layers `layers`, and returns the spec of a task that runs the test binary from those
    /// layers.
    pub fn spec(&mut self, name: &str, layers: Vec<LayerArchiveBuilder>, arguments: &[&str]) -> TaskSpec {
        let layers = layers
            .into_iter()
            .map(|layer| self.unpack(layer).expect("unpack").diff_id)
            .collect();
        TaskSpec {
            task: task(name),
            epoch: 7,
            owner: String::new(),
            layers,
            argv: ["/probe"]
                .iter()
                .chain(arguments)
                .map(|s| (*s).to_owned())
                .collect(),
            env: Vec::new(),
            user: String::new(),
            workdir: String::new(),
            hostname: "probe-host".to_owned(),
            sandbox: bulkhead_launcher_protocol::message::SandboxMode::Restricted,
            writable: false,
            tmpfs: Vec::new(),
            volumes: Vec::new(),
            bind_mounts: Vec::new(),
            image_mounts: Vec::new(),
            host_network: false,
            options: Default::default(),
            limits: TaskResourceLimits {
                memory_bytes: 64 << 20,
                pids: 64,
                ..TaskResourceLimits::default()
            },
            secrets: Vec::new(),
            stop_signal: 0,
            stop_grace_ms: 300,
            network: None,
        }
    }

    pub fn start_task(&mut self, spec: &TaskSpec) -> Result<TaskStatus, LauncherError> {
        self.start_with_secrets(spec, &[])
    }

    pub fn start_with_secrets(
        &mut self,
        spec: &TaskSpec,
        values: &[(&str, &[u8])],
    ) -> Result<TaskStatus, LauncherError> {
        let mut spec = spec.clone();
        let bytes: Vec<&[u8]> = values.iter().map(|(_, value)| *value).collect();
        spec.secrets = values
            .iter()
            .map(|(name, value)| SecretFile {
                name: (*name).to_owned(),
                size: u32::try_from(value.len()).unwrap(),
                ..Default::default()
            })
            .collect();
        self.start_with_values(&spec, &bytes)
    }

    /// Starts a task whose spec already lists its secrets, and sends their values.
    pub fn start_with_values(
        &mut self,
        spec: &TaskSpec,
        values: &[&[u8]],
    ) -> Result<TaskStatus, LauncherError> {
        let spec = spec.clone();
        let id = if !spec.has_secret_stream() {
            self.send(Request::Start(Box::new(spec)), &[])
        } else {
            let sized = spec.volumes.iter().filter(|volume| volume.bytes > 0).count();
            let (mut ours, theirs) = UnixStream::pair().unwrap();
            let id = self.send(Request::Start(Box::new(spec)), &[&theirs.into()]);
            let bytes = [vec![self.volume_key; 64 * sized], values.concat()].concat();
            // A launcher that rejects the task may already have closed the stream. Its reply says why.
            if let Err(error) = ours.write_all(&bytes) {
                assert_eq!(error.kind(), std::io::ErrorKind::BrokenPipe);
            }
            id
        };
        match self.reply(id)?.0 {
            LauncherReply::Started(status) => Ok(status),
            other => panic!("unexpected {other:?}"),
        }
    }

    pub fn wait_exit(&mut self, id: &TaskId) -> ExitRecord {
        loop {
            let found = self.events.iter().find_map(|event| match event {
                LauncherEvent::Exited { task, epoch: 7, exit } if task == id => Some(exit.clone()),
                LauncherEvent::Exited { .. } | LauncherEvent::HostShutdown => None,
            });
            if let Some(exit) = found {
                return exit;
            }
            self.receive();
        }
    }

    /// Waits until the launcher has sent `event`.
    pub fn wait_event(&mut self, event: &LauncherEvent) {
        while !self.events.contains(event) {
            self.receive();
        }
    }

    /// Runs a task to completion and returns its exit record, stdout and stderr.
    pub fn run(&mut self, spec: &TaskSpec) -> (ExitRecord, String, String) {
        self.start_task(spec)
            .unwrap_or_else(|error| panic!("start: {error}"));
        let exit = self.wait_exit(&spec.task);
        let (output, error) = self.log(&spec.task);
        (exit, output, error)
    }

    /// Runs the test binary as a task, and returns its report of what it sees inside the sandbox.
    pub fn inspect_inside(&mut self, spec: &TaskSpec) -> serde_json::Value {
        let (exit, output, error) = self.run(spec);
        serde_json::from_str(&output).unwrap_or_else(|_| panic!("{exit:?} {output} {error}"))
    }

    pub fn log(&mut self, id: &TaskId) -> (String, String) {
        let (reply, files) = self.request(Request::Logs { task: id.clone() }).unwrap();
        assert_eq!(reply, LauncherReply::Logs);
        let (mut output, mut error) = (Vec::new(), Vec::new());
        for file in files {
            let mut bytes = Vec::new();
            File::from(file).read_to_end(&mut bytes).unwrap();
            for record in TaskLogDecoder::default().push(&bytes).unwrap() {
                match record.stream {
                    LogRecordKind::Output => output.extend(record.content),
                    LogRecordKind::Error => error.extend(record.content),
                    LogRecordKind::Lost | LogRecordKind::Continued | LogRecordKind::End => {}
                }
            }
        }
        (
            String::from_utf8_lossy(&output).into_owned(),
            String::from_utf8_lossy(&error).into_owned(),
        )
    }

    pub fn signal(&mut self, id: &TaskId, signal: TaskSignal) -> Result<(), LauncherError> {
        self.request(Request::Signal {
            task: id.clone(),
            signal,
        })
        .map(|_| ())
    }

    pub fn host_info(&mut self) -> HostInfo {
        match self.request(Request::Probe).unwrap().0 {
            LauncherReply::Node(host_info) => host_info,
            other => panic!("unexpected {other:?}"),
        }
    }

    pub fn tasks(&mut self) -> Vec<TaskStatus> {
        match self.request(Request::List { after: None }).unwrap().0 {
            LauncherReply::Tasks { tasks, more: false } => tasks,
            other => panic!("unexpected {other:?}"),
        }
    }

    pub fn remove(&mut self, id: &TaskId) -> Result<(), LauncherError> {
        self.request(Request::Remove { task: id.clone() }).map(|_| ())
    }

    /// Kills and removes all tasks.
    pub fn clear(&mut self) {
        for status in self.tasks() {
            if !matches!(status.state, TaskState::Exited(_)) {
                let _ = self.signal(&status.task, TaskSignal::Kill); // the task may have just exited
                self.wait_exit(&status.task);
            }
            self.remove(&status.task).unwrap();
        }
    }
}

impl Drop for TestLauncher {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Best effort: kill whatever is left in the task cgroups.
            for entry in groups_of(&self.data()) {
                for pid in fs::read_to_string(entry.join("cgroup.procs"))
                    .unwrap_or_default()
                    .lines()
                {
                    if let Some(pid) = pid.parse().ok().and_then(rustix::process::Pid::from_raw) {
                        let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
                    }
                }
            }
            let _ = self.launcher.kill();
            let _ = self.launcher.wait();
            return;
        }
        self.clear();
        assert!(
            fs::read_dir(self.data().join("launcher/tasks"))
                .unwrap()
                .next()
                .is_none(),
            "no task directory is left"
        );
        let data = self.data();
        assert_eq!(groups_of(&data), Vec::<PathBuf>::new(), "no cgroup is left");
        self.terminate();
        assert_eq!(
            host_state_of(&data),
            Vec::<PathBuf>::new(),
            "no cgroup or id claim is left"
        );
        rootless::clean(self.dir.path());
    }
}

pub fn task(name: &str) -> TaskId {
    TaskId::try_from(name.to_owned()).unwrap()
}

fn pid(number: u32) -> rustix::process::Pid {
    rustix::process::Pid::from_raw(number.cast_signed()).unwrap()
}

/// Returns the launcher's parent cgroup for tasks in each hierarchy.
pub fn launcher_groups(data: &Path) -> Vec<PathBuf> {
    find_groups("bulkhead", data)
}

/// Returns the cgroups of a data directory whose names start with `prefix`.
fn find_groups(prefix: &str, data: &Path) -> Vec<PathBuf> {
    use std::os::unix::ffi::OsStrExt;
    let hash = Sha256::digest(data.as_os_str().as_bytes());
    let name = format!(
        "{prefix}-{:02x}{:02x}{:02x}{:02x}",
        hash[0], hash[1], hash[2], hash[3]
    );
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::from("/sys/fs/cgroup")];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                if entry.file_name().to_str() == Some(&name) {
                    found.push(entry.path());
                } else {
                    pending.push(entry.path());
                }
            }
        }
    }
    found
}

/// Returns the state that a launcher keeps outside its data directory: cgroups and the files that reserve uid
/// ranges.
pub fn host_state_of(data: &Path) -> Vec<PathBuf> {
    let claims = fs::read_dir("/run/bulkhead/id-ranges")
        .into_iter()
        .flatten()
        .flatten();
    let its_own = |claim: &PathBuf| fs::read_to_string(claim).is_ok_and(|owner| Path::new(&owner) == data);
    let claims = claims.map(|entry| entry.path()).filter(its_own);
    launcher_groups(data)
        .into_iter()
        .chain(find_groups("proxy", data))
        .chain(claims)
        .collect()
}

fn groups_of(data: &Path) -> Vec<PathBuf> {
    let inside = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    launcher_groups(data)
        .into_iter()
        .flat_map(inside)
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

fn listen_for_worker(directory: &Path) -> OwnedFd {
    let path = directory.join("test.sock");
    let _ = fs::remove_file(&path); // left by an earlier worker
    let listener = socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).unwrap();
    bind(&listener, &SocketAddrUnix::new(&path).unwrap()).unwrap();
    std::os::unix::fs::chown(&path, Some(worker_uid()), Some(worker_uid())).unwrap();
    listen(&listener, 1).unwrap();
    listener
}

fn accept_worker(listener: &OwnedFd) -> (SeqpacketConnection, Vec<String>) {
    let ready = poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&HANG_TIMEOUT)).unwrap();
    assert_eq!(ready, 1, "the launcher starts its worker");
    let test = accept(listener).unwrap();
    poll(&mut [PollFd::new(&test, PollFlags::IN)], Some(&HANG_TIMEOUT)).unwrap();
    let (arguments, descriptors) = SeqpacketConnection::from_descriptor(test)
        .unwrap()
        .receive()
        .unwrap()
        .unwrap();
    let socket = descriptors.into_iter().next().unwrap();
    (SeqpacketConnection::from_descriptor(socket).unwrap(), arguments)
}

/// Returns the command that starts a launcher on this data directory.
pub fn launcher_command(data: &Path) -> Command {
    let executable = Path::new(env!("CARGO_BIN_EXE_bulkhead-launcher"));
    let worker = executable.parent().unwrap().join("examples/hand_over");
    let mut command = Command::new(executable);
    command.arg("--data").arg(data).arg("--worker").arg(worker);
    command.arg("--allowlist").arg(data.with_file_name("allowlist"));
    command
        .args(["--worker-uid", &WORKER_UID.to_string()])
        .stdin(Stdio::null());
    if rootless::is_rootless() {
        rootless::command(data, &command)
    } else {
        command
    }
}

fn launch(dir: &Path, wrapper: &[&str]) -> (Child, SeqpacketConnection, Vec<String>) {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
    let data = dir.join("node");
    // The launcher would create this directory itself, but the test's socket must exist before the worker
    // starts.
    let worker = data.join("worker");
    if !worker.exists() {
        fs::create_dir_all(&worker).unwrap();
        std::os::unix::fs::chown(&worker, Some(worker_uid()), Some(worker_uid())).unwrap();
        fs::set_permissions(&worker, fs::Permissions::from_mode(0o700)).unwrap();
    }
    let listener = listen_for_worker(&worker);
    let mut command = launcher_command(&data);
    if let Some((executable, arguments)) = wrapper.split_first() {
        let mut wrapped = Command::new(executable);
        wrapped
            .args(arguments)
            .arg(command.get_program())
            .args(command.get_args())
            .stdin(Stdio::null());
        command = wrapped;
    }
    let launcher = command.spawn().expect("start the launcher");
    let (connection, arguments) = accept_worker(&listener);
    (launcher, connection, arguments)
}

/// Polls `is_done` for up to two minutes.
#[expect(clippy::disallowed_methods, reason = "the kernel sends no notification")]
pub fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    for _ in 0..6_000 {
        if is_done() {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    panic!("timed out waiting until {what}");
}
