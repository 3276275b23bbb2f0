//! Test fixtures for the control API.

use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::{
    Image, Node, Object, Role, RoleBinding, Secret, Service, ServiceSpec, ServiceVersion, Task, Transaction,
    UserRole, Volume, change, object::Object as Any,
};
use bulkhead_proto::{CODE_KEY, Code, HINT_KEY};
use bulkhead_raft::state::{FEATURE_VERSION, State};
use prost::Message as _;
use tonic::Status;

use super::change::PlannedTransaction;

fn wrap(any: Any) -> Object {
    Object { object: Some(any) }
}

pub(super) fn node(id: u8, name: &str, role: Role) -> Object {
    wrap(Any::Node(Box::new(Node {
        id: vec![id; 16],
        name: name.into(),
        role: role.into(),
        ..Default::default()
    })))
}

pub(super) fn secret(id: u8, name: &str) -> Object {
    wrap(Any::Secret(Box::new(Secret {
        id: vec![id; 16],
        name: name.into(),
        ..Default::default()
    })))
}

pub(super) fn image(id: u8, name: &str) -> Object {
    wrap(Any::Image(Box::new(Image {
        id: vec![id; 16],
        name: name.into(),
        manifest_digest: vec![id; 32],
        ..Default::default()
    })))
}

pub(super) fn service(id: u8, name: &str, replicas: u32, edit: impl FnOnce(&mut ServiceSpec)) -> Object {
    let mut spec = ServiceSpec {
        name: name.into(),
        replicas,
        ..Default::default()
    };
    edit(&mut spec);
    wrap(Any::Service(Box::new(Service {
        id: vec![id; 16],
        versions: vec![ServiceVersion {
            number: 1,
            spec: Some(spec),
            created_at: 0,
        }],
        ..Default::default()
    })))
}

pub(super) fn task(id: u8, service: u8, edit: impl FnOnce(&mut Task)) -> Object {
    let mut task = Task {
        id: vec![id; 16],
        service_id: vec![service; 16],
        ..Default::default()
    };
    edit(&mut task);
    wrap(Any::Task(Box::new(task)))
}

pub(super) fn volume(id: u8, name: &str, node: u8) -> Object {
    wrap(Any::Volume(Box::new(Volume {
        id: vec![id; 16],
        name: name.into(),
        node_id: vec![node; 16],
        ..Default::default()
    })))
}

/// Returns a state that contains a cluster and `objects`.
pub(super) fn state(objects: impl IntoIterator<Item = Object>) -> State {
    let cluster = wrap(Any::Cluster(Box::new(bulkhead_proto::wire::Cluster {
        id: vec![0xC1; 16],
        root_certificate: b"a root".to_vec(),
        feature_version: FEATURE_VERSION,
        ..Default::default()
    })));
    let mut state = State::default();
    for object in [cluster].into_iter().chain(objects) {
        let plan = PlannedTransaction::default().with(change::Change::Create(object));
        apply_plan(&mut state, &[0xEE; 16], plan);
    }
    state
}

/// Returns the part of `state` that a user with the viewer role for `stack` may read. An empty `stack` gives
/// the role for the whole cluster.
pub(super) fn viewer_of(stack: &str, state: &State) -> State {
    let access = UserAccess::new("viewer", &[RoleBinding::new(UserRole::Viewer, stack)]);
    crate::auth::visibility::view(state.clone(), &access)
}

/// Commits `plan` under the given request id. Panics if it is rejected.
pub(super) fn apply_plan(state: &mut State, request: &[u8], plan: PlannedTransaction) {
    let transaction = Transaction {
        feature_version: FEATURE_VERSION,
        request_id: request.to_vec(),
        at: 1,
        preconditions: plan.preconditions,
        changes: plan.changes,
        ..Default::default()
    };
    let index = state.index() + 1;
    let applied = state
        .apply(index, 1, &transaction.encode_to_vec())
        .expect("a supported feature version");
    assert_eq!(applied.outcome.rejection, None);
}

/// Asserts that `plan` has changes, and returns it.
pub(super) fn plan(plan: PlannedTransaction) -> PlannedTransaction {
    assert!(!plan.changes.is_empty(), "a change was expected");
    plan
}

/// Asserts the code, message and hint of an error.
#[track_caller]
pub(super) fn assert_error(status: &Status, code: Code, message: &str, hint: &str) {
    let named = status
        .metadata()
        .get(CODE_KEY)
        .and_then(|value| value.to_str().ok());
    assert_eq!(named, Some(code.as_str()), "{status:?}");
    assert!(
        status.message().contains(message),
        "'{}' lacks '{message}'",
        status.message()
    );
    let actual_hint = status
        .metadata()
        .get_bin(HINT_KEY)
        .expect("a hint")
        .to_bytes()
        .expect("base64");
    let actual_hint = String::from_utf8_lossy(&actual_hint);
    assert!(actual_hint.contains(hint), "'{actual_hint}' lacks '{hint}'");
}
