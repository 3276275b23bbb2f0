//! Helpers that create, watch and remove services for the benchmarks.

use std::time::Duration;

use anyhow::{Context as _, bail};
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{
    Constraint, CreateServiceRequest, DesiredState, Kind, ListRequest, RemoveRequest, Resources, ServiceSpec,
    Task, TaskState, WatchRequest, WatchResponse, event, object::Object as Any,
};
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;

use bulkhead_harness::client::{Control, new_id, poll_until};
use bulkhead_harness::{TestMachine, nodes};

/// The time limit for tasks to start or stop, which is far longer than they need.
const TASK_TIMEOUT: Duration = Duration::from_secs(180);
/// The image of `bulkhead-probe`, the test web server that benchmark tasks run.
pub(super) const IMAGE: &str = "bench:1";

/// Builds a request to create a service that runs `bulkhead-probe`, the test web server. The service can be
/// pinned to one node.
pub(super) fn service(
    name: &str,
    replicas: u32,
    node: Option<String>,
) -> anyhow::Result<CreateServiceRequest> {
    let constraints = node.into_iter().map(|value| Constraint {
        key: "node.id".to_owned(),
        equal: true,
        value,
        ..Default::default()
    });
    let spec = ServiceSpec {
        name: name.to_owned(),
        replicas,
        image_name: IMAGE.to_owned(),
        constraints: constraints.collect(),
        limit: Some(Resources {
            memory_bytes: 32 << 20,
            ..Resources::default()
        }),
        ..ServiceSpec::default()
    };
    Ok(CreateServiceRequest {
        request_id: new_id()?,
        service_id: new_id()?,
        spec: Some(spec),
    })
}

/// Like [`service`], but the tasks only sleep.
pub(super) fn sleeping_service(
    name: &str,
    replicas: u32,
    node: String,
) -> anyhow::Result<CreateServiceRequest> {
    let mut request = service(name, replicas, Some(node))?;
    let spec = request.spec.get_or_insert_default();
    spec.command = ["/bin/bulkhead-probe", "sleep"].map(str::to_owned).into();
    spec.stop_grace_ms = 1; // the task has nothing to clean up
    Ok(request)
}

/// Returns the id of a machine's node, in the form that a constraint takes.
pub(super) async fn node_id(control: &mut Control, machine: &TestMachine) -> anyhow::Result<String> {
    let node = nodes(control)
        .await?
        .into_iter()
        .find(|node| node.name == machine.name);
    let node = node.with_context(|| format!("node {} is not in the cluster", machine.name))?;
    Ok(NodeId::try_from(node.id.as_slice())?.to_string())
}

/// Returns the tasks of a service whose desired state is running.
pub(super) async fn tasks(control: &mut Control, service: &str) -> anyhow::Result<Vec<Task>> {
    let request = ListRequest {
        service: service.to_owned(),
        ..ListRequest::of(Kind::Task)
    };
    let listed = control.list_objects(request).await?.into_inner().objects;
    Ok(listed.iter().filter_map(|item| item.of().cloned()).collect())
}

/// Removes a service and waits until it and its tasks are gone.
pub(super) async fn remove(control: &mut Control, service: &str) -> anyhow::Result<()> {
    let request = RemoveRequest {
        request_id: new_id()?,
        kind: Kind::Service.into(),
        selector: service.to_owned(),
        ..Default::default()
    };
    control.remove_object(request).await?;
    let request = ListRequest {
        service: service.to_owned(),
        all: true,
        ..ListRequest::of(Kind::Task)
    };
    poll_until("the service and its tasks are gone", TASK_TIMEOUT, async || {
        // The listing fails with NotFound once the service is gone.
        control
            .list_objects(request.clone())
            .await
            .is_err_and(|status| status.code() == tonic::Code::NotFound)
    })
    .await
}

/// A stream of committed task changes.
#[derive(Debug)]
pub(super) struct TaskChangeStream(Streaming<WatchResponse>);

impl TaskChangeStream {
    /// Starts watching from the current state.
    pub(super) async fn begin(control: &mut Control) -> anyhow::Result<Self> {
        let request = WatchRequest {
            after: 0,
            kinds: vec![Kind::Task.into()],
            oldest: false,
        };
        let mut stream = control.watch(request).await?.into_inner();
        stream
            .message()
            .await?
            .context("the manager closed the watch stream unexpectedly")?; // this message confirms the watch
        Ok(Self(stream))
    }

    /// Waits until a watch stream has reported `count` distinct running tasks. Ignores tasks for which the
    /// predicate `counts` returns false.
    pub(super) async fn wait_for_running(
        &mut self,
        count: usize,
        counts: impl Fn(&Task) -> bool,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + TASK_TIMEOUT;
        let mut running = std::collections::BTreeSet::new();
        while running.len() < count {
            let message = match timeout_at(end, self.0.message()).await {
                Ok(message) => message?.context("the manager closed the watch stream unexpectedly")?,
                Err(_) => bail!(
                    "{} of {count} tasks are running after {} s",
                    running.len(),
                    TASK_TIMEOUT.as_secs()
                ),
            };
            for event in message.events {
                let Some(event::Change::Put(object)) = event.change else {
                    continue;
                };
                if let Some(Any::Task(task)) = object.object
                    && is_running(&task)
                    && counts(&task)
                {
                    running.insert(task.id);
                }
            }
        }
        Ok(())
    }
}

/// Returns whether both the observed and the desired state of a task are running.
pub(super) fn is_running(task: &Task) -> bool {
    let state = task.status.as_ref().map(|status| status.state());
    state == Some(TaskState::Running) && task.desired() == DesiredState::Running
}
