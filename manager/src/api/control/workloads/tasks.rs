//! Lists tasks with the names of their service and image, and explains why a task has no node.

use std::collections::BTreeMap;

use bulkhead_platform::fair_share::fair_limit;
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{
    DesiredState, ExplainRequest, ExplainResponse, Image, Kind, ListItem, ListRequest, Node, Service,
    ServiceSpec, Task, TaskState, UpstreamCheck, object::Object as Any,
};
use bulkhead_proto::{limits, stack_name};
use bulkhead_raft::state::{ObjectKey, State};
use prost::Message as _;
use tonic::Status;

use crate::api::control::check;
use crate::api::control::list::{page, to_list_item};
use crate::api::control::object::{StateObject, current_spec, find, find_if_named, id_text, label};
use crate::controllers::scheduler::{self, SchedulerCache};
use crate::health::paths;
use crate::queries::is_on_down_node;
use crate::workers::endpoints;

/// Maximum size of the permissions in an explanation. Its pending tasks can take half of a message.
const MAX_PERMISSION_BYTES: usize = limits::MAX_MESSAGE_BYTES / 8;

/// Returns the tasks that match the request, ordered by id.
pub(crate) fn matching_tasks<'a>(
    state: &'a State,
    request: &'a ListRequest,
) -> Result<impl Iterator<Item = &'a Any>, Status> {
    let service = find_if_named::<Service>(state, &request.service)?.and_then(StateObject::key);
    let node = find_if_named::<Node>(state, &request.node)?.and_then(StateObject::key);
    let first = ObjectKey::parse(Kind::Task, &request.after).unwrap_or(ObjectKey::first(Kind::Task));
    let tasks: Box<dyn Iterator<Item = _>> = match service.or(node) {
        Some(of) => Box::new(state.referrers_from(of, first)),
        None => Box::new(state.list_from(first)),
    };
    let is_wanted = move |task: &Task| {
        node.is_none_or(|node| task.node_id == node.id()) && (request.all || is_current(task))
    };
    Ok(tasks
        .filter_map(|stored| stored.object.as_ref())
        .filter(move |object| Task::of_any(object).is_some_and(is_wanted)))
}

/// Returns whether the task should be running or has not terminated yet.
fn is_current(task: &Task) -> bool {
    task.desired() <= DesiredState::Running || task.is_live()
}

/// Returns the details that listings show with a task: service name, image name and spec.
pub(crate) fn list_details(state: &State, task: &Task) -> ListItem {
    let service = state.by_id::<Service>(&task.service_id);
    let spec = service.and_then(|service| service.spec(task.spec_version));
    let image = spec.and_then(|spec| state.by_id::<Image>(&spec.image_id));
    ListItem {
        service_name: service.map_or_else(String::new, |service| {
            service.name().unwrap_or_default().to_owned()
        }),
        image_name: image.map_or_else(String::new, |image| image.name.clone()),
        spec: spec.cloned(),
        node_is_down: is_on_down_node(state, task),
        ..Default::default()
    }
}

/// Checks whether a service can connect to each of its upstream services. An upstream that the caller may not
/// read is reported as missing, unless it allows connections from this service.
fn check_upstreams(state: &State, spec: &ServiceSpec) -> Vec<UpstreamCheck> {
    let mut checks = endpoints::check_upstreams(state, spec);
    let actual = endpoints::check_upstreams(state.unrestricted(), spec);
    // The declared upstreams come first in both lists.
    for (check, actual) in checks.iter_mut().zip(actual).take(spec.upstreams.len()) {
        if actual.fix.is_empty() {
            // Each permission also names the upstream's other clients.
            let is_hidden = state.named::<Service>(&check.service).is_none();
            *check = actual;
            for permission in check.permissions.iter_mut().filter(|_| is_hidden) {
                permission.allow.retain(|client| *client == spec.name);
            }
        }
    }
    limit_permissions(&mut checks);
    checks
}

/// Omits the permissions beyond [`MAX_PERMISSION_BYTES`], at the cost of the stacks that have the most.
fn limit_permissions(checks: &mut [UpstreamCheck]) {
    let mut demands: BTreeMap<String, usize> = BTreeMap::new();
    let mut running_totals: Vec<Vec<usize>> = Vec::new();
    for check in checks.iter() {
        let demand = demands
            .entry(stack_name::owner(&check.service).to_owned())
            .or_default();
        let totals = check.permissions.iter().map(|permission| {
            *demand += permission.encoded_len();
            *demand
        });
        running_totals.push(totals.collect());
    }
    let limit = fair_limit(MAX_PERMISSION_BYTES, demands.into_values());
    for (check, totals) in checks.iter_mut().zip(running_totals) {
        let kept = totals.partition_point(|bytes| *bytes <= limit);
        check.omitted_permissions = u32::try_from(totals.len() - kept).unwrap_or(u32::MAX);
        check.permissions.truncate(kept);
    }
}

/// Returns the task of `service` that failed last, if it ran `spec`. If `only` is set, no other task counts.
fn last_failure(
    state: &State,
    service: &Service,
    spec: &ServiceSpec,
    only: Option<&Task>,
) -> Option<ListItem> {
    let failures = state.referrers(service.key()?, Kind::Task).filter_map(|stored| {
        let object = stored.object.as_ref()?;
        let task = Task::of_any(object).filter(|task| only.is_none_or(|only| only.id == task.id))?;
        let status = task.status.as_ref()?;
        let has_failed = matches!(status.state(), TaskState::Failed | TaskState::Rejected);
        has_failed.then_some((status.at, task.spec_version, object))
    });
    let (_, version, object) = failures.max_by_key(|(at, ..)| *at)?;
    (task_template(service.spec(version)?) == task_template(spec)).then(|| ListItem {
        spec: None,
        ..to_list_item(state, object, 0)
    })
}

/// Reports which nodes could run one more task, and why the other nodes could not.
pub(crate) fn explain(state: &State, request: &ExplainRequest) -> Result<ExplainResponse, Status> {
    let (service, task) = match (&*request.service, &*request.task) {
        (name, "") if !name.is_empty() => (find::<Service>(state, name)?, None),
        ("", id) if !id.is_empty() => {
            let task = find::<Task>(state, id)?;
            (find(state, &id_text(&task.service_id))?, Some(task))
        }
        _ => return Err(check::invalid("service, task", "specify exactly one of them")),
    };
    let name = service.name().unwrap_or_default();
    let (spec, subject) = match task {
        None => (current_spec(service), format!("service {name}")),
        Some(task) => (
            service.spec(task.spec_version),
            format!("task {} of service {name}", label(task)),
        ),
    };
    let spec = spec.ok_or_else(|| {
        check::invalid(
            "task",
            "the spec that this task was created from is no longer in the service's history",
        )
    })?;
    let explanation = scheduler::explain(
        &SchedulerCache::of(state.unrestricted().clone()),
        &service.id,
        spec,
        task.map(|task| task.slot),
    );
    let explanation = explanation.ok_or_else(|| check::invalid("service", "the service id is malformed"))?;
    let nodes = explanation.verdicts(state);
    let is_pending = |task: &Task| task.node_id.is_empty() && task.desired() <= DesiredState::Running;
    let tasks = service
        .key()
        .into_iter()
        .flat_map(|key| state.referrers(key, Kind::Task));
    let waiting = tasks
        .filter_map(|stored| stored.object.as_ref())
        .filter(|object| Task::of_any(object).is_some_and(is_pending));
    let (pending, _) = page(waiting, &[], |task| ListItem {
        spec: None,
        ..to_list_item(state, task, 0)
    });
    let upstreams = check_upstreams(state, spec);
    Ok(ExplainResponse {
        index: state.index(),
        placeable: nodes.iter().any(|verdict| verdict.failures.is_empty()),
        nodes,
        nearest_fix: explanation.nearest_fix.unwrap_or_default(),
        schedulable_when_empty: explanation.schedulable_when_empty,
        conditions: paths::of_service(state, service, &upstreams),
        upstreams,
        egress: spec.egress.clone(),
        subject,
        pending,
        last_failure: last_failure(state, service, spec, task),
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;
    use bulkhead_proto::wire::{
        AccessPolicy, Availability, NodeDescription, NodeStatus, Permission, Resources, Role, TaskStatus,
        Upstream,
    };

    use super::*;
    use crate::api::control::list::list;
    use crate::api::control::testing::{assert_error, image, node, service, state, task, viewer_of};

    #[test]
    fn service_in_another_stack_appears_missing_unless_it_allows_the_client() {
        let state = state([
            service(1, "billing_closed", 1, |spec| spec.stack = "billing".into()),
            service(2, "billing_open", 1, |spec| {
                spec.stack = "billing".into();
                spec.allow_from = vec!["shop_web".into()];
            }),
        ]);
        let upstream = |name: &str| Upstream {
            service: name.into(),
            ..Default::default()
        };
        let client = ServiceSpec {
            name: "shop_web".into(),
            upstreams: ["billing_closed", "billing_missing", "billing_open"]
                .map(upstream)
                .into(),
            ..Default::default()
        };
        let reasons = |stack| {
            let checks = check_upstreams(&viewer_of(stack, &state), &client).into_iter();
            checks
                .map(|check| (check.denial_reason, check.fix))
                .collect::<Vec<_>>()
        };
        let (of_stack, of_cluster) = (reasons("shop"), reasons(""));
        assert_eq!(of_stack[0], of_stack[1]);
        assert_ne!(of_cluster[0], of_cluster[1]);
        assert_eq!(of_stack[2], of_cluster[2]);
    }

    #[test]
    fn large_policies_of_one_stack_fit_in_an_explanation_and_displace_no_others() {
        let name = |id: u8| format!("{}_s{id}", if id == 100 { "wiki" } else { "blog" });
        let permission = Permission {
            resource: "x".repeat(1_000),
            allow: vec!["shop_web".into()],
            ..Default::default()
        };
        let with_policy = |id: u8| {
            service(id, &name(id), 1, |spec| {
                spec.policy = Some(AccessPolicy {
                    permissions: vec![permission.clone(); 50],
                    audit: false,
                });
            })
        };
        let upstream = |id: u8| Upstream {
            service: name(id),
            ..Default::default()
        };
        let client = ServiceSpec {
            name: "shop_web".into(),
            upstreams: (1..=100).map(upstream).collect(),
            ..Default::default()
        };
        let checks = check_upstreams(&state((1..=100).map(with_policy)), &client);
        let bytes: usize = checks.iter().map(|check| check.encoded_len()).sum();
        assert!(bytes < limits::MAX_MESSAGE_BYTES / 4, "{bytes}");
        let counts =
            [0, 98, 99].map(|at: usize| (checks[at].permissions.len(), checks[at].omitted_permissions));
        assert_eq!(counts, [(50, 0), (0, 50), (50, 0)]);
    }

    fn fixture() -> State {
        let mut worker = node(4, "here", Role::Worker);
        if let Some(bulkhead_proto::wire::object::Object::Node(record)) = &mut worker.object {
            record.set_status(NodeStatus::Ready);
            record.set_availability(Availability::Active);
            record.description = Some(NodeDescription {
                cpu_millis: 2_000,
                memory_bytes: 1 << 30,
                ..Default::default()
            });
        }
        let of = |id: u8, state: TaskState, desired: DesiredState, node: Option<u8>| {
            task(id, 9, |task| {
                task.spec_version = 1;
                task.set_desired(desired);
                task.node_id = node.map_or_else(Vec::new, |byte| vec![byte; 16]);
                task.status = Some(TaskStatus {
                    state: state.into(),
                    ..Default::default()
                });
            })
        };
        state([
            worker,
            image(1, "web:1"),
            service(9, "shop", 3, |spec| {
                spec.image_id = vec![1; 16];
                spec.reservation = Some(Resources {
                    memory_bytes: 900 << 30,
                    ..Default::default()
                });
            }),
            of(20, TaskState::Running, DesiredState::Running, Some(4)),
            of(21, TaskState::Failed, DesiredState::Shutdown, Some(4)),
            of(22, TaskState::Pending, DesiredState::Running, None),
        ])
    }

    #[test]
    fn task_list_includes_task_names_and_hides_terminated_tasks_by_default() {
        let state = fixture();
        let query = |service: &str, node: &str, all| ListRequest {
            service: service.into(),
            node: node.into(),
            all,
            ..ListRequest::of(Kind::Task)
        };
        let ids = |request: &ListRequest| -> Vec<u8> {
            let tasks = list(&state, request, 0).expect("listed").objects;
            tasks
                .iter()
                .map(|item| item.of::<Task>().expect("a task").id[0])
                .collect()
        };
        assert_eq!(ids(&query("", "", false)), [20, 22]);
        assert_eq!(ids(&query("shop", "", true)), [20, 21, 22]);
        assert_eq!(ids(&query("shop", "here", false)), [20]);
        let tasks = list(&state, &query("", "", false), 0).expect("listed").objects;
        assert_eq!(
            (
                &tasks[0].service_name[..],
                &tasks[0].node_name[..],
                &tasks[0].image_name[..]
            ),
            ("shop", "here", "web:1")
        );
        assert!(list(&state, &query("nope", "", false), 0).is_err());
    }

    #[test]
    fn explanation_has_the_last_failure_of_its_subject_until_the_service_changes() {
        let state = fixture();
        let shop = state.named::<Service>("shop").expect("a service");
        let mut spec = current_spec(shop).expect("a spec").clone();
        let failed = last_failure(&state, shop, &spec, None).expect("a failure");
        assert_eq!(failed.of::<Task>().expect("a task").id[0], 21);
        assert!(last_failure(&state, shop, &spec, Some(&Task::default())).is_none());
        spec.user = "other".into();
        assert!(last_failure(&state, shop, &spec, None).is_none());
    }

    #[test]
    fn placement_explanation_names_unsuitable_node_and_suggests_fix() {
        let state = fixture();
        let response = explain(
            &state,
            &ExplainRequest {
                service: "shop".into(),
                task: String::new(),
            },
        )
        .expect("explained");
        assert!(!response.placeable && !response.schedulable_when_empty);
        assert_eq!((response.nodes.len(), response.pending.len()), (1, 1));
        let verdict = &response.nodes[0];
        assert_eq!(
            (&verdict.node_name[..], &verdict.node_id[..]),
            ("here", &[4; 16][..])
        );
        assert_eq!(verdict.failures[0].filter, "memory");
        assert!(verdict.failures[0].fix.contains("--reserve-memory"));
        for (service, task) in [("", ""), ("shop", "x")] {
            let request = ExplainRequest {
                service: service.into(),
                task: task.into(),
            };
            assert_error(
                &explain(&state, &request).expect_err("one"),
                Code::BadField,
                "specify exactly one of them",
                "",
            );
        }
    }
}
