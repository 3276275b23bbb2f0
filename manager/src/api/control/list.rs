//! Paginated listing of objects of any kind.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    Kind, ListItem, ListRequest, ListResponse, MachineView, Node, Object, Service, object::Object as Any,
};
use bulkhead_raft::state::{IntoObject as _, State, StateObject as _};
use prost::Message as _;
use tonic::Status;

use super::access::grants;
use super::nodes::groups;
use super::object::{all_from, companion, current_spec, find_any, node_name, resolve_kind};
use super::workloads::{services, tasks};
use crate::volumes::{mounting_services, redundancy};

/// Maximum size of a page: half of the gRPC message size limit, so that one more large object still fits.
const MAX_PAGE_BYTES: usize = limits::MAX_MESSAGE_BYTES / 2;

/// Returns one page of the requested objects, or the single object that the selector names.
pub(super) fn list(state: &State, request: &ListRequest, now_ms: i64) -> Result<ListResponse, Status> {
    let what = resolve_kind(request.kind())?;
    let show = |object: &Any| to_list_item(state, object, now_ms);
    let (objects, next) = match (what.kind, &*request.selector) {
        (Kind::Task, "") => page(tasks::matching_tasks(state, request)?, &request.after, show),
        (_, "") => page(all_from(state, what, &request.after), &request.after, show),
        (_, selector) => {
            let object = find_any(state, what, selector)?;
            let mut one = show(object);
            // A config that is requested individually includes its value, which is too large for lists.
            if let Any::Config(_) = object {
                one.object = Some(redacted(state, object.clone()));
            }
            (vec![one], Vec::new())
        }
    };
    Ok(ListResponse {
        index: state.index(),
        objects,
        next,
    })
}

/// Returns as many objects after the id `after` as fit into one response, and the cursor for the next page.
/// `objects` must be ordered by id.
pub(super) fn page<'a>(
    objects: impl Iterator<Item = &'a Any>,
    after: &[u8],
    show: impl Fn(&Any) -> ListItem,
) -> (Vec<ListItem>, Vec<u8>) {
    let mut items = Vec::new();
    let (mut bytes, mut last) = (0, Vec::new());
    for object in objects.filter(|object| object.id() > after) {
        let message = show(object);
        bytes += message.encoded_len();
        if !items.is_empty() && (items.len() >= limits::MAX_LIST_ENTRIES || bytes > MAX_PAGE_BYTES) {
            return (items, last);
        }
        last = object.id().to_vec();
        items.push(message);
    }
    (items, Vec::new())
}

/// Builds the entry for one object in a list response. Besides the object, the entry holds the name of the
/// object's node and the names of the services that use the object. Some kinds of object have further fields.
pub(super) fn to_list_item(state: &State, object: &Any, now_ms: i64) -> ListItem {
    let more = match object {
        Any::Service(service) => services::summarize(state, service, now_ms),
        Any::Stack(stack) => super::access::stack_limits::summarize(state, stack),
        Any::Task(task) => tasks::list_details(state, task),
        Any::Group(group) => groups::summarize(state, group),
        Any::Instance(instance) => groups::instance_details(state, instance),
        Any::Node(node) => ListItem {
            machine: Some(machine_view(state, node)),
            ..groups::node_details(state, node)
        },
        Any::Volume(volume) => ListItem {
            secondary_node_name: volume
                .replication
                .as_ref()
                .map_or_else(String::new, |record| node_name(state, &record.secondary_id)),
            replication_problem: redundancy::problem(state, volume)
                .map(|problem| problem.cause)
                .unwrap_or_default(),
            ..ListItem::default()
        },
        _ => ListItem::default(),
    };
    let mut services: Vec<String> = match object {
        Any::Volume(volume) => names(mounting_services(state, volume)),
        Any::Grant(grant) => names(grants::services(state, grant)),
        other => names(other.key().into_iter().flat_map(|key| state.users(key))),
    };
    services.sort_unstable();
    let references = object.references();
    let node = references.iter().find(|reference| reference.kind == Kind::Node);
    ListItem {
        object: Some(redacted(state, object.shown())),
        node_name: node.map_or_else(String::new, |reference| node_name(state, reference.id)),
        services,
        ..more
    }
}

/// Returns the view of a node's machine. It is derived from the redacted nodes, so it reveals none of their hidden fields.
fn machine_view(state: &State, node: &Node) -> MachineView {
    let shown = |node: &Node| {
        let mut object = node.shown().into_any();
        state.redact(&mut object);
        Node::of_any(&object).cloned().expect("redaction keeps the kind")
    };
    MachineView::of(&shown(node), companion(state, node).map(shown))
}

/// Returns `object` without the fields that are hidden from the user whose view `state` is.
pub(super) fn redacted(state: &State, mut object: Any) -> Object {
    state.redact(&mut object);
    object.into_object()
}

fn names<'a>(services: impl Iterator<Item = &'a Service>) -> Vec<String> {
    services
        .filter_map(current_spec)
        .map(|spec| spec.name.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Config, Secret};

    use super::super::testing::{secret, state};
    use super::*;

    #[test]
    fn object_list_page_respects_size_limit_and_resumes_at_cursor() {
        let large = |n| Secret {
            id: vec![n; 16],
            name: "x".repeat(MAX_PAGE_BYTES / 2 - 100),
            ..Default::default()
        };
        let large: Vec<Any> = (1..=9).map(|n| Any::Secret(Box::new(large(n)))).collect();
        let show = |object: &Any| ListItem {
            object: Some(object.clone().into_object()),
            ..Default::default()
        };
        let (items, next) = page(large.iter(), &[], show);
        assert_eq!((items.len(), next), (2, vec![2; 16]));
        let (items, next) = page(large.iter(), &[7; 16], show);
        assert_eq!((items.len(), next), (2, vec![]));
    }

    #[test]
    fn list_rpc_returns_all_objects_or_only_the_one_named_in_the_request() {
        let config = Config {
            id: vec![7; 16],
            name: "site".into(),
            value: b"long".to_vec(),
            ..Default::default()
        };
        let state = state(
            (1..=9)
                .map(|n| secret(n, &format!("s{n}")))
                .chain([config.into_object()]),
        );
        let query = |kind, selector: &str| {
            let request = ListRequest {
                selector: selector.into(),
                ..ListRequest::of(kind)
            };
            list(&state, &request, 0).expect("listed").objects
        };
        assert_eq!(query(Kind::Secret, "").len(), 9);
        let one = query(Kind::Secret, "s4");
        assert_eq!(one[0].of::<Secret>().expect("a secret").name, "s4");
        for (selector, value) in [("", &b""[..]), ("site", b"long")] {
            let found = query(Kind::Config, selector);
            assert_eq!(found[0].of::<Config>().expect("a config").value, value);
        }
    }
}

#[cfg(test)]
mod machine_tests {
    use bulkhead_proto::wire::{JoinToken, NodeStatus, OsCheck, Role};

    use super::*;
    use crate::api::control::testing::{node, state, viewer_of};

    /// Returns a cluster whose only machine runs a ready worker and a manager.
    fn cluster(manager_status: NodeStatus, passed: bool) -> State {
        let (mut worker, mut manager) = (node(1, "a", Role::Worker), node(2, "a", Role::Manager));
        let record = Node::of_mut(&mut worker).expect("a node");
        record.set_status(NodeStatus::Ready);
        let report = record
            .description
            .get_or_insert_default()
            .os
            .get_or_insert_default();
        report.checks.push(OsCheck {
            passed,
            ..Default::default()
        });
        let record = Node::of_mut(&mut manager).expect("a node");
        (record.companion_id, record.status_reason) = (vec![1; 16], "private".into());
        record.set_status(manager_status);
        record.join_token_id = vec![3; 16];
        let token = JoinToken {
            id: vec![3; 16],
            companion_id: vec![1; 16],
            ..Default::default()
        };
        state([worker, token.into_object(), manager])
    }

    fn views(state: &State) -> Vec<MachineView> {
        let listed = list(state, &ListRequest::of(Kind::Node), 0)
            .expect("a list")
            .objects;
        listed.into_iter().filter_map(|item| item.machine).collect()
    }

    #[test]
    fn both_nodes_of_a_machine_are_listed_with_each_other_and_with_the_same_state() {
        for (manager_status, passed, expected) in [
            (NodeStatus::Unknown, true, "ready"),
            (NodeStatus::Down, true, "degraded"),
            (NodeStatus::Ready, false, "degraded"),
        ] {
            let views = views(&cluster(manager_status, passed));
            let found = views
                .iter()
                .map(|view| (view.companion.as_deref().map(Node::role), &*view.state));
            assert_eq!(
                Vec::from_iter(found),
                [(Some(Role::Manager), expected), (Some(Role::Worker), expected)]
            );
        }
    }

    #[test]
    fn machine_view_reveals_no_hidden_field_to_the_user_of_a_stack() {
        let views = views(&viewer_of("shop", &cluster(NodeStatus::Ready, false)));
        let manager = views[0].companion.as_ref().expect("a manager");
        assert_eq!((&*views[0].state, &*manager.status_reason), ("ready", ""));
    }
}
