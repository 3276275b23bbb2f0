//! What the worker may ask of the launcher, and what the launcher answers.
//!
//! The worker speaks to the network; the launcher is root. This closed enum is the whole
//! surface between them: tasks and layers are named by id, never by a path, and nothing here
//! can express a capability of choice or anything wider than the two kinds of [`Sandbox`], and nothing of the host but what the host itself
//! offers.
//!
//! Messages are JSON, one per `SOCK_SEQPACKET` message, with descriptors beside them
//! ([`crate::connection::Connection`]). A request carries a number that its reply repeats: replies
//! may come in another order than the requests, because unpacking takes seconds and a
//! kill must not wait for it. Secret values never pass here: `Start` brings one end of a
//! stream socket, which the launcher hands on to the task's supervisor unread.

mod id;

pub use bulkhead_layer::Compression;
pub use id::{DiffId, InvalidId, TaskId, VolumeId};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::Ipv4Addr;

/// Bytes of one encoded message. Below the kernel's default socket buffer (212,992), so that a
/// message never needs a privilege to be sent.
pub const MAX_MESSAGE_BYTES: usize = 192 * 1024;
/// Descriptors beside one message; the kernel's own limit is 253.
pub const MAX_DESCRIPTORS: usize = 64;
/// Sockets that one `Sockets` request may ask for.
pub const MAX_SOCKETS: u32 = 32;
/// Places that a task can call at once.
pub const MAX_DESTINATIONS: usize = 1_024;
/// What a host can offer of its own files, and bytes of one path.
pub const MAX_OFFERS: usize = 32;
/// See [`MAX_OFFERS`].
pub const MAX_OFFER_BYTES: usize = 255;
/// Tasks in one `List` reply; ask again with `after` for the rest.
pub const LIST_PAGE: usize = 200;

/// What a full disk is called wherever it shows.
pub const DISK_FULL: &str = "the disk of this node is full: make room in the file system of its data folder, and it goes on by itself";

/// Whether this is for want of room on a disk.
pub fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// A request with the number that its reply will carry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Envelope {
    /// Chosen by the worker; unique among its unanswered requests.
    pub id: u64,
    /// What is asked.
    pub request: Request,
}

/// What a worker can ask.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Request {
    /// What this kernel and machine offer. Reply: [`Reply::Node`].
    Probe,
    /// Unpacks a layer. Brings one descriptor: the blob, read-only, at its start.
    /// Reply: [`Reply::Layer`]; at once when the layer is already there and whole.
    UnpackLayer(UnpackLayer),
    /// Deletes a layer that no task uses. Reply: [`Reply::Done`], also when it is absent.
    RemoveLayer {
        /// Which layer.
        diff_id: DiffId,
    },
    /// Reads or fills a volume, which is made where there is none. Brings a socket as [`Request::Exec`] does, and where
    /// the volume has a size, a pipe with its key. Reply: [`Reply::Done`] once it
    /// is on its way.
    CopyVolume {
        /// Which volume.
        volume: VolumeId,
        /// What fits on it, if it is made; 0: as much as on its node's disk.
        bytes: u64,
        /// What to do; paths begin at the volume's root.
        copy: Copy,
    },
    /// Deletes a volume with its content. Reply: [`Reply::Done`], also when it is absent.
    RemoveVolume {
        /// Which volume.
        volume: VolumeId,
    },
    /// Which layers are unpacked. Reply: [`Reply::Layers`].
    Layers {
        /// Only layers after this one, for the next page.
        after: Option<DiffId>,
    },
    /// Starts a task. Brings one descriptor where [`TaskSpec::has_values`]: a stream socket from
    /// which they are read, one after the other, to its end.
    /// Reply: [`Reply::Started`] once the program was executed.
    Start(Box<TaskSpec>),
    /// Runs a program beside a running task, in its sandbox. Brings one descriptor: a message socket on which
    /// [`ExecEvent`]s come, and whose end is the program's. Reply: [`Reply::Done`] once it is on its way.
    Exec(Box<ExecSpec>),
    /// Stops or kills a task. Reply: [`Reply::Done`] when sent; the exit follows as an event.
    Signal {
        /// Which task.
        task: TaskId,
        /// How.
        signal: TaskSignal,
    },
    /// New sockets inside the task's network namespace, not connected: connect them to
    /// 127.0.0.1. Reply: [`Reply::Sockets`] with as many descriptors.
    Sockets {
        /// Which task.
        task: TaskId,
        /// How many, at most [`MAX_SOCKETS`].
        count: u32,
        /// Of UDP in place of TCP.
        datagrams: bool,
    },
    /// What takes the calls of a task with a [`Network`]: its listener, what its questions for names come to, and what
    /// sends the answers over IPv4. Reply: [`Reply::Sockets`] with these three, and, where there is such, with what sends answers over IPv6 and
    /// with the listener of the Workload API, a Unix socket. They are the same each time.
    Calls {
        /// Which task.
        task: TaskId,
    },
    /// From now on calls of the task to these places go to its listener, and all others are refused. Reply: [`Reply::Done`].
    Reach {
        /// Which task.
        task: TaskId,
        /// All of them, at most [`MAX_DESTINATIONS`].
        open: Vec<Destination>,
    },
    /// What the task called since it began, though nobody answers there. Reply: [`Reply::RefusedCalls`].
    RefusedCalls {
        /// Which task.
        task: TaskId,
    },
    /// A socket to the other program that the launcher starts: the worker's to the proxy, and the proxy's to the worker. Answered once both
    /// have asked; the proxy is started for it. Reply: [`Reply::Sockets`] with the one descriptor, a stream.
    Meet,
    /// Connects a new proxy to the outdated proxy that it replaces. Reply: [`Reply::Sockets`] with one message socket, or with none if
    /// there is no such proxy.
    Predecessor,
    /// Waits until a new proxy replaces the requesting one. Reply: [`Reply::Sockets`] with the other end of that proxy's socket.
    Successor,
    /// Ends the proxy, if there is one: this node is in no cluster. Reply: [`Reply::Done`].
    EndProxy,
    /// After [`Event::HostShutdown`]: the managers have committed the final state of every task. Reply: [`Reply::Done`].
    ShutdownReported,
    /// The task's log files, read-only: older first, one or two ([`crate::log_file`]).
    /// Reply: [`Reply::Logs`] with as many descriptors.
    Logs {
        /// Which task.
        task: TaskId,
    },
    /// All tasks known here, also exited ones not yet removed. Reply: [`Reply::Tasks`].
    List {
        /// Only tasks after this one, for the next page.
        after: Option<TaskId>,
    },
    /// The sandbox of a running task as the kernel reports it. Reply: [`Reply::Profile`].
    Inspect {
        /// Which task.
        task: TaskId,
    },
    /// Forgets an exited task: logs, record, control groups, id range. A running task is
    /// refused. Reply: [`Reply::Done`], also when the task is unknown.
    Remove {
        /// Which task.
        task: TaskId,
    },
}

/// A program to run beside a running task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExecSpec {
    /// The task as it was started, but for program, variables, user and working folder, which are this program's.
    pub program: TaskSpec,
    /// The size of its terminal. Without one it has three pipes.
    pub terminal: Option<Window>,
    /// In place of a program of the image: files between the task and its pipes.
    pub copy: Option<Copy>,
}

/// Files on their way, as a tar archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Copy {
    /// A file or folder is written to the output.
    Out {
        /// Which.
        path: String,
    },
    /// The input is read into a folder, or as one file or folder of this name. It belongs to who reads it.
    In {
        /// Where.
        path: String,
    },
    /// The input is read into the root, with its owners.
    All,
}

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// From top to bottom.
    pub rows: u16,
    /// From left to right.
    pub columns: u16,
}

/// What becomes of a program beside a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ExecEvent {
    /// It was executed. Beside this: its terminal, or the other ends of its input, output and error streams.
    Started,
    /// It was not.
    Failed(Refusal),
    /// It ended.
    Ended(ExitCause),
}

/// What the launcher sends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum FromLauncher {
    /// The answer to one request.
    Reply {
        /// The request's number.
        id: u64,
        /// The answer.
        result: Result<Reply, Refusal>,
    },
    /// Something happened by itself. Events may be lost when the worker restarts; `List`
    /// tells the same.
    Event(Event),
}

/// Answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Reply {
    /// Done, nothing to tell.
    Done,
    /// To `Probe`.
    Node(NodeFacts),
    /// To `UnpackLayer`.
    Layer(LayerRecord),
    /// To `Layers`.
    Layers {
        /// In the order of their ids.
        layers: Vec<LayerRecord>,
        /// Whether another page follows.
        more: bool,
    },
    /// To `Start`.
    Started(TaskStatus),
    /// To `Sockets`; the descriptors are beside the message.
    Sockets,
    /// To `RefusedCalls`: the newest ones, of many.
    RefusedCalls(Vec<RefusedCall>),
    /// To `Logs`; the descriptors are beside the message, older first.
    Logs,
    /// To `List`.
    Tasks {
        /// In the order of their ids.
        tasks: Vec<TaskStatus>,
        /// Whether another page follows.
        more: bool,
    },
    /// To `Inspect`.
    Profile(Box<Profile>),
}

/// What happens without being asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Event {
    /// A task ended. Its record stays until `Remove`.
    Exited {
        /// Which task.
        task: TaskId,
        /// The fencing epoch it was started with.
        epoch: u64,
        /// How it ended.
        exit: ExitRecord,
    },
    /// The host is shutting down. The launcher stops all tasks, and the worker must not start another.
    HostShutdown,
}

/// Why the launcher did not do it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
#[serde(deny_unknown_fields)]
pub struct Refusal {
    /// For the caller's decisions.
    pub code: RefusalCode,
    /// For people: what, why, and what to do. Names no host path.
    pub message: String,
}

impl Refusal {
    /// A refusal with its reason.
    pub fn new(code: RefusalCode, message: impl Into<String>) -> Self {
        Refusal {
            code,
            message: message.into(),
        }
    }

    /// A refusal of a request that breaks a limit or rule.
    pub fn invalid(message: impl Into<String>) -> Self {
        Refusal::new(RefusalCode::Invalid, message)
    }

    pub(crate) fn busy(message: impl Into<String>) -> Self {
        Refusal::new(RefusalCode::Busy, message)
    }
}

/// The kinds of refusal that a worker may treat differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalCode {
    /// The request breaks a limit or rule; the same request will always be refused.
    Invalid,
    /// No such task.
    UnknownTask,
    /// No such layer: unpack it first.
    UnknownLayer,
    /// A task of this id exists.
    TaskExists,
    /// The task is not in a state for this (running when it must not be, or the reverse).
    WrongState,
    /// In use, or too many at once: try again later.
    Busy,
    /// The disk is full: the same may work once there is room.
    NoSpace,
    /// This kernel or file system lacks what is needed.
    Unsupported,
    /// The layer is malformed or hostile; no retry will help.
    HostileLayer,
    /// The content is not what its digest says.
    DigestMismatch,
    /// The program cannot be executed: missing, not executable, wrong format.
    NotExecutable,
    /// Setting up the sandbox failed.
    StartFailed,
    /// Anything else; the launcher's log has the details.
    Internal,
}

/// A layer to unpack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnpackLayer {
    /// What the uncompressed archive must hash to.
    pub diff_id: DiffId,
    /// How the blob is compressed.
    pub compression: Compression,
    /// The blob's size in bytes; a descriptor of another size is refused.
    pub size: u64,
}

/// What is known of an unpacked layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LayerRecord {
    /// The digest of its uncompressed archive.
    pub diff_id: DiffId,
    /// SHA-256 (hex) over the unpacked tree: names, types, modes, owners, contents.
    pub tree_digest: String,
    /// Files, folders and links.
    pub entries: u64,
    /// Sum of the file sizes.
    pub bytes: u64,
    /// Whether the layer hides entries of those below it (whiteouts).
    pub masks: bool,
}

/// A task to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskSpec {
    /// The task's id.
    pub task: TaskId,
    /// Fencing epoch of this start; repeated in status and events.
    pub epoch: u64,
    /// Unpacked layers, base first, as in the image's configuration.
    pub layers: Vec<DiffId>,
    /// Program and arguments. A program without `/` is looked for in the `PATH` of `env`.
    pub argv: Vec<String>,
    /// The environment. `PATH`, `HOSTNAME` and `HOME` are added where they are missing.
    pub env: Vec<(String, String)>,
    /// `""` (root of the sandbox), `uid`, `uid:gid`, `name` or `name:group`; numbers are ids,
    /// names are looked up in the image.
    pub user: String,
    /// Absolute folder inside the image, or `""` for `/`.
    pub workdir: String,
    /// The task's host name.
    pub hostname: String,
    /// Writable places, besides `/tmp` (64 MiB unless named here) and `/dev/shm`.
    pub tmpfs: Vec<Tmpfs>,
    /// Places on disk.
    pub volumes: Vec<Volume>,
    /// What it has of the host's own files.
    pub host_folders: Vec<HostFolder>,
    /// Whether it is in the network of its host, in place of one of its own.
    pub host_network: bool,
    /// What it may do inside its sandbox.
    pub sandbox: Sandbox,
    /// Whether the root file system is writable. The changes may take half of the memory limit, where the node can enforce that.
    pub writable: bool,
    /// What else was said of how its program is run.
    pub options: Options,
    /// What it may use.
    pub limits: Limits,
    /// Secrets and configs; the values come over the stream beside the message.
    pub secrets: Vec<SecretFile>,
    /// The signal by which the task is asked to end, by its number; 0 for SIGTERM.
    pub stop_signal: u32,
    /// From that signal to SIGKILL when the task is stopped.
    pub stop_grace_ms: u64,
    /// Where it calls others, or others it; none: it has a loopback and nothing else.
    pub network: Option<Network>,
}

/// Where a task's programs ask for certificates of their own, if they may: a Unix socket, whose listener is handed out with [`Request::Calls`].
/// It is in no folder, since gRPC's C library names the path as the server in each request, and with a folder that is no server's name.
pub const WORKLOAD_API: &str = "/workload-api.sock";

/// What a task has besides its loopback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Network {
    /// Its own address: programs that it calls see it.
    pub address: Ipv4Addr,
    /// Where its programs ask for names. It answers from the beginning.
    pub names_at: Ipv4Addr,
    /// Names that its programs can call, with their addresses.
    pub names: Vec<(String, Ipv4Addr)>,
    /// Where somebody answers when it starts, other tasks or somebody outside.
    pub open: Vec<Destination>,
    /// Whether the task may not start without it, as where it calls others. A kernel without BPF then refuses it; otherwise the task has a
    /// loopback only, and its program sees that in place of its clients' addresses.
    pub required: bool,
    /// Whether its programs may ask at [`WORKLOAD_API`].
    pub workload_api: bool,
}

/// An address, and a port of it. 0.0.0.0 stands for all addresses, and 0 for all ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Destination {
    /// The address.
    pub address: Ipv4Addr,
    /// The port.
    pub port: u16,
}

/// Calls that the kernel refused, since nobody answers there or the task may not call there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefusedCall {
    /// Where to.
    pub place: Destination,
    /// Whether these were datagrams. Else they were TCP connections.
    pub datagrams: bool,
    /// How many.
    pub count: u64,
}

/// How a program is run, where that is said.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// Capabilities of user 0 in the sandbox [`Sandbox::Baseline`] besides the usual ones, like `NET_RAW`.
    pub capabilities_added: Vec<String>,
    /// Usual ones that it does not have; `ALL` for all of them.
    pub capabilities_dropped: Vec<String>,
    /// Whether process 1 is the launcher's: it reaps, passes signals on, and ends as the program does.
    pub init: bool,
    /// Resource limits in place of the usual ones.
    pub ulimits: Vec<Ulimit>,
    /// Settings of the task's own namespaces, like `net.core.somaxconn`, and their values.
    pub sysctls: Vec<(String, String)>,
    /// Bytes of `/dev/shm`; 0 for the usual 64 MiB.
    pub shm_bytes: u64,
}

/// A resource limit (getrlimit(2)), at most what the launcher has itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// Its name in lower case, as `nofile`.
    pub name: String,
    /// What holds.
    pub soft: u64,
    /// How far the program may raise it. The largest number is no limit.
    pub hard: u64,
}

/// What a task may do inside its sandbox. Outside of it, it is nobody in either.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sandbox {
    /// No capability, whoever its user is.
    #[default]
    Restricted,
    /// User 0 may do to the task's own files and processes what start scripts of images do: give them to another user, and
    /// become that one.
    Baseline,
}

/// A writable place in memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tmpfs {
    /// Absolute path inside the task.
    pub path: String,
    /// Its size; counts towards the memory limit as it fills.
    pub size_bytes: u64,
}

impl TaskSpec {
    /// Whether a stream comes with it: the keys of volumes with a size, in their order, and then the values of its secrets.
    pub fn has_values(&self) -> bool {
        !self.secrets.is_empty() || self.volumes.iter().any(|it| it.bytes > 0)
    }

    /// Where its tmpfs, volumes and folders of the host are mounted.
    pub(crate) fn mount_points(&self) -> impl Iterator<Item = &str> {
        let in_memory = self.tmpfs.iter().map(|it| it.path.as_str());
        let on_disk = self.volumes.iter().map(|it| it.path.as_str());
        let of_host = self.folders().map(|it| it.path.as_str());
        in_memory.chain(on_disk).chain(of_host)
    }

    /// What it has of the host that is mounted; devices are not.
    pub(crate) fn folders(&self) -> impl Iterator<Item = &HostFolder> {
        self.host_folders.iter().filter(|it| !it.is_device())
    }
}

/// A place on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// Which volume; none for a place that goes with the task.
    pub volume: Option<VolumeId>,
    /// What fits on it, if it is made; 0: as much as on its node's disk.
    pub bytes: u64,
    /// Absolute path inside the task.
    pub path: String,
    /// Whether the task may only read it.
    pub read_only: bool,
}

/// A folder, file or device of the host, which it offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostFolder {
    /// Its absolute path on the host.
    pub source: String,
    /// Absolute path inside the task.
    pub path: String,
    /// Whether the task may only read it.
    pub read_only: bool,
}

impl HostFolder {
    /// Whether it is a device, or a folder of them.
    pub(crate) fn is_device(&self) -> bool {
        self.source.starts_with("/dev/")
    }
}

/// Something that the host's administrator counts, like GPUs or licences: tasks that ask for it get no more than there is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resource {
    /// Its name.
    pub name: String,
    /// How many there are.
    pub amount: u64,
}

/// What the host offers to tasks, with all that is below it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Offer {
    /// Its absolute path.
    pub path: String,
    /// Whether they may only read it.
    pub read_only: bool,
}

/// What a task may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Memory, page cache and tmpfs included; there is no swap beside it.
    pub memory_bytes: u64,
    /// Processes and threads.
    pub pids: u32,
    /// Thousandths of a processor, if limited.
    pub cpu_millis: Option<u32>,
    /// Relative share when processors are short, 1 to 10,000; the usual is 100.
    pub cpu_weight: u32,
    /// Log kept on disk, both files together.
    pub log_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            memory_bytes: 256 << 20,
            pids: 512,
            cpu_millis: None,
            cpu_weight: 100,
            log_bytes: 10 << 20,
        }
    }
}

/// A value to place into the task as a file that nobody can change: a secret, or a config.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretFile {
    /// Its name, which is that of the file in `/run/secrets`.
    pub name: String,
    /// The length of its value in the stream.
    pub size: u32,
    /// The absolute path of the file, if it is not there.
    pub path: String,
    /// Whose it is. Unless that is said, the task's user alone may read it in `/run/secrets`, and everybody in the task elsewhere.
    pub owner: Option<FileOwner>,
}

/// Owner and rights of a file, as the task sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileOwner {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Rights, up to 0777.
    pub mode: u32,
}

/// How to end a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskSignal {
    /// SIGTERM, then SIGKILL when the task's grace period is over.
    Term,
    /// SIGKILL to all of it, now.
    Kill,
}

/// A task as the launcher knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskStatus {
    /// Which task.
    pub task: TaskId,
    /// The fencing epoch it was started with.
    pub epoch: u64,
    /// The program's process id on the host; 0 while starting.
    pub pid: u32,
    /// Milliseconds since 1970 at the start.
    pub started_at_ms: u64,
    /// Where it stands.
    pub state: TaskState,
}

impl TaskStatus {
    /// Whether the task starts or runs.
    pub fn is_alive(&self) -> bool {
        !matches!(self.state, TaskState::Exited(_))
    }
}

/// Where a task stands. Monotone: it only moves down this list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskState {
    /// Its sandbox is being built.
    Starting,
    /// Its program was executed.
    Running,
    /// It ended.
    Exited(ExitRecord),
}

/// How a task ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExitRecord {
    /// How the program ended.
    pub cause: ExitCause,
    /// Whether the kernel killed a process of it for want of memory.
    pub out_of_memory: bool,
    /// Whether the host stopped the task, as it does when it shuts down. The exit code then says nothing about the task.
    #[serde(default)]
    pub stopped_by_host: bool,
    /// Milliseconds since 1970.
    pub ended_at_ms: u64,
    /// For people; names the flag to raise when a limit was the cause.
    pub message: String,
}

/// How a task's program ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitCause {
    /// It exited by itself with this code.
    Code(i32),
    /// A signal ended it.
    Signal(i32),
    /// Its supervisor or the host ended with it; nobody saw how.
    Lost,
}

/// What the machine offers. Each feature that is absent has a line in `fallbacks`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFacts {
    /// The kernel's release.
    pub kernel: String,
    /// Landlock's version; 0 when absent.
    pub landlock_abi: u32,
    /// `v1`, `v2` or `hybrid`.
    pub cgroup: String,
    /// Controllers that limits are enforced with.
    pub controllers: Vec<String>,
    /// Whether secrets are kept from swap by tmpfs itself.
    pub tmpfs_noswap: bool,
    /// Whether tmpfs supports user xattrs, so that writable layers can be in memory.
    pub tmpfs_xattrs: bool,
    /// Total memory in bytes, the launcher's own control group considered.
    pub memory_bytes: u64,
    /// Processors in thousandths.
    pub cpu_millis: u64,
    /// What is done instead of each absent feature, for `node inspect`.
    pub fallbacks: Vec<String>,
    /// The lowest port that the worker can publish.
    pub first_port: u16,
    /// Whether volumes can have a size.
    pub volume_sizes: bool,
    /// Whether tasks can have a [`Network`].
    pub calls: bool,
    /// What tasks can be given of the host's own files.
    pub offers: Vec<Offer>,
    /// Whether tasks can be in the host's network.
    pub offers_network: bool,
    /// What its administrator counts.
    pub resources: Vec<Resource>,
    /// Why the launcher could not start a sandbox at startup, and how to fix it. While this is set, no task can start.
    pub sandbox_error: Option<String>,
}

/// The sandbox of a running task, as the kernel reports it from outside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// Lines of the program's `status` that tell privileges: `Uid`, `Gid`, `Groups`, `Cap*`,
    /// `NoNewPrivs`, `Seccomp`, `Seccomp_filters`.
    pub status: Vec<(String, String)>,
    /// The user namespace's maps: inside, outside, count.
    pub uid_map: Vec<[u32; 3]>,
    /// The same for groups.
    pub gid_map: Vec<[u32; 3]>,
    /// Namespace kind and inode number.
    pub namespaces: Vec<(String, u64)>,
    /// Mount point, file system, options; as the task sees them.
    pub mounts: Vec<(String, String, String)>,
    /// Control group file and its value.
    pub limits: Vec<(String, String)>,
    /// The layers its root is made of, base first.
    pub layers: Vec<DiffId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_with_an_unknown_field_is_refused() {
        let text = r#"{"id":1,"request":{"Sockets":{"task":"a","count":1,"path":"/"}}}"#;
        assert!(serde_json::from_str::<Envelope>(text).is_err());
    }
}
