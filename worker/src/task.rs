//! The observed state of one task, which only moves forward, and the events that move it.
//!
//! Only the worker that owns a task writes this state; the desired state is the managers'. [`crate::agent::plan`] compares the two. The status
//! is stored across a restart in the form in which it is reported.

use bulkhead_launcher::message::{ExitCause, ExitRecord};
pub(crate) use bulkhead_proto::wire::{TaskState as State, TaskStatus as Observed};

/// Something that happened to a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Work on its image began.
    Preparing,
    /// The launcher is about to be asked. From here on it may have run, so this id is never started again.
    Starting,
    /// The launcher reports it running.
    Running {
        /// Its process on the host.
        pid: u32,
    },
    /// The launcher reports its end.
    Exited {
        /// How.
        exit: ExitRecord,
        /// Whether a stop had been asked, so that any exit code is the expected one.
        asked: bool,
    },
    /// It was ended because its health check failed too often.
    Unhealthy {
        /// What failed, and how.
        reason: String,
    },
    /// It cannot be started here.
    Refused {
        /// What, why, and what to do.
        reason: String,
    },
    /// It is no longer wanted and never ran.
    Unwanted,
    /// It was running and the launcher no longer knows it.
    Vanished,
}

/// A task that was just given to this node.
pub(crate) fn assigned(now_ms: i64) -> Observed {
    Observed {
        state: State::Assigned.into(),
        at: now_ms,
        ..Observed::default()
    }
}

/// The state after `event`; `None` when the event is late or tells nothing new. An ended task changes no more.
pub(crate) fn next(state: State, event: &Event) -> Option<State> {
    let after = match event {
        Event::Preparing => State::Preparing,
        Event::Starting => State::Starting,
        Event::Running { .. } => State::Running,
        Event::Exited { exit, asked } => outcome(exit, *asked),
        Event::Refused { .. } => State::Rejected,
        Event::Unwanted => State::Shutdown,
        Event::Unhealthy { .. } | Event::Vanished => State::Failed,
    };
    (state < State::Complete && after > state).then_some(after)
}

/// What an exit means. A task that was asked to stop is never *failed*: most programs end by the signal, and a
/// restart policy would otherwise bring back what an operator has just stopped. A task that its host stopped is not *complete* either,
/// whatever its exit code: the managers replace it.
fn outcome(exit: &ExitRecord, asked: bool) -> State {
    match exit.cause {
        _ if asked || exit.stopped_by_host => State::Shutdown,
        ExitCause::Code(0) if !exit.out_of_memory => State::Complete,
        ExitCause::Code(_) | ExitCause::Signal(_) | ExitCause::Lost => State::Failed,
    }
}

/// What is known after `event`; `None` when it changes nothing.
pub(crate) fn after(before: &Observed, event: &Event, now_ms: i64) -> Option<Observed> {
    let state = next(before.state(), event)?;
    let mut seen = Observed {
        state: state.into(),
        at: now_ms.max(before.at), // a clock set back must not reorder what was seen
        message: String::new(),
        ..before.clone()
    };
    match event {
        Event::Preparing | Event::Starting => {}
        Event::Running { pid } => seen.pid = *pid,
        Event::Exited { exit, .. } => exited(&mut seen, exit),
        Event::Refused { reason } | Event::Unhealthy { reason } => seen.message.clone_from(reason),
        Event::Unwanted => seen.message = "stopped before it ran".into(),
        Event::Vanished => {
            seen.message =
                "its supervisor is gone: the host was restarted, or the task was ended from outside".into();
        }
    }
    Some(seen)
}

fn exited(seen: &mut Observed, exit: &ExitRecord) {
    seen.at = i64::try_from(exit.ended_at_ms).unwrap_or(seen.at);
    seen.out_of_memory = exit.out_of_memory;
    let text = match exit.cause {
        ExitCause::Code(code) => {
            seen.exit_code = Some(code);
            format!("exited with code {code}")
        }
        ExitCause::Signal(signal) => {
            seen.signal = Some(signal);
            format!("ended by signal {signal}")
        }
        ExitCause::Lost => "ended while nobody watched".into(),
    };
    seen.message = match exit.message.as_str() {
        "" => text,
        said => said.into(),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn exit(cause: ExitCause, out_of_memory: bool) -> ExitRecord {
        ExitRecord {
            cause,
            out_of_memory,
            stopped_by_host: false,
            ended_at_ms: 7,
            message: String::new(),
        }
    }

    #[test]
    fn an_exit_means() {
        let cases = [
            (ExitCause::Code(0), false, false, State::Complete),
            (ExitCause::Code(0), true, false, State::Failed),
            (ExitCause::Code(1), false, false, State::Failed),
            (ExitCause::Signal(9), true, false, State::Failed),
            (ExitCause::Signal(15), false, true, State::Shutdown),
            (ExitCause::Code(143), false, true, State::Shutdown),
            (ExitCause::Lost, false, false, State::Failed),
        ];
        for (cause, out_of_memory, asked, expected) in cases {
            let event = Event::Exited {
                exit: exit(cause.clone(), out_of_memory),
                asked,
            };
            assert_eq!(
                next(State::Running, &event),
                Some(expected),
                "{cause:?} asked={asked}"
            );
        }
    }

    #[test]
    fn task_stopped_by_the_host_is_shut_down_whatever_its_exit_code() {
        for cause in [ExitCause::Code(0), ExitCause::Code(1), ExitCause::Signal(9)] {
            let exit = ExitRecord {
                stopped_by_host: true,
                ..exit(cause, false)
            };
            assert_eq!(outcome(&exit, false), State::Shutdown, "{exit:?}");
        }
    }

    #[test]
    fn the_end_keeps_how_it_came() {
        let running = after(&assigned(1), &Event::Running { pid: 42 }, 2).expect("runs");
        let event = Event::Exited {
            exit: exit(ExitCause::Signal(9), true),
            asked: false,
        };
        let ended = after(&running, &event, 9).expect("ends");
        assert_eq!(
            (ended.signal, ended.out_of_memory, ended.pid, ended.at),
            (Some(9), true, 42, 7)
        );
        assert_eq!(ended.message, "ended by signal 9");
        assert_eq!(after(&ended, &Event::Vanished, 10), None, "an end is final");
    }

    fn any_event() -> impl Strategy<Value = Event> {
        prop_oneof![
            Just(Event::Preparing),
            Just(Event::Starting),
            Just(Event::Running { pid: 1 }),
            (-2..3i32, any::<bool>()).prop_map(|(code, asked)| Event::Exited {
                exit: exit(ExitCause::Code(code), false),
                asked
            }),
            Just(Event::Refused { reason: "no".into() }),
            Just(Event::Unwanted),
            Just(Event::Vanished),
        ]
    }

    proptest! {
        #[test]
        fn a_state_only_rises_and_an_end_stays(events in proptest::collection::vec(any_event(), 0..12)) {
            let mut seen = assigned(0);
            for event in events {
                if let Some(next) = after(&seen, &event, 5) {
                    prop_assert!(seen.state() < State::Complete);
                    prop_assert!(next.state > seen.state);
                    seen = next;
                }
            }
        }
    }
}
