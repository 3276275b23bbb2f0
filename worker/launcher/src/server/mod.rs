//! The launcher's one loop: requests from worker and proxy, news from supervisors and unpackers.
//!
//! Single-threaded, and nothing in it waits: starting a task hands its assignment to a new supervisor and
//! goes on; the answer comes when the supervisor tells.

use crate::clock;
use crate::connection::Connection;
use crate::id_range::{IMAGE_RANGE, IdRange, IdRanges};
use crate::jobs::{Jobs, Subject, Work};
use crate::layers::Layers;
use crate::message::{
    DiffId, Event, ExecSpec, ExitCause, ExitRecord, FromLauncher, LIST_PAGE, NodeFacts, Refusal, RefusalCode,
    Reply, Request, TaskId, TaskSpec, TaskState, TaskStatus, UnpackLayer, VolumeId,
};
use crate::program::{Asker, Child, Program};
use crate::role::Roles;
use crate::sandbox::Step;
use crate::sandbox::cgroup::Groups;
use crate::spec;
use crate::supervisor::protocol::{Assignment, FromSupervisor};
use crate::tasks::{ProcessId, TaskFolders, TaskRecord};
use crate::unpack::{Job, Outcome};
use crate::volumes::{self, Volumes};
use anyhow::Context;
use nix::sys::signalfd::SignalFd;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::FileType;
use rustix::process::Signal;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// Tasks on one node: what the id ranges and the worker's lists hold.
const MAX_TASKS: usize = 2_000;
/// Requests of one program that are handled before others have their turn, and questions to one supervisor without an answer.
const TURN: usize = 64;
/// How often to look whether a killed group is empty: the kernel does not tell on version 1.
const CLEANUP_EVERY: Duration = Duration::from_millis(20);

mod handover;
mod shutdown;
mod starts;
mod supervised;
mod work;

pub(crate) use handover::HandoverDeadlines;
use shutdown::Phase;
use starts::WaitingStart;

/// What a request comes to; `None` when the answer comes later or was sent.
type Later = Result<Option<Reply>, Refusal>;

/// A task as the launcher handles it.
#[derive(Debug)]
pub(crate) struct Task {
    record: TaskRecord,
    state: TaskState,
    control: Option<Connection>,
    /// Who waits for its supervisor's answers, in their order. The first is to the start.
    askers: VecDeque<Asker>,
    /// Who hears what once nothing is left of it. While that is somebody, it goes.
    leaving: Vec<(Asker, Result<Reply, Refusal>)>,
    /// Whether the launcher has sent SIGTERM to the supervisor.
    sigterm_sent: bool,
}

impl Task {
    pub(crate) fn new(record: TaskRecord, state: TaskState, control: Option<Connection>) -> Task {
        Task {
            record,
            state,
            control,
            askers: VecDeque::new(),
            leaving: Vec::new(),
            sigterm_sent: false,
        }
    }

    pub(crate) fn lives(&self) -> bool {
        !matches!(self.state, TaskState::Exited(_))
    }

    fn status(&self) -> TaskStatus {
        TaskStatus {
            task: self.record.task.clone(),
            epoch: self.record.epoch,
            pid: self.record.process.map_or(0, |it| it.pid),
            started_at_ms: self.record.started_at_ms,
            state: self.state.clone(),
        }
    }
}

/// The launcher's state; [`crate::reconcile`] fills in the tasks that there are.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) roles: Roles,
    /// The launcher's state folder.
    pub(crate) state: OwnedFd,
    pub(crate) folders: TaskFolders,
    pub(crate) layers: Layers,
    pub(crate) volumes: Volumes,
    pub(crate) cgroups: Groups,
    /// The cgroups that supervisors move to. Empty if they stay in the cgroups of the launcher.
    pub(crate) supervisor_cgroups: Vec<PathBuf>,
    /// None where all tasks have the one that is the launcher's.
    pub(crate) ids: Option<IdRanges>,
    pub(crate) boot_id: String,
    pub(crate) facts: NodeFacts,
    pub(crate) tasks: BTreeMap<TaskId, Task>,
    pub(crate) jobs: Jobs,
    pub(crate) waiting: Vec<WaitingStart>,
    /// In the order of [`Program::ALL`].
    pub(crate) children: [Child; 3],
    pub(crate) handover: HandoverDeadlines,
    /// Whether the worker has reported the host's shutdown to the managers.
    pub(crate) shutdown_reported: bool,
}

impl Server {
    /// Serves until a signal asks it to end, and the worker has ended or had its time for that.
    pub(crate) fn run(&mut self, signals: &SignalFd) -> anyhow::Result<()> {
        let mut phase = Phase::Serving;
        loop {
            if phase == Phase::Serving {
                for program in Program::ALL {
                    let is_wanted = self.wants(program);
                    self.children[program as usize].look_after(is_wanted, &self.roles)?;
                }
            }
            self.turn();
            phase = self.advance(phase);
            if phase == Phase::Done {
                self.children.iter_mut().for_each(Child::release);
                return Ok(());
            }
            self.wait(signals, phase).context("could not wait")?;
            while let Some(signal) = signals.read_signal()? {
                phase = self.handle_signal(phase, signal.ssi_signo.cast_signed());
            }
            while let Ok(WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, _, _)) =
                waitpid(None, Some(WaitPidFlag::WNOHANG))
            {
                let pid = pid.as_raw().cast_unsigned();
                self.children.iter_mut().for_each(|child| child.ended(pid));
            }
            self.children.iter_mut().try_for_each(Child::check_adopted)?;
        }
    }

    fn child(&mut self, program: Program) -> &mut Child {
        &mut self.children[program as usize]
    }

    /// Whether the program has to run: the proxy once the worker asks for it.
    fn wants(&self, program: Program) -> bool {
        match program {
            Program::Worker => true,
            Program::Proxy => self.children[Program::Worker as usize].meeting.is_some(),
            Program::PreviousProxy => false,
        }
    }

    /// Waits for a signal, a message or the next deadline.
    fn wait(&self, signals: &SignalFd, phase: Phase) -> io::Result<bool> {
        let cleaning = self.tasks.values().any(|task| !task.leaving.is_empty());
        let cleanup = cleaning.then(|| clock::monotonic() + CLEANUP_EVERY);
        let wanted = self.children.iter().filter(|it| self.wants(it.program));
        let start_or_stop = match phase {
            Phase::Serving => wanted.filter_map(Child::due_at).min(),
            Phase::StoppingTasks | Phase::Done => None,
            Phase::Reporting { deadline } | Phase::StoppingWorker { deadline } => Some(deadline),
        };
        let deadlines = [
            cleanup,
            self.jobs.deadline(),
            start_or_stop,
            self.handover.earliest(),
        ];
        let controls = self.tasks.values().filter_map(|task| task.control.as_ref());
        let others = controls.map(AsFd::as_fd).chain(self.jobs.descriptors());
        let mut sources = vec![PollFd::new(signals, PollFlags::IN)];
        sources.extend(self.children.iter().filter_map(Child::source));
        sources.extend(others.map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN)));
        clock::wait(&mut sources, deadlines.into_iter().flatten().min())
    }

    /// Does whatever can be done without waiting.
    fn turn(&mut self) {
        for program in Program::ALL {
            self.hear(program);
        }
        self.advance_handover();
        self.hear_supervisors();
        self.do_jobs();
        self.start_waiting();
        self.clean_up();
        self.children.iter_mut().for_each(Child::flush);
    }

    fn hear(&mut self, program: Program) {
        for _ in 0..TURN {
            let Some((asker, request, descriptors)) = self.child(program).receive() else {
                return;
            };
            if let Some(result) = self.handle(asker, request, descriptors).transpose() {
                self.answer(asker, result, Vec::new());
            }
        }
    }

    fn handle(&mut self, asker: Asker, request: Request, descriptors: Vec<OwnedFd>) -> Later {
        if !may_ask(asker.program, &request) {
            return Err(Refusal::invalid("only the worker may make this request"));
        }
        match request {
            Request::Probe => {
                // The worker sends this request first, after it has opened its local socket.
                crate::systemd::notify_ready();
                Ok(Some(Reply::Node(self.facts.clone())))
            }
            Request::UnpackLayer(layer) => self.unpack_layer(asker, layer, descriptors.into_iter().next()),
            Request::RemoveLayer { diff_id } => self.remove_layer(asker, diff_id),
            Request::RemoveVolume { volume } => self.remove_volume(asker, &volume),
            Request::Layers { after } => {
                let (layers, more) = page(self.layers.after(after.as_ref()).cloned());
                Ok(Some(Reply::Layers { layers, more }))
            }
            Request::Start(spec) => self.ask_start(asker, *spec, descriptors.into_iter().next()),
            Request::Exec(spec) => self.exec(*spec, descriptors),
            Request::CopyVolume { volume, bytes, copy } => {
                self.copy_volume(&volume, bytes, copy, descriptors)
            }
            Request::Signal { ref task, .. }
            | Request::Sockets { ref task, .. }
            | Request::Calls { ref task }
            | Request::Reach { ref task, .. }
            | Request::RefusedCalls { ref task } => self.ask(asker, task, &request),
            Request::Meet => {
                if asker.program == Program::Worker {
                    self.begin_handover();
                }
                self.child(asker.program).meeting = Some(asker);
                self.introduce();
                Ok(None)
            }
            Request::Predecessor => {
                self.request_predecessor(asker);
                Ok(None)
            }
            Request::Successor => {
                self.request_successor(asker);
                Ok(None)
            }
            Request::EndProxy => {
                for program in [Program::Proxy, Program::PreviousProxy] {
                    self.child(program).disconnect();
                    self.child(program).signal(Signal::KILL);
                }
                Ok(Some(Reply::Done))
            }
            Request::ShutdownReported => {
                self.shutdown_reported = true;
                Ok(Some(Reply::Done))
            }
            Request::Logs { task } => {
                let files = self.logs(&task)?;
                self.answer(asker, Ok(Reply::Logs), files);
                Ok(None)
            }
            Request::List { after } => {
                let rest = self.tasks.iter().filter(|(id, _)| Some(*id) > after.as_ref());
                let (tasks, more) = page(rest.map(|(_, task)| task.status()));
                Ok(Some(Reply::Tasks { tasks, more }))
            }
            Request::Inspect { task } => self.inspect(&task),
            Request::Remove { task } => self.remove(asker, &task),
        }
    }

    /// Gives worker and proxy a socket to each other, once both want it.
    fn introduce(&mut self) {
        let [Some(worker), Some(proxy), _] = self.children.each_ref().map(|it| it.meeting) else {
            return;
        };
        let (near, far) = UnixStream::pair().ok().unzip();
        for (asker, end) in [(worker, near), (proxy, far)] {
            self.child(asker.program).meeting = None;
            let refusal = || Refusal::busy("no socket could be made, try again");
            let result = end.as_ref().map(|_| Reply::Sockets).ok_or_else(refusal);
            self.answer(asker, result, end.into_iter().map(Into::into).collect());
        }
    }

    fn answer(&mut self, asker: Asker, result: Result<Reply, Refusal>, descriptors: Vec<OwnedFd>) {
        let child = self.child(asker.program);
        let id = asker.request;
        if child.runs == asker.run {
            child.tell(FromLauncher::Reply { id, result }, descriptors);
        }
    }
}

/// The proxy takes the calls of tasks, and brings calls into them. Who starts the tasks may do as much, and all else.
fn may_ask(program: Program, request: &Request) -> bool {
    let carries = matches!(
        request,
        Request::Calls { .. }
            | Request::Reach { .. }
            | Request::RefusedCalls { .. }
            | Request::Sockets { .. }
            | Request::Meet
            | Request::Predecessor
            | Request::Successor
    );
    match program {
        Program::Worker => true,
        Program::Proxy => carries,
        // It must not overwrite the destinations that its successor has set.
        Program::PreviousProxy => carries && !matches!(request, Request::Reach { .. }),
    }
}

/// An end that nobody saw.
pub(crate) fn lost(message: &str) -> ExitRecord {
    ExitRecord {
        cause: ExitCause::Lost,
        out_of_memory: false,
        stopped_by_host: false,
        ended_at_ms: clock::wall_ms(),
        message: message.to_owned(),
    }
}

fn unknown_task(id: &TaskId) -> Refusal {
    Refusal::new(RefusalCode::UnknownTask, format!("there is no task {id}"))
}

fn not_running(id: &TaskId) -> Refusal {
    Refusal::new(RefusalCode::WrongState, format!("task {id} does not run"))
}

/// One page of a list, and whether there is more.
fn page<T>(rest: impl Iterator<Item = T>) -> (Vec<T>, bool) {
    let mut page: Vec<T> = rest.take(LIST_PAGE + 1).collect();
    let more = page.len() > LIST_PAGE;
    page.truncate(LIST_PAGE);
    (page, more)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_gets_sockets_of_tasks_and_nothing_else() {
        let task = TaskId::try_from("a".to_owned()).expect("an id");
        let diff_id = DiffId::try_from(format!("sha256:{}", "0".repeat(64))).expect("a digest");
        let sockets = Request::Sockets {
            task: task.clone(),
            count: 1,
            datagrams: false,
        };
        for (request, may) in [
            (sockets, true),
            (Request::Calls { task: task.clone() }, true),
            (Request::RefusedCalls { task: task.clone() }, true),
            (Request::Meet, true),
            (Request::Logs { task: task.clone() }, false),
            (Request::Remove { task }, false),
            (Request::List { after: None }, false),
            (Request::RemoveLayer { diff_id }, false),
            (Request::Probe, false),
            (Request::EndProxy, false),
            (Request::ShutdownReported, false),
        ] {
            assert_eq!(may_ask(Program::Proxy, &request), may, "{request:?}");
            assert_eq!(may_ask(Program::PreviousProxy, &request), may, "{request:?}");
            assert!(may_ask(Program::Worker, &request), "{request:?}");
        }
    }
}
