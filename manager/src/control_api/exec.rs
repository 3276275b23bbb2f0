//! Runs an operator's command beside a task, or copies the files of a volume. The audit log records who runs what, and where, before it runs.

use std::time::Duration;

use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_input::Message;
use bulkhead_proto::wire::peer_client::PeerClient;
use bulkhead_proto::wire::{
    AuditAction, DesiredState, ExecCommand, ExecInput, ExecStart, Node, Service, Task, TaskState, Volume,
};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use futures::stream::iter;
use futures::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::Control;
use super::check;
use super::object::{Stored as _, find, id_text, node_name};
use super::volumes;
use crate::dispatcher::execs::{Outputs, Target, holding, out_of_reach, until_left};
use crate::view;

/// Whoever calls says at once what to run.
const FIRST: Duration = Duration::from_secs(5);
/// Characters of a program's name in the audit log.
const NAME_CHARS: usize = 120;

/// The first message of such a call: what to run, and where.
pub(crate) async fn start(input: &mut Streaming<ExecInput>) -> Result<(ExecStart, ExecCommand), Status> {
    let unsaid = || check::invalid("start", "the first message must say what to run");
    let Ok(Ok(Some(first))) = timeout(FIRST, input.message()).await else {
        return Err(unsaid());
    };
    let Some(Message::Start(mut start)) = first.message else {
        return Err(unsaid());
    };
    let command = start.command.take().ok_or_else(unsaid)?;
    if command.copy.is_none() && command.command.first().is_none_or(String::is_empty) {
        return Err(check::invalid("command", "name the program to run"));
    }
    if command.encoded_len() > limits::EXEC_COMMAND_BYTES {
        let most = limits::EXEC_COMMAND_BYTES >> 10;
        return Err(check::over("command", &format!("it is over {most} KiB")));
    }
    let named = |entry: &String| entry.find('=').is_some_and(|at| at > 0);
    if !command.environment.iter().all(named) {
        return Err(check::invalid("environment", "write NAME=value"));
    }
    Ok((start, command))
}

/// What is meant, as it is now.
pub(crate) fn target<'a>(
    state: &'a State,
    meant: &ExecStart,
    command: &ExecCommand,
) -> Result<Target<'a>, Status> {
    let name = &meant.volume;
    if name.is_empty() {
        return task(state, &meant.task).map(Target::Task);
    }
    let volume = find::<Volume>(state, name)?;
    if volume.node_id.is_empty() {
        let why = format!("volume {name} is on no node yet, and has no content");
        return Err(Code::NotRunning.refuse(
            why,
            "remove it, and make it again with --node; or start a service that names it",
        ));
    }
    if volume.removing {
        return Err(Code::NotRunning.refuse(
            format!("volume {name} is being removed"),
            "a new one can have its name once it is gone",
        ));
    }
    let copy = command.copy.as_ref();
    let fills = copy.is_some_and(|it| !matches!(it.way, Some(Way::Out(_))));
    if let (Some(task), true) = (volumes::live(state, volume).next(), fills) {
        let service = view::newest_of(state, task).map(|spec| &*spec.name);
        let why = format!("a task of {} uses volume {name}", service.unwrap_or_default());
        return Err(Code::InUse.refuse(why, "stop it first: `bulkhead service scale NAME=0`"));
    }
    Ok(Target::Volume(volume))
}

/// The task that is meant, which runs: by its id, as `NAME.SLOT`, or the first one of a service.
fn task<'a>(state: &'a State, meant: &str) -> Result<&'a Task, Status> {
    let slot = meant
        .rsplit_once('.')
        .and_then(|(service, slot)| Some((service, slot.parse::<u32>().ok()?)));
    let (service, slot) = slot.map_or((meant, None), |(service, slot)| (service, Some(slot)));
    let service = match find::<Service>(state, service) {
        Ok(service) => service,
        // Only what cannot be a service's name is left.
        Err(unknown) => {
            let task = find::<Task>(state, meant).map_err(|_| unknown)?;
            return if runs(task) { Ok(task) } else { Err(stands(meant)) };
        }
    };
    let tasks = state.users_of::<Task>(service);
    let running = tasks.filter(|it| runs(it) && slot.is_none_or(|slot| it.slot == slot));
    running.min_by_key(|it| it.slot).ok_or_else(|| stands(meant))
}

/// Also one whose health check has not passed: that is what people look into. One that has no process yet is not there to be asked.
fn runs(task: &Task) -> bool {
    let state = task.state();
    let begun = task.status.as_ref().is_some_and(|status| status.pid != 0);
    task.desired() <= DesiredState::Running
        && (state == TaskState::Running || state == TaskState::Starting && begun)
}

fn stands(meant: &str) -> Status {
    Code::NotRunning.refuse(
        format!("no task of '{meant}' runs now"),
        "`bulkhead task ls --all` shows each task's state, and why one waits",
    )
}

/// The record of it: the program, not its arguments, where people put passwords.
fn note(state: &State, target: Target<'_>, command: &ExecCommand) -> String {
    let way = command.copy.as_ref().and_then(|it| it.way.as_ref());
    let what = match way {
        None => command.command.first().cloned().unwrap_or_default(),
        Some(Way::Out(path)) => format!("reading {path}"),
        Some(Way::In(path)) => format!("writing {path}"),
        Some(Way::All(_)) => "writing everything".to_owned(),
    };
    let place = match target {
        Target::Task(task) => {
            let service = view::newest_of(state, task).map(|spec| &*spec.name);
            format!("task {}.{}", service.unwrap_or_default(), task.slot)
        }
        Target::Volume(volume) => format!("volume {}", volume.name),
    };
    let node = node_name(state, target.node_id());
    format!("{what:.NAME_CHARS$} in {place} on node {node}")
}

/// Who has the session of a worker.
enum Serving {
    Here,
    There(PeerClient<Channel>),
}

impl Control {
    /// Has a worker run what an operator asks for, through whichever manager has that worker's session.
    pub(super) async fn run_beside(
        &self,
        actor: &str,
        mut input: Streaming<ExecInput>,
    ) -> Result<Outputs, Status> {
        let (meant, command) = start(&mut input).await?;
        let state = self.state();
        let target = target(&state, &meant, &command)?;
        let serving = || self.serving(&state, target).ok_or_else(out_of_reach);
        serving()?; // what cannot run is not put on record
        self.record(actor, AuditAction::Exec, note(&state, target, &command))
            .await?;
        let Serving::There(mut manager) = serving()? else {
            let opener = (&state, &self.context.key_ring);
            return self.context.sessions.exec(opener, target, command, input).await;
        };
        let mut start = ExecStart {
            command: Some(command),
            ..Default::default()
        };
        match target {
            Target::Task(task) => start.task = id_text(&task.id),
            Target::Volume(volume) => start.volume = id_text(&volume.id),
        }
        let message = Some(Message::Start(start));
        let (input, heard) = until_left(input);
        let all = iter([ExecInput { message }]).chain(input).boxed();
        let answer = manager.relay_exec(all).boxed().await?;
        Ok(holding(answer.into_inner(), heard))
    }

    fn serving(&self, state: &State, target: Target<'_>) -> Option<Serving> {
        let node = state.by_id::<Node>(target.node_id())?;
        if self.context.sessions.has(node.id().try_into().ok()?) {
            return Some(Serving::Here);
        }
        let member = node.session.as_ref()?.member_id;
        let other = Some(member).filter(|it| *it != self.context.replica.member())?;
        self.peers.client(other).map(Serving::There)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{CopyFiles, Role, TaskStatus};

    use super::super::testing::{image, node, refused, service, state, task, volume};
    use super::*;

    fn world() -> State {
        let running = |id: u8, slot: u32, observed: TaskState| {
            task(id, 9, |task| {
                task.slot = slot;
                task.status = Some(TaskStatus {
                    state: observed.into(),
                    ..Default::default()
                });
            })
        };
        state([
            image(1, "web:1"),
            service(9, "shop", 3, |spec| spec.image_id = vec![1; 16]),
            running(20, 1, TaskState::Failed),
            running(21, 2, TaskState::Running),
            running(22, 3, TaskState::Running),
        ])
    }

    #[test]
    fn a_task_is_meant_by_its_service_its_slot_or_its_id() {
        let state = world();
        let id = id_text(&[22; 16]);
        for (meant, expected) in [
            ("shop", 21),
            ("shop.2", 21),
            ("shop.3", 22),
            (&id, 22),
            (&id[..12], 22),
        ] {
            assert_eq!(
                super::task(&state, meant).expect(meant).id,
                [expected; 16],
                "{meant}"
            );
        }
        for (meant, code) in [
            ("shop.1", Code::NotRunning),
            (&id_text(&[20; 16]), Code::NotRunning),
            ("shop.9", Code::NotRunning),
            ("nope", Code::NotFound),
            ("nope.1", Code::NotFound),
            ("", Code::Invalid),
        ] {
            refused(&super::task(&state, meant).expect_err(meant), code, "", "");
        }
    }

    #[test]
    fn a_volume_is_filled_only_while_no_task_has_it() {
        let state = state([
            node(4, "here", Role::Worker),
            image(1, "web:1"),
            service(9, "shop", 1, |spec| spec.image_id = vec![1; 16]),
            volume(20, "free", 4),
            volume(21, "soon", 4),
            // It is on its way, and may run before the copy ends.
            task(30, 9, |task| {
                task.node_id = vec![4; 16];
                task.volumes = vec![vec![21; 16]];
            }),
        ]);
        let ask = |name: &str, way| {
            let command = ExecCommand {
                copy: Some(CopyFiles { way: Some(way) }),
                ..Default::default()
            };
            let meant = ExecStart {
                volume: name.into(),
                ..Default::default()
            };
            target(&state, &meant, &command).map(|it| it.node_id().to_vec())
        };
        assert_eq!(ask("free", Way::All(true)).expect("free"), [4; 16]);
        assert_eq!(ask("soon", Way::Out("/".into())).expect("only read"), [4; 16]);
        refused(
            &ask("soon", Way::All(true)).expect_err("in use"),
            Code::InUse,
            "shop",
            "stop it",
        );
    }

    #[test]
    fn the_record_names_the_program_and_no_argument() {
        let command = ExecCommand {
            command: vec!["mysql".into(), "-psecret".into()],
            ..Default::default()
        };
        let state = world();
        let task = super::task(&state, "shop").expect("it runs");
        assert_eq!(
            note(&state, Target::Task(task), &command),
            "mysql in task shop.2 on node "
        );
    }
}
