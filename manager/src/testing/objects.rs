//! Small objects and states for the tests of planners.

use bulkhead_proto::wire::{
    Image, Node, Object, Role, Secret, Service, ServiceSpec, ServiceVersion, Task, Transaction, Volume,
    VolumeMount, change, object::Object as Any,
};
use bulkhead_proto::{CODE_KEY, Code, HINT_KEY};
use bulkhead_raft::state::{FEATURE_VERSION, State};
use prost::Message as _;
use tonic::Status;

use crate::plan::AtomicChangeSet;

fn wrap(any: Any) -> Object {
    Object { object: Some(any) }
}

pub(crate) fn node(id: u8, name: &str, role: Role) -> Object {
    wrap(Any::Node(Box::new(Node {
        id: vec![id; 16],
        name: name.into(),
        role: role.into(),
        ..Default::default()
    })))
}

pub(crate) fn secret(id: u8, name: &str) -> Object {
    wrap(Any::Secret(Box::new(Secret {
        id: vec![id; 16],
        name: name.into(),
        ..Default::default()
    })))
}

pub(crate) fn image(id: u8, name: &str) -> Object {
    wrap(Any::Image(Box::new(Image {
        id: vec![id; 16],
        name: name.into(),
        manifest_digest: vec![id; 32],
        ..Default::default()
    })))
}

pub(crate) fn service(id: u8, name: &str, replicas: u32, edit: impl FnOnce(&mut ServiceSpec)) -> Object {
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

pub(crate) fn task(id: u8, service: u8, edit: impl FnOnce(&mut Task)) -> Object {
    let mut task = Task {
        id: vec![id; 16],
        service_id: vec![service; 16],
        ..Default::default()
    };
    edit(&mut task);
    wrap(Any::Task(Box::new(task)))
}

pub(crate) fn volume(id: u8, name: &str, node: u8) -> Object {
    wrap(Any::Volume(Box::new(Volume {
        id: vec![id; 16],
        name: name.into(),
        node_id: vec![node; 16],
        ..Default::default()
    })))
}

/// Returns two workers, and a stopped service that mounts the volumes `data` and `logs` from the nodes with these ids.
pub(crate) fn service_with_two_volumes(data_node: u8, logs_node: u8) -> State {
    let mount = |source: &str| VolumeMount {
        source: source.into(),
        path: format!("/{source}"),
        read_only: false,
        no_copy: false,
    };
    state([
        node(4, "old", Role::Worker),
        node(5, "new", Role::Worker),
        image(1, "web:1"),
        service(9, "shop", 0, |spec| {
            spec.image_id = vec![1; 16];
            spec.volumes = vec![mount("data"), mount("logs")];
        }),
        volume(20, "data", data_node),
        volume(21, "logs", logs_node),
    ])
}

/// Returns a state that contains a cluster and `objects`.
pub(crate) fn state(objects: impl IntoIterator<Item = Object>) -> State {
    state_at_version(FEATURE_VERSION, objects)
}

/// Like [`state`], for a cluster with this feature version.
pub(crate) fn state_at_version(feature_version: u32, objects: impl IntoIterator<Item = Object>) -> State {
    let cluster = wrap(Any::Cluster(Box::new(bulkhead_proto::wire::Cluster {
        id: vec![0xC1; 16],
        root_certificate: b"a root".to_vec(),
        feature_version,
        ..Default::default()
    })));
    let mut state = State::default();
    for object in [cluster].into_iter().chain(objects) {
        let changes = vec![change::Change::Create(object).into()];
        apply_changes(
            &mut state,
            &[0xEE; 16],
            AtomicChangeSet {
                changes,
                ..Default::default()
            },
        );
    }
    state
}

/// Commits `step` under the given request id. Panics if it is rejected.
pub(crate) fn apply_changes(state: &mut State, request: &[u8], step: AtomicChangeSet) {
    let transaction = Transaction {
        feature_version: FEATURE_VERSION,
        request_id: request.to_vec(),
        at: 1,
        preconditions: step.preconditions,
        changes: step.changes,
        ..Default::default()
    };
    let index = state.index() + 1;
    let applied = state
        .apply(index, 1, &transaction.encode_to_vec())
        .expect("a supported feature version");
    assert_eq!(applied.outcome.rejection, None);
}

/// Asserts the code, message and hint of an error.
#[track_caller]
pub(crate) fn assert_error(status: &Status, code: Code, message: &str, hint: &str) {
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
