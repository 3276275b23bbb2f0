//! Runs a user's command in a new task of a service, and holds that task for as long as the user's stream is open.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{
    AuditAction, DesiredState, ExecCommand, ExecInput, ExecStart, Service, Task, TaskState,
};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::{State, current_spec};
use futures::{FutureExt as _, TryStreamExt as _};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::exec::NAME_CHARS;
use crate::api::control::object::{StateObject as _, find};
use crate::api::control::{ControlService, check};
use crate::auth::authz::Principal;
use crate::context::ManagerContext;
use crate::controllers::orchestrator::one_off;
use crate::plan::AtomicChangeSet;
use crate::stack_limits::locks::{Lock, LockMode, LockSet};
use crate::workers::execs::{ExecOutputStream, ExecTarget, with_guard};
use crate::workers::routing::open_exec;
use crate::{queries, stack_limits};

/// Interval at which the task is held for another period. Several attempts fit into one period.
const HOLD_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for finding a node for the task.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for starting the task, which includes the download of its image.
const START_TIMEOUT: Duration = Duration::from_secs(600);

impl ControlService {
    /// Creates a one-off task. The returned stream waits for the task, and then runs the command in it.
    pub(super) async fn run_one_off(
        &self,
        caller: &Principal,
        requested: ExecStart,
        command: ExecCommand,
        input: Streaming<ExecInput>,
    ) -> Result<ExecOutputStream, Status> {
        let is_alone = requested.task.is_empty() && requested.volume.is_empty() && command.copy.is_none();
        if !is_alone {
            return Err(check::invalid(
                "one_off_service",
                "specify only a service and a command",
            ));
        }
        let executable = command
            .command
            .first()
            .map_or("the default command", String::as_str);
        let state = self.view(caller);
        let service = find::<Service>(&state, &requested.one_off_service)?;
        let (name, stack) = current_spec(service).map_or(("", ""), |spec| (&*spec.name, &*spec.stack));
        caller.access.require(Permission::Exec, stack)?;
        let request = self.own_request()?;
        let unique = *request
            .as_bytes()
            .first_chunk()
            .expect("a request id has 16 bytes");
        let decide = |state: &State| plan_task(state, &service.id, unique, self.now());
        // Do not audit a command that cannot run.
        decide(&self.context.replica.state())?;
        let detail = format!("{executable:.NAME_CHARS$} in a one-off task of service {name}");
        self.record(caller, AuditAction::Exec, Some(service.reference()), detail)
            .await?;
        let create = |state: &State| decide(state).map(Some);
        let index = self.context.change(&caller.actor, request, create).await?;

        let (context, peers) = (self.context.clone(), self.peers.clone());
        let id = OneOffTaskId {
            service: service.id.clone(),
            unique,
        };
        let released = CancellationToken::new();
        // This ends one commit after the stream.
        tokio::spawn(hold(
            context.clone(),
            caller.actor.clone(),
            id.clone(),
            released.clone(),
        ));
        let started = async move {
            context.replica.wait_applied(index.unwrap_or(0)).await;
            let (state, task) = wait_until_running(&context, &id).await?;
            open_exec(&context, &peers, &state, ExecTarget::Task(&task), command, input).await
        };
        let output = futures::stream::once(started.boxed()).try_flatten();
        Ok(with_guard(output, released.drop_guard()))
    }
}

/// Identifies a one-off task by the random part of its id. The rest depends on the state in which it was created.
#[derive(Clone)]
struct OneOffTaskId {
    service: Vec<u8>,
    unique: [u8; 12],
}

impl OneOffTaskId {
    fn find<'a>(&self, state: &'a State) -> Option<&'a Task> {
        let mut tasks = state.users_of::<Task>(state.by_id::<Service>(&self.service)?);
        tasks.find(|task| task.id.starts_with(&self.unique))
    }
}

/// Plans the creation of a one-off task. `state` must be the unfiltered cluster state.
fn plan_task(
    state: &State,
    service_id: &[u8],
    unique: [u8; 12],
    now_ms: i64,
) -> Result<AtomicChangeSet, Status> {
    GatedFeature::OneOffTasks.require(queries::feature_version(state))?;
    let removed = || Code::NotRunning.to_status("the service is being removed", "deploy it again");
    let service = state.by_id::<Service>(service_id).ok_or_else(removed)?;
    let name = &stack_limits::desired_spec(service).ok_or_else(removed)?.name;
    if service.backup_job().is_some() {
        return Err(crate::api::control::storage::backup_jobs::no_commands_error());
    }
    let version = one_off::spec_version(state, service);
    let Some((version, spec)) = version.and_then(|number| Some((number, service.spec(number)?))) else {
        return Err(Code::NotRunning.to_status(
            format!("service {name} waits for its dependencies, and has no replica with an older spec"),
            "try again when its stack has been deployed successfully",
        ));
    };
    let others = state
        .users_of::<Task>(service)
        .filter(|task| task.is_one_off() && task.is_live());
    if others.count() >= limits::MAX_ONE_OFF_TASKS {
        return Err(Code::OverLimit.to_status(
            format!(
                "service {} already has {} one-off tasks",
                spec.name,
                limits::MAX_ONE_OFF_TASKS
            ),
            "try again when one of their commands has ended",
        ));
    }
    if let Some(violation) = stack_limits::check_one_off(state, spec) {
        return Err(stack_limits::violation_error(&spec.stack, &violation));
    }
    let task = one_off::new(state, service, version, unique, now_ms).ok_or_else(|| {
        Code::NotReady.to_status(format!("service {} has no address yet", spec.name), "try again")
    })?;
    let mut step = AtomicChangeSet::default();
    if stack_limits::limits_of(state, &spec.stack).is_some() {
        let mut locks = LockSet::new(state);
        locks.take(&spec.stack, Lock::Limits, LockMode::Shared);
        locks.take(&spec.stack, Lock::Usage, LockMode::Exclusive);
        step.append(locks.into_changes());
    }
    step.unless_changed(service);
    step.create(task);
    Ok(step)
}

/// Holds the task until it is `released`, and then stops it. If these commits fail, the leader stops the task.
async fn hold(context: Arc<ManagerContext>, actor: String, id: OneOffTaskId, released: CancellationToken) {
    loop {
        let is_released = timeout(HOLD_INTERVAL, released.cancelled()).await.is_ok();
        let decide = |state: &State| {
            Ok(id.find(state).and_then(|task| {
                if is_released {
                    one_off::stop(task, context.now_ms())
                } else {
                    Some(one_off::hold(task, context.now_ms()))
                }
            }))
        };
        if let Some(request) = context.request_id()
            && let Err(error) = context.change(&actor, request, decide).await
        {
            tracing::debug!(%error, "could not hold or stop a one-off task");
        }
        if is_released {
            return;
        }
    }
}

/// Returns the task once it runs, with the state that says so.
async fn wait_until_running(context: &ManagerContext, id: &OneOffTaskId) -> Result<(State, Task), Status> {
    let failed = |why: &str| {
        Code::NotExecuted.to_status(
            format!("the one-off task did not start: {why}"),
            "the command has not run; remove the cause, and try again",
        )
    };
    let mut applied = context.replica.applied();
    let created = Instant::now();
    loop {
        let state = context.replica.state();
        let task = id.find(&state).cloned().ok_or_else(|| failed("it was removed"))?;
        let message = task.status.as_ref().map_or("", |status| &*status.message);
        // A replica that its worker denies waits for a signature. A user should not.
        if !task.is_live() || message.starts_with("denied:") {
            return Err(failed(message));
        } else if task.desired() != DesiredState::Running {
            return Err(failed("it was stopped"));
        } else if task.state() == TaskState::Running {
            return Ok((state, task));
        }
        drop(state);
        let (limit, why) = if task.node_id.is_empty() {
            (
                PLACEMENT_TIMEOUT,
                format!("no node accepts it: {}", task.pending_reasons.join("; ")),
            )
        } else {
            (
                START_TIMEOUT,
                format!("its node is still preparing it. {message}"),
            )
        };
        let changed = timeout_at(created + limit, applied.changed()).await;
        // In a busy cluster, there is always another change.
        if !matches!(changed, Ok(Ok(()))) || created.elapsed() >= limit {
            return Err(failed(why.trim_end()));
        }
    }
}
