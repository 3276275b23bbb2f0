//! Runs a user's command in a task, or copies the files of a volume. Before a command starts, the audit log
//! records the user, the command and the target.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::exec_input::Message;
use bulkhead_proto::wire::{
    AuditAction, DesiredState, ExecCommand, ExecInput, ExecOutput, ExecStart, Kind, Node, Service, Task,
    TaskState, Volume, exec_output,
};
use bulkhead_proto::{Code, RequestId, limits};
use bulkhead_raft::state::State;
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::api::control::change::{PlannedTransaction, conflict_error};
use crate::api::control::object::{StateObject as _, find, node_name};
use crate::api::control::{ControlService, check, ids};
use crate::auth::authz::Principal;
use crate::context::ManagerContext;
use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::volumes::replacement;
use crate::workers::execs::{ExecOutputStream, ExecTarget, with_guard};
use crate::workers::routing::{manager_of_target, open_exec};

/// Time limit for receiving the first message of an exec stream, which specifies the command.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for this manager's replica to catch up with that of a manager that relays a command.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of a command name in the audit log.
pub(super) const NAME_CHARS: usize = 120;

/// Reads and validates the first message of an exec stream, which has the target and the command.
pub(crate) async fn start(input: &mut Streaming<ExecInput>) -> Result<(ExecStart, ExecCommand), Status> {
    let missing_start = || {
        check::invalid(
            "start",
            "the first message of an exec stream must specify the command",
        )
    };
    let Ok(Ok(Some(first))) = timeout(START_TIMEOUT, input.message()).await else {
        return Err(missing_start());
    };
    let Some(Message::Start(mut start)) = first.message else {
        return Err(missing_start());
    };
    let command = start.command.take().ok_or_else(missing_start)?;
    if command.port != 0 {
        let only_port = ExecCommand {
            port: command.port,
            ..Default::default()
        };
        if u16::try_from(command.port).is_err() || command != only_port || start.task.is_empty() {
            return Err(check::invalid(
                "port",
                "specify only a task and a port from 1 to 65535",
            ));
        }
    } else if command.copy.is_none() && command.command.first().is_some_and(String::is_empty) {
        return Err(missing_command());
    }
    if command.encoded_len() > limits::MAX_EXEC_COMMAND_BYTES {
        let most = limits::MAX_EXEC_COMMAND_BYTES >> 10;
        return Err(check::over_limit(
            "command",
            &format!("the command is too large (the limit is {most} KiB)"),
        ));
    }
    let named = |entry: &String| entry.find('=').is_some_and(|at| at > 0);
    if !command.environment.iter().all(named) {
        return Err(check::invalid("environment", "use the format NAME=value"));
    }
    Ok((start, command))
}

/// Finds the task or volume that an exec request targets in the cluster state.
pub(crate) fn target<'a>(
    state: &'a State,
    requested: &ExecStart,
    command: &ExecCommand,
) -> Result<ExecTarget<'a>, Status> {
    let name = &requested.volume;
    let is_empty = command.copy.is_none() && command.port == 0 && command.command.is_empty();
    if name.is_empty() {
        let task = task(state, &requested.task)?;
        if task.backup.is_some() {
            return Err(crate::api::control::storage::backup_jobs::no_commands_error());
        }
        // A one-off task defaults to the command of its service.
        if is_empty && !task.is_one_off() {
            return Err(missing_command());
        }
        return Ok(ExecTarget::Task(task));
    }
    if is_empty {
        return Err(missing_command());
    }
    if command
        .copy
        .as_ref()
        .is_some_and(|copy| matches!(copy.way, Some(Way::In(_))))
    {
        return Err(check::invalid(
            "copy",
            "only a whole archive can be imported into a volume",
        ));
    }
    let volume = find::<Volume>(state, name)?;
    if volume.node_id.is_empty() {
        let why = format!("volume {name} is not on any node yet and has no content");
        return Err(Code::NotRunning.to_status(
            why,
            "remove it and create it again with --node, or start a service that uses it",
        ));
    }
    if volume.removing {
        return Err(Code::NotRunning.to_status(
            format!("volume {name} is being removed"),
            "its name can be reused once the removal has finished",
        ));
    }
    if is_import(command) {
        replacement::check_import(state, volume)?;
    } else if command.copy.as_ref().is_some_and(|copy| !copy.allow_lossy)
        && let Some(node) = state.unrestricted().by_id::<Node>(&volume.node_id)
        && node.makes_lossy_copies()
    {
        return Err(Code::Unsupported.to_status(
            format!(
                "the node of volume {} runs release 0.1, whose copies lose extended attributes, ACLs, hard links and holes",
                volume.name
            ),
            "upgrade that node, which `bulkhead volume ls` shows; if you cannot, accept the loss with --allow-lossy",
        ));
    }
    Ok(ExecTarget::Volume(volume))
}

/// Waits briefly until this replica has the target of a relayed command. The other manager relays the command of a
/// one-off task as soon as its own replica shows that the task runs.
pub(crate) async fn wait_for_target(context: &ManagerContext, requested: &ExecStart, command: &ExecCommand) {
    let mut applied = context.replica.applied();
    let is_known = || target(&context.replica.state(), requested, command).is_ok();
    let wait = async { while !is_known() && applied.changed().await.is_ok() {} };
    let _timed_out = timeout(CATCH_UP_TIMEOUT, wait).await; // the caller reports what is missing
}

fn missing_command() -> Status {
    check::invalid("command", "specify the command to run")
}

fn is_import(command: &ExecCommand) -> bool {
    command
        .copy
        .as_ref()
        .is_some_and(|copy| !matches!(copy.way, Some(Way::Out(_))))
}

fn is_comparison(command: &ExecCommand) -> bool {
    command.copy.as_ref().is_some_and(|copy| copy.compare)
}

/// Plans to end the expiry of a provisional volume before a user adds files to it. A deployment imports only into a
/// replacement.
fn plan_to_keep(target: ExecTarget<'_>, command: &ExecCommand) -> Option<PlannedTransaction> {
    let ExecTarget::Volume(volume) = target else {
        return None;
    };
    (is_import(command) && volume.expires_at != 0 && volume.replaces.is_empty())
        .then(|| PlannedTransaction::edit(volume, |volume| volume.expires_at = 0))
}

/// Finds a running task by its id, by `NAME.SLOT`, or as the first task of a service.
fn task<'a>(state: &'a State, selector: &str) -> Result<&'a Task, Status> {
    let slot = selector
        .rsplit_once('.')
        .and_then(|(service, slot)| Some((service, slot.parse::<u32>().ok()?)));
    let (service, slot) = slot.map_or((selector, None), |(service, slot)| (service, Some(slot)));
    let service = match find::<Service>(state, service) {
        Ok(service) => service,
        // Not a service, so try it as a task id.
        Err(unknown) => {
            let task = find::<Task>(state, selector).map_err(|_| unknown)?;
            return if is_running(task) {
                Ok(task)
            } else {
                Err(not_running_error(selector))
            };
        }
    };
    let tasks = queries::replica_tasks(state, service);
    let running = tasks.filter(|task| is_running(task) && slot.is_none_or(|slot| task.slot == slot));
    running
        .min_by_key(|task| task.slot)
        .ok_or_else(|| not_running_error(selector))
}

/// Returns whether a task has a running process. This includes a task that is not healthy yet, which
/// users may want to debug.
fn is_running(task: &Task) -> bool {
    let state = task.state();
    let has_process = task.status.as_ref().is_some_and(|status| status.pid != 0);
    task.desired() <= DesiredState::Running
        && (state == TaskState::Running || state == TaskState::Starting && has_process)
}

fn not_running_error(selector: &str) -> Status {
    Code::NotRunning.to_status(
        format!("no task of '{selector}' is running"),
        "`bulkhead task ls --all` shows each task's state, and why it is pending",
    )
}

/// Returns the audit detail for an exec. It omits the arguments, which may contain passwords.
fn audit_detail(state: &State, target: ExecTarget<'_>, command: &ExecCommand) -> String {
    let way = command.copy.as_ref().and_then(|copy| copy.way.as_ref());
    let what = match way {
        None if command.port != 0 => format!("connecting to port {}", command.port),
        None => command.command.first().cloned().unwrap_or_default(),
        Some(Way::Out(_)) if is_comparison(command) => "comparing local files".to_owned(),
        Some(Way::Out(path)) => format!("reading {path}"),
        Some(Way::In(path)) => format!("writing {path}"),
        Some(Way::All(_)) => "writing everything".to_owned(),
    };
    let location = match target {
        ExecTarget::Task(task) => {
            let service = queries::newest_spec_of(state, task).map(|spec| &*spec.name);
            format!("task {}.{}", service.unwrap_or_default(), task.slot)
        }
        ExecTarget::Volume(volume) => format!("volume {}", volume.name),
    };
    let node = node_name(state, target.node_id());
    format!("{what:.NAME_CHARS$} in {location} on node {node}")
}

impl ControlService {
    /// Runs a user's command on a worker, through the manager that has the worker's session.
    pub(crate) async fn run_exec(
        &self,
        caller: &Principal,
        mut input: Streaming<ExecInput>,
    ) -> Result<ExecOutputStream, Status> {
        let (mut requested, command) = start(&mut input).await?;
        if !requested.one_off_service.is_empty() {
            return Box::pin(self.run_one_off(caller, requested, command, input)).await;
        }
        let state = self.view(caller);
        ids::resolve_replacement(state.unrestricted(), &caller.actor, &mut requested.volume);
        let target = target(&state, &requested, &command)?;
        caller.access.require(Permission::Exec, target.stack(&state))?;
        if matches!(target, ExecTarget::Task(task) if task.is_one_off()) {
            return Err(check::invalid("task", "a one-off task runs only its own command"));
        }
        if command.port != 0 {
            GatedFeature::PortForwarding.require(queries::feature_version(state.unrestricted()))?;
        }
        if is_comparison(&command) {
            GatedFeature::LocalEdits.require(queries::feature_version(state.unrestricted()))?;
        }
        // Do not audit a command that cannot run.
        manager_of_target(&self.context, &self.peers, &state, target)?;
        let object = match target {
            ExecTarget::Task(task) => state.by_id::<Service>(&task.service_id).map(Service::reference),
            ExecTarget::Volume(volume) => Some(volume.reference()),
        };
        if let Some(plan) = plan_to_keep(target, &command) {
            let committed = self
                .commit(caller, self.own_request()?, Kind::Volume, plan)
                .await?;
            committed.ok_or_else(|| conflict_error("the volume"))?;
        }
        self.record(
            caller,
            AuditAction::Exec,
            object,
            audit_detail(&state, target, &command),
        )
        .await?;
        let is_import = is_import(&command);
        let output = open_exec(&self.context, &self.peers, &state, target, command, input).await?;
        Ok(match target {
            ExecTarget::Volume(volume) if is_import && !volume.replaces.is_empty() => abandon_unless_filled(
                output,
                self.context.clone(),
                caller.actor.clone(),
                volume.id.clone(),
            ),
            ExecTarget::Volume(volume) if is_import && !volume.has_data => record_data_once_filled(
                output,
                self.context.clone(),
                caller.actor.clone(),
                self.own_request()?,
                volume.id.clone(),
            ),
            ExecTarget::Volume(_) | ExecTarget::Task(_) => output,
        })
    }
}

/// Returns the output of an import, which reports success only once `Volume.has_data` is committed. The node would otherwise
/// replace a lost directory with an empty one.
fn record_data_once_filled(
    output: ExecOutputStream,
    context: Arc<ManagerContext>,
    actor: String,
    request: RequestId,
    volume_id: Vec<u8>,
) -> ExecOutputStream {
    let record = move |part: ExecOutput| {
        let filled = is_success(&part).then(|| (context.clone(), actor.clone(), volume_id.clone()));
        async move {
            if let Some((context, actor, id)) = filled {
                let decide = |state: &State| {
                    let volume = crate::volumes::existing(state, &id)?;
                    Ok(AtomicChangeSet::editing(volume, |volume| volume.has_data = true).if_any())
                };
                context.change(&actor, request, decide).await?;
            }
            Ok::<_, Status>(part)
        }
    };
    output.and_then(record).boxed()
}

fn is_success(part: &ExecOutput) -> bool {
    matches!(&part.message, Some(exec_output::Message::End(end)) if end.exit_code == Some(0))
}

/// Returns the output of an import into a replacement. Removes the replacement if the output is dropped before it has
/// reported success, because a client that is lost cannot do that.
fn abandon_unless_filled(
    output: ExecOutputStream,
    context: Arc<ManagerContext>,
    actor: String,
    replacement_id: Vec<u8>,
) -> ExecOutputStream {
    let (filled, dropped) = (CancellationToken::new(), CancellationToken::new());
    let (on_success, on_drop) = (filled.clone(), dropped.clone().drop_guard());
    // The task ends with the stream, or after one commit.
    tokio::spawn(async move {
        dropped.cancelled().await;
        if let Some(request) = context.request_id().filter(|_| !filled.is_cancelled()) {
            let decide = |state: &State| Ok(replacement::abandon(state, &replacement_id));
            drop(context.change(&actor, request, decide).await); // otherwise the next attempt removes it
        }
    });
    let watched = output.inspect_ok(move |part| {
        if is_success(part) {
            on_success.cancel();
        }
    });
    with_guard(watched, on_drop)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{CopyFiles, Role, TaskStatus};
    use bulkhead_raft::state::IntoObject as _;

    use super::*;
    use crate::api::control::object::id_text;
    use crate::api::control::testing::{assert_error, image, node, service, state, task, volume};

    fn fixture() -> State {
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
    fn exec_selects_a_task_by_service_name_replica_number_or_task_id() {
        let state = fixture();
        let id = id_text(&[22; 16]);
        for (selector, expected) in [
            ("shop", 21),
            ("shop.2", 21),
            ("shop.3", 22),
            (&id, 22),
            (&id[..12], 22),
        ] {
            assert_eq!(
                super::task(&state, selector).expect(selector).id,
                [expected; 16],
                "{selector}"
            );
        }
        for (selector, code) in [
            ("shop.1", Code::NotRunning),
            (&id_text(&[20; 16]), Code::NotRunning),
            ("shop.9", Code::NotRunning),
            ("nope", Code::NotFound),
            ("nope.1", Code::NotFound),
            ("", Code::Invalid),
        ] {
            assert_error(&super::task(&state, selector).expect_err(selector), code, "", "");
        }
    }

    #[test]
    fn export_from_a_node_of_release_0_1_must_accept_the_loss() {
        for (feature_version, allow_lossy, is_allowed) in
            [(1, false, false), (1, true, true), (2, false, true)]
        {
            let mut worker = Node {
                id: vec![4; 16],
                name: "here".into(),
                role: Role::Worker.into(),
                ..Default::default()
            };
            worker.description.get_or_insert_default().feature_version = feature_version;
            let state = state([worker.into_object(), volume(20, "data", 4)]);
            let requested = ExecStart {
                volume: "data".into(),
                ..Default::default()
            };
            let command = ExecCommand {
                copy: Some(CopyFiles {
                    way: Some(Way::Out("/".into())),
                    allow_lossy,
                    ..Default::default()
                }),
                ..Default::default()
            };
            assert_eq!(target(&state, &requested, &command).is_ok(), is_allowed);
        }
    }

    #[test]
    fn copying_into_volume_is_allowed_only_while_volume_is_unused() {
        let state = state([
            node(4, "here", Role::Worker),
            image(1, "web:1"),
            service(9, "shop", 1, |spec| spec.image_id = vec![1; 16]),
            volume(20, "free", 4),
            volume(21, "soon", 4),
            // This task is starting, and may run before the copy finishes.
            task(30, 9, |task| {
                task.node_id = vec![4; 16];
                task.volumes = vec![vec![21; 16]];
            }),
        ]);
        let resolve = |name: &str, way| {
            let command = ExecCommand {
                copy: Some(CopyFiles {
                    way: Some(way),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let requested = ExecStart {
                volume: name.into(),
                ..Default::default()
            };
            target(&state, &requested, &command).map(|found| found.node_id().to_vec())
        };
        assert_eq!(resolve("free", Way::All(true)).expect("free"), [4; 16]);
        let to_path = resolve("free", Way::In("/".into())).expect_err("it would have no limits");
        assert_error(&to_path, Code::BadField, "copy", "");
        assert_eq!(resolve("soon", Way::Out("/".into())).expect("only read"), [4; 16]);
        assert_error(
            &resolve("soon", Way::All(true)).expect_err("in use"),
            Code::InUse,
            "shop",
            "stop it",
        );
    }

    #[test]
    fn import_ends_the_expiry_of_a_volume_unless_it_fills_a_replacement() {
        let is_kept = |way, replaces| {
            let volume = Volume {
                id: vec![20; 16],
                expires_at: 5,
                replaces,
                ..Default::default()
            };
            let copy = Some(CopyFiles {
                way: Some(way),
                ..Default::default()
            });
            plan_to_keep(
                ExecTarget::Volume(&volume),
                &ExecCommand {
                    copy,
                    ..Default::default()
                },
            )
            .is_some()
        };
        assert!(is_kept(Way::All(true), Vec::new()));
        assert!(!is_kept(Way::All(true), vec![21; 16]) && !is_kept(Way::Out("/".into()), Vec::new()));
    }

    #[test]
    fn exec_audit_record_has_command_but_no_arguments() {
        let command = ExecCommand {
            command: vec!["mysql".into(), "-psecret".into()],
            ..Default::default()
        };
        let state = fixture();
        let task = super::task(&state, "shop").expect("it runs");
        assert_eq!(
            audit_detail(&state, ExecTarget::Task(task), &command),
            "mysql in task shop.2 on node "
        );
    }
}
