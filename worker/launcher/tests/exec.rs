//! A program beside a task has the task's sandbox and no more, and ends when nobody listens to it.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod support;

use bulkhead_launcher::connection::Connection;
use bulkhead_launcher::message::{
    ExecEvent, ExecSpec, ExitCause, Refusal, RefusalCode, Request, Sandbox, TaskSpec, Window,
};
use rustix::event::{PollFd, PollFlags, poll};
use serde_json::Value;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use support::{Layer, Node, is_root, plain};

#[test]
fn all_of_it_holds_without_root() {
    plain::repeat(&[
        "it_sees_and_may_do_what_the_tasks_own_program_does",
        "it_ends_with_its_listener_and_leaves_the_task_alone",
        "its_terminal_has_a_size_and_hands_on_what_is_typed",
        "what_cannot_run_is_refused_with_its_reason",
    ]);
}

/// A program beside a task, as a worker has it.
struct Beside {
    life: Connection,
    ends: Vec<File>,
}

fn beside(
    node: &mut Node,
    spec: &TaskSpec,
    arguments: &[&str],
    terminal: Option<Window>,
) -> Result<Beside, Refusal> {
    let argv = ["/probe"].iter().chain(arguments);
    let program = TaskSpec {
        argv: argv.map(|it| (*it).to_owned()).collect(),
        ..spec.clone()
    };
    let (life, far) = Connection::pair().unwrap();
    let far: OwnedFd = far.into();
    let id = node.send(
        Request::Exec(Box::new(ExecSpec {
            program,
            terminal,
            copy: None,
        })),
        &[&far],
    );
    drop(far);
    node.reply(id)?;
    match next(&life) {
        (ExecEvent::Started, ends) => Ok(Beside {
            life,
            ends: ends.into_iter().map(File::from).collect(),
        }),
        (ExecEvent::Failed(refusal), _) => Err(refusal),
        (other, _) => panic!("{other:?}"),
    }
}

fn next(life: &Connection) -> (ExecEvent, Vec<OwnedFd>) {
    poll(&mut [PollFd::new(life, PollFlags::IN)], None).unwrap();
    life.receive().unwrap().expect("it says how it goes")
}

impl Beside {
    /// Reads what it writes, and hears how it ended.
    fn finish(mut self) -> (String, ExitCause) {
        let mut output = String::new();
        self.ends[1].read_to_string(&mut output).unwrap();
        match next(&self.life) {
            (ExecEvent::Ended(cause), _) => (output, cause),
            (other, _) => panic!("{other:?}"),
        }
    }
}

fn idle(node: &mut Node, name: &str, sandbox: Sandbox) -> TaskSpec {
    let mut spec = node.spec(name, vec![Layer::scratch()], &["sleep"]);
    spec.sandbox = sandbox;
    spec.writable = sandbox == Sandbox::Baseline;
    node.start_task(&spec).unwrap();
    spec
}

#[test]
fn it_sees_and_may_do_what_the_tasks_own_program_does() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    for sandbox in [Sandbox::Restricted, Sandbox::Baseline] {
        let task = idle(&mut node, &format!("idle-{sandbox:?}"), sandbox);
        for asked in ["inspect", "syscalls"] {
            let mut own = node.spec(&format!("{asked}-{sandbox:?}"), vec![Layer::scratch()], &[asked]);
            own.sandbox = sandbox;
            own.writable = task.writable;
            let (_, expected, _) = node.run(&own);
            let (found, cause) = beside(&mut node, &task, &[asked], None).unwrap().finish();
            assert_eq!(cause, ExitCause::Code(0), "{found}");
            let (mut expected, mut found): (Value, Value) = (
                serde_json::from_str(&expected).unwrap(),
                serde_json::from_str(&found).unwrap(),
            );
            match asked {
                "inspect" => {
                    // What the task's own program is, nobody beside it may even look at.
                    for seen in [&mut expected, &mut found] {
                        seen["write"].as_object_mut().unwrap().remove("/proc/1/exe");
                    }
                    for key in [
                        "status",
                        "limits",
                        "write",
                        "memory_limit",
                        "interfaces",
                        "hostname",
                        "devices",
                    ] {
                        assert_eq!(found[key], expected[key], "{key} {sandbox:?}");
                    }
                    assert_eq!(found["descriptors"].as_array().unwrap().len(), 3);
                }
                _ => assert_eq!(found, expected, "{sandbox:?}"),
            }
        }
    }
}

#[test]
fn it_is_in_the_network_of_its_task_whatever_it_asks_for() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let mut task = idle(&mut node, "apart", Sandbox::Restricted);
    task.host_network = true;
    let (seen, _) = beside(&mut node, &task, &["inspect"], None).unwrap().finish();
    let seen: Value = serde_json::from_str(&seen).unwrap();
    assert_eq!(seen["interfaces"], serde_json::json!(["lo"]));

    // Where the task has the network of its host, the abstract sockets of that stay out of reach.
    std::fs::write(node.dir.path().join("offers"), "network\n").unwrap();
    node.kill_and_restart();
    let name = format!("bulkhead-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).unwrap();
    let _listener = UnixListener::bind_addr(&address).unwrap();
    UnixStream::connect_addr(&address).unwrap();
    let mut task = node.spec("with", vec![Layer::scratch()], &["sleep"]);
    task.host_network = true;
    if node.facts().landlock_abi < support::LANDLOCK_ABI_WITH_SCOPES {
        let error = node.start_task(&task).unwrap_err();
        assert!(error.message.contains("does not offer its network"), "{error}");
        return;
    }
    node.start_task(&task).unwrap();
    for asked in [true, false] {
        task.host_network = asked;
        let (said, _) = beside(&mut node, &task, &["dial", &name], None).unwrap().finish();
        assert_eq!(said.trim(), "Operation not permitted (os error 1)");
    }
}

#[test]
fn it_ends_with_its_listener_and_leaves_the_task_alone() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let task = idle(&mut node, "kept", Sandbox::Restricted);
    let other = beside(&mut node, &task, &["sleep"], None).unwrap();
    let processes = |node: &mut Node| {
        let (seen, _) = beside(node, &task, &["inspect"], None).unwrap().finish();
        let seen: Value = serde_json::from_str(&seen).unwrap();
        seen["processes"].as_array().unwrap().len()
    };
    assert_eq!(processes(&mut node), 3);
    drop(other);
    while processes(&mut node) != 2 {}
    assert_eq!(node.tasks().len(), 1);
}

#[test]
fn its_terminal_has_a_size_and_hands_on_what_is_typed() {
    if !is_root() {
        return;
    }
    // As a script in the background does, whose programs ignore Ctrl-C.
    let mut node = Node::start_with(&["sh", "-c", "trap '' INT; exec \"$@\"", "sh"]);
    let task = idle(&mut node, "typed", Sandbox::Restricted);
    let window = Window {
        rows: 24,
        columns: 80,
    };
    let mut program = beside(&mut node, &task, &["sleep"], Some(window)).unwrap();
    assert_eq!(program.ends.len(), 1);
    let size = rustix::termios::tcgetwinsize(&program.ends[0]).unwrap();
    assert_eq!((size.ws_row, size.ws_col), (24, 80));
    program.ends[0].write_all(&[3]).unwrap(); // Ctrl-C, which only a controlling terminal turns into a signal
    assert!(matches!(
        next(&program.life),
        (ExecEvent::Ended(ExitCause::Signal(2)), _)
    ));
}

#[test]
fn what_cannot_run_is_refused_with_its_reason() {
    if !is_root() {
        return;
    }
    let mut node = Node::start();
    let task = idle(&mut node, "refuses", Sandbox::Restricted);
    let mut refused = |change: &dyn Fn(&mut TaskSpec), code: RefusalCode| {
        let mut spec = task.clone();
        change(&mut spec);
        let Err(refusal) = beside(&mut node, &spec, &["inspect"], None) else {
            panic!("it ran: {code:?}")
        };
        assert_eq!(refusal.code, code, "{refusal}");
    };
    refused(&|spec| spec.user = "nobody-here".into(), RefusalCode::Invalid);
    refused(
        &|spec| spec.workdir = "/proc/self/fd/3".into(),
        RefusalCode::Invalid,
    );
    refused(
        &|spec| spec.task = "unknown".to_owned().try_into().unwrap(),
        RefusalCode::UnknownTask,
    );
    node.signal(&task.task, bulkhead_launcher::message::TaskSignal::Kill)
        .unwrap();
    node.wait_exit(&task.task);
    let Err(refusal) = beside(&mut node, &task, &["inspect"], None) else {
        panic!("it ran in a task that has ended")
    };
    assert_eq!(refusal.code, RefusalCode::WrongState);
}
