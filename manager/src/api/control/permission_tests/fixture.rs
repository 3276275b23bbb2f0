//! A manager with the objects of two stacks, and a client that can call any method.

use bulkhead_platform::environment::{SystemEntropy, random};
use bulkhead_proto::wire::{
    Change, Config, DesiredState, Grant, Image, Label, Network, NetworkMember, PublishedPort, Registry,
    RoleBinding, Secret, SecretReference, Service, ServiceSpec, ServiceVersion, Stack, Task, TaskState,
    TaskStatus, UserRole, Volume, VolumeMount,
};
use bulkhead_proto::{Code, HINT_KEY, Method, RequestId, Role, status_error};
use bulkhead_raft::state::{create, delete};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use crate::plan::AtomicChangeSet;
use crate::testing::TestManager;

/// The stack to which the test users' stack-scoped roles apply.
pub(super) const OWN_STACK: &str = "shop";
pub(super) const OTHER_STACK: &str = "billing";
/// A marker string in all data that the users of [`OWN_STACK`] must not see. No request contains it, so
/// finding it in a response proves a leak.
pub(super) const CANARY: &str = "canary";
/// The name of the image that belongs to no stack.
pub(super) const PUBLIC_IMAGE: &str = "base:1";
/// The stack, name and published port of each group of test objects. A group has one object of each kind, all
/// with the same name and id. The ids of all groups share a prefix.
pub(super) const GROUPS: [(&str, &str, u32); 4] = [
    (OWN_STACK, "shop_db", 8_000),
    (OTHER_STACK, "billing_db", 8_001),
    (OTHER_STACK, "billing_db-canary", 8_002),
    ("", "db-canary", 8_003),
];
/// The argument to [`object_id`] for the public image and for the objects named `billing_shared`.
const SHARED: usize = GROUPS.len();
/// The number of distinct object ids that the test fixture uses.
pub(super) const ID_COUNT: usize = SHARED + 2;

pub(super) fn object_id(number: usize) -> Vec<u8> {
    let mut id = vec![0x5A; 16];
    id[15] = u8::try_from(number).expect("a small number");
    id
}

pub(super) fn new_id() -> Vec<u8> {
    random::<16>(&SystemEntropy).expect("random").to_vec()
}

/// A test manager with the objects of two stacks. It runs no control loops, so that only requests change its
/// objects.
pub(super) struct TwoStackTestCluster {
    pub(super) manager: TestManager,
}

impl TwoStackTestCluster {
    pub(super) async fn start() -> Self {
        let manager = TestManager::start().await;
        let worker = manager.add_node(Role::Worker, "worker-1").await.subject().node;
        let cluster = Self { manager };
        cluster.commit_as_canary(shared_objects()).await;
        for (number, (stack, name, port)) in GROUPS.into_iter().enumerate() {
            let changes = group(object_id(number), stack, name, port, worker.as_bytes());
            if stack == OWN_STACK {
                cluster.manager.commit(changes).await;
            } else {
                cluster.commit_as_canary(changes).await;
            }
        }
        // Deleted objects stay in the history of events.
        let id = object_id(ID_COUNT - 1);
        let changes = group(
            id.clone(),
            OTHER_STACK,
            "billing_old-canary",
            8_004,
            worker.as_bytes(),
        );
        cluster.commit_as_canary(changes).await;
        let state = cluster.manager.replica.state();
        let task = state.by_id::<Task>(&id).expect("created");
        let service = state.by_id::<Service>(&id).expect("created");
        cluster
            .commit_as_canary(vec![delete(task), delete(service)])
            .await;
        cluster
    }

    async fn commit_as_canary(&self, changes: Vec<Change>) {
        let request = RequestId::try_from(&new_id()[..]).expect("16 bytes");
        let step = AtomicChangeSet {
            changes,
            ..Default::default()
        };
        let outcome = self
            .manager
            .proposer
            .propose_for_client(CANARY, request, step)
            .await;
        assert_eq!(outcome.expect("the manager is the leader").rejection, None);
    }

    /// Creates a user, and returns a channel that authenticates as that user.
    pub(super) async fn user(&self, name: &str, bindings: Vec<RoleBinding>) -> Channel {
        self.manager.channel(&self.manager.add_user(name, bindings).await)
    }

    /// Creates a user that may deploy to [`OWN_STACK`], and returns a gRPC channel that authenticates as that
    /// user.
    pub(super) async fn deployer(&self) -> Channel {
        self.user("ci", vec![RoleBinding::new(UserRole::Deployer, OWN_STACK)])
            .await
    }
}

/// Returns the objects that services of several stacks use.
fn shared_objects() -> Vec<Change> {
    let everyone = || vec![OWN_STACK.to_owned(), CANARY.to_owned()];
    vec![
        create(Image {
            id: object_id(SHARED),
            name: PUBLIC_IMAGE.into(),
            manifest_digest: vec![1; 32],
            ..Default::default()
        }),
        create(Secret {
            id: object_id(SHARED),
            name: "billing_shared".into(),
            stack: OTHER_STACK.into(),
            shared_with: everyone(),
            ..Default::default()
        }),
        create(Network {
            id: object_id(SHARED),
            name: "billing_shared".into(),
            stack: OTHER_STACK.into(),
            shared_with: everyone(),
            ..Default::default()
        }),
        create(Stack {
            id: object_id(SHARED),
            name: CANARY.into(),
            ..Default::default()
        }),
        create(Registry {
            id: object_id(SHARED),
            name: format!("{CANARY}.invalid"),
            ..Default::default()
        }),
    ]
}

/// Returns the host name of a service's route.
pub(super) fn site_host(service: &str) -> String {
    format!("{}.localhost", service.replace('_', "-").to_lowercase())
}

/// Returns a service with a running task, and one object of each kind that a stack can own.
fn group(id: Vec<u8>, stack: &str, name: &str, port: u32, node: &[u8]) -> Vec<Change> {
    let private = if stack == OWN_STACK { "own" } else { CANARY };
    let labels = vec![Label {
        key: "note".into(),
        value: private.into(),
    }];
    let shared_with = Vec::from_iter((stack == OWN_STACK).then(|| OTHER_STACK.to_owned()));
    macro_rules! owned {
        ($kind:ident { $($field:ident: $value:expr),* }) => {
            create($kind {
                id: id.clone(),
                name: name.into(),
                stack: stack.into(),
                labels: labels.clone(),
                shared_with: shared_with.clone(),
                $($field: $value,)*
                ..Default::default()
            })
        };
    }
    let mut changes = vec![
        owned!(Secret {}),
        owned!(Network {}),
        owned!(Config {
            value: private.into()
        }),
        owned!(Volume {
            node_id: node.to_vec()
        }),
        create(Grant {
            id: id.clone(),
            stack: stack.into(),
            host_path: format!("/srv/{private}"),
            ..Default::default()
        }),
    ];
    if !stack.is_empty() {
        changes.push(create(Image {
            id: id.clone(),
            name: format!("{stack}//{name}:1"),
            stack: stack.into(),
            manifest_digest: vec![2; 32],
            ..Default::default()
        }));
    }
    let spec = ServiceSpec {
        environment: vec![format!("PASSWORD={private}")],
        ingress: vec![bulkhead_proto::wire::IngressRoute {
            host: site_host(name),
            path: format!("/{private}"),
            port: 80,
            ..Default::default()
        }],
        labels,
        ..spec_with_shared_objects(stack, name, port)
    };
    changes.push(create(Service {
        id: id.clone(),
        versions: vec![ServiceVersion {
            number: 1,
            spec: Some(spec),
            created_at: 0,
        }],
        ..Default::default()
    }));
    changes.push(create(Task {
        service_id: id.clone(),
        slot: 1,
        spec_version: 1,
        node_id: node.to_vec(),
        desired: DesiredState::Running.into(),
        volumes: vec![object_id(0)],
        status: Some(TaskStatus {
            state: TaskState::Running.into(),
            message: private.into(),
            ..Default::default()
        }),
        id,
        ..Default::default()
    }));
    changes
}

/// Returns a service spec that uses the objects that the two test stacks share with each other. The objects
/// of [`OWN_STACK`] are those of the first entry of [`GROUPS`].
fn spec_with_shared_objects(stack: &str, name: &str, port: u32) -> ServiceSpec {
    let shared = [(object_id(0), "shop_db"), (object_id(SHARED), "billing_shared")];
    let secret = |(id, name): &(Vec<u8>, &str)| SecretReference {
        secret_id: id.clone(),
        name: (*name).to_owned(),
        ..Default::default()
    };
    let network = |(id, name): &(Vec<u8>, &str)| NetworkMember {
        network_id: id.clone(),
        name: (*name).to_owned(),
        ..Default::default()
    };
    ServiceSpec {
        name: name.into(),
        stack: stack.into(),
        replicas: 1,
        image_id: object_id(SHARED),
        image_name: PUBLIC_IMAGE.into(),
        ports: vec![PublishedPort {
            host: port,
            target: 80,
            ..Default::default()
        }],
        secrets: shared.iter().map(secret).collect(),
        networks: shared.iter().map(network).collect(),
        volumes: vec![VolumeMount {
            source: "shop_db".into(),
            path: "/data".into(),
            read_only: false,
            no_copy: false,
        }],
        ..Default::default()
    }
}

/// A call of any method with one request message.
#[derive(Clone)]
pub(super) struct TestRpcRequest {
    pub(super) method: Method,
    message: Vec<u8>,
}

impl std::fmt::Debug for TestRpcRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}({})", self.method, self.message.escape_ascii())
    }
}

/// Everything that a manager has sent in response to a call.
pub(super) struct TestRpcResponse {
    messages: Vec<u8>,
    pub(super) error: Option<Status>,
}

impl TestRpcRequest {
    pub(super) fn new(method: Method, request: &impl Message) -> Self {
        Self {
            method,
            message: request.encode_to_vec(),
        }
    }

    /// Sends the request, and returns the response once its headers have arrived.
    pub(super) async fn start(&self, channel: &Channel) -> http::Response<Body> {
        let length = u32::try_from(self.message.len()).expect("a small message");
        let frame = [&[0][..], &length.to_be_bytes(), &self.message].concat();
        let request = http::Request::post(self.method.path())
            .header("content-type", "application/grpc")
            .body(Body::new(Full::new(Bytes::from(frame))));
        let response = channel.clone().oneshot(request.expect("a request")).await;
        response.expect("a response")
    }

    /// Sends the request and reads the response. A watch never ends, so its events are not read.
    pub(super) async fn send(&self, channel: &Channel) -> TestRpcResponse {
        let (head, body) = self.start(channel).await.into_parts();
        let (mut status, mut messages) = (Status::from_header_map(&head.headers), Vec::new());
        if status.is_none() && self.method != Method::ControlWatch {
            let body = body.collect().await.expect("a complete response");
            status = body.trailers().and_then(Status::from_header_map);
            messages = body.to_bytes().to_vec();
        }
        let error = status.filter(|status| status.code() != tonic::Code::Ok);
        TestRpcResponse { messages, error }
    }
}

impl TestRpcResponse {
    /// Returns the error code, or `None` if the call has succeeded.
    pub(super) fn code(&self) -> Option<Code> {
        let error = self.error.as_ref()?;
        Some(status_error::code(error).unwrap_or(Code::Internal))
    }

    /// Returns the response messages, the error message and the hint as text.
    pub(super) fn text(&self) -> String {
        let error = self.error.as_ref();
        let hint = error.and_then(|error| error.metadata().get_bin(HINT_KEY)?.to_bytes().ok());
        let message = error.map_or("", Status::message);
        let all = [&self.messages[..], message.as_bytes(), &hint.unwrap_or_default()].concat();
        String::from_utf8_lossy(&all).into_owned()
    }
}
