//! The queue of jobs that unpack, verify and remove layers and volumes, and of the requests that wait for them.
//!
//! Each job is a confined process; nothing else touches files that images brought or tasks wrote. A layer or volume has one job at a time, and a
//! few jobs run side by side.

use crate::clock;
use crate::connection::Connection;
use crate::message::{DiffId, Refusal, RefusalCode};
use crate::program::Asker;
use crate::sandbox::process::Process;
use crate::unpack::{Job, Outcome};
use rustix::process::Signal;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

/// Jobs of a kind at once: decompression fills a processor each, removals are bound by the disk, and the node has tasks to run.
const AT_ONCE: usize = 2;
/// Layers waiting; a worker asks for the layers of a few images at a time.
const MAX_WAITING: usize = 512;
/// After this a job is stuck: the limits on bytes and processor time end it far earlier. What it removed stays removed.
const TIMEOUT: Duration = Duration::from_secs(900);
/// After this a job is tried again that could not begin.
const AGAIN: Duration = Duration::from_secs(1);

/// What is worked on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Subject {
    Layer(DiffId),
    /// By the name of its folder.
    Volume(String),
}

impl Subject {
    fn is_layer(&self) -> bool {
        matches!(self, Subject::Layer(_))
    }
}

/// A job that is asked for.
#[derive(Debug)]
pub(crate) struct Work {
    pub subject: Subject,
    pub job: Job,
    /// What is unpacked.
    pub blob: Option<OwnedFd>,
    pub askers: Vec<Asker>,
}

#[derive(Debug)]
struct Running {
    work: Work,
    channel: Connection,
    process: Process,
    deadline: Duration,
}

/// All jobs of this launcher.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    waiting: VecDeque<Work>,
    running: Vec<Running>,
}

impl Jobs {
    /// Asks for a job. Who asks for one that is there already hears of its end, too.
    pub(crate) fn ask(&mut self, work: Work) -> Result<(), Refusal> {
        let running = self.running.iter_mut().map(|it| &mut it.work);
        let mut all = running.chain(&mut self.waiting);
        if let Some(same) = all.find(|it| it.subject == work.subject && it.job == work.job) {
            same.askers.extend(work.askers);
            return Ok(());
        }
        // What is to go, goes: a task's own volumes are removed when it ends, and nobody would ask again.
        let layers = self.waiting.iter().filter(|it| it.subject.is_layer());
        if layers.count() >= MAX_WAITING && work.job != Job::Remove {
            return Err(Refusal::busy("too many layers at once, try again"));
        }
        self.waiting.push_back(work);
        Ok(())
    }

    /// Whether something is done, or will be.
    pub(crate) fn are_on(&self, subject: &Subject) -> bool {
        let mut waiting = self.waiting.iter();
        self.is_busy(subject) || waiting.any(|it| it.subject == *subject)
    }

    fn is_busy(&self, subject: &Subject) -> bool {
        self.running.iter().any(|it| it.work.subject == *subject)
    }

    /// What to wait for: each process's answer.
    pub(crate) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.running.iter().map(|it| it.channel.as_fd())
    }

    /// When to look again at the latest.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let is_held_up = !self.waiting.is_empty() && self.running.is_empty();
        let again = is_held_up.then(|| clock::monotonic() + AGAIN);
        self.running.iter().map(|it| it.deadline).chain(again).min()
    }

    /// These could not begin, and are tried again.
    pub(crate) fn postpone(&mut self, works: Vec<Work>) {
        self.waiting.extend(works);
    }

    /// A job that ended, and what came of it.
    pub(crate) fn next_ended(&mut self) -> Option<(Work, Outcome)> {
        let now = clock::monotonic();
        for (number, running) in self.running.iter().enumerate() {
            let outcome = match running.channel.receive() {
                Ok(Some((outcome, _))) => outcome,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && now < running.deadline => continue,
                _ => {
                    running.process.signal(Signal::KILL);
                    let over = "the unpacker stopped: the layer is over its limits";
                    Err(match running.work.subject {
                        Subject::Layer(_) => Refusal::new(RefusalCode::HostileLayer, over),
                        Subject::Volume(_) => Refusal::busy("it takes too long to remove the volume"),
                    })
                }
            };
            return Some((self.running.swap_remove(number).work, outcome));
        }
        None
    }

    /// A job that may begin.
    pub(crate) fn next_due(&mut self) -> Option<Work> {
        let is_due = |work: &Work| {
            let is_alike = |it: &&Running| it.work.subject.is_layer() == work.subject.is_layer();
            self.running.iter().filter(is_alike).count() < AT_ONCE && !self.is_busy(&work.subject)
        };
        let number = self.waiting.iter().position(is_due)?;
        self.waiting.remove(number)
    }

    /// It began.
    pub(crate) fn begun(&mut self, work: Work, (channel, process): (Connection, Process)) {
        self.running.push(Running {
            work,
            channel,
            process,
            deadline: clock::monotonic() + TIMEOUT,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn removal(name: &str) -> Work {
        Work {
            subject: Subject::Volume(name.to_owned()),
            job: Job::Remove,
            blob: None,
            askers: Vec::new(),
        }
    }

    #[test]
    fn a_job_that_cannot_begin_lets_the_next_one_go_first() {
        let mut jobs = Jobs::default();
        for name in ["stuck", "next"] {
            jobs.ask(removal(name)).expect("the queue has room");
        }
        let stuck = jobs.next_due().expect("two jobs wait");
        jobs.postpone(vec![stuck]);
        for name in ["next", "stuck"] {
            let due = jobs.next_due().expect("a job waits");
            assert_eq!(due.subject, Subject::Volume(name.to_owned()));
        }
    }
}
